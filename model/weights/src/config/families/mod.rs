//! The model families, one file each.
//!
//! A family's file holds everything specific to it: names, defaults, tensor naming, and a function from `config.json`
//! to layer specs. To add a family, write that file and list it here; see `docs/design/families.md`.

mod deepseek_v3;
mod deepseek_v32;
mod deepseek_v4;
mod flint;
mod gemma4;
mod gemma4_unified;
mod glm4_moe;
mod glm4_moe_lite;
mod glm5_next;
mod glm_moe_dsa;
mod gpt_oss;
mod granite_hybrid;
mod granite_moe;
mod hy_v3;
mod kimi_k2;
mod llama;
mod minimax_m2;
mod mistral4;
mod mixtral;
mod nemotron_h;
mod olmoe;
mod qwen2;
mod qwen2_moe;
mod qwen3;
mod qwen3_5;
mod qwen3_5_moe;
mod qwen3_moe;
mod qwen3_next;
mod qwen3_vl_moe;
mod qwen4;
mod qwen4_exp;
mod qwen4_moe;
#[cfg(test)]
mod tests;

use super::{
    Activation, Attention, CacheKind, CompressedAttention, ConfigError, DeltaNet, ExpertForm, Experts, FeedForward,
    Groups, Indexer, LatentAttention, LayerSpec, Mixer, Mixing, Multipliers, PerLayerInputs, Pool, Pooling, QkNorm,
    Recurrence, Rotary, Scoring, Shared, Storage, Streams,
    common::{Common, Defaults, count, given, positive, product, rotated, size, within},
    invalid, refuse_if,
    rope::Fields,
    sparse::{ExpertDefaults, Setting, routed},
    storage::Source,
};

macro_rules! families {
    ($($variant:ident => $module:ident,)*) => {
        /// A model family. The computation itself is described by a [`ModelSpec`](super::ModelSpec).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Family {
            $($variant,)*
        }

        impl Family {
            /// Every family.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub(super) const fn definition(self) -> &'static Definition {
                match self {
                    $(Self::$variant => &$module::FAMILY,)*
                }
            }
        }
    };
}

families! {
    Qwen2Moe => qwen2_moe,
    Qwen3Moe => qwen3_moe,
    Mixtral => mixtral,
    Olmoe => olmoe,
    GraniteMoe => granite_moe,
    GraniteHybrid => granite_hybrid,
    Llama => llama,
    Qwen2 => qwen2,
    Qwen3 => qwen3,
    Qwen35Moe => qwen3_5_moe,
    GptOss => gpt_oss,
    Gemma4 => gemma4,
    Gemma4Unified => gemma4_unified,
    DeepseekV3 => deepseek_v3,
    Glm4Moe => glm4_moe,
    Glm4MoeLite => glm4_moe_lite,
    Qwen35 => qwen3_5,
    Qwen3Next => qwen3_next,
    Qwen3VlMoe => qwen3_vl_moe,
    KimiK2 => kimi_k2,
    Mistral4 => mistral4,
    MinimaxM2 => minimax_m2,
    Flint => flint,
    Qwen4Exp => qwen4_exp,
    DeepseekV4 => deepseek_v4,
    Qwen4 => qwen4,
    Qwen4Moe => qwen4_moe,
    NemotronH => nemotron_h,
    DeepseekV32 => deepseek_v32,
    GlmMoeDsa => glm_moe_dsa,
    Glm5Next => glm5_next,
    HyV3 => hy_v3,
}

/// Everything specific to one family.
pub(super) struct Definition {
    /// The entry under `architectures` in `config.json`.
    pub name: &'static str,
    pub model_type: &'static str,
    pub defaults: Defaults,
    pub dialect: Dialect,
    pub spelling: Spelling,
    pub describe: fn(&Common) -> Result<Description, ConfigError>,
}

/// Family-specific interpretation of the common keys.
pub(super) struct Dialect {
    /// The architecture and the `model_type` of a multimodal model whose `text_config` is of this family.
    pub multimodal: Option<[&'static str; 2]>,
    /// The keys of that `text_config` whose defaults differ from the family's.
    pub multimodal_defaults: &'static [(&'static str, u32)],
    /// The default of `tie_word_embeddings`.
    pub tied: bool,
    pub rotary: RotaryKeys,
    /// Whether GGUF files have the rows of queries and keys in [interleaved](Storage::interleaved_rotary) order.
    pub gguf_interleaves_rotary: bool,
    /// The values of `layer_types` that denote a layer which caches every token.
    pub full_attention: &'static [&'static str],
    /// Whether `layer_norm_epsilon` takes the place of `rms_norm_eps`.
    pub layer_norm_epsilon: bool,
    /// Whether `head_dim` only repeats another key, and may be 0.
    pub ignores_head_dim: bool,
}

impl Dialect {
    const USUAL: Self = Self {
        multimodal: None,
        multimodal_defaults: &[],
        tied: false,
        rotary: RotaryKeys::Whole,
        gguf_interleaves_rotary: false,
        full_attention: &["full_attention"],
        layer_norm_epsilon: false,
        ignores_head_dim: false,
    };
}

/// The RoPE configurations that a family supports.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum RotaryKeys {
    /// One set of RoPE parameters for all layers. Whole heads are rotated.
    Whole,
    /// Like `Whole`, with this JSON object as the default parameters.
    WholeOr(&'static str),
    /// Like `WholeOr`, for latent attention whose `partial_rotary_factor` only restates `qk_rope_head_dim`.
    LatentOr(&'static str),
    /// One set of parameters, with `partial_rotary_factor`. The value is that key's default.
    Partial(f64),
    /// One set of parameters per layer type, read by the family's file.
    ByLayerType,
}

impl RotaryKeys {
    /// Whether the configuration may have a `partial_rotary_factor` below 1.
    pub(super) fn may_be_partial(self) -> bool {
        matches!(self, Self::Partial(_) | Self::LatentOr(_))
    }
}

/// A family's interpretation of one `config.json`.
pub(super) struct Description {
    pub layers: Vec<LayerSpec>,
    pub multipliers: Option<Multipliers>,
    pub logit_softcap: Option<f32>,
    pub storage: Storage,
}

impl From<Vec<LayerSpec>> for Description {
    fn from(layers: Vec<LayerSpec>) -> Self {
        Self { layers, multipliers: None, logit_softcap: None, storage: Storage::default() }
    }
}

/// Names of a layer's fused tensors: all gate and up projections, all down projections, and the router.
pub(crate) type FusedNames = [&'static str; 3];

/// The parts of tensor names in which families differ. [`layout`](crate::layout) builds the names from them.
#[derive(Debug)]
pub(crate) struct Spelling {
    /// The module of grouped-query attention.
    pub attention: &'static str,
    /// The module of Mamba-2.
    pub mamba: &'static str,
    /// The module of a dense feed-forward block.
    pub dense_block: &'static str,
    /// The module that holds the router and the routed experts.
    pub sparse_block: &'static str,
    /// The router's module, if it is not `gate` in the sparse block.
    pub router: Option<&'static str>,
    /// The module with the router's selection bias, if it is not the router.
    pub selection_bias: Option<&'static str>,
    /// The shared expert's module.
    pub shared_expert: &'static str,
    /// The gate, up and down projections of a routed expert.
    pub expert: [&'static str; 3],
    /// The fused expert tensors of published checkpoints, if the family is published that way.
    pub published: Option<FusedNames>,
    /// Other fused forms that a checkpoint may have.
    pub fused: &'static [FusedNames],
    /// The fused gate and up projections of the dense block or the shared expert, and its down projection, if the
    /// family is published that way.
    pub fused_block: Option<[&'static str; 2]>,
    /// Maps a checkpoint's tensor name to the layout's, and leaves layout names unchanged. `None` skips the tensor.
    pub rename: Option<fn(&str) -> Option<String>>,
    /// Maps a layout name to the published one, for families where other programs read only the published names.
    pub export: Option<fn(&str) -> String>,
}

impl Spelling {
    /// transformers' in-memory form of most families' experts, which it also saves on request.
    const FUSED: FusedNames = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj", "mlp.gate.weight"];

    /// The names that most families use.
    const USUAL: Self = Self {
        attention: "self_attn",
        mamba: "mixer",
        dense_block: "mlp",
        sparse_block: "mlp",
        router: None,
        selection_bias: None,
        shared_expert: "mlp.shared_expert",
        expert: ["gate_proj", "up_proj", "down_proj"],
        published: None,
        fused: &[Self::FUSED],
        fused_block: None,
        rename: None,
        export: None,
    };
}

impl Family {
    /// The name under `architectures` in `config.json`.
    pub const fn name(self) -> &'static str {
        self.definition().name
    }

    pub(crate) fn spelling(self) -> &'static Spelling {
        &self.definition().spelling
    }

    /// Whether this family can be the text model of a checkpoint that also has vision or audio encoders.
    pub(crate) fn is_multimodal(self) -> bool {
        self.definition().dialect.multimodal.is_some()
    }

    pub(super) fn of_name(name: &str) -> Option<Self> {
        let is_multimodal_name =
            |family: &Self| family.definition().dialect.multimodal.is_some_and(|[outer, _]| outer == name);
        Self::ALL.iter().copied().find(|family| family.name() == name || is_multimodal_name(family))
    }

    pub(super) fn of_model_type(name: &str) -> Option<Self> {
        let is_multimodal_name =
            |family: &Self| family.definition().dialect.multimodal.is_some_and(|[_, outer]| outer == name);
        Self::ALL.iter().copied().find(|family| family.definition().model_type == name || is_multimodal_name(family))
    }

    /// Whether the family accepts only the [standard](super::RotaryScaling::Standard) kinds of rotary scaling.
    pub(super) fn has_only_standard_scaling(self) -> bool {
        matches!(self, Self::Qwen2Moe | Self::Qwen3Moe | Self::Mixtral | Self::Olmoe)
    }
}

/// The error message for an architecture name that was rejected.
pub(super) fn unsupported(name: &str) -> String {
    let multimodal = Family::ALL.iter().filter_map(|family| Some(family.definition().dialect.multimodal?[0]));
    let mut names: Vec<_> = Family::ALL.iter().map(|family| family.name()).chain(multimodal).collect();
    names.sort_unstable();
    names.dedup();
    format!("unsupported architecture {name}; coel runs {}", names.join(", "))
}
