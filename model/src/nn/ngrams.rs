//! Reads the n-gram embeddings of a batch, or its rows of per-layer inputs, from tables on disk.
//!
//! They depend only on tokens, so they are read before the first layer, and a failed read changes no cache.

use std::{
    collections::BTreeMap,
    ops::Range,
    panic::resume_unwind,
    path::{Path, PathBuf},
    sync::Mutex,
    thread,
};

use coel_kernels::{DeviceRows, DynKernels};
use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    layout::tables::table_shards,
    memory::{FileVersion, ReadError},
    ngram_table::NgramTable,
    tensors::Tensors,
};

use super::batch::{DecodeError, SequenceChunk};

/// The most reader threads. A prompt needs thousands of small reads, which an SSD serves in parallel.
const READERS_MAX: usize = 16;
/// The minimum number of tokens per reader thread, to amortize the cost of spawning the thread.
const READER_TOKENS_MIN: usize = 8;

/// The number of tokens before a chunk that its n-grams need.
pub(crate) fn history_tokens(spec: &ModelSpec) -> usize {
    spec.layers().iter().filter_map(|layer| Some(layer.ngrams.as_ref()?.order - 1)).max().unwrap_or(0)
}

pub(super) struct NgramTables {
    /// By layer, each table and the width of its embeddings.
    tables: BTreeMap<usize, (NgramTable, usize)>,
    /// The tables' files as they were when opened.
    files: BTreeMap<PathBuf, FileVersion>,
    /// Whether a row depends on earlier tokens.
    needs_history: bool,
}

impl NgramTables {
    pub(super) fn open(spec: &ModelSpec, layers: Range<usize>, tensors: &Tensors) -> Result<Self, LoadError> {
        let mut tables = BTreeMap::new();
        let mut files = BTreeMap::new();
        for layer in layers {
            if let Some(width) = spec.layers()[layer].table_width() {
                for shard in table_shards(spec, layer) {
                    if let Some(place) = tensors.get(&shard.name).and_then(|view| view.bytes.place()) {
                        files.extend(FileVersion::of(place.file).map(|opened| (place.file.to_path_buf(), opened)));
                    }
                }
                let table = NgramTable::read(spec, layer, tensors)?;
                tables.insert(layer, (table.expect("the layer has a table"), width));
            }
        }
        Ok(Self { tables, files, needs_history: history_tokens(spec) > 0 })
    }

    /// A table file that was modified. Moved or deleted files do not count, since they are still open.
    fn changed_file(&self) -> Option<&Path> {
        let changed = self.files.iter().find(|(file, opened)| FileVersion::of(file).is_some_and(|now| now != **opened));
        changed.map(|(file, _)| file.as_path())
    }

    /// By layer, the embeddings of the rows of `chunks`. `history` has the [`history_tokens`] before each chunk.
    pub(super) fn embed(
        &self,
        kernels: &dyn DynKernels,
        chunks: &[SequenceChunk],
        history: &[Vec<u32>],
    ) -> Result<BTreeMap<usize, DeviceRows>, DecodeError> {
        let mut rows = BTreeMap::new();
        for (layer, (table, width)) in &self.tables {
            // Each chunk's history followed by its tokens, with the index of its first token.
            let mut joined = Vec::new();
            for (chunk, before) in chunks.iter().zip(history) {
                let has_history = chunk.past == 0 || !before.is_empty();
                assert!(has_history || !self.needs_history, "n-grams need the tokens before a chunk");
                joined.push((before.len(), [&before[..], &chunk.tokens].concat()));
            }
            let contexts: Vec<_> =
                joined.iter().flat_map(|(first, tokens)| (*first..tokens.len()).map(|last| &tokens[..=last])).collect();
            let embeddings = read(table, *width, &contexts)?;
            rows.insert(*layer, kernels.upload(embeddings, *width));
        }
        // Checked last, so that a write during the reads is noticed too.
        if let Some(file) = self.changed_file()
            && let Some(&token) = chunks.iter().find_map(|chunk| chunk.tokens.first())
        {
            let why = ReadError::Io { file: file.into(), why: "the file changed after the model was loaded".into() };
            return Err(DecodeError::Embedding { token, why });
        }
        Ok(rows)
    }
}

/// The embedding of the last token of each of `contexts`.
fn read(table: &NgramTable, width: usize, contexts: &[&[u32]]) -> Result<Vec<f32>, DecodeError> {
    let mut rows = vec![0.0; contexts.len() * width];
    let queue = Mutex::new(contexts.iter().zip(rows.chunks_exact_mut(width)));
    let work = || {
        std::iter::from_fn(|| queue.lock().ok()?.next()).try_for_each(|(tokens, row)| {
            table.embed(tokens, row).map_err(|why| DecodeError::Embedding { token: tokens[tokens.len() - 1], why })
        })
    };
    thread::scope(|scope| {
        let readers = (contexts.len() / READER_TOKENS_MIN).min(READERS_MAX);
        // If a thread cannot start, the others do its share.
        let others: Vec<_> = (1..readers).flat_map(|_| thread::Builder::new().spawn_scoped(scope, work)).collect();
        work()?;
        others.into_iter().try_for_each(|other| other.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })?;
    Ok(rows)
}
