//! Sliced matrices times many int8 rows on integer tensor cores, with the bits of [`sliced`](super::sliced).
//!
//! One `mma.m16n8k32` multiplies a cell (16 outputs by 32 columns) by a group of eight rows, exactly. A warp takes one block of
//! outputs, so its threads add the groups in ascending order, in registers.
//!
//! Thread `4 g + t` of a warp gives the instruction word `t` of outputs `g` and `g + 8`, and the same eight columns of row `g`.
//! It gets those two outputs for rows `2 t` and `2 t + 1`. The instruction numbers the columns otherwise, but alike in both
//! operands, so slices need no other layout.

use cubecl::prelude::*;

use super::{
    product::{AT, BLOCK, COLUMNS, OUTPUTS, Product, REFINE_AT, bias, fetch, field, locate, store},
    quantize::{GROUP, GROUP_WORDS, STEP, SUM},
    sliced::{BASE, REFINE, constants, int8_input},
};

const WARP: usize = 32;
/// Blocks of a cube, its threads, and its rows.
pub const BLOCKS: usize = 4;
pub const THREADS: usize = BLOCKS * WARP;
pub const ROWS: usize = 32;
/// Groups in shared memory at a time, and the distance of two rows there.
const ROUND: usize = 8;
const ROW_WORDS: usize = ROUND * GROUP_WORDS + 1;
/// The bits of 1.5 * 2^23. A sum that begins with them is a float already, which saves a slow conversion.
const FLOAT: i32 = 0x4B40_0000;

/// Cells in shared memory.
#[derive(CubeType)]
struct Cells {
    base: SharedMemory<u32>,
    refine: SharedMemory<u32>,
}

/// The levels of word `word` of a cell as bytes: its first four columns, and its last four.
#[cube]
fn levels(cells: &Cells, cell: usize, word: usize, #[comptime] refined: bool) -> (u32, u32) {
    let high = cells.base[cell * (4 * BASE) + word];
    let mut low = 0u32;
    if comptime!(refined) {
        low = cells.refine[cell * (4 * REFINE) + word];
    }
    let first = ((high << 4u32) & 0xF0F0_F0F0u32) | (low & 0x0F0F_0F0Fu32);
    (first, (high & 0xF0F0_F0F0u32) | ((low >> 4u32) & 0x0F0F_0F0Fu32))
}

/// This thread's four sums of a cell times the eight rows at `at`, each plus [`FLOAT`].
#[cube]
fn instruction(cells: &Cells, cell: usize, x: &SharedMemory<u32>, at: usize, #[comptime] refined: bool) -> Array<i32> {
    let (g, t) = (UNIT_POS as usize % WARP / 4usize, UNIT_POS as usize % 4usize);
    let mut a = Array::<Vector<u8, Const<4>>>::new(4usize);
    let mut b = Array::<Vector<i8, Const<4>>>::new(2usize);
    let mut c = Array::<Vector<i32, Const<2>>>::new(2usize);
    #[unroll]
    for half in 0..2usize {
        let (first, last) = levels(cells, cell, BLOCK * t + g + 8usize * half, refined);
        a[half] = Vector::<u8, Const<4>>::reinterpret(first);
        a[half + 2usize] = Vector::<u8, Const<4>>::reinterpret(last);
        b[half] = Vector::<i8, Const<4>>::reinterpret(x[at + g * ROW_WORDS + 2usize * t + half]);
        c[half] = Vector::<i32, Const<2>>::new(FLOAT);
    }
    let d = cmma::MmaDefinition::<u8, i8, i32>::new(16usize, 8usize, 32usize).execute(&a, &b, &c);
    let mut sums = Array::<i32>::new(4usize);
    #[unroll]
    for index in 0..4usize {
        let two = d[comptime!(index / 2)];
        sums[index] = two[comptime!(index % 2)];
    }
    sums
}

/// What [`instruction`] gives, slowly, so that the rest of the kernel is tested on any device.
#[cube]
fn emulation(cells: &Cells, cell: usize, x: &SharedMemory<u32>, at: usize, #[comptime] refined: bool) -> Array<i32> {
    let (g, t) = (UNIT_POS as usize % WARP / 4usize, UNIT_POS as usize % 4usize);
    let mut sums = Array::<i32>::new(4usize);
    for index in 0..4usize {
        let mut sum = 0i32;
        for word in 0..8usize {
            let (first, last) = levels(cells, cell, word / 2usize * BLOCK + g + index / 2usize * 8usize, refined);
            let weights = select(word % 2usize == 0usize, first, last);
            let values = x[at + (2usize * t + index % 2usize) * ROW_WORDS + word];
            #[unroll]
            for byte in 0..4u32 {
                let value = i32::reinterpret(values << comptime!(24 - 8 * byte)) >> 24i32;
                sum += i32::cast_from((weights >> comptime!(8 * byte)) & 0xFFu32) * value;
            }
        }
        sums[index] = sum + FLOAT;
    }
    sums
}

/// The products of a launch.
#[cube(launch_unchecked)]
pub fn mma(product: &Product, out: &mut Array<f32>, #[comptime] refined: bool, #[comptime] emulated: bool) {
    let tile = locate(product, ROWS, BLOCKS * BLOCK);
    if tile.rows > 0usize {
        let refine_words = comptime!(if refined { BLOCKS * ROUND * 4 * REFINE } else { 4 });
        let mut cells = Cells {
            base: SharedMemory::<u32>::new_aligned(BLOCKS * ROUND * 4 * BASE, 16usize),
            refine: SharedMemory::<u32>::new_aligned(refine_words, 16usize),
        };
        let mut x = SharedMemory::<u32>::new(ROWS * ROW_WORDS);
        let groups = field(product, &tile, COLUMNS) / GROUP;
        let thread = UNIT_POS as usize;
        let (warp, g, t) = (thread / WARP, thread % WARP / 4usize, thread % 4usize);
        let block = CUBE_POS_X as usize * BLOCKS + warp;
        // A warp beyond the matrix computes its last block again, and stores nothing.
        let read = min(block, (field(product, &tile, OUTPUTS) - 1usize) / BLOCK);
        let copied = thread / 4usize;
        let source = int8_input(product, &tile, min(copied, tile.rows - 1usize));

        let mut sums = Array::<f32>::new(ROWS / 2);
        #[unroll]
        for index in 0..ROWS / 2 {
            sums[index] = 0.0f32;
        }
        let mut first = 0usize;
        while first < groups {
            let count = min(groups - first, ROUND);
            let (from, to) = (read * groups + first, warp * (4 * ROUND));
            let base_at = field(product, &tile, AT) + from * BASE;
            fetch(product, &tile, base_at, count * BASE, &mut cells.base, to * BASE, WARP);
            if comptime!(refined) {
                let refine_at = field(product, &tile, REFINE_AT) + from * REFINE;
                fetch(product, &tile, refine_at, count * REFINE, &mut cells.refine, to * REFINE, WARP);
            }
            if copied < tile.rows {
                for step in 0..(count * GROUP_WORDS + 3usize - t) / 4usize {
                    let word = 4usize * step + t;
                    x[copied * ROW_WORDS + word] = product.x[source + first * GROUP_WORDS + word];
                }
            }
            sync_cube();
            for group in 0..count {
                let cell = warp * ROUND + group;
                let mut scales = Array::<f32>::new(2usize);
                let mut offsets = Array::<f32>::new(2usize);
                #[unroll]
                for half in 0..2usize {
                    let two = cells.base[cell * (4 * BASE) + 4 * REFINE + g / 2usize + 4usize * half];
                    let (scale, offset) = constants(two >> (16u32 * (g as u32 % 2u32)), refined);
                    scales[half] = scale;
                    offsets[half] = offset;
                }
                #[unroll]
                for eight in 0..ROWS / 8 {
                    if 8usize * eight < tile.rows {
                        let at = 8usize * eight * ROW_WORDS + group * GROUP_WORDS;
                        let dots = if comptime!(emulated) {
                            emulation(&cells, cell, &x, at, refined)
                        } else {
                            instruction(&cells, cell, &x, at, refined)
                        };
                        #[unroll]
                        for index in 0..4usize {
                            let row = at + (2usize * t + index % 2usize) * ROW_WORDS;
                            let dot = f32::reinterpret(dots[index]) - 12_582_912.0f32;
                            let scale = scales[index / 2usize] * f32::reinterpret(x[row + STEP]);
                            let sum = fma(dot, scale, sums[4usize * eight + index]);
                            let offset = offsets[index / 2usize];
                            sums[4usize * eight + index] = fma(offset, f32::reinterpret(x[row + SUM]), sum);
                        }
                    }
                }
            }
            sync_cube();
            first += ROUND;
        }
        let mut biases = Array::<f32>::new(2usize);
        #[unroll]
        for half in 0..2usize {
            biases[half] = bias(product, &tile, block * BLOCK + g + 8usize * half);
        }
        #[unroll]
        for index in 0..ROWS / 2 {
            let row = 2usize * t + comptime!(index / 4 * 8 + index % 2);
            let half = comptime!(index / 2 % 2);
            store(product, &tile, row, block * BLOCK + g + comptime!(8 * half), sums[index], biases[half], out);
        }
    }
}
