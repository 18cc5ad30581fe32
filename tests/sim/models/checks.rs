//! The truth about a history with several models, and what must hold of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use coel_node::placement::Liveness;
use coel_node::placement::models::Facts;
use coel_store::simulation::Process;
use coel_store::{ExpertId, ModelId, NodeId, Precision, Replicated, ResidencyChange};

use super::Bug;
use super::catalog::name;
use crate::network::Machine;

/// A request that has neither ended nor lost its process.
pub struct Request {
    pub process: Process,
    pub node: NodeId,
    pub model: ModelId,
    /// The load that it runs under, once it does.
    pub load: Option<u64>,
    /// Its machine has restarted, and may have reported a drain that this process has not yet read in the log.
    pub is_after_restart: bool,
}

/// How often things have happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub served: u64,
    pub refused: u64,
    pub loads: u64,
    pub evictions: u64,
    pub unloads_without_a_member: u64,
    pub removals: u64,
    pub freed_on_return: u64,
}

/// What no single node knows.
#[derive(Default)]
pub struct Truth {
    pub bug: Option<Bug>,
    /// By machine.
    pub budgets: Vec<u64>,
    /// The models of which each machine has blobs.
    pub disks: BTreeMap<Machine, BTreeSet<ModelId>>,
    /// The machines that have run a process.
    pub started: BTreeSet<Machine>,
    pub requests: BTreeMap<u64, Request>,
    pub last_request: u64,
    /// Every replica that a node has loaded.
    pub loaded: BTreeSet<(NodeId, ModelId, ExpertId, Precision)>,
    /// The newest entry that any node has applied.
    pub latest: Replicated,
    pub tally: Tally,
}

/// A handle on the [`Truth`].
#[derive(Clone, Default)]
pub struct Scene(Arc<Mutex<Truth>>);

impl Scene {
    pub fn truth(&self) -> MutexGuard<'_, Truth> {
        self.0.lock().unwrap()
    }

    pub fn has(&self, bug: Bug) -> bool {
        self.truth().bug == Some(bug)
    }
}

impl Truth {
    /// Checks what a node has applied.
    pub fn applied(&mut self, now: &Replicated) -> Result<(), String> {
        let Replicated { state, extensions, .. } = now;
        if state.applied.index == self.latest.state.applied.index && !state.members.is_empty() && *now != self.latest {
            return Err(format!("two nodes differ after entry {}", state.applied.index));
        }
        if state.applied.index <= self.latest.state.applied.index {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.latest, now.clone());
        let residency = extensions.residency(state);
        for (node, member) in &state.members {
            let budget = self.budgets[member.name.parse::<usize>().expect("members are named by machine")];
            let shares: u64 = residency.values().map(|resident| resident.share(*node).unwrap_or(budget)).sum();
            if shares > budget {
                return Err(format!("shares of {shares} bytes exceed the budget of node {node}, {budget}"));
            }
        }
        // Between two entries that are further apart, a model may have been unpinned and pinned again.
        let is_next = state.applied.index == before.state.applied.index + 1;
        for id in before.extensions.pinned.intersection(&extensions.pinned).filter(|_| is_next) {
            if before.extensions.resident(&before.state, *id).is_some() && !residency.contains_key(id) {
                return Err(format!("{} is pinned and was evicted", name(*id)));
            }
        }
        for placement in state.models.keys().filter_map(|id| extensions.placement(state, *id)) {
            let id = placement.model;
            for expert in placement.replicas.keys() {
                for (node, precision) in placement.hosts(*expert) {
                    if !residency.contains_key(&id) || !self.loaded.contains(&(node, id, *expert, precision)) {
                        return Err(format!("{expert} of {} is listed as ready on node {node}, and is not", name(id)));
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks a change that the log has accepted against the `facts` that it was planned from.
    pub fn changed(&mut self, facts: &Facts, change: &ResidencyChange) -> Result<(), String> {
        let is_live = |node: &NodeId| facts.nodes.get(node).is_some_and(|node| node.liveness != Liveness::Down);
        let before = facts.extensions.residency(&facts.state);
        self.tally.loads += change.loaded.keys().filter(|id| !before.contains_key(id)).count() as u64;
        self.tally.removals += change.remove.len() as u64;
        for (id, resident) in before.iter().filter(|(id, _)| !change.loaded.contains_key(id)) {
            let has_reported = |node| resident.drain.as_ref().is_some_and(|drain| drain.drained.contains(node));
            let silent: Vec<_> = facts.state.members.keys().filter(|node| !has_reported(node)).collect();
            if let Some(node) = silent.iter().find(|node| is_live(node)) {
                return Err(format!("{} was unloaded before node {node} had drained it", name(*id)));
            }
            let runs = |request: &&Request| (request.model, request.load) == (*id, Some(resident.load));
            let mut running = self.requests.values().filter(runs).filter(|request| !request.is_after_restart);
            if let Some(request) = running.find(|request| is_live(&request.node)) {
                return Err(format!("a request for {} on node {} was cut off", name(*id), request.node));
            }
            self.tally.evictions += u64::from(!facts.extensions.wishes.contains_key(id));
            self.tally.unloads_without_a_member += u64::from(!silent.is_empty());
        }
        Ok(())
    }

    /// What a mesh that nothing disturbs has yet to do.
    pub fn unfinished(&self) -> Option<String> {
        let Replicated { state, extensions, .. } = &self.latest;
        let request = self.requests.values().next();
        let request = request.map(|it| format!("a request for {} on node {} is not served", name(it.model), it.node));
        let stale = self.disks.iter().find_map(|(Machine(machine), models)| {
            let id = models.iter().find(|id| !state.models.contains_key(id))?;
            Some(format!("{} was removed and is still on the disk of machine {machine}", name(*id)))
        });
        let residency = extensions.residency(state);
        let wish = extensions.wishes.iter().next().map(|(id, wish)| format!("{wish:?} of {} is pending", name(*id)));
        let drain = residency.iter().find(|(_, it)| it.drain.is_some()).map(|(id, _)| format!("{} drains", name(*id)));
        let removal = extensions.removed.keys().next().map(|id| format!("the removal of {} is open", name(*id)));
        request.or(stale).or(wish).or(drain).or(removal)
    }
}
