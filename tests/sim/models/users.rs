//! Client and operator actions on a node: requests, commands and imports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coel_node::catalog::inventory::succession::successor;
use coel_node::deployment::hosting::coverage::Hosts;
use coel_node::deployment::readiness::conditions::{Conditions, Layers};
use coel_pipeline::{Candidate, Entry, Settings, Topology};
use coel_placement::models::outlook::{expected_kv_tokens, is_starved, obstacle};
use coel_placement::requeue;
use coel_store::{MeshState, ModelId, NodeId, Slot, Update, Wish};

use super::Bug;
use super::catalog::{self, LAYERS};
use super::checks::Request;
use super::drivers::{Driver, LocalDeployment, TICK};
use crate::node::PROPOSE_DEADLINE;

/// The interval at which a waiting request checks whether its model can be loaded at all.
const REFUSAL_PERIOD: Duration = Duration::from_secs(2);
/// Readiness is the route of an empty request, which fits any pool.
const ROUTE_KV_TOKENS: usize = 4096;

impl Driver {
    /// The product's readiness decision for this node.
    pub fn would_serve(&self, id: ModelId) -> bool {
        let state = self.whole();
        let placement = state.placement_of(id);
        let down = self.members().down();
        let own = self.log.node_id();
        let absent_experts = self.with(id, |it| {
            let nothing = BTreeMap::new();
            let held = it.engine.as_ref().map_or(&nothing, |engine| &engine.held);
            let hosts = Hosts { own, held, paged: &BTreeSet::new(), down: &down, unheard: &BTreeSet::new() };
            placement.map_or(0, |placement| hosts.absent(placement))
        });
        let finds_route = || {
            let mut entry = Entry::new(own, Settings::default());
            entry.update(self.topology(&state, id, &down), self.now());
            entry.route(self.now()).is_ok()
        };
        let has_layers = self.with(id, |it| it.is_whole()) || finds_route();
        let layers = if has_layers { Layers::Running } else { Layers::Loading };
        let conditions = Conditions {
            is_member: state.members.contains_key(&own),
            has_chat_model: state.models.contains_key(&id),
            is_store_only: false,
            layers: &layers,
            has_failed_trunk: false,
            is_placed: placement.is_some(),
            absent_experts,
        };
        conditions.unready().is_none()
    }

    /// The stages and whole trunks of live peers, and this node's stage.
    fn topology(&self, state: &MeshState, id: ModelId, down: &BTreeSet<NodeId>) -> Topology {
        let own = self.log.node_id();
        let deployment = state.deployment(id);
        let uses_peers = state.revision > 0 || !self.scene.has(Bug::UsesPeersOnlyAfterAPin);
        let mut stages = BTreeMap::new();
        if let Some(placement) = state.placement_of(id).filter(|_| uses_peers || deployment.is_staged()) {
            stages.extend(deployment.loaded(placement, LAYERS));
        }
        stages.retain(|slot, _| slot.node != own && !down.contains(&slot.node));
        if let Some(running) = self.with(id, |it| it.running.clone()) {
            stages.insert(Slot::new(own, 0), running.stage.layers);
        }
        let candidates = stages.into_iter().map(|(slot, layers)| Candidate::new(slot, layers, ROUTE_KV_TOKENS));
        Topology::new(0, LAYERS, candidates.collect())
    }

    /// Sends this node a request, which computes for `duration` once it has started. Without a `timeout` it never gives
    /// up, so the mesh must serve it.
    pub fn request(&self, model: ModelId, duration: Duration, timeout: Option<Duration>) {
        let (process, node, is_after_restart) = (self.setup.process, self.log.node_id(), self.is_after_restart);
        let mut truth = self.scene.truth();
        truth.last_request += 1;
        let number = truth.last_request;
        truth.requests.insert(number, Request { process, node, model, load: None, is_after_restart });
        let name = self.whole().record(model).registration.name.clone();
        self.spawn(self.clone().serve(number, model, name, duration, timeout));
    }

    /// Like [`Self::request`], for the model that has this name now.
    pub fn request_named(&self, name: &str, duration: Duration, timeout: Option<Duration>) {
        match self.whole().named(name) {
            Some(model) => self.request(model, duration, timeout),
            None => self.check(Err(format!("machine {} no longer knows the name {name}", self.machine()))),
        }
    }

    async fn serve(self, number: u64, mut model: ModelId, name: String, duration: Duration, timeout: Option<Duration>) {
        let (began, mut asked) = (self.now(), self.now());
        let arrive = |deployment: &mut LocalDeployment| {
            let ticket = deployment.admission.arrive();
            deployment.waiting_since.insert(ticket, began);
            ticket
        };
        let mut ticket = self.with(model, arrive);
        let load = loop {
            if let Some(new) = successor(&self.whole(), model, &name)
                && !self.scene.has(Bug::WaitsForAReplacedVersion)
            {
                self.with(model, |it| {
                    it.waiting_since.remove(&ticket);
                    it.admission.leave(ticket);
                });
                (model, ticket) = (new, self.with(new, arrive));
                let mut truth = self.scene.truth();
                truth.requests.entry(number).and_modify(|request| request.model = new);
                truth.count("requests moved to a new version");
            }
            let start = |it: &mut LocalDeployment| {
                (it.is_ready && it.admission.start(ticket)).then(|| it.admission.residence())
            };
            if let Some(residence) = self.with(model, start) {
                break residence.load();
            }
            if self.now() - asked >= REFUSAL_PERIOD {
                asked = self.now();
                if is_starved(&self.facts(), model) {
                    self.with(model, |it| requeue(&mut it.admission));
                }
                if timeout.is_some_and(|timeout| asked - began > timeout || self.is_refused(model)) {
                    break None;
                }
            }
            self.sleep(TICK).await;
        };
        self.with(model, |deployment| deployment.waiting_since.remove(&ticket));
        if load.is_some() {
            self.scene.truth().requests.entry(number).and_modify(|request| request.load = load);
            self.with(model, |it| {
                it.started.push(self.now());
                it.busy_until = it.busy_until.max(Some(self.now() + duration));
            });
            self.sleep(duration).await;
            self.with(model, |deployment| deployment.last_ran = Some(self.now()));
        }
        self.with(model, |deployment| deployment.admission.leave(ticket));
        let mut truth = self.scene.truth();
        truth.requests.remove(&number);
        truth.count(if load.is_some() { "requests served" } else { "requests refused" });
    }

    fn is_refused(&self, model: ModelId) -> bool {
        let facts = self.facts();
        !facts.state.models.contains_key(&model)
            || facts.state.record(model).wish == Some(Wish::Remove)
            || self.obstacle(model).is_some()
    }

    /// The problem that `coel status` shows for a model that does not serve.
    pub fn obstacle(&self, model: ModelId) -> Option<String> {
        let facts = self.facts();
        let is_hidden = self.scene.has(Bug::TrustsALoadedModel) && facts.state.resident(model).is_some();
        obstacle(&facts, model).filter(|_| !is_hidden)
    }

    /// The context length that `/v1/models` gives for a model that is not loaded.
    pub fn expected_context(&self, model: ModelId) -> Option<usize> {
        expected_kv_tokens(&self.facts(), model, |_, _| !self.scene.has(Bug::ReportsTheSmallestContext))
    }

    /// Proposes an operator's updates in order, until one fails.
    pub fn operate(&self, updates: Vec<Update>) {
        let this = self.clone();
        self.guards().proposals += 1;
        self.spawn(async move {
            for update in updates {
                if this.log.update(update, PROPOSE_DEADLINE).await != Ok(Ok(())) {
                    break;
                }
            }
            this.guards().proposals -= 1;
        });
    }

    /// `coel model import`. If the process dies first, the model may be registered without any weights.
    pub fn import(&self, model: ModelId) {
        let this = self.clone();
        self.setup.simulation.spawn_in(self.setup.process, async move {
            let running = Arc::new(());
            this.scene.truth().imports.push((model, Arc::downgrade(&running)));
            let outcome = this.log.update(catalog::registration(model), PROPOSE_DEADLINE).await;
            this.note(format_args!("registration of {}: {outcome:?}", catalog::name(model)));
            // This task may wake before `Driver::observe` has recorded the registration in `latest`.
            let (own, latest) = (this.whole(), this.scene.truth().latest.clone());
            let newest = if own.applied.index > latest.applied.index { own } else { latest };
            if outcome == Ok(Ok(())) && newest.models.contains_key(&model) && !this.node.departs() {
                this.scene.truth().machines[this.machine()].disk.import(model);
                this.guards().marked.push(model);
                this.take_inventory(model);
            }
        });
    }
}
