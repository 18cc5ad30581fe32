//! Handles the requests for the mesh settings that are stored in the log.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use coel_store::{Bounds, MeshState, Preference, REPLICAS_DEFAULT, Update};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::error::NoLogYet;
use crate::mesh::{MeshView, ModelView};
use crate::monitor::status::record_of;
use crate::util::ids;

/// Time to wait for a change to appear in the local log state. It may never appear if another change overwrote it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The reply to a request that reads or changes a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsReply {
    /// The target number of replicas per expert.
    pub replicas: usize,
    /// Members that can host experts, up or down: those that are neither leaving nor known to only store weights.
    pub nodes: usize,
    /// Whether the precision assignment is frozen.
    pub frozen: bool,
    /// The model's minimum context length in tokens, or 0 if none is set.
    pub context_floor: u32,
    /// Whether demand may raise the number of replicas.
    pub(crate) is_replication_auto: bool,
}

pub(super) fn read(view: &MeshView, model: Option<&ModelView>) -> anyhow::Result<SettingsReply> {
    if !view.is_member(&view.mesh()) {
        bail!(NoLogYet);
    }
    Ok(current(view, model))
}

/// Fixes the number of replicas, or with `None` lets it follow demand.
pub(super) async fn set_replicas(
    view: &MeshView,
    model: Option<&ModelView>,
    count: Option<u8>,
) -> anyhow::Result<SettingsReply> {
    let before = current(view, model);
    let update = count.map_or(Update::AutoReplicas, Update::Replicas);
    commit(view, update, |now| now.settings.replicas == count).await?;
    let replicas = count.unwrap_or(REPLICAS_DEFAULT).into();
    Ok(SettingsReply { replicas, is_replication_auto: count.is_none(), ..before })
}

pub(super) async fn set_frozen(
    view: &MeshView,
    model: Option<&ModelView>,
    frozen: bool,
) -> anyhow::Result<SettingsReply> {
    let before = current(view, model);
    model.map_or(Ok(()), check_has_experts)?;
    let id = model.map(ModelView::id);
    let update = id.map_or(Update::Freeze(frozen), |model| Update::FreezeModel { model, frozen });
    commit(view, update, |now| record_of(now, id).precision.frozen.is_some() == frozen).await?;
    Ok(SettingsReply { frozen, ..before })
}

pub(super) async fn set_context(view: &ModelView, tokens: u32) -> anyhow::Result<SettingsReply> {
    let before = current(view, Some(view));
    let model = view.id();
    let meta = view.model_meta(model).context("this node does not know the model yet; try again in a moment")?;
    let limit = meta.spec().max_position_embeddings();
    if tokens as usize > limit {
        bail!("the model supports a context of at most {limit} tokens, not {tokens}");
    }
    commit(view, Update::Context { model, tokens }, |now| now.deployment(model).context_floor == tokens).await?;
    Ok(SettingsReply { context_floor: tokens, ..before })
}

fn current(view: &MeshView, model: Option<&ModelView>) -> SettingsReply {
    let state = view.mesh();
    let peers = view.peers();
    let id = model.map(ModelView::id);
    let record = record_of(&state, id);
    let hosts = state.members.iter().filter(|(node, member)| {
        let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
        let stores_only = view.offer_for(id, **node, peer).is_some_and(|offer| offer.store_only);
        !member.leaving && !stores_only
    });
    SettingsReply {
        replicas: state.settings.replicas(),
        nodes: hosts.count(),
        frozen: record.precision.frozen.is_some(),
        context_floor: record.deployment.context_floor,
        is_replication_auto: state.settings.replicas.is_none(),
    }
}

/// Commits the update and waits until this node has applied it, so that the user's next command sees it.
async fn commit(view: &MeshView, update: Update, is_applied: impl Fn(&MeshState) -> bool) -> anyhow::Result<()> {
    view.gossip().confirmed().await?;
    view.update_for_person(update).await.map_err(|error| anyhow!(error.describe(view)))?;
    let mut state = view.watch_mesh();
    // The update is committed whether or not this wait succeeds.
    let _ = timeout(APPLY_TIMEOUT, state.wait_for(|now| is_applied(now))).await;
    Ok(())
}

/// Refuses a precision setting for a dense model.
pub(super) fn check_has_experts(view: &ModelView) -> anyhow::Result<()> {
    if view.meta().is_some_and(|meta| meta.sizes.is_dense()) {
        bail!(
            "this setting is for experts, and the model is dense: each node sets the precision of its layers with \
             `coel up --precision`"
        );
    }
    Ok(())
}

/// Refuses a change of the precision settings while the assignment is frozen, because it could not take effect.
pub(super) fn check_not_frozen(view: &ModelView, bounds: Bounds, preference: Preference) -> anyhow::Result<()> {
    let state = view.snapshot();
    if state.precision().frozen.is_some()
        && (state.precision().bounds, state.precision().preference) != (bounds, preference)
    {
        bail!("the precision assignment is frozen; run `coel model precision --unfreeze` first");
    }
    Ok(())
}
