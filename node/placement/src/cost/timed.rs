//! Corrects the devices' benchmarks with the timings of real batches.
//!
//! A disturbance can only slow a batch down, so a stage advertises its fastest recent request. The planner scales the
//! device's benchmark until it predicts those timings.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use coel_common::CHUNK_ROWS;
use coel_common::times::{BatchTimes, EngineTimes};
use coel_store::Precision;

use super::device::{DeviceSpeed, PIPELINED_ROWS, attention_macs, gpu_share, prefilled_share};
use crate::budget::layers::LayerSizes;
use crate::budget::{ModelSizes, StageTimes};

const DECODE: usize = 0;
const PREFILL: usize = 1;
/// The batches that a request needs to count, by phase.
const BATCHES_MIN: [u64; 2] = [4, 1];
/// The least and the greatest number of latest requests among which the fastest is chosen.
const REQUESTS_MIN: usize = 3;
const REQUESTS_MAX: usize = 12;
/// A smaller change is not advertised.
const CHANGE_MIN: f64 = 1.05;
/// Timings of equal machines differ by less than this factor, and their benchmarks by less than the next.
const TIMES_NOISE: f64 = 1.2;
const BENCHMARK_NOISE: f64 = 1.25;
/// A batch's fixed costs and cache effects amount to at most this many layers. They distort a short stage's timings.
const OVERHEAD_LAYERS: f64 = 0.5;
/// Bounds a correction, because a peer reports the timings.
const CORRECTION_MAX: f64 = 20.0;
/// If a token uses fewer weights, timings mostly show overhead and scheduling noise.
const TOKEN_WEIGHTS_MIN: f64 = 2e7;
/// Reading and unpacking a matrix takes about as long as multiplying this many rows with it. Measured on Q4_K.
const UNPACK_ROWS: f64 = 5.0;

/// The trunk's layers, in feed-forward blocks.
fn trunk_blocks(sizes: &ModelSizes) -> f64 {
    sizes.trunk_experts() + sizes.shared_experts() * sizes.spec().sparse_layers().count() as f64
}

/// Whether measurements of this model mostly show noise.
pub(crate) fn is_too_small_to_time(sizes: &ModelSizes) -> bool {
    (trunk_blocks(sizes) + sizes.pairs_per_token() as f64) * (sizes.block_weights() as f64) < TOKEN_WEIGHTS_MIN
}

/// The fixed cost of a chunk of `rows`, as the number of rows that take equally long.
fn fixed_rows(sizes: &ModelSizes, rows: f64) -> f64 {
    let trunk = trunk_blocks(sizes);
    let experts = sizes.experts().len() as f64;
    let pairs = sizes.pairs_per_token() as f64;
    // The expected number of distinct experts that the rows select, if selection is uniform.
    let used = experts * (1.0 - (1.0 - pairs / experts.max(1.0)).max(0.0).powf(rows));
    UNPACK_ROWS * (trunk + used) / (trunk + pairs).max(1.0)
}

/// The fixed cost of a full batch, as the number of rows that take equally long.
pub fn pass_rows(sizes: &ModelSizes) -> usize {
    fixed_rows(sizes, CHUNK_ROWS as f64) as usize
}

/// Seconds per decoded token, or per row of a typical chunk. `None` without batches.
fn row_s(sizes: &ModelSizes, phase: usize, times: BatchTimes) -> Option<f64> {
    let BatchTimes { batches, rows, micros, .. } = times;
    let overhead = |rows: f64| if phase == PREFILL { 1.0 + fixed_rows(sizes, rows) / rows } else { 1.0 };
    if batches == 0 || rows == 0 || micros == 0 {
        return None;
    }
    let measured_s = micros as f64 / 1e6 / rows as f64;
    let rows_per_batch = rows as f64 / batches as f64;
    // Rescale from the size of the timed batches to that of a typical chunk.
    Some(measured_s * overhead(PIPELINED_ROWS as f64) / overhead(rows_per_batch))
}

fn costs_in(phase: usize, speed: &DeviceSpeed) -> [f64; 3] {
    if phase == DECODE { speed.byte_s } else { speed.mac_s }
}

fn is_within(factor: f64, a: f64, b: f64) -> bool {
    a.max(b) <= factor * a.min(b)
}

/// The timings of a device's latest requests.
#[derive(Debug, Default)]
pub struct RecentTimes {
    /// The stage that they ran on, without batches.
    stage: Option<StageTimes>,
    requests: [VecDeque<BatchTimes>; 2],
    advertised: Option<StageTimes>,
}

impl RecentTimes {
    /// Records the batches of a request.
    pub fn note(&mut self, sizes: &ModelSizes, trunk: Precision, mut engine: EngineTimes) {
        if is_too_small_to_time(sizes) {
            return;
        }
        let phases = std::mem::take(&mut engine.phases);
        let layers_max = engine.layers.len().max(self.advertised.as_ref().map_or(0, |old| old.layers_max));
        let mut best = StageTimes { trunk, engine, layers_max };
        if !self.stage.as_ref().is_some_and(|stage| stage.has_weights_of(&best)) {
            self.stage = Some(best.clone());
            self.requests = Default::default();
        }
        let old = self.advertised.as_ref().filter(|old| old.has_weights_of(&best));
        let mut has_changed = false;
        for (phase, requests) in self.requests.iter_mut().enumerate() {
            if phases[phase].batches >= BATCHES_MIN[phase] {
                requests.push_front(phases[phase]);
                requests.truncate(REQUESTS_MAX);
            }
            if requests.len() < REQUESTS_MIN {
                continue;
            }
            let timed = requests.iter().filter_map(|times| Some((row_s(sizes, phase, *times)?, *times)));
            let Some((new_s, times)) = timed.min_by(|(a_s, _), (b_s, _)| a_s.total_cmp(b_s)) else { continue };
            best.engine.phases[phase] = times;
            let old_s = old.and_then(|old| old.row_s(sizes, phase));
            has_changed |= old_s.is_none_or(|old_s| !is_within(CHANGE_MIN, old_s, new_s));
        }
        // A phase without timings falls back to the benchmark, so wait a while for those that were advertised.
        let was_timed = |phase| self.advertised.as_ref().is_some_and(|old| old.row_s(sizes, phase).is_some());
        let loses_phase = [DECODE, PREFILL].into_iter().any(|it| was_timed(it) && best.row_s(sizes, it).is_none());
        let has_waited = self.requests.iter().any(|requests| requests.len() == REQUESTS_MAX);
        if has_changed && (!loses_phase || has_waited) {
            self.advertised = Some(best);
        }
    }

    /// The timings to advertise. After a change of layers, the earlier ones remain until there are enough new ones.
    pub fn advertised(&self) -> Option<StageTimes> {
        self.advertised.clone()
    }
}

impl StageTimes {
    /// The prefill time per row, if the stage ran these `layers`.
    pub fn prefill(&self, sizes: &ModelSizes, layers: Range<usize>) -> Option<Duration> {
        let seconds = self.row_s(sizes, PREFILL)?;
        if layers != self.engine.layers {
            return None;
        }
        Duration::try_from_secs_f64(seconds).ok()
    }

    fn row_s(&self, sizes: &ModelSizes, phase: usize) -> Option<f64> {
        row_s(sizes, phase, self.engine.phases[phase])
    }

    /// Whether both ran the same layers at nearly the same precisions.
    fn has_weights_of(&self, other: &Self) -> bool {
        let expert_bytes = |stage: &Self| stage.engine.experts.iter().map(|(_, bytes)| *bytes as f64).sum::<f64>();
        self.trunk == other.trunk
            && self.engine.layers == other.engine.layers
            && is_within(CHANGE_MIN, expert_bytes(self), expert_bytes(other))
    }
}

/// Compares timings with the planner's predictions.
struct Model<'a> {
    sizes: &'a ModelSizes,
    layers: LayerSizes,
}

impl Model<'_> {
    /// The seconds per row that a device of `speed` would spend on the timed batches: on weights, and on attention.
    /// If it offloads, the fraction `on_gpu` of the experts is on the GPU.
    fn predict(&self, times: &StageTimes, phase: usize, speed: &DeviceSpeed, on_gpu: f64) -> [f64; 2] {
        let sizes = self.sizes;
        let StageTimes { trunk, engine: EngineTimes { layers, experts, phases }, .. } = times;
        let chunk_rows = phases[PREFILL].rows / phases[PREFILL].batches.max(1);
        let routed = speed.of_experts(sizes, on_gpu, chunk_rows as usize);
        let context = (phases[phase].positions / phases[phase].rows.max(1)).min(sizes.context_limit() as u64);
        let macs = sizes.spec().layers()[layers.clone()]
            .iter()
            .map(|layer| attention_macs(sizes.spec(), layer, context as usize));
        let active = sizes.pairs_per_token() as f64 / sizes.experts().len().max(1) as f64;
        let weights_s = if phase == DECODE {
            let experts_s: f64 = experts.iter().zip(routed.byte_s).map(|((_, bytes), s)| *bytes as f64 * s).sum();
            self.layers.decode_bytes(layers, *trunk) as f64 * speed.byte_s[*trunk as usize] + active * experts_s
        } else {
            let experts_s: f64 = experts.iter().zip(routed.mac_s).map(|((count, _), s)| *count as f64 * s).sum();
            let weights = self.layers.layer_bytes(layers, Precision::Exact) as f64 / sizes.weight_bytes();
            let expert_weights = prefilled_share(layers, self.layers.count()) * sizes.block_weights() as f64;
            weights * speed.mac_s[*trunk as usize] + active * expert_weights * experts_s
        };
        [weights_s, speed.attention_s(macs.sum())]
    }

    fn correct(&self, speed: &mut DeviceSpeed, times: &StageTimes, gpu_room_bytes: u64) {
        let on_gpu = gpu_share(gpu_room_bytes, times.engine.experts.iter().map(|(_, bytes)| *bytes as f64).sum());
        let scaled = |costs: [f64; 3], by: f64| costs.map(|s| s * by.clamp(1.0 / CORRECTION_MAX, CORRECTION_MAX));
        if let Some(timed_s) = times.row_s(self.sizes, PREFILL) {
            let predicted_s: f64 = self.predict(times, PREFILL, speed, on_gpu).iter().sum();
            speed.mac_s = scaled(speed.mac_s, timed_s / predicted_s);
        }
        if let Some(timed_s) = times.row_s(self.sizes, DECODE) {
            let [weights_s, attention_s] = self.predict(times, DECODE, speed, on_gpu);
            // Attention's time is only predicted, so at least a quarter of the timing is attributed to weights.
            let timed_weights_s = (timed_s - attention_s).max(timed_s / 4.0);
            speed.byte_s = scaled(speed.byte_s, timed_weights_s / weights_s);
        }
    }

    /// The part of the difference between two devices in `phase` that counts: 0 if noise explains it, and at most 1.
    /// It rises gradually, so that a timing just beyond the noise does not move the cut far.
    fn significance(&self, phase: usize, speeds: [DeviceSpeed; 2], times: [Option<&StageTimes>; 2]) -> f64 {
        let distance = |[a, b]: [f64; 2]| (a / b).ln().abs();
        // Rises from 0 at a ratio of `noise` to 1 at its square. `difference` is the logarithm of the ratio.
        let beyond = |noise: f64, difference: f64| (difference / noise.ln() - 1.0).clamp(0.0, 1.0);
        // With offload, the time per layer depends on the stage's length, so equal times do not imply equal devices.
        if speeds.iter().any(|speed| speed.host.is_some()) {
            return 1.0;
        }
        if times == [None; 2] {
            let each = (0..Precision::ALL.len()).map(|at| distance(speeds.map(|speed| costs_in(phase, &speed)[at])));
            return beyond(BENCHMARK_NOISE, each.fold(0.0, f64::max));
        }
        let [Some(one), Some(other)] = times else { return 1.0 };
        // A phase without timings may come from a disturbed benchmark, so the other phase decides.
        let is_timed = |phase: &usize| [one, other].iter().any(|it| it.row_s(self.sizes, *phase).is_some());
        let Some(phase) = [phase, DECODE, PREFILL].into_iter().find(is_timed) else { return 1.0 };
        let difference = distance(speeds.map(|speed| self.predict(one, phase, &speed, 1.0).iter().sum()));
        // A device that proved slow on a long stage gets no allowance on a short one, or the cut would oscillate.
        let overhead = distance([one, other].map(|it| 1.0 + OVERHEAD_LAYERS / it.layers_max.max(1) as f64));
        beyond(TIMES_NOISE, difference - overhead)
    }

    /// Each device's costs in `phase`, without the insignificant part of its difference from a faster device.
    fn denoised(&self, phase: usize, speeds: &[DeviceSpeed], times: &[Option<&StageTimes>]) -> Vec<[f64; 3]> {
        let mut costs = Vec::from_iter(speeds.iter().map(|speed| costs_in(phase, speed)));
        let seconds = |device: usize| match times.iter().flatten().next() {
            Some(stage) => self.predict(stage, phase, &speeds[device], 1.0).iter().sum::<f64>(),
            None => costs[device].iter().sum(),
        };
        let mut order = Vec::from_iter(0..speeds.len());
        // The devices seen so far, without those whose difference from a faster one is only noise.
        let mut distinct = Vec::<usize>::new();
        order.sort_by(|a, b| seconds(*a).total_cmp(&seconds(*b)));
        for own in order {
            let compare =
                |&it: &usize| (it, self.significance(phase, [speeds[it], speeds[own]], [times[it], times[own]]));
            let similar = distinct.iter().map(compare).filter(|(_, part)| *part < 1.0);
            let nearest = similar.min_by(|(_, a), (_, b)| a.total_cmp(b));
            // Interpolate geometrically from the faster device's costs (`part` 0) to its own (`part` 1).
            if let Some((faster, part)) = nearest {
                costs[own] =
                    std::array::from_fn(|at| costs[faster][at] * (costs[own][at] / costs[faster][at]).powf(part));
            }
            if nearest.is_none_or(|(_, part)| part > 0.0) {
                distinct.push(own);
            }
        }
        costs
    }
}

/// Corrects `speeds` with each device's `times`, and [extrapolates](DeviceSpeed::extrapolate) to the other devices.
/// Devices that differ only by noise get the same speed, so that noise does not decide their cut. `gpu_room` gives
/// the GPU memory that a device with offload has for the experts of a stage.
pub(crate) fn correct(
    sizes: &ModelSizes,
    speeds: &mut [DeviceSpeed],
    at_start: &[DeviceSpeed],
    times: &[Option<&StageTimes>],
    gpu_room: impl Fn(usize, &StageTimes) -> u64,
) {
    let model = Model { sizes, layers: LayerSizes::new(sizes) };
    let is_valid = |it: &&StageTimes| !it.engine.layers.is_empty() && it.engine.layers.end <= model.layers.count();
    let times = Vec::from_iter(times.iter().map(|times| times.filter(is_valid)));
    for (device, (speed, times)) in speeds.iter_mut().zip(&times).enumerate() {
        let Some(times) = *times else { continue };
        let room_bytes = if speed.host.is_some() { gpu_room(device, times) } else { 0 };
        model.correct(speed, times, room_bytes);
    }
    DeviceSpeed::extrapolate(speeds, at_start);
    let [decode, prefill] = [DECODE, PREFILL].map(|phase| model.denoised(phase, speeds, &times));
    for (speed, costs) in speeds.iter_mut().zip(decode.into_iter().zip(prefill)) {
        (speed.byte_s, speed.mac_s) = costs;
    }
}
