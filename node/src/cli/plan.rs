//! `coel plan`: what the planner would do with the mesh, or with machines that somebody describes.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use coel_model::kernels::kv::KvPrecision;
use coel_model::tools::trace::RouteTrace;
use coel_store::{Bounds, Precision, Split};
use serde::{Deserialize, Serialize};

use super::console::single_line;
use super::folders::open_headers;
use super::{ClientArgs, Failure, print};
use crate::budget::{Limits, ModelSizes};
use crate::config::{KV_TOKENS, Rate, Size, size};
use crate::control::{Request, ask_plan};
use crate::monitor::status::{Extended, FullPlan};
use crate::placement::{Machine, PipelinePlan, Proposal};

/// Machines for which a plan is made at most.
const MACHINES_MAX: usize = 64;

/// `coel plan`.
#[derive(Debug, Args)]
pub struct Plan {
    #[command(flatten)]
    client: ClientArgs,
    /// Evaluate placements on this routing trace from `coel model trace`, for every node.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Predict speeds for this many concurrent requests, each on a different node [default: the recent load].
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(1..))]
    answers: Option<u16>,
    /// Plan for the machines that this file describes, instead of the mesh.
    #[arg(long, value_name = "FILE", requires = "model")]
    nodes: Option<PathBuf>,
    /// With --nodes: a model directory, a Hub name, or a URL as for `coel model pull`. Only headers are read.
    #[arg(long, value_name = "MODEL", requires = "nodes")]
    model: Option<String>,
    /// Plan as if the mesh had this `--split`: auto, experts or layers [default: the mesh's setting, or auto with --nodes].
    #[arg(long, value_name = "HOW")]
    split: Option<Split>,
}

/// The part of a plan's JSON that describes stages and routes.
#[derive(Debug, Serialize, Deserialize)]
struct Stages {
    #[serde(default)]
    pipeline: PipelinePlan,
}

/// What the file of `--nodes` holds.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Nodes {
    node: Vec<NodeTable>,
}

/// A machine, or some that are alike. What `coel up` takes has the same names here.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodeTable {
    name: String,
    #[serde(default = "one")]
    count: usize,
    #[serde(deserialize_with = "size")]
    memory: Option<Size>,
    #[serde(default, deserialize_with = "size")]
    disk: Option<Size>,
    #[serde(default)]
    kv_tokens: Option<usize>,
    #[serde(default)]
    precision: Bounds,
    #[serde(default)]
    trunk: Bounds,
    /// How fast it reads its memory.
    #[serde(default)]
    reads: Option<Rate>,
    /// Round trip to the others.
    #[serde(default)]
    ping_ms: Option<f64>,
    /// What its link to them carries.
    #[serde(default)]
    link: Option<Rate>,
}

fn one() -> usize {
    1
}

impl Plan {
    /// Plans and prints.
    pub async fn run(self) -> Result<(), Failure> {
        let answers = self.answers.map(f64::from);
        let Some((file, model)) = self.nodes.as_deref().zip(self.model.as_deref()) else {
            let trace = self.trace.map(std::path::absolute).transpose()?;
            let request = Request::Plan { trace, answers };
            let plan: Extended<FullPlan, Stages> = ask_plan(&self.client.data.dir, &request, self.split).await?;
            if self.client.output.json {
                return print::json(&plan);
            }
            show(&plan, &plan.extra.pipeline)?;
            if plan.layers == 0 && plan.extra.pipeline.stages.is_empty() {
                return Ok(());
            }
            return print::placement_details(&mut std::io::stdout(), &plan.base.extra);
        };
        let machines = read_nodes(file).map_err(Failure::usage)?;
        let trace = self.trace.as_deref().map(RouteTrace::read).transpose().map_err(Failure::usage)?;
        let sizes = ModelSizes::of_folder(&open_headers(Path::new(model)).await?);
        let (answers, split) = (answers.unwrap_or(1.0), self.split.unwrap_or_default());
        let planned = Proposal::for_machines_with_stages(model, &sizes, &machines, trace.as_ref(), answers, split);
        let (proposal, pipeline) = planned.map_err(|message| Failure { message, code: 1 })?;
        if self.client.output.json {
            return print::json(&Extended { base: proposal, extra: Stages { pipeline } });
        }
        show(&proposal, &pipeline)?;
        for Machine { name, limits, .. } in machines.iter().filter(|_| pipeline.stages.is_empty()) {
            let precision = sizes.trunk_precision(limits, limits.disk_bytes, machines.len());
            let (mut out, shown) = (std::io::stdout(), single_line(name));
            if proposal.homes.iter().all(|home| home.name != *name) {
                writeln!(out, "{shown} is too small for the trunk, and would forward its requests.")?;
            } else if sizes.is_dense() && precision != Precision::Exact {
                writeln!(out, "{shown} would hold it at {precision}.")?;
            }
        }
        Ok(())
    }
}

fn show(proposal: &Proposal, pipeline: &PipelinePlan) -> Result<(), Failure> {
    if pipeline.stages.is_empty() { print::proposal(proposal) } else { print::staged_proposal(proposal, pipeline) }
}

/// The machines of a file.
fn read_nodes(file: &Path) -> Result<Vec<Machine>, String> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string());
    text.and_then(|text| machines(&text)).map_err(|error| format!("{}: {error}", file.display()))
}

fn machines(text: &str) -> Result<Vec<Machine>, String> {
    let nodes: Nodes = toml::from_str(text).map_err(|error| error.to_string())?;
    let count: usize = nodes.node.iter().map(|table| table.count.min(MACHINES_MAX + 1)).sum();
    if !(1..=MACHINES_MAX).contains(&count) {
        return Err(format!("it describes {count} machines; plans are made for 1 to {MACHINES_MAX}"));
    }
    nodes.node.iter().try_fold(Vec::new(), |mut machines, table| {
        let one = table.machine()?;
        machines.extend((1..=table.count).map(|number| match table.count {
            1 => one.clone(),
            _ => Machine { name: format!("{}-{number}", one.name), ..one.clone() },
        }));
        Ok(machines)
    })
}

impl NodeTable {
    fn machine(&self) -> Result<Machine, String> {
        let fault = |what: &str| Err(format!("{}: {what}", self.name));
        let Some(Size(memory_bytes)) = self.memory else { return fault("memory is missing, e.g. memory = '24GB'") };
        if self.kv_tokens == Some(0) {
            return fault("kv_tokens = 0: a node needs at least one token of KV cache");
        }
        if self.ping_ms.is_some_and(|ping_ms| !(0.0..=60e3).contains(&ping_ms)) {
            return fault("ping_ms is not a round-trip time in milliseconds");
        }
        let limits = Limits {
            memory_bytes,
            vram_bytes: None,
            offload_bytes: None,
            disk_bytes: self.disk.map(|disk| disk.0),
            kv_tokens: self.kv_tokens.unwrap_or(KV_TOKENS),
            kv: KvPrecision::default(),
            experts: self.precision,
            trunk: self.trunk,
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

    #[test]
    fn machines_are_described_as_for_coel_up() {
        let text = "
            [[node]]
            name = 'desk'
            memory = '24GB'
            reads = '60GB/s'
            [[node]]
            name = 'pi'
            count = 2
            memory = 8000000000
            precision = '..q8'
            kv_tokens = 512
            ping_ms = 0.5
            link = '12.5MB/s'
        ";
        let found = machines(text).unwrap();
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
            ("[[node]]\nname = 'a'\nmemory = 'much'", "much"),
            ("[[node]]\nname = 'a'", "memory"),
            ("[[node]]\nname = 'a'\nmemory = 1\ncount = 65", "65 machines"),
            ("[[node]]\nname = 'a'\nmemory = 1\nram = 2", "ram"),
            ("[[node]]\nname = 'a'\nmemory = 1\nping_ms = -1", "ping_ms"),
        ] {
            let error = machines(wrong).unwrap_err();
            assert!(error.contains(said), "{wrong}: {error}");
        }
    }
}
