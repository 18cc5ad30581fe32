//! An exponential moving average of throughput. It reads no clock: times are arguments.
//!
//! The average expires after a long pause, because old samples say little about a device or link.

use std::time::{Duration, Instant};

/// The average expires this long after its last sample.
const OLD_AFTER: Duration = Duration::from_secs(600);

/// A moving average of the amount and duration of similar calls.
#[derive(Clone, Copy, Debug)]
pub struct Recent {
    kept: f64,
    calls_min: u32,
    calls: u32,
    weight: f64,
    amount: f64,
    seconds: f64,
    last: Option<Instant>,
}

impl Recent {
    /// `kept` is the decay factor per call. The average is available after `calls_min` calls.
    pub const fn new(kept: f64, calls_min: u32) -> Self {
        Self { kept, calls_min, calls: 0, weight: 0.0, amount: 0.0, seconds: 0.0, last: None }
    }

    /// Records a call that processed `amount` in `seconds`.
    pub fn note(&mut self, amount: f64, seconds: f64, now: Instant) {
        if self.is_old(now) {
            *self = Self::new(self.kept, self.calls_min);
        }
        self.last = Some(now);
        self.calls = self.calls.saturating_add(1);
        self.weight = self.weight * self.kept + 1.0;
        self.amount = self.amount * self.kept + amount;
        self.seconds = self.seconds * self.kept + seconds;
    }

    /// The mean amount and seconds per call.
    pub fn mean(self, now: Instant) -> Option<(f64, f64)> {
        let is_available = self.calls >= self.calls_min && !self.is_old(now);
        is_available.then(|| (self.amount / self.weight, self.seconds / self.weight))
    }

    /// The mean amount per second.
    pub(crate) fn per_s(self, now: Instant) -> Option<f64> {
        self.mean(now).filter(|(_, seconds)| *seconds > 0.0).map(|(amount, seconds)| amount / seconds)
    }

    fn is_old(self, now: Instant) -> bool {
        self.last.is_some_and(|last| now.saturating_duration_since(last) > OLD_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_favors_recent_calls_and_expires() {
        let (mut recent, now) = (Recent::new(0.5, 2), Instant::now());
        recent.note(8.0, 1.0, now);
        assert_eq!(recent.per_s(now), None, "one sample is not enough");
        recent.note(2.0, 1.0, now);
        assert_eq!((recent.mean(now), recent.per_s(now)), (Some((4.0, 1.0)), Some(4.0)));
        let later = now + 2 * OLD_AFTER;
        assert_eq!(recent.mean(later), None);
        recent.note(6.0, 2.0, later);
        recent.note(6.0, 2.0, later);
        assert_eq!(recent.per_s(later), Some(3.0));
    }
}
