//! Flint: attention with sinks, which has RoPE only in its sliding-window layers, and experts with a sigmoid router and
//! a shared one.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::{
    Attention, CacheKind, Common, ConfigError, Defaults, Definition, Description, Dialect, ExpertDefaults, Experts,
    FeedForward, LayerSpec, Mixer, QkNorm, Scoring, Shared, Spelling, deepseek_v4::replaced, refuse_if, size,
};

pub(super) const FAMILY: Definition = Definition {
    name: "FlintForCausalLM",
    model_type: "flint",
    defaults: Defaults {
        vocab_size: 150_144,
        hidden_size: 2048,
        intermediate_size: 6144,
        num_hidden_layers: 49,
        num_attention_heads: 32,
        num_key_value_heads: Some(4),
        head_dim: Some(128),
        max_position_embeddings: 262_144,
        rms_norm_eps: 1e-6,
        rope_theta: 1e4,
        eos_token_id: None,
    },
    dialect: Dialect::USUAL,
    spelling: Spelling {
        rename: Some(|stored| Some(replaced(stored.to_owned(), NAMES.into_iter()))),
        export: Some(|name| replaced(name.to_owned(), NAMES.into_iter().map(|[published, own]| [own, published]))),
        ..Spelling::USUAL
    },
    describe,
};

/// Substrings of published tensor names, with their equivalents in the layout.
const NAMES: [[&str; 2]; 2] = [[".softmax_offset", ".sinks"], [".expert_bias", ".e_score_correction_bias"]];

const EXPERTS: ExpertDefaults = ExpertDefaults { key: "num_experts", count: 256, top_k: 6 };

/// transformers ignores `no_rope_layer_indices` and `router_expert_bias`, which llama.cpp applies.
#[derive(Deserialize)]
struct Keys {
    attention_bias: Option<bool>,
    moe_intermediate_size: Option<usize>,
    no_rope_layer_indices: Option<BTreeSet<usize>>,
    norm_topk_prob: Option<bool>,
    router_expert_bias: Option<bool>,
    score_function: Option<String>,
    scoring_func: Option<String>,
    shared_expert_intermediate_size: Option<usize>,
    sliding_window: Option<usize>,
}

fn describe(common: &Common) -> Result<Description, ConfigError> {
    let keys: Keys = common.keys()?;
    let feed_forward = FeedForward::Sparse(keys.experts(common)?);
    let last = common.num_hidden_layers - 1;
    let supported = "it computes full_attention and sliding_attention";
    let usual = |layer: usize| layer >= 2 && layer % 4 != 1 && layer != last;
    let sliding = common.layer_types("sliding_attention", supported, usual)?;
    let window = common.limiting(Some(keys.sliding_window.unwrap_or(513)))?;
    let bias = keys.attention_bias.unwrap_or(false);
    let mut layers = Vec::new();
    for (index, slides) in sliding.into_iter().enumerate() {
        let has_rope = keys.no_rope_layer_indices.as_ref().map_or(slides, |without| !without.contains(&index));
        let attention = Attention {
            qkv_bias: bias,
            o_bias: bias,
            qk_norm: Some(QkNorm::Head),
            sinks: true,
            rotary_dim: if has_rope { common.attention.head_dim } else { 0 },
            ..common.attention.clone()
        };
        let cache = window.filter(|_| slides).map_or(CacheKind::Full, CacheKind::Window);
        layers.push(LayerSpec::new(common.rms_norm_eps, Mixer::Attention(attention), feed_forward.clone(), cache));
    }
    common.with_dense_layers_or(layers, &[0, 1])
}

impl Keys {
    fn experts(&self, common: &Common) -> Result<Experts, ConfigError> {
        for (key, scoring) in [("score_function", &self.score_function), ("scoring_func", &self.scoring_func)] {
            refuse_if(key, scoring.as_ref().filter(|name| *name != "sigmoid"), "it computes sigmoid in this family")?;
        }
        let width = size("moe_intermediate_size", self.moe_intermediate_size.unwrap_or(512))?;
        let shared = size("shared_expert_intermediate_size", self.shared_expert_intermediate_size.unwrap_or(1024))?;
        let mut experts = common.experts(EXPERTS, width, self.norm_topk_prob.unwrap_or(true))?;
        experts.router.scoring = Scoring::Sigmoid;
        experts.router.selection_bias = self.router_expert_bias == Some(true);
        Ok(Experts { shared_width: Some(shared), shared: Shared::Added, ..experts })
    }
}
