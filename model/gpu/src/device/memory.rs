//! Copies: words on their way into a slab, and rows picked from others.

use cubecl::prelude::*;

/// Threads of a cube.
pub const THREADS: usize = 256;

/// Writes the words of `from` to `to`, from word `at` on.
#[cube(launch_unchecked)]
pub fn copy(from: &Array<u32>, to: &mut Array<u32>, at: u32, words: u32) {
    let index = ABSOLUTE_POS;
    if index < words as usize {
        to[at as usize + index] = from[index];
    }
}

/// The rows of `x [n, width]` that `selected` names, in its order.
#[cube(launch_unchecked)]
pub fn select(x: &Array<f32>, selected: &Array<u32>, out: &mut Array<f32>, values: u32, width: u32) {
    let index = ABSOLUTE_POS;
    if index < values as usize {
        let width = width as usize;
        out[index] = x[selected[index / width] as usize * width + index % width];
    }
}
