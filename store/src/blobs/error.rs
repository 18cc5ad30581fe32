//! Errors of the blob store.

use crate::cbor::CborError;
use crate::disk::{DiskError, FullDisk, OpenError};
use crate::ids::BlobId;
use crate::manifest::ManifestError;
use crate::size::Rounded;
use std::path::{Path, PathBuf};

/// A failure to read or store a blob.
#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    /// The index cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The index cannot be read or written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// An index record cannot be decoded or encoded.
    #[error("the index of the weights: {0}")]
    Index(#[from] CborError),
    /// The disk is full.
    #[error(transparent)]
    Full(#[from] FullDisk),
    /// A file operation failed.
    #[error("{path}: {error}; check the folder")]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// The write would exceed the disk budget.
    #[error(
        "another {} of weights does not fit the disk budget of {}, of which {} is used; raise --disk",
        Rounded::Up(*.wanted_bytes), Rounded::Down(*.budget_bytes), Rounded::Nearest(*.used_bytes)
    )]
    OverBudget {
        /// Bytes requested.
        wanted_bytes: u64,
        /// Bytes in use.
        used_bytes: u64,
        /// The budget.
        budget_bytes: u64,
    },
    /// The blob is not in the index.
    #[error("blob {id} is not held here; fetch it from a peer that holds it")]
    Missing {
        /// The blob.
        id: BlobId,
    },
    /// A chunk does not match its hash in the manifest.
    #[error("blob {id}, chunk {chunk}: the bytes in {place} do not match the manifest's hash; fetch it again")]
    Corrupt {
        /// The blob.
        id: BlobId,
        /// The index of the 1 MiB chunk.
        chunk: u32,
        /// The origin of the bytes.
        place: String,
    },
    /// The content's hash differs from the blob's id.
    #[error("blob {id} is damaged: its content hashes to {got}")]
    OtherContent {
        /// The expected hash.
        id: BlobId,
        /// The actual hash.
        got: BlobId,
    },
    /// Local slicing produced a different blob than the manifest lists.
    #[error(
        "slicing here produced blob {got} instead of blob {id}: another version of coel sliced this model; fetch it"
    )]
    MadeOther {
        /// The expected hash.
        id: BlobId,
        /// The actual hash.
        got: BlobId,
    },
    /// A file is truncated or missing.
    #[error("blob {id}: {path} {}; fetch it again", if *.found == 0 { "is gone, or empty".into() } else { format!("has {found} bytes where {needed} are needed") })]
    Truncated {
        /// The blob.
        id: BlobId,
        /// The file.
        path: PathBuf,
        /// The required size in bytes.
        needed: u64,
        /// The actual size in bytes.
        found: u64,
    },
    /// The referenced checkpoint has changed since the import. The blob stays indexed, because the checkpoint may be
    /// restored.
    #[error(
        "{what}; restore the imported checkpoint, or give its present path to `coel run` or `coel model import DIR`"
    )]
    SourceChanged {
        /// The blob.
        id: BlobId,
        /// The file and its fault.
        what: String,
    },
    /// The indexed length differs from the manifest's.
    #[error("blob {id} has {held} bytes here, but {wanted} in the manifest; remove it and fetch it again")]
    OtherLength {
        /// The blob.
        id: BlobId,
        /// The indexed length.
        held: u64,
        /// The manifest's length.
        wanted: u64,
    },
    /// The chunk index is out of range.
    #[error("blob {id} has no chunk {chunk}: it has {bytes} bytes")]
    NoSuchChunk {
        /// The blob.
        id: BlobId,
        /// The requested index.
        chunk: u32,
        /// The blob's length.
        bytes: u64,
    },
    /// The blob is already complete.
    #[error("blob {id} is held already")]
    Held {
        /// The blob.
        id: BlobId,
    },
    /// The blob is being received, or cannot be discarded because it is pinned or another node relies on this copy.
    #[error("blob {id} is in use: it is being received, is pinned, or another node relies on this copy")]
    Busy {
        /// The blob.
        id: BlobId,
    },
    /// Chunks are missing.
    #[error("blob {id} is not complete: {missing} chunks are missing")]
    Incomplete {
        /// The blob.
        id: BlobId,
        /// The number of missing chunks.
        missing: usize,
    },
    /// The manifest entry is inconsistent.
    #[error(transparent)]
    Entry(#[from] ManifestError),
    /// The segments of a reference do not make up the blob.
    #[error("blob {id}: {why}")]
    Reference {
        /// The blob.
        id: BlobId,
        /// The mismatch.
        why: String,
    },
}

impl BlobError {
    /// Whether the write would have exceeded the budget.
    pub fn is_over_budget(&self) -> bool {
        matches!(self, Self::OverBudget { .. })
    }

    /// Whether the disk is full.
    pub fn is_full_disk(&self) -> bool {
        matches!(self, Self::Full(_) | Self::Disk(DiskError::Full(_)) | Self::Open(OpenError::Full(_)))
    }

    /// Whether the local copy is unusable and should be fetched again.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Corrupt { .. }
            | Self::Truncated { .. }
            | Self::SourceChanged { .. }
            | Self::OtherLength { .. }
            | Self::Missing { .. } => true,
            Self::Io { error, .. } => error.kind() == std::io::ErrorKind::NotFound,
            _ => false,
        }
    }

    /// Whether the file is missing or empty.
    pub fn is_gone(&self) -> bool {
        match self {
            Self::Truncated { found, .. } => *found == 0,
            Self::Io { error, .. } => error.kind() == std::io::ErrorKind::NotFound,
            _ => false,
        }
    }

    /// Whether the fault is in a referenced checkpoint, which may be restored, rather than in the store's own file.
    pub fn is_source_changed(&self) -> bool {
        matches!(self, Self::SourceChanged { .. })
    }
}

/// Converts an I/O error, adding the path.
pub(super) fn io(path: &Path) -> impl Fn(std::io::Error) -> BlobError + '_ {
    // A `Write` implementation can return a `BlobError` only wrapped in an I/O error.
    move |error| {
        error.downcast().unwrap_or_else(|error| match FullDisk::of(path, &error) {
            Some(full) => full.into(),
            None => BlobError::Io { path: path.into(), error },
        })
    }
}
