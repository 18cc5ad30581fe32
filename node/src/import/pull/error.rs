//! The errors of a download, and of the members that help with it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use coel_gossip::{OpenError, StreamError};
use coel_placement::size::Size;
use coel_store::Rounded;
use coel_weights::parts::PartKind;

use super::sha256::MalformedState;
use super::wire::MalformedMessage;

pub(in crate::import) const RESUMES: &str = "Fix that and pull again; the pull resumes";

/// Why a checkpoint's weights are not on the mesh's disks. Each of the `faults` names a node and gives its error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownloadError {
    #[error(
        "model '{model}' does not fit: its weights and slices need {} of disk, and {} is available on {nodes} \
         node(s){}. Raise --disk, free some space (`coel model rm`, `coel weights gc`) or add a node",
        Rounded::Up(*.needed_bytes), Rounded::Down(*.available_bytes), not_counted(.faults)
    )]
    NoSpace { model: String, needed_bytes: u64, available_bytes: u64, nodes: usize, faults: Vec<String> },
    /// A part outside the manifest does not fit this node's disk.
    #[error("it needs {} of disk", Size(*.bytes))]
    NoSpaceForPart { bytes: u64 },
    /// No node is left that could pull the missing parts.
    #[error("{missing} of {all} parts were not pulled: {}. {RESUMES}", .faults.join("; "))]
    Incomplete { missing: usize, all: usize, faults: Vec<String>, is_outage: bool },
    #[error(
        "{location} is refused: {file} does not match its published SHA-256 after a second download. Check \
         HF_ENDPOINT and any proxy on each node, or choose another source"
    )]
    Damaged { location: String, file: String },
    #[error("some of its weights may be on a member that cannot take part; pull again when all can")]
    MemberAbsent,
    #[error("its header has changed; pull it again")]
    HeaderChanged,
    #[error("the manifest is inconsistent")]
    InconsistentManifest,
    #[error("the checkpoint has no tower")]
    NoTower,
    #[error("its vision tower could not be pulled")]
    TowerUnusable,
    /// A local file cannot be read to compare it with a published hash.
    #[error("{}: {cause}", .path.display())]
    Shard { path: PathBuf, cause: io::Error },
    #[error("the import was interrupted")]
    Interrupted,
}

fn not_counted(faults: &[String]) -> String {
    faults.iter().map(|fault| format!("; not counting {fault}")).collect()
}

/// Why an exchange between the puller and a helping member has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MemberError {
    #[error(transparent)]
    Open(#[from] Box<OpenError>),
    #[error(transparent)]
    Stream(#[from] Box<StreamError>),
    #[error("timed out")]
    TimedOut,
    #[error("it closed the stream")]
    Closed,
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
    #[error(transparent)]
    HashState(#[from] MalformedState),
    #[error("unexpected response")]
    Unexpected,
    /// The member cannot take part, or has failed. `why` is its message.
    #[error("{why}")]
    Refused { why: String },
    #[error("{part} did not arrive within {} s", .limit.as_secs())]
    Late { part: PartKind, limit: Duration },
    #[error("{part} has unexpected lengths on that node: {found_bytes} bytes instead of {expected_bytes}")]
    OtherLength { part: PartKind, found_bytes: u64, expected_bytes: u64 },
    #[error("its weights of {part} differ from the cloud's")]
    OtherWeights { part: PartKind },
}
