//! Unloading under memory pressure, and reloading when it ends.

use super::*;

/// A mesh of `nodes` nodes with `models` loaded and placed models. Each node has memory for all of them.
fn serving(nodes: usize, shape: Shape, models: usize) -> Mesh {
    let mut mesh = Mesh::with(vec![holding(1.3 * models as f64, shape, Precision::Exact); nodes], &vec![shape; models]);
    for model in [A, B].into_iter().take(models) {
        mesh.request(1, model);
    }
    mesh.after(10.0);
    for model in mesh.loaded() {
        mesh.place(model);
    }
    mesh
}

/// Limits the allowance of `node` to `percent` of its budget.
fn press(mesh: &mut Mesh, node: u64, percent: u64) -> Vec<String> {
    let budget = mesh.node(node).budget.unwrap().memory_bytes;
    mesh.node(node).allowance.memory_bytes = (percent < 100).then_some(budget / 100 * percent);
    mesh.settle()
}

#[test]
fn spare_copies_are_withdrawn_until_there_is_room_or_need_for_them() {
    for (shape, models) in [(DENSE, 1), (DENSE, 2), (SMALL, 1), (SMALL, 2)] {
        let mut mesh = serving(2, shape, models);
        let hosts = |mesh: &Mesh| mesh.loaded().into_iter().map(|id| mesh.nodes_of(id)).collect::<Vec<_>>();
        assert_eq!((press(&mut mesh, 2, 90), hosts(&mesh)), (vec![], vec![vec![1, 2]; models]));
        assert_eq!((press(&mut mesh, 2, 2).len(), hosts(&mesh)), (models, vec![vec![1]; models]));
        mesh.planner = ModelPlanner::default();
        assert!([mesh.settle(), mesh.after(100.0), press(&mut mesh, 2, 30)].concat().is_empty());
        press(&mut mesh, 2, 90);
        assert_eq!(hosts(&mesh), vec![vec![1, 2]; models]);

        press(&mut mesh, 2, 2);
        mesh.loaded().into_iter().for_each(|id| mesh.demand(2, id).running = 1);
        assert!(press(&mut mesh, 1, 2).is_empty(), "the last copy stays");
        mesh.node(1).liveness = Liveness::Down;
        mesh.settle();
        mesh.after(2.0);
        assert!(hosts(&mesh).iter().all(|nodes| nodes.contains(&2)));
    }
}

#[test]
fn a_copy_is_not_spare_before_another_serves() {
    let mut mesh = serving(1, DENSE, 1);
    mesh.start(2, holding(1.3, DENSE, Precision::Exact));
    assert!(press(&mut mesh, 1, 2).is_empty());
    mesh.place(A);
    assert_eq!(mesh.settle(), ["withdrew a copy of a because node-1 is short of memory"]);
    press(&mut mesh, 1, 100);
    assert_eq!(mesh.residency()[&A].shares, None);
    assert_eq!(mesh.planner.decide(&mesh.facts, mesh.now), Step::default());
}

#[test]
fn an_idle_model_is_unloaded_until_a_request_comes_or_the_pressure_ends() {
    for (shape, models) in [(DENSE, 1), (DENSE, 2), (SMALL, 1), (SMALL, 2)] {
        let mut mesh = serving(1, shape, models);
        let all = mesh.loaded();
        mesh.demand(1, B).running = 1;
        assert!(press(&mut mesh, 1, 50).is_empty());
        assert_eq!(mesh.after(60.0), ["draining a because node-1 is short of memory", "unloaded a"]);
        assert!(mesh.after(3600.0).is_empty());
        assert_eq!(mesh.request(1, A), ["loading a"]);
        mesh.node(1).allowance.critical = true;
        assert_eq!([mesh.after(19.0).len(), mesh.after(1.0).len()], [0, 2]);
        assert_eq!((press(&mut mesh, 1, 100), mesh.loaded()), (vec!["loading a".to_owned()], all));

        mesh.update(&Update::Pin { model: A, pinned: true });
        assert!([press(&mut mesh, 1, 50), mesh.after(100.0)].concat().is_empty());
        mesh.update(&Update::Pin { model: A, pinned: false });
        mesh.wish(A, Wish::Unload);
        mesh.settle();
        assert!(press(&mut mesh, 1, 100).is_empty(), "an operator unloaded it");
    }
}
