//! Decides how to reach members across NATs and firewalls, without I/O.
//!
//! A node that cannot accept connections makes a reservation at a *relay*: a member that it has dialled directly.
//! Others connect through the relay, and the two ends then coordinate a hole punch: simultaneous dials open both NAT
//! mappings and give a direct connection.
//!
//! Invariants:
//! - A node reserves only at members that see it behind a NAT or have not connected to it, and releases the reservation
//!   once they reach it directly.
//! - A relayed connection is closed as soon as a direct connection to the same member has answered after the relayed
//!   one was established.
//! - No state is kept for disconnected non-members.
//!
//! Liveness and the members' direct addresses are tracked elsewhere.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use libp2p::core::ConnectedPoint;
use libp2p::core::transport::{ListenerId, PortUse};
use libp2p::multiaddr::Protocol;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId};

use crate::membership::addresses::{ip, is_global, is_tcp, rank_circuits, split_peer};
use crate::membership::view::Path;
use crate::transport::traversal::{relay_of, relays};

/// Number of reservations to hold; the second is a spare. Relays at private addresses may be useless to remote peers,
/// so they do not count towards the limit for public relays.
const RELAYS: usize = 2;
/// Maximum number of relayed addresses kept per member.
const CIRCUITS_MAX: usize = 8;
/// Time a node without a NAT waits for an inbound connection from a member before assuming a firewall. The member has
/// dialled three times by then.
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before dialling back a member that has connected to this node.
const DIAL_BACK_DELAY: Duration = Duration::from_secs(1);
/// Head start of a direct dial over a relayed one, if this node has the lower peer id.
const LOWER_ID_HEAD_START: Duration = Duration::from_millis(300);
/// Longer, so that the lower id dials first if both nodes are behind NATs.
const HIGHER_ID_HEAD_START: Duration = Duration::from_millis(1500);
const RESERVE_BACKOFF: Delays = Delays { first: Duration::from_millis(500), longest: Duration::from_secs(30) };
const DIAL_BACK_BACKOFF: Delays = Delays { first: Duration::from_secs(2), longest: Duration::from_secs(60) };
const RELAYED_DIAL_BACKOFF: Delays = Delays { first: Duration::from_secs(2), longest: Duration::from_secs(30) };
/// Backoff for upgrading a relayed path to a direct one. Each attempt forces in-flight calls to retry.
const UPGRADE_BACKOFF: Delays = Delays { first: Duration::from_secs(15), longest: Duration::from_secs(60 * 60) };
/// Two relayed connections established within this window count as a simultaneous dial. Both are kept, since the ends
/// could disagree on which to close.
const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(5);

/// An action for the driver.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Request a reservation by listening on the relay's circuit address.
    Reserve {
        relay: PeerId,
        listen: Multiaddr,
    },
    /// Release a reservation.
    Release(ListenerId),
    /// Dial a relay from the listen port, so that it observes the NAT's mapping for that port.
    DiscoverMapping(PeerId),
    /// Dial a member through relays. If the path is already relayed, this retries the hole punch.
    DialRelayed {
        peer: PeerId,
        through: Vec<Multiaddr>,
    },
    /// Dial a member back, which tells it whether it is reachable.
    DialBack {
        peer: PeerId,
        attempt: u32,
    },
    Close(ConnectionId),
}

/// The meaning of an address at which a peer observes this node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// The peer connected to this listen address.
    Reached(Multiaddr),
    /// The NAT maps this external address to the listen port.
    Mapped(Multiaddr),
    Nothing,
}

#[derive(Debug)]
struct Connection {
    id: ConnectionId,
    end: ConnectedPoint,
    since: Instant,
    /// Time of the last answer to a ping or probe.
    answered: Option<Instant>,
    /// This node's address as observed by the peer.
    seen: Option<Multiaddr>,
}

impl Connection {
    /// Whether this is a plain direct dial, which shows that the peer is reachable. Hole punches reuse the listen port
    /// and do not count.
    fn is_plain_dial(&self) -> bool {
        matches!(self.end, ConnectedPoint::Dialer { port_use: PortUse::New, .. }) && !self.end.is_relayed()
    }

    /// Whether the peer observes the NAT's mapping of the listen port. This is never certain for TCP.
    fn is_mapped(&self) -> bool {
        matches!(&self.end, ConnectedPoint::Dialer { port_use: PortUse::Reuse, address, .. } if !is_tcp(address))
            && !self.end.is_relayed()
    }
}

/// The bounds of an exponential backoff.
#[derive(Clone, Copy)]
struct Delays {
    first: Duration,
    longest: Duration,
}

/// Exponential backoff state.
#[derive(Debug, Clone, Copy)]
struct Backoff {
    next: Instant,
    attempts: u32,
}

impl Backoff {
    fn after(wait: Duration, now: Instant) -> Backoff {
        Backoff { next: now + wait, attempts: 0 }
    }

    /// Returns whether an attempt is due, and if so counts it and schedules the next.
    fn take(&mut self, delays: Delays, now: Instant) -> bool {
        let is_due = self.next <= now;
        if is_due {
            self.next = now + delays.first.saturating_mul(1 << self.attempts.min(16)).min(delays.longest);
            self.attempts += 1;
        }
        is_due
    }
}

#[derive(Debug)]
pub struct Paths {
    me: PeerId,
    /// The operator has announced an external address, so no relay is needed.
    announced: bool,
    /// Direct listen addresses. `reached` is the subset at which a peer has connected.
    own: BTreeSet<Multiaddr>,
    reached: BTreeSet<Multiaddr>,
    /// Connected peers that have dialled this node directly.
    reached_by: BTreeSet<PeerId>,
    /// Connected peers whose current process this node has dialled, which has shown them that they are reachable.
    dialled_back: BTreeSet<PeerId>,
    connections: HashMap<PeerId, Vec<Connection>>,
    /// Relayed addresses of each member.
    circuits: BTreeMap<PeerId, Vec<Multiaddr>>,
    /// This node's reservations, pending or granted.
    reservations: BTreeMap<PeerId, ListenerId>,
    /// Backoffs for reservations, NAT mapping discovery, relayed dials and dial-backs.
    reserve_backoff: BTreeMap<PeerId, Backoff>,
    mapping_backoff: BTreeMap<PeerId, Backoff>,
    relayed_dial_backoff: BTreeMap<PeerId, Backoff>,
    dial_back_backoff: BTreeMap<PeerId, Backoff>,
    /// Members that this node has reached with a plain direct dial at some point.
    directly_reachable: BTreeSet<PeerId>,
}

impl Paths {
    pub fn new(me: PeerId, announced: bool) -> Paths {
        Paths {
            me,
            announced,
            own: BTreeSet::new(),
            reached: BTreeSet::new(),
            reached_by: BTreeSet::new(),
            dialled_back: BTreeSet::new(),
            connections: HashMap::new(),
            circuits: BTreeMap::new(),
            reservations: BTreeMap::new(),
            reserve_backoff: BTreeMap::new(),
            mapping_backoff: BTreeMap::new(),
            relayed_dial_backoff: BTreeMap::new(),
            dial_back_backoff: BTreeMap::new(),
            directly_reachable: BTreeSet::new(),
        }
    }

    /// Adds a direct listen address.
    pub(crate) fn add_own(&mut self, address: &Multiaddr) {
        self.own.insert(address.clone());
    }

    pub(crate) fn remove_own(&mut self, address: &Multiaddr) {
        self.own.remove(address);
        self.reached.remove(address);
        // Forget observations of the old address, which would now look like a NAT.
        for connection in self.connections.values_mut().flatten() {
            connection.seen.take_if(|seen| relays(address) == 0 && ip(seen) == ip(address));
        }
    }

    /// Replaces the members and their registered addresses.
    pub fn set_members(&mut self, members: &BTreeMap<PeerId, Vec<Multiaddr>>) {
        self.circuits = members.iter().map(|(peer, addresses)| (*peer, self.usable(*peer, addresses))).collect();
        for backoffs in [&mut self.reserve_backoff, &mut self.mapping_backoff, &mut self.relayed_dial_backoff] {
            backoffs.retain(|peer, _| members.contains_key(peer));
        }
        self.directly_reachable.retain(|peer| members.contains_key(peer));
    }

    /// The member's usable relayed addresses, best first.
    fn usable(&self, peer: PeerId, addresses: &[Multiaddr]) -> Vec<Multiaddr> {
        // A circuit through this node offers no new path.
        let leads_there =
            |address: &Multiaddr| relay_of(address).is_some_and(|relay| relay != self.me && relay != peer);
        let usable = addresses.iter().filter(|address| relays(address) == 1 && leads_there(address));
        rank_circuits(usable.cloned()).into_iter().take(CIRCUITS_MAX).collect()
    }

    fn has_circuit(&self, peer: &PeerId) -> bool {
        self.circuits.get(peer).is_some_and(|circuits| !circuits.is_empty())
    }

    /// Whether the member is only known to be reachable through relays. A refusal at its address then comes from
    /// another device.
    pub(crate) fn is_relay_only(&self, peer: &PeerId) -> bool {
        self.has_circuit(peer) && !self.directly_reachable.contains(peer)
    }

    pub fn established(&mut self, peer: PeerId, id: ConnectionId, end: &ConnectedPoint, now: Instant) {
        let connection = Connection { id, end: end.clone(), since: now, answered: None, seen: None };
        if connection.is_plain_dial() {
            self.directly_reachable.insert(peer);
            self.dialled_back.insert(peer);
            self.dial_back_backoff.insert(peer, Backoff::after(DIAL_BACK_BACKOFF.first, now));
        }
        if end.is_listener() && !end.is_relayed() {
            self.reached_by.insert(peer);
        }
        self.connections.entry(peer).or_default().push(connection);
        if end.is_relayed() {
            // A hole punch is in progress. If it fails, the lower id retries first.
            let pause = UPGRADE_BACKOFF.first * if self.me < peer { 1 } else { 4 };
            let backoff = self.relayed_dial_backoff.entry(peer).or_insert(Backoff::after(pause, now));
            backoff.next = backoff.next.max(now + pause);
        }
    }

    pub fn closed(&mut self, peer: &PeerId, id: ConnectionId) {
        if let Some(connections) = self.connections.get_mut(peer) {
            connections.retain(|connection| connection.id != id);
            if connections.is_empty() {
                self.connections.remove(peer);
                self.relayed_dial_backoff.remove(peer);
                self.dial_back_backoff.remove(peer);
                self.reached_by.remove(peer);
                self.dialled_back.remove(peer);
            }
        }
    }

    /// The peer's connections that are known to have an end at the IP of `address`.
    pub(crate) fn ending_at(&self, peer: &PeerId, address: &Multiaddr) -> Vec<ConnectionId> {
        let ends_there = |connection: &&Connection| {
            connection.seen.iter().chain([connection.end.get_remote_address()]).any(|end| ip(end) == ip(address))
        };
        self.connections.get(peer).into_iter().flatten().filter(ends_there).map(|connection| connection.id).collect()
    }

    /// Resets the dial-back state, because a new process does not know that it is reachable.
    pub(crate) fn restarted(&mut self, peer: &PeerId) {
        self.dialled_back.remove(peer);
        self.dial_back_backoff.remove(peer);
    }

    pub(crate) fn answered(&mut self, peer: &PeerId, id: ConnectionId, now: Instant) {
        for connection in self.connections.get_mut(peer).into_iter().flatten() {
            if connection.id == id {
                connection.answered = Some(now);
            }
        }
    }

    /// Handles an identify message: `seen` is the observed address of this node, and `listens` are the peer's
    /// addresses.
    pub(crate) fn identified(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        seen: &Multiaddr,
        listens: &[Multiaddr],
    ) -> Seen {
        let circuits = self.usable(peer, listens);
        if !circuits.is_empty()
            && let Some(known) = self.circuits.get_mut(&peer)
        {
            *known = circuits;
        }
        let mut connections = self.connections.get_mut(&peer).into_iter().flatten();
        let Some(connection) = connections.find(|connection| connection.id == id) else {
            return Seen::Nothing;
        };
        let (seen, _) = split_peer(seen);
        connection.seen = Some(seen.clone());
        if connection.end.is_listener() && !connection.end.is_relayed() && self.own.contains(&seen) {
            // Only own listen addresses count, so a peer cannot inject others.
            return if self.reached.insert(seen.clone()) { Seen::Reached(seen) } else { Seen::Nothing };
        }
        if connection.is_mapped() && !self.is_own(&seen) { Seen::Mapped(seen) } else { Seen::Nothing }
    }

    fn is_own(&self, seen: &Multiaddr) -> bool {
        self.own.iter().any(|own| ip(own) == ip(seen))
    }

    /// Whether `seen` indicates a NAT: it is not a listen IP, but belongs to an IP family that this node listens on. An
    /// IPv6 address of an IPv4-only listener does not count.
    fn is_behind_nat(&self, seen: &Multiaddr) -> bool {
        let is_v4 = |address: &Multiaddr| matches!(ip(address), Some(std::net::IpAddr::V4(_)));
        !self.is_own(seen) && self.own.iter().any(|own| is_v4(own) == is_v4(seen))
    }

    /// Records a pending reservation.
    pub(crate) fn reserving(&mut self, relay: PeerId, reservation: ListenerId) {
        self.reservations.insert(relay, reservation);
    }

    /// Handles a closed listener. Returns whether it was a reservation.
    pub(crate) fn released(&mut self, listener: ListenerId) -> bool {
        let reservations = self.reservations.len();
        self.reservations.retain(|_, reservation| *reservation != listener);
        self.reservations.len() < reservations
    }

    pub(crate) fn path(&self, peer: &PeerId) -> Path {
        let Some(connections) = self.connections.get(peer) else { return Path::Direct };
        if connections.iter().any(|connection| !connection.end.is_relayed()) {
            return Path::Direct;
        }
        let address = connections.first().map(|connection| match &connection.end {
            ConnectedPoint::Dialer { address, .. } => address,
            ConnectedPoint::Listener { local_addr, .. } => local_addr,
        });
        Path::Relayed(address.and_then(relay_of))
    }

    /// Returns the actions that are due. Connections are wanted only to `neighbours`, a subset of `members`.
    pub fn steps(&mut self, members: &BTreeSet<PeerId>, neighbours: &BTreeSet<PeerId>, now: Instant) -> Vec<Step> {
        let mut steps = if self.announced { Vec::new() } else { self.reservation_steps(members, now) };
        steps.extend(members.iter().filter_map(|peer| self.dial_back(*peer, neighbours.contains(peer), now)));
        steps.extend(neighbours.iter().filter_map(|peer| self.dial_relayed(*peer, now)));
        steps.extend(self.connections.values().flat_map(|connections| surplus(connections)).map(Step::Close));
        steps
    }

    /// Makes and releases reservations.
    fn reservation_steps(&mut self, members: &BTreeSet<PeerId>, now: Instant) -> Vec<Step> {
        let mut steps = Vec::new();
        for (relay, reservation) in self.reservations.iter().filter(|(relay, _)| self.is_reached_by(relay)) {
            steps.push(Step::Release(*reservation));
            // Close the connections made for NAT mapping. Streams would keep using them, and weights transfer faster
            // over TCP.
            let (mapped, others): (Vec<_>, Vec<_>) = self.connections[relay].iter().partition(|one| one.is_mapped());
            if !others.is_empty() {
                steps.extend(mapped.iter().map(|connection| Step::Close(connection.id)));
            }
        }
        let has_relayed_path = members.iter().any(|peer| self.path(peer) != Path::Direct);
        let mut all_reservations = self.reservations.len();
        let mut global_reservations = self.reservations.keys().filter(|relay| self.is_global(relay)).count();
        let mut relays: Vec<&PeerId> = members.iter().filter(|peer| self.connections.contains_key(peer)).collect();
        // Global relays first.
        relays.sort_by_key(|relay| !self.is_global(relay));
        for relay in relays {
            let Some(listen) = self.reservation_address(relay, now) else {
                continue;
            };
            if self.reservations.contains_key(relay) {
                let has_mapping = self.connections[relay].iter().any(Connection::is_mapped);
                let backoff = self.mapping_backoff.entry(*relay).or_insert(Backoff::after(Duration::ZERO, now));
                // NAT mappings expire, so refresh this one before the next hole punch.
                let needs_mapping = !has_mapping && (backoff.attempts == 0 || has_relayed_path);
                if needs_mapping && backoff.take(UPGRADE_BACKOFF, now) {
                    steps.push(Step::DiscoverMapping(*relay));
                }
                continue;
            }
            let is_global = self.is_global(relay);
            // Only global reservations count against a global relay. All count against a private one.
            let counted = if is_global { global_reservations } else { all_reservations };
            let reserve_backoff = self.reserve_backoff.entry(*relay).or_insert(Backoff::after(Duration::ZERO, now));
            if counted < RELAYS && reserve_backoff.take(RESERVE_BACKOFF, now) {
                all_reservations += 1;
                global_reservations += usize::from(is_global);
                steps.push(Step::Reserve { relay: *relay, listen });
            }
        }
        steps
    }

    /// Whether this node has dialled the peer at a globally routable address.
    fn is_global(&self, peer: &PeerId) -> bool {
        let connections = self.connections.get(peer).into_iter().flatten();
        connections
            .filter(|connection| connection.is_plain_dial())
            .any(|direct| is_global(direct.end.get_remote_address()))
    }

    /// Whether the peer has dialled this node directly and sees no NAT in front of it.
    fn is_reached_by(&self, peer: &PeerId) -> bool {
        let is_own = |connection: &Connection| connection.seen.as_ref().is_some_and(|seen| self.is_own(seen));
        self.reached_by.contains(peer)
            && self.connections.get(peer).is_some_and(|all| all.iter().filter(|one| one.end.is_dialer()).all(is_own))
    }

    /// The circuit address to listen on, if `relay` sees this node behind a NAT or cannot connect to it.
    fn reservation_address(&self, relay: &PeerId, now: Instant) -> Option<Multiaddr> {
        let needs_relay = |connection: &&Connection| {
            let Some(seen) = &connection.seen else { return false };
            // Checked per relay, because other peers may have connected from inside the firewall.
            self.is_behind_nat(seen) || (now >= connection.since + FIREWALL_TIMEOUT && !self.reached_by.contains(relay))
        };
        let connection =
            self.connections.get(relay)?.iter().filter(|connection| connection.is_plain_dial()).find(needs_relay)?;
        let (address, _) = split_peer(connection.end.get_remote_address());
        Some(address.with(Protocol::P2p(*relay)).with(Protocol::P2pCircuit))
    }

    /// Dials back a member that has only inbound connections, when due.
    ///
    /// Neighbours are dialled back repeatedly, since they may forget an earlier dial-back once its connection closes.
    /// Other members are not, or the two nodes would keep reopening each other's idle connections.
    fn dial_back(&mut self, peer: PeerId, is_neighbour: bool, now: Instant) -> Option<Step> {
        let connections = self.connections.get(&peer)?;
        let direct = connections.iter().find(|connection| !connection.end.is_relayed())?;
        let dial_back_backoff =
            self.dial_back_backoff.entry(peer).or_insert(Backoff::after(DIAL_BACK_DELAY, direct.since));
        let is_one_way = connections.iter().all(|connection| connection.end.is_listener());
        let is_wanted = is_neighbour || !self.dialled_back.contains(&peer);
        let attempt = dial_back_backoff.attempts;
        if !is_one_way || !is_wanted {
            return None;
        }
        dial_back_backoff.take(DIAL_BACK_BACKOFF, now).then_some(Step::DialBack { peer, attempt })
    }

    /// Dials a member through relays if there is no direct connection and an attempt is due.
    fn dial_relayed(&mut self, peer: PeerId, now: Instant) -> Option<Step> {
        let connections = self.connections.get(&peer).map_or(&[][..], Vec::as_slice);
        if connections.iter().any(|connection| !connection.end.is_relayed()) {
            self.relayed_dial_backoff.remove(&peer);
            return None;
        }
        let circuits = self.circuits.get(&peer).filter(|circuits| !circuits.is_empty())?;
        let head_start = if peer < self.me { HIGHER_ID_HEAD_START } else { LOWER_ID_HEAD_START };
        let backoff = self.relayed_dial_backoff.entry(peer).or_insert(Backoff::after(head_start, now));
        let delays = if connections.is_empty() { RELAYED_DIAL_BACKOFF } else { UPGRADE_BACKOFF };
        backoff.take(delays, now).then(|| Step::DialRelayed { peer, through: self.preferred_circuits(circuits) })
    }

    /// One circuit per directly connected relay, or all circuits if there is no such relay.
    fn preferred_circuits(&self, circuits: &[Multiaddr]) -> Vec<Multiaddr> {
        let mut relays = BTreeSet::new();
        let is_connected = |relay: &PeerId| self.path(relay) == Path::Direct && self.connections.contains_key(relay);
        let mut preferred = Vec::new();
        for circuit in circuits {
            let Some(relay) = relay_of(circuit) else { continue };
            if is_connected(&relay) && relays.insert(relay) {
                preferred.push(circuit.clone());
            }
        }
        if preferred.is_empty() { circuits.to_vec() } else { preferred }
    }
}

/// Relayed connections that a direct or a newer relayed connection has superseded.
fn surplus(connections: &[Connection]) -> Vec<ConnectionId> {
    let is_relayed = |connection: &&Connection| connection.end.is_relayed();
    let direct = connections.iter().filter(|connection| !is_relayed(connection));
    // A direct connection counts only if it has answered since the relayed one opened. The relayed one may have been
    // dialled because the direct one went silent.
    let last_direct_answer = direct.filter_map(|connection| connection.answered).max();
    let answering = connections.iter().filter(|connection| connection.answered.is_some());
    let newest_relayed = answering.filter(is_relayed).map(|connection| connection.since).max();
    let is_surplus = |connection: &&Connection| {
        last_direct_answer.is_some_and(|answered| connection.since < answered)
            || newest_relayed.is_some_and(|newest| connection.since + SIMULTANEOUS_DIAL_WINDOW < newest)
    };
    connections.iter().filter(is_relayed).filter(is_surplus).map(|connection| connection.id).collect()
}

#[cfg(test)]
mod tests {
    use libp2p::core::Endpoint;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const HERE: &str = "/ip4/192.168.7.2/tcp/4600";
    const RELAY: &str = "/ip4/203.0.113.1/tcp/4600";

    fn id(number: usize) -> ConnectionId {
        ConnectionId::new_unchecked(number)
    }

    fn at(text: &str) -> Multiaddr {
        text.parse().expect("a multiaddress")
    }

    fn dialled(address: &str, port_use: PortUse) -> ConnectedPoint {
        ConnectedPoint::Dialer { address: at(address), role_override: Endpoint::Dialer, port_use }
    }

    fn accepted() -> ConnectedPoint {
        ConnectedPoint::Listener { local_addr: at(HERE), send_back_addr: at("/ip4/192.168.7.9/tcp/40000") }
    }

    fn circuit(relay: PeerId) -> Multiaddr {
        at(RELAY).with(Protocol::P2p(relay)).with(Protocol::P2pCircuit)
    }

    /// The due steps, with every member a neighbour.
    fn steps<const N: usize>(paths: &mut Paths, members: [PeerId; N], now: Instant) -> Vec<Step> {
        paths.steps(&members.into(), &members.into(), now)
    }

    /// A node on a private address, connected to a relay that observes it at `address`.
    fn seen_at(address: &str, now: Instant) -> (Paths, PeerId) {
        let relay = PeerId::random();
        let mut paths = Paths::new(PeerId::random(), false);
        paths.add_own(&at(HERE));
        paths.established(relay, id(1), &dialled(RELAY, PortUse::New), now);
        assert_eq!(steps(&mut paths, [relay], now), [], "the relay is not identified yet");
        assert_eq!(paths.identified(relay, id(1), &at(address), &[]), Seen::Nothing);
        (paths, relay)
    }

    #[test]
    fn node_behind_nat_reserves_and_learns_its_mapping() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/198.51.100.7/tcp/40000", now);
        let reserve = Step::Reserve { relay, listen: circuit(relay) };
        assert_eq!(steps(&mut paths, [], now), [], "non-members are not used as relays");
        assert_eq!(steps(&mut paths, [relay], now), [reserve]);
        let reservation = ListenerId::next();
        paths.reserving(relay, reservation);
        assert_eq!(steps(&mut paths, [relay], now), [Step::DiscoverMapping(relay)]);
        let mapping = "/ip4/198.51.100.7/udp/51234/quic-v1";
        paths.established(relay, id(2), &dialled("/ip4/203.0.113.1/udp/4600/quic-v1", PortUse::Reuse), now);
        assert_eq!(paths.identified(relay, id(2), &at(mapping), &[]), Seen::Mapped(at(mapping)));
        assert_eq!(steps(&mut paths, [relay], now + 60_000 * MS), []);
        assert!(paths.released(reservation) && !paths.released(ListenerId::next()));
        assert!(!steps(&mut paths, [relay], now + 60_000 * MS).is_empty(), "it asks again");
    }

    #[test]
    fn firewalled_node_holds_a_reservation_until_it_is_reached() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/192.168.7.2/tcp/40000", now);
        let late = now + FIREWALL_TIMEOUT;
        assert_eq!(steps(&mut paths, [relay], now), [], "others may be about to reach it");
        assert!(steps(&mut paths, [relay], late).contains(&Step::Reserve { relay, listen: circuit(relay) }));
        paths.established(relay, id(2), &accepted(), late);
        assert_eq!(
            paths.identified(relay, id(2), &at("/ip4/192.0.2.1/tcp/1"), &[]),
            Seen::Nothing,
            "it listens elsewhere"
        );
        let reservation = ListenerId::next();
        paths.reserving(relay, reservation);
        assert_eq!(paths.identified(relay, id(2), &at(HERE), &[]), Seen::Reached(at(HERE)));
        assert_eq!(steps(&mut paths, [relay], late), [Step::Release(reservation)]);
        assert!(paths.released(reservation));
        assert_eq!(steps(&mut paths, [relay], late + 60_000 * MS), []);
    }

    #[test]
    fn connection_from_inside_the_firewall_does_not_prevent_a_reservation() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/192.168.7.2/tcp/40000", now);
        let neighbour = PeerId::random();
        paths.established(neighbour, id(2), &accepted(), now);
        assert_eq!(paths.identified(neighbour, id(2), &at(HERE), &[]), Seen::Reached(at(HERE)));
        assert!(
            steps(&mut paths, [relay], now + FIREWALL_TIMEOUT)
                .contains(&Step::Reserve { relay, listen: circuit(relay) })
        );
    }

    #[test]
    fn private_relays_do_not_count_against_public_ones() {
        let now = Instant::now();
        let (mut paths, public) = seen_at("/ip4/198.51.100.7/tcp/40000", now);
        let private = [2, 3, 4].map(|number| {
            let peer = PeerId::random();
            paths.established(peer, id(number), &dialled("/ip4/10.0.0.1/tcp/4600", PortUse::New), now);
            paths.identified(peer, id(number), &at("/ip4/10.0.0.7/tcp/40000"), &[]);
            peer
        });
        let reserved = |paths: &mut Paths, members: &[PeerId]| -> Vec<PeerId> {
            let steps = paths.steps(&members.iter().copied().collect(), &BTreeSet::new(), now);
            let relay = |step| if let Step::Reserve { relay, .. } = step { Some(relay) } else { None };
            steps.into_iter().filter_map(relay).collect()
        };
        let first = reserved(&mut paths, &private);
        assert_eq!(first.len(), RELAYS);
        first.into_iter().for_each(|relay| paths.reserving(relay, ListenerId::next()));
        assert_eq!(reserved(&mut paths, &[&private[..], &[public]].concat()), [public]);
    }

    #[test]
    fn non_member_and_two_hop_circuits_are_ignored() {
        let (now, peer) = (Instant::now(), PeerId::random());
        let (mut paths, relay) = seen_at(HERE, now);
        let one = circuit(relay).with(Protocol::P2p(peer));
        let two = circuit(PeerId::random()).with(Protocol::P2p(relay)).with(Protocol::P2pCircuit);
        paths.identified(peer, id(2), &at(HERE), std::slice::from_ref(&one));
        assert!(paths.circuits.is_empty());
        paths.set_members(&[(peer, vec![])].into());
        paths.identified(peer, id(2), &at(HERE), &[two, one.clone()]);
        assert_eq!(paths.circuits[&peer], [one]);
        paths.set_members(&BTreeMap::new());
        assert!(paths.circuits.is_empty());
    }

    #[test]
    fn disconnected_member_is_dialled_through_a_relay() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/192.168.7.2/tcp/40000", now);
        let peer = PeerId::random();
        let through = circuit(relay).with(Protocol::P2p(peer));
        paths.set_members(&[(peer, vec![at(RELAY), through.clone(), through.clone()])].into());
        assert!(paths.is_relay_only(&peer) && !paths.is_relay_only(&relay));
        assert_eq!(steps(&mut paths, [peer], now), [], "a direct connection has a head start");
        let call = Step::DialRelayed { peer, through: vec![through.clone()] };
        assert_eq!(steps(&mut paths, [peer], now + HIGHER_ID_HEAD_START), [call]);
        assert_eq!(steps(&mut paths, [peer], now + HIGHER_ID_HEAD_START), [], "one at a time");

        let begun = now + HIGHER_ID_HEAD_START;
        paths.established(peer, id(7), &dialled(&through.to_string(), PortUse::New), begun);
        assert_eq!(paths.path(&peer), Path::Relayed(Some(relay)));
        assert_eq!(steps(&mut paths, [peer], begun + 2000 * MS), [], "a hole punch is in progress");
        assert!(!steps(&mut paths, [peer], begun + 60_000 * MS).is_empty(), "the hole punch is retried");

        paths.established(peer, id(8), &dialled("/ip4/198.51.100.9/udp/4600/quic-v1", PortUse::Reuse), begun);
        assert_eq!(paths.path(&peer), Path::Direct);
        assert_eq!(steps(&mut paths, [peer], begun), [], "the direct connection has not answered yet");
        paths.answered(&peer, id(8), begun);
        assert_eq!(steps(&mut paths, [peer], begun), [], "its answer is not newer than the relayed connection");
        paths.answered(&peer, id(8), begun + MS);
        assert_eq!(steps(&mut paths, [peer], begun), [Step::Close(id(7))]);
        paths.closed(&peer, id(7));
        assert_eq!(steps(&mut paths, [peer], begun), []);
    }

    #[test]
    fn older_relayed_connection_is_closed_unless_dials_were_simultaneous() {
        let now = Instant::now();
        let connection = |number: usize, after: Duration| Connection {
            id: id(number),
            end: dialled(&circuit(PeerId::random()).to_string(), PortUse::New),
            since: now + after,
            answered: Some(now + after),
            seen: None,
        };
        assert_eq!(surplus(&[connection(1, Duration::ZERO), connection(2, SIMULTANEOUS_DIAL_WINDOW)]), []);
        assert_eq!(surplus(&[connection(1, Duration::ZERO), connection(2, SIMULTANEOUS_DIAL_WINDOW + MS)]), [id(1)]);
    }

    #[test]
    fn inbound_member_is_dialled_back_until_reached() {
        let (now, peer) = (Instant::now(), PeerId::random());
        let mut paths = Paths::new(PeerId::random(), false);
        paths.established(peer, id(1), &accepted(), now);
        assert_eq!(steps(&mut paths, [peer], now), []);
        assert_eq!(steps(&mut paths, [peer], now + DIAL_BACK_DELAY), [Step::DialBack { peer, attempt: 0 }]);
        assert_eq!(steps(&mut paths, [peer], now + DIAL_BACK_DELAY), []);
        let again = now + DIAL_BACK_DELAY + DIAL_BACK_BACKOFF.first;
        assert_eq!(steps(&mut paths, [peer], again), [Step::DialBack { peer, attempt: 1 }]);
        paths.established(peer, id(2), &dialled(RELAY, PortUse::New), again);
        let later = again + 60_000 * MS;
        assert_eq!(steps(&mut paths, [peer], later), []);
        paths.closed(&peer, id(2));
        let as_no_neighbour = |paths: &mut Paths| paths.steps(&[peer].into(), &BTreeSet::new(), later);
        assert_eq!(as_no_neighbour(&mut paths), [], "the connection was idle");
        assert_eq!(
            steps(&mut paths, [peer], later),
            [Step::DialBack { peer, attempt: 0 }],
            "a neighbour is dialled back again"
        );
        paths.restarted(&peer);
        assert_eq!(as_no_neighbour(&mut paths), [Step::DialBack { peer, attempt: 0 }]);
    }

    #[test]
    fn address_change_is_not_mistaken_for_a_nat() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at(HERE, now);
        paths.remove_own(&at(HERE));
        paths.add_own(&at("/ip4/192.168.7.3/tcp/4600"));
        assert_eq!(steps(&mut paths, [relay], now), []);
    }
}
