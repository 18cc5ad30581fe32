//! Qwen3.5-MoE and Qwen3.6-MoE: gated delta nets with gated attention in every few layers, and Qwen2-MoE's experts.
//! Dense Qwen3.5, Qwen3-Next and Qwen3.8-Flash-Next build on these layers.

use serde::Deserialize;

use super::{
    Attention, CacheKind, Common, ConfigError, Defaults, Definition, DeltaNet, Description, Dialect, ExpertDefaults,
    FeedForward, LayerSpec, Mixer, QkNorm, Recurrence, RotaryKeys, Spelling, Storage, invalid, product, refuse_if,
    size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen3_5MoeForCausalLM",
    model_type: "qwen3_5_moe_text",
    defaults: Defaults {
        vocab_size: 248_320,
        hidden_size: 2048,
        // The family has no dense layers.
        intermediate_size: 0,
        num_hidden_layers: 40,
        num_attention_heads: 16,
        num_key_value_heads: Some(2),
        head_dim: Some(256),
        max_position_embeddings: 32_768,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: None,
    },
    dialect: Dialect {
        multimodal: Some(["Qwen3_5MoeForConditionalGeneration", "qwen3_5_moe"]),
        rotary: RotaryKeys::Partial(0.25),
        ..Dialect::USUAL
    },
    spelling: Spelling::USUAL,
    describe,
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 256, top_k: 8 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    attn_output_gate: Option<bool>,
    full_attention_interval: Option<usize>,
    linear_conv_kernel_dim: Option<usize>,
    linear_key_head_dim: Option<usize>,
    linear_value_head_dim: Option<usize>,
    linear_num_key_heads: Option<usize>,
    linear_num_value_heads: Option<usize>,
    moe_intermediate_size: Option<usize>,
    shared_expert_intermediate_size: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    hybrid(common, experts(common, EXPERTS, true)?)
}

/// Routed experts and a gated shared one.
pub(super) fn experts(common: &Common, default: ExpertDefaults, normalize: bool) -> Result<FeedForward, ConfigError> {
    let keys: Keys = common.keys()?;
    let width = size("moe_intermediate_size", keys.moe_intermediate_size.unwrap_or(512))?;
    let mut experts = common.experts(default, width, normalize)?;
    let shared_width = keys.shared_expert_intermediate_size.unwrap_or(512);
    experts.shared_width = Some(size("shared_expert_intermediate_size", shared_width)?);
    Ok(FeedForward::Sparse(experts))
}

/// A model of delta nets and gated attention, each followed by `feed_forward`.
pub(super) fn hybrid(common: &Common, feed_forward: FeedForward) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    refuse_if("attention_bias", keys.attention_bias.filter(|bias| *bias), "it computes this family without biases")?;
    refuse_if("attn_output_gate", keys.attn_output_gate.filter(|gate| !gate), "this family's attention is gated")?;
    let attention = Attention { qk_norm: Some(QkNorm::Head), output_gate: true, ..common.attention.clone() };
    let delta_net = delta_net(&keys, common.source.is_gguf())?;
    let interval = size("full_attention_interval", keys.full_attention_interval.unwrap_or(4))?;
    let layer = |is_linear| {
        let (mixer, cache) = if is_linear {
            (Mixer::DeltaNet(delta_net.clone()), CacheKind::Recurrent)
        } else {
            (Mixer::Attention(attention.clone()), CacheKind::Full)
        };
        LayerSpec::new(common.rms_norm_eps, mixer, feed_forward.clone(), cache)
    };
    let supported = "it computes full_attention and linear_attention in this family";
    let linear = common.layer_types("linear_attention", supported, |layer| !(layer + 1).is_multiple_of(interval))?;
    let layers: Vec<_> = linear.into_iter().map(layer).collect();
    let is_gguf = common.source.is_gguf();
    let storage = Storage { offset_norms: !is_gguf, decay_rates: is_gguf, prediction_layers: 1, ..Storage::default() };
    Ok(Description { storage, ..layers.into() })
}

fn delta_net(keys: &Keys, tiled_values: bool) -> Result<DeltaNet, ConfigError> {
    let net = DeltaNet {
        key_heads: size("linear_num_key_heads", keys.linear_num_key_heads.unwrap_or(16))?,
        value_heads: size("linear_num_value_heads", keys.linear_num_value_heads.unwrap_or(32))?,
        key_dim: size("linear_key_head_dim", keys.linear_key_head_dim.unwrap_or(128))?,
        value_dim: size("linear_value_head_dim", keys.linear_value_head_dim.unwrap_or(128))?,
        conv_kernel: size("linear_conv_kernel_dim", keys.linear_conv_kernel_dim.unwrap_or(4))?,
        tiled_values,
        sigmoid_gate: false,
        recurrence: Recurrence::Delta,
    };
    if !net.value_heads.is_multiple_of(net.key_heads) {
        let why = "it must be a multiple of linear_num_key_heads";
        return Err(invalid("linear_num_value_heads", net.value_heads, why));
    }
    // Only check that these sizes are not too large.
    let value_width = product("linear_value_head_dim", net.value_dim, net.value_heads)?;
    product("linear_key_head_dim", net.key_dim, value_width)?;
    product("linear_conv_kernel_dim", net.conv_kernel, net.conv_width())?;
    Ok(net)
}
