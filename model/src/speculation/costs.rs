//! A cost model for verification windows, which picks the size with the most tokens per second. It reads no clock.
//! Times are in seconds.

use std::collections::VecDeque;

/// The *slope* is the cost of a second row relative to the first. This value is used until it has been measured, and is
/// about right for a small MoE model on a CPU.
const SLOPE_ASSUMED: f32 = 0.4;
const SLOPE_MIN: f32 = 0.02;
/// Later rows cost less, because they share experts with earlier ones.
const ROWS_EXPONENT: f32 = 0.8;
/// A slope above this value means that rows share few weights. The part of the slope above it is therefore charged in
/// full for every extra row.
const SLOPE_SHARED: f32 = 0.5;
/// After this many single-row passes, a high slope is measured again with two rows. Otherwise a temporary slowdown
/// would disable speculation permanently.
const PROBE_PASSES: usize = 32;
/// The estimated cost of cancelling a stale window, as a fraction of a single-row pass. A stage can stop only at the
/// end of a layer.
const CANCEL_STEPS: f32 = 0.1;
/// The target amount of work in flight, relative to the minimum that keeps the slowest stage busy.
const FILL: f32 = 1.25;

/// The median of the latest samples. Of two middle values it takes the lower, since delays only ever inflate a timing.
#[derive(Default)]
pub(super) struct Median(VecDeque<f32>);

impl Median {
    const SAMPLES: usize = 7;

    pub fn add(&mut self, sample: f32) {
        self.0.truncate(Self::SAMPLES - 1);
        self.0.push_front(sample);
    }

    pub fn get(&self) -> Option<f32> {
        let mut sorted: Vec<_> = self.0.iter().copied().collect();
        sorted.sort_unstable_by(f32::total_cmp);
        sorted.get(sorted.len().saturating_sub(1) / 2).copied()
    }
}

/// One measured forward pass.
#[derive(Clone, Copy)]
pub(super) struct Pass {
    pub rows: usize,
    /// Compute time, summed over the stages.
    pub compute: f32,
    /// Compute time of the slowest stage.
    pub slowest: f32,
    /// Round-trip time. `None` if the pass was queued behind another window.
    pub latency: Option<f32>,
}

/// The recent passes of one completion on one backend.
#[derive(Default)]
pub(super) struct Measurements {
    /// The compute time of a single-row pass.
    step: Median,
    slope: Median,
    /// The part of a single-row pass's latency that is not compute.
    link: Median,
    /// The slowest stage's fraction of the compute time.
    share: Median,
    single_passes: usize,
    /// The load under which `step` was measured.
    load: usize,
}

/// The cost of `rows` rows relative to one.
fn relative_cost(slope: f32, rows: usize) -> f32 {
    let further = (rows - 1) as f32;
    let shared = slope.min(SLOPE_SHARED);
    1.0 + shared * further.powf(ROWS_EXPONENT) + (slope - shared) * further
}

/// The inverse of [`relative_cost`], for two or more rows.
fn slope_of(cost: f32, rows: usize) -> f32 {
    let shared = relative_cost(SLOPE_SHARED, rows);
    SLOPE_SHARED * (cost.min(shared) - 1.0) / (shared - 1.0) + (cost - shared).max(0.0) / (rows - 1) as f32
}

impl Measurements {
    pub fn add(&mut self, pass: Pass, load: usize) {
        if self.load != load {
            self.load = load;
            self.step = Median::default();
        }
        let compute = pass.compute.max(1e-9);
        self.share.add((pass.slowest / compute).clamp(0.05, 1.0));
        if pass.rows == 1 {
            if let Some(latency) = pass.latency {
                self.link.add((latency - compute).max(0.0));
            }
            self.step.add(compute);
            self.single_passes += 1;
            // Seed the median with the assumed slope, so that one slow window changes nothing.
            if self.slope.0.is_empty() {
                self.slope.add(SLOPE_ASSUMED);
            }
        } else if let Some(step) = self.step.get()
            && load <= 1
        {
            // Use the latency minus the usual link time if that exceeds the compute time. Compute time alone can
            // understate a window's cost: extra rows take longer to send on slow links, and stages can precompute
            // single steps but not windows.
            let cost = match (pass.latency, self.link.get()) {
                (Some(latency), Some(link)) => compute.max(latency - link),
                _ => compute,
            };
            self.slope.add(slope_of(cost / step, pass.rows).max(SLOPE_MIN));
            self.single_passes = 0;
        }
    }

    /// The current cost estimates, or `None` until a single-row pass has been measured. With `overlaps`, a window can
    /// be sent before the previous one is answered.
    pub fn costs(&self, load: usize, overlaps: bool) -> Option<Costs> {
        let step = self.step.get()?;
        let slope = self.slope.get()?;
        let link = self.link.get()?;
        let share = self.share.get()?;
        let is_probe = slope > 2.0 * SLOPE_ASSUMED && self.single_passes >= PROBE_PASSES && load <= 1;
        let (slope, rows_max) = if is_probe { (SLOPE_ASSUMED, 2) } else { (slope, usize::MAX) };
        // Do not overlap windows under load, since other requests already fill the stages' idle time.
        Some(Costs { step, slope, rows_max, link, share, load: load.max(1), overlaps: overlaps && load <= 1 })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Costs {
    /// The compute time of a single-row pass, under the current load.
    step: f32,
    slope: f32,
    rows_max: usize,
    /// The part of a pass's latency that is not compute.
    link: f32,
    /// The slowest stage's share of the compute time.
    share: f32,
    /// Sessions on the busiest engine, this one included.
    load: usize,
    overlaps: bool,
}

impl Costs {
    /// The costs of a window that no other window overlaps.
    pub fn serial(self) -> Self {
        Self { overlaps: false, ..self }
    }

    /// The compute time of a window of `rows`. Extra rows delay every session in the batch, so their cost is multiplied
    /// by the load.
    fn compute(&self, rows: usize) -> f32 {
        let batch = |rows| relative_cost(self.slope, rows);
        self.step * (1.0 + self.load as f32 * (batch(self.load + rows - 1) / batch(self.load) - 1.0))
    }

    /// The part of a window's latency that a following window overlaps.
    fn overlapped(&self, rows: usize) -> f32 {
        if self.overlaps { (1.0 - self.share) * self.compute(rows) + self.link } else { 0.0 }
    }

    /// The window size, in rows, that yields the most tokens per second. `chances` are the acceptance probabilities of
    /// the drafts after the first row. `drafting` is the time to generate each draft, or 0 if the drafts already exist.
    pub fn best_rows(&self, chances: &[f32], rows_max: usize, drafting: f32) -> usize {
        let mut best_rate = 0.0;
        let mut best_rows = 1;
        // The expected tokens of a window of `rows`, and the probability that all drafts so far are accepted.
        let mut tokens = 0.0;
        let mut reach = 1.0;
        // The row after the last draft has no draft to check, hence the final chance of 0.
        for (rows, chance) in (1..=rows_max.min(self.rows_max)).zip(chances.iter().chain(&[0.0])) {
            tokens += reach;
            reach *= chance;
            let time = self.compute(rows) + self.link + drafting * (rows - 1) as f32 - reach * self.overlapped(rows);
            if tokens / time > best_rate {
                best_rate = tokens / time;
                best_rows = rows;
            }
        }
        best_rows
    }

    /// Whether to send another window while windows of `in_flight` rows are pending. `reach` is the probability that
    /// all drafts before the new window are accepted.
    pub fn may_follow(&self, in_flight: &[usize], reach: f32) -> bool {
        let queued: f32 = in_flight.iter().map(|rows| self.share * self.compute(*rows)).sum();
        let would_idle = in_flight.first().is_none_or(|oldest| queued <= FILL * (self.compute(*oldest) + self.link));
        would_idle && reach * self.overlapped(1) >= CANCEL_STEPS * self.step
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn pass(rows: usize, compute: f32, link: f32) -> Pass {
        Pass { rows, compute, slowest: compute / 2.0, latency: Some(compute + link) }
    }

    /// Measurements of two equal stages, on which a step takes 1 s and a second row `slope` more.
    pub fn measured(slope: f32, link: f32) -> Measurements {
        let mut measurements = Measurements::default();
        measurements.add(pass(1, 1.0, link), 1);
        (0..3).for_each(|_| measurements.add(pass(2, 1.0 + slope, link), 1));
        measurements
    }

    fn rows(measurements: &Measurements, load: usize, chance: f32) -> usize {
        measurements.costs(load, false).unwrap().best_rows(&[chance; 20], 16, 0.0)
    }

    #[test]
    fn windows_grow_with_acceptance_and_latency_and_shrink_with_cost_and_load() {
        let mut cpu = measured(0.4, 0.0);
        assert_eq!([0.3, 0.7, 0.99].map(|chance| rows(&cpu, 1, chance)), [1, 3, 16]);
        assert_eq!(rows(&measured(0.4, 1.0), 1, 0.3), 2);
        assert_eq!(rows(&measured(0.9, 0.0), 1, 0.7), 1);
        assert_eq!([1, 4].map(|load| rows(&cpu, load, 0.45)), [2, 1]);
        cpu.add(pass(2, 3.0, 0.0), 2);
        assert!(cpu.costs(2, false).is_none(), "a change of load discards the step's measured cost");
    }

    #[test]
    fn outliers_and_temporary_slowdowns_do_not_disable_speculation() {
        let mut measurements = measured(0.4, 0.0);
        measurements.add(pass(2, 100.0, 0.0), 1);
        assert_eq!(rows(&measurements, 1, 0.99), 16);
        (0..7).for_each(|_| measurements.add(pass(2, 100.0, 0.0), 1));
        assert_eq!(rows(&measurements, 1, 0.99), 1);
        for _ in 0..4 {
            (0..PROBE_PASSES).for_each(|_| measurements.add(pass(1, 1.0, 0.0), 1));
            assert_eq!(rows(&measurements, 1, 0.99), 2);
            measurements.add(pass(2, 1.4, 0.0), 1);
        }
        assert_eq!(rows(&measurements, 1, 0.99), 16);
    }

    #[test]
    fn windows_fill_the_pipeline_unless_it_is_shared_or_drafts_are_unlikely() {
        let depth = |link, load, reach| {
            let costs = measured(0.4, link).costs(load, true).unwrap();
            (1..20).find(|count| !costs.may_follow(&vec![1; *count], reach)).unwrap()
        };
        assert_eq!([depth(0.0, 1, 0.9), depth(2.0, 1, 0.9), depth(2.0, 2, 0.9), depth(0.0, 1, 0.1)], [3, 8, 1, 1]);
    }
}
