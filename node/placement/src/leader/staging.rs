//! Chooses the leader's target layout, and decides when to replan.
//!
//! A change of budgets, members or settings triggers replanning at once. If only measurements change, moving layers
//! requires a minimum speedup, because each move costs downloads and a pause. The more recently layers moved, the
//! higher that minimum. A new leader counts its election as a move. A change of precisions does not lower the minimum
//! for another cut of the same devices, or it would release a move that only noise calls for.
//!
//! The first cut relies on benchmarks. The timings of real requests may correct it for a small gain, but only twice.

mod goal;
mod pool;
mod refusal;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{Cause, Deployment, MeshState, NodeId, Slot, Stages};

use self::goal::{LayoutGoal, first_reason};
use self::pool::{Pool, Pools};
use self::refusal::NoLayout;
use super::causes::Reason;
use super::interim::{Interim, Outage};
use super::limits::MoveLimits;
use super::restart::Restart;
use super::rollout::{Action, Aim, Rollout};
use super::unavailable::Unavailable;
use crate::budget::StageTimes;
use crate::budget::disk_rate::DiskRates;
use crate::budget::speed_report::SpeedReport;
use crate::cost::device::Depth;
use crate::cost::report::HomeReport;
use crate::cost::timed::is_too_small_to_time;
use crate::experts::loss::ExpectedLoss;
use crate::facts::devices::Resources;
use crate::facts::inputs::{ModelFacts, PlanFacts};
use crate::plan::Candidate;
use crate::stages::{Decision, GAIN_MIN, Mode, NoChain, Pressure, SETTLED_GAIN, StageInput};
use crate::usage::concurrency::Concurrency;

/// After layers have moved, they stay this long unless another layout is [`LARGE_GAIN`] times as fast.
const SETTLE_FOR: Duration = Duration::from_secs(600);
const LARGE_GAIN: f64 = 1.5;
/// Replaces [`LARGE_GAIN`] while speeds are in doubt. A benchmark that a disturbance slows threefold predicts a gain of
/// up to 2 between equal machines.
const DOUBTFUL_GAIN: f64 = 2.5;
/// A gain below `LARGE_GAIN` moves layers only once every node's speed, and the context length of requests, have been
/// steady for this long.
const STEADY_FOR: Duration = Duration::from_secs(300);
/// The corrections of one layout. The second one repairs a first one that a disturbance has caused.
const RECUTS_MAX: usize = 2;
/// The stages of a route advertise their timings within this time of each other.
const TIMES_WAIT: Duration = Duration::from_secs(2);
/// How long a plan waits for the first round trip to a new member.
const PING_WAIT: Duration = Duration::from_secs(2);

const NO_POOL: &str = "the model stays split by layers, because it cannot be split by experts: ";

/// The present conditions for measurements alone to move layers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Hysteresis {
    /// The required speedup. It is infinite while layers are held after a move.
    gain_min: f64,
    /// The time of the latest timings, once all stages have had time to advertise theirs.
    timed_at: Option<Instant>,
    /// The depth of the typical request.
    depth: Depth,
    /// The number of devices with a disturbed benchmark. A repeat that confirms one changes no report.
    disturbed: usize,
}

/// The planning inputs other than the [`LayoutGoal`].
#[derive(Debug, PartialEq)]
struct Observations {
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
    hysteresis: Hysteresis,
    deployed: Stages,
    disks: DiskRates,
    concurrency: Concurrency,
}

/// The inputs of one [step](Staging::step).
struct Situation<'a> {
    facts: &'a PlanFacts,
    model: &'a ModelFacts,
    deployment: &'a Deployment,
    reports: &'a Arc<BTreeMap<NodeId, HomeReport>>,
    restart: &'a Restart,
    unavailable: &'a Unavailable,
    /// The nodes that can run all layers, with their capacities for experts.
    candidates: Vec<Candidate>,
    loss: ExpectedLoss,
    now: Instant,
}

/// The kind of event that has caused a new plan.
struct Trigger {
    /// More than measurements differ from the present target.
    has_changed: bool,
    /// Only measurements or CPU load have changed.
    is_by_speed: bool,
    /// Layers may move regardless of the hysteresis.
    is_urgent: bool,
}

/// A value, and the time when it last changed.
#[derive(Debug, Default)]
struct Tracked<T> {
    value: T,
    changed_at: Option<Instant>,
}

impl<T: PartialEq> Tracked<T> {
    fn set(&mut self, value: T, now: Instant) {
        if value != self.value {
            self.value = value;
            self.changed_at = Some(now);
        }
    }
}

#[derive(Debug)]
struct LayoutTarget {
    goal: LayoutGoal,
    seen: Observations,
    mode: Result<Mode, NoLayout>,
    /// See [`Aim::can_wait`].
    can_wait: bool,
    reason: Reason,
    /// See [`Decision::queue_routes`].
    queue_routes: usize,
}

/// The leader's state for one model's layout.
#[derive(Debug, Default)]
pub(super) struct Staging {
    target: Option<LayoutTarget>,
    pools: Pools,
    rollout: Rollout,
    interim: Interim,
    /// The load to plan for.
    pub concurrency: Concurrency,
    /// The deployed stages, and the time when this leader first saw them.
    deployed: Option<(Stages, Instant)>,
    /// The deployed stages predate this leader, or the outage of one of their nodes. A restart replaces the
    /// measurements behind their cut with a single benchmark.
    may_have_restarted: bool,
    pub limits: MoveLimits,
    /// Each node's speed, and the time since which it has been steady.
    speeds: BTreeMap<NodeId, (SpeedReport, Instant)>,
    /// The devices' timings.
    times: Tracked<BTreeMap<Slot, StageTimes>>,
    /// The depth of the typical request.
    depth: Tracked<Depth>,
    /// The corrections since layers last moved for another reason.
    recuts: usize,
    /// The time since which a plan has been waiting for a first ping.
    unpinged_since: Option<Instant>,
    /// Layers have moved because of outside load that is still present.
    is_displaced: bool,
    /// The inputs and the result of the latest decision, until the driver logs them.
    pub explanation: Option<String>,
}

impl Staging {
    /// The next step towards the target layout for these facts. `None` while some inputs are missing.
    pub fn step(
        &mut self,
        facts: &PlanFacts,
        unavailable: &Unavailable,
        reports: &Arc<BTreeMap<NodeId, HomeReport>>,
        restart: &Restart,
        is_stalled: bool,
        now: Instant,
    ) -> Option<Action> {
        let Some((_, model)) = facts.served() else { return Some(Action::default()) };
        let deployment = facts.state.deployment(model.id);
        self.track_deployed(facts, deployment, now);
        let absent = unavailable.all();
        let bounds = facts.state.precision().bounds;
        let Some(resources) = facts.resources(model, &absent, bounds) else {
            let plan = self.interim.before_offers(facts, model, &absent, reports)?;
            return Some(self.rollout.begin(
                facts,
                model,
                &plan,
                &BTreeSet::new(),
                &Reason::Mesh(Cause::FirstPlacement),
            ));
        };
        let candidates = facts.candidates(model, &absent, bounds)?;
        let loss = facts.expected_loss().with_stall(is_stalled);
        let situation = Situation { facts, model, deployment, reports, restart, unavailable, candidates, loss, now };
        let goal = LayoutGoal::new(facts, model.id, resources, is_stalled);
        if !unavailable.waited_for.is_empty() {
            return self.take_over(&situation, &goal);
        }
        let seen = self.observe(&situation);
        if !self.target.as_ref().is_some_and(|target| target.is_current(&goal, &seen, deployment)) {
            self.target = Some(self.replan(&situation, goal, seen)?);
        }
        let target = self.target.as_ref()?;
        let pool = target.pool(&situation, &mut self.pools, &mut self.limits);
        self.pools.follow(pool.as_ref());
        let aim = target.aim(&situation, pool.as_deref());
        if self.interim.may_help(facts, model) {
            let input = situation.stage_input(&target.goal.resources);
            if let Some(plan) = self.interim.stand_in(&Outage::new(facts, model, &input), &aim, now) {
                return Some(self.rollout.begin(facts, model, &plan, &aim.leaving, aim.reason));
            }
        }
        let is_interim = self.interim.target(&deployment.stages).is_some();
        self.rollout.expire_failure(&aim, now);
        let action = self.rollout.step(facts, model, &aim, is_interim, now);
        if action.is_empty()
            && self.rollout.awaits_retry()
            && let Some(pool) = self.pools.continue_deployed(&situation, &target.goal, &mut self.limits)
        {
            let meanwhile = self.rollout.step(facts, model, &target.aim(&situation, Some(&*pool)), false, now);
            return Some(Action { problem: meanwhile.problem.or(action.problem), ..meanwhile });
        }
        Some(action)
    }

    /// The step while members are awaited: if the mesh does not serve, the layout that does so soonest without them.
    /// Unless one is deployed, the target stays, so that their return moves nothing.
    fn take_over(&mut self, situation: &Situation<'_>, goal: &LayoutGoal) -> Option<Action> {
        let Situation { facts, model, unavailable, now, .. } = *situation;
        let input = situation.stage_input(&goal.resources);
        let outage = Outage::new(facts, model, &input);
        if facts.is_served(model) || !outage.calls_for_takeover(&unavailable.waited_for) {
            self.interim.stop_waiting();
            return Some(Action::default());
        }
        if goal.has_down_node(facts) {
            return None;
        }
        let target = LayoutTarget {
            goal: goal.clone(),
            seen: self.observe(situation),
            mode: situation.mode_of(&input, input.decide_under(&goal.pressure)),
            can_wait: outage.is_sound(),
            reason: Reason::Nodes(unavailable.waited_for.iter().map(|&node| (node, Cause::Down)).collect()),
            queue_routes: 0,
        };
        let pool = target.pool(situation, &mut self.pools, &mut self.limits);
        let aim = target.aim(situation, pool.as_deref());
        let Some(plan) = self.interim.takeover(&outage, &aim, unavailable, now) else {
            return Some(Action::default());
        };
        let action = self.rollout.begin(facts, model, &plan, &aim.leaving, &target.reason);
        self.pools.follow(pool.as_ref());
        self.target = Some(target);
        Some(action)
    }

    /// Whether time alone may change the next step.
    pub fn has_deadline(&self) -> bool {
        self.rollout.awaits_retry() || self.interim.has_deadline()
    }

    /// The nodes that run all layers, and page only because of outside load.
    pub fn paging_for_load(&self, facts: &PlanFacts) -> BTreeSet<NodeId> {
        if facts.state.record().deployment.is_staged() { BTreeSet::new() } else { self.pools.paging_for_load() }
    }

    /// Records since when the stages have been deployed, and whether their nodes may have restarted.
    fn track_deployed(&mut self, facts: &PlanFacts, deployment: &Deployment, now: Instant) {
        if self.deployed.as_ref().is_none_or(|(stages, _)| *stages != deployment.stages) {
            let predates_leader = self.deployed.is_none();
            self.may_have_restarted = predates_leader;
            self.deployed = Some((deployment.stages.clone(), now));
        }
        self.may_have_restarted |= facts.down().into_iter().any(|node| deployment.stages_of(node).next().is_some());
    }

    /// Updates the tracked measurements, and returns the present ones.
    fn observe(&mut self, situation: &Situation<'_>) -> Observations {
        let Situation { facts, deployment, reports, now, .. } = *situation;
        let hysteresis = self.hysteresis(facts, reports, now);
        Observations {
            reports: reports.clone(),
            hysteresis,
            deployed: deployment.stages.clone(),
            disks: facts.disk_rates(),
            concurrency: self.concurrency.clone(),
        }
    }

    /// Plans a new target. `None` if the plan has to wait.
    fn replan(&mut self, situation: &Situation<'_>, goal: LayoutGoal, seen: Observations) -> Option<LayoutTarget> {
        let Situation { facts, model, now, .. } = *situation;
        if goal.has_down_node(facts) {
            return None;
        }
        self.interim.search_again();
        let change = self.target.as_ref().and_then(|target| target.goal.change_to(&goal, &facts.state));
        let mut trigger = self.trigger(&goal, change.is_some(), &facts.state);
        // An interim layout gets no more protection than any other has when a node joins.
        let deployed = &situation.deployment.stages;
        let is_interim = self.interim.target(deployed).is_some();
        trigger.is_urgent |= is_interim;
        trigger.is_by_speed &= !is_interim;
        let mut input = self.planner_input(situation, &goal, &trigger, seen.hysteresis);
        if self.waits_for_pings(facts, &input, now) {
            return None;
        }
        let decision = self.decide(situation, &goal, &mut input, seen.hysteresis);
        self.explanation = Some(self.explain(&input, &goal.pressure, &decision));
        let is_new = decision.as_ref().is_ok_and(|decision| !decision.is_incumbent);
        let queue_routes = decision.as_ref().map_or(0, |decision| decision.queue_routes);
        let mode = situation.mode_of(&input, decision);
        let keeps_stages = mode.as_ref().is_ok_and(|mode| mode.stages() == deployed);
        let moves_layers = is_new && !keeps_stages;
        if moves_layers {
            self.count_move(&trigger, &input, now);
        }
        self.is_displaced = goal.pressure != Pressure::default() && (self.is_displaced || moves_layers);
        let can_wait = Outage::new(facts, model, &input).is_sound();
        let change = change.or_else(|| self.change_of_queues(deployed, mode.as_ref().ok()?.stages(), queue_routes));
        if is_interim && keeps_stages {
            self.interim.keep();
        }
        let reason = match self.target.take_if(|_| is_interim && change.is_none()) {
            Some(awaited) => awaited.reason,
            None => self.reason(facts, &goal, change).given(facts),
        };
        Some(LayoutTarget { goal, seen, mode, can_wait, reason, queue_routes })
    }

    /// The cause of the change from the `deployed` to the `planned` stages, if it adds or drops routes for queues.
    fn change_of_queues(&self, deployed: &Stages, planned: &Stages, queue_routes: usize) -> Option<Reason> {
        let routes_before = self.target.as_ref()?.queue_routes;
        match (planned.len().cmp(&deployed.len()), queue_routes.cmp(&routes_before)) {
            (Ordering::Greater, Ordering::Greater) => Some(Reason::Mesh(Cause::Queueing)),
            (Ordering::Less, Ordering::Less) => Some(Reason::Mesh(Cause::QueueingEnded)),
            _ => None,
        }
    }

    /// The planner's input for `goal`, with the conditions under which it may move layers.
    fn planner_input<'a>(
        &self,
        situation: &'a Situation<'_>,
        goal: &'a LayoutGoal,
        trigger: &Trigger,
        hysteresis: Hysteresis,
    ) -> StageInput<'a> {
        let mut input = situation.stage_input(&goal.resources);
        input.incumbents.extend(situation.restart.stages().cloned());
        input.incumbents.extend(self.interim.target(&situation.deployment.stages).cloned());
        input.concurrency = self.concurrency.clone();
        input.gain_min = if trigger.is_urgent { GAIN_MIN } else { hysteresis.gain_min };
        let is_calm = hysteresis.gain_min.is_finite() && goal.pressure.busy.is_empty();
        let may_recut = is_calm && hysteresis.timed_at.is_some() && self.recuts < RECUTS_MAX;
        if may_recut {
            input.timed = self.times.value.keys().copied().collect();
        }
        // A new leader cannot tell whether budgets have changed, so it may still move layers for precision.
        input.is_held = input.gain_min.is_infinite() && self.target.is_some();
        input
    }

    /// Runs the planner. If it chooses a mere reshuffle that needs a higher gain than `input` has, raises that gain and
    /// runs it again.
    fn decide(
        &self,
        situation: &Situation<'_>,
        goal: &LayoutGoal,
        input: &mut StageInput<'_>,
        hysteresis: Hysteresis,
    ) -> Result<Decision, NoChain> {
        let deployed = &situation.deployment.stages;
        let decision = input.decide_under(&goal.pressure);
        let reshuffle_gain = self.reshuffle_gain(situation.model, deployed, hysteresis);
        let only_reshuffles = decision.as_ref().is_ok_and(|decision| is_reshuffle(deployed, decision));
        let has_same_constraints = self.target.as_ref().is_some_and(|target| target.goal.has_constraints_of(goal));
        if reshuffle_gain > input.gain_min && only_reshuffles && has_same_constraints {
            input.gain_min = reshuffle_gain;
            return input.decide_under(&goal.pressure);
        }
        decision
    }

    /// Counts a move of layers towards the limits on further ones.
    fn count_move(&mut self, trigger: &Trigger, input: &StageInput<'_>, now: Instant) {
        if trigger.is_by_speed {
            self.limits.count(now);
        }
        let is_recut = !input.timed.is_empty();
        self.recuts = if trigger.has_changed { 0 } else { self.recuts + usize::from(is_recut) };
    }

    /// Classifies the step from the present target to `goal`. `has_changed` means that more than measurements differ.
    fn trigger(&self, goal: &LayoutGoal, has_changed: bool, state: &MeshState) -> Trigger {
        let Some(target) = &self.target else {
            return Trigger { has_changed, is_by_speed: false, is_urgent: has_changed };
        };
        let under_new_load = LayoutGoal { pressure: goal.pressure.clone(), ..target.goal.clone() };
        // The load is the only cause if the old goal under the new load does not differ from the new goal.
        let is_by_load = has_changed && under_new_load.change_to(goal, state).is_none();
        // CPU load counts as a measurement.
        let is_by_cpu_load = is_by_load && target.goal.pressure.memory_bytes == goal.pressure.memory_bytes;
        let is_by_speed = !has_changed || is_by_cpu_load;
        // Memory pressure moves layers only if they no longer fit under it, and they move back when it ends.
        let is_urgent = has_changed && !is_by_speed && (!is_by_load || self.is_displaced);
        Trigger { has_changed, is_by_speed, is_urgent }
    }

    /// Whether to delay the plan, because the round trip to some node is unknown and may affect it.
    fn waits_for_pings(&mut self, facts: &PlanFacts, input: &StageInput<'_>, now: Instant) -> bool {
        let is_pinged = |node: NodeId| node == facts.node || facts.round_trips_us.contains_key(&node);
        if !facts.expects_stage_offers || input.devices.iter().all(|device| is_pinged(device.slot.node)) {
            self.unpinged_since = None;
            return false;
        }
        let since = *self.unpinged_since.get_or_insert(now);
        now < since + PING_WAIT && !input.rules_out_chains()
    }

    /// The cause to record for the layout of `goal`. `change` is the difference from the present target's goal.
    fn reason(&self, facts: &PlanFacts, goal: &LayoutGoal, change: Option<Reason>) -> Reason {
        if facts.state.placement_of(goal.model).is_none() {
            return Reason::Mesh(Cause::FirstPlacement);
        }
        change.unwrap_or_else(|| match &self.target {
            Some(target) if target.goal.routing != goal.routing => Reason::Mesh(Cause::Popularity),
            Some(target) if target.goal.is_stalled != goal.is_stalled => Reason::Mesh(Cause::Budget),
            Some(_) => Reason::Mesh(Cause::Traffic),
            None => first_reason(goal, &facts.state.deployment(goal.model).stages, &facts.state),
        })
    }

    /// The speedup that a [reshuffle](is_reshuffle) of the `deployed` stages needs.
    fn reshuffle_gain(&self, model: &ModelFacts, deployed: &Stages, hysteresis: Hysteresis) -> f64 {
        let is_timed = deployed.keys().all(|slot| self.times.value.contains_key(slot));
        let is_doubtful = !is_timed && (self.may_have_restarted || is_too_small_to_time(&model.sizes));
        let is_settled = hysteresis.gain_min < LARGE_GAIN;
        if is_doubtful && !is_settled { hysteresis.gain_min.max(DOUBTFUL_GAIN) } else { hysteresis.gain_min }
    }

    fn explain(&self, input: &StageInput<'_>, pressure: &Pressure, decision: &Result<Decision, NoChain>) -> String {
        let name = |slot: &Slot| format!("{}/{}", slot.node, slot.device);
        let ranges =
            |stages: &Stages| BTreeMap::from_iter(stages.iter().map(|(slot, it)| (name(slot), it.layers.clone())));
        let verdict = match decision {
            Ok(Decision { mode: Mode::Staged(plan), .. }) => format!("stages {:?}", ranges(&plan.stages)),
            Ok(Decision { mode: Mode::Whole(copies), .. }) => format!("no stages, copies on {copies:?}"),
            Err(why) => why.to_string(),
        };
        let devices = input.devices.iter().zip(&input.speeds).map(|(device, speed)| {
            let byte_ps = speed.byte_s.map(|seconds| seconds * 1e12);
            let mac_ps = speed.mac_s.map(|seconds| seconds * 1e12);
            let host = speed.host.map(|host| format!(" {host:.1?}")).unwrap_or_default();
            let times = self.times.value.get(&device.slot).map(|it| (&it.engine.layers, it.engine.phases));
            format!("; {}: byte_ps={byte_ps:.2?} mac_ps={mac_ps:.2?} times={times:?}{host}", name(&device.slot))
        });
        format!(
            "{verdict}; incumbents={:?} requests={} context={} gain_min={} may_recut={} recuts={} {pressure:?}{}",
            Vec::from_iter(input.incumbents.iter().map(ranges)),
            input.concurrency.total,
            input.depth.decode_context(),
            input.gain_min,
            !input.timed.is_empty(),
            self.recuts,
            String::from_iter(devices),
        )
    }

    pub fn hysteresis(
        &mut self,
        facts: &PlanFacts,
        reports: &BTreeMap<NodeId, HomeReport>,
        now: Instant,
    ) -> Hysteresis {
        self.times.set(facts.stage_times(), now);
        let speeds = reports.iter().filter_map(|(&node, report)| {
            let speed = report.speed?;
            let known = self.speeds.get(&node).copied();
            Some((node, known.filter(|(old, _)| old.is_like(speed)).unwrap_or((speed, now))))
        });
        self.speeds = speeds.collect();
        let timed_at = self.times.changed_at.filter(|at| now >= *at + TIMES_WAIT);
        let depth = facts.depth();
        self.depth.set(depth, now);
        let are_times_complete = timed_at == self.times.changed_at;
        let is_steady = are_times_complete
            && self.depth.changed_at.is_none_or(|since| now >= since + STEADY_FOR)
            && self.speeds.values().all(|(_, since)| now >= *since + STEADY_FOR);
        let hold = self.limits.hold(now);
        let gain_min = match self.deployed.as_ref().map_or(Duration::ZERO, |(_, since)| now.duration_since(*since)) {
            age if age < hold => f64::INFINITY,
            age if age < SETTLE_FOR || !is_steady => LARGE_GAIN,
            _ => SETTLED_GAIN,
        };
        Hysteresis { gain_min, timed_at, depth, disturbed: facts.disturbed_devices().len() }
    }
}

impl Situation<'_> {
    fn stage_input<'a>(&'a self, resources: &'a Resources) -> StageInput<'a> {
        self.facts.stage_input(self.model, resources, &self.loss, self.reports)
    }

    /// The layout that `decision` calls for, or the reason that it cannot be deployed.
    fn mode_of(&self, input: &StageInput<'_>, decision: Result<Decision, NoChain>) -> Result<Mode, NoLayout> {
        let is_staged = self.deployment.is_staged();
        let has_homes = !self.candidates.is_empty();
        match decision.map(|decision| decision.mode) {
            Ok(Mode::Whole(_)) if !input.can_be_whole() => Err(NoLayout::TrunkUnobtainable),
            Ok(Mode::Whole(_)) if is_staged && !has_homes => Err(NoLayout::trunk_too_large(self.facts, self.model)),
            Ok(mode) => Ok(mode),
            // The expert planner reports the shortfall, and keeps a partial placement accurate.
            Err(_) if has_homes && !is_staged => Ok(Mode::Whole(BTreeSet::new())),
            Err(no_chain) => Err(NoLayout::NoChain(no_chain)),
        }
    }
}

impl LayoutTarget {
    /// Whether this target still holds. Measurements change constantly, so a rollout finishes before they are
    /// considered again.
    fn is_current(&self, goal: &LayoutGoal, seen: &Observations, deployment: &Deployment) -> bool {
        let pending = deployment.pending.as_ref().map(|pending| &pending.layout.stages);
        let is_under_way = self.mode.as_ref().is_ok_and(|mode| pending == Some(mode.stages()));
        self.goal == *goal && (self.seen == *seen || is_under_way)
    }

    /// The plan for its experts, if every host runs all layers.
    fn pool(&self, situation: &Situation<'_>, pools: &mut Pools, limits: &mut MoveLimits) -> Option<Arc<Pool>> {
        let Ok(Mode::Whole(copies)) = &self.mode else { return None };
        pools.plan(situation, &self.goal, copies, limits)
    }

    /// The layout to roll out: `pool` if there is one, and otherwise the stages of this target.
    fn aim<'a>(&'a self, situation: &Situation<'_>, pool: Option<&'a Pool>) -> Aim<'a> {
        let Situation { facts, model, deployment, unavailable, .. } = *situation;
        let can_wait = self.can_wait;
        let hold = |problem| Aim { plan: None, can_wait, leaving: BTreeSet::new(), problem, reason: &self.reason };
        let pool = match (&self.mode, pool) {
            (_, Some(pool)) => pool,
            (Err(why), None) => return hold(Some(why.problem(facts, model))),
            (Ok(Mode::Staged(plan)), None) => {
                let used: BTreeSet<NodeId> = plan.candidates.iter().map(|candidate| candidate.node).collect();
                let leaving = &(&facts.up() - &used) - &facts.without_share();
                return Aim { plan: Some(plan), can_wait, leaving, problem: None, reason: &self.reason };
            }
            (Ok(Mode::Whole(_)), None) => return hold(None),
        };
        let prefix = if deployment.is_staged() { NO_POOL } else { "" };
        let problem = pool.shortfall.as_ref().map(|why| facts.explain(model, format!("{prefix}{why}")));
        // A new layout must cover the model. An existing one follows a partial plan, so that the log reflects what
        // nodes hold.
        if problem.is_some() && (deployment.is_staged() || facts.state.placement_of(model.id).is_none()) {
            return hold(problem);
        }
        let leaving = facts.state.members.iter().filter(|(_, member)| member.leaving).map(|(&node, _)| node);
        let leaving = leaving.chain(unavailable.gone.iter().copied()).collect();
        let reason = if deployment.is_staged() { &self.reason } else { &pool.reason };
        Aim { plan: Some(&pool.plan), can_wait, leaving, problem, reason }
    }
}

/// Whether `decision` only changes the boundaries or the order of the `deployed` stages.
fn is_reshuffle(deployed: &Stages, decision: &Decision) -> bool {
    let Mode::Staged(plan) = &decision.mode else { return false };
    let chain_len = |stages: &Stages| stages.values().map(|stage| stage.layers.start).collect::<BTreeSet<_>>().len();
    !decision.is_incumbent && plan.stages.keys().eq(deployed.keys()) && chain_len(&plan.stages) == chain_len(deployed)
}
