//! Chooses the wire precision of an expert call under `--wire auto`.
//!
//! [`CallTimes`] is pure: it predicts the latency of a call to one host from earlier calls. Rows are rounded only on a
//! link that was measured to be slow, and never more coarsely than allowed. If call sizes stop varying, the bandwidth
//! estimate decays. A finer precision is then chosen, and its larger calls measure the link again. The effect of a
//! precision on output quality is not modelled here.

use std::time::Duration;

use coel_common::rounding::WirePrecision;

/// The factor by which the weight of earlier samples decays at each call.
const DECAY: f64 = 0.99;
/// Minimum sample weight for a slope estimate.
const CALLS_MIN: f64 = 4.0;
/// A finer precision is preferred unless it makes the call slower by more than this factor.
const SLOWDOWN_MAX: f64 = 1.1;
/// The time that rounding and Rice coding add per row value, in seconds. It covers the call and its reply, on both the
/// home and the host (`coel-testnet bench calls`).
const ROUNDING_S: f64 = 2e-9;

/// Above this bandwidth, in bytes per second, copying and encryption are the bottleneck, so rows are not rounded.
const FAST_BYTES_S: f64 = 150e6;

/// Below this bandwidth, in bytes per second, difference coding saves more link time than it takes to compute.
const DIFFERENCES_BYTES_S: f64 = 5e6;
/// A call with at least this many pairs counts as prefill.
const PROMPT_PAIRS: usize = 64;

/// An exponentially weighted least-squares linear regression.
#[derive(Debug, Clone, Copy, Default)]
struct Regression {
    weight: f64,
    /// The weighted means of `x` and `y`.
    x: f64,
    y: f64,
    /// Weighted sums of squares and cross products about the means.
    xx: f64,
    xy: f64,
    yy: f64,
}

impl Regression {
    fn note(&mut self, x: f64, y: f64) {
        self.weight = self.weight * DECAY + 1.0;
        let dx = x - self.x;
        let dy = y - self.y;
        self.x += dx / self.weight;
        self.y += dy / self.weight;
        self.xx = self.xx * DECAY + dx * (x - self.x);
        self.xy = self.xy * DECAY + dx * (y - self.y);
        self.yy = self.yy * DECAY + dy * (y - self.y);
    }

    /// The slope minus three standard errors, clamped at 0, so that noise alone does not produce a positive slope.
    fn slope(&self) -> f64 {
        if self.weight < CALLS_MIN || self.xx < 1.0 {
            return 0.0;
        }
        let slope = self.xy / self.xx;
        let variance = (self.yy - slope * self.xy).max(0.0) / (self.weight - 2.0);
        (slope - 3.0 * (variance / self.xx).sqrt()).max(0.0)
    }

    fn at(&self, x: f64) -> f64 {
        let slope = self.slope();
        (self.y - slope * self.x).max(0.0) + slope * x
    }
}

/// The size of one expert call.
#[derive(Debug, Clone, Copy)]
pub struct CallSize {
    /// The number of values in all rows.
    pub values: usize,
    /// (row, expert) pairs.
    pub pairs: usize,
    /// Whether the host holds all of the call's experts as slices.
    pub is_sliced: bool,
}

/// A latency model for the calls to one host, fitted to recent calls.
#[derive(Debug, Clone, Copy, Default)]
pub struct CallTimes {
    /// Link seconds as a function of the bytes sent and received.
    link: Regression,
    /// Host seconds as a function of the number of pairs.
    host: Regression,
    /// Link seconds per byte as of the latest prefill call. Decode calls vary too little in size to estimate it.
    prompt_byte_s: f64,
}

impl CallTimes {
    /// Records a call. `took` is its total latency, and `at_host` is the part that the host reports having spent on it.
    pub(crate) fn note(&mut self, pairs: usize, bytes: usize, took: Duration, at_host: Duration) {
        let at_host = at_host.min(took);
        self.link.note(bytes as f64, (took - at_host).as_secs_f64());
        self.host.note(pairs as f64, at_host.as_secs_f64());
        if pairs >= PROMPT_PAIRS {
            self.prompt_byte_s = self.link.slope();
        }
    }

    /// Whether the link is slow enough for `auto` to fuse and prune rows.
    pub(crate) fn is_slow(&self) -> bool {
        self.prompt_byte_s > 1.0 / FAST_BYTES_S
    }

    /// Whether the link is slow enough for `auto` to use difference coding.
    pub(crate) fn wants_differences(&self) -> bool {
        self.prompt_byte_s > 1.0 / DIFFERENCES_BYTES_S
    }

    /// The finest precision, down to `coarsest`, whose predicted latency is close to the lowest.
    pub fn choose(&self, coarsest: WirePrecision, call: CallSize) -> WirePrecision {
        if self.link.slope() < 1.0 / FAST_BYTES_S {
            return WirePrecision::Exact;
        }
        let seconds = |precision: WirePrecision| {
            let values = call.values as f64;
            let rounding = if matches!(precision, WirePrecision::Bits(_)) { values * ROUNDING_S } else { 0.0 };
            self.link.at(values * precision.bytes(call.is_sliced)) + self.host.at(call.pairs as f64) + rounding
        };
        let least = coarsest.and_finer().map(seconds).fold(f64::INFINITY, f64::min);
        coarsest.and_finer().find(|precision| seconds(*precision) <= least * SLOWDOWN_MAX).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Simulates a request of 24 prefill calls and 2,000 decode calls. Returns the precision chosen for each.
    fn answer(times: &mut CallTimes, coarsest: WirePrecision, bytes_s: f64, round_trip_s: f64) -> Vec<WirePrecision> {
        let mut rng = SmallRng::seed_from_u64(1);
        let call = |index| {
            let rows = if index < 24 { rng.random_range(100..200) } else { 1 };
            let size = CallSize { values: rows * 2048, pairs: rows * 2, is_sliced: false };
            let precision = times.choose(coarsest, size);
            let bytes = size.values as f64 * precision.bytes(false);
            let at_host = Duration::from_micros(300 + 20 * size.pairs as u64);
            let link = Duration::from_secs_f64(round_trip_s + bytes / bytes_s + rng.random_range(0.0..5e-4));
            times.note(size.pairs, bytes as usize, link + at_host, at_host);
            precision
        };
        (0..2024).map(call).collect()
    }

    fn count(chosen: &[WirePrecision], precision: WirePrecision) -> usize {
        chosen.iter().filter(|chosen| **chosen == precision).count()
    }

    #[test]
    fn rounding_applies_only_on_a_slow_link_and_within_the_limit() {
        let (mut times, high) = (CallTimes::default(), WirePrecision::HIGH);
        assert_eq!(count(&answer(&mut times, high, 5e9, 1e-4), WirePrecision::Exact), 2024);
        let slow = answer(&mut times, high, 1.25e6, 1e-3);
        assert!(count(&slow, high) > 1950, "{}", count(&slow, high));
        assert!(slow.iter().all(|chosen| !matches!(chosen, WirePrecision::Bits(..8))));
        assert_eq!(count(&answer(&mut times, high, 5e9, 1e-4)[24..], WirePrecision::Exact), 2000);
    }

    #[test]
    fn a_link_as_fast_as_loopback_is_not_rounded() {
        let chosen = answer(&mut CallTimes::default(), WirePrecision::BALANCED, 3e8, 1e-4);
        assert_eq!(count(&chosen, WirePrecision::Exact), 2024);
    }

    #[test]
    fn each_prefill_updates_whether_a_link_is_slow() {
        let mut times = CallTimes::default();
        let is_slow = [5e9, 12.5e6, 1.25e6, 5e9].map(|bytes_s| {
            answer(&mut times, WirePrecision::BALANCED, bytes_s, 1e-3);
            (times.is_slow(), times.wants_differences())
        });
        assert_eq!(is_slow, [(false, false), (true, false), (true, true), (false, false)]);
    }

    #[test]
    fn a_high_latency_link_rounds_prefill_but_not_decode() {
        let chosen = answer(&mut CallTimes::default(), WirePrecision::BALANCED, 12.5e6, 0.04);
        assert_eq!(chosen[0], WirePrecision::Exact, "nothing is known yet");
        assert!(chosen[8..24].iter().all(|chosen| matches!(chosen, WirePrecision::Bits(_))), "{:?}", &chosen[..24]);
        assert_eq!(count(&chosen[24..], WirePrecision::Exact), 2000);
    }
}
