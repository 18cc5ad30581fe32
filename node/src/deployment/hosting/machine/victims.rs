//! Chooses what a node frees under memory pressure. Pure.
//!
//! Evicted experts are paged, not dropped, so they keep serving from disk. The choice therefore needs no agreement with
//! the leader or with other holders, and a stale view of the mesh can only cost speed.

use std::collections::BTreeSet;

use coel_model::serve::state::Activity;
use coel_store::ExpertId;

/// An expert that is assigned to this node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Assigned {
    pub expert: ExpertId,
    /// Its size in memory.
    pub bytes: u64,
    /// It is in memory now, outside the disk cache.
    pub is_resident: bool,
    /// It is assigned to no other live node.
    pub is_sole: bool,
    pub popularity: u32,
}

/// The experts to keep on disk so that the others fit into `room` beside a cache of `cache_bytes`.
///
/// Experts that are not resident come first, so that repeated calls do not swap experts back and forth. Then come
/// replicas that another node has or is fetching, then the least popular. The set is empty if paging would free
/// nothing.
pub(super) fn to_page(mut experts: Vec<Assigned>, room: u64, cache_bytes: u64) -> BTreeSet<ExpertId> {
    let mut resident: u64 = experts.iter().map(|expert| expert.bytes).sum();
    if resident <= room.max(cache_bytes) {
        return BTreeSet::new();
    }
    experts.sort_by_key(|expert| (expert.is_resident, expert.is_sole, expert.popularity, expert.expert));
    let victims = experts.iter().take_while(|expert| {
        let is_over = resident + cache_bytes > room;
        resident -= expert.bytes;
        is_over
    });
    victims.map(|expert| expert.expert).collect()
}

/// Whether to empty the KV pool to free the prefix cache. `allowed_pages` is the pool size that the memory limit
/// allows. Running requests must then restore or recompute their KV cache, so the pool is emptied only if they use far
/// fewer pages than the prefix cache does.
pub(super) fn flushes_prefix_cache(pool: &Activity, allowed_pages: usize, critical: bool) -> bool {
    let tolerated = if critical { allowed_pages / 8 } else { allowed_pages };
    pool.pages_cached > 2 * pool.pages_used && pool.pages_cached + pool.pages_used > tolerated
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn assigned(experts: &[(u64, bool, bool, u32)]) -> Vec<Assigned> {
        let each = experts.iter().zip(0..).map(|(&(bytes, is_resident, is_sole, popularity), index)| Assigned {
            expert: ExpertId::new(0, index),
            bytes,
            is_resident,
            is_sole,
            popularity,
        });
        each.collect()
    }

    #[test]
    fn spare_replicas_are_paged_before_sole_ones_and_cold_before_hot() {
        let experts =
            assigned(&[(10, true, true, 5), (10, true, true, 1), (10, true, false, 9), (10, false, true, 99)]);
        let paged = |room| to_page(experts.clone(), room, 5).iter().map(|expert| expert.index).collect::<Vec<_>>();
        assert_eq!([40, 39, 25, 15, 0].map(paged), [vec![], vec![3], vec![2, 3], vec![1, 2, 3], vec![0, 1, 2, 3]]);
    }

    #[test]
    fn the_prefix_cache_is_flushed_only_if_that_frees_more_than_it_recomputes() {
        let flushes = |pages_used, pages_cached, critical| {
            flushes_prefix_cache(&Activity { pages_used, pages_cached, ..Activity::default() }, 64, critical)
        };
        assert!(flushes(0, 9, true) && flushes(10, 60, false));
        assert!(!flushes(0, 8, true) && !flushes(40, 60, true) && !flushes(0, 64, false));
    }

    proptest! {
        #[test]
        fn the_paged_set_is_sufficient_minimal_and_stable(
            experts in proptest::collection::vec((1u64..20, any::<bool>(), any::<bool>(), 0u32..5), 0..40),
            room in 0u64..500,
            cache in 1u64..60,
        ) {
            let mut experts = assigned(&experts);
            let paged = to_page(experts.clone(), room, cache);
            let all: u64 = experts.iter().map(|expert| expert.bytes).sum();
            let victims = experts.iter().filter(|expert| paged.contains(&expert.expert)).map(|expert| expert.bytes);
            let memory = all - victims.clone().sum::<u64>() + if paged.is_empty() { 0 } else { cache };
            prop_assert!(memory <= room.max(cache) && memory <= all);
            prop_assert!(victims.max().is_none_or(|largest| memory + largest > room));

            for expert in &mut experts {
                expert.is_resident = !paged.contains(&expert.expert);
            }
            let again = to_page(experts, room, cache);
            prop_assert!(again.is_subset(&paged), "nothing more is paged once the choice is carried out");
        }
    }
}
