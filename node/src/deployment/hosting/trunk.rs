//! Loads the trunk, and replaces it when the mesh's memory calls for another precision.
//!
//! A change goes in this order: fetch the new trunk, offer the new precision so that the leader plans with it, and swap once the
//! assigned experts fit beside it. A stage takes its precision from the log instead of offering one.
//! The old trunk is freed before the new one is read, so the budget holds throughout.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::time::Instant;

use coel_model::serve::engine::EngineError;
use coel_store::{NodeId, Precision, Slot, State};
use futures::{StreamExt, TryStreamExt, stream};
use tracing::{info, warn};

use super::blobs::WantedPart;
use super::roles::Role;
use super::{HeldExperts, Hosted, Hosting, HostingError, RETRY};
use crate::base::system::{run_blocking, trim_heap};
use crate::catalog::registry::ModelMeta;
use crate::config::Size;

/// The parts of the trunk that `role` loads.
pub(super) fn parts<'a>(meta: &'a ModelMeta, role: &Role, precision: Precision) -> Vec<WantedPart<'a>> {
    let needed = meta.manifest.trunk.iter().filter(|part| role.needs(meta.sizes.spec(), &part.name));
    needed.map(|part| WantedPart::trunk(part, precision)).collect()
}

impl Hosting {
    /// The precision at which the mesh plans with the trunk of `role` on `device`.
    pub(super) fn planned_trunk(&self, meta: &ModelMeta, device: u8, role: &Role) -> Option<Precision> {
        if *role == Role::Whole {
            return self.node.offer.trunk();
        }
        let extensions = self.node.view.extensions();
        let stage = extensions.deployment(meta.id).stages.get(&Slot::new(self.node.view.node(), device))?;
        (Role::of(stage, meta.sizes.spec()) == *role).then_some(stage.trunk)
    }

    /// The precision that the trunk of `model` should have.
    pub(super) fn wanted_trunk(&self, model: &Hosted) -> Precision {
        self.planned_trunk(&model.meta, model.device, &model.role).unwrap_or(model.trunk)
    }

    /// Loads the trunk of `model` into its engine, which has none.
    async fn load_trunk(&self, state: &State, model: &Hosted) -> Result<(), HostingError> {
        self.try_load_trunk(state, model).await?.map_err(|error| HostingError::load("the trunk", error))
    }

    /// The same, with the engine's errors apart from those of getting the weights.
    pub(super) async fn try_load_trunk(
        &self,
        state: &State,
        model: &Hosted,
    ) -> Result<Result<(), EngineError>, HostingError> {
        let (meta, engine, precision) = (&model.meta, &model.engine, model.trunk);
        let bytes = model.sizes.trunk_bytes(precision);
        let mut reserved = self.node.loaded.reservations().take_anyway(bytes);
        let parts = parts(meta, &model.role, precision);
        // Parts arrive while others are read. With little room on the disk, each has to make room for the next.
        let ahead = if self.node.disk_is_tight(bytes) { 0 } else { parts.len() };
        let read = async {
            let mut trunk = Vec::new();
            for part in &parts {
                trunk.push(self.get(part, state, meta).await?);
            }
            Ok(trunk)
        };
        let ((), trunk) = tokio::try_join!(self.hold_all(&parts[..ahead], state, meta), read)?;
        // An engine that loads its first trunk is not in the ledger yet.
        if self.node.loaded.stage(model.device).is_some() {
            reserved.hand_over();
        }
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
        let fetched: Vec<_> = parts.iter().map(|part| self.node.hold(part, state, meta)).collect();
        stream::iter(fetched).buffer_unordered(self.node.fetches_max()).try_collect().await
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
    /// In other roles than the whole one it is only offered, so that the leader can compare both ways to split the model.
    pub(super) async fn reconsider_trunk(&self, state: &State, model: &Hosted, direction: Ordering) {
        if model.device > 0 || self.node.offer.trunk().is_none() {
            return;
        }
        let (node, facts, gone) = (&self.node, self.node.view.facts(), self.gone().await);
        if node.offer.trunk_accepts().is_none() || !facts.knows_offers(&gone) {
            return;
        }
        let wanted = facts.trunk_precision_in(&node.view.context(), &self.net_limits(model), &gone);
        let Some(wanted) = wanted.filter(|wanted| Some(*wanted).cmp(&node.offer.trunk()) == direction) else { return };
        if model.role != Role::Whole || self.fetch_trunk(state, model, wanted).await {
            node.offer.set_trunk(wanted);
        }
    }

    /// Gets the trunk to the disk at `precision`. Returns whether it is there.
    pub(super) async fn fetch_trunk(&self, state: &State, model: &Hosted, precision: Precision) -> bool {
        let parts = parts(&model.meta, &model.role, precision);
        tokio::select! {
            fetched = self.hold_all(&parts, state, &model.meta) => {
                let keep = |error: &_| warn!(%error, %precision, "the trunk cannot be fetched at this precision; keeping the present one");
                fetched.inspect_err(keep).is_ok()
            }
            () = self.outdated(state) => false,
        }
    }

    /// Swaps in the trunk that the mesh plans with, if it differs and fits. Returns the model as it is loaded then.
    pub(super) async fn swap_trunk(
        &self,
        state: &State,
        model: Hosted,
        assigned: &HeldExperts,
    ) -> Result<Hosted, HostingError> {
        let (node, engine) = (&self.node, &model.engine);
        if model.role == Role::NoLayers {
            return Ok(model);
        }
        let offered = self.wanted_trunk(&model);
        let is_due = offered < model.trunk || (offered > model.trunk && self.has_room_for(&model, offered, assigned));
        // The whole trunk was fetched before it was offered.
        if is_due && (model.role == Role::Whole || self.fetch_trunk(state, &model, offered).await) {
            engine.unload_trunk().await.map_err(|error| HostingError::load("the trunk", error))?;
            let swapped = Hosted { trunk: offered, ..model.clone() };
            node.loaded.set_model(swapped.clone());
            match self.load_trunk(state, &swapped).await {
                Ok(()) => return Ok(swapped),
                Err(error) => warn!(%error, "reverting to the previous trunk"),
            }
            if model.role == Role::Whole {
                node.offer.set_trunk(model.trunk);
            }
            node.loaded.set_model(model.clone());
        }
        // Also in later passes, if going back fails too.
        if engine.memory().trunk_bytes == 0 {
            let loaded = self.load_trunk(state, &model).await;
            loaded.inspect_err(|error| node.loaded.set_problem(Some(error.to_string())))?;
        }
        Ok(model)
    }

    /// Whether a larger trunk fits beside the experts, now and as `assigned`. If not, a later placement makes room.
    fn has_room_for(&self, model: &Hosted, trunk: Precision, assigned: &HeldExperts) -> bool {
        let (limits, sizes, ledger) = (&self.allowed_limits(model), &model.sizes, model.engine.memory());
        model.engine.offload_stats().budget_bytes == 0
            && self.peak_expert_bytes(model, assigned) <= sizes.expert_room(limits, trunk)
            && ledger.total() - ledger.trunk_bytes + sizes.trunk_bytes(trunk) <= sizes.memory_bytes(limits, trunk)
    }
}
