//! The names of the tables that stay on disk: those of n-grams and of per-layer inputs. A table is stored in shards of
//! consecutive rows, and each shard is a part.

use super::TensorSpec;
use crate::config::ModelSpec;

/// The module with the table of per-layer inputs.
pub(crate) const PER_LAYER_TABLE: &str = "model.embed_tokens_per_layer";
/// The most shards of that table. The published tables then have shards of under 1 GB.
const PER_LAYER_SHARDS: usize = 8;

/// The name of a tensor in the module that hashes and looks up the n-grams of `layer`.
pub(crate) fn table_name(layer: usize, suffix: &str) -> String {
    format!("model.layers.{layer}.ple.ple_embedding.{suffix}")
}

/// The shards of a layer's table in row order; none if it has no table. No other list of tensors includes them.
pub fn table_shards(spec: &ModelSpec, layer: usize) -> Vec<TensorSpec> {
    if let Some(inputs) = spec.per_layer_inputs().filter(|_| layer == 0) {
        let rows = spec.vocab_size();
        let shard_rows = rows.div_ceil(PER_LAYER_SHARDS);
        let shard = |(index, first): (usize, usize)| {
            let shape = [shard_rows.min(rows - first), inputs.total_width()];
            TensorSpec::new(format!("{PER_LAYER_TABLE}.shard_{index}.weight"), &shape)
        };
        return (0..rows).step_by(shard_rows).enumerate().map(shard).collect();
    }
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
