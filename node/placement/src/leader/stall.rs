//! Detects stalled cloud downloads of a ladder's rungs, so that plans use the rungs on disks instead.
//!
//! Nodes keep retrying the downloads that remain planned, and the first that succeeds ends the stall.

use std::time::{Duration, Instant};

use coel_store::{ExpertId, Precision};

use super::HOUR;
use crate::facts::inputs::PlanFacts;
use crate::facts::sources::Sources;

/// Downloads count as stalled after failing this long, which covers four attempts.
const STALLED_AFTER: Duration = Duration::from_secs(120);

/// The progress of the downloads that the placement needs.
#[derive(Debug, Default)]
pub(super) struct Stall {
    awaited: Vec<(ExpertId, Precision)>,
    /// The time since which they have been failing.
    since: Option<Instant>,
    pub is_stalled: bool,
}

impl Stall {
    /// Updates the state from changed facts. Scans every replica.
    pub fn observe(&mut self, facts: &PlanFacts, now: Instant) {
        let Some((downloads, placed)) = Sources::of(facts).downloads().zip(facts.state.placement()) else { return };
        // Check readiness too, because a replica is reported ready before its blob is advertised.
        let is_missing = |&(expert, rung): &(ExpertId, Precision)| {
            placed.hosts(expert).all(|(_, ready)| ready != rung) && downloads.is_needed(expert, rung)
        };
        let has_progressed = !self.awaited.iter().all(is_missing);
        if has_progressed {
            *self = Self::default();
        }
        let up = facts.up();
        let serving = up.iter().flat_map(|node| placed.of(*node)).filter(|(_, replica)| replica.ready.is_some());
        self.awaited = serving.map(|(expert, replica)| (expert, replica.precision)).filter(is_missing).collect();
        let is_timed = self.is_stalled || (facts.cannot_raise && !self.awaited.is_empty());
        self.since = is_timed.then(|| self.since.unwrap_or(now));
    }

    /// Advances the timer. If no download is pending that could end a stall, the stall expires after an hour.
    pub fn advance(&mut self, now: Instant) {
        self.since.take_if(|since| self.awaited.is_empty() && now >= *since + HOUR);
        self.is_stalled = self.since.is_some_and(|since| now >= since + STALLED_AFTER);
    }
}
