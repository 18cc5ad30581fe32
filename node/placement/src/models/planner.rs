//! The model planner's history and timers. Each decision is made by a [`Round`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{ModelId, NodeId, Resident, Update, Wish};

use super::facts::ResidencyFacts;
use super::round::{Round, Settled};
use crate::facts::since::{COVER_AFTER, REPLACE_AFTER, Since};
use crate::usage::concurrency::SustainedLoad;

/// A model whose last request ended less than this ago is busy: its client may be about to send the next one.
pub(super) const BUSY_GAP: Duration = Duration::from_millis(100);
/// The bounds of a turn: the time for which a busy model is protected from eviction. A turn lasts twice the model's
/// load time, so that loading takes about a third of the time.
const TURN_MIN: Duration = Duration::from_secs(1);
const TURN_MAX: Duration = Duration::from_secs(60);
/// Models evicted by memory pressure are reloaded one at a time, for this long after the pressure ends. After that, a
/// model is loaded on its next request.
const RETURN_WITHIN: Duration = Duration::from_secs(600);

/// The result of one [`ModelPlanner::step`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Step {
    /// The update to propose. If the log rejects it, the facts were outdated.
    pub update: Option<Update>,
    /// A description of the update and its cause, for the node's log.
    pub reason: String,
    /// The delay after which to step again even if no fact has changed.
    pub again_in: Option<Duration>,
}

/// Decides which models are loaded, and their shares. Every node runs one; only the leader's proposes anything.
#[derive(Debug, Default)]
pub struct ModelPlanner {
    /// Members that are down or have not reported their budgets.
    missing_since: Since,
    pub(super) stays: BTreeMap<ModelId, Stay>,
    /// The concurrent requests of each loaded model.
    pub(super) loads: BTreeMap<ModelId, SustainedLoad>,
    /// The time since which an operator has requested each model's load.
    pub(super) wished_since: BTreeMap<ModelId, Instant>,
    /// The nodes that had a share of each model when it was last loaded.
    pub(super) former: BTreeMap<ModelId, BTreeSet<NodeId>>,
    /// Models that were evicted while one of their hosts was under memory pressure, each with the last time that the
    /// pressure was seen.
    pub(super) displaced: BTreeMap<ModelId, Instant>,
    /// The residency, and the time of its last change.
    residency: Option<(BTreeMap<ModelId, Resident>, Instant)>,
    /// The inputs of the last round in which the shares needed no change.
    pub(super) settled: Option<Settled>,
}

/// One load of a model, as observed by this node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stay {
    pub load: u64,
    pub since: Instant,
    /// The time when the first node became ready to serve.
    pub ready_at: Option<Instant>,
}

impl Stay {
    /// The remaining time for which the model is protected from eviction if it is busy.
    pub fn turn_left(&self, now: Instant) -> Duration {
        let end = match self.ready_at {
            Some(at) => at + (2 * at.duration_since(self.since)).clamp(TURN_MIN, TURN_MAX),
            None => self.since + TURN_MAX,
        };
        end.saturating_duration_since(now)
    }
}

/// The members that are down or have not reported their budgets, classified by duration.
pub(super) struct Missing {
    /// Some member has only just gone missing, which may be a false alarm.
    pub is_unsure: bool,
    /// Some missing member is still expected back.
    pub is_expected: bool,
    /// The members whose drain reports are not waited for.
    pub excused: BTreeSet<NodeId>,
}

impl ModelPlanner {
    /// Returns the update to propose now, if any. Call it whenever the log or a member's advert changes.
    pub fn decide(&mut self, facts: &ResidencyFacts, now: Instant) -> Step {
        let residency = facts.state.residency();
        let missing = self.note_missing(facts, &residency, now);
        self.note_models(facts, &residency, now);
        self.note_displaced(facts, &residency, now);
        self.residency.take_if(|(known, _)| *known != residency);
        let (_, changed_at) = *self.residency.get_or_insert_with(|| (residency.clone(), now));
        if facts.leader != Some(facts.node) || !facts.state.members.contains_key(&facts.node) {
            return Step::default();
        }
        let (step, settled) = Round::new(self, facts, residency, missing, changed_at, now).decide();
        self.settled = settled;
        step
    }

    fn note_missing(
        &mut self,
        facts: &ResidencyFacts,
        residency: &BTreeMap<ModelId, Resident>,
        now: Instant,
    ) -> Missing {
        let down = facts.down();
        let missing = &down | &facts.mute();
        self.missing_since.update(&missing, now);
        let surely_missing = self.missing_since.longer_than(COVER_AFTER, now);
        let mut gone = self.missing_since.longer_than(REPLACE_AFTER, now);
        let has_stopped = |node: &NodeId| facts.nodes.get(node).is_some_and(|facts| facts.stopped);
        let stopped: BTreeSet<_> = down.difference(&gone).copied().filter(has_stopped).collect();
        let surely_down = surely_missing.intersection(&down);
        let excused = surely_down.chain(&gone).chain(&stopped).copied().collect();
        // An unobtainable model is not placed, so it causes no download either.
        let causes_no_download = |&id: &ModelId| facts.needs_no_download(id) || !facts.can_obtain(id);
        if !stopped.is_empty() && residency.keys().all(causes_no_download) {
            gone.extend(stopped);
        }
        let confirmed = &surely_missing | &gone;
        Missing { is_unsure: confirmed != missing, is_expected: gone != missing, excused }
    }

    /// Tracks the models that memory pressure has evicted. Followers do so too, so that a new leader reloads them.
    fn note_displaced(&mut self, facts: &ResidencyFacts, residency: &BTreeMap<ModelId, Resident>, now: Instant) {
        let allowed = facts.allowed_bytes();
        let before = std::mem::take(&mut self.displaced);
        for (id, hosts) in self.former.iter().filter(|(id, _)| facts.state.record(**id).wish.is_none()) {
            let pressed_at = hosts.iter().any(|node| allowed.contains_key(node)).then_some(now);
            let at = match residency.get(id) {
                // A loaded model becomes displaced if it drains while a host is under pressure.
                Some(resident) => resident.drain.as_ref().and(pressed_at),
                // An unloaded one stays displaced, and continued pressure renews its time.
                None => before.get(id).map(|at| pressed_at.unwrap_or(*at)),
            };
            if let Some(at) = at
                && now < at + RETURN_WITHIN
            {
                self.displaced.insert(*id, at);
            }
        }
    }

    fn note_models(&mut self, facts: &ResidencyFacts, residency: &BTreeMap<ModelId, Resident>, now: Instant) {
        self.stays.retain(|id, stay| residency.get(id).is_some_and(|resident| resident.load == stay.load));
        self.former.retain(|id, _| facts.state.models.contains_key(id));
        self.loads.retain(|id, _| residency.contains_key(id));
        for (&id, resident) in residency {
            let running = facts.demand(id).map(|(node, demand)| (node, demand.running));
            self.loads.entry(id).or_default().observe(running.collect(), now);
            let stay = self.stays.entry(id).or_insert(Stay { load: resident.load, since: now, ready_at: None });
            if facts.demand(id).any(|(_, demand)| demand.ready == Some(resident.load)) {
                stay.ready_at.get_or_insert(now);
            }
            let members = facts.state.members.keys().copied();
            self.former.insert(id, members.filter(|node| resident.share(*node) != Some(0)).collect());
        }
        let records = facts.state.models.iter();
        let wished = records.filter(|(_, it)| it.wish == Some(Wish::Load) || (it.pinned && it.resident.is_none()));
        let wished: BTreeSet<_> = wished.map(|(id, _)| id).collect();
        self.wished_since.retain(|id, _| wished.contains(id));
        for &id in wished {
            self.wished_since.entry(id).or_insert(now);
        }
    }
}
