//! The runs of [`attention_mma`](super::attention_mma) with the same bits, for batches too small to fill the device.
//!
//! There, one warp walks through the steps of a run, and waits for each step's rows in turn. Here a cube loads a whole
//! run at once, and each warp scores one step. The warps then exchange their maxima, which gives each the state of the
//! online softmax at its step. Last, each warp adds the values of all steps in order, for eight columns. Several cubes
//! divide the columns of a head, and each scores the keys again.
//!
//! For a single row, the kernel can also do the work of `append`: see [`new_row`](super::new_row).

use cubecl::prelude::*;

use super::{
    attention::{Assignment, Pages, RUN, View, assign, entry_place},
    attention_mma::{
        FIELDS, FIRST_PART, FROM, HEAD, NO_MAXIMUM, ONES, RUN_INDEX, SIDE, STEP, Two, UNTIL, WARP, describe_query,
        field, mask, softmax_state, step_maximum, to_weights, two, zeros,
    },
    attention_ptx::{exp2, finish_copies, load_matrices, multiply_add, pack, start_copy},
    hints::await_inputs,
    new_row::{NewRow, RowMemory, load_constants, load_heads, prepare, row_memory, store_row, thread_values},
    product::Quad,
};

const STEPS: usize = RUN / STEP;
pub const THREADS: usize = STEPS * WARP;
/// Queries per cube.
pub const QUERIES: usize = SIDE;
/// The columns of values that a cube may take.
pub const COLUMNS: [usize; 2] = [32, 64];
/// A thread's words of the weights of one step.
const WEIGHT_WORDS: usize = STEP / 4;

/// Starts to copy `columns` values from `first_column` on, of the run's entries `first..end`.
#[cube]
fn load_values(
    values: &Array<u32>,
    places: &SharedMemory<u32>,
    first: usize,
    end: usize,
    first_column: usize,
    held: &mut SharedMemory<u32>,
    #[comptime] columns: usize,
) {
    let quads = comptime!(columns / 8);
    let word = UNIT_POS as usize % quads * 4usize;
    #[unroll]
    for turn in 0..quads {
        let entry = UNIT_POS as usize / quads + comptime!(turn * THREADS / quads);
        if entry >= first && entry < end {
            let from = places[entry] as usize + first_column / 2usize + word;
            start_copy(values, from, held, entry * comptime!(columns / 2 + 4) + word, 0usize);
        }
    }
}

/// The entry of this thread's key in the first block of its warp's step.
#[cube]
fn first_key() -> usize {
    UNIT_POS as usize / WARP * STEP + UNIT_POS as usize % WARP / 4usize
}

/// This thread's words of the keys of its warp's step: a quad of every 32 columns, for each block of eight keys. If the
/// kernel `appends`, those of the entries from `stored` on are undefined.
#[cube]
fn load_keys(
    keys: &Array<Quad>,
    places: &SharedMemory<u32>,
    stored: usize,
    #[comptime] appends: bool,
    #[comptime] dim: usize,
) -> Array<u32> {
    let first_entry = first_key();
    let mut words = Array::<u32>::new(comptime!(dim / 2));
    #[unroll]
    for block in 0..STEP / 8 {
        let entry = first_entry + comptime!(8 * block);
        let from = places[entry] as usize / 4usize + UNIT_POS as usize % 4usize;
        let mut is_stored = true;
        if comptime!(appends) {
            is_stored = entry < stored;
        }
        if is_stored {
            #[unroll]
            for chunk in 0..comptime!(dim / 32) {
                let quad = keys[from + comptime!(4 * chunk)];
                #[unroll]
                for word in 0..4usize {
                    words[comptime!(4 * (chunk * STEP / 8 + block) + word)] = quad[word];
                }
            }
        }
    }
    words
}

/// The first entry whose place is that of the last visible one, since entries outside `start..end` repeat the nearest.
#[cube]
fn first_at_last_place(work: &Assignment) -> usize {
    select(work.start + 1usize < work.end, work.end - 1usize, 0usize)
}

/// Completes the `words` of [`load_keys`] with the new row's key, for the entries from `stored` on.
#[cube]
fn repeat_new_key(memory: &RowMemory, stored: usize, words: &mut Array<u32>, #[comptime] dim: usize) {
    let first_entry = first_key();
    let from = UNIT_POS as usize % 4usize * 4usize;
    #[unroll]
    for block in 0..STEP / 8 {
        if first_entry + comptime!(8 * block) >= stored {
            #[unroll]
            for index in 0..comptime!(dim / 8) {
                let to = comptime!(4 * (index / 4 * STEP / 8 + block) + index % 4);
                words[to] = memory.words[from + comptime!(index / 4 * 16 + index % 4)];
            }
        }
    }
}

/// Like [`load_values`], but all entries get the new row's value.
#[cube]
fn repeat_new_value(
    memory: &RowMemory,
    first: usize,
    end: usize,
    first_column: usize,
    held: &mut SharedMemory<u32>,
    #[comptime] columns: usize,
    #[comptime] dim: usize,
) {
    let row_words = comptime!(columns / 2);
    let word = UNIT_POS as usize % row_words;
    let value = memory.words[first_column / 2usize + word + comptime!(dim / 2)];
    let mut entry = first + UNIT_POS as usize / row_words;
    while entry < end {
        held[entry * comptime!(row_words + 4) + word] = value;
        entry += comptime!(THREADS / row_words);
    }
}

/// Rounds the cube's queries to f16, scaled by `factor`, into rows of `dim / 2 + 16` words.
#[cube]
fn stage_queries(
    q: &Array<f32>,
    table: &SharedMemory<u32>,
    factor: f32,
    held: &mut SharedMemory<u32>,
    #[comptime] dim: usize,
) {
    let threads = comptime!(THREADS / QUERIES);
    let query = UNIT_POS as usize / threads;
    let lane = UNIT_POS as usize % threads;
    let from = table[query * FIELDS + HEAD] as usize * dim + 2usize * lane;
    let mut values = Array::<f32>::new(comptime!(dim / threads));
    #[unroll]
    for index in 0..comptime!(dim / threads) {
        values[index] = q[from + comptime!(index / 2 * 2 * threads + index % 2)] * factor;
    }
    #[unroll]
    for turn in 0..comptime!(dim / 2 / threads) {
        let to = query * comptime!(dim / 2 + 16) + lane + comptime!(turn * threads);
        held[to] = pack(values[comptime!(2 * turn)], values[comptime!(2 * turn + 1)]);
    }
}

/// The scores of the staged `queries` with this warp's `keys`.
#[cube]
fn score(queries: &SharedMemory<u32>, keys: &Array<u32>, #[comptime] dim: usize) -> Array<f32> {
    let own_at = UNIT_POS as usize % WARP / 4usize * comptime!(dim / 2 + 16) + UNIT_POS as usize % 4usize * 4usize;
    let mut scores = zeros::<f32>(STEP / 2);
    let mut own = zeros::<u32>(8usize);
    #[unroll]
    for chunk in 0..comptime!(dim / 32) {
        #[unroll]
        for index in 0..8usize {
            own[index] = queries[own_at + comptime!(index % 2 * 8 * (dim / 2 + 16) + 16 * chunk + index / 2)];
        }
        #[unroll]
        for index in 0..2 * STEP / 8 {
            let part = comptime!(index / (STEP / 8));
            let block = comptime!(index % (STEP / 8));
            let keys_at = comptime!(4 * (chunk * STEP / 8 + block) + 2 * part);
            multiply_add(&own, keys, &mut scores, comptime!(4 * part), keys_at, comptime!(4 * block));
        }
    }
    scores
}

/// The per-step values that warps exchange.
#[derive(CubeType)]
struct Steps {
    /// `[STEPS, QUERIES]`: the highest score of a step, and the factor by which it rescales the earlier sums.
    maxima: SharedMemory<f32>,
    corrections: SharedMemory<f32>,
    /// `[STEPS, WEIGHT_WORDS, WARP]`
    weights: SharedMemory<u32>,
}

/// The highest score of the query in `half`, in the first `count` steps.
#[cube]
fn maximum(steps: &Steps, count: usize, #[comptime] half: usize) -> f32 {
    let query = UNIT_POS as usize % WARP / 4usize + comptime!(8 * half);
    let mut highest = f32::new(NO_MAXIMUM);
    #[unroll]
    for step in 0..STEPS {
        highest = select(step < count, max(highest, steps.maxima[step * QUERIES + query]), highest);
    }
    highest
}

/// The weighted sums of the warp's eight columns over the steps `first..end`, and then the sums of the weights.
#[cube]
fn add_values(
    steps: &Steps,
    held: &SharedMemory<u32>,
    first: usize,
    end: usize,
    #[comptime] columns: usize,
) -> Array<f32> {
    let lane = UNIT_POS as usize % WARP;
    let mut sums = zeros::<f32>(8usize);
    let mut weights = zeros::<u32>(WEIGHT_WORDS);
    let mut values = zeros::<u32>(4usize);
    let mut ones = Array::<u32>::new(2usize);
    ones[0usize] = ONES;
    ones[1usize] = ONES;
    for step in first..end {
        let own_row = (step * STEP + lane) * comptime!(columns / 2 + 4) + UNIT_POS as usize / WARP * 4usize;
        load_matrices(held, own_row, &mut values, true);
        #[unroll]
        for word in 0..WEIGHT_WORDS {
            weights[word] = steps.weights[(step * WEIGHT_WORDS + word) * WARP + lane];
        }
        #[unroll]
        for index in 0..8usize {
            sums[index] *= steps.corrections[step * QUERIES + lane / 4usize + comptime!(index / 2 % 2 * 8)];
        }
        #[unroll]
        for entries in 0..STEP / SIDE {
            multiply_add(&weights, &values, &mut sums, comptime!(4 * entries), comptime!(2 * entries), 0usize);
            multiply_add(&weights, &ones, &mut sums, comptime!(4 * entries), 0usize, 4usize);
        }
    }
    sums
}

/// Like [`run_mma`](super::attention_mma::run_mma) on an F16 cache, with [`QUERIES`] queries and `columns` values in a
/// cube. `CUBE_POS_X` counts the cubes of each run in turn.
///
/// If it `appends`, the batch is the single `row`, which is not in the cache yet, and `q` is as it was projected. Otherwise
/// the kernel writes to neither `keys` nor `values`, and does not read `row`.
#[cube(launch_unchecked)]
pub fn run_split(
    q: &Array<f32>,
    keys: &mut Array<Quad>,
    values: &mut Array<u32>,
    pages: &Pages,
    tiles: &Array<u32>,
    row: &NewRow,
    parts: &mut Array<Two>,
    view: &View,
    first_tile: u32,
    runs: u32,
    heads: u32,
    scale: f32,
    #[comptime] listed: bool,
    #[comptime] appends: bool,
    #[comptime] normed: bool,
    #[comptime] columns: usize,
    #[comptime] dim: usize,
) {
    let mut places = SharedMemory::<u32>::new(RUN);
    let mut table = SharedMemory::<u32>::new_aligned(QUERIES * FIELDS, 16usize);
    let mut queries = SharedMemory::<u32>::new_aligned(comptime!(QUERIES * (dim / 2 + 16)), 16usize);
    let mut held = SharedMemory::<u32>::new_aligned(comptime!(RUN * (columns / 2 + 4)), 16usize);
    let mut steps = Steps {
        maxima: SharedMemory::<f32>::new(STEPS * QUERIES),
        corrections: SharedMemory::<f32>::new(STEPS * QUERIES),
        weights: SharedMemory::<u32>::new(STEPS * WEIGHT_WORDS * WARP),
    };
    let mut memory = row_memory(dim);
    let thread = UNIT_POS as usize;
    let warp = thread / WARP;
    let lane = thread % WARP;
    let first_column = CUBE_POS_X as usize % comptime!(dim / columns) * columns;
    // Tables are uploaded, but a list of groups may come from the previous kernel.
    if comptime!(listed) {
        await_inputs();
    }
    let run = CUBE_POS_X as usize / comptime!(dim / columns);
    let work = assign(pages, tiles, view, first_tile, heads, run, listed, QUERIES);
    let has_work = work.count > 0usize && work.start < work.end;
    if has_work {
        describe_query(&work, pages, view, runs, &mut table, QUERIES);
        places[thread] =
            entry_place(&work, pages, tiles, view, min(max(thread, work.start), work.end - 1usize), listed);
        // Only instructions that CubeCL does not see write `held`, and it declares only what it sees used.
        held[thread * comptime!(columns / 2 + 4) + comptime!(columns / 2)] = 0u32;
        if comptime!(appends) {
            load_constants(row, &mut memory, normed, dim);
        }
    }
    // The cache has the entries before `stored`.
    let mut sees_row = false;
    if comptime!(appends) {
        sees_row = work.origin + work.end == pages.spans[0usize] as usize;
    }
    let stored = select(sees_row, first_at_last_place(&work), RUN);
    sync_cube();
    await_inputs();
    if has_work {
        let first_step = work.start / STEP;
        let end_step = (work.end + (STEP - 1)) / STEP;
        let has_step = warp >= first_step && warp < end_step;
        // The projections are loaded first, so that they are prepared while the run arrives.
        let mut projected = Array::<f32>::new(comptime!(thread_values(dim)));
        if comptime!(appends) {
            load_heads(q, row, &table, work.kv_head, &mut projected, dim);
        }
        load_values(values, &places, first_step * STEP, min(end_step * STEP, stored), first_column, &mut held, columns);
        let mut own_keys = load_keys(keys, &places, stored, appends, dim);
        let factor = scale * 1.442_695f32;
        if comptime!(appends) {
            prepare(row, &projected, factor, sees_row, &mut memory, &mut queries, normed, dim);
        } else {
            stage_queries(q, &table, factor, &mut queries, dim);
        }
        sync_cube();
        if comptime!(appends) {
            if sees_row {
                repeat_new_key(&memory, stored, &mut own_keys, dim);
                let first_new = max(first_step * STEP, stored);
                repeat_new_value(&memory, first_new, end_step * STEP, first_column, &mut held, columns, dim);
                if first_column == 0usize && work.first_query == 0usize {
                    store_row(&memory, places[work.end - 1usize] as usize, keys, values, dim);
                }
            }
        }

        // A step without entries scores copies of the nearest key, which no query sees.
        let mut scores = score(&queries, &own_keys, dim);
        #[unroll]
        for half in 0..2usize {
            mask(&mut scores, &table, lane / 4usize, warp * STEP, half);
            steps.maxima[warp * QUERIES + lane / 4usize + comptime!(8 * half)] = step_maximum(&scores, half);
        }
        sync_cube();
        if has_step {
            let mut weights = zeros::<u32>(WEIGHT_WORDS);
            #[unroll]
            for half in 0..2usize {
                let highest = maximum(&steps, warp + 1usize, half);
                let correction = exp2(maximum(&steps, warp, half) - highest);
                steps.corrections[warp * QUERIES + lane / 4usize + comptime!(8 * half)] = correction;
                to_weights(&scores, highest, &mut weights, half);
            }
            #[unroll]
            for word in 0..WEIGHT_WORDS {
                steps.weights[(warp * WEIGHT_WORDS + word) * WARP + lane] = weights[word];
            }
        }
        finish_copies();
        sync_cube();

        if 8usize * warp < columns {
            let sums = add_values(&steps, &held, first_step, end_step, columns);
            let pair = first_column / 2usize + 4usize * warp + lane % 4usize;
            #[unroll]
            for half in 0..2usize {
                if field(&table, lane / 4usize, half, FROM) < field(&table, lane / 4usize, half, UNTIL) {
                    let first_part = field(&table, lane / 4usize, half, FIRST_PART);
                    let part = (first_part + field(&table, lane / 4usize, half, RUN_INDEX)) * comptime!(dim / 2 + 1);
                    parts[part + pair] = two(sums[comptime!(2 * half)], sums[comptime!(2 * half + 1)]);
                    if pair == 0usize {
                        let state = softmax_state(maximum(&steps, STEPS, half), sums[comptime!(4 + 2 * half)]);
                        parts[part + comptime!(dim / 2)] = state;
                    }
                }
            }
        }
    }
}
