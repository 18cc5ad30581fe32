//! The leader's duties as a state machine: who may lose a vote, which members to wait for, and what to propose next.
//!
//! Every node runs a [`Leader`]; only the leader's does anything. [`Leader::handle`] takes facts and the time and returns effects, so
//! a driver gathers facts, proposes, and decides nothing. Invariants: the same facts at the same times give the same effects; a plan is
//! proposed with the epoch that it saw; nothing is proposed while what it would be made from is incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{Assignment, Command, ExpertId, ModelId, NodeId, Placement, Precision, Preference, Presence};

use super::inputs::{evidence, expected_loss, why_unobtainable};
use super::safe_step::is_assigned;
use super::{
    Candidate, Current, HomeReport, MeshFacts, ModelFacts, Plan, PlannerInput, Popularity, Since, Unavailable,
    next_safe_step, restore_coverage,
};
use crate::budget::ExpertSizes;

/// A voter that is down this long gives its vote to a learner, if there is one.
const UNSEAT_AFTER: Duration = Duration::from_secs(30);
/// A member that is up this long may be given a vote. Gossip notices within a quarter of a second that a process is gone: one that
/// joins and dies at once is not up any more by then.
const STEADY_AFTER: Duration = Duration::from_secs(2);
/// A member that is up and has not said what it can hold for this long speaks another version, or its device does not start: the others do
/// not wait for it. Some GPUs compile their kernels for many seconds.
const MUTE_AFTER: Duration = Duration::from_secs(30);

/// A member that was admitted and has not been heard of for this long will not come: it was stopped before it knew.
const AWAITED_FOR: Duration = Duration::from_secs(600);

/// What homes need changes all the time. Experts follow it no more often than this, but for a home that has not been heard before.
const REPORTS_TAKEN_EVERY: Duration = Duration::from_secs(60);
/// How often in an hour experts may move because of what homes need, whatever these say.
const MOVES_PER_HOUR: usize = 6;
const HOUR: Duration = Duration::from_secs(3600);

/// What a leader asks of its driver.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Bring the consensus group in line with the members that are there.
    ReconcileVoters(Presence),
    /// Put this command into the log.
    Propose {
        /// The placement.
        command: Command,
        /// Nodes that were counted.
        nodes: usize,
        /// The nodes that are given more than their memory holds, and by how many bytes.
        paged_bytes: BTreeMap<NodeId, u64>,
    },
    /// Remove a member that never came.
    Forget(NodeId),
    /// Show people this; sent where it changed.
    Report(LeaderReport),
}

/// What a leader has to say to people. Nodes that do not lead have nothing to say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderReport {
    /// Why there is no placement, or only a partial one.
    pub problem: Option<String>,
    /// Members that are down and expected back: their experts stay placed on them.
    pub awaited: BTreeSet<NodeId>,
}

/// The leader's state: what it has seen of the members, and what it aims at.
#[derive(Debug, Default)]
pub struct Leader {
    up_since: Since,
    down_since: Since,
    mute_since: Since,
    awaited_since: Since,
    /// Inputs that gave nothing to propose.
    settled: Option<PlanInputs>,
    target: Option<Target>,
    report: LeaderReport,
    /// What homes have measured, as plans count on it, and since when.
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
    reports_taken: Option<Instant>,
    /// When experts moved because of them, within the last hour.
    moved: Vec<Instant>,
}

/// What a plan is made from, besides the model.
#[derive(Debug, PartialEq)]
struct PlanInputs {
    experts: ExpertSizes,
    candidates: Vec<Candidate>,
    preferred: BTreeMap<ExpertId, Precision>,
    preference: Preference,
    leaving: BTreeSet<NodeId>,
    awaited: BTreeSet<NodeId>,
    placement: Option<Placement>,
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
}

/// A plan on its way to being the placement. It stays the target until what it was made from changes. Made again halfway, a plan
/// would start from an intermediate state and move replicas that are being fetched.
#[derive(Debug)]
struct Target {
    of: (ModelId, ExpertSizes, Vec<Candidate>, BTreeMap<ExpertId, Precision>, Preference),
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
    plan: Plan,
}

impl Leader {
    /// Takes note of the facts and says what is to be done now. To be called when facts change, and now and then on the leader.
    pub fn handle(&mut self, facts: &MeshFacts, now: Instant) -> Vec<Effect> {
        self.handle_during_upgrade(facts, &BTreeSet::new(), now)
    }

    /// Like [`Self::handle`], where the members in `incompatible` are running another release. `facts` lists them as down,
    /// but they keep their votes and their experts for as long as that lasts.
    pub fn handle_during_upgrade(
        &mut self,
        facts: &MeshFacts,
        incompatible: &BTreeSet<NodeId>,
        now: Instant,
    ) -> Vec<Effect> {
        self.up_since.update(&facts.up(), now);
        self.down_since.update(&(&facts.down() - incompatible), now);
        self.mute_since.update(&facts.mute(), now);
        let awaited = facts.state.members.iter().filter(|(_, member)| member.awaited).map(|(&node, _)| node).collect();
        self.awaited_since.update(&(&(&awaited - &facts.up()) - incompatible), now);
        let mut effects = Vec::new();
        let mut report = LeaderReport::default();
        if facts.leads() {
            let mut unavailable = self.down_since.unavailable(facts.state.placement.as_ref(), now);
            unavailable.gone.extend(self.mute_since.longer_than(MUTE_AFTER, now));
            for &node in incompatible {
                let holds = facts.state.placement.as_ref().is_some_and(|placed| placed.of(node).next().is_some());
                if holds { &mut unavailable.waited_for } else { &mut unavailable.gone }.insert(node);
            }
            report = self.report.clone();
            let is_first = facts.reports.keys().any(|node| !self.reports.contains_key(node));
            self.moved.retain(|at| now < *at + HOUR);
            let is_due = self.reports_taken.is_none_or(|taken| now >= taken + REPORTS_TAKEN_EVERY);
            let is_due = is_first || is_due && self.moved.len() < MOVES_PER_HOUR;
            let is_news = |(node, report): (&NodeId, &HomeReport)| {
                self.reports.get(node).is_none_or(|before| report.is_news_after(before))
            };
            if is_due && facts.reports.iter().any(is_news) {
                // Who does not answer now has said something before.
                let known = self.reports.iter().filter(|(node, _)| facts.state.members.contains_key(node));
                let known = known.chain(&*facts.reports).map(|(&node, report)| (node, report.clone()));
                (self.reports, self.reports_taken) = (Arc::new(known.collect()), Some(now));
            }
            // A leader that has left still counts votes until another one leads, and plans no more.
            if facts.state.members.contains_key(&facts.node) {
                effects.extend(self.place(facts, unavailable, &mut report, now));
            }
            effects.extend(self.awaited_since.longer_than(AWAITED_FOR, now).into_iter().map(Effect::Forget));
            // After the plan, which is made of these facts: to bring voters up to date takes time, and facts age.
            effects.push(Effect::ReconcileVoters(Presence {
                up: facts.up(),
                // One that may be admitted under its id once more has no vote yet.
                steady: &self.up_since.longer_than(STEADY_AFTER, now) - &awaited,
                lost: self.down_since.longer_than(UNSEAT_AFTER, now),
            }));
        } else {
            (self.settled, self.target, self.reports) = (None, None, Arc::default());
        }
        if report != self.report {
            self.report = report.clone();
            effects.insert(0, Effect::Report(report));
        }
        effects
    }

    /// Plans, and says what to propose where that differs from the placement.
    fn place(
        &mut self,
        facts: &MeshFacts,
        unavailable: Unavailable,
        report: &mut LeaderReport,
        now: Instant,
    ) -> Option<Effect> {
        if super::model_to_serve(&facts.state).is_none() {
            *report = LeaderReport::default();
            return None;
        }
        let (registered, model) = facts.served()?;
        let absent = unavailable.all();
        let candidates = facts.candidates(model, &absent, facts.state.precisions)?;
        let leaving = facts.state.members.iter().filter(|(_, member)| member.leaving).map(|(&node, _)| node);
        let inputs = PlanInputs {
            experts: facts.experts(model, &absent),
            candidates,
            preferred: facts.state.preferred.clone(),
            preference: facts.state.preference,
            leaving: leaving.chain(unavailable.gone.iter().copied()).collect(),
            awaited: unavailable.waited_for,
            placement: facts.placement_of(model.id).cloned(),
            reports: self.reports.clone(),
        };
        if self.settled.as_ref() == Some(&inputs) {
            return None;
        }
        report.awaited.clone_from(&inputs.awaited);
        let PlanInputs { experts, candidates, placement: placed, .. } = &inputs;
        let (wanted, paged_bytes) = match placed {
            Some(placed) if !inputs.awaited.is_empty() => {
                let popularity = Popularity::new(registered.popularity.clone());
                (restore_coverage(placed, candidates, &absent, experts, &popularity), BTreeMap::new())
            }
            // A new leader does not know yet how far the nodes are from one another. What is placed stays until they have said so.
            Some(_) if facts.reports.is_empty() => return None,
            _ => match self.planned(facts, model, &inputs, report, now) {
                Some(plan) => (plan.replicas, plan.paged_bytes),
                None => {
                    self.settled = Some(inputs);
                    return None;
                }
            },
        };
        let replicas: Assignment =
            experts.keys().map(|&expert| (expert, wanted.get(&expert).cloned().unwrap_or_default())).collect();
        if placed.as_ref().is_some_and(|placed| is_assigned(placed, &replicas)) {
            self.settled = Some(inputs);
            return None;
        }
        let (expect, nodes) = (facts.state.epoch(), candidates.len());
        Some(Effect::Propose { command: Command::Place { expect, model: model.id, replicas }, nodes, paged_bytes })
    }

    /// The part of the plan for these inputs that may be proposed now; `None` where there is none.
    fn planned(
        &mut self,
        facts: &MeshFacts,
        model: &ModelFacts,
        inputs: &PlanInputs,
        report: &mut LeaderReport,
        now: Instant,
    ) -> Option<Plan> {
        let PlanInputs { experts, candidates, preferred, preference, leaving, placement: placed, reports, .. } = inputs;
        let nothing = Current::new();
        let current = placed.as_ref().map_or(&nothing, |placed| &placed.replicas);
        let of = (model.id, experts.clone(), candidates.clone(), preferred.clone(), *preference);
        // What homes need may change on the way; the plan is carried out first.
        let is_reached = |plan: &Plan| placed.as_ref().is_some_and(|placed| is_assigned(placed, &plan.replicas));
        let holds = |target: &Target| target.of == of && (target.reports == *reports || !is_reached(&target.plan));
        let follows = |target: &Target| target.of == of && target.reports != *reports && is_reached(&target.plan);
        let by_traffic = self.target.as_ref().is_some_and(follows);
        let target = self.target.take().filter(holds).map(|target| target.plan);
        let planned = match (target, facts.state.models.get(&model.id)) {
            (Some(plan), _) => Ok(plan),
            (None, registered) => {
                let registered = registered?;
                let homes = facts.trunk_bytes(model, candidates.iter().map(|candidate| candidate.node));
                let input = PlannerInput {
                    experts,
                    candidates,
                    current,
                    loss: &expected_loss(registered, &facts.state),
                    evidence: &evidence(registered, model, &facts.members, reports, homes.clone()),
                    homes: &homes,
                    preference: *preference,
                };
                input.plan()
            }
        };
        let wanted = match planned {
            Ok(plan) => {
                report.problem = None;
                if by_traffic && !is_reached(&plan) {
                    self.moved.push(now);
                }
                self.target = Some(Target { of, reports: reports.clone(), plan: plan.clone() });
                plan
            }
            Err(shortfall) => {
                let why = why_unobtainable(model, experts, candidates).unwrap_or_else(|| shortfall.to_string());
                report.problem = Some(why);
                // A first placement that cannot cover the model is not attempted; an existing one is kept true.
                placed.as_ref()?;
                shortfall.partial
            }
        };
        Some(match placed {
            Some(placed) => next_safe_step(wanted, placed, candidates, leaving, experts),
            None => wanted,
        })
    }
}

#[cfg(test)]
mod tests;
