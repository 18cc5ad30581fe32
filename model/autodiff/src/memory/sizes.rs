//! Buffer sizes of a layer's blocks, in values.

use coel_adapters::{Target, trunk_targets};
use coel_autodiff_cpu::{attention::QUERIES, delta_rule::DeltaRule};
use coel_weights::{
    config::{LayerSpec, Mixer, Mixing, ModelSpec, Recurrence, Shared},
    layout::layer_tensors,
    matrix::Activation,
};

use super::{POOLED_SEGMENTS_MAX, Work};

/// The dimensions of a layer, with 0 for blocks that it lacks.
#[derive(Default)]
pub(super) struct Sizes {
    pub(super) hidden: f64,
    pub(super) heads: f64,
    pub(super) head_dim: f64,
    pub(super) q: f64,
    pub(super) kv: f64,
    /// Keys for each token: more than 1 with pooled entries.
    pub(super) keys: f64,
    /// Copies of the attention weights in the generic implementation: 2 with sinks.
    pub(super) weights: f64,
    /// The number of extra steps on queries and keys, counting the norm and clipping.
    pub(super) steps: f64,
    /// Width of the dense block or the shared expert.
    pub(super) block: f64,
    pub(super) experts: f64,
    pub(super) top_k: f64,
    pub(super) expert: f64,
    /// The intermediate values of the activation in burn's operations, relative to those of SiLU.
    pub(super) activation: f64,
    /// Values in the layer's updates for each unit of rank.
    pub(super) updates: f64,
}

/// Buffers other than those of attention, norms and gated blocks, in values.
#[derive(Default)]
pub(super) struct ExtraBuffers {
    /// Saved for the backward pass.
    pub(super) kept: f64,
    /// Peak temporaries.
    pub(super) passing: f64,
}

impl Sizes {
    pub(super) fn of(spec: &ModelSpec, index: usize) -> Self {
        let layer = &spec.layers()[index];
        // Query heads, KV heads, head size, and extra steps on queries and keys.
        let shape = match &layer.mixer {
            Mixer::Attention(it) => [
                it.heads,
                it.kv_heads,
                it.head_dim,
                usize::from(it.qk_norm.is_some()) + usize::from(it.clip_qkv.is_some()),
            ],
            Mixer::Latent(it) => [it.heads, 1, it.row_width().max(it.head_dim()).max(it.value_dim), 0],
            Mixer::Compressed(it) => [it.heads, 1, it.head_dim, 1],
            _ => [0; 4],
        };
        let [heads, kv_heads, head_dim, steps] = shape.map(|size| size as f64);
        let mut sizes =
            Self { heads, head_dim, q: heads * head_dim, kv: kv_heads * head_dim, steps, ..Self::default() };
        sizes.hidden = spec.hidden_size() as f64;
        sizes.keys = if layer.compressed().is_some_and(|it| it.pool.is_some()) { 2.0 } else { 1.0 };
        let has_sinks = layer.compressed().is_some() || layer.attention().is_some_and(|it| it.sinks);
        sizes.weights = if has_sinks { 2.0 } else { 1.0 };
        sizes.activation = if layer.activation == Activation::Silu { 1.0 } else { 2.0 };
        if let Some(experts) = layer.experts() {
            sizes.experts = experts.count as f64;
            sizes.top_k = experts.router.top_k as f64;
            sizes.expert = experts.width as f64;
        }
        // Splitting transformers' matrices gives up to two more, and each has a copy of A.
        sizes.updates = 2.0 * sizes.hidden + sizes.experts * (2.0 * sizes.hidden + 3.0 * sizes.expert);
        for (target, tensor) in trunk_targets(spec, index) {
            sizes.updates += tensor.shape.iter().sum::<usize>() as f64;
            if target == Target::Up {
                sizes.block = tensor.shape[0] as f64;
            }
        }
        sizes
    }
}

impl ExtraBuffers {
    pub(super) fn of(spec: &ModelSpec, index: usize, work: &Work) -> Self {
        let layer = &spec.layers()[index];
        let hidden = spec.hidden_size() as f64;
        let mut extra = Self::default();
        let vectors = layer_tensors(spec, index).into_iter().filter(|(_, tensor)| tensor.shape.len() != 2);
        extra.kept = 3.0 * vectors.map(|(_, tensor)| tensor.shape.iter().product::<usize>() as f64).sum::<f64>();
        // The inputs and results of Gemma's other norms.
        let has_normed_branches = layer.experts().is_some_and(|experts| experts.shared == Shared::Normed);
        let output_buffers = if layer.norm.outputs { 2.0 } else { 0.0 };
        let branch_buffers = if has_normed_branches { 4.0 } else { 0.0 };
        extra.add(work.rows * hidden, output_buffers + branch_buffers, 0.0);
        // The router and the shared expert each norm the residual again, beside the latent input and output.
        if let Some(latent) = layer.experts().and_then(|experts| experts.latent_width) {
            extra.add(work.rows, 6.0 * hidden + 2.0 * latent as f64, 0.0);
        }
        extra.add_mixer(layer, work);
        extra.add_groups(layer, work);
        if spec.indexer_for(layer).is_some() {
            extra.add_masks(work);
            // The second copy is for the next layer.
            extra.add(work.selection(spec, index), if layer.latent().is_some() { 2.0 } else { 1.0 }, 0.0);
        }
        extra.streams(spec, work.rows, 2.0);
        if let Some(ngrams) = &layer.ngrams {
            // Keys, queries, values and the convolution's result, each before and after its norm or activation.
            extra.add(work.rows * ngrams.channels as f64, 8.0, 8.0);
            extra.add(work.rows, 4.0 * ngrams.conv_kernel as f64, 3.0 * ngrams.width() as f64);
        }
        extra
    }

    /// Adds saved and temporary copies of a buffer of `values`. Blocks run in sequence, so temporaries do not add up.
    fn add(&mut self, values: f64, kept_copies: f64, passing_copies: f64) {
        self.kept += values * kept_copies;
        self.passing = self.passing.max(values * passing_copies);
    }

    fn add_mixer(&mut self, layer: &LayerSpec, &Work { rows, longest, threads, .. }: &Work) {
        let kept_per_row = match &layer.mixer {
            Mixer::Attention(it) => {
                3 * it.q_width() * usize::from(it.output_gate) + 2 * it.kv_width() * usize::from(it.value_norm)
            }
            Mixer::Latent(it) => 2 * it.query_rank.unwrap_or(0),
            Mixer::Compressed(it) => 2 * it.query_rank + it.output_width() + 3 * it.rope_dim,
            Mixer::DeltaNet(it) => {
                // Heads are summed in a fixed order, so the gradients of all of them may be buffered.
                let head_gradients = it.value_heads * (2 * it.key_dim + it.value_dim) + 2 * it.decay_width();
                let gradients = rows * (5 * it.conv_width() + head_gradients) as f64;
                let states = DeltaRule::states(longest) * ((it.key_dim + 1) * it.value_dim) as f64 + 4.0 * longest;
                self.add(gradients + threads.min(it.value_heads as f64) * states, 0.0, 1.0);
                // The steps from the convolution to the delta rule, and those of the gated norm.
                let rank = if let Recurrence::ChannelDelta { rank, .. } = it.recurrence { rank } else { 0 };
                let gates = 8 * (it.value_heads + it.decay_width()) + 2 * rank;
                5 * it.conv_width() + 6 * it.value_width() + gates + 4 * it.conv_kernel
            }
            _ => 0,
        };
        self.add(rows, kept_per_row as f64, 0.0);
    }

    /// Masks have a byte for each query and key, and an index for each key.
    fn add_masks(&mut self, &Work { rows, longest, .. }: &Work) {
        self.add(2.0 * longest, 0.0, rows / 4.0 + 4.0 * (rows / QUERIES as f64 + POOLED_SEGMENTS_MAX as f64));
    }

    fn add_groups(&mut self, layer: &LayerSpec, work @ &Work { rows, longest, .. }: &Work) {
        let segments = POOLED_SEGMENTS_MAX as f64;
        for pool in layer.pools() {
            // A segment's first group repeats rows of its prefix.
            let gathered = (rows / pool.block as f64 + segments).min(rows) * pool.span() as f64;
            self.add(gathered, 2.0 * pool.width as f64 + 4.0, 4.0 * pool.input_width() as f64);
            self.add(rows * pool.width as f64, if pool.token_norm { 5.0 } else { 2.0 }, 0.0);
            self.add_masks(work);
        }
        if let Some(indexer) = layer.indexer() {
            let groups = longest / indexer.keys.block as f64;
            let queries = (indexer.heads * indexer.keys.width) as f64;
            self.add(rows, queries, 5.0 * queries);
            self.add(groups * (QUERIES * indexer.heads + indexer.keys.width) as f64, 0.0, 3.0);
        }
    }

    /// Adds the residual-stream mixing around `blocks` blocks.
    pub(super) fn streams(&mut self, spec: &ModelSpec, rows: f64, blocks: f64) {
        let Some(streams) = spec.streams() else { return };
        let width = spec.residual_width() as f64;
        let count = streams.count as f64;
        let kept = match streams.mixing {
            Mixing::Gated { rank } => 5.0 * width + 4.0 * rank as f64,
            Mixing::Sinkhorn { iterations, .. } => {
                // Graph nodes, whose size does not depend on the number of rows.
                self.add(blocks * iterations as f64, 4096.0, 4096.0);
                3.0 * width + (2.0 * iterations as f64 + 6.0) * count * (count + 1.0)
            }
        };
        self.add(rows, blocks * (kept + width / count + 8.0 * count), 8.0 * width);
    }
}
