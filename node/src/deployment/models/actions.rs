//! The operator commands that load, unload and remove a model.
//!
//! Each records a [`Wish`] (a pending operator request) in the log, and waits for the planner to carry it out. Dropping
//! the future ends the wait, but does not withdraw the wish.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use coel_api::service::ServiceError;
use coel_base::system::run_blocking;
use coel_placement::Residence;
use coel_store::{MeshState, ModelId, NodeId, Update, Wish};
use tokio::time::timeout;

use super::LocalDeployments;
use crate::deployment::LocalDeployment;
use crate::mesh::local::ChangeError;

/// The interval at which a wait checks the quorum and which members are down.
const POLL: Duration = Duration::from_millis(250);
/// The longest that a removal waits for live members to delete the model. They keep deleting after the timeout.
const FREEING_MAX: Duration = Duration::from_secs(120);

/// Why a load, an unload or a removal has failed, or has not finished.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActionError {
    #[error("the model has been removed")]
    Removed,
    /// The live members cannot serve the model. `why` is the planner's explanation.
    #[error("{why}")]
    NotLoadable { why: String },
    /// The model has not become ready.
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error("the unload was cancelled by a later `coel model load`")]
    UnloadCancelled,

    // The wish may not be in the log.
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error("this node is stopping; remove the model again once it is up")]
    RemovalInterrupted,

    // The wish is in the log, and only the wait has ended.
    #[error("{why}. The command takes effect once enough nodes are back")]
    QuorumLost { why: String },
    #[error("this node is stopping; the command still takes effect")]
    Stopping,
}

impl LocalDeployments {
    /// Loads a model, evicting others if necessary, and waits until it serves.
    pub async fn load(&self, id: ModelId) -> Result<(), ActionError> {
        let deployment = self.registered(id)?;
        if deployment.embedder().is_some() {
            return Ok(self.encoders().load(id).await?);
        }
        let residence = deployment.admitter.with(|state| state.admission.residence());
        if !matches!(residence, Residence::Loaded { .. }) || self.view().mesh().record(id).wish.is_some() {
            let view = self.view().clone();
            // Another node may just have unpinned a model, which lets this one fit.
            view.catch_up().await;
            if view.quorum_lost().is_some() {
                view.until_inventoried(id).await;
                view.review_local().await;
            }
            if let Some(why) = run_blocking(move || view.obstacle_to_loading(id)).await {
                return Err(ActionError::NotLoadable { why });
            }
            // In local mode, do not request the load of a model that only peers can serve. The wait below creates the
            // demand that makes them load it.
            let needs_peers = || self.view().fork(|fork| fork.can_load(id) && !fork.prospects.get(id).is_servable);
            let wished = if needs_peers() { Ok(()) } else { self.wish(id, Wish::Load).await };
            // The loss of the quorum may show only when the wish is not committed.
            if !needs_peers() {
                wished?;
            }
        }
        deployment.admitter.wait().await.map(drop).map_err(|error| ActionError::Service(error.into()))
    }

    /// Unpins and unloads a model once its requests have ended, and waits until its memory on this node is free.
    pub async fn unload(&self, id: ModelId) -> Result<(), ActionError> {
        let deployment = self.registered(id)?;
        if deployment.embedder().is_none() {
            self.unload_engines(id, &deployment).await?;
        } else {
            self.encoders().drain(id).await;
        }
        self.encoders().unload(id).await;
        Ok(())
    }

    async fn unload_engines(&self, id: ModelId, deployment: &LocalDeployment) -> Result<(), ActionError> {
        self.wish(id, Wish::Unload).await?;
        let load_in = |log: &MeshState| log.resident(id).map(|resident| resident.load);
        let is_pending = |log: &MeshState| matches!(log.record(id).wish, Some(Wish::Unload | Wish::Remove));
        let draining_load = {
            let log = self.view().mesh();
            if is_pending(&log) { load_in(&log) } else { None }
        };
        let load_after = self.until(|log| (!is_pending(log)).then(|| load_in(log))).await?;
        // The wish is no longer pending, yet the load that was draining is still resident.
        if draining_load.is_some() && load_after == draining_load {
            return Err(ActionError::UnloadCancelled);
        }
        let mut changes = deployment.admitter.changes();
        // The empty change brings the admitter up to date with the log.
        deployment.admitter.with(|_| ());
        // Wait until hosting has stopped, or a waiting request has already loaded the model again.
        let _ = changes.wait_for(|state| state.admission.hosted().is_none() || state.admission.is_hosting()).await;
        Ok(())
    }

    /// Removes a model once its requests have ended, and waits until the live members have deleted it. Returns the
    /// members that have not deleted it yet.
    pub async fn remove(&self, id: ModelId) -> Result<BTreeSet<NodeId>, ActionError> {
        self.request_removal(id).await?;
        self.until(|log| (log.record(id).wish != Some(Wish::Remove)).then_some(())).await?;
        let removed_at = Instant::now();
        self.until(|log| {
            let removed = log.removed.get(&id);
            let members = log.members.keys().copied();
            let awaited: BTreeSet<_> = members.filter(|node| removed.is_some_and(|it| it.awaits(*node))).collect();
            (awaited.is_subset(&self.view().down()) || removed_at.elapsed() > FREEING_MAX).then_some(awaited)
        })
        .await
    }

    /// The log removes an embedding model at once, so its requests are waited for first, in a task that outlives an
    /// interrupted command.
    async fn request_removal(&self, id: ModelId) -> Result<(), ActionError> {
        if !self.view().mesh().is_embedder(id) {
            return self.wish(id, Wish::Remove).await;
        }
        let node = self.clone();
        let requested = tokio::spawn(async move {
            let removal = async {
                node.encoders().drain(id).await;
                node.wish(id, Wish::Remove).await
            };
            node.0.node.lifecycle.stopping().run_until_cancelled(removal).await
        });
        requested.await.ok().flatten().ok_or(ActionError::RemovalInterrupted)?
    }

    fn registered(&self, id: ModelId) -> Result<LocalDeployment, ActionError> {
        self.get(id).ok_or(ActionError::Removed)
    }

    /// Records a wish, and returns once this node has applied it.
    async fn wish(&self, model: ModelId, wish: Wish) -> Result<(), ActionError> {
        let view = self.view();
        view.update_or_local(Update::Wish { model, wish }).await?;
        if !view.is_local() {
            view.update_for_person(Update::Sync).await.map_err(|error| ChangeError::of(error, view))?;
        }
        Ok(())
    }

    /// Waits until `found` returns a value for the log's state. Fails if the log cannot advance.
    async fn until<T>(&self, found: impl Fn(&MeshState) -> Option<T>) -> Result<T, ActionError> {
        let mut log = self.view().watch_mesh();
        loop {
            let now = log.borrow_and_update().clone();
            if let Some(found) = found(&now) {
                return Ok(found);
            }
            if let Some(why) = self.view().quorum_lost()
                && !self.view().fork(|fork| fork.is_alone)
            {
                return Err(ActionError::QuorumLost { why });
            }
            let is_closed = matches!(timeout(POLL, log.changed()).await, Ok(Err(_)));
            if is_closed || self.0.node.lifecycle.stopping().is_cancelled() {
                return Err(ActionError::Stopping);
            }
        }
    }
}
