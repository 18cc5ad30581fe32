//! The traits through which blocks access weights and earlier tokens. Serving and training each implement both.

use burn::tensor::backend::Backend;
use coel_kernels::{angles::Angles, images::Coordinates, side::Side};
use coel_weights::{config::DeltaNet, layout::Role};

use crate::{array::Array, ops};

/// Access to the weights of a layer or of the head, and the row-wise operations that an implementation may fuse.
pub trait Operations<B: Backend> {
    fn has(&self, role: Role) -> bool;

    /// `[1, len]`, or `None` if there is no such vector.
    fn vector(&self, role: Role) -> Option<Array<B>>;

    /// A router vector in host memory: the selection bias or the expert scales.
    fn values(&self, role: Role) -> Option<&[f32]>;

    /// `W x` for each row, plus the matrix's [bias](super::bias_of) and the adapter's term.
    fn linear(&self, x: &Array<B>, role: Role) -> Array<B>;

    /// [`linear`](Self::linear) for each role, possibly in parallel.
    fn linears(&self, x: &Array<B>, roles: &[Role]) -> Vec<Array<B>> {
        roles.iter().map(|role| self.linear(x, *role)).collect()
    }

    /// Multiplies each head of a row by its own matrix. Adapters do not change these.
    fn head_linear(&self, x: &Array<B>, role: Role) -> Array<B>;

    /// The dense block or the shared expert.
    fn gated(&self, x: Array<B>) -> Array<B>;

    /// The values of `x`, row by row. No gradient passes through them.
    fn download(&self, x: Array<B>) -> Vec<f32>;

    /// The product of `[batch, m, k]` and `[batch, k, n]`.
    fn matmul(&self, left: Array<B>, right: Array<B>) -> Array<B>;

    /// RMS norm over chunks of `weight`'s width. `weight` gets no gradient.
    fn rms_norm(&self, x: Array<B>, weight: &Array<B>, eps: f32) -> Array<B> {
        ops::rms_norm(x, weight, eps)
    }

    /// Applies RoPE to the first `2 * angles.half()` values of each head.
    fn rotate(&self, x: Array<B>, head_dim: usize, angles: &Angles) -> Array<B> {
        ops::rotate_heads(x, head_dim, angles)
    }

    /// The softmax of each row.
    fn softmax(&self, x: Array<B>) -> Array<B> {
        ops::softmax(x)
    }
}

/// The operations that read earlier tokens. Serving finds those in a cache, and training among the rows of the batch.
pub trait Sequences<B: Backend> {
    /// The rotary position of the first token of each group of `ratio` positions that this batch completes. With a
    /// ratio of 1, the groups are the rows.
    fn coordinates(&self, ratio: usize) -> Vec<Coordinates>;

    /// Causal attention from `q [n, heads * head_dim]`, as `[n, heads * value_dim]`. Without `v`, each value is a
    /// prefix of its key.
    fn attend(&mut self, q: Array<B>, k: Array<B>, v: Option<Array<B>>, how: Attend<B>) -> Array<B>;

    /// Like [`attend`](Self::attend), over the keys and values that an earlier layer has cached.
    fn attend_cached(&mut self, q: Array<B>, how: Attend<B>) -> Array<B>;

    /// Depthwise causal convolution of `x` with `taps [kernel, width]`, whose last row applies to the current token.
    /// Taps are `dilation` tokens apart. Serving keeps earlier rows in the cache `side`, or else in the recurrent
    /// state.
    fn convolve(&mut self, x: Array<B>, taps: Array<B>, dilation: usize, side: Option<Side>) -> Array<B>;

    /// Gathers the pooling inputs of each group of `ratio` positions that this batch completes, in row order: the `len`
    /// rows of `x` up to the group's end, zero-padded before the start of the sequence. Also returns each group's index
    /// in its sequence. `None` if no group is completed.
    fn group_rows(&mut self, side: Side, x: Array<B>, ratio: usize, len: usize) -> Option<(Array<B>, Vec<usize>)>;

    /// Each row's `count` best complete groups, ascending. A score is the sum over heads of `weights[h] * relu(q[h] .
    /// key)`, and ties go to the earlier group. `keys` has a row for each group of [`group_rows`](Self::group_rows).
    fn top_groups(
        &mut self,
        q: Array<B>,
        weights: Option<Array<B>>,
        keys: Option<Array<B>>,
        ratio: usize,
        count: usize,
    ) -> Vec<Vec<usize>>;

    /// The groups that the latest indexer over latent attention chose. The caller carries them to the layers that reuse
    /// them.
    fn selection(&mut self) -> &mut Vec<Vec<usize>>;

    /// The delta rule, `[n, value_width]`. The inputs are queries, keys, values, beta and decay, with a row for each
    /// token. Mamba-2 adds `beta * v` to the state without subtracting the state's prediction.
    fn delta_rule(&mut self, spec: &DeltaNet, inputs: [Array<B>; 5]) -> Array<B>;
}

/// The settings of [`Sequences::attend`].
pub struct Attend<B: Backend> {
    pub head_dim: usize,
    /// Only the first `value_dim` elements of each value are used.
    pub value_dim: usize,
    pub scale: f32,
    /// The sliding window in positions, including the query's own.
    pub window: Option<usize>,
    /// Attention sinks, `[1, heads]`: one extra softmax logit per head, which adds nothing to the output.
    pub sinks: Option<Array<B>>,
    pub groups: Option<Groups<B>>,
}

impl<B: Backend> Attend<B> {
    /// Attention over all earlier positions and whole values, without sinks.
    pub(crate) fn new(head_dim: usize, scale: f32) -> Self {
        Self { head_dim, value_dim: head_dim, scale, window: None, sinks: None, groups: None }
    }
}

/// The groups of `ratio` consecutive positions that rows attend to.
pub struct Groups<B: Backend> {
    pub ratio: usize,
    /// The result of [`Sequences::top_groups`], or `None` for all complete groups.
    pub chosen: Option<Vec<Vec<usize>>>,
    pub keys: GroupKeys<B>,
}

/// The keys that a chosen group contributes to attention.
pub enum GroupKeys<B: Backend> {
    /// A row sees only the positions of its groups, and those after the last complete group.
    Positions,
    /// A row sees its window and one pooled row for each of its groups. Holds the pooled rows of the groups that this
    /// batch completes.
    Pooled(Option<Array<B>>),
}

/// Inputs that the caller looks up by token id, for the layers that need them.
pub struct FromTokens<B: Backend> {
    /// Each token's rows of the n-gram table.
    pub ngrams: Option<Array<B>>,
    /// The experts of a layer with hash routing, `[n * top_k]`.
    pub experts: Option<Vec<u16>>,
}
