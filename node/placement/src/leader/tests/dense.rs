//! Planning for a model without experts.

use super::*;
use crate::budget::Limits;
use crate::{Machine, Proposal, SpeedReport};

/// Bytes of one layer's feed-forward block. The whole layer has twice as many.
const BLOCK: u64 = 3 * 256 * 1024 * 2;
const LAYERS: u64 = 4;

fn dense() -> ModelFacts {
    let config = r#"{"model_type": "llama", "hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 4,
        "num_attention_heads": 4, "vocab_size": 100, "max_position_embeddings": 512, "dtype": "bfloat16"}"#;
    let blob = |bytes| BlobEntry { bytes, ..BlobEntry::default() };
    let slices = Slices { exact: blob(2 * BLOCK), base: Some(blob(BLOCK / 2)), refine: Some(blob(BLOCK / 2)) };
    let layer = |layer| PartEntry { name: format!("layer.{layer}"), slices: slices.clone() };
    let manifest = Manifest {
        format: FORMAT,
        architecture: "Test".into(),
        files: Vec::new(),
        trunk: (0..LAYERS).map(layer).collect(),
        experts: BTreeMap::new(),
    };
    let sizes = ModelSizes::of(&manifest, 10, &ModelSpec::parse(config).unwrap());
    ModelFacts { id: MODEL, manifest: Arc::new(manifest), sizes: Arc::new(sizes) }
}

#[test]
fn a_dense_model_keeps_its_empty_placement_when_nodes_are_lost() {
    let mut world = World::of(dense(), &[0, 0, 0]);
    let first = world.proposed(0).unwrap();
    assert!(first.is_empty());
    world.apply(&first);
    assert_eq!(world.facts.can_spare(NodeId(2)), Ok(()));
    world.set(2, Liveness::Down);
    assert_eq!([1, 5, 60].map(|seconds| world.at(seconds)), [vec![], vec![], vec![]]);
}

#[test]
fn dense_speed_follows_the_precision_of_each_node() {
    let mut world = World::of(dense(), &[0, 0]);
    let speed = SpeedReport { bytes_s: 800 * BLOCK, sliced_bytes_s: Some([500 * BLOCK, 600 * BLOCK]), rows_s: 8000 };
    for (member, trunk) in world.facts.members.values_mut().zip([Precision::Exact, Precision::Q4]) {
        let offer = Arc::make_mut(member.offer.as_mut().unwrap());
        (offer.speed, offer.trunk) = (Some(speed), Some(trunk));
    }
    let proposal = Proposal::plan(&world.facts, None, None, None).unwrap().0;
    assert_eq!((proposal.layers, &proposal.problem, proposal.alternatives.len()), (0, &None, 0));
    let rates = proposal.homes.iter().map(|home| [home.planned.tokens_s, home.planned.prompt_tokens_s]);
    let rates: Vec<_> = rates.map(|rates| rates.map(|rate| rate.unwrap().round())).collect();
    // A token reads the bytes of 8 blocks at exact precision and of 2 at Q4. A prefill row computes 8 blocks, plus 4/3
    // of a block for attention.
    assert_eq!(rates, [[100.0, 857.0], [250.0, 857.0]]);
}

#[test]
fn each_machine_must_hold_a_whole_dense_model() {
    let sizes = dense().sizes;
    let limits = |memory_bytes| Limits {
        memory_bytes,
        vram_bytes: None,
        offload_bytes: None,
        disk_bytes: None,
        kv_tokens: 64,
        kv: KvPrecision::default(),
        experts: Bounds::AUTO,
        trunk: Bounds::AUTO,
    };
    let least = Precision::ALL.map(|precision| sizes.fixed_bytes(64, precision));
    assert_eq!(least.map(|bytes| sizes.trunk_precision(&limits(bytes), None, 3)), Precision::ALL);
    let only_q8 = Limits { experts: Bounds::only(Precision::Q8), ..limits(1 << 40) };
    assert_eq!(sizes.trunk_precision(&only_q8, None, 1), Precision::Q8, "--precision applies to the whole model");
    assert!(sizes.check_memory("tiny", &Limits { memory_bytes: least[0], ..only_q8 }).is_err());
    let plan = |small| {
        let machine = |(name, bytes): (&str, u64)| Machine {
            name: name.into(),
            limits: limits(bytes),
            bytes_s: None,
            ping_us: None,
            link_bytes_s: None,
        };
        Proposal::for_machines("tiny", &sizes, &[("big", 1 << 40), ("small", small)].map(machine), None, 2.0)
    };
    assert!(plan(least[0]).unwrap().homes.iter().all(|home| home.planned.tokens_s.is_some_and(f64::is_finite)));
    let refused = plan(least[0] - 1).unwrap_err().to_string();
    assert!(refused.starts_with("small: ") && refused.contains("not split between nodes"), "{refused}");
}
