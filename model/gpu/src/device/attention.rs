//! Split-KV causal attention over a paged cache, with the arithmetic of the CPU kernels.
//!
//! A layer's keys and values are separate buffers, each `[pages, kv_heads, page_tokens, row]`, where a row is one head
//! in the format of `coel_kernels::kv`. A session's positions are split from its start into *runs* of [`RUN`]. Each run
//! has its own softmax, and the results are [folded](fold) in ascending order. Many cubes can thus work on one row of a
//! long session, and the summation order depends only on the row's position. With a sliding window, a row's first run
//! starts at the window, and earlier runs are skipped. In sparse attention, runs count the entries of a row's list
//! instead: see [`View`].
//!
//! A cube reads its run once for [`QUERIES`] queries: adjacent rows of a prompt, and heads that share a KV head. Large
//! heads pass through shared memory in pieces, which does not change the summation order. A latent cache has no values,
//! so the first `value_dim` elements of its keys are used instead.

use cubecl::prelude::*;

use super::{
    dot::{Language, cuda_half_to_f32},
    hints::unroll_next,
    numbers::{exp, half_to_f32, sigmoid, tree},
    quantize::{self, emit},
};

/// Positions per run, and threads per cube.
pub const RUN: usize = 256;
/// Queries per cube, and the most rows in a tile.
pub const QUERIES: usize = 8;
/// Partial sums per dot product, and per sum of exponentials.
const LANES: usize = 16;
/// Threads per query, and positions in shared memory at a time.
const SHARE: usize = RUN / QUERIES;
/// The most values of a head in shared memory at a time. It keeps all queries, [`SHARE`] positions and the other arrays
/// below the 32 KiB shared memory limit.
const PIECE: usize = 128;
/// A thread keeps one of the [`LANES`] partial sums for this many queries by this many keys in registers.
const SIDE: usize = 4;
/// The distance between the partial sums of a score in shared memory. It is odd to avoid bank conflicts.
const LANE_STRIDE: usize = RUN + 1;

/// Cache precisions. A word holds one F32, two F16 or four Q8 values, and a Q8 row starts with its scale.
pub const F32: u32 = 0;
pub const F16: u32 = 1;
pub const Q8: u32 = 2;

/// A batch's page table and the cache's dimensions.
#[derive(CubeLaunch, CubeType)]
pub struct Pages {
    /// For each row, its visible position count (including its own) and the offset of its session's page list in this
    /// array.
    pub spans: Array<u32>,
    pub kv_heads: u32,
    pub page_tokens: u32,
    pub row_words: u32,
}

/// The cache offset of `head` at `position` of a row's session, in words.
#[cube]
pub fn place(pages: &Pages, row: usize, position: usize, head: usize) -> usize {
    let tokens = pages.page_tokens as usize;
    let page = pages.spans[pages.spans[2usize * row + 1usize] as usize + position / tokens] as usize;
    ((page * pages.kv_heads as usize + head) * tokens + position % tokens) * pages.row_words as usize
}

/// The list of stored rows that a query attends to in one cache. It has `group_rows` rows for each complete group of
/// `ratio` positions, up to `groups_max` groups, followed by the rows of the incomplete group. Only the last `window`
/// entries are visible.
///
/// `group_rows` is `ratio` if the cache has a row per position, and 1 if it has a row per group. Dense attention has a
/// ratio of 1.
#[derive(CubeLaunch, CubeType)]
pub struct View {
    pub window: u32,
    pub ratio: u32,
    pub group_rows: u32,
    pub groups_max: u32,
    /// The index of this cache's first run among a head's partial results.
    pub first_part: u32,
}

/// The visible range of a row's list. `seen` is the row's position plus one.
#[cube]
fn extent(view: &View, seen: u32) -> (usize, usize) {
    let end = min(seen / view.ratio, view.groups_max) * view.group_rows + seen % view.group_rows;
    ((end - min(end, view.window)) as usize, end as usize)
}

/// The range of a row's visible entries in the run that starts at `origin`, relative to `origin`.
#[cube]
fn visible(pages: &Pages, row: usize, origin: usize, view: &View) -> (usize, usize) {
    let (first, end) = extent(view, pages.spans[2usize * row]);
    (min(max(first, origin) - origin, RUN), min(max(end, origin) - origin, RUN))
}

/// The index of the first run that is visible to a row.
#[cube]
fn first_run(pages: &Pages, row: usize, view: &View) -> usize {
    let (first, _end) = extent(view, pages.spans[2usize * row]);
    first / RUN
}

/// The cache position of `entry` in a row's list. The result is clamped to the cache, because `chosen` may hold garbage
/// after a failed launch.
#[cube]
fn listed_position(pages: &Pages, row: usize, entry: u32, view: &View, chosen: &Array<u32>) -> usize {
    let complete_groups = pages.spans[2usize * row] / view.ratio;
    let slot = entry / view.group_rows;
    let chosen_group =
        f32::reinterpret(chosen[row * view.groups_max as usize + min(slot, view.groups_max - 1u32) as usize]);
    // A slot past the chosen groups belongs to the incomplete group, which follows the complete ones.
    let group = select(
        slot < min(complete_groups, view.groups_max),
        min(u32::cast_from(max(chosen_group, 0.0f32)), complete_groups - 1u32),
        complete_groups,
    );
    (group * view.group_rows + entry % view.group_rows) as usize
}

/// The first row of `tile`. If `listed`, each row is its own tile.
#[cube]
fn first_row(tiles: &Array<u32>, tile: usize, #[comptime] listed: bool) -> usize {
    if comptime!(listed) { tile } else { tiles[tile] as usize }
}

/// The queries and the run of one cube.
#[derive(CubeType)]
pub struct Assignment {
    tile: usize,
    heads: usize,
    heads_per_kv: usize,
    pub kv_head: usize,
    /// The first row of the launch.
    first_row: usize,
    /// This KV head's queries are numbered row by row.
    pub first_query: usize,
    last_query: usize,
    /// The number of queries. It is zero in a cube beyond the end of its tile.
    pub count: usize,
    /// The run starts at entry `origin`. The queries together see `start..end` of the run.
    pub origin: usize,
    pub start: usize,
    pub end: usize,
}

/// The work of this cube, in a launch whose cubes take up to `queries_max` queries. `run` counts from the first run that
/// the queries see. See [`run`] for the rest of the grid.
#[cube]
pub fn assign(
    pages: &Pages,
    tiles: &Array<u32>,
    view: &View,
    first_tile: u32,
    heads: u32,
    run: usize,
    #[comptime] listed: bool,
    #[comptime] queries_max: usize,
) -> Assignment {
    let heads_per_kv = (heads / pages.kv_heads) as usize;
    let cubes_per_kv = (CUBE_COUNT_Y / pages.kv_heads) as usize;
    // Later rows see more, so their cubes start first.
    let tile = (first_tile + CUBE_COUNT_Z - 1u32 - CUBE_POS_Z) as usize;
    let end_query = first_row(tiles, tile + 1usize, listed) * heads_per_kv;
    let earlier_queries = CUBE_POS_Y as usize % cubes_per_kv * queries_max;
    let first_query = min(first_row(tiles, tile, listed) * heads_per_kv + earlier_queries, end_query);
    let count = min(end_query - first_query, queries_max);
    let last_query = first_query + count - 1usize;
    let origin = (first_run(pages, min(first_query, last_query) / heads_per_kv, view) + run) * RUN;
    let (start, _first_end) = visible(pages, min(first_query, last_query) / heads_per_kv, origin, view);
    let (_last_start, end) = visible(pages, last_query / heads_per_kv, origin, view);
    Assignment {
        tile,
        heads: heads as usize,
        heads_per_kv,
        kv_head: CUBE_POS_Y as usize / cubes_per_kv,
        first_row: first_row(tiles, first_tile as usize, listed),
        first_query,
        last_query,
        count,
        origin,
        start,
        end,
    }
}

/// One query of a cube.
#[derive(CubeType)]
pub struct Query {
    /// The index among all heads of the batch.
    pub head: usize,
    /// The query sees `from..until` of the run. If that is empty, it must not write a partial result.
    pub from: usize,
    pub until: usize,
    /// The index of its first partial result, and the number of earlier runs that it sees.
    pub first_part: usize,
    pub run: usize,
}

/// Query `index` of a cube. An index beyond the last query gets that query's head, and sees nothing.
#[cube]
pub fn query_at(work: &Assignment, pages: &Pages, view: &View, runs: u32, index: usize) -> Query {
    let query = min(work.first_query + index, work.last_query);
    let row = query / work.heads_per_kv;
    let head = row * work.heads + work.kv_head * work.heads_per_kv + query % work.heads_per_kv;
    let (from, until) = visible(pages, row, work.origin, view);
    let first_part = (head - work.first_row * work.heads) * runs as usize + view.first_part as usize;
    let run = work.origin / RUN - first_run(pages, row, view);
    Query { head, from, until: select(index < work.count, until, from), first_part, run }
}

/// The cache offset of entry `index` of a cube's run, which must be within `start..end`.
#[cube]
pub fn entry_place(
    work: &Assignment,
    pages: &Pages,
    tiles: &Array<u32>,
    view: &View,
    index: usize,
    #[comptime] listed: bool,
) -> u32 {
    let position = if comptime!(listed) {
        listed_position(pages, work.tile, (work.origin + index) as u32, view, tiles)
    } else {
        work.origin + index
    };
    place(pages, work.last_query / work.heads_per_kv, position, work.kv_head) as u32
}

/// Converts columns `offset..offset + piece` of `count` stored rows to f32, into `held [count, piece + 1]`. The rows'
/// offsets are `places[first..]`. Columns beyond `dim` are undefined.
#[cube]
fn widen(
    cache: &Array<u32>,
    places: &SharedMemory<u32>,
    first: usize,
    count: usize,
    offset: usize,
    held: &mut SharedMemory<f32>,
    #[comptime] language: Language,
    #[comptime] kind: u32,
    #[comptime] piece: usize,
    #[comptime] dim: usize,
) {
    let per_word = comptime!(1usize << kind);
    let words = comptime!(piece.div_ceil(per_word));
    // Issue a thread's loads together, before the first is used. A head in several pieces leaves fewer registers.
    let together = comptime!((SHARE * words).div_ceil(RUN).min(if dim > piece { 4 } else { 8 }));
    let mut next = UNIT_POS as usize;
    while next < count * words {
        let mut loaded = Array::<u32>::new(together);
        #[unroll]
        for turn in 0..together {
            let index = min(next + turn * RUN, count * words - 1usize);
            let at = places[first + index / words] as usize;
            let word = min(offset / per_word + index % words, comptime!((dim - 1) / per_word));
            loaded[turn] = cache[at + comptime!(usize::from(kind == Q8)) + word];
        }
        #[unroll]
        for turn in 0..together {
            let position = next / words;
            #[unroll]
            for part in 0..per_word {
                let index = next % words * per_word + part;
                if position < count && index < piece {
                    held[position * comptime!(piece + 1) + index] = if comptime!(kind == F32) {
                        f32::reinterpret(loaded[turn])
                    } else if comptime!(kind == F16 && language == Language::Cuda) {
                        f32::reinterpret(cuda_half_to_f32(loaded[turn] >> comptime!(16 * part as u32)))
                    } else if comptime!(kind == F16) {
                        half_to_f32((loaded[turn] >> comptime!(16 * part as u32)) & 0xFFFFu32)
                    } else {
                        let byte = i32::reinterpret(loaded[turn] << comptime!(24 - 8 * part as u32)) >> 24i32;
                        f32::cast_from(byte) * f32::reinterpret(cache[places[first + position] as usize])
                    };
                }
            }
            next += RUN;
        }
    }
}

/// Copies columns `offset..offset + piece` of `head` from `q` to this thread's query in shared memory.
#[cube]
fn load_query(
    q: &Array<f32>,
    head: usize,
    offset: usize,
    queries: &mut SharedMemory<f32>,
    #[comptime] piece: usize,
    #[comptime] dim: usize,
) {
    let query = UNIT_POS as usize / SHARE;
    let lane = UNIT_POS as usize % SHARE;
    for turn in 0..(min(dim - offset, piece) + (SHARE - 1) - lane) / SHARE {
        queries[query * piece + turn * SHARE + lane] = q[head * dim + offset + turn * SHARE + lane];
    }
}

/// The first query and the first key of this thread's register tile. The halves of a warp are sixteen keys apart, so
/// they use different banks.
#[cube]
fn corner() -> (usize, usize) {
    let tile = UNIT_POS as usize / LANES;
    (tile / 8usize * SIDE, tile % 2usize * LANES + tile % 8usize / 2usize * SIDE)
}

/// Adds the products in this thread's lane of the first `count` columns of a piece to its tile of partial `sums`.
#[cube]
fn add_products(
    queries: &SharedMemory<f32>,
    keys: &SharedMemory<f32>,
    sums: &mut Array<f32>,
    #[comptime] piece: usize,
    #[comptime] count: usize,
) {
    let (first_query, first_key) = corner();
    for step in 0..comptime!(count.div_ceil(LANES)) {
        let column = step * LANES + UNIT_POS as usize % LANES;
        if column < count {
            let mut loaded = Array::<f32>::new(SIDE);
            #[unroll]
            for key in 0..SIDE {
                loaded[key] = keys[(first_key + key) * comptime!(piece + 1) + column];
            }
            #[unroll]
            for query in 0..SIDE {
                let factor = queries[(first_query + query) * piece + column];
                #[unroll]
                for key in 0..SIDE {
                    sums[query * SIDE + key] = fma(factor, loaded[key], sums[query * SIDE + key]);
                }
            }
        }
    }
}

/// Writes this thread's tile of partial `sums` to `held [LANES, LANE_STRIDE]`, where each score has a column.
#[cube]
fn share_sums(sums: &Array<f32>, held: &mut SharedMemory<f32>) {
    let (first_query, first_key) = corner();
    let at = UNIT_POS as usize % LANES * LANE_STRIDE + first_query * SHARE + first_key;
    #[unroll]
    for index in 0..SIDE * SIDE {
        held[at + comptime!(index / SIDE * SHARE + index % SIDE)] = sums[index];
    }
}

/// Reduces the sixteen partial sums in this thread's column of `held` in the fixed tree order.
#[cube]
fn total(held: &SharedMemory<f32>) -> f32 {
    let mut sums = Array::<f32>::new(LANES);
    #[unroll]
    for lane in 0..LANES {
        sums[lane] = held[UNIT_POS as usize + lane * LANE_STRIDE];
    }
    #[unroll]
    for level in 0..4usize {
        #[unroll]
        for lane in 0..comptime!(8usize >> level) {
            sums[lane] += sums[comptime!(lane + (8 >> level))];
        }
    }
    sums[0usize]
}

/// Computes partial attention for each run (`CUBE_POS_X`, from the first visible one) and tile (`CUBE_POS_Z`, down to
/// `first_tile`). `parts [rows, heads, runs, value_dim + 2]` receives the unnormalized weighted sum of values, the
/// highest score, and the sum of exponentials.
///
/// `tiles` has the first row of each tile, then the end of the last tile. `CUBE_POS_Y` selects a KV head and a group of
/// eight of the tile's queries. If `listed`, each row is its own tile, and `tiles` holds the rows' chosen groups
/// instead.
#[cube(launch_unchecked)]
pub fn run(
    q: &Array<f32>,
    keys: &Array<u32>,
    values: &Array<u32>,
    pages: &Pages,
    tiles: &Array<u32>,
    parts: &mut Array<f32>,
    view: &View,
    first_tile: u32,
    runs: u32,
    heads: u32,
    scale: f32,
    #[comptime] listed: bool,
    #[comptime] language: Language,
    #[comptime] kind: u32,
    #[comptime] dim: usize,
    #[comptime] value_dim: usize,
) {
    let piece = comptime!(dim.min(PIECE));
    let last_piece_at = comptime!((dim - 1) / piece * piece);
    let thread_outputs = comptime!(piece.div_ceil(SHARE));
    let work = assign(pages, tiles, view, first_tile, heads, CUBE_POS_X as usize, listed, QUERIES);
    let count = work.count;
    let start = work.start;
    let end = work.end;
    if count > 0usize && start < end {
        let mut queries = SharedMemory::<f32>::new_aligned(comptime!(QUERIES * piece), 16usize);
        // Keys, partial sums and values take turns here.
        let mut held = SharedMemory::<f32>::new(comptime!((SHARE * (piece + 1)).max(LANES * LANE_STRIDE)));
        let mut places = SharedMemory::<u32>::new(RUN);
        let mut weights = SharedMemory::<f32>::new(QUERIES * RUN);
        let mut lanes = SharedMemory::<f32>::new(RUN);
        let thread = UNIT_POS as usize;
        let query = thread / SHARE;
        let lane = thread % SHARE;
        let own = query_at(&work, pages, view, runs, query);
        let head = own.head;
        let from = own.from;
        let until = own.until;
        let part = (own.first_part + own.run) * comptime!(value_dim + 2);
        if comptime!(dim == piece) {
            load_query(q, head, 0usize, &mut queries, piece, dim);
        }
        if thread >= start && thread < end {
            places[thread] = entry_place(&work, pages, tiles, view, thread, listed);
        }
        sync_cube();

        // Score the keys, `SHARE` positions at a time.
        let (corner_query, corner_key) = corner();
        let mut max_score = f32::new(-3.0e38f32);
        let mut first = start;
        while first < end {
            let positions = min(end - first, SHARE);
            // A thread's register tile may reach beyond the last query or key. Those sums are never read.
            let has_scores = corner_query < count && corner_key < positions;
            let mut sums = Array::<f32>::new(SIDE * SIDE);
            #[unroll]
            for index in 0..SIDE * SIDE {
                sums[index] = 0.0f32;
            }
            if comptime!(dim > piece) {
                for index in 0..comptime!((dim - 1) / piece) {
                    load_query(q, head, index * piece, &mut queries, piece, dim);
                    widen(keys, &places, first, positions, index * piece, &mut held, language, kind, piece, dim);
                    sync_cube();
                    if has_scores {
                        add_products(&queries, &held, &mut sums, piece, piece);
                    }
                    sync_cube();
                }
                load_query(q, head, last_piece_at, &mut queries, piece, dim);
            }
            widen(keys, &places, first, positions, last_piece_at, &mut held, language, kind, piece, dim);
            sync_cube();
            if has_scores {
                add_products(&queries, &held, &mut sums, piece, comptime!(dim - last_piece_at));
            }
            sync_cube();
            if has_scores {
                share_sums(&sums, &mut held);
            }
            sync_cube();
            if first + lane >= from && first + lane < until {
                let score = total(&held) * scale;
                weights[query * RUN + first + lane] = score;
                max_score = max(max_score, score);
            }
            sync_cube();
            first += SHARE;
        }
        // Find each query's highest score, then replace the scores by their exponentials and sum those.
        lanes[thread] = max_score;
        sync_cube();
        for other in 0..SHARE {
            max_score = max(max_score, lanes[query * SHARE + other]);
        }
        sync_cube();
        if lane < LANES {
            let mut sum = 0.0f32;
            for turn in 0..(until - from + (LANES - 1) - lane) / LANES {
                let at = query * RUN + from + turn * LANES + lane;
                let weight = exp(weights[at] - max_score);
                weights[at] = weight;
                sum += weight;
            }
            lanes[thread] = sum;
        }
        sync_cube();
        if lane == 0usize && from < until {
            parts[part + value_dim] = max_score;
            parts[part + value_dim + 1usize] = tree(&lanes, thread);
        }

        // From here on, a thread keeps every 32nd output of its query in registers, and reads each weight once for all.
        for index in 0..comptime!(value_dim.div_ceil(piece)) {
            let offset = index * piece;
            let mut sums = Array::<f32>::new(thread_outputs);
            #[unroll]
            for output in 0..thread_outputs {
                sums[output] = 0.0f32;
            }
            let mut first = start;
            while first < end {
                widen(values, &places, first, min(end - first, SHARE), offset, &mut held, language, kind, piece, dim);
                sync_cube();
                for position in max(from, first)..min(until, first + SHARE) {
                    let weight = weights[query * RUN + position];
                    let row = (position - first) * comptime!(piece + 1);
                    #[unroll]
                    for output in 0..thread_outputs {
                        let column = min(output * SHARE + lane, comptime!(piece - 1));
                        sums[output] = fma(weight, held[row + column], sums[output]);
                    }
                }
                sync_cube();
                first += SHARE;
            }
            #[unroll]
            for output in 0..thread_outputs {
                let column = offset + output * SHARE + lane;
                if from < until && column < value_dim {
                    parts[part + column] = sums[output];
                }
            }
        }
    }
}

/// The index range of one view's runs among a head's partial results.
#[cube]
fn parts_of(view: &View, seen: u32) -> (usize, usize) {
    let (first, end) = extent(view, seen);
    (view.first_part as usize, view.first_part as usize + (end + (RUN - 1)) / RUN - first / RUN)
}

/// The factors that bring the runs so far and the next one to a common highest score.
#[derive(CubeType)]
pub struct Factors {
    earlier: f32,
    next: f32,
}

/// The factors for runs whose highest scores are `earlier` and `next`.
#[cube]
pub fn factors(earlier: f32, next: f32) -> Factors {
    let ratio = exp(-f32::abs(next - earlier));
    Factors { earlier: select(next > earlier, ratio, 1.0f32), next: select(next > earlier, 1.0f32, ratio) }
}

/// Adds a sum of the next run to that of the earlier ones.
#[cube]
pub fn fold(earlier: f32, next: f32, factors: &Factors) -> f32 {
    fma(next, factors.next, earlier * factors.earlier)
}

/// Folds the runs of rows `first..end` and quantizes the result, with one thread per value. A head has at most `runs`
/// partial results, and at least one of the first view. If `has_sinks`, its softmax has one extra logit without a value.
/// If `gated`, each value is multiplied by the sigmoid of its `gate`.
#[cube(launch_unchecked)]
pub fn combine(
    parts: &Array<f32>,
    spans: &Array<u32>,
    sinks: &Array<f32>,
    gate: &Array<f32>,
    out: &mut Array<u32>,
    views: &Sequence<View>,
    int8_at: u32,
    first: u32,
    end: u32,
    heads: u32,
    runs: u32,
    #[comptime] has_sinks: bool,
    #[comptime] gated: bool,
    #[comptime] dim: usize,
) {
    let width = heads as usize * dim;
    let part_words = comptime!(dim + 2);
    let thread = CUBE_POS * quantize::THREADS + UNIT_POS as usize;
    let value = min(thread, (end - first) as usize * width - 1usize);
    let seen = spans[2usize * (first as usize + value / width)];
    let head_at = value / dim * runs as usize * part_words;
    let mut own_gate = 0.0f32;
    if comptime!(gated) {
        own_gate = gate[first as usize * width + value];
    }
    let mut highest = parts[head_at + dim];
    let mut sum = parts[head_at + dim + 1usize];
    let mut mixed = parts[head_at + value % dim];
    #[unroll]
    for index in 0..views.len() {
        let (view_from, view_until) = parts_of(views.index(index), seen);
        let from = max(view_from, 1usize);
        let until = min(view_until, runs as usize);
        unroll_next();
        for run in from..until {
            let part = head_at + run * part_words;
            let next = parts[part + dim];
            let factors = factors(highest, next);
            highest = max(highest, next);
            sum = fold(sum, parts[part + dim + 1usize], &factors);
            mixed = fold(mixed, parts[part + value % dim], &factors);
        }
    }
    if comptime!(has_sinks) {
        let factors = factors(highest, sinks[value % width / dim]);
        sum = fold(sum, 1.0f32, &factors);
        mixed = fold(mixed, 0.0f32, &factors);
    }
    mixed *= 1.0f32 / sum;
    if comptime!(gated) {
        mixed *= sigmoid(own_gate);
    }
    emit(mixed, first as usize * width + thread, end as usize * width, out, int8_at);
}
