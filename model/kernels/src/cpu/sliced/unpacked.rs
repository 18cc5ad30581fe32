//! Sliced matmul loops for instruction sets with too few registers for a cell plus the accumulators of many rows.
//!
//! For many rows, each cell is unpacked once into the L1 cache and multiplied by all rows in tiles, with the
//! accumulators in memory. That does not pay off for one or two tiles, which unpack in registers. Either way, a row
//! accumulates its groups in ascending order. A [`Kernel`] supplies the instructions.

use super::{Cells, Sums, View, tile_rows};
use crate::cpu::{
    activations::{Scale, Values},
    isa::fetch,
};
use coel_weights::slices::{BASE_CELL, BLOCK_ROWS, GROUP, REFINE_CELL};

/// Rows of the largest tile.
const TILE: usize = 4;
/// Runs of four columns in a group.
pub(super) const QUADS: usize = GROUP / 4;
/// Prefetch distance in cells (measured on Zen 3).
const CELLS_AHEAD: usize = 8;

/// A cell as it is stored.
#[derive(Clone, Copy)]
pub(super) struct Packed<'a> {
    pub(super) base: &'a [u8; BASE_CELL],
    pub(super) refine: Option<&'a [u8; REFINE_CELL]>,
}

/// One group of one row of a batch.
pub(super) type Group<'a> = (&'a Values, &'a Scale);

/// An unpacked cell that can be multiplied by rows of a batch.
///
/// # Safety
/// Call the methods only from a function that enables the instruction set.
pub(super) trait Kernel: Sized {
    unsafe fn unpack(cell: Packed<'_>) -> Self;

    /// Adds the cell's products with `R` rows to their sums.
    unsafe fn tile<const R: usize>(&self, x: [Group<'_>; R], sums: &mut [Sums; R]);

    /// Unpacks and multiplies in one step, for a cell that only one tile needs.
    unsafe fn once<const R: usize>(cell: Packed<'_>, x: [Group<'_>; R], sums: &mut [Sums; R]);
}

/// [`super::block`] with the kernel `K`.
///
/// # Safety
/// As [`Kernel`]. Also, `rows` are in bounds of `x`, and the slices and `x` have `cells.groups` groups.
#[inline(always)]
pub(super) unsafe fn block<K: Kernel>(cells: Cells<'_>, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        match cells.refine {
            Some(_) => groups::<K, true>(cells, x, rows, sums),
            None => groups::<K, false>(cells, x, rows, sums),
        }
    }
}

#[inline(always)]
unsafe fn groups<K: Kernel, const REFINED: bool>(cells: Cells<'_>, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: the caller upholds this function's contract; `group` is below `cells.groups`.
    unsafe {
        if (1..=2 * TILE).contains(&rows.len()) {
            let rows_per_tile = tile_rows(rows.len(), TILE);
            for (rows, sums) in rows.chunks(rows_per_tile).zip(sums.chunks_mut(rows_per_tile)) {
                match *rows {
                    [a] => few::<K, 1, REFINED>(cells, x, [a], sums),
                    [a, b] => few::<K, 2, REFINED>(cells, x, [a, b], sums),
                    [a, b, c] => few::<K, 3, REFINED>(cells, x, [a, b, c], sums),
                    [a, b, c, d] => few::<K, 4, REFINED>(cells, x, [a, b, c, d], sums),
                    _ => unreachable!("unsupported tile size"),
                }
            }
            return;
        }
        sums.fill([0.0; BLOCK_ROWS]);
        for group in 0..cells.groups {
            let cell = K::unpack(packed::<REFINED>(cells, group));
            let rest = tiles::<K, TILE>(&cell, x, group, (rows, sums));
            let rest = tiles::<K, 2>(&cell, x, group, rest);
            tiles::<K, 1>(&cell, x, group, rest);
        }
    }
}

/// Multiplies one tile of rows with all groups, and keeps its sums in registers.
#[inline(always)]
unsafe fn few<K: Kernel, const R: usize, const REFINED: bool>(
    cells: Cells<'_>,
    x: View<'_>,
    rows: [u32; R],
    sums: &mut [Sums],
) {
    let mut tile_sums = [[0.0; BLOCK_ROWS]; R];
    for group in 0..cells.groups {
        // SAFETY: the caller upholds this function's contract; `group` is below `cells.groups`.
        unsafe { K::once(packed::<REFINED>(cells, group), rows.map(|row| group_of(x, group, row)), &mut tile_sums) };
    }
    sums.copy_from_slice(&tile_sums);
}

/// Processes all whole tiles, and returns the remaining rows and sums.
#[inline(always)]
unsafe fn tiles<'a, K: Kernel, const R: usize>(
    cell: &K,
    x: View<'_>,
    group: usize,
    (rows, sums): (&'a [u32], &'a mut [Sums]),
) -> (&'a [u32], &'a mut [Sums]) {
    let (tiled_rows, other_rows) = rows.as_chunks::<R>();
    let (tiled_sums, other_sums) = sums.as_chunks_mut::<R>();
    for (rows, sums) in tiled_rows.iter().zip(tiled_sums) {
        // SAFETY: guaranteed by the caller.
        unsafe { cell.tile(rows.map(|row| group_of(x, group, row)), sums) };
    }
    (other_rows, other_sums)
}

/// Returns the cell of `group`, and prefetches a later one.
#[inline(always)]
fn packed<const REFINED: bool>(cells: Cells<'_>, group: usize) -> Packed<'_> {
    #[inline(always)]
    fn cell<const CELL: usize>(slice: &[u8], group: usize) -> &[u8; CELL] {
        let cell = &slice.as_chunks().0[group];
        for line in 0..CELL.div_ceil(64) {
            fetch(cell.as_ptr().wrapping_add(CELLS_AHEAD * CELL + 64 * line));
        }
        cell
    }
    Packed { base: cell(cells.base, group), refine: REFINED.then(|| cell(cells.refine.unwrap_or_default(), group)) }
}

#[inline(always)]
unsafe fn group_of(x: View<'_>, group: usize, row: u32) -> Group<'_> {
    let (values, scales) = x.as_ptrs();
    let first = group * x.rows();
    // SAFETY: `x` has this group and this row, as the caller promises.
    unsafe { (&*values.add(first).add(row as usize), &*scales.add(first).add(row as usize)) }
}
