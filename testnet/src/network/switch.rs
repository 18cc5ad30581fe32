//! Routes packets to links, and counts each link's traffic.
//!
//! There is one link per ordered pair of machines, and partitions cut some of them. Each routed packet is counted once,
//! as delivered, lost or dropped. The switch reads only packet headers, and uses no device or clock.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::link::{Fate, Link, Shape};

/// A link's cumulative counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes of the packets that arrived, or will.
    pub bytes: u64,
    /// Packets that arrived, or will.
    pub packets: u64,
    /// Packets lost at random or to a partition.
    pub lost: u64,
    /// Packets dropped by a full queue.
    pub dropped: u64,
}

impl Traffic {
    /// The traffic since an earlier snapshot.
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            bytes: self.bytes - earlier.bytes,
            packets: self.packets - earlier.packets,
            lost: self.lost - earlier.lost,
            dropped: self.dropped - earlier.dropped,
        }
    }
}

/// The link from one machine to another.
#[derive(Debug, Clone)]
struct Direction {
    link: Link,
    is_cut: bool,
    traffic: Traffic,
}

/// All links among some machines.
#[derive(Debug)]
pub struct Switch {
    machines: usize,
    /// By sender, then by receiver.
    directions: Vec<Direction>,
    lateness: Lateness,
    rng: SmallRng,
}

impl Switch {
    /// Machines that are fully connected by unshaped links.
    pub fn new(machines: usize, seed: u64, now: Instant) -> Self {
        let direction =
            Direction { link: Link::new(Shape::default(), now), is_cut: false, traffic: Traffic::default() };
        let directions = vec![direction; machines * machines];
        Self { machines, directions, lateness: Lateness::default(), rng: SmallRng::seed_from_u64(seed) }
    }

    /// The link from one machine to another.
    pub fn link(&mut self, from: usize, to: usize) -> &mut Link {
        &mut self.directions[from * self.machines + to].link
    }

    /// Each link's counters, by sender, then by receiver.
    pub fn traffic(&self) -> Vec<Traffic> {
        self.directions.iter().map(|direction| direction.traffic).collect()
    }

    /// Partitions `machines` from the others, and heals any earlier partition. Packets that cross it are silently lost.
    pub fn cut_off(&mut self, machines: &[usize]) {
        for (index, direction) in self.directions.iter_mut().enumerate() {
            let from = index / self.machines;
            let to = index % self.machines;
            direction.is_cut = machines.contains(&from) != machines.contains(&to);
        }
    }

    /// Routes an IP packet. Returns its receiver and arrival time, or `None` if it does not arrive.
    pub fn send(&mut self, from: usize, packet: &[u8], now: Instant) -> Option<(usize, Instant)> {
        let to = receiver(packet).filter(|&to| to < self.machines)?;
        let Direction { link, is_cut, traffic } = &mut self.directions[from * self.machines + to];
        let fate = if *is_cut { Fate::Lost } else { link.send(packet.len(), now, &mut self.rng) };
        match fate {
            Fate::Arrives(due) => {
                traffic.packets += 1;
                traffic.bytes += packet.len() as u64;
                return Some((to, due));
            }
            Fate::Lost => traffic.lost += 1,
            Fate::Dropped => traffic.dropped += 1,
        }
        None
    }

    /// Records that a packet was delivered `by` after its due time.
    pub fn was_late(&mut self, by: Duration) {
        self.lateness.add(by);
    }

    /// Returns and resets the histogram of lateness.
    pub(crate) fn take_lateness(&mut self) -> Lateness {
        std::mem::take(&mut self.lateness)
    }
}

/// The address of a machine.
pub fn address(machine: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 46, 0, machine as u8 + 1)
}

/// The alternative address of the machine at `first`, for address changes.
pub fn second_address(first: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::new(10, 46, 1, first.octets()[3])
}

/// The index of the destination machine, if there is one.
fn receiver(packet: &[u8]) -> Option<usize> {
    let is_ipv4 = packet.first().is_some_and(|first| first >> 4 == 4);
    // These bytes of an IPv4 header are the destination address. Its third byte is 0 for an `address` and 1 for a
    // `second_address`, and its fourth counts machines from 1.
    match packet.get(16..20)? {
        [10, 46, 0 | 1, number] if is_ipv4 => usize::from(*number).checked_sub(1),
        _ => None,
    }
}

/// A histogram of delivery lateness, with power-of-two buckets.
#[derive(Debug, Clone, Default)]
pub(crate) struct Lateness {
    /// Bucket `n` counts lateness below `2^n` microseconds that is not in an earlier bucket.
    counts: [u64; 32],
}

impl Lateness {
    fn add(&mut self, by: Duration) {
        let micros = by.as_micros() as u64;
        let bit_length = (u64::BITS - micros.leading_zeros()) as usize;
        self.counts[bit_length.min(self.counts.len() - 1)] += 1;
    }

    /// An upper bound on the `share` quantile.
    pub(crate) fn bound(&self, share: f64) -> Duration {
        let rank = (self.counts.iter().sum::<u64>() as f64 * share).ceil() as u64;
        let mut cumulative = 0;
        let reaches_rank = |count: &u64| {
            cumulative += count;
            cumulative >= rank
        };
        let index = self.counts.iter().position(reaches_rank).unwrap_or(0);
        Duration::from_micros(1 << index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(to: Ipv4Addr) -> [u8; 40] {
        let mut packet = [0; 40];
        packet[0] = 0x45;
        packet[16..20].copy_from_slice(&to.octets());
        packet
    }

    /// The peers that each of three machines reaches.
    fn reached(switch: &mut Switch) -> [Vec<usize>; 3] {
        let now = Instant::now();
        [0, 1, 2].map(|from| {
            let mut sent = |to| switch.send(from, &packet(address(to)), now).map(|(to, _)| to);
            [0, 1, 2].into_iter().filter(|to| *to != from).filter_map(&mut sent).collect()
        })
    }

    #[test]
    fn packets_are_routed_by_destination_address() {
        let mut switch = Switch::new(3, 1, Instant::now());
        assert_eq!(reached(&mut switch), [vec![1, 2], vec![0, 2], vec![0, 1]]);
        let now = Instant::now();
        for unknown in [[10, 46, 0, 0], [10, 46, 0, 4], [10, 46, 2, 1], [224, 0, 0, 251]] {
            assert_eq!(switch.send(0, &packet(unknown.into()), now), None, "{unknown:?}");
        }
        let mut ipv6 = packet(address(1));
        ipv6[0] = 0x60;
        assert_eq!((switch.send(0, &ipv6, now), switch.send(0, &ipv6[..3], now)), (None, None));
        assert_eq!(switch.traffic()[1], Traffic { bytes: 40, packets: 1, lost: 0, dropped: 0 });
    }

    #[test]
    fn partition_blocks_only_crossing_packets() {
        let mut switch = Switch::new(3, 1, Instant::now());
        for side in [&[0][..], &[1, 2]] {
            switch.cut_off(side);
            assert_eq!(reached(&mut switch), [vec![], vec![2], vec![1]]);
        }
        assert_eq!(switch.traffic()[1].lost, 2);
        switch.cut_off(&[]);
        assert_eq!(reached(&mut switch), [vec![1, 2], vec![0, 2], vec![0, 1]]);
    }

    #[test]
    fn each_direction_has_a_shape_of_its_own() {
        let now = Instant::now();
        let mut switch = Switch::new(2, 1, now);
        let delay = Duration::from_millis(7);
        switch.link(0, 1).reshape(Shape { delay, ..Shape::default() });
        assert_eq!(switch.send(0, &packet(address(1)), now), Some((1, now + delay)));
        assert_eq!(switch.send(1, &packet(address(0)), now), Some((0, now)));
    }

    #[test]
    fn lateness_is_bounded_by_powers_of_two() {
        let mut lateness = Lateness::default();
        assert_eq!(lateness.bound(0.5), Duration::from_micros(1));
        (0..98).for_each(|_| lateness.add(Duration::from_micros(20)));
        (0..2).for_each(|_| lateness.add(Duration::from_millis(3)));
        assert_eq!(lateness.bound(0.5), Duration::from_micros(32));
        assert_eq!(lateness.bound(0.99), Duration::from_micros(4096));
    }
}
