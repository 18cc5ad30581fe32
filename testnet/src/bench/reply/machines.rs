//! One machine and a pair of them, with a core each, which write replies in turn.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::json;

use super::situation::Situation;
use crate::bench::rig::{Rig, two_cores};
use crate::checkpoint::shares::Shares;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start};
use crate::cluster::requests;
use crate::cluster::stages::{self, Goal, MODEL};
use crate::cluster::steps;
use crate::network::link::Shape;
use crate::progress::Progress;
use crate::system::linux;
use crate::system::process::{Launcher, Process, pinned};
use coel_node::import::Until;

const PROMPT_TOKENS: u32 = 64;
pub(super) const REPLY_TOKENS: usize = 96;
/// A peer is stopped after this many tokens of a reply.
const TOKENS_BEFORE_STOP: usize = 2;
/// Memory beyond the model, so that each machine holds it whole on default settings.
const SPARE_BYTES: u64 = 512 << 20;

/// What all meshes of a run have in common.
pub(super) struct Machines {
    launcher: Launcher,
    pub gguf: PathBuf,
    pub shares: Shares,
    pub cores: [usize; 2],
}

impl Machines {
    /// Pins this process, which relays the link, to the peer's core. That idles while packets travel.
    pub fn new(launcher: &Launcher, gguf: &Path, shares: Shares) -> Result<Self> {
        let cores = two_cores()?;
        linux::pin(std::process::id(), cores[1])?;
        Ok(Self { launcher: launcher.clone().with_node_defaults(), gguf: std::path::absolute(gguf)?, shares, cores })
    }

    fn spec(&self, name: &str, core: usize) -> NodeSpec {
        let memory_bytes = self.shares.whole() + SPARE_BYTES;
        let kv_tokens = self.shares.kv_tokens;
        NodeSpec { name: name.into(), memory_bytes, kv_tokens, cores: vec![self.cores[core]], ..NodeSpec::default() }
    }

    async fn serve(&self, mesh: &mut Mesh) -> Result<()> {
        mesh.node(0).start(&Start::New).await?;
        if mesh.nodes().len() > 1 {
            mesh.admit_from(1).await?;
        }
        let import = requests::import(self.gguf.clone(), Some(MODEL), Until::Exact);
        steps::register(mesh, import, &mut Progress::new()).await?;
        let layouts = stages::wait_for(mesh, Goal::SERVING).await?;
        ensure!(layouts[0].stages.is_empty(), "the model was split by layers, although each machine can hold it");
        Ok(())
    }
}

pub(super) struct ReplySpeeds {
    pub prefill_tokens_s: f64,
    pub decode_tokens_s: f64,
}

/// The meshes of one situation.
pub(super) struct Pair {
    situation: Situation,
    one: Rig,
    pub two: Rig,
    _other_program: Option<Process>,
}

impl Pair {
    /// Starts both meshes, and warms them up.
    pub async fn start(machines: &Machines, situation: Situation) -> Result<Self> {
        let launcher = machines.launcher.clone().with_speculation(situation == Situation::Speculation);
        let mut one = Rig::new(launcher.clone(), 1).await?;
        one.add(machines.spec("alone", 0))?;
        let mut two = Rig::new(launcher, 2).await?;
        two.add(machines.spec("home", 0))?;
        let peer = two.add(machines.spec("peer", 1))?;
        if situation == Situation::Slow {
            peer.set_env(vec![("COEL_TEST_HELPER_SLOWDOWN".into(), "2".into())]);
        }
        two.reshape(0, Shape { bytes_per_s: f64::INFINITY, ..situation.shape() });
        machines.serve(&mut one.mesh).await?;
        machines.serve(&mut two.mesh).await?;
        two.reshape(0, situation.shape());
        let mut spin = Command::new("sh");
        spin.args(["-c", "while :; do :; done"]);
        let start_spinning =
            || Process::start(pinned(&machines.cores[1..], &spin), &one.mesh.folder().join("spin.log"));
        let other_program = (situation == Situation::Busy).then(start_spinning).transpose()?;
        let mut pair = Self { situation, one, two, _other_program: other_program };
        pair.replies(u32::from(u8::MAX)).await?;
        Ok(pair)
    }

    /// A reply on one machine, and then the same on two.
    pub async fn replies(&mut self, round: u32) -> Result<[ReplySpeeds; 2]> {
        // Rounds differ in their first token, so nothing is cached.
        let period = if self.situation == Situation::Speculation { 8 } else { PROMPT_TOKENS };
        let prompt = Vec::from_iter((0..PROMPT_TOKENS).map(|position| 300 + round + position % period));
        let one = reply(&mut self.one.mesh, &prompt, false).await?;
        let two = reply(&mut self.two.mesh, &prompt, self.situation == Situation::Stopped).await?;
        Ok([one, two])
    }

    /// The parts that the home has received so far, and those that were late.
    pub async fn parts(&self) -> Result<[f64; 2]> {
        let metrics = self.two.client()?.metrics().await?;
        Ok([metrics.get("coel_matmul_parts_received_total")?, metrics.get("coel_matmul_parts_late_total")?])
    }
}

async fn reply(mesh: &mut Mesh, prompt: &[u32], stops_peer: bool) -> Result<ReplySpeeds> {
    let body = json!({
        "model": MODEL, "prompt": prompt, "max_tokens": REPLY_TOKENS, "temperature": 0, "ignore_eos": true,
    });
    let mut streaming = Client::of(&mesh.nodes()[0])?.start(body);
    if stops_peer && streaming.receives(TOKENS_BEFORE_STOP).await {
        mesh.node(1).suspend();
    }
    let transcript = streaming.finish().await?.complete()?;
    if stops_peer {
        mesh.node(1).resume();
    }
    Ok(ReplySpeeds {
        prefill_tokens_s: prompt.len() as f64 / transcript.first_token_s(),
        decode_tokens_s: (REPLY_TOKENS - 1) as f64 / (transcript.last_token_s() - transcript.first_token_s()),
    })
}
