//! This node's membership of the mesh: Raft networking, admission, and state shared between members.
//!
//! - [`raft_network`]: Raft RPCs over gossip streams.
//! - [`admission`]: joining by invite.
//! - [`identity`]: this node's key on disk.
//! - [`members`]: syncs gossip's member list with the log, and updates this node's entry.
//! - [`advert`]: the offers that nodes gossip.
//! - `api_address`: the other members' API addresses.
//! - `calls`: starts the tasks that serve other nodes.
//! - [`view`]: the mesh as this node sees it.
//! - `pace`: polls the view less often while nothing changes.
//! - `models`: per-model views and member state.
//! - `progress`: the imports, loads and background work of all members.
//! - `census`: the contents of every member's disk, including members that are off.
//! - `sources`: where this node can fetch a blob.
//! - [`updates`]: proposes updates through the view.
//! - `attachments`: waits for slices that are made after a model is registered.
//! - `releases`: members that run another release.
//! - [`quorum`]: whether a majority of voters is available (no I/O).
//! - `local`: loads and imports models without a quorum.
//! - [`suspicion`]: reports a failed leader to the log.
//! - [`welcome`]: the member list used until the log has caught up.
//! - [`exclusion`]: detects that this node was removed or the mesh recovered without it.
//! - [`readmission`]: rejoins under a new id after the log was rolled back or diverged.
//! - [`standing`]: error messages for such logs.
//! - [`original`]: detects a copied data folder whose original is running.
//! - [`questions`]: request fan-out to all members.
//! - [`reports`]: the homes' measurements, for the planner.
//! - `routing`: live routing counts, from each node to the leader and into the log.
//! - [`leader`]: drives the leader's state machine from [`crate::placement`].
//! - `residency`: drives the planner that decides which models are loaded.
//!
//! Nothing here decides where experts go.

pub mod admission;
pub mod advert;
pub(crate) mod api_address;
mod attachments;
mod busy;
pub(crate) mod calls;
pub(crate) mod census;
pub(crate) mod disk;
pub mod exclusion;
pub mod flips;
pub(crate) mod foreground;
pub mod identity;
pub mod leader;
pub(crate) mod local;
pub mod members;
mod models;
pub mod original;
pub(crate) mod orphan;
pub(crate) mod pace;
pub(crate) mod progress;
pub mod questions;
pub mod quorum;
pub mod raft_network;
pub mod readmission;
pub(crate) mod releases;
pub mod reports;
pub(crate) mod residency;
pub(crate) mod routing;
mod sources;
pub(crate) mod split;
pub mod standing;
pub mod suspicion;
mod too_small;
pub mod updates;
pub mod view;
pub mod welcome;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coel_store::{NodeLabels, ProposeError, Refusal};

pub use crate::compat::in_mesh::*;
pub use advert::OwnOffer;
pub(crate) use models::ModelMember;
pub use quorum::Quorum;
pub use view::MeshView;

/// Timeout for a proposal, including an election.
pub const PROPOSE_DEADLINE: Duration = Duration::from_secs(15);

/// Why a proposal failed.
#[derive(Debug, thiserror::Error)]
pub enum ProposalError {
    /// The command is invalid, and retrying does not help.
    #[error("{refusal}; {}", .refusal.remedy())]
    Refused { refusal: Refusal },
    /// There is no quorum. The command was not proposed.
    #[error("{why}")]
    NoQuorum { why: String },
    /// The quorum was lost while the command was pending.
    #[error("{why}. The command may still take effect later; `coel status` shows the committed state")]
    QuorumLost { why: String },
    /// No answer came in time. The command may still have been committed.
    #[error(transparent)]
    Failed(#[from] ProposeError),
}

impl ProposalError {
    /// The message, with node names in place of the ids that the log's errors use.
    pub(crate) fn describe(&self, view: &MeshView) -> String {
        self.with_names(&view.quorum(), &view.mesh().labels())
    }

    fn with_names(&self, quorum: &Quorum, labels: &NodeLabels) -> String {
        let node = match self {
            Self::Refused { refusal: Refusal::LastMember(node) | Refusal::Needed(node) | Refusal::StillUp(node) } => {
                node
            }
            Self::Failed(ProposeError::Unreachable { leader, .. }) => leader,
            Self::Failed(ProposeError::NoLeader | ProposeError::TimedOut { .. }) if !quorum.voters.is_empty() => {
                let why = quorum.why_missing(labels).unwrap_or_else(|| {
                    format!("{} did not agree on the change in time", labels.list(quorum.voters.iter().copied()))
                });
                return Self::QuorumLost { why }.to_string();
            }
            _ => return self.to_string(),
        };
        self.to_string().replacen(&format!("node {node}"), &labels.of(*node), 1)
    }
}

/// The wall clock in milliseconds since the Unix epoch, for the log's expiry dates only.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use coel_store::NodeId;

    use super::{Duration, NodeLabels, ProposalError, ProposeError, Quorum};

    #[test]
    fn a_failed_proposal_names_machines() {
        let nodes = [NodeId(1), NodeId(2)];
        let labels = NodeLabels::new([(nodes[0], "desk"), (nodes[1], "attic")]);
        for (up, expected) in [(1, "attic cannot be reached"), (2, "desk, attic did not agree")] {
            let quorum = Quorum { voters: nodes.into(), up: nodes.into_iter().take(up).collect(), ..Quorum::default() };
            for error in [ProposeError::NoLeader, ProposeError::TimedOut { waited: Duration::ZERO }] {
                let said = ProposalError::Failed(error).with_names(&quorum, &labels);
                assert!(said.starts_with(expected), "{said}");
            }
        }
    }
}
