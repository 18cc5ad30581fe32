//! Mistral Small 4: DeepSeek-V3's layers with a softmax router, and queries that grow with their position.

use serde::Deserialize;

use super::{
    Common, ConfigError, Defaults, Definition, Description, Dialect, FeedForward, Mixer, RotaryKeys, Scoring, Spelling,
    deepseek_v3::{self, LatentDefaults, SparseDefaults},
    refuse_if,
};

const ROPE: &str = r#"{"rope_type": "yarn", "factor": 128.0, "original_max_position_embeddings": 8192, "mscale": 1.0,
    "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.1}"#;

pub(super) const FAMILY: Definition = Definition {
    name: "Mistral4ForCausalLM",
    model_type: "mistral4",
    defaults: Defaults {
        vocab_size: 131_072,
        hidden_size: 4096,
        intermediate_size: 12_288,
        num_hidden_layers: 36,
        num_attention_heads: 32,
        max_position_embeddings: 1_048_576,
        eos_token_id: Some(2),
        ..deepseek_v3::FAMILY.defaults
    },
    dialect: Dialect {
        multimodal: Some(["Mistral3ForConditionalGeneration", "mistral3"]),
        rotary: RotaryKeys::LatentOr(ROPE),
        ..Dialect::USUAL
    },
    spelling: Spelling {
        published: Some(Spelling::FUSED),
        fused: &[],
        rename: Some(|stored| Some(stored.strip_prefix("language_model.").unwrap_or(stored).to_owned())),
        export: Some(|name| format!("language_model.{name}")),
        ..deepseek_v3::FAMILY.spelling
    },
    describe,
};

const LATENT: LatentDefaults =
    LatentDefaults { query_rank: 1024, kv_rank: 256, nope_dim: 64, rope_dim: 64, value_dim: 128 };
const SPARSE: SparseDefaults =
    SparseDefaults { dense_layers: 0, count: 128, top_k: 4, width: 2048, groups: 1, kept_groups: 1, scale: 1.0 };

#[derive(Deserialize)]
struct Keys {
    model_type: Option<String>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let other = keys.model_type.filter(|name| common.is_wrapped() && name != FAMILY.model_type);
    refuse_if("text_config.model_type", other, "it computes Mistral3 with a mistral4 text model")?;
    let query_scale = common.query_scale()?;
    let feed_forwards = deepseek_v3::feed_forwards(common, SPARSE, None)?;
    let mut description = deepseek_v3::with_latent_attention(common, LATENT, feed_forwards)?;
    description.storage.prediction_layers = 0;
    for layer in &mut description.layers {
        if let Mixer::Latent(latent) = &mut layer.mixer {
            latent.query_scale = query_scale;
        }
        if let FeedForward::Sparse(experts) = &mut layer.feed_forward {
            let kept = experts.router.groups.map(|groups| groups.kept);
            refuse_if("topk_group", kept, "it chooses among all experts in this family")?;
            experts.router.scoring = Scoring::Softmax;
            experts.router.selection_bias = false;
        }
    }
    Ok(description)
}
