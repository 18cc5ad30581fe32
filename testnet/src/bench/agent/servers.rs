//! The servers that are compared: two stages on one core each, and `llama-server` on both cores.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coel_common::CHUNK_ROWS;
use coel_common::footprint::Footprint;
use coel_node::control::models::await_model;
use coel_node::import::Until;
use coel_store::Split;

use crate::bench::full_size::machine::evict;
use crate::bench::llama::{HttpServer, until_serving};
use crate::bench::rig::two_cores;
use crate::checkpoint::shares::Shares;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start, free_port};
use crate::cluster::requests;
use crate::cluster::stages::{self, Goal, MODEL};
use crate::cluster::steps::{POLL, STEP_LIMIT, register};
use crate::progress::Progress;
use crate::system::process::{Launcher, Process, pinned};

const NODES: usize = 2;
/// Timeout for a reply, as a guard against hangs. It allows for the prefill of a whole context.
const REPLY_LIMIT: Duration = Duration::from_secs(3600);

pub(super) struct Stages {
    mesh: Mesh,
    /// While it exists, the importing node postpones slicing and calibration, which would compete for its core.
    waiter: Option<Box<dyn Send>>,
}

impl Stages {
    /// Starts two nodes that each have memory for half of the layers.
    pub async fn start(launcher: &Launcher, model: &Path, shares: &Shares, progress: &mut Progress) -> Result<Self> {
        ensure!(shares.layers() >= NODES, "the model has too few layers for two stages");
        // The planner gives every stage the buffers of the model's widest layer.
        let buffer_bytes = Footprint::of(shares.sizes.spec()).buffer_bytes(CHUNK_ROWS);
        let memory_bytes = shares.stage(NODES) + buffer_bytes.saturating_sub(shares.entry());
        let mut mesh = Mesh::new(launcher.clone().with_split(Split::Layers))?;
        for (index, core) in two_cores()?.into_iter().enumerate() {
            mesh.add(NodeSpec { cores: vec![core], ..stages::spec(&format!("m{index}"), memory_bytes, shares) })?;
        }
        progress.step("starting two stages");
        mesh.node(0).start(&Start::New).await?;
        mesh.admit_from(1).await?;
        let import = requests::import(std::path::absolute(model)?, Some(MODEL), Until::Exact);
        register(&mesh, import, progress).await?;
        let mut stages = Self { mesh, waiter: None };
        let route = stages.wait().await?;
        progress.done(&format!("the route is {route}"));
        Ok(stages)
    }

    pub fn client(&self) -> Result<Client> {
        Ok(Client::of(&self.mesh.nodes()[0])?.with_limit(REPLY_LIMIT))
    }

    /// Stops both nodes and starts them again, with their disk caches dropped from the page cache.
    pub async fn restart(&mut self) -> Result<()> {
        for index in 0..NODES {
            let node = self.mesh.node(index);
            ensure!(node.stop().await, "{} had to be killed\n{}", node.name(), node.tail());
            let cache = node.data().join("cache");
            if cache.exists() {
                evict(&cache)?;
            }
        }
        for index in 0..NODES {
            self.mesh.node(index).start(&Start::Again).await?;
        }
        self.wait().await.map(drop)
    }

    /// Unloads the model, and loads it again.
    pub async fn reload(&mut self) -> Result<()> {
        self.waiter = None;
        let nodes = self.mesh.nodes();
        let begun = Instant::now();
        nodes[0].run(&["model", "unload", MODEL]).await?;
        // The command waits only for its own node.
        while Client::of(&nodes[1])?.metrics().await?.get("coel_layers")? > 0.0 {
            ensure!(begun.elapsed() < STEP_LIMIT, "the model stays loaded\n{}", nodes[1].tail());
            tokio::time::sleep(POLL).await;
        }
        nodes[0].run(&["model", "load", MODEL]).await?;
        self.wait().await.map(drop)
    }

    /// Restarts the nodes with the default disk cache, or without one.
    pub async fn set_disk_cache(&mut self, is_on: bool) -> Result<()> {
        for index in 0..NODES {
            let env = if is_on { Vec::new() } else { vec![("COEL_CACHE_DISK".into(), "0".into())] };
            self.mesh.node(index).set_env(env);
        }
        self.restart().await
    }

    /// Waits until both stages serve, and returns their route.
    async fn wait(&mut self) -> Result<String> {
        self.waiter = Some(Box::new(await_model(&self.mesh.nodes()[0].data(), MODEL).await));
        Ok(stages::wait_for(&mut self.mesh, Goal::STAGED).await?[0].route.to_string())
    }
}

/// A `llama-server` with its default cache settings.
pub(super) struct Llama {
    pub client: Client,
    _process: Process,
}

impl Llama {
    pub async fn start(server: &HttpServer, context_tokens: usize, logs: &Path) -> Result<Self> {
        let cores = two_cores()?;
        let port = free_port()?;
        let command = pinned(&cores, &server.command(port, cores.len(), context_tokens));
        let client = Client::local(port).with_limit(REPLY_LIMIT);
        let process = until_serving(command, &logs.join("llama-server.log"), &client).await?;
        Ok(Self { client, _process: process })
    }
}
