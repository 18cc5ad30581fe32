//! The leader's duties as a state machine: who may lose a vote, which members to wait for, and what to propose next.
//!
//! Every node runs a [`Leader`]; only the leader's does anything. [`Leader::decide`] takes facts and the time and returns effects, so
//! a driver gathers facts, proposes, and decides nothing. Invariants: the same facts at the same times give the same effects; a plan is
//! proposed with the epoch that it saw; nothing is proposed while what it would be made from is incomplete.

pub(crate) mod causes;
pub(crate) mod flips;
mod placing;
mod restart;
mod rollout;
mod staging;
mod stall;
mod target;
pub(crate) mod unavailable;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{Assignment, Command, Move, NodeId, Presence, Update};

use self::placing::PlanInputs;
use self::restart::Restart;
use self::rollout::Step;
use self::staging::Staging;
use self::stall::Stall;
use self::target::Target;
use self::unavailable::{Unavailable, unavailable};
use crate::cost::report::HomeReport;
use crate::facts::inputs::PlanFacts;
use crate::facts::since::Since;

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
/// A node with less of its CPU left than this compute byte is slowed by other programs, and its measurements show that for a while.
const SLOWED_BELOW: u8 = 153;
const SLOWED_FOR: Duration = Duration::from_secs(120);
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

/// The result of one [`Leader::step`].
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Decisions {
    /// What the driver must do.
    pub effects: Vec<Effect>,
    /// What the proposed placement begins, and why. The driver sets their epoch and time, and records them once the log has
    /// accepted the placement. Later steps towards the same plan have none.
    pub moves: Vec<Move>,
    /// A change of the stages to propose before the effects: a layout to prepare, to withdraw or to deploy. `moves` describes a
    /// deployment as it does a placement. Once there is nothing to change, it is the record of the offers that were considered.
    pub update: Option<Update>,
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
    /// The latest step that was proposed towards the target.
    proposed: Option<Assignment>,
    report: LeaderReport,
    /// What homes have measured, as plans count on it, and since when.
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
    reports_taken: Option<Instant>,
    /// When outside load last slowed each node, within [`SLOWED_FOR`].
    slowed: BTreeMap<NodeId, Instant>,
    /// When experts moved because of them, within the last hour.
    moved: Vec<Instant>,
    staging: Staging,
    restart: Restart,
    stall: Stall,
    idle: Option<Idle>,
}

/// The inputs of a step that had nothing to do and no deadline. Comparing them looks at no expert.
#[derive(Debug)]
struct Idle {
    facts: PlanFacts,
    absent: [BTreeSet<NodeId>; 2],
    reports_taken: Option<Instant>,
    gain_min: f64,
    is_stalled: bool,
}

impl Idle {
    fn is_for(&self, facts: &PlanFacts) -> bool {
        Arc::ptr_eq(&self.facts.state, &facts.state)
            && self.facts.has_same_offers(facts)
            && self.facts.reports.keys().eq(facts.reports.keys())
    }
}

impl PartialEq for Idle {
    fn eq(&self, other: &Self) -> bool {
        self.is_for(&other.facts)
            && self.is_stalled == other.is_stalled
            && (&self.absent, self.reports_taken, self.gain_min) == (&other.absent, other.reports_taken, other.gain_min)
    }
}

impl Leader {
    /// Takes note of the facts and says what is to be done now. To be called when facts change, and now and then on the leader.
    pub(crate) fn decide(&mut self, facts: &PlanFacts, now: Instant) -> Decisions {
        let membership = self.decide_membership(facts, now);
        self.mute_since.update(&facts.mute(), now);
        let (mut effects, mut moves, mut update) = (Vec::new(), Vec::new(), None);
        let mut report = LeaderReport::default();
        if facts.leads() {
            let (unavailable, inputs) = self.observe(facts, now);
            let mut idle = Some(inputs);
            report = self.report.clone();
            // A leader that has left still counts votes until another one leads, and plans no more.
            if self.idle != idle && facts.state.members.contains_key(&facts.node) {
                let mut considered = considered(facts, &unavailable);
                let (former, is_stalled) = (self.restart.stages(), self.stall.is_stalled);
                match self.staging.step(facts, &unavailable, &self.reports, former, is_stalled, now) {
                    Step::Experts => {
                        if let Some((effect, begun)) = self.place(facts, unavailable, &mut report, now) {
                            effects.push(effect);
                            moves = begun;
                        }
                        report.problem = report.problem.or_else(|| self.staging.rollout.failure().cloned());
                    }
                    Step::Wait => (considered, idle) = (None, None),
                    Step::Staged(action) => {
                        (self.settled, self.target) = (None, None);
                        report = LeaderReport { problem: action.problem, awaited: unavailable.waited_for };
                        effects.extend(action.effect);
                        (moves, update) = (action.moves, action.update);
                    }
                }
                update = update.or(considered.filter(|_| effects.is_empty()));
                let has_deadline = facts.state.default_record().deployment.pending.is_some()
                    || self.staging.rollout.failure().is_some();
                self.idle = idle.filter(|_| effects.is_empty() && update.is_none() && !has_deadline);
            }
            // After the plan, which is made of these facts: to bring voters up to date takes time, and facts age.
            effects.extend(membership);
        } else {
            (self.settled, self.target, self.reports) = (None, None, Arc::default());
            (self.staging, self.restart, self.stall, self.idle) = Default::default();
        }
        if report != self.report {
            self.report = report.clone();
            effects.insert(0, Effect::Report(report));
        }
        Decisions { effects, moves, update }
    }

    /// Takes note of the facts, and returns whether [`Self::decide`] would return only the membership duties. It never plans.
    pub(crate) fn stays_idle(&mut self, facts: &PlanFacts, now: Instant) -> bool {
        if !self.idle.as_ref().is_some_and(|idle| idle.is_for(facts)) {
            return false;
        }
        self.decide_membership(facts, now);
        self.mute_since.update(&facts.mute(), now);
        let (_, inputs) = self.observe(facts, now);
        self.idle == Some(inputs)
    }

    /// Advances a leader's timers, and returns what a plan depends on.
    fn observe(&mut self, facts: &PlanFacts, now: Instant) -> (Unavailable, Idle) {
        let mut unavailable = unavailable(facts, &self.down_since, now);
        unavailable.gone.extend(self.mute_since.longer_than(MUTE_AFTER, now));
        self.restart.observe(facts, &unavailable.gone, now);
        if !self.idle.as_ref().is_some_and(|idle| idle.is_for(facts)) {
            self.stall.observe(facts, now);
        }
        self.stall.advance(now);
        let is_first = facts.reports.keys().any(|node| !self.reports.contains_key(node));
        self.moved.retain(|at| now < *at + HOUR);
        let is_due = self.reports_taken.is_none_or(|taken| now >= taken + REPORTS_TAKEN_EVERY);
        let is_due = is_first || is_due && self.moved.len() < MOVES_PER_HOUR;
        self.note_slowed(facts, now);
        if is_due {
            self.take_reports(facts, now);
        }
        let inputs = Idle {
            facts: facts.clone(),
            absent: [unavailable.waited_for.clone(), unavailable.gone.clone()],
            reports_taken: self.reports_taken,
            gain_min: self.staging.gain_min(&self.reports, now),
            is_stalled: self.stall.is_stalled,
        };
        (unavailable, inputs)
    }

    /// Only the duties that concern members and no model: [`Effect::Forget`] and [`Effect::ReconcileVoters`]. With several
    /// models, one `Leader` does these, and each loaded model has another for its placement.
    pub(crate) fn decide_membership(&mut self, facts: &PlanFacts, now: Instant) -> Vec<Effect> {
        let incompatible = &facts.incompatible;
        self.up_since.update(&facts.up(), now);
        self.down_since.update(&(&facts.down() - incompatible), now);
        let awaited = facts.state.members.iter().filter(|(_, member)| member.awaited).map(|(&node, _)| node).collect();
        self.awaited_since.update(&(&(&awaited - &facts.up()) - incompatible), now);
        if !facts.leads() {
            return Vec::new();
        }
        let voters = Effect::ReconcileVoters(Presence {
            up: facts.up(),
            // One that may be admitted under its id once more has no vote yet.
            steady: &self.up_since.longer_than(STEADY_AFTER, now) - &awaited,
            lost: self.down_since.longer_than(UNSEAT_AFTER, now),
        });
        self.awaited_since.longer_than(AWAITED_FOR, now).into_iter().map(Effect::Forget).chain([voters]).collect()
    }

    fn note_slowed(&mut self, facts: &PlanFacts, now: Instant) {
        let loaded = facts.compute.iter().filter(|(_, left)| **left < SLOWED_BELOW).map(|(node, _)| node);
        let busy = facts.allowances.iter().filter(|(_, allowance)| allowance.busy).map(|(node, _)| node);
        let paging = self.target.iter().flat_map(|target| {
            target.plan.paged_bytes.keys().filter(|node| !target.full.paged_bytes.contains_key(node))
        });
        self.slowed.extend(loaded.chain(busy).chain(paging).map(|&node| (node, now)));
        self.slowed.retain(|_, at| now < *at + SLOWED_FOR);
    }

    /// Plans with the homes' latest reports from now on, if they are news.
    fn take_reports(&mut self, facts: &PlanFacts, now: Instant) {
        let mut reports = BTreeMap::clone(&facts.reports);
        // A loaded node looks slow and distant. Shedding deals with that, and the plan for the full budgets must not.
        for &slowed in self.slowed.keys() {
            for (node, report) in &mut reports {
                let Some(before) = self.reports.get(node) else { continue };
                let concerns = |other: &NodeId| *node == slowed || *other == slowed;
                report.ways.retain(|other, _| !concerns(other));
                report.ways.extend(before.ways.iter().filter(|(other, _)| concerns(other)));
                report.round_trip_us.extend(before.round_trip_us.iter().filter(|(other, _)| concerns(other)));
                if *node == slowed {
                    report.speed = before.speed;
                }
            }
        }
        let is_news = |(node, report): (&NodeId, &HomeReport)| {
            self.reports.get(node).is_none_or(|before| report.is_news_after(before))
        };
        if reports.iter().any(is_news) {
            // Who does not answer now has said something before.
            let known = self.reports.iter().filter(|(node, _)| facts.state.members.contains_key(node));
            let known = known.map(|(&node, report)| (node, report.clone())).chain(reports);
            (self.reports, self.reports_taken) = (Arc::new(known.collect()), Some(now));
        }
    }
}

/// The record that the deployed plan stands for the present offers, unless the log has it or an offer is still to come.
fn considered(facts: &PlanFacts, unavailable: &Unavailable) -> Option<Update> {
    let (_, model) = facts.served()?;
    let deployment = facts.state.deployment(model.id);
    facts.state.placement_of(model.id).filter(|_| deployment.pending.is_none())?;
    facts.candidates(model, &unavailable.all(), facts.state.precision().bounds)?;
    let (out, down) = (&unavailable.gone | &facts.without_share(), facts.down());
    let offered = |node: &NodeId| match down.contains(node) {
        true => deployment.considered.get(node).copied(),
        false => facts
            .offer(*node)
            .filter(|offer| offer.trunk.is_some() || facts.stage_offers.contains_key(node))
            .map(|offer| offer.memory_bytes),
    };
    let members = facts.state.members.keys().filter(|node| !out.contains(node));
    let offers: BTreeMap<_, _> = members.filter_map(|node| Some((*node, offered(node)?))).collect();
    (offers != deployment.considered).then_some(Update::Considered { model: model.id, offers })
}

#[cfg(test)]
mod tests;
