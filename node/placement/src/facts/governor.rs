//! Applies hysteresis to a node's free memory and CPU before they affect the placement.
//!
//! A node gossips two status bytes, from 0 to 255: the usable fraction of its memory budget, and the fraction of its
//! CPU that other programs leave free. Dispatch reacts to them at once, but every placement change costs a download.
//! Each node therefore runs a [`Governor`] over its own status and advertises the result, an [`Allowance`]. The leader
//! and the node's hosting both follow that one value, and it survives a change of leader.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Memory pressure must last this long before it sets a limit. That ignores a 5 s burst and leaves time to hand experts
/// over within 15 s.
const PRESSURE_AFTER: Duration = Duration::from_millis(6500);
/// Replaces `PRESSURE_AFTER` when memory is about to run out.
const CRITICAL_PRESSURE_AFTER: Duration = Duration::from_secs(1);
/// A new limit is the highest reading in this window, so that a ramp produces one limit instead of several.
const LIMIT_WINDOW: Duration = Duration::from_secs(1);
/// `critical` stays set this long, which is enough for sustained pressure to produce a limit.
const CRITICAL_HOLD: Duration = Duration::from_secs(8);
/// The smallest change of the memory byte that changes the limit: a sixteenth of the budget.
const MEMORY_STEP: u8 = 16;
/// At or above this memory byte, the whole budget counts as usable.
const MEMORY_FULL: u8 = u8::MAX - MEMORY_STEP + 1;

/// A node is busy once its compute byte has been below [`BUSY_BELOW`] for this long.
const BUSY_AFTER: Duration = Duration::from_secs(15);
const BUSY_BELOW: u8 = 102;
/// A busy node is released once its compute byte has stayed above this.
const IDLE_ABOVE: u8 = 153;
/// The fraction of compute samples that must be past the threshold to change `busy`. Busy programs pause occasionally,
/// and idle machines have spikes.
const AGREEMENT_MIN: f64 = 0.9;

/// The time without outside load after which the node is released and takes work back. It doubles whenever the load
/// recurs.
const RELEASE_AFTER: Duration = Duration::from_secs(20);
const RELEASE_AFTER_MAX: Duration = Duration::from_secs(120);
/// A load that returns within this time of a release counts as recurring.
const RELAPSE_WITHIN: Duration = Duration::from_secs(300);

/// A node's reduced offer under outside load. The default is a node without outside load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Allowance {
    /// Bytes that the node may use instead of its whole memory budget.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Other programs have been using most of its CPU for a while.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub busy: bool,
    /// Memory is about to run out, or was recently.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub critical: bool,
}

/// Turns a node's status samples into its [`Allowance`].
#[derive(Debug, Default)]
pub struct Governor {
    /// Oldest first. The first one is older than the longest window, once the node has run that long.
    samples: VecDeque<Sample>,
    /// The memory limit, as a status byte.
    limit: Option<u8>,
    busy: bool,
    critical_at: Option<Instant>,
    memory_release: Backoff,
    compute_release: Backoff,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    memory: u8,
    compute: u8,
    critical: bool,
}

/// Exponential backoff for the time without load that a release requires.
#[derive(Debug)]
struct Backoff {
    wait: Duration,
    released_at: Option<Instant>,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { wait: RELEASE_AFTER, released_at: None }
    }
}

impl Backoff {
    fn load_began(&mut self, now: Instant) {
        if let Some(released_at) = self.released_at.take() {
            let is_relapse = now < released_at + RELAPSE_WITHIN;
            self.wait = if is_relapse { (2 * self.wait).min(RELEASE_AFTER_MAX) } else { RELEASE_AFTER };
        }
    }
}

impl Governor {
    /// Takes one sample of the two status bytes, for a node whose memory budget is `budget_bytes`. Call it at a regular
    /// interval of a second or less.
    pub fn observe(&mut self, budget_bytes: u64, memory: u8, compute: u8, critical: bool, now: Instant) -> Allowance {
        if self.samples.is_empty() {
            // Apply a limit at once: nothing is loaded yet, and loading too much would worsen the pressure.
            self.limit = (memory < MEMORY_FULL).then_some(memory);
        }
        self.samples.push_back(Sample { at: now, memory, compute, critical });
        while self.samples.get(1).is_some_and(|second| second.at + RELEASE_AFTER_MAX <= now) {
            self.samples.pop_front();
        }
        if critical {
            self.critical_at = Some(now);
        }
        self.follow_memory(now);
        self.follow_compute(now);
        let bytes = |limit: u8| (u128::from(budget_bytes) * u128::from(limit) / u128::from(u8::MAX)) as u64;
        Allowance {
            memory_bytes: self.limit.map(bytes),
            busy: self.busy,
            critical: self.critical_at.is_some_and(|at| now < at + CRITICAL_HOLD),
        }
    }

    /// The samples that cover the last `period`; `None` if the node has not been sampled for that long.
    fn window(&self, period: Duration, now: Instant) -> Option<impl Iterator<Item = &Sample> + Clone> {
        let first = self.samples.iter().rposition(|sample| sample.at + period <= now)?;
        Some(self.samples.range(first..))
    }

    fn follow_memory(&mut self, now: Instant) {
        let limit = self.limit.unwrap_or(u8::MAX);
        let is_short = |sample: &Sample| limit.saturating_sub(sample.memory) >= MEMORY_STEP;
        let is_lasting = self.window(PRESSURE_AFTER, now).is_some_and(|mut samples| samples.all(is_short));
        // Scale the step down for a small limit, which could otherwise never be lowered.
        let urgent_step = (limit / 8).clamp(1, MEMORY_STEP);
        let is_urgent = self.window(CRITICAL_PRESSURE_AFTER, now).is_some_and(|mut samples| {
            samples.all(|sample| sample.critical && limit.saturating_sub(sample.memory) >= urgent_step)
        });
        if is_lasting || is_urgent {
            self.limit = self.window(LIMIT_WINDOW, now).and_then(|samples| samples.map(|sample| sample.memory).max());
            self.memory_release.load_began(now);
            return;
        }
        // There is no new pressure. Raise or lift the limit if even the lowest recent reading allows that.
        let recent = self.window(self.memory_release.wait, now);
        let Some(least) = recent.and_then(|samples| samples.map(|sample| sample.memory).min()) else { return };
        // If memory has ever run out, do not round up to the whole budget: the last sixteenth would exhaust it again.
        let full = if self.critical_at.is_some() { u8::MAX } else { MEMORY_FULL };
        if self.limit.is_some() && (least >= full || least.saturating_sub(limit) >= MEMORY_STEP) {
            self.limit = (least < full).then_some(least);
            self.memory_release.released_at = Some(now);
        }
    }

    fn follow_compute(&mut self, now: Instant) {
        let mostly = |period, agrees: fn(u8) -> bool| {
            self.window(period, now).is_some_and(|samples| {
                let agreeing = samples.clone().filter(|sample| agrees(sample.compute)).count();
                agreeing as f64 >= AGREEMENT_MIN * samples.count() as f64
            })
        };
        if !self.busy && mostly(BUSY_AFTER, |compute| compute < BUSY_BELOW) {
            self.busy = true;
            self.compute_release.load_began(now);
        } else if self.busy && mostly(self.compute_release.wait, |compute| compute > IDLE_ABOVE) {
            self.busy = false;
            self.compute_release.released_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const BUDGET: u64 = 255_000;
    const IDLE: (u8, u8, bool) = (255, 255, false);

    /// The time in seconds of each change of the allowance, sampling `(memory, compute, critical)` four times a second.
    fn changes(seconds: u32, mut load: impl FnMut(f64) -> (u8, u8, bool)) -> Vec<(f64, Allowance)> {
        let (mut governor, start, mut last) = (Governor::default(), Instant::now(), Allowance::default());
        let each = (0..4 * seconds).filter_map(|tick| {
            let second = f64::from(tick) / 4.0;
            let (memory, compute, critical) = load(second);
            let allowance =
                governor.observe(BUDGET, memory, compute, critical, start + Duration::from_secs_f64(second));
            (std::mem::replace(&mut last, allowance) != allowance).then_some((second, allowance))
        });
        each.collect()
    }

    fn limit(bytes: u64) -> Allowance {
        Allowance { memory_bytes: Some(bytes), ..Allowance::default() }
    }

    #[test]
    fn lasting_pressure_sets_one_limit_and_its_end_lifts_it() {
        let ramp = |second: f64| (255.0 - 64.0 * (second - 10.0).clamp(0.0, 2.0)) as u8;
        let seen = changes(200, |second| if second < 60.0 { (ramp(second), 255, false) } else { IDLE });
        assert_eq!(seen, [(16.75, limit(127_000)), (80.0, Allowance::default())]);
    }

    #[test]
    fn bursts_of_five_seconds_change_nothing() {
        assert_eq!(changes(1800, |second| if second % 10.0 >= 5.0 { (60, 0, false) } else { IDLE }), []);
    }

    #[test]
    fn noise_around_any_level_settles() {
        for level in (10..=255).step_by(7) {
            let mut rng = StdRng::seed_from_u64(u64::from(level));
            let mut noisy = || u8::saturating_add_signed(level, rng.random_range(-8..=8));
            let seen = changes(1800, |_| (noisy(), noisy(), false));
            let memory: Vec<_> = seen.iter().map(|(_, allowance)| allowance.memory_bytes).collect();
            assert!(seen.len() <= 3 && memory.windows(2).filter(|pair| pair[0] != pair[1]).count() <= 1, "{seen:?}");
        }
    }

    #[test]
    fn a_node_that_starts_short_of_memory_is_limited_at_once() {
        assert_eq!(changes(60, |_| (100, 255, false)), [(0.0, limit(100_000))]);
    }

    #[test]
    fn critical_pressure_sets_a_limit_after_one_second() {
        let seen = changes(30, |second| if second >= 10.0 { (100, 255, second < 12.0) } else { IDLE });
        let critical = |allowance| Allowance { critical: true, ..allowance };
        assert_eq!(
            seen,
            [(10.0, critical(Allowance::default())), (11.0, critical(limit(100_000))), (19.75, limit(100_000))]
        );
    }

    #[test]
    fn a_small_limit_falls_further_when_memory_runs_out() {
        let seen = changes(15, |second| if second >= 10.0 { (36, 255, true) } else { (48, 255, false) });
        assert_eq!(seen.last().unwrap().1.memory_bytes, Some(36_000));
    }

    #[test]
    fn a_node_that_started_unlimited_becomes_unlimited_again() {
        let seen = changes(100, |second| (if (10.0..30.0).contains(&second) { 100 } else { 241 }, 255, false));
        assert_eq!(seen, [(16.5, limit(100_000)), (50.0, Allowance::default())]);
    }

    #[test]
    fn a_budget_that_is_slightly_too_large_does_not_oscillate() {
        let (mut governor, start, mut limits) = (Governor::default(), Instant::now(), vec![None]);
        for tick in 0..7200 {
            // The whole budget exhausts the machine's memory, and 246/255 of it does not.
            let (memory, critical) = if limits.last() == Some(&None) && tick > 0 { (191, true) } else { (246, false) };
            let now = start + Duration::from_millis(250 * tick);
            limits.push(governor.observe(BUDGET, memory, 255, critical, now).memory_bytes);
        }
        limits.dedup();
        assert_eq!(limits, [None, Some(191_000), Some(246_000)]);
    }

    #[test]
    fn a_node_is_busy_through_short_pauses() {
        let is_loaded = |second: f64| (20.0..100.0).contains(&second) && second % 10.0 != 7.0;
        let seen = changes(200, |second| if is_loaded(second) { (255, 10, false) } else { IDLE });
        let [(from, busy), (until, idle)] = seen[..] else { panic!("{seen:?}") };
        assert!(busy.busy && !idle.busy && (33.0..36.0).contains(&from) && (117.0..121.0).contains(&until), "{seen:?}");
    }

    #[test]
    fn recurring_load_backs_off_until_the_limit_stays() {
        let seen = changes(1800, |second| if second % 90.0 >= 60.0 { (100, 255, false) } else { IDLE });
        assert_eq!(seen.len(), 5, "released after 20 s and after 40 s, then no more: {seen:?}");
        assert_eq!(seen[4].1, limit(100_000));
    }
}
