//! Puts a tower's rows into a batch: in place of the placeholders' embeddings, and on top of the first layers' outputs.

use std::{collections::BTreeMap, sync::Arc};

use coel_kernels::images::ImageLayout;
use coel_weights::config::ModelSpec;

use super::batch::SequenceChunk;

/// A tower's output for one image, `[tokens, (1 + deepstack) * hidden]`: for each token its embedding, then its
/// deepstack rows.
pub type ImageRows = Arc<[f32]>;

/// The images of each chunk of a batch. Both lists may be empty if no chunk has any.
#[derive(Clone, Default)]
pub(crate) struct BatchImages {
    pub(crate) layouts: Vec<ImageLayout>,
    /// The rows of the images that a chunk overlaps, by key, unless the layers read none.
    pub(crate) rows: Vec<BTreeMap<[u8; 32], ImageRows>>,
}

impl BatchImages {
    /// The tower's rows that enter the model before `layer`, each with its index in the batch.
    pub(super) fn before(&self, layer: usize, chunks: &[SequenceChunk], hidden: usize) -> Vec<(usize, &[f32])> {
        let mut found = Vec::new();
        let mut first = 0;
        for ((chunk, layout), rows) in chunks.iter().zip(&self.layouts).zip(&self.rows) {
            let end = chunk.past + chunk.tokens.len();
            let parts = 1 + layout.style().deepstack;
            for span in layout.overlapping(chunk.past..end) {
                if layer < parts
                    && let Some(image_rows) = rows.get(&span.key)
                {
                    for position in span.start.max(chunk.past)..span.end().min(end) {
                        let token = span.first_row + position - span.start;
                        let row = &image_rows[(token * parts + layer) * hidden..][..hidden];
                        found.push((first + position - chunk.past, row));
                    }
                }
            }
            first += chunk.tokens.len();
        }
        found
    }

    /// Overwrites the placeholders among the `embeddings` of `chunks`.
    pub(super) fn replace(&self, embeddings: &mut [f32], chunks: &[SequenceChunk], spec: &ModelSpec) {
        // The executors scale every embedding, but a tower's rows must enter unscaled.
        let scale = spec.multipliers().map_or(1.0, |multipliers| multipliers.embedding_multiplier);
        for (index, row) in self.before(0, chunks, spec.hidden_size()) {
            embeddings[index * row.len()..].iter_mut().zip(row).for_each(|(to, value)| *to = value / scale);
        }
    }
}
