//! The layouts that serve requests while a member is awaited.

use super::*;

/// Two stages that hold the exact model only together, on nodes with this disk budget.
fn pair(disk_bytes: Option<u64>) -> Mesh {
    let mesh = Mesh::new(SMALL, vec![Node { disk_bytes, ..holding(SMALL, 0.6) }; 2]).with(Split::Layers, 1);
    assert_eq!((mesh.staged_nodes(), mesh.precisions()), ([1, 2].into(), [Precision::Exact].into()));
    mesh
}

/// Two dense stages that cannot be merged, and an idle third node that has no weights.
fn pair_with_empty_spare() -> Mesh {
    let half = Node { accepts: Bounds::only(Precision::Exact), ..holding(DENSE, 0.6) };
    let mut mesh = Mesh::new(DENSE, vec![half.clone(); 2]).with(Split::Auto, 1);
    mesh.start(3, Node { speed: 0.1, ..half });
    mesh.empty_disk(3);
    assert_eq!((mesh.settle(), mesh.staged_nodes()), (vec![], [1, 2].into()));
    mesh
}

impl Mesh {
    /// Lets a node advertise that it stores none of the model.
    fn empty_disk(&mut self, id: u64) {
        let holds = coel_store::Holdings::of(MODEL, &self.facts.model.as_ref().unwrap().manifest, |_| false);
        Arc::make_mut(self.facts.members.get_mut(&NodeId(id)).unwrap().offer.as_mut().unwrap()).holds = holds;
    }

    fn is_served(&self) -> bool {
        self.facts.is_served(self.facts.model.as_ref().unwrap())
    }

    fn has_exact_experts(&self) -> bool {
        self.layout().replicas.values().flat_map(BTreeMap::values).all(|held| *held == Precision::Exact)
    }

    fn stop(&mut self, id: u64) {
        self.set(id, Liveness::Down);
        self.facts.stopped.insert(NodeId(id));
    }
}

#[test]
fn a_request_ends_the_wait_for_a_failed_node_even_at_a_lower_precision() {
    for split in [Split::Auto, Split::Experts] {
        let mut mesh = Mesh::new(SMALL, vec![holding(SMALL, 0.6); 2]).with(split, 1);
        mesh.set(2, Liveness::Down);
        mesh.settle();
        mesh.after(5);
        assert!(mesh.layout().nodes().any(|node| node.0 == 2), "{split}: nobody waits");
        mesh.facts.has_waiting_requests = true;
        mesh.settle();
        assert!(mesh.layout().nodes().all(|node| node.0 == 1), "{split}");
        assert!(mesh.precisions().first() < Some(&Precision::Exact), "{split}");
    }
}

#[test]
fn a_request_ends_the_wait_for_a_stopped_node() {
    for split in [Split::Auto, Split::Experts] {
        let mut mesh = Mesh::new(SMALL, vec![holding(SMALL, 0.6); 2]).with(split, 1);
        mesh.stop(2);
        mesh.settle();
        mesh.after(20);
        assert!(mesh.layout().nodes().any(|node| node.0 == 2), "{split}: nobody waits");
        mesh.facts.has_waiting_requests = true;
        mesh.settle();
        assert!(mesh.layout().nodes().all(|node| node.0 == 1), "{split}");
    }
}

#[test]
fn a_survivor_pages_to_keep_the_precision_until_the_wait_ends() {
    let mut mesh = pair(Some(100 * GB));
    mesh.facts.has_waiting_requests = true;
    mesh.set(2, Liveness::Down);
    assert_eq!([mesh.settle(), mesh.after(1), mesh.after(1)], [vec![], vec![], vec!["deploy"]]);
    assert_eq!((mesh.stages(), mesh.precisions()), (vec![(1, 0..8)], [Precision::Exact].into()));
    assert_eq!((mesh.after(27), mesh.report.awaited.clone()), (vec![], [NodeId(2)].into()));
    mesh.after(1);
    assert!(mesh.precisions().first() < Some(&Precision::Exact), "the best layout holds everything in memory");
}

#[test]
fn a_survivor_that_runs_all_layers_pages_the_lost_experts_until_the_wait_ends() {
    let half = Node { disk_bytes: Some(100 * GB), ..holding(SMALL, 0.6) };
    let mut mesh = Mesh::new(SMALL, vec![half; 2]).with(Split::Experts, 1);
    assert!(mesh.has_exact_experts());
    mesh.set(2, Liveness::Down);
    assert!([mesh.settle(), mesh.after(2)].concat().is_empty(), "nobody waits");
    mesh.facts.has_waiting_requests = true;
    assert_eq!((mesh.settle(), mesh.stages()), (vec!["place"], vec![]));
    assert!(mesh.is_served() && mesh.has_exact_experts());
    assert_eq!((mesh.after(27), mesh.report.awaited.clone()), (vec![], [NodeId(2)].into()));
    mesh.after(1);
    assert!(!mesh.has_exact_experts(), "the best layout holds everything in memory");
}

#[test]
fn while_nobody_waits_a_failed_host_keeps_its_pooled_experts_beside_their_copies() {
    let mut mesh = Mesh::new(SMALL, vec![holding(SMALL, 0.7); 3]).with(Split::Experts, 1);
    let before = mesh.layout().replicas;
    mesh.set(2, Liveness::Down);
    mesh.settle();
    mesh.after(2);
    let after = mesh.layout().replicas;
    assert!(mesh.is_served(), "{:?}", mesh.log);
    assert!(before.iter().all(|(expert, hosts)| hosts.keys().all(|node| after[expert].contains_key(node))));
}

#[test]
fn after_a_clean_stop_one_complete_disk_is_enough_to_serve_a_split_by_experts() {
    let third = holding(SMALL, 0.45);
    let importer = Node { disk_bytes: Some(100 * GB), ..third.clone() };
    let mut mesh = Mesh::new(SMALL, [importer, third.clone(), third.clone()]).with(Split::Experts, 1);
    mesh.empty_disk(3);
    mesh.stop(2);
    assert!(mesh.settle().is_empty() && !mesh.is_served(), "nobody waits");
    mesh.facts.has_waiting_requests = true;
    mesh.settle();
    assert!(mesh.is_served() && mesh.has_exact_experts(), "{:?}", mesh.log);
    mesh.facts.stopped.clear();
    mesh.start(2, third);
    mesh.after(5);
    assert!(mesh.is_served() && mesh.stages().is_empty(), "{:?}", mesh.log);
}

#[test]
fn the_importer_serves_a_request_while_the_hosts_of_a_split_by_experts_download() {
    let half = Node { disk_bytes: Some(100 * GB), ..holding(SMALL, 0.6) };
    let mut mesh = Mesh::new(SMALL, vec![half; 2]);
    mesh.empty_disk(2);
    mesh.stuck.insert(NodeId(2));
    mesh.facts.has_waiting_requests = true;
    let mut mesh = mesh.with(Split::Experts, 1);
    assert_eq!((mesh.log.as_slice(), mesh.stages()), (&["deploy", "prepare"][..], vec![(1, 0..8)]));
    assert!(mesh.is_served());
    mesh.stuck.clear();
    mesh.work();
    mesh.settle();
    assert!(mesh.is_served() && mesh.stages().is_empty() && mesh.has_exact_experts(), "{:?}", mesh.log);
}

#[test]
fn a_stopped_nodes_part_is_downloaded_once_it_has_been_away_for_as_long_as_that_takes() {
    let mut mesh = pair_with_empty_spare();
    mesh.facts.has_waiting_requests = true;
    mesh.stop(2);
    // Its 230 MB take 2 s.
    assert_eq!([mesh.settle(), mesh.after(1), mesh.after(2)], [vec![], vec![], vec!["deploy"]]);
    assert!(mesh.staged_nodes().contains(&3));
}

#[test]
fn a_takeover_that_is_under_way_outlasts_the_wait_for_the_failed_node() {
    let mut mesh = pair_with_empty_spare();
    mesh.facts.has_waiting_requests = true;
    mesh.stuck.insert(NodeId(3));
    mesh.set(2, Liveness::Down);
    assert_eq!([mesh.settle(), mesh.after(2)], [vec![], vec!["deploy"]]);
    let taken_over = mesh.stages();
    for _ in 0..6 {
        mesh.after(10);
        assert_eq!(mesh.stages(), taken_over);
    }
}

#[test]
fn a_node_that_restarts_every_few_minutes_moves_nothing() {
    let pooled = Mesh::new(SMALL, vec![holding(SMALL, 0.7); 2]).with(Split::Experts, 1);
    for mut mesh in [pair(None), pair_with_empty_spare(), pooled] {
        let before = (mesh.log.len(), mesh.layout());
        for _ in 0..5 {
            mesh.stop(2);
            mesh.settle();
            mesh.after(20);
            mesh.facts.stopped.clear();
            mesh.set(2, Liveness::Up);
            mesh.settle();
            mesh.after(180);
        }
        assert_eq!((mesh.log.len(), mesh.layout()), before);
    }
}
