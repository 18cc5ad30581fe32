//! Deprecated paths and names of release 4994005. `docs/rust-api.md` lists those that could not be kept.

#![allow(deprecated)]

pub(crate) mod flat_config;
pub(crate) mod options;

use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer};

use crate::budget::fit::{DeviceTooSmall, HostFit, Needs, TooSmall};
use crate::nn::codec::RowFormat;
use crate::offload::meter::OffloadStats;
use crate::serve::engine::{Engine, EngineError};
use crate::serve::pages::{PageTable, pages_for};
use crate::serve::scheduler::{RequestId, ScheduledChunk, Scheduler};
use crate::text::chat::Message;
use crate::text::tokenizer::{Tokenizer, TokenizerError};
use crate::weights::{layout::ExpertId, slices::PartBlobs, tensors::Tensors};

#[doc(hidden)]
#[deprecated(note = "moved to `tools::bench`")]
pub mod bench {
    pub use crate::tools::bench::{Bench, read_gb_s};
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::matrix` and `weights::memory`")]
pub mod bytes {
    pub use crate::weights::matrix::{DType, Matrix};
    pub use crate::weights::memory::{FileRange as Place, WeightBytes};
}

#[doc(hidden)]
#[deprecated(note = "moved to `text::chat`")]
pub mod chat {
    pub use crate::text::chat::{ChatError, ChatTemplate, Message};
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::checkpoint`")]
pub mod checkpoint {
    pub use crate::weights::checkpoint::Checkpoint;

    use std::{io, path::Path};

    use crate::weights::{config::ModelConfig, error::LoadError};

    /// Reads a checkpoint's `config.json` without opening its weights.
    pub fn read_config(dir: &Path) -> Result<ModelConfig, LoadError> {
        let path = dir.join("config.json");
        let file = path.display().to_string();
        match coel_weights::internal::read_model_file("config.json", &path) {
            Ok(bytes) => ModelConfig::parse(&String::from_utf8_lossy(&bytes))
                .map_err(|source| LoadError::Config { file, source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(LoadError::NotACheckpoint { dir: dir.display().to_string(), file: "config.json" })
            }
            Err(source) => Err(LoadError::Io { file, source }),
        }
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::config`")]
pub mod config {
    pub use crate::weights::config::{Architecture, ConfigError, ModelConfig, QkNorm};
}

#[doc(hidden)]
#[deprecated(note = "moved to `nn::batch` and `nn::forward`")]
pub mod decoder {
    pub use crate::nn::batch::{
        Batch as Flight, CHUNK_ROWS, DecodeError, SequenceChunk as Piece, Step, Want, check_tokens,
    };
    pub use crate::nn::forward::{ForwardContext as Core, KvCache};

    use crate::nn::sums::ExpertSums;

    /// Expert outputs by slot, which is the index of a route among all routes of a batch.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Outputs(Vec<Vec<f32>>);

    impl Outputs {
        /// The outputs of all slots, `[slots, d]`.
        pub fn whole(values: Vec<f32>, d: usize) -> Self {
            Self(values.chunks_exact(d).map(Vec::from).collect())
        }

        /// Sets the outputs of `slots` to `values`, `[slots.len(), d]`.
        pub fn add(&mut self, slots: &[u32], values: &[f32]) {
            let d = values.len() / slots.len().max(1);
            for (slot, output) in slots.iter().zip(values.chunks_exact(d.max(1))) {
                self.0[*slot as usize] = output.into();
            }
        }
    }

    #[doc(hidden)]
    impl Flight {
        #[deprecated(note = "use `ForwardContext::begin`")]
        pub fn begin(core: &mut Core<'_>, pieces: Vec<Piece>) -> Result<(Self, Step), DecodeError> {
            core.begin(pieces)
        }

        #[deprecated(note = "renamed to `chunks`")]
        pub fn pieces(&self) -> &[Piece] {
            self.chunks()
        }

        #[deprecated(note = "use `ForwardContext::resume`")]
        pub fn resume(&mut self, core: &mut Core<'_>, outputs: Outputs) -> Result<Step, DecodeError> {
            let d = core.trunk.config().hidden_size;
            let mut sums = ExpertSums::new(self.steps().to_vec(), d);
            let slots =
                self.routes().iter().enumerate().flat_map(|(row, routes)| routes.iter().map(move |route| (row, route)));
            for ((row, route), output) in slots.zip(&outputs.0).filter(|(_, output)| output.len() == d) {
                sums.add(row, route.weight, output);
            }
            core.resume(self, sums.into())
        }
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `serve::device`")]
pub mod device {
    pub use crate::serve::device::{Device, DeviceError};

    #[cfg(feature = "gpu")]
    pub mod vulkan {
        pub use crate::gpu::vulkan::{Opened, open};
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `nn::embedding`")]
pub mod embedding {
    pub use crate::nn::embedding::{Embedding, Stored};
}

#[doc(hidden)]
#[deprecated(note = "moved to `serve::engine`")]
pub mod engine {
    pub use crate::serve::block_on::block_on;
    pub use crate::serve::engine::{Activity, Engine, EngineError, EngineOptions, Ledger};

    /// The result of an expert call.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Computed {
        /// One row for each row index of the call, in order.
        pub outputs: Vec<f32>,
        /// The CPU's kernel class and precisions, if it computed experts that the GPU does not hold.
        pub by_host: Option<String>,
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `tools::eval`")]
pub mod eval {
    pub use crate::tools::eval::{
        ANSWER_TOKENS_MAX, Closeness, EvalError, LOGIT_ERROR_MAX, QaReport, REFERENCE_SHARE_MIN, ReferenceReport,
        TextReport, WINDOW_TOKENS, eval_qa, eval_reference, eval_text, eval_text_against,
    };
}

#[doc(hidden)]
#[deprecated(note = "moved to `nn::expert_call`")]
pub mod experts {
    pub use crate::nn::expert_call::{ExpertCall, Pair, by_expert};
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::folder`")]
pub mod folder {
    pub use crate::weights::folder::ModelFolder;
}

#[doc(hidden)]
#[deprecated(note = "moved to `budget::footprint`")]
pub mod footprint {
    pub use crate::budget::footprint::Footprint;
}

#[doc(hidden)]
#[deprecated(note = "moved to `tools::generate`")]
pub mod generate {
    pub use crate::tools::generate::{Generation, LocalError, LocalModel, LocalOptions};
}

#[doc(hidden)]
#[deprecated(note = "moved to `budget::inventory`")]
pub mod inventory {
    pub use crate::budget::inventory::{Fit, FormBytes, Inventory};
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::layout`")]
pub mod layout {
    pub use crate::weights::layout::{
        ExpertId, TensorSpec, embeddings, expert, experts, has_expert, head, layer, trunk,
    };
}

#[doc(hidden)]
#[deprecated(note = "moved to `tools::generate`")]
pub mod local {
    pub use crate::tools::generate::{LocalError, LocalModel, LocalOptions};
}

#[doc(hidden)]
#[deprecated(note = "moved to `serve::pages`")]
pub mod pages {
    pub use crate::serve::pages::{PAGE_TOKENS, PageTable, pages_for};

    pub type Pages = crate::serve::pages::Pages<()>;

    /// The reason that a page allocation failed.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Short {
        /// The whole pool has only `tokens`.
        Ever { tokens: usize },
        /// Only `tokens` are free now.
        Now { tokens: usize },
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::parts`")]
pub mod parts {
    pub use crate::weights::parts::{Part, PartKind, TensorRange, kinds, parts};
}

#[doc(hidden)]
#[deprecated(note = "moved to `tools::popularity`")]
pub mod popularity {
    pub use crate::tools::popularity::{
        CALIBRATION_NAME, CALIBRATION_TEXT, Popularity, WINDOW_TOKENS, route_popularity,
    };
}

#[doc(hidden)]
#[deprecated(note = "moved to `nn::rope`")]
pub mod rope {
    pub use crate::kernels::angles::Angles;
    pub use crate::nn::rope::Rope;
}

#[doc(hidden)]
#[deprecated(note = "moved to `nn::router`")]
pub mod router {
    pub use crate::nn::router::{Route, route};
}

#[doc(hidden)]
#[deprecated(note = "moved to `text::sampling`")]
pub mod sampling {
    pub use crate::text::sampling::{Choice, Logprobs, ParamError, Sampler, SamplingError, SamplingParams};
}

#[doc(hidden)]
#[deprecated(note = "moved to `serve::scheduler`")]
pub mod scheduler {
    pub use crate::serve::scheduler::{
        Decision, Limits, RequestId as Ticket, ScheduledChunk as Part, Scheduler, SessionId,
    };
}

#[doc(hidden)]
#[deprecated(note = "moved to `text::sequence`")]
pub mod sequence {
    pub use crate::text::sequence::{
        Emitted, FinishReason, GenerateParams, LOGPROBS_MAX, STOP_BYTES_MAX, STOP_STRINGS_MAX, Sequence, SequenceError,
        Usage,
    };
}

#[doc(hidden)]
#[deprecated(note = "moved to `serve::session`")]
pub mod session {
    pub use crate::serve::session::Session;
    pub use crate::serve::{Advanced, Routes};
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::slicing::sliced_folder`")]
pub mod sliced {
    pub use crate::weights::slicing::sliced_folder::{SLICES, SlicedFolder};
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::slices`")]
pub mod slices {
    pub use crate::weights::slices::{
        BASE_CELL, BLOCK_ROWS, BadPrecision, GROUP, NIBBLES, Precision, REFINE_CELL, Sliced, Weight, cells,
    };

    pub mod blob {
        pub use crate::weights::slices::{FORMAT, PartBlobs, Slice, SliceError, is_sliced};
        pub use crate::weights::slicing::part_slices::{PartBytes, part_bytes, write_part};
        pub use crate::weights::slicing::source::ReadAt;

        pub const FORMAT_KEY: &str = "coel.format";
        pub const SLICE_KEY: &str = "coel.slice";
    }

    pub mod constants {
        pub use crate::weights::slices::constants::{Constants, ZERO_MOST};

        pub const SCALE_MOST: i32 = 511;
        pub const ZERO_STEP: f32 = 2.25;
        pub const LOWEST_ZERO: f32 = -16.0;
        pub const MIDDLE: f32 = 7.5;
    }

    pub mod encode {
        pub use crate::weights::slices::encode::{
            EncodeError as Fault, EncodeErrorKind as FaultKind, Encoder, first_not_finite, slice_matrix,
        };
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::slicing`")]
pub mod slicing {
    pub use crate::weights::slicing::{Material, SlicingError, slice_checkpoint, write_slices};
}

#[doc(hidden)]
#[deprecated(note = "moved to `serve::expert_source`")]
pub mod source {
    pub use crate::serve::expert_source::{
        ExpertOutputs, ExpertReply, ExpertRequest, ExpertSource, Share, SourceError,
    };
}

#[doc(hidden)]
#[deprecated(note = "use `SlicedFolder::verify`")]
pub mod sums {
    pub use crate::weights::slicing::verify_checksums as verify;
}

#[doc(hidden)]
#[deprecated(note = "moved to `tools::survey`")]
pub mod survey {
    pub use crate::tools::survey::{Loss, Survey, SurveyError, SurveySource as Source, survey};
}

#[doc(hidden)]
#[deprecated(note = "moved to `tools::synth`")]
pub mod synth {
    pub use crate::tools::synth::{NAMES, SynthError, SynthSpec as Recipe};
}

#[doc(hidden)]
#[deprecated(note = "moved to `weights::tensors`")]
pub mod tensors {
    pub use crate::weights::error::LoadError;
    pub use crate::weights::tensors::{ElementType, HEADER_BYTES_MAX, TensorView, Tensors};
}

#[doc(hidden)]
#[deprecated(note = "moved to `offload`, `budget::fit` and `weights::memory`")]
pub mod tiers {
    pub use crate::offload::OffloadError as TierError;
    pub use crate::weights::memory::ReadError;

    pub mod buffer {
        pub use crate::weights::memory::{Buffer, Buffers, PAGE};
    }

    pub mod fit {
        pub use crate::budget::fit::{DeviceTooSmall, Fit, HostFit as Beneath, Needs, TooSmall};
    }

    pub mod meter {
        pub use crate::offload::meter::{DeviceStats, LayerRecall, OffloadStats as TierStats, Tally};
    }

    pub mod predict {
        pub use crate::offload::predict::Predictor;
    }

    pub mod recipe {
        pub use crate::weights::memory::ReadError;
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `text::tokenizer`")]
pub mod tokenizer {
    pub use crate::text::tokenizer::{Detokenizer, Tokenizer, TokenizerError};
}

#[doc(hidden)]
#[deprecated(note = "moved to `nn::trunk`")]
pub mod trunk {
    pub use crate::nn::trunk::Trunk;

    use crate::kernels::{Gated, Kernels};
    use crate::weights::{config::ModelConfig, error::LoadError, layout::ExpertId, tensors::Tensors};

    /// Loads an expert's matrices onto a device.
    pub fn load_expert<K: Kernels>(
        kernels: &K,
        config: &ModelConfig,
        id: ExpertId,
        tensors: &Tensors,
    ) -> Result<Gated<K::Matrix>, LoadError> {
        let Gated { gate, up, down } = crate::nn::trunk::expert_weights(config, id, tensors)?;
        Ok(Gated { gate: kernels.matrix(gate), up: kernels.matrix(up), down: kernels.matrix(down) })
    }
}

/// Re-exported by [`crate::kernels`].
pub(crate) mod in_kernels {
    #[doc(hidden)]
    pub use coel_kernels::compat::{download, works};

    #[doc(hidden)]
    #[deprecated(note = "moved to `gpu::kernels`")]
    #[cfg(feature = "gpu")]
    pub mod cube {
        pub use coel_gpu::kernels::compat::{Backend, Cube, CubeCache, CubeMatrix, CubeVector, CudaCube, VulkanCube};
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::kv`")]
    pub type CacheShape = coel_kernels::kv::CacheShape;

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::kv`")]
    pub type Span<'a> = coel_kernels::kv::Span<'a>;

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::cpu::activations`")]
    pub mod activations {
        pub use coel_kernels::cpu::activations::{Quantized, Scale, Values, View, quantize};
    }

    /// The kernels for CPUs.
    pub mod cpu {
        #[doc(hidden)]
        pub use coel_kernels::cpu::primitives::{rms_norm, silu_times};
        #[doc(inline)]
        pub use coel_kernels::cpu::*;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::cpu::exact`")]
    pub mod exact {
        pub use coel_kernels::cpu::exact::block;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::cpu::isa`")]
    pub mod isa {
        pub use coel_kernels::cpu::isa::Isa;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::cpu`")]
    pub mod packed {
        pub use coel_kernels::cpu::CpuKernels as Packed;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::kv`")]
    pub mod paged {
        pub use coel_kernels::cpu::kv_cache::{CpuCache as PackedCache, Half};
        pub use coel_kernels::kv::{CacheShape, Span};
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::cpu::sliced`")]
    pub mod sliced {
        pub use coel_kernels::cpu::sliced::{Sums, block};
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `kernels::cpu::threads`")]
    pub mod threads {
        pub use coel_kernels::cpu::threads::Pool;
    }
}

/// Re-exported by [`crate::text`].
pub(crate) mod in_text {
    #[doc(hidden)]
    #[deprecated(note = "moved to `text::model`")]
    pub type TextError = crate::text::model::TextError;

    #[doc(hidden)]
    #[deprecated(note = "moved to `text::model`")]
    pub type TextModel = crate::text::model::TextModel;
}

#[doc(hidden)]
impl Engine {
    #[deprecated(note = "renamed to `offload_stats`")]
    pub fn tiers(&self) -> OffloadStats {
        self.offload_stats()
    }

    #[deprecated(note = "use `sum_experts`")]
    pub async fn run_experts_telling(
        &self,
        layer: u16,
        rows: Vec<f32>,
        calls: Vec<(u16, Vec<u32>)>,
    ) -> Result<engine::Computed, EngineError> {
        let computed = self.compute_experts(layer, rows, RowFormat::F32, calls).await?;
        Ok(engine::Computed { outputs: computed.outputs, by_host: computed.cpu_class })
    }

    #[deprecated(note = "use `activity`")]
    pub fn kv_tokens_free(&self) -> usize {
        let activity = self.activity();
        let page_tokens = self.kv_tokens().checked_div(activity.pages).unwrap_or(0);
        self.kv_tokens().saturating_sub(activity.pages_used * page_tokens)
    }

    #[deprecated(note = "renamed to `load_expert_on_disk`")]
    pub async fn shelve_expert(&self, id: ExpertId, blobs: impl Into<PartBlobs>) -> Result<(), EngineError> {
        self.load_expert_on_disk(id, blobs).await
    }

    #[deprecated(note = "renamed to `load_expert_tensors_on_disk`")]
    pub async fn shelve_expert_tensors(&self, id: ExpertId, tensors: Tensors) -> Result<(), EngineError> {
        self.load_expert_tensors_on_disk(id, tensors).await
    }

    #[deprecated(note = "renamed to `set_disk_cache_bytes`")]
    pub async fn set_tier_bytes(&self, bytes: u64) -> Result<(), EngineError> {
        self.set_disk_cache_bytes(bytes).await
    }
}

#[doc(hidden)]
impl<T> crate::serve::pages::Pages<T> {
    #[deprecated(note = "renamed to `available`")]
    pub fn free(&self) -> usize {
        self.available()
    }

    #[deprecated(note = "use `grow`")]
    pub fn take(&mut self, tokens: usize) -> Result<PageTable, pages::Short> {
        let mut table = PageTable::default();
        let wanted = pages_for(tokens, self.page_tokens());
        if self.grow(&mut table, wanted) {
            Ok(table)
        } else if wanted > self.total() {
            Err(pages::Short::Ever { tokens: self.total() * self.page_tokens() })
        } else {
            Err(pages::Short::Now { tokens: self.available() * self.page_tokens() })
        }
    }

    #[deprecated(note = "use `cut`")]
    pub fn give_back(&mut self, mut table: PageTable) {
        self.cut(&mut table, 0);
    }
}

#[doc(hidden)]
impl Scheduler {
    #[deprecated(note = "renamed to `completed`")]
    pub fn landed(&mut self, parts: &[ScheduledChunk], now: Instant, took: Duration) -> Vec<RequestId> {
        self.completed(parts, now, took)
    }
}

#[doc(hidden)]
impl Needs {
    #[deprecated(note = "renamed to `fit_device`")]
    pub fn above(&self, budget: u64) -> Result<u64, DeviceTooSmall> {
        self.fit_device(budget)
    }

    #[deprecated(note = "renamed to `fit_host`")]
    pub fn beneath(&self, budget: u64, device: u64) -> Result<HostFit, TooSmall> {
        self.fit_host(budget, device)
    }
}

impl Eq for Message {}

/// Reads `role` and `content`, and ignores other fields.
impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Fields {
            role: String,
            content: String,
        }
        Fields::deserialize(deserializer).map(|Fields { role, content }| Self::new(role, content))
    }
}

#[doc(hidden)]
impl Tokenizer {
    #[deprecated(note = "compare `vocab_size` with the model's")]
    pub fn fits(&self, vocab_size: usize) -> Result<(), TokenizerError> {
        if self.vocab_size() > vocab_size {
            return Err(TokenizerError::VocabularyMismatch { tokenizer: self.vocab_size(), model: vocab_size });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::kernels::{self, Kernels, cpu::CpuKernels, kv::KvPrecision};
    use crate::nn::trunk::Trunk;
    use crate::weights::checkpoint::Checkpoint;

    #[test]
    fn deprecated_page_allocation_is_all_or_nothing() {
        let mut pool = pages::Pages::for_tokens(128, 32);
        assert_eq!(pool.take(129), Err(pages::Short::Ever { tokens: 128 }));
        let table = pool.take(65).unwrap();
        assert_eq!((table.pages().len(), pool.take(33)), (3, Err(pages::Short::Now { tokens: 32 })));
        pool.give_back(table);
        assert_eq!(pool.free(), 4);
    }

    #[test]
    fn deprecated_kernel_functions_and_message_parsing_still_work() {
        let mut cpu = CpuKernels::default();
        assert!(kernels::works(&mut cpu));
        assert_eq!(kernels::download(cpu.upload(vec![1.0, 2.0, 3.0, 4.0], 2)), [1.0, 2.0, 3.0, 4.0]);
        let message: Message = serde_json::from_str(r#"{"role": "user", "content": "hi", "other": 1}"#).unwrap();
        assert_eq!(message, Message::new("user", "hi"));
    }

    #[test]
    fn deprecated_outputs_by_slot_match_the_current_api() {
        let checkpoint =
            Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families/mixtral")).unwrap();
        let (config, mut cpu) = (checkpoint.config(), CpuKernels::default());
        let trunk = Trunk::load(&cpu, config.clone(), &checkpoint.trunk()).unwrap();
        let d = config.hidden_size;
        let mut logits = |by_slot: bool| {
            let cache = &mut decoder::KvCache::new(&cpu, config, 1, 32, KvPrecision::F32);
            let mut core = decoder::Core { kernels: &mut cpu, trunk: &trunk, cache, gate_bias: None };
            let piece = decoder::Piece { tokens: vec![5, 9, 7], past: 0, pages: vec![0], wanted: 1 };
            let (mut flight, mut step) = decoder::Flight::begin(&mut core, vec![piece]).unwrap();
            while step == decoder::Step::NeedExperts {
                let pairs: Vec<_> = experts::by_expert(flight.routes()).into_values().flatten().collect();
                let mut outputs = decoder::Outputs::whole(vec![0.0; pairs.len() * d], d);
                let mut sums = crate::nn::sums::ExpertSums::new(flight.steps().to_vec(), d);
                for pair in pairs {
                    let output: Vec<f32> = (0..d).map(|i| (i as f32 + 3.0 * pair.slot as f32).sin() / 64.0).collect();
                    outputs.add(&[pair.slot], &output);
                    sums.add(pair.row as usize, pair.weight, &output);
                }
                step = if by_slot { flight.resume(&mut core, outputs) } else { core.resume(&mut flight, sums.into()) }
                    .unwrap();
            }
            step
        };
        assert_eq!(logits(true), logits(false));
    }
}
