//! The baseline: every member periodically broadcasts its load to all others.
//!
//! Messages are minimal: a kind, a counter and 16 bits of load. The connection identifies the sender.

use std::time::Duration;

use coel_gossip::Status;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::load::{Load, STEP};
use crate::measures::{Measures, p99};

const MESSAGE_BYTES: usize = 6 + 1 + 2 + 2;

/// Returns the p99 staleness and the bytes per second per member, for a broadcast every `period`.
pub fn broadcast(size: usize, period: Duration, loss: f64, delay: &std::ops::Range<Duration>) -> (Duration, f64) {
    let mut rng = SmallRng::seed_from_u64(9);
    // All members behave alike, so simulating a few is enough.
    let seen = size.min(24);
    let mut measures = Measures::new(seen, seen);
    let steps = 60_000;
    for of in 0..seen {
        let (mut load, mut next) = (Load::new(&mut rng), period.mul_f64(rng.random()));
        let mut under_way: Vec<(Duration, usize, Status)> = Vec::new();
        for step in 0..steps / seen as u32 {
            let now = STEP * step;
            let status = load.step(&mut rng);
            measures.truth(of, status, now);
            while next < now + STEP {
                for observer in (0..seen).filter(|observer| *observer != of) {
                    if !rng.random_bool(loss) {
                        under_way.push((next + rng.random_range(delay.clone()), observer, status));
                    }
                }
                next += period;
            }
            under_way.sort_by_key(|(at, ..)| *at);
            let due = under_way.partition_point(|(at, ..)| *at < now + STEP);
            for (at, observer, status) in under_way.drain(..due) {
                measures.hears(observer, of, status, at);
            }
            // Skip the warm-up, before every member has been heard.
            measures.counts = now > period * 3;
        }
        measures.counts = false;
    }
    let bytes = (size - 1) as f64 * MESSAGE_BYTES as f64 / period.as_secs_f64();
    (p99(&measures.staleness).unwrap_or_default(), bytes)
}
