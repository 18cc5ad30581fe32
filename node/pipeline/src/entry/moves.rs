//! The limits on moving a running request to a faster route.
//!
//! A move discards the request's KV cache, and advertised speeds fluctuate. So the work on the present route counts as
//! done even before it is reported, each move needs a larger gain than the last, and their number is bounded. Failover
//! is not a move, and has none of these limits.

use std::ops::Range;
use std::time::{Duration, Instant};

/// Maximum moves of one request.
pub(crate) const MOVES_MAX: u32 = 4;
/// The fraction of the present route's time that another may take, for a first move. It applies once more for each
/// earlier move.
const TIME_SHARE_MAX: f64 = 0.6;

/// A request's stay on the route where it was placed.
#[derive(Debug)]
pub(super) struct Stay {
    /// The moves that preceded it.
    moves: u32,
    /// The positions that are being computed, from the first one that is not reported as done.
    work: Range<usize>,
    /// The time at which `work` last changed.
    since: Instant,
}

impl Stay {
    pub fn new(moves: u32, tokens: usize, now: Instant) -> Self {
        Self { moves, work: 0..tokens, since: now }
    }

    /// The fraction of the remaining time that another route must save. `None` if the request may not move again.
    pub fn gain_min(&self) -> Option<f64> {
        (self.moves < MOVES_MAX).then(|| 1.0 - TIME_SHARE_MAX.powi(self.moves as i32 + 1))
    }

    pub fn observe(&mut self, work: Range<usize>, now: Instant) {
        if work != self.work {
            self.work = work;
            self.since = now;
        }
    }

    /// The positions that a move would discard: those reported as done, and those that the route has had time for
    /// since, at `row_time` each.
    pub fn done(&self, row_time: Duration, now: Instant) -> usize {
        let unreported = now.saturating_duration_since(self.since).div_duration_f64(row_time) as usize;
        self.work.start + unreported.min(self.work.len())
    }
}
