//! The goal of a layout, and the cause of a change from one goal to another.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{Cause, MeshState, ModelId, NodeId, Split, Stages};

use crate::facts::devices::Resources;
use crate::facts::inputs::PlanFacts;
use crate::leader::causes::Reason;
use crate::leader::target::{Settings, why_absent};
use crate::stages::{Device, Pressure};

/// A layout's inputs other than measurements.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct LayoutGoal {
    pub model: ModelId,
    pub resources: Resources,
    pub split: Split,
    pub settings: Settings,
    pub pressure: Pressure,
    pub routing: Option<Vec<Vec<u32>>>,
    /// A ladder's rungs have stopped arriving from the cloud.
    pub is_stalled: bool,
}

impl LayoutGoal {
    pub(super) fn new(facts: &PlanFacts, model: ModelId, resources: Resources, is_stalled: bool) -> Self {
        Self {
            model,
            split: facts.state.settings.split,
            settings: Settings::of(&facts.state),
            pressure: facts.pressure(&resources.devices),
            routing: facts.routing(model),
            resources,
            is_stalled,
        }
    }

    fn nodes(&self) -> BTreeSet<NodeId> {
        self.resources.devices.iter().map(|device| device.slot.node).collect()
    }

    /// Whether one of its nodes has just gone down. Within seconds, that node either returns or counts as absent.
    pub(super) fn has_down_node(&self, facts: &PlanFacts) -> bool {
        !self.nodes().is_disjoint(&facts.down())
    }

    /// Whether both have the same devices, budgets and settings, apart from the allowed precisions.
    pub(super) fn has_constraints_of(&self, other: &Self) -> bool {
        let budgets = |device: &Device| Device { accepts: None, whole_trunk: None, ..device.clone() };
        self.resources.devices.iter().map(budgets).eq(other.resources.devices.iter().map(budgets))
            && self.pressure.memory_bytes == other.pressure.memory_bytes
            && self.split == other.split
            && self.settings.preference == other.settings.preference
            && self.settings.replicas == other.settings.replicas
            && self.settings.context_floor == other.settings.context_floor
    }

    /// The cause of the change from this goal to `new`. Routing counts and stalls only affect expert precisions, and
    /// are ignored.
    pub(super) fn change_to(&self, new: &Self, state: &MeshState) -> Option<Reason> {
        let before = self.nodes();
        let after = new.nodes();
        let absent = before.difference(&after).map(|&node| (node, why_absent(node, state)));
        let members = absent.chain(after.difference(&before).map(|&node| (node, Cause::Joined))).collect();
        let load = after.iter().filter_map(|&node| {
            let allowed_bytes = |goal: &Self| goal.pressure.memory_bytes.get(&node).copied().unwrap_or(u64::MAX);
            let old_bytes = allowed_bytes(self);
            let new_bytes = allowed_bytes(new);
            let was_busy = self.pressure.busy.contains(&node);
            let is_busy = new.pressure.busy.contains(&node);
            if new_bytes < old_bytes {
                Some((node, Cause::MemoryPressure))
            } else if is_busy && !was_busy {
                Some((node, Cause::Busy))
            } else {
                (new_bytes > old_bytes || is_busy != was_busy).then_some((node, Cause::LoadEnded))
            }
        });
        let resized = new.resources.devices.iter().filter(|device| !self.resources.devices.contains(device));
        let nodes = |causes: BTreeMap<NodeId, Cause>| (!causes.is_empty()).then_some(Reason::Nodes(causes));
        let has_new_settings = self.settings != new.settings || self.split != new.split;
        nodes(members)
            .or_else(|| has_new_settings.then_some(Reason::Mesh(Cause::Setting)))
            .or_else(|| nodes(load.collect()))
            .or_else(|| nodes(resized.map(|device| (device.slot.node, Cause::Budget)).collect()))
            .or_else(|| (self.resources != new.resources).then_some(Reason::Mesh(Cause::Budget)))
    }
}

/// The likely reason for a change by a leader that has no earlier goal to compare with.
pub(super) fn first_reason(goal: &LayoutGoal, deployed: &Stages, state: &MeshState) -> Reason {
    let present = goal.nodes();
    let absent = deployed.keys().filter(|slot| !present.contains(&slot.node));
    let causes: [BTreeMap<_, _>; 3] = [
        absent.map(|slot| (slot.node, why_absent(slot.node, state))).collect(),
        goal.pressure.memory_bytes.keys().map(|&node| (node, Cause::MemoryPressure)).collect(),
        goal.pressure.busy.iter().map(|&node| (node, Cause::Busy)).collect(),
    ];
    causes.into_iter().find(|nodes| !nodes.is_empty()).map_or(Reason::Mesh(Cause::Budget), Reason::Nodes)
}
