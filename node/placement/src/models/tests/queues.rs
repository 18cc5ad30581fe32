//! Models get memory for replicas while their requests queue, and others take it back afterwards.

use Precision::Exact;

use super::*;

impl Mesh {
    /// Keeps this many requests of a model running on node 1.
    fn run(&mut self, model: ModelId, requests: u32, seconds: u64) -> Vec<String> {
        self.request(1, model);
        self.demand(1, model).running = requests;
        let mut reasons = self.settle();
        for _ in 0..seconds / 30 {
            reasons.extend(self.after(30.0));
        }
        self.place(model);
        reasons.extend(self.settle());
        reasons
    }

    fn node_counts(&self) -> [usize; 2] {
        [A, B].map(|model| self.nodes_of(model).len())
    }
}

#[test]
fn spare_memory_goes_to_the_model_whose_requests_queue() {
    // Each node holds one copy, or half of one.
    for (times, nodes) in [(1.2, 8), (0.7, 16)] {
        let node = NodeBudget { experts: Bounds::only(Exact), ..holding(times, SMALL, Exact) };
        let mut mesh = Mesh::with(vec![node; nodes], &[SMALL; 2]);
        for model in [A, B] {
            mesh.run(model, 1, 60);
        }
        for (busy, other) in [(A, B), (B, A), (A, B)] {
            mesh.run(other, 0, 1200);
            mesh.run(busy, 40, 180);
            let counts = mesh.node_counts();
            // The other model keeps its stages, or two copies and one on its entry node.
            let needed = mesh.facts.state.deployment(other).stages.len().max(3);
            assert!((2..=needed).contains(&mesh.nodes_of(other).len()), "{counts:?}");
            assert!(mesh.nodes_of(busy).len() >= nodes - needed, "{counts:?}");
            assert_eq!(mesh.run(busy, 40, 1200), [""; 0]);
            assert_eq!(mesh.node_counts(), counts);
        }
    }
}

#[test]
fn a_model_gets_no_more_copies_than_the_user_has_set() {
    let node = NodeBudget { experts: Bounds::only(Exact), ..holding(1.2, SMALL, Exact) };
    let mut mesh = Mesh::with([node; 8], &[SMALL; 2]);
    mesh.update(&Update::Replicas(2));
    for model in [A, B] {
        mesh.run(model, 1, 60);
    }
    assert_eq!(mesh.run(A, 40, 600), [""; 0]);
}
