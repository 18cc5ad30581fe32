//! The planner's choice of layout in specific scenarios.

use coel_store::Precision::{Exact, Q4};

use super::*;
use crate::budget::layers::LayerSizes;
use crate::proposal::machines::plan_joins;
use crate::{Machine, MachineSettings, WayReport};

#[test]
fn totals_per_layer_agree_with_the_sizes_of_a_range() {
    for shape in [SMALL, DENSE, Shape { is_tied: true, ..SMALL }] {
        let sizes = shape.model().sizes;
        let (layers, kv) = (LayerSizes::new(&sizes), KvPrecision::default());
        for range in (0..8).flat_map(|start| (start + 1..=8).map(move |end| start..end)) {
            let (exact, pool) = (sizes.of_range(range.clone()), layers.pool(KV_TOKENS, kv).bytes(&range));
            assert_eq!(
                layers.trunk_bytes(&range, Q4) + pool + layers.buffer_bytes,
                exact.fixed_bytes(KV_TOKENS, Q4),
                "{range:?}"
            );
            assert_eq!(layers.read_bytes(&range, Q4), exact.trunk_bytes_read(Q4), "{range:?}");
        }
    }
}

#[test]
fn two_nodes_too_small_for_granite_get_two_stages_at_any_link_speed() {
    for ping_us in [20, 500, 5_000, 20_000] {
        for link_bytes_s in [None, Some(12_500_000), Some(5 * GB)] {
            let mut mesh = benchmark_pair(ping_us);
            mesh.report_of(1).ways.extend(link_bytes_s.map(|rate| (NodeId(2), WayReport::of_throughput(rate))));
            assert_eq!(mesh.settle(), ["deploy"]);
            let stages = mesh.stages();
            assert!(
                stages.len() == 2 && (12..=13).contains(&stages[0].1.end),
                "{ping_us} {link_bytes_s:?}: {stages:?}"
            );
            mesh.check();
        }
    }
    let mut unmeasured = benchmark_pair(0);
    unmeasured.facts.reports = Arc::default();
    assert_eq!((unmeasured.settle(), unmeasured.stages().len()), (vec!["deploy"], 2));
}

#[test]
fn a_route_costs_one_round_trip_per_token_and_pipelines_the_prompt() {
    let alone = Mesh::settled(GRANITE, [Node { accepts: Bounds::only(Q4), ..node(8 * GB) }]);
    let one = alone.plan(None).0.homes[0].planned;
    let route = |ping_us| benchmark_pair(ping_us).plan(None).1.routes[0].clone();
    let (near, far) = (route(0), route(20_000));
    assert!((1.0 / far.tokens_s - 1.0 / near.tokens_s - 0.020).abs() < 1e-4, "{near:?} {far:?}");
    assert!((0.85..1.0).contains(&(near.tokens_s / one.tokens_s.unwrap())), "{near:?} {one:?}");
    assert!((1.5..1.7).contains(&(near.prompt_tokens_s.unwrap() / one.prompt_tokens_s.unwrap())), "{near:?} {one:?}");
}

#[test]
fn prefill_is_predicted_at_the_rate_of_the_precision_that_is_held() {
    let predicted = |precision| {
        let mesh = Mesh::settled(GRANITE, [Node { accepts: Bounds::only(precision), ..node(8 * GB) }]);
        mesh.plan(None).0.homes[0].planned.prompt_tokens_s.unwrap()
    };
    // A row takes 378 M multiply-adds at 2.2 times the exact rate of 34.6 G/s. Attention over 256 tokens takes 12.6 M
    // at half the exact rate.
    let expected = 1.0 / (378.3e6 / (2.2 * 34.6e9) + 12.6e6 / (0.5 * 34.6e9));
    assert!((predicted(Q4) / expected - 1.0).abs() < 0.01, "{} {expected}", predicted(Q4));
    assert!((1.9..2.15).contains(&(predicted(Q4) / predicted(Exact))), "attention does not get faster");
}

#[test]
fn auto_keeps_the_model_whole_where_stages_gain_nothing() {
    for nodes in [
        vec![holding(SMALL, 0.5)],
        vec![holding(SMALL, 1.1); 3],
        vec![holding(SMALL, 1.1), node(MIB)],
        [vec![holding(SMALL, 1.1); 3], vec![node(MIB)]].concat(),
    ] {
        let mesh = Mesh::settled(SMALL, nodes);
        assert_eq!((mesh.log.as_slice(), mesh.stages()), (&["place"][..], vec![]));
    }
}

#[test]
fn split_experts_plans_as_a_mesh_without_stage_offers_does() {
    for share in [0.3, 0.7] {
        let nodes = vec![holding(SMALL, share); 3];
        let mut plain = Mesh::new(SMALL, nodes.clone());
        plain.facts.stage_offers.clear();
        plain.settle();
        assert_eq!(Mesh::new(SMALL, nodes).with(Split::Experts, 2).layout(), plain.layout());
        assert!(plain.stages().is_empty() && !plain.layout().replicas.is_empty());
    }
}

#[test]
fn spare_nodes_replicate_stages_before_they_lengthen_the_chain() {
    for shape in [SMALL, DENSE] {
        let ranges = |count, replicas| {
            let mesh = Mesh::new(shape, vec![holding(shape, 1.1); count]).with(Split::Layers, replicas);
            if count > 1 {
                mesh.check();
            }
            mesh.stages().into_iter().map(|(_, layers)| layers).collect::<Vec<_>>()
        };
        assert_eq!(ranges(1, 2), []);
        assert_eq!(ranges(2, 2), [0..4, 4..8]);
        assert_eq!(ranges(3, 2).iter().map(|layers| layers.start).collect::<BTreeSet<_>>().len(), 2);
        assert_eq!(ranges(4, 2), [0..4, 0..4, 4..8, 4..8]);
        assert_eq!(ranges(4, 1), [0..2, 2..4, 4..6, 6..8]);
    }
}

#[test]
fn precision_comes_before_replicas_and_before_speed() {
    let lossless = Mesh::settled(SMALL, vec![holding(SMALL, 0.3); 4]);
    assert_eq!((lossless.stages().len(), lossless.precisions()), (4, [Exact].into()));
    let mut fast = Mesh::new(SMALL, vec![holding(SMALL, 0.3); 4]);
    fast.record().precision.preference = Preference::Speed;
    let fast = fast.with(Split::Layers, 2);
    assert!(fast.layout().replicas.values().flat_map(BTreeMap::values).all(|held| *held == Q4));
    fast.check();
    // A node that accepts only Q4 has room for everything, but gets nothing while the others can be exact.
    let coarse = Node { accepts: Bounds::only(Q4), speed: 4.0, ..holding(SMALL, 1.0) };
    let mixed = Mesh::settled(SMALL, [holding(SMALL, 0.6), holding(SMALL, 0.6), coarse]);
    assert_eq!((mixed.staged_nodes(), mixed.precisions()), ([1, 2].into(), [Exact].into()));
}

#[test]
fn frozen_and_preferred_precisions_hold_within_stages() {
    let mut mesh = Mesh::settled(SMALL, vec![holding(SMALL, 0.25); 2]);
    let (wanted, best) =
        (ExpertId::new(5, 0), |mesh: &Mesh, expert| mesh.layout().replicas[&expert].values().copied().max());
    assert_eq!((mesh.stages().len(), best(&mesh, wanted)), (2, Some(Q4)));
    mesh.record().precision.preferred.insert(wanted, Exact);
    assert_eq!((mesh.settle(), best(&mesh, wanted)), (vec!["place"], Some(Exact)));
    let precisions = |mesh: &Mesh| mesh.sizes().experts().keys().map(|&expert| best(mesh, expert)).collect::<Vec<_>>();
    let frozen = precisions(&mesh);
    mesh.update(&Update::Freeze(true));
    mesh.start(3, holding(SMALL, 1.0));
    mesh.settle();
    assert_eq!(precisions(&mesh), frozen);
}

#[test]
fn layer_boundary_follows_speed_and_memory() {
    let layers = |nodes: [Node; 2]| {
        let mesh = Mesh::new(GRANITE, nodes).with(Split::Layers, 1);
        mesh.check();
        mesh.stages().into_iter().find(|(node, _)| *node == 1).unwrap().1.len()
    };
    assert!(layers([Node { speed: 3.0, ..node(8 * GB) }, node(8 * GB)]) >= 18);
    assert!((14..=16).contains(&layers([Node { speed: 1.5, ..node(8 * GB) }, node(8 * GB)])));
    assert!((5..=7).contains(&layers([holding(GRANITE, 0.3), node(8 * GB)])));
}

#[test]
fn idle_nodes_are_assumed_to_slow_down_like_working_ones() {
    let mut mesh = Mesh::new(GRANITE, vec![node(8 * GB); 2]);
    let at_work = SpeedReport { bytes_s: CORE.bytes_s / 3, rows_s: CORE.rows_s / 3, ..CORE };
    mesh.report_of(1).speed = Some(at_work);
    assert!((12..=13).contains(&mesh.with(Split::Layers, 2).stages()[0].1.end));
}

#[test]
fn stages_and_replicas_start_only_at_layers_with_their_own_selection() {
    let config = r#"{"model_type": "glm_moe_dsa", "index_topk_pattern": "FSSFSFSS", "num_hidden_layers": 8,
        "hidden_size": 1024, "num_attention_heads": 2, "first_k_dense_replace": 0, "n_routed_experts": 8,
        "num_experts_per_tok": 2, "vocab_size": 4096, "max_position_embeddings": 4096}"#;
    for (shares, replicas) in [(&[0.8, 0.8][..], 1), (&[0.6, 0.6, 0.6], 1), (&[0.8, 0.6, 0.6, 0.6, 0.6], 2)] {
        let mut mesh = Mesh::new(SMALL, []);
        let model = mesh.facts.model.as_mut().unwrap();
        model.sizes = Arc::new(ModelSizes::of(&model.manifest, 1000, &ModelSpec::parse(config).unwrap()));
        (1..).zip(shares).for_each(|(id, share)| mesh.start(id, holding(SMALL, *share)));
        let stages = mesh.with(Split::Layers, replicas).stages();
        assert_eq!(stages.len(), shares.len(), "{stages:?}");
        assert!(stages.iter().all(|(_, layers)| [0, 3, 5].contains(&layers.start)), "{stages:?}");
    }
}

#[test]
fn each_device_of_a_node_gets_a_stage() {
    let both = Node { devices: vec![holding(SMALL, 1.1).devices[0]; 2], ..node(0) };
    let mesh = Mesh::settled(SMALL, [both]);
    assert_eq!(mesh.stages(), [(1, 0..4), (1, 4..8)]);
    mesh.check();
}

#[test]
fn a_distant_server_runs_layers_only_if_the_near_nodes_cannot() {
    let (laptop, cloud) = (node(20 * MIB), Node { speed: 2.0, ping_us: 200_000, ..node(64 * GB) });
    let with_edges = |share| {
        let mesh =
            Mesh::settled(GRANITE, [holding(GRANITE, share), holding(GRANITE, share), laptop.clone(), cloud.clone()]);
        assert_eq!(mesh.precisions().into_iter().filter(|held| *held != Exact).count(), 0);
        assert!(mesh.layout().nodes().all(|node| node.0 != 3), "the laptop only takes requests");
        mesh
    };
    let near = with_edges(0.6);
    assert_eq!((near.staged_nodes(), near.plan(None).1.routes.len()), ([1, 2].into(), 4));
    assert!(with_edges(0.2).layout().nodes().any(|node| node.0 == 4));
}

#[test]
fn the_node_that_takes_the_requests_is_an_end_of_the_route() {
    let exact = Node { ping_us: 10_000, accepts: Bounds::only(Exact), ..holding(SMALL, 0.45) };
    for busy in 1..=4 {
        let mut mesh = Mesh::new(SMALL, vec![exact.clone(); 4]);
        mesh.report_of(busy).written = 100_000;
        let mesh = mesh.with(Split::Auto, 1);
        let stages = mesh.stages();
        assert!([&stages[0], &stages[stages.len() - 1]].iter().any(|(node, _)| *node == busy), "{busy}: {stages:?}");
    }
}

#[test]
fn a_stage_calls_a_peer_before_it_pages() {
    let sizes = SMALL.model().sizes;
    let q4 = |memory_bytes| Node { accepts: Bounds::only(Q4), ..node(memory_bytes) };
    let (expert, buffers) = (sizes.largest_expert_bytes(Q4), sizes.of_range(0..0).fixed_bytes(KV_TOKENS, Q4));
    let main = Node { disk_bytes: Some(10 * GB), ..q4(sizes.fixed_bytes(KV_TOKENS, Q4) + 62 * expert) };
    let mesh = Mesh::settled(SMALL, [main.clone(), q4(buffers + 7 * expert)]);
    let remote: Vec<_> =
        mesh.layout().replicas.into_iter().filter(|(_, hosts)| hosts.contains_key(&NodeId(2))).collect();
    assert_eq!(mesh.stages(), [(1, 0..8)]);
    assert!(!remote.is_empty() && remote.iter().all(|(expert, _)| expert.layer == 7), "{remote:?}");
    assert!(mesh.moves.iter().all(|record| record.paged_bytes == 0));
    mesh.check();

    let tiny = Node { devices: vec![sizes.fixed_bytes(KV_TOKENS, Q4) + 8 * expert], ..main };
    let paging = Mesh::new(SMALL, [tiny.clone(), tiny]).with(Split::Layers, 2);
    assert_eq!(paging.moves.iter().filter(|record| record.paged_bytes > 0).count(), 2);
    paging.check();
}

#[test]
fn scarce_memory_keeps_layers_local_in_both_modes() {
    let sizes = QWEN3_30B.model().sizes;
    let machine = |(name, memory_bytes): (&str, u64)| {
        let (experts, trunk, kv) = (Bounds::AUTO, Bounds::AUTO, KvPrecision::default());
        let limits = Limits {
            memory_bytes,
            vram_bytes: None,
            offload_bytes: None,
            disk_bytes: None,
            kv_tokens: 4096,
            kv,
            experts,
            trunk,
        };
        Machine { name: name.into(), limits, bytes_s: Some(50e9), ping_us: Some(1500), link_bytes_s: None }
    };
    let machines = [("desk", 24 * GB), ("one", 12 * GB), ("other", 12 * GB)].map(machine);
    let plan = |split| {
        plan_joins("qwen", &sizes, &machines, None, 1.0, &MachineSettings { split, ..Default::default() }).unwrap()
    };
    let (experts, _) = plan(Split::Experts);
    let rounds: Vec<_> = experts.homes.iter().map(|home| home.planned.remote_rounds).collect();
    assert!(rounds[0] < 26.0 && rounds[1] < 41.0 && rounds[2] < 41.0, "{rounds:?}");
    let (auto, pipeline) = plan(Split::Auto);
    assert!(pipeline.routes.iter().all(|route| route.stages.len() == 3), "{pipeline:?}");
    assert!(auto.homes.iter().all(|home| home.planned.remote_rounds == 0.0));
    assert!(auto.outlook.tokens_s > 1.3 * experts.outlook.tokens_s, "{:?} {:?}", auto.outlook, experts.outlook);
    assert!(auto.outlook.exact > experts.outlook.exact, "one trunk leaves more for the experts than three");
}

#[test]
fn dozens_of_nodes_share_a_deep_model() {
    let shape = Shape { layers: 94, experts: [16, 4], ..SMALL };
    let nodes = (0..48).map(|index| Node {
        speed: f64::from(1 + index % 5),
        ping_us: 200 + 300 * (index % 7),
        ..holding(shape, 0.015 * f64::from(1 + index % 4))
    });
    let mesh = Mesh::settled(shape, nodes);
    assert_eq!((mesh.log.as_slice(), mesh.precisions()), (&["deploy"][..], [Exact].into()));
    mesh.check();
}

/// A mesh whose model has an n-gram table of 100 GB. The leader has every blob but no memory, and `nodes` are numbered
/// from 2.
fn with_table(nodes: impl IntoIterator<Item = Node>) -> Mesh {
    let plain = SMALL.model();
    let mut manifest = Manifest::clone(&plain.manifest);
    let slices = Slices::exact_only(BlobEntry { bytes: 50 * GB, ..BlobEntry::default() });
    manifest
        .trunk
        .extend(["table.0.0", "table.0.1"].map(|name| PartEntry { name: name.into(), slices: slices.clone() }));
    let sizes = ModelSizes::of(&manifest, 1000, plain.sizes.spec());
    let mut mesh = Mesh::new(SMALL, []);
    mesh.facts.model = Some(ModelFacts { manifest: Arc::new(manifest), sizes: Arc::new(sizes), ..plain });
    (1..).zip([node(0)].into_iter().chain(nodes)).for_each(|(id, node)| mesh.start(id, node));
    mesh.settle();
    mesh
}

#[test]
fn an_ngram_table_takes_no_memory_and_its_layer_goes_to_the_disk_that_holds_it() {
    let (sizes, plain) = (with_table([]).sizes(), SMALL.model());
    for (layers, table_bytes) in [(0..8, 100 * GB), (0..1, 100 * GB), (1..8, 0)] {
        let [with, without] = [&sizes, &plain.sizes].map(|sizes| sizes.of_range(layers.clone()));
        assert_eq!(with.fixed_bytes(KV_TOKENS, Q4), without.fixed_bytes(KV_TOKENS, Q4));
        assert_eq!(with.disk_fixed_bytes(Q4), without.disk_fixed_bytes(Q4) + table_bytes);
    }
    for (large, is_quota) in (2..=5).flat_map(|large| [(large, true), (large, false)]) {
        let mesh = with_table((2..=5).map(|id| {
            let bytes = if id == large { 110 * GB } else { 10 * GB };
            Node {
                disk_bytes: is_quota.then_some(bytes),
                space_bytes: (!is_quota).then_some(bytes),
                ..holding(SMALL, 0.33)
            }
        }));
        assert_eq!((mesh.stages()[0].0, mesh.precisions()), (large, [Exact].into()), "{:?}", mesh.stages());
    }
}

fn with_space(share: f64, gigabytes: u64) -> Node {
    Node { space_bytes: Some(gigabytes * GB), ..holding(SMALL, share) }
}

#[test]
fn ngram_table_moves_from_a_full_disk_to_a_peer_without_a_space_limit() {
    let mut mesh = with_table([with_space(0.7, 110), with_space(0.7, 10)]);
    mesh.start(3, holding(SMALL, 0.7));
    mesh.start(2, with_space(0.7, 105));
    assert_eq!((mesh.after(3600), mesh.stages()[0].0), (vec![], 2));
    mesh.start(2, with_space(0.7, 60));
    mesh.settle();
    assert_eq!((mesh.stages()[0].0, mesh.report.problem), (3, None));
}

#[test]
fn lack_of_disk_space_is_reported_only_if_more_would_help() {
    for nodes in [1, 2] {
        let mut mesh = with_table(vec![with_space(2.0, 60); nodes]);
        let why = mesh.report.problem.clone().unwrap();
        assert!(why.contains("too little free disk space") && mesh.facts.state.placement().is_none(), "{why}");
        let planned = Proposal::plan(&mesh.facts, None, None, None);
        assert_eq!(planned.unwrap().0.problem, Some(why));
        mesh.start(2, with_space(2.0, 110));
        mesh.settle();
        assert_eq!((mesh.precisions(), mesh.report.problem), ([Exact].into(), None));
    }
    let why = with_table([with_space(0.2, 60)]).report.problem.unwrap();
    assert!(why.contains("raise --memory"), "{why}");
    assert!(with_table([with_space(0.2, 500)]).report.problem.is_some(), "free space does not enable paging");
}

#[test]
fn ngram_table_may_use_the_whole_disk_of_a_multi_device_node() {
    let one = with_space(0.7, 110);
    let mesh = with_table([Node { devices: one.devices.repeat(2), ..one }]);
    assert_eq!((mesh.stages().len(), mesh.precisions()), (2, [Exact].into()));
}

#[test]
fn offered_space_ignores_the_download_and_small_writes() {
    let sizes = with_table([]).sizes();
    let first = sizes.space_to_offer(110 * GB, 0, None);
    for held in 0..=109 {
        assert_eq!(sizes.space_to_offer((109 + held % 3 - held) * GB, held * GB, Some(first)), first);
    }
    for free in [0, 50, 70] {
        let offered = sizes.space_to_offer(free * GB, 50 * GB, Some(first)) - sizes.files_bytes();
        assert!(((48 + free).max(50) * GB..=(50 + free) * GB).contains(&offered), "{free}: {offered}");
    }
}

#[test]
fn full_disk_keeps_its_stage_and_ample_space_counts_as_unlimited() {
    let sizes = with_table([]).sizes();
    let limit = |space_bytes| {
        let devices = vec![DeviceOffer { memory_bytes: 8 * GB, ..DeviceOffer::default() }];
        let offer = StageOffer { devices, space_bytes: Some(space_bytes), ..StageOffer::default() };
        crate::facts::devices::devices_of(&sizes, NodeId(2), &Offer::default(), &offer, false, Bounds::AUTO)[0]
            .disk_bytes
    };
    assert_eq!(limit(sizes.space_to_offer(0, 101 * GB, None)), Some(101 * GB));
    assert_eq!(limit(120 * GB), None);
}
