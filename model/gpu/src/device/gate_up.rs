//! The gate and up matmuls of block types for single rows, with their activation.
//!
//! A cube computes one group of hidden values, so it can quantize them. It has the arithmetic of
//! [`packed`](super::packed), and takes rounds of its two matrices in turn, so that one loads while the other multiplies.

use cubecl::prelude::*;

use super::{
    blocks::{Layout, SPAN, layout, quad_offset},
    copies,
    dot::Language,
    packed::{Round, Shape, add_terms, compute_terms, load_blocks, load_inputs, new_round, round_groups},
    product::{COLUMNS, Product, Tile, bias, destination, field, locate_part, scaled},
    quantize::{self, GROUP, GROUP_WORDS, activated, put},
    sliced::int8_input,
    specialized::Decoder,
};

pub const THREADS: usize = GROUP * SPAN;
const _: () = assert!(THREADS == quantize::THREADS);
/// The most spans of a round.
const SPANS_MAX: usize = 4;

/// The shape with the longest rounds that fit the shared memory of every device that runs `decoder`.
pub fn shape_for(decoder: Decoder) -> Shape {
    let bytes_max: usize = if decoder.is_specialized() { 48 << 10 } else { 32 << 10 };
    let fits = |shape: &Shape| {
        let round_words = GROUP * shape.block_words(decoder) + shape.groups() * GROUP_WORDS;
        // The last two hold the hidden values, and their totals while they are quantized.
        4 * (2 * round_words + GROUP * shape.term_words() + GROUP + THREADS) <= bytes_max
    };
    (1..=SPANS_MAX).map(Shape::of_group).rfind(fits).expect("a round of one span fits")
}

/// Starts to load the round of up to `step` groups from group `first` on, if the matrix has such a round.
#[cube]
fn start_round(
    product: &Product,
    tile: &Tile,
    layout: &Layout,
    first: usize,
    step: usize,
    round: &mut Round,
    #[comptime] shape: Shape,
    #[comptime] decoder: Decoder,
) {
    let groups = field(product, tile, COLUMNS) / GROUP;
    if first < groups {
        let count = min(groups - first, step);
        load_blocks(product, tile, layout, first, count, round, shape, decoder);
        load_inputs(product, int8_input(product, tile, 0usize) + first * GROUP_WORDS, count, round, shape, decoder);
    }
    // An empty batch counts too, so exactly one batch follows the one that is awaited.
    if comptime!(decoder.is_specialized()) {
        copies::commit();
    }
}

/// `sum` plus the round of `count` groups from group `first` on, in the threads that add. It has a barrier before and
/// after.
#[cube]
fn add_round(
    sum: f32,
    tile: &Tile,
    layout: &Layout,
    codebooks: &Array<u32>,
    first: usize,
    count: usize,
    round: &Round,
    terms: &mut SharedMemory<f32>,
    #[comptime] shape: Shape,
    #[comptime] language: Language,
    #[comptime] decoder: Decoder,
) -> f32 {
    if comptime!(decoder.is_specialized()) {
        copies::finish(1usize);
    }
    sync_cube();
    let start = quad_offset(layout, first, decoder);
    compute_terms(tile, layout, codebooks, start, count, round, terms, shape, language, decoder);
    sync_cube();
    let mut total = 0.0f32;
    if (UNIT_POS as usize) < GROUP {
        total = add_terms(sum, round, terms, count, shape);
    }
    sync_cube();
    total
}

/// Writes group `CUBE_POS_X` of the hidden values of pair `CUBE_POS_Y`, as f32 and int8. An expert has two entries, its
/// whole gate matrix and its whole up matrix. `kind`, `alpha` and `limit` are those of [`activated`].
#[cube(launch_unchecked)]
pub fn gate_up(
    product: &Product,
    codebooks: &Array<u32>,
    out: &mut Array<u32>,
    alpha: f32,
    limit: f32,
    #[comptime] kind: u32,
    #[comptime] shape: Shape,
    #[comptime] language: Language,
    #[comptime] decoder: Decoder,
) {
    // For experts, this also awaits the inputs.
    let gate = locate_part(product, 0usize, 2usize, false, 1usize, GROUP);
    let up = locate_part(product, 1usize, 2usize, false, 1usize, GROUP);
    if gate.rows > 0usize {
        let mut gate_round = new_round(shape, decoder);
        let mut up_round = new_round(shape, decoder);
        let mut terms = SharedMemory::<f32>::new_aligned(comptime!(GROUP * shape.term_words()), 16usize);
        let mut held = SharedMemory::<f32>::new(GROUP);
        let thread = UNIT_POS as usize;
        let first_output = CUBE_POS_X as usize * GROUP;
        let gate_layout = layout(product, &gate, first_output + thread / SPAN, thread % SPAN, decoder);
        let up_layout = layout(product, &up, first_output + thread / SPAN, thread % SPAN, decoder);
        let groups = field(product, &gate, COLUMNS) / GROUP;
        let step = min(round_groups(&gate_layout, shape, decoder), round_groups(&up_layout, shape, decoder));
        start_round(product, &gate, &gate_layout, 0usize, step, &mut gate_round, shape, decoder);
        start_round(product, &up, &up_layout, 0usize, step, &mut up_round, shape, decoder);
        // The first threads each add up one output of both matrices.
        let gate_bias = bias(product, &gate, first_output + thread % GROUP);
        let up_bias = bias(product, &up, first_output + thread % GROUP);
        let place = destination(product, &gate, 0usize) + first_output;

        let mut gate_sum = 0.0f32;
        let mut up_sum = 0.0f32;
        let mut first = 0usize;
        while first < groups {
            let count = min(groups - first, step);
            gate_sum = add_round(
                gate_sum,
                &gate,
                &gate_layout,
                codebooks,
                first,
                count,
                &gate_round,
                &mut terms,
                shape,
                language,
                decoder,
            );
            start_round(product, &gate, &gate_layout, first + step, step, &mut gate_round, shape, decoder);
            up_sum = add_round(
                up_sum, &up, &up_layout, codebooks, first, count, &up_round, &mut terms, shape, language, decoder,
            );
            start_round(product, &up, &up_layout, first + step, step, &mut up_round, shape, decoder);
            first += step;
        }
        // A pair's hidden values are padded to whole groups, so outputs beyond the matrix have a place too.
        if thread < GROUP {
            let gate_output = scaled(product, &gate, gate_sum, gate_bias);
            let up_output = scaled(product, &up, up_sum, up_bias);
            let hidden = activated(gate_output, up_output, alpha, limit, kind);
            held[thread] = hidden;
            out[place + thread] = u32::reinterpret(hidden);
        }
        put(&held, place, GROUP, out, product.stride);
    }
}

#[cfg(test)]
mod tests {
    use coel_weights::packed::Encoding;

    use super::*;
    use crate::device::specialized::Common;

    #[test]
    fn a_round_holds_a_span_of_every_type() {
        for common in (0..32).filter_map(Common::of) {
            assert!(shape_for(Decoder::Specialized(common)).groups() >= SPAN, "{common:?}");
        }
        let portable_bytes = 4 * (shape_for(Decoder::Portable).block_words(Decoder::Portable) - 5);
        for encoding in Encoding::ALL {
            assert!(SPAN * GROUP * encoding.block_bytes() / encoding.block_cols() <= portable_bytes, "{encoding}");
        }
    }
}
