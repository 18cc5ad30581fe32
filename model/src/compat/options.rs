//! The released options of engines and local models, and the constructors that take them.

use std::{ops::Range, path::Path};

use coel_kernels::kv::KvPrecision;
use coel_weights::{config::ModelSpec, slices::Precision};

use crate::{
    nn::adapter::RowAdapter,
    offload::{predict::Predictor, trained::PredictorMode},
    serve::{
        device::Device,
        engine::{Engine, EngineError},
        options::EngineSettings,
        setup::ExecutorKind,
    },
    system::guest::Yields,
    tools::local::{
        LocalError, LocalModel,
        settings::{LocalSettings, Purpose},
    },
};

/// The sizes, budgets and threading of an engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineOptions {
    /// The KV cache's capacity in tokens, shared by all sessions and rounded up to whole pages. Sliding-window layers
    /// store fewer. It also determines the number of [slots](coel_common::slots::StateSlots) of recurrent layers.
    pub kv_tokens: usize,
    /// Storage precision of the KV cache. The default, f32, stores keys and values without rounding.
    pub kv: KvPrecision,
    /// Tokens per KV page. It does not affect results.
    pub page_tokens: usize,
    /// The most rows in one expert call. Larger calls are rejected. It also limits the rows of the engine's own
    /// batches.
    pub rows_max: usize,
    /// Threads for CPU compute and CPU offload; 0 means one per available core.
    pub threads: usize,
    /// Runs the compute thread at a lower priority than latency-sensitive work.
    pub low_priority: bool,
    /// GPU memory for experts, in bytes. Experts that do not fit stay in host memory and run on the CPU, unless
    /// promoting them pays off. `None` puts all on the GPU. Ignored on the CPU.
    pub device_expert_bytes: Option<u64>,
    /// Size of the memory cache for experts on disk; 0 disables disk offload. `Engine::set_disk_cache_bytes` changes
    /// it.
    pub disk_cache_bytes: u64,
    /// Threads that read experts from disk.
    pub readers: usize,
    /// The method for predicting the next layer's experts.
    pub predictor: Predictor,
    /// Predicts for all rows and measures recall, even without disk offload.
    pub measure_recall: bool,
}

impl Default for EngineOptions {
    fn default() -> Self {
        let settings = EngineSettings::default();
        Self {
            kv_tokens: settings.kv_tokens,
            kv: settings.kv,
            page_tokens: settings.page_tokens,
            rows_max: settings.rows_max,
            threads: settings.threads,
            device_expert_bytes: settings.device_expert_bytes,
            disk_cache_bytes: settings.disk_cache_bytes,
            readers: settings.readers,
            measure_recall: settings.measure_recall,
            low_priority: false,
            predictor: settings.lookahead,
        }
    }
}

impl From<EngineOptions> for EngineSettings {
    fn from(options: EngineOptions) -> Self {
        Self {
            kv_tokens: options.kv_tokens,
            kv: options.kv,
            page_tokens: options.page_tokens,
            rows_max: options.rows_max,
            threads: options.threads,
            device_expert_bytes: options.device_expert_bytes,
            disk_cache_bytes: options.disk_cache_bytes,
            readers: options.readers,
            measure_recall: options.measure_recall,
            yields: if options.low_priority { Yields::Always } else { Yields::Never },
            predictor: PredictorMode::Lookahead,
            lookahead: options.predictor,
            ..Self::default()
        }
    }
}

/// Settings of an engine beyond its [`EngineOptions`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EngineSetup {
    pub executor: ExecutorKind,
    /// The layers to load and run; `None` means all, and `0..0` none.
    pub layers: Option<Range<usize>>,
}

impl EngineSetup {
    pub fn with_executor(self, executor: ExecutorKind) -> Self {
        Self { executor, ..self }
    }

    pub fn with_layers(self, layers: Range<usize>) -> Self {
        Self { layers: Some(layers), ..self }
    }

    /// Configures an engine that only holds experts and serves calls to them. It has no trunk and no KV pool.
    pub fn without_layers(self) -> Self {
        self.with_layers(0..0)
    }
}

impl Engine {
    /// Like [`start`](Self::start), for a model of any family.
    pub fn start_with_spec(device: Device, spec: ModelSpec, options: EngineOptions) -> Result<Self, EngineError> {
        Self::launch(device, spec, options.into())
    }

    /// Like [`start_with_spec`](Self::start_with_spec), with a choice of executor and of the layers to run.
    pub fn start_with(
        device: Device,
        spec: ModelSpec,
        options: EngineOptions,
        setup: EngineSetup,
    ) -> Result<Self, EngineError> {
        let EngineSetup { executor, layers } = setup;
        Self::launch(device, spec, EngineSettings { executor, layers, ..options.into() })
    }

    pub fn setup(&self) -> &EngineSetup {
        let EngineSettings { executor, layers, .. } = self.settings();
        self.queue.state.released_setup.get_or_init(|| EngineSetup { executor: *executor, layers: layers.clone() })
    }
}

/// Options for opening a local model.
#[derive(Clone, Debug)]
pub struct LocalOptions {
    pub device: Device,
    pub trunk: Precision,
    pub experts: Precision,
    /// Compute threads; 0 uses all cores.
    pub threads: usize,
    /// Tokens of KV cache. The default is one full context, or less if the memory has no space for it.
    pub kv_tokens: Option<usize>,
    /// The precision of the KV cache.
    pub kv: KvPrecision,
    /// The process's memory budget in bytes. Experts that do not fit stay on disk.
    pub memory: Option<u64>,
    /// The GPU memory budget in bytes; by default, its free memory. Experts that do not fit go to host memory. If this
    /// is set, `memory` bounds only host memory.
    pub vram: Option<u64>,
    /// Threads that read experts from disk; 0 takes the engine's default.
    pub readers: usize,
    /// Measures the recall of next-layer expert prediction for all rows, even if no expert is on disk.
    pub measure_recall: bool,
}

impl Default for LocalOptions {
    fn default() -> Self {
        let exact = Precision::Exact;
        Self {
            device: Device::Auto,
            trunk: exact,
            experts: exact,
            threads: 0,
            kv_tokens: None,
            kv: KvPrecision::F32,
            memory: None,
            vram: None,
            readers: 0,
            measure_recall: false,
        }
    }
}

impl From<&LocalOptions> for LocalSettings {
    fn from(options: &LocalOptions) -> Self {
        let LocalOptions { device, trunk, experts, threads, kv_tokens, kv, memory, vram, readers, measure_recall } =
            *options;
        let mut engine = EngineSettings { kv, threads, measure_recall, ..EngineSettings::default() };
        if readers > 0 {
            engine.readers = readers;
        }
        Self { device, trunk, experts, kv_tokens, memory, vram, engine, ..Self::default() }
    }
}

impl LocalModel {
    /// Loads a checkpoint at exact precision, using all cores. See [`open_with`](Self::open_with).
    pub fn open(dir: &Path, device: Device) -> Result<Self, LocalError> {
        Self::open_with(dir, &LocalOptions { device, ..LocalOptions::default() })
    }

    /// Loads a model folder. Weights are used in place if the device computes in host memory and the folder has the
    /// requested precision. Otherwise a checkpoint is sliced while loading.
    pub fn open_with(dir: &Path, options: &LocalOptions) -> Result<Self, LocalError> {
        Self::open_with_executor(dir, options, ExecutorKind::Tuned)
    }

    /// Like [`open_with`](Self::open_with), computing with `executor`.
    pub fn open_with_executor(dir: &Path, options: &LocalOptions, executor: ExecutorKind) -> Result<Self, LocalError> {
        Self::open_adapted(dir, options, executor, None, None)
    }

    /// Like [`open_with_executor`](Self::open_with_executor), for a tool that reads text files and holds `logit_rows`
    /// rows of logits. The memory for reading and for the logits is subtracted from the budget. The KV cache is at most
    /// one context long.
    pub fn open_for_texts(
        dir: &Path,
        options: &LocalOptions,
        executor: ExecutorKind,
        logit_rows: usize,
    ) -> Result<Self, LocalError> {
        Self::open_adapted(dir, options, executor, Some(logit_rows), None)
    }

    /// Like [`open_with_executor`](Self::open_with_executor) or, given `logit_rows`, like
    /// [`open_for_texts`](Self::open_for_texts). All sessions of the model use `adapter`, whose memory counts against
    /// the budgets.
    pub fn open_adapted(
        dir: &Path,
        options: &LocalOptions,
        executor: ExecutorKind,
        logit_rows: Option<usize>,
        adapter: RowAdapter,
    ) -> Result<Self, LocalError> {
        let mut settings = LocalSettings { adapter, ..options.into() };
        settings.engine.executor = executor;
        Self::load(dir, &settings, logit_rows.map_or(Purpose::Any, |logit_rows| Purpose::Texts { logit_rows }))
    }
}
