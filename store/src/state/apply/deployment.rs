//! The steps that change a model's [`Deployment`].

use super::record::{Members, place};
use super::{NAME_BYTES_MAX, Step, at_most};
use crate::ids::{Epoch, ModelId, NodeId};
use crate::state::Model;
use crate::state::command::Refusal;
use crate::state::extensions::{
    AdapterVersion, Deployment, Layout, Pending, RunningStage, Slot, Stages, UpdateRefusal, stages_of,
};
use crate::state::mesh::ModelRecord;
use std::collections::BTreeMap;

/// Maximum adapters per model.
const ADAPTERS_MAX: usize = 256;

fn check(registered: &Model, layout: &Layout, members: &Members) -> Step<()> {
    if let Some(non_member) = layout.nodes().find(|node| !members.contains_key(node)) {
        return Err(Refusal::NotAMember(non_member).into());
    }
    if let Some(unknown) = layout.replicas.keys().find(|expert| !registered.has(**expert)) {
        return Err(Refusal::UnknownExpert(*unknown).into());
    }
    check_stages(&layout.stages)
}

/// Refuses a stage without layers, and overlapping stages on one node.
fn check_stages(stages: &Stages) -> Step<()> {
    for (&Slot { node, device }, stage) in stages {
        at_most("devices of a node", usize::from(device) + 1, Slot::DEVICES_MAX)?;
        let layers = &stage.layers;
        if layers.is_empty() {
            return Err(UpdateRefusal::Stages(format!("node {node} has the empty range of layers {layers:?}")));
        }
        let mut earlier = stages_of(stages, node).take_while(|(other, _)| *other < device);
        if earlier.any(|(_, other)| other.layers.start < layers.end && layers.start < other.layers.end) {
            return Err(UpdateRefusal::Stages(format!("two stages of node {node} overlap in layers {layers:?}")));
        }
    }
    Ok(())
}

pub(super) fn prepare(record: &mut ModelRecord, layout: &Layout, members: &Members) -> Step<()> {
    check(&record.registration, layout, members)?;
    let Deployment { pending, revisions, .. } = &mut record.deployment;
    if pending.as_ref().is_none_or(|pending| pending.layout != *layout) {
        *revisions += 1;
        *pending = Some(Pending { revision: *revisions, layout: layout.clone(), fetched: [].into() });
    }
    Ok(())
}

pub(super) fn fetched(record: &mut ModelRecord, node: NodeId, revision: u64) {
    if let Some(pending) = record.deployment.pending.as_mut().filter(|pending| pending.revision == revision) {
        pending.fetched.insert(node);
    }
}

/// Replaces the placement of epoch `expect`, and the stages, with `layout`.
pub(super) fn deploy(
    record: &mut ModelRecord,
    id: ModelId,
    expect: Epoch,
    layout: &Layout,
    members: &Members,
) -> Step<()> {
    check(&record.registration, layout, members)?;
    place(record, id, expect, &layout.replicas, members)?;
    let restarts = |node: &NodeId| record.deployment.restarts(&layout.stages, *node);
    let restarting: Vec<NodeId> = members.keys().copied().filter(restarts).collect();
    drop_reports(record, |node| restarting.contains(node));
    record.deployment.stages.clone_from(&layout.stages);
    Ok(())
}

/// Drops the readiness reports of the nodes that `is_affected` selects. Always drops the pending layout too.
pub(super) fn drop_reports(record: &mut ModelRecord, is_affected: impl Fn(&NodeId) -> bool) {
    if let Some(placement) = &mut record.placement {
        placement.trunk_ready.retain(|node| !is_affected(node));
        let replicas = placement.replicas.values_mut().flatten();
        replicas.filter(|(node, _)| is_affected(node)).for_each(|(_, replica)| replica.ready = None);
    }
    record.deployment.running.retain(|slot, _| !is_affected(&slot.node));
    record.deployment.pending = None;
}

/// Replaces the running stages of `node` with those in `reported` that match its assigned layers. An empty report also
/// withdraws the readiness of its trunk.
pub(super) fn running(record: &mut ModelRecord, node: NodeId, reported: &BTreeMap<u8, RunningStage>) {
    if reported.is_empty()
        && let Some(placement) = &mut record.placement
    {
        placement.trunk_ready.remove(&node);
    }
    let Deployment { stages, running, .. } = &mut record.deployment;
    running.retain(|slot, _| slot.node != node);
    for (device, assigned) in stages_of(stages, node) {
        if let Some(report) = reported.get(&device)
            && report.stage.layers == assigned.layers
        {
            running.insert(Slot::new(node, device), report.clone());
        }
    }
}

pub(super) fn adapter(
    record: &mut ModelRecord,
    name: &str,
    expect: &[AdapterVersion],
    versions: &[AdapterVersion],
) -> Step<()> {
    at_most("bytes of the adapter's name", name.len(), NAME_BYTES_MAX)?;
    at_most("versions of an adapter", versions.len(), AdapterVersion::KEPT_MAX)?;
    let adapters = &mut record.deployment.adapters;
    let known = adapters.get(name).map_or(&[][..], Vec::as_slice);
    let is_new = known.is_empty() && !versions.is_empty();
    at_most("adapters of the model", adapters.len() + usize::from(is_new), ADAPTERS_MAX)?;
    // Compare and set. A repeated entry finds `versions` in place already, and is accepted.
    if known != versions && known != expect {
        return Err(UpdateRefusal::AdapterChanged(name.to_owned()));
    }
    adapters.insert(name.to_owned(), versions.to_vec());
    adapters.retain(|_, versions| !versions.is_empty());
    Ok(())
}
