use Precision::{Exact, Q4, Q8};
use coel_store::{BlobEntry, ExpertId, MANIFEST_FORMAT as FORMAT, Manifest, Member, Model, ModelId, PartEntry, Slices};
use coel_weights::config::ModelSpec;

use super::*;
use crate::tests::state::with_model;
use crate::{Liveness, MemberFacts};

const MIB: u64 = 1 << 20;

/// The sizes of Granite 3.1 1B.
fn granite() -> ModelSizes {
    Arc::unwrap_or_clone(model().sizes)
}

fn model() -> ModelFacts {
    let config = r#"{"model_type": "granitemoe", "hidden_size": 1024, "intermediate_size": 512, "num_hidden_layers": 24,
        "num_attention_heads": 16, "num_key_value_heads": 8, "num_local_experts": 32, "num_experts_per_tok": 8,
        "vocab_size": 49155, "max_position_embeddings": 131072, "tie_word_embeddings": true}"#;
    let blob = |bytes| BlobEntry { bytes, ..BlobEntry::default() };
    let slices = |weights: u64| Slices {
        exact: blob(2 * weights),
        base: Some(blob(weights * 9 / 16)),
        refine: Some(blob(weights / 2)),
    };
    let manifest = Manifest {
        format: FORMAT,
        architecture: "Test".into(),
        files: Vec::new(),
        trunk: vec![PartEntry { name: "head".into(), slices: slices(120 * MIB) }],
        experts: (0..768).map(|index| (ExpertId::new(index / 32, index % 32), slices(3 * MIB / 2))).collect(),
    };
    let sizes = Arc::new(ModelSizes::of(&manifest, 0, &ModelSpec::parse(config).unwrap()));
    ModelFacts { id: ModelId([1; 32]), manifest: Arc::new(manifest), sizes }
}

/// A node with `weights_mib` of memory for weights, besides its KV cache and buffers.
fn node(sizes: &ModelSizes, weights_mib: u64) -> Limits {
    let memory_bytes = sizes.fixed_bytes(4096, Q4) - sizes.trunk_bytes(Q4) + weights_mib * MIB;
    limits_of(&Offer { memory_bytes, kv_tokens: 4096, ..Offer::default() }, None)
}

fn trunks(weights_mib: &[u64], wanted: Bounds) -> Vec<Precision> {
    let sizes = granite();
    let choices = |mib: &u64| Choices::new(&sizes, &node(&sizes, *mib), None, weights_mib.len(), wanted);
    let loss = ExpectedLoss::new(Popularity::new(vec![vec![9; 32]; 24]), Vec::new());
    choose(&sizes, &loss, &weights_mib.iter().map(choices).collect::<Vec<_>>())
}

// Trunk: 67.5, 127.5 and 240 MiB. Experts: 648, 1224 and 2304 MiB.

#[test]
fn memory_goes_to_the_trunk_and_the_experts_by_loss_per_byte() {
    for (mib, trunk) in
        [(700, Q4), (770, Q4), (780, Q8), (900, Q8), (1400, Q8), (1470, Exact), (2000, Exact), (2544, Exact)]
    {
        assert_eq!(trunks(&[mib], Bounds::AUTO), [trunk], "{mib} MiB");
    }
}

#[test]
fn a_small_node_gets_an_exact_trunk_if_the_mesh_has_the_memory() {
    assert_eq!(trunks(&[2544, 241], Bounds::AUTO), [Exact, Exact]);
    assert_eq!(trunks(&[2544, 239], Bounds::AUTO), [Exact, Q8], "an exact trunk does not fit at all");
}

#[test]
fn no_trunk_is_exact_while_experts_are_at_q4() {
    for mib in (400..750).step_by(25) {
        assert_eq!(trunks(&[mib; 3], Bounds::AUTO), [Q8; 3], "{mib} MiB");
    }
}

#[test]
fn expert_precision_bounds_shift_memory_between_trunk_and_experts() {
    assert_eq!(trunks(&[900], Bounds::only(Q4)), [Exact]);
    assert_eq!(trunks(&[2500], Bounds::only(Exact)), [Q8]);
}

#[test]
fn kv_cache_grows_into_memory_unused_by_experts() {
    let sizes = granite();
    let tokens = |mib, experts_mib: u64| sizes.grown_kv_tokens(&node(&sizes, mib), Exact, experts_mib * MIB);
    // 4,096 tokens take 192 MiB, and 3 MiB stay free for exchanging an expert.
    assert_eq!([2544, 2738, 2739].map(|mib| tokens(mib, 2304)), [4096, 4096, 8192]);
    assert_eq!(tokens(2544, 950), 32_768);
    assert_eq!(tokens(2544, 9000), 4096, "a node that pages has nothing left");
    assert_eq!(tokens(60_000, 2304), 131_072);
}

/// Node 1's view of nodes 1, 2, ..., which have exact trunks and `weights_mib` of memory for weights.
fn mesh(weights_mib: &[u64], change: impl Fn(NodeId, &mut Offer)) -> PlanFacts {
    let model = model();
    let member = |(id, mib): (NodeId, &u64)| {
        let mut offer = model.sizes.offer(&node(&model.sizes, *mib), Exact);
        offer.complete_models = vec![model.id];
        change(id, &mut offer);
        (id, MemberFacts { liveness: Liveness::Up, offer: Some(Arc::new(offer)) })
    };
    let members: std::collections::BTreeMap<_, _> = (1..).map(NodeId).zip(weights_mib).map(member).collect();
    let mut state = with_model(model.id, Model::default());
    Arc::make_mut(&mut state.whole).members = members.keys().map(|id| (*id, Member::default())).collect();
    PlanFacts { node: NodeId(1), state, members, model: Some(model), ..PlanFacts::default() }
}

/// The same mesh, in which these nodes accept any trunk.
fn flexible(nodes: &[u64], facts: PlanFacts) -> PlanFacts {
    PlanFacts { trunk_accepts: nodes.iter().map(|node| (NodeId(*node), Bounds::AUTO)).collect(), ..facts }
}

fn own_trunk(facts: &PlanFacts, gone: &[u64]) -> Precision {
    own_trunk_in(&flexible(&[1, 2, 3], facts.clone()), gone)
}

fn own_trunk_in(facts: &PlanFacts, gone: &[u64]) -> Precision {
    let limits = limits_of(facts.offer(NodeId(1)).unwrap(), Some(Bounds::AUTO));
    facts.trunk_precision(&limits, &gone.iter().copied().map(NodeId).collect()).unwrap()
}

#[test]
fn trunk_precision_drops_after_a_member_loss_only_if_the_rest_can_then_serve() {
    let facts = mesh(&[470, 470, 2544], |_, _| {});
    assert_eq!([&[][..], &[3], &[2, 3]].map(|gone| own_trunk(&facts, gone)), [Exact, Q8, Exact]);
}

#[test]
fn trunk_precision_depends_on_other_members_limits() {
    assert_eq!(own_trunk(&mesh(&[420, 500], |_, _| {}), &[]), Q8);
    assert_eq!(own_trunk_in(&flexible(&[1], mesh(&[480, 500], |_, _| {})), &[]), Q4, "node 2 keeps its trunk");
    let exact_only =
        |id, offer: &mut Offer| offer.accepts = if id == NodeId(1) { Bounds::AUTO } else { Bounds::only(Exact) };
    assert_eq!(own_trunk(&mesh(&[600, 500], exact_only), &[]), Q4);
}

#[test]
fn a_precision_is_accepted_if_experts_and_trunk_both_fit_at_it() {
    assert_eq!(flexible(&[1], mesh(&[1400], |_, _| {})).can_hold(Bounds::only(Q8)), Ok(()));
    assert!(flexible(&[1], mesh(&[2500], |_, _| {})).can_hold(Bounds::only(Exact)).is_err());
}
