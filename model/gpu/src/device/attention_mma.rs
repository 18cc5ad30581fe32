//! The runs of [`attention`](super::attention) on f16 tensor cores, for CUDA on `sm_80` and newer.
//!
//! Queries and softmax weights are rounded to f16, and products are added in f32. A warp has sixteen queries, and
//! walks through its run in *steps* of [`STEP`] entries with an online softmax. Steps start at fixed positions, and an
//! entry that a query does not see gets the weight zero. A row therefore has the same bits in any batch.
//! Only a NaN among the values breaks this: it also reaches those rows of its own tile that do not see it.
//!
//! Thread `4 g + t` of a warp works on queries `g` and `g + 8`, its two *halves*. Of every eight columns of a product,
//! it holds `2 t` and `2 t + 1`, first for one half and then for the other. Two such blocks of scores, packed in this
//! order, are the left factor of the next product. Of every 32 columns of a query or a key, it holds `8 t..8 t + 8`, which
//! it loads at once, and supplies to two instructions.

use cubecl::prelude::*;

use super::{
    attention::{Assignment, F16, Pages, RUN, View, assign, entry_place, factors, fold, query_at},
    attention_ptx::{exp2, finish_copies, load_matrices, multiply_add, pack, start_copy},
    product::bounded_shared,
};

/// Values that a thread loads or stores at once.
pub type Two = Vector<f32, Const<2>>;
type Four = Vector<f32, Const<4>>;

/// The supported head sizes. A larger head would not fit the registers.
pub const DIMS: [usize; 3] = [64, 128, 256];
/// The largest head that leaves registers for a loop over runs.
pub const FOLDED_DIM_MAX: usize = 128;
pub const WARP: usize = 32;
const WARPS: usize = 4;
/// Threads per cube.
pub const THREADS: usize = WARPS * WARP;
/// The rows and columns of the instruction's left factor.
pub const SIDE: usize = 16;
/// Queries per cube.
pub const QUERIES: usize = WARPS * SIDE;
/// Keys and values in shared memory at a time.
pub const STEP: usize = 32;
/// The blocks of eight columns whose earlier sums a thread loads at once.
const FOLDED_BLOCKS: usize = 8;
/// The score of an entry that a query does not see, and the initial maximum. Their difference gives the weight zero.
const UNSEEN: f32 = -3.0e38;
pub const NO_MAXIMUM: f32 = -1.0e38;
/// Two f16 ones.
pub const ONES: u32 = 0x3C00_3C00;
/// The largest Q8 scale whose levels fit an f16. Larger values saturate, as they do in an F16 cache.
const Q8_SCALE_MAX: f32 = 515.0;

/// A table in shared memory has these fields of each [`Query`](super::attention::Query), which saves registers.
pub const HEAD: usize = 0;
pub const FROM: usize = 1;
pub const UNTIL: usize = 2;
pub const FIRST_PART: usize = 3;
pub const RUN_INDEX: usize = 4;
pub const FIELDS: usize = 5;

/// The words between two keys in shared memory, and between two values. The padding avoids bank conflicts.
const fn key_words(dim: usize) -> usize {
    dim / 2 + 16
}

const fn value_words(dim: usize) -> usize {
    dim / 2 + 4
}

/// `count` zeros.
#[cube]
pub fn zeros<T: Numeric>(#[comptime] count: usize) -> Array<T> {
    let mut values = Array::<T>::new(count);
    #[unroll]
    for index in 0..count {
        values[index] = T::from_int(0);
    }
    values
}

/// Starts to bring the cache rows of step `first` to word `to` of `held`, as f16. The offsets of the run's rows are at
/// the start of `held`.
#[cube]
fn fetch(
    cache: &Array<u32>,
    first: usize,
    held: &mut SharedMemory<u32>,
    to: usize,
    #[comptime] row_words: usize,
    #[comptime] kind: u32,
    #[comptime] dim: usize,
) {
    let thread = UNIT_POS as usize;
    if comptime!(kind == F16) {
        // Eight threads copy a line of 128 bytes together.
        let word = thread % 8usize * 4usize;
        #[unroll]
        for turn in 0..STEP * 8 / THREADS {
            let row = thread / 8usize + comptime!(turn * THREADS / 8);
            let from = held[first + row] as usize + word;
            let row_at = to + row * row_words + word;
            #[unroll]
            for line in 0..comptime!(dim / 64) {
                start_copy(cache, from, held, row_at, comptime!(32 * line));
            }
        }
    } else {
        let row_threads = comptime!(THREADS / STEP);
        let row = thread / row_threads;
        let from = held[first + row] as usize;
        let stored_scale = f32::reinterpret(cache[from]);
        let scale = select(stored_scale > Q8_SCALE_MAX, Q8_SCALE_MAX, stored_scale);
        for turn in 0..comptime!(dim / 4 / row_threads) {
            let word = turn * row_threads + thread % row_threads;
            let levels = cache[from + 1usize + word];
            #[unroll]
            for pair in 0..2usize {
                let low = i32::reinterpret(levels << comptime!(24 - 16 * pair as u32)) >> 24i32;
                let high = i32::reinterpret(levels << comptime!(16 - 16 * pair as u32)) >> 24i32;
                let at = to + row * row_words + 2usize * word + pair;
                held[at] = pack(f32::cast_from(low) * scale, f32::cast_from(high) * scale);
            }
        }
    }
}

/// The scores of a warp's `queries` with the step's keys, which are at word `at` of `held`.
#[cube]
fn score(queries: &Array<u32>, held: &SharedMemory<u32>, at: usize, #[comptime] dim: usize) -> Array<f32> {
    let lane = UNIT_POS as usize % WARP;
    let own_at = bounded_shared(at + lane / 4usize * comptime!(key_words(dim)) + lane % 4usize * 4usize);
    let mut scores = zeros::<f32>(STEP / 2);
    let mut keys = zeros::<u32>(STEP / 2);
    #[unroll]
    for chunk in 0..comptime!(dim / 32) {
        #[unroll]
        for index in 0..STEP / 2 {
            keys[index] = held[own_at + comptime!(index / 4 * 8 * key_words(dim) + 16 * chunk + index % 4)];
        }
        #[unroll]
        for index in 0..2 * STEP / 8 {
            let part = comptime!(index / (STEP / 8));
            let block = comptime!(index % (STEP / 8));
            let keys_at = comptime!(4 * block + 2 * part);
            multiply_add(queries, &keys, &mut scores, comptime!(8 * chunk + 4 * part), keys_at, comptime!(4 * block));
        }
    }
    scores
}

/// Writes this thread's query to the `table`, if it is among the cube's `count`.
#[cube]
pub fn describe_query(
    work: &Assignment,
    pages: &Pages,
    view: &View,
    runs: u32,
    table: &mut SharedMemory<u32>,
    #[comptime] count: usize,
) {
    let thread = UNIT_POS as usize;
    if thread < count {
        let query = query_at(work, pages, view, runs, thread);
        table[thread * FIELDS + HEAD] = query.head as u32;
        table[thread * FIELDS + FROM] = query.from as u32;
        table[thread * FIELDS + UNTIL] = query.until as u32;
        table[thread * FIELDS + FIRST_PART] = query.first_part as u32;
        table[thread * FIELDS + RUN_INDEX] = query.run as u32;
    }
}

/// This thread's first query among those of the cube.
#[cube]
fn own_query() -> usize {
    UNIT_POS as usize / WARP * SIDE + UNIT_POS as usize % WARP / 4usize
}

/// A field of the query in `half`, for a thread whose first is `query`.
#[cube]
pub fn field(table: &SharedMemory<u32>, query: usize, #[comptime] half: usize, #[comptime] index: usize) -> usize {
    table[query * FIELDS + comptime!(8 * half * FIELDS + index)] as usize
}

/// Hides those `scores` of step `first` that the query in `half` does not see.
#[cube]
pub fn mask(scores: &mut Array<f32>, table: &SharedMemory<u32>, query: usize, first: usize, #[comptime] half: usize) {
    let from = field(table, query, half, FROM);
    let until = field(table, query, half, UNTIL);
    if first < from || first + STEP > until {
        #[unroll]
        for index in 0..STEP / 4 {
            let entry = first + UNIT_POS as usize % 4usize * 2usize + comptime!(index / 2 * 8 + index % 2);
            let at = comptime!(index / 2 * 4 + 2 * half + index % 2);
            scores[at] = select(entry >= from && entry < until, scores[at], UNSEEN);
        }
    }
}

/// The highest of a step's `scores` for the query in `half`.
#[cube]
pub fn step_maximum(scores: &Array<f32>, #[comptime] half: usize) -> f32 {
    let mut highest = f32::new(NO_MAXIMUM);
    #[unroll]
    for index in 0..STEP / 4 {
        highest = max(highest, scores[comptime!(index / 2 * 4 + 2 * half + index % 2)]);
    }
    highest = max(highest, plane_shuffle_xor(highest, 1u32));
    max(highest, plane_shuffle_xor(highest, 2u32))
}

/// Turns the `scores` of one `half` into its `weights`, relative to the `highest` score so far.
#[cube]
pub fn to_weights(scores: &Array<f32>, highest: f32, weights: &mut Array<u32>, #[comptime] half: usize) {
    #[unroll]
    for block in 0..STEP / 8 {
        let at = comptime!(4 * block + 2 * half);
        weights[comptime!(2 * block + half)] =
            pack(exp2(scores[at] - highest), exp2(scores[comptime!(at + 1)] - highest));
    }
}

/// Advances the online softmax of one `half`: raises its maximum, rescales its `sums`, and turns its `scores` into
/// `weights`.
#[cube]
fn weigh(
    scores: &Array<f32>,
    maxima: &mut Array<f32>,
    sums: &mut Array<f32>,
    weights: &mut Array<u32>,
    #[comptime] half: usize,
    #[comptime] dim: usize,
) {
    let highest = max(maxima[half], step_maximum(scores, half));
    let correction = exp2(maxima[half] - highest);
    maxima[half] = highest;
    #[unroll]
    for index in 0..comptime!(dim / 4 + 2) {
        sums[comptime!(index / 2 * 4 + 2 * half + index % 2)] *= correction;
    }
    to_weights(scores, highest, weights, half);
}

/// Adds the step's weighted values, which are at word `at` of `held`, to `sums`. A further block of columns is all
/// ones, and so sums the weights as they were rounded.
#[cube]
fn add_values(
    weights: &Array<u32>,
    held: &SharedMemory<u32>,
    at: usize,
    sums: &mut Array<f32>,
    #[comptime] dim: usize,
) {
    let lane = UNIT_POS as usize % WARP;
    let own_row = at + lane % 16usize * comptime!(value_words(dim)) + lane / 16usize * 4usize;
    let mut values = zeros::<u32>(4usize);
    #[unroll]
    for entries in 0..STEP / SIDE {
        #[unroll]
        for columns in 0..comptime!(dim / SIDE) {
            load_matrices(
                held,
                own_row + comptime!(entries * SIDE * value_words(dim) + 8 * columns),
                &mut values,
                true,
            );
            multiply_add(weights, &values, sums, comptime!(4 * entries), 0usize, comptime!(8 * columns));
            multiply_add(weights, &values, sums, comptime!(4 * entries), 2usize, comptime!(8 * columns + 4));
        }
        values[0usize] = ONES;
        values[1usize] = ONES;
        multiply_add(weights, &values, sums, comptime!(4 * entries), 0usize, comptime!(dim / 2));
    }
}

/// Loads this thread's part of its warp's queries, scaled so that the softmax takes powers of two.
#[cube]
fn load_queries(q: &Array<Four>, table: &SharedMemory<u32>, scale: f32, #[comptime] dim: usize) -> Array<u32> {
    let factor = scale * 1.442_695f32;
    let mut queries = Array::<u32>::new(comptime!(dim / 4));
    #[unroll]
    for half in 0..2usize {
        let own_at = field(table, own_query(), half, HEAD) * comptime!(dim / 4) + UNIT_POS as usize % 4usize * 2usize;
        #[unroll]
        for index in 0..comptime!(dim / 16) {
            let four = q[own_at + comptime!(index / 2 * 8 + index % 2)];
            queries[comptime!(4 * index + half)] = pack(four[0usize] * factor, four[1usize] * factor);
            queries[comptime!(4 * index + 2 + half)] = pack(four[2usize] * factor, four[3usize] * factor);
        }
    }
    queries
}

/// The end of a partial result: its highest score, as a natural logarithm, and the sum of its weights.
#[cube]
pub fn softmax_state(highest: f32, sum: f32) -> Two {
    two(highest * 0.693_147_2f32, sum)
}

#[cube]
pub fn two(first: f32, second: f32) -> Two {
    let mut both = Two::new(first);
    both[1usize] = second;
    both
}

/// Writes the partial result of the query in `half`, if it sees any of the run. If the cube `folds`, the query has only
/// one, to which this run is added.
#[cube]
fn store_part(
    maxima: &Array<f32>,
    sums: &Array<f32>,
    table: &SharedMemory<u32>,
    parts: &mut Array<Two>,
    folds: bool,
    #[comptime] half: usize,
    #[comptime] dim: usize,
) {
    let sees_run = field(table, own_query(), half, FROM) < field(table, own_query(), half, UNTIL);
    let run = field(table, own_query(), half, RUN_INDEX);
    let has_earlier = sees_run && folds && run > 0usize;
    let part = (field(table, own_query(), half, FIRST_PART) + select(folds, 0usize, run)) * comptime!(dim / 2 + 1);
    let own_at = part + UNIT_POS as usize % 4usize;
    let mut state = softmax_state(maxima[half], sums[comptime!(dim / 2 + 2 * half)]);
    if has_earlier {
        let earlier = parts[part + comptime!(dim / 2)];
        let factors = factors(earlier[0usize], state[0usize]);
        state = two(max(earlier[0usize], state[0usize]), fold(earlier[1usize], state[1usize], &factors));
        // The compiler cannot move a load above a store, so a few loads are issued together.
        #[unroll]
        for turn in 0..comptime!(dim / 8 / FOLDED_BLOCKS) {
            let mut loaded = Array::<Two>::new(FOLDED_BLOCKS);
            #[unroll]
            for index in 0..FOLDED_BLOCKS {
                loaded[index] = parts[own_at + comptime!(4 * (turn * FOLDED_BLOCKS + index))];
            }
            #[unroll]
            for index in 0..FOLDED_BLOCKS {
                let block = comptime!(turn * FOLDED_BLOCKS + index);
                let pair = loaded[index];
                parts[own_at + comptime!(4 * block)] = two(
                    fold(pair[0usize], sums[comptime!(4 * block + 2 * half)], &factors),
                    fold(pair[1usize], sums[comptime!(4 * block + 2 * half + 1)], &factors),
                );
            }
        }
    } else if sees_run {
        #[unroll]
        for block in 0..comptime!(dim / 8) {
            let at = comptime!(4 * block + 2 * half);
            parts[own_at + comptime!(4 * block)] = two(sums[at], sums[comptime!(at + 1)]);
        }
    }
    // The query's four threads have all read the earlier state.
    sync_plane();
    if sees_run && own_at == part {
        parts[part + comptime!(dim / 2)] = state;
    }
}

/// Like [`run`](super::attention::run), with [`QUERIES`] queries in a cube, for an F16 or Q8 cache that has values. If
/// a head has room for only one partial result, a single cube takes all its runs, and folds them as
/// [`combine`](super::attention::combine) would.
#[cube(launch_unchecked)]
pub fn run_mma(
    q: &Array<Four>,
    keys: &Array<u32>,
    values: &Array<u32>,
    pages: &Pages,
    tiles: &Array<u32>,
    parts: &mut Array<Two>,
    view: &View,
    first_tile: u32,
    runs: u32,
    heads: u32,
    scale: f32,
    #[comptime] listed: bool,
    #[comptime] kind: u32,
    #[comptime] dim: usize,
) {
    // The offsets of the run's rows, then a step's keys, then its values.
    let keys_at = comptime!(RUN);
    let values_at = comptime!(keys_at + STEP * key_words(dim));
    let mut held = SharedMemory::<u32>::new_aligned(comptime!(values_at + STEP * value_words(dim)), 16usize);
    let mut table = SharedMemory::<u32>::new_aligned(QUERIES * FIELDS, 16usize);
    let thread = UNIT_POS as usize;
    let folds = if comptime!(dim <= FOLDED_DIM_MAX) { runs == 1u32 } else { false.runtime() };
    let mut run = CUBE_POS_X as usize;
    loop {
        let work = assign(pages, tiles, view, first_tile, heads, run, listed, QUERIES);
        if work.count == 0usize || work.start >= work.end {
            break;
        }
        describe_query(&work, pages, view, runs, &mut table, QUERIES);
        // Outside `start..end`, a page may be missing or hold anything, so the nearest row takes its place.
        for turn in 0..RUN / THREADS {
            let entry = turn * THREADS + thread;
            held[entry] =
                entry_place(&work, pages, tiles, view, min(max(entry, work.start), work.end - 1usize), listed);
        }
        sync_cube();
        let mut first = work.start / STEP * STEP;
        fetch(keys, first, &mut held, keys_at, comptime!(key_words(dim)), kind, dim);
        let queries = load_queries(q, &table, scale, dim);
        let mut maxima = Array::<f32>::new(2usize);
        maxima[0usize] = NO_MAXIMUM;
        maxima[1usize] = NO_MAXIMUM;

        // Values arrive while the keys are scored, and the next keys while the values are added.
        let has_queries = thread / WARP * SIDE < work.count;
        let mut sums = zeros::<f32>(comptime!(dim / 2 + 4));
        while first < work.end {
            let mut weights = zeros::<u32>(STEP / 4);
            finish_copies();
            sync_cube();
            fetch(values, first, &mut held, values_at, comptime!(value_words(dim)), kind, dim);
            if has_queries {
                let mut scores = score(&queries, &held, keys_at, dim);
                #[unroll]
                for half in 0..2usize {
                    mask(&mut scores, &table, own_query(), first, half);
                    weigh(&scores, &mut maxima, &mut sums, &mut weights, half, dim);
                }
            }
            finish_copies();
            sync_cube();
            first += STEP;
            if first < work.end {
                fetch(keys, first, &mut held, keys_at, comptime!(key_words(dim)), kind, dim);
            }
            if has_queries {
                add_values(&weights, &held, values_at, &mut sums, dim);
            }
        }

        #[unroll]
        for half in 0..2usize {
            store_part(&maxima, &sums, &table, parts, folds, half, dim);
        }
        if !folds {
            break;
        }
        run += 1usize;
        sync_cube();
    }
}
