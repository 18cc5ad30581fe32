//! The leader's next placement step: decides when to replan, and which part of the plan to propose.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use coel_store::{Assignment, Cause, Command, Move, NodeId, Placement, Replica};

use super::causes::Reason;
use super::target::{Goal, Settings, Target, TargetChange, first_reason};
use super::unavailable::{Unavailable, restore_coverage};
use super::{Effect, Leader, LeaderReport};
use crate::cost::report::HomeReport;
use crate::experts::planner::{held_as, plan_replicated};
use crate::experts::safe_step::{is_assigned, next_safe_step};
use crate::facts::inputs::{ModelFacts, PlanFacts, evidence, why_unobtainable};
use crate::plan::{Candidate, Current, Plan, assignment};
use crate::search::outlook::PlannerInput;
use crate::search::shed::Loads;
use crate::usage::popularity::Popularity;

/// The inputs of a placement step.
#[derive(Debug, PartialEq)]
pub(super) struct PlanInputs {
    goal: Goal,
    loads: Loads,
    leaving: BTreeSet<NodeId>,
    awaited: BTreeSet<NodeId>,
    /// An awaited member may be back before a copy of its experts has been downloaded.
    is_restarting: bool,
    placement: Option<Placement>,
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
}

/// The best plan for a model that does not fit.
struct PartialPlan {
    /// The shortfall, as a message for users.
    problem: String,
    plan: Plan,
    reason: Reason,
}

impl Leader {
    /// Returns a proposal if the next step differs from the placement, with the move records of the change that it
    /// starts.
    pub(super) fn place(
        &mut self,
        facts: &PlanFacts,
        unavailable: Unavailable,
        report: &mut LeaderReport,
        now: Instant,
    ) -> Option<(Effect, Vec<Move>)> {
        if facts.state.registered().is_none() {
            *report = LeaderReport::default();
            return None;
        }
        let (registered, model) = facts.served()?;
        let absent = unavailable.all();
        let candidates = facts.candidates(model, &absent, facts.state.precision().bounds)?;
        let leaving = facts.state.members.iter().filter(|(_, member)| member.leaving).map(|(&node, _)| node);
        let settings = Settings::of(&facts.state);
        let routing = facts.routing(model.id);
        let is_stalled = self.stall.is_stalled;
        let experts = facts.experts(model, &absent);
        let copies = self.staging.copies.clone();
        let disks = facts.disk_rates();
        let inputs = PlanInputs {
            loads: facts.loads(model, &candidates),
            goal: Goal { model: model.id, experts, candidates, copies, routing, settings, is_stalled, disks },
            leaving: leaving.chain(unavailable.gone.iter().copied()).collect(),
            awaited: unavailable.waited_for,
            is_restarting: !unavailable.restarting.is_empty(),
            placement: facts.state.placement_of(model.id).cloned(),
            reports: self.reports.clone(),
        };
        if self.settled.as_ref() == Some(&inputs) {
            return None;
        }
        report.awaited.clone_from(&inputs.awaited);
        let PlanInputs { goal: Goal { experts, candidates, .. }, placement: placed, .. } = &inputs;
        let matches_placement = |step: &Assignment| placed.as_ref().is_some_and(|placed| is_assigned(placed, step));
        // If the log has accepted the last proposed step, it also has that step's move records.
        if let Some(target) = &mut self.target
            && self.proposed.as_ref().is_some_and(matches_placement)
        {
            target.unrecorded = None;
        }
        self.proposed = None;
        let (wanted, moves) = match placed {
            Some(_) if inputs.is_restarting => {
                self.settled = Some(inputs);
                return None;
            }
            Some(placed) if !inputs.awaited.is_empty() => {
                let popularity = Popularity::new(registered.popularity.clone());
                self.cover_awaited(placed, &inputs, &absent, &popularity)
            }
            // A new leader does not know the latencies yet. Keep the placement until the nodes have reported them.
            Some(_) if facts.reports.is_empty() && !is_outgrown(facts, model, candidates) => return None,
            _ => match self.planned(facts, model, &inputs, report, now) {
                Some(planned) => planned,
                None => {
                    self.settled = Some(inputs);
                    return None;
                }
            },
        };
        let hosts_of = |expert| wanted.replicas.get(expert).cloned().unwrap_or_default();
        let replicas: Assignment = experts.keys().map(|expert| (*expert, hosts_of(expert))).collect();
        let is_placed = matches_placement(&replicas);
        // If only paging changes, propose the same replicas once more to record the cause.
        if is_placed && moves.iter().all(|record| record.paged_bytes == 0) {
            self.settled = Some(inputs);
            return None;
        }
        self.proposed = inputs.awaited.is_empty().then(|| replicas.clone());
        let expect = facts.state.epoch();
        let nodes = candidates.len();
        let command = Command::Place { expect, model: model.id, replicas };
        Some((Effect::Propose { command, nodes, paged_bytes: wanted.paged_bytes }, moves))
    }

    /// Adds replicas of the experts that only `absent` nodes serve, and returns the plan with its move records.
    fn cover_awaited(
        &mut self,
        placed: &Placement,
        inputs: &PlanInputs,
        absent: &BTreeSet<NodeId>,
        popularity: &Popularity,
    ) -> (Plan, Vec<Move>) {
        let PlanInputs { goal: Goal { experts, candidates, .. }, loads, .. } = inputs;
        let replicas = restore_coverage(placed, &loads.limit(candidates), absent, experts, popularity);
        // Cover the remaining experts within the full budgets. If that exceeds a node's allowance, the node
        // pages the excess.
        let mut covered = placed.clone();
        for (expert, nodes) in &mut covered.replicas {
            for (&node, &precision) in &replicas[expert] {
                nodes.entry(node).or_insert(Replica::wanted(precision));
            }
        }
        let replicas = restore_coverage(&covered, candidates, absent, experts, popularity);
        let wanted = Plan { replicas, ..Plan::default() };
        let reason = |cause| Reason::Nodes(inputs.awaited.iter().map(|&node| (node, cause)).collect());
        let moves = reason(Cause::Down).moves(&as_plan(Some(placed)), &wanted);
        if let Some(target) = &mut self.target
            && !moves.is_empty()
        {
            // If the awaited nodes return, the target removes these copies again.
            let from = Plan { paged_bytes: target.plan.paged_bytes.clone(), ..wanted.clone() };
            target.unrecorded = Some(TargetChange { reason: reason(Cause::Joined), from });
        }
        (wanted, moves)
    }

    /// The part of the plan that may be proposed now, and the plan's move records if they are not in the log yet.
    fn planned(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        inputs: &PlanInputs,
        report: &mut LeaderReport,
        now: Instant,
    ) -> Option<(Plan, Vec<Move>)> {
        let PlanInputs { goal, loads, leaving, placement: placed, .. } = inputs;
        let step = |plan: Plan| match placed {
            Some(placed) => {
                let limited = loads.limit_during_steps(&plan, &goal.candidates, &goal.experts);
                next_safe_step(plan, placed, &limited, leaving, &goal.experts)
            }
            None => plan,
        };
        let previous = self.target.take();
        let target = match self.retarget(previous, facts, model, inputs, now)? {
            Ok(target) => target,
            Err(PartialPlan { problem, plan: partial, reason }) => {
                report.problem = Some(problem);
                // A first placement must cover the model. An existing one follows the partial plan, so that the log
                // reflects what nodes hold.
                let from = Plan { paged_bytes: partial.paged_bytes.clone(), ..as_plan(Some(placed.as_ref()?)) };
                let next = step(partial);
                let moves = reason.moves(&from, &next);
                return Some((next, moves));
            }
        };
        report.problem = facts.frozen_problem(model.id, &target.plan);
        let planned = (step(target.plan.clone()), target.moves());
        self.target = Some(target);
        Some(planned)
    }

    /// The target for these inputs, reusing the previous one if they have not changed. `None` if the model is not
    /// registered, and an error if it does not fit.
    fn retarget(
        &mut self,
        previous: Option<Target>,
        facts: &PlanFacts,
        model: &ModelFacts,
        inputs: &PlanInputs,
        now: Instant,
    ) -> Option<Result<Target, PartialPlan>> {
        let PlanInputs { goal, loads, placement: placed, reports, .. } = inputs;
        let is_reached = |plan: &Plan| placed.as_ref().is_some_and(|placed| is_assigned(placed, &plan.replicas));
        // Traffic may change during a rollout. Finish the plan before reacting to it.
        let is_current =
            |target: &&Target| target.goal == *goal && (target.reports == *reports || !is_reached(&target.plan));
        // The previous target, if its full-budget plan still holds. Only the outside load may differ.
        let unchanged = previous.as_ref().filter(is_current);
        if unchanged.is_some_and(|target| target.loads == *loads) {
            return previous.map(Ok);
        }
        let registered = facts.state.registration(model.id)?;
        let Goal { candidates, settings, .. } = goal;
        let experts = &facts.plannable(goal.experts.clone());
        let nothing = Current::new();
        let evidence = evidence(registered, model, facts, reports, candidates.iter().map(|candidate| candidate.node));
        let input = PlannerInput {
            experts,
            candidates,
            current: placed.as_ref().map_or(&nothing, |placed| &placed.replicas),
            loss: &facts.expected_loss().with_stall(goal.is_stalled),
            evidence: &evidence,
            homes: &evidence.load.trunk_bytes,
            preference: settings.preference,
            replicas: settings.replicas,
            copies: &goal.copies,
        };
        // While load has displaced replicas, start from the previous full-budget plan instead of the placement.
        let displaced = previous.as_ref().filter(|target| {
            let is_back = target.plan == target.full && is_reached(&target.plan);
            target.goal.model == goal.model && target.follows_load && !is_back
        });
        let was_displaced = displaced.is_some();
        let has_fewer_replicas =
            previous.as_ref().is_some_and(|target| settings.replicas < target.goal.settings.replicas);
        let full = match unchanged {
            Some(target) => Ok(target.full.clone()),
            None => {
                let start = self.restart.replicas().unwrap_or(input.current);
                let mut current = displaced.map_or_else(|| start.clone(), |target| held_as(&target.full));
                // The planner tolerates surplus replicas, so remove them first if the replica count was lowered.
                if has_fewer_replicas
                    && let Ok(fewer) = plan_replicated(experts, candidates, &current, input.loss, settings.replicas)
                {
                    current = held_as(&fewer);
                }
                PlannerInput { current: &current, ..input }.plan()
            }
        };
        let reason = |full: &Plan| match &previous {
            Some(target) => target.replaced_because(goal, loads, &facts.state).given(facts),
            None => first_reason(goal, loads, &as_plan(placed.as_ref()), full, &facts.state).given(facts),
        };
        let full = match full {
            Ok(full) => full,
            Err(shortfall) => {
                let why = why_unobtainable(model, experts, candidates).unwrap_or_else(|| shortfall.to_string());
                let reason = reason(&shortfall.partial);
                let problem = facts.explain(model, why);
                let plan = loads.shed(&shortfall.partial, &input);
                return Some(Err(PartialPlan { problem, plan, reason }));
            }
        };
        let plan = loads.shed(&full, &input);
        let reason = reason(&full);
        let is_by_traffic = unchanged.is_none() && previous.as_ref().is_some_and(|target| target.goal == *goal);
        if is_by_traffic && !is_reached(&plan) {
            self.staging.limits.count(now);
        }
        let reports = unchanged.map_or(reports, |target| &target.reports).clone();
        let follows_load = plan != full || (was_displaced && unchanged.is_some());
        // The move records start from the last plan that the log has recorded.
        let unrecorded = match previous.filter(|target| target.goal.model == goal.model) {
            Some(target) if target.plan == plan => target.unrecorded,
            Some(Target { unrecorded: Some(change), .. }) => Some(TargetChange { reason, from: change.from }),
            Some(target) => Some(TargetChange { reason, from: target.plan }),
            None => {
                let paged_bytes = if is_reached(&plan) { plan.paged_bytes.clone() } else { BTreeMap::new() };
                Some(TargetChange { reason, from: Plan { paged_bytes, ..as_plan(placed.as_ref()) } })
            }
        };
        Some(Ok(Target { goal: goal.clone(), reports, loads: loads.clone(), full, plan, follows_load, unrecorded }))
    }
}

/// Whether the placement cannot serve from memory. False while a candidate has only just gone down.
fn is_outgrown(facts: &PlanFacts, model: &ModelFacts, candidates: &[Candidate]) -> bool {
    let placed = as_plan(facts.state.placement_of(model.id));
    let pages = |node: &Candidate| placed.bytes_on(model.sizes.experts(), node.node) > node.expert_bytes_max;
    let down = facts.down();
    let are_all_up = candidates.iter().all(|candidate| !down.contains(&candidate.node));
    are_all_up && (!facts.is_whole_sound(model) || candidates.iter().any(pages))
}

/// The placed replicas at their target precisions.
pub(super) fn as_plan(placed: Option<&Placement>) -> Plan {
    Plan { replicas: placed.map(|placed| assignment(&placed.replicas)).unwrap_or_default(), ..Plan::default() }
}
