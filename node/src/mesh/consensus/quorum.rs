//! Determines whether a majority of the log's voters is available. No I/O.
//!
//! [`Quorum::lost`] depends only on gossip's failure detector. The absence of a leader does not count as a lost quorum,
//! so callers keep waiting during an election. A voter whose state is not known yet counts as neither up nor down.

use std::collections::BTreeSet;

use coel_store::{NodeId, NodeLabels, majority};

/// The log's voters, classified by availability.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Quorum {
    /// All voting members.
    pub voters: BTreeSet<NodeId>,
    /// Voters that gossip knows and has not marked down.
    pub up: BTreeSet<NodeId>,
    /// Voters that gossip has marked down.
    pub down: BTreeSet<NodeId>,
    /// Voters that are reachable but may not vote, because their logs were rolled back or diverged.
    pub disqualified: BTreeSet<NodeId>,
}

impl Quorum {
    /// The size of a majority.
    pub(crate) fn needed(&self) -> usize {
        majority(self.voters.len())
    }

    /// Number of further voter failures that can be tolerated. `None` if there is no majority.
    pub(crate) fn spare(&self) -> Option<usize> {
        self.up.len().checked_sub(self.needed())
    }

    /// If no majority is currently up, the explanation and remedy.
    pub(crate) fn why_missing(&self, labels: &NodeLabels) -> Option<String> {
        self.shortage(&self.up, labels)
    }

    /// If no majority is possible until a voter returns, the explanation and remedy. An election cannot help then, so
    /// callers should not wait.
    pub(crate) fn why_lost(&self, labels: &NodeLabels) -> Option<String> {
        let not_down = &self.voters - &self.down;
        let eligible = &not_down - &self.disqualified;
        self.shortage(&eligible, labels)
    }

    /// Names the voters that are not among `reached`, if there is no majority without them.
    pub(crate) fn absent(&self, reached: &BTreeSet<NodeId>, labels: &NodeLabels) -> Option<String> {
        let absent = &self.voters - reached;
        let lacking = self.needed().saturating_sub(self.voters.len() - absent.len());
        let which = if absent.len() == 1 { "it".into() } else { format!("{lacking} of them") };
        // A node that has just joined does not know the voters yet.
        (lacking > 0 && !self.voters.is_empty())
            .then(|| format!("{} cannot be reached, and changes to the mesh need {which}", labels.list(absent)))
    }

    fn shortage(&self, reached: &BTreeSet<NodeId>, labels: &NodeLabels) -> Option<String> {
        let absent = self.absent(reached, labels)?;
        if self.disqualified.is_empty() {
            return Some(format!(
                "{absent}; run `coel up` there, or pass --peer here if an address has changed. If the loss is permanent, \
                 stop this node and run `coel recover`"
            ));
        }
        Some(format!(
            "{} lost a part of the log when a disk was restored to an earlier state, and too few other nodes are up to \
             change the mesh. If this persists, stop every node and run `coel recover` on each, which shows where its \
             log ends; then `coel recover --yes` on the one to keep, and `coel join INVITE` on the others",
            labels.list(self.disqualified.iter().copied())
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Whether the quorum is currently missing, and whether it is lost.
    fn verdict(voters: u64, up: &[u64], down: &[u64]) -> (bool, bool) {
        let voters = (1..=voters).map(NodeId).collect();
        let quorum = Quorum { voters, up: nodes(up), down: nodes(down), disqualified: nodes(&[]) };
        (quorum.why_missing(&NodeLabels::default()).is_some(), quorum.why_lost(&NodeLabels::default()).is_some())
    }

    #[test]
    fn quorum_is_lost_once_too_many_voters_are_down() {
        assert_eq!(verdict(1, &[1], &[]), (false, false));
        assert_eq!(verdict(1, &[], &[1]), (true, true));
        assert_eq!(verdict(2, &[1], &[2]), (true, true));
        assert_eq!(verdict(3, &[1], &[2, 3]), (true, true));
        assert_eq!(verdict(5, &[1, 2], &[3, 4, 5]), (true, true));
    }

    #[test]
    fn minority_failure_keeps_the_quorum() {
        assert_eq!(verdict(3, &[1, 2], &[3]), (false, false));
        assert_eq!(verdict(5, &[1, 2, 3], &[4, 5]), (false, false));
    }

    #[test]
    fn unknown_voters_do_not_lose_the_quorum() {
        assert_eq!(verdict(3, &[1], &[]), (true, false), "a node that has just started");
        assert_eq!(verdict(3, &[1], &[2]), (true, false));
        assert_eq!(verdict(0, &[], &[]), (false, false), "a node that has just joined");
    }

    #[test]
    fn lost_quorum_message_names_machines_and_remedies() {
        let quorum =
            Quorum { voters: nodes(&[1, 2, 3]), up: nodes(&[1]), down: nodes(&[2, 3]), disqualified: nodes(&[]) };
        let why = quorum.why_lost(&NodeLabels::new([(NodeId(2), "desk"), (NodeId(3), "attic")])).unwrap();
        for part in ["desk, attic cannot be reached", "need 1 of them", "coel up", "coel recover"] {
            assert!(why.contains(part), "{why}");
        }
    }

    #[test]
    fn voters_with_lost_logs_do_not_count() {
        let quorum = |up: &[u64], disqualified: &[u64]| Quorum {
            voters: nodes(&[1, 2, 3]),
            up: nodes(up),
            down: nodes(&[]),
            disqualified: nodes(disqualified),
        };
        assert_eq!(quorum(&[1, 2], &[3]).why_lost(&NodeLabels::default()), None, "it comes back under a new id");
        let why = quorum(&[3], &[1, 2]).why_lost(&NodeLabels::default()).unwrap();
        assert!(why.contains("node 1, node 2 lost a part of the log") && why.contains("coel recover"), "{why}");
    }
}
