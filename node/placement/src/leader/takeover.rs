//! Decides whether the remaining stages take over a failed node's layers before the wait for that node has ended.
//!
//! Waiting avoids changing precision twice when a node only restarts. But if the other nodes can run its layers at the
//! same precision, waiting only stalls requests.

use std::collections::BTreeSet;

use coel_store::{Layout, NodeId, Precision};

use super::placing::as_plan;
use crate::facts::disks::Disks;
use crate::facts::inputs::{ModelFacts, PlanFacts};
use crate::stages::StageInput;

/// Whether to plan without the `awaited` nodes now. `input` has the other nodes' devices.
pub(super) fn is_due(
    facts: &PlanFacts,
    model: &ModelFacts,
    input: &StageInput<'_>,
    awaited: &BTreeSet<NodeId>,
) -> bool {
    // A restart or an upgrade must cause no download.
    if awaited.iter().any(|node| facts.stopped.contains(node) || facts.incompatible.contains(node)) {
        return false;
    }
    let stages = &facts.state.deployment(model.id).stages;
    let deployed = Layout::new(stages.clone(), as_plan(facts.state.placement_of(model.id)).replicas);
    // If replicas or idle devices can run the missing layers, requests do not stall during the wait.
    let covered = input.cover(&deployed);
    if has_route(&covered, input) {
        return false;
    }
    if !has_weights(facts, model, input, &deployed) {
        return false;
    }
    let pressure = facts.pressure(&input.devices);
    let input_under_load = input.under(&pressure);
    input_under_load.fits_quality_of(&deployed)
}

/// Whether the stages of `layout` on the devices of `input` lead through all layers.
fn has_route(layout: &Layout, input: &StageInput<'_>) -> bool {
    let mut live = Vec::from_iter(input.devices.iter().filter_map(|device| layout.stages.get(&device.slot)));
    live.sort_by_key(|stage| stage.layers.start);
    // The layer boundaries that a chain of live stages reaches from layer 0.
    let mut reached = BTreeSet::from([0]);
    for stage in live {
        if reached.contains(&stage.layers.start) {
            reached.insert(stage.layers.end);
        }
    }
    reached.contains(&(input.sizes.spec().layers().len() as u16))
}

/// Whether the live members can obtain every part at its deployed precision.
fn has_weights(facts: &PlanFacts, model: &ModelFacts, input: &StageInput<'_>, deployed: &Layout) -> bool {
    let has_origin = facts.state.registration(model.id).is_some_and(|registered| registered.source.is_some());
    let offers = facts.up().into_iter().map(|node| facts.offer(node)).collect();
    let disks = Disks { model: model.id, manifest: &model.manifest, has_origin, offers };
    let has_layer =
        |layer: u16, trunk: Precision| input.trunk_max.get(usize::from(layer)).is_some_and(|best| *best >= trunk);
    let has_trunk =
        deployed.stages.values().all(|stage| stage.layers.clone().all(|layer| has_layer(layer, stage.trunk)));
    let has_experts = deployed.replicas.iter().all(|(expert, hosts)| {
        hosts.values().all(|precision| input.experts.get(expert).is_some_and(|sizes| sizes.bytes(*precision).is_some()))
    });
    disks.is_obtainable() && has_trunk && has_experts
}
