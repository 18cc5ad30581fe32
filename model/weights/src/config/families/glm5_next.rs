//! GLM-5.3-Flash's text model: delta nets with a decay per channel, and in every few layers latent attention without
//! RoPE, whose indexer scores pooled blocks. It has GLM-5's experts and DeepSeek-V4's residual streams.

use serde::Deserialize;

use super::{
    CacheKind, Common, ConfigError, Defaults, Definition, DeltaNet, Description, Dialect, Mixer, Mixing, Recurrence,
    Spelling,
    deepseek_v3::{self, LatentDefaults, SparseDefaults},
    deepseek_v4::{replaced, streams_and_activation},
    given, glm_moe_dsa, invalid, product, refuse_if, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Glm5NextForConditionalGeneration",
    model_type: "glm5_next_text",
    defaults: Defaults {
        hidden_size: 4096,
        num_hidden_layers: 45,
        max_position_embeddings: 1 << 20,
        eos_token_id: None,
        ..glm_moe_dsa::FAMILY.defaults
    },
    dialect: Dialect {
        multimodal: Some(["Glm5NextForConditionalGeneration", "glm5_next"]),
        ..glm_moe_dsa::FAMILY.dialect
    },
    spelling: Spelling { rename: Some(rename), export: Some(export), ..glm_moe_dsa::FAMILY.spelling },
    describe,
};

const LATENT: LatentDefaults =
    LatentDefaults { query_rank: 1536, kv_rank: 512, nope_dim: 256, rope_dim: 0, value_dim: 256 };
const SPARSE: SparseDefaults = SparseDefaults { count: 288, ..glm_moe_dsa::SPARSE };
const LOWER_BOUND: f32 = -5.0;

#[derive(Deserialize)]
struct Keys {
    index_kpool: Option<usize>,
    index_kpool_always_select_tail: Option<bool>,
    linear_attn_config: Option<LinearKeys>,
    linear_conv_kernel_dim: Option<usize>,
    linear_head_dim: Option<usize>,
    #[serde(default, deserialize_with = "given")]
    linear_lower_bound: Option<Option<f32>>,
    linear_num_heads: Option<usize>,
}

/// The published form of the `linear_*` keys, which takes precedence.
#[derive(Default, Deserialize)]
struct LinearKeys {
    #[serde(default, deserialize_with = "given")]
    gate_lower_bound: Option<Option<f32>>,
    head_dim: Option<usize>,
    num_heads: Option<usize>,
    safe_gate: Option<bool>,
    short_conv_kernel_size: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let tail = keys.index_kpool_always_select_tail.filter(|tail| !tail);
    refuse_if("index_kpool_always_select_tail", tail, "a token always attends to its own incomplete block")?;
    let block = size("index_kpool", keys.index_kpool.unwrap_or(16))?;
    let net = delta_net(keys)?;
    let (streams, activation) = streams_and_activation(common)?;
    if let Mixing::Sinkhorn { eps, .. } = streams.mixing
        && eps * streams.count as f32 >= 1.0
    {
        return Err(invalid("hc_eps", eps, "it must be below 1 / hc_mult"));
    }
    let supported = "it computes indexed_attention and linear_attention in this family";
    // By default, every fourth layer has latent attention.
    let linear = common.layer_types("linear_attention", supported, |layer| layer % 4 != 3)?;
    let feed_forwards = deepseek_v3::listed_feed_forwards(common, SPARSE)?;
    // Start with latent attention in every layer, then replace it in the linear ones.
    let mut description = deepseek_v3::latent_layers(common, LATENT, feed_forwards)?;
    for (layer, is_linear) in description.layers.iter_mut().zip(linear) {
        layer.streams = Some(streams);
        layer.activation = activation;
        match &mut layer.mixer {
            Mixer::Latent(latent) if !is_linear => latent.norm_eps = common.rms_norm_eps,
            _ => {
                layer.mixer = Mixer::DeltaNet(net.clone());
                layer.cache = CacheKind::Recurrent;
            }
        }
    }
    glm_moe_dsa::add_indexers(common, &mut description.layers, Some(block))?;
    description.storage.mean_head = true;
    description.storage.decay_rates = common.source.is_gguf();
    Ok(description)
}

fn delta_net(keys: Keys) -> Result<DeltaNet, ConfigError> {
    let is_bounded = keys.linear_attn_config.as_ref().is_some_and(|nested| nested.safe_gate.unwrap_or(true));
    let nested = keys.linear_attn_config.unwrap_or_default();
    // A missing key takes the default. An explicit null removes the bound, unless `safe_gate` requires one.
    let stated = nested.gate_lower_bound.or(keys.linear_lower_bound).unwrap_or(Some(LOWER_BOUND));
    let lower_bound = stated.or(is_bounded.then_some(LOWER_BOUND));
    if let Some(bound) = lower_bound.filter(|bound| *bound >= 0.0 || !bound.is_finite()) {
        return Err(invalid("linear_lower_bound", bound, "it must be negative"));
    }
    let heads = size("linear_num_heads", nested.num_heads.or(keys.linear_num_heads).unwrap_or(64))?;
    let head_dim = size("linear_head_dim", nested.head_dim.or(keys.linear_head_dim).unwrap_or(128))?;
    let taps = nested.short_conv_kernel_size.or(keys.linear_conv_kernel_dim).unwrap_or(4);
    let net = DeltaNet {
        key_heads: heads,
        value_heads: heads,
        key_dim: head_dim,
        value_dim: head_dim,
        conv_kernel: size("linear_conv_kernel_dim", taps)?,
        tiled_values: false,
        sigmoid_gate: true,
        recurrence: Recurrence::ChannelDelta { rank: head_dim, lower_bound },
    };
    // Only check that these sizes are not too large.
    product("linear_head_dim", head_dim, net.value_width())?;
    product("linear_conv_kernel_dim", taps, net.conv_width())?;
    Ok(net)
}

/// Substrings of published tensor names, with their equivalents in the layout.
const NAMES: [[&str; 2]; 7] = [
    ["model.language_model.", "model."],
    [".hc_attn_", ".attn_hc."],
    [".hc_ffn_", ".ffn_hc."],
    [".self_attn.f_a_proj.", ".self_attn.forget_gate.f_a_proj."],
    [".self_attn.f_b_proj.", ".self_attn.forget_gate.f_b_proj."],
    [".self_attn.dt_bias", ".self_attn.forget_gate.dt_bias"],
    [".self_attn.A_log", ".self_attn.forget_gate.A_log"],
];

fn rename(stored: &str) -> Option<String> {
    Some(replaced(stored.to_owned(), NAMES.into_iter()))
}

fn export(name: &str) -> String {
    replaced(name.to_owned(), NAMES.into_iter().map(|[published, own]| [own, published]))
}
