//! Executes dials and reports their results.
//!
//! The failure detector decides when to dial members. Bootstrap addresses are dialled while a neighbour is
//! disconnected.

use std::time::{Duration, Instant};

use libp2p::swarm::{self, ConnectionId};
use libp2p::{Multiaddr, PeerId};
use rand::seq::IteratorRandom;
use tokio::sync::oneshot;

use super::Driver;
use crate::driver::dials::{self, DialPurpose};
use crate::driver::neighbours::Event;
use crate::error::DialError;
use crate::membership::liveness::{self, Liveness};
use crate::membership::state;
use crate::transport::port_check::is_closed;
use crate::transport::swarm::{is_refusal, nobody_listens};
use crate::transport::traversal::is_relayed;

/// Redial interval for bootstrap addresses.
const SEED_PERIOD: Duration = Duration::from_secs(10);

/// Interval between dials that measure the RTT to an unmonitored member.
const RTT_DIAL_PERIOD: Duration = Duration::from_secs(30);

impl Driver {
    /// Connects to a member that a caller is waiting for, or probes its existing connections.
    pub(super) fn reach(&mut self, peer: PeerId) {
        self.feed_state(state::Input::Used(peer));
        self.probe_connections(peer);
    }

    /// Probes the peer's connections to find dead ones.
    pub(super) fn probe_connections(&mut self, peer: PeerId) {
        for connection in self.connections.start_probes(&peer, Instant::now()) {
            self.swarm.behaviour_mut().probe.ask(peer, connection);
        }
    }

    /// Probes the peer's connections after either end has lost an address. The OS would take minutes to notice that
    /// they are dead.
    pub(super) fn on_moved(&mut self, peer: PeerId, lost: &Multiaddr) {
        self.unsettle();
        for connection in self.connections.moved(&peer, &self.paths.ending_at(&peer, lost), Instant::now()) {
            self.swarm.behaviour_mut().probe.ask(peer, connection);
        }
    }

    /// After `pause`, probes a neighbour's TCP port at the IP of `remote`, and reports a refusal to the failure
    /// detector.
    pub(super) fn check_port(&self, peer: PeerId, remote: &Multiaddr, pause: Duration) {
        if !self.neighbours.contains(&peer) || is_relayed(remote) || self.paths.is_relay_only(&peer) {
            return;
        }
        let Some(port) = self.book.open_port(&peer, remote) else { return };
        let events = self.events.clone();
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            if is_closed(port).await {
                let _ = events.send(Event::Refused { peer }).await; // the driver may be shutting down
            }
        });
    }

    /// Briefly connects to a random unmonitored member whose RTT is unknown, because expert placement depends on RTTs.
    pub(super) fn dial_for_rtt(&mut self, now: Instant) {
        if now < self.rtt_dial_at {
            return;
        }
        self.rtt_dial_at = now + RTT_DIAL_PERIOD;
        let is_unmeasured = |peer: &&PeerId| {
            let is_known = self.neighbours.contains(peer) || self.rtt.contains_key(peer);
            !is_known && self.state.liveness(peer) == Liveness::Up
        };
        if let Some(peer) = self.members.iter().filter(is_unmeasured).choose(&mut self.rng).copied() {
            self.dial_member(peer, 0);
        }
    }

    /// Returns an input for the failure detector if the dial fails immediately.
    pub(super) fn dial_member(&mut self, peer: PeerId, attempt: u32) -> Option<liveness::Input> {
        let options = dials::to_peer(peer, self.book.to_dial(&peer, attempt));
        let connection = options.connection_id();
        match self.swarm.dial(options) {
            Ok(()) => {
                self.dials.began(connection, DialPurpose::Member(peer));
                None
            }
            Err(error) => {
                tracing::debug!(%peer, %error, "cannot dial a member");
                Some(liveness::Input::DialFailed { peer, refused: false })
            }
        }
    }

    pub(super) fn dial_requested(
        &mut self,
        addresses: &[Multiaddr],
        peer: Option<PeerId>,
        reply: oneshot::Sender<Result<PeerId, DialError>>,
    ) {
        let (named, unnamed) = dials::by_peer(addresses, peer);
        if let Some(connected) = named.keys().find(|peer| self.connections.has(peer)) {
            let _ = reply.send(Ok(*connected)); // the caller may have gone
            return;
        }
        let request = self.dials.request(reply);
        let to_addresses = unnamed.into_iter().map(dials::to_address);
        let to_peers = named.into_iter().map(|(peer, addresses)| dials::to_peer(peer, addresses));
        for options in to_addresses.chain(to_peers) {
            let connection = options.connection_id();
            match self.swarm.dial(options) {
                Ok(()) => self.dials.began(connection, DialPurpose::Requested(request)),
                Err(error) => self.dials.refuse(request, error.to_string()),
            }
        }
        self.dials.settle(request);
    }

    pub(super) fn on_dial_failed(&mut self, connection: ConnectionId, error: &swarm::DialError) {
        match self.dials.failed(connection, error, nobody_listens(error)) {
            Some(DialPurpose::Member(peer)) => {
                let mut refused = is_refusal(error) && !self.paths.is_relay_only(&peer);
                tracing::debug!(%peer, %error, refused, "cannot reach a member");
                if let swarm::DialError::WrongPeerId { address, .. } | swarm::DialError::LocalPeerId { address } = error
                {
                    // A dial ends at the first address that answers, so one wrong address would mask the right ones.
                    self.book.forget(&peer, address);
                    // It counts as a refusal only if no other address is left to try.
                    refused = self.book.of(&peer).is_empty() && !self.paths.is_relay_only(&peer);
                }
                self.feed_detector(liveness::Input::DialFailed { peer, refused });
            }
            Some(DialPurpose::Path(peer)) => tracing::debug!(%peer, %error, "cannot open another path to a member"),
            Some(DialPurpose::Seed) => tracing::debug!(%error, "no peer at a configured address"),
            Some(DialPurpose::Requested(_)) | None => {}
        }
    }

    /// Dials the bootstrap addresses that have no peer id, while any neighbour is disconnected.
    pub(super) fn dial_seeds(&mut self, now: Instant) {
        let is_neighbour_missing = self.neighbours.iter().any(|peer| !self.connections.has(peer));
        if now < self.seeds_at || !is_neighbour_missing {
            return;
        }
        self.seeds_at = now + SEED_PERIOD;
        for seed in self.seeds.iter().filter(|seed| !self.connections.leads_to(seed)) {
            let options = dials::to_address(seed.clone());
            let connection = options.connection_id();
            match self.swarm.dial(options) {
                Ok(()) => self.dials.began(connection, DialPurpose::Seed),
                Err(error) => tracing::debug!(%seed, %error, "cannot dial a configured address"),
            }
        }
    }
}
