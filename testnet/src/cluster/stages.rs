//! Starts a mesh that may split its model by layers, and waits until it is stable or idle.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use coel_node::cli::console::note;
use coel_node::monitor::status::StatusDocument;
use coel_store::Precision;

use super::client::Client;
use super::layout::Layout;
use super::mesh::Mesh;
use super::node::{Node, NodeSpec, Start};
use super::steps::{STEP_LIMIT, import};
use crate::checkpoint::shares::Shares;
use crate::progress::Progress;

/// The name under which [`assemble`] registers the model.
pub const MODEL: &str = "model";
const POLL: Duration = Duration::from_millis(100);
/// A problem that a node reports for this long is treated as permanent.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(20);
/// If a new mesh lacks a replica for this long, its idle nodes are restarted to measure their speed again.
const REMEASURE_AFTER: Duration = Duration::from_secs(8);
/// Timeout for freeing KV pages and sessions. It is longer than a stage session's lease.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(45);

/// The target state of a mesh, in addition to serving with all weights loaded.
#[derive(Debug, Clone, Copy, Default)]
pub struct Goal {
    /// Minimum number of stages.
    pub stages: usize,
    /// Whether a route must survive the loss of any one node.
    pub is_replicated: bool,
    /// Time that the placement must stay unchanged.
    pub stable_for: Duration,
    /// Whether all weights must be at the checkpoint's precision.
    pub(crate) is_exact: bool,
    /// Minimum replicas of each expert, if there are no stages.
    pub(crate) replicas: usize,
    /// Minimum number of voters.
    pub(crate) voters: usize,
}

impl Goal {
    /// Any split, stable for long enough that the planner has seen every node.
    pub const SERVING: Self = Self {
        stages: 0,
        is_replicated: false,
        stable_for: Duration::from_secs(2),
        is_exact: false,
        replicas: 0,
        voters: 0,
    };
    /// A split by layers.
    pub const STAGED: Self = Self { stages: 2, ..Self::SERVING };
    /// A split by layers that survives the loss of any node.
    pub const REPLICATED: Self = Self { is_replicated: true, ..Self::STAGED };

    /// The same goal, without waiting for stability.
    #[must_use]
    pub const fn at_once(self) -> Self {
        Self { stable_for: Duration::ZERO, ..self }
    }

    /// The first unmet condition in any node's view.
    fn missing(&self, views: &[(StatusDocument, Layout)]) -> Option<String> {
        views.iter().find_map(|(status, layout)| {
            let missing = self.missing_in_view(status, layout, views)?;
            Some(format!("{}: {missing}", status.name))
        })
    }

    /// The first unmet condition in one node's view, which is among `views`.
    fn missing_in_view(
        &self,
        status: &StatusDocument,
        layout: &Layout,
        views: &[(StatusDocument, Layout)],
    ) -> Option<String> {
        let is_up = |name: &String| {
            status.nodes.iter().any(|node| node.name == *name && ["self", "up"].contains(&node.liveness.as_str()))
        };
        if let Some((other, _)) = views.iter().find(|(other, _)| !is_up(&other.name)) {
            return Some(format!("{} is not up", other.name));
        }
        if !status.readiness.ready {
            return Some(status.readiness.to_string());
        }
        let has_stage = layout.stages_of(&status.name).next().is_some();
        let has_trunk = status.own.ledger.is_some_and(|ledger| ledger.trunk_bytes > 0);
        if layout.is_changing || (has_stage && !has_trunk) {
            return Some("stages are loading".into());
        }
        let replicas = || status.placement.values().flatten();
        let assigned = replicas().filter(|replica| replica.node == status.node_id).count();
        if assigned > status.own.experts || replicas().any(|replica| !replica.ready) {
            return Some(format!("experts are loading, {} are loaded here", status.own.experts));
        }
        if layout.stages.len() < self.stages {
            return Some(format!("there are {} stages instead of {}", layout.stages.len(), self.stages));
        }
        let survives_any_loss = layout.stages.iter().all(|stage| layout.survives(&stage.node));
        if self.is_replicated && !survives_any_loss {
            return Some(format!("not every stage has a replica: {:?}", layout.stages));
        }
        let trunk_precisions = status.nodes.iter().filter_map(|node| node.trunk);
        let mut precisions = replicas().map(|replica| replica.precision).chain(trunk_precisions);
        if self.is_exact && precisions.any(|precision| precision != Precision::Exact) {
            return Some("weights are quantized, although the budgets hold them exactly".into());
        }
        if layout.stages.is_empty() && status.replicas_min < self.replicas {
            return Some(format!("there are {} replicas instead of {}", status.replicas_min, self.replicas));
        }
        if status.nodes.iter().filter(|node| node.voter).count() < self.voters {
            return Some(format!("there are fewer than {} voters", self.voters));
        }
        let (first_status, first_layout) = &views[0];
        if status.epoch != first_status.epoch || layout.stages != first_layout.stages {
            return Some("the log is replicating".into());
        }
        None
    }
}

/// A CPU node with this much memory that holds weights only at the precision of `shares`.
pub fn spec(name: &str, memory_bytes: u64, shares: &Shares) -> NodeSpec {
    let precision = shares.precision.to_string();
    let flags = ["--precision", &precision, "--trunk", &precision, "--priority", "normal"].map(Into::into).into();
    NodeSpec { name: name.into(), memory_bytes, kv_tokens: shares.kv_tokens, flags, ..NodeSpec::default() }
}

/// Starts the nodes that were added to `mesh`, imports `model` on the first, and waits for `goal`.
///
/// # Errors
/// A step fails. The error includes the nodes' diagnostics.
pub async fn assemble(mesh: &mut Mesh, model: &Path, goal: Goal, progress: &mut Progress) -> Result<Vec<Layout>> {
    mesh.node(0).start(&Start::New).await?;
    if mesh.nodes().len() > 1 {
        mesh.admit_from(1).await?;
    }
    import(mesh, std::path::absolute(model)?, MODEL, progress).await?;
    wait_for_new(mesh, goal).await
}

/// A node's status, and the deployment as it sees it.
///
/// # Errors
/// The node does not respond.
pub async fn view(node: &Node) -> Result<(StatusDocument, Layout)> {
    let status = node.status().await?;
    let layout = Layout::of(&status.deployment);
    Ok((status, layout))
}

/// Waits until all nodes have reached `goal`, and returns each one's view.
///
/// # Errors
/// A node exits, a problem persists, or there is no progress for several minutes.
pub async fn wait_for(mesh: &mut Mesh, goal: Goal) -> Result<Vec<Layout>> {
    wait(mesh, goal, false).await
}

/// Like [`wait_for`], for nodes that have just joined: restarts idle nodes while a replica is missing. Do not use it
/// after a fault, where the restarts would hide a planner that fails to restore replicas.
pub(crate) async fn wait_for_new(mesh: &mut Mesh, goal: Goal) -> Result<Vec<Layout>> {
    wait(mesh, goal, goal.is_replicated).await
}

async fn wait(mesh: &mut Mesh, goal: Goal, restarts_idle_nodes: bool) -> Result<Vec<Layout>> {
    let mut last_state = None;
    let mut changed_at = Instant::now();
    // The last time at which the goal was met or no node reported a problem.
    let mut healthy_at = Instant::now();
    let mut remeasured_at = Instant::now();
    loop {
        let mut views = Vec::new();
        for index in 0..mesh.nodes().len() {
            mesh.node(index).check_alive()?;
            views.push(view(&mesh.nodes()[index]).await?);
        }
        let missing = goal.missing(&views);
        let (first_status, first_layout) = &views[0];
        // Any change of these counts as progress, and restarts the wait for stability.
        let state = Some((missing.clone(), first_status.epoch, first_layout.stages.clone()));
        if state != last_state {
            last_state = state;
            changed_at = Instant::now();
        }
        let Some(missing) = missing else {
            if changed_at.elapsed() >= goal.stable_for {
                return Ok(views.into_iter().map(|(_, layout)| layout).collect());
            }
            healthy_at = Instant::now();
            tokio::time::sleep(POLL).await;
            continue;
        };
        let problem = views.iter().find_map(|(status, _)| {
            let problem = status.readiness.problem.as_ref().or(status.planner.as_ref())?;
            Some(format!("{}: {problem}", status.name))
        });
        match problem {
            Some(problem) if healthy_at.elapsed() > PROBLEM_TIMEOUT => bail!("the mesh cannot serve: {problem}"),
            Some(_) => {}
            None => healthy_at = Instant::now(),
        }
        let is_stalled = !first_layout.is_changing && changed_at.max(remeasured_at).elapsed() > REMEASURE_AFTER;
        if restarts_idle_nodes && is_stalled {
            restart_idle_nodes(mesh, first_layout).await?;
            remeasured_at = Instant::now();
        }
        if changed_at.elapsed() > STEP_LIMIT {
            bail!("no progress for {} s: {missing}\n{}", STEP_LIMIT.as_secs(), mesh.last_words().await);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Restarts the nodes that have memory for a stage but run none. Nodes share a machine, so one may have measured its
/// speed while starved of CPU, and the planner skips slow nodes.
async fn restart_idle_nodes(mesh: &mut Mesh, layout: &Layout) -> Result<()> {
    let has_stage = |node: &Node| layout.stages_of(node.name()).next().is_some();
    let staged = mesh.nodes().iter().filter(|node| has_stage(node));
    let Some(enough_bytes) = staged.map(|node| node.spec().memory_bytes).min() else { return Ok(()) };
    for index in 0..mesh.nodes().len() {
        let node = mesh.node(index);
        if !has_stage(node) && node.spec().memory_bytes >= enough_bytes {
            note(format_args!("a replica is missing; restarting idle {} to measure its speed again", node.name()));
            node.stop().await;
            node.start(&Start::Again).await?;
        }
    }
    Ok(())
}

/// Waits until no running node holds a KV page or a stage session. Returns a description of any that remain after all
/// leases have expired.
///
/// # Errors
/// A node does not respond.
pub async fn leaks(mesh: &mut Mesh) -> Result<Vec<String>> {
    let begun = Instant::now();
    loop {
        let mut held = Vec::new();
        for index in 0..mesh.nodes().len() {
            let node = mesh.node(index);
            if !node.is_running() {
                continue;
            }
            let metrics = Client::of(node)?.metrics().await?;
            let pages = metrics.get("coel_kv_pages_used")?;
            let sessions = metrics.get("coel_stage_sessions")?;
            if pages + sessions > 0.0 {
                held.push(format!("{} holds {pages} KV pages and {sessions} sessions", node.name()));
            }
        }
        if held.is_empty() || begun.elapsed() > RELEASE_TIMEOUT {
            return Ok(held);
        }
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::layout::tests::hops;
    use crate::cluster::settle::tests::status;

    #[test]
    fn an_unmet_goal_names_the_failed_condition() {
        let missing = |goal: Goal, changes: Value, stages: &[(&str, usize, usize)], is_changing| {
            let layout = Layout { stages: hops(stages), is_changing, ..Layout::default() };
            goal.missing(&[(status("node-1", &changes), layout)]).unwrap_or_default()
        };
        let two = [("node-2", 0, 3), ("node-3", 3, 6)];
        assert_eq!(missing(Goal::STAGED, json!({}), &two, false), "");
        let auto = Goal { is_exact: true, replicas: 2, voters: 3, ..Goal::SERVING };
        assert_eq!(missing(auto, json!({"replicas_min": 1}), &two, false), "");
        let quantized = json!({"placement": {"a": [{"node": 2, "precision": "q8", "serves": "q8", "ready": true}]}});
        for (found, expected) in [
            (missing(auto, quantized, &two, false), "quantized"),
            (missing(auto, json!({"replicas_min": 1}), &[], false), "1 replicas instead of 2"),
            (missing(Goal { voters: 5, ..auto }, json!({}), &[], false), "voters"),
            (missing(Goal::STAGED, json!({}), &[], false), "0 stages"),
            (missing(Goal::STAGED, json!({}), &two, true), "stages are loading"),
            (missing(Goal::STAGED, json!({}), &[("node-1", 0, 3), two[1]], false), "stages are loading"),
            (missing(Goal::STAGED, json!({"own": {"experts": 1}}), &two, false), "experts are loading"),
            (missing(Goal::STAGED, json!({"nodes": []}), &two, false), "node-1 is not up"),
            (missing(Goal::REPLICATED, json!({}), &two, false), "replica"),
        ] {
            assert!(found.contains(expected), "{found:?} lacks {expected:?}");
        }
    }
}
