//! The ground truth of a history with several models, and its invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use coel_placement::models::ResidencyFacts;
use coel_placement::{Allowance, Liveness};
use coel_store::simulation::Process;
use coel_store::{ExpertId, Member, MeshState, ModelId, NodeId, Precision, ResidencyChange, Wish};

use super::Bug;
use super::adverts::Advert;
use super::catalog::{self, MODELS, Source, name};
use super::disk::Disk;
use super::drivers::Shared;

/// Event counts by name.
pub type Tally = BTreeMap<&'static str, u64>;

/// The machine that a member runs on.
pub fn machine_of(member: &Member) -> usize {
    member.name.parse().expect("members are named by machine")
}

/// A request in flight on a live process.
pub struct Request {
    pub process: Process,
    pub node: NodeId,
    pub model: ModelId,
    /// The number of the model load that serves it, once it has started.
    pub load: Option<u64>,
    /// Whether its machine has restarted. The previous process may have reported a drain that the new one has not yet
    /// applied.
    pub is_after_restart: bool,
}

/// A machine's state that outlasts its process.
#[derive(Clone, Default)]
pub struct Hardware {
    /// The `--memory` of its next start, and of the running process.
    pub budget: u64,
    /// The largest budget that it has ever had. Shares shrink to a lower budget only after the leader learns of it.
    pub budget_max: u64,
    /// Its reduced budget under outside load.
    pub allowance: Allowance,
    pub disk: Disk,
    pub process: Option<Process>,
    pub driver: Weak<Shared>,
    /// The number of edits when its latest `coel leave` began.
    pub leaves_since: u64,
    /// Whether it is permanently lost, in which case its removal may lose the last copies of weights.
    pub is_lost: bool,
}

/// Global state that only the simulator sees.
#[derive(Default)]
pub struct Truth {
    pub bug: Option<Bug>,
    pub machines: Vec<Hardware>,
    /// The models of a history with disks. Other histories use [`MODELS`].
    pub versions: Vec<ModelId>,
    /// The checkpoints that users have overwritten, moved or damaged, in order, and the version that the Hub publishes.
    pub edits: Vec<Source>,
    pub hub_version: u8,
    /// The calls of `Driver::import`, each with a token that lives while it runs.
    pub imports: Vec<(ModelId, Weak<()>)>,
    /// The time to download one part of a model.
    pub download_time: Duration,
    /// With disks: whether a part from another machine takes ten minutes.
    pub is_link_slow: bool,
    /// Whether the ladder's higher rungs can be downloaded, and the bytes downloaded so far.
    pub is_cloud_up: bool,
    pub cloud_bytes: u64,
    /// Every advert that was published. Gossip carries positions in this list.
    pub adverts: Vec<Arc<Advert>>,
    /// The total number of changes to all engines.
    pub changes: u64,
    pub requests: BTreeMap<u64, Request>,
    pub last_request: u64,
    /// Every replica that a node has loaded.
    pub loaded: BTreeSet<(NodeId, ModelId, ExpertId, Precision)>,
    /// The newest state that any node has applied.
    pub latest: Arc<MeshState>,
    pub tally: Tally,
}

/// A handle on the [`Truth`].
#[derive(Clone, Default)]
pub struct Scene(Arc<Mutex<Truth>>);

impl Scene {
    pub fn truth(&self) -> MutexGuard<'_, Truth> {
        self.0.lock().unwrap()
    }

    pub fn edits(&self) -> u64 {
        self.truth().edits.len() as u64
    }

    pub fn has(&self, bug: Bug) -> bool {
        self.truth().bug == Some(bug)
    }
}

impl Truth {
    pub fn count(&mut self, what: &'static str) {
        *self.tally.entry(what).or_default() += 1;
    }

    /// Checks that a departed machine did not hold the last copy of any part.
    fn left(&mut self, machine: usize) -> Result<(), String> {
        self.count("nodes left");
        let state = &self.latest;
        for &id in state.models.keys().filter(|id| state.record(**id).wish != Some(Wish::Remove)) {
            let Hardware { disk, leaves_since, .. } = &self.machines[machine];
            let nesting = catalog::nesting(id);
            for part in catalog::parts(id).filter(|_| !self.is_edited(id, *leaves_since)) {
                let is_lost = |at: &Precision| {
                    disk.provides(nesting, part, *at)
                        && !nesting.blobs(part, *at).unwrap().iter().all(|(_, blob)| self.can_supply(id, &blob.id))
                };
                if let Some(had) = Precision::ALL.into_iter().rfind(is_lost) {
                    return Err(format!(
                        "machine {machine} left with the last copy of a part of {} at {had}",
                        name(id)
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks a state that a node has applied.
    pub fn applied(&mut self, now: &Arc<MeshState>) -> Result<(), String> {
        let state = now;
        if state.applied.index == self.latest.applied.index && !state.members.is_empty() && *now != self.latest {
            return Err(format!("two nodes differ after entry {}", state.applied.index));
        }
        if state.applied.index <= self.latest.applied.index {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.latest, now.clone());
        let residency = state.residency();
        for (node, member) in &state.members {
            let budget = self.machines[machine_of(member)].budget_max;
            let shares: u64 = residency.values().map(|resident| resident.share(*node).unwrap_or(budget)).sum();
            if shares > budget {
                return Err(format!("shares of {shares} bytes exceed the budget of node {node}, {budget}"));
            }
        }
        for machine in before.members.values().map(machine_of) {
            if !self.machines[machine].is_lost && state.members.values().all(|member| machine_of(member) != machine) {
                self.left(machine)?;
            }
        }
        // Check consecutive entries only: across a gap, a model may have been unpinned and pinned again.
        let is_next = state.applied.index == before.applied.index + 1;
        for id in state.models.keys().filter(|id| is_next && state.record(**id).pinned && before.record(**id).pinned) {
            if before.resident(*id).is_some() && !residency.contains_key(id) {
                return Err(format!("{} is pinned and was evicted", name(*id)));
            }
        }
        for placement in state.models.keys().filter_map(|id| state.placement_of(*id)) {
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
    pub fn changed(&mut self, facts: &ResidencyFacts, change: &ResidencyChange) -> Result<(), String> {
        let is_live = |node: &NodeId| facts.nodes.get(node).is_some_and(|node| node.liveness != Liveness::Down);
        let before = facts.state.residency();
        change.loaded.keys().filter(|id| !before.contains_key(id)).for_each(|_| self.count("loads"));
        change.remove.iter().for_each(|_| self.count("removals"));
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
            self.count(if facts.state.record(*id).wish.is_some() { "unloads" } else { "evictions" });
            silent.first().iter().for_each(|_| self.count("unloads without a member"));
        }
        Ok(())
    }

    pub fn unserved(&self) -> Option<String> {
        let request = self.requests.values().next()?;
        Some(format!("a request for {} on node {} is not served", name(request.model), request.node))
    }

    fn members_keep(&self, model: ModelId) -> bool {
        let disks = || self.latest.members.values().map(|member| &self.machines[machine_of(member)].disk);
        catalog::parts(model).all(|part| disks().any(|disk| disk.kept(model, part).is_some()))
    }

    /// Whether a removed model must leave the disks. An old version stays while the members lack a part of the new one.
    pub fn must_go(&self, model: &ModelId) -> bool {
        let successor = self.latest.tombstones.get(model).and_then(|tombstone| tombstone.successor);
        successor.is_none_or(|new| self.members_keep(new))
    }

    /// Describes any work that an undisturbed mesh has yet to finish.
    pub fn unfinished(&self) -> Option<String> {
        let state = &self.latest;
        let stale = state.members.values().map(machine_of).find_map(|machine| {
            let id = MODELS.iter().find(|id| {
                !state.models.contains_key(id) && self.must_go(id) && self.machines[machine].disk.has_any(**id)
            })?;
            Some(format!("{} was removed and is still on the disk of machine {machine}", name(*id)))
        });
        let residency = state.residency();
        // A new model stays pending while no member has its weights.
        let is_due = |(id, wish): &(&ModelId, Wish)| *wish != Wish::Added || self.members_keep(**id);
        let mut wishes = state.models.iter().filter_map(|(id, record)| Some((id, record.wish?)));
        let wish = wishes.find(is_due).map(|(id, wish)| format!("{wish:?} of {} is pending", name(*id)));
        let drain = residency.iter().find(|(_, it)| it.drain.is_some()).map(|(id, _)| format!("{} drains", name(*id)));
        let removal =
            state.removed.keys().find(|id| self.must_go(id)).map(|id| format!("the removal of {} is open", name(*id)));
        self.unserved().or(stale).or(wish).or(drain).or(removal)
    }
}
