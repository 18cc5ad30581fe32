//! The blocked f32 matmul. Its right operand is widened one L1-sized panel at a time, so no f32 copy of a weight matrix
//! exists.

// The loops over a tile index several arrays at once, and unroll to registers.
#![allow(clippy::needless_range_loop)]

use std::{cell::RefCell, hint::black_box, ops::Range};

use coel_kernels::per_isa;

use crate::{
    Isa, Threads,
    lanes::{LANES, Line, MatmulLanes, prefetch},
    operand::{Operand, pack},
};

/// Rows of a panel. Products are summed in runs of this length.
const DEPTH: usize = 128;
/// Cache lines in a row of a panel.
const LINES: usize = 2;
const WIDTH: usize = LINES * LANES;
/// Rows and columns of the left operand that are packed at a time, sized for L2.
const ROWS: usize = 144;
const SPAN: usize = 1024;
/// Matmuls with fewer multiply-adds run on one thread.
const PARALLEL_TERMS: usize = 1 << 20;

/// Size of each thread's packing buffer.
pub const SCRATCH_BYTES: usize = (ROWS * SPAN + DEPTH * WIDTH) * size_of::<f32>();

thread_local! {
    static SCRATCH: RefCell<Vec<Line>> = RefCell::new(vec![Line::default(); SCRATCH_BYTES / size_of::<Line>()]);
}

/// A matmul's destination: rows `stride` values apart, which are overwritten or accumulated into.
pub(crate) struct Output<'a> {
    pub(crate) values: &'a mut [f32],
    pub(crate) stride: usize,
    pub(crate) add: bool,
}

impl<'a> Output<'a> {
    pub(crate) fn set(values: &'a mut [f32], stride: usize) -> Self {
        Self { values, stride, add: false }
    }

    pub(crate) fn add(values: &'a mut [f32], stride: usize) -> Self {
        Self { values, stride, add: true }
    }
}

/// `left [m, k] * right [k, n]`, where `k` is not 0.
pub(crate) fn matmul(threads: &Threads, output: Output<'_>, left: Operand<'_>, right: Operand<'_>) {
    matmul_on(Isa::best(), threads, output, left, right);
}

/// [`matmul`] into a new matrix.
pub(crate) fn product(threads: &Threads, left: Operand<'_>, right: Operand<'_>) -> Vec<f32> {
    let width = right.shape()[1];
    let mut values = vec![0.0; left.shape()[0] * width];
    matmul(threads, Output::set(&mut values, width), left, right);
    values
}

/// A matmul whose tasks write disjoint parts of the output.
struct Product<'a> {
    isa: Isa,
    left: Operand<'a>,
    right: Operand<'a>,
    output: *mut f32,
    stride: usize,
    add: bool,
}

// SAFETY: the pointer comes from an exclusive borrow, and no two tasks touch the same value.
unsafe impl Sync for Product<'_> {}

fn matmul_on(isa: Isa, threads: &Threads, output: Output<'_>, left: Operand<'_>, right: Operand<'_>) {
    let [m, k] = left.shape();
    let [depth, n] = right.shape();
    if m == 0 || n == 0 {
        return;
    }
    let Output { values, stride, add } = output;
    assert!(k == depth && k > 0 && n <= stride && (m - 1) * stride + n <= values.len(), "the shapes fit");
    let thread_count = if m * k * n < PARALLEL_TERMS { 1 } else { threads.count() };
    // Split the rows evenly into the fewest strips of at most `ROWS`.
    let height = m.div_ceil(m.div_ceil(ROWS)).next_multiple_of(LANES);
    let strips = m.div_ceil(height);
    // Split the columns into the fewest parts that balance the load: every thread gets the same number of tasks, or at
    // least four.
    let parts = (1..thread_count)
        .find(|parts| (strips * parts).is_multiple_of(thread_count) || strips * parts >= 4 * thread_count);
    let width = n.div_ceil(parts.unwrap_or(thread_count)).next_multiple_of(WIDTH);
    let product = &Product { isa, left, right, output: values.as_mut_ptr(), stride, add };
    let threads = if thread_count == 1 { Threads::SERIAL } else { threads };
    threads.each(0..strips * n.div_ceil(width), |task| {
        let row = task % strips * height;
        let col = task / strips * width;
        SCRATCH.with_borrow_mut(|scratch| product.part(row..m.min(row + height), col..n.min(col + width), scratch));
    });
}

fn pieces(range: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    range.clone().step_by(size).map(move |start| start..range.end.min(start + size))
}

impl Product<'_> {
    /// Computes a rectangle of the output, reading the right operand in storage order.
    fn part(&self, rows: Range<usize>, cols: Range<usize>, scratch: &mut [Line]) {
        let (panel, packed) = scratch.split_at_mut(DEPTH * LINES);
        let [k, n] = self.right.shape();
        let by_column = self.right.is_transposed();
        let lines_per_block = rows.len().next_multiple_of(LANES) * DEPTH / LANES;
        for span in pieces(0..k, if by_column { SPAN } else { DEPTH }) {
            for (depth, packed) in pieces(span.clone(), DEPTH).zip(packed.chunks_mut(lines_per_block)) {
                pack(self.isa, &self.left, rows.clone(), depth, packed, DEPTH / LANES);
            }
            let mut ahead = Ahead::default();
            // Prefetch the next span's stored rows, whole, if this part uses at least half of each.
            if !by_column && 2 * cols.len() >= n {
                ahead = Ahead::new(self.right.ahead(span.end..span.end + DEPTH), cols.len().div_ceil(WIDTH));
            }
            for cols in pieces(cols.clone(), WIDTH) {
                // A transposed operand stores its columns as rows. Prefetch the next columns, if they are short.
                if by_column && span.start == 0 && k <= 2 * SPAN {
                    ahead = Ahead::new(self.right.ahead(cols.end..cols.end + WIDTH), span.len().div_ceil(DEPTH));
                }
                for (depth, left) in pieces(span.clone(), DEPTH).zip(packed.chunks(lines_per_block)) {
                    pack(self.isa, &self.right, depth.clone(), cols.clone(), panel, LINES);
                    let step = Step {
                        left,
                        panel: &panel[..depth.len() * LINES],
                        output: self.output.wrapping_add(rows.start * self.stride + cols.start),
                        shape: [rows.len(), cols.len()],
                        stride: self.stride,
                        add: self.add || depth.start > 0,
                        ahead: ahead.next(),
                    };
                    multiply(self.isa, &step);
                }
            }
        }
    }
}

/// The next panel's weights, which are prefetched in equal parts.
#[derive(Default)]
struct Ahead<'a> {
    bytes: &'a [u8],
    share: usize,
}

impl<'a> Ahead<'a> {
    fn new(bytes: &'a [u8], shares: usize) -> Self {
        // Touch the pages first, since a prefetch ignores unmapped ones. Linux maps 64 KiB of a file at each fault.
        for byte in bytes.iter().step_by(64 << 10).chain(bytes.last()) {
            black_box(*byte);
        }
        Self { bytes, share: bytes.len().div_ceil(shares) }
    }

    fn next(&mut self) -> &'a [u8] {
        self.bytes.split_off(..self.share.min(self.bytes.len())).unwrap_or_default()
    }
}

/// The matmul of packed rows with one panel.
struct Step<'a> {
    /// `[shape[0], DEPTH]`.
    left: &'a [Line],
    /// `[depth, WIDTH]`.
    panel: &'a [Line],
    /// Valid for `shape`, with rows `stride` apart, and used by no other thread.
    output: *mut f32,
    shape: [usize; 2],
    stride: usize,
    add: bool,
    ahead: &'a [u8],
}

per_isa! {
    fn multiply<V: MatmulLanes>(isa: Isa, step: &Step<'_>) {
        let [rows, cols] = step.shape;
        let [tile_rows, tile_lines] = V::TILE;
        let tiles = rows.div_ceil(tile_rows);
        let depth = step.panel.len() / LINES;
        // Bytes by which the prefetch address advances for each row of the panel.
        let pace = step.ahead.len().div_ceil(tiles * depth * LINES / tile_lines).min(size_of::<Line>());
        let mut ahead = if step.ahead.is_empty() { step.panel.as_ptr().cast() } else { step.ahead.as_ptr() };
        for line in (0..cols.div_ceil(LANES)).step_by(tile_lines) {
            let wide = tile_lines == 2 && cols > LANES;
            let mut row = 0;
            for tiles_left in (1..=tiles).rev() {
                // Spread the rows evenly over the tiles.
                let count = (rows - row).div_ceil(tiles_left);
                macro_rules! by_count {
                    ($($count:literal)*) => {
                        match count {
                            $($count if $count <= tile_rows && wide => tile::<V, $count, 2>(step, row, line, ahead, pace),)*
                            $($count if $count <= tile_rows => tile::<V, $count, 1>(step, row, line, ahead, pace),)*
                            _ => unreachable!("tiles are no larger"),
                        }
                    };
                }
                by_count!(1 2 3 4 5 6 7 8 9 10 11 12);
                (row, ahead) = (row + count, ahead.wrapping_add(depth * pace));
            }
        }
    }
}

/// Computes `R` rows by `C` lines of the output in registers.
#[inline(always)]
fn tile<V: MatmulLanes, const R: usize, const C: usize>(
    step: &Step<'_>,
    row: usize,
    line: usize,
    mut ahead: *const u8,
    pace: usize,
) {
    let left = step.left[row * DEPTH / LANES..][..R * DEPTH / LANES].as_ptr().cast::<f32>();
    assert!(step.panel.len() <= DEPTH * LINES && line + C <= LINES && row + R <= step.shape[0]);
    // SAFETY: `per_isa` chose a `V` that this CPU supports. `left` has `R` rows of `DEPTH` values, and `k` is below
    // `DEPTH`. The output is accessed only within `step.shape`.
    unsafe {
        let mut sums = [[V::splat(0.0); C]; R];
        for (k, lines) in step.panel.as_chunks::<LINES>().0.iter().enumerate() {
            let mut right = [V::splat(0.0); C];
            for c in 0..C {
                right[c] = V::load(lines[line + c].0.as_ptr());
            }
            prefetch(ahead);
            ahead = ahead.wrapping_add(pace);
            for r in 0..R {
                let value = V::splat(*left.add(r * DEPTH + k));
                for c in 0..C {
                    sums[r][c] = sums[r][c].multiply_add(value, right[c]);
                }
            }
        }
        let output = step.output.add(row * step.stride + line * LANES);
        let cols = step.shape[1] - line * LANES;
        if cols >= C * LANES {
            for r in 0..R {
                for c in 0..C {
                    let values = output.add(r * step.stride + c * LANES);
                    let sum =
                        if step.add { sums[r][c].multiply_add(V::load(values), V::splat(1.0)) } else { sums[r][c] };
                    sum.store(values);
                }
            }
            return;
        }
        let mut edge = [[[0.0; LANES]; C]; R];
        for r in 0..R {
            for c in 0..C {
                sums[r][c].store(edge[r][c].as_mut_ptr());
            }
        }
        for (r, sums) in edge.iter().enumerate() {
            write_edge(
                std::slice::from_raw_parts_mut(output.add(r * step.stride), cols),
                sums.as_flattened(),
                step.add,
            );
        }
    }
}

#[inline(never)]
fn write_edge(values: &mut [f32], sums: &[f32], add: bool) {
    for (value, sum) in values.iter_mut().zip(sums) {
        *value = if add { *value + sum } else { *sum };
    }
}

#[cfg(test)]
mod tests {
    use coel_weights::{
        matrix::{DType, Matrix},
        packed::Encoding,
        slices::{Precision, Weight, encode::slice_matrix},
    };

    use super::*;

    fn values(count: usize, seed: usize) -> Vec<f32> {
        (0..count).map(|index| ((index + seed).pow(2) % 251) as f32 / 128.0 - 1.0).collect()
    }

    /// Compares every instruction set with sums in f64. `right` holds the values of `operand`, row by row.
    fn check(m: usize, operand: Operand<'_>, right: impl Fn(usize, usize) -> f32) {
        let ([k, n], threads) = (operand.shape(), Threads::new(3).unwrap());
        let (left, before, stride) = (values(m * k, 1), values(m * (n + 3), 2), n + 3);
        let transposed: Vec<_> = (0..m * k).map(|index| left[index % m * k + index / m]).collect();
        let sum = |i: usize, j: usize| (0..k).map(|l| f64::from(left[i * k + l]) * f64::from(right(l, j))).sum::<f64>();
        let sums: Vec<_> = (0..m * n).map(|index| sum(index / n, index % n)).collect();
        for isa in Isa::available() {
            for (add, left) in [(false, Operand::new(&left, k)), (true, Operand::new(&transposed, m).t())] {
                let [found, serial] = [&threads, Threads::SERIAL].map(|threads| {
                    let mut values = before.clone();
                    matmul_on(isa, threads, Output { values: &mut values, stride, add }, left, operand);
                    values
                });
                assert!(found == serial, "threads change the bits");
                for (index, (found, before)) in found.into_iter().zip(&before).enumerate() {
                    let (i, j) = (index / stride, index % stride);
                    let kept = if add || j >= n { f64::from(*before) } else { 0.0 };
                    let expected = kept + if j < n { sums[i * n + j] } else { 0.0 };
                    assert!((f64::from(found) - expected).abs() < 2e-4, "{isa:?}, {m} x {k} x {n}, at {i}, {j}");
                }
            }
        }
    }

    #[test]
    fn matmuls_of_any_shape_match_the_reference() {
        let shapes = (1..=13).map(|m| [m, 5, 49]).chain([[1, 1, 1], [17, 130, 8], [150, 140, 70], [25, 1100, 45]]);
        for [m, k, n] in shapes {
            let right = values(k * n, 3);
            check(m, Operand::new(&right, n), |l, j| right[l * n + j]);
            check(m, Operand::new(&right, k).t(), |l, j| right[j * k + l]);
        }
    }

    #[test]
    fn weights_of_every_precision_are_read_in_both_directions() {
        let (rows, cols) = (150, 160);
        let matrix = |dtype, bytes: Vec<u8>| Matrix::new(bytes.into(), dtype, rows, cols).unwrap();
        let floats = values(rows * cols, 4);
        let exact = matrix(DType::F32, floats.iter().flat_map(|value| value.to_le_bytes()).collect());
        let halves: Vec<_> = floats.iter().flat_map(|value| ((value.to_bits() >> 16) as u16).to_le_bytes()).collect();
        let sliced = [Precision::Q4, Precision::Q8]
            .map(|precision| Weight::Sliced(slice_matrix(&exact, precision).unwrap().unwrap()));
        let exact = [exact, matrix(DType::BF16, halves.clone()), matrix(DType::F16, halves)].map(Weight::Exact);
        let packed = [(Encoding::Q6_K, 512), (Encoding::Q5_0, cols), (Encoding::FP8, 150)]
            .map(|(encoding, cols)| Weight::Exact(Matrix::random(encoding, rows, cols, 5).unwrap()));
        let small = |encoding: &Encoding| Weight::Exact(Matrix::random(*encoding, 19, 256, 6).unwrap());
        let every_encoding: Vec<_> = Encoding::ALL.iter().map(small).collect();
        for weight in exact.iter().chain(&sliced).chain(&packed).chain(&every_encoding) {
            let (rows, cols) = (weight.rows(), weight.cols());
            let mut wide = vec![0.0; rows * cols];
            wide.chunks_mut(cols).enumerate().for_each(|(row, values)| weight.widen_row(row, values));
            check(14, Operand::weight(weight), |l, j| wide[l * cols + j]);
            check(14, Operand::weight(weight).t(), |l, j| wide[j * cols + l]);
        }
    }
}
