//! Derives the planner's inputs from a node's snapshot of the mesh, and checks whether a change to the mesh is
//! feasible.
//!
//! [`PlanFacts`] holds plain values. It does not know how they are gathered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_store::{
    Bounds, Deployment, Manifest, MeshState, Model, ModelId, ModelSnapshot, Nesting, NodeId, Placement, Precision,
    Split,
};

use super::governor::Allowance;
use crate::budget::{ExpertSizes, ModelSizes, Offer, SizeByPrecision, StageOffer};
use crate::cost::evidence::Evidence;
use crate::cost::queueing::Load;
use crate::cost::report::HomeReport;
use crate::cost::speed::Speeds;
use crate::experts::obtainable::{explain_unobtainable, obtainable};
use crate::experts::planner::plan;
use crate::plan::{Candidate, Current};
use crate::stages::{Decision, Mode};
use crate::usage::popularity::Popularity;
use crate::usage::traffic::Traffic;

/// A member's reachability according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Liveness {
    /// Responding.
    Up,
    /// Briefly unresponsive.
    Suspect,
    /// Presumed dead.
    Down,
}

/// One node's view of a member.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberFacts {
    /// Whether it is reachable.
    pub liveness: Liveness,
    /// Its offer, once received.
    pub offer: Option<Arc<Offer>>,
}

impl MemberFacts {
    /// Whether the member's capacity for experts is known: it has reported its trunk's precision, or it is store-only.
    pub(super) fn has_known_capacity(&self) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.trunk.is_some() || offer.store_only)
    }
}

/// The manifest and sizes of the model that the mesh serves.
#[derive(Debug, Clone)]
pub struct ModelFacts {
    /// Its id.
    pub id: ModelId,
    /// Its blobs.
    pub manifest: Arc<Manifest>,
    /// Its sizes.
    pub sizes: Arc<ModelSizes>,
}

impl ModelFacts {
    /// Whether the manifest lists every slice that the model will have.
    pub(crate) fn is_sliced(&self) -> bool {
        self.manifest.experts_bytes(Precision::Q4) == self.sizes.experts_bytes(Precision::Q4)
    }
}

/// One node's snapshot of the mesh for choosing the voters and removing members.
#[derive(Debug, Clone)]
pub struct MembershipFacts {
    /// Whether this node is the leader.
    pub leads: bool,
    /// The committed state of the log.
    pub state: Arc<MeshState>,
    /// Members that are up, including this node.
    pub up: BTreeSet<NodeId>,
    pub down: BTreeSet<NodeId>,
    /// See [`PlanFacts::incompatible`].
    pub incompatible: BTreeSet<NodeId>,
}

/// One node's snapshot of the mesh for planning one model.
#[derive(Debug, Clone, Default)]
pub struct PlanFacts {
    /// This node.
    pub node: NodeId,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The model, and the committed state of the log.
    pub state: ModelSnapshot,
    /// The members that gossip knows, this node included. A member that is missing here is down.
    pub members: BTreeMap<NodeId, MemberFacts>,
    /// The model to serve, once this node has its manifest.
    pub model: Option<ModelFacts>,
    /// The measurements of the homes that have reported.
    pub reports: Arc<BTreeMap<NodeId, HomeReport>>,
    /// Members that run another release. `members` lists them as down, but they keep their votes and their experts.
    pub incompatible: BTreeSet<NodeId>,
    /// Members that are down after announcing their shutdown.
    pub stopped: BTreeSet<NodeId>,
    /// Whether a live member reports that it cannot fetch a ladder's higher rungs.
    pub cannot_raise: bool,
    /// Each member's reduced offer under outside load.
    pub allowances: BTreeMap<NodeId, Allowance>,
    /// The share of each member's CPU that other programs leave free, as gossiped, from 0 to 255.
    pub compute: BTreeMap<NodeId, u8>,
    /// The bounds within which each member may change its trunk's precision. A member without an entry keeps its trunk.
    pub trunk_accepts: BTreeMap<NodeId, Bounds>,
    /// Each member's stage offer, once it has measured its devices.
    pub stage_offers: BTreeMap<NodeId, Arc<StageOffer>>,
    /// Whether every computing member will make a stage offer, so that the leader must wait for them before planning.
    pub expects_stage_offers: bool,
    /// Ping times from this node to other members, in microseconds. Stages are planned with these until the members
    /// report theirs.
    pub round_trips_us: BTreeMap<NodeId, u32>,
    /// Whether a command on this node is waiting for a load.
    pub has_waiting_command: bool,
    /// The context length of the mesh's recent requests, if they were long.
    pub recent_context: Option<u32>,
    /// The number of requests that each live member has admitted, if it has any.
    pub running: BTreeMap<NodeId, u32>,
    /// Whether a live member has requests that it has not admitted yet.
    pub has_waiting_requests: bool,
}

impl PlanFacts {
    /// Whether this node is the leader.
    pub fn leads(&self) -> bool {
        self.leader == Some(self.node)
    }

    /// Whether both snapshots have the same model, leader, members and offers. The log's state and measurements are not
    /// compared.
    pub fn has_same_offers(&self, other: &Self) -> bool {
        let model = |facts: &Self| facts.model.as_ref().map(|it| (Arc::as_ptr(&it.manifest), Arc::as_ptr(&it.sizes)));
        self.leader == other.leader
            && self.members == other.members
            && model(self) == model(other)
            && self.incompatible == other.incompatible
            && self.stopped == other.stopped
            && self.trunk_accepts == other.trunk_accepts
            && self.stage_offers == other.stage_offers
            && self.allowances == other.allowances
            && self.cannot_raise == other.cannot_raise
    }

    /// Members that are up, including this node.
    pub fn up(&self) -> BTreeSet<NodeId> {
        let is_up = |node: &NodeId| {
            *node == self.node || self.members.get(node).is_some_and(|facts| facts.liveness == Liveness::Up)
        };
        self.state.members.keys().copied().filter(is_up).collect()
    }

    /// The part of these facts that is the same for every model.
    pub fn membership(&self) -> MembershipFacts {
        MembershipFacts {
            leads: self.leads(),
            state: self.state.whole.clone(),
            up: self.up(),
            down: self.down(),
            incompatible: self.incompatible.clone(),
        }
    }

    /// Members that are down.
    pub fn down(&self) -> BTreeSet<NodeId> {
        let is_down = |node: &NodeId| self.members.get(node).is_none_or(|facts| facts.liveness == Liveness::Down);
        self.state.members.keys().copied().filter(|node| *node != self.node && is_down(node)).collect()
    }

    /// Whether any request is open. If the model does not serve, all of them wait.
    pub(crate) fn has_requests(&self) -> bool {
        self.has_waiting_requests || !self.running.is_empty()
    }

    /// Whether the members that are not down can run every layer and every expert now.
    pub(crate) fn is_served(&self, model: &ModelFacts) -> bool {
        let placed = self.state.placement_of(model.id);
        placed.is_some_and(|placed| is_serving(&model.sizes, self.state.deployment(model.id), placed, &self.down()))
    }

    /// The registration and the local facts of the model to serve; `None` until both are available.
    pub(crate) fn served(&self) -> Option<(&Model, &ModelFacts)> {
        self.state.registered().zip(self.model.as_ref().filter(|model| model.id == self.state.model))
    }

    /// The nodes that may hold experts now, with their capacities. `None` while a live member's offer is pending, since
    /// a plan without it would soon be replaced.
    pub(crate) fn candidates(
        &self,
        model: &ModelFacts,
        gone: &BTreeSet<NodeId>,
        precisions: Bounds,
    ) -> Option<Vec<Candidate>> {
        let placed = self.state.placement().into_iter().flat_map(|placement| placement.replicas.values());
        let holders: BTreeSet<_> = placed.flat_map(|nodes| nodes.keys().copied()).collect();
        // Without stages, a member that is too small for the trunk holds nothing.
        let gone = gone | &self.trunkless();
        let mut candidates = Vec::new();
        for (&node, member) in &self.state.members {
            if member.leaving || gone.contains(&node) {
                continue;
            }
            match self.members.get(&node) {
                Some(MemberFacts { offer: Some(offer), .. }) if offer.store_only => {}
                Some(MemberFacts { offer: Some(offer), .. }) if offer.trunk.is_some() => {
                    candidates.push(self.candidate(model, node, offer, precisions));
                }
                Some(MemberFacts { liveness: Liveness::Up, .. }) => return None,
                // A holder that has just gone down: wait until it returns or is given up.
                _ if holders.contains(&node) => return None,
                _ => {}
            }
        }
        Some(candidates)
    }

    /// A member's capacity for experts, within its budgets and its disk space.
    pub(super) fn candidate(&self, model: &ModelFacts, node: NodeId, offer: &Offer, precisions: Bounds) -> Candidate {
        let sizes = &model.sizes;
        let full = candidate(sizes, node, offer, offer.has_all_of(model.id), precisions);
        let Some(space) = self.stage_offers.get(&node).and_then(|offer| offer.space_bytes) else { return full };
        let left = space.saturating_sub(offer.trunk.map_or(0, |trunk| sizes.disk_fixed_bytes(trunk)));
        // Keep the capacity at least as large as the experts that the node already serves, even if its disk is full.
        // Those that are to be lowered do not count: their new slices need space of their own.
        let placed = self.state.placement_of(model.id).into_iter().flat_map(|placed| placed.of(node));
        let kept = placed.filter(|(_, replica)| replica.ready <= Some(replica.precision));
        let served: u64 = kept.filter_map(|(expert, replica)| Some(sizes.expert_bytes(expert, replica.ready?))).sum();
        let most = sizes.assignable_bytes(left, sizes.experts_bytes(Precision::Q4)).max(served);
        Candidate {
            expert_bytes_max: full.expert_bytes_max.min(most),
            page_bytes_max: full.page_bytes_max.min(most),
            ..full
        }
    }

    /// The experts at the precisions that the members other than `gone` can provide. A leaving member counts as a
    /// source only for experts that no other has, since it may leave before the transfers finish.
    pub(crate) fn experts(&self, model: &ModelFacts, gone: &BTreeSet<NodeId>) -> ExpertSizes {
        let known =
            self.members.iter().filter(|(node, _)| self.state.members.contains_key(node) && !gone.contains(node));
        let all: Vec<_> = known.collect();
        let leaving = |node: &NodeId| self.state.members.get(node).is_some_and(|member| member.leaving);
        let staying: Vec<_> = all.iter().copied().filter(|(node, _)| !leaving(node)).collect();
        let is_complete = |facts: &MemberFacts| facts.offer.as_ref().is_some_and(|offer| offer.has_all_of(model.id));
        if staying.iter().any(|(_, facts)| is_complete(facts)) {
            return model.sizes.experts().clone();
        }
        let obtainable_from = |members: &[(&NodeId, &MemberFacts)]| {
            let holders: Vec<_> = members.iter().map(|(_, facts)| facts.offer.as_ref()?.holds.as_ref()).collect();
            let nodes: BTreeSet<_> = members.iter().map(|(node, _)| **node).collect();
            let serves = |expert| {
                let hosts = self.state.placement_of(model.id)?.hosts(expert);
                hosts.filter(|(node, _)| nodes.contains(node)).map(|(_, precision)| precision).max()
            };
            obtainable(model.id, &model.manifest, model.sizes.rungs(), &holders, serves)
        };
        // `obtainable` returns every precision for an expert that no staying member has. Use the leaving members' lists
        // for those.
        let mut experts = obtainable_from(&staying);
        let from_all = obtainable_from(&all);
        for (expert, bytes) in &mut experts {
            let every_precision =
                SizeByPrecision::in_manifest(&model.manifest.experts[expert], Nesting::of(&model.manifest));
            if *bytes == every_precision {
                // If the leaving members do not restrict it either, take `model.sizes`, which also includes slices
                // that are not attached yet.
                *bytes = if from_all[expert] == *bytes { model.sizes.experts()[expert] } else { from_all[expert] };
            }
        }
        experts
    }

    /// The routing counts used to choose precisions. They also change when a calibration is attached.
    pub(crate) fn routing(&self, model: ModelId) -> Option<Vec<Vec<u32>>> {
        let record = self.state.models.get(&model)?;
        Some(record.routing.as_deref().unwrap_or(&record.registration.popularity).clone())
    }

    /// Checks that the other members could hold every expert without `node`, lowering their trunks' precision or
    /// paging if necessary.
    pub fn can_spare(&self, node: NodeId) -> Result<(), Unplaceable> {
        let gone = self.down().into_iter().chain([node]).collect();
        let bounds = self.state.precision().bounds;
        let placed = self.with_trunks_down_to(bounds.lowest()).could_place(&gone, bounds);
        placed.map_err(|why| why.prefixed("without this node"))
    }

    /// Checks that every expert could be held at these precisions, in memory or by paging.
    pub fn can_hold(&self, precisions: Bounds) -> Result<(), Unplaceable> {
        let lowered = self.with_trunks_down_to(precisions.lowest());
        let placed = lowered.could_place(&self.down(), precisions);
        let rungs = self.state.record().details.rungs();
        let lowest = rungs.name(precisions.lowest());
        let highest = rungs.name(precisions.highest());
        let named = if rungs.is_empty() {
            precisions.to_string()
        } else if lowest == highest {
            lowest.to_owned()
        } else {
            format!("{lowest}..{highest}")
        };
        placed.map_err(|why| why.prefixed(&format!("at {named}")))
    }

    fn could_place(&self, gone: &BTreeSet<NodeId>, precisions: Bounds) -> Result<(), Unplaceable> {
        if self.state.registered().is_none() {
            return Ok(());
        }
        let (_, model) =
            self.served().ok_or(Unplaceable::NotYet("this node does not have the model's manifest yet"))?;
        let not_yet = || Unplaceable::NotYet("not every member has reported its budgets yet");
        let loss = self.expected_loss();
        let candidates = self.candidates(model, gone, precisions).ok_or_else(not_yet)?;
        if self.has_stages() && self.state.settings.split != Split::Experts {
            let resources = self.resources(model, gone, precisions).ok_or_else(not_yet)?;
            match self.stage_input(model, &resources, &loss, &self.reports).decide() {
                Ok(Decision { mode: Mode::Staged(_), .. }) => return Ok(()),
                Err(why) if candidates.is_empty() => {
                    return Err(Unplaceable::Short(self.explain(model, why.to_string())));
                }
                // Without a chain of stages, the expert planner has the last word.
                _ => {}
            }
        } else if self.has_stages() && candidates.is_empty() {
            return Err(Unplaceable::Short("no node would hold the trunk".into()));
        }
        let experts = self.plannable(self.experts(model, gone));
        let planned = plan(&experts, &candidates, &Current::new(), &loss);
        planned.map(drop).map_err(|shortfall| {
            let why = why_unobtainable(model, &experts, &candidates);
            Unplaceable::Short(self.explain(model, why.unwrap_or_else(|| shortfall.to_string())))
        })
    }
}

/// Whether the nodes that are not `down` can run every layer and every expert now.
pub(crate) fn is_serving(
    sizes: &ModelSizes,
    deployment: &Deployment,
    placed: &Placement,
    down: &BTreeSet<NodeId>,
) -> bool {
    deployment.is_serving(placed, sizes.spec().layers().len() as u16, down)
}

/// Collects the model's usage statistics and the mesh's measured speeds, with a trunk on each of `homes`.
pub(crate) fn evidence(
    registered: &Model,
    model: &ModelFacts,
    facts: &PlanFacts,
    reports: &BTreeMap<NodeId, HomeReport>,
    homes: impl Iterator<Item = NodeId>,
) -> Evidence {
    let members = &facts.members;
    let popularity = Popularity::new(registered.popularity.clone());
    let experts = model.sizes.experts();
    let experts_per_token = model.sizes.experts_per_token();
    let assumed = Traffic::assumed(&popularity, experts.keys().copied(), experts_per_token);
    let traffic = reports.iter().filter_map(|(&node, report)| Some((node, report.traffic.clone()?)));
    let traffic = traffic.filter(|(_, traffic)| traffic.is_of(experts, experts_per_token)).collect();
    let offered = members.iter().filter_map(|(&node, member)| Some((node, member.offer.as_ref()?.speed?)));
    let mut speeds = Speeds::measured(offered, reports).of_model(&model.sizes);
    if model.sizes.is_dense() {
        speeds = speeds.of_dense(|node| members.get(&node)?.offer.as_ref()?.trunk);
    }
    let mut trunk_bytes = BTreeMap::new();
    for node in BTreeSet::from_iter(homes) {
        let home = facts.home_speed(model, node, reports);
        // A rate that was measured while serving includes the real hit rate of a GPU's cache. A node that has no
        // sample of its own tokens may still have served, so its rate is recognized by differing from the benchmark.
        let benchmark = facts.offer(node).and_then(|offer| offer.speed);
        let is_observed = |report: &HomeReport| {
            let Some(speed) = report.speed.filter(|speed| speed.is_plausible()) else { return false };
            report.traffic.is_some() || benchmark.is_some_and(|benchmark| !speed.is_like(benchmark))
        };
        if !reports.get(&node).is_some_and(is_observed) {
            home.set_bandwidth(node, &mut speeds);
        }
        trunk_bytes.insert(node, home.trunk_bytes(&model.sizes, facts.depth(), speeds.bytes_s(node)));
    }
    let load = Load {
        written: reports.iter().map(|(&node, report)| (node, f64::from(report.written))).collect(),
        busy: reports.iter().map(|(&node, report)| (node, f64::from(report.busy_percent.min(100)) / 100.0)).collect(),
        trunk_bytes,
    };
    Evidence { popularity, traffic, load, assumed, speeds }
}

/// An error message if planning failed because weights are unobtainable, and not for lack of memory.
pub(crate) fn why_unobtainable(model: &ModelFacts, experts: &ExpertSizes, candidates: &[Candidate]) -> Option<String> {
    // Slices that are not attached yet will become available.
    if !model.is_sliced() {
        return None;
    }
    let roomy = candidates.iter().filter(|c| c.expert_bytes_max.max(c.page_bytes_max) > 0);
    let lowest = roomy.clone().map(|candidate| candidate.accepts.lowest()).min()?;
    let accepted = |precision| roomy.clone().any(|candidate| candidate.accepts.has(precision));
    explain_unobtainable(&model.manifest, experts, accepted, lowest)
}

/// The candidate for a node with this offer, under the mesh's `precisions`. `has_all` means that the node has every
/// blob of the model.
pub(crate) fn candidate(
    sizes: &ModelSizes,
    node: NodeId,
    offer: &Offer,
    has_all: bool,
    precisions: Bounds,
) -> Candidate {
    let (expert_bytes_max, page_bytes_max) = sizes.offered_room(offer, has_all, precisions);
    Candidate {
        node,
        expert_bytes_max,
        page_bytes_max,
        accepts: sizes.expert_bounds(offer.accepts, precisions).unwrap_or(offer.accepts),
    }
}

/// The reason that the experts cannot all be placed, or that this is not known yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unplaceable {
    /// Some inputs are not available yet; retry shortly.
    NotYet(&'static str),
    /// Resources are insufficient. The message names the shortfall and the remedy.
    Short(String),
}

impl Unplaceable {
    fn prefixed(self, prefix: &str) -> Self {
        match self {
            Self::NotYet(what) => Self::NotYet(what),
            Self::Short(why) => Self::Short(format!("{prefix}, {why}")),
        }
    }
}
