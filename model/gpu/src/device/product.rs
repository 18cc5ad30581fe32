//! Indexing shared by the matmul kernels: a cube's matrix, its input rows and its output addresses.
//!
//! A *pair* is a row and an expert. A *unit* is a fixed-size batch of one expert's pairs. `CUBE_POS_Y` indexes units,
//! or tiles within units if the kernel takes fewer rows at a time. `CUBE_POS_Z` indexes the parts of the expert's
//! matrices, and `CUBE_POS_X` blocks of outputs. Plain projections are treated as one expert that gets every row.

use cubecl::prelude::*;

use super::hints::await_inputs;

/// Four words, which a thread loads at once.
pub type Quad = Vector<u32, Const<4>>;

/// Outputs of a block.
pub const BLOCK: usize = 16;

/// Words per table entry. An entry describes one part of a matrix, and the constants below index its fields.
pub const ENTRY: usize = 21;
/// The launch that computes the part, or [`NONE`] if the expert is not on the device.
pub const LAUNCH: usize = 0;
/// The index of the part's slab among that launch's bindings.
pub const SLAB: usize = 1;
/// The offsets of the part and of its refine slice in the slab, in quads.
pub const AT: usize = 2;
pub const REFINE_AT: usize = 3;
pub const COLUMNS: usize = 4;
/// The part's output count, the index of its first output in the matrix, and the matrix's output count.
pub const OUTPUTS: usize = 5;
pub const FIRST: usize = 6;
pub const WIDTH: usize = 7;
/// The offset of the matrix's outputs, in multiples of [`Product::stride`].
pub const OFFSET: usize = 8;
/// The offset of the matrix's bias in the table, or [`NONE`].
pub const BIAS: usize = 9;
/// The offset of an expert matrix's bias in the slab, in words, or [`NONE`].
pub const OWN_BIAS: usize = 10;
/// The number of heads in an input row, each of [`COLUMNS`] values, and the head that this entry reads.
pub const HEADS: usize = 11;
pub const HEAD: usize = 12;
/// The number of stored rows between [`AT`] and the entry's first output. Zero in a sliced matrix.
pub const SKIPPED: usize = 13;
/// For [block types](super::blocks): the encoding and the bytes of a block.
pub const ENCODING: usize = 14;
pub const BLOCK_BYTES: usize = 15;
/// For FP8: the offset of the scales in the slab, in words, and the rows and columns that share a scale.
pub const SCALES_AT: usize = 16;
pub const SCALE_ROWS: usize = 17;
pub const SCALE_COLUMNS: usize = 18;
/// For block types: the groups in a block.
pub const BLOCK_GROUPS: usize = 19;
/// The bits of the f32 that multiplies every sum.
pub const GLOBAL_SCALE: usize = 20;
pub const NONE: u32 = u32::MAX;

/// Matmul stages: a projection of every row, the experts' gate and up, and the experts' down.
pub const LINEAR: u32 = 0;
pub const GATE_UP: u32 = 1;
pub const DOWN: u32 = 2;

/// Words in a unit's header: the expert and the pair count.
pub const UNIT_HEAD: usize = 2;

/// The operands of a launch.
#[derive(CubeLaunch, CubeType)]
pub struct Product {
    pub slabs: Sequence<Array<Quad>>,
    /// `[experts, parts, ENTRY]`, then biases.
    pub table: Array<u32>,
    /// `[units, UNIT_HEAD + unit_rows]`, or just the expert of each pair if units have one row.
    pub plan: Array<u32>,
    /// Each pair's row and the offset of its hidden values.
    pub pairs: Array<u32>,
    /// The input as f32, followed at word `int8_at` by its [int8 form](super::quantize).
    pub x: Array<u32>,
    pub int8_at: u32,
    pub stage: u32,
    pub launch: u32,
    pub unit_rows: u32,
    /// The row count for projections. For experts, the number of hidden values of all pairs.
    pub stride: u32,
    /// The launch's first row, a multiple of `unit_rows`. Zero unless the matmul is split.
    pub first_row: u32,
}

/// The work of one cube.
#[derive(CubeType)]
pub struct Tile {
    pub entry: usize,
    /// Zero where the cube has nothing to do.
    pub rows: usize,
    /// The first pair, or its offset in the plan if `listed`.
    first: usize,
    listed: bool,
}

/// The offset of an expert's entries, which take `words` words. It is clamped to the table, because routes may hold
/// garbage after a failed launch and an out-of-bounds access would crash the device.
#[cube]
pub fn entries(table: &Array<u32>, expert: usize, words: usize) -> usize {
    min(expert, table.len() / words - 1usize) * words
}

/// Finds this cube's tile, in a kernel that takes `rows` rows and `outputs` outputs per cube.
#[cube]
pub fn locate(product: &Product, #[comptime] rows: usize, #[comptime] outputs: usize) -> Tile {
    await_inputs();
    locate_early(product, rows, outputs)
}

/// Like [`locate`], but a cube that has rows must [await its inputs](await_inputs) itself. Until then it may read the
/// table and the weights.
#[cube]
pub fn locate_early(product: &Product, #[comptime] rows: usize, #[comptime] outputs: usize) -> Tile {
    locate_part(product, CUBE_POS_Z as usize, CUBE_COUNT_Z as usize, false, rows, outputs)
}

/// Like [`locate_early`], for entry `part` among the `parts` of an expert. If `joined`, the kernel also computes the
/// entries of the next launch.
#[cube]
pub fn locate_part(
    product: &Product,
    part: usize,
    parts: usize,
    #[comptime] joined: bool,
    #[comptime] rows: usize,
    #[comptime] outputs: usize,
) -> Tile {
    // A kernel may have written the experts' plan.
    if product.stage != LINEAR {
        await_inputs();
    }
    let index = product.first_row as usize / rows + CUBE_POS_Y as usize;
    let mut expert = 0usize;
    let mut first = index * rows;
    let mut count = 1usize;
    let mut listed = false;
    if product.stage == LINEAR {
        count = product.stride as usize - first;
    } else if comptime!(rows == 1) {
        expert = product.plan[index] as usize;
    } else {
        // A unit may hold several tiles. `skipped` counts its pairs that belong to earlier ones.
        let unit_at = first / product.unit_rows as usize * (product.unit_rows as usize + UNIT_HEAD);
        let skipped = first % product.unit_rows as usize;
        expert = product.plan[unit_at] as usize;
        count = max(product.plan[unit_at + 1usize] as usize, skipped) - skipped;
        first = unit_at + UNIT_HEAD + skipped;
        listed = true;
    }
    let entry = entries(&product.table, expert, parts * ENTRY) + part * ENTRY;
    let has_outputs = CUBE_POS_X as usize * outputs < product.table[entry + OUTPUTS] as usize;
    let mut has_work = has_outputs && product.table[entry + LAUNCH] == product.launch;
    if comptime!(joined) {
        has_work = has_work || (has_outputs && product.table[entry + LAUNCH] == product.launch + 1u32);
    }
    let tile_rows = select(has_work, min(count, rows), 0usize);
    // Idle cubes end at once, but one waits, in case that no cube has rows.
    if tile_rows == 0usize && CUBE_POS == 0usize {
        await_inputs();
    }
    Tile { entry, rows: tile_rows, first, listed }
}

/// A word of the tile's entry.
#[cube]
pub fn field(product: &Product, tile: &Tile, #[comptime] word: usize) -> usize {
    product.table[tile.entry + word] as usize
}

#[cube]
fn pair(product: &Product, tile: &Tile, row: usize) -> usize {
    let mut pair = tile.first + row;
    if tile.listed {
        pair = product.plan[pair] as usize;
    }
    pair
}

/// The offset of one of the tile's input rows, in floats.
#[cube]
pub fn input(product: &Product, tile: &Tile, row: usize) -> usize {
    let pair = pair(product, tile, row);
    let columns = field(product, tile, COLUMNS);
    let mut at = (pair * field(product, tile, HEADS) + field(product, tile, HEAD)) * columns;
    if product.stage == GATE_UP {
        at = product.pairs[2usize * pair] as usize * columns;
    } else if product.stage == DOWN {
        at = product.pairs[2usize * pair + 1usize] as usize;
    }
    at
}

/// Word `at` of the tile's slab.
#[cube]
pub fn slab_word(product: &Product, tile: &Tile, at: usize) -> u32 {
    let slab = field(product, tile, SLAB);
    // A `Sequence` takes only compile-time indices, so the unrolled loop tests each binding.
    let mut found = 0u32;
    #[unroll]
    for index in 0..product.slabs.len() {
        if slab == index {
            let slab = product.slabs.index(index);
            let quad = slab[at / 4usize];
            #[unroll]
            for word in 0..4usize {
                found = select(at % 4usize == word, quad[word], found);
            }
        }
    }
    found
}

/// The bias of one of the tile's outputs. If there is none, returns -0, which leaves any sum unchanged.
#[cube]
pub fn bias(product: &Product, tile: &Tile, output: usize) -> f32 {
    let output = field(product, tile, FIRST) + min(output, field(product, tile, OUTPUTS) - 1usize);
    let table_bias_at = product.table[tile.entry + BIAS];
    let slab_bias_at = product.table[tile.entry + OWN_BIAS];
    let mut bits = 0x8000_0000u32;
    if table_bias_at != NONE {
        bits = product.table[table_bias_at as usize + output];
    } else if slab_bias_at != NONE {
        bits = slab_word(product, tile, slab_bias_at as usize + output);
    }
    f32::reinterpret(bits)
}

/// The offset of the first output of one of the tile's rows, in the result.
#[cube]
pub fn destination(product: &Product, tile: &Tile, row: usize) -> usize {
    let pair = pair(product, tile, row);
    let mut at = pair * field(product, tile, WIDTH);
    if product.stage == GATE_UP {
        at = product.pairs[2usize * pair + 1usize] as usize;
    }
    field(product, tile, OFFSET) * product.stride as usize + at + field(product, tile, FIRST)
}

/// The result for a `sum`: that times the [`GLOBAL_SCALE`], plus its [`bias`].
#[cube]
pub fn scaled(product: &Product, tile: &Tile, sum: f32, bias: f32) -> f32 {
    fma(sum, f32::reinterpret(product.table[tile.entry + GLOBAL_SCALE]), bias)
}

/// Writes the result for `sum`, unless `row` or `output` is outside the tile.
#[cube]
pub fn store(product: &Product, tile: &Tile, row: usize, output: usize, sum: f32, bias: f32, out: &mut Array<f32>) {
    if row < tile.rows && output < field(product, tile, OUTPUTS) {
        out[destination(product, tile, row) + output] = scaled(product, tile, sum, bias);
    }
}

/// Copies `count` quads of the tile's slab to shared memory from word `to` on, using `threads` adjacent threads.
#[cube]
pub fn fetch(
    product: &Product,
    tile: &Tile,
    from: usize,
    count: usize,
    shared: &mut SharedMemory<u32>,
    to: usize,
    #[comptime] threads: usize,
) {
    let slab = field(product, tile, SLAB);
    let lane = UNIT_POS as usize % threads;
    let steps = (count + threads - 1usize - lane) / threads;
    #[unroll]
    for index in 0..product.slabs.len() {
        if slab == index {
            let slab = product.slabs.index(index);
            for step in 0..steps {
                let at = step * threads + lane;
                let quad = slab[from + at];
                #[unroll]
                for word in 0..4usize {
                    shared[to + 4usize * at + word] = quad[word];
                }
            }
        }
    }
}

/// The first half of a [`fetch`] of at most `count_max` quads: loads this thread's share into `quads`, without waiting
/// for one load before the next.
#[cube]
pub fn load_quads(
    product: &Product,
    tile: &Tile,
    from: usize,
    count: usize,
    quads: &mut Array<Quad>,
    #[comptime] threads: usize,
    #[comptime] count_max: usize,
) {
    let slab = field(product, tile, SLAB);
    let lane = UNIT_POS as usize % threads;
    let first = bounded(from + lane);
    let steps = comptime!(count_max.div_ceil(threads));
    #[unroll]
    for index in 0..product.slabs.len() {
        if slab == index {
            let slab = product.slabs.index(index);
            #[unroll]
            for step in 0..steps {
                if lane + comptime!(step * threads) < count {
                    quads[step] = slab[first + comptime!(step * threads)];
                }
            }
        }
    }
}

/// The second half: writes what [`load_quads`] has loaded to shared memory from word `to` on. The words beyond its
/// `count` get undefined values.
#[cube]
pub fn put_quads(
    quads: &Array<Quad>,
    shared: &mut SharedMemory<u32>,
    to: usize,
    #[comptime] threads: usize,
    #[comptime] count_max: usize,
) {
    let lane = UNIT_POS as usize % threads;
    let first = bounded_shared(to + 4usize * lane);
    let steps = comptime!(count_max.div_ceil(threads));
    #[unroll]
    for step in 0..steps {
        if lane + comptime!(step * threads) < count_max {
            let quad = quads[step];
            #[unroll]
            for word in 0..4usize {
                shared[first + comptime!(4 * step * threads + word)] = quad[word];
            }
        }
    }
}

/// `index`, which must be below 2^31. Once the compiler knows that, a constant that is then added cannot wrap, and
/// becomes part of the load or store instruction.
#[cube]
pub fn bounded(index: usize) -> usize {
    index & 0x7FFF_FFFFusize
}

/// The same for an index into shared memory. The compiler would drop the wider mask as redundant, and lose its effect.
#[cube]
pub fn bounded_shared(index: usize) -> usize {
    index & 0xFFFFusize
}
