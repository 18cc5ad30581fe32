//! Some nodes on one machine, and the folder they live in.
//!
//! Owns the temporary folder and the nodes. The invariant: when a [`Mesh`] is gone, so are its processes, and its folder
//! unless it was to be kept; [`Mesh::shut_down`] does it gently, dropping does it at once.

use std::path::Path;

use anyhow::{Context, Result};
use coel_model::weights::input::{fault, path, target};
use coel_node::control::Request;
use coel_node::status::Status;
use coel_os::channel::short_temp_dir;
use coel_store::Split;
use tempfile::TempDir;

use crate::checkpoint::budget::Budget;
use crate::cluster::node::{Node, NodeSpec, Start};
use crate::system::process::Launcher;

/// Time to live of the invites a testnet makes for itself.
const INVITE_TTL_S: u64 = 3600;
/// Nodes that join at the same time. A member hangs up on some of thirty.
const JOINING_MAX: usize = 8;

/// A mesh in the making, or made.
#[derive(Debug)]
pub struct Mesh {
    // Before the folder: nodes end before the ground is taken from under them.
    nodes: Vec<Node>,
    launcher: Launcher,
    folder: TempDir,
}

impl Mesh {
    /// An empty mesh. The folder's path is short: Unix sockets in it have about 100 bytes for their names.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn new(launcher: Launcher) -> Result<Self> {
        let short = path::clean(std::env::temp_dir()).ok().and_then(|folder| std::path::absolute(folder).ok());
        let short = short.filter(|folder| folder.to_str().is_some()).unwrap_or_else(short_temp_dir);
        let base = if short.as_os_str().len() <= 40 { short } else { short_temp_dir() };
        let usable = std::fs::metadata(&base).map_err(fault::at(&base)).and_then(|_| target::check_folder(&base));
        let folder = usable.and_then(|()| tempfile::Builder::new().prefix("coel-").rand_bytes(6).tempdir_in(&base));
        let folder = folder.with_context(|| format!("cannot create a folder in {} (TMPDIR)", base.display()))?;
        Ok(Self { nodes: Vec::new(), launcher, folder })
    }

    /// The folder of all nodes' folders.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The program that its nodes run.
    pub(crate) fn launcher(&self) -> &Launcher {
        &self.launcher
    }

    /// What the model in `dir` takes on its nodes.
    pub(crate) fn budget(&self, dir: &Path) -> Result<Budget> {
        Budget::for_executor(dir, self.launcher.executor())
    }

    /// Leaves the folder behind when the mesh ends.
    pub fn keep(&mut self) {
        self.folder.disable_cleanup(true);
    }

    /// A node that is not started yet.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn add(&mut self, spec: NodeSpec) -> Result<&mut Node> {
        let node = Node::new(self.folder.path(), self.launcher.clone(), spec)?;
        self.nodes.push(node);
        Ok(self.nodes.last_mut().expect("one was added"))
    }

    /// Adds a node that creates the mesh, and waits until it answers.
    ///
    /// # Errors
    /// A node that does not come up.
    pub async fn create(&mut self, spec: NodeSpec) -> Result<&mut Node> {
        let node = self.add(spec)?;
        node.start(&Start::New).await?;
        Ok(node)
    }

    /// Adds nodes that join by `invite`, several at the same time, and waits until each answers.
    ///
    /// # Errors
    /// A node that does not come up.
    pub async fn join(&mut self, specs: Vec<NodeSpec>, invite: &str) -> Result<()> {
        let from = self.nodes.len();
        for spec in specs {
            self.add(spec)?;
        }
        self.join_from(from, invite).await
    }

    /// Has the nodes from this index on, which were added, join by `invite` likewise.
    ///
    /// # Errors
    /// A node that does not come up.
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

    /// An invite from the first node.
    ///
    /// # Errors
    /// A refusal.
    pub async fn invite(&self, uses: u32) -> Result<String> {
        let request = Request::Invite { uses, ttl_s: INVITE_TTL_S };
        self.nodes[0].ask(&request, |_, _, _| ()).await
    }

    /// The nodes, in the order in which they were added.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// One node.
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

    /// What every running node says; the reason in place of an answer.
    pub async fn statuses(&mut self) -> Vec<Result<Status>> {
        let mut statuses = Vec::new();
        for node in &mut self.nodes {
            statuses.push(match node.check_alive() {
                Ok(()) => node.status().await,
                Err(error) => Err(error),
            });
        }
        statuses
    }

    /// The last words of every node, for a fault.
    pub async fn last_words(&mut self) -> String {
        let statuses = self.statuses().await;
        let mut words = String::new();
        for (node, status) in self.nodes.iter().zip(statuses) {
            let said = status.map_or_else(|error| format!("{error:#}"), |status| status.readiness.to_string());
            words.push_str(&format!("{}: {said}\n{}\n", node.name(), node.tail()));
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
