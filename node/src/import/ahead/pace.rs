//! Decides whether hashing waits for the peers to take what it has read. Pure.

use std::time::{Duration, Instant};

/// Behind a link slower than this, in bytes per second, a second read of the file costs no time, whereas waiting would
/// delay the registration by many minutes.
const RATE_MIN: f64 = 10e6;
/// How far the peers may fall behind that rate.
const LAG_MAX: Duration = Duration::from_secs(10);
/// If the importer can serve alone, waiting delays the first reply. It may then take `WAIT_MIN` plus `1 / WAIT_PARTS` of
/// the time.
const WAIT_MIN: Duration = Duration::from_millis(250);
const WAIT_PARTS: u32 = 8;

#[derive(Default)]
pub(super) struct Pace {
    /// The start of hashing, if the importer can serve the model alone.
    urgent_since: Option<Instant>,
    /// The time that hashing has waited, and the end of the latest wait.
    waited: Duration,
    waited_until: Option<Instant>,
    /// `None` while nothing waits for the peers.
    deadline: Option<Instant>,
    sent_bytes: u64,
    has_given_up: bool,
}

impl Pace {
    pub fn new(can_serve_alone: bool, now: Instant) -> Self {
        Self { urgent_since: can_serve_alone.then_some(now), ..Self::default() }
    }

    /// Records that hashing waits for `time`. Threads that wait at once count once.
    pub fn wait(&mut self, time: Duration, now: Instant) {
        let end = now + time;
        let start = self.waited_until.map_or(now, |until| until.max(now));
        self.waited += end.saturating_duration_since(start);
        self.waited_until = Some(end.max(start));
        self.has_given_up |= self.urgent_since.is_some_and(|since| self.waited > WAIT_MIN + (now - since) / WAIT_PARTS);
    }

    /// Whether the peers have kept up so far, given the bytes that wait for them and the total that they have taken.
    pub fn keeps_up(&mut self, waiting_bytes: u64, sent_bytes: u64, now: Instant) -> bool {
        // Each byte that the peers take extends the deadline by the time that it would take at `RATE_MIN`.
        let earned = Duration::from_secs_f64(sent_bytes.saturating_sub(self.sent_bytes) as f64 / RATE_MIN);
        let latest = now + LAG_MAX;
        let deadline = self.deadline.map_or(latest, |deadline| (deadline + earned).min(latest));
        self.deadline = (waiting_bytes > 0).then_some(deadline);
        self.sent_bytes = sent_bytes;
        self.has_given_up |= self.deadline.is_some_and(|deadline| deadline < now);
        !self.has_given_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_importer_that_can_serve_alone_waits_only_briefly() {
        let gives_up_at = |can_serve_alone, waited_ms| {
            let start = Instant::now();
            let mut pace = Pace::new(can_serve_alone, start);
            (0..100).find(|&second| {
                let now = start + Duration::from_secs(second);
                for _thread in 0..4 {
                    pace.wait(Duration::from_millis(waited_ms), now);
                }
                !pace.keeps_up(1, second * 12_000_000, now)
            })
        };
        assert_eq!([gives_up_at(true, 900), gives_up_at(true, 100), gives_up_at(false, 900)], [Some(0), None, None]);
    }

    #[test]
    fn hashing_stops_waiting_for_slow_or_stalled_peers() {
        let gives_up_at = |waiting_bytes, sent_mb: fn(u64) -> u64| {
            let (mut pace, start) = (Pace::default(), Instant::now());
            (0..100).find(|&s| !pace.keeps_up(waiting_bytes, sent_mb(s) * 1_000_000, start + Duration::from_secs(s)))
        };
        assert_eq!(gives_up_at(1, |s| 11 * s), None);
        assert_eq!(gives_up_at(1, |s| 5 * s), Some(21));
        assert_eq!(gives_up_at(1, |s| 900 * s.min(30)), Some(41), "earlier speed does not excuse a stall");
        assert_eq!(gives_up_at(0, |s| s), None, "the disk is slow, not the peer");
    }
}
