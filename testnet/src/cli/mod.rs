//! The `coel-testnet` command line.
//!
//! The reply, the table and the JSON report go to stdout; progress and errors go to stderr. After success, failure or
//! Ctrl-C alike, the nodes are stopped gracefully and the temporary folder is removed before exit.

use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{CommandFactory, Parser, Subcommand};
use coel_base::text::ReplyText;
use coel_model::nn::wire_costs::WireSetting;
use coel_model::serve::device_name::Device;
use coel_model::serve::setup::ExecutorKind;
use coel_node::cli::console::{self, note, note_part};
use coel_os::signals::Stop;
use coel_placement::size::Size;
use coel_store::{Bounds, Split};

use crate::bench::agent::Agent;
use crate::bench::calls::Calls;
use crate::bench::full_size::FullSize;
use crate::bench::kills::Kills;
use crate::bench::ladder::Ladder;
use crate::bench::models::Models;
use crate::bench::paging::Paging;
use crate::bench::paper::Paper;
use crate::bench::pipeline::Pipeline;
use crate::bench::reply::Reply;
use crate::bench::shift::Shift;
use crate::bench::soak::Soak;
use crate::bench::speculation::Speculation;
use crate::bench::{agreement, crossover, household, links, memory, placement, pull, weights};
use crate::checkpoint::bundled;
use crate::checkpoint::remote::{self, Remote};
use crate::cluster::flags::ExecutorArg;
use crate::cluster::gpu::GpuShare;
use crate::cluster::mesh::Mesh;
use crate::faults::fault::Fault;
use crate::laboratory::command::Run;
use crate::laboratory::{optimum, predictions};
use crate::main_job::executor::Execution;
use crate::main_job::job::{Job, Source, verdict};
use crate::main_job::peaks::Peaks;
use crate::main_job::proof::LocalEngine;
use crate::main_job::staging::Staging;
use crate::main_job::usage::Usage;
use crate::main_job::{assigned, checks, next_steps};
use crate::progress::{Progress, print_report, wrapped};
use crate::system::process::{Launcher, NODE_ARGUMENT};
use crate::system::{linux, namespaces};

mod ending;
mod manuals;

use ending::{Ending, Interrupt, exit_code};

/// Name under which the bundled model is registered.
const BUNDLED_NAME: &str = "coel-tiny";
/// Time for tasks to finish at shutdown, which also ends their child processes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval of liveness checks while the mesh stays up.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a mesh of real nodes on this machine, none of which can hold the model alone, and has it answer a question.
#[derive(Debug, Parser)]
#[command(name = "coel-testnet", version = coel_base::system::release(), args_conflicts_with_subcommands = true)]
struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Exit after the reply, with code 0 only if all checks pass.
    #[arg(long)]
    once: bool,
    /// Print one JSON document on stdout.
    #[arg(long)]
    json: bool,
    /// Number of nodes.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    nodes: u8,
    /// Memory budget of each node, as a percentage of the expert bytes, beside trunk and KV cache.
    #[arg(long, value_name = "PERCENT", default_value_t = 70, value_parser = clap::value_parser!(u64).range(0..=1000))]
    budget: u64,
    /// Allowed precisions of experts and trunk: `auto`, `q4`, `q8`, `exact`, or bounds such as `..q8`.
    #[arg(long, value_name = "PRECISION", default_value_t)]
    precision: Bounds,
    /// Wire precision of activations sent between nodes: `exact`, `high`, `balanced`, `bf16`, `int4` to `int8`, or `auto`.
    #[arg(long, value_name = "QUALITY", visible_alias = "wire", default_value_t)]
    quality: WireSetting,
    #[command(flatten)]
    executor: ExecutorArg,
    /// The nodes' device: `cpu`, `cuda:N`, `vulkan:N`, `metal:N`, or `auto` for a GPU that works. They share its memory equally.
    #[arg(long, value_name = "DEVICE", default_value_t = Device::Cpu, conflicts_with = "agreement")]
    device: Device,
    /// How the nodes divide the model: `experts`, `layers` (pipeline stages), or `auto` for the planner's choice.
    #[arg(long, value_name = "SPLIT", default_value_t = Split::Experts, conflicts_with = "agreement")]
    split: Split,
    /// The prompt.
    #[arg(long, value_name = "TEXT", default_value = "What is the capital of France?")]
    question: String,
    /// A checkpoint folder or GGUF file, or a Hub name (ORG/NAME[@REVISION][:TAG]) or URL that the nodes pull together. Files in the Hugging Face
    /// cache are used in place [default: the bundled model].
    #[arg(long, value_name = "MODEL")]
    model: Option<PathBuf>,
    /// Keep the temporary folder and print its path.
    #[arg(long)]
    keep: bool,
    /// After the import, corrupt the importer's copy of one expert.
    #[arg(long, value_enum)]
    fault: Option<Fault>,
    /// Instead of a request, measure commit and failover latency of three nodes, this many times each.
    #[arg(long, value_name = "RUNS", value_parser = clap::value_parser!(u8).range(1..), conflicts_with_all = ["nodes", "budget", "fault"])]
    agreement: Option<u8>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show how a mesh works, on three real nodes: joining, gossip, the placement log, failover and precision. Runs offline.
    Tour {
        /// Keep the temporary folder with the nodes' logs and print its path.
        #[arg(long)]
        keep: bool,
    },
    /// Run a scenario: nodes, links, faults, a workload and expected results. Needs Linux.
    Run(Run),
    /// Run a benchmark. Those that shape links or control scheduling need Linux.
    #[command(subcommand)]
    Bench(Bench),
    /// Print the folder of the bundled model, for use as `--model` of `coel`.
    Model,
}

#[derive(Debug, Subcommand)]
enum Bench {
    /// Decode, prefill, throughput and failover on two machines over three links, against one machine and llama.cpp RPC.
    Pipeline(Pipeline),
    /// Decode with and without speculation, on one machine and on two, and with llama.cpp's n-gram mode. Fails if a reply differs.
    Speculation(Speculation),
    /// Time to the first token, speed and overhead with models of real size on default settings, against llama.cpp.
    FullSize(Box<FullSize>),
    /// Speed and disk reads with a model that is larger than memory, on one node and on two, against llama.cpp.
    Paging(Box<Paging>),
    /// Prompt tokens computed and time spent waiting during a coding agent's day on two stages, against llama-server.
    Agent(Agent),
    /// Plot the CoEL paper's evaluation: latency on one server against two, and on two against three.
    Paper(Paper),
    /// Kill stages at random points of requests, and count wrong tokens, hangs and leaked KV pages.
    Kills(Kills),
    /// Serve concurrent clients on four nodes through repeated faults, and check tokens, hangs and memory.
    Soak(Soak),
    /// Several models on three nodes: decode beside idle ones, the time to load one, and switches under load.
    Models(Models),
    /// Per-token cost of placements, compared with EPLB and other strategies. Starts no nodes.
    Placement {
        /// A folder of `coel model trace` outputs for another model: chat, code, plays, speeches and encyclopedia, each as
        /// NAME.safetensors [default: trace the bundled model].
        #[arg(long, value_name = "DIR")]
        traces: Option<PathBuf>,
    },
    /// Throughput of weight transfers between nodes, and their effect on requests.
    Weights {
        /// Layers of the synthetic model, 150 MB each.
        #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
        layers: u16,
        #[command(flatten)]
        executor: ExecutorArg,
    },
    /// Bytes downloaded and time taken when four empty nodes pull a model, and when one raises its precision.
    Pull {
        /// Instead, compare one node's pull of this GGUF file with `curl`, at 100 ms and 1 Gbit/s.
        #[arg(value_name = "FILE", conflicts_with = "layers")]
        file: Option<PathBuf>,
        /// Layers of the synthetic model, 150 MB each.
        #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
        layers: u16,
        #[command(flatten)]
        executor: ExecutorArg,
    },
    /// How well precision follows a shift of traffic to another domain, and where the bytes come from.
    Shift(Shift),
    /// Quality, transfers and failed requests of a ladder of GGUF files, as memory and traffic change.
    Ladder(Ladder),
    /// Throughput and delay accuracy of shaped links.
    Links,
    /// Overhead of a remote expert call.
    Calls(Calls),
    /// One reply with an idle second machine, against one machine and llama.cpp's RPC.
    Reply(Reply),
    /// Accuracy of the speeds that `coel plan` predicts, on random meshes.
    Predictions {
        /// How many meshes, each of two to five emulated machines.
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
        meshes: u64,
        /// The seed of the first mesh.
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        first: u64,
        /// Send requests to all nodes concurrently.
        #[arg(long)]
        at_once: bool,
    },
    /// Gap between the planner and the best placement, on meshes small enough to measure every placement.
    Optimum {
        /// How many meshes, each of two or three emulated machines.
        #[arg(long, value_name = "N", default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..))]
        meshes: u64,
        /// The seed of the first mesh.
        #[arg(long, value_name = "NUMBER", default_value_t = 0)]
        first: u64,
    },
    /// Predicted round-trip time up to which two machines that each hold part of a model are faster than one.
    Crossover {
        /// A checkpoint folder or a Hub name; only headers are read [default: the bundled model].
        #[arg(long, value_name = "MODEL")]
        model: Option<PathBuf>,
        /// Write a picture to this file.
        #[arg(long, value_name = "FILE")]
        svg: Option<PathBuf>,
        /// Also measure the crossover on emulated machines, with a scaled-down model.
        #[arg(long)]
        run: bool,
    },
    /// Peak memory of a node that pulls a model.
    Memory {
        /// Layers of the two synthetic models, 1.1 GB each. The disk needs three times that.
        #[arg(long, value_name = "N", num_args = 2, default_values_t = [2, 8], value_parser = clap::value_parser!(u16).range(1..))]
        layers: Vec<u16>,
        #[command(flatten)]
        executor: ExecutorArg,
    },
}

impl Bench {
    /// Whether it shapes links.
    fn needs_namespaces(&self) -> bool {
        matches!(
            self,
            Self::Pipeline(_)
                | Self::Speculation(_)
                | Self::Paging(_)
                | Self::Paper(_)
                | Self::Links
                | Self::Reply(_)
                | Self::Calls(Calls { model: Some(_), .. })
                | Self::Predictions { .. }
                | Self::Optimum { .. }
                | Self::Crossover { run: true, .. }
        ) || matches!(self, Self::Soak(soak) if soak.shapes_links())
    }
}

impl Args {
    /// Whether the command shapes links.
    fn needs_namespaces(&self) -> bool {
        match &self.command {
            Some(Command::Run(_)) => true,
            Some(Command::Bench(bench)) => bench.needs_namespaces(),
            _ => false,
        }
    }

    fn needs_exact_links(&self) -> bool {
        match &self.command {
            Some(Command::Run(run)) => run.is_household(),
            Some(Command::Bench(
                Bench::Pipeline(_)
                | Bench::Speculation(_)
                | Bench::Paging(_)
                | Bench::Paper(_)
                | Bench::Reply(_)
                | Bench::Calls(Calls { model: Some(_), .. }),
            )) => true,
            _ => false,
        }
    }

    fn keeps_folder(&self) -> bool {
        self.keep
            || matches!(&self.command, Some(Command::Run(run)) if run.keep)
            || matches!(&self.command, Some(Command::Tour { keep: true }))
            || matches!(&self.command, Some(Command::Bench(Bench::Ladder(ladder))) if ladder.keep)
    }

    fn executor(&self) -> ExecutorKind {
        let flag = match &self.command {
            Some(
                Command::Run(Run { executor, .. })
                | Command::Bench(
                    Bench::Weights { executor, .. }
                    | Bench::Pull { executor, .. }
                    | Bench::Memory { executor, .. }
                    | Bench::Shift(Shift { executor, .. }),
                ),
            ) => executor,
            _ => &self.executor,
        };
        flag.executor
    }

    fn job(&self) -> Job {
        let name = |dir: &Path| coel_node::import::default_name(dir).unwrap_or_else(|| "model".into());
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

/// Runs the testnet, or `coel` itself if the first argument is the hidden `NODE_ARGUMENT`.
pub fn main() -> ExitCode {
    let mut args = std::env::args_os();
    let program = args.next().unwrap_or_else(|| "coel-testnet".into());
    let rest: Vec<OsString> = args.collect();
    if rest.first().is_some_and(|first| first == NODE_ARGUMENT) {
        return coel_node::cli::run(std::iter::once("coel".into()).chain(rest.into_iter().skip(1)));
    }
    if let [first, share] = rest.as_slice()
        && first == manuals::ARGUMENT
    {
        let commands = [coel_node::cli::command(), Args::command()];
        return exit_code(commands.into_iter().try_for_each(|command| manuals::write(command, share.as_ref())));
    }
    let args = match coel_node::cli::arguments::parse::<Args>(std::iter::once(program).chain(rest)) {
        Ok(args) => args,
        Err(error) => return console::print_usage(error),
    };
    // Download before entering the namespaces, which have no route to the internet.
    if let Some(Command::Run(run)) = &args.command
        && cfg!(target_os = "linux")
        && run.is_household()
        && !namespaces::is_entered()
        && let Err(error) = household::download(run)
    {
        return exit_code(Err(error));
    }
    if args.needs_namespaces()
        && let Err(error) = namespaces::enter(args.needs_exact_links())
    {
        return exit_code(Err(error));
    }
    exit_code(run(&args))
}

fn run(args: &Args) -> Result<()> {
    if matches!(args.command, Some(Command::Bench(Bench::Agent(_) | Bench::FullSize(_) | Bench::Weights { .. }))) {
        linux::require("this benchmark controls how nodes are scheduled, so it")?;
    }
    if args.model.is_none() {
        bundled::model()?;
    }
    let launcher = Launcher::this_program().context("cannot locate the current executable")?;
    let mut mesh = Mesh::new(launcher.with_executor(args.executor()).with_split(args.split))?;
    if args.keeps_folder() {
        mesh.keep();
    }
    let stays = !args.once && args.agreement.is_none() && args.command.is_none();
    let ending = Ending { stays, folder: mesh.folder().to_owned(), keeps: args.keeps_folder() };
    // All other temporary files go into the same folder, so that removing it is enough.
    // SAFETY: no other thread runs yet.
    unsafe { std::env::set_var(if cfg!(windows) { "TMP" } else { "TMPDIR" }, mesh.folder()) };
    console::drop_messages_when_stalled();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let outcome = runtime.block_on(run_on(args, mesh, &ending));
    // An interrupted computation must not delay the exit.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    ending.clean_up();
    outcome
}

async fn run_on(args: &Args, mut mesh: Mesh, ending: &Ending) -> Result<()> {
    let mut interrupt = Interrupt::new(ending.clone())?;
    // The final outcome, or `None` if the work has succeeded and the mesh stays up.
    let ended = tokio::select! {
        // Check for a signal first: Ctrl-C also kills child processes, which `work` would report as a failure.
        biased;
        stop = interrupt.next() => Some(ending.outcome(stop)),
        outcome = work(args, &mut mesh) => if outcome.is_ok() && ending.stays { None } else { Some(outcome) },
    };
    let outcome = match ended {
        Some(outcome) => outcome,
        None => stay(&mut mesh, &mut interrupt).await.and_then(|stop| ending.outcome(stop)),
    };
    drop(interrupt);
    let killed = mesh.shut_down().await;
    outcome?;
    if killed.is_empty() {
        Ok(())
    } else {
        bail!("{} did not stop when asked to and had to be killed", killed.join(", "))
    }
}

/// Runs the subcommand, or the main job up to its printed report.
async fn work(args: &Args, mesh: &mut Mesh) -> Result<()> {
    if cfg!(debug_assertions) && matches!(args.command, Some(Command::Bench(_) | Command::Run(_))) {
        note(format_args!("note: this build is only partly optimized; measure speed with `cargo run --release`"));
    }
    match &args.command {
        Some(Command::Run(run)) if run.is_household() => household::run(run, mesh.launcher()).await,
        Some(Command::Run(run)) => run.run(mesh).await,
        Some(Command::Tour { .. }) => crate::tour::run(mesh).await,
        Some(Command::Model) => Ok(writeln!(std::io::stdout(), "{}", bundled::model()?.display())?),
        Some(Command::Bench(bench)) => run_bench(bench, mesh).await,
        None => {
            let mut progress = Progress::new();
            main_job(args, mesh, &mut progress).await.inspect_err(|_| progress.clear())
        }
    }
}

async fn run_bench(bench: &Bench, mesh: &mut Mesh) -> Result<()> {
    let without_speculation = mesh.launcher().clone().with_speculation(false);
    match bench {
        Bench::Pipeline(pipeline) => pipeline.run(&without_speculation).await,
        Bench::Speculation(speculation) => speculation.run(mesh.launcher(), mesh.folder()).await,
        Bench::FullSize(full_size) => full_size.run(mesh.launcher(), mesh.folder()).await,
        Bench::Agent(agent) => agent.run(&without_speculation, mesh.folder()).await,
        Bench::Paging(paging) => paging.run(mesh.launcher(), mesh.folder()).await,
        Bench::Paper(paper) => paper.run(&without_speculation, mesh.folder()).await,
        Bench::Kills(kills) => kills.run(mesh.launcher()).await,
        Bench::Soak(soak) => soak.run(mesh.launcher(), mesh.folder()).await,
        Bench::Models(models) => models.run(mesh.launcher(), mesh.folder()).await,
        Bench::Weights { layers, .. } => weights::measure(mesh, *layers).await,
        Bench::Shift(shift) => shift.measure(mesh).await,
        Bench::Ladder(ladder) => ladder.run(mesh.launcher()).await,
        Bench::Calls(calls) => calls.run(&without_speculation, mesh.folder()).await,
        Bench::Reply(reply) => reply.run(mesh.launcher()).await,
        Bench::Links => links::measure(mesh.folder()).await,
        Bench::Predictions { meshes, first, at_once } => {
            predictions::measure(*first..first.saturating_add(*meshes), *at_once).await
        }
        Bench::Optimum { meshes, first } => optimum::measure(*first..first.saturating_add(*meshes)).await,
        Bench::Crossover { model, svg, run } => {
            let model = &model.clone().map_or_else(bundled::model, Ok)?;
            let remote = match remote::location(model)? {
                Some(location) => Some(Remote::open(&location).await?),
                None => None,
            };
            let model = remote.as_ref().map_or(model.as_path(), Remote::headers);
            crossover::measure(model, svg.as_deref(), *run).await
        }
        Bench::Pull { file: Some(file), .. } => pull::against_curl(mesh, file).await,
        Bench::Pull { layers, .. } => pull::measure(mesh, *layers).await,
        Bench::Placement { traces: Some(folder) } => placement::measure_traces(folder),
        Bench::Placement { traces: None } => {
            // An in-process engine blocks the calling thread.
            tokio::task::spawn_blocking(|| placement::measure(&crate::bundled_model())).await?
        }
        Bench::Memory { layers, .. } => memory::measure(mesh.launcher(), mesh.folder(), layers).await,
    }
}

async fn main_job(args: &Args, mesh: &mut Mesh, progress: &mut Progress) -> Result<()> {
    let (job, remote) = prepare(args, progress).await?;
    if let Some(runs) = args.agreement {
        return agreement::measure(&Job { percent: 100, ..job }, mesh, usize::from(runs)).await;
    }
    let source = match &remote {
        Some(remote) => Source::Pull(remote.location()),
        None if job.fault.is_some() => Source::Copy,
        None => Source::Folder,
    };
    mesh.set_gpu(gpu_share(args, &job, progress)?);
    let peaks = Peaks::watch(mesh.folder().to_owned());
    let budget = job.assemble(source, mesh, progress).await?;
    let slices_later = !job.uses_calibration(&budget) && job.fault.is_none();
    // Background slicing and calibration would change the figures while they are read. The node pauses that work for as
    // long as a command waits for the model.
    let _waiter = coel_node::control::models::await_model(&mesh.nodes()[0].data(), &job.model_name).await;
    progress.step("loading the nodes' files into one local engine");
    let local = LocalEngine::load(mesh, &job, budget.kv_tokens).await?;
    progress.done("one local engine has the same weights, to check the reply");
    note(wrapped(&format!("\nnode-{}: {}", job.nodes, job.question)));
    let mut shown = ReplyText::new(args.json || std::io::stdout().is_terminal());
    let reply = job.ask_scored(mesh, |text| show(&shown.push(text), args.json)).await?;
    show(&format!("{}\n\n", shown.finish()), args.json);
    progress.step("checking the reply");
    let report = job.report(mesh, &reply.answer).await?;
    let usage = Usage::of(mesh, &report, remote.as_ref(), &peaks).await?;
    let staging = Staging::of(mesh, &job.model, &reply.answer).await?;
    let execution = Execution::of(mesh, &reply.answer).await?;
    let expected = job.expected(&budget);
    let sizes = assigned::blob_sizes(&report, &job.model, slices_later)?;
    let mesh_failures = match (args.split, &remote) {
        (Split::Experts, None) => checks::import_failures(&report, &expected, sizes),
        (Split::Experts, Some(_)) => checks::pull_failures(&report, &expected, sizes),
        _ => checks::any_split_failures(&report, &expected, sizes, staging.is_staged()),
    };
    let memory_failures = checks::memory_failures(&report, usage.driver_bytes());
    // This comes last, because it may send another request.
    let proof = local.prove(mesh, &job, &reply, progress).await?;
    progress.clear();
    let summary = if staging.is_staged() { staging.summary(report.tokens_per_s) } else { report.summary() };
    let findings = [summary, execution.text(), usage.text(), proof.text()].join("\n");
    let text = format!("{}\n{}", usage.table(&report, staging.is_staged()), wrapped(&findings));
    let failures =
        [proof.failures(), mesh_failures, memory_failures, usage.failures(), execution.failures(), staging.failures()];
    verdict(&failures.concat()).inspect_err(|_| note(&text))?;
    progress.done("all checks passed");
    let mut document = serde_json::to_value(&report)?;
    document["reference"] = proof.json();
    usage.add_to(&mut document);
    execution.add_to(&mut document);
    staging.add_to(&mut document);
    let written = print_report(&if args.json { document.to_string() } else { text }, args.json);
    if args.once {
        written?;
        note(next_steps::after_exit(args.model.as_deref()));
        return Ok(());
    }
    // Ignore a failed write here: a mesh that stays up keeps running even if nothing reads its output.
    note(next_steps::while_running(&job, &report));
    Ok(())
}

/// Each node's share of `--device`, if that is a GPU.
fn gpu_share(args: &Args, job: &Job, progress: &mut Progress) -> Result<Option<GpuShare>> {
    if args.device == Device::Cpu {
        return Ok(None);
    }
    progress.step(format!("checking --device {}", args.device));
    let share = tokio::task::block_in_place(|| GpuShare::measure(args.device, args.executor(), &job.model, job.nodes))?;
    progress.done(&match &share {
        Some(share) => format!("each node may use {} of {}", Size(share.bytes), share.device),
        None => "found no usable GPU, so the nodes use the CPU; `coel doctor` says why".into(),
    });
    Ok(share)
}

/// The job, and the remote checkpoint if the nodes are to pull one.
async fn prepare(args: &Args, progress: &mut Progress) -> Result<(Job, Option<Remote>)> {
    let job = args.job();
    let Some(location) = remote::location(&job.model)? else {
        return Ok((Job { model: remote::folder(Some(&job.model), progress).await?, ..job }, None));
    };
    let model_name = location.model_name();
    // These runs import a private copy of the checkpoint folder.
    if args.fault.is_some() || args.agreement.is_some() {
        let model = remote::folder(Some(&job.model), progress).await?;
        return Ok((Job { model, model_name, ..job }, None));
    }
    progress.step(format!("reading the headers of {model_name}"));
    let remote = Remote::open(&location).await?;
    progress.done(&format!("found {}", remote.location()));
    Ok((Job { model: remote.headers().to_owned(), model_name, ..job }, Some(remote)))
}

/// Prints a chunk of the reply without buffering.
fn show(text: &str, json: bool) {
    if json {
        note_part(text);
    } else {
        let mut stdout = std::io::stdout();
        let _ = write!(stdout, "{text}").and_then(|()| stdout.flush());
    }
}

/// Waits for a signal, and reports nodes that exit meanwhile.
async fn stay(mesh: &mut Mesh, interrupt: &mut Interrupt) -> Result<Stop> {
    let mut exited = vec![false; mesh.nodes().len()];
    loop {
        tokio::select! {
            stop = interrupt.next() => {
                note("\nstopping the nodes ...");
                return Ok(stop);
            }
            () = tokio::time::sleep(WATCH_INTERVAL) => {}
        }
        for (index, has_exited) in exited.iter_mut().enumerate() {
            if !*has_exited && !mesh.node(index).is_running() {
                *has_exited = true;
                note(format_args!("{} has exited; the others keep running", mesh.nodes()[index].name()));
            }
        }
        if exited.iter().all(|has_exited| *has_exited) {
            bail!("no node is left");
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
        assert_eq!(args.split, Split::Experts);
        assert_eq!(job.question, "What is the capital of France?");
        assert!(job.model.join("config.json").exists());
    }

    #[test]
    fn every_command_whose_nodes_compute_takes_an_executor() {
        for command in ["--once", "run short", "bench weights", "bench pull", "bench shift", "bench memory"] {
            let parse =
                |flags: &str| Args::try_parse_from(format!("coel-testnet {command} {flags}").split_whitespace());
            assert_eq!(parse("").unwrap().executor(), ExecutorKind::Tuned, "{command}");
            assert_eq!(parse("--executor burn").unwrap().executor(), ExecutorKind::Burn, "{command}");
        }
    }

    #[test]
    fn usage_errors_go_to_stderr_and_help_does_not() {
        for wrong in [
            ["--nodes", "0"],
            ["--budget", "much"],
            ["--fault", "gremlins"],
            ["--executor", "fast"],
            ["--split", "rows"],
            ["--device", "abacus"],
        ] {
            let error = Args::try_parse_from(["coel-testnet"].into_iter().chain(wrong)).unwrap_err();
            assert!(error.use_stderr() && error.to_string().contains(wrong[1]), "{error}");
        }
        assert!(!Args::try_parse_from(["coel-testnet", "--help"]).unwrap_err().use_stderr());
    }
}
