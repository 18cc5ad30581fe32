//! Decodes rows of a quantized matrix to f32, for the burn executor.
//!
//! Both kernels read one part of a matrix, which is the only entry of their table. They write `count` of its rows, from
//! row `first` on, to `out` from row `to` on.

use cubecl::prelude::*;

use super::{
    blocks::{OFFSET, SPAN, decode, fetch_groups, layout},
    numbers::{NAN, half_to_f32, signed},
    product::{
        AT, BLOCK, COLUMNS, FIRST, GLOBAL_SCALE, Product, SCALE_COLUMNS, SCALE_ROWS, SCALES_AT, field, locate,
        slab_word,
    },
    quantize::GROUP,
    specialized::Decoder,
};

pub const THREADS: usize = BLOCK * SPAN;
/// Words that hold the longest span, Q8_0's 272 bytes, at any byte offset within a 16-byte quad.
const HELD: usize = 272 / 4 + 5;

/// For ggml's block types. A cube decodes span `CUBE_POS_Y` of sixteen rows, with a thread for each group.
#[cube(launch_unchecked)]
pub fn widen_blocks(product: &Product, codebooks: &Array<u32>, out: &mut Array<f32>, first: u32, count: u32, to: u32) {
    let tile = locate(product, 1usize, BLOCK);
    let mut words = SharedMemory::<u32>::new(BLOCK * HELD);
    let row = CUBE_POS_X as usize * BLOCK + UNIT_POS as usize / SPAN;
    let decoder = comptime!(Decoder::Portable);
    let layout = layout(product, &tile, first as usize + row, UNIT_POS as usize % SPAN, decoder);
    let groups = field(product, &tile, COLUMNS) / GROUP;
    let first_group = CUBE_POS_Y as usize * SPAN;
    let start =
        fetch_groups(product, &tile, &layout, first_group, min(groups - first_group, SPAN), &mut words, HELD, decoder);
    sync_cube();
    let group = first_group + UNIT_POS as usize % SPAN;
    if row < count as usize && group < groups {
        let (levels, constants) = decode(&words, codebooks, &layout, start, decoder);
        let global_scale = f32::reinterpret(field(product, &tile, GLOBAL_SCALE) as u32);
        let at = ((to as usize + row) * groups + group) * GROUP;
        #[unroll]
        for word in 0..8usize {
            // The constants are those of the group's second half, and the first half's differences from them.
            let is_first_half = comptime!(word < 4);
            let scale = constants[0usize] + select(is_first_half, constants[1usize], 0.0f32);
            let offset = constants[OFFSET] + select(is_first_half, constants[2usize], 0.0f32);
            #[unroll]
            for byte in 0..4usize {
                let level = signed(levels[word] >> comptime!(8 * byte as u32));
                out[at + comptime!(4 * word + byte)] = (scale * level + offset) * global_scale;
            }
        }
    }
}

/// For FP8, with a thread for each weight. An FP8 matrix whose scales do not cover whole groups is stored as F32, in
/// rows that are padded to a multiple of [`BLOCK`].
#[cube(launch_unchecked)]
pub fn widen_floats(
    product: &Product,
    out: &mut Array<f32>,
    first: u32,
    count: u32,
    to: u32,
    #[comptime] is_fp8: bool,
) {
    let tile = locate(product, 1usize, BLOCK);
    let columns = field(product, &tile, COLUMNS);
    if ABSOLUTE_POS < count as usize * columns {
        let row = first as usize + ABSOLUTE_POS / columns;
        let column = ABSOLUTE_POS % columns;
        let start = 4usize * field(product, &tile, AT);
        let at = to as usize * columns + ABSOLUTE_POS;
        if comptime!(is_fp8) {
            let index = row * columns + column;
            let code = slab_word(product, &tile, start + index / 4usize) >> (8usize * (index % 4usize)) as u32;
            // E4M3 has the fields of an f16, with an exponent bias that is smaller by 8.
            let value = half_to_f32(((code & 0x7Fu32) << 7u32) | ((code & 0x80u32) << 8u32)) * 256.0f32;
            let width = field(product, &tile, SCALE_COLUMNS);
            let down = (field(product, &tile, FIRST) + row) / field(product, &tile, SCALE_ROWS);
            let scale_at =
                field(product, &tile, SCALES_AT) + down * ((columns + width - 1usize) / width) + column / width;
            let weight = u32::reinterpret(value * f32::reinterpret(slab_word(product, &tile, scale_at)));
            out[at] = f32::reinterpret(select(code & 0x7Fu32 == 0x7Fu32, NAN, weight));
        } else {
            let padded = (columns + (BLOCK - 1)) / BLOCK * BLOCK;
            out[at] = f32::reinterpret(slab_word(product, &tile, start + row * padded + column));
        }
    }
}
