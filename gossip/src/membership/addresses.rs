//! The address book: each peer's registered addresses, and those learned from identify, mDNS and dials.
//!
//! Learned addresses are bounded, and no address has a `/p2p` part. The book does not know which peers are connected or
//! when to dial.
//!
//! An address of this machine is learned only for a peer that runs on this machine. Every host has 127.0.0.1, and
//! container hosts share the same bridge addresses, so for a remote peer such an address would reach the wrong node. A
//! single-machine mesh, however, may have nothing but loopback.

mod ranking;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};

pub use ranking::rank_addresses;
pub(crate) use ranking::rank_circuits;

/// Maximum number of learned addresses per peer. The least recently confirmed is evicted.
pub(crate) const LEARNED_MAX: usize = 16;
/// Maximum number of non-members whose addresses are kept, in case they join.
const STRANGERS_MAX: usize = 256;
/// Number of consecutive TCP-only dials. Two refusals mark a peer down, and an exiting process may reset one attempt
/// instead of refusing it.
const TCP_ONLY_ATTEMPTS: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct AddressBook {
    members: BTreeMap<PeerId, Entry>,
    strangers: BTreeMap<PeerId, Entry>,
    /// Non-members, oldest first.
    stranger_order: VecDeque<PeerId>,
    /// Local IP addresses that this node listens on.
    own: BTreeSet<IpAddr>,
}

#[derive(Debug, Default)]
struct Entry {
    /// The registered addresses.
    given: Vec<Multiaddr>,
    /// Most recently confirmed first.
    learned: VecDeque<Multiaddr>,
    /// The last address that a dial succeeded at. Addresses that the peer merely claims do not evict it.
    proven: Option<Multiaddr>,
    /// The listen addresses that the peer reported last.
    listens: Vec<Multiaddr>,
    /// The last TCP address that a dial succeeded at.
    proven_tcp: Option<SocketAddr>,
}

impl Entry {
    fn addresses(&self) -> Vec<Multiaddr> {
        let given = self.given.iter().filter(|address| !self.learned.contains(address));
        self.learned.iter().chain(given).cloned().collect()
    }

    /// Returns whether the address was unknown.
    fn learn(&mut self, address: Multiaddr) -> bool {
        let before = self.learned.iter().position(|known| *known == address);
        let unknown = before.is_none() && !self.given.contains(&address);
        if let Some(before) = before {
            self.learned.remove(before);
        }
        self.learned.push_front(address);
        if self.learned.len() > LEARNED_MAX
            && let Some(oldest) = self.learned.iter().rposition(|known| Some(known) != self.proven.as_ref())
        {
            self.learned.remove(oldest);
        }
        unknown
    }
}

/// The leading IP address of a multiaddress. `None` for a host name.
pub(crate) fn ip(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(ip.into()),
        _ => None,
    }
}

/// Whether the address is IPv6 link-local. It cannot be dialled, because it has no scope id.
pub fn is_of_one_link(address: &Multiaddr) -> bool {
    matches!(ip(address), Some(IpAddr::V6(ip)) if ip.is_unicast_link_local())
}

/// Whether the address looks globally routable. Host names are assumed to be.
pub fn is_global(address: &Multiaddr) -> bool {
    match ip(address) {
        Some(IpAddr::V4(ip)) => {
            // 100.64.0.0/10 is carrier-grade NAT.
            let is_shared = ip.octets()[0] == 100 && ip.octets()[1] & 0xc0 == 64;
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared)
        }
        Some(IpAddr::V6(ip)) => !(ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local()),
        None => true,
    }
}

pub(crate) fn is_tcp(address: &Multiaddr) -> bool {
    address.iter().any(|part| matches!(part, Protocol::Tcp(_)))
}

/// Splits the trailing `/p2p/ID` off, if there is one.
pub(crate) fn split_peer(address: &Multiaddr) -> (Multiaddr, Option<PeerId>) {
    let mut address = address.clone();
    match address.pop() {
        Some(Protocol::P2p(peer)) => (address, Some(peer)),
        Some(other) => (address.with(other), None),
        None => (address, None),
    }
}

impl AddressBook {
    /// Adds a listen address of this node. Returns whether its IP is new.
    pub fn add_own(&mut self, address: &Multiaddr) -> bool {
        ip(address).is_some_and(|ip| self.own.insert(ip))
    }

    /// Removes a local IP address, which may be reassigned to a member.
    pub fn remove_own(&mut self, address: &Multiaddr) {
        self.own.retain(|own| Some(*own) != ip(address));
    }

    /// Replaces the members and their registered addresses. Returns the members that have a new address.
    pub fn set_members(&mut self, members: &BTreeMap<PeerId, Vec<Multiaddr>>) -> Vec<PeerId> {
        let mut before = std::mem::take(&mut self.members);
        let mut changed = Vec::new();
        for (peer, addresses) in members {
            let take_stranger = || {
                self.stranger_order.retain(|known| known != peer);
                self.strangers.remove(peer)
            };
            let mut entry = before.remove(peer).or_else(take_stranger).unwrap_or_default();
            let known = entry.addresses();
            entry.given = addresses.iter().filter_map(|address| stripped(*peer, address)).collect();
            if entry.given.iter().any(|address| !known.contains(address)) {
                changed.push(*peer);
            }
            self.members.insert(*peer, entry);
        }
        changed
    }

    /// Records an address at which a dial succeeded. Returns whether it was unknown.
    pub fn confirm(&mut self, peer: PeerId, address: &Multiaddr) -> bool {
        let Some(address) = stripped(peer, address) else { return false };
        let entry = self.entry(peer);
        if let (Some(ip), Some(Protocol::Tcp(port))) = (ip(&address), address.iter().last()) {
            entry.proven_tcp = Some(SocketAddr::new(ip, port));
        }
        entry.proven = Some(address.clone());
        entry.learn(address)
    }

    /// Learns the listen addresses that a peer reported over a connection from `remote`. Returns whether any was
    /// unknown.
    pub fn identified(&mut self, peer: PeerId, listens: &[Multiaddr], remote: &Multiaddr) -> bool {
        let is_same_machine = ip(remote).is_some_and(|ip| self.is_local(ip));
        self.learn_all(peer, listens, is_same_machine, ip(remote))
    }

    /// Forgets and returns the addresses that the peer used to report but no longer does.
    pub fn retract(&mut self, peer: PeerId, listens: &[Multiaddr]) -> Vec<Multiaddr> {
        let direct = listens.iter().filter(|address| !is_of_one_link(address));
        let direct: Vec<_> = direct.filter_map(|address| stripped(peer, address)).collect();
        let entry = self.entry(peer);
        // Keep the learned addresses when truncating, or they could never be retracted.
        let mut kept = rank_addresses(direct.iter().cloned());
        kept.sort_by_key(|address| !entry.learned.contains(address));
        kept.truncate(LEARNED_MAX);
        let mut gone = std::mem::replace(&mut entry.listens, kept);
        gone.retain(|address| !direct.contains(address));
        entry.learned.retain(|address| !gone.contains(address));
        entry.proven_tcp.take_if(|port| gone.contains(&Multiaddr::from(port.ip()).with(Protocol::Tcp(port.port()))));
        gone
    }

    /// Learns the addresses in an mDNS announcement. Returns whether any was unknown.
    pub fn announced(&mut self, peer: PeerId, addresses: &[Multiaddr]) -> bool {
        // An announcement has no source address. Treat the peer as local if all its non-loopback addresses are ours.
        let mut non_loopback = addresses.iter().filter_map(ip).filter(|ip| !ip.is_loopback()).peekable();
        let is_same_machine = non_loopback.peek().is_some() && non_loopback.all(|ip| self.own.contains(&ip));
        self.learn_all(peer, addresses, is_same_machine, None)
    }

    /// Learns the best of `addresses`, preferring those at `remote`, the IP address that the peer is connected from.
    fn learn_all(
        &mut self,
        peer: PeerId,
        addresses: &[Multiaddr],
        is_same_machine: bool,
        remote: Option<IpAddr>,
    ) -> bool {
        // A local IP address leads to the peer only if it runs on this machine.
        let leads_there = |address: &Multiaddr| is_same_machine || !ip(address).is_some_and(|ip| self.is_local(ip));
        let mut best =
            rank_addresses(addresses.iter().filter_map(|address| stripped(peer, address)).filter(leads_there));
        if remote.is_some() {
            // The sort is stable, so this only moves the addresses at `remote` to the front.
            best.sort_by_key(|address| ip(address) != remote);
        }
        // Bounded before anything is stored: a peer can claim any number of addresses.
        best.truncate(LEARNED_MAX);
        let mut any_unknown = false;
        // The address learned last is dialled first.
        for address in best.into_iter().rev() {
            any_unknown |= self.entry(peer).learn(address);
        }
        any_unknown
    }

    /// Forgets an address of `peer` at which another peer answers.
    pub fn forget(&mut self, peer: &PeerId, address: &Multiaddr) {
        let (address, _) = split_peer(address);
        if let Some(entry) = self.members.get_mut(peer).or_else(|| self.strangers.get_mut(peer)) {
            entry.learned.retain(|known| *known != address);
            entry.given.retain(|known| *known != address);
        }
    }

    /// Every address of `peer`, the most recently confirmed first.
    pub fn of(&self, peer: &PeerId) -> Vec<Multiaddr> {
        self.members.get(peer).or_else(|| self.strangers.get(peer)).map(Entry::addresses).unwrap_or_default()
    }

    /// The member's TCP address at the IP of `remote`, if a dial has succeeded there. A refusal at any other port may
    /// come from a firewall.
    pub fn open_port(&self, peer: &PeerId, remote: &Multiaddr) -> Option<SocketAddr> {
        self.members.get(peer)?.proven_tcp.filter(|port| Some(port.ip()) == ip(remote))
    }

    /// The addresses to dial at the given attempt since the last connection.
    ///
    /// Most attempts use only TCP, if available. TCP reports a dead process at once, whereas QUIC has to time out.
    /// Weights also transfer faster over TCP, so a returning peer should not end up with QUIC alone.
    pub fn to_dial(&self, peer: &PeerId, attempt: u32) -> Vec<Multiaddr> {
        let mut addresses = self.of(peer);
        if attempt % (TCP_ONLY_ATTEMPTS + 1) < TCP_ONLY_ATTEMPTS && addresses.iter().any(is_tcp) {
            addresses.retain(is_tcp);
        }
        addresses
    }

    fn is_local(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.own.contains(&ip)
    }

    fn entry(&mut self, peer: PeerId) -> &mut Entry {
        if self.members.contains_key(&peer) {
            return self.members.get_mut(&peer).expect("the key was just checked");
        }
        if !self.strangers.contains_key(&peer) {
            if self.stranger_order.len() >= STRANGERS_MAX
                && let Some(oldest) = self.stranger_order.pop_front()
            {
                self.strangers.remove(&oldest);
            }
            self.stranger_order.push_back(peer);
        }
        self.strangers.entry(peer).or_default()
    }
}

/// The address without its `/p2p` part; `None` if that part names another peer, or if the address goes through a relay.
fn stripped(peer: PeerId, address: &Multiaddr) -> Option<Multiaddr> {
    let (address, named) = split_peer(address);
    let relayed = address.iter().any(|part| matches!(part, Protocol::P2pCircuit));
    (!relayed && !address.is_empty() && named.is_none_or(|named| named == peer)).then_some(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<Multiaddr> {
        texts.iter().map(|text| text.parse().expect("a multiaddress")).collect()
    }

    fn book_at(own: &[&str]) -> AddressBook {
        let mut book = AddressBook::default();
        addresses(own).iter().for_each(|address| _ = book.add_own(address));
        book
    }

    const HERE: [&str; 3] = ["/ip4/127.0.0.1/tcp/1", "/ip4/192.168.1.4/tcp/1", "/ip4/172.17.0.1/tcp/1"];
    const THERE: [&str; 3] = ["/ip4/127.0.0.1/tcp/9", "/ip4/192.168.1.5/tcp/9", "/ip4/172.17.0.1/tcp/9"];

    #[test]
    fn loopback_and_bridge_addresses_of_another_machine_are_not_learned() {
        let peer = PeerId::random();
        let mut book = book_at(&HERE);
        book.announced(peer, &addresses(&THERE));
        assert_eq!(book.of(&peer), addresses(&["/ip4/192.168.1.5/tcp/9"]));
        let mut book = book_at(&HERE);
        book.identified(peer, &addresses(&THERE), &addresses(&["/ip4/192.168.1.5/tcp/40000"])[0]);
        assert_eq!(book.of(&peer), addresses(&["/ip4/192.168.1.5/tcp/9"]));
    }

    #[test]
    fn a_neighbour_on_the_same_machine_is_found_over_loopback() {
        let peer = PeerId::random();
        let mut book = book_at(&HERE);
        book.announced(peer, &addresses(&["/ip4/127.0.0.1/tcp/9", "/ip4/192.168.1.4/tcp/9"]));
        assert_eq!(book.of(&peer).len(), 2);
        let mut book = book_at(&["/ip4/127.0.0.1/tcp/1"]);
        let remote = &addresses(&["/ip4/127.0.0.1/tcp/40000"])[0];
        assert!(book.identified(peer, &addresses(&["/ip4/127.0.0.1/tcp/9"]), remote));
        assert!(!book.identified(peer, &addresses(&["/ip4/127.0.0.1/tcp/9"]), remote), "nothing new");
    }

    #[test]
    fn undialable_and_other_peers_addresses_are_not_learned() {
        let (peer, other) = (PeerId::random(), PeerId::random());
        let mut book = AddressBook::default();
        let named = |peer: PeerId| format!("/ip4/10.0.0.1/tcp/1/p2p/{peer}");
        let claimed = addresses(&["/ip4/0.0.0.0/tcp/1", "/ip6/fe80::1/tcp/1", &named(other), &named(peer)]);
        book.announced(peer, &claimed);
        assert_eq!(book.of(&peer), addresses(&["/ip4/10.0.0.1/tcp/1"]));
    }

    #[test]
    fn every_fourth_dial_uses_all_transports() {
        let peer = PeerId::random();
        let mut book = AddressBook::default();
        let both = addresses(&["/ip4/10.0.0.1/udp/1/quic-v1", "/ip4/10.0.0.1/tcp/1"]);
        book.set_members(&BTreeMap::from([(peer, both.clone())]));
        assert_eq!(book.to_dial(&peer, 0), both[1..]);
        assert_eq!(book.to_dial(&peer, TCP_ONLY_ATTEMPTS), both);
        assert_eq!(book.to_dial(&peer, TCP_ONLY_ATTEMPTS + 1), both[1..]);
        book.set_members(&BTreeMap::from([(peer, both[..1].to_vec())]));
        assert_eq!(book.to_dial(&peer, 0), both[..1]);
    }

    #[test]
    fn registered_addresses_are_replaced_and_new_ones_reported() {
        let peer = PeerId::random();
        let mut book = AddressBook::default();
        let [old, new] = ["/ip4/10.0.0.1/tcp/1", "/ip4/10.0.0.1/tcp/2"].map(|text| addresses(&[text]));
        assert_eq!(book.set_members(&BTreeMap::from([(peer, old.clone())])), [peer]);
        assert_eq!(book.set_members(&BTreeMap::from([(peer, old)])), []);
        assert_eq!(book.set_members(&BTreeMap::from([(peer, new.clone())])), [peer]);
        assert_eq!(book.of(&peer), new);
        book.forget(&peer, &new[0]);
        assert_eq!(book.of(&peer), []);
    }

    #[test]
    fn only_non_members_are_evicted() {
        let peer = PeerId::random();
        let mut book = AddressBook::default();
        let address = &addresses(&["/ip4/10.0.0.1/tcp/1"])[0];
        book.confirm(peer, address);
        book.set_members(&BTreeMap::from([(peer, vec![])]));
        for port in 1..=STRANGERS_MAX + 10 {
            let port = port as u16;
            book.confirm(PeerId::random(), &address.clone().with(Protocol::Tcp(port)));
        }
        assert_eq!(book.of(&peer), std::slice::from_ref(address));
        assert_eq!(book.strangers.len(), STRANGERS_MAX);
        assert_eq!(book.stranger_order.len(), STRANGERS_MAX);
    }

    #[test]
    fn learned_addresses_are_bounded_and_the_latest_proven_comes_first() {
        let peer = PeerId::random();
        let mut book = AddressBook::default();
        for port in 1..=100u16 {
            book.confirm(peer, &format!("/ip4/10.0.0.1/tcp/{port}").parse().expect("a multiaddress"));
        }
        assert_eq!(book.of(&peer).len(), LEARNED_MAX);
        assert_eq!(book.of(&peer)[0], addresses(&["/ip4/10.0.0.1/tcp/100"])[0]);
    }

    #[test]
    fn addresses_are_ranked_before_they_are_truncated() {
        let (peer, mut book) = (PeerId::random(), book_at(&HERE));
        let useful = addresses(&["/ip4/10.99.0.1/tcp/9", "/ip4/192.168.1.5/tcp/9", "/ip4/203.0.113.1/tcp/4600"]);
        let (connected_from, lan, forwarded) = (&useful[0], &useful[1], &useful[2]);
        let containers = (1..=40).flat_map(|n| [format!("/ip6/fe80::{n}/tcp/9"), format!("/ip4/10.{n}.0.1/tcp/9")]);
        let mut listens: Vec<Multiaddr> = containers.map(|text| text.parse().expect("a multiaddress")).collect();
        listens.extend([lan.clone(), connected_from.clone()]);
        book.confirm(peer, forwarded);
        book.identified(peer, &listens, connected_from);
        let known = book.of(&peer);
        assert_eq!((&known[..2], known.len()), (&useful[..2], LEARNED_MAX));
        assert!(known.contains(forwarded), "a proven address is not evicted");

        book.retract(peer, &listens);
        listens.pop();
        assert_eq!(book.retract(peer, &listens), useful[..1]);
    }

    #[test]
    fn only_a_port_that_was_reached_counts_as_open() {
        let (peer, mut book) = (PeerId::random(), AddressBook::default());
        let all = addresses(&["/ip4/10.0.0.1/tcp/1", "/ip4/10.0.0.1/udp/1/quic-v1", "/ip4/10.0.0.2/tcp/1"]);
        book.set_members(&[(peer, all.clone())].into());
        book.retract(peer, &all);
        book.confirm(peer, &all[1]);
        assert_eq!(book.open_port(&peer, &all[1]), None, "a firewall may refuse TCP");
        book.confirm(peer, &all[0]);
        assert_eq!(book.open_port(&peer, &all[1]), "10.0.0.1:1".parse().ok());
        assert_eq!(book.open_port(&peer, &all[2]), None);
        book.retract(peer, &all[1..]);
        assert_eq!(book.open_port(&peer, &all[1]), None, "it listens elsewhere now");
    }

    #[test]
    fn retracted_address_is_forgotten() {
        let (peer, mut book) = (PeerId::random(), AddressBook::default());
        let all = addresses(&["/ip4/10.0.0.1/tcp/1", "/ip4/10.0.0.2/tcp/1", "/ip4/203.0.113.1/tcp/1"]);
        all.iter().rev().for_each(|address| assert!(book.confirm(peer, address)));
        assert!(book.retract(peer, &all[..1]).is_empty() && book.retract(peer, &all[..2]).is_empty());
        assert_eq!(book.retract(peer, &all[1..2]), all[..1]);
        assert_eq!(book.of(&peer), all[1..], "an address that the peer never reported is kept");
    }
}
