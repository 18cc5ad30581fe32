//! What calls cost besides the computing.
//!
//! Owns [`Way`], which is pure. A call of one row says how much longer than a ping it takes. One of many rows says how many bytes go through
//! in a second. How far away the host is, pings say, also where it has not been asked for a while. The invariant: the latest calls count
//! most, and no single one counts much.

use std::time::Instant;

use coel_model::serve::recent::Recent;

use crate::placement::WayReport;

/// Of what was seen before, so much still counts after each call.
const KEPT: f64 = 0.99;
/// Calls after which there is something to say.
const CALLS_MIN: u32 = 20;
/// Rows of a call that says how many bytes go through.
const PROMPT_ROWS: usize = 16;

/// The way to one host.
#[derive(Debug, Clone, Copy)]
pub struct Way {
    of_one_row: Recent,
    of_many: Recent,
}

impl Default for Way {
    fn default() -> Self {
        let none = Recent::new(KEPT, CALLS_MIN);
        Self { of_one_row: none, of_many: none }
    }
}

impl Way {
    /// A call of so many rows carried so many bytes in both directions, and took so long besides a ping and the computing.
    pub fn note(&mut self, rows: usize, bytes: usize, seconds: f64, now: Instant) {
        match rows {
            1 => self.of_one_row.note(bytes as f64, seconds, now),
            PROMPT_ROWS.. => self.of_many.note(bytes as f64, seconds, now),
            _ => {}
        }
    }

    /// What is known of it, once there were enough calls to tell.
    pub fn report(self, now: Instant) -> Option<WayReport> {
        let (small, least_s) = self.of_one_row.mean(now)?;
        let larger = self.of_many.mean(now).filter(|(bytes, seconds)| *bytes > small && *seconds > least_s);
        let bytes_s = larger.map(|(bytes, seconds)| (bytes - small) / (seconds - least_s));
        let call_s = least_s - bytes_s.map_or(0.0, |bytes_s| small / bytes_s);
        Some(WayReport { call_us: (call_s.max(0.0) * 1e6) as u32, bytes_s: bytes_s.map(|bytes_s| bytes_s as u64) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_of_prompts_tell_how_much_goes_through_and_those_of_tokens_what_a_call_takes() {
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
