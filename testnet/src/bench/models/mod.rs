//! Measures the cost of sharing a mesh among several models: `coel-testnet bench models`.
//!
//! The models are imported once, and every mesh starts from a copy of that data folder. Each figure alternates between
//! its two setups, because a machine's speed drifts within seconds.

mod fleet;
mod speed;
mod switches;

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use coel_store::{Precision, Split};
use coel_weights::input::target;
use serde::Serialize;

use self::fleet::Fleet;
use self::speed::{Decode, FirstToken};
use self::switches::Switches;
use super::samples::cell;
use crate::laboratory::report::table;
use crate::progress::{Progress, print_report};
use crate::system::process::Launcher;

#[derive(Debug, clap::Args)]
pub(crate) struct Models {
    /// Checkpoint folders or Hub names. The bundled model fills the list up to three.
    #[arg(value_name = "MODEL", num_args = 0..=8)]
    models: Vec<PathBuf>,
    /// The rows to measure.
    #[arg(long, value_name = "ROW", value_delimiter = ',', default_value = "decode,first-token,switches")]
    rows: Vec<Row>,
    /// Rounds of `decode` and `first-token`.
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// How many switches. One is a load or an eviction of the largest model.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    switches: u32,
    /// The precision of all weights: `q4`, `q8` or `exact`.
    #[arg(long, value_name = "PRECISION", default_value_t = Precision::Q4)]
    precision: Precision,
    /// Keep the imported models in this folder, and reuse them if they are there already.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Row {
    /// The first model's decode speed while the others are loaded and idle, and alone.
    Decode,
    /// Each model's first token when it is unloaded, and after a cold start of a node that has only this model.
    FirstToken,
    /// Failed requests and budget overruns while busy models that do not fit together take turns.
    Switches,
}

#[derive(Debug, Default, Serialize)]
struct Results {
    models: Vec<String>,
    precision: String,
    decode: Option<Decode>,
    first_token: Vec<FirstToken>,
    switches: Option<Switches>,
}

impl Models {
    pub async fn run(&self, launcher: &Launcher, folder: &Path) -> Result<()> {
        if let Some(keep) = self.keep.as_deref() {
            target::check_folder(keep)?;
        }
        let mut progress = Progress::new();
        let launcher = launcher.clone().with_split(Split::Auto);
        let parent = self.keep.as_deref().unwrap_or(folder);
        let started = Fleet::start(launcher, &self.models, self.precision, parent, &mut progress).await;
        let mut fleet = started.inspect_err(|_| progress.clear())?;
        let mut results =
            Results { models: fleet.names(), precision: self.precision.to_string(), ..Results::default() };
        let outcome = self.measure(&mut fleet, &mut results, &mut progress).await;
        progress.clear();
        print_report(&if self.json { serde_json::to_string(&results)? } else { results.text() }, self.json)?;
        let mut failures: Vec<String> = results.switches.iter().flat_map(Switches::failures).collect();
        failures.extend(outcome.err().map(|error| format!("{error:#}")));
        ensure!(failures.is_empty(), "{}\n{}", failures.join("\n"), fleet.mesh.last_words().await);
        Ok(())
    }

    async fn measure(&self, fleet: &mut Fleet, results: &mut Results, progress: &mut Progress) -> Result<()> {
        if self.rows.contains(&Row::FirstToken) {
            results.first_token = FirstToken::measure(fleet, self.rounds, progress).await?;
        }
        if self.rows.contains(&Row::Decode) {
            fleet.restart(fleet.roomy_bytes(), progress).await?;
            results.decode = Some(Decode::measure(fleet, self.rounds, progress).await?);
        }
        if self.rows.contains(&Row::Switches) {
            fleet.restart(fleet.tight_bytes(), progress).await?;
            // Measure in place, so that a failed run still reports its counts.
            let switches = results.switches.insert(Switches::default());
            switches.measure(fleet, self.switches, progress).await?;
        }
        Ok(())
    }
}

impl Results {
    fn text(&self) -> String {
        let mut rows = Vec::new();
        let mut row = |figure: String, measured: String, result: String, target: &str| {
            rows.push(vec![figure, measured, result, target.to_owned()]);
        };
        if let Some(Decode { model, beside_idle_tokens_s: beside, alone_tokens_s: alone, ratio }) = &self.decode {
            let measured = format!("{} over {} tokens/s", cell(beside.median(), 1), cell(alone.median(), 1));
            row(
                format!("decode of {model} beside idle models, over alone"),
                measured,
                cell(ratio.median(), 3),
                "at least 0.97",
            );
        }
        for FirstToken { model, unloaded_s, cold_start_s, ratio } in &self.first_token {
            let measured = format!("{} over {} s", cell(unloaded_s.median(), 3), cell(cold_start_s.median(), 3));
            row(
                format!("first token of {model} unloaded, over a cold start"),
                measured,
                cell(*ratio, 2),
                "at most 1.2",
            );
        }
        if let Some(switches) = &self.switches {
            let Switches { switches: count, requests, failed, samples, overruns, .. } = switches;
            row(format!("failed requests during {count} switches"), format!("of {requests}"), failed.to_string(), "0");
            row("budget overruns".into(), format!("in {samples} samples"), overruns.to_string(), "0");
        }
        let mut text = format!("{} at {} on three nodes\n", self.models.join(", "), self.precision);
        let _ = write!(text, "{}", table(["figure", "measured", "result", "target"], rows));
        if let Some(switches) = &self.switches {
            let _ = write!(text, "\n{}", switches.summary());
        }
        text
    }
}
