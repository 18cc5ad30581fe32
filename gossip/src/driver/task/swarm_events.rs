//! Handles the swarm's events: connections that open and close, pings, identification and discovery.

use std::collections::BTreeMap;
use std::time::Instant;

use coel_os::sync::lock;
use libp2p::core::ConnectedPoint;
use libp2p::swarm::{ConnectionError, ConnectionId, SwarmEvent};
use libp2p::{Multiaddr, PeerId, identify, mdns, ping};

use super::{Driver, TICK};
use crate::membership::addresses::is_tcp;
use crate::membership::liveness::{self, Liveness};
use crate::membership::state;
use crate::transport::probe::Answered;
use crate::transport::swarm::BehaviourEvent;
use crate::transport::traversal::is_relayed;

impl Driver {
    pub(super) fn on_swarm(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, .. } => {
                self.on_established(peer_id, connection_id, &endpoint);
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, cause, .. } => {
                tracing::debug!(peer = %peer_id, ?cause, "a connection closed");
                let is_broken = matches!(cause, Some(ConnectionError::IO(_)));
                self.on_closed(peer_id, connection_id, is_broken);
            }
            SwarmEvent::OutgoingConnectionError { connection_id, error, .. } => {
                self.on_dial_failed(connection_id, &error);
            }
            SwarmEvent::NewListenAddr { address, .. } => self.listens_on(address),
            SwarmEvent::ExpiredListenAddr { address, .. } => self.on_expired(&[address]),
            SwarmEvent::ListenerClosed { listener_id, addresses, reason } => {
                self.on_listener_closed(listener_id, &addresses, reason);
            }
            SwarmEvent::Behaviour(BehaviourEvent::Ping(event)) => self.on_ping(&event),
            SwarmEvent::Behaviour(BehaviourEvent::Probe(Answered { peer, connection })) => {
                self.on_answered(peer, connection);
                if self.members.contains(&peer) {
                    self.on_heard(peer);
                }
            }
            SwarmEvent::Behaviour(BehaviourEvent::Identify(identify::Event::Received {
                peer_id,
                connection_id,
                info,
            })) => self.on_identified(peer_id, connection_id, &info),
            SwarmEvent::Behaviour(BehaviourEvent::Mdns(mdns::Event::Discovered(found))) => {
                let mut by_peer: BTreeMap<PeerId, Vec<Multiaddr>> = BTreeMap::new();
                for (peer, address) in found {
                    by_peer.entry(peer).or_default().push(address);
                }
                for (peer, addresses) in by_peer {
                    if self.book.announced(peer, &addresses) {
                        self.feed_detector(liveness::Input::AddressLearned(peer));
                    }
                }
            }
            _ => {}
        }
    }

    fn on_established(&mut self, peer: PeerId, id: ConnectionId, endpoint: &ConnectedPoint) {
        self.unsettle();
        let remote = endpoint.get_remote_address();
        if endpoint.is_dialer() {
            self.book.confirm(peer, remote);
        } else if !self.members.contains(&peer)
            && let Some((_, oldest)) = self.strangers.take(remote, (peer, id))
        {
            self.swarm.close_connection(oldest);
        }
        self.paths.established(peer, id, endpoint, Instant::now());
        if let Some(surplus) = self.connections.add(peer, id, endpoint, Instant::now()) {
            self.swarm.close_connection(surplus);
        }
        self.direct_streams(&peer);
        self.endpoint.ensure_link(peer);
        self.dials.connected(id, peer);
        if !self.neighbours.contains(&peer) && self.state.liveness(&peer) == Liveness::Down {
            // One of the two nodes has come back, and they may not be overlay neighbours.
            self.feed_state(state::Input::Used(peer));
        }
        if self.members.contains(&peer) {
            self.heard.insert(peer, Instant::now());
        }
        if self.neighbours.contains(&peer) {
            self.greet(peer);
        }
        // If the peer's address changed, its older connections are dead.
        self.probe_connections(peer);
        self.urgent = true;
    }

    fn on_closed(&mut self, peer: PeerId, id: ConnectionId, is_broken: bool) {
        self.unsettle();
        self.strangers.retain(|(_, stranger)| *stranger != id);
        if is_broken && let Some(remote) = self.connections.remote(&peer, id) {
            // Probe the port directly, since a dial may hang on another address. Repeat, because an exiting process may
            // close its listener last.
            for pause in [TICK, 2 * TICK, 4 * TICK] {
                self.check_port(peer, remote, pause);
            }
        }
        self.paths.closed(&peer, id);
        let was_tcp = self.connections.remote(&peer, id).is_some_and(is_tcp);
        let was_last = self.connections.remove(&peer, id);
        if !was_last {
            self.direct_streams(&peer);
            let last_tcp_broke = is_broken && was_tcp && !self.connections.has_tcp(&peer);
            if last_tcp_broke {
                // Consume earlier frames first, so that the next tick does not take them as a sign of life.
                self.take_heard(peer);
                // TCP reports a dead process at once, but the remaining QUIC connection does not.
                self.feed_detector(liveness::Input::Doubted(peer));
            }
            return;
        }
        lock(&self.endpoint.identified).disconnected(&peer, self.members.contains(&peer), Instant::now());
        self.cut_link(&peer);
        self.unlink(peer);
        self.feed_detector(liveness::Input::ConnectionLost(peer));
        self.urgent = true;
    }

    fn on_ping(&mut self, event: &ping::Event) {
        let peer = event.peer;
        let sample = match &event.result {
            Ok(sample) => *sample,
            Err(ping::Failure::Unsupported) => return,
            Err(_) => {
                self.swarm.close_connection(event.connection);
                return;
            }
        };
        self.on_answered(peer, event.connection);
        self.on_round_trip(peer, sample);
    }

    /// Handles a connection's answer to a ping or a probe.
    fn on_answered(&mut self, peer: PeerId, id: ConnectionId) {
        for spare in self.connections.answered(&peer, id, Instant::now()) {
            self.swarm.close_connection(spare);
        }
        self.direct_streams(&peer);
        self.paths.answered(&peer, id, Instant::now());
    }

    /// Sends new streams to the peer's preferred connections.
    fn direct_streams(&self, peer: &PeerId) {
        self.endpoint.streams.prefer(peer, &self.connections.preferred(peer));
    }

    fn on_identified(&mut self, peer: PeerId, id: ConnectionId, info: &identify::Info) {
        let Some(remote) = self.connections.remote(&peer, id) else { return };
        let protocols = info.protocols.iter().map(AsRef::<str>::as_ref);
        lock(&self.endpoint.identified).received(peer, &info.agent_version, protocols, Instant::now());
        self.urgent |= self.members.contains(&peer);
        // A relayed connection's remote address is that of the relay.
        let remote = if is_relayed(remote) { &Multiaddr::empty() } else { remote };
        if self.book.identified(peer, &info.listen_addrs, remote) {
            self.feed_detector(liveness::Input::AddressLearned(peer));
        }
        for lost in self.book.retract(peer, &info.listen_addrs) {
            self.on_moved(peer, &lost);
        }
        self.on_seen(peer, id, info);
    }
}
