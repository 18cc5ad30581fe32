//! Items that are public only for coel's other crates.

pub use coel_encoder::internal as encoder;
pub use coel_image::internal as image;
pub use coel_kernels::internal::{ImageLayout, ImageSpan, ImageStyle, Profile, Tallied, Tally};

pub use crate::budget::slots::SlotCut;
pub use crate::generation::rounds::generate_speculating;
pub use crate::nn::images::ImageRows;
pub use crate::serve::device::{
    probe::{select_except, select_for},
    workload::Workload,
};
pub use crate::serve::images::{BIDIRECTIONAL_TOKENS_MAX, ImageReply, ImageSource, cache_tokens};
pub use crate::serve::lineage::{Provenance, RemoteExpert, RemoteExperts, Tolerance, after_rounding, kernels_name};
pub use crate::serve::options::EngineSettings;
pub use crate::serve::pace::{OffloadBenchmark, benchmark_bytes};
pub use crate::serve::prompt_watch::{LONG_MISS_TOKENS, Lookup, Obstacle, PromptWatch};
pub use crate::serve::retention::PROMPT_MARGIN;
pub use crate::serve::self_check::verdicts::{Verdict, forget_failed_verdicts, recorded_verdicts};
use crate::serve::setup::ExecutorKind;
pub use crate::serve::state_pool::SNAPSHOT_GAIN_MIN;
pub use crate::serve::tasks::{ComputeTask, ComputeTasks};
pub use crate::serve::unreadable::UnreadableExperts;
pub use crate::speculation::draft_model::{DraftModel, DraftSetup, VocabularyMismatch};
pub use crate::speculation::{DraftCounts, DraftRequest, Drafter, Drafting, Speculation, Verifier, Window};
pub use crate::system::guest::{
    Foreground, NICE_FAIR, NICE_LOW, Yields, at_compute_priority, favors_foreground, give_way, set_background_yields,
    threads_or_default,
};
pub use crate::text::chat::replacement::{ChatFormatError, TemplateFileError, read_template, template_source};
pub use crate::text::chat::sources::USER_TEMPLATE;
pub use crate::text::embedding::{EmbeddingTokenizer, EmbeddingTokenizerError};
pub use crate::text::images::{ChatImages, ImagePrompt, MissingPlaceholder, Vision};
use crate::text::tokenizer::BREAK;
pub use crate::tools::local::reply::Reply;
pub use crate::tools::local::settings::{LocalSettings, Purpose};
pub use crate::tools::survey::noise::REFERENCE_ERROR;

/// The [overhead](crate::budget::gpu::GpuMemory::overhead) of a model on a CUDA card of `card_bytes`.
pub fn cuda_overhead_bytes(spec: &coel_weights::config::ModelSpec, card_bytes: u64) -> u64 {
    let pools = coel_gpu::pools::Pools::cuda(card_bytes);
    crate::serve::scratch::overhead_bytes(&pools, ExecutorKind::Tuned, spec)
}

/// The prefix cache's store on disk.
pub mod disk {
    pub use crate::serve::disk::{EntryInfo, ModelCache, PromptCache, Refusal, Stored, StoredModel, fuzz};
}

/// Matmuls that idle peers share.
pub mod shares {
    pub use coel_common::internal::HELPERS_MAX;

    pub use crate::nn::shares::call::{
        CopyDigests, HelpRefusal, HelperLink, HelperLost, HelperPeer, HelperSource, MatmulPart, PartCall, PartOutcome,
        PartOutputs, PartReply, ProductPart,
    };
}

/// The read rate of the disk that holds the weights.
pub mod disk_rate {
    pub use crate::offload::disk::probe::{PROBED_EXPERTS_MAX, StoredExpert, probe};
    pub use crate::offload::disk::rate::observed;
}

/// Removes the break markers from a rendered prompt. The result must not be tokenized, because these markers keep
/// message text from being read as control tokens.
pub fn without_breaks(prompt: &str) -> String {
    prompt.replace(BREAK, "")
}

/// The error in each argument of a call that the parser has voided.
pub const MALFORMED_CALL: &str = crate::text::answer::MALFORMED_CALL;
