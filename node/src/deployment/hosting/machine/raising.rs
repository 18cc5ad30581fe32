//! Upgrades (*raises*) a ladder's trunk and experts to their planned rungs while they serve.
//!
//! Raising comes last in a pass and is optional: a failure is logged and retried later. It does not wait for the
//! model's calibration, but leaves it enough memory.

use coel_placement::Sources;
use coel_store::{ExpertId, Precision};

use super::{Action, DeviceView, Fault, Machine, Role};
use crate::catalog::calibration;

impl Machine {
    pub(super) fn is_ladder(&self) -> bool {
        self.around.facts.model.as_ref().is_some_and(|model| model.sizes.is_ladder())
    }

    /// The sources that rungs can be loaded from. An advertised copy may be unreadable, so after repeated failures,
    /// passes alternate between trying all rungs and trying only the lowest.
    pub(super) fn sources(&self) -> Sources<'_> {
        let sources = Sources::of(&self.around.facts);
        let (failed_passes, _) = self.failures;
        if (failed_passes / super::FAILURES_MAX) % 2 == 1 { sources.lowest_only() } else { sources }
    }
}

impl DeviceView<'_> {
    /// Whether a ladder may be raised now: this pass has loaded the assigned weights, and the target trunk fits beside
    /// the experts.
    fn may_raise(&self) -> bool {
        let room = || self.engine.sizes.expert_room(&self.limits, self.wanted_trunk());
        self.machine.is_ladder()
            && self.is_placed
            && matches!(self.machine.fault, None | Some((Fault::FilesGone, _)))
            && (self.pages_all() || self.engine.bytes_of(self.assigned) <= room())
    }

    /// The device's memory to leave free for a calibration that this node may run. A default budget needs none, because
    /// it leaves enough of the machine's memory free.
    pub fn calibration_bytes(&self) -> u64 {
        let facts = &self.machine.around.facts;
        let request = &self.machine.setup.request;
        let record = facts.state.record();
        let open = record.details.preparation.as_ref().filter(|it| it.problem.is_none());
        let may_run_here = open.is_some_and(|it| it.importer == facts.node || !facts.up().contains(&it.importer));
        let is_reserved = may_run_here && !request.memory_is_default && calibration::is_needed_by_plan(record);
        if is_reserved { self.part_of(calibration::reserved_bytes(&self.model.sizes)) } else { 0 }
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
        let sources = Sources::of(&self.machine.around.facts);
        let layers = self.engine.role.layers(self.model.sizes.spec());
        let trunk = if self.may_use_cloud() {
            sources.final_trunk(&layers, self.wanted_trunk())
        } else {
            sources.first_trunk(&layers, self.wanted_trunk())
        };
        // Clear an earlier pass's problem now, or it would stay visible throughout a long download.
        let (failed_passes, _) = self.machine.failures;
        let is_solved = failed_passes > 0 && self.machine.fault.is_none();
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
        if !self.may_raise() {
            return Vec::new();
        }
        let Some(excess) = self.excess() else { return Vec::new() };
        let sources = Sources::of(&self.machine.around.facts);
        let may_use_cloud = self.may_use_cloud();
        let mut from_members: Vec<(ExpertId, Precision)> = Vec::new();
        let mut from_cloud = Vec::new();
        let sizes = &self.engine.sizes;
        let unassigned =
            sizes.expert_room(&self.limits, self.wanted_trunk()).checked_sub(self.engine.bytes_of(self.assigned));
        // Skip enough upgrades to leave the calibration its memory.
        let mut to_withhold = unassigned.map_or(0, |bytes| self.calibration_bytes().saturating_sub(bytes));
        for (&expert, &target) in self.assigned {
            let Some(&now) = self.engine.held.get(&expert).filter(|now| **now < target) else { continue };
            let first = sources.first_expert(expert, target);
            if to_withhold > 0 {
                let bytes = sizes.expert_bytes(expert, target).saturating_sub(sizes.expert_bytes(expert, now));
                to_withhold = to_withhold.saturating_sub(bytes);
            } else if first < target && may_use_cloud {
                from_cloud.push((expert, target));
            } else if first > now {
                from_members.push((expert, first));
            }
        }
        let pages_all = self.pages_all();
        let mut actions = self.loads([from_members, from_cloud], |expert| pages_all || excess.contains(expert));
        actions.push(Action::TakeInventory);
        actions
    }
}
