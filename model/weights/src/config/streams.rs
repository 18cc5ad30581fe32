//! Several residual streams per token (hyper-connections).

/// A residual `X` of `count` streams of `hidden_size` values, stored one after the other. Each stream starts as the
/// token's embedding. A block reads one `input` row from the streams, and its `output` is written to all of them:
///
/// ```text
/// X[j] = post[j] * output + sum over i of carry[i][j] * X[i]
/// ```
///
/// The output head reads its `input` in the same way and writes nothing. All layers of a model have the same `Streams`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Streams {
    /// From 2 to [`COUNT_MAX`](Self::COUNT_MAX).
    pub count: usize,
    pub mixing: Mixing,
}

impl Streams {
    pub(crate) const COUNT_MAX: usize = 8;
}

/// The formulas for a block's `input`, `post` and `carry`. `Norm` is the block's `InputNorm` or `FeedForwardNorm`, or
/// the final norm. `Mix`, `Bias`, `Scale`, `Down` and `Up` are the block's `MixerStream*` or `FeedForwardStream*`
/// tensors.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mixing {
    /// `carry` is the identity, and `Norm` has a weight for each value of each stream.
    ///
    /// ```text
    /// N     = concat(rms(X[i])) * Norm
    /// G     = sigmoid(Up silu(Down N / count))
    /// input = mean over i of G[i] * N[i]
    /// post  = 2 * sigmoid(Mix N / count)                  // the head has no Mix
    /// ```
    Gated { rank: usize },
    /// ```text
    /// [a | b | c] = Mix rms(X)                            // rms over all streams; [count | count | count * count]
    /// pre         = sigmoid(a * Scale[0] + Bias.a) + eps  // the head has only a
    /// input       = Norm(sum over i of pre[i] * X[i])
    /// post        = 2 * sigmoid(b * Scale[1] + Bias.b)
    /// carry[i]    = softmax(c[i] * Scale[2] + Bias.c[i]) + eps
    /// ```
    ///
    /// Each column of `carry` is then divided by its sum plus `eps`. Another `iterations - 1` rounds normalize the rows
    /// and then the columns in the same way. `rms` uses the layer's epsilon.
    Sinkhorn { iterations: usize, eps: f32 },
}
