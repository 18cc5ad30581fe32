//! The leader's rollout of stage changes.

use std::assert_matches;

use super::*;
use crate::{Allowance, Unplaceable};

/// A mesh of `count` nodes, any two of which together hold the exact model.
fn halves(shape: Shape, count: usize) -> Mesh {
    let mut mesh = Mesh::settled(shape, vec![holding(shape, 0.6); count]);
    assert_eq!(mesh.causes(), [Cause::FirstPlacement].into());
    mesh
}

#[test]
fn a_serving_mesh_downloads_before_its_layers_change() {
    let mut mesh = Mesh::settled(SMALL, [holding(SMALL, 0.6)]);
    mesh.causes();
    mesh.start(2, holding(SMALL, 0.6));
    assert!(mesh.step() && !mesh.step(), "nothing happens until both have fetched");
    assert_eq!((mesh.log.as_slice(), mesh.stages()), (&["place", "prepare"][..], vec![]));
    mesh.leader = Leader::default();
    assert!(!mesh.step(), "a new leader keeps the pending layout");
    mesh.work();
    assert_eq!((mesh.settle(), mesh.stages().len()), (vec!["deploy"], 2));
    mesh.check();
}

#[test]
fn a_pending_layout_is_withdrawn_when_it_is_outdated_or_does_not_arrive() {
    let pending = || {
        let mut mesh = Mesh::settled(SMALL, [holding(SMALL, 0.6)]);
        mesh.start(2, holding(SMALL, 0.6));
        mesh.stuck.insert(NodeId(2));
        assert_eq!(mesh.settle(), ["prepare"]);
        mesh
    };
    let mut mesh = pending();
    mesh.set(2, Liveness::Down);
    assert_eq!([mesh.settle(), mesh.after(2)].concat().last(), Some(&"withdraw"));

    let mut mesh = pending();
    assert!(mesh.after(500).is_empty());
    assert_eq!(mesh.after(200)[0], "withdraw");
    assert!(
        mesh.report.problem.as_ref().is_some_and(|why| why.starts_with("node-2 did not download")),
        "{:?}",
        mesh.report
    );
    mesh.stuck.clear();
    assert!(mesh.after(600).ends_with(&["prepare", "deploy"]));
    assert_eq!((mesh.report.problem.take(), mesh.stages().len()), (None, 2));
}

#[test]
fn experts_are_planned_while_a_withdrawn_layout_awaits_its_retry() {
    let mut mesh = Mesh::settled(SMALL, [holding(SMALL, 0.6)]);
    mesh.start(2, holding(SMALL, 0.6));
    mesh.stuck.insert(NodeId(2));
    assert_eq!(mesh.settle(), ["prepare"]);
    assert!(mesh.after(700).starts_with(&["withdraw", "place"]), "{:?}", mesh.log);
    assert!(mesh.stages().is_empty() && mesh.layout().nodes().any(|node| node.0 == 2), "it gets spare replicas");
    assert!(mesh.copies().any(|(node, _)| node.0 == 1), "the complete copy stays");
    assert!(mesh.after(300).is_empty(), "{:?}", mesh.log);
    assert!(mesh.report.problem.is_some_and(|why| why.starts_with("node-2 did not download")));
}

#[test]
fn a_replica_is_added_and_dropped_without_a_pause() {
    let mut mesh = halves(SMALL, 2);
    let before = mesh.stages();
    mesh.start(3, holding(SMALL, 0.6));
    assert_eq!((mesh.settle(), mesh.causes()), (vec!["deploy"], [Cause::Joined].into()));
    assert!(mesh.stages().len() == 3 && before.iter().all(|stage| mesh.stages().contains(stage)));
    mesh.set(3, Liveness::Down);
    assert!([mesh.settle(), mesh.after(29)].concat().is_empty() && mesh.report.awaited == [NodeId(3)].into());
    assert_eq!((mesh.after(1), mesh.causes(), mesh.stages()), (vec!["deploy"], [Cause::Down].into(), before));
}

#[test]
fn absent_nodes_layers_move_to_an_idle_node_and_are_replanned_after_the_timeout() {
    for shape in [SMALL, DENSE] {
        let mut mesh = Mesh::new(shape, vec![holding(shape, 0.6); 2]).with(Split::Auto, 1);
        let lost = mesh.stages().into_iter().find(|(node, _)| *node == 2).unwrap().1;
        mesh.start(3, Node { speed: 0.1, ..holding(shape, 0.6) });
        assert!(mesh.settle().is_empty());
        mesh.set(2, Liveness::Down);
        assert_eq!([mesh.settle(), mesh.after(1), mesh.after(1)], [vec![], vec![], vec!["deploy"]]);
        assert!(mesh.stages().contains(&(3, lost.clone())) && mesh.stages().contains(&(2, lost)));
        assert!(mesh.causes().contains(&Cause::Down));
        mesh.set(3, Liveness::Down);
        assert!([mesh.settle(), mesh.after(29)].concat().is_empty());
        assert_eq!((mesh.after(1)[0], mesh.stages()), ("deploy", vec![]), "the last node serves alone, at fewer bits");
        assert!(mesh.layout().replicas.values().all(|hosts| hosts.keys().eq([&NodeId(1)])));
    }
}

#[test]
fn a_leaving_node_hands_its_stage_over_and_a_former_member_loses_it() {
    for shape in [SMALL, DENSE] {
        let mut mesh = Mesh::new(shape, vec![holding(shape, 0.55); 4]).with(Split::Layers, 1);
        assert_eq!((mesh.staged_nodes().len(), mesh.facts.can_spare(NodeId(2))), (4, Ok(())));
        mesh.causes();
        mesh.state().members.get_mut(&NodeId(2)).unwrap().leaving = true;
        assert_eq!((mesh.settle(), mesh.causes()), (vec!["prepare", "deploy"], [Cause::Left].into()));
        assert!(mesh.layout().nodes().all(|node| node.0 != 2));
        mesh.state().apply_command(&coel_store::Command::Leave { node: NodeId(3) }, None).unwrap();
        mesh.facts.members.remove(&NodeId(3));
        mesh.facts.stage_offers.remove(&NodeId(3));
        assert_eq!((mesh.settle(), mesh.staged_nodes()), (vec!["deploy"], [1, 4].into()));
        mesh.check();
    }
}

#[test]
fn a_model_that_fits_no_chain_is_reported_and_its_nodes_cannot_be_spared() {
    let mut mesh = Mesh::settled(DENSE, [holding(DENSE, 0.25)]);
    let why = mesh.report.problem.clone().unwrap();
    assert!(mesh.log.is_empty() && why.contains("even split by layers") && why.contains("of its 8 layers"), "{why}");
    assert_eq!(mesh.plan(None).0.problem, Some(why));
    mesh.start(2, holding(DENSE, 0.25));
    assert_eq!((mesh.settle(), mesh.report.problem.take()), (vec!["deploy"], None));
    assert_matches!(mesh.facts.can_spare(NodeId(2)), Err(Unplaceable::Short(_)));
    mesh.state().settings.split = Split::Experts;
    assert!(
        mesh.settle().is_empty()
            && mesh.report.problem.is_some_and(|why| why.contains("the model stays split by layers"))
    );

    let mesh = benchmark_pair(100).with(Split::Auto, 2);
    assert!(mesh.facts.can_hold(Bounds::AUTO).is_ok());
    assert!(mesh.facts.can_hold(Bounds::only(Precision::Exact)).is_err());
}

#[test]
fn the_split_setting_switches_modes() {
    let mut mesh = halves(SMALL, 2);
    assert!(mesh.plan(Some(Split::Experts)).1.stages.is_empty() && mesh.plan(None).1.stages.len() == 2);
    mesh.state().settings.split = Split::Experts;
    assert_eq!((&mesh.settle()[..2], mesh.stages()), (&["prepare", "deploy"][..], vec![]));
    assert!(mesh.causes().contains(&Cause::Setting) && mesh.layout().replicas.values().all(|hosts| !hosts.is_empty()));
    mesh.state().settings.split = Split::Layers;
    assert_eq!((mesh.settle(), mesh.causes()), (vec!["prepare", "deploy"], [Cause::Setting].into()));
}

#[test]
fn budgets_that_shrank_at_a_restart_are_planned_for_at_once() {
    let mut mesh = Mesh::settled(GRANITE, [Node { accepts: Bounds::only(Precision::Q4), ..node(8 * GB) }]);
    for (id, node) in benchmark_pair(50).nodes {
        mesh.start(id.0, node);
    }
    mesh.leader = Leader::default();
    assert_eq!((mesh.settle().last(), mesh.stages().len()), (Some(&"deploy"), 2));
    let smaller = Node { devices: vec![300 * MIB], ..mesh.nodes[&NodeId(2)].clone() };
    mesh.causes();
    mesh.start(2, smaller);
    assert_eq!((mesh.settle().last(), mesh.causes()), (Some(&"deploy"), [Cause::Budget].into()));
    mesh.check();
}

#[test]
fn measurements_move_layers_only_for_a_lasting_gain() {
    let mut mesh = Mesh::new(GRANITE, vec![node(8 * GB); 2]).with(Split::Layers, 2);
    let slowed = |mesh: &mut Mesh, id, times: u64| {
        let sliced_bytes_s = CORE.sliced_bytes_s.map(|rates| rates.map(|rate| rate * 10 / times));
        mesh.report_of(id).speed =
            Some(SpeedReport { bytes_s: CORE.bytes_s * 10 / times, sliced_bytes_s, rows_s: CORE.rows_s * 10 / times });
    };
    for round in 0..30 {
        slowed(&mut mesh, 1 + round % 2, 10 + round % 9);
        mesh.report_of(1).round_trip_us.insert(NodeId(2), 30 + 700 * (round as u32 % 4));
        if round % 10 == 0 {
            mesh.leader = Leader::default();
        }
        assert!(mesh.after(120).is_empty(), "noise moves nothing");
    }
    mesh.leader = Leader::default();
    mesh.causes();
    slowed(&mut mesh, 2, 80);
    assert!(mesh.settle().is_empty(), "a new leader waits");
    assert_eq!((mesh.after(15), mesh.causes()), (vec!["prepare", "deploy"], [Cause::Traffic].into()));
    assert!(mesh.stages().iter().any(|(node, layers)| *node == 2 && layers.len() <= 4), "{:?}", mesh.stages());
    slowed(&mut mesh, 1, 10);
    slowed(&mut mesh, 2, 10);
    assert!(mesh.after(300).is_empty(), "a smaller gain waits longer");
    assert_eq!(mesh.after(300), ["prepare", "deploy"]);
}

#[test]
fn cpu_load_moves_layers_no_sooner_than_measurements_do() {
    let make_busy = |mesh: &mut Mesh, id: u64| {
        mesh.facts.allowances = [(NodeId(id), Allowance { busy: true, ..Allowance::default() })].into();
        mesh.settle();
    };
    let mut mesh = Mesh::new(GRANITE, vec![node(8 * GB); 2]).with(Split::Layers, 2);
    for id in [2, 1, 2] {
        let before = mesh.stages();
        make_busy(&mut mesh, id);
        mesh.after(14);
        assert_eq!(mesh.stages(), before, "layers have only just moved");
        mesh.after(600);
        assert_ne!(mesh.stages(), before, "lasting load on node {id} moves layers");
    }
}

#[test]
fn memory_pressure_moves_layers_or_pages_and_is_undone_when_it_ends() {
    let press = |mesh: &mut Mesh, share: Option<f64>| {
        let memory_bytes = share.map(|share| holding(SMALL, share).devices[0]);
        mesh.facts.allowances.insert(NodeId(2), Allowance { memory_bytes, ..Allowance::default() });
        mesh.settle()
    };
    let mut roomy = Mesh::new(SMALL, vec![holding(SMALL, 1.1); 2]).with(Split::Layers, 2);
    roomy.causes();
    assert_eq!(
        (press(&mut roomy, Some(0.2)), roomy.causes()),
        (vec!["prepare", "deploy"], [Cause::MemoryPressure].into())
    );
    assert!(roomy.stages().iter().any(|(node, layers)| *node == 2 && layers.len() == 1));
    assert!(roomy.after(3600).is_empty());
    assert_eq!((press(&mut roomy, None), roomy.causes()), (vec!["prepare", "deploy"], [Cause::LoadEnded].into()));

    let mut tight = halves(SMALL, 2);
    let before = tight.layout();
    assert_eq!((press(&mut tight, Some(0.35)), tight.layout()), (vec!["place"], before));
    assert!(tight.moves.iter().any(|record| record.cause == Cause::MemoryPressure && record.paged_bytes > 0));
    press(&mut tight, Some(0.15));
    assert!(tight.precisions().len() > 1);
    press(&mut tight, None);
    assert_eq!(tight.precisions(), [Precision::Exact].into());
}

#[test]
fn leader_waits_for_expected_stage_offers_and_briefly_for_a_ping() {
    let mut mesh = benchmark_pair(100);
    mesh.facts.expects_stage_offers = true;
    let offers = std::mem::take(&mut mesh.facts.stage_offers);
    assert!(mesh.settle().is_empty());
    mesh.facts.stage_offers = offers;
    assert_eq!([mesh.settle(), mesh.after(2)], [vec![], vec!["deploy"]]);
}

#[test]
fn without_a_complete_copy_trunk_precision_is_limited_to_what_members_hold() {
    let q8 = Node { accepts: Bounds::only(Precision::Q8), ..holding(DENSE, 0.4) };
    let mut mesh = Mesh::settled(DENSE, [q8.clone(), q8]);
    Arc::make_mut(mesh.facts.members.get_mut(&NodeId(1)).unwrap().offer.as_mut().unwrap()).complete_models.clear();
    mesh.start(3, holding(DENSE, 1.1));
    mesh.settle();
    assert_eq!((mesh.stages().is_empty(), mesh.precisions()), (false, [Precision::Q8].into()));
    mesh.set(2, Liveness::Down);
    mesh.settle();
    mesh.after(30);
    assert_eq!((mesh.staged_nodes().contains(&2), mesh.precisions()), (false, [Precision::Q8].into()));
    assert!(!mesh.stages().is_empty(), "node 3 could not obtain an exact trunk");
}

#[test]
fn a_restarted_node_gets_its_old_layers_back_while_new_ones_download() {
    let mut mesh = Mesh::settled(SMALL, vec![holding(SMALL, 0.3); 2]);
    mesh.update(&Update::Running { model: MODEL, node: NodeId(2), stages: BTreeMap::new() });
    mesh.start(2, holding(SMALL, 0.9));
    assert_eq!(mesh.settle()[..2], ["prepare", "deploy"]);
}

#[test]
fn the_only_node_with_the_whole_model_is_waited_for() {
    let small = Node { speed: 0.2, ..holding(DENSE, 0.25) };
    let mut mesh = Mesh::settled(DENSE, [small.clone(), holding(DENSE, 1.1), small]);
    assert_eq!(mesh.stages(), []);
    mesh.set(2, Liveness::Down);
    assert!([mesh.settle(), mesh.after(29)].concat().is_empty());
    assert_eq!((mesh.after(1), mesh.staged_nodes()), (vec!["deploy"], [1, 3].into()), "{:?}", mesh.report);
}

#[test]
fn an_offer_is_recorded_once_the_plan_for_it_is_deployed() {
    let considered = |mesh: &Mesh| mesh.facts.state.deployment(MODEL).considered.get(&NodeId(2)).copied();
    for shape in [SMALL, DENSE] {
        let mut mesh = Mesh::settled(shape, [holding(shape, 1.2)]);
        for joiner in [node(MIB), holding(shape, 1.2), holding(shape, 1.3)] {
            mesh.start(2, joiner.clone());
            mesh.settle();
            assert_eq!((considered(&mesh), mesh.stages()), (Some(joiner.devices[0]), vec![]));
        }
        mesh.set(2, Liveness::Down);
        mesh.settle();
        assert!(considered(&mesh).is_some(), "it may be restarting");
        mesh.after(30);
        assert_eq!(considered(&mesh), None);

        let mut mesh = Mesh::settled(shape, [holding(shape, 0.6)]);
        mesh.start(2, holding(shape, 0.6));
        assert!(mesh.step() && !mesh.step());
        assert_eq!(considered(&mesh), None, "it would load the whole trunk while its stage is pending");
        mesh.work();
        assert_eq!((mesh.settle(), considered(&mesh).is_some()), (vec!["deploy"], true));
    }
}

#[test]
fn for_a_request_a_stopped_node_is_replaced_at_once_from_disk_and_its_restart_restores_the_layout() {
    for (shape, split) in [(SMALL, Split::Auto), (DENSE, Split::Auto), (SMALL, Split::Experts)] {
        let mut mesh = Mesh::new(shape, vec![holding(shape, 0.7); 2]).with(split, 2);
        let before = mesh.layout();
        mesh.facts.has_waiting_requests = true;
        mesh.set(2, Liveness::Down);
        mesh.facts.stopped.insert(NodeId(2));
        assert!(!mesh.settle().is_empty() && mesh.layout().nodes().all(|node| node.0 == 1));
        mesh.facts.stopped.clear();
        mesh.start(2, Node { speed: 1.2, ..holding(shape, 0.7) });
        mesh.after(5);
        assert_eq!(mesh.layout(), before);
    }
}

#[test]
fn stopped_node_is_awaited_while_nobody_waits() {
    for nodes in [vec![holding(DENSE, 0.55); 3], vec![holding(DENSE, 0.25); 2]] {
        let mut mesh = Mesh::new(DENSE, nodes).with(Split::Layers, 1);
        assert_eq!(mesh.staged_nodes().len(), mesh.nodes.len());
        mesh.set(2, Liveness::Down);
        mesh.facts.stopped.insert(NodeId(2));
        assert_eq!(([mesh.settle(), mesh.after(29)].concat(), mesh.report.awaited), (vec![], [NodeId(2)].into()));
    }
}

#[test]
fn stages_with_memory_to_spare_take_over_a_failed_node_after_two_seconds() {
    for shape in [SMALL, DENSE] {
        for (count, share, replicas) in [(2, 3.0, 2), (3, 0.7, 1)] {
            let mut mesh = Mesh::new(shape, vec![holding(shape, share); count]).with(Split::Layers, replicas);
            assert_eq!(mesh.staged_nodes().len(), count);
            mesh.set(2, Liveness::Down);
            assert!([mesh.settle(), mesh.after(1)].concat().is_empty());
            assert_eq!(mesh.after(1).first(), Some(&"deploy"));
            let layout = mesh.layout();
            assert!(layout.nodes().all(|node| node.0 != 2));
            assert!(layout.replicas.values().flat_map(|hosts| hosts.values()).all(|at| *at == Precision::Exact));
            assert!(mesh.after(30).is_empty(), "the end of the wait moves nothing again");
        }
    }
}

#[test]
fn stages_below_the_best_precision_take_over_if_they_can_keep_theirs() {
    // Three of these nodes cannot hold the exact model, and two hold it at Q8.
    let mut mesh = Mesh::new(DENSE, vec![holding(DENSE, 0.33); 3]).with(Split::Layers, 1);
    assert_eq!((mesh.staged_nodes(), mesh.precisions()), ([1, 2, 3].into(), [Precision::Q8].into()));
    mesh.set(2, Liveness::Down);
    assert!([mesh.settle(), mesh.after(1)].concat().is_empty());
    assert_eq!(mesh.after(1).first(), Some(&"deploy"));
    assert_eq!((mesh.staged_nodes(), mesh.precisions()), ([1, 3].into(), [Precision::Q8].into()));
    mesh.check();
}

#[test]
fn while_nobody_waits_a_failed_node_is_awaited_if_a_takeover_would_lower_precision() {
    let mut mesh = halves(SMALL, 2);
    mesh.set(2, Liveness::Down);
    assert!([mesh.settle(), mesh.after(29)].concat().is_empty());
    assert_eq!(mesh.after(1).first(), Some(&"deploy"));
}

#[test]
fn a_plan_has_no_download_for_a_node_whose_disk_has_the_model() {
    let mesh = Mesh::new(GRANITE, vec![holding(GRANITE, 0.8); 2]);
    let (proposal, _) = Proposal::plan(&mesh.plan_facts(), None, None, None).unwrap();
    let downloads = Vec::from_iter(proposal.homes.iter().map(|home| (home.node.0, home.fetch_bytes > 0)));
    assert_eq!(downloads, [(1, false), (2, true)], "node 1 has imported the model");
}

#[test]
fn a_new_chain_and_its_replicas_stay_on_the_halves_that_their_nodes_run() {
    let mesh = Mesh::new(SMALL, vec![holding(SMALL, 0.6); 4]).with(Split::Layers, 2);
    let model = mesh.facts.model.as_ref().unwrap();
    let resources = mesh.facts.resources(model, &BTreeSet::new(), Bounds::AUTO).unwrap();
    let loss = mesh.facts.expected_loss();
    let mut input = mesh.facts.stage_input(model, &resources, &loss, &mesh.facts.reports);
    let stage = |node, layers| (Slot::new(NodeId(node), 0), coel_store::Stage::new(layers, Precision::Exact));
    for (front, back) in [([1, 3], [2, 4]), ([2, 4], [1, 3]), ([1, 4], [2, 3])] {
        // Five layers do not fit at this precision, so the cut has to change.
        let fronts = front.map(|node| stage(node, 0..3));
        input.incumbents = vec![fronts.into_iter().chain(back.map(|node| stage(node, 3..8))).collect()];
        let Mode::Staged(plan) = input.decide().unwrap().mode else { panic!("the split is forced") };
        let starting = plan.stages.iter().filter(|(_, stage)| stage.layers.start == 0);
        assert_eq!(Vec::from_iter(starting.map(|(slot, _)| slot.node.0)), front);
    }
}
