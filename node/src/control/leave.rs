//! `coel leave` on the node: hands over its part of every model, then leaves the mesh.

pub mod order;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use coel_store::{Command, MeshState, NodeId, stranded_by_leaving};
use futures::future::{BoxFuture, join_all};
use tokio::time::timeout;
use tracing::warn;

use self::order::{LeaveSteps, leave_in_order};
use super::commands::{check_quorum, let_go, once_known, propose, unplaceable};
use super::error::NoLogYet;
use super::handles::{ModelHandles, NodeHandles};
use super::handover::{Handover, Takeover};
use super::paging_notice::paging_notice;
use crate::catalog::imports::Imports;
use crate::catalog::inventory::checks::Checks;
use crate::catalog::progress::Phase;
use crate::mesh::{MeshView, ModelView, prompt_cache};
use crate::weights::{self, Talk};

/// Time limit for other nodes to take over, which may mean downloading all of this node's weights.
const HANDOVER_DEADLINE: Duration = Duration::from_secs(600);
/// Time limit for draining running requests. Those that take longer are aborted with an error to their clients.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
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

/// Waits for the imports and pulls that this node takes part in, and reports their progress.
async fn follow_imports(imports: &Imports, talk: &Talk) {
    let mut idle = std::pin::pin!(imports.until_idle());
    while timeout(PROGRESS_PERIOD, &mut idle).await.is_err() {
        if let Some(import) = imports.progress() {
            talk.progress(&Phase::new("waiting for a running import or pull"), import.done, import.total);
        }
    }
}

/// Refuses to leave unless the other nodes can take over this node's part of every model.
async fn check_capacity(view: &MeshView, models: &[ModelHandles]) -> anyhow::Result<()> {
    let node = view.node();
    // A loaded model without memory shares is checked on its own, and the models with shares are checked together.
    for ModelHandles { view, .. } in models {
        check_not_upgrading(view)?;
        if view.resident().is_some_and(|resident| resident.shares.is_none()) {
            once_known(view, view.changes(), || view.plan_facts().can_spare(node)).await.map_err(with_unload)?;
        }
    }
    if models.iter().any(|model| model.view.resident().is_some_and(|resident| resident.shares.is_some())) {
        let can_spare = || view.model_inputs().can_spare(node).map_err(unplaceable);
        once_known(view, view.changes(), can_spare).await.map_err(with_unload)?;
    }
    Ok(())
}

fn with_unload(why: impl Display) -> anyhow::Error {
    anyhow!("{why}\nAn unloaded model needs no memory: `coel model unload MODEL` lets this node leave")
}

/// The steps of leaving on a real node.
struct Leaving<'a> {
    handles: &'a NodeHandles,
    talk: Talk,
}

impl LeaveSteps for Leaving<'_> {
    type Error = anyhow::Error;

    fn state(&self) -> Arc<MeshState> {
        self.handles.view.mesh()
    }

    fn is_importing(&self) -> bool {
        self.handles.importer.imports.is_running()
    }

    fn check_nobody_stranded(&self) -> anyhow::Result<()> {
        let view = &self.handles.view;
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

    fn check_can_be_spared(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let NodeHandles { view, importer, .. } = self.handles;
            check_capacity(view, &self.handles.models()).await?;
            // The others may need lower precisions to take over, and slicing can take longer than the handover may.
            if importer.limits.memory_bytes > 0 {
                for model in view.mesh().residency().into_keys() {
                    if let Err(why) = view.until_sliced(model).await {
                        warn!(why = why.to_string(), "leaving before the model is sliced");
                    }
                }
            }
            Ok(())
        })
    }

    fn hand_over_last_copies<'a>(&'a self, checks: &'a mut Checks) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            for model in &self.handles.models() {
                if let Ok(adapters) = model.loaded.adapters().registry() {
                    adapters.hand_over().await?;
                }
                weights::hand_over(&self.handles.weight_tools(), &model.deployment, checks, &self.talk).await?;
            }
            Ok(())
        })
    }

    fn hand_over_placement(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let node = self.handles.view.node();
            let models = self.handles.models();
            let mut handovers = Vec::new();
            for ModelHandles { view, .. } in &models {
                handovers.push(handed_over(view, Takeover::new(&view.mesh(), node, view.id())));
            }
            propose(&self.handles.view, Command::Leaving { node, leaving: true }).await?;
            if timeout(HANDOVER_DEADLINE, join_all(handovers)).await.is_err() {
                bail!(
                    "the other nodes did not take over this node's weights in time, so it stays. `coel status` shows why"
                );
            }
            for ModelHandles { view, .. } in models.iter().filter(|model| model.view.resident().is_some()) {
                if let Some(notice) = paging_notice(view) {
                    self.talk.tell(notice).await;
                }
            }
            Ok(())
        })
    }

    fn until_imported(&self, limit: Option<Duration>) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let imports = &self.handles.importer.imports;
            let Some(limit) = limit else {
                follow_imports(imports, &self.talk).await;
                return Ok(());
            };
            if timeout(limit, imports.until_idle()).await.is_err() {
                bail!("an import or a pull has started on this node; run `coel leave` again");
            }
            self.handles.view.catch_up().await;
            Ok(())
        })
    }

    fn drain_requests(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let NodeHandles { view, answers, .. } = self.handles;
            answers.close();
            // Replies that ran through this node's layers continue from its KV pages, which only a member can send.
            let models = self.handles.models();
            let drained = async {
                answers.idle().await;
                join_all(models.iter().map(|model| model.deployment.stages.until_files_copied())).await;
            };
            if timeout(REQUEST_DRAIN_TIMEOUT, drained).await.is_err() {
                warn!("leaving while requests are still running");
            }
            view.catch_up().await;
        })
    }

    fn resume_requests(&self) {
        self.handles.answers.open();
    }

    fn remove_member(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let NodeHandles { view, lifecycle, .. } = self.handles;
            let node = view.node();
            lifecycle.set_leaving(true);
            match let_go(view, &Command::Leave { node }).await {
                Err(why) if view.mesh().members.contains_key(&node) => {
                    lifecycle.set_leaving(false);
                    Err(why)
                }
                // An error also counts as success if the node is no longer a member: the removal was committed, and
                // only its reply was lost.
                _ => Ok(()),
            }
        })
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
    leave_in_order(&Leaving { handles, talk }).await?;
    prompt_cache::abandon(view.prompt_cache().clone()).await;
    // A voter that stops before it is replaced could cost the mesh its quorum. If this node is stopped anyway, the
    // voter handover resumes after a restart.
    log.vote_passed_on().await;
    Ok(())
}
