//! Tests of the plan that an import predicts from the checkpoint's headers, and of the leader's first plan after the
//! import.

use std::assert_matches;

use coel_store::{BlobId, Holdings};

use super::*;
use crate::models::facts::ResidencyFacts;
use crate::models::{NodeBudget, NodeFacts};

#[test]
fn the_forecast_has_the_exact_layers_that_the_first_token_needs() {
    let within = |shares: [f64; 2], space_bytes| {
        let mesh = Mesh::new(GRANITE, shares.map(|share| holding(GRANITE, share)));
        let mut facts = ResidencyFacts { node: NodeId(1), ..ResidencyFacts::default() };
        Arc::make_mut(&mut facts.state).members = mesh.facts.state.members.clone();
        for (id, node) in &mesh.nodes {
            let (memory_bytes, kv_tokens) = (node.devices[0], KV_TOKENS as u64);
            let budget = NodeBudget { memory_bytes, kv_tokens, space_bytes, ..NodeBudget::default() };
            facts.nodes.insert(*id, NodeFacts::new(Liveness::Up, Some(budget)));
        }
        Vec::from_iter(facts.expected_layers(&mesh.sizes()).into_iter().map(|(node, layers)| (node.0, layers.len())))
    };
    let expected = |shares| within(shares, None);
    assert_eq!(within([0.1, 1.2], Some(1 << 20)), [], "the peer has no disk space");
    assert_matches!(expected([0.6, 0.6])[..], [(1, 10..=14), (2, 10..=14)]);
    assert_eq!(expected([0.1, 1.2]), [(2, 24)]);
    assert_eq!(expected([1.2, 1.2]), [(1, 24)], "the importer serves alone");
    assert_eq!(expected([0.3, 0.3]), [], "the plan needs slices");
}

/// The layers that the first plan gives to a peer of this `speed`, which has downloaded the `stored` ones.
fn first_layers(speed: f64, stored: Range<usize>) -> Range<usize> {
    let mut mesh = Mesh::new(GRANITE, [holding(GRANITE, 0.7), Node { speed, ..holding(GRANITE, 0.7) }]);
    let mut manifest = Manifest::clone(&GRANITE.model().manifest);
    let held = BlobId([1; 32]);
    stored.chain([24, 25]).for_each(|part| manifest.trunk[part].slices.exact.id = held);
    let offer = mesh.facts.members.get_mut(&NodeId(2)).unwrap().offer.as_mut().unwrap();
    Arc::make_mut(offer).holds = Holdings::of(MODEL, &manifest, |id| *id == held);
    assert_eq!(mesh.settle(), ["deploy"]);
    let (_, layers) = mesh.stages().into_iter().find(|(node, _)| *node == 2).unwrap();
    layers.start.into()..layers.end.into()
}

#[test]
fn the_first_plan_keeps_the_layers_that_a_similar_peer_has_downloaded() {
    for stored in [0..12, 12..24] {
        for speed in [0.8, 0.9, 1.1, 1.3] {
            assert_eq!(first_layers(speed, stored.clone()), stored, "{speed}");
        }
        assert!(first_layers(2.0, stored).len() > 12);
    }
    assert!(matches!(first_layers(1.1, 0..3), Range { start: 0, end: 11..=14 }), "a partial download sets the order");
}
