//! The goal of a layout, and the cause of a change from one goal to another.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{
    Bounds, Cause, ExpertId, MeshState, ModelId, ModelSnapshot, NodeId, Precision, Preference, Split, Stages,
};

use crate::facts::devices::Resources;
use crate::facts::inputs::PlanFacts;
use crate::leader::causes::Reason;
use crate::stages::{Device, Pressure};

/// The mesh's placement settings.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Settings {
    pub preferred: BTreeMap<ExpertId, Precision>,
    pub preference: Preference,
    pub precisions: Bounds,
    pub replicas: usize,
    pub is_replication_fixed: bool,
    pub context_floor: u32,
    pub frozen: Option<BTreeMap<ExpertId, Precision>>,
}

impl Settings {
    fn of(state: &ModelSnapshot) -> Self {
        Self {
            preferred: state.precision().preferred.clone(),
            preference: state.precision().preference,
            precisions: state.precision().bounds,
            replicas: state.settings.replicas(),
            is_replication_fixed: state.settings.replicas.is_some(),
            context_floor: state.record().deployment.context_floor,
            frozen: state.precision().frozen.clone(),
        }
    }
}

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
        let has_new_settings = self.settings != new.settings || self.split != new.split;
        let change = self.hosts().change_to(&new.hosts(), has_new_settings, state);
        change.or_else(|| (self.resources != new.resources).then_some(Reason::Mesh(Cause::Budget)))
    }

    fn hosts(&self) -> Hosts<'_, Vec<&Device>> {
        let mut budgets = BTreeMap::<NodeId, Vec<&Device>>::new();
        for device in &self.resources.devices {
            budgets.entry(device.slot.node).or_default().push(device);
        }
        Hosts { budgets, allowed_bytes: &self.pressure.memory_bytes, busy: &self.pressure.busy }
    }
}

/// The nodes that a plan may use, with their budgets and their outside load.
pub(super) struct Hosts<'a, Budget> {
    pub budgets: BTreeMap<NodeId, Budget>,
    /// The memory that is left to each node under pressure.
    pub allowed_bytes: &'a BTreeMap<NodeId, u64>,
    pub busy: &'a BTreeSet<NodeId>,
}

impl<Budget: PartialEq> Hosts<'_, Budget> {
    /// The cause of the change to `new`: members go before settings, outside load and budgets.
    pub(super) fn change_to(&self, new: &Self, has_new_settings: bool, state: &MeshState) -> Option<Reason> {
        let absent = self.budgets.keys().filter(|node| !new.budgets.contains_key(*node));
        let absent = absent.map(|&node| (node, why_absent(node, state)));
        let joined = new.budgets.keys().filter(|node| !self.budgets.contains_key(*node));
        let members = absent.chain(joined.map(|&node| (node, Cause::Joined)));
        let load = new.budgets.keys().filter_map(|&node| Some((node, self.load_change(new, node)?)));
        let resized = new.budgets.iter().filter(|(node, budget)| self.budgets.get(*node) != Some(*budget));
        let resized = resized.map(|(&node, _)| (node, Cause::Budget));
        first_of([members.collect()])
            .or_else(|| has_new_settings.then_some(Reason::Mesh(Cause::Setting)))
            .or_else(|| first_of([load.collect(), resized.collect()]))
    }

    fn load_change(&self, new: &Self, node: NodeId) -> Option<Cause> {
        let old_bytes = self.allowed_bytes.get(&node).copied().unwrap_or(u64::MAX);
        let new_bytes = new.allowed_bytes.get(&node).copied().unwrap_or(u64::MAX);
        let was_busy = self.busy.contains(&node);
        let is_busy = new.busy.contains(&node);
        if new_bytes < old_bytes {
            Some(Cause::MemoryPressure)
        } else if is_busy && !was_busy {
            Some(Cause::Busy)
        } else {
            (new_bytes > old_bytes || is_busy != was_busy).then_some(Cause::LoadEnded)
        }
    }
}

/// The likely reason for a change by a leader that has no earlier goal to compare with.
pub(super) fn first_reason(goal: &LayoutGoal, deployed: &Stages, state: &MeshState) -> Reason {
    let present = goal.nodes();
    let absent = deployed.keys().filter(|slot| !present.contains(&slot.node));
    let by_priority = [
        absent.map(|slot| (slot.node, why_absent(slot.node, state))).collect(),
        goal.pressure.memory_bytes.keys().map(|&node| (node, Cause::MemoryPressure)).collect(),
        goal.pressure.busy.iter().map(|&node| (node, Cause::Busy)).collect(),
    ];
    first_of(by_priority).unwrap_or(Reason::Mesh(Cause::Budget))
}

/// The first of `causes` that names any node.
pub(super) fn first_of<const N: usize>(causes: [BTreeMap<NodeId, Cause>; N]) -> Option<Reason> {
    causes.into_iter().find(|nodes| !nodes.is_empty()).map(Reason::Nodes)
}

pub(super) fn why_absent(node: NodeId, state: &MeshState) -> Cause {
    if state.members.get(&node).is_none_or(|member| member.leaving) { Cause::Left } else { Cause::Down }
}
