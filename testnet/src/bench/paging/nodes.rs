//! Starts the mesh of one setup, and measures its speed and its reads.

use std::fmt;
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use coel_model::text::model::TextModel;
use coel_node::control::models::await_model;
use coel_node::control::{ControlRequest, Plan};
use coel_node::import::Until;
use coel_store::Precision;
use coel_weights::folder::ModelFolder;
use serde::Serialize;
use serde_json::{Value, json};

use crate::ask::Transcript;
use crate::bench::full_size::machine::preload;
use crate::bench::rig::{Link, Rig, two_cores};
use crate::checkpoint::prompts::Prompts;
use crate::checkpoint::shares::Shares;
use crate::cluster::client::Client;
use crate::cluster::layout::Route;
use crate::cluster::node::{Node, Start};
use crate::cluster::requests;
use crate::cluster::stages::{self, Goal, MODEL};
use crate::cluster::steps::register;
use crate::network::switch;
use crate::progress::Progress;
use crate::system::process::Launcher;

/// The warm-up's prompt. Together with the decoded reply, it fills the expert cache before the long prompt.
const WARM_UP_TOKENS: usize = 16;
/// A guard against hangs.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1500);

/// A node's disk.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Disk {
    Real,
    Emulated { mb_s: u32, latency_us: u32 },
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Real => f.write_str("real"),
            Self::Emulated { mb_s, latency_us } => {
                write!(f, "emulated, {mb_s} MB/s, {} ms", f64::from(*latency_us) / 1e3)
            }
        }
    }
}

/// The model, and the length of its replies.
pub(super) struct Model {
    path: PathBuf,
    text: TextModel,
    shares: Shares,
    decode_tokens: usize,
}

impl Model {
    pub fn open(path: &Path, longest_prompt: usize, decode_tokens: usize) -> Result<Self> {
        let shares = Shares::of(path, Precision::Exact, 0)?;
        ensure!(!shares.sizes.is_dense(), "{} has no experts to page", path.display());
        let context = shares.context_tokens();
        let needed = longest_prompt.max(WARM_UP_TOKENS + decode_tokens) + 1;
        ensure!(
            needed <= context,
            "these rows need a context of {needed} tokens, but the model has {context}; lower --prompt or --decode"
        );
        let ModelFolder::Checkpoint(checkpoint) = ModelFolder::open(path)? else {
            bail!("{} is neither a checkpoint nor a GGUF file", path.display());
        };
        Ok(Self { path: absolute(path)?, text: TextModel::open(&checkpoint)?, shares, decode_tokens })
    }

    /// The model's sizes with a KV cache for a prompt of this length.
    pub fn shares(&self, prompt_tokens: usize) -> Shares {
        let kv_tokens = (prompt_tokens + WARM_UP_TOKENS + self.decode_tokens).next_multiple_of(512);
        Shares { kv_tokens, ..self.shares.clone() }
    }
}

/// One or two machines that differ only in their disks, and the lengths of their prompt and reply.
#[derive(Debug, Default, Serialize)]
pub(super) struct Machines {
    pub memory_bytes: u64,
    /// The number of cores of each machine.
    pub cores: usize,
    /// One per machine.
    pub disks: Vec<Disk>,
    pub prompt_tokens: usize,
    pub decode_tokens: usize,
}

/// The measurements of prefill or of decode.
#[derive(Debug, Default, Serialize)]
pub(super) struct Phase {
    pub tokens_s: f64,
    /// The prediction of `coel plan`, taken before the measurement.
    pub planned_tokens_s: Option<f64>,
    /// The duration of the whole request.
    pub seconds: f64,
    /// Bytes of experts that all nodes read during the request.
    pub read_bytes: f64,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Measured {
    pub machines: Machines,
    pub prefill: Phase,
    pub decode: Phase,
    /// The length of the prompt that `coel plan` assumes.
    pub planned_prompt_tokens: Option<u64>,
    /// The bytes of experts beyond the nodes' memory for them.
    pub absent_bytes: u64,
    /// The number of experts on each node.
    pub experts: Vec<usize>,
    pub route: Route,
    /// The highest of any node.
    pub peak_rss_bytes: u64,
}

impl Machines {
    pub async fn measure(self, launcher: Launcher, model: &Model, progress: &mut Progress) -> Result<Measured> {
        let mut rig = self.start(launcher, model, progress).await?;
        // The node pauses its calibration for as long as a command waits for the model.
        let _waiter = await_model(&rig.mesh.nodes()[0].data(), MODEL).await;
        let mut prompts = Prompts::with_tokenizer(&model.text.tokenizer)?;
        progress.step("loading and warming up");
        self.settle(&mut rig, model).await?;
        complete(&rig, &prompts.take(WARM_UP_TOKENS), 4).await?;
        // The first reads may have changed the placement.
        self.settle(&mut rig, model).await?;

        let entry = &rig.mesh.nodes()[0];
        let plan: Value = entry.ask(ControlRequest::Plan(Plan { answers: Some(1.0), ..Plan::default() })).await?;
        let home = plan["homes"].as_array().and_then(|homes| homes.iter().find(|home| home["name"] == entry.name()));
        let planned = |field: &str| home.and_then(|home| home["now"][field].as_f64());
        let mut absent_bytes = model.shares.sizes.experts_bytes(Precision::Exact);
        let mut experts = Vec::new();
        for node in rig.mesh.nodes() {
            let own = node.status().await?.own;
            let held_bytes = own.ledger.map_or(0, |ledger| ledger.expert_bytes + ledger.disk_cache_bytes_reserved);
            absent_bytes = absent_bytes.saturating_sub(held_bytes);
            experts.push(own.experts);
        }

        progress.step("decoding");
        // The first token comes from prefill, so ask for one more.
        let (reply, read_bytes) = complete(&rig, &prompts.take(1), self.decode_tokens + 1).await?;
        let seconds = reply.last_token_s();
        let tokens_s = self.decode_tokens as f64 / (seconds - reply.first_token_s());
        let decode = Phase { tokens_s, planned_tokens_s: planned("tokens_s"), seconds, read_bytes };

        progress.step("prefilling");
        let (reply, read_bytes) = complete(&rig, &prompts.take(self.prompt_tokens), 1).await?;
        let seconds = reply.first_token_s();
        let tokens_s = self.prompt_tokens as f64 / seconds;
        let prefill = Phase { tokens_s, planned_tokens_s: planned("prompt_tokens_s"), seconds, read_bytes };
        progress.done(&format!("prefill at {tokens_s:.1} tokens/s, decode at {:.1}", decode.tokens_s));
        Ok(Measured {
            machines: self,
            prefill,
            decode,
            planned_prompt_tokens: plan["pipeline"]["prompt_tokens"].as_u64(),
            absent_bytes,
            experts,
            route: Route::of_usage(&reply.usage),
            peak_rss_bytes: rig.mesh.nodes().iter().filter_map(Node::peak_rss_bytes).max().unwrap_or(0),
        })
    }

    /// Starts the nodes, and imports the model on the first.
    async fn start(&self, launcher: Launcher, model: &Model, progress: &mut Progress) -> Result<Rig> {
        let cores = two_cores()?;
        let shares = model.shares(self.prompt_tokens);
        let mut rig = Rig::new(launcher, self.disks.len() as u8).await?;
        rig.connect(Link::GIGABIT);
        for (machine, disk) in self.disks.iter().enumerate() {
            let mut spec = stages::spec(&format!("m{machine}"), self.memory_bytes, &shares);
            spec.cores = cores[machine..machine + self.cores].to_vec();
            spec.flags.extend(["--listen".into(), format!("/ip4/{}/tcp/4600", switch::address(machine)).into()]);
            if let Disk::Emulated { mb_s, latency_us } = *disk {
                let speed = format!("{}/{latency_us}", u64::from(mb_s) * 1_000_000);
                spec.env.push(("COEL_TEST_DISK_SPEED".into(), speed.into()));
            }
            rig.add(spec)?;
        }
        preload(&model.path)?;
        rig.mesh.node(0).start(&Start::New).await?;
        if self.disks.len() > 1 {
            rig.mesh.admit_from(1).await?;
            rig.mesh.until_up().await?;
        }
        progress.step("importing the model");
        let import = requests::import(model.path.clone(), Some(MODEL), Until::Exact);
        register(&rig.mesh, import, progress).await?;
        // A background copy would compete with the requests.
        rig.mesh.nodes()[0].run(&["model", "replicas", "1"]).await?;
        Ok(rig)
    }

    /// Waits for a stable placement, and brings the files of the emulated disks into the page cache.
    async fn settle(&self, rig: &mut Rig, model: &Model) -> Result<()> {
        let stable_for = Duration::from_secs(if self.disks.len() > 1 { 5 } else { 1 });
        stages::wait_for(&mut rig.mesh, Goal { stable_for, ..Goal::SERVING }).await?;
        if self.emulated_bytes_s().is_some() {
            preload(&model.path)?;
            for node in rig.mesh.nodes() {
                // The node may rename a file while its folder is read, so try twice.
                preload(&node.data()).or_else(|_| preload(&node.data()))?;
            }
        }
        Ok(())
    }

    /// The total rate of the disks, if all are emulated.
    pub fn emulated_bytes_s(&self) -> Option<f64> {
        let rate = |disk: &Disk| match disk {
            Disk::Real => None,
            Disk::Emulated { mb_s, .. } => Some(f64::from(*mb_s) * 1e6),
        };
        self.disks.iter().map(rate).sum()
    }
}

/// A reply of exactly `tokens`, and the bytes read for it. It is sampled, because a greedy reply may loop over a few
/// experts.
async fn complete(rig: &Rig, prompt: &[u32], tokens: usize) -> Result<(Transcript, f64)> {
    let before = total_read_bytes(rig).await?;
    let body = json!({
        "model": MODEL, "prompt": prompt, "max_tokens": tokens, "temperature": 1, "seed": tokens, "ignore_eos": true,
    });
    let reply = rig.client()?.with_limit(REPLY_TIMEOUT).complete(body).await?;
    ensure!(reply.cached_tokens() == 0, "a prompt hit the prefix cache, which would distort the result");
    ensure!(reply.failovers() == 0, "a request failed over, which would distort the result");
    ensure!(reply.usage["completion_tokens"] == tokens, "a reply ended early: {}", reply.usage);
    Ok((reply, total_read_bytes(rig).await? - before))
}

async fn total_read_bytes(rig: &Rig) -> Result<f64> {
    let mut bytes = 0.0;
    for node in rig.mesh.nodes() {
        bytes += Client::of(node)?.metrics().await?.get("coel_tier_read_bytes_total")?;
    }
    Ok(bytes)
}
