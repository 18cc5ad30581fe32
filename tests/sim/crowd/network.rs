//! The wires of a large mesh: individual connections, a fixed delay, and what each member sends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use coel_gossip::PeerId;
use coel_gossip::membership::message::Message;
use coel_store::simulation::Simulation;
use coel_store::{NodeId, Peer, Transport, Unreachable};
use futures::FutureExt;
use futures::future::BoxFuture;
use libp2p::swarm::ConnectionId;
use tokio::sync::{mpsc, oneshot};

const DELAY: Duration = Duration::from_millis(1);
/// What a message costs beyond its payload: framing, Yamux, TLS, TCP and IPv4, and the acknowledgement.
const PACKET_BYTES: usize = 6 + 12 + 22 + 52 + 52;
/// What each end sends for the TLS handshake and identify.
const HANDSHAKE_BYTES: usize = 4000;
const PING_BYTES: usize = 32;

pub type Reply = oneshot::Sender<Vec<u8>>;

/// What one member sends to another.
pub enum Packet {
    Dial(ConnectionId),
    Accept(ConnectionId),
    /// The connection was closed or refused.
    Close(ConnectionId),
    /// A ping or a probe of one connection.
    Ping(ConnectionId),
    Pong(ConnectionId),
    Gossip(Message),
    Request(Vec<u8>, Reply),
    Response(Vec<u8>, Reply),
}

impl Packet {
    fn bytes(&self) -> usize {
        let payload = match self {
            Packet::Dial(_) | Packet::Accept(_) => HANDSHAKE_BYTES,
            Packet::Close(_) => 0,
            Packet::Ping(_) | Packet::Pong(_) => PING_BYTES,
            Packet::Gossip(message) => message.encode().len(),
            Packet::Request(rpc, _) | Packet::Response(rpc, _) => rpc.len(),
        };
        payload + PACKET_BYTES
    }
}

pub enum Event {
    Received(PeerId, Packet),
    /// The member's log has a request or a response for a peer.
    Send(PeerId, Packet),
}

/// Events, with the simulated times from which they may be handled.
pub type Inbox = mpsc::UnboundedReceiver<(Duration, Event)>;

struct Wire {
    ends: [PeerId; 2],
    /// When one of the ends last monitored the other.
    monitored: Duration,
}

#[derive(Default)]
struct State {
    inboxes: BTreeMap<PeerId, mpsc::UnboundedSender<(Duration, Event)>>,
    wires: BTreeMap<ConnectionId, Wire>,
    dials: usize,
    sent_bytes: BTreeMap<PeerId, usize>,
}

/// Cloning is cheap.
#[derive(Clone)]
pub struct Network {
    pub simulation: Simulation,
    state: Arc<Mutex<State>>,
}

impl Network {
    pub fn new(simulation: &Simulation) -> Self {
        Self { simulation: simulation.clone(), state: Arc::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn attach(&self, peer: PeerId) -> Inbox {
        let (sender, inbox) = mpsc::unbounded_channel();
        self.state().inboxes.insert(peer, sender);
        inbox
    }

    /// Resets the connections of a process that has ended.
    pub fn detach(&self, peer: PeerId) {
        self.state().inboxes.remove(&peer);
        let own = |(id, wire): (&ConnectionId, &Wire)| wire.ends.contains(&peer).then_some(*id);
        let ids: Vec<ConnectionId> = self.state().wires.iter().filter_map(own).collect();
        ids.into_iter().for_each(|id| self.close(peer, id));
    }

    /// Queues an event for a member.
    pub fn post(&self, to: PeerId, after: Duration, event: Event) {
        if let Some(inbox) = self.state().inboxes.get(&to) {
            let _ = inbox.send((self.simulation.elapsed() + after, event));
        }
    }

    pub fn send(&self, from: PeerId, to: PeerId, packet: Packet) {
        *self.state().sent_bytes.entry(from).or_default() += packet.bytes();
        self.post(to, DELAY, Event::Received(from, packet));
    }

    /// Starts a connection. The dialer later receives `Accept` or `Close`.
    pub fn dial(&self, from: PeerId, to: PeerId) -> ConnectionId {
        let mut state = self.state();
        state.dials += 1;
        let id = ConnectionId::new_unchecked(state.dials);
        state.wires.insert(id, Wire { ends: [from, to], monitored: self.simulation.elapsed() });
        let is_listening = state.inboxes.contains_key(&to);
        drop(state);
        if is_listening {
            self.send(from, to, Packet::Dial(id));
        } else {
            self.close(to, id);
        }
        id
    }

    /// Closes a connection, and notifies the other end.
    pub fn close(&self, by: PeerId, id: ConnectionId) {
        let Some(wire) = self.state().wires.remove(&id) else { return };
        for other in wire.ends.into_iter().filter(|end| *end != by) {
            self.send(by, other, Packet::Close(id));
        }
    }

    /// For how long neither end of a connection has monitored the other, given whether the caller does now.
    pub fn unmonitored_for(&self, id: ConnectionId, is_monitored: bool) -> Duration {
        let now = self.simulation.elapsed();
        let mut state = self.state();
        let Some(wire) = state.wires.get_mut(&id) else { return Duration::ZERO };
        if is_monitored {
            wire.monitored = now;
        }
        now - wire.monitored
    }

    /// The number of dials so far.
    pub fn dials(&self) -> usize {
        self.state().dials
    }

    /// The bytes that each member has sent since the last call.
    pub fn take_sent_bytes(&self) -> BTreeMap<PeerId, usize> {
        std::mem::take(&mut self.state().sent_bytes)
    }
}

/// Passes the calls of a member's log through that member.
pub struct LogTransport {
    pub network: Network,
    pub me: PeerId,
}

impl Transport for LogTransport {
    fn call(&self, to: Peer, _: NodeId, rpc: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        let to = coel_node::util::ids::peer_id(&to).expect("members have valid peer ids");
        let (reply, response) = oneshot::channel();
        self.network.post(self.me, Duration::ZERO, Event::Send(to, Packet::Request(rpc, reply)));
        response.map(|response| response.map_err(|_| Unreachable("no connection".into()))).boxed()
    }
}
