//! The table of a layer's tensors: the role, name and shape of each, derived from the layer's spec.

use super::{LayerNames, SHARED_GATE, TensorSpec};
use crate::config::{
    Attention, DeltaNet, Experts, FeedForward, LatentAttention, LayerSpec, Mixer, QkNorm, Shared, Storage,
};

/// What a layer uses a tensor for. The formulas are in the documentation of [`LayerSpec`] and its parts.
///
/// Shapes and meanings are those in which [`LayerWeights`](crate::layer_weights::LayerWeights) gives the tensors, whatever
/// the checkpoint stores. A matrix is `[outputs, inputs]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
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
    /// Of the dense block or of the shared expert, as are `Up` and `Down`.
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
    /// Matrix `[value_heads, hidden_size]`.
    DeltaAlpha,
    /// Vector `[conv_width * conv_kernel]`: the taps of each channel together, the oldest token's first.
    Convolution,
    /// Vector `[value_heads]`: `-exp(A_log)`.
    DecayRate,
    /// Vector `[value_heads]`.
    DecayBias,
    /// Vector `[value_dim]`, the same for all heads.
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
}

/// The tensors of a layer, except those of its routed experts.
///
/// This is the order of the tensors in the layer's blob, so changing it changes the ids of stored models.
pub(super) fn table(names: &LayerNames, layer: &LayerSpec, hidden: usize, storage: Storage) -> Vec<(Role, TensorSpec)> {
    let mut table = Table { names, hidden, tensors: Vec::new() };
    table.norm(Role::InputNorm, "input_layernorm");
    if layer.norm.outputs {
        table.norm(Role::MixerOutputNorm, "post_attention_layernorm");
        table.norm(Role::FeedForwardNorm, "pre_feedforward_layernorm");
        table.norm(Role::FeedForwardOutputNorm, "post_feedforward_layernorm");
    } else {
        table.norm(Role::FeedForwardNorm, "post_attention_layernorm");
    }
    match &layer.mixer {
        Mixer::Attention(spec) => table.attention(spec),
        Mixer::Latent(spec) => table.latent(spec, storage),
        Mixer::DeltaNet(spec) => table.delta_net(spec),
    }
    match &layer.feed_forward {
        FeedForward::Dense { width } => table.gated(names.dense(hidden, *width)),
        FeedForward::Sparse(experts) => table.sparse(experts),
    }
    if layer.scaled {
        table.add(Role::LayerScale, "layer_scalar", &[1]);
    }
    table.tensors
}

/// A layer's table while it is built.
struct Table<'a> {
    names: &'a LayerNames,
    hidden: usize,
    tensors: Vec<(Role, TensorSpec)>,
}

impl Table<'_> {
    fn add(&mut self, role: Role, suffix: &str, shape: &[usize]) {
        self.tensors.push((role, TensorSpec::new(self.names.of(suffix), shape)));
    }

    fn norm(&mut self, role: Role, module: &str) {
        self.add(role, &format!("{module}.weight"), &[self.hidden]);
    }

    fn gated(&mut self, tensors: [TensorSpec; 3]) {
        self.tensors.extend([Role::Gate, Role::Up, Role::Down].into_iter().zip(tensors));
    }

    fn attention(&mut self, spec: &Attention) {
        let (q, kv, hidden) = (spec.q_width(), spec.kv_width(), self.hidden);
        // With a gate, each head has its query rows and then as many rows of the gate.
        let queries = if spec.output_gate { 2 * q } else { q };
        let projections = [
            ("o_proj", Role::Output, [hidden, q], spec.o_bias.then_some(Role::OutputBias)),
            ("q_proj", Role::Query, [queries, hidden], spec.qkv_bias.then_some(Role::QueryBias)),
            ("k_proj", Role::Key, [kv, hidden], spec.qkv_bias.then_some(Role::KeyBias)),
            ("v_proj", Role::Value, [kv, hidden], spec.qkv_bias.then_some(Role::ValueBias)),
        ];
        for (module, role, shape, bias) in projections {
            if role == Role::Value && spec.value_from_key {
                continue;
            }
            self.add(role, &format!("self_attn.{module}.weight"), &shape);
            if let Some(role) = bias {
                self.add(role, &format!("self_attn.{module}.bias"), &shape[..1]);
            }
        }
        if let Some(norm) = spec.qk_norm {
            self.add(Role::QueryNorm, "self_attn.q_norm.weight", &[norm_width(norm, spec.head_dim, q)]);
            self.add(Role::KeyNorm, "self_attn.k_norm.weight", &[norm_width(norm, spec.head_dim, kv)]);
        }
        if spec.sinks {
            self.add(Role::Sinks, "self_attn.sinks", &[spec.heads]);
        }
    }

    fn latent(&mut self, spec: &LatentAttention, storage: Storage) {
        let (LatentAttention { heads, kv_rank, nope_dim, value_dim, .. }, hidden) = (spec, self.hidden);
        self.add(Role::Output, "self_attn.o_proj.weight", &[hidden, spec.value_width()]);
        match spec.query_rank {
            Some(rank) => {
                self.add(Role::QueryDown, "self_attn.q_a_proj.weight", &[rank, hidden]);
                self.add(Role::QueryNorm, "self_attn.q_a_layernorm.weight", &[rank]);
                self.add(Role::Query, "self_attn.q_b_proj.weight", &[spec.q_width(), rank]);
            }
            None => self.add(Role::Query, "self_attn.q_proj.weight", &[spec.q_width(), hidden]),
        }
        self.add(Role::KeyValueDown, "self_attn.kv_a_proj_with_mqa.weight", &[spec.row_width(), hidden]);
        self.add(Role::LatentNorm, "self_attn.kv_a_layernorm.weight", &[*kv_rank]);
        if storage.split_key_value_up {
            self.add(Role::KeyUp, "self_attn.k_b_proj.weight", &[heads * kv_rank, *nope_dim]);
            self.add(Role::ValueUp, "self_attn.v_b_proj.weight", &[spec.value_width(), *kv_rank]);
        } else {
            self.add(Role::KeyValueUp, "self_attn.kv_b_proj.weight", &[heads * (nope_dim + value_dim), *kv_rank]);
        }
    }

    fn delta_net(&mut self, spec: &DeltaNet) {
        let (channels, values, heads, hidden) = (spec.conv_width(), spec.value_width(), spec.value_heads, self.hidden);
        self.add(Role::Output, "linear_attn.out_proj.weight", &[hidden, values]);
        self.add(Role::DeltaInput, "linear_attn.in_proj_qkv.weight", &[channels, hidden]);
        self.add(Role::DeltaGate, "linear_attn.in_proj_z.weight", &[values, hidden]);
        self.add(Role::DeltaBeta, "linear_attn.in_proj_b.weight", &[heads, hidden]);
        self.add(Role::DeltaAlpha, "linear_attn.in_proj_a.weight", &[heads, hidden]);
        self.add(Role::Convolution, "linear_attn.conv1d.weight", &[channels, 1, spec.conv_kernel]);
        self.add(Role::DecayRate, "linear_attn.A_log", &[heads]);
        self.add(Role::DecayBias, "linear_attn.dt_bias", &[heads]);
        self.add(Role::DeltaNorm, "linear_attn.norm.weight", &[spec.value_dim]);
    }

    fn sparse(&mut self, experts: &Experts) {
        let (router, count, hidden) = (self.names.router_module(), experts.count, self.hidden);
        self.add(Role::Router, &format!("{router}.weight"), &[count, hidden]);
        if experts.router.bias {
            self.add(Role::RouterBias, &format!("{router}.bias"), &[count]);
        }
        if experts.router.selection_bias {
            self.add(Role::SelectionBias, &format!("{router}.e_score_correction_bias"), &[count]);
        }
        if experts.router.expert_scales {
            self.add(Role::ExpertScales, "router.per_expert_scale", &[count]);
        }
        let Some(width) = experts.shared_width else { return };
        self.gated(self.names.shared_expert(hidden, width));
        match experts.shared {
            Shared::Gated => self.add(Role::SharedGate, SHARED_GATE, &[1, hidden]),
            Shared::Added => {}
            Shared::Normed => {
                self.add(Role::RouterNorm, "router.scale", &[hidden]);
                self.norm(Role::SharedOutputNorm, "post_feedforward_layernorm_1");
                self.norm(Role::RoutedNorm, "pre_feedforward_layernorm_2");
                self.norm(Role::RoutedOutputNorm, "post_feedforward_layernorm_2");
            }
        }
    }
}

/// The width over which queries or keys are normed, which are `projection` wide in all.
pub(super) fn norm_width(norm: QkNorm, head_dim: usize, projection: usize) -> usize {
    match norm {
        QkNorm::Head => head_dim,
        QkNorm::Projection => projection,
    }
}
