//! RMS norm with the arithmetic of the CPU kernels. A cube handles one row, and also [quantizes](super::quantize) it.
//!
//! Thread `t` has the values `t`, `t + CUBE_DIM`, and so on. The kernels keep them in registers, so that all loads of a
//! row are in flight at once.

use cubecl::prelude::*;

use super::{
    hints::{await_inputs, unroll_next},
    numbers::{silu, tree},
    product::bounded_shared,
    quantize::{GROUP, PUT_MAX, put, spread},
};

/// Threads per cube.
pub const THREADS: usize = 256;
/// Values of a row in shared memory at a time, and a thread's share of them.
pub const HELD: usize = PUT_MAX;
const HELD_TURNS: usize = HELD / THREADS;
const LANES: usize = 16;

/// A norm over rows of `width` values, and the offset of its output's int8 form.
#[derive(CubeLaunch, CubeType)]
pub struct Norm {
    /// The weights of `weight_rows` consecutive rows, which then repeat.
    pub weight: Array<f32>,
    pub weight_rows: u32,
    pub width: u32,
    pub eps: f32,
    pub int8_at: u32,
}

/// The values of a thread in rows of `width`. The number is rounded up, since each compiles a kernel.
pub fn thread_values(width: usize) -> usize {
    if width <= THREADS { 1 } else { width.div_ceil(THREADS).next_multiple_of(4) }
}

/// This thread's iteration count in a loop over `count` values with stride `CUBE_DIM`. A loop with a known trip count
/// keeps several loads in flight.
#[cube]
pub fn turns(count: usize) -> usize {
    (count + CUBE_DIM as usize - 1usize - UNIT_POS as usize) / CUBE_DIM as usize
}

/// The column of this thread's value `turn`, or the row's last column if that is beyond it.
#[cube]
pub fn column(norm: &Norm, #[comptime] turn: usize) -> usize {
    min(UNIT_POS as usize + comptime!(turn * THREADS), norm.width as usize - 1usize)
}

/// This thread's `count` values of the row at `from`.
#[cube]
pub fn load_row(x: &Array<f32>, from: usize, norm: &Norm, #[comptime] count: usize) -> Array<f32> {
    let mut values = Array::<f32>::new(count);
    #[unroll]
    for turn in 0..count {
        values[turn] = x[from + column(norm, turn)];
    }
    values
}

/// Writes this thread's `count` values to the row at `from`.
#[cube]
pub fn store_row(values: &Array<f32>, from: usize, norm: &Norm, x: &mut Array<f32>, #[comptime] count: usize) {
    #[unroll]
    for turn in 0..count {
        let column = UNIT_POS as usize + comptime!(turn * THREADS);
        if column < norm.width as usize {
            x[from + column] = values[turn];
        }
    }
}

/// This thread's `count` weights for row `CUBE_POS_X`.
#[cube]
pub fn load_weights(norm: &Norm, #[comptime] count: usize) -> Array<f32> {
    load_row(&norm.weight, (CUBE_POS_X % norm.weight_rows * norm.width) as usize, norm, count)
}

/// Adds the squares of `count` values to the partial sums in `lanes`, which start at zero if `is_first`. It has a barrier
/// before and after.
#[cube]
fn add_squares(held: &SharedMemory<f32>, count: usize, is_first: bool, lanes: &mut SharedMemory<f32>) {
    let lane = UNIT_POS as usize;
    sync_cube();
    if lane < LANES {
        let mut sum = 0.0f32;
        if !is_first {
            sum = lanes[lane];
        }
        let turns = bounded_shared((count + (LANES - 1) - lane) / LANES);
        unroll_next();
        for turn in 0..turns {
            let value = held[turn * LANES + lane];
            sum = fma(value, value, sum);
        }
        lanes[lane] = sum;
    }
    sync_cube();
}

/// `mean(x^2)` of `width` values, in a cube of any size. Every thread gets the result.
#[cube]
pub fn mean_square(x: &Array<f32>, from: usize, width: usize) -> f32 {
    let mut held = SharedMemory::<f32>::new(HELD);
    let mut lanes = SharedMemory::<f32>::new(LANES);
    let mut first = 0usize;
    while first < width {
        let count = min(HELD, width - first);
        for turn in 0..turns(count) {
            let index = turn * CUBE_DIM as usize + UNIT_POS as usize;
            held[index] = x[from + first + index];
        }
        add_squares(&held, count, first == 0usize, &mut lanes);
        first += HELD;
    }
    tree(&lanes, 0usize) / f32::cast_from(width as u32)
}

/// `1 / sqrt(mean(x^2) + eps)` of `width` values. Every thread of the cube gets the result.
#[cube]
pub fn inverse_rms(x: &Array<f32>, from: usize, width: usize, eps: f32) -> f32 {
    1.0f32 / f32::sqrt(mean_square(x, from, width) + eps)
}

/// Shared memory for a *piece* of a row, which is [`HELD`] values, with room to [`spread`] them.
#[cube]
pub fn piece_memory() -> SharedMemory<f32> {
    SharedMemory::<f32>::new(HELD + HELD / GROUP)
}

/// Copies those of this thread's `count` values that are in `piece` to `held`.
#[cube]
pub fn hold_piece(
    values: &Array<f32>,
    held: &mut SharedMemory<f32>,
    #[comptime] piece: usize,
    #[comptime] count: usize,
) {
    #[unroll]
    for turn in 0..comptime!(HELD_TURNS.min(count - piece * HELD_TURNS)) {
        held[UNIT_POS as usize + comptime!(turn * THREADS)] = values[comptime!(piece * HELD_TURNS + turn)];
    }
}

/// The pieces of a row of which a thread has `count` values.
pub fn piece_count(count: usize) -> usize {
    count.div_ceil(HELD_TURNS)
}

/// `weights * values / sqrt(mean(values^2) + eps)`. A thread has `count` of each. It overwrites `held`, and has a barrier
/// after its last read of it.
#[cube]
pub fn normed_values(
    values: &Array<f32>,
    weights: &Array<f32>,
    norm: &Norm,
    held: &mut SharedMemory<f32>,
    #[comptime] count: usize,
) -> Array<f32> {
    let mut lanes = SharedMemory::<f32>::new(LANES);
    let width = norm.width as usize;
    let pieces = comptime!(piece_count(count));
    #[unroll]
    for piece in 0..pieces {
        hold_piece(values, held, piece, count);
        add_squares(held, min(width - comptime!(piece * HELD), HELD), comptime!(piece == 0).runtime(), &mut lanes);
    }
    let scale = 1.0f32 / f32::sqrt(tree(&lanes, 0usize) / f32::cast_from(norm.width) + norm.eps);
    let mut normed = Array::<f32>::new(count);
    #[unroll]
    for turn in 0..count {
        normed[turn] = weights[turn] * (values[turn] * scale);
    }
    normed
}

/// Writes this thread's `count` values to the row at `from`, as f32 and int8. It overwrites `held`.
#[cube]
pub fn emit_row(
    values: &Array<f32>,
    from: usize,
    norm: &Norm,
    held: &mut SharedMemory<f32>,
    out: &mut Array<u32>,
    #[comptime] count: usize,
) {
    let thread = UNIT_POS as usize;
    let width = norm.width as usize;
    let pieces = comptime!(piece_count(count));
    #[unroll]
    for piece in 0..pieces {
        let first = comptime!(piece * HELD);
        #[unroll]
        for turn in 0..comptime!(HELD_TURNS.min(count - piece * HELD_TURNS)) {
            let index = thread + comptime!(turn * THREADS);
            let value = values[comptime!(piece * HELD_TURNS + turn)];
            held[spread(index)] = value;
            if first + index < width {
                out[from + first + index] = u32::reinterpret(value);
            }
        }
        put(held, from + first, min(width - first, HELD), out, norm.int8_at);
    }
}

/// Writes the [norm](normed_values) of `values` to row `CUBE_POS_X`, as f32 and int8.
#[cube]
pub fn norm_row(
    values: &Array<f32>,
    weights: &Array<f32>,
    norm: &Norm,
    out: &mut Array<u32>,
    #[comptime] count: usize,
) {
    let mut held = piece_memory();
    let normed = normed_values(values, weights, norm, &mut held, count);
    emit_row(&normed, CUBE_POS_X as usize * norm.width as usize, norm, &mut held, out, count);
}

/// The norm of each row of `x`. `count` is its [`thread_values`], as in the kernels below.
#[cube(launch_unchecked)]
pub fn rms_norm(x: &Array<f32>, norm: &Norm, out: &mut Array<u32>, #[comptime] count: usize) {
    let weights = load_weights(norm, count);
    await_inputs();
    let values = load_row(x, (CUBE_POS_X * norm.width) as usize, norm, count);
    norm_row(&values, &weights, norm, out, count);
}

/// Writes `a + b` to `sum`, and its norm to `out`.
#[cube(launch_unchecked)]
pub fn add_norm(
    a: &Array<f32>,
    b: &Array<f32>,
    norm: &Norm,
    sum: &mut Array<f32>,
    out: &mut Array<u32>,
    #[comptime] count: usize,
) {
    let weights = load_weights(norm, count);
    await_inputs();
    let from = (CUBE_POS_X * norm.width) as usize;
    let mut values = load_row(a, from, norm, count);
    #[unroll]
    for turn in 0..count {
        values[turn] += b[from + column(norm, turn)];
    }
    store_row(&values, from, norm, sum, count);
    norm_row(&values, &weights, norm, out, count);
}

/// Writes the norm of `x * silu(z)` to `out`.
#[cube(launch_unchecked)]
pub fn gate_then_norm(z: &Array<f32>, norm: &Norm, x: &Array<f32>, out: &mut Array<u32>, #[comptime] count: usize) {
    let weights = load_weights(norm, count);
    await_inputs();
    let from = (CUBE_POS_X * norm.width) as usize;
    let mut values = load_row(x, from, norm, count);
    #[unroll]
    for turn in 0..count {
        values[turn] *= silu(z[from + column(norm, turn)]);
    }
    norm_row(&values, &weights, norm, out, count);
}
