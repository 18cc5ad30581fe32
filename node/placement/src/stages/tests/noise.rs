//! A disturbed benchmark does not move layers.

use super::*;
use crate::stages::capacity::{Level, Planner};
use crate::stages::chain::Search;

fn machine(speed: f64) -> Node {
    Node { speed, ping_us: 30, ..node(8 * GB) }
}

/// Two stages that were cut for equal machines, of which the second now reports a slow benchmark.
fn disturbed_pair(shape: Shape) -> Mesh {
    let mut mesh = Mesh::new(shape, vec![machine(1.0); 2]).with(Split::Layers, 2);
    mesh.start(2, machine(0.3));
    mesh
}

#[track_caller]
fn assert_moves_only_once_settled(mut mesh: Mesh) {
    let before = mesh.stages();
    mesh.settle();
    mesh.after(60);
    assert_eq!(mesh.stages(), before);
    mesh.after(600);
    assert_ne!(mesh.stages(), before, "a lasting difference moves layers");
}

#[test]
fn precision_settings_do_not_lift_the_hysteresis() {
    let mut mesh = disturbed_pair(GRANITE);
    let before = mesh.stages();
    for is_frozen in [true, false] {
        mesh.update(&Update::Freeze(is_frozen));
        mesh.settle();
        assert_eq!(mesh.stages(), before, "frozen: {is_frozen}");
    }
    for bounds in [Bounds::only(Precision::Q8), Bounds::AUTO] {
        mesh.record().precision.bounds = bounds;
        assert!(!mesh.settle().is_empty(), "the precisions change at once");
        assert_eq!(mesh.stages(), before, "{bounds:?}");
    }
    mesh.after(15);
    assert_ne!(mesh.stages(), before, "a benchmark may correct a first cut");
}

#[test]
fn a_cut_outlasts_a_restart_of_the_leader() {
    let mut mesh = disturbed_pair(GRANITE);
    mesh.leader = Leader::default();
    assert_moves_only_once_settled(mesh);
}

#[test]
fn a_cut_outlasts_a_restart_of_a_follower() {
    let mut mesh = disturbed_pair(GRANITE);
    mesh.set(2, Liveness::Down);
    assert!(mesh.settle().is_empty());
    mesh.set(2, Liveness::Up);
    assert_moves_only_once_settled(mesh);
}

#[test]
fn a_model_that_is_too_small_to_time_keeps_its_cut() {
    let shape = Shape { hidden: 256, heads: [4, 2, 64], width: 64, vocabulary: 1024, ..GRANITE };
    assert_moves_only_once_settled(disturbed_pair(shape));
}

#[test]
fn a_disturbed_benchmark_keeps_the_order_in_which_layers_were_prefetched() {
    let half = |speed| Node { accepts: Bounds::only(Precision::Q4), speed, ..node(580 * MIB) };
    let order = |is_disturbed: bool| {
        // The head belongs on node 1, which is faster, but node 2 has prefetched the last layers.
        let mut mesh = Mesh::new(GRANITE, [half(1.0), half(0.1)]);
        mesh.device(2).is_disturbed = is_disturbed;
        let facts = mesh.plan_facts();
        let model = facts.model.as_ref().unwrap();
        let loss = facts.expected_loss();
        let resources = facts.resources(model, &BTreeSet::new(), Bounds::AUTO).unwrap();
        let mut input = facts.stage_input(model, &resources, &loss, &facts.reports);
        input.prefetched = BTreeMap::from([(NodeId(1), 0), (NodeId(2), 12)]);
        let planner = Planner::new(&input);
        let chains = Search::new(&planner, Level::LOWEST).chains(2);
        Vec::from_iter(chains[0].iter().map(|stage| planner.node(stage.device).0))
    };
    assert_eq!(order(false), [2, 1]);
    assert_eq!(order(true), [1, 2]);
}

#[test]
fn equal_nodes_get_failover_soon_after_any_disturbed_start() {
    const SPEEDS: [f64; 3] = [1.0, 0.4, 0.1];
    let has_failover = |mesh: &Mesh| mesh.layout().replicas.values().all(|hosts| hosts.len() > 1);
    let mut starts_without = 0;
    for start in 0..SPEEDS.len().pow(4) {
        let speed = |node: u32| SPEEDS[start / SPEEDS.len().pow(node) % SPEEDS.len()];
        let mut mesh = Mesh::new(SMALL, (0..4).map(|node| machine(speed(node)))).with(Split::Layers, 2);
        starts_without += usize::from(!has_failover(&mesh));
        (1..=4).for_each(|id| mesh.start(id, machine(1.0)));
        mesh.settle();
        mesh.after(60);
        assert!(has_failover(&mesh), "start {start}: {:?}", mesh.stages());
    }
    assert!(starts_without > 0);
}
