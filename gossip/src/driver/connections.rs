//! Tracks each peer's connections and finds the stale ones, without I/O.
//!
//! A listed peer has at least one connection, and at most [`CONNECTIONS_PER_PEER_MAX`] that are not being closed. The
//! table does not know which peers are members.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use libp2p::multiaddr::Protocol;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId};

use crate::membership::addresses::{is_tcp, split_peer};
use crate::transport::traversal::is_relayed;

/// Twice the normal maximum of one connection per direction plus a replacement for each. Members bypass the swarm's
/// limits, so this is their only bound.
const CONNECTIONS_PER_PEER_MAX: usize = 8;

/// Time a probed QUIC connection may stay silent after another connection to the same peer has answered.
const STALE_AFTER_QUIC: Duration = Duration::from_secs(2);
/// The same for TCP, where a probe queues behind the send buffer: 4 MB take 8 s at 4 Mbit/s.
const STALE_AFTER_TCP: Duration = Duration::from_secs(10);
/// The same after either end has lost its address.
const STALE_AFTER_MOVE: Duration = Duration::from_millis(500);
/// Silence after which a connection has missed a ping.
const PING_OVERDUE: Duration = Duration::from_secs(16);
/// Time after which an unanswered probe may be repeated.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after an answer during which a connection is not probed again.
const PROBE_COOLDOWN: Duration = Duration::from_secs(1);

struct Connection {
    id: ConnectionId,
    remote: Multiaddr,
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
}

impl Connection {
    fn has_pending_probe(&self, now: Instant) -> bool {
        self.probed.is_some_and(|at| now.saturating_duration_since(at) < PROBE_TIMEOUT)
    }
}

#[derive(Default)]
pub(super) struct Connections(HashMap<PeerId, Vec<Connection>>);

impl Connections {
    /// Adds a connection. If the peer now has too many, returns the one to close: the longest silent, which may be left
    /// over from a restarted process.
    pub fn add(&mut self, peer: PeerId, id: ConnectionId, remote: Multiaddr, now: Instant) -> Option<ConnectionId> {
        let connections = self.0.entry(peer).or_default();
        connections.push(Connection {
            id,
            remote,
            last_answer: now,
            closing: false,
            probed: None,
            other_answered: None,
            moved: false,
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
    pub fn due(&self, now: Instant) -> Vec<PeerId> {
        let is_due = |connection: &Connection| now >= connection.last_answer + PING_OVERDUE;
        self.0.iter().filter(|(_, all)| all.len() > 1 && all.iter().any(is_due)).map(|(peer, _)| *peer).collect()
    }

    /// Records that one end of the `affected` connections lost its address. Returns the connections to probe: all of
    /// the peer's, even those that answered recently.
    pub fn moved(&mut self, peer: &PeerId, affected: &[ConnectionId], now: Instant) -> Vec<ConnectionId> {
        let start_probe = |connection: &mut Connection| {
            connection.probed = Some(now);
            connection.moved |= affected.contains(&connection.id);
            connection.id
        };
        self.0.get_mut(peer).into_iter().flatten().map(start_probe).collect()
    }

    /// Returns the peer's connections that have neither a recent answer nor an outstanding probe, and marks them as
    /// probed.
    pub fn start_probes(&mut self, peer: &PeerId, now: Instant) -> Vec<ConnectionId> {
        let mut to_probe = Vec::new();
        for connection in self.0.get_mut(peer).into_iter().flatten() {
            if !connection.has_pending_probe(now)
                && now.saturating_duration_since(connection.last_answer) >= PROBE_COOLDOWN
            {
                connection.probed = Some(now);
                to_probe.push(connection.id);
            }
        }
        to_probe
    }

    /// Records an answer to a probe or ping.
    pub fn answered(&mut self, peer: &PeerId, id: ConnectionId, now: Instant) {
        for connection in self.0.get_mut(peer).into_iter().flatten() {
            if connection.id == id {
                connection.last_answer = now;
                connection.probed = None;
                connection.other_answered = None;
                connection.moved = false;
            } else if connection.has_pending_probe(now) {
                connection.other_answered.get_or_insert(now);
            }
        }
    }

    pub fn has_tcp(&self, peer: &PeerId) -> bool {
        self.0.get(peer).into_iter().flatten().any(|connection| is_tcp(&connection.remote))
    }

    /// Number of direct TCP connections to the peer. These break at once if its process exits.
    pub fn direct_tcp(&self, peer: &PeerId) -> usize {
        self.0.get(peer).into_iter().flatten().filter(|it| is_tcp(&it.remote) && !is_relayed(&it.remote)).count()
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

    pub fn remote(&self, peer: &PeerId, id: ConnectionId) -> Option<&Multiaddr> {
        self.0.get(peer)?.iter().find(|connection| connection.id == id).map(|connection| &connection.remote)
    }

    /// The remote address of the peer's newest connection.
    pub fn latest(&self, peer: &PeerId) -> Option<&Multiaddr> {
        self.0.get(peer)?.last().map(|connection| &connection.remote)
    }

    /// Whether any connection has this remote address.
    pub fn leads_to(&self, address: &Multiaddr) -> bool {
        self.0.values().flatten().any(|connection| split_peer(&connection.remote).0 == *address)
    }

    /// Connections to close because they are silent while another one to the same peer answers. They are left over from
    /// an address change, or from a restart that the transport did not notice.
    pub fn stale(&self, now: Instant) -> Vec<ConnectionId> {
        let is_stale = |connection: &&Connection| {
            let stale_after = if connection.moved {
                STALE_AFTER_MOVE
            } else if connection.remote.iter().any(|part| part == Protocol::QuicV1) {
                STALE_AFTER_QUIC
            } else {
                STALE_AFTER_TCP
            };
            connection.other_answered.is_some_and(|since| now.saturating_duration_since(since) >= stale_after)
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

    #[test]
    fn a_peer_is_listed_from_its_first_connection_to_its_last() {
        let (peer, now) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        assert!(!table.remove(&peer, id(1)), "it was never listed");
        assert_eq!(table.add(peer, id(1), remote(), now), None);
        assert_eq!(table.add(peer, id(2), remote(), now), None);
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
            assert_eq!(table.add(peer, id(number), remote(), start + SECOND * number as u32), None);
        }
        table.answered(&peer, id(0), start + 60 * SECOND);
        assert_eq!(table.add(peer, id(100), remote(), start + 61 * SECOND), Some(id(1)));
        assert_eq!(table.add(peer, id(101), remote(), start + 62 * SECOND), Some(id(2)), "the first is still closing");
        table.remove(&peer, id(1));
        assert_eq!(
            table.add(peer, id(102), remote(), start + 63 * SECOND),
            Some(id(3)),
            "the table is over its limit again"
        );
    }

    #[test]
    fn silent_connection_is_stale_once_another_answers() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        table.add(peer, id(1), remote_quic(), start);
        assert!(table.start_probes(&peer, start).is_empty() && table.due(start + PING_OVERDUE).is_empty());
        // The peer's address has changed.
        let moved = start + 10 * SECOND;
        table.add(peer, id(2), remote(), moved);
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
        (1..=2).for_each(|number| assert_eq!(table.add(peer, id(number), remote(), start), None));
        assert_eq!(table.start_probes(&peer, start + SECOND), [id(1), id(2)]);
        table.answered(&peer, id(2), start + SECOND);
        assert_eq!(table.stale(start + 10 * SECOND), []);
        assert_eq!(table.stale(start + 11 * SECOND), [id(1)]);
    }

    #[test]
    fn unanswered_probe_is_repeated() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        (1..=2).for_each(|number| assert_eq!(table.add(peer, id(number), remote(), start), None));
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
        (1..=3).for_each(|number| assert_eq!(table.add(peer, id(number), remote(), start), None));
        assert_eq!(table.moved(&peer, &[id(1)], start), [id(1), id(2), id(3)]);
        assert_eq!(table.stale(start + SECOND), []);
        table.answered(&peer, id(2), start + SECOND);
        assert_eq!(table.stale(start + SECOND + STALE_AFTER_MOVE), [id(1)], "the third may carry a transfer");
    }

    #[test]
    fn connections_that_answer_pings_are_not_probed() {
        let (peer, start) = (PeerId::random(), Instant::now());
        let mut table = Connections::default();
        (1..=2).for_each(|number| assert_eq!(table.add(peer, id(number), remote(), start), None));
        for now in [15, 30, 45].map(|seconds| start + seconds * SECOND) {
            assert_eq!(table.due(now), []);
            (1..=2).for_each(|number| table.answered(&peer, id(number), now));
        }
        assert_eq!(table.due(start + 45 * SECOND + PING_OVERDUE), [peer]);
    }
}
