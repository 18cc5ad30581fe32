//! Records the other members' log progress, in bounded space per member.

use super::history::{Comparison, History};
use super::standing::{Durable, Progress, Standing};
use crate::ids::NodeId;
use crate::log::voting::voters::majority;
use crate::state::Applied;
use std::collections::{BTreeMap, BTreeSet};

/// Number of digests kept up to each member's reported index. After a power cut, a member may restart a few entries
/// behind that index.
const SHARED_MAX: usize = 64;
/// Number of digests kept beyond that index. A member may apply those entries and crash before reporting them.
const UNREPORTED_MAX: usize = 64;

/// This node's records of the other members' progress.
#[derive(Debug, Default)]
pub(in crate::log) struct PeerRecords {
    known: StoredRecords,
    /// Each member's reported applied entry, kept until this node has applied it too.
    reported: BTreeMap<NodeId, Applied>,
    diverged: BTreeMap<NodeId, u64>,
}

/// The persistent part of [`PeerRecords`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredRecords {
    /// Each member's highest reported durable term and index.
    pub durable: BTreeMap<NodeId, Durable>,
    /// The last digests that each member's log has in common with this node's. They are used to validate that member's
    /// log after an absence of any length.
    pub shared: BTreeMap<NodeId, History>,
    /// The earliest log index at which this node saw each member.
    pub admitted_by: BTreeMap<NodeId, u64>,
}

impl PeerRecords {
    /// Resumes from stored records.
    pub fn new(known: StoredRecords) -> Self {
        Self { known, ..Self::default() }
    }

    /// The records to persist.
    pub fn known(&self) -> &StoredRecords {
        &self.known
    }

    /// Records a member's progress. Returns `true` the first time that its log is found to have diverged.
    pub fn heard(&mut self, node: NodeId, progress: Progress, history: &History) -> bool {
        self.reached(node, progress.durable);
        self.reported.insert(node, progress.applied);
        self.share(history);
        if history.compare(progress.applied) != Comparison::Other {
            return false;
        }
        self.mark_diverged(node, progress.applied.index)
    }

    /// Raises a member's durable term and index.
    pub fn reached(&mut self, node: NodeId, durable: Durable) {
        let known = self.known.durable.entry(node).or_default();
        *known = known.max(durable);
    }

    /// Records that `node` was a member at log index `index`, and returns the earliest such index.
    pub fn saw_member(&mut self, node: NodeId, index: u64) -> u64 {
        let earliest = self.known.admitted_by.entry(node).or_insert(index);
        *earliest = index.min(*earliest);
        *earliest
    }

    /// Updates the shared digests after this node has applied more entries.
    pub fn share(&mut self, history: &History) {
        self.reported.retain(|node, applied| {
            let is_shared = *applied != Applied::default() && history.compare(*applied) == Comparison::Same;
            if is_shared {
                self.known.shared.insert(*node, history.until(applied.index, SHARED_MAX));
            }
            !is_shared
        });
        for shared in self.known.shared.values_mut() {
            shared.extend_from(history, SHARED_MAX + UNREPORTED_MAX);
        }
    }

    /// Compares a member's last applied entry with the digests that it shared with this node.
    pub fn compare(&self, node: NodeId, theirs: Applied) -> Comparison {
        self.known.shared.get(&node).map_or(Comparison::Unknown, |shared| shared.compare(theirs))
    }

    /// Marks a member as diverged at `index`. Returns whether it was not marked yet.
    pub fn mark_diverged(&mut self, node: NodeId, index: u64) -> bool {
        self.diverged.insert(node, index).is_none()
    }

    /// A member's highest reported durable term and index.
    pub fn of(&self, node: NodeId) -> Durable {
        self.known.durable.get(&node).copied().unwrap_or_default()
    }

    /// Returns [`Standing::Parted`] if this node's log has diverged from a majority of any voter set. A sole voter does
    /// not count as a majority: it committed every entry, so a mismatch means that the voter itself was rolled back.
    pub fn standing(&self, voters: &[BTreeSet<NodeId>]) -> Option<Standing> {
        let others = |voters: &BTreeSet<NodeId>| voters.iter().filter(|node| self.diverged.contains_key(node)).count();
        let is_outvoted = voters.iter().any(|voters| voters.len() > 1 && others(voters) >= majority(voters.len()));
        let index = self.diverged.values().max().copied()?;
        is_outvoted.then_some(Standing::Parted { index })
    }

    /// The diverged members, each with an index at which the digests differ.
    pub fn diverged(&self) -> &BTreeMap<NodeId, u64> {
        &self.diverged
    }

    /// Drops the records of non-members.
    pub fn retain(&mut self, members: impl Fn(&NodeId) -> bool) {
        self.known.durable.retain(|node, _| members(node));
        self.known.shared.retain(|node, _| members(node));
        self.known.admitted_by.retain(|node, _| members(node));
        self.reported.retain(|node, _| members(node));
        self.diverged.retain(|node, _| members(node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Disk;
    use crate::ids::node_set as set;
    use crate::log::raft::sled_log::SledLog;
    use crate::log::rollback::history::tests::{KEPT, applied};
    use crate::state::apply::MEMBERS_MAX;

    #[test]
    fn a_diverged_sole_voter_does_not_invalidate_this_log() {
        let (mut others, history) = (PeerRecords::default(), History::default());
        others.mark_diverged(NodeId(1), 7);
        assert_eq!(others.standing(&[set(&[1])]), None, "a diverged sole voter was rolled back itself");
        assert!(!others.heard(NodeId(1), Progress::default(), &history));
    }

    #[test]
    fn shared_digests_validate_a_member_after_a_long_absence() {
        let (mut others, mut history) = (PeerRecords::default(), History::default());
        let reported = |index, what| Progress { applied: applied(index, what), ..Progress::default() };
        (1..=50).for_each(|index| history.push(applied(index, 1), KEPT));
        others.heard(NodeId(2), reported(60, 1), &history);
        (51..=60).for_each(|index| history.push(applied(index, 1), KEPT));
        others.share(&history);
        (61..150).for_each(|index| history.push(applied(index, 1), KEPT));
        others.share(&history);
        (150..600).for_each(|index| history.push(applied(index, 1), KEPT));
        others.share(&history);
        assert_eq!(history.compare(applied(60, 1)), Comparison::Unknown);
        for (theirs, expected) in [
            (applied(60, 1), Comparison::Same),
            (applied(57, 1), Comparison::Same),
            (applied(60, 2), Comparison::Other),
            (applied(61, 1), Comparison::Same),
            (applied(61, 2), Comparison::Other),
            (applied(129, 1), Comparison::Unknown),
        ] {
            assert_eq!(others.compare(NodeId(2), theirs), expected, "{theirs:?}");
            assert_eq!(others.compare(NodeId(3), theirs), Comparison::Unknown);
        }
    }

    #[test]
    fn unreported_entries_are_remembered_across_restarts() {
        let (mut others, mut history) = (PeerRecords::default(), History::default());
        (1..=100).for_each(|index| history.push(applied(index, 1), 100));
        others.heard(NodeId(2), Progress { applied: applied(100, 1), ..Progress::default() }, &history);
        for index in 101..300 {
            others = PeerRecords::new(others.known().clone());
            history.push(applied(index, 1), 100);
            others.share(&history);
        }
        let same = (1..300).filter(|index| others.compare(NodeId(2), applied(*index, 1)) == Comparison::Same);
        assert_eq!(Vec::from_iter(same), Vec::from_iter(37..=164));
    }

    #[tokio::test]
    async fn the_record_of_the_largest_mesh_can_be_read_back() {
        let (mut others, mut history) = (PeerRecords::default(), History::default());
        (1..=1000).for_each(|index| history.push(applied(index, 1), History::MAX));
        for node in 0..MEMBERS_MAX as u64 {
            others.heard(NodeId(node), Progress { applied: applied(500, 1), ..Progress::default() }, &history);
        }
        assert_eq!([7, 9, 5].map(|index| others.saw_member(NodeId(2), index)), [7, 7, 5]);
        let dir = tempfile::tempdir().unwrap();
        let log = SledLog::open(Disk::open(&dir.path().join("log"), None).unwrap()).await.unwrap();
        log.save_known(others.known()).await.unwrap();
        assert!(log.known().unwrap() == *others.known());
    }

    #[test]
    fn recorded_progress_is_monotonic_and_divergence_is_reported_once() {
        let (mut others, mut history) = (PeerRecords::default(), History::default());
        history.push(applied(40, 1), KEPT);
        let reported = |term, index, what| Progress { durable: Durable { term, index }, applied: applied(index, what) };
        assert!(!others.heard(NodeId(2), reported(3, 40, 1), &history));
        assert!(!others.heard(NodeId(2), reported(2, 17, 1), &history));
        assert_eq!(others.of(NodeId(2)), Durable { term: 3, index: 40 });
        assert!(
            others.heard(NodeId(2), reported(3, 40, 2), &history)
                && !others.heard(NodeId(2), reported(3, 40, 2), &history)
        );
        assert_eq!(others.diverged(), &BTreeMap::from([(NodeId(2), 40)]));
        assert_eq!(others.standing(&[set(&[1, 2, 3])]), None, "the others may agree with this node");
        others.heard(NodeId(3), reported(3, 40, 2), &history);
        assert_eq!(others.standing(&[set(&[1, 2, 3])]), Some(Standing::Parted { index: 40 }));
        others.retain(|_| false);
        assert_eq!((others.of(NodeId(2)), others.diverged().len()), (Durable::default(), 0));
    }
}
