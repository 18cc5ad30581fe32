//! Checks for free disk space before a write.
//!
//! [`Room`] makes the check, [`FullDisk`] is its error, and [`Hold`] blocks a database's writer until space is freed.
//!
//! Invariant: a database starts no write that would leave less than its reserve, because sled accepts no more writes
//! after one has failed. The reserve also covers other processes that fill the disk between the check and the write.

use crate::size::Rounded;
use coel_os::access::write_private;
use coel_os::sync::lock;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// Bytes that databases leave free.
pub(crate) const DATABASE_RESERVE_BYTES: u64 = 16 << 20;
/// Bytes that weights leave free. It exceeds the databases' reserve, so the log can still write when weights cannot.
pub(crate) const WEIGHTS_RESERVE_BYTES: u64 = 64 << 20;
/// The size of the test write of [`Room::probe`].
const PROBE_BYTES: usize = 64 << 10;

/// A disk has too little free space. Retryable: nothing was written, and existing data is intact.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk of {path} is full: {} is free there, and {} is needed; free some space on it",
    Rounded::Down(*.free_bytes), Rounded::Up(*.needed_bytes)
)]
pub struct FullDisk {
    /// The target of the write.
    pub path: PathBuf,
    /// Free space.
    pub free_bytes: u64,
    /// Required free space, including the reserve.
    pub needed_bytes: u64,
}

impl FullDisk {
    /// Converts an `error` at `path`, if it reports a full disk or an exceeded quota.
    pub(crate) fn of(path: &Path, error: &io::Error) -> Option<Self> {
        let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        is_full.then(|| {
            let folder = path.ancestors().find(|path| path.is_dir()).unwrap_or(path);
            let free_bytes = free_disk_bytes(folder).unwrap_or(0);
            Self { path: path.into(), free_bytes, needed_bytes: DATABASE_RESERVE_BYTES }
        })
    }
}

/// Whether writing `needed` of the `free` bytes leaves at least `reserve`.
fn fits(free: u64, needed: u64, reserve: u64) -> bool {
    free >= needed.saturating_add(reserve)
}

/// Bytes that this process may still write in `folder`. A file system that reports no size, as some network file
/// systems do, counts as unlimited.
///
/// # Errors
/// If the file system cannot be queried.
pub fn free_disk_bytes(folder: &Path) -> io::Result<u64> {
    let found = super::space::space(folder)?;
    Ok(if found.total_bytes == 0 { u64::MAX } else { found.available_bytes })
}

type FreeBytes = dyn Fn(&Path) -> io::Result<u64> + Send + Sync;

/// A free-space check for one folder. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Room {
    folder: PathBuf,
    reserve: u64,
    free_bytes: Arc<FreeBytes>,
}

impl Room {
    /// A check that keeps `reserve` bytes free in `folder`.
    pub fn of(folder: &Path, reserve: u64) -> Self {
        Self { folder: folder.into(), reserve, free_bytes: Arc::new(free_disk_bytes) }
    }

    /// Mocks the free-space query.
    #[cfg(test)]
    pub fn with(self, free_bytes: impl Fn(&Path) -> io::Result<u64> + Send + Sync + 'static) -> Self {
        Self { free_bytes: Arc::new(free_bytes), ..self }
    }

    /// The check for writes that free space, which may use half of the reserve.
    pub fn for_removals(&self) -> Self {
        Self { reserve: self.reserve / 2, ..self.clone() }
    }

    /// Checks that `bytes` more can be written, and shrinks caches that are in the way. If the free space is unknown,
    /// it passes and leaves any error to the write.
    ///
    /// # Errors
    /// [`FullDisk`].
    pub fn check(&self, bytes: u64) -> Result<(), FullDisk> {
        match (self.free_bytes)(&self.folder) {
            Ok(free_bytes) if !fits(free_bytes, bytes, self.reserve) => {
                let needed_bytes = bytes.saturating_add(self.reserve);
                Err(FullDisk { path: self.folder.clone(), free_bytes, needed_bytes })
            }
            _ => {
                super::reclaim::reclaim_space(&self.folder, bytes.saturating_add(self.reserve));
                Ok(())
            }
        }
    }

    /// Checks with a test write, because a file system still reports free space when a quota or its inodes are
    /// exhausted.
    ///
    /// # Errors
    /// [`FullDisk`].
    pub fn probe(&self) -> Result<(), FullDisk> {
        self.check(0)?;
        let file = self.folder.join("room.tmp");
        let written = write_private(&file, &vec![1; PROBE_BYTES]);
        // If this fails, the next probe overwrites the file.
        let _ = std::fs::remove_file(&file);
        if let Err(error) = written
            && let Some(full) = FullDisk::of(&self.folder, &error)
        {
            return Err(full);
        }
        Ok(())
    }
}

/// A database's policy for writes to a full disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// Fails the write.
    #[default]
    Refuse,
    /// Queues the write and all later ones until space is freed.
    Wait,
}

/// Blocks a database's writer while the disk is full.
#[derive(Default)]
pub(super) struct Hold {
    when_full: Mutex<WhenFull>,
    changed: Condvar,
    full: watch::Sender<Option<FullDisk>>,
}

impl Hold {
    pub fn set(&self, when_full: WhenFull) {
        *lock(&self.when_full) = when_full;
        self.changed.notify_all();
    }

    /// The error that blocks the writer, if any.
    pub fn full(&self) -> watch::Receiver<Option<FullDisk>> {
        self.full.subscribe()
    }

    /// Calls `check` every `period` until it passes.
    ///
    /// # Errors
    /// [`FullDisk`], if the policy is [`WhenFull::Refuse`].
    pub fn wait(&self, period: Duration, check: impl Fn() -> Result<(), FullDisk>) -> Result<(), FullDisk> {
        let mut when_full = lock(&self.when_full);
        let mut is_logged = false;
        let waited = loop {
            match check() {
                Ok(()) => break Ok(()),
                Err(full) if *when_full == WhenFull::Refuse => break Err(full),
                Err(full) => {
                    if !is_logged {
                        is_logged = true;
                        tracing::error!(
                            "{full}. The database accepts no writes until space is freed; its data is safe"
                        );
                    }
                    self.full.send_replace(Some(full));
                }
            }
            let waiting = self.changed.wait_timeout(when_full, period);
            (when_full, _) = waiting.unwrap_or_else(PoisonError::into_inner);
        };
        if is_logged {
            self.full.send_replace(None);
            if waited.is_ok() {
                tracing::warn!("the disk has free space again; the database accepts writes");
            }
        }
        waited
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    #[test]
    fn a_write_fits_only_if_the_reserve_stays_free() {
        for (free, needed, reserve, expected) in [
            (0, 0, 0, true),
            (0, 1, 0, false),
            (10, 4, 6, true),
            (10, 5, 6, false),
            (u64::MAX, 1, 2, true),
            (9, u64::MAX, 1, false),
        ] {
            assert_eq!(fits(free, needed, reserve), expected, "{free} {needed} {reserve}");
        }
    }

    #[test]
    fn a_refusal_names_the_path_and_the_bytes() {
        let room = Room::of(Path::new("/data"), 16).with(|_| Ok(20));
        assert_eq!((room.check(4), room.for_removals().check(12)), (Ok(()), Ok(())));
        let full = room.check(5).unwrap_err();
        assert_eq!(full, FullDisk { path: "/data".into(), free_bytes: 20, needed_bytes: 21 });
        let message = full.to_string();
        assert!(
            message.contains("/data") && message.contains("20 B is free") && message.contains("21 B is needed"),
            "{message}"
        );
        let silent = room.with(|_| Err(io::ErrorKind::Unsupported.into()));
        assert_eq!(silent.check(u64::MAX), Ok(()));
    }

    #[test]
    fn only_space_and_quota_errors_count_as_a_full_disk() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("not/there");
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
            assert_eq!(FullDisk::of(&path, &kind.into()).map(|full| full.path), Some(path.clone()));
        }
        assert_eq!(FullDisk::of(&path, &io::ErrorKind::PermissionDenied.into()), None);
        Room::of(folder.path(), 0).probe().unwrap();
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "the probe is gone");
    }

    #[test]
    fn a_writer_waits_until_space_is_freed_or_the_policy_changes() {
        let (hold, checks) = (Hold::default(), AtomicU64::new(0));
        let full = FullDisk { path: "/data".into(), free_bytes: 0, needed_bytes: 1 };
        let check = |room_at: u64| {
            let at = checks.fetch_add(1, Ordering::Relaxed) + 1;
            if at < room_at { Err(full.clone()) } else { Ok(()) }
        };
        let period = Duration::from_millis(1);
        assert_eq!(hold.wait(period, || check(2)), Err(full.clone()));
        hold.set(WhenFull::Wait);
        assert_eq!(hold.wait(period, || check(5)), Ok(()));
        assert_eq!((checks.load(Ordering::Relaxed), hold.full().borrow().clone()), (5, None));
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| hold.wait(Duration::from_secs(3600), || check(u64::MAX)));
            while hold.full().borrow().is_none() {
                std::thread::yield_now();
            }
            hold.set(WhenFull::Refuse);
            assert_eq!(waiting.join().unwrap(), Err(full.clone()));
        });
        assert_eq!(*hold.full().borrow(), None);
    }
}
