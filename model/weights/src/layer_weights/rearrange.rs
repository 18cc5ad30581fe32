//! Lossless copies of a matrix with its values in another order.

use crate::{
    matrix::Matrix,
    slices::{BASE_CELL, BLOCK_ROWS, NIBBLES, REFINE_CELL, Sliced, Weight},
};

/// The rows `rows` of `weight`, in that order and in the same encoding.
///
/// # Panics
/// If `weight` has no such row.
pub(super) fn select_rows(weight: &Weight, rows: &[usize]) -> Weight {
    match weight {
        Weight::Exact(matrix) => matrix.select_rows(rows.iter().copied()).expect("the matrix has these rows").into(),
        Weight::Sliced(sliced) => {
            let select = |cells, size| select_lanes(cells, size, sliced.groups(), rows).into();
            let base = select(sliced.base(), BASE_CELL);
            let refine = sliced.refine();
            let sliced = Sliced::new(rows.len(), sliced.cols(), base, refine.map(|cells| select(cells, REFINE_CELL)));
            Weight::Sliced(sliced.expect("there is one cell for each block and group"))
        }
    }
}

/// Like [`select_rows`], for one slice whose cells have `size` bytes. In a cell, a row has 4 of every 64 bytes of
/// nibbles, and 2 bytes of the constants that may follow them.
fn select_lanes(cells: &[u8], size: usize, groups: usize, rows: &[usize]) -> Vec<u8> {
    let mut selected = vec![0; rows.len().div_ceil(BLOCK_ROWS) * groups * size];
    for (to, &from) in rows.iter().enumerate() {
        for group in 0..groups {
            let cell = |row: usize| (row / BLOCK_ROWS * groups + group) * size;
            let nibbles = (0..NIBBLES).step_by(4 * BLOCK_ROWS).map(|start| (start, 4));
            let constants = (size > NIBBLES).then_some((NIBBLES, 2));
            for (start, bytes) in nibbles.chain(constants) {
                let at = |row: usize| cell(row) + start + row % BLOCK_ROWS * bytes;
                selected[at(to)..][..bytes].copy_from_slice(&cells[at(from)..][..bytes]);
            }
        }
    }
    selected
}

/// Cuts `matrix` into runs of `run` rows, transposes each and stacks the results. Block FP8 stays packed if it can. Any
/// other packed matrix is widened to f32 first, because its blocks run along rows.
///
/// # Panics
/// If `run` does not divide the number of rows.
pub(super) fn transpose_runs(matrix: &Matrix, run: usize) -> Matrix {
    if let Some(transposed) = transpose_fp8_runs(matrix, run) {
        return transposed;
    }
    let plain = if matrix.encoding().is_some() { matrix.widened() } else { matrix.clone() };
    let cols = plain.cols();
    let dtype = plain.dtype();
    let mut bytes = vec![0; plain.bytes().len()];
    let run_bytes = run * cols * dtype.size();
    for (from, to) in plain.bytes().chunks(run_bytes).zip(bytes.chunks_mut(run_bytes)) {
        match dtype.size() {
            2 => transpose::<2>(from, to, run, cols),
            _ => transpose::<4>(from, to, run, cols),
        }
    }
    Matrix::new(bytes.into(), dtype, plain.rows() / run * cols, run).expect("the number of values is unchanged")
}

/// `None` unless `matrix` is FP8 and its runs consist of whole blocks of at least 32 rows.
fn transpose_fp8_runs(matrix: &Matrix, run: usize) -> Option<Matrix> {
    let scales = matrix.scales()?;
    let rows = matrix.rows();
    let cols = matrix.cols();
    let is_block = |height: &usize| {
        run.is_multiple_of(*height) && (0..rows).all(|row| scales.of_row(row) == scales.of_row(row - row % height))
    };
    let height = [128, 64, 32].into_iter().find(is_block)?;
    let [_, width] = scales.block();
    if !cols.is_multiple_of(width) {
        return None;
    }
    let mut bytes = vec![0; rows * cols];
    let mut values = Vec::new();
    for (first, to) in (0..rows).step_by(run).zip(bytes.chunks_mut(run * cols)) {
        transpose::<1>(matrix.rows_bytes(first..first + run), to, run, cols);
        for block in 0..cols / width {
            values.extend((first..first + run).step_by(height).map(|row| scales.of_row(row)[block]));
        }
    }
    Matrix::fp8(bytes.into(), rows / run * cols, run, values, [width, height])
}

/// Transposes `[rows, cols]` values of `SIZE` bytes, a band of rows at a time so that reads stay in the cache.
fn transpose<const SIZE: usize>(from: &[u8], to: &mut [u8], rows: usize, cols: usize) {
    const BAND: usize = 32;
    let (from, _) = from.as_chunks::<SIZE>();
    let (to, _) = to.as_chunks_mut::<SIZE>();
    for first in (0..rows).step_by(BAND) {
        for col in 0..cols {
            for row in first..rows.min(first + BAND) {
                to[col * rows + row] = from[row * cols + col];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        matrix::DType,
        packed::Encoding,
        slices::{Precision, encode::slice_matrix},
    };

    fn values(weight: &Weight) -> Vec<Vec<f32>> {
        let row = |row| {
            let mut values = vec![0.0; weight.cols()];
            weight.widen_row(row, &mut values);
            values
        };
        (0..weight.rows()).map(row).collect()
    }

    #[test]
    fn selected_rows_keep_their_values_and_precision() {
        let packed = Matrix::random(Encoding::Q5_0, 40, 64, 1).unwrap();
        let sliced = |precision| Weight::Sliced(slice_matrix(&packed.widened(), precision).unwrap().unwrap());
        let rows: Vec<usize> = (0..21).map(|row| (row * 7 + 39) % 40).collect();
        for weight in [packed.clone().into(), sliced(Precision::Q4), sliced(Precision::Q8)] {
            let (selected, all) = (select_rows(&weight, &rows), values(&weight));
            assert_eq!((selected.precision(), selected.encoding()), (weight.precision(), weight.encoding()));
            assert_eq!(values(&selected), rows.iter().map(|row| all[*row].clone()).collect::<Vec<_>>());
        }
    }

    #[test]
    fn fp8_runs_of_whole_blocks_stay_packed() {
        // Select every other block of rows, like the key half of each head in latent attention.
        let rows = (0..1024).filter(|row| row / 128 % 2 == 0);
        let matrix = Matrix::random(Encoding::FP8, 1024, 384, 3).unwrap().select_rows(rows).unwrap();
        let transposed = transpose_runs(&matrix, 256);
        assert_eq!(transposed.encoding(), Some(Encoding::FP8));
        assert_eq!(values(&transposed.into()), values(&transpose_runs(&matrix.widened(), 256).into()));
    }

    #[test]
    fn each_run_is_transposed() {
        let halves = (0..70 * 32).flat_map(|index: u16| (0x3000 + index).to_le_bytes());
        let plain = Matrix::new(halves.collect::<Vec<_>>().into(), DType::BF16, 70, 32).unwrap();
        for matrix in [plain, Matrix::random(Encoding::Q8_0, 70, 32, 2).unwrap()] {
            let (after, before) = (values(&transpose_runs(&matrix, 35).into()), values(&matrix.into()));
            assert_eq!((after.len(), after[0].len()), (64, 35));
            for (row, col) in (0..70).flat_map(|row| (0..32).map(move |col| (row, col))) {
                assert_eq!(after[row / 35 * 32 + col][row % 35], before[row][col]);
            }
        }
    }
}
