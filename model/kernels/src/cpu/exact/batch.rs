//! Float matmul for batches.
//!
//! A *panel*, which is a few hundred columns of up to [`ROWS`] input rows, is copied into the L1 cache and multiplied
//! with all weight rows of the block. In place, the rows would be unaligned and compete for the same cache sets. Each
//! thread keeps its panels for the next block, unless they are too large for its L2 cache.

use std::{
    cell::RefCell,
    mem::MaybeUninit,
    sync::atomic::{AtomicU64, Ordering},
};

use coel_weights::{isa::Isa, matrix::DType, slices::BLOCK_ROWS};

use super::{BF16, Element, F16, F32};
use crate::{
    cpu::{
        isa::fetch_far,
        lanes::{LANES, Lanes, Line},
        primitives::load_at,
        sliced::{Sums, tile_rows},
    },
    per_isa,
};

/// The most input rows in a panel.
const ROWS: usize = 6;
/// Vectors in each row of a panel, which then takes 12 KiB.
const STEPS: usize = 32;
/// A thread keeps up to 1 MiB of panels.
const LINES_KEPT_MAX: usize = (1 << 20) / size_of::<Line>();

/// One vector for each row of a panel.
type Column<V> = [MaybeUninit<V>; ROWS];

/// Input rows with a unique id. Their address would not identify them, because buffers are reused.
#[derive(Clone, Copy, Debug)]
pub(in crate::cpu) struct Floats<'a> {
    values: &'a [f32],
    id: u64,
}

impl<'a> Floats<'a> {
    pub(in crate::cpu) const EMPTY: Self = Self { values: &[], id: 0 };

    pub(in crate::cpu) fn new(values: &'a [f32]) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Self { values, id: NEXT.fetch_add(1, Ordering::Relaxed) }
    }

    pub(in crate::cpu) fn values(self) -> &'a [f32] {
        self.values
    }
}

/// The panels of a thread's last call.
struct Panels {
    /// The input's id and row length, if `lines` has all panels of `rows`.
    source: Option<(u64, usize)>,
    rows: Vec<u32>,
    lines: Vec<Line>,
}

/// Multiplies up to [`BLOCK_ROWS`] weight rows of length `len` by `rows` of `x [n, len]`.
pub(super) fn floats(isa: Isa, weights: (DType, &[u8]), len: usize, x: Floats<'_>, rows: &[u32], sums: &mut [Sums]) {
    thread_local! {
        static KEPT: RefCell<Panels> = const { RefCell::new(Panels { source: None, rows: Vec::new(), lines: Vec::new() }) };
    }
    KEPT.with_borrow_mut(|kept| multiply(isa, weights, len, x, rows, kept, sums));
}

per_isa! {
    fn multiply(
        isa: Isa,
        weights: (DType, &[u8]),
        len: usize,
        x: Floats<'_>,
        rows: &[u32],
        kept: &mut Panels,
        sums: &mut [Sums],
    ) = multiply_body, is_batch: true
}

#[inline(always)]
unsafe fn multiply_body<V: Lanes, const R: usize, const C: usize>(
    weights: (DType, &[u8]),
    len: usize,
    x: Floats<'_>,
    rows: &[u32],
    kept: &mut Panels,
    sums: &mut [Sums],
) {
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        if const { R >= ROWS } {
            panels::<V, C>(weights, len, x, rows, kept, sums);
        } else {
            panels::<V, 1>(weights, len, x, rows, kept, sums);
        }
    }
}

/// [`floats`] in tiles of `C` weight rows.
#[inline(always)]
unsafe fn panels<V: Lanes, const C: usize>(
    (dtype, weights): (DType, &[u8]),
    len: usize,
    x: Floats<'_>,
    mut rows: &[u32],
    kept: &mut Panels,
    mut sums: &mut [Sums],
) {
    let element_bytes = dtype.size();
    let vector_columns = len / LANES * LANES;
    let outputs = weights.len() / (len * element_bytes);
    assert!(sums.len() == rows.len() && (1..=BLOCK_ROWS).contains(&outputs));
    // The columns after the last whole vector are padded with zeros, and form a panel of their own.
    let tails = (vector_columns < len).then(|| tails(weights, len * element_bytes, vector_columns * element_bytes));
    // Each tile of input rows passes over the weights once, and prefetches its share of the next block.
    let step = (C * LANES * element_bytes).div_ceil(rows.len().div_ceil(ROWS));
    let mut ahead = Prefetch { next: weights.as_ptr_range().end, step };
    // If the last call had the same rows, its panels are reused. `source` stays unset until this call has finished.
    let reuses_panels = kept.source == Some((x.id, len)) && kept.rows == rows;
    kept.source = None;
    rows.clone_into(&mut kept.rows);
    let all_lines = rows.len().next_multiple_of(ROWS) * len.div_ceil(LANES);
    let keeps_panels = all_lines <= LINES_KEPT_MAX;
    let lines = Line::grow(&mut kept.lines, if keeps_panels { all_lines } else { STEPS * ROWS });
    const { assert!(size_of::<V>() == size_of::<Line>()) };
    // SAFETY: a vector is sixteen floats, like a line, whose alignment equals its size.
    let mut columns: &mut [Column<V>] =
        unsafe { std::slice::from_raw_parts_mut(lines.as_mut_ptr().cast(), lines.len() / ROWS) };
    // The sums over the panels so far, by weight row and then by input row.
    let mut partial = [[MaybeUninit::<V>::uninit(); ROWS]; BLOCK_ROWS];
    while !rows.is_empty() {
        let count = tile_rows(rows.len(), ROWS);
        let mut first = 0;
        while first < len {
            // The panel's last column plus one, its weights, and the bytes from one weight row to the next.
            let (end, weights, stride) = match &tails {
                Some(tails) if first == vector_columns => (len, tails.as_flattened(), size_of_val(&tails[0])),
                _ => {
                    (vector_columns.min(first + STEPS * LANES), &weights[first * element_bytes..], len * element_bytes)
                }
            };
            let steps = (end - first).div_ceil(LANES);
            let panel = &mut columns[..steps];
            // SAFETY: the caller enables the instruction set of `V`. Each weight row has the panel's columns, and the
            // first panel initializes the partial sums of `count` rows.
            unsafe {
                let rows_to_copy = if reuses_panels { 0 } else { count };
                for (r, row) in (0..ROWS).zip(&rows[..rows_to_copy]) {
                    let (vectors, tail) = x.values[*row as usize * len..][first..end].as_chunks::<LANES>();
                    for (column, vector) in panel.iter_mut().zip(vectors) {
                        column[r].write(V::load(vector.as_ptr()));
                    }
                    if !tail.is_empty() {
                        panel[0][r].write(load_at(tail, 0));
                    }
                }
                for (tile, partial) in partial.as_chunks_mut::<C>().0[..outputs.div_ceil(C)].iter_mut().enumerate() {
                    // A partial tile repeats the last row.
                    let mut from = [weights.as_ptr(); C];
                    for c in 0..C {
                        from[c] = from[c].add((tile * C + c).min(outputs - 1) * stride);
                    }
                    macro_rules! by_count {
                        ($($count:literal)*) => {
                            match (count, dtype) {
                                $(
                                    ($count, DType::BF16) => add::<V, BF16, $count, C>(panel, from, first, partial, &mut ahead),
                                    ($count, DType::F16) => add::<V, F16, $count, C>(panel, from, first, partial, &mut ahead),
                                    ($count, DType::F32) => add::<V, F32, $count, C>(panel, from, first, partial, &mut ahead),
                                )*
                                _ => unreachable!("a batch has at least three rows"),
                            }
                        };
                    }
                    by_count!(3 4 5 6)
                }
            }
            first = end;
            // Unless panels are kept, the next one overwrites this one.
            if keeps_panels {
                columns = &mut columns[steps..];
            }
        }
        // Add up the lanes of each output, for four outputs at a time.
        for (r, sums) in (0..ROWS).zip(&mut sums[..count]) {
            let (fours, leftover) = sums[..outputs].as_chunks_mut::<4>();
            // SAFETY: as above.
            unsafe {
                for (sums, [a, b, c, d]) in fours.iter_mut().zip(partial.as_chunks().0) {
                    *sums = V::sums([a[r].assume_init(), b[r].assume_init(), c[r].assume_init(), d[r].assume_init()]);
                }
                for (sum, partial) in leftover.iter_mut().zip(&partial[4 * fours.len()..]) {
                    *sum = partial[r].assume_init().sum();
                }
            }
        }
        rows = &rows[count..];
        sums = &mut sums[count..];
    }
    kept.source = keeps_panels.then_some((x.id, len));
}

/// The bytes from `first` on of each weight row, padded with zeros.
#[inline(never)]
fn tails(weights: &[u8], row_bytes: usize, first: usize) -> [[u8; 4 * LANES]; BLOCK_ROWS] {
    let mut tails = [[0; 4 * LANES]; BLOCK_ROWS];
    for (tail, row) in tails.iter_mut().zip(weights.chunks_exact(row_bytes)) {
        tail[..row_bytes - first].copy_from_slice(&row[first..]);
    }
    tails
}

/// Prefetches the next block, `step` bytes for each column of a panel and tile.
struct Prefetch {
    next: *const u8,
    step: usize,
}

/// Adds the products of `R` rows of a panel, which starts at column `first`, with `C` weight rows to `partial`.
#[inline(always)]
unsafe fn add<V: Lanes, E: Element, const R: usize, const C: usize>(
    panel: &[Column<V>],
    from: [*const u8; C],
    first: usize,
    partial: &mut [Column<V>; C],
    ahead: &mut Prefetch,
) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let mut sums = [[V::zero(); R]; C];
        if first > 0 {
            for c in 0..C {
                for r in 0..R {
                    sums[c][r] = partial[c][r].assume_init();
                }
            }
        }
        for (step, column) in panel.iter().enumerate() {
            for line in 0..(C * LANES * E::BYTES).div_ceil(64) {
                fetch_far(ahead.next.wrapping_add(64 * line));
            }
            ahead.next = ahead.next.wrapping_add(ahead.step);
            for c in 0..C {
                let weights = E::load(from[c].add(step * LANES * E::BYTES));
                for r in 0..R {
                    sums[c][r] = sums[c][r].add_product(column[r].assume_init(), weights);
                }
            }
        }
        for c in 0..C {
            for r in 0..R {
                partial[c][r].write(sums[c][r]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panels_are_reused_only_for_the_same_rows_of_the_same_input() {
        // Small integers make every sum exact. The last length is too long to keep.
        for (isa, len) in Isa::available().into_iter().flat_map(|isa| [7, 1043, 50_000].map(|len| (isa, len))) {
            let mut values = vec![0.0; 9 * len];
            for round in 0..2 {
                values.iter_mut().enumerate().for_each(|(at, value)| *value = ((at + round) % 11) as f32);
                let x = Floats::new(&values);
                let (some, others) = ([0, 1, 2, 3, 4, 5, 6], [0, 1, 2, 3, 4, 5, 8]);
                for (block, rows) in [some, some, others, some].iter().enumerate() {
                    let weights: Vec<f32> = (0..len).map(|at| ((at + block) % 5) as f32).collect();
                    let bytes: Vec<u8> = weights.iter().flat_map(|weight| weight.to_le_bytes()).collect();
                    let mut sums = [[0.0; BLOCK_ROWS]; 7];
                    floats(isa, (DType::F32, &bytes), len, x, rows, &mut sums);
                    let dot =
                        |row: u32| values[row as usize * len..].iter().zip(&weights).map(|(x, w)| x * w).sum::<f32>();
                    assert_eq!(sums.map(|sums| sums[0]), rows.map(dot), "{isa:?}, {len} columns, block {block}");
                }
            }
        }
    }
}
