//! Measures expert calls between real nodes, each on one core, against one node that holds every expert.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use coel_node::import::Until;
use coel_store::Precision;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;
use serde_json::json;

use crate::bench::rig::{Link, Rig, two_cores};
use crate::bench::samples::{Samples, cell};
use crate::checkpoint::shares::Shares;
use crate::checkpoint::synthetic;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec, Start};
use crate::cluster::stages::{self, Goal, MODEL};
use crate::cluster::{requests, steps};
use crate::laboratory::report::table;
use crate::progress::Progress;
use crate::system::linux;
use crate::system::process::Launcher;

const TOKENS: usize = 128;
const KV_TOKENS: usize = 512;
/// The layers of the model that [`measure_call`] makes, and so the calls of each token.
const LAYERS: u16 = 48;
/// With the relay's own delay, its round trip is 0.3 ms.
const LINK: Link = Link { rtt_ms: 0.2, ..Link::GIGABIT };
/// The share of the experts that each of two machines holds, with room for rounding.
const HALF_PERCENT: u64 = 52;

/// A mesh, and what a token of each of its replies took.
struct Contender {
    mesh: Mesh,
    tokens_s: Samples,
    cpu_us: Samples,
    sleeps: Samples,
    bytes_sent: Samples,
    bytes_received: Samples,
}

/// A mesh's totals since its start.
struct Totals {
    cpu_s: f64,
    sleeps: u64,
    bytes_sent: f64,
    bytes_received: f64,
}

impl Contender {
    /// Starts the nodes that were added to `mesh`, and warms up their connections and caches.
    async fn start(mut mesh: Mesh, model: &Path) -> Result<Self> {
        mesh.node(0).start(&Start::New).await?;
        if mesh.nodes().len() > 1 {
            mesh.admit_from(1).await?;
        }
        // Serving first skips the calibration, which no plan for a fixed precision needs.
        let import = requests::import(std::path::absolute(model)?, Some(MODEL), Until::Exact);
        steps::register(&mesh, import, &mut Progress::new()).await?;
        stages::wait_for(&mut mesh, Goal::SERVING).await?;
        reply(&mesh).await?;
        Ok(Self {
            mesh,
            tokens_s: Samples::default(),
            cpu_us: Samples::default(),
            sleeps: Samples::default(),
            bytes_sent: Samples::default(),
            bytes_received: Samples::default(),
        })
    }

    async fn totals(&self) -> Result<Totals> {
        let metrics = Client::of(&self.mesh.nodes()[0])?.metrics().await?;
        let pids = || self.mesh.nodes().iter().filter_map(Node::pid);
        Ok(Totals {
            cpu_s: pids().filter_map(linux::cpu_s).sum(),
            sleeps: pids().filter_map(sleeps).sum(),
            bytes_sent: metrics.get("coel_expert_calls_sent_bytes_total")?,
            bytes_received: metrics.get("coel_expert_calls_received_bytes_total")?,
        })
    }

    async fn round(&mut self) -> Result<()> {
        let before = self.totals().await?;
        self.tokens_s.push(reply(&self.mesh).await?);
        let after = self.totals().await?;
        let tokens = TOKENS as f64;
        self.cpu_us.push((after.cpu_s - before.cpu_s) * 1e6 / tokens);
        self.sleeps.push(after.sleeps.saturating_sub(before.sleeps) as f64 / tokens);
        self.bytes_sent.push((after.bytes_sent - before.bytes_sent) / tokens);
        self.bytes_received.push((after.bytes_received - before.bytes_received) / tokens);
        Ok(())
    }
}

/// Has the first node write a reply, and returns its decode speed.
async fn reply(mesh: &Mesh) -> Result<f64> {
    let body = json!({"model": MODEL, "prompt": "The", "max_tokens": TOKENS, "temperature": 0, "ignore_eos": true});
    let transcript = Client::of(&mesh.nodes()[0])?.complete(body).await?;
    Ok((TOKENS - 1) as f64 / (transcript.last_token_s() - transcript.first_token_s()))
}

/// The voluntary context switches of a process's threads.
fn sleeps(pid: u32) -> Option<u64> {
    let of_thread = |thread: std::fs::DirEntry| {
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse::<u64>().ok())
    };
    Some(std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten().filter_map(of_thread).sum())
}

/// A node on one core, at the default priority.
fn spec(name: &str, memory_bytes: u64, shares: &Shares, core: usize) -> NodeSpec {
    let precision = shares.precision.to_string();
    let flags = ["--precision", &precision, "--trunk", &precision].map(Into::into).into();
    NodeSpec { flags, cores: vec![core], ..stages::spec(name, memory_bytes, shares) }
}

/// Pins this process to the second core, where the client and the relay of links delay the home least.
fn leave_first_core() -> Result<[usize; 2]> {
    let cores = two_cores()?;
    linux::pin(std::process::id(), cores[1])?;
    Ok(cores)
}

async fn take_turns(alone: &mut Contender, split: &mut [Contender], rounds: u32) -> Result<()> {
    for _ in 0..rounds {
        alone.round().await?;
        for contender in &mut *split {
            contender.round().await?;
        }
    }
    Ok(())
}

/// Prints the cost of a one-row call on loopback, at both ends together: what a token takes on a home without experts
/// and their host, less what it takes on one node. The model is a tiny GGUF file with rows of 2,048 values.
pub(super) async fn measure_call(launchers: &[Launcher], folder: &Path, rounds: u32) -> Result<()> {
    let cores = leave_first_core()?;
    let shape = [
        ("hidden_size", json!(2048)),
        ("num_attention_heads", json!(1)),
        ("num_key_value_heads", json!(1)),
        ("head_dim", json!(32)),
        ("num_experts", json!(4)),
        ("num_experts_per_tok", json!(4)),
        ("moe_intermediate_size", json!(32)),
        ("shared_expert_intermediate_size", json!(32)),
    ];
    let (checkpoint, _) = synthetic::checkpoint(folder, LAYERS, &shape).await?;
    let model = folder.join("model.gguf");
    let encoding =
        |name: &str, shape: &[usize]| (shape.len() > 1 && !name.contains("ffn_gate_inp")).then_some(Encoding::Q4_0);
    Checkpoint::open(&checkpoint)?.to_gguf(encoding).map_err(anyhow::Error::msg)?.write(&model)?;
    let shares = Shares::of(&model, Precision::Exact, KV_TOKENS)?;
    let mut mesh = Mesh::new(launchers[0].clone())?;
    mesh.add(spec("alone", shares.whole(), &shares, cores[0]))?;
    let mut alone = Contender::start(mesh, &model).await?;
    let mut split = Vec::new();
    for launcher in launchers {
        let mut mesh = Mesh::new(launcher.clone())?;
        let too_little_for_an_expert = shares.sizes.largest_expert_bytes(Precision::Exact) / 2;
        mesh.add(spec("home", shares.percent(0) + too_little_for_an_expert, &shares, cores[0]))?;
        mesh.add(spec("host", shares.whole(), &shares, cores[1]))?;
        let contender = Contender::start(mesh, &model).await?;
        ensure!(contender.mesh.nodes()[0].status().await?.own.experts == 0, "the home holds experts");
        split.push(contender);
    }
    take_turns(&mut alone, &mut split, rounds).await?;
    let per_call = |of_split: &Samples, of_alone: &Samples| {
        let more = of_split.0.iter().zip(&of_alone.0).map(|(split, alone)| (split - alone) / f64::from(LAYERS));
        Samples(more.collect())
    };
    let mut rows = Vec::new();
    for (launcher, contender) in launchers.iter().zip(&split) {
        rows.push(vec![
            launcher.program().display().to_string(),
            with_quartiles(&per_call(&contender.cpu_us, &alone.cpu_us))?,
            cell(per_call(&contender.sleeps, &alone.sleeps).median(), 1),
            cell(per_call(&contender.bytes_sent, &alone.bytes_sent).median(), 0),
            cell(per_call(&contender.bytes_received, &alone.bytes_received).median(), 0),
        ]);
    }
    let header = ["a one-row call between nodes of", "CPU, us", "wakeups", "bytes sent", "bytes received"];
    Ok(writeln!(std::io::stdout(), "{}", table(header, rows))?)
}

/// Prints the decode speed of two machines that each hold half of a model's experts. A model that is not quantized runs
/// at Q4.
pub(super) async fn measure_decode(launchers: &[Launcher], model: &Path, rounds: u32) -> Result<()> {
    let cores = leave_first_core()?;
    let mut shares = Shares::of(model, Precision::Exact, KV_TOKENS)?;
    ensure!(!shares.sizes.is_dense(), "this benchmark splits experts between machines, and the model has none");
    if shares.sizes.spec().quantization().is_none() {
        shares.precision = Precision::Q4;
    }
    // The namespace of the links has no loopback, so this node needs a machine too.
    let mut rig = Rig::new(launchers[0].clone(), 1).await?;
    rig.add(spec("alone", shares.whole(), &shares, cores[0]))?;
    let mut alone = Contender::start(rig.mesh, model).await?;
    let mut split = Vec::new();
    let mut networks = vec![rig.links];
    for launcher in launchers {
        let mut rig = Rig::new(launcher.clone(), 2).await?;
        rig.add(spec("home", shares.percent(HALF_PERCENT), &shares, cores[0]))?;
        rig.add(spec("host", shares.percent(HALF_PERCENT), &shares, cores[1]))?;
        rig.connect(LINK);
        split.push(Contender::start(rig.mesh, model).await?);
        networks.push(rig.links);
    }
    take_turns(&mut alone, &mut split, rounds).await?;
    let names = launchers.iter().map(|launcher| format!("two nodes of {}", launcher.program().display()));
    let mut rows = Vec::new();
    for (name, contender) in names.zip(&split).chain([("one node".to_owned(), &alone)]) {
        rows.push(vec![
            name,
            with_quartiles(&contender.tokens_s)?,
            cell(contender.cpu_us.median().map(|us| us / 1e3), 2),
            cell(contender.sleeps.median(), 0),
            cell(contender.bytes_sent.median(), 0),
            cell(contender.bytes_received.median(), 0),
        ]);
    }
    let header = ["decode", "tokens/s", "CPU per token, ms", "wakeups", "bytes sent", "bytes received"];
    Ok(writeln!(std::io::stdout(), "{}", table(header, rows))?)
}

fn with_quartiles(samples: &Samples) -> Result<String> {
    let (median, [low, high]) = samples.median().zip(samples.quartiles()).context("there are no samples")?;
    Ok(format!("{median:.1} ({low:.1} to {high:.1})"))
}
