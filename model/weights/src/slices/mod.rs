//! Precision slices: a matrix as nested 4-bit layers, in the order the kernels read.
//!
//! Weights are grouped by [`GROUP`] along the input dimension. Each group has a scale `s` and a zero point `z`
//! ([`constants`]), and each weight a byte `q`. Q8 reads `s*(q - z)`, Q4 reads `s*(16*(q >> 4) + 7.5 - z)`. The base
//! slice has the high nibbles with `s` and `z` (4.5 bits a weight), the refine slice the low nibbles (4 bits).
//!
//! A slice is a sequence of cells, one per block of [`BLOCK_ROWS`] rows and group, with groups running fastest. Within
//! a cell the byte at `64 j + 4 r + t` (`j < 4`, `r < 16`, `t < 4`) belongs to row `r` of the block: its low nibble to
//! column `8 j + t` of the group, its high nibble to column `8 j + 4 + t`. In a base cell the constants of the 16 rows
//! follow. Padding rows are all zero. A 64-byte vector thus yields four columns of each of sixteen rows at a time,
//! which suits the widest integer dot product instructions of CPUs.
//!
//! | module | contents |
//! |---|---|
//! | `precision` | [`Precision`] and its names |
//! | `cell` | the sizes of a cell |
//! | [`constants`] | scale and zero point of a group in sixteen bits |
//! | `sliced` | [`Sliced`] and [`Weight`], matrices in memory |
//! | [`encode`] | the encoders: weights to cells |
//! | `format` | names in slice files, and which tensors are sliced |
//!
//! Modules depend only on those above them in this table, and none knows about devices. `docs/design/slice-format.md`
//! specifies the format.

pub(crate) use self::format::{FORMAT_KEY, SLICE_KEY};
pub use self::{
    cell::{BASE_CELL, BLOCK_ROWS, GROUP, NIBBLES, REFINE_CELL, cells},
    format::{FORMAT, PartBlobs, Slice, SliceError, is_on_disk, is_sliced},
    precision::Precision,
    sliced::{Sliced, Weight},
};

mod cell;
pub mod constants;
pub mod encode;
pub(crate) mod format;
mod precision;
mod sliced;
