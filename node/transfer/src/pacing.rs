//! Paces background downloads while the mesh serves requests.
//!
//! A chunk occupies a 50 Mbit/s link for 170 ms, and a token that is queued behind it waits as long. A paced link
//! therefore requests one small piece at a time and rests after each. That bounds both the queue ahead of a token and
//! the download's share of the link, without an estimate of the bandwidth.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;

/// 5 ms at 50 Mbit/s.
pub(super) const PIECE_BYTES: usize = 32 << 10;
/// A rest is this multiple of the time from a piece's request to its arrival.
const REST_FACTOR: u32 = 3;
/// The longest rest per piece, so that a distant source completes a chunk before the schedule gives up on it.
const REST_MAX: Duration = Duration::from_millis(100);

/// The pacing state that all links of a node share.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    is_on: AtomicBool,
    /// Serializes the rests, so that further sources do not multiply the rate.
    resting: Mutex<()>,
    /// Cloned by each command that waits for low-priority downloads.
    pub commands: Arc<()>,
}

impl Pacer {
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Paces if that `is_due` and no command is waiting. Returns whether pacing has just begun.
    pub fn set(&self, is_due: bool) -> bool {
        let is_on = is_due && Arc::strong_count(&self.commands) == 1;
        !self.is_on.swap(is_on, Ordering::Relaxed) && is_on
    }

    /// Rests after a reply of `bytes` that `took` this long.
    pub async fn rest(&self, bytes: usize, took: Duration) {
        let _turn = self.resting.lock().await;
        if self.is_on() {
            tokio::time::sleep(rest_after(bytes, took)).await;
        }
    }
}

fn rest_after(bytes: usize, took: Duration) -> Duration {
    (took * REST_FACTOR).min(REST_MAX * bytes.div_ceil(PIECE_BYTES) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rest_follows_the_link_but_not_a_stall() {
        let rest_ms = |(bytes, took_ms)| rest_after(bytes, Duration::from_millis(took_ms)).as_millis();
        assert_eq!([(PIECE_BYTES, 17), (PIECE_BYTES, 40_000), (1 << 20, 180)].map(rest_ms), [51, 100, 540]);
    }
}
