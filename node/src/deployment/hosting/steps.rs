//! Orders the drops and loads that take a node from its held experts to its assigned ones. Pure.
//!
//! Drops and precision reductions come before anything that needs more memory, so that budgets hold at every moment.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_placement::Popularity;
use coel_store::{ExpertId, MeshState, ModelId, ModelSnapshot, NodeId, Precision};

use super::HeldExperts;

/// The experts of `model` that are assigned to a node. `None` while the model has no placement.
pub fn assigned_to(state: &MeshState, model: ModelId, node: NodeId) -> Option<HeldExperts> {
    let placement = state.placement_of(model)?;
    Some(placement.of(node).map(|(expert, replica)| (expert, replica.precision)).collect())
}

/// The held experts that are no longer assigned. They are dropped first.
pub fn to_drop(assigned: &HeldExperts, held: &HeldExperts) -> Vec<ExpertId> {
    held.keys().filter(|expert| !assigned.contains_key(expert)).copied().collect()
}

/// The experts to load: first those whose precision drops, then the rest. `in_place` says whether a held expert is in
/// the right tier, memory or disk.
pub fn to_load(
    assigned: &HeldExperts,
    held: &HeldExperts,
    in_place: impl Fn(&ExpertId) -> bool,
) -> [Vec<(ExpertId, Precision)>; 2] {
    let arrived = |expert, precision| held.get(expert) == Some(precision) && in_place(expert);
    let to_load = assigned.iter().filter(|(expert, precision)| !arrived(expert, precision));
    let becomes_smaller =
        |(expert, precision): &(ExpertId, Precision)| held.get(expert).is_some_and(|now| now > precision);
    let (smaller, other) = to_load.map(|(&expert, &precision)| (expert, precision)).partition(becomes_smaller);
    [smaller, other]
}

/// Whether a live node other than `node` serves the expert and will keep it loaded. If two nodes must both reload the
/// expert, only the one with the lower id counts as keeping it. This tie-break prevents both from dropping it at once.
pub(super) fn stays_elsewhere(state: &ModelSnapshot, expert: ExpertId, node: NodeId, down: &BTreeSet<NodeId>) -> bool {
    let replicas = state.placement().into_iter().filter_map(|placement| placement.replicas.get(&expert)).flatten();
    let mut others =
        replicas.filter(|(host, replica)| **host != node && !down.contains(host) && replica.ready.is_some());
    others.any(|(host, replica)| *host < node || replica.is_settled())
}

/// Sorts experts by how likely tokens are to need them: by this home's recent `uses`, then by overall popularity.
pub(crate) fn likeliest_first(
    experts: &mut [(ExpertId, Precision)],
    uses: &BTreeMap<ExpertId, u32>,
    popularity: &Popularity,
) {
    let likelihood = |expert| (uses.get(&expert).copied().unwrap_or(0), popularity.of(expert));
    experts.sort_by_key(|&(expert, _)| (Reverse(likelihood(expert)), expert));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn experts(experts: &[(u16, Precision)]) -> HeldExperts {
        experts.iter().map(|&(index, precision)| (ExpertId::new(0, index), precision)).collect()
    }

    #[test]
    fn drops_and_precision_reductions_come_first() {
        use Precision::{Exact, Q4, Q8};
        let assigned = experts(&[(0, Q8), (1, Q8), (2, Q8), (3, Exact)]);
        let held = experts(&[(0, Exact), (1, Q8), (2, Q4), (7, Q4)]);
        assert_eq!(to_drop(&assigned, &held), [ExpertId::new(0, 7)]);
        let load = |indices: &[u16]| {
            let each = indices.iter().map(|&index| (ExpertId::new(0, index), assigned[&ExpertId::new(0, index)]));
            each.collect::<Vec<_>>()
        };
        assert_eq!(to_load(&assigned, &held, |_| true), [load(&[0]), load(&[2, 3])]);
        assert_eq!(to_load(&assigned, &held, |_| false), [load(&[0]), load(&[1, 2, 3])], "all are in the wrong tier");
        assert_eq!(to_load(&assigned, &assigned, |_| true), [vec![], vec![]]);
    }

    #[test]
    fn recent_local_use_outranks_popularity() {
        let mut load: Vec<_> =
            experts(&[(0, Precision::Q8), (1, Precision::Q8), (2, Precision::Q8), (3, Precision::Q8)])
                .into_iter()
                .collect();
        let uses = BTreeMap::from([(ExpertId::new(0, 3), 1)]);
        likeliest_first(&mut load, &uses, &Popularity::new(vec![vec![5, 9, 5, 1]]));
        assert_eq!(load.iter().map(|(expert, _)| expert.index).collect::<Vec<_>>(), [3, 1, 0, 2]);
    }
}
