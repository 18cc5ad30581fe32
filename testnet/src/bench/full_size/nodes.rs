//! A mesh on its default settings but without speculation, driven as a user would: through the command line and HTTP.

use std::ffi::OsStr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coel_node::cli::console::note;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::machine;
use super::setup::{POLL, STEP_LIMIT, Setup, last_line};
use crate::ask::{Transcript, local_client};
use crate::cluster::client::Client;
use crate::cluster::layout::Route;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec, Start};
use crate::cluster::steps;
use crate::system::process::{Launcher, Process};

/// The interval of progress reports while the mesh is not ready.
const REPORT_PERIOD: Duration = Duration::from_secs(10);
const IDLE_SAMPLE: Duration = Duration::from_secs(10);

pub(super) struct Nodes {
    pub mesh: Mesh,
    setup: Setup,
    rng: StdRng,
}

impl Nodes {
    /// Starts a mesh without a model.
    pub async fn start(launcher: &Launcher, setup: &Setup) -> Result<Self> {
        let mut mesh = Mesh::new(launcher.clone().with_node_defaults().with_speculation(false))?;
        for machine in 0..setup.machines {
            let start = if machine == 0 { Start::New } else { Start::Join(mesh.invite(1).await?) };
            let name = format!("m{machine}");
            let cores = setup.cores(machine)?;
            let node = mesh.add(NodeSpec { name, cores, memory_bytes: setup.memory_bytes, ..NodeSpec::default() })?;
            coel_os::file::link_file(setup.new_log(node.name())?, node.log())?;
            // Load sensing is enabled only with two machines, where each node has its own core. Otherwise a node would
            // mistake a peer or llama.cpp for external load.
            if setup.machines == 2 {
                node.sense_load();
            }
            node.start(&start).await?;
        }
        Ok(Self { mesh, setup: setup.clone(), rng: StdRng::seed_from_u64(1) })
    }

    /// Runs a command of `coel` on the first machine.
    async fn command(&self, log: &str, args: &[&OsStr]) -> Result<()> {
        let mut command = self.mesh.launcher().coel(args);
        let log = self.setup.new_log(log)?;
        command.arg("--data").arg(self.mesh.nodes()[0].data());
        let status = Process::start(command, &log)?.wait(STEP_LIMIT).await;
        ensure!(status.is_some_and(|status| status.success()), "{}", last_line(&log));
        Ok(())
    }

    fn import_args(&self) -> [&OsStr; 3] {
        [OsStr::new("model"), OsStr::new("import"), self.setup.model.as_os_str()]
    }

    /// Imports the model, and returns the seconds until the first token.
    pub async fn import(&mut self) -> Result<f64> {
        let begun = Instant::now();
        self.command("import", &self.import_args()).await.context("the import failed")?;
        note(format_args!("  registered after {:.1} s", begun.elapsed().as_secs_f64()));
        self.first_token_s(begun).await
    }

    /// Stops all nodes, and returns the seconds from their next start until the first token.
    pub async fn restart(&mut self) -> Result<f64> {
        let machines = 0..self.setup.machines;
        // Save the status in the logs before the nodes stop.
        self.command("status", &[OsStr::new("status")]).await?;
        for index in machines.clone() {
            self.mesh.node(index).stop().await;
        }
        if !self.setup.is_warm {
            machine::evict(&self.setup.model)?;
            machine::evict(self.mesh.folder())?;
        }
        let begun = Instant::now();
        machines.into_iter().try_for_each(|index| self.mesh.node(index).spawn(&Start::Again))?;
        self.mesh.node(0).wait_up().await?;
        self.first_token_s(begun).await
    }

    /// Waits until the mesh is ready, requests one token, and returns the seconds since `begun`.
    async fn first_token_s(&mut self, begun: Instant) -> Result<f64> {
        let http = local_client().timeout(REPORT_PERIOD).build()?;
        let url = format!("{}/readyz", self.mesh.node(0).api()?);
        let mut state = String::new();
        let mut state_changed_at = Instant::now();
        let mut reported_at = Instant::now();
        while !http.get(&url).send().await.is_ok_and(|reply| reply.status().is_success()) {
            (0..self.setup.machines).try_for_each(|index| self.mesh.node(index).check_alive())?;
            if reported_at.elapsed() > REPORT_PERIOD {
                let status = self.mesh.node(0).status().await;
                let current_state =
                    status.map_or_else(|error| error.to_string(), |status| status.readiness.to_string());
                note(format_args!("  at {} s: {current_state}", begun.elapsed().as_secs()));
                reported_at = Instant::now();
                if current_state != state {
                    state = current_state;
                    state_changed_at = reported_at;
                }
                // Two limits apply: one on the time in a single state, and one on the whole wait.
                let is_moving = state_changed_at.elapsed() < steps::STEP_LIMIT && begun.elapsed() < STEP_LIMIT;
                ensure!(is_moving, "the mesh does not serve: {state}");
            }
            tokio::time::sleep(POLL).await;
        }
        let prompt = self.prompt(1);
        let reply = self.complete(&prompt, 1, json!({})).await?;
        let seconds = begun.elapsed().as_secs_f64();
        note(format_args!("  route: {}", Route::of_usage(&reply.usage)));
        Ok(seconds)
    }

    /// Random tokens, like those of `llama-bench`, with ids that are plain text in every vocabulary here.
    pub fn prompt(&mut self, tokens: usize) -> Vec<u32> {
        (0..tokens).map(|_| self.rng.random_range(300..1000)).collect()
    }

    async fn complete(&self, prompt: &[u32], tokens: usize, mut body: Value) -> Result<Transcript> {
        body["prompt"] = json!(prompt);
        body["max_tokens"] = json!(tokens);
        body["ignore_eos"] = json!(true);
        let reply = Client::of(&self.mesh.nodes()[0])?.with_limit(STEP_LIMIT).complete(body).await?;
        ensure!(reply.usage["completion_tokens"] == tokens, "a reply ended early: {}", reply.usage);
        if reply.failovers() > 0 {
            note("  the next sample includes a failover");
        }
        Ok(reply)
    }

    /// Tokens per second on a new prompt.
    pub async fn prefill(&mut self, tokens: usize) -> Result<f64> {
        let prompt = self.prompt(tokens);
        let reply = self.complete(&prompt, 1, json!({})).await?;
        ensure!(reply.cached_tokens() == 0, "a prompt hit the prefix cache, which would distort the result");
        Ok(tokens as f64 / reply.first_token_s())
    }

    /// Decodes `steps` tokens after `prompt`, and returns tokens per second. `sampling` is a JSON object with extra
    /// request fields.
    pub async fn decode(&self, prompt: &[u32], steps: usize, sampling: Value) -> Result<f64> {
        let reply = self.complete(prompt, steps + 1, sampling).await?;
        Ok(steps as f64 / (reply.last_token_s() - reply.first_token_s()))
    }

    /// The CPU time of all nodes since they started.
    pub fn cpu_s(&self) -> Result<f64> {
        let cpu_s =
            |node: &Node| node.pid().and_then(machine::cpu_s).with_context(|| format!("{} has ended", node.name()));
        self.mesh.nodes().iter().map(cpu_s).sum()
    }

    /// The highest peak resident memory of any node, minus the per-node budget.
    pub fn over_budget_mib(&self) -> Result<f64> {
        let peak = self.mesh.nodes().iter().filter_map(Node::peak_rss_bytes).max().context("no node runs")?;
        Ok((peak as f64 - self.setup.memory_bytes as f64) / f64::from(1 << 20))
    }

    /// Waits for the slicing and calibration that follow an import.
    pub async fn finish_import(&self) -> Result<()> {
        let args = [&self.import_args()[..], &[OsStr::new("--wait")]].concat();
        self.command("import-wait", &args).await.context("the import failed")
    }

    /// Mean CPU use per idle node, in percent of one core.
    pub async fn idle_percent(&self) -> Result<f64> {
        let before = self.cpu_s()?;
        let begun = Instant::now();
        tokio::time::sleep(IDLE_SAMPLE).await;
        Ok(100.0 * (self.cpu_s()? - before) / begun.elapsed().as_secs_f64() / self.setup.machines as f64)
    }
}
