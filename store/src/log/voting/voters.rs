//! Chooses the voters and the leader's next membership change. Pure.
//!
//! Every member replicates the log, and an odd number of them vote: one voter for up to two members, three voters for
//! three or four members, and five voters for more. A voter is replaced only if it is *lost* (down for a long time) and
//! a live member can take over. If two of five voters are lost and cannot be replaced, the set shrinks to the other
//! three, which tolerates one more failure.
//!
//! Invariants: a member is promoted only if it has caught up and, except in a [`Handover`], has been up for a while. A
//! change starts only if a majority of the new voters is up.

use crate::ids::NodeId;
use crate::log::raft::types::Metrics;
use openraft::LogIdOptionExt;
use std::collections::BTreeSet;

/// Maximum number of voters. Each write waits for a majority of them.
pub const VOTERS_MAX: usize = 5;
/// A learner within this many entries of the leader has caught up. Promoting one that lags more could stall the quorum.
const LAG_MAX: u64 = 20;

/// The members' liveness, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Presence {
    /// Members that currently respond.
    pub up: BTreeSet<NodeId>,
    /// The members in `up` that have been responding for a while. Only they may be promoted to voters.
    pub steady: BTreeSet<NodeId>,
    /// Members that have been down for so long that others may take over their votes.
    pub lost: BTreeSet<NodeId>,
}

/// The quorum size for this number of voters.
pub fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The number of voters when all `members` are up.
pub fn voters_among(members: usize) -> usize {
    let most = members.min(VOTERS_MAX);
    if most.is_multiple_of(2) { most.saturating_sub(1) } else { most }
}

/// Chooses an odd number of voters, at most five, from `eligible`.
///
/// Candidates are ranked by: not lost, already a voter, up, lowest id. The set has the size that tolerates the most
/// further failures, and the larger size on a tie.
pub fn voters(eligible: &BTreeSet<NodeId>, current: &BTreeSet<NodeId>, presence: &Presence) -> BTreeSet<NodeId> {
    let Presence { up, lost, .. } = presence;
    let mut ranked: Vec<NodeId> = eligible.iter().copied().collect();
    ranked.sort_by_key(|node| (lost.contains(node), !current.contains(node), !up.contains(node), *node));
    let not_lost = |size: usize| ranked[..size].iter().filter(|node| !lost.contains(node)).count();
    let odd_sizes = (1..=voters_among(ranked.len())).step_by(2);
    let tolerated_failures = |size: usize| not_lost(size) as isize - majority(size) as isize;
    let size = odd_sizes.max_by_key(|&size| tolerated_failures(size));
    ranked.truncate(size.unwrap_or(0));
    ranked.into_iter().collect()
}

/// A change to the Raft group. Changes are made one at a time, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Replicate to these members.
    AddLearners(BTreeSet<NodeId>),
    /// Replace the voter set.
    SetVoters(BTreeSet<NodeId>),
    /// Remove these former members.
    Remove(BTreeSet<NodeId>),
}

/// The leader's view of the Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Group {
    pub leader: Option<NodeId>,
    /// All nodes that the log is replicated to.
    pub nodes: BTreeSet<NodeId>,
    /// The voters, from every set of a joint configuration.
    pub voters: BTreeSet<NodeId>,
    /// Whether a joint configuration is in effect.
    pub joint: bool,
    /// Nodes whose logs are within [`LAG_MAX`] entries of the leader's.
    pub caught_up: BTreeSet<NodeId>,
}

impl Group {
    pub fn of(metrics: &Metrics) -> Self {
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let replication = metrics.replication.iter().flatten();
        let close = replication.filter(|(_, matched)| matched.index().is_some_and(|m| m + LAG_MAX >= last));
        Self {
            leader: metrics.current_leader,
            nodes: membership.nodes().map(|(node, _)| *node).collect(),
            voters: membership.voter_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
            caught_up: close.map(|(node, _)| *node).collect(),
        }
    }

    /// Whether the voters chosen without `node` would have a live majority.
    pub fn can_spare(&self, node: NodeId, members: &BTreeSet<NodeId>, presence: &Presence) -> bool {
        let mut eligible = self.eligible(members, presence);
        eligible.remove(&node);
        let next = voters(&eligible, &self.voters, presence);
        !next.is_empty() && next.intersection(&presence.up).count() >= majority(next.len())
    }

    /// The current voters, and the steady members that have caught up.
    pub fn eligible(&self, members: &BTreeSet<NodeId>, presence: &Presence) -> BTreeSet<NodeId> {
        let able = |node: &&NodeId| {
            self.voters.contains(node) || (self.caught_up.contains(node) && presence.steady.contains(node))
        };
        members.iter().filter(able).copied().collect()
    }

    /// The next change towards `members`; `None` if none is needed or possible now.
    pub fn next(&self, members: &BTreeSet<NodeId>, presence: &Presence) -> Option<Change> {
        let new: BTreeSet<NodeId> = members.difference(&self.nodes).copied().collect();
        if !new.is_empty() {
            return Some(Change::AddLearners(new));
        }
        let target = voters(&self.eligible(members, presence), &self.voters, presence);
        let has_quorum = target.intersection(&presence.up).count() >= majority(target.len());
        // Setting the voters also completes a joint configuration, even if the set is unchanged.
        if has_quorum && (self.joint || target != self.voters) {
            return Some(Change::SetVoters(target));
        }
        let former_members = &self.nodes - members;
        let mut gone = &former_members - &self.voters;
        // A leader that is removed steps down, so it stays until the joint configuration is complete.
        gone.retain(|node| !self.joint || Some(*node) != self.leader);
        (!gone.is_empty()).then_some(Change::Remove(gone))
    }
}

/// The members' availability during a shutdown.
#[derive(Debug)]
pub(crate) struct Turnout {
    /// The voters: several sets during a change.
    pub electorates: Vec<BTreeSet<NodeId>>,
    /// Whether the membership entry that defines `electorates` is committed.
    pub is_committed: bool,
    /// The members that respond and have a working log.
    pub present: BTreeSet<NodeId>,
    /// The members in `present` that are neither stopping nor leaving.
    pub staying: BTreeSet<NodeId>,
    /// The members that could be given a vote now.
    pub ready: BTreeSet<NodeId>,
}

/// The step required before members shut down.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// No handover is needed or possible: the quorum is safe or already lost, or every member is stopping.
    Skip,
    /// Wait until a membership change commits or a successor catches up.
    Wait,
    /// Make these members the voters.
    To(BTreeSet<NodeId>),
}

impl Turnout {
    fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.electorates.iter().all(|voters| voters.intersection(nodes).count() >= majority(voters.len()))
    }

    /// Whether a quorum exists now that may be lost when the stopping members exit.
    pub fn is_at_stake(&self) -> bool {
        let is_safe = self.is_committed && self.is_quorum(&self.staying);
        self.is_quorum(&self.present) && !is_safe
    }

    pub fn handover(&self) -> Handover {
        if !self.is_at_stake() || self.staying.is_empty() {
            return Handover::Skip;
        }
        let current = self.electorates.iter().flatten().copied().collect();
        let eligible = &self.staying & &self.ready;
        let target = voters(&eligible, &current, &Presence::default());
        if target.is_empty() || !self.is_committed { Handover::Wait } else { Handover::To(target) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::node_set as set;
    use proptest::prelude::*;

    /// All of `members` are steadily up, except `lost`.
    fn without(members: &[u64], lost: &[u64]) -> Presence {
        let (members, lost) = (set(members), set(lost));
        let up: BTreeSet<_> = members.difference(&lost).copied().collect();
        Presence { steady: up.clone(), up, lost }
    }

    #[track_caller]
    fn check(members: &[u64], current: &[u64], lost: &[u64], expected: &[u64]) {
        assert_eq!(voters(&set(members), &set(current), &without(members, lost)), set(expected));
    }

    #[test]
    fn the_voter_count_is_the_largest_odd_number_up_to_five() {
        check(&[1], &[1], &[], &[1]);
        check(&[1, 2], &[1], &[], &[1]);
        check(&[1, 2, 3], &[1], &[], &[1, 2, 3]);
        check(&[1, 2, 3, 4], &[1, 2, 3], &[], &[1, 2, 3]);
        check(&[1, 2, 3, 4, 5, 6, 7], &[], &[], &[1, 2, 3, 4, 5]);
        check(&[], &[], &[], &[]);
    }

    #[test]
    fn a_lost_voter_is_kept_unless_a_member_can_replace_it() {
        check(&[1, 2, 3], &[1, 2, 3], &[3], &[1, 2, 3]);
        check(&[1, 2, 3, 4], &[1, 2, 4], &[], &[1, 2, 4]);
        check(&[1, 2, 3, 4], &[1, 2, 3], &[3], &[1, 2, 4]);
        check(&[1, 2], &[1, 2, 3], &[1], &[2]);
    }

    #[test]
    fn the_voter_set_shrinks_if_that_tolerates_more_failures() {
        check(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[2], &[1, 2, 3, 4, 5]);
        check(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[2, 4], &[1, 3, 5]);
        check(&[1, 2, 3, 4, 5], &[1, 3, 5], &[2, 4], &[1, 3, 5]);
        check(&[1, 2, 3, 4, 5], &[1, 3, 5], &[], &[1, 2, 3, 4, 5]);
    }

    fn group(nodes: &[u64], voters: &[u64], caught_up: &[u64]) -> Group {
        Group { nodes: set(nodes), voters: set(voters), caught_up: set(caught_up), ..Group::default() }
    }

    #[test]
    fn a_member_may_leave_only_if_a_quorum_remains() {
        let spares = |voters: &[u64], caught_up: &[u64], up: &[u64]| {
            let presence = Presence { up: set(up), steady: set(up), lost: set(&[]) };
            group(&[1, 2, 3], voters, caught_up).can_spare(NodeId(1), &set(&[1, 2, 3]), &presence)
        };
        assert!(spares(&[1], &[2], &[1, 2]) && spares(&[1, 2, 3], &[], &[1, 2]));
        assert!(!spares(&[1], &[2], &[1]), "the others are down");
        assert!(!spares(&[1], &[], &[1, 2, 3]), "the others have no log yet");
    }

    #[test]
    fn new_members_start_as_learners() {
        let all = set(&[1, 2, 3]);
        let everyone = without(&[1, 2, 3], &[]);
        assert_eq!(group(&[1], &[1], &[1]).next(&all, &everyone), Some(Change::AddLearners(set(&[2, 3]))));
        assert_eq!(group(&[1, 2, 3], &[1], &[1, 2]).next(&all, &everyone), None, "3 has not caught up");
        let ready = group(&[1, 2, 3], &[1], &[1, 2, 3]);
        assert_eq!(ready.next(&all, &everyone), Some(Change::SetVoters(all.clone())));
        assert_eq!(group(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]).next(&all, &without(&[1, 2, 3], &[2])), None);
    }

    #[test]
    fn only_steady_learners_are_promoted() {
        let all = set(&[1, 2, 3]);
        let ready = group(&[1, 2, 3], &[1], &[1, 2, 3]);
        assert_eq!(ready.next(&all, &without(&[1, 2, 3], &[3])), None, "node 3 is lost");
        let (up, steady) = (set(&[1, 2, 3]), set(&[1, 2]));
        assert_eq!(ready.next(&all, &Presence { up, steady, lost: set(&[]) }), None, "node 3 is not steady yet");
        let only_one = Presence { up: set(&[1]), steady: set(&[1]), lost: set(&[]) };
        assert_eq!(ready.next(&all, &only_one), None, "both are down, and not for long");
    }

    #[test]
    fn a_former_member_is_demoted_before_it_is_removed() {
        let (members, there) = (set(&[2, 3]), without(&[2, 3], &[]));
        let left = group(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]);
        assert_eq!(left.next(&members, &there), Some(Change::SetVoters(set(&[2]))));
        let after = group(&[1, 2, 3], &[2], &[1, 2, 3]);
        assert_eq!(after.next(&members, &there), Some(Change::Remove(set(&[1]))));
        assert_eq!(group(&[2, 3], &[2], &[2, 3]).next(&members, &there), None);
    }

    #[test]
    fn a_shrinking_mesh_gives_the_vote_to_a_live_member() {
        let left = group(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]);
        let two_is_silent = Presence { up: set(&[3]), steady: set(&[3]), lost: set(&[]) };
        assert_eq!(left.next(&set(&[2, 3]), &two_is_silent), Some(Change::SetVoters(set(&[3]))));
        let four = group(&[1, 2, 3, 4], &[1, 2, 3], &[1, 2, 3, 4]);
        let nobody = Presence { up: set(&[4]), steady: set(&[4]), lost: set(&[]) };
        assert_eq!(four.next(&set(&[1, 2, 4]), &nobody), None, "two of the three would be down");
    }

    #[test]
    fn a_joint_configuration_is_completed() {
        let joint = Group { joint: true, ..group(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]) };
        let everyone = without(&[1, 2, 3], &[]);
        assert_eq!(joint.next(&set(&[1, 2, 3]), &everyone), Some(Change::SetVoters(set(&[1, 2, 3]))));
    }

    #[test]
    fn the_leader_is_not_removed_in_a_joint_configuration() {
        let next = |joint| {
            let group = Group { leader: Some(NodeId(1)), joint, ..group(&[1, 2, 3, 4], &[2, 3], &[]) };
            group.next(&set(&[2, 3]), &Presence::default())
        };
        assert_eq!(next(true), Some(Change::Remove(set(&[4]))));
        assert_eq!(next(false), Some(Change::Remove(set(&[1, 4]))));
    }

    fn turnout(voters: &[u64], staying: &[u64], stopping: &[u64]) -> Turnout {
        let (staying, present) = (set(staying), &set(staying) | &set(stopping));
        Turnout { electorates: vec![set(voters)], is_committed: true, ready: present.clone(), present, staying }
    }

    #[test]
    fn votes_are_handed_over_only_to_save_a_quorum() {
        let to = |voters: &[u64]| Handover::To(set(voters));
        for (turnout, expected) in [
            (turnout(&[1], &[2], &[1]), to(&[2])),
            (turnout(&[1, 2, 3], &[3], &[1, 2]), to(&[3])),
            (turnout(&[2, 3, 4], &[1, 4], &[2]), to(&[4])),
            (turnout(&[1, 2, 3, 4, 5], &[4, 5, 6], &[3]), to(&[4, 5, 6])),
            (turnout(&[1], &[1], &[2]), Handover::Skip),
            (turnout(&[1, 2, 3], &[2, 3], &[1]), Handover::Skip),
            (turnout(&[1, 2, 3], &[], &[1, 2, 3]), Handover::Skip),
            (turnout(&[1, 2, 3], &[4], &[1]), Handover::Skip),
            (Turnout { ready: set(&[1]), ..turnout(&[1], &[2], &[1]) }, Handover::Wait),
            (Turnout { is_committed: false, ..turnout(&[2], &[2], &[1]) }, Handover::Wait),
            (Turnout { electorates: vec![set(&[1]), set(&[2])], ..turnout(&[], &[1], &[2]) }, to(&[1])),
        ] {
            assert_eq!(turnout.handover(), expected, "{turnout:?}");
        }
    }

    fn any_set() -> impl Strategy<Value = BTreeSet<NodeId>> {
        prop::collection::btree_set((0u64..9).prop_map(NodeId), 0..9)
    }

    fn any_presence() -> impl Strategy<Value = Presence> {
        (any_set(), any_set(), any_set()).prop_map(|(up, steady, lost)| Presence {
            steady: steady.intersection(&up).copied().collect(),
            lost: lost.difference(&up).copied().collect(),
            up,
        })
    }

    proptest! {
        #[test]
        fn chosen_voters_are_odd_and_stable(members in any_set(), current in any_set(), presence in any_presence()) {
            let lost = &presence.lost;
            let chosen = voters(&members, &current, &presence);
            prop_assert!(chosen.is_subset(&members));
            prop_assert!(chosen.len() <= VOTERS_MAX);
            prop_assert_eq!(chosen.len() % 2, usize::from(!members.is_empty()));
            prop_assert_eq!(&voters(&members, &chosen, &presence), &chosen, "asking again changes nothing");
            // A live voter is dropped only in favour of other live voters.
            let gave_way = current.iter().any(|n| members.contains(n) && !lost.contains(n) && !chosen.contains(n));
            if gave_way {
                prop_assert!(chosen.iter().all(|n| current.contains(n) && !lost.contains(n)));
            }
        }

        #[test]
        fn no_voter_change_loses_the_quorum(
            members in any_set(),
            voting in any_set(),
            caught_up in any_set(),
            joint: bool,
            presence in any_presence(),
        ) {
            let nodes = members.union(&voting).copied().collect();
            let group = Group { leader: None, nodes, voters: voting.clone(), joint, caught_up };
            if let Some(Change::SetVoters(target)) = group.next(&members, &presence) {
                let there = target.intersection(&presence.up).count();
                prop_assert!(there >= majority(target.len()), "{target:?} of {presence:?}");
                let promoted = target.difference(&voting);
                prop_assert!(promoted.into_iter().all(|node| presence.steady.contains(node)));
            }
        }
    }
}
