//! Chooses the leader's target layout, and decides when to replan.
//!
//! A change of budgets, members or settings triggers replanning at once. If only measurements change, moving layers
//! requires a minimum speedup, because each move costs downloads and a pause. The more recently layers moved, the
//! higher that minimum. A new leader counts its election as a move. A change of precisions does not lower the minimum
//! for another cut of the same devices, or it would release a move that only noise calls for.
//!
//! The first cut relies on benchmarks. The timings of real requests may correct it for a small gain, but only twice.

mod goal;
mod unstaging;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{Cause, Deployment, Layout, MeshState, NodeId, Slot, Split, Stages};

use self::goal::{LayoutGoal, first_reason};
use self::unstaging::without_stages;
use super::causes::Reason;
use super::interim::{Interim, Outage};
use super::limits::MoveLimits;
use super::placing::as_plan;
use super::rollout::{Action, Rollout, RolloutStep};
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
use crate::stages::{Decision, GAIN_MIN, Mode, NoChain, Pressure, SETTLED_GAIN, StageInput, StagedPlan};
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

const NO_SOURCE: &str = "the model stays split by layers, because no member has the whole trunk at the precision that \
                         a node would need; import the model again, or limit that node's --trunk";

/// The leader's target layout.
#[derive(Debug)]
pub(super) enum Aim {
    /// There are no stages and none are wanted, so the expert planner is in charge.
    Experts,
    /// Roll out this layout. It has no stages if the mesh returns to running all layers on every node.
    Layout {
        plan: StagedPlan,
        /// The deployed layout is complete and fits its nodes, so it serves again once a restarted node has loaded it.
        can_wait: bool,
    },
    /// No layout fits. Holds the error message.
    Problem(String),
}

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
    /// Earlier stages, which the planner prefers as it does the deployed ones.
    former: Option<&'a Stages>,
    /// The members that are awaited or given up.
    absent: BTreeSet<NodeId>,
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
    aim: Aim,
    reason: Reason,
    /// See [`Decision::queue_routes`].
    queue_routes: usize,
}

/// The leader's state for stages.
#[derive(Debug, Default)]
pub(super) struct Staging {
    target: Option<LayoutTarget>,
    pub rollout: Rollout,
    interim: Interim,
    /// The nodes with complete copies, while there are no stages.
    pub copies: BTreeSet<NodeId>,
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
    /// Whether `--split experts` was in force when the target was last cleared.
    was_forbidden: bool,
    /// Layers have moved because of outside load that is still present.
    is_displaced: bool,
    /// The inputs and the result of the latest decision, until the driver logs them.
    pub explanation: Option<String>,
}

impl Staging {
    /// The next step towards the target layout for these facts. The planner prefers the `former` stages, as it does the
    /// deployed ones.
    pub fn step(
        &mut self,
        facts: &PlanFacts,
        unavailable: &Unavailable,
        reports: &Arc<BTreeMap<NodeId, HomeReport>>,
        former: Option<&Stages>,
        is_stalled: bool,
        now: Instant,
    ) -> RolloutStep {
        let Some((_, model)) = facts.served() else { return RolloutStep::Experts };
        let deployment = facts.state.deployment(model.id);
        if !deployment.is_staged() && (!facts.has_stages() || facts.state.settings.split == Split::Experts) {
            self.clear_target(facts.state.settings.split);
            return self.rollout.step(facts, model, &Aim::Experts, &Reason::Mesh(Cause::Setting), false, now);
        }
        self.track_deployed(facts, deployment, now);
        if !deployment.is_staged() && !unavailable.waited_for.is_empty() {
            return RolloutStep::Experts;
        }
        let absent = unavailable.all();
        let Some(resources) = facts.resources(model, &absent, facts.state.precision().bounds) else {
            return self.interim.before_offers(facts, model, &absent, reports).map_or(RolloutStep::Wait, |plan| {
                let reason = Reason::Mesh(Cause::FirstPlacement);
                self.rollout.deploy(facts, model, deployment, &plan, plan.layout(), &reason).into()
            });
        };
        let loss = facts.expected_loss().with_stall(is_stalled);
        let situation = Situation { facts, model, deployment, reports, former, absent, loss, now };
        let goal = LayoutGoal::new(facts, model.id, resources, is_stalled);
        if !unavailable.waited_for.is_empty() {
            return self.take_over(&situation, goal, unavailable);
        }
        let seen = self.observe(&situation);
        if !self.target.as_ref().is_some_and(|target| target.is_current(&goal, &seen, deployment)) {
            let Some(target) = self.replan(&situation, goal, seen) else { return RolloutStep::Wait };
            self.target = Some(target);
        }
        let Some(LayoutTarget { aim, reason, goal, .. }) = &self.target else { return RolloutStep::Wait };
        if self.interim.may_help(facts, model) {
            let input = situation.stage_input(&goal.resources);
            if let Some(plan) = self.interim.stand_in(&Outage::new(facts, model, &input), aim, now) {
                return self.rollout.deploy(facts, model, deployment, &plan, plan.layout(), reason).into();
            }
        }
        let is_interim = self.interim.target(&deployment.stages).is_some();
        self.rollout.step(facts, model, aim, reason, is_interim, now)
    }

    /// The step while members are awaited: if the mesh does not serve, the layout that does so soonest without them.
    /// Unless one is deployed, the target stays, so that their return moves nothing.
    fn take_over(&mut self, situation: &Situation<'_>, goal: LayoutGoal, unavailable: &Unavailable) -> RolloutStep {
        let Situation { facts, model, deployment, now, .. } = *situation;
        let input = situation.stage_input(&goal.resources);
        let outage = Outage::new(facts, model, &input);
        if facts.is_served(model) || !outage.calls_for_takeover(&unavailable.waited_for) {
            self.interim.stop_waiting();
            return Action::default().into();
        }
        if goal.has_down_node(facts) {
            return RolloutStep::Wait;
        }
        let aim = self.adopt(situation, &goal, &input, input.decide_under(&goal.pressure));
        let Some(plan) = self.interim.takeover(&outage, &aim, unavailable, now) else {
            return Action::default().into();
        };
        let reason = Reason::Nodes(unavailable.waited_for.iter().map(|&node| (node, Cause::Down)).collect());
        let action = self.rollout.deploy(facts, model, deployment, &plan, plan.layout(), &reason);
        let seen = self.observe(situation);
        self.target = Some(LayoutTarget { goal, seen, aim, reason, queue_routes: 0 });
        action.into()
    }

    /// Whether time alone may change the next step.
    pub fn has_deadline(&self) -> bool {
        self.rollout.failure().is_some() || self.interim.has_deadline()
    }

    /// Leaves the placement to the expert planner.
    fn clear_target(&mut self, split: Split) {
        self.copies.clear();
        self.target = None;
        self.interim = Interim::default();
        self.was_forbidden = split == Split::Experts;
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
        let Situation { facts, now, .. } = *situation;
        if goal.has_down_node(facts) {
            return None;
        }
        self.interim.search_again();
        let change = self.change_to(&goal, &facts.state);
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
        let moves_layers = decision.as_ref().is_ok_and(|decision| !decision.is_incumbent);
        if moves_layers {
            self.count_move(&trigger, &input, now);
        }
        self.is_displaced = goal.pressure != Pressure::default() && (self.is_displaced || moves_layers);
        let queue_routes = decision.as_ref().map_or(0, |decision| decision.queue_routes);
        let aim = self.adopt(situation, &goal, &input, decision);
        let change = change.or_else(|| self.change_of_queues(deployed, &aim, queue_routes));
        if is_interim && matches!(&aim, Aim::Layout { plan, .. } if plan.stages == *deployed) {
            self.interim.keep();
        }
        let reason = match self.target.take_if(|_| is_interim && change.is_none()) {
            Some(awaited) => awaited.reason,
            None => self.reason(facts, &goal, change).given(facts),
        };
        Some(LayoutTarget { goal, seen, aim, reason, queue_routes })
    }

    /// The cause of the change from the `deployed` stages to `aim`, if it adds or drops routes for queued requests.
    fn change_of_queues(&self, deployed: &Stages, aim: &Aim, queue_routes: usize) -> Option<Reason> {
        let Aim::Layout { plan, .. } = aim else { return None };
        let routes_before = self.target.as_ref()?.queue_routes;
        match (plan.stages.len().cmp(&deployed.len()), queue_routes.cmp(&routes_before)) {
            (Ordering::Greater, Ordering::Greater) => Some(Reason::Mesh(Cause::Queueing)),
            (Ordering::Less, Ordering::Less) => Some(Reason::Mesh(Cause::QueueingEnded)),
            _ => None,
        }
    }

    /// The cause of the change from the present target to `goal`. `None` if only measurements differ.
    fn change_to(&self, goal: &LayoutGoal, state: &MeshState) -> Option<Reason> {
        match &self.target {
            Some(target) => target.goal.change_to(goal, state),
            None => self.was_forbidden.then_some(Reason::Mesh(Cause::Setting)),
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
        input.incumbents.extend(situation.former.cloned());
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

    /// Turns `decision` into an aim. If the mesh stays without stages, records the nodes with complete copies.
    fn adopt(
        &mut self,
        situation: &Situation<'_>,
        goal: &LayoutGoal,
        input: &StageInput<'_>,
        decision: Result<Decision, NoChain>,
    ) -> Aim {
        let Situation { facts, model, deployment, reports, .. } = *situation;
        let has_homes = input.devices.iter().any(|device| device.whole_trunk.is_some());
        let can_wait = situation.can_wait(input);
        match decision.map(|decision| decision.mode) {
            Ok(Mode::Staged(plan)) => Aim::Layout { plan, can_wait },
            Ok(Mode::Whole(_)) if !input.can_be_whole() => Aim::Problem(NO_SOURCE.into()),
            Ok(Mode::Whole(copies)) if deployment.is_staged() => {
                without_stages(facts, model, goal, &situation.absent, &copies, reports, can_wait)
            }
            Ok(Mode::Whole(copies)) => {
                self.copies = copies;
                Aim::Experts
            }
            // The expert planner reports the shortfall, and keeps a partial placement accurate.
            Err(_) if has_homes && !deployment.is_staged() => Aim::Experts,
            Err(no_chain) => Aim::Problem(facts.explain(model, no_chain.to_string())),
        }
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

    /// Whether the deployed layout is complete and fits its nodes.
    fn can_wait(&self, input: &StageInput<'_>) -> bool {
        if !self.deployment.is_staged() {
            return self.facts.is_whole_sound(self.model);
        }
        let placed = as_plan(self.facts.state.placement_of(self.model.id));
        input.serves(&Layout::new(self.deployment.stages.clone(), placed.replicas))
    }
}

impl LayoutTarget {
    /// Whether this target still holds. Measurements change constantly, so a rollout finishes before they are
    /// considered again.
    fn is_current(&self, goal: &LayoutGoal, seen: &Observations, deployment: &Deployment) -> bool {
        let pending = deployment.pending.as_ref().map(|pending| &pending.layout.stages);
        let is_under_way = matches!(&self.aim, Aim::Layout { plan, .. } if pending == Some(&plan.stages));
        self.goal == *goal && (self.seen == *seen || is_under_way)
    }
}

/// Whether `decision` only changes the boundaries or the order of the `deployed` stages.
fn is_reshuffle(deployed: &Stages, decision: &Decision) -> bool {
    let Mode::Staged(plan) = &decision.mode else { return false };
    let chain_len = |stages: &Stages| stages.values().map(|stage| stage.layers.start).collect::<BTreeSet<_>>().len();
    !decision.is_incumbent && plan.stages.keys().eq(deployed.keys()) && chain_len(&plan.stages) == chain_len(deployed)
}
