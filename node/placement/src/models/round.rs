//! One decision of the model planner: the next model to load, drain or unload, or a change of shares.
//!
//! The log does not record why a model is draining. Each round recomputes which models must be evicted, so a new leader
//! continues a drain, and a drain that is no longer needed is cancelled.

mod pressure;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{ModelId, NodeId, ResidencyChange, Resident, Update, Wish};

use super::demand::Demand;
use super::division::{Quality, divide, fit};
use super::facts::ResidencyFacts;
use super::needs::{BEST, Level, Rooms};
use super::packing::{Shares, Tenant};
use super::planner::{BUSY_GAP, Missing, ModelPlanner, Stay, Step};
use crate::usage::concurrency::Concurrency;

/// A model that was used within this time is active. A model that is idle for `LONG_IDLE` may be unloaded to raise an
/// active model's precision.
const ACTIVE_FOR: Duration = Duration::from_secs(60);
const LONG_IDLE: Duration = Duration::from_secs(300);
/// A model gets more copies only once it has served this long, so that loading them does not slow down its first
/// requests.
const COPY_AFTER: Duration = Duration::from_secs(10);
/// One model may gain precision at another's expense only once the shares are this old, and only if its demand-weighted
/// gain is `TRADE_GAIN` times the loss.
const TRADE_AFTER: Duration = Duration::from_secs(60);
const TRADE_GAIN: u64 = 2;
/// The cap on a model's weight, which is its request count rounded up to a power of two.
const WEIGHT_MAX: u64 = 64;
/// The interval at which time-based rules are evaluated.
const PERIOD: Duration = Duration::from_secs(1);

/// All inputs of a decision to leave the shares unchanged.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Settled {
    revision: u64,
    rooms: Rooms,
    allowed: Shares,
    stranded: BTreeSet<ModelId>,
    models: Vec<Standing>,
    may_trade: bool,
    is_node_expected: bool,
}

/// A loaded model's quality and demand.
#[derive(Debug, Clone, PartialEq)]
struct Standing {
    quality: Quality,
    weight: u64,
    copies: usize,
    requests: usize,
    entries: BTreeSet<NodeId>,
    is_active: bool,
    is_long_idle: bool,
    is_pinned: bool,
    /// The disk space that each node offers to it.
    space_bytes: Vec<Option<u64>>,
}

/// A snapshot of the facts, and the residency change being built from it.
pub(super) struct Round<'a> {
    planner: &'a ModelPlanner,
    facts: &'a ResidencyFacts,
    residency: BTreeMap<ModelId, Resident>,
    missing: Missing,
    may_trade: bool,
    now: Instant,
    rooms: Rooms,
    /// The memory that nodes under pressure may use.
    allowed: Shares,
    /// The models whose weights are only on members that are down. They get no memory on the others.
    stranded: BTreeSet<ModelId>,
    /// The models that are loaded or wanted, except those whose sizes are unknown.
    tenants: BTreeMap<ModelId, Tenant<'a>>,
    change: ResidencyChange,
    reasons: Vec<String>,
    again_in: Option<Duration>,
    settled: Option<Settled>,
}

impl<'a> Round<'a> {
    pub fn new(
        planner: &'a ModelPlanner,
        facts: &'a ResidencyFacts,
        residency: BTreeMap<ModelId, Resident>,
        missing: Missing,
        changed_at: Instant,
        now: Instant,
    ) -> Self {
        Self {
            planner,
            facts,
            residency,
            missing,
            may_trade: now >= changed_at + TRADE_AFTER,
            now,
            rooms: facts.rooms(),
            allowed: facts.allowed_bytes(),
            stranded: BTreeSet::new(),
            tenants: BTreeMap::new(),
            change: facts.state.unchanged_residency(),
            reasons: Vec::new(),
            again_in: None,
            settled: None,
        }
    }

    /// The next step, and the inputs if the shares need no change.
    pub fn decide(mut self) -> (Step, Option<Settled>) {
        let unchanged = self.change.clone();
        let wanted = self.wanted();
        let added = self.with_wish(&[Wish::Added]);
        let displaced = self.planner.displaced.keys().filter(|id| !self.residency.contains_key(id));
        let candidates: BTreeSet<_> = wanted.iter().chain(&added).chain(displaced).copied().collect();
        // While nothing competes for memory, there is nothing to size and no rule depends on time.
        let is_contested = self.residency.len() > 1 || !candidates.is_empty();
        if is_contested || !self.allowed.is_empty() {
            let models = self.residency.keys().chain(&candidates);
            self.tenants = models.filter_map(|&id| Some((id, self.tenant(id)?))).collect();
            self.stranded = self.tenants.keys().copied().filter(|id| !self.facts.can_obtain(*id)).collect();
        }
        let may_change = !self.tenants.is_empty()
            || self.residency.values().any(|resident| resident.shares.is_some() || resident.drain.is_some());
        let awaits_member = may_change && self.missing.is_expected;
        self.again_in = (is_contested || awaits_member).then_some(PERIOD);
        self.follow_operators();
        if self.change == unchanged {
            if self.missing.is_unsure {
                // A member's absence may be a false alarm. Decide nothing yet, and shorten the timer if there is one.
                self.again_in = self.again_in.and(Some(BUSY_GAP));
            } else {
                // The first of these steps that applies ends the round.
                let has_acted = self.load(&wanted) || self.relieve() || self.add(&added) || self.reload_displaced();
                if !has_acted {
                    self.rebalance();
                }
            }
        }
        if candidates.is_empty() && self.have_timers_ended() {
            self.again_in = None;
        }
        let update = (self.change != unchanged).then_some(Update::Reside(self.change));
        let reason = if update.is_some() { self.reasons.join("; ") } else { String::new() };
        (Step { update, reason, again_in: self.again_in }, self.settled)
    }

    /// Whether the shares need no change and every time-based rule has expired, so that only new facts can change the
    /// decision.
    fn have_timers_ended(&self) -> bool {
        let is_idle = |(&id, stay): (&ModelId, &Stay)| {
            self.idle(id) >= LONG_IDLE && stay.ready_at.is_none_or(|at| self.now >= at + ACTIVE_FOR)
        };
        self.settled.is_some() && self.may_trade && !self.missing.is_expected && self.planner.stays.iter().all(is_idle)
    }

    /// Carries out operators' unload and remove requests. They need no budgets, so missing members do not block them.
    fn follow_operators(&mut self) {
        // The log rejects any change in which a pinned model keeps draining.
        for (id, _) in self.facts.state.models.iter().filter(|(_, record)| record.pinned) {
            if self.change.draining.remove(id) {
                self.say(format!("{} stays loaded because it is pinned", self.facts.name(*id)));
            }
        }
        let going = self.with_wish(&[Wish::Unload, Wish::Remove]);
        let drained: Vec<ModelId> = going.iter().copied().filter(|id| self.is_drained(*id)).collect();
        for &id in &going {
            let is_unloaded = drained.contains(&id) || !self.residency.contains_key(&id);
            if is_unloaded && self.facts.state.record(id).wish == Some(Wish::Remove) {
                self.change.remove.insert(id);
                self.say(format!("removed {}", self.facts.name(id)));
            } else if !is_unloaded && self.change.draining.insert(id) {
                self.say(format!("draining {} on request", self.facts.name(id)));
            }
        }
        if !drained.is_empty() {
            self.switch(&drained, None);
        }
    }

    /// The models that are not loaded and that requests or operators wait for, the longest wait first.
    fn wanted(&self) -> Vec<ModelId> {
        let waited = |id: ModelId| {
            let requests = self.facts.demand(id).filter(|(_, demand)| demand.waiting > 0);
            let wished = self.planner.wished_since.get(&id).map(|since| self.now.duration_since(*since));
            requests.map(|(_, demand)| Duration::from_millis(demand.waited_ms)).chain(wished).max()
        };
        let removed = self.with_wish(&[Wish::Remove]);
        let unloaded =
            self.facts.state.models.keys().filter(|id| !self.residency.contains_key(id) && !removed.contains(id));
        // A new version of a model waits until the old version is removed. Loading both would change the old version's
        // share and make it reload weights from a file that may have been overwritten.
        let awaits_removal =
            |id: ModelId| self.facts.state.record(id).details.replaces().is_some_and(|old| removed.contains(&old));
        let loadable = unloaded.filter(|id| !awaits_removal(**id));
        let mut wanted: Vec<_> = loadable.filter_map(|&id| Some((Reverse(waited(id)?), id))).collect();
        wanted.sort_unstable();
        wanted.into_iter().map(|(_, id)| id).collect()
    }

    /// Frees memory for the first model in `wanted` that can be loaded. A later model is loaded ahead of it only if
    /// that needs no eviction. Returns whether any can be loaded.
    fn load(&mut self, wanted: &[ModelId]) -> bool {
        // The first model that has to wait for evictions, with its victims.
        let mut blocked = None;
        for &id in wanted {
            if !self.knows(self.residency.keys().chain([&id])) {
                continue;
            }
            let is_stranded = self.stranded.contains(&id);
            let victims =
                if is_stranded { None } else { self.victims(Some(id)).or_else(|| self.victims_without_demand(id)) };
            match victims {
                Some(victims) if victims.is_empty() || (blocked.is_none() && self.are_drained(&victims)) => {
                    self.switch(&victims, Some(id));
                    return true;
                }
                Some(victims) => blocked = blocked.or(Some((id, victims))),
                // A returning member may make it fit. Without a wish, there is nothing to dismiss.
                None if self.missing.is_expected || self.facts.state.record(id).wish.is_none() => {}
                None => {
                    self.change.dismiss.insert(id);
                    let why = if is_stranded { "is on no member that is up" } else { "does not fit" };
                    self.say(format!("{} {why} and is not loaded", self.facts.name(id)));
                }
            }
        }
        let Some((id, victims)) = blocked else { return false };
        self.drain(&victims, &format!("to make room for {}", self.facts.name(id)));
        true
    }

    /// Loads a newly registered model if the other models lose nothing, and otherwise defers it until its first
    /// request. Returns whether it did either.
    fn add(&mut self, added: &[ModelId]) -> bool {
        let Some(&id) = added.iter().find(|id| self.may_add(**id)) else { return false };
        let loses_nothing = |(other, shares): (&ModelId, &Shares)| {
            let tenant = &self.tenants[other];
            let keeps = |(&node, &before): (&NodeId, &u64)| {
                let useful = before.min(tenant.used(node) + tenant.needs.kv_growth_bytes(node));
                tenant.used(node) == 0 || shares.get(&node).is_some_and(|after| *after >= useful)
            };
            tenant.shares.as_ref().is_none_or(|before| {
                before.iter().all(keeps) && self.level(*other, shares) >= self.level(*other, before)
            })
        };
        if self.divide(&self.with(&[], Some(id))).is_some_and(|division| division.iter().all(loses_nothing)) {
            self.switch(&[], Some(id));
        } else {
            self.change.dismiss.insert(id);
            self.say(format!(
                "{} is loaded on its first request, since it needs memory that is in use",
                self.facts.name(id)
            ));
        }
        true
    }

    /// Whether now is a valid time to consider loading `model`, for which no request is waiting.
    fn may_add(&self, model: ModelId) -> bool {
        // The other models' memory use is known only once they are loaded.
        let is_loading =
            self.planner.stays.values().any(|stay| stay.ready_at.is_none() && !stay.turn_left(self.now).is_zero());
        !is_loading
            && self.change.draining.is_empty()
            && !self.residency.contains_key(&model)
            && !self.stranded.contains(&model)
            && self.knows(self.residency.keys().chain([&model]))
    }

    /// Adapts the shares to changes of members, budgets, settings and demand while nothing waits to be loaded.
    fn rebalance(&mut self) {
        let loaded = self.with(&[], None);
        if loaded.len() < 2 || !self.knows(&loaded) {
            self.cancel_drains();
            if loaded.len() == 1 {
                let before = self.change.loaded.clone();
                self.switch(&[], None);
                if self.change.loaded != before {
                    self.say("changed the shares".to_owned());
                }
            }
            return;
        }
        let settled = self.inputs(&loaded);
        if self.planner.settled.as_ref() != Some(&settled) {
            let before = self.change.clone();
            let is_evicting = self.improve(&loaded);
            if is_evicting || self.change != before {
                return;
            }
        }
        self.settled = Some(settled);
    }

    /// Changes shares or evicts, if the current shares are invalid or others are clearly better. Returns whether an
    /// eviction is in progress.
    fn improve(&mut self, loaded: &[ModelId]) -> bool {
        let present: BTreeMap<ModelId, Shares> =
            loaded.iter().map(|id| (*id, self.tenants[id].shares.clone().unwrap_or_default())).collect();
        let given = |node| {
            present.values().filter_map(|shares| shares.get(node)).fold(0, |sum: u64, bytes| sum.saturating_add(*bytes))
        };
        let is_overcommitted = self.rooms.iter().any(|(node, room)| given(node) > room.memory_bytes);
        let is_starved = |(id, shares): (&ModelId, &Shares)| {
            !self.stranded.contains(id) && !self.tenants[id].is_served(shares, &self.rooms)
        };
        let is_invalid = is_overcommitted || present.iter().any(is_starved);
        let division = self.divide(loaded);
        // A model that has to be paged gets the memory of the others.
        let must_page = division.is_none() && loaded.iter().any(|id| self.tenants[id].needs.has_pagers());
        let is_broken = is_invalid || must_page;
        let may_evict = !self.missing.is_expected && (is_broken || division.is_some());
        let victims = if may_evict { self.victims(None).unwrap_or_default() } else { Vec::new() };
        let is_best =
            |(id, shares): (&ModelId, &Shares)| self.stranded.contains(id) || self.level(*id, shares) == Some(BEST);
        let should_redivide = match division {
            None => false,
            // A restarting node returns before others could fetch its weights, so it is replaced only if every model
            // then gets its best precision.
            Some(division) if self.missing.is_expected => is_broken && division.iter().all(is_best),
            Some(division) => is_broken || self.is_better(&present, &division),
        };
        if victims.is_empty() {
            self.cancel_drains();
            if should_redivide {
                self.say("changed the shares".to_owned());
                self.switch(&[], None);
            }
        } else if self.are_drained(&victims) {
            self.switch(&victims, None);
        } else {
            let why = if is_broken { "because the models no longer fit together" } else { "because it is idle" };
            self.drain(&victims, why);
        }
        !victims.is_empty()
    }

    /// Whether the shares should change from `present` to `next`. Under constant demand and pins, the shares converge:
    /// demand has no effect on a division with paging, and every other accepted change increases a bounded score.
    fn is_better(&self, present: &BTreeMap<ModelId, Shares>, next: &BTreeMap<ModelId, Shares>) -> bool {
        let quality = |(id, shares): (&ModelId, &Shares)| self.tenants[id].quality(shares, &self.rooms);
        let pairs: Vec<(Quality, Quality)> = present.iter().map(quality).zip(next.iter().map(quality)).collect();
        // A model that pages has no level to gain. It takes back the memory that a lifted pin no longer holds.
        let pager_gains = |((id, shares), (before, after)): ((&ModelId, &Shares), &(Quality, Quality))| {
            before.level.is_none() && after.level.is_none() && is_clearly_more(shares.values(), present[id].values())
        };
        if next.iter().zip(&pairs).any(pager_gains) {
            return true;
        }
        let rank = |quality: &Quality| quality.level.map_or(0, |level| level as u64 + 1);
        let mut gained = 0;
        let mut lost = 0;
        for (id, (before, after)) in present.keys().zip(&pairs) {
            gained += self.tenants[id].weight * rank(after).saturating_sub(rank(before));
            lost += self.tenants[id].weight * rank(before).saturating_sub(rank(after));
        }
        if gained + lost > 0 {
            return lost == 0 || (self.may_trade && gained >= TRADE_GAIN * lost);
        }
        if self.only_reassigns_spare_memory(next, &pairs) {
            return true;
        }
        let none_is_worse = pairs.iter().all(|(before, after)| after >= before);
        let some_are_better = pairs.iter().any(|(before, after)| after > before);
        let uses_more_memory =
            is_clearly_more(next.values().flat_map(Shares::values), present.values().flat_map(Shares::values));
        none_is_worse && (some_are_better || uses_more_memory)
    }

    /// Whether the shares `next` give some model replicas that it lacks, and take only memory that others can spare.
    /// `pairs` has each model's quality before and after.
    fn only_reassigns_spare_memory(&self, next: &BTreeMap<ModelId, Shares>, pairs: &[(Quality, Quality)]) -> bool {
        let mut has_gain = false;
        for ((id, shares), (before, after)) in next.iter().zip(pairs) {
            let tenant = &self.tenants[id];
            let spans = before.copies == 0;
            let needs = |node: &NodeId| spans || tenant.is_staged || tenant.entries.contains(node);
            let keeps = |node: &NodeId| shares.get(node).copied().unwrap_or(0) >= tenant.used(*node);
            let loses = after.copies < before.copies.min(tenant.copies_kept)
                || (spans && after.nodes < before.nodes.min(tenant.nodes_wanted()))
                || !tenant.placed.keys().filter(|node| needs(node)).all(keeps);
            if loses {
                return false;
            }
            has_gain |= before.copies < after.copies.min(tenant.copies);
            has_gain |= spans && before.nodes < after.nodes.min(tenant.nodes_wanted());
        }
        has_gain
    }

    /// The fewest loaded models to evict so that the others and `newcomer` fit, least recently used first, plus
    /// long-idle ones that cost an active model precision. `None` if pinned models leave no room.
    fn victims(&self, newcomer: Option<ModelId>) -> Option<Vec<ModelId>> {
        let going = self.with_wish(&[Wish::Unload, Wish::Remove]);
        let mut candidates = self.with(&[], None);
        candidates.retain(|id| !self.tenants[id].is_pinned);
        // Models that are already on their way out come first, then the longest idle, then the earliest loaded.
        candidates.sort_by_key(|id| {
            let idle = Some(self.idle(*id)).filter(|idle| *idle >= BUSY_GAP);
            (!going.contains(id), self.residency[id].drain.is_none(), Reverse(idle), self.residency[id].load)
        });
        let fits = |victims: &[ModelId]| {
            let models = self.with(victims, newcomer);
            // A sole remaining model keeps all the memory, and its own planner reports any shortfall.
            (newcomer.is_none() && models.len() < 2) || fit(&self.tenants(&models), &self.rooms)
        };
        let victims = fewest(&[], &candidates, fits)?;
        candidates.retain(|id| !victims.contains(id) && self.idle(*id) >= LONG_IDLE);
        if candidates.is_empty() {
            return Some(victims);
        }
        let active_levels = |victims: &[ModelId]| -> Level {
            let division = self.divide(&self.with(victims, newcomer)).unwrap_or_default();
            let active = division.iter().filter(|(id, _)| Some(**id) == newcomer || self.is_active(**id));
            active.map(|(id, shares)| self.level(*id, shares).map_or(0, |level| level + 1)).sum()
        };
        let most = active_levels(&[victims.as_slice(), &candidates].concat());
        fewest(&victims, &candidates, |victims| active_levels(victims) >= most && fits(victims)).or(Some(victims))
    }

    /// Like [`Self::victims`], but ignores demand, as [`ResidencyFacts::can_load`] does. Demand affects which packings
    /// are found, and a request that passed `can_load` must not wait forever. On success, the rest of the round ignores
    /// demand too.
    fn victims_without_demand(&mut self, newcomer: ModelId) -> Option<Vec<ModelId>> {
        let without_demand = |(&id, tenant): (&ModelId, &Tenant<'_>)| {
            let plain = self.facts.tenant(id, &self.rooms, None, &BTreeSet::new())?;
            Some((id, Tenant { is_pinned: tenant.is_pinned, ..plain }))
        };
        let plain = self.tenants.iter().filter_map(without_demand).collect();
        let with_demand = std::mem::replace(&mut self.tenants, plain);
        let victims = self.victims(Some(newcomer));
        if victims.is_none() {
            self.tenants = with_demand;
        }
        victims
    }

    /// Starts draining `victims` once each is idle or has finished its turn, and cancels the drains that are no longer
    /// needed.
    fn drain(&mut self, victims: &[ModelId], why: &str) {
        let going = self.with_wish(&[Wish::Unload, Wish::Remove]);
        for id in self.change.draining.clone() {
            if !victims.contains(&id) && !going.contains(&id) {
                self.change.draining.remove(&id);
                self.say(format!("{} stays loaded", self.facts.name(id)));
            }
        }
        let new: Vec<ModelId> = victims.iter().copied().filter(|id| !self.change.draining.contains(id)).collect();
        let wait = |id: &ModelId| {
            let turn_left = self.planner.stays.get(id).map(|stay| stay.turn_left(self.now)).unwrap_or_default();
            self.unused_for(*id).map_or(Duration::ZERO, |unused| turn_left.min(BUSY_GAP.saturating_sub(unused)))
        };
        match new.iter().map(wait).max().filter(|wait| !wait.is_zero()) {
            Some(wait) => self.again_in = Some(wait),
            None => {
                for id in new {
                    self.change.draining.insert(id);
                    self.say(format!("draining {} {why}", self.facts.name(id)));
                }
            }
        }
    }

    /// Cancels every drain that no operator has requested.
    fn cancel_drains(&mut self) {
        self.drain(&[], "");
    }

    /// Unloads `victims`, loads `newcomer`, and divides the memory among the resulting models.
    fn switch(&mut self, victims: &[ModelId], newcomer: Option<ModelId>) {
        for id in victims {
            self.change.loaded.remove(id);
            self.change.draining.remove(id);
            self.say(format!("unloaded {}", self.facts.name(*id)));
        }
        let models = self.with(victims, newcomer);
        let only_unloads = newcomer.is_none() && !victims.is_empty();
        let postpones_division = only_unloads && self.missing.is_expected;
        if let [only] = models[..] {
            // A sole model that gets every budget in full is logged without shares.
            let whole = self.facts.budgets();
            let shares = self.without_pressed_nodes([(only, whole.clone())].into()).remove(&only);
            self.change.loaded.insert(only, shares.filter(|shares| *shares != whole));
        } else if let Some(division) = self.divide(&models)
            && !postpones_division
        {
            for (id, mut shares) in division {
                shares.extend(self.kept_shares(id));
                self.change.loaded.insert(id, Some(shares));
            }
        }
        if let Some(id) = newcomer {
            self.say(format!("loading {}", self.facts.name(id)));
        }
    }

    /// The shares that a model keeps in addition to those from `divide`: on leaving nodes, which serve until they have
    /// handed their weights over, and on down nodes if only they have the model's weights.
    fn kept_shares(&self, model: ModelId) -> Shares {
        let mut shares = self.logged_shares(model);
        let down = self.facts.down();
        shares.retain(|node, _| {
            if down.contains(node) {
                self.stranded.contains(&model)
            } else {
                self.facts.state.members.get(node).is_some_and(|member| member.leaving)
            }
        });
        shares
    }

    /// A model's committed shares on all members.
    fn logged_shares(&self, model: ModelId) -> Shares {
        let shares = |resident: &Resident| resident.shares.clone().unwrap_or_else(|| self.facts.budgets());
        self.residency.get(&model).map(shares).unwrap_or_default()
    }

    fn tenant(&self, model: ModelId) -> Option<Tenant<'a>> {
        let former = self.planner.former.get(&model).cloned().unwrap_or_default();
        let mut tenant = self.facts.tenant(model, &self.rooms, None, &former)?;
        let recent =
            || self.facts.demand(model).filter(|(_, demand)| unused_for(demand).is_some_and(|time| time < LONG_IDLE));
        tenant.entries = recent().map(|(node, _)| node).collect();
        if !tenant.entries.is_empty() || self.planner.wished_since.contains_key(&model) {
            let requests =
                recent().map(|(_, demand)| u64::from(demand.per_minute.max(demand.waiting).max(demand.running)));
            tenant.weight = requests.sum::<u64>().clamp(2, WEIGHT_MAX).next_power_of_two();
        }
        let settings = &self.facts.state.settings;
        let load = self.planner.loads.get(&model).filter(|_| settings.replicas.is_none());
        tenant.requests =
            load.map(|load| load.concurrency()).filter(Concurrency::is_heavy).map_or(0, |it| it.total as usize);
        tenant.copies_kept = settings.replicas().max(tenant.requests);
        let ready_at = self.planner.stays.get(&model).and_then(|stay| stay.ready_at);
        if (tenant.weight > 1 || tenant.is_pinned) && ready_at.is_some_and(|at| self.now >= at + COPY_AFTER) {
            tenant.copies = tenant.copies_kept;
        }
        // An operator's unload overrides the implicit pin of a training run.
        tenant.is_pinned &= !self.with_wish(&[Wish::Unload, Wish::Remove]).contains(&model);
        Some(tenant)
    }

    fn inputs(&self, loaded: &[ModelId]) -> Settled {
        let model = |id: &ModelId| {
            let tenant = &self.tenants[id];
            let quality = tenant.quality(&tenant.shares.clone().unwrap_or_default(), &self.rooms);
            let is_active = self.is_active(*id);
            let is_long_idle = self.idle(*id) >= LONG_IDLE;
            let Tenant { weight, copies, requests, ref entries, is_pinned, .. } = *tenant;
            let space_bytes = self.facts.demand(*id).map(|(_, demand)| demand.space_bytes).collect();
            Standing {
                quality,
                weight,
                copies,
                requests,
                entries: entries.clone(),
                is_active,
                is_long_idle,
                is_pinned,
                space_bytes,
            }
        };
        Settled {
            revision: self.facts.state.revision,
            rooms: self.rooms.clone(),
            allowed: self.allowed.clone(),
            stranded: self.stranded.clone(),
            models: loaded.iter().map(model).collect(),
            may_trade: self.may_trade,
            is_node_expected: self.missing.is_expected,
        }
    }

    /// The loaded models, minus `victims` and plus `newcomer`.
    fn with(&self, victims: &[ModelId], newcomer: Option<ModelId>) -> Vec<ModelId> {
        self.residency.keys().copied().filter(|id| !victims.contains(id)).chain(newcomer).collect()
    }

    fn with_wish(&self, wishes: &[Wish]) -> Vec<ModelId> {
        let records = self.facts.state.models.iter();
        records.filter(|(_, it)| it.wish.is_some_and(|wish| wishes.contains(&wish))).map(|(id, _)| *id).collect()
    }

    /// Whether the sizes of all `models` are known.
    fn knows<'b>(&self, models: impl IntoIterator<Item = &'b ModelId>) -> bool {
        models.into_iter().all(|id| self.tenants.contains_key(id))
    }

    fn tenants(&self, models: &[ModelId]) -> Vec<&Tenant<'a>> {
        models.iter().filter(|id| !self.stranded.contains(id)).filter_map(|id| self.tenants.get(id)).collect()
    }

    fn divide(&self, models: &[ModelId]) -> Option<BTreeMap<ModelId, Shares>> {
        if !self.knows(models) {
            return None;
        }
        let shares = divide(&self.tenants(models), &self.rooms)?;
        let (stranded, placed): (Vec<_>, Vec<_>) = models.iter().copied().partition(|id| self.stranded.contains(id));
        let nothing = stranded.into_iter().map(|id| (id, Shares::new()));
        Some(self.without_pressed_nodes(placed.into_iter().zip(shares).chain(nothing).collect()))
    }

    fn level(&self, model: ModelId, shares: &Shares) -> Option<Level> {
        self.tenants[&model].quality(shares, &self.rooms).level
    }

    /// The time since any live node had a request for `model`; `None` if none has had one.
    fn unused_for(&self, model: ModelId) -> Option<Duration> {
        self.facts.demand(model).filter_map(|(_, demand)| unused_for(demand)).min()
    }

    /// Like [`Self::unused_for`], but the start of the load counts as a use.
    fn idle(&self, model: ModelId) -> Duration {
        let loaded_for = self.planner.stays.get(&model).map(|stay| self.now.duration_since(stay.since));
        self.unused_for(model).into_iter().chain(loaded_for).min().unwrap_or_default()
    }

    fn is_active(&self, model: ModelId) -> bool {
        self.unused_for(model).is_some_and(|time| time < ACTIVE_FOR)
    }

    /// Whether every member that may have requests has reported that those for `model` have ended.
    fn is_drained(&self, model: ModelId) -> bool {
        let Some(drain) = self.residency.get(&model).and_then(|resident| resident.drain.as_ref()) else { return false };
        self.facts.state.members.keys().all(|node| {
            let budget = self.facts.nodes.get(node).and_then(|facts| facts.budget);
            let only_stores = budget.is_some_and(|budget| budget.memory_bytes == 0);
            drain.drained.contains(node) || self.missing.excused.contains(node) || only_stores
        })
    }

    fn are_drained(&self, models: &[ModelId]) -> bool {
        models.iter().all(|id| self.is_drained(*id))
    }

    /// Adds to the reason that is logged with the update.
    fn say(&mut self, reason: String) {
        self.reasons.push(reason);
    }
}

/// Whether the shares `next` have enough more bytes than `present` to justify a change.
fn is_clearly_more<'a>(next: impl Iterator<Item = &'a u64>, present: impl Iterator<Item = &'a u64>) -> bool {
    let next_bytes: u128 = next.copied().map(u128::from).sum();
    let present_bytes: u128 = present.copied().map(u128::from).sum();
    next_bytes > present_bytes + present_bytes / 16
}

fn unused_for(demand: &Demand) -> Option<Duration> {
    if demand.waiting > 0 || demand.running > 0 {
        Some(Duration::ZERO)
    } else {
        demand.idle_ms.map(Duration::from_millis)
    }
}

/// `given` plus the shortest prefix of `candidates` that `is_enough`, minus the candidates that then prove unnecessary.
fn fewest(given: &[ModelId], candidates: &[ModelId], is_enough: impl Fn(&[ModelId]) -> bool) -> Option<Vec<ModelId>> {
    let mut prefixes = (0..=candidates.len()).map(|count| [given, &candidates[..count]].concat());
    let mut chosen = prefixes.find(|chosen| is_enough(chosen))?;
    // The last candidate is always needed. Try to drop the others, the most recently used first.
    for index in (given.len()..chosen.len().saturating_sub(1)).rev() {
        let mut fewer = chosen.clone();
        fewer.remove(index);
        if is_enough(&fewer) {
            chosen = fewer;
        }
    }
    Some(chosen)
}
