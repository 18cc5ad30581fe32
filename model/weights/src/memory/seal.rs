//! Checks of weights that are read from their files long after they were loaded.

use std::{fmt::Debug, fs::File, path::Path};

use coel_os::file::Stat;

use super::{FileRange, ReadError};

/// The hashes of a blob whose bytes stay in files. Its methods block.
pub trait Seal: Debug + Send + Sync {
    /// The ranges of files that hold the blob, in its order.
    fn places(&self) -> Vec<FileRange<'_>>;

    /// Checks the bytes that were just read from each of the [places](Self::places).
    fn check_all(&self, read: &[&[u8]]) -> Result<(), ReadError>;

    /// Reads `place`, whose file is open as `file`, and checks the bytes that it returns.
    fn read(&self, place: &FileRange<'_>, file: &File) -> Result<Vec<u8>, ReadError>;
}

/// Differs after any write to a file, even one that restores its modification time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileVersion {
    inode: u64,
    bytes: u64,
    modified_ns: i128,
    changed_ns: i128,
}

impl FileVersion {
    /// `None` if the file is missing or inaccessible.
    pub fn of(file: &Path) -> Option<Self> {
        Stat::of(file).ok().map(Self::from)
    }

    /// Checks an open or mapped file that had this version. Moving, replacing or deleting it changes no bytes.
    ///
    /// # Errors
    /// [`ReadError::Changed`].
    pub fn check_open(&self, file: &Path) -> Result<(), ReadError> {
        match Self::of(file) {
            Some(now) if now.inode == self.inode && now != *self => Err(ReadError::Changed { file: file.into() }),
            _ => Ok(()),
        }
    }
}

impl From<Stat> for FileVersion {
    fn from(Stat { stamp, bytes, modified_ns }: Stat) -> Self {
        Self { inode: stamp.inode, bytes, modified_ns, changed_ns: stamp.changed_ns }
    }
}
