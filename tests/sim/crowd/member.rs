//! One member of a large mesh: gossip, the failure detector, the connection tables and the log, wired as in a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_gossip::driver::connections::Connections;
use coel_gossip::driver::paths::{Paths, Step};
use coel_gossip::membership::liveness::{self, Detector, Liveness};
use coel_gossip::membership::message::Message;
use coel_gossip::membership::process::Process;
use coel_gossip::membership::state::{self, State};
use coel_gossip::{Config, IDLE_STREAM_TTL, Identity, Multiaddr, PeerId, Status};
use coel_node::mesh::advert::cadence::Cadence;
use coel_node::util::ids::{peer_id, peer_key};
use coel_placement::MembershipFacts;
use coel_store::{Log, NodeId, Progress, cbor};
use libp2p::core::transport::PortUse;
use libp2p::core::{ConnectedPoint, Endpoint};
use libp2p::swarm::ConnectionId;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::network::{Event, Network, Packet};

/// The size of a node's advert with one small model.
const ADVERT_BYTES: usize = 1200;
/// Connections are tended at every so many ticks.
const TICKS_PER_ROUND: u32 = 10;

/// A member's id and log progress, and padding in place of its offers.
type Advert = (NodeId, Progress, String);

pub struct Member {
    me: PeerId,
    config: Config,
    network: Network,
    rng: StdRng,
    pub log: Log,
    state: State,
    detector: Detector,
    pub connections: Connections,
    paths: Paths,
    members: BTreeMap<PeerId, NodeId>,
    neighbours: BTreeSet<PeerId>,
    /// Dials under way, and whether the failure detector has asked for each.
    dials: BTreeMap<ConnectionId, bool>,
    /// Each established connection's peer, and when to ping it next.
    pings: BTreeMap<ConnectionId, (PeerId, Instant)>,
    /// The log's calls that wait for a connection.
    waiting: BTreeMap<PeerId, Vec<Packet>>,
    /// The log index that the member list and the advert reflect.
    applied: Option<u64>,
    ticks: u32,
    /// The members that this one has seen up and then suspect or down.
    pub doubted: BTreeSet<PeerId>,
    up: BTreeSet<PeerId>,
    down: BTreeSet<NodeId>,
}

fn tcp_address() -> Multiaddr {
    "/ip4/10.0.0.1/tcp/4600".parse().expect("a multiaddress")
}

impl Member {
    /// `members` are those that its welcome lists.
    pub fn new(identity: Identity, network: Network, log: Log, members: BTreeMap<PeerId, NodeId>) -> Self {
        let me = identity.peer_id();
        let now = network.simulation.now();
        let config = Config::new(identity.clone());
        let process = Process { started_ms: 1, nonce: network.simulation.random() };
        let mut member = Self {
            me,
            rng: StdRng::seed_from_u64(network.simulation.random()),
            state: State::new(identity, process, config.status, now),
            detector: Detector::new(config.liveness, now),
            config,
            network,
            log,
            connections: Connections::default(),
            // Its address counts as announced, so it needs no relay.
            paths: Paths::new(me, true),
            members: BTreeMap::new(),
            neighbours: BTreeSet::new(),
            dials: BTreeMap::new(),
            pings: BTreeMap::new(),
            waiting: BTreeMap::new(),
            applied: None,
            ticks: 0,
            doubted: BTreeSet::new(),
            up: BTreeSet::new(),
            down: BTreeSet::new(),
        };
        member.set_members(members);
        member.feed_state(state::Input::SetStatus(Status::from_bits(0xffff)));
        member
    }

    fn now(&self) -> Instant {
        self.network.simulation.now()
    }

    /// The number of other members that it finds up, and down.
    pub fn counts(&self) -> (usize, usize) {
        (self.up.len(), self.down.len())
    }

    pub fn leads(&self) -> bool {
        *self.log.leader().borrow() == Some(self.log.node_id())
    }

    pub fn is_voter(&self) -> bool {
        self.log.voters().borrow().contains(&self.log.node_id())
    }

    pub fn membership_facts(&self) -> MembershipFacts {
        let up = self.up.iter().map(|peer| self.members[peer]).chain([self.log.node_id()]).collect();
        let state = self.log.state().borrow().clone();
        MembershipFacts { leads: self.leads(), state, up, down: self.down.clone(), incompatible: BTreeSet::new() }
    }

    pub fn tick(&mut self) {
        self.follow_log();
        self.feed_detector(liveness::Input::Tick);
        self.feed_state(state::Input::Tick);
        self.ticks += 1;
        if self.ticks.is_multiple_of(TICKS_PER_ROUND) {
            self.tend_connections();
        }
    }

    pub fn handle(&mut self, event: Event) {
        match event {
            Event::Received(peer, packet) => self.receive(peer, packet),
            Event::Send(peer, _) if !self.connections.has(&peer) && self.state.liveness(&peer) == Liveness::Down => {}
            Event::Send(peer, packet) => {
                self.feed_state(state::Input::Used(peer));
                if self.connections.has(&peer) {
                    self.send(peer, packet);
                } else {
                    self.waiting.entry(peer).or_default().push(packet);
                }
            }
        }
    }

    fn receive(&mut self, peer: PeerId, packet: Packet) {
        match packet {
            Packet::Dial(id) => {
                self.network.send(self.me, peer, Packet::Accept(id));
                let end = ConnectedPoint::Listener { local_addr: tcp_address(), send_back_addr: tcp_address() };
                self.established(peer, id, &end);
            }
            Packet::Accept(id) => {
                self.dials.remove(&id);
                let address = tcp_address();
                let end = ConnectedPoint::Dialer { address, role_override: Endpoint::Dialer, port_use: PortUse::New };
                self.established(peer, id, &end);
            }
            Packet::Close(id) => match self.dials.remove(&id) {
                Some(true) => self.feed_detector(liveness::Input::DialFailed { peer, refused: true }),
                Some(false) => {}
                None => self.closed(peer, id),
            },
            _ if !self.connections.has(&peer) => {}
            Packet::Ping(id) => self.send(peer, Packet::Pong(id)),
            Packet::Pong(id) => {
                for spare in self.connections.answered(&peer, id, self.now()) {
                    self.close(spare);
                }
                self.feed_detector(liveness::Input::Heard(peer));
            }
            Packet::Gossip(message) => {
                self.feed_detector(liveness::Input::Heard(peer));
                if message == Message::Ask {
                    self.send(peer, Packet::Gossip(Message::Answer));
                }
                self.feed_state(state::Input::Received(peer, message));
            }
            Packet::Request(rpc, reply) => {
                self.exchanged_with(peer);
                let log = self.log.clone();
                let network = self.network.clone();
                let me = self.me;
                self.network.simulation.spawn(async move {
                    let response = log.handle(peer_key(peer), rpc).await;
                    network.post(me, Duration::ZERO, Event::Send(peer, Packet::Response(response, reply)));
                });
            }
            Packet::Response(response, reply) => {
                self.exchanged_with(peer);
                let _ = reply.send(response); // the log may have abandoned the call
            }
        }
    }

    fn exchanged_with(&mut self, peer: PeerId) {
        self.feed_state(state::Input::Used(peer));
        self.feed_detector(liveness::Input::Heard(peer));
    }

    fn send(&self, peer: PeerId, packet: Packet) {
        if self.connections.has(&peer) {
            self.network.send(self.me, peer, packet);
        }
    }

    fn set_members(&mut self, mut members: BTreeMap<PeerId, NodeId>) {
        members.remove(&self.me);
        self.members = members;
        self.feed_state(state::Input::SetMembers(self.members.keys().copied().collect()));
        // A joiner may have connected before the log listed it.
        for peer in BTreeSet::from_iter(self.connections.peers().copied()) {
            self.feed_state(state::Input::Linked(peer));
        }
    }

    /// Updates the member list and the advert after new entries.
    fn follow_log(&mut self) {
        let state = self.log.state().borrow().clone();
        let node = self.log.node_id();
        if self.applied == Some(state.applied.index) || !state.members.contains_key(&node) {
            return;
        }
        let is_first = self.applied.replace(state.applied.index).is_none();
        if state.members.len() > self.members.len() + 1 {
            let members = state.members.iter().filter_map(|(node, member)| Some((peer_id(&member.peer)?, *node)));
            self.set_members(members.collect());
        }
        let cadence = Cadence { is_voter: self.is_voter(), members: state.members.len() };
        if is_first || cadence.follows_log() {
            let advert: Advert = (node, self.log.progress(), " ".repeat(ADVERT_BYTES));
            let facts = cbor::to_vec(&advert).expect("plain data").into();
            self.feed_state(state::Input::SetFacts(facts, cadence.is_urgent(false)));
        }
    }

    fn dial(&mut self, peer: PeerId, is_for_detector: bool) {
        self.dials.insert(self.network.dial(self.me, peer), is_for_detector);
    }

    fn established(&mut self, peer: PeerId, id: ConnectionId, end: &ConnectedPoint) {
        let now = self.now();
        let is_first = !self.connections.has(&peer);
        self.paths.established(peer, id, end, now);
        self.pings.insert(id, (peer, now));
        if let Some(surplus) = self.connections.add(peer, id, end, now) {
            self.close(surplus);
        }
        if self.state.liveness(&peer) == Liveness::Down {
            self.feed_state(state::Input::Used(peer));
        }
        self.feed_detector(liveness::Input::Connected(peer));
        if is_first {
            self.feed_state(state::Input::Linked(peer));
        }
        self.probe(peer);
        for packet in self.waiting.remove(&peer).unwrap_or_default() {
            self.send(peer, packet);
        }
    }

    fn close(&mut self, id: ConnectionId) {
        if let Some(&(peer, _)) = self.pings.get(&id) {
            self.network.close(self.me, id);
            self.closed(peer, id);
        }
    }

    fn closed(&mut self, peer: PeerId, id: ConnectionId) {
        self.pings.remove(&id);
        self.paths.closed(&peer, id);
        if self.connections.remove(&peer, id) {
            self.feed_state(state::Input::Unlinked(peer));
            self.feed_detector(liveness::Input::ConnectionLost(peer));
        }
    }

    fn close_all(&mut self, peer: PeerId) {
        let own = self.pings.iter().filter(|(_, (other, _))| *other == peer);
        for id in Vec::from_iter(own.map(|(id, _)| *id)) {
            self.close(id);
        }
    }

    fn probe(&mut self, peer: PeerId) {
        for id in self.connections.start_probes(&peer, self.now()) {
            self.send(peer, Packet::Ping(id));
        }
    }

    fn dial_back(&mut self) {
        let connected: BTreeSet<PeerId> = self.connections.peers().copied().collect();
        for step in self.paths.steps(&connected, &self.neighbours, self.network.simulation.now()) {
            match step {
                Step::DialBack { peer, .. } => self.dial(peer, false),
                other => panic!("{other:?} on a network without NATs"),
            }
        }
    }

    /// Dials back, pings, and closes the stale connections and those that libp2p would find idle.
    fn tend_connections(&mut self) {
        let now = self.now();
        // Skipping this while every peer has two connections saves much of the simulation's CPU time.
        if self.pings.len() != 2 * self.connections.peers().count() {
            self.dial_back();
        }
        let mut to_close = self.connections.stale(now);
        for (&id, (peer, ping_at)) in &mut self.pings {
            let unmonitored = self.network.unmonitored_for(id, self.neighbours.contains(peer));
            if unmonitored >= IDLE_STREAM_TTL + self.config.idle_timeout {
                to_close.push(id);
            } else if now >= *ping_at {
                *ping_at = now + self.config.ping_interval;
                self.network.send(self.me, *peer, Packet::Ping(id));
            }
        }
        to_close.sort();
        to_close.into_iter().for_each(|id| self.close(id));
    }

    fn feed_detector(&mut self, input: liveness::Input) {
        for output in self.detector.handle(input, self.now(), &mut self.rng) {
            match output {
                liveness::Output::Dial { peer, .. } => self.dial(peer, true),
                liveness::Output::Ask(peer) => {
                    self.send(peer, Packet::Gossip(Message::Ask));
                    self.probe(peer);
                }
                liveness::Output::Close(peer) => self.close_all(peer),
                liveness::Output::Changed(peer, liveness) => {
                    self.feed_state(state::Input::Noticed(peer, liveness));
                    self.note_liveness(peer);
                }
            }
        }
    }

    fn feed_state(&mut self, input: state::Input) {
        for output in self.state.handle(input, self.now(), &mut self.rng) {
            match output {
                state::Output::Send { to, message } | state::Output::Reflect { to, message } => {
                    self.send(to, Packet::Gossip(message));
                }
                state::Output::Neighbours(neighbours) => {
                    let connected = neighbours.iter().map(|peer| (*peer, self.connections.has(peer))).collect();
                    self.neighbours = neighbours;
                    self.feed_detector(liveness::Input::Neighbours(connected));
                }
                state::Output::Changed(peer) => {
                    self.read_advert(peer);
                    self.note_liveness(peer);
                }
                state::Output::Confirmed => {}
                other => panic!("{other:?} in a mesh without restarts"),
            }
        }
    }

    fn read_advert(&self, peer: PeerId) {
        if let Some(facts) = self.state.record(&peer).and_then(|record| record.facts.as_ref()) {
            let (node, progress, _): Advert = cbor::from_slice(&facts.value, 2 * ADVERT_BYTES).expect("an advert");
            self.log.heard(node, progress);
        }
    }

    /// Tells the log what gossip knows of a member.
    fn note_liveness(&mut self, peer: PeerId) {
        let Some(&node) = self.members.get(&peer) else { return };
        let liveness = self.state.liveness(&peer);
        if liveness == Liveness::Up {
            self.up.insert(peer);
        } else if self.up.remove(&peer) {
            self.doubted.insert(peer);
        }
        let is_down = liveness == Liveness::Down;
        let has_changed = if is_down { self.down.insert(node) } else { self.down.remove(&node) };
        if has_changed {
            self.log.set_down(&self.down);
        }
        if is_down {
            self.waiting.remove(&peer);
            self.log.suspect(node);
        }
    }
}
