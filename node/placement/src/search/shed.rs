//! Adapts a plan to outside load on its nodes.
//!
//! The input is the plan for the full budgets. Load does not change that plan, so the mesh returns to it afterwards. A
//! node that is short of memory sheds in this order, and stops as soon as the rest fits:
//!
//! 1. It drops spare replicas.
//! 2. It hands experts to peers at the same precision. Peers drop their own spare replicas to make room.
//! 3. It pages from disk.
//! 4. The mesh lowers precision within the accepted bounds. A ladder does that before it pages.
//!
//! Idle peers also get a copy of each expert that only busy nodes hold. Every expert keeps a replica, even if that
//! leaves a node above its allowance.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::{Assignment, ExpertId, NodeId, Precision};

use super::outlook::PlannerInput;
use crate::budget::ExpertSizes;
use crate::experts::planner::{exchange_bytes, missing_exchange_bytes};
use crate::plan::{Candidate, Plan};

/// The maximum number of planning attempts. If even the lowest precision does not fit, each retry raises the limits of
/// the nodes under pressure.
const RELAXATIONS_MAX: usize = 4;

/// Outside load on the candidates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Loads {
    /// The reduced memory for experts on each node under memory pressure.
    pub rooms: BTreeMap<NodeId, u64>,
    /// Nodes with little CPU left.
    pub busy: BTreeSet<NodeId>,
    /// Under memory pressure, the nodes that allow paging without having `--disk`.
    pub without_quota: BTreeSet<NodeId>,
}

impl Loads {
    /// The candidates with their reduced memory. A node under pressure can always page, since its weights are on its
    /// disk. Unless it has a disk budget for paging, at least half of its experts must stay in memory.
    pub fn limit(&self, candidates: &[Candidate]) -> Vec<Candidate> {
        let limited = |full: &Candidate| match self.rooms.get(&full.node) {
            Some(&room) => Candidate {
                expert_bytes_max: room,
                page_bytes_max: full.page_bytes_max.max(full.expert_bytes_max.min(room.saturating_mul(2))),
                ..full.clone()
            },
            None => full.clone(),
        };
        candidates.iter().map(limited).collect()
    }

    /// Like [`Self::limit`], for the steps towards `plan`. A node that the plan leaves above its allowance also needs
    /// exchange headroom.
    pub fn limit_during_steps(&self, plan: &Plan, candidates: &[Candidate], experts: &ExpertSizes) -> Vec<Candidate> {
        let mut limited = self.limit(candidates);
        for (now, full) in limited.iter_mut().zip(candidates).filter(|(now, _)| self.rooms.contains_key(&now.node)) {
            let planned = plan.bytes_on(experts, now.node);
            if planned > now.expert_bytes_max {
                let needed = (planned + exchange_bytes(experts)).min(full.expert_bytes_max);
                now.page_bytes_max = now.page_bytes_max.max(needed);
            }
        }
        limited
    }

    /// The plan to follow under this load, where `full` is the plan for `input` without it.
    pub fn shed(&self, full: &Plan, input: &PlannerInput<'_>) -> Plan {
        if *self == Self::default() {
            return full.clone();
        }
        // Outside load makes a mesh that fits in memory page without limit only on nodes with `--disk`.
        let mut candidates = input.candidates.to_vec();
        if full.paged_bytes.is_empty() {
            let limited = candidates.iter_mut().filter(|it| self.without_quota.contains(&it.node));
            limited.for_each(|candidate| candidate.page_bytes_max = 0);
        }
        let input = &PlannerInput { candidates: &candidates, ..*input };
        let mut shedding = Shedding::new(self, full.replicas.clone(), input);
        shedding.drop_spares();
        shedding.hand_over();
        if let Some(lowered) = shedding.lower_precision() {
            shedding = Shedding::new(self, lowered.replicas, input);
        }
        shedding.relieve_busy();
        shedding.into_plan()
    }
}

/// The peers that may receive a copy. Those that are short of memory never do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Peers {
    Idle,
    IdleOrBusy,
}

struct Shedding<'a> {
    loads: &'a Loads,
    input: &'a PlannerInput<'a>,
    candidates: BTreeMap<NodeId, Candidate>,
    replicas: Assignment,
    used: BTreeMap<NodeId, u64>,
    /// The number of experts that each node holds in each layer.
    in_layer: BTreeMap<(NodeId, u16), usize>,
    /// Bytes that each node keeps free for exchanging a replica.
    reserve: u64,
    /// The nodes whose experts exceeded their reduced memory at the start.
    short: BTreeSet<NodeId>,
    /// Each node's replicas in reverse eviction order. They may be dropped to free memory for a handover.
    evictable: BTreeMap<NodeId, Vec<ExpertId>>,
}

impl<'a> Shedding<'a> {
    fn new(loads: &'a Loads, replicas: Assignment, input: &'a PlannerInput<'a>) -> Self {
        let is_mixed = replicas.values().flat_map(BTreeMap::values).any(|held| *held != Precision::Exact);
        let mut shedding = Self {
            loads,
            input,
            candidates: loads.limit(input.candidates).into_iter().map(|c| (c.node, c)).collect(),
            replicas: Assignment::new(),
            used: BTreeMap::new(),
            in_layer: BTreeMap::new(),
            reserve: if is_mixed { exchange_bytes(input.experts) } else { 0 },
            short: BTreeSet::new(),
            evictable: BTreeMap::new(),
        };
        for (expert, nodes) in replicas {
            shedding.replicas.entry(expert).or_default();
            nodes.into_iter().for_each(|(node, precision)| shedding.put(expert, node, precision));
        }
        shedding.short = loads.rooms.keys().copied().filter(|node| shedding.is_over(*node)).collect();
        let evictable = |&node: &NodeId| (node, shedding.shedding_order(node).into_iter().rev().collect());
        shedding.evictable = shedding.candidates.keys().map(evictable).collect();
        shedding
    }

    fn bytes(&self, expert: ExpertId, precision: Precision) -> u64 {
        self.input.experts.get(&expert).and_then(|sizes| sizes.bytes(precision)).unwrap_or(0)
    }

    fn used(&self, node: NodeId) -> u64 {
        self.used.get(&node).copied().unwrap_or(0)
    }

    fn room(&self, node: NodeId) -> u64 {
        self.candidates.get(&node).map_or(0, |c| c.expert_bytes_max.saturating_sub(self.reserve))
    }

    fn is_over(&self, node: NodeId) -> bool {
        self.used(node) > self.room(node)
    }

    /// Whether the committed placement, as opposed to the plan being built, has the expert on `node`.
    fn is_placed(&self, expert: ExpertId, node: NodeId) -> bool {
        self.input.current.get(&expert).is_some_and(|nodes| nodes.contains_key(&node))
    }

    fn put(&mut self, expert: ExpertId, node: NodeId, precision: Precision) {
        self.take(expert, node);
        *self.used.entry(node).or_default() += self.bytes(expert, precision);
        *self.in_layer.entry((node, expert.layer)).or_default() += 1;
        self.replicas.entry(expert).or_default().insert(node, precision);
    }

    fn take(&mut self, expert: ExpertId, node: NodeId) {
        if let Some(precision) = self.replicas.get_mut(&expert).and_then(|nodes| nodes.remove(&node)) {
            *self.used.entry(node).or_default() -= self.bytes(expert, precision);
            *self.in_layer.entry((node, expert.layer)).or_default() -= 1;
        }
    }

    /// Whether `node` holds the expert, and another node for which `counts` is true holds it at least as precisely.
    fn is_spare(&self, expert: ExpertId, node: NodeId, counts: impl Fn(NodeId) -> bool) -> bool {
        let nodes = &self.replicas[&expert];
        let Some(own) = nodes.get(&node) else { return false };
        nodes.iter().any(|(&other, held)| other != node && held >= own && counts(other))
    }

    /// Whether `node` is neither short of memory nor busy.
    fn is_unburdened(&self, node: NodeId) -> bool {
        !self.short.contains(&node) && !self.loads.busy.contains(&node)
    }

    /// The node's experts in eviction order. Those that are no longer placed on it come first, so that a new leader
    /// continues the same shedding. The rest go layer by layer, because a layer costs a round trip once any of its
    /// experts is remote.
    fn shedding_order(&self, node: NodeId) -> Vec<ExpertId> {
        let popularity = self.input.loss.popularity();
        let held = self.replicas.iter().filter(|(_, nodes)| nodes.contains_key(&node));
        let mut held: Vec<_> = held.map(|(&expert, _)| expert).collect();
        held.sort_by_cached_key(|&expert| {
            (
                self.is_placed(expert, node),
                self.in_layer[&(node, expert.layer)],
                expert.layer,
                popularity.of(expert),
                expert,
            )
        });
        held
    }

    fn drop_spares(&mut self) {
        // First drop the replicas that a node without outside load also holds.
        for is_strict in [true, false] {
            for node in self.short.clone() {
                for expert in self.shedding_order(node) {
                    let counts = |other: NodeId| !is_strict || self.is_unburdened(other);
                    if self.is_over(node) && self.is_spare(expert, node, counts) {
                        self.take(expert, node);
                    }
                }
            }
        }
    }

    fn hand_over(&mut self) {
        for node in self.short.clone() {
            for expert in self.shedding_order(node) {
                if !self.is_over(node) {
                    continue;
                }
                // An earlier handover may have left a copy elsewhere.
                let is_held_elsewhere =
                    self.is_spare(expert, node, |_| true) || self.copy(expert, node, Peers::IdleOrBusy);
                if is_held_elsewhere {
                    self.take(expert, node);
                }
            }
        }
    }

    /// Replans with one replica per expert, if a node still exceeds its memory by more than it may page.
    fn lower_precision(&self) -> Option<Plan> {
        let may_page = !self.input.loss.is_ladder();
        let pages = |node: NodeId| may_page && self.candidates[&node].page_bytes_max >= self.used(node);
        let stuck: BTreeSet<_> =
            self.short.iter().copied().filter(|&node| self.is_over(node) && !pages(node)).collect();
        if stuck.is_empty() {
            return None;
        }
        // The bytes by which each stuck node may exceed its limit. They grow with each failed attempt.
        let mut extra = 0;
        for _ in 0..RELAXATIONS_MAX {
            let room = |full: &Candidate| {
                let now = &self.candidates[&full.node];
                let wanted = if stuck.contains(&full.node) {
                    now.expert_bytes_max.max(if may_page { now.page_bytes_max } else { 0 }) + extra
                } else {
                    now.expert_bytes_max.max(self.used(full.node))
                };
                Candidate { expert_bytes_max: wanted.min(full.expert_bytes_max), ..full.clone() }
            };
            let candidates: Vec<_> = self.input.candidates.iter().map(room).collect();
            match (PlannerInput { candidates: &candidates, replicas: 1, ..*self.input }).plan() {
                Ok(plan) => return Some(plan),
                Err(shortfall) => {
                    // Every stuck node needs the whole headroom, but only its share of the experts.
                    let experts = self.input.experts;
                    let unplaced_bytes =
                        shortfall.missing_bytes.saturating_sub(missing_exchange_bytes(experts, &candidates));
                    extra += unplaced_bytes.div_ceil(stuck.len() as u64) + exchange_bytes(experts);
                }
            }
        }
        None
    }

    fn relieve_busy(&mut self) {
        for &node in &self.loads.busy {
            let mut held = self.shedding_order(node);
            // The experts that only this node currently hosts go last.
            held.sort_by_key(|&expert| self.is_placed(expert, node) && self.input.current[&expert].len() == 1);
            for expert in held {
                let is_covered = self.is_spare(expert, node, |other| !self.loads.busy.contains(&other));
                if is_covered {
                    continue;
                }
                let is_copied = self.copy(expert, node, Peers::Idle);
                if is_copied && self.replicas[&expert].len() > self.input.replicas {
                    self.take(expert, node);
                }
            }
        }
    }

    /// Gives a peer the expert at the precision that `from` has; `false` if no peer can take it.
    fn copy(&mut self, expert: ExpertId, from: NodeId, eligible: Peers) -> bool {
        let busy_peers_too = eligible == Peers::IdleOrBusy;
        let Some(&precision) = self.replicas[&expert].get(&from) else { return false };
        let is_eligible = |c: &&Candidate| {
            let is_wanted = self.is_unburdened(c.node) || (busy_peers_too && !self.short.contains(&c.node));
            c.node != from && is_wanted && c.accepts.has(precision)
        };
        let needed = |node: NodeId| {
            let held = self.replicas[&expert].get(&node).map_or(0, |held| self.bytes(expert, *held));
            self.bytes(expert, precision).saturating_sub(held)
        };
        let mut peers: Vec<_> =
            self.candidates.values().filter(is_eligible).map(|c| (c.node, needed(c.node))).collect();
        peers.sort_by_cached_key(|&(node, needed)| {
            let free = self.room(node).saturating_sub(self.used(node));
            let in_layer = self.in_layer.get(&(node, expert.layer)).copied().unwrap_or(0);
            Reverse((self.is_placed(expert, node), self.is_unburdened(node), free >= needed, in_layer, free))
        });
        for (node, needed) in peers {
            if self.make_room(node, needed, expert) {
                self.put(expert, node, precision);
                return true;
            }
        }
        false
    }

    /// Drops the node's spare replicas other than `keep` until `bytes` are free. It drops none if that would not be
    /// enough.
    fn make_room(&mut self, node: NodeId, bytes: u64, keep: ExpertId) -> bool {
        let mut missing = (self.used(node) + bytes).saturating_sub(self.room(node));
        let mut evictable = self.evictable.remove(&node).unwrap_or_default();
        let mut going = Vec::new();
        while missing > 0
            && let Some(expert) = evictable.pop()
        {
            if expert != keep && self.is_spare(expert, node, |other| self.is_unburdened(other)) {
                missing = missing.saturating_sub(self.bytes(expert, self.replicas[&expert][&node]));
                going.push(expert);
            }
        }
        if missing == 0 {
            going.into_iter().for_each(|expert| self.take(expert, node));
        } else {
            evictable.extend(going.into_iter().rev());
        }
        self.evictable.insert(node, evictable);
        missing == 0
    }

    fn into_plan(self) -> Plan {
        let pageable =
            self.candidates.values().filter(|c| c.page_bytes_max > 0 || self.loads.rooms.contains_key(&c.node));
        let excess = pageable.map(|c| (c.node, self.used(c.node).saturating_sub(c.expert_bytes_max)));
        Plan { paged_bytes: excess.filter(|(_, bytes)| *bytes > 0).collect(), replicas: self.replicas }
    }
}
