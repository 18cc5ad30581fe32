//! A placement under construction: replicas with their precisions, and each node's free memory.
//!
//! Invariant: a node's `room` is its budget minus the bytes of its replicas, and is never negative.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use coel_store::{ExpertId, NodeId, Precision};

use crate::budget::ExpertSizes;
use crate::plan::{Candidate, Current, Plan};

/// Replicas under construction.
pub(crate) struct Table<'a> {
    experts: &'a ExpertSizes,
    candidates: BTreeMap<NodeId, Candidate>,
    current: &'a Current,
    /// Each node's free bytes.
    room: BTreeMap<NodeId, u64>,
    least_bytes: u64,
    replicas: BTreeMap<ExpertId, BTreeMap<NodeId, Precision>>,
}

impl<'a> Table<'a> {
    pub fn new(experts: &'a ExpertSizes, candidates: &[Candidate], current: &'a Current) -> Self {
        let least = experts.values().flat_map(|choices| choices.sensible().next().and_then(|p| choices.bytes(p)));
        let mut table = Self {
            experts,
            candidates: BTreeMap::new(),
            current,
            room: BTreeMap::new(),
            least_bytes: least.min().unwrap_or(0),
            replicas: BTreeMap::new(),
        };
        table.admit(candidates);
        table
    }

    /// Adds empty nodes.
    pub fn admit(&mut self, candidates: &[Candidate]) {
        for candidate in candidates {
            self.room.insert(candidate.node, candidate.expert_bytes_max);
            self.candidates.insert(candidate.node, candidate.clone());
        }
    }

    pub fn into_plan(self) -> Plan {
        Plan { replicas: self.replicas, paged_bytes: BTreeMap::new() }
    }

    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.candidates.keys().copied().collect::<Vec<_>>().into_iter()
    }

    /// Replicas of the expert.
    pub fn of(&self, expert: ExpertId) -> impl Iterator<Item = (NodeId, Precision)> + '_ {
        self.replicas.get(&expert).into_iter().flatten().map(|(&node, &precision)| (node, precision))
    }

    /// All replicas.
    pub fn all(&self) -> impl Iterator<Item = (ExpertId, NodeId, Precision)> + '_ {
        self.replicas.iter().flat_map(|(&expert, nodes)| nodes.iter().map(move |(&node, &p)| (expert, node, p)))
    }

    pub fn count(&self, expert: ExpertId) -> usize {
        self.replicas.get(&expert).map_or(0, BTreeMap::len)
    }

    pub fn held(&self, expert: ExpertId, node: NodeId) -> Option<Precision> {
        self.replicas.get(&expert)?.get(&node).copied()
    }

    pub fn room(&self, node: NodeId) -> u64 {
        self.room.get(&node).copied().unwrap_or(0)
    }

    /// Bytes of the node's replicas.
    pub fn used(&self, node: NodeId) -> u64 {
        self.candidates.get(&node).map_or(0, |candidate| candidate.expert_bytes_max - self.room(node))
    }

    /// Bytes of the expert at its lowest precision.
    pub fn lightest_bytes(&self, expert: ExpertId) -> u64 {
        let least = self.experts[&expert].sensible().next();
        least.map_or(0, |precision| self.bytes(expert, precision))
    }

    /// Bytes of the expert at exact precision.
    pub fn heaviest_bytes(&self, expert: ExpertId) -> u64 {
        self.experts[&expert].bytes(Precision::Exact).unwrap_or(0)
    }

    /// Bytes of the expert at this precision, which it must have.
    pub fn bytes(&self, expert: ExpertId, precision: Precision) -> u64 {
        self.experts[&expert].bytes(precision).expect("the expert has this precision")
    }

    /// Bytes of the smallest expert at its lowest precision.
    pub fn least_bytes(&self) -> u64 {
        self.least_bytes
    }

    /// Precisions at which `node` may hold the expert, in strictly ascending size.
    pub fn choices(&self, expert: ExpertId, node: NodeId) -> impl Iterator<Item = Precision> + use<> {
        let accepts = self.candidates.get(&node).map(|candidate| candidate.accepts);
        let accepted = move |precision: &Precision| accepts.is_some_and(|accepts| accepts.has(*precision));
        self.experts[&expert].sensible().filter(accepted)
    }

    /// The lowest precision at which `node` may hold the expert.
    pub fn floor(&self, expert: ExpertId, node: NodeId) -> Option<Precision> {
        self.choices(expert, node).next()
    }

    /// Whether `node` accepts this precision, has the memory, and does not hold the expert yet.
    pub fn may_hold(&self, expert: ExpertId, node: NodeId, precision: Precision) -> bool {
        self.held(expert, node).is_none()
            && self.choices(expert, node).any(|choice| choice == precision)
            && self.room(node) >= self.bytes(expert, precision)
    }

    /// [`Self::may_hold`] at the node's lowest precision.
    pub fn may_hold_floor(&self, expert: ExpertId, node: NodeId) -> bool {
        self.floor(expert, node).is_some_and(|precision| self.may_hold(expert, node, precision))
    }

    /// The [emptiest](Self::emptiest) of the nodes that [may hold](Self::may_hold_floor) the expert.
    pub fn emptiest_for(&self, expert: ExpertId) -> Option<NodeId> {
        let sizes = self.experts[&expert];
        let held = self.replicas.get(&expert);
        let may_hold = |candidate: &&Candidate| {
            let floor = sizes.sensible().find(|precision| candidate.accepts.has(*precision));
            let fits =
                floor.and_then(|floor| sizes.bytes(floor)).is_some_and(|bytes| self.room(candidate.node) >= bytes);
            fits && held.is_none_or(|held| !held.contains_key(&candidate.node))
        };
        self.emptiest(self.candidates.values().filter(may_hold).map(|candidate| candidate.node))
    }

    /// Adds a replica, which must satisfy [`Self::may_hold`].
    pub fn put(&mut self, expert: ExpertId, node: NodeId, precision: Precision) {
        debug_assert!(self.may_hold(expert, node, precision));
        *self.room.get_mut(&node).expect("the node is a candidate") -= self.bytes(expert, precision);
        self.replicas.entry(expert).or_default().insert(node, precision);
    }

    /// [`Self::put`] at the node's lowest precision.
    pub fn put_floor(&mut self, expert: ExpertId, node: NodeId) {
        let precision = self.floor(expert, node).expect("the node accepts the expert");
        self.put(expert, node, precision);
    }

    /// Resets every replica to its lowest accepted precision.
    pub fn lower_all(&mut self) {
        let all: Vec<_> = self.all().collect();
        for (expert, node, _) in all {
            let floor = self.floor(expert, node).expect("every replica has an accepted precision");
            self.change(expert, node, floor);
        }
    }

    /// Whether every replica is at its highest accepted precision.
    pub fn is_saturated(&self) -> bool {
        self.all().all(|(expert, node, precision)| self.choices(expert, node).last() == Some(precision))
    }

    /// Removes a replica if it exists, and frees its memory.
    pub fn take(&mut self, expert: ExpertId, node: NodeId) {
        if let Some(precision) = self.replicas.get_mut(&expert).and_then(|nodes| nodes.remove(&node)) {
            *self.room.get_mut(&node).expect("the node is a candidate") += self.bytes(expert, precision);
        }
    }

    /// Changes a replica's precision if it fits, and returns whether it did.
    pub fn change(&mut self, expert: ExpertId, node: NodeId, precision: Precision) -> bool {
        let Some(now) = self.held(expert, node) else { return false };
        let room = self.room(node) + self.bytes(expert, now);
        let wanted = self.bytes(expert, precision);
        if room < wanted {
            return false;
        }
        self.room.insert(node, room - wanted);
        self.replicas.entry(expert).or_default().insert(node, precision);
        true
    }

    /// The node with the largest free fraction of its budget. Ties go to the lowest id.
    pub fn emptiest(&self, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        nodes.max_by_key(|&node| (self.room_share(node), Reverse(node)))
    }

    /// The node's free memory in millionths of its budget.
    pub fn room_share(&self, node: NodeId) -> u64 {
        let budget = self.candidates.get(&node).map_or(1, |candidate| candidate.expert_bytes_max.max(1));
        (u128::from(self.room(node)) * 1_000_000 / u128::from(budget)) as u64
    }

    /// Whether `node` already has the expert, and all its other planned holders would have to fetch it.
    pub fn is_sole_holder(&self, expert: ExpertId, node: NodeId) -> bool {
        let Some(had) = self.current.get(&expert).filter(|had| had.contains_key(&node)) else { return false };
        self.of(expert).all(|(other, _)| other == node || !had.contains_key(&other))
    }
}
