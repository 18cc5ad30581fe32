//! Batches on AVX-512 without VNNI.
//!
//! These cores issue four instructions per cycle, often shared between two hardware threads, and `vpmaddubsw` cannot
//! broadcast its operand. Loads and loop overhead then cost as much as arithmetic, so each batch size has its own loop.

use std::{arch::x86_64::__m512i as V, mem::MaybeUninit, ops::Range};

use coel_weights::{packed::Encoding, slices::BLOCK_ROWS};

use super::{
    Block, PairKernel, Sums, View,
    dispatch::{by_format, by_width},
    formats::{Cell, FIVE_BITS, FOUR_BITS, Format, Q4K, SIX_BITS, Sink, WHOLE},
    loops::{self, CHUNK, Chunk, Operand, Prefetch, inputs},
    vector::Vector,
    x86::{Avx512, unpack_512},
};

/// The most rows whose sums stay in registers.
const TILE_ROWS: usize = 7;
/// Larger batches take one group at a time through all rows, which reads them in address order.
const TILED_ROWS_MAX: usize = 32;
/// The fewest rows for which two blocks are multiplied together.
const PAIR_ROWS_MIN: usize = 16;

/// The parts of a kernel that depend on the matrix's type.
struct Typed {
    bits: u8,
    /// Also returns the prefetches that are left to the multiplication.
    unpack: unsafe fn(Block, Range<usize>, &mut Chunk<V, 1>) -> Prefetch,
}

fn typed<F: Format>() -> Typed {
    unsafe fn unpack<F: Format>(block: Block, groups: Range<usize>, chunk: &mut Chunk<V, 1>) -> Prefetch {
        // SAFETY: guaranteed by the caller.
        unsafe { unpack_512::<F>(block, groups.clone(), chunk) };
        Prefetch::after_unpack::<F>(block, &groups)
    }
    Typed { bits: F::BITS, unpack: unpack::<F> }
}

/// Evaluates `$body` with the constant `$name` set to `$rows`, which is in `2..=TILE_ROWS`.
macro_rules! with_rows {
    ($name:ident = $rows:expr, $body:expr) => {
        with_rows!($name = $rows, $body, 2 3 4 5 6 7)
    };
    ($name:ident = $rows:expr, $body:expr, $($count:literal)*) => {
        match $rows {
            $($count => { const $name: usize = $count; $body })*
            rows => unreachable!("no tile has {rows} rows"),
        }
    };
}

/// A [`Kernel`](super::Kernel).
#[target_feature(enable = "avx512f,avx512bw,avx2,fma,f16c")]
pub(super) unsafe fn block(block: Block, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    let run_rows = loops::run_rows(rows);
    // SAFETY: guaranteed by the caller. `unpack` initializes the groups that `multiply` reads.
    unsafe {
        let is_one_tile = run_rows == x.rows() && (2..=TILE_ROWS).contains(&run_rows);
        if block.encoding == Encoding::Q4_K && is_one_tile {
            return with_rows!(R = run_rows, fused_q4_k::<R>(block, x, sums));
        }
        let Typed { bits, unpack } = by_format!(block.encoding, typed)();
        let multiply = by_width!(bits, multiply);
        let mut chunk = [[const { MaybeUninit::uninit() }]; CHUNK];
        sums.fill([0.0; BLOCK_ROWS]);
        for first in (0..x.groups()).step_by(CHUNK) {
            let groups = first..x.groups().min(first + CHUNK);
            let mut prefetch = unpack(block, groups.clone(), &mut chunk);
            let mut at = 0;
            for run in rows.chunks(run_rows) {
                multiply(&chunk, groups.clone(), prefetch, x, run[0] as usize, &mut sums[at..][..run.len()]);
                prefetch = prefetch.finished();
                at += run.len();
            }
        }
    }
}

/// Multiplies all `R` rows of `x` with each cell while it is in registers.
#[target_feature(enable = "avx512f,avx512bw,avx2,fma,f16c")]
#[inline(never)]
unsafe fn fused_q4_k<const R: usize>(block: Block, x: View<'_>, sums: &mut [Sums]) {
    struct Multiply<'a, const R: usize> {
        x: View<'a>,
        /// The index of the next group of the first row.
        at: usize,
        sums: [[V; 1]; R],
        prefetch: Prefetch,
    }

    impl<const R: usize> Sink<V> for Multiply<'_, R> {
        #[inline(always)]
        unsafe fn put<const BITS: u8>(&mut self, cell: Cell<V>) {
            self.prefetch.advance();
            // SAFETY: the caller enables the instruction set, and `x` has a group for each cell.
            unsafe { Operand::<Avx512, BITS, 1>::plain(&[cell]).add_to(inputs(self.x, self.at), &mut self.sums) };
            self.at += R;
        }
    }

    // SAFETY: guaranteed by the caller; a vector has the size of a row's sums.
    unsafe {
        let prefetch = Prefetch::new::<Q4K>(block, 0, BLOCK_ROWS);
        let mut sink = Multiply { x, at: 0, sums: [[V::splat(0)]; R], prefetch };
        loops::read::<V, Q4K>(block, 0, 0..x.groups(), &mut sink);
        sums.as_mut_ptr().cast::<[[V; 1]; R]>().write_unaligned(sink.sums);
    }
}

/// Like [`loops::multiply`], but a small batch keeps its sums in registers, in tiles of nearly equal size.
#[target_feature(enable = "avx512f,avx512bw,avx2,fma,f16c")]
#[inline(never)]
unsafe fn multiply<const BITS: u8>(
    chunk: &Chunk<V, 1>,
    groups: Range<usize>,
    mut prefetch: Prefetch,
    x: View<'_>,
    mut first: usize,
    mut sums: &mut [Sums],
) {
    // SAFETY: guaranteed by the caller. Levels of these widths need no conversion.
    unsafe {
        if const { matches!(BITS & !WHOLE, FOUR_BITS | FIVE_BITS | SIX_BITS) }
            && (2..=TILED_ROWS_MAX).contains(&sums.len())
        {
            while !sums.is_empty() {
                // Taking at most half never leaves a single row, for which there is no tile.
                let rows = if sums.len() <= TILE_ROWS { sums.len() } else { TILE_ROWS.min(sums.len() / 2) };
                with_rows!(
                    R = rows,
                    loops::multiply_tile::<Avx512, BITS, 1, R>(chunk, groups.clone(), prefetch, x, first, sums)
                );
                prefetch = prefetch.finished();
                first += rows;
                sums = &mut sums[rows..];
            }
        } else {
            loops::multiply::<Avx512, BITS, 1, 4>(chunk, groups, prefetch, x, first, sums);
        }
    }
}

/// The [`PairKernel`] for these `rows`, if it is faster than two calls of [`block`].
pub(super) fn pair_kernel(encoding: Encoding, rows: &[u32]) -> Option<PairKernel> {
    // A run of one row means that the rows are not consecutive.
    if rows.len() < PAIR_ROWS_MIN || loops::run_rows(rows) == 1 {
        return None;
    }
    match by_format!(encoding, typed)().bits {
        FOUR_BITS => Some(pair::<FOUR_BITS>),
        FIVE_BITS => Some(pair::<FIVE_BITS>),
        _ => None,
    }
}

/// Keeps a cell of each block in registers, so that the two share every broadcast of the input.
#[target_feature(enable = "avx512f,avx512bw,avx2,fma,f16c")]
unsafe fn pair<const BITS: u8>(blocks: [Block; 2], x: View<'_>, row: usize, sums: &mut [[Sums; 2]]) {
    /// Leaves room in the L1 cache for the sums.
    const GROUPS: usize = CHUNK / 2;
    const { assert!(GROUPS.is_multiple_of(8), "`unpack` takes whole blocks of up to eight groups") };
    let Typed { unpack, .. } = by_format!(blocks[0].encoding, typed)();
    let [early, late] = &mut [[[const { MaybeUninit::uninit() }]; CHUNK]; 2];
    sums.fill([[0.0; BLOCK_ROWS]; 2]);
    for first in (0..x.groups()).step_by(GROUPS) {
        let groups = first..x.groups().min(first + GROUPS);
        // SAFETY: guaranteed by the caller. `unpack` initializes these cells.
        unsafe {
            let mut prefetches = [unpack(blocks[0], groups.clone(), early), unpack(blocks[1], groups.clone(), late)];
            for (at, group) in groups.enumerate() {
                for prefetch in &mut prefetches {
                    prefetch.advance_group::<BITS>();
                }
                let cells = [early[at][0].assume_init(), late[at][0].assume_init()];
                let operand = Operand::<Avx512, BITS, 2>::plain(&cells);
                // Tiles of three rows, and then the remaining rows one by one.
                let rest = operand.tiles::<3, _>(x, (group * x.rows() + row, &mut *sums));
                operand.tiles::<1, _>(x, rest);
            }
        }
    }
}
