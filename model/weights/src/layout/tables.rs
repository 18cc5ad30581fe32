//! The names of n-gram tables. A table is stored in shards of consecutive rows, and each shard is a part.

use super::TensorSpec;
use crate::config::ModelSpec;

/// The name of a tensor in the module that hashes and looks up the n-grams of `layer`.
pub(crate) fn table_name(layer: usize, suffix: &str) -> String {
    format!("model.layers.{layer}.ple.ple_embedding.{suffix}")
}

/// The shards of a layer's n-gram table in row order; none if it has no table. No other list of tensors includes them.
pub fn table_shards(spec: &ModelSpec, layer: usize) -> Vec<TensorSpec> {
    let Some(ngrams) = spec.layers().get(layer).and_then(|layer| layer.ngrams.as_ref()) else { return Vec::new() };
    let shard = |(index, first): (usize, usize)| {
        let shape = [ngrams.shard_rows.min(ngrams.table_rows - first), ngrams.head_dim];
        TensorSpec::new(table_name(layer, &format!("ngram_embedding.shard_{index}.weight")), &shape)
    };
    (0..ngrams.table_rows).step_by(ngrams.shard_rows).enumerate().map(shard).collect()
}

/// Every shard of the model, with the name of its part.
pub(crate) fn table_parts(spec: &ModelSpec) -> impl Iterator<Item = (String, TensorSpec)> {
    (0..spec.layers().len()).flat_map(|layer| {
        let shards = table_shards(spec, layer).into_iter().enumerate();
        shards.map(move |(index, shard)| (format!("table.{layer}.{index}"), shard))
    })
}

/// The layer that reads the trunk part `name`, if that is a shard of a table.
pub fn table_layer(name: &str) -> Option<usize> {
    let (layer, _shard) = name.strip_prefix("table.")?.split_once('.')?;
    layer.parse().ok()
}
