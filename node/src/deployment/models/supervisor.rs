//! Runs each deployment's tasks for as long as its model is registered, and performs each [`Duty`] that admission
//! control requests: starting hosting, stopping it, and reporting a drain.

use std::convert::Infallible;
use std::time::Duration;

use coel_placement::Duty;
use coel_store::{ModelId, Update};
use coel_transfer::uploads::Uploads;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::LocalDeployments;
use crate::deployment::LocalDeployment;
use crate::util::beat;

/// The delay before repeating a report that failed, or that the log does not show yet.
const RETRY: Duration = Duration::from_millis(500);
/// The shortest time between two checks of readiness: while loading, and once ready.
const CHECK_LOADING: Duration = Duration::from_millis(10);
const CHECK_READY: Duration = Duration::from_millis(500);
/// The longest time between two checks while loading.
const CHECK_MAX: Duration = Duration::from_secs(1);

/// The unexpected end of one of a deployment's tasks.
#[derive(Debug, thiserror::Error)]
enum TaskError {
    #[error("the task '{name}' ended")]
    Returned { name: &'static str },
    /// It has panicked, or was cancelled.
    #[error(transparent)]
    Aborted(#[from] JoinError),
}

impl TaskError {
    /// `ended` has the name of a task that has returned.
    fn of(ended: Result<&'static str, JoinError>) -> Self {
        ended.map_or_else(Self::Aborted, |name| Self::Returned { name })
    }
}

/// The task that runs all deployments.
pub(crate) struct Supervisor {
    deployments: LocalDeployments,
    unsupervised: mpsc::UnboundedReceiver<LocalDeployment>,
}

impl Supervisor {
    pub(super) fn new(deployments: LocalDeployments, unsupervised: mpsc::UnboundedReceiver<LocalDeployment>) -> Self {
        Self { deployments, unsupervised }
    }

    /// Runs until the node stops. If a deployment's task fails, the node fails too.
    pub async fn run(self, uploads: Uploads) {
        let Self { deployments, mut unsupervised } = self;
        let mut log = deployments.view().watch_mesh();
        let mut running = JoinSet::new();
        loop {
            log.mark_unchanged();
            deployments.follow_log();
            tokio::select! {
                changed = log.changed() => if changed.is_err() { return },
                Some(deployment) = unsupervised.recv() => {
                    running.spawn(supervise(deployments.clone(), deployment, uploads.clone()));
                }
                Some(ended) = running.join_next() => {
                    if let Err(error) = ended.unwrap_or_else(|error| Err(TaskError::Aborted(error))) {
                        return deployments.0.node.lifecycle.fail(error.to_string());
                    }
                }
            }
        }
    }
}

/// Runs one deployment until its model has been removed and its memory is free.
async fn supervise(
    deployments: LocalDeployments,
    deployment: LocalDeployment,
    uploads: Uploads,
) -> Result<(), TaskError> {
    let model = deployment.model;
    let is_this = |other: &LocalDeployment| other.admitter.is_same(&deployment.admitter);
    // If the model was removed and registered again, wait for its earlier deployments to end, because they use the same
    // offer and files as this one.
    let has_no_predecessor =
        |retired: &Vec<LocalDeployment>| retired.iter().find(|it| it.model == model).is_none_or(is_this);
    let _ = deployments.0.retired.subscribe().wait_for(has_no_predecessor).await;

    let mut tasks = JoinSet::new();
    if deployment.embedder().is_none() {
        deployment.start_tasks(uploads, |name, task| {
            tasks.spawn(async move {
                task.await;
                name
            });
        });
    }
    tokio::select! {
        hosted = host(&deployment) => hosted?,
        never = report_drains(&deployment, model) => match never {},
        never = follow_readiness(&deployment) => match never {},
        Some(ended) = tasks.join_next() => return Err(TaskError::of(ended)),
    }
    tasks.shutdown().await;
    deployments.0.retired.send_modify(|retired| retired.retain(|other| !is_this(other)));
    Ok(())
}

/// Starts and stops hosting, until the deployment is retired. A store-only node stores a model whether or not it is
/// loaded.
async fn host(deployment: &LocalDeployment) -> Result<(), TaskError> {
    let admitter = &deployment.admitter;
    let mut changes = admitter.changes();
    let mut log = deployment.view.watch_model();
    // Holds the hosting task while that runs, and is empty otherwise.
    let mut task = JoinSet::new();
    let mut stop = CancellationToken::new();
    let is_store_only = admitter.is_store_only() && deployment.embedder().is_none();
    loop {
        changes.mark_unchanged();
        log.mark_unchanged();
        // Deciding and recording the decision under one lock keeps a request from starting in between.
        let (duty, is_wanted, is_retired) = admitter.with(|state| {
            let duty = state.admission.duty();
            match duty {
                Some(Duty::Start { load }) => state.admission.hosting_started(load),
                Some(Duty::Stop) => state.admission.hosting_stopping(),
                _ => {}
            }
            let is_hosting = state.admission.hosted().is_some() && duty != Some(Duty::Stop);
            let is_wanted = if is_store_only { !state.is_retired } else { is_hosting };
            (duty, is_wanted, state.is_retired)
        });
        if is_wanted && task.is_empty() {
            stop = CancellationToken::new();
            task.spawn(deployment.host_until(stop.clone()));
        } else if !is_wanted && !task.is_empty() {
            stop.cancel();
            task.join_next().await.transpose()?;
            info!(model = deployment.name(), "unloaded");
        }
        if duty == Some(Duty::Stop) {
            admitter.with(|state| state.admission.hosting_stopped());
            continue;
        }
        if is_retired && task.is_empty() {
            return Ok(());
        }
        tokio::select! {
            _ = changes.changed() => {}
            Ok(()) = log.changed() => {}
            Some(ended) = task.join_next() => return Err(TaskError::of(ended.map(|()| "hosting"))),
        }
    }
}

async fn report_drains(deployment: &LocalDeployment, model: ModelId) -> Infallible {
    let mut changes = deployment.admitter.changes();
    let node = deployment.view.node();
    loop {
        changes.mark_unchanged();
        let duty = deployment.admitter.with(|state| state.admission.duty());
        let Some(Duty::ReportDrained { drain }) = duty else {
            let _ = changes.changed().await;
            continue;
        };
        if let Err(error) = deployment.view.update(Update::Drained { model, node, drain }).await {
            debug!(%error, "cannot report that the model is drained; trying again");
        }
        tokio::select! {
            _ = async { changes.wait_for(|state| state.admission.duty() != duty).await.map(drop) } => {}
            () = sleep(RETRY) => {}
        }
    }
}

/// Wakes the waiting requests, and tells the planner, as soon as the model is ready.
async fn follow_readiness(deployment: &LocalDeployment) -> Infallible {
    let LocalDeployment { admitter, view, loaded, .. } = deployment;
    let mut state = admitter.changes();
    let mut mesh = view.changes();
    let mut engines = loaded.model_changes();
    let mut experts = loaded.batches();
    let mut progress = loaded.progress_changes();
    loop {
        // This cannot fail, because the admitter holds the sender.
        let _ = state.wait_for(|state| state.admission.is_hosting()).await;
        let is_ready = admitter.check_ready();
        mesh.end_reaction();
        let check_is_due = async {
            if is_ready {
                beat::sleep(CHECK_READY).await
            } else {
                sleep(CHECK_LOADING).await
            }
            tokio::select! {
                true = mesh.changed_ignoring_measurements() => {}
                _ = progress.changed() => {}
                _ = engines.changed() => {}
                _ = experts.changed() => {}
                () = beat::sleep(CHECK_MAX), if !is_ready => {}
            }
        };
        tokio::select! {
            () = check_is_due => {}
            _ = async { state.wait_for(|state| state.is_ready() != is_ready).await.map(drop) } => {}
        }
    }
}
