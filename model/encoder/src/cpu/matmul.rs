//! Multiplies strips by a weight matrix of any stored type.
//!
//! Quantized matrices go through the decoder's integer kernels. Float matrices are widened one small panel at a time.
//! An output is then the sum of runs of [`DEPTH`] terms, in order, plus the bias.

use std::{array, ops::Range};

use coel_kernels::{
    cpu::{
        activations::{Quantized, View},
        lanes::LANES,
        packed::block as packed_block,
    },
    per_isa,
};
use coel_weights::{
    matrix::{DType, Matrix},
    packed::Encoding,
};

use super::{
    Cpu, GROUP,
    elementwise::add_bias,
    simd::{Line, Simd},
    strips::{Block, Strips, read_rows, write_rows},
    tiles::{AHEAD_BYTES, Layout, Product, multiply},
};

/// Columns of a panel of weights. Changing it changes the bits of every result.
const DEPTH: usize = 128;
/// The most rows of a panel.
const OUTPUTS: usize = 96;
/// Lines for every sixteen columns of a panel. The padding spreads a tile's weights over the sets of the L1 cache.
const STRIDE: usize = OUTPUTS + 8;
pub(super) const SCRATCH_LINES: usize = STRIDE * DEPTH / LANES;
/// Rows per call of an integer kernel, as in the decoder.
const INTEGER_ROWS: usize = 144;

/// Called on each part of a result while it is in the cache, with the part's strip and first column.
pub(crate) type Finish<'a> = &'a (dyn Fn(usize, usize, &mut [Line]) + Sync);

/// `out = x * matrix^T + bias`
pub(crate) fn matmul(
    cpu: &mut Cpu,
    matrix: &Matrix,
    bias: Option<&[f32]>,
    x: &Strips,
    out: &mut Strips,
    finish: Finish<'_>,
) {
    let simd = cpu.simd;
    let quantized = matrix.encoding().is_some_and(Encoding::has_integer_kernel).then(|| {
        let mut rows = vec![0.0; x.rows() * matrix.cols()];
        let mut quantized = Quantized::default();
        cpu.each(x.iter().zip(rows.chunks_mut(LANES * matrix.cols())), |(strip, rows), _| write_rows(strip, rows));
        quantized.fill(&mut cpu.pool, simd.isa, &rows, matrix.cols());
        quantized
    });
    out.reshape(x.rows(), matrix.rows());
    let tasks = matrix.rows().div_ceil(OUTPUTS).next_multiple_of(cpu.threads());
    let outputs_per_task = matrix.rows().div_ceil(tasks).next_multiple_of(LANES);
    let blocks = out.blocks(usize::MAX, outputs_per_task);
    cpu.each(blocks, |mut block, panel| {
        match &quantized {
            Some(quantized) => integers(simd, matrix, quantized.view(), x.rows(), &mut block),
            None => floats(simd, matrix, x, &mut block, panel),
        }
        for (strip, lines) in block.strips.into_iter().enumerate() {
            if let Some(bias) = bias {
                add_bias(simd, lines, &bias[block.first_column..]);
            }
            finish(strip, block.first_column, lines);
        }
    });
}

fn integers(simd: Simd, matrix: &Matrix, x: View<'_>, row_count: usize, block: &mut Block<'_>) {
    let mut sums = [[0.0; LANES]; INTEGER_ROWS];
    for (index, strips) in block.strips.chunks_mut(INTEGER_ROWS / LANES).enumerate() {
        let first = index * INTEGER_ROWS;
        let rows: Vec<_> = (first as u32..row_count as u32).take(strips.len() * LANES).collect();
        for column in (0..strips[0].len()).step_by(LANES) {
            packed_block(simd.isa, matrix, (block.first_column + column) / LANES, x, &rows, &mut sums[..rows.len()]);
            for (strip, sums) in strips.iter_mut().zip(sums.chunks(LANES)) {
                let end = strip.len().min(column + LANES);
                read_rows(&mut strip[column..end], sums.as_flattened(), LANES);
            }
        }
    }
}

fn floats(simd: Simd, matrix: &Matrix, x: &Strips, block: &mut Block<'_>, panel: &mut [Line]) {
    let outputs = block.first_column..block.first_column + block.strips[0].len();
    let strips = x.iter().collect::<Vec<_>>();
    let mut ahead = Vec::new();
    let groups = block.strips.len().div_ceil(GROUP);
    let value_bytes = matrix.row_bytes() / matrix.cols();
    // The base of prefetch addresses. It is moved ahead by almost a line, because rows may be unaligned, and a panel's
    // partial first line was already read with the panel before it.
    let weights = matrix.rows_bytes(outputs.clone()).as_ptr().wrapping_add(size_of::<Line>() - 1);
    for start in (0..matrix.cols()).step_by(DEPTH) {
        let terms = start..matrix.cols().min(start + DEPTH);
        widen(simd, matrix, outputs.clone(), terms.clone(), panel);
        let factors: &[_; DEPTH / LANES] = &array::from_fn(|part| &panel[part * STRIDE..][..OUTPUTS]);
        let x: Vec<_> = strips.iter().map(|strip| &strip[terms.clone()]).collect();
        // Where the next panel starts. After this block's last panel, a thread usually continues with the next block.
        let (next_row, next_start) = if terms.end < matrix.cols() { (0, terms.end) } else { (outputs.len(), 0) };
        for (group, (x, out)) in x.chunks(GROUP).zip(block.strips.chunks_mut(GROUP)).enumerate() {
            // Prefetch a share of the next panel, and the next group's input.
            ahead.clear();
            let mut prefetch = |from: *const u8, bytes| {
                (0..bytes / AHEAD_BYTES).for_each(|at| ahead.push(from.wrapping_add(at * AHEAD_BYTES)))
            };
            for row in group * outputs.len() / groups..(group + 1) * outputs.len() / groups {
                let offset = ((next_row + row) * matrix.cols() + next_start) * value_bytes;
                prefetch(weights.wrapping_add(offset), DEPTH * value_bytes);
            }
            let (next_strip, column) = if group + 1 < groups { ((group + 1) * GROUP, start) } else { (0, next_start) };
            for strip in strips[next_strip..].iter().take(GROUP) {
                prefetch(strip[column..].as_ptr().cast(), DEPTH * size_of::<Line>());
            }
            let layout = Layout::TermsInLanes { skip: 0 };
            multiply(simd, &mut Product { factors, layout, x, out, accumulate: start > 0, ahead: &ahead });
        }
    }
}

per_isa! {
    /// Converts a rectangle of `matrix` to f32. `panel` gets [`STRIDE`] lines for every sixteen columns.
    fn widen(simd: Simd, matrix: &Matrix, rows: Range<usize>, columns: Range<usize>, panel: &mut [Line]) {
        let dtype = matrix.dtype();
        let size = dtype.size();
        let stored = matrix.bytes();
        // Whole lines of plain floats are converted with vector loads. All else goes through `widen_columns`.
        let whole_lines = if matrix.encoding().is_none() { columns.len() / LANES } else { 0 };
        for (index, row) in rows.enumerate() {
            let bytes = &stored[row * matrix.row_bytes()..];
            for part in 0..whole_lines {
                let from = bytes[(columns.start + part * LANES) * size..][..LANES * size].as_ptr();
                let to = panel[part * STRIDE + index].0.as_mut_ptr();
                // SAFETY: `per_isa` chose a `V` that this CPU supports, and both pointers have sixteen elements.
                unsafe {
                    match dtype {
                        DType::BF16 => V::load_bf16(from).store(to),
                        DType::F16 => V::load_f16(from).store(to),
                        DType::F32 => V::load_f32(from).store(to),
                    }
                }
            }
            for part in whole_lines..columns.len().div_ceil(LANES) {
                let start = columns.start + part * LANES;
                let len = LANES.min(columns.end - start);
                matrix.widen_columns(row, start..start + len, &mut panel[part * STRIDE + index].0[..len]);
            }
        }
    }
}
