//! Assigns the devices outside a chain to replicas of its stages, or to the experts that do not fit those stages.
//!
//! A replica holds exactly the precisions of the stages that it copies, so failing over to it does not change the
//! output.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use coel_store::{ExpertId, Precision, Split, Stages};

use super::capacity::{Fitted, Level, Overflow, Planner, nearest};
use super::further::FurtherRoutes;
use super::levels::FILL_MAX;
use super::timing::{LAN_S, Timing};

/// A replica is not worth its download if requests through it would take this many times as long.
const SLOWER_MAX: f64 = 3.0;
/// A replica is too distant if its links add more than this fraction of a token's time, and more than any LAN would.
const FARTHER_MAX: f64 = 0.5;

/// A deployed replica stays until it exceeds those limits by this factor.
pub(super) const DEPLOYED_SLACK: f64 = 2.0;

/// Whether a layer has too few copies among some stages.
type LacksCopies<'a> = &'a dyn Fn(&[Fitted], usize) -> bool;

/// The experts that nodes without a stage hold.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Spill {
    /// The device that hosts each expert.
    pub hosts: BTreeMap<ExpertId, usize>,
    /// For each stage of the chain, the fraction of its experts on each of those devices.
    pub shares: Vec<Vec<(usize, f64)>>,
    /// Some stage pages its remaining experts.
    pub pages: bool,
}

impl Planner<'_> {
    /// Replicas for `chain`: its [further routes](super::further), and then others up to the mesh's replication
    /// setting. Existing replicas in `kept` are preferred.
    pub fn replicas(&self, chain: &[Fitted], kept: &Stages) -> (Vec<Fitted>, FurtherRoutes) {
        let input = self.input;
        let (mut all, further) = self.with_further_routes(chain, kept);
        // A site that gets a route takes no deployed replica from a site that still has users.
        let other_sites = if input.is_replication_fixed { 0 } else { further.preferred.saturating_sub(1) };
        for copies in 2..=(input.replicas + other_sites).min(input.devices.len()) {
            // A route with a shorter context cannot take over every request.
            let short =
                Vec::from_iter(all.iter().filter(|it| further.short_contexts.contains_key(&it.device)).cloned());
            let lacks_copies = |all: &[Fitted], layer| copies_of(all, layer) < copies + copies_of(&short, layer);
            self.keep_replicas(chain, kept, &lacks_copies, &mut all);
            if copies <= input.replicas {
                self.add_replicas(chain, &lacks_copies, &mut all);
            }
        }
        (self.without_loose_pieces(chain, all.split_off(chain.len())), further)
    }

    /// Adds to `all` the replicas in `kept` that are still useful, and whose layers lack copies.
    fn keep_replicas(&self, chain: &[Fitted], kept: &Stages, lacks_copies: LacksCopies<'_>, all: &mut Vec<Fitted>) {
        for (device, budget) in self.input.devices.iter().enumerate() {
            let Some(stage) = kept.get(&budget.slot) else { continue };
            let layers = usize::from(stage.layers.start)..usize::from(stage.layers.end);
            if layers.end <= self.layers.count() && layers.clone().all(|layer| lacks_copies(all, layer)) {
                let starts_at_stage = chain.iter().any(|stage| stage.layers.start == layers.start);
                let ends_at_stage = chain.iter().any(|stage| stage.layers.end == layers.end);
                // A piece of a multi-device replica was already evaluated together with the other pieces.
                // Evaluating it alone would charge it for a detour that no route takes.
                let is_piece = !(starts_at_stage && ends_at_stage);
                if let Some(replica) = self.copy(device, layers, chain, all)
                    && (is_piece || self.is_useful(chain, std::slice::from_ref(&replica), DEPLOYED_SLACK))
                {
                    all.push(replica);
                }
            }
        }
    }

    /// Adds to `all` new replicas of the stages whose layers lack copies. A replica covers as many
    /// consecutive stages as one device can hold, or else one stage on several devices.
    fn add_replicas(&self, chain: &[Fitted], lacks_copies: LacksCopies<'_>, all: &mut Vec<Fitted>) {
        for (index, stage) in chain.iter().enumerate() {
            let is_lacking = |stage: &&Fitted| stage.layers.clone().all(|layer| lacks_copies(all, layer));
            // This stage and those after it, up to the first that has enough copies.
            let lacking: Vec<&Fitted> = chain[index..].iter().take_while(is_lacking).collect();
            if lacking.is_empty() {
                continue;
            }
            // The replica starts with this stage, and may end with any of those. Try the longest range first.
            let mut ranges = lacking.iter().rev().map(|last| stage.layers.start..last.layers.end);
            if let Some(replica) = ranges.find_map(|layers| self.on_one_device(layers, chain, all)) {
                all.push(replica);
            } else if let Some(pieces) = self.in_pieces(stage, chain, all) {
                all.extend(pieces);
            }
        }
    }

    /// Drops the partial replicas that have lost a neighbouring piece.
    fn without_loose_pieces(&self, chain: &[Fitted], mut replicas: Vec<Fitted>) -> Vec<Fitted> {
        loop {
            let stages = || chain.iter().chain(&replicas);
            let is_linked = |Fitted { layers, .. }: &Fitted| {
                (layers.start == 0 || stages().any(|other| other.layers.end == layers.start))
                    && (layers.end == self.layers.count() || stages().any(|other| other.layers.start == layers.end))
            };
            let Some(loose) = replicas.iter().position(|replica| !is_linked(replica)) else { return replicas };
            replicas.remove(loose);
        }
    }

    /// The fraction of the wanted replicas that the layers lack.
    pub fn unreplicated(&self, stages: &[Fitted]) -> f64 {
        let spare = self.input.replicas.saturating_sub(1);
        let missing = self.all().map(|layer| self.input.replicas.saturating_sub(copies_of(stages, layer)));
        missing.sum::<usize>() as f64 / (spare * self.layers.count()).max(1) as f64
    }

    /// Whether replicas are wanted, and every layer has one.
    pub fn has_failover(&self, stages: &[Fitted]) -> bool {
        self.input.replicas > 1 && self.all().all(|layer| copies_of(stages, layer) > 1)
    }

    fn on_one_device(&self, layers: Range<usize>, chain: &[Fitted], taken: &[Fitted]) -> Option<Fitted> {
        let fitting = self.devices().filter_map(|device| self.copy(device, layers.clone(), chain, taken));
        let useful = fitting.filter(|replica| self.is_useful(chain, std::slice::from_ref(replica), 1.0));
        let request_s = |replica: &Fitted| self.chain_timing(&via(chain, std::slice::from_ref(replica))).request_s();
        self.least_moving(useful.map(|replica| (request_s(&replica), vec![replica])).collect())?.pop()
    }

    /// A replica of `stage` on several smaller devices.
    fn in_pieces(&self, stage: &Fitted, chain: &[Fitted], taken: &[Fitted]) -> Option<Vec<Fitted>> {
        let mut all = taken.to_vec();
        let mut start = stage.layers.start;
        while start < stage.layers.end {
            let longest = |device| {
                let ends = (start + 1..=stage.layers.end).filter(|end| self.layers.is_boundary(*end));
                ends.map_while(|end| self.copy(device, start..end, chain, &all)).last()
            };
            let piece = self.devices().rev().filter_map(longest).max_by_key(|piece| piece.layers.end)?;
            start = piece.layers.end;
            all.push(piece);
        }
        let pieces = all.split_off(taken.len());
        self.is_useful(chain, &pieces, 1.0).then_some(pieces)
    }

    /// A replica of `layers` on a free device, at exactly the precisions of `chain`; `None` if that is not possible.
    pub fn copy(&self, device: usize, layers: Range<usize>, chain: &[Fitted], taken: &[Fitted]) -> Option<Fitted> {
        let collides = |other: &Fitted| {
            other.device == device || (self.node(other.device) == self.node(device) && overlap(&other.layers, &layers))
        };
        let undoes_split = self.input.split == Split::Layers && chain.len() > 1 && layers == self.all();
        if taken.iter().any(collides) || undoes_split {
            return None;
        }
        let originals = || chain.iter().filter(|stage| overlap(&stage.layers, &layers));
        let trunk = originals().next()?.trunk;
        let room = self.room(device, &layers, trunk)?;
        if self.trunk(device, &layers, trunk) != trunk {
            return None;
        }
        let mut bytes = 0;
        let mut reserve = 0;
        let mut fill = FILL_MAX;
        for original in originals() {
            if original.trunk != trunk {
                return None;
            }
            let shared = original.layers.start.max(layers.start)..original.layers.end.min(layers.end);
            let planned_mix = self.mix(original.device, &shared, original.fill);
            let best_mix = self.mix(original.device, &shared, FILL_MAX);
            let is_mixed = planned_mix.bytes != best_mix.bytes;
            // A stage with mixed precision can only be copied whole.
            if is_mixed && shared != original.layers {
                return None;
            }
            // With mixed precision, the original may hold experts at any precision that it accepts, so the replica must
            // accept the whole range.
            let lowest_mix = if is_mixed { self.mix(original.device, &shared, 0.0) } else { best_mix };
            let mut used = best_mix.precisions().chain(lowest_mix.precisions());
            let is_accepted = used.all(|precision| self.accepts[device].is_some_and(|accepts| accepts.has(precision)));
            if !is_accepted {
                return None;
            }
            let own_reserve = if is_mixed { self.exchange_bytes } else { self.reserve_bytes(&best_mix) };
            bytes += planned_mix.total_bytes() as u64;
            reserve = reserve.max(own_reserve);
            fill = fill.min(original.fill);
        }
        (bytes + reserve <= room.memory_bytes).then_some(Fitted { device, layers, trunk, fill, excess: 0.0 })
    }

    /// Whether a route through `replicas` is within `slack` times the limits `SLOWER_MAX` and `FARTHER_MAX`, relative
    /// to the chain. The chain must meet the same limits relative to that route. Otherwise a slow or distant node could
    /// get a stage, with a fast node as its replica.
    fn is_useful(&self, chain: &[Fitted], replicas: &[Fitted], slack: f64) -> bool {
        let has_users = |stage: &Fitted| self.input.has_users(self.node(stage.device));
        let usual = self.chain_timing(chain);
        let detour = self.chain_timing(&via(chain, replicas));
        keeps_up(detour, usual, slack, replicas.iter().all(has_users))
            && keeps_up(usual, detour, slack, chain.iter().any(has_users))
    }

    /// Moves the experts that do not fit `chain` to helpers, which are nodes without a stage, the fastest first. Takes
    /// whole layers from the end of each stage, because a layer pays for a call if any of its experts is remote. `None`
    /// if some experts fit nowhere. If `is_deployed`, only the current helpers are used.
    pub fn spill(&self, chain: &[Fitted], level: Level, is_deployed: bool) -> Option<Spill> {
        let staged: BTreeSet<_> = chain.iter().map(|stage| self.node(stage.device)).collect();
        let may_help = |device: usize| {
            let node = self.node(device);
            !staged.contains(&node)
                && self.input.unstored.is_empty()
                && self.admits(device, level)
                && (!is_deployed || self.input.helpers.contains(&node))
        };
        let eligible = self.entries.iter().map(|(device, _)| *device).filter(|&device| may_help(device));
        let free = |device| {
            self.helper_bytes(device).saturating_sub(self.reserve_bytes(&self.mix(device, &self.all(), level.fill)))
        };
        // Each helper's device and its free bytes.
        let mut helpers: Vec<(usize, u64)> = eligible.map(|device| (device, free(device))).collect();
        let target = Precision::ALL[level.fill as usize];
        let mut spill = Spill::default();
        for stage @ Fitted { device, layers, trunk, excess, .. } in chain {
            let token_s = |helper: usize| self.work(stage, &[(helper, *excess)]).token_s;
            helpers.sort_by(|(a, _), (b, _)| token_s(*a).total_cmp(&token_s(*b)).then(a.cmp(b)));
            // A stage that pages has no use for a peer that is slower than its disk.
            let paged_s = if level.overflow == Overflow::Disk { self.work(stage, &[]).token_s } else { f64::MAX };
            let useful_count = helpers.partition_point(|(helper, _)| token_s(*helper) < paged_s);
            let mix = self.mix(*device, layers, level.fill);
            let room = self.room(*device, layers, *trunk)?;
            let usable = room.memory_bytes.saturating_sub(self.reserve_bytes(&mix));
            let mut on_stage_bytes = mix.total_bytes() as u64;
            let mut shares = BTreeMap::<usize, f64>::new();
            for (&expert, sizes) in self.experts_in(layers).rev() {
                if on_stage_bytes <= usable {
                    break;
                }
                // The expert's size on a device; `None` if the device accepts none of its precisions.
                let bytes_on = |device: usize| -> Option<u64> {
                    let precision = nearest(*sizes, self.accepts[device], target)?;
                    Some(sizes.nearest(precision))
                };
                let can_hold =
                    |&(helper, free_bytes): &(usize, u64)| bytes_on(helper).is_some_and(|bytes| bytes <= free_bytes);
                let Some(fastest) = helpers[..useful_count].iter().position(can_hold) else { break };
                let (helper, free_bytes) = &mut helpers[fastest];
                let moved_bytes = bytes_on(*device)?;
                on_stage_bytes -= moved_bytes;
                *free_bytes -= bytes_on(*helper)?;
                *shares.entry(*helper).or_default() += moved_bytes as f64 / mix.total_bytes();
                spill.hosts.insert(expert, *helper);
            }
            let must_page = on_stage_bytes > usable;
            spill.pages |= must_page;
            if must_page && level.overflow != Overflow::Disk {
                return None;
            }
            spill.shares.push(shares.into_iter().collect());
        }
        Some(spill)
    }
}

/// Whether `route` is within `slack` times `SLOWER_MAX` of `other`, and, unless it `may_be_far`, within `slack` times
/// `FARTHER_MAX`.
pub(super) fn keeps_up(route: Timing, other: Timing, slack: f64, may_be_far: bool) -> bool {
    let is_near = route.latency_s() - other.latency_s() <= slack * LAN_S.max(FARTHER_MAX * other.token_s());
    route.compute_s() <= slack * SLOWER_MAX * other.compute_s() && (is_near || may_be_far)
}

fn overlap(a: &Range<usize>, b: &Range<usize>) -> bool {
    a.start < b.end && b.start < a.end
}

/// The number of `stages` that run `layer`.
fn copies_of(stages: &[Fitted], layer: usize) -> usize {
    stages.iter().filter(|stage| stage.layers.contains(&layer)).count()
}

/// `chain` with consecutive `replicas` in place of the layers that they run.
fn via(chain: &[Fitted], replicas: &[Fitted]) -> Vec<Fitted> {
    let start = replicas[0].layers.start;
    let end = replicas[replicas.len() - 1].layers.end;
    let part = |stage: &Fitted, layers: Range<usize>| (!layers.is_empty()).then(|| Fitted { layers, ..stage.clone() });
    let before = chain.iter().filter_map(|stage| part(stage, stage.layers.start..stage.layers.end.min(start)));
    let after = chain.iter().filter_map(|stage| part(stage, stage.layers.start.max(end)..stage.layers.end));
    before.chain(replicas.iter().cloned()).chain(after).collect()
}
