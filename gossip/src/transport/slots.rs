//! A bounded slot table with fair eviction by source address.
//!
//! When the table is full, a new entry evicts the oldest entry of the source that holds the most. A client that floods
//! the table therefore evicts only itself and cannot lock others out.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

/// Occupied slots, oldest first.
pub(crate) struct Slots<T> {
    max: usize,
    taken: VecDeque<(Option<IpAddr>, T)>,
}

impl<T> Slots<T> {
    pub fn new(max: usize) -> Slots<T> {
        Slots { max: max.max(1), taken: VecDeque::new() }
    }

    /// Takes a slot for a client at `remote`. Returns the evicted entry, if any.
    pub fn take(&mut self, remote: &Multiaddr, newcomer: T) -> Option<T> {
        let is_full = self.taken.len() >= self.max;
        let evicted = if is_full { self.eviction_index().and_then(|index| self.taken.remove(index)) } else { None };
        self.taken.push_back((origin(remote), newcomer));
        evicted.map(|(_, holder)| holder)
    }

    pub fn retain(&mut self, mut keeps: impl FnMut(&T) -> bool) {
        self.taken.retain(|(_, holder)| keeps(holder));
    }

    /// Index of the oldest entry of the source that holds the most slots. Ties go to the oldest entry.
    fn eviction_index(&self) -> Option<usize> {
        let mut held: HashMap<_, usize> = HashMap::new();
        self.taken.iter().for_each(|(from, _)| *held.entry(from).or_default() += 1);
        let most = held.values().max()?;
        self.taken.iter().position(|(from, _)| held[from] == *most)
    }
}

/// The source that slots are counted by: an IPv4 address or an IPv6 /64.
fn origin(remote: &Multiaddr) -> Option<IpAddr> {
    match remote.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(ip: &str) -> Multiaddr {
        let family = if ip.contains(':') { "ip6" } else { "ip4" };
        format!("/{family}/{ip}/tcp/1").parse().expect("a multiaddress")
    }

    #[test]
    fn source_with_most_slots_is_evicted_first() {
        let mut slots = Slots::new(4);
        assert_eq!(slots.take(&from("10.0.0.9"), 0), None);
        for number in 1..4 {
            assert_eq!(slots.take(&from("10.0.0.1"), number), None);
        }
        assert_eq!(slots.take(&from("10.0.0.2"), 4), Some(1), "the oldest entry of the largest source is evicted");
        assert_eq!(slots.take(&from("10.0.0.1"), 5), Some(2));
        slots.retain(|number| *number != 5);
        assert_eq!(slots.take(&from("10.0.0.3"), 6), None, "one slot was free");
        assert_eq!(slots.take(&from("10.0.0.4"), 7), Some(0), "each has one, so the oldest goes");
    }

    #[test]
    fn ipv6_prefix_counts_as_one_source() {
        let mut slots = Slots::new(3);
        for (number, ip) in ["2001:db8::1", "2001:db8:0:1::1", "2001:db8:0:1::2"].into_iter().enumerate() {
            slots.take(&from(ip), number);
        }
        assert_eq!(slots.take(&from("2001:db8:0:2::1"), 3), Some(1));
    }
}
