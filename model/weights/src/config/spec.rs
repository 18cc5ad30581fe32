//! The full description of a model.

use std::sync::Arc;

use serde::de::Error as _;

use super::{
    ConfigError, ExpertForm, Family, Indexer, LayerSpec, Mixer, PerLayerInputs, RotaryScaling, Storage, Streams,
    common::Common, invalid, sizes::Sizes, storage::Source,
};

/// Granite's scalar multipliers. Gemma has the first two.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Multipliers {
    /// Multiplies token embeddings.
    pub embedding_multiplier: f32,
    /// Multiplies attention scores, in place of `1 / sqrt(head_dim)`.
    pub attention_multiplier: f32,
    /// Multiplies the output of each block before it is added to the residual.
    pub residual_multiplier: f32,
    /// Divides logits.
    pub logits_scaling: f32,
}

/// Everything that `config.json` says about a model of any [`Family`]. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct ModelSpec {
    pub(super) family: Family,
    pub(super) layers: Arc<[LayerSpec]>,
    pub(super) sizes: Arc<Sizes>,
    pub(super) rms_norm_eps: f32,
    pub(super) multipliers: Option<Multipliers>,
    pub(super) logit_softcap: Option<f32>,
    pub(super) storage: Storage,
    pub(super) source: Source,
    /// Whether the model is the `text_config` of a multimodal one. This affects only how tensors are named in files, so
    /// equality ignores it.
    pub(crate) is_wrapped: bool,
}

impl ModelSpec {
    /// Like [`parse`](Self::parse), for the file's bytes in UTF-8 or UTF-16.
    pub fn from_bytes(json: &[u8]) -> Result<Self, ConfigError> {
        Self::parse(&coel_os::text::decode(json).map_err(serde_json::Error::custom)?)
    }

    /// Reads and validates the text of a `config.json`.
    pub fn parse(json: &str) -> Result<Self, ConfigError> {
        let common = Common::parse(json)?;
        let definition = common.family.definition();
        let mut description = (definition.describe)(&common)?;
        description.storage.interleaved_rotary |= definition.dialect.gguf_interleaves_rotary && common.source.is_gguf();
        for (rotary, width) in description.layers.iter().filter_map(LayerSpec::rotary) {
            if let RotaryScaling::Divisors(divisors) = &rotary.scaling
                && divisors.len() != width / 2
            {
                let why = "it must have one for each rotated pair of a head";
                return Err(invalid("rope_scaling", format!("{} divisors", divisors.len()), why));
            }
        }
        Ok(Self {
            family: common.family,
            sizes: Arc::new(Sizes::of(&common, &description.layers)),
            layers: description.layers.into(),
            rms_norm_eps: common.rms_norm_eps,
            multipliers: description.multipliers,
            logit_softcap: description.logit_softcap,
            storage: description.storage,
            is_wrapped: common.is_wrapped(),
            source: common.source,
        })
    }

    pub fn family(&self) -> Family {
        self.family
    }

    /// The layer specs, in order.
    pub fn layers(&self) -> &[LayerSpec] {
        &self.layers
    }

    /// `None` if the model has one residual stream.
    pub fn streams(&self) -> Option<Streams> {
        self.layers.first()?.streams
    }

    /// Values per token that pass from one layer to the next.
    pub fn residual_width(&self) -> usize {
        let per_layer = self.per_layer_inputs().map_or(0, |inputs| inputs.total_width());
        self.hidden_size() * self.streams().map_or(1, |streams| streams.count) + per_layer
    }

    /// The per-layer inputs as the first layer has them; `None` in a model without any.
    pub fn per_layer_inputs(&self) -> Option<PerLayerInputs> {
        self.layers.first()?.per_layer
    }

    /// Values in a routed expert's input row and in its output row.
    pub fn expert_row_width(&self) -> usize {
        let experts = self.layers.iter().find_map(LayerSpec::experts);
        experts.and_then(|experts| experts.latent_width).unwrap_or(self.hidden_size())
    }

    /// The number of weights in the matrices of one routed expert; 0 in a dense model.
    pub fn expert_weights(&self) -> u64 {
        let matrices = if self.has_gates() { 3 } else { 2 };
        matrices * self.moe_intermediate_size() as u64 * self.expert_row_width() as u64
    }

    /// Whether the feed-forward blocks have gate projections. All layers agree on this.
    pub fn has_gates(&self) -> bool {
        self.layers.first().is_none_or(|layer| layer.activation.is_gated())
    }

    /// Whether a pipeline stage can start at `layer`, which it cannot if it would need the selection or the keys and
    /// values of an earlier layer.
    pub fn can_cut_before(&self, layer: usize) -> bool {
        let mut sources = self.layers.iter().skip(layer).filter_map(LayerSpec::kv_from);
        !self.reuses_selection(layer) && sources.all(|source| source >= layer)
    }

    /// Whether `layer` exists and attends to the tokens that an earlier layer's indexer chose.
    pub fn reuses_selection(&self, layer: usize) -> bool {
        self.layers.get(layer).and_then(|layer| layer.latent()?.selection_from).is_some()
    }

    /// The indexer that chooses the tokens to which `layer` attends: its own, or the one whose selection it reuses.
    pub fn indexer_for<'a>(&'a self, layer: &'a LayerSpec) -> Option<&'a Indexer> {
        layer.indexer().or_else(|| self.layers.get(layer.latent()?.selection_from?)?.indexer())
    }

    /// The epsilon of the final norm.
    pub fn rms_norm_eps(&self) -> f32 {
        self.rms_norm_eps
    }

    /// `None` for families without multipliers.
    pub fn multipliers(&self) -> Option<Multipliers> {
        self.multipliers
    }

    /// The soft cap on logits. With `Some(cap)`, the model's logits are `cap * tanh(logits / cap)`.
    pub fn logit_softcap(&self) -> Option<f32> {
        self.logit_softcap
    }

    /// The type of a quantized checkpoint, such as `Q4_K_M`, `FP8` or `MXFP4`; `None` for BF16, F16 and F32.
    pub fn quantization(&self) -> Option<&str> {
        self.source.quantization()
    }

    /// The rows and columns that share a scale in a block FP8 checkpoint.
    pub fn fp8_block(&self) -> Option<[usize; 2]> {
        if let Source::Fp8 { block } = self.source { Some(block) } else { None }
    }

    /// Whether the tensors follow the conventions of GGUF files.
    pub fn is_gguf(&self) -> bool {
        self.source.is_gguf()
    }

    /// Whether the model is the `text_config` of a multimodal model.
    pub fn is_wrapped(&self) -> bool {
        self.is_wrapped
    }

    /// False if the experts are stored in a form that is never [sliced](crate::slices::is_sliced), as in the
    /// safetensors of gpt-oss and Qwen3-VL.
    pub fn has_sliceable_experts(&self) -> bool {
        self.storage.experts == ExpertForm::Separate
    }

    /// This spec with the MTP layer appended, which copies the last layer with full attention and the last sparse
    /// feed-forward block, if any. `None` without prediction layers or full attention, or with several streams.
    pub(crate) fn with_mtp_layer(&self) -> Option<Self> {
        // Hy3's layer has other tensor names than `mtp` reads.
        if self.storage.prediction_layers == 0 || self.streams().is_some() || self.family == Family::HyV3 {
            return None;
        }
        let has_full_attention = |layer: &&LayerSpec| layer.delta_net().is_none() && layer.cache.window().is_none();
        let mut layer = self.layers.iter().rfind(has_full_attention)?.clone();
        // Drafts are verified, so the layer may attend to all tokens and needs no cache of index keys.
        if let Mixer::Latent(latent) = &mut layer.mixer {
            latent.indexer = None;
            latent.selection_from = None;
        }
        if let Some(sparse) = self.layers.iter().rfind(|layer| layer.experts().is_some()) {
            layer.feed_forward = sparse.feed_forward.clone();
        }
        Some(Self { layers: self.layers.iter().cloned().chain([layer]).collect(), ..self.clone() })
    }

    pub(crate) fn storage(&self) -> Storage {
        self.storage
    }
}

impl PartialEq for ModelSpec {
    fn eq(&self, other: &Self) -> bool {
        let Self { family, layers, sizes, rms_norm_eps, multipliers, logit_softcap, storage, source, is_wrapped: _ } =
            self;
        *family == other.family
            && *layers == other.layers
            && *sizes == other.sizes
            && *rms_norm_eps == other.rms_norm_eps
            && *multipliers == other.multipliers
            && *logit_softcap == other.logit_softcap
            && *storage == other.storage
            && *source == other.source
    }
}
