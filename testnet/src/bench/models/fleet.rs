//! Three nodes with several models, and the commands that load and unload them.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coel_store::Precision;
use serde_json::{Value, json};

use crate::bench::kept::keep_data;
use crate::checkpoint::prompts::Prompts;
use crate::checkpoint::shares::Shares;
use crate::checkpoint::{bundled, remote};
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start, clone_data};
use crate::cluster::stages::{self, Goal};
use crate::cluster::steps::{STEP_LIMIT, import};
use crate::progress::Progress;
use crate::system::process::Launcher;

const NODES: usize = 3;
const KV_TOKENS: usize = 1024;
/// The mesh counts as idle once no node's memory has changed for this many polls.
const QUIET_POLLS: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A model under test, with its memory requirements and prompts.
pub(super) struct Model {
    pub name: String,
    pub shares: Shares,
    dir: PathBuf,
    prompts: Prompts,
}

impl Model {
    /// A request with a new prompt, whose reply has exactly `max_tokens`.
    pub fn request(&mut self, prompt_tokens: usize, max_tokens: usize) -> Value {
        let prompt = self.prompts.take(prompt_tokens);
        json!({"model": self.name, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true})
    }
}

pub(super) struct Fleet {
    pub mesh: Mesh,
    pub models: Vec<Model>,
    /// The data folder of a stopped node that has imported every model.
    imported: PathBuf,
}

impl Fleet {
    /// Imports the models into a subfolder of `parent`, unless an earlier run left them there. Does not start the
    /// three nodes.
    pub async fn start(
        launcher: Launcher,
        given: &[PathBuf],
        precision: Precision,
        parent: &Path,
        progress: &mut Progress,
    ) -> Result<Self> {
        let key = blake3::hash(format!("{given:?} {precision}").as_bytes()).to_hex();
        let folder = std::path::absolute(parent.join(&key[..16]))?;
        let mut named = Vec::new();
        for model in given {
            let dir = std::path::absolute(remote::folder(Some(model), progress).await?)?;
            let remote_name = remote::location(model)?.map(|location| location.model_name());
            let name = remote_name.or_else(|| coel_node::import::default_name(&dir)).unwrap_or_else(|| "model".into());
            named.push((name, dir));
        }
        // Fill up to three models with the bundled one and its variants.
        for number in 1..=3usize.saturating_sub(given.len()) {
            named.push(match number {
                1 => ("coel-tiny".into(), bundled::model()?),
                _ => (format!("coel-tiny-{number}"), variant(&folder.join(format!("tiny-{number}")), number)?),
            });
        }
        let mut models: Vec<Model> = Vec::new();
        for (name, dir) in named {
            ensure!(models.iter().all(|other| other.name != name), "two of the models are named {name}");
            models.push(Model {
                name,
                shares: Shares::of(&dir, precision, KV_TOKENS)?,
                prompts: Prompts::of(&dir)?,
                dir,
            });
        }
        let fleet = Self { mesh: Mesh::new(launcher)?, models, imported: folder.join("data") };
        if !fleet.imported.is_dir() {
            fleet.import(progress).await?;
        }
        Ok(fleet)
    }

    async fn import(&self, progress: &mut Progress) -> Result<()> {
        let mut mesh = Mesh::new(self.mesh.launcher().clone())?;
        mesh.create(self.spec(0, self.roomy_bytes())).await?;
        for model in &self.models {
            import(&mesh, model.dir.clone(), &model.name, progress).await?;
            mesh.nodes()[0].run(&["model", "load", &model.name]).await?;
        }
        mesh.node(0).stop().await;
        keep_data(&mesh.nodes()[0].data(), &self.imported)
    }

    pub fn names(&self) -> Vec<String> {
        self.models.iter().map(|model| model.name.clone()).collect()
    }

    /// A per-node budget that fits all models at once, with 10 % to spare.
    pub fn roomy_bytes(&self) -> u64 {
        self.models.iter().map(|model| model.shares.whole() / 10 * 11).sum()
    }

    /// A per-node budget so small that the largest model needs all nodes: its largest stage, plus 2 %.
    pub fn tight_bytes(&self) -> u64 {
        self.models.iter().map(|model| model.shares.stage(NODES) / 50 * 51).max().unwrap_or(0)
    }

    fn spec(&self, node: usize, memory_bytes: u64) -> NodeSpec {
        let mut spec = stages::spec(&format!("node-{}", node + 1), memory_bytes, &self.models[0].shares);
        spec.flags.extend(["--quality".into(), "exact".into()]);
        spec
    }

    /// Starts or restarts the nodes with `memory_bytes` each, and with only the first model loaded.
    pub async fn restart(&mut self, memory_bytes: u64, progress: &mut Progress) -> Result<()> {
        progress.step("starting three nodes");
        let is_new = self.mesh.nodes().is_empty();
        if is_new {
            // The first node is alone at first, so it needs memory for the whole model.
            for node in 0..NODES {
                self.mesh.add(self.spec(node, self.roomy_bytes()))?;
            }
            clone_data(&self.imported, &self.mesh.nodes()[0].data())?;
            self.mesh.node(0).start(&Start::Again).await?;
            self.load_only_first().await?;
            self.mesh.admit_from(1).await?;
            stages::wait_for(&mut self.mesh, Goal::SERVING).await?;
        }
        let just_started_with_budget = is_new && memory_bytes == self.roomy_bytes();
        if !just_started_with_budget {
            self.stop().await?;
            for node in 0..NODES {
                self.mesh.node(node).set_memory(memory_bytes);
                self.mesh.node(node).start(&Start::Again).await?;
            }
        }
        stages::wait_for(&mut self.mesh, Goal::SERVING).await?;
        self.rest().await?;
        progress.done(&format!("three nodes serve {}", self.models[0].name));
        Ok(())
    }

    /// Unloads all models but the first, and stops the nodes.
    pub async fn stop(&mut self) -> Result<()> {
        if self.mesh.node(0).is_running() {
            self.load_only_first().await?;
        }
        for node in 0..NODES {
            self.mesh.node(node).stop().await;
        }
        Ok(())
    }

    /// A stopped node that has only `model`, and no peers. It has the first node's identity, so the two cannot run at
    /// once.
    pub async fn lone_node(&self, model: usize) -> Result<Mesh> {
        let mut mesh = Mesh::new(self.mesh.launcher().clone())?;
        let node = mesh.add(self.spec(0, self.roomy_bytes()))?;
        clone_data(&self.imported, &node.data())?;
        node.start(&Start::Again).await?;
        for (_, other) in self.models.iter().enumerate().filter(|(index, _)| *index != model) {
            node.run(&["model", "rm", &other.name]).await?;
        }
        node.run(&["model", "load", &self.models[model].name]).await?;
        node.stop().await;
        Ok(mesh)
    }

    /// A client of the first node.
    pub fn client(&self) -> Result<Client> {
        Client::of(&self.mesh.nodes()[0])
    }

    /// Runs `coel model VERB` on the first node for each of `models`.
    pub async fn each(&self, verb: &str, models: impl IntoIterator<Item = usize>) -> Result<()> {
        for model in models {
            self.mesh.nodes()[0].run(&["model", verb, &self.models[model].name]).await?;
        }
        Ok(())
    }

    /// Loads the first model and unloads the others.
    async fn load_only_first(&self) -> Result<()> {
        self.each("load", [0]).await?;
        self.each("unload", 1..self.models.len()).await
    }

    /// Waits until no node loads or frees anything.
    pub async fn rest(&mut self) -> Result<()> {
        let deadline = Instant::now() + STEP_LIMIT;
        let mut last_readings = Vec::new();
        let mut quiet = 0;
        while quiet < QUIET_POLLS {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut readings = Vec::new();
            let mut is_busy = false;
            for node in 0..NODES {
                self.mesh.node(node).check_alive()?;
                let metrics = Client::of(&self.mesh.nodes()[node])?.metrics().await?;
                readings.push([metrics.get("coel_memory_bytes")?, metrics.get("coel_weights_received_bytes_total")?]);
                for model in &self.models {
                    for state in ["loading", "unloading"] {
                        let metric = format!("coel_model_state{{model=\"{}\",state=\"{state}\"}}", model.name);
                        is_busy |= metrics.get(&metric)? > 0.0;
                    }
                }
            }
            quiet = if is_busy || readings != last_readings { 0 } else { quiet + 1 };
            last_readings = readings;
            if Instant::now() > deadline {
                bail!("the mesh did not become idle\n{}", self.mesh.last_words().await);
            }
        }
        Ok(())
    }
}

/// Writes a copy of the bundled model to `folder`, with its context length multiplied by `times` so that it has a
/// different model id.
fn variant(folder: &Path, times: usize) -> Result<PathBuf> {
    let bundled = bundled::model()?;
    let config = folder.join("config.json");
    if !config.exists() {
        std::fs::create_dir_all(folder)?;
        for name in ["model.safetensors", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"] {
            std::fs::copy(bundled.join(name), folder.join(name))?;
        }
        let mut settings: Value = serde_json::from_slice(&std::fs::read(bundled.join("config.json"))?)?;
        let context =
            settings["max_position_embeddings"].as_u64().context("the bundled model has no context length")?;
        settings["max_position_embeddings"] = (context * times as u64).into();
        std::fs::write(config, settings.to_string())?;
    }
    Ok(folder.to_owned())
}
