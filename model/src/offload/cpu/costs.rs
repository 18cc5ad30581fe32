//! Measured costs of streaming an expert to the GPU and of computing it on the CPU.
//!
//! Both are moving averages in seconds per byte of weights, so they are comparable for experts of any size. The CPU's
//! cost has a fixed part and a part per row. The driver takes the timings. A side whose timing is due gets the next
//! work, so that one bad sample cannot exclude it permanently.

use std::{env, num::NonZeroU64};

/// The weight of a new sample in the exponential moving average.
const EMA_WEIGHT: f64 = 0.25;
/// CPU calls with at least this many rows per expert are averaged apart from those of decode, which outnumber them.
const MANY_ROWS: f64 = 2.0;
/// Both costs are timed again after this many experts of prompts. Timing an upload requires waiting for the device.
const MEASURED_EVERY: usize = 8192;
/// Replaces all timings: `UPLOAD/READ/ROW`, each in bytes of weights per second.
const RATES_VARIABLE: &str = "COEL_TEST_OFFLOAD_RATES";

/// The mean rows per expert of CPU calls, and their seconds per byte.
#[derive(Clone, Copy, Debug, Default)]
struct CpuSample {
    rows: f64,
    cost: f64,
}

#[derive(Debug, Default)]
pub(crate) struct Costs {
    upload: Option<f64>,
    few: Option<CpuSample>,
    many: Option<CpuSample>,
    /// The experts left until each timing is due.
    until_upload_sample: usize,
    until_cpu_sample: usize,
    /// The rates of an emulated machine. See [`RATES_VARIABLE`].
    rates: Option<[f64; 3]>,
}

fn blend(mean: f64, new: f64) -> f64 {
    mean + EMA_WEIGHT * (new - mean)
}

impl Costs {
    pub(super) fn of_process() -> Self {
        let Ok(text) = env::var(RATES_VARIABLE) else { return Self::default() };
        Self::emulated(&text).unwrap_or_else(|| {
            tracing::error!("ignoring {RATES_VARIABLE}={text:?}: expected UPLOAD/READ/ROW in bytes per second");
            Self::default()
        })
    }

    fn emulated(text: &str) -> Option<Self> {
        let rates = text.split('/').map(|rate| rate.parse::<NonZeroU64>().ok().map(|rate| rate.get() as f64));
        let rates: Vec<f64> = rates.collect::<Option<_>>()?;
        Some(Self { rates: Some(rates.try_into().ok()?), ..Self::default() })
    }

    /// Counts experts of a prompt that were not on the GPU.
    pub(super) fn count(&mut self, experts: usize) {
        self.until_upload_sample = self.until_upload_sample.saturating_sub(experts);
        self.until_cpu_sample = self.until_cpu_sample.saturating_sub(experts);
    }

    pub(super) fn wants_upload_sample(&self) -> bool {
        self.until_upload_sample == 0
    }

    /// Records that uploading `bytes` took `seconds`.
    pub(super) fn moved(&mut self, bytes: u64, seconds: f64) {
        let cost = self.rates.map_or(seconds / bytes.max(1) as f64, |[upload, ..]| 1.0 / upload);
        self.upload = Some(blend(self.upload.unwrap_or(cost), cost));
        self.until_upload_sample = MEASURED_EVERY;
    }

    /// Records that computing `bytes` of experts on the CPU, for `rows` rows each on average, took `seconds`.
    pub(super) fn computed(&mut self, bytes: u64, rows: f64, seconds: f64) {
        let cost = self.rates.map_or(seconds / bytes.max(1) as f64, |[_, read, row]| 1.0 / read + rows / row);
        let mean = if rows < MANY_ROWS {
            &mut self.few
        } else {
            self.until_cpu_sample = MEASURED_EVERY;
            &mut self.many
        };
        let old = mean.unwrap_or(CpuSample { rows, cost });
        *mean = Some(CpuSample { rows: blend(old.rows, rows), cost: blend(old.cost, cost) });
    }

    /// Whether to stream an expert with `rows` rows, instead of computing it on the CPU.
    pub(super) fn prefers_upload(&self, rows: usize) -> bool {
        if self.until_cpu_sample == 0 {
            return false;
        }
        let Some(many) = self.many else { return false };
        if self.wants_upload_sample() {
            return true;
        }
        let Some(upload) = self.upload else { return true };
        // More rows never cost less. Without a plausible second point, the whole cost counts as per row.
        let few = self.few.filter(|few| few.cost < many.cost).unwrap_or_default();
        let per_row = (many.cost - few.cost) / (many.rows - few.rows);
        upload < many.cost + per_row * (rows as f64 - many.rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expert_is_priced_by_its_own_rows() {
        let mut costs = Costs::default();
        costs.moved(100, 50.5);
        costs.computed(100, 8.0, 18.0);
        for _ in 0..1000 {
            costs.computed(100, 1.0, 11.0);
        }
        assert_eq!([1, 8, 40, 41, 200].map(|rows| costs.prefers_upload(rows)), [false, false, false, true, true]);
    }

    #[test]
    fn each_side_gets_work_when_its_timing_is_due() {
        let mut costs = Costs::default();
        for _ in 0..2 {
            assert!(!costs.prefers_upload(1000));
            costs.computed(100, 8.0, 8.0);
            assert!(costs.prefers_upload(1) && costs.wants_upload_sample());
            costs.moved(100, 20.0);
            assert!(!costs.prefers_upload(1) && costs.prefers_upload(1000));
            costs.count(MEASURED_EVERY);
        }
    }

    #[test]
    fn emulated_rates_replace_the_timings() {
        assert!(["", "1/2", "1/0/3", "1/2/3/4"].into_iter().all(|text| Costs::emulated(text).is_none()));
        let mut costs = Costs::emulated("12/45/300").unwrap();
        costs.moved(1, 9.0);
        costs.computed(1, 1.0, 9.0);
        costs.computed(1, 100.0, 9.0);
        assert!(!costs.prefers_upload(18) && costs.prefers_upload(19));
    }
}
