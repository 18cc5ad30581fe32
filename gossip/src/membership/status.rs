//! The 16-bit load status that a node gossips, and the policy for sending it.
//!
//! The status is the two headroom bytes of the CoEL paper's Hello message. Sends are at least [`Policy::gap`] apart. An
//! unchanged status is not resent, because heartbeats already show that the node is alive. The caller measures the
//! headroom and delivers the messages.

use std::time::{Duration, Instant};

use super::counts::UpdateCounts;

/// A node's headroom, in 255ths: `0` is exhausted, `255` is idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Status {
    /// Free fraction of the memory budget.
    pub memory: u8,
    /// Free fraction of compute.
    pub compute: u8,
}

impl Status {
    /// Converts fractions in `0.0..=1.0`. Other values are clamped, and NaN counts as exhausted.
    pub fn from_shares(memory: f64, compute: f64) -> Status {
        // `as` saturates and maps NaN to zero, which is the cautious reading of a failed measurement.
        let byte = |share: f64| (share.clamp(0.0, 1.0) * 255.0).round() as u8;
        Status { memory: byte(memory), compute: byte(compute) }
    }

    /// Memory in the high byte, compute in the low one.
    pub(crate) const fn to_bits(self) -> u16 {
        (self.memory as u16) << 8 | self.compute as u16
    }

    /// The inverse of [`Status::to_bits`]; every pattern is a status.
    pub const fn from_bits(bits: u16) -> Status {
        Status { memory: (bits >> 8) as u8, compute: bits as u8 }
    }
}

/// Thresholds and rate limit for sending a status. Without the limit, a load that oscillates around a threshold would
/// flood the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Smallest change of either byte that is sent.
    pub threshold: u8,
    /// Low-memory watermark. A change that crosses it in either direction is sent, however small.
    pub low_memory: u8,
    /// Minimum interval between sends.
    pub gap: Duration,
    /// Heartbeat interval per neighbour, regardless of other traffic; below
    /// [`Thresholds::ask_after`](super::liveness::Thresholds::ask_after).
    pub pulse: Duration,
}

impl Default for Policy {
    /// Threshold 8/255 (about 3 %), low memory at 26/255 (about 10 %), gap 250 ms, heartbeat every second.
    fn default() -> Policy {
        Policy { threshold: 8, low_memory: 26, gap: Duration::from_millis(250), pulse: Duration::from_secs(1) }
    }
}

/// An input to [`Publisher`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The node measured its load.
    Set(Status),
    /// Time passed.
    Tick,
}

/// Remembers what was sent last and decides whether the current status is worth sending.
#[derive(Clone, Debug)]
pub struct Publisher {
    policy: Policy,
    current: Option<Status>,
    sent: Option<(Status, Instant)>,
    counts: UpdateCounts,
}

impl Publisher {
    pub fn new(policy: Policy) -> Publisher {
        Publisher { policy, current: None, sent: None, counts: UpdateCounts::default() }
    }

    /// Returns the status to send now, if any; the caller sends it.
    pub fn handle(&mut self, input: Input, now: Instant) -> Option<Status> {
        if let Input::Set(status) = input {
            self.set(status);
        }
        let current = self.current?;
        if !self.due(current, now) {
            return None;
        }
        self.sent = Some((current, now));
        self.counts.sent += 1;
        Some(current)
    }

    pub(crate) fn counts(&self) -> UpdateCounts {
        self.counts
    }

    fn set(&mut self, status: Status) {
        let previous = self.current.replace(status);
        if previous != Some(status) {
            // Count the statuses that will never be sent: one that was waiting for the gap, and an insignificant one.
            let replaces_waiting = previous.is_some_and(|previous| self.is_significant(previous));
            self.counts.suppressed += u64::from(replaces_waiting) + u64::from(!self.is_significant(status));
        }
    }

    /// Whether a status is waiting for the gap to pass.
    pub(crate) fn is_waiting(&self, now: Instant) -> bool {
        self.current.is_some_and(|current| self.due(current, now + self.policy.gap))
    }

    fn due(&self, current: Status, now: Instant) -> bool {
        let has_gap_passed = self.sent.is_none_or(|(_, at)| now.saturating_duration_since(at) >= self.policy.gap);
        has_gap_passed && self.is_significant(current)
    }

    /// Whether `current` differs enough from the status that peers have.
    fn is_significant(&self, current: Status) -> bool {
        let Some((sent, _)) = self.sent else { return true };
        let low = |status: Status| status.memory < self.policy.low_memory;
        low(sent) != low(current)
            || sent.memory.abs_diff(current.memory) >= self.policy.threshold
            || sent.compute.abs_diff(current.compute) >= self.policy.threshold
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn status(memory: u8, compute: u8) -> Status {
        Status { memory, compute }
    }

    /// A publisher that has sent `first` at `now`.
    fn published(first: Status, now: Instant) -> Publisher {
        let mut publisher = Publisher::new(Policy::default());
        assert_eq!(publisher.handle(Input::Set(first), now), Some(first));
        publisher
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn sixteen_bits_survive_the_round_trip() {
        for bits in 0..=u16::MAX {
            assert_eq!(Status::from_bits(bits).to_bits(), bits);
        }
        assert_eq!(status(0x12, 0x34).to_bits(), 0x1234);
    }

    #[test]
    fn shares_are_clamped_and_nan_is_exhausted() {
        assert_eq!(Status::from_shares(0.5, 2.0), status(128, 255));
        assert_eq!(Status::from_shares(-1.0, f64::NAN), status(0, 0));
    }

    #[test]
    fn nothing_is_sent_before_there_is_a_status() {
        assert_eq!(Publisher::new(Policy::default()).handle(Input::Tick, Instant::now()), None);
    }

    #[test]
    fn a_small_change_is_suppressed_and_a_change_of_the_threshold_is_sent() {
        let now = Instant::now();
        let mut publisher = published(status(100, 100), now);
        assert_eq!(publisher.handle(Input::Set(status(107, 93)), now + SECOND), None);
        let moved = status(108, 93);
        assert_eq!(publisher.handle(Input::Set(moved), now + SECOND), Some(moved));
        let moved = status(108, 101);
        assert_eq!(publisher.handle(Input::Set(moved), now + 2 * SECOND), Some(moved));
    }

    #[test]
    fn small_steps_add_up_against_the_last_sent_value() {
        let now = Instant::now();
        let mut publisher = published(status(100, 100), now);
        assert_eq!(publisher.handle(Input::Set(status(104, 100)), now + SECOND), None);
        assert_eq!(publisher.handle(Input::Set(status(108, 100)), now + SECOND), Some(status(108, 100)));
    }

    #[test]
    fn crossing_the_low_memory_mark_is_sent_either_way() {
        let now = Instant::now();
        let mut publisher = published(status(26, 100), now);
        assert_eq!(publisher.handle(Input::Set(status(25, 100)), now + SECOND), Some(status(25, 100)));
        assert_eq!(publisher.handle(Input::Set(status(26, 100)), now + 2 * SECOND), Some(status(26, 100)));
        assert_eq!(publisher.handle(Input::Set(status(27, 100)), now + 3 * SECOND), None);
    }

    #[test]
    fn rate_limit_defers_watermark_crossing_then_sends_latest() {
        let now = Instant::now();
        let mut publisher = published(status(200, 200), now);
        let gap = Policy::default().gap;
        let early = now + gap - Duration::from_millis(1);
        assert_eq!(publisher.handle(Input::Set(status(10, 200)), early), None);
        assert_eq!(publisher.handle(Input::Set(status(12, 200)), early), None);
        assert_eq!(publisher.handle(Input::Tick, now + gap), Some(status(12, 200)));
        assert_eq!(publisher.handle(Input::Tick, now + gap * 2), None);
    }

    #[test]
    fn each_change_counts_once_as_sent_or_as_suppressed() {
        let start = Instant::now();
        let mut publisher = published(status(100, 100), start);
        for (case, input, second, sent, suppressed) in [
            ("small", Input::Set(status(103, 100)), 1, 1, 1),
            ("repeated", Input::Set(status(103, 100)), 1, 1, 1),
            ("large", Input::Set(status(150, 100)), 1, 2, 1),
            ("waiting", Input::Set(status(170, 100)), 1, 2, 1),
            ("replaced", Input::Set(status(190, 100)), 1, 2, 2),
            ("released", Input::Tick, 2, 3, 2),
            ("waiting again", Input::Set(status(50, 100)), 2, 3, 2),
            ("undone", Input::Set(status(190, 100)), 2, 3, 4),
            ("idle", Input::Tick, 3, 3, 4),
        ] {
            publisher.handle(input, start + second * SECOND);
            assert_eq!(publisher.counts(), UpdateCounts { sent, suppressed }, "{case}");
        }
    }

    #[test]
    fn a_status_that_does_not_change_is_sent_once() {
        let now = Instant::now();
        let mut publisher = published(status(1, 2), now);
        assert_eq!(publisher.handle(Input::Tick, now + 3600 * SECOND), None);
    }
}
