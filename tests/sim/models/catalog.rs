//! Five models without tensors: a dense one, a small one, two large ones that each need most of a typical mesh's
//! memory, and a ladder whose higher rungs are in the cloud. Histories with disks use small models in several
//! versions instead.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use coel_kernels::kv::KvPrecision;
use coel_placement::ModelFacts;
use coel_placement::budget::{Limits, ModelSizes};
use coel_store::{
    Attachment, BlobId, Bounds, ExpertId, Ladder, MANIFEST_FORMAT as FORMAT, Manifest, Model, ModelDetails, ModelId,
    Nesting, NodeId, PartEntry, Preparation, Rung, Slices, Update,
};
use coel_weights::config::ModelSpec;

use crate::model::slices;

pub const LAYERS: u16 = 6;
const EXPERTS: u16 = 4;
/// For each model, the size in MiB of one trunk part and of one expert at exact precision. Q4 takes 5/16 of that.
const MIB: [(u64, u64); 5] = [(60, 0), (4, 6), (40, 56), (16, 72), (8, 72)];
/// The memory of the founding nodes together.
pub const MESH_BYTES: u64 = 1100 << 20;
pub const LADDER: ModelId = ModelId([4; 32]);
pub const MODELS: [ModelId; 5] = [ModelId([0; 32]), ModelId([1; 32]), ModelId([2; 32]), ModelId([3; 32]), LADDER];

/// The number of versions of each source. Updates wrap around from the last to the first.
pub const VERSIONS: u8 = 3;
/// The number of model ids.
pub const COUNT: usize = MODELS.len() + Kind::ALL.len() * VERSIONS as usize;

/// A checkpoint or a Hub repository that has versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Dense,
    Sparse,
    /// The lowest and the highest rung of a ladder. The middle one is in the cloud.
    Rungs,
    Hub,
}

impl Source {
    pub const ALL: [Self; 4] = [Self::Dense, Self::Sparse, Self::Rungs, Self::Hub];

    pub fn kinds(self) -> &'static [Kind] {
        match self {
            Self::Dense => &[Kind::Dense],
            Self::Sparse => &[Kind::Sparse],
            Self::Rungs => &[Kind::Float, Kind::Ladder],
            Self::Hub => &[Kind::Pulled],
        }
    }

    /// Whether the files of this version contain the blob.
    pub fn contains(self, version: u8, id: &BlobId) -> bool {
        self.kinds().iter().any(|kind| entry(kind.model(version)).in_files.contains(id))
    }
}

/// A model that is imported from a [`Source`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Dense,
    Sparse,
    /// The ladder's highest rung alone.
    Float,
    Ladder,
    Pulled,
}

impl Kind {
    const ALL: [Self; 5] = [Self::Dense, Self::Sparse, Self::Float, Self::Ladder, Self::Pulled];

    /// A model's kind and version, unless it is one of [`MODELS`].
    pub fn of(id: ModelId) -> Option<(Self, u8)> {
        let index = id.0[0].checked_sub(MODELS.len() as u8)?;
        Some((Self::ALL[usize::from(index / VERSIONS)], index % VERSIONS))
    }

    pub fn model(self, version: u8) -> ModelId {
        ModelId([MODELS.len() as u8 + self as u8 * VERSIONS + version; 32])
    }

    pub fn source(self) -> Source {
        Source::ALL.into_iter().find(|source| source.kinds().contains(&self)).expect("every kind has one")
    }

    /// The files that its import names, the registered one first.
    pub fn files(self) -> &'static [&'static str] {
        match self {
            Self::Dense => &["dense"],
            Self::Sparse => &["sparse"],
            Self::Float => &["m-F16"],
            Self::Ladder => &["m-Q2_K", "m-F16"],
            Self::Pulled => &["pulled"],
        }
    }
}

struct Entry {
    name: String,
    facts: ModelFacts,
    registered: Manifest,
    in_files: BTreeSet<BlobId>,
}

fn entry(id: ModelId) -> &'static Entry {
    static ALL: LazyLock<Vec<Entry>> = LazyLock::new(|| (0..COUNT as u8).map(|it| make(ModelId([it; 32]))).collect());
    &ALL[usize::from(id.0[0])]
}

pub fn name(id: ModelId) -> &'static str {
    &entry(id).name
}

/// A model's manifest and sizes.
pub fn facts(id: ModelId) -> &'static ModelFacts {
    &entry(id).facts
}

/// A model's manifest without its higher rungs.
pub fn registered(id: ModelId) -> &'static Manifest {
    &entry(id).registered
}

pub fn nesting(id: ModelId) -> Nesting {
    if id == LADDER || matches!(Kind::of(id), Some((Kind::Ladder, _))) { Nesting::Separate } else { Nesting::Nested }
}

/// The exact blob that `id` is derived from (on a ladder, `id` itself), and whether the cloud has it.
pub fn origin(model: ModelId, id: &BlobId) -> (BlobId, bool) {
    if !nesting(model).derives() {
        return (*id, !entry(model).in_files.contains(id));
    }
    (parts(model).find(|part| part.blobs().any(|blob| blob.id == *id)).expect("the model has it").exact.id, false)
}

fn mib(id: ModelId) -> (u64, u64) {
    match Kind::of(id) {
        None => MIB[usize::from(id.0[0])],
        Some((Kind::Dense | Kind::Pulled, _)) => (32, 0),
        Some(_) => (8, 10),
    }
}

fn make(id: ModelId) -> Entry {
    let (trunk_mib, expert_mib) = mib(id);
    let name = match Kind::of(id) {
        None => ["dense", "small", "large", "larger", "ladder"][usize::from(id.0[0])].to_owned(),
        Some((kind, version)) => format!("{kind:?}-{version}"),
    };
    let mut config = serde_json::json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 256, "intermediate_size": 256,
        "num_hidden_layers": LAYERS, "num_attention_heads": 8, "num_key_value_heads": 2, "vocab_size": 4096,
        "max_position_embeddings": 32768, "tie_word_embeddings": false, "bos_token_id": 0, "eos_token_id": 2,
    });
    if expert_mib > 0 {
        (config["architectures"][0], config["model_type"]) = ("MixtralForCausalLM".into(), "mixtral".into());
        (config["num_local_experts"], config["num_experts_per_tok"]) = (EXPERTS.into(), 1.into());
    }
    let part = |part: &str, mib: u64| {
        // All versions share two parts.
        let shared = Kind::of(id).filter(|_| ["layer.1", "embeddings"].contains(&part));
        let owner = shared.map_or(name.clone(), |(kind, _)| format!("{kind:?}"));
        slices(&format!("{owner} {part}"), [mib << 20, (5 * mib) << 16, mib << 18])
    };
    let names = (0..LAYERS).map(|layer| format!("layer.{layer}")).chain(["embeddings".into(), "head".into()]);
    let experts = (0..LAYERS).flat_map(|layer| (0..EXPERTS).map(move |index| ExpertId::new(layer, index)));
    let mut registered = Manifest {
        format: FORMAT,
        architecture: "simulated".into(),
        files: Vec::new(),
        trunk: names.map(|name| PartEntry { slices: part(&name, trunk_mib), name }).collect(),
        experts: experts.filter(|_| expert_mib > 0).map(|id| (id, part(&id.to_string(), expert_mib))).collect(),
    };
    let mut manifest = registered.clone();
    if !nesting(id).derives() {
        registered.slices_mut().for_each(|part| *part = Slices::exact_only(part.base.clone().unwrap()));
        manifest = ladder(id).combine(&registered);
    }
    let local = registered.slices().chain(manifest.slices().filter(|_| id != LADDER));
    let in_files = local.map(|part| part.exact.id).collect();
    let sizes = ModelSizes::of(&manifest, 10, &ModelSpec::parse(&config.to_string()).unwrap());
    let facts = ModelFacts { id, manifest: Arc::new(manifest), sizes: Arc::new(sizes.with_rungs(details(id).rungs())) };
    Entry { name, facts, registered, in_files }
}

fn ladder(id: ModelId) -> Ladder {
    let (trunk_mib, expert_mib) = mib(id);
    let mib = [vec![trunk_mib; usize::from(LAYERS) + 2], vec![expert_mib; usize::from(LAYERS * EXPERTS)]].concat();
    let rungs = [("Q2_K", 5, 6e-2), ("Q4_K_M", 9, 4e-3), ("Q8_0", 16, 3e-5)].map(|(name, sixteenths, error)| {
        let mut rung = Rung::new(name, mib.iter().map(|mib| (sixteenths * mib) << 16).collect());
        (rung.error, rung.trunk_error, rung.is_registered) = (error, error, name == "Q2_K");
        let is_local = rung.is_registered || (id != LADDER && sixteenths == 16);
        rung.location = (!is_local).then(|| format!("hf://org/name@0:{name}"));
        rung
    });
    Ladder::new(rungs.into()).unwrap()
}

fn details(id: ModelId) -> ModelDetails {
    let mut details = ModelDetails::default();
    if !nesting(id).derives() {
        details.ladder = Some(Arc::new(ladder(id)));
        details.preparation = Some(Box::new(Preparation::new(NodeId(1), &[])));
    }
    details
}

/// A ladder's calibration, by which the last experts of each layer matter most.
pub fn calibration(model: ModelId) -> Update {
    let (popularity, mut details) = (vec![vec![1, 10, 100, 1000]; usize::from(LAYERS)], ModelDetails::default());
    details.gate_energy = vec![vec![1.0; usize::from(EXPERTS)]; usize::from(LAYERS)];
    let attachment = Attachment::Calibration(Box::new((Model { popularity, ..Model::default() }, details)));
    Update::Attach { model, attachment }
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
