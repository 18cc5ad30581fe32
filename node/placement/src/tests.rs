//! Tests of the expert planner on small meshes. [`worlds`] checks the invariants over random ones.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{
    Assignment, Bounds, Epoch, ExpertId, Loss, ModelId, NodeId, Placement, Precision, Preference, Replica,
};
use proptest::prelude::*;

use super::*;
use crate::budget::ExpertSizes;
use crate::budget::SizeByPrecision;
use crate::experts::planner::Shortfall;
use crate::experts::safe_step::next_safe_step;
use crate::experts::{planner, table, upgrade};
use crate::search::outlook::PlannerInput;

mod best;
pub(crate) mod replicas;
pub(crate) mod state;
mod worlds;

/// An expert takes 16 bytes at exact precision, 9 at Q8 and 5 at Q4, in proportion to a BF16 one.
const EXACT: u64 = 16;

/// `count` consecutive seeds, starting at `COEL_SEED` or 0.
pub(crate) fn seeds(count: u64) -> std::ops::Range<u64> {
    let first = std::env::var("COEL_SEED").map_or(0, |seed| seed.parse().expect("COEL_SEED is a number"));
    first..first + count
}

fn choices(weight: u64) -> SizeByPrecision {
    SizeByPrecision::new([5, 9, EXACT].map(|bytes| Some(bytes * weight)))
}

fn experts(layers: u16, per_layer: u16) -> ExpertSizes {
    let ids = (0..layers).flat_map(|layer| (0..per_layer).map(move |index| ExpertId { layer, index }));
    ids.map(|expert| (expert, choices(1))).collect()
}

/// Nodes whose memory holds `budgets[i]` exact experts.
fn mesh(budgets: &[u64]) -> Vec<Candidate> {
    mesh_of(&budgets.iter().map(|&budget| (budget * EXACT, Bounds::AUTO)).collect::<Vec<_>>())
}

fn mesh_of(nodes: &[(u64, Bounds)]) -> Vec<Candidate> {
    let numbered = nodes.iter().zip(1..);
    let node = |(&(expert_bytes_max, accepts), id)| Candidate {
        node: NodeId(id),
        expert_bytes_max,
        page_bytes_max: 0,
        accepts,
    };
    numbered.map(node).collect()
}

/// Nodes with `(memory, disk)` in Q4 experts, plus the exchange headroom. A disk of 0 disables paging.
fn mesh_with_disks(nodes: &[(u64, u64)]) -> Vec<Candidate> {
    let mut mesh = mesh_of(&nodes.iter().map(|&(memory, _)| (memory * 5 + 9, Bounds::AUTO)).collect::<Vec<_>>());
    for (candidate, (_, disk)) in mesh.iter_mut().zip(nodes) {
        candidate.page_bytes_max = disk * 5;
    }
    mesh
}

/// Expected cache misses: the total popularity of the experts beyond each node's memory, less the exchange headroom.
fn misses(plan: &Plan, experts: &ExpertSizes, nodes: &[Candidate], loss: &ExpectedLoss) -> u64 {
    if plan.paged_bytes.is_empty() {
        return 0;
    }
    let popularity = |expert: &ExpertId| u64::from(loss.popularity().of(*expert));
    let mut missed: BTreeMap<ExpertId, u64> = BTreeMap::new();
    for candidate in nodes {
        let given = plan.replicas.iter().filter_map(|(e, nodes)| Some((*e, *nodes.get(&candidate.node)?)));
        let mut given: Vec<_> = given.collect();
        given.sort_by_key(|(expert, _)| (std::cmp::Reverse(popularity(expert)), *expert));
        let mut memory = candidate.expert_bytes_max.saturating_sub(9);
        for (expert, precision) in given {
            let bytes = experts[&expert].bytes(precision).unwrap();
            let fits = bytes <= memory;
            memory -= if fits { bytes } else { 0 };
            // Of two replicas, the resident one is called.
            let miss = if fits { 0 } else { popularity(&expert) };
            missed.entry(expert).and_modify(|missed| *missed = miss.min(*missed)).or_insert(miss);
        }
    }
    missed.values().sum()
}

fn rising(layers: u16, per_layer: u16) -> ExpectedLoss {
    let counts = (0..layers).map(|_| (0..u32::from(per_layer)).collect()).collect();
    ExpectedLoss::new(Popularity::new(counts), Vec::new())
}

/// The replicas of a plan, either all ready or all pending.
fn replicas_of(plan: &Plan, ready: bool) -> Current {
    let replica = |precision: Precision| Replica { precision, ready: ready.then_some(precision) };
    let each = plan.replicas.iter();
    each.map(|(&expert, nodes)| (expert, nodes.iter().map(|(&node, &p)| (node, replica(p))).collect())).collect()
}

fn held(plan: &Plan, node: u64) -> usize {
    plan.replicas.values().filter(|nodes| nodes.contains_key(&NodeId(node))).count()
}

/// The number of replicas at Q4, Q8 and exact.
fn counts(plan: &Plan) -> [usize; 3] {
    let all = || plan.replicas.values().flat_map(BTreeMap::values);
    Precision::ALL.map(|precision| all().filter(|p| **p == precision).count())
}

fn used(plan: &Plan, experts: &ExpertSizes, node: NodeId) -> u64 {
    let each = plan.replicas.iter().filter_map(|(expert, nodes)| experts[expert].bytes(*nodes.get(&node)?));
    each.sum()
}

#[test]
fn three_budgets_of_seventy_percent_hold_two_exact_replicas() {
    let plan = plan(&experts(6, 24), &mesh(&[100, 100, 100]), &Current::new(), &rising(6, 24)).unwrap();
    assert_eq!((plan.replicas.len(), counts(&plan)), (144, [0, 0, 288]));
    assert!(plan.replicas.values().all(|nodes| nodes.len() == 2));
    assert_eq!((held(&plan, 1), held(&plan, 2), held(&plan, 3)), (96, 96, 96));
}

#[test]
fn a_third_node_completes_the_mesh_without_a_single_move() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let two = plan(&experts, &mesh(&[100, 100]), &Current::new(), &loss).unwrap();
    let three = plan(&experts, &mesh(&[100, 100, 100]), &replicas_of(&two, true), &loss).unwrap();
    for (expert, nodes) in &two.replicas {
        assert!(nodes.iter().all(|(node, p)| three.replicas[expert].get(node) == Some(p)), "{expert} moved");
    }
    assert!(three.replicas.values().all(|nodes| nodes.len() == 2));
}

#[test]
fn half_budgets_cover_all_experts_and_replicate_the_hot_ones() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let plan = plan(&experts, &mesh(&[72, 72, 72]), &Current::new(), &loss).unwrap();
    assert!(plan.replicas.values().all(|nodes| !nodes.is_empty()));
    let hot = loss.popularity().hot(experts.keys().copied());
    assert!(!hot.is_empty());
    assert!(hot.iter().all(|expert| plan.replicas[expert].len() == 2));
    assert_eq!(counts(&plan), [0, 0, 216], "the plan is lossless");
}

#[test]
fn survivors_cover_a_failed_node() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let whole = plan(&experts, &mesh(&[100, 100, 100]), &Current::new(), &loss).unwrap();
    let repaired = plan(&experts, &mesh(&[100, 100]), &replicas_of(&whole, true), &loss).unwrap();
    assert_eq!((repaired.replicas.len(), counts(&repaired)), (144, [0, 0, 200]));
    // After a second failure the experts no longer fit at exact precision, but all are still served.
    let last = plan(&experts, &mesh(&[100]), &replicas_of(&repaired, true), &loss).unwrap();
    assert_eq!(held(&last, 1), 144);
    assert!(counts(&last)[1] > 0 && counts(&last)[2] > 0, "{:?}", counts(&last));
}

#[test]
fn a_shortfall_reports_the_missing_bytes() {
    let error = plan(&experts(6, 24), &mesh(&[10, 10, 10]), &Current::new(), &rising(6, 24)).unwrap_err();
    // Each node keeps 9 bytes of exchange headroom, and the other 151 hold 30 experts at Q4.
    assert_eq!((error.needed_bytes, error.missing_bytes), (144 * 5, (144 - 90) * 5));
    assert!(error.to_string().contains(&error.missing_bytes.to_string()), "{error}");
    let exact = mesh_of(&[(40 * EXACT, Bounds::only(Precision::Exact)); 3]);
    let error = plan(&experts(6, 24), &exact, &Current::new(), &rising(6, 24)).unwrap_err();
    assert_eq!(error.needed_bytes, 144 * EXACT, "the nodes accept only exact experts");
}

#[test]
fn experts_are_paged_only_if_memory_is_insufficient() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let enough = mesh_with_disks(&[(72, 200), (72, 200)]);
    let without = mesh_with_disks(&[(72, 0), (72, 0)]);
    let plan_of = |nodes: &[Candidate]| plan(&experts, nodes, &Current::new(), &loss);
    assert_eq!(plan_of(&enough), plan_of(&without));
    assert!(plan_of(&enough).unwrap().paged_bytes.is_empty());
    // One expert short: without a disk, planning fails and names the remedy.
    let error = plan_of(&mesh_with_disks(&[(72, 0), (71, 0)])).unwrap_err().to_string();
    assert!(error.contains("5 B is missing") && error.contains("--disk"), "{error}");
    let short = plan_of(&mesh_with_disks(&[(72, 200), (71, 0)])).unwrap();
    assert_eq!(counts(&short), [144, 0, 0], "one replica each, at the lowest precision");
    assert_eq!(short.paged_bytes, BTreeMap::new(), "the last expert fits the exchange headroom");
    assert_eq!((held(&short, 1), held(&short, 2)), (73, 71));
}

#[test]
fn hot_experts_stay_resident_and_cold_ones_are_paged_evenly() {
    let (experts, loss) = (experts(1, 100), rising(1, 100));
    // Memory for 60 of 100. The node without a disk gets only hot experts; the others page in proportion to their
    // memory.
    let nodes = mesh_with_disks(&[(10, 0), (20, 100), (30, 100)]);
    let cold = plan(&experts, &nodes, &Current::new(), &loss).unwrap();
    assert_eq!(counts(&cold), [100, 0, 0]);
    assert_eq!([1, 2, 3].map(|node| held(&cold, node)), [10, 36, 54]);
    let hot = |expert: &ExpertId| expert.index >= 40;
    assert!(cold.replicas.iter().all(|(expert, nodes)| !nodes.contains_key(&NodeId(1)) || hot(expert)));
    assert_eq!(misses(&cold, &experts, &nodes, &loss), (0..40).sum::<u64>(), "the coldest forty");
    // 16 and 24 experts beyond memory, less the exchange headroom.
    assert_eq!(cold.paged_bytes, BTreeMap::from([(NodeId(2), 16 * 5 - 9), (NodeId(3), 24 * 5 - 9)]));
    let again = plan(&experts, &nodes, &replicas_of(&cold, true), &loss).unwrap();
    assert_eq!(again, cold, "the plan is stable");
}

#[test]
fn joiners_share_paged_experts_until_paging_ends() {
    let (experts, loss) = (experts(1, 100), rising(1, 100));
    let alone = plan(&experts, &mesh_with_disks(&[(30, 100)]), &Current::new(), &loss).unwrap();
    assert_eq!(alone.paged_bytes[&NodeId(1)], 70 * 5 - 9);
    let two = mesh_with_disks(&[(30, 100), (30, 100)]);
    let joined = plan(&experts, &two, &replicas_of(&alone, true), &loss).unwrap();
    assert_eq!([1, 2].map(|node| held(&joined, node)), [50, 50]);
    let mut hottest = (70..100).map(|index| ExpertId::new(0, index));
    assert!(hottest.all(|e| joined.replicas[&e].contains_key(&NodeId(1))), "a resident expert has moved");
    assert_eq!(misses(&joined, &experts, &two, &loss), (0..40).sum::<u64>());
    // A third node without a disk ends paging, and the other two fetch nothing.
    let three = mesh_with_disks(&[(30, 100), (30, 100), (40, 0)]);
    let ended = plan(&experts, &three, &replicas_of(&joined, true), &loss).unwrap();
    assert!(ended.paged_bytes.is_empty());
    assert_eq!([1, 2, 3].map(|node| held(&ended, node)), [30, 30, 40]);
    for (expert, nodes) in &ended.replicas {
        let was = &joined.replicas[expert];
        assert!(nodes.keys().all(|node| *node == NodeId(3) || was.contains_key(node)), "{expert} moved");
    }
}

#[test]
fn a_survivor_pages_the_experts_of_a_failed_node() {
    let (experts, loss) = (experts(1, 100), rising(1, 100));
    let two = mesh_with_disks(&[(60, 100), (60, 0)]);
    let whole = plan(&experts, &two, &Current::new(), &loss).unwrap();
    assert!(whole.paged_bytes.is_empty());
    let repaired = plan(&experts, &two[..1], &replicas_of(&whole, true), &loss).unwrap();
    assert_eq!(held(&repaired, 1), 100);
    assert!(repaired.paged_bytes.contains_key(&NodeId(1)));
    // If the disk is too small as well, the plan is partial and reports the missing bytes.
    let error = plan(&experts, &mesh_with_disks(&[(60, 90)]), &replicas_of(&whole, true), &loss).unwrap_err();
    assert_eq!((error.missing_bytes, error.available_bytes), (10 * 5, 90 * 5));
    assert_eq!(held(&error.partial, 1), 90);
}

#[test]
fn spare_replicas_are_evicted_for_uncovered_experts() {
    let experts = experts(1, 4);
    let both = |precision| [1, 2].map(|node| (NodeId(node), Replica { precision, ready: Some(precision) }));
    let current = experts.keys().take(2).map(|&expert| (expert, both(Precision::Exact).into())).collect();
    let plan = plan(&experts, &mesh(&[2, 2]), &current, &rising(1, 4)).unwrap();
    assert!(plan.replicas.values().all(|nodes| nodes.len() == 1));
    assert_eq!(counts(&plan), [0, 0, 4]);
}

#[test]
fn nodes_hold_only_accepted_precisions() {
    let (experts, loss) = (experts(1, 4), rising(1, 4));
    let only = Bounds::only;
    // The exact node covers everything, and the other one holds spares at Q8.
    let nodes = mesh_of(&[(4 * EXACT, Bounds::AUTO), (4 * EXACT, only(Precision::Q8))]);
    let both = plan(&experts, &nodes, &Current::new(), &loss).unwrap();
    assert_eq!(counts(&both), [0, 4, 4]);
    assert!(both.replicas.values().all(|nodes| nodes[&NodeId(1)] == Precision::Exact));
    // A mesh capped at Q8 holds two Q8 replicas, although exact ones would fit.
    let nodes = mesh_of(&[(8 * EXACT, "..q8".parse().unwrap()), (8 * EXACT, "..q8".parse().unwrap())]);
    assert_eq!(counts(&plan(&experts, &nodes, &Current::new(), &loss).unwrap()), [0, 8, 0]);
    let exact_only = BTreeMap::from([(ExpertId::new(0, 0), SizeByPrecision::new([None, None, Some(16)]))]);
    assert!(plan(&exact_only, &mesh_of(&[(99, only(Precision::Q4))]), &Current::new(), &loss).is_err());
    assert!(plan(&exact_only, &mesh_of(&[(99, "q8..".parse().unwrap())]), &Current::new(), &loss).is_ok());
}

#[test]
fn an_upgrade_keeps_every_expert_where_it_is() {
    let (experts, loss) = (experts(2, 8), rising(2, 8));
    let accept = |bounds: &str| mesh_of(&[(8 * EXACT, bounds.parse().unwrap()), (8 * EXACT, bounds.parse().unwrap())]);
    let low = plan(&experts, &accept("q4"), &Current::new(), &loss).unwrap();
    assert_eq!(counts(&low), [32, 0, 0]);
    let raised = plan(&experts, &accept("q8"), &replicas_of(&low, true), &loss).unwrap();
    let places = |plan: &Plan| {
        let each = plan.replicas.iter();
        each.map(|(expert, nodes)| (*expert, nodes.keys().copied().collect::<BTreeSet<_>>())).collect::<Vec<_>>()
    };
    // At Q8, two replicas of each no longer fit, but no expert moves to a new node.
    for ((_, before), (expert, after)) in places(&low).iter().zip(places(&raised)) {
        assert!(after.is_subset(before) && !after.is_empty(), "{expert} moved");
    }
    assert_eq!((counts(&raised)[0], counts(&raised)[2]), (0, 0));
}

#[test]
fn a_joiner_takes_over_experts_to_raise_their_precision() {
    let (experts, loss) = (experts(1, 16), rising(1, 16));
    let alone = plan(&experts, &mesh(&[7]), &Current::new(), &loss).unwrap();
    let joined = plan(&experts, &mesh(&[7, 8]), &replicas_of(&alone, true), &loss).unwrap();
    assert!(loss.of_plan(&joined) < loss.of_plan(&alone) / 4.0);
    assert!(held(&joined, 1) < 16 && held(&joined, 2) > 0);
    let again = plan(&experts, &mesh(&[7, 8]), &replicas_of(&joined, true), &loss).unwrap();
    assert_eq!(again, joined, "the plan is stable");
}

#[test]
fn join_order_barely_affects_loss() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    // Memory for 0.55 and 0.5 of the exact experts, then other proportions, then a third node.
    for budgets in [&[80, 72][..], &[72, 80], &[60, 30], &[50, 90], &[60, 40, 30]] {
        let nodes = mesh(budgets);
        let at_once = loss.of_plan(&plan(&experts, &nodes, &Current::new(), &loss).unwrap());
        let mut current = Current::new();
        for count in 1..=nodes.len() {
            let arrived = plan(&experts, &nodes[..count], &current, &loss).unwrap();
            let again = plan(&experts, &nodes[..count], &replicas_of(&arrived, true), &loss).unwrap();
            assert_eq!(again, arrived, "{budgets:?}: the plan is stable");
            current = replicas_of(&arrived, true);
            let loss = loss.of_plan(&arrived);
            assert!(count < nodes.len() || loss <= at_once * 1.1, "{budgets:?}: {loss} and not {at_once}");
        }
    }
}

/// Popularity falls steeply. The most popular experts are robust to quantization, and some rare ones are sensitive.
fn skewed() -> (ExpertSizes, ExpectedLoss, ExpectedLoss) {
    let experts = experts(1, 32);
    let counts: Vec<u32> = (0..32).map(|index| 4000 / (index + 1)).collect();
    let q4 = |index: u16| if index.is_multiple_of(5) { 0.002 } else { 0.0002 * f32::from(index + 1) };
    let losses = (0..32).map(|index| Loss { q4: q4(index), q8: q4(index) / 200.0 }).collect();
    let measured = ExpectedLoss::new(Popularity::new(vec![counts.clone()]), vec![losses]);
    (experts, measured, ExpectedLoss::new(Popularity::new(vec![counts]), Vec::new()))
}

#[test]
fn mixed_precision_beats_uniform_and_popularity_alone_at_equal_bytes() {
    let (experts, loss, popularity_alone) = skewed();
    let uniform = |precision: Precision| -> f64 { experts.keys().map(|&expert| loss.of(expert, precision)).sum() };
    // Besides the exchange headroom, the budget is 6 bytes per expert, where the best uniform precision is Q4, and then
    // 11, where it is Q8.
    for (budget, uniform_at) in [(32 * 6 + 9, Precision::Q4), (32 * 11 + 9, Precision::Q8)] {
        let node = mesh_of(&[(budget, Bounds::AUTO)]);
        let mixed = plan(&experts, &node, &Current::new(), &loss).unwrap();
        let popular = plan(&experts, &node, &Current::new(), &popularity_alone).unwrap();
        let [mixed, popular] = [mixed, popular].map(|plan| loss.of_plan(&plan));
        assert!(mixed < popular && mixed < uniform(uniform_at), "{budget}: {mixed} {popular}");
    }
}

fn evidence(experts: &ExpertSizes, loss: &ExpectedLoss) -> Evidence {
    let (popularity, speeds) = (loss.popularity().clone(), Speeds::default());
    let assumed = Traffic::assumed(&popularity, experts.keys().copied(), 4);
    Evidence { popularity, traffic: BTreeMap::new(), load: Load::default(), assumed, speeds }
}

/// The plan for these nodes, optimized by `arrange`.
fn arranged(experts: &ExpertSizes, nodes: &[Candidate], current: &Current, loss: &ExpectedLoss) -> Plan {
    let plan = plan(experts, nodes, current, loss).unwrap();
    arrange(plan, experts, nodes, current, &evidence(experts, loss))
}

/// The number of layers of which a node holds every expert.
fn whole_layers(plan: &Plan, node: u64) -> usize {
    let mut layers = BTreeMap::<u16, bool>::new();
    for (expert, nodes) in &plan.replicas {
        *layers.entry(expert.layer).or_insert(true) &= nodes.contains_key(&NodeId(node));
    }
    layers.values().filter(|whole| **whole).count()
}

#[test]
fn homes_keep_whole_layers_and_every_expert_is_held_twice() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let nodes = mesh(&[100, 100, 100]);
    let plan = arranged(&experts, &nodes, &Current::new(), &loss);
    assert!(plan.replicas.values().all(|nodes| nodes.len() >= 2));
    assert!([1, 2, 3].iter().all(|node| whole_layers(&plan, *node) >= 3), "{plan:?}");
    // The plan is stable, and adding the nodes one by one also gives whole layers.
    assert_eq!(arranged(&experts, &nodes, &replicas_of(&plan, true), &loss), plan);
    let mut current = Current::new();
    for count in 2..=3 {
        current = replicas_of(&arranged(&experts, &nodes[..count], &current, &loss), true);
    }
    assert!(
        [1, 2, 3].iter().all(|node| whole_layers(&Plan { replicas: wanted(&current), ..Plan::default() }, *node) >= 3)
    );
}

fn wanted(current: &Current) -> Assignment {
    let nodes =
        |nodes: &BTreeMap<NodeId, Replica>| nodes.iter().map(|(node, replica)| (*node, replica.precision)).collect();
    current.iter().map(|(expert, held)| (*expert, nodes(held))).collect()
}

#[test]
fn every_home_with_enough_memory_holds_the_whole_model() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let two = arranged(&experts, &mesh(&[200, 150]), &Current::new(), &loss);
    assert_eq!([1, 2].map(|node| held(&two, node)), [144; 2]);
    // Every expert has two replicas, and a third node joins.
    let three = arranged(&experts, &mesh(&[200, 150, 144]), &replicas_of(&two, true), &loss);
    assert_eq!([1, 2, 3].map(|node| held(&three, node)), [144; 3]);
}

#[test]
fn free_memory_is_filled_under_a_precision_cap_too() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let q4 = (60 * EXACT, Bounds::only(Precision::Q4));
    let plan = arranged(&experts, &mesh_of(&[q4; 4]), &Current::new(), &loss);
    assert_eq!(([1, 2, 3, 4].map(|node| held(&plan, node)), counts(&plan)), ([144; 4], [4 * 144, 0, 0]));
}

#[test]
fn a_home_keeps_the_experts_that_its_tokens_select() {
    // In each layer one home needs the first half of the experts, and the other one the second.
    let (experts, loss) = (experts(4, 16), ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new()));
    let half = |first: u16| -> Traffic {
        let tokens = (0..64u16).flat_map(|token| (0..4).map(move |slot| first + (token * 3 + slot * 2) % 8));
        Traffic::seen(4, (0..4).map(|layer| (layer, tokens.clone().collect())).collect())
    };
    let nodes = mesh(&[32, 32]);
    let traffic = BTreeMap::from([(NodeId(1), half(8)), (NodeId(2), half(0))]);
    let evidence = Evidence { traffic, ..evidence(&experts, &loss) };
    let covered = plan(&experts, &nodes, &Current::new(), &loss).unwrap();
    let plan = arrange(covered, &experts, &nodes, &Current::new(), &evidence);
    let home = |expert: &ExpertId| if expert.index >= 8 { NodeId(1) } else { NodeId(2) };
    assert!(plan.replicas.iter().all(|(expert, nodes)| nodes.keys().eq([&home(expert)])), "{plan:?}");
}

#[test]
fn a_slow_or_distant_node_holds_no_sole_replica() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let nodes = mesh(&[70, 70, 70, 70]);
    let last = NodeId(4);
    let bytes_s = |last_s: f64| [1e-3, 1e-3, 1e-3, last_s].map(|seconds| EXACT as f64 / seconds);
    let far = [1, 2, 3].map(|id| ((NodeId(id), last), 5e-2));
    // The number of experts on the last node, and the number of those that no other node holds.
    let holds = |last_s, round_trip_s: BTreeMap<_, _>| {
        let bytes_s = (1..).map(NodeId).zip(bytes_s(last_s)).collect();
        let speeds = Speeds { bytes_s, round_trip_s, ..Speeds::default() };
        let evidence = Evidence { speeds, ..evidence(&experts, &loss) };
        let covered = plan(&experts, &nodes, &Current::new(), &loss).unwrap();
        let plan = arrange(covered, &experts, &nodes, &Current::new(), &evidence);
        (held(&plan, 4), plan.replicas.values().filter(|nodes| nodes.keys().eq([&last])).count())
    };
    let (equal, slow, far) = (holds(1e-3, BTreeMap::new()), holds(2e-2, BTreeMap::new()), holds(1e-3, far.into()));
    assert!(equal.0 > 0 && equal.1 > 0, "{equal:?}");
    assert!(slow.0 > 40 && slow.1 == 0 && far.0 > 40 && far.1 == 0, "{slow:?} {far:?}");
}

#[test]
fn a_slow_node_keeps_spare_replicas_and_the_plan_is_stable() {
    let (experts, loss) = (experts(6, 24), rising(6, 24));
    let nodes = mesh(&[100, 100, 100]);
    let bytes_s = (1..).map(NodeId).zip([1.0, 1.0, 0.05].map(|share| share * EXACT as f64 / 1e-3)).collect();
    let evidence = Evidence { speeds: Speeds { bytes_s, ..Speeds::default() }, ..evidence(&experts, &loss) };
    let arranged = |current: &Current, evidence: &Evidence| {
        arrange(plan(&experts, &nodes, current, &loss).unwrap(), &experts, &nodes, current, evidence)
    };
    let plan = arranged(&Current::new(), &evidence);
    assert!(plan.replicas.values().all(|nodes| nodes.len() >= 2), "every expert survives one failure");
    assert!(plan.replicas.values().all(|nodes| nodes.keys().any(|node| *node != NodeId(3))));
    // Traffic varies slightly over time.
    let popularity =
        Popularity::new((0..6).map(|layer| (0..24).map(|index| 90 + (index * 7 + layer) % 5).collect()).collect());
    let assumed = Traffic::assumed(&popularity, experts.keys().copied(), 4);
    let later = Evidence { assumed, ..evidence };
    assert_eq!(arranged(&replicas_of(&plan, true), &later), plan);
}

fn check_safe_step(held: &[(u64, Option<Precision>)], planned: &[u64], expected: &[u64]) {
    let expert = ExpertId::new(0, 0);
    let replica =
        |&(node, ready): &(u64, Option<Precision>)| (NodeId(node), Replica { precision: Precision::Exact, ready });
    let placed = Placement {
        epoch: Epoch(1),
        model: ModelId([0; 32]),
        replicas: BTreeMap::from([(expert, held.iter().map(replica).collect())]),
        trunk_ready: BTreeSet::new(),
    };
    let nodes = planned.iter().map(|&node| (NodeId(node), Precision::Exact)).collect();
    let plan = Plan { replicas: BTreeMap::from([(expert, nodes)]), ..Plan::default() };
    let leaving = BTreeSet::from([NodeId(9)]);
    let plan = next_safe_step(plan, &placed, &mesh(&[1, 1, 1]), &leaving, &experts(1, 1));
    let found: Vec<_> = plan.replicas[&expert].keys().map(|node| node.0).collect();
    assert_eq!(found, expected, "{held:?} {planned:?}");
}

#[test]
fn full_nodes_swap_sole_replicas_and_wait_for_pending_transfers() {
    // Two full nodes each hold the only replica of an expert that is planned for the other.
    let experts = experts(1, 4);
    let (ready, coming) = (Some(Precision::Exact), None);
    let held = |nodes: &[(u64, Option<Precision>)]| -> BTreeMap<NodeId, Replica> {
        nodes.iter().map(|&(node, ready)| (NodeId(node), Replica { precision: Precision::Exact, ready })).collect()
    };
    let of = |replicas: [&[(u64, Option<Precision>)]; 4]| Placement {
        epoch: Epoch(1),
        model: ModelId([0; 32]),
        replicas: (0..).map(|index| ExpertId::new(0, index)).zip(replicas.map(held)).collect(),
        trunk_ready: BTreeSet::new(),
    };
    let (both, one, two): (&[_], &[_], &[_]) = (&[(1, ready), (2, ready)], &[(1, ready)], &[(2, ready)]);
    let plan = Plan { replicas: wanted(&of([two, one, both, both]).replicas), ..Plan::default() };
    let step = |placed: &Placement| next_safe_step(plan.clone(), placed, &mesh(&[3, 3]), &BTreeSet::new(), &experts);
    let first = step(&of([one, two, both, both]));
    assert_ne!(first.replicas, wanted(&of([one, two, both, both]).replicas));
    assert!(first.replicas.values().all(|nodes| !nodes.is_empty()) && first.replicas.values().any(|n| n.len() == 1));
    // The step stays the same until the pending replicas are ready.
    let mut placed = of([one, two, both, both]);
    for (expert, nodes) in &first.replicas {
        let before = placed.replicas[expert].clone();
        let replica =
            |node: &NodeId| before.get(node).copied().unwrap_or(Replica { precision: Precision::Exact, ready: coming });
        placed.replicas.insert(*expert, nodes.keys().map(|node| (*node, replica(node))).collect());
    }
    assert_eq!(step(&placed).replicas, first.replicas);
}

#[test]
fn the_last_ready_replica_stays_until_another_is_ready() {
    let (ready, q4) = (Some(Precision::Exact), Some(Precision::Q4));
    check_safe_step(&[(9, ready)], &[1], &[1, 9]);
    check_safe_step(&[(9, ready), (1, None)], &[1], &[1, 9]);
    check_safe_step(&[(9, ready), (1, q4)], &[1], &[1]);
    check_safe_step(&[(9, ready), (2, ready)], &[1], &[1, 2, 9]);
    check_safe_step(&[(9, None)], &[1], &[1, 9]);
    check_safe_step(&[(2, q4)], &[1], &[1, 2]);
    check_safe_step(&[(2, ready), (3, q4)], &[3], &[3]);
    check_safe_step(&[(2, q4), (3, ready)], &[1], &[1, 3]);
}

#[test]
fn replica_displacement_scales_to_thousands_of_experts() {
    let (experts, loss) = (experts(60, 512), ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new()));
    let plan = |budgets: &[u64], current: &Current| {
        let nodes = Vec::from_iter(budgets.iter().map(|count| (count * EXACT, Bounds::only(Precision::Exact))));
        plan(&experts, &mesh_of(&nodes), current, &loss)
    };
    let twice = plan(&[30_720, 15_360, 15_360], &Current::new()).unwrap();
    assert!(twice.replicas.values().all(|nodes| nodes.len() == 2));
    let half = planner::held_as(&twice).into_iter().filter(|(_, nodes)| nodes.contains_key(&NodeId(2))).collect();
    let once = plan(&[15_360, 15_360], &half).unwrap();
    assert_eq!(once.replicas.values().filter(|nodes| nodes.len() == 1).count(), 30_720);
    assert_eq!(plan(&[10_001], &Current::new()).unwrap_err().missing_bytes, 20_720 * EXACT);
}
