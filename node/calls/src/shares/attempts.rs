//! Decides which peers a home asks for help, and when. Pure.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use coel_common::shares::HELPERS_MAX;
use coel_store::NodeId;

/// The time from one greeting to the next. It doubles while a peer declines or its links end soon.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// Held by a greeting, and then by its link.
pub(super) type AttemptGuard = Arc<()>;

#[derive(Default)]
pub(super) struct HelpAttempts(BTreeMap<NodeId, LatestAttempt>);

struct LatestAttempt {
    guard: Weak<()>,
    began: Instant,
    pause: Duration,
}

impl HelpAttempts {
    /// A guard if `node` should be greeted now.
    pub fn begin(&mut self, node: NodeId, now: Instant) -> Option<AttemptGuard> {
        // A peer starts afresh after a link that lasted, or a time without requests.
        self.0.retain(|_, latest| latest.guard.strong_count() > 0 || now < latest.began + 2 * PAUSE_MAX);
        if self.0.values().filter(|latest| latest.guard.strong_count() > 0).count() >= HELPERS_MAX {
            return None;
        }
        let pause = match self.0.get(&node) {
            None => PAUSE_MIN,
            Some(latest) if latest.guard.strong_count() > 0 || now < latest.began + latest.pause => return None,
            Some(latest) => (2 * latest.pause).min(PAUSE_MAX),
        };
        let guard = Arc::new(());
        self.0.insert(node, LatestAttempt { guard: Arc::downgrade(&guard), began: now, pause });
        Some(guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_declines_is_asked_ever_more_rarely() {
        let start = Instant::now();
        let mut attempts = HelpAttempts::default();
        let mut is_asked = |second: &u64| attempts.begin(NodeId(1), start + Duration::from_secs(*second)).is_some();
        assert_eq!(
            Vec::from_iter((0..50).chain(100..104).filter(&mut is_asked)),
            [0, 1, 3, 7, 15, 31, 47, 100, 101, 103]
        );
    }

    #[test]
    fn links_are_limited_and_one_that_lasted_is_replaced_at_once() {
        let start = Instant::now();
        let mut attempts = HelpAttempts::default();
        let mut guards = Vec::from_iter((0..10).filter_map(|node| attempts.begin(NodeId(node), start)));
        assert_eq!(guards.len(), HELPERS_MAX);
        guards.pop();
        let later = start + Duration::from_secs(60);
        let asked = [0, 2, 5].map(|node| attempts.begin(NodeId(node), later));
        assert_eq!(asked.each_ref().map(Option::is_some), [false, true, false]);
    }
}
