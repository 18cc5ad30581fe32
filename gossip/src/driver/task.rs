//! The task that owns the swarm, runs the membership state machines and publishes the peer view.
//!
//! Invariants:
//! - The `membership` module makes every decision about load, liveness and addresses.
//! - A peer has a link exactly while it has a connection that has not been given up.
//! - Each connected neighbour (a member that the state wants monitored) has one writer task.
//!
//! Frames never pass through this task: streams run in their own.

mod dialling;
mod machines;
mod shutdown;
mod swarm_events;
mod ticks;
mod traversal;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use coel_os::sync::lock;
use futures::StreamExt;
use libp2p::core::transport::ListenerId;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId, Swarm};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, oneshot, watch};

use super::connections::Connections;
use super::dials::Dials;
use super::neighbours::{self, NeighbourWriter};
use super::paths::Paths;
use crate::beat;
use crate::config::Config;
use crate::error::{DialError, StartError};
use crate::membership::addresses::{AddressBook, split_peer};
use crate::membership::liveness::{self, Detector};
use crate::membership::measure::RttFilter;
use crate::membership::message::Message;
use crate::membership::process::Process;
use crate::membership::state::{self, State};
use crate::membership::status::Status;
use crate::membership::view::{PeerView, Peers, is_uneventful};
use crate::transport::endpoint::Endpoint;
use crate::transport::pool::StreamPool;
use crate::transport::slots::Slots;
use crate::transport::swarm::{Behaviour, Listening, connection_limits, discovery, listen};

/// Timer resolution of the state machines. While nothing is due, ticks follow the [`beat`] instead.
const TICK: Duration = Duration::from_millis(100);
/// Longer RTT samples are discarded.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Time a removed member keeps its connections.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);

/// State set through the handle. Only the latest value counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct DesiredState {
    pub members: Arc<BTreeMap<PeerId, Vec<Multiaddr>>>,
    pub status: Option<Status>,
    /// The facts, and whether they are urgent.
    pub facts: Option<(Bytes, bool)>,
    pub suspects_copy: bool,
}

#[derive(Debug)]
pub(crate) enum Command {
    Dial { addresses: Vec<Multiaddr>, peer: Option<PeerId>, reply: oneshot::Sender<Result<PeerId, DialError>> },
    Doubt(PeerId),
    Open { reply: oneshot::Sender<Result<bool, StartError>> },
    Shutdown { done: oneshot::Sender<()> },
}

pub(crate) struct Driver {
    swarm: Swarm<Behaviour>,
    /// The settings to apply when the node opens to the network. `None` once it is open.
    deferred: Option<Config>,
    endpoint: Arc<Endpoint>,
    pool: Arc<StreamPool>,
    state: State,
    detector: Detector,
    book: AddressBook,
    rng: StdRng,
    /// Members as last applied, this node excluded.
    members: BTreeSet<PeerId>,
    /// Members that this node monitors and keeps connected.
    neighbours: BTreeSet<PeerId>,
    /// As last applied.
    desired: DesiredState,
    connections: Connections,
    /// Inbound connections from non-members.
    strangers: Slots<(PeerId, ConnectionId)>,
    /// One per connected neighbour.
    writers: HashMap<PeerId, NeighbourWriter>,
    /// The id of the latest writer. Ids tell its events from those of a writer that it replaced.
    writers_made: u64,
    /// Senders that write back on a member's inbound streams, one for each of its processes.
    reflections: HashMap<PeerId, Vec<mpsc::Sender<Message>>>,
    events: mpsc::Sender<neighbours::Event>,
    dials: Dials,
    paths: Paths,
    /// Whether this node may act as a relay.
    relay: bool,
    /// Former members and when to disconnect them.
    pending_disconnects: HashMap<PeerId, Instant>,
    /// Each member's RTT estimate, with the time of the last sample.
    rtt: HashMap<PeerId, (RttFilter, Instant)>,
    /// Time of each member's last sign of life.
    heard: HashMap<PeerId, Instant>,
    /// Time of the last RTT request to each busy member.
    asked: HashMap<PeerId, Instant>,
    /// Configured addresses that name no peer id.
    seeds: Vec<Multiaddr>,
    /// Earliest time to dial the seeds again.
    seeds_at: Instant,
    /// Next time to probe peers that have several connections.
    probes_at: Instant,
    /// Next time to measure the RTT to an unmonitored member.
    rtt_dial_at: Instant,
    strangers_max: u32,
    /// The view is out of date. It is published at the next tick, or at once if `urgent`.
    dirty: bool,
    urgent: bool,
    /// Time of the last tick.
    ticked: Instant,
    /// Until this time, ticks occur every [`TICK`].
    unsettled_until: Instant,
    /// Earliest time at which an update may be published without waiting for a tick.
    news_at: Instant,
}

impl Driver {
    pub fn new(
        config: Config,
        swarm: Swarm<Behaviour>,
        endpoint: Arc<Endpoint>,
        pool: Arc<StreamPool>,
        events: mpsc::Sender<neighbours::Event>,
    ) -> Driver {
        let now = Instant::now();
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let started_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX / 2);
        let mut rng = rand::make_rng::<StdRng>();
        let process = Process { started_ms, nonce: rng.random() };
        let mut book = AddressBook::default();
        let mut paths = Paths::new(endpoint.me, !config.announced.is_empty());
        for address in swarm.listeners() {
            book.add_own(address);
            paths.add_own(address);
        }
        for address in &config.peers {
            if let (address, Some(peer)) = split_peer(address) {
                book.confirm(peer, &address);
            }
        }
        let announced = config.announced.clone();
        let mut driver = Driver {
            deferred: config.starts_closed.then(|| config.clone()),
            state: State::new(config.identity.clone(), process, config.status, now),
            detector: Detector::new(config.liveness, now),
            book,
            rng,
            members: BTreeSet::new(),
            neighbours: BTreeSet::new(),
            desired: DesiredState::default(),
            connections: Connections::default(),
            strangers: Slots::new(config.strangers_max as usize),
            writers: HashMap::new(),
            writers_made: 0,
            reflections: HashMap::new(),
            events,
            dials: Dials::default(),
            paths,
            relay: config.relay,
            pending_disconnects: HashMap::new(),
            rtt: HashMap::new(),
            heard: HashMap::new(),
            asked: HashMap::new(),
            seeds: config.peers.into_iter().filter(|address| split_peer(address).1.is_none()).collect(),
            seeds_at: now,
            probes_at: now,
            rtt_dial_at: now,
            strangers_max: config.strangers_max,
            dirty: false,
            urgent: false,
            ticked: now,
            unsettled_until: now,
            news_at: now,
            swarm,
            endpoint,
            pool,
        };
        announced.into_iter().for_each(|address| driver.on_reached(address));
        driver
    }

    /// Runs until shutdown, or until the last handle is dropped.
    pub async fn run(
        mut self,
        listening: Listening,
        mut commands: mpsc::Receiver<Command>,
        mut desired: watch::Receiver<DesiredState>,
        mut neighbours: mpsc::Receiver<neighbours::Event>,
        mut wanted: mpsc::Receiver<PeerId>,
    ) {
        // Also fires if the runtime drops this future, so nothing waits on a dead driver.
        let _stopped = self.endpoint.stopped.clone().drop_guard();
        let mut beats = beat::subscribe();
        let mut listeners = listening.listeners;
        listening.early.into_iter().for_each(|event| self.on_swarm(event));
        let done = loop {
            // `None` means that the next tick can wait for the beat.
            let tick_at = if *beats.borrow() { self.due_before_beat() } else { Some(self.ticked + TICK) };
            tokio::select! {
                command = commands.recv() => match command {
                    Some(Command::Dial { addresses, peer, reply }) => self.dial_requested(&addresses, peer, reply),
                    Some(Command::Doubt(peer)) => self.on_doubt(peer),
                    Some(Command::Open { reply }) => drop(reply.send(self.open(&mut listeners).await)),
                    Some(Command::Shutdown { done }) => break Some(done),
                    None => break None,
                },
                Ok(()) = desired.changed() => {
                    let desired = desired.borrow_and_update().clone();
                    self.on_desired(desired);
                }
                event = self.swarm.select_next_some() => self.on_swarm(event),
                Some(event) = neighbours.recv() => self.on_neighbour(event),
                Some(peer) = wanted.recv() => self.reach(peer),
                () = tokio::time::sleep_until(tick_at.unwrap_or(self.ticked).into()), if tick_at.is_some() => {
                    beats.mark_unchanged();
                    self.on_tick(false);
                }
                Ok(()) = beats.changed(), if tick_at.is_none() => {
                    self.state.advance_pulse(beat::PERIOD, Instant::now());
                    self.detector.advance_dials(beat::PERIOD, Instant::now());
                    self.on_tick(true);
                }
            }
            if self.urgent {
                self.publish(true);
            }
            if self.endpoint.duplicate().is_some() {
                break None;
            }
        };
        let last_facts = desired.borrow().facts.clone();
        self.stop(last_facts, listeners, &mut neighbours).await;
        if let Some(done) = done {
            let _ = done.send(()); // the caller may have gone
        }
    }

    /// Starts the deferred listeners and mDNS, on free ports if one has been taken since the start. Returns whether the
    /// node was closed.
    async fn open(&mut self, listeners: &mut Vec<ListenerId>) -> Result<bool, StartError> {
        let Some(config) = self.deferred.clone() else { return Ok(false) };
        // mDNS announces only the listeners that start after it.
        self.swarm.behaviour_mut().mdns = discovery(&config);
        let listening = match listen(&mut self.swarm, &config).await {
            Err(StartError::PortInUse { .. }) => listen(&mut self.swarm, &config.on_free_ports()).await,
            listening => listening,
        };
        let listening = listening.inspect_err(|_| self.swarm.behaviour_mut().mdns = None.into())?;
        self.deferred = None;
        listeners.extend(listening.listeners);
        listening.addresses.into_iter().for_each(|address| self.listens_on(address));
        listening.early.into_iter().for_each(|event| self.on_swarm(event));
        Ok(true)
    }

    fn on_doubt(&mut self, peer: PeerId) {
        // Consume earlier frames first, so that they are not taken as a sign of life after the doubt.
        self.take_heard(peer);
        // The detector handles only monitored members.
        self.feed_state(state::Input::Used(peer));
        // A TCP connection reports a dead process by itself, so a redial would only add a handshake to a slow member's
        // load.
        if self.connections.has_direct_tcp(&peer) {
            self.probe_connections(peer);
        } else {
            self.feed_detector(liveness::Input::Doubted(peer));
        }
    }

    fn on_desired(&mut self, desired: DesiredState) {
        if desired.suspects_copy {
            self.state.suspect_copy();
        }
        if !Arc::ptr_eq(&desired.members, &self.desired.members) {
            self.set_members(&desired.members);
        }
        if let Some(status) = desired.status {
            self.feed_state(state::Input::SetStatus(status));
        }
        if let Some((facts, urgent)) = &desired.facts {
            self.feed_state(state::Input::SetFacts(facts.clone(), *urgent));
        }
        self.desired = desired;
    }

    fn set_members(&mut self, desired: &BTreeMap<PeerId, Vec<Multiaddr>>) {
        let mut given = desired.clone();
        given.remove(&self.endpoint.me);
        let members: BTreeSet<PeerId> = given.keys().copied().collect();
        let before = std::mem::replace(&mut self.members, members.clone());
        let limits = &mut self.swarm.behaviour_mut().limits;
        *limits.limits_mut() = connection_limits(self.strangers_max, members.len());
        members.iter().for_each(|peer| limits.bypass_peer_id(peer));
        for peer in before.difference(&members) {
            limits.remove_peer_id(peer);
            self.writers.remove(peer);
            self.reflections.remove(peer);
            self.heard.remove(peer);
            self.asked.remove(peer);
            self.rtt.remove(peer);
            self.pending_disconnects.insert(*peer, Instant::now() + REMOVAL_GRACE);
        }
        self.strangers.retain(|(peer, _)| !members.contains(peer));
        lock(&self.endpoint.identified).set_members(&members);
        let with_new_address = self.book.set_members(&given);
        self.pending_disconnects.retain(|peer, _| !members.contains(peer));
        self.paths.set_members(&given);
        self.feed_state(state::Input::SetMembers(members));
        // New members are being dialled already.
        for peer in with_new_address.into_iter().filter(|peer| before.contains(peer)) {
            self.feed_detector(liveness::Input::AddressLearned(peer));
        }
        self.urgent = true;
    }

    /// Feeding the state machines can re-enter this function, so each step rechecks `self.neighbours`.
    fn set_neighbours(&mut self, neighbours: BTreeSet<PeerId>) {
        let before = std::mem::replace(&mut self.neighbours, neighbours.clone());
        let connected = neighbours.iter().map(|peer| (*peer, self.connections.has(peer))).collect();
        self.feed_detector(liveness::Input::Neighbours(connected));
        for peer in before.difference(&neighbours).copied() {
            if self.neighbours.contains(&peer) {
                continue;
            }
            self.unlink(peer);
            let inbound = self.reflections.get(&peer);
            let has_open_stream = inbound.is_some_and(|streams| streams.iter().any(|stream| !stream.is_closed()));
            if has_open_stream {
                // The peer still has this node as a neighbour.
                self.feed_state(state::Input::Linked(peer));
            }
        }
        for peer in neighbours.difference(&before).copied() {
            if self.neighbours.contains(&peer) && self.connections.has(&peer) {
                self.greet(peer);
            }
        }
    }

    /// Starts gossiping with a connected neighbour.
    fn greet(&mut self, peer: PeerId) {
        self.feed_detector(liveness::Input::Connected(peer));
        if !self.writers.contains_key(&peer) {
            self.writers_made += 1;
            let endpoint = self.endpoint.clone();
            let writer = NeighbourWriter::spawn(self.writers_made, peer, endpoint, self.events.clone());
            self.writers.insert(peer, writer);
        }
    }

    fn on_round_trip(&mut self, peer: PeerId, sample: Duration) {
        if self.members.contains(&peer) {
            let previous = self.rtt.get(&peer).map(|(filter, _)| *filter);
            self.rtt.insert(peer, (RttFilter::after(previous, sample), Instant::now()));
            self.on_heard(peer);
        }
    }

    fn on_heard(&mut self, peer: PeerId) {
        self.on_heard_at(peer, Instant::now());
    }

    fn on_heard_at(&mut self, peer: PeerId, at: Instant) {
        let at = self.heard.get(&peer).map_or(at, |before| at.max(*before));
        self.heard.insert(peer, at);
        self.dirty = true;
        self.feed_detector_at(liveness::Input::Heard(peer), at);
    }

    /// Counts the frames that a member has sent since the last call as a sign of life, and returns their number.
    fn take_heard(&mut self, peer: PeerId) -> u32 {
        if !self.members.contains(&peer) {
            return 0;
        }
        let link = self.endpoint.link(&peer);
        let Some((frames, last)) = link.and_then(|link| link.take_heard()) else { return 0 };
        // Silence counts from the tick after the frame, even if that tick was skipped.
        self.on_heard_at(peer, Instant::now().min(last + TICK));
        frames
    }

    /// Fails all pending stream operations with `peer` and drops its idle streams.
    fn cut_link(&self, peer: &PeerId) {
        self.endpoint.cut_link(peer);
        self.pool.forget(peer);
    }

    /// Disconnects `peer`. Pending operations fail now instead of when the transport notices.
    fn cut(&mut self, peer: PeerId) {
        self.cut_link(&peer);
        self.unlink(peer);
        // An error means that there is no connection to close.
        let _ = self.swarm.disconnect_peer_id(peer);
    }

    /// Stops gossiping with `peer`. Unlike [`Self::cut_link`], this leaves its other streams open.
    fn unlink(&mut self, peer: PeerId) {
        self.writers.remove(&peer);
        self.feed_state(state::Input::Unlinked(peer));
    }

    fn on_neighbour(&mut self, event: neighbours::Event) {
        let is_current = |driver: &Driver, peer: &PeerId, writer: u64| {
            driver.writers.get(peer).is_some_and(|current| current.id == writer)
        };
        match event {
            neighbours::Event::Refused { peer } => self.feed_detector(liveness::Input::Refused(peer)),
            neighbours::Event::Excluded { peer } => self.feed_detector(liveness::Input::Excluded(peer)),
            neighbours::Event::Linked { peer, writer } if is_current(self, &peer, writer) => {
                self.feed_detector(liveness::Input::Admitted(peer));
                self.feed_state(state::Input::Linked(peer));
            }
            neighbours::Event::Unlinked { peer, writer } if is_current(self, &peer, writer) => {
                self.feed_state(state::Input::Unlinked(peer));
            }
            // From a writer that has since been replaced.
            neighbours::Event::Linked { .. } | neighbours::Event::Unlinked { .. } => {}
            // From a member that has since been removed.
            neighbours::Event::Opened { peer, .. } if !self.endpoint.is_member(&peer) => {}
            neighbours::Event::Opened { peer, reflections } => {
                let streams = self.reflections.entry(peer).or_default();
                streams.retain(|stream| !stream.is_closed());
                streams.push(reflections);
                if !self.neighbours.contains(&peer) {
                    self.feed_state(state::Input::Linked(peer));
                }
            }
            // One of the processes was paused, so this is not a valid RTT sample.
            neighbours::Event::Answered { peer, took } if took > ROUND_TRIP_MAX => self.on_heard(peer),
            neighbours::Event::Answered { peer, took } => self.on_round_trip(peer, took),
            neighbours::Event::Message { peer, message } => self.feed_state(state::Input::Received(peer, message)),
        }
    }

    /// Publishes a new peer view. If only `last_heard` changed, watchers are woken only with `must_notify`.
    fn publish(&mut self, must_notify: bool) {
        self.dirty = false;
        self.urgent = false;
        let now = Instant::now();
        let peers: Peers = Arc::new(self.members.iter().map(|peer| (*peer, self.peer_view(peer, now))).collect());
        self.endpoint.peers.send_if_modified(|shown| {
            let before = std::mem::replace(shown, peers);
            must_notify || !is_uneventful(&before, shown)
        });
    }

    fn peer_view(&self, peer: &PeerId, now: Instant) -> PeerView {
        let record = self.state.record(peer);
        let status = record.and_then(|record| record.status.as_ref());
        let facts = record.and_then(|record| record.facts.as_ref());
        let link = self.endpoint.link(peer);
        let (rtt, rtt_measured) = self.rtt.get(peer).map(|(filter, at)| (filter.rtt, *at)).unzip();
        let (throughput_bytes_s, throughput_measured) = link.as_ref().and_then(|link| link.throughput()).unzip();
        PeerView {
            liveness: self.state.liveness(peer),
            connected: link.is_some(),
            path: self.paths.path(peer),
            status: status.map(|status| status.value),
            facts: facts.map(|facts| facts.value.clone()),
            status_said: status.map(|status| status.at),
            facts_said: facts.map(|facts| facts.at),
            started_ms: record.map_or(0, |record| record.incarnation.process.started_ms),
            alternates: self.state.alternates(peer, now),
            status_version: status.map_or(0, |status| status.version),
            facts_version: facts.map_or(0, |facts| facts.version),
            rtt,
            rtt_measured,
            throughput_bytes_s,
            throughput_measured,
            addresses: self.book.of(peer),
            last_heard: self.heard.get(peer).copied(),
        }
    }
}
