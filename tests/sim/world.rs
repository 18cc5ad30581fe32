//! The simulated machines of a mesh, with their disks and processes.
//!
//! [`disturbances`] injects faults, and [`rest`] checks that the mesh converges afterwards.

mod disturbances;
mod rest;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_gossip::Identity;
use coel_gossip::membership::liveness::Liveness;
use coel_node::util::ids::peer_key;
use coel_store::simulation::{DiskImage, Process, SimulatedDisk, Simulation};
use coel_store::{Command, MeshId, NodeId, Outcome, TokenHash};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::answers::Home;
use crate::checker::{Checker, Disturbance, trace};
use crate::clock::WallClock;
use crate::load::Outside;
use crate::model;
use crate::models::Scene;
use crate::network::{Link, Machine, Network};
use crate::node::{self, Ended, Endings, Faults, Folder, INVITE_TTL_MS, Node, Origin, Setup};

/// The time after which the operator of an unfinished join requests another invite.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_DEADLINE: Duration = Duration::from_secs(10);

/// One machine, with its disk and process.
pub struct Host {
    identity: Identity,
    disk: SimulatedDisk,
    folder: Arc<Mutex<Folder>>,
    /// The way it entered or will enter the mesh; `None` if it needs another invite.
    origin: Option<Origin>,
    clock: WallClock,
    /// Its processes' clock rate, in thousandths of the simulation's.
    pace: u64,
    /// Set while a process runs.
    pub node: Option<Node>,
    /// It is permanently lost.
    pub gone: bool,
    /// Its disk is full.
    pub full: bool,
    started: Duration,
    /// The start time by its own wall clock.
    started_ms: u64,
    /// Whether a previous process has run on it.
    old: bool,
    /// Backups of the disk and the folder.
    images: Vec<Image>,
}

/// A backup of a machine's disk, and the number of voters that it knew then.
struct Image {
    disk: DiskImage,
    folder: Folder,
    voters: usize,
}

/// The machines, and the network between them.
pub struct World {
    pub simulation: Simulation,
    pub network: Network,
    pub checker: Checker,
    pub faults: Faults,
    pub rng: StdRng,
    pub hosts: Vec<Host>,
    /// Simulated load from other programs, by machine. A process reads its entry once, at startup.
    pub outside: BTreeMap<usize, Outside>,
    /// Set if the mesh has several models.
    pub scene: Option<Scene>,
    /// The mesh, once created. After a recovery, the newest one.
    mesh: Option<MeshId>,
    /// The maximum clock drift, in thousandths.
    drift: u64,
    /// The range of fsync latencies.
    fsync: Range<Duration>,
    ended: Endings,
    processes: u64,
    tokens: u64,
}

/// The identity of a data folder created on `machine`.
fn identity(machine: usize) -> Identity {
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&(machine as u64).to_le_bytes());
    Identity::from_seed(seed)
}

impl World {
    pub fn new(simulation: &Simulation, faults: Faults) -> Self {
        let ms = Duration::from_millis;
        let mut rng = StdRng::seed_from_u64(simulation.random());
        let delay = if rng.random_bool(0.7) { Duration::from_micros(100)..ms(2) } else { ms(5)..ms(60) };
        let drift = if rng.random_bool(0.5) { 0 } else { 100 };
        let checker = Checker::default();
        if drift > 0 {
            checker.happened(Disturbance::ClocksDiffer);
        }
        Self {
            simulation: simulation.clone(),
            network: Network::new(simulation, Link { delay, bits_per_s: None }),
            checker,
            faults,
            rng,
            hosts: Vec::new(),
            outside: BTreeMap::new(),
            scene: None,
            mesh: None,
            drift,
            fsync: Duration::from_micros(200)..ms(15),
            ended: Arc::default(),
            processes: 0,
            tokens: 0,
        }
    }

    /// Sets the speed of all links and disks. Must be called before the first machine is added.
    pub fn set_speeds(&mut self, link: Link, fsync: Range<Duration>) {
        assert!(self.hosts.is_empty());
        (self.network, self.fsync) = (Network::new(&self.simulation, link), fsync);
    }

    /// Advances time, handling the processes that exit meanwhile.
    pub async fn sleep(&mut self, ms: u64) {
        let until = self.simulation.now() + Duration::from_millis(ms);
        loop {
            let left = until.saturating_duration_since(self.simulation.now());
            self.simulation.sleep(left.min(Duration::from_millis(50))).await;
            let ended = std::mem::take(&mut *self.ended.lock().unwrap());
            for (Machine(machine), process, how) in ended {
                if self.hosts[machine].node.as_ref().is_some_and(|node| node.port.process == process) {
                    self.ended(machine, how);
                }
            }
            if self.simulation.now() >= until {
                return;
            }
        }
    }

    fn ended(&mut self, machine: usize, how: Ended) {
        trace(&format!("{:?} {machine} ends: {how:?}", self.simulation.elapsed()));
        self.end(machine, usize::MAX);
        match how {
            Ended::Restart => self.start(machine),
            Ended::Stopped => {}
            // `coel up` is refused from now on.
            Ended::Removed => self.hosts[machine].origin = None,
            Ended::Left => {
                self.checker.happened(Disturbance::Left);
                self.hosts[machine].gone = self.rng.random_bool(0.5);
                self.hosts[machine].origin = None;
                *self.hosts[machine].folder.lock().unwrap() = Folder::default();
            }
        }
    }

    fn add(&mut self, origin: Option<Origin>) -> usize {
        let machine = self.hosts.len();
        let disk = SimulatedDisk::new(&self.simulation, self.fsync.clone());
        if self.faults.unsynced_vote {
            disk.unsynced(b"Mv");
        }
        if self.faults.fails_when_full {
            disk.refuses_when_full();
        }
        let host = Host {
            identity: identity(machine),
            disk,
            folder: Arc::default(),
            origin,
            clock: WallClock::new(&self.simulation),
            pace: self.rng.random_range(1000 - self.drift..=1000 + self.drift),
            node: None,
            gone: false,
            full: false,
            started: Duration::ZERO,
            started_ms: 0,
            old: false,
            images: Vec::new(),
        };
        self.hosts.push(host);
        machine
    }

    /// Starts the process of a machine.
    pub fn start(&mut self, machine: usize) {
        self.processes += 1;
        let host = &self.hosts[machine];
        if host.node.is_some() || host.gone || host.full {
            return;
        }
        let Some(origin) = host.origin.clone() else { return };
        if !host.folder.lock().unwrap().belongs {
            // Discard whatever an unfinished join left.
            let empty = SimulatedDisk::new(&self.simulation, Duration::ZERO..Duration::ZERO).image();
            host.disk.restore(&empty);
        }
        let setup = Setup {
            simulation: self.simulation.clone(),
            network: self.network.clone(),
            checker: self.checker.clone(),
            faults: self.faults,
            machine: Machine(machine),
            process: Process(self.processes),
            identity: host.identity.clone(),
            disk: host.disk.clone(),
            room: u64::from(model::EXPERTS * model::LAYERS),
            folder: host.folder.clone(),
            clock: host.clock.clone(),
            ended: self.ended.clone(),
            outside: self.outside.get(&machine).cloned(),
            scene: self.scene.clone(),
        };
        self.simulation.set_clock(setup.process, host.pace);
        self.hosts[machine].started_ms = self.hosts[machine].clock.now_ms();
        trace(&format!("{:?} start {machine}", self.simulation.elapsed()));
        self.hosts[machine].started = self.simulation.elapsed();
        self.hosts[machine].node = Some(node::start(setup, origin));
    }

    /// Creates a mesh, and returns its first machine.
    pub async fn create(&mut self) -> usize {
        let machine = self.add(Some(Origin::New));
        self.start(machine);
        loop {
            if let Some(log) = self.log_of(machine) {
                self.mesh = Some(log.mesh_id());
                return machine;
            }
            self.sleep(5).await;
        }
    }

    /// The log of the node that runs on a machine.
    pub fn log_of(&self, machine: usize) -> Option<coel_store::Log> {
        self.hosts[machine].node.as_ref().and_then(Node::log)
    }

    /// Starts a joiner with an invite from `via`; `None` if `via` cannot issue one. Does not wait for the admission.
    pub async fn join(&mut self, via: usize) -> Option<usize> {
        let origin = self.invite(via).await?;
        let machine = self.add(Some(origin));
        self.start(machine);
        Some(machine)
    }

    async fn invite(&mut self, via: usize) -> Option<Origin> {
        let token = self.token();
        let host = &self.hosts[via];
        let (log, peer) = (self.log_of(via)?, host.identity.peer_id());
        let fallbacks = host.node.as_ref()?.fallbacks()?;
        let invite = Command::Invite { token, uses: 1, expires_at_ms: host.clock.now_ms() + INVITE_TTL_MS };
        let done = log.propose(invite, WRITE_DEADLINE).await == Ok(Outcome::Done);
        done.then_some(Origin::Join { mesh: log.mesh_id(), via: peer, fallbacks, token })
    }

    /// Simulates `coel join`, with a new invite from `via`, on a machine that is out of the mesh. Its old log is
    /// discarded.
    pub async fn invite_again(&mut self, machine: usize, via: usize) {
        let Some(origin) = self.invite(via).await else { return };
        if self.is_in(machine) {
            return;
        }
        self.checker.happened(Disturbance::InvitedAgain);
        self.end(machine, usize::MAX);
        *self.hosts[machine].folder.lock().unwrap() = Folder::default();
        self.hosts[machine].origin = Some(origin);
        self.start(machine);
    }

    /// Whether a machine is in the mesh, or will enter it without an operator's help. A removed node counts until it
    /// has handed over its vote.
    pub fn is_in(&self, machine: usize) -> bool {
        let host = &self.hosts[machine];
        let Some(log) = self.log_of(machine) else {
            return host.node.is_some() && self.simulation.elapsed() - host.started < JOIN_TIMEOUT;
        };
        let Some(mesh) = self.mesh.filter(|mesh| *mesh == log.mesh_id()) else { return false };
        // In a forked mesh, the leader's state decides the membership.
        let forks = self.checker.forks(mesh);
        let leading = self.leading().filter(|_| forks).and_then(|leader| self.log_of(leader));
        let led = leading.map(|log| log.state().borrow().clone()).filter(|state| state.mesh == mesh);
        let Some(latest) = led.or_else(|| self.checker.latest(mesh)) else { return false };
        let node = log.node_id();
        // Two removed nodes may each consider the other a voter, so only members' views count.
        let counts = |log: &coel_store::Log| {
            log.node_id() != node
                && latest.members.contains_key(&log.node_id())
                && log.voters().borrow().contains(&node)
        };
        let known_as = latest.node_of(&peer_key(host.identity.peer_id()));
        latest.members.contains_key(&node)
            || (latest.next_node_id <= node.0 && !forks)
            || (known_as.is_some() && log.standing().borrow().is_lost())
            || self.nodes().filter_map(Node::log).any(|other| counts(&other))
    }

    /// The running machines that are members of the mesh.
    pub fn members(&self) -> Vec<usize> {
        let latest = self.mesh.and_then(|mesh| self.checker.latest(mesh)).unwrap_or_default();
        let is_member = |machine: &usize| {
            let log = self.log_of(*machine);
            log.is_some_and(|log| self.mesh == Some(log.mesh_id()) && latest.members.contains_key(&log.node_id()))
        };
        (0..self.hosts.len()).filter(is_member).collect()
    }

    fn token(&mut self) -> TokenHash {
        self.tokens += 1;
        TokenHash::of(&self.tokens.to_le_bytes())
    }

    /// Starts a request on a machine, concurrently with any faults.
    pub fn answer(&mut self, machine: usize) {
        let Some(node) = self.hosts[machine].node.clone() else { return };
        let prompt = self.rng.random_range(0..1000);
        let home = Home {
            simulation: self.simulation.clone(),
            network: self.network.clone(),
            checker: self.checker.clone(),
            counts_twice: self.faults.counts_twice,
            node: node.clone(),
        };
        self.simulation.spawn_in(node.port.process, home.answer(prompt));
    }

    /// Starts a write through a machine, and records it if it is acknowledged.
    pub fn write(&mut self, machine: usize) {
        let token = self.token();
        let (Some(node), Some(log)) = (&self.hosts[machine].node, self.log_of(machine)) else { return };
        let checker = self.checker.clone();
        self.simulation.spawn_in(node.port.process, async move {
            let invite = Command::Invite { token, uses: 1, expires_at_ms: u64::MAX };
            if let Ok(Outcome::Done) = log.propose(invite, WRITE_DEADLINE).await {
                checker.acknowledged(log.mesh_id(), token);
            }
        });
    }

    /// Writes through a machine, and returns whether that was acknowledged in time.
    pub async fn can_write(&mut self, machine: usize, deadline: Duration) -> bool {
        let Some(log) = self.log_of(machine) else { return false };
        let token = self.token();
        let invite = Command::Invite { token, uses: 1, expires_at_ms: u64::MAX };
        let is_done = log.propose(invite, deadline).await == Ok(Outcome::Done);
        if is_done {
            self.checker.acknowledged(log.mesh_id(), token);
        }
        is_done
    }

    /// Registers the model through a machine.
    pub async fn register_model(&self, machine: usize) {
        if let Some(log) = self.log_of(machine) {
            let _ = log.propose(model::registration(), WRITE_DEADLINE).await;
        }
    }

    fn end(&mut self, machine: usize, kept: usize) {
        trace(&format!("{:?} end {machine}, {kept} writes kept", self.simulation.elapsed()));
        if let Some(node) = self.hosts[machine].node.take() {
            self.hosts[machine].old = true;
            self.simulation.kill(node.port.process);
            self.network.detach(node.port.process);
            self.hosts[machine].disk.cut_power(kept);
        }
    }

    /// A machine that considers itself the leader.
    pub fn leading(&self) -> Option<usize> {
        (0..self.hosts.len())
            .find(|&machine| self.log_of(machine).is_some_and(|log| *log.leader().borrow() == Some(log.node_id())))
    }

    /// The number of voters that a machine knows.
    fn votes(&self, machine: usize) -> usize {
        self.log_of(machine).map_or(0, |log| log.voters().borrow().len())
    }

    /// Whether `machine` considers `other` up.
    fn hears(&self, machine: usize, other: usize) -> bool {
        let peer = self.hosts[other].identity.peer_id();
        let node = self.hosts[machine].node.as_ref();
        node.is_some_and(|node| node.liveness.lock().unwrap().get(&peer) == Some(&Liveness::Up))
    }

    /// Whether a machine's process is running and has not exited by itself.
    pub fn is_running(&self, machine: usize) -> bool {
        let node = self.hosts[machine].node.as_ref();
        node.is_some_and(|node| self.network.has(node.port.process))
    }

    /// A random machine.
    pub fn any(&mut self) -> usize {
        self.rng.random_range(0..self.hosts.len())
    }

    /// The number of a machine's log calls that members of another mesh have rejected.
    pub fn refusals(&self, machine: usize) -> u64 {
        self.hosts[machine].node.as_ref().map_or(0, |node| node.refusals.load(Ordering::Relaxed))
    }

    /// A machine's node id.
    pub fn node_id(&self, machine: usize) -> Option<NodeId> {
        self.log_of(machine).map(|log| log.node_id())
    }

    /// A machine's current term.
    pub fn term(&self, machine: usize) -> u64 {
        self.log_of(machine).map_or(0, |log| log.term())
    }

    /// The machines that are members according to their own logs, in random order: the voters, and the others.
    pub fn voters(&mut self) -> (Vec<usize>, Vec<usize>) {
        let mut members = self.members();
        members.retain(|machine| {
            self.log_of(*machine).is_some_and(|log| log.state().borrow().members.contains_key(&log.node_id()))
        });
        members.shuffle(&mut self.rng);
        let logs: Vec<_> = members.iter().filter_map(|machine| self.log_of(*machine)).collect();
        let votes = |node| logs.iter().any(|log| log.voters().borrow().contains(&node));
        members.into_iter().partition(|machine| self.node_id(*machine).is_some_and(votes))
    }

    /// The machines on which a process runs.
    pub fn running(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|&machine| self.hosts[machine].node.is_some()).collect()
    }

    /// The running nodes whose logs are open.
    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.hosts.iter().filter_map(|host| host.node.as_ref()).filter(|node| node.log().is_some())
    }

    /// A one-line summary of every machine.
    pub fn describe(&self) -> String {
        let each = self.hosts.iter().enumerate().map(|(machine, host)| {
            if host.gone {
                return format!("{machine}: gone");
            }
            let Some(log) = self.log_of(machine) else { return format!("{machine}: no log") };
            let voters: Vec<u64> = log.voters().borrow().iter().map(|node| node.0).collect();
            let members: Vec<u64> = log.state().borrow().members.keys().map(|node| node.0).collect();
            let leader = log.leader().borrow().map(|node| node.0);
            let standing = *log.standing().borrow();
            format!(
                "{machine}: node {}, term {}, leader {leader:?}, voters {voters:?}, members {members:?}, {standing:?}",
                log.node_id(),
                log.term()
            )
        });
        each.collect::<Vec<_>>().join("; ")
    }
}
