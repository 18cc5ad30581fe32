//! The residual addition, the norm and the router's matmul of a single row, in one launch.
//!
//! Each cube repeats the [`norm`](super::norm), and then computes [`NARROW`] outputs as [`exact`](super::exact) does. The
//! cubes run side by side, so that takes about as long as one norm. A further cube writes the sum and the normed row.

use cubecl::prelude::*;

use super::{
    exact::{F32, LANES, NARROW, SHARE, STRIDE, add_products},
    hints::await_inputs,
    norm::{
        HELD, Norm, THREADS, column, emit_row, hold_piece, load_row, load_weights, normed_values, piece_count,
        piece_memory, store_row,
    },
    numbers::tree,
    product::{
        AT, OUTPUTS, Product, Quad, SKIPPED, bias, bounded_shared, field, load_quads, locate_early, put_quads, store,
    },
};

/// The threads that load an output's weights.
const LOADERS: usize = THREADS / NARROW;

/// Writes `product.x + b` to `sum`, its norm to `out`, and the product of that to `logits`. The last cube of the first part
/// must be beyond all matrices. Their `kind` is not FP8, and their width is a multiple of [`LANES`]. A thread has `count`
/// [values](super::norm::thread_values).
#[cube(launch_unchecked)]
pub fn norm_and_score(
    product: &Product,
    b: &Array<f32>,
    norm: &Norm,
    logits: &mut Array<f32>,
    sum: &mut Array<f32>,
    out: &mut Array<u32>,
    #[comptime] kind: u32,
    #[comptime] count: usize,
) {
    let per_quad = comptime!(if kind == F32 { 4usize } else { 8usize });
    let piece_quads = comptime!(HELD / per_quad);
    let output_words = comptime!(4 * piece_quads + LANES);
    let pieces = comptime!(piece_count(count));
    let tile = locate_early(product, 1usize, NARROW);
    let is_writing = CUBE_POS_X + 1u32 == CUBE_COUNT_X && CUBE_POS_Z == 0u32;
    if tile.rows > 0usize || is_writing {
        let mut held = piece_memory();
        let mut words = SharedMemory::<u32>::new_aligned(comptime!(NARROW * output_words), 16usize);
        let mut lanes = SharedMemory::<f32>::new(NARROW * STRIDE);
        let thread = UNIT_POS as usize;
        let width = norm.width as usize;
        let first_output = CUBE_POS_X as usize * NARROW;
        let loaded_output = min(first_output + thread / LOADERS, field(product, &tile, OUTPUTS) - 1usize);
        let from = field(product, &tile, AT) + (field(product, &tile, SKIPPED) + loaded_output) * (width / per_quad);
        let mut quads = Array::<Quad>::new(comptime!(piece_quads / LOADERS));
        load_quads(product, &tile, from, min(width, HELD) / per_quad, &mut quads, LOADERS, piece_quads);
        let own_output = first_output + thread % NARROW;
        let own_bias = bias(product, &tile, own_output);
        let weights = load_weights(norm, count);
        await_inputs();
        let mut values = load_row(b, 0usize, norm, count);
        #[unroll]
        for turn in 0..count {
            values[turn] += f32::reinterpret(product.x[column(norm, turn)]);
        }
        let normed = normed_values(&values, &weights, norm, &mut held, count);
        if is_writing {
            store_row(&values, 0usize, norm, sum, count);
            emit_row(&normed, 0usize, norm, &mut held, out, count);
        } else {
            let is_multiplying = thread < comptime!(NARROW * SHARE);
            let weights_at = bounded_shared(thread / SHARE * output_words);
            let mut sums = Array::<f32>::new(2usize);
            sums[0usize] = 0.0f32;
            sums[1usize] = 0.0f32;
            #[unroll]
            for piece in 0..pieces {
                put_quads(&quads, &mut words, thread / LOADERS * output_words, LOADERS, piece_quads);
                hold_piece(&normed, &mut held, piece, count);
                sync_cube();
                if comptime!(piece + 1 < pieces) {
                    let next = from + comptime!((piece + 1) * piece_quads);
                    let next_columns = min(width - comptime!((piece + 1) * HELD), HELD);
                    load_quads(product, &tile, next, next_columns / per_quad, &mut quads, LOADERS, piece_quads);
                }
                let columns = min(width - comptime!(piece * HELD), HELD);
                let steps = bounded_shared(select(is_multiplying, columns / LANES, 0usize));
                add_products(&words, weights_at, &held, steps, &mut sums, kind, 1usize, HELD);
                sync_cube();
            }
            if is_multiplying {
                let at = thread / SHARE * STRIDE + 2usize * (thread % SHARE);
                lanes[at] = sums[0usize];
                lanes[at + 1usize] = sums[1usize];
            }
            sync_cube();
            if thread < NARROW {
                store(product, &tile, 0usize, own_output, tree(&lanes, thread * STRIDE), own_bias, logits);
            }
        }
    }
}
