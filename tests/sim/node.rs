//! One simulated process: the real log and the node's sans-I/O state machines, driven as in a real node.

mod gossip;
mod membership;
mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Identity, PeerId, Status};
use coel_node::util::ids::{peer_id, peer_key};
use coel_placement::Allowance;
use coel_store::simulation::{Process, SimulatedDisk, Simulation};
use coel_store::{Log, MeshId, MeshState, NodeId, Peer, TokenHash};
use tokio::sync::{Semaphore, mpsc, watch};

pub use self::membership::leave;
use self::membership::{open, rejoin_after_rollback, stay, stop_if_removed};
use self::placement::{claim, host, lead};
use crate::checker::Checker;
use crate::clock::WallClock;
use crate::load::{self, Outside};
use crate::models::{Driver, Memory, Scene};
use crate::network::{Event, Machine, Network, Port};

pub const PROPOSE_DEADLINE: Duration = Duration::from_secs(15);
/// An invite's lifetime, by the clock of its issuer.
pub const INVITE_TTL_MS: u64 = 3_600_000;
/// The number of members that an invite lists besides its issuer.
const FALLBACK_MEMBERS: usize = 3;

/// Planted bugs, which the checks must catch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// A vote is acknowledged before it is synced to disk.
    pub unsynced_vote: bool,
    /// A dead learner is promoted.
    pub promotes_dead_learners: bool,
    /// The author of a forwarded command is not checked.
    pub skips_author_check: bool,
    /// A host's reply is added twice.
    pub counts_twice: bool,
    /// Elections skip the pre-vote.
    pub skips_pre_vote: bool,
    /// A process keeps running after learning that an earlier one has its identity.
    pub ignores_duplicates: bool,
    /// Members' gossiped log progress is not recorded.
    pub ignores_progress: bool,
    /// A leader reports every log as a prefix of its own.
    pub skips_log_comparison: bool,
    /// A full disk is a fatal error for the log.
    pub fails_when_full: bool,
    /// A leaving node stops before it has handed over its vote.
    pub leaves_at_once: bool,
    /// A node that shuts down keeps its vote.
    pub keeps_its_vote: bool,
    /// An unreachable member counts as having granted a vote or stored an entry.
    pub counts_absent_voters: bool,
}

/// The configuration of a process.
#[derive(Clone)]
pub struct Setup {
    pub simulation: Simulation,
    pub network: Network,
    pub checker: Checker,
    pub faults: Faults,
    pub machine: Machine,
    pub process: Process,
    pub identity: Identity,
    pub disk: SimulatedDisk,
    /// The number of exact experts that fit its memory.
    pub room: u64,
    /// The data folder's state outside the log: the membership marker, and the member list from the join's welcome
    /// message.
    pub folder: Arc<Mutex<Folder>>,
    pub clock: WallClock,
    pub ended: Endings,
    /// Outside load on the machine. If `None`, the node does not sample the machine.
    pub outside: Option<Outside>,
    /// Set if the mesh has several models.
    pub scene: Option<Scene>,
}

/// The queue of processes that have exited by themselves.
pub type Endings = Arc<Mutex<Vec<(Machine, Process, Ended)>>>;

/// The reason that a process exited by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It must be restarted.
    Restart,
    /// It was shut down.
    Stopped,
    /// Others have removed the node.
    Removed,
    /// The node has left, and its folder belongs to no mesh.
    Left,
}

/// The plain files of a data folder.
#[derive(Clone, Default)]
pub struct Folder {
    pub belongs: bool,
    /// The new node id under which the log must be recreated, after a readmission.
    pub readmitted: Option<(NodeId, MeshId)>,
    pub welcome: BTreeMap<NodeId, Peer>,
}

/// The way a process enters a mesh.
#[derive(Clone, Debug)]
pub enum Origin {
    New,
    Join { mesh: MeshId, via: PeerId, fallbacks: Vec<PeerId>, token: TokenHash },
}

/// The peers for gossip, once known.
type Members = Arc<Mutex<Option<BTreeSet<PeerId>>>>;

/// A handle for inspecting a running node.
#[derive(Clone)]
pub struct Node {
    pub port: Port,
    pub liveness: Arc<Mutex<BTreeMap<PeerId, Liveness>>>,
    /// The number of this node's log calls that members of another mesh rejected.
    pub refusals: Arc<AtomicU64>,
    /// Its own latest status and allowance.
    pub perceived: Arc<Mutex<(Status, Allowance)>>,
    /// In a mesh with several models: its adverts, and its driver once the log is open.
    pub models: Memory,
    pub driver: Arc<Mutex<Option<Driver>>>,
    /// The allowances received by gossip.
    allowances: Arc<Mutex<BTreeMap<NodeId, Allowance>>>,
    /// Set while it hands over its experts and leaves.
    pub departs: Arc<AtomicBool>,
    changed: Arc<watch::Sender<()>>,
}

impl Node {
    pub fn log(&self) -> Option<Log> {
        self.port.log.lock().unwrap().clone()
    }

    /// Whether it is about to leave.
    pub fn departs(&self) -> bool {
        self.departs.load(Ordering::Relaxed)
    }

    pub fn state(&self) -> Option<Arc<MeshState>> {
        Some(self.log()?.state().borrow().clone())
    }

    /// The other members that an invite from this node lists. `None` until its log is open.
    pub fn fallbacks(&self) -> Option<Vec<PeerId>> {
        let (state, liveness) = (self.state()?, self.liveness.lock().unwrap());
        let peers = state.members.values().filter(|member| !member.awaited).filter_map(|member| peer_id(&member.peer));
        let others = peers.filter(|peer| *peer != self.port.peer && liveness.get(peer) != Some(&Liveness::Down));
        Some(others.take(FALLBACK_MEMBERS).collect())
    }
}

/// Starts a process, which runs until it is killed.
pub fn start(setup: Setup, origin: Origin) -> Node {
    let (events, inbox) = mpsc::unbounded_channel();
    let port = Port {
        machine: setup.machine,
        process: setup.process,
        peer: setup.identity.peer_id(),
        clock: setup.clock.clone(),
        events,
        log: Arc::default(),
        held: Arc::default(),
        confirmed: Arc::new(Semaphore::new(0)),
    };
    let node = Node {
        port: port.clone(),
        liveness: Arc::default(),
        refusals: Arc::default(),
        perceived: Arc::new(Mutex::new((Status::from_bits(0xffff), Allowance::default()))),
        models: Memory::default(),
        driver: Arc::default(),
        allowances: Arc::default(),
        departs: Arc::default(),
        changed: Arc::default(),
    };
    setup.network.attach(port);
    let simulation = setup.simulation.clone();
    simulation.spawn_in(setup.process, run(setup, node.clone(), inbox, origin));
    node
}

async fn run(setup: Setup, node: Node, inbox: mpsc::UnboundedReceiver<Event>, origin: Origin) {
    let members = Members::default();
    setup.simulation.spawn(gossip::drive(setup.clone(), node.clone(), inbox, members.clone()));
    let log = match open(&setup, &node, origin, &members).await {
        Ok(log) => log,
        Err(_) => return,
    };
    *node.port.log.lock().unwrap() = Some(log.clone());
    setup.simulation.spawn(follow_state(setup.clone(), node.clone(), log.clone(), members));
    if let Some(outside) = setup.outside.clone() {
        setup.simulation.spawn(load::perceive(setup.clone(), node.clone(), outside));
    }
    setup.simulation.spawn(follow_leader(setup.clone(), log.clone()));
    setup.simulation.spawn(suspect(node.clone(), log.clone()));
    if let Some(scene) = setup.scene.clone() {
        setup.simulation.spawn(stay(setup.clone(), node.clone(), log.clone()));
        setup.simulation.spawn(stop_if_removed(setup.clone(), node.clone(), log.clone()));
        let driver = Driver::start(setup, node.clone(), log, scene);
        *node.driver.lock().unwrap() = Some(driver);
        return;
    }
    setup.simulation.spawn(lead(setup.clone(), node.clone(), log.clone()));
    setup.simulation.spawn(host(setup.clone(), node.clone(), log.clone()));
    setup.simulation.spawn(rejoin_after_rollback(setup.clone(), log.clone()));
    setup.simulation.spawn(stop_if_removed(setup.clone(), node.clone(), log.clone()));
    setup.simulation.spawn(stay(setup.clone(), node.clone(), log.clone()));
    setup.simulation.clone().spawn(claim(setup, node, log));
}

/// Keeps gossip's member set equal to the log's, and checks every applied state.
async fn follow_state(setup: Setup, node: Node, log: Log, members: Members) {
    let mut states = log.state();
    let me = peer_key(setup.identity.peer_id());
    loop {
        let state = states.borrow_and_update().clone();
        if !state.members.is_empty() {
            // With several models, the default model's placement is occasionally replaced, so `models` checks
            // placements instead, and the checker is shown no default model.
            let unplaced =
                setup.scene.is_some().then(|| Arc::new(MeshState { default: None, ..MeshState::clone(&state) }));
            setup.checker.applied(setup.simulation.elapsed(), setup.process, &me, unplaced.as_ref().unwrap_or(&state));
            let peers = state.members.values().filter_map(|member| peer_id(&member.peer));
            *members.lock().unwrap() = Some(peers.collect());
            node.changed.send_replace(());
        }
        if states.changed().await.is_err() {
            return;
        }
    }
}

async fn follow_leader(setup: Setup, log: Log) {
    let mut leader = log.leader();
    loop {
        if *leader.borrow_and_update() == Some(log.node_id()) {
            setup.checker.leads(setup.simulation.elapsed(), log.mesh_id(), log.term(), log.node_id());
        }
        if leader.changed().await.is_err() {
            return;
        }
    }
}

async fn suspect(node: Node, log: Log) {
    let (mut leader, mut changes) = (log.leader(), node.changed.subscribe());
    loop {
        changes.borrow_and_update();
        let known = *leader.borrow_and_update();
        let state = log.state().borrow().clone();
        let seen = |member: &coel_store::Member| node.liveness.lock().unwrap().get(&peer_id(&member.peer)?).copied();
        let down = state.members.iter().filter(|(_, member)| matches!(seen(member), None | Some(Liveness::Down)));
        let down = BTreeSet::from_iter(down.map(|(id, _)| *id).filter(|id| *id != log.node_id()));
        log.set_down(&down);
        if let Some(gone) = known.filter(|leader| down.contains(leader)) {
            log.suspect(gone);
        }
        tokio::select! {
            biased;
            changed = leader.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
        }
    }
}
