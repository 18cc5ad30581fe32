//! Loads the trunk, and replaces it when the mesh's memory calls for another precision.
//!
//! A change goes in this order: fetch the new trunk, offer the new precision so that the leader plans with it, and swap once the
//! assigned experts fit beside it. The old trunk is freed before the new one is read, so the budget holds throughout.

use std::sync::Arc;

use coel_model::serve::engine::Engine;
use coel_store::{Precision, State};
use futures::{StreamExt, TryStreamExt, stream};
use tracing::{debug, info};

use super::blobs::WantedPart;
use super::{HeldExperts, Hosting, HostingError, LoadedModel, is_gpu};
use crate::config::Size;
use crate::registry::ModelMeta;

fn parts(meta: &ModelMeta, precision: Precision) -> Vec<WantedPart<'_>> {
    meta.manifest.trunk.iter().map(|part| WantedPart::trunk(part, precision)).collect()
}

impl Hosting {
    /// Loads the trunk into an engine that has none.
    pub(super) async fn load_trunk(
        &self,
        state: &State,
        meta: &Arc<ModelMeta>,
        engine: &Engine,
        precision: Precision,
    ) -> Result<(), HostingError> {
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
        engine.load_trunk(trunk).await.map_err(|error| HostingError::load("the trunk", error))?;
        let name = state.models.get(&meta.id).map(|model| model.name.as_str());
        info!(model = name, device = engine.class(), trunk = %Size(bytes), %precision, "trunk loaded");
        Ok(())
    }

    async fn hold_all(&self, parts: &[WantedPart<'_>], state: &State, meta: &ModelMeta) -> Result<(), HostingError> {
        let fetched: Vec<_> = parts.iter().map(|part| self.hold(part, state, meta)).collect();
        stream::iter(fetched).buffer_unordered(self.fetches_max()).try_collect().await
    }

    /// Fetches and offers the trunk that suits the present members. A GPU keeps the one that it started with.
    pub(super) async fn reconsider_trunk(&self, state: &State, model: &LoadedModel) {
        let (node, facts) = (&self.node, self.node.view.facts());
        if is_gpu(&model.engine) || !facts.knows_all_offers() {
            return;
        }
        let Some(wanted) = facts.trunk_precision(&node.limits).filter(|wanted| Some(*wanted) != node.offer.trunk())
        else {
            return;
        };
        let parts = parts(&model.meta, wanted);
        tokio::select! {
            fetched = self.hold_all(&parts, state, &model.meta) => match fetched {
                Ok(()) => node.offer.set_trunk(wanted),
                Err(error) => debug!(%error, precision = %wanted, "the trunk cannot be fetched at this precision yet"),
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
        let (node, sizes) = (&self.node, &model.meta.sizes);
        let offered = node.offer.trunk().unwrap_or(model.trunk);
        let loaded_bytes = model.engine.memory().trunk_bytes;
        // After a failed swap none is loaded.
        if offered == model.trunk && loaded_bytes > 0 {
            return Ok(model);
        }
        let swapped = LoadedModel { trunk: offered, ..model.clone() };
        if offered > model.trunk {
            let more = sizes.trunk_bytes(offered) - loaded_bytes;
            let is_paging = model.engine.offload_stats().budget_bytes > 0;
            if is_paging {
                self.take_from_paging(&swapped, 0).await?;
            }
            let is_planned =
                is_paging || self.peak_expert_bytes(&model, assigned) <= sizes.expert_room(&node.limits, offered);
            if !is_planned || model.engine.memory().total() + more > sizes.memory_bytes(&node.limits, offered) {
                // The next placement makes room. Meanwhile a node without a trunk needs the old one back.
                if loaded_bytes == 0 {
                    self.load_trunk(state, &model.meta, &model.engine, model.trunk).await?;
                }
                return Ok(model);
            }
        }
        model.engine.unload_trunk().await.map_err(|error| HostingError::load("the trunk", error))?;
        node.loaded.set_model(swapped.clone());
        self.load_trunk(state, &model.meta, &model.engine, offered).await?;
        Ok(swapped)
    }
}
