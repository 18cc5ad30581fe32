//! Items that are public only for the workspace's tests. They are unsupported, and may change in any release.

use anyhow::Result;

use crate::checkpoint::budget::Budget;
use crate::cluster::mesh::Mesh;
use crate::cluster::stages;
use crate::main_job::job::Job;
use crate::main_job::proof::LocalEngine;
use crate::progress::Progress;

/// Waits until the nodes of `job` serve with the best precision and replica count that their budgets allow, in
/// whichever split the planner chooses.
///
/// # Errors
/// A node exits, a problem persists, or there is no progress for several minutes.
pub async fn wait_for_any_split(mesh: &mut Mesh, job: &Job, budget: &Budget) -> Result<()> {
    stages::wait_for(mesh, job.auto_goal(budget)).await.map(drop)
}

/// Runs the main job's check of the reply, and returns the report's `reference` field. `disturb` runs between the load
/// of the local engine and the request.
///
/// # Errors
/// A request fails, or the weights cannot be read.
pub async fn prove_reply(
    mesh: &mut Mesh,
    job: &Job,
    budget: &Budget,
    disturb: impl AsyncFnOnce(&mut Mesh),
) -> Result<serde_json::Value> {
    let local = LocalEngine::load(mesh, job, budget.kv_tokens).await?;
    disturb(mesh).await;
    let reply = job.ask_scored(mesh, |_| ()).await?;
    Ok(local.prove(mesh, job, &reply, &mut Progress::new()).await?.json())
}
