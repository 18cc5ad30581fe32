//! Matmul of float and FP8 matrices with f32 rows, with the arithmetic of `coel_kernels::cpu::exact`.
//!
//! A cube computes a block of sixteen outputs for a tile of rows. A small matrix such as a router would have few such
//! cubes, so there a cube takes [`NARROW`] outputs of one row. Eight threads share an output, each with two of its
//! sixteen partial sums. A partial sum is a long dependency chain, so weights are first staged in shared memory in
//! bulk, and the chain never waits for device memory. Matrix rows are padded to a multiple of sixteen columns, and
//! padding is multiplied by zero.

use cubecl::prelude::*;

use super::{
    hints::{await_inputs, unroll_next},
    numbers::{NAN, byte, half_to_f32, tree},
    product::{
        AT, BLOCK, COLUMNS, FIRST, OUTPUTS, Product, Quad, SCALE_COLUMNS, SCALE_ROWS, SCALES_AT, SKIPPED, Tile, bias,
        bounded_shared, field, input, load_quads, locate_early, put_quads, slab_word, store,
    },
    quantize::GROUP,
};

/// Partial sums of an output.
pub const LANES: usize = 16;
/// Stride of the outputs' partial sums in shared memory, padded to avoid bank conflicts.
pub const STRIDE: usize = LANES + 1;
/// Threads per output.
pub const SHARE: usize = LANES / 2;
/// Threads per cube.
pub const THREADS: usize = BLOCK * SHARE;

/// The outputs of a narrow cube, and the columns that it loads at once. FP8 has no such cubes.
pub const NARROW: usize = 2;
const NARROW_COLUMNS: usize = 2048;

/// Element types. A word holds two BF16, two F16, one F32 or four FP8 weights.
pub const BF16: u32 = 0;
pub const F16: u32 = 1;
pub const F32: u32 = 2;
pub const FP8: u32 = 3;

/// The value of an E4M3 `code`.
#[cube]
fn fp8_value(code: u32) -> f32 {
    let unsigned = code & 0x7Fu32;
    let subnormal = u32::reinterpret(f32::cast_from(unsigned) * 0.001_953_125f32);
    // Adding 960, which is 120 << 3, changes the exponent's bias from 7 to 127.
    let finite = select(unsigned < 8u32, subnormal, (unsigned + 960u32) << 20u32);
    f32::reinterpret(select(unsigned == 0x7Fu32, NAN, finite) | ((code & 0x80u32) << 24u32))
}

/// The scale of a column of one of the tile's outputs, in an FP8 matrix.
#[cube]
fn fp8_scale(product: &Product, tile: &Tile, output: usize, column: usize) -> u32 {
    let width = field(product, tile, SCALE_COLUMNS);
    let across = (field(product, tile, COLUMNS) + width - 1usize) / width;
    let down = (field(product, tile, FIRST) + output) / field(product, tile, SCALE_ROWS);
    slab_word(product, tile, field(product, tile, SCALES_AT) + down * across + column / width)
}

/// For FP8, shared memory starts with a lookup table of all [`CODES`] values. Each output then has [`SCALES`] group
/// scales and its weights for one round of the loop.
const CODES: usize = 256;
const SCALES: usize = 16;

/// The weight of column `column + which` of a row that begins at word `from`; `column` is even.
#[cube]
fn weight(words: &SharedMemory<u32>, from: usize, column: usize, #[comptime] which: u32, #[comptime] kind: u32) -> f32 {
    if comptime!(kind == F32) {
        f32::reinterpret(words[from + column + comptime!(which as usize)])
    } else if comptime!(kind == FP8) {
        let code = byte(words, 4usize * from + column + comptime!(which as usize));
        f32::reinterpret(words[code as usize]) * f32::reinterpret(words[from - SCALES + column / GROUP])
    } else if comptime!(kind == F16) {
        half_to_f32((words[from + column / 2usize] >> comptime!(16 * which)) & 0xFFFFu32)
    } else if comptime!(which == 0) {
        f32::reinterpret(words[from + column / 2usize] << 16u32)
    } else {
        f32::reinterpret(words[from + column / 2usize] & 0xFFFF_0000u32)
    }
}

/// Copies `count` columns of the input row at `source`, from column `first` on, padded with zeros. The threads of
/// the cube are divided among the rows.
#[cube]
fn load_inputs(
    product: &Product,
    source: usize,
    columns: usize,
    first: usize,
    x: &mut SharedMemory<f32>,
    #[comptime] rows: usize,
    #[comptime] count: usize,
) {
    let copiers = comptime!(THREADS / rows);
    let lane = UNIT_POS as usize % copiers;
    let mut values = Array::<u32>::new(comptime!(count / copiers));
    #[unroll]
    for step in 0..comptime!(count / copiers) {
        let column = first + lane + comptime!(step * copiers);
        values[step] = select(column < columns, product.x[source + min(column, columns - 1usize)], 0u32);
    }
    let to = UNIT_POS as usize / copiers * count + lane;
    #[unroll]
    for step in 0..comptime!(count / copiers) {
        x[to + comptime!(step * copiers)] = f32::reinterpret(values[step]);
    }
}

/// Adds `steps` products to each of this thread's two partial `sums` of every row of `x [rows, columns]`. Its output's
/// weights begin at word `weights_at`.
#[cube]
pub fn add_products(
    words: &SharedMemory<u32>,
    weights_at: usize,
    x: &SharedMemory<f32>,
    steps: usize,
    sums: &mut Array<f32>,
    #[comptime] kind: u32,
    #[comptime] rows: usize,
    #[comptime] columns: usize,
) {
    let share = UNIT_POS as usize % SHARE;
    unroll_next();
    for step in 0..steps {
        let column = step * LANES + 2usize * share;
        let even = weight(words, weights_at, column, 0u32, kind);
        let odd = weight(words, weights_at, column, 1u32, kind);
        #[unroll]
        for row in 0..rows {
            let at = row * columns + column;
            sums[2usize * row] = fma(x[at], even, sums[2usize * row]);
            sums[2usize * row + 1usize] = fma(x[at + 1usize], odd, sums[2usize * row + 1usize]);
        }
    }
}

/// The matmul kernel, with tiles of `rows` rows and `outputs` outputs.
#[cube(launch_unchecked)]
pub fn exact(
    product: &Product,
    out: &mut Array<f32>,
    #[comptime] kind: u32,
    #[comptime] rows: usize,
    #[comptime] outputs: usize,
) {
    let per_quad = comptime!(match kind {
        F32 => 4usize,
        FP8 => 16usize,
        _ => 8usize,
    });
    let codes = comptime!(if kind == FP8 { CODES } else { 0 });
    let scales = comptime!(if kind == FP8 { SCALES } else { 0 });
    // Per output and round: the columns, their quads, and the words of shared memory.
    let round_columns = comptime!(match (outputs, rows) {
        (NARROW, _) => NARROW_COLUMNS,
        (_, 1) => 64 * per_quad.min(8),
        _ => 32 * per_quad.min(8),
    });
    let round_quads = comptime!(round_columns / per_quad);
    let output_words = comptime!(scales + 4 * round_quads + LANES);
    let loaders = comptime!(THREADS / outputs);
    let tile = locate_early(product, rows, outputs);
    if tile.rows > 0usize {
        let mut words = SharedMemory::<u32>::new_aligned(comptime!(codes + outputs * output_words), 16usize);
        let mut x = SharedMemory::<f32>::new_aligned(comptime!(rows * round_columns), 16usize);
        let mut lanes = SharedMemory::<f32>::new(comptime!(rows * outputs * STRIDE));
        let columns = field(product, &tile, COLUMNS);
        let padded = (columns + (LANES - 1)) / LANES * LANES;
        let thread = UNIT_POS as usize;
        let share = thread % SHARE;
        let is_multiplying = thread < comptime!(outputs * SHARE);
        let loaded_output =
            min(CUBE_POS_X as usize * outputs + thread / loaders, field(product, &tile, OUTPUTS) - 1usize);
        let from = field(product, &tile, AT) + (field(product, &tile, SKIPPED) + loaded_output) * (padded / per_quad);
        let source = input(product, &tile, min(thread / comptime!(THREADS / rows), tile.rows - 1usize));
        let loaded_at = thread / loaders * output_words + comptime!(codes + scales);
        let weights_at = bounded_shared(thread / SHARE * output_words + comptime!(codes + scales));
        #[unroll]
        for step in 0..comptime!(codes / THREADS) {
            let code = step * THREADS + thread;
            words[code] = u32::reinterpret(fp8_value(code as u32));
        }
        let own_output = CUBE_POS_X as usize * outputs + thread % outputs;
        let own_bias = bias(product, &tile, own_output);

        let mut sums = Array::<f32>::new(comptime!(2 * rows));
        #[unroll]
        for index in 0..comptime!(2 * rows) {
            sums[index] = 0.0f32;
        }
        let mut first = 0usize;
        while first < padded {
            let count = min(padded - first, round_columns);
            let mut quads = Array::<Quad>::new(comptime!(round_quads / loaders));
            load_quads(product, &tile, from + first / per_quad, count / per_quad, &mut quads, loaders, round_quads);
            await_inputs();
            load_inputs(product, source, columns, first, &mut x, rows, round_columns);
            put_quads(&quads, &mut words, loaded_at, loaders, round_quads);
            if comptime!(kind == FP8) {
                for step in 0..(count / GROUP + (SHARE - 1) - share) / SHARE {
                    let group = step * SHARE + share;
                    words[loaded_at - SCALES + group] = fp8_scale(product, &tile, loaded_output, first + group * GROUP);
                }
            }
            sync_cube();
            // Rows beyond the tile repeat its last one, and are not stored.
            let steps = bounded_shared(select(is_multiplying, count / LANES, 0usize));
            add_products(&words, weights_at, &x, steps, &mut sums, kind, rows, round_columns);
            sync_cube();
            first += round_columns;
        }
        if is_multiplying {
            #[unroll]
            for row in 0..rows {
                let at = (row * outputs + thread / SHARE) * STRIDE + 2usize * share;
                lanes[at] = sums[2usize * row];
                lanes[at + 1usize] = sums[2usize * row + 1usize];
            }
        }
        sync_cube();
        if thread < tile.rows * outputs {
            store(product, &tile, thread / outputs, own_output, tree(&lanes, thread * STRIDE), own_bias, out);
        }
    }
}
