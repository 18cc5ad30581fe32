//! An upper bound on the executor's working memory, beyond weights and the KV cache.

use coel_weights::{
    config::{FeedForward, Indexer, LayerSpec, Mixer, ModelSpec},
    layout::layer_tensors,
};

use crate::{
    attention::{KEYS, QUERIES},
    cpu::cores,
    matrix::{DEVICE_TILE, HOST_TILE, tile_rows},
};

/// The bound covers the larger of two logit buffers: one row for each of a node's sessions, or one chunk of prompt
/// scoring.
const LOGIT_ROWS: usize = 32;
const LOGIT_VALUES: usize = (32 << 20) / size_of::<f32>();
/// Values in the packing panel that the CPU matmul keeps for each thread, which is as large as a core's L2 cache.
const PANEL: usize = 1 << 19;

/// The size of an f32.
const VALUE_BYTES: u64 = 4;

/// Sizes of f32 buffers that are alive together, as `(count, values of each)`.
type Buffers = Vec<(usize, usize)>;

/// Bytes of working memory on the CPU, with a thread for every core, for batches of up to `rows` rows in sessions of up
/// to `context` tokens.
pub fn scratch_bytes(spec: &ModelSpec, rows: usize, context: usize) -> u64 {
    let threads = cores();
    let tiles = (threads, largest_tile(spec, HOST_TILE) + PANEL);
    bytes(&[activations(spec, rows, context, threads), vec![tiles]].concat())
}

/// Like [`scratch_bytes`] on CUDA: the bytes of each buffer, for the caller to round up to CubeCL's pool pages.
pub fn scratch_buffers(spec: &ModelSpec, rows: usize, context: usize) -> Vec<u64> {
    // Widening slices holds both nibbles, their sum and a reordered copy.
    let buffers = [activations(spec, rows, context, 1), vec![(5, largest_tile(spec, DEVICE_TILE))]].concat();
    buffers.into_iter().flat_map(|(count, values)| vec![VALUE_BYTES * values as u64; count]).collect()
}

fn bytes(buffers: &Buffers) -> u64 {
    buffers.iter().map(|&(count, values)| VALUE_BYTES * count as u64 * values as u64).sum()
}

/// The residual stream plus the buffers of the largest step, since steps run one at a time.
fn activations(spec: &ModelSpec, rows: usize, context: usize, threads: usize) -> Buffers {
    let hidden = spec.hidden_size();
    let vocab = spec.vocab_size();
    let steps = spec.layers().iter().flat_map(|layer| {
        [
            ngrams(layer, rows),
            [groups(layer, rows, context), selection(layer, rows, context)].concat(),
            [mixer(layer, rows, context, threads), selection(layer, rows, context)].concat(),
            feed_forward(layer, rows, hidden),
        ]
    });
    let logit_values_max = LOGIT_VALUES.max(LOGIT_ROWS * vocab);
    let logits = vec![(2, (rows * vocab).min(logit_values_max))];
    let residual = vec![(8, rows * spec.residual_width())];
    let largest_step = steps.chain([logits]).max_by_key(bytes).unwrap_or_default();
    [residual, largest_step].concat()
}

/// The embeddings; keys, queries and values; the convolution's input, terms and output.
fn ngrams(layer: &LayerSpec, rows: usize) -> Buffers {
    let Some(ngrams) = &layer.ngrams else { return Vec::new() };
    vec![(2, rows * ngrams.width()), (6, (rows + ngrams.reach()) * ngrams.channels)]
}

/// Pooling and the indexer's scores.
fn groups(layer: &LayerSpec, rows: usize, context: usize) -> Buffers {
    // Every row may belong to another session and complete a group.
    let pooled = layer.pools().map(|pool| (4, rows * pool.span() * pool.input_width())).max();
    let mut buffers = Vec::from_iter(pooled);
    if let Some(Indexer { heads, keys: pool, .. }) = layer.indexer() {
        let keys = context.div_ceil(pool.block).min(KEYS);
        buffers.extend([(6, rows * heads * pool.width), (2, keys * pool.width), (3, rows.min(QUERIES) * heads * keys)]);
        // Attention's projections are already allocated at this point.
        buffers.extend(layer.attention().map(|attention| (3, rows * attention.q_width())));
    }
    buffers
}

/// The indexer's chosen groups (8 bytes each) and one query block's candidates (16 bytes each, in vectors with up to
/// twice the needed capacity).
fn selection(layer: &LayerSpec, rows: usize, context: usize) -> Buffers {
    let Some(indexer) = layer.indexer() else { return Vec::new() };
    let groups = context.div_ceil(indexer.keys.block);
    // Latent attention keeps a copy for later layers, and the previous indexer's until it is replaced.
    let copies = if layer.latent().is_some() { 6 } else { 2 };
    vec![(copies, rows * groups.min(indexer.top_k)), (8, rows.min(QUERIES) * groups.min(indexer.top_k + KEYS))]
}

fn mixer(layer: &LayerSpec, rows: usize, context: usize, threads: usize) -> Buffers {
    if let Some(net) = layer.delta_net() {
        // The convolution's input, terms and output; queries and keys for each value head; decays; the state and its
        // updates.
        let keys = rows * net.value_heads * net.key_dim;
        return vec![
            (8, (rows + net.conv_kernel) * net.conv_width()),
            (2, keys),
            (3, rows * net.decay_width()),
            (6, layer.state_per_sequence()),
        ];
    }
    let shape = match &layer.mixer {
        Mixer::Attention(attention) => [attention.heads, attention.q_width(), attention.kv_width()],
        Mixer::Compressed(compressed) => [compressed.heads, compressed.q_width(), compressed.head_dim],
        Mixer::Latent(latent) => {
            let widest = latent.row_width().max(latent.head_dim()).max(latent.value_dim);
            [latent.heads, latent.heads * widest, latent.row_width()]
        }
        _ => return Vec::new(),
    };
    let [heads, q_width, kv_width] = shape;
    let queries = rows.min(QUERIES);
    let keys = context.min(KEYS);
    let parallel_blocks = threads.min(rows);
    vec![
        // Projections, and the copies that rotating and storing them makes.
        (if layer.is_plain() { 5 } else { 7 }, rows * q_width),
        (6, rows * kv_width),
        // For each block: keys and values as stored and as f32, scores with their mask, and partial results.
        (4 * parallel_blocks, keys * kv_width),
        (3 * parallel_blocks, heads * queries * keys),
        (6 * parallel_blocks, queries * q_width),
    ]
}

fn feed_forward(layer: &LayerSpec, rows: usize, hidden: usize) -> Buffers {
    let copies = if layer.is_plain() { 4 } else { 6 };
    let block = |rows: usize, width: usize| vec![(copies, rows * width), (3, rows * hidden)];
    match (&layer.feed_forward, layer.experts()) {
        (FeedForward::Dense { width }, _) => block(rows, *width),
        // All experts may be in progress at once.
        (_, Some(experts)) => {
            let shared = experts.shared_width.map(|width| block(rows, width)).unwrap_or_default();
            [block(rows * experts.router.top_k, experts.width), shared].concat()
        }
        _ => Vec::new(),
    }
}

/// Values in the largest tile of any matrix, for a target tile size of `weights` values.
fn largest_tile(spec: &ModelSpec, weights: usize) -> usize {
    let hidden = spec.hidden_size();
    let vocab = spec.vocab_size();
    let widths = spec.layers().iter().flat_map(|layer| {
        let dense = if let FeedForward::Dense { width } = layer.feed_forward { Some(width) } else { None };
        let experts = layer.experts().map(|experts| experts.width.max(experts.shared_width.unwrap_or(0)));
        let latent = layer.latent().map(|latent| latent.q_width().max(latent.value_width()));
        let mixer = latent.or(layer.delta_net().map(|net| net.conv_width()));
        [mixer.or(layer.attention().map(|attention| attention.q_width())), dense, experts]
    });
    let shapes = widths.flatten().flat_map(|width| [(width, hidden), (hidden, width)]).chain([(vocab, hidden)]);
    // With several residual streams, many matrices have no dimension equal to `hidden`.
    let layers_to_scan = if spec.streams().is_some() { 0..spec.layers().len() } else { 0..0 };
    let others =
        layers_to_scan.flat_map(|layer| layer_tensors(spec, layer)).filter_map(|(_, tensor)| match tensor.shape[..] {
            [rows, cols] => Some((rows, cols)),
            _ => None,
        });
    shapes.chain(others).map(|(rows, cols)| tile_rows(weights, cols).min(rows) * cols).max().unwrap_or(0)
}
