//! One simulated member: the gossip state machines, wired as in the driver.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_gossip::membership::liveness::{self, Detector, Liveness, Thresholds};
use coel_gossip::membership::message::Message;
use coel_gossip::membership::process::Process;
use coel_gossip::membership::state::{self, State};
use coel_gossip::{Identity, PeerId, Policy, Status};
use rand::rngs::SmallRng;

/// Framing overhead per message (see gossip's `frame` module).
const FRAME_BYTES: usize = 6;
/// Payload of a ping or pong.
const PING_BYTES: usize = 32;
const PING_PERIOD: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub enum Packet {
    Gossip(Message),
    Ping,
    Pong,
}

impl Packet {
    /// Size handed to the transport.
    pub fn bytes(&self) -> usize {
        match self {
            Packet::Gossip(message) => message.encode().len() + FRAME_BYTES,
            Packet::Ping | Packet::Pong => PING_BYTES,
        }
    }
}

/// An input to a member.
#[derive(Clone, Debug)]
pub enum Event {
    Members(BTreeSet<PeerId>),
    Load(Status),
    Facts(Bytes),
    Connected(PeerId),
    Lost(PeerId),
    DialFailed { peer: PeerId, refused: bool },
    Received(PeerId, Packet),
    Tick,
}

/// An action or observation of a member.
#[derive(Debug)]
pub enum Effect {
    Send(PeerId, Packet),
    Dial(PeerId),
    Close(PeerId),
    /// The peer is no longer a neighbour.
    Drop(PeerId),
    /// The view of the peer has changed.
    Knows(PeerId, Option<Status>, Liveness),
}

/// A running process.
pub struct Member {
    state: State,
    detector: Detector,
    neighbours: BTreeSet<PeerId>,
    connected: BTreeSet<PeerId>,
    pinged: Instant,
}

impl Member {
    pub fn new(identity: Identity, process: Process, now: Instant) -> Member {
        Member {
            state: State::new(identity, process, Policy::default(), now),
            detector: Detector::new(Thresholds::default(), now),
            neighbours: BTreeSet::new(),
            connected: BTreeSet::new(),
            pinged: now,
        }
    }

    pub fn handle(&mut self, event: Event, now: Instant, rng: &mut SmallRng, effects: &mut Vec<Effect>) {
        match event {
            Event::Members(members) => self.tell(state::Input::SetMembers(members), now, rng, effects),
            Event::Load(status) => self.tell(state::Input::SetStatus(status), now, rng, effects),
            Event::Facts(facts) => self.tell(state::Input::SetFacts(facts, true), now, rng, effects),
            Event::Connected(peer) => {
                self.connected.insert(peer);
                self.notice(liveness::Input::Connected(peer), now, rng, effects);
                self.tell(state::Input::Linked(peer), now, rng, effects);
            }
            Event::Lost(peer) => {
                self.connected.remove(&peer);
                self.tell(state::Input::Unlinked(peer), now, rng, effects);
                self.notice(liveness::Input::ConnectionLost(peer), now, rng, effects);
            }
            Event::DialFailed { peer, refused } => {
                self.notice(liveness::Input::DialFailed { peer, refused }, now, rng, effects);
            }
            Event::Received(peer, packet) => {
                self.notice(liveness::Input::Heard(peer), now, rng, effects);
                match packet {
                    Packet::Gossip(Message::Ask) => effects.push(Effect::Send(peer, Packet::Gossip(Message::Answer))),
                    Packet::Gossip(message) => self.tell(state::Input::Received(peer, message), now, rng, effects),
                    Packet::Ping => effects.push(Effect::Send(peer, Packet::Pong)),
                    Packet::Pong => {}
                }
            }
            Event::Tick => {
                self.notice(liveness::Input::Tick, now, rng, effects);
                self.tell(state::Input::Tick, now, rng, effects);
                if now.duration_since(self.pinged) >= PING_PERIOD {
                    self.pinged = now;
                    effects.extend(self.connected.iter().map(|peer| Effect::Send(*peer, Packet::Ping)));
                }
            }
        }
    }

    /// Whether it wants a connection to this peer.
    pub fn wants(&self, peer: &PeerId) -> bool {
        self.neighbours.contains(peer)
    }

    fn notice(&mut self, input: liveness::Input, now: Instant, rng: &mut SmallRng, effects: &mut Vec<Effect>) {
        for output in self.detector.handle(input, now, rng) {
            match output {
                liveness::Output::Dial { peer, .. } => effects.push(Effect::Dial(peer)),
                liveness::Output::Ask(peer) => effects.push(Effect::Send(peer, Packet::Gossip(Message::Ask))),
                liveness::Output::Close(peer) => {
                    self.connected.remove(&peer);
                    effects.push(Effect::Close(peer));
                    self.tell(state::Input::Unlinked(peer), now, rng, effects);
                }
                liveness::Output::Changed(peer, liveness) => {
                    self.tell(state::Input::Noticed(peer, liveness), now, rng, effects);
                    effects.push(self.knows(peer));
                }
            }
        }
    }

    fn knows(&self, peer: PeerId) -> Effect {
        let status = self.state.record(&peer).and_then(|record| record.status.as_ref());
        Effect::Knows(peer, status.map(|status| status.value), self.state.liveness(&peer))
    }

    fn tell(&mut self, input: state::Input, now: Instant, rng: &mut SmallRng, effects: &mut Vec<Effect>) {
        for output in self.state.handle(input, now, rng) {
            match output {
                state::Output::Send { to, message } | state::Output::Reflect { to, message } => {
                    effects.push(Effect::Send(to, Packet::Gossip(message)));
                }
                state::Output::Neighbours(neighbours) => {
                    let connected = neighbours.iter().map(|peer| (*peer, self.connected.contains(peer))).collect();
                    self.notice(liveness::Input::Neighbours(connected), now, rng, effects);
                    let old = self.neighbours.difference(&neighbours).filter(|peer| self.connected.contains(peer));
                    effects.extend(old.map(|peer| Effect::Drop(*peer)));
                    let new = neighbours.difference(&self.neighbours).filter(|peer| self.connected.contains(peer));
                    let new: Vec<PeerId> = new.copied().collect();
                    self.neighbours = neighbours;
                    for peer in new {
                        self.notice(liveness::Input::Connected(peer), now, rng, effects);
                    }
                }
                state::Output::Changed(peer) => effects.push(self.knows(peer)),
                state::Output::Left(peer) => self.notice(liveness::Input::Left(peer), now, rng, effects),
                state::Output::Restarted(peer) => {
                    self.notice(liveness::Input::AddressLearned(peer), now, rng, effects);
                }
                state::Output::Alternates(_) | state::Output::Confirmed | state::Output::Duplicate(_) => {}
            }
        }
    }
}
