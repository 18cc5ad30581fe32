//! Declarative description of one decoder layer.
//!
//! A family's file turns `config.json` into one [`LayerSpec`] per layer. Tensor layout, loaders, budgets and executors
//! read these specs and never ask which family a model belongs to. A new operation is a new variant or field here.

use super::{
    Activation, CompressedAttention, Indexer, Ngrams, PerLayerInputs, Pool, QkNorm, QueryScale, Rotary, Streams,
};

/// One pre-norm decoder layer: `x += mixer(norm(x))`, then `x += feed_forward(norm(x))`. One of the two
/// blocks may be absent, together with its norm.
///
/// The formulas in this file name tensors by their [`Role`](crate::layout::Role), in the form that
/// [`LayerWeights`](crate::layer_weights::LayerWeights) gives them. `rms(v)` is `v / sqrt(mean(v * v) + eps)`, and a
/// norm is `rms(v) * weight`.
///
/// Layers exchange a residual of `hidden_size` values per token, or several such [`Streams`] concatenated, followed
/// by any [`PerLayerInputs`]. The same residual passes between pipeline stages.
#[derive(Clone, Debug, PartialEq)]
pub struct LayerSpec {
    pub norm: Norm,
    pub mixer: Mixer,
    pub feed_forward: FeedForward,
    pub cache: CacheKind,
    /// The activation of the dense block, the shared expert and the routed experts.
    pub activation: Activation,
    /// Whether the layer ends with `x *= LayerScale[0]`, after both blocks have been added.
    pub scaled: bool,
    /// `None` for one residual stream.
    pub streams: Option<Streams>,
    /// N-gram embeddings. Only a layer with streams and a delta net can have them.
    pub ngrams: Option<Ngrams>,
    pub per_layer: Option<PerLayerInputs>,
}

impl LayerSpec {
    /// A layer with SwiGLU and without norms or scales on its outputs.
    pub(super) fn new(eps: f32, mixer: Mixer, feed_forward: FeedForward, cache: CacheKind) -> Self {
        let norm = Norm { eps, outputs: false };
        Self {
            norm,
            mixer,
            feed_forward,
            cache,
            activation: Activation::Silu,
            scaled: false,
            streams: None,
            ngrams: None,
            per_layer: None,
        }
    }

    /// The mixer, if it is grouped-query attention.
    pub fn attention(&self) -> Option<&Attention> {
        match &self.mixer {
            Mixer::Attention(attention) => Some(attention),
            _ => None,
        }
    }

    /// The mixer, if it is latent attention.
    pub fn latent(&self) -> Option<&LatentAttention> {
        match &self.mixer {
            Mixer::Latent(latent) => Some(latent),
            _ => None,
        }
    }

    /// The mixer, if it is recurrent.
    pub fn delta_net(&self) -> Option<&DeltaNet> {
        match &self.mixer {
            Mixer::DeltaNet(delta_net) => Some(delta_net),
            _ => None,
        }
    }

    /// The mixer, if it is compressed attention.
    pub fn compressed(&self) -> Option<&CompressedAttention> {
        match &self.mixer {
            Mixer::Compressed(compressed) => Some(compressed),
            _ => None,
        }
    }

    /// The mixer's indexer, if it has one.
    pub fn indexer(&self) -> Option<&Indexer> {
        match &self.mixer {
            Mixer::Attention(attention) => attention.indexer.as_ref(),
            Mixer::Compressed(compressed) => compressed.indexer.as_ref(),
            Mixer::Latent(latent) => latent.indexer.as_ref(),
            Mixer::DeltaNet(_) | Mixer::None => None,
        }
    }

    /// The pool that compressed attention attends to, then the indexer's pool, each if present.
    pub fn pools(&self) -> impl Iterator<Item = Pool> + use<> {
        let attended = self.compressed().and_then(|compressed| compressed.pool);
        attended.into_iter().chain(self.indexer().map(|indexer| indexer.keys))
    }

    /// Values per token that the layer looks up in a table on disk; `None` if it has no table.
    pub fn table_width(&self) -> Option<usize> {
        let per_layer = self.per_layer.filter(PerLayerInputs::is_source).map(|inputs| inputs.total_width());
        self.ngrams.as_ref().map(Ngrams::width).or(per_layer)
    }

    /// The earlier layer whose keys and values this one attends to, if it has none of its own.
    pub fn kv_from(&self) -> Option<usize> {
        self.attention()?.kv_from
    }

    /// Whether the layer needs token ids as well as the residual.
    pub fn reads_tokens(&self) -> bool {
        self.table_width().is_some() || self.experts().is_some_and(|experts| experts.router.hashed)
    }

    /// The layer's rotary embedding and the number of rotated values per head, the argument of [`Rotary::frequencies`].
    /// `None` for a layer without attention.
    pub fn rotary(&self) -> Option<(&Rotary, usize)> {
        match &self.mixer {
            Mixer::Attention(attention) => Some((&attention.rotary, attention.rotary_dim)),
            Mixer::Latent(latent) => Some((&latent.rotary, latent.rope_dim)),
            Mixer::Compressed(compressed) => Some((&compressed.rotary, compressed.rope_dim)),
            Mixer::DeltaNet(_) | Mixer::None => None,
        }
    }

    /// Values cached per token: a key and a value row, one latent row, or none.
    pub fn cached_per_token(&self) -> usize {
        match &self.mixer {
            Mixer::Attention(Attention { kv_from: Some(_), .. }) => 0,
            Mixer::Attention(attention) => 2 * attention.kv_width(),
            Mixer::Latent(latent) => latent.row_width(),
            Mixer::Compressed(compressed) => compressed.head_dim,
            Mixer::DeltaNet(_) | Mixer::None => 0,
        }
    }

    /// The number of f32 values of recurrent state per sequence; 0 for attention.
    pub fn state_per_sequence(&self) -> usize {
        self.delta_net().map_or(0, |net| net.window_values() + net.matrix_values())
    }

    /// Whether the layer consists only of what the Llama, Mixtral and Qwen3 families have: attention that rotates whole
    /// heads, SwiGLU without biases, a softmax router and at most a gated shared expert.
    pub fn is_plain(&self) -> bool {
        let has_plain_attention = self.attention().is_some_and(|attention| {
            let Attention { output_gate, sinks, value_norm, value_from_key, rotary_dim, head_dim, .. } = *attention;
            let has_extras = output_gate || sinks || value_norm || value_from_key || attention.indexer.is_some();
            !has_extras && rotary_dim == head_dim
        });
        let has_plain_experts = self.experts().is_none_or(|Experts { shared, biases, router, .. }| {
            *shared == Shared::Gated && !biases && *router == Router::softmax(router.top_k, router.normalize)
        });
        let has_plain_residual = !self.norm.outputs && !self.scaled && self.streams.is_none();
        has_plain_attention && has_plain_experts && has_plain_residual && self.activation == Activation::Silu
    }

    /// The routed experts, if the layer has any.
    pub fn experts(&self) -> Option<&Experts> {
        match &self.feed_forward {
            FeedForward::Sparse(experts) => Some(experts),
            FeedForward::Dense { .. } | FeedForward::None => None,
        }
    }
}

/// The RMS norms around the mixer and the feed-forward block.
#[derive(Clone, Debug, PartialEq)]
pub struct Norm {
    /// Added to the mean square. The norms of queries and keys use it too.
    pub eps: f32,
    /// Whether each block's output is normed before it is added to the residual: `x += MixerOutputNorm(mixer(..))` and
    /// `x += FeedForwardOutputNorm(feed_forward(..))`.
    pub outputs: bool,
}

/// The block that moves information between tokens.
#[derive(Clone, Debug, PartialEq)]
pub enum Mixer {
    Attention(Attention),
    Latent(LatentAttention),
    DeltaNet(DeltaNet),
    Compressed(CompressedAttention),
    /// The layer has only a feed-forward block.
    None,
}

/// Causal grouped-query attention. Queries and keys are projected, normed, clipped and rotated, in that order.
///
/// Scores are scaled by `1 / sqrt(head_dim)`, or by the model's [`Multipliers`](super::Multipliers) if it has them. The
/// layers of one model may differ in `head_dim`, `kv_heads` and `rotary`.
#[derive(Clone, Debug, PartialEq)]
pub struct Attention {
    /// Query heads; a multiple of `kv_heads`.
    pub heads: usize,
    pub kv_heads: usize,
    /// Values per head; even.
    pub head_dim: usize,
    /// Whether the query, key and value projections have biases.
    pub qkv_bias: bool,
    /// Whether the output projection has a bias.
    pub o_bias: bool,
    pub qk_norm: Option<QkNorm>,
    /// Queries, keys and values are clamped to `-clip_qkv..=clip_qkv`.
    pub clip_qkv: Option<f32>,
    pub rotary: Rotary,
    /// The first `rotary_dim` values of each query and key head are rotated, value `i` with value `i + rotary_dim / 2`.
    /// The rest pass unchanged, without [`Rotary::magnitude`]. Even, at most `head_dim`, and possibly 0.
    pub rotary_dim: usize,
    /// Whether the heads' output is multiplied, value by value, by `sigmoid(AttentionGate x)` before the output
    /// projection. `x` is the normed input from which queries are projected.
    pub output_gate: bool,
    /// Whether the softmax of head `h` has one more logit, `Sinks[h]`, whose value row is zero. Unlike the scores, it
    /// is not scaled.
    pub sinks: bool,
    /// Whether each value head is replaced by its `rms`, without a weight, before it is cached.
    pub value_norm: bool,
    /// Whether the layer has no value projection, and values start as the key projection's output before its norm and
    /// rotation. Keys and values differ after those steps, so both are cached.
    pub value_from_key: bool,
    /// With an indexer, a token attends only to the tokens of the chosen blocks and to those after the last complete
    /// block.
    pub indexer: Option<Indexer>,
    /// An earlier layer with the same heads and cache, if this layer projects only queries and attends to that layer's
    /// keys and values. The layers from that one to this one must run in the same stage. Requires per-head norms, and
    /// excludes clipping, a gate and an indexer.
    pub kv_from: Option<usize>,
}

impl Attention {
    /// Attention that rotates whole heads, without biases, norms, clipping, gate or sinks.
    pub(super) fn new(heads: usize, kv_heads: usize, head_dim: usize, rotary: Rotary) -> Self {
        Self {
            heads,
            kv_heads,
            head_dim,
            qkv_bias: false,
            o_bias: false,
            qk_norm: None,
            clip_qkv: None,
            rotary,
            rotary_dim: head_dim,
            output_gate: false,
            sinks: false,
            value_norm: false,
            value_from_key: false,
            indexer: None,
            kv_from: None,
        }
    }

    /// Width of all query heads together.
    pub fn q_width(&self) -> usize {
        self.heads * self.head_dim
    }

    /// Width of all key (or value) heads together.
    pub fn kv_width(&self) -> usize {
        self.kv_heads * self.head_dim
    }
}

/// Multi-head latent attention (MLA), without biases. For the normed input `x` of a token, in the absorbed form:
///
/// ```text
/// q         = Query x, or Query QueryNorm(QueryDown x) with a query_rank   // per head: [nope_dim | rope_dim]
/// [c | k]   = KeyValueDown x                                               // [kv_rank | rope_dim]
/// row       = [LatentNorm(c) | rotate(k)]                                  // cached; one for all heads
/// query[h]  = [KeyUp[h] q[h].nope | rotate(q[h].rope)]                     // as wide as a row
/// mixed[h]  = sum over t of softmax(score_scale * query[h] . row[t]) * row[t][..kv_rank]
/// out       = Output concat(ValueUp[h] mixed[h])
/// ```
///
/// `rotate` applies RoPE, pairing value `i` with value `i + rope_dim / 2`, as in [`Attention`].
#[derive(Clone, Debug, PartialEq)]
pub struct LatentAttention {
    pub heads: usize,
    /// Width of the compressed query; `None` if queries are projected in one step.
    pub query_rank: Option<usize>,
    /// Width of the compressed keys and values.
    pub kv_rank: usize,
    /// Values of a query head that are not rotated.
    pub nope_dim: usize,
    /// Values of a query head that are rotated; even, and possibly 0.
    pub rope_dim: usize,
    /// Values of a head's output.
    pub value_dim: usize,
    /// The epsilon of `QueryNorm` and `LatentNorm`, which may differ from the layer's.
    pub norm_eps: f32,
    /// Multiplies scores. It includes YaRN's `mscale_all_dim`.
    pub score_scale: f32,
    pub rotary: Rotary,
    /// Restricts the attended tokens as in [`Attention`]. Requires a `query_rank`.
    pub indexer: Option<Indexer>,
    /// The nearest earlier layer with an indexer, if this layer has none and attends to the tokens chosen there. The
    /// layers from that one to this one all have latent attention, and must run in the same stage.
    pub selection_from: Option<usize>,
    /// Multiplies `query[h]`.
    pub query_scale: Option<QueryScale>,
}

impl LatentAttention {
    /// Values of one projected query head.
    pub fn head_dim(&self) -> usize {
        self.nope_dim + self.rope_dim
    }

    /// Width of all projected query heads together.
    pub fn q_width(&self) -> usize {
        self.heads * self.head_dim()
    }

    /// Width of the row that is cached for a token, and of one absorbed query head.
    pub fn row_width(&self) -> usize {
        self.kv_rank + self.rope_dim
    }

    /// Width of the input of the output projection.
    pub fn value_width(&self) -> usize {
        self.heads * self.value_dim
    }
}

/// A gated delta net: linear attention whose state has a fixed size. For the normed input `x` of token `t`:
///
/// ```text
/// u[t]        = DeltaInput x                         // conv_width channels; zero before the first token
/// [q | k | v] = silu(sum over j of Convolution[channel * conv_kernel + j] * u[t - (conv_kernel - 1) + j])
/// q[g]        = q[g] / sqrt(sum(q[g]^2) + L2_EPS) / sqrt(key_dim)          // for each key head g
/// k[g]        = k[g] / sqrt(sum(k[g]^2) + L2_EPS)
/// beta        = sigmoid(DeltaBeta x)                                       // one per value head
/// decay       = exp(DecayRate * softplus(DeltaAlpha x + DecayBias))        // DecayRate is negative
///
/// // For each value head h, with g = key_head(h) and its state S: [key_dim, value_dim], zero at first.
/// S           = decay[h] * S
/// S           = S + outer(k[g], beta[h] * (v[h] - transpose(S) k[g]))
/// o[h]        = DeltaNorm(transpose(S) q[g]) * silu((DeltaGate x)[h])      // the layer's eps
/// out         = Output concat(o[h])
/// ```
///
/// `softplus(a)` is `a` above 20 and `ln(1 + exp(a))` otherwise. Other [`Recurrence`]s change some of these steps.
#[derive(Clone, Debug, PartialEq)]
pub struct DeltaNet {
    /// Heads of queries, and of keys.
    pub key_heads: usize,
    /// A multiple of `key_heads`.
    pub value_heads: usize,
    pub key_dim: usize,
    pub value_dim: usize,
    /// Tokens that the convolution reads, the current one included.
    pub conv_kernel: usize,
    /// Whether value heads cycle through the key heads (0, 1, 0, 1), as in GGUF files, instead of being grouped by key
    /// head (0, 0, 1, 1). Only [`key_head`](Self::key_head) depends on it.
    pub tiled_values: bool,
    /// Whether `DeltaGate x` passes through a sigmoid in place of `silu`.
    pub sigmoid_gate: bool,
    pub recurrence: Recurrence,
}

/// The state update of a [`DeltaNet`]. All kinds have the same convolution window and state matrices.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Recurrence {
    /// The gated delta rule, with one decay per head.
    Delta,
    /// The delta rule with one decay per key channel (Kimi delta attention). There are as many key heads as value
    /// heads, and no `DeltaInput`. These steps differ:
    ///
    /// ```text
    /// u[t]        = [Query x | Key x | Value x]
    /// a           = DeltaAlpha (DeltaAlphaDown x) + DecayBias              // [value_heads, key_dim]
    /// decay[h][i] = exp(DecayRate[h] * softplus(a[h][i]))                  // without a lower_bound
    /// decay[h][i] = exp(lower_bound * sigmoid(-DecayRate[h] * a[h][i]))    // with one, which is negative
    /// S[i]        = decay[h][i] * S[i]
    /// o[h]        = DeltaNorm(transpose(S) q[h]) * sigmoid((DeltaGate (DeltaGateDown x))[h])
    /// ```
    ChannelDelta {
        /// Outputs of `DeltaAlphaDown` and of `DeltaGateDown`.
        rank: usize,
        lower_bound: Option<f32>,
    },
    /// Mamba-2. Its C is `q` here, its B is `k`, its x is `v`, and its groups are the key heads. `ConvolutionBias` is
    /// added before the convolution's `silu`. `q` and `k` are not normalized or scaled, and there is no `DeltaBeta`.
    ///
    /// ```text
    /// step = softplus(DeltaAlpha x + DecayBias)
    /// S    = exp(DecayRate[h] * step[h]) * S + outer(k[g], step[h] * v[h])
    /// y[h] = (transpose(S) q[g] + Skip[h] * v[h]) * silu((DeltaGate x)[h])
    /// out  = Output (DeltaNorm * concat over g of rms(concat(y[h] of key head g)))
    /// ```
    Mamba2,
}

impl DeltaNet {
    /// Added to the sum of squares of a query or key head.
    pub const L2_EPS: f32 = 1e-6;

    /// Width of all key (or query) heads together.
    pub fn key_width(&self) -> usize {
        self.key_heads * self.key_dim
    }

    /// Width of all value heads together.
    pub fn value_width(&self) -> usize {
        self.value_heads * self.value_dim
    }

    /// Channels of the convolution: queries, keys and values, in that order.
    pub fn conv_width(&self) -> usize {
        2 * self.key_width() + self.value_width()
    }

    /// Outputs of `DeltaAlpha`: the number of decays per token.
    pub fn decay_width(&self) -> usize {
        if matches!(self.recurrence, Recurrence::ChannelDelta { .. }) { self.key_width() } else { self.value_heads }
    }

    /// The query and key head that value head `head` uses.
    pub fn key_head(&self, head: usize) -> usize {
        if self.tiled_values { head % self.key_heads } else { head / (self.value_heads / self.key_heads) }
    }

    /// Values in the convolution's state: its inputs for the last `conv_kernel - 1` tokens.
    pub fn window_values(&self) -> usize {
        (self.conv_kernel - 1) * self.conv_width()
    }

    /// Values in the state matrices of all heads.
    pub fn matrix_values(&self) -> usize {
        self.value_width() * self.key_dim
    }
}

/// The block that transforms each token independently. Dense blocks and experts compute `down(activation(gate(x),
/// up(x)))`, or `down(activation(up(x)))` if the activation is not [gated](Activation::is_gated).
#[derive(Clone, Debug, PartialEq)]
pub enum FeedForward {
    /// One block for every token.
    Dense {
        width: usize,
    },
    Sparse(Experts),
    /// The layer has only a mixer.
    None,
}

/// A mixture of experts.
#[derive(Clone, Debug, PartialEq)]
pub struct Experts {
    /// Routed experts in the layer.
    pub count: usize,
    /// Intermediate width of a routed expert.
    pub width: usize,
    /// Intermediate width of the shared expert, which every token passes through.
    pub shared_width: Option<usize>,
    /// Ignored if there is no shared expert.
    pub shared: Shared,
    /// Whether the three projections of a routed expert have biases. The router's weight multiplies the down bias too.
    pub biases: bool,
    pub router: Router,
    /// The width of the routed experts' input and output, if they work in a latent space. At most `hidden_size`. For
    /// the normed input `n`, their combined output is then `RoutedUp (weighted sum of expert(RoutedDown n))`. The
    /// router and the shared expert still read `n`.
    pub latent_width: Option<usize>,
}

impl Experts {
    /// Routed experts without biases and without a shared one.
    pub(super) fn new(count: usize, width: usize, router: Router) -> Self {
        Self { count, width, shared_width: None, shared: Shared::Gated, biases: false, router, latent_width: None }
    }
}

/// The formula that combines the shared expert's output with the weighted sum of the routed experts. `x` is the
/// residual and `n` is `FeedForwardNorm(x)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shared {
    /// `routed(n) + sigmoid(SharedGate n) * shared(n)`.
    Gated,
    /// `routed(n) + shared(n)`.
    Added,
    /// Two branches with their own norms: `SharedOutputNorm(shared(n)) + RoutedOutputNorm(routed(RoutedNorm(x)))`. The
    /// router reads `RouterNorm(x)`, not the experts' input. The routed sum is normed, so it needs the same relative
    /// precision however small it is.
    Normed,
}

/// Chooses `top_k` experts for a token and weights them:
///
/// ```text
/// scores  = scoring(Router x + RouterBias)
/// chosen  = the top_k of scores + SelectionBias, among the experts of the kept groups
/// weights = scores[chosen], divided by their sum (plus 1e-20 except after a softmax) if normalize
/// weights = weights * scale * ExpertScales[chosen]
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Router {
    pub top_k: usize,
    /// Whether the weights of the chosen experts are rescaled to sum to 1.
    pub normalize: bool,
    pub scoring: Scoring,
    /// Whether the layer has a `RouterBias`.
    pub bias: bool,
    /// Whether the layer has a `SelectionBias`, which changes the choice but not the weights.
    pub selection_bias: bool,
    /// `None` if every expert can be chosen.
    pub groups: Option<Groups>,
    /// Positive; 1 in most families.
    pub scale: f32,
    /// Whether the layer has `ExpertScales`.
    pub expert_scales: bool,
    /// Hash routing: `chosen` is the token's row of `TokenExperts`, regardless of the scores. The layer then has no
    /// `SelectionBias`. If the row lists an expert more than once, its weights are added.
    pub hashed: bool,
}

impl Router {
    /// A softmax router without biases, groups or scales.
    pub(super) fn softmax(top_k: usize, normalize: bool) -> Self {
        Self {
            top_k,
            normalize,
            scoring: Scoring::Softmax,
            bias: false,
            selection_bias: false,
            groups: None,
            scale: 1.0,
            expert_scales: false,
            hashed: false,
        }
    }
}

/// The function from router logits to scores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scoring {
    /// Over all experts.
    Softmax,
    /// Elementwise.
    Sigmoid,
    /// `sqrt(softplus(logit))`, with the `softplus` of [`DeltaNet`].
    SqrtSoftplus,
}

/// Experts in `count` equal groups of consecutive indices, at least two in each. A group's score is the sum of its two
/// highest `scores + SelectionBias`, and only experts of the `kept` best groups can be chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Groups {
    pub count: usize,
    /// Less than `count`. The kept groups hold at least `top_k` experts in total.
    pub kept: usize,
}

/// The per-sequence cache of a layer. Layers of equal kind can share a page table, even if their rows differ in width.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CacheKind {
    /// Keys and values of every token.
    Full,
    /// Keys and values of this many most recent tokens, the current one included.
    Window(usize),
    /// One row of [`LatentAttention::row_width`] values for every token, paged like `Full`.
    Latent,
    /// [`LayerSpec::state_per_sequence`] values, regardless of the sequence length. Unlike pages, this state cannot be
    /// truncated to an earlier position.
    Recurrent,
    /// No cache, in a layer without a mixer.
    None,
}

impl CacheKind {
    /// The attention window in tokens, including the current one; `None` if unlimited.
    pub fn window(self) -> Option<usize> {
        match self {
            Self::Full | Self::Latent | Self::Recurrent | Self::None => None,
            Self::Window(tokens) => Some(tokens),
        }
    }
}
