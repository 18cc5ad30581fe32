//! Decides whether this node's log was rolled back or has diverged. Pure.
//!
//! Restoring a backup or a VM snapshot makes a node forget entries that it acknowledged and votes that it cast. If it
//! then voted, the mesh could lose committed entries. Only other members can detect this, so each records the
//! [`Progress`] that the others gossip, and a starting node queries them before it votes.
//!
//! Invariants: a node votes only after a majority of the voters has replied, and only if no reply shows more progress
//! than the node's log contains. Applied entries are never replaced.

use crate::ids::{NodeId, Peer};
use crate::log::voting::voters::majority;
use crate::state::Applied;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The log progress that a node reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The progress that is on its disk.
    pub durable: Durable,
    /// The last applied entry. It may be ahead of `durable`, because a committed entry can be applied before the local
    /// sync finishes.
    pub applied: Applied,
}

/// Durable term and commit index. Both are monotonic unless the disk loses synced writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durable {
    /// The term of the stored vote.
    pub term: u64,
    /// The index of a committed entry that is on disk. Uncommitted entries do not count, because they may be replaced.
    pub index: u64,
}

impl Durable {
    /// The component-wise maximum.
    pub fn max(self, other: Self) -> Self {
        Self { term: self.term.max(other.term), index: self.index.max(other.index) }
    }

    /// Whether the term or the index exceeds that of `now`, which implies a rollback.
    fn is_beyond(self, now: Self) -> bool {
        self.term > now.term || self.index > now.index
    }
}

/// The result of rollback detection for this node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// Too few members have replied so far. The node does not vote.
    Unconfirmed,
    /// The log is consistent with the other members' records.
    Confirmed,
    /// The log was rolled back, for example by restoring a backup.
    WentBack {
        /// The progress that another member recorded.
        remembered: Durable,
        /// The progress found on disk.
        found: Durable,
    },
    /// The node was readmitted under another id, so this log is obsolete.
    Replaced {
        /// The new id.
        by: NodeId,
    },
    /// The log has diverged from that of a majority of the voters.
    Parted {
        /// An index at which the digests differ.
        index: u64,
    },
    /// The log is too old for the others to check it against their digests.
    Outdated {
        /// The index of its last applied entry.
        index: u64,
    },
}

impl Standing {
    /// Whether this node may vote, and stand for election.
    pub fn may_vote(self) -> bool {
        self == Self::Confirmed
    }

    /// Whether the log is invalid, so that the node must rejoin under a new id.
    pub fn is_lost(self) -> bool {
        !matches!(self, Self::Unconfirmed | Self::Confirmed)
    }
}

/// A node's view of the voter configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Electors {
    /// Orders views by recency: the index after the last applied entry, or the index of the configuration's own entry
    /// if that is higher.
    pub index: u64,
    /// The voters: several sets during joint consensus.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The network identities of the Raft group's nodes.
    pub peers: BTreeMap<NodeId, Peer>,
}

/// A member's reply to a rollback query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// The progress that it recorded for the queried node.
    pub durable: Durable,
    /// The caller's current node id, if the caller is a member.
    pub known_as: Option<NodeId>,
    /// Whether the queried node is a voter.
    pub votes: bool,
    /// Whether the responder may vote. If not, it may have been rolled back itself.
    pub may_vote: bool,
    /// The responder's view of the voters.
    pub electors: Electors,
}

impl Memory {
    /// Whether this reply proves that the former member `node`, whose own view is `own`, is no longer a voter. The
    /// removal is then committed, so one reply suffices. The responder must be ahead of `node`, or it might not yet
    /// know that `node` became a voter.
    pub(in crate::log) fn confirms_demotion(&self, node: NodeId, own: &Electors) -> bool {
        let is_elector = self.electors.voters.iter().any(|voters| voters.contains(&node));
        !self.votes && !is_elector && self.known_as != Some(node) && self.electors.index > own.index
    }
}

/// The replies collected by this node's rollback query.
#[derive(Debug, Default)]
pub(in crate::log) struct RollbackQuery {
    /// The members at join time. They are queried while no voters are known.
    initial_members: BTreeMap<NodeId, Peer>,
    /// Whether every running member has had time to reply.
    is_round_over: bool,
    /// Whether the grace period for members that are still starting has ended.
    is_grace_over: bool,
    /// The members that replied, and whether each may vote.
    answered: BTreeMap<NodeId, bool>,
    electors: Electors,
    /// The highest term that the others recorded for this node.
    remembered_term: u64,
    /// The verdict, once a reply has shown that the log is invalid.
    lost: Option<Standing>,
}

impl RollbackQuery {
    /// Starts a query, given the members at join time.
    pub fn new(initial_members: BTreeMap<NodeId, Peer>) -> Self {
        Self { initial_members, ..Self::default() }
    }

    /// Records a member's reply about this node, `node`, whose log is at `found`.
    pub fn answer(&mut self, from: NodeId, node: NodeId, found: Durable, memory: Memory) {
        let Memory { durable: remembered, known_as, electors, may_vote, .. } = memory;
        self.answered.insert(from, may_vote);
        self.remembered_term = self.remembered_term.max(remembered.term);
        self.learn(electors);
        // Node ids increase, so a higher id means that this node was readmitted.
        let replaced = known_as.filter(|by| *by > node).map(|by| Standing::Replaced { by });
        let went_back = remembered.is_beyond(found).then_some(Standing::WentBack { remembered, found });
        // Readmission overrides an earlier verdict. Otherwise the first verdict stays.
        self.lost = replaced.or(self.lost).or(went_back);
    }

    /// Adopts a newer voter configuration. Each configuration's successor is known to a majority of its voters, so
    /// following the newest reply leads to the current voters.
    pub fn learn(&mut self, electors: Electors) {
        let is_newer = electors.index > self.electors.index || self.electors.voters.is_empty();
        if is_newer && !electors.voters.is_empty() {
            self.electors = electors;
        }
    }

    /// The members and voters, other than `node`, that remain to be queried. This includes those that replied while
    /// unconfirmed, since they may know more now.
    pub fn open(&self, node: NodeId, members: BTreeMap<NodeId, Peer>) -> BTreeMap<NodeId, Peer> {
        let known = if self.electors.voters.is_empty() { &self.initial_members } else { &self.electors.peers };
        let mut open = known.clone();
        open.extend(members);
        open.retain(|other, _| *other != node && self.answered.get(other) != Some(&true));
        open
    }

    /// Marks the start of a query round.
    pub fn begin_round(&mut self) {
        self.is_round_over = false;
    }

    /// Marks the end of a query round. Members that did not reply count as down.
    pub fn end_round(&mut self) {
        self.is_round_over = true;
    }

    /// Marks the end of the grace period for members that are starting.
    pub fn end_grace_period(&mut self) {
        self.is_grace_over = true;
    }

    /// Whether a majority of the voters has replied and the round is over. The round must finish, even for a sole
    /// voter, because any member may have recorded more progress.
    ///
    /// When a whole mesh starts, a majority may have been rolled back together. A majority of unconfirmed voters
    /// therefore counts only after the grace period.
    fn has_quorum(&self, node: NodeId) -> bool {
        let is_majority = |voters: &BTreeSet<NodeId>| {
            let needed = majority(voters.len());
            let heard = voters.iter().filter(|voter| **voter == node || self.answered.contains_key(voter)).count();
            let confirmed =
                voters.iter().filter(|voter| **voter == node || self.answered.get(voter) == Some(&true)).count();
            let is_conclusive = self.is_grace_over || heard == voters.len() || confirmed >= needed;
            heard >= needed && is_conclusive
        };
        let voters = &self.electors.voters;
        self.is_round_over && !voters.is_empty() && voters.iter().all(is_majority)
    }

    /// The current verdict for `node`.
    pub fn standing(&self, node: NodeId) -> Standing {
        match self.lost {
            Some(lost) => lost,
            None if self.has_quorum(node) => Standing::Confirmed,
            None => Standing::Unconfirmed,
        }
    }

    /// Whether `node` may acknowledge entries from a leader of `term`. If it has forgotten a vote in a later term,
    /// doing so could give a deposed leader a majority.
    pub fn may_follow(&self, node: NodeId, term: u64) -> bool {
        let nobody_to_ask = self.electors.voters.is_empty() && self.initial_members.is_empty();
        nobody_to_ask || (self.has_quorum(node) && term >= self.remembered_term)
    }
}

/// The verdict for a sole voter at `found`, given that another member has applied `theirs`. `is_new_conflict` means
/// that this entry was just found to conflict. A sole voter committed every entry itself, so any entry that it lacks
/// proves a rollback, however late it is reported.
pub(in crate::log) fn sole_voter_standing(found: Durable, theirs: Applied, is_new_conflict: bool) -> Option<Standing> {
    (is_new_conflict || theirs.index > found.index).then_some(Standing::Parted { index: theirs.index })
}

/// Whether `node` is the sole voter.
pub(in crate::log) fn votes_alone(node: NodeId, voters: &[BTreeSet<NodeId>]) -> bool {
    !voters.is_empty() && voters.iter().all(|voters| voters.len() == 1 && voters.contains(&node))
}

/// A conflict between a leader's entry and one that this node has applied. One of the two logs was rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) struct Contradiction {
    /// The first conflicting index.
    pub index: u64,
    /// Whether the leader considers its entry committed.
    pub is_agreed: bool,
}

impl Contradiction {
    /// Finds the first conflict among the entries that a leader names. `committed` is the leader's commit index, and
    /// `own` returns the entry applied here at an index, if known.
    pub fn find<E: PartialEq>(
        named: impl IntoIterator<Item = (u64, E)>,
        committed: Option<u64>,
        own: impl Fn(u64) -> Option<E>,
    ) -> Option<Self> {
        let mut named = named.into_iter();
        let (index, _) = named.find(|(index, entry)| own(*index).is_some_and(|own| own != *entry))?;
        Some(Self { index, is_agreed: committed.is_some_and(|committed| committed >= index) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::node_set as set;
    use crate::log::rollback::history::tests::applied;

    const FOUND: Durable = Durable { term: 3, index: 40 };

    /// A finished query round with these voter sets.
    fn query(voters: &[&[u64]]) -> RollbackQuery {
        let mut query = RollbackQuery::default();
        query.learn(electors(7, voters));
        query.end_round();
        query
    }

    fn electors(index: u64, voters: &[&[u64]]) -> Electors {
        let voters: Vec<_> = voters.iter().map(|voters| set(voters)).collect();
        let peers = voters.iter().flatten().map(|node| (*node, Peer(vec![node.0 as u8]))).collect();
        Electors { index, voters, peers }
    }

    fn says(query: &mut RollbackQuery, from: u64, durable: Durable) {
        query.answer(NodeId(from), NodeId(1), FOUND, Memory { durable, may_vote: true, ..Memory::default() });
    }

    #[track_caller]
    fn check(query: &RollbackQuery, expected: Standing) {
        assert_eq!(query.standing(NodeId(1)), expected);
    }

    #[test]
    fn a_node_is_confirmed_once_a_majority_has_replied() {
        let mut query = query(&[&[1, 2, 3]]);
        check(&query, Standing::Unconfirmed);
        let open = |query: &RollbackQuery| {
            let members = [2, 4].map(|node| (NodeId(node), Peer(vec![node as u8])));
            query.open(NodeId(1), members.into()).into_keys().collect::<BTreeSet<_>>()
        };
        assert_eq!(open(&query), set(&[2, 3, 4]));
        query.begin_round();
        says(&mut query, 2, FOUND);
        check(&query, Standing::Unconfirmed);
        query.end_round();
        check(&query, Standing::Confirmed);
        assert_eq!(open(&query), set(&[3, 4]));
        // A late reply counts too.
        let remembered = Durable { term: 3, index: 41 };
        says(&mut query, 3, remembered);
        check(&query, Standing::WentBack { remembered, found: FOUND });
    }

    #[test]
    fn an_unconfirmed_majority_waits_for_the_grace_period() {
        let starting = || Memory { durable: FOUND, ..Memory::default() };
        let hears = |query: &mut RollbackQuery, from| query.answer(NodeId(from), NodeId(1), FOUND, starting());
        let mut all = query(&[&[1, 2, 3]]);
        hears(&mut all, 2);
        check(&all, Standing::Unconfirmed);
        let mut one_is_gone = query(&[&[1, 2, 3]]);
        hears(&mut one_is_gone, 2);
        one_is_gone.end_grace_period();
        check(&one_is_gone, Standing::Confirmed);
        hears(&mut all, 3);
        check(&all, Standing::Confirmed);
        // A member that may vote has finished its own query.
        let mut joined = query(&[&[1, 2, 3]]);
        hears(&mut joined, 2);
        assert!(joined.open(NodeId(1), BTreeMap::new()).contains_key(&NodeId(2)), "it may know more soon");
        says(&mut joined, 2, FOUND);
        check(&joined, Standing::Confirmed);
    }

    #[test]
    fn a_lost_vote_is_a_rollback() {
        let mut query = query(&[&[1, 2, 3]]);
        let remembered = Durable { term: 4, index: 2 };
        says(&mut query, 2, remembered);
        check(&query, Standing::WentBack { remembered, found: FOUND });
    }

    #[test]
    fn current_voters_are_learned_from_former_voters() {
        let mut query = query(&[&[1, 2, 3]]);
        let memory = Memory { may_vote: true, electors: electors(9, &[&[1, 2, 3], &[3, 4, 5]]), ..Memory::default() };
        query.answer(NodeId(2), NodeId(1), FOUND, memory);
        check(&query, Standing::Unconfirmed);
        says(&mut query, 3, FOUND);
        check(&query, Standing::Unconfirmed);
        says(&mut query, 5, FOUND);
        check(&query, Standing::Confirmed);
    }

    #[test]
    fn a_leader_of_a_superseded_term_is_not_followed() {
        let mut lost = query(&[&[1, 2, 3]]);
        assert!(!lost.may_follow(NodeId(1), 9), "its last term is not confirmed yet");
        says(&mut lost, 2, Durable { term: 5, index: 0 });
        assert!(!lost.may_follow(NodeId(1), 4) && lost.may_follow(NodeId(1), 5));
        assert!(RollbackQuery::default().may_follow(NodeId(1), 1), "an empty log knows nobody to ask");
    }

    #[test]
    fn readmission_invalidates_the_old_log() {
        let mut query = query(&[&[1, 2, 3]]);
        let known_as = |id| Memory { may_vote: true, durable: FOUND, known_as: Some(NodeId(id)), ..Memory::default() };
        query.answer(NodeId(2), NodeId(1), FOUND, known_as(1));
        check(&query, Standing::Confirmed);
        query.answer(NodeId(3), NodeId(1), FOUND, known_as(7));
        check(&query, Standing::Replaced { by: NodeId(7) });
    }

    #[test]
    fn an_empty_log_queries_the_initial_members() {
        let peer = |id: u64| (NodeId(id), Peer(vec![id as u8]));
        let mut newcomer = RollbackQuery::new(BTreeMap::from([peer(1), peer(2)]));
        newcomer.learn(Electors::default());
        assert_eq!(newcomer.open(NodeId(1), BTreeMap::new()), BTreeMap::from([peer(2)]));
        assert!(!newcomer.may_follow(NodeId(1), 9));
        let told = |durable| Memory { may_vote: true, durable, electors: electors(7, &[&[2]]), ..Memory::default() };
        newcomer.answer(NodeId(2), NodeId(1), Durable::default(), told(Durable::default()));
        newcomer.end_round();
        check(&newcomer, Standing::Confirmed);
        assert!(newcomer.may_follow(NodeId(1), 9));
        // A member recorded an earlier log under this id.
        newcomer.answer(NodeId(3), NodeId(1), Durable::default(), told(FOUND));
        check(&newcomer, Standing::WentBack { remembered: FOUND, found: Durable::default() });
    }

    #[test]
    fn an_uncommitted_voter_change_does_not_block_confirmation() {
        // This node's uncommitted entry 7 names voters that are gone, and the others committed a different entry 7.
        let mut left = query(&[&[1, 8, 9]]);
        let memory = Memory { may_vote: true, electors: electors(8, &[&[1, 2, 3]]), ..Memory::default() };
        left.answer(NodeId(2), NodeId(1), FOUND, memory);
        check(&left, Standing::Confirmed);
    }

    #[test]
    fn leader_entries_are_checked_against_applied_ones() {
        let own = |index| (index <= 5).then_some('a');
        let find = |named: &[(u64, char)], committed| Contradiction::find(named.iter().copied(), committed, own);
        assert_eq!(find(&[(4, 'a'), (5, 'a'), (6, 'b')], Some(6)), None);
        let at = |is_agreed| Some(Contradiction { index: 5, is_agreed });
        assert_eq!(find(&[(4, 'a'), (5, 'b'), (6, 'b')], Some(4)), at(false));
        assert_eq!(find(&[(5, 'b')], Some(5)), at(true));
    }

    #[test]
    fn a_sole_voter_behind_another_member_was_rolled_back() {
        let parted = |index| Some(Standing::Parted { index });
        assert_eq!(sole_voter_standing(FOUND, applied(40, 1), false), None);
        assert_eq!(sole_voter_standing(FOUND, applied(41, 1), false), parted(41));
        assert_eq!(sole_voter_standing(FOUND, applied(7, 1), true), parted(7));
    }

    #[test]
    fn only_a_newer_configuration_confirms_a_demotion() {
        let own = electors(7, &[&[1, 2, 3]]);
        let told = |index, voters: &[&[u64]]| Memory { electors: electors(index, voters), ..Memory::default() };
        let lets_go = |memory: Memory| memory.confirms_demotion(NodeId(1), &own);
        assert!(lets_go(told(9, &[&[2]])));
        assert!(!lets_go(told(9, &[&[1, 2, 3], &[2]])), "the change is not committed");
        assert!(!lets_go(Memory { votes: true, ..told(9, &[&[2]]) }));
        assert!(!lets_go(told(6, &[&[2]])), "it is behind");
    }

    #[test]
    fn a_sole_voter_still_finishes_a_query_round() {
        let mut alone = query(&[&[1]]);
        alone.begin_round();
        check(&alone, Standing::Unconfirmed);
        alone.end_round();
        check(&alone, Standing::Confirmed);
        let mut empty = RollbackQuery::default();
        empty.end_round();
        check(&empty, Standing::Unconfirmed);
    }
}
