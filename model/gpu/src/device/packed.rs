//! Matmul of ggml's block types with a few int8 rows, using integer dot products.
//!
//! A cube takes its outputs' matrix rows in *rounds*, and loads a whole round at once. Neighbouring threads share an
//! output, and compute the [terms](super::blocks) of its groups in parallel. One thread for each output and row then adds
//! them in order. The kernel is portable, or [specialized](super::specialized) for one or two types.

use cubecl::prelude::*;

use super::{
    blocks::{HALF_OFFSETS, HALF_SCALES, Layout, OFFSET, ONES, SPAN, decode, layout, quad_offset, quad_range},
    copies,
    dot::{Language, dot4},
    hints::await_inputs,
    product::{
        AT, COLUMNS, LAUNCH, OUTPUTS, Product, Tile, bias, bounded_shared, destination, fetch, field, locate_part,
        scaled,
    },
    quantize::{GROUP, GROUP_WORDS, STEP, TOTAL},
    sliced::int8_input,
    specialized::{Decoder, announce, is_among},
};

pub const THREADS: usize = 128;
/// The rows of a cube that takes more than one.
pub const ROWS: usize = 8;
/// The most groups of a round for each thread, with one row. A warp's loads then take 8 to 17 kB.
const THREAD_GROUPS_MAX: usize = 8;
/// The most groups of a round, with which a cube stays within the 48 KiB of shared memory that every card has.
const ROUND_GROUPS_MAX: usize = 192;
/// The spans of a round with several rows, whose inputs and terms also take shared memory.
const BATCH_SPANS: usize = 2;
/// The portable kernel's most spans of a round with one row, and its most bytes per output: three spans of Q6_K.
const PORTABLE_SPANS: usize = 4;
const PORTABLE_BYTES: usize = 640;

/// How a cube divides its work. It changes no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Shape {
    pub rows: usize,
    threads: usize,
    /// The threads of an output.
    lanes: usize,
    /// The most spans of a round.
    spans: usize,
}

impl Shape {
    /// With one row, a specialized kernel takes matrix rows of up to 6,144 `columns` in one round.
    pub fn new(rows: usize, columns: usize, decoder: Decoder) -> Self {
        if rows > 1 {
            return Self { rows: ROWS, threads: THREADS, lanes: SPAN, spans: BATCH_SPANS };
        }
        if !decoder.is_specialized() {
            return Self { rows, threads: THREADS, lanes: SPAN, spans: PORTABLE_SPANS };
        }
        let groups = columns / GROUP;
        let lanes = groups.div_ceil(THREAD_GROUPS_MAX).next_power_of_two().clamp(SPAN, 32);
        let thread_groups = groups.div_ceil(lanes).next_multiple_of(2).min(ROUND_GROUPS_MAX / lanes);
        Self { rows, threads: THREADS, lanes, spans: thread_groups * lanes / SPAN }
    }

    /// For one row and a group of outputs.
    pub fn of_group(spans: usize) -> Self {
        Self { rows: 1, threads: GROUP * SPAN, lanes: SPAN, spans }
    }

    pub fn outputs(self) -> usize {
        self.threads / self.lanes
    }

    pub fn groups(self) -> usize {
        self.spans * SPAN
    }

    /// The words between the terms of two outputs. The padding avoids bank conflicts.
    pub fn term_words(self) -> usize {
        self.groups() + 4
    }

    /// The portable kernel's most bytes per output. With twice the threads, a span of any type still fits.
    fn portable_bytes(self) -> usize {
        PORTABLE_BYTES * THREADS / self.threads
    }

    /// The words of shared memory for an output's blocks, which may start at any byte of a quad.
    pub fn block_words(self, decoder: Decoder) -> usize {
        match decoder {
            Decoder::Portable => self.portable_bytes() / 4 + 5,
            Decoder::Specialized(common) => common.held_words(self.spans),
        }
    }

    /// The decoder whose blocks take more shared memory.
    fn larger(self, first: Decoder, second: Decoder) -> Decoder {
        std::cmp::max_by_key(first, second, |decoder| self.block_words(*decoder))
    }
}

/// The operands of a round in shared memory.
#[derive(CubeType)]
pub struct Round {
    /// `[outputs, block_words]`
    blocks: SharedMemory<u32>,
    /// `[rows, groups, GROUP_WORDS]`
    x: SharedMemory<u32>,
}

#[cube]
pub fn new_round(#[comptime] shape: Shape, #[comptime] decoder: Decoder) -> Round {
    Round {
        blocks: SharedMemory::<u32>::new_aligned(comptime!(shape.outputs() * shape.block_words(decoder)), 16usize),
        x: SharedMemory::<u32>::new_aligned(comptime!(shape.rows * shape.groups() * GROUP_WORDS), 16usize),
    }
}

/// The most groups of a round.
#[cube]
pub fn round_groups(layout: &Layout, #[comptime] shape: Shape, #[comptime] decoder: Decoder) -> usize {
    let mut groups = min(comptime!(shape.portable_bytes()) / layout.span_bytes, comptime!(shape.spans)) * SPAN;
    if comptime!(decoder.is_specialized()) {
        groups = comptime!(shape.groups());
    }
    groups
}

/// Starts to load `count` groups of this thread's output, from group `first` on.
#[cube]
pub fn load_blocks(
    product: &Product,
    tile: &Tile,
    layout: &Layout,
    first: usize,
    count: usize,
    round: &mut Round,
    #[comptime] shape: Shape,
    #[comptime] decoder: Decoder,
) {
    let lanes = comptime!(shape.lanes);
    let (from, quads) = quad_range(product, tile, layout, first, count, decoder);
    let to = UNIT_POS as usize / lanes * comptime!(shape.block_words(decoder));
    if comptime!(decoder.is_specialized()) {
        let lane = UNIT_POS as usize % lanes;
        let own = from - field(product, tile, AT) + lane;
        let source = copies::part_address(product, tile) + 16u64 * u64::cast_from(own);
        let target = bounded_shared(to + 4usize * lane);
        #[unroll]
        for step in 0..comptime!(decoder.common().quads(shape.spans).div_ceil(lanes)) {
            if lane + comptime!(step * lanes) < quads {
                let address = source + comptime!((16 * step * lanes) as u64);
                copies::start(address, &mut round.blocks, target + comptime!(4 * step * lanes));
            }
        }
    } else {
        fetch(product, tile, from, quads, &mut round.blocks, to, lanes);
    }
}

/// Starts to load `count` groups of inputs from word `from` on. The threads of the cube are divided among the rows.
#[cube]
pub fn load_inputs(
    product: &Product,
    from: usize,
    count: usize,
    round: &mut Round,
    #[comptime] shape: Shape,
    #[comptime] decoder: Decoder,
) {
    let threads = comptime!(shape.threads / shape.rows);
    let row_words = comptime!(shape.groups() * GROUP_WORDS);
    let lane = UNIT_POS as usize % threads;
    let to = UNIT_POS as usize / threads * row_words;
    if comptime!(decoder.is_specialized()) {
        let source = copies::address(&product.x) + 4u64 * u64::cast_from(from);
        #[unroll]
        for step in 0..comptime!(row_words.div_ceil(4 * threads)) {
            let word = 4usize * lane + comptime!(4 * step * threads);
            if word < count * GROUP_WORDS {
                copies::start(source + 4u64 * u64::cast_from(word), &mut round.x, to + word);
            }
        }
    } else {
        for step in 0..(count * GROUP_WORDS + threads - 1usize - lane) / threads {
            round.x[to + step * threads + lane] = product.x[from + step * threads + lane];
        }
    }
}

/// The term of a decoded group with the inputs at word `at`.
#[cube]
fn term(
    levels: &Array<u32>,
    constants: &Array<f32>,
    encoding: usize,
    x: &SharedMemory<u32>,
    at: usize,
    #[comptime] language: Language,
    #[comptime] decoder: Decoder,
) -> f32 {
    let mut first = 0i32;
    let mut second = 0i32;
    #[unroll]
    for word in 0..4usize {
        first = dot4(levels[word], x[at + word], first, language);
        second = dot4(levels[word + 4usize], x[at + word + 4usize], second, language);
    }
    let mut term = f32::cast_from(first + second) * constants[0usize];
    if is_among(encoding, HALF_SCALES, decoder) {
        term = fma(f32::cast_from(first), constants[1usize], term);
    }
    if is_among(encoding, HALF_OFFSETS, decoder) {
        let mut half = 0i32;
        #[unroll]
        for word in 0..4usize {
            half = dot4(ONES, x[at + word], half, language);
        }
        term = fma(f32::cast_from(half), constants[2usize], term);
    }
    if comptime!(decoder.may_have_offset()) {
        term = fma(constants[OFFSET], f32::reinterpret(x[at + TOTAL]), term);
    }
    term
}

/// Computes this thread's terms among the round's `count` groups. Its output's blocks start at byte `start` of a quad.
/// `terms` is `[rows, outputs, term_words]`.
#[cube]
pub fn compute_terms(
    tile: &Tile,
    layout: &Layout,
    codebooks: &Array<u32>,
    start: usize,
    count: usize,
    round: &Round,
    terms: &mut SharedMemory<f32>,
    #[comptime] shape: Shape,
    #[comptime] language: Language,
    #[comptime] decoder: Decoder,
) {
    let lanes = comptime!(shape.lanes);
    let output = UNIT_POS as usize / lanes;
    let lane = UNIT_POS as usize % lanes;
    let first_span = output * comptime!(4 * shape.block_words(decoder)) + start + lane / SPAN * layout.span_bytes;
    let lane_x = lane * GROUP_WORDS;
    let lane_terms = bounded_shared(output * comptime!(shape.term_words()) + lane);
    // For WGSL, unrolling is left to the driver, since compile time is quadratic in the source length.
    let unrolled = comptime!(language == Language::Cuda);
    #[unroll(decoder.is_specialized())]
    for turn in 0..comptime!(shape.groups() / lanes) {
        if turn * lanes + lane < count {
            let span = first_span + turn * comptime!(lanes / SPAN) * layout.span_bytes;
            let (levels, constants) = decode(&round.blocks, codebooks, layout, span, decoder);
            #[unroll(unrolled)]
            for row in 0..comptime!(shape.rows) {
                if row < tile.rows {
                    let at = lane_x + (row * comptime!(shape.groups()) + turn * lanes) * GROUP_WORDS;
                    let to = lane_terms + row * comptime!(shape.outputs() * shape.term_words()) + turn * lanes;
                    terms[to] = term(&levels, &constants, layout.encoding, &round.x, at, language, decoder);
                }
            }
        }
    }
}

/// `sum` plus the first `count` terms of this thread's output and row.
#[cube]
pub fn add_terms(sum: f32, round: &Round, terms: &SharedMemory<f32>, count: usize, #[comptime] shape: Shape) -> f32 {
    let terms_at = bounded_shared(UNIT_POS as usize * comptime!(shape.term_words()));
    let row = UNIT_POS as usize / comptime!(shape.outputs());
    let x_at = bounded_shared(row * comptime!(shape.groups() * GROUP_WORDS) + STEP);
    let mut total = 0.0f32;
    total += sum;
    let spans = count / SPAN;
    // Without branches, all reads can precede the chain of additions.
    #[unroll]
    for span in 0..comptime!(shape.spans) {
        let mut with_span = 0.0f32;
        #[unroll]
        for position in 0..SPAN {
            let group = comptime!(span * SPAN + position);
            let step = f32::reinterpret(round.x[x_at + comptime!(group * GROUP_WORDS)]);
            let before = if comptime!(position == 0) { total } else { with_span };
            with_span = fma(terms[terms_at + group], step, before);
        }
        total = select(spans > span, with_span, total);
    }
    for group in spans * SPAN..count {
        total = fma(terms[terms_at + group], f32::reinterpret(round.x[x_at + group * GROUP_WORDS]), total);
    }
    total
}

/// Computes a tile that has rows.
#[cube]
fn multiply(
    product: &Product,
    tile: &Tile,
    codebooks: &Array<u32>,
    round: &mut Round,
    terms: &mut SharedMemory<f32>,
    out: &mut Array<f32>,
    #[comptime] shape: Shape,
    #[comptime] language: Language,
    #[comptime] decoder: Decoder,
) {
    let rows = comptime!(shape.rows);
    let outputs = comptime!(shape.outputs());
    let thread = UNIT_POS as usize;
    let first_output = CUBE_POS_X as usize * outputs;
    let layout = layout(product, tile, first_output + thread / comptime!(shape.lanes), thread % SPAN, decoder);
    let groups = field(product, tile, COLUMNS) / GROUP;
    let step = round_groups(&layout, shape, decoder);
    let source = int8_input(product, tile, min(thread / comptime!(THREADS / rows), tile.rows - 1usize));
    // The first threads each add up one output of one row.
    let is_adding = thread / outputs < tile.rows;
    let own_output = first_output + thread % outputs;
    let mut place = 0usize;
    let mut own_bias = 0.0f32;
    if is_adding {
        place = destination(product, tile, thread / outputs) + own_output;
        own_bias = bias(product, tile, own_output);
    }

    let mut sum = 0.0f32;
    let mut first = 0usize;
    while first < groups {
        let count = min(groups - first, step);
        load_blocks(product, tile, &layout, first, count, round, shape, decoder);
        await_inputs();
        load_inputs(product, source + first * GROUP_WORDS, count, round, shape, decoder);
        if comptime!(decoder.is_specialized()) {
            copies::commit();
            copies::finish(0usize);
        }
        sync_cube();
        let start = quad_offset(&layout, first, decoder);
        compute_terms(tile, &layout, codebooks, start, count, round, terms, shape, language, decoder);
        sync_cube();
        if is_adding {
            sum = add_terms(sum, round, terms, count, shape);
        }
        first += step;
        if first < groups {
            sync_cube();
        }
    }
    if is_adding && own_output < field(product, tile, OUTPUTS) {
        out[place] = scaled(product, tile, sum, own_bias);
    }
}

/// The matmul kernel. If `second` differs from `decoder`, it also computes the next launch, whose decoder that is.
#[cube(launch_unchecked)]
pub fn packed(
    product: &Product,
    codebooks: &Array<u32>,
    out: &mut Array<f32>,
    #[comptime] shape: Shape,
    #[comptime] language: Language,
    #[comptime] decoder: Decoder,
    #[comptime] second: Decoder,
) {
    let rows = comptime!(shape.rows);
    let outputs = comptime!(shape.outputs());
    let joined = comptime!(second != decoder);
    let tile = locate_part(product, CUBE_POS_Z as usize, CUBE_COUNT_Z as usize, joined, rows, outputs);
    if tile.rows > 0usize {
        let mut round = new_round(shape, comptime!(shape.larger(decoder, second)));
        let mut terms = SharedMemory::<f32>::new_aligned(comptime!(rows * outputs * shape.term_words()), 16usize);
        if comptime!(joined) {
            if product.table[tile.entry + LAUNCH] == product.launch {
                multiply(product, &tile, codebooks, &mut round, &mut terms, out, shape, language, decoder);
            } else {
                multiply(product, &tile, codebooks, &mut round, &mut terms, out, shape, language, second);
            }
        } else {
            if comptime!(decoder.is_specialized()) {
                announce(comptime!(decoder.common()));
            }
            multiply(product, &tile, codebooks, &mut round, &mut terms, out, shape, language, decoder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::specialized::Common;

    #[test]
    fn every_shape_fits_the_shared_memory_of_its_devices() {
        let specialized = (0..32).filter_map(Common::of).map(|common| (Decoder::Specialized(common), 48 << 10));
        for (decoder, bytes_max) in specialized.chain([(Decoder::Portable, 32 << 10)]) {
            for (rows, groups) in [1, ROWS].into_iter().flat_map(|rows| (1..600).map(move |groups| (rows, groups))) {
                let shape = Shape::new(rows, groups * GROUP, decoder);
                let output_words = shape.block_words(decoder) + rows * shape.term_words();
                let words = shape.outputs() * output_words + rows * shape.groups() * GROUP_WORDS;
                assert!(4 * words <= bytes_max, "{shape:?} for {decoder:?}");
            }
        }
    }
}
