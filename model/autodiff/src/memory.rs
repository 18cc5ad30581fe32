//! An upper bound on the memory of the passes. A test compares it with counted allocations.

use coel_autodiff_cpu::{SCRATCH_BYTES, attention};
use coel_burn::matrix::DEVICE_TILE;
use coel_weights::{config::ModelSpec, layer_weights::modules::rearranged_weights};

use self::sizes::{ExtraBuffers, Sizes};
use crate::{Device, Keep, lookups::input_width, loss::chunk_rows, primitives};

mod sizes;

/// Graph nodes, tensor names and other small allocations, in bytes: for a layer, and for each of its experts.
const LAYER_OVERHEAD: f64 = (96 << 10) as f64;
const EXPERT_OVERHEAD: f64 = (4 << 10) as f64;

/// The size of an f32.
const VALUE_BYTES: f64 = 4.0;

/// The most segments per batch that the bounds allow for, if the model pools groups of tokens.
const POOLED_SEGMENTS_MAX: usize = 16;

/// The most segments per batch for which the [`Memory`] bounds are valid.
pub fn segments_max(spec: &ModelSpec) -> usize {
    if spec.layers().iter().any(|layer| layer.pools().next().is_some()) { POOLED_SEGMENTS_MAX } else { usize::MAX }
}

/// The memory that a layer of `stored` bytes takes while it is lent. Some checkpoints' experts are copied when they are
/// read.
pub fn lent_bytes(spec: &ModelSpec, stored: u64) -> u64 {
    let may_be_repacked = spec.quantization().is_some() && !spec.is_gguf();
    if may_be_repacked || !spec.has_sliceable_experts() { 2 * stored } else { stored }
}

/// Upper bounds in bytes, on the CPU or on the card.
///
/// They do not include the adapter, its gradients, or the tensors that the [`Source`](crate) lends, one part at
/// a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Working memory of one layer's forward and backward pass.
    pub layer: u64,
    /// The saved input of each layer on a tape.
    pub input: u64,
    /// In addition, for each layer whose activations are kept.
    pub activations: u64,
    /// Working memory of the embedding and the loss, including their results.
    pub head: u64,
}

impl Memory {
    /// The bounds for a batch of `rows` rows whose longest sequence has `longest` tokens, with updates of up to `rank`
    /// on every matrix. If the model pools groups of tokens, they are valid for up to 16 segments.
    pub fn estimate(spec: &ModelSpec, device: Device, rows: usize, longest: usize, rank: usize) -> Self {
        // Sums are in f64, which cannot overflow and saturates when it is converted.
        let work =
            Work { rows: rows as f64, longest: longest as f64, rank: rank as f64, threads: device.threads() as f64 };
        let is_fused = matches!(device, Device::Cpu { .. });

        // The maxima over all layers.
        let mut kept_bytes = 0.0f64;
        let mut peak_bytes = 0.0f64;
        for (layer, layer_spec) in spec.layers().iter().enumerate() {
            let repeats_earlier_layer = spec.layers()[..layer].contains(layer_spec);
            if repeats_earlier_layer {
                continue;
            }
            let sizes = Sizes::of(spec, layer);
            let [activations, passing] = if is_fused { work.fused(&sizes) } else { work.generic(&sizes) };
            let extra = ExtraBuffers::of(spec, layer, &work);
            let activations = activations + extra.kept;
            let passing = passing + extra.passing + rearranged_weights(spec, layer) as f64;
            let overhead = (LAYER_OVERHEAD + EXPERT_OVERHEAD * sizes.experts) * if is_fused { 1.0 } else { 16.0 };
            kept_bytes = kept_bytes.max(VALUE_BYTES * activations + overhead);
            peak_bytes = peak_bytes.max(VALUE_BYTES * (activations + passing) + 2.0 * overhead);
        }

        let hidden = spec.hidden_size() as f64;
        let vocab = spec.vocab_size() as f64;
        // Widening slices on a device holds both nibbles, their sum and a reordered copy.
        let scratch =
            if is_fused { work.threads * SCRATCH_BYTES as f64 } else { VALUE_BYTES * 5.0 * DEVICE_TILE as f64 };
        let chunk = chunk_rows(spec, rows) as f64;
        let logit_copies = if is_fused { 2.0 } else { 5.0 };
        let softcap_copies = if spec.logit_softcap().is_some() { 4.0 } else { 0.0 };
        let width = spec.residual_width() as f64;
        let mut streams = ExtraBuffers::default();
        streams.streams(spec, chunk, 1.0);
        // The values that the input holds beside the residual stream.
        let lookup_values = work.rows * (input_width(spec, 0..spec.layers().len()) as f64 - width);
        let head_values = chunk * ((logit_copies + softcap_copies) * vocab + 12.0 * hidden)
            + work.rows * (width + 8.0)
            + work.threads * vocab
            + streams.kept
            + streams.passing
            + 2.0 * lookup_values;
        let reusing_selection = (0..spec.layers().len()).filter(|layer| spec.reuses_selection(*layer));
        let selection = reusing_selection.map(|layer| work.selection(spec, layer)).fold(0.0, f64::max);
        Self {
            layer: (peak_bytes + scratch + VALUE_BYTES * 2.0 * lookup_values) as u64,
            input: (VALUE_BYTES * (work.rows * width + selection) + 256.0) as u64,
            activations: kept_bytes as u64,
            head: (VALUE_BYTES * head_values + scratch + LAYER_OVERHEAD) as u64,
        }
    }

    /// The bound for both passes over `layers` layers, of which `activations` keep their activations.
    pub fn total(&self, layers: usize, activations: usize) -> u64 {
        let inputs = self.input.saturating_mul(layers as u64);
        let kept = self.activations.saturating_mul(activations as u64);
        self.layer.saturating_add(inputs).saturating_add(kept)
    }

    /// The fastest checkpointing policy whose [`total`](Self::total) is within `budget`, or `None` if there is none.
    pub fn keep(&self, layers: usize, budget: u64) -> Option<Keep> {
        let spare = budget.checked_sub(self.total(layers, 0))?;
        Some(Keep::Tape { activations: (spare / self.activations.max(1)).min(layers as u64) as usize })
    }
}

struct Work {
    rows: f64,
    longest: f64,
    rank: f64,
    threads: f64,
}

impl Work {
    /// The size, in values, of the lists of groups that the rows attend to in `layer`.
    fn selection(&self, spec: &ModelSpec, layer: usize) -> f64 {
        let Some(indexer) = spec.indexer_for(&spec.layers()[layer]) else { return 0.0 };
        self.rows * (2.0 * (self.longest / indexer.keys.block as f64).min(indexer.top_k as f64) + 6.0)
    }

    /// Value counts for a layer under [`primitives::Fused`]: saved activations, and peak temporaries.
    fn fused(&self, sizes: &Sizes) -> [f64; 2] {
        let &Self { rows, longest, rank, threads } = self;
        let &Sizes { hidden, head_dim, q, kv, block, top_k, expert, .. } = sizes;
        // The inputs and results of both norms; queries, keys, values and their result; angles.
        let mixer = 4.0 * hidden + q + (1.0 + sizes.steps) * (q + 2.0 * kv) + 2.0 * head_dim;
        // Gate and up of each chosen expert, with its row index; the router's weights; the dense block's gate, up,
        // activation and output.
        let feed_forward = top_k * (2.0 * expert + 4.0) + 4.0 * sizes.experts + 3.0 * block + block.min(1.0) * hidden;
        let kept = rows * (mixer + feed_forward + rank * (7.0 + 2.0 * top_k)) + rank * sizes.updates;

        // Results are summed in a fixed order, so in the worst case all of them are buffered.
        let keys = sizes.keys * longest;
        let per_thread = 2.0 * attention::QUERIES as f64 * keys + keys * (4.0 * head_dim + 4.0);
        let mixer_passing = rows * (3.0 * q + 2.0 * sizes.keys * (q + kv)) + threads.min(sizes.heads) * per_thread;
        let running_experts = threads.min(top_k) * (hidden + 2.0 * expert + 2.0 * rank);
        let feed_forward_passing =
            rows * (top_k * (hidden + 1.0) + running_experts + 4.0 * sizes.experts + 3.0 * block);
        let passing =
            rows * (4.0 * hidden + 2.0 * rank + 16.0) + mixer_passing.max(feed_forward_passing) + rank * sizes.updates;
        [kept, passing]
    }

    /// The same counts under [`primitives::Generic`], which saves most intermediate values and the attention weights.
    fn generic(&self, sizes: &Sizes) -> [f64; 2] {
        let &Self { rows, rank, .. } = self;
        let &Sizes { hidden, heads, q, kv, block, top_k, expert, .. } = sizes;
        // A block of queries sees at most the rows up to its end.
        let queries = rows.min(primitives::QUERIES as f64);
        let keys = sizes.keys * (rows + queries) / 2.0;
        let mixer = 6.0 * hidden
            + (8.0 + 2.0 * sizes.steps) * (q + kv)
            + keys * (sizes.weights * heads + 2.0 * kv / queries)
            + 12.0 * heads;
        let feed_forward = top_k * (2.0 * hidden + 8.0 * sizes.activation * expert + 16.0)
            + 10.0 * sizes.experts
            + 6.0 * sizes.activation * block
            + hidden;
        let kept = rows * (mixer + feed_forward + rank * (7.0 + 2.0 * top_k)) + 2.0 * rank * sizes.updates;
        let widest = hidden.max(q).max(block).max(2.0 * expert);
        let passing = rows * (12.0 * widest + 5.0 * sizes.keys * heads * queries + 4.0 * sizes.experts)
            + 3.0 * rank * sizes.updates;
        [kept, passing]
    }
}
