//! Tiled matmul of two f32 tensors over their last two dimensions, with any strides.
//!
//! A cube computes a square tile of the output from pieces of both operands in shared memory, and a thread keeps four
//! by four sums in registers. Where a tile is too small for all threads, they also divide the inner dimension.

use cubecl::prelude::*;

pub const THREADS: usize = 64;
/// Values of each operand in shared memory at a time.
const PIECE: usize = 1024;

/// The rows of the left operand that a tile needs, or the columns of the right one.
#[derive(CubeType)]
struct Lines {
    at: usize,
    count: usize,
    stride: usize,
    inner_stride: usize,
}

/// The offset in `tensor` of the matrix for `batch` of `out`. Dimensions of size one are broadcast.
#[cube]
fn matrix_at(tensor: &Tensor<f32>, out: &Tensor<f32>, batch: usize) -> usize {
    let mut rest = batch;
    let mut at = 0usize;
    for dim in 0..out.rank() - 2usize {
        at += rest % out.shape(dim) % tensor.shape(dim) * tensor.stride(dim);
        rest /= out.shape(dim);
    }
    at
}

/// Copies `count` values of each line, from value `first` on, to `piece [count, side + 1]`.
#[cube]
fn copy(
    tensor: &Tensor<f32>,
    lines: &Lines,
    first: usize,
    count: usize,
    piece: &mut SharedMemory<f32>,
    #[comptime] side: usize,
) {
    let depth = comptime!(PIECE / side);
    // Pick the traversal order in which adjacent threads read adjacent addresses.
    let along = lines.inner_stride <= lines.stride;
    let end = select(along, lines.count * depth, count * side);
    for step in 0..(end + (THREADS - 1)) / THREADS {
        let index = step * THREADS + UNIT_POS as usize;
        let line = min(select(along, index / depth, index % side), lines.count - 1usize);
        let inner = min(select(along, index % depth, index / side), count - 1usize);
        // Threads beyond an edge copy the last value again. A branch would keep the loads from overlapping.
        piece[inner * comptime!(side + 1) + line] =
            tensor[lines.at + line * lines.stride + (first + inner) * lines.inner_stride];
    }
}

/// `out = left * right`, in `tiles` square tiles whose `side` is 8 or 32.
#[cube(launch_unchecked)]
pub fn tiled(left: &Tensor<f32>, right: &Tensor<f32>, out: &mut Tensor<f32>, tiles: u32, #[comptime] side: usize) {
    // Threads per tile side, thread groups that split the inner dimension, and inner length of a piece.
    let across = comptime!(side / 4);
    let splits = comptime!(THREADS / (across * across));
    let depth = comptime!(PIECE / side);
    if CUBE_POS < tiles as usize {
        let mut lefts = SharedMemory::<f32>::new(comptime!(PIECE + depth));
        let mut rights = SharedMemory::<f32>::new(comptime!(PIECE + depth));
        let row_dim = out.rank() - 2usize;
        let column_dim = out.rank() - 1usize;
        let tiles_down = (out.shape(row_dim) + side - 1usize) / side;
        let tiles_across = (out.shape(column_dim) + side - 1usize) / side;
        let batch = CUBE_POS / tiles_across / tiles_down;
        let first_row = CUBE_POS / tiles_across % tiles_down * side;
        let first_column = CUBE_POS % tiles_across * side;
        let rows = Lines {
            at: matrix_at(left, out, batch) + first_row * left.stride(row_dim),
            count: min(out.shape(row_dim) - first_row, side),
            stride: left.stride(row_dim),
            inner_stride: left.stride(column_dim),
        };
        let columns = Lines {
            at: matrix_at(right, out, batch) + first_column * right.stride(column_dim),
            count: min(out.shape(column_dim) - first_column, side),
            stride: right.stride(column_dim),
            inner_stride: right.stride(row_dim),
        };
        let thread = UNIT_POS as usize;
        let split = thread / across / across;
        let row = thread / across % across;
        let column = thread % across;
        let mut sums = Array::<f32>::new(16usize);
        #[unroll]
        for index in 0..16usize {
            sums[index] = 0.0f32;
        }
        let mut first = 0usize;
        while first < left.shape(column_dim) {
            let count = min(left.shape(column_dim) - first, depth);
            copy(left, &rows, first, count, &mut lefts, side);
            copy(right, &columns, first, count, &mut rights, side);
            sync_cube();
            // Sums beyond the matrix's edge read stale values, but are never stored.
            for step in 0..(count + splits - 1usize - split) / splits {
                let at = (step * splits + split) * comptime!(side + 1);
                #[unroll]
                for index in 0..16usize {
                    let a = lefts[at + row + comptime!(index / 4 * across)];
                    sums[index] = fma(a, rights[at + column + comptime!(index % 4 * across)], sums[index]);
                }
            }
            sync_cube();
            first += depth;
        }
        // `lefts` is free now, and collects each split's partial tile.
        #[unroll]
        for index in 0..16usize {
            lefts[(split * side + row) * side + column + comptime!((index / 4 * side + index % 4) * across)] =
                sums[index];
        }
        sync_cube();
        let at = matrix_at(out, out, batch) + first_row * out.stride(row_dim) + first_column;
        for step in 0..comptime!(side * side / THREADS) {
            let index = step * THREADS + thread;
            if index / side < rows.count && index % side < columns.count {
                let mut sum = 0.0f32;
                for other in 0..splits {
                    sum += lefts[other * side * side + index];
                }
                let to = at + index / side * out.stride(row_dim) + index % side;
                out[to] = sum;
            }
        }
    }
}
