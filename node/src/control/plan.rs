//! Handles `coel plan` on the node.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, bail};
use coel_base::system::run_blocking;
use coel_common::trace::RouteTrace;
use coel_placement::{Liveness, Machine, MachineSettings, PipelinePlan, PlanFacts, Proposal, plan_machines};
use coel_store::{NodeId, Split};
use serde_json::Value;

use super::handles::ModelHandles;
use super::request::Plan;
use crate::mesh::ModelView;
use crate::mesh::planning::reports::gather_for;
use crate::monitor::idle::IdleMember;
use crate::monitor::status::{PlacementDetails, PlanDocument};

/// Runs the planner for `model` without applying the result.
pub(super) async fn plan(model: Option<ModelHandles>, Plan { trace, answers, split }: Plan) -> anyhow::Result<Value> {
    let model = model.context("no model is registered, or this node does not know it yet")?;
    let view = model.view.clone();
    view.offer().until_disk_probed().await;
    let is_unloaded = view.resident().is_none();
    let reports = Arc::new(if is_unloaded { Default::default() } else { gather_for(&model.measurements).await });
    let planned = run_blocking(move || {
        let trace = trace.map(|file| RouteTrace::read(&file)).transpose()?;
        if is_unloaded {
            return if_loaded_alone(&view, trace.as_ref(), answers, split);
        }
        let facts = PlanFacts { reports, ..view.plan_facts() };
        let (proposal, mut pipeline) =
            Proposal::plan(&view.for_planning(facts), trace.as_ref(), answers, split).map_err(anyhow::Error::msg)?;
        let forecast = view.model_inputs().paging_forecast_of(view.id());
        pipeline.missing_bytes = forecast.filter(|_| proposal.problem.is_none()).map(|it| it.missing_bytes);
        Ok((proposal, pipeline))
    });
    let (proposal, pipeline) = planned.await?;
    let details = PlacementDetails::of(&model.view, Some(model.view.id()));
    let idle_members = IdleMember::in_plan(&model.view, &proposal, &pipeline);
    Ok(serde_json::to_value(PlanDocument { proposal, details, pipeline, idle_members })?)
}

/// Plans an unloaded model. Nodes make no offers for it, so the plan uses the whole budget of every live node.
fn if_loaded_alone(
    view: &ModelView,
    trace: Option<&RouteTrace>,
    answers: Option<f64>,
    split: Option<Split>,
) -> anyhow::Result<(Proposal, PipelinePlan)> {
    let inputs = view.model_inputs();
    let facts = view.plan_facts();
    let round_trips_us = view.round_trips_us();
    let model =
        facts.model.as_ref().context("this node does not have the model's manifest yet; try again in a moment")?;
    let name = facts.state.registration(model.id).map_or("the model", |model| model.name.as_str());
    let demand = |node: &NodeId| inputs.nodes[node].demand.get(&model.id).copied().unwrap_or_default();
    let mut ids = Vec::new();
    let mut machines = Vec::new();
    for (&node, known) in &inputs.nodes {
        let Some(member) = facts.state.members.get(&node) else { continue };
        let Some(budget) = known.budget else { continue };
        if known.liveness == Liveness::Down || member.leaving || budget.memory_bytes == 0 {
            continue;
        }
        let speed = facts.members.get(&node).and_then(|member| member.offer.as_ref()?.speed);
        let mut limits = budget.limits(budget.memory_bytes);
        let bounds = facts.state.precision().bounds;
        if bounds != Default::default() {
            limits.experts = bounds;
        }
        let host_bytes_s = demand(&node).offload_bytes_s.map(|[_, host]| host.get());
        let bytes_s = host_bytes_s.or(speed.map(|speed| speed.bytes_s)).map(|bytes_s| bytes_s as f64);
        let ping_us = round_trips_us.get(&node).copied();
        ids.push(node);
        machines.push(Machine { name: member.name.clone(), limits, bytes_s, ping_us, link_bytes_s: None });
    }
    if machines.is_empty() {
        bail!("no node that is up offers memory");
    }
    let answers = answers.unwrap_or(1.0);
    let split = split.unwrap_or(view.mesh().settings.split);
    let grows_kv = ids.iter().map(|node| inputs.nodes[node].budget.is_some_and(|budget| budget.grows_kv)).collect();
    let total_space_bytes = |node: &NodeId| {
        let demand = inputs.nodes[node].demand.get(&model.id)?;
        Some(demand.space_bytes?.saturating_add(demand.space_taken_bytes))
    };
    let space_bytes = ids.iter().map(total_space_bytes).collect();
    let disk_bytes_s = ids.iter().map(|node| inputs.nodes[node].budget?.disk_bytes_s).collect();
    let auto_paging = ids.iter().map(|node| inputs.nodes[node].budget.is_some_and(|it| it.auto_paging)).collect();
    let settings = MachineSettings {
        split,
        context_floor: facts.context_floor(),
        grows_kv,
        auto_paging,
        space_bytes,
        disk_bytes_s,
        gpu_bytes_s: ids.iter().map(|node| demand(node).offload_bytes_s.map(|[gpu, _]| gpu.get())).collect(),
        further_gpus: Vec::new(),
        scratch_bytes: ids.iter().map(|node| demand(node).scratch_bytes).collect(),
        recent_context: facts.recent_context,
    };
    let (mut proposal, mut pipeline) =
        plan_machines(name, &model.sizes, &machines, trace, answers, &settings).map_err(anyhow::Error::msg)?;
    restore_node_ids(&mut proposal, &mut pipeline, &ids);
    Ok((proposal, pipeline))
}

/// Replaces the plan's machine numbers, which count from 1, with the nodes' `ids` in the same order.
fn restore_node_ids(proposal: &mut Proposal, pipeline: &mut PipelinePlan, ids: &[NodeId]) {
    let id_by_number: BTreeMap<NodeId, NodeId> = (1..).map(NodeId).zip(ids.iter().copied()).collect();
    let id = |number: NodeId| id_by_number.get(&number).copied().unwrap_or(number);
    proposal.homes.iter_mut().for_each(|home| home.node = id(home.node));
    for hosts in proposal.replicas.values_mut() {
        *hosts = hosts.iter().map(|(node, precision)| (id(*node), *precision)).collect();
    }
    pipeline.stages.iter_mut().for_each(|stage| stage.node = id(stage.node));
    pipeline.routes.iter_mut().for_each(|route| route.entry = id(route.entry));
}
