//! Measures the read rate of the disk that holds the weights, from the reads of experts.

use std::{
    sync::{LazyLock, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use coel_os::sync::lock;
use coel_weights::memory::ReadError;

use super::piece::Piece;

/// Fewer bytes than this give no rate.
const OBSERVED_BYTES_MIN: u64 = 64 << 20;
/// The history is halved at this many bytes, so that recent reads dominate.
const OBSERVED_BYTES_MAX: u64 = 2 << 30;
/// A longer time without progress counts as this long, since the machine was probably asleep.
const STALL_MAX: Duration = Duration::from_secs(1);

/// The bytes per second of this process's recent reads of experts, over the time in which any was in flight. `None`
/// until 64 MiB have been read.
pub fn observed() -> Option<u64> {
    history().rate()
}

/// Reads a piece, and counts that for [`observed`].
pub(super) fn read_observed(piece: &Piece, into: &mut [u8]) -> Result<u64, ReadError> {
    history().begin(Instant::now());
    let result = piece.read(into);
    history().end(result.as_ref().copied().unwrap_or(0), Instant::now());
    result
}

fn history() -> MutexGuard<'static, History> {
    static HISTORY: LazyLock<Mutex<History>> = LazyLock::new(Mutex::default);
    lock(&HISTORY)
}

pub(super) fn per_second(bytes: u64, time: Duration) -> u64 {
    (bytes as f64 / time.as_secs_f64().max(1e-6)).ceil() as u64
}

/// The bytes and the busy time of recent reads, which may overlap.
#[derive(Default)]
struct History {
    in_flight: usize,
    /// The time up to which `busy` is counted. `None` while no read is in flight.
    counted_to: Option<Instant>,
    busy: Duration,
    bytes: u64,
}

impl History {
    fn begin(&mut self, now: Instant) {
        self.in_flight += 1;
        self.counted_to = self.counted_to.or(Some(now));
    }

    fn end(&mut self, bytes: u64, now: Instant) {
        self.busy += now.saturating_duration_since(self.counted_to.unwrap_or(now)).min(STALL_MAX);
        self.bytes += bytes;
        self.in_flight -= 1;
        self.counted_to = (self.in_flight > 0).then_some(now);
        if self.bytes >= OBSERVED_BYTES_MAX {
            self.bytes /= 2;
            self.busy /= 2;
        }
    }

    fn rate(&self) -> Option<u64> {
        (self.bytes >= OBSERVED_BYTES_MIN).then(|| per_second(self.bytes, self.busy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_reads_count_their_time_once_and_idle_time_is_ignored() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut history = History::default();
        history.begin(at(0));
        history.begin(at(100));
        history.end(20_000_000, at(200));
        history.end(20_000_000, at(300));
        assert_eq!(history.rate(), None);
        history.begin(at(9000));
        history.end(60_000_000, at(9200));
        assert_eq!(history.rate(), Some(200_000_000));
    }
}
