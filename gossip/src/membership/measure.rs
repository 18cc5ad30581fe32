//! Estimates a link's round-trip time and throughput from its traffic.
//!
//! Estimates are finite and positive, and recent samples outweigh old ones. Callers do the timing.

use std::time::Duration;

/// Weight of a new round-trip sample.
const RTT_WEIGHT: f64 = 0.2;
/// A sample that differs from the mean by this factor counts only once the next one confirms it.
const OUTLIER: u32 = 2;
/// Differences below this are scheduling noise, and not worth waking both nodes for another sample.
const NOISE: Duration = Duration::from_micros(500);
/// Decay factor applied to earlier transfers with each new one.
const TRANSFER_DECAY: f64 = 0.8;
/// Smallest payload that counts as a throughput sample. Smaller ones are dominated by latency.
pub(crate) const TRANSFER_BYTES_MIN: usize = 64 * 1024;

/// Round-trip times to one peer. Bulk traffic on the connection raises the mean but not the minimum, so both are kept.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rtt {
    /// Exponentially weighted mean.
    pub smoothed: Duration,
    /// Minimum of all samples.
    pub least: Duration,
}

impl Rtt {
    /// Adds `sample` to the estimate.
    pub(crate) fn after(before: Option<Rtt>, sample: Duration) -> Rtt {
        let Some(before) = before else {
            return Rtt { smoothed: sample, least: sample };
        };
        let smoothed = before.smoothed.mul_f64(1.0 - RTT_WEIGHT) + sample.mul_f64(RTT_WEIGHT);
        Rtt { smoothed, least: before.least.min(sample) }
    }
}

/// Keeps outliers out of an [`Rtt`]. An idle link is sampled so rarely that one late reply would raise its mean for
/// minutes, and plans would treat the peer as distant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RttFilter {
    pub rtt: Rtt,
    /// The latest sample, if it was the first or an outlier.
    unconfirmed: Option<Duration>,
}

impl RttFilter {
    pub fn after(before: Option<Self>, sample: Duration) -> Self {
        let next = Rtt::after(before.map(|before| before.rtt), sample);
        let Some(Self { rtt: Rtt { smoothed: mean, least }, unconfirmed }) = before else {
            return Self { rtt: next, unconfirmed: Some(sample) };
        };
        let usual = mean / OUTLIER..=mean * OUTLIER;
        if usual.contains(&sample) {
            return Self { rtt: next, unconfirmed: None };
        }
        let smoothed = match unconfirmed {
            // A second slow reply confirms the first.
            Some(last) if last.min(sample) > *usual.end() => next.smoothed,
            // All earlier replies were slow, as happens while a process starts.
            _ if sample < least / OUTLIER => sample,
            // Noise only adds time, so two quick replies show that the mean is wrong.
            Some(last) if last.max(sample) < *usual.start() => last.max(sample),
            _ => mean,
        };
        Self { rtt: Rtt { smoothed, ..next }, unconfirmed: Some(sample) }
    }

    /// Whether another sample should be taken soon.
    pub fn is_unconfirmed(&self) -> bool {
        // If the sample equals the mean, the mean rests on that one sample.
        let mean = self.rtt.smoothed;
        self.unconfirmed.is_some_and(|sample| sample == mean || sample.abs_diff(mean) > NOISE)
    }
}

/// The ratio of exponentially decayed bytes and seconds. A buffered burst appears to take no time, but cannot inflate
/// the rate for long.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Throughput {
    bytes: f64,
    seconds: f64,
}

impl Throughput {
    pub fn add(&mut self, bytes: usize, took: Duration) {
        self.bytes = self.bytes * TRANSFER_DECAY + bytes as f64;
        self.seconds = self.seconds * TRANSFER_DECAY + took.as_secs_f64();
    }

    pub fn bytes_per_s(&self) -> Option<f64> {
        (self.seconds > 0.0).then(|| self.bytes / self.seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn rtt_tracks_mean_and_minimum() {
        let first = Rtt::after(None, 10 * MS);
        assert_eq!(first, Rtt { smoothed: 10 * MS, least: 10 * MS });
        let second = Rtt::after(Some(first), 20 * MS);
        assert_eq!(second, Rtt { smoothed: 12 * MS, least: 10 * MS });
    }

    #[test]
    fn an_outlier_counts_only_once_it_is_confirmed() {
        let after = |samples: &[u32]| {
            let filter = samples.iter().fold(None, |before, ms| Some(RttFilter::after(before, *ms * MS))).unwrap();
            (filter.rtt.smoothed.as_millis(), filter.is_unconfirmed())
        };
        assert_eq!([after(&[10]), after(&[10, 20])], [(10, true), (12, false)]);
        assert_eq!([after(&[10, 10, 500]), after(&[10, 10, 500, 10])], [(10, true), (10, false)]);
        assert_eq!(after(&[10, 10, 500, 500]), (108, true));
        assert_eq!([after(&[500, 10]), after(&[40, 30, 1])], [(10, true), (1, true)]);
        assert_eq!(after(&[500, 10, 10, 10]), (10, false), "the first reply came from a process that was starting");
    }

    #[test]
    fn throughput_converges_to_recent_samples() {
        let mut throughput = Throughput::default();
        assert_eq!(throughput.bytes_per_s(), None);
        throughput.add(1_000_000, 1000 * MS);
        assert_eq!(throughput.bytes_per_s(), Some(1e6));
        for _ in 0..50 {
            throughput.add(1_000_000, 100 * MS);
        }
        let rate = throughput.bytes_per_s().expect("there were transfers");
        assert!((rate / 1e7 - 1.0).abs() < 0.01, "{rate}");
    }

    #[test]
    fn buffered_burst_keeps_throughput_bounded() {
        let mut throughput = Throughput::default();
        throughput.add(1_000_000, Duration::ZERO);
        assert_eq!(throughput.bytes_per_s(), None);
        throughput.add(1_000_000, 1000 * MS);
        throughput.add(1_000_000, Duration::ZERO);
        let rate = throughput.bytes_per_s().expect("one transfer took time");
        assert!(rate < 4e6, "{rate}");
    }

    #[test]
    fn noise_on_a_fast_link_asks_for_no_further_sample() {
        let is_unconfirmed = |samples_us: &[u64]| {
            let add = |before, &us| Some(RttFilter::after(before, Duration::from_micros(us)));
            samples_us.iter().fold(None, add).unwrap().is_unconfirmed()
        };
        assert!(is_unconfirmed(&[100]));
        assert!(!is_unconfirmed(&[100, 110, 400]));
        assert!(is_unconfirmed(&[100, 110, 4000]));
    }
}
