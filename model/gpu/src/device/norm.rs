//! RMS norm with the arithmetic of the CPU kernels. A cube handles one row, and also [quantizes](super::quantize) it.
//!
//! Thread `t` reads the values `t`, `t + CUBE_DIM`, and so on. A kernel that writes a row in the same pattern can
//! normalize it without a barrier.

use cubecl::prelude::*;

use super::{
    numbers::{silu, tree},
    quantize::{GROUP, put, spread},
};

/// Threads per cube.
pub const THREADS: usize = 256;
/// Values of a row in shared memory at a time.
const HELD: usize = 2048;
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

/// This thread's iteration count in a loop over `count` values with stride `CUBE_DIM`. A loop with a known trip count
/// keeps several loads in flight.
#[cube]
pub fn turns(count: usize) -> usize {
    (count + CUBE_DIM as usize - 1usize - UNIT_POS as usize) / CUBE_DIM as usize
}

/// `mean(x^2)` of `width` values. Every thread of the cube gets the result.
#[cube]
pub fn mean_square(x: &Array<f32>, from: usize, width: usize) -> f32 {
    let mut held = SharedMemory::<f32>::new(HELD);
    let mut lanes = SharedMemory::<f32>::new(LANES);
    let thread = UNIT_POS as usize;
    let mut sum = 0.0f32;
    let mut first = 0usize;
    while first < width {
        let count = min(HELD, width - first);
        for turn in 0..turns(count) {
            let index = turn * CUBE_DIM as usize + thread;
            held[index] = x[from + first + index];
        }
        sync_cube();
        if thread < LANES {
            for turn in 0..(count + (LANES - 1) - thread) / LANES {
                let value = held[turn * LANES + thread];
                sum = fma(value, value, sum);
            }
            lanes[thread] = sum;
        }
        sync_cube();
        first += HELD;
    }
    tree(&lanes, 0usize) / f32::cast_from(width as u32)
}

/// `1 / sqrt(mean(x^2) + eps)` of `width` values. Every thread of the cube gets the result.
#[cube]
pub fn inverse_rms(x: &Array<f32>, from: usize, width: usize, eps: f32) -> f32 {
    1.0f32 / f32::sqrt(mean_square(x, from, width) + eps)
}

/// Writes `weight * x / sqrt(mean(x^2) + eps)` of row `CUBE_POS_X` as f32 and int8.
#[cube]
pub fn norm_row(x: &Array<f32>, norm: &Norm, out: &mut Array<u32>) {
    let mut held = SharedMemory::<f32>::new(HELD + HELD / GROUP);
    let width = norm.width as usize;
    let from = CUBE_POS_X as usize * width;
    let weights = (CUBE_POS_X % norm.weight_rows) as usize * width;
    let scale = inverse_rms(x, from, width, norm.eps);
    let mut first = 0usize;
    while first < width {
        let count = min(HELD, width - first);
        for turn in 0..turns(count) {
            let index = turn * THREADS + UNIT_POS as usize;
            let value = norm.weight[weights + first + index] * (x[from + first + index] * scale);
            held[spread(index)] = value;
            out[from + first + index] = u32::reinterpret(value);
        }
        sync_cube();
        put(&held, from + first, count, out, norm.int8_at);
        sync_cube();
        first += HELD;
    }
}

/// The norm of each row of `x`.
#[cube(launch_unchecked)]
pub fn rms_norm(x: &Array<f32>, norm: &Norm, out: &mut Array<u32>) {
    norm_row(x, norm, out);
}

/// Writes `a + b` to `sum`, and its norm to `out`.
#[cube(launch_unchecked)]
pub fn add_norm(a: &Array<f32>, b: &Array<f32>, norm: &Norm, sum: &mut Array<f32>, out: &mut Array<u32>) {
    for turn in 0..turns(norm.width as usize) {
        let at = CUBE_POS_X as usize * norm.width as usize + turn * THREADS + UNIT_POS as usize;
        sum[at] = a[at] + b[at];
    }
    norm_row(sum, norm, out);
}

/// Multiplies `x` by `silu(z)` in place, and writes its norm to `out`.
#[cube(launch_unchecked)]
pub fn gate_then_norm(z: &Array<f32>, norm: &Norm, x: &mut Array<f32>, out: &mut Array<u32>) {
    for turn in 0..turns(norm.width as usize) {
        let at = CUBE_POS_X as usize * norm.width as usize + turn * THREADS + UNIT_POS as usize;
        let value = x[at];
        x[at] = value * silu(z[at]);
    }
    norm_row(x, norm, out);
}
