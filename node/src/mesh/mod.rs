//! This node's membership of the mesh: Raft networking, admission, and state shared between members.
//!
//! | module | responsibility |
//! |---|---|
//! | [`admission`] | joining by invite |
//! | `membership` | this node's identity, the member list, exclusion and readmission |
//! | `consensus` | Raft over gossip, the quorum, and proposals |
//! | `local` | loads and imports models without a quorum |
//! | [`advert`] | the offers that nodes gossip |
//! | [`view`] | the mesh as this node sees it, and one model in it |
//! | `planning` | the drivers of the planners in [`crate::placement`], and their inputs |
//! | `weights` | the contents of members' disks, blob sources, and this node's disk quota |
//! | `prompt_cache` | lists and clears the prompt caches on members' disks |
//! | `keys` | the named API keys, and when each member last saw them |
//! | `requests` | gathers the records of the members' requests |
//! | `rpc` | serving protocols, waiting for a starting member, and request fan-out to all members |
//! | `foreground` | the work that this machine's own user is waiting for |
//!
//! Nothing here decides where experts go.

pub mod admission;
pub mod advert;
pub mod consensus;
pub(crate) mod foreground;
pub mod keys;
pub(crate) mod local;
pub mod membership;
pub mod planning;
pub(crate) mod prompt_cache;
pub(crate) mod requests;
pub(crate) mod rpc;
pub(crate) mod view;
pub(crate) mod weights;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(crate) use advert::{ModelOffer, OwnOffer};
use coel_store::{NodeLabels, ProposeError, Refusal};
// The public paths of modules that are in private folders. Code in this crate uses the folder paths.
pub(crate) use consensus::quorum::Quorum;
pub(crate) use view::MeshView;
pub(crate) use view::model::ModelView;
pub(crate) use view::models::ModelMember;

/// Timeout for a proposal, including an election.
pub(crate) const PROPOSE_DEADLINE: Duration = Duration::from_secs(15);

/// Why a proposal failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProposalError {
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
        match self {
            Self::Refused { refusal } => format!("{}; {}", refusal.labelled(labels), refusal.remedy()),
            Self::Failed(ProposeError::NoLeader | ProposeError::TimedOut { .. }) if !quorum.voters.is_empty() => {
                let why = quorum.why_missing(labels).unwrap_or_else(|| {
                    format!("{} did not agree on the change in time", labels.list(quorum.voters.iter().copied()))
                });
                Self::QuorumLost { why }.to_string()
            }
            Self::Failed(error) => error.labelled(labels),
            Self::NoQuorum { .. } | Self::QuorumLost { .. } => self.to_string(),
        }
    }
}

/// The wall clock in milliseconds since the Unix epoch, for times that are stored or compared across nodes.
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use coel_store::NodeId;

    use super::{Duration, NodeLabels, ProposalError, ProposeError, Quorum, Refusal};

    #[test]
    fn a_label_takes_the_place_of_a_node_id() {
        let node = NodeId(2);
        let labels = NodeLabels::new([(node, "attic")]);
        let refusals = [Refusal::LastMember(node), Refusal::Needed(node), Refusal::StillUp(node)];
        let refused = refusals.map(|refusal| ProposalError::Refused { refusal });
        let failed = ProposalError::Failed(ProposeError::Unreachable { leader: node, why: "timed out".into() });
        for error in refused.into_iter().chain([failed]) {
            let labelled = error.with_names(&Quorum::default(), &labels);
            assert!(labelled.contains("attic"), "{labelled}");
            assert_eq!(labelled.replace("attic", "node 2"), error.to_string());
        }
    }

    #[test]
    fn a_failed_proposal_names_the_voters() {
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
