//! The plan that the leader is rolling out, with its inputs and the cause of the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_store::{Cause, ExpertId, MeshState, ModelId, ModelSnapshot, Move, NodeId, Precision, Preference};

use super::causes::{Reason, holders};
use crate::budget::ExpertSizes;
use crate::budget::disk_rate::DiskRates;
use crate::cost::report::HomeReport;
use crate::plan::{Candidate, Plan};
use crate::search::shed::Loads;

/// The inputs of the full-budget plan, other than the homes' reports.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Goal {
    pub model: ModelId,
    pub experts: ExpertSizes,
    pub candidates: Vec<Candidate>,
    /// The nodes with complete copies.
    pub copies: BTreeSet<NodeId>,
    /// Popularity blended with live counts.
    pub routing: Option<Vec<Vec<u32>>>,
    pub settings: Settings,
    /// A ladder's rungs have stopped arriving from the cloud.
    pub is_stalled: bool,
    pub disks: DiskRates,
}

/// The mesh's placement settings.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Settings {
    pub preferred: BTreeMap<ExpertId, Precision>,
    pub preference: Preference,
    pub precisions: coel_store::Bounds,
    pub replicas: usize,
    pub is_replication_fixed: bool,
    pub context_floor: u32,
    pub frozen: Option<BTreeMap<ExpertId, Precision>>,
}

impl Settings {
    pub fn of(state: &ModelSnapshot) -> Self {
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

/// A plan being rolled out. It remains the target until its inputs change, because replanning halfway would start from
/// an intermediate state and move replicas that are being fetched.
#[derive(Debug)]
pub(super) struct Target {
    pub goal: Goal,
    pub reports: Arc<BTreeMap<NodeId, HomeReport>>,
    pub loads: Loads,
    /// The plan for the full budgets, to which the mesh returns when outside load ends.
    pub full: Plan,
    /// `full` after shedding for `loads`.
    pub plan: Plan,
    /// Outside load displaces replicas in this target, or did so when it was created.
    pub follows_load: bool,
    /// The change that is not in the log's records yet.
    pub unrecorded: Option<TargetChange>,
}

/// A change of target.
#[derive(Debug, Clone)]
pub(super) struct TargetChange {
    pub reason: Reason,
    pub from: Plan,
}

impl Target {
    /// The move records for this target; empty if the log already has them.
    pub fn moves(&self) -> Vec<Move> {
        self.unrecorded.as_ref().map(|change| change.reason.moves(&change.from, &self.plan)).unwrap_or_default()
    }

    /// The cause for replacing this target with one for these inputs.
    pub fn replaced_because(&self, goal: &Goal, loads: &Loads, state: &MeshState) -> Reason {
        if goal.model != self.goal.model {
            return Reason::Mesh(Cause::FirstPlacement);
        }
        let by_node = |goal: &Goal| -> BTreeMap<_, _> { goal.candidates.iter().map(|c| (c.node, c.clone())).collect() };
        let before = by_node(&self.goal);
        let after = by_node(goal);
        let absent =
            before.keys().filter(|node| !after.contains_key(node)).map(|&node| (node, why_absent(node, state)));
        let joined = after.keys().filter(|node| !before.contains_key(node)).map(|&node| (node, Cause::Joined));
        let members: BTreeMap<_, _> = absent.chain(joined).collect();
        let load: BTreeMap<_, _> =
            after.keys().filter_map(|&node| Some((node, self.load_change(node, loads)?))).collect();
        let resized = after.values().filter(|c| before.get(&c.node) != Some(c)).map(|c| (c.node, Cause::Budget));
        let resized: BTreeMap<_, _> = resized.collect();
        if !members.is_empty() {
            Reason::Nodes(members)
        } else if goal.settings != self.goal.settings {
            Reason::Mesh(Cause::Setting)
        } else if !load.is_empty() {
            Reason::Nodes(load)
        } else if !resized.is_empty() {
            Reason::Nodes(resized)
        } else if goal.routing != self.goal.routing {
            Reason::Mesh(Cause::Popularity)
        } else if goal.experts != self.goal.experts || goal.is_stalled != self.goal.is_stalled {
            Reason::Mesh(Cause::Budget)
        } else {
            Reason::Mesh(Cause::Traffic)
        }
    }

    fn load_change(&self, node: NodeId, loads: &Loads) -> Option<Cause> {
        let room = |loads: &Loads| loads.rooms.get(&node).copied().unwrap_or(u64::MAX);
        let before = room(&self.loads);
        let after = room(loads);
        let was_busy = self.loads.busy.contains(&node);
        let is_busy = loads.busy.contains(&node);
        if after < before {
            Some(Cause::MemoryPressure)
        } else if is_busy && !was_busy {
            Some(Cause::Busy)
        } else {
            (after > before || was_busy != is_busy).then_some(Cause::LoadEnded)
        }
    }
}

/// The likely reason for a change by a leader that has no earlier target to compare with.
pub(super) fn first_reason(goal: &Goal, loads: &Loads, placed: &Plan, full: &Plan, state: &MeshState) -> Reason {
    let holding = holders(&placed.replicas);
    if holding.is_empty() {
        return Reason::Mesh(Cause::FirstPlacement);
    }
    let present: BTreeSet<_> = goal.candidates.iter().map(|c| c.node).collect();
    let absent = holding.difference(&present).map(|&node| (node, why_absent(node, state)));
    let short = loads.rooms.iter().filter(|(node, room)| placed.bytes_on(&goal.experts, **node) > **room);
    let joined = &holders(&full.replicas) - &holding;
    // Assume that a node's budget has changed if its placed experts no longer fit, or if the plan gives it much more.
    let resized = goal.candidates.iter().filter(|candidate| {
        let before = placed.bytes_on(&goal.experts, candidate.node);
        let after = full.bytes_on(&goal.experts, candidate.node);
        before > after.max(candidate.expert_bytes_max) || after > before + before / 8
    });
    let by_priority: [BTreeMap<_, _>; 5] = [
        absent.collect(),
        short.map(|(&node, _)| (node, Cause::MemoryPressure)).collect(),
        loads.busy.iter().map(|&node| (node, Cause::Busy)).collect(),
        joined.into_iter().map(|node| (node, Cause::Joined)).collect(),
        resized.map(|candidate| (candidate.node, Cause::Budget)).collect(),
    ];
    by_priority.into_iter().find(|nodes| !nodes.is_empty()).map_or(Reason::Mesh(Cause::Traffic), Reason::Nodes)
}

pub(super) fn why_absent(node: NodeId, state: &MeshState) -> Cause {
    if state.members.get(&node).is_none_or(|member| member.leaving) { Cause::Left } else { Cause::Down }
}
