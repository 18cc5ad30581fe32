//! `coel model trace` and `coel model gate-bias`: record a local model's expert routing, and fit a bias for it.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use coel_base::text::stdout;
use coel_model::tools::trace::write_trace;
use coel_model::tools::{gate_bias, popularity, text_file};
use coel_weights::input::target;

use super::LocalArgs;
use crate::cli::model_arg::require_experts;
use crate::cli::{Failure, Output, print};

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
            writeln!(stdout(), "{tokens} tokens through {} layers", model.engine.spec().sparse_layers().count())?;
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
    /// Percent of each layer's experts that a node holds. The fit assumes that it holds the experts that the text uses
    /// most; the planner may place others.
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u8).range(1..100))]
    held: u8,
    #[command(flatten)]
    output: Output,
}

fn divergence(text: &str) -> anyhow::Result<f64> {
    let number = text.parse().ok().filter(|number| *number > 0.0 && f64::is_finite(*number));
    number.context("a divergence is a number above 0, e.g. 0.001")
}

impl FitGateBias {
    /// Fits each layer's bias towards local experts, and prints it as a `--gate-bias` argument.
    pub fn run(mut self) -> Result<(), Failure> {
        text_file::check([&self.text])?;
        self.local.fetch()?;
        require_experts(self.local.dir(), "coel model gate-bias")?;
        let model = self.local.open_for_texts(Some(popularity::WINDOW_TOKENS), gate_bias::LOGIT_ROWS, false)?;
        let fitted = gate_bias::fit_text(&model, &self.text, usize::from(self.held), self.kl)?;
        model.check_files()?;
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
