//! Searches for chains of stages at one quality level: chooses the devices, their order and the layer boundaries.
//!
//! There are too many subsets and orders to try, so devices are ranked in a few ways and each ranking contributes its
//! shortest prefixes that hold the model. For each ordered set, dynamic programming finds the cut, that is, the layer
//! boundaries.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::capacity::{Fitted, Level, Overflow, Planner};
use super::timing::Timing;
use crate::cost::device::OUTPUT_TOKENS;

/// The number of a ranking's prefixes that are tried, starting at the first that might hold the model, and the number
/// of resulting chains that are kept.
const PREFIXES_TRIED: usize = 8;
const PREFIXES_KEPT: usize = 4;
/// The slowdown tolerated for a chain whose weights are prefetched. It equals the minimum gain for moving deployed
/// layers.
const PREFETCHED_COST_MAX: f64 = 1.1;

/// The search at one level.
pub(super) struct Search<'a> {
    planner: &'a Planner<'a>,
    level: Level,
    /// The time that it minimizes, in seconds.
    pub objective: fn(&Timing) -> f64,
    /// The end of the longest range that fits, `[device][start]`.
    reach: Vec<Vec<usize>>,
    /// The most layers that each device holds.
    capacity: Vec<usize>,
}

impl<'a> Search<'a> {
    pub fn new(planner: &'a Planner<'a>, level: Level) -> Self {
        let reach = |device| {
            if planner.admits(device, level) {
                planner.all().map(|start| planner.reach(device, start, level)).collect()
            } else {
                // Each range ends at its start, so the device holds nothing.
                planner.all().collect()
            }
        };
        let reach: Vec<Vec<usize>> = planner.devices().map(reach).collect();
        let longest = |ends: &Vec<usize>| ends.iter().enumerate().map(|(start, end)| end - start).max().unwrap_or(0);
        Self { planner, level, objective: Timing::contended_s, capacity: reach.iter().map(longest).collect(), reach }
    }

    /// Promising chains of at least `stages_min` stages.
    pub fn chains(&self, stages_min: usize) -> Vec<Vec<Fitted>> {
        let mut tried = BTreeSet::new();
        let mut chains = Vec::new();
        let layers = self.planner.layers.count();
        for ranking in self.rankings() {
            let held = |count: usize| ranking[..count].iter().map(|&device| self.capacity[device]).sum::<usize>();
            let longest = ranking.len().min(layers);
            let mut counts: Vec<_> = (stages_min..=longest).filter(|&count| held(count) >= layers).collect();
            let from_earlier_rankings = chains.len();
            // Longer prefixes mainly add speed, so skip them, except the longest, which decides whether anything fits.
            if counts.len() > PREFIXES_TRIED {
                let longest_index = counts.len() - 1;
                counts.drain(PREFIXES_TRIED - 1..longest_index);
            }
            for count in counts {
                let set: BTreeSet<usize> = ranking[..count].iter().copied().collect();
                if chains.len() - from_earlier_rankings >= PREFIXES_KEPT {
                    break;
                }
                let is_last_resort = count > stages_min + PREFIXES_TRIED && count == longest;
                if is_last_resort && !chains.is_empty() {
                    continue;
                }
                if tried.insert(set.clone()) {
                    chains.extend(self.arrange(&set));
                }
            }
        }
        // A device that ranks well may still add more delay than it saves. Drop the device with the fewest layers from
        // the fastest chain for as long as that helps.
        if let Some(mut best) = self.fastest(chains.iter().cloned()) {
            while best.len() > stages_min {
                let smallest = best.iter().min_by_key(|stage| stage.layers.len()).map(|stage| stage.device);
                let rest = best.iter().map(|stage| stage.device).filter(|device| Some(*device) != smallest).collect();
                let Some(shorter) = self.arrange(&rest).filter(|shorter| self.cost(shorter) < self.cost(&best)) else {
                    break;
                };
                chains.push(shorter.clone());
                best = shorter;
            }
        }

        chains
    }

    fn usable(&self) -> Vec<usize> {
        self.planner.devices().filter(|&device| self.capacity[device] > 0).collect()
    }

    /// Rankings of the usable devices: by size, and by their time for the whole model as seen from a few anchor
    /// devices.
    fn rankings(&self) -> Vec<Vec<usize>> {
        let planner = self.planner;
        let mut by_size = self.usable();
        by_size.sort_by_key(|&device| {
            (Reverse(self.capacity[device]), Reverse(planner.input.devices[device].memory_bytes))
        });
        if self.level.overflow == Overflow::Peers {
            // With overflow to peers, any device can take any range, so only memory distinguishes them.
            return vec![by_size];
        }
        let alone_s = |device| {
            let layers = planner.all();
            let fill = self.level.fill;
            let stage =
                Fitted { device, trunk: planner.trunk(device, &layers, self.level.trunk), layers, fill, excess: 0.0 };
            Timing::default().with(planner.work(&stage, &[])).request_s()
        };
        let alone_s: Vec<f64> = planner.devices().map(alone_s).collect();
        let least = |of: &dyn Fn(usize) -> f64| by_size.iter().copied().min_by(|&a, &b| of(a).total_cmp(&of(b)));
        let distance_s = |device| planner.entered(Timing::default(), device, device).token_s();
        let anchors = [least(&distance_s), least(&|device| alone_s[device]), by_size.first().copied()];
        let anchors: BTreeSet<usize> = anchors.into_iter().flatten().collect();
        let from = |anchor: usize| {
            // A small device needs more hops for the same layers.
            let hops = |device: usize| (OUTPUT_TOKENS * planner.layers.count()) as f64 / self.capacity[device] as f64;
            let cost_s = |device: usize| alone_s[device] + 2.0 * planner.hop_s(anchor, device) * hops(device);
            let mut ranking = by_size.clone();
            ranking.sort_by(|&a, &b| cost_s(a).total_cmp(&cost_s(b)));
            ranking
        };
        let mut rankings: Vec<_> = anchors.into_iter().map(from).collect();
        rankings.push(by_size);
        rankings
    }

    /// The best chain of exactly these devices.
    fn arrange(&self, set: &BTreeSet<usize>) -> Option<Vec<Fitted>> {
        let planner = self.planner;
        let share = |device: usize| {
            let entry = planner.entries.iter().find(|(entry, _)| planner.node(*entry) == planner.node(device));
            entry.map_or(0.0, |(_, share)| *share)
        };
        // A request saves a hop if it arrives at either end of the chain, so start at the busiest entry node. Then
        // follow the nearest neighbor. Ties favor idle nodes, which leaves the second busiest for the end.
        let mut rest: Vec<usize> = set.iter().copied().collect();
        rest.sort_by(|&a, &b| share(b).total_cmp(&share(a)));
        let mut ring = vec![*rest.first()?];
        rest.remove(0);
        rest.sort_by(|&a, &b| share(a).total_cmp(&share(b)).then(a.cmp(&b)));
        while !rest.is_empty() {
            let last = *ring.last()?;
            let hop_s = |index: usize| planner.hop_s(last, rest[index]);
            let nearest = (0..rest.len()).min_by(|&a, &b| hop_s(a).total_cmp(&hop_s(b)))?;
            ring.push(rest.remove(nearest));
        }
        let both_ways = |order: Vec<usize>| {
            let reversed: Vec<usize> = order.iter().rev().copied().collect();
            let chains = self.cut(&order).into_iter().chain(self.cut(&reversed));
            planner.least_moving(chains.map(|chain| (self.cost(&chain), chain)).collect())
        };
        let best = both_ways(ring.clone()).or_else(|| {
            // The ends also hold the embeddings and the head, so they may need the two largest devices.
            ring.sort_by_key(|&device| planner.input.devices[device].memory_bytes);
            ring.rotate_right(1);
            both_ways(ring.clone())
        });
        let best = best.or_else(|| {
            // An n-gram table belongs to an early layer, and may fit only the largest disk.
            ring.sort_by_key(|&device| Reverse(planner.input.devices[device].disk_bytes.unwrap_or(u64::MAX)));
            let has_table = planner.layers.table_bytes(&planner.all(), self.level.trunk) > 0;
            if has_table { self.cut(&ring) } else { None }
        })?;
        Some(self.prefetched_instead_of(&best, set).unwrap_or(best))
    }

    /// A chain that reuses the import's downloads, unless it is clearly slower than `best`. A disturbed benchmark is no
    /// reason to reorder the devices, which would discard all those downloads.
    fn prefetched_instead_of(&self, best: &[Fitted], set: &BTreeSet<usize>) -> Option<Vec<Fitted>> {
        let mut chains = self.as_prefetched(set)?;
        let cost_max = PREFETCHED_COST_MAX * self.cost(best);
        if let Some(index) = chains.iter().position(|chain| self.cost(chain) <= cost_max) {
            return Some(chains.swap_remove(index));
        }
        let input = self.planner.input;
        let is_disturbed = set.iter().any(|&device| input.disturbed.contains(&input.devices[device].slot));
        if is_disturbed { chains.pop() } else { None }
    }

    /// Chains that reuse the downloads made during the import: first with the same layer boundaries, then with only the
    /// same device order. Without this, measurement noise would decide the boundaries and the order.
    fn as_prefetched(&self, set: &BTreeSet<usize>) -> Option<Vec<Vec<Fitted>>> {
        let planner = self.planner;
        let start = |&device: &usize| Some((*planner.input.prefetched.get(&planner.node(device))?, device));
        let sorted: BTreeSet<_> = set.iter().map(start).collect::<Option<_>>()?;
        let (mut bounds, order): (Vec<usize>, Vec<usize>) = sorted.into_iter().unzip();
        *bounds.first_mut()? = 0;
        bounds.push(planner.layers.count());
        let stages = order.iter().zip(bounds.array_windows()).map(|(&device, &[start, end])| {
            let is_possible = start < end && end <= self.reach[device][start] && planner.layers.is_boundary(end);
            if is_possible { planner.fit(device, start..end, self.level) } else { None }
        });
        let same_boundaries: Option<Vec<Fitted>> = stages.collect();
        let same_order = self.cut(&order);
        Some(same_boundaries.into_iter().chain(same_order).collect())
    }

    /// A new cut over the deployed devices in their current order, which moves the fewest layers. Lost devices are
    /// skipped.
    pub fn repaired(&self) -> Option<Vec<Fitted>> {
        let input = self.planner.input;
        let start = |device: usize| Some(input.incumbents.first()?.get(&input.devices[device].slot)?.layers.start);
        let mut order: Vec<_> = self.usable().into_iter().filter_map(|device| Some((start(device)?, device))).collect();
        order.sort_unstable();
        self.cut(&order.into_iter().map(|(_, device)| device).collect::<Vec<_>>())
    }

    /// The best ranges for devices in this order, each with at least one layer.
    fn cut(&self, order: &[usize]) -> Option<Vec<Fitted>> {
        let planner = self.planner;
        let layers = self.planner.layers.count();
        // `rows[n][end]` is the best timing of the layers before `end` on the first `n` devices, and the start of its
        // last stage.
        let mut rows: Vec<Vec<Option<(Timing, usize)>>> = vec![vec![None; layers + 1]];
        rows[0][0] = Some((Timing::default(), 0));
        // The most layers that the devices after the current one can hold.
        let mut later: usize = order.iter().map(|&device| self.capacity[device]).sum();
        for (position, &device) in order.iter().enumerate() {
            later -= self.capacity[device];
            let mut row: Vec<Option<(Timing, usize)>> = vec![None; layers + 1];
            for (start, before) in rows[position][..layers].iter().enumerate() {
                let Some((before, _)) = *before else { continue };
                let before =
                    if position == 0 { before } else { planner.forwarded(before, order[position - 1], device) };
                // Take at least one layer, and leave no more than the later devices can hold.
                let end_min = (start + 1).max(layers.saturating_sub(later));
                let ends = end_min..=self.reach[device][start];
                let ends = ends.filter(|end| planner.layers.is_boundary(*end));
                for stage in ends.filter_map(|end| planner.fit(device, start..end, self.level)) {
                    let timing = before.with(planner.work(&stage, &[]));
                    let best = &mut row[stage.layers.end];
                    if best.is_none_or(|(best, _)| (self.objective)(&timing) < (self.objective)(&best)) {
                        *best = Some((timing, start));
                    }
                }
            }
            rows.push(row);
        }
        // Trace the best cut back from the last layer.
        let mut chain = Vec::new();
        let mut end = layers;
        for (&device, row) in order.iter().zip(&rows[1..]).rev() {
            let (_, start) = row[end]?;
            chain.push(planner.fit(device, start..end, self.level)?);
            end = start;
        }
        chain.reverse();
        (!chain.is_empty()).then_some(chain)
    }

    fn cost(&self, chain: &[Fitted]) -> f64 {
        (self.objective)(&self.planner.chain_timing(chain))
    }

    fn fastest(&self, chains: impl Iterator<Item = Vec<Fitted>>) -> Option<Vec<Fitted>> {
        let timed = chains.map(|chain| (self.cost(&chain), chain));
        timed.min_by(|(a, _), (b, _)| a.total_cmp(b)).map(|(_, chain)| chain)
    }
}
