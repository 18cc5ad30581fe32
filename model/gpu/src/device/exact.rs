//! Matrices as in the checkpoint, times f32 rows: the arithmetic of `kernels::exact`.
//!
//! A cube computes one block of sixteen outputs over a tile of rows. Eight threads share an output; each has two of its sixteen
//! partial sums. A partial sum is a long chain, so weights come to shared memory first, many at once, and the chain never waits
//! for the device's memory. Rows of a matrix are padded to a multiple of sixteen columns; a padded column is multiplied by zero.

use cubecl::prelude::*;

use super::{
    numbers::{half_to_f32, tree},
    product::{AT, BLOCK, COLUMNS, OUTPUTS, Product, SKIPPED, bias, fetch, field, input, locate, store},
};

/// Partial sums of an output.
const LANES: usize = 16;
/// Distance of two outputs' partial sums in shared memory: not a multiple of the banks.
const STRIDE: usize = LANES + 1;
/// Threads of an output.
const SHARE: usize = LANES / 2;
/// Threads of a cube.
pub const THREADS: usize = BLOCK * SHARE;

/// What a word of weights holds: two of BF16, two of F16, one of F32.
pub const BF16: u32 = 0;
pub const F16: u32 = 1;
pub const F32: u32 = 2;

/// The weight of column `column + which` of a row that begins at word `from`; `column` is even.
#[cube]
fn weight(words: &SharedMemory<u32>, from: usize, column: usize, #[comptime] which: u32, #[comptime] kind: u32) -> f32 {
    if comptime!(kind == F32) {
        f32::reinterpret(words[from + column + comptime!(which as usize)])
    } else if comptime!(kind == F16) {
        half_to_f32((words[from + column / 2usize] >> comptime!(16 * which)) & 0xFFFFu32)
    } else if comptime!(which == 0) {
        f32::reinterpret(words[from + column / 2usize] << 16u32)
    } else {
        f32::reinterpret(words[from + column / 2usize] & 0xFFFF_0000u32)
    }
}

/// The products of a launch, in tiles of so many `rows`.
#[cube(launch_unchecked)]
pub fn exact(product: &Product, out: &mut Array<f32>, #[comptime] kind: u32, #[comptime] rows: usize) {
    let per_quad = comptime!(if kind == F32 { 4usize } else { 8usize });
    // Of one output at a time: quads, their columns, and their words in shared memory.
    let quads = comptime!(if rows == 1 { 64usize } else { 32usize });
    let round = comptime!(quads * per_quad);
    let held = comptime!(4 * quads + SHARE);
    let tile = locate(product, rows, BLOCK);
    if tile.rows > 0usize {
        let mut words = SharedMemory::<u32>::new_aligned(comptime!(BLOCK * held), 16usize);
        let mut x = SharedMemory::<f32>::new(comptime!(rows * round));
        let mut lanes = SharedMemory::<f32>::new(comptime!(rows * BLOCK * STRIDE));
        let columns = field(product, &tile, COLUMNS);
        let padded = (columns + (LANES - 1)) / LANES * LANES;
        let thread = UNIT_POS as usize;
        let (lane, share) = (thread / SHARE, thread % SHARE);
        let output = min(CUBE_POS_X as usize * BLOCK + lane, field(product, &tile, OUTPUTS) - 1usize);
        let from = field(product, &tile, AT) + (field(product, &tile, SKIPPED) + output) * (padded / per_quad);
        // For the rows, the threads are shared out anew.
        let copiers = comptime!(THREADS / rows);
        let copied = thread / copiers;
        let source = input(product, &tile, min(copied, tile.rows - 1usize));

        let mut sums = Array::<f32>::new(comptime!(2 * rows));
        #[unroll]
        for index in 0..comptime!(2 * rows) {
            sums[index] = 0.0f32;
        }
        let mut first = 0usize;
        while first < padded {
            let count = min(padded - first, round);
            fetch(product, &tile, from + first / per_quad, count / per_quad, &mut words, lane * held, SHARE);
            for step in 0..(count + copiers - 1usize) / copiers {
                let column = step * copiers + thread % copiers;
                let value = product.x[source + min(first + column, columns - 1usize)];
                x[copied * round + column] = f32::reinterpret(select(first + column < columns, value, 0u32));
            }
            sync_cube();
            for step in 0..count / LANES {
                let column = step * LANES + 2usize * share;
                let even = weight(&words, lane * held, column, 0u32, kind);
                let odd = weight(&words, lane * held, column, 1u32, kind);
                #[unroll]
                for row in 0..rows {
                    if row < tile.rows {
                        let at = row * round + column;
                        sums[2usize * row] = fma(x[at], even, sums[2usize * row]);
                        sums[2usize * row + 1usize] = fma(x[at + 1usize], odd, sums[2usize * row + 1usize]);
                    }
                }
            }
            sync_cube();
            first += round;
        }
        #[unroll]
        for row in 0..rows {
            let at = (row * BLOCK + lane) * STRIDE + 2usize * share;
            lanes[at] = sums[2usize * row];
            lanes[at + 1usize] = sums[2usize * row + 1usize];
        }
        sync_cube();
        if thread < tile.rows * BLOCK {
            let output = CUBE_POS_X as usize * BLOCK + thread % BLOCK;
            let sum = tree(&lanes, thread * STRIDE);
            store(product, &tile, thread / BLOCK, output, sum, bias(product, &tile, output), out);
        }
    }
}
