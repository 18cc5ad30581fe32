//! A model without tensors: only the sizes that placement needs.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use coel_kernels::kv::KvPrecision;
use coel_placement::ModelFacts;
use coel_placement::budget::{ModelSizes, Offer};
use coel_store::{
    BlobEntry, BlobId, Bounds, Command, ExpertId, MANIFEST_FORMAT as FORMAT, Manifest, Model, ModelId, PartEntry,
    Precision, Slices,
};
use coel_weights::config::ModelSpec;

/// The simulated model's id.
pub const MODEL: ModelId = ModelId([7; 32]);
/// Layers with experts.
pub const LAYERS: u16 = 2;
/// Experts per layer.
pub const EXPERTS: u16 = 4;
const EXACT_BYTES: u64 = 160;

fn experts() -> impl Iterator<Item = ExpertId> {
    (0..LAYERS).flat_map(|layer| (0..EXPERTS).map(move |index| ExpertId::new(layer, index)))
}

/// The model's manifest and sizes.
pub fn facts() -> ModelFacts {
    static FACTS: OnceLock<ModelFacts> = OnceLock::new();
    FACTS.get_or_init(|| make_facts(MODEL, experts(), EXACT_BYTES)).clone()
}

/// A model whose `experts` each have `exact_bytes`.
fn make_facts(id: ModelId, experts: impl Iterator<Item = ExpertId>, exact_bytes: u64) -> ModelFacts {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture");
    let config = std::fs::read_to_string(dir.join("config.json")).expect("the bundled model's configuration");
    let config = ModelSpec::parse(&config).expect("a configuration");
    let manifest = Manifest {
        format: FORMAT,
        architecture: "simulated".into(),
        files: Vec::new(),
        trunk: vec![PartEntry { name: "head".into(), slices: slices("head", [1000, 300, 200]) }],
        experts: experts
            .map(|id| (id, slices(&id.to_string(), [exact_bytes, exact_bytes * 5 / 16, exact_bytes / 4])))
            .collect(),
    };
    let sizes = ModelSizes::of(&manifest, 10, &config);
    ModelFacts { id, manifest: Arc::new(manifest), sizes: Arc::new(sizes) }
}

/// The blobs of a part with these sizes.
pub fn slices(name: &str, [exact, base, refine]: [u64; 3]) -> Slices {
    let blob =
        |kind, bytes| BlobEntry { id: BlobId::of(format!("{name} {kind}").as_bytes()), bytes, chunks: Vec::new() };
    Slices { exact: blob("exact", exact), base: Some(blob("base", base)), refine: Some(blob("refine", refine)) }
}

/// The command that registers the model.
pub fn registration() -> Command {
    let popularity = vec![vec![1; usize::from(EXPERTS)]; usize::from(LAYERS)];
    let model = Model { name: "simulated".into(), manifest_bytes: 10, popularity, ..Model::default() };
    Command::RegisterModel { id: MODEL, model }
}

/// The offer of a node with memory for `room` exact experts.
pub fn offer(room: u64) -> Arc<Offer> {
    let sizes = &facts().sizes;
    Arc::new(Offer {
        memory_bytes: sizes.fixed_bytes(16, Precision::Exact) + room * EXACT_BYTES,
        kv_tokens: 16,
        kv: Some(KvPrecision::default()),
        accepts: Bounds::AUTO,
        trunk: Some(Precision::Exact),
        complete_models: vec![MODEL],
        ..Offer::default()
    })
}

/// The experts that a node holds.
pub type Held = BTreeMap<ExpertId, Precision>;
