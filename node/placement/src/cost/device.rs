//! One device's decode and prefill costs, and the typical request that predictions assume.

use std::array::from_fn;
use std::ops::Range;

use coel_store::Precision;
use coel_weights::config::{LayerSpec, ModelSpec};

use super::speed::BYTES_S;
use crate::budget::ModelSizes;
use crate::budget::noise::within_noise;
use crate::budget::speed_report::SpeedReport;

/// The typical request: prompt tokens, and generated tokens.
pub(crate) const PROMPT_TOKENS: usize = 512;
pub(crate) const OUTPUT_TOKENS: usize = 128;
/// Rows in a pipelined chunk of its prompt.
pub(crate) const PIPELINED_ROWS: usize = 128;
/// The mean context length during its decode, if it starts a conversation.
const DECODE_CONTEXT: usize = PROMPT_TOKENS + OUTPUT_TOKENS / 2;
/// The cost of a multiply-add in attention, relative to one in a matmul with exact weights. Attention also converts the
/// cache, computes a softmax and has less data reuse.
const ATTENTION_COST: f64 = 2.0;
/// Multiply-adds per byte of memory bandwidth on a device that was not measured. A guess from desktop CPUs.
const MACS_PER_BYTE: f64 = 4.0;
/// The assumed rate of uploads to a GPU, which nodes do not advertise: about that of eight PCIe 3.0 lanes.
const UPLOAD_BYTES_S: f64 = 6e9;
/// A larger expert fits no GPU's staging area.
const STREAMED_BYTES_MAX: u64 = 256 << 20;

/// The number of cached tokens that precede the typical request. The default is a new conversation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Depth(usize);

impl Depth {
    /// The depth at which the typical request decodes with the context length of recent requests.
    pub fn of(sizes: &ModelSizes, recent_context: Option<u32>) -> Self {
        let context = recent_context.unwrap_or(0) as usize;
        Self(context.min(sizes.context_limit()).saturating_sub(DECODE_CONTEXT))
    }

    /// The mean context length during the prefill of `tokens`.
    pub fn prefill_context(self, tokens: usize) -> usize {
        self.0 + tokens / 2
    }

    /// The mean context length during decode.
    pub fn decode_context(self) -> usize {
        self.0 + DECODE_CONTEXT
    }
}

/// The costs of a GPU's host as multiples of the GPU's, so that a correction of the device applies to both.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct HostSlowdown {
    decode: [f64; 3],
    prefill: [f64; 3],
    /// The upload of one byte, in multiply-adds of the GPU.
    upload: [f64; 3],
}

/// The fraction of `expert_bytes` that fits `room_bytes` of GPU memory.
pub fn gpu_share(room_bytes: u64, expert_bytes: f64) -> f64 {
    (room_bytes as f64 / expert_bytes.max(1.0)).min(1.0)
}

/// The speed of one device. Arrays are in the order of [`Precision::ALL`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct DeviceSpeed {
    /// Seconds per byte of weights in decode.
    pub byte_s: [f64; 3],
    /// Seconds per multiply-add in prefill.
    pub mac_s: [f64; 3],
    /// Whether `mac_s` was measured.
    pub is_measured: bool,
    /// Set on a GPU with CPU offload. The other fields then describe the GPU alone.
    pub host: Option<HostSlowdown>,
}

impl DeviceSpeed {
    /// The speed of an unmeasured device, from its memory bandwidth if that is known.
    pub fn assumed(bytes_s: Option<f64>) -> Self {
        let byte_s = 1.0 / bytes_s.unwrap_or(BYTES_S);
        Self { byte_s: [byte_s; 3], mac_s: [byte_s / MACS_PER_BYTE; 3], is_measured: false, host: None }
    }

    /// The speed of a device that was benchmarked on feed-forward blocks of `block_weights` weights.
    pub fn measured(speed: SpeedReport, prefill_percent: Option<[u32; 2]>, block_weights: u64) -> Self {
        let [q4, q8] = speed.sliced_bytes_s.unwrap_or([speed.bytes_s; 2]);
        let exact_s = 1.0 / (speed.rows_s as f64 * block_weights.max(1) as f64);
        // Clamped, because a peer reports it.
        let sliced_s =
            prefill_percent.unwrap_or([100; 2]).map(|percent| exact_s * 100.0 / f64::from(percent.clamp(5, 2000)));
        Self {
            byte_s: [q4, q8, speed.bytes_s].map(|bytes_s| 1.0 / bytes_s as f64),
            mac_s: [sliced_s[0], sliced_s[1], exact_s],
            is_measured: true,
            host: None,
        }
    }

    /// This GPU, with `host` computing the experts that do not fit its memory.
    pub fn offloading_to(self, host: Self) -> Self {
        let decode = from_fn(|at| host.byte_s[at] / self.byte_s[at]);
        let prefill = from_fn(|at| host.mac_s[at] / self.mac_s[at]);
        let upload = self.mac_s.map(|mac_s| 1.0 / (UPLOAD_BYTES_S * mac_s));
        Self { host: Some(HostSlowdown { decode, prefill, upload }), ..self }
    }

    /// The mean speed of routed experts, of which `gpu_share` are on the GPU. All count as equally popular.
    ///
    /// In a prompt's chunk of `chunk_rows`, each of the others is computed on the CPU, or uploaded once and computed on
    /// the GPU, whichever is faster. A GPU without room for experts streams none.
    pub fn of_experts(self, sizes: &ModelSizes, gpu_share: f64, chunk_rows: usize) -> Self {
        let Some(host) = self.host else { return self };
        let mean = |slowdown: f64| gpu_share + (1.0 - gpu_share) * slowdown;
        let byte_s = from_fn(|at| self.byte_s[at] * mean(host.decode[at]));
        let chunk_macs = chunk_rows as f64 * sizes.pairs_per_token() as f64 * sizes.block_weights() as f64;
        let mac_s = Precision::ALL.map(|precision| {
            let at = precision as usize;
            let can_stream = gpu_share > 0.0 && sizes.largest_expert_bytes(precision) < STREAMED_BYTES_MAX;
            // The slowdown if all experts are uploaded once per chunk.
            let streamed = 1.0 + host.upload[at] * sizes.experts_bytes(precision) as f64 / chunk_macs.max(1.0);
            let slowdown = if can_stream { host.prefill[at].min(streamed) } else { host.prefill[at] };
            self.mac_s[at] * mean(slowdown)
        });
        Self { byte_s, mac_s, host: None, ..self }
    }

    /// Multiplies all costs by `times`.
    pub fn slowed(self, times: f64) -> Self {
        Self { byte_s: self.byte_s.map(|s| s * times), mac_s: self.mac_s.map(|s| s * times), ..self }
    }

    /// Seconds for `macs` multiply-adds of attention.
    pub fn attention_s(&self, macs: u64) -> f64 {
        ATTENTION_COST * macs as f64 * self.mac_s[Precision::Exact as usize]
    }

    fn figures(&mut self) -> impl Iterator<Item = &mut f64> {
        self.byte_s.iter_mut().chain(&mut self.mac_s)
    }

    /// Adjusts the entries of `at_work` that still equal their startup benchmark in `at_start`. Real work is slower
    /// than the benchmark, so such devices would look faster than identical ones that have been measured under load.
    /// They are scaled by the geometric mean of the other devices' slowdowns. A device that proves much faster
    /// had a disturbed benchmark, which says nothing about the others.
    pub fn extrapolate(at_work: &mut [Self], at_start: &[Self]) {
        let ratios = at_work.iter_mut().zip(at_start).map(|(now, &(mut then))| {
            now.figures().zip(then.figures()).map(|(now, then)| *now / *then).collect::<Vec<f64>>()
        });
        let ratios: Vec<Vec<f64>> = ratios.collect();
        // A ratio of exactly 1 marks a figure that has not been measured under load.
        let is_slowdown = |ratio: &f64| *ratio != 1.0 && (*ratio > 1.0 || within_noise(*ratio, 1.0));
        for (speed, own) in at_work.iter_mut().zip(&ratios) {
            for (index, figure) in speed.figures().enumerate().filter(|(index, _)| own[*index] == 1.0) {
                let slowdowns = ratios.iter().map(|other| other[index]).filter(is_slowdown);
                let mean_log = slowdowns.clone().map(f64::ln).sum::<f64>() / slowdowns.count().max(1) as f64;
                *figure *= mean_log.exp();
            }
        }
    }
}

/// The fraction of these layers' expert work that prefill computes. Only a prompt's last row needs the experts of the
/// last of all `count` layers.
pub(crate) fn prefilled_share(layers: &Range<usize>, count: usize) -> f64 {
    if layers.end == count { 1.0 - 1.0 / layers.len().max(1) as f64 } else { 1.0 }
}

/// Multiply-adds of one row's attention in `layer`, over `context` tokens: scores, then the weighted sum of values. A
/// recurrent layer passes over its state three times, regardless of the context. A sparse-attention indexer scores
/// every block, and attention then covers only the top-k blocks.
pub(crate) fn attention_macs(spec: &ModelSpec, layer: &LayerSpec, context: usize) -> u64 {
    let chosen = spec
        .indexer_for(layer)
        .map_or(context, |indexer| indexer.top_k.saturating_mul(indexer.keys.block).min(context));
    let pooled = layer.compressed().and_then(|attention| attention.pool).map_or(0, |pool| chosen / pool.block);
    let attended_positions = layer.cache.window().map_or(chosen, |window| window.min(context)) + pooled;
    let indexer_macs = match layer.indexer() {
        Some(indexer) if chosen < context => indexer.heads * indexer.keys.width * (context / indexer.keys.block),
        _ => 0,
    };
    let compressed = layer.compressed().map(|attention| 2 * attention.q_width());
    let grouped = layer.attention().map(|attention| 2 * attention.q_width());
    let latent = layer.latent().map(|latent| latent.heads * (latent.row_width() + latent.kv_rank));
    let macs_per_position = grouped.or(latent).or(compressed).unwrap_or(0);
    macs_per_position as u64 * attended_positions as u64 + indexer_macs as u64 + 3 * layer.state_per_sequence() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrected_benchmark_does_not_speed_up_the_other_devices() {
        let usual = DeviceSpeed::assumed(None);
        let mut at_work = [usual; 2];
        DeviceSpeed::extrapolate(&mut at_work, &[usual, usual.slowed(5.0)]);
        assert_eq!(at_work, [usual; 2]);
    }
}
