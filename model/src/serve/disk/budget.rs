//! The disk tier's limits and eviction policy. Does no I/O.
//!
//! The entries of all models form a forest, in which an entry's parent is the run of pages that it continues. A chat is
//! the path from a root to its last run. Only leaves are evicted, so no remaining entry loses its prefix. Leaves are
//! ranked by the same policy as resume points in memory.

use std::cmp::Reverse;
use std::ops::Range;

use coel_common::PAGE_TOKENS;

use super::format::Header;
use crate::serve::retention::{Forks, Outlook};

pub(super) const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
/// An entry is deleted this long after its last use.
pub(super) const LIFETIME_MS: u64 = 7 * DAY_MS;
/// Grace period for a run whose state entry is still missing. The run is unusable without that state, but is written
/// before it.
const STATE_DELAY_MS: u64 = 60_000;
/// File sizes are rounded up to this block size, which common file systems use.
const BLOCK_BYTES: u64 = 4096;
/// One eviction round removes about `1 / ROUND_PARTS` of the leaves at most. The remaining leaves are then ranked
/// again.
const ROUND_PARTS: usize = 32;

/// An entry's own overhead in the index and in eviction ranking, counted as this many extra records.
const ENTRY_RECORDS: u64 = 4;

/// The resources that entries use: disk space, and index records. An index record takes up to 128 bytes of memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) bytes: u64,
    pub(super) records: u64,
}

impl Cost {
    /// The cost of a file with `header`, once its records have grown by `further_bytes`.
    pub(super) fn of(header: &Header, further_bytes: u64) -> Self {
        let blocks = header.file_bytes().saturating_add(further_bytes).div_ceil(BLOCK_BYTES);
        Self { bytes: blocks.saturating_mul(BLOCK_BYTES), records: header.records.len() as u64 + ENTRY_RECORDS }
    }

    /// The limits for a cache of `bytes`. A real model's records average more than 64 KiB, so only tiny models reach
    /// the limit on the number of records.
    pub(super) fn limit(bytes: u64) -> Self {
        const RECORD_BYTES: u64 = 64 << 10;
        const RECORDS_MIN: u64 = 1 << 16;
        Self { bytes, records: (bytes / RECORD_BYTES).max(RECORDS_MIN) }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes.saturating_add(other.bytes), records: self.records + other.records }
    }

    pub(super) fn minus(self, other: Self) -> Self {
        Self { bytes: self.bytes.saturating_sub(other.bytes), records: self.records.saturating_sub(other.records) }
    }

    pub(super) fn is_zero(self) -> bool {
        self == Self::default()
    }
}

/// The bytes written on one day, in UTC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Wear {
    pub(super) day: u64,
    pub(super) bytes: u64,
}

impl Wear {
    /// The daily write limit, which bounds SSD wear. At 16 GiB a day, a small SSD rated for 150 TB lasts over 20 years.
    pub(super) fn cap_bytes(budget_bytes: u64) -> u64 {
        if budget_bytes == 0 { 0 } else { budget_bytes.saturating_mul(4).max(1 << 30) }
    }

    /// The count after writing `bytes` more.
    pub(super) fn after(self, bytes: u64, now_ms: u64) -> Self {
        let day = now_ms / DAY_MS;
        Self { day, bytes: bytes.saturating_add(if day == self.day { self.bytes } else { 0 }) }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) id: u64,
    /// The indices of the parent items. There are several only after the layer range or the precisions have changed.
    pub(super) parents: Vec<usize>,
    /// The token positions that the entry covers. Empty for a state entry.
    pub(super) tokens: Range<usize>,
    pub(super) needs_state: bool,
    pub(super) forks: Forks,
    pub(super) cost: Cost,
    pub(super) used_ms: u64,
    pub(super) is_pinned: bool,
}

/// The entries to evict, in order, to free `excess`. `None` if a pinned entry would have to be evicted.
pub(super) fn victims(items: &[Item], mut excess: Cost, now_ms: u64) -> Option<Vec<u64>> {
    let mut forest = Forest { items, children: vec![0; items.len()], is_evicted: vec![false; items.len()] };
    for &parent in items.iter().flat_map(|item| &item.parents) {
        forest.children[parent] += 1;
    }
    let mut victims = Vec::new();
    while !excess.is_zero() {
        let leaves = forest.leaves(now_ms);
        if leaves.is_empty() {
            return None;
        }
        let round_leaves = 1 + leaves.len() / ROUND_PARTS;
        for &leaf in &leaves[..round_leaves] {
            for index in forest.freed_with(leaf) {
                forest.is_evicted[index] = true;
                items[index].parents.iter().for_each(|&parent| forest.children[parent] -= 1);
                excess = excess.minus(items[index].cost);
                victims.push(items[index].id);
            }
            if excess.is_zero() {
                break;
            }
        }
    }
    Some(victims)
}

struct Forest<'a> {
    items: &'a [Item],
    /// The number of each item's remaining children.
    children: Vec<usize>,
    is_evicted: Vec<bool>,
}

impl Forest<'_> {
    fn remaining(&self) -> impl Iterator<Item = (usize, &Item)> {
        self.items.iter().enumerate().filter(|(index, _)| !self.is_evicted[*index])
    }

    /// The indices of an item and its ancestors, ending with the root.
    fn path(&self, index: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(index), |&index| self.items[index].parents.first().copied())
    }

    /// A leaf, and the runs that are useless without it.
    fn freed_with(&self, leaf: usize) -> Vec<usize> {
        let is_useless = |run: usize| self.items[run].needs_state && self.children[run] == 1;
        let is_freed = |index: usize| index == leaf || (is_useless(index) && !self.items[index].is_pinned);
        self.path(leaf).take_while(|&index| is_freed(index)).collect()
    }

    /// The evictable leaves, starting with the one that saves the least prefill per byte.
    fn leaves(&self, now_ms: u64) -> Vec<usize> {
        let savings = self.savings();
        let leaves = self.remaining().filter(|(index, item)| self.children[*index] == 0 && !item.is_pinned);
        let mut leaves = Vec::from_iter(leaves.map(|(index, item)| {
            let is_state = item.tokens.is_empty();
            let awaits_state = item.needs_state && !is_state && now_ms.saturating_sub(item.used_ms) < STATE_DELAY_MS;
            let bytes: u64 = self.freed_with(index).iter().map(|&freed| self.items[freed].cost.bytes).sum();
            let value = if awaits_state { f64::INFINITY } else { savings[index] / bytes as f64 };
            (value, item.used_ms, index)
        }));
        leaves.sort_by(|(a, a_used_ms, _), (b, b_used_ms, _)| a.total_cmp(b).then(a_used_ms.cmp(b_used_ms)));
        leaves.into_iter().map(|(_, _, index)| index).collect()
    }

    /// The prefill tokens that each item saves as a resume point, weighted by how likely it is to be used.
    fn savings(&self) -> Vec<f64> {
        let items = self.items;
        // A tip is the last item of a chat's path. `points[run]` lists the items that are resume points at its end.
        let mut is_tip = vec![true; items.len()];
        let mut points = vec![Vec::new(); items.len()];
        for (index, item) in self.remaining() {
            let is_state = item.tokens.is_empty();
            match item.parents.first() {
                Some(&run) if is_state => {
                    is_tip[index] = false;
                    points[run].push(index);
                }
                Some(&run) => is_tip[run] = false,
                None if is_state => points[index].push(index),
                None => {}
            }
            if !item.needs_state && !is_state {
                points[index].push(index);
            }
        }
        let mut tips = Vec::from_iter(self.remaining().filter(|(index, _)| is_tip[*index]));
        tips.sort_by_key(|(_, tip)| Reverse(tip.used_ms));
        // Chats are visited newest first. `longest[run]` is the longest prompt of any visited chat that includes `run`.
        let mut savings = vec![0.0; items.len()];
        let mut longest = vec![0_usize; items.len()];
        let mut age = 0;
        for (index, tip) in tips {
            let path = Vec::from_iter(self.path(index));
            let forks = tip.forks;
            let reaches_repeated_end = |end: usize| end + PAGE_TOKENS > forks.repeated();
            // If the next turn rewrote this reply, the path is a dead branch of a newer chat. Do not count it as a
            // separate chat.
            let is_replaced = path.iter().any(|&run| {
                let end = items[run].tokens.end;
                let is_past_system_prompt = end > forks.turns.system_end;
                let is_in_longer_chat = longest[run] > forks.prompt_end;
                is_past_system_prompt && reaches_repeated_end(end) && is_in_longer_chat
            });
            if is_replaced {
                continue;
            }
            path.iter().for_each(|&run| longest[run] = longest[run].max(forks.prompt_end));
            let resumable_runs = Vec::from_iter(path.into_iter().rev().filter(|&run| !points[run].is_empty()));
            let positions = Vec::from_iter(resumable_runs.iter().map(|&run| items[run].tokens.end));
            let outlook = Outlook { forks, first: Forks::default(), end: tip.tokens.end };
            for (&run, saving) in resumable_runs.iter().zip(outlook.savings(age, &positions)) {
                points[run].iter().for_each(|&point| savings[point] += saving);
            }
            age += 1;
        }
        savings
    }
}
