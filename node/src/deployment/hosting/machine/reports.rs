//! Computes the updates that bring the log in line with a node's loaded replicas, stages and trunk.

use std::collections::BTreeMap;

use coel_store::{Command, Deployment, ExpertId, ModelId, ModelSnapshot, NodeId, RunningStage, Update};

use super::super::HeldExperts;

/// The parts of a model that a node has loaded.
pub struct Holding<'a> {
    pub node: NodeId,
    /// The stages that routes may use, by device.
    pub stages: BTreeMap<u8, RunningStage>,
    pub experts: &'a HeldExperts,
    /// The model on the node's first engine, once that engine serves.
    pub serving: Option<ModelId>,
    /// Whether the node runs all layers.
    pub is_whole: bool,
    /// Whether the node's offer says that the whole trunk does not fit.
    pub is_too_small: bool,
}

impl Holding<'_> {
    /// The updates to propose, in order. There are none for an unloaded model, even if its engines are still finishing
    /// requests, because the log would refuse them.
    pub fn reports(self, state: &ModelSnapshot) -> Vec<Update> {
        let Self { node, stages, experts, serving, is_whole, is_too_small } = self;
        let is_open = |id: &ModelId| state.resident(*id).is_some() && state.members.contains_key(&node);
        let Some(model) = state.registered_id().filter(is_open) else { return Vec::new() };
        let deployment = state.deployment(model);
        // Reporting an empty list of stages also withdraws the node's claim to have the whole trunk ready.
        let is_listed = state.placement().is_some_and(|placement| placement.trunk_ready.contains(&node));
        let lost_trunk = (is_listed && is_too_small && !deployment.is_staged()).then(BTreeMap::new);
        let stages = stage_correction(deployment, node, stages).or(lost_trunk);
        let replicas = correction(state, node, experts, serving, is_whole);
        let replicas = replicas.map(|command| Update::Command { model, command });
        replicas.into_iter().chain(stages.map(|stages| Update::Running { model, node, stages })).collect()
    }
}

/// The stages in `running` that are still assigned to `node`, or `None` if the log already lists exactly those.
pub(crate) fn stage_correction(
    deployment: &Deployment,
    node: NodeId,
    mut running: BTreeMap<u8, RunningStage>,
) -> Option<BTreeMap<u8, RunningStage>> {
    running.retain(|device, running| {
        deployment.stages_of(node).any(|(own, stage)| own == *device && stage.layers == running.stage.layers)
    });
    let listed = deployment.running.iter().filter(|(slot, _)| slot.node == node);
    let is_reported = listed.map(|(slot, stage)| (&slot.device, stage)).eq(&running);
    (!is_reported).then_some(running)
}

/// The replicas to report. Those that are no longer held are withdrawn first, so that peers stop calling them.
pub fn correction(
    state: &ModelSnapshot,
    node: NodeId,
    held: &HeldExperts,
    serving: Option<ModelId>,
    trunk: bool,
) -> Option<Command> {
    // A node that has left must not report. The report would be refused but still add a log entry, and that entry would
    // trigger another report, forever.
    let placement = state.placement().filter(|_| state.members.contains_key(&node))?;
    let serves = serving == Some(placement.model);
    let holds = |expert: &ExpertId| if serves { held.get(expert).copied() } else { None };
    let lost = placement.of(node).filter(|(expert, replica)| replica.ready.is_some() && holds(expert).is_none());
    let experts: Vec<_> = lost.map(|(expert, _)| expert).collect();
    if !experts.is_empty() {
        return Some(Command::NotReady { node, experts });
    }
    if !serves {
        return None;
    }
    let changed = placement.of(node).filter_map(|(expert, replica)| {
        let now = holds(&expert)?;
        (replica.ready != Some(now)).then_some((expert, now))
    });
    let experts: BTreeMap<_, _> = changed.collect();
    let is_reported = experts.is_empty() && (!trunk || placement.trunk_ready.contains(&node));
    (!is_reported).then_some(Command::Ready { node, epoch: placement.epoch, experts, trunk })
}
