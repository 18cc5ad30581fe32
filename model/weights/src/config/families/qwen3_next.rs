//! Qwen3-Next and Qwen3-Coder-Next: the layers of Qwen3.5-MoE, with a delta net's four input projections stored as two.

use serde::Deserialize;

use super::{
    Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, FeedForward, Mixer, Source,
    qwen3_5_moe,
};

pub(super) const FAMILY: Definition = Definition {
    name: "Qwen3NextForCausalLM",
    model_type: "qwen3_next",
    defaults: Defaults {
        vocab_size: 151_936,
        intermediate_size: 5632,
        num_hidden_layers: 48,
        ..qwen3_5_moe::FAMILY.defaults
    },
    dialect: Dialect { multimodal: None, ..qwen3_5_moe::FAMILY.dialect },
    describe,
    ..qwen3_5_moe::FAMILY
};

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 512, top_k: 10 };

#[derive(Deserialize)]
struct Keys {
    norm_topk_prob: Option<bool>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let Description { mut layers, mut storage, .. } = qwen3_5_moe::hybrid(common, experts(common)?)?;
    for layer in &mut layers {
        if let Mixer::DeltaNet(net) = &mut layer.mixer {
            // Unlike those of Qwen3.5, this family's GGUF files do not reorder the value heads.
            net.tiled_values = false;
        }
    }
    storage.fused_delta_input = !matches!(common.source, Source::Gguf { fused_qkvz: false, .. });
    storage.fused_delta_rates = true;
    Ok(Description { storage, ..common.with_dense_layers(layers)? })
}

pub(super) fn experts(common: &Common) -> Result<FeedForward, ConfigError> {
    qwen3_5_moe::experts(common, EXPERTS, common.keys::<Keys>()?.norm_topk_prob.unwrap_or(true))
}
