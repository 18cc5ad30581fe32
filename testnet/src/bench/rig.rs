//! A mesh with one emulated machine per node, whose links can be reconfigured while it runs.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, NodeSpec};
use crate::network::link::Shape;
use crate::network::{self, Host, Links};
use crate::system::process::Launcher;

/// A link's round trip and rate.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Link {
    pub rtt_ms: f64,
    pub mbit_s: f64,
}

impl Link {
    /// A wired LAN.
    pub const GIGABIT: Self = Self { rtt_ms: 0.5, mbit_s: 1000.0 };
    /// The LAN without a rate limit, for loading weights.
    pub const LOADING: Self = Self { mbit_s: f64::INFINITY, ..Self::GIGABIT };

    /// The shape of one direction.
    pub fn shape(self) -> Shape {
        let delay = Duration::from_secs_f64(self.rtt_ms / 2e3);
        Shape { bytes_per_s: self.mbit_s * 125_000.0, delay, ..Shape::default() }
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms, {} Mbit/s", self.rtt_ms, self.mbit_s)
    }
}

/// A mesh and its emulated network. Several rigs can run side by side, isolated from each other.
pub(super) struct Rig {
    pub mesh: Mesh,
    pub links: Links,
    machines: usize,
    /// The machines without a node.
    vacant: VecDeque<Host>,
}

impl Rig {
    /// Creates `machines` emulated machines without nodes, connected by [`Link::LOADING`].
    pub async fn new(launcher: Launcher, machines: u8) -> Result<Self> {
        let mesh = Mesh::new(launcher)?;
        let (links, hosts) = network::hosts(machines, 0, mesh.folder()).await?;
        let rig = Self { mesh, links, machines: hosts.len(), vacant: hosts.into() };
        rig.connect(Link::LOADING);
        Ok(rig)
    }

    /// Puts a node on the next machine, without starting it.
    pub fn add(&mut self, spec: NodeSpec) -> Result<&mut Node> {
        let host = self.vacant.pop_front().context("every machine has a node")?;
        let node = self.mesh.add(spec)?;
        node.place(host);
        Ok(node)
    }

    /// Sets every link to `link`.
    pub fn connect(&self, link: Link) {
        (0..self.machines).for_each(|machine| self.reshape(machine, link.shape()));
    }

    /// Changes the links from and to one machine.
    pub fn reshape(&self, machine: usize, shape: Shape) {
        let mut switch = self.links.lock();
        for other in (0..self.machines).filter(|other| *other != machine) {
            switch.link(machine, other).reshape(shape);
            switch.link(other, machine).reshape(shape);
        }
    }

    /// The machine of a node.
    pub fn host(&self, node: usize) -> &Host {
        self.mesh.nodes()[node].host().expect("every node of a rig has a machine")
    }

    /// A client on the first machine.
    pub fn client(&self) -> Result<Client> {
        Client::of(&self.mesh.nodes()[0])
    }
}

/// The first two cores that this process may use.
pub(super) fn two_cores() -> Result<[usize; 2]> {
    crate::system::linux::allowed_cores()?
        .first_chunk()
        .copied()
        .context("this benchmark needs two cores, one for each machine")
}
