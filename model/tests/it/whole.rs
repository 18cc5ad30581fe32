//! Test helpers: the bundled checkpoint, local models, and a forward pass that runs without an engine.

use std::{
    collections::{BTreeMap, VecDeque},
    path::{Path, PathBuf},
};

use coel_common::CHUNK_ROWS;
use coel_kernels::{
    DeviceExpert, DeviceWork, DynKernels,
    kv::{CacheShape, KvPrecision},
};
use coel_model::{
    nn::{
        batch::{SequenceChunk, Step, Want},
        expert_call::{ExpertCall, by_expert},
        forward::ForwardContext,
        kv_cache::KvCache,
        trunk::{Trunk, expert_weights},
    },
    serve::{block_on::block_on, device_name::Device, engine::Engine, options::EngineSettings},
    tools::local::{
        LocalModel,
        settings::{LocalSettings, Purpose},
    },
};
use coel_weights::{checkpoint::Checkpoint, config::LayerSpec, layout::ExpertId, slices::Precision, tensors::Tensors};

pub fn fixture() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture"))
}

pub fn checkpoint() -> Checkpoint {
    Checkpoint::open(&fixture()).expect("the bundled checkpoint opens")
}

/// The model in `dir` at exact precision and without a budget.
pub fn local_model(dir: &Path, device: Device) -> LocalModel {
    let settings = LocalSettings { device, ..LocalSettings::default() };
    LocalModel::load(dir, &settings, Purpose::Any).expect("the model loads")
}

/// An engine with all weights of `checkpoint` in memory.
pub fn loaded_engine(device: Device, checkpoint: &Checkpoint, settings: EngineSettings) -> Engine {
    let engine = Engine::launch(device, checkpoint.spec().clone(), settings).unwrap();
    block_on(engine.load_checkpoint(checkpoint)).unwrap();
    engine
}

/// An engine on one thread of the tuned CPU kernels, with the matrices of `checkpoint` at `precision`.
pub fn engine_at(checkpoint: &Checkpoint, precision: Precision, kv_tokens: usize) -> Engine {
    let settings = EngineSettings { kv_tokens, ..one_thread() };
    let engine = Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).unwrap();
    let sliced = |tensors: Tensors| tensors.sliced(precision).expect("widths are whole groups");
    block_on(engine.load_trunk_tensors(sliced(checkpoint.trunk()))).unwrap();
    for id in checkpoint.spec().experts() {
        block_on(engine.load_expert_tensors(id, sliced(checkpoint.expert(id)))).unwrap();
    }
    engine
}

/// Loads the trunk of `checkpoint`, and leaves all its experts on disk.
pub fn load_paged(engine: &Engine, checkpoint: &Checkpoint) {
    block_on(engine.load_trunk_tensors(checkpoint.trunk())).unwrap();
    for id in checkpoint.spec().experts() {
        block_on(engine.load_expert_tensors_on_disk(id, checkpoint.expert(id))).unwrap();
    }
}

/// Asserts that the message of `error` has all these words.
#[track_caller]
pub fn check_names(error: impl std::error::Error, words: &[&str]) {
    let message = error.to_string();
    for word in words {
        assert!(message.contains(word), "{message:?} does not name {word:?}");
    }
}

pub fn one_thread() -> EngineSettings {
    EngineSettings { threads: 1, ..EngineSettings::default() }
}

/// A whole model on one set of kernels, with all experts local. Its layers must all have the same attention heads.
pub struct Whole {
    pub kernels: Box<dyn DynKernels>,
    pub trunk: Trunk,
    pub cache: KvCache,
    page_tokens: usize,
    /// Unused pages. They are taken from both ends, so that consecutive pages of a sequence are rarely adjacent.
    pages: VecDeque<u32>,
    experts: BTreeMap<ExpertId, DeviceExpert>,
}

/// A sequence with pages of its own.
#[derive(Clone, Debug)]
pub struct Solo {
    pub used: usize,
    pub pages: Vec<u32>,
}

impl Solo {
    /// A chunk of the sequence's next tokens.
    pub fn chunk(&self, tokens: &[u32], want: Want) -> SequenceChunk {
        let wanted = want.of(tokens.len());
        SequenceChunk { tokens: tokens.to_vec(), past: self.used, pages: self.pages.clone(), wanted }
    }
}

impl Whole {
    pub fn new(kernels: impl DynKernels + 'static, checkpoint: &Checkpoint) -> Self {
        Self::with_pages(Box::new(kernels), checkpoint, 32)
    }

    /// A model with a KV cache of 4096 tokens, in pages of `page_tokens`.
    pub fn with_pages(kernels: Box<dyn DynKernels>, checkpoint: &Checkpoint, page_tokens: usize) -> Self {
        Self::build(kernels, checkpoint, page_tokens, checkpoint.trunk(), |id| checkpoint.expert(id))
    }

    pub fn from_tensors(
        kernels: impl DynKernels + 'static,
        checkpoint: &Checkpoint,
        trunk: Tensors,
        expert: impl Fn(ExpertId) -> Tensors,
    ) -> Self {
        Self::build(Box::new(kernels), checkpoint, 32, trunk, expert)
    }

    fn build(
        kernels: Box<dyn DynKernels>,
        checkpoint: &Checkpoint,
        page_tokens: usize,
        trunk: Tensors,
        expert: impl Fn(ExpertId) -> Tensors,
    ) -> Self {
        let spec = checkpoint.spec();
        let trunk = Trunk::load(&*kernels, spec, &trunk).expect("the trunk loads");
        let weights = |id| expert_weights(spec, id, &expert(id)).expect("the expert loads");
        let experts = spec.experts().map(|id| (id, kernels.expert(weights(id)))).collect();
        let pages = 4096 / page_tokens;
        let attention = spec.layers().iter().find_map(LayerSpec::attention).expect("a layer with attention");
        let shape = CacheShape {
            layers: spec.layers().len(),
            pages,
            page_tokens,
            heads: attention.heads,
            kv_heads: attention.kv_heads,
            head_dim: attention.head_dim,
            precision: KvPrecision::F32,
        };
        let cache = KvCache::uniform(&*kernels, shape);
        Self { experts, cache, page_tokens, pages: (0..pages as u32).collect(), kernels, trunk }
    }

    /// A sequence with at least `capacity` tokens of cache.
    pub fn solo(&mut self, capacity: usize) -> Solo {
        let take = |index| if index % 2 == 0 { self.pages.pop_back() } else { self.pages.pop_front() };
        let pages = (0..capacity.div_ceil(self.page_tokens)).map(take);
        Solo { used: 0, pages: pages.collect::<Option<_>>().expect("enough pages are free") }
    }

    pub fn context(&mut self) -> ForwardContext<'_> {
        ForwardContext { kernels: &mut *self.kernels, trunk: &self.trunk, cache: &mut self.cache, gate_bias: None }
    }

    pub fn serve(&mut self, call: &ExpertCall) -> Vec<f32> {
        let mut outputs = vec![f32::NAN; call.slots() * call.hidden];
        let input = self.kernels.upload(call.rows.clone(), call.hidden);
        for (index, pairs) in by_expert(&call.routes) {
            let expert = &self.experts[&ExpertId { layer: call.layer, index }];
            let rows: Vec<u32> = pairs.iter().map(|pair| pair.row).collect();
            let output = self.kernels.experts(&input, &[DeviceWork { expert, rows: &rows }]);
            let output = self.kernels.download(output);
            for (pair, row) in pairs.iter().zip(output.chunks_exact(call.hidden)) {
                outputs[pair.slot as usize * call.hidden..][..call.hidden].copy_from_slice(row);
            }
        }
        outputs
    }

    /// Computes the logits of several chunks together, and passes each expert call to `seen`.
    pub fn compute(&mut self, chunks: Vec<SequenceChunk>, mut seen: impl FnMut(&ExpertCall)) -> Vec<Vec<f32>> {
        let (mut batch, mut step) = self.context().begin(chunks).expect("valid chunks");
        loop {
            match step {
                Step::Logits(logits) => return logits,
                Step::NeedExperts => {
                    let call = self.context().call(&batch);
                    seen(&call);
                    let outputs = call.sums(&self.serve(&call)).into();
                    step = self.context().resume(&mut batch, outputs).expect("outputs of the right length");
                }
            }
        }
    }

    /// Advances one sequence alone, in batches as large as allowed.
    pub fn advance(
        &mut self,
        solo: &mut Solo,
        tokens: &[u32],
        want: Want,
        mut seen: impl FnMut(&ExpertCall),
    ) -> Vec<f32> {
        let mut logits = Vec::new();
        for chunk in tokens.chunks(CHUNK_ROWS) {
            let mut computed = self.compute(vec![solo.chunk(chunk, want)], &mut seen);
            solo.used += chunk.len();
            match want {
                Want::All => logits.append(&mut computed[0]),
                _ => logits = computed.remove(0),
            }
        }
        logits
    }
}
