//! Tests of meshes whose memory does not hold the model at any precision.

use super::*;
use crate::models::NodeBudget;
use crate::plan_machines;
use crate::proposal::alternatives::Change;
use crate::proposal::machines::{Machine, MachineSettings};

/// A node with memory for the trunk and a quarter of the experts.
fn pager(ping_us: u32) -> Node {
    let sizes = GRANITE.model().sizes;
    let memory_bytes = sizes.fixed_bytes(KV_TOKENS, Precision::Exact) + sizes.experts_bytes(Precision::Exact) / 4;
    Node { disk_bytes: Some(100 * GB), accepts: Bounds::only(Precision::Exact), ping_us, ..node(memory_bytes) }
}

fn with_disks(ping_us: u32, rates: &[u64]) -> Mesh {
    let mut mesh = Mesh::new(GRANITE, vec![pager(ping_us); rates.len()]);
    for (offer, &bytes_s) in mesh.facts.stage_offers.values_mut().zip(rates) {
        Arc::make_mut(offer).disk_bytes_s = Some(bytes_s);
    }
    mesh
}

/// The percentage of the experts of `layers` that node 2 holds.
fn percent_on_second(mesh: &Mesh, layers: Range<u16>) -> usize {
    let mut replicas = mesh.layout().replicas;
    replicas.retain(|expert, _| layers.contains(&expert.layer));
    100 * replicas.values().filter(|hosts| hosts.contains_key(&NodeId(2))).count() / replicas.len()
}

/// Whether neither of the first two nodes holds every expert.
fn is_shared(mesh: &Mesh) -> bool {
    let replicas = mesh.layout().replicas;
    [NodeId(1), NodeId(2)].iter().all(|node| replicas.values().any(|hosts| !hosts.contains_key(node)))
}

#[track_caller]
fn check_stable(mesh: &mut Mesh) {
    let before = mesh.layout();
    mesh.after(3600);
    mesh.leader = Leader::default();
    mesh.settle();
    mesh.after(3600);
    assert!(mesh.layout() == before, "{:?}", mesh.log);
}

#[test]
fn two_paging_nodes_share_the_layers_on_a_slow_link() {
    let mut mesh = with_disks(20_000, &[2 * GB; 2]).with(Split::Auto, 2);
    assert_eq!(mesh.staged_nodes(), [1, 2].into());
    assert_eq!(mesh.plan(None).1.prompt_tokens, 4096);
    assert!((30..=70).contains(&percent_on_second(&mesh, 0..24)), "{:?}", mesh.stages());
    check_stable(&mut mesh);
}

#[test]
fn noise_in_speeds_and_disk_rates_does_not_change_the_shares() {
    let percent = |speed: f64, first_disk: u64| {
        let mut mesh = Mesh::new(GRANITE, [Node { speed, ..pager(20_000) }, pager(20_000)]);
        for (offer, bytes_s) in mesh.facts.stage_offers.values_mut().zip([first_disk, 2 * GB]) {
            Arc::make_mut(offer).disk_bytes_s = Some(bytes_s);
        }
        percent_on_second(&mesh.with(Split::Auto, 2), 0..24)
    };
    assert_eq!([percent(1.8, 2 * GB), percent(1.0, 6 * GB / 5)], [percent(1.0, 2 * GB); 2]);
}

#[test]
fn a_disturbed_benchmark_does_not_change_the_shares_of_a_disk_bound_mesh() {
    let percent = |speed: f64, is_disturbed: bool| {
        let mut mesh = Mesh::new(GRANITE, [pager(20_000), Node { speed, ..pager(20_000) }]);
        for offer in mesh.facts.stage_offers.values_mut() {
            Arc::make_mut(offer).disk_bytes_s = Some(GB);
        }
        mesh.device(2).is_disturbed = is_disturbed;
        percent_on_second(&mesh.with(Split::Auto, 2), 0..24)
    };
    let equal = percent(1.0, false);
    assert_eq!(percent(0.2, true), equal);
    assert!(percent(0.2, false) < equal, "a device that is really slow gets less");
}

#[test]
fn the_predicted_speed_follows_disks_that_differ_within_noise() {
    for ping_us in [100, 20_000] {
        let [equal, slower] = [100, 60].map(|megabytes| {
            let facts = with_disks(ping_us, &[GB / 10, megabytes * GB / 1000]).with(Split::Auto, 2).plan_facts();
            let model = facts.model.as_ref().unwrap();
            let loss = facts.expected_loss();
            let resources = facts.resources(model, &BTreeSet::new(), Bounds::AUTO).unwrap();
            facts.stage_input(model, &resources, &loss, &facts.reports).outlook().tokens_s
        });
        assert!(slower < 0.9 * equal, "{ping_us} us: {slower} and {equal}");
    }
}

#[test]
fn slow_disks_on_a_fast_link_read_each_layer_together() {
    let mut mesh = with_disks(100, &[GB / 10; 2]).with(Split::Auto, 2);
    assert!(mesh.stages().is_empty(), "{:?}", mesh.stages());
    assert!((0..24).all(|layer| (15..=85).contains(&percent_on_second(&mesh, layer..layer + 1))));
    check_stable(&mut mesh);
}

#[test]
fn paged_experts_follow_only_a_lasting_change_of_disk_rates() {
    let advertise = |mesh: &mut Mesh, node: u64, bytes_s: u64| {
        Arc::make_mut(mesh.facts.stage_offers.get_mut(&NodeId(node)).unwrap()).disk_bytes_s = Some(bytes_s);
        mesh.settle();
    };
    let mut mesh = with_disks(100, &[GB / 10; 2]).with(Split::Experts, 2);
    let even = mesh.layout();
    // Both disks slow down, and one node notices first.
    for node in [2, 1] {
        advertise(&mut mesh, node, GB / 60);
        mesh.after(30);
        assert!(mesh.layout() == even, "{:?}", mesh.log);
    }
    mesh.after(600);
    assert!(mesh.layout() == even, "{:?}", mesh.log);

    advertise(&mut mesh, 1, GB / 10);
    mesh.after(600);
    assert!(percent_on_second(&mesh, 0..24) < 45);
}

#[test]
fn a_node_that_joined_with_a_bad_ping_shares_the_paging_once_it_improves() {
    let mut mesh = Mesh::settled(GRANITE, [pager(300)]);
    mesh.start(2, pager(1_000_000));
    mesh.settle();
    assert!(!is_shared(&mesh));
    mesh.nodes.insert(NodeId(2), pager(20_000));
    mesh.measure();
    mesh.after(60);
    assert!(is_shared(&mesh), "{:?}", mesh.log);
    check_stable(&mut mesh);
}

#[test]
fn twenty_thousand_experts_move_to_a_second_node_in_a_few_log_entries() {
    let shape = Shape { layers: 40, experts: [512, 8], ..GRANITE };
    let machine = Node { devices: vec![16 * GB], ..pager(300) };
    let mut mesh = Mesh::settled(shape, [machine.clone()]);
    mesh.start(2, machine);
    let entries = mesh.settle();
    assert!(is_shared(&mesh) && entries.len() <= 4, "{entries:?}");
}

#[test]
fn a_distant_node_stays_out_of_the_split_by_experts() {
    // With a quarter each, one stage and two helpers would hold the model in memory.
    let sizes = GRANITE.model().sizes;
    let memory_bytes = sizes.fixed_bytes(KV_TOKENS, Precision::Exact) + sizes.experts_bytes(Precision::Exact) / 10;
    let nodes = [100, 100, 1_000_000].map(|ping_us| Node { devices: vec![memory_bytes], ..pager(ping_us) });
    let mut mesh = Mesh::new(GRANITE, nodes);
    for offer in mesh.facts.stage_offers.values_mut() {
        Arc::make_mut(offer).disk_bytes_s = Some(GB / 2);
    }
    let mut mesh = mesh.with(Split::Auto, 2);
    assert!(mesh.stages().is_empty(), "{:?}", mesh.stages());
    assert!((40..=60).contains(&percent_on_second(&mesh, 0..24)));
    assert!(mesh.layout().replicas.values().all(|hosts| !hosts.contains_key(&NodeId(3))));
    let considered = &mesh.facts.state.deployment(MODEL).considered;
    assert!(considered.contains_key(&NodeId(3)), "it must not keep waiting for an assignment");
    check_stable(&mut mesh);
}

#[test]
fn the_faster_disk_takes_nearly_all_paging() {
    for split in [Split::Auto, Split::Layers, Split::Experts] {
        let mut mesh = with_disks(300, &[5 * GB, GB / 2]).with(split, 2);
        let percent = percent_on_second(&mesh, 0..24);
        assert!((20..=40).contains(&percent), "{split:?}: {percent}");
        check_stable(&mut mesh);
    }
}

#[test]
fn a_paging_node_is_advised_to_add_a_machine() {
    let [one, two] = [1, 2].map(|count| with_disks(300, &vec![GB; count]).with(Split::Auto, 2).plan(None).0);
    let advised = one.alternatives.iter().find(|it| matches!(it.change, Change::Node(_))).unwrap().outlook.tokens_s;
    assert!(advised.min(two.outlook.tokens_s) > 1.3 * one.outlook.tokens_s, "{advised} {:?}", two.outlook);
}

#[test]
fn described_machines_page_without_a_disk_budget_and_keep_a_long_context() {
    let sizes = Shape { context: 131_072, ..QWEN3_30B }.model().sizes;
    let budget = NodeBudget { memory_bytes: 12 * GB, kv_tokens: 4096, ..NodeBudget::default() };
    let machines = [Machine {
        name: "pc".into(),
        limits: budget.limits(u64::MAX),
        bytes_s: None,
        ping_us: None,
        link_bytes_s: None,
    }];
    let plan = |is_on: bool| {
        let settings = MachineSettings { grows_kv: vec![true], auto_paging: vec![is_on], ..Default::default() };
        plan_machines("test", &sizes, &machines, None, 1.0, &settings).unwrap()
    };
    let (proposal, pipeline) = plan(true);
    assert_eq!(proposal.problem, None);
    assert!(pipeline.missing_bytes > Some(4 * GB) && pipeline.context_tokens > Some(16_384), "{pipeline:?}");
    assert!(plan(false).0.problem.is_some());
}

#[test]
fn a_smaller_machine_shares_the_paging_at_the_context_of_the_larger() {
    let sizes = Shape { context: 131_072, ..QWEN3_30B }.model().sizes;
    let machines = [10 * GB, 5 * GB].map(|memory_bytes| Machine {
        name: memory_bytes.to_string(),
        limits: NodeBudget { memory_bytes, kv_tokens: 4096, ..NodeBudget::default() }.limits(u64::MAX),
        bytes_s: None,
        ping_us: Some(20_000),
        link_bytes_s: None,
    });
    let settings = MachineSettings { grows_kv: vec![true; 2], auto_paging: vec![true; 2], ..Default::default() };
    let plan = |count: usize| plan_machines("test", &sizes, &machines[..count], None, 1.0, &settings).unwrap().1;
    let both = plan(2);
    assert_eq!(both.stages.len(), 2, "{both:?}");
    assert_eq!(both.context_tokens, plan(1).context_tokens);
}

#[test]
fn stages_page_with_a_long_context_if_no_node_fits_the_trunk() {
    let shape = Shape { context: 131_072, ..QWEN3_30B };
    let memory_bytes = shape.model().sizes.fixed_bytes(KV_TOKENS, Precision::Exact) * 9 / 10;
    let mut mesh = Mesh::settled(shape, vec![Node { devices: vec![memory_bytes], grows_kv: true, ..pager(300) }; 3]);
    assert!(mesh.context_tokens() > 4 * KV_TOKENS, "{:?}", mesh.layout().stages);
    check_stable(&mut mesh);
}

/// A machine on default settings, with a file that has only one precision.
fn home(memory_bytes: u64) -> Node {
    Node {
        disk_bytes: Some(AUTO_DISK_BYTES),
        accepts: Bounds::only(Precision::Q4),
        grows_kv: true,
        ..node(memory_bytes)
    }
}

const LONG: Shape = Shape { context: 131_072, ..QWEN3_30B };

#[test]
fn weights_that_just_fit_keep_the_context_of_paging() {
    for memory in [vec![16 * GB], vec![18 * GB], vec![16 * GB, 3 * GB]] {
        let mesh = Mesh::settled(LONG, memory.iter().copied().map(home));
        assert_eq!(mesh.context_tokens(), 32_768, "{memory:?}");
        let facts = mesh.plan_facts();
        assert_eq!(facts.is_paging(facts.model.as_ref().unwrap()), memory == [16 * GB], "{memory:?}");
    }
}

#[test]
fn a_peer_with_a_full_disk_leaves_the_importer_to_page() {
    let mesh = Mesh::settled(LONG, [home(12 * GB), Node { space_bytes: Some(MIB), ..home(12 * GB) }]);
    assert_eq!((mesh.report.problem.as_ref(), mesh.copies().count()), (None, 1));
}

#[test]
fn a_slow_laptop_does_not_take_the_place_of_a_fast_disk() {
    let mut mesh = Mesh::settled(LONG, [Node { speed: 5.0, ..home(17 * GB) }]);
    mesh.start(2, Node { speed: 0.05, ..home(8 * GB) });
    mesh.settle();
    assert_eq!((mesh.stages(), mesh.copies().count()), (vec![], 1));
}

#[test]
fn two_gpus_share_a_model_that_each_could_hold_with_its_host() {
    let server = Node { vram_bytes: Some(14 * GB), ..home(64 * GB) };
    assert_eq!(Mesh::settled(LONG, [server.clone(), server]).staged_nodes(), [1, 2].into());
}

#[test]
fn exact_weights_obey_the_limit_on_slowdown_unless_they_are_asked_for() {
    let mut mesh = Mesh::settled(GRANITE, vec![Node { ping_us: 200_000, ..holding(GRANITE, 0.6) }; 2]);
    assert_eq!(mesh.stages(), []);
    mesh.record().precision.bounds = Bounds::only(Precision::Exact);
    mesh.settle();
    assert_eq!(mesh.staged_nodes(), [1, 2].into());
}

#[test]
fn the_importer_pages_until_its_peer_has_fetched_a_first_stage() {
    let mut mesh = Mesh::new(LONG, [home(12 * GB), home(12 * GB)]);
    let model = mesh.facts.model.clone().unwrap();
    let offer = mesh.facts.members.get_mut(&NodeId(2)).unwrap().offer.as_mut().unwrap();
    Arc::make_mut(offer).holds = coel_store::Holdings::of(MODEL, &model.manifest, |_| false);
    mesh.stuck.insert(NodeId(2));
    // The importer takes a while to load.
    for _ in 0..4 {
        mesh.step();
    }
    mesh.work();
    mesh.settle();
    assert_eq!(mesh.log, ["deploy", "prepare"]);
    assert_eq!((mesh.stages(), mesh.context_tokens()), (vec![(1, 0..48)], 32_768));
    assert!(mesh.after(300).is_empty());

    mesh.stuck.clear();
    mesh.work();
    assert_eq!(mesh.settle(), ["deploy"]);
    assert_eq!((mesh.staged_nodes(), mesh.context_tokens()), ([1, 2].into(), 32_768));
}

#[test]
fn only_the_importer_of_a_large_model_serves_before_every_offer_has_arrived() {
    let large = Node { disk_bytes: Some(100 * GB), accepts: Bounds::only(Precision::Exact), ..node(36 * GB) };
    for (shape, node, serves_early) in [(QWEN3_30B, large, true), (GRANITE, pager(300), false)] {
        let mut mesh = Mesh::new(shape, vec![node.clone(); 2]);
        let late = mesh.facts.stage_offers.remove(&NodeId(2)).unwrap();
        mesh.settle();
        let early = if serves_early { vec![(1, 0..shape.layers)] } else { Vec::new() };
        assert_eq!((mesh.stages(), mesh.layout().replicas.is_empty()), (early, !serves_early));

        mesh.facts.stage_offers.insert(NodeId(2), late);
        mesh.settle();
        assert_eq!(mesh.stages(), Mesh::settled(shape, vec![node; 2]).stages());
    }
}
