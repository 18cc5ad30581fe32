//! Executes the NAT traversal steps chosen by [`Paths`](super::Paths).

use std::io;
use std::time::Instant;

use libp2p::core::transport::ListenerId;
use libp2p::swarm::ConnectionId;
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::{Multiaddr, PeerId, identify};

use super::Driver;
use crate::driver::dials::{self, DialPurpose};
use crate::driver::paths::{Seen, Step};
use crate::membership::addresses::{is_of_one_link, is_tcp};
use crate::membership::liveness;
use crate::transport::traversal::{is_relayed, relay_of, relays};

impl Driver {
    /// Handles a new listen address or a renewed relay reservation.
    pub(super) fn listens_on(&mut self, address: Multiaddr) {
        // A relay that is itself relayed also reports two-hop addresses, which are unusable.
        if relays(&address) > 1 || self.endpoint.listening.borrow().contains(&address) {
            return;
        }
        if is_relayed(&address) {
            tracing::info!(%address, "this node is reachable through a relay");
        } else {
            self.paths.add_own(&address);
            if self.book.add_own(&address) && !is_of_one_link(&address) {
                // The new interface may reach members that are currently unreachable.
                for peer in self.neighbours.clone() {
                    self.feed_detector(liveness::Input::AddressLearned(peer));
                }
            }
        }
        self.endpoint.listening.send_modify(|listening| listening.push(address));
    }

    pub(super) fn on_expired(&mut self, addresses: &[Multiaddr]) {
        for address in addresses {
            self.swarm.remove_external_address(address);
            if !is_relayed(address) && !is_of_one_link(address) {
                self.book.remove_own(address);
                for peer in self.members.clone() {
                    self.on_moved(peer, address);
                }
            }
            self.paths.remove_own(address);
        }
        self.endpoint.listening.send_if_modified(|listening| {
            let before = listening.len();
            listening.retain(|known| !addresses.contains(known));
            listening.len() < before
        });
    }

    pub(super) fn on_listener_closed(
        &mut self,
        listener: ListenerId,
        addresses: &[Multiaddr],
        reason: Result<(), io::Error>,
    ) {
        if self.paths.released(listener) {
            tracing::debug!(?reason, "a relay reservation ended");
        } else {
            tracing::warn!(?addresses, ?reason, "a listener closed");
        }
        self.on_expired(addresses);
    }

    /// Enables relaying, now that this node is known to be reachable at `address`.
    pub(super) fn on_reached(&mut self, address: Multiaddr) {
        if self.relay {
            self.swarm.add_external_address(address);
            self.swarm.behaviour_mut().traversal.begin_to_relay();
        }
    }

    /// Handles the address at which a peer observes this node.
    pub(super) fn on_seen(&mut self, peer: PeerId, id: ConnectionId, info: &identify::Info) {
        if self.members.contains(&peer) {
            self.swarm.behaviour_mut().identify.observed_at(&info.observed_addr);
        }
        match self.paths.identified(peer, id, &info.observed_addr, &info.listen_addrs) {
            Seen::Reached(address) => self.on_reached(address),
            Seen::Mapped(address) => self.swarm.behaviour_mut().traversal.set_mapping(&address),
            Seen::Nothing => {}
        }
    }

    pub(super) fn run_path_steps(&mut self, now: Instant) {
        for step in self.paths.steps(&self.members, &self.neighbours, now) {
            match step {
                Step::Reserve { relay, listen } => match self.swarm.listen_on(listen) {
                    Ok(reservation) => self.paths.reserving(relay, reservation),
                    Err(error) => tracing::debug!(%relay, %error, "cannot request a relay reservation"),
                },
                Step::DiscoverMapping(relay) => {
                    let mut addresses = self.book.of(&relay);
                    // A TCP connection does not reliably show the listen port's mapping.
                    addresses.retain(|address| !is_tcp(address));
                    self.dial_path(relay, addresses, dials::from_own_port);
                }
                Step::DialRelayed { peer, through } => {
                    tracing::debug!(%peer, relay = ?through.first().and_then(relay_of), "dialling a member through a relay");
                    if self.connections.has(&peer) {
                        // The failure detector does not redial while the relayed connection works.
                        self.dial_path(peer, self.book.of(&peer), dials::to_peer);
                    }
                    self.dial_path(peer, through, dials::to_peer);
                }
                Step::DialBack { peer, attempt } => {
                    self.dial_path(peer, self.book.to_dial(&peer, attempt), dials::to_peer)
                }
                Step::Release(reservation) => {
                    self.swarm.remove_listener(reservation);
                }
                Step::Close(connection) => {
                    self.swarm.close_connection(connection);
                    self.urgent = true;
                }
            }
        }
    }

    fn dial_path(
        &mut self,
        peer: PeerId,
        addresses: Vec<Multiaddr>,
        dial_options: fn(PeerId, Vec<Multiaddr>) -> DialOpts,
    ) {
        let options = dial_options(peer, addresses);
        let connection = options.connection_id();
        match self.swarm.dial(options) {
            Ok(()) => self.dials.began(connection, DialPurpose::Path(peer)),
            Err(error) => tracing::debug!(%peer, %error, "cannot dial a member"),
        }
    }
}
