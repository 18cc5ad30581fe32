//! Loads the trunk, and replaces it when the mesh's memory calls for another precision.
//!
//! A change goes in this order: fetch the new trunk, offer the new precision so that the leader plans with it, and swap once the
//! assigned experts fit beside it. The old trunk is freed before the new one is read, so the budget holds throughout.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use coel_model::serve::engine::{Engine, EngineError};
use coel_store::{NodeId, Precision, State};
use futures::{StreamExt, TryStreamExt, stream};
use tracing::{info, warn};

use super::blobs::WantedPart;
use super::{HeldExperts, Hosting, HostingError, LoadedModel, RETRY};
use crate::base::system::{run_blocking, trim_heap};
use crate::catalog::registry::ModelMeta;
use crate::config::Size;

fn parts(meta: &ModelMeta, precision: Precision) -> Vec<WantedPart<'_>> {
    meta.manifest.trunk.iter().map(|part| WantedPart::trunk(part, precision)).collect()
}

impl Hosting {
    /// Loads the trunk into an engine that has none.
    async fn load_trunk(
        &self,
        state: &State,
        meta: &Arc<ModelMeta>,
        engine: &Engine,
        precision: Precision,
    ) -> Result<(), HostingError> {
        self.try_load_trunk(state, meta, engine, precision)
            .await?
            .map_err(|error| HostingError::load("the trunk", error))
    }

    /// The same, with the engine's errors apart from those of getting the weights.
    pub(super) async fn try_load_trunk(
        &self,
        state: &State,
        meta: &Arc<ModelMeta>,
        engine: &Engine,
        precision: Precision,
    ) -> Result<Result<(), EngineError>, HostingError> {
        let bytes = meta.sizes.trunk_bytes(precision);
        let _reserved = self.node.loaded.reservations().take_anyway(bytes);
        let parts = parts(meta, precision);
        // Parts arrive while others are read. With little room on the disk, each has to make room for the next.
        let ahead = if self.disk_is_tight(bytes) { 0 } else { parts.len() };
        let read = async {
            let mut trunk = Vec::new();
            for part in &parts {
                trunk.push(self.get(part, state, meta).await?);
            }
            Ok(trunk)
        };
        let ((), trunk) = tokio::try_join!(self.hold_all(&parts[..ahead], state, meta), read)?;
        if let Err(error) = engine.load_trunk(trunk).await {
            return Ok(Err(error));
        }
        // A dense model loads no experts, after which the download's buffers would be returned.
        run_blocking(trim_heap).await;
        let name = state.models.get(&meta.id).map(|model| model.name.as_str());
        info!(model = name, device = engine.class(), trunk = %Size(bytes), %precision, "trunk loaded");
        Ok(Ok(()))
    }

    async fn hold_all(&self, parts: &[WantedPart<'_>], state: &State, meta: &ModelMeta) -> Result<(), HostingError> {
        let fetched: Vec<_> = parts.iter().map(|part| self.hold(part, state, meta)).collect();
        stream::iter(fetched).buffer_unordered(self.fetches_max()).try_collect().await
    }

    /// Members that have been down for so long that the mesh plans without them.
    pub(super) async fn gone(&self) -> BTreeSet<NodeId> {
        let (view, now) = (&self.node.view, Instant::now());
        let mut down_since = self.down_since.lock().await;
        down_since.update(&view.unreachable(), now);
        down_since.unavailable(view.state().placement.as_ref(), now).gone
    }

    /// Waits until a member is given up or comes back. The log need not change for that.
    pub(super) async fn gone_changed(&self) {
        let before = self.gone().await;
        while self.gone().await == before {
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Fetches and offers the trunk that suits the present members, if it compares to the offered one as `direction` says.
    pub(super) async fn reconsider_trunk(&self, state: &State, model: &LoadedModel, direction: Ordering) {
        let (node, facts, gone) = (&self.node, self.node.view.facts(), self.gone().await);
        if node.offer.trunk_accepts().is_none() || !facts.knows_offers(&gone) {
            return;
        }
        let wanted = facts.trunk_precision_in(&node.view.context(), &self.net_limits(), &gone);
        let Some(wanted) = wanted.filter(|wanted| Some(*wanted).cmp(&node.offer.trunk()) == direction) else { return };
        let parts = parts(&model.meta, wanted);
        tokio::select! {
            fetched = self.hold_all(&parts, state, &model.meta) => match fetched {
                Ok(()) => node.offer.set_trunk(wanted),
                Err(error) => warn!(%error, precision = %wanted, "the trunk cannot be fetched at this precision; keeping the present one"),
            },
            () = self.outdated(state) => {}
        }
    }

    /// Swaps in the trunk that is offered, if it differs and fits. Returns the model as it is loaded then.
    pub(super) async fn swap_trunk(
        &self,
        state: &State,
        model: LoadedModel,
        assigned: &HeldExperts,
    ) -> Result<LoadedModel, HostingError> {
        let (node, engine) = (&self.node, &model.engine);
        let offered = node.offer.trunk().unwrap_or(model.trunk);
        if offered < model.trunk || (offered > model.trunk && self.has_room_for(&model, offered, assigned)) {
            engine.unload_trunk().await.map_err(|error| HostingError::load("the trunk", error))?;
            let swapped = LoadedModel { trunk: offered, ..model.clone() };
            node.loaded.set_model(swapped.clone());
            match self.load_trunk(state, &model.meta, engine, offered).await {
                Ok(()) => return Ok(swapped),
                Err(error) => warn!(%error, "reverting to the previous trunk"),
            }
            node.offer.set_trunk(model.trunk);
            node.loaded.set_model(model.clone());
        }
        // Also in later passes, if going back fails too.
        if engine.memory().trunk_bytes == 0 {
            let loaded = self.load_trunk(state, &model.meta, engine, model.trunk).await;
            loaded.inspect_err(|error| node.loaded.set_problem(Some(error.to_string())))?;
        }
        Ok(model)
    }

    /// Whether a larger trunk fits beside the experts, now and as `assigned`. If not, a later placement makes room.
    fn has_room_for(&self, model: &LoadedModel, trunk: Precision, assigned: &HeldExperts) -> bool {
        let (limits, sizes, ledger) = (&self.allowed_limits(model), &model.meta.sizes, model.engine.memory());
        model.engine.offload_stats().budget_bytes == 0
            && self.peak_expert_bytes(model, assigned) <= sizes.expert_room(limits, trunk)
            && ledger.total() - ledger.trunk_bytes + sizes.trunk_bytes(trunk) <= sizes.memory_bytes(limits, trunk)
    }
}
