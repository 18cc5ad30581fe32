//! N-gram tables, which are too large to load and are read one row at a time. The table of per-layer inputs is read in
//! the same way, with one row for each token.
//!
//! Rows are read with positioned reads. Touching them through the mapping would read ahead, and would add their pages
//! to the memory of the process.

use std::{collections::BTreeMap, fs::File, sync::Arc};

use coel_os::file::FileExt;

use crate::{
    config::{ModelSpec, Ngrams},
    error::LoadError,
    layout::{TensorSpec, table_name, table_shards},
    matrix::Matrix,
    memory::ReadError,
    tensors::{Packing, TensorView, Tensors},
};

/// The n-gram table of one layer. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct NgramTable {
    /// `None` for the table of per-layer inputs.
    ngrams: Option<Ngrams>,
    shards: Arc<[Shard]>,
}

#[derive(Debug)]
struct Shard {
    matrix: Matrix,
    /// `None` if the matrix is in memory.
    file: Option<Arc<File>>,
}

impl NgramTable {
    /// Opens the table of `layer`, if it has one, without reading a row.
    ///
    /// # Errors
    /// [`LoadError`] names the first shard that is missing or has the wrong shape or type, or a file that cannot be
    /// opened.
    pub fn read(spec: &ModelSpec, layer: usize, tensors: &Tensors) -> Result<Option<Self>, LoadError> {
        if spec.layers()[layer].table_width().is_none() {
            return Ok(None);
        }
        let ngrams = spec.layers()[layer].ngrams.clone();
        let mut files = BTreeMap::new();
        let mut shards = Vec::new();
        for TensorSpec { name, shape } in table_shards(spec, layer) {
            let view = tensors.get(&name).ok_or_else(|| tensors.missing(&name))?;
            // Other packings are refused, because building their matrix would copy the whole shard.
            if !matches!(tensors.packing(&name), None | Some(Packing::Fp8 | Packing::Blocks(_))) {
                return Err(tensors.wrong_type(&name, view, "floats, FP8 and ggml's types in an n-gram table"));
            }
            let path = view.bytes.place().map(|place| place.file);
            if let Some(path) = path.filter(|path| !files.contains_key(path)) {
                let failed = |source| LoadError::Io { file: path.display().to_string(), source };
                files.insert(path, Arc::new(File::open(path).map_err(failed)?));
            }
            // The matrix copies its scales, so they are checked now.
            if let Some(scales) = tensors.scales_name(&name).and_then(|name| tensors.get(&name))
                && let Some((seal, place)) = scales.bytes.seal().zip(scales.bytes.place())
            {
                let failed = |source| LoadError::Io { file: place.file.display().to_string(), source };
                seal.read(&place, &File::open(place.file).map_err(failed)?)?;
            }
            shards.push(Shard { matrix: tensors.matrix(&name, &shape)?, file: path.map(|path| files[path].clone()) });
        }
        Ok(Some(Self { ngrams, shards: shards.into() }))
    }

    /// Writes the embedding of the last of `tokens`. `tokens` is the whole sequence, or at least its last
    /// [`order`](Ngrams::order) tokens.
    ///
    /// # Panics
    /// Unless `out` has the layer's [`table_width`](crate::config::LayerSpec::table_width).
    pub fn embed(&self, tokens: &[u32], out: &mut [f32]) -> Result<(), ReadError> {
        let rows = match &self.ngrams {
            Some(ngrams) => ngrams.rows(tokens),
            None => vec![tokens[tokens.len() - 1] as usize],
        };
        // Only the last shard may be shorter than the first.
        let shard_rows = self.shards[0].matrix.rows();
        let head_dim = self.shards[0].matrix.cols();
        assert_eq!(out.len(), rows.len() * head_dim);
        let mut heads = rows.into_iter().zip(out.chunks_exact_mut(head_dim));
        heads.try_for_each(|(row, out)| self.shards[row / shard_rows].read_row(row % shard_rows, out))
    }
}

impl Shard {
    fn read_row(&self, index: usize, out: &mut [f32]) -> Result<(), ReadError> {
        let mut row = self.matrix.row_range(index..index + 1).expect("every head is inside the table");
        if let Some((file, place)) = self.file.as_deref().zip(row.place()) {
            let bytes = match row.memory().seal() {
                Some(seal) => seal.read(&place, file)?,
                None => {
                    let mut bytes = vec![0; row.row_bytes()];
                    let read = file.read_exact_at(&mut bytes, place.offset);
                    read.map_err(|error| ReadError::of_read(place.file, &error))?;
                    bytes
                }
            };
            row = row.with_memory(bytes.into()).expect("a row's length");
        }
        row.widen_row(0, out);
        Ok(())
    }
}

/// Converts the tables of a safetensors checkpoint to the layout's form. An unsharded table is split, and a shared FP8
/// scale is copied to each shard. Returns the hash constants, which are removed from `tensors`.
pub(crate) fn arrange(spec: &ModelSpec, tensors: &mut Tensors) -> Result<Tensors, LoadError> {
    let mut hash_constants = Tensors::of_sources(tensors.sources().to_vec());
    for (layer, ngrams) in layers(spec) {
        let name = table_name(layer, "ngram_embedding.weight");
        let shape = vec![ngrams.table_rows, ngrams.head_dim];
        let scale = format!("{name}_scale");
        let shards = table_shards(spec, layer);
        tensors.cut(&TensorSpec { name, shape }, Box::new(shards.iter().cloned()))?;
        let is_fp8 = shards.iter().all(|shard| tensors.packing(&shard.name) == Some(Packing::Fp8));
        let is_scalar = tensors.get(&scale).is_some_and(|view| view.shape.iter().all(|side| *side == 1));
        if is_fp8 && is_scalar && tensors.packing(&scale).is_none() {
            let view = TensorView { shape: vec![1, 1], ..tensors.take(&scale).expect("seen above") };
            for name in shards.iter().filter_map(|shard| Packing::Fp8.scales_name(&shard.name)) {
                tensors.insert(name, view.clone(), None)?;
            }
        }
        for (name, _) in constants(layer, ngrams) {
            if let Some(view) = tensors.take(&name) {
                hash_constants.insert(name, view, None)?;
            }
        }
    }
    Ok(hash_constants)
}

/// Checks the hash constants that a checkpoint stores against those that follow from its configuration.
pub(crate) fn check_constants(spec: &ModelSpec, stored: &Tensors) -> Result<(), LoadError> {
    for (name, expected) in layers(spec).flat_map(|(layer, ngrams)| constants(layer, ngrams)) {
        if let Some(view) = stored.get(&name)
            && (view.shape != [expected.len()] || stored.integers(&name)?.1 != expected)
        {
            let why = format!("tensor {name} does not match seed, vocab_size and ngram_vocab_size_base in config.json");
            return Err(LoadError::invalid(&stored.sources()[view.source], why));
        }
    }
    Ok(())
}

/// The layers that have an n-gram table, with their indices.
fn layers(spec: &ModelSpec) -> impl Iterator<Item = (usize, &Ngrams)> {
    spec.layers().iter().enumerate().filter_map(|(index, layer)| Some((index, layer.ngrams.as_ref()?)))
}

/// The names and expected values of a layer's hash constants.
fn constants(layer: usize, Ngrams { multipliers, heads, .. }: &Ngrams) -> [(String, Vec<i64>); 3] {
    [
        ("layer_multipliers", multipliers.iter().map(|multiplier| *multiplier as i64).collect()),
        ("ngram_heads_offsets", heads.iter().map(|head| head.start as i64).collect()),
        ("ngram_heads_vocab_sizes", heads.iter().map(|head| (head.end - head.start) as i64).collect()),
    ]
    .map(|(name, values)| (table_name(layer, name), values))
}
