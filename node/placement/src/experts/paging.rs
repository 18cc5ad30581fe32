//! Plans paging when the mesh's memory cannot hold every expert once: the hottest stay resident and the coldest go to
//! disk.
//!
//! A paging node stores all its experts on disk and caches some in memory, so only its excess over memory matters.
//! Invariants: the mesh's memory holds the hottest experts that fit, except that resident experts stay (a move is a
//! download); the excess is divided in proportion to the disks' read rates, or to memory if none is measured; no disk
//! or memory budget is exceeded.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use coel_store::{ExpertId, NodeId};

use super::loss::ExpectedLoss;
use super::table::Table;
use crate::budget::ExpertSizes;
use crate::plan::{Candidate, Current};

/// Fixed-point scale of a node's load: the used fraction of its memory, plus its excess bytes over its weight.
const LOAD_SCALE: u128 = 1_000_000;

/// Places every expert once at the lowest accepted precision, overflowing to disk, and up to `replicas` times in
/// leftover memory. Also returns the experts that fit nowhere. Each node keeps `exchange_bytes` of memory free.
pub(crate) fn paged<'a>(
    experts: &'a ExpertSizes,
    candidates: &[Candidate],
    current: &'a Current,
    loss: &ExpectedLoss,
    exchange_bytes: u64,
    replicas: usize,
) -> (Table<'a>, Vec<ExpertId>) {
    let ranked = &scattered(experts, loss);
    let memory = |c: &Candidate| c.expert_bytes_max.saturating_sub(exchange_bytes);
    let with_disk = |c: &Candidate| Candidate { expert_bytes_max: memory(c).max(c.page_bytes_max), ..c.clone() };
    let mut paging = Paging {
        table: Table::new(experts, &candidates.iter().map(with_disk).collect::<Vec<_>>(), current),
        memory: candidates.iter().map(|c| (c.node, memory(c))).collect(),
        weight: candidates.iter().map(|c| (c.node, loss.disks().weight(c.node, memory(c)))).collect(),
        budget: candidates.iter().map(|c| (c.node, c.expert_bytes_max)).collect(),
        current,
    };
    paging.fill_memory(ranked, true);
    paging.fill_memory(ranked, false);
    let missing = paging.share_out(ranked);
    if missing.is_empty() {
        (2..=replicas).for_each(|level| paging.replicate(ranked, level));
    }
    (paging.table, missing)
}

/// All experts, the most popular first. Ties are shuffled, so that every node gets some of each layer and all disks
/// read a token's misses at once.
fn scattered(experts: &ExpertSizes, loss: &ExpectedLoss) -> Vec<ExpertId> {
    // 2^64 divided by the golden ratio.
    const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;
    let mut ranked: Vec<ExpertId> = experts.keys().copied().collect();
    ranked.sort_by_cached_key(|&expert| {
        let hash = ((u64::from(expert.layer) << 16) | u64::from(expert.index)).wrapping_mul(MULTIPLIER);
        (Reverse(loss.popularity().of(expert)), (hash ^ (hash >> 32)).wrapping_mul(MULTIPLIER))
    });
    ranked
}

struct Paging<'a> {
    /// In this table, a node's capacity is the larger of its memory and its disk budget.
    table: Table<'a>,
    /// Each node's memory for experts, excluding the exchange headroom.
    memory: BTreeMap<NodeId, u64>,
    /// `memory` including the exchange headroom. Only the excess over it is paged.
    budget: BTreeMap<NodeId, u64>,
    /// The excess is divided in proportion to these.
    weight: BTreeMap<NodeId, u64>,
    current: &'a Current,
}

impl Paging<'_> {
    /// Places uncovered experts in free memory. With `only_held`, only on nodes that already hold them.
    fn fill_memory(&mut self, ranked: &[ExpertId], only_held: bool) {
        for &expert in ranked {
            if self.table.count(expert) > 0 {
                continue;
            }
            let roomy: Vec<_> = self.table.nodes().filter(|&node| self.fits_memory(expert, node)).collect();
            let roomy = if only_held { self.best_held(expert, &roomy) } else { roomy };
            if let Some(node) = self.least_loaded(expert, &roomy) {
                self.table.put_floor(expert, node);
            }
        }
    }

    /// Assigns the remaining experts to disks so that all nodes have the same load. An expert stays with its
    /// current holder if that keeps the balance. Returns the experts that fit nowhere.
    fn share_out(&mut self, ranked: &[ExpertId]) -> Vec<ExpertId> {
        let mut unplaced: Vec<_> = ranked.iter().copied().filter(|&expert| self.table.count(expert) == 0).collect();
        let limits = self.limits(&unplaced);
        // First keep experts with their current holders, up to each node's limit.
        unplaced.retain(|&expert| {
            let roomy: Vec<_> = self.table.nodes().filter(|&node| self.table.may_hold_floor(expert, node)).collect();
            let within = |node: &NodeId| self.used(*node) + self.floor_bytes(expert, *node) <= limits[node];
            let held: Vec<_> = self.best_held(expert, &roomy).into_iter().filter(within).collect();
            let Some(node) = self.least_loaded(expert, &held) else { return true };
            self.table.put_floor(expert, node);
            false
        });
        // Then place the others anywhere. Largest first, so that the smallest fill the last gaps.
        unplaced.sort_by_key(|&expert| Reverse(self.table.heaviest_bytes(expert)));
        unplaced.retain(|&expert| {
            let roomy: Vec<_> = self.table.nodes().filter(|&node| self.table.may_hold_floor(expert, node)).collect();
            let fits = |node: &NodeId| self.used(*node) + self.floor_bytes(expert, *node) <= self.budget[node];
            let without_paging: Vec<_> = roomy.iter().copied().filter(fits).collect();
            let nodes = if without_paging.is_empty() { &roomy } else { &without_paging };
            let Some(node) = self.least_loaded(expert, nodes) else { return true };
            self.table.put_floor(expert, node);
            false
        });
        unplaced
    }

    /// Adds a replica in leftover memory for each expert that has `level - 1` replicas.
    fn replicate(&mut self, ranked: &[ExpertId], level: usize) {
        for &expert in ranked.iter().filter(|expert| self.table.count(**expert) == level - 1).collect::<Vec<_>>() {
            let roomy: Vec<_> = self.table.nodes().filter(|&node| self.fits_memory(expert, node)).collect();
            let held = self.best_held(expert, &roomy);
            if let Some(node) = self.least_loaded(expert, if held.is_empty() { &roomy } else { &held }) {
                self.table.put_floor(expert, node);
            }
        }
    }

    /// Each node's byte limit for keeping the experts that it already stores: its current use plus its proportional
    /// share of the `unplaced` experts, rounded up by one expert.
    fn limits(&self, unplaced: &[ExpertId]) -> BTreeMap<NodeId, u64> {
        let cap = |node: NodeId| self.used(node) + self.table.room(node);
        let bytes_at = |node: NodeId, load: u128| {
            let resident = u128::from(self.memory[&node]) * load.min(LOAD_SCALE) / LOAD_SCALE;
            let excess = u128::from(self.weight[&node]).saturating_mul(load.saturating_sub(LOAD_SCALE)) / LOAD_SCALE;
            (resident + excess).clamp(u128::from(self.used(node)), u128::from(cap(node))) as u64
        };
        let sum = |load: u128| self.table.nodes().map(|node| u128::from(bytes_at(node, load))).sum::<u128>();
        let placed = self.table.nodes().map(|node| u128::from(self.used(node))).sum::<u128>();
        let wanted =
            placed + unplaced.iter().map(|&expert| u128::from(self.table.lightest_bytes(expert))).sum::<u128>();
        // Bisect for the lowest common load at which the nodes together hold `wanted` bytes.
        let mut below = 0;
        let mut load = u128::from(u64::MAX) * LOAD_SCALE;
        while load - below > 1 {
            let middle = below.midpoint(load);
            if sum(middle) >= wanted { load = middle } else { below = middle }
        }
        let rounded = |node: NodeId| {
            let largest = unplaced.iter().map(|&expert| self.floor_bytes(expert, node)).max().unwrap_or(0);
            bytes_at(node, load).saturating_add(largest.saturating_sub(1))
        };
        self.table.nodes().map(|node| (node, rounded(node))).collect()
    }

    fn fits_memory(&self, expert: ExpertId, node: NodeId) -> bool {
        self.table.may_hold_floor(expert, node)
            && self.used(node) + self.floor_bytes(expert, node) <= self.memory[&node]
    }

    /// The current holders of the expert among `nodes`: those with a ready replica, or else those still fetching it.
    fn best_held(&self, expert: ExpertId, nodes: &[NodeId]) -> Vec<NodeId> {
        let holders = self.current.get(&expert).into_iter().flatten().filter(|(node, _)| nodes.contains(node));
        let (ready, coming): (Vec<_>, Vec<_>) = holders.partition(|(_, replica)| replica.ready.is_some());
        let holders = if ready.is_empty() { coming } else { ready };
        holders.into_iter().map(|(&node, _)| node).collect()
    }

    /// The node with the lowest load after adding the expert. Ties go to the lowest id.
    fn least_loaded(&self, expert: ExpertId, nodes: &[NodeId]) -> Option<NodeId> {
        let load = |node: NodeId| {
            let bytes = u128::from(self.used(node)) + u128::from(self.floor_bytes(expert, node));
            let memory = u128::from(self.memory[&node].max(1));
            let weight = u128::from(self.weight[&node].max(1));
            bytes.min(memory) * LOAD_SCALE / memory + bytes.saturating_sub(memory) * LOAD_SCALE / weight
        };
        nodes.iter().copied().min_by_key(|&node| (load(node), node))
    }

    fn used(&self, node: NodeId) -> u64 {
        self.table.used(node)
    }

    fn floor_bytes(&self, expert: ExpertId, node: NodeId) -> u64 {
        self.table.floor(expert, node).map_or(0, |floor| self.table.bytes(expert, floor))
    }
}
