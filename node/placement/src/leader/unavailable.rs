//! Decides how long the mesh waits for unavailable members, and restores coverage meanwhile.
//!
//! Most members that go down return soon, after a process restart or a brief link failure. Replanning without one makes
//! the others fetch, slice and load its weights, at lower precision if memory is short, and its return costs as much
//! again. So a mesh waits first, and if it does not serve, deploys a [takeover](super::interim) meanwhile. Restoring
//! coverage moves no placed replica and changes no precision: an expert without a live replica gets another only if it
//! fits at its current precision.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{Assignment, ExpertId, NodeId, Placement, Precision};

use crate::budget::layers::LayerSizes;
use crate::budget::{ExpertSizes, Offer};
use crate::cost::speed::Speeds;
use crate::experts::planner::exchange_bytes;
use crate::facts::inputs::{ModelFacts, PlanFacts};
use crate::facts::since::{COVER_AFTER, REPLACE_AFTER, Since};
use crate::plan::Candidate;
use crate::usage::popularity::Popularity;

/// Members that are down or otherwise unusable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unavailable {
    /// Members that are expected back.
    pub waited_for: BTreeSet<NodeId>,
    /// Members that are no longer waited for.
    pub gone: BTreeSet<NodeId>,
    /// The awaited members in whose place nothing is downloaded. They have announced their shutdown, and either nobody
    /// waits, or they have been away for less time than a transfer of their parts would take.
    pub restarting: BTreeSet<NodeId>,
}

impl Unavailable {
    /// The union of both sets.
    pub fn all(&self) -> BTreeSet<NodeId> {
        self.waited_for.union(&self.gone).copied().collect()
    }
}

impl Since {
    /// Classifies down members by downtime as awaited or given up. Members that have only just gone down are in neither
    /// set. Only a member for which `holds` is true is awaited.
    pub(crate) fn unavailable_if(&self, holds: impl Fn(&NodeId) -> bool, now: Instant) -> Unavailable {
        let down = self.longer_than(COVER_AFTER, now);
        let mut gone = self.longer_than(REPLACE_AFTER, now);
        let (waited_for, others) = down.difference(&gone).copied().partition::<BTreeSet<_>, _>(holds);
        gone.extend(others);
        Unavailable { waited_for, gone, restarting: BTreeSet::new() }
    }
}

/// The outages of a model's members. Both the leader and each node's choice of trunk follow them.
#[derive(Debug, Default)]
pub struct Absences {
    /// Excludes the members that are listed as down only because they run another release.
    down_since: Since,
    /// The down members that have had a part during their outage, and the time that a transfer of it would take.
    transfers: BTreeMap<NodeId, Duration>,
}

impl Absences {
    /// Advances the timers, and returns the members that plans wait for and those that they exclude.
    pub fn observe(&mut self, facts: &PlanFacts, now: Instant) -> Unavailable {
        let down = &facts.down() - &facts.incompatible;
        self.track(facts, &down, now);
        let without_share = facts.without_share();
        // A takeover of its part does not end the wait for a member.
        let is_expected = |node: &NodeId| {
            !without_share.contains(node) && (has_part(facts, *node) || self.transfers.contains_key(node))
        };
        let mut unavailable = self.down_since.unavailable_if(is_expected, now);
        // An announced shutdown is no false alarm.
        for &node in facts.stopped.intersection(&down) {
            let transfer = self.transfers.get(&node).copied().unwrap_or_default();
            let is_recent = !self.down_since.longer_than(transfer, now).contains(&node);
            if !is_expected(&node) {
                unavailable.gone.insert(node);
            } else if is_recent || !unavailable.gone.contains(&node) {
                unavailable.gone.remove(&node);
                unavailable.waited_for.insert(node);
                unavailable.restarting.extend((is_recent || !facts.has_requests()).then_some(node));
            }
        }
        let (outdated, idle): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            facts.incompatible.iter().copied().partition(is_expected);
        unavailable.waited_for.extend(outdated);
        unavailable.gone.extend(idle);
        unavailable
    }

    fn track(&mut self, facts: &PlanFacts, down: &BTreeSet<NodeId>, now: Instant) {
        self.down_since.update(down, now);
        self.transfers.retain(|node, _| down.contains(node));
        let Some((_, model)) = facts.served() else { return };
        for &node in down.iter().filter(|node| has_part(facts, **node)) {
            self.transfers.entry(node).or_insert_with(|| transfer_time(facts, model, node));
        }
    }
}

/// Whether the deployed layout relies on `node`.
fn has_part(facts: &PlanFacts, node: NodeId) -> bool {
    let Some(placed) = facts.state.placement() else { return false };
    let deployment = facts.state.deployment(placed.model);
    let down = facts.down();
    // If every node that has loaded layers is down, replacement stages have no other source of weights.
    let is_last_source = deployment.has_loaded(placed, node)
        && deployment.loaded(placed, u16::MAX).all(|(slot, _)| down.contains(&slot.node));
    placed.of(node).next().is_some() || deployment.stages_of(node).next().is_some() || is_last_source
}

/// The time that another member would need to download the part of `node`. Zero if no plan makes any download.
fn transfer_time(facts: &PlanFacts, model: &ModelFacts, node: NodeId) -> Duration {
    if facts.live_disks(model).need_no_download(hosts(facts).into_iter()) {
        return Duration::ZERO;
    }
    let sizes = &model.sizes;
    let placed = facts.state.placement_of(model.id).into_iter().flat_map(|placed| placed.of(node));
    let expert_bytes: u64 = placed.map(|(expert, replica)| sizes.expert_bytes(expert, replica.precision)).sum();
    let layers = LayerSizes::new(sizes);
    let mut stages = facts.explicit_stages(model, &facts.state.deployment(model.id).stages);
    stages.retain(|slot, stage| slot.node == node && usize::from(stage.layers.end) <= layers.count());
    let ranges = stages.values().map(|it| (usize::from(it.layers.start)..usize::from(it.layers.end), it.trunk));
    let trunk_bytes: u64 = ranges.map(|(range, trunk)| layers.stored_bytes(&range, trunk)).sum();
    let bytes_s = Speeds::measured([], &facts.reports).fetch_bytes_s(node, &Vec::from_iter(facts.up()));
    Duration::try_from_secs_f64((expert_bytes + trunk_bytes) as f64 / bytes_s).unwrap_or(REPLACE_AFTER)
}

/// The offers of the live members that may hold a part, as far as they have made them.
fn hosts(facts: &PlanFacts) -> Vec<Option<&Offer>> {
    let excluded = &facts.down() | &facts.without_share();
    let members = facts.state.members.iter().filter(|(node, member)| !member.leaving && !excluded.contains(node));
    members.map(|(node, _)| facts.offer(*node)).filter(|offer| offer.is_none_or(|offer| !offer.store_only)).collect()
}

/// The current placement, plus a replica of each expert whose holders are all `unavailable`. Popular experts come
/// first, and each is added only if it fits a candidate at its current precision.
pub fn restore_coverage(
    placed: &Placement,
    candidates: &[Candidate],
    unavailable: &BTreeSet<NodeId>,
    experts: &ExpertSizes,
    popularity: &Popularity,
) -> Assignment {
    let held = |nodes: &BTreeMap<NodeId, coel_store::Replica>| {
        nodes.iter().map(|(&node, replica)| (node, replica.precision)).collect::<BTreeMap<_, _>>()
    };
    let mut covered: Assignment = placed.replicas.iter().map(|(&expert, nodes)| (expert, held(nodes))).collect();
    let mut rooms: BTreeMap<_, _> =
        candidates.iter().map(|c| (c.node, ExpertCapacity::of(c, placed, experts))).collect();
    let uncovered = covered.iter().filter(|(_, nodes)| nodes.keys().all(|node| unavailable.contains(node)));
    for expert in popularity.ranked(uncovered.map(|(&expert, _)| expert).collect::<Vec<_>>()) {
        let nodes = covered.entry(expert).or_default();
        let Some(precision) = nodes.values().copied().max() else { continue };
        let Some(bytes) = experts.get(&expert).and_then(|choices| choices.bytes(precision)) else { continue };
        let fitting = candidates.iter().filter(|c| c.accepts.has(precision) && rooms[&c.node].free_bytes >= bytes);
        let Some(emptiest) = fitting.max_by_key(|c| (rooms[&c.node].share(), Reverse(c.node))) else { continue };
        if let Some(room) = rooms.get_mut(&emptiest.node) {
            room.free_bytes -= bytes;
            nodes.insert(emptiest.node, precision);
        }
    }
    covered
}

/// A node's free and total capacity for experts.
struct ExpertCapacity {
    free_bytes: u64,
    total_bytes: u64,
}

impl ExpertCapacity {
    fn of(candidate: &Candidate, placed: &Placement, experts: &ExpertSizes) -> Self {
        let size = |expert: ExpertId, precision| {
            experts.get(&expert).and_then(|choices| choices.bytes(precision)).unwrap_or(0)
        };
        // A replica whose precision is changing counts at the higher of the two.
        let given = placed.of(candidate.node).map(|(expert, replica)| {
            size(expert, replica.ready.map_or(replica.precision, |ready| ready.max(replica.precision)))
        });
        let used: u64 = given.sum();
        let pages = used > candidate.expert_bytes_max;
        // With mixed precision, keep headroom for an exchange, during which one expert is held twice.
        let mixed = placed.replicas.values().flat_map(BTreeMap::values).any(|r| r.precision != Precision::Exact);
        let exchange = if mixed { exchange_bytes(experts) } else { 0 };
        let total_bytes = if pages { candidate.page_bytes_max } else { candidate.expert_bytes_max };
        Self { free_bytes: total_bytes.saturating_sub(used + exchange), total_bytes }
    }

    /// The free fraction, in millionths.
    fn share(&self) -> u128 {
        u128::from(self.free_bytes) * 1_000_000 / u128::from(self.total_bytes.max(1))
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Bounds, Epoch, ModelId, Replica};

    use super::*;
    use crate::budget::SizeByPrecision;
    use crate::{Current, ExpectedLoss, plan};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn set(nodes: &[NodeId]) -> BTreeSet<NodeId> {
        nodes.iter().copied().collect()
    }

    fn at(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    /// Six experts of 16 bytes, 9 at Q8 and 5 at Q4.
    fn experts() -> ExpertSizes {
        (0..6).map(|index| (ExpertId::new(0, index), SizeByPrecision::new([Some(5), Some(9), Some(16)]))).collect()
    }

    fn candidate(node: NodeId, expert_bytes_max: u64) -> Candidate {
        Candidate { node, expert_bytes_max, page_bytes_max: 0, accepts: Bounds::AUTO }
    }

    fn loss() -> ExpectedLoss {
        ExpectedLoss::new(Popularity::new(vec![vec![6, 5, 4, 3, 2, 1]]), Vec::new())
    }

    /// The planned placement, with all replicas ready.
    fn placed(candidates: &[Candidate]) -> Placement {
        let planned = plan(&experts(), candidates, &Current::new(), &loss()).unwrap();
        let served = |(expert, nodes): (_, BTreeMap<_, _>)| {
            let ready = |(node, precision)| (node, Replica { precision, ready: Some(precision) });
            (expert, nodes.into_iter().map(ready).collect())
        };
        let replicas = planned.replicas.into_iter().map(served).collect();
        Placement { epoch: Epoch(1), model: ModelId([1; 32]), replicas, trunk_ready: BTreeSet::new() }
    }

    fn precisions(assignment: &Assignment) -> BTreeSet<Precision> {
        assignment.values().flat_map(BTreeMap::values).copied().collect()
    }

    fn holds_in(placement: &Placement) -> impl Fn(&NodeId) -> bool {
        |node| placement.of(*node).next().is_some()
    }

    /// The placement at `now`, computed as the leader does.
    fn step(down: &Since, placement: &Placement, candidates: &[Candidate], now: Instant) -> Assignment {
        let Unavailable { waited_for, gone, .. } = down.unavailable_if(holds_in(placement), now);
        let away: BTreeSet<_> = waited_for.union(&gone).copied().collect();
        let there: Vec<_> = candidates.iter().filter(|c| !away.contains(&c.node)).cloned().collect();
        if waited_for.is_empty() {
            return plan(&experts(), &there, &placement.replicas, &loss()).unwrap().replicas;
        }
        restore_coverage(placement, &there, &away, &experts(), loss().popularity())
    }

    #[test]
    fn downtime_restarts_when_a_node_returns() {
        let (mut down, start) = (Since::default(), Instant::now());
        down.update(&set(&[A]), start);
        down.update(&set(&[A, B]), at(start, 3));
        assert_eq!(down.longer_than(Duration::from_secs(3), at(start, 4)), set(&[A]));
        down.update(&set(&[B]), at(start, 5));
        down.update(&set(&[A, B]), at(start, 6));
        assert_eq!(down.longer_than(Duration::from_secs(3), at(start, 7)), set(&[B]), "node 1 was back in between");
    }

    #[test]
    fn a_down_host_is_awaited_until_the_timeout() {
        let (mut down, start) = (Since::default(), Instant::now());
        let placement = placed(&[candidate(A, 48), candidate(B, 48)]);
        down.update(&set(&[B, C]), start);
        let away = |seconds| down.unavailable_if(holds_in(&placement), at(start, seconds));
        assert_eq!(away(1), Unavailable::default());
        assert_eq!(away(2), Unavailable { waited_for: set(&[B]), gone: set(&[C]), ..Unavailable::default() });
        assert_eq!(away(29), away(2));
        assert_eq!(away(30), Unavailable { gone: set(&[B, C]), ..Unavailable::default() });
        assert_eq!(down.unavailable_if(|_| false, at(start, 2)), away(30));
    }

    #[test]
    fn short_absence_does_not_lower_precision() {
        let candidates = [candidate(A, 40), candidate(B, 40), candidate(C, 40)];
        let placement = placed(&candidates);
        let before: Assignment = step(&Since::default(), &placement, &candidates, Instant::now());
        assert_eq!(precisions(&before), BTreeSet::from([Precision::Exact]));
        let (mut down, start) = (Since::default(), Instant::now());
        down.update(&set(&[C]), start);
        for seconds in 2..30 {
            assert_eq!(step(&down, &placement, &candidates, at(start, seconds)), before, "after {seconds} s");
        }
        let without = step(&down, &placement, &candidates, at(start, 30));
        assert!(precisions(&without).len() > 1 && without.values().all(|nodes| !nodes.contains_key(&C)), "{without:?}");
        // The node returns, and the placement is unchanged.
        down.update(&set(&[]), at(start, 20));
        assert_eq!(step(&down, &placement, &candidates, at(start, 40)), before);
    }

    #[test]
    fn coverage_is_restored_at_the_same_precision_if_it_fits() {
        // C holds the two least popular experts alone; A has room for one more, and B for none.
        let exact = |nodes: &[NodeId]| -> BTreeMap<_, _> {
            let replica = Replica { precision: Precision::Exact, ready: Some(Precision::Exact) };
            nodes.iter().map(|&node| (node, replica)).collect()
        };
        let on = [&[A, C][..], &[B], &[A], &[B], &[C], &[C]];
        let replicas = (0..6).map(|index| (ExpertId::new(0, index), exact(on[usize::from(index)]))).collect();
        let placement = Placement { epoch: Epoch(1), model: ModelId([1; 32]), replicas, trunk_ready: BTreeSet::new() };
        let there = [candidate(A, 50), candidate(B, 32)];
        let covered = restore_coverage(&placement, &there, &set(&[C]), &experts(), loss().popularity());
        let as_it_was = placement.replicas.iter().all(|(expert, nodes)| {
            nodes.iter().all(|(node, replica)| covered[expert].get(node) == Some(&replica.precision))
        });
        assert!(as_it_was, "{covered:?}");
        let nodes = |index| covered[&ExpertId::new(0, index)].keys().copied().collect::<BTreeSet<_>>();
        assert_eq!((nodes(4), nodes(5)), (set(&[A, C]), set(&[C])), "the more popular one");
        assert_eq!(nodes(0), set(&[A, C]), "it is served");
        // A node that accepts slices only takes none of them.
        let q8 = Candidate { accepts: Bounds::only(Precision::Q8), ..candidate(A, 500) };
        let covered = restore_coverage(&placement, &[q8], &set(&[C]), &experts(), loss().popularity());
        assert!(covered[&ExpertId::new(0, 4)].keys().eq([&C]));
    }
}
