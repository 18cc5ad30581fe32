//! Items that are public only for the workspace's tests. They are unsupported, and may change in any release.

use anyhow::Result;

use crate::checkpoint::budget::Budget;
use crate::cluster::mesh::Mesh;
use crate::cluster::stages;
use crate::main_job::job::Job;
use crate::system::process::Launcher;

/// Makes nodes use their own defaults for `--split` and `--shed`, instead of the testnet's.
pub fn with_node_defaults(launcher: Launcher) -> Launcher {
    launcher.with_node_defaults()
}

/// Waits until the nodes of `job` serve with the best precision and replica count that their budgets allow, in
/// whichever split the planner chooses.
///
/// # Errors
/// A node exits, a problem persists, or there is no progress for several minutes.
pub async fn wait_for_any_split(mesh: &mut Mesh, job: &Job, budget: &Budget) -> Result<()> {
    stages::wait_for(mesh, job.auto_goal(budget)).await.map(drop)
}
