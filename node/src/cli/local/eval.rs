//! `coel eval`: measures a local model's accuracy against a reference, on text, or on questions.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::{ArgGroup, Args};
use coel_calls::loopback::{Loopback, LoopbackOptions};
use coel_kernels::kv::KvPrecision;
use coel_model::nn::wire_costs::WireSetting;
use coel_model::tools::eval::{
    LOGIT_ROWS, RemoteExperts, TextReport, WINDOW_TOKENS, eval_qa, eval_reference, eval_text, eval_text_against,
};
use coel_model::tools::local::LocalModel;
use coel_model::tools::local::settings::{LocalSettings, Purpose};
use coel_model::tools::text_file::{self, Rereadable};
use coel_weights::slices::Precision;
use serde::Serialize;

use super::{LocalArgs, wire};
use crate::cli::model_arg::{model_dir, require_experts};
use crate::cli::policies::{self, Comparison};
use crate::cli::{Failure, Output, print};

/// The arguments of `coel eval`.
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

fn window(text: &str) -> anyhow::Result<usize> {
    text.parse().ok().filter(|tokens| *tokens > 1).context("write a number of tokens, at least 2")
}

fn bits(text: &str) -> anyhow::Result<f64> {
    let bits = text.parse::<f64>().ok().filter(|bits| (4.5..=8.5).contains(bits));
    bits.context("write a number from 4.5 to 8.5")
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
            return self.compare_policies();
        }
        if !texts.is_empty() && self.measure.qa.is_some() {
            return Err(Failure::usage("name either --text or --qa, or compare policies on both with --policies"));
        }
        if self.against.is_some() && (self.local.memory.is_some() || self.local.vram.is_some()) {
            return Err(Failure::usage(
                "--against loads a second model in full at exact precision, so it cannot be combined with --memory \
                 (COEL_MEMORY) or --vram (COEL_VRAM)",
            ));
        }
        self.lossy.check(self.window, !texts.is_empty())?;
        check_files()?;
        self.local.fetch()?;
        let remote_flag = self.quality.map(|_| "--quality").or(self.lossy.flag());
        if let Some(flag) = self.recall.then_some("--recall").or(remote_flag) {
            require_experts(self.local.dir(), flag)?;
        }
        self.against = self.against.as_deref().map(model_dir).transpose()?;
        // Local evaluation of texts needs a KV cache of only one window. `None` asks for the full context.
        let kv_tokens = (!texts.is_empty() && remote_flag.is_none()).then_some(self.window);
        let logit_rows = if self.measure.qa.is_some() { 0 } else { LOGIT_ROWS };
        let model = self.local.open_for_texts(kv_tokens, logit_rows, self.recall)?;
        if remote_flag.is_some() {
            return self.with_remote_experts(&model, self.quality.unwrap_or_default());
        }
        // References come from the exact model. At lower precision the results only measure the distance, with no pass
        // or fail.
        let is_exact = self.local.precision == Precision::Exact
            && self.local.trunk() == Precision::Exact
            && kv == KvPrecision::F32;
        if let Some(file) = &self.measure.reference {
            let report = eval_reference(&model, file)?;
            let passed = is_exact.then_some(report.passed);
            return self.verdict(&model, &report, passed, "the model differs from the reference");
        }
        if let Some(file) = &self.measure.qa {
            let report = eval_qa(&model, file)?;
            let passed = is_exact.then_some(report.passed);
            return self.verdict(&model, &report, passed, "too few answers equal the reference");
        }
        let exact = match &self.against {
            Some(dir) => {
                let settings = LocalSettings { device: self.local.device()?, ..LocalSettings::default() };
                Some(LocalModel::load(dir, &settings, Purpose::Any)?)
            }
            None => None,
        };
        let context = model.engine.spec().max_position_embeddings();
        if self.window > context {
            return Err(Failure::usage(format!("--window {}: the model's context has {context} tokens", self.window)));
        }
        let reports = texts.iter().map(|file| match &exact {
            Some(exact) => eval_text_against(&model, exact, file, self.window),
            None => eval_text(&model, file, self.window),
        });
        let reports = reports.collect::<Result<Vec<_>, _>>()?;
        if let Some(exact) = &exact {
            exact.check_files()?;
        }
        match TextReport::together(&reports) {
            Some(report) => self.verdict(&model, &report, Some(report.passed), "the perplexity is not a number"),
            None => Err(Failure::usage("name one of --reference, --text, --qa")),
        }
    }

    /// `coel eval --policies`.
    fn compare_policies(&self) -> Result<(), Failure> {
        // Each policy rereads the files, so streams are copied first.
        let copies = self.measure.text.iter().map(|text| Rereadable::new(text)).collect::<Result<Vec<_>, _>>()?;
        let texts = &copies.iter().map(|copy| copy.path().to_owned()).collect::<Vec<_>>();
        let questions_copy = self.measure.qa.as_deref().map(Rereadable::new).transpose()?;
        let questions = questions_copy.as_ref().map(Rereadable::path);
        let compared = Comparison { texts, questions, window: self.window, bits: self.bits, seeds: self.seeds };
        policies::run(&self.local, &compared, self.output)
    }

    /// Evaluates the model with remote experts behind a loopback link.
    fn with_remote_experts(&self, all_local: &LocalModel, wire: WireSetting) -> Result<(), Failure> {
        let (wire, reductions) = self.lossy.resolve(wire, &self.local.model, &all_local.text, self.local.threads)?;
        let trunk = self.local.trunk();
        let experts = self.local.precision;
        let home =
            Loopback::open(&self.local.model, all_local, LoopbackOptions { held: self.held, trunk, experts, wire })?;
        let verdict = |report: serde_json::Value, passed: Option<bool>| {
            all_local.check_files()?;
            self.verdict(&home.model, &report, passed, "the perplexity is not a number")
        };
        if let Some(file) = &self.measure.qa {
            home.set_reduction(reductions.first().copied().unwrap_or_default());
            return verdict(serde_json::to_value(eval_qa(&home.model, file)?)?, None);
        }
        if !reductions.is_empty() {
            let mut records = self.lossy.compare(&home, all_local, &self.measure.text, self.window, &reductions)?;
            records.iter_mut().for_each(|record| record["wire"] = wire.to_string().into());
            let passed = records.iter().all(|record| record["passed"] == true);
            let report = if records.len() == 1 { records.remove(0) } else { records.into() };
            return verdict(report, Some(passed));
        }
        let texts = self.measure.text.iter();
        let reports = texts.map(|file| eval_text_against(&home.model, all_local, file, self.window));
        let reports = reports.collect::<Result<Vec<_>, _>>()?;
        let report = TextReport::together(&reports).ok_or_else(|| Failure::usage("name one of --text, --qa"))?;
        let mut fields = serde_json::to_value(&report)?;
        fields["wire"] = wire.to_string().into();
        fields["bytes_per_token"] = (home.bytes() / report.predicted.max(1) as u64).into();
        verdict(fields, Some(report.passed))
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
        model.check_files()?;
        let mut fields = serde_json::to_value(report)?;
        self.local.describe_source(model, &mut fields);
        if passed.is_none()
            && let Some(fields) = fields.as_object_mut()
        {
            fields.remove("passed");
        }
        if self.recall
            && let Some(fields) = fields.as_object_mut()
        {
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
