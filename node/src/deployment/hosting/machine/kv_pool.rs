//! Sizes the KV pool of a node that was not given `--kv-tokens`.
//!
//! The placement counts on the configured minimum, and the pool takes what the placement leaves. It shrinks before weights are
//! loaded into that memory, so it never costs precision or a replica.

use coel_model::serve::pages::PAGE_TOKENS;
use coel_model::serve::setup::ExecutorKind;

use super::{Action, DeviceView, EngineState, Machine, Role, victims};

impl Machine {
    /// burn's pool is sized with its budget, because its working memory depends on the size.
    pub(super) fn grows_kv(&self) -> bool {
        self.setup.request.kv_tokens_is_default && self.setup.request.executor == ExecutorKind::Tuned
    }
}

impl DeviceView<'_> {
    /// Gives the pool the memory that the assigned experts and the planned trunk leave.
    pub fn fit_kv_pool(&self) -> Vec<Action> {
        let (machine, EngineState { sizes, role, kv_tokens: now, .. }) = (self.machine, self.engine);
        // A stage on a GPU may still have to make room for a larger trunk or for experts of other layers, and any GPU for adapters.
        let is_final = self.is_gpu && *role == Role::Whole && machine.limit().adapter_bytes == 0;
        if !machine.grows_kv() || *role == Role::NoLayers || is_final {
            return vec![Action::SetKvPool(self.index, None)];
        }
        let (trunk, expert_bytes) = (self.engine.trunk.max(self.wanted_trunk()), self.peak_expert_bytes());
        // Paging under pressure is temporary, and a smaller pool would fail long requests.
        let fitting = |limits| match self.engine.cache_bytes == 0 || machine.is_shedding() {
            true => sizes.grown_kv_tokens(&limits, trunk, expert_bytes),
            false => sizes.kv_tokens(self.limits.kv_tokens),
        };
        // An allowance bounds growth, and never shrinks the pool. Adapters do.
        let (most, allowed) = (fitting(self.beside_adapters(self.limits)), fitting(self.allowed()));
        if *now > most {
            let wait = (!self.blocks_requests() && !machine.limit().critical)
                .then_some(Action::AwaitLongRequests(self.index, most));
            return wait.into_iter().chain([Action::SetKvPool(self.index, Some(most))]).collect();
        }
        // A resize recomputes running requests, so growth waits for a later pass.
        let may_grow = self.is_placed && !self.is_gpu && self.engine.pool.pages_used == 0 && !machine.is_shedding();
        vec![Action::SetKvPool(self.index, (*now < allowed && may_grow).then_some(allowed))]
    }

    /// Whether requests wait for an expert that this device has yet to load, so that it must not wait for them.
    fn blocks_requests(&self) -> bool {
        let (facts, held) = (&self.machine.around.facts, &self.engine.held);
        let (down, mut missing) = (facts.down(), self.assigned.keys().filter(|expert| !held.contains_key(expert)));
        let hosts = |expert| facts.state.placement().into_iter().flat_map(move |placed| placed.hosts(expert));
        missing.any(|expert| hosts(*expert).all(|(node, _)| down.contains(&node)))
    }

    /// Whether to replace the pool with an empty one, which takes no memory until it is written. A GPU would allocate it again.
    pub fn flushes_prefix_cache(&self) -> bool {
        let (engine, limit) = (self.engine, self.machine.limit());
        let allowed = || engine.sizes.grown_kv_tokens(&self.allowed(), engine.trunk, engine.bytes_of(&engine.held));
        limit.is_set()
            && !self.is_gpu
            && engine.role != Role::NoLayers
            && victims::flushes_prefix_cache(&engine.pool, allowed() / PAGE_TOKENS, limit.critical)
    }
}
