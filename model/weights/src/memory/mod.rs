//! Memory that holds weights.
//!
//! Owns [`WeightBytes`], a range of weight bytes in a mapped file or in memory of this process; [`Buffer`] and
//! [`Buffers`], page-aligned memory that weights are read into; [`ReadError`], why bytes of a file cannot be read; and
//! [`MappedFiles`], which tells of those that are gone.
//! The meaning of the bytes is not known here.

use std::path::PathBuf;

pub use self::{
    buffer::{Buffer, Buffers, PAGE},
    bytes::{FileRange, MappedFiles, WeightBytes},
};

mod buffer;
mod bytes;

/// Why weights cannot stay on disk or cannot be read from it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("tensor {tensor} is not file-backed, so it cannot be offloaded to disk")]
    NotInAFile { tensor: String },
    #[error("{file}: {why}", file = file.display())]
    Io { file: PathBuf, why: String },
    #[error("{file}: truncated: bytes up to {expected} are wanted, it has {found}; fetch it again", file = file.display())]
    Truncated { file: PathBuf, expected: u64, found: u64 },
    #[error("{file} can no longer be read: it became shorter, or its disk or network share is gone. Bring it back and start again", file = file.display())]
    Lost { file: PathBuf },
    #[error("the read was cancelled")]
    Abandoned,
}
