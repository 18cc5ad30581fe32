//! Commands that run a model in this process, without a node, and the flags that they share.

mod eval;
mod generate;
mod routing;
mod wire;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use clap::Args;
use coel_kernels::kv::KvPrecision;
use coel_model::nn::adapter::{LoadedAdapter, RowAdapter};
use coel_model::serve::device_name::Device;
use coel_model::serve::options::EngineSettings;
use coel_model::serve::setup::ExecutorKind;
use coel_model::speculation::Speculation;
use coel_model::speculation::draft_model::DraftSetup;
use coel_model::system::guest::threads_or_default;
use coel_model::tools::local::reply::Reply;
use coel_model::tools::local::settings::{LocalSettings, Purpose};
use coel_model::tools::local::{LocalError, LocalModel, Resolved};
use coel_model::tools::predictor::PredictorChoice;
use coel_placement::size::Size;
use coel_weights::folder::ModelFolder;
use coel_weights::slices::Precision;

pub use self::eval::Eval;
pub use self::generate::Generate;
pub use self::routing::{FitGateBias, Trace};
use super::console::note;
use super::model_arg::model_dir;
use super::{Failure, draft};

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
    /// Compute threads [default: one per physical core, except slow efficiency cores].
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, value_parser = threads)]
    threads: usize,
    /// Hard memory limit. Experts that do not fit stay on disk and are read on demand [default: no limit].
    #[arg(long, value_name = "SIZE", env = "COEL_MEMORY")]
    memory: Option<Size>,
    /// Hard GPU memory limit. Experts that do not fit stay in host memory, which --memory bounds, and are computed on the CPU
    /// or uploaded, whichever is faster [default: the GPU's free memory].
    #[arg(long, value_name = "SIZE", env = "COEL_VRAM")]
    vram: Option<Size>,
    /// Threads that read experts from disk [default: 32].
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, requires = "memory")]
    readers: usize,
    /// How offloaded experts are predicted: `auto`, `trained`, `lookahead`, `off`, or a file from `coel predictor train`.
    ///
    /// `auto` uses the trained predictor for experts on disk. It starts from coel.predictor in the model's folder if that
    /// exists, and learns as it runs.
    #[arg(long, value_name = "PREDICTOR", env = "COEL_PREDICTOR", default_value = "auto")]
    predictor: PredictorChoice,
    /// Whether an already quantized checkpoint is quantized again.
    #[arg(skip)]
    is_requantized: bool,
}

fn threads(text: &str) -> anyhow::Result<usize> {
    text.parse()
        .ok()
        .filter(|threads| *threads <= 1024)
        .context("write a number up to 1024; 0: one for each physical core")
}

impl LocalArgs {
    /// Resolves a Hub name to its cache directory, downloading it if necessary. For a quantized model, also limits the
    /// precisions to the supported ones. Call this before opening the model.
    pub fn fetch(&mut self) -> Result<(), Failure> {
        self.device()?;
        self.model = model_dir(&self.model)?;
        if self.precision != Precision::Exact || self.trunk() != Precision::Exact {
            let folder = ModelFolder::open(&self.model).map_err(LocalError::from)?;
            let resolved = Resolved::new(&folder, self.trunk(), self.precision).map_err(Failure::usage)?;
            resolved.notice.iter().for_each(|notice| note(format_args!("Warning: {notice}.")));
            self.precision = resolved.experts;
            let has_own_precision = self.trunk.is_some() || resolved.trunk != resolved.experts;
            self.trunk = has_own_precision.then_some(resolved.trunk);
            self.is_requantized = resolved.is_requantized;
        }
        Ok(())
    }

    /// Adds a quantized model's source type to a JSON object, and whether it was requantized.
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

    /// Opens the model for a tool that reads text files. The tool's `logit_rows` rows of logits count against the
    /// memory budget. The KV cache has `window` tokens if given, and otherwise as much of the full context as fits.
    pub(super) fn open_for_texts(
        &self,
        window: Option<usize>,
        logit_rows: usize,
        measure_recall: bool,
    ) -> Result<LocalModel, Failure> {
        let mut settings = LocalSettings { kv_tokens: window, ..self.settings()? };
        settings.engine.measure_recall = measure_recall;
        self.open(&settings, Purpose::Texts { logit_rows })
    }

    /// The settings that the flags select. It reads the adapter.
    fn settings(&self) -> Result<LocalSettings, Failure> {
        let defaults = EngineSettings::default();
        let engine = EngineSettings {
            executor: self.executor,
            kv: self.kv(),
            threads: self.threads(),
            readers: if self.readers > 0 { self.readers } else { defaults.readers },
            predictor: self.predictor.mode,
            ..defaults
        };
        Ok(LocalSettings {
            device: self.device()?,
            trunk: self.trunk(),
            experts: self.precision,
            memory: self.memory(),
            vram: self.vram(),
            adapter: self.load_adapter()?,
            engine,
            ..LocalSettings::default()
        })
    }

    fn open(&self, settings: &LocalSettings, purpose: Purpose) -> Result<LocalModel, Failure> {
        self.with_predictor(LocalModel::load(&self.model, settings, purpose)?)
    }

    /// Opens the model with a KV cache of `kv_tokens`, or of one full context.
    pub fn open_with(&self, kv_tokens: Option<usize>) -> Result<LocalModel, Failure> {
        self.open_as(self.trunk(), self.precision, kv_tokens)
    }

    /// Opens the model for one reply, without speculation.
    fn open_plain(&self, reply: Reply) -> Result<LocalModel, Failure> {
        self.open(&self.settings()?, Purpose::Reply(reply))
    }

    /// Opens the model for one reply, and its drafters, within one budget.
    fn open_speculating(&self, reply: Reply, draft: Option<&Path>) -> Result<(LocalModel, Speculation), Failure> {
        let mut settings = LocalSettings { loads_mtp: draft.is_none(), ..self.settings()? };
        let purpose = Purpose::Reply(reply);
        let Some(source) = draft else { return Ok((self.open(&settings, purpose)?, Speculation::on())) };
        let LocalSettings { device, vram, .. } = settings;
        let EngineSettings { threads, yields, .. } = settings.engine;
        // The draft model is charged to the GPU's budget if there is one. The main model gets what is left.
        let (flag, limit) =
            if vram.is_some() { ("--vram", &mut settings.vram) } else { ("--memory", &mut settings.memory) };
        let budget = limit.map(|bytes| (flag, bytes));
        let draft = draft::open(source, DraftSetup { device, threads, yields, budget })?;
        *limit = limit.map(|bytes| bytes - draft.bytes());
        let opened = LocalModel::load(&self.model, &settings, purpose);
        let model =
            self.with_predictor(opened.map_err(|error| draft::add_to_refusal(error, draft.bytes(), vram.is_some()))?)?;
        draft.check(&model.text.tokenizer).map_err(Failure::usage)?;
        let drafter = draft.drafter(&model.text.tokenizer, None).expect("the vocabulary was checked");
        Ok((model, Speculation::on().with_drafter(drafter)))
    }

    /// Opens the model at the given precisions, ignoring the precision flags.
    pub fn open_as(
        &self,
        trunk: Precision,
        experts: Precision,
        kv_tokens: Option<usize>,
    ) -> Result<LocalModel, Failure> {
        self.open(&LocalSettings { trunk, experts, kv_tokens, ..self.settings()? }, Purpose::Any)
    }

    /// The number of compute threads.
    pub fn threads(&self) -> usize {
        threads_or_default(self.threads)
    }
}
