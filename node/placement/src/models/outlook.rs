//! What a client can expect of a model that does not serve now: whether a load can succeed, and the context that it will have.

use std::collections::BTreeSet;

use coel_store::{ModelId, NodeId, Precision};

use super::facts::ResidencyFacts;
use super::shortage::Unloadable;
use crate::budget::Limits;

/// Why the members that are up cannot serve `model`, loaded or not: the machines or the bytes that are missing. `None` also
/// while that is not known.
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

/// Whether the present load of `model` cannot finish, because budgets have shrunk or members have gone since it got its shares.
pub fn is_starved(facts: &ResidencyFacts, model: ModelId) -> bool {
    let (rooms, residency) = (facts.rooms(), facts.state.residency());
    let Some(tenant) = facts.tenant(model, &rooms, None, &BTreeSet::new()) else { return false };
    let given = |node: NodeId| residency.values().filter_map(|it| it.share(node)).fold(0, u64::saturating_add);
    tenant.shares.as_ref().is_some_and(|shares| {
        shares.keys().any(|node| given(*node) > rooms[node].memory_bytes) || !tenant.is_served(shares, &rooms)
    })
}

/// The KV pool that a request on this node would get if `model` were loaded alone, in the layout that it last had. `grows` says
/// of a member and its smallest pool whether that was left to the default.
pub fn expected_kv_tokens(
    facts: &ResidencyFacts,
    model: ModelId,
    grows: impl Fn(NodeId, usize) -> bool,
) -> Option<usize> {
    let (sizes, placement) = (facts.sizes.get(&model)?, facts.state.placement_of(model));
    let pool = |node: NodeId, layers, trunk: Option<Precision>| {
        let limits = facts.nodes.get(&node)?.budget?.limits(u64::MAX);
        let (limits, sizes) =
            (Limits { memory_bytes: limits.fixed_budget().1, offload_bytes: None, ..limits }, sizes.of_range(layers));
        sizes.check_memory("", &limits).ok()?;
        let placed = placement.map(|placed| placed.of(node).map(|(it, at)| sizes.expert_bytes(it, at.precision)).sum());
        let experts = placed.unwrap_or_else(|| sizes.experts_bytes(limits.experts.highest()));
        let trunk = trunk.unwrap_or_else(|| sizes.trunk_precision(&limits, None, facts.rooms().len()));
        let grown = grows(node, limits.kv_tokens).then(|| sizes.grown_kv_tokens(&limits, trunk, experts));
        Some(grown.unwrap_or_else(|| sizes.kv_tokens(limits.kv_tokens)))
    };
    let stages = facts.state.deployment(model).stages.iter();
    let stages = stages.filter(|(_, stage)| usize::from(stage.layers.end) <= sizes.spec().layers().len());
    let staged =
        stages.filter_map(|(slot, it)| pool(slot.node, it.layers.start.into()..it.layers.end.into(), Some(it.trunk)));
    let whole = |node| pool(node, 0..sizes.spec().layers().len(), None);
    staged.min().or_else(|| whole(facts.node)).or_else(|| facts.rooms().into_keys().filter_map(whole).min())
}
