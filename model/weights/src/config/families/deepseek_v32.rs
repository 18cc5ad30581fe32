//! DeepSeek-V3.2: DeepSeek-V3 with an indexer that chooses the tokens to which latent attention attends.

use serde::Deserialize;

use super::{
    Common, ConfigError, Defaults, Definition, Description, Dialect, Indexer, LayerSpec, Mixer, Pool, Pooling,
    deepseek_v3::{self, LATENT, SPARSE},
    invalid, product, refuse_if, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "DeepseekV32ForCausalLM",
    model_type: "deepseek_v32",
    defaults: Defaults { max_position_embeddings: 163_840, ..deepseek_v3::FAMILY.defaults },
    dialect: Dialect {
        full_attention: &["indexed_attention", "deepseek_sparse_attention", "full_attention"],
        ignores_head_dim: true,
        ..Dialect::USUAL
    },
    describe,
    ..deepseek_v3::FAMILY
};

const INDEXER_HEADS: usize = 64;

#[derive(Deserialize)]
struct Keys {
    index_head_dim: Option<usize>,
    index_n_heads: Option<usize>,
    index_topk: Option<usize>,
    mlp_bias: Option<bool>,
    rope_interleave: Option<bool>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let feed_forwards = deepseek_v3::listed_feed_forwards(common, SPARSE)?;
    let mut description = deepseek_v3::with_latent_attention(common, LATENT, feed_forwards)?;
    add_indexers(common, &mut description.layers, INDEXER_HEADS, None)?;
    Ok(description)
}

/// Gives an indexer to each layer with latent attention. It scores single tokens, or blocks of `pooled` tokens.
pub(super) fn add_indexers(
    common: &Common,
    layers: &mut [LayerSpec],
    default_heads: usize,
    pooled: Option<usize>,
) -> Result<(), ConfigError> {
    let keys: Keys = common.keys()?;
    refuse_if("mlp_bias", keys.mlp_bias.filter(|bias| *bias), "it computes this family without biases")?;
    let heads = size("index_n_heads", keys.index_n_heads.unwrap_or(default_heads))?;
    let width = size("index_head_dim", keys.index_head_dim.unwrap_or(128))?;
    let tokens = size("index_topk", keys.index_topk.unwrap_or(2048))?;
    let (block, pooling) = pooled.map_or((1, Pooling::Mean), |block| (block, Pooling::Softmax));
    if !tokens.is_multiple_of(block) {
        return Err(invalid("index_topk", tokens, "it must be a multiple of index_kpool"));
    }
    product("index_head_dim", width, heads.max(2 * block))?;
    let indexer = Indexer { heads, keys: Pool { block, width, pooling, token_norm: true }, top_k: tokens / block };
    for layer in layers {
        let Mixer::Latent(latent) = &mut layer.mixer else { continue };
        if width < latent.rope_dim || !width.is_multiple_of(2) {
            return Err(invalid("index_head_dim", width, "it must be even, and hold the rotated values of a head"));
        }
        if latent.query_rank.is_none() {
            return Err(invalid("q_lora_rank", "null", "the indexer reads the compressed query"));
        }
        let half_split = keys.rope_interleave.filter(|interleave| !interleave && latent.rope_dim > 0);
        refuse_if("rope_interleave", half_split, "this family rotates adjacent pairs")?;
        latent.indexer = Some(indexer);
    }
    Ok(())
}
