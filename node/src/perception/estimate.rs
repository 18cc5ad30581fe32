//! Turns readings into the two gossiped status bytes, for memory and compute. Pure: each call takes one sample.
//!
//! The memory byte is the fraction of the node's budget that it could use now: the memory that it holds plus the memory
//! that it could still allocate. The compute byte is the fraction of CPU time that other programs leave to the node's
//! threads.

use std::collections::VecDeque;
use std::time::Duration;

use coel_gossip::Status;

use super::readings::{Gpu, Memory, Readings, Usage};

/// The sampling interval that the smoothing filters assume. CPU counters are too coarse for a shorter interval.
pub const SAMPLE_PERIOD: Duration = Duration::from_millis(200);

const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The machine counts as thrashing under two conditions. First, tasks stall on memory for at least the fraction
/// `STALLED` of the time, in `STALLED_SAMPLES` consecutive samples. Second, less than a quarter of the memory is
/// available. With more memory available, stalls come from compaction or from reading large files.
const STALLED: f64 = 0.2;
const STALLED_SAMPLES: usize = 10;
/// The memory byte is the median of this many samples.
const MEMORY_SAMPLES: usize = 3;

/// The compute byte follows a change of at least `JUMP` once it has lasted `JUMP_SAMPLES` samples.
const JUMP: u8 = 102;
const JUMP_SAMPLES: usize = 3;
/// The compute byte follows a smaller change, of at least `DRIFT`, once the median of `DRIFT_SAMPLES` samples has moved
/// that far.
const DRIFT: u8 = 32;
const DRIFT_SAMPLES: usize = 11;
/// Light load is reported as idle (255), with hysteresis: the byte leaves 255 once the level is below `LOADED_BELOW`,
/// and returns once it reaches `IDLE_FROM`.
const LOADED_BELOW: u8 = 204;
const IDLE_FROM: u8 = 230;

/// The memory that a node leaves free for other programs, given this limit. Pressure is critical once less than half of
/// this reserve is available.
pub fn reserve_bytes(limit_bytes: u64) -> u64 {
    (limit_bytes / 20).min(RESERVE_BYTES_MAX)
}

/// The memory and CPU that other programs leave to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Headroom {
    /// The two bytes to gossip.
    pub status: Status,
    /// Memory is about to run out, and the node holds some of it.
    pub critical: bool,
}

/// Estimates a node's [`Headroom`] from one reading per [`SAMPLE_PERIOD`].
#[derive(Debug, Default)]
pub struct Estimator {
    memory: VecDeque<u8>,
    stalled_samples: usize,
    /// The last sample of each GPU.
    gpus: Vec<Option<GpuSample>>,
    compute: ComputeFilter,
}

#[derive(Debug, Clone, Copy)]
struct GpuSample {
    /// The memory that this process held.
    held_bytes: u64,
    available_bytes: u64,
}

/// The bytes that a node may use of one memory pool.
#[derive(Debug, Clone, Copy)]
struct Usable {
    bytes: u64,
    critical: bool,
}

impl Usable {
    fn of(memory: &Memory, held_bytes: u64, reserve_bytes: u64, is_thrashing: bool) -> Self {
        let bytes = held_bytes
            .saturating_add(memory.limit_bytes)
            .saturating_sub(memory.used_bytes)
            .saturating_sub(reserve_bytes);
        let critical = held_bytes > 0 && (is_thrashing || memory.available_bytes() < reserve_bytes / 2);
        // Once memory is full, readings cannot show how much more the other programs need, so the node releases at
        // least a quarter of what it holds.
        Self { bytes: if critical { bytes.min(held_bytes - held_bytes / 4) } else { bytes }, critical }
    }

    fn unlimited(bytes: u64) -> Self {
        Self { bytes, critical: false }
    }

    fn tighter(self, other: Self) -> Self {
        Self { bytes: self.bytes.min(other.bytes), critical: self.critical || other.critical }
    }
}

impl Estimator {
    /// Takes the next sample.
    pub fn observe(&mut self, readings: &Readings, usage: Usage) -> Headroom {
        let gpu = Gpu { memory: readings.gpu, budget_bytes: usage.gpu_budget_bytes, bytes: usage.gpu_bytes };
        self.observe_with(readings, usage, &[gpu])
    }

    /// Like [`Self::observe`], for a node with any number of `gpus`. The GPU fields of `usage` are totals over them.
    pub(super) fn observe_with(&mut self, readings: &Readings, usage: Usage, gpus: &[Gpu]) -> Headroom {
        let host = self.usable_on_host(readings, usage);
        let gpu = self.usable_on_gpus(gpus, usage.gpu_budget_bytes);
        let budget_bytes = usage.host_budget_bytes as f64 + usage.gpu_budget_bytes as f64;
        let memory_share = if budget_bytes > 0.0 { (host.bytes as f64 + gpu.bytes as f64) / budget_bytes } else { 1.0 };
        // The node can use one core per thread, up to its tightest CPU quota. A quota below one core counts as a small
        // machine, not as load.
        let threads = usage.threads.max(1) as f64;
        let usable_cores = readings.cpu.iter().map(|cpu| cpu.cores).fold(threads, f64::min);
        let free_shares = readings.cpu.iter().map(|cpu| (cpu.cores - cpu.used_by_others) / usable_cores);
        // The smallest share counts, and it is at most 1.
        let compute_share = free_shares.fold(1.0, f64::min);
        let sample = Status::from_shares(memory_share, compute_share);
        let critical = host.critical || gpu.critical;

        push(&mut self.memory, sample.memory, MEMORY_SAMPLES);
        // Critical pressure is reported at once, without smoothing.
        let memory = if critical { sample.memory } else { median(self.memory.iter()) };
        Headroom { status: Status { memory, compute: self.compute.next(sample.compute) }, critical }
    }

    fn usable_on_host(&mut self, readings: &Readings, usage: Usage) -> Usable {
        // Cap the ledger at the resident anonymous memory. The ledger also counts untouched KV pages, swapped pages and
        // mapped files, which the system reports as available, so they would be counted twice.
        let held_bytes = usage.host_bytes.min(readings.anonymous_bytes.unwrap_or(u64::MAX));
        let is_stalled =
            |memory: &Memory| memory.stalled >= STALLED && memory.available_bytes() < memory.limit_bytes / 4;
        self.stalled_samples = if readings.memory.iter().any(is_stalled) { self.stalled_samples + 1 } else { 0 };
        let is_thrashing = self.stalled_samples >= STALLED_SAMPLES;
        let each = readings
            .memory
            .iter()
            .map(|memory| Usable::of(memory, held_bytes, reserve_bytes(memory.limit_bytes), is_thrashing));
        each.fold(Usable::unlimited(usage.host_budget_bytes), Usable::tighter)
    }

    /// The usable memory of all GPUs together. The node's single allowance is divided among its GPUs in proportion to
    /// their budgets. The GPU with the smallest usable fraction therefore determines the total.
    fn usable_on_gpus(&mut self, gpus: &[Gpu], budget_bytes: u64) -> Usable {
        self.gpus.resize(gpus.len(), None);
        let each = gpus.iter().zip(&mut self.gpus).map(|(gpu, last)| {
            let usable = Self::usable_on_gpu(gpu, last);
            let scaled = u128::from(usable.bytes) * u128::from(budget_bytes) / u128::from(gpu.budget_bytes.max(1));
            Usable { bytes: scaled as u64, ..usable }
        });
        each.fold(Usable::unlimited(budget_bytes), Usable::tighter)
    }

    fn usable_on_gpu(gpu: &Gpu, last: &mut Option<GpuSample>) -> Usable {
        let budget = Usable::unlimited(gpu.budget_bytes);
        let Some(memory) = &gpu.memory else { return budget };
        // The GPU allocator may keep memory that the ledger no longer counts. It belongs to this node until the GPU
        // reports it as available.
        let available_bytes = memory.available_bytes();
        let kept_bytes = last.map_or(0, |last| {
            let released_bytes = available_bytes.saturating_sub(last.available_bytes);
            last.held_bytes.saturating_sub(released_bytes)
        });
        let held_bytes = gpu.bytes.max(kept_bytes);
        *last = Some(GpuSample { held_bytes, available_bytes });
        // Use a smaller reserve: a GPU is commonly filled almost completely, and has no page cache to protect.
        budget.tighter(Usable::of(memory, held_bytes, reserve_bytes(memory.limit_bytes) / 4, false))
    }
}

/// Holds the compute byte steady through noise and short bursts.
#[derive(Debug)]
struct ComputeFilter {
    reported: u8,
    /// The latest samples since `reported` changed.
    samples: VecDeque<u8>,
}

impl Default for ComputeFilter {
    fn default() -> Self {
        Self { reported: u8::MAX, samples: VecDeque::new() }
    }
}

impl ComputeFilter {
    fn next(&mut self, sample: u8) -> u8 {
        push(&mut self.samples, sample, DRIFT_SAMPLES);
        let level = self.jump().or_else(|| self.drift());
        let level = level.map(|level| if level >= IDLE_FROM { u8::MAX } else { level });
        if let Some(level) = level.filter(|level| *level != self.reported) {
            self.reported = level;
            self.samples.clear();
        }
        self.reported
    }

    fn jump(&self) -> Option<u8> {
        let latest = self.samples.range(self.samples.len().checked_sub(JUMP_SAMPLES)?..);
        let fell = latest.clone().all(|sample| self.reported.saturating_sub(*sample) >= JUMP);
        let rose = latest.clone().all(|sample| sample.saturating_sub(self.reported) >= JUMP);
        (fell || rose).then(|| median(latest))
    }

    fn drift(&self) -> Option<u8> {
        let level = (self.samples.len() == DRIFT_SAMPLES).then(|| median(self.samples.iter()))?;
        let has_moved = match self.reported {
            u8::MAX => level < LOADED_BELOW,
            reported => level >= IDLE_FROM || level.abs_diff(reported) >= DRIFT,
        };
        has_moved.then_some(level)
    }
}

fn push(samples: &mut VecDeque<u8>, sample: u8, keep: usize) {
    if samples.len() == keep {
        samples.pop_front();
    }
    samples.push_back(sample);
}

/// The upper median of at least one sample.
fn median<'a>(samples: impl Iterator<Item = &'a u8>) -> u8 {
    let mut sorted: Vec<u8> = samples.copied().collect();
    sorted.sort_unstable();
    sorted[sorted.len() / 2]
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::readings::Cpu;
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    fn memories(each: &[(u64, u64)]) -> Readings {
        Readings { memory: each.iter().map(|&(limit, used)| Memory::new(limit, used)).collect(), ..Readings::default() }
    }

    /// The memory byte as a percentage, and `critical`.
    fn percent(headroom: Headroom) -> (u32, bool) {
        ((f64::from(headroom.status.memory) / 2.55).round() as u32, headroom.critical)
    }

    fn memory(readings: &Readings, budget_bytes: u64, ledger_bytes: u64) -> (u32, bool) {
        percent(Estimator::default().observe(readings, Usage::new(budget_bytes, ledger_bytes, 1)))
    }

    /// The index of each sample that changes the compute byte, and the new byte.
    fn compute_changes(threads: usize, samples: impl IntoIterator<Item = Vec<Cpu>>) -> Vec<(usize, u8)> {
        let (mut estimator, mut last) = (Estimator::default(), u8::MAX);
        let bytes = samples.into_iter().map(|cpu| {
            estimator.observe(&Readings { cpu, ..Readings::default() }, Usage::new(GIB, 0, threads)).status.compute
        });
        bytes.enumerate().filter(|(_, byte)| std::mem::replace(&mut last, *byte) != *byte).collect()
    }

    #[test]
    fn other_programs_reduce_the_memory_byte_and_the_nodes_own_weights_do_not() {
        for own in [0, 4 * GIB, 11 * GIB] {
            assert_eq!(memory(&memories(&[(24 * GIB, GIB + own)]), 20 * GIB, own), (100, false));
            assert_eq!(memory(&memories(&[(24 * GIB, 11 * GIB + own)]), 20 * GIB, own), (60, false));
        }
    }

    #[test]
    fn ledger_bytes_that_the_system_counts_as_available_are_counted_once() {
        let readings = Readings { anonymous_bytes: Some(2 * GIB), ..memories(&[(24 * GIB, 15 * GIB)]) };
        assert_eq!(memory(&readings, 20 * GIB, 8 * GIB), (50, false));
    }

    #[test]
    fn the_tightest_memory_limit_applies() {
        let readings = memories(&[(64 * GIB, 8 * GIB), (4000 * MIB, 3300 * MIB), (8 * GIB, 4 * GIB)]);
        assert_eq!(memory(&readings, 2000 * MIB, 500 * MIB), (50, false));
    }

    #[test]
    fn a_budget_larger_than_the_machine_is_not_critical() {
        assert_eq!(memory(&memories(&[(24 * GIB, 14 * GIB)]), 100 * GIB, GIB), (10, false));
        assert_eq!(memory(&memories(&[(24 * GIB, 24 * GIB)]), 18 * GIB, 0), (0, false), "it has nothing to free");
        assert_eq!(memory(&Readings::default(), 0, 0), (100, false));
    }

    #[test]
    fn exhausted_memory_is_critical_at_once_and_releases_at_least_a_quarter() {
        let (mut estimator, usage) = (Estimator::default(), Usage::new(16 * GIB, 16 * GIB, 1));
        let mut sample = |used| percent(estimator.observe(&memories(&[(24 * GIB, used)]), usage));
        let used = [20 * GIB, 20 * GIB, 24 * GIB - 100 * MIB, 31 * GIB];
        assert_eq!(used.map(&mut sample), [(100, false), (100, false), (75, true), (50, true)]);
    }

    #[test]
    fn lasting_stalls_are_critical_only_while_memory_is_short() {
        for (used, expected) in [(20 * GIB, Some(STALLED_SAMPLES - 1)), (10 * GIB, None)] {
            let (mut estimator, mut readings) = (Estimator::default(), memories(&[(24 * GIB, used)]));
            readings.memory[0].stalled = 0.5;
            let first = (0..50).position(|_| estimator.observe(&readings, Usage::new(8 * GIB, 8 * GIB, 1)).critical);
            assert_eq!(first, expected);
        }
    }

    #[test]
    fn gpu_memory_kept_by_the_allocator_counts_as_own() {
        let mut estimator = Estimator::default();
        let mut settled = |used_mib: u64, ledger_mib: u64| {
            let readings = Readings { gpu: Some(Memory::new(8000 * MIB, used_mib * MIB)), ..Readings::default() };
            let usage = Usage { gpu_budget_bytes: 6000 * MIB, gpu_bytes: ledger_mib * MIB, ..Usage::new(0, 0, 1) };
            percent([(); MEMORY_SAMPLES].map(|()| estimator.observe(&readings, usage))[MEMORY_SAMPLES - 1])
        };
        assert_eq!(settled(3000, 3000), (100, false));
        assert_eq!(settled(7900, 3000), (50, false), "a game starts");
        assert_eq!(settled(7900, 2000), (50, false), "freed, but not returned");
        assert_eq!(settled(6900, 2000), (50, false), "returned");
        assert_eq!(settled(7990, 2000), (25, true));
    }

    #[test]
    fn compute_is_relative_to_the_nodes_threads_and_bounded_by_quotas() {
        let settled =
            |threads, cpu: &[Cpu]| compute_changes(threads, vec![cpu.to_vec(); 20]).pop().map(|(_, byte)| byte);
        assert_eq!(settled(8, &[Cpu::new(8.0, 6.0)]), Some(64));
        assert_eq!(settled(2, &[Cpu::new(8.0, 6.0), Cpu::new(2.0, 0.0)]), None, "the node can use only two cores");
        assert_eq!(settled(2, &[Cpu::new(8.0, 1.5), Cpu::new(2.0, 1.5)]), Some(64));
        assert_eq!(settled(1, &[Cpu::new(8.0, 0.0), Cpu::new(0.25, 0.0)]), None, "a small quota is not load");
    }

    #[test]
    fn compute_byte_follows_large_changes_quickly_and_small_ones_slowly() {
        let load =
            |others| (0..100).map(move |at| vec![Cpu::new(4.0, if (20..60).contains(&at) { others } else { 0.1 })]);
        assert_eq!(compute_changes(4, load(4.0)), [(22, 0), (62, 255)]);
        assert_eq!(compute_changes(4, load(1.0)), [(25, 191), (65, 255)]);
    }

    #[test]
    fn compute_byte_ignores_light_use_and_settles_under_steady_load() {
        let mut rng = StdRng::seed_from_u64(1);
        let desktop =
            (0..9000).map(|at| vec![Cpu::new(8.0, if at % 25 < 2 { 8.0 } else { rng.random_range(0.0..1.2) })]);
        assert_eq!(compute_changes(8, desktop), []);
        for percent in 0..100 {
            let noisy = (0..3000).map(|_| vec![Cpu::new(100.0, f64::from(percent) + rng.random_range(-4.0..4.0))]);
            let changes = compute_changes(100, noisy);
            assert!(changes.len() <= 1, "{percent} %: {changes:?}");
        }
    }

    #[test]
    fn the_fullest_of_several_gpus_sets_the_memory_byte() {
        let gpu = |used_bytes| Gpu { memory: Some(Memory::new(8000, used_bytes)), budget_bytes: 4000, bytes: 1000 };
        let memory = |gpus: &[Gpu]| {
            let usage = Usage { gpu_budget_bytes: 4000 * gpus.len() as u64, ..Usage::new(0, 0, 1) };
            Estimator::default().observe_with(&Readings::default(), usage, gpus).status.memory
        };
        assert_eq!(memory(&[gpu(1000), gpu(1000)]), u8::MAX);
        assert_eq!(memory(&[gpu(1000), gpu(6900)]), memory(&[gpu(6900)]));
        assert_eq!(memory(&[gpu(6900)]), Status::from_shares(0.5, 1.0).memory);
    }
}
