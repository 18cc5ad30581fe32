//! `coel eval` with remote experts: measures the loss and the bytes saved by rounding, fusion and pruning.
//!
//! `auto` is calibrated on the model, as during an import.

use std::path::{Path, PathBuf};

use clap::Args;
use coel_calls::loopback::Loopback;
use coel_common::rounding::WirePrecision;
use coel_model::lossy::{Fuse, LossyCosts, LossySettings, Prune, Reduction};
use coel_model::nn::wire_costs::{WireCosts, WireSetting};
use coel_model::text::model::TextModel;
use coel_model::tools::eval::{PromptReport, eval_prompts};
use coel_model::tools::local::LocalModel;
use coel_model::tools::popularity::{CALIBRATION_TEXT, WINDOW_TOKENS};
use coel_model::tools::survey::{Calibration, SurveySource};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::error::LoadError;
use coel_weights::folder::ModelFolder;
use coel_weights::layout::ExpertId;
use coel_weights::slices::Precision;
use coel_weights::tensors::Tensors;
use serde_json::Value;

use crate::catalog::progress::{Phase, Unit};
use crate::cli::Failure;
use crate::cli::print::Progress;

/// The flags of `coel eval` that an evaluation with remote experts cannot be combined with.
pub const CONFLICTS: [&str; 7] = ["reference", "against", "policies", "memory", "vram", "kv", "recall"];

/// The flags of `coel eval` for token fusion and pruning.
#[derive(Debug, Args)]
pub struct LossyArgs {
    /// Evaluate token fusion as a node's --fuse does it: `off`, `auto`, or a similarity from 0.5 to 1. With --text, also prints the KL
    /// divergence and the bytes of rounding alone. A list compares several values.
    #[arg(long, value_name = "SIMILARITY", value_delimiter = ',', group = "remote", conflicts_with_all = CONFLICTS)]
    fuse: Vec<Fuse>,
    /// Evaluate token pruning as a node's --prune does it: `off`, `auto`, or an effect such as 0.02. A list compares several values,
    /// each with every one of --fuse.
    #[arg(long, value_name = "EFFECT", value_delimiter = ',', group = "remote", conflicts_with_all = CONFLICTS)]
    prune: Vec<Prune>,
    /// Treat the first N tokens of each window as a prompt: its bytes are counted, and the predictions after it are scored [default:
    /// three quarters of the window with --fuse or --prune].
    #[arg(long, value_name = "N", requires = "remote", requires = "text", value_parser = clap::value_parser!(u32).range(1..))]
    prompt_tokens: Option<u32>,
}

impl LossyArgs {
    /// The name of the first of these flags that the user passed, if any.
    pub fn flag(&self) -> Option<&'static str> {
        let given = [
            ("--fuse", !self.fuse.is_empty()),
            ("--prune", !self.prune.is_empty()),
            ("--prompt-tokens", self.prompt_tokens.is_some()),
        ];
        given.into_iter().find_map(|(flag, is_given)| is_given.then_some(flag))
    }

    /// Checks constraints that clap cannot express, before the model is loaded.
    pub fn check(&self, window: usize, has_text: bool) -> Result<(), Failure> {
        if let Some(tokens) = self.prompt_tokens.filter(|tokens| *tokens as usize >= window) {
            return Err(Failure::usage(format!(
                "--prompt-tokens {tokens} leaves nothing to predict in a --window of {window}"
            )));
        }
        if !has_text && self.settings().len() > 1 {
            return Err(Failure::usage(
                "lists of values are compared on --text; --qa takes one --fuse and one --prune",
            ));
        }
        Ok(())
    }

    /// Every combination of the values; none if no flag was given.
    fn settings(&self) -> Vec<LossySettings> {
        fn or_unset<T: Copy>(values: &[T]) -> Vec<Option<T>> {
            if values.is_empty() { vec![None] } else { values.iter().copied().map(Some).collect() }
        }
        if self.flag().is_none() {
            return Vec::new();
        }
        let with = |fuse| or_unset(&self.prune).into_iter().map(move |prune| LossySettings::new(fuse, prune));
        or_unset(&self.fuse).into_iter().flat_map(with).collect()
    }

    /// Returns the coarsest precision that `wire` allows for the model in `dir`. Also returns, for each combination of
    /// `--fuse` and `--prune`, the reduction that a node would apply on a slow link.
    pub fn resolve(
        &self,
        wire: WireSetting,
        dir: &Path,
        text: &TextModel,
        threads: usize,
    ) -> Result<(WirePrecision, Vec<Reduction>), Failure> {
        let settings = self.settings();
        let is_auto = wire.budget().is_some() || settings.iter().any(|setting| setting.is_auto(wire));
        let costs = if is_auto { calibrate(dir, text, threads)? } else { None };
        let precision = costs.map_or_else(WireCosts::assumed, |(rounding, _)| rounding).resolve(wire).coarsest();
        let costs = costs.as_ref().map(|(rounding, lossy)| (rounding, lossy));
        Ok((precision, settings.iter().map(|setting| setting.resolve(wire, costs)).collect()))
    }

    /// Evaluates each of `reductions` on `texts`, with rounding alone as the baseline.
    pub fn compare(
        &self,
        home: &Loopback,
        whole: &LocalModel,
        texts: &[PathBuf],
        window: usize,
        reductions: &[Reduction],
    ) -> Result<Vec<Value>, Failure> {
        // The first entry is the baseline.
        let mut distinct = vec![Reduction::OFF];
        for reduction in reductions {
            if !distinct.contains(reduction) {
                distinct.push(*reduction);
            }
        }
        let prompt = self.prompt_tokens.map_or(window - window.div_ceil(4), |tokens| tokens as usize);
        let reports = eval_prompts(home, whole, texts, [prompt, window], &distinct)?;
        let bytes_per_token = |report: &PromptReport| report.prompt_bytes / report.prompt_tokens.max(1) as u64;
        let record = |reduction: &Reduction| {
            let baseline = &reports[0];
            let position = distinct.iter().position(|other| other == reduction).expect("every reduction is listed");
            let report = &reports[position];
            let mut fields = serde_json::to_value(&report.text)?;
            fields["fuse"] = reduction.fuse().to_string().into();
            fields["prune"] = reduction.prune().to_string().into();
            fields["prompt_tokens"] = report.prompt_tokens.into();
            fields["bytes_per_token"] = bytes_per_token(report).into();
            fields["rows_fused"] = report.rows.fused.into();
            fields["rows_pruned"] = report.rows.pruned.into();
            fields["rounding_alone_bytes_per_token"] = bytes_per_token(baseline).into();
            fields["rounding_alone_kl_divergence"] =
                baseline.text.closeness.map(|closeness| closeness.kl_divergence).into();
            Ok(fields)
        };
        reductions.iter().map(record).collect()
    }
}

/// Measures the error of rounding, fusion and pruning. `None` for a sliced model: calibration needs the exact weights.
fn calibrate(dir: &Path, text: &TextModel, threads: usize) -> Result<Option<(WireCosts, LossyCosts)>, Failure> {
    let ModelFolder::Checkpoint(checkpoint) = ModelFolder::open(dir)? else { return Ok(None) };
    let mut tokens = text.tokenizer.encode(CALIBRATION_TEXT, true)?;
    tokens.truncate(WINDOW_TOKENS);
    let mut experts = ExactExperts { checkpoint: &checkpoint, progress: Progress::new() };
    let found = Calibration::measure(checkpoint.spec().clone(), &checkpoint.trunk(), &tokens, threads, &mut experts)?;
    Ok(Some((found.wire, found.lossy)))
}

struct ExactExperts<'a> {
    checkpoint: &'a Checkpoint,
    progress: Progress,
}

impl SurveySource for ExactExperts<'_> {
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        Ok((precision == Precision::Exact).then(|| self.checkpoint.expert(id)))
    }

    fn go_on(&mut self, done: usize, total: usize) -> bool {
        self.progress.set(&Phase::counting("calibrating the wire", Unit::Layers), done as u64, total as u64);
        true
    }
}
