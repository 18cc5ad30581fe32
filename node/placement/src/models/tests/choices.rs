//! The model planner's decisions in specific scenarios.

use std::assert_matches;

use Precision::{Exact, Q4};
use coel_store::Rounded;

use super::*;

const NOTHING: [&str; 0] = [];

/// Three identical models, and one node with memory for `count` of them at Q4, the only precision that it accepts.
fn equals(count: f64) -> Mesh {
    let node = NodeBudget { experts: Bounds::only(Q4), ..holding(count + 0.2, DENSE, Q4) };
    Mesh::with([node], &[DENSE; 3])
}

fn shortage(result: Result<(), Unloadable>) -> Shortage {
    match result {
        Err(Unloadable::Short(shortage)) => *shortage,
        other => panic!("{other:?}"),
    }
}

#[test]
fn sole_model_is_not_changed_even_if_it_does_not_fit() {
    let mut mesh = Mesh::with([holding(0.1, SMALL, Q4); 2], &[SMALL]);
    mesh.demand(1, A).waiting = 1;
    mesh.node(2).liveness = Liveness::Down;
    assert_eq!(mesh.planner.decide(&mesh.facts, mesh.now + Duration::from_secs(999)), Step::default());
}

#[test]
fn small_model_stays_on_one_node_while_a_large_one_spans_the_mesh() {
    for large in [SMALL, DENSE] {
        let mut mesh = Mesh::with([holding(0.45, large, Exact); 3], &[large]);
        mesh.place(A);
        mesh.register(TINY);
        mesh.request(2, B);
        assert_eq!((mesh.nodes_of(A).len(), mesh.nodes_of(B).len()), (3, 1));
        assert_eq!([mesh.place(A), mesh.place(B)], [([Exact].into(), false), ([Exact].into(), false)]);
        mesh.wish(B, Wish::Unload);
        assert_eq!(mesh.settle(), ["draining b on request", "unloaded b"]);
        assert_eq!(mesh.residency()[&A].shares, None);
    }
}

#[test]
fn a_new_model_is_loaded_only_if_it_costs_the_others_nothing() {
    let mut mesh = Mesh::with([holding(6.0, SMALL, Exact); 3], &[SMALL]);
    mesh.place(A);
    let placed = mesh.facts.state.default_record().placement.clone();
    mesh.register(DENSE);
    assert_eq!((mesh.settle(), mesh.nodes_of(A), mesh.nodes_of(B)), (vec!["loading b".into()], vec![1, 2, 3], vec![1]));
    mesh.place(A);
    assert_eq!(mesh.facts.state.default_record().placement.clone(), placed);

    let mut mesh = Mesh::with([holding(1.1, SMALL, Exact)], &[SMALL]);
    mesh.place(A);
    mesh.register(TINY);
    assert!(
        mesh.settle()[0].contains("first request")
            && mesh.loaded() == [A]
            && mesh.facts.state.models.values().all(|it| it.wish.is_none())
    );
    assert_eq!(mesh.request(1, B), ["loading b"], "a request may take the memory of a KV cache");
}

#[test]
fn the_least_recently_used_unpinned_model_is_evicted() {
    let mut mesh = equals(2.0);
    assert_eq!([mesh.request(1, B), mesh.request(1, A)].concat(), ["loading b"]);
    assert_eq!(mesh.request(1, C), ["draining b to make room for c", "unloaded b; loading c"]);
    mesh.update(&Update::Pin { model: A, pinned: true });
    assert_eq!(mesh.request(1, B)[1], "unloaded c; loading b");
    mesh.demand(1, B).kept = true;
    assert_eq!(mesh.request(1, C), NOTHING);
    let short = shortage(mesh.facts.can_load(C));
    assert!(short.pinned == ["a", "b"] && short.needed_bytes > short.available_bytes, "{short}");
    assert!(short.to_string().contains("beside the pinned model(s) a, b; unload a pinned model"), "{short}");
    mesh.wish(C, Wish::Load);
    assert_eq!(mesh.settle(), ["c does not fit and is not loaded"]);
}

#[test]
fn only_as_many_models_are_evicted_as_needed() {
    let node = NodeBudget { experts: Bounds::only(Q4), ..holding(1.5, DENSE, Q4) };
    let mut mesh = Mesh::with([node], &[TINY, DENSE, DENSE]);
    mesh.request(1, B);
    assert_eq!(mesh.request(1, C)[1], "unloaded b; loading c", "a is older, but its memory would not be enough");
}

#[test]
fn a_drain_waits_for_every_live_node_and_is_cancelled_when_unneeded() {
    let node = NodeBudget { experts: Bounds::only(Q4), ..holding(0.75, DENSE, Q4) };
    let mut mesh = Mesh::with([node; 2], &[DENSE; 2]);
    mesh.slow.insert(NodeId(2));
    assert_eq!([mesh.request(1, B), mesh.after(600.0)].concat(), ["draining a to make room for b"]);
    mesh.planner = ModelPlanner::default();
    assert_eq!(mesh.settle(), NOTHING, "a new leader continues it");
    mesh.demand(1, B).waiting = 0;
    assert_eq!(mesh.settle(), ["a stays loaded"]);
    mesh.wish(A, Wish::Remove);
    mesh.wish(B, Wish::Remove);
    assert_eq!(mesh.settle(), ["draining a on request; removed b"]);
    mesh.node(2).liveness = Liveness::Down;
    assert_eq!([mesh.settle(), mesh.after(1.0), mesh.after(1.0)].concat(), ["removed a; unloaded a"]);
}

#[test]
fn a_pin_cancels_a_drain_alongside_other_changes() {
    let mut mesh = equals(1.0);
    mesh.slow.insert(NodeId(1));
    mesh.request(1, B);
    mesh.update(&Update::Pin { model: A, pinned: true });
    mesh.wish(C, Wish::Remove);
    assert_eq!(mesh.settle(), ["a stays loaded because it is pinned; removed c"]);
}

#[test]
fn model_is_evicted_to_free_disk_quota() {
    let quota = DENSE.model().sizes.disk_fixed_bytes(Exact) / 10 * 11;
    let mut mesh = Mesh::new([NodeBudget { disk_bytes: Some(quota), ..holding(9.0, DENSE, Exact) }]);
    (0..2).for_each(|_| mesh.register(DENSE));
    mesh.node(1).complete.clear();
    mesh.demand(1, A).disk_used_bytes = quota / 11 * 10;
    assert_eq!(mesh.request(1, B).last().unwrap(), "unloaded a; loading b");
}

#[test]
fn shares_are_reconsidered_when_disk_space_is_freed() {
    let (roomy, sizes) = (holding(9.0, DENSE, Exact), DENSE.model().sizes);
    let mut mesh = Mesh::new([roomy; 2]);
    (0..2).for_each(|_| mesh.register(DENSE));
    mesh.demand(1, B).space_bytes = Some(sizes.disk_fixed_bytes(Exact) / 2);
    mesh.demand(2, B).space_bytes = Some(0);
    mesh.request(1, B);
    assert_eq!(mesh.nodes_of(B), [1]);
    mesh.demand(2, B).space_bytes = None;
    mesh.settle();
    assert!(mesh.nodes_of(B).contains(&2));
}

#[test]
fn models_are_divided_and_admitted_by_free_disk_space() {
    let (roomy, sizes) = (holding(9.0, DENSE, Exact), DENSE.model().sizes);
    for full in [1, 2] {
        let mut mesh = Mesh::new([roomy; 2]);
        (0..2).for_each(|_| mesh.register(DENSE));
        mesh.demand(full, B).space_bytes = Some(0);
        mesh.request(full, B);
        assert_eq!(mesh.nodes_of(B), [3 - full]);
    }
    let mut mesh = Mesh::new([NodeBudget { space_bytes: Some(1 << 20), ..roomy }]);
    let short = shortage(mesh.facts.can_add("big", &sizes));
    assert!(short.is_disk && short.to_string().contains("too little free disk space on node-1"), "{short}");
    assert_eq!(mesh.facts.can_import("big", &sizes), Ok(()));

    (0..2).for_each(|_| mesh.register(DENSE));
    mesh.demand(1, B).space_bytes = Some(0);
    assert!(shortage(mesh.facts.can_load(B)).is_disk);
    mesh.demand(1, B).space_taken_bytes = sizes.disk_fixed_bytes(Exact);
    assert_eq!(mesh.request(1, B).last().unwrap(), "unloaded a; loading b");
}

#[test]
fn busy_models_take_turns_of_twice_their_load_time_in_the_order_of_their_requests() {
    let mut mesh = equals(1.0);
    mesh.after(1.0);
    mesh.demand(1, C).waiting = 1;
    assert!(mesh.step() && mesh.work() && mesh.step() && mesh.loaded() == [C]);
    mesh.demand(1, B).waiting = 1;
    assert!(!mesh.step(), "c is still loading");
    mesh.now += Duration::from_secs(3);
    mesh.demand(1, C).running = 1;
    assert_eq!([mesh.settle(), mesh.after(1.0)].concat(), NOTHING);
    mesh.demand(1, A).waiting = 1;
    assert_eq!(mesh.after(4.9), NOTHING);
    assert_eq!(mesh.after(0.1), ["draining c to make room for b"]);
    mesh.demand(1, C).running = 0;
    assert_eq!(mesh.settle(), ["unloaded c; loading b"]);
    assert_eq!(mesh.after(0.1)[1], "unloaded b; loading a", "an idle model has no turn");
}

#[test]
fn precision_follows_sustained_demand_and_a_long_idle_model_is_evicted() {
    let mut mesh = Mesh::with([holding(1.5, DENSE, Exact)], &[DENSE; 2]);
    let best = |mesh: &mut Mesh| [A, B].map(|id| mesh.loaded().contains(&id) && mesh.place(id).0 == [Exact].into());
    mesh.update(&Update::Pin { model: A, pinned: true });
    assert_eq!((mesh.request(1, B), best(&mut mesh)), (vec!["loading b".into()], [false, true]));
    (mesh.demand(1, A).running, mesh.demand(1, A).per_minute) = (1, 60);
    assert_eq!(mesh.after(59.0), NOTHING);
    assert_eq!((mesh.after(1.0), best(&mut mesh)), (vec!["changed the shares".into()], [true, false]));
    assert_eq!(mesh.after(600.0), NOTHING, "b is idle, but a has nothing to gain");

    let mut mesh = Mesh::with([holding(0.9, DENSE, Exact)], &[DENSE; 2]);
    mesh.request(1, B);
    mesh.demand(1, B).running = 1;
    assert_eq!(mesh.after(200.0), NOTHING);
    assert_eq!(mesh.after(100.0), ["draining a because it is idle", "unloaded a"]);
}

#[test]
fn a_model_in_use_gets_copies_and_a_reload_goes_where_its_blobs_are() {
    let mut mesh = Mesh::with([holding(3.0, SMALL, Exact); 4], &[TINY, SMALL]);
    mesh.node(1).complete.clear();
    assert_eq!((mesh.after(60.0), mesh.nodes_of(B)), (vec![], vec![1]));
    mesh.request(3, B);
    assert_eq!(mesh.nodes_of(B), [1, 3]);
    mesh.node(1).complete.insert(B);
    mesh.place(B);
    mesh.wish(B, Wish::Unload);
    mesh.settle();
    mesh.planner = ModelPlanner::default();
    mesh.after(600.0);
    mesh.request(3, B);
    assert_eq!((mesh.nodes_of(B), mesh.after(9.0)), (vec![3], vec![]));
    mesh.place(B);
    assert_eq!((mesh.after(1.0).len(), mesh.nodes_of(B)), (1, vec![1, 3]));
}

#[test]
fn down_node_is_replaced_early_only_if_no_model_loses_precision() {
    let mut mesh = Mesh::with([holding(6.0, DENSE, Exact); 2], &[TINY]);
    mesh.register(DENSE);
    mesh.node(1).complete.clear();
    mesh.request(2, B);
    mesh.node(2).liveness = Liveness::Down;
    assert_eq!((mesh.nodes_of(B), mesh.settle()), (vec![2], vec![]));
    assert_eq!((mesh.after(2.0).len(), mesh.nodes_of(B)), (1, vec![1]));

    let node = NodeBudget { experts: Bounds::only(Q4), ..holding(1.2, DENSE, Q4) };
    let mut mesh = Mesh::with([node; 2], &[DENSE; 2]);
    mesh.request(1, B);
    mesh.node(2).liveness = Liveness::Down;
    assert_eq!([mesh.settle(), mesh.after(29.0)].concat(), NOTHING);
    assert_eq!(mesh.after(1.0), ["draining a because the models no longer fit together", "unloaded a"]);
}

#[test]
fn a_leaving_node_keeps_its_shares_while_others_take_over() {
    let mut mesh = Mesh::with([holding(6.0, DENSE, Exact); 2], &[TINY, DENSE]);
    assert_eq!((mesh.nodes_of(B), mesh.facts.can_spare(NodeId(1))), (vec![1], Ok(())));
    mesh.state().members.get_mut(&NodeId(1)).unwrap().leaving = true;
    assert_eq!((mesh.settle().len(), mesh.nodes_of(B)), (1, vec![1, 2]));
    assert!(mesh.facts.can_spare(NodeId(2)).is_err());
}

#[test]
fn a_model_that_pages_leaves_memory_only_to_small_or_pinned_ones() {
    let node = NodeBudget { disk_bytes: Some(1 << 40), ..holding(0.8, SMALL, Q4) };
    let mut mesh = Mesh::with([node], &[TINY, SMALL]);
    mesh.request(1, B);
    assert_eq!(mesh.loaded(), [A, B]);

    let mut mesh = Mesh::with([node], &[Shape { layers: 3, ..SMALL }, SMALL]);
    assert_eq!(mesh.request(1, B)[1], "unloaded a; loading b");
    mesh.update(&Update::Pin { model: A, pinned: true });
    assert_eq!([mesh.after(1.0), mesh.after(600.0)].concat(), ["loading a"]);
    assert_eq!([mesh.place(A), mesh.place(B)].map(|(_, pages)| pages), [false, true]);
}

#[test]
fn a_model_that_pages_gets_its_memory_back_when_a_pin_ends() {
    let small = Shape { layers: 1, ..SMALL };
    // A quarter of the memory holds the small model only at a lower precision.
    let memory_bytes = 2 * (bytes(small, Q4) + bytes(small, Exact));
    let node = NodeBudget { memory_bytes, disk_bytes: Some(1 << 40), ..holding(1.0, small, Q4) };
    let mut mesh = Mesh::with([node], &[small, Shape { layers: 48, ..SMALL }]);
    mesh.request(1, B);
    assert_eq!(mesh.loaded(), [A, B]);
    let share_of_pager = |mesh: &Mesh| mesh.residency()[&B].share(NodeId(1));
    let unpinned = share_of_pager(&mesh);

    // A training run pins a model without a log entry.
    mesh.demand(1, A).kept = true;
    mesh.settle();
    assert!(share_of_pager(&mesh) < unpinned);
    mesh.demand(1, A).kept = false;
    mesh.settle();
    assert_eq!(share_of_pager(&mesh), unpinned);
}

#[test]
fn shortage_reports_needed_and_available_bytes() {
    let (node, sizes) = (holding(0.3, DENSE, Q4), DENSE.model().sizes);
    let mut mesh = Mesh::new([node; 3]);
    let short = shortage(mesh.facts.can_add("big", &sizes));
    assert_eq!((short.needed_bytes, short.available_bytes), (bytes(DENSE, Q4), 3 * node.memory_bytes));
    let numbers = [Rounded::Up(short.needed_bytes), Rounded::Down(short.available_bytes)].map(|size| size.to_string());
    assert!(numbers.iter().all(|number| short.to_string().contains(number)), "{short}");

    (3..=4).for_each(|id| mesh.start(id, holding(0.9, DENSE, Q4)));
    assert_eq!(mesh.facts.can_add("big", &sizes), Ok(()));
    mesh.state().settings.split = Split::Experts;
    let short = shortage(mesh.facts.can_add("big", &sizes));
    assert!(short.needed_bytes > short.available_bytes && short.to_string().contains("--split auto"), "{short}");
    mesh.node(4).liveness = Liveness::Down;
    assert_eq!(shortage(mesh.facts.can_add("big", &sizes)).down, ["node-4"]);
    mesh.node(3).budget = None;
    assert_matches!(mesh.facts.can_add("big", &sizes), Err(Unloadable::NotYet(_)));

    let mesh = Mesh::new([NodeBudget { disk_bytes: Some(1 << 20), ..holding(2.0, DENSE, Exact) }]);
    let short = shortage(mesh.facts.can_add("big", &sizes));
    assert!(short.is_disk && short.available_bytes == 1 << 20 && short.needed_bytes > sizes.trunk_bytes(Q4), "{short}");
    assert_eq!(mesh.facts.can_import("big", &sizes), Ok(()));
}

#[test]
fn share_scales_vram_and_offload_memory_equally() {
    let whole = NodeBudget {
        memory_bytes: 1200,
        vram_bytes: Some(400),
        offload_bytes: Some(800),
        devices: 2,
        ..NodeBudget::default()
    };
    let pools = |share| {
        let limits = whole.limits(share);
        (limits.memory_bytes, limits.vram_bytes, limits.offload_bytes)
    };
    assert_eq!([pools(300), pools(u64::MAX)], [(150, Some(50), Some(100)), (600, Some(200), Some(400))]);
    assert_eq!(NodeBudget::default().limits(5).memory_bytes, 0);
}

#[test]
fn the_amount_in_a_refused_import_works() {
    for shape in [SMALL, DENSE] {
        let sizes = shape.model().sizes;
        for (count, times) in [(1, 0.1), (1, 0.9), (2, 0.4), (3, 0.3)] {
            let small = holding(times, shape, Q4);
            let mut mesh = Mesh::new(vec![small; count]);
            let refusal = mesh.facts.can_add("m", &sizes).unwrap_err();
            let memory_bytes = crate::stages::tests::refusals::amount_after(&refusal, "it needs ");
            mesh.start(1, NodeBudget { memory_bytes, ..small });
            assert_eq!(mesh.facts.can_add("m", &sizes), Ok(()), "{refusal}");
        }
    }
}
