//! Five models without tensors: a dense one, a small one, two large ones that each need most of a typical mesh's
//! memory, and a ladder whose higher rungs are in the cloud.

use std::sync::{Arc, LazyLock};

use coel_model::kernels::kv::KvPrecision;
use coel_model::weights::config::ModelSpec;
use coel_node::budget::{Limits, ModelSizes};
use coel_node::placement::ModelFacts;
use coel_store::internal::{Ladder, Rung};
use coel_store::manifest::FORMAT;
use coel_store::{
    Attachment, Bounds, ExpertId, Manifest, Model, ModelDetails, ModelId, NodeId, PartEntry, Preparation, Slices,
    Update,
};

use crate::model::slices;

pub const LAYERS: u16 = 6;
const EXPERTS: u16 = 4;
/// For each model, the size in MiB of one trunk part and of one expert at exact precision. Q4 takes 5/16 of that.
const MIB: [(u64, u64); 5] = [(60, 0), (4, 6), (40, 56), (16, 72), (8, 72)];
/// The memory of the founding nodes together.
pub const MESH_BYTES: u64 = 1100 << 20;
pub const LADDER: ModelId = ModelId([4; 32]);
pub const MODELS: [ModelId; 5] = [ModelId([0; 32]), ModelId([1; 32]), ModelId([2; 32]), ModelId([3; 32]), LADDER];

pub fn name(id: ModelId) -> &'static str {
    ["dense", "small", "large", "larger", "ladder"][usize::from(id.0[0])]
}

/// A model's manifest and sizes.
pub fn facts(id: ModelId) -> &'static ModelFacts {
    static FACTS: LazyLock<[ModelFacts; 5]> = LazyLock::new(|| MODELS.map(make));
    &FACTS[usize::from(id.0[0])]
}

fn make(id: ModelId) -> ModelFacts {
    let (trunk_mib, expert_mib) = MIB[usize::from(id.0[0])];
    let mut config = serde_json::json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 256, "intermediate_size": 256,
        "num_hidden_layers": LAYERS, "num_attention_heads": 8, "num_key_value_heads": 2, "vocab_size": 4096,
        "max_position_embeddings": 32768, "tie_word_embeddings": false, "bos_token_id": 0, "eos_token_id": 2,
    });
    if expert_mib > 0 {
        (config["architectures"][0], config["model_type"]) = ("MixtralForCausalLM".into(), "mixtral".into());
        (config["num_local_experts"], config["num_experts_per_tok"]) = (EXPERTS.into(), 1.into());
    }
    let part = |part: &str, mib: u64| slices(&format!("{} {part}", name(id)), [mib << 20, (5 * mib) << 16, mib << 18]);
    let names = (0..LAYERS).map(|layer| format!("layer.{layer}")).chain(["embeddings".into(), "head".into()]);
    let experts = (0..LAYERS).flat_map(|layer| (0..EXPERTS).map(move |index| ExpertId::new(layer, index)));
    let mut manifest = Manifest {
        format: FORMAT,
        architecture: "simulated".into(),
        files: Vec::new(),
        trunk: names.map(|name| PartEntry { slices: part(&name, trunk_mib), name }).collect(),
        experts: experts.filter(|_| expert_mib > 0).map(|id| (id, part(&id.to_string(), expert_mib))).collect(),
    };
    if id == LADDER {
        manifest.slices_mut().for_each(|part| *part = Slices::exact_only(part.base.clone().unwrap()));
        manifest = ladder().combine(&manifest);
    }
    let sizes = ModelSizes::of_spec(&manifest, 10, &ModelSpec::parse(&config.to_string()).unwrap());
    ModelFacts { id, manifest: Arc::new(manifest), sizes: Arc::new(sizes.with_rungs(details(id).rungs())) }
}

fn ladder() -> Ladder {
    let (trunk_mib, expert_mib) = MIB[usize::from(LADDER.0[0])];
    let mib = [vec![trunk_mib; usize::from(LAYERS) + 2], vec![expert_mib; usize::from(LAYERS * EXPERTS)]].concat();
    let rungs = [("Q2_K", 5, 6e-2), ("Q4_K_M", 9, 4e-3), ("Q8_0", 16, 3e-5)].map(|(name, sixteenths, error)| {
        let mut rung = Rung::new(name, mib.iter().map(|mib| (sixteenths * mib) << 16).collect());
        (rung.error, rung.trunk_error, rung.is_registered) = (error, error, name == "Q2_K");
        rung.location = (!rung.is_registered).then(|| format!("hf://org/name@0:{name}"));
        rung
    });
    Ladder::new(rungs.into()).unwrap()
}

fn details(id: ModelId) -> ModelDetails {
    let mut details = ModelDetails::default();
    if id == LADDER {
        details.ladder = Some(Arc::new(ladder()));
        details.preparation = Some(Box::new(Preparation::new(NodeId(1), &[])));
    }
    details
}

/// The ladder's calibration, by which the last experts of each layer matter most.
pub fn calibration() -> Update {
    let (popularity, mut details) = (vec![vec![1, 10, 100, 1000]; usize::from(LAYERS)], ModelDetails::default());
    details.gate_energy = vec![vec![1.0; usize::from(EXPERTS)]; usize::from(LAYERS)];
    let attachment = Attachment::Calibration(Box::new((Model { popularity, ..Model::default() }, details)));
    Update::Attach { model: LADDER, attachment }
}

/// The trunk's parts and the experts.
pub fn parts(id: ModelId) -> impl Iterator<Item = &'static Slices> {
    let manifest = &facts(id).manifest;
    manifest.trunk.iter().map(|part| &part.slices).chain(manifest.experts.values())
}

pub fn registration(id: ModelId) -> Update {
    let layers = if facts(id).sizes.is_dense() { 0 } else { LAYERS };
    let popularity = vec![vec![1; usize::from(EXPERTS)]; usize::from(layers)];
    let model = Model { name: name(id).into(), manifest_bytes: 10, popularity, ..Model::default() };
    Update::RegisterModel { id, model, details: details(id) }
}

/// The limits of a node that was given `--memory` and no other flag.
pub fn limits(memory_bytes: u64) -> Limits {
    Limits {
        memory_bytes,
        vram_bytes: None,
        offload_bytes: None,
        disk_bytes: None,
        kv_tokens: 4096,
        kv: KvPrecision::default(),
        experts: Bounds::AUTO,
        trunk: Bounds::AUTO,
    }
}
