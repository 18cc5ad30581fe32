//! Copy kernels: upload into a slab, row gather, and buffer concatenation.

use cubecl::prelude::*;

/// Threads per cube.
pub const THREADS: usize = 256;

/// Writes the words of `from` to `to`, from word `at` on.
#[cube(launch_unchecked)]
pub fn copy(from: &Array<u32>, to: &mut Array<u32>, at: u32, words: u32) {
    let index = ABSOLUTE_POS;
    if index < words as usize {
        to[at as usize + index] = from[index];
    }
}

/// Buffers that one launch of [`join`] reads.
pub const PARTS: usize = 8;

/// [`PARTS`] buffers, and how many words of each to take.
#[derive(CubeLaunch, CubeType)]
pub struct Parts {
    pub words: Sequence<Array<u32>>,
    pub counts: Sequence<u32>,
}

/// Concatenates `parts` into `out`, starting at word `at`. It needs one thread per word of the longest part.
#[cube(launch_unchecked)]
pub fn join(parts: &Parts, out: &mut Array<u32>, at: u32) {
    let index = ABSOLUTE_POS;
    let mut to = at as usize + index;
    #[unroll]
    for part in 0..parts.words.len() {
        let words = parts.words.index(part);
        let count = *parts.counts.index(part) as usize;
        if index < count {
            out[to] = words[index];
        }
        to += count;
    }
}

/// Gathers the rows of `x [n, width]` listed in `selected`.
#[cube(launch_unchecked)]
pub fn select(x: &Array<f32>, selected: &Array<u32>, out: &mut Array<f32>, values: u32, width: u32) {
    let index = ABSOLUTE_POS;
    if index < values as usize {
        let width = width as usize;
        out[index] = x[selected[index / width] as usize * width + index % width];
    }
}
