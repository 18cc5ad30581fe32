//! Evaluates the split by experts for a mesh that must page.
//!
//! Stages take turns in decode, so only their caches add up. If each layer's experts are spread over the nodes, all
//! disks read a token's misses at once. In return, every layer pays a round trip, and sends a prompt's rows over
//! the link.

use std::collections::BTreeSet;

use coel_common::PAGED_CHUNK_ROWS_MAX;
use coel_store::{NodeId, Precision, Stages};

use super::capacity::{Fitted, Planner};
use super::contenders::{Contender, Design, Merit};
use super::timing::{LAN_S, Timing, Work};
use crate::budget::disk_rate::paged_row_s;

/// The largest of `n` normal values exceeds their mean by about `SPREAD * ln(n)` standard deviations, for small `n`.
const SPREAD: f64 = 0.8;

/// A node that runs all layers and holds some of each layer's experts.
struct Home {
    stage: Fitted,
    /// The fraction of all experts that it holds, and the fraction of all experts that it pages.
    held: f64,
    paged: f64,
}

/// A home before it is given its share of the experts that do not fit in memory.
struct Pager {
    home: Home,
    /// Its weight in dividing those experts. 0 if it cannot page.
    weight: f64,
    /// The fraction of all experts that its disk can hold.
    held_max: f64,
}

impl Planner<'_> {
    /// The splits among all nodes, among those of the largest LAN, and among those that hold experts now.
    pub fn pooled(&self) -> Vec<Contender> {
        let mut planner = self.clone();
        self.devices().for_each(|device| planner.promise(device, self.paging_context(device)));
        planner.pooled_splits()
    }

    fn pooled_splits(&self) -> Vec<Contender> {
        let input = self.input;
        let all: BTreeSet<NodeId> = self.homes(Precision::Exact).map(|(device, _)| self.node(device)).collect();
        let lan_of = |&node: &NodeId| -> BTreeSet<NodeId> {
            let is_near = |&other: &NodeId| other == node || input.links.round_trip_s(node, other) <= LAN_S;
            all.iter().copied().filter(is_near).collect()
        };
        let lan = all.iter().map(lan_of).max_by_key(BTreeSet::len).unwrap_or_default();
        // Without stages, every node that holds experts is a helper.
        let is_pooled = input.incumbents.first().is_some_and(Stages::is_empty) && input.complete.is_empty();
        let deployed = if is_pooled { &input.helpers & &all } else { BTreeSet::new() };
        let groups = BTreeSet::from([&all, &lan, &deployed]);
        let each = groups.into_iter().filter_map(|nodes| {
            let split = self.pooled_among(nodes, *nodes == deployed)?;
            Some(if *nodes == all { Contender { design: Design::Pooled(BTreeSet::new()), ..split } } else { split })
        });
        each.collect()
    }

    fn pooled_among(&self, nodes: &BTreeSet<NodeId>, is_deployed: bool) -> Option<Contender> {
        let input = self.input;
        let homes = self.paging_homes(nodes)?;
        let context = homes.iter().map(|home| self.context(home.stage.device)).max()?;
        let mut merit = Merit { pages: true, context, ..Merit::default() };
        for Home { stage, held, .. } in &homes {
            let exact = self.mix(stage.device, &stage.layers, stage.fill).count[Precision::Exact as usize];
            merit.loss += held * self.loss(stage);
            merit.exact += held * exact / input.experts.len() as f64;
        }
        for &(entry, share) in &self.entries {
            let hop_s = |home: &Home| self.hop_s(entry, home.stage.device);
            let home = homes.iter().min_by(|a, b| hop_s(a).total_cmp(&hop_s(b)))?;
            let timing = Timing::default().with(self.pooled_work(home, &homes)).delayed(2.0 * hop_s(home));
            merit.add_route(self.node(entry), self.node(home.stage.device), share, timing);
        }
        Some(Contender {
            design: Design::Pooled(nodes.clone()),
            offered_tokens: context,
            cost_s: merit.request_s,
            fetching: 1.0,
            is_deployed,
            is_incumbent: is_deployed || input.incumbents.iter().skip(1).any(Stages::is_empty),
            merit,
        })
    }

    /// The shares that the expert planner gives `nodes`. `None` unless at least two page, each within its disk.
    fn paging_homes(&self, nodes: &BTreeSet<NodeId>) -> Option<Vec<Home>> {
        let mut all = Vec::new();
        for (device, room) in self.homes(Precision::Exact).filter(|(device, _)| nodes.contains(&self.node(*device))) {
            let trunk = self.input.devices[device].whole_trunk?;
            if !self.can_hold(device, &self.all()) {
                return None;
            }
            let bytes = self.mix(device, &self.all(), 0.0).total_bytes().max(1.0);
            let weight = self.input.loss.disks().weight(self.node(device), room.memory_bytes) as f64;
            let stage = Fitted { device, layers: self.all(), trunk, fill: 0.0, excess: 0.0 };
            let home = Home { stage, held: room.memory_bytes as f64 / bytes, paged: 0.0 };
            let weight = if self.can_page(device, room) { weight } else { 0.0 };
            all.push(Pager { home, weight, held_max: room.disk_bytes as f64 / bytes });
        }
        let excess = 1.0 - all.iter().map(|pager| pager.home.held).sum::<f64>();
        if excess <= 0.0 || all.iter().filter(|pager| pager.weight > 0.0).count() < 2 {
            return None;
        }
        let weights: f64 = all.iter().map(|pager| pager.weight).sum();
        let each = all.into_iter().map(|Pager { mut home, weight, held_max }| {
            home.paged = excess * weight / weights;
            home.held += home.paged;
            (home.held <= held_max).then_some(home)
        });
        each.collect()
    }

    /// The cost of all layers at `home`. In each layer, it waits for the slowest of `hosts`.
    fn pooled_work(&self, home: &Home, hosts: &[Home]) -> Work {
        let sizes = self.input.sizes;
        let top_k = sizes.experts_per_token().max(1) as f64;
        let calls = sizes.pairs_per_token() as f64 / top_k;
        let mut slowest = Work::default();
        let mut serial_s = 0.0;
        let mut deviation_s = 0.0;
        for Home { stage, held, paged } in hosts {
            let compute = self.expert_work(stage.device, stage, *held);
            let read_s = self.read_s(stage.device, self.mix(stage.device, &stage.layers, stage.fill).total_bytes());
            let latency_s = calls * 2.0 * self.hop_s(home.stage.device, stage.device);
            let transfer_s =
                calls * self.transfer_s(home.stage.device, stage.device, sizes.row_bytes(Precision::Exact));
            let token_s = held * compute.token_s + paged * self.active_share() * read_s + latency_s + transfer_s;
            let row_s = (held * compute.row_s).max(paged_row_s(paged * read_s, PAGED_CHUNK_ROWS_MAX)) + transfer_s;
            slowest = Work { token_s: slowest.token_s.max(token_s), row_s: slowest.row_s.max(row_s) };
            serial_s += token_s;
            // A host's misses in one layer are roughly Poisson distributed, with a mean of `paged * top_k`.
            deviation_s += self.active_share() * read_s * (paged / top_k).sqrt() / hosts.len() as f64;
        }
        let experts_s = (slowest.token_s + SPREAD * (hosts.len() as f64).ln() * deviation_s).min(serial_s);
        // Start from the home running everything itself, and replace the cost of its experts with the pooled cost.
        let whole = self.work(&home.stage, &[]);
        let own = self.expert_work(home.stage.device, &home.stage, 1.0);
        Work { token_s: whole.token_s - own.token_s + experts_s, row_s: whole.row_s - own.row_s + slowest.row_s }
    }
}
