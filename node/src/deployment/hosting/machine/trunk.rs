//! Chooses the trunk's precision: the one that suits the mesh's memory, limited to what can be fetched.
//!
//! A change goes in this order: fetch the new trunk, offer the new precision so that the leader plans with it, and swap
//! once the assigned experts fit beside it. A stage takes its precision from the log instead of offering one.
//!
//! With a ladder, the offered precision is a target even if it cannot be obtained yet, and the loaded trunk is
//! [raised](super::raising) towards it.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use coel_placement::ModelFacts;
use coel_placement::budget::space::trunk_in_space;
use coel_placement::budget::trunk_sources::best_trunk;
use coel_placement::budget::{Limits, Offer};
use coel_store::{NodeId, Precision, Slot};

use super::{Action, DeviceView, EngineState, Machine, Offering, Role, Surroundings};

impl Machine {
    /// The trunk precision that the mesh's plan assumes for a device in this `role`.
    pub(super) fn planned_trunk(&self, model: &ModelFacts, index: u8, role: &Role) -> Option<Precision> {
        if *role == Role::Whole {
            return self.survey.as_ref()?.whole.clone().ok();
        }
        let Surroundings { facts, .. } = &self.around;
        let stage = facts.state.deployment(model.id).stages.get(&Slot::new(facts.node, index))?;
        (Role::of(stage, model.sizes.spec()) == *role).then_some(stage.trunk)
    }

    /// The best trunk for `role` on the disks of `holders`, if this node accepts it.
    pub(super) fn trunk_among(&self, role: &Role, holders: &[Option<&Offer>]) -> Option<Precision> {
        let ModelFacts { id, manifest, sizes } = self.around.facts.model.as_ref()?;
        let best = best_trunk(*id, manifest, sizes.spec(), &role.layers(sizes.spec()), holders);
        best.filter(|best| *best >= sizes.trunk_bounds(&self.setup.request.limits).lowest())
    }

    /// The best trunk precision for `role` that the cloud or the members other than `absent` have. For a ladder it is
    /// always `Exact`, because the offered precision is only a target.
    pub(super) fn obtainable_trunk(&self, role: &Role, absent: &BTreeSet<NodeId>) -> Option<Precision> {
        let facts = &self.around.facts;
        let is_in_cloud = facts.state.registration(facts.model.as_ref()?.id)?.source.is_some();
        if self.is_ladder() || (is_in_cloud && !self.keeps_failing()) {
            return Some(Precision::Exact);
        }
        let present = facts.members.iter().filter(|(node, _)| !absent.contains(node));
        self.trunk_among(role, &present.map(|(_, member)| member.offer.as_deref()).collect::<Vec<_>>())
    }

    /// The best precision at which the whole trunk is on this disk.
    pub(super) fn kept_trunk(&self, model: &ModelFacts) -> Option<Precision> {
        let own = self.own_offer().filter(|offer| offer.holds.is_some() || offer.has_all_of(model.id))?;
        self.trunk_among(&Role::Whole, &[Some(own)])
    }

    /// The highest precision at which the whole trunk is already on this disk, or would fit beside `other_bytes`.
    pub(super) fn storable_trunk(&self, model: &ModelFacts, limits: &Limits, other_bytes: u64) -> Precision {
        let Some(bytes) = self.around.space_bytes else { return Precision::Exact };
        let fitting = trunk_in_space(&model.sizes, limits, bytes.saturating_sub(other_bytes));
        // A stored trunk still counts against the offered space, so it must leave room for the experts that the other
        // hosts cannot store.
        let facts = &self.around.facts;
        let trunk_bytes = model.sizes.disk_fixed_bytes(Precision::Q4);
        let space_of = |node: NodeId| facts.stage_offers.get(&node).and_then(|it| it.space_bytes).unwrap_or(u64::MAX);
        let others = self.hosts().filter(|node| *node != facts.node && !self.gone().contains(node));
        // This node's space, plus the space that each other host has beside the smallest trunk.
        let mesh_bytes = others.map(|node| space_of(node).saturating_sub(trunk_bytes)).fold(bytes, u64::saturating_add);
        let affordable = trunk_in_space(&model.sizes, limits, mesh_bytes);
        self.kept_trunk(model).map_or(fitting, |kept| kept.min(affordable).max(fitting))
    }

    /// Like [`Self::obtainable_trunk`], but for a ladder it is the best rung that can be loaded at once.
    pub(super) fn loadable_trunk(&self, role: &Role, absent: &BTreeSet<NodeId>) -> Option<Precision> {
        self.first_rung(role, Precision::Exact).or_else(|| self.obtainable_trunk(role, absent))
    }

    /// The rung at which the trunk of `role` serves until it is raised to `target`; `None` without a ladder.
    fn first_rung(&self, role: &Role, target: Precision) -> Option<Precision> {
        let sizes = &self.around.facts.model.as_ref()?.sizes;
        sizes.is_ladder().then(|| self.sources().first_trunk(&role.layers(sizes.spec()), target))
    }

    /// Whether the machine's reconciliation passes keep failing, as they do without internet access. Taking the trunk
    /// from other members is then better than waiting for the cloud.
    fn keeps_failing(&self) -> bool {
        let (failed_passes, _) = self.failures;
        failed_passes >= super::FAILURES_MAX
    }

    /// Changes the trunk of the offer, if it differs.
    pub(super) fn offer_trunk(&self, trunk: Precision) -> Option<Action> {
        let offered = self.offered.clone().filter(|offered| offered.trunk != Some(trunk))?;
        Some(Action::Offer(Box::new(Offering { trunk: Some(trunk), ..offered })))
    }
}

impl DeviceView<'_> {
    pub fn wanted_trunk(&self) -> Precision {
        self.machine.planned_trunk(self.model, self.index, &self.engine.role).unwrap_or(self.engine.trunk)
    }

    /// The best trunk that can be fetched now, up to `most`.
    fn fetchable(&self, most: Precision) -> Precision {
        let best = self.machine.latest.trunks.get(usize::from(self.index)).copied().flatten();
        self.machine.first_rung(&self.engine.role, most).or(best).map_or(most, |best| best.min(most))
    }

    pub fn first_trunk(&self) -> Vec<Action> {
        if self.engine.is_serving {
            return Vec::new();
        }
        let target = self.wanted_trunk().min(self.engine.trunk);
        if let Some(rung) = self.machine.first_rung(&self.engine.role, target) {
            return vec![Action::LoadTrunk(self.index, rung)];
        }
        let trunk = self.fetchable(target);
        let offer = if self.engine.role == Role::Whole { self.machine.offer_trunk(trunk) } else { None };
        offer.into_iter().chain([Action::LoadTrunk(self.index, trunk)]).collect()
    }

    /// Offers the trunk precision that suits the mesh, if it differs from the offered one in `direction`. A device that
    /// does not run all layers fetches nothing. It only updates the offer, so that the leader can compare both ways to
    /// split the model.
    pub fn reconsider_trunk(&self, direction: Ordering) -> Option<Vec<Action>> {
        let machine = self.machine;
        let Surroundings { facts, .. } = &self.machine.around;
        let Offering { trunk, is_trunk_fixed, granted, .. } = *machine.offered.as_ref()?;
        let offered = trunk?;
        let is_whole = self.engine.role == Role::Whole;
        let may_grow = self.is_placed && !machine.is_shedding() && machine.fault.is_none();
        if self.index > 0 || !facts.knows_offers(machine.gone()) || (direction.is_gt() && !may_grow) {
            return None;
        }
        let limits = Limits { kv_tokens: granted.kv_tokens, ..self.limits };
        let suited =
            if is_trunk_fixed { offered } else { facts.own_trunk(&limits, machine.split(), machine.gone())? };
        // A swap needs disk space for both trunks, because the loaded one stays until the larger one has replaced it. A
        // ladder's sizes already include that space.
        let is_swap = is_whole && direction.is_gt() && !machine.is_ladder();
        let old_trunk_bytes = if is_swap { self.engine.ledger.trunk_bytes } else { 0 };
        let storable = machine.storable_trunk(self.model, &limits, old_trunk_bytes);
        let loaded = is_whole.then_some(self.engine.trunk);
        let available = machine.obtainable_trunk(&Role::Whole, machine.gone()).max(loaded).unwrap_or(offered);
        let wanted = suited.min(storable).min(available);
        if wanted.cmp(&offered) != direction {
            return None;
        }
        // If disk space is limited, offer a lower trunk precision before fetching it. Should its files not fit, the
        // node stops counting the loaded trunk's files as space that experts could use.
        let offers_first = direction.is_lt() && machine.around.space_bytes.is_some();
        let fetch = (is_whole && !machine.is_ladder() && !offers_first).then_some(Action::FetchTrunk(0, wanted));
        Some(fetch.into_iter().chain(machine.offer_trunk(wanted)).collect())
    }

    /// Loads the trunk at its planned precision, if that differs from the loaded one and fits. Also reloads the trunk
    /// if a failed swap has left the engine without one.
    pub fn swap_trunk(&self) -> Vec<Action> {
        let engine = self.engine;
        let index = self.index;
        let planned = self.wanted_trunk();
        let wanted = if !self.machine.is_ladder() {
            // Missing sources can prevent an upgrade, but never force a downgrade.
            self.fetchable(planned).max(planned.min(engine.trunk))
        } else if planned < engine.trunk {
            self.fetchable(planned)
        } else {
            // A ladder's trunk is upgraded later in the pass, by `raise_trunk`.
            engine.trunk
        };
        if engine.role == Role::NoLayers {
            return Vec::new();
        }
        let has_lost_trunk = engine.ledger.trunk_bytes == 0;
        if has_lost_trunk {
            return vec![Action::LoadTrunk(index, wanted.min(engine.trunk))];
        }
        match wanted.cmp(&engine.trunk) {
            Ordering::Equal => Vec::new(),
            Ordering::Greater if self.machine.is_shrinking() || !self.has_room_for(wanted) => Vec::new(),
            _ => vec![Action::FetchTrunk(index, wanted), Action::LoadTrunk(index, wanted)],
        }
    }

    /// Whether a larger trunk fits beside both the held and the assigned experts. If not, a later placement frees the
    /// memory.
    pub fn has_room_for(&self, trunk: Precision) -> bool {
        let EngineState { sizes, ledger, cache_bytes, .. } = self.engine;
        let limits = &self.allowed();
        *cache_bytes == 0
            && self.peak_expert_bytes() <= sizes.expert_room(limits, trunk)
            && ledger.total() - ledger.trunk_bytes + sizes.trunk_bytes(trunk) <= sizes.memory_bytes(limits, trunk)
    }
}
