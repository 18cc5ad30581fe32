//! Recurrent layers: the pool that holds their state, and the arguments of gated DeltaNet.
//!
//! A slot holds the state of one sequence at one position, for all layers of the pool. A step reads one slot and writes
//! another, so it can be repeated or discarded. The caller tracks which sequence has which slot.

/// The dimensions of a gated DeltaNet layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeltaShape {
    pub key_heads: usize,
    /// A multiple of `key_heads`.
    pub value_heads: usize,
    pub key_dim: usize,
    pub value_dim: usize,
    /// Positions that the convolution reads, including the current one.
    pub taps: usize,
}

impl DeltaShape {
    /// Width of the convolution: all query heads, then all key heads, then all value heads.
    pub fn channels(&self) -> usize {
        2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim
    }

    /// Values in a layer's convolution window, `[taps - 1, channels]`, oldest position first.
    pub fn window_values(&self) -> usize {
        (self.taps - 1) * self.channels()
    }

    /// Values in a layer's delta matrices, `[value_heads, key_dim, value_dim]`.
    pub fn matrix_values(&self) -> usize {
        self.value_heads * self.key_dim * self.value_dim
    }
}

/// The shape of a pool of recurrent state. All values are f32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateShape {
    pub layers: usize,
    pub slots: usize,
    pub delta: DeltaShape,
}

impl StateShape {
    /// Bytes of one slot, over all layers.
    pub fn slot_bytes(&self) -> u64 {
        4 * self.layers as u64 * (self.delta.window_values() + self.delta.matrix_values()) as u64
    }
}

/// Consecutive rows of a batch that continue one sequence.
///
/// Within a batch, several spans may read the same slot, but a slot that one span writes is used by no other. Only the
/// tuned kernels let a span read and write the same slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateSpan {
    pub rows: usize,
    /// The slot with the state before the first row. `None` starts a sequence, whose state is all zeros.
    pub read: Option<u32>,
    /// The slot that receives the state after the last row.
    pub write: u32,
}

/// Added to the sum of squares when queries and keys are scaled to unit length.
pub const L2_EPS: f32 = 1e-6;

/// The update of a head's state `S [key_dim, value_dim]` by one row. With `t = a + step_bias`, the state first decays by
/// `exp(decay[head] * softplus(t))`.
pub enum Rule<'a, V> {
    /// The gated delta rule.
    Delta,
    /// Kimi delta attention: the delta rule with a decay for each row of `S`. `a` and `step_bias` have `value_heads *
    /// key_dim` columns. With a `lower_bound`, the decay is `exp(lower_bound * sigmoid(-decay[head] * t))`.
    ChannelDelta { lower_bound: Option<f32> },
    /// Mamba-2, whose `C`, `B` and `x` are the queries, keys and values, and whose groups are the key heads. `b` is
    /// unused, and queries and keys are not normalized.
    ///
    /// ```text
    /// S = S + outer(k, softplus(t) * v)
    /// y = (transpose(S) q + skip[head] * v) * silu(z)
    /// ```
    ///
    /// `y` is then normed in `key_heads` equal runs, and `norm` has a weight for each of its columns.
    StateSpace {
        /// Added to the convolution before its SiLU, `[channels]`.
        convolution_bias: &'a V,
        /// `D`, `[value_heads]`.
        skip: &'a V,
    },
}

/// The small weights of a gated DeltaNet layer.
pub struct DeltaNet<'a, V> {
    /// `[taps, channels]`. The last tap multiplies the current position.
    pub convolution: &'a V,
    /// `-exp(A_log)`, `[value_heads]`.
    pub decay: &'a V,
    /// `dt_bias`, `[value_heads]`.
    pub step_bias: &'a V,
    /// Weights of the output norm, `[value_dim]`.
    pub norm: &'a V,
    pub eps: f32,
    /// Value head `h` uses key head `h % key_heads` if set, and `h / (value_heads / key_heads)` otherwise.
    pub tiled: bool,
    /// Whether the output is multiplied by `sigmoid(z)` instead of `silu(z)`.
    pub sigmoid_gate: bool,
    pub rule: Rule<'a, V>,
}

impl<'a, V> DeltaNet<'a, V> {
    pub fn new([convolution, decay, step_bias, norm]: [&'a V; 4], eps: f32, tiled: bool) -> Self {
        Self { convolution, decay, step_bias, norm, eps, tiled, sigmoid_gate: false, rule: Rule::Delta }
    }

    /// The vectors, in the order that [`new`](Self::new) takes.
    pub fn vectors(&self) -> [&'a V; 4] {
        [self.convolution, self.decay, self.step_bias, self.norm]
    }

    /// The key head that `value_head` uses.
    pub(crate) fn key_head(&self, shape: DeltaShape, value_head: usize) -> usize {
        if self.tiled { value_head % shape.key_heads } else { value_head / (shape.value_heads / shape.key_heads) }
    }
}
