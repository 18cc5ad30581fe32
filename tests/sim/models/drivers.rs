//! One process of a multi-model mesh. It runs the real planners, admission and reports for each model.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use coel_node::deployment::hosting::broker::Broker;
use coel_node::deployment::hosting::machine::{EngineState, Holding, LastTrunk, Offering, Role};
use coel_node::util::ids::peer_id;
use coel_placement::budget::space::SpaceOffer;
use coel_placement::models::ModelPlanner;
use coel_placement::{
    Admission, Duty, Effect, HomeReport, Leader, Liveness, MemberFacts, PlanFacts, Residence, Ticket,
};
use coel_store::{Holdings, Log, MeshState, ModelId, ModelSnapshot, RunningStage, Update, UpdateRefusal};

use super::Bug;
use super::catalog::{self, MODELS, name};
use super::checks::{Scene, machine_of};
use super::disk::{Disk, Scan};
use super::weights::{DiskAdvert, Guards};
use crate::checker::trace;
use crate::node::{Node, PROPOSE_DEADLINE, Setup};

pub const TICK: Duration = Duration::from_millis(250);
const PLAN_PERIOD: Duration = Duration::from_millis(500);

/// One model on one node.
#[derive(Default)]
pub struct LocalDeployment {
    pub admission: Admission,
    pub engine: Option<EngineState>,
    pub running: Option<RunningStage>,
    pub offering: Option<Arc<Offering>>,
    pub last_trunk: Option<LastTrunk>,
    pub problem: Option<String>,
    /// The problem that the leader's planner reports.
    pub shortage: Option<String>,
    /// Whether the disk has every blob of the model, and the blobs that it has.
    pub inventory: (bool, Option<Holdings>),
    /// With disks: the copies that the last inventory found, how often they have changed, and the space to offer.
    pub scan: Arc<Scan>,
    pub disk_changes: u64,
    pub space: SpaceOffer,
    pub disk: DiskAdvert,
    pub is_ready: bool,
    pub waiting_since: BTreeMap<Ticket, Instant>,
    pub started: Vec<Instant>,
    pub last_ran: Option<Instant>,
    /// The time when the running requests will have ended.
    pub busy_until: Option<Instant>,
}

impl LocalDeployment {
    pub fn is_whole(&self) -> bool {
        self.engine.as_ref().is_some_and(|engine| engine.is_serving && engine.role == Role::Whole)
    }
}

/// The state that the tasks of a process share.
pub struct Shared {
    pub setup: Setup,
    pub node: Node,
    pub log: Log,
    pub scene: Scene,
    pub broker: Broker,
    pub is_after_restart: bool,
    /// Whether this is a history [with disks](super::weights).
    pub has_disks: bool,
    /// The models that may occur in the history.
    models: Vec<ModelId>,
    deployments: [Mutex<LocalDeployment>; catalog::COUNT],
    guards: Mutex<Guards>,
    is_stopping: AtomicBool,
}

/// A handle on a process.
#[derive(Clone)]
pub struct Driver(Arc<Shared>);

impl std::ops::Deref for Driver {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl Driver {
    /// Starts the tasks of a process whose log is open.
    pub fn start(setup: Setup, mut node: Node, log: Log, scene: Scene) -> Self {
        let is_after_restart = scene.truth().machines[setup.machine.0].process.replace(setup.process).is_some();
        let budget = scene.truth().machines[setup.machine.0].budget;
        let broker =
            Broker::new(vec![catalog::limits(if scene.has(Bug::OverstatesItsBudget) { 2 * budget } else { budget })]);
        let (versions, (deployments, guards, is_stopping)) = (scene.truth().versions.clone(), Default::default());
        let has_disks = !versions.is_empty();
        // Clear this copy's handle to the driver, which would form a reference cycle.
        node.driver = Arc::default();
        let driver = Self(Arc::new(Shared {
            setup,
            node,
            log,
            scene,
            broker,
            is_after_restart,
            has_disks,
            models: if has_disks { versions } else { MODELS.into() },
            guards,
            deployments,
            is_stopping,
        }));
        let simulation = &driver.setup.simulation;
        simulation.spawn(driver.clone().observe());
        simulation.spawn(driver.clone().supervise());
        simulation.spawn(driver.clone().report());
        simulation.spawn(driver.clone().keep_disk());
        simulation.spawn(driver.clone().plan());
        simulation.spawn(driver.clone().place());
        if has_disks {
            simulation.spawn(driver.clone().keep_copies());
        }
        driver.scene.truth().machines[driver.machine()].driver = Arc::downgrade(&driver.0);
        driver
    }

    /// The process that runs on a machine.
    pub fn of(scene: &Scene, machine: usize) -> Option<Self> {
        let driver = scene.truth().machines[machine].driver.upgrade().map(Self);
        driver.filter(|it| it.setup.network.has(it.setup.process))
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.setup.simulation.spawn_in(self.setup.process, task);
    }

    pub fn note(&self, what: std::fmt::Arguments<'_>) {
        trace(&format!("{:?} machine {}: {what}", self.setup.simulation.elapsed(), self.machine()));
    }

    pub fn disk<T>(&self, look: impl FnOnce(&mut Disk) -> T) -> T {
        look(&mut self.scene.truth().machines[self.machine()].disk)
    }

    pub fn guards(&self) -> MutexGuard<'_, Guards> {
        self.guards.lock().unwrap()
    }

    /// Waits until this node has applied every committed entry. Returns `false` if that takes too long.
    pub async fn catch_up(&self) -> bool {
        self.log.update(Update::Sync, PROPOSE_DEADLINE).await == Ok(Ok(()))
    }

    /// Waits for as long as one download takes.
    pub async fn transfer(&self) {
        let time = self.scene.truth().download_time;
        self.sleep(time).await;
    }

    pub fn machine(&self) -> usize {
        self.setup.machine.0
    }

    pub fn now(&self) -> Instant {
        self.setup.simulation.now()
    }

    pub fn with<T>(&self, id: ModelId, look: impl FnOnce(&mut LocalDeployment) -> T) -> T {
        look(&mut self.deployments[usize::from(id.0[0])].lock().unwrap())
    }

    pub fn ledger_bytes(&self) -> u64 {
        self.models.iter().filter_map(|id| self.with(*id, |it| Some(it.engine.as_ref()?.ledger.total()))).sum()
    }

    /// Announces a clean shutdown.
    pub fn begin_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.publish();
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    pub fn whole(&self) -> Arc<MeshState> {
        self.log.state().borrow().clone()
    }

    pub fn check(&self, checked: Result<(), String>) {
        checked.unwrap_or_else(|what| self.setup.checker.violated(what));
    }

    pub async fn sleep(&self, duration: Duration) {
        self.setup.simulation.sleep(duration).await;
    }

    /// The members and their liveness, without offers.
    pub fn members(&self) -> PlanFacts {
        use coel_gossip::membership::liveness::Liveness as Seen;
        let (node, state, liveness) = (self.log.node_id(), self.whole(), self.node.liveness.lock().unwrap());
        let members = state.members.iter().map(|(&id, member)| {
            let liveness = match peer_id(&member.peer).and_then(|peer| liveness.get(&peer)) {
                _ if id == node => Liveness::Up,
                Some(Seen::Up) => Liveness::Up,
                Some(Seen::Suspect) | None => Liveness::Suspect,
                Some(Seen::Down) => Liveness::Down,
            };
            (id, MemberFacts { liveness, offer: None })
        });
        let (members, leader) = (members.collect(), *self.log.leader().borrow());
        PlanFacts { node, leader, members, state: ModelSnapshot::new(MODELS[0], state), ..PlanFacts::default() }
    }

    /// The other members' machines that would answer a call now.
    pub fn reachable(&self) -> Vec<usize> {
        let (facts, truth) = (self.members(), self.scene.truth());
        let others = facts.up().into_iter().filter(|node| *node != facts.node);
        let runs = |machine: &usize| truth.machines[*machine].process.is_some_and(|it| self.setup.network.has(it));
        others.map(|node| machine_of(&facts.state.members[&node])).filter(runs).collect()
    }

    /// Checks every state of the log, and that the models' channels agree with it.
    async fn observe(self) {
        let channels = MODELS.into_iter().filter(|_| !self.has_disks).map(|id| (id, self.log.shown_state_for(id)));
        let channels = Vec::from_iter(channels);
        let mut whole = self.log.state();
        loop {
            let now = whole.borrow_and_update().clone();
            let checked = self.scene.truth().applied(&now);
            self.check(checked);
            if let Some((id, _)) = channels.iter().find(|(_, channel)| *channel.borrow() != now) {
                self.setup.checker.violated(format!("the channel of {} has another state", name(*id)));
            }
            if whole.changed().await.is_err() {
                return;
            }
        }
    }

    /// Starts hosting, and keeps the readiness and the advert current.
    async fn supervise(self) {
        loop {
            let state = self.whole();
            for &id in &self.models {
                let is_hosting = self.with(id, |it| {
                    it.admission.follow(Residence::of(state.resident(id).as_ref(), self.log.node_id()));
                    if let Some(Duty::Start { load }) = it.admission.duty() {
                        it.admission.hosting_started(load);
                        self.setup.simulation.spawn(self.clone().host(id));
                    }
                    it.admission.is_hosting()
                });
                let is_ready = is_hosting && self.would_serve(id);
                self.with(id, |it| it.is_ready = is_ready);
            }
            self.publish();
            self.sleep(TICK).await;
        }
    }

    /// Tells the log which replicas and stages are ready and which drains are done.
    async fn report(self) {
        let (node, nothing) = (self.log.node_id(), BTreeMap::new());
        loop {
            for &model in self.whole().models.keys() {
                let state = ModelSnapshot::new(model, self.whole());
                let reports = self.with(model, |it| match (it.admission.duty(), it.admission.residence()) {
                    (Some(Duty::ReportDrained { drain }), _) => vec![Update::Drained { model, node, drain }],
                    (_, Residence::Draining { drain, is_reported: false, .. })
                        if self.scene.has(Bug::ReportsDrainedAtOnce) =>
                    {
                        vec![Update::Drained { model, node, drain }]
                    }
                    _ => {
                        let engine = it.engine.as_ref().filter(|engine| engine.is_serving);
                        let holding = Holding {
                            node,
                            stages: it.running.iter().map(|stage| (0, stage.clone())).collect(),
                            experts: engine.map_or(&nothing, |engine| &engine.held),
                            serving: engine.map(|_| model),
                            is_whole: it.is_whole(),
                            is_too_small: it.offering.as_ref().is_some_and(|offering| offering.trunk.is_none()),
                        };
                        holding.reports(&state)
                    }
                });
                for report in reports {
                    let _ = self.log.update(report, PROPOSE_DEADLINE).await;
                }
            }
            self.sleep(2 * TICK).await;
        }
    }

    /// Keeps the disk inventory current and downloads pending layouts. Deletes a removed model once its hosting has
    /// stopped and the log is current.
    async fn keep_disk(self) {
        let (node, mut listed) = (self.log.node_id(), None);
        let due = || {
            let is_stopped = |id: ModelId| self.with(id, |it| it.admission.hosted().is_none());
            let whole = self.whole();
            let mut removed = whole.removed.iter();
            removed
                .find(|(id, it)| it.awaits(node) && is_stopped(**id) && self.may_purge(**id))
                .map(|(id, it)| (*id, it.number))
        };
        loop {
            let since = self.scene.edits();
            self.guards().marked.clear();
            if due().is_some()
                && self.catch_up().await
                && let Some((model, removal)) = due()
                && ((self.is_after_restart && self.scene.has(Bug::KeepsBlobsAfterARestart)) || self.purge(model, since))
            {
                self.with(model, |it| (it.space, it.disk) = Default::default());
                listed = None;
                let _ = self.log.update(Update::Freed { model, node, removal }, PROPOSE_DEADLINE).await;
            }
            let models =
                if self.has_disks { self.whole().models.keys().copied().collect() } else { self.models.clone() };
            let now = (self.disk(|disk| disk.changes), models);
            if listed.as_ref() != Some(&now) {
                listed.insert(now).1.iter().for_each(|id| self.take_inventory(*id));
            }
            for &id in &self.models {
                let pending = self.whole().deployment(id).pending.clone();
                if let Some(pending) = pending.filter(|pending| !pending.fetched.contains(&node)) {
                    self.prefetch(id, pending.revision, pending.layout).await;
                }
            }
            self.sleep(2 * TICK).await;
        }
    }

    /// Decides which models are loaded.
    async fn plan(self) {
        let mut planner = ModelPlanner::default();
        loop {
            let facts = self.facts();
            let step = planner.decide(&facts, self.setup.simulation.now());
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

    /// Keeps the voters current, and plans each loaded model's stages and experts within its shares.
    async fn place(self) {
        let (mut membership, mut leaders) = (Leader::default(), BTreeMap::<(ModelId, u64), Leader>::new());
        let reports = Arc::new(BTreeMap::from([(self.log.node_id(), HomeReport::default())]));
        loop {
            for effect in membership.decide_membership(&self.members().membership(), self.now()) {
                if let Effect::ReconcileVoters(presence) = effect {
                    let _ = self.log.reconcile(presence).await;
                }
            }
            let whole = self.whole();
            let residency = whole.residency();
            leaders.retain(|(id, load), _| residency.get(id).is_some_and(|resident| resident.load == *load));
            for (id, resident) in residency {
                let facts = self.inputs(id, true);
                let facts = PlanFacts { reports: reports.clone(), ..facts };
                let decisions = leaders.entry((id, resident.load)).or_default().decide(&facts, self.now());
                let note = |what: String| {
                    trace(&format!("{:?} leader, {}: {what}", self.setup.simulation.elapsed(), name(id)))
                };
                if let Some(update) = decisions.update {
                    note(match &update {
                        Update::Deploy { layout, .. } | Update::Prepare { layout: Some(layout), .. } => {
                            let stages = layout.stages.iter().map(|(slot, it)| (slot.node.0, &it.layers, it.trunk));
                            format!("{} {:?}", update.name(), Vec::from_iter(stages))
                        }
                        other => other.name().into(),
                    });
                    let _ = self.log.update(update, PROPOSE_DEADLINE).await;
                }
                for effect in decisions.effects {
                    match effect {
                        Effect::Propose { command, .. } => {
                            note(format!("place {:?}", self.log.propose_for(id, command, PROPOSE_DEADLINE).await));
                        }
                        Effect::Report(report) => {
                            note(format!("{report:?}"));
                            self.with(id, |it| it.shortage = report.problem);
                        }
                        _ => {}
                    }
                }
            }
            self.sleep(PLAN_PERIOD).await;
        }
    }
}
