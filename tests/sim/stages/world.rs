//! Nodes with the real entry and host state machines, the links between them, and the requests that they serve.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use coel_pipeline::{
    Body, Candidate, Entry, EntryEffect, Failure, Fault, Host, HostEffect, Job, Message, Reply, RequestId, Serving,
    SessionKey, Settings, Topology,
};
use coel_store::{NodeId, Slot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Bug;
use super::caller::{Caller, Style};
use super::engine::{Engine, LAYERS, PAGE_TOKENS};

pub const NODES: u64 = 5;
const DEVICES: u8 = 2;
const MODEL: u64 = 7;
const CAPACITY: usize = 512;
const TICK: Duration = Duration::from_millis(200);

pub type Layout = BTreeMap<Slot, Range<u16>>;

enum Event {
    /// A message arrives. It is dropped if its connection has ended.
    Deliver {
        from: NodeId,
        connection: Option<u64>,
        bytes: Vec<u8>,
    },
    /// A job finishes. The event is dropped if the engine has been replaced.
    JobDone {
        device: u8,
        engine: u64,
        session: SessionKey,
        /// `None` if it was cancelled in time.
        job: Option<Job>,
    },
    LinkBroken(NodeId),
    /// The node receives the current layout and liveness.
    News,
    Tick,
    /// A caller reads its oldest result.
    Read(RequestId),
}

struct Device {
    host: Host,
    engine: Option<(u64, Engine)>,
}

struct Node {
    entry: Entry,
    devices: Vec<Device>,
}

struct Request {
    caller: Caller,
    /// Results that the caller has not read yet.
    unread: VecDeque<Result<Reply, Failure>>,
}

#[derive(Default)]
struct Link {
    connection: u64,
    /// The arrival time of its latest message.
    busy_until: Duration,
}

/// The outcome and counters of a history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Record {
    pub violation: Option<String>,
    pub answers: u64,
    pub completed: u64,
    pub rollbacks: u64,
    pub cancelled_jobs: u64,
    pub cached_tokens: usize,
    /// `Forward` and `Done` messages between different nodes.
    pub crossings: u64,
    pub failures: Vec<Failure>,
}

pub struct World {
    pub random: StdRng,
    pub record: Record,
    /// The share of messages that arrive a second time, out of order.
    pub duplicates: f64,
    /// The decoding style of new requests.
    pub style: Style,
    /// The fraction of results that are read late, so that faults can occur between a reply and its rollback.
    pub late_reads: f64,
    /// A job's fixed time, excluding its rows.
    pub job_time: Duration,
    bug: Option<Bug>,
    settings: Settings,
    start: Instant,
    now: Duration,
    ids: u64,
    events: BTreeMap<(Duration, u64), (NodeId, Event)>,
    nodes: BTreeMap<NodeId, Node>,
    layout: Layout,
    links: BTreeMap<(NodeId, NodeId), Link>,
    cuts: BTreeSet<(NodeId, NodeId)>,
    frozen_until: BTreeMap<NodeId, Duration>,
    requests: BTreeMap<RequestId, Request>,
    /// The latest attempt of each request, for [`Bug::AcceptsOldAttempts`].
    attempts: BTreeMap<RequestId, u32>,
}

pub fn nodes() -> impl Iterator<Item = NodeId> {
    (1..=NODES).map(NodeId)
}

impl World {
    pub fn new(seed: u64, layout: Layout, standby: bool, bug: Option<Bug>) -> Self {
        let mut settings = Settings::default();
        (settings.page_tokens, settings.chunk_rows_min, settings.standby) = (PAGE_TOKENS, PAGE_TOKENS, standby);
        (settings.standby_tokens_min, settings.standby_lag_tokens) = (4 * PAGE_TOKENS, PAGE_TOKENS);
        let mut world = Self {
            random: StdRng::seed_from_u64(seed),
            record: Record::default(),
            duplicates: 0.0,
            style: Style::Guesses(0.0),
            late_reads: 0.0,
            job_time: Duration::from_millis(20),
            bug,
            settings,
            start: Instant::now(),
            now: Duration::ZERO,
            ids: 0,
            events: BTreeMap::new(),
            nodes: BTreeMap::new(),
            layout,
            links: BTreeMap::new(),
            cuts: BTreeSet::new(),
            frozen_until: BTreeMap::new(),
            requests: BTreeMap::new(),
            attempts: BTreeMap::new(),
        };
        for node in nodes() {
            world.restart(node);
            world.schedule(TICK, node, Event::Tick);
        }
        world.run_for(Duration::from_secs(5));
        world
    }

    fn schedule(&mut self, after: Duration, node: NodeId, event: Event) {
        self.ids += 1;
        self.events.insert((self.now + after, self.ids), (node, event));
    }

    pub fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.random.random_range(range))
    }

    fn violated(&mut self, what: String) {
        self.record.violation.get_or_insert(format!("at {:?}: {what}", self.now));
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(first) = self.events.first_entry().filter(|first| first.key().0 <= end) {
            let ((at, _), (node, event)) = first.remove_entry();
            self.now = at;
            match self.frozen_until.get(&node).filter(|until| **until > at) {
                Some(&until) => self.schedule(until - at, node, event),
                None => self.handle(node, event),
            }
        }
        self.now = end;
    }

    /// Runs until no request is left, and reports a hang if that takes longer than `limit`. Returns the time it took.
    pub fn finish_requests(&mut self, limit: Duration) -> Duration {
        let (began, end) = (self.now, self.now + limit);
        while !self.requests.is_empty() && self.now < end {
            self.run_for(TICK);
        }
        if let Some(id) = self.requests.keys().next() {
            self.violated(format!("request {id} hangs"));
        }
        self.now - began
    }

    /// Waits for the leases to end, and reports any session that is left.
    pub fn check_leaks(&mut self) {
        self.run_for(self.settings.lease + Duration::from_secs(30));
        let held = |device: &Device| {
            device.host.sessions()
                + device.host.queued_bytes()
                + device.engine.as_ref().map_or(0, |(_, engine)| engine.sessions())
        };
        if let Some((node, _)) = self.nodes.iter().find(|(_, node)| node.devices.iter().any(|device| held(device) > 0))
        {
            self.violated(format!("node {node} leaks a session"));
        }
    }

    fn handle(&mut self, id: NodeId, event: Event) {
        if matches!(event, Event::Tick) {
            self.schedule(TICK, id, Event::Tick);
        }
        let (now, has_leases) = (self.start + self.now, self.bug != Some(Bug::NoLeases));
        let Some(node) = self.nodes.get_mut(&id) else { return };
        match event {
            Event::Deliver { from, connection, bytes } => {
                if connection.is_none_or(|connection| self.links[&(from, id)].connection == connection) {
                    self.deliver(from, id, Message::decode(&mut bytes.as_slice()).expect("it was encoded here"));
                }
            }
            Event::JobDone { device, engine, session, job } => {
                let Device { host, engine: current } = &mut node.devices[usize::from(device)];
                let current = current.as_mut().filter(|(current, _)| *current == engine);
                if let Some(result) =
                    current.and_then(|(_, engine)| job.map_or(Some(Err(Fault::Lost)), |job| engine.run(session, &job)))
                {
                    let effects = host.finished(session, result);
                    self.host_effects(Slot::new(id, device), effects);
                }
            }
            Event::LinkBroken(peer) => {
                let effects = node.entry.link_broken(peer, now);
                self.entry_effects(id, effects);
                self.each_host(id, |host| host.link_broken(peer));
            }
            Event::Read(request) => self.read(request),
            Event::News => self.learn(id),
            Event::Tick => {
                let effects = node.entry.tick(now);
                self.entry_effects(id, effects);
                self.each_host(id, |host| if has_leases { host.tick(now) } else { Vec::new() });
            }
        }
    }

    fn each_host(&mut self, node: NodeId, handle: impl Fn(&mut Host) -> Vec<HostEffect>) {
        for device in 0..DEVICES {
            let effects = handle(&mut self.device(Slot::new(node, device)).host);
            self.host_effects(Slot::new(node, device), effects);
        }
    }

    fn device(&mut self, slot: Slot) -> &mut Device {
        &mut self.nodes.get_mut(&slot.node).expect("the node runs").devices[usize::from(slot.device)]
    }

    /// Updates a node with the current layout and liveness.
    fn learn(&mut self, id: NodeId) {
        for slot in (0..DEVICES).map(|device| Slot::new(id, device)) {
            let (layers, bug, number) = (self.layout.get(&slot).cloned(), self.bug, self.ids);
            let device = self.device(slot);
            if device.engine.as_ref().map(|(_, engine)| &engine.layers) != layers.as_ref() {
                let effects = device.host.serve(layers.clone().map(|layers| Serving::new(MODEL, layers, LAYERS, 1)));
                self.host_effects(slot, effects);
                self.device(slot).engine = layers.map(|layers| (number, Engine::new(layers, bug)));
                self.ids += 1;
            }
        }
        let candidate = |(slot, layers): (&Slot, &Range<u16>)| {
            let mut candidate = Candidate::new(*slot, layers.clone(), CAPACITY);
            candidate.is_usable = self.nodes.contains_key(&slot.node);
            candidate
        };
        let topology = Topology::new(MODEL, LAYERS, self.layout.iter().map(candidate).collect());
        let effects = self.nodes.get_mut(&id).expect("the node runs").entry.update(topology, self.start + self.now);
        self.entry_effects(id, effects);
        for down in nodes().filter(|node| !self.nodes.contains_key(node)).collect::<Vec<_>>() {
            self.each_host(id, |host| host.node_down(down));
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, mut message: Message) {
        match (self.bug, &mut message.body) {
            (Some(Bug::AcceptsOldAttempts), Body::Done(_)) => message.attempt = self.attempts[&message.request],
            (Some(Bug::ConfirmsRejectedRow), Body::Confirm { rows, .. }) => *rows += 1,
            (Some(Bug::HeartbeatsDoNotCount), Body::Heartbeat { sent } | Body::Alive { sent }) => *sent = 1.min(*sent),
            _ => {}
        }
        let now = self.start + self.now;
        if message.is_for_entry() {
            let effects = self.nodes.get_mut(&to).expect("the node runs").entry.receive(from, message, now);
            self.entry_effects(to, effects);
        } else {
            let slot = Slot::new(to, message.device);
            let effects = self.device(slot).host.receive(from, message, now);
            self.host_effects(slot, effects);
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: &Message) {
        if from == message.request.entry && matches!(message.body, Body::Open(_)) {
            let latest = self.attempts.entry(message.request).or_default();
            *latest = message.attempt.max(*latest);
        }
        if self.cuts.contains(&(from, to)) {
            return;
        }
        if !self.nodes.contains_key(&to) {
            let after = self.millis(1..3000);
            return self.schedule(after, from, Event::LinkBroken(to));
        }
        self.record.crossings += u64::from(from != to && matches!(message.body, Body::Forward(_) | Body::Done(_)));
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        if from != to && self.random.random_bool(self.duplicates) {
            let after = self.millis(0..4000);
            self.schedule(after, to, Event::Deliver { from, connection: None, bytes: bytes.clone() });
        }
        let arrival = self.now + if from == to { Duration::ZERO } else { self.millis(1..20) };
        let link = self.links.entry((from, to)).or_default();
        link.busy_until = link.busy_until.max(arrival);
        let (after, connection) = (link.busy_until - self.now, Some(link.connection));
        self.schedule(after, to, Event::Deliver { from, connection, bytes });
    }

    fn host_effects(&mut self, slot: Slot, effects: Vec<HostEffect>) {
        for effect in effects {
            match effect {
                HostEffect::Send { to, message } => self.send(slot.node, to, &message),
                HostEffect::Start { session, job } => {
                    let (number, engine) = self.device(slot).engine.as_mut().expect("only a serving host has jobs");
                    engine.open(session);
                    let (engine, rows) = (*number, if let Job::Run(run) = &job { run.compute.len() as u64 } else { 0 });
                    let after = self.job_time + self.millis(5 * rows..10 * rows + 1);
                    self.schedule(
                        after,
                        slot.node,
                        Event::JobDone { device: slot.device, engine, session, job: Some(job) },
                    );
                }
                HostEffect::Release { session } => {
                    self.device(slot).engine.iter_mut().for_each(|(_, engine)| engine.release(session));
                }
                HostEffect::Cancel { session, .. } => self.cancel_job(slot, session),
                HostEffect::Confirm { session, rows, .. } => {
                    self.device(slot).engine.iter_mut().for_each(|(_, engine)| engine.confirm(session, rows));
                }
            }
        }
        if self.device(slot).engine.as_ref().is_some_and(|(_, engine)| engine.has_cached_wrong_draft) {
            self.violated(format!("node {} cached a rejected draft", slot.node));
        }
    }

    /// Cancels a job before it is computed. With a probability of 0.3, the cancellation comes too late.
    fn cancel_job(&mut self, slot: Slot, key: SessionKey) {
        if self.random.random_bool(0.3) {
            return;
        }
        self.record.cancelled_jobs += 1;
        for (node, event) in self.events.values_mut() {
            if let Event::JobDone { device, session, job, .. } = event
                && (Slot::new(*node, *device), *session) == (slot, key)
            {
                *job = None;
            }
        }
    }

    fn entry_effects(&mut self, node: NodeId, effects: Vec<EntryEffect>) {
        // A caller reacts only after all effects of an event have been carried out.
        let mut results = Vec::new();
        for effect in effects {
            match effect {
                EntryEffect::Send { to, message } => self.send(node, to, &message),
                EntryEffect::Finished { request, result } => results.push((request, result)),
                _ => {}
            }
        }
        results.into_iter().for_each(|(request, result)| self.answered(request, result));
    }

    fn answered(&mut self, id: RequestId, result: Result<Reply, Failure>) {
        let Some(request) = self.requests.get_mut(&id) else {
            return self.violated(format!("request {id} was answered after its end"));
        };
        request.unread.push_back(result);
        if self.random.random_bool(self.late_reads) {
            let after = self.millis(1..500);
            self.schedule(after, id.entry, Event::Read(id));
        } else {
            self.read(id);
        }
    }

    fn read(&mut self, id: RequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let Some(result) = request.unread.pop_front() else { return };
        let reply = match result {
            Ok(reply) => reply,
            Err(failure) => {
                self.record.failures.push(failure);
                return self.close(id);
            }
        };
        self.record.answers += 1;
        self.record.cached_tokens += reply.cached_tokens;
        match request.caller.accept(&reply.answer, &mut self.random) {
            Ok(false) => {}
            Ok(true) => {
                request.unread.clear();
                self.record.rollbacks += 1;
            }
            Err(what) => {
                self.violated(format!("request {id} {what}"));
                return self.close(id);
            }
        }
        let Some(rows) = request.caller.completed() else { return self.advance(id, true) };
        self.record.completed += 1;
        let entry = &mut self.nodes.get_mut(&id.entry).expect("the entry runs").entry;
        let effects = entry.confirm(id, rows, self.start + self.now);
        self.entry_effects(id.entry, effects);
        self.close(id);
    }

    fn advance(&mut self, id: RequestId, is_decoding: bool) {
        while let Some(request) = self.requests.get_mut(&id)
            && let Some(advance) = request.caller.advance(is_decoding, &mut self.random)
        {
            let entry = &mut self.nodes.get_mut(&id.entry).expect("the entry runs").entry;
            let effects = entry.advance(id, advance, self.start + self.now);
            self.entry_effects(id.entry, effects);
        }
    }

    /// Begins a request for `steps` tokens, if the node runs.
    pub fn ask(&mut self, entry: NodeId, prompt: Vec<u32>, steps: usize) {
        let Some(node) = self.nodes.get_mut(&entry) else { return };
        let id = node.entry.open(self.random.random(), MODEL, CAPACITY, self.start + self.now);
        self.requests.insert(id, Request { caller: Caller::new(self.style, prompt, steps), unread: VecDeque::new() });
        self.advance(id, false);
    }

    fn close(&mut self, id: RequestId) {
        self.requests.remove(&id);
        let effects = self.nodes.get_mut(&id.entry).expect("the entry runs").entry.close(id, self.start + self.now);
        self.entry_effects(id.entry, effects);
    }

    /// The client of a request at this node disconnects.
    pub fn cancel(&mut self, entry: NodeId) {
        if let Some(&id) = self.requests.keys().find(|id| id.entry == entry) {
            self.close(id);
        }
    }

    /// Drops the messages in flight. The sender is notified only if `is_noticed`.
    pub fn reset_link(&mut self, from: NodeId, to: NodeId, is_noticed: bool) {
        self.links.entry((from, to)).or_default().connection += 1;
        if is_noticed {
            let after = self.millis(1..200);
            self.schedule(after, from, Event::LinkBroken(to));
        }
    }

    fn spread_news(&mut self) {
        for node in nodes() {
            let after = self.millis(0..4000);
            self.schedule(after, node, Event::News);
        }
    }

    /// Crashes a node. If `is_noticed`, its connections are reset, as for a killed process. Otherwise it goes silent,
    /// as after a power cut.
    pub fn crash(&mut self, node: NodeId, is_noticed: bool) {
        self.nodes.remove(&node);
        self.frozen_until.remove(&node);
        self.requests.retain(|id, _| id.entry != node);
        nodes().for_each(|other| self.reset_link(other, node, is_noticed && other != node));
        self.spread_news();
    }

    pub fn restart(&mut self, node: NodeId) {
        let device = |device| Device { host: Host::new(Slot::new(node, device), self.settings.clone()), engine: None };
        let new = Node { entry: Entry::new(node, self.settings.clone()), devices: (0..DEVICES).map(device).collect() };
        self.nodes.entry(node).or_insert(new);
        self.spread_news();
    }

    pub fn freeze(&mut self, node: NodeId, time: Duration) {
        // An active freeze is never shortened, which would reorder the waiting events.
        if self.frozen_until.get(&node).is_none_or(|until| *until < self.now) {
            self.frozen_until.insert(node, self.now + time);
        }
    }

    /// Silently drops all messages in this direction, until [`Self::heal`].
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cuts.extend((from != to).then_some((from, to)));
    }

    pub fn heal(&mut self) {
        self.cuts.clear();
    }

    pub fn evict(&mut self, node: NodeId, kept: usize) {
        let devices = self.nodes.get_mut(&node).into_iter().flat_map(|node| &mut node.devices);
        devices.filter_map(|device| device.engine.as_mut()).for_each(|(_, engine)| engine.evict(kept));
    }

    pub fn deploy(&mut self, layout: Layout) {
        self.layout = layout;
        self.spread_news();
    }

    /// The positions that the first device of `node` has computed since its engine started.
    pub fn computed(&self, node: u64) -> usize {
        let engine = self.nodes.get(&NodeId(node)).and_then(|node| node.devices[0].engine.as_ref());
        engine.map_or(0, |(_, engine)| engine.positions_computed)
    }

    /// The number of failovers, and of positions that standbys computed, summed over the running entry nodes.
    pub fn recoveries(&self) -> (u64, u64) {
        let stats = || self.nodes.values().map(|node| node.entry.stats());
        (stats().map(|stats| stats.failovers).sum(), stats().map(|stats| stats.positions_primed).sum())
    }
}
