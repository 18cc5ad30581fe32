//! One process of a mesh with several models: the real planners and [`Admission`], each model on its scoped log.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use coel_node::hosting::claims::correction;
use coel_node::hosting::steps;
use coel_node::placement::models::{Demand, Facts, ModelPlanner, NodeFacts, Unloadable};
use coel_node::placement::{
    Admission, Duty, Effect, Leader, Liveness, MemberFacts, MeshContext, MeshFacts, Residence, Ticket,
};
use coel_store::{Log, ModelId, NodeId, Replicated, Update, UpdateRefusal, Wish};
use serde::{Deserialize, Serialize};

use super::Bug;
use super::catalog::{self, MODELS, name};
use super::checks::{Request, Scene};
use crate::checker::trace;
use crate::model::Held;
use crate::node::{self, Node, PROPOSE_DEADLINE, Setup};

const TICK: Duration = Duration::from_millis(100);
const PLAN_PERIOD: Duration = Duration::from_millis(250);
/// How often a waiting request asks whether its model can be loaded at all.
const REFUSAL_PERIOD: Duration = Duration::from_secs(2);

/// What a node gossips about its models.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Advert {
    budget_bytes: u64,
    demand: BTreeMap<ModelId, Demand>,
    /// The load that hosting runs for, and the share that it offers.
    offers: BTreeMap<ModelId, (u64, u64)>,
}

/// One model on one node.
#[derive(Default)]
struct Deployment {
    admission: Admission,
    held: Held,
    is_ready: bool,
    waiting_since: BTreeMap<Ticket, Instant>,
    started: Vec<Instant>,
    last_ran: Option<Instant>,
}

/// What a process knows of the models; cloning the handle is cheap.
#[derive(Clone, Default)]
pub struct Memory {
    deployments: Arc<Mutex<BTreeMap<ModelId, Deployment>>>,
    own: Arc<Mutex<Option<(Advert, Instant)>>>,
    heard: Arc<Mutex<BTreeMap<NodeId, (Advert, Instant)>>>,
}

impl Memory {
    pub fn advert(&self) -> Option<Advert> {
        self.own.lock().unwrap().as_ref().map(|(advert, _)| advert.clone())
    }

    pub fn hear(&self, node: NodeId, advert: Advert, now: Instant) {
        let mut heard = self.heard.lock().unwrap();
        if heard.get(&node).is_none_or(|(known, _)| *known != advert) {
            heard.insert(node, (advert, now));
        }
    }

    fn with<T>(&self, id: ModelId, look: impl FnOnce(&mut Deployment) -> T) -> T {
        look(self.deployments.lock().unwrap().entry(id).or_default())
    }
}

/// What the tasks of a process share.
#[derive(Clone)]
pub struct Driver {
    setup: Setup,
    node: Node,
    log: Log,
    scene: Scene,
    is_after_restart: bool,
}

impl Driver {
    /// Starts the tasks of a process whose log is open.
    pub fn start(setup: Setup, node: Node, log: Log, scene: Scene) -> Self {
        let is_after_restart = !scene.truth().started.insert(setup.machine);
        let driver = Self { setup, node, log, scene, is_after_restart };
        let simulation = &driver.setup.simulation;
        simulation.spawn(driver.clone().observe());
        simulation.spawn(driver.clone().supervise());
        simulation.spawn(driver.clone().report());
        simulation.spawn(driver.clone().purge());
        simulation.spawn(driver.clone().plan());
        simulation.spawn(driver.clone().place());
        driver
    }

    fn whole(&self) -> Replicated {
        self.log.replicated().borrow().clone()
    }

    fn check(&self, checked: Result<(), String>) {
        checked.unwrap_or_else(|what| self.setup.checker.violated(what));
    }

    async fn sleep(&self, duration: Duration) {
        self.setup.simulation.sleep(duration).await;
    }

    fn members(&self) -> MeshFacts {
        node::facts(&self.node, &self.log, 0)
    }

    fn adverts(&self) -> BTreeMap<NodeId, (Advert, Instant)> {
        let mut adverts = self.node.models.heard.lock().unwrap().clone();
        adverts.extend(self.node.models.own.lock().unwrap().clone().map(|own| (self.log.node_id(), own)));
        adverts
    }

    fn facts(&self) -> Facts {
        let (Replicated { state, mut extensions, .. }, members) = (self.whole(), self.members());
        if self.scene.has(Bug::IgnoresPins) {
            Arc::make_mut(&mut extensions).pinned.clear();
        }
        let (adverts, now) = (self.adverts(), self.setup.simulation.now());
        let mut facts = Facts::new(members.node, members.leader, state, extensions);
        facts.sizes = facts.state.models.keys().map(|id| (*id, catalog::facts(*id).sizes.clone())).collect();
        for (id, member) in members.members {
            let advert = adverts.get(&id);
            let mut node = NodeFacts::new(member.liveness, advert.map(|(it, _)| catalog::budget(it.budget_bytes)));
            if let Some((advert, said)) = advert {
                node.demand = advert.demand.iter().map(|(id, demand)| (*id, demand.aged(now - *said))).collect();
            }
            facts.nodes.insert(id, node);
        }
        facts
    }

    /// Has every version of the log checked, and the scoped handles against it.
    async fn observe(self) {
        let (mut whole, scoped) = (self.log.replicated(), MODELS.map(|id| (id, self.log.for_model(id).replicated())));
        loop {
            let now = whole.borrow_and_update().clone();
            let checked = self.scene.truth().applied(&now);
            self.check(checked);
            if let Some((id, _)) = scoped.iter().find(|(id, scoped)| *scoped.borrow() != now.for_model(*id)) {
                self.setup.checker.violated(format!("the scoped log of {} is not the projection", name(*id)));
            }
            if whole.changed().await.is_err() {
                return;
            }
        }
    }

    /// Starts and stops hosting, loads experts, and keeps the advert current.
    async fn supervise(self) {
        let (me, budget) = (self.log.node_id(), self.scene.truth().budgets[self.setup.machine.0]);
        let budget = if self.scene.has(Bug::OverstatesItsBudget) { 2 * budget } else { budget };
        loop {
            let (Replicated { state, extensions, .. }, down) = (self.whole(), self.members().down());
            let mut advert = Advert { budget_bytes: budget, ..Advert::default() };
            for id in MODELS {
                let resident = extensions.resident(&state, id);
                let placement = extensions.placement(&state, id);
                self.node.models.with(id, |deployment| {
                    deployment.admission.follow(Residence::of(resident.as_ref(), me));
                    match deployment.admission.duty() {
                        Some(Duty::Start { load }) => deployment.admission.hosting_started(load),
                        Some(Duty::Stop) => {
                            deployment.held.clear();
                            deployment.admission.hosting_stopped();
                        }
                        _ => {}
                    }
                    let hosted = resident.as_ref().filter(|_| deployment.admission.is_hosting());
                    advert.offers.extend(hosted.map(|it| (id, (it.load, it.share(me).unwrap_or(budget)))));
                    deployment.is_ready = false;
                    if let Some(placement) = placement.filter(|_| hosted.is_some()) {
                        let assigned = placement.of(me).map(|(expert, replica)| (expert, replica.precision));
                        self.load(id, &assigned.collect(), &mut deployment.held);
                        let is_hosted = |expert| placement.hosts(expert).any(|(node, _)| !down.contains(&node));
                        deployment.is_ready = placement.replicas.keys().copied().all(is_hosted);
                    }
                    if state.models.contains_key(&id) {
                        advert.demand.insert(id, self.demand(deployment));
                    }
                });
            }
            self.publish(advert);
            self.sleep(TICK).await;
        }
    }

    /// Takes a step towards holding what is `assigned`. The blobs of a removed model are nowhere to be had.
    fn load(&self, id: ModelId, assigned: &Held, held: &mut Held) {
        steps::to_drop(assigned, held).iter().for_each(|expert| _ = held.remove(expert));
        let mut truth = self.scene.truth();
        if truth.latest.state.models.contains_key(&id) {
            for (expert, precision) in steps::to_load(assigned, held, |_| true).into_iter().flatten().take(6) {
                held.insert(expert, precision);
                truth.loaded.insert((self.log.node_id(), id, expert, precision));
                truth.disks.entry(self.setup.machine).or_default().insert(id);
            }
        }
    }

    fn demand(&self, deployment: &mut Deployment) -> Demand {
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
        demand
    }

    /// Replaces the advert at once if somebody may be waiting for the change, after a second if the requests have changed.
    fn publish(&self, advert: Advert) {
        let (mut own, now) = (self.node.models.own.lock().unwrap(), self.setup.simulation.now());
        let is_due = own.as_ref().is_none_or(|(before, said)| {
            let counts = |demand: &Demand| (demand.waiting, demand.running, demand.per_minute);
            let is_late = now - *said >= Duration::from_secs(1);
            let mut pairs = advert.demand.values().zip(before.demand.values());
            advert.offers != before.offers
                || !advert.demand.keys().eq(before.demand.keys())
                || pairs.any(|(new, old)| new.is_urgent_after(old) || (is_late && counts(new) != counts(old)))
        });
        if is_due {
            *own = Some((advert, now));
        }
    }

    /// Tells the log which replicas are ready and which drains are done.
    async fn report(self) {
        let (node, logs) = (self.log.node_id(), MODELS.map(|id| (id, self.log.for_model(id))));
        loop {
            for (model, log) in &logs {
                let (state, model) = (log.state().borrow().clone(), *model);
                let (command, drain) = self.node.models.with(model, |Deployment { admission, held, .. }| {
                    let drain = match (admission.duty(), admission.residence()) {
                        (Some(Duty::ReportDrained { drain }), _) => Some(drain),
                        (_, Residence::Draining { drain, is_reported: false, .. }) => {
                            self.scene.has(Bug::ReportsDrainedAtOnce).then_some(drain)
                        }
                        _ => None,
                    };
                    (correction(&state, node, held, admission.is_hosting().then_some(model)), drain)
                });
                if let Some(drain) = drain {
                    let _ = log.update(Update::Drained { model, node, drain }, PROPOSE_DEADLINE).await;
                } else if let Some(command) = command {
                    let _ = log.propose(command, PROPOSE_DEADLINE).await;
                }
            }
            self.sleep(2 * TICK).await;
        }
    }

    /// Deletes removed models once their hosting has stopped and this node's log is known to be current.
    async fn purge(self) {
        let node = self.log.node_id();
        let due = || {
            let is_stopped = |id: ModelId| self.node.models.with(id, |it| it.admission.hosted().is_none());
            let whole = self.whole();
            let mut removed = whole.extensions.removed.iter();
            removed.find(|(id, it)| it.awaits(node) && is_stopped(**id)).map(|(id, it)| (*id, it.number))
        };
        loop {
            if due().is_some()
                && self.log.update(Update::Sync, PROPOSE_DEADLINE).await == Ok(Ok(()))
                && let Some((model, removal)) = due()
            {
                if !(self.is_after_restart && self.scene.has(Bug::KeepsBlobsAfterARestart)) {
                    let mut truth = self.scene.truth();
                    let had = truth.disks.entry(self.setup.machine).or_default().remove(&model);
                    truth.tally.freed_on_return += u64::from(had && self.is_after_restart);
                }
                let _ = self.log.update(Update::Freed { model, node, removal }, PROPOSE_DEADLINE).await;
            }
            self.sleep(5 * TICK).await;
        }
    }

    /// Decides which models are loaded.
    async fn plan(self) {
        let mut planner = ModelPlanner::default();
        loop {
            let facts = self.facts();
            let step = planner.step(&facts, self.setup.simulation.now());
            if let Some(update) = step.update {
                let outcome = self.log.update(update.clone(), PROPOSE_DEADLINE).await;
                trace(&format!("{:?} {}: {outcome:?}", self.setup.simulation.elapsed(), step.reason));
                match (outcome, update) {
                    (Ok(Ok(())), Update::Reside(change)) => {
                        let checked = self.scene.truth().changed(&facts, &change);
                        self.check(checked);
                    }
                    (Ok(Err(refusal @ UpdateRefusal::Residency(_))), _) => self.check(Err(refusal.to_string())),
                    _ => {}
                }
            }
            self.sleep(step.again_in.map_or(PLAN_PERIOD, |again| again.clamp(TICK, PLAN_PERIOD))).await;
        }
    }

    /// Keeps the voters current, and places each loaded model within its shares.
    async fn place(self) {
        let (mut membership, mut leaders) = (Leader::default(), BTreeMap::<u64, (Leader, Log)>::new());
        let context = |log: &Log| {
            let mut context = MeshContext::default();
            context.extensions = log.extensions().borrow().clone();
            context
        };
        loop {
            for effect in membership.step_membership(&self.members(), &context(&self.log), self.setup.simulation.now())
            {
                if let Effect::ReconcileVoters(presence) = effect {
                    let _ = self.log.reconcile(presence).await;
                }
            }
            let whole = self.whole();
            let residency = whole.extensions.residency(&whole.state);
            leaders.retain(|load, _| residency.values().any(|resident| resident.load == *load));
            for (id, resident) in residency {
                let (leader, log) =
                    leaders.entry(resident.load).or_insert_with(|| (Leader::default(), self.log.for_model(id)));
                let (mut facts, adverts) = (node::facts(&self.node, log, 0), self.adverts());
                facts.model = Some(catalog::facts(id).clone());
                for (node, MemberFacts { liveness, offer }) in &mut facts.members {
                    let is_current = |(load, bytes): &&(u64, u64)| {
                        *load == resident.load && resident.share(*node).is_none_or(|share| share == *bytes)
                    };
                    let offered = adverts.get(node).and_then(|(advert, _)| advert.offers.get(&id)).filter(is_current);
                    *offer =
                        offered.filter(|_| *liveness != Liveness::Down).map(|(_, bytes)| catalog::offer(id, *bytes));
                }
                for effect in leader.step(&facts, &context(log), self.setup.simulation.now()).effects {
                    if let Effect::Propose { command, .. } = effect {
                        let _ = log.propose(command, PROPOSE_DEADLINE).await;
                    }
                }
            }
            self.sleep(2 * PLAN_PERIOD).await;
        }
    }

    /// Sends this node a request, which computes for `duration` once it has started.
    pub fn request(&self, model: ModelId, duration: Duration) {
        let (process, node, is_after_restart) = (self.setup.process, self.log.node_id(), self.is_after_restart);
        let mut truth = self.scene.truth();
        truth.last_request += 1;
        let number = truth.last_request;
        truth.requests.insert(number, Request { process, node, model, load: None, is_after_restart });
        self.setup.simulation.spawn_in(process, self.clone().serve(number, model, duration));
    }

    async fn serve(self, number: u64, model: ModelId, duration: Duration) {
        let (models, simulation) = (&self.node.models, &self.setup.simulation);
        let mut asked = simulation.now();
        let ticket = models.with(model, |deployment| {
            let ticket = deployment.admission.arrive();
            deployment.waiting_since.insert(ticket, asked);
            ticket
        });
        let load = loop {
            let start =
                |it: &mut Deployment| (it.is_ready && it.admission.start(ticket)).then(|| it.admission.residence());
            if let Some(residence) = models.with(model, start) {
                break residence.load();
            }
            if simulation.now() - asked >= REFUSAL_PERIOD {
                asked = simulation.now();
                if self.is_refused(model) {
                    break None;
                }
            }
            self.sleep(TICK).await;
        };
        models.with(model, |deployment| deployment.waiting_since.remove(&ticket));
        if load.is_some() {
            self.scene.truth().requests.entry(number).and_modify(|request| request.load = load);
            models.with(model, |deployment| deployment.started.push(simulation.now()));
            self.sleep(duration).await;
            models.with(model, |deployment| deployment.last_ran = Some(simulation.now()));
        }
        models.with(model, |deployment| deployment.admission.leave(ticket));
        let mut truth = self.scene.truth();
        truth.requests.remove(&number);
        *if load.is_some() { &mut truth.tally.served } else { &mut truth.tally.refused } += 1;
    }

    /// Every model fits the whole mesh, so only a removal or a pinned model is a reason.
    fn is_refused(&self, model: ModelId) -> bool {
        let facts = self.facts();
        !facts.state.models.contains_key(&model)
            || facts.extensions.wishes.get(&model) == Some(&Wish::Remove)
            || matches!(facts.can_load(model), Err(Unloadable::Short(short)) if !short.pinned.is_empty())
    }

    /// Proposes an operator's updates in order, until one fails.
    pub fn operate(&self, updates: Vec<Update>) {
        let log = self.log.clone();
        self.setup.simulation.spawn_in(self.setup.process, async move {
            for update in updates {
                if log.update(update, PROPOSE_DEADLINE).await != Ok(Ok(())) {
                    return;
                }
            }
        });
    }

    /// Whether `coel model load --pin` would be accepted here.
    pub fn may_pin(&self, model: ModelId) -> bool {
        self.facts().can_load(model).is_ok()
    }
}
