//! The place of the `coel up` process that takes over a data folder from a temporary node.
//!
//! That process locks a file until its own node listens. Commands wait for it instead of finding no node, and `coel stop`
//! dismisses it by deleting the file.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coel_os::access::{Open, open_private};
use coel_os::file::is_locked;
use tokio::time::sleep;

const FILE_NAME: &str = "successor";
/// Time to wait for the file's lock, which [`Successor::is_waiting`] holds for a moment.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// This process's place. A data folder has only one.
pub(crate) struct Successor {
    path: PathBuf,
    _lock: File,
}

impl Successor {
    /// `None` if another process has the place.
    pub async fn register(data: &Path) -> io::Result<Option<Self>> {
        let path = data.join(FILE_NAME);
        let file = open_private(&path, Open::Append)?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Some(Self { path, _lock: file })),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => sleep(LOCK_RETRY).await,
                Err(TryLockError::WouldBlock) => return Ok(None),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    }

    /// Whether a live process has the place.
    pub fn is_waiting(data: &Path) -> bool {
        is_locked(&data.join(FILE_NAME))
    }

    pub fn dismiss(data: &Path) {
        // Usually there is no such file.
        let _ = fs::remove_file(data.join(FILE_NAME));
    }

    pub fn is_dismissed(&self) -> bool {
        !self.path.exists()
    }

    /// Gives up the place, once this process's node listens. False if it was dismissed.
    pub fn finish(self) -> bool {
        fs::remove_file(&self.path).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_successor_waits_until_it_has_started_or_is_dismissed() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        for is_dismissed in [false, true] {
            let successor = Successor::register(data).await.unwrap().unwrap();
            assert!(Successor::is_waiting(data));
            if is_dismissed {
                Successor::dismiss(data);
            }
            assert_eq!(successor.is_dismissed(), is_dismissed);
            assert_eq!(successor.finish(), !is_dismissed);
            assert!(!Successor::is_waiting(data));
        }
    }
}
