//! The loops that all vector instruction sets share.
//!
//! A single row is multiplied with each cell while the cell is still in registers. For more rows, 512 columns are
//! unpacked into the L1 cache once and multiplied with the rows in tiles. That path is compiled once per level width
//! instead of once per type.
//!
//! A *cell* is one group of columns for as many matrix rows as a vector has lanes. A *quad* is four of its columns, one
//! byte each in a lane. *Narrow* sums are pairs of i16 in a lane, and *wide* sums are i32.

// Tiles index several arrays at once and unroll to registers.
#![allow(clippy::needless_range_loop)]

use std::{mem::MaybeUninit, ops::Range};

use coel_weights::slices::{BLOCK_ROWS, GROUP};

use super::{
    Block, Sums, View,
    formats::{Cell, EIGHT_BITS, FIVE_BITS, Format, SEVEN_BITS, SIX_BITS, Sink, TWO_BITS, WHOLE, field},
    vector::{Dot, Rows, Vector, each},
};
use crate::cpu::{
    activations::{Group, NarrowOffsets},
    isa::fetch_far,
    stripe::STREAMS,
};

/// Groups that are unpacked at a time: two blocks of the largest types.
pub(super) const CHUNK: usize = 16;
/// A one in both 16-bit halves of a lane. [`Vector::dot_pairs`] with it adds up a lane's two narrow sums.
const ONES: u32 = 0x1_0001;

/// Unpacked groups of a block of rows, each as `P` vectors.
pub(super) type Chunk<V, const P: usize> = [[MaybeUninit<Cell<V>>; P]; CHUNK];

/// Defines a module whose `block` is the [`Kernel`](super::Kernel) of an instruction set. `$unpack` is the module's own
/// `unpack`, or that of another set with the same vectors. `$tile` is the number of rows in a tile.
macro_rules! kernel {
    ($module:ident, $features:literal, $dot:ty, tile: $tile:literal, unpack: $unpack:path) => {
        pub(in crate::cpu::packed) mod $module {
            use coel_weights::slices::BLOCK_ROWS;

            use super::*;
            use crate::cpu::packed::{
                Block, Sums, View,
                dispatch::{by_format, by_width},
                formats::Format,
                loops::{self, CHUNK, Chunk, Prefetch},
            };

            type V = <$dot as Dot>::Vector;
            const P: usize = BLOCK_ROWS / V::LANES;

            pub(in crate::cpu::packed) unsafe fn block(block: Block, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
                let typed = by_format!(block.encoding, typed);
                // SAFETY: the caller upholds this function's contract; the format is the block's.
                unsafe { typed(block, x, rows, sums) }
            }

            #[target_feature(enable = $features)]
            unsafe fn typed<F: Format>(block: Block, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
                use $unpack as unpack;
                // SAFETY: guaranteed by the caller. `unpack` initializes the groups that `multiply` reads.
                unsafe {
                    if let ([row], [sums]) = (rows, &mut *sums) {
                        return loops::single::<$dot, F>(block, x, *row, sums);
                    }
                    let multiply = by_width!(F::BITS, multiply);
                    let run_rows = loops::run_rows(rows);
                    sums.fill([0.0; BLOCK_ROWS]);
                    let mut chunk: Chunk<V, P> = [[const { std::mem::MaybeUninit::uninit() }; P]; CHUNK];
                    for first in (0..x.groups()).step_by(CHUNK) {
                        let groups = first..x.groups().min(first + CHUNK);
                        unpack::<F>(block, groups.clone(), &mut chunk);
                        let mut prefetch = Prefetch::after_unpack::<F>(block, &groups);
                        let mut at = 0;
                        for run in rows.chunks(run_rows) {
                            multiply(
                                &chunk,
                                groups.clone(),
                                prefetch,
                                x,
                                run[0] as usize,
                                &mut sums[at..][..run.len()],
                            );
                            prefetch = prefetch.finished();
                            at += run.len();
                        }
                    }
                }
            }

            #[target_feature(enable = $features)]
            #[inline(never)]
            unsafe fn multiply<const BITS: u8>(
                chunk: &Chunk<V, P>,
                groups: std::ops::Range<usize>,
                prefetch: Prefetch,
                x: View<'_>,
                first: usize,
                sums: &mut [Sums],
            ) {
                // SAFETY: the caller upholds this function's contract; this function enables the instruction set.
                unsafe { loops::multiply::<$dot, BITS, P, $tile>(chunk, groups, prefetch, x, first, sums) }
            }
        }
    };
}

/// Defines [`unpack`] for an instruction set.
macro_rules! unpacker {
    ($name:ident, $features:literal, $vector:ty, $parts:literal) => {
        #[target_feature(enable = $features)]
        #[inline(never)]
        pub(super) unsafe fn $name<F: $crate::cpu::packed::formats::Format>(
            block: $crate::cpu::packed::Block,
            groups: std::ops::Range<usize>,
            chunk: &mut $crate::cpu::packed::loops::Chunk<$vector, $parts>,
        ) {
            // SAFETY: the caller upholds this function's contract; this function enables the instruction set.
            unsafe { $crate::cpu::packed::loops::unpack::<$vector, F, $parts>(block, groups, chunk) }
        }
    };
}

pub(super) use {kernel, unpacker};

/// Prefetches a later block of rows in address order while the current one is computed. The hardware prefetcher cannot
/// track sixteen short interleaved rows. Requests are spread evenly over the work, since a burst stalls the core.
#[derive(Clone, Copy)]
pub(super) struct Prefetch {
    next: *const u8,
    /// Bytes that one call of [`Self::advance`] covers.
    step: usize,
}

impl Prefetch {
    /// `done` is the part of the later block that is already requested, and `step` the advance per call. Their unit is
    /// the stored size of one group of one row.
    #[inline(always)]
    pub(super) fn new<F: Format>(block: Block, done: usize, step: usize) -> Self {
        Self { next: block.ahead.at(bytes::<F>(done)).row(0), step: bytes::<F>(step) }
    }

    /// Each chunk prefetches its share of a later block. [`unpack`] covers the first half of that share, and this the
    /// second.
    #[inline(always)]
    pub(super) fn after_unpack<F: Format>(block: Block, groups: &Range<usize>) -> Self {
        Self::new::<F>(block, (groups.start + groups.end) * BLOCK_ROWS / 2, BLOCK_ROWS / 2)
    }

    /// A prefetcher that requests nothing more, for further passes over the same chunk.
    #[inline(always)]
    pub(super) fn finished(self) -> Self {
        Self { step: 0, ..self }
    }

    /// Covers half the stored size of one group of sixteen rows: 32 bytes per level bit, plus a line for the scales.
    #[inline(always)]
    pub(super) fn advance_group<const BITS: u8>(&mut self) {
        if self.step > 0 {
            self.advance_in(usize::from(BITS & !WHOLE) / 2 + 1);
        }
    }

    #[inline(always)]
    pub(super) fn advance(&mut self) {
        self.advance_in(self.step.div_ceil(64));
    }

    /// Like [`Self::advance`], but with a line count that is a compile-time constant after inlining.
    #[inline(always)]
    fn advance_in(&mut self, lines: usize) {
        for line in 0..lines {
            fetch_far(self.next.wrapping_add(64 * line));
        }
        self.next = self.next.wrapping_add(self.step);
    }
}

/// The number of rows that [`multiply`] can take at once: all if they are consecutive, otherwise one.
#[inline(never)]
pub(super) fn run_rows(rows: &[u32]) -> usize {
    // Zero if each row is one more than the previous one.
    let gaps = rows.array_windows().fold(0, |gaps, [row, next]| gaps | (row.wrapping_add(1) ^ next));
    if gaps == 0 { rows.len().max(1) } else { 1 }
}

/// The stored size of `groups` of one row.
#[inline(always)]
fn bytes<F: Format>(groups: usize) -> usize {
    (groups * GROUP * F::ENCODING.block_bytes()).div_ceil(F::ENCODING.block_cols())
}

/// Passes `groups` to `sink`, for the `V::LANES` rows of `block` that start at row `part * V::LANES`.
#[inline(always)]
pub(super) unsafe fn read<V: Vector, F: Format>(
    block: Block,
    part: usize,
    groups: Range<usize>,
    sink: &mut impl Sink<V>,
) {
    let rows = block.rows.skip(part * V::LANES);
    let block_groups = F::ENCODING.block_cols() / GROUP;
    for index in groups.start / block_groups..groups.end / block_groups {
        // SAFETY: the caller enables the instruction set, and the rows have these groups.
        unsafe { F::read(rows.at(index * F::ENCODING.block_bytes()), sink) };
    }
}

/// A [`Kernel`](super::Kernel) for one row. Its prefetches assume that the block is a stripe.
#[inline(always)]
pub(super) unsafe fn single<D: Dot, F: Format>(block: Block, x: View<'_>, row: u32, sums: &mut Sums) {
    struct Multiply<'a, D: Dot> {
        x: View<'a>,
        /// The index of the next group of the row.
        at: usize,
        sums: [[D::Vector; 1]; 1],
        /// The next address to prefetch in each stream, and the bytes to prefetch per cell.
        ahead: Rows,
        step: usize,
    }

    impl<D: Dot> Sink<D::Vector> for Multiply<'_, D> {
        #[inline(always)]
        unsafe fn put<const BITS: u8>(&mut self, cell: Cell<D::Vector>) {
            for line in 0..self.step.div_ceil(64) {
                for stream in 0..STREAMS {
                    fetch_far(self.ahead.at(64 * line).row(stream));
                }
            }
            self.ahead = self.ahead.at(self.step);
            // SAFETY: the caller enables the instruction set; `x` has the row, and a group for each cell.
            unsafe {
                let [cells, high] = &convert::<D, BITS, 1>(&[cell]);
                Operand::<D, BITS, 1> { cells, high }.add_to([self.x.at(self.at)], &mut self.sums);
            }
            self.at += self.x.rows();
        }
    }

    for (part, sums) in sums.chunks_exact_mut(D::Vector::LANES).enumerate() {
        // SAFETY: the caller upholds this function's contract; `sums` has the size of a vector.
        unsafe {
            let ahead = block.ahead.skip(part * D::Vector::LANES);
            let step = bytes::<F>(D::Vector::LANES / STREAMS);
            let mut sink = Multiply::<D> { x, at: row as usize, sums: [[D::Vector::splat(0)]], ahead, step };
            read::<D::Vector, F>(block, part, 0..x.groups(), &mut sink);
            sums.as_mut_ptr().cast::<D::Vector>().write_unaligned(sink.sums[0][0]);
        }
    }
}

/// Unpacks `groups` into the start of `chunk`. They must be whole ggml blocks, and number at most [`CHUNK`].
#[inline(always)]
pub(super) unsafe fn unpack<V: Vector, F: Format, const P: usize>(
    block: Block,
    groups: Range<usize>,
    chunk: &mut Chunk<V, P>,
) {
    struct Store<'a, V: Copy, const P: usize> {
        chunk: &'a mut Chunk<V, P>,
        group: usize,
        part: usize,
        prefetch: Prefetch,
    }

    impl<V: Vector, const P: usize> Sink<V> for Store<'_, V, P> {
        #[inline(always)]
        unsafe fn put<const BITS: u8>(&mut self, cell: Cell<V>) {
            self.prefetch.advance();
            // SAFETY: there are at most `CHUNK` groups. A bounds check would make the compiler spill the cell.
            unsafe { self.chunk.get_unchecked_mut(self.group)[self.part % P].write(cell) };
            self.group += 1;
        }
    }

    for part in 0..P {
        // Earlier chunks have prefetched their whole share, and earlier parts of this chunk half of theirs.
        let done = groups.start * BLOCK_ROWS + part * groups.len() * V::LANES / 2;
        let prefetch = Prefetch::new::<F>(block, done, V::LANES / 2);
        // SAFETY: guaranteed by the caller.
        unsafe { read::<V, F>(block, part, groups.clone(), &mut Store { chunk, group: 0, part, prefetch }) };
    }
}

/// Adds the products of `groups`, which [`unpack`] has put in `chunk`, to the sums of rows `first..`.
#[inline(always)]
pub(super) unsafe fn multiply<D: Dot, const BITS: u8, const P: usize, const R: usize>(
    chunk: &Chunk<D::Vector, P>,
    groups: Range<usize>,
    mut prefetch: Prefetch,
    x: View<'_>,
    first: usize,
    sums: &mut [Sums],
) {
    // With 256-bit vectors, a group does not fit in the sixteen registers. Reusing a group across tiles then pays off
    // only if its levels need conversion. Otherwise each tile runs through all groups in turn.
    if const { D::Vector::LANES == 8 && !(BITS == EIGHT_BITS && (D::NARROW || D::SIGNED)) } {
        const { assert!(R <= 4) };
        for (tile, sums) in sums.chunks_mut(R).enumerate() {
            let first = first + tile * R;
            // SAFETY: guaranteed by the caller.
            unsafe {
                // Aligns the stack frame, so that no spilled vector crosses a cache line.
                std::hint::black_box(D::Vector::splat(0));
                match sums.len() {
                    1 => multiply_tile::<D, BITS, P, 1>(chunk, groups.clone(), prefetch, x, first, sums),
                    2 => multiply_tile::<D, BITS, P, 2>(chunk, groups.clone(), prefetch, x, first, sums),
                    3 => multiply_tile::<D, BITS, P, 3>(chunk, groups.clone(), prefetch, x, first, sums),
                    _ => multiply_tile::<D, BITS, P, 4>(chunk, groups.clone(), prefetch, x, first, sums),
                }
            }
            // The first tile has issued all of this chunk's prefetches.
            prefetch = prefetch.finished();
        }
        return;
    }
    for (cells, group) in chunk.iter().zip(groups) {
        prefetch.advance_group::<BITS>();
        // SAFETY: the caller upholds this function's contract; these cells are initialized.
        unsafe {
            let [cells, high] = &convert::<D, BITS, P>(&*cells.as_ptr().cast());
            let operand = Operand::<D, BITS, P> { cells, high };
            let all_rows = (group * x.rows() + first, &mut *sums);
            // Each nibble has its own sums, which leaves registers for half the rows.
            let leftover_rows = if const { BITS == EIGHT_BITS && D::NARROW } {
                operand.tiles::<2, _>(x, all_rows)
            } else {
                operand.tiles::<R, _>(x, all_rows)
            };
            operand.tiles::<1, _>(x, leftover_rows);
        }
    }
}

/// [`multiply`] for exactly `R` rows, and cells that need no conversion.
#[inline(always)]
pub(super) unsafe fn multiply_tile<D: Dot, const BITS: u8, const P: usize, const R: usize>(
    chunk: &Chunk<D::Vector, P>,
    groups: Range<usize>,
    mut prefetch: Prefetch,
    x: View<'_>,
    first: usize,
    sums: &mut [Sums],
) {
    // SAFETY: the caller upholds this function's contract; these cells are initialized, and a tile has the size of `R`
    // sums.
    unsafe {
        let sums = sums.as_mut_ptr().cast::<Tile<D, P, R>>();
        let mut tile = sums.read_unaligned();
        for (cells, group) in chunk.iter().zip(groups) {
            prefetch.advance_group::<BITS>();
            let cells = &*cells.as_ptr().cast();
            Operand::<D, BITS, P>::plain(cells).add_to(inputs(x, group * x.rows() + first), &mut tile);
        }
        sums.write_unaligned(tile);
    }
}

/// One group of `R` consecutive rows, starting at index `at` of `x`.
#[inline(always)]
pub(super) unsafe fn inputs<const R: usize>(x: View<'_>, at: usize) -> [Group<'_>; R] {
    // SAFETY: `x` has this group of these rows, as the caller promises.
    unsafe {
        let mut groups = [x.at(at); R];
        for r in 1..R {
            groups[r] = x.at(at + r);
        }
        groups
    }
}

/// Converts cells to the `cells` and `high` fields of an [`Operand`].
#[inline(always)]
unsafe fn convert<D: Dot, const BITS: u8, const P: usize>(cells: &[Cell<D::Vector>; P]) -> [[Cell<D::Vector>; P]; 2] {
    let mut high = *cells;
    let mut cells = *cells;
    for part in 0..P {
        let levels = &mut cells[part].levels;
        // SAFETY: the caller enables the instruction set.
        unsafe {
            if BITS == EIGHT_BITS && D::NARROW {
                high[part].levels = field(*levels, 4, 15);
                *levels = field(*levels, 0, 15);
            } else if BITS == EIGHT_BITS && D::SIGNED {
                for level in levels {
                    *level = level.xor(D::Vector::splat(0x8080_8080));
                }
            }
        }
    }
    [cells, high]
}

/// One group of columns for `P` vectors of matrix rows, in the form that `D` multiplies.
pub(super) struct Operand<'a, D: Dot, const BITS: u8, const P: usize> {
    cells: &'a [Cell<D::Vector>; P],
    /// The high nibbles of 8-bit levels. Used only with narrow sums, which whole bytes would overflow.
    high: &'a [Cell<D::Vector>; P],
}

/// A value for each row of a tile and each vector of outputs.
type Tile<D, const P: usize, const R: usize> = [[<D as Dot>::Vector; P]; R];

impl<'c, D: Dot, const BITS: u8, const P: usize> Operand<'c, D, BITS, P> {
    /// Cells that [`convert`] would not change.
    #[inline(always)]
    pub(super) fn plain(cells: &'c [Cell<D::Vector>; P]) -> Self {
        Self { cells, high: cells }
    }

    /// Processes all whole tiles from index `at` of `x` on, and returns the index and sums of the remaining rows. `S`
    /// is the f32 sums of one row.
    #[inline(always)]
    pub(super) unsafe fn tiles<'a, const R: usize, S>(
        &self,
        x: View<'_>,
        (mut at, sums): (usize, &'a mut [S]),
    ) -> (usize, &'a mut [S]) {
        const { assert!(size_of::<Tile<D, P, R>>() == size_of::<[S; R]>()) };
        let (tiles, rest) = sums.as_chunks_mut::<R>();
        for sums in tiles {
            // SAFETY: the caller enables the instruction set, and `x` has this group of these rows.
            unsafe {
                let sums = sums.as_mut_ptr().cast::<Tile<D, P, R>>();
                let mut tile = sums.read_unaligned();
                self.add_to(inputs(x, at), &mut tile);
                sums.write_unaligned(tile);
            }
            at += R;
        }
        (at, rest)
    }

    /// Adds this group's products with `x` to `sums`.
    #[inline(always)]
    pub(super) unsafe fn add_to<const R: usize>(&self, x: [Group<'_>; R], sums: &mut Tile<D, P, R>) {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            let mut dots = [[D::Vector::splat(0); P]; R];
            // Constant conditions keep the other widths' code from being generated at all.
            if const { BITS == TWO_BITS } {
                return self.add_coded_to(x, sums);
            } else if const { matches!(BITS & !WHOLE, SIX_BITS | SEVEN_BITS) } {
                return self.add_halves_to(x, sums);
            } else if const { BITS == EIGHT_BITS && D::SIGNED } {
                // Signed levels lack their bias of 128, so start from 128 times the sum of the values.
                for r in 0..R {
                    dots[r] = [D::Vector::splat((-4 * (x[r].halves.offsets[0] + x[r].halves.offsets[1])) as u32); P];
                }
            }
            // A narrow sum overflows once the largest levels of its quads add up to more than 32767 / (2 * 127) = 129.
            // That allows eight quads with levels below 16, or four with levels below 32.
            if const { BITS == FIVE_BITS && D::NARROW } {
                Self::add_quads::<R, 0, 4>(self.cells, x, &mut dots);
                Self::add_quads::<R, 4, 8>(self.cells, x, &mut dots);
            } else if const { BITS == EIGHT_BITS && D::NARROW } {
                dots = self.nibbles(x);
            } else {
                Self::add_quads::<R, 0, 8>(self.cells, x, &mut dots);
            }
            for r in 0..R {
                let step = x[r].scale.step.to_bits();
                let total = x[r].scale.sum.to_bits();
                for part in 0..P {
                    let [scale, offset] = self.cells[part].constants;
                    let sum = sums[r][part].add_product(dots[r][part].float(), scale.times(D::Vector::splat(step)));
                    sums[r][part] = sum.add_product(offset, D::Vector::splat(total));
                }
            }
        }
    }

    /// The dot products of 8-bit levels with narrow sums. Both nibbles share each load of the values.
    #[inline(always)]
    unsafe fn nibbles<const R: usize>(&self, x: [Group<'_>; R]) -> Tile<D, P, R> {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            let [mut low, mut high] = [[[D::Vector::splat(0); P]; R]; 2];
            each!(quad in 0 1 2 3 4 5 6 7 => for r in 0..R {
                let values = D::values(x[r].values, quad);
                for part in 0..P {
                    low[r][part] = D::add(low[r][part], self.cells[part].levels[quad], values, quad);
                    high[r][part] = D::add(high[r][part], self.high[part].levels[quad], values, quad);
                }
            });
            let one = D::Vector::splat(ONES);
            let sixteen = D::Vector::splat(0x10_0010);
            for r in 0..R {
                for part in 0..P {
                    low[r][part] = low[r][part].dot_pairs(one).add(high[r][part].dot_pairs(sixteen));
                }
            }
            low
        }
    }

    /// [`Self::add_to`] for [`TWO_BITS`].
    #[inline(always)]
    unsafe fn add_coded_to<const R: usize>(&self, x: [Group<'_>; R], sums: &mut Tile<D, P, R>) {
        // SAFETY: the caller enables the instruction set, and these cells have codes.
        unsafe {
            let zeros = [[D::Vector::splat(0); P]; R];
            let first = Self::sum::<R, 0, 4>(self.cells, x, zeros);
            let second = Self::sum::<R, 4, 8>(self.cells, x, zeros);
            // A wide sum of half a group fits in the low 16 bits of its lane.
            let mask = D::Vector::splat(if D::NARROW { u32::MAX } else { 0xFFFF });
            for r in 0..R {
                for part in 0..P {
                    let [unit, offset] = self.cells[part].constants;
                    let [first_scale, second_scale, minimums] = self.cells[part].codes.assume_init();
                    let dot = first[r][part]
                        .dot_pairs(first_scale.and(mask))
                        .add(second[r][part].dot_pairs(second_scale.and(mask)));
                    let minimum = minimums.dot_pairs(D::Vector::splat(x[r].halves.sums));
                    let both = dot.float().times(unit).add_product(minimum.float(), offset);
                    sums[r][part] = sums[r][part].add_product(both, D::Vector::splat(x[r].scale.step.to_bits()));
                }
            }
        }
    }

    /// [`Self::add_to`] for [`SIX_BITS`] and [`SEVEN_BITS`].
    #[inline(always)]
    unsafe fn add_halves_to<const R: usize>(&self, x: [Group<'_>; R], sums: &mut Tile<D, P, R>) {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            // If any row's values could overflow a narrow sum, the whole tile takes the slower path.
            let flags = || x.iter().fold(0, |flags, x| flags | x.narrow.seven_bits[0]);
            if const { BITS & !WHOLE == SEVEN_BITS && D::NARROW } && flags() & NarrowOffsets::CAN_OVERFLOW != 0 {
                return self.scale_halves(self.half_by_quads(0, x), self.half_by_quads(1, x), x, sums);
            }
            self.scale_halves(self.half::<R, 0, 4>(x), self.half::<R, 4, 8>(x), x, sums);
        }
    }

    /// The dot products of the signed levels in quads `FROM..TO`, which are half of a group.
    ///
    /// Intermediate narrow sums may wrap, provided that the final one fits. At six bits it always fits: 8 * 32 * 127 is
    /// below 2^15.
    #[inline(always)]
    unsafe fn half<const R: usize, const FROM: usize, const TO: usize>(&self, x: [Group<'_>; R]) -> Tile<D, P, R> {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            let mut dots = [[D::Vector::splat(0); P]; R];
            for r in 0..R {
                // The initial sums cancel the bias of the levels, which is twice as large at seven bits.
                let offset = match (D::NARROW, BITS & !WHOLE == SEVEN_BITS) {
                    (true, false) => D::Vector::splat(x[r].narrow.six_bits[FROM / 4]),
                    // Volatile, because a broadcast from memory is cheaper than one from the register that held the
                    // flag.
                    (true, true) => D::Vector::splat((&raw const x[r].narrow.seven_bits[FROM / 4]).read_volatile()),
                    (false, doubled) => D::Vector::splat(x[r].halves.offsets[FROM / 4] as u32).shl(doubled.into()),
                };
                dots[r] = [offset; P];
            }
            dots = Self::sum::<R, FROM, TO>(self.cells, x, dots);
            if D::NARROW {
                for dot in dots.as_flattened_mut() {
                    *dot = dot.dot_pairs(D::Vector::splat(ONES));
                }
            }
            dots
        }
    }

    /// Like [`Self::half`] for [`SEVEN_BITS`], but widens the narrow sums after every quad, so they cannot overflow.
    #[inline(always)]
    unsafe fn half_by_quads<const R: usize>(&self, half: usize, x: [Group<'_>; R]) -> Tile<D, P, R> {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            let zero = D::Vector::splat(0);
            let mut dots = [[zero; P]; R];
            for r in 0..R {
                dots[r] = [D::Vector::splat(x[r].halves.offsets[half] as u32).shl(1); P];
                for quad in 4 * half..4 * half + 4 {
                    let values = D::values(x[r].values, quad);
                    for part in 0..P {
                        let sums = D::add(zero, self.cells[part].levels[quad], values, quad);
                        dots[r][part] = dots[r][part].add(sums.dot_pairs(D::Vector::splat(ONES)));
                    }
                }
            }
            dots
        }
    }

    /// Scales the dot products of the two halves of a group, and adds them to `sums`.
    #[inline(always)]
    unsafe fn scale_halves<const R: usize>(
        &self,
        first: Tile<D, P, R>,
        second: Tile<D, P, R>,
        x: [Group<'_>; R],
        sums: &mut Tile<D, P, R>,
    ) {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            for r in 0..R {
                for part in 0..P {
                    let scales = self.cells[part].constants;
                    let step = D::Vector::splat(x[r].scale.step.to_bits());
                    let first = first[r][part];
                    let second = second[r][part];
                    let sum = &mut sums[r][part];
                    *sum = if const { BITS & WHOLE != 0 } {
                        sum.add_product(first.add(second).float(), scales[0].times(step))
                    } else {
                        sum.add_product(first.float().times(scales[0]).add_product(second.float(), scales[1]), step)
                    };
                }
            }
        }
    }

    /// Adds the products of quads `FROM..TO` to `dots`.
    #[inline(always)]
    unsafe fn add_quads<const R: usize, const FROM: usize, const TO: usize>(
        cells: &[Cell<D::Vector>; P],
        x: [Group<'_>; R],
        dots: &mut Tile<D, P, R>,
    ) {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            // Wide sums continue from `dots`. Narrow ones start from zero, and are widened before they are added.
            let initial = if D::NARROW { [[D::Vector::splat(0); P]; R] } else { *dots };
            let sums = Self::sum::<R, FROM, TO>(cells, x, initial);
            for r in 0..R {
                for part in 0..P {
                    let sums = sums[r][part];
                    let ones = D::Vector::splat(ONES);
                    dots[r][part] = if D::NARROW { dots[r][part].add(sums.dot_pairs(ones)) } else { sums };
                }
            }
        }
    }

    /// `sums` plus the products of quads `FROM..TO`. The sums are pairs of i16 if `D::NARROW`, and i32 otherwise.
    #[inline(always)]
    unsafe fn sum<const R: usize, const FROM: usize, const TO: usize>(
        cells: &[Cell<D::Vector>; P],
        x: [Group<'_>; R],
        mut sums: Tile<D, P, R>,
    ) -> Tile<D, P, R> {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            // The compiler would not unroll a loop of this size.
            macro_rules! quads {
                ($($quad:literal)*) => {$(
                    if const { FROM <= $quad && $quad < TO } {
                        for r in 0..R {
                            let values = D::values(x[r].values, $quad);
                            for part in 0..P {
                                sums[r][part] = D::add(sums[r][part], cells[part].levels[$quad], values, $quad);
                            }
                        }
                    }
                )*};
            }
            quads!(0 1 2 3 4 5 6 7);
        }
        sums
    }
}
