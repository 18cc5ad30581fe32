//! Handles the requests for the mesh settings that are stored in the log.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use coel_store::internal::MeshState;
use coel_store::{Bounds, Preference, Update};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::error::NoLogYet;
pub use crate::compat::requests::SettingsRequest;
use crate::mesh::MeshView;

/// Time to wait for a change to appear in the local log state. It may never appear if another change overwrote it.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The hint given when a precision setting is applied to a dense model.
pub(super) const DENSE_PRECISION: &str = "each node sets the precision of its layers with `coel up --precision`";

/// The reply to a request that reads or changes a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MeshSettings {
    /// The target number of replicas per expert.
    pub replicas: usize,
    /// Members that can host experts, up or down: those that are neither leaving nor known to only store weights.
    pub nodes: usize,
    /// Whether the precision assignment is frozen.
    pub frozen: bool,
    /// The model's minimum context length in tokens, or 0 if none is set.
    #[serde(default)]
    pub context_floor: u32,
}

pub(super) fn read(view: &MeshView) -> anyhow::Result<MeshSettings> {
    if !view.is_member(&view.mesh()) {
        bail!(NoLogYet);
    }
    Ok(current(view))
}

pub(super) async fn set_replicas(view: &MeshView, count: u8) -> anyhow::Result<MeshSettings> {
    let before = current(view);
    commit(view, Update::Replicas(count), |now| now.settings.replicas == Some(count)).await?;
    Ok(MeshSettings { replicas: count.into(), ..before })
}

pub(super) async fn set_frozen(view: &MeshView, frozen: bool) -> anyhow::Result<MeshSettings> {
    let before = current(view);
    check_has_experts(view, DENSE_PRECISION)?;
    commit(view, Update::Freeze(frozen), |now| now.precision().frozen.is_some() == frozen).await?;
    Ok(MeshSettings { frozen, ..before })
}

pub(super) async fn set_context(view: &MeshView, tokens: u32) -> anyhow::Result<MeshSettings> {
    let before = current(view);
    let model = view.mesh().default.context("no model is registered; import or pull one first")?;
    let meta = view.model_meta(model).context("this node does not know the model yet; try again in a moment")?;
    let limit = meta.spec().max_position_embeddings();
    if tokens as usize > limit {
        bail!("the model supports a context of at most {limit} tokens, not {tokens}");
    }
    commit(view, Update::Context { model, tokens }, |now| now.deployment(model).context_floor == tokens).await?;
    Ok(MeshSettings { context_floor: tokens, ..before })
}

fn current(view: &MeshView) -> MeshSettings {
    let facts = view.served().plan_facts();
    let state = view.mesh();
    let stores_only =
        |node| facts.members.get(node).and_then(|member| member.offer.as_ref()).is_some_and(|offer| offer.store_only);
    let hosts = facts.state.members.iter().filter(|(node, member)| !member.leaving && !stores_only(*node));
    MeshSettings {
        replicas: state.settings.replicas(),
        nodes: hosts.count(),
        frozen: state.precision().frozen.is_some(),
        context_floor: state.default_record().deployment.context_floor,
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

/// Refuses an expert setting for a dense model, with `instead` as a hint.
pub(super) fn check_has_experts(view: &MeshView, instead: &str) -> anyhow::Result<()> {
    if view.served().plan_facts().model.is_some_and(|model| model.sizes.is_dense()) {
        bail!("this setting is for experts, and the model is dense: {instead}");
    }
    Ok(())
}

/// Refuses a change of the precision settings while the assignment is frozen, because it could not take effect.
pub(super) fn check_not_frozen(view: &MeshView, bounds: Bounds, preference: Preference) -> anyhow::Result<()> {
    let state = view.mesh();
    if view.mesh().precision().frozen.is_some()
        && (state.precision().bounds, state.precision().preference) != (bounds, preference)
    {
        bail!("the precision assignment is frozen; run `coel model precision --unfreeze` first");
    }
    Ok(())
}
