//! GLM-4.7-Flash: DeepSeek-V3's layers with other defaults, and a list that says which layers have experts.

use super::{
    Common, ConfigError, Defaults, Definition, Description, Dialect,
    deepseek_v3::{self, LatentDefaults, SparseDefaults},
};

pub(super) const FAMILY: Definition = Definition {
    name: "Glm4MoeLiteForCausalLM",
    model_type: "glm4_moe_lite",
    defaults: Defaults {
        vocab_size: 154_880,
        hidden_size: 2048,
        intermediate_size: 10_240,
        num_hidden_layers: 47,
        num_attention_heads: 20,
        max_position_embeddings: 202_752,
        rms_norm_eps: 1e-5,
        ..deepseek_v3::FAMILY.defaults
    },
    dialect: Dialect::USUAL,
    spelling: deepseek_v3::FAMILY.spelling,
    describe,
};

const LATENT: LatentDefaults =
    LatentDefaults { query_rank: 768, kv_rank: 512, nope_dim: 192, rope_dim: 64, value_dim: 256 };
const SPARSE: SparseDefaults =
    SparseDefaults { dense_layers: 1, count: 64, top_k: 4, width: 1536, groups: 1, kept_groups: 1, scale: 1.8 };

fn describe(common: &Common) -> Result<Description, ConfigError> {
    deepseek_v3::with_latent_attention(common, LATENT, deepseek_v3::listed_feed_forwards(common, SPARSE)?)
}
