//! Decides how long a request waits while the hosts of its experts are unavailable. Pure.
//!
//! Experts are stateless and the KV cache is on the home, so a host's outage loses nothing. Once that host is back or
//! another has the expert ready, the same tokens are computed again, with identical bits on tuned kernels.
//!
//! A request waits at most [`WAIT_MAX`] in total, unless a member is reloading the model after a GPU fault. Hosts that
//! are live but failing are retried only after a pause.

use std::time::{Duration, Instant};

use crate::dispatch::LayerReplicas;

/// The maximum total wait of one request. Other nodes need about 30 s to fetch and load the experts of an absent node,
/// and after a clean shutdown the leader first waits as long. This is twice the sum.
pub const WAIT_MAX: Duration = Duration::from_secs(120);
/// The delay before retrying hosts that failed without going down.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The next step for a request whose experts are unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitStep {
    /// Call the experts again.
    Retry,
    /// Check again when the mesh changes, or after this time at the latest.
    Wait(Duration),
    /// Fail the request, which has waited this long in total.
    GiveUp(Duration),
}

/// The waiting time of one request, across all outages.
#[derive(Debug, Default)]
pub struct ExpertWait {
    /// The total of the completed waits.
    waited: Duration,
    /// The wait in progress.
    current: Option<Current>,
}

#[derive(Debug)]
struct Current {
    since: Instant,
    /// Whether some expert has lacked a live host at any point during this wait.
    was_away: bool,
}

impl ExpertWait {
    /// Decides the next step. The first call after a [`WaitStep::Retry`] starts a new wait. `replicas` covers the
    /// experts that the request is missing.
    pub fn step(&mut self, replicas: &LayerReplicas, now: Instant) -> WaitStep {
        let current = self.current.get_or_insert(Current { since: now, was_away: false });
        let is_complete = replicas.is_complete();
        current.was_away |= !is_complete;
        let elapsed = now.saturating_duration_since(current.since);
        let pause = RETRY_AFTER.saturating_sub(elapsed);
        let left = WAIT_MAX.saturating_sub(self.waited + elapsed);
        if left.is_zero() {
            WaitStep::GiveUp(self.waited + elapsed)
        } else if is_complete && (current.was_away || pause.is_zero()) {
            self.waited += elapsed;
            self.current = None;
            WaitStep::Retry
        } else {
            WaitStep::Wait(if is_complete { pause.min(left) } else { left })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use coel_store::{NodeId, Precision};
    use proptest::prelude::*;

    use super::*;

    /// Two experts, each ready on a node of its own.
    fn replicas(live: &[u64]) -> LayerReplicas {
        let on = |node| BTreeMap::from([(NodeId(node), Precision::Exact)]);
        LayerReplicas {
            home: NodeId(1),
            holders: [(0, on(2)), (1, on(3))].into(),
            live: live.iter().map(|&node| (NodeId(node), None)).collect(),
            ..LayerReplicas::default()
        }
    }

    const ALL: &[u64] = &[2, 3];
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_down_host_is_retried_as_soon_as_it_recovers() {
        let (mut waits, start) = (ExpertWait::default(), Instant::now());
        assert_eq!(waits.step(&replicas(&[2]), start), WaitStep::Wait(WAIT_MAX));
        assert_eq!(waits.step(&replicas(&[2]), start + 8 * SECOND), WaitStep::Wait(WAIT_MAX - 8 * SECOND));
        assert_eq!(waits.step(&replicas(ALL), start + 8 * SECOND), WaitStep::Retry);
    }

    #[test]
    fn a_new_ready_replica_ends_the_wait() {
        let (mut waits, start) = (ExpertWait::default(), Instant::now());
        let mut mesh = replicas(&[2, 4]);
        waits.step(&mesh, start);
        mesh.loading.entry(1).or_default().insert(NodeId(4));
        assert!(matches!(waits.step(&mesh, start + SECOND), WaitStep::Wait(_)), "node 4 is still loading");
        mesh.holders.entry(1).or_default().insert(NodeId(4), Precision::Q8);
        assert_eq!(waits.step(&mesh, start + 2 * SECOND), WaitStep::Retry);
    }

    #[test]
    fn live_hosts_that_fail_are_retried_after_a_pause() {
        let (mut waits, start) = (ExpertWait::default(), Instant::now());
        for round in 0..3 {
            let failed = start + round * 2 * SECOND;
            assert_eq!(waits.step(&replicas(ALL), failed), WaitStep::Wait(RETRY_AFTER));
            assert_eq!(waits.step(&replicas(ALL), failed + RETRY_AFTER / 4), WaitStep::Wait(RETRY_AFTER * 3 / 4));
            assert_eq!(waits.step(&replicas(ALL), failed + RETRY_AFTER), WaitStep::Retry);
        }
    }

    #[test]
    fn the_timeout_sums_waits_and_excludes_time_between_them() {
        let (mut waits, start) = (ExpertWait::default(), Instant::now());
        waits.step(&replicas(&[]), start);
        assert_eq!(waits.step(&replicas(ALL), start + 100 * SECOND), WaitStep::Retry);
        let again = start + 500 * SECOND;
        assert_eq!(waits.step(&replicas(&[]), again), WaitStep::Wait(20 * SECOND));
        assert_eq!(waits.step(&replicas(&[]), again + 20 * SECOND), WaitStep::GiveUp(120 * SECOND));
    }

    proptest! {
        #[test]
        fn waits_respect_the_timeout_and_the_retry_delay(
            looks in proptest::collection::vec((0u64..5000, any::<bool>(), any::<bool>()), 1..200),
        ) {
            let (mut waits, start) = (ExpertWait::default(), Instant::now());
            let (mut now, mut began, mut was_away, mut waited) = (start, None, false, Duration::ZERO);
            for (pause_ms, two, three) in looks {
                now += Duration::from_millis(pause_ms);
                let live: Vec<u64> = [(2, two), (3, three)].iter().filter(|(_, up)| *up).map(|(node, _)| *node).collect();
                let since = *began.get_or_insert(now);
                was_away |= !(two && three);
                let total = waited + (now - since);
                match waits.step(&replicas(&live), now) {
                    WaitStep::Retry => {
                        prop_assert!(two && three && total < WAIT_MAX);
                        prop_assert!(was_away || now - since >= RETRY_AFTER);
                        (began, was_away, waited) = (None, false, total);
                    }
                    WaitStep::Wait(time) => {
                        prop_assert!(!time.is_zero() && total + time <= WAIT_MAX);
                        prop_assert!(!(two && three && was_away), "everything is there");
                    }
                    WaitStep::GiveUp(said) => {
                        prop_assert!(total >= WAIT_MAX);
                        prop_assert_eq!(said, total);
                        break;
                    }
                }
            }
        }
    }
}
