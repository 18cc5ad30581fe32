//! Paces background downloads while the mesh serves requests.
//!
//! A chunk occupies a 50 Mbit/s link for 170 ms, and a token that is queued behind it waits as long. A paced link
//! therefore requests one small piece at a time and rests after each. That bounds both the queue ahead of a token and
//! the download's share of the link, without an estimate of the bandwidth.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// The size of the first and smallest piece: 5 ms at 50 Mbit/s.
pub(super) const PIECE_BYTES: usize = 32 << 10;
/// The piece size doubles while a piece's latency is within this margin of the lowest latency seen.
const EXCESS_MAX: Duration = Duration::from_millis(2);
/// Multipliers for a piece's latency and for its excess over the lowest latency. The rest after the piece is the larger
/// product, capped by `REST_MAX`. The excess approximates the time for which a large piece occupies the link.
const REST_PER_LATENCY: u32 = 13;
const REST_PER_EXCESS: u32 = 39;
/// The longest rest per `PIECE_BYTES`, so that a distant source completes a chunk before the schedule gives up on it.
const REST_MAX: Duration = Duration::from_millis(200);

/// The pacing state that all links of a node share.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    is_on: watch::Sender<bool>,
    /// Cloned by each command that waits for low-priority downloads, so a reference count above 1 suspends pacing.
    pub commands: Arc<()>,
}

impl Pacer {
    pub fn is_on(&self) -> bool {
        *self.is_on.borrow()
    }

    pub fn set(&self, is_on: bool) {
        self.is_on.send_replace(is_on);
    }

    pub fn has_command(&self) -> bool {
        Arc::strong_count(&self.commands) > 1
    }

    /// Waits for `duration`, or until pacing ends: an urgent download may be queued on the same stream.
    pub async fn rest(&self, duration: Duration) {
        let mut changes = self.is_on.subscribe();
        let _ = timeout(duration, changes.wait_for(|is_on| !*is_on)).await;
    }
}

/// Returns the time to rest and the size of the next piece. The last piece had `bytes` and the latency `took`, and
/// `least` is the lowest latency so far.
pub(super) fn after_piece(bytes: usize, took: Duration, least: Duration) -> (Duration, usize) {
    let excess = took.saturating_sub(least);
    let rest = (took * REST_PER_LATENCY).max(excess * REST_PER_EXCESS);
    let rest_max = REST_MAX * bytes.div_ceil(PIECE_BYTES) as u32;
    let next_bytes = if excess < EXCESS_MAX { 2 * bytes } else { bytes / 2 };
    (rest.min(rest_max), PIECE_BYTES.max(next_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_take_about_a_fortieth_of_a_link_and_never_occupy_it_for_long() {
        for (round_trip_s, bytes_per_s) in [(12e-3, 6.25e6), (5e-3, 37.5e6), (0.5e-3, 125e6)] {
            let latency = |bytes: usize| Duration::from_secs_f64(round_trip_s + bytes as f64 / bytes_per_s);
            let (mut bytes, mut sent, mut passed) = (PIECE_BYTES, 0, Duration::ZERO);
            while sent < 1 << 20 {
                assert!(bytes as f64 / bytes_per_s < 0.011, "{bytes} at {bytes_per_s}");
                let (rest, next) = after_piece(bytes, latency(bytes), latency(PIECE_BYTES));
                (sent, passed, bytes) = (sent + bytes, passed + latency(bytes) + rest, next);
            }
            let share = sent as f64 / bytes_per_s / passed.as_secs_f64();
            assert!((0.015..0.035).contains(&share), "{share} of {bytes_per_s}");
        }
    }

    #[tokio::test]
    async fn a_rest_ends_when_pacing_does() {
        let pacer = Pacer::default();
        pacer.set(true);
        let mut rest = Box::pin(pacer.rest(Duration::from_secs(3600)));
        assert!(futures::poll!(&mut rest).is_pending());
        pacer.set(false);
        assert!(futures::poll!(&mut rest).is_ready());
    }

    #[test]
    fn a_stall_causes_no_long_rest() {
        assert_eq!(after_piece(PIECE_BYTES, Duration::from_secs(40), Duration::ZERO), (REST_MAX, PIECE_BYTES));
    }
}
