//! Key-value databases whose batched writes survive a power cut.
//!
//! [`Disk`] is a handle to a [`Database`]: sled in a folder ([`sled_database`]), or a [`simulated`] one. [`files`]
//! makes plain files durable.
//!
//! Invariants of every database: writes acknowledged as durable survive a power cut; writes become durable in queue
//! order; each batch is atomic. Values are opaque to this module.

mod ballast;
mod damage;
mod files;
mod mark;
pub(crate) mod privacy;
pub(crate) mod reclaim;
mod room;
pub(crate) mod simulated;
mod sled_database;
pub(crate) mod space;

pub use ballast::{drop_ballast, take_ballast};
pub(crate) use coel_os::durable::sync_folder;
pub(crate) use files::Renames;
pub use files::{replace_file, replace_output_file};
pub use room::{FullDisk, free_disk_bytes};
pub(crate) use room::{Room, WEIGHTS_RESERVE_BYTES, WhenFull};
pub(crate) use sled_database::SyncFile;

use sled_database::SledDatabase;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use tokio::sync::watch;

/// Why a database cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// Another process has the database open.
    #[error("{path} is in use by another process; stop that node, or choose another data folder (--data)")]
    InUse {
        /// The database's folder.
        path: PathBuf,
    },
    /// The files are corrupt.
    #[error("{path} is damaged: {error}")]
    Damaged {
        /// The corrupt file.
        path: PathBuf,
        /// A description of the damage.
        error: String,
    },
    /// The disk is too full to open the database, which is intact.
    #[error("{0}. Nothing that was stored is lost; keep the data folder")]
    Full(#[from] FullDisk),
    /// An I/O error.
    #[error("cannot open {path}: {error}")]
    Io {
        /// The path that could not be opened.
        path: PathBuf,
        /// The operating system's message.
        error: String,
    },
}

impl OpenError {
    /// Classifies an I/O `error` at `path`.
    pub(crate) fn of_system(path: &Path, error: &std::io::Error) -> Self {
        match FullDisk::of(path, error) {
            Some(full) => full.into(),
            None => Self::Io { path: path.into(), error: format!("{error}; check that the folder is writable") },
        }
    }
}

/// A failed read or write.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DiskError {
    /// The disk is full. The write was not started, and may be retried.
    #[error(transparent)]
    Full(#[from] FullDisk),
    /// sled, or the fdatasync after it, failed.
    #[error("writing {path}: {error}; check the disk, then restart the node")]
    Write {
        /// The database's folder.
        path: PathBuf,
        /// The underlying error's message.
        error: String,
    },
    /// A read failed.
    #[error("reading {path}: {error}")]
    Read {
        /// The database's folder.
        path: PathBuf,
        /// The underlying error's message.
        error: String,
    },
    /// The writer has stopped.
    #[error("{0} is closed")]
    Closed(PathBuf),
}

/// A callback that receives the result of a write.
type Ack = Box<dyn FnOnce(Result<(), DiskError>) + Send>;

enum Write {
    Put { key: Vec<u8>, value: Vec<u8> },
    RemoveRange { from: Vec<u8>, until: Vec<u8> },
}

/// Writes that become readable and durable together. Later ones override earlier ones.
#[derive(Default)]
pub(crate) struct WriteBatch(Vec<Write>);

impl WriteBatch {
    /// Stores `value` under `key`.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.push(Write::Put { key: key.into(), value: value.into() });
    }

    /// Removes the keys in `from..until`.
    pub fn remove_range(&mut self, from: &[u8], until: &[u8]) {
        self.0.push(Write::RemoveRange { from: from.into(), until: until.into() });
    }

    /// The keys that the batch stores, and the start key of each range that it removes.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|(Write::Put { key, .. } | Write::RemoveRange { from: key, .. })| key.as_slice())
    }

    /// The total size of the keys and values that it stores.
    fn bytes(&self) -> u64 {
        let bytes = |write: &Write| match write {
            Write::Put { key, value } => (key.len() + value.len()) as u64,
            Write::RemoveRange { .. } => 0,
        };
        self.0.iter().map(bytes).sum()
    }

    fn only_removes(&self) -> bool {
        self.0.iter().all(|write| matches!(write, Write::RemoveRange { .. }))
    }
}

type Keys<'a> = Box<dyn DoubleEndedIterator<Item = Result<Vec<u8>, DiskError>> + Send + 'a>;

/// The backend of a [`Disk`].
trait Database: Send + Sync {
    fn path(&self) -> &Path;

    /// Queues a batch. `applied` is called once it can be read, `durable` once it is on the disk.
    fn submit(&self, batch: WriteBatch, applied: Option<Ack>, durable: Ack);

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError>;

    fn keys(&self, from: &[u8], until: &[u8]) -> Keys<'_>;

    /// A channel that closes when the database does.
    fn open(&self) -> watch::Receiver<()>;

    /// Sets the policy for writes to a full disk, including those that are already waiting.
    fn when_full(&self, when_full: WhenFull);

    /// The error that blocks writes, if any.
    fn full(&self) -> watch::Receiver<Option<FullDisk>>;
}

/// A handle on one database; cloning it is cheap. Dropping the last one closes the database.
#[derive(Clone)]
pub(crate) struct Disk(Arc<dyn Database>);

impl Disk {
    /// Opens or creates the database in the folder `path`. `sync` replaces the fdatasync.
    pub fn open(path: &Path, sync: Option<SyncFile>) -> Result<Self, OpenError> {
        Ok(Self(Arc::new(SledDatabase::open(path, sync)?)))
    }

    /// Writes a batch; returns when it is on the disk.
    pub async fn write(&self, batch: WriteBatch) -> Result<(), DiskError> {
        let (done, wait) = tokio::sync::oneshot::channel();
        self.0.submit(batch, None, Box::new(move |result| drop(done.send(result))));
        wait.await.unwrap_or_else(|_| Err(self.closed_error()))
    }

    /// Writes a batch; returns when it can be read, and calls `durable` when it is on the disk.
    pub async fn write_then(&self, batch: WriteBatch, durable: Ack) -> Result<(), DiskError> {
        let (done, wait) = tokio::sync::oneshot::channel();
        self.0.submit(batch, Some(Box::new(move |result| drop(done.send(result)))), durable);
        wait.await.unwrap_or_else(|_| Err(self.closed_error()))
    }

    /// Writes a batch from a thread that may block; returns when it is on the disk.
    pub fn write_blocking(&self, batch: WriteBatch) -> Result<(), DiskError> {
        let (done, wait) = sync_channel(1);
        self.0.submit(batch, None, Box::new(move |result| drop(done.send(result))));
        wait.recv().unwrap_or_else(|_| Err(self.closed_error()))
    }

    fn closed_error(&self) -> DiskError {
        DiskError::Closed(self.0.path().into())
    }

    /// The value under `key`. Large values are stored in parts, and one that lacks a part counts as absent.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, DiskError> {
        self.0.get(key)
    }

    /// The keys in `from..until`, in order, including those whose value lacks a part.
    pub fn keys(&self, from: &[u8], until: &[u8]) -> Keys<'_> {
        self.0.keys(from, until)
    }

    /// Sets the policy for writes to a full disk, including those that are already waiting. The default refuses them.
    pub fn when_full(&self, when_full: WhenFull) {
        self.0.when_full(when_full);
    }

    /// The error that blocks writes, if any.
    pub fn full(&self) -> watch::Receiver<Option<FullDisk>> {
        self.0.full()
    }

    /// Drops this handle, and resolves when the last one is gone and the database is closed.
    pub fn closed(self) -> impl Future<Output = ()> {
        let mut open = self.0.open();
        drop(self);
        // Wait for the error that `changed` returns once the database has dropped the sender.
        async move { while open.changed().await.is_ok() {} }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn a_database_is_closed_when_its_last_handle_is_gone() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk::open(folder.path(), None).unwrap();
        let other = disk.clone();
        let mut closed = Box::pin(disk.closed());
        assert!((&mut closed).now_or_never().is_none(), "another handle is left");
        drop(other);
        closed.await;
        Disk::open(folder.path(), None).unwrap();
    }
}
