//! Measures replication lag by recording when each log index was first known to be applied.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Indexes seen within this time share one record.
const RESOLUTION: Duration = Duration::from_secs(1);
/// Enough records for at least 17 minutes. A longer lag is underestimated.
const RECORDS_MAX: usize = 1024;

/// Pairs of a time and the highest applied index known at that time. Both are ascending.
#[derive(Debug, Default)]
pub(super) struct Timeline(VecDeque<(Instant, u64)>);

impl Timeline {
    /// Records that some member has applied the entries up to `index`.
    pub fn note(&mut self, index: u64, now: Instant) {
        match self.0.back_mut() {
            Some((_, highest)) if index <= *highest => {}
            Some((at, highest)) if now < *at + RESOLUTION => *highest = index,
            _ => self.0.push_back((now, index)),
        }
        if self.0.len() > RECORDS_MAX {
            self.0.pop_front();
        }
    }

    /// The age of the oldest entry after `applied`; zero if there is none.
    pub fn lag(&self, applied: u64, now: Instant) -> Duration {
        let missing = self.0.iter().find(|(_, index)| *index > applied);
        missing.map_or(Duration::ZERO, |(at, _)| now.saturating_duration_since(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_age_of_the_oldest_missing_entry() {
        let (start, mut timeline) = (Instant::now(), Timeline::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (index, seconds) in [(5, 0), (6, 0), (3, 10), (9, 50)] {
            timeline.note(index, at(seconds));
        }
        assert_eq!([0, 5, 6, 8, 9].map(|applied| timeline.lag(applied, at(60)).as_secs()), [60, 60, 10, 10, 0]);
        (100..5000).for_each(|index| timeline.note(index, at(index)));
        assert_eq!(timeline.lag(0, at(5000)).as_secs(), RECORDS_MAX as u64);
    }
}
