//! One node's hosting of one loaded model, as a pure state machine.
//!
//! The driver calls [`Machine::next`] with the [`Event`] that ended the last [`Action`], and carries out the next one.
//! Meanwhile it reports changes to [`Machine::observe`], which says when to abandon a download or a wait.
//!
//! The machine works in passes, like a reconciliation loop. A pass is a list of [`Step`]s, each of which compares the
//! engines with the log when it runs. Passes are idempotent, so after a failure or a new placement, the next pass
//! starts from the current state.
//!
//! Invariants: memory is freed before anything is downloaded or loaded; returning memory waits for neither the leader
//! nor another model; an expert is served at its old precision until the new one is loaded.

mod device;
mod encoders;
mod engines;
mod gpu_experts;
mod kv_pool;
mod limit;
mod mtp;
mod paging;
mod protocol;
mod raising;
pub(crate) mod reports;
mod resize;
pub(super) mod roles;
mod settled;
mod survey;
mod trunk;
mod victims;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use coel_placement::{Absences, ModelFacts};
use coel_store::{Epoch, MeshState, NodeId, Precision};
use tracing::{info, warn};

use self::device::{DeviceStep, DeviceView};
pub(super) use self::limit::short_members;
use self::limit::{Limit, Tracker};
pub use self::protocol::*;
pub use self::reports::{Holding, correction};
use self::resize::Allotment;
pub use self::roles::Role;
use self::settled::Settled;
use self::survey::Survey;
use super::HeldExperts;
use crate::util::memo::{Memo, Version};

/// The pause after a pass that failed.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// The pause after a pass that succeeded. Blobs may be damaged or deleted meanwhile.
const RECHECK: Duration = Duration::from_secs(30);
/// Consecutive passes that may end in a transient fault before it is shown as a problem.
const FAILURES_MAX: u32 = 5;
/// How long freed memory stays reserved after the node last shed load, so that the shed experts can return.
const RETURN_WITHIN: Duration = Duration::from_secs(180);
/// The log target of failed loads. A command that waits for the model reports them itself, and filters them out.
const FAILED_LOAD_TARGET: &str = concat!(module_path!(), "::retry");

/// One decision of a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    FollowShare,
    Shrink,
    CheckShrunk,
    Retire,
    SettleLease,
    Survey,
    StartEngines,
    Offer,
    FollowPlacement,
    Device(u8, DeviceStep),
    Finish,
    Rest,
    Recheck,
}

/// The desired state for a pass. The fields are ordered by urgency: the earlier the field that changes, the more kinds
/// of running action are interrupted.
#[derive(Debug, Clone, Default, PartialEq)]
struct Goal {
    allotment: Option<Allotment>,
    /// Whether the engines have to restart.
    is_restart_due: bool,
    /// The best trunk that each engine can obtain.
    trunks: Vec<Option<Precision>>,
    epoch: Epoch,
    limit: Limit,
    /// The log's change counter.
    log_changes: u64,
    failed_reads: u64,
    /// The members that the planner treats as gone.
    gone: BTreeSet<NodeId>,
    /// The memory that each member offers, in bytes.
    offered_memory: Vec<Option<u64>>,
    space_bytes: Option<u64>,
    /// The offered disk space of each member that advertises a limit.
    limited_spaces: Vec<u64>,
    /// The memory that a grown KV pool leaves to encoders and to a pending layout.
    aside_bytes: u64,
}

/// The state of hosting.
#[derive(Debug)]
pub struct Machine {
    setup: Setup,
    around: Surroundings,
    now: Instant,
    absences: Absences,
    tracker: Tracker,
    /// The goal as last observed.
    latest: Goal,
    /// The goal of the current pass.
    goal: Goal,
    steps: VecDeque<Step>,
    actions: VecDeque<Action>,
    running: Option<Action>,
    /// The device of the latest per-device step.
    device: u8,
    /// Whether that device's engine was serving at that step.
    is_device_serving: bool,
    /// Whether that step upgrades a ladder to higher rungs.
    is_raising: bool,
    /// Why the present pass could not raise a rung.
    stall: Option<String>,
    /// The allotment in use. A new one is adopted only once the memory lease covers it.
    allotment: Allotment,
    survey: Option<Survey>,
    offered: Option<Offering>,
    last_trunk: Option<LastTrunk>,
    /// The role of each device; empty while there are no engines.
    roles: Vec<Role>,
    /// The KV pool size of each GPU, in tokens. These pools cannot grow.
    fixed_pools: BTreeMap<u8, usize>,
    /// The GPUs that ran out of memory, with the capacity that is assumed for each.
    gpu_bytes_max: BTreeMap<u8, u64>,
    /// Whether the node has fallen back from the GPU to the CPU.
    is_on_cpu: bool,
    /// Set if the model cannot run here: the reason, the allotment that was tried, and the time of the failure.
    given_up: Option<(String, Allotment, Instant)>,
    /// The time at which the node was last seen shedding load.
    shed_at: Option<Instant>,
    /// The first fault of the present pass.
    fault: Option<(Fault, String)>,
    /// Failed passes in a row, and the message that was logged last.
    failures: (u32, Option<String>),
    next_pass: Instant,
    /// Set while the latest pass has not failed, and its inputs are unchanged.
    settled: Option<Settled>,
    /// Whether the node was shedding load when the latest pass began.
    sheds: bool,
    /// Whether encoders use part of the budget, or the experts that were paged for them have yet to return.
    lends: bool,
    /// The experts of each device, for one state of the log and these roles.
    assigned: Memo<(Version<MeshState>, Vec<Role>), Vec<HeldExperts>>,
}

impl Machine {
    /// Nothing is loaded yet. `last_trunk` comes from the model's previous load.
    pub fn new(setup: Setup, last_trunk: Option<LastTrunk>, around: Surroundings, now: Instant) -> Self {
        Self {
            setup,
            around,
            now,
            absences: Absences::default(),
            tracker: Tracker::default(),
            latest: Goal::default(),
            goal: Goal::default(),
            steps: VecDeque::new(),
            actions: VecDeque::new(),
            running: None,
            device: 0,
            is_device_serving: false,
            is_raising: false,
            stall: None,
            allotment: Allotment::default(),
            survey: None,
            offered: None,
            last_trunk,
            roles: Vec::new(),
            fixed_pools: BTreeMap::new(),
            gpu_bytes_max: BTreeMap::new(),
            is_on_cpu: false,
            given_up: None,
            shed_at: None,
            fault: None,
            failures: (0, None),
            next_pass: now,
            settled: None,
            sheds: false,
            lends: false,
            assigned: Memo::default(),
        }
    }

    /// The value to pass to [`Self::new`] at the model's next load.
    pub fn last_trunk(&self) -> Option<LastTrunk> {
        self.last_trunk.clone()
    }

    /// Why the current pass could not upgrade to a higher rung. It is not reported as a problem, because the model
    /// serves from the lower rung.
    pub(crate) fn stall(&self) -> Option<&str> {
        self.stall.as_deref()
    }

    /// Updates the surroundings. Returns whether the running action should be abandoned.
    pub fn observe(&mut self, around: Surroundings, now: Instant) -> bool {
        self.around = around;
        self.now = now;
        self.latest = self.observe_goal();
        self.should_interrupt()
    }

    /// Advances the timers for outages and memory limits, and derives the goal from the surroundings.
    fn observe_goal(&mut self) -> Goal {
        let now = self.now;
        let Surroundings { facts, adapter_bytes, encoders, .. } = &self.around;
        let gone = self.absences.observe(facts, now).gone;
        let allowance = facts.allowances.get(&facts.node).copied().unwrap_or_default();
        let limit = Limit {
            adapter_bytes: *adapter_bytes,
            encoder_bytes: encoders.bytes,
            needed_kv_tokens: self.around.needed_kv_tokens,
            ..self.tracker.observe(allowance, now)
        };
        let memories = facts.members.values().map(|member| member.offer.as_ref().map(|offer| offer.memory_bytes));
        // If the trunk cannot be swapped later, a peer's brief outage must not lower its precision.
        let absent =
            if self.offered.as_ref().is_some_and(|it| it.is_trunk_fixed) { gone.clone() } else { facts.down() };
        Goal {
            allotment: self.leasable_allotment(),
            is_restart_due: self.is_restart_due(),
            trunks: self.roles.iter().map(|role| self.loadable_trunk(role, &absent)).collect(),
            epoch: facts.state.epoch(),
            limit,
            log_changes: self.around.log_changes,
            failed_reads: self.around.failed_reads,
            gone,
            offered_memory: memories.collect(),
            space_bytes: self.around.space_bytes,
            limited_spaces: facts.stage_offers.values().filter_map(|offer| offer.space_bytes).collect(),
            aside_bytes: encoders.aside_bytes,
        }
    }

    /// Whether the goal has changed in a way that matters to the running action.
    fn should_interrupt(&self) -> bool {
        let latest = &self.latest;
        let goal = &self.goal;
        match self.running {
            Some(Action::Wait(_)) => latest != goal,
            Some(Action::Obtain | Action::AwaitRequests { .. }) => latest.allotment != goal.allotment,
            // Interrupt the first trunk load, but not a swap: a swap blocks requests, and its files are already on
            // disk.
            Some(Action::LoadTrunk(..)) if !self.is_device_serving => {
                self.needs_other_engines() || latest.trunks != goal.trunks
            }
            Some(
                Action::Load(..)
                | Action::LoadMtp { .. }
                | Action::FetchTrunk(..)
                | Action::RestoreFiles(_)
                | Action::AwaitLongRequests(..),
            ) => self.is_outdated(),
            _ => false,
        }
    }

    fn needs_other_engines(&self) -> bool {
        self.latest.allotment != self.goal.allotment || (self.latest.is_restart_due && !self.goal.is_restart_due)
    }

    fn is_outdated(&self) -> bool {
        self.needs_other_engines() || self.latest.epoch != self.goal.epoch || self.latest.limit != self.goal.limit
    }

    /// Takes the `event` that ended the last action, or [`Event::Done`] at the start, and returns the next action.
    pub fn next(&mut self, event: Event, around: Surroundings, engines: &[EngineState], now: Instant) -> Action {
        self.observe(around, now);
        // Any outcome but plain completion calls for another pass, as does a change of the last pass's inputs.
        let is_done = matches!(event, Event::Done);
        let is_shedding = self.is_shedding();
        self.settled.take_if(|settled| !is_done || !settled.holds(&self.around, engines, is_shedding));
        let rejection = self.rejection(&event);
        let ended = self.running.take();
        match rejection {
            Some(rejection) => self.fall_back(rejection),
            None => self.on_event(ended, event, engines),
        }
        self.next_action(engines)
    }

    /// Applies the outcome of the action that has `ended`.
    fn on_event(&mut self, ended: Option<Action>, event: Event, engines: &[EngineState]) {
        match (ended, event) {
            (_, Event::Interrupted) => self.continue_with([]),
            (_, Event::Probed(devices)) => self.probed(&devices, engines),
            (Some(Action::Start(start)), Event::Started(speed)) => {
                if let Some(survey) = &mut self.survey {
                    survey.speeds.entry(start.index).or_insert(speed);
                }
            }
            (Some(action), Event::Failed(fault, why)) => self.failed(&action, fault, why, engines),
            _ => {}
        }
    }

    /// Decides steps, and begins passes, until an action is queued.
    fn next_action(&mut self, engines: &[EngineState]) -> Action {
        loop {
            if let Some(action) = self.actions.pop_front() {
                self.note(&action);
                return self.running.insert(action).clone();
            }
            match self.steps.pop_front() {
                Some(step) if !self.is_outdated() => self.decide(step, engines),
                _ => self.begin_pass(engines),
            }
        }
    }

    /// Records the effect of an action that cannot fail.
    fn note(&mut self, action: &Action) {
        match action {
            Action::Offer(offer) => self.record_offer(offer),
            Action::Withdraw => {
                self.offered = None;
                self.survey = None;
            }
            Action::Start(start) if super::is_gpu(start.device) => {
                self.fixed_pools.insert(start.index, start.kv_tokens);
            }
            Action::SetKvPool(index, Some(tokens)) => {
                if let Some(fixed_tokens) = self.fixed_pools.get_mut(index) {
                    *fixed_tokens = *tokens;
                }
            }
            Action::StopEngines | Action::CarryOver => {
                self.roles.clear();
                self.fixed_pools.clear();
            }
            _ => {}
        }
    }

    fn record_offer(&mut self, offer: &Offering) {
        // Do not remember the trunk precision if exact weights were unobtainable, so that the next load chooses
        // again.
        let best = self.obtainable_trunk(&Role::Whole, &self.around.facts.down());
        self.last_trunk = match offer.trunk {
            Some(trunk) if best == Some(Precision::Exact) => Some((self.allotment.shares.clone(), trunk)),
            _ => None,
        };
        self.offered = Some(offer.clone());
        if let Some((survey, trunk)) = self.survey.as_mut().zip(offer.trunk) {
            survey.whole = Ok(trunk);
        }
    }

    /// Replaces the rest of the pass.
    fn continue_with(&mut self, steps: impl IntoIterator<Item = Step>) {
        self.actions.clear();
        self.steps = steps.into_iter().collect();
    }

    fn do_first(&mut self, steps: impl IntoIterator<Item = Step>) {
        self.steps = steps.into_iter().chain(std::mem::take(&mut self.steps)).collect();
    }

    fn begin_pass(&mut self, engines: &[EngineState]) {
        self.goal = self.latest.clone();
        self.fault = None;
        self.stall = None;
        self.queue_pass();
        self.record_pressure(engines);
        self.settled = Some(Settled::new(&self.around, engines, self.is_shedding()));
    }

    /// Queues the steps of a pass, or the action that has to come before one.
    fn queue_pass(&mut self) {
        use Step::{Finish, FollowPlacement, FollowShare, Offer, SettleLease, StartEngines};
        // Discard the rest of the previous pass.
        self.continue_with([]);
        if self.setup.is_store_only {
            self.actions.push_back(Action::Store);
            self.steps.push_back(Finish);
            return;
        }
        match self.goal.allotment.clone() {
            None => self.actions.push_back(Action::Wait(RECHECK)),
            Some(next) if next.bytes > self.around.leased_bytes => {
                self.actions.push_back(Action::GrowLease(next.bytes))
            }
            Some(next) => {
                self.allotment = next;
                self.steps.extend([
                    FollowShare,
                    SettleLease,
                    Step::Survey,
                    StartEngines,
                    Offer,
                    FollowPlacement,
                    Finish,
                ]);
            }
        }
    }

    /// Records whether the node sheds load, and whether it lends memory to encoders, during this pass.
    fn record_pressure(&mut self, engines: &[EngineState]) {
        let facts = &self.around.facts;
        let limit = self.limit();
        let is_busy = facts.allowances.get(&facts.node).is_some_and(|allowance| allowance.busy);
        let is_short_of_memory = || limit.is_set() && short_members(facts).contains(&facts.node);
        self.sheds = is_busy || limit.critical || is_short_of_memory();
        if self.sheds {
            self.shed_at = Some(self.now);
        }
        let still_pages_for_encoders = self.lends && engines.iter().any(|engine| engine.cache_bytes > 0);
        self.lends = limit.encoder_bytes > 0 || still_pages_for_encoders;
    }

    fn decide(&mut self, step: Step, engines: &[EngineState]) {
        match (step, self.around.facts.model.clone()) {
            (Step::FollowShare, _) => self.follow_share(engines),
            (Step::Shrink, _) => self.shrink(engines),
            (Step::CheckShrunk, _) => self.check_shrunk(engines),
            (Step::Retire, _) => self.retire(engines),
            (Step::SettleLease, _) => self.settle_lease(engines),
            (Step::Finish, _) => self.finish(),
            (Step::Rest, _) => self.rest(engines),
            (Step::Recheck, _) => self.recheck(),
            // The model has been removed.
            (_, None) => {}
            (Step::Survey, Some(model)) => self.begin_survey(&model),
            (Step::StartEngines, Some(model)) => self.start_engines(&model, engines),
            (Step::Offer, Some(model)) => self.offer(&model),
            (Step::FollowPlacement, _) => {
                self.goal.trunks.clone_from(&self.latest.trunks);
                self.do_first(DeviceStep::PASS.iter().flat_map(|steps| on_each(engines, steps)));
            }
            (Step::Device(_, DeviceStep::FlushPrefixCache), _) if !self.limit().is_set() || self.is_settled() => {}
            (Step::Device(index, step), Some(model)) => self.decide_device(index, step, &model, engines),
        }
    }

    fn decide_device(&mut self, index: u8, step: DeviceStep, model: &ModelFacts, engines: &[EngineState]) {
        let inputs = (Version::of(&self.around.facts.state.whole), self.roles.clone());
        let assigned = self.assigned.get(inputs, |_| self.assigned_by_device(model));
        if let Some(device) = DeviceView::new(self, model, engines, index, &assigned) {
            let (actions, next_step) = device.decide(step);
            self.is_device_serving = device.engine.is_serving;
            self.device = index;
            self.is_raising = matches!(step, DeviceStep::RaiseTrunk | DeviceStep::RaiseExperts);
            self.actions.extend(actions);
            self.do_first(next_step.map(|step| Step::Device(index, step)));
        }
    }

    /// Ends the pass with a fault.
    fn fail(&mut self, fault: Fault, why: String) {
        self.fault.get_or_insert((fault, why));
        self.continue_with([Step::Finish]);
    }

    fn finish(&mut self) {
        // Weights whose files have disappeared are still loaded, so that fault needs no early retry.
        let is_loaded = matches!(self.fault, None | Some((Fault::FilesGone, _)));
        self.next_pass = self.now + if is_loaded { RECHECK } else { RETRY };
        self.steps.push_back(Step::Rest);
        if self.roles.is_empty() {
            self.goal.trunks.clear();
        }
        match self.fault.take() {
            None => self.report_success(),
            Some((fault, why)) => self.report_failure(fault, why),
        }
    }

    fn report_success(&mut self) {
        let (_, logged) = std::mem::take(&mut self.failures);
        if logged.is_some() {
            info!("all weights assigned to this node are now loaded");
        }
        self.actions.push_back(Action::SetProblem(None));
    }

    /// Counts a failed pass. A transient fault is shown as a problem only once it has persisted.
    fn report_failure(&mut self, fault: Fault, why: String) {
        let (failed_before, logged) = std::mem::take(&mut self.failures);
        let failed_passes = failed_before + 1;
        self.settled = None;
        if logged.as_ref() != Some(&why) {
            const MESSAGE: &str = "cannot host all assigned weights yet; retrying";
            if fault == Fault::FilesGone {
                // The model still serves, so no command reports this fault.
                warn!(error = why, "{MESSAGE}");
            } else {
                warn!(target: FAILED_LOAD_TARGET, error = why, "{MESSAGE}");
            }
        }
        if fault != Fault::Passing || failed_passes >= FAILURES_MAX {
            self.actions.push_back(Action::SetProblem(Some(why.clone())));
        }
        // Take the inventory again, because the pass may have failed on a full disk.
        if self.survey.is_some() {
            self.actions.push_back(Action::Recheck);
        }
        self.failures = (failed_passes, Some(why));
    }

    /// Waits for the next pass. Under a memory limit, it meanwhile flushes the prefix cache whenever that exceeds the
    /// limit. If it queues no step, [`Self::next_action`] begins the next pass.
    fn rest(&mut self, engines: &[EngineState]) {
        let left = self.next_pass.saturating_duration_since(self.now);
        if !left.is_zero() && self.latest == self.goal {
            let until_next_check = if self.limit().is_set() { left.min(RETRY) } else { left };
            self.actions.push_back(Action::Wait(until_next_check));
            self.steps.extend(on_each(engines, &[DeviceStep::FlushPrefixCache]).chain([Step::Rest]));
        } else if self.is_settled() {
            self.actions.push_back(Action::Recheck);
            self.steps.push_back(Step::Recheck);
        }
    }

    /// Skips the pass that is due, unless the inventory has found a change.
    fn recheck(&mut self) {
        if self.is_settled() {
            self.next_pass = self.now + RECHECK;
            if self.sheds {
                self.shed_at = Some(self.now);
            }
            self.steps.push_back(Step::Rest);
        }
    }

    /// Whether the last pass has ended, and another would change nothing.
    pub(crate) fn is_settled(&self) -> bool {
        let is_resting = self.steps.back().is_none_or(|step| matches!(step, Step::Rest | Step::Recheck));
        is_resting && self.settled.is_some() && self.latest == self.goal && self.around.facts.model.is_some()
    }

    fn limit(&self) -> Limit {
        self.goal.limit
    }

    /// Members that have been down for so long that the mesh plans without them.
    fn gone(&self) -> &BTreeSet<NodeId> {
        &self.latest.gone
    }

    /// Whether the node is shedding load or did so recently. Its free memory is then kept for the shed experts, instead
    /// of going to a larger trunk or KV pool.
    fn is_shedding(&self) -> bool {
        self.shed_at.is_some_and(|at| self.now < at + RETURN_WITHIN)
    }
}

/// Applies `steps` to each engine in turn.
fn on_each(engines: &[EngineState], steps: &[DeviceStep]) -> impl Iterator<Item = Step> {
    engines.iter().flat_map(move |engine| steps.iter().map(|step| Step::Device(engine.index, *step)))
}
