//! Tracks how many requests run at once, for the replicas that follow demand. Pure: time is an argument.
//!
//! A level rises only to what has lasted for two minutes, and falls only to the peak of the last fifteen. Bursts and
//! pauses therefore change no plan.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use coel_store::NodeId;

/// Counts are averaged over windows of this length.
const WINDOW: Duration = Duration::from_secs(30);
/// The number of windows for which a load must last, and the number for which it is remembered.
const RISE_WINDOWS: usize = 4;
const FALL_WINDOWS: usize = 30;
/// A node's mean is rounded up unless it exceeds a whole number by less than this, so that a load still counts if it
/// is spread thinly over many nodes.
const ROUNDING_MIN: f64 = 0.1;
/// Fewer requests than this, such as an agent's, decode in one batch at little cost.
const HEAVY_REQUESTS: f64 = 8.0;

/// The concurrent requests that a plan provides for.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Concurrency {
    /// By entry node. The sum may exceed `total`, because clients move between nodes.
    pub by_node: BTreeMap<NodeId, f64>,
    pub total: f64,
    /// The load behind the deployed replicas is unknown, so they stay.
    pub keeps_deployed: bool,
}

impl Concurrency {
    /// The load if these counts persist.
    pub fn lasting(running: &BTreeMap<NodeId, u32>) -> Self {
        let by_node = BTreeMap::from_iter(running.iter().map(|(&node, &count)| (node, f64::from(count))));
        Self { total: by_node.values().sum(), by_node, keeps_deployed: false }
    }

    pub fn at(&self, node: NodeId) -> f64 {
        self.by_node.get(&node).copied().unwrap_or(0.0)
    }

    /// Whether the load justifies downloads to nodes that the layout does not need otherwise.
    pub fn is_heavy(&self) -> bool {
        self.total >= HEAVY_REQUESTS
    }

    /// Whether a request may wait for another.
    pub fn is_several(&self) -> bool {
        self.total > 1.0
    }
}

/// One count with hysteresis.
#[derive(Debug, Default)]
struct Level {
    /// The count integrated over the open window, in seconds.
    request_s: f64,
    /// The rounded means of the closed windows, the latest first.
    means: VecDeque<f64>,
    value: f64,
}

impl Level {
    fn close(&mut self, window: Duration, round: impl Fn(f64) -> f64) {
        self.means.push_front(round(std::mem::take(&mut self.request_s) / window.as_secs_f64()));
        self.means.truncate(FALL_WINDOWS);
        let latest = (0..RISE_WINDOWS).map(|age| self.means.get(age).copied().unwrap_or(0.0));
        self.value = self.value.clamp(latest.fold(f64::MAX, f64::min), self.peak());
    }

    fn peak(&self) -> f64 {
        self.means.iter().copied().fold(0.0, f64::max)
    }
}

/// The sustained concurrency of one model's requests.
#[derive(Debug)]
pub(crate) struct SustainedLoad {
    window: Duration,
    /// The start of the open window, and the time up to which it is integrated.
    open: Option<(Instant, Instant)>,
    /// The latest counts. They hold until the next observation.
    running: BTreeMap<NodeId, u32>,
    by_node: BTreeMap<NodeId, Level>,
    total: Level,
}

impl Default for SustainedLoad {
    fn default() -> Self {
        Self::with_window(WINDOW)
    }
}

impl SustainedLoad {
    /// `window` must not be zero.
    pub fn with_window(window: Duration) -> Self {
        Self { window, open: None, running: BTreeMap::new(), by_node: BTreeMap::new(), total: Level::default() }
    }

    pub fn forget(&mut self) {
        *self = Self::with_window(self.window);
    }

    /// Records the requests that each node runs from `now` on.
    pub fn observe(&mut self, running: BTreeMap<NodeId, u32>, now: Instant) {
        let (mut start, mut reached) = self.open.unwrap_or((now, now));
        while start + self.window <= now {
            start += self.window;
            self.integrate(start.saturating_duration_since(reached));
            self.close_window();
            reached = start;
        }
        self.integrate(now.saturating_duration_since(reached));
        self.open = Some((start, reached.max(now)));
        self.running = running;
    }

    fn integrate(&mut self, time: Duration) {
        for (&node, &count) in self.running.iter().filter(|(_, count)| **count > 0) {
            let request_s = f64::from(count) * time.as_secs_f64();
            self.by_node.entry(node).or_default().request_s += request_s;
            self.total.request_s += request_s;
        }
    }

    fn close_window(&mut self) {
        self.total.close(self.window, f64::round);
        for level in self.by_node.values_mut() {
            level.close(self.window, |mean| (mean - ROUNDING_MIN).ceil().max(0.0));
        }
        self.by_node.retain(|_, level| level.peak() > 0.0);
    }

    /// Whether it has observed for long enough to tell that a load has ended.
    pub fn is_complete(&self) -> bool {
        self.total.means.len() == FALL_WINDOWS
    }

    /// The present levels. A single request counts as no load.
    pub fn concurrency(&self) -> Concurrency {
        let loaded = self.by_node.iter().filter(|(_, level)| level.value > 0.0);
        let by_node = loaded.map(|(&node, level)| (node, level.value)).collect();
        let concurrency = Concurrency { by_node, total: self.total.value, keeps_deployed: false };
        if concurrency.is_several() { concurrency } else { Concurrency::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load after each phase of seconds and of counts on nodes 1 and 2.
    fn after(phases: &[(u64, [u32; 2])]) -> Vec<Concurrency> {
        let mut load = SustainedLoad::default();
        let mut now = Instant::now();
        let mut levels = Vec::new();
        for &(seconds, [first, second]) in phases {
            let running = BTreeMap::from([(NodeId(1), first), (NodeId(2), second)]);
            load.observe(running.clone(), now);
            now += Duration::from_secs(seconds);
            load.observe(running, now);
            levels.push(load.concurrency());
        }
        levels
    }

    #[test]
    fn a_level_ignores_bursts_and_pauses() {
        let phases = [(90, [96, 0]), (60, [0, 0]), (120, [20, 0]), (840, [0, 0]), (60, [3, 0]), (900, [0, 0])];
        assert_eq!(Vec::from_iter(after(&phases).iter().map(|it| it.total)), [0.0, 0.0, 20.0, 20.0, 3.0, 0.0]);
    }

    #[test]
    fn clients_that_move_to_another_node_count_once() {
        let moved = after(&[(300, [20, 0]), (300, [0, 20])]).remove(1);
        assert_eq!([moved.at(NodeId(1)), moved.at(NodeId(2)), moved.total], [20.0; 3]);
    }
}
