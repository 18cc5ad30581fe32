//! Feeds events to the entry and host state machines, and carries out their effects.
//!
//! Nothing here waits or computes: effects only wake a link, a session's worker or a generation. Messages for this node
//! are delivered before the lock is released.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use coel_base::requests::Trace;
use coel_common::rounding::WireMode;
use coel_model::serve::prompt_watch::PromptWatch;
use coel_os::sync::lock;
use coel_pipeline::{
    AdapterVersion, Advance, Body, CacheOwner, Entry, EntryEffect, Failure, Fault, Host, HostEffect, Images, Message,
    Outcome, Reply, RequestId, Route, Serving, SessionKey, Settings, Topology, occupancy,
};
use coel_store::{NodeId, Slot};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::{field, info, info_span, warn};

use super::link::Link;
use super::tracer::Tracer;
use super::worker::{self, Worker};
use super::{Stages, profile};
use crate::mesh::advert::StageLoad;

/// In a mesh of at most this many nodes, a node that runs a stage opens links to all others before any request needs
/// them.
const EAGER_NODES_MAX: usize = 16;
/// The minimum interval between two updates of the load that this node gossips.
const LOAD_PERIOD: Duration = Duration::from_secs(1);

/// The stage of one device.
struct Hosted {
    host: Host,
    serving: Option<Serving>,
    workers: BTreeMap<SessionKey, Worker>,
    /// The stage's profile without its request load, as of the last change of the mesh or the engines.
    profile: Option<StageLoad>,
}

pub(super) struct Switchboard {
    node: NodeId,
    settings: Settings,
    entry: Entry,
    /// One reply channel for each unfinished advance, oldest first.
    waiters: BTreeMap<RequestId, VecDeque<oneshot::Sender<Result<Reply, Failure>>>>,
    /// Cancelled when a request should move to another route.
    outdone: BTreeMap<RequestId, CancellationToken>,
    /// The progress of the requests that run in local sessions.
    watches: BTreeMap<RequestId, PromptWatch>,
    tracer: Tracer,
    hosts: BTreeMap<u8, Hosted>,
    links: BTreeMap<NodeId, Link>,
    /// Messages from this node to itself.
    loopback: VecDeque<Message>,
    /// This model's contributions so far to the node's gauges of sessions and waiting requests.
    gauged: [i64; 2],
    /// Its contributions so far to the node's counters, in the order of [`Locked::report_metrics`].
    counted: [u64; 4],
    load_reported_at: Option<Instant>,
    is_stopped: bool,
}

impl Switchboard {
    pub fn new(node: NodeId, settings: Settings) -> Self {
        Self {
            node,
            entry: Entry::new(node, settings.clone()),
            settings,
            waiters: BTreeMap::new(),
            outdone: BTreeMap::new(),
            watches: BTreeMap::new(),
            tracer: Tracer::new(),
            hosts: BTreeMap::new(),
            links: BTreeMap::new(),
            loopback: VecDeque::new(),
            gauged: [0; 2],
            counted: [0; 4],
            load_reported_at: None,
            is_stopped: false,
        }
    }
}

/// The locked switchboard.
pub(super) struct Locked<'a> {
    stages: &'a Stages,
    board: MutexGuard<'a, Switchboard>,
    now: Instant,
}

impl Stages {
    pub(super) fn switchboard(&self) -> Locked<'_> {
        let board = lock(&self.0.switchboard);
        Locked { stages: self, board, now: Instant::now() }
    }
}

impl Locked<'_> {
    pub fn open(&mut self, nonce: u128, model: u64, adapter: Option<AdapterVersion>, capacity: usize) -> RequestId {
        self.stages.0.busy.notify_one();
        self.board.entry.open_adapted(nonce, model, adapter, capacity, self.now)
    }

    pub fn set_trace(&mut self, id: RequestId, trace: Trace) {
        self.board.tracer.follow(id, trace);
    }

    pub fn keep_off_disk(&mut self, id: RequestId) {
        self.board.entry.keep_off_disk(id);
    }

    pub fn set_owner(&mut self, id: RequestId, owner: Option<CacheOwner>) {
        self.board.entry.set_owner(id, owner);
    }

    pub fn set_quality(&mut self, id: RequestId, quality: WireMode) {
        self.board.entry.set_quality(id, quality);
    }

    pub fn set_open_ended(&mut self, id: RequestId) {
        self.board.entry.set_open_ended(id);
    }

    pub fn set_images(&mut self, id: RequestId, images: Images) {
        self.board.entry.set_images(id, images.into());
    }

    pub fn note_held(&mut self, id: RequestId, held: BTreeMap<Slot, usize>, preferred: &[Slot]) {
        self.board.entry.note_held(id, held);
        self.board.entry.prefer(id, preferred.to_vec());
    }

    pub fn position(&self, id: RequestId) -> Option<usize> {
        self.board.entry.position(id)
    }

    pub fn place(&mut self, id: RequestId, tokens: &[u32], moves: u32, outdone: CancellationToken) -> Option<Route> {
        self.board.outdone.insert(id, outdone);
        self.board.entry.place(id, tokens, moves, self.now)
    }

    pub fn follow_session(&mut self, id: RequestId, watch: PromptWatch) {
        self.board.watches.insert(id, watch);
    }

    pub fn note_computed(&mut self, id: RequestId, position: usize, tokens: &[u32]) {
        self.board.entry.note_computed(id, position, tokens);
    }

    /// Starts an advance. If it cancels earlier ones, the caller must drop their receivers first.
    pub fn advance(&mut self, id: RequestId, advance: Advance<'_>) -> oneshot::Receiver<Result<Reply, Failure>> {
        let (finished, result) = oneshot::channel();
        if !self.board.is_stopped {
            let waiters = self.board.waiters.entry(id).or_default();
            waiters.retain(|waiter| !waiter.is_closed());
            waiters.push_back(finished);
            self.step_entry(|entry, now| entry.advance(id, advance, now));
            self.deliver_own();
        }
        result
    }

    pub fn confirm(&mut self, id: RequestId, rows: usize) {
        self.step_entry(|entry, now| entry.confirm(id, rows, now));
        self.deliver_own();
    }

    pub fn close(&mut self, id: RequestId) {
        self.board.waiters.remove(&id);
        self.board.outdone.remove(&id);
        self.board.watches.remove(&id);
        self.board.tracer.forget(id);
        self.step_entry(|entry, now| entry.close(id, now));
        self.deliver_own();
    }

    pub fn receive(&mut self, from: NodeId, message: Message) {
        self.deliver(from, message);
        self.deliver_own();
    }

    pub fn finished(&mut self, device: u8, session: SessionKey, result: Result<Outcome, Fault>) {
        self.step_host(device, |host, _| host.finished(session, result));
        self.deliver_own();
    }

    /// The outgoing link to `node` has ended.
    pub fn link_broken(&mut self, node: NodeId) {
        self.board.links.remove(&node);
        self.step_hosts(|host, _| host.link_broken(node));
        self.replies_lost(node);
    }

    /// A stream from `node` has ended.
    pub fn replies_lost(&mut self, node: NodeId) {
        self.step_entry(|entry, now| entry.link_broken(node, now));
        self.deliver_own();
    }

    /// Updates the hosts to match the engines, and gossips the result. Returns whether any engine runs layers.
    pub fn follow_engines(&mut self) -> bool {
        let devices: BTreeSet<_> = self.stages.0.node.loaded.stages().iter().map(|(device, _)| *device).collect();
        let known: BTreeSet<_> = self.board.hosts.keys().copied().collect();
        for &device in devices.union(&known) {
            self.follow_engine(device);
        }
        let node = &self.stages.0.node;
        for (&device, hosted) in &mut self.board.hosts {
            hosted.profile =
                node.loaded.stage(device).map(|model| profile::of(&node.view, &node.loaded, device, &model));
        }
        self.deliver_own();
        self.report_load();
        !devices.is_empty()
    }

    /// Passes a new view of the mesh to the hosts and the entry, and opens links ahead of need in a small mesh.
    pub fn update(&mut self, mut topology: Topology, down: &BTreeSet<NodeId>) {
        let has_stages = self.follow_engines();
        for &node in down {
            self.step_hosts(|host, _| host.node_down(node));
        }
        // Add the sessions that other nodes have open on this node's stages.
        let Switchboard { node: own, entry, hosts, .. } = &*self.board;
        for stage in topology.stages.iter_mut().filter(|stage| stage.hop.slot.node == *own) {
            let Some(hosted) = hosts.get(&stage.hop.slot.device) else { continue };
            for (_, taken) in occupancy(&hosted.host, entry).into_iter().filter(|(node, _)| node != own) {
                stage.sessions += taken.sessions;
                stage.kv_tokens_used += taken.tokens;
            }
        }
        let mut peers = BTreeSet::new();
        if topology.names.len() <= EAGER_NODES_MAX && !topology.stages.is_empty() {
            if has_stages {
                peers.extend(topology.names.keys());
            } else {
                peers.extend(topology.stages.iter().filter(|it| it.is_usable).map(|it| it.hop.slot.node));
            }
        }
        self.step_entry(|entry, now| entry.update(topology, now));
        peers.remove(&self.board.node);
        for &node in peers.difference(down) {
            self.link(node);
        }
        self.deliver_own();
    }

    /// Returns whether another tick is needed.
    pub fn tick(&mut self) -> bool {
        let Switchboard { entry, watches, .. } = &mut *self.board;
        for (&id, watch) in watches.iter() {
            entry.note_position(id, watch.position().unwrap_or(0));
        }
        self.step_entry(Entry::tick);
        self.step_hosts(Host::tick);
        for Hosted { host, workers, .. } in self.board.hosts.values_mut() {
            for (session, worker) in workers.iter() {
                if let Some(position) = worker.position() {
                    host.note_progress(*session, position);
                }
            }
        }
        self.deliver_own();
        self.report_metrics();
        let is_load_reported = self.report_load();
        !is_load_reported || self.is_busy()
    }

    /// The messages that wait for this node's stages or links.
    pub fn queued_bytes(&self) -> u64 {
        let incoming = self.board.hosts.values().map(|hosted| hosted.host.queued_bytes());
        incoming.chain(self.board.links.values().map(Link::queued_bytes)).sum::<usize>() as u64
    }

    pub fn is_busy(&self) -> bool {
        self.board.entry.requests() > 0 || self.board.hosts.values().any(|hosted| hosted.host.sessions() > 0)
    }

    /// Closes the outgoing links, unless a request or a session may need them. The next message opens a new one.
    pub fn close_idle_links(&mut self) {
        if !self.is_busy() {
            self.board.links.clear();
        }
    }

    /// Ends all links, sessions and advances.
    pub fn stop(&mut self) {
        self.board.is_stopped = true;
        self.board.waiters.clear();
        self.board.hosts.clear();
        self.board.links.clear();
        self.report_metrics();
    }

    /// Updates the host of `device` to match its engine.
    fn follow_engine(&mut self, device: u8) {
        if usize::from(device) >= Slot::DEVICES_MAX || self.board.is_stopped {
            return;
        }
        let serving = self.stages.0.node.loaded.stage(device).as_ref().map(worker::serving);
        let Switchboard { node, settings, hosts, .. } = &mut *self.board;
        let hosted = hosts.entry(device).or_insert_with(|| Hosted {
            host: Host::new(Slot::new(*node, device), settings.clone()),
            serving: None,
            workers: BTreeMap::new(),
            profile: None,
        });
        if hosted.serving != serving {
            hosted.serving.clone_from(&serving);
            self.step_host(device, |host, _| host.serve(serving));
        }
    }

    fn deliver(&mut self, from: NodeId, mut message: Message) {
        self.board.tracer.receiving(&self.stages.0.node.view, from, &mut message, self.now);
        if message.is_for_entry() {
            return self.step_entry(|entry, now| entry.receive(from, message, now));
        }
        if matches!(message.body, Body::Open(_)) || !self.board.hosts.contains_key(&message.device) {
            self.follow_engine(message.device);
            self.stages.0.busy.notify_one();
        }
        self.step_host(message.device, |host, now| host.receive(from, message, now));
    }

    /// Delivers the messages that this node has sent to itself, including any that those cause.
    fn deliver_own(&mut self) {
        while let Some(message) = self.board.loopback.pop_front() {
            self.deliver(self.board.node, message);
        }
    }

    fn link(&mut self, node: NodeId) -> Option<&Link> {
        // Opening a link spawns a task, which is impossible if a client is dropped while the runtime shuts down.
        let can_spawn = !self.board.is_stopped && tokio::runtime::Handle::try_current().is_ok();
        can_spawn.then(|| &*self.board.links.entry(node).or_insert_with(|| Link::open(self.stages, node)))
    }

    fn send(&mut self, to: NodeId, mut message: Message) {
        self.board.tracer.sending(&mut message, self.now);
        if to == self.board.node {
            self.board.loopback.push_back(message);
        } else if let Some(link) = self.link(to) {
            link.send(message);
        }
    }

    /// Runs `step` on the entry, and carries out its effects.
    fn step_entry(&mut self, step: impl FnOnce(&mut Entry, Instant) -> Vec<EntryEffect>) {
        for effect in step(&mut self.board.entry, self.now) {
            match effect {
                EntryEffect::Send { to, message } => self.send(to, message),
                EntryEffect::Finished { request, result } => {
                    if let Some(waiter) = self.board.waiters.get_mut(&request).and_then(VecDeque::pop_front) {
                        // The generation may have been cancelled.
                        let _ = waiter.send(result);
                    }
                }
                EntryEffect::Interrupted { request, cause } => {
                    info!(%request, cause, "a request was interrupted");
                    self.board.tracer.interrupted(request, cause);
                }
                EntryEffect::Outdone { request, .. } => {
                    if let Some(outdone) = self.board.outdone.remove(&request) {
                        info!(%request, "a faster route is ready; moving the request");
                        outdone.cancel();
                    }
                }
            }
        }
    }

    fn step_hosts(&mut self, step: impl Fn(&mut Host, Instant) -> Vec<HostEffect>) {
        let devices: Vec<_> = self.board.hosts.keys().copied().collect();
        for device in devices {
            self.step_host(device, &step);
        }
    }

    /// Runs `step` on the host of `device`, if there is one, and carries out its effects.
    fn step_host(&mut self, device: u8, step: impl FnOnce(&mut Host, Instant) -> Vec<HostEffect>) {
        let Some(hosted) = self.board.hosts.get_mut(&device) else { return };
        let mut sends = Vec::new();
        for effect in step(&mut hosted.host, self.now) {
            match (effect, &hosted.serving) {
                (HostEffect::Send { to, message }, _) => sends.push((to, message)),
                (HostEffect::Start { session, job }, Some(serving)) => {
                    let spawn = || {
                        let request = hosted.host.request(session).map(field::display);
                        let span = info_span!(parent: None, "stage", request, device);
                        Worker::spawn(self.stages, device, session, serving.clone(), span)
                    };
                    hosted.workers.entry(session).or_insert_with(spawn).start(job);
                }
                (HostEffect::Cancel { session, .. }, _) => {
                    if let Some(worker) = hosted.workers.get_mut(&session) {
                        worker.cancel();
                    }
                }
                (HostEffect::Confirm { session, rows, .. }, _) => {
                    if let Some(worker) = hosted.workers.get(&session) {
                        worker.confirm(rows);
                    }
                }
                (HostEffect::Release { session }, _) => _ = hosted.workers.remove(&session),
                _ => warn!(device, "unknown effect"),
            }
        }
        for (to, message) in sends {
            self.send(to, message);
        }
    }

    fn report_metrics(&mut self) {
        let metrics = &self.stages.0.node.metrics;
        let stats = self.board.entry.stats();
        let stage = &metrics.stage;
        let counters = [&stage.retries, &stage.failovers, &stage.positions_replayed, &stage.positions_primed];
        let counts = [stats.retries, stats.failovers, stats.positions_replayed, stats.positions_primed];
        for ((counter, count), before) in counters.into_iter().zip(counts).zip(&mut self.board.counted) {
            counter.inc_by(count - std::mem::replace(before, count));
        }
        let sessions = self.board.hosts.values().map(|hosted| hosted.workers.len() as i64).sum();
        let waiting = if self.board.is_stopped { 0 } else { self.board.entry.waiting() as i64 };
        let [sessions_before, waiting_before] = std::mem::replace(&mut self.board.gauged, [sessions, waiting]);
        stage.sessions.inc_by(sessions - sessions_before);
        metrics.answers_waiting.inc_by(waiting - waiting_before);
    }

    /// Gossips the profile and load of each stage. Returns `false` if the rate limit has deferred an update.
    fn report_load(&mut self) -> bool {
        let node = &self.stages.0.node;
        let load = |(&device, hosted): (&u8, &Hosted)| {
            let kv_tokens = node.loaded.kv_tokens_offered(&node.loaded.stage(device)?.engine) as u64;
            let entries = occupancy(&hosted.host, &self.board.entry).into_iter();
            // The casts cannot overflow: a stage has at most a few hundred sessions, each of at most 2^21 tokens.
            let entries: Vec<_> = entries.map(|(node, it)| (node, it.sessions as u16, it.tokens as u32)).collect();
            let sessions = entries.iter().map(|(_, sessions, _)| sessions).sum();
            Some(StageLoad { sessions, entries, kv_tokens, ..hosted.profile.clone()? })
        };
        let loads = Vec::from_iter(self.board.hosts.iter().filter_map(load));
        let reported = node.offer.stage_loads();
        if loads == reported {
            return true;
        }
        // A change in what a stage offers is gossiped at once. Any other change is rate-limited.
        let offered = |load: &StageLoad| (load.device, load.kv_tokens, load.has_experts);
        let is_same_offer = loads.iter().map(offered).eq(reported.iter().map(offered));
        let is_recent =
            self.board.load_reported_at.is_some_and(|at| self.now.saturating_duration_since(at) < LOAD_PERIOD);
        if is_same_offer && is_recent {
            self.stages.0.busy.notify_one();
            return false;
        }
        self.board.load_reported_at = Some(self.now);
        node.offer.set_stage_loads(loads);
        true
    }
}
