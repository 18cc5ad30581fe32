//! The released, flat [`ModelConfig`], and its conversions to and from a [`ModelSpec`].
//!
//! A `ModelConfig` has one set of attention sizes for all layers. They are taken from the first layer with
//! grouped-query attention, so they do not describe other mixers or layers with other head sizes. Invariant: one that
//! omits part of what its model computes has a NaN `rms_norm_eps`, so it cannot be mistaken for a complete description.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    Attention, CacheKind, ConfigError, Experts, Family, FeedForward, LayerSpec, Mixer, ModelSpec, QkNorm, RopeScaling,
    Rotary, RotaryScaling, Router, Storage, common::Common, families::Description, sizes::Sizes, sparse::SparsePattern,
    storage::Source,
};
use crate::matrix::DType;

/// The families that a [`ModelConfig`] fully describes. This list is closed: new families are added to [`Family`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Architecture {
    /// Qwen1.5-MoE and Qwen2-MoE: biased projections, a gated shared expert.
    Qwen2Moe,
    /// Qwen3-MoE: per-head QK norm.
    Qwen3Moe,
    /// Mixtral: plain attention, weights of the chosen experts always normalised.
    Mixtral,
    /// OLMoE: QK norm across all heads, with optional clipping.
    Olmoe,
}

impl Architecture {
    /// The architectures' names in `config.json`.
    pub const NAMES: [&str; 4] =
        [Self::Qwen2Moe.name(), Self::Qwen3Moe.name(), Self::Mixtral.name(), Self::Olmoe.name()];

    pub const fn name(self) -> &'static str {
        Family::of(self).name()
    }
}

/// Shape and constants of a model. Fields are named as in `config.json`, following Qwen where families differ.
///
/// This fully describes the [`Architecture`]s. For any other [`Family`] it is a [view](ModelSpec::config) of the
/// shapes.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelConfig {
    pub architecture: Architecture,
    pub vocab_size: usize,
    pub hidden_size: usize,
    pub num_hidden_layers: usize,
    pub num_attention_heads: usize,
    pub num_key_value_heads: usize,
    pub head_dim: usize,
    /// Context length in tokens, after any YaRN extension.
    pub max_position_embeddings: usize,
    pub rms_norm_eps: f32,
    pub rope_theta: f32,
    pub rope_scaling: RopeScaling,
    /// The attention window of the [`sliding_layers`](Self::sliding_layers) in tokens, including the current one.
    pub sliding_window: Option<usize>,
    pub sliding_layers: BTreeSet<usize>,
    /// Whether the projections to queries, keys and values have biases.
    pub qkv_bias: bool,
    /// Whether the output projection has a bias (`attention_bias` enables all four).
    pub o_bias: bool,
    pub qk_norm: Option<QkNorm>,
    /// Queries, keys and values are clamped to `-clip_qkv..=clip_qkv`, after the norm.
    pub clip_qkv: Option<f32>,
    pub tie_word_embeddings: bool,
    /// Experts of a sparse layer. In a dense model this and the next two fields are 0.
    pub num_experts: usize,
    pub num_experts_per_tok: usize,
    pub moe_intermediate_size: usize,
    /// Width of the shared expert; `None` for families without one.
    pub shared_expert_intermediate_size: Option<usize>,
    pub norm_topk_prob: bool,
    /// Width of the feed-forward block in dense layers; `None` if every layer has experts.
    pub intermediate_size: Option<usize>,
    /// Dense layers, regardless of `decoder_sparse_step`.
    pub mlp_only_layers: BTreeSet<usize>,
    /// Every `decoder_sparse_step`-th layer has experts, counting from 1.
    pub decoder_sparse_step: usize,
    /// EOS tokens from `config.json`.
    pub eos_token_id: Vec<u32>,
    /// The element type according to the checkpoint.
    pub dtype: DType,
}

impl ModelConfig {
    /// Reads and validates the text of a `config.json` of one of the [`Architecture`]s. [`ModelSpec::parse`] reads
    /// every family.
    pub fn parse(json: &str) -> Result<Self, ConfigError> {
        let spec = ModelSpec::parse(json)?;
        if !spec.family().is_architecture() {
            return Err(ConfigError::Architecture { found: spec.family().name().into() });
        }
        // A view that omits part of its model is marked by a NaN epsilon.
        let is_view_incomplete = spec.config().rms_norm_eps.is_nan();
        if is_view_incomplete {
            return Err(ConfigError::Unsupported {
                field: "gguf",
                value: "{...}".into(),
                supported: "a ModelConfig cannot describe this file's row order; use ModelSpec::parse",
            });
        }
        Ok(Self::clone(spec.config()))
    }

    /// Width of all query heads together.
    pub fn q_width(&self) -> usize {
        self.num_attention_heads * self.head_dim
    }

    /// Width of all key (or value) heads together.
    pub fn kv_width(&self) -> usize {
        self.num_key_value_heads * self.head_dim
    }

    /// Whether layer `layer` exists and has routed experts; a layer without them has one feed-forward block instead.
    pub fn is_sparse(&self, layer: usize) -> bool {
        layer < self.num_hidden_layers
            && !self.mlp_only_layers.contains(&layer)
            && (layer + 1).is_multiple_of(self.decoder_sparse_step)
    }

    /// The layers with routed experts, ascending; none in a dense model.
    pub fn sparse_layers(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..self.num_hidden_layers).filter(|layer| self.is_sparse(*layer))
    }

    /// The attention window of `layer` in tokens, including the current one; `None` for full attention.
    pub fn window(&self, layer: usize) -> Option<usize> {
        self.sliding_window.filter(|_| self.sliding_layers.contains(&layer))
    }

    /// The number of routed experts in the model.
    pub fn experts_total(&self) -> usize {
        self.sparse_layers().count() * self.num_experts
    }
}

/// The [`ModelConfig`] that a [`ModelSpec`] keeps for [`config`](ModelSpec::config).
#[derive(Clone, Debug)]
pub(super) struct View(Arc<ModelConfig>);

impl View {
    pub(super) fn of(common: &Common, description: &Description) -> Self {
        Self(Arc::new(flatten(common, description)))
    }
}

impl PartialEq for View {
    fn eq(&self, other: &Self) -> bool {
        // NaN differs from itself. The spec compares its own epsilon.
        let without_epsilon = |view: &Self| ModelConfig { rms_norm_eps: 0.0, ..ModelConfig::clone(&view.0) };
        without_epsilon(self) == without_epsilon(other)
    }
}

impl Family {
    pub(crate) const fn of(architecture: Architecture) -> Self {
        match architecture {
            Architecture::Qwen2Moe => Self::Qwen2Moe,
            Architecture::Qwen3Moe => Self::Qwen3Moe,
            Architecture::Mixtral => Self::Mixtral,
            Architecture::Olmoe => Self::Olmoe,
        }
    }

    /// The `architecture` in the family's view.
    fn view(self) -> Architecture {
        match self {
            Self::Qwen2Moe
            | Self::Qwen2
            | Self::Qwen35Moe
            | Self::Qwen35
            | Self::Qwen3Next
            | Self::Qwen4Exp
            | Self::Qwen4
            | Self::Qwen4Moe => Architecture::Qwen2Moe,
            Self::Mixtral | Self::GraniteMoe | Self::MinimaxM2 => Architecture::Mixtral,
            Self::Olmoe => Architecture::Olmoe,
            _ => Architecture::Qwen3Moe,
        }
    }
}

impl ModelSpec {
    /// The model as a [`ModelConfig`].
    ///
    /// For a family that is not an [`Architecture`], this is only a view of the vocabulary, the
    /// hidden size, the layers and their experts. Its `rms_norm_eps` is NaN, and no trunk can be loaded with it. Take
    /// the sizes of attention from [`layers`](Self::layers), and tensor names from the functions of
    /// [`layout`](crate::layout) that take a spec.
    pub fn config(&self) -> &Arc<ModelConfig> {
        &self.view.0
    }
}

impl From<Arc<ModelConfig>> for ModelSpec {
    fn from(config: Arc<ModelConfig>) -> Self {
        let sizes = Sizes {
            vocab_size: config.vocab_size,
            hidden_size: config.hidden_size,
            context: config.max_position_embeddings,
            tie_word_embeddings: config.tie_word_embeddings,
            eos_token_id: config.eos_token_id.clone(),
            dtype: config.dtype,
            is_sparse: (0..config.num_hidden_layers).map(|layer| config.is_sparse(layer)).collect(),
            experts: config.num_experts,
            top_k: config.num_experts_per_tok,
            expert_width: config.moe_intermediate_size,
            shared_width: config.shared_expert_intermediate_size,
        };
        Self {
            family: Family::of(config.architecture),
            layers: (0..config.num_hidden_layers).map(|layer| config.layer_spec(layer)).collect(),
            rms_norm_eps: config.rms_norm_eps,
            multipliers: None,
            logit_softcap: None,
            storage: Storage::default(),
            source: Source::Plain,
            is_wrapped: false,
            is_complete: !config.rms_norm_eps.is_nan(),
            sizes: Arc::new(sizes),
            view: View(config),
        }
    }
}

impl From<&Arc<ModelConfig>> for ModelSpec {
    fn from(config: &Arc<ModelConfig>) -> Self {
        Self::from(config.clone())
    }
}

/// Flattens a family's description of a model into a [`ModelConfig`].
fn flatten(common: &Common, Description { layers, pattern, storage, .. }: &Description) -> ModelConfig {
    let attention = layers.iter().find_map(LayerSpec::attention).unwrap_or(&common.attention);
    let experts = layers.iter().find_map(LayerSpec::experts);
    let indices = |is: fn(&LayerSpec) -> bool| (0..layers.len()).filter(|index| is(&layers[*index])).collect();
    let (mlp_only_layers, decoder_sparse_step) = match pattern {
        Some(SparsePattern { mlp_only_layers, decoder_sparse_step }) => (mlp_only_layers.clone(), *decoder_sparse_step),
        None => (indices(|layer| layer.experts().is_none()), 1),
    };
    let is_complete = common.family.is_architecture() && !storage.interleaved_rotary;
    ModelConfig {
        architecture: common.family.view(),
        vocab_size: common.vocab_size,
        hidden_size: common.hidden_size,
        num_hidden_layers: layers.len(),
        num_attention_heads: attention.heads,
        num_key_value_heads: attention.kv_heads,
        head_dim: attention.head_dim,
        max_position_embeddings: common.context,
        rms_norm_eps: if is_complete { common.rms_norm_eps } else { f32::NAN },
        rope_theta: attention.rotary.theta,
        rope_scaling: match attention.rotary.scaling {
            RotaryScaling::Standard(scaling) => scaling,
            _ => RopeScaling::None,
        },
        sliding_window: layers.iter().find_map(|layer| layer.cache.window()),
        sliding_layers: indices(|layer| layer.cache.window().is_some()),
        qkv_bias: attention.qkv_bias,
        o_bias: attention.o_bias,
        qk_norm: attention.qk_norm,
        clip_qkv: attention.clip_qkv,
        tie_word_embeddings: common.tie_word_embeddings,
        num_experts: experts.map_or(0, |experts| experts.count),
        num_experts_per_tok: experts.map_or(0, |experts| experts.router.top_k),
        moe_intermediate_size: experts.map_or(0, |experts| experts.width),
        shared_expert_intermediate_size: experts.and_then(|experts| experts.shared_width),
        norm_topk_prob: experts.is_some_and(|experts| experts.router.normalize),
        intermediate_size: layers.iter().find_map(|layer| match layer.feed_forward {
            FeedForward::Dense { width } => Some(width),
            FeedForward::Sparse(_) | FeedForward::None => None,
        }),
        mlp_only_layers,
        decoder_sparse_step,
        eos_token_id: common.eos_token_id.clone(),
        dtype: common.dtype,
    }
}

impl ModelConfig {
    /// The spec of `layer`, as far as a flat config can describe it.
    pub(crate) fn layer_spec(&self, layer: usize) -> LayerSpec {
        let attention = Attention {
            qkv_bias: self.qkv_bias,
            o_bias: self.o_bias,
            qk_norm: self.qk_norm,
            clip_qkv: self.clip_qkv,
            ..Attention::new(self.num_attention_heads, self.num_key_value_heads, self.head_dim, self.rotary())
        };
        let router = Router::softmax(self.num_experts_per_tok, self.norm_topk_prob);
        let feed_forward = match self.intermediate_size.filter(|_| !self.is_sparse(layer)) {
            Some(width) => FeedForward::Dense { width },
            None => FeedForward::Sparse(Experts {
                shared_width: self.shared_expert_intermediate_size,
                ..Experts::new(self.num_experts, self.moe_intermediate_size, router)
            }),
        };
        let cache = self.window(layer).map_or(CacheKind::Full, CacheKind::Window);
        LayerSpec::new(self.rms_norm_eps, Mixer::Attention(attention), feed_forward, cache)
    }

    /// The rotary embedding, as far as a flat config can describe it.
    pub fn rotary(&self) -> Rotary {
        Rotary { theta: self.rope_theta, scaling: RotaryScaling::Standard(self.rope_scaling) }
    }
}
