//! Gemma 4: windowed and full attention with different head sizes, a dense block beside the experts, and a norm after
//! every block. E2B and E4B also have per-layer inputs, and their later layers share earlier ones' keys and values.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Activation, Attention, CacheKind, Common, ConfigError, Defaults, Definition, Description, Dialect, Experts,
    FeedForward, FusedNames, LayerSpec, Mixer, Multipliers, PerLayerInputs, QkNorm, Rotary, RotaryKeys, Setting,
    Shared, Spelling, invalid, positive, product, refuse_if, routed, size,
};

const FUSED: FusedNames = ["experts.gate_up_proj", "experts.down_proj", "router.proj.weight"];

pub(super) const FAMILY: Definition = Definition {
    name: "Gemma4ForCausalLM",
    model_type: "gemma4_text",
    defaults: Defaults {
        vocab_size: 262_144,
        hidden_size: 2304,
        intermediate_size: 9216,
        num_hidden_layers: 30,
        num_attention_heads: 8,
        num_key_value_heads: Some(4),
        head_dim: Some(256),
        max_position_embeddings: 131_072,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: Some(1),
    },
    dialect: Dialect {
        multimodal: Some(["Gemma4ForConditionalGeneration", "gemma4"]),
        tied: true,
        rotary: RotaryKeys::ByLayerType,
        ..Dialect::USUAL
    },
    // Gemma stores only fused experts, so the per-expert pieces get the usual names.
    spelling: Spelling {
        router: Some("router.proj"),
        shared_expert: "mlp",
        published: Some(FUSED),
        fused: &[],
        ..Spelling::USUAL
    },
    describe,
};

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    attention_k_eq_v: Option<bool>,
    attn_logit_softcapping: Option<f32>,
    enable_moe_block: Option<bool>,
    final_logit_softcapping: Option<f32>,
    global_head_dim: Option<usize>,
    hidden_activation: Option<String>,
    hidden_size_per_layer_input: Option<usize>,
    moe_intermediate_size: Option<usize>,
    /// An older name of `moe_intermediate_size`.
    expert_intermediate_size: Option<usize>,
    num_experts: Option<usize>,
    num_global_key_value_heads: Option<usize>,
    num_kv_shared_layers: Option<usize>,
    /// Per-layer sizes by layer index. transformers saves `global_head_dim` and `num_global_key_value_heads` this way.
    per_layer_config: Option<BTreeMap<String, Heads>>,
    rope_parameters: Option<BTreeMap<String, Value>>,
    rope_scaling: Option<Value>,
    sliding_window: Option<usize>,
    top_k_experts: Option<usize>,
    use_bidirectional_attention: Option<String>,
    use_double_wide_mlp: Option<bool>,
    vocab_size_per_layer_input: Option<usize>,
}

/// Per-layer overrides of the model's head sizes.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Heads {
    head_dim: Option<usize>,
    num_key_value_heads: Option<usize>,
}

/// A family's defaults for `sliding_window` and `hidden_size_per_layer_input`.
pub(super) struct LayerDefaults {
    pub window: usize,
    pub per_layer_width: usize,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    with_defaults(common, LayerDefaults { window: 512, per_layer_width: 256 })
}

pub(super) fn with_defaults(common: &Common, default: LayerDefaults) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    keys.refuse_unsupported()?;
    let supported = "it computes full_attention and sliding_attention";
    // By default, every sixth layer has full attention and the others slide.
    let mut sliding = common.layer_types("sliding_attention", supported, |layer| !(layer + 1).is_multiple_of(6))?;
    // transformers overrides the type of the last layer.
    sliding[common.num_hidden_layers - 1] = false;
    let window = common.limiting(Some(keys.sliding_window.unwrap_or(default.window)))?;
    let feed_forward = keys.feed_forward(common)?;
    let mut layers = Vec::new();
    for (slides, heads) in sliding.iter().copied().zip(keys.heads(&sliding)?) {
        let mixer = Mixer::Attention(keys.attention(common, slides, heads)?);
        let cache = window.filter(|_| slides).map_or(CacheKind::Full, CacheKind::Window);
        let mut layer = LayerSpec::new(common.rms_norm_eps, mixer, feed_forward.clone(), cache);
        layer.norm.outputs = true;
        layer.scaled = true;
        layer.activation = Activation::GeluTanh;
        layers.push(layer);
    }
    keys.share_keys_and_values(&mut layers, &sliding)?;
    keys.add_per_layer_inputs(common, &mut layers, default.per_layer_width)?;
    let multipliers = Multipliers {
        embedding_multiplier: (common.hidden_size as f64).sqrt() as f32,
        attention_multiplier: 1.0,
        residual_multiplier: 1.0,
        logits_scaling: 1.0,
    };
    let logit_softcap = keys.final_logit_softcapping.map(|cap| positive("final_logit_softcapping", cap)).transpose()?;
    Ok(Description { multipliers: Some(multipliers), logit_softcap, ..layers.into() })
}

impl Keys {
    fn refuse_unsupported(&self) -> Result<(), ConfigError> {
        let activation = self.hidden_activation.as_ref().filter(|name| *name != "gelu_pytorch_tanh");
        refuse_if("hidden_activation", activation, "it computes gelu_pytorch_tanh in this family")?;
        // `vision` affects image tokens only.
        let bidirectional = self.use_bidirectional_attention.as_ref().filter(|tokens| *tokens != "vision");
        refuse_if("use_bidirectional_attention", bidirectional, "it computes causal attention")?;
        refuse_if("attn_logit_softcapping", self.attn_logit_softcapping, "it caps only the final logits")?;
        refuse_if("rope_scaling", self.rope_scaling.as_ref(), "set rope_parameters for each layer type")
    }

    /// Makes each of the last `num_kv_shared_layers` attend to the keys and values of the last layer of its type before
    /// them. These layers may also have wider dense blocks.
    fn share_keys_and_values(&self, layers: &mut [LayerSpec], sliding: &[bool]) -> Result<(), ConfigError> {
        const KEY: &str = "num_kv_shared_layers";
        let count = self.num_kv_shared_layers.unwrap_or(0);
        let is_sparse = self.enable_moe_block == Some(true);
        refuse_if(KEY, Some(count).filter(|count| *count > 0 && is_sparse), "it shares keys only in dense models")?;
        let first = layers.len().saturating_sub(count);
        let (own, shared) = layers.split_at_mut(first);
        let sizes = |layer: &LayerSpec| layer.attention().map(|attention| (attention.kv_heads, attention.head_dim));
        for (layer, slides) in shared.iter_mut().zip(&sliding[first..]) {
            let source = sliding[..first].iter().rposition(|other| other == slides);
            let Some(source) = source.filter(|source| sizes(&own[*source]) == sizes(layer)) else {
                return Err(invalid(KEY, count, "each of these layers needs an earlier one of its type and sizes"));
            };
            if let Mixer::Attention(attention) = &mut layer.mixer {
                attention.kv_from = Some(source);
            }
            if let FeedForward::Dense { width } = &mut layer.feed_forward
                && self.use_double_wide_mlp == Some(true)
            {
                *width = product("intermediate_size", *width, 2)?;
            }
        }
        Ok(())
    }

    fn add_per_layer_inputs(
        &self,
        common: &Common,
        layers: &mut [LayerSpec],
        default: usize,
    ) -> Result<(), ConfigError> {
        const KEY: &str = "hidden_size_per_layer_input";
        let width = self.hidden_size_per_layer_input.unwrap_or(default);
        if width == 0 {
            return Ok(());
        }
        let is_sparse = self.enable_moe_block == Some(true);
        refuse_if(KEY, is_sparse.then_some(width), "it computes per-layer embeddings only in dense models")?;
        let vocab = self.vocab_size_per_layer_input.filter(|vocab| *vocab != common.vocab_size);
        refuse_if("vocab_size_per_layer_input", vocab, "it must equal vocab_size")?;
        let count = layers.len();
        product(KEY, width, count)?;
        for (index, layer) in layers.iter_mut().enumerate() {
            layer.per_layer = Some(PerLayerInputs { width, layers: count, index });
        }
        Ok(())
    }

    /// The head sizes of each layer. Without `per_layer_config`, the `global` keys apply to layers with full attention.
    fn heads(&self, sliding: &[bool]) -> Result<Vec<Heads>, ConfigError> {
        let Some(per_layer) = &self.per_layer_config else {
            let global = Heads {
                head_dim: Some(self.global_head_dim.unwrap_or(512)),
                num_key_value_heads: self.num_global_key_value_heads.filter(|_| self.attention_k_eq_v == Some(true)),
            };
            return Ok(sliding.iter().map(|slides| if *slides { Heads::default() } else { global }).collect());
        };
        let mut all = vec![Heads::default(); sliding.len()];
        for (key, heads) in per_layer {
            let layer = key.parse().ok().and_then(|layer: usize| all.get_mut(layer));
            let layer = layer.ok_or_else(|| invalid("per_layer_config", key, "its keys must be indices of layers"))?;
            *layer = *heads;
        }
        Ok(all)
    }

    fn attention(&self, common: &Common, slides: bool, sizes: Heads) -> Result<Attention, ConfigError> {
        let heads = common.attention.heads;
        let head_dim = size("global_head_dim", sizes.head_dim.unwrap_or(common.attention.head_dim))?;
        if !head_dim.is_multiple_of(2) {
            return Err(invalid("global_head_dim", head_dim, "rotary embeddings need an even one"));
        }
        product("global_head_dim", head_dim, heads)?;
        let kv_heads = sizes.num_key_value_heads.unwrap_or(common.attention.kv_heads);
        if !heads.is_multiple_of(kv_heads) {
            return Err(invalid("num_global_key_value_heads", kv_heads, "it must divide num_attention_heads"));
        }
        let bias = self.attention_bias.unwrap_or(false);
        Ok(Attention {
            qkv_bias: bias,
            o_bias: bias,
            qk_norm: Some(QkNorm::Head),
            value_norm: true,
            value_from_key: !slides && self.attention_k_eq_v == Some(true),
            ..Attention::new(heads, kv_heads, head_dim, self.rotary(common, slides)?)
        })
    }

    fn rotary(&self, common: &Common, slides: bool) -> Result<Rotary, ConfigError> {
        let (kind, default) = if slides {
            ("sliding_attention", json!({"rope_theta": 1e4}))
        } else {
            ("full_attention", json!({"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6}))
        };
        let fields = self.rope_parameters.as_ref().map_or(Some(&default), |by_type| by_type.get(kind));
        match fields.and_then(Value::as_object) {
            Some(fields) => common.rotary_of(&fields.clone().into_iter().collect()),
            None => Err(invalid("rope_parameters", format!("no {kind}"), "it must have an entry for each layer type")),
        }
    }

    fn feed_forward(&self, common: &Common) -> Result<FeedForward, ConfigError> {
        let dense = common.intermediate_size()?;
        if self.enable_moe_block != Some(true) {
            return Ok(FeedForward::Dense { width: dense });
        }
        let required = |field, value: Option<usize>| size(field, value.ok_or(ConfigError::Missing(field))?);
        let width = required("moe_intermediate_size", self.moe_intermediate_size.or(self.expert_intermediate_size))?;
        let count = Setting { key: "num_experts", value: required("num_experts", self.num_experts)? };
        let top_k = Setting { key: "top_k_experts", value: required("top_k_experts", self.top_k_experts)? };
        let mut experts = routed(count, top_k, width, true)?;
        experts.router.expert_scales = true;
        Ok(FeedForward::Sparse(Experts { shared_width: Some(dense), shared: Shared::Normed, ..experts }))
    }
}
