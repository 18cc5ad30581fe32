//! Tracks whether the compute thread was recently active.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// An engine stays busy this long after a computation, to span sampling and a round trip to another stage or host.
const LINGER: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct Busy {
    epoch: Instant,
    /// The end of the busy period, in microseconds after `epoch`. `u64::MAX` during a computation.
    until: AtomicU64,
}

impl Default for Busy {
    fn default() -> Self {
        Self { epoch: Instant::now(), until: AtomicU64::new(0) }
    }
}

impl Busy {
    pub(crate) fn begin(&self) {
        self.until.store(u64::MAX, Ordering::Relaxed);
    }

    pub(crate) fn end(&self, now: Instant) {
        self.until.store(self.micros(now + LINGER), Ordering::Relaxed);
    }

    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        self.micros(now) < self.until.load(Ordering::Relaxed)
    }

    fn micros(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.epoch).as_micros() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_is_busy_until_shortly_after_it_has_computed() {
        let busy = Busy::default();
        let at = |lingers: u32| busy.epoch + LINGER * lingers;
        assert!(!busy.is_busy(at(0)));
        busy.begin();
        assert!(busy.is_busy(at(100)));
        busy.end(at(100));
        assert!(busy.is_busy(at(100) + LINGER / 2) && !busy.is_busy(at(101)));
    }
}
