//! How long members have been in a condition such as being down, and how long the planners wait for one that is.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::NodeId;

/// Once a node is down this long, other nodes with room take over the experts that it alone served. Not zero, since a restart is
/// quicker than a download.
pub(crate) const COVER_AFTER: Duration = Duration::from_secs(2);
/// Once a node is down this long, the mesh plans without it. About the time that the others need to fetch or slice, and to load, what
/// it held (one thread slices 14 GB of weights in 40 s, and reads and verifies them in less): waiting as long as the move takes is at
/// most twice as bad as having known beforehand. A process restarts well within it, and so does a small machine.
pub(crate) const REPLACE_AFTER: Duration = Duration::from_secs(30);

/// Since when a condition has held for each member.
#[derive(Debug, Default)]
pub struct Since(BTreeMap<NodeId, Instant>);

impl Since {
    /// Notes for which members the condition holds now.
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
