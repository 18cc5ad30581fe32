//! This node as a member of the mesh: the log's network, admission, and what the members know of one another.
//!
//! - [`raft_network`]: the placement log's calls over gossip's streams.
//! - [`admission`]: how a stranger becomes a member.
//! - [`identity`]: this node's key on disk.
//! - [`members`]: keeps gossip's members equal to the log's, and this node's own entry true.
//! - [`advert`]: a node's offer as gossip carries it, and this node's own.
//! - `api_address`: where clients can reach the other members.
//! - `calls`: starts the tasks that serve other nodes.
//! - [`view`]: the mesh as this node sees it.
//! - `pace`: polls the view less often while nothing changes.
//! - `models`: views of single models, and what the members say of each.
//! - `progress`: the imports, loads and background work of all members.
//! - `census`: what every member's disk has, including those that are switched off.
//! - `sources`: which members have which weights, and where this node may get a blob.
//! - [`updates`]: proposes updates through the view.
//! - `attachments`: waits for slices that are made after a model is registered.
//! - `releases`: members that run another release.
//! - [`quorum`]: whether the voters can agree on anything; pure.
//! - `local`: loads and imports models without a quorum.
//! - [`suspicion`]: tells the log when the leader is gone.
//! - [`welcome`]: the members that let this node in, until the log names them.
//! - [`exclusion`]: notices that the mesh goes on without this node.
//! - [`readmission`]: comes back under a new id where the log is not what it was.
//! - [`standing`]: what has happened to logs that are not what they were, in words.
//! - [`original`]: whether the data folder is a copy whose original runs.
//! - [`questions`]: a question to each member, and their answers.
//! - [`reports`]: what each home has measured, for the planner.
//! - `routing`: live routing counts, from each node to the leader and into the log.
//! - [`leader`]: drives the leader's state machine, which is [`crate::placement`]'s.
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

/// How long a proposal may take, an election included.
pub const PROPOSE_DEADLINE: Duration = Duration::from_secs(15);

/// Why the log did not take a command.
#[derive(Debug, thiserror::Error)]
pub enum ProposalError {
    /// The command is against the rules; repeating it does not help.
    #[error("{refusal}; {}", .refusal.remedy())]
    Refused { refusal: Refusal },
    /// Nothing can be agreed until voters come back. The command was not given to the log.
    #[error("{why}")]
    NoQuorum { why: String },
    /// The voters went down while the command was under way.
    #[error("{why}. The command may still take effect later; `coel status` shows the committed state")]
    QuorumLost { why: String },
    /// No answer came in time; the command may still have happened.
    #[error(transparent)]
    Failed(#[from] ProposeError),
}

impl ProposalError {
    /// The message, with the nodes that it concerns by name. The log's own errors know only ids.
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
