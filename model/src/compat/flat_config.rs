//! Released functions that take or return a [`ModelConfig`].

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use coel_kernels::{
    DynKernels, Gated,
    kv::{CacheShape, KvPrecision},
};
use coel_weights::{
    config::{ModelConfig, ModelSpec},
    error::LoadError,
    layout::{self, ExpertId, LayerNames, TensorSpec},
    slices::Weight,
    tensors::Tensors,
};

use crate::{
    nn::{
        batch::{DecodeError, check_advance},
        forward::KvCache,
        rope::Rope,
        trunk::{Trunk, refuse_unused},
    },
    serve::{
        device::Device,
        engine::{Engine, EngineError, EngineOptions},
    },
    text::model::{TextError, TextModel},
    tools::{
        survey::{Survey, SurveyError, SurveySource, survey_with_spec},
        synth::SynthSpec,
    },
};

fn spec_of(config: &ModelConfig) -> ModelSpec {
    Arc::new(config.clone()).into()
}

/// Checks that a session with `used` of `capacity` tokens can be advanced by `tokens`.
pub fn check_tokens(config: &ModelConfig, used: usize, capacity: usize, tokens: &[u32]) -> Result<(), DecodeError> {
    check_advance(&spec_of(config), used, capacity, tokens)
}

/// Takes the weights of expert `id` from `tensors` without copying them. `tensors` must hold that expert and nothing
/// else.
pub fn expert_weights(config: &ModelConfig, id: ExpertId, tensors: &Tensors) -> Result<Gated<Weight>, LoadError> {
    refuse_unused(tensors, &layout::expert(config, id))?;
    gated(tensors, LayerNames::new(config, usize::from(id.layer)).expert(config, id.index))
}

fn gated(tensors: &Tensors, [gate, up, down]: [TensorSpec; 3]) -> Result<Gated<Weight>, LoadError> {
    let load = |spec: TensorSpec| tensors.weight(&spec.name, [spec.shape[0], spec.shape[1]]);
    Ok(Gated { gate: load(gate)?, up: load(up)?, down: load(down)? })
}

/// Like [`survey_with_spec`].
///
/// # Errors
/// [`SurveyError`].
pub fn survey(
    config: &Arc<ModelConfig>,
    trunk: &Tensors,
    tokens: &[u32],
    threads: usize,
    source: &mut (impl SurveySource + Send),
) -> Result<Survey, SurveyError> {
    survey_with_spec(&config.into(), trunk, tokens, threads, source)
}

impl Rope {
    pub fn new(config: &ModelConfig) -> Self {
        let spec = spec_of(config);
        let (rotary, dims) = spec.layers().iter().find_map(|layer| layer.rotary()).expect("a layer with attention");
        Self::of(rotary, dims)
    }
}

impl KvCache {
    /// An empty cache of `pages` pages, all reserved now. Every layer uses the pages of a chunk, with or without a
    /// window.
    ///
    /// It serves only models whose layers all have the attention that `config` describes. Others need an
    /// [`Engine`].
    pub fn new(
        kernels: &dyn DynKernels,
        config: &ModelConfig,
        pages: usize,
        page_tokens: usize,
        precision: KvPrecision,
    ) -> Self {
        let shape = CacheShape {
            layers: config.num_hidden_layers,
            pages,
            page_tokens,
            heads: config.num_attention_heads,
            kv_heads: config.num_key_value_heads,
            head_dim: config.head_dim,
            precision,
        };
        Self::uniform(kernels, shape)
    }
}

impl Trunk {
    /// Takes the trunk from `tensors`, which must hold it and nothing else.
    pub fn load(kernels: &dyn DynKernels, config: Arc<ModelConfig>, tensors: &Tensors) -> Result<Self, LoadError> {
        Self::load_with_spec(kernels, &config.into(), tensors)
    }

    pub fn config(&self) -> &Arc<ModelConfig> {
        self.spec.config()
    }
}

impl Engine {
    /// Starts the compute thread of `device` and waits for its first computation (on a GPU this may take seconds).
    /// [`Device::Auto`] falls back to the CPU.
    pub fn start(device: Device, config: Arc<ModelConfig>, options: EngineOptions) -> Result<Self, EngineError> {
        Self::start_with_spec(device, config.into(), options)
    }

    pub fn config(&self) -> &Arc<ModelConfig> {
        self.spec().config()
    }
}

impl SynthSpec {
    pub fn config(&self) -> &ModelConfig {
        self.model.config()
    }
}

impl TextModel {
    /// Reads the files that [`Checkpoint::files`](coel_weights::checkpoint::Checkpoint::files) lists, given as
    /// `(name, path)` pairs.
    pub fn from_paths(config: &ModelConfig, paths: Vec<(String, PathBuf)>) -> Result<Self, TextError> {
        Self::read_paths(&spec_of(config), paths)
    }

    /// Loads from the contents of those files, keyed by name.
    pub fn from_files(config: &ModelConfig, files: &BTreeMap<String, Vec<u8>>) -> Result<Self, TextError> {
        Self::checked(&spec_of(config), files)
    }
}
