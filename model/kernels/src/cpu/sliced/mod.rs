//! Matmul of sliced (Q4 and Q8) matrices with int8 rows.
//!
//! All instruction sets use the same arithmetic. An output is one f32 accumulator that starts at zero and runs over the
//! groups of a row in ascending order. Let `s` and `z` be the group's scale and zero point, `d` and `d * sum` the
//! activations' scale and scaled sum (see `activations`), and `D` the exact integer dot product of levels and values.
//! Each group computes
//!
//! ```text
//! acc = fma(D, s * d, acc)
//! acc = fma(o, d * sum, acc)
//! ```
//!
//! For a weight stored as the byte `q`, Q8 has the level `q` with `o = -s z`, and Q4 has the level `16 * (q >> 4)` with
//! `o = s (7.5 - z)`. Both offsets are exact in f32. `D` stays below 2^24, so it converts to f32 exactly. Nothing else
//! is rounded, and no result depends on tiles or batches. [`portable`] is the reference that the other sets are tested
//! against.
//!
//! The unit of work is a block of [`BLOCK_ROWS`] output rows for some rows of a batch. Rows are processed in tiles, so
//! only the first tile reads a block's cells from memory and later tiles read them from the L1 cache.

use coel_weights::{
    isa::{Isa, Level},
    slices::{BASE_CELL, BLOCK_ROWS, REFINE_CELL, Sliced},
};

use super::activations::View;

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
#[cfg(target_arch = "x86_64")]
mod avx512bw;
#[cfg(target_arch = "aarch64")]
mod neon;
mod portable;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod unpacked;

/// The outputs of a block for one row of a batch.
pub type Sums = [f32; BLOCK_ROWS];

/// The cells of one block of rows.
#[derive(Clone, Copy, Debug)]
struct Cells<'a> {
    base: &'a [u8],
    refine: Option<&'a [u8]>,
    groups: usize,
}

impl<'a> Cells<'a> {
    fn of(matrix: &'a Sliced, block: usize) -> Self {
        let groups = matrix.groups();
        let range = |cell: usize| block * groups * cell..(block + 1) * groups * cell;
        let refine = matrix.refine().map(|refine| &refine[range(REFINE_CELL)]);
        Self { base: &matrix.base()[range(BASE_CELL)], refine, groups }
    }
}

/// Computes output rows `16 * block..` of `matrix` for `rows` of `x` into `sums`. Outputs past the matrix's last row
/// are zero, or NaN if the input row is not finite.
pub fn block(isa: Isa, matrix: &Sliced, block: usize, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    let cells = Cells::of(matrix, block);
    assert!(x.groups() == cells.groups && sums.len() == rows.len());
    assert!(rows.iter().all(|row| (*row as usize) < x.rows()));
    match isa.level() {
        Level::Portable => portable::block(cells, x, rows, sums),
        // SAFETY: the guard checks CPU support; shapes and rows agree by the assertions.
        #[cfg(target_arch = "x86_64")]
        Level::Avx2 if rows.len() > 2 && super::isa::has_wide_vectors(isa) => unsafe {
            avx512bw::block(cells, x, rows, sums)
        },
        // SAFETY: an `Isa` proves CPU support; shapes and rows agree by the assertions.
        #[cfg(target_arch = "x86_64")]
        Level::Avx2 => unsafe { avx2::block(cells, x, rows, sums) },
        // SAFETY: as above.
        #[cfg(target_arch = "x86_64")]
        Level::AvxVnni => unsafe { avx2::block_vnni(cells, x, rows, sums) },
        // SAFETY: as above.
        #[cfg(target_arch = "x86_64")]
        Level::Avx512 => unsafe { avx512::block(cells, x, rows, sums) },
        // SAFETY: as above.
        #[cfg(target_arch = "aarch64")]
        Level::Neon => unsafe { neon::block(cells, x, rows, sums) },
        // SAFETY: as above.
        #[cfg(target_arch = "aarch64")]
        Level::I8mm => unsafe { neon::block_i8mm(cells, x, rows, sums) },
    }
}

/// The size of the next tile with `left` rows remaining. Tiles are nearly equal and have at most `rows_max` rows.
#[inline(always)]
pub(super) fn tile_rows(left: usize, rows_max: usize) -> usize {
    let tiles = left.div_ceil(rows_max);
    left.div_ceil(tiles)
}
