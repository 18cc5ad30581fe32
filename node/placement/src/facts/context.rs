//! Applies a model's memory shares, settings, live routing counts and outside load to the planner's inputs.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{ExpertId, ModelId, NodeId, Precision, Resident};

use super::inputs::{ModelFacts, PlanFacts, candidate};
use super::sources::Sources;
use crate::budget::disk_rate::DiskRates;
use crate::budget::{ExpertSizes, Offer};
use crate::experts::frozen;
use crate::experts::loss::ExpectedLoss;
use crate::plan::{Candidate, Plan};
use crate::search::shed::Loads;

impl PlanFacts {
    /// The residency of the model to serve, if it is loaded.
    pub(crate) fn resident(&self) -> Option<Resident> {
        self.state.record().resident.clone()
    }

    /// Members whose memory is all assigned to other models. Plans neither use them nor wait for them.
    pub(crate) fn without_share(&self) -> BTreeSet<NodeId> {
        let Some(resident) = self.resident() else { return BTreeSet::new() };
        self.state.members.keys().copied().filter(|node| resident.share(*node) == Some(0)).collect()
    }

    /// Whether the placement assigns some node more experts than its memory holds.
    pub(crate) fn is_paging(&self, model: &ModelFacts) -> bool {
        let Some(placed) = self.state.placement_of(model.id) else { return false };
        let sizes = &model.sizes;
        let deployment = self.state.deployment(model.id);
        let room_bytes = |node: NodeId| {
            let offer = self.offer(node)?;
            if !deployment.is_staged() {
                return sizes.offered_memory(offer);
            }
            let fixed = deployment.stages_of(node).map(|(_, stage)| {
                let count = sizes.spec().layers().len();
                let layers = usize::from(stage.layers.start).min(count)..usize::from(stage.layers.end).min(count);
                let kv_tokens = self.kv_tokens_min(node, offer) as usize;
                sizes.of_range(layers).fixed_bytes_with(kv_tokens, offer.kv.unwrap_or_default(), stage.trunk)
            });
            let memory = self.stage_offers.get(&node)?.devices.iter().map(|device| device.memory_bytes);
            Some(fixed.fold(memory.fold(0, u64::saturating_add), u64::saturating_sub))
        };
        self.state.members.keys().any(|&node| {
            let held = placed.of(node).map(|(expert, replica)| sizes.expert_bytes(expert, replica.precision));
            room_bytes(node).is_some_and(|room_bytes| held.sum::<u64>() > room_bytes)
        })
    }

    /// The loss by which the model's experts are compared, following live routing counts if there are any.
    pub(crate) fn expected_loss(&self) -> ExpectedLoss {
        let loss = ExpectedLoss::of_record(self.state.record());
        loss.with_downloads(Sources::of(self).downloads()).with_disks(self.disk_rates())
    }

    /// The read rates of the members that may page.
    pub(crate) fn disk_rates(&self) -> DiskRates {
        let pages = |node: NodeId| self.offer(node).is_some_and(|offer| offer.disk_bytes.is_some());
        let paging = self.stage_offers.iter().filter(|(node, _)| pages(**node));
        DiskRates::new(paging.filter_map(|(&node, offer)| Some((node, offer.disk_bytes_s?))))
    }

    /// `experts` without the precisions that a frozen assignment excludes.
    pub(crate) fn plannable(&self, experts: ExpertSizes) -> ExpertSizes {
        let settings = self.state.precision();
        frozen::restrict(experts, settings.frozen.as_ref(), settings.bounds)
    }

    /// Appends a hint to the shortfall message `why` if disks are short, the model is quantized or the
    /// assignment is frozen.
    pub(crate) fn explain(&self, model: &ModelFacts, why: String) -> String {
        let disks = self.small_disks().map(|disks| format!("; {disks}")).unwrap_or_default();
        let why = why + &disks + &model.sizes.quantized_remedy();
        if self.state.precision().frozen.is_some() { why + frozen::REMEDY } else { why }
    }

    /// A warning if the plan departs from a frozen assignment, which happens when no member can provide those weights.
    pub(crate) fn frozen_problem(&self, id: ModelId, plan: &Plan) -> Option<String> {
        let frozen = self.state.whole.record(id).precision.frozen.as_ref()?;
        let differs = |(expert, nodes): &(&ExpertId, &BTreeMap<NodeId, Precision>)| {
            frozen.get(expert).is_some_and(|wanted| !nodes.values().any(|held| held == wanted))
        };
        let count = plan.replicas.iter().filter(differs).count();
        (count > 0).then(|| {
            format!(
                "{count} expert(s) are not at their frozen precision, because no member that is up has those weights; \
                 output may differ until one is back"
            )
        })
    }

    /// The outside load on `candidates`.
    pub(crate) fn loads(&self, model: &ModelFacts, candidates: &[Candidate]) -> Loads {
        let mut loads = Loads::default();
        let pages_automatically = |node: &NodeId| self.offer(*node).is_some_and(Offer::pages_automatically);
        for full in candidates {
            let Some(allowance) = self.allowances.get(&full.node) else { continue };
            if allowance.busy {
                loads.busy.insert(full.node);
            }
            let offer = self.members.get(&full.node).and_then(|member| member.offer.as_deref());
            let Some((offer, memory_bytes)) = offer.zip(allowance.memory_bytes) else { continue };
            // A KV pool takes memory only as it is written, so a reservation displaces no experts here.
            let kv_tokens = self.kv_tokens_min(full.node, offer);
            let reduced = Offer { memory_bytes, kv_tokens, ..offer.clone() };
            let has_all = offer.has_all_of(model.id);
            let room =
                candidate(&model.sizes, full.node, &reduced, has_all, self.state.precision().bounds).expert_bytes_max;
            if room < full.expert_bytes_max {
                loads.rooms.insert(full.node, room);
            }
        }
        if !loads.rooms.is_empty() {
            loads.without_quota = candidates.iter().map(|full| full.node).filter(pages_automatically).collect();
        }
        loads
    }
}
