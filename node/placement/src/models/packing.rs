//! Finds the smallest shares that hold several models at given levels.
//!
//! A model is placed on a single node if one has enough free memory, and otherwise spans as few nodes as possible. This
//! is bin packing, so a few orders are tried. Loaded models stay where they are if possible, and a new model avoids the
//! memory that others use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use coel_store::NodeId;

use super::needs::{Level, Needs, Room, Rooms, least};

/// Bytes of memory by node. A node without a share is absent.
pub(super) type Shares = BTreeMap<NodeId, u64>;

/// The number of steps in which shares are scaled down proportionally.
const PARTS: u64 = 1 << 12;

/// A model that is loaded or waiting to be loaded.
pub(super) struct Tenant<'a> {
    pub needs: Needs<'a>,
    /// Its demand, at least 1.
    pub weight: u64,
    pub is_pinned: bool,
    /// Its current shares of the live nodes; `None` if it is not loaded.
    pub shares: Option<Shares>,
    /// The share that its placement takes on each node. For an unloaded model, this is its last placement, which shows
    /// where its blobs are.
    pub placed: Shares,
    pub is_staged: bool,
    /// The nodes that have all its blobs.
    pub complete: BTreeSet<NodeId>,
    /// The nodes at which its requests arrive.
    pub entries: BTreeSet<NodeId>,
    /// The number of copies that it should get if memory is free. If this exceeds 1, each of its entry nodes also gets
    /// a copy.
    pub copies: usize,
    /// The number of its requests that have run at once for minutes; 0 if its replicas do not follow them.
    pub requests: usize,
    /// Complete copies beyond this number are spare, unless they are on its entry nodes.
    pub copies_kept: usize,
}

impl<'a> Tenant<'a> {
    /// A model that is not loaded, has no blobs anywhere and is not in demand.
    pub fn new(needs: Needs<'a>) -> Self {
        Self {
            needs,
            weight: 1,
            is_pinned: false,
            shares: None,
            placed: Shares::new(),
            is_staged: false,
            complete: BTreeSet::new(),
            entries: BTreeSet::new(),
            copies: 1,
            requests: 0,
            copies_kept: usize::MAX,
        }
    }

    /// The number of nodes that its queued requests can use if it spans nodes. Routes are added whole, so they can
    /// have nearly twice as many stages as there are requests.
    pub fn nodes_wanted(&self) -> usize {
        2 * self.requests
    }

    /// The memory on `node` that this model cannot give up without changing its placement.
    pub fn used(&self, node: NodeId) -> u64 {
        let on = |shares: &Shares| shares.get(&node).copied().unwrap_or(0);
        self.shares.as_ref().map_or(0, |shares| on(shares).min(on(&self.placed)))
    }

    /// This model's preference for `node`: whether its blobs are there, then whether its requests arrive there.
    pub fn affinity(&self, node: NodeId) -> (bool, bool) {
        (self.placed.contains_key(&node) || self.complete.contains(&node), self.entries.contains(&node))
    }

    pub fn has_share(&self, node: NodeId) -> bool {
        self.shares.as_ref().is_some_and(|shares| shares.contains_key(&node))
    }
}

/// The shares of each tenant, and the remaining free resources.
#[derive(Debug, Clone)]
pub(super) struct Packing {
    pub shares: Vec<Shares>,
    pub free: Rooms,
}

impl Packing {
    /// Adds `bytes` to the share that the tenant at `index` has of `node`, and sets disk aside for its blobs at
    /// `level`.
    pub fn grant(&mut self, index: usize, needs: &Needs<'_>, level: Level, node: NodeId, bytes: u64) {
        if bytes == 0 {
            return;
        }
        let Some(free) = self.free.get_mut(&node) else { return };
        let share = self.shares[index].entry(node).or_default();
        // The disk that is set aside grows with the share, until it covers all the blobs.
        let blobs = needs.disk_bytes(node, level);
        let more_disk_bytes = (*share + bytes).min(blobs) - (*share).min(blobs);
        *share += bytes;
        free.memory_bytes -= bytes;
        free.disk_bytes = free.disk_bytes.map(|disk| disk.saturating_sub(more_disk_bytes));
    }

    /// The number of tenants that span several nodes.
    fn spanning(&self) -> usize {
        self.shares.iter().filter(|shares| shares.len() > 1).count()
    }
}

/// The order in which tenants are packed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    LoadedFirst,
    SmallFirst,
    LargeFirst,
    /// Large ones first, each on the fullest node that holds it, regardless of its current placement.
    BestFit,
}

/// Shares of `rooms` that hold each tenant at its level; `None` if none are found.
pub(super) fn pack(tenants: &[&Tenant<'_>], levels: &[Level], rooms: &Rooms) -> Option<Packing> {
    let bytes: Vec<u64> =
        tenants.iter().zip(levels).map(|(tenant, level)| tenant.needs.memory_bytes(*level)).collect::<Option<_>>()?;
    let mut best: Option<Packing> = None;
    for order in [Order::LoadedFirst, Order::SmallFirst, Order::LargeFirst, Order::BestFit] {
        let mut sequence: Vec<usize> = (0..tenants.len()).collect();
        match order {
            Order::LoadedFirst => sequence.sort_by_key(|&index| (tenants[index].shares.is_none(), bytes[index])),
            Order::SmallFirst => sequence.sort_by_key(|&index| bytes[index]),
            Order::LargeFirst | Order::BestFit => sequence.sort_by_key(|&index| Reverse(bytes[index])),
        }
        let packed = pack_in(tenants, levels, rooms, &sequence, order == Order::BestFit);
        best = best.into_iter().chain(packed).min_by_key(Packing::spanning);
        if best.as_ref().is_some_and(|best| best.spanning() == 0) {
            break;
        }
    }
    best
}

/// Packs the tenants whose indices are in `sequence`, in that order. `is_tight` selects [`Order::BestFit`].
fn pack_in(
    tenants: &[&Tenant<'_>],
    levels: &[Level],
    rooms: &Rooms,
    sequence: &[usize],
    is_tight: bool,
) -> Option<Packing> {
    let mut packing = Packing { shares: vec![Shares::new(); tenants.len()], free: rooms.clone() };
    // Reserve the disk that loaded models already use, since they do not lower their precision to free disk space.
    for (node, room) in &mut packing.free {
        let used = tenants.iter().map(|tenant| tenant.needs.disk_used_bytes(*node));
        room.disk_bytes = room.disk_bytes.map(|bytes| used.fold(bytes, u64::saturating_sub));
    }
    for &index in sequence {
        let tenant = tenants[index];
        let level = levels[index];
        // Each node that holds the tenant alone, with the share that this takes and the node's free memory.
        let fitting = packing
            .free
            .iter()
            .filter_map(|(&node, &room)| Some((node, tenant.needs.share_alone(node, room, level)?, room.memory_bytes)));
        let whole = if is_tight {
            fitting.min_by_key(|(_, bytes, free)| free - bytes)
        } else {
            fitting.max_by_key(|&(node, bytes, free)| {
                let harm = displaced(tenants, &packing, index, node, free - bytes);
                let stays = (tenant.used(node) > 0, tenant.has_share(node));
                (stays, Reverse(harm), tenant.affinity(node), free, Reverse(node))
            })
        };
        let shares: Shares = match whole {
            Some((node, bytes, _)) => [(node, bytes)].into(),
            None => span(tenant, level, &packing.free, is_tight)?,
        };
        for (node, bytes) in shares {
            packing.grant(index, &tenant.needs, level, node, bytes);
        }
    }
    Some(packing)
}

/// The penalty if the tenant at `index` leaves only `left_bytes` free on `node`. It is zero if the other tenants'
/// placements still fit. Otherwise it is 1, plus the demand of the displaced tenants whose requests arrive at `node`.
fn displaced(tenants: &[&Tenant<'_>], packing: &Packing, index: usize, node: NodeId, left_bytes: u64) -> u64 {
    let others = tenants.iter().zip(&packing.shares).enumerate().filter(|(other, _)| *other != index);
    let mut claimed = 0u64;
    let mut harm = 1;
    for (_, (tenant, shares)) in others {
        let bytes = tenant.used(node).saturating_sub(shares.get(&node).copied().unwrap_or(0));
        claimed = claimed.saturating_add(bytes);
        harm += if bytes > 0 && tenant.entries.contains(&node) { tenant.weight } else { 0 };
    }
    if claimed <= left_bytes { 0 } else { harm }
}

/// Shares for a tenant that spans several nodes. Tries the shares of its current placement, then all free memory on the
/// same nodes, then more nodes. If `is_tight`, the largest nodes are filled instead, which limits fragmentation.
fn span(tenant: &Tenant<'_>, level: Level, free: &Rooms, is_tight: bool) -> Option<Shares> {
    let holds = |rooms: &Rooms| tenant.needs.holds(rooms, level);
    let mut rooms = Rooms::new();
    if !is_tight {
        for (node, bytes) in &tenant.placed {
            if let Some(room) = free.get(node) {
                rooms.insert(*node, Room { memory_bytes: room.memory_bytes.min(*bytes), ..*room });
            }
        }
    }
    if !holds(&rooms) {
        rooms.iter_mut().for_each(|(node, room)| *room = free[node]);
    }
    let mut others: Vec<_> = free.iter().filter(|(node, _)| !rooms.contains_key(node)).collect();
    others.sort_by_key(|(node, room)| (room.memory_bytes, Reverse(**node)));
    while !holds(&rooms) {
        let (node, room) = others.pop()?;
        rooms.insert(*node, *room);
    }
    Some(minimal_shares(rooms, is_tight, holds))
}

/// Shrinks `rooms` for as long as `holds` stays true: drops nodes, then scales all of them down unless `is_tight`, then
/// trims each one. Small nodes go first.
fn minimal_shares(mut rooms: Rooms, is_tight: bool, holds: impl Fn(&Rooms) -> bool) -> Shares {
    let mut by_size: Vec<NodeId> = rooms.keys().copied().collect();
    by_size.sort_by_key(|node| rooms[node].memory_bytes);
    for node in &by_size {
        let mut fewer = rooms.clone();
        fewer.remove(node);
        if holds(&fewer) {
            rooms = fewer;
        }
    }
    if !is_tight {
        rooms = scaled(&rooms, least(PARTS, |parts| holds(&scaled(&rooms, parts))));
    }
    for node in by_size {
        let Some(&room) = rooms.get(&node) else { continue };
        let with = |memory_bytes| rooms.clone().into_iter().chain([(node, Room { memory_bytes, ..room })]).collect();
        rooms = with(least(room.memory_bytes, |bytes| holds(&with(bytes))));
    }
    rooms.into_iter().map(|(node, room)| (node, room.memory_bytes)).collect()
}

/// `rooms` with their memory scaled by `parts` / [`PARTS`].
fn scaled(rooms: &Rooms, parts: u64) -> Rooms {
    let scale = |bytes| (u128::from(bytes) * u128::from(parts) / u128::from(PARTS)) as u64;
    rooms.iter().map(|(&node, room)| (node, Room { memory_bytes: scale(room.memory_bytes), ..*room })).collect()
}
