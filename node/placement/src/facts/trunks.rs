//! Chooses the precision of each node's trunk, trading it against that of the experts.
//!
//! Every node holds a trunk, whose memory is unavailable to the mesh's experts. Trunks get their highest precision if
//! every expert then still fits once at exact precision. Otherwise a trunk is upgraded if that saves more expected loss
//! than the expert upgrades that it displaces. The result depends on budgets and not on the placement, so nodes agree
//! on it without a log entry.

use std::collections::BTreeSet;
use std::sync::Arc;

use coel_store::{Bounds, NodeId, Precision};

use super::inputs::{ModelFacts, PlanFacts};
use crate::budget::{Limits, ModelSizes, Offer};
use crate::experts::loss::ExpectedLoss;
use crate::experts::planner::exchange_bytes;
use crate::experts::upgrade::ranked_steps;
use crate::usage::popularity::Popularity;

/// One node's options for its trunk and experts.
#[derive(Debug, Clone)]
pub(crate) struct Choices {
    /// The trunks that it can hold, ascending. Never empty.
    trunks: Vec<TrunkChoice>,
    /// The precisions at which it may hold experts.
    accepts: Option<Bounds>,
    /// Bytes of the largest expert at the lowest accepted precision.
    expert_bytes_min: u64,
}

/// A trunk that a node can hold.
#[derive(Debug, Clone)]
struct TrunkChoice {
    precision: Precision,
    /// The bytes that it leaves for experts.
    room_bytes: u64,
}

impl Choices {
    /// The options of one node in a mesh of `nodes`, under the mesh's `wanted` precisions. `disk_bytes` is `None` if
    /// the disk is unlimited or already holds the model.
    pub(crate) fn new(
        sizes: &ModelSizes,
        limits: &Limits,
        disk_bytes: Option<u64>,
        nodes: usize,
        wanted: Bounds,
    ) -> Self {
        let expert_share_bytes = sizes.experts_bytes(Precision::Q4) / nodes.max(1) as u64;
        let fits = |trunk: &Precision| {
            let on_disk =
                sizes.disk_fixed_bytes(*trunk) + sizes.largest_expert_bytes(Precision::Exact) + expert_share_bytes;
            trunk_fits(sizes, limits, limits.kv_tokens, *trunk)
                && disk_bytes.is_none_or(|disk_bytes| on_disk <= disk_bytes)
        };
        let mut accepted = sizes.trunks_within(sizes.trunk_bounds(limits));
        let lowest = accepted.next().unwrap_or(Precision::Exact);
        let choice = |trunk| {
            let offer = Offer { disk_bytes, ..sizes.offer(limits, trunk) };
            let (room_bytes, _) = sizes.offered_room(&offer, false, wanted);
            TrunkChoice { precision: trunk, room_bytes }
        };
        let accepts = sizes.expert_bounds(limits.experts, wanted);
        Self {
            trunks: [lowest].into_iter().chain(accepted.filter(fits)).map(choice).collect(),
            accepts,
            expert_bytes_min: sizes.largest_expert_bytes(accepts.map_or(Precision::Exact, Bounds::lowest)).max(1),
        }
    }
}

/// Whether the trunk, the buffers and a KV cache of `kv_tokens` fit the device's budget.
pub fn trunk_fits(sizes: &ModelSizes, limits: &Limits, kv_tokens: usize, trunk: Precision) -> bool {
    let (_, fixed_bytes_max) = limits.fixed_budget();
    sizes.fixed_bytes_with(kv_tokens, limits.kv, trunk) <= fixed_bytes_max
}

/// The trunk precision of each of `nodes`.
pub(crate) fn choose(sizes: &ModelSizes, loss: &ExpectedLoss, nodes: &[Choices]) -> Vec<Precision> {
    let chosen = choose_indices(sizes, &loss.for_trunks(sizes), nodes);
    nodes.iter().zip(chosen).map(|(node, index)| node.trunks[index].precision).collect()
}

/// The chosen trunk of each node, as an index into its `trunks`. Index 0 is the lowest precision.
fn choose_indices(sizes: &ModelSizes, loss: &ExpectedLoss, nodes: &[Choices]) -> Vec<usize> {
    let highest: Vec<usize> = nodes.iter().map(|node| node.trunks.len() - 1).collect();
    if holds_exactly(sizes, nodes, &highest) {
        return highest;
    }
    let upgrades = ExpertUpgrades::new(sizes, loss, nodes);
    // A trunk serves only its own node's requests, so its loss counts for `1 / nodes.len()` of the traffic.
    let trunk_loss = loss.of_trunk(sizes).map(|loss| loss / nodes.len() as f64);
    let mut chosen = vec![0; nodes.len()];
    for to in [Precision::Q8, Precision::Exact] {
        for (index, node) in nodes.iter().enumerate() {
            let Some(next) = node.trunks.iter().position(|trunk| trunk.precision == to) else { continue };
            if next <= chosen[index] {
                continue;
            }
            let mut raised = chosen.clone();
            raised[index] = next;
            let Some(spare_before) = upgrades.spare(nodes, &chosen) else { continue };
            let Some(spare_after) = upgrades.spare(nodes, &raised) else { continue };
            let saved = trunk_loss[node.trunks[chosen[index]].precision as usize] - trunk_loss[to as usize];
            let forgone = upgrades.displaced(spare_after, spare_before.saturating_sub(spare_after));
            if saved >= forgone {
                chosen = raised;
            }
        }
    }
    chosen
}

/// Lowers the `chosen` trunks if the nodes' free disk `spaces` would leave some experts without a host. Nodes with
/// ample disks are lowered first, because the others may be unable to store another trunk.
fn fit_to_disks(
    sizes: &ModelSizes,
    loss: &ExpectedLoss,
    mut nodes: Vec<Choices>,
    spaces: &[Option<u64>],
    chosen: Vec<usize>,
) -> Vec<usize> {
    for (node, space) in nodes.iter_mut().zip(spaces) {
        for trunk in &mut node.trunks {
            let left = space.unwrap_or(u64::MAX).saturating_sub(sizes.disk_fixed_bytes(trunk.precision));
            trunk.room_bytes = left.min(trunk.room_bytes);
        }
    }
    let upgrades = ExpertUpgrades::new(sizes, loss, &nodes);
    let lowest = vec![0; nodes.len()];
    let ample_lowered =
        chosen.iter().zip(spaces).map(|(index, space)| if space.is_some() { *index } else { 0 }).collect();
    // A lone node keeps its trunk if a lower one would not let it serve either.
    let otherwise = if nodes.len() == 1 { chosen.clone() } else { lowest.clone() };
    [chosen, ample_lowered, lowest].into_iter().find(|it| upgrades.spare(&nodes, it).is_some()).unwrap_or(otherwise)
}

/// Whether every expert fits once at exact precision alongside the `chosen` trunks.
fn holds_exactly(sizes: &ModelSizes, nodes: &[Choices], chosen: &[usize]) -> bool {
    let expert_bytes = sizes.largest_expert_bytes(Precision::Exact).max(1);
    let exact =
        nodes.iter().zip(chosen).filter(|(node, _)| node.accepts.is_some_and(|accepts| accepts.has(Precision::Exact)));
    let whole_experts = exact.map(|(node, index)| node.trunks[*index].room_bytes / expert_bytes * expert_bytes);
    whole_experts.fold(0, u64::saturating_add) >= sizes.experts_bytes(Precision::Exact)
}

/// Models how the planner spends memory beyond one replica of each expert at the lowest precision.
struct ExpertUpgrades {
    /// Bytes of all experts, and of the largest one, at the lowest precision that any node accepts.
    floor_bytes: u64,
    largest_bytes: u64,
    exchange_bytes: u64,
    /// Bytes of the hot experts' second replicas, which take priority over upgrades.
    replica_bytes: u64,
    /// Each upgrade's bytes and loss saved per byte, best first.
    steps: Vec<(u64, f64)>,
}

impl ExpertUpgrades {
    fn new(sizes: &ModelSizes, loss: &ExpectedLoss, nodes: &[Choices]) -> Self {
        let accepted = || nodes.iter().filter_map(|node| node.accepts);
        let floor = accepted().map(Bounds::lowest).min().unwrap_or(Precision::Q4);
        let ceiling = accepted().map(Bounds::highest).max().unwrap_or(Precision::Exact);
        let mut hot = loss.replicated_first(sizes.experts());
        if nodes.len() <= 1 {
            hot.clear();
        }
        let steps = ranked_steps(sizes.experts(), loss, floor..=ceiling, |expert| 1 + u64::from(hot.contains(&expert)));
        Self {
            floor_bytes: sizes.experts_bytes(floor),
            largest_bytes: sizes.largest_expert_bytes(floor).max(1),
            exchange_bytes: exchange_bytes(sizes.experts()),
            replica_bytes: hot.iter().map(|expert| sizes.experts()[expert].nearest(floor)).sum(),
            steps,
        }
    }

    /// Bytes left once every expert is held beside the `chosen` trunks; `None` if they do not all fit.
    fn spare(&self, nodes: &[Choices], chosen: &[usize]) -> Option<u64> {
        let whole_experts = nodes.iter().zip(chosen).map(|(node, index)| {
            let room = node.trunks[*index].room_bytes.saturating_sub(self.exchange_bytes);
            // A node that accepts only higher precisions holds fewer experts in the same memory.
            room / node.expert_bytes_min * self.largest_bytes
        });
        whole_experts.fold(0, u64::saturating_add).checked_sub(self.floor_bytes)
    }

    /// The loss saved by `bytes` of expert upgrades, after the first `spare` bytes have been spent on better uses.
    fn displaced(&self, spare: u64, bytes: u64) -> f64 {
        let start = spare.saturating_sub(self.replica_bytes);
        let end = start.saturating_add(bytes);
        let mut step_end: u64 = 0;
        let each = self.steps.iter().map(|(step_bytes, saved_per_byte)| {
            let step_start = step_end;
            step_end += step_bytes;
            let overlap_bytes = end.min(step_end).saturating_sub(start.max(step_start));
            overlap_bytes as f64 * saved_per_byte
        });
        each.sum()
    }
}

impl ModelSizes {
    /// The trunk precision of a node in a mesh of `nodes` identical ones, for an uncalibrated model. `disk_bytes` is
    /// `None` if the disk is unlimited or already holds the model.
    pub fn trunk_precision(&self, limits: &Limits, disk_bytes: Option<u64>, nodes: usize) -> Precision {
        let alike = vec![Choices::new(self, limits, disk_bytes, nodes, Bounds::AUTO); nodes.max(1)];
        choose(self, &ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new()), &alike)[0]
    }
}

impl PlanFacts {
    /// Whether every member except those that are `gone` has made an offer.
    pub fn knows_offers(&self, gone: &BTreeSet<NodeId>) -> bool {
        self.members_with_trunks(gone).into_iter().all(|node| self.offer(node).is_some())
    }

    /// The trunk precision for this node, which has these `limits`; `None` until the model is known, and on a node that
    /// is leaving. Members that are `gone` count only if nothing can be served without them. A member with an unknown
    /// offer is assumed to be like this node.
    pub(crate) fn trunk_precision(&self, limits: &Limits, gone: &BTreeSet<NodeId>) -> Option<Precision> {
        let (registered, ModelFacts { id, sizes, .. }) = self.served()?;
        let loss = ExpectedLoss::new(Popularity::new(registered.popularity.clone()), registered.sensitivity.clone());
        let resident = self.resident();
        let choices = |members: &[NodeId]| {
            let each = members.iter().map(|&node| {
                let mut limits = match self.offer(node) {
                    Some(offer) if node != self.node => limits_of(offer, self.trunk_accepts.get(&node).copied()),
                    _ => *limits,
                };
                // Right after a load, a peer's offer may still exceed its share. Cap it, so that a trunk chosen now
                // leaves enough for experts.
                let share = resident.as_ref().and_then(|resident| resident.share(node));
                if let Some(memory_bytes) = share.filter(|share| node != self.node && *share < limits.memory_bytes) {
                    limits = Limits { memory_bytes, vram_bytes: None, offload_bytes: None, ..limits };
                }
                let has_all = self.offer(node).is_some_and(|offer| offer.has_all_of(*id));
                let disk_bytes = if has_all { None } else { limits.disk_bytes };
                Choices::new(sizes, &limits, disk_bytes, members.len(), self.state.precision().bounds)
            });
            each.collect::<Vec<_>>()
        };
        let mut trunkless = self.trunkless();
        trunkless.remove(&self.node);
        let mut members = self.members_with_trunks(&(gone | &trunkless));
        let nodes = choices(&members);
        let pages = members.iter().any(|node| self.offer(*node).is_some_and(|offer| offer.disk_bytes.is_some()));
        let lowest = vec![0; nodes.len()];
        let needs_gone =
            !gone.is_empty() && !pages && ExpertUpgrades::new(sizes, &loss, &nodes).spare(&nodes, &lowest).is_none();
        if needs_gone {
            members = self.members_with_trunks(&trunkless);
        }
        let own = members.iter().position(|node| *node == self.node)?;
        let nodes = choices(&members);
        let spaces = Vec::from_iter(members.iter().map(|node| self.stage_offers.get(node)?.space_bytes));
        let mut chosen = choose_indices(sizes, &loss.for_trunks(sizes), &nodes);
        if spaces.iter().any(Option::is_some) {
            chosen = fit_to_disks(sizes, &loss, nodes.clone(), &spaces, chosen);
        }
        Some(nodes[own].trunks[chosen[own]].precision)
    }

    pub(crate) fn offer(&self, node: NodeId) -> Option<&Offer> {
        self.members.get(&node)?.offer.as_deref()
    }

    pub(super) fn members_with_trunks(&self, gone: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let staying = self.state.members.iter().filter(|(node, member)| !member.leaving && !gone.contains(node));
        staying.map(|(&node, _)| node).filter(|node| self.offer(*node).is_none_or(|offer| !offer.store_only)).collect()
    }

    /// The facts with each node at its smallest KV pool, and its trunk lowered towards `floor` as far as it accepts.
    pub(crate) fn with_trunks_down_to(&self, floor: Precision) -> Self {
        let mut facts = self.clone();
        let exists = |trunk: &Precision| self.model.as_ref().is_some_and(|model| model.sizes.has_trunk_at(*trunk));
        for (node, member) in &mut facts.members {
            let Some(offer) = member.offer.as_mut() else { continue };
            let smallest = self.trunk_accepts.get(node).map(|accepts| accepts.lowest().max(floor)).filter(exists);
            Arc::make_mut(offer).kv_tokens = self.kv_tokens_min(*node, offer);
            Arc::make_mut(offer).trunk = offer.trunk.map(|now| smallest.map_or(now, |smallest| smallest.min(now)));
        }
        facts
    }
}

/// Reconstructs another node's limits from its advert.
fn limits_of(offer: &Offer, trunk_accepts: Option<Bounds>) -> Limits {
    Limits {
        memory_bytes: offer.memory_bytes,
        vram_bytes: None,
        offload_bytes: None,
        disk_bytes: offer.disk_bytes,
        kv_tokens: offer.kv_tokens as usize,
        kv: offer.kv.unwrap_or_default(),
        experts: offer.accepts,
        trunk: trunk_accepts.or(offer.trunk.map(Bounds::only)).unwrap_or(Bounds::AUTO),
    }
}

#[cfg(test)]
mod tests;
