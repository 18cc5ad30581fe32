//! Records who has helped whom, for status and usage.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use coel_store::NodeId;

/// How long status lists a helper.
const RECENT: Duration = Duration::from_secs(600);

/// The time of the latest part that each peer has computed for one model on this node. A part serves a whole batch, so
/// it is not known by request.
#[derive(Debug, Default)]
pub struct HelpRecord(Mutex<BTreeMap<NodeId, Instant>>);

impl HelpRecord {
    pub(super) fn note(&self, helper: NodeId, now: Instant) {
        lock(&self.0).insert(helper, now);
    }

    /// The peers that have helped from `start` on.
    pub fn since(&self, start: Instant) -> Vec<NodeId> {
        self.helpers(|at| at >= start)
    }

    pub fn recent(&self, now: Instant) -> Vec<NodeId> {
        self.helpers(|at| now < at + RECENT)
    }

    fn helpers(&self, counts: impl Fn(Instant) -> bool) -> Vec<NodeId> {
        lock(&self.0).iter().filter(|(_, at)| counts(**at)).map(|(helper, _)| *helper).collect()
    }
}
