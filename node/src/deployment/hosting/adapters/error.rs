//! The errors of loading, copying and managing adapters. Each message includes its cause.

use coel_base::shell::shell_operand;
use coel_gossip::Duplicate;
use coel_store::{AdapterVersion, BlobError};

use crate::mesh::local::ChangeError;

/// Why a version of an adapter cannot be used on this node.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum AdapterError {
    /// Its blobs cannot be read or fetched now. A later attempt or another node may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// It does not fit the memory budget.
    #[error("{0}")]
    Memory(String),
    /// It is malformed, or does not fit the model.
    #[error("{0}")]
    Unusable(String),
}

impl From<coel_adapters::AdapterError> for AdapterError {
    fn from(error: coel_adapters::AdapterError) -> Self {
        Self::Unusable(error.to_string())
    }
}

/// Why a blob of an adapter was not copied to this node's disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    /// It cannot be fetched, or its manifest cannot.
    #[error(transparent)]
    Adapter(#[from] AdapterError),
    #[error(transparent)]
    Store(#[from] BlobError),
}

/// Why a command on the mesh's adapters has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("the mesh has no adapter '{name}'; `coel adapter ls` lists them")]
    UnknownAdapter { name: String },
    #[error("the adapter '{name}' has no version '{asked}'; `coel adapter ls {}` lists its versions", shell_operand(.name))]
    UnknownVersion { name: String, asked: String },
    #[error("the adapter '{name}' has no version before {number}; `coel adapter rm` removes it")]
    NoEarlierVersion { name: String, number: u32 },
    #[error(
        "the adapter '{name}' has {} versions, which is the limit; remove one with `coel adapter rm NAME@VERSION`",
        AdapterVersion::KEPT_MAX
    )]
    TooManyVersions { name: String },
    #[error("the adapter has no version")]
    NoVersion,
    #[error("the model is not registered")]
    ModelRemoved,
    /// `label` names the version.
    #[error(
        "this node has the only copy of {label}. Start the other nodes or give one more --disk, or save it with \
         `coel adapter export` and remove it"
    )]
    OnlyCopy { label: String },
    #[error("the adapter cannot be stored: {0}")]
    Unstored(BlobError),
    #[error(transparent)]
    Duplicate(#[from] Duplicate),
    #[error(transparent)]
    Change(#[from] ChangeError),
}
