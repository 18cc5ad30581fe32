//! GLM-5: DeepSeek-V3.2's layers with other defaults. Since GLM-5.2, most layers reuse an earlier layer's selection.

use serde::Deserialize;

use super::{
    Common, ConfigError, Defaults, Definition, Description, LayerSpec, Mixer,
    deepseek_v3::{self, LatentDefaults, SparseDefaults},
    deepseek_v32, glm4_moe_lite, invalid,
};

pub(super) const FAMILY: Definition = Definition {
    name: "GlmMoeDsaForCausalLM",
    model_type: "glm_moe_dsa",
    defaults: Defaults {
        hidden_size: 6144,
        intermediate_size: 12_288,
        num_hidden_layers: 78,
        num_attention_heads: 64,
        ..glm4_moe_lite::FAMILY.defaults
    },
    describe,
    ..deepseek_v32::FAMILY
};

const LATENT: LatentDefaults =
    LatentDefaults { query_rank: 2048, kv_rank: 512, nope_dim: 192, rope_dim: 64, value_dim: 256 };
pub(super) const SPARSE: SparseDefaults = SparseDefaults { groups: 1, kept_groups: 1, ..deepseek_v3::SPARSE };
const INDEXER_HEADS: usize = 32;

#[derive(Deserialize)]
struct Keys {
    index_skip_topk_offset: Option<usize>,
    index_topk_freq: Option<usize>,
    index_topk_pattern: Option<Pattern>,
    indexer_types: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Pattern {
    Letters(String),
    Words(Vec<String>),
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let feed_forwards = deepseek_v3::listed_feed_forwards(common, SPARSE)?;
    let mut description = deepseek_v3::with_latent_attention(common, LATENT, feed_forwards)?;
    add_indexers(common, &mut description.layers, None)?;
    description.storage.interleaved_indexer = true;
    Ok(description)
}

/// Like [`deepseek_v32::add_indexers`], except in the layers that the configuration marks as shared.
pub(super) fn add_indexers(
    common: &Common,
    layers: &mut [LayerSpec],
    pooled: Option<usize>,
) -> Result<(), ConfigError> {
    deepseek_v32::add_indexers(common, layers, INDEXER_HEADS, pooled)?;
    let (key, types) = common.keys::<Keys>()?.types(layers.len());
    if types.len() < layers.len() {
        return Err(invalid(key, format!("{} entries", types.len()), "it must name every layer"));
    }
    // The layer whose selection a shared layer would reuse.
    let mut source = None;
    for (index, (layer, kind)) in layers.iter_mut().zip(types).enumerate() {
        match (&mut layer.mixer, kind.as_str()) {
            (Mixer::Latent(_), "full" | "F") => source = Some(index),
            (Mixer::Latent(latent), "shared" | "S") if source.is_some() => {
                latent.indexer = None;
                latent.selection_from = source;
            }
            (Mixer::Latent(_), _) => {
                let why = "a layer must be full, or shared after a layer with indexed attention";
                return Err(invalid(key, format!("{kind} in layer {index}"), why));
            }
            _ => source = None,
        }
    }
    Ok(())
}

impl Keys {
    /// The indexer type of each layer, and the key that determines it.
    fn types(self, layers: usize) -> (&'static str, Vec<String>) {
        match (self.indexer_types, self.index_topk_pattern) {
            (Some(types), _) => ("indexer_types", types),
            (_, Some(Pattern::Words(types))) => ("index_topk_pattern", types),
            (_, Some(Pattern::Letters(types))) => ("index_topk_pattern", types.chars().map(String::from).collect()),
            (None, None) => {
                let period = self.index_topk_freq.unwrap_or(1);
                let offset = self.index_skip_topk_offset.unwrap_or(2);
                let is_full = |number: usize| number.saturating_sub(offset).is_multiple_of(period.max(1));
                let types = (1..=layers).map(|number| if is_full(number) { "full" } else { "shared" }.into());
                ("index_topk_freq", types.collect())
            }
        }
    }
}
