//! Sizes the KV pool of a node that was not given `--kv-tokens`.
//!
//! The planner reserves memory for a minimum context length. The pool takes that memory, plus any that the plan leaves
//! unused. It releases the extra memory when weights need it. If the reserved context grows, the pool grows once
//! experts have been moved to free the memory.

use coel_model::serve::pages::PAGE_TOKENS;
use coel_model::serve::setup::ExecutorKind;
use coel_placement::internal::trunk_fits;
use coel_store::Slot;

use super::super::budget::Budget;
use super::{Action, DeviceView, EngineState, Machine, Role, Survey, victims};
use crate::config::Limits;
use crate::placement::ModelFacts;

impl Machine {
    /// Whether the pool is resized at run time. With burn it is sized once with the budget, because burn's working
    /// memory depends on the pool size.
    pub(super) fn grows_kv(&self) -> bool {
        self.setup.request.kv_tokens_is_default && self.setup.request.executor == ExecutorKind::Tuned
    }

    /// The pool size, in tokens, that a device running all layers reserves within `budget`.
    pub(super) fn whole_kv_tokens(&self, budget: &Budget) -> usize {
        if self.grows_kv() {
            self.around.facts.reserved_kv_tokens(&budget.net(), self.split(), self.gone())
        } else {
            budget.granted.kv_tokens
        }
    }

    /// Whether the reserved context in `survey` is still right for the current settings and members.
    pub(super) fn is_context_current(&self, survey: &Survey) -> bool {
        survey.context_floor == self.around.facts.context_floor()
            && (survey.is_for_paging == self.must_page() || !self.grows_kv())
            && (survey.whole.is_err() || survey.kv_tokens == self.whole_kv_tokens(&survey.budgets[0]))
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
    /// Resizes the pool to the memory that remains after the assigned experts and the planned trunk.
    pub fn fit_kv_pool(&self) -> Vec<Action> {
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
        if *pool_tokens > kept_max {
            let can_wait = !self.blocks_requests() && !machine.limit().critical;
            let wait = can_wait.then_some(Action::AwaitLongRequests(self.index, kept_max));
            return wait.into_iter().chain([Action::SetKvPool(self.index, Some(kept_max))]).collect();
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
