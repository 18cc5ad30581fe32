//! Memory that an engine needs beyond its [`Ledger`](coel_common::ledger::Ledger). Callers subtract it from their budgets
//! first.

use coel_common::{
    CHUNK_ROWS,
    footprint::{Footprint, pooling_values, stream_buffers},
    slots::JOURNAL_ROWS,
};
use coel_gpu::{
    hardware::overcommits,
    pools::{Pools, pooled_bytes, reservation_slack_bytes, scratch_bytes},
};
use coel_weights::config::{FeedForward, Mixer, ModelSpec, Recurrence};

use super::{
    device::{self, Device},
    setup::ExecutorKind,
};
use crate::{
    budget::{
        gpu::{GpuMemory, KV_TOKENS_USUAL},
        streaming::{least_staging_bytes, stream_device_bytes},
    },
    nn::batch::WIDE_ROWS,
};

/// Bounds on the size of the slabs in which the tuned GPU kernels store weights.
const SLAB_MIN: u64 = 16 << 20;
const SLAB_MAX: u64 = 256 << 20;
/// GPU attention keeps one partial result per run of this many positions, in a buffer of bounded size.
const ATTENTION_RUN: usize = 256;
const ATTENTION_MAX: u64 = 64 << 20;
/// The scratch buffer of a wide batch may take this fraction of the experts' size, and this many bytes. More would cost a
/// small card too many experts.
const WIDE_SCRATCH_SHARE: u64 = 16;
const WIDE_SCRATCH_MAX: u64 = 512 << 20;
/// The largest staging area. Each half must fit a slab.
const STAGING_MAX: u64 = 384 << 20;
/// Buffers of hidden rows that are live at once.
const ROW_BUFFERS: usize = 6;
/// Rows whose logits are on the device at once.
const LOGIT_ROWS: usize = 64;

/// Working memory of `executor` with a KV cache of `kv_tokens`, on any device.
pub fn executor_bytes(executor: ExecutorKind, spec: &ModelSpec, kv_tokens: usize) -> u64 {
    match executor {
        ExecutorKind::Tuned => 0,
        ExecutorKind::Burn => coel_burn::scratch_bytes(spec, CHUNK_ROWS, kv_tokens.min(spec.max_position_embeddings())),
    }
}

/// The present memory of a selected device, with the overhead of `model` if that is known. `None` if the device is not
/// a GPU.
pub fn gpu_memory(device: Device, executor: ExecutorKind, model: Option<&ModelSpec>) -> Option<GpuMemory> {
    if !matches!(device, Device::Cuda(_) | Device::Vulkan(_)) {
        return None;
    }
    let Some(memory) = device::memory(device) else { return Some(GpuMemory::UNKNOWN) };
    let overhead = model.zip(device::pools(device)).map_or(0, |(spec, pools)| overhead_bytes(&pools, executor, spec));
    let overcommits = overcommits();
    Some(GpuMemory {
        free: memory.free,
        total: memory.total,
        is_shared: memory.shares_host_memory,
        overhead,
        overcommits,
    })
}

/// The size of the tuned GPU kernels' scratch buffer for batches of `rows`, which the layers use in turn.
pub(super) fn scratch_buffer_bytes(spec: &ModelSpec, rows: usize) -> u64 {
    all_tuned_buffers(spec, rows).map(|buffers| scratch_bytes(&buffers)).max().unwrap_or(0)
}

/// The rows of the model's wide batches: as many as its scratch buffer allows, and at least twice an ordinary batch's.
pub(super) fn wide_rows(spec: &ModelSpec) -> usize {
    let expert_bytes = spec.experts().count() as u64 * Footprint::of(spec).expert_bytes;
    let bytes_max = (expert_bytes / WIDE_SCRATCH_SHARE).min(WIDE_SCRATCH_MAX);
    let fits = |rows: &usize| scratch_buffer_bytes(spec, *rows) <= bytes_max;
    [WIDE_ROWS, WIDE_ROWS / 2].into_iter().find(fits).unwrap_or(2 * CHUNK_ROWS)
}

/// The memory beside the scratch buffer of an ordinary batch that a GPU needs if it holds all experts.
fn resident_allowance(spec: &ModelSpec) -> u64 {
    let footprint = Footprint::of(spec);
    let experts = spec.experts().count() as u64 * footprint.expert_bytes;
    // Allow for the weight arena's last slab, which may be nearly empty. The arena grows by 50% at a time, so that slab
    // is at most a third of the total.
    let slab = ((footprint.trunk_bytes + experts) / 3).clamp(SLAB_MIN, SLAB_MAX);
    if experts > 0 { slab + scratch_growth(spec, wide_rows(spec)) } else { slab }
}

/// The least that it needs instead if it lacks some. Their reservation fills the last slab, and no batch is wide.
fn offload_allowance(spec: &ModelSpec) -> u64 {
    let experts = spec.experts().count() as u64 * Footprint::of(spec).expert_bytes;
    if experts > 0 { reservation_slack_bytes(2 * experts) + stream_device_bytes(spec) } else { 0 }
}

fn scratch_growth(spec: &ModelSpec, rows: usize) -> u64 {
    scratch_buffer_bytes(spec, rows) - scratch_buffer_bytes(spec, CHUNK_ROWS)
}

/// How a GPU that streams experts uses the part of its overhead that only wide batches would need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamSizes {
    pub(super) tile_rows: usize,
    pub(super) staging_bytes: u64,
}

impl StreamSizes {
    /// Tiles get up to a third of that memory, and the staging area the rest, up to the size of a layer's experts.
    pub(super) fn of(spec: &ModelSpec) -> Self {
        let spare = resident_allowance(spec).saturating_sub(offload_allowance(spec));
        let fits = |rows: &usize| scratch_growth(spec, *rows) <= spare / 3;
        let tile_rows = [4 * CHUNK_ROWS, 2 * CHUNK_ROWS].into_iter().find(fits).unwrap_or(CHUNK_ROWS);
        let layer_bytes = spec.num_experts() as u64 * spec.expert_weights() * 9 / 8;
        let staging_bytes = least_staging_bytes(spec) + spare - scratch_growth(spec, tile_rows);
        Self { tile_rows, staging_bytes: staging_bytes.min(layer_bytes).min(STAGING_MAX) }
    }
}

/// GPU memory needed beyond the ledger and [`executor_bytes`].
pub(crate) fn overhead_bytes(pools: &Pools, executor: ExecutorKind, spec: &ModelSpec) -> u64 {
    let footprint = Footprint::of(spec);
    match executor {
        ExecutorKind::Tuned => {
            let upload = (spec.vocab_size() * spec.hidden_size() * spec.dtype().size()) as u64;
            // Pool pages are reused, so one layer's pages serve the next.
            let pooled = all_tuned_buffers(spec, CHUNK_ROWS).map(|buffers| pooled_bytes(pools, &buffers, upload));
            let temporary = scratch_buffer_bytes(spec, CHUNK_ROWS) + pooled.max().unwrap_or(0);
            let allowance = resident_allowance(spec).max(offload_allowance(spec));
            temporary.saturating_sub(footprint.buffer_bytes(CHUNK_ROWS)) + allowance
        }
        ExecutorKind::Burn => {
            let context = KV_TOKENS_USUAL.min(spec.max_position_embeddings());
            let pooled = pools.bytes_for(&coel_burn::scratch_buffers(spec, CHUNK_ROWS, context));
            pooled.saturating_sub(executor_bytes(executor, spec, context))
        }
    }
}

/// Each set of temporary buffers that the tuned kernels have at the same time, for a batch of `rows`.
fn all_tuned_buffers(spec: &ModelSpec, rows: usize) -> impl Iterator<Item = Vec<u64>> {
    (0..spec.layers().len()).flat_map(move |layer| tuned_buffers(spec, layer, rows))
}

/// The temporary buffers for a batch of `rows` in `layer`, in bytes: during its mixer, during its feed-forward block, and
/// for the logits after it.
fn tuned_buffers(spec: &ModelSpec, layer: usize, rows: usize) -> [Vec<u64>; 3] {
    let layer = &spec.layers()[layer];
    let floats = |values: usize| 4 * values as u64;
    let per_row = |values: usize| floats(rows * values);
    // The input of a matmul also has an int8 copy, with a scale for each group.
    let input = |values: usize| per_row(values) / 16 * 22;
    let (ffn_width, ffn_outputs) = match &layer.feed_forward {
        FeedForward::Sparse(experts) => {
            let top_k = experts.router.top_k;
            (top_k * experts.width + experts.shared_width.unwrap_or(0), top_k + 1)
        }
        FeedForward::Dense { width } => (*width, 1),
        _ => (0, 0),
    };
    let mut buffers = vec![input(spec.hidden_size()); ROW_BUFFERS];
    buffers.extend(vec![input(spec.residual_width()); stream_buffers(layer)]);
    let recurrent = spec.layers().iter().filter_map(|layer| layer.delta_net());
    let journal_widths = recurrent.map(|net| net.conv_width() + net.value_width() + net.decay_width());
    buffers.extend(journal_widths.map(|width| floats(JOURNAL_ROWS * width)));
    // The outputs of the experts take the place of their gate and up values.
    let feed_forward = [input(ffn_width), per_row((2 * ffn_width).max(ffn_outputs * spec.hidden_size()))];
    let feed_forward = [&buffers[..], &feed_forward].concat();
    let logits = [&buffers[..], &[floats(LOGIT_ROWS * spec.vocab_size())]].concat();
    let runs = spec.max_position_embeddings().div_ceil(ATTENTION_RUN) as u64;
    let partial_results = |heads: usize, kv_heads: usize, values: usize| {
        // The kernel always takes enough rows to fill groups of eight queries, even if that exceeds `ATTENTION_MAX`.
        let row = floats(heads * (values + 2)).saturating_mul(runs);
        let heads_per_kv_head = heads / kv_heads;
        // The fewest rows whose queries for one KV head are a multiple of eight.
        let rows_min = 8 >> heads_per_kv_head.trailing_zeros().min(3);
        row.saturating_mul(rows as u64).min(ATTENTION_MAX).max(row.saturating_mul(rows_min))
    };
    if layer.pools().next().is_some() {
        buffers.push(per_row(pooling_values(layer)));
    }
    if let Some(indexer) = layer.indexer() {
        let index_scores = per_row(spec.max_position_embeddings().div_ceil(indexer.keys.block));
        buffers.push(index_scores.min(ATTENTION_MAX));
    }
    match &layer.mixer {
        Mixer::Attention(attention) => {
            buffers.push(partial_results(attention.heads, attention.kv_heads, attention.head_dim));
            buffers.push(per_row((attention.heads + 2 * attention.kv_heads) * attention.head_dim));
            // The rotated queries and the output, and with a gate its projection, both halves of that, and the result.
            buffers.extend(vec![input(attention.q_width()); if attention.output_gate { 5 } else { 2 }]);
        }
        Mixer::Latent(latent) => {
            buffers.extend([partial_results(latent.heads, 1, latent.kv_rank), input(latent.value_width())]);
            buffers.extend([per_row(latent.q_width()); 2]);
            buffers.extend([input(latent.heads * latent.row_width()); 3]);
        }
        Mixer::Compressed(attention) => {
            let seen = attention.window + attention.pool.map_or(0, |pool| spec.max_position_embeddings() / pool.block);
            // The windows of a batch cover its own rows too, and can start in the middle of a run.
            let runs = (seen + rows).div_ceil(ATTENTION_RUN) + 1;
            let partial = per_row(attention.heads * (attention.head_dim + 2)).saturating_mul(runs as u64);
            buffers.extend([partial.min(ATTENTION_MAX), input(attention.output_width())]);
            buffers.extend([input(attention.q_width()); 3]);
        }
        Mixer::DeltaNet(net) => {
            buffers.extend([per_row(net.conv_width() + net.value_width()); 2]);
            buffers.extend([input(net.value_width()); 2]);
            if matches!(net.recurrence, Recurrence::ChannelDelta { .. }) {
                buffers.extend([net.conv_width(), net.decay_width(), net.decay_width()].map(per_row));
            }
        }
        _ => {}
    }
    [buffers, feed_forward, logits]
}

/// The [overhead](GpuMemory::overhead) of a model on a CUDA card of `card_bytes`.
pub fn cuda_overhead_bytes(spec: &ModelSpec, card_bytes: u64) -> u64 {
    let pools = Pools::cuda(card_bytes);
    overhead_bytes(&pools, ExecutorKind::Tuned, spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_overhead_grows_with_the_model_but_hardly_with_the_card() {
        let small = include_str!("../../fixture/config.json");
        let large = r#"{"model_type": "qwen2_moe", "max_position_embeddings": 32768}"#;
        let mib = |config, card_gib: u64| {
            let spec = ModelSpec::parse(config).unwrap();
            let buffers = Footprint::of(&spec).buffer_bytes(CHUNK_ROWS);
            (overhead_bytes(&Pools::cuda(card_gib << 30), ExecutorKind::Tuned, &spec) + buffers) >> 20
        };
        assert!(mib(small, 6) < mib(large, 6));
        for card_gib in [6, 8, 12, 16, 24] {
            assert!(mib(large, card_gib) < 800, "{}", mib(large, card_gib));
            assert!(mib(large, card_gib).abs_diff(mib(large, 6)) < 128);
        }
    }

    #[test]
    fn only_a_large_model_with_narrow_rows_has_the_widest_batches() {
        let rows = |config| wide_rows(&ModelSpec::parse(config).unwrap());
        assert_eq!(rows(include_str!("../../fixture/config.json")), 512);
        assert_eq!(rows(r#"{"model_type": "qwen2_moe"}"#), 2048);
        assert_eq!(rows(r#"{"model_type": "qwen2_moe", "hidden_size": 4096}"#), 1024);
    }

    #[test]
    fn streaming_stays_within_the_overhead() {
        let qwen = r#"{"model_type": "qwen2_moe"}"#;
        for config in [include_str!("../../fixture/config.json"), qwen] {
            let spec = ModelSpec::parse(config).unwrap();
            let sizes = StreamSizes::of(&spec);
            let staging_growth = sizes.staging_bytes.saturating_sub(least_staging_bytes(&spec));
            let used = offload_allowance(&spec) + scratch_growth(&spec, sizes.tile_rows) + staging_growth;
            assert!(used <= resident_allowance(&spec).max(offload_allowance(&spec)), "{sizes:?}");
            assert!(config != qwen || staging_growth > 0, "{sizes:?}");
        }
    }

    #[test]
    fn the_cpu_has_no_gpu_memory() {
        assert_eq!(gpu_memory(Device::Cpu, ExecutorKind::Burn, None), None);
    }
}
