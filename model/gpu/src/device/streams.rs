//! Several residual streams: their gates, and how a block reads and writes them. `coel_kernels::streams::Streams` has
//! the formulas.

use cubecl::prelude::*;

use super::{
    norm::turns,
    numbers::{exp, sigmoid},
    quantize::{self, emit},
};

/// Threads of a cube of [`stream_gates`] and of [`ngram_gate`].
pub const THREADS: usize = 64;
const SCORE_MIN: f32 = coel_kernels::streams::NGRAM_SCORE_MIN;

/// Divides each row (if `rows`) or each column of a square `matrix` by its sum plus `eps`.
#[cube]
fn balance(matrix: &mut Array<f32>, eps: f32, #[comptime] rows: bool, #[comptime] side: usize) {
    let across = comptime!(if rows { side } else { 1usize });
    let along = comptime!(if rows { 1usize } else { side });
    #[unroll]
    for line in 0..side {
        let mut sum = 0.0f32;
        #[unroll]
        for index in 0..side {
            sum += matrix[line * across + index * along];
        }
        #[unroll]
        for index in 0..side {
            matrix[line * across + index * along] /= sum + eps;
        }
    }
}

/// Computes the gates of mixed streams, with one thread per row. If `width == streams`, a row has only the `pre` gates.
#[cube(launch_unchecked)]
pub fn stream_gates(
    logits: &Array<f32>,
    scale: &Array<f32>,
    bias: &Array<f32>,
    gates: &mut Array<f32>,
    rows: u32,
    width: u32,
    iterations: u32,
    eps: f32,
    #[comptime] streams: usize,
) {
    let row = CUBE_POS * THREADS + UNIT_POS as usize;
    let width = width as usize;
    // A row has the `pre` gates, the `post` gates, and then the mixing matrix.
    let matrix_at = comptime!(2 * streams);
    if row < rows as usize {
        for index in 0..min(width, matrix_at) {
            let gate = sigmoid(logits[row * width + index] * scale[index] + bias[index]);
            gates[row * width + index] = select(index < streams, gate + eps, 2.0f32 * gate);
        }
        if width > streams {
            // Unrolling the loops over the matrix keeps it in registers.
            let mut matrix = Array::<f32>::new(comptime!(streams * streams));
            #[unroll]
            for from in 0..streams {
                let mut max_logit = f32::new(-3.0e38f32);
                #[unroll]
                for to in 0..streams {
                    let index = from * streams + to + matrix_at;
                    let logit = logits[row * width + index] * scale[index] + bias[index];
                    matrix[from * streams + to] = logit;
                    max_logit = max(max_logit, logit);
                }
                #[unroll]
                for to in 0..streams {
                    matrix[from * streams + to] = exp(matrix[from * streams + to] - max_logit);
                }
            }
            // Finish the softmax of each row. Sinkhorn iterations then normalize columns and rows in turn.
            balance(&mut matrix, 0.0f32, true, streams);
            #[unroll]
            for index in 0..comptime!(streams * streams) {
                matrix[index] += eps;
            }
            balance(&mut matrix, eps, false, streams);
            for _iteration in 1..iterations {
                balance(&mut matrix, eps, true, streams);
                balance(&mut matrix, eps, false, streams);
            }
            #[unroll]
            for index in 0..comptime!(streams * streams) {
                gates[row * width + matrix_at + index] = matrix[index];
            }
        }
    }
}

/// Writes a block's input as f32 and int8, with one thread per value. A row has `row_gates` gates.
#[cube(launch_unchecked)]
pub fn read_streams(
    x: &Array<f32>,
    gates: &Array<f32>,
    out: &mut Array<u32>,
    int8_at: u32,
    values: u32,
    width: u32,
    row_gates: u32,
    #[comptime] streams: usize,
    #[comptime] mixed: bool,
) {
    let at = CUBE_POS * quantize::THREADS + UNIT_POS as usize;
    let end = values as usize;
    let width = width as usize;
    let row = min(at, end - 1usize) / width;
    let column = at % width;
    let mut sum = 0.0f32;
    for stream in 0..streams {
        let from = (row * streams + stream) * width + column;
        let gate = if comptime!(mixed) { gates[row * row_gates as usize + stream] } else { sigmoid(gates[from]) };
        sum = fma(gate, x[from], sum);
    }
    if comptime!(!mixed) {
        sum /= comptime!(streams as f32);
    }
    emit(sum, at, end, out, int8_at);
}

/// Writes a block's output `y` into the streams `x`, with one thread for each of the `values` results.
#[cube(launch_unchecked)]
pub fn write_streams(
    x: &Array<f32>,
    y: &Array<f32>,
    gates: &Array<f32>,
    out: &mut Array<f32>,
    values: u32,
    width: u32,
    #[comptime] streams: usize,
    #[comptime] mixed: bool,
) {
    let at = CUBE_POS * quantize::THREADS + UNIT_POS as usize;
    let width = width as usize;
    if at < values as usize {
        let row = at / width / streams;
        let column = at % width;
        let output = y[row * width + column];
        if comptime!(mixed) {
            // The index of this stream's `post` gate. Its column of the mixing matrix follows, `streams` gates apart.
            let post = row * comptime!(streams * (streams + 2)) + streams + at / width % streams;
            let mut sum = gates[post] * output;
            for from in 0..streams {
                sum = fma(gates[post + (from + 1usize) * streams], x[(row * streams + from) * width + column], sum);
            }
            out[at] = sum;
        } else {
            out[at] = fma(2.0f32 * sigmoid(gates[at / width] / comptime!(streams as f32)), output, x[at]);
        }
    }
}

/// For each stream (`CUBE_POS_X`) of each row (`CUBE_POS_Y`): the row's `value`, gated by the stream's key and query.
#[cube(launch_unchecked)]
pub fn ngram_gate(keys: &Array<f32>, queries: &Array<f32>, value: &Array<f32>, out: &mut Array<f32>, width: u32) {
    let mut sums = SharedMemory::<f32>::new(THREADS);
    let thread = UNIT_POS as usize;
    let first = CUBE_POS * width as usize;
    let mut sum = 0.0f32;
    for turn in 0..turns(width as usize) {
        let at = first + turn * THREADS + thread;
        sum = fma(keys[at], queries[at], sum);
    }
    sums[thread] = sum;
    sync_cube();
    let mut score = 0.0f32;
    for other in 0..THREADS {
        score += sums[other];
    }
    score /= f32::sqrt(f32::cast_from(width));
    let root = f32::sqrt(max(f32::abs(score), SCORE_MIN));
    // Zero and NaN stay as they are.
    let gate = sigmoid(select(score > 0.0f32, root, select(score < 0.0f32, -root, score)));
    for turn in 0..turns(width as usize) {
        let column = turn * THREADS + thread;
        out[first + column] = gate * value[(CUBE_POS_Y * width) as usize + column];
    }
}
