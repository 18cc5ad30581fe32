//! Attention that pools blocks of tokens into entries, and attends to the best blocks only.

use super::Rotary;

/// Turns each block of `block` consecutive tokens into one entry of `width` values. Entry `e` covers the tokens from
/// `e * block`, so the token at position `t` sees `(t + 1) / block` entries.
///
/// An entry is `Norm(pooled)`, rotated like a key of the layer at position `e * block`. `Value`, `Gate`, `Bias` and
/// `Norm` are the layer's `Pool*` or `IndexPool*` tensors, and `x` is the mixer's input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool {
    pub block: usize,
    pub width: usize,
    pub pooling: Pooling,
    /// Whether each token is normed before pooling, and the entry is not. `Value x[t]` is then replaced by its layer
    /// norm, `rms(v - mean(v)) * Norm + IndexPoolNormBias`, with [`TOKEN_NORM_EPS`](Self::TOKEN_NORM_EPS). Only the
    /// indexer of latent attention does this, with `Softmax` or with the `Mean` of blocks of one token.
    pub token_norm: bool,
}

/// The per-channel reduction over the tokens of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pooling {
    /// The mean of `Value x[t]`.
    Mean,
    /// The sum of `Value x[t]`, weighted by the softmax over `t` of `Gate x[t] + Bias[t % block]`.
    Softmax,
    /// Like `Softmax` with projections of `2 * width` values. One softmax spans the first halves of the previous block,
    /// if there is one, and the second halves of the entry's own block.
    Overlapping,
}

impl Pool {
    pub const TOKEN_NORM_EPS: f32 = 1e-6;

    /// Outputs of `Value`, and of `Gate` if there is one.
    pub fn projected_width(&self) -> usize {
        if self.pooling == Pooling::Overlapping { 2 * self.width } else { self.width }
    }

    /// Outputs of `Value` and `Gate` together.
    pub fn input_width(&self) -> usize {
        if self.pooling == Pooling::Mean { self.width } else { 2 * self.projected_width() }
    }

    /// The number of tokens that one entry depends on.
    pub fn span(&self) -> usize {
        if self.pooling == Pooling::Overlapping { 2 * self.block } else { self.block }
    }
}

/// Chooses the `top_k` blocks with the highest scores among those that a token sees. Ties go to the earlier block.
///
/// ```text
/// score[e] = sum over h of w[h] * relu(rotate(q[h]) . key[e]) / sqrt(keys.width)
/// ```
///
/// | Mixer | `q[h]` | `w` |
/// |---|---|---|
/// | [`Attention`](super::Attention) | `IndexQueryNorm((IndexQuery x)[h])` | 1 |
/// | [`CompressedAttention`] | `(IndexQuery r)[h]` | `IndexWeights x / sqrt(heads)` |
/// | [`LatentAttention`](super::LatentAttention) | `(IndexQuery QueryNorm(QueryDown x))[h]` | The same |
///
/// `rotate` is the mixer's own RoPE, applied to the same number of values as in the mixer's heads. In latent
/// attention, these are the first `rope_dim` values of `q[h]` and `key[e]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Indexer {
    pub heads: usize,
    /// The pool that produces `key[e]`. Its width equals that of a query head.
    pub keys: Pool,
    /// Counted in blocks.
    pub top_k: usize,
}

/// Attention over a window of recent tokens and over pooled entries of all tokens. One row is both key and value for
/// all heads. For the normed input `x` of a token:
///
/// ```text
/// r        = QueryNorm(QueryDown x)
/// q[h]     = rotate(rms((Query r)[h]))
/// row      = rotate(LatentNorm(KeyValueDown x))
/// rows     = the last `window` rows, and the entries of `pool` that the token sees and the indexer chooses
/// mixed[h] = unrotate(sum over rows of softmax(q[h] . row / sqrt(head_dim), Sinks[h]) * row)
/// out      = Output concat(OutputDown[g] concat(mixed[h] of group g))
/// ```
///
/// `rotate` applies RoPE to the last `rope_dim` values in adjacent pairs, `2i` with `2i + 1`. `unrotate` applies the
/// inverse rotation for the query's position. Sinks work as in [`Attention`](super::Attention), and all norms use the
/// layer's epsilon.
#[derive(Clone, Debug, PartialEq)]
pub struct CompressedAttention {
    pub heads: usize,
    pub head_dim: usize,
    /// Even, and at most `head_dim`.
    pub rope_dim: usize,
    pub query_rank: usize,
    /// Groups of consecutive heads; divides `heads`.
    pub output_groups: usize,
    /// Outputs of `OutputDown` for each group.
    pub output_rank: usize,
    /// The sliding window in tokens, including the current one.
    pub window: usize,
    /// The pool of attended entries, whose width is `head_dim`. `None` if the layer has only the window.
    pub pool: Option<Pool>,
    /// Chooses among the blocks of `pool`. `None` if all entries are attended to.
    pub indexer: Option<Indexer>,
    /// Its [`magnitude`](Rotary::magnitude) is always 1.
    pub rotary: Rotary,
}

impl CompressedAttention {
    /// Width of all query heads together.
    pub fn q_width(&self) -> usize {
        self.heads * self.head_dim
    }

    /// Width of the heads of one output group.
    pub fn group_width(&self) -> usize {
        self.q_width() / self.output_groups
    }

    /// Width of the input of `Output`.
    pub fn output_width(&self) -> usize {
        self.output_groups * self.output_rank
    }
}
