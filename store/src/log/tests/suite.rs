//! openraft's suite for storage implementations, on real files.

use crate::disk::Disk;
use crate::log::raft::sled_log::SledLog;
use crate::log::raft::state_machine::StateMachine;
use crate::log::raft::types::TypeConfig;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

struct OnDisk;

impl StoreBuilder<TypeConfig, SledLog, StateMachine, tempfile::TempDir> for OnDisk {
    async fn build(&self) -> Result<(tempfile::TempDir, SledLog, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(&dir.path().join("log"), None).unwrap();
        let log = SledLog::open(disk.clone()).await.unwrap();
        let (machine, _) = StateMachine::open(disk, Default::default(), 100).unwrap();
        Ok((dir, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_accepts_the_store() {
    Suite::test_all(OnDisk).await.unwrap();
}
