//! Checks whether given shares of some nodes hold one model, and at which precision.
//!
//! [`Needs::holds`] takes microseconds, so shares can be found by bisection. It is conservative: it accepts only
//! layouts that the model's own planner would find regardless of the measured speeds and latencies.
//! [`Needs::is_servable`] runs that planner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use coel_store::{Bounds, NodeId, Precision, Split};

use super::node_budget::NodeBudget;
use crate::budget::layers::{DeviceLimits, LayerSizes, LayerSums, PoolSizes};
use crate::budget::offer::AUTO_DISK_BYTES;
use crate::budget::{DeviceOffer, ExpertSizes, Limits, ModelSizes, Offer, StageOffer};
use crate::experts::loss::ExpectedLoss;
use crate::experts::planner::exchange_bytes;
use crate::facts::devices::devices_of;
use crate::stages::{StageInput, nearest};
use crate::usage::popularity::Popularity;

/// A quality level, as an index into [`LEVELS`]. Higher is better.
pub(super) type Level = usize;
/// The lowest accepted precisions, with the smallest KV cache. All higher levels also reserve memory for context.
pub(super) const FLOOR: Level = 0;
/// The highest precisions.
pub(super) const BEST: Level = LEVELS.len() - 1;

/// The precisions of trunk and experts at each level. A node uses the nearest precision that it accepts.
const LEVELS: [Targets; 6] = {
    use Precision::{Exact, Q4, Q8};
    [
        Targets { trunk: Q4, experts: Q4 },
        Targets { trunk: Q4, experts: Q4 },
        Targets { trunk: Q8, experts: Q4 },
        Targets { trunk: Q8, experts: Q8 },
        Targets { trunk: Exact, experts: Q8 },
        Targets { trunk: Exact, experts: Exact },
    ]
};

/// The target precisions of one level.
struct Targets {
    trunk: Precision,
    experts: Precision,
}

/// Memory and disk of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Room {
    pub memory_bytes: u64,
    /// `None` if the node has no quota.
    pub disk_bytes: Option<u64>,
    pub space: Space,
}

impl Room {
    pub fn of_memory(memory_bytes: u64) -> Self {
        Self { memory_bytes, disk_bytes: None, space: Space::Unlimited }
    }
}

/// Which disk space limit applies to a model: the one with the other models loaded, the one without them, or no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Space {
    BesideLoaded,
    Alone,
    Unlimited,
}

pub(super) fn with_space(rooms: &Rooms, space: Space) -> Rooms {
    rooms.iter().map(|(&node, &room)| (node, Room { space, ..room })).collect()
}

/// Memory and disk by node.
pub(super) type Rooms = BTreeMap<NodeId, Room>;

/// A node's budget, and one model's use of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Host {
    pub budget: NodeBudget,
    pub scratch_bytes: u64,
    /// The node has every blob of the model, so the model takes none of its disk quota.
    pub is_complete: bool,
    /// See [`Demand`](super::Demand). A [`Room`]'s disk excludes the `disk_kept_bytes` of all models. During packing it
    /// also excludes the tenants' `disk_used_bytes`.
    pub disk_kept_bytes: u64,
    pub disk_used_bytes: u64,
    pub space_bytes: Option<u64>,
    pub space_taken_bytes: u64,
}

impl Host {
    /// The model's disk quota: the free space in `room` plus the space that the model already uses. That addition
    /// stops at the node's own quota.
    fn disk_bytes(&self, room: Room) -> Option<u64> {
        let room_bytes = room.disk_bytes?;
        let bytes = room_bytes.saturating_add(self.disk_kept_bytes).saturating_add(self.disk_used_bytes);
        let quota_bytes = self.budget.disk_bytes?;
        Some(if bytes > quota_bytes { room_bytes.max(quota_bytes) } else { bytes })
    }
}

/// The sizes of the model on one node. Arrays are indexed by target precision, in the order of [`Precision::ALL`].
struct OnNode {
    host: Host,
    /// The KV pool sizes at each level.
    pools: [PoolSizes; LEVELS.len()],
    trunk: [Precision; 3],
    /// Expert bytes by layer. `None` if some expert has no precision that the node accepts.
    experts: Option<[LayerSums; 3]>,
    largest_bytes: [u64; 3],
}

impl OnNode {
    /// The precision of the trunk at `level`.
    fn trunk_at(&self, level: Level) -> Precision {
        self.trunk[LEVELS[level].trunk as usize]
    }
}

/// For each target precision, the trunk precision within `bounds` that is used: the highest up to the target, or else
/// the lowest.
fn trunks_by_target(sizes: &ModelSizes, bounds: Bounds) -> [Precision; 3] {
    Precision::ALL.map(|aim| {
        let accepted = sizes.trunks_within(bounds);
        accepted.reduce(|low, high| if high <= aim { high } else { low }).unwrap_or(Precision::Exact)
    })
}

/// For each target precision, the expert bytes by layer and the bytes of the largest expert. The former are `None` if
/// some expert has no precision that the node `accepts`.
fn experts_by_target(
    experts: &ExpertSizes,
    layer_count: usize,
    accepts: Option<Bounds>,
) -> (Option<[LayerSums; 3]>, [u64; 3]) {
    let mut by_layer = vec![[0_u64; 3]; layer_count];
    let mut largest_bytes = [0_u64; 3];
    let mut is_accepted = true;
    for (expert, forms) in experts {
        let Some(layer) = by_layer.get_mut(usize::from(expert.layer)) else { continue };
        for aim in Precision::ALL {
            let bytes = nearest(*forms, accepts, aim).map(|at| forms.nearest(at));
            is_accepted &= bytes.is_some();
            layer[aim as usize] += bytes.unwrap_or(0);
            largest_bytes[aim as usize] = largest_bytes[aim as usize].max(bytes.unwrap_or(0));
        }
    }
    let sums = [0, 1, 2].map(|aim| LayerSums::new(by_layer.iter().map(|layer| layer[aim])));
    (is_accepted.then_some(sums), largest_bytes)
}

/// One device's limits under a given share of its node.
#[derive(Clone, Copy)]
struct DeviceShare<'a> {
    sized: &'a OnNode,
    memory_bytes: u64,
    fixed_bytes_max: u64,
    /// Disk space for trunk and experts.
    disk_bytes: u64,
}

/// One model's memory and disk requirements on each node of a mesh.
pub(super) struct Needs<'a> {
    sizes: &'a ModelSizes,
    /// Restricted to the precisions that may be planned.
    experts: ExpertSizes,
    precisions: Bounds,
    split: Split,
    layers: LayerSizes,
    nodes: BTreeMap<NodeId, OnNode>,
    exchange_bytes: u64,
    largest_bytes: u64,
    /// Bytes of a ladder's lowest rung, which stays on disk alongside the higher ones.
    fallback_bytes: u64,
    /// The reserved part of a GPU's CPU offload memory, and the smallest useful amount of that memory.
    offload_fixed_bytes: u64,
    offload_bytes_min: u64,
    /// The nodes that may page the model without a disk quota.
    pagers: BTreeSet<NodeId>,
}

impl<'a> Needs<'a> {
    pub fn new(
        sizes: &'a ModelSizes,
        experts: ExpertSizes,
        precisions: Bounds,
        split: Split,
        context_floor: usize,
        hosts: impl IntoIterator<Item = (NodeId, Host)>,
    ) -> Self {
        let layers = LayerSizes::new(sizes);
        let weights = LEVELS.map(|Targets { trunk, experts }| sizes.trunk_bytes(trunk) + sizes.experts_bytes(experts));
        let sized = |host: Host| {
            let limits = host.budget.limits(0);
            let accepts = sizes.expert_bounds(limits.experts, precisions);
            let trunk = trunks_by_target(sizes, sizes.trunk_bounds(&limits));
            let (by_layer, largest_bytes) = experts_by_target(&experts, layers.count(), accepts);
            let pools = std::array::from_fn(|level| {
                let reserves = host.budget.grows_kv && level > FLOOR;
                let tokens = if reserves { sizes.context_beside(weights[level], limits.kv, context_floor) } else { 0 };
                layers.pool(sizes.kv_tokens(limits.kv_tokens.max(tokens)), limits.kv)
            });
            OnNode { host, pools, trunk, experts: by_layer, largest_bytes }
        };
        let offload_fixed_bytes = sizes.offload_fixed_bytes(Precision::Exact);
        Self {
            nodes: hosts.into_iter().map(|(node, host)| (node, sized(host))).collect(),
            exchange_bytes: exchange_bytes(&experts),
            largest_bytes: sizes.largest_expert_bytes(Precision::Exact),
            fallback_bytes: sizes.fallback_bytes(Precision::Exact, Precision::Exact),
            offload_bytes_min: offload_fixed_bytes + sizes.paging_bytes_min(Precision::Exact),
            offload_fixed_bytes,
            sizes,
            experts,
            precisions,
            split,
            layers,
            pagers: BTreeSet::new(),
        }
    }

    /// Lets these nodes page the model without a disk quota.
    pub fn paged_by(self, pagers: BTreeSet<NodeId>) -> Self {
        Self { pagers, ..self }
    }

    pub fn has_pagers(&self) -> bool {
        !self.pagers.is_empty()
    }

    /// Whether the model's own planner would find a layout in `rooms` that does not page.
    pub fn fits_memory(&self, rooms: &Rooms) -> bool {
        if self.holds(rooms, FLOOR) {
            return true;
        }
        // Rule out the clear cases first, since the planner is slow.
        let memory_bytes = rooms.values().map(|room| room.memory_bytes).fold(0, u64::saturating_add);
        if memory_bytes < self.sizes.trunk_bytes(Precision::Q4) + self.sizes.experts_bytes(Precision::Q4) {
            return false;
        }
        let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new());
        let mut input = self.stage_input(rooms, &loss);
        input.devices.iter_mut().for_each(|device| device.pages = false);
        input.is_servable()
    }

    /// Whether `rooms` hold the whole model in memory at `level`.
    pub fn holds(&self, rooms: &Rooms, level: Level) -> bool {
        self.holds_on(&rooms.iter().filter_map(|(node, room)| self.device(*node, *room)).collect::<Vec<_>>(), level)
    }

    /// Whether the model would fit at `level` if the nodes had these hypothetical memory `budgets` and no disk quota.
    pub fn holds_beyond_budgets(&self, budgets: impl Iterator<Item = (NodeId, u64)>, level: Level) -> bool {
        let device = |(node, bytes): (NodeId, u64)| {
            let sized = self.nodes.get(&node)?;
            let each = bytes / sized.host.budget.device_count() as u64;
            let memory_bytes = each.checked_sub(sized.host.scratch_bytes)?;
            Some(DeviceShare { sized, memory_bytes, fixed_bytes_max: memory_bytes, disk_bytes: u64::MAX })
        };
        self.holds_on(&budgets.filter_map(device).collect::<Vec<_>>(), level)
    }

    /// The best level at which `rooms` hold the model.
    pub fn level(&self, rooms: &Rooms) -> Option<Level> {
        (FLOOR..=BEST).rev().find(|level| self.holds(rooms, *level))
    }

    /// The smallest share of `room` with which `node` alone holds the model at `level`.
    pub fn share_alone(&self, node: NodeId, room: Room, level: Level) -> Option<u64> {
        let holds = |memory_bytes| self.holds(&[(node, Room { memory_bytes, ..room })].into(), level);
        holds(room.memory_bytes).then(|| least(room.memory_bytes, holds))
    }

    /// The smallest share with which a device of `node` holds `layers` with their `trunk`, `expert_bytes` and the
    /// context of `level`. Returns the node's whole budget if no share is enough.
    pub fn share_for(
        &self,
        node: NodeId,
        layers: &Range<usize>,
        trunk: Precision,
        expert_bytes: u64,
        level: Level,
    ) -> u64 {
        let Some(sized) = self.nodes.get(&node).filter(|_| layers.end <= self.layers.count()) else { return 0 };
        let fixed =
            if layers.is_empty() { self.layers.buffer_bytes } else { self.fixed_bytes(sized, layers, trunk, level) };
        least(sized.host.budget.memory_bytes, |memory_bytes| {
            self.device(node, Room::of_memory(memory_bytes)).is_some_and(|device| {
                fixed <= device.fixed_bytes_max && fixed + expert_bytes + self.largest_bytes <= device.memory_bytes
            })
        })
    }

    /// Whether `room` is enough for `node` to run at least one layer, or the whole trunk under `--split experts`.
    pub fn can_use(&self, node: NodeId, room: Room) -> bool {
        self.device(node, room).is_some_and(|device| self.can_take_part(&device))
    }

    /// The least memory that the model takes at `level` on a single device of any node. `None` if no node accepts its
    /// precisions.
    pub fn memory_bytes(&self, level: Level) -> Option<u64> {
        let on = |sized: &OnNode| {
            let fixed = self.fixed_bytes(sized, &self.all(), sized.trunk_at(level), level);
            let experts = self.expert_bytes(sized, &self.all(), level)?;
            Some(fixed.saturating_add(experts).saturating_add(sized.host.scratch_bytes))
        };
        self.nodes.values().filter_map(on).min()
    }

    /// The additional disk quota that `node` needs for all blobs at `level`, beyond the model's current use.
    pub fn disk_bytes(&self, node: NodeId, level: Level) -> u64 {
        let Some(sized) = self.nodes.get(&node).filter(|sized| !sized.host.is_complete) else { return 0 };
        let fixed = self.sizes.disk_fixed_bytes(sized.trunk_at(level)) + self.largest_bytes;
        let fallback = self.sizes.fallback_bytes(Precision::Q4, LEVELS[level].experts);
        let bytes = fixed + fallback + self.expert_bytes(sized, &self.all(), level).unwrap_or(0);
        bytes.saturating_sub(sized.host.disk_kept_bytes).saturating_sub(sized.host.disk_used_bytes)
    }

    /// The model's limit on the file system of `node`.
    pub fn space_bytes(&self, node: NodeId, room: Room) -> Option<u64> {
        let host = self.nodes.get(&node)?.host;
        match room.space {
            Space::BesideLoaded => host.space_bytes,
            Space::Alone => Some(host.space_bytes?.saturating_add(host.space_taken_bytes)),
            Space::Unlimited => None,
        }
    }

    /// The part of the quota of `node` that the model would free if it were unloaded.
    pub fn disk_used_bytes(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |sized| sized.host.disk_used_bytes)
    }

    /// The bytes by which the KV pool on `node` would grow if memory allowed.
    pub fn kv_growth_bytes(&self, node: NodeId) -> u64 {
        let Some(limits) = self.nodes.get(&node).map(|sized| sized.host.budget.limits(0)) else { return 0 };
        let bytes = |tokens| self.sizes.kv_bytes(tokens, limits.kv);
        bytes(self.sizes.kv_tokens_grown_max()).saturating_sub(bytes(limits.kv_tokens))
    }

    /// Whether the model's own planner finds any layout in `rooms`, including one that pages. This can take 100 ms.
    pub fn is_servable(&self, rooms: &Rooms) -> bool {
        let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new());
        self.stage_input(rooms, &loss).is_servable()
    }

    /// The input that the model's own planner would have in `rooms`, without measurements.
    pub fn stage_input<'b>(&'b self, rooms: &Rooms, loss: &'b ExpectedLoss) -> StageInput<'b> {
        let each = rooms.iter().filter_map(|(&node, &room)| {
            let (offer, stage_offer) = self.offers(node, room)?;
            let is_complete = self.nodes.get(&node)?.host.is_complete;
            Some(devices_of(self.sizes, node, &offer, &stage_offer, is_complete, self.precisions))
        });
        let input = StageInput::new(self.sizes, &self.experts, loss, each.flatten().collect());
        StageInput { split: self.split, replicas: 1, ..input }
    }

    /// The offers that `node` would make under `room`; `None` if the model could not start there.
    fn offers(&self, node: NodeId, room: Room) -> Option<(Offer, StageOffer)> {
        let sizes = self.sizes;
        let DeviceShare { sized, memory_bytes, fixed_bytes_max, .. } = self.device(node, room)?;
        let Host { budget, is_complete, .. } = sized.host;
        let limits = budget.limits(room.memory_bytes);
        let quota_bytes = sized.host.disk_bytes(room);
        let space_bytes = self.space_bytes(node, room);

        let trunk = sized.trunk_at(FLOOR);
        let holds_trunk = |bytes: Option<u64>| bytes.is_none_or(|bytes| sizes.disk_fixed_bytes(trunk) <= bytes);
        let is_whole = self.fixed_bytes(sized, &self.all(), trunk, FLOOR) <= fixed_bytes_max
            && holds_trunk(space_bytes)
            && (is_complete || holds_trunk(quota_bytes));
        let disk_bytes = quota_bytes.or(self.pagers.contains(&node).then_some(AUTO_DISK_BYTES));
        let offer = Offer { disk_bytes, trunk: is_whole.then_some(trunk), ..sizes.offer(&limits, trunk) };

        let devices =
            vec![DeviceOffer { memory_bytes, fixed_bytes_max, ..DeviceOffer::default() }; budget.device_count()];
        let stage_offer =
            StageOffer { devices, trunk: sizes.trunk_bounds(&limits), space_bytes, ..StageOffer::default() };
        Some((offer, stage_offer))
    }

    pub fn all(&self) -> Range<usize> {
        0..self.layers.count()
    }

    pub fn sizes(&self) -> &'a ModelSizes {
        self.sizes
    }

    /// The precision of the trunk on `node` at `level`.
    pub fn trunk(&self, node: NodeId, level: Level) -> Precision {
        self.nodes.get(&node).map_or(Precision::Exact, |sized| sized.trunk_at(level))
    }

    fn holds_on(&self, nodes: &[DeviceShare<'_>], level: Level) -> bool {
        // `--split layers` makes two stages wherever it can, even if that needs a lower precision or paging.
        let may_be_whole = self.split != Split::Layers
            || self.layers.count() < 2
            || nodes.iter().filter(|device| self.can_take_part(device)).count() < 2;
        // Pooling means that each node holds the whole trunk and a part of the experts.
        let may_pool = self.split == Split::Experts || (self.split == Split::Auto && [FLOOR, BEST].contains(&level));
        if may_be_whole && nodes.iter().any(|device| self.fits(device, &self.all(), level)) {
            return true;
        }
        if self.split != Split::Experts && self.holds_stages(nodes, level) {
            return true;
        }
        may_pool && self.holds_experts(nodes, level)
    }

    /// The limits that each device of `node` would offer under `room`; `None` if the model could not start there.
    fn device(&self, node: NodeId, room: Room) -> Option<DeviceShare<'_>> {
        if room.memory_bytes == 0 {
            return None;
        }
        let sized = self.nodes.get(&node)?;
        let Host { budget, scratch_bytes, is_complete, .. } = sized.host;
        let limits: Limits = budget.limits(room.memory_bytes);
        let (_, fixed_budget) = limits.fixed_budget();
        let fixed_bytes_max = fixed_budget.checked_sub(scratch_bytes)?;
        let offloaded = match limits.offload_bytes {
            Some(bytes) if bytes >= self.offload_bytes_min => bytes - self.offload_fixed_bytes,
            // Offload memory below the useful minimum rules out a node with a disk quota. Other nodes do without it.
            Some(_) if limits.disk_bytes.is_some() => return None,
            _ => 0,
        };
        let room_for_weights = |bytes: u64| {
            let left = bytes.saturating_sub(self.sizes.files_bytes() + self.largest_bytes);
            self.sizes.assignable_bytes(left, self.fallback_bytes)
        };
        let space = self.space_bytes(node, room).map(|bytes| bytes.saturating_add(self.largest_bytes));
        let quota = sized.host.disk_bytes(room).filter(|_| !is_complete);
        let disk_limit = quota.into_iter().chain(space).min();
        let disk_bytes = disk_limit.map_or(u64::MAX, room_for_weights) / budget.device_count() as u64;
        Some(DeviceShare { sized, memory_bytes: fixed_bytes_max + offloaded, fixed_bytes_max, disk_bytes })
    }

    fn fixed_bytes(&self, sized: &OnNode, layers: &Range<usize>, trunk: Precision, level: Level) -> u64 {
        self.layers.fixed_bytes(layers, trunk, &sized.pools[level])
    }

    /// Bytes of the experts of `layers`, plus the exchange headroom.
    fn expert_bytes(&self, sized: &OnNode, layers: &Range<usize>, level: Level) -> Option<u64> {
        let aim = LEVELS[level].experts as usize;
        Some(sized.experts.as_ref()?[aim].of(layers) + self.exchange_bytes.max(sized.largest_bytes[aim]))
    }

    /// The bytes left for experts after the trunk, KV cache and buffers of `layers`.
    fn expert_room(&self, device: &DeviceShare<'_>, layers: &Range<usize>, level: Level) -> Option<u64> {
        let DeviceShare { sized, memory_bytes, fixed_bytes_max, disk_bytes } = *device;
        let limits = DeviceLimits { memory_bytes, fixed_bytes_max, disk_bytes };
        let trunk = sized.trunk_at(level);
        Some(self.layers.expert_room(layers, trunk, &sized.pools[level], limits)?.memory_bytes)
    }

    fn can_take_part(&self, device: &DeviceShare<'_>) -> bool {
        let middle = self.layers.count() / 2;
        let layers = if self.split == Split::Experts { self.all() } else { middle..middle + 1 };
        self.expert_room(device, &layers, FLOOR).is_some()
    }

    fn fits(&self, device: &DeviceShare<'_>, layers: &Range<usize>, level: Level) -> bool {
        let needed = self.expert_bytes(device.sized, layers, level);
        needed.zip(self.expert_room(device, layers, level)).is_some_and(|(needed, room)| needed <= room)
    }

    /// The end of the longest range from `start` up to `limit` that fits; `start` if none does.
    fn reach(&self, device: &DeviceShare<'_>, start: usize, limit: usize, level: Level) -> usize {
        self.layers.longest_stage(start, limit, |layers| self.fits(device, &layers, level))
    }

    /// Whether some number of the largest devices can form a chain of stages.
    fn holds_stages(&self, nodes: &[DeviceShare<'_>], level: Level) -> bool {
        let count = self.layers.count();
        let ranked = self.rank_by_capacity(nodes, level);
        (2..=ranked.len().min(count)).any(|length| {
            let largest = &ranked[..length];
            if largest.iter().map(|(capacity, _)| capacity).sum::<usize>() < count {
                return false;
            }
            let devices = largest.iter().map(|(_, device)| *device).collect();
            self.chain_orders(devices).iter().any(|order| self.is_chain(order, level))
        })
    }

    /// Every device of `nodes` with the number of layers that it could run, in descending order.
    fn rank_by_capacity<'d>(&self, nodes: &[DeviceShare<'d>], level: Level) -> Vec<(usize, DeviceShare<'d>)> {
        let count = self.layers.count();
        let mut ranked: Vec<(usize, DeviceShare<'d>)> = Vec::new();
        for device in nodes {
            let layers_from = |start: usize| self.reach(device, start, count, level) - start;
            // Layers differ in size, so sample three starts: the first layer, the one after it, and the middle one.
            let capacity = layers_from(0).max(layers_from(1.min(count))).max(layers_from(count / 2));
            ranked.extend(std::iter::repeat_n((capacity, *device), device.sized.host.budget.device_count()));
        }
        ranked.sort_by_key(|(capacity, device)| Reverse((*capacity, device.memory_bytes)));
        ranked
    }

    /// The stage planner's fallback orders: by size, with the two largest at the ends, which hold the embeddings and
    /// the head. With an n-gram table, ordering them by disk space is also tried.
    fn chain_orders<'d>(&self, mut devices: Vec<DeviceShare<'d>>) -> Vec<Vec<DeviceShare<'d>>> {
        devices.sort_by_key(|device| device.memory_bytes);
        devices.rotate_right(1);
        let mut orders = vec![devices.clone(), devices.iter().rev().copied().collect()];
        if self.layers.table_bytes(&self.all(), Precision::Exact) > 0 {
            devices.sort_by_key(|device| Reverse(device.disk_bytes));
            orders.push(devices);
        }
        orders
    }

    /// Whether the devices cover all layers in this `order`, when each takes as many as it can but leaves one for every
    /// later device.
    fn is_chain(&self, order: &[DeviceShare<'_>], level: Level) -> bool {
        let count = self.layers.count();
        let mut start = 0;
        for (position, device) in order.iter().enumerate() {
            let later = order.len() - 1 - position;
            let end = self.reach(device, start, count - later, level);
            if end <= start {
                return false;
            }
            start = end;
        }
        start == count
    }

    /// Whether nodes that each hold the whole trunk have room for every expert between them.
    fn holds_experts(&self, nodes: &[DeviceShare<'_>], level: Level) -> bool {
        let experts_held = |device: &DeviceShare<'_>| {
            // An empty range has no experts, so this is the exchange headroom alone.
            let reserve = self.expert_bytes(device.sized, &(0..0), level)?;
            let room = self.expert_room(device, &self.all(), level)?.checked_sub(reserve)?;
            room.checked_div(device.sized.largest_bytes[LEVELS[level].experts as usize])
        };
        !self.experts.is_empty()
            && nodes.iter().filter_map(experts_held).fold(0, u64::saturating_add) >= self.experts.len() as u64
    }
}

/// Bisects for the smallest value up to `most` that satisfies `is_enough`, to within 0.025 %. Returns `most` if no
/// smaller one is found.
pub(super) fn least(most: u64, is_enough: impl Fn(u64) -> bool) -> u64 {
    let mut short = 0;
    let mut enough = most;
    while enough - short > (enough >> 12).max(1) {
        let middle = short.midpoint(enough);
        if is_enough(middle) {
            enough = middle;
        } else {
            short = middle;
        }
    }
    enough
}
