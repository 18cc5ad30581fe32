//! Planner inputs that [`MeshFacts`] has no field for: mesh settings, live routing counts and outside load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_store::{Bounds, ExpertId, Extensions, Model, ModelId, NodeId, Precision, Resident, State};

use super::governor::Allowance;
use super::inputs::{MeshFacts, ModelFacts, candidate, expected_loss, model_to_serve};
use crate::budget::{ExpertSizes, Offer, StageOffer};
use crate::experts::frozen;
use crate::experts::loss::ExpectedLoss;
use crate::plan::{Candidate, Plan};
use crate::search::shed::Loads;

/// What one node knows of the mesh besides its [`MeshFacts`]. The default is a mesh with default settings and no outside load.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct MeshContext {
    /// Members that run another release. The facts list them as down, but they keep their votes and their experts.
    pub incompatible: BTreeSet<NodeId>,
    /// Members that are down after announcing their shutdown.
    pub stopped: BTreeSet<NodeId>,
    /// The replicated settings and routing counts.
    pub extensions: Arc<Extensions>,
    /// What each member offers while other programs need its machine.
    pub allowances: BTreeMap<NodeId, Allowance>,
    /// The compute byte that each member gossips: the share of its CPU that other programs leave it, 255 for all.
    pub compute: BTreeMap<NodeId, u8>,
    /// The bounds within which each member changes its trunk's precision. A member that is absent keeps its trunk.
    pub trunk_accepts: BTreeMap<NodeId, Bounds>,
    /// What each member offers for stages, once it has measured its devices.
    pub stage_offers: BTreeMap<NodeId, Arc<StageOffer>>,
    /// Whether every member that computes will make such an offer, so that the leader must not plan before they have.
    pub expects_stage_offers: bool,
    /// Microseconds of a ping from this node to other members. Stages are planned with these until the members report theirs.
    pub round_trips_us: BTreeMap<NodeId, u32>,
}

impl MeshContext {
    /// The residency of the model to serve, if it is loaded.
    pub(crate) fn resident(&self, facts: &MeshFacts) -> Option<Resident> {
        self.extensions.resident(&facts.state, model_to_serve(&facts.state)?.0)
    }

    /// The members that have no memory for the model because other models have it all. Plans neither use them nor wait for them.
    pub(crate) fn without_share(&self, facts: &MeshFacts) -> BTreeSet<NodeId> {
        let Some(resident) = self.resident(facts) else { return BTreeSet::new() };
        facts.state.members.keys().copied().filter(|node| resident.share(*node) == Some(0)).collect()
    }

    /// The loss by which the model's experts are compared, following live routing counts if there are any.
    pub(crate) fn expected_loss(&self, id: ModelId, registered: &Model, state: &State) -> ExpectedLoss {
        expected_loss(registered, state).with_routing(self.extensions.routing.get(&id))
    }

    /// `experts` without the precisions that a frozen assignment excludes.
    pub(crate) fn plannable(&self, id: ModelId, experts: ExpertSizes, state: &State) -> ExpertSizes {
        frozen::restrict(experts, self.extensions.frozen_for(id), state.precisions)
    }

    /// `why` some experts have no place, with a hint if the model is quantized or the assignment is frozen.
    pub(crate) fn explain(&self, model: &ModelFacts, why: String) -> String {
        let why = why + &model.sizes.quantized_remedy();
        if self.extensions.frozen_for(model.id).is_some() { why + frozen::REMEDY } else { why }
    }

    /// A warning if the plan departs from a frozen assignment, which happens when no member can provide those weights.
    pub(crate) fn frozen_problem(&self, id: ModelId, plan: &Plan) -> Option<String> {
        let frozen = self.extensions.frozen_for(id)?;
        let differs = |(expert, nodes): &(&ExpertId, &BTreeMap<NodeId, Precision>)| {
            frozen.get(expert).is_some_and(|wanted| !nodes.values().any(|held| held == wanted))
        };
        let count = plan.replicas.iter().filter(differs).count();
        (count > 0).then(|| format!("{count} expert(s) are not at their frozen precision, because no member that is up has those weights; output may differ until one is back"))
    }

    /// The outside load on `candidates`.
    pub(crate) fn loads(&self, facts: &MeshFacts, model: &ModelFacts, candidates: &[Candidate]) -> Loads {
        let mut loads = Loads::default();
        for full in candidates {
            let Some(allowance) = self.allowances.get(&full.node) else { continue };
            loads.busy.extend(allowance.busy.then_some(full.node));
            let offer = facts.members.get(&full.node).and_then(|member| member.offer.as_deref());
            let Some((offer, memory_bytes)) = offer.zip(allowance.memory_bytes) else { continue };
            let (offer, has_all) = (Offer { memory_bytes, ..offer.clone() }, offer.has_all_of(model.id));
            let room = candidate(&model.sizes, full.node, &offer, has_all, facts.state.precisions).expert_bytes_max;
            if room < full.expert_bytes_max {
                loads.rooms.insert(full.node, room);
            }
        }
        loads
    }
}
