//! Lets a node that has an expert in memory compute it before another reads it from disk. Pure.
//!
//! The contents of a peer's cache are unknown, so every expert of a peer that pages counts as on disk.

use std::time::Instant;

use coel_store::NodeId;

use crate::dispatch::LayerReplicas;
use crate::hosts::HostTable;

impl HostTable {
    /// The peers that return the home's own result for `rows` rows of an expert sooner than the home reads it.
    pub(crate) fn faster_than_disk(
        &self,
        replicas: &LayerReplicas,
        expert: u16,
        rows: usize,
        now: Instant,
    ) -> Vec<NodeId> {
        let Some(&read) = self.paging.reads.get(&replicas.home) else { return Vec::new() };
        // A reply below the usual precision would keep its rows out of the prefix cache.
        let usual = replicas.usual_precision(expert);
        let holders = replicas.of(expert).filter(|(_, precision)| Some(*precision) == usual);
        let mut nodes: Vec<NodeId> = holders.map(|(node, _)| node).collect();
        if !nodes.contains(&replicas.home) {
            return Vec::new();
        }
        nodes.retain(|&node| {
            self.paging.substitutes.contains(&node)
                && replicas.is_live(node)
                && !self.is_cooling_down(node, now)
                && self.detour(node, replicas.round_trip(node), rows).is_some_and(|call| call < read)
        });
        nodes
    }

    /// Removes those holders of an expert that would reply later from disk than another does from memory.
    pub(crate) fn without_slower_disks(
        &self,
        replicas: &LayerReplicas,
        mut holders: Vec<NodeId>,
        rows: usize,
    ) -> Vec<NodeId> {
        let reads = &self.paging.reads;
        if reads.is_empty() {
            return holders;
        }
        let estimate = |node: NodeId| self.estimate(node, replicas.round_trip(node), rows);
        let from_memory = holders.iter().copied().filter(|node| !reads.contains_key(node)).map(estimate).min();
        if let Some(from_memory) = from_memory {
            holders
                .retain(|node| reads.get(node).is_none_or(|read| estimate(*node).saturating_add(*read) < from_memory));
        }
        holders
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use coel_store::Precision::{self, Exact, Q4};

    use super::super::dispatch::{DispatchContext, Exclusions, Pair, assign};
    use super::*;

    const HOME: NodeId = NodeId(1);
    const PAGER: NodeId = NodeId(2);
    const RESIDENT: NodeId = NodeId(3);

    /// The host of an expert that `pager` reads in 10 ms, and that [`RESIDENT`] holds at `precision`.
    fn chosen(pager: NodeId, precision: Precision, ping_ms: u64, failed: &[NodeId]) -> NodeId {
        let mut hosts = HostTable::default();
        hosts.paging.reads.insert(pager, Duration::from_millis(10));
        hosts.paging.substitutes.insert(RESIDENT);
        let replicas = LayerReplicas {
            home: HOME,
            holders: [(0, [(pager, Exact), (RESIDENT, precision)].into())].into(),
            live: [(PAGER, Some(Duration::ZERO)), (RESIDENT, Some(Duration::from_millis(ping_ms)))].into(),
            ..LayerReplicas::default()
        };
        let excluded = Exclusions { failed: failed.iter().copied().collect(), ..Exclusions::default() };
        let contacted = BTreeSet::new();
        let context = DispatchContext {
            replicas: &replicas,
            excluded: &excluded,
            contacted: &contacted,
            hosts: &hosts,
            now: Instant::now(),
        };
        assign(&[Pair { row: 0, expert: 0, slot: 0 }], context, &mut rand::rng()).unwrap()[0].host
    }

    #[test]
    fn a_near_replica_in_memory_is_preferred_and_the_disk_is_the_fallback() {
        for pager in [HOME, PAGER] {
            assert_eq!(chosen(pager, Exact, 2, &[]), RESIDENT);
            assert_eq!(chosen(pager, Exact, 20, &[]), pager);
            assert_eq!(chosen(pager, Q4, 2, &[]), pager);
            assert_eq!(chosen(pager, Exact, 2, &[RESIDENT]), pager);
        }
    }
}
