//! Family-independent names for a layer's tensors.

/// The function of a tensor in a layer. The formulas are in the documentation of
/// [`LayerSpec`](crate::config::LayerSpec) and its parts.
///
/// Shapes and meanings are those in which [`LayerWeights`](crate::layer_weights::LayerWeights) gives the tensors,
/// whatever the checkpoint stores. A matrix is `[outputs, inputs]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// The norm before the mixer.
    InputNorm,
    Query,
    QueryBias,
    QueryNorm,
    Key,
    KeyBias,
    KeyNorm,
    Value,
    ValueBias,
    /// The projection that ends the mixer.
    Output,
    OutputBias,
    /// The norm before the feed-forward block.
    FeedForwardNorm,
    Router,
    /// The gate projection of the dense block or the shared expert. `Up` and `Down` are its other projections.
    Gate,
    Up,
    Down,
    /// The `[1, hidden_size]` matrix whose sigmoid scales the shared expert's output.
    SharedGate,
    /// Matrix `[q_width, hidden_size]`. Checkpoints store it inside `Query`.
    AttentionGate,
    /// Vector `[heads]`.
    Sinks,
    /// Matrix `[query_rank, hidden_size]` of latent attention. `QueryNorm` is then `[query_rank]`.
    QueryDown,
    /// Matrix `[kv_rank + rope_dim, hidden_size]`.
    KeyValueDown,
    /// Vector `[kv_rank]`.
    LatentNorm,
    /// `KeyUp` and `ValueUp` as transformers stores them. Only [`layer_tensors`](super::layer_tensors) has this role.
    KeyValueUp,
    /// One matrix `[kv_rank, nope_dim]` per head, stacked; never sliced.
    KeyUp,
    /// One matrix `[value_dim, kv_rank]` per head, stacked; never sliced.
    ValueUp,
    /// Matrix `[conv_width, hidden_size]` of a delta net.
    DeltaInput,
    /// Matrix `[value_width, hidden_size]`.
    DeltaGate,
    /// Matrix `[value_heads, hidden_size]`.
    DeltaBeta,
    /// Matrix `[decay_width, hidden_size]`.
    DeltaAlpha,
    /// Vector `[conv_width * conv_kernel]`: the taps of each channel together, the oldest token's first.
    Convolution,
    /// Vector `[value_heads]`: `-exp(A_log)`.
    DecayRate,
    /// Vector `[decay_width]`.
    DecayBias,
    /// Vector `[value_dim]`, the same for all heads; `[value_width]` in Mamba-2.
    DeltaNorm,
    /// Vector `[hidden_size]`, as are the next five.
    MixerOutputNorm,
    FeedForwardOutputNorm,
    SharedOutputNorm,
    /// The norm before the routed experts, where it is not `FeedForwardNorm`.
    RoutedNorm,
    RoutedOutputNorm,
    /// The norm before the router. It includes Gemma's factor of `1 / sqrt(hidden_size)`.
    RouterNorm,
    /// Vector `[experts]`, as are the next two.
    RouterBias,
    SelectionBias,
    ExpertScales,
    /// Vector `[1]`.
    LayerScale,
    /// Matrix `[count, residual_width]` with gated mixing, and `[count * (2 + count), residual_width]` with Sinkhorn
    /// mixing; never sliced.
    MixerStreamMix,
    /// Vector `[count * (2 + count)]`.
    MixerStreamBias,
    /// Vector `[3]`.
    MixerStreamScale,
    /// Matrix `[rank, residual_width]`.
    MixerStreamDown,
    /// Matrix `[residual_width, rank]`.
    MixerStreamUp,
    FeedForwardStreamMix,
    FeedForwardStreamBias,
    FeedForwardStreamScale,
    FeedForwardStreamDown,
    FeedForwardStreamUp,
    /// One matrix `[output_rank, group_width]` per group of heads, stacked; never sliced.
    OutputDown,
    /// Matrix `[projected_width, hidden_size]`, as is the next.
    PoolValue,
    PoolGate,
    /// Vector `[block * projected_width]`.
    PoolBias,
    /// Vector `[width]`.
    PoolNorm,
    /// This and the next three are the `Pool*` tensors for the indexer's keys.
    IndexPoolValue,
    IndexPoolGate,
    IndexPoolBias,
    IndexPoolNorm,
    /// Matrix `[heads * keys.width, hidden_size]`, or with `query_rank` columns in compressed and latent attention.
    IndexQuery,
    /// Vector `[keys.width]`.
    IndexQueryNorm,
    /// Matrix `[heads, hidden_size]`; never sliced.
    IndexWeights,
    /// Matrix `[residual_width, width]`.
    NgramKey,
    /// Matrix `[hidden_size, width]`.
    NgramValue,
    /// Vector `[residual_width]`, as are the next two.
    NgramKeyNorm,
    NgramQueryNorm,
    NgramConvolutionNorm,
    /// Vector `[residual_width * conv_kernel]`, in the order of `Convolution`.
    NgramConvolution,
    /// Integers `[vocab_size, top_k]`. Only [`layer_tensors`](super::layer_tensors) has this role.
    TokenExperts,
    /// Vector `[conv_width]`.
    ConvolutionBias,
    /// Vector `[value_heads]`: Mamba's D.
    Skip,
    /// Matrix `[rank, hidden_size]`, as is the next. `DeltaAlpha` and `DeltaGate` then have `rank` columns.
    DeltaAlphaDown,
    DeltaGateDown,
    /// Vector `[keys.width]`.
    IndexPoolNormBias,
    /// Matrix `[latent_width, hidden_size]`.
    RoutedDown,
    /// Matrix `[hidden_size, latent_width]`.
    RoutedUp,
    /// This and the next continue `Convolution`, where a checkpoint stores it in three tensors. Only
    /// [`layer_tensors`](super::layer_tensors) has these roles.
    KeyConvolution,
    ValueConvolution,
    /// Matrix `[total_width, hidden_size]`. Only the first layer has this role and the next.
    PerLayerModelProjection,
    /// Vector `[width]`.
    PerLayerInputNorm,
    /// Matrix `[width, hidden_size]`; never sliced.
    PerLayerGate,
    /// Matrix `[hidden_size, width]`.
    PerLayerOutput,
    /// Vector `[hidden_size]`.
    PerLayerOutputNorm,
}

/// The roles with which one block reads and writes the residual streams.
#[derive(Clone, Copy, Debug)]
pub struct StreamRoles {
    pub norm: Role,
    pub mix: Role,
    pub bias: Role,
    pub scale: Role,
    pub down: Role,
    pub up: Role,
}

impl StreamRoles {
    /// The mixer's roles, which the output head also uses.
    pub const MIXER: Self = Self {
        norm: Role::InputNorm,
        mix: Role::MixerStreamMix,
        bias: Role::MixerStreamBias,
        scale: Role::MixerStreamScale,
        down: Role::MixerStreamDown,
        up: Role::MixerStreamUp,
    };
    pub const FEED_FORWARD: Self = Self {
        norm: Role::FeedForwardNorm,
        mix: Role::FeedForwardStreamMix,
        bias: Role::FeedForwardStreamBias,
        scale: Role::FeedForwardStreamScale,
        down: Role::FeedForwardStreamDown,
        up: Role::FeedForwardStreamUp,
    };
}

/// The roles of one [`Pool`](crate::config::Pool).
#[derive(Clone, Copy, Debug)]
pub struct PoolRoles {
    pub value: Role,
    pub gate: Role,
    pub bias: Role,
    pub norm: Role,
}

impl PoolRoles {
    pub const ATTENDED: Self =
        Self { value: Role::PoolValue, gate: Role::PoolGate, bias: Role::PoolBias, norm: Role::PoolNorm };
    pub const INDEX: Self = Self {
        value: Role::IndexPoolValue,
        gate: Role::IndexPoolGate,
        bias: Role::IndexPoolBias,
        norm: Role::IndexPoolNorm,
    };
}
