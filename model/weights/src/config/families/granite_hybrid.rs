//! Granite 4: Mamba-2 or attention in each layer, followed by a dense block or by experts with a shared one. It has the
//! multipliers of Granite MoE.

use serde::Deserialize;
use serde_json::Value;

use super::{
    Attention, CacheKind, Common, ConfigError, Definition, DeltaNet, Description, Experts, FeedForward, LayerSpec,
    Mixer, Recurrence, Shared, Spelling, Storage, granite_moe, invalid, nemotron_h, product, refuse_if, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "GraniteMoeHybridForCausalLM",
    model_type: "granitemoehybrid",
    spelling: Spelling {
        mamba: "mamba",
        dense_block: "shared_mlp",
        shared_expert: "shared_mlp",
        fused_block: Some(["shared_mlp.input_linear.weight", "shared_mlp.output_linear.weight"]),
        ..granite_moe::FAMILY.spelling
    },
    describe,
    ..granite_moe::FAMILY
};

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    layer_types: Option<Vec<String>>,
    layers_block_type: Option<Vec<String>>,
    mamba_conv_bias: Option<bool>,
    mamba_d_conv: Option<usize>,
    /// A size or `auto`.
    mamba_d_head: Option<Value>,
    mamba_d_state: Option<usize>,
    mamba_expand: Option<usize>,
    mamba_n_groups: Option<usize>,
    mamba_n_heads: Option<usize>,
    mamba_proj_bias: Option<bool>,
    num_local_experts: Option<usize>,
    position_embedding_type: Option<String>,
    shared_intermediate_size: Option<usize>,
    time_step_limit: Option<Value>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let attention = keys.attention(common)?;
    let feed_forward = keys.feed_forward(common)?;
    let all_mamba = vec!["mamba".to_owned(); common.num_hidden_layers];
    let types = keys.layer_types.as_ref().or(keys.layers_block_type.as_ref()).unwrap_or(&all_mamba);
    if types.len() != common.num_hidden_layers {
        return Err(invalid("layer_types", format!("{} entries", types.len()), "it must name every layer"));
    }
    let mut layers = Vec::new();
    for kind in types {
        let (mixer, cache) = match kind.as_str() {
            "mamba" | "linear_attention" => (Mixer::DeltaNet(keys.mamba(common)?), CacheKind::Recurrent),
            "attention" | "full_attention" => (Mixer::Attention(attention.clone()), CacheKind::Full),
            _ => return Err(invalid("layer_types", kind, "a layer is mamba or attention")),
        };
        layers.push(LayerSpec::new(common.rms_norm_eps, mixer, feed_forward.clone(), cache));
    }
    let storage = Storage {
        decay_rates: common.source.is_gguf(),
        unbiased_convolution: keys.mamba_conv_bias == Some(false),
        ..Storage::default()
    };
    Ok(Description { multipliers: Some(granite_moe::multipliers(common)?), storage, ..layers.into() })
}

impl Keys {
    fn attention(&self, common: &Common) -> Result<Attention, ConfigError> {
        let positions = self.position_embedding_type.as_deref().unwrap_or("nope");
        let other = Some(positions).filter(|kind| !["rope", "nope"].contains(kind));
        refuse_if("position_embedding_type", other, "it computes rope and nope")?;
        let rotary_dim = if positions == "rope" { common.attention.head_dim } else { 0 };
        let bias = self.attention_bias.unwrap_or(false);
        Ok(Attention { qkv_bias: bias, o_bias: bias, rotary_dim, ..common.attention.clone() })
    }

    fn feed_forward(&self, common: &Common) -> Result<FeedForward, ConfigError> {
        let width = size("shared_intermediate_size", self.shared_intermediate_size.unwrap_or(1024))?;
        if self.num_local_experts == Some(0) {
            return Ok(FeedForward::Dense { width });
        }
        let experts = common.experts(granite_moe::EXPERTS, common.intermediate_size()?, true)?;
        Ok(FeedForward::Sparse(Experts { shared_width: Some(width), shared: Shared::Added, ..experts }))
    }

    fn mamba(&self, common: &Common) -> Result<DeltaNet, ConfigError> {
        let supported = "it computes Mamba's projections without biases";
        refuse_if("mamba_proj_bias", self.mamba_proj_bias.filter(|bias| *bias), supported)?;
        nemotron_h::refuse_time_step_limit(self.time_step_limit.as_ref())?;
        let heads = size("mamba_n_heads", self.mamba_n_heads.unwrap_or(128))?;
        let expansion = size("mamba_expand", self.mamba_expand.unwrap_or(2))?;
        let width = product("mamba_expand", expansion, common.hidden_size)?;
        if !width.is_multiple_of(heads) {
            return Err(invalid("mamba_n_heads", heads, "it must divide mamba_expand times hidden_size"));
        }
        let head_dim = width / heads;
        if let Some(stated) = &self.mamba_d_head
            && *stated != "auto"
            && *stated != head_dim
        {
            return Err(invalid("mamba_d_head", stated, "the heads must make up mamba_expand times hidden_size"));
        }
        let net = DeltaNet {
            key_heads: size("mamba_n_groups", self.mamba_n_groups.unwrap_or(1))?,
            value_heads: heads,
            key_dim: size("mamba_d_state", self.mamba_d_state.unwrap_or(256))?,
            value_dim: head_dim,
            conv_kernel: size("mamba_d_conv", self.mamba_d_conv.unwrap_or(4))?,
            tiled_values: false,
            sigmoid_gate: false,
            recurrence: Recurrence::Mamba2,
        };
        if !heads.is_multiple_of(net.key_heads) {
            return Err(invalid("mamba_n_heads", heads, "it must be a multiple of mamba_n_groups"));
        }
        // Only check that these sizes are not too large.
        product("mamba_d_state", net.key_dim, width)?;
        product("mamba_d_conv", net.conv_kernel, net.conv_width())?;
        Ok(net)
    }
}
