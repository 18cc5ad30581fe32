//! The leader's state machine, which reconciles voters, waits for absent members and proposes placements.
//!
//! Every node runs a [`Leader`], but only the elected leader's instance acts. [`Leader::decide`] takes facts and the
//! time and returns effects, so the driver only gathers facts and submits proposals. Invariants: the same facts at the
//! same times give the same effects; a plan is proposed with the epoch that it was based on; nothing is proposed from
//! incomplete inputs.

pub(crate) mod causes;
pub(crate) mod flips;
mod interim;
mod limits;
mod restart;
mod rollout;
mod soonest;
mod staging;
mod stall;
mod steady_disks;
pub(crate) mod unavailable;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{Command, Move, NodeId, Presence, Update};

use self::restart::Restart;
use self::staging::{Hysteresis, Staging};
use self::stall::Stall;
use self::steady_disks::SteadyDisks;
use self::unavailable::{Absences, Unavailable};
use crate::cost::report::HomeReport;
use crate::facts::inputs::{MembershipFacts, PlanFacts};
use crate::facts::since::Since;
use crate::usage::concurrency::{Concurrency, SustainedLoad};

/// A voter that is down this long is replaced by a learner, if there is one.
const DEMOTE_AFTER: Duration = Duration::from_secs(30);
/// A member that is up this long may become a voter. Gossip detects a dead process within 250 ms, so a member that
/// crashes right after joining is never promoted.
const STEADY_AFTER: Duration = Duration::from_secs(2);
/// A live member that has made no offer for this long is no longer waited for. It presumably runs another version, or
/// its device fails to start. The timeout is long because some GPUs take many seconds to compile their kernels.
const OFFER_TIMEOUT: Duration = Duration::from_secs(30);

/// An admitted member that has not appeared for this long is removed. It was presumably stopped before it learned of
/// its admission.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// A node whose available CPU share (out of 255) is below this is slowed by outside load, and its measurements are
/// ignored for `SLOWED_FOR`.
pub const SLOWED_BELOW: u8 = 153;
const SLOWED_FOR: Duration = Duration::from_secs(120);
const HOUR: Duration = Duration::from_secs(3600);

/// An action for the leader's driver.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Reconcile the Raft voters with the members that are present.
    ReconcileVoters(Presence),
    /// Propose this command to the log.
    Propose {
        /// The placement.
        command: Command,
        /// The number of nodes that the plan considered.
        nodes: usize,
        /// Bytes assigned beyond memory, for each node that pages.
        paged_bytes: BTreeMap<NodeId, u64>,
    },
    /// Remove an admitted member that never appeared.
    Forget(NodeId),
    /// Publish this status. Emitted only when it changes.
    Report(LeaderReport),
}

/// The result of one [`Leader::step`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Decisions {
    /// The actions for the driver.
    pub effects: Vec<Effect>,
    /// The moves that the proposed placement starts, with their causes. The driver sets their epoch and time, and
    /// appends them once the log has accepted the placement. Empty for later steps towards the same plan.
    pub moves: Vec<Move>,
    /// An update to propose before the effects: it prepares, withdraws or deploys a layout of stages. For a deployment,
    /// `moves` lists the changes. If nothing needs to change, the update records which offers the plan considered.
    pub update: Option<Update>,
}

/// The leader's status for users. It is empty on other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaderReport {
    /// The reason that the placement is missing or partial.
    pub problem: Option<String>,
    /// Members that are down and expected back: their experts stay placed on them.
    pub awaited: BTreeSet<NodeId>,
}

/// The leader's state: member timers and the target plan.
#[derive(Debug, Default)]
pub struct Leader {
    up_since: Since,
    down_since: Since,
    mute_since: Since,
    absences: Absences,
    /// Members that were admitted but have not appeared. Unrelated to [`LeaderReport::awaited`].
    unseen_since: Since,
    report: LeaderReport,
    /// The homes' reports that plans currently use, and when they were adopted.
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
    reports_taken: Option<Instant>,
    /// When outside load last slowed each node, within [`SLOWED_FOR`].
    slowed: BTreeMap<NodeId, Instant>,
    staging: Staging,
    restart: Restart,
    stall: Stall,
    disks: SteadyDisks,
    load: SustainedLoad,
    idle: Option<Idle>,
}

/// The inputs of the last step that had nothing to do and no deadline. Planning is skipped while they are unchanged.
/// The cost of comparing them does not depend on the number of experts.
#[derive(Debug)]
struct Idle {
    facts: PlanFacts,
    unavailable: Unavailable,
    /// Whether there are requests while a member is awaited.
    is_urged: bool,
    reports_taken: Option<Instant>,
    hysteresis: Hysteresis,
    concurrency: Concurrency,
    is_stalled: bool,
}

impl Idle {
    /// Whether `facts` have the same log state, offers and reporting homes. The reports' contents are not compared.
    fn is_for(&self, facts: &PlanFacts) -> bool {
        Arc::ptr_eq(&self.facts.state.whole, &facts.state.whole)
            && self.facts.has_same_offers(facts)
            && self.facts.reports.keys().eq(facts.reports.keys())
    }
}

impl PartialEq for Idle {
    fn eq(&self, other: &Self) -> bool {
        self.is_for(&other.facts)
            && self.is_stalled == other.is_stalled
            && self.unavailable == other.unavailable
            && self.is_urged == other.is_urged
            && self.reports_taken == other.reports_taken
            && self.hysteresis == other.hysteresis
            && self.concurrency == other.concurrency
    }
}

impl Leader {
    /// A leader that averages the load over windows of this length, which must not be zero. For tests and the tour.
    pub fn with_load_window(window: Duration) -> Self {
        Self { load: SustainedLoad::with_window(window), ..Self::default() }
    }

    /// Returns the actions to take now. Call it whenever the facts change, and periodically on the leader.
    pub fn decide(&mut self, facts: &PlanFacts, now: Instant) -> Decisions {
        let steady = self.disks.apply(facts, now);
        let facts: &PlanFacts = &steady;
        let membership = self.decide_membership(&facts.membership(), now);
        self.mute_since.update(&facts.mute(), now);
        let mut decisions = Decisions::default();
        let mut report = LeaderReport::default();
        if facts.leads() {
            let (unavailable, inputs) = self.observe(facts, now);
            report = self.report.clone();
            // A leader that has left the mesh still reconciles voters until it is replaced, but no longer plans.
            if self.idle.as_ref() != Some(&inputs) && facts.state.members.contains_key(&facts.node) {
                decisions = self.decide_placement(facts, unavailable, inputs, &mut report, now);
            }
            // Last, because reconciling voters is slow and would let the plan's facts go stale.
            decisions.effects.extend(membership);
        } else {
            self.absences.observe(facts, now);
            self.reports = Arc::default();
            self.staging = Staging::default();
            self.restart = Restart::default();
            self.stall = Stall::default();
            self.load.forget();
            self.idle = None;
        }
        if report != self.report {
            self.report = report.clone();
            decisions.effects.insert(0, Effect::Report(report));
        }
        decisions
    }

    /// Plans the next change of stages or experts. If there is nothing to do or wait for, remembers `inputs` as idle.
    fn decide_placement(
        &mut self,
        facts: &PlanFacts,
        unavailable: Unavailable,
        inputs: Idle,
        report: &mut LeaderReport,
        now: Instant,
    ) -> Decisions {
        let is_stalled = self.stall.is_stalled;
        let Some(action) = self.staging.step(facts, &unavailable, &self.reports, &self.restart, is_stalled, now) else {
            self.idle = None;
            return Decisions::default();
        };
        let mut decisions =
            Decisions { effects: Vec::from_iter(action.effect), moves: action.moves, update: action.update };
        if decisions.effects.is_empty() && decisions.update.is_none() {
            decisions.update = considered(facts, &unavailable);
        }
        *report = LeaderReport { problem: action.problem, awaited: unavailable.waited_for };
        let has_deadline = facts.state.record().deployment.pending.is_some() || self.staging.has_deadline();
        let is_idle = decisions.effects.is_empty() && decisions.update.is_none() && !has_deadline;
        self.idle = is_idle.then_some(inputs);
        decisions
    }

    /// Describes the stage planner's latest decision and its inputs, once.
    pub fn take_explanation(&mut self) -> Option<String> {
        self.staging.explanation.take()
    }

    /// Updates the timers without planning, and returns whether [`Self::decide`] would return only membership effects.
    pub fn stays_idle(&mut self, facts: &PlanFacts, now: Instant) -> bool {
        let steady = self.disks.apply(facts, now);
        let facts: &PlanFacts = &steady;
        if !self.idle.as_ref().is_some_and(|idle| idle.is_for(facts)) {
            return false;
        }
        self.decide_membership(&facts.membership(), now);
        self.mute_since.update(&facts.mute(), now);
        let (_, inputs) = self.observe(facts, now);
        self.idle == Some(inputs)
    }

    /// Advances a leader's timers, and returns the inputs that a plan depends on.
    fn observe(&mut self, facts: &PlanFacts, now: Instant) -> (Unavailable, Idle) {
        let mut unavailable = self.absences.observe(facts, now);
        unavailable.gone.extend(self.mute_since.longer_than(OFFER_TIMEOUT, now));
        self.restart.observe(facts, &unavailable.all(), now);
        if !self.idle.as_ref().is_some_and(|idle| idle.is_for(facts)) {
            self.stall.observe(facts, now);
        }
        self.stall.advance(now);
        let has_first_report = facts.reports.keys().any(|node| !self.reports.contains_key(node));
        // While a command waits for a model to load, measurements mostly reflect the model's downloads. Moving experts
        // because of them would delay the command.
        let may_move = self.staging.limits.allows_reports(self.reports_taken, now) && !facts.has_waiting_command;
        self.note_slowed(facts, now);
        if has_first_report || may_move {
            self.take_reports(facts, now);
        }
        self.load.observe(facts.running.clone(), now);
        let keeps_deployed = !self.load.is_complete() && facts.has_extra_replicas();
        self.staging.concurrency = Concurrency { keeps_deployed, ..self.load.concurrency() };
        let inputs = Idle {
            concurrency: self.staging.concurrency.clone(),
            facts: facts.clone(),
            unavailable: unavailable.clone(),
            is_urged: !unavailable.waited_for.is_empty() && facts.has_requests(),
            reports_taken: self.reports_taken,
            hysteresis: self.staging.hysteresis(facts, &self.reports, now),
            is_stalled: self.stall.is_stalled,
        };
        (unavailable, inputs)
    }

    /// Returns only the model-independent effects: [`Effect::Forget`] and [`Effect::ReconcileVoters`]. With several
    /// models, one `Leader` handles these, and each loaded model has another for its placement.
    pub fn decide_membership(&mut self, facts: &MembershipFacts, now: Instant) -> Vec<Effect> {
        let incompatible = &facts.incompatible;
        self.up_since.update(&facts.up, now);
        self.down_since.update(&(&facts.down - incompatible), now);
        let unconfirmed: BTreeSet<NodeId> =
            facts.state.members.iter().filter(|(_, member)| member.awaited).map(|(&node, _)| node).collect();
        let not_seen = &unconfirmed - &facts.up;
        self.unseen_since.update(&(&not_seen - incompatible), now);
        if !facts.leads {
            return Vec::new();
        }
        let voters = Effect::ReconcileVoters(Presence {
            up: facts.up.clone(),
            // A member that has not confirmed its join may be admitted again under the same id, so it gets no vote yet.
            steady: &self.up_since.longer_than(STEADY_AFTER, now) - &unconfirmed,
            lost: self.down_since.longer_than(DEMOTE_AFTER, now),
        });
        self.unseen_since.longer_than(JOIN_TIMEOUT, now).into_iter().map(Effect::Forget).chain([voters]).collect()
    }

    fn note_slowed(&mut self, facts: &PlanFacts, now: Instant) {
        let loaded = facts.compute.iter().filter(|(_, left)| **left < SLOWED_BELOW).map(|(node, _)| node);
        let busy = facts.allowances.iter().filter(|(_, allowance)| allowance.busy).map(|(node, _)| node);
        let paging = self.staging.paging_for_load(facts);
        self.slowed.extend(loaded.chain(busy).chain(&paging).map(|&node| (node, now)));
        self.slowed.retain(|_, at| now < *at + SLOWED_FOR);
    }

    /// Adopts the homes' latest reports for planning, if they differ significantly.
    fn take_reports(&mut self, facts: &PlanFacts, now: Instant) {
        let mut reports = BTreeMap::clone(&facts.reports);
        // A node under outside load reports low speed and high latency. Load shedding handles that, so the full-budget
        // plan keeps the node's earlier measurements.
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
            // Keep the last report of members that have sent none this time.
            let known = self.reports.iter().filter(|(node, _)| facts.state.members.contains_key(node));
            let known = known.map(|(&node, report)| (node, report.clone())).chain(reports);
            self.reports = Arc::new(known.collect());
            self.reports_taken = Some(now);
        }
    }
}

/// An update that records the current memory offers as considered by the deployed plan. `None` if the log already has
/// them, or if an offer or a layout is pending.
fn considered(facts: &PlanFacts, unavailable: &Unavailable) -> Option<Update> {
    let (_, model) = facts.served()?;
    let deployment = facts.state.deployment(model.id);
    if facts.state.placement_of(model.id).is_none() || deployment.pending.is_some() {
        return None;
    }
    // There are no candidates while an offer is missing.
    facts.candidates(model, &unavailable.all(), facts.state.precision().bounds)?;
    let excluded = &unavailable.gone | &facts.without_share();
    let down = facts.down();
    let offered = |node: &NodeId| {
        if down.contains(node) {
            return deployment.considered.get(node).copied();
        }
        let offer = facts.offer(*node)?;
        let can_run_layers = offer.trunk.is_some() || facts.stage_offers.contains_key(node);
        can_run_layers.then_some(offer.memory_bytes)
    };
    let members = facts.state.members.keys().filter(|node| !excluded.contains(node));
    let offers: BTreeMap<_, _> = members.filter_map(|node| Some((*node, offered(node)?))).collect();
    (offers != deployment.considered).then_some(Update::Considered { model: model.id, offers })
}

#[cfg(test)]
mod tests;
