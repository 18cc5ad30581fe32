//! A process's gossiped adverts, and the planners' inputs that it derives from those it receives.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_node::catalog::inventory::replicas::{Contents, DiskFacts, MemberDisk, Stored};
use coel_node::deployment::hosting::machine::Offering;
use coel_placement::budget::{AUTO_DISK_BYTES, Limits, Offer};
use coel_placement::models::{Demand, NodeBudget, NodeFacts, ResidencyFacts};
use coel_placement::{Allowance, Liveness, PlanFacts};
use coel_store::{Bounds, ModelId, ModelSnapshot, NodeId};

use super::drivers::{Driver, LocalDeployment};
use super::weights::DiskAdvert;
use super::{Bug, catalog};

/// The part of an advert that concerns one model.
#[derive(Clone, PartialEq)]
struct ModelAdvert {
    offer: Arc<Offer>,
    offering: Option<Arc<Offering>>,
    allowance: Allowance,
    disk: DiskAdvert,
    /// With disks: whether the node serves the model or makes progress in loading it.
    is_under_way: bool,
}

/// A node's gossiped state.
pub struct Advert {
    budget_bytes: u64,
    allowance: Allowance,
    is_stopping: bool,
    models: BTreeMap<ModelId, ModelAdvert>,
    demand: BTreeMap<ModelId, Demand>,
}

/// An advert's index in [`Truth::adverts`](super::checks::Truth::adverts), and the time when it was published or
/// received.
type Said = (usize, Instant);

/// The latest adverts that a process has published and received. Cloning the handle is cheap.
#[derive(Clone, Default)]
pub struct Memory {
    own: Arc<Mutex<Option<Said>>>,
    heard: Arc<Mutex<BTreeMap<NodeId, Said>>>,
}

impl Memory {
    pub fn advert(&self) -> Option<usize> {
        self.own.lock().unwrap().map(|(advert, _)| advert)
    }

    pub fn hear(&self, node: NodeId, advert: usize, now: Instant) {
        let mut heard = self.heard.lock().unwrap();
        if heard.get(&node).is_none_or(|(known, _)| *known != advert) {
            heard.insert(node, (advert, now));
        }
    }
}

impl Driver {
    pub fn take_inventory(&self, id: ModelId) {
        if self.has_disks {
            self.measure_disk(id);
        }
        let scan = self.disk(|disk| disk.scan(id));
        let inventory = (scan.is_complete, scan.holds.clone());
        if self.with(id, |it| std::mem::replace(&mut it.inventory, inventory.clone())) != inventory {
            self.publish();
        }
    }

    /// The node's limits, with the disk that automatic paging offers to the model.
    pub fn storage_limits(&self, id: ModelId) -> Limits {
        let may_page = !catalog::facts(id).sizes.is_dense() && !self.scene.has(Bug::OffersNoDisk);
        Limits { disk_bytes: may_page.then_some(AUTO_DISK_BYTES), ..self.broker.limits() }
    }

    fn demand(&self, deployment: &mut LocalDeployment) -> Demand {
        let now = self.setup.simulation.now();
        let age_ms = |since: Instant| (now - since).as_millis() as u64;
        deployment.started.retain(|started| age_ms(*started) < 60_000);
        let mut demand = Demand::default();
        (demand.waiting, demand.running) = deployment.admission.activity();
        if self.scene.has(Bug::HidesWaitingRequests) {
            demand.waiting = 0;
        }
        demand.waited_ms = deployment.waiting_since.values().copied().map(age_ms).max().unwrap_or(0);
        demand.per_minute = deployment.started.len() as u32;
        demand.idle_ms = if demand.running > 0 { Some(0) } else { deployment.last_ran.map(age_ms) };
        demand.ready = deployment.admission.residence().load().filter(|_| deployment.is_ready);
        (demand.space_bytes, demand.space_taken_bytes) = (deployment.disk.space_bytes, deployment.disk.taken_bytes);
        demand
    }

    /// Publishes a new advert: at once if a decision may depend on the change, or after a second if only request counts
    /// have changed.
    pub fn publish(&self) {
        let (limits, registered) = (self.broker.limits(), self.whole());
        let allowance = self.scene.truth().machines[self.machine()].allowance;
        let allowance = if self.scene.has(Bug::IgnoresPressure) { Allowance::default() } else { allowance };
        let is_stopping = self.is_stopping() && !self.scene.has(Bug::StopsUnannounced);
        let (models, demand) = Default::default();
        let mut advert = Advert { budget_bytes: limits.memory_bytes, allowance, is_stopping, models, demand };
        let offered = |id: &ModelId| self.with(*id, |it| it.offering.as_ref().map(|it| it.memory_bytes));
        let all_bytes = registered.models.keys().filter_map(offered).sum();
        for &id in registered.models.keys() {
            let allowance = coel_node::perception::shares::part_of(allowance, offered(&id), all_bytes);
            self.with(id, |it| {
                let (offering, (is_complete, holds)) = (it.offering.clone(), it.inventory.clone());
                let offer = Offer {
                    memory_bytes: offering.as_ref().map_or(limits.memory_bytes, |it| it.memory_bytes),
                    kv_tokens: offering.as_ref().map_or(limits, |it| it.granted).kv_tokens as u64,
                    kv: Some(limits.kv),
                    disk_bytes: self.storage_limits(id).disk_bytes,
                    trunk: offering.as_ref().and_then(|it| it.trunk),
                    complete_models: Vec::from_iter(is_complete.then_some(id)),
                    holds,
                    ..Offer::default()
                };
                let assigned = || registered.placement_of(id).map_or(0, |it| it.of(self.log.node_id()).count());
                let is_loading = || it.engine.as_ref().is_some_and(|it| !it.is_serving || it.held.len() < assigned());
                let is_serving = it.is_ready && (it.is_whole() || it.running.is_some());
                let is_under_way = self.has_disks && (is_serving || (it.problem.is_none() && is_loading()));
                let (offer, disk) = (Arc::new(offer), it.disk.clone());
                advert.models.insert(id, ModelAdvert { offer, offering, allowance, disk, is_under_way });
                advert.demand.insert(id, self.demand(it));
            });
        }
        let (mut own, now, mut truth) = (self.node.models.own.lock().unwrap(), self.now(), self.scene.truth());
        let is_due = own.is_none_or(|(before, said)| {
            let (before, is_late) = (&truth.adverts[before], now - said >= Duration::from_secs(1));
            let counts = |demand: &Demand| (demand.waiting, demand.running, demand.per_minute);
            let mut pairs = advert.demand.values().zip(before.demand.values());
            (&advert.models, allowance, is_stopping) != (&before.models, before.allowance, before.is_stopping)
                || pairs.any(|(new, old)| new.is_urgent_after(old) || (is_late && counts(new) != counts(old)))
        });
        if is_due {
            *own = Some((truth.adverts.len(), now));
            truth.adverts.push(Arc::new(advert));
        }
    }

    fn advert_of(&self, node: NodeId) -> Option<(Arc<Advert>, Instant)> {
        let Memory { own, heard } = &self.node.models;
        let said =
            if node == self.log.node_id() { *own.lock().unwrap() } else { heard.lock().unwrap().get(&node).copied() };
        said.map(|(advert, at)| (self.scene.truth().adverts[advert].clone(), at))
    }

    /// For each member that is not down, whether it serves the model or makes progress in loading it.
    pub fn progress(&self, id: ModelId) -> Vec<bool> {
        let is_under_way = |node| Some(self.advert_of(node)?.0.models.get(&id)?.is_under_way);
        let live = self.members().members.into_iter().filter(|(_, member)| member.liveness != Liveness::Down);
        live.filter_map(|(node, _)| is_under_way(node)).collect()
    }

    /// The input of the plan for disk replicas.
    pub fn disk_facts(&self) -> DiskFacts {
        let PlanFacts { state, members, .. } = self.members();
        let disks =
            members.into_iter().filter(|(node, _)| !state.members[node].leaving).filter_map(|(node, member)| {
                let (advert, _) = self.advert_of(node)?;
                let models = advert.models.iter().filter_map(|(id, it)| {
                    Some((*id, Contents::Listed { holds: it.offer.holds.clone()?, lost: it.disk.lost.clone() }))
                });
                let disk = MemberDisk {
                    is_up: member.liveness != Liveness::Down,
                    room_bytes: advert.models.values().map(|it| it.disk.room_bytes).min().unwrap_or(0),
                    memory_bytes: advert.budget_bytes,
                    is_store_only: false,
                    models: models.collect(),
                };
                Some((node, disk))
            });
        let stored = |&id: &ModelId| Stored { id, manifest: catalog::facts(id).manifest.clone(), bounds: Bounds::AUTO };
        let models = state.models.keys().map(stored).collect();
        DiskFacts { replicas: state.settings.replicas(), models, disks: disks.collect() }
    }

    /// The model planner's input.
    pub fn facts(&self) -> ResidencyFacts {
        let (mut state, members) = (self.whole(), self.members());
        if self.scene.has(Bug::IgnoresPins) {
            Arc::make_mut(&mut state).models.values_mut().for_each(|record| Arc::make_mut(record).pinned = false);
        }
        let mut facts = ResidencyFacts {
            node: members.node,
            leader: members.leader,
            state: state.clone(),
            ..ResidencyFacts::default()
        };
        for &id in state.models.keys() {
            facts.sizes.insert(id, catalog::facts(id).sizes.clone());
            facts.manifests.insert(id, catalog::facts(id).manifest.clone());
        }
        for (id, member) in members.members {
            let mut node = NodeFacts::new(member.liveness, None);
            if let Some((advert, said)) = self.advert_of(id) {
                let budget = node.budget.insert(NodeBudget::new(&catalog::limits(advert.budget_bytes), 1));
                budget.grows_kv = true;
                budget.auto_paging = !self.scene.has(Bug::OffersNoDisk);
                (node.allowance, node.stopped) =
                    (advert.allowance, advert.is_stopping && member.liveness == Liveness::Down);
                node.demand = advert.demand.iter().map(|(id, demand)| (*id, demand.aged(self.now() - said))).collect();
                node.offers = advert.models.iter().map(|(id, it)| (*id, it.offer.clone())).collect();
                node.complete = node.offers.values().flat_map(|offer| offer.complete_models.clone()).collect();
            }
            facts.nodes.insert(id, node);
        }
        facts
    }

    /// The input for one model's hosting or planners. Planners ignore a live member's offering if it was made for a
    /// different load or share.
    pub fn inputs(&self, id: ModelId, is_for_planning: bool) -> PlanFacts {
        let state = ModelSnapshot::new(id, self.whole());
        let resident = state.resident(id);
        let model = state.models.contains_key(&id).then(|| catalog::facts(id).clone());
        let mut facts = PlanFacts { state, model, expects_stage_offers: is_for_planning, ..self.members() };
        for (&node, member) in &mut facts.members {
            let (Some((advert, _)), is_down) = (self.advert_of(node), member.liveness == Liveness::Down) else {
                continue;
            };
            let running = advert.demand.get(&id).map(|demand| demand.running).filter(|count| *count > 0 && !is_down);
            facts.running.extend(running.map(|count| (node, count)));
            facts.has_waiting_requests |= !is_down && advert.demand.get(&id).is_some_and(|demand| demand.waiting > 0);
            facts.stopped.extend((advert.is_stopping && is_down).then_some(node));
            let Some(ModelAdvert { mut offer, mut offering, allowance, .. }) = advert.models.get(&id).cloned() else {
                continue;
            };
            let wanted = resident.as_ref().map(|it| (it.load, it.share(node)));
            if is_for_planning && !is_down && offering.take_if(|it| Some((it.load, it.share)) != wanted).is_some() {
                Arc::make_mut(&mut offer).trunk = None;
            }
            if is_for_planning && self.scene.has(Bug::PlansWithoutInventories) {
                Arc::make_mut(&mut offer).holds = None;
            }
            member.offer = Some(offer);
            facts.allowances.insert(node, allowance);
            facts.trunk_accepts.insert(node, Bounds::AUTO);
            facts.round_trips_us.insert(node, 1000);
            facts.stage_offers.extend(offering.map(|it| (node, Arc::new(it.stages.clone()))));
        }
        facts
    }
}
