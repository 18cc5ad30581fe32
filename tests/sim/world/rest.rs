//! The final check of a history: an undisturbed mesh must converge, with an operator's help where that is required.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coel_store::{MeshState, NodeId, majority};
use rand::seq::IndexedRandom;

use super::World;
use crate::checker::trace;
use crate::node::Node;

/// The time in which an undisturbed mesh must converge.
const REST: Duration = Duration::from_secs(120);
/// The time that an operator waits for a forked mesh to resolve itself.
const OPERATOR_DELAY: Duration = Duration::from_secs(60);
/// Milliseconds until an operator retries a refused write.
const RETRY_PAUSE_MS: u64 = 1000;

impl World {
    /// The members' common state, if they all agree and it is the latest that any node has applied. A leader that has
    /// left may have applied more.
    fn agreed(&self) -> Option<Arc<MeshState>> {
        let mut states = self.nodes().filter_map(Node::state);
        let first = states.next()?;
        let latest = self.checker.latest(first.mesh)?;
        let is_latest = latest.applied.index <= first.applied.index || self.checker.forks(first.mesh);
        (is_latest && states.all(|state| state == first)).then_some(first)
    }

    /// If the mesh has forked and an operator could notice it, recovers the mesh from a random member.
    async fn decide(&mut self) {
        let there: BTreeSet<NodeId> = self.nodes().filter_map(Node::log).map(|log| log.node_id()).collect();
        let has_quorum = |voters: &BTreeSet<NodeId>| voters.intersection(&there).count() >= majority(voters.len());
        let says_so = |log: &coel_store::Log| {
            log.standing().borrow().is_lost()
                || !log.parted().borrow().is_empty()
                || !has_quorum(&log.voters().borrow())
        };
        let is_member = |log: &coel_store::Log| log.state().borrow().members.contains_key(&log.node_id());
        let forks = self.mesh.is_some_and(|mesh| self.checker.forks(mesh));
        let logs = (0..self.hosts.len()).filter_map(|machine| Some((machine, self.log_of(machine)?)));
        let (mut logs, former): (Vec<_>, Vec<_>) = logs.partition(|(_, log)| self.mesh == Some(log.mesh_id()));
        // The only machines left may have been restored from backups of an earlier mesh.
        let is_gone = logs.is_empty();
        if is_gone {
            logs = former;
        }
        let leaders = logs.iter().filter(|(_, log)| *log.leader().borrow() == Some(log.node_id())).count();
        if !forks || !(is_gone || leaders > 1 || logs.iter().any(|(_, log)| says_so(log))) {
            return;
        }
        let members: Vec<usize> = logs.iter().filter(|(_, log)| is_member(log)).map(|(machine, _)| *machine).collect();
        drop(logs);
        if let Some(&survivor) = members.choose(&mut self.rng) {
            self.recover(survivor).await;
        }
    }

    /// Waits until the mesh converges: a write through every node is acknowledged, all states are equal, and every
    /// expert is served. Anything else is a violation. Machines that are out of the mesh are invited again, as an
    /// operator would do.
    pub async fn await_convergence(&mut self) {
        trace(&format!("{:?} {}", self.simulation.elapsed(), self.describe()));
        let mut until = self.simulation.elapsed() + REST;
        let mut decides = self.simulation.elapsed() + OPERATOR_DELAY;
        let mut written = BTreeSet::new();
        while self.checker.violation().is_none() {
            let machines = 0..self.hosts.len();
            let there: Vec<usize> = machines.filter(|machine| !self.hosts[*machine].gone).collect();
            let waits_for = match self.next_to_write(&there, &mut written).await {
                Some(machine) => format!("machine {machine} cannot write"),
                None => match self.agreed() {
                    Some(state) if is_placed(&state) => return self.checker.check_durability(&state),
                    Some(_) => "experts are missing".into(),
                    None => "states differ".into(),
                },
            };
            if self.simulation.elapsed() > decides {
                decides = until;
                let before = self.mesh;
                self.decide().await;
                if self.mesh != before {
                    written.clear();
                    until = self.simulation.elapsed() + REST;
                }
            }
            if self.simulation.elapsed() > until {
                let what = format!("{waits_for} after all faults ended; {}", self.describe());
                return self.checker.violated(what);
            }
            self.sleep(100).await;
        }
    }

    /// Writes through the next machine that has not written yet, or helps it rejoin. Returns that machine, if there is
    /// one.
    async fn next_to_write(&mut self, machines: &[usize], written: &mut BTreeSet<usize>) -> Option<usize> {
        if let Some(&outside) = machines.iter().find(|machine| !self.is_in(**machine)) {
            written.remove(&outside);
            self.start(outside);
            let via = self.members().into_iter().find(|via| *via != outside);
            if let Some(via) = via.filter(|_| !self.is_in(outside)) {
                self.invite_again(outside, via).await;
            }
            return Some(outside);
        }
        let next = machines.iter().copied().find(|machine| !written.contains(machine))?;
        if self.can_write(next, Duration::from_secs(5)).await {
            written.insert(next);
        } else if self.log_of(next).is_some() {
            // Pause before the retry, since even a rejected write adds a log entry.
            self.sleep(RETRY_PAUSE_MS).await;
        }
        Some(next)
    }
}

/// Whether every expert is served, if there is a model.
fn is_placed(state: &MeshState) -> bool {
    let placed = state.default_record().placement.as_ref();
    state.models.is_empty() || placed.is_some_and(|placement| placement.missing().is_empty())
}
