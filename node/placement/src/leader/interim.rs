//! Serves from the weights on the live members' disks while the target layout downloads.
//!
//! If neither the deployed layout nor the target can serve without a long download, the leader deploys the best stages
//! that need none. The target is then prepared and deployed like any other change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_store::{Layout, NodeId, Precision, Split, Stages};

use super::placing::as_plan;
use super::staging::Aim;
use crate::cost::report::HomeReport;
use crate::facts::inputs::{ModelFacts, PlanFacts, is_serving};
use crate::facts::stored::Stored;
use crate::stages::{StageInput, StagedPlan};

/// A download is watched for this long to learn its rate. It is awaited if the rest takes no longer than that, since an
/// interim layout has to be loaded too.
const DOWNLOAD_WAIT: Duration = Duration::from_secs(10);
/// A larger download is never awaited. It takes half a minute at 1 Gbit/s.
const AWAITED_BYTES_MAX: u64 = 3_500_000_000;

/// The leader's state for interim layouts.
#[derive(Debug, Default)]
pub(super) struct Interim {
    /// The time since which the mesh has been waiting for a download, and the bytes that were missing then.
    waiting_since: Option<(Instant, u64)>,
    /// The stages that were last prepared, until they serve. Their nodes have fetched all that they have room for.
    prepared: Option<Stages>,
    /// The stored weights for which the last search found nothing.
    insufficient: Option<Weights>,
    /// The interim stages that were proposed, and the target that they stand in for.
    bridge: Option<Bridge>,
}

/// The weights that can be loaded without waiting.
#[derive(Debug, PartialEq)]
struct Weights {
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

    /// Forgets a failed search, because budgets, settings or stages may have changed.
    pub fn search_again(&mut self) {
        self.insufficient = None;
    }

    /// Whether time alone may make an interim layout due.
    pub fn has_deadline(&self) -> bool {
        self.waiting_since.is_some() && self.insufficient.is_none()
    }

    /// Whether the mesh should not wait for the downloads of the deployed layout or of `aim`.
    pub fn is_due(&mut self, facts: &PlanFacts, model: &ModelFacts, aim: &Aim, now: Instant) -> bool {
        let Some(bytes) = self.awaited_bytes(facts, model, aim).filter(|bytes| *bytes > 0) else {
            self.waiting_since = None;
            self.insufficient = None;
            return false;
        };
        let (since, initial_bytes) = *self.waiting_since.get_or_insert((now, bytes));
        let elapsed = now - since;
        let fetched_bytes = initial_bytes.saturating_sub(bytes);
        let is_slow = bytes as f64 * elapsed.as_secs_f64() > fetched_bytes as f64 * DOWNLOAD_WAIT.as_secs_f64();
        bytes > AWAITED_BYTES_MAX || (elapsed >= DOWNLOAD_WAIT && is_slow)
    }

    /// The bytes to download before the mesh serves. `None` if it serves, or if an interim layout cannot help.
    fn awaited_bytes(&mut self, facts: &PlanFacts, model: &ModelFacts, aim: &Aim) -> Option<u64> {
        let deployment = facts.state.deployment(model.id);
        let placed = facts.state.placement_of(model.id);
        let serves = placed.is_some_and(|placed| is_serving(&model.sizes, deployment, placed, &facts.down()));
        match &deployment.pending {
            Some(pending) => self.prepared = Some(pending.layout.stages.clone()),
            None if serves => self.prepared = None,
            None => {}
        }
        if serves || facts.state.settings.split == Split::Experts {
            return None;
        }
        let deployed = Layout::new(deployment.stages.clone(), as_plan(placed).replicas);
        let of_deployed = placed.and_then(|_| facts.unstored_bytes(model, &deployed));
        let is_prepared = of_deployed.is_some() && self.prepared.as_ref() == Some(&deployment.stages);
        match aim {
            _ if is_prepared => None,
            Aim::Problem(_) => None,
            Aim::Experts => of_deployed,
            Aim::Layout { plan, can_wait } => {
                let of_target = facts.unstored_bytes(model, &plan.layout())?;
                let is_kept = *can_wait || plan.stages == deployment.stages;
                Some(of_deployed.filter(|_| is_kept).map_or(of_target, |bytes| bytes.min(of_target)))
            }
        }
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
        self.plan(facts, model, &facts.stage_input(model, &resources, &loss, reports), &Aim::Experts)
    }

    /// The best stages that the devices of `input` can run from their disks, in place of `aim`.
    pub fn plan(
        &mut self,
        facts: &PlanFacts,
        model: &ModelFacts,
        input: &StageInput<'_>,
        aim: &Aim,
    ) -> Option<StagedPlan> {
        let stored = facts.stored_layers(model, &input.devices);
        let is_sliced = model.is_sliced();
        let weights = Weights { stored, is_sliced };
        if self.insufficient.as_ref() == Some(&weights) {
            return None;
        }
        let target = match aim {
            Aim::Layout { plan, .. } => plan.stages.clone(),
            _ => Stages::new(),
        };
        let is_forced = input.split == Split::Layers && target.values().any(|stage| stage.layers.start > 0);
        let stages_min = if is_forced { 2 } else { 1 };
        let deployed = &facts.state.deployment(model.id).stages;
        let helps = |plan: &StagedPlan| plan.stages != *deployed && (is_sliced || is_exact(plan));
        let plan = on_disks(input, &weights.stored).decide_stored(stages_min).filter(helps);
        match &plan {
            Some(plan) => self.bridge = Some(Bridge { stages: plan.stages.clone(), target }),
            None => self.insufficient = Some(weights),
        }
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
