//! The paths to members, where a NAT or a firewall is in the way: a table without I/O.
//!
//! Who is behind one can connect to others, and nobody to it. So it reserves a place at a *relay*: a member that it has connected to itself.
//! Others connect to it through that. Over such a connection both ends agree on a moment at which each connects to the other. Each NAT
//! takes what comes from there for an answer to what it has just let out (*hole punching*), and the two have a direct path.
//!
//! Invariants: a node reserves only at members that have not connected to it or see it behind a NAT, and gives the place back once they have; a relayed
//! connection ends as soon as a direct one to the same member has answered after it began; nothing is remembered of strangers without a connection. It does not know how long a member was silent, nor its direct addresses.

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

/// Relays of one node: a second one in case that the first ends. Those at private addresses, which may help nobody elsewhere, take no place from
/// the others.
const RELAYS: usize = 2;
/// Most relayed addresses that are remembered of one member.
const CIRCUITS_MAX: usize = 8;
/// How long a node without a NAT waits for a member to reach it, before it takes a firewall for the reason that it does not. The member has tried
/// three times by then.
const UNREACHED: Duration = Duration::from_secs(10);
/// How long a member has for connecting to this node, before this node tries whether it can be connected to.
const UNTRIED: Duration = Duration::from_secs(1);
/// What a direct connection gets before a relayed one is tried. Where both nodes are behind a NAT, the one with the lower id begins.
const HEAD_STARTS: [Duration; 2] = [Duration::from_millis(300), Duration::from_millis(1500)];
/// First and longest pause between attempts to get a place at a relay, and to reach a member through one.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
const PAUSE_BETWEEN_TRIES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
const PAUSE_BETWEEN_CALLS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));
/// The same between attempts to replace a relayed path by a direct one. Each costs the calls that are on their way then another attempt.
const PAUSE_WHILE_RELAYED: (Duration, Duration) = (Duration::from_secs(15), Duration::from_secs(60 * 60));
/// Two relayed connections that begin so shortly one after the other were begun by both ends, which could not agree on which to close.
const AT_ONCE: Duration = Duration::from_secs(5);

/// What is to be done about the paths.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Ask a relay for a place, by listening there.
    Reserve {
        relay: PeerId,
        listen: Multiaddr,
    },
    /// Give back a place at a relay.
    Release(ListenerId),
    /// Connect to a relay from the port that this node listens on: it sees where the NAT maps that.
    Map(PeerId),
    /// Connect to a member through relays. Where that is the path already, the two try again to punch a hole.
    Call {
        peer: PeerId,
        through: Vec<Multiaddr>,
    },
    /// Try whether this member can be connected to. It learns so by it.
    Try {
        peer: PeerId,
        attempt: u32,
    },
    Close(ConnectionId),
}

/// What a peer's word on where it sees this node means.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// It has connected to this address.
    Reached(Multiaddr),
    /// A NAT maps this address to the port that this node listens on.
    Mapped(Multiaddr),
    Nothing,
}

#[derive(Debug)]
struct Connection {
    id: ConnectionId,
    end: ConnectedPoint,
    since: Instant,
    /// When it answered last.
    answered: Option<Instant>,
    /// Where the other end sees this node.
    seen: Option<Multiaddr>,
}

impl Connection {
    /// Whether this node has reached the other one as anybody could. A hole is punched from the port that this node listens on.
    fn reaches(&self) -> bool {
        matches!(self.end, ConnectedPoint::Dialer { port_use: PortUse::New, .. }) && !self.end.is_relayed()
    }

    /// Whether the other end sees how a NAT maps the port that this node listens on. For TCP that is known of no connection.
    fn is_mapped(&self) -> bool {
        matches!(&self.end, ConnectedPoint::Dialer { port_use: PortUse::Reuse, address, .. } if !is_tcp(address))
            && !self.end.is_relayed()
    }
}

/// When something is tried next, and how often it was.
#[derive(Debug, Clone, Copy)]
struct Attempts {
    next: Instant,
    made: u32,
}

impl Attempts {
    fn after(wait: Duration, now: Instant) -> Attempts {
        Attempts { next: now + wait, made: 0 }
    }

    /// Whether it is time for one, which is counted.
    fn take(&mut self, (first, longest): (Duration, Duration), now: Instant) -> bool {
        let is_due = self.next <= now;
        if is_due {
            self.next = now + first.saturating_mul(1 << self.made.min(16)).min(longest);
            self.made += 1;
        }
        is_due
    }
}

#[derive(Debug)]
pub(super) struct Paths {
    me: PeerId,
    /// Addresses that a person has announced: others reach this node there.
    announced: bool,
    /// Direct addresses that this node listens on, and those at which others have reached it.
    own: BTreeSet<Multiaddr>,
    reached: BTreeSet<Multiaddr>,
    /// The connected peers that have reached this node.
    reached_by: BTreeSet<PeerId>,
    /// The connected peers whose process this node has reached, so that they know that it can.
    assured: BTreeSet<PeerId>,
    connections: HashMap<PeerId, Vec<Connection>>,
    /// Relayed addresses of each member.
    circuits: BTreeMap<PeerId, Vec<Multiaddr>>,
    /// The places of this node at relays, asked for or given.
    places: BTreeMap<PeerId, ListenerId>,
    /// Attempts to get a place, to learn its NAT's mapping, to reach a member through relays, and to connect to one that has connected.
    asking: BTreeMap<PeerId, Attempts>,
    mapping: BTreeMap<PeerId, Attempts>,
    calling: BTreeMap<PeerId, Attempts>,
    trying: BTreeMap<PeerId, Attempts>,
    /// Members to which this node has connected as anybody could, at some time.
    open: BTreeSet<PeerId>,
}

impl Paths {
    pub fn new(me: PeerId, announced: bool) -> Paths {
        Paths {
            me,
            announced,
            own: BTreeSet::new(),
            reached: BTreeSet::new(),
            reached_by: BTreeSet::new(),
            assured: BTreeSet::new(),
            connections: HashMap::new(),
            circuits: BTreeMap::new(),
            places: BTreeMap::new(),
            asking: BTreeMap::new(),
            mapping: BTreeMap::new(),
            calling: BTreeMap::new(),
            trying: BTreeMap::new(),
            open: BTreeSet::new(),
        }
    }

    /// This node listens on a direct address.
    pub fn add_own(&mut self, address: &Multiaddr) {
        self.own.insert(address.clone());
    }

    /// It does not any more.
    pub fn remove_own(&mut self, address: &Multiaddr) {
        self.own.remove(address);
        self.reached.remove(address);
        // That others have seen it there means no NAT.
        for connection in self.connections.values_mut().flatten() {
            connection.seen.take_if(|seen| relays(address) == 0 && ip(seen) == ip(address));
        }
    }

    /// The members, and the addresses that the mesh gives for them.
    pub fn set_members(&mut self, members: &BTreeMap<PeerId, Vec<Multiaddr>>) {
        self.circuits = members.iter().map(|(peer, addresses)| (*peer, self.usable(*peer, addresses))).collect();
        for attempts in [&mut self.asking, &mut self.mapping, &mut self.calling] {
            attempts.retain(|peer, _| members.contains_key(peer));
        }
        self.open.retain(|peer| members.contains_key(peer));
    }

    /// The relayed ones among the addresses of a member.
    fn usable(&self, peer: PeerId, addresses: &[Multiaddr]) -> Vec<Multiaddr> {
        // Through this node itself there is no way to it that this node lacks.
        let leads_there =
            |address: &Multiaddr| relay_of(address).is_some_and(|relay| relay != self.me && relay != peer);
        let usable = addresses.iter().filter(|address| relays(address) == 1 && leads_there(address));
        rank_circuits(usable.cloned()).into_iter().take(CIRCUITS_MAX).collect()
    }

    fn has_circuit(&self, peer: &PeerId) -> bool {
        self.circuits.get(peer).is_some_and(|circuits| !circuits.is_empty())
    }

    /// Whether nobody can connect to a member, as far as is known here: who refuses a connection at its address is somebody else.
    pub fn is_hidden(&self, peer: &PeerId) -> bool {
        self.has_circuit(peer) && !self.open.contains(peer)
    }

    pub fn established(&mut self, peer: PeerId, id: ConnectionId, end: &ConnectedPoint, now: Instant) {
        let connection = Connection { id, end: end.clone(), since: now, answered: None, seen: None };
        if connection.reaches() {
            self.open.insert(peer);
            self.assured.insert(peer);
            self.trying.insert(peer, Attempts::after(PAUSE_BETWEEN_TRIES.0, now));
        }
        if end.is_listener() && !end.is_relayed() {
            self.reached_by.insert(peer);
        }
        self.connections.entry(peer).or_default().push(connection);
        if end.is_relayed() {
            // Both ends are busy with the hole now. If they fail, the one with the lower id begins again.
            let (pause, _) = PAUSE_WHILE_RELAYED;
            let pause = pause * if self.me < peer { 1 } else { 4 };
            let attempts = self.calling.entry(peer).or_insert(Attempts::after(pause, now));
            attempts.next = attempts.next.max(now + pause);
        }
    }

    pub fn closed(&mut self, peer: &PeerId, id: ConnectionId) {
        if let Some(connections) = self.connections.get_mut(peer) {
            connections.retain(|connection| connection.id != id);
            if connections.is_empty() {
                self.connections.remove(peer);
                self.calling.remove(peer);
                self.trying.remove(peer);
                self.reached_by.remove(peer);
                self.assured.remove(peer);
            }
        }
    }

    /// The connections of a peer that are known to have an end at the IP address of `address`.
    pub fn ending_at(&self, peer: &PeerId, address: &Multiaddr) -> Vec<ConnectionId> {
        let ends_there = |connection: &&Connection| {
            connection.seen.iter().chain([connection.end.get_remote_address()]).any(|end| ip(end) == ip(address))
        };
        self.connections.get(peer).into_iter().flatten().filter(ends_there).map(|connection| connection.id).collect()
    }

    /// A new process of a member does not know who has reached the former one.
    pub fn restarted(&mut self, peer: &PeerId) {
        self.assured.remove(peer);
        self.trying.remove(peer);
    }

    pub fn answered(&mut self, peer: &PeerId, id: ConnectionId, now: Instant) {
        let connections = self.connections.get_mut(peer).into_iter().flatten();
        connections.filter(|connection| connection.id == id).for_each(|connection| connection.answered = Some(now));
    }

    /// A peer says where it sees this node, and where itself it listens.
    pub fn identified(&mut self, peer: PeerId, id: ConnectionId, seen: &Multiaddr, listens: &[Multiaddr]) -> Seen {
        let circuits = self.usable(peer, listens);
        if let Some(known) = self.circuits.get_mut(&peer).filter(|_| !circuits.is_empty()) {
            *known = circuits;
        }
        let connections = self.connections.get_mut(&peer).into_iter().flatten();
        let Some(connection) = connections.into_iter().find(|connection| connection.id == id) else {
            return Seen::Nothing;
        };
        let (seen, _) = split_peer(seen);
        connection.seen = Some(seen.clone());
        if connection.end.is_listener() && !connection.end.is_relayed() && self.own.contains(&seen) {
            // By its word alone no other address counts.
            return if self.reached.insert(seen.clone()) { Seen::Reached(seen) } else { Seen::Nothing };
        }
        match connection.is_mapped() && !self.is_own(&seen) {
            true => Seen::Mapped(seen),
            false => Seen::Nothing,
        }
    }

    fn is_own(&self, seen: &Multiaddr) -> bool {
        self.own.iter().any(|own| ip(own) == ip(seen))
    }

    /// Whether it is another address of a kind on which this node listens: where it listens on IPv4 alone, its IPv6 address means no NAT.
    fn is_foreign(&self, seen: &Multiaddr) -> bool {
        let is_v4 = |address: &Multiaddr| matches!(ip(address), Some(std::net::IpAddr::V4(_)));
        !self.is_own(seen) && self.own.iter().any(|own| is_v4(own) == is_v4(seen))
    }

    /// A relay was asked for a place.
    pub fn reserving(&mut self, relay: PeerId, place: ListenerId) {
        self.places.insert(relay, place);
    }

    /// A listener closed. Whether it was a place at a relay.
    pub fn released(&mut self, listener: ListenerId) -> bool {
        let places = self.places.len();
        self.places.retain(|_, place| *place != listener);
        self.places.len() < places
    }

    /// How a connected member is reached.
    pub fn path(&self, peer: &PeerId) -> Path {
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

    /// What is to be done now. A connection is wanted to those of the members that are `neighbours`.
    pub fn steps(&mut self, members: &BTreeSet<PeerId>, neighbours: &BTreeSet<PeerId>, now: Instant) -> Vec<Step> {
        let mut steps = if self.announced { Vec::new() } else { self.at_relays(members, now) };
        steps.extend(members.iter().filter_map(|peer| self.back(*peer, neighbours.contains(peer), now)));
        steps.extend(neighbours.iter().filter_map(|peer| self.towards(*peer, now)));
        steps.extend(self.connections.values().flat_map(|connections| surplus(connections)).map(Step::Close));
        steps
    }

    /// Places where this node needs them.
    fn at_relays(&mut self, members: &BTreeSet<PeerId>, now: Instant) -> Vec<Step> {
        let mut steps = Vec::new();
        for (relay, place) in self.places.iter().filter(|(relay, _)| self.is_reached_by(relay)) {
            steps.push(Step::Release(*place));
            // Streams would go on using what was there for the mapping alone, and weights travel faster over TCP.
            let (mapped, others): (Vec<_>, Vec<_>) = self.connections[relay].iter().partition(|one| one.is_mapped());
            steps.extend(mapped.iter().filter(|_| !others.is_empty()).map(|connection| Step::Close(connection.id)));
        }
        let is_relayed = members.iter().any(|peer| self.path(peer) != Path::Direct);
        let mut taken: Vec<bool> = self.places.keys().map(|relay| self.is_global(relay)).collect();
        let mut relays: Vec<&PeerId> = members.iter().filter(|peer| self.connections.contains_key(peer)).collect();
        relays.sort_by_key(|relay| !self.is_global(relay));
        for relay in relays {
            let Some(listen) = self.needed_at(relay, now) else {
                continue;
            };
            if self.places.contains_key(relay) {
                let has_mapping = self.connections[relay].iter().any(Connection::is_mapped);
                let mapping = self.mapping.entry(*relay).or_insert(Attempts::after(Duration::ZERO, now));
                // A NAT forgets. Before another hole is punched, it is asked again.
                if !has_mapping && (mapping.made == 0 || is_relayed) && mapping.take(PAUSE_WHILE_RELAYED, now) {
                    steps.push(Step::Map(*relay));
                }
                continue;
            }
            let is_global = self.is_global(relay);
            let rivals = taken.iter().filter(|other| **other || !is_global).count();
            let asking = self.asking.entry(*relay).or_insert(Attempts::after(Duration::ZERO, now));
            if rivals < RELAYS && asking.take(PAUSE, now) {
                taken.push(is_global);
                steps.push(Step::Reserve { relay: *relay, listen });
            }
        }
        steps
    }

    /// Whether this node has connected to a peer at an address that counts everywhere.
    fn is_global(&self, peer: &PeerId) -> bool {
        let connections = self.connections.get(peer).into_iter().flatten();
        connections.filter(|connection| connection.reaches()).any(|direct| is_global(direct.end.get_remote_address()))
    }

    /// Whether a peer has reached this node, which no NAT hides from it.
    fn is_reached_by(&self, peer: &PeerId) -> bool {
        let is_own = |connection: &Connection| connection.seen.as_ref().is_some_and(|seen| self.is_own(seen));
        self.reached_by.contains(peer)
            && self.connections.get(peer).is_some_and(|all| all.iter().filter(|one| one.end.is_dialer()).all(is_own))
    }

    /// Where to listen at a member that sees this node at an address that does not lead here: as this node has connected to it.
    fn needed_at(&self, relay: &PeerId, now: Instant) -> Option<Multiaddr> {
        let is_closed = |connection: &&Connection| {
            let Some(seen) = &connection.seen else { return false };
            // Others may have reached it from within its firewall.
            self.is_foreign(seen) || (now >= connection.since + UNREACHED && !self.reached_by.contains(relay))
        };
        let connection =
            self.connections.get(relay)?.iter().filter(|connection| connection.reaches()).find(is_closed)?;
        let (address, _) = split_peer(connection.end.get_remote_address());
        Some(address.with(Protocol::P2p(*relay)).with(Protocol::P2pCircuit))
    }

    /// Whether it is time to connect to a member that has connected to this node, and to which this node has not. A neighbour that has lost
    /// such a connection may have forgotten it. Connections to others end when idle, and the two must not renew them in turn.
    fn back(&mut self, peer: PeerId, is_neighbour: bool, now: Instant) -> Option<Step> {
        let connections = self.connections.get(&peer)?;
        let direct = connections.iter().find(|connection| !connection.end.is_relayed())?;
        let trying = self.trying.entry(peer).or_insert(Attempts::after(UNTRIED, direct.since));
        let is_one_way = connections.iter().all(|connection| connection.end.is_listener());
        let (is_wanted, attempt) = (is_neighbour || !self.assured.contains(&peer), trying.made);
        (is_one_way && is_wanted && trying.take(PAUSE_BETWEEN_TRIES, now)).then_some(Step::Try { peer, attempt })
    }

    /// What is to be done to get to a member.
    fn towards(&mut self, peer: PeerId, now: Instant) -> Option<Step> {
        let connections = self.connections.get(&peer).map_or(&[][..], Vec::as_slice);
        if connections.iter().any(|connection| !connection.end.is_relayed()) {
            self.calling.remove(&peer);
            return None;
        }
        let circuits = self.circuits.get(&peer).filter(|circuits| !circuits.is_empty())?;
        let head_start = HEAD_STARTS[usize::from(peer < self.me)];
        let attempts = self.calling.entry(peer).or_insert(Attempts::after(head_start, now));
        let pause = if connections.is_empty() { PAUSE_BETWEEN_CALLS } else { PAUSE_WHILE_RELAYED };
        attempts.take(pause, now).then(|| Step::Call { peer, through: self.shortest(circuits) })
    }

    /// One address for each relay that this node is connected to, or else all.
    fn shortest(&self, circuits: &[Multiaddr]) -> Vec<Multiaddr> {
        let mut relays = BTreeSet::new();
        let is_connected = |relay: &PeerId| self.path(relay) == Path::Direct && self.connections.contains_key(relay);
        let near =
            circuits.iter().filter(|at| relay_of(at).is_some_and(|relay| is_connected(&relay) && relays.insert(relay)));
        let near: Vec<_> = near.cloned().collect();
        if near.is_empty() { circuits.to_vec() } else { near }
    }
}

/// The connections to a member that are not needed any more.
fn surplus(connections: &[Connection]) -> Vec<ConnectionId> {
    let is_relayed = |connection: &&Connection| connection.end.is_relayed();
    let direct = connections.iter().filter(|connection| !is_relayed(connection));
    // A direct one that has said nothing since may be why the relayed one was begun.
    let proven = direct.filter_map(|connection| connection.answered).max();
    let answering = connections.iter().filter(|connection| connection.answered.is_some());
    let latest = answering.filter(is_relayed).map(|connection| connection.since).max();
    let is_surplus = |connection: &&Connection| {
        proven.is_some_and(|proven| connection.since < proven)
            || latest.is_some_and(|latest| connection.since + AT_ONCE < latest)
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

    /// What is to be done where these are all members.
    fn steps<const N: usize>(paths: &mut Paths, members: [PeerId; N], now: Instant) -> Vec<Step> {
        paths.steps(&members.into(), &members.into(), now)
    }

    /// A node that listens at home, and has connected to a relay, which sees it at this address.
    fn seen_at(address: &str, now: Instant) -> (Paths, PeerId) {
        let relay = PeerId::random();
        let mut paths = Paths::new(PeerId::random(), false);
        paths.add_own(&at(HERE));
        paths.established(relay, id(1), &dialled(RELAY, PortUse::New), now);
        assert_eq!(steps(&mut paths, [relay], now), [], "it has not said a word yet");
        assert_eq!(paths.identified(relay, id(1), &at(address), &[]), Seen::Nothing);
        (paths, relay)
    }

    #[test]
    fn who_is_seen_behind_a_nat_reserves_a_place_and_learns_its_mapping() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/198.51.100.7/tcp/40000", now);
        let reserve = Step::Reserve { relay, listen: circuit(relay) };
        assert_eq!(steps(&mut paths, [], now), [], "strangers do not relay");
        assert_eq!(steps(&mut paths, [relay], now), [reserve]);
        let place = ListenerId::next();
        paths.reserving(relay, place);
        assert_eq!(steps(&mut paths, [relay], now), [Step::Map(relay)]);
        let mapping = "/ip4/198.51.100.7/udp/51234/quic-v1";
        paths.established(relay, id(2), &dialled("/ip4/203.0.113.1/udp/4600/quic-v1", PortUse::Reuse), now);
        assert_eq!(paths.identified(relay, id(2), &at(mapping), &[]), Seen::Mapped(at(mapping)));
        assert_eq!(steps(&mut paths, [relay], now + 60_000 * MS), []);
        assert!(paths.released(place) && !paths.released(ListenerId::next()));
        assert!(!steps(&mut paths, [relay], now + 60_000 * MS).is_empty(), "it asks again");
    }

    #[test]
    fn who_is_not_reached_for_a_while_needs_a_relay_and_who_is_does_not() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/192.168.7.2/tcp/40000", now);
        let late = now + UNREACHED;
        assert_eq!(steps(&mut paths, [relay], now), [], "others may be about to reach it");
        assert!(steps(&mut paths, [relay], late).contains(&Step::Reserve { relay, listen: circuit(relay) }));
        paths.established(relay, id(2), &accepted(), late);
        assert_eq!(
            paths.identified(relay, id(2), &at("/ip4/192.0.2.1/tcp/1"), &[]),
            Seen::Nothing,
            "it listens elsewhere"
        );
        let place = ListenerId::next();
        paths.reserving(relay, place);
        assert_eq!(paths.identified(relay, id(2), &at(HERE), &[]), Seen::Reached(at(HERE)));
        assert_eq!(steps(&mut paths, [relay], late), [Step::Release(place)]);
        assert!(paths.released(place));
        assert_eq!(steps(&mut paths, [relay], late + 60_000 * MS), []);
    }

    #[test]
    fn who_is_reached_from_within_its_firewall_needs_a_relay_outside() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/192.168.7.2/tcp/40000", now);
        let neighbour = PeerId::random();
        paths.established(neighbour, id(2), &accepted(), now);
        assert_eq!(paths.identified(neighbour, id(2), &at(HERE), &[]), Seen::Reached(at(HERE)));
        assert!(steps(&mut paths, [relay], now + UNREACHED).contains(&Step::Reserve { relay, listen: circuit(relay) }));
    }

    #[test]
    fn relays_at_private_addresses_take_no_place_from_public_ones() {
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
    fn of_strangers_and_of_paths_through_two_relays_nothing_is_remembered() {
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
    fn a_member_without_a_connection_is_called_through_a_relay() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at("/ip4/192.168.7.2/tcp/40000", now);
        let peer = PeerId::random();
        let through = circuit(relay).with(Protocol::P2p(peer));
        paths.set_members(&[(peer, vec![at(RELAY), through.clone(), through.clone()])].into());
        assert!(paths.is_hidden(&peer) && !paths.is_hidden(&relay));
        assert_eq!(steps(&mut paths, [peer], now), [], "a direct connection has a head start");
        let call = Step::Call { peer, through: vec![through.clone()] };
        assert_eq!(steps(&mut paths, [peer], now + HEAD_STARTS[1]), [call]);
        assert_eq!(steps(&mut paths, [peer], now + HEAD_STARTS[1]), [], "one at a time");

        let begun = now + HEAD_STARTS[1];
        paths.established(peer, id(7), &dialled(&through.to_string(), PortUse::New), begun);
        assert_eq!(paths.path(&peer), Path::Relayed(Some(relay)));
        assert_eq!(steps(&mut paths, [peer], begun + 2000 * MS), [], "they are punching a hole");
        assert!(!steps(&mut paths, [peer], begun + 60_000 * MS).is_empty(), "they try again");

        paths.established(peer, id(8), &dialled("/ip4/198.51.100.9/udp/4600/quic-v1", PortUse::Reuse), begun);
        assert_eq!(paths.path(&peer), Path::Direct);
        assert_eq!(steps(&mut paths, [peer], begun), [], "it may not work");
        paths.answered(&peer, id(8), begun);
        assert_eq!(steps(&mut paths, [peer], begun), [], "it may have been silent since");
        paths.answered(&peer, id(8), begun + MS);
        assert_eq!(steps(&mut paths, [peer], begun), [Step::Close(id(7))]);
        paths.closed(&peer, id(7));
        assert_eq!(steps(&mut paths, [peer], begun), []);
    }

    #[test]
    fn of_two_relayed_connections_the_later_one_stays_unless_both_ends_began_one() {
        let now = Instant::now();
        let connection = |number: usize, after: Duration| Connection {
            id: id(number),
            end: dialled(&circuit(PeerId::random()).to_string(), PortUse::New),
            since: now + after,
            answered: Some(now + after),
            seen: None,
        };
        assert_eq!(surplus(&[connection(1, Duration::ZERO), connection(2, AT_ONCE)]), []);
        assert_eq!(surplus(&[connection(1, Duration::ZERO), connection(2, AT_ONCE + MS)]), [id(1)]);
    }

    #[test]
    fn a_member_that_has_connected_is_tried_until_it_was_reached_so_that_it_knows_whether_it_can_be() {
        let (now, peer) = (Instant::now(), PeerId::random());
        let mut paths = Paths::new(PeerId::random(), false);
        paths.established(peer, id(1), &accepted(), now);
        assert_eq!(steps(&mut paths, [peer], now), []);
        assert_eq!(steps(&mut paths, [peer], now + UNTRIED), [Step::Try { peer, attempt: 0 }]);
        assert_eq!(steps(&mut paths, [peer], now + UNTRIED), []);
        let again = now + UNTRIED + PAUSE_BETWEEN_TRIES.0;
        assert_eq!(steps(&mut paths, [peer], again), [Step::Try { peer, attempt: 1 }]);
        paths.established(peer, id(2), &dialled(RELAY, PortUse::New), again);
        let later = again + 60_000 * MS;
        assert_eq!(steps(&mut paths, [peer], later), []);
        paths.closed(&peer, id(2));
        let as_no_neighbour = |paths: &mut Paths| paths.steps(&[peer].into(), &BTreeSet::new(), later);
        assert_eq!(as_no_neighbour(&mut paths), [], "the connection was idle");
        assert_eq!(steps(&mut paths, [peer], later), [Step::Try { peer, attempt: 0 }], "or it would take a relay");
        paths.restarted(&peer);
        assert_eq!(as_no_neighbour(&mut paths), [Step::Try { peer, attempt: 0 }]);
    }

    #[test]
    fn a_change_of_address_is_no_nat() {
        let now = Instant::now();
        let (mut paths, relay) = seen_at(HERE, now);
        paths.remove_own(&at(HERE));
        paths.add_own(&at("/ip4/192.168.7.3/tcp/4600"));
        assert_eq!(steps(&mut paths, [relay], now), []);
    }
}
