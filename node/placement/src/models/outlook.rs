//! Predicts, for a model that is not serving, whether a load can succeed and which context it will have.

use std::collections::BTreeSet;

use coel_store::{ModelId, NodeId, Split, Stage};

use super::facts::ResidencyFacts;
use super::shortage::Unloadable;
use crate::budget::Limits;
use crate::budget::context::paging_kv_tokens;
use crate::experts::loss::ExpectedLoss;
use crate::facts::devices::sole_device;
use crate::stages::{Device, StageInput};

/// The reason that the live members cannot serve `model`, whether or not it is loaded, naming the missing machines or
/// bytes. `None` if they can serve it, or if that is not known yet.
pub fn obstacle(facts: &ResidencyFacts, model: ModelId) -> Option<String> {
    let has_origin = facts.state.registration(model)?.source.is_some();
    let is_alone = facts.live().all(|(node, _)| node == facts.node) && !facts.down().is_empty();
    let has_no_known_source = !has_origin && !facts.sizes.contains_key(&model);
    if !facts.can_obtain(model) || (is_alone && has_no_known_source) {
        let down = facts.down();
        let remedy = if down.is_empty() {
            "import it again".to_owned()
        } else {
            format!("start {}, or import it again", facts.state.labels().list(down))
        };
        return Some(format!("some weights of model '{}' are on no node that is up; {remedy}", facts.name(model)));
    }
    let why = facts.check(model, None, &facts.rooms()).err()?;
    matches!(why, Unloadable::Short(_)).then(|| why.to_string())
}

/// Whether the present load of `model` cannot finish, because budgets have shrunk or members have gone since it got its
/// shares.
pub fn is_starved(facts: &ResidencyFacts, model: ModelId) -> bool {
    let rooms = facts.rooms();
    let residency = facts.state.residency();
    let Some(tenant) = facts.tenant(model, &rooms, None, &BTreeSet::new()) else { return false };
    let given = |node: NodeId| residency.values().filter_map(|it| it.share(node)).fold(0, u64::saturating_add);
    let Some(shares) = &tenant.shares else { return false };
    let is_overcommitted = shares.keys().any(|node| given(*node) > rooms[node].memory_bytes);
    is_overcommitted || !tenant.is_served(shares, &rooms)
}

/// The KV pool of the largest route, in tokens, if `model` were loaded alone in its last layout. `grows(node, tokens)`
/// returns whether that member's minimum pool size is the default, in which case the pool may grow.
pub fn expected_kv_tokens(
    facts: &ResidencyFacts,
    model: ModelId,
    grows: impl Fn(NodeId, usize) -> bool,
) -> Option<usize> {
    let sizes = facts.sizes.get(&model)?;
    let placement = facts.state.placement_of(model);
    let deployment = facts.state.deployment(model);
    let floor = deployment.context_floor as usize;
    let layer_count = sizes.spec().layers().len();
    let bounds = facts.state.record(model).precision.bounds;
    let loss = ExpectedLoss::of_record(facts.state.record(model));
    let reserved_alone = |node: NodeId, limits: &Limits| {
        let device = Device { grows_kv: true, ..sole_device(sizes, node, limits, None, true, None, bounds) };
        let input = StageInput::new(sizes, sizes.experts(), &loss, vec![device]);
        StageInput { context_floor: floor, ..input }.home_kv_tokens(0)
    };
    let rooms = facts.rooms();
    let pool_tokens = |node: NodeId, stage: Option<&Stage>| {
        if !rooms.contains_key(&node) {
            return None;
        }
        let budget = facts.nodes.get(&node)?.budget?;
        let node_limits = budget.limits(u64::MAX);
        let (_, fixed_bytes_max) = node_limits.fixed_budget();
        let limits = Limits { memory_bytes: fixed_bytes_max, offload_bytes: None, ..node_limits };
        let may_page = stage.is_none() && (budget.auto_paging || budget.disk_bytes.is_some());
        let paging = may_page.then(|| sizes.kv_tokens(paging_kv_tokens(sizes, &node_limits, floor)));
        let layers =
            stage.map_or(0..layer_count, |stage| usize::from(stage.layers.start)..usize::from(stage.layers.end));
        let sizes = sizes.of_range(layers);
        sizes.check_memory("", &limits).ok()?;
        if !grows(node, limits.kv_tokens) {
            return Some(sizes.kv_tokens(limits.kv_tokens));
        }
        let reserved = stage.map_or_else(|| reserved_alone(node, &node_limits), |it| it.reserved_tokens as usize);
        let expert_bytes = match placement {
            Some(placed) => {
                placed.of(node).map(|(expert, replica)| sizes.expert_bytes(expert, replica.precision)).sum()
            }
            None => sizes.experts_bytes(limits.experts.highest()),
        };
        let nodes = if facts.state.settings.split == Split::Experts { rooms.len() } else { 1 };
        let whole_trunk = || sizes.trunk_precision(&Limits { kv_tokens: reserved, ..limits }, None, nodes);
        let trunk = stage.map_or_else(whole_trunk, |it| it.trunk);
        Some(sizes.grown_kv_tokens(&limits, trunk, expert_bytes).max(reserved).max(paging.unwrap_or(0)))
    };
    let mut stages: Vec<_> =
        deployment.stages.iter().filter(|(_, it)| usize::from(it.layers.end) <= layer_count).collect();
    stages.sort_by_key(|(_, stage)| stage.layers.start);
    // `largest[layer]` is the largest pool of any chain of stages that ends before that layer.
    let mut largest = vec![None; layer_count + 1];
    largest[0] = Some(usize::MAX);
    for (slot, stage) in stages {
        let start = usize::from(stage.layers.start);
        let end = usize::from(stage.layers.end);
        let through_stage = largest[start].min(pool_tokens(slot.node, Some(stage)));
        largest[end] = largest[end].max(through_stage);
    }
    largest[layer_count].or_else(|| rooms.keys().filter_map(|node| pool_tokens(*node, None)).max())
}
