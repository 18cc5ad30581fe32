//! Runs the steps of [`tiles`] as three parallel regions, for calls with too few units to occupy all threads.
//!
//! Scores and exponentials are divided by positions, and weighted values by columns. No sum crosses two pieces, and
//! each piece serves all queries of its KV head.

use std::ops::Range;

use coel_weights::isa::Isa;

use super::{
    Call, Scratch, Unit,
    plan::{Load, cut},
    runs::runs,
    tiles::{self, BLOCK_LINES, Input, larger, largest},
};
use crate::cpu::{
    kv_cache::Half,
    lanes::Line,
    stripe::STREAMS,
    threads::{Pool, Shares},
};

/// Pieces of scores per thread, so that faster cores can take work from slower ones.
const PIECES_PER_THREAD: usize = 4;

/// The buffers of one unit that all threads use.
struct Shared<'a> {
    unit: &'a Unit<'a>,
    q: Vec<Line>,
    /// The unit's range in the scores of the call.
    scores: Range<usize>,
    /// The largest score or sink, by query.
    max: Vec<f32>,
}

/// Some blocks of one unit's scores.
struct Piece<'a> {
    unit: usize,
    blocks: Range<usize>,
    scores: &'a mut [Line],
    /// The largest score, by query.
    max: &'a mut [f32],
}

/// Calls `f(scratch, item)` for all items in parallel. `scratch` has one entry per thread.
#[track_caller]
pub(in crate::cpu) fn each_with<S: Send, T: Send>(
    pool: &mut Pool,
    scratch: &mut [S],
    items: &mut [T],
    f: impl Fn(&mut S, &mut T) + Sync,
) {
    let count = items.len();
    let scratch = Shares::of(scratch);
    let items = Shares::of(items);
    pool.each(count, 1, |worker, index| {
        // SAFETY: each worker has its own scratch and is in one piece at a time, and each piece has its own item.
        unsafe { f(&mut scratch.part(worker, 1)[0], &mut items.part(index, 1)[0]) }
    });
}

/// Computes and writes the results of `units`, which must not be empty.
pub(super) fn attend(pool: &mut Pool, isa: Isa, scratch: &mut [Scratch], units: &[Unit<'_>], call: &Call<'_>) {
    let mut shared = Vec::with_capacity(units.len());
    let mut lines = 0;
    for unit in units {
        let mut q = Vec::new();
        call.gather(unit, &mut q);
        let scores = lines..lines + unit.blocks().len() * unit.queries() * BLOCK_LINES;
        lines = scores.end;
        let max = (0..unit.queries()).map(|query| call.sink(unit, query)).collect();
        shared.push(Shared { unit, q, scores, max });
    }
    // No thread needs scores of its own here, so the first one's buffer holds those of all units.
    let mut scores = std::mem::take(&mut scratch[0].scores);
    compute_exponentials(pool, isa, scratch, &mut shared, call, Line::grow(&mut scores, lines));

    // Weighted values, divided by columns.
    let width = Load::of(units.iter().map(Unit::work)).piece_columns(call.value_dim, pool.threads());
    let mut pieces = Vec::new();
    for shared in &shared {
        pieces.extend(cut(0..call.value_dim, width).map(|columns| (shared, columns)));
    }
    each_with(pool, scratch, &mut pieces, |scratch, (shared, columns)| {
        let unit = shared.unit;
        let runs = runs(unit, call, &[Half::Values], unit.blocks());
        let input = Input { unit, call, runs: &runs };
        let weights = &scores[shared.scores.clone()];
        scratch.out.resize(unit.queries() * columns.len(), 0.0);
        tiles::mix(isa, input, weights, &shared.max, columns.clone(), &mut scratch.tiles, &mut scratch.out);
        // SAFETY: units cover disjoint (row, head) pairs, and a unit's pieces disjoint columns.
        unsafe { call.scatter(unit, columns.clone(), &scratch.out) };
    });
    scratch[0].scores = scores;
}

/// Fills `scores` with the exponentials of all units, and completes their maxima.
fn compute_exponentials(
    pool: &mut Pool,
    isa: Isa,
    scratch: &mut [Scratch],
    shared: &mut [Shared<'_>],
    call: &Call<'_>,
    mut scores: &mut [Line],
) {
    let piece_lines = scores.len().div_ceil(pool.threads() * PIECES_PER_THREAD);
    let piece_blocks = |unit: &Unit<'_>| piece_lines.div_ceil(unit.queries() * BLOCK_LINES);
    let piece_count = |unit: &Unit<'_>| unit.blocks().len().div_ceil(piece_blocks(unit));
    // Each piece has a maximum for each query of its unit.
    let maxima_count: usize = shared.iter().map(|Shared { unit, .. }| piece_count(unit) * unit.queries()).sum();
    let mut maxima = vec![0.0f32; maxima_count];
    let mut maxima = maxima.as_mut_slice();
    let mut pieces = Vec::new();
    for (index, Shared { unit, .. }) in shared.iter().enumerate() {
        for blocks in cut(unit.blocks(), piece_blocks(unit)) {
            let lines = blocks.len() * unit.queries() * BLOCK_LINES;
            pieces.push(Piece {
                unit: index,
                blocks,
                scores: scores.split_off_mut(..lines).expect("every block has scores"),
                max: maxima.split_off_mut(..unit.queries()).expect("every piece has maxima"),
            });
        }
    }
    each_with(pool, scratch, &mut pieces, |scratch, piece| {
        let Shared { unit, q, .. } = &shared[piece.unit];
        // A thread usually continues with the next piece, so its first runs are prefetched too.
        let runs = runs(unit, call, &[Half::Keys], piece.blocks.start..piece.blocks.end + STREAMS);
        let highest = Line::grow(&mut scratch.highest, unit.queries());
        tiles::score(isa, Input { unit, call, runs: &runs }, q, piece.scores, highest, &mut scratch.tiles);
        piece.max.iter_mut().zip(highest).for_each(|(max, line)| *max = largest(*line));
    });
    for piece in &pieces {
        for (max, piece_max) in shared[piece.unit].max.iter_mut().zip(&*piece.max) {
            *max = larger(*max, *piece_max);
        }
    }
    each_with(pool, scratch, &mut pieces, |_, piece| {
        let Shared { unit, max, .. } = &shared[piece.unit];
        tiles::exponentials(isa, unit, piece.scores, max);
    });
}
