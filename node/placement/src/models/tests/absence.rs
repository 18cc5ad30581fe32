//! Tests with members that have shut down, and models whose weights are only on those members.

use coel_store::Holdings;

use super::*;

/// Node 1 serves the first model and node 2 the second. `has` says whether node 1 also stores the second.
fn pair(has: bool) -> Mesh {
    let budget = holding(1.2, DENSE, Precision::Exact);
    let mut mesh = Mesh::with([budget], &[DENSE]);
    mesh.demand(1, A).running = 1;
    mesh.start(2, budget);
    mesh.register(DENSE);
    mesh.request(2, B);
    assert_eq!([mesh.nodes_of(A), mesh.nodes_of(B)], [[1], [2]]);
    for (id, has) in [(A, true), (B, has)] {
        let holds = Holdings::of(id, &mesh.models[&id].manifest, |_| has);
        mesh.node(1).offers.insert(id, Arc::new(Offer { holds, ..Offer::default() }));
    }
    mesh
}

#[test]
fn shares_move_at_once_after_a_clean_shutdown_unless_a_download_is_needed() {
    for (stopped, has) in [(true, true), (true, false), (false, true)] {
        let mut mesh = pair(has);
        mesh.start(3, NodeBudget::default());
        (mesh.node(2).liveness, mesh.node(2).stopped) = (Liveness::Down, stopped);
        mesh.settle();
        assert_eq!(mesh.nodes_of(B), [if stopped && has { 1 } else { 2 }]);
        mesh.after(30.0);
        assert_eq!(mesh.nodes_of(B), [1]);
    }
}

#[test]
fn a_model_that_cannot_be_obtained_takes_no_memory() {
    let mut mesh = pair(false);
    mesh.node(2).liveness = Liveness::Down;
    assert!([mesh.settle(), mesh.after(30.0), mesh.after(600.0)].concat().is_empty());
    mesh.wish(B, Wish::Unload);
    mesh.settle();
    assert!(mesh.request(1, B).is_empty() && !mesh.facts.can_obtain(B));
    mesh.node(2).liveness = Liveness::Up;
    assert_eq!(mesh.settle()[0], "loading b");
}
