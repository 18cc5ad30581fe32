//! Hides changes of the disks' read rates from the planner until they have lasted.
//!
//! Each node samples its disk at its own times. When all disks slow down together, as when nodes share a drive, the
//! first new rate would make the other disks look fast and draw experts to them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::NodeId;

use crate::facts::inputs::PlanFacts;

/// The time for which all changed rates must stay the same. It spans several samples of each node.
const STEADY_FOR: Duration = Duration::from_secs(180);

/// The rates that plans use, in bytes per second. A node's first rate is adopted at once.
#[derive(Debug, Default)]
pub(super) struct SteadyDisks {
    adopted: BTreeMap<NodeId, u64>,
    /// The advertised rates that differ from the adopted ones, and when they last changed.
    pending: BTreeMap<NodeId, u64>,
    changed_at: Option<Instant>,
}

impl SteadyDisks {
    /// Returns `facts` with the adopted rates in place of the advertised ones.
    pub fn apply<'a>(&mut self, facts: &'a PlanFacts, now: Instant) -> Cow<'a, PlanFacts> {
        let advertised = facts.stage_offers.iter().filter_map(|(&node, offer)| Some((node, offer.disk_bytes_s?)));
        self.observe(advertised.collect(), now);
        if self.pending.is_empty() {
            return Cow::Borrowed(facts);
        }
        let mut steady = facts.clone();
        for (node, offer) in &mut steady.stage_offers {
            if self.pending.contains_key(node) {
                Arc::make_mut(offer).disk_bytes_s = Some(self.adopted[node]);
            }
        }
        Cow::Owned(steady)
    }

    fn observe(&mut self, advertised: BTreeMap<NodeId, u64>, now: Instant) {
        self.adopted.retain(|node, _| advertised.contains_key(node));
        let mut differing = advertised;
        differing.retain(|&node, bytes_s| {
            let adopted = *self.adopted.entry(node).or_insert(*bytes_s);
            adopted != *bytes_s
        });
        if differing != self.pending {
            self.pending = differing;
            self.changed_at = Some(now);
        } else if self.changed_at.is_some_and(|at| now >= at + STEADY_FOR) {
            self.adopted.append(&mut self.pending);
        }
    }
}
