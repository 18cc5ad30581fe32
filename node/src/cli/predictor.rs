//! `coel predictor`: trains and measures the expert predictor, without a node.

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand, value_parser};
use coel_base::text::{message, stdout};
use coel_model::offload::trained::PredictorMode;
use coel_model::tools::local::LocalModel;
use coel_model::tools::popularity::WINDOW_TOKENS;
use coel_model::tools::predictor::{
    DecodeFigures, FILE_NAME, RecallReport, default_file, passages, run_texts, time_decode, train,
};
use coel_model::tools::text_file;
use coel_placement::size::Size;
use coel_weights::input::target;
use serde_json::json;

use super::console::note;
use super::local::LocalArgs;
use super::model_arg::require_experts;
use super::print::{self, Progress};
use super::{Failure, Output};
use crate::catalog::progress::Phase;

#[derive(Debug, Subcommand)]
pub(super) enum Predictor {
    /// Train a predictor on text, and save it. With `--predictor FILE`, training continues from that file.
    Train(Train),
    /// Measure a predictor's recall on text, 1, 2 and 4 layers ahead.
    Eval(Eval),
    /// Compare the decode speed of the trained predictor and of lookahead, under --memory or --vram.
    Bench(Bench),
}

#[derive(Debug, Args)]
pub(super) struct Texts {
    #[command(flatten)]
    local: LocalArgs,
    /// Text files, one after the other; `-` is stdin.
    #[arg(long, value_name = "FILE", num_args = 1.., required = true)]
    text: Vec<PathBuf>,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Train {
    #[command(flatten)]
    texts: Texts,
    /// Where the predictor goes [default: coel.predictor in the model's folder, where local commands find it].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Other text, on which the saved predictor's recall is measured. Without it, recall is measured during training.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    validation: Vec<PathBuf>,
    /// The most tokens to train on, and to validate on.
    #[arg(long, value_name = "N", default_value_t = 8192, value_parser = value_parser!(u32).range(1..))]
    tokens: u32,
}

#[derive(Debug, Args)]
pub(super) struct Eval {
    #[command(flatten)]
    texts: Texts,
    /// Do not learn from the text. Otherwise each token is predicted first and learned from afterwards, as in serving.
    #[arg(long)]
    frozen: bool,
    /// The most tokens to measure on.
    #[arg(long, value_name = "N", default_value_t = 8192, value_parser = value_parser!(u32).range(1..))]
    tokens: u32,
}

#[derive(Debug, Args)]
pub(super) struct Bench {
    #[command(flatten)]
    texts: Texts,
    /// Tokens of the text to prefill in each round.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..))]
    prompt: u16,
    /// Tokens of the text to decode after them.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..))]
    r#gen: u16,
    /// Rounds. Each runs both predictors on the next passage, from an empty cache.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
}

impl Predictor {
    pub(super) fn run(self) -> Result<(), Failure> {
        match self {
            Self::Train(train) => train.run(),
            Self::Eval(eval) => eval.run(),
            Self::Bench(bench) => bench.run(),
        }
    }
}

impl Texts {
    fn check(&mut self) -> Result<(), Failure> {
        if let mode @ PredictorMode::Off = self.local.predictor().mode {
            return Err(Failure::usage(format!("--predictor {mode}: `coel predictor` needs the trained predictor")));
        }
        text_file::check(&self.text)?;
        self.local.fetch()?;
        require_experts(self.local.dir(), "coel predictor")
    }

    /// Selects the trained predictor, and returns the file that it starts from.
    fn select_trained(&self, model: &LocalModel) -> Result<Option<PathBuf>, Failure> {
        Ok(self.local.predictor().trained().apply(&model.engine, self.local.dir())?)
    }
}

/// Returns a callback that shows how many of `tokens` are done. Dropping the callback clears the progress bar.
fn progress_of(what: &'static str, tokens: u32) -> impl FnMut(usize) {
    let mut progress = Progress::new();
    move |done| progress.set(&Phase::new(what), done as u64, tokens.into())
}

impl Train {
    fn run(mut self) -> Result<(), Failure> {
        text_file::check(&self.validation)?;
        self.texts.check()?;
        let Texts { local, text, output } = &self.texts;
        let out = self.out.clone().unwrap_or_else(|| default_file(local.dir()));
        target::check_file(&out, &[text.as_slice(), &self.validation].concat())?;
        let model = local.open_for_texts(Some(WINDOW_TOKENS), 0, true)?;
        let predictor = model.engine.predictor();
        // Continue only from an explicit file, not from the one in the model's folder.
        if local.predictor().file.is_none() {
            predictor.reset();
        }
        predictor.select(PredictorMode::Trained);
        let training = train(&model, text, self.tokens as usize, progress_of("training", self.tokens))?;
        model.check_files()?;
        predictor.save(&out)?;
        let tokens = predictor.trained_tokens().unwrap_or(0);
        let bytes = predictor.bytes();
        if !output.json {
            let file = out.display().to_string();
            let size = Size(bytes);
            writeln!(stdout(), "Saved {}: trained on {tokens} tokens, {size} of memory", message(&file))?;
        }
        let validate =
            || run_texts(&model, &self.validation, self.tokens as usize, progress_of("validating", self.tokens));
        let validation = (!self.validation.is_empty()).then(validate).transpose()?;
        model.check_files()?;
        if !output.json {
            return print_recall(validation.as_ref().unwrap_or(&training));
        }
        let file = out.display().to_string();
        print::json(
            &json!({"file": file, "trained_tokens": tokens, "bytes": bytes, "training": training, "validation": validation}),
        )
    }
}

impl Eval {
    fn run(mut self) -> Result<(), Failure> {
        self.texts.check()?;
        let model = self.texts.local.open_for_texts(Some(WINDOW_TOKENS), 0, true)?;
        if self.texts.select_trained(&model)?.is_none() {
            note(format_args!("No --predictor FILE, and no {FILE_NAME} in the model's folder: starting untrained."));
        }
        model.engine.predictor().freeze(self.frozen);
        let report = run_texts(&model, &self.texts.text, self.tokens as usize, progress_of("measuring", self.tokens))?;
        model.check_files()?;
        if self.texts.output.json { print::json(&report) } else { print_recall(&report) }
    }
}

fn print_recall(report: &RecallReport) -> Result<(), Failure> {
    let RecallReport { tokens, top_k, top_k_wide, experts, .. } = report;
    let rows = report.horizons.iter().map(|one| {
        let ahead = format!("{}{}", one.layers_ahead, if one.with_attention { ", with attention" } else { "" });
        vec![ahead, format!("{:.3}", one.prior), format!("{:.3}", one.recall), format!("{:.3}", one.recall_wide)]
    });
    let header = [format!("untrained, {top_k} guesses"), format!("{top_k} guesses"), format!("{top_k_wide} guesses")];
    let table = print::table(&["layers ahead", &header[0], &header[1], &header[2]], 1, rows);
    Ok(writeln!(stdout(), "Recall of the {top_k} of {experts} experts that a token uses, on {tokens} tokens\n{table}")?)
}

impl Bench {
    fn run(mut self) -> Result<(), Failure> {
        self.texts.check()?;
        let Texts { local, text, output } = &self.texts;
        let prompt = usize::from(self.prompt);
        let rounds = usize::from(self.rounds);
        let tokens = prompt + usize::from(self.r#gen);
        let model = local.open_for_texts(Some(tokens), 1, false)?;
        let engine = &model.engine;
        let spec = model.engine.spec();
        let stats = engine.offload_stats();
        let experts = spec.sparse_layers().count() * spec.num_experts();
        let is_offloading = stats.on_disk > 0 || stats.device.budget_bytes > 0;
        if !is_offloading {
            return Err(Failure::usage("all experts fit, so nothing is prefetched; set a lower --memory or --vram"));
        }
        let mut lookahead = Vec::new();
        let mut trained = Vec::new();
        let mut file = None;
        let mut progress = Progress::new();
        for (round, passage) in passages(&model, text, rounds, tokens)?.iter().enumerate() {
            // Alternate which predictor runs first.
            let trained_first = round % 2 == 1;
            for is_trained in [trained_first, !trained_first] {
                if is_trained {
                    // Forget what earlier rounds have learned.
                    engine.predictor().reset();
                    file = self.texts.select_trained(&model)?;
                    trained.push(time_decode(engine, passage, prompt)?);
                } else {
                    engine.predictor().select(PredictorMode::Lookahead);
                    lookahead.push(time_decode(engine, passage, prompt)?);
                }
                progress.set(&Phase::new("decoding"), (lookahead.len() + trained.len()) as u64, 2 * rounds as u64);
            }
        }
        drop(progress);
        model.check_files()?;
        let lookahead_mean = DecodeFigures::mean(&lookahead);
        let trained_mean = DecodeFigures::mean(&trained);
        let speedup = trained_mean.tokens_per_second / lookahead_mean.tokens_per_second;
        let file = file.map(|file| file.display().to_string());
        if output.json {
            return print::json(&json!({
                "experts": experts, "file": file, "speedup": speedup,
                "lookahead": lookahead_mean, "trained": trained_mean,
                "rounds": {"lookahead": lookahead, "trained": trained},
            }));
        }
        let rows = [("lookahead", lookahead_mean), ("trained", trained_mean)].into_iter().map(|(name, mean)| {
            vec![
                name.to_owned(),
                format!("{:.1}", mean.tokens_per_second),
                format!("{:.1}", mean.read_bytes_per_token / 1e6),
                format!("{:.1}", mean.stall_ms_per_token),
                format!("{:.2}", mean.hit_rate),
                format!("{} of {experts}", mean.experts_in_memory),
            ]
        });
        let header = ["predictor", "tokens/s", "MB read/token", "ms waited/token", "hit rate", "experts held"];
        let start = file.map_or_else(|| "starting untrained".into(), |file| format!("from {}", message(&file)));
        Ok(writeln!(
            stdout(),
            "{}\nThe trained predictor, {start}: {speedup:.2} times the speed",
            print::table(&header, 1, rows)
        )?)
    }
}
