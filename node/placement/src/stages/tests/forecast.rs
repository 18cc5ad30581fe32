//! The plan that an import makes from the headers, and the leader's first plan after it.

use coel_store::{BlobId, Holdings};

use super::*;
use crate::models::facts::ResidencyFacts;
use crate::models::{NodeBudget, NodeFacts};

#[test]
fn peers_are_sent_the_exact_layers_that_the_first_token_needs() {
    let expected = |shares: [f64; 2]| {
        let mesh = Mesh::new(GRANITE, shares.map(|share| holding(GRANITE, share)));
        let mut facts = ResidencyFacts { node: NodeId(1), ..ResidencyFacts::default() };
        Arc::make_mut(&mut facts.state).members = mesh.facts.state.members.clone();
        for (id, node) in &mesh.nodes {
            let (memory_bytes, kv_tokens) = (node.devices[0], KV_TOKENS as u64);
            let budget = NodeBudget { memory_bytes, kv_tokens, ..NodeBudget::default() };
            facts.nodes.insert(*id, NodeFacts::new(Liveness::Up, Some(budget)));
        }
        Vec::from_iter(facts.expected_layers(&mesh.sizes()).into_iter().map(|(node, layers)| (node.0, layers.len())))
    };
    assert!(matches!(expected([0.6, 0.6])[..], [(2, 10..=14)]));
    assert_eq!(expected([0.1, 1.2]), [(2, 24)]);
    assert_eq!(expected([1.2, 1.2]), [], "the importer serves alone");
    assert_eq!(expected([0.3, 0.3]), [], "the plan needs slices");
}

#[test]
fn the_first_plan_keeps_the_end_that_a_peer_has_downloaded() {
    for (speed, stored) in [(0.9, 0..12), (0.9, 12..24), (1.1, 0..12), (1.1, 12..24)] {
        let mut mesh = Mesh::new(GRANITE, [holding(GRANITE, 0.6), Node { speed, ..holding(GRANITE, 0.6) }]);
        let mut manifest = Manifest::clone(&GRANITE.model().manifest);
        let held = BlobId([1; 32]);
        stored.clone().chain([24]).for_each(|part: usize| manifest.trunk[part].slices.exact.id = held);
        let offer = mesh.facts.members.get_mut(&NodeId(2)).unwrap().offer.as_mut().unwrap();
        Arc::make_mut(offer).holds = Holdings::of(MODEL, &manifest, |id| *id == held);
        assert_eq!(mesh.settle(), ["deploy"]);
        assert_eq!(mesh.stages()[0].0 == 2, stored.start == 0, "{speed} {stored:?}");
    }
}
