//! The meshes that are compared: one machine that holds the whole model at Q4, and two that each hold part of it.

use std::path::Path;

use anyhow::{Result, ensure};
use coel_store::{Precision, Split};
use serde_json::{Value, json};

use super::{OUTPUT_TOKENS, SHORT_PROMPT_TOKENS};
use crate::bench::kept::keep_data;
use crate::bench::rig::{Link, Rig, two_cores};
use crate::checkpoint::prompts::Prompts;
use crate::checkpoint::shares::Shares;
use crate::cluster::client::Client;
use crate::cluster::node::{NodeSpec, Start, clone_data};
use crate::cluster::stages::{self, Goal, MODEL};
use crate::cluster::steps::import;
use crate::network::switch;
use crate::progress::Progress;
use crate::system::process::Launcher;

/// The share of the experts that fits on each of two machines.
pub(super) const PERCENT: u64 = 63;
const LONG_PROMPT_TOKENS: usize = 2048;
/// Two machines that are measured, and two that later replicate their stages.
const MACHINES: u8 = 4;

pub(in crate::bench) struct Machines {
    /// The single machine.
    pub one: Rig,
    /// The mesh of two machines, which [`Self::grow`] can extend.
    pub two: Rig,
    pub shares: Shares,
    pub cores: [usize; 2],
    /// The length of a long prompt: 2,048 tokens, if the model's context allows.
    pub long_tokens: usize,
    prompts: Prompts,
    goal: Goal,
    priority: String,
}

impl Machines {
    /// Imports the model once, and starts both meshes from copies of that data folder. `keep` caches the folder between
    /// runs.
    pub async fn start(
        launcher: Launcher,
        model: &Path,
        keep: Option<&Path>,
        priority: &str,
        kv_tokens: usize,
        progress: &mut Progress,
    ) -> Result<Self> {
        let cores = two_cores()?;
        let shares = Shares::of(model, Precision::Q4, kv_tokens)?;
        let long_tokens = LONG_PROMPT_TOKENS.min(shares.context_tokens().saturating_sub(OUTPUT_TOKENS));
        ensure!(long_tokens >= SHORT_PROMPT_TOKENS, "the model's context is too short for this benchmark");
        let goal = if launcher.split() == Split::Layers { Goal::STAGED } else { Goal::SERVING };
        let one = Rig::new(launcher.clone().with_split(Split::Auto), 1).await?;
        let two = Rig::new(launcher, MACHINES).await?;
        let prompts = Prompts::of(model)?;
        let mut machines = Self { one, two, shares, cores, long_tokens, prompts, goal, priority: priority.into() };

        let model = std::path::absolute(model)?;
        // The node is not pinned yet, so that the import may use every core.
        let whole = NodeSpec { memory_bytes: machines.shares.whole(), cores: Vec::new(), ..machines.spec(0) };
        let data = machines.one.add(whole)?.data();
        // One subfolder for each model.
        let kept = keep.map(|keep| keep.join(&blake3::hash(model.as_os_str().as_encoded_bytes()).to_hex()[..16]));
        if let Some(kept) = kept.as_ref().filter(|kept| kept.is_dir()) {
            clone_data(kept, &data)?;
        } else {
            let mesh = &mut machines.one.mesh;
            mesh.node(0).start(&Start::New).await?;
            import(mesh, model, MODEL, progress).await?;
            stages::wait_for(mesh, Goal::SERVING.at_once()).await?;
            mesh.node(0).stop().await;
            if let Some(kept) = kept {
                keep_data(&data, &kept)?;
            }
        }
        progress.step("starting one machine, and two");
        let first_of_two_data = machines.two.add(machines.spec(0))?.data();
        clone_data(&data, &first_of_two_data)?;
        let alone = machines.one.mesh.node(0);
        alone.pin(vec![cores[0]]);
        alone.start(&Start::Again).await?;
        // Start the meshes one after the other, because nodes measure their own speed while loading.
        stages::wait_for(&mut machines.one.mesh, Goal::SERVING.at_once()).await?;
        machines.two.mesh.node(0).start(&Start::Again).await?;
        machines.grow(2).await?;
        let layouts = stages::wait_for(&mut machines.two.mesh, goal).await?;
        progress.done(&format!("both meshes serve; the route is {}", layouts[0].route));
        Ok(machines)
    }

    /// The first machine is pinned to the first core. The others share the second core, since a route uses only one of
    /// them at a time.
    fn spec(&self, machine: usize) -> NodeSpec {
        let mut spec = stages::spec(&format!("m{machine}"), self.shares.percent(PERCENT), &self.shares);
        if let Some(flag) = spec.flags.iter().position(|flag| flag == "--priority") {
            spec.flags[flag + 1] = self.priority.as_str().into();
        }
        spec.flags.extend(["--listen".into(), format!("/ip4/{}/tcp/4600", switch::address(machine)).into()]);
        NodeSpec { cores: vec![self.cores[machine.min(1)]], ..spec }
    }

    /// Adds nodes to the second mesh until it has `nodes`.
    pub async fn grow(&mut self, nodes: usize) -> Result<()> {
        let from = self.two.mesh.nodes().len();
        for machine in from..nodes {
            self.two.add(self.spec(machine))?;
        }
        self.two.mesh.admit_from(from).await
    }

    /// Returns a client of the two-machine mesh on `link`, or of the single machine if `link` is `None`. First sends a
    /// request to warm up connections and caches.
    pub async fn prepare(&mut self, link: Option<Link>) -> Result<Client> {
        if let Some(link) = link {
            self.two.connect(link);
            stages::wait_for(&mut self.two.mesh, self.goal.at_once()).await?;
        }
        let rig = if link.is_some() { &self.two } else { &self.one };
        let client = rig.client()?;
        client.complete(self.request(SHORT_PROMPT_TOKENS, 4)).await?;
        Ok(client)
    }

    /// A request with a new prompt, whose reply has exactly `max_tokens`.
    pub fn request(&mut self, prompt_tokens: usize, max_tokens: usize) -> Value {
        let prompt = self.prompts.take(prompt_tokens);
        json!({"model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true})
    }
}
