//! The released lists of tensors, which are correct only for the families that a [`ModelConfig`] fully describes.

use super::{EMBED, ExpertId, HEAD, LayerNames, NORM, TensorSpec};
use crate::config::{Family, FeedForward, ModelConfig, Storage};

impl LayerNames {
    pub fn new(config: &ModelConfig, layer: usize) -> Self {
        Self::of_family(Family::of(config.architecture), layer)
    }

    /// gate, up and down of one routed expert, in that order.
    pub fn expert(&self, config: &ModelConfig, index: u16) -> [TensorSpec; 3] {
        self.routed(index, config.hidden_size, config.moe_intermediate_size)
    }
}

/// The embedding table, `[vocab_size, hidden_size]`.
pub fn embeddings(config: &ModelConfig) -> Vec<TensorSpec> {
    vec![TensorSpec::new(EMBED, &[config.vocab_size, config.hidden_size])]
}

/// The final norm and, unless tied to the embeddings, the output head.
pub fn head(config: &ModelConfig) -> Vec<TensorSpec> {
    let mut specs = vec![TensorSpec::new(NORM, &[config.hidden_size])];
    if !config.tie_word_embeddings {
        specs.push(TensorSpec::new(HEAD, &[config.vocab_size, config.hidden_size]));
    }
    specs
}

/// The tensors of layer `layer`, except those of its routed experts.
pub fn layer(config: &ModelConfig, layer: usize) -> Vec<TensorSpec> {
    let names = LayerNames::new(config, layer);
    let table = super::layer::table(
        &names,
        &config.layer_spec(layer),
        config.hidden_size,
        config.vocab_size,
        Storage::default(),
    );
    table.into_iter().map(|(_, tensor)| tensor).collect()
}

/// The width of the QK norm for a projection of `projection` outputs.
pub fn norm_width(config: &ModelConfig, projection: usize) -> Option<usize> {
    config.qk_norm.map(|norm| super::layer::norm_width(norm, config.head_dim, projection))
}

/// The width of the feed-forward block of a layer without experts; `None` for a layer with experts.
pub fn dense_width(config: &ModelConfig, layer: usize) -> Option<usize> {
    match config.layer_spec(layer).feed_forward {
        FeedForward::Dense { width } => Some(width),
        FeedForward::Sparse(_) | FeedForward::None => None,
    }
}

/// The three matrices of one routed expert: gate, up and down, in that order.
pub fn expert(config: &ModelConfig, id: ExpertId) -> Vec<TensorSpec> {
    LayerNames::new(config, usize::from(id.layer)).expert(config, id.index).into()
}

/// Every tensor that does not belong to a routed expert.
pub fn trunk(config: &ModelConfig) -> Vec<TensorSpec> {
    let layers = (0..config.num_hidden_layers).flat_map(|index| layer(config, index));
    embeddings(config).into_iter().chain(layers).chain(head(config)).collect()
}

/// All routed experts in ascending order.
pub fn experts(config: &ModelConfig) -> impl Iterator<Item = ExpertId> + use<> {
    let per_layer = config.num_experts as u16;
    let layers: Vec<u16> = config.sparse_layers().map(|layer| layer as u16).collect();
    layers.into_iter().flat_map(move |layer| (0..per_layer).map(move |index| ExpertId { layer, index }))
}

/// Whether the model has this routed expert.
pub fn has_expert(config: &ModelConfig, id: ExpertId) -> bool {
    config.is_sparse(usize::from(id.layer)) && usize::from(id.index) < config.num_experts
}
