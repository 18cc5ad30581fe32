//! Tracks how long members have been in a state such as down, and defines the planners' timeouts for down members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::NodeId;

/// After this downtime, other nodes with free memory take over the experts that only the down node served. Not zero,
/// since a restart is quicker than a download.
pub(crate) const COVER_AFTER: Duration = Duration::from_secs(2);
/// After this downtime, the mesh is planned without the node. This is about the time that other nodes need to fetch or
/// slice its weights and load them (one thread slices 14 GB in 40 s, and reads and verifies them in less), so the
/// outage lasts at most twice as long as with the best choice in hindsight. A process restart takes much less, and so
/// does the reboot of a small machine.
pub(crate) const REPLACE_AFTER: Duration = Duration::from_secs(30);

/// The time since which a condition has held for each member.
#[derive(Debug, Default)]
pub struct Since(BTreeMap<NodeId, Instant>);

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
