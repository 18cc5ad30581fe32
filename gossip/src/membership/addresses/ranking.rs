//! Ranks addresses by how likely they are to work for another machine, so that truncating a list drops the worst.
//!
//! A container host has hundreds of addresses, nearly all of them on bridges and virtual interfaces that no other
//! machine can reach. Ranking is stable: addresses of equal rank keep their order.

use std::collections::HashMap;
use std::net::IpAddr;

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use super::{ip, is_global, is_of_one_link};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Scope {
    Global,
    Private,
    /// The first host of a private network, which is what Docker, libvirt and CNI plugins assign to their bridges.
    Bridge,
    LinkLocal,
    Loopback,
}

fn scope(address: &Multiaddr) -> Scope {
    match ip(address) {
        _ if is_global(address) => Scope::Global,
        Some(ip) if ip.is_loopback() => Scope::Loopback,
        Some(IpAddr::V4(ip)) if ip.is_link_local() => Scope::LinkLocal,
        Some(IpAddr::V4(ip)) if ip.octets()[3] == 1 => Scope::Bridge,
        Some(IpAddr::V6(ip)) if ip.segments()[4..] == [0, 0, 0, 1] => Scope::Bridge,
        _ => Scope::Private,
    }
}

/// Orders direct addresses from best to worst: global and private ones, likely container bridges, IPv4 link-local ones,
/// loopback. Drops those that cannot be dialled (unspecified and IPv6 link-local).
///
/// Global and private addresses of both IP families take turns, so many temporary IPv6 addresses do not displace the
/// LAN address.
pub fn rank_addresses(addresses: impl IntoIterator<Item = Multiaddr>) -> Vec<Multiaddr> {
    let is_dialable =
        |address: &Multiaddr| !is_of_one_link(address) && !ip(address).is_some_and(|ip| ip.is_unspecified());
    // Numbers the distinct IPs of each scope and IP family in order of appearance. That number is the IP's turn.
    let mut turns: HashMap<(Scope, bool), HashMap<Option<IpAddr>, usize>> = HashMap::new();
    let mut ranked = Vec::new();
    for address in addresses.into_iter().filter(is_dialable) {
        let scope = scope(&address);
        let ip = ip(&address);
        let is_ipv6 = ip.is_some_and(|ip| ip.is_ipv6());
        let group = turns.entry((scope, is_ipv6)).or_default();
        let next_turn = group.len();
        let turn = *group.entry(ip).or_insert(next_turn);
        // Global addresses share the tier of private ones.
        let tier = scope.max(Scope::Private);
        ranked.push(((tier, turn), address));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// Orders relayed addresses from best to worst. Relays take turns, so one with many addresses does not displace
/// another.
pub(crate) fn rank_circuits(circuits: impl IntoIterator<Item = Multiaddr>) -> Vec<Multiaddr> {
    let mut circuits: Vec<Multiaddr> = circuits.into_iter().collect();
    circuits.sort_by_key(scope);
    let mut turns = HashMap::new();
    let mut ranked = Vec::new();
    for circuit in circuits {
        let relay = circuit.iter().find_map(|part| if let Protocol::P2p(relay) = part { Some(relay) } else { None });
        let turn = turns.entry(relay).or_insert(0usize);
        ranked.push((*turn, circuit));
        *turn += 1;
    }
    ranked.sort_by_key(|(turn, _)| *turn);
    ranked.into_iter().map(|(_, circuit)| circuit).collect()
}

#[cfg(test)]
mod tests {
    use libp2p::PeerId;

    use super::*;

    fn tcp(ip: &str) -> Multiaddr {
        Multiaddr::from(ip.parse::<IpAddr>().expect("an IP address")).with(Protocol::Tcp(4600))
    }

    #[test]
    fn addresses_that_other_machines_reach_come_first() {
        let listed =
            ["127.0.0.1", "fe80::5", "169.254.0.9", "172.17.0.1", "0.0.0.0", "fd00::1", "10.0.0.7", "203.0.113.1"];
        let ranked = ["10.0.0.7", "203.0.113.1", "172.17.0.1", "fd00::1", "169.254.0.9", "127.0.0.1"];
        assert_eq!(rank_addresses(listed.map(tcp)), ranked.map(tcp));
    }

    #[test]
    fn temporary_ipv6_addresses_do_not_displace_the_lan_address() {
        let temporary = (2..30).map(|nth| tcp(&format!("2001:db8::{nth}")));
        let ranked = rank_addresses(temporary.chain([tcp("192.168.1.20")]));
        assert_eq!(ranked[..3], ["2001:db8::2", "192.168.1.20", "2001:db8::3"].map(tcp));
    }

    #[test]
    fn relays_take_turns_with_their_best_addresses() {
        let (first, second) = (PeerId::random(), PeerId::random());
        let through = |(ip, relay)| tcp(ip).with(Protocol::P2p(relay)).with(Protocol::P2pCircuit);
        let listed = [("172.17.0.1", first), ("10.0.0.7", first), ("203.0.113.1", first), ("10.0.0.8", second)];
        assert_eq!(rank_circuits(listed.map(through)), [2, 3, 1, 0].map(|nth| through(listed[nth])));
    }
}
