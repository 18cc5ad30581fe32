//! Chooses the node for a model's background work, and throttles that work. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coel_placement::encoders::pace::Pace;
use coel_store::NodeId;

/// Time for which the mesh still counts as active after a load, since a request usually follows.
const SETTLE: Duration = Duration::from_secs(2);
/// A load that has made no progress for this long is not waited for.
const STALLED: Duration = Duration::from_secs(30);

/// Chooses the importer if it is among the `live` members. Otherwise prefers a member that has all the weights, and
/// then the one with the most memory. `live` maps each member to whether it has all the weights, and to its memory
/// budget.
pub(super) fn worker(importer: NodeId, live: &BTreeMap<NodeId, (bool, u64)>) -> Option<NodeId> {
    live.iter().max_by_key(|(node, merits)| (**node == importer, **merits, Reverse(**node))).map(|(node, _)| *node)
}

/// The mesh's recent loads, and whether this node is serving.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Throttle {
    /// The progress of the loads, and the time of its last change.
    loads: Option<(u64, Instant)>,
    loaded_at: Option<Instant>,
    /// Polls can fall between the steps that this node computes for a peer's request, or between an agent's requests.
    served_at: Option<Instant>,
}

impl Throttle {
    /// Records the mesh's current activity. `loads` is a progress counter, or `None` if no model is being imported or
    /// loaded.
    pub fn observe(&mut self, loads: Option<u64>, is_serving: bool, now: Instant) {
        self.loads = match (loads, self.loads) {
            (Some(progress), Some((before, since))) if progress == before => Some((progress, since)),
            (Some(progress), _) => Some((progress, now)),
            (None, _) => None,
        };
        if self.is_loading(now) {
            self.loaded_at = Some(now);
        }
        if is_serving {
            self.served_at = Some(now);
        }
    }

    /// Whether a load is under way and has not stalled.
    pub fn is_loading(&self, now: Instant) -> bool {
        self.loads.is_some_and(|(_, since)| now < since + STALLED)
    }

    /// The reason that work [rests](Self::rests), for status output. A pause for a load lasts [`SETTLE`] longer than
    /// the load, so its text must also hold once the model is ready.
    pub fn cause(&self, now: Instant) -> &'static str {
        if self.loaded_at.is_some_and(|at| now < at + SETTLE) { "during and just after a load" } else { "for requests" }
    }

    /// Whether work that ran for `worked` and paused at `since` should stay paused.
    pub fn rests(&self, worked: Duration, since: Instant, now: Instant) -> bool {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + SETTLE);
        is_recent(self.loaded_at) || (is_recent(self.served_at) && now < since + Pace::pause_after(worked))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_node_takes_over_only_from_an_absent_importer() {
        let live = [(1, false, 1), (2, false, 9), (3, true, 2), (4, true, 2)];
        let live: BTreeMap<_, _> = live.map(|(node, has_all, memory)| (NodeId(node), (has_all, memory))).into();
        assert_eq!([1, 5].map(|importer| worker(NodeId(importer), &live)), [Some(NodeId(1)), Some(NodeId(3))]);
    }

    #[test]
    fn a_pause_names_its_cause() {
        let mut pace = Throttle::default();
        let now = Instant::now();
        pace.observe(Some(1), true, now);
        assert_eq!(pace.cause(now), "during and just after a load");
        pace.observe(None, false, now + SETTLE / 2);
        assert_eq!(pace.cause(now + SETTLE / 2), "during and just after a load");
        pace.observe(None, true, now + SETTLE);
        assert_eq!(pace.cause(now + SETTLE), "for requests");
    }

    #[test]
    fn work_pauses_for_loads_and_is_throttled_by_requests_without_starving() {
        // The time in seconds at which work resumes after it has run for one second.
        let resumes = |loads: fn(u64) -> Option<u64>, is_serving| {
            let (mut pace, start) = (Throttle::default(), Instant::now());
            (0..600).find(|&second| {
                let now = start + Duration::from_secs(second);
                pace.observe(loads(second), is_serving, now);
                !pace.rests(Duration::from_secs(1), start, now)
            })
        };
        assert_eq!(resumes(|_| None, false), Some(0));
        assert_eq!(resumes(|_| None, true), Some(9));
        assert_eq!(resumes(|second| (second < 100).then_some(second), false), Some(101));
        assert_eq!(resumes(|_| Some(7), false), Some(31), "a model that never loads");
    }

    #[test]
    fn a_short_gap_in_serving_does_not_end_a_pause() {
        let mut pace = Throttle::default();
        let start = Instant::now();
        pace.observe(None, true, start);
        pace.observe(None, false, start + SETTLE / 2);
        assert!(pace.rests(SETTLE, start, start + SETTLE / 2));
        assert!(!pace.rests(SETTLE, start, start + SETTLE));
    }
}
