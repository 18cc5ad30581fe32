//! Decides how many threads low-priority work uses, and when it pauses for other programs. Does no I/O.
//!
//! While this work competes for the CPUs, other programs may get less CPU time than they want. Their usage shows their
//! true demand only if a CPU is idle or this work is paused. So while all CPUs are busy and other programs use some of
//! them, the work pauses once a second to probe that demand. See `docs/design/guest.md`.

use std::time::Duration;

use coel_os::cores::Ticks;

/// The time between two readings of the CPU counters. It spans many of the kernel's 10 ms accounting ticks.
const SAMPLE_PERIOD: Duration = Duration::from_millis(200);
const PROBE: Duration = Duration::from_millis(50);
/// Other programs are ignored while they use less than this fraction of one CPU.
const NOISE: f64 = 0.25;
/// The machine counts as full if other programs leave less than this fraction of one CPU idle.
const FULL_BELOW: f64 = 0.3;
/// The fraction of all CPU time that the work keeps on a full machine.
const KEPT: f64 = 1.0 / 32.0;
/// The largest fraction of any one CPU that the work takes on a full machine.
const KEPT_OF_CPU_MAX: f64 = 1.0 / 8.0;
/// CPU seconds that work may use unthrottled after an idle period.
const BURST: f64 = 0.1;

/// The machine's counters, and the CPU time of this process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) ticks: Ticks,
    pub(super) own: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// The time of the last call.
    at: Duration,
    /// CPU seconds per thread that pauses have not yet made up for.
    debt: f64,
    sample: Option<(Duration, Reading)>,
    /// The estimated demand of other programs, in CPUs.
    wanted: f64,
    /// Whether that estimate needs a probe.
    is_unsure: bool,
    is_probing: bool,
    probed_second: u64,
}

impl Throttle {
    /// Charges `cost`, the CPU time per thread since the last call. Returns how long to pause before calling again, or
    /// `None` to continue. All processes must use the same clock for `now`, so that they probe together.
    pub fn pause(
        &mut self,
        now: Duration,
        cost: Duration,
        threads: usize,
        read: impl FnOnce() -> Option<Reading>,
    ) -> Option<Duration> {
        let elapsed = now.saturating_sub(self.at);
        self.at = now;
        // Elapsed time pays off debt at the duty cycle. Without a limit, it does so at the slow rate `KEPT`.
        let repaid = elapsed.as_secs_f64() * self.duty(threads).unwrap_or(KEPT);
        self.debt += cost.as_secs_f64() - repaid;
        if self.debt < 0.0 {
            // After an idle period, the load estimate is stale.
            *self = Self { at: now, ..Self::default() };
            return None;
        }
        let wants_probe = |it: &Self| it.is_unsure && it.debt > BURST && it.probed_second != now.as_secs();
        let is_sample_due = self.is_probing || self.sample.is_none_or(|(at, _)| now >= at + SAMPLE_PERIOD);
        if is_sample_due || wants_probe(self) {
            let Some(reading) = read() else {
                self.forgive();
                return None;
            };
            let previous = self.sample.replace((now, reading));
            if is_sample_due && let Some((at, before)) = previous {
                self.observe(before, reading, now - at);
            }
            self.is_probing = wants_probe(self);
            if self.is_probing {
                self.probed_second = now.as_secs();
                return Some(PROBE);
            }
        }
        let owed = self.duty(threads).map_or(0.0, |duty| (self.debt - BURST) / duty);
        if owed < 1e-3 {
            self.forgive();
            return None;
        }
        // Wake at the next whole second at the latest, since a probe may be due then.
        let to_next_second = Duration::from_secs(now.as_secs() + 1) - now;
        Some(Duration::from_secs_f64(owed).min(PROBE).min(to_next_second))
    }

    /// Cancels the rest of a pause.
    pub fn forgive(&mut self) {
        self.debt = self.debt.min(BURST);
        self.is_probing = false;
    }

    /// The number of threads that fit beside other programs. It is unlimited while they want less than half a CPU.
    pub fn threads_max(&self) -> usize {
        let free = self.cpus() - self.wanted;
        if self.wanted < 0.5 {
            usize::MAX
        } else if free < FULL_BELOW {
            (self.cpus() * KEPT / KEPT_OF_CPU_MAX).ceil() as usize
        } else {
            free.round().max(1.0) as usize
        }
    }

    fn cpus(&self) -> f64 {
        self.sample.map_or(1.0, |(_, reading)| reading.ticks.cpus as f64)
    }

    /// The fraction of time that each of `threads` may compute, or `None` if there is no limit.
    fn duty(&self, threads: usize) -> Option<f64> {
        if self.cpus() - self.wanted < FULL_BELOW {
            return Some(KEPT_OF_CPU_MAX.min(KEPT * self.cpus() / threads as f64));
        }
        (threads > self.threads_max()).then(|| self.threads_max() as f64 / threads as f64)
    }

    fn observe(&mut self, earlier: Reading, later: Reading, elapsed: Duration) {
        let Reading { ticks: before, own: own_before } = earlier;
        let Reading { ticks: after, own } = later;
        let spent = [(after.normal, before.normal), (after.niced, before.niced), (after.idle, before.idle)]
            .map(|(after, before)| after.saturating_sub(before) as f64);
        let total = spent.iter().sum::<f64>().max(1.0);
        let [normal, niced, idle] = spent.map(|ticks| ticks / total * self.cpus());
        let own_cpus = own.saturating_sub(own_before).div_duration_f64(elapsed);
        // Exclude niced threads and this process. The kernel does not report how much of this process's time was niced,
        // so subtract whichever of the two is larger.
        let others = (normal + niced - own_cpus).min(normal).max(0.0);
        self.is_unsure = others >= NOISE && idle < 0.5;
        // Outside a probe, their usage on a busy machine is only a lower bound on their demand.
        self.wanted = if self.is_unsure && !self.is_probing { self.wanted.max(others) } else { others };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates busy nodes with a thread per CPU, in steps of 1 ms, beside a program that wants `wanted(second)` CPUs.
    /// Each process has the same scheduling weight, as if it ran in its own session. Returns the mean number of CPUs
    /// used from second 10 to 20, by all nodes together and by the program.
    fn simulate(cpus: usize, nodes: usize, wanted: impl Fn(u64) -> f64) -> (f64, f64) {
        #[derive(Default)]
        struct Node {
            throttle: Throttle,
            paused_until: Duration,
            cost: Duration,
            used: Duration,
            threads: usize,
        }
        let step = Duration::from_millis(1);
        let mut nodes: Vec<_> = (0..nodes).map(|_| Node { threads: cpus, ..Node::default() }).collect();
        let (mut spent, mut used) = ([0.0_f64; 3], (0.0, 0.0));
        for now in (0..20_000_u32).map(|steps| step * steps) {
            let [normal, niced, idle] = spent.map(|ms| (ms / 10.0) as u64);
            for node in nodes.iter_mut().filter(|node| node.paused_until <= now) {
                let reading = Reading { ticks: Ticks { cpus, normal, niced, idle }, own: node.used };
                let pause = node.throttle.pause(now, std::mem::take(&mut node.cost), node.threads, || Some(reading));
                node.paused_until = now + pause.unwrap_or_default();
                node.threads = cpus.min(node.throttle.threads_max());
            }
            let running: Vec<_> = nodes.iter_mut().filter(|node| node.paused_until <= now).collect();
            let (all, threads) = (cpus as f64, running.iter().map(|node| node.threads as f64).sum::<f64>());
            let theirs = wanted(now.as_secs()).min((all - threads).max(all / (running.len() + 1) as f64));
            let ours = threads.min(all - theirs);
            for node in running {
                node.cost = step.mul_f64(ours / threads);
                node.used += node.cost * node.threads as u32;
            }
            spent = [spent[0] + theirs, spent[1] + ours, spent[2] + all - theirs - ours];
            if now.as_secs() >= 10 {
                used = (used.0 + ours / 1e4, used.1 + theirs / 1e4);
            }
        }
        used
    }

    #[test]
    fn each_node_keeps_a_small_share_of_a_full_machine() {
        for (cpus, nodes) in [(1, 1), (2, 1), (16, 1), (1, 2), (8, 3)] {
            let share = simulate(cpus, nodes, |_| cpus as f64).0 / (cpus * nodes) as f64;
            assert!((0.02..0.05).contains(&share), "{cpus} CPUs, {nodes} nodes: {share}");
        }
    }

    #[test]
    fn nodes_never_pause_for_each_other_or_for_noise() {
        for (cpus, nodes, noise) in [(1, 1, 0.0), (8, 1, 0.1), (1, 2, 0.0), (2, 12, 0.1)] {
            let (ours, theirs) = simulate(cpus, nodes, |_| noise);
            assert!(ours + theirs > cpus as f64 - 1e-6, "{cpus} CPUs, {nodes} nodes: {ours}");
        }
    }

    #[test]
    fn a_node_uses_the_cpus_that_are_left() {
        for (cpus, wanted) in [(1, 0.4), (2, 1.0), (8, 1.0), (8, 6.0)] {
            let (ours, theirs) = simulate(cpus, 1, |_| wanted);
            assert!(theirs > 0.99 * wanted && ours > 0.94 * (cpus as f64 - wanted), "{cpus} CPUs: {ours}, {theirs}");
        }
    }

    #[test]
    fn a_node_adapts_when_other_load_starts_or_stops() {
        assert!(simulate(4, 1, |second| if second < 9 { 4.0 } else { 0.0 }).0 > 3.999);
        assert!(simulate(4, 1, |second| if second < 9 { 0.0 } else { 4.0 }).0 < 0.2);
    }

    #[test]
    fn work_is_not_throttled_without_cpu_counters() {
        let (mut throttle, second) = (Throttle::default(), Duration::from_secs(1));
        assert!((1..10_u32).all(|calls| throttle.pause(second * calls, second, 4, || None).is_none()));
        assert_eq!(throttle.threads_max(), usize::MAX);
    }
}
