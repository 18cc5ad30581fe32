//! Estimates expert throughput while serving. It reads no clock: durations are arguments.
//!
//! [`Pace`] corrects the startup benchmark for other programs, thermal throttling and concurrent requests. It uses
//! exponential moving averages, so no single call has much weight.

use std::{
    array,
    time::{Duration, Instant},
};

use coel_common::{footprint::measured_blocks, times::BatchTimes};
use coel_kernels::speed::ExpertSpeed;
use coel_weights::{config::ModelSpec, slices::Precision};

use super::{recent::Recent, scheduler::FEW_ROWS};

/// Decay factor of the averages, per call.
const KEPT: f64 = 0.999;
/// Calls needed before an average replaces the benchmark.
const CALLS_MIN: u32 = 256;
/// From this many rows per expert, a call is compute-bound instead of memory-bound.
const PROMPT_ROWS: f64 = 16.0;

/// The most weights that a benchmark holds, unless one layer's experts are larger.
const BENCHMARK_BYTES: usize = 64 << 20;

/// The memory of the weights on which a device is benchmarked for this model.
pub fn benchmark_bytes(spec: &ModelSpec) -> u64 {
    let blocks = measured_blocks(spec);
    let layer_bytes = blocks.per_layer * blocks.expert_bytes();
    (blocks.layers * layer_bytes).min(BENCHMARK_BYTES).max(layer_bytes) as u64
}

/// The experts computed in one call.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Work {
    /// The number of experts. A shared expert that is n times as wide as a routed one counts as n.
    pub experts: f64,
    /// Their bytes, by precision.
    pub bytes: [f64; 3],
    /// The rows computed, by precision. Each is weighted by its expert's relative width.
    pub rows: [f64; 3],
}

impl Work {
    /// Adds an expert that is `experts` times as wide as a routed one.
    pub(crate) fn with(mut self, experts: f64, precision: Precision, bytes: f64, rows: usize) -> Self {
        self.bytes[precision as usize] += bytes;
        self.rows[precision as usize] += experts * rows as f64;
        Self { experts: self.experts + experts, ..self }
    }
}

/// The separate benchmarks of a GPU and of the CPU to which it offloads experts.
#[derive(Clone, Copy, Debug)]
pub struct OffloadBenchmark {
    pub gpu: ExpertSpeed,
    pub host: ExpertSpeed,
    /// The CPU's prefill speedup of Q4 and Q8 weights over exact ones.
    pub host_speedup: [f64; 2],
}

/// A benchmark's result, which a later engine of the same model on the same device can start from.
#[derive(Clone, Copy, Debug)]
pub struct Baseline {
    speed: ExpertSpeed,
    prefill_speedup: [f64; 2],
}

/// The startup benchmark and the throughput observed since.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    measured: Option<ExpertSpeed>,
    /// Weight bytes read per second in decode, by precision.
    reading: [Recent; 3],
    /// Rows per second in prefill, normalized to exact weights.
    rows: Recent,
    /// Speedup of Q4 and Q8 weights over exact ones.
    pub(crate) prefill_speedup: [f64; 2],
    /// The fraction of the benchmark's duration that its thread spent waiting for a CPU.
    pub(crate) wait_share: f64,
    pub(crate) offload: Option<OffloadBenchmark>,
    /// Whole decode steps and prompt chunks, for the stage planner.
    pub(crate) times: [BatchTimes; 2],
}

impl Default for Pace {
    fn default() -> Self {
        let none = Recent::new(KEPT, CALLS_MIN);
        Self {
            measured: None,
            reading: [none; 3],
            rows: none,
            prefill_speedup: [1.0; 2],
            wait_share: 0.0,
            offload: None,
            times: Default::default(),
        }
    }
}

impl Pace {
    /// Records a benchmark and resets the averages. The fastest benchmark wins, since noise can only slow one down.
    pub(crate) fn set_measured(&mut self, measured: ExpertSpeed) {
        let exact = Precision::Exact as usize;
        let fastest = match self.measured {
            Some(before) if before.bytes_s[exact] > measured.bytes_s[exact] => before,
            _ => measured,
        };
        let Self { reading, rows, .. } = Self::default();
        *self = Self { measured: Some(fastest), reading, rows, ..*self };
    }

    /// `None` before the benchmark, and with CPU offload, whose mean speed depends on the engine's layers.
    pub(crate) fn baseline(&self) -> Option<Baseline> {
        let speed = self.measured.filter(|_| self.offload.is_none())?;
        Some(Baseline { speed, prefill_speedup: self.prefill_speedup })
    }

    pub(crate) fn set_baseline(&mut self, Baseline { speed, prefill_speedup }: Baseline) {
        self.prefill_speedup = prefill_speedup;
        self.set_measured(speed);
    }

    /// Records that `work` took `seconds`.
    pub(crate) fn note(&mut self, work: Work, seconds: f64, now: Instant) {
        let Some(measured) = self.measured else { return };
        let rows: f64 = work.rows.iter().sum();
        if rows == 0.0 {
            // Every expert of the layer is remote.
        } else if rows <= work.experts {
            // With one row per expert, the call is memory-bound. Split the time between precisions in proportion to
            // their benchmarked cost.
            let each_s: [f64; 3] = array::from_fn(|precision| work.bytes[precision] / measured.bytes_s[precision]);
            let all_s: f64 = each_s.iter().sum();
            for ((reading, bytes), expected_s) in self.reading.iter_mut().zip(work.bytes).zip(each_s) {
                if bytes > 0.0 {
                    reading.note(bytes, seconds * expected_s / all_s, now);
                }
            }
        } else if rows >= PROMPT_ROWS * work.experts {
            let [q4, q8, exact] = work.rows;
            let [q4_speedup, q8_speedup] = self.prefill_speedup;
            self.rows.note(q4 / q4_speedup + q8 / q8_speedup + exact, seconds, now);
        }
    }

    /// Records a batch of one session's `rows`, from position `past` on. Batches of a few rows are neither decode
    /// steps nor prompt chunks, and are ignored.
    pub(crate) fn note_batch(&mut self, past: usize, rows: usize, took: Duration) {
        if rows == 1 || rows > FEW_ROWS {
            let [decode, prefill] = &mut self.times;
            let times = if rows == 1 { decode } else { prefill };
            times.batches += 1;
            times.rows += rows as u64;
            let mean_position = past + rows / 2;
            times.positions += (rows * mean_position) as u64;
            times.micros += took.as_micros() as u64;
        }
    }

    /// The current estimate, or `None` before the first benchmark.
    pub(crate) fn speed(self, now: Instant) -> Option<ExpertSpeed> {
        self.measured.map(|measured| ExpertSpeed {
            bytes_s: array::from_fn(|precision| {
                self.reading[precision].per_s(now).unwrap_or(measured.bytes_s[precision])
            }),
            rows_s: self.rows.per_s(now).unwrap_or(measured.rows_s),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observed_speed_replaces_the_benchmark_after_enough_calls() {
        let measured = ExpertSpeed { bytes_s: [50.0, 80.0, 100.0], rows_s: 10.0 };
        let work = |rows| (0..4).fold(Work::default(), |work, _| work.with(1.0, Precision::Exact, 20.0, rows));
        let (token, prompt) = (work(1), work(64));
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert_eq!(pace.speed(now), None);
        pace.set_measured(measured);
        pace.set_measured(ExpertSpeed { bytes_s: [1.0; 3], rows_s: 1.0 });
        (1..CALLS_MIN).for_each(|_| pace.note(token, 2.0, now));
        assert_eq!(pace.speed(now), Some(measured));
        pace.note(token, 2.0, now);
        let ExpertSpeed { bytes_s: [q4, _, exact], rows_s } = pace.speed(now).unwrap();
        assert!((exact - 40.0).abs() < 1e-9 && q4 == 50.0 && rows_s == 10.0, "{exact} {q4}");
        pace.note(token, 20.0, now);
        assert!(pace.speed(now).unwrap().bytes_s[2] > 37.0, "one slow call barely lowers the estimate");
        (0..5000).for_each(|_| pace.note(token, 4.0, now));
        (0..CALLS_MIN).for_each(|_| pace.note(prompt, 64.0, now));
        let ExpertSpeed { bytes_s, rows_s } = pace.speed(now).unwrap();
        assert!((bytes_s[2] - 20.0).abs() < 0.5 && (rows_s - 4.0).abs() < 1e-9);
        let mixed = Work::default().with(1.0, Precision::Q4, 50.0, 1).with(1.0, Precision::Q8, 80.0, 1);
        (0..CALLS_MIN).for_each(|_| pace.note(mixed, 4.0, now));
        let ExpertSpeed { bytes_s: [q4, q8, _], .. } = pace.speed(now).unwrap();
        assert!((q4 - 25.0).abs() < 1e-9 && (q8 - 40.0).abs() < 1e-9, "half as fast as measured: {q4} {q8}");
        (0..CALLS_MIN).for_each(|_| pace.note(Work::default(), 1.0, now));
        assert_eq!(pace.speed(now).unwrap().rows_s, rows_s, "empty calls do not change the estimate");
    }

    #[test]
    fn a_benchmark_with_offload_is_no_baseline() {
        let speed = ExpertSpeed { bytes_s: [1.0; 3], rows_s: 10.0 };
        let offload = Some(OffloadBenchmark { gpu: speed, host: speed, host_speedup: [1.0; 2] });
        let mut pace = Pace { offload, ..Pace::default() };
        pace.set_measured(speed);
        assert!(pace.baseline().is_none());
    }

    #[test]
    fn the_prefill_rate_is_normalized_to_exact_weights_by_an_earlier_engines_benchmark() {
        let mut earlier = Pace { prefill_speedup: [4.0, 2.0], ..Pace::default() };
        earlier.set_measured(ExpertSpeed { bytes_s: [1.0; 3], rows_s: 10.0 });
        let (mut pace, now) = (Pace::default(), Instant::now());
        pace.set_baseline(earlier.baseline().unwrap());
        let work = Work::default().with(1.0, Precision::Q4, 1.0, 64).with(1.0, Precision::Q8, 1.0, 64);
        (0..CALLS_MIN).for_each(|_| pace.note(work, 1.0, now));
        assert!((pace.speed(now).unwrap().rows_s - (16.0 + 32.0)).abs() < 1e-9);
    }
}
