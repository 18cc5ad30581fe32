//! Errors from opening or running the log.

use super::raft::sled_log::StoreError;
use crate::disk::{DiskError, OpenError};
use std::path::PathBuf;

/// A failure to open or run the log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    /// The database does not open, for example because another process has it.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The folder belongs to a mesh already.
    #[error("{path} already belongs to a mesh; start it with coel up, or choose an empty data folder")]
    AlreadyMember {
        /// The data folder.
        path: PathBuf,
    },
    /// The folder belongs to no mesh.
    #[error("{path} belongs to no mesh; create one (coel up --new) or join one (coel join INVITE)")]
    NotAMember {
        /// The data folder.
        path: PathBuf,
    },
    /// The log belongs to a new member that has received no entries, so it cannot seed a recovery.
    #[error(
        "the log in {path} has no members yet, so there is nothing to recover from; join a mesh (coel join INVITE)"
    )]
    NothingToRecover {
        /// The data folder.
        path: PathBuf,
    },
    /// The log is corrupt.
    #[error(transparent)]
    Damaged(#[from] Box<DamagedLog>),
    /// The timing settings are inconsistent.
    #[error("the log's timing is invalid: {0}")]
    Timing(String),
    /// The log has stopped permanently.
    #[error("the placement log stopped: {0}; check the disk, then restart the node")]
    Fatal(String),
}

impl From<StoreError> for LogError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Disk(DiskError::Full(full)) => OpenError::from(full).into(),
            error => Self::Fatal(error.to_string()),
        }
    }
}

/// A corrupt log. Its node cannot continue under the same node id. The steps that the message recommends never delete
/// data.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{damage}. This node cannot continue as {member}. Keep the data folder: the weights in it are not affected. If \
     another member is left, use a new invite of its mesh here (coel join INVITE): the damaged log is set aside as \
     {kept}, and this node rejoins under a new id. If this node had the only vote, the members, invites and models \
     that no other member knows of are lost with this log. In that case, run `coel recover` on another member \
     first; if none is left, move {log} away, create a mesh with `coel up --new`, and register the model that is \
     stored here with `coel model restore --name NAME`"
)]
pub struct DamagedLog {
    /// The corrupt file and a description of the damage.
    pub damage: OpenError,
    /// The node and mesh, if known.
    pub member: String,
    /// The log's folder.
    pub log: PathBuf,
    /// The path that the log is moved to when the node rejoins.
    pub kept: PathBuf,
}
