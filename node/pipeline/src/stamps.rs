//! Divides a message's trip along a route among its stages and links, although the nodes' clocks differ.
//!
//! Each node stamps the message with its own clock. That gives a stage's time directly. The stamps at the two ends of a
//! link differ by its delay plus an unknown offset, so they show only how much slower a message was than the fastest one
//! on that link. The offsets cancel around the route, which gives the sum of those fastest delays. Only that sum is
//! estimated: it is divided among the links in proportion to their ping times.

use std::time::Duration;

use crate::settings::HOPS_MAX;

/// The stamps of the longest route: the entry's at both ends, and one for each stage.
pub const STAMPS_MAX: usize = HOPS_MAX + 2;
/// The largest expected difference between the rates of two clocks. A link's fastest delay is forgotten at this rate.
const DRIFT: f64 = 1e-4;

/// A message's stay at one node, by that node's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    pub received_us: u64,
    pub sent_us: u64,
    /// The round trip to the node that sent the message. Only an attempt's first message has it.
    pub ping_us: u32,
}

/// The times of one message along its route: a link and a stage in turn, and then the link back.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Trip {
    /// The busy time of each link and stage. Time that overlaps with the previous message is not counted again.
    pub busy: Vec<Duration>,
    /// The latency of each link and stage, as if no other message were in flight.
    pub alone: Vec<Duration>,
}

/// The measurements of one attempt's route.
#[derive(Debug)]
pub struct RouteClock {
    links: Vec<Link>,
}

#[derive(Clone, Debug)]
struct Link {
    ping_us: f64,
    /// The smallest recent delay, including the offset between the clocks.
    fastest_us: f64,
    /// The receiver's stamp on the previous message.
    previous: Option<Stamp>,
}

fn between(earlier_us: u64, later_us: u64) -> f64 {
    later_us as f64 - earlier_us as f64
}

impl RouteClock {
    pub fn new(stages: usize) -> Self {
        Self { links: vec![Link { ping_us: 0.0, fastest_us: f64::INFINITY, previous: None }; stages + 1] }
    }

    /// The times of a message that has returned to the entry. There are none unless every node has stamped it.
    pub fn measure(&mut self, stamps: &[Stamp]) -> Trip {
        if stamps.len() != self.links.len() + 1 {
            return Trip::default();
        }
        for (link, ends) in self.links.iter_mut().zip(stamps.windows(2)) {
            let age_us = link.previous.map_or(0.0, |previous| between(previous.received_us, ends[1].received_us));
            let delay_us = between(ends[0].sent_us, ends[1].received_us);
            link.fastest_us = delay_us.min(link.fastest_us + DRIFT * age_us.max(0.0));
            link.ping_us = link.ping_us.max(ends[1].ping_us.into());
        }
        let fastest_us = self.links.iter().map(|link| link.fastest_us).sum::<f64>().max(0.0);
        let pings_us = self.links.iter().map(|link| link.ping_us).sum::<f64>().max(1.0);
        let trip_us = between(stamps[0].sent_us, stamps[self.links.len()].received_us);
        // The cast turns a negative time into 0.
        let duration = |us: f64| Duration::from_micros(us.min(trip_us).round() as u64);

        let mut trip = Trip::default();
        for (link, ends) in self.links.iter_mut().zip(stamps.windows(2)) {
            let stamp = ends[1];
            let excess_us = between(ends[0].sent_us, stamp.received_us) - link.fastest_us;
            let latency_us = fastest_us * link.ping_us / pings_us;
            let mut stage_us = between(stamp.received_us, stamp.sent_us);
            let mut since_previous_us = f64::INFINITY;
            if let Some(previous) = link.previous.replace(stamp) {
                since_previous_us = between(previous.received_us, stamp.received_us);
                stage_us = stage_us.min(between(previous.sent_us, stamp.sent_us));
            }
            trip.busy.extend([(latency_us + excess_us).min(since_previous_us), stage_us].map(duration));
            trip.alone.extend([latency_us + excess_us.min(since_previous_us), stage_us].map(duration));
        }
        // The last stamp is the entry's.
        trip.busy.pop();
        trip.alone.pop();
        trip
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How far the clocks of two stages and of the entry are ahead, in milliseconds.
    const OFFSETS_MS: [u64; 3] = [7_000_000, 3, 500_000];
    const PINGS_MS: [u32; 3] = [2, 80, 2];

    /// The stamps of a message that leaves at `start_ms` and takes these times on links and stages.
    fn stamps(start_ms: u64, times_ms: [u64; 5]) -> Vec<Stamp> {
        let stamp = |node: usize, received_ms: u64, sent_ms: u64| Stamp {
            received_us: 1000 * (OFFSETS_MS[node] + received_ms),
            sent_us: 1000 * (OFFSETS_MS[node] + sent_ms),
            ping_us: 1000 * PINGS_MS[node],
        };
        let mut stamps = vec![stamp(2, start_ms, start_ms)];
        let mut now_ms = start_ms;
        for (node, times) in times_ms.chunks(2).enumerate() {
            let received_ms = now_ms + times[0];
            now_ms = received_ms + times.get(1).unwrap_or(&0);
            stamps.push(stamp(node, received_ms, now_ms));
        }
        stamps
    }

    fn in_ms(times: &[Duration]) -> Vec<u64> {
        times.iter().map(|time| (time.as_secs_f64() * 1e3).round() as u64).collect()
    }

    fn measure(clock: &mut RouteClock, start_ms: u64, times_ms: [u64; 5]) -> Vec<u64> {
        in_ms(&clock.measure(&stamps(start_ms, times_ms)).busy)
    }

    #[test]
    fn latency_and_low_bandwidth_are_each_found_on_their_own_link() {
        let mut clock = RouteClock::new(2);
        assert_eq!(measure(&mut clock, 0, [1, 0, 40, 0, 1]), [1, 0, 40, 0, 1]);
        assert_eq!(measure(&mut clock, 100, [300, 9, 40, 7, 1]), [300, 9, 40, 7, 1]);
    }

    #[test]
    fn a_wait_behind_the_previous_chunk_counts_once() {
        let mut clock = RouteClock::new(2);
        measure(&mut clock, 0, [1, 100, 40, 5, 1]);
        assert_eq!(measure(&mut clock, 0, [1, 200, 40, 5, 1]), [0, 100, 40, 5, 1]);
    }

    #[test]
    fn windows_in_flight_together_share_the_busy_time_but_each_has_the_whole_latency() {
        let mut clock = RouteClock::new(2);
        measure(&mut clock, 0, [1, 2, 40, 2, 1]);
        let trip = clock.measure(&stamps(10, [1, 2, 40, 2, 1]));
        assert_eq!(in_ms(&trip.busy), [1, 2, 10, 2, 1]);
        assert_eq!(in_ms(&trip.alone), [1, 2, 40, 2, 1]);
    }

    #[test]
    fn a_wait_for_bandwidth_behind_the_previous_chunk_is_no_part_of_a_step() {
        let mut clock = RouteClock::new(2);
        measure(&mut clock, 0, [1, 0, 40, 0, 1]);
        measure(&mut clock, 100, [1, 0, 140, 0, 1]);
        let trip = clock.measure(&stamps(100, [1, 0, 240, 0, 1]));
        assert_eq!([in_ms(&trip.busy)[2], in_ms(&trip.alone)[2]], [100, 140]);
    }

    #[test]
    fn missing_stamps_give_no_times_and_false_ones_no_more_than_the_trip() {
        let mut stamps = stamps(0, [1, 2, 40, 2, 1]);
        assert_eq!(RouteClock::new(3).measure(&stamps), Trip::default());
        stamps[1].sent_us = u64::MAX;
        assert_eq!(RouteClock::new(2).measure(&stamps).busy.into_iter().max(), Some(Duration::from_millis(46)));
    }
}
