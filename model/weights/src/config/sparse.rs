//! The keys that families with routed experts share: how many experts there are, and which layers have them.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::{
    ConfigError, Experts, FeedForward, LayerSpec, Router,
    common::{Common, count, size},
    families::Description,
    invalid,
};

/// A family's defaults for its routed experts.
pub(super) struct ExpertDefaults {
    /// The family's key for the number of experts, for error messages. Both spellings are read.
    pub key: &'static str,
    pub count: usize,
    pub top_k: usize,
}

/// A count with the name of its key in `config.json`, for error messages.
pub(super) struct Setting {
    pub key: &'static str,
    pub value: usize,
}

#[derive(Deserialize)]
struct ExpertKeys {
    num_experts: Option<usize>,
    num_local_experts: Option<usize>,
    num_experts_per_tok: Option<usize>,
}

#[derive(Deserialize)]
struct PatternKeys {
    mlp_only_layers: Option<BTreeSet<usize>>,
    decoder_sparse_step: Option<usize>,
}

/// Routed experts with a softmax router.
pub(super) fn routed(experts: Setting, top_k: Setting, width: usize, normalize: bool) -> Result<Experts, ConfigError> {
    let expert_count = count(experts.key, experts.value)?;
    let per_token = size(top_k.key, top_k.value)?;
    if per_token > expert_count {
        return Err(invalid(top_k.key, per_token, "there are fewer experts"));
    }
    Ok(Experts::new(expert_count, width, Router::softmax(per_token, normalize)))
}

impl Common<'_> {
    /// Routed experts of intermediate size `width`, without a shared one.
    pub fn experts(&self, default: ExpertDefaults, width: usize, normalize: bool) -> Result<Experts, ConfigError> {
        let keys: ExpertKeys = self.keys()?;
        let count = keys.num_experts.or(keys.num_local_experts).unwrap_or(default.count);
        let count = Setting { key: default.key, value: count };
        let top_k = Setting { key: "num_experts_per_tok", value: keys.num_experts_per_tok.unwrap_or(default.top_k) };
        routed(count, top_k, width, normalize)
    }

    /// Replaces the experts with a dense block in the layers that `mlp_only_layers` and `decoder_sparse_step` exclude.
    pub fn with_dense_layers(&self, layers: Vec<LayerSpec>) -> Result<Description, ConfigError> {
        self.with_dense_layers_or(layers, &[])
    }

    /// Like [`with_dense_layers`](Self::with_dense_layers), with a `default` for `mlp_only_layers`.
    pub fn with_dense_layers_or(
        &self,
        mut layers: Vec<LayerSpec>,
        default: &[usize],
    ) -> Result<Description, ConfigError> {
        let keys: PatternKeys = self.keys()?;
        let step = size("decoder_sparse_step", keys.decoder_sparse_step.unwrap_or(1))?;
        let mut mlp_only_layers = keys.mlp_only_layers.unwrap_or_else(|| default.iter().copied().collect());
        mlp_only_layers.retain(|layer| *layer < layers.len());
        for (index, layer) in layers.iter_mut().enumerate() {
            if mlp_only_layers.contains(&index) || !(index + 1).is_multiple_of(step) {
                layer.feed_forward = FeedForward::Dense { width: self.intermediate_size()? };
            }
        }
        if layers.iter().all(|layer| layer.experts().is_none()) {
            let why = "no layer of the model has experts";
            if step > layers.len() {
                return Err(invalid("decoder_sparse_step", step, why));
            }
            return Err(invalid("mlp_only_layers", format!("{mlp_only_layers:?}"), why));
        }
        Ok(layers.into())
    }
}
