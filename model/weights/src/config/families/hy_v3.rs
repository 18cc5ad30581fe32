//! Hy3: attention with per-head norms, and DeepSeek-V3's experts without groups, under other keys and names.

use serde::Deserialize;

use super::{
    Attention, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, Experts, FeedForward,
    QkNorm, Scoring, Shared, Spelling, deepseek_v3, deepseek_v4::replaced, positive, product, refuse_if, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "HYV3ForCausalLM",
    model_type: "hy_v3",
    defaults: Defaults {
        vocab_size: 120_832,
        hidden_size: 4096,
        intermediate_size: 13_312,
        num_hidden_layers: 80,
        num_attention_heads: 64,
        num_key_value_heads: Some(8),
        head_dim: Some(128),
        max_position_embeddings: 131_072,
        rms_norm_eps: 1e-5,
        rope_theta: 11_158_840.0,
        eos_token_id: None,
    },
    dialect: Dialect::USUAL,
    spelling: Spelling {
        selection_bias: Some("mlp"),
        rename: Some(|stored| Some(replaced(stored.to_owned(), NAMES.into_iter()))),
        export: Some(|name| replaced(name.to_owned(), NAMES.into_iter().map(|[published, own]| [own, published]))),
        ..deepseek_v3::FAMILY.spelling
    },
    describe,
};

/// Substrings of published tensor names, with their equivalents in the layout.
const NAMES: [[&str; 2]; 3] = [
    [".mlp.router.gate.", ".mlp.gate."],
    [".mlp.expert_bias", ".mlp.e_score_correction_bias"],
    [".mlp.shared_mlp.", ".mlp.shared_experts."],
];

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 192, top_k: 8 };

#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    first_k_dense_replace: Option<usize>,
    mlp_bias: Option<bool>,
    moe_intermediate_size: Option<usize>,
    moe_router_use_sigmoid: Option<bool>,
    num_shared_experts: Option<usize>,
    route_norm: Option<bool>,
    router_scaling_factor: Option<f32>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    refuse_if("mlp_bias", keys.mlp_bias.filter(|bias| *bias), "it computes feed-forward blocks without biases")?;
    let bias = keys.attention_bias.unwrap_or(false);
    let attention = Attention { qkv_bias: bias, o_bias: bias, qk_norm: Some(QkNorm::Head), ..common.attention.clone() };
    let mut layers = common.layers(attention, FeedForward::Sparse(keys.experts(common)?), common.full_attention(None)?);
    let listed = deepseek_v3::listed_dense_layers(common)?;
    let leading = keys.first_k_dense_replace.unwrap_or(1);
    for (index, layer) in layers.iter_mut().enumerate() {
        if listed.as_ref().map_or(index < leading, |is_dense| is_dense[index]) {
            layer.feed_forward = FeedForward::Dense { width: common.intermediate_size()? };
        }
    }
    Ok(Description { storage: deepseek_v3::storage(common)?, ..layers.into() })
}

impl Keys {
    fn experts(&self, common: &Common) -> Result<Experts, ConfigError> {
        let softmax = self.moe_router_use_sigmoid.filter(|is_sigmoid| !is_sigmoid);
        refuse_if("moe_router_use_sigmoid", softmax, "it computes sigmoid in this family")?;
        let width = size("moe_intermediate_size", self.moe_intermediate_size.unwrap_or(1536))?;
        let shared_count = size("num_shared_experts", self.num_shared_experts.unwrap_or(1))?;
        let shared_width = product("num_shared_experts", shared_count, width)?;
        let mut experts = common.experts(EXPERTS, width, self.route_norm.unwrap_or(true))?;
        experts.router.scale = positive("router_scaling_factor", self.router_scaling_factor.unwrap_or(2.826))?;
        experts.router.scoring = Scoring::Sigmoid;
        experts.router.selection_bias = true;
        Ok(Experts { shared_width: Some(shared_width), shared: Shared::Added, ..experts })
    }
}
