//! Moves from the current placement to a planned one in steps that never drop an expert's last live replica.
//!
//! Invariants: an expert that is served now stays served until another replica is ready, and no intermediate step
//! exceeds a node's budget. When a replica becomes ready, replanning yields the next step.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::{Assignment, ExpertId, NodeId, Placement, Precision, Replica};

use crate::budget::ExpertSizes;
use crate::plan::{Candidate, Plan};

/// On a deadlocked node, `1 / DISPLACE_ONE_IN` of the waiting replicas displace a spare replica in each step.
const DISPLACE_ONE_IN: usize = 4;

/// The part of `plan` that may be proposed now.
///
/// An expert stays on its current node, at its current precision, until one of its planned nodes serves it. Until then
/// it also stays on any node in `leaving`, ready or not, so that the placement still names the last holder of an expert
/// after that holder has died. If this exceeds a node's budget, the node's growth is deferred: upgrades first, then new
/// replicas. If full nodes then deadlock, some temporarily drop replicas that other nodes also serve.
pub fn next_safe_step(
    mut plan: Plan,
    placed: &Placement,
    candidates: &[Candidate],
    leaving: &BTreeSet<NodeId>,
    experts: &ExpertSizes,
) -> Plan {
    let aim = plan.clone();
    let budget = |candidate: &Candidate| (candidate.node, Budget::of(candidate, &plan, placed, experts));
    let budgets: BTreeMap<_, _> = candidates.iter().map(budget).collect();
    let kept = keep_serving_replicas(&mut plan, placed, &budgets, leaving);
    let waiting = defer_growth(&mut plan, placed, experts, &budgets, kept);
    // A transfer in progress may unblock the next step by itself.
    let mut held = placed.replicas.values().flatten().filter(|(node, _)| budgets.contains_key(node));
    let is_at_rest = held.all(|(_, replica)| replica.is_settled());
    // Displace only under uniform precision. With mixed precision, dropping replicas would change the next plan.
    let may_displace = is_at_rest && aim.uniform_precision().is_some();
    // The step falls short of the aim, and yet changes nothing.
    let is_deadlocked = || plan.replicas != aim.replicas && is_assigned(placed, &plan.replicas);
    if may_displace && is_deadlocked() {
        for (node, waiting) in waiting {
            displace_spares(&mut plan, &aim, placed, experts, node, &waiting);
        }
    }
    plan
}

/// Adds to `plan` the best live replica of each expert that none of its planned nodes serves yet, and the expert's
/// replicas on `leaving` nodes. Returns the experts that each live node keeps for that reason.
fn keep_serving_replicas(
    plan: &mut Plan,
    placed: &Placement,
    budgets: &BTreeMap<NodeId, Budget>,
    leaving: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, BTreeSet<ExpertId>> {
    let mut kept = BTreeMap::<NodeId, BTreeSet<ExpertId>>::new();
    for (expert, held) in &placed.replicas {
        let wanted = plan.replicas.entry(*expert).or_default();
        let ready = |node: &NodeId| held.get(node).and_then(serves);
        if wanted.keys().any(|node| ready(node).is_some()) {
            continue;
        }
        let going = held.iter().filter(|(node, _)| leaving.contains(node));
        wanted.extend(going.map(|(&node, replica)| (node, replica.ready.unwrap_or(replica.precision))));
        let serving = held.keys().filter(|node| budgets.contains_key(node));
        let serving = serving.filter_map(|node| Some((ready(node)?, Reverse(*node))));
        if let Some((precision, Reverse(node))) = serving.max() {
            wanted.insert(node, precision);
            kept.entry(node).or_default().insert(*expert);
        }
    }
    kept
}

/// Removes growth from `plan` until each node's `kept` experts fit its budget. Returns the new replicas that must wait.
fn defer_growth(
    plan: &mut Plan,
    placed: &Placement,
    experts: &ExpertSizes,
    budgets: &BTreeMap<NodeId, Budget>,
    kept: BTreeMap<NodeId, BTreeSet<ExpertId>>,
) -> BTreeMap<NodeId, Vec<Growth>> {
    let mut waiting = BTreeMap::<NodeId, Vec<Growth>>::new();
    for (node, kept) in kept {
        let mut used = plan.bytes_on(experts, node);
        let budget = &budgets[&node];
        for growth in Growth::of(plan, placed, experts, node, &kept) {
            let limit = if growth.now.is_some() { budget.upgrades_bytes_max } else { budget.bytes_max };
            if used <= limit {
                continue;
            }
            used = used.saturating_sub(growth.bytes);
            let replicas = plan.replicas.entry(growth.expert).or_default();
            if let Some(now) = growth.now {
                replicas.insert(node, now);
            } else {
                waiting.entry(node).or_default().push(growth);
                replicas.remove(&node);
            }
        }
    }
    waiting
}

/// Breaks a deadlock: some of the replicas `waiting` for memory on `node` displace replicas of experts that another
/// node serves and will keep.
fn displace_spares(
    plan: &mut Plan,
    aim: &Plan,
    placed: &Placement,
    experts: &ExpertSizes,
    node: NodeId,
    waiting: &[Growth],
) {
    let bytes = |expert: &ExpertId, precision| experts.get(expert).and_then(|sizes| sizes.bytes(precision));
    let is_ready = |expert: &ExpertId, node: &NodeId| {
        placed.replicas.get(expert).and_then(|held| held.get(node)).is_some_and(|replica| replica.ready.is_some())
    };
    let is_spare = |expert: &ExpertId, nodes: &BTreeMap<NodeId, Precision>| {
        let is_served_elsewhere = nodes.keys().any(|other| *other != node && is_ready(expert, other));
        is_ready(expert, &node) && is_served_elsewhere && aim.replicas.get(expert) == Some(nodes)
    };
    let spares = plan.replicas.iter().filter(|(expert, nodes)| nodes.contains_key(&node) && is_spare(expert, nodes));
    let mut spares = spares.map(|(expert, _)| *expert).collect::<Vec<_>>().into_iter();
    // `waiting` is in the order of deferral, so the most urgent replicas are last.
    for growth in waiting.iter().rev().take(waiting.len().div_ceil(DISPLACE_ONE_IN)) {
        let fits = |spare: &ExpertId| bytes(spare, plan.replicas[spare][&node]) >= Some(growth.bytes);
        let Some(spare) = spares.find(fits) else { return };
        plan.replicas.entry(spare).or_default().remove(&node);
        plan.replicas.entry(growth.expert).or_default().insert(node, growth.wanted);
    }
}

/// Whether the placement has exactly these replicas at these precisions.
pub(crate) fn is_assigned(placed: &Placement, replicas: &Assignment) -> bool {
    replicas.iter().all(|(expert, nodes)| {
        let now = placed.replicas.get(expert).into_iter().flatten().map(|(node, r)| (*node, r.precision));
        now.eq(nodes.iter().map(|(node, precision)| (*node, *precision)))
    })
}

/// The precision that a replica can be relied on for. One being downgraded counts at its target, since the freed memory
/// may be reassigned.
fn serves(replica: &Replica) -> Option<Precision> {
    replica.ready.map(|ready| ready.min(replica.precision))
}

/// A node's byte limits during intermediate steps.
struct Budget {
    /// The overall limit: its disk if it pages before or after the change, and otherwise its memory.
    bytes_max: u64,
    /// The limit for upgrades. If the plan fits in the node's memory, upgrades wait until the node has stopped paging.
    upgrades_bytes_max: u64,
}

impl Budget {
    fn of(candidate: &Candidate, plan: &Plan, placed: &Placement, experts: &ExpertSizes) -> Self {
        let memory = candidate.expert_bytes_max;
        let pages = plan.bytes_on(experts, candidate.node) > memory;
        let held = placed.of(candidate.node).filter_map(|(expert, it)| experts.get(&expert)?.bytes(it.precision));
        let bytes_max = if pages || held.sum::<u64>() > memory { memory.max(candidate.page_bytes_max) } else { memory };
        Self { bytes_max, upgrades_bytes_max: if pages { bytes_max } else { memory } }
    }
}

/// A new replica or an upgrade that the plan adds to a node. The derived order is the order of deferral.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Growth {
    kind: GrowthKind,
    /// The replica is already assigned to the node.
    is_coming: bool,
    expert: ExpertId,
    /// The precision at which the node serves it now.
    now: Option<Precision>,
    wanted: Precision,
    bytes: u64,
}

/// The kinds of growth, in the order of deferral.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum GrowthKind {
    Upgrade,
    AdditionalReplica,
    SoleReplica,
}

impl Growth {
    fn of(
        plan: &Plan,
        placed: &Placement,
        experts: &ExpertSizes,
        node: NodeId,
        kept: &BTreeSet<ExpertId>,
    ) -> BTreeSet<Self> {
        let planned = plan.replicas.iter().filter(|(expert, _)| !kept.contains(expert));
        let planned = planned.filter_map(|(&expert, nodes)| Some((expert, *nodes.get(&node)?, nodes.len())));
        let growth = planned.filter_map(|(expert, wanted, replicas)| {
            let now = placed.replicas.get(&expert).and_then(|held| serves(held.get(&node)?));
            let size = |precision| experts.get(&expert).and_then(|choices| choices.bytes(precision)).unwrap_or(0);
            let bytes = size(wanted).saturating_sub(now.map_or(0, size));
            let kind = match now {
                Some(_) => GrowthKind::Upgrade,
                None if replicas > 1 => GrowthKind::AdditionalReplica,
                None => GrowthKind::SoleReplica,
            };
            let is_coming = placed.replicas.get(&expert).is_some_and(|held| held.contains_key(&node));
            (bytes > 0).then_some(Self { kind, is_coming, expert, now, wanted, bytes })
        });
        growth.collect()
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Bounds, Epoch, ModelId};

    use super::*;
    use crate::budget::SizeByPrecision;

    #[test]
    fn a_downgrading_replica_is_kept_at_its_target_precision() {
        let (expert, node) = (ExpertId::new(0, 0), NodeId(1));
        let experts = [(expert, SizeByPrecision::new([5, 9, 16].map(Some)))].into();
        let candidate = Candidate { node, expert_bytes_max: 9, page_bytes_max: 0, accepts: Bounds::AUTO };
        let replica = Replica { precision: Precision::Q4, ready: Some(Precision::Q8) };
        let replicas = [(expert, [(node, replica)].into())].into();
        let placed = Placement { epoch: Epoch(1), model: ModelId([0; 32]), replicas, trunk_ready: BTreeSet::new() };
        // The plan omits the expert, and no other node serves it.
        let step = next_safe_step(Plan::default(), &placed, &[candidate], &BTreeSet::new(), &experts);
        assert_eq!(step.replicas[&expert], [(node, Precision::Q4)].into());
    }
}
