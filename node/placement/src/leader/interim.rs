//! Chooses the layout to deploy while the mesh does not serve.
//!
//! The candidates are the deployed layout, the target, live nodes' copies of absent parts, and *stand-ins*: the best
//! stages that the live members can run from their own disks. The [soonest](super::soonest) wins. If that is not the
//! target, the target is later prepared and deployed like any other change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{Bounds, Layout, NodeId, Precision, Replica, Split, Stages};

use super::rollout::Aim;
use super::soonest::{Race, Start, expert_precisions};
use super::unavailable::{Unavailable, restore_coverage};
use crate::cost::report::HomeReport;
use crate::experts::frozen;
use crate::facts::inputs::{ModelFacts, PlanFacts};
use crate::facts::stored::Stored;
use crate::plan::{Candidate, Plan, as_plan};
use crate::stages::{Device, StageInput, StagedPlan};

/// A download is predicted from its link's rate until it has been watched for this long.
const WATCH_FOR: Duration = Duration::from_secs(10);
/// A larger download is not watched first, and a first layout does not wait for the offers of members that would need
/// one. It takes half a minute at 1 Gbit/s.
const AWAITED_BYTES_MAX: u64 = 3_500_000_000;

/// A model that may not be serving, and the devices that are left for it.
pub(super) struct Outage<'a> {
    facts: &'a PlanFacts,
    model: &'a ModelFacts,
    input: &'a StageInput<'a>,
    deployed: Layout,
}

impl<'a> Outage<'a> {
    pub fn new(facts: &'a PlanFacts, model: &'a ModelFacts, input: &'a StageInput<'a>) -> Self {
        let mut stages = facts.state.deployment(model.id).stages.clone();
        stages.retain(|slot, _| facts.state.members.contains_key(&slot.node));
        let deployed = Layout::new(stages, as_plan(facts.state.placement_of(model.id)).replicas);
        Self { facts, model, input, deployed }
    }

    /// Whether to look for a layout without the `awaited` members. One that has announced its absence is expected back,
    /// so only requests call for that.
    pub fn calls_for_takeover(&self, awaited: &BTreeSet<NodeId>) -> bool {
        let facts = self.facts;
        let is_announced = !awaited.is_disjoint(&facts.stopped) || !awaited.is_disjoint(&facts.incompatible);
        (facts.has_requests() || !is_announced) && self.start_of_deployed().is_none_or(|start| start.download_bytes > 0)
    }

    /// Whether the deployed layout is complete on the remaining devices, and fits them.
    pub fn is_sound(&self) -> bool {
        if self.is_staged() { self.input.serves(&self.deployed) } else { self.facts.is_whole_sound(self.model) }
    }

    fn is_staged(&self) -> bool {
        self.facts.state.deployment(self.model.id).is_staged()
    }

    /// `None` unless the deployed layout is sound.
    fn start_of_deployed(&self) -> Option<Start> {
        if self.is_sound() { self.start_of(&self.deployed) } else { None }
    }

    fn start_of(&self, layout: &Layout) -> Option<Start> {
        Start::of(self.facts, self.model, self.input, &self.deployed, layout)
    }

    /// The deployed layout with copies of the parts of `absent` nodes on the others.
    fn cover(&self, absent: &BTreeSet<NodeId>) -> Option<StagedPlan> {
        if !self.is_staged() {
            return self.cover_experts(absent);
        }
        let layout = self.input.cover(&self.deployed);
        if !self.input.serves(&layout) {
            return None;
        }
        let experts = Plan { replicas: layout.replicas, ..Plan::default() };
        Some(StagedPlan { stages: layout.stages, experts, candidates: Vec::new() })
    }

    /// Copies experts within the nodes' allowances first, then within their memory, and the rest to the disks of those
    /// that may page.
    fn cover_experts(&self, absent: &BTreeSet<NodeId>) -> Option<StagedPlan> {
        let Self { facts, model, input, .. } = *self;
        let candidates = facts.candidates(model, absent, facts.state.precision().bounds)?;
        let allowed = facts.loads(model, &candidates).limit(&candidates);
        let with_disk = |host: &Candidate| Candidate {
            expert_bytes_max: host.expert_bytes_max.max(host.page_bytes_max),
            ..host.clone()
        };
        let paging: Vec<Candidate> = candidates.iter().map(with_disk).collect();
        let sizes = facts.experts(model, absent);
        let mut covered = facts.state.placement_of(model.id)?.clone();
        for budgets in [&allowed, &candidates, &paging] {
            for (expert, hosts) in restore_coverage(&covered, budgets, absent, &sizes, input.loss.popularity()) {
                for (node, precision) in hosts {
                    covered.replicas.entry(expert).or_default().entry(node).or_insert(Replica::wanted(precision));
                }
            }
        }
        let experts = as_plan(Some(&covered)).with_paging(model.sizes.experts(), &candidates);
        Some(StagedPlan { stages: Stages::new(), experts, candidates })
    }

    /// The best stages on the `stored` layers: first at the deployed precisions, if need be by paging, and then at any.
    fn search_disks(&self, stored: &BTreeMap<NodeId, Stored>, stages_min: usize) -> Vec<StagedPlan> {
        let input = on_disks(self.input, stored);
        let is_placed = self.facts.state.placement_of(self.model.id).is_some();
        let as_precise = if is_placed { self.at_deployed_precisions(&input, stages_min) } else { None };
        let helps =
            |plan: &StagedPlan| plan.stages != self.deployed.stages && (self.model.is_sliced() || is_exact(plan));
        as_precise.into_iter().chain(input.decide_stored(stages_min)).filter(helps).collect()
    }

    fn at_deployed_precisions(&self, input: &StageInput<'_>, stages_min: usize) -> Option<StagedPlan> {
        let experts = frozen::restrict(input.experts.clone(), Some(&expert_precisions(&self.deployed)), Bounds::AUTO);
        let mut pinned = StageInput { experts: &experts, ..input.clone() };
        let stages = self.facts.explicit_stages(self.model, &self.deployed.stages);
        if let Some(trunk) = stages.values().map(|stage| stage.trunk).max() {
            for device in &mut pinned.devices {
                device.trunk = device.trunk.and(Bounds::only(trunk)).unwrap_or(device.trunk);
            }
        }
        pinned.decide_stored(stages_min)
    }
}

/// The leader's state for interim layouts.
#[derive(Debug, Default)]
pub(super) struct Interim {
    /// The time since which the mesh has been waiting for a download, and the bytes that were missing then.
    waiting_since: Option<(Instant, u64)>,
    /// The stages that were last prepared, until they serve. Their nodes have fetched all that they have room for.
    prepared: Option<Stages>,
    /// The inputs and the results of the last search for stand-ins.
    searched: Option<(Weights, Vec<StagedPlan>)>,
    /// The interim stages that were proposed, and the target that they stand in for.
    bridge: Option<Bridge>,
}

/// The weights that can be loaded without waiting, and the devices to load them on.
#[derive(Debug, PartialEq)]
struct Weights {
    devices: Vec<Device>,
    stored: BTreeMap<NodeId, Stored>,
    /// Whether the model's slices have been made.
    is_sliced: bool,
}

#[derive(Debug)]
struct Bridge {
    stages: Stages,
    target: Stages,
}

impl Interim {
    /// The target that the `deployed` stages stand in for, if they are an interim layout.
    pub fn target(&self, deployed: &Stages) -> Option<&Stages> {
        self.bridge.as_ref().filter(|bridge| bridge.stages == *deployed).map(|bridge| &bridge.target)
    }

    /// Records that a plan has chosen the interim layout itself.
    pub fn keep(&mut self) {
        self.bridge = None;
    }

    /// Forgets the last search, because budgets, settings or stages may have changed.
    pub fn search_again(&mut self) {
        self.searched = None;
    }

    /// Records that the mesh waits for no download.
    pub fn stop_waiting(&mut self) {
        self.waiting_since = None;
        self.searched = None;
    }

    /// Whether time alone may make an interim layout due.
    pub fn has_deadline(&self) -> bool {
        self.waiting_since.is_some() && self.searched.as_ref().is_none_or(|(_, plans)| !plans.is_empty())
    }

    /// Whether the mesh is without service, and a stand-in could end that. Call it at each step.
    pub fn may_help(&mut self, facts: &PlanFacts, model: &ModelFacts) -> bool {
        let serves = facts.is_served(model);
        match &facts.state.deployment(model.id).pending {
            Some(pending) => self.prepared = Some(pending.layout.stages.clone()),
            None if serves => self.prepared = None,
            None => {}
        }
        let may_help = !serves && facts.has_stages();
        if !may_help {
            self.stop_waiting();
        }
        may_help
    }

    /// A stand-in that serves sooner than the downloads of the deployed layout or of `aim` allow.
    pub fn stand_in(&mut self, outage: &Outage<'_>, aim: &Aim<'_>, now: Instant) -> Option<StagedPlan> {
        let Some(course) = self.course(outage, aim).filter(|course| course.download_bytes > 0) else {
            self.stop_waiting();
            return None;
        };
        let race = self.race(outage.facts, Some(course), now);
        // While nobody waits, there is time to learn the rate of a download that may be short.
        if !race.has_requests && race.observed_bytes_s.is_none() && course.download_bytes <= AWAITED_BYTES_MAX {
            return None;
        }
        let target = aim.stages();
        let plan = race.winner(Some(course), self.stand_ins(outage, &target).into_iter())?;
        Some(self.begin(plan, target))
    }

    /// The layout that serves soonest without the awaited members, unless that is the deployed one. `aim` is the best
    /// layout without them. While nobody waits, only layouts that hold the deployed precisions in memory qualify.
    pub fn takeover(
        &mut self,
        outage: &Outage<'_>,
        aim: &Aim<'_>,
        unavailable: &Unavailable,
        now: Instant,
    ) -> Option<StagedPlan> {
        let facts = outage.facts;
        let course = outage.start_of_deployed();
        let race = self.race(facts, course, now);
        // If the target does not fit, as under `--split experts` until nodes have lowered their trunks, a chain may.
        let best = if aim.problem.is_some() { outage.input.decide_stored(1) } else { aim.plan.cloned() };
        // Only requests justify replanning pooled experts. Unlike copies, it unassigns members that may soon return.
        let best = best.filter(|plan| race.has_requests || outage.is_staged() || !plan.stages.is_empty());
        let lasting = outage.cover(&unavailable.all()).into_iter().chain(best);
        let lasting = lasting.filter(|plan| plan.layout() != outage.deployed);
        let lasting = lasting.filter_map(|plan| Some((outage.start_of(&plan.layout())?, plan)));
        let may_download = unavailable.restarting.is_empty() && facts.live_disks(outage.model).is_obtainable();
        let qualifies = |(start, plan): &(Start, StagedPlan)| {
            let costs_nothing = !start.changes_precision && plan.experts.paged_bytes.is_empty();
            (may_download || start.download_bytes == 0) && (race.has_requests || costs_nothing)
        };
        let target = aim.stages();
        let plan = race.winner(course, lasting.chain(self.stand_ins(outage, &target)).filter(qualifies))?;
        Some(self.begin(plan, target))
    }

    /// A first layout from the members that have made their offers, while others still fetch the model's files or start
    /// their devices. Only for a model so large that their downloads would not be awaited either.
    pub fn before_offers(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        absent: &BTreeSet<NodeId>,
        reports: &BTreeMap<NodeId, HomeReport>,
    ) -> Option<StagedPlan> {
        let is_first = facts.state.placement_of(model.id).is_none() && facts.state.settings.split == Split::Auto;
        let part_bytes = model.sizes.experts_bytes(Precision::Exact) / facts.up().len().max(1) as u64;
        if !is_first || part_bytes <= AWAITED_BYTES_MAX {
            return None;
        }
        let resources = facts.resources(model, &(absent | &facts.mute()), facts.state.precision().bounds)?;
        let loss = facts.expected_loss();
        let input = facts.stage_input(model, &resources, &loss, reports);
        let (_, plan) = self.stand_ins(&Outage::new(facts, model, &input), &Stages::new()).pop()?;
        Some(self.begin(plan, Stages::new()))
    }

    /// The work that the rollout of `aim` leaves before the mesh serves. `None` if a stand-in cannot help.
    fn course(&self, outage: &Outage<'_>, aim: &Aim<'_>) -> Option<Start> {
        let Outage { facts, model, deployed, .. } = outage;
        let of_deployed = facts.state.placement_of(model.id).and_then(|_| outage.start_of(deployed));
        let is_prepared = of_deployed.is_some() && self.prepared.as_ref() == Some(&deployed.stages);
        let plan = aim.plan.filter(|_| !is_prepared)?;
        let of_target = outage.start_of(&plan.layout())?;
        let is_kept = aim.can_wait || plan.stages == deployed.stages;
        of_deployed.filter(|_| is_kept).into_iter().chain([of_target]).min_by_key(|start| start.download_bytes)
    }

    /// Follows the download of the present `course`.
    fn race(&mut self, facts: &PlanFacts, course: Option<Start>, now: Instant) -> Race {
        let bytes = course.map_or(0, |course| course.download_bytes);
        self.waiting_since = course.map(|_| self.waiting_since.unwrap_or((now, bytes)));
        let watched = self.waiting_since.filter(|(since, _)| now >= *since + WATCH_FOR);
        let observed_bytes_s = watched
            .map(|(since, initial_bytes)| initial_bytes.saturating_sub(bytes) as f64 / (now - since).as_secs_f64());
        Race { has_requests: facts.has_requests(), observed_bytes_s }
    }

    /// The stand-ins for the `target` stages.
    fn stand_ins(&mut self, outage: &Outage<'_>, target: &Stages) -> Vec<(Start, StagedPlan)> {
        let Outage { facts, model, input, .. } = *outage;
        let weights = Weights {
            devices: input.devices.clone(),
            stored: facts.stored_layers(model, &input.devices),
            is_sliced: model.is_sliced(),
        };
        self.searched.take_if(|(known, _)| *known != weights);
        let (_, plans) = self.searched.get_or_insert_with(|| {
            let is_forced = input.split == Split::Layers && target.values().any(|stage| stage.layers.start > 0);
            let plans = outage.search_disks(&weights.stored, if is_forced { 2 } else { 1 });
            (weights, plans)
        });
        let start_of = |plan: &StagedPlan| Some(Start { is_stand_in: true, ..outage.start_of(&plan.layout())? });
        plans.iter().filter_map(|plan| Some((start_of(plan)?, plan.clone()))).collect()
    }

    /// Records that `plan` is about to be deployed on the way to `target`.
    fn begin(&mut self, plan: StagedPlan, target: Stages) -> StagedPlan {
        self.bridge = (plan.stages != target).then(|| Bridge { stages: plan.stages.clone(), target });
        self.stop_waiting();
        plan
    }
}

fn is_exact(plan: &StagedPlan) -> bool {
    let experts = plan.experts.replicas.values().flat_map(BTreeMap::values).copied();
    plan.stages.values().map(|stage| stage.trunk).chain(experts).all(|precision| precision == Precision::Exact)
}

/// `input` restricted to the layers and precisions that each node has `stored`.
fn on_disks<'a>(input: &StageInput<'a>, stored: &BTreeMap<NodeId, Stored>) -> StageInput<'a> {
    let mut input = input.only(|node| stored.contains_key(&node));
    for device in &mut input.devices {
        stored[&device.slot.node].restrict(device);
    }
    let unstored = stored.iter().map(|(node, stored)| (*node, stored.unstored())).collect();
    StageInput { unstored, replicas: 1, incumbents: Vec::new(), prefetched: BTreeMap::new(), ..input }
}
