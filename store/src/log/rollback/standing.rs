//! Whether this node's log is still what it was: pure.
//!
//! A disk can be put back to an earlier state, from a backup or a snapshot of a virtual machine. Its node has then acknowledged
//! entries that it does not have any more, and given votes that it does not know of. If it voted now, the mesh could forget
//! what it has agreed on. Nobody but the other members can tell. So each member remembers how far the others had got
//! ([`Progress`], as they gossip it), and a node that starts asks them before it votes.
//!
//! Owns [`Standing`] and [`Recall`], what the others remember of this node. Invariants: a node votes only once a majority of the
//! voters has told what it remembers of it, and none remembers more than is there; what a node has applied is never replaced.

use crate::ids::{NodeId, Peer};
use crate::log::voting::voters::majority;
use crate::state::Applied;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How far a node says that it has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// What it has for good.
    pub durable: Durable,
    /// What it has applied. That may be more: an entry that a majority has is applied before this node's own disk has it.
    pub applied: Applied,
}

/// What a node has for good: neither number ever goes back on a disk that keeps its word.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durable {
    /// The term it has voted in, on its disk.
    pub term: u64,
    /// The index of an entry that the mesh has agreed on, and that is on its disk. Entries that are not agreed on may be replaced.
    pub index: u64,
}

impl Durable {
    /// What is known from both.
    pub fn max(self, other: Self) -> Self {
        Self { term: self.term.max(other.term), index: self.index.max(other.index) }
    }

    /// Whether a node that had got so far cannot be one that is at `now`.
    pub fn is_beyond(self, now: Self) -> bool {
        self.term > now.term || self.index > now.index
    }
}

/// Whether this node's log is what it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// This node has not heard yet what the others remember of it. It does not vote.
    Unconfirmed,
    /// As far as the others remember, it is.
    Confirmed,
    /// It lacks what this node once had.
    WentBack {
        /// What another member remembers.
        remembered: Durable,
        /// What is there.
        found: Durable,
    },
    /// This node is a member under another id, and this log counts no more.
    Replaced {
        /// Its id now.
        by: NodeId,
    },
    /// The log of a majority of the voters is another one.
    Parted {
        /// The index of an entry up to which they differ.
        index: u64,
    },
    /// The others have gone so far on that none can say whether this log is a part of theirs.
    Outdated {
        /// The index of its last entry.
        index: u64,
    },
}

impl Standing {
    /// Whether this node may vote, and stand for election.
    pub fn may_vote(self) -> bool {
        self == Self::Confirmed
    }

    /// Whether this node can be a member no more under the id that it has.
    pub fn is_lost(self) -> bool {
        !matches!(self, Self::Unconfirmed | Self::Confirmed)
    }
}

/// Who votes, as far as a node knows: two sets while they are being changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Electors {
    /// The first entry that may say otherwise. That is the one that says so, as long as it is not agreed on.
    pub index: u64,
    /// The voters.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// How they are called.
    pub peers: BTreeMap<NodeId, Peer>,
}

/// What a member answers when it is asked what it remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// How far it remembers the log of the node to have got that was asked about.
    pub durable: Durable,
    /// Which node it takes the asking peer for, if for a member.
    pub known_as: Option<NodeId>,
    /// Whether the vote of the node that was asked about counts.
    pub votes: bool,
    /// Whether the one that answers may vote. If not, its own disk may have been put back.
    pub may_vote: bool,
    /// Who votes.
    pub electors: Electors,
}

impl Memory {
    /// Whether the vote of `node` counts no more, which is no member any more and knows of `own`. That is agreed on then, so one word
    /// is enough. Who has not got further than the node itself may not know yet that it votes.
    pub(in crate::log) fn has_let_go(&self, node: NodeId, own: &Electors) -> bool {
        let is_elector = self.electors.voters.iter().any(|voters| voters.contains(&node));
        !self.votes && !is_elector && self.known_as != Some(node) && self.electors.index > own.index
    }
}

/// What the others remember of this node.
#[derive(Debug, Default)]
pub(in crate::log) struct Recall {
    /// The members when this node was admitted: whom it asks as long as it knows no voters.
    welcomed_by: BTreeMap<NodeId, Peer>,
    /// Every member that runs has had the time to answer.
    asked: bool,
    /// So had those that are starting.
    waited: bool,
    /// Who has answered, and whether it may vote.
    answered: BTreeMap<NodeId, bool>,
    electors: Electors,
    /// The latest term that others remember this node to have voted in.
    term: u64,
    lost: Option<Standing>,
}

impl Recall {
    /// What is known when a node starts that these members have let in.
    pub fn new(welcomed_by: BTreeMap<NodeId, Peer>) -> Self {
        Self { welcomed_by, ..Self::default() }
    }

    /// A member has told what it remembers of `node`, which is this one. Now its log has got to `found`.
    pub fn answer(&mut self, from: NodeId, node: NodeId, found: Durable, memory: Memory) {
        let Memory { durable: remembered, known_as, electors, may_vote, .. } = memory;
        self.answered.insert(from, may_vote);
        self.term = self.term.max(remembered.term);
        self.learn(electors);
        // Ids only grow.
        let replaced = known_as.filter(|by| *by > node).map(|by| Standing::Replaced { by });
        let went_back = remembered.is_beyond(found).then_some(Standing::WentBack { remembered, found });
        self.lost = replaced.or(self.lost).or(went_back);
    }

    /// Who votes may have changed since this node heard of it last. A majority of the voters of then knows who votes now, or knows
    /// those that voted next; so the latest word counts.
    pub fn learn(&mut self, electors: Electors) {
        let is_newer = electors.index > self.electors.index || self.electors.voters.is_empty();
        if is_newer && !electors.voters.is_empty() {
            self.electors = electors;
        }
    }

    /// Those that are still to be asked, of the members and of the voters, but `node`: who was starting may know more now.
    pub fn open(&self, node: NodeId, members: BTreeMap<NodeId, Peer>) -> BTreeMap<NodeId, Peer> {
        let known = if self.electors.voters.is_empty() { &self.welcomed_by } else { &self.electors.peers };
        let mut open = known.clone();
        open.extend(members);
        open.retain(|other, _| *other != node && self.answered.get(other) != Some(&true));
        open
    }

    /// Those that are open are asked, once more.
    pub fn ask(&mut self) {
        self.asked = false;
    }

    /// All have been asked; who has not answered does not run.
    pub fn asked(&mut self) {
        self.asked = true;
    }

    /// Who has not answered by now is not starting either.
    pub fn waited(&mut self) {
        self.waited = true;
    }

    /// Whether a majority of the voters has told `node` what it remembers, and the others had the time to: one of them may remember more. So a
    /// node that votes alone needs nobody's word, but asks first all the same. Where a whole mesh starts, the disks of a majority may have been
    /// put back together, so its word counts only once the others had the time to start too.
    fn has_quorum(&self, node: NodeId) -> bool {
        let is_majority = |voters: &BTreeSet<NodeId>| {
            let of = |counts: fn(bool) -> bool| {
                let answer = |other: &NodeId| *other == node || self.answered.get(other).copied().is_some_and(counts);
                voters.iter().filter(|other| answer(other)).count()
            };
            let (heard, voting) = (of(|_| true), of(|may_vote| may_vote));
            heard >= majority(voters.len())
                && (self.waited || heard == voters.len() || voting >= majority(voters.len()))
        };
        let voters = &self.electors.voters;
        self.asked && !voters.is_empty() && voters.iter().all(is_majority)
    }

    /// What follows for `node`.
    pub fn standing(&self, node: NodeId) -> Standing {
        match self.lost {
            Some(lost) => lost,
            None if self.has_quorum(node) => Standing::Confirmed,
            None => Standing::Unconfirmed,
        }
    }

    /// Whether `node` may acknowledge entries of a leader of this term. One that has forgotten a later term, in which it voted for another,
    /// would give a majority to a leader that is none any more.
    pub fn may_follow(&self, node: NodeId, term: u64) -> bool {
        let nobody_to_ask = self.electors.voters.is_empty() && self.welcomed_by.is_empty();
        nobody_to_ask || (self.has_quorum(node) && term >= self.term)
    }
}

/// What follows for a node that votes alone and has `found`, where another member has applied `theirs`, which is news to it or not. It has
/// agreed on every entry by itself, so it has lost what is there and not here; however late it hears of it.
pub(in crate::log) fn standing_alone(found: Durable, theirs: Applied, is_news: bool) -> Option<Standing> {
    (is_news || theirs.index > found.index).then_some(Standing::Parted { index: theirs.index })
}

/// Whether `node` agrees on every entry by itself.
pub(in crate::log) fn votes_alone(node: NodeId, voters: &[BTreeSet<NodeId>]) -> bool {
    !voters.is_empty() && voters.iter().all(|voters| voters.len() == 1 && voters.contains(&node))
}

/// What a leader's message says of entries that this node has applied, if it says something else: its log, or this node's, is not what
/// it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) struct Contradiction {
    /// The first entry on which they differ.
    pub index: u64,
    /// Whether the leader takes its own for agreed on.
    pub is_agreed: bool,
}

impl Contradiction {
    /// Looks for one in the entries that a leader names, of which those up to `committed` are agreed on. `own` tells what this node has
    /// applied at an index, if it knows.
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
pub(super) mod tests {
    use super::*;
    use crate::log::rollback::history::tests::applied;

    pub fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    const FOUND: Durable = Durable { term: 3, index: 40 };

    /// A node that knows that these vote.
    fn recall(voters: &[&[u64]]) -> Recall {
        let mut recall = Recall::default();
        recall.learn(electors(7, voters));
        recall.asked();
        recall
    }

    fn electors(index: u64, voters: &[&[u64]]) -> Electors {
        let voters: Vec<_> = voters.iter().map(|voters| set(voters)).collect();
        let peers = voters.iter().flatten().map(|node| (*node, Peer(vec![node.0 as u8]))).collect();
        Electors { index, voters, peers }
    }

    fn says(recall: &mut Recall, from: u64, durable: Durable) {
        recall.answer(NodeId(from), NodeId(1), FOUND, Memory { durable, may_vote: true, ..Memory::default() });
    }

    #[track_caller]
    fn check(recall: &Recall, expected: Standing) {
        assert_eq!(recall.standing(NodeId(1)), expected);
    }

    #[test]
    fn a_node_votes_once_a_majority_has_told_what_it_remembers() {
        let mut recall = recall(&[&[1, 2, 3]]);
        check(&recall, Standing::Unconfirmed);
        let open = |recall: &Recall| {
            let members = [2, 4].map(|node| (NodeId(node), Peer(vec![node as u8])));
            recall.open(NodeId(1), members.into()).into_keys().collect::<BTreeSet<_>>()
        };
        assert_eq!(open(&recall), set(&[2, 3, 4]));
        recall.ask();
        says(&mut recall, 2, FOUND);
        check(&recall, Standing::Unconfirmed);
        recall.asked();
        check(&recall, Standing::Confirmed);
        assert_eq!(open(&recall), set(&[3, 4]));
        // A late word counts too.
        let remembered = Durable { term: 3, index: 41 };
        says(&mut recall, 3, remembered);
        check(&recall, Standing::WentBack { remembered, found: FOUND });
    }

    #[test]
    fn where_a_whole_mesh_starts_its_majority_waits_for_the_others() {
        let starting = || Memory { durable: FOUND, ..Memory::default() };
        let hears = |recall: &mut Recall, from| recall.answer(NodeId(from), NodeId(1), FOUND, starting());
        let mut all = recall(&[&[1, 2, 3]]);
        hears(&mut all, 2);
        check(&all, Standing::Unconfirmed);
        let mut one_is_gone = recall(&[&[1, 2, 3]]);
        hears(&mut one_is_gone, 2);
        one_is_gone.waited();
        check(&one_is_gone, Standing::Confirmed);
        hears(&mut all, 3);
        check(&all, Standing::Confirmed);
        // One that may vote has had its answers.
        let mut joined = recall(&[&[1, 2, 3]]);
        hears(&mut joined, 2);
        assert!(joined.open(NodeId(1), BTreeMap::new()).contains_key(&NodeId(2)), "it may know more soon");
        says(&mut joined, 2, FOUND);
        check(&joined, Standing::Confirmed);
    }

    #[test]
    fn a_vote_that_is_not_there_any_more_counts_as_much_as_an_entry() {
        let mut recall = recall(&[&[1, 2, 3]]);
        let remembered = Durable { term: 4, index: 2 };
        says(&mut recall, 2, remembered);
        check(&recall, Standing::WentBack { remembered, found: FOUND });
    }

    #[test]
    fn who_votes_now_is_learnt_from_those_that_voted_then() {
        let mut recall = recall(&[&[1, 2, 3]]);
        let memory = Memory { may_vote: true, electors: electors(9, &[&[1, 2, 3], &[3, 4, 5]]), ..Memory::default() };
        recall.answer(NodeId(2), NodeId(1), FOUND, memory);
        check(&recall, Standing::Unconfirmed);
        says(&mut recall, 3, FOUND);
        check(&recall, Standing::Unconfirmed);
        says(&mut recall, 5, FOUND);
        check(&recall, Standing::Confirmed);
    }

    #[test]
    fn a_leader_of_a_term_that_was_voted_out_is_not_followed() {
        let mut lost = recall(&[&[1, 2, 3]]);
        assert!(!lost.may_follow(NodeId(1), 9), "it does not know yet in which term it voted");
        says(&mut lost, 2, Durable { term: 5, index: 0 });
        assert!(!lost.may_follow(NodeId(1), 4) && lost.may_follow(NodeId(1), 5));
        assert!(Recall::default().may_follow(NodeId(1), 1), "an empty log knows nobody to ask");
    }

    #[test]
    fn a_node_that_was_readmitted_is_not_what_its_log_says() {
        let mut recall = recall(&[&[1, 2, 3]]);
        let known_as = |id| Memory { may_vote: true, durable: FOUND, known_as: Some(NodeId(id)), ..Memory::default() };
        recall.answer(NodeId(2), NodeId(1), FOUND, known_as(1));
        check(&recall, Standing::Confirmed);
        recall.answer(NodeId(3), NodeId(1), FOUND, known_as(7));
        check(&recall, Standing::Replaced { by: NodeId(7) });
    }

    #[test]
    fn an_empty_log_asks_those_that_let_its_node_in() {
        let peer = |id: u64| (NodeId(id), Peer(vec![id as u8]));
        let mut newcomer = Recall::new(BTreeMap::from([peer(1), peer(2)]));
        newcomer.learn(Electors::default());
        assert_eq!(newcomer.open(NodeId(1), BTreeMap::new()), BTreeMap::from([peer(2)]));
        assert!(!newcomer.may_follow(NodeId(1), 9));
        let told = |durable| Memory { may_vote: true, durable, electors: electors(7, &[&[2]]), ..Memory::default() };
        newcomer.answer(NodeId(2), NodeId(1), Durable::default(), told(Durable::default()));
        newcomer.asked();
        check(&newcomer, Standing::Confirmed);
        assert!(newcomer.may_follow(NodeId(1), 9));
        // Its id had a log before.
        newcomer.answer(NodeId(3), NodeId(1), Durable::default(), told(FOUND));
        check(&newcomer, Standing::WentBack { remembered: FOUND, found: Durable::default() });
    }

    #[test]
    fn a_change_of_voters_that_others_never_agreed_on_keeps_nobody_waiting() {
        // Entry 7 names nodes that are gone; the others have agreed on another entry 7.
        let mut left = recall(&[&[1, 8, 9]]);
        let memory = Memory { may_vote: true, electors: electors(8, &[&[1, 2, 3]]), ..Memory::default() };
        left.answer(NodeId(2), NodeId(1), FOUND, memory);
        check(&left, Standing::Confirmed);
    }

    #[test]
    fn what_a_leader_names_is_compared_with_what_is_applied() {
        let own = |index| (index <= 5).then_some('a');
        let find = |named: &[(u64, char)], committed| Contradiction::find(named.iter().copied(), committed, own);
        assert_eq!(find(&[(4, 'a'), (5, 'a'), (6, 'b')], Some(6)), None);
        let at = |is_agreed| Some(Contradiction { index: 5, is_agreed });
        assert_eq!(find(&[(4, 'a'), (5, 'b'), (6, 'b')], Some(4)), at(false));
        assert_eq!(find(&[(5, 'b')], Some(5)), at(true));
    }

    #[test]
    fn who_votes_alone_has_lost_what_another_member_has() {
        let parted = |index| Some(Standing::Parted { index });
        assert_eq!(standing_alone(FOUND, applied(40, 1), false), None);
        assert_eq!(standing_alone(FOUND, applied(41, 1), false), parted(41));
        assert_eq!(standing_alone(FOUND, applied(7, 1), true), parted(7));
    }

    #[test]
    fn a_node_that_left_believes_one_that_knows_more_than_itself() {
        let own = electors(7, &[&[1, 2, 3]]);
        let told = |index, voters: &[&[u64]]| Memory { electors: electors(index, voters), ..Memory::default() };
        let lets_go = |memory: Memory| memory.has_let_go(NodeId(1), &own);
        assert!(lets_go(told(9, &[&[2]])));
        assert!(!lets_go(told(9, &[&[1, 2, 3], &[2]])), "the change is not agreed on");
        assert!(!lets_go(Memory { votes: true, ..told(9, &[&[2]]) }));
        assert!(!lets_go(told(6, &[&[2]])), "it is behind");
    }

    #[test]
    fn who_votes_alone_asks_those_that_may_remember_all_the_same() {
        let mut alone = recall(&[&[1]]);
        alone.ask();
        check(&alone, Standing::Unconfirmed);
        alone.asked();
        check(&alone, Standing::Confirmed);
        let mut empty = Recall::default();
        empty.asked();
        check(&empty, Standing::Unconfirmed);
    }
}
