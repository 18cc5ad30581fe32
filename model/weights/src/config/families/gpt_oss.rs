//! gpt-oss: attention sinks, alternating windows, biases on every projection, and experts with a clamped SwiGLU.

use serde::Deserialize;

use super::{
    Activation, Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, ExpertForm,
    FeedForward, FusedNames, RotaryKeys, Source, Spelling, Storage, given, positive,
};

const FUSED: FusedNames = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj", "mlp.router.weight"];

/// transformers' default for a `config.json` without RoPE parameters.
const YARN: &str =
    r#"{"rope_type": "yarn", "factor": 32.0, "truncate": false, "original_max_position_embeddings": 4096}"#;

pub(super) const FAMILY: Definition = Definition {
    name: "GptOssForCausalLM",
    model_type: "gpt_oss",
    defaults: Defaults {
        vocab_size: 201_088,
        hidden_size: 2880,
        intermediate_size: 2880,
        num_hidden_layers: 36,
        num_attention_heads: 64,
        num_key_value_heads: Some(8),
        head_dim: Some(64),
        max_position_embeddings: 131_072,
        rms_norm_eps: 1e-5,
        rope_theta: 150_000.0,
        eos_token_id: None,
    },
    dialect: Dialect { rotary: RotaryKeys::WholeOr(YARN), ..Dialect::USUAL },
    spelling: Spelling { router: Some("mlp.router"), published: Some(FUSED), fused: &[], ..Spelling::USUAL },
    describe,
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_local_experts", count: 128, top_k: 4 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    #[serde(default, deserialize_with = "given")]
    sliding_window: Option<Option<usize>>,
    swiglu_alpha: Option<f32>,
    swiglu_limit: Option<f32>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let bias = keys.attention_bias.unwrap_or(true);
    let attention = Attention { qkv_bias: bias, o_bias: bias, sinks: true, ..common.attention.clone() };
    // A softmax over the top-k logits equals a softmax over all logits followed by renormalization.
    let mut experts = common.experts(EXPERTS, common.intermediate_size()?, true)?;
    experts.biases = true;
    experts.router.bias = true;
    let activation = Activation::ClampedSwiglu {
        alpha: positive("swiglu_alpha", keys.swiglu_alpha.unwrap_or(1.702))?,
        limit: positive("swiglu_limit", keys.swiglu_limit.unwrap_or(7.0))?,
    };
    let caches = common.windows(keys.sliding_window.unwrap_or(Some(128)), |layer| layer.is_multiple_of(2))?;
    let mut layers = common.layers(attention, FeedForward::Sparse(experts), caches);
    for layer in &mut layers {
        layer.activation = activation;
    }
    let form = match common.source {
        Source::Gguf { .. } => ExpertForm::Separate,
        Source::Mxfp4 => ExpertForm::Interleaved,
        Source::Plain | Source::Fp8 { .. } | Source::Int4 => ExpertForm::Transposed,
    };
    Ok(Description { storage: Storage { experts: form, ..Storage::default() }, ..layers.into() })
}
