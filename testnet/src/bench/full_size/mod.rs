//! Benchmarks full-size models on default settings against llama.cpp: `coel-testnet bench full-size`.
//!
//! This module chooses the model and machines for each part of the benchmark, and `rounds` takes the measurements. A
//! part that fails does not stop the others.

mod llama;
pub(super) mod machine;
mod nodes;
mod report;
mod rounds;
mod setup;
mod shapes;

use std::fs;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use coel_node::cli::console::note;
use coel_weights::input::fault;
use serde_json::json;

use self::report::Report;
use self::rounds::Rounds;
use self::setup::Setup;
use self::shapes::Shape;
use super::llama::{Programs, gguf_file};
use super::rig::two_cores;
use crate::checkpoint::remote;
use crate::progress::{Progress, print_report};
use crate::system::process::Launcher;

const MIB: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct FullSize {
    /// The parts to measure [default: all; `one-machine` only with --gguf].
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    parts: Vec<FullSizePart>,
    /// The folder with llama.cpp's `llama-bench` and RPC server. Without it, only coel is measured.
    #[arg(long, value_name = "DIR")]
    llama: Option<PathBuf>,
    /// Rounds of each part.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Layers of the generated models, instead of each part's own number.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(4..))]
    layers: Option<u8>,
    /// Tokens of each prompt that measures prefill, separated by commas.
    #[arg(long, value_name = "N", default_value = "512", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=32_000))]
    prompt: Vec<u16>,
    /// Tokens of context in the part `context`.
    #[arg(long, value_name = "N", default_value_t = 16_384, value_parser = clap::value_parser!(u16).range(1..=32_000))]
    context: u16,
    /// Read the model into the page cache before each first start, and drop nothing before a restart.
    #[arg(long)]
    warm: bool,
    /// The checkpoint folder or Hub name for the part `import`.
    #[arg(long, value_name = "MODEL", default_value = "ibm-granite/granite-3.1-1b-a400m-instruct")]
    model: PathBuf,
    /// A file for the part `one-machine`. Repeat the flag for several.
    #[arg(long, value_name = "FILE")]
    gguf: Vec<PathBuf>,
    /// The `coel` binary of another release, to compare with in the part `experts`.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// A Python with the packages numpy and gguf, which generates the models.
    #[arg(long, value_name = "PROGRAM", default_value = "python3")]
    python: PathBuf,
    /// Keep generated models in this folder, and reuse those that are there [default: delete each after its part].
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// The folder for the logs of the nodes and of llama.cpp.
    #[arg(long, value_name = "DIR", default_value = "full-size-logs")]
    logs: PathBuf,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FullSizePart {
    /// First token, restart, prefill and decode: 28 layers of Qwen3.6-35B-A3B's shape (15 GB) on two nodes.
    Mesh,
    /// CPU use of those two nodes without requests, after calibration.
    Idle,
    /// Like `mesh`: all 24 layers of Qwen1.5-MoE-A2.7B's shape at Q4_0 (8 GB) on three nodes.
    Paper,
    /// First token of --model on two nodes, against a restart.
    Import,
    /// Decode of each --gguf on one node.
    OneMachine,
    /// Decode after --context tokens: 4 layers of Qwen3.6-35B-A3B's shape on one node.
    Context,
    /// CPU time and memory until the first token: 40 layers of 64, 256 and 768 tiny experts on three nodes.
    Experts,
}

impl FullSizePart {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

impl FullSize {
    pub async fn run(&self, launcher: &Launcher, folder: &Path) -> Result<()> {
        self.prepare()?;
        let baseline = match &self.baseline {
            Some(coel) => Some(launcher_of(coel, folder).context("--baseline")?),
            None => None,
        };
        let rounds = Rounds {
            count: self.rounds,
            prompt_tokens: self.prompt.iter().copied().map(usize::from).collect(),
            coel: launcher.clone(),
            baseline,
            llama: self.llama.as_deref().map(Programs::find).transpose()?,
        };
        let mut tables = Vec::new();
        let mut failed = Vec::new();
        // The `mesh` part also measures `idle`, on the same nodes.
        let is_covered_by_mesh = |part: FullSizePart| part == FullSizePart::Idle && self.has(FullSizePart::Mesh);
        let is_due = |part: &FullSizePart| self.has(*part) && !is_covered_by_mesh(*part);
        for part in FullSizePart::value_variants().iter().copied().filter(is_due) {
            let mut reports = Vec::new();
            if let Err(error) = self.measure(part, &rounds, &mut reports).await {
                note(format_args!("part {}: {error:#}", part.name()));
                failed.push(part.name());
            }
            for report in reports.iter().filter(|report| !report.is_empty()) {
                if self.json { tables.push(report.to_json()) } else { print_report(&report.to_string(), false)? }
            }
        }
        if self.json {
            print_report(&json!({"warm": self.warm, "tables": tables, "failed": failed}).to_string(), true)?;
        }
        note(format_args!("logs: {}", self.logs.display()));
        ensure!(failed.is_empty(), "these parts failed: {}", failed.join(", "));
        Ok(())
    }

    /// Validates the flags, and creates the `--keep` and `--logs` folders.
    fn prepare(&self) -> Result<()> {
        ensure!(
            !self.parts.contains(&FullSizePart::OneMachine) || !self.gguf.is_empty(),
            "--parts one-machine needs --gguf"
        );
        for file in &self.gguf {
            gguf_file(file)?;
        }
        for folder in self.keep.iter().chain([&self.logs]) {
            fs::create_dir_all(folder).map_err(fault::at(folder))?;
        }
        two_cores().map(drop)
    }

    fn has(&self, part: FullSizePart) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }

    /// Adds the part's tables to `reports`, so that they survive an error.
    async fn measure(&self, part: FullSizePart, rounds: &Rounds, reports: &mut Vec<Report>) -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let shape_of = |args: String| Shape::new(&self.python, self.keep.as_deref().unwrap_or(temporary.path()), args);
        let layers_or = |usual: u8| usize::from(self.layers.unwrap_or(usual));
        let setup_of = |model: &Path, machines: usize, memory_bytes: u64| -> Result<Setup> {
            machine::check_memory(machines as u64 * memory_bytes)?;
            let model = absolute(model)?;
            let logs = absolute(self.logs.join(part.name()))?;
            Ok(Setup { model, machines, memory_bytes, is_warm: self.warm, logs })
        };
        match part {
            FullSizePart::Mesh | FullSizePart::Idle | FullSizePart::Paper => {
                // With these budgets, the model needs all of the machines.
                let (name, layers, machines, memory_percent) = match part {
                    FullSizePart::Paper => ("qwen1.5-moe-a2.7b", layers_or(24), 3, 45),
                    _ => ("qwen3.6-35b-a3b", layers_or(28), 2, 63),
                };
                let shape = shape_of(format!("{name} --layers {layers} --full-vocabulary")).await?;
                let setup = setup_of(&shape.path, machines, memory_share(shape.bytes, memory_percent))?;
                shape.write(setup.peer_bytes()).await?;
                let report = begin_report(reports, format!("{name}, {layers} layers, {setup}"));
                // `mesh` leaves its last nodes running, and the idle measurement reuses them.
                let running =
                    if part == FullSizePart::Idle { None } else { rounds.mesh(&setup, layers, report).await? };
                if part != FullSizePart::Paper && self.has(FullSizePart::Idle) {
                    rounds.idle(&setup, running, report).await?;
                }
            }
            FullSizePart::Import => {
                let model = remote::folder(Some(&self.model), &mut Progress::new()).await?;
                let bytes = machine::bytes_of(&model)?;
                let setup = setup_of(&model, 2, memory_share(bytes, 85))?;
                machine::check_disk(temporary.path(), 2 * bytes)?;
                rounds.start(&setup, begin_report(reports, format!("{}, {setup}", self.model.display()))).await?;
            }
            FullSizePart::OneMachine => {
                for (number, file) in (1..).zip(&self.gguf) {
                    let bytes = machine::bytes_of(file)?;
                    let setup = setup_of(file, 1, ample_memory(bytes))?.below(&format!("file-{number}"));
                    machine::check_disk(temporary.path(), bytes)?;
                    rounds.alone(&setup, 1, begin_report(reports, format!("{}, one machine", file.display()))).await?;
                }
            }
            FullSizePart::Context => {
                let layers = layers_or(4);
                let context = usize::from(self.context);
                let shape = shape_of(format!("qwen3.6-35b-a3b --layers {layers}")).await?;
                let setup = setup_of(&shape.path, 1, ample_memory(shape.bytes))?;
                shape.write(0).await?;
                let title = format!("qwen3.6-35b-a3b, {layers} layers, one machine, {context} tokens of context");
                rounds.alone(&setup, context, begin_report(reports, title)).await?;
            }
            FullSizePart::Experts => {
                let layers = layers_or(40);
                let mut models = Vec::new();
                for experts in [64, 256, 768] {
                    let name = format!("tiny-{experts}");
                    let shape = shape_of(format!("{name} --layers {layers} --full-vocabulary")).await?;
                    let setup = setup_of(&shape.path, 3, 24 * MIB + shape.bytes * 60 / 100)?.below(&name);
                    shape.write(setup.peer_bytes()).await?;
                    models.push((layers * experts, setup));
                }
                rounds
                    .experts(&models, begin_report(reports, format!("tiny experts, {layers} layers, 3 machines")))
                    .await?;
            }
        }
        Ok(())
    }
}

/// Prints `title`, and appends an empty report with that title.
fn begin_report(reports: &mut Vec<Report>, title: String) -> &mut Report {
    note(&title);
    reports.push(Report::new(title));
    reports.last_mut().expect("one was added")
}

/// A memory budget of `percent` % of the model's size, rounded up to a multiple of 256 MiB.
fn memory_share(model_bytes: u64, percent: u64) -> u64 {
    (model_bytes * percent / 100).next_multiple_of(256 * MIB)
}

/// Memory for a copy of the model in each engine, and for the default context.
fn ample_memory(model_bytes: u64) -> u64 {
    2 * model_bytes + 2048 * MIB
}

/// A launcher for a standalone `coel` binary. It uses a wrapper script in `folder` to drop the first argument, which
/// only `coel-testnet` understands.
pub(super) fn launcher_of(coel: &Path, folder: &Path) -> Result<Launcher> {
    let script = folder.join("baseline");
    coel_os::file::link_file(coel.canonicalize().map_err(fault::at(coel))?, folder.join("baseline-coel"))?;
    fs::write(&script, "#!/bin/sh\nshift\nexec \"$0-coel\" \"$@\"\n")?;
    crate::system::linux::set_mode(&script, 0o700)?;
    Ok(Launcher::of(script))
}
