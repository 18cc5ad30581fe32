//! Commands that run a model in this process, without a node.

mod wire;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{ArgGroup, Args};
use coel_model::internal::{
    DraftSetup, Speculation, open_with_mtp, run_speculating, threads_or_default, with_chat_format,
};
use coel_model::kernels::is_batch_invariant;
use coel_model::kernels::kv::KvPrecision;
use coel_model::nn::adapter::{LoadedAdapter, RowAdapter};
use coel_model::nn::wire_costs::WireSetting;
use coel_model::serve::device::Device;
use coel_model::serve::setup::ExecutorKind;
use coel_model::text::chat::Message;
use coel_model::text::sampling::SamplingParams;
use coel_model::text::sequence::{GenerateParams, Sequence};
use coel_model::tools::eval::{
    LOGIT_ROWS, RemoteExperts, TextReport, WINDOW_TOKENS, eval_qa, eval_reference, eval_text, eval_text_against,
};
use coel_model::tools::gate_bias;
use coel_model::tools::generate::{LocalModel, LocalOptions};
use coel_model::tools::local::{LocalError, Resolved};
use coel_model::tools::popularity;
use coel_model::tools::predictor::PredictorChoice;
use coel_model::tools::text_file::{self, Rereadable};
use coel_model::tools::trace::write_trace;
use coel_model::weights::folder::ModelFolder;
use coel_model::weights::input::target;
use coel_model::weights::slices::Precision;
use serde::Serialize;

use super::console::{ReplyText, note, stdout};
use super::folders::{model_dir, require_experts};
use super::policies::{self, Comparison};
use super::{Failure, Output, draft, print, stdin};
use crate::config::Size;
use crate::deployment::experts::loopback::{Loopback, LoopbackOptions};

/// Context length for `eval --qa` and `eval --reference` if the model's full context does not fit in memory.
const SHORT_CONTEXT_TOKENS: usize = 2048;

/// A model on this machine.
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// A checkpoint directory, a GGUF file, slices from `coel model slice`, or a Hub name (ORG/NAME[@REVISION][:Q4_K_M]), which
    /// is downloaded to the Hugging Face cache.
    #[arg(long, value_name = "MODEL")]
    model: PathBuf,
    /// A LoRA adapter for the model, as a folder in PEFT's format. It counts against --memory.
    #[arg(long, value_name = "DIR")]
    adapter: Option<PathBuf>,
    /// `auto`, `cpu`, `cuda:N` or `vulkan:N` (`metal:N` on macOS).
    #[arg(long, env = "COEL_DEVICE", default_value = "auto")]
    device: String,
    /// `tuned` (coel's own kernels) or `burn` (burn's tensor operations: slower, and not batch-invariant).
    #[arg(long, value_name = "EXECUTOR", env = "COEL_EXECUTOR", default_value_t)]
    executor: ExecutorKind,
    /// Precision of the experts: `q4`, `q8`, or `exact` (as in the checkpoint).
    #[arg(long, value_name = "PRECISION", default_value_t = Precision::Exact)]
    precision: Precision,
    /// Precision of the trunk, i.e. everything but the experts [default: as --precision].
    #[arg(long, value_name = "PRECISION")]
    trunk: Option<Precision>,
    /// Precision of the KV cache: `f32`, `f16` or `q8` [default: f16; f32 for `eval`].
    #[arg(long, value_name = "PRECISION")]
    kv: Option<KvPrecision>,
    /// Compute threads [default: one per physical core].
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, value_parser = threads)]
    threads: usize,
    /// Hard memory limit. Experts that do not fit stay on disk and are read on demand [default: no limit].
    #[arg(long, value_name = "SIZE", env = "COEL_MEMORY")]
    memory: Option<Size>,
    /// Hard GPU memory limit. Experts that do not fit stay in host memory, which --memory bounds, and are computed on the CPU
    /// or uploaded, whichever is faster [default: the GPU's free memory].
    #[arg(long, value_name = "SIZE", env = "COEL_VRAM")]
    vram: Option<Size>,
    /// Threads that read experts from disk [default: 2].
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, requires = "memory")]
    readers: usize,
    /// How offloaded experts are predicted: `auto`, `trained`, `lookahead`, `off`, or a file from `coel predictor train`.
    ///
    /// `auto` uses the trained predictor for experts on disk. It starts from coel.predictor in the model's folder if that
    /// exists, and learns as it runs.
    #[arg(long, value_name = "PREDICTOR", env = "COEL_PREDICTOR", default_value = "lookahead")]
    predictor: PredictorChoice,
    /// Whether weights that were quantized already are sliced.
    #[arg(skip)]
    is_requantized: bool,
}

fn threads(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|threads| *threads <= 1024)
        .ok_or_else(|| "write a number up to 1024; 0: one for each physical core".to_owned())
}

impl LocalArgs {
    /// Resolves a Hub name to its cache directory, downloading it if necessary, and adjusts the precisions to those
    /// that a quantized model supports. Call this before opening the model.
    pub fn fetch(&mut self) -> Result<(), Failure> {
        self.device()?;
        self.model = model_dir(&self.model)?;
        if [self.precision, self.trunk()] != [Precision::Exact; 2] {
            let folder = ModelFolder::open(&self.model).map_err(LocalError::from)?;
            let held = Resolved::new(&folder, self.trunk(), self.precision).map_err(Failure::usage)?;
            held.notice.iter().for_each(|notice| note(format_args!("Warning: {notice}.")));
            self.precision = held.experts;
            self.trunk = self.trunk.map(|_| held.trunk).or(Some(held.trunk).filter(|trunk| *trunk != held.experts));
            self.is_requantized = held.is_requantized;
        }
        Ok(())
    }

    /// Adds the type of a quantized model to a JSON object, and whether it is quantized twice.
    fn describe_source(&self, model: &LocalModel, fields: &mut serde_json::Value) {
        if let Some((fields, source_type)) = fields.as_object_mut().zip(model.engine.spec().quantization()) {
            fields.insert("source_type".into(), source_type.into());
            fields.insert("quantized_twice".into(), self.is_requantized.into());
        }
    }

    /// The experts' precision.
    pub fn precision(&self) -> Precision {
        self.precision
    }

    /// The trunk's precision.
    pub fn trunk(&self) -> Precision {
        self.trunk.unwrap_or(self.precision)
    }

    /// The precision of the KV cache.
    pub fn kv(&self) -> KvPrecision {
        self.kv.unwrap_or_default()
    }

    /// The model's folder.
    pub fn dir(&self) -> &Path {
        &self.model
    }

    /// The memory limit in bytes, if any.
    pub fn memory(&self) -> Option<u64> {
        self.memory.map(|size| size.0)
    }

    /// The GPU memory limit in bytes, if any.
    pub(crate) fn vram(&self) -> Option<u64> {
        self.vram.map(|size| size.0)
    }

    /// Replaces `--device`.
    pub(super) fn set_device(&mut self, device: Device) {
        self.device = device.to_string();
    }

    /// Parses `--device`, which must name a single device.
    pub fn device(&self) -> Result<Device, Failure> {
        crate::config::check_vram(self.vram()).map_err(Failure::usage)?;
        match crate::config::parse_devices(&self.device).map_err(Failure::usage)?[..] {
            [device] => Ok(device),
            _ => Err(Failure::usage(format!(
                "--device {}: this command runs on one device; only a node (`coel up`, `coel run`) uses a list",
                self.device
            ))),
        }
    }

    pub(crate) fn executor(&self) -> ExecutorKind {
        self.executor
    }

    pub(crate) fn has_adapter(&self) -> bool {
        self.adapter.is_some()
    }

    fn load_adapter(&self) -> Result<RowAdapter, Failure> {
        let Some(dir) = &self.adapter else { return Ok(None) };
        let folder = ModelFolder::open(&self.model).map_err(LocalError::from)?;
        Ok(Some(Arc::new(LoadedAdapter::from_peft(folder.spec(), dir).map_err(Failure::new)?)))
    }

    pub(super) fn predictor(&self) -> &PredictorChoice {
        &self.predictor
    }

    fn with_predictor(&self, model: LocalModel) -> Result<LocalModel, Failure> {
        self.predictor.apply(&model.engine, &self.model)?;
        Ok(model)
    }

    /// Opens the model for a tool that reads text files and holds `logit_rows` rows of logits, within the same budget. A tool
    /// that works in a `window` gets a KV cache of that size. Others get the full context, or a short one if that does not fit.
    pub(super) fn open_for_texts(
        &self,
        window: Option<usize>,
        logit_rows: usize,
        measure_recall: bool,
    ) -> Result<LocalModel, Failure> {
        let options = LocalOptions { measure_recall, ..self.options()? };
        let adapter = self.load_adapter()?;
        let open = |kv_tokens| {
            let options = LocalOptions { kv_tokens, ..options.clone() };
            LocalModel::open_adapted(&self.model, &options, self.executor, Some(logit_rows), adapter.clone())
        };
        self.with_predictor(match open(window) {
            Err(LocalError::TooSmall(_) | LocalError::Slicing { .. } | LocalError::Pool { .. }) if window.is_none() => {
                open(Some(SHORT_CONTEXT_TOKENS))?
            }
            opened => opened?,
        })
    }

    fn options(&self) -> Result<LocalOptions, Failure> {
        Ok(LocalOptions {
            device: self.device()?,
            trunk: self.trunk(),
            experts: self.precision,
            threads: self.threads(),
            kv: self.kv(),
            memory: self.memory(),
            vram: self.vram(),
            readers: self.readers,
            ..LocalOptions::default()
        })
    }

    /// Opens the model with a KV cache of `kv_tokens`, or of one full context. `measure_recall` records the recall of
    /// expert prediction.
    pub fn open_with(&self, kv_tokens: Option<usize>, measure_recall: bool) -> Result<LocalModel, Failure> {
        let options = LocalOptions { kv_tokens, measure_recall, ..self.options()? };
        self.with_predictor(LocalModel::open_adapted(&self.model, &options, self.executor, None, self.load_adapter()?)?)
    }

    /// Opens the model and its drafters within one budget.
    fn open_speculating(&self, draft: Option<&Path>) -> Result<(LocalModel, Speculation), Failure> {
        let (mut options, adapter) = (self.options()?, self.load_adapter()?);
        let Some(source) = draft else {
            let model = open_with_mtp(&self.model, &options, self.executor, adapter)?;
            return Ok((self.with_predictor(model)?, Speculation::on()));
        };
        let LocalOptions { device, threads, vram, .. } = options;
        let (flag, limit) =
            if vram.is_some() { ("--vram", &mut options.vram) } else { ("--memory", &mut options.memory) };
        let budget = limit.map(|bytes| (flag, bytes));
        let draft = draft::open(source, DraftSetup { device, threads, low_priority: false, budget })?;
        *limit = limit.map(|bytes| bytes - draft.bytes());
        let model =
            self.with_predictor(LocalModel::open_adapted(&self.model, &options, self.executor, None, adapter)?)?;
        draft.check(&model.text.tokenizer).map_err(Failure::usage)?;
        let drafter = draft.drafter(&model.text.tokenizer).expect("the vocabulary was checked");
        Ok((model, Speculation::on().with_drafter(drafter)))
    }

    /// Opens the model at the given precisions, ignoring the precision flags.
    pub fn open_as(
        &self,
        trunk: Precision,
        experts: Precision,
        kv_tokens: Option<usize>,
    ) -> Result<LocalModel, Failure> {
        let options = LocalOptions { trunk, experts, kv_tokens, ..self.options()? };
        self.with_predictor(LocalModel::open_adapted(&self.model, &options, self.executor, None, self.load_adapter()?)?)
    }

    /// The number of compute threads.
    pub fn threads(&self) -> usize {
        threads_or_default(self.threads)
    }
}

/// `coel generate`.
#[derive(Debug, Args)]
pub struct Generate {
    #[command(flatten)]
    local: LocalArgs,
    /// Text to continue. Text that is piped to stdin comes before it.
    prompt: String,
    #[arg(long, help = stdin::SHORT_HELP, long_help = stdin::HELP)]
    stdin: bool,
    /// Treat the prompt as a user message and apply the chat template.
    #[arg(long)]
    chat: bool,
    /// Use this Jinja chat template instead of the model's. Implies --chat.
    #[arg(long, value_name = "FILE")]
    chat_template: Option<PathBuf>,
    /// Maximum number of tokens to generate [default: to the end of the context].
    #[arg(long, value_name = "N")]
    max_tokens: Option<usize>,
    /// Sampling temperature; 0 is greedy.
    #[arg(long, default_value_t = 0.0)]
    temperature: f32,
    /// Nucleus sampling: keep the most likely tokens up to this cumulative probability.
    #[arg(long, default_value_t = 1.0)]
    top_p: f32,
    /// Keep this many of the likeliest tokens; 0 keeps all.
    #[arg(long, default_value_t = 0)]
    top_k: usize,
    /// Keep tokens at least this likely, relative to the likeliest.
    #[arg(long, default_value_t = 0.0)]
    min_p: f32,
    /// Values above 1 penalize tokens that have appeared before.
    #[arg(long, default_value_t = 1.0)]
    repetition_penalty: f32,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Stop sequence; may be repeated.
    #[arg(long, value_name = "TEXT")]
    stop: Vec<String>,
    /// Speculative decoding: verify several drafted tokens in one pass, with identical output [default: on].
    #[arg(long, env = "COEL_SPECULATE", value_name = "on|off", hide_possible_values = true)]
    speculate: Option<bool>,
    /// A small model with the same vocabulary that drafts tokens. It counts against --vram, or else --memory.
    #[arg(long, value_name = "MODEL")]
    draft: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

impl Generate {
    /// Streams the continuation to stdout.
    pub fn run(mut self) -> Result<(), Failure> {
        let params = GenerateParams {
            max_tokens: self.max_tokens,
            sampling: SamplingParams {
                temperature: self.temperature,
                top_p: self.top_p,
                top_k: self.top_k,
                min_p: self.min_p,
                repetition_penalty: self.repetition_penalty,
                seed: self.seed,
                ..SamplingParams::default()
            },
            stop: self.stop,
            logprobs: None,
            ignore_eos: false,
        };
        params.validate().map_err(Failure::usage)?;
        let prompt = stdin::before_prompt(self.prompt, self.stdin)?;
        let format = super::template::read(self.chat_template.as_deref())?;
        self.local.fetch()?;
        let (mut model, speculation) = match self.speculate.unwrap_or(true) {
            true => self.local.open_speculating(self.draft.as_deref())?,
            false => (self.local.open_with(None, false)?, Speculation::off()),
        };
        if let Some(format) = &format {
            model.text = with_chat_format(&model.text, format)
                .map_err(|why| Failure::new(format!("the chat template cannot be used: {why}")))?;
        }
        text_file::check_prompt(&model, &prompt).map_err(Failure::new)?;
        let json = self.output.json;
        let mut reply = ReplyText::new(std::io::stdout().is_terminal());
        let mut shown = Ok(());
        let show = |emitted: &coel_model::text::sequence::Emitted| {
            if !json && shown.is_ok() {
                let mut stdout = std::io::stdout();
                shown = write!(stdout, "{}", reply.push(&emitted.text)).and_then(|()| stdout.flush());
            }
        };
        let context = model.engine.config().max_position_embeddings.min(model.engine.kv_tokens());
        let sequence = |prompt| Sequence::new(prompt, params, context, model.text.tokenizer.clone());
        let sequence = if self.chat || format.is_some() {
            sequence(model.text.chat_prompt(&vec![Message::user(&prompt)].into())?)?.starting_text().chat_reply()
        } else {
            sequence(model.text.tokenizer.encode(&prompt, true)?)?
        };
        let (answer, drafts) = run_speculating(&model, sequence, speculation, show)?;
        shown?;
        if json {
            let mut fields = serde_json::json!({
                "text": answer.text,
                "tokens": answer.tokens,
                "finish_reason": answer.finish.as_str(),
                "prompt_tokens": answer.usage.prompt_tokens,
                "completion_tokens": answer.usage.completion_tokens,
                "drafted_tokens": drafts.drafted,
                "accepted_tokens": drafts.accepted,
                "kernel_class": model.engine.class(),
                "other_classes": answer.other_classes,
                "batch_invariant": is_batch_invariant(model.engine.class()),
                "precision": self.local.precision.name(),
                "trunk": self.local.trunk().name(),
            });
            self.local.describe_source(&model, &mut fields);
            return print::json(&fields);
        }
        writeln!(std::io::stdout(), "{}", reply.finish())?;
        Ok(())
    }
}

/// `coel model trace`.
#[derive(Debug, Args)]
pub struct Trace {
    #[command(flatten)]
    local: LocalArgs,
    /// Text files, one after the other; `-` is stdin.
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    text: Vec<PathBuf>,
    /// Where the trace goes: safetensors with `experts` and `weights`, `[tokens, layers, num_experts_per_tok]`.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

impl Trace {
    /// Runs the texts through the model, and writes each token's routing.
    pub fn run(mut self) -> Result<(), Failure> {
        text_file::check(&self.text)?;
        target::check_file(&self.out, &self.text)?;
        self.local.fetch()?;
        require_experts(self.local.dir(), "coel model trace")?;
        let model = self.local.open_for_texts(Some(popularity::WINDOW_TOKENS), 0, false)?;
        let tokens = write_trace(&model, &self.text, &self.out)?;
        if self.out != Path::new("/dev/stdout") {
            writeln!(stdout(), "{tokens} tokens through {} layers", model.engine.config().sparse_layers().count())?;
        }
        Ok(())
    }
}

/// `coel model gate-bias`.
#[derive(Debug, Args)]
pub struct FitGateBias {
    #[command(flatten)]
    local: LocalArgs,
    /// Representative text. The bias is fitted on the first half and validated on the second.
    #[arg(long, value_name = "FILE")]
    text: PathBuf,
    /// Maximum mean KL divergence from the unbiased model on the second half, in nats.
    #[arg(long, value_name = "NUMBER", value_parser = divergence)]
    kl: f64,
    /// Percent of each layer's experts that a node holds. It is assumed that these are the ones that the text uses most; the planner may
    /// place others.
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u8).range(1..100))]
    held: u8,
    #[command(flatten)]
    output: Output,
}

fn divergence(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number| *number > 0.0 && f64::is_finite(*number));
    number.ok_or_else(|| "a divergence is a number above 0, e.g. 0.001".into())
}

impl FitGateBias {
    /// Fits each layer's bias towards local experts, and prints it as a `--gate-bias` argument.
    pub fn run(mut self) -> Result<(), Failure> {
        text_file::check([&self.text])?;
        self.local.fetch()?;
        require_experts(self.local.dir(), "coel model gate-bias")?;
        let model = self.local.open_for_texts(Some(popularity::WINDOW_TOKENS), gate_bias::LOGIT_ROWS, false)?;
        let fitted = gate_bias::fit_text(&model, &self.text, usize::from(self.held), self.kl)?;
        if self.output.json {
            return print::json(&serde_json::json!({
                "strengths": fitted.strengths,
                "kl_divergence": fitted.kl_divergence,
                "remote_rounds": fitted.remote_rounds,
                "remote_rounds_before": fitted.remote_rounds_before,
            }));
        }
        let strengths: Vec<_> = fitted.strengths.iter().map(f32::to_string).collect();
        writeln!(
            std::io::stdout(),
            "--gate-bias {}\nOn the second half of the text, {:.2} instead of {:.2} layers need another node, at a divergence of {:.1e}, if a \
             node holds the {} % of each layer's experts that the text uses most.",
            strengths.join(","),
            fitted.remote_rounds,
            fitted.remote_rounds_before,
            fitted.kl_divergence,
            self.held
        )?;
        Ok(())
    }
}

/// `coel eval`: one of the three, or policies compared on texts and, if wanted, questions.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("remote").multiple(true)))]
pub struct Eval {
    #[command(flatten)]
    local: LocalArgs,
    #[command(flatten)]
    measure: Measure,
    /// Tokens per window of --text.
    #[arg(long, value_name = "N", default_value_t = WINDOW_TOKENS, requires = "text", value_parser = window)]
    window: usize,
    /// With --text: also print the KL divergence from this model at exact precision on tuned kernels, without --adapter. It is loaded whole, so not with --memory.
    #[arg(long, value_name = "MODEL", requires = "text", conflicts_with_all = ["reference", "qa"])]
    against: Option<PathBuf>,
    /// Evaluate with remote experts at this wire precision: `exact`, `high`, `balanced`, `bf16`, `int4` to `int8`, or `auto[:KL]` (as on
    /// the slowest link). With --text, also prints the KL divergence from local experts and the bytes sent per token.
    #[arg(long, value_name = "QUALITY", visible_alias = "wire")]
    #[arg(group = "remote", conflicts_with_all = wire::CONFLICTS)]
    quality: Option<WireSetting>,
    #[command(flatten)]
    lossy: wire::LossyArgs,
    /// With --quality, --fuse or --prune: percent of each layer's experts that stay local.
    #[arg(long, value_name = "PERCENT", default_value_t = 0, requires = "remote", value_parser = clap::value_parser!(u8).range(..100))]
    held: u8,
    /// Compare mixed-precision policies at equal bytes, on --text and optionally --qa. The model must be
    /// a checkpoint; its trunk is exact unless --trunk says otherwise.
    #[arg(long, requires = "text", conflicts_with_all = ["adapter", "precision", "against", "reference", "memory", "vram", "recall"])]
    policies: bool,
    /// With --policies: mean bits per expert weight, from 4.5 (all at q4) to 8.5 (all at q8).
    #[arg(long, value_name = "N", default_value_t = 6.0, requires = "policies", value_parser = bits)]
    bits: f64,
    /// With --policies: number of seeds for the random policy.
    #[arg(long, value_name = "N", default_value_t = 3, requires = "policies", value_parser = clap::value_parser!(u32).range(1..))]
    seeds: u32,
    /// Also print the recall of expert prediction, per layer and on average: early (before the previous layer's routed experts
    /// are computed) and, with --memory, late (after those in memory are).
    #[arg(long)]
    recall: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Measure {
    /// Safetensors file with input_ids, logits, greedy and, if it has them, routes, made by another implementation.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["text", "qa"])]
    reference: Option<PathBuf>,
    /// Text files of any size, or `-` for stdin; prints the perplexity of all together.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    text: Vec<PathBuf>,
    /// JSON lines with question, answer and, if it has it, reference.
    #[arg(long, value_name = "FILE")]
    qa: Option<PathBuf>,
}

fn window(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|tokens| *tokens > 1).ok_or_else(|| "write a number of tokens, at least 2".to_owned())
}

fn bits(text: &str) -> Result<f64, String> {
    let bits = text.parse::<f64>().ok().filter(|bits| (4.5..=8.5).contains(bits));
    bits.ok_or_else(|| "write a number from 4.5 to 8.5".to_owned())
}

impl Eval {
    /// Runs the evaluation. The results are printed even if it fails.
    pub fn run(mut self) -> Result<(), Failure> {
        let kv = *self.local.kv.get_or_insert(KvPrecision::F32);
        let texts = &self.measure.text;
        let check_files = || text_file::check(texts.iter().chain(&self.measure.qa).chain(&self.measure.reference));
        if self.policies {
            check_files()?;
            self.local.fetch()?;
            // Each policy reads them again.
            let copies = texts.iter().map(|text| Rereadable::new(text)).collect::<Result<Vec<_>, _>>()?;
            let texts = &copies.iter().map(|copy| copy.path().to_owned()).collect::<Vec<_>>();
            let questions = self.measure.qa.as_deref().map(Rereadable::new).transpose()?;
            let questions = questions.as_ref().map(Rereadable::path);
            let (window, bits, seeds) = (self.window, self.bits, self.seeds);
            let compared = Comparison { texts, questions, window, bits, seeds };
            return policies::run(&self.local, &compared, self.output);
        }
        if !texts.is_empty() && self.measure.qa.is_some() {
            return Err(Failure::usage("name either --text or --qa, or compare policies on both with --policies"));
        }
        if self.against.is_some() && (self.local.memory.is_some() || self.local.vram.is_some()) {
            return Err(Failure::usage(
                "--against holds a second model, whole and exact, which --memory (COEL_MEMORY) and --vram (COEL_VRAM) do not \
                 bound; leave one of them out",
            ));
        }
        self.lossy.check(self.window, !texts.is_empty())?;
        check_files()?;
        self.local.fetch()?;
        let remote = self.quality.map(|_| "--quality").or(self.lossy.flag());
        if let Some(flag) = self.recall.then_some("--recall").or(remote) {
            require_experts(self.local.dir(), flag)?;
        }
        self.against = self.against.as_deref().map(model_dir).transpose()?;
        let window = Some(self.window).filter(|_| !texts.is_empty() && remote.is_none());
        let logit_rows = if self.measure.qa.is_some() { 0 } else { LOGIT_ROWS };
        let model = self.local.open_for_texts(window, logit_rows, self.recall)?;
        if remote.is_some() {
            return self.at_quality(&model, self.quality.unwrap_or_default());
        }
        // References come from the exact model. At lower precision the results only measure the distance, with no pass
        // or fail.
        let lossy = [self.local.precision, self.local.trunk()] != [Precision::Exact; 2] || kv != KvPrecision::F32;
        if let Some(file) = &self.measure.reference {
            let report = eval_reference(&model, file)?;
            let passed = (!lossy).then_some(report.passed);
            return self.verdict(&model, &report, passed, "the model differs from the reference");
        }
        if let Some(file) = &self.measure.qa {
            let report = eval_qa(&model, file)?;
            let passed = (!lossy).then_some(report.passed);
            return self.verdict(&model, &report, passed, "too few answers equal the reference");
        }
        let exact = self.against.as_ref().map(|dir| LocalModel::open(dir, self.local.device()?).map_err(Failure::from));
        let exact = exact.transpose()?;
        let context = model.engine.config().max_position_embeddings;
        if self.window > context {
            return Err(Failure::usage(format!("--window {}: the model's context has {context} tokens", self.window)));
        }
        let reports = texts.iter().map(|file| match &exact {
            Some(exact) => eval_text_against(&model, exact, file, self.window),
            None => eval_text(&model, file, self.window),
        });
        let reports = reports.collect::<Result<Vec<_>, _>>()?;
        match TextReport::together(&reports) {
            Some(report) => self.verdict(&model, &report, Some(report.passed), "the perplexity is not a number"),
            None => Err(Failure::usage("name one of --reference, --text, --qa")),
        }
    }

    /// Evaluates the model with remote experts behind a loopback link.
    fn at_quality(&self, whole: &LocalModel, wire: WireSetting) -> Result<(), Failure> {
        let (wire, reductions) = self.lossy.resolve(wire, &self.local.model, &whole.text, self.local.threads)?;
        let (trunk, experts) = (self.local.trunk(), self.local.precision);
        let home = Loopback::open(&self.local.model, whole, LoopbackOptions { held: self.held, trunk, experts, wire })?;
        if let Some(file) = &self.measure.qa {
            home.set_reduction(reductions.first().copied().unwrap_or_default());
            return self.verdict(&home.model, &eval_qa(&home.model, file)?, None, "");
        }
        if !reductions.is_empty() {
            let mut records = self.lossy.compare(&home, whole, &self.measure.text, self.window, &reductions)?;
            records.iter_mut().for_each(|record| record["wire"] = wire.to_string().into());
            let passed = records.iter().all(|record| record["passed"] == true);
            let report = if records.len() == 1 { records.remove(0) } else { records.into() };
            return self.verdict(&home.model, &report, Some(passed), "the perplexity is not a number");
        }
        let texts = self.measure.text.iter();
        let reports = texts.map(|file| eval_text_against(&home.model, whole, file, self.window));
        let reports = reports.collect::<Result<Vec<_>, _>>()?;
        let report = TextReport::together(&reports).ok_or_else(|| Failure::usage("name one of --text, --qa"))?;
        let mut fields = serde_json::to_value(&report)?;
        fields["wire"] = wire.to_string().into();
        fields["bytes_per_token"] = (home.bytes() / report.predicted.max(1) as u64).into();
        self.verdict(&home.model, &fields, Some(report.passed), "the perplexity is not a number")
    }

    /// Prints the results, and fails with `otherwise` if they did not pass. If `passed` is `None`, that field is
    /// omitted.
    fn verdict(
        &self,
        model: &LocalModel,
        report: &impl Serialize,
        passed: Option<bool>,
        otherwise: &str,
    ) -> Result<(), Failure> {
        let mut fields = serde_json::to_value(report)?;
        self.local.describe_source(model, &mut fields);
        if let (None, Some(fields)) = (passed, fields.as_object_mut()) {
            fields.remove("passed");
        }
        if let (true, Some(fields)) = (self.recall, fields.as_object_mut()) {
            let stats = model.engine.offload_stats();
            let [early, late] = stats.mean_recall();
            fields.insert("recall_early".into(), early.into());
            fields.insert("recall_late".into(), late.into());
            fields.insert("recall_layers".into(), serde_json::to_value(stats.recall)?);
        }
        if self.output.json {
            print::json(&fields)?;
        } else {
            let records = fields.as_array().map_or(std::slice::from_ref(&fields), Vec::as_slice);
            for (index, record) in records.iter().enumerate() {
                if index > 0 {
                    writeln!(std::io::stdout())?;
                }
                for (name, value) in record.as_object().into_iter().flatten() {
                    writeln!(std::io::stdout(), "{name} {value}")?;
                }
            }
        }
        if passed.unwrap_or(true) { Ok(()) } else { Err(Failure { message: otherwise.to_owned(), code: 1 }) }
    }
}
