//! The steps that every run shares: importing a model, and waiting until the mesh serves it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use coel_api::service::ModelInfo;
use coel_node::control::ControlRequest;
use coel_node::import::Until;
use coel_node::monitor::status::StatusDocument;
use tokio::sync::Notify;

use super::mesh::Mesh;
use super::requests;
use super::settle::{Decision, Patience, Wanted, judge};
use crate::progress::Progress;

/// A step without progress for this long counts as stuck. Three busy nodes on two slow cores need a tenth of this time.
pub(crate) const STEP_LIMIT: Duration = Duration::from_secs(240);
/// Stall timeout of an import or a pull. It exceeds the Hub's rate limit window.
const PULL_LIMIT: Duration = Duration::from_secs(400);
pub(crate) const POLL: Duration = Duration::from_millis(250);

/// Imports the checkpoint in `dir` on the first node.
///
/// # Errors
/// The node refuses it, or makes no progress for [`PULL_LIMIT`].
pub async fn import(mesh: &Mesh, dir: PathBuf, name: &str, progress: &mut Progress) -> Result<()> {
    progress.step(format!("importing {name} into {}", mesh.nodes()[0].name()));
    register(mesh, requests::import(dir, Some(name), Until::Complete), progress).await
}

/// Sends an import or a pull to the first node. It times out only if progress stalls.
pub(crate) async fn register(mesh: &Mesh, request: ControlRequest, progress: &mut Progress) -> Result<()> {
    let moved = Notify::new();
    let mut last = (0, 0);
    let report = |what: &str, done, total| {
        progress.count(what, done, total);
        if last != (done, total) {
            last = (done, total);
            moved.notify_one();
        }
    };
    let registering = mesh.nodes()[0].follow::<ModelInfo>(request, report);
    let stalled = async { while tokio::time::timeout(PULL_LIMIT, moved.notified()).await.is_ok() {} };
    let model = tokio::select! {
        model = registering => model?,
        () = stalled => bail!("no progress for {} s\n{}", PULL_LIMIT.as_secs(), mesh.nodes()[0].tail()),
    };
    progress.done(&format!("{} is registered as {}", model.name, model.id.get(..12).unwrap_or(&model.id)));
    Ok(())
}

/// Waits until the mesh reaches the `wanted` state.
///
/// # Errors
/// A node exits, a fault persists, or there is no progress for [`STEP_LIMIT`].
pub async fn settle(mesh: &mut Mesh, wanted: Wanted, progress: &mut Progress) -> Result<Vec<StatusDocument>> {
    let mut patience = Patience::new(wanted);
    let mut last_message = String::new();
    let mut changed_at = Instant::now();
    loop {
        for index in 0..mesh.nodes().len() {
            mesh.node(index).check_alive()?;
        }
        let asked = Instant::now();
        let statuses: Vec<StatusDocument> = mesh.statuses().await.into_iter().flatten().collect();
        // A status lists every expert, so polling must not take the CPU from the load.
        let pause = (20 * asked.elapsed()).clamp(POLL, 4 * POLL);
        match patience.round(judge(&statuses, wanted)) {
            Decision::Go => return Ok(statuses),
            Decision::GiveUp(fault) => bail!("the mesh cannot serve: {fault}"),
            Decision::Wait(how_far) => {
                progress.detail(&how_far);
                if last_message != how_far {
                    last_message = how_far;
                    changed_at = Instant::now();
                }
            }
        }
        if changed_at.elapsed() > STEP_LIMIT {
            let diagnostics = mesh.last_words().await;
            bail!("no progress for {} s: {last_message}\n{diagnostics}", STEP_LIMIT.as_secs());
        }
        tokio::time::sleep(pause).await;
    }
}
