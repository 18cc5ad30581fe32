//! Measured costs of uploading an expert to the GPU and of computing it on the CPU.
//!
//! Both are moving averages in seconds per byte of weights, so they are comparable for experts of any size. The driver
//! takes the timings. An upload is never reported as cheaper until both costs have been measured.

/// The weight of a new sample in the exponential moving average.
const EMA_WEIGHT: f64 = 0.125;
/// Row counts are bucketed by powers of two: 1, 2 to 3, 4 to 7 and so on. The last bucket is unbounded.
const ROW_BUCKETS: usize = 10;
/// The first uploads are all timed and later ones are only sampled, because timing an upload requires waiting for the
/// device.
const MEASURED_FIRST: u64 = 8;
const MEASURED_EVERY: u64 = 64;

/// Moving averages of upload and CPU compute time, in seconds per byte.
#[derive(Debug, Default)]
pub(crate) struct Costs {
    moving: Option<f64>,
    moves: u64,
    computing: [Option<f64>; ROW_BUCKETS],
}

fn class(rows: f64) -> usize {
    (rows.max(1.0).log2() as usize).min(ROW_BUCKETS - 1)
}

fn take(mean: &mut Option<f64>, bytes: u64, seconds: f64) {
    let new = seconds / bytes.max(1) as f64;
    *mean = Some(mean.map_or(new, |mean| mean + EMA_WEIGHT * (new - mean)));
}

impl Costs {
    /// Counts an upload, and returns whether to time it.
    pub(super) fn measures(&mut self) -> bool {
        self.moves += 1;
        self.moves <= MEASURED_FIRST || self.moves.is_multiple_of(MEASURED_EVERY)
    }

    /// Records that uploading `bytes` took `seconds`.
    pub(super) fn moved(&mut self, bytes: u64, seconds: f64) {
        take(&mut self.moving, bytes, seconds);
    }

    /// Records that computing `bytes` of experts on the CPU, for `rows` rows each on average, took `seconds`.
    pub(super) fn computed(&mut self, bytes: u64, rows: f64, seconds: f64) {
        take(&mut self.computing[class(rows)], bytes, seconds);
    }

    /// Whether uploading an expert takes less time than computing it on the CPU for `rows` rows.
    pub(super) fn is_upload_cheaper(&self, rows: usize) -> bool {
        // If this row count has no measurement, use the nearest smaller one. More rows never cost less, so its time is
        // a lower bound.
        let known = self.computing[..=class(rows as f64)].iter().rev().find_map(|mean| *mean);
        self.moving.zip(known).is_some_and(|(moving, computing)| moving < computing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_is_cheaper_for_many_rows() {
        let mut costs = Costs::default();
        costs.computed(100, 1.0, 1.0);
        assert!(!costs.is_upload_cheaper(1000), "no upload has been measured yet");
        costs.moved(100, 3.0);
        assert!(!costs.is_upload_cheaper(1) && !costs.is_upload_cheaper(64), "the CPU's cost per row is not known yet");
        costs.computed(100, 20.0, 4.0);
        assert!(!costs.is_upload_cheaper(15) && costs.is_upload_cheaper(16) && costs.is_upload_cheaper(100_000));
        for _ in 0..100 {
            costs.moved(200, 10.0);
        }
        assert!(!costs.is_upload_cheaper(100_000), "uploads have become slow");
    }

    #[test]
    fn first_uploads_are_timed_and_later_ones_sampled() {
        let mut costs = Costs::default();
        let measured = (0..128).filter(|_| costs.measures()).count() as u64;
        assert_eq!(measured, MEASURED_FIRST + 128 / MEASURED_EVERY);
    }
}
