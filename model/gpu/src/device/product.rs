//! What the three kernels of products share: which matrix and which rows a cube takes, and where its outputs go.
//!
//! A *pair* is a row and an expert. A *unit* is some pairs of one expert. `CUBE_POS_Y` counts units, or tiles of them where a
//! kernel takes fewer rows at a time; `CUBE_POS_Z` counts the parts of the expert's matrices; `CUBE_POS_X` counts blocks of
//! outputs. Plain projections are one expert that every row passes.

use cubecl::prelude::*;

/// Four words, which a thread loads at once.
pub type Quad = Vector<u32, Const<4>>;

/// Outputs of a block.
pub const BLOCK: usize = 16;

/// Words of an entry of a table, which describes a part of a matrix.
pub const ENTRY: usize = 10;
/// The launch that computes it, or [`NONE`] where the device does not hold the expert.
pub const LAUNCH: usize = 0;
/// Its slab, among those of that launch.
pub const SLAB: usize = 1;
/// Where it begins in the slab, and where its refine slice does, in quads.
pub const AT: usize = 2;
pub const REFINE_AT: usize = 3;
pub const COLUMNS: usize = 4;
/// Its outputs, the first of them among those of its matrix, and all of the matrix.
pub const OUTPUTS: usize = 5;
pub const FIRST: usize = 6;
pub const WIDTH: usize = 7;
/// Where the outputs of its matrix begin, in multiples of [`Product::stride`].
pub const OFFSET: usize = 8;
/// Where its bias begins in the table, or [`NONE`].
pub const BIAS: usize = 9;
pub const NONE: u32 = u32::MAX;

/// Stages: projections of every row, and the two halves of experts.
pub const LINEAR: u32 = 0;
pub const GATE_UP: u32 = 1;
pub const DOWN: u32 = 2;

/// Words of a unit before its pairs: the expert, and how many pairs there are.
pub const UNIT_HEAD: usize = 2;

/// The operands of a launch.
#[derive(CubeLaunch, CubeType)]
pub struct Product {
    pub slabs: Sequence<Array<Quad>>,
    /// `[experts, parts, ENTRY]`, then biases.
    pub table: Array<u32>,
    /// `[units, UNIT_HEAD + unit_rows]`. Where a unit has one row: the expert of each pair.
    pub plan: Array<u32>,
    /// For each pair its row, and where its hidden values begin.
    pub pairs: Array<u32>,
    /// Floats, and from word `int8_at` on their [int8 form](super::quantize).
    pub x: Array<u32>,
    pub int8_at: u32,
    pub stage: u32,
    pub launch: u32,
    pub unit_rows: u32,
    /// For projections, the rows; for experts, the hidden values of all pairs.
    pub stride: u32,
}

/// The work of one cube.
#[derive(CubeType)]
pub struct Tile {
    pub entry: usize,
    /// Zero where the cube has nothing to do.
    pub rows: usize,
    /// The first pair, or where the plan lists it.
    first: usize,
    listed: bool,
}

/// Where the entries of an expert begin, which take so many `words`. After a launch that failed, routes are any bits; they must not
/// lead out of the table, which would cost the whole device.
#[cube]
pub fn entries(table: &Array<u32>, expert: usize, words: usize) -> usize {
    min(expert, table.len() / words - 1usize) * words
}

/// What this cube computes, in a kernel that takes so many `rows` and `outputs` at a time.
#[cube]
pub fn locate(product: &Product, #[comptime] rows: usize, #[comptime] outputs: usize) -> Tile {
    let index = CUBE_POS_Y as usize;
    let mut expert = 0usize;
    let mut first = index * rows;
    let mut count = 1usize;
    let mut listed = false;
    if product.stage == LINEAR {
        count = product.stride as usize - first;
    } else if comptime!(rows == 1) {
        expert = product.plan[index] as usize;
    } else {
        let unit = first / product.unit_rows as usize * (product.unit_rows as usize + UNIT_HEAD);
        let skipped = first % product.unit_rows as usize;
        expert = product.plan[unit] as usize;
        count = max(product.plan[unit + 1usize] as usize, skipped) - skipped;
        first = unit + UNIT_HEAD + skipped;
        listed = true;
    }
    let entry = entries(&product.table, expert, CUBE_COUNT_Z as usize * ENTRY) + CUBE_POS_Z as usize * ENTRY;
    let inside = CUBE_POS_X as usize * outputs < product.table[entry + OUTPUTS] as usize;
    let wanted = inside && product.table[entry + LAUNCH] == product.launch;
    Tile { entry, rows: select(wanted, min(count, rows), 0usize), first, listed }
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

/// The first float of a row of the tile.
#[cube]
pub fn input(product: &Product, tile: &Tile, row: usize) -> usize {
    let pair = pair(product, tile, row);
    let columns = field(product, tile, COLUMNS);
    let mut at = pair * columns;
    if product.stage == GATE_UP {
        at = product.pairs[2usize * pair] as usize * columns;
    } else if product.stage == DOWN {
        at = product.pairs[2usize * pair + 1usize] as usize;
    }
    at
}

/// Writes `sum` and its bias, if the tile has such a row and such an output.
#[cube]
pub fn store(product: &Product, tile: &Tile, row: usize, output: usize, sum: f32, out: &mut Array<f32>) {
    if row < tile.rows && output < field(product, tile, OUTPUTS) {
        let pair = pair(product, tile, row);
        let mut at = pair * field(product, tile, WIDTH);
        if product.stage == GATE_UP {
            at = product.pairs[2usize * pair + 1usize] as usize;
        }
        let output = field(product, tile, FIRST) + output;
        let bias = product.table[tile.entry + BIAS];
        let mut value = sum;
        if bias != NONE {
            value += f32::reinterpret(product.table[bias as usize + output]);
        }
        out[field(product, tile, OFFSET) * product.stride as usize + at + output] = value;
    }
}

/// Copies `count` quads of the tile's slab to shared memory, from word `to` on. So many neighbouring `threads` do it together.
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
    let (slab, lane) = (field(product, tile, SLAB), UNIT_POS as usize % threads);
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
