//! Backs off a planner whose inputs are unchanged, since each run wakes another thread. No I/O.
//!
//! The pause is proportional to the time since the inputs last changed. The planner's timers start at such a change, so
//! each fires late by at most a fixed fraction of its duration.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_placement::PlanFacts;

const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Backoff(Option<Planned>);

struct Planned {
    facts: PlanFacts,
    first: Instant,
    last: Instant,
}

impl Backoff {
    /// Whether to run the planner now.
    pub fn is_due(&mut self, facts: &PlanFacts, now: Instant) -> bool {
        let Some(Planned { first, last, .. }) = self.0.as_mut().filter(|it| are_alike(&it.facts, facts)) else {
            self.0 = Some(Planned { facts: facts.clone(), first: now, last: now });
            return true;
        };
        // Poll more often while a member is down, because requests may be waiting for it to be replaced.
        let divisor = if facts.down().is_empty() { 4 } else { 16 };
        let unchanged_for = *last - *first;
        let pause = PAUSE_MAX.min(unchanged_for / divisor);
        let is_due = now - *last >= pause;
        if is_due {
            *last = now;
        }
        is_due
    }
}

/// Whether two sets of inputs differ only in the values of measurements, which always drift.
fn are_alike(one: &PlanFacts, other: &PlanFacts) -> bool {
    (Arc::ptr_eq(&one.state.whole, &other.state.whole) || one.state == other.state)
        && one.has_same_offers(other)
        && one.recent_context == other.recent_context
        && one.running == other.running
        && one.has_waiting_requests == other.has_waiting_requests
        && one.reports.keys().eq(other.reports.keys())
        && one.reports.values().zip(other.reports.values()).all(|(before, report)| !report.is_news_after(before))
        && one.round_trips_us.keys().eq(other.round_trips_us.keys())
}

#[cfg(test)]
mod tests {
    use coel_store::NodeId;

    use super::*;

    #[test]
    fn unchanged_inputs_back_off_and_a_change_plans_at_once() {
        let (mut backoff, mut facts, start) = (Backoff::default(), PlanFacts::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        let runs: Vec<u64> = (0..600).filter(|second| backoff.is_due(&facts, at(*second))).collect();
        assert!(runs.len() < 40, "{runs:?}");
        assert!(runs.windows(2).all(|pair| pair[1] - pair[0] <= (pair[0] / 4 + 1).min(30)), "{runs:?}");
        let last = at(*runs.last().unwrap());
        facts.compute.insert(NodeId(2), 200);
        assert!(!backoff.is_due(&facts, last));
        facts.stopped.insert(NodeId(2));
        assert!(backoff.is_due(&facts, last));
    }
}
