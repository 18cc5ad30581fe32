//! Upgrades (*raises*) a ladder's trunk and experts to their planned rungs while they serve.
//!
//! Raising comes last in a pass and is optional: a failure is logged and retried later. It waits for the model's
//! calibration for two reasons: calibration needs the free memory, and the plan that follows it would downgrade many of
//! the raised experts again.

use std::time::{Duration, Instant};

use coel_placement::internal::{PlanFacts, Sources};
use coel_store::{Epoch, ExpertId, Precision};

use super::{Action, DeviceView, Fault, Machine, Role};

/// The longest wait for a calibration. Calibration is slow while requests run, and the lowest rung should not serve for
/// hours.
const CALIBRATION_WAIT: Duration = Duration::from_secs(1800);
/// If the placement has not changed this long after the calibration, the leader has found nothing to change.
const REPLAN_WAIT: Duration = Duration::from_secs(10);

/// Tracks whether the placement reflects the model's calibration.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Calibration {
    /// The start of the wait, and the latest epoch seen before the calibration finished.
    awaited: Option<(Instant, Epoch)>,
    ended_at: Option<Instant>,
}

impl Calibration {
    /// Returns whether the placement is still provisional.
    pub fn observe(&mut self, facts: &PlanFacts, now: Instant) -> bool {
        let details = &facts.state.default_record().details;
        let has_failed = details.preparation.as_ref().is_some_and(|it| it.problem.is_some());
        self.note(details.ladder.is_some() && details.awaits_calibration(), facts.state.epoch(), now) && !has_failed
    }

    fn note(&mut self, is_awaited: bool, epoch: Epoch, now: Instant) -> bool {
        if is_awaited {
            let since = self.awaited.map_or(now, |(since, _)| since);
            self.awaited = Some((since, epoch));
            return now < since + CALIBRATION_WAIT;
        }
        self.awaited.is_some_and(|(_, before)| before == epoch) && now < *self.ended_at.get_or_insert(now) + REPLAN_WAIT
    }
}

impl Machine {
    pub(super) fn is_ladder(&self) -> bool {
        self.around.facts.model.as_ref().is_some_and(|model| model.sizes.is_ladder())
    }

    /// The sources that rungs can be loaded from. An advertised copy may be unreadable, so after repeated failures,
    /// passes alternate between trying all rungs and trying only the lowest.
    pub(super) fn sources(&self) -> Sources<'_> {
        let sources = Sources::of(&self.around.facts);
        if (self.failures.0 / super::FAILURES_MAX) % 2 == 1 { sources.lowest_only() } else { sources }
    }
}

impl DeviceView<'_> {
    /// Whether a ladder may be raised now: its plan is final, this pass has loaded the assigned weights, and the target
    /// trunk fits beside the experts.
    fn may_raise(&self) -> bool {
        let room = || self.engine.sizes.expert_room(&self.limits, self.wanted_trunk());
        self.machine.is_ladder()
            && self.is_placed
            && self.has_lasting_plan()
            && matches!(self.machine.fault, None | Some((Fault::FilesGone, _)))
            && (self.pages_all() || self.engine.bytes_of(self.assigned) <= room())
    }

    /// Whether no calibration is about to change the assigned rungs.
    fn has_lasting_plan(&self) -> bool {
        let settings = self.machine.around.facts.state.precision();
        let best = settings.bounds.highest().min(self.limits.experts.highest());
        let is_at_best = self.assigned.values().min().map_or(self.model.sizes.is_dense(), |lowest| *lowest >= best);
        settings.frozen.is_some() || is_at_best || !self.machine.latest.is_provisional
    }

    /// Whether upgrades may download from the cloud. They must wait until the mesh serves the whole model, so that they
    /// do not compete with essential downloads.
    fn may_use_cloud(&self) -> bool {
        let facts = &self.machine.around.facts;
        let down = facts.down();
        let is_served = |expert: &ExpertId| {
            let mut hosts = facts.state.placement().into_iter().flat_map(|placed| placed.hosts(*expert));
            self.engine.held.contains_key(expert) || hosts.any(|(node, _)| !down.contains(&node))
        };
        facts.state.deployment(self.model.id).pending.is_none() && self.model.sizes.experts().keys().all(is_served)
    }

    /// Raises the trunk. This precedes raising the experts, because every token uses the whole trunk.
    pub fn raise_trunk(&self) -> Vec<Action> {
        if self.engine.role == Role::NoLayers || !self.may_raise() {
            return Vec::new();
        }
        let (sources, layers) =
            (Sources::of(&self.machine.around.facts), self.engine.role.layers(self.model.sizes.spec()));
        let trunk = match self.may_use_cloud() {
            true => sources.final_trunk(&layers, self.wanted_trunk()),
            false => sources.first_trunk(&layers, self.wanted_trunk()),
        };
        // Clear an earlier pass's problem now, or it would stay visible throughout a long download.
        let is_solved = self.machine.failures.0 > 0 && self.machine.fault.is_none();
        let mut actions = Vec::from_iter(is_solved.then_some(Action::SetProblem(None)));
        if trunk > self.engine.trunk && self.has_room_for(trunk) {
            let index = self.index;
            actions.extend([
                Action::FetchTrunk(index, trunk),
                Action::LoadTrunk(index, trunk),
                Action::Announce(index),
            ]);
        }
        actions
    }

    /// Raises first the experts whose higher rungs are on members' disks, and then those that need the cloud.
    pub fn raise_experts(&self) -> Vec<Action> {
        let Some(excess) = self.may_raise().then(|| self.excess()).flatten() else { return Vec::new() };
        let (sources, may_use_cloud) = (Sources::of(&self.machine.around.facts), self.may_use_cloud());
        let mut batches: [Vec<(ExpertId, Precision)>; 2] = Default::default();
        for (&expert, &target) in self.assigned {
            let Some(&now) = self.engine.held.get(&expert).filter(|now| **now < target) else { continue };
            match sources.first_expert(expert, target) {
                first if first < target && may_use_cloud => batches[1].push((expert, target)),
                first if first > now => batches[0].push((expert, first)),
                _ => {}
            }
        }
        let pages_all = self.pages_all();
        let mut actions = self.loads(batches, |expert| pages_all || excess.contains(expert));
        actions.push(Action::TakeInventory);
        actions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placement_is_provisional_until_it_reflects_the_calibration_but_not_forever() {
        let is_provisional = |history: &[(bool, u64, u64)]| {
            let (mut calibration, start) = (Calibration::default(), Instant::now());
            history.iter().fold(false, |_, &(is_awaited, epoch, second)| {
                calibration.note(is_awaited, Epoch(epoch), start + Duration::from_secs(second))
            })
        };
        assert!(!is_provisional(&[(false, 1, 0)]));
        assert!(is_provisional(&[(true, 1, 0), (true, 2, 60), (false, 2, 90)]));
        assert!(!is_provisional(&[(true, 1, 0), (false, 1, 90), (false, 2, 91)]));
        assert!(!is_provisional(&[(true, 1, 0), (false, 1, 90), (false, 1, 100)]));
        assert!(!is_provisional(&[(true, 1, 0), (true, 2, 1800)]));
    }
}
