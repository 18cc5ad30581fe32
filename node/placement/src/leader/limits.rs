//! Limits how often measurements alone move layers or experts. Both kinds of move count towards every limit.

use std::time::{Duration, Instant};

use super::HOUR;

/// The minimum interval between adopting new reports, which change constantly with traffic.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// After this many moves in an hour, no new reports are adopted.
const MOVES_PER_HOUR: usize = 6;
/// The minimum time before layers move again. It doubles with each move in the last hour.
const HOLD_FOR: Duration = Duration::from_secs(15);

/// The times of the recent moves that only measurements have caused.
#[derive(Debug, Default)]
pub(super) struct MoveLimits {
    moved: Vec<Instant>,
}

impl MoveLimits {
    pub fn count(&mut self, now: Instant) {
        self.moved.retain(|at| now < *at + HOUR);
        self.moved.push(now);
    }

    /// Whether plans may adopt new reports, if they last did so at `taken`.
    pub fn allows_reports(&self, taken: Option<Instant>, now: Instant) -> bool {
        taken.is_none_or(|taken| now >= taken + REPORT_INTERVAL) && self.in_last_hour(now) < MOVES_PER_HOUR
    }

    /// The time for which layers stay after they have moved.
    pub fn hold(&self, now: Instant) -> Duration {
        HOLD_FOR * 2u32.pow(self.in_last_hour(now).min(8) as u32)
    }

    fn in_last_hour(&self, now: Instant) -> usize {
        self.moved.iter().filter(|at| now < **at + HOUR).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_lengthen_the_hold_and_stop_reports_for_an_hour() {
        let now = Instant::now();
        let mut limits = MoveLimits::default();
        for _ in 0..5 {
            limits.count(now);
        }
        assert_eq!((limits.hold(now).as_secs(), limits.allows_reports(None, now)), (480, true));
        limits.count(now);
        assert_eq!((limits.hold(now).as_secs(), limits.allows_reports(None, now)), (960, false));
        assert_eq!((limits.hold(now + HOUR).as_secs(), limits.allows_reports(Some(now), now + HOUR)), (15, true));
    }
}
