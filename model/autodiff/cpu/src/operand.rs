//! Matmul operands, and their packing into f32 panels.

// Indexed loops over 16x16 blocks unroll to registers.
#![allow(clippy::needless_range_loop)]

use std::ops::Range;

use coel_kernels::per_isa;
use coel_weights::{
    matrix::{DType, Matrix},
    slices::{BASE_CELL, BLOCK_ROWS, GROUP, NIBBLES, REFINE_CELL, Weight},
};

use crate::{
    Isa,
    lanes::{LANES, Line, MatmulLanes, Words},
};

const _: () = assert!(BLOCK_ROWS == LANES && GROUP == 2 * LANES);

/// A matrix of f32 or of packed weights, or its transpose.
#[derive(Clone, Copy)]
pub(crate) struct Operand<'a> {
    stored: Stored<'a>,
    /// The shape before `transposed` applies.
    shape: [usize; 2],
    transposed: bool,
}

#[derive(Clone, Copy)]
enum Stored<'a> {
    /// Values and row stride.
    Floats(&'a [f32], usize),
    Weight(&'a Weight),
}

impl<'a> Operand<'a> {
    /// All of `values`, in rows of `cols`.
    pub(crate) fn new(values: &'a [f32], cols: usize) -> Self {
        Self::strided(values, [values.len() / cols, cols], cols)
    }

    /// Rows that start `stride` values apart.
    pub(crate) fn strided(values: &'a [f32], shape: [usize; 2], stride: usize) -> Self {
        Self { stored: Stored::Floats(values, stride), shape, transposed: false }
    }

    pub(crate) fn weight(weight: &'a Weight) -> Self {
        Self { stored: Stored::Weight(weight), shape: [weight.rows(), weight.cols()], transposed: false }
    }

    pub(crate) fn t(self) -> Self {
        Self { transposed: !self.transposed, ..self }
    }

    pub(crate) fn is_transposed(&self) -> bool {
        self.transposed
    }

    pub(crate) fn shape(&self) -> [usize; 2] {
        let [rows, cols] = self.shape;
        if self.transposed { [cols, rows] } else { [rows, cols] }
    }

    /// The bytes of these stored rows, if they are worth prefetching. The hardware prefetcher already handles slices.
    pub(crate) fn ahead(&self, rows: Range<usize>) -> &'a [u8] {
        match self.stored {
            Stored::Weight(Weight::Exact(exact)) => {
                exact.rows_bytes(rows.start.min(exact.rows())..rows.end.min(exact.rows()))
            }
            _ => &[],
        }
    }
}

per_isa! {
    /// Writes `rows` and `cols` of `operand` into `panel`, whose rows are `lines` long. Both ranges start at multiples
    /// of 16, and are zero-padded to multiples of 16 at the matrix's edges.
    pub(crate) fn pack<V: MatmulLanes>(
        isa: Isa,
        operand: &Operand<'_>,
        rows: Range<usize>,
        cols: Range<usize>,
        panel: &mut [Line],
        lines: usize,
    ) {
        let target = Target { rows, cols, panel, lines };
        let shape = operand.shape;
        let transposed = operand.transposed;
        match operand.stored {
            Stored::Floats(values, stride) => target.fill::<V>(&Rows::new(values, shape, stride), transposed),
            Stored::Weight(Weight::Exact(exact)) if exact.encoding().is_some() => {
                target.fill::<V>(&Quantized(exact), transposed);
            }
            Stored::Weight(Weight::Exact(exact)) => {
                let bytes = exact.bytes();
                match exact.dtype() {
                    DType::BF16 => {
                        let halves = Halves::<false>(Rows::new(bytes.as_chunks().0, shape, shape[1]));
                        target.fill::<V>(&halves, transposed);
                    }
                    DType::F16 => {
                        let halves = Halves::<true>(Rows::new(bytes.as_chunks().0, shape, shape[1]));
                        target.fill::<V>(&halves, transposed);
                    }
                    DType::F32 => target.fill::<V>(&Rows::new(bytes.as_chunks::<4>().0, shape, shape[1]), transposed),
                }
            }
            Stored::Weight(Weight::Sliced(sliced)) => {
                let cells = Cells { base: sliced.base(), refine: sliced.refine(), groups: sliced.groups() };
                // `Cells` yields the transpose of the stored matrix.
                target.fill::<V>(&cells, !transposed);
            }
        }
    }
}

struct Target<'a> {
    rows: Range<usize>,
    cols: Range<usize>,
    panel: &'a mut [Line],
    lines: usize,
}

impl Target<'_> {
    #[inline(always)]
    fn fill<V: MatmulLanes>(self, source: &impl Squares, transposed: bool) {
        let squares_down = self.rows.len().div_ceil(LANES);
        let squares_across = self.cols.len().div_ceil(LANES);
        assert!(squares_across <= self.lines && squares_down * LANES * self.lines <= self.panel.len());
        let panel = self.panel.as_mut_ptr();
        let lines = self.lines;
        // SAFETY: `per_isa` chose a `V` that this CPU supports, and the assertion keeps all lines inside the panel.
        unsafe {
            // Both loop orders read the source row by row.
            if transposed {
                for j in 0..squares_across {
                    for i in 0..squares_down {
                        let square = source.load::<V>(self.cols.start + j * LANES, self.rows.start + i * LANES);
                        store(V::transpose(square), panel.add(i * LANES * lines + j), lines);
                    }
                }
            } else {
                for i in 0..squares_down {
                    for j in 0..squares_across {
                        let square = source.load::<V>(self.rows.start + i * LANES, self.cols.start + j * LANES);
                        store(square, panel.add(i * LANES * lines + j), lines);
                    }
                }
            }
        }
    }
}

/// # Safety
/// The machine has `V`, and 16 lines are writable from `first` on, `step` apart.
#[inline(always)]
unsafe fn store<V: MatmulLanes>(square: [V; LANES], first: *mut Line, step: usize) {
    for r in 0..LANES {
        // SAFETY: by the function's contract.
        unsafe { square[r].store(first.add(r * step).cast()) };
    }
}

/// A matrix that is read in 16x16 blocks, in its storage orientation.
trait Squares {
    /// # Safety
    /// The machine has `V`.
    unsafe fn load<V: MatmulLanes>(&self, row: usize, col: usize) -> [V; LANES];
}

/// A row-major matrix whose elements are all inside `values`.
struct Rows<'a, T> {
    values: &'a [T],
    shape: [usize; 2],
    stride: usize,
}

impl<'a, T: Copy + Default> Rows<'a, T> {
    fn new(values: &'a [T], shape: [usize; 2], stride: usize) -> Self {
        assert!((shape[0] - 1) * stride + shape[1] <= values.len());
        Self { values, shape, stride }
    }

    #[inline(never)]
    fn padded(&self, row: usize, col: usize) -> [[T; LANES]; LANES] {
        let mut square = [[T::default(); LANES]; LANES];
        let cols = LANES.min(self.shape[1] - col);
        for (row, line) in (row..self.shape[0]).zip(&mut square) {
            line[..cols].copy_from_slice(&self.values[row * self.stride + col..][..cols]);
        }
        square
    }
}

/// Loads the 16x16 block of a [`Rows`] at `$row` and `$col`. `$load` converts the 16 elements at the pointer `$line`.
/// This is a macro because a closure would not inherit the caller's target features.
macro_rules! load_rows {
    ($rows:expr, $row:ident, $col:ident, |$line:ident| $load:expr) => {{
        let rows = $rows;
        let padded = &mut None;
        assert!($row < rows.shape[0] && $col < rows.shape[1]);
        let is_inside = $row + LANES <= rows.shape[0] && $col + LANES <= rows.shape[1];
        let (first, stride) = if is_inside {
            (rows.values[$row * rows.stride + $col..].as_ptr(), rows.stride)
        } else {
            (padded.insert(rows.padded($row, $col)).as_flattened().as_ptr(), LANES)
        };
        // SAFETY: the machine has `V`. The square is inside the matrix, or is the padded copy.
        unsafe {
            let mut square = [V::splat(0.0); LANES];
            for r in 0..LANES {
                let $line = first.add(r * stride);
                square[r] = $load;
            }
            square
        }
    }};
}

impl Squares for Rows<'_, f32> {
    #[inline(always)]
    unsafe fn load<V: MatmulLanes>(&self, row: usize, col: usize) -> [V; LANES] {
        load_rows!(self, row, col, |line| V::load(line))
    }
}

impl Squares for Rows<'_, [u8; 4]> {
    #[inline(always)]
    unsafe fn load<V: MatmulLanes>(&self, row: usize, col: usize) -> [V; LANES] {
        load_rows!(self, row, col, |line| V::load_f32(line.cast()))
    }
}

/// Weights in a quantized source's own encoding.
struct Quantized<'a>(&'a Matrix);

impl Quantized<'_> {
    #[inline(never)]
    fn decode(&self, row: usize, col: usize) -> [[f32; LANES]; LANES] {
        let matrix = self.0;
        let mut square = [[0.0; LANES]; LANES];
        let block_encoding = matrix.encoding().filter(|encoding| encoding.block_cols() > 1);
        let cols = LANES.min(matrix.cols() - col);
        for (row, line) in (row..matrix.rows()).zip(&mut square) {
            match block_encoding {
                Some(encoding) => {
                    let group = encoding.levels(matrix.rows_bytes(row..row + 1), col / GROUP);
                    // A square is half as wide as a group.
                    let half = col / LANES % 2;
                    let levels = &group.levels[half * LANES..][..LANES];
                    let scale = group.scales[half];
                    let minimum = group.minimums[half];
                    let global = matrix.global_scale();
                    *line = std::array::from_fn(|at| (scale * f32::from(levels[at]) - minimum) * global);
                }
                None => matrix.widen_columns(row, col..col + cols, &mut line[..cols]),
            }
        }
        square
    }
}

impl Squares for Quantized<'_> {
    #[inline(always)]
    unsafe fn load<V: MatmulLanes>(&self, row: usize, col: usize) -> [V; LANES] {
        let square = self.decode(row, col);
        // SAFETY: the machine has `V`.
        unsafe { Rows::new(square.as_flattened(), [LANES; 2], LANES).load(0, 0) }
    }
}

/// F16 or BF16 weights.
struct Halves<'a, const F16: bool>(Rows<'a, [u8; 2]>);

impl<const F16: bool> Squares for Halves<'_, F16> {
    #[inline(always)]
    unsafe fn load<V: MatmulLanes>(&self, row: usize, col: usize) -> [V; LANES] {
        load_rows!(&self.0, row, col, |line| if F16 { V::load_f16(line.cast()) } else { V::load_bf16(line.cast()) })
    }
}

/// Sliced weights, read as their transpose: a cell interleaves its 16 rows, so one vector load gives a column. See
/// `docs/design/slice-format.md`.
struct Cells<'a> {
    base: &'a [u8],
    refine: Option<&'a [u8]>,
    groups: usize,
}

impl Squares for Cells<'_> {
    #[inline(always)]
    unsafe fn load<V: MatmulLanes>(&self, col: usize, row: usize) -> [V; LANES] {
        let cell = row / BLOCK_ROWS * self.groups + col / GROUP;
        let (high, constants) = self.base[cell * BASE_CELL..][..BASE_CELL].split_at(NIBBLES);
        let low = match self.refine {
            Some(refine) => &refine[cell * REFINE_CELL..][..REFINE_CELL],
            None => &[0; REFINE_CELL],
        };
        let high: &[Words] = high.as_chunks().0;
        let low: &[Words] = low.as_chunks().0;
        // A cell has four `Words` of eight columns each, and a square covers the first two or the last two.
        let first_word = col / LANES % 2 * 2;
        // SAFETY: the machine has `V`.
        unsafe {
            let [scales, offsets] = V::load_constants(&constants.as_chunks().0[0], self.refine.is_some());
            let mut square = [offsets; LANES];
            for column in 0..LANES {
                let word = first_word + column / 8;
                // Of a word's eight columns, the first four are its bytes' low nibbles, and the rest the high ones.
                let shift = 8 * (column % 4) + column % 8 / 4 * 4;
                square[column] = offsets.multiply_add(scales, V::load_levels(&high[word], &low[word], shift as u32));
            }
            square
        }
    }
}
