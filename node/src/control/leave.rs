//! `coel leave` on the node: hands over its part of every model, then leaves the mesh.

use std::time::Duration;

use anyhow::{anyhow, bail};
use coel_store::internal::stranded_by_leaving;
use coel_store::{Command, NodeId};
use futures::future::join_all;
use tokio::time::timeout;
use tracing::warn;

use super::commands::{check_quorum, let_go, once_known, propose, unplaceable};
use super::error::NoLogYet;
use super::handles::{ModelHandles, NodeHandles};
use super::handover::{Handover, Takeover, has_same_weights};
use super::weights::{self, Talk};
use crate::catalog::imports::Imports;
use crate::catalog::inventory::checks::Checks;
use crate::catalog::progress::Phase;
use crate::mesh::{MeshView, ModelView, prompt_cache};

/// Time limit for other nodes to take over, which may mean downloading all of this node's weights.
const HANDOVER_DEADLINE: Duration = Duration::from_secs(600);
/// Time limit for draining running requests. Those that take longer are aborted with an error to their clients.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for an import that starts after the requests were drained.
const LATE_IMPORT_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);

/// Refuses a handover while the placement is frozen for a member on another release.
fn check_not_upgrading(view: &ModelView) -> anyhow::Result<()> {
    let state = view.snapshot();
    let is_assigned_weights = |&node: &NodeId| {
        let placement = state.placement();
        placement.is_some_and(|placement| {
            Handover { node, placement, deployment: state.deployment(placement.model) }.is_assigned()
        })
    };
    match view.other_releases().into_keys().find(is_assigned_weights) {
        Some(node) => Err(anyhow!(
            "weights cannot move while {} runs another release; finish the upgrade, or remove it with `coel kick`",
            state.labels().of(node)
        )),
        None => Ok(()),
    }
}

/// Refuses to leave while an offline member has missed a membership change and could reconnect only through this node.
fn check_nobody_stranded(view: &MeshView) -> anyhow::Result<()> {
    let stranded = stranded_by_leaving(view.log(), &view.membership_facts().up);
    if stranded.is_empty() {
        return Ok(());
    }
    Err(anyhow!(
        "{} missed a change of members while offline, and may be unable to reconnect once this node has left. Run \
         `coel up` there first, or remove them with `coel forget` and let them rejoin later",
        view.mesh().labels().list(stranded)
    ))
}

/// Waits until the other nodes have taken over the model.
async fn handed_over(view: &ModelView, mut takeover: Takeover) {
    let mut changes = view.changes();
    loop {
        let layers = view.meta().map(|meta| meta.spec().num_hidden_layers());
        if takeover.is_done(&view.mesh(), layers, &view.down()) {
            return;
        }
        if !changes.changed().await {
            // The node is stopping. The caller learns that when its next proposal fails.
            return;
        }
    }
}

/// Waits for the imports and pulls that this node takes part in. It may have the only copy of their weights, which can
/// be handed over only once the model is registered.
async fn until_imported(imports: &Imports, talk: &Talk) {
    let mut idle = std::pin::pin!(imports.until_idle());
    while timeout(PROGRESS_PERIOD, &mut idle).await.is_err() {
        if let Some(import) = imports.progress() {
            talk.progress(&Phase::new("waiting for a running import or pull"), import.done, import.total);
        }
    }
}

/// Copies to other nodes the weights and adapters that only this one has.
async fn hand_over_last_copies(
    node: &NodeHandles,
    models: &[ModelHandles],
    checks: &mut Checks,
    talk: &Talk,
) -> anyhow::Result<()> {
    for model in models {
        if let Ok(adapters) = model.loaded.adapters().registry() {
            adapters.hand_over().await?;
        }
        weights::hand_over(node, model, checks, talk).await?;
    }
    Ok(())
}

/// Refuses to leave unless the other nodes can take over this node's part of every model.
async fn check_can_be_spared(view: &MeshView, models: &[ModelHandles]) -> anyhow::Result<()> {
    let node = view.node();
    // A loaded model without memory shares is checked on its own, and the models with shares are checked together.
    for ModelHandles { view, .. } in models {
        check_not_upgrading(view)?;
        if view.resident().is_some_and(|resident| resident.shares.is_none()) {
            once_known(view, || view.plan_facts().can_spare(node)).await?;
        }
    }
    if models.iter().any(|model| model.view.resident().is_some_and(|resident| resident.shares.is_some())) {
        once_known(view, || view.model_inputs().can_spare(node).map_err(unplaceable)).await?;
    }
    Ok(())
}

/// Repeats the handover of last copies until no import runs and the mesh's weights have not changed during a round.
async fn hand_over_late_copies(handles: &NodeHandles, checks: &mut Checks, talk: &Talk) -> anyhow::Result<()> {
    let view = &handles.view;
    loop {
        let before = view.mesh();
        hand_over_last_copies(handles, &handles.models.all(), checks, talk).await?;
        let is_importing = handles.importer.imports.is_running();
        let now = view.mesh();
        if is_importing {
            // The API is closed by now, so this wait must be short.
            if timeout(LATE_IMPORT_TIMEOUT, handles.importer.imports.until_idle()).await.is_err() {
                bail!("an import or a pull has started on this node; run `coel leave` again");
            }
            view.catch_up().await;
        } else if has_same_weights(&before, &now) {
            return Ok(());
        }
    }
}

/// Hands over this node's weights, then leaves. If the others lack the capacity, it fails before changing anything.
pub(super) async fn leave(handles: &NodeHandles, talk: Talk) -> anyhow::Result<()> {
    let view = &handles.view;
    let log = handles.view.log();
    let node = view.node();
    if !view.is_member(&view.mesh()) {
        bail!(NoLogYet);
    }
    if view.mesh().members.keys().all(|member| *member == node) {
        let data = handles.importer.data.display();
        bail!(
            "this is the last node of the mesh. Stop it; `coel join INVITE` takes it to another mesh, with its weights. To end the mesh for \
             good, delete {data}/log"
        );
    }
    let _departure = handles.departure.lock().await;
    check_quorum(view)?;
    check_nobody_stranded(view)?;
    let models = handles.models.all();
    check_can_be_spared(view, &models).await?;
    // The others may need lower precisions to take over, and slicing can take longer than the handover's time limit.
    if handles.importer.limits.memory_bytes > 0 {
        for model in view.mesh().residency().into_keys() {
            if let Err(why) = view.until_sliced(model).await {
                warn!(why = why.to_string(), "leaving before the model is sliced");
            }
        }
    }
    let mut checks = Checks::default();
    hand_over_last_copies(handles, &models, &mut checks, &talk).await?;
    let mut handovers = Vec::new();
    for ModelHandles { view, .. } in &models {
        handovers.push(handed_over(view, Takeover::new(&view.mesh(), node, view.id())));
    }
    propose(view, Command::Leaving { node, leaving: true }).await?;
    if timeout(HANDOVER_DEADLINE, join_all(handovers)).await.is_err() {
        bail!("the other nodes did not take over this node's weights in time, so it stays. `coel status` shows why");
    }
    until_imported(&handles.importer.imports, &talk).await;
    // Drain before leaving: peers compute for this node's requests only while it is a member.
    handles.answers.close();
    if timeout(REQUEST_DRAIN_TIMEOUT, handles.answers.idle()).await.is_err() {
        warn!("leaving while requests are still running");
    }
    // Meanwhile a model may have been added, or a peer may have left or handed its own last copies to this node.
    view.catch_up().await;
    check_nobody_stranded(view).inspect_err(|_| handles.answers.open())?;
    hand_over_late_copies(handles, &mut checks, &talk).await.inspect_err(|_| handles.answers.open())?;
    handles.lifecycle.set_leaving(true);
    match let_go(view, &Command::Leave { node }).await {
        Err(why) if view.mesh().members.contains_key(&node) => {
            handles.lifecycle.set_leaving(false);
            handles.answers.open();
            return Err(why);
        }
        // An error also counts as success if the node is no longer a member: the removal was committed, and only its
        // reply was lost.
        _ => {}
    }
    prompt_cache::abandon(view.prompt_cache().clone()).await;
    // A voter that stops before it is replaced could cost the mesh its quorum. If this node is stopped anyway, the
    // voter handover resumes after a restart.
    log.vote_passed_on().await;
    Ok(())
}
