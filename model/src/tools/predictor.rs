//! Trains an expert predictor on text files, and measures its recall and its effect on decode speed.

use std::{
    convert::Infallible,
    io::ErrorKind,
    path::{Path, PathBuf},
    str::FromStr,
    time::Instant,
};

use serde::Serialize;

use super::{eval::EvalError, generate::LocalModel, popularity::WINDOW_TOKENS, text_file::TextTokens};
use crate::{
    nn::batch::Want,
    offload::trained::{Horizon, Network, PredictorError, PredictorMode, Recall},
    serve::engine::{Engine, block_on},
};

/// The predictor that the local tools look for in a model's folder.
pub const FILE_NAME: &str = "coel.predictor";
/// Rows per batch. Small enough that the set of resident experts tracks the text.
const BATCH_ROWS: usize = 128;

/// The default path of a model's predictor: in its folder, or next to its GGUF file and named after it.
pub fn default_file(model: &Path) -> PathBuf {
    if model.is_file() { model.with_extension(FILE_NAME) } else { model.join(FILE_NAME) }
}

/// The value of `--predictor`: a mode, or a file for the trained predictor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PredictorChoice {
    pub mode: PredictorMode,
    pub file: Option<PathBuf>,
}

impl FromStr for PredictorChoice {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(match text.parse() {
            Ok(mode) => Self { mode, file: None },
            Err(_) => Self { mode: PredictorMode::Trained, file: Some(text.into()) },
        })
    }
}

impl PredictorChoice {
    /// The same file, with the mode forced to the trained predictor.
    pub fn trained(&self) -> Self {
        Self { mode: PredictorMode::Trained, file: self.file.clone() }
    }

    /// Selects this predictor for a model that was opened from `dir`. If no file was named, the model's [default
    /// file](default_file) is used if it exists. Returns the file that was loaded.
    ///
    /// # Errors
    /// If the named file cannot be used. An unusable default file only causes a warning.
    pub fn apply(&self, engine: &Engine, dir: &Path) -> Result<Option<PathBuf>, PredictorError> {
        let predictor = engine.predictor();
        predictor.select(self.mode);
        if let Some(file) = &self.file {
            return match predictor.load(file) {
                Err(PredictorError::Io { file, source }) if source.kind() == ErrorKind::NotFound => {
                    let why = "no such file; --predictor takes auto, trained, lookahead, off, or a file".into();
                    Err(PredictorError::Invalid { file, why })
                }
                loaded => loaded.map(|_| Some(file.clone())),
            };
        }
        let may_run = match self.mode {
            PredictorMode::Auto => engine.offload_stats().on_disk > 0,
            mode => mode == PredictorMode::Trained,
        };
        let file = default_file(dir);
        if !may_run || !file.exists() {
            return Ok(None);
        }
        if let Err(error) = predictor.load(&file) {
            tracing::warn!("ignoring {error}");
            return Ok(None);
        }
        Ok(Some(file))
    }
}

/// Recall on a text.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RecallReport {
    pub tokens: usize,
    /// The number of experts that a router chooses per row. `prior` and `recall` are measured on this many predictions.
    pub top_k: usize,
    /// The number of experts that are predicted for `recall_wide`.
    pub top_k_wide: usize,
    pub experts: usize,
    /// Only the horizons that the model has enough layers for.
    pub horizons: Vec<HorizonRecall>,
}

/// The share of the chosen experts that were predicted, over all rows and layers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct HorizonRecall {
    pub layers_ahead: usize,
    pub with_attention: bool,
    /// Without the trained correction.
    pub prior: f64,
    pub recall: f64,
    pub recall_wide: f64,
}

/// Measures recall on up to `tokens_max` tokens of `files`. The predictor learns from them unless it is frozen; each
/// row is counted before it is learned from. The model must have been opened with `measure_recall` and the trained
/// predictor. `progress` gets the number of tokens so far.
///
/// # Errors
/// [`EvalError`], including when there is no text or the predictor does not fit the memory budget.
pub fn run_texts(
    model: &LocalModel,
    files: &[PathBuf],
    tokens_max: usize,
    progress: impl FnMut(usize),
) -> Result<RecallReport, EvalError> {
    run_windows(model, files, tokens_max, progress, |_| ())
}

/// Like [`run_texts`], but leaves the predictor with its weights averaged over all windows. Without averaging, the
/// weights are biased towards the last passage's topic, and can be worse than no training on other text.
///
/// # Errors
/// Those of [`run_texts`].
pub fn train(
    model: &LocalModel,
    files: &[PathBuf],
    tokens_max: usize,
    progress: impl FnMut(usize),
) -> Result<RecallReport, EvalError> {
    let predictor = model.engine.predictor();
    // This copy of the predictor fits in the budget for buffers, since batches of `BATCH_ROWS` use only a fraction of
    // that budget.
    let mut mean: Option<Network> = None;
    let report = run_windows(model, files, tokens_max, progress, |share| {
        predictor.with(|network| mean.get_or_insert_with(|| network.clone()).blend(network, share));
    })?;
    if let Some(mut mean) = mean {
        // A share of 1 replaces the weights with the mean.
        predictor.with(|network| network.blend(&mut mean, 1.0));
    }
    Ok(report)
}

/// Implements [`run_texts`]. After each window, calls `after_window` with the window's fraction of all tokens so far.
fn run_windows(
    model: &LocalModel,
    files: &[PathBuf],
    tokens_max: usize,
    mut progress: impl FnMut(usize),
    mut after_window: impl FnMut(f32),
) -> Result<RecallReport, EvalError> {
    let engine = &model.engine;
    let tokenizer = &model.text.tokenizer;
    let spec = engine.spec();
    let mut text = TextTokens::new(tokenizer, files.iter().map(PathBuf::as_path));
    let mut tokens = 0;
    loop {
        let count = WINDOW_TOKENS.min(spec.max_position_embeddings()).min(tokens_max - tokens);
        let window = text.take(count)?;
        if window.is_empty() {
            break;
        }
        let mut session = engine.open_session(window.len())?;
        for rows in window.chunks(BATCH_ROWS) {
            // Recording the routes forces every row through every layer, and bypasses the prefix cache.
            block_on(session.advance_watched(rows, Want::Nothing))?;
            require_trained(engine)?;
            tokens += rows.len();
            progress(tokens);
        }
        after_window(window.len() as f32 / tokens as f32);
    }
    if tokens == 0 {
        return Err(input_error(files, "there is no text"));
    }
    let counted = engine.predictor().take_recall().into_iter().filter(|(_, recall)| recall.pairs > 0);
    let horizons = counted.map(|(horizon, counts)| {
        let [prior, recall, recall_wide] =
            [counts.prior, counts.trained, counts.trained_wide].map(|found| found as f64 / counts.pairs as f64);
        let with_attention = horizon == Horizon::OneWithAttention;
        HorizonRecall { layers_ahead: horizon.layers(), with_attention, prior, recall, recall_wide }
    });
    let top_k = spec.num_experts_per_tok();
    let experts = spec.num_experts();
    Ok(RecallReport {
        tokens,
        top_k,
        top_k_wide: Recall::widened(top_k).min(experts),
        experts,
        horizons: horizons.collect(),
    })
}

fn require_trained(engine: &Engine) -> Result<(), EvalError> {
    let why = "the trained predictor does not fit in memory beside the experts; raise the limit".into();
    engine.predictor().trained_tokens().map(drop).ok_or(EvalError::Input { file: "--memory".into(), why })
}

fn input_error(files: &[PathBuf], why: &str) -> EvalError {
    let names: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
    EvalError::Input { file: names.join(", "), why: why.into() }
}

/// Decode measurements with one predictor.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct DecodeFigures {
    pub tokens_per_second: f64,
    pub read_bytes_per_token: f64,
    pub stall_ms_per_token: f64,
    /// The share of needed experts that were in memory, prefetched ones included.
    pub hit_rate: f64,
    /// The share of prefetches that were needed.
    pub prefetch_used: f64,
    pub experts_in_memory: usize,
}

impl DecodeFigures {
    /// The mean over rounds of equal length.
    pub fn mean(rounds: &[Self]) -> Self {
        let mean = |of: fn(&Self) -> f64| rounds.iter().map(of).sum::<f64>() / rounds.len() as f64;
        Self {
            // The harmonic mean, since it is the times that add up.
            tokens_per_second: mean(|round| round.tokens_per_second.recip()).recip(),
            read_bytes_per_token: mean(|round| round.read_bytes_per_token),
            stall_ms_per_token: mean(|round| round.stall_ms_per_token),
            hit_rate: mean(|round| round.hit_rate),
            prefetch_used: mean(|round| round.prefetch_used),
            experts_in_memory: mean(|round| round.experts_in_memory as f64).round() as usize,
        }
    }
}

/// The first `count` passages of `tokens` tokens each.
///
/// # Errors
/// [`EvalError`], including when the text is shorter.
pub fn passages(
    model: &LocalModel,
    files: &[PathBuf],
    count: usize,
    tokens: usize,
) -> Result<Vec<Vec<u32>>, EvalError> {
    let mut text = TextTokens::new(&model.text.tokenizer, files.iter().map(PathBuf::as_path));
    let passages = (0..count).map(|index| match text.take(tokens)? {
        passage if passage.len() == tokens => Ok(passage),
        short => {
            let found = index * tokens + short.len();
            Err(input_error(
                files,
                &format!("the text has {found} tokens, too few for {count} rounds of {tokens} tokens"),
            ))
        }
    });
    passages.collect()
}

/// Prefills the first `prompt` tokens of `passage`, and times decoding the rest. Afterwards it empties the KV cache and
/// the disk cache.
///
/// # Errors
/// [`EvalError`], including when the trained predictor was selected and does not fit.
pub fn time_decode(engine: &Engine, passage: &[u32], prompt: usize) -> Result<DecodeFigures, EvalError> {
    let (prompt, rest) = passage.split_at(prompt.min(passage.len()));
    let mut session = engine.open_session(passage.len())?;
    block_on(session.advance(prompt, Want::Last))?;
    if engine.predictor().mode() == PredictorMode::Trained {
        require_trained(engine)?;
    }
    let before = engine.offload_stats();
    let start = Instant::now();
    for token in rest {
        block_on(session.advance(&[*token], Want::Last))?;
    }
    let seconds = start.elapsed().as_secs_f64();
    let stats = engine.offload_stats().since(&before);
    let tokens = rest.len() as f64;
    drop(session);
    // Resizing the KV cache to its current size empties it.
    block_on(engine.resize_kv(engine.kv_tokens()))?;
    // Without experts on disk, the figures describe the GPU's cache of experts instead.
    let uses_disk = stats.on_disk > 0;
    if uses_disk {
        block_on(engine.set_disk_cache_bytes(0))?;
        block_on(engine.set_disk_cache_bytes(stats.budget_bytes))?;
    }
    Ok(DecodeFigures {
        tokens_per_second: tokens / seconds,
        read_bytes_per_token: stats.bytes_read as f64 / tokens,
        stall_ms_per_token: stats.stall.as_secs_f64() * 1e3 / tokens,
        hit_rate: if uses_disk { stats.hit_rate() } else { stats.device.hit_rate() },
        // Clamped, since decode may use experts that were prefetched during prefill.
        prefetch_used: (stats.prefetch_used as f64 / stats.prefetched.max(1) as f64).min(1.0),
        experts_in_memory: if uses_disk { stats.in_memory } else { stats.device.experts },
    })
}
