//! Follows the late joins and the departures of a scenario's nodes, which run beside its other events.
//!
//! Invariant: a node has at most one change in progress. A change that fails is an unmet expectation, not an error of
//! the run.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coel_node::control::{ControlRequest, Scope};
use coel_node::monitor::status::StatusDocument;
use tokio::task::JoinSet;

use super::scenario::Scenario;
use crate::cluster::mesh::Mesh;

const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
/// A guard against hangs. It exceeds the 660 s that a node allows for its handover and its last requests.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(900);
const POLL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Join,
    Leave,
}

/// A join or a departure in progress. Dropping it stops its task.
struct Change {
    direction: Direction,
    /// Holds one task.
    task: JoinSet<Result<()>>,
}

/// The members of a running scenario's mesh, by node index.
pub struct Membership {
    /// The nodes that have not begun to join, have failed to, or have left.
    outside: BTreeSet<usize>,
    changes: BTreeMap<usize, Change>,
    /// Descriptions of the changes that failed.
    pub failures: Vec<String>,
}

impl Membership {
    pub fn new(scenario: &Scenario) -> Self {
        let outside = (scenario.initial_nodes()..scenario.nodes.len()).collect();
        Self { outside, changes: BTreeMap::new(), failures: Vec::new() }
    }

    /// Whether the node is a member, or is joining.
    pub fn includes(&self, index: usize) -> bool {
        !self.outside.contains(&index)
    }

    pub fn is_changing(&self, index: usize) -> bool {
        self.changes.contains_key(&index)
    }

    /// Whether no node is joining or leaving.
    pub fn is_steady(&self) -> bool {
        self.changes.is_empty()
    }

    /// Follows a node whose `coel join` has just started.
    pub fn follow_join(&mut self, mesh: &Mesh, index: usize) {
        self.begin(index, Direction::Join, until_joined(mesh.nodes()[index].data()));
    }

    /// Starts `coel leave` on a node.
    pub fn begin_leave(&mut self, mesh: &Mesh, index: usize) {
        let mut command = mesh.launcher().coel(["leave", "--data"]);
        command.arg(mesh.nodes()[index].data());
        self.begin(index, Direction::Leave, leave(command));
    }

    fn begin(&mut self, index: usize, direction: Direction, work: impl Future<Output = Result<()>> + Send + 'static) {
        if direction == Direction::Join {
            self.outside.remove(&index);
        }
        let mut task = JoinSet::new();
        task.spawn(work);
        self.changes.insert(index, Change { direction, task });
    }

    /// Stops following a node that an event has ended on purpose. It counts as a member.
    pub fn abandon(&mut self, index: usize) {
        self.changes.remove(&index);
    }

    /// Describes the changes that have ended since the last call.
    pub fn step(&mut self, mesh: &mut Mesh) -> Vec<String> {
        let mut ended = Vec::new();
        for (&index, change) in &mut self.changes {
            let outcome = match change.task.try_join_next() {
                Some(finished) => finished.unwrap_or_else(|error| Err(error.into())),
                // A node that the mesh refuses exits.
                None => match mesh.node(index).check_alive() {
                    Err(exit) if change.direction == Direction::Join => Err(exit),
                    _ => continue,
                },
            };
            ended.push((index, change.direction, outcome));
        }
        let mut descriptions = Vec::new();
        for (index, direction, outcome) in ended {
            descriptions.push(self.end(index, mesh.nodes()[index].name(), direction, outcome));
        }
        descriptions
    }

    /// Records the outcome of a change, and describes it.
    fn end(&mut self, index: usize, name: &str, direction: Direction, outcome: Result<()>) -> String {
        self.changes.remove(&index);
        let (description, is_outside) = match (direction, &outcome) {
            (Direction::Join, Ok(())) => (format!("{name} has joined"), false),
            (Direction::Join, Err(_)) => (format!("{name} could not join"), true),
            (Direction::Leave, Ok(())) => (format!("{name} has left"), true),
            (Direction::Leave, Err(_)) => (format!("{name} could not leave"), false),
        };
        if is_outside {
            self.outside.insert(index);
        }
        if let Err(error) = outcome {
            self.failures.push(format!("{description}: {error:#}"));
        }
        description
    }
}

/// Waits until the node on `data` finds itself among the members in its log.
async fn until_joined(data: PathBuf) -> Result<()> {
    let joined = async move {
        loop {
            let status = Scope::from(data.as_path()).ask::<StatusDocument>(ControlRequest::Status).await;
            if status.is_ok_and(|status| status.has_joined()) {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let joined = tokio::time::timeout(JOIN_TIMEOUT, joined).await;
    joined.ok().with_context(|| format!("it is not a member after {} s", JOIN_TIMEOUT.as_secs()))
}

/// Runs `coel leave`, which ends once the node has stopped.
async fn leave(command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(LEAVE_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output =
        output.ok().with_context(|| format!("`coel leave` did not end in {} s", LEAVE_TIMEOUT.as_secs()))??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use anyhow::anyhow;

    use super::*;

    fn membership() -> Membership {
        let scenario: Scenario = toml::from_str("nodes = [{ name = 'a' }, { name = 'b', late = true }]").unwrap();
        Membership::new(&scenario)
    }

    #[tokio::test]
    async fn a_change_decides_whether_its_node_is_a_member() {
        let mut membership = membership();
        assert!(membership.includes(0) && !membership.includes(1));
        for (direction, outcome, expected, is_member) in [
            (Direction::Join, Err(anyhow!("no quorum")), "b could not join", false),
            (Direction::Join, Ok(()), "b has joined", true),
            (Direction::Leave, Err(anyhow!("a last copy")), "b could not leave", true),
            (Direction::Leave, Ok(()), "b has left", false),
            (Direction::Leave, Err(anyhow!("no node runs")), "b could not leave", false),
        ] {
            membership.begin(1, direction, pending());
            assert!(membership.is_changing(1) && !membership.is_steady());
            assert_eq!(membership.end(1, "b", direction, outcome), expected);
            assert_eq!((membership.includes(1), membership.is_steady()), (is_member, true), "{expected}");
        }
        assert_eq!(
            membership.failures,
            ["b could not join: no quorum", "b could not leave: a last copy", "b could not leave: no node runs"]
        );
    }

    #[tokio::test]
    async fn a_node_that_is_killed_while_it_leaves_stays_a_member() {
        let mut membership = membership();
        membership.begin(0, Direction::Leave, pending());
        membership.abandon(0);
        assert!(membership.includes(0) && membership.is_steady() && membership.failures.is_empty());
    }
}
