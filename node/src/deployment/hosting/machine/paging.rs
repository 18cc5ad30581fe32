//! Decides which of the assigned experts are in memory, and which are paged from disk.
//!
//! If a node that offers a disk is assigned more experts than fit in memory, it pages all through a cache that takes
//! its expert memory, less a spare part for the node's other charges. With or without `--disk`, a node also pages the
//! experts that exceed its [limit](super::limit) or a reduced budget, until the leader replans, and those whose memory
//! the [KV pool](super::kv_pool) has borrowed.

use std::collections::BTreeSet;

use coel_placement::Popularity;
use coel_placement::size::Size;
use coel_store::{ExpertId, Precision};
use tracing::info;

use super::super::reclaim::TOLERATED_BYTES;
use super::super::{ENGINE_JOBS, HeldExperts, steps};
use super::victims::{Assigned, to_page};
use super::{Action, DeviceStep, DeviceView, EngineState, ExpertBudget, ExpertLoad};

/// The cache leaves at most one part in this many to the node's other charges.
const SPARE_PARTS: u64 = 64;

impl DeviceView<'_> {
    /// The smallest cache for the experts that the device holds or is assigned.
    pub fn paging_bytes_min(&self) -> u64 {
        let highest = self.assigned.values().chain(self.engine.held.values()).max();
        self.engine.sizes.paging_bytes_min(highest.copied().unwrap_or(Precision::Exact))
    }

    /// [`Self::paging_bytes_min`], capped by the memory for experts.
    fn least_cache(&self) -> u64 {
        self.paging_bytes_min().min(self.expert_room())
    }

    /// Whether the experts may have less memory than the budget gives them.
    fn is_limited(&self) -> bool {
        self.machine.limit().is_set() || self.machine.limit().encoder_bytes > 0
    }

    /// The memory that the cache leaves to the charges that are too small for a loan. It is fixed, so that the cache is
    /// not resized for every request.
    fn spare_bytes(&self) -> u64 {
        if self.is_gpu || !self.pages_all() {
            return 0;
        }
        let above_minimum = self.expert_room().saturating_sub(self.paging_bytes_min());
        (above_minimum / SPARE_PARTS).min(TOLERATED_BYTES)
    }

    fn expert_budget(&self) -> ExpertBudget {
        let sizes = self.engine.sizes.clone();
        let trunk = self.engine.trunk;
        // The minimum cache may exceed the memory-pressure limit, because paged experts must still be served.
        let cache_bytes_min = if self.is_limited() { self.least_cache() } else { 0 };
        let ledger_bytes_max = sizes.memory_bytes(&self.limits, trunk);
        let spare_bytes = self.spare_bytes();
        ExpertBudget { ledger_bytes_max, sizes, allowed: self.beside_encoders(), trunk, cache_bytes_min, spare_bytes }
    }

    /// Gives the cache all remaining expert memory.
    pub fn grow_cache(&self) -> Action {
        Action::SetCache(self.index, self.expert_budget().cache_bytes(&self.engine.ledger, 0))
    }

    /// The calibration's counts, or without one the latest live counts.
    fn popularity(&self) -> Popularity {
        let record = self.machine.around.facts.state.record();
        let live = record.routing_checkpoint.as_deref().or(record.routing.as_deref());
        let counts = match live {
            Some(live) if record.details.awaits_calibration() => live,
            _ => &record.registration.popularity,
        };
        Popularity::new(counts.clone())
    }

    /// Whether the device pages all its experts: it may page, and is assigned more than fit in memory. Resident experts
    /// stay until the leader has planned with the present offer, since that plan may have room for them.
    pub fn pages_all(&self) -> bool {
        let machine = self.machine;
        let facts = &machine.around.facts;
        let considered = facts.state.deployment(self.model.id).considered.get(&facts.node);
        let is_planned = machine.offered.as_ref().is_some_and(|offered| considered == Some(&offered.memory_bytes));
        let has_resident = self.engine.paged.len() < self.engine.held.len();
        machine.may_page()
            && (is_planned || !has_resident)
            && self.engine.bytes_of(self.assigned) > self.planned_expert_room
    }

    /// The memory for resident experts and the cache together. `None` unless the assigned experts exceed the budget and
    /// the excess can be paged.
    fn room_if_over_budget(&self) -> Option<u64> {
        let paged = &self.engine.paged;
        let room = self.expert_room().saturating_sub(self.exchanged_bytes());
        // A GPU that has run out of memory has none for a cache either.
        let can_begin =
            self.expert_room() >= self.paging_bytes_min() && !self.machine.gpu_bytes_max.contains_key(&self.index);
        // Experts that were paged under memory pressure may still exceed the budget after the pressure ends. So keep
        // paging them, even if `can_begin` is false.
        let can_page = can_begin || !paged.is_empty();
        let is_paging_planned = self.pages_all() && !self.machine.is_shrinking();
        (self.peak_expert_bytes() > room && can_page && !is_paging_planned).then_some(room)
    }

    /// The experts that exceed the budget or the limit. Returns `None` during the grace period in which the leader may
    /// move them. During that period, the device loads nothing that needs more memory.
    pub fn excess(&self) -> Option<BTreeSet<ExpertId>> {
        let EngineState { sizes, trunk, held, paged, .. } = self.engine;
        let facts = &self.machine.around.facts;
        let limit = self.machine.limit();
        let budget_room = self.room_if_over_budget();
        let is_over_budget = budget_room.is_some();
        let room = sizes.expert_room(&self.beside_encoders(), *trunk).min(budget_room.unwrap_or(u64::MAX));
        if (!self.is_limited() && !is_over_budget) || self.peak_expert_bytes() <= room {
            return Some(BTreeSet::new());
        }
        if limit.in_grace && !is_over_budget && paged.is_empty() {
            return None;
        }
        let down = facts.down();
        let popularity = self.popularity();
        let candidates = self.assigned.iter().map(|(&expert, &precision)| {
            let mut holders =
                facts.state.placement().into_iter().filter_map(|placed| placed.replicas.get(&expert)).flatten();
            let peak_precision = held.get(&expert).map_or(precision, |loaded| precision.max(*loaded));
            Assigned {
                expert,
                bytes: sizes.expert_bytes(expert, peak_precision),
                is_resident: held.contains_key(&expert) && !paged.contains(&expert),
                is_sole: holders.all(|(node, _)| *node == facts.node || down.contains(node)),
                popularity: popularity.of(expert),
            }
        });
        Some(to_page(candidates.collect(), room, self.least_cache()))
    }

    /// Moves the next batch of excess experts to disk at their current precision. Stops if the previous batch freed
    /// nothing, which happens when the experts' files are damaged.
    ///
    /// `left_before` is the number of experts that were left to move before the previous batch, or `usize::MAX` for
    /// the first batch.
    pub fn page_excess(&self, left_before: usize) -> (Vec<Action>, Option<DeviceStep>) {
        let EngineState { sizes, held, paged, ledger, .. } = self.engine;
        let machine = self.machine;
        let Some(excess) = self.excess().filter(|excess| !excess.is_empty()) else { return (Vec::new(), None) };
        let mut experts: Vec<_> = excess.difference(paged).filter_map(|it| Some((*it, *held.get(it)?))).collect();
        let left = experts.len();
        let is_under_pressure = machine.limit().is_set();
        if left == 0 || left >= left_before {
            return (vec![self.grow_cache()], None);
        }
        let is_first_batch = left_before == usize::MAX;
        if is_first_batch {
            let size = Size(self.engine.bytes_of(&experts.iter().copied().collect()));
            if is_under_pressure {
                info!(experts = left, %size, critical = machine.limit().critical, "memory pressure: moved experts to disk");
            } else if self.expert_room() < self.planned_expert_room {
                info!(experts = left, %size, "moved experts to disk for a long conversation");
            } else if machine.lends {
                info!(experts = left, %size, "moved experts to disk for an encoder");
            } else {
                info!(experts = left, %size, "moved experts to disk until the placement fits the new share");
            }
        }
        let two_experts = self.paging_bytes_min() / (sizes.experts_per_token() as u64).max(1);
        // The cache starts with the lease's free memory, and grows with each batch.
        let free = machine.around.leased_bytes.saturating_sub(machine.used_bytes(self.engines));
        let mut cache_bytes = free + ledger.disk_cache_bytes_reserved;
        let mut actions = if cache_bytes < two_experts {
            // A cache this small cannot serve a request. Drop just enough experts from memory to enlarge it, and only
            // then register them as paged.
            experts.retain(|(expert, at)| {
                let is_needed = cache_bytes < two_experts;
                if is_needed {
                    cache_bytes += sizes.expert_bytes(*expert, *at);
                }
                is_needed
            });
            let budget = ExpertBudget { cache_bytes_min: two_experts.min(cache_bytes), ..self.expert_budget() };
            vec![Action::BeginPaging(self.index, experts, budget)]
        } else {
            // While the cache is below its minimum, move only a small batch, whose memory then enlarges the cache.
            if cache_bytes < self.least_cache() {
                experts.truncate(ENGINE_JOBS);
            }
            let page_out = Action::PageOut(self.index, experts);
            vec![Action::SetCache(self.index, cache_bytes.min(self.least_cache())), page_out]
        };
        if is_under_pressure && let Some(Action::BeginPaging(_, moved, _) | Action::PageOut(_, moved)) = actions.last()
        {
            actions.push(Action::CountReleased(moved.clone()));
        }
        (actions, Some(DeviceStep::PageExcess(left)))
    }

    /// Creates the cache for paged experts. If too little memory is free, the least popular resident experts are paged
    /// to free more.
    pub fn begin_paging(&self) -> Vec<Action> {
        let EngineState { sizes, held, paged, ledger, .. } = self.engine;
        let mut actions = Vec::new();
        if self.is_placed {
            actions.push(Action::TrimDisk);
        }
        if !paged.is_empty() {
            actions.push(Action::DropMissing(self.index));
        }
        let is_in_grace_period = || self.excess().is_none();
        if self.pages_all() && !is_in_grace_period() {
            let least = sizes.paging_bytes_min(self.assigned.values().copied().max().unwrap_or(Precision::Exact));
            let mut ranked = self.popularity().ranked(held.keys().copied().filter(|expert| !paged.contains(expert)));
            let mut going = Vec::new();
            let mut free = self.expert_budget().cache_bytes(ledger, 0);
            while free < least
                && let Some(expert) = ranked.pop()
            {
                going.push((expert, held[&expert]));
                free += sizes.expert_bytes(expert, held[&expert]);
            }
            if !going.is_empty() || paged.is_empty() {
                let assigned = self.assigned.len();
                let memory = Size(self.expert_room());
                info!(assigned, %memory, "experts are paged: not all fit in memory");
            }
            actions.push(Action::BeginPaging(self.index, going, self.expert_budget()));
        }
        actions
    }

    /// The rungs at which a ladder's assigned experts serve until they are [raised](super::raising).
    fn first_rungs(&self) -> HeldExperts {
        let sources = self.machine.sources();
        let each = self.assigned.iter().map(|(&expert, &target)| {
            let kept = self.engine.held.get(&expert).copied().filter(|now| *now <= target);
            (expert, kept.unwrap_or_else(|| sources.first_expert(expert, target)))
        });
        each.collect()
    }

    /// Loads the assigned experts. Those that drop to a lower precision go first, because that frees memory.
    pub fn load_experts(&self) -> Vec<Action> {
        let EngineState { held, paged, .. } = self.engine;
        let excess = self.excess();
        let pages_all = self.pages_all();
        let is_paged = |expert: &ExpertId| excess.as_ref().is_some_and(|excess| pages_all || excess.contains(expert));
        let first = self.machine.is_ladder().then(|| self.first_rungs());
        let targets = first.as_ref().unwrap_or(self.assigned);
        let stays_in_place = |expert: &ExpertId| paged.contains(expert) == is_paged(expert);
        let [smaller, larger] = steps::to_load(targets, held, stays_in_place);
        let is_in_grace_period = excess.is_none();
        self.loads([smaller, if is_in_grace_period { Vec::new() } else { larger }], is_paged)
    }

    /// One load action for each non-empty batch.
    pub fn loads(&self, batches: [Vec<(ExpertId, Precision)>; 2], is_paged: impl Fn(&ExpertId) -> bool) -> Vec<Action> {
        let batches = batches.into_iter().filter(|batch| !batch.is_empty());
        let load = |(expert, precision)| ExpertLoad { expert, precision, is_paged: is_paged(&expert) };
        batches
            .map(|batch| Action::Load(self.index, batch.into_iter().map(load).collect(), self.expert_budget()))
            .collect()
    }

    /// Frees the cache once no experts are to be paged, and brings the disk and its inventory up to date.
    pub fn end_paging(&self) -> Vec<Action> {
        let mut actions = Vec::new();
        // Keep an empty cache if experts are still to be paged: their download may have failed, and the next pass tries
        // again.
        let awaits_experts = || self.pages_all() || self.excess().is_some_and(|excess| !excess.is_empty());
        if self.engine.cache_bytes > 0 && self.engine.paged.is_empty() && !awaits_experts() {
            info!("every expert is in memory again");
            actions.push(Action::SetCache(self.index, 0));
        }
        if self.machine.fault.is_none() {
            actions.push(Action::RestoreFiles(self.index));
        }
        actions.push(Action::TakeInventory);
        actions
    }
}
