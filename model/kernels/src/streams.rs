//! The arguments of operations on several residual streams. A row holds its streams one after the other.

/// The number of streams, and the meaning of the gates with which a block reads and writes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Streams {
    /// Gates come from `stream_gates`. A block reads `sum_s pre[s] * x[s]`. With the block's output `y`, stream `j`
    /// becomes `post[j] * y + sum_i comb[i][j] * x[i]`.
    Mixed(usize),
    /// Gates are logits. A block reads the mean over streams of `sigmoid(gate) * x`, with a gate for each value. It
    /// adds `2 * sigmoid(gate / streams) * y` to each stream, with a gate for each stream.
    Gated(usize),
}

impl Streams {
    pub fn count(self) -> usize {
        let (Self::Mixed(count) | Self::Gated(count)) = self;
        count
    }
}

/// Parameters that turn logits into the gates of [`Streams::Mixed`]. With `z = logit * scale + bias`, a row has, in
/// order:
///
/// - `pre [streams]`: `sigmoid(z) + eps`. The final read, before the output head, has only these gates.
/// - `post [streams]`: `2 * sigmoid(z)`.
/// - `comb [streams, streams]`: the softmax of each row of `z`, plus `eps`. Each Sinkhorn iteration divides the rows
///   and then the columns by their sum plus `eps`. The first one skips the rows.
pub struct StreamGates<'a, V> {
    pub streams: usize,
    /// One for each logit, like the bias.
    pub scale: &'a V,
    pub bias: &'a V,
    pub iterations: usize,
    pub eps: f32,
}

/// The smallest magnitude of a nonzero score in `ngram_gate`, before its square root.
pub const NGRAM_SCORE_MIN: f32 = 1e-6;
