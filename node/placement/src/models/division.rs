//! Divides the nodes' memory among the models that are loaded together.
//!
//! Every model gets its minimum. The rest goes to precision, by demand per byte; then to keeping existing placements;
//! then to extra copies of models that are in use; then to KV caches. A node's whole budget is handed out, since
//! adapters and training also come out of a model's share.

use std::cmp::Reverse;

use coel_store::NodeId;

use super::needs::{BEST, FLOOR, Level, Room, Rooms, Space, with_space};
use super::packing::{Packing, Shares, Tenant, pack};

/// The quality of service that a model gets from its shares. Fields are in order of priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Quality {
    /// `None` if the model does not fit in memory.
    pub level: Option<Level>,
    /// The number of nodes that hold a complete copy at that level.
    pub copies: usize,
    /// The number of nodes that have a share.
    pub nodes: usize,
}

impl Tenant<'_> {
    /// The quality that this model gets from `shares` of `rooms`.
    pub fn quality(&self, shares: &Shares, rooms: &Rooms) -> Quality {
        let own = within(shares, rooms);
        let level = self.needs.level(&own);
        let is_copy = |(node, room): &(&NodeId, &Room)| {
            level.is_some_and(|level| self.needs.holds(&[(**node, **room)].into(), level))
        };
        Quality { level, copies: own.iter().filter(is_copy).count(), nodes: own.len() }
    }

    /// Whether this model can be served from `shares` of `rooms` at all, with paging if necessary.
    pub fn is_served(&self, shares: &Shares, rooms: &Rooms) -> bool {
        let own = within(shares, rooms);
        self.needs.level(&own).is_some() || self.needs.is_servable(&own)
    }
}

/// Other models may take `1 / BESIDE_PAGING_PARTS` of the memory from one that pages anyway.
const BESIDE_PAGING_PARTS: u64 = 4;

/// `rooms` with their memory limited to `shares`. Nodes without a share are omitted.
pub(super) fn within(shares: &Shares, rooms: &Rooms) -> Rooms {
    let room = |(node, &memory_bytes): (&NodeId, &u64)| Some((*node, Room { memory_bytes, ..*rooms.get(node)? }));
    shares.iter().filter_map(room).collect()
}

/// Whether `tenants` can be loaded together.
pub(super) fn fit(tenants: &[&Tenant<'_>], rooms: &Rooms) -> bool {
    let rooms = &with_space(rooms, if tenants.len() == 1 { Space::Alone } else { Space::BesideLoaded });
    pack(tenants, &vec![FLOOR; tenants.len()], rooms).is_some() || with_paging(tenants, rooms).is_some()
}

/// The shares of each tenant; `None` unless they [`fit`].
pub(super) fn divide(tenants: &[&Tenant<'_>], rooms: &Rooms) -> Option<Vec<Shares>> {
    let Some((levels, packing)) = raise(tenants, rooms) else { return with_paging(tenants, rooms) };
    let mut by_weight: Vec<usize> = (0..tenants.len()).collect();
    by_weight.sort_by_key(|&index| Reverse(tenants[index].weight));
    let mut division = Division { tenants, levels, rooms, by_weight, packing };
    division.add_precision();
    division.keep_placements(Spares::Skip);
    division.add_copies();
    division.keep_placements(Spares::Keep);
    division.distribute_remainder();
    Some(division.packing.shares)
}

/// The best levels that fit, with their minimal shares.
fn raise(tenants: &[&Tenant<'_>], rooms: &Rooms) -> Option<(Vec<Level>, Packing)> {
    let at = |levels: Vec<Level>| pack(tenants, &levels, rooms).map(|packing| (levels, packing));
    if let Some(best) = at(vec![BEST; tenants.len()]) {
        return Some(best);
    }
    let (mut levels, mut packing) = at(vec![FLOOR; tenants.len()])?;
    // The tenants whose level may still rise.
    let mut open: Vec<usize> = (0..tenants.len()).collect();
    loop {
        open.retain(|&index| levels[index] < BEST);
        let bytes_per_demand = |&index: &usize| {
            let bytes_at = |level| tenants[index].needs.memory_bytes(level).unwrap_or(0);
            let now = bytes_at(levels[index]);
            let next = bytes_at(levels[index] + 1);
            next.saturating_sub(now) / tenants[index].weight
        };
        let Some(cheapest) = open.iter().copied().min_by_key(bytes_per_demand) else { return Some((levels, packing)) };
        let mut higher = levels.clone();
        higher[cheapest] += 1;
        match at(higher) {
            Some(raised) => (levels, packing) = raised,
            None => open.retain(|index| *index != cheapest),
        }
    }
}

/// Shares in which one tenant takes all the memory that the others leave, and may page. Evicting another model is
/// better than paging, which is slow. So this happens only if pins leave no choice, or if the tenant pages anyway and
/// the others are small.
fn with_paging(tenants: &[&Tenant<'_>], rooms: &Rooms) -> Option<Vec<Shares>> {
    let mut by_size: Vec<usize> = (0..tenants.len()).collect();
    by_size.sort_by_key(|&index| Reverse(tenants[index].needs.memory_bytes(FLOOR)));
    let memory_bytes = rooms.values().map(|room| room.memory_bytes).fold(0, u64::saturating_add);
    by_size.into_iter().find_map(|index| {
        let mut others = tenants.to_vec();
        let pager = others.remove(index);
        let pages_anyway = !pager.needs.holds(rooms, FLOOR);
        let is_forced = others.iter().all(|other| other.is_pinned) || (pager.is_pinned && pages_anyway);
        if !is_forced && !pages_anyway {
            return None;
        }
        let levels: &[Level] = if others.is_empty() { &[BEST] } else { &[BEST, FLOOR] };
        levels.iter().find_map(|&level| {
            let Packing { mut shares, mut free } = pack(&others, &vec![level; others.len()], rooms)?;
            let taken_bytes = shares.iter().flat_map(Shares::values).copied().fold(0, u64::saturating_add);
            if !is_forced && taken_bytes > memory_bytes / BESIDE_PAGING_PARTS {
                return None;
            }
            free.retain(|node, room| others.is_empty() || pager.needs.can_use(*node, *room));
            shares.insert(index, free.iter().map(|(node, room)| (*node, room.memory_bytes)).collect());
            pager.needs.is_servable(&free).then_some(shares)
        })
    })
}

/// Whether a step keeps a model's [spare copies](Tenant::copies_kept).
#[derive(Clone, Copy, PartialEq)]
enum Spares {
    Skip,
    Keep,
}

/// A packing whose free memory is being distributed.
struct Division<'a> {
    tenants: &'a [&'a Tenant<'a>],
    levels: Vec<Level>,
    rooms: &'a Rooms,
    /// The tenants' indices, the highest demand first.
    by_weight: Vec<usize>,
    packing: Packing,
}

impl Division<'_> {
    /// Gives free memory to models below the best level, whose planners can use any amount between two levels.
    fn add_precision(&mut self) {
        let short: Vec<usize> = self.by_weight.iter().copied().filter(|&index| self.levels[index] < BEST).collect();
        for &node in self.rooms.keys() {
            let present: Vec<usize> = short.iter().copied().filter(|&index| self.share(index, node) > 0).collect();
            let weights: Vec<_> = present.iter().map(|&index| (index, self.tenants[index].weight.into())).collect();
            self.split(node, &weights, |_| u64::MAX);
            self.give_all(node, &short);
        }
    }

    /// Grants the memory that existing replicas and stages need to stay in place. The stages of an unloaded model count
    /// too, since their weights are still on disk and other stages would need a download.
    fn keep_placements(&mut self, spares: Spares) {
        for index in self.by_weight.clone() {
            let tenant = self.tenants[index];
            for (&node, &placed) in &tenant.placed {
                let wanted = if tenant.shares.is_none() && tenant.is_staged { placed } else { tenant.used(node) };
                let share = self.share(index, node);
                let free = self.free(node).memory_bytes;
                if spares == Spares::Skip && share == 0 && self.is_spare(index, node) {
                    continue;
                }
                // An existing share grows as far as it can. A new one is granted only in full.
                if share > 0 || wanted <= free {
                    self.grant(index, node, wanted.saturating_sub(share).min(free));
                }
            }
        }
    }

    /// Whether the tenant has all the complete copies that it needs without one on `node`.
    fn is_spare(&self, index: usize, node: NodeId) -> bool {
        let tenant = self.tenants[index];
        !tenant.is_staged
            && !tenant.entries.contains(&node)
            && tenant.quality(&self.packing.shares[index], self.rooms).copies >= tenant.copies_kept
    }

    fn add_copies(&mut self) {
        for index in self.by_weight.clone() {
            let tenant = self.tenants[index];
            if tenant.copies < 2 || self.levels[index] < BEST {
                continue;
            }
            let mut nodes: Vec<NodeId> =
                self.rooms.keys().copied().filter(|node| self.share(index, *node) == 0).collect();
            nodes.sort_by_key(|&node| {
                Reverse((
                    tenant.entries.contains(&node),
                    tenant.has_share(node),
                    tenant.affinity(node),
                    self.free(node).memory_bytes,
                ))
            });
            for node in nodes {
                let copies = tenant.quality(&self.packing.shares[index], self.rooms).copies;
                let is_wanted = copies < tenant.copies || tenant.entries.contains(&node);
                if is_wanted && let Some(bytes) = tenant.needs.share_alone(node, self.free(node), BEST) {
                    self.grant(index, node, bytes);
                }
            }
        }
    }

    /// Gives the remaining memory to KV caches by demand, and then evenly. A model that spans other nodes may
    /// replicate its stages on an unused node and, while its requests queue, in what the KV caches leave.
    fn distribute_remainder(&mut self) {
        let tenants = self.tenants;
        let all = self.by_weight.clone();
        // A model spans several nodes if none of them has a complete copy.
        let spans = |index: &usize| tenants[*index].quality(&self.packing.shares[*index], self.rooms).copies == 0;
        let spanning: Vec<usize> =
            all.iter().copied().filter(spans).filter(|&index| tenants[index].copies > 1).collect();
        for &node in self.rooms.keys() {
            let present: Vec<usize> = all.iter().copied().filter(|&index| self.share(index, node) > 0).collect();
            let growth = |index: usize| tenants[index].needs.kv_growth_bytes(node);
            let by_demand = |&index: &usize| (index, u128::from(tenants[index].weight) * u128::from(growth(index)));
            self.split(node, &present.iter().map(by_demand).collect::<Vec<_>>(), growth);
            let lacks_nodes = |index: &usize| self.packing.shares[*index].len() < tenants[*index].nodes_wanted();
            let queueing: Vec<usize> = spanning.iter().copied().filter(lacks_nodes).collect();
            self.give_all(node, &queueing);
            self.split(node, &present.iter().map(|&index| (index, 1)).collect::<Vec<_>>(), |_| u64::MAX);
            if present.is_empty() {
                self.give_all(node, &spanning);
            }
        }
    }

    /// Divides the free memory of `node` among tenants in proportion to their weights, up to `most` bytes each.
    fn split(&mut self, node: NodeId, weights: &[(usize, u128)], most: impl Fn(usize) -> u64) {
        let mut weight_left: f64 = weights.iter().map(|(_, weight)| *weight as f64).sum();
        for &(index, weight) in weights.iter().filter(|(_, weight)| *weight > 0) {
            let free = self.free(node).memory_bytes;
            let part = (free as f64 * (weight as f64 / weight_left)) as u64;
            self.grant(index, node, part.min(free).min(most(index)));
            weight_left -= weight as f64;
        }
    }

    /// Gives the free memory of `node` to the first of `takers` that has no share of it and can use it.
    fn give_all(&mut self, node: NodeId, takers: &[usize]) {
        let free = self.free(node);
        let can_use = |&index: &usize| self.share(index, node) == 0 && self.tenants[index].needs.can_use(node, free);
        if let Some(index) = takers.iter().copied().find(can_use) {
            self.grant(index, node, free.memory_bytes);
        }
    }

    /// Grants `bytes` more, unless that changes the order of the tenant's stages so that they no longer fit.
    fn grant(&mut self, index: usize, node: NodeId, bytes: u64) {
        let needs = &self.tenants[index].needs;
        let level = self.levels[index];
        let mut grown = self.packing.clone();
        grown.grant(index, needs, level, node, bytes);
        if needs.holds(&within(&grown.shares[index], self.rooms), level) {
            self.packing = grown;
        }
    }

    fn share(&self, index: usize, node: NodeId) -> u64 {
        self.packing.shares[index].get(&node).copied().unwrap_or(0)
    }

    fn free(&self, node: NodeId) -> Room {
        self.packing.free.get(&node).copied().unwrap_or(Room::of_memory(0))
    }
}
