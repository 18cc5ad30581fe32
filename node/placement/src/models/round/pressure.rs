//! Relieves a node's memory pressure before its models page or lose precision, by withdrawing spare copies and then
//! idle models.
//!
//! Models are always fitted to the whole budgets, and pressure removes only copies and models that the mesh does not
//! need. Pressure therefore never blocks a request.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use coel_store::{ModelId, NodeId};

use super::{ACTIVE_FOR, PERIOD, Round};
use crate::models::needs::{BEST, FLOOR, Room};
use crate::models::packing::Shares;

/// While memory is about to run out, a model is idle after this long instead of [`ACTIVE_FOR`].
const CRITICAL_IDLE: Duration = Duration::from_secs(20);
/// A node takes a model back only if `1 / MARGIN` of its allowance then stays free.
const MARGIN: u64 = 16;

type Division = BTreeMap<ModelId, Shares>;

impl Round<'_> {
    /// Withdraws one spare copy, or evicts one idle model, from a node that is short of memory. Returns whether it
    /// found one.
    pub(super) fn relieve(&mut self) -> bool {
        for (node, allowed) in self.allowed.clone() {
            let mut models = self.with(&[], None);
            models.retain(|id| self.tenants.get(id).is_some_and(|tenant| tenant.has_share(node)));
            if !self.is_short(node, allowed, &models) {
                continue;
            }
            self.again_in = Some(PERIOD);
            models.retain(|id| self.held_bytes(*id, node) > 0);
            models.sort_by_key(|id| (self.residency[id].drain.is_none(), Reverse(self.idle(*id))));
            let why = format!("because {} is short of memory", self.facts.state.labels().of(node));
            if let Some(&id) = models.iter().find(|id| self.is_spare(**id, node)) {
                let mut shares = self.logged_shares(id);
                shares.remove(&node);
                self.change.loaded.insert(id, Some(shares));
                self.say(format!("withdrew a copy of {} {why}", self.facts.name(id)));
                return true;
            }
            if let Some(&id) = models.iter().find(|id| self.may_unload(**id, node)) {
                if self.is_drained(id) {
                    self.switch(&[id], None);
                } else {
                    self.drain(&[id], &why);
                }
                return true;
            }
        }
        false
    }

    /// Reloads a displaced model that fits the allowances and costs the others no precision. Returns whether it found
    /// one.
    pub(super) fn reload_displaced(&mut self) -> bool {
        let keeps_level = |(id, shares): (&ModelId, &Shares)| {
            self.tenants[id].shares.as_ref().is_none_or(|before| self.level(*id, shares) >= self.level(*id, before))
        };
        let can_return = |id: &ModelId| {
            let fits = |division: Division| {
                division.iter().all(keeps_level) && division[id].keys().all(|node| self.has_room(*node, &division))
            };
            // Cheap checks first: a division can be slow, and this runs every second while the pressure lasts.
            self.may_add(*id)
                && self.planner.former[id].iter().all(|node| self.has_room_for_placed(*node, *id))
                && self.divide(&self.with(&[], Some(*id))).is_some_and(fits)
        };
        let Some(id) = self.planner.displaced.keys().copied().find(can_return) else { return false };
        self.switch(&[], Some(id));
        true
    }

    /// Removes from `division` each new share that exceeds a node's allowance, if the model does not need that node.
    pub(super) fn without_pressed_nodes(&self, mut division: Division) -> Division {
        for &node in self.allowed.keys() {
            for (id, _) in self.tenants.iter().filter(|(_, tenant)| !tenant.has_share(node)) {
                let is_needless =
                    |shares: &Shares| shares.contains_key(&node) && self.can_do_without(*id, shares, node);
                if division.get(id).is_some_and(is_needless) && !self.has_room(node, &division) {
                    division.entry(*id).or_default().remove(&node);
                }
            }
        }
        division
    }

    /// Whether `models` exceed the node's allowance even after their planners shed spare experts. Each planner gets a
    /// part of the allowance in proportion to its model's share.
    fn is_short(&self, node: NodeId, allowed: u64, models: &[ModelId]) -> bool {
        let share = |id: &ModelId| u128::from(self.logged_shares(*id).get(&node).copied().unwrap_or(0));
        let all: u128 = models.iter().map(share).sum();
        let exceeds_its_part = |id: &ModelId| {
            let sheds = !self.tenants[id].is_staged && self.is_spare(*id, node);
            let least = if sheds { self.trunk_bytes(*id, node) } else { self.held_bytes(*id, node) };
            // `least > allowed * share / all`, without the division.
            u128::from(least).saturating_mul(all) > u128::from(allowed) * share(id)
        };
        models.iter().map(|id| self.held_bytes(*id, node)).fold(0, u64::saturating_add) > allowed
            && models.iter().any(exceeds_its_part)
    }

    /// The memory that a loaded model takes on `node`, including a trunk that the node holds without any experts.
    fn held_bytes(&self, model: ModelId, node: NodeId) -> u64 {
        self.tenants[&model].used(node).max(self.trunk_bytes(model, node))
    }

    /// The memory that a model without stages takes on `node` before any experts.
    fn trunk_bytes(&self, model: ModelId, node: NodeId) -> u64 {
        let tenant = &self.tenants[&model];
        let trunk = self.facts.nodes[&node].offers.get(&model).and_then(|offer| offer.trunk);
        match trunk {
            Some(trunk) if !tenant.is_staged => tenant.needs.share_for(node, &tenant.needs.all(), trunk, 0, FLOOR),
            _ => 0,
        }
    }

    /// Whether the other nodes serve `model` at the same level without `node`. Never true during a training run, which
    /// needs the layers to stay in place.
    fn is_spare(&self, model: ModelId, node: NodeId) -> bool {
        !self.facts.demand(model).any(|(_, demand)| demand.kept)
            && self.can_do_without(model, &self.logged_shares(model), node)
            && self.facts.is_served_without(model, node)
    }

    fn can_do_without(&self, model: ModelId, shares: &Shares, node: NodeId) -> bool {
        let mut others = shares.clone();
        others.remove(&node);
        // The others must hold the model in memory, even if `shares` do not.
        let level_needed = self.level(model, shares).unwrap_or(FLOOR);
        self.level(model, &others).is_some_and(|level| level >= level_needed)
    }

    fn may_unload(&self, model: ModelId, node: NodeId) -> bool {
        let idle_min = if self.facts.nodes[&node].allowance.critical { CRITICAL_IDLE } else { ACTIVE_FOR };
        let ready_at = self.planner.stays.get(&model).and_then(|stay| stay.ready_at);
        !self.tenants[&model].is_pinned
            && self.idle(model) >= idle_min
            && ready_at.is_some_and(|at| self.now >= at + idle_min)
    }

    /// Whether the allowance of `node` covers everything that the models may load within their shares of it.
    fn has_room(&self, node: NodeId, division: &Division) -> bool {
        let most = |(id, shares): (&ModelId, &Shares)| {
            let room = Room::of_memory(*shares.get(&node)?);
            Some(self.tenants.get(id)?.needs.share_alone(node, room, BEST).unwrap_or(room.memory_bytes))
        };
        self.covers(node, division.iter().filter_map(most))
    }

    /// Whether the allowance of `node` covers the loaded models, plus the last placement of the unloaded `model`.
    fn has_room_for_placed(&self, node: NodeId, model: ModelId) -> bool {
        let placed = self.tenants[&model].placed.get(&node).copied();
        self.covers(node, self.tenants.values().map(|tenant| tenant.used(node)).chain(placed))
    }

    fn covers(&self, node: NodeId, bytes: impl Iterator<Item = u64>) -> bool {
        self.allowed.get(&node).is_none_or(|allowed| bytes.fold(0, u64::saturating_add) <= allowed - allowed / MARGIN)
    }
}
