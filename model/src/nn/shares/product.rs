//! Shares the matmuls of a trunk: projections, the dense block and the output head.
//!
//! A piece is [`PIECE_ROWS`] output rows of one matrix. Both sides load a trunk in the same order, so a call names
//! matrices by their index in its [`MatrixCatalog`].

use std::{
    cell::RefCell,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
};

use coel_common::{codec::RowFormat, shares::PIECE_ROWS};
use coel_kernels::{DeviceRows, DynKernels, Gated, cpu::CpuKernels};
use coel_weights::slices::Weight;

use super::{
    call::{
        CALL_BYTES_MAX, MatmulPart, PART_ROWS_MAX, PartCall, PartOutputs, ProductPart, REPLY_VALUES_MAX, WeightSet,
    },
    team::{Matmul, MatmulKind, Pieces, Team},
};

/// The matrices of a complete trunk on the tuned CPU kernels, and the helpers that share them.
#[derive(Default)]
pub(crate) struct MatrixCatalog {
    /// Each with its bias. They share their memory with the trunk's.
    weights: RefCell<Vec<Weight>>,
    team: Arc<Mutex<Team>>,
}

/// An entry of a [`MatrixCatalog`].
pub(crate) struct SharedMatrix {
    index: u32,
    weight: Weight,
    team: Arc<Mutex<Team>>,
}

/// The team, unless it is in the middle of another matmul or has panicked in one.
pub(crate) fn free_team(team: &Mutex<Team>) -> Option<MutexGuard<'_, Team>> {
    team.try_lock().ok()
}

impl MatrixCatalog {
    pub(crate) fn add(&self, weight: Weight) -> SharedMatrix {
        let mut weights = self.weights.borrow_mut();
        weights.push(weight.clone());
        SharedMatrix { index: (weights.len() - 1) as u32, weight, team: self.team.clone() }
    }

    pub(crate) fn team(&self) -> &Arc<Mutex<Team>> {
        &self.team
    }

    pub(crate) fn largest_bytes(&self) -> usize {
        self.weights.borrow().iter().map(Weight::bytes).max().unwrap_or(0)
    }

    /// The shape and size of each matrix in order.
    pub(crate) fn shapes(&self) -> Vec<[usize; 3]> {
        self.weights.borrow().iter().map(|weight| [weight.rows(), weight.cols(), weight.bytes()]).collect()
    }

    /// Computes a part for another node. `None` if it does not fit these matrices.
    pub(crate) fn compute(&self, cpu: &mut CpuKernels, part: &ProductPart) -> Option<Vec<f32>> {
        let all = self.weights.borrow();
        let weights = part.matrices.iter().map(|&index| all.get(index as usize)).collect::<Option<Vec<_>>>()?;
        let stack = MatrixStack { weights: &weights, is_hidden: part.is_hidden };
        let rows = part.rows.len().checked_div(part.width)?;
        let is_valid = stack.takes(part.width)
            && (1..=PART_ROWS_MAX).contains(&rows)
            && part.rows.len() == rows * part.width
            && !part.pieces.is_empty()
            && part.pieces.end <= stack.pieces()
            && part.pieces.len() <= pieces_per_reply(rows);
        is_valid.then(|| stack.compute(cpu, &part.rows, part.pieces.clone()).concat())
    }
}

fn pieces_per_reply(rows: usize) -> usize {
    REPLY_VALUES_MAX / PIECE_ROWS / rows
}

/// Matrices with the same input, whose pieces are numbered together.
#[derive(Clone, Copy)]
struct MatrixStack<'a> {
    weights: &'a [&'a Weight],
    /// See [`ProductPart::is_hidden`].
    is_hidden: bool,
}

impl MatrixStack<'_> {
    fn takes(&self, width: usize) -> bool {
        let has_block_shape = match self.weights {
            [gate, up] => gate.rows() == if gate.activation().is_gated() { up.rows() } else { 0 },
            _ => false,
        };
        (has_block_shape || !self.is_hidden) && self.weights.iter().all(|weight| weight.cols() == width)
    }

    /// The matrices that have an output each. Up stands for the hidden rows.
    fn outputs(&self) -> &[&Weight] {
        &self.weights[usize::from(self.is_hidden)..]
    }

    fn pieces(&self) -> usize {
        self.outputs().iter().map(|weight| weight.rows().div_ceil(PIECE_ROWS)).sum()
    }

    /// The outputs that `pieces` belong to, each with its columns.
    fn segments(&self, pieces: Range<usize>) -> Vec<(usize, Range<usize>)> {
        let mut first_piece = 0;
        let mut segments = Vec::new();
        for (output, weight) in self.outputs().iter().enumerate() {
            let column = |piece: usize| (piece.saturating_sub(first_piece) * PIECE_ROWS).min(weight.rows());
            let columns = column(pieces.start)..column(pieces.end);
            if !columns.is_empty() {
                segments.push((output, columns));
            }
            first_piece += weight.rows().div_ceil(PIECE_ROWS);
        }
        segments
    }

    /// `[n, columns]` for each of the segments.
    fn compute(&self, cpu: &mut CpuKernels, x: &[f32], pieces: Range<usize>) -> Vec<Vec<f32>> {
        let cut = |weight: &Weight, rows: Range<usize>| weight.row_range(rows).expect("pieces are whole blocks");
        let segments = self.segments(pieces).into_iter();
        match self.weights {
            [gate, up] if self.is_hidden => {
                let gate = |rows| if gate.rows() == 0 { (*gate).clone() } else { cut(gate, rows) };
                segments.map(|(_, rows)| cpu.hidden_rows(x, gate(rows.clone()), cut(up, rows))).collect()
            }
            weights => cpu.multiply_rows(x, &Vec::from_iter(segments.map(|(at, rows)| cut(weights[at], rows)))),
        }
    }
}

/// The home's state of one product.
struct ProductPieces<'a> {
    cpu: &'a mut CpuKernels,
    stack: MatrixStack<'a>,
    indices: Vec<u32>,
    /// `[rows, width]`
    x: &'a [f32],
    rows: usize,
    format: RowFormat,
    is_output_int8: bool,
    /// `[rows, its width]` for each output.
    outputs: Vec<Vec<f32>>,
}

impl ProductPieces<'_> {
    fn write(&mut self, output: usize, columns: Range<usize>, values: &[f32]) {
        let width = self.outputs[output].len() / self.rows;
        for (row, values) in self.outputs[output].chunks_exact_mut(width).zip(values.chunks_exact(columns.len())) {
            row[columns.clone()].copy_from_slice(values);
        }
    }
}

impl Pieces for ProductPieces<'_> {
    fn call(&self, pieces: Range<usize>, digest: u64) -> PartCall {
        let part = ProductPart {
            matrices: self.indices.clone(),
            is_hidden: self.stack.is_hidden,
            pieces,
            rows: self.x.to_vec(),
            width: self.x.len() / self.rows,
            is_output_int8: self.is_output_int8,
        };
        PartCall { digest, format: self.format, part: MatmulPart::Product(part) }
    }

    fn compute(&mut self, pieces: Range<usize>) {
        let computed = self.stack.compute(self.cpu, self.x, pieces.clone());
        for ((output, columns), values) in self.stack.segments(pieces).into_iter().zip(computed) {
            self.write(output, columns, &values);
        }
    }

    fn accept(&mut self, pieces: Range<usize>, outputs: PartOutputs) -> bool {
        let PartOutputs::Values(values) = outputs else { return false };
        let segments = self.stack.segments(pieces);
        let expected: usize = segments.iter().map(|(_, columns)| self.rows * columns.len()).sum();
        // Without an early exit, the loop is vectorized.
        if values.len() != expected || !values.iter().fold(true, |all, value| all & value.is_finite()) {
            return false;
        }
        let mut rest = &values[..];
        for (output, columns) in segments {
            let (own, later) = rest.split_at(self.rows * columns.len());
            self.write(output, columns, own);
            rest = later;
        }
        true
    }
}

/// A product that the home is about to compute.
struct Product<'a> {
    matrices: &'a [&'a SharedMatrix],
    weights: Vec<&'a Weight>,
    is_hidden: bool,
    is_output_int8: bool,
    rows: usize,
}

impl<'a> Product<'a> {
    fn new(matrices: &'a [&'a SharedMatrix], rows: usize) -> Self {
        let weights = matrices.iter().map(|matrix| &matrix.weight).collect();
        Self { matrices, weights, is_hidden: false, is_output_int8: false, rows }
    }

    fn stack(&self) -> MatrixStack<'_> {
        MatrixStack { weights: &self.weights, is_hidden: self.is_hidden }
    }

    fn width(&self) -> usize {
        self.weights[0].cols()
    }

    fn reads_int8(&self) -> bool {
        self.weights.iter().all(|weight| weight.rows() == 0 || CpuKernels::reads_int8(weight))
    }

    fn matmul(&self) -> Matmul {
        let bytes = self.weights.iter().map(|weight| weight.bytes()).sum();
        let pieces = self.stack().pieces();
        let format = if self.reads_int8() { RowFormat::Quantized } else { RowFormat::F32 };
        let fits_a_call = self.rows * format.bytes(self.width()) <= CALL_BYTES_MAX;
        let given_max = if fits_a_call { pieces_per_reply(self.rows) } else { 0 };
        Matmul {
            kind: MatmulKind::Product { rows: self.rows, width: self.width(), bytes },
            weights: WeightSet::Trunk,
            pieces,
            kept: pieces.saturating_sub(given_max).max(1),
        }
    }

    /// `[rows, its width]` for each output.
    fn run(&self, team: &mut Team, cpu: &mut CpuKernels, x: &[f32]) -> Vec<Vec<f32>> {
        let stack = self.stack();
        let mut work = ProductPieces {
            cpu,
            stack,
            indices: self.matrices.iter().map(|matrix| matrix.index).collect(),
            x,
            rows: self.rows,
            format: if self.reads_int8() { RowFormat::for_sliced(x, self.width()) } else { RowFormat::F32 },
            is_output_int8: self.is_output_int8,
            outputs: stack.outputs().iter().map(|weight| vec![0.0; self.rows * weight.rows()]).collect(),
        };
        team.run(&self.matmul(), &mut work);
        work.outputs
    }
}

/// The team of `matrix`, if it has helpers that could take `x`.
fn team_for<'a>(matrix: &'a SharedMatrix, x: &DeviceRows) -> Option<MutexGuard<'a, Team>> {
    free_team(&matrix.team).filter(|team| team.has_helpers() && (1..=PART_ROWS_MAX).contains(&x.dims()[0]))
}

/// Multiplies `x` by each of `matrices`, with helpers. `None` if there are none that could gain, or if a matrix is in no
/// catalog.
pub(crate) fn shared_linears<'a>(
    kernels: &mut dyn DynKernels,
    x: &DeviceRows,
    matrices: impl Iterator<Item = Option<&'a SharedMatrix>> + Clone,
) -> Option<Vec<DeviceRows>> {
    let mut team = team_for(matrices.clone().next()??, x)?;
    let matrices = matrices.collect::<Option<Vec<_>>>()?;
    let product = Product::new(&matrices, x.dims()[0]);
    if !team.may_share(&product.matmul()) {
        return None;
    }
    let values = kernels.download(x.clone());
    let outputs = product.run(&mut team, kernels.cpu()?, &values);
    Some(
        outputs
            .into_iter()
            .zip(&product.weights)
            .map(|(values, weight)| kernels.upload(values, weight.rows()))
            .collect(),
    )
}

/// A dense block over every row of `x`, with helpers, as two products. `None` if there are none that could gain.
pub(crate) fn shared_block(
    kernels: &mut dyn DynKernels,
    x: &DeviceRows,
    block: &Gated<SharedMatrix>,
) -> Option<DeviceRows> {
    let mut team = team_for(&block.up, x)?;
    let [rows, width] = x.dims();
    let inputs = [&block.gate, &block.up];
    let is_output_int8 = CpuKernels::reads_int8(&block.down.weight);
    let hidden = Product { is_hidden: true, is_output_int8, ..Product::new(&inputs, rows) };
    if !team.may_share(&hidden.matmul()) {
        return None;
    }
    let values = kernels.download(x.clone());
    let cpu = kernels.cpu()?;
    let hidden_rows = hidden.run(&mut team, cpu, &values).pop()?;
    let output = Product::new(&[&block.down], rows).run(&mut team, cpu, &hidden_rows).pop()?;
    Some(kernels.upload(output, width))
}
