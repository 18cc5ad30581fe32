//! The table of a layer's tensors: the role, name and shape of each, derived from the layer's spec.

use super::{LayerNames, NORM, PoolRoles, Role, SHARED_GATE, StreamRoles, TensorSpec};
use crate::config::{
    Attention, CompressedAttention, DeltaNet, Experts, FeedForward, Indexer, LatentAttention, LayerSpec, Mixer, Mixing,
    Ngrams, PerLayerInputs, Pool, Pooling, QkNorm, Recurrence, Shared, Storage, Streams,
};

/// The tensors of a layer, except those of its routed experts.
///
/// This is the order of the tensors in the layer's blob, so changing it changes the ids of stored models.
pub(super) fn table(
    names: &LayerNames,
    layer: &LayerSpec,
    hidden: usize,
    vocab_size: usize,
    storage: Storage,
) -> Vec<(Role, TensorSpec)> {
    let mut table = Table { names, hidden, tensors: Vec::new() };
    if let Some(streams) = layer.streams {
        table.streams(streams);
    } else if layer.mixer == Mixer::None {
        table.norm(Role::FeedForwardNorm, "norm");
    } else if layer.feed_forward == FeedForward::None {
        table.norm(Role::InputNorm, "norm");
    } else {
        table.block_norms(layer.norm.outputs);
    }
    if let Some(ngrams) = &layer.ngrams {
        table.ngrams(ngrams);
    }
    match &layer.mixer {
        Mixer::Attention(spec) => table.attention(spec, storage),
        Mixer::Latent(spec) => table.latent(spec, storage),
        Mixer::DeltaNet(spec) => match spec.recurrence {
            Recurrence::Delta => table.delta_net(spec, storage),
            Recurrence::ChannelDelta { rank, .. } => table.channel_delta(spec, rank),
            Recurrence::Mamba2 => table.mamba(spec, storage),
        },
        Mixer::Compressed(spec) => table.compressed(spec),
        Mixer::None => {}
    }
    match &layer.feed_forward {
        FeedForward::Dense { width } => table.gated(names.dense(hidden, *width)),
        FeedForward::Sparse(experts) => table.sparse(experts, vocab_size),
        FeedForward::None => {}
    }
    // Gate matrices were added unconditionally, but an ungated activation has none.
    table.tensors.retain(|(role, _)| *role != Role::Gate || layer.activation.is_gated());
    if let Some(inputs) = layer.per_layer {
        table.per_layer(inputs);
    }
    if layer.scaled {
        table.add(Role::LayerScale, "layer_scalar", &[1]);
    }
    table.tensors
}

/// The final norm, as `InputNorm`, and the tensors with which the output head reads `streams`.
pub(super) fn head(names: &LayerNames, streams: Option<Streams>, hidden: usize) -> Vec<(Role, TensorSpec)> {
    let mut table = Table { names, hidden, tensors: Vec::new() };
    let roles = StreamRoles::MIXER;
    if let Some(Streams { count, mixing: Mixing::Gated { rank } }) = streams {
        table.stream_gate(roles, "hyper_connection_mixer", count, rank);
        return table.tensors;
    }
    table.tensors.push((roles.norm, TensorSpec::new(NORM, &[hidden])));
    if let Some(Streams { count, .. }) = streams {
        table.stream_mix(roles, "hc_head.hc_", [count, count * hidden], 1);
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

    /// The norms around the mixer and the feed-forward block. The role of `post_attention_layernorm` depends on whether
    /// their outputs are normalized too.
    fn block_norms(&mut self, has_output_norms: bool) {
        self.norm(Role::InputNorm, "input_layernorm");
        if has_output_norms {
            self.norm(Role::MixerOutputNorm, "post_attention_layernorm");
            self.norm(Role::FeedForwardNorm, "pre_feedforward_layernorm");
            self.norm(Role::FeedForwardOutputNorm, "post_feedforward_layernorm");
        } else {
            self.norm(Role::FeedForwardNorm, "post_attention_layernorm");
        }
    }

    fn streams(&mut self, Streams { count, mixing }: Streams) {
        let blocks = [StreamRoles::MIXER, StreamRoles::FEED_FORWARD].into_iter();
        let width = count * self.hidden;
        match mixing {
            Mixing::Gated { rank } => {
                for (roles, module) in blocks.zip(["attn_hyper_connection", "mlp_hyper_connection"]) {
                    self.stream_gate(roles, module, count, rank);
                    self.add(roles.mix, &format!("{module}.block_inject_weight.weight"), &[count, width]);
                }
            }
            Mixing::Sinkhorn { .. } => {
                self.block_norms(false);
                for (roles, prefix) in blocks.zip(["attn_hc.", "ffn_hc."]) {
                    self.stream_mix(roles, prefix, [count * (2 + count), width], 3);
                }
            }
        }
    }

    fn stream_gate(&mut self, roles: StreamRoles, module: &str, count: usize, rank: usize) {
        let width = count * self.hidden;
        self.add(roles.norm, &format!("{module}.hc_norm.weight"), &[width]);
        self.add(roles.down, &format!("{module}.input_mix_weight_down.weight"), &[rank, width]);
        self.add(roles.up, &format!("{module}.input_mix_weight_up.weight"), &[width, rank]);
    }

    fn stream_mix(&mut self, roles: StreamRoles, prefix: &str, shape: [usize; 2], scale_count: usize) {
        self.add(roles.mix, &format!("{prefix}fn"), &shape);
        self.add(roles.bias, &format!("{prefix}base"), &shape[..1]);
        self.add(roles.scale, &format!("{prefix}scale"), &[scale_count]);
    }

    fn ngrams(&mut self, spec: &Ngrams) {
        self.add(Role::NgramKey, "ple.key_proj.weight", &[spec.channels, spec.width()]);
        self.add(Role::NgramValue, "ple.value_proj.weight", &[self.hidden, spec.width()]);
        self.add(Role::NgramKeyNorm, "ple.norm_key.weight", &[spec.channels]);
        self.add(Role::NgramQueryNorm, "ple.norm_query.weight", &[spec.channels]);
        self.add(Role::NgramConvolutionNorm, "ple.norm_conv.weight", &[spec.channels]);
        self.add(Role::NgramConvolution, "ple.conv1d.weight", &[spec.channels, 1, spec.conv_kernel]);
    }

    fn per_layer(&mut self, spec: PerLayerInputs) {
        let hidden = self.hidden;
        // The first layer holds these two, although checkpoints name them as the whole model's.
        if spec.is_source() {
            let projection = TensorSpec::new("model.per_layer_model_projection.weight", &[spec.total_width(), hidden]);
            let norm = TensorSpec::new("model.per_layer_projection_norm.weight", &[spec.width]);
            self.tensors.extend([(Role::PerLayerModelProjection, projection), (Role::PerLayerInputNorm, norm)]);
        }
        self.add(Role::PerLayerGate, "per_layer_input_gate.weight", &[spec.width, hidden]);
        self.add(Role::PerLayerOutput, "per_layer_projection.weight", &[hidden, spec.width]);
        self.norm(Role::PerLayerOutputNorm, "post_per_layer_input_norm");
    }

    fn attention(&mut self, spec: &Attention, storage: Storage) {
        let q = spec.q_width();
        let kv = spec.kv_width();
        let hidden = self.hidden;
        // With a gate, each head has its query rows and then as many rows of the gate.
        let queries = if spec.output_gate { 2 * q } else { q };
        let projections = [
            ("o_proj", Role::Output, [hidden, q], spec.o_bias.then_some(Role::OutputBias)),
            ("q_proj", Role::Query, [queries, hidden], spec.qkv_bias.then_some(Role::QueryBias)),
            ("k_proj", Role::Key, [kv, hidden], spec.qkv_bias.then_some(Role::KeyBias)),
            ("v_proj", Role::Value, [kv, hidden], spec.qkv_bias.then_some(Role::ValueBias)),
        ];
        for (module, role, shape, bias) in projections {
            let is_shared = spec.kv_from.is_some() && matches!(role, Role::Key | Role::Value);
            if is_shared || (role == Role::Value && spec.value_from_key) {
                continue;
            }
            self.add(role, &format!("{}.{module}.weight", self.names.spelling.attention), &shape);
            if let Some(role) = bias {
                self.add(role, &format!("{}.{module}.bias", self.names.spelling.attention), &shape[..1]);
            }
        }
        if let Some(norm) = spec.qk_norm {
            self.add(Role::QueryNorm, "self_attn.q_norm.weight", &[norm_width(norm, spec.head_dim, q)]);
            if spec.kv_from.is_none() {
                self.add(Role::KeyNorm, "self_attn.k_norm.weight", &[norm_width(norm, spec.head_dim, kv)]);
            }
        }
        if spec.sinks {
            self.add(Role::Sinks, "self_attn.sinks", &[spec.heads]);
        }
        let Some(Indexer { heads, keys: Pool { width, .. }, .. }) = spec.indexer else { return };
        if storage.fused_indexer {
            // The rows of every query head, and of the one key.
            self.add(Role::IndexQuery, "self_attn.indexer.index_qk_proj.weight", &[(heads + 1) * width, hidden]);
        } else {
            self.add(Role::IndexQuery, "self_attn.indexer.index_q_proj.weight", &[heads * width, hidden]);
            self.add(Role::IndexPoolValue, "self_attn.indexer.index_k_proj.weight", &[width, hidden]);
        }
        self.add(Role::IndexQueryNorm, "self_attn.indexer.q_layernorm.weight", &[width]);
        self.add(Role::IndexPoolNorm, "self_attn.indexer.k_layernorm.weight", &[width]);
    }

    fn compressed(&mut self, spec: &CompressedAttention) {
        let rank = spec.query_rank;
        let hidden = self.hidden;
        self.add(Role::Output, "self_attn.o_b_proj.weight", &[hidden, spec.output_width()]);
        self.add(Role::OutputDown, "self_attn.o_a_proj.weight", &[spec.output_width(), spec.group_width()]);
        self.add(Role::QueryDown, "self_attn.q_a_proj.weight", &[rank, hidden]);
        self.add(Role::QueryNorm, "self_attn.q_a_norm.weight", &[rank]);
        self.add(Role::Query, "self_attn.q_b_proj.weight", &[spec.q_width(), rank]);
        self.add(Role::KeyValueDown, "self_attn.kv_proj.weight", &[spec.head_dim, hidden]);
        self.add(Role::LatentNorm, "self_attn.kv_norm.weight", &[spec.head_dim]);
        self.add(Role::Sinks, "self_attn.sinks", &[spec.heads]);
        if let Some(pool) = spec.pool {
            self.pool(PoolRoles::ATTENDED, "self_attn.compressor", pool);
        }
        if let Some(Indexer { heads, keys, .. }) = spec.indexer {
            let module = "self_attn.compressor.indexer";
            self.pool(PoolRoles::INDEX, module, keys);
            self.add(Role::IndexQuery, &format!("{module}.q_b_proj.weight"), &[heads * keys.width, rank]);
            self.add(Role::IndexWeights, &format!("{module}.scorer.weights_proj.weight"), &[heads, hidden]);
        }
    }

    fn pool(&mut self, roles: PoolRoles, module: &str, pool: Pool) {
        let projected = pool.projected_width();
        self.add(roles.value, &format!("{module}.kv_proj.weight"), &[projected, self.hidden]);
        self.add(roles.gate, &format!("{module}.gate_proj.weight"), &[projected, self.hidden]);
        self.add(roles.bias, &format!("{module}.position_bias"), &[pool.block, projected]);
        self.add(roles.norm, &format!("{module}.kv_norm.weight"), &[pool.width]);
    }

    fn latent(&mut self, spec: &LatentAttention, storage: Storage) {
        let LatentAttention { heads, kv_rank, nope_dim, value_dim, .. } = spec;
        let hidden = self.hidden;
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
        let (Some(Indexer { heads, keys, .. }), Some(rank)) = (spec.indexer, spec.query_rank) else { return };
        self.add(Role::IndexQuery, "self_attn.indexer.wq_b.weight", &[heads * keys.width, rank]);
        self.add(Role::IndexPoolValue, "self_attn.indexer.wk.weight", &[keys.width, hidden]);
        self.add(Role::IndexPoolNorm, "self_attn.indexer.k_norm.weight", &[keys.width]);
        self.add(Role::IndexPoolNormBias, "self_attn.indexer.k_norm.bias", &[keys.width]);
        self.add(Role::IndexWeights, "self_attn.indexer.weights_proj.weight", &[heads, hidden]);
        if keys.pooling == Pooling::Softmax {
            self.add(Role::IndexPoolGate, "self_attn.indexer.index_kpool_compress_gate", &[keys.width, hidden]);
            self.add(Role::IndexPoolBias, "self_attn.indexer.index_kpool_compress_ape", &[keys.block, keys.width]);
        }
    }

    fn delta_net(&mut self, spec: &DeltaNet, storage: Storage) {
        let channels = spec.conv_width();
        let values = spec.value_width();
        let heads = spec.value_heads;
        let hidden = self.hidden;
        self.add(Role::Output, "linear_attn.out_proj.weight", &[hidden, values]);
        if storage.fused_delta_input {
            self.add(Role::DeltaInput, "linear_attn.in_proj_qkvz.weight", &[channels + values, hidden]);
        } else {
            self.add(Role::DeltaInput, "linear_attn.in_proj_qkv.weight", &[channels, hidden]);
            self.add(Role::DeltaGate, "linear_attn.in_proj_z.weight", &[values, hidden]);
        }
        if storage.fused_delta_rates {
            self.add(Role::DeltaBeta, "linear_attn.in_proj_ba.weight", &[2 * heads, hidden]);
        } else {
            self.add(Role::DeltaBeta, "linear_attn.in_proj_b.weight", &[heads, hidden]);
            self.add(Role::DeltaAlpha, "linear_attn.in_proj_a.weight", &[heads, hidden]);
        }
        self.add(Role::Convolution, "linear_attn.conv1d.weight", &[channels, 1, spec.conv_kernel]);
        self.add(Role::DecayRate, "linear_attn.A_log", &[heads]);
        self.add(Role::DecayBias, "linear_attn.dt_bias", &[heads]);
        self.add(Role::DeltaNorm, "linear_attn.norm.weight", &[spec.value_dim]);
    }

    fn channel_delta(&mut self, spec: &DeltaNet, rank: usize) {
        let width = spec.value_width();
        let heads = spec.value_heads;
        let hidden = self.hidden;
        self.add(Role::Output, "self_attn.o_proj.weight", &[hidden, width]);
        for (letter, matrix, taps) in [
            ("q", Role::Query, Role::Convolution),
            ("k", Role::Key, Role::KeyConvolution),
            ("v", Role::Value, Role::ValueConvolution),
        ] {
            self.add(matrix, &format!("self_attn.{letter}_proj.weight"), &[width, hidden]);
            self.add(taps, &format!("self_attn.{letter}_conv1d.weight"), &[width, 1, spec.conv_kernel]);
        }
        self.add(Role::DeltaGateDown, "self_attn.g_a_proj.weight", &[rank, hidden]);
        self.add(Role::DeltaGate, "self_attn.g_b_proj.weight", &[width, rank]);
        self.add(Role::DeltaBeta, "self_attn.b_proj.weight", &[heads, hidden]);
        self.add(Role::DeltaAlphaDown, "self_attn.forget_gate.f_a_proj.weight", &[rank, hidden]);
        self.add(Role::DeltaAlpha, "self_attn.forget_gate.f_b_proj.weight", &[width, rank]);
        self.add(Role::DecayRate, "self_attn.forget_gate.A_log", &[heads]);
        self.add(Role::DecayBias, "self_attn.forget_gate.dt_bias", &[width]);
        self.add(Role::DeltaNorm, "self_attn.o_norm.weight", &[spec.value_dim]);
    }

    fn mamba(&mut self, spec: &DeltaNet, storage: Storage) {
        let channels = spec.conv_width();
        let values = spec.value_width();
        let heads = spec.value_heads;
        let hidden = self.hidden;
        let module = self.names.spelling.mamba;
        self.add(Role::Output, &format!("{module}.out_proj.weight"), &[hidden, values]);
        self.add(Role::DeltaInput, &format!("{module}.in_proj.weight"), &[values + channels + heads, hidden]);
        self.add(Role::Convolution, &format!("{module}.conv1d.weight"), &[channels, 1, spec.conv_kernel]);
        if !storage.unbiased_convolution {
            self.add(Role::ConvolutionBias, &format!("{module}.conv1d.bias"), &[channels]);
        }
        self.add(Role::DecayRate, &format!("{module}.A_log"), &[heads]);
        self.add(Role::DecayBias, &format!("{module}.dt_bias"), &[heads]);
        self.add(Role::Skip, &format!("{module}.D"), &[heads]);
        self.add(Role::DeltaNorm, &format!("{module}.norm.weight"), &[values]);
    }

    fn sparse(&mut self, experts: &Experts, vocab_size: usize) {
        let router = self.names.router_module();
        let count = experts.count;
        let hidden = self.hidden;
        self.add(Role::Router, &format!("{router}.weight"), &[count, hidden]);
        if experts.router.bias {
            self.add(Role::RouterBias, &format!("{router}.bias"), &[count]);
        }
        if experts.router.selection_bias {
            let module = self.names.spelling.selection_bias.unwrap_or(&router);
            self.add(Role::SelectionBias, &format!("{module}.e_score_correction_bias"), &[count]);
        }
        if experts.router.hashed {
            self.add(Role::TokenExperts, &format!("{router}.tid2eid"), &[vocab_size, experts.router.top_k]);
        }
        if experts.router.expert_scales {
            self.add(Role::ExpertScales, "router.per_expert_scale", &[count]);
        }
        if let Some(width) = experts.latent_width {
            self.add(Role::RoutedDown, "mixer.fc1_latent_proj.weight", &[width, hidden]);
            self.add(Role::RoutedUp, "mixer.fc2_latent_proj.weight", &[hidden, width]);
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

/// The width of the QK norm for a projection of `projection` outputs.
pub(super) fn norm_width(norm: QkNorm, head_dim: usize, projection: usize) -> usize {
    match norm {
        QkNorm::Head => head_dim,
        QkNorm::Projection => projection,
    }
}
