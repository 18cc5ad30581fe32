//! `coel plan`: runs the planner on the mesh, or on machines described in a file, without applying the result.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use clap::Args;
use coel_base::text::single_line;
use coel_cloud::Location;
use coel_common::trace::RouteTrace;
use coel_kernels::kv::KvPrecision;
use coel_model::serve::scratch::cuda_overhead_bytes;
use coel_placement::budget::{Limits, ModelSizes};
use coel_placement::size::{Rate, Size};
use coel_placement::{Machine, MachineGpu, MachineSettings, PipelinePlan, Proposal, plan_machines};
use coel_store::{Bounds, Precision, Rounded, Slot, Split};
use coel_weights::input::text;
use serde::{Deserialize, Deserializer, Serialize};

use super::console::note;
use super::model_arg::open_headers;
use super::paths::{self, FileForNode};
use super::{ClientArgs, Failure, print};
use crate::config::toml_file::{self, Document};
use crate::config::{KV_TOKENS, keys, size, spelling};
use crate::control::{ControlRequest, Scope, request};
use crate::import::ladder_sizes;
use crate::monitor::idle::IdleMember;
use crate::monitor::status::{ModelState, PlanDocument};
use crate::util::rung_names::{self, RungNames};

/// Maximum number of machines in a `--nodes` file.
const MACHINES_MAX: u64 = 64;
/// The default of `vram_reads`. A guess for a mid-range card.
const VRAM_BYTES_S: u64 = 300_000_000_000;

/// `coel plan`.
#[derive(Debug, Args)]
pub struct PlanArgs {
    #[command(flatten)]
    client: ClientArgs,
    /// Evaluate placements on this routing trace from `coel model trace`, for every node.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Plan for this many concurrent requests: the replicas of stages that they get, or without stages their speeds [default: the recent load].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..))]
    answers: Option<u16>,
    /// Plan for the machines that this file describes, instead of the mesh.
    #[arg(long, value_name = "FILE", requires = "model")]
    nodes: Option<PathBuf>,
    /// Name, id or alias of one of the mesh's models [default: the default model].
    ///
    /// With --nodes: a checkpoint folder, a GGUF file, a Hugging Face name such as ORG/NAME[:Q4_K_M], or another
    /// location that `coel model pull` accepts. Only headers are read, and samples of a ladder's files.
    #[arg(long, value_name = "MODEL")]
    model: Option<String>,
    /// Plan as if the mesh had this `--split`: auto, experts or layers [default: the mesh's setting, or auto with --nodes].
    #[arg(long, value_name = "HOW")]
    split: Option<Split>,
}

/// The document of `coel plan --nodes FILE --json`.
#[derive(Serialize)]
struct MachinesPlan<'a> {
    #[serde(flatten)]
    proposal: Proposal,
    pipeline: PipelinePlan,
    /// The names of a ladder's precisions.
    #[serde(skip_serializing_if = "RungNames::is_empty")]
    rungs: &'a RungNames,
    /// A quantized model's source type, which is its `exact` precision.
    #[serde(skip_serializing_if = "Option::is_none")]
    source_type: Option<&'a str>,
}

/// The contents of a `--nodes` file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Nodes {
    #[serde(default)]
    node: Vec<NodeTable>,
}

/// One machine, or `count` identical ones. Keys shared with `coel up` have the same names.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeTable {
    name: String,
    #[serde(default = "one", deserialize_with = "count")]
    count: u64,
    #[serde(default, deserialize_with = "size")]
    memory: Option<Size>,
    /// The memory of each GPU, scratch included. `memory` then holds the experts that do not fit it.
    #[serde(default, deserialize_with = "sizes")]
    vram: Vec<Size>,
    #[serde(default, deserialize_with = "size")]
    disk: Option<Size>,
    #[serde(default, deserialize_with = "keys::boolean")]
    auto_paging: Option<bool>,
    #[serde(default, deserialize_with = "keys::tokens")]
    kv_tokens: Option<usize>,
    #[serde(default, deserialize_with = "keys::keyword")]
    precision: Option<Bounds>,
    #[serde(default, deserialize_with = "keys::keyword")]
    trunk: Option<Bounds>,
    /// Memory bandwidth.
    #[serde(default, deserialize_with = "keys::from_text")]
    reads: Option<Rate>,
    /// Memory bandwidth of each GPU, or one for all.
    #[serde(default, deserialize_with = "rates")]
    vram_reads: Vec<Rate>,
    /// Read rate of its disk.
    #[serde(default, deserialize_with = "keys::from_text")]
    disk_reads: Option<Rate>,
    /// Round-trip time to the other machines.
    #[serde(default, deserialize_with = "ping_ms")]
    ping_ms: Option<f64>,
    /// Bandwidth of its link to the other machines.
    #[serde(default, deserialize_with = "keys::from_text")]
    link: Option<Rate>,
}

fn one() -> u64 {
    1
}

fn count<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    spelling::parsed(from, |text| match spelling::whole_number(text)? {
        count @ ..=MACHINES_MAX => Ok(count),
        count => Err(anyhow!("that is {count} machines; plans are made for 1 to {MACHINES_MAX}")),
    })
}

fn sizes<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Size>, D::Error> {
    spelling::one_or_more(from, Size::parse_limit)
}

fn rates<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Rate>, D::Error> {
    spelling::one_or_more(from, str::parse)
}

fn ping_ms<'de, D: Deserializer<'de>>(from: D) -> Result<Option<f64>, D::Error> {
    spelling::optional(from, |text| {
        let as_decimal = spelling::decimal(text, "ms");
        let as_duration = || spelling::duration(text, None).map(|time| time.as_secs_f64() * 1e3);
        // If neither spelling parses, report the error of the first.
        match as_decimal.or_else(|error| as_duration().or(Err(error)))? {
            ping_ms @ 0.0..=60e3 => Ok(ping_ms),
            _ => Err(anyhow!("expected a round-trip time from 0 to 60000 milliseconds")),
        }
    })
}

impl PlanArgs {
    pub async fn run(self) -> Result<(), Failure> {
        match (&self.nodes, &self.model) {
            (Some(file), Some(model)) => self.run_for_machines(file, model).await,
            _ => self.run_for_mesh().await,
        }
    }

    /// Asks the running node to plan for its mesh.
    async fn run_for_mesh(&self) -> Result<(), Failure> {
        let data = &self.client.data.dir;
        let trace_file = self.trace.as_ref().map(|trace| FileForNode::new(trace, data)).transpose()?;
        let trace = trace_file.as_ref().map(|file| file.path.clone());
        let plan = request::Plan { trace, answers: self.answers.map(f64::from), split: self.split };
        let scope = Scope { data, model: self.model.as_deref() };
        let reply: PlanDocument = scope.ask(ControlRequest::Plan(plan)).await?;
        if self.client.output.json {
            return print::json(&serde_json::to_value(reply)?);
        }
        let PlanDocument { mut proposal, mut details, mut pipeline, idle_members } = reply;

        let status = scope.status().await?;
        if status.selected_summary().is_some_and(|model| model.state == ModelState::Unloaded) {
            note("The model is not loaded. This plan gives it the whole budget of every node that is up.");
        }
        if status.deployment.pending.is_some() {
            note("The nodes are downloading a new layout, which may differ from this plan; see `coel status`.");
        }
        let labels = status.labels();
        let down = Vec::from_iter(status.nodes.iter().filter(|node| node.liveness == "down").map(|node| node.node_id));
        if !down.is_empty() {
            note(format_args!("This plan leaves out the nodes that are down: {}.", single_line(&labels.list(down))));
        }
        print::relabel_plan(&mut proposal, &mut pipeline, &labels);
        details.relabel(&labels);

        show(&proposal, &pipeline, &details.rungs)?;
        print::idle_members(&mut print::stdout(), &idle_members)?;
        print_advice(advice(&proposal, &pipeline, &details.rungs))?;
        print::measured_speeds(&mut print::stdout(), &details)?;
        print::source_type(&mut print::stdout(), details.source_type.as_deref(), &details.rungs)?;
        // `layers` counts only the layers that have experts.
        let is_dense = proposal.layers == 0;
        if is_dense && pipeline.stages.is_empty() {
            return Ok(());
        }
        print::placement_details(&mut print::stdout(), &details, is_dense)
    }

    /// Plans `model` for the machines that `file` describes, without a node.
    async fn run_for_machines(&self, file: &Path, model: &str) -> Result<(), Failure> {
        let (mut machines, mut settings) = read_nodes(file).map_err(Failure::usage)?;
        if !self.client.output.json {
            print::label_machines(&mut machines);
        }
        let trace = self.trace.as_deref().map(RouteTrace::read).transpose().map_err(Failure::usage)?;
        let sizes = model_sizes(model, &machines).await?;
        for Machine { name, limits, .. } in &machines {
            if let Err(unmet) = sizes.check_precisions(limits) {
                note(format_args!("Warning: node {} would ignore {unmet}.", single_line(name)));
            }
        }
        let source_type = rung_names::source_type(&sizes);
        let source_type = source_type.as_deref();
        let rungs = &RungNames::of(sizes.rungs());
        let answers = self.answers.map_or(1.0, f64::from);
        let split = self.split.unwrap_or_default();
        let overhead_bytes = |vram_bytes| cuda_overhead_bytes(sizes.spec(), vram_bytes);
        let scratch_bytes =
            machines.iter().map(|machine| machine.limits.vram_bytes.map_or(0, overhead_bytes)).collect();
        for gpu in settings.further_gpus.iter_mut().flatten() {
            gpu.scratch_bytes = overhead_bytes(gpu.vram_bytes);
        }
        let settings = MachineSettings { split, scratch_bytes, ..settings };
        let planned = plan_machines(model, &sizes, &machines, trace.as_ref(), answers, &settings);
        let (proposal, pipeline) = planned.map_err(Failure::new)?;
        if self.client.output.json {
            return print::json(&serde_json::to_value(MachinesPlan { proposal, pipeline, rungs, source_type })?);
        }
        let missing_bytes = pipeline.missing_bytes;
        writeln!(print::stdout(), "{}", verdict(proposal.problem.is_some(), missing_bytes))?;
        show(&proposal, &pipeline, rungs)?;
        print::idle_members(&mut print::stdout(), &IdleMember::among(&machines, &proposal, &pipeline))?;
        // The verdict has given the advice on paging.
        if missing_bytes.is_none() {
            print_advice(advice(&proposal, &pipeline, rungs).map(with_file_keys))?;
        }
        print::source_type(&mut print::stdout(), source_type, rungs)?;
        if pipeline.stages.is_empty() {
            show_trunks(&machines, &proposal, &pipeline, &sizes, rungs)?;
        }
        Ok(())
    }
}

/// The first line of a plan for a `--nodes` file.
fn verdict(has_problem: bool, missing_bytes: Option<u64>) -> String {
    match missing_bytes {
        _ if has_problem => "The model does not fit these machines.".to_owned(),
        Some(bytes) => format!(
            "The model runs on these machines only with experts paged from disk. {} more memory would end that.",
            Rounded::Up(bytes)
        ),
        None => "The model fits in the memory of these machines.".to_owned(),
    }
}

/// Reads the sizes of `model`. The machines' limits select the rungs of a ladder.
async fn model_sizes(model: &str, machines: &[Machine]) -> Result<ModelSizes, Failure> {
    let limits = Vec::from_iter(machines.iter().map(|machine| &machine.limits));
    match paths::location(model.as_ref()).ok().filter(Location::is_ladder) {
        Some(ladder) => ladder_sizes(&ladder, &limits).await.map_err(Failure::new),
        None => Ok(ModelSizes::of_folder(&open_headers(Path::new(model)).await?)),
    }
}

/// For a plan without stages, names the machines that cannot hold the trunk, or would quantize a dense model.
fn show_trunks(
    machines: &[Machine],
    proposal: &Proposal,
    pipeline: &PipelinePlan,
    sizes: &ModelSizes,
    rungs: &RungNames,
) -> Result<(), Failure> {
    let mut out = print::stdout();
    for Machine { name, .. } in machines {
        let shown = single_line(name);
        match proposal.homes.iter().zip(&pipeline.trunks).find(|(home, _)| home.name == *name) {
            None => writeln!(out, "{shown} is too small for the trunk, and would forward its requests.")?,
            Some((_, trunk)) if sizes.is_dense() && *trunk != Precision::Exact => {
                writeln!(out, "{shown} would hold it at {}.", single_line(rungs.name(*trunk)))?
            }
            Some(_) => {}
        }
    }
    Ok(())
}

fn show(proposal: &Proposal, pipeline: &PipelinePlan, rungs: &RungNames) -> Result<(), Failure> {
    if pipeline.stages.is_empty() {
        print::proposal(proposal, rungs)?;
    } else {
        print::staged_proposal(proposal, pipeline, rungs)?;
    }
    let context = pipeline.context_tokens.map(|tokens| match &pipeline.context_advice {
        Some(_) => format!("A context of {tokens} tokens is reserved."),
        None => format!("A context of {tokens} tokens is reserved, which is the model's limit."),
    });
    let recent = pipeline
        .recent_context_tokens
        .map(|tokens| format!("Speeds are for a context of about {tokens} tokens, as in recent requests."));
    let helped = print::helped_speeds(proposal, pipeline);
    for line in recent.iter().chain(&helped).chain(&pipeline.replication).chain(&context) {
        writeln!(print::stdout(), "{}", single_line(line))?;
    }
    Ok(())
}

/// The one piece of advice that matters most. A problem, which the plan has shown, comes with its own.
fn advice(proposal: &Proposal, pipeline: &PipelinePlan, rungs: &RungNames) -> Option<String> {
    let paging = pipeline
        .missing_bytes
        .map(|bytes| format!("Experts are paged from disk. {} more memory would end that.", Rounded::Up(bytes)));
    let advice = paging
        .or_else(|| pipeline.tradeoff.clone())
        .or_else(|| print::best_alternative(proposal, rungs))
        .or_else(|| pipeline.context_advice.clone());
    advice.filter(|_| proposal.problem.is_none())
}

/// Replaces the flags in `advice` with the keys that a `--nodes` file has for them.
fn with_file_keys(advice: String) -> String {
    let flags = ["memory", "vram", "disk", "kv-tokens", "precision", "trunk"];
    flags
        .iter()
        .fold(advice, |text, flag| text.replace(&format!("`--{flag}`"), &format!("`{}`", flag.replace('-', "_"))))
}

fn print_advice(advice: Option<String>) -> Result<(), Failure> {
    if let Some(advice) = advice {
        writeln!(print::stdout(), "advice    {}", single_line(&advice))?;
    }
    Ok(())
}

/// Reads a `--nodes` file. Returns its machines and their settings.
fn read_nodes(file: &Path) -> anyhow::Result<(Vec<Machine>, MachineSettings)> {
    let text = text::read_at_most(file, toml_file::BYTES_MAX)?;
    machines(&text).map_err(|error| anyhow!("{}: {error}", file.display()))
}

fn machines(text: &str) -> anyhow::Result<(Vec<Machine>, MachineSettings)> {
    let Nodes { node: tables } = Document::parse(text)?.read()?;
    let count: u64 = tables.iter().map(|table| table.count).sum();
    if !(1..=MACHINES_MAX).contains(&count) {
        let limit = format!("plans are made for 1 to {MACHINES_MAX}, each a [[node]] with a name and memory");
        bail!("it describes {count} machines; {limit}");
    }
    let mut machines = Vec::new();
    for table in &tables {
        let one = table.machine()?;
        machines.extend((1..=table.count).map(|number| match table.count {
            1 => one.clone(),
            _ => Machine { name: format!("{}-{number}", one.name), ..one.clone() },
        }));
    }
    let table_per_machine = || tables.iter().flat_map(|table| std::iter::repeat_n(table, table.count as usize));
    let settings = MachineSettings {
        grows_kv: table_per_machine().map(|table| table.kv_tokens.is_none()).collect(),
        auto_paging: table_per_machine().map(|table| table.auto_paging.unwrap_or(true)).collect(),
        disk_bytes_s: table_per_machine().map(|table| table.disk_reads.map(|Rate(bytes_s)| bytes_s)).collect(),
        gpu_bytes_s: table_per_machine().map(|table| table.gpus().next().map(|gpu| gpu.bytes_s)).collect(),
        further_gpus: table_per_machine().map(|table| table.gpus().skip(1).collect()).collect(),
        ..MachineSettings::default()
    };
    Ok((machines, settings))
}

impl NodeTable {
    fn gpus(&self) -> impl Iterator<Item = MachineGpu> {
        self.vram.iter().enumerate().map(|(index, &Size(vram_bytes))| {
            let rate = self.vram_reads.get(index).or(self.vram_reads.first());
            MachineGpu { vram_bytes, bytes_s: rate.map_or(VRAM_BYTES_S, |rate| rate.0), scratch_bytes: 0 }
        })
    }

    /// The machine with the limits of its first device. As on a node, its GPUs have equal parts of `memory`.
    fn machine(&self) -> anyhow::Result<Machine> {
        let fault = |what: &str| Err(anyhow!("node {}: {what}", self.name));
        let gpus = self.vram.len();
        let host_bytes = self.memory.map(|Size(bytes)| bytes / gpus.max(1) as u64);
        let vram_bytes = self.gpus().next().map(|gpu| gpu.vram_bytes);
        if host_bytes.is_none() && vram_bytes.is_none() {
            return fault("memory is missing, e.g. memory = '24GB'");
        }
        let memory_bytes = host_bytes.unwrap_or(0).saturating_add(vram_bytes.unwrap_or(0));
        if self.gpus().any(|gpu| gpu.vram_bytes == 0) {
            return fault("vram = 0: leave it out for a machine without a GPU");
        }
        if vram_bytes.is_none() && !self.vram_reads.is_empty() {
            return fault("vram_reads needs vram, e.g. vram = '12GiB'");
        }
        if self.vram_reads.len() > 1 && self.vram_reads.len() != gpus {
            return fault(&format!("vram_reads needs one rate, or one for each of the {gpus} GPU(s) in vram"));
        }
        if gpus > Slot::DEVICES_MAX {
            return fault(&format!("vram lists {gpus} GPUs; a node uses at most {}", Slot::DEVICES_MAX));
        }
        if self.kv_tokens == Some(0) {
            return fault("kv_tokens = 0: a node needs at least one token of KV cache");
        }
        let limits = Limits {
            memory_bytes,
            vram_bytes,
            // Host memory counts as offload memory only on a machine with a GPU.
            offload_bytes: vram_bytes.and(host_bytes),
            disk_bytes: self.disk.map(|disk| disk.0),
            kv_tokens: self.kv_tokens.unwrap_or(KV_TOKENS),
            kv: KvPrecision::default(),
            experts: self.precision.unwrap_or_default(),
            trunk: self.trunk.unwrap_or_default(),
        };
        Ok(Machine {
            name: self.name.clone(),
            limits,
            bytes_s: self.reads.map(|Rate(bytes_s)| bytes_s as f64),
            ping_us: self.ping_ms.map(|ping_ms| (ping_ms * 1e3) as u32),
            link_bytes_s: self.link.map(|Rate(bytes_s)| bytes_s as f64),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(text: &str) -> anyhow::Result<Vec<Machine>> {
        super::machines(text).map(|(machines, _)| machines)
    }

    #[test]
    fn advice_for_a_file_names_its_keys() {
        let advice = with_file_keys("Raise `--memory`, or set `--kv-tokens` to 4096.".into());
        assert_eq!(advice, "Raise `memory`, or set `kv_tokens` to 4096.");
    }

    #[test]
    fn values_accept_the_same_syntax_as_flags() {
        let found =
            machines("[[node]]\nname = “pi”\nmemory = '8g'\nlink = '1GbE'\nping_ms = '250 µs'\nkv_tokens = '8k'")
                .unwrap();
        let Machine { limits, link_bytes_s, ping_us, .. } = found[0];
        assert_eq!(
            (limits.memory_bytes, limits.kv_tokens, link_bytes_s, ping_us),
            (8 << 30, 8192, Some(125e6), Some(250))
        );
    }

    #[test]
    fn a_plan_with_a_problem_does_not_fit() {
        assert_eq!(verdict(true, None), "The model does not fit these machines.");
    }

    #[test]
    fn a_card_adds_to_the_memory_and_has_its_own_rate() {
        let parse = |keys: &str| {
            let (found, settings) = super::machines(&format!("[[node]]\nname = 'a'\n{keys}")).unwrap();
            let limits = found[0].limits;
            (limits.memory_bytes >> 30, limits.fixed_budget().1 >> 30, limits.offload_bytes, settings.gpu_bytes_s[0])
        };
        let both = parse("memory = '32GiB'\nvram = '12GiB'\nvram_reads = '360GB/s'");
        assert_eq!(both, (44, 12, Some(32 << 30), Some(360_000_000_000)));
        assert_eq!(parse("vram = '12GiB'"), (12, 12, None, Some(VRAM_BYTES_S)));
        assert_eq!(parse("memory = '32GiB'"), (32, 32, None, None));
    }

    #[test]
    fn several_gpus_share_the_memory_of_their_machine() {
        let parse = |keys: &str| {
            let (found, settings) =
                super::machines(&format!("[[node]]\nname = 'a'\nmemory = '32GiB'\n{keys}")).unwrap();
            let further = settings.further_gpus[0].iter().map(|gpu| (gpu.vram_bytes >> 30, gpu.bytes_s));
            (found[0].limits.memory_bytes >> 30, settings.gpu_bytes_s[0], Vec::from_iter(further))
        };
        let unequal = parse("vram = ['24GiB', '8GiB']\nvram_reads = ['900GB/s', '200GB/s']");
        assert_eq!(unequal, (40, Some(900_000_000_000), vec![(8, 200_000_000_000)]));
        let equal = parse("vram = ['8GiB', '8GiB']\nvram_reads = '200GB/s'");
        assert_eq!(equal, (24, Some(200_000_000_000), vec![(8, 200_000_000_000)]));
        assert_eq!(parse("vram = '7,5GiB'"), (39, Some(VRAM_BYTES_S), Vec::new()), "a decimal comma");
    }

    #[test]
    fn nodes_file_is_parsed_and_errors_are_explained() {
        let text = "
            [[node]]
            name = 'desk'
            memory = '24GB'
            reads = '60GB/s'
            disk_reads = '3GB/s'
            [[node]]
            name = 'pi'
            count = 2
            memory = 8000000000
            precision = '..q8'
            kv_tokens = 512
            ping_ms = 0.5
            link = '12.5MB/s'
        ";
        let (found, settings) = super::machines(text).unwrap();
        assert_eq!(settings.disk_bytes_s, [Some(3_000_000_000), None, None]);
        let names: Vec<_> = found.iter().map(|machine| machine.name.as_str()).collect();
        assert_eq!(names, ["desk", "pi-1", "pi-2"]);
        assert_eq!((found[0].limits.memory_bytes, found[0].limits.kv_tokens), (24_000_000_000, KV_TOKENS));
        assert_eq!((found[0].bytes_s, found[0].ping_us), (Some(60e9), None));
        assert_eq!((found[2].limits.kv_tokens, found[2].ping_us), (512, Some(500)));
        assert_eq!((found[0].link_bytes_s, found[2].link_bytes_s), (None, Some(12.5e6)));
        assert_eq!(found[2].limits.experts, "..q8".parse().unwrap());
        for (wrong, said) in [
            ("", "node"),
            ("node = []", "0 machines"),
            ("[[node]]\nname = 'a'\nmemory = '8G'\nvram_reads = '360GB/s'", "vram_reads needs vram"),
            ("[[node]]\nname = 'a'\nvram = '8G'\nvram_reads = ['1GB/s', '2GB/s']", "one for each of the 1 GPU"),
            ("[[node]]\nname = 'a'\nvram = ['8G', 0]", "vram = 0"),
            ("[[node]]\nname = 'a'\nvram = []", "at least one value"),
            ("[[node]]\nname = 'a'\nmemory = 'much'", "much"),
            ("[[node]]\nname = 'a'", "memory"),
            (
                "[[node]]\nname = 'a'\nmemory = 7.5",
                "line 3: memory = 7.5: '7.5' is not a size: it has no unit; write 7.5GiB",
            ),
            ("[[node]]\nname = 'a'\nmemory = 24", "24GiB"),
            ("[[node]]\nname = 'a'\ncount = 1000", "line 3: count = 1000: that is 1000 machines"),
            ("[[node]]\nname = 'a'\ncount = 40\n[[node]]\nname = 'b'\ncount = 40", "80 machines"),
            ("[[node]]\nname = 'a'\nram = 2", "unknown key `ram`"),
            ("[[node]]\nname = 'a'\nping_ms = -1", "ping_ms = -1: expected a round-trip time"),
            ("[[node]]\nname = 'a'\nlink = 1000", "1000Mbit/s"),
            ("[[node]]\nmemory = '1G'", "line 1: [[node]]: missing key `name`"),
            ("[node]\nname = 'a'", "write [[node]]"),
        ] {
            let error = machines(wrong).unwrap_err().to_string();
            assert!(error.contains(said), "{wrong}: {error}");
        }
    }
}
