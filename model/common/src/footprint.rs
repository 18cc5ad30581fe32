//! Estimates the memory of a model or a range of its layers before anything is loaded.
//!
//! The estimate comes from the layer specs alone and is never below what the engine allocates. It excludes the rest of
//! the process.

use std::{collections::BTreeMap, ops::Range};

use coel_kernels::{
    kv::KvPrecision,
    side::{Side, SideShape},
    speed::TokenExperts,
};
use coel_weights::{
    config::{FeedForward, LayerSpec, Mixer, ModelSpec, Recurrence},
    layout,
    matrix::DType,
};

use crate::{
    CHUNK_ROWS, PAGE_TOKENS, TILE_ROWS,
    slots::{JOURNAL_ROWS, StateSlots},
    window::{COSTLY_SHARE, Window},
};

/// Longer chunks pay off if a full batch gives each expert at most this many rows.
const EXPERT_ROWS_FEW: usize = 32;

/// A kind of cached row: a head of keys or values, a latent row, or a row of a side cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rows {
    width: usize,
    window: Option<Window>,
    side: Option<SideShape>,
    /// Maximum number of positions that one token reads.
    read_max: usize,
}

impl Rows {
    /// The kinds of rows that `layer` caches, with the count of each.
    fn of_layer(spec: &ModelSpec, layer: &LayerSpec) -> impl Iterator<Item = (Self, u64)> {
        let selected_max =
            spec.indexer_for(layer).map_or(usize::MAX, |indexer| indexer.top_k.saturating_mul(indexer.keys.block));
        let (width, count) = match &layer.mixer {
            Mixer::Attention(attention) if attention.kv_from.is_none() => {
                (attention.head_dim, 2 * attention.kv_heads as u64)
            }
            _ => (layer.cached_per_token(), 1),
        };
        let read_max = layer.cache.window().unwrap_or(selected_max);
        let main = Self { width, window: Window::of_layer(layer, PAGE_TOKENS), side: None, read_max };
        let sides = SideShape::of_layer(layer).into_iter().map(move |shape| {
            let read_max = match shape.side {
                Side::Compressed => selected_max,
                Side::IndexKeys => usize::MAX,
                // Amortized: each input is read once, when its block is complete.
                Side::CompressorInputs | Side::IndexInputs => 1,
                Side::NgramInputs => layer.ngrams.as_ref().map_or(0, |ngrams| ngrams.conv_kernel),
            };
            (Self { width: shape.width, window: Window::of_side(shape, PAGE_TOKENS), side: Some(shape), read_max }, 1)
        });
        sides.chain((width > 0).then_some((main, count)))
    }

    fn page_bytes(self, precision: KvPrecision) -> u64 {
        let (rows, precision) = match self.side {
            Some(side) => {
                let shape = side.cache_shape(1, PAGE_TOKENS, precision);
                (shape.pages * shape.page_tokens, shape.precision)
            }
            None => (PAGE_TOKENS, precision),
        };
        (rows * precision.row_bytes(self.width)) as u64
    }
}

/// Memory requirements of one model at one element type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// All weights but the routed experts and n-gram tables. For a quantized checkpoint, this and `expert_bytes` are
    /// upper bounds.
    pub trunk_bytes: u64,
    /// One routed expert; 0 for a dense model.
    pub expert_bytes: u64,
    /// The count of each kind of row, summed over the layers.
    cached: BTreeMap<Rows, u64>,
    /// The state of one sequence in all recurrent layers.
    slot_bytes: u64,
    /// The output row that is saved with each token's keys and values; 0 if the range ends the model.
    saved_row_bytes: u64,
    /// f32 values held per row while a chunk is computed.
    row_values: u64,
    /// f32 values held per row of a long chunk while other rows are computed.
    pub(crate) waiting_values: u64,
    /// Whether long chunks pay off even with all experts in memory.
    is_sparse: bool,
    /// f32 values held once: one widened block of weight rows, one row of logits, and the journal of recurrent layers.
    fixed_values: u64,
}

impl Footprint {
    /// The whole model, at the element type of its checkpoint.
    pub fn of(spec: &ModelSpec) -> Self {
        Self::of_range(spec, 0..spec.layers().len())
    }

    /// The footprint of an engine that runs only these layers. An empty range has no trunk and no KV cache, only the
    /// buffers for serving expert calls of any layer.
    ///
    /// # Panics
    /// If the range reaches beyond the model's layers.
    pub fn of_range(spec: &ModelSpec, range: Range<usize>) -> Self {
        let layers = &spec.layers()[range.clone()];
        let elements = |shape: &[usize]| shape.iter().map(|side| *side as u64).product::<u64>();
        let saves_rows = !range.is_empty() && range.end < spec.layers().len();
        let tensors = if range.is_empty() { Vec::new() } else { layout::range_tensors(spec, range) };
        let trunk_elements: u64 = tensors.iter().map(|tensor| elements(&tensor.shape)).sum();
        let mut cached = BTreeMap::new();
        for (rows, count) in layers.iter().flat_map(|layer| Rows::of_layer(spec, layer)) {
            *cached.entry(rows).or_default() += count;
        }
        // All layers use the same buffers, so each is sized for the layer that needs the most.
        let max_over_layers =
            |of: &dyn Fn(&LayerSpec) -> Option<usize>| layers.iter().filter_map(of).max().unwrap_or(0) as u64;
        let d = spec.hidden_size() as u64;
        let residual = spec.residual_width() as u64;
        let streams = max_over_layers(&|layer| Some(stream_buffers(layer))) * residual;
        let ngrams: usize = layers.iter().filter_map(LayerSpec::table_width).sum();
        // A selection that later layers reuse is held between layers.
        let selection = max_over_layers(&|layer| {
            let indexer = spec.indexer_for(layer)?;
            let reuses_selection = layer.indexer().is_none();
            reuses_selection.then_some(indexer.top_k)
        });
        let held_between_layers = ngrams as u64 + selection;
        let mixer_input_width = max_over_layers(&|layer| Some(mixer_width(layer)));
        let mixer_buffers = 2 * d + max_over_layers(&|layer| Some(mixer_values(layer) + pooling_values(layer)));
        // An engine serves expert calls of any layer, not only of its own.
        let routed = || spec.layers().iter().filter_map(LayerSpec::experts);
        let top_k = routed().map(|experts| experts.router.top_k).max().unwrap_or(0) as u64;
        let expert_width = routed().map(|experts| experts.width).max().unwrap_or(0) as u64;
        let hidden_width_max = expert_width
            .max(max_over_layers(&|layer| layer.experts()?.shared_width))
            .max(max_over_layers(&dense_width));
        // Per row: its experts' outputs, plus either the local and remote f64 sums or the rows in flight.
        let outputs = (4 + top_k + top_k.max(4)) * d;
        let feed_forward = outputs + 3 * hidden_width_max + max_over_layers(&|layer| Some(layer.experts()?.count));
        let recurrent = layers.iter().filter_map(LayerSpec::delta_net);
        let journal_row: usize =
            recurrent.map(|net| net.conv_width() + net.value_width() + net.value_heads + net.decay_width()).sum();
        let mut own_experts = layers.iter().filter_map(LayerSpec::experts);
        let is_sparse = own_experts.any(|experts| CHUNK_ROWS * experts.router.top_k <= EXPERT_ROWS_FEW * experts.count);
        let element_bytes = spec.dtype().size() as u64;
        Self {
            trunk_bytes: trunk_elements * element_bytes,
            expert_bytes: spec.expert_weights() * element_bytes,
            cached,
            slot_bytes: layers.iter().map(|layer| 4 * layer.state_per_sequence() as u64).sum(),
            saved_row_bytes: if saves_rows { 4 * residual } else { 0 },
            row_values: 2 * d + streams + held_between_layers + mixer_buffers.max(feed_forward),
            // The residual stream, the experts' input and f64 sums, and an allowance for routes and rotary angles.
            waiting_values: residual + 3 * d + held_between_layers + d / 4,
            is_sparse,
            fixed_values: 8 * residual.max(hidden_width_max).max(mixer_input_width)
                + (JOURNAL_ROWS * journal_row) as u64
                + 2 * spec.vocab_size() as u64
                + spec.max_position_embeddings() as u64,
        }
    }

    /// Bytes of one token's keys and values over all layers, plus its [saved row](Self::saved_row_bytes). A whole cache
    /// takes less per token with sliding windows, and more with recurrent or pooling layers: see
    /// [`kv_bytes`](Self::kv_bytes).
    pub fn kv_bytes_per_token(&self, precision: KvPrecision) -> u64 {
        // Count `COSTLY_SHARE` tokens, of which the pool of a costly window holds only one, and take the mean.
        let share = |rows: Rows| if rows.window.is_some_and(Window::is_costly) { 1 } else { COSTLY_SHARE };
        self.kv_sum(precision, share).div_ceil(COSTLY_SHARE as u64) + self.saved_row_bytes
    }

    /// A range that does not end the model saves each token's f32 output row with its keys and values, so that the next
    /// stage can be rebuilt without recomputing this one. 0 for any other range.
    pub fn saved_row_bytes(&self) -> u64 {
        self.saved_row_bytes
    }

    /// One [slot](StateSlots) of recurrent state; 0 without recurrent layers.
    pub fn slot_bytes(&self) -> u64 {
        self.slot_bytes
    }

    /// Total size of the recurrent state slots for a KV cache of `tokens`.
    pub fn state_bytes(&self, tokens: usize) -> u64 {
        let slots = StateSlots::for_tokens(tokens.div_ceil(PAGE_TOKENS).saturating_mul(PAGE_TOKENS));
        self.slot_bytes.saturating_mul(slots.total() as u64)
    }

    /// The KV cache of an engine that holds `tokens`, in whole pages, with its [saved rows](Self::saved_row_bytes) and
    /// [recurrent state](Self::state_bytes). Layers with a sliding window have a smaller pool.
    pub fn kv_bytes(&self, precision: KvPrecision, tokens: usize) -> u64 {
        let pages = tokens.div_ceil(PAGE_TOKENS);
        let pool_pages = |rows: Rows| rows.window.map_or(pages, |window| window.pool_pages(pages));
        let saved = self.saved_row_bytes.saturating_mul(pages.saturating_mul(PAGE_TOKENS) as u64);
        let paged = self.kv_sum(precision, |rows| pool_pages(rows).saturating_mul(PAGE_TOKENS));
        paged.saturating_add(saved).saturating_add(self.state_bytes(tokens))
    }

    /// The most tokens, in whole pages, whose [KV cache](Self::kv_bytes) fits `bytes`.
    pub fn kv_tokens_in(&self, precision: KvPrecision, bytes: u64) -> usize {
        let mut fitting = 0;
        let mut too_many = usize::MAX / PAGE_TOKENS + 1;
        while too_many - fitting > 1 {
            let pages = fitting.midpoint(too_many);
            if self.kv_bytes(precision, pages * PAGE_TOKENS) <= bytes {
                fitting = pages;
            } else {
                too_many = pages;
            }
        }
        fitting * PAGE_TOKENS
    }

    /// Keys, values and recurrent state that are read for one token, in a sequence of `context` tokens.
    pub fn kv_bytes_read(&self, precision: KvPrecision, context: usize) -> u64 {
        let paged = self.kv_sum(precision, |rows| rows.read_max.min(context));
        paged.saturating_add(self.slot_bytes)
    }

    /// Keys and values over all layers, given the number of tokens for each kind of row.
    fn kv_sum(&self, precision: KvPrecision, tokens: impl Fn(Rows) -> usize) -> u64 {
        let each = self.cached.iter().map(|(&rows, count)| {
            let bytes = u128::from(count * rows.page_bytes(precision)) * tokens(rows) as u128 / PAGE_TOKENS as u128;
            u64::try_from(bytes).unwrap_or(u64::MAX)
        });
        each.fold(0, u64::saturating_add)
    }

    /// Scratch memory for chunks of at most `rows_max` rows.
    pub fn buffer_bytes(&self, rows_max: usize) -> u64 {
        4 * (self.row_values * rows_max as u64 + self.fixed_values)
    }

    /// The memory of one row of a long chunk while other rows are computed.
    pub fn waiting_row_bytes(&self) -> u64 {
        4 * self.waiting_values
    }

    /// The longest chunk that can be computed in tiles within the [buffers](Self::buffer_bytes) of a full batch, in
    /// whole pages. 0 if the model does not gain from long chunks.
    pub fn long_chunk_rows(&self) -> usize {
        // Only one tile is computed at a time, so the rest of a full batch's buffers can hold waiting rows.
        let spare = self.row_values * (CHUNK_ROWS - TILE_ROWS) as u64;
        let waiting_rows = (spare / self.waiting_values.max(1)) as usize;
        if self.is_sparse { waiting_rows / PAGE_TOKENS * PAGE_TOKENS } else { 0 }
    }
}

/// The feed-forward blocks on which a device's speed is measured: a token's routed experts or, in a dense model, the
/// one block of each layer.
pub fn measured_blocks(spec: &ModelSpec) -> TokenExperts {
    let layers = spec.layers();
    let experts = || layers.iter().filter_map(LayerSpec::experts);
    let (layers, per_layer, intermediate_size) = match experts().max_by_key(|experts| experts.width) {
        Some(widest) => (experts().count(), widest.router.top_k, widest.width),
        None => {
            let widths = || layers.iter().filter_map(dense_width);
            (widths().count(), 1, widths().max().unwrap_or(0))
        }
    };
    // The benchmark's blocks are gated, so they match the weights of ungated ones at two thirds of the width.
    let intermediate_size =
        if spec.has_gates() { intermediate_size } else { (2 * intermediate_size / 3).next_multiple_of(32) };
    // A GGUF file's config says F32, but F32 weights would take eight times the memory of the quantized ones.
    let dtype = if spec.quantization().is_some() { DType::BF16 } else { spec.dtype() };
    TokenExperts { layers, per_layer, hidden_size: spec.expert_row_width(), intermediate_size, dtype }
}

/// The widest matmul input in a layer's mixer, other than the hidden row.
fn mixer_width(layer: &LayerSpec) -> usize {
    match &layer.mixer {
        Mixer::Attention(attention) => attention.q_width(),
        Mixer::Latent(latent) => latent.value_width().max(latent.query_rank.unwrap_or(0)),
        Mixer::Compressed(attention) => attention.group_width().max(attention.output_width()).max(attention.query_rank),
        Mixer::DeltaNet(net) => net.value_width(),
        _ => 0,
    }
}

/// f32 scratch values per row in a layer's mixer: projections, intermediates and the heads' output.
fn mixer_values(layer: &LayerSpec) -> usize {
    match &layer.mixer {
        Mixer::Attention(attention) => {
            let queries = if attention.output_gate { 4 } else { 2 };
            queries * attention.q_width() + 4 * attention.kv_width() + attention.head_dim
        }
        Mixer::Latent(latent) => {
            let projected = 2 * (latent.query_rank.unwrap_or(0) + latent.q_width() + latent.row_width());
            projected + 3 * latent.heads * latent.row_width() + latent.value_width()
        }
        Mixer::Compressed(attention) => {
            3 * attention.q_width() + 2 * (attention.query_rank + attention.head_dim + attention.output_width())
        }
        Mixer::DeltaNet(net) => {
            // Queries, keys and values that are projected separately are copied into one row.
            let separate = match net.recurrence {
                Recurrence::ChannelDelta { rank, .. } => net.conv_width() + 2 * rank,
                _ => 0,
            };
            separate + 2 * net.conv_width() + 3 * net.value_width() + 2 * (net.value_heads + net.decay_width())
        }
        _ => 0,
    }
}

/// f32 scratch values per row in a layer's pools and indexer.
pub fn pooling_values(layer: &LayerSpec) -> usize {
    let indexer = layer.indexer().map_or(0, |indexer| 2 * indexer.heads * (indexer.keys.width + 1) + indexer.top_k);
    indexer + layer.pools().map(|pool| pool.input_width() + 2 * pool.width).sum::<usize>()
}

/// Number of residual-width buffers that a multi-stream layer holds at once: the old and new streams, their norm and
/// gates, and a host copy. N-grams add keys, gated values and their norms.
pub fn stream_buffers(layer: &LayerSpec) -> usize {
    5 * usize::from(layer.streams.is_some() || layer.per_layer.is_some()) + 3 * usize::from(layer.ngrams.is_some())
}

fn dense_width(layer: &LayerSpec) -> Option<usize> {
    if let FeedForward::Dense { width } = layer.feed_forward { Some(width) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F16: KvPrecision = KvPrecision::F16;
    /// Keys and values of one token in one layer: 2 heads of 16 values each.
    const LAYER_BYTES: u64 = 2 * 2 * 16 * 2;

    /// A dense model of four layers, of which those from `full` on attend to 64 tokens.
    fn spec(full: usize, tied: bool) -> ModelSpec {
        let config = serde_json::json!({
            "model_type": "qwen2", "vocab_size": 100, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 4,
            "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 8192, "dtype": "bfloat16",
            "use_sliding_window": true, "sliding_window": 64, "max_window_layers": full, "tie_word_embeddings": tied,
        });
        ModelSpec::parse(&config.to_string()).unwrap()
    }

    #[test]
    fn sliding_windows_store_and_read_less_than_full_attention() {
        let [full, mixed] = [4, 1].map(|full| Footprint::of(&spec(full, false)));
        assert_eq!(full.kv_bytes(F16, 4090), 4 * 4096 * LAYER_BYTES, "whole pages");
        let window = (Window::new(64, PAGE_TOKENS).pool_pages(4096 / PAGE_TOKENS) * PAGE_TOKENS) as u64;
        assert!(window < 2048);
        assert_eq!(mixed.kv_bytes(F16, 4096), (4096 + 3 * window) * LAYER_BYTES);
        assert_eq!(mixed.kv_bytes_per_token(F16), 4 * LAYER_BYTES);
        assert_eq!([10, 1000].map(|context| mixed.kv_bytes_read(F16, context) / LAYER_BYTES), [40, 1000 + 3 * 64]);
        assert_eq!(mixed.kv_bytes(F16, usize::MAX), u64::MAX);
    }

    #[test]
    fn kv_tokens_in_returns_the_largest_count_that_fits() {
        for footprint in [0, 1, 4].map(|full| Footprint::of(&spec(full, false))) {
            for bytes in (0..4 << 20).step_by(8191) {
                let tokens = footprint.kv_tokens_in(F16, bytes);
                assert!(footprint.kv_bytes(F16, tokens) <= bytes && footprint.kv_bytes(F16, tokens + 1) > bytes);
            }
        }
    }

    #[test]
    fn ranges_add_up_to_the_model_except_for_a_tied_head() {
        for (tied, counted_twice) in [(false, 0), (true, 100 * 64 * 2)] {
            let spec = spec(2, tied);
            let [whole, first, last] = [0..4, 0..1, 1..4].map(|range| Footprint::of_range(&spec, range));
            assert_eq!(first.trunk_bytes + last.trunk_bytes, whole.trunk_bytes + counted_twice);
            let saved = 4096 * 64 * 4;
            assert_eq!(first.kv_bytes(F16, 4096), 4096 * LAYER_BYTES + saved);
            assert_eq!(first.kv_bytes(F16, 4096) + last.kv_bytes(F16, 4096), whole.kv_bytes(F16, 4096) + saved);
            assert_eq!(first.kv_bytes_per_token(F16) * 4096, first.kv_bytes(F16, 4096));
            assert_eq!(first.kv_bytes_read(F16, 10), 10 * LAYER_BYTES, "attention does not read saved rows");
            assert_eq!(whole.expert_bytes, 0);
        }
    }

    #[test]
    fn an_empty_range_has_only_buffers() {
        let spec = spec(2, true);
        for range in [0..0, 2..2, 4..4] {
            let empty = Footprint::of_range(&spec, range);
            assert_eq!((empty.trunk_bytes, empty.kv_bytes(F16, 4096), empty.kv_bytes_per_token(F16)), (0, 0, 0));
            assert!((1..=Footprint::of(&spec).buffer_bytes(8)).contains(&empty.buffer_bytes(8)));
        }
    }

    #[test]
    fn a_dense_model_is_measured_on_its_feed_forward_blocks() {
        let blocks = measured_blocks(&spec(4, false));
        assert_eq!((blocks.layers, blocks.per_layer, blocks.expert_bytes()), (4, 1, 3 * 64 * 96 * 2));
    }
}
