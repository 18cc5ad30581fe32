//! The stages and routes of a proposal, with their predicted speeds.

use std::collections::BTreeMap;

use coel_store::{Bounds, Layout, NodeId, Precision, Slot, Split, Stages, explicit_stages};
use serde::{Deserialize, Serialize};

use super::alternatives::{Alternative, Change, MORE_BYTES};
use super::{HomeProposal, JudgedBy, Proposal, Share};
use crate::cost::device::PROMPT_TOKENS;
use crate::cost::tradeoffs::{LOWER_PRECISION_GAIN, Outlook};
use crate::plan::fetch_bytes;
use crate::stages::{Device, Forecast, StageInput, StagedPlan, replicas_of};

/// The split of a [`Proposal`] by layers. It has no stages if every node runs all layers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PipelinePlan {
    /// The `--split` setting that it was planned with.
    pub split: Split,
    /// The length of the prompt that prefill is predicted for.
    pub prompt_tokens: usize,
    /// The context length of recent requests, at which speeds are predicted. `None` if they were short.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recent_context_tokens: Option<usize>,
    /// Sorted by first layer.
    pub stages: Vec<StagePlan>,
    /// One for each node that takes requests.
    pub routes: Vec<RoutePlan>,
    /// The precision of the trunk on each of [`Proposal::homes`]. Set only for hypothetical machines without stages.
    pub trunks: Vec<Precision>,
    /// The context that the plan reserves. KV caches may grow beyond it into free memory.
    pub context_tokens: Option<usize>,
    /// Advice on raising the context; `None` at the model's limit.
    pub context_advice: Option<String>,
    /// A message about the decode speed that the plan gives up for precision or context, if that is more than 5 %.
    pub tradeoff: Option<String>,
    /// The additional memory that would end paging, if the model fits in no other way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_bytes: Option<u64>,
    /// A message about the replicas that concurrent requests get.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<String>,
    /// The decode speed of one request while the other complete copies are idle and share its matmuls. It lists only
    /// the nodes that gain.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub helped_tokens_s: BTreeMap<NodeId, f64>,
}

/// A range of layers on one device.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StagePlan {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The device's position in that node's `--device` list.
    pub device: u8,
    /// The first layer, and the one after the last.
    pub layers: [u16; 2],
    /// The precision of their trunk.
    pub trunk: Precision,
    /// The experts of those layers that the node holds.
    pub experts: usize,
}

/// The route of the requests from one entry node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RoutePlan {
    /// The entry node.
    pub entry: NodeId,
    /// Its name.
    pub name: String,
    /// Indices into [`PipelinePlan::stages`], in the order of the layers.
    pub stages: Vec<usize>,
    /// Decode speed of a single request.
    pub tokens_s: f64,
    /// Prefill speed; `None` if a device on the route was not measured.
    pub prompt_tokens_s: Option<f64>,
}

impl PipelinePlan {
    pub(super) fn whole(split: Split) -> Self {
        Self { split, prompt_tokens: PROMPT_TOKENS, ..Self::default() }
    }
}

/// Describes `plan` and compares it with the `deployed` layout.
pub(super) fn describe(
    input: &StageInput<'_>,
    plan: &StagedPlan,
    deployed: &Layout,
    name: impl Fn(NodeId) -> String,
) -> (Proposal, PipelinePlan) {
    let planned = plan.layout();
    let deployed_forecasts = input.forecast(deployed);
    let planned_forecasts = input.forecast(&planned);
    let mut slots: Vec<Slot> = plan.stages.keys().copied().collect();
    slots.sort_by_key(|slot| plan.stages[slot].layers.start);
    let stage = |slot: &Slot| {
        let stage = &plan.stages[slot];
        let held = planned
            .replicas
            .iter()
            .filter(|(expert, hosts)| stage.layers.contains(&expert.layer) && hosts.contains_key(&slot.node));
        let layers = [stage.layers.start, stage.layers.end];
        StagePlan {
            node: slot.node,
            name: name(slot.node),
            device: slot.device,
            layers,
            trunk: stage.trunk,
            experts: held.count(),
        }
    };
    let prompt_tokens_s = |forecast: &Forecast| forecast.is_measured.then_some(forecast.prompt_tokens_s);
    let route = |(&entry, forecast): (&NodeId, &Forecast)| RoutePlan {
        entry,
        name: name(entry),
        stages: forecast.route.iter().filter_map(|slot| slots.iter().position(|other| other == slot)).collect(),
        tokens_s: 1.0 / forecast.timing.token_s(),
        prompt_tokens_s: prompt_tokens_s(forecast),
    };
    let routes: Vec<RoutePlan> = planned_forecasts.iter().map(route).collect();
    let home = |&node: &NodeId| {
        let share = |layout: &Layout, forecasts: &BTreeMap<NodeId, Forecast>| Share {
            experts: layout.replicas.values().filter(|hosts| hosts.contains_key(&node)).count(),
            remote_rounds: forecasts.get(&node).map_or(0.0, |forecast| forecast.remote_layers as f64),
            tokens_s: forecasts.get(&node).map(|forecast| 1.0 / forecast.timing.token_s()),
            prompt_tokens_s: forecasts.get(&node).and_then(prompt_tokens_s),
        };
        let TrunkBytes { to_fetch, fixed } = trunk_bytes(input, node, deployed, &planned);
        let held_bytes = plan.experts.bytes_on(input.experts, node);
        let own = input.devices.iter().filter(|device| device.slot.node == node);
        let memory_bytes = own.map(|device| device.memory_bytes).fold(0, u64::saturating_add);
        HomeProposal {
            node,
            name: name(node),
            judged_by: JudgedBy::Chance,
            now: share(deployed, &deployed_forecasts),
            planned: share(&planned, &planned_forecasts),
            fetch_bytes: to_fetch + fetch_bytes(input.experts, node, &deployed.replicas, &planned.replicas),
            free_bytes: memory_bytes.saturating_sub(fixed + held_bytes),
            answer_s: 0.0,
            is_asked: held_bytes > 0,
            waits_for: None,
        }
    };
    let homes = planned_forecasts.keys().map(home).collect();
    let exact = planned.replicas.values().filter(|hosts| hosts.values().any(|held| *held == Precision::Exact)).count();
    let outlook = Outlook {
        tokens_s: routes.iter().map(|route| route.tokens_s).sum::<f64>() / routes.len().max(1) as f64,
        exact: exact as f64 / input.experts.len().max(1) as f64,
    };
    let layers = input.sizes.spec().layers().iter().filter(|layer| layer.experts().is_some()).count();
    let alternatives = alternatives(input, outlook);
    let replication = describe_replication(input, &plan.stages);
    let pipeline = PipelinePlan {
        stages: slots.iter().map(stage).collect(),
        routes,
        replication,
        ..PipelinePlan::whole(input.split)
    };
    (
        Proposal { layers, answers: 1.0, problem: None, homes, replicas: planned.replicas, outlook, alternatives },
        pipeline,
    )
}

/// Says how many replicas the input's concurrent requests get, and why they get no more. `None` for a single request.
fn describe_replication(input: &StageInput<'_>, stages: &Stages) -> Option<String> {
    if !input.concurrency.is_several() {
        return None;
    }
    let requests = input.concurrency.total;
    let replicas = replicas_of(stages);
    let plural = if replicas == 1 { "" } else { "s" };
    let limit = if requests <= stages.len() as f64 {
        ""
    } else if input.is_replication_fixed && replicas >= input.replicas {
        " They queue, because `coel model replicas` has fixed that number. `auto` lets it grow."
    } else {
        " They still queue, because no nodes near them have room for another."
    };
    Some(format!("While {requests} requests run at once, each layer has {replicas} replica{plural}.{limit}"))
}

/// The sizes of one node's stages, without their experts.
struct TrunkBytes {
    /// The trunk and the n-gram tables that the node must download.
    to_fetch: u64,
    /// The memory for trunk, KV cache and buffers.
    fixed: u64,
}

/// The sizes of the `planned` stages of `node`, which already has its `deployed` ones.
fn trunk_bytes(input: &StageInput<'_>, node: NodeId, deployed: &Layout, planned: &Layout) -> TrunkBytes {
    let mut to_fetch = 0;
    let mut fixed = 0;
    for device in input.devices.iter().filter(|device| device.slot.node == node) {
        let Some(stage) = planned.stages.get(&device.slot) else { continue };
        let sizes = input.sizes.of_range(stage.layers.start.into()..stage.layers.end.into());
        // A node has the trunk that it offers once the model is placed.
        let offered = device.whole_trunk.filter(|_| !deployed.replicas.is_empty()).map(|trunk| (node, trunk));
        let before = explicit_stages(&deployed.stages, input.sizes.spec().layers().len() as u16, offered);
        let is_stored = |layer: &u16| {
            before.iter().any(|(slot, old)| slot.node == node && old.layers.contains(layer) && old.trunk >= stage.trunk)
        };
        let new_layers = stage.layers.clone().filter(|layer| !is_stored(layer)).map(usize::from);
        let with_table = new_layers.clone().filter(|layer| sizes.spec().layers()[*layer].table_width().is_some());
        to_fetch += with_table.map(|layer| sizes.of_range(layer..layer + 1).table_bytes(stage.trunk)).sum::<u64>();
        to_fetch += sizes.trunk_bytes(stage.trunk) * new_layers.count() as u64 / stage.layers.len() as u64;
        fixed += sizes.fixed_bytes_with(device.kv_tokens.max(stage.reserved_tokens as usize), device.kv, stage.trunk);
    }
    TrunkBytes { to_fetch, fixed }
}

/// Predicts the effect of more memory on the smallest node, another node like the median one, and Q4 experts. These are
/// estimates, so each is applied as a relative change to the `planned` outlook.
pub(super) fn alternatives(input: &StageInput<'_>, planned: Outlook) -> Vec<Alternative> {
    let mut by_size: Vec<usize> = (0..input.devices.len()).collect();
    by_size.sort_by_key(|&index| input.devices[index].memory_bytes);
    if by_size.is_empty() || input.experts.is_empty() {
        return Vec::new();
    }
    let smallest = by_size[0];
    let median = by_size[by_size.len() / 2];
    let like = &input.devices[median];
    let another = NodeId(input.devices.iter().map(|device| device.slot.node.0).max().unwrap_or(0).saturating_add(1));
    let loss = input.loss.clone().with_disks(input.loss.disks().with_like(another, like.slot.node));
    let before = input.outlook();
    let with = |change: Change, apply: &dyn Fn(&mut StageInput<'_>)| {
        let mut changed = StageInput { loss: &loss, ..input.clone() };
        apply(&mut changed);
        let after = changed.outlook();
        let tokens_s = planned.tokens_s * after.tokens_s / before.tokens_s.max(f64::MIN_POSITIVE);
        let exact = if after.exact >= 1.0 { 1.0 } else { (planned.exact + after.exact - before.exact).clamp(0.0, 1.0) };
        Alternative { change, outlook: Outlook { tokens_s, exact } }
    };
    let memory = with(Change::Memory(input.devices[smallest].slot.node), &|changed| {
        let device = &mut changed.devices[smallest];
        device.memory_bytes = device.memory_bytes.saturating_add(MORE_BYTES);
        // More host memory does not enlarge a GPU.
        if input.speeds[smallest].host.is_none() {
            device.fixed_bytes_max = device.fixed_bytes_max.saturating_add(MORE_BYTES);
        }
    });
    let node = with(Change::Node(like.slot.node), &|changed| {
        changed.devices.push(Device { slot: Slot::new(another, 0), ..like.clone() });
        changed.speeds.push(input.speeds[median]);
        changed.links.add_like(another, like.slot.node);
    });
    let q4 = Bounds::only(Precision::Q4);
    let fewer_bits = with(Change::Precision(q4), &|changed| {
        changed.devices.iter_mut().for_each(|device| device.accepts = device.accepts.and_then(|own| own.and(q4)));
    });
    let mut alternatives = vec![memory, node];
    if fewer_bits.outlook.tokens_s > LOWER_PRECISION_GAIN * planned.tokens_s {
        alternatives.push(fewer_bits);
    }
    alternatives
}
