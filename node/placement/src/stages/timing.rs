//! Predicts the time of a typical request on a route.
//!
//! A decoded token visits the stages in sequence and pays for every link of the round trip. The chunks of a prompt are
//! pipelined, so after the first one the slowest stage or link sets the pace.

use coel_common::CHUNK_ROWS;
use coel_store::{NodeId, Precision};

use super::StageInput;
use super::capacity::{Fitted, Planner};
use super::choice::GAIN_MIN;
use crate::budget::disk_rate::{paged_chunk_rows, paged_row_s};
use crate::cost::device::{OUTPUT_TOKENS, PIPELINED_ROWS, PROMPT_TOKENS, gpu_share, prefilled_share};
use crate::usage::written::weights;

/// The latency of a message to another device of the same node.
const LOCAL_HOP_S: f64 = 10e-6;
/// The fraction of decode steps that are assumed to wait for another request's step at the busiest stage. This favors
/// evenly loaded stages, which have higher throughput.
const CONTENTION: f64 = 0.25;

/// The largest round-trip time that is assumed to occur within one LAN.
pub(super) const LAN_S: f64 = 5e-3;
/// The smallest round-trip time between two sites.
pub const SITE_S: f64 = 2.0 * LAN_S;

/// The fraction of requests that arrive at each of `nodes`. A node without traffic counts less the farther it is from
/// the rest. Otherwise the hypothetical requests of an idle, distant server would outweigh all others.
pub(super) fn entry_shares(input: &StageInput<'_>, nodes: &[NodeId]) -> Vec<f64> {
    let median_s = |&node: &NodeId| {
        let others = nodes.iter().filter(|other| **other != node);
        let mut round_trips_s: Vec<f64> = others.map(|&other| input.links.round_trip_s(node, other)).collect();
        round_trips_s.sort_by(f64::total_cmp);
        round_trips_s.get(round_trips_s.len().saturating_sub(1) / 2).map_or(LAN_S, |seconds| seconds.max(LAN_S))
    };
    let distances_s: Vec<f64> = nodes.iter().map(median_s).collect();
    let nearest_s = distances_s.iter().copied().fold(f64::MAX, f64::min);
    let mut shares = weights(nodes, &input.written);
    for ((share, node), distance_s) in shares.iter_mut().zip(nodes).zip(distances_s) {
        if !input.has_users(*node) {
            *share *= (nearest_s / distance_s).powi(2);
        }
    }
    let total: f64 = shares.iter().sum();
    shares.into_iter().map(|share| share / total).collect()
}

/// The time cost of a stage or a link.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Work {
    /// Seconds per generated token.
    pub token_s: f64,
    /// Seconds per row of a prompt.
    pub row_s: f64,
}

/// The stages and links of a route, summed up.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Timing {
    sum: Work,
    /// The cost of the slowest stage or link, taken separately for tokens and for rows.
    max: Work,
    latency_s: f64,
}

impl Timing {
    pub(super) fn with(self, work: Work) -> Self {
        Self {
            sum: Work { token_s: self.sum.token_s + work.token_s, row_s: self.sum.row_s + work.row_s },
            max: Work { token_s: self.max.token_s.max(work.token_s), row_s: self.max.row_s.max(work.row_s) },
            ..self
        }
    }

    pub(super) fn delayed(self, seconds: f64) -> Self {
        Self { latency_s: self.latency_s + seconds, ..self }
    }

    /// Seconds per generated token.
    pub fn token_s(&self) -> f64 {
        self.sum.token_s + self.latency_s
    }

    /// The part of [`Self::token_s`] that is network latency.
    pub(super) fn latency_s(&self) -> f64 {
        self.latency_s
    }

    /// Whether this route avoids a link to another site that `other` has, and so decodes clearly faster.
    pub(super) fn is_local_beside(&self, other: Self) -> bool {
        other.latency_s - self.latency_s >= SITE_S.max(self.latency_s) && GAIN_MIN * self.token_s() <= other.token_s()
    }

    /// Seconds for the typical request, excluding network latency.
    pub(super) fn compute_s(&self) -> f64 {
        Self { latency_s: 0.0, ..*self }.request_s()
    }

    /// Seconds for the typical prompt.
    pub fn prefill_s(&self) -> f64 {
        self.prompt_s(PROMPT_TOKENS, PIPELINED_ROWS)
    }

    /// Seconds for a prompt of `tokens` in chunks of `chunk_rows`, which is at most `tokens`.
    pub(super) fn prompt_s(&self, tokens: usize, chunk_rows: usize) -> f64 {
        chunk_rows as f64 * self.sum.row_s + (tokens - chunk_rows) as f64 * self.max.row_s + self.latency_s
    }

    /// Seconds for the typical request.
    pub(super) fn request_s(&self) -> f64 {
        self.prefill_s() + OUTPUT_TOKENS as f64 * self.token_s()
    }

    /// [`Self::request_s`] while other requests are running.
    pub(super) fn contended_s(&self) -> f64 {
        self.request_s() + CONTENTION * OUTPUT_TOKENS as f64 * self.max.token_s
    }
}

/// The fastest path from the entry device to the end of one stage.
#[derive(Clone, Copy)]
struct BestPath {
    timing: Timing,
    /// The index of the stage before it. `None` for a first stage.
    previous: Option<usize>,
}

impl Planner<'_> {
    /// Seconds that a small message takes from one device to another.
    pub fn hop_s(&self, from: usize, to: usize) -> f64 {
        let from_node = self.node(from);
        let to_node = self.node(to);
        if from == to {
            0.0
        } else if from_node == to_node {
            LOCAL_HOP_S
        } else {
            self.input.links.round_trip_s(from_node, to_node) / 2.0
        }
    }

    /// Whether two devices are at different sites.
    pub fn are_apart(&self, one: usize, other: usize) -> bool {
        2.0 * self.hop_s(one, other) >= SITE_S
    }

    /// Seconds to transmit `bytes` between two devices.
    pub fn transfer_s(&self, from: usize, to: usize, bytes: u64) -> f64 {
        let from = self.node(from);
        let to = self.node(to);
        if from == to { 0.0 } else { bytes as f64 / self.input.links.link_bytes_s(from, to) }
    }

    /// Seconds for a device to read `bytes` of experts from its node's disk.
    pub fn read_s(&self, device: usize, bytes: f64) -> f64 {
        bytes / self.input.loss.disks().bytes_s(self.node(device))
    }

    /// Adds the link between two stages to `timing`. The link carries f32 rows.
    pub fn forwarded(&self, timing: Timing, from: usize, to: usize) -> Timing {
        let row_s = self.transfer_s(from, to, 4 * self.input.sizes.spec().residual_width() as u64);
        timing.with(Work { token_s: row_s, row_s }).delayed(self.hop_s(from, to))
    }

    /// The cost of all routed experts of `stage`, at the speed of a device that holds the fraction `held` of them. The
    /// device runs that stage or none.
    pub fn expert_work(&self, device: usize, stage: &Fitted, held: f64) -> Work {
        let layers = &stage.layers;
        let mix = self.mix(device, layers, stage.fill);
        let fixed_bytes = if device == stage.device {
            self.fixed_bytes(device, layers, stage.trunk)
        } else {
            self.layers.buffer_bytes
        };
        let gpu_room_bytes = self.input.devices[device].fixed_bytes_max.saturating_sub(fixed_bytes);
        let on_gpu = gpu_share(gpu_room_bytes, held * mix.total_bytes());
        let chunk_rows = if layers.len() == self.layers.count() { PROMPT_TOKENS } else { PIPELINED_ROWS };
        let speed = self.input.speeds[device].of_experts(self.input.sizes, on_gpu, chunk_rows);
        let weigh = |amounts: [f64; 3], seconds: [f64; 3]| amounts.iter().zip(seconds).map(|(a, s)| a * s).sum::<f64>();
        let weights = prefilled_share(layers, self.layers.count()) * self.input.sizes.block_weights() as f64;
        Work {
            token_s: self.active_share() * weigh(mix.bytes, speed.byte_s),
            row_s: self.active_share() * weights * weigh(mix.count, speed.mac_s),
        }
    }

    /// The cost of a stage. Each of `peers` holds its given fraction of the experts, and the remaining excess is on
    /// disk.
    pub fn work(&self, stage: &Fitted, peers: &[(usize, f64)]) -> Work {
        let Fitted { device, layers, trunk, fill, excess } = stage;
        let sizes = self.input.sizes;
        let speed = &self.input.speeds[*device];
        let weights = self.layers.layer_bytes(layers, Precision::Exact) as f64 / sizes.weight_bytes();
        let remote: f64 = peers.iter().map(|(_, share)| share).sum();
        let experts = self.expert_work(*device, stage, 1.0 - remote);
        let mut work = Work {
            token_s: self.layers.decode_bytes(layers, *trunk) as f64 * speed.byte_s[*trunk as usize]
                + speed.attention_s(self.decode_attention.of(layers))
                + (1.0 - remote) * experts.token_s,
            row_s: weights * speed.mac_s[*trunk as usize]
                + speed.attention_s(self.prefill_attention.of(layers))
                + (1.0 - remote) * experts.row_s,
        };
        if *excess > 0.0 {
            let mix = self.mix(*device, layers, *fill);
            let paged_s = self.read_s(*device, (excess - remote).max(0.0) * mix.total_bytes());
            work.token_s += self.active_share() * paged_s;
            work.row_s = work.row_s.max(paged_row_s(paged_s, paged_chunk_rows(sizes, layers.len())));
            let row_bytes = sizes.row_bytes(mix.precisions().last().unwrap_or(Precision::Exact));
            // Peers hold whole layers, so their fraction of the experts is the fraction of layers that pay for a call.
            let layers_with_experts =
                sizes.spec().layers()[layers.clone()].iter().filter(|layer| layer.experts().is_some()).count();
            for &(peer, share) in peers {
                let on_peer = self.expert_work(peer, stage, share);
                let calls = share * layers_with_experts as f64;
                let round_trip_s = 2.0 * self.hop_s(*device, peer);
                let row_s = self.transfer_s(*device, peer, row_bytes);
                work.token_s += share * on_peer.token_s + calls * (round_trip_s + row_s);
                work.row_s += share * on_peer.row_s + calls * (round_trip_s / CHUNK_ROWS as f64 + row_s);
            }
        }
        work
    }

    /// The route through `stages` that decodes fastest for requests that arrive at the device `entry`, as stage indices
    /// and timing. `works` has an element for each stage.
    pub fn route(&self, stages: &[Fitted], works: &[Work], entry: usize) -> Option<(Vec<usize>, Timing)> {
        let mut order: Vec<usize> = (0..stages.len()).collect();
        order.sort_by_key(|&index| stages[index].layers.start);
        let mut best: Vec<Option<BestPath>> = vec![None; stages.len()];
        for &index in &order {
            let Fitted { device, layers, .. } = &stages[index];
            let from_entry = (layers.start == 0).then(|| {
                let timing = Timing::default().delayed(self.hop_s(entry, *device));
                BestPath { timing: timing.with(works[index]), previous: None }
            });
            let predecessors = (0..stages.len()).filter(|&other| stages[other].layers.end == layers.start);
            let from_stages = predecessors.filter_map(|previous| {
                let timing = self.forwarded(best[previous]?.timing, stages[previous].device, *device);
                Some(BestPath { timing: timing.with(works[index]), previous: Some(previous) })
            });
            let paths = from_entry.into_iter().chain(from_stages);
            best[index] = paths.min_by(|a, b| a.timing.token_s().total_cmp(&b.timing.token_s()));
        }
        let last_stages = order.into_iter().filter(|&index| stages[index].layers.end == self.layers.count());
        let round_trips = last_stages.filter_map(|last| {
            let timing = best[last]?.timing.delayed(self.hop_s(stages[last].device, entry));
            Some((last, timing))
        });
        let (last, timing) = round_trips.min_by(|(_, a), (_, b)| a.token_s().total_cmp(&b.token_s()))?;
        let mut route: Vec<usize> = std::iter::successors(Some(last), |&index| best[index]?.previous).collect();
        route.reverse();
        Some((route, timing))
    }

    /// `timing` of a chain from device `first` to device `last`, plus the mean latency from the entry nodes and back.
    pub fn entered(&self, timing: Timing, first: usize, last: usize) -> Timing {
        let each =
            self.entries.iter().map(|&(entry, share)| share * (self.hop_s(entry, first) + self.hop_s(last, entry)));
        timing.delayed(each.sum())
    }

    /// The timing of one chain, without the links from and to an entry node.
    pub fn inner_timing(&self, chain: &[Fitted]) -> Timing {
        let mut timing = Timing::default();
        for stage in chain {
            timing = timing.with(self.work(stage, &[]));
        }
        for [from, to] in chain.array_windows() {
            timing = self.forwarded(timing, from.device, to.device);
        }
        timing
    }

    /// The timing of one chain, averaged over the entry nodes.
    pub fn chain_timing(&self, chain: &[Fitted]) -> Timing {
        let timing = self.inner_timing(chain);
        match (chain.first(), chain.last()) {
            (Some(first), Some(last)) => self.entered(timing, first.device, last.device),
            _ => timing,
        }
    }
}
