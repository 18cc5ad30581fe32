//! What the blocks ask of their caller. Serving and training each implement both traits.

use burn::tensor::backend::Backend;
use coel_kernels::{angles::Angles, internal::Side};
use coel_weights::{config::DeltaNet, layout::Role};

use crate::{array::Array, ops};

/// The weights of a layer or of the head, and the operations on single rows that have more than one implementation.
pub trait Operations<B: Backend> {
    fn has(&self, role: Role) -> bool;

    /// `[1, len]`, or `None` if there is no such vector.
    fn vector(&self, role: Role) -> Option<Array<B>>;

    /// A vector that the host reads to choose and weigh experts.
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

    /// The RMS norm of each run of as many values as the constant `weight` has.
    fn rms_norm(&self, x: Array<B>, weight: &Array<B>, eps: f32) -> Array<B> {
        ops::rms_norm(x, weight, eps)
    }

    /// Rotates the start of each head, as far as `angles` reach.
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
    /// The position of each row in its sequence.
    fn positions(&self) -> Vec<usize>;

    /// Causal attention from `q [n, heads * head_dim]`, as `[n, heads * value_dim]`. Without `v`, keys start with their values.
    fn attend(&mut self, q: Array<B>, k: Array<B>, v: Option<Array<B>>, how: Attend<B>) -> Array<B>;

    /// The causal convolution of each column of `x` with that of `taps [kernel, width]`, whose last row is for the current token.
    /// Taps are `dilation` tokens apart. Serving keeps earlier rows in the cache `side`, or else in the recurrent state.
    fn convolve(&mut self, x: Array<B>, taps: Array<B>, dilation: usize, side: Option<Side>) -> Array<B>;

    /// For each group of `ratio` positions that a row completes, in the order of rows: the last `len` rows of `x` up to that one,
    /// with zeros before the start of its sequence, and the group's number. `None` if no row completes a group.
    fn group_rows(&mut self, side: Side, x: Array<B>, ratio: usize, len: usize) -> Option<(Array<B>, Vec<usize>)>;

    /// Each row's `count` best complete groups, ascending. A score is the sum over heads of `weights[h] * relu(q[h] . key)`, and
    /// ties go to the earlier group. `keys` has a row for each group of [`group_rows`](Self::group_rows).
    fn top_groups(
        &mut self,
        q: Array<B>,
        weights: Option<Array<B>>,
        keys: Option<Array<B>>,
        ratio: usize,
        count: usize,
    ) -> Vec<Vec<usize>>;

    /// The delta rule, `[n, value_width]`. The inputs are unit queries and keys, values, beta and decay, with a row for each token.
    fn delta_rule(&mut self, spec: &DeltaNet, inputs: [Array<B>; 5]) -> Array<B>;
}

/// The settings of [`Sequences::attend`].
pub struct Attend<B: Backend> {
    pub head_dim: usize,
    /// How much of a value is used, from its start.
    pub value_dim: usize,
    pub scale: f32,
    /// How many positions a query sees, its own included.
    pub window: Option<usize>,
    /// A further logit for each head, `[1, heads]`, whose value is zero.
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

/// What it means to attend to a group.
pub enum GroupKeys<B: Backend> {
    /// A row sees only the positions of its groups, and those after the last complete group.
    Positions,
    /// A row sees its window and one pooled row for each of its groups. These are the rows of the groups that the batch completes.
    Pooled(Option<Array<B>>),
}

/// What the caller looks up by token id, for a layer that needs it.
pub struct FromTokens<B: Backend> {
    /// Each token's rows of the n-gram table.
    pub ngrams: Option<Array<B>>,
    /// The experts of a layer with hash routing, `[n * top_k]`.
    pub experts: Option<Vec<u16>>,
}
