//! Items that are public only for coel's other crates. They may change in any release.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use coel_adapters::ChatFormat;
pub use coel_encoder::internal as encoder;
pub use coel_image::internal as image;
pub use coel_kernels::internal::{ImageLayout, ImageSpan, ImageStyle, Profile, Tallied, Tally};
use coel_weights::config::ModelConfig;
use serde_json::Value;

pub use crate::budget::slots::SlotCut;
pub use crate::generation::rounds::generate_speculating;
pub use crate::nn::images::ImageRows;
pub use crate::serve::device::{
    probe::{select_except, select_for},
    workload::Workload,
};
use crate::serve::images::SharedSource;
pub use crate::serve::images::{BIDIRECTIONAL_TOKENS_MAX, ImageReply, ImageSource, cache_tokens};
pub use crate::serve::lineage::{Provenance, RemoteExpert, RemoteExperts, Tolerance, kernels_name};
pub use crate::serve::pace::{OffloadBenchmark, benchmark_bytes};
pub use crate::serve::prompt_watch::{LONG_MISS_TOKENS, Lookup, Obstacle, PromptWatch};
pub use crate::serve::retention::PROMPT_MARGIN;
pub use crate::serve::self_check::verdicts::{Verdict, recorded_verdicts};
use crate::serve::session::SessionOptions;
use crate::serve::setup::{EngineSetup, ExecutorKind};
pub use crate::serve::state_pool::SNAPSHOT_GAIN_MIN;
pub use crate::serve::unreadable::UnreadableExperts;
pub use crate::speculation::draft_model::{DraftModel, DraftSetup, VocabularyMismatch};
pub use crate::speculation::{DraftCounts, DraftRequest, Drafter, Drafting, Speculation, Verifier, Window};
pub use crate::system::guest::{
    Foreground, NICE_FAIR, NICE_LOW, Yields, at_compute_priority, compute_threads, favors_foreground, give_way,
    set_cpu_use, threads_or_default,
};
use crate::text::answer::{AnswerParser, Ending, Part};
pub use crate::text::chat::replacement::{ChatFormatError, TemplateFileError, read_template, template_source};
pub use crate::text::chat::sources::USER_TEMPLATE;
pub use crate::text::embedding::{EmbeddingTokenizer, EmbeddingTokenizerError};
use crate::text::grammar::{Constraint, Form, GrammarError};
pub use crate::text::images::{ChatImages, ImagePrompt, MissingPlaceholder, Vision};
use crate::text::model::{TextError, TextModel};
use crate::text::sequence::{Emitted, GenerateParams, Sequence, SequenceError};
use crate::text::tokenizer::{BREAK, Tokenizer};
use crate::tools::generate::{Generation, LocalError, LocalModel};
pub use crate::tools::local::reply::Reply;
pub use crate::tools::survey::noise::REFERENCE_ERROR;

/// `setup` with the smaller pool of recurrent state that `cut` describes.
pub fn with_slot_cut(setup: EngineSetup, cut: Option<SlotCut>) -> EngineSetup {
    EngineSetup { state_sessions_max: cut.map(|cut| cut.sessions), ..setup }
}

/// The [overhead](crate::budget::gpu::GpuMemory::overhead) of a model on a CUDA card of `card_bytes`.
pub fn cuda_overhead_bytes(spec: &coel_weights::config::ModelSpec, card_bytes: u64) -> u64 {
    let pools = coel_gpu::pools::Pools::cuda(card_bytes);
    crate::serve::scratch::overhead_bytes(&pools, ExecutorKind::Tuned, spec)
}

/// The prefix cache's store on disk.
pub mod disk {
    pub use crate::serve::disk::{EntryInfo, ModelCache, PromptCache, Refusal, Stored, StoredModel, fuzz};
}

/// The read rate of the disk that holds the weights.
pub mod disk_rate {
    pub use crate::offload::disk::probe::{PROBED_EXPERTS_MAX, StoredExpert, probe};
    pub use crate::offload::disk::rate::observed;
}

/// The paged experts that `engine` must load again, because reads from their files have failed.
pub fn unreadable_experts(engine: &crate::serve::engine::Engine) -> UnreadableExperts {
    engine.unreadable_experts()
}

/// A counter that increases whenever there are further [`unreadable_experts`].
pub fn failed_reads(engine: &crate::serve::engine::Engine) -> u64 {
    engine.failed_reads()
}

/// The instructions that an engine's GPU goes without, and why: "without tensor cores, because ...".
pub fn simpler_kernels(engine: &crate::serve::engine::Engine) -> Option<String> {
    engine.simpler_kernels()
}

/// A copy of `text` that uses the chat templates and EOS token of `format`.
pub fn with_chat_format(text: &TextModel, format: &ChatFormat) -> Result<TextModel, ChatFormatError> {
    let mut replaced = text.with_chat(text.chat.replaced(format, &text.tokenizer)?);
    if let Some(name) = format.special_tokens.get("eos_token") {
        replaced.end_with(name);
    }
    Ok(replaced)
}

/// Adds the message boundaries of `prompt` to `options`, so that the prefix cache keeps resume points there.
pub fn with_turns(options: SessionOptions, text: &TextModel, prompt: &[u32]) -> SessionOptions {
    let (system_end, user) = text.user_messages(prompt).unwrap_or_default();
    options.with_turns(system_end, user)
}

/// Whether [`with_turns`] has run for this chat template. Its first call may have to build the tokenizer's tables.
pub fn knows_turns(text: &TextModel) -> bool {
    text.knows_turns()
}

/// Gives a local or stage session the images of its prompt. The error says what is wrong with `spans`.
pub fn with_images(
    mut options: SessionOptions,
    style: ImageStyle,
    spans: Vec<ImageSpan>,
    source: Arc<dyn ImageSource>,
) -> Result<SessionOptions, String> {
    if !spans.is_empty() {
        options.images = ImageLayout::new(style, spans)?;
        options.image_source = Some(Arc::new(SharedSource(AssertUnwindSafe(source))));
    }
    Ok(options)
}

/// Keeps the pages that a session computes off the disk.
pub fn memory_only(mut options: SessionOptions) -> SessionOptions {
    options.is_memory_only = true;
    options
}

/// Lets a session's capacity exceed the KV pool. A step that ends beyond the pool still fails.
pub fn outgrowing_pool(mut options: SessionOptions) -> SessionOptions {
    options.may_outgrow_pool = true;
    options
}

/// Makes a session report its cache lookup and its progress to `watch`.
pub fn with_watch(mut options: SessionOptions, watch: PromptWatch) -> SessionOptions {
    options.watch = Some(watch);
    options
}

/// The token with exactly this name, if the model has it.
pub fn token_named(text: &TextModel, name: &str) -> Option<u32> {
    text.tokenizer.token_named(name)
}

/// The memory of a chat model's tokenizer, whose tables for encoding are built on first use.
pub mod tokenizer_memory {
    use std::time::Instant;

    use crate::text::model::TextModel;

    /// Reports the size in bytes now and whenever it changes. The observer replaces any earlier one, and is dropped
    /// with the tokenizer.
    pub fn observe(text: &TextModel, observer: impl FnMut(u64) + Send + 'static) {
        text.tokenizer.observe_size(Box::new(observer));
    }

    /// The `now` of the first call since the tables were last used. `None` if they are not built.
    pub fn idle_since(text: &TextModel, now: Instant) -> Option<Instant> {
        text.tokenizer.lazy_model().idle_since(now)
    }

    /// Frees the tables. It blocks while they are being built.
    pub fn free_tables(text: &TextModel) {
        text.free_tables();
    }
}

/// Removes the break markers from a rendered prompt. The result must not be tokenized, because these markers keep
/// message text from being read as control tokens.
pub fn without_breaks(prompt: &str) -> String {
    prompt.replace(BREAK, "")
}

/// Like [`TextModel::from_files`], but a template's compile error is deferred until the template is used. The model
/// still loads, so the user can replace the template.
pub fn lenient_text_model(config: &ModelConfig, files: &BTreeMap<String, Vec<u8>>) -> Result<TextModel, TextError> {
    TextModel::load(config, files)
}

/// Like [`Sequence::new`], but accepts any temperature and penalties that the sampler can compute, since Ollama's API
/// does not limit them.
pub fn lenient_sequence(
    prompt_tokens: Vec<u32>,
    params: GenerateParams,
    context_len: usize,
    tokenizer: Arc<Tokenizer>,
) -> Result<Sequence, SequenceError> {
    Sequence::lenient(prompt_tokens, params, context_len, tokenizer)
}

/// Ends a generation as if its latest token had reached `max_tokens`. If text was held back, returns it as a further
/// output of that token.
pub fn cut_short(sequence: &mut Sequence) -> Option<Emitted> {
    sequence.cut_short()
}

/// Like [`Sequence::chat_reply`], but closes the reasoning after `budget` tokens. `is_reasoning` is the result of
/// [`TextModel::open_reply`].
pub fn chat_reply_within(sequence: Sequence, is_reasoning: bool, budget: Option<usize>) -> Sequence {
    sequence.chat_reply_within(is_reasoning, budget)
}

/// The structured output format for calls to `tools`, which are in OpenAI's format. `None` if there are no tools.
pub fn calls_form(tools: &[&Value], several: bool) -> Option<Form> {
    Form::calls(tools.iter().copied(), several)
}

/// Like [`Form::unenforced`], but returns an error if `form` is too large or has an invalid schema.
pub fn try_unenforced(form: &Form) -> Result<Vec<String>, GrammarError> {
    form.try_unenforced()
}

/// Like [`TextModel::constrain_reply`], for a reply that may consist of `calls` instead.
pub fn constrain_reply_or_calls(
    text: &TextModel,
    form: &Form,
    calls: &Form,
    prompt: &[u32],
) -> Result<Constraint, GrammarError> {
    text.constrain_reply_or_calls(form, calls, prompt)
}

/// A parser for a reply from [`constrain_reply_or_calls`]. It treats JSON that merely names a tool as the answer, not
/// as a tool call.
pub fn parsing_form(parser: AnswerParser) -> AnswerParser {
    parser.with_form()
}

/// The constraint for a reply to the chat `prompt` that may call only the tools with these `names`, and is otherwise
/// free.
pub fn restrict_calls(text: &TextModel, names: &[String], prompt: &[u32]) -> Result<Constraint, GrammarError> {
    text.restrict_calls(names, prompt)
}

/// Like [`AnswerParser::finish`], for a reply that was not cut off. A call that is still open is repaired or voided.
pub fn finish_uncut(parser: &mut AnswerParser) -> Vec<Part> {
    parser.finish_as(Ending::Natural)
}

/// The error in each argument of a call that the parser has voided.
pub const MALFORMED_CALL: &str = crate::text::answer::MALFORMED_CALL;

/// Like [`LocalModel::run`], with speculative decoding.
pub fn run_speculating(
    model: &LocalModel,
    sequence: Sequence,
    speculation: Speculation,
    show: impl FnMut(&Emitted),
) -> Result<(Generation, DraftCounts), LocalError> {
    model.complete(&mut model.engine.open_session(sequence.tokens_max())?, sequence, None, speculation, show)
}

/// The fraction of time that the engine spent waiting for a CPU during its latest benchmark.
pub fn benchmark_wait_share(engine: &crate::serve::engine::Engine) -> f64 {
    engine.pace().wait_share
}

/// Both parts of the engine's latest benchmark. `None` without CPU offload.
pub fn offload_benchmark(engine: &crate::serve::engine::Engine) -> Option<OffloadBenchmark> {
    engine.pace().offload
}

/// The bytes of experts that the engine reads for each prompt chunk, or `None` if longer chunks save it no reads.
pub fn streamed_bytes(engine: &crate::serve::engine::Engine) -> Option<u64> {
    engine.uncached_bytes().filter(|_| engine.class().starts_with("cpu"))
}

/// Exempts a low-priority engine from yielding while `foreground` is active.
pub fn set_foreground(engine: &crate::serve::engine::Engine, foreground: Foreground) {
    engine.set_foreground(foreground);
}

/// Opens a local model, and also loads its MTP layer if it has one and there is enough memory.
pub fn open_with_mtp(
    dir: &std::path::Path,
    options: &crate::tools::local::LocalOptions,
    executor: ExecutorKind,
    adapter: crate::nn::adapter::RowAdapter,
) -> Result<LocalModel, LocalError> {
    LocalModel::load(dir, options, executor, None, adapter, None, true)
}

/// Opens a local model for one reply. With `loads_mtp`, like [`open_with_mtp`].
pub fn open_for_reply(
    dir: &std::path::Path,
    options: &crate::tools::local::LocalOptions,
    executor: ExecutorKind,
    adapter: crate::nn::adapter::RowAdapter,
    reply: Reply,
    loads_mtp: bool,
) -> Result<LocalModel, LocalError> {
    LocalModel::load(dir, options, executor, None, adapter, Some(reply), loads_mtp)
}

/// Like [`check_prompt`](crate::tools::text_file::check_prompt), before the model is opened.
pub fn check_prompt_length(text: &TextModel, context: usize, prompt: &str) -> Result<(), String> {
    crate::tools::text_file::check_length(&text.tokenizer, context, prompt)
}

/// Makes `model` hold the experts that it offloads from a GPU as a node does: in copies, and not in mapped files. `dir`
/// and `precision` are those that it was opened with.
pub fn unmap_offloaded_experts(
    model: &LocalModel,
    dir: &std::path::Path,
    precision: coel_weights::slices::Precision,
) -> Result<(), LocalError> {
    model.unmap_offloaded_experts(dir, precision)
}

/// The weight files of an export. With `has_tower`, the last part is the model's vision tower.
pub fn export_assembly(
    spec: &coel_weights::config::ModelSpec,
    parts: &[coel_weights::parts::Part],
    has_tower: bool,
    shard_bytes: u64,
) -> crate::tools::assembly::Assembly {
    crate::tools::assembly::Assembly::with_tower(spec, parts, has_tower, shard_bytes)
}
