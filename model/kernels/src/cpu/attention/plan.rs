//! Cuts a call into work for a number of threads. No choice made here affects a result's bits.

use std::ops::Range;

use super::Unit;
use crate::{
    cpu::lanes::{LANES, Line},
    kv::{CacheShape, Span},
};

/// The fewest and the most (row, head) queries in a unit that is computed in bands.
const BANDED_MIN: usize = 12;
pub(super) const BANDED_MAX: usize = 4 * LANES;
/// Beyond 81,920 positions a unit has fewer bands, down to one, so that a thread's scores stay within this size.
const SCORES_BYTES: usize = 20 << 20;

/// Limits on query heads per unit, in prefill and at short contexts. If more than the maximum share a KV head, they are
/// split into equal parts of at least the minimum.
const UNIT_HEADS_MAX: usize = 16;
const UNIT_HEADS_MIN: usize = 4;

/// The fewest positions, and multiply-adds for one KV head's scores, that repay the extra parallel regions of a divided
/// unit. Both are estimates.
const DIVIDED_POSITIONS_MIN: usize = 128;
const DIVIDED_WORK_MIN: usize = 1 << 18;

/// The units of a call. Together they cover each (row, head) pair once.
#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    /// Units that one thread computes, with each session's longest first.
    pub(super) whole: Vec<Unit<'a>>,
    /// Units that all threads compute together.
    pub(super) divided: Vec<Unit<'a>>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(shape: CacheShape, window: usize, threads: usize, spans: &[Span<'a>]) -> Self {
        let n: usize = spans.iter().map(|span| span.rows).sum();
        let group = shape.heads / shape.kv_heads;
        let whole_unit_heads = unit_heads(shape, n, threads);
        // With more rows than this in a unit, some thread would get no unit.
        let rows_per_thread = n * (shape.heads / whole_unit_heads) / threads;
        let mut plan = Self::default();
        let mut first = 0;
        for span in spans.iter().filter(|span| span.rows > 0) {
            let positions = window.min(span.past + span.rows).max(1);
            let fills_bands =
                span.rows > 1 && span.rows * group >= BANDED_MIN && span.rows * shape.heads >= threads * LANES;
            let is_divided = !fills_bands && repays_division(positions, span.rows * group * shape.head_dim);
            // A divided unit has all rows of its span, and the whole group of heads that share a KV head.
            let heads = if is_divided { group } else { whole_unit_heads };
            let unit_rows =
                if is_divided { span.rows } else { whole_unit_rows(span.rows, positions, heads, rows_per_thread) };
            let units = if is_divided { &mut plan.divided } else { &mut plan.whole };
            // Later rows see more positions, so they come first.
            for offset in (0..span.rows).step_by(unit_rows).rev() {
                let rows = unit_rows.min(span.rows - offset);
                let is_banded = !is_divided && span.rows > 1 && (BANDED_MIN..=BANDED_MAX).contains(&(rows * heads));
                units.extend((0..shape.heads).step_by(heads).map(|head| Unit {
                    span: *span,
                    first: first + offset,
                    rows,
                    end: span.past + offset + 1,
                    window,
                    kv_head: head / group,
                    head,
                    heads,
                    is_banded,
                }));
            }
            first += span.rows;
        }
        // Division is not needed if these units keep all threads busy as they are.
        if Load::of(plan.divided.iter().map(Unit::work)).is_balanced(threads) {
            plan.whole.append(&mut plan.divided);
        }
        plan
    }
}

/// The rows per undivided unit of `heads` heads, such that a span's units are nearly equal.
fn whole_unit_rows(span_rows: usize, positions: usize, heads: usize, rows_per_thread: usize) -> usize {
    // A band has one line of scores for each position.
    let bands_max = SCORES_BYTES / size_of::<Line>() / positions;
    let queries_max = (bands_max * LANES).clamp(LANES, BANDED_MAX);
    let rows_max = (queries_max / heads).min(rows_per_thread).max(1);
    let units = span_rows.div_ceil(rows_max);
    span_rows.div_ceil(units)
}

/// The number of query heads per unit: all that share a KV head, or fewer if that exceeds [`UNIT_HEADS_MAX`] or leaves
/// threads idle.
fn unit_heads(shape: CacheShape, rows: usize, threads: usize) -> usize {
    let group = shape.heads / shape.kv_heads;
    let mut heads = group;
    for divisor in (UNIT_HEADS_MIN..group).rev().filter(|divisor| group.is_multiple_of(*divisor)) {
        let occupies_all_threads = rows * (shape.heads / heads) >= threads;
        if heads <= UNIT_HEADS_MAX && occupies_all_threads {
            break;
        }
        heads = divisor;
    }
    heads
}

/// Whether a unit is large enough to divide among threads, given the multiply-adds for the scores of each position.
pub(in crate::cpu) fn repays_division(positions: usize, per_position: usize) -> bool {
    positions >= DIVIDED_POSITIONS_MIN && positions * per_position >= DIVIDED_WORK_MIN
}

/// Cuts `all` into ranges of `size`. The last may be shorter.
pub(in crate::cpu) fn cut(all: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    let end = all.end;
    all.step_by(size).map(move |first| first..end.min(first + size))
}

/// A summary of the sizes of some units.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::cpu) struct Load {
    count: usize,
    total: usize,
    pub(in crate::cpu) longest: usize,
}

impl Load {
    pub(in crate::cpu) fn of(sizes: impl Iterator<Item = usize>) -> Self {
        sizes.fold(Self::default(), |load, size| Self {
            count: load.count + 1,
            total: load.total + size,
            longest: load.longest.max(size),
        })
    }

    /// Whether whole units finish within an eighth of the time that a perfect division would take.
    pub(in crate::cpu) fn is_balanced(self, threads: usize) -> bool {
        // Two upper bounds on the time of all threads together: one unit per thread and round, or all threads busy
        // until one of them starts the longest unit.
        let in_rounds = self.count.next_multiple_of(threads) * self.longest;
        let with_stealing = self.total + (threads - 1) * self.longest;
        in_rounds.min(with_stealing) <= self.total + self.total / 8
    }

    /// The number of columns, in whole lines, into which to cut each unit's values so that threads finish soonest.
    pub(in crate::cpu) fn piece_columns(self, columns: usize, threads: usize) -> usize {
        let lines = columns.div_ceil(LANES);
        // The total work, rounded to a number of units as long as the longest.
        let long_units = (self.total + self.longest / 2) / self.longest;
        let time = |width: &usize| {
            let rounds = (long_units * lines.div_ceil(*width)).div_ceil(threads);
            // In half lines. Every piece reads all weights, which is estimated to cost as much as half a line of values.
            let piece_time = 2 * width + 1;
            rounds * piece_time
        };
        (1..=lines).rev().min_by_key(time).unwrap_or(1) * LANES
    }
}
