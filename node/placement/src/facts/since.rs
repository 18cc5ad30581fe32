//! Tracks how long members have been in a state such as down, and defines the planners' timeouts for down members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::NodeId;

/// After this downtime, a member that has announced nothing counts as absent. Not zero, since it may be a false alarm.
pub(crate) const COVER_AFTER: Duration = Duration::from_secs(2);
/// After this downtime, the best layout without the node is rolled out. A process restart takes much less, and so does
/// the reboot of a small machine. Requests do not wait for this.
pub(crate) const REPLACE_AFTER: Duration = Duration::from_secs(30);

/// The time since which a condition has held for each member.
#[derive(Debug, Default)]
pub(crate) struct Since(BTreeMap<NodeId, Instant>);

impl Since {
    /// Records the members for which the condition holds now.
    pub fn update(&mut self, members: &BTreeSet<NodeId>, now: Instant) {
        self.0.retain(|node, _| members.contains(node));
        for &node in members {
            self.0.entry(node).or_insert(now);
        }
    }

    /// Members for which the condition has held for at least this long.
    pub fn longer_than(&self, time: Duration, now: Instant) -> BTreeSet<NodeId> {
        let long = self.0.iter().filter(|(_, since)| now.duration_since(**since) >= time);
        long.map(|(&node, _)| node).collect()
    }
}
