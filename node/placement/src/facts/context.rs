//! Applies a model's memory shares, settings, live routing counts and outside load to the planner's inputs.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{ExpertId, ModelId, NodeId, Precision, Resident};

use super::disks::Disks;
use super::inputs::{ModelFacts, PlanFacts, candidate};
use super::sources::Sources;
use crate::budget::disk_rate::DiskRates;
use crate::budget::offer::AUTO_DISK_BYTES;
use crate::budget::{ExpertSizes, Offer};
use crate::experts::frozen;
use crate::experts::loss::ExpectedLoss;
use crate::plan::{Candidate, Plan};
use crate::search::shed::Loads;

impl PlanFacts {
    /// The residency of the model to serve, if it is loaded.
    pub(crate) fn resident(&self) -> Option<Resident> {
        self.state.resident(self.state.default?)
    }

    /// Members whose memory is all assigned to other models. Plans neither use them nor wait for them.
    pub(crate) fn without_share(&self) -> BTreeSet<NodeId> {
        let Some(resident) = self.resident() else { return BTreeSet::new() };
        self.state.members.keys().copied().filter(|node| resident.share(*node) == Some(0)).collect()
    }

    /// The members that get no part while another one pages the whole model during an absence, because they would have
    /// to download it. Members with `--disk` may download.
    pub fn bystanders(&self) -> BTreeSet<NodeId> {
        let down = self.down();
        let is_host = |node: &NodeId| self.offer(*node).is_none_or(|offer| offer.memory_bytes > 0 && !offer.store_only);
        let Some((_, model)) = self.served() else { return BTreeSet::new() };
        if !down.iter().any(is_host) {
            return BTreeSet::new();
        }
        let disks = Disks { model: model.id, manifest: &model.manifest, has_origin: false, offers: Vec::new() };
        let live = || {
            let staying = self.state.members.iter().filter(|(node, member)| !down.contains(*node) && !member.leaving);
            staying.filter_map(|(&node, _)| Some((node, self.offer(node)?)))
        };
        let can_page_alone = |offer: &Offer| {
            offer.disk_bytes == Some(AUTO_DISK_BYTES) && offer.trunk.is_some() && disks.is_stored_by(Some(offer))
        };
        if !live().any(|(_, offer)| can_page_alone(offer)) {
            return BTreeSet::new();
        }
        let lacking = live().filter(|(_, offer)| offer.disk_bytes.is_none() && !disks.is_stored_by(Some(*offer)));
        lacking.map(|(node, _)| node).collect()
    }

    /// The loss by which the model's experts are compared, following live routing counts if there are any.
    pub(crate) fn expected_loss(&self) -> ExpectedLoss {
        let loss = ExpectedLoss::of_record(self.state.default_record());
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
        if self.state.record(model.id).precision.frozen.is_some() { why + frozen::REMEDY } else { why }
    }

    /// A warning if the plan departs from a frozen assignment, which happens when no member can provide those weights.
    pub(crate) fn frozen_problem(&self, id: ModelId, plan: &Plan) -> Option<String> {
        let frozen = self.state.record(id).precision.frozen.as_ref()?;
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
        loads
    }
}
