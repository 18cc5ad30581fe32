//! Writes to the replicated log during a scenario, and checks that acknowledged writes survive.
//!
//! The writes are invites: each one that a node issues must end up in every member's log. Logs are read from disk
//! after their processes have exited.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coel_node::control::{ControlRequest, Scope};
use coel_node::mesh::admission::invite::Invite;
use coel_node::mesh::admission::verifier::invite_verifier;
use coel_node::monitor::status::StatusDocument;
use coel_os::sync::lock;
use coel_store::{Recovery, TokenHash};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::cluster::mesh::Mesh;
use crate::cluster::node::Node;
use crate::faults::disk;

/// Maximum number of writes, since the replicated state keeps only 1024 invites.
const WRITES_MAX: usize = 1000;
/// Long enough that invites are still valid when the logs are read.
const TTL_S: u64 = 86_400;
/// Timeout for the logs to converge after the last event.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(250);
/// Consecutive polls in which the nodes must agree.
const AGREEING_POLLS: u32 = 8;

/// The outcome of the writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Agreement {
    /// Commands sent to a node.
    pub given: usize,
    /// Commands that were acknowledged.
    pub acknowledged: usize,
    /// Acknowledged commands that are missing from some node's log.
    pub lost: usize,
    /// Set if the logs did not converge.
    pub disagreement: Option<String>,
    /// Nodes whose identity is used by two running processes.
    pub twice: Vec<String>,
}

impl Agreement {
    /// The violated guarantees.
    pub fn failures(&self) -> Vec<String> {
        let lost = (self.lost > 0).then(|| format!("{} acknowledged commands are lost", self.lost));
        let twice = self.twice.iter().map(|name| format!("two processes run as {name}"));
        lost.into_iter().chain(self.disagreement.clone()).chain(twice).collect()
    }
}

impl fmt::Display for Agreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { given, acknowledged, lost, .. } = self;
        let lost = if *lost == 0 { "none".into() } else { lost.to_string() };
        write!(f, "The nodes were given {given} commands and acknowledged {acknowledged}, of which {lost} are lost.")
    }
}

#[derive(Debug, Default)]
struct Count {
    given: usize,
    acknowledged: BTreeSet<TokenHash>,
}

/// A background load of commands, sent to the nodes in turn.
#[derive(Debug)]
pub struct Writes {
    count: Arc<Mutex<Count>>,
    tasks: JoinSet<()>,
}

impl Writes {
    /// Starts sending `per_s` commands per second.
    pub fn begin(nodes: &[Node], per_s: f64) -> Self {
        let count = Arc::<Mutex<Count>>::default();
        let folders: Vec<PathBuf> = nodes.iter().map(Node::data).collect();
        let mut tasks = JoinSet::new();
        let counted = count.clone();
        tasks.spawn(async move {
            let mut pace = tokio::time::interval(Duration::from_secs_f64(1.0 / per_s));
            let mut asked = JoinSet::new();
            for data in folders.into_iter().cycle().take(WRITES_MAX) {
                pace.tick().await;
                asked.spawn(write(data, counted.clone()));
                // Reap the writes that have finished.
                while asked.try_join_next().is_some() {}
            }
            asked.join_all().await;
        });
        Self { count, tasks }
    }

    /// Stops writing, waits until the logs of `members` converge, then kills those nodes and checks their logs. The
    /// nodes from index `first_copy` on run on copied data folders, and must exit by themselves.
    ///
    /// # Errors
    /// If a log cannot be read.
    pub async fn end(mut self, mesh: &mut Mesh, members: &[usize], first_copy: usize) -> Result<Agreement> {
        self.tasks.shutdown().await;
        let disagreement = wait_for_agreement(mesh, members).await;
        let mut twice = Vec::new();
        for copy in first_copy..mesh.nodes().len() {
            // A duplicate node that has only just started needs time to detect the original and exit.
            if mesh.node(copy).wait_end().await.is_none() {
                twice.push(mesh.nodes()[copy].name().trim_end_matches("-copy").to_owned());
            }
        }
        let Count { given, acknowledged } = std::mem::take(&mut *lock(&self.count));
        let mut kept = acknowledged.clone();
        for &index in members {
            let node = mesh.node(index);
            node.kill();
            let invites = invites(&node.data()).await.with_context(|| format!("the log of {}", node.name()))?;
            kept.retain(|token| invites.contains(token));
        }
        let acknowledged = acknowledged.len();
        let kept = kept.len();
        Ok(Agreement { given, acknowledged, lost: acknowledged - kept, disagreement, twice })
    }
}

async fn write(data: PathBuf, count: Arc<Mutex<Count>>) {
    let count = || lock(&count);
    count().given += 1;
    let answer = Scope::from(data.as_path()).ask::<String>(ControlRequest::Invite { uses: 1, ttl_s: TTL_S }).await;
    if let Some(invite) = answer.ok().and_then(|line| line.parse::<Invite>().ok()) {
        count().acknowledged.insert(invite_verifier(&invite.token));
    }
}

/// Waits until the members' logs converge. Returns the reason if they do not.
async fn wait_for_agreement(mesh: &mut Mesh, members: &[usize]) -> Option<String> {
    let begun = Instant::now();
    let mut agreeing_polls = 0;
    while agreeing_polls < AGREEING_POLLS {
        if let Some(ended) = members.iter().find_map(|&node| mesh.node(node).check_alive().err()) {
            return Some(format!("{ended:#}"));
        }
        let of_members = mesh.statuses().await.into_iter().enumerate().filter(|(index, _)| members.contains(index));
        let statuses: Result<Vec<StatusDocument>> = of_members.map(|(_, status)| status).collect();
        let differs = match statuses {
            Ok(statuses) => disagreement(&statuses),
            Err(error) => Some(format!("{error:#}")),
        };
        agreeing_polls = if differs.is_none() { agreeing_polls + 1 } else { 0 };
        if let Some(differs) = differs
            && begun.elapsed() > CONVERGENCE_TIMEOUT
        {
            return Some(format!("the nodes have no common log after {} s: {differs}", CONVERGENCE_TIMEOUT.as_secs()));
        }
        tokio::time::sleep(POLL).await;
    }
    None
}

/// Describes the first difference between these nodes' states, or a node without a leader.
fn disagreement(statuses: &[StatusDocument]) -> Option<String> {
    let first = statuses.first()?;
    if let Some(leaderless) = statuses.iter().find(|status| status.leader.is_none()) {
        return Some(format!("{} knows no leader", leaderless.name));
    }
    let state = |status: &StatusDocument| (status.mesh.clone(), status.applied, status.state_hash.clone());
    let other = statuses.iter().find(|status| state(status) != state(first))?;
    Some(format!("{} is at entry {}, and {} at {}", first.name, first.applied, other.name, other.applied))
}

/// The invites in a stopped node's log. Opening a log runs crash recovery, which modifies it, so a copy is read.
async fn invites(data: &Path) -> Result<BTreeSet<TokenHash>> {
    let copy = tempfile::tempdir()?;
    disk::copy_folder(&data.join("log"), &copy.path().join("log"))?;
    let recovery = Recovery::open(copy.path()).await?;
    Ok(recovery.state().invites.keys().copied().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_writes_and_duplicate_nodes_are_failures() {
        let whole = Agreement { given: 9, acknowledged: 7, ..Agreement::default() };
        assert_eq!(whole.failures(), Vec::<String>::new());
        assert!(whole.to_string().contains("acknowledged 7, of which none"));
        let broken = Agreement { lost: 2, disagreement: Some("parted".into()), twice: vec!["a".into()], ..whole };
        assert_eq!(broken.failures(), ["2 acknowledged commands are lost", "parted", "two processes run as a"]);
    }
}
