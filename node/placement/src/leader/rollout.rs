//! Takes the mesh from the deployed layout to the target layout.
//!
//! A node whose layers change restarts its engines. If such a node is serving, the new layout is prepared first: nodes
//! download their weights and read them ahead while the old layout still serves. Any other change is deployed at once,
//! and experts move in safe steps.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{Assignment, Command, Deployment, Layout, Move, NodeId, Placement, Precision, Stages, Update};

use super::Effect;
use super::causes::Reason;
use crate::experts::safe_step::{is_assigned, next_safe_step};
use crate::facts::inputs::{ModelFacts, PlanFacts};
use crate::plan::{Plan, as_plan};
use crate::stages::StagedPlan;

/// The base timeout for downloading a pending layout. It grows by one second per [`FETCH_BYTES_S_MIN`] bytes of the
/// largest download of any node.
const FETCH_WAIT: Duration = Duration::from_secs(600);
const FETCH_BYTES_S_MIN: u64 = 10_000_000;
/// A layout that was not downloaded in time is withdrawn, and prepared again after this long.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// The leader's target layout.
#[derive(Debug)]
pub(super) struct Aim<'a> {
    /// `None` if the deployed layout has to stay.
    pub plan: Option<&'a StagedPlan>,
    /// The deployed layout is complete and fits its nodes, so it serves again once a restarted node has loaded it.
    pub can_wait: bool,
    /// The members that the plan no longer uses, but that keep their experts until the new hosts are ready.
    pub leaving: BTreeSet<NodeId>,
    /// The error message if no layout holds the whole model.
    pub problem: Option<String>,
    pub reason: &'a Reason,
}

impl Aim<'_> {
    pub fn stages(&self) -> Stages {
        self.plan.map(|plan| plan.stages.clone()).unwrap_or_default()
    }
}

/// The leader's next step. The default changes nothing.
#[derive(Debug, Default)]
pub(super) struct Action {
    pub effect: Option<Effect>,
    pub update: Option<Update>,
    pub moves: Vec<Move>,
    pub problem: Option<String>,
}

impl Action {
    /// Whether it leaves the log as it is.
    pub fn is_empty(&self) -> bool {
        self.effect.is_none() && self.update.is_none()
    }
}

/// The progress of a change.
#[derive(Debug, Default)]
pub(super) struct Rollout {
    /// The revision of the pending layout, and the time since which this leader has waited for it.
    waiting: Option<(u64, Instant)>,
    failed: Option<FailedDownload>,
    recorded: Option<Recorded>,
}

/// A layout whose download timed out.
#[derive(Debug)]
struct FailedDownload {
    stages: Stages,
    at: Instant,
    /// The error message.
    why: String,
}

/// The expert plan whose move records were last proposed.
#[derive(Debug)]
struct Recorded {
    plan: Plan,
    /// The step that carried the records.
    first_step: Assignment,
}

impl Rollout {
    /// Forgets a download that timed out, once its retry is due or `aim` has other stages.
    pub fn expire_failure(&mut self, aim: &Aim<'_>, now: Instant) {
        self.failed.take_if(|FailedDownload { stages, at, .. }| {
            let is_still_wanted = aim.plan.is_some_and(|plan| plan.stages == *stages);
            now >= *at + RETRY_AFTER || !is_still_wanted
        });
    }

    /// The next step towards `aim`. `is_interim` means that the deployed layout stands in for it.
    pub fn step(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        aim: &Aim<'_>,
        is_interim: bool,
        now: Instant,
    ) -> Action {
        let deployment = facts.state.deployment(model.id);
        let withdrawal = deployment.pending.as_ref().map(|_| Update::Prepare { model: model.id, layout: None });
        let Some(plan) = aim.plan else {
            return Action { update: withdrawal, problem: aim.problem.clone(), ..Action::default() };
        };
        let keeps_stages = plan.stages == deployment.stages;
        // A placement that neither serves nor will serve again is replaced at once.
        let is_usable = keeps_stages || aim.can_wait || facts.is_served(model);
        // An interim layout counts as serving while it loads.
        let needs_preparing =
            |placed: &Placement| (is_interim && !keeps_stages) || interrupts(facts, deployment, placed, &plan.stages);
        let mut action = match facts.state.placement_of(model.id).filter(|_| is_usable) {
            None => self.deploy(facts, model, plan, plan.experts.clone(), aim.reason),
            Some(_) if keeps_stages && withdrawal.is_some() => Action { update: withdrawal, ..Action::default() },
            Some(placed) if keeps_stages && self.is_done(plan, placed) => Action::default(),
            Some(placed) if needs_preparing(placed) => match self.prepare(facts, model, deployment, plan, now) {
                Some(action) => return action,
                None => self.deploy(facts, model, plan, plan.experts.clone(), aim.reason),
            },
            Some(placed) => {
                let next = safe_step(model, placed, plan, &aim.leaving);
                if keeps_stages {
                    self.place(facts, model, placed, plan, next, aim.reason)
                } else {
                    self.deploy(facts, model, plan, next, aim.reason)
                }
            }
        };
        action.problem = aim.problem.clone().or_else(|| facts.frozen_problem(model.id, &plan.experts));
        action
    }

    /// The step towards `plan` in a mesh that does not serve, where preparing it would gain nothing.
    pub fn begin(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        plan: &StagedPlan,
        leaving: &BTreeSet<NodeId>,
        reason: &Reason,
    ) -> Action {
        let keeps_stages = plan.stages == facts.state.deployment(model.id).stages;
        match facts.state.placement_of(model.id).filter(|_| keeps_stages) {
            Some(placed) => self.place(facts, model, placed, plan, safe_step(model, placed, plan, leaving), reason),
            None => self.deploy(facts, model, plan, plan.experts.clone(), reason),
        }
    }

    /// Whether the experts of `plan` are placed and their moves recorded. This is a fast path that avoids copying the
    /// plan.
    fn is_done(&self, plan: &StagedPlan, placed: &Placement) -> bool {
        self.recorded.as_ref().is_some_and(|recorded| recorded.plan == plan.experts)
            && placed.replicas.len() == plan.experts.replicas.len()
            && is_assigned(placed, &plan.experts.replicas)
    }

    /// Whether a layout was withdrawn and will be prepared again.
    pub fn awaits_retry(&self) -> bool {
        self.failed.is_some()
    }

    /// The step to take while `plan` is being downloaded; `None` once every node has its weights.
    fn prepare(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        deployment: &Deployment,
        plan: &StagedPlan,
        now: Instant,
    ) -> Option<Action> {
        let prepare = |layout| Some(Update::Prepare { model: model.id, layout });
        if let Some(FailedDownload { why, .. }) = &self.failed {
            let update = if deployment.pending.is_some() { prepare(None) } else { None };
            return Some(Action { update, problem: Some(why.clone()), ..Action::default() });
        }
        let layout = plan.layout();
        let Some(pending) = deployment.pending.as_ref().filter(|pending| pending.layout == layout) else {
            return Some(Action { update: prepare(Some(layout)), ..Action::default() });
        };
        let mut needed: BTreeSet<NodeId> = layout.stages.keys().map(|slot| slot.node).collect();
        needed.extend(plan.candidates.iter().map(|candidate| candidate.node));
        // Count a down node as missing: until the plan drops it, within seconds, a layout that needs it must not
        // replace one that serves.
        let ready = &pending.fetched - &facts.down();
        let missing = &needed - &ready;
        if missing.is_empty() {
            return None;
        }
        self.waiting.take_if(|(revision, _)| *revision != pending.revision);
        let (_, since) = *self.waiting.get_or_insert((pending.revision, now));
        let expert_bytes =
            missing.iter().map(|&node| plan.experts.bytes_on(model.sizes.experts(), node)).max().unwrap_or(0);
        let download_bytes = expert_bytes + model.sizes.stored_trunk_bytes(Precision::Exact);
        let wait = FETCH_WAIT + Duration::from_secs(download_bytes / FETCH_BYTES_S_MIN);
        if now < since + wait {
            return Some(Action::default());
        }
        let why = format!(
            "{} did not download the weights for new stages within {} minutes, so the present layout stays and the change is \
             tried again later; `coel status` on that node shows why",
            facts.state.labels().list(missing.iter().copied()),
            wait.as_secs() / 60
        );
        self.failed = Some(FailedDownload { stages: plan.stages.clone(), at: now, why: why.clone() });
        Some(Action { update: prepare(None), problem: Some(why), ..Action::default() })
    }

    /// Proposes the stages of `plan`, with `step` as the first step towards its experts.
    fn deploy(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        plan: &StagedPlan,
        step: Plan,
        reason: &Reason,
    ) -> Action {
        let deployment = facts.state.deployment(model.id);
        let before = as_plan(facts.state.placement_of(model.id));
        let moves = reason.stage_moves((&deployment.stages, &before), (&plan.stages, &plan.experts));
        self.recorded = Some(Recorded { plan: plan.experts.clone(), first_step: step.replicas.clone() });
        if plan.stages == deployment.stages {
            return Action { effect: Some(proposal(facts, model, plan, step)), moves, ..Action::default() };
        }
        let layout = Layout::new(plan.stages.clone(), step.replicas);
        let update = Some(Update::Deploy { expect: facts.state.epoch(), model: model.id, layout });
        Action { update, moves, ..Action::default() }
    }

    /// Proposes the next step of an expert change under the same stages. Only the first step carries move records.
    fn place(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        placed: &Placement,
        plan: &StagedPlan,
        next: Plan,
        reason: &Reason,
    ) -> Action {
        let is_placed = is_assigned(placed, &next.replicas);
        let (is_recorded, paged_before) = match &self.recorded {
            // A first step that the log has not accepted is proposed again with its records.
            Some(recorded) => {
                let is_accepted = is_placed || recorded.first_step != next.replicas;
                (recorded.plan == plan.experts && is_accepted, recorded.plan.paged_bytes.clone())
            }
            None => (false, if is_placed { plan.experts.paged_bytes.clone() } else { BTreeMap::new() }),
        };
        let before = Plan { paged_bytes: paged_before, ..as_plan(Some(placed)) };
        let moves = if is_recorded { Vec::new() } else { reason.moves(&before, &plan.experts) };
        if !is_recorded {
            self.recorded = Some(Recorded { plan: plan.experts.clone(), first_step: next.replicas.clone() });
        }
        // If only paging changes, propose the same replicas once more to record the cause.
        if is_placed && moves.is_empty() {
            return Action::default();
        }
        Action { effect: Some(proposal(facts, model, plan, next)), moves, ..Action::default() }
    }
}

/// The part of the experts of `plan` that may be proposed now.
fn safe_step(model: &ModelFacts, placed: &Placement, plan: &StagedPlan, leaving: &BTreeSet<NodeId>) -> Plan {
    next_safe_step(plan.experts.clone(), placed, &plan.candidates, leaving, model.sizes.experts())
}

/// Places the experts of `step` under the deployed stages.
fn proposal(facts: &PlanFacts, model: &ModelFacts, plan: &StagedPlan, step: Plan) -> Effect {
    let command = Command::Place { expect: facts.state.epoch(), model: model.id, replicas: step.replicas };
    Effect::Propose { command, nodes: plan.candidates.len(), paged_bytes: step.paged_bytes }
}

/// Whether deploying `stages` would restart the engines of a node that is serving.
fn interrupts(facts: &PlanFacts, deployment: &Deployment, placed: &Placement, stages: &Stages) -> bool {
    let serves = |node: NodeId| {
        deployment.has_loaded(placed, node) || placed.of(node).any(|(_, replica)| replica.ready.is_some())
    };
    let down = facts.down();
    facts.state.members.keys().any(|&node| !down.contains(&node) && deployment.restarts(stages, node) && serves(node))
}
