//! Deprecated paths and names of release 4994005. `docs/rust-api.md` lists those that could not be kept.

#![allow(deprecated)]

use crate::offload::meter::OffloadStats;
use crate::serve::engine::{Engine, EngineError};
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

    use std::{fs, io, path::Path};

    use crate::weights::{config::ModelConfig, error::LoadError};

    /// Reads a checkpoint's `config.json` without opening its weights.
    pub fn read_config(dir: &Path) -> Result<ModelConfig, LoadError> {
        let path = dir.join("config.json");
        let file = path.display().to_string();
        match fs::read_to_string(&path) {
            Ok(text) => ModelConfig::parse(&text).map_err(|source| LoadError::Config { file, source }),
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
}

#[doc(hidden)]
#[deprecated(note = "moved to `serve::device`")]
pub mod device {
    pub use crate::serve::device::{Device, DeviceError};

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
}

#[doc(hidden)]
impl Tokenizer {
    #[deprecated(note = "compare `vocab_size` with the model's")]
    pub fn fits(&self, vocab_size: usize) -> Result<(), TokenizerError> {
        match self.vocab_size() {
            tokenizer if tokenizer > vocab_size => {
                Err(TokenizerError::VocabularyMismatch { tokenizer, model: vocab_size })
            }
            _ => Ok(()),
        }
    }
}
