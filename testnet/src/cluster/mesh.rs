//! A group of local nodes and their temporary folder.
//!
//! Dropping a [`Mesh`] kills its processes and removes its folder, unless the folder is kept. [`Mesh::shut_down`] stops
//! the nodes gracefully first.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use coel_node::control::ControlRequest;
use coel_node::monitor::status::StatusDocument;
use coel_os::channel::short_temp_dir;
use coel_store::Split;
use coel_weights::input::{fault, path, target};
use tempfile::TempDir;

use crate::checkpoint::budget::Budget;
use crate::cluster::gpu::GpuShare;
use crate::cluster::node::{Node, NodeSpec, Start};
use crate::system::process::Launcher;

/// Time to live of the invites a testnet makes for itself.
const INVITE_TTL_S: u64 = 3600;
/// Limit on concurrent joins. With thirty at once, a member drops some connections.
const JOINING_MAX: usize = 8;
/// The longest `TMPDIR` that leaves room for the nodes' Unix socket paths.
const TEMP_DIR_BYTES_MAX: usize = 40;

/// The nodes of a testnet, running or not.
#[derive(Debug)]
pub struct Mesh {
    // Declared before `folder`, so that the nodes are killed before their folder is removed.
    nodes: Vec<Node>,
    launcher: Launcher,
    gpu: Option<GpuShare>,
    folder: TempDir,
}

impl Mesh {
    /// An empty mesh. Its folder has a short path, because Unix socket paths are limited to about 100 bytes.
    ///
    /// # Errors
    /// An I/O error.
    pub fn new(launcher: Launcher) -> Result<Self> {
        let temp_dir = path::clean(std::env::temp_dir()).ok().and_then(|folder| std::path::absolute(folder).ok());
        let base = match temp_dir {
            Some(folder) if folder.to_str().is_some_and(|text| text.len() <= TEMP_DIR_BYTES_MAX) => folder,
            _ => short_temp_dir(),
        };
        let usable = std::fs::metadata(&base).map_err(fault::at(&base)).and_then(|_| target::check_folder(&base));
        let folder = usable.and_then(|()| tempfile::Builder::new().prefix("coel-").rand_bytes(6).tempdir_in(&base));
        let folder = folder.with_context(|| format!("cannot create a folder in {} (TMPDIR)", base.display()))?;
        Ok(Self { nodes: Vec::new(), launcher, gpu: None, folder })
    }

    /// The parent of the nodes' folders.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The program that its nodes run.
    pub(crate) fn launcher(&self) -> &Launcher {
        &self.launcher
    }

    /// The memory needs of the model in `dir`, with this mesh's executor.
    pub(crate) fn budget(&self, dir: &Path) -> Result<Budget> {
        Budget::for_executor(dir, self.launcher.executor())
    }

    /// Gives each node that is added from now on this share of a GPU.
    pub(crate) fn set_gpu(&mut self, gpu: Option<GpuShare>) {
        self.gpu = gpu;
    }

    pub(crate) fn gpu(&self) -> Option<&GpuShare> {
        self.gpu.as_ref()
    }

    /// Leaves the folder behind when the mesh ends.
    pub(crate) fn keep(&mut self) {
        self.folder.disable_cleanup(true);
    }

    /// Adds a node without starting it.
    ///
    /// # Errors
    /// An I/O error.
    pub fn add(&mut self, spec: NodeSpec) -> Result<&mut Node> {
        let spec = match &self.gpu {
            Some(gpu) => gpu.apply(spec)?,
            None => spec,
        };
        let node = Node::new(self.folder.path(), self.launcher.clone(), spec)?;
        self.nodes.push(node);
        Ok(self.nodes.last_mut().expect("one was added"))
    }

    /// Adds a node that creates the mesh, and waits until it responds.
    ///
    /// # Errors
    /// The node does not start.
    pub async fn create(&mut self, spec: NodeSpec) -> Result<&mut Node> {
        let node = self.add(spec)?;
        node.start(&Start::New).await?;
        Ok(node)
    }

    /// Adds nodes that join concurrently with `invite`, and waits until each responds.
    ///
    /// # Errors
    /// A node does not start.
    pub async fn join(&mut self, specs: Vec<NodeSpec>, invite: &str) -> Result<()> {
        let from = self.nodes.len();
        for spec in specs {
            self.add(spec)?;
        }
        self.join_from(from, invite).await
    }

    /// Like [`join`](Self::join), for the nodes from `index` on, which were already added.
    ///
    /// # Errors
    /// A node does not start.
    pub async fn join_from(&mut self, index: usize, invite: &str) -> Result<()> {
        for group in self.nodes[index..].chunks_mut(JOINING_MAX) {
            for node in &mut *group {
                node.spawn(&Start::Join(invite.to_owned()))?;
            }
            for node in group {
                node.wait_up().await?;
            }
        }
        Ok(())
    }

    /// Like [`join`](Self::join), with a new invite for exactly these nodes.
    pub(crate) async fn admit(&mut self, specs: Vec<NodeSpec>) -> Result<()> {
        let invite = self.invite(specs.len() as u32).await?;
        self.join(specs, &invite).await
    }

    /// Like [`join_from`](Self::join_from), with a new invite for exactly these nodes.
    pub(crate) async fn admit_from(&mut self, index: usize) -> Result<()> {
        let invite = self.invite((self.nodes.len() - index) as u32).await?;
        self.join_from(index, &invite).await
    }

    /// Waits until the first node sees all others as up.
    pub(crate) async fn until_up(&self) -> Result<()> {
        let others = self.nodes.len() - 1;
        loop {
            // A node lists itself as "self", not as "up".
            let up = self.nodes[0].status().await?.nodes.iter().filter(|node| node.liveness == "up").count();
            if up >= others {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// An invite from the first node.
    ///
    /// # Errors
    /// The node refuses the request.
    pub async fn invite(&self, uses: u32) -> Result<String> {
        let request = ControlRequest::Invite { uses, ttl_s: INVITE_TTL_S };
        self.nodes[0].ask(request).await
    }

    /// The nodes, in the order in which they were added.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn node(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    /// The index of the node with this name.
    ///
    /// # Errors
    /// There is none.
    pub fn index_of(&self, name: &str) -> Result<usize> {
        self.nodes.iter().position(|node| node.name() == name).with_context(|| format!("there is no node {name}"))
    }

    /// Sets the `--split` of nodes that are added from now on.
    pub(crate) fn set_split(&mut self, split: Split) {
        self.launcher = self.launcher.clone().with_split(split);
    }

    /// Each node's status, or an error if it has exited or does not respond.
    pub async fn statuses(&mut self) -> Vec<Result<StatusDocument>> {
        let mut statuses = Vec::new();
        for node in &mut self.nodes {
            statuses.push(match node.check_alive() {
                Ok(()) => node.status().await,
                Err(error) => Err(error),
            });
        }
        statuses
    }

    /// Each node's readiness and log tail, for error messages.
    pub async fn last_words(&mut self) -> String {
        let statuses = self.statuses().await;
        let mut words = String::new();
        for (node, status) in self.nodes.iter().zip(statuses) {
            let state = status.map_or_else(|error| format!("{error:#}"), |status| status.readiness.to_string());
            words.push_str(&format!("{}: {state}\n{}\n", node.name(), node.tail()));
        }
        words
    }

    /// Stops the nodes one after the other and removes the folder. Returns the names of those that had to be killed.
    pub async fn shut_down(mut self) -> Vec<String> {
        let mut killed = Vec::new();
        for node in &mut self.nodes {
            if !node.stop().await {
                killed.push(node.name().to_owned());
            }
        }
        killed
    }
}
