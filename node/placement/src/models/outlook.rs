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
    if !facts.can_obtain(model) || (is_alone && !has_origin && !facts.sizes.contains_key(&model)) {
        let remedy = match facts.down() {
            down if down.is_empty() => "import it again".to_owned(),
            down => format!("start {}, or import it again", facts.state.labels().list(down)),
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
    tenant.shares.as_ref().is_some_and(|shares| {
        shares.keys().any(|node| given(*node) > rooms[node].memory_bytes) || !tenant.is_served(shares, &rooms)
    })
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
    let layer_count = sizes.spec().layers().len();
    let bounds = facts.state.record(model).precision.bounds;
    let loss = ExpectedLoss::of_record(facts.state.record(model));
    let reserved_alone = |node: NodeId, limits: &Limits| {
        let device = Device { grows_kv: true, ..sole_device(sizes, node, limits, None, true, None, bounds) };
        let input = StageInput::new(sizes, sizes.experts(), &loss, vec![device]);
        StageInput { context_floor: deployment.context_floor as usize, ..input }.home_kv_tokens(0)
    };
    let rooms = facts.rooms();
    let pagers = facts.pagers_of(model);
    let has_disk = facts.live().any(|(_, node)| node.budget.is_some_and(|budget| budget.disk_bytes.is_some()));
    let lacks_memory = has_disk && facts.lacks_memory_for(model) == Some(true);
    let pool = |node: NodeId, stage: Option<&Stage>| {
        if !rooms.contains_key(&node) {
            return None;
        }
        let all = facts.nodes.get(&node)?.budget?.limits(u64::MAX);
        let limits = Limits { memory_bytes: all.fixed_budget().1, offload_bytes: None, ..all };
        let must_page = pagers.contains(&node) || (lacks_memory && facts.nodes[&node].budget?.disk_bytes.is_some());
        let paging = must_page.then(|| paging_kv_tokens(sizes, &all, deployment.context_floor as usize));
        let sizes = sizes.of_range(stage.map_or(0..layer_count, |it| it.layers.start.into()..it.layers.end.into()));
        sizes.check_memory("", &limits).ok()?;
        if !grows(node, limits.kv_tokens) {
            return Some(sizes.kv_tokens(limits.kv_tokens));
        }
        if let Some(tokens) = paging {
            return Some(sizes.kv_tokens(tokens.max(stage.map_or(0, |it| it.reserved_tokens as usize))));
        }
        let reserved = stage.map_or_else(|| reserved_alone(node, &all), |it| it.reserved_tokens as usize);
        let placed = placement.map(|placed| placed.of(node).map(|(it, at)| sizes.expert_bytes(it, at.precision)).sum());
        let experts = placed.unwrap_or_else(|| sizes.experts_bytes(limits.experts.highest()));
        let nodes = if facts.state.settings.split == Split::Experts { rooms.len() } else { 1 };
        let whole_trunk = || sizes.trunk_precision(&Limits { kv_tokens: reserved, ..limits }, None, nodes);
        Some(sizes.grown_kv_tokens(&limits, stage.map_or_else(whole_trunk, |it| it.trunk), experts).max(reserved))
    };
    let mut stages: Vec<_> =
        deployment.stages.iter().filter(|(_, it)| usize::from(it.layers.end) <= layer_count).collect();
    stages.sort_by_key(|(_, stage)| stage.layers.start);
    // `largest[layer]` is the largest pool of any chain of stages that ends before that layer.
    let mut largest = vec![None; layer_count + 1];
    largest[0] = Some(usize::MAX);
    for (slot, stage) in stages {
        let [start, end] = [stage.layers.start, stage.layers.end].map(usize::from);
        largest[end] = largest[end].max(largest[start].min(pool(slot.node, Some(stage))));
    }
    largest[layer_count].or_else(|| rooms.keys().filter_map(|node| pool(*node, None)).max())
}
