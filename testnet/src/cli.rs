//! The command `coel-testnet`.
//!
//! Owns the flags, the signals and what is printed where: the answer, the table and the JSON document on stdout, progress
//! and faults on stderr. The invariant: whichever way it ends (done, failed, Ctrl-C), the nodes are stopped in order and the
//! temporary folder is removed before the exit code is returned.

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, Subcommand};
use coel_model::nn::rounding::WireMode;
use coel_store::Bounds;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::agreement;
use crate::fault::Fault;
use crate::job::Job;
use crate::laboratory::scenario::Scenario;
use crate::laboratory::{optimum, predictions};
use crate::mesh::Mesh;
use crate::process::{Launcher, NODE_ARGUMENT};
use crate::progress::Progress;
use crate::report::Report;
use crate::{
    calls_bench, crossover_bench, laboratory, links_bench, memory_bench, namespaces, placement_bench, pull_bench,
    weights_bench,
};

/// Name under which the bundled model is registered.
const BUNDLED_NAME: &str = "coel-tiny";
/// How often nodes that were left running are looked at.
const WATCH: Duration = Duration::from_millis(500);

/// Starts a mesh of real nodes on this machine, none of which can hold the model alone, and has it answer a question.
#[derive(Debug, Parser)]
#[command(name = "coel-testnet", version, args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Exit after the answer; 0 only if every step truly happened.
    #[arg(long)]
    once: bool,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
    /// Number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    nodes: u8,
    /// Share of the expert bytes that each node has room for.
    #[arg(long, value_name = "PERCENT", default_value_t = 70, value_parser = clap::value_parser!(u64).range(0..=1000))]
    budget: u64,
    /// At which precisions each node accepts experts and the trunk: `auto`, `q4`, `q8`, `exact`, or bounds such as `..q8`.
    #[arg(long, value_name = "PRECISION", default_value_t)]
    precision: Bounds,
    /// How exactly values travel between nodes: `exact`, `high`, `balanced`, `bf16`, `int4` to `int8`, or `auto`.
    #[arg(long, value_name = "QUALITY", visible_alias = "wire", default_value_t)]
    quality: WireMode,
    /// What to ask.
    #[arg(long, value_name = "TEXT", default_value = "What is the capital of France?")]
    question: String,
    /// Checkpoint folder to serve [default: the bundled model].
    #[arg(long, value_name = "DIR")]
    model: Option<PathBuf>,
    /// Keep the temporary folder, and say where it is.
    #[arg(long)]
    keep: bool,
    /// After the import, damage the importer's copy of one expert.
    #[arg(long, value_enum)]
    fault: Option<Fault>,
    /// Ask nothing; measure how long three nodes take to agree, each figure so many times.
    #[arg(long, value_name = "RUNS", value_parser = clap::value_parser!(u8).range(1..), conflicts_with_all = ["nodes", "budget", "fault"])]
    agreement: Option<u8>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a scenario: nodes, the links between them, what happens to them, what they are asked, and what is expected.
    Run(Run),
    /// Measure instead.
    #[command(subcommand)]
    Bench(Bench),
}

#[derive(Debug, clap::Args)]
struct Run {
    /// The scenario; testnet/scenarios has some to begin with.
    #[arg(value_name = "SCENARIO.toml")]
    scenario: PathBuf,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
    /// Write links.svg and answers.svg to this folder.
    #[arg(long, value_name = "DIR")]
    plots: Option<PathBuf>,
    /// Keep the temporary folder with the nodes' logs, and say where it is.
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Subcommand)]
enum Bench {
    /// What placements cost a token, beside EPLB and others. No node runs.
    Placement,
    /// How fast weights travel between nodes, and what that costs others.
    Weights {
        /// Layers of the synthetic model, 150 MB each.
        #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
        layers: u16,
    },
    /// What four cold nodes cost the cloud when they pull a model, and how long it takes them.
    Pull {
        /// Layers of the synthetic model, 150 MB each.
        #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
        layers: u16,
    },
    /// What shaped links carry, and how exact their delays are.
    Links,
    /// What an expert call takes besides the computing.
    Calls,
    /// How well `coel plan` predicts the speed of answers, on random meshes.
    Predictions {
        /// How many meshes, each of two to five emulated machines.
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
        meshes: u64,
        /// The number of the first. A mesh follows from its number.
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        first: u64,
        /// Ask all nodes at once, instead of one after the other.
        #[arg(long)]
        at_once: bool,
    },
    /// How near plans come to the best one, on random meshes so small that every plan can be measured.
    Optimum {
        /// How many meshes, each of two or three emulated machines.
        #[arg(long, value_name = "N", default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..))]
        meshes: u64,
        /// The number of the first. A mesh follows from its number.
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        first: u64,
    },
    /// Up to which ping two machines with room for a part of a model are to answer sooner than one, as the planner predicts it.
    Crossover {
        /// Folder of the checkpoint; only its headers are read.
        #[arg(long, value_name = "DIR", default_value_os_t = crate::bundled_model())]
        model: PathBuf,
        /// Write a picture to this file.
        #[arg(long, value_name = "FILE")]
        svg: Option<PathBuf>,
        /// Run emulated machines, too, and measure it on a miniature of a model.
        #[arg(long)]
        run: bool,
    },
    /// How much memory a node takes to pull a model and import it.
    Memory {
        /// Layers of the two synthetic models, 1.1 GB each. The disk needs three times that.
        #[arg(long, value_name = "N", num_args = 2, default_values_t = [2, 8], value_parser = clap::value_parser!(u16).range(1..))]
        layers: Vec<u16>,
    },
}

impl Bench {
    /// Whether it shapes links.
    fn needs_namespaces(&self) -> bool {
        matches!(
            self,
            Self::Links | Self::Predictions { .. } | Self::Optimum { .. } | Self::Crossover { run: true, .. }
        )
    }
}

impl Args {
    fn keeps(&self) -> bool {
        self.keep || matches!(&self.command, Some(Command::Run(run)) if run.keep)
    }

    fn job(&self) -> Job {
        let name = |dir: &Path| {
            let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
            dir.file_name().map_or_else(|| "model".into(), |name| name.to_string_lossy().into_owned())
        };
        Job {
            nodes: usize::from(self.nodes),
            percent: self.budget,
            precision: self.precision,
            quality: self.quality,
            model: self.model.clone().unwrap_or_else(crate::bundled_model),
            model_name: self.model.as_deref().map_or_else(|| BUNDLED_NAME.into(), name),
            question: self.question.clone(),
            fault: self.fault,
        }
    }
}

/// The program: `coel` itself behind the hidden first argument, else the testnet.
pub fn main() -> ExitCode {
    let mut args = std::env::args_os();
    let program = args.next().unwrap_or_else(|| "coel-testnet".into());
    let rest: Vec<OsString> = args.collect();
    if rest.first().is_some_and(|first| first == NODE_ARGUMENT) {
        return coel_node::cli::run(std::iter::once("coel".into()).chain(rest.into_iter().skip(1)));
    }
    let args = match Args::try_parse_from(std::iter::once(program).chain(rest)) {
        Ok(args) => args,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };
    let needs_namespaces = matches!(&args.command, Some(Command::Run(_)))
        || matches!(&args.command, Some(Command::Bench(bench)) if bench.needs_namespaces());
    let entered = if needs_namespaces { namespaces::enter() } else { Ok(()) };
    let runtime = || tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = entered.and_then(|()| runtime().context("cannot start the runtime"));
    let outcome = runtime.and_then(|runtime| runtime.block_on(run(&args)));
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("coel-testnet: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &Args) -> Result<()> {
    let mut interrupt = Interrupt::new()?;
    let launcher = Launcher::this_program().context("cannot tell which program this is")?;
    let mut mesh = Mesh::new(launcher)?;
    if args.keeps() {
        mesh.keep();
    }
    let folder = mesh.folder().to_owned();
    let outcome = tokio::select! {
        outcome = work(args, &mut mesh) => outcome,
        () = interrupt.next() => Err(anyhow::anyhow!("interrupted before the mesh had answered")),
    };
    let outcome = match outcome {
        Ok(()) if !args.once && args.agreement.is_none() && args.command.is_none() => {
            stay(&mut mesh, &mut interrupt).await
        }
        outcome => outcome,
    };
    let killed = mesh.shut_down().await;
    if args.keeps() {
        eprintln!("kept: {}", folder.display());
    }
    outcome?;
    if killed.is_empty() {
        Ok(())
    } else {
        bail!("{} did not stop when asked to and had to be killed", killed.join(", "))
    }
}

/// Up to the printed answer.
async fn work(args: &Args, mesh: &mut Mesh) -> Result<()> {
    match &args.command {
        Some(Command::Run(run)) => return scenario(run, mesh).await,
        Some(Command::Bench(Bench::Weights { layers })) => return weights_bench::measure(mesh, *layers).await,
        Some(Command::Bench(Bench::Calls)) => return calls_bench::measure(mesh.folder()).await,
        Some(Command::Bench(Bench::Links)) => return links_bench::measure(mesh.folder()).await,
        Some(Command::Bench(Bench::Predictions { meshes, first, at_once })) => {
            return predictions::measure(*first..first.saturating_add(*meshes), *at_once).await;
        }
        Some(Command::Bench(Bench::Optimum { meshes, first })) => {
            return optimum::measure(*first..first.saturating_add(*meshes)).await;
        }
        Some(Command::Bench(Bench::Crossover { model, svg, run })) => {
            return crossover_bench::measure(model, svg.as_deref(), *run).await;
        }
        Some(Command::Bench(Bench::Pull { layers })) => return pull_bench::measure(mesh, *layers).await,
        Some(Command::Bench(Bench::Placement)) => {
            // An engine of its own blocks the thread that asks it.
            return tokio::task::spawn_blocking(|| placement_bench::measure(&crate::bundled_model())).await?;
        }
        Some(Command::Bench(Bench::Memory { layers })) => return memory_bench::measure(mesh.folder(), layers).await,
        None => {}
    }
    let job = args.job();
    if let Some(runs) = args.agreement {
        return agreement::measure(&Job { percent: 100, ..job }, mesh, usize::from(runs)).await;
    }
    let mut progress = Progress::new();
    let budget = job.assemble(mesh, &mut progress).await?;
    eprintln!("\nnode-{}: {}", job.nodes, job.question);
    let report = job.ask(mesh, |text| show(text, args.json)).await?;
    show("\n\n", args.json);
    job.verify(&report, &budget)?;
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("{}\n{}", report.table(), report.summary());
    }
    if !args.once {
        eprintln!("{}", how_to_go_on(&job, &report));
    }
    Ok(())
}

async fn scenario(run: &Run, mesh: &mut Mesh) -> Result<()> {
    let scenario = Scenario::read(&run.scenario)?;
    if let Some(folder) = &run.plots {
        std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    }
    let report = laboratory::run(&scenario, mesh, run.plots.as_deref()).await?;
    if run.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!("{report}");
    }
    ensure!(report.failures.is_empty(), "not as the scenario expects: {}", report.failures.join("; "));
    Ok(())
}

/// A piece of the answer, at once.
fn show(text: &str, json: bool) {
    if json {
        eprint!("{text}");
    } else {
        print!("{text}");
        let _ = std::io::stdout().flush();
    }
}

fn how_to_go_on(job: &Job, report: &Report) -> String {
    let Some(first) = report.nodes.first() else {
        return String::new();
    };
    let built = std::env::current_exe().ok().map(|exe| exe.with_file_name("coel")).filter(|coel| coel.exists());
    let coel = built.map_or_else(|| "cargo run --release -p coel-node --".into(), |coel| coel.display().to_string());
    let body = serde_json::json!({
        "model": job.model_name,
        "messages": [{"role": "user", "content": "What is 12 times 11?"}],
    });
    format!(
        "\nThe mesh stays up until Ctrl-C. Any node answers:\n  \
         curl {api}/v1/chat/completions -H 'content-type: application/json' -d '{body}'\n\
         and tells what it knows:\n  {coel} status --data {data}\n\
         End one with `kill -9 {pid}` and ask again: the others hold its experts.",
        api = first.api,
        data = first.data,
        pid = first.pid,
    )
}

/// Until Ctrl-C; tells of nodes that end meanwhile.
async fn stay(mesh: &mut Mesh, interrupt: &mut Interrupt) -> Result<()> {
    let mut gone = vec![false; mesh.nodes().len()];
    loop {
        tokio::select! {
            () = interrupt.next() => {
                eprintln!("\nstopping the nodes ...");
                return Ok(());
            }
            () = tokio::time::sleep(WATCH) => {}
        }
        for (index, gone) in gone.iter_mut().enumerate() {
            if !*gone && !mesh.node(index).is_running() {
                *gone = true;
                eprintln!("{} has ended; the others go on", mesh.nodes()[index].name());
            }
        }
        if gone.iter().all(|gone| *gone) {
            bail!("no node is left");
        }
    }
}

/// Ctrl-C, a request to terminate, or the terminal's end.
struct Interrupt([Signal; 3]);

impl Interrupt {
    fn new() -> Result<Self> {
        let on = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self([on(SignalKind::interrupt())?, on(SignalKind::terminate())?, on(SignalKind::hangup())?]))
    }

    async fn next(&mut self) {
        let [a, b, c] = &mut self.0;
        tokio::select! {
            _ = a.recv() => {}
            _ = b.recv() => {}
            _ = c.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_the_main_job() {
        let args = Args::try_parse_from(["coel-testnet"]).unwrap();
        let job = args.job();
        assert_eq!((job.nodes, job.percent, job.fault), (3, 70, None));
        assert_eq!(job.question, "What is the capital of France?");
        assert!(job.model.join("config.json").exists());
    }

    #[test]
    fn wrong_usage_is_told_from_help() {
        for wrong in [["--nodes", "0"], ["--budget", "much"], ["--fault", "gremlins"]] {
            let error = Args::try_parse_from(["coel-testnet"].into_iter().chain(wrong)).unwrap_err();
            assert!(error.use_stderr() && error.to_string().contains(wrong[1]), "{error}");
        }
        assert!(!Args::try_parse_from(["coel-testnet", "--help"]).unwrap_err().use_stderr());
    }
}
