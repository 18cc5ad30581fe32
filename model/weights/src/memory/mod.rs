//! Memory that holds weights, regardless of their format.
//!
//! [`WeightBytes`] is a mapped or owned byte range. [`Buffer`] and [`Buffers`] provide page-aligned memory to read
//! weights into. [`MappedFiles`] detects mapped files that changed or became unreadable, and a [`Seal`] files with
//! other content.

use std::{
    io,
    path::{Path, PathBuf},
};

pub use self::{
    buffer::{Buffer, Buffers, PAGE},
    bytes::{FileRange, MappedFiles, WeightBytes},
    seal::{FileVersion, Seal},
};

mod buffer;
mod bytes;
mod seal;

/// A failure to offload weights to disk or to read them from it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("tensor {tensor} is not file-backed, so it cannot be offloaded to disk")]
    NotInAFile { tensor: String },
    #[error("{file}: {why}", file = file.display())]
    Io { file: PathBuf, why: String },
    #[error("{file}: truncated: expected at least {expected} bytes, found {found}; fetch it again", file = file.display())]
    Truncated { file: PathBuf, expected: u64, found: u64 },
    #[error("{file} can no longer be read: it became shorter, or its disk or network share is gone. Bring it back and start again", file = file.display())]
    Lost { file: PathBuf },
    #[error("{file} has other bytes than the model's weights: it was overwritten or is damaged", file = file.display())]
    Corrupt { file: PathBuf },
    #[error("{file} changed while its weights were in use; leave it alone and start again", file = file.display())]
    Changed { file: PathBuf },
    #[error("the read was cancelled")]
    Abandoned,
}

impl ReadError {
    /// The error of a failed read inside a range that `file` had when it was mapped.
    pub fn of_read(file: &Path, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Lost { file: file.into() },
            _ => Self::Io { file: file.into(), why: error.to_string() },
        }
    }
}
