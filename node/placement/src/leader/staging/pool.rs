//! Plans the experts of a layout in which every host runs all layers.
//!
//! Unlike the experts of a chain, they follow traffic and outside load while the layout stays. A plan remains until its
//! inputs change, because replanning halfway would start from an intermediate state and move replicas that are being
//! fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_store::{Cause, MeshState, Model, ModelId, NodeId, Stages};

use super::Situation;
use super::goal::{Hosts, LayoutGoal, Settings, first_of, why_absent};
use crate::budget::ExpertSizes;
use crate::budget::disk_rate::DiskRates;
use crate::cost::report::HomeReport;
use crate::experts::planner::{Shortfall, held_as, plan_replicated};
use crate::experts::safe_step::is_assigned;
use crate::facts::inputs::{evidence, why_unobtainable};
use crate::leader::causes::{Reason, holders};
use crate::leader::limits::MoveLimits;
use crate::plan::{Candidate, Current, Plan, as_plan};
use crate::search::outlook::PlannerInput;
use crate::search::shed::Loads;
use crate::stages::StagedPlan;

/// The inputs of the full-budget plan, other than the homes' reports.
#[derive(Debug, PartialEq)]
struct PoolGoal {
    model: ModelId,
    experts: ExpertSizes,
    candidates: Vec<Candidate>,
    /// The nodes with complete copies.
    copies: BTreeSet<NodeId>,
    /// Popularity blended with live counts.
    routing: Option<Vec<Vec<u32>>>,
    settings: Settings,
    is_stalled: bool,
    disks: DiskRates,
    /// The plan replaces a split by layers.
    replaces_stages: bool,
    /// A takeover may copy the experts of these members elsewhere, so their wait ends with a new plan.
    awaited: BTreeSet<NodeId>,
}

/// A plan with its inputs.
#[derive(Debug)]
pub(super) struct Pool {
    goal: PoolGoal,
    reports: Arc<BTreeMap<NodeId, HomeReport>>,
    loads: Loads,
    /// The plan for the full budgets, to which the mesh returns when outside load ends.
    full: Plan,
    /// Outside load displaces replicas in this plan, or did so when it was made.
    follows_load: bool,
    /// `full` after shedding for `loads`.
    pub plan: StagedPlan,
    /// The reason that the plan leaves some experts without a host.
    pub shortfall: Option<String>,
    /// The cause of the change to this plan.
    pub reason: Reason,
}

/// The plans that the leader keeps.
#[derive(Debug, Default)]
pub(super) struct Pools {
    /// The plan that is being rolled out, or was last.
    followed: Option<Arc<Pool>>,
    /// A newer one, which a takeover has only considered.
    latest: Option<Arc<Pool>>,
}

impl Pools {
    /// The plan for `layout` with complete copies on `copies`. `None` while the placement has to stay.
    pub fn plan(
        &mut self,
        situation: &Situation<'_>,
        layout: &LayoutGoal,
        copies: &BTreeSet<NodeId>,
        limits: &mut MoveLimits,
    ) -> Option<Arc<Pool>> {
        let Situation { facts, model, now, .. } = *situation;
        if waits_for_latencies(situation) {
            return None;
        }
        let goal = PoolGoal::new(situation, layout, copies);
        let loads = facts.loads(model, &goal.candidates);
        let mut known = self.followed.iter().chain(&self.latest);
        if let Some(pool) = known.find(|pool| pool.loads == loads && pool.holds_for(&goal, situation)) {
            return Some(Arc::clone(pool));
        }
        let previous = self.followed.as_deref().filter(|pool| pool.goal.is_continued_by(&goal));
        let is_by_traffic = previous.is_some_and(|pool| pool.goal == goal && !pool.holds_for(&goal, situation));
        let pool = Arc::new(Pool::new(situation, facts.state.registration(model.id)?, previous, goal, loads));
        if is_by_traffic && pool.shortfall.is_none() && !pool.is_reached(situation) {
            limits.count(now);
        }
        self.latest = Some(Arc::clone(&pool));
        Some(pool)
    }

    /// Plans and follows the experts of the deployed layout, while the change to `layout` is put off. `None` if that
    /// layout has stages, or while the placement has to stay.
    pub fn continue_deployed(
        &mut self,
        situation: &Situation<'_>,
        layout: &LayoutGoal,
        limits: &mut MoveLimits,
    ) -> Option<Arc<Pool>> {
        if situation.deployment.is_staged() {
            return None;
        }
        let copies = match &self.followed {
            Some(pool) => pool.goal.copies.clone(),
            None => situation.stage_input(&layout.resources).complete,
        };
        let pool = self.plan(situation, layout, &copies, limits);
        self.follow(pool.as_ref());
        pool
    }

    /// Records that `pool`, if there is one, is being rolled out. Later plans start from it.
    pub fn follow(&mut self, pool: Option<&Arc<Pool>>) {
        self.latest = None;
        if let Some(pool) = pool {
            self.followed = Some(Arc::clone(pool));
        }
    }

    /// The nodes that page only because of outside load: the full-budget plan keeps their experts in memory.
    pub fn paging_for_load(&self) -> BTreeSet<NodeId> {
        let Some(pool) = &self.followed else { return BTreeSet::new() };
        let paging = pool.plan.experts.paged_bytes.keys().copied();
        paging.filter(|node| !pool.full.paged_bytes.contains_key(node)).collect()
    }
}

impl PoolGoal {
    fn new(situation: &Situation<'_>, layout: &LayoutGoal, copies: &BTreeSet<NodeId>) -> Self {
        Self {
            model: layout.model,
            experts: layout.resources.experts.clone(),
            candidates: situation.candidates.clone(),
            copies: copies.clone(),
            routing: layout.routing.clone(),
            settings: layout.settings.clone(),
            is_stalled: layout.is_stalled,
            disks: situation.facts.disk_rates(),
            replaces_stages: situation.deployment.is_staged(),
            awaited: situation.unavailable.waited_for.clone(),
        }
    }

    /// Whether a plan for this goal says anything about the placement that `next` starts from.
    fn is_continued_by(&self, next: &Self) -> bool {
        self.model == next.model && self.replaces_stages == next.replaces_stages
    }

    fn hosts<'a>(&'a self, loads: &'a Loads) -> Hosts<'a, &'a Candidate> {
        let budgets = self.candidates.iter().map(|candidate| (candidate.node, candidate)).collect();
        Hosts { budgets, allowed_bytes: &loads.rooms, busy: &loads.busy }
    }
}

impl Pool {
    fn new(
        situation: &Situation<'_>,
        registered: &Model,
        previous: Option<&Self>,
        goal: PoolGoal,
        loads: Loads,
    ) -> Self {
        let Situation { facts, model, reports, .. } = *situation;
        let placed = facts.state.placement_of(model.id);
        let nothing = Current::new();
        let homes = goal.candidates.iter().map(|candidate| candidate.node);
        let evidence = evidence(registered, model, facts, reports, homes);
        let input = PlannerInput {
            experts: &goal.experts,
            candidates: &goal.candidates,
            current: placed.map_or(&nothing, |placed| &placed.replicas),
            loss: &situation.loss,
            evidence: &evidence,
            homes: &evidence.load.trunk_bytes,
            preference: goal.settings.preference,
            replicas: goal.settings.replicas,
            copies: &goal.copies,
        };
        // The previous plan, if only the outside load differs.
        let unchanged = previous.filter(|pool| pool.holds_for(&goal, situation));
        let (full, shortfall) = match unchanged {
            Some(pool) => (pool.full.clone(), pool.shortfall.clone()),
            None => match plan_full(situation, previous, &input) {
                Ok(full) => (full, None),
                Err(shortfall) => {
                    let why = why_unobtainable(model, input.experts, input.candidates);
                    let why = why.unwrap_or_else(|| shortfall.to_string());
                    (shortfall.partial, Some(why))
                }
            },
        };
        let experts = loads.shed(&full, &input);
        let follows_load = experts != full || unchanged.is_some_and(|pool| pool.is_displaced(situation));
        let reason = match previous.filter(|_| placed.is_some()) {
            Some(pool) => pool.change_to(&goal, &loads, &facts.state),
            None => first_reason(&goal, &loads, &as_plan(placed), &full, &facts.state),
        };
        let reason = reason.given(facts);
        let candidates = loads.limit_during_steps(&experts, &goal.candidates, model.sizes.experts());
        let plan = StagedPlan { stages: Stages::new(), experts, candidates };
        let reports = Arc::clone(unchanged.map_or(reports, |pool| &pool.reports));
        Self { goal, reports, loads, full, follows_load, plan, shortfall, reason }
    }

    fn is_reached(&self, situation: &Situation<'_>) -> bool {
        let placed = situation.facts.state.placement_of(self.goal.model);
        placed.is_some_and(|placed| is_assigned(placed, &self.plan.experts.replicas))
    }

    /// Whether the full-budget plan still holds. Traffic may change during a rollout, which is finished first.
    fn holds_for(&self, goal: &PoolGoal, situation: &Situation<'_>) -> bool {
        self.goal == *goal && (self.reports == *situation.reports || !self.is_reached(situation))
    }

    /// Whether outside load has moved replicas that have yet to return.
    fn is_displaced(&self, situation: &Situation<'_>) -> bool {
        self.follows_load && !(self.plan.experts == self.full && self.is_reached(situation))
    }

    /// The cause for replacing this plan with one for these inputs.
    fn change_to(&self, goal: &PoolGoal, loads: &Loads, state: &MeshState) -> Reason {
        let has_new_settings = goal.settings != self.goal.settings;
        if let Some(reason) = self.goal.hosts(&self.loads).change_to(&goal.hosts(loads), has_new_settings, state) {
            reason
        } else if goal.awaited != self.goal.awaited {
            self.reason.clone()
        } else if goal.routing != self.goal.routing {
            Reason::Mesh(Cause::Popularity)
        } else if goal.experts != self.goal.experts || goal.is_stalled != self.goal.is_stalled {
            Reason::Mesh(Cause::Budget)
        } else {
            Reason::Mesh(Cause::Traffic)
        }
    }
}

/// Plans for the full budgets.
fn plan_full(
    situation: &Situation<'_>,
    previous: Option<&Pool>,
    input: &PlannerInput<'_>,
) -> Result<Plan, Box<Shortfall>> {
    // While load has displaced replicas, start from the previous full-budget plan instead of the placement.
    let mut current = match previous.filter(|pool| pool.is_displaced(situation)) {
        Some(pool) => held_as(&pool.full),
        None => situation.restart.replicas().unwrap_or(input.current).clone(),
    };
    // The planner tolerates surplus replicas, so remove them first if the replica count was lowered.
    if previous.is_some_and(|pool| input.replicas < pool.goal.settings.replicas)
        && let Ok(fewer) = plan_replicated(input.experts, input.candidates, &current, input.loss, input.replicas)
    {
        current = held_as(&fewer);
    }
    let full = PlannerInput { current: &current, ..*input }.plan()?;
    // Nodes that kept their stages' layers would take turns at their disks, so paged experts are dealt anew.
    if situation.deployment.is_staged() && full.paged_bytes.len() > 1 {
        current.clear();
        return PlannerInput { current: &current, ..*input }.plan();
    }
    Ok(full)
}

/// Whether the placement stays because no node has reported its latencies, as after an election. It does not if it
/// cannot serve from memory, unless a host has only just gone down.
fn waits_for_latencies(situation: &Situation<'_>) -> bool {
    let Situation { facts, model, deployment, .. } = *situation;
    let placed = facts.state.placement_of(model.id);
    if placed.is_none() || deployment.is_staged() || !facts.reports.is_empty() {
        return false;
    }
    let placed = as_plan(placed);
    let down = facts.down();
    let pages = |host: &Candidate| placed.bytes_on(model.sizes.experts(), host.node) > host.expert_bytes_max;
    let is_outgrown = !facts.is_whole_sound(model) || situation.candidates.iter().any(pages);
    !is_outgrown || situation.candidates.iter().any(|host| down.contains(&host.node))
}

/// The likely reason for a change by a leader that has no earlier plan to compare with.
fn first_reason(goal: &PoolGoal, loads: &Loads, placed: &Plan, full: &Plan, state: &MeshState) -> Reason {
    let holding = holders(&placed.replicas);
    if holding.is_empty() {
        return Reason::Mesh(Cause::FirstPlacement);
    }
    let present: BTreeSet<_> = goal.candidates.iter().map(|c| c.node).collect();
    let absent = holding.difference(&present).map(|&node| (node, why_absent(node, state)));
    let short = loads.rooms.iter().filter(|(node, room)| placed.bytes_on(&goal.experts, **node) > **room);
    let joined = &holders(&full.replicas) - &holding;
    // Assume that a node's budget has changed if its placed experts no longer fit, or if the plan gives it much more.
    let resized = goal.candidates.iter().filter(|candidate| {
        let before = placed.bytes_on(&goal.experts, candidate.node);
        let after = full.bytes_on(&goal.experts, candidate.node);
        before > after.max(candidate.expert_bytes_max) || after > before + before / 8
    });
    let by_priority = [
        absent.collect(),
        short.map(|(&node, _)| (node, Cause::MemoryPressure)).collect(),
        loads.busy.iter().map(|&node| (node, Cause::Busy)).collect(),
        joined.into_iter().map(|node| (node, Cause::Joined)).collect(),
        resized.map(|candidate| (candidate.node, Cause::Budget)).collect(),
    ];
    first_of(by_priority).unwrap_or(Reason::Mesh(Cause::Traffic))
}
