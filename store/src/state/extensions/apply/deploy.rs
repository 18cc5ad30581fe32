//! The steps that change a model's [`Deployment`].

use std::collections::BTreeMap;

use super::Step;
use crate::ids::{Epoch, ModelId, NodeId};
use crate::state::State;
use crate::state::apply::{NAME_BYTES_MAX, apply, at_most};
use crate::state::command::{Command, Outcome, Refusal};
use crate::state::extensions::deployment::stages_of;
use crate::state::extensions::{
    AdapterVersion, Deployment, Extensions, Layout, Pending, RunningStage, Slot, Stages, UpdateRefusal,
};

/// Most adapters of a model.
const ADAPTERS_MAX: usize = 256;

/// Applies `change` to the deployment of a registered model. Default deployments are not stored.
fn change(state: &State, extensions: &mut Extensions, model: ModelId, change: impl FnOnce(&mut Deployment)) -> Step {
    state.models.get(&model).ok_or(Refusal::UnknownModel(model))?;
    change(extensions.deployments.entry(model).or_default());
    extensions.deployments.retain(|_, deployment| *deployment != Deployment::default());
    Ok(())
}

fn check(state: &State, model: ModelId, layout: &Layout) -> Step {
    let registered = state.models.get(&model).ok_or(Refusal::UnknownModel(model))?;
    if let Some(stranger) = layout.nodes().find(|node| !state.members.contains_key(node)) {
        return Err(Refusal::NotAMember(stranger).into());
    }
    if let Some(unknown) = layout.replicas.keys().find(|expert| !registered.has(**expert)) {
        return Err(Refusal::UnknownExpert(*unknown).into());
    }
    for (&Slot { node, device }, stage) in &layout.stages {
        at_most("devices of a node", usize::from(device) + 1, Slot::DEVICES_MAX)?;
        let layers = &stage.layers;
        if layers.is_empty() {
            return Err(UpdateRefusal::Stages(format!("node {node} has the empty range of layers {layers:?}")));
        }
        let mut earlier = stages_of(&layout.stages, node).take_while(|(other, _)| *other < device);
        if earlier.any(|(_, other)| other.layers.start < layers.end && layers.start < other.layers.end) {
            return Err(UpdateRefusal::Stages(format!("two stages of node {node} overlap in layers {layers:?}")));
        }
    }
    Ok(())
}

pub(super) fn prepare(state: &State, extensions: &mut Extensions, model: ModelId, layout: Option<&Layout>) -> Step {
    layout.map_or(Ok(()), |layout| check(state, model, layout))?;
    change(state, extensions, model, |deployment| match layout {
        None => deployment.pending = None,
        Some(layout) if deployment.pending.as_ref().is_some_and(|pending| pending.layout == *layout) => {}
        Some(layout) => {
            deployment.revisions += 1;
            let revision = deployment.revisions;
            deployment.pending = Some(Pending { revision, layout: layout.clone(), fetched: [].into() });
        }
    })
}

pub(super) fn fetched(state: &State, extensions: &mut Extensions, model: ModelId, node: NodeId, revision: u64) -> Step {
    change(state, extensions, model, |deployment| {
        if let Some(pending) = deployment.pending.as_mut().filter(|pending| pending.revision == revision) {
            pending.fetched.insert(node);
        }
    })
}

pub(super) fn deploy(
    state: &mut State,
    extensions: &mut Extensions,
    expect: Epoch,
    model: ModelId,
    layout: &Layout,
) -> Step {
    check(state, model, layout)?;
    let place = Command::Place { expect, model, replicas: layout.replicas.clone() };
    if let Outcome::Refused(refusal) = apply(state, &place, None) {
        return Err(refusal.into());
    }
    // A node whose layers change restarts its engines, and so loses what it had loaded.
    let (before, after) = (&extensions.deployment(model).stages, &layout.stages);
    let ranges = |stages: &Stages, node| -> Vec<_> {
        stages_of(stages, node).map(|(device, stage)| (device, stage.layers.clone())).collect()
    };
    let restarts =
        |node: &NodeId| before.is_empty() != after.is_empty() || ranges(before, *node) != ranges(after, *node);
    let restarting: Vec<NodeId> = state.members.keys().copied().filter(restarts).collect();
    if let Some(placement) = &mut state.placement {
        placement.trunk_ready.retain(|node| !restarting.contains(node));
        let replicas = placement.replicas.values_mut().flatten();
        replicas.filter(|(node, _)| restarting.contains(node)).for_each(|(_, replica)| replica.ready = None);
    }
    change(state, extensions, model, |deployment| {
        deployment.running.retain(|slot, _| !restarting.contains(&slot.node));
        (deployment.stages, deployment.pending) = (layout.stages.clone(), None);
    })
}

pub(super) fn considered(
    state: &State,
    extensions: &mut Extensions,
    model: ModelId,
    offers: &BTreeMap<NodeId, u64>,
) -> Step {
    change(state, extensions, model, |deployment| {
        deployment.considered.clone_from(offers);
        deployment.considered.retain(|node, _| state.members.contains_key(node));
    })
}

pub(super) fn running(
    state: &mut State,
    extensions: &mut Extensions,
    model: ModelId,
    node: NodeId,
    reported: &BTreeMap<u8, RunningStage>,
) -> Step {
    if let Some(placement) = state.placement.as_mut().filter(|placed| placed.model == model && reported.is_empty()) {
        placement.trunk_ready.remove(&node);
    }
    change(state, extensions, model, |Deployment { stages, running, .. }| {
        running.retain(|slot, _| slot.node != node);
        for (device, assigned) in stages_of(stages, node) {
            let report = reported.get(&device).filter(|report| report.stage.layers == assigned.layers);
            running.extend(report.map(|report| (Slot::new(node, device), report.clone())));
        }
    })
}

pub(super) fn adapter(
    state: &State,
    extensions: &mut Extensions,
    model: ModelId,
    name: &str,
    expect: &[AdapterVersion],
    versions: &[AdapterVersion],
) -> Step {
    at_most("bytes of the adapter's name", name.len(), NAME_BYTES_MAX)?;
    at_most("versions of an adapter", versions.len(), AdapterVersion::KEPT_MAX)?;
    let adapters = &extensions.deployment(model).adapters;
    let known = adapters.get(name).map_or(&[][..], Vec::as_slice);
    at_most(
        "adapters of the model",
        adapters.len() + usize::from(known.is_empty() && !versions.is_empty()),
        ADAPTERS_MAX,
    )?;
    if known != versions && known != expect {
        return Err(UpdateRefusal::AdapterChanged(name.to_owned()));
    }
    change(state, extensions, model, |deployment| {
        deployment.adapters.insert(name.to_owned(), versions.to_vec());
        deployment.adapters.retain(|_, versions| !versions.is_empty());
    })
}

#[cfg(test)]
mod tests;
