//! `coel eval --policies`: compares the loss of mixed-precision policies at equal size.
//!
//! Experts are calibrated on the built-in text, as during an import, and evaluated on the given texts, so calibration
//! and evaluation data are separate.

pub(crate) mod rules;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use coel_model::text::model::TextModel;
use coel_model::tools::eval::{Closeness, TextReport, eval_qa, eval_text, eval_text_against};
use coel_model::tools::local::LocalModel;
use coel_model::tools::popularity::{CALIBRATION_NAME, CALIBRATION_TEXT};
use coel_model::tools::survey::{SurveySource, survey};
use coel_placement::Popularity;
use coel_placement::budget::{ExpertSizes, SizeByPrecision};
use coel_placement::ids::{to_model, to_model_precision, to_store};
use coel_weights::error::LoadError;
use coel_weights::folder::ModelFolder;
use coel_weights::layout::ExpertId;
use coel_weights::slices::Precision;
use coel_weights::tensors::Tensors;
use rules::{Measured, Policy, bytes_at};
use serde::Serialize;

use super::local::LocalArgs;
use super::print::{self, Progress};
use super::{Failure, Output};
use crate::catalog::progress::{Phase, Unit};
use crate::import::measurements;

/// The inputs and settings of a comparison.
pub struct Comparison<'a> {
    pub texts: &'a [PathBuf],
    pub questions: Option<&'a Path>,
    /// Tokens per window.
    pub window: usize,
    /// Mean bits per expert weight at mixed precision.
    pub bits: f64,
    /// Number of seeds for the random policy.
    pub seeds: u32,
}

/// The output of `coel eval --policies`.
#[derive(Debug, Serialize)]
struct Report {
    /// Trunk precision.
    trunk: &'static str,
    /// Mean bits per expert weight of the mixed policies.
    bits: f64,
    /// The calibration text for popularity and sensitivity.
    measured_on: &'static str,
    /// The number of tokens predicted in each evaluation.
    predicted: usize,
    policies: Vec<Row>,
}

#[derive(Debug, Clone, Serialize)]
struct Row {
    policy: &'static str,
    expert_bytes: u64,
    /// Experts at Q8.
    raised: usize,
    perplexity: f64,
    kl_divergence: f64,
    same_top: f64,
    /// Share of correct answers, with `--qa`.
    #[serde(skip_serializing_if = "Option::is_none")]
    accuracy: Option<f64>,
    /// Number of runs averaged in this row.
    runs: u32,
}

/// Evaluates every policy and prints the results.
pub fn run(local: &LocalArgs, compared: &Comparison<'_>, output: Output) -> Result<(), Failure> {
    super::model_arg::require_experts(local.dir(), "--policies")?;
    let mut progress = Progress::new();
    let folder = ModelFolder::open(local.dir())?;
    if let Some(source_type) = folder.spec().quantization() {
        return Err(Failure::usage(format!(
            "--policies compares slices, and the model's weights are {source_type} already; use its original BF16 checkpoint"
        )));
    }
    let measured = measure(&folder, local.threads(), &mut progress)?;
    let mut bench = Bench::new(local, &folder, compared)?;
    let mut rows = vec![bench.exact()?];
    let random = (0..compared.seeds).map(|seed| Policy::Random { seed: u64::from(seed) });
    let rules: Vec<Policy> =
        [Policy::Uniform, Policy::Popularity, Policy::ExpectedLoss].into_iter().chain(random).collect();
    // Three evaluations precede those of the rules: exact, which is already done, then Q4 and Q8.
    let mut show_done =
        |done: usize| progress.set(&Phase::new("evaluating policies"), done as u64, rules.len() as u64 + 3);
    show_done(1);
    let q4 = bench.evaluate_all_at(Precision::Q4, "q4")?;
    show_done(2);
    let q8 = bench.evaluate_all_at(Precision::Q8, "q8")?;
    let count = bench.held.len().max(1) as u64;
    let mean_sizes = SizeByPrecision::new([Some(q4.expert_bytes / count), Some(q8.expert_bytes / count), None]);
    let experts: ExpertSizes = bench.held.keys().map(|&expert| (to_store(expert), mean_sizes)).collect();
    let bytes_max = bytes_at(compared.bits, q4.expert_bytes, q8.expert_bytes);
    rows.extend([q8, q4]);
    let mut random_rows = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        show_done(3 + index);
        let mixed = rule.assign(&experts, bytes_max, &measured).expect("at least Q4's bytes");
        let wanted = mixed.into_iter();
        let wanted = wanted.map(|(expert, precision)| (to_model(expert), to_model_precision(precision)));
        let row = bench.evaluate(&wanted.collect(), rule.name())?;
        match rule {
            Policy::Random { .. } => random_rows.push(row),
            _ => rows.push(row),
        }
    }
    rows.extend(mean(&random_rows));
    drop(progress);
    let finite = rows.iter().all(|row| row.perplexity.is_finite() && row.kl_divergence.is_finite());
    let report = Report {
        trunk: local.trunk().name(),
        bits: compared.bits,
        measured_on: CALIBRATION_NAME,
        predicted: bench.predicted,
        policies: rows,
    };
    show(&report, output)?;
    if finite {
        Ok(())
    } else {
        Err(Failure { message: "a perplexity or KL divergence is not finite".to_owned(), code: 1 })
    }
}

fn show(report: &Report, output: Output) -> Result<(), Failure> {
    if output.json {
        return print::json(report);
    }
    let has_accuracy = report.policies.iter().any(|row| row.accuracy.is_some());
    let rows = report.policies.iter().map(|row| {
        let mut cells = vec![
            if row.runs > 1 { format!("{}, mean of {}", row.policy, row.runs) } else { row.policy.to_owned() },
            row.expert_bytes.to_string(),
            row.raised.to_string(),
            format!("{:.4}", row.perplexity),
            format!("{:.3e}", row.kl_divergence),
            format!("{:.2} %", 100.0 * row.same_top),
        ];
        cells.extend(row.accuracy.map(|share| format!("{:.2} %", 100.0 * share)));
        cells
    });
    let mut header = vec!["experts", "bytes", "at q8", "perplexity", "KL divergence", "top-1 agreement"];
    header.extend(has_accuracy.then_some("accuracy"));
    writeln!(std::io::stdout(), "{}", print::table(&header, 1, rows))?;
    writeln!(
        std::io::stdout(),
        "trunk {}; mixed experts at {} bits per weight; {} tokens predicted; measured on {}",
        report.trunk,
        report.bits,
        report.predicted,
        report.measured_on
    )?;
    Ok(())
}

/// The mean of several runs of one policy.
fn mean(rows: &[Row]) -> Option<Row> {
    let first = rows.first()?;
    let mean = |of: fn(&Row) -> f64| rows.iter().map(of).sum::<f64>() / rows.len() as f64;
    Some(Row {
        perplexity: mean(|row| row.perplexity),
        kl_divergence: mean(|row| row.kl_divergence),
        same_top: mean(|row| row.same_top),
        accuracy: first.accuracy.map(|_| mean(|row| row.accuracy.unwrap_or(f64::NAN))),
        runs: rows.len() as u32,
        ..first.clone()
    })
}

/// The exact reference model, and a second model whose experts are reloaded for each policy.
struct Bench<'a> {
    folder: &'a ModelFolder,
    compared: &'a Comparison<'a>,
    exact: LocalModel,
    mixed: LocalModel,
    /// The current precision of each expert in `mixed`.
    held: BTreeMap<ExpertId, Precision>,
    predicted: usize,
}

impl<'a> Bench<'a> {
    fn new(local: &LocalArgs, folder: &'a ModelFolder, compared: &'a Comparison<'a>) -> Result<Self, Failure> {
        let window = compared.window.min(folder.spec().max_position_embeddings());
        // Both models answer the questions, which may need the full context.
        let kv_tokens = compared.questions.is_none().then_some(window);
        let exact = local.open_as(Precision::Exact, Precision::Exact, kv_tokens)?;
        let mixed = local.open_as(local.trunk(), Precision::Q4, kv_tokens)?;
        let held = folder.spec().experts().map(|expert| (expert, Precision::Q4)).collect();
        Ok(Self { folder, compared, exact, mixed, held, predicted: 0 })
    }

    /// Evaluates the exact model.
    fn exact(&mut self) -> Result<Row, Failure> {
        let window = self.compared.window;
        let reports = self.compared.texts.iter().map(|text| eval_text(&self.exact, text, window));
        let reports = reports.collect::<Result<Vec<_>, _>>()?;
        let mut text = TextReport::together(&reports).expect("a text was given");
        text.closeness = Some(Closeness { kl_divergence: 0.0, same_top: 1.0 });
        self.predicted = text.predicted;
        self.row("exact", &self.exact, 0, &text)
    }

    fn evaluate_all_at(&mut self, precision: Precision, name: &'static str) -> Result<Row, Failure> {
        let all = self.held.keys().map(|&expert| (expert, precision)).collect();
        self.evaluate(&all, name)
    }

    /// Loads experts at the `wanted` precisions, and evaluates the result.
    fn evaluate(&mut self, wanted: &BTreeMap<ExpertId, Precision>, name: &'static str) -> Result<Row, Failure> {
        for (&expert, &precision) in wanted {
            if self.held.insert(expert, precision) != Some(precision) {
                self.mixed.hold(self.folder, expert, precision)?;
            }
        }
        let window = self.compared.window;
        let against = |text: &PathBuf| eval_text_against(&self.mixed, &self.exact, text, window);
        let reports = self.compared.texts.iter().map(against).collect::<Result<Vec<_>, _>>()?;
        let raised = self.held.values().filter(|precision| **precision == Precision::Q8).count();
        self.row(name, &self.mixed, raised, &TextReport::together(&reports).expect("a text was given"))
    }

    fn row(&self, policy: &'static str, model: &LocalModel, raised: usize, text: &TextReport) -> Result<Row, Failure> {
        let closeness = text.closeness.expect("judged against the exact model");
        let accuracy = self.compared.questions.map(|file| eval_qa(model, file)).transpose()?;
        self.exact.check_files()?;
        self.mixed.check_files()?;
        Ok(Row {
            policy,
            expert_bytes: model.engine.memory().expert_bytes,
            raised,
            perplexity: text.perplexity,
            kl_divergence: closeness.kl_divergence,
            same_top: closeness.same_top,
            accuracy: accuracy.map(|report| report.accuracy),
            runs: 1,
        })
    }
}

/// Calibrates popularity and sensitivity on the built-in text, as an import does.
fn measure(folder: &ModelFolder, threads: usize, progress: &mut Progress) -> Result<Measured, Failure> {
    let spec = folder.spec();
    let text = TextModel::load(spec, &folder.read_files()?.into_iter().collect())?;
    let tokens = text.tokenizer.encode(CALIBRATION_TEXT, true)?;
    let trunk = folder.trunk(Precision::Exact)?;
    let mut experts = Folder { folder, progress };
    let (counts, sensitivity) = measurements(&survey(folder.spec(), &trunk, &tokens, threads, &mut experts)?);
    Ok(Measured { popularity: Popularity::new(counts), sensitivity })
}

/// Supplies a calibration with the experts of a model folder, and shows its progress.
struct Folder<'a> {
    folder: &'a ModelFolder,
    progress: &'a mut Progress,
}

impl SurveySource for Folder<'_> {
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        self.folder.expert(id, precision).map(Some)
    }

    fn go_on(&mut self, done: usize, total: usize) -> bool {
        self.progress.set(&Phase::counting("measuring experts", Unit::Layers), done as u64, total as u64);
        true
    }
}
