//! Engine configuration.

use std::ops::Range;

use coel_common::{CHUNK_ROWS, PAGE_TOKENS};
use coel_kernels::kv::KvPrecision;

use super::setup::ExecutorKind;
use crate::{
    lossy::LossySettings,
    offload::{disk::READERS, predict::Predictor, trained::PredictorMode},
    system::guest::Yields,
};

/// Everything that an engine is started with, besides its device and its model.
#[derive(Clone, Debug)]
pub struct EngineSettings {
    pub executor: ExecutorKind,
    /// The layers to load and run; `None` means all. With `0..0`, the engine only holds experts and serves calls.
    pub layers: Option<Range<usize>>,
    /// A limit on the sessions that have slots of recurrent state.
    pub state_sessions_max: Option<usize>,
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
    /// Which of the engine's work yields the CPU to other programs.
    pub yields: Yields,
    /// GPU memory for experts, in bytes. Experts that do not fit stay in host memory and run on the CPU, unless
    /// promoting them pays off. `None` puts all on the GPU. Ignored on the CPU.
    pub device_expert_bytes: Option<u64>,
    /// Size of the memory cache for experts on disk; 0 disables disk offload. `Engine::set_disk_cache_bytes` changes
    /// it.
    pub disk_cache_bytes: u64,
    /// Threads that read experts from disk.
    pub readers: usize,
    /// Which predictor of experts the engine starts with.
    pub predictor: PredictorMode,
    /// How the next layer's experts are predicted without training.
    pub lookahead: Predictor,
    /// Token fusion and pruning in calls to remote experts, which the expert source resolves for each link.
    pub lossy: LossySettings,
    /// Predicts for all rows and measures recall, even without disk offload.
    pub measure_recall: bool,
}

impl Default for EngineSettings {
    fn default() -> Self {
        Self {
            executor: ExecutorKind::default(),
            layers: None,
            state_sessions_max: None,
            kv_tokens: 4096,
            kv: KvPrecision::F32,
            page_tokens: PAGE_TOKENS,
            rows_max: CHUNK_ROWS,
            threads: 0,
            yields: Yields::Never,
            device_expert_bytes: None,
            disk_cache_bytes: 0,
            readers: READERS,
            predictor: PredictorMode::default(),
            lookahead: Predictor::default(),
            lossy: LossySettings::default(),
            measure_recall: false,
        }
    }
}
