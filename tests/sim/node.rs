//! One simulated process: the real log and the node's sans-I/O state machines, driven as in a real node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_gossip::membership::liveness::{self, Detector, Liveness, Thresholds};
use coel_gossip::membership::message::Message;
use coel_gossip::membership::process;
use coel_gossip::membership::state::{self, State as Gossip};
use coel_gossip::{Identity, PeerId, Policy, Status};
use coel_node::deployment::hosting::machine::correction;
use coel_node::deployment::hosting::steps;
use coel_node::mesh::admission::handshake::{self, Greeted, Handshake, Newcomer, accept_hello};
use coel_node::util::ids::{peer_id, peer_key};
use coel_placement::{Allowance, Effect, HomeReport, Leader, MemberFacts, PlanFacts};
use coel_store::simulation::{self, Process, SimulatedDisk, Simulation};
use coel_store::{
    Command, Log, MemberInfo, MeshId, MeshState, ModelSnapshot, NodeId, Outcome, Peer, Presence, Refusal, Standing,
    Timing, TokenHash, Transport, Update,
};
use futures::FutureExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::checker::{Checker, trace};
use crate::clock::WallClock;
use crate::load::{self, Outside};
use crate::model::{self, MODEL};
use crate::models::{Driver, Memory, Scene};
use crate::network::{Event, LogTransport, Machine, Network, Port};

const TICK: Duration = Duration::from_millis(250);
const LEADER_PERIOD: Duration = Duration::from_millis(500);
pub const PROPOSE_DEADLINE: Duration = Duration::from_secs(15);
/// The time that the others have to take over a leaving node's experts.
const HANDOVER_DEADLINE: Duration = Duration::from_secs(60);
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
    setup.simulation.spawn(gossip(setup.clone(), node.clone(), inbox, members.clone()));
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

fn timing() -> Timing {
    Timing { snapshot_after: 40, entries_kept: 10, digests_kept: 100, ..Timing::default() }
}

async fn open(setup: &Setup, node: &Node, origin: Origin, members: &Members) -> Result<Log, String> {
    let transport: Arc<dyn Transport> = Arc::new(LogTransport {
        network: setup.network.clone(),
        port: node.port.clone(),
        refusals: node.refusals.clone(),
        fakes_responses: setup.faults.promotes_dead_learners,
        skips_author_check: setup.faults.skips_author_check,
        skips_pre_vote: setup.faults.skips_pre_vote,
        counts_absent_voters: setup.faults.counts_absent_voters,
        skips_log_comparison: setup.faults.skips_log_comparison,
    });
    let failed = |error: coel_store::LogError| error.to_string();
    let me = peer_key(setup.identity.peer_id());
    let folder = setup.folder.lock().unwrap().clone();
    if folder.belongs {
        let log = simulation::open(&setup.disk, transport, timing()).await.map_err(failed)?;
        let log = log.ok_or("the folder has no log")?;
        if !log.state().borrow().members.contains_key(&log.node_id()) {
            *members.lock().unwrap() = Some(folder.welcome.values().filter_map(peer_id).collect());
        }
        return Ok(log);
    }
    if let Some((id, mesh)) = folder.readmitted {
        *members.lock().unwrap() = Some(folder.welcome.values().filter_map(peer_id).collect());
        let log = simulation::join(&setup.disk, id, mesh, folder.welcome.clone(), transport, timing());
        let log = log.await.map_err(failed)?;
        *setup.folder.lock().unwrap() = Folder { belongs: true, readmitted: None, welcome: folder.welcome };
        return Ok(log);
    }
    match origin {
        Origin::New => {
            *members.lock().unwrap() = Some(BTreeSet::new());
            let info = MemberInfo { peer: me, name: setup.machine.0.to_string(), addresses: vec![] };
            let log = simulation::create(&setup.disk, info, transport, timing()).await.map_err(failed)?;
            setup.folder.lock().unwrap().belongs = true;
            Ok(log)
        }
        Origin::Join { mesh, via, fallbacks, token } => {
            // Like `coel join`, ask the invite's members in turn.
            let mut hosts = [vec![via], fallbacks].concat();
            let (id, welcome) = loop {
                members.lock().unwrap().get_or_insert_default().insert(hosts[0]);
                if let Ok(admitted) = admission(setup, node, mesh, hosts[0], token).await {
                    break admitted;
                }
                hosts.rotate_left(1);
                setup.simulation.sleep(Duration::from_millis(500)).await;
            };
            // As on a real disk: write the welcome before the log, and the marker last.
            setup.folder.lock().unwrap().welcome.clone_from(&welcome);
            *members.lock().unwrap() = Some(welcome.values().filter_map(peer_id).collect());
            setup.simulation.sleep(Duration::from_millis(5)).await;
            let log = simulation::join(&setup.disk, id, mesh, welcome, transport, timing()).await.map_err(failed)?;
            setup.folder.lock().unwrap().belongs = true;
            Ok(log)
        }
    }
}

/// A joiner's node id, and the members in its welcome.
type Admitted = (NodeId, BTreeMap<NodeId, Peer>);

/// The newcomer's side of a handshake with `via`.
async fn admission(
    setup: &Setup,
    node: &Node,
    mesh: MeshId,
    via: PeerId,
    token: TokenHash,
) -> Result<Admitted, String> {
    let hello = handshake::Message::hello(mesh);
    let mut nonce = [0; 32];
    nonce[..8].copy_from_slice(&setup.simulation.random().to_le_bytes());
    let greet = move |there: Port| {
        async move {
            let log = there.log.lock().unwrap().clone()?;
            let greeted = accept_hello(&hello, log.mesh_id(), &log.state().borrow());
            greeted.ok().map(|()| nonce)
        }
        .boxed()
    };
    let nonce = setup.network.ask(&node.port, via, greet).await?;
    let handshake = Handshake { mesh, joiner: setup.identity.peer_id(), host: via, nonce };
    // The joiner has no log of this mesh, so it joins as a new member, even if an earlier admission never reached it.
    let me = Newcomer { name: setup.machine.0.to_string(), addresses: vec![], former: None, anew: true };
    let answer = handshake::Message::proof(me);
    setup.network.ask(&node.port, via, move |there| admit(there, handshake, answer, token).boxed()).await
}

/// The member's side of the join handshake, for a joiner that has proved the invite `token`.
async fn admit(there: Port, handshake: Handshake, answer: handshake::Message, token: TokenHash) -> Option<Admitted> {
    let log = there.log.lock().unwrap().clone()?;
    let now_ms = there.clock.now_ms();
    let join = handshake.admission(answer, Some(token), &log.state().borrow(), now_ms);
    let outcome = match join {
        Ok(join) => log.propose(join, PROPOSE_DEADLINE).await,
        Err(_) => Ok(Outcome::Refused(Refusal::UsedUpInvite)),
    };
    match outcome {
        Ok(Outcome::Joined { node }) => Some((node, welcome(&log))),
        // Simulate the operator requesting another invite.
        Ok(Outcome::Refused(Refusal::ExpiredInvite { .. } | Refusal::UsedUpInvite)) => {
            let invite = Command::Invite { token, uses: 1, expires_at_ms: now_ms + INVITE_TTL_MS };
            let _ = log.propose(invite, PROPOSE_DEADLINE).await;
            None
        }
        _ => None,
    }
}

/// The members that a log lists in a joiner's welcome.
fn welcome(log: &Log) -> BTreeMap<NodeId, Peer> {
    Greeted::all(log).into_iter().map(|greeted| (greeted.node, greeted.peer)).collect()
}

/// Rejoins under a new id if the log turns out to be rolled back or replaced, after handing over the vote.
async fn rejoin_after_rollback(setup: Setup, log: Log) {
    let mut standing = log.standing();
    trace(&format!("{:?} node {}: {:?}", setup.simulation.elapsed(), log.node_id(), *standing.borrow()));
    while !standing.borrow_and_update().is_lost() {
        if standing.changed().await.is_err() {
            return;
        }
        trace(&format!("{:?} node {}: {:?}", setup.simulation.elapsed(), log.node_id(), *standing.borrow()));
    }
    let node = log.node_id();
    let lost = *standing.borrow();
    // A machine that was invited twice has two ids, and continues under the later one.
    if !matches!(lost, Standing::Replaced { .. }) {
        setup.checker.rollback_detected(&format!("node {node}: {lost:?}"));
    }
    let mut known_as = node;
    let id = loop {
        match log.propose(Command::Readmit { node: known_as }, PROPOSE_DEADLINE).await {
            Ok(Outcome::Joined { node }) => break node,
            Ok(Outcome::Refused(Refusal::SpeaksForAnother { author, .. })) => known_as = author,
            _ => setup.simulation.sleep(Duration::from_millis(500)).await,
        }
    };
    log.vote_passed_on().await;
    let (mesh, welcome) = (log.mesh_id(), welcome(&log));
    *setup.folder.lock().unwrap() = Folder { belongs: false, readmitted: Some((id, mesh)), welcome };
    setup.ended.lock().unwrap().push((setup.machine, setup.process, Ended::Restart));
}

/// `coel leave`: hands over the node's experts, then leaves.
pub async fn leave(simulation: Simulation, node: Node, ended: Endings, leaves_at_once: bool) {
    let Some(log) = node.log() else { return };
    let id = log.node_id();
    if node.departs.swap(true, Ordering::Relaxed) {
        return;
    }
    let stays = || node.departs.store(false, Ordering::Relaxed);
    if log.propose(Command::Leaving { node: id, leaving: true }, PROPOSE_DEADLINE).await != Ok(Outcome::Done) {
        return stays();
    }
    let until = simulation.now() + HANDOVER_DEADLINE;
    let holds = || {
        let state = log.state().borrow().clone();
        state.default_record().placement.as_ref().is_some_and(|placement| placement.of(id).next().is_some())
    };
    while holds() {
        if simulation.now() > until {
            return stays();
        }
        simulation.sleep(Duration::from_millis(100)).await;
    }
    let left = log.propose(Command::Leave { node: id }, PROPOSE_DEADLINE).await;
    let is_member = log.state().borrow().members.contains_key(&id);
    if is_member && !matches!(left, Ok(Outcome::Done | Outcome::Epoch(_))) {
        return stays();
    }
    if !leaves_at_once {
        log.vote_passed_on().await;
    }
    ended.lock().unwrap().push((node.port.machine, node.port.process, Ended::Left));
}

/// Clears this node's `awaited` or `leaving` flag, after its admission or an interrupted or abandoned departure.
async fn stay(setup: Setup, node: Node, log: Log) {
    let (mut states, id) = (log.state(), log.node_id());
    loop {
        let is_untrue = |member: &coel_store::Member| member.leaving || member.awaited;
        let is_untrue = states.borrow_and_update().members.get(&id).is_some_and(is_untrue);
        if is_untrue && !node.departs() {
            let _ = log.propose(Command::Leaving { node: id, leaving: false }, PROPOSE_DEADLINE).await;
        }
        if is_untrue {
            setup.simulation.sleep(Duration::from_secs(1)).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

/// Stops a node that is no longer a member, once it has handed over its vote. This applies to a removed node, and to
/// one that left but was stopped before the handover.
async fn stop_if_removed(setup: Setup, node: Node, log: Log) {
    let (mut states, id, me) = (log.state(), log.node_id(), peer_key(setup.identity.peer_id()));
    let is_removed = |state: &Arc<MeshState>| state.next_node_id > id.0 && state.node_of(&me).is_none();
    if states.wait_for(is_removed).await.is_ok() && !node.departs() {
        log.vote_passed_on().await;
        setup.ended.lock().unwrap().push((setup.machine, setup.process, Ended::Removed));
    }
}

/// Drives gossip and the failure detector.
async fn gossip(setup: Setup, node: Node, mut inbox: mpsc::UnboundedReceiver<Event>, members: Members) {
    let Setup { simulation, network, identity, process, clock, faults, .. } = setup;
    let me = identity.peer_id();
    let port = node.port.clone();
    let mut rng = StdRng::seed_from_u64(simulation.random());
    let started = process::Process { started_ms: clock.now_ms(), nonce: process.0 };
    let mut gossip = Gossip::new(identity, started, Policy::default(), simulation.now());
    let mut detector = Detector::new(Thresholds::default(), simulation.now());
    let mut watched = None;
    let mut tick = simulation.sleep(TICK);
    let mut told: Vec<state::Output> =
        gossip.handle(state::Input::SetStatus(Status::from_bits(0xffff)), simulation.now(), &mut rng);
    loop {
        let now = simulation.now();
        let mut noticed = Vec::new();
        let known = members.lock().unwrap().clone();
        let wanted = known.map(|known| known.into_iter().filter(|peer| *peer != me).collect::<BTreeSet<PeerId>>());
        if wanted != watched
            && let Some(wanted) = wanted
        {
            watched = Some(wanted.clone());
            told.extend(gossip.handle(state::Input::SetMembers(wanted), now, &mut rng));
        }
        let event = tokio::select! {
            biased;
            event = inbox.recv() => event,
            () = &mut tick => None,
        };
        let now = simulation.now();
        match event {
            Some(Event::Connected(peer)) => {
                noticed.extend(detector.handle(liveness::Input::Connected(peer), now, &mut rng));
                told.extend(gossip.handle(state::Input::Linked(peer), now, &mut rng));
            }
            Some(Event::Lost(peer)) => {
                noticed.extend(detector.handle(liveness::Input::ConnectionLost(peer), now, &mut rng));
                told.extend(gossip.handle(state::Input::Unlinked(peer), now, &mut rng));
            }
            Some(Event::Refused(peer)) => {
                noticed.extend(detector.handle(liveness::Input::DialFailed { peer, refused: true }, now, &mut rng));
            }
            Some(Event::Unanswered(peer)) => {
                noticed.extend(detector.handle(liveness::Input::DialFailed { peer, refused: false }, now, &mut rng));
            }
            Some(Event::Message(peer, message)) => {
                noticed.extend(detector.handle(liveness::Input::Heard(peer), now, &mut rng));
                if message == Message::Ask {
                    network.send(&port, peer, |from| Event::Message(from, Message::Answer));
                }
                told.extend(gossip.handle(state::Input::Received(peer, message), now, &mut rng));
            }
            None => {
                if let Some(log) = node.log() {
                    let (status, allowance) = *node.perceived.lock().unwrap();
                    told.extend(gossip.handle(state::Input::SetStatus(status), now, &mut rng));
                    let facts = (log.node_id(), log.progress(), allowance, node.models.advert());
                    let facts = coel_store::cbor::to_vec(&facts).expect("plain data").into();
                    told.extend(gossip.handle(state::Input::SetFacts(facts, true), now, &mut rng));
                }
                noticed.extend(detector.handle(liveness::Input::Tick, now, &mut rng));
                told.extend(gossip.handle(state::Input::Tick, now, &mut rng));
                tick = simulation.sleep(TICK);
            }
        }
        let mut changed = false;
        while !(noticed.is_empty() && told.is_empty()) {
            for output in std::mem::take(&mut noticed) {
                match output {
                    liveness::Output::Dial { peer, .. } => network.dial(&port, peer),
                    liveness::Output::Ask(peer) => network.send(&port, peer, |from| Event::Message(from, Message::Ask)),
                    liveness::Output::Close(peer) => network.close(&port, peer),
                    liveness::Output::Changed(peer, liveness) => {
                        told.extend(gossip.handle(state::Input::Noticed(peer, liveness), now, &mut rng));
                        node.liveness.lock().unwrap().insert(peer, liveness);
                        changed = true;
                    }
                }
            }
            for output in std::mem::take(&mut told) {
                match output {
                    state::Output::Send { to, message } => {
                        network.send(&port, to, |from| Event::Message(from, message.clone()));
                    }
                    state::Output::Changed(peer) => {
                        let facts = gossip.record(&peer).and_then(|record| record.facts.as_ref());
                        let said = facts.and_then(|facts| coel_store::cbor::from_slice(&facts.value, 4000).ok());
                        let Some((id, progress, allowance, advert)) = said else { continue };
                        if let Some(advert) = advert {
                            node.models.hear(id, advert, now);
                        }
                        node.allowances.lock().unwrap().insert(id, allowance);
                        if let (Some(log), false) = (node.log(), faults.ignores_progress) {
                            log.heard(id, progress);
                        }
                    }
                    state::Output::Reflect { to, message } => {
                        network.reflect(&port, to, |from| Event::Message(from, message.clone()));
                    }
                    state::Output::Confirmed => port.confirmed.close(),
                    state::Output::Duplicate(_) if faults.ignores_duplicates => port.confirmed.close(),
                    state::Output::Duplicate(_) => {
                        trace(&format!(
                            "{:?} machine {} stops: another process has its identity",
                            simulation.elapsed(),
                            port.machine.0
                        ));
                        network.detach(port.process);
                        simulation.kill(port.process);
                    }
                    state::Output::Neighbours(neighbours) => {
                        let neighbours = neighbours.into_iter().map(|peer| (peer, false)).collect();
                        noticed.extend(detector.handle(liveness::Input::Neighbours(neighbours), now, &mut rng));
                    }
                    state::Output::Left(_) | state::Output::Alternates(_) | state::Output::Restarted(_) => {}
                }
            }
        }
        if changed {
            node.changed.send_replace(());
        }
    }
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

/// The state of the default model. Without a scene, no other model is placed.
fn snapshot(state: Arc<MeshState>) -> ModelSnapshot {
    ModelSnapshot::new(state.default.unwrap_or(MODEL), state)
}

/// This node's view of the mesh. Every node offers the same memory.
pub fn facts(node: &Node, log: &Log, room: u64) -> PlanFacts {
    let state = log.state().borrow().clone();
    let liveness = node.liveness.lock().unwrap().clone();
    let member = |(&id, member): (&NodeId, &coel_store::Member)| {
        use coel_placement::Liveness as Placed;
        let seen = match peer_id(&member.peer).and_then(|peer| liveness.get(&peer).copied()) {
            _ if id == log.node_id() => Placed::Up,
            Some(Liveness::Up) => Placed::Up,
            Some(Liveness::Suspect) => Placed::Suspect,
            Some(Liveness::Down) | None => Placed::Down,
        };
        let offer = (seen != Placed::Down || id == log.node_id()).then(|| model::offer(room));
        (id, MemberFacts { liveness: seen, offer })
    };
    let members = state.members.iter().map(member).collect();
    let leader = *log.leader().borrow();
    let has_model = state.models.contains_key(&MODEL);
    let model = has_model.then(model::facts);
    let reports = Arc::new(BTreeMap::from([(log.node_id(), HomeReport::default())]));
    let mut allowances = node.allowances.lock().unwrap().clone();
    allowances.insert(log.node_id(), node.perceived.lock().unwrap().1);
    let state = snapshot(state);
    PlanFacts { node: log.node_id(), leader, members, state, model, reports, allowances, ..PlanFacts::default() }
}

async fn lead(setup: Setup, node: Node, log: Log) {
    let mut leader = Leader::default();
    loop {
        let facts = facts(&node, &log, setup.room);
        let decisions = leader.decide(&facts, setup.simulation.now());
        for effect in decisions.effects {
            match effect {
                Effect::ReconcileVoters(presence) => {
                    let presence = if setup.faults.promotes_dead_learners { everyone(&facts) } else { presence };
                    let _ = log.reconcile(presence).await;
                }
                Effect::Propose { command, .. } => {
                    if let Ok(Outcome::Epoch(epoch)) = log.propose(command, PROPOSE_DEADLINE).await
                        && !decisions.moves.is_empty()
                    {
                        let mut moves = decisions.moves.clone();
                        moves.iter_mut().for_each(|record| record.epoch = epoch);
                        let _ = log.update(Update::Moves(moves), PROPOSE_DEADLINE).await;
                    }
                }
                Effect::Forget(node) => {
                    let _ = log.propose(Command::Forget { node }, PROPOSE_DEADLINE).await;
                }
                Effect::Report(_) => {}
            }
        }
        setup.simulation.sleep(LEADER_PERIOD).await;
    }
}

/// A presence that reports every member as up, even dead ones.
fn everyone(facts: &PlanFacts) -> Presence {
    let all: BTreeSet<NodeId> = facts.state.members.keys().copied().collect();
    Presence { steady: all.clone(), up: all, lost: BTreeSet::new() }
}

/// Loads the experts that the placement assigns to this node, and drops the others.
async fn host(setup: Setup, node: Node, log: Log) {
    let mut states = log.state();
    loop {
        let state = states.borrow_and_update().clone();
        let assigned = steps::assigned_to(&state, MODEL, log.node_id()).unwrap_or_default();
        let next = {
            let mut held = node.port.held.lock().unwrap();
            for expert in steps::to_drop(&assigned, &held) {
                held.remove(&expert);
            }
            steps::to_load(&assigned, &held, |_| true).into_iter().flatten().next()
        };
        if let Some((expert, precision)) = next {
            let fetch = 10 + setup.simulation.random() % 90;
            setup.simulation.sleep(Duration::from_millis(fetch)).await;
            node.port.held.lock().unwrap().insert(expert, precision);
            setup.checker.reported_ready(log.node_id(), expert, precision);
            node.changed.send_replace(());
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps the log's record of this node's ready replicas accurate.
async fn claim(setup: Setup, node: Node, log: Log) {
    let (mut states, mut changes) = (log.state(), node.changed.subscribe());
    loop {
        changes.borrow_and_update();
        let state = snapshot(states.borrow_and_update().clone());
        let held = node.port.held.lock().unwrap().clone();
        if let Some(command) = correction(&state, log.node_id(), &held, Some(MODEL), true)
            && log.propose(command, PROPOSE_DEADLINE).await.is_err()
        {
            setup.simulation.sleep(Duration::from_secs(1)).await;
            continue;
        }
        tokio::select! {
            biased;
            changed = states.changed() => if changed.is_err() { return },
            _ = changes.changed() => {}
        }
        setup.simulation.sleep(Duration::from_millis(200)).await;
    }
}
