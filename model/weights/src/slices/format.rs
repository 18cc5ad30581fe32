//! Constants and rules of the slice file format: version, metadata keys, and which tensors are sliced.

use std::io;

use super::{
    cell::{BASE_CELL, BLOCK_ROWS, GROUP, REFINE_CELL},
    encode::{EncodeError, EncodeErrorKind},
};
use crate::memory::WeightBytes;

/// The format version, as recorded in the metadata of blobs. It determines the exact bytes that slicing produces.
pub const FORMAT: &str = "3";
/// Metadata key of the version.
pub(crate) const FORMAT_KEY: &str = "coel.format";
/// Metadata key of the slice.
pub(crate) const SLICE_KEY: &str = "coel.slice";

/// One of the two slices of a matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Slice {
    Base,
    Refine,
}

impl Slice {
    pub(crate) const ALL: [Slice; 2] = [Slice::Base, Slice::Refine];

    /// The name in metadata and file names.
    pub const fn name(self) -> &'static str {
        match self {
            Slice::Base => "base",
            Slice::Refine => "refine",
        }
    }

    /// Bytes of a cell.
    pub(crate) const fn cell(self) -> usize {
        match self {
            Slice::Base => BASE_CELL,
            Slice::Refine => REFINE_CELL,
        }
    }

    /// Shape of the cells of a matrix `[rows, cols]`, whose `cols` must be a multiple of [`GROUP`].
    pub fn shape(self, rows: usize, cols: usize) -> [usize; 3] {
        [rows.div_ceil(BLOCK_ROWS), cols / GROUP, self.cell()]
    }
}

/// A failure to slice a part. Messages name the tensor or the slice.
#[derive(Debug, thiserror::Error)]
pub enum SliceError {
    #[error(
        "tensor {tensor}, row {row}, column {column}: not a finite number; fetch the file again, or, if the model's \
         source has it too, another version of the model"
    )]
    NotFinite { tensor: String, row: usize, column: usize },
    #[error(
        "tensor {tensor}, row {row}, columns {column} to {last}: weights from {min:e} to {max:e} are beyond what a \
         slice's scale can express; use exact precision: a mesh does so automatically (coel model import); \
         elsewhere, pass `--precision exact`"
    )]
    Range { tensor: String, row: usize, column: usize, last: usize, min: f32, max: f32 },
    #[error(
        "tensor {tensor} has {cols} columns, and slices need a multiple of 32; use exact precision: a mesh does so \
         automatically (coel model import); elsewhere, pass `--precision exact`"
    )]
    Columns { tensor: String, cols: usize },
    #[error("tensor {tensor} cannot be read: {source}")]
    Read { tensor: String, source: io::Error },
    #[error("the {slice} slice cannot be written: {source}", slice = slice.name())]
    Write { slice: Slice, source: io::Error },
}

impl SliceError {
    /// An encoder's error in `tensor`, in the block that begins at row `first`.
    pub(crate) fn at(tensor: &str, first: usize, error: EncodeError) -> Self {
        let tensor = tensor.to_owned();
        let row = first + error.row;
        let column = error.column;
        match error.kind {
            EncodeErrorKind::NotFinite => Self::NotFinite { tensor, row, column },
            EncodeErrorKind::Range { min, max } => {
                Self::Range { tensor, row, column, last: column + GROUP - 1, min, max }
            }
        }
    }
}

/// Whether a tensor is sliced. Every matrix is, except: small ones that control routing, a delta net's decay or stream
/// mixing; those that are transposed or split into heads on load; and lookup tables other than the embeddings.
pub fn is_sliced(name: &str, shape: &[usize]) -> bool {
    const EXACT: &[&str] = &[
        "gate.weight",
        "mlp.router.weight",
        "router.proj.weight",
        "in_proj_a.weight",
        "in_proj_b.weight",
        "in_proj_ba.weight",
        ".b_proj.weight",
        ".f_a_proj.weight",
        ".f_b_proj.weight",
        ".index_kpool_compress_ape",
        "_hc.fn",
        ".hc_fn",
        ".block_inject_weight.weight",
        ".weights_proj.weight",
        ".position_bias",
        ".tid2eid",
        ".tid2eid@I32",
        ".o_a_proj.weight",
        "kv_b_proj.weight",
        ".k_b_proj.weight",
        ".v_b_proj.weight",
        // The experts of gpt-oss and Qwen3-VL. Other families' names end in `.weight`.
        ".gate_up_proj",
        ".down_proj",
    ];
    shape.len() == 2 && !EXACT.iter().any(|suffix| name.ends_with(suffix)) && !is_on_disk(name)
}

/// Whether a tensor belongs to a table of n-grams or per-layer inputs, which is read by row and never loaded.
pub fn is_on_disk(name: &str) -> bool {
    name.contains(".ngram_embedding.") || name.contains(".embed_tokens_per_layer.")
}

/// The blobs of a part that a store has: the exact blob, the base blob, or base and refine.
#[derive(Clone, Debug)]
pub struct PartBlobs {
    /// The exact or the base blob; its metadata says which.
    pub main: WeightBytes,
    /// The refine blob that belongs to a base blob.
    pub refine: Option<WeightBytes>,
}

impl From<WeightBytes> for PartBlobs {
    fn from(main: WeightBytes) -> Self {
        Self { main, refine: None }
    }
}
