//! The names that llama.cpp gives to tensors.

use crate::{
    config::{LayerSpec, Mixer, Recurrence, Shared},
    layout::{self, Role},
};

/// The n-gram embeddings of the one layer that has them, or the table of per-layer inputs.
pub(super) const NGRAM_TABLE: &str = "per_layer_token_embd.weight";
/// The projection and the norm of per-layer inputs. The first layer holds them, but they have no `blk.N.` prefix.
pub(super) const PER_LAYER_SOURCE: [&str; 2] = ["per_layer_model_proj.weight", "per_layer_proj_norm.weight"];
/// The only integer tensor, without its `blk.N.` prefix.
pub(super) const TOKEN_EXPERTS: &str = "ffn_gate_tid2eid.weight";

/// Fused layer tensors that converters may write, each with the tensors whose rows it holds.
pub(super) const FUSED: [(&str, &[&str]); 7] = [
    ("attn_qkv.weight", &["attn_q.weight", "attn_k.weight", "attn_v.weight"]),
    ("attn_qkv.bias", &["attn_q.bias", "attn_k.bias", "attn_v.bias"]),
    ("attn_qkv_gate.weight", &["attn_qkv.weight", "attn_gate.weight"]),
    // Early Qwen3-Next files. The layout then lists the gate as part of the same tensor.
    ("ssm_in.weight", &["attn_qkv.weight"]),
    ("ssm_beta_alpha.weight", &["ssm_beta.weight", "ssm_alpha.weight"]),
    ("hc_attn_down_inject.weight", &["hc_attn_down.weight", "hc_attn_inject.weight"]),
    ("hc_ffn_down_inject.weight", &["hc_ffn_down.weight", "hc_ffn_inject.weight"]),
];

/// The names of an expert's projections, in the order of [`layout::expert_tensors`]. They apply to matrices and biases.
pub(super) const PROJECTIONS: [&str; 3] = ["ffn_gate", "ffn_up", "ffn_down"];

/// The GGUF name of a tensor outside the layers.
pub(super) fn global_name(name: &str) -> &'static str {
    match name {
        layout::EMBED => "token_embd.weight",
        layout::NORM => "output_norm.weight",
        // `layout::HEAD`.
        _ => "output.weight",
    }
}

/// The GGUF name of the final norm, or of a tensor that merges the residual streams.
pub(super) fn head_name(architecture: &str, role: Role) -> &'static str {
    match role {
        Role::MixerStreamMix => "output_hc_fn.weight",
        Role::MixerStreamBias => "output_hc_base.weight",
        Role::MixerStreamScale => "output_hc_scale.weight",
        Role::MixerStreamDown => "output_hc_down.weight",
        Role::MixerStreamUp => "output_hc_up.weight",
        _ if architecture == "qwen4exp" => "output_hc_norm.weight",
        _ => global_name(layout::NORM),
    }
}

/// The GGUF name of a layer's tensor, without its `blk.N.` prefix.
pub(super) fn layer_name(architecture: &str, layer: &LayerSpec, role: Role) -> &'static str {
    let is_compressed = layer.compressed().is_some();
    let has_gated_streams = architecture == "qwen4exp";
    let has_query_rank = is_compressed || layer.latent().is_some_and(|latent| latent.query_rank.is_some());
    // Gate, up and down are a shared expert's in a sparse layer, but a normed one keeps the names of a dense block.
    let uses_shexp_names = layer.experts().is_some_and(|experts| experts.shared != Shared::Normed);
    let recurrence = layer.delta_net().map(|net| net.recurrence);
    let is_per_channel = matches!(recurrence, Some(Recurrence::ChannelDelta { .. }));
    match role {
        Role::InputNorm if has_gated_streams => "hc_attn_norm.weight",
        Role::InputNorm => "attn_norm.weight",
        Role::Query if has_query_rank => "attn_q_b.weight",
        Role::Query | Role::AttentionGate => "attn_q.weight",
        Role::QueryBias => "attn_q.bias",
        Role::QueryNorm if has_query_rank => "attn_q_a_norm.weight",
        Role::QueryNorm => "attn_q_norm.weight",
        Role::Key => "attn_k.weight",
        Role::KeyBias => "attn_k.bias",
        Role::KeyNorm => "attn_k_norm.weight",
        Role::Value => "attn_v.weight",
        Role::ValueBias => "attn_v.bias",
        Role::Output if recurrence.is_some() && !is_per_channel => "ssm_out.weight",
        Role::Output if is_compressed => "attn_output_b.weight",
        Role::Output => "attn_output.weight",
        Role::OutputBias => "attn_output.bias",
        Role::Sinks => "attn_sinks.weight",
        Role::QueryDown => "attn_q_a.weight",
        Role::KeyValueDown if is_compressed => "attn_kv.weight",
        Role::KeyValueDown => "attn_kv_a_mqa.weight",
        Role::LatentNorm => "attn_kv_a_norm.weight",
        Role::KeyValueUp => "attn_kv_b.weight",
        Role::KeyUp => "attn_k_b.weight",
        Role::ValueUp => "attn_v_b.weight",
        Role::DeltaInput if recurrence == Some(Recurrence::Mamba2) => "ssm_in.weight",
        Role::DeltaGate if is_per_channel => "ssm_g_b.weight",
        Role::DeltaAlpha if is_per_channel => "ssm_f_b.weight",
        Role::Convolution if is_per_channel => "ssm_conv1d_q.weight",
        Role::KeyConvolution => "ssm_conv1d_k.weight",
        Role::ValueConvolution => "ssm_conv1d_v.weight",
        Role::DeltaGateDown => "ssm_g_a.weight",
        Role::DeltaAlphaDown => "ssm_f_a.weight",
        Role::DeltaInput => "attn_qkv.weight",
        Role::DeltaGate => "attn_gate.weight",
        Role::DeltaBeta if architecture == "qwen3next" => "ssm_ba.weight",
        Role::DeltaBeta => "ssm_beta.weight",
        Role::DeltaAlpha => "ssm_alpha.weight",
        Role::Convolution => "ssm_conv1d.weight",
        Role::ConvolutionBias => "ssm_conv1d.bias",
        Role::Skip => "ssm_d",
        Role::DecayRate => "ssm_a",
        Role::DecayBias => "ssm_dt.bias",
        Role::DeltaNorm => "ssm_norm.weight",
        Role::MixerOutputNorm => "post_attention_norm.weight",
        Role::FeedForwardNorm if layer.mixer == Mixer::None => "attn_norm.weight",
        Role::FeedForwardNorm if has_gated_streams => "hc_ffn_norm.weight",
        Role::FeedForwardNorm if ["qwen3next", "qwen35", "qwen35moe", "gpt-oss", "glm4moe"].contains(&architecture) => {
            "post_attention_norm.weight"
        }
        Role::FeedForwardNorm => "ffn_norm.weight",
        Role::Gate if uses_shexp_names => "ffn_gate_shexp.weight",
        Role::Up if uses_shexp_names => "ffn_up_shexp.weight",
        Role::Down if uses_shexp_names => "ffn_down_shexp.weight",
        Role::Gate => "ffn_gate.weight",
        Role::Up => "ffn_up.weight",
        Role::Down => "ffn_down.weight",
        Role::SharedGate => "ffn_gate_inp_shexp.weight",
        Role::Router => "ffn_gate_inp.weight",
        Role::RouterBias => "ffn_gate_inp.bias",
        Role::RouterNorm => "ffn_gate_inp.scale",
        Role::SelectionBias if architecture == "hy_v3" => "exp_probs_b",
        Role::SelectionBias => "exp_probs_b.bias",
        Role::ExpertScales => "ffn_down_exps.scale",
        Role::FeedForwardOutputNorm => "post_ffw_norm.weight",
        Role::SharedOutputNorm => "post_ffw_norm_1.weight",
        Role::RoutedNorm => "pre_ffw_norm_2.weight",
        Role::RoutedOutputNorm => "post_ffw_norm_2.weight",
        Role::RoutedDown => "ffn_latent_down.weight",
        Role::RoutedUp => "ffn_latent_up.weight",
        Role::LayerScale => "layer_output_scale.weight",
        Role::MixerStreamMix if has_gated_streams => "hc_attn_inject.weight",
        Role::MixerStreamMix => "hc_attn_fn.weight",
        Role::MixerStreamBias => "hc_attn_base.weight",
        Role::MixerStreamScale => "hc_attn_scale.weight",
        Role::MixerStreamDown => "hc_attn_down.weight",
        Role::MixerStreamUp => "hc_attn_up.weight",
        Role::FeedForwardStreamMix if has_gated_streams => "hc_ffn_inject.weight",
        Role::FeedForwardStreamMix => "hc_ffn_fn.weight",
        Role::FeedForwardStreamBias => "hc_ffn_base.weight",
        Role::FeedForwardStreamScale => "hc_ffn_scale.weight",
        Role::FeedForwardStreamDown => "hc_ffn_down.weight",
        Role::FeedForwardStreamUp => "hc_ffn_up.weight",
        Role::OutputDown => "attn_output_a.weight",
        Role::IndexQuery if !has_query_rank => "indexer.q_proj.weight",
        Role::IndexPoolValue if layer.latent().is_some() => "indexer.attn_k.weight",
        Role::IndexPoolValue if !is_compressed => "indexer.k_proj.weight",
        Role::IndexPoolNorm if !is_compressed => "indexer.k_norm.weight",
        Role::IndexPoolNormBias => "indexer.k_norm.bias",
        Role::PoolValue => "attn_compressor_kv.weight",
        Role::PoolGate => "attn_compressor_gate.weight",
        Role::PoolBias => "attn_compressor_ape.weight",
        Role::PoolNorm => "attn_compressor_norm.weight",
        Role::IndexPoolValue => "indexer_compressor_kv.weight",
        Role::IndexPoolGate => "indexer_compressor_gate.weight",
        Role::IndexPoolBias => "indexer_compressor_ape.weight",
        Role::IndexPoolNorm => "indexer_compressor_norm.weight",
        Role::IndexQuery => "indexer.attn_q_b.weight",
        Role::IndexQueryNorm => "indexer.q_norm.weight",
        Role::IndexWeights => "indexer.proj.weight",
        Role::NgramKey => "ple_key.weight",
        Role::NgramValue => "ple_value.weight",
        Role::NgramKeyNorm => "ple_norm_key.weight",
        Role::NgramQueryNorm => "ple_norm_query.weight",
        Role::NgramConvolutionNorm => "ple_norm_conv.weight",
        Role::NgramConvolution => "ple_conv1d.weight",
        Role::PerLayerModelProjection => PER_LAYER_SOURCE[0],
        Role::PerLayerInputNorm => PER_LAYER_SOURCE[1],
        Role::PerLayerGate => "inp_gate.weight",
        Role::PerLayerOutput => "proj.weight",
        Role::PerLayerOutputNorm => "post_norm.weight",
        Role::TokenExperts => TOKEN_EXPERTS,
    }
}
