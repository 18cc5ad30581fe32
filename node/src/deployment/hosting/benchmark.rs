//! Chooses among a device's benchmark results, and decides when to repeat the benchmark. Pure.
//!
//! A benchmark is *disturbed* if it competed for the CPU, for example with the loading of another model. Unless it is
//! repeated, the device looks slow, and routes avoid it permanently.

use std::time::{Duration, Instant};

use coel_model::serve::device_name::Device;
use coel_model::serve::pace::{Baseline, OffloadBenchmark};
use coel_placement::OffloadSpeeds;
use coel_placement::budget::DeviceOffer;

/// Limits the repeats that are disturbed although no other program is seen to use the CPU.
const REPEATS_MAX: u8 = 3;
/// The pause before a repeat under outside load. It doubles with each run under load, up to `DOUBLINGS_MAX` times.
const LOADED_PAUSE: Duration = Duration::from_secs(15);
const DOUBLINGS_MAX: u8 = 6;
/// A process whose resident size is at most this holds almost no weights. It may repeat the benchmark even when it is
/// over its memory budget.
const SMALL_PROCESS_BYTES: u64 = 128 << 20;

/// Whether a node has the memory to repeat a benchmark on `weight_bytes`. No model gives way to those weights, but a
/// cache of paged experts, which fills the budget, lends them up to half of its `cache_bytes`.
pub(super) fn fits(resident_bytes: u64, budget_bytes: u64, cache_bytes: u64, weight_bytes: u64) -> bool {
    resident_bytes <= budget_bytes.max(SMALL_PROCESS_BYTES) || weight_bytes <= cache_bytes / 2
}

/// The benchmarks of a GPU and its host, in the gossip format.
pub(super) fn offload_speeds(OffloadBenchmark { gpu, host, host_speedup }: OffloadBenchmark) -> OffloadSpeeds {
    let host_prefill_percent = host_speedup.map(|times| (times * 100.0).round() as u32);
    OffloadSpeeds { gpu: gpu.into(), host: host.into(), host_prefill_percent }
}

#[derive(Clone)]
pub(super) struct Benchmark {
    pub device: Device,
    pub offer: DeviceOffer,
    /// Spares the device's later engines the benchmark, which takes longer than loading a small model.
    pub baseline: Option<Baseline>,
    repeats_left: u8,
    /// The number of runs under outside load. They use up no repeat, so one is left for when the load ends.
    loaded_runs: u8,
    /// The end of the latest run.
    ended_at: Instant,
}

impl Benchmark {
    pub fn new(device: Device, offer: DeviceOffer, has_outside_load: bool, ended_at: Instant) -> Self {
        let repeats_left = if offer.is_disturbed { REPEATS_MAX } else { 0 };
        Self { device, offer, baseline: None, repeats_left, loaded_runs: u8::from(has_outside_load), ended_at }
    }

    pub fn needs_repeat(&self) -> bool {
        self.repeats_left > 0
    }

    /// Whether to repeat it although other programs use the CPU. Their load varies, and may never end.
    pub fn is_due_under_load(&self, now: Instant) -> bool {
        let pause = LOADED_PAUSE * 2_u32.pow(self.loaded_runs.min(DOUBLINGS_MAX).into());
        self.needs_repeat() && now.saturating_duration_since(self.ended_at) >= pause
    }

    /// Keeps the faster result, since a disturbance can only slow a run down.
    pub fn merged(self, repeat: Self) -> Self {
        let used_repeats = u8::from(repeat.loaded_runs == 0);
        let repeats_left = repeat.repeats_left.min(self.repeats_left.saturating_sub(used_repeats));
        let loaded_runs = self.loaded_runs.saturating_add(repeat.loaded_runs);
        let ended_at = repeat.ended_at;
        // With offload, the mean speed also depends on the engine's layers, so the host's speed decides.
        let bytes_s = |run: &Self| (run.offer.offload.map(|it| it.host.bytes_s), run.offer.speed.map(|it| it.bytes_s));
        let mut best = Self { repeats_left, loaded_runs, ended_at, ..std::cmp::max_by_key(self, repeat, bytes_s) };
        best.offer.is_disturbed = best.needs_repeat();
        best
    }

    /// Replaces the speeds in `offered`, if they come from a disturbed benchmark of the same device.
    pub fn correct(&self, offered: &mut DeviceOffer) {
        if offered.is_disturbed && offered.name == self.device.to_string() {
            offered.speed = self.offer.speed;
            offered.prefill_percent = self.offer.prefill_percent;
            offered.offload = self.offer.offload;
            offered.is_disturbed = self.offer.is_disturbed;
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_placement::SpeedReport;

    use super::*;

    fn run(bytes_s: u64, is_disturbed: bool) -> Benchmark {
        let offer = DeviceOffer {
            name: Device::Cpu.to_string(),
            speed: Some(SpeedReport { bytes_s, sliced_bytes_s: None, rows_s: 1 }),
            is_disturbed,
            ..DeviceOffer::default()
        };
        Benchmark::new(Device::Cpu, offer, false, Instant::now())
    }

    fn run_under_load(bytes_s: u64, ended_at: Instant) -> Benchmark {
        Benchmark::new(Device::Cpu, run(bytes_s, true).offer, true, ended_at)
    }

    fn after(runs: &[(u64, bool)]) -> (u64, bool) {
        let runs = runs.iter().map(|&(bytes_s, is_disturbed)| run(bytes_s, is_disturbed));
        let merged = runs.reduce(Benchmark::merged).unwrap();
        assert_eq!(merged.offer.is_disturbed, merged.needs_repeat());
        (merged.offer.speed.unwrap().bytes_s, merged.needs_repeat())
    }

    #[test]
    fn a_later_benchmark_corrects_only_a_disturbed_offer() {
        let later = run(20, false);
        for (is_disturbed, bytes_s) in [(true, 20), (false, 6)] {
            let mut offered = run(6, is_disturbed).offer;
            later.correct(&mut offered);
            assert_eq!(offered, run(bytes_s, false).offer);
        }
    }

    #[test]
    fn a_node_that_has_filled_its_budget_repeats_a_benchmark_only_in_its_expert_cache() {
        let fits = |resident: u64, budget: u64, cache: u64| fits(resident << 20, budget << 20, cache << 20, 64 << 20);
        assert!(!fits(2037, 1970, 0) && !fits(2037, 1970, 100));
        assert!(fits(1900, 1970, 0) && fits(90, 20, 0) && fits(2037, 1970, 1500));
    }

    #[test]
    fn a_disturbed_benchmark_is_repeated_a_few_times_and_the_fastest_counts() {
        assert_eq!(after(&[(6, true)]), (6, true));
        assert_eq!(after(&[(6, true), (20, false)]), (20, false));
        assert_eq!(after(&[(20, false), (6, true)]), (20, false));
        assert_eq!(after(&[(6, true), (9, true), (5, true)]), (9, true));
        assert_eq!(after(&[(6, true); 4]), (6, false));
    }

    #[test]
    fn under_lasting_load_a_benchmark_is_repeated_ever_more_rarely_until_a_run_is_undisturbed() {
        let mut now = Instant::now();
        let mut known = run_under_load(3, now);
        for (pause_s, bytes_s) in [(30, 4), (60, 15), (120, 2), (240, 3), (480, 3), (960, 3), (960, 3)] {
            assert!(!known.is_due_under_load(now + Duration::from_secs(pause_s - 1)), "{pause_s}");
            now += Duration::from_secs(pause_s);
            assert!(known.is_due_under_load(now), "{pause_s}");
            known = known.merged(run_under_load(bytes_s, now));
        }
        assert_eq!(known.offer, run(15, true).offer);
        let known = known.merged(run(17, false));
        assert_eq!(known.offer, run(17, false).offer);
        assert!(!known.is_due_under_load(now + Duration::from_secs(3600)));
    }
}
