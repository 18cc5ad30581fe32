//! Tracks each peer's connections, chooses those that take new streams, and finds the stale and spare ones, without I/O.
//!
//! A pair needs one direct connection for each direction and transport. A further one of the same [`Kind`] comes from a
//! redial, and is a *spare* until the older one turns out to be dead. Neither end opens streams on a spare, and its
//! dialer closes it as soon as the older one answers. Only the dialer does so, because the ends may disagree on which
//! is older.
//!
//! A listed peer has at least one connection, and at most [`CONNECTIONS_PER_PEER_MAX`] that are not being closed. The
//! table does not know which peers are members.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use libp2p::core::ConnectedPoint;
use libp2p::core::transport::PortUse;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId};

use crate::membership::addresses::{is_tcp, split_peer};
use crate::transport::traversal::is_relayed;

/// One connection of each [`Kind`], and a spare for each. Members bypass the swarm's limits, so this is the only bound
/// on a peer that does not close its spares.
const CONNECTIONS_PER_PEER_MAX: usize = 8;

/// Time a probed QUIC connection may stay silent after another connection to the same peer has answered.
const STALE_AFTER_QUIC: Duration = Duration::from_secs(2);
/// The same for TCP, where a probe queues behind the send buffer: 4 MB take 8 s at 4 Mbit/s.
const STALE_AFTER_TCP: Duration = Duration::from_secs(10);
/// The same after either end has lost its address.
const STALE_AFTER_MOVE: Duration = Duration::from_millis(500);
/// A spare that has replaced a silent connection for this long may carry streams, so it is not closed under them.
const SPARE_KEPT_AFTER: Duration = Duration::from_millis(500);
/// Silence after which a connection has missed a ping.
const PING_OVERDUE: Duration = Duration::from_secs(16);
/// Time after which an unanswered probe may be repeated.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after an answer during which a connection is not probed again.
const PROBE_COOLDOWN: Duration = Duration::from_secs(1);

/// Direct connections of one kind can replace each other.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Kind {
    is_dialer: bool,
    is_tcp: bool,
}

impl Kind {
    /// `None` for the connections of NAT traversal, which [`paths`](super::paths) opens and closes.
    fn of(end: &ConnectedPoint) -> Option<Kind> {
        let is_traversal = end.is_relayed() || matches!(end, ConnectedPoint::Dialer { port_use: PortUse::Reuse, .. });
        (!is_traversal).then(|| Kind { is_dialer: end.is_dialer(), is_tcp: is_tcp(end.get_remote_address()) })
    }
}

struct Connection {
    id: ConnectionId,
    remote: Multiaddr,
    kind: Option<Kind>,
    /// Time of the last answer, or of establishment.
    last_answer: Instant,
    /// The driver has been told to close it.
    closing: bool,
    /// Send time of the outstanding probe.
    probed: Option<Instant>,
    /// When another connection to the peer first answered while the probe was outstanding.
    other_answered: Option<Instant>,
    /// One end has lost its address since the last answer.
    moved: bool,
    /// It is a spare that has taken over for [`SPARE_KEPT_AFTER`].
    is_kept: bool,
}

impl Connection {
    fn has_pending_probe(&self, now: Instant) -> bool {
        self.probed.is_some_and(|at| now.saturating_duration_since(at) < PROBE_TIMEOUT)
    }

    /// Whether this connection can replace `older`.
    fn duplicates(&self, older: &Connection) -> bool {
        self.kind.is_some() && self.kind == older.kind && !self.closing && !older.closing
    }

    /// Whether this node has dialled this connection to replace `older`.
    fn is_redial_of(&self, older: &Connection) -> bool {
        self.duplicates(older) && self.kind.is_some_and(|kind| kind.is_dialer)
    }
}

/// Each peer's connections, oldest first.
#[derive(Default)]
pub struct Connections(HashMap<PeerId, Vec<Connection>>);

impl Connections {
    /// Adds a connection. If the peer now has too many, returns the one to close: the longest silent, which may be left
    /// over from a restarted process.
    pub fn add(&mut self, peer: PeerId, id: ConnectionId, end: &ConnectedPoint, now: Instant) -> Option<ConnectionId> {
        let connections = self.0.entry(peer).or_default();
        connections.push(Connection {
            id,
            remote: end.get_remote_address().clone(),
            kind: Kind::of(end),
            last_answer: now,
            closing: false,
            probed: None,
            other_answered: None,
            moved: false,
            is_kept: false,
        });
        let mut open: Vec<_> = connections.iter_mut().filter(|connection| !connection.closing).collect();
        if open.len() <= CONNECTIONS_PER_PEER_MAX {
            return None;
        }
        let silent = open.iter_mut().min_by_key(|connection| connection.last_answer)?;
        silent.closing = true;
        Some(silent.id)
    }

    /// Removes a connection. Returns whether it was the last one of a listed peer.
    pub fn remove(&mut self, peer: &PeerId, id: ConnectionId) -> bool {
        let Some(connections) = self.0.get_mut(peer) else {
            return false;
        };
        connections.retain(|connection| connection.id != id);
        let was_last = connections.is_empty();
        if was_last {
            self.0.remove(peer);
        }
        was_last
    }

    /// Peers with several connections, one of which is due for a probe. Traffic on one connection says nothing about
    /// the others.
    pub(crate) fn due(&self, now: Instant) -> Vec<PeerId> {
        let is_due = |connection: &Connection| now >= connection.last_answer + PING_OVERDUE;
        self.0.iter().filter(|(_, all)| all.len() > 1 && all.iter().any(is_due)).map(|(peer, _)| *peer).collect()
    }

    /// Records that one end of the `affected` connections lost its address. Returns the connections to probe: all of
    /// the peer's, even those that answered recently.
    pub(crate) fn moved(&mut self, peer: &PeerId, affected: &[ConnectionId], now: Instant) -> Vec<ConnectionId> {
        let start_probe = |connection: &mut Connection| {
            connection.probed = Some(now);
            connection.moved |= affected.contains(&connection.id);
            connection.id
        };
        self.0.get_mut(peer).into_iter().flatten().map(start_probe).collect()
    }

    /// Returns the peer's connections that have neither a recent answer nor an outstanding probe, and marks them as
    /// probed. An answer from before a redial is not recent.
    pub fn start_probes(&mut self, peer: &PeerId, now: Instant) -> Vec<ConnectionId> {
        let mut to_probe = Vec::new();
        let mut rest = self.0.get_mut(peer).map_or(&mut [][..], Vec::as_mut_slice);
        while let Some((connection, newer)) = rest.split_first_mut() {
            let has_answered = now.saturating_duration_since(connection.last_answer) < PROBE_COOLDOWN;
            let is_redialled = newer.iter().any(|other| other.is_redial_of(connection));
            if !connection.has_pending_probe(now) && (is_redialled || !has_answered) {
                connection.probed = Some(now);
                to_probe.push(connection.id);
            }
            rest = newer;
        }
        to_probe
    }

    /// Records an answer to a probe or ping. Returns the spares to close, which this answer shows to be unnecessary.
    pub fn answered(&mut self, peer: &PeerId, id: ConnectionId, now: Instant) -> Vec<ConnectionId> {
        let Some(connections) = self.0.get_mut(peer) else { return Vec::new() };
        let Some(index) = connections.iter().position(|connection| connection.id == id) else { return Vec::new() };
        let was_replaced = connections[index].other_answered.is_some_and(|since| now >= since + SPARE_KEPT_AFTER);
        for connection in connections.iter_mut() {
            if connection.id == id {
                connection.last_answer = now;
                connection.probed = None;
                connection.other_answered = None;
                connection.moved = false;
            } else if connection.has_pending_probe(now) {
                connection.other_answered.get_or_insert(now);
            }
        }
        let (older, newer) = connections.split_at_mut(index + 1);
        let mut spares = Vec::new();
        for spare in newer.iter_mut().filter(|other| other.is_redial_of(&older[index])) {
            spare.is_kept |= was_replaced;
            if !spare.is_kept {
                spare.closing = true;
                spares.push(spare.id);
            }
        }
        spares
    }

    /// The peer's connections that should take new streams. One that lags behind another's answer takes none, and
    /// spares do only if all others lag.
    pub(crate) fn preferred(&self, peer: &PeerId) -> Vec<ConnectionId> {
        let connections = self.0.get(peer).map_or(&[][..], Vec::as_slice);
        let mut regular = Vec::new();
        let mut spares = Vec::new();
        for (index, connection) in connections.iter().enumerate() {
            if connection.closing || connection.other_answered.is_some() {
                continue;
            }
            let is_spare = connections[..index].iter().any(|older| connection.duplicates(older));
            let group = if is_spare { &mut spares } else { &mut regular };
            group.push(connection.id);
        }
        if regular.is_empty() { spares } else { regular }
    }

    /// Whether the peer is connected, and every connection has an unanswered probe.
    pub(crate) fn is_silent(&self, peer: &PeerId, now: Instant) -> bool {
        self.0.get(peer).is_some_and(|all| all.iter().all(|connection| connection.has_pending_probe(now)))
    }

    pub(crate) fn has_tcp(&self, peer: &PeerId) -> bool {
        self.0.get(peer).into_iter().flatten().any(|connection| is_tcp(&connection.remote))
    }

    /// Whether the peer has a direct TCP connection, which breaks at once if its process exits.
    pub(crate) fn has_direct_tcp(&self, peer: &PeerId) -> bool {
        self.0.get(peer).into_iter().flatten().any(|it| is_tcp(&it.remote) && !is_relayed(&it.remote))
    }

    pub fn has(&self, peer: &PeerId) -> bool {
        self.0.contains_key(peer)
    }

    pub fn peers(&self) -> impl Iterator<Item = &PeerId> {
        self.0.keys()
    }

    pub fn all(&self) -> impl Iterator<Item = (PeerId, ConnectionId)> {
        self.0.iter().flat_map(|(peer, all)| all.iter().map(|connection| (*peer, connection.id)))
    }

    pub(crate) fn remote(&self, peer: &PeerId, id: ConnectionId) -> Option<&Multiaddr> {
        self.0.get(peer)?.iter().find(|connection| connection.id == id).map(|connection| &connection.remote)
    }

    /// The remote address of the peer's newest connection.
    pub(crate) fn latest(&self, peer: &PeerId) -> Option<&Multiaddr> {
        self.0.get(peer)?.last().map(|connection| &connection.remote)
    }

    /// Whether any connection has this remote address.
    pub(crate) fn leads_to(&self, address: &Multiaddr) -> bool {
        self.0.values().flatten().any(|connection| split_peer(&connection.remote).0 == *address)
    }

    /// Connections to close because they are silent while another one to the same peer answers. They are left over from
    /// an address change, or from a restart that the transport did not notice.
    pub fn stale(&self, now: Instant) -> Vec<ConnectionId> {
        let is_stale = |connection: &&Connection| {
            let Some(since) = connection.other_answered else { return false };
            let stale_after = if connection.moved {
                STALE_AFTER_MOVE
            } else if connection.remote.iter().any(|part| part == Protocol::QuicV1) {
                STALE_AFTER_QUIC
            } else {
                STALE_AFTER_TCP
            };
            now.saturating_duration_since(since) >= stale_after
        };
        self.0.values().flatten().filter(is_stale).map(|connection| connection.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn id(number: usize) -> ConnectionId {
        ConnectionId::new_unchecked(number)
    }

    fn remote() -> Multiaddr {
        "/ip4/10.0.0.1/tcp/1".parse().expect("a multiaddress")
    }

    fn remote_quic() -> Multiaddr {
        "/ip4/10.0.0.1/udp/1/quic-v1".parse().expect("a multiaddress")
    }

    fn inbound(send_back_addr: Multiaddr) -> ConnectedPoint {
        ConnectedPoint::Listener { local_addr: Multiaddr::empty(), send_back_addr }
    }

    fn outbound(address: Multiaddr, port_use: PortUse) -> ConnectedPoint {
        ConnectedPoint::Dialer { address, role_override: libp2p::core::Endpoint::Dialer, port_use }
    }

    /// A peer whose connections have the ids 0, 1 and so on.
    fn connected(ends: &[ConnectedPoint], now: Instant) -> (Connections, PeerId) {
        let peer = PeerId::random();
        let mut table = Connections::default();
        for (number, end) in ends.iter().enumerate() {
            table.add(peer, id(number), end, now);
        }
        (table, peer)
    }

    #[test]
    fn only_its_dialer_closes_a_spare_and_only_when_the_older_connection_answers() {
        let now = Instant::now();
        let dialled = outbound(remote(), PortUse::New);
        let (mut table, peer) = connected(&[dialled.clone(), inbound(remote()), inbound(remote()), dialled], now);
        assert_eq!(table.preferred(&peer), [id(0), id(1)]);
        assert_eq!(table.start_probes(&peer, now), [id(0)], "its answer is older than the redial");
        for number in 1..=3 {
            assert_eq!(table.answered(&peer, id(number), now), []);
        }
        assert_eq!(table.answered(&peer, id(0), now), [id(3)]);
        assert_eq!(table.answered(&peer, id(0), now), [], "it is closing already");
    }

    #[test]
    fn a_spare_that_has_taken_streams_outlasts_the_return_of_the_older_connection() {
        let start = Instant::now();
        let dialled = outbound(remote(), PortUse::New);
        let (mut table, peer) = connected(&[dialled.clone(), dialled], start);
        table.start_probes(&peer, start);
        table.answered(&peer, id(1), start);
        assert_eq!(table.preferred(&peer), [id(1)]);
        for seconds in [3, 20] {
            assert_eq!(table.answered(&peer, id(0), start + seconds * SECOND), []);
        }
        assert_eq!(table.preferred(&peer), [id(0)]);
    }

    #[test]
    fn other_transports_and_nat_traversal_make_no_spares() {
        let now = Instant::now();
        let circuit: Multiaddr = format!("{}/p2p/{}/p2p-circuit", remote(), PeerId::random()).parse().expect("valid");
        let ends = [
            outbound(remote(), PortUse::New),
            outbound(remote_quic(), PortUse::New),
            outbound(remote_quic(), PortUse::Reuse),
            outbound(circuit.clone(), PortUse::New),
            outbound(circuit, PortUse::New),
        ];
        let (mut table, peer) = connected(&ends, now);
        for number in 0..ends.len() {
            assert_eq!(table.answered(&peer, id(number), now), []);
        }
        assert_eq!(table.preferred(&peer).len(), ends.len());
    }

    #[test]
    fn a_spare_takes_over_when_the_older_connections_are_dead() {
        let start = Instant::now();
        let dialled = outbound(remote(), PortUse::New);
        let (mut table, peer) = connected(&[dialled.clone(), inbound(remote())], start);
        let later = start + 2 * SECOND;
        assert!(!table.is_silent(&peer, later));
        table.start_probes(&peer, later);
        assert!(table.is_silent(&peer, later));
        table.add(peer, id(2), &dialled, later);
        assert_eq!(table.answered(&peer, id(2), later), []);
        assert_eq!(table.preferred(&peer), [id(2)]);
        assert_eq!(table.stale(later + STALE_AFTER_TCP), [id(0), id(1)]);
    }

    #[test]
    fn a_peer_is_listed_from_its_first_connection_to_its_last() {
        let (peer, now) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        assert!(!table.remove(&peer, id(1)), "it was never listed");
        assert_eq!(table.add(peer, id(1), &inbound(remote()), now), None);
        assert_eq!(table.add(peer, id(2), &inbound(remote()), now), None);
        assert!(!table.remove(&peer, id(1)) && table.has(&peer));
        assert!(table.leads_to(&remote()) && table.remote(&peer, id(2)) == Some(&remote()));
        assert!(table.remove(&peer, id(2)) && !table.has(&peer));
        assert_eq!((table.peers().count(), table.leads_to(&remote())), (0, false));
    }

    #[test]
    fn longest_silent_connection_is_closed_at_the_limit() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        for number in 0..CONNECTIONS_PER_PEER_MAX {
            assert_eq!(table.add(peer, id(number), &inbound(remote()), start + SECOND * number as u32), None);
        }
        table.answered(&peer, id(0), start + 60 * SECOND);
        assert_eq!(table.add(peer, id(100), &inbound(remote()), start + 61 * SECOND), Some(id(1)));
        assert_eq!(
            table.add(peer, id(101), &inbound(remote()), start + 62 * SECOND),
            Some(id(2)),
            "the first is still closing"
        );
        table.remove(&peer, id(1));
        assert_eq!(
            table.add(peer, id(102), &inbound(remote()), start + 63 * SECOND),
            Some(id(3)),
            "the table is over its limit again"
        );
    }

    #[test]
    fn silent_connection_is_stale_once_another_answers() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        table.add(peer, id(1), &inbound(remote_quic()), start);
        assert!(table.start_probes(&peer, start).is_empty() && table.due(start + PING_OVERDUE).is_empty());
        // The peer's address has changed.
        let moved = start + 10 * SECOND;
        table.add(peer, id(2), &inbound(remote()), moved);
        assert_eq!((table.start_probes(&peer, moved), table.due(start + PING_OVERDUE)), (vec![id(1)], vec![peer]));
        assert_eq!(table.start_probes(&peer, moved + SECOND / 2), [], "a probe is outstanding");
        assert_eq!(table.stale(moved + 9 * SECOND), [], "none is stale while all are silent");
        table.answered(&peer, id(2), moved + 9 * SECOND);
        assert_eq!(table.stale(moved + 10 * SECOND), []);
        assert_eq!(table.stale(moved + 11 * SECOND), [id(1)]);
        table.answered(&peer, id(1), moved + 11 * SECOND);
        assert_eq!(table.stale(moved + 20 * SECOND), [], "it was only slow");
    }

    #[test]
    fn tcp_connection_gets_a_longer_probe_timeout() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        (1..=2).for_each(|number| assert_eq!(table.add(peer, id(number), &inbound(remote()), start), None));
        assert_eq!(table.start_probes(&peer, start + SECOND), [id(1), id(2)]);
        table.answered(&peer, id(2), start + SECOND);
        assert_eq!(table.stale(start + 10 * SECOND), []);
        assert_eq!(table.stale(start + 11 * SECOND), [id(1)]);
    }

    #[test]
    fn unanswered_probe_is_repeated() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        (1..=2).for_each(|number| assert_eq!(table.add(peer, id(number), &inbound(remote()), start), None));
        let stopped = start + SECOND;
        assert_eq!(table.start_probes(&peer, stopped).len(), 2);
        let resumed = stopped + PROBE_TIMEOUT;
        table.answered(&peer, id(2), resumed);
        assert_eq!(table.stale(resumed + STALE_AFTER_TCP), [], "the other connection's old probe no longer counts");
        assert_eq!(table.start_probes(&peer, resumed), [id(1)]);
    }

    #[test]
    fn address_change_shortens_the_timeout_of_affected_connections() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        (1..=3).for_each(|number| assert_eq!(table.add(peer, id(number), &inbound(remote()), start), None));
        assert_eq!(table.moved(&peer, &[id(1)], start), [id(1), id(2), id(3)]);
        assert_eq!(table.stale(start + SECOND), []);
        table.answered(&peer, id(2), start + SECOND);
        assert_eq!(table.stale(start + SECOND + STALE_AFTER_MOVE), [id(1)], "the third may carry a transfer");
    }

    #[test]
    fn connections_that_answer_pings_are_not_probed() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        (1..=2).for_each(|number| assert_eq!(table.add(peer, id(number), &inbound(remote()), start), None));
        for now in [15, 30, 45].map(|seconds| start + seconds * SECOND) {
            assert_eq!(table.due(now), []);
            (1..=2).for_each(|number| assert_eq!(table.answered(&peer, id(number), now), []));
        }
        assert_eq!(table.due(start + 45 * SECOND + PING_OVERDUE), [peer]);
    }
}
