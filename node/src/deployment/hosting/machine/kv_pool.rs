//! Sizes the KV pool of a node that was not given `--kv-tokens`.
//!
//! The planner reserves memory for a minimum context length. The pool takes that memory, plus any that the plan leaves
//! unused. It releases the extra memory when weights need it. If the reserved context grows, the pool grows once
//! experts have been moved to free the memory.
//!
//! A CPU that may page experts offers a longer context than that, and *lends* it: while a conversation needs a larger
//! pool, experts move to disk to make room.

use coel_common::PAGE_TOKENS;
use coel_model::serve::device_name::Device;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::budget::context::{kv_tokens_beside_cache, paging_kv_tokens};
use coel_placement::budget::{Limits, ModelSizes};
use coel_placement::{ModelFacts, trunk_fits};
use coel_store::Slot;

use super::super::budget::Budget;
use super::super::is_gpu;
use super::{Action, DeviceView, EngineState, LentContext, Machine, Role, Survey, victims};

impl Machine {
    /// Whether the pool is resized at run time. With burn it is sized once with the budget, because burn's working
    /// memory depends on the pool size.
    pub(super) fn grows_kv(&self) -> bool {
        self.setup.request.kv_tokens_is_default && self.setup.request.executor == ExecutorKind::Tuned
    }

    /// Whether a pool on `device` can borrow memory from the experts.
    pub(super) fn lends_kv(&self, model: &ModelFacts, device: Device) -> bool {
        self.grows_kv() && self.may_page() && !is_gpu(device) && !model.sizes.is_dense()
    }

    /// The pool size, in tokens, that a device running all layers reserves within `budget`.
    pub(super) fn whole_kv_tokens(&self, sizes: &ModelSizes, device: Device, budget: &Budget) -> usize {
        if !self.grows_kv() {
            return budget.granted.kv_tokens;
        }
        let facts = &self.around.facts;
        let reserved = facts.reserved_kv_tokens(&budget.net(), self.split(), self.gone());
        // A GPU's pool cannot grow, so it reserves the context that a CPU would lend.
        if self.may_page() && is_gpu(device) {
            return reserved.max(paging_kv_tokens(sizes, &budget.net(), facts.context_floor()));
        }
        reserved
    }

    /// Whether the reserved context in `survey` is still right for the current settings and members.
    pub(super) fn is_context_current(&self, survey: &Survey) -> bool {
        let Some(model) = &self.around.facts.model else { return true };
        let reserved = || self.whole_kv_tokens(&model.sizes, survey.devices[0], &survey.budgets[0]);
        survey.context_floor == self.around.facts.context_floor()
            && (survey.whole.is_err() || survey.kv_tokens == reserved())
    }

    /// The pool size, in tokens, that the planner assumes for `role` on a device. A stage's reservation is ignored if
    /// the budget has since become too small for it.
    pub(super) fn planned_kv_tokens(&self, model: &ModelFacts, index: u8, role: &Role) -> usize {
        let facts = &self.around.facts;
        let limits = self.budget(index).net();
        let stage = facts.state.deployment(model.id).stages.get(&Slot::new(facts.node, index));
        let reserved = match (role, stage) {
            (Role::Whole, _) => self.survey.as_ref().map(|survey| survey.kv_tokens),
            (Role::Stage(layers), Some(stage)) if self.grows_kv() && stage.reserved_tokens > 0 => {
                let sizes = model.sizes.of_range(layers.clone());
                let tokens = stage.reserved_tokens as usize;
                trunk_fits(&sizes, &limits, tokens, stage.trunk).then_some(tokens)
            }
            _ => None,
        };
        model.sizes.kv_tokens(reserved.unwrap_or(0).max(limits.kv_tokens))
    }
}

impl DeviceView<'_> {
    /// The context that the device offers at the expense of its experts. `None` unless it lends.
    fn lent_context(&self) -> Option<usize> {
        let machine = self.machine;
        let EngineState { sizes, role, trunk, .. } = self.engine;
        let device = machine.survey.as_ref()?.devices[usize::from(self.index)];
        if !machine.lends_kv(self.model, device) {
            return None;
        }
        let limits = machine.budget(self.index).net();
        let promised = match role {
            Role::Whole => paging_kv_tokens(sizes, &limits, machine.around.facts.context_floor()),
            Role::Stage(_) => machine.planned_kv_tokens(self.model, self.index, role),
            Role::NoLayers => return None,
        };
        Some(sizes.kv_tokens(kv_tokens_beside_cache(sizes, &limits, *trunk, promised)))
    }

    /// The pool size that long conversations need, if it displaces experts.
    pub(super) fn borrowed_kv_tokens(&self) -> Option<usize> {
        let EngineState { sizes, trunk, .. } = self.engine;
        let needed = self.machine.limit().needed_kv_tokens;
        if needed <= self.limits.kv_tokens {
            return None;
        }
        let tokens = needed.min(self.lent_context()?);
        (tokens > sizes.grown_kv_tokens(&self.allowed(), *trunk, self.peak_expert_bytes())).then_some(tokens)
    }

    /// The largest pool that fits beside all of the device's experts, or else the smallest one.
    fn resident_kv_tokens(&self) -> usize {
        let EngineState { sizes, role, trunk, .. } = self.engine;
        let limits = self.beside_adapters(self.machine.budget(self.index).net());
        let grown = sizes.grown_kv_tokens(&limits, *trunk, self.peak_expert_bytes());
        let reserved = self.machine.planned_kv_tokens(self.model, self.index, role);
        let needed_bytes = sizes.fixed_bytes_with(reserved, limits.kv, *trunk) + self.peak_expert_bytes();
        if needed_bytes <= sizes.memory_bytes(&limits, *trunk) { grown.max(reserved) } else { grown }
    }

    /// Offers the lent context, and resizes the pool.
    pub fn fit_kv_pool(&self) -> Vec<Action> {
        let lent = self.lent_context();
        let offer = lent.map(|tokens| LentContext { tokens, resident_tokens: self.resident_kv_tokens() });
        let offer = offer.map(|context| Action::LendContext(self.index, context));
        offer.into_iter().chain(self.resize_kv_pool(lent.unwrap_or(0))).collect()
    }

    /// Resizes the pool to the memory that remains after the assigned experts and the planned trunk, or to what a
    /// conversation needs of the `lent_tokens`.
    fn resize_kv_pool(&self, lent_tokens: usize) -> Vec<Action> {
        let machine = self.machine;
        let EngineState { sizes, role, kv_tokens: pool_tokens, .. } = self.engine;
        // A GPU's pool can shrink but not grow. Its size is final if the GPU runs all layers and has no adapters. The
        // pool of a stage may still have to shrink, for a larger trunk or for experts of other layers.
        let aside_bytes = machine.around.encoders.aside_bytes;
        let is_final = self.is_gpu && *role == Role::Whole && machine.limit().adapter_bytes == 0 && aside_bytes == 0;
        if !machine.grows_kv() || *role == Role::NoLayers || is_final {
            return vec![Action::SetKvPool(self.index, None)];
        }
        let trunk = self.engine.trunk.max(self.wanted_trunk());
        let expert_bytes = self.peak_expert_bytes();
        let reserved = machine.planned_kv_tokens(self.model, self.index, role);
        let holds_reserved = |limits: &Limits| {
            sizes.fixed_bytes_with(reserved, limits.kv, trunk) + expert_bytes + self.exchanged_bytes()
                <= sizes.memory_bytes(limits, trunk)
        };
        // A device that pages experts gets only the minimum pool, unless it pages because of memory pressure or an
        // encoder. Those are temporary, and shrinking the pool would fail long requests.
        let may_exceed_minimum = self.engine.cache_bytes == 0 || machine.is_shedding() || machine.lends;
        let fitting_tokens = |limits: Limits| {
            if !may_exceed_minimum {
                return sizes.kv_tokens(self.limits.kv_tokens);
            }
            let grown = sizes.grown_kv_tokens(&limits, trunk, expert_bytes);
            if holds_reserved(&limits) { grown.max(reserved) } else { grown }
        };
        // The pool shrinks if it exceeds `kept_max`, and may grow up to `grown_max`. Memory pressure only limits its
        // growth, whereas adapters can shrink it.
        let kept_max = fitting_tokens(self.beside_adapters(self.limits));
        let grown_max = fitting_tokens(self.allowed());
        // Encoders can shrink it too, but not below the reserved context.
        let beside_encoders = self.without(self.beside_adapters(self.limits), aside_bytes);
        let tokens_beside_encoders = sizes.grown_kv_tokens(&beside_encoders, trunk, expert_bytes).max(reserved);
        let kept_max = kept_max.min(tokens_beside_encoders);
        let grown_max = grown_max.min(tokens_beside_encoders);
        // With offload, cap the pool at the reserved context, because a larger trunk may need the remaining GPU memory.
        let kept_max = if self.limits.offload_bytes.is_some() { kept_max.min(reserved) } else { kept_max };
        let needed = machine.limit().needed_kv_tokens.min(lent_tokens);
        let kept_max = kept_max.max(needed);
        if *pool_tokens > kept_max {
            let can_wait = !self.blocks_requests() && !machine.limit().critical;
            // A request within the lent context need not end first, since it can borrow what it needs.
            let wait = can_wait.then_some(Action::AwaitLongRequests(self.index, kept_max.max(lent_tokens)));
            return wait.into_iter().chain([Action::SetKvPool(self.index, Some(kept_max))]).collect();
        }
        if *pool_tokens < needed {
            // A request is waiting. The pool grows as soon as the experts have made room.
            let more_bytes = sizes.kv_bytes(needed, self.limits.kv) - sizes.kv_bytes(*pool_tokens, self.limits.kv);
            let bytes_max = sizes.memory_bytes(&self.beside_adapters(self.limits), self.engine.trunk);
            let fits = self.engine.ledger.total() + more_bytes <= bytes_max;
            return vec![Action::SetKvPool(self.index, fits.then_some(needed))];
        }
        // A resize preempts running requests, so grow the pool only while no request uses it.
        let may_grow = self.is_placed && !self.is_gpu && self.engine.pool.pages_used == 0 && !machine.is_shedding();
        vec![Action::SetKvPool(self.index, (*pool_tokens < grown_max && may_grow).then_some(grown_max))]
    }

    /// Whether requests are waiting for an expert that this device has yet to load. Waiting for those requests would
    /// deadlock.
    fn blocks_requests(&self) -> bool {
        let facts = &self.machine.around.facts;
        let held = &self.engine.held;
        let down = facts.down();
        let mut missing = self.assigned.keys().filter(|expert| !held.contains_key(expert));
        let hosts = |expert| facts.state.placement().into_iter().flat_map(move |placed| placed.hosts(expert));
        missing.any(|expert| hosts(*expert).all(|(node, _)| down.contains(&node)))
    }

    /// Whether to replace the pool with an empty one, which takes no memory until it is written. On a GPU this frees
    /// nothing, because the new pool is allocated in full.
    pub fn flushes_prefix_cache(&self) -> bool {
        let engine = self.engine;
        let limit = self.machine.limit();
        let allowed = || engine.sizes.grown_kv_tokens(&self.allowed(), engine.trunk, engine.bytes_of(&engine.held));
        limit.is_set()
            && !self.is_gpu
            && engine.role != Role::NoLayers
            && victims::flushes_prefix_cache(&engine.pool, allowed() / PAGE_TOKENS, limit.critical)
    }
}
