//! Kernels with one thread per output value. Given a nonzero `int8_at`, they write the [int8 form](super::quantize).

use cubecl::prelude::*;

use super::{
    numbers::{INFINITE, NAN, magnitude, sigmoid, silu, tanh},
    quantize::{GELU_TANH, THREADS, activated, emit},
};

/// `x * constant`
pub const SCALE: u32 = 0;
/// `tanh(x / constant) * constant`, or NaN if `x` is not finite.
pub const SOFTCAP: u32 = 1;
/// `x * sigmoid(gate)`
pub const GATE: u32 = 2;
/// `silu(x * constant)`
pub const SCALED_SILU: u32 = 3;
/// `x * gelu_tanh(gate)`
pub const GELU_GATE: u32 = 4;

/// Applies `function` to the first `values` elements of `x`.
#[cube(launch_unchecked)]
pub fn apply(
    x: &Array<f32>,
    gate: &Array<f32>,
    out: &mut Array<u32>,
    int8_at: u32,
    values: u32,
    function: u32,
    constant: f32,
) {
    let at = CUBE_POS * THREADS + UNIT_POS as usize;
    let end = values as usize;
    let from = min(at, end - 1usize);
    let mut value = x[from];
    if function == SCALE {
        value *= constant;
    } else if function == SOFTCAP {
        let capped = u32::reinterpret(tanh(value / constant) * constant);
        value = f32::reinterpret(select(magnitude(value) < INFINITE, capped, NAN));
    } else if function == SCALED_SILU {
        value = silu(value * constant);
    } else if function == GELU_GATE {
        value = activated(gate[from], value, constant, constant, GELU_TANH);
    } else {
        value *= sigmoid(gate[from]);
    }
    emit(value, at, end, out, int8_at);
}

/// Copies the values `first..first + count` of every `run` values of `x`. `values` is the output length.
#[cube(launch_unchecked)]
pub fn columns(x: &Array<f32>, out: &mut Array<u32>, int8_at: u32, values: u32, run: u32, first: u32, count: u32) {
    let at = CUBE_POS * THREADS + UNIT_POS as usize;
    let end = values as usize;
    let to = min(at, end - 1usize) as u32;
    emit(x[(to / count * run + first + to % count) as usize], at, end, out, int8_at);
}

/// Concatenates each row of `a`, `b` and `c`, whose columns start at 0, `b_at` and `c_at` in rows of `width` values.
#[cube(launch_unchecked)]
pub fn join_columns(
    a: &Array<f32>,
    b: &Array<f32>,
    c: &Array<f32>,
    out: &mut Array<f32>,
    b_at: u32,
    c_at: u32,
    width: u32,
) {
    let row = CUBE_POS_Y;
    let column = CUBE_POS_X * CUBE_DIM + UNIT_POS;
    let to = (row * width + column) as usize;
    if column < b_at {
        out[to] = a[(row * b_at + column) as usize];
    } else if column < c_at {
        out[to] = b[(row * (c_at - b_at) + column - b_at) as usize];
    } else if column < width {
        out[to] = c[(row * (width - c_at) + column - c_at) as usize];
    }
}
