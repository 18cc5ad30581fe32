//! Evaluates the whole mode (no stages) with the cost model of stages, so that the two can be compared.
//!
//! A node that can serve alone holds a complete copy at its own best precision, and requests go to the most precise
//! copies. Nodes pool their experts only under `--split experts`, if no chain fits, or to
//! [page faster](super::pooled).

use coel_store::{Precision, Preference, Split, Stages};

use super::StageInput;
use super::capacity::{EPSILON, Fitted, Level, Overflow, Planner};
use super::contenders::{Contender, Design, Merit};
use super::quality::highest;
use super::replicas::Spill;
use crate::budget::KV_TOKENS_STEP;
use crate::budget::layers::ExpertRoom;
use crate::experts::planner::plan_replicated;
use crate::plan::{Candidate, Current};

impl StageInput<'_> {
    /// The KV pool that a device reserves if it runs all layers.
    pub fn home_kv_tokens(&self, device: usize) -> usize {
        let mut planner = Planner::new(self);
        let pooled = if self.split == Split::Experts { planner.pooled_context(device) } else { None };
        planner.reserve_alone(device);
        let reserved = planner.pool_tokens(device).max(pooled.unwrap_or(0));
        let least = self.devices[device].kv_tokens;
        if reserved > self.sizes.kv_tokens(least) { reserved } else { least }
    }

    /// The context that a device reserves or lends if it runs all layers.
    pub fn home_context(&self, device: usize) -> usize {
        let tokens = self.home_kv_tokens(device).max(Planner::new(self).paging_context(device));
        self.sizes.kv_tokens(tokens).min(self.sizes.context_limit())
    }
}

impl Planner<'_> {
    /// The devices that hold the whole trunk, each with the bytes left for experts. The trunk's precision is capped at
    /// `trunk`.
    pub fn homes(&self, trunk: Precision) -> impl Iterator<Item = (usize, ExpertRoom)> {
        self.devices().filter_map(move |device| {
            let trunk = self.input.devices[device].whole_trunk?.min(self.trunk(device, &self.all(), trunk));
            Some((device, self.room(device, &self.all(), trunk)?))
        })
    }

    /// The number of copies of all experts that `homes` hold together at the lowest precision.
    fn pooled_copies(&self, homes: impl Iterator<Item = (usize, ExpertRoom)>) -> f64 {
        let spare = self.exchange_bytes + self.input.sizes.largest_expert_bytes(Precision::Exact);
        let copies = |(device, room): (usize, ExpertRoom)| {
            room.memory_bytes.saturating_sub(spare) as f64 / self.mix(device, &self.all(), 0.0).total_bytes().max(1.0)
        };
        homes.filter(|(device, _)| self.can_hold(*device, &self.all())).map(copies).sum()
    }

    /// The context of a home that pools its experts with the others. Every home may spend the same fraction of its
    /// expert memory on KV cache.
    fn pooled_context(&self, device: usize) -> Option<usize> {
        let input = self.input;
        let budget = &self.input.devices[device];
        let own_copies = |planner: &Self| {
            let home = planner.homes(Precision::Q4).find(|(home, _)| *home == device)?;
            Some(planner.pooled_copies([home].into_iter()))
        };
        // If the homes together hold less than one copy, experts may also need the headroom that `pooled_copies`
        // excludes, so reserve nothing.
        let copies = self.pooled_copies(self.homes(Precision::Q4));
        let holds_a_copy = !input.experts.is_empty() && copies >= 1.0;
        if !holds_a_copy {
            return None;
        }
        // This home's part of one copy, which must still fit beside the larger KV pool.
        let needed = own_copies(self)? / copies;
        let most = input.sizes.context_in(budget.memory_bytes, budget.kv, input.context_floor);
        let mut planner = self.clone();
        let fits = |steps: usize| {
            planner.reserve(device, most.min(steps * KV_TOKENS_STEP));
            (own_copies(&planner)? >= needed).then(|| planner.context(device))
        };
        highest(0..most.div_ceil(KV_TOKENS_STEP) + 1, fits).map(|(_, tokens)| tokens)
    }

    /// Whether some home could page every expert by itself. This settles feasibility without placing each expert.
    pub fn can_page_alone(&self) -> bool {
        self.homes(Precision::Exact).any(|(home, room)| {
            let bytes_max = self.candidate(home, room, true).map_or(0, |it| it.page_bytes_max);
            let bytes = self.mix(home, &self.all(), 0.0).total_bytes();
            bytes_max > 0 && bytes <= bytes_max as f64 && self.can_hold(home, &self.all())
        })
    }

    /// Whether the expert planner finds a placement without stages.
    pub fn is_whole_feasible(&self) -> bool {
        let homes = || self.homes(Precision::Exact);
        let candidates: Vec<Candidate> = homes().filter_map(|(home, room)| self.candidate(home, room, true)).collect();
        let is_planned = || plan_replicated(self.input.experts, &candidates, &Current::new(), self.input.loss, 1);
        // Planning is slow, so first accept the clear cases: room for two copies, or a home that can page alone.
        homes().next().is_some()
            && (self.pooled_copies(homes()) >= 2.0 || self.can_page_alone() || is_planned().is_ok())
    }

    /// The layouts made of complete copies. Copies that fit in memory form one layout together, if the model is dense
    /// or several replicas are wanted. Every other copy is a layout of its own.
    pub fn wholes(&self) -> Vec<Contender> {
        let input = self.input;
        let mut planner = self.clone();
        let homes = self.devices().filter(|&device| input.devices[device].whole_trunk.is_some());
        let copies = homes.filter_map(|device| {
            planner.reserve_alone(device);
            let paging = planner.fit(device, self.all(), Level { overflow: Overflow::Disk, ..Level::LOWEST })?;
            self.levels().rev().find_map(|level| planner.fit(device, self.all(), level)).or(Some(paging))
        });
        let (together, apart): (Vec<_>, Vec<_>) =
            copies.partition(|copy| copy.excess == 0.0 && (input.replicas > 1 || input.experts.is_empty()));
        let groups = [together].into_iter().chain(apart.into_iter().map(|copy| vec![copy]));
        let capped = groups.flat_map(|copies| {
            let capped_at = move |fill_max: f64| {
                copies.iter().map(|copy| Fitted { fill: copy.fill.min(fill_max), ..copy.clone() }).collect()
            };
            self.fill_ceilings().map(capped_at)
        });
        capped.filter_map(|copies| planner.whole(copies)).collect()
    }

    /// Evaluates `copies` as one layout. Only the most precise ones serve requests, unless the mesh prefers speed.
    fn whole(&self, copies: Vec<Fitted>) -> Option<Contender> {
        let input = self.input;
        let best = copies.iter().min_by(|a, b| self.loss(a).total_cmp(&self.loss(b)))?;
        let is_used =
            |copy: &&Fitted| input.preference == Preference::Speed || self.loss(copy) <= self.loss(best) + EPSILON;
        let used: Vec<Fitted> = copies.iter().filter(is_used).cloned().collect();
        let spill = Spill { pages: best.excess > 0.0, ..Spill::default() };
        let context = copies.iter().map(|copy| self.context(copy.device)).max()?;
        let merit = Merit { context, ..self.merit(std::slice::from_ref(best), &used, &spill)? };
        let is_deployed = copies.iter().any(|copy| input.complete.contains(&self.node(copy.device)));
        Some(Contender {
            cost_s: merit.request_s,
            fetching: self.fetching(&used),
            is_deployed,
            is_incumbent: is_deployed || input.incumbents.iter().skip(1).any(Stages::is_empty),
            offered_tokens: copies.iter().map(|copy| self.grown_context(copy)).max()?,
            merit,
            design: Design::Copies(copies.iter().map(|copy| self.node(copy.device)).collect()),
        })
    }

    /// The context of a copy whose KV pool has grown into the memory left after precision, capped at the wanted
    /// context.
    fn grown_context(&self, copy: &Fitted) -> usize {
        let mut planner = self.clone();
        let level = Level::new(copy.trunk, copy.fill);
        let steps = self.input.sizes.context_wanted(self.input.context_floor) / KV_TOKENS_STEP;
        let grown = highest(0..steps + 1, |steps| {
            planner.reserve(copy.device, steps * KV_TOKENS_STEP);
            planner.fit(copy.device, self.all(), level).map(|_| planner.context(copy.device))
        });
        grown.map_or(0, |(_, tokens)| tokens).max(self.context(copy.device))
    }
}
