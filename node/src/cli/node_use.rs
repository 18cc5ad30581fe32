//! Lets commands take turns to start a node, and share a temporary one, which stops when the last of them has ended.
//!
//! A command holds a shared lock on the data folder while it uses another's node. It holds the exclusive lock while it
//! starts a node, and while its temporary node stops. Where a folder cannot be locked, nobody waits.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use coel_os::access::create_private_folder;
use coel_os::file::{close_output, folder_lock};
use tokio::time::sleep;

use super::console::note;
use super::on_demand::{self, Found};
use super::{Failure, until_ctrl_c};
use crate::control::NodeFile;
use crate::mesh::membership::data_folder::unusable_folder;

/// Time to wait for another command's node to start or to stop.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for the exclusive lock. A chat keeps its shared one after its node has been stopped.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// A command's claim on the node of a data folder, until it is dropped.
pub(super) struct NodeUse {
    lock: FolderLock,
    /// Whether a node runs. If not, this command is to start one.
    pub is_running: bool,
}

impl NodeUse {
    /// Finds the node on `data`, or takes the turn to start one. A missing folder is created if `may_create` succeeds.
    pub async fn claim(data: &Path, may_create: impl FnOnce() -> Result<(), Failure>) -> Result<Self, Failure> {
        if let Some(why) = unusable_folder(data) {
            return Err(Failure::new(why));
        }
        if !data.exists() {
            may_create()?;
            // The node's start explains a folder that cannot be created.
            let _ = create_private_folder(data);
        }
        let lock = FolderLock::of(data);
        let is_running = async || on_demand::find(data).await.map(|found| matches!(found, Found::Running(_)));
        let mut refused_since = None;
        loop {
            if lock.share().await {
                refused_since = None;
            }
            // Without the file, `find` would only wait for readers, and keep other commands from their turn meanwhile.
            if NodeFile::read(data).is_some() && is_running().await? {
                return Ok(Self { lock, is_running: true });
            }
            // Another command may have started a node between the two locks.
            if lock.take_turn(&mut refused_since) && !is_running().await? {
                return Ok(Self { lock, is_running: false });
            }
            lock.release();
            sleep(POLL_PERIOD).await;
        }
    }

    /// Takes the turn to stop the node on `data` and to start another.
    pub async fn replace(data: &Path) -> Self {
        let lock = FolderLock::of(data);
        let mut refused_since = None;
        loop {
            if lock.share().await {
                refused_since = None;
            }
            if lock.take_turn(&mut refused_since) {
                return Self { lock, is_running: false };
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Runs `work` beside the node that this command has started, and then waits for the node's other users.
    pub async fn host(&self, work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
        self.host_with(work, finish_output).await
    }

    async fn host_with(
        &self,
        work: impl Future<Output = Result<(), Failure>>,
        before_waiting: fn(Option<&Failure>),
    ) -> Result<(), Failure> {
        self.lock.release();
        let worked = work.await;
        if self.lock.is_shared_by_others() {
            before_waiting(worked.as_ref().err());
            let others_end = async {
                while self.lock.is_shared_by_others() {
                    sleep(POLL_PERIOD).await;
                }
            };
            until_ctrl_c(others_end).await;
        }
        worked
    }
}

/// Prints a command's last lines, and ends its output. In `coel run A 2>&1 | coel run B`, the second command uses the
/// first one's node until its input has ended.
fn finish_output(failure: Option<&Failure>) {
    if let Some(failure) = failure {
        failure.print();
    }
    note("Waiting for other commands that use this command's node. Ctrl-C stops it, and ends them too.");
    close_output();
}

/// Runs the `work` of a command that starts no node. A temporary node on `data` stays until it has ended.
pub(super) async fn as_guest<T>(data: &Path, work: impl Future<Output = T>) -> T {
    let lock = FolderLock::of(data);
    lock.share().await;
    work.await
}

/// Like [`as_guest`] until the result is dropped, for a command that has already reached the node.
pub(super) fn keep_node(data: &Path) -> impl Sized + use<> {
    let lock = FolderLock::of(data);
    lock.try_with(File::try_lock_shared);
    lock
}

struct FolderLock(Option<File>);

impl FolderLock {
    fn of(data: &Path) -> Self {
        Self(folder_lock(data).ok())
    }

    /// False only if another holder is in the way.
    fn try_with(&self, take: fn(&File) -> Result<(), TryLockError>) -> bool {
        !matches!(self.0.as_ref().map(take), Some(Err(TryLockError::WouldBlock)))
    }

    fn try_alone(&self) -> bool {
        self.try_with(File::try_lock)
    }

    /// Takes the shared lock. Returns whether another command's turn has ended meanwhile.
    async fn share(&self) -> bool {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let mut has_waited = false;
        while !self.try_with(File::try_lock_shared) {
            if Instant::now() > deadline {
                return false;
            }
            has_waited = true;
            sleep(POLL_PERIOD).await;
        }
        has_waited
    }

    /// Trades the shared lock for the exclusive one. Also true once that has been refused for too long.
    fn take_turn(&self, refused_since: &mut Option<Instant>) -> bool {
        self.release();
        self.try_alone() || refused_since.get_or_insert_with(Instant::now).elapsed() > TURN_TIMEOUT
    }

    /// Takes the exclusive lock if it is free. An exclusive holder, such as the `flock` program, is no user of the
    /// node.
    fn is_shared_by_others(&self) -> bool {
        if self.try_alone() {
            return false;
        }
        let is_shared = self.try_with(File::try_lock_shared);
        self.release();
        is_shared
    }

    fn release(&self) {
        let _ = self.0.as_ref().map(File::unlock);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn a_node_admits_commands_once_started_and_outlives_them() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        let first = NodeUse::claim(&data, || Ok(())).await.unwrap();
        let second = FolderLock::of(&data);
        assert!(!first.is_running && !second.try_with(File::try_lock_shared));
        let work = async {
            assert!(second.try_with(File::try_lock_shared));
            Ok(())
        };
        let mut hosted = pin!(first.host_with(work, |failure| assert!(failure.is_none())));
        assert!(futures::poll!(&mut hosted).is_pending());
        second.release();
        hosted.await.unwrap();
        assert!(!second.try_with(File::try_lock_shared), "no command joins a node that is stopping");
    }
}
