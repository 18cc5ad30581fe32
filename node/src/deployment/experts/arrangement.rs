//! Tells an engine's prefix cache how peers compute its experts (the *arrangement*: each expert's precision and
//! kernels), and which pages of earlier precision plans it may reuse. Does no I/O.
//!
//! Hosts with equal kernels are interchangeable. To detect a change during a batch, the engine compares the
//! arrangements at the batch's start and end. That would miss a change that was undone in between, such as a short
//! outage, so a counter is incremented whenever a recent arrangement returns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use coel_common::rounding::{WireMode, WirePrecision};
use coel_model::serve::expert_source::Arrangement;
use coel_model::serve::lineage::{RemoteExpert, RemoteExperts, Tolerance};
use coel_os::sync::lock;
use coel_placement::LossShares;
use coel_placement::budget::{Limits, ModelSizes};
use coel_placement::ids::{to_model, to_model_precision};
use coel_store::{Bounds, MeshState, ModelSnapshot, NodeId, Precision, Replica};

use crate::util::memo::{Memo, Version};

/// The number of remembered arrangements. It exceeds the number of changes expected during one batch.
const RECENT_MAX: usize = 32;

/// The advertised names of each member's kernels, by device.
type Kernels = BTreeMap<NodeId, BTreeMap<u8, String>>;

/// Caches one engine's arrangement, because every batch and expert call reads it.
pub(super) struct KnownArrangement {
    home: NodeId,
    layers: Range<usize>,
    /// The model's rungs when the engine started. If the rungs change, the precisions in the log no longer refer to
    /// this engine's weights. `remote_experts` and `tolerance` then return `None` until the engine is replaced.
    rungs: String,
    known: Mutex<Known>,
    tolerance: Memo<Version<MeshState>, Option<Arc<Tolerance>>>,
}

#[derive(Default)]
struct Known {
    kernels: Kernels,
    rounding: Option<String>,
    /// The state and the live hosts that the fields below were derived from.
    from: Option<(Version<MeshState>, Vec<NodeId>)>,
    arrangement: Arrangement,
    /// The ids of the latest arrangements, the present one first.
    recent: VecDeque<u64>,
    remote: Option<Arc<RemoteExperts>>,
}

impl KnownArrangement {
    pub fn new(home: NodeId, layers: Range<usize>, state: &ModelSnapshot) -> Self {
        Self { home, layers, rungs: rung_names(state), known: Mutex::default(), tolerance: Memo::default() }
    }

    /// Sets the members' kernels and the wire precision that later calls to [`Self::observe`] use.
    pub fn describe(&self, kernels: Kernels, wire: WireMode) {
        let (WireMode::Fixed(coarsest) | WireMode::Auto(coarsest)) = wire;
        let rounding = (coarsest != WirePrecision::Exact).then(|| wire.to_string());
        let mut known = lock(&self.known);
        if known.kernels != kernels || known.rounding != rounding {
            known.kernels = kernels;
            known.rounding = rounding;
            known.from = None;
        }
    }

    /// The arrangement for this state and these live hosts. Its id has a meaning only within this process.
    pub fn observe(&self, state: &ModelSnapshot, live: Vec<NodeId>) -> Arrangement {
        let mut known = lock(&self.known);
        let from = (Version::of(&state.whole), live);
        if known.from.as_ref() == Some(&from) {
            return known.arrangement;
        }
        let (_, live) = &from;
        let mut experts = BTreeMap::new();
        let mut hasher = DefaultHasher::new();
        let placed = state.placement().into_iter().flat_map(|placement| &placement.replicas);
        for (expert, replicas) in placed.filter(|(expert, _)| self.layers.contains(&usize::from(expert.layer))) {
            let computed_among = |is_included: &dyn Fn(NodeId) -> bool| {
                let ready = replicas.iter().filter_map(|(node, replica)| Some((*node, replica.ready?)));
                computed_by(ready.filter(|(node, _)| is_included(*node)), &known.kernels)
            };
            // If an expert has no live host, describe it by its assigned replicas. Rows that need the expert wait for
            // those replicas, so an outage does not change how the rows are computed.
            let assigned = || computed_by(replicas.iter().map(|(node, it)| (*node, precision_of(it))), &known.kernels);
            let called = computed_among(&|node| node != self.home && live.contains(&node)).or_else(assigned);
            let local = computed_among(&|node| node == self.home);
            (expert, local.as_ref().or(called.as_ref())).hash(&mut hasher);
            experts.extend(called.map(|called| (to_model(*expert), called)));
        }
        let id = hasher.finish();
        let remote = RemoteExperts { experts, rounding: known.rounding.clone() };
        let mut changes = known.arrangement.changes;
        if known.arrangement.id != id {
            let has_returned = known.recent.contains(&id);
            changes += u64::from(has_returned);
            known.recent.push_front(id);
            known.recent.truncate(RECENT_MAX);
        }
        known.remote = (rung_names(state) == self.rungs).then(|| Arc::new(remote));
        known.arrangement = Arrangement { id, changes };
        known.from = Some(from);
        known.arrangement
    }

    /// The experts on other nodes, as last observed.
    pub fn remote_experts(&self) -> Option<Arc<RemoteExperts>> {
        lock(&self.known).remote.clone()
    }

    /// The conditions under which a node with these `limits` may reuse pages from earlier precision plans.
    pub fn tolerance(&self, state: &ModelSnapshot, sizes: &ModelSizes, limits: &Limits) -> Option<Arc<Tolerance>> {
        let tolerance = self.tolerance.get(Version::of(&state.whole), |_| {
            (rung_names(state) == self.rungs).then(|| Arc::new(tolerance(&self.layers, state, sizes, limits)))
        });
        Option::clone(&tolerance)
    }
}

fn rung_names(state: &ModelSnapshot) -> String {
    let rungs = state.record().details.rungs();
    rungs.iter().map(|(_, rung)| rung.name.as_str()).collect::<Vec<_>>().join(" ")
}

fn precision_of(replica: &Replica) -> Precision {
    replica.ready.unwrap_or(replica.precision)
}

/// The precision and kernels that compute an expert with these replicas. Only the replicas of the highest precision
/// count, because the others are not called while those are healthy.
fn computed_by(replicas: impl Iterator<Item = (NodeId, Precision)> + Clone, kernels: &Kernels) -> Option<RemoteExpert> {
    let best = replicas.clone().map(|(_, precision)| precision).max()?;
    let mut names = BTreeSet::new();
    let mut unnamed_hosts = Vec::new();
    for (node, _) in replicas.filter(|(_, precision)| *precision == best) {
        match kernels.get(&node).filter(|devices| !devices.is_empty()) {
            Some(devices) => names.extend(devices.values().map(String::as_str)),
            None => unnamed_hosts.push(node.0),
        }
    }
    let kernels = names.into_iter().map(|name: &str| Arc::from(name)).collect();
    Some(RemoteExpert { precision: to_model_precision(best), kernels, unnamed_hosts })
}

fn tolerance(layers: &Range<usize>, state: &ModelSnapshot, sizes: &ModelSizes, limits: &Limits) -> Tolerance {
    let record = state.record();
    let settings = state.precision();
    let shares = LossShares::new(record, sizes);
    let placed = state.placement().into_iter().flat_map(|placement| &placement.replicas);
    // The losses in the layers after this engine's, each part at the best precision that some node has.
    let later_experts =
        placed.filter(|(expert, _)| usize::from(expert.layer) >= layers.end).filter_map(|(expert, nodes)| {
            let losses = shares.experts.get(expert)?;
            let best = nodes.values().map(precision_of).max()?;
            Some(losses[best as usize])
        });
    let later_trunks = (layers.end..sizes.spec().layers().len()).filter_map(|layer| {
        let stages = record.deployment.stages.values().filter(|stage| stage.layers.contains(&(layer as u16)));
        stages.map(|stage| shares.trunk[stage.trunk as usize]).min()
    });
    let own = shares.experts.iter().filter(|(expert, _)| layers.contains(&usize::from(expert.layer)));
    let range = |bounds: Bounds| to_model_precision(bounds.lowest())..=to_model_precision(bounds.highest());
    Tolerance {
        is_strict: settings.frozen.is_some(),
        rungs: rung_names(state),
        expert_bounds: range(settings.bounds.and(limits.experts).unwrap_or(settings.bounds)),
        trunk_bounds: range(sizes.trunk_bounds(limits)),
        expert_losses: own.map(|(expert, losses)| (to_model(*expert), *losses)).collect(),
        trunk_losses: shares.trunk,
        later_loss: later_experts.chain(later_trunks).fold(0, u64::saturating_add),
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Epoch, ExpertId, ModelId, ModelRecord, Placement};

    use super::*;

    const Q4: Option<Precision> = Some(Precision::Q4);
    const EXACT: Option<Precision> = Some(Precision::Exact);

    /// A fixture whose home is node 1. Nodes 2 and 3 have the same kernels as the home, node 4 has different ones, and
    /// node 5 advertises none.
    fn known(layers: Range<usize>) -> KnownArrangement {
        let known = KnownArrangement::new(NodeId(1), layers, &ModelSnapshot::default());
        let kernels =
            (1..).zip(["cpu", "cpu", "cpu", "cuda"]).map(|(node, name)| (NodeId(node), [(0, name.into())].into()));
        known.describe(kernels.collect(), WireMode::EXACT);
        known
    }

    /// Observes one expert of layer 2 with these replicas.
    fn observe(known: &KnownArrangement, replicas: &[(u64, Option<Precision>)], live: &[u64]) -> Arrangement {
        let replica = |&(node, ready)| (NodeId(node), Replica { precision: Precision::Exact, ready });
        let replicas = [(ExpertId::new(2, 0), replicas.iter().map(replica).collect())].into();
        let placement = Placement { epoch: Epoch(4), model: ModelId([1; 32]), replicas, trunk_ready: BTreeSet::new() };
        let model = placement.model;
        let models = [(model, ModelRecord { placement: Some(placement), ..ModelRecord::default() }.into())].into();
        known.observe(
            &ModelSnapshot::new(model, Arc::new(MeshState { models, ..MeshState::default() })),
            live.iter().copied().map(NodeId).collect(),
        )
    }

    #[test]
    fn only_precisions_and_kernels_count() {
        let known = known(2..3);
        let seen = |replicas: &[_], live: &[u64]| (observe(&known, replicas, live), known.remote_experts());
        let before = seen(&[(2, Q4)], &[2]);
        for same in [&[(3, Q4)][..], &[(1, Q4)], &[(2, Q4), (3, Q4)], &[(2, Q4), (3, None)], &[(2, Q4), (4, EXACT)]] {
            assert_eq!(seen(same, &[2, 3]), before, "{same:?}");
        }
        assert_eq!(seen(&[(2, Q4)], &[]), before, "the only host is down");
        for other in [&[(2, EXACT)][..], &[(4, Q4)], &[(5, Q4)], &[(2, Q4), (4, Q4)], &[(2, Q4), (3, EXACT)], &[]] {
            assert_ne!(seen(other, &[2, 3, 4, 5]).1, before.1, "{other:?}");
        }
    }

    #[test]
    fn a_stage_ignores_other_layers() {
        let known = known(0..2);
        assert_eq!(observe(&known, &[(2, Q4)], &[2]), observe(&known, &[(2, EXACT)], &[2]));
    }

    #[test]
    fn a_past_outage_still_counts_as_a_change() {
        let known = known(2..3);
        let seen = |live: &[u64]| observe(&known, &[(2, EXACT), (3, Q4)], live);
        let (before, same, during, after) = (seen(&[2, 3]), seen(&[2, 3]), seen(&[3]), seen(&[2, 3]));
        assert_eq!(before, same);
        assert!(during.id != before.id && after.id == before.id && after != before);
    }
}
