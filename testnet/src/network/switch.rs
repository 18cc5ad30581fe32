//! Which packet goes over which link, and what each link has carried.
//!
//! Owns a link for each direction between two machines, and the cuts. The invariant: every packet that was sent is counted once, as
//! carried, lost or dropped. It is pure: it sees a packet's header, and neither a device nor a clock.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::link::{Fate, Link, Shape};

/// What a link was given to carry so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes of the packets that arrived, or will.
    pub bytes: u64,
    /// Packets that arrived, or will.
    pub packets: u64,
    /// Packets that were lost on the way, on a cut link too.
    pub lost: u64,
    /// Packets that found too many waiting.
    pub dropped: u64,
}

impl Traffic {
    /// What came after an earlier moment.
    pub fn since(self, earlier: Self) -> Self {
        Self {
            bytes: self.bytes - earlier.bytes,
            packets: self.packets - earlier.packets,
            lost: self.lost - earlier.lost,
            dropped: self.dropped - earlier.dropped,
        }
    }
}

/// From one machine to another.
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
    /// Machines that all reach one another over wires without limits.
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

    /// What each link was given to carry, by sender, then by receiver.
    pub fn traffic(&self) -> Vec<Traffic> {
        self.directions.iter().map(|direction| direction.traffic).collect()
    }

    /// Cuts all links between these machines and the others, and mends all other links. What crosses the cut is lost, and nobody is told.
    pub fn cut_off(&mut self, machines: &[usize]) {
        for (index, direction) in self.directions.iter_mut().enumerate() {
            let [from, to] = [index / self.machines, index % self.machines].map(|machine| machines.contains(&machine));
            direction.is_cut = from != to;
        }
    }

    /// A machine sends an IP packet: to whom it goes, and when it arrives there.
    pub fn send(&mut self, from: usize, packet: &[u8], now: Instant) -> Option<(usize, Instant)> {
        let to = receiver(packet).filter(|&to| to < self.machines)?;
        let Direction { link, is_cut, traffic } = &mut self.directions[from * self.machines + to];
        match if *is_cut { Fate::Lost } else { link.send(packet.len(), now, &mut self.rng) } {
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

    /// A packet was handed over so long after it was due.
    pub fn was_late(&mut self, by: Duration) {
        self.lateness.add(by);
    }

    /// How late packets were handed over since the last call.
    pub fn take_lateness(&mut self) -> Lateness {
        std::mem::take(&mut self.lateness)
    }
}

/// The address of a machine.
pub fn address(machine: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 46, 0, machine as u8 + 1)
}

/// The second address that leads to the machine with this one.
pub fn second_address(first: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::new(10, 46, 1, first.octets()[3])
}

/// The machine that a packet is for, if it is for one.
fn receiver(packet: &[u8]) -> Option<usize> {
    let is_ipv4 = packet.first().is_some_and(|first| first >> 4 == 4);
    match packet.get(16..20)? {
        [10, 46, 0 | 1, number] if is_ipv4 => usize::from(*number).checked_sub(1),
        _ => None,
    }
}

/// How late packets were, in powers of two.
#[derive(Debug, Clone, Default)]
pub struct Lateness {
    /// At index `n`, packets that were late by less than `2^n` microseconds, and not by less than half of that.
    counts: [u64; 32],
}

impl Lateness {
    fn add(&mut self, by: Duration) {
        let micros = by.as_micros() as u64;
        let index = (u64::BITS - micros.leading_zeros()) as usize;
        self.counts[index.min(self.counts.len() - 1)] += 1;
    }

    /// This share of the packets was late by less than that.
    pub fn bound(&self, share: f64) -> Duration {
        let wanted = (self.counts.iter().sum::<u64>() as f64 * share).ceil() as u64;
        let mut below = 0;
        let reaches = |count: &u64| {
            below += count;
            below >= wanted
        };
        let index = self.counts.iter().position(reaches).unwrap_or(0);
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

    /// To whom packets from each machine get, of three.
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
