//! Times the decode of one completion. It reads no clock: times are arguments.

use std::time::Instant;

use coel_store::Epoch;

use crate::mesh::advert::Decoded;

/// Sums the intervals between a completion's tokens on the latest layout.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    epoch: Epoch,
    /// The time of the last token. `None` if the next one follows a prefill or a pause.
    last: Option<Instant>,
    decoded: Decoded,
}

impl Stopwatch {
    pub fn note_token(&mut self, epoch: Epoch, now: Instant) {
        if epoch != self.epoch {
            *self = Self { epoch, ..Self::default() };
        }
        if let Some(last) = self.last.replace(now) {
            self.decoded.tokens += 1;
            self.decoded.time += now.saturating_duration_since(last);
        }
    }

    /// Leaves out the time until the next token.
    pub fn pause(&mut self) {
        self.last = None;
    }

    pub fn read(&self) -> (Epoch, Decoded) {
        (self.epoch, self.decoded)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn prefills_pauses_and_earlier_layouts_do_not_count() {
        let start = Instant::now();
        let mut stopwatch = Stopwatch::default();
        for (epoch, ms) in [(1, 900), (1, 950), (2, 3000), (2, 3020)] {
            stopwatch.note_token(Epoch(epoch), start + Duration::from_millis(ms));
        }
        stopwatch.pause();
        for ms in [9000, 9030] {
            stopwatch.note_token(Epoch(2), start + Duration::from_millis(ms));
        }
        assert_eq!(stopwatch.read(), (Epoch(2), Decoded { tokens: 2, time: Duration::from_millis(50) }));
    }
}
