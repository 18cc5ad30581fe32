//! Plans the return of a staged mesh to running all layers on every node.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{NodeId, Rounded, Stages};

use super::Aim;
use super::goal::LayoutGoal;
use crate::cost::report::HomeReport;
use crate::facts::inputs::{ModelFacts, PlanFacts, evidence, why_unobtainable};
use crate::plan::Current;
use crate::search::outlook::PlannerInput;
use crate::stages::StagedPlan;

/// The refusal of `--split experts`, with an amount that holds the trunk under any member's settings.
fn no_trunk(facts: &PlanFacts, model: &ModelFacts) -> String {
    let missing = facts.stage_offers.iter().filter_map(|(node, stages)| {
        let offer = facts.members.get(node)?.offer.as_ref()?;
        let kv = offer.kv.unwrap_or_default();
        let needed = model.sizes.fixed_bytes_with(offer.kv_tokens as usize, kv, stages.trunk.lowest());
        let missing = needed.saturating_sub(stages.devices.first()?.fixed_bytes_max);
        Some(missing * stages.devices.len() as u64)
    });
    let amount = missing.max().filter(|bytes| *bytes > 0).map(|bytes| format!(" by {}", Rounded::Up(bytes)));
    format!(
        "the model stays split by layers, because --split experts needs a node that holds the whole trunk; raise \
         --memory on a node{}, or use --split auto",
        amount.unwrap_or_default()
    )
}

/// The layout that takes a staged mesh back to running all layers on every node.
pub(super) fn without_stages(
    facts: &PlanFacts,
    model: &ModelFacts,
    goal: &LayoutGoal,
    absent: &BTreeSet<NodeId>,
    copies: &BTreeSet<NodeId>,
    reports: &BTreeMap<NodeId, HomeReport>,
    can_wait: bool,
) -> Aim {
    let candidates = facts.candidates(model, absent, facts.state.precision().bounds).unwrap_or_default();
    let Some(registered) = facts.state.registration(model.id).filter(|_| !candidates.is_empty()) else {
        return Aim::Problem(no_trunk(facts, model));
    };
    let experts = &goal.resources.experts;
    let nothing = Current::new();
    let evidence = evidence(registered, model, facts, reports, candidates.iter().map(|candidate| candidate.node));
    let input = PlannerInput {
        experts,
        candidates: &candidates,
        current: facts.state.placement_of(model.id).map_or(&nothing, |placed| &placed.replicas),
        loss: &facts.expected_loss().with_stall(goal.is_stalled),
        evidence: &evidence,
        homes: &evidence.load.trunk_bytes,
        preference: goal.settings.preference,
        replicas: goal.settings.replicas,
        copies,
    };
    // Nodes that kept their stages' layers would take turns at their disks, so paged experts are dealt anew.
    let planned = match input.plan() {
        Ok(full) if full.paged_bytes.len() > 1 => PlannerInput { current: &nothing, ..input }.plan(),
        planned => planned,
    };
    match planned {
        Ok(full) => {
            let experts = facts.loads(model, &candidates).shed(&full, &input);
            Aim::Layout { plan: StagedPlan { stages: Stages::new(), experts, candidates }, can_wait }
        }
        Err(shortfall) => {
            let why = why_unobtainable(model, experts, &candidates).unwrap_or_else(|| shortfall.to_string());
            Aim::Problem(facts.explain(
                model,
                format!("the model stays split by layers, because it cannot be split by experts: {why}"),
            ))
        }
    }
}
