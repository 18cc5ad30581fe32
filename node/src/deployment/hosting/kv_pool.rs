//! Sizes the KV pool of a node that was not given `--kv-tokens`.
//!
//! The placement counts on the configured minimum, and the pool takes what the placement leaves. It shrinks before weights are
//! loaded into that memory, so it never costs precision or a replica. Among several models it first waits for the running requests
//! that may need more than the new size.

use coel_model::serve::engine::{Engine, EngineError};
use coel_model::serve::setup::ExecutorKind;
use coel_store::State;
use tracing::info;

use super::roles::Role;
use super::{HeldExperts, Hosted, Hosting, HostingError, is_gpu};
use crate::config::Size;

impl Hosting {
    /// burn's pool is sized with its [budget](super::budget), because its working memory depends on the size.
    fn grows_kv(&self) -> bool {
        self.settings.request.kv_tokens_is_default && self.settings.request.executor == ExecutorKind::Tuned
    }

    /// Sizes the pool before any placement is known, from memory that the experts of the engine's layers cannot need. A GPU grows
    /// it only now, and only within a budget of its own.
    pub(super) async fn begin_kv_pool(&self, model: &Hosted) -> Result<(), EngineError> {
        if model.role == Role::NoLayers {
            return Ok(());
        }
        let (limits, engine, trunk) = (&self.net_limits(model), &model.engine, model.trunk);
        let sizes = model.meta.sizes.of_range(engine.layers());
        let is_bounded = !is_gpu(engine.device()) || (limits.vram_bytes.is_some() && limits.offload_bytes.is_none());
        let tokens = match self.grows_kv() && is_bounded {
            true => sizes.grown_kv_tokens(limits, trunk, sizes.experts_bytes(limits.experts.highest())),
            false => sizes.kv_tokens(limits.kv_tokens),
        };
        resize(engine, tokens).await
    }

    /// Gives the pool the memory that the `assigned` experts and the offered trunk leave. Returns `false` if the pass became outdated
    /// while the pool waited for requests, so that the memory is not free yet.
    pub(super) async fn fit_kv_pool(
        &self,
        state: &State,
        model: &Hosted,
        assigned: &HeldExperts,
    ) -> Result<bool, HostingError> {
        let holds = self.node.loaded.kv_holds();
        let (engine, on_gpu) = (&model.engine, is_gpu(model.engine.device()));
        // A stage on a GPU may still have to make room for a larger trunk, or for experts of other layers, and any GPU for adapters.
        let is_final = on_gpu && model.role == Role::Whole && self.limit.adapter_bytes == 0;
        if !self.grows_kv() || model.role == Role::NoLayers || is_final {
            holds.set_ceiling(model.device, None);
            return Ok(true);
        }
        let trunk = model.trunk.max(self.wanted_trunk(model));
        // Paging under pressure is temporary, and a smaller pool would fail long requests.
        let fitting = |limits| match engine.offload_stats().budget_bytes == 0 || self.is_shedding() {
            true => model.sizes.grown_kv_tokens(&limits, trunk, self.peak_expert_bytes(model, assigned)),
            false => model.sizes.kv_tokens(self.net_limits(model).kv_tokens),
        };
        // An allowance bounds growth, and never shrinks the pool. Adapters do.
        let most = fitting(self.beside_adapters(model, self.net_limits(model)));
        let allowed = fitting(self.allowed_limits(model));
        // A resize recomputes running requests, so growth waits for a later pass.
        let may_grow = !on_gpu && engine.activity().pages_used == 0 && !self.is_shedding();
        if engine.kv_tokens() > most && !self.is_sole_model() {
            holds.set_ceiling(model.device, Some(most));
            tokio::select! {
                biased;
                () = holds.until_within(most) => {}
                () = self.stalled() => {}
                // The ceiling stays for the next pass.
                () = self.outdated(state) => return Ok(false),
            }
        }
        let resized = match engine.kv_tokens() {
            now if now > most => resize(engine, most).await,
            now if now < allowed && may_grow => resize(engine, allowed).await,
            _ => Ok(()),
        };
        holds.set_ceiling(model.device, None);
        if self.is_running(model.device) {
            self.note_running(model.device);
        }
        resized.map(|()| true).map_err(|error| HostingError::load("the KV cache", error))
    }

    /// The most that experts take on the way from those held to those `assigned`, once the others are dropped.
    pub(super) fn peak_expert_bytes(&self, model: &Hosted, assigned: &HeldExperts) -> u64 {
        let (sizes, held) = (&model.sizes, self.node.loaded.held());
        let now = assigned.keys().filter_map(|expert| Some(sizes.expert_bytes(*expert, *held.get(expert)?)));
        now.sum::<u64>().max(assigned.iter().map(|(expert, at)| sizes.expert_bytes(*expert, *at)).sum())
    }
}

async fn resize(engine: &Engine, tokens: usize) -> Result<(), EngineError> {
    engine.resize_kv(tokens).await?;
    let max_model_len = tokens.min(engine.config().max_position_embeddings);
    info!(tokens, size = %Size(engine.memory().kv_bytes_reserved), max_model_len, "KV cache");
    Ok(())
}
