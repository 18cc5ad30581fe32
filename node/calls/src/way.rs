//! Estimates the per-call overhead and the bandwidth of the link to a host. Pure.
//!
//! Single-row calls measure the latency beyond a ping, and large calls measure bandwidth. The round trip itself comes
//! from pings, so it stays current for hosts that are not being called. Both estimates are moving averages that favor
//! recent calls and limit the effect of any single one.

use std::time::Instant;

use coel_model::serve::recent::Recent;
use coel_placement::WayReport;

/// The factor by which the weight of earlier samples decays at each call.
const DECAY: f64 = 0.99;
/// Minimum number of calls for an estimate.
const CALLS_MIN: u32 = 20;
/// Minimum number of rows in a call that measures bandwidth.
const PROMPT_ROWS: usize = 16;

/// Statistics on the link to one host.
#[derive(Debug, Clone, Copy)]
pub struct Way {
    of_one_row: Recent,
    of_many: Recent,
}

impl Default for Way {
    fn default() -> Self {
        let none = Recent::new(DECAY, CALLS_MIN);
        Self { of_one_row: none, of_many: none }
    }
}

impl Way {
    /// Records a call. `bytes` counts both directions, and `seconds` excludes the ping round trip and the host's
    /// compute time.
    pub fn note(&mut self, rows: usize, bytes: usize, seconds: f64, now: Instant) {
        match rows {
            1 => self.of_one_row.note(bytes as f64, seconds, now),
            PROMPT_ROWS.. => self.of_many.note(bytes as f64, seconds, now),
            _ => {}
        }
    }

    /// The estimates, once there are enough samples.
    pub fn report(self, now: Instant) -> Option<WayReport> {
        // Fit a line through the means of small and large calls. Its slope gives the bandwidth, and its intercept the
        // overhead of a call.
        let (small_bytes, small_s) = self.of_one_row.mean(now)?;
        let large = self.of_many.mean(now).filter(|(bytes, seconds)| *bytes > small_bytes && *seconds > small_s);
        let bytes_s = large.map(|(large_bytes, large_s)| (large_bytes - small_bytes) / (large_s - small_s));
        let call_s = small_s - bytes_s.map_or(0.0, |bytes_s| small_bytes / bytes_s);
        Some(WayReport { call_us: (call_s.max(0.0) * 1e6) as u32, bytes_s: bytes_s.map(|bytes_s| bytes_s as u64) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefill_calls_measure_bandwidth_and_decode_calls_overhead() {
        let seconds = |bytes: usize| 0.002 + bytes as f64 / 1e7;
        let (mut way, now) = (Way::default(), Instant::now());
        (0..CALLS_MIN).for_each(|_| way.note(256, 1_000_000, seconds(1_000_000), now));
        assert_eq!(way.report(now), None);
        (0..CALLS_MIN).for_each(|_| way.note(1, 10_000, seconds(10_000), now));
        let report = way.report(now).unwrap();
        assert!((1_999..=2_001).contains(&report.call_us), "{report:?}");
        assert!((9_999_000..=10_001_000).contains(&report.bytes_s.unwrap()), "{report:?}");
        (0..1000).for_each(|_| way.note(1, 10_000, 0.5, now));
        let report = way.report(now).unwrap();
        assert!(report.call_us > 499_000 && report.bytes_s.is_none(), "it takes longer now: {report:?}");
    }
}
