//! Whether the voters of the log can agree on anything. Pure.
//!
//! Owns [`Quorum`]: the voters, and what gossip takes each of them for. The invariant: [`Quorum::lost`] goes by gossip's
//! verdict only, so that a change of leader, which takes a moment while the voters are there, is waited through; and a voter of whom
//! nothing is known yet is neither up nor down.

use std::collections::BTreeSet;

use coel_store::{NodeId, NodeLabels, majority};

/// The voters of the log, those of them that can be reached, and those that are down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    /// The members whose votes count.
    pub voters: BTreeSet<NodeId>,
    /// Of these, the ones that gossip knows and does not take for dead.
    pub up: BTreeSet<NodeId>,
    /// Of these, the ones that gossip takes for dead.
    pub down: BTreeSet<NodeId>,
    /// Of these, the ones that are there but may not vote, since their logs are not what they were.
    pub disqualified: BTreeSet<NodeId>,
}

impl Quorum {
    /// Voters that must be up for anything to be agreed.
    pub fn needed(&self) -> usize {
        majority(self.voters.len())
    }

    /// How many more voters may fail; `None` where too many have already.
    pub fn spare(&self) -> Option<usize> {
        self.up.len().checked_sub(self.needed())
    }

    /// Why nothing can be agreed at this moment, if so, and what to do.
    pub(crate) fn why_missing(&self, labels: &NodeLabels) -> Option<String> {
        self.shortage(&self.up, labels)
    }

    /// Why nothing can be agreed until a voter comes back, if so, and what to do. Then no election can help, and there is nothing to
    /// wait for.
    pub(crate) fn why_lost(&self, labels: &NodeLabels) -> Option<String> {
        self.shortage(&(&(&self.voters - &self.down) - &self.disqualified), labels)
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

    /// Whether something is missing at this moment, and whether the quorum is lost.
    fn verdict(voters: u64, up: &[u64], down: &[u64]) -> (bool, bool) {
        let voters = (1..=voters).map(NodeId).collect();
        let quorum = Quorum { voters, up: nodes(up), down: nodes(down), disqualified: nodes(&[]) };
        (quorum.missing().is_some(), quorum.lost().is_some())
    }

    #[test]
    fn a_quorum_is_lost_once_a_majority_is_not_up_by_gossips_verdict() {
        assert_eq!(verdict(1, &[1], &[]), (false, false));
        assert_eq!(verdict(1, &[], &[1]), (true, true));
        assert_eq!(verdict(2, &[1], &[2]), (true, true));
        assert_eq!(verdict(3, &[1], &[2, 3]), (true, true));
        assert_eq!(verdict(5, &[1, 2], &[3, 4, 5]), (true, true));
    }

    #[test]
    fn a_dead_leader_whose_voters_are_there_is_waited_through() {
        assert_eq!(verdict(3, &[1, 2], &[3]), (false, false));
        assert_eq!(verdict(5, &[1, 2, 3], &[4, 5]), (false, false));
    }

    #[test]
    fn what_is_not_known_yet_is_waited_for() {
        assert_eq!(verdict(3, &[1], &[]), (true, false), "a node that has just started");
        assert_eq!(verdict(3, &[1], &[2]), (true, false));
        assert_eq!(verdict(0, &[], &[]), (false, false), "a node that has just joined");
    }

    #[test]
    fn a_loss_is_named_with_its_machines_and_its_remedies() {
        let quorum =
            Quorum { voters: nodes(&[1, 2, 3]), up: nodes(&[1]), down: nodes(&[2, 3]), disqualified: nodes(&[]) };
        let why = quorum.why_lost(&NodeLabels::new([(NodeId(2), "desk"), (NodeId(3), "attic")])).unwrap();
        for part in ["desk, attic cannot be reached", "need 1 of them", "coel up", "coel recover"] {
            assert!(why.contains(part), "{why}");
        }
    }

    #[test]
    fn voters_that_have_lost_their_logs_are_no_quorum() {
        let quorum = |up: &[u64], disqualified: &[u64]| Quorum {
            voters: nodes(&[1, 2, 3]),
            up: nodes(up),
            down: nodes(&[]),
            disqualified: nodes(disqualified),
        };
        assert_eq!(quorum(&[1, 2], &[3]).lost(), None, "it comes back under a new id");
        let why = quorum(&[3], &[1, 2]).lost().unwrap();
        assert!(why.contains("node 1, node 2 lost a part of the log") && why.contains("coel recover"), "{why}");
    }
}
