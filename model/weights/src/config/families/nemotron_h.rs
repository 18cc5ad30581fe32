//! Nemotron-H and Nemotron 3: each layer is one block, which is Mamba-2, attention without RoPE, a dense block or
//! experts. Feed-forward blocks have no gate, and the router is DeepSeek-V3's.

use serde::Deserialize;
use serde_json::Value;

use super::{
    Activation, Attention, CacheKind, Common, ConfigError, Defaults, Definition, DeltaNet, Description, Dialect,
    Experts, FeedForward, LayerSpec, Mixer, Recurrence, Spelling, Storage, count,
    deepseek_v3::{self, SparseDefaults},
    deepseek_v4::replaced,
    invalid, product, refuse_if, size, within,
};

pub(super) const FAMILY: Definition = Definition {
    name: "NemotronHForCausalLM",
    model_type: "nemotron_h",
    defaults: Defaults {
        vocab_size: 131_072,
        hidden_size: 4096,
        intermediate_size: 21_504,
        // Unused: the list of block types sets the number of layers.
        num_hidden_layers: 4,
        num_attention_heads: 32,
        num_key_value_heads: Some(8),
        head_dim: Some(128),
        max_position_embeddings: 4096,
        rms_norm_eps: 1e-5,
        rope_theta: 1e4,
        eos_token_id: Some(2),
    },
    // llama.cpp's converter permutes queries and keys although they are not rotated.
    dialect: Dialect { layer_norm_epsilon: true, gguf_interleaves_rotary: true, ..Dialect::USUAL },
    spelling: Spelling {
        attention: "mixer",
        dense_block: "mixer",
        sparse_block: "mixer",
        shared_expert: "mixer.shared_experts",
        fused: &[["mixer.experts.up_proj", "mixer.experts.down_proj", "mixer.gate.weight"]],
        rename: Some(rename),
        export: Some(export),
        ..Spelling::USUAL
    },
    describe,
};

const SPARSE: SparseDefaults =
    SparseDefaults { dense_layers: 0, count: 8, top_k: 2, width: 7688, groups: 1, kept_groups: 1, scale: 1.0 };

/// Where a setting has two keys, the older `mamba_*` one takes precedence.
#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    conv_kernel: Option<usize>,
    hybrid_override_pattern: Option<String>,
    layer_types: Option<Vec<String>>,
    layers_block_type: Option<Vec<String>>,
    mamba_conv_bias: Option<bool>,
    mamba_d_conv: Option<usize>,
    mamba_dt_limit: Option<Value>,
    mamba_head_dim: Option<usize>,
    mamba_hidden_act: Option<String>,
    mamba_n_groups: Option<usize>,
    mamba_num_heads: Option<usize>,
    mlp_bias: Option<bool>,
    mlp_hidden_act: Option<String>,
    moe_latent_size: Option<usize>,
    moe_shared_expert_intermediate_size: Option<usize>,
    n_groups: Option<usize>,
    sliding_window: Option<usize>,
    ssm_state_size: Option<usize>,
    time_step_limit: Option<Value>,
    use_bias: Option<bool>,
    use_conv_bias: Option<bool>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    for (key, bias) in
        [("attention_bias", keys.attention_bias), ("mlp_bias", keys.mlp_bias), ("use_bias", keys.use_bias)]
    {
        refuse_if(key, bias.filter(|bias| *bias), "it computes this family's projections without biases")?;
    }
    refuse_if("mlp_hidden_act", keys.mlp_hidden_act.as_ref().filter(|name| *name != "relu2"), "it computes relu2")?;
    refuse_if("sliding_window", common.limiting(keys.sliding_window)?, "it computes full attention in this family")?;
    // The pattern has one letter for each layer.
    let letters = keys.hybrid_override_pattern.as_deref().unwrap_or("ME*-");
    let (key, types): (_, Vec<_>) = match keys.layers_block_type.as_ref().or(keys.layer_types.as_ref()) {
        Some(types) => ("layers_block_type", types.iter().map(String::as_str).collect()),
        None => ("hybrid_override_pattern", letters.split_inclusive(|_| true).collect()),
    };
    count(key, types.len())?;
    let net = keys.mamba()?;
    let attention = Attention { rotary_dim: 0, ..common.attention.clone() };
    let is_sparse = |kind: &&str| ["E", "moe"].contains(kind);
    let experts = types.iter().any(is_sparse).then(|| keys.experts(common)).transpose()?;
    let layer = |kind: &str| {
        let (mixer, feed_forward, cache) = match (kind, &experts) {
            ("M" | "mamba" | "linear_attention", _) => {
                (Mixer::DeltaNet(net.clone()), FeedForward::None, CacheKind::Recurrent)
            }
            ("*" | "attention" | "full_attention", _) => {
                (Mixer::Attention(attention.clone()), FeedForward::None, CacheKind::Full)
            }
            ("-" | "mlp", _) => {
                (Mixer::None, FeedForward::Dense { width: common.intermediate_size()? }, CacheKind::None)
            }
            (_, Some(experts)) if is_sparse(&kind) => {
                (Mixer::None, FeedForward::Sparse(experts.clone()), CacheKind::None)
            }
            _ => return Err(invalid(key, kind, "a layer is mamba (M), attention (*), moe (E) or mlp (-)")),
        };
        Ok(LayerSpec {
            activation: Activation::Relu2,
            ..LayerSpec::new(common.rms_norm_eps, mixer, feed_forward, cache)
        })
    };
    let storage = Storage {
        decay_rates: common.source.is_gguf(),
        unbiased_convolution: keys.mamba_conv_bias.or(keys.use_conv_bias) == Some(false),
        ..Storage::default()
    };
    let layers = types.iter().copied().map(layer).collect::<Result<Vec<_>, _>>()?;
    let mixers = layers.iter().filter(|layer| layer.mixer != Mixer::None).count();
    let has_both_kinds = mixers > 0 && mixers < layers.len();
    let supported = "it needs a mamba or attention layer, and a moe or mlp layer";
    refuse_if(key, (!has_both_kinds).then(|| types.join(" ")), supported)?;
    Ok(Description { storage, ..layers.into() })
}

impl Keys {
    fn mamba(&self) -> Result<DeltaNet, ConfigError> {
        refuse_if(
            "mamba_hidden_act",
            self.mamba_hidden_act.as_ref().filter(|name| *name != "silu"),
            "it computes silu",
        )?;
        refuse_time_step_limit(self.mamba_dt_limit.as_ref().or(self.time_step_limit.as_ref()))?;
        let net = DeltaNet {
            key_heads: size("n_groups", self.mamba_n_groups.or(self.n_groups).unwrap_or(8))?,
            value_heads: size("mamba_num_heads", self.mamba_num_heads.unwrap_or(128))?,
            key_dim: size("ssm_state_size", self.ssm_state_size.unwrap_or(128))?,
            value_dim: size("mamba_head_dim", self.mamba_head_dim.unwrap_or(64))?,
            conv_kernel: size("conv_kernel", self.mamba_d_conv.or(self.conv_kernel).unwrap_or(4))?,
            tiled_values: false,
            sigmoid_gate: false,
            recurrence: Recurrence::Mamba2,
        };
        if !net.value_heads.is_multiple_of(net.key_heads) {
            return Err(invalid("mamba_num_heads", net.value_heads, "it must be a multiple of n_groups"));
        }
        // Only check that these sizes are not too large.
        product("ssm_state_size", net.key_dim, product("mamba_head_dim", net.value_dim, net.value_heads)?)?;
        product("conv_kernel", net.conv_kernel, net.conv_width())?;
        Ok(net)
    }

    fn experts(&self, common: &Common) -> Result<Experts, ConfigError> {
        let shared = self.moe_shared_expert_intermediate_size.unwrap_or(SPARSE.width);
        let latent =
            |width| within("moe_latent_size", width, 1..=common.hidden_size, "it must be from 1 to hidden_size");
        Ok(Experts {
            shared_width: Some(size("moe_shared_expert_intermediate_size", shared)?),
            latent_width: self.moe_latent_size.map(latent).transpose()?,
            ..deepseek_v3::experts(common, &SPARSE)?
        })
    }
}

/// Rejects a `limit`, which is `[min, max]`, if it clamps Mamba's time steps.
pub(super) fn refuse_time_step_limit(limit: Option<&Value>) -> Result<(), ConfigError> {
    // transformers 5 writes an infinite bound as an object, so `max` is then `None`.
    let clamps = |limit: &&Value| {
        let min = limit[0].as_f64();
        let max = limit[1].as_f64();
        min != Some(0.0) || max.is_some_and(|max| max < 1e30)
    };
    refuse_if("time_step_limit", limit.filter(clamps), "it does not clamp time steps")
}

/// Substrings of published tensor names, with their equivalents in the layout. Replaced in this order.
const NAMES: [[&str; 2]; 3] =
    [["backbone.", "model."], ["model.embeddings.", "model.embed_tokens."], ["model.norm_f.", "model.norm."]];

fn rename(stored: &str) -> Option<String> {
    (!stored.starts_with("mtp.")).then(|| replaced(stored.to_owned(), NAMES.into_iter()))
}

fn export(name: &str) -> String {
    replaced(name.to_owned(), NAMES.into_iter().rev().map(|[published, own]| [own, published]))
}
