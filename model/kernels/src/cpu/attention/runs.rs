//! A unit's stored rows in reading order, and their prefetch. A session's pages are scattered, which defeats hardware
//! prefetch.

use std::ops::Range;

use super::{BLOCK, Call, Unit};
use crate::{
    cpu::{
        isa::fetch_far,
        kv_cache::Half,
        lanes::{LANES, Line},
        stripe::STREAMS,
    },
    kv::CacheShape,
};

/// Bytes of a cache line.
const LINE: usize = size_of::<Line>();

/// The keys or values of consecutive positions within one page and one block.
pub(super) struct Run<'a> {
    pub(super) positions: Range<usize>,
    /// One stored row for each position.
    pub(super) stored: &'a [u8],
}

impl Run<'_> {
    /// Whether `next` continues this run's block.
    pub(super) fn shares_block(&self, next: &Self) -> bool {
        self.positions.end == next.positions.start && !next.positions.start.is_multiple_of(BLOCK)
    }
}

/// The runs of the unit's positions in `blocks`, for each of `halves` in turn.
pub(super) fn runs<'a>(unit: &Unit<'_>, call: &Call<'a>, halves: &[Half], blocks: Range<usize>) -> Vec<Run<'a>> {
    let CacheShape { page_tokens, head_dim, precision, .. } = call.cache.shape();
    let row_bytes = precision.row_bytes(head_dim);
    let end = unit.seen(unit.rows - 1).end().min(blocks.end * BLOCK);
    let mut runs = Vec::with_capacity(halves.len() * blocks.len());
    for half in halves {
        let mut first = unit.seen(0).start.max(blocks.start * BLOCK);
        while first < end {
            let page = call.cache.head(unit.span.pages[first / page_tokens], call.layer, *half, unit.kv_head);
            let skipped = first % page_tokens;
            let count = (end - first).min(page_tokens - skipped).min(BLOCK - first % BLOCK);
            runs.push(Run {
                positions: first..first + count,
                stored: &page[skipped * row_bytes..][..count * row_bytes],
            });
            first += count;
        }
    }
    runs
}

/// Prefetches a part of each of the next four or eight runs while one run is computed, spread evenly over that work.
pub(super) struct Prefetch<'a> {
    upcoming: &'a [Run<'a>],
    /// The start of the part to prefetch in each upcoming run: the last part of the next run, the second to last of
    /// the run after it, and so on.
    parts: [*const u8; 2 * STREAMS],
    /// The number of `parts` in use.
    streams: usize,
    part_bytes: usize,
    /// A part is read in segments: one per row, or a single one if whole rows are read.
    segment_bytes: usize,
    /// The bytes to request from each segment.
    wanted: Range<usize>,
    /// Whether rows start with a scale that precedes the wanted vectors, and so needs a request of its own.
    requests_scale: bool,
    /// The current segment's offset in the parts, and the next request's offset in the segment.
    segment: usize,
    next: usize,
    /// Work since the last request, and the work between two requests, in vector multiply-adds.
    work: usize,
    work_per_request: usize,
}

impl<'a> Prefetch<'a> {
    /// Prepares for `queries` queries that read the vectors `lines` of each row of `runs`. With `is_far`, it looks
    /// twice as many runs ahead.
    #[inline(always)]
    pub(super) fn new(
        runs: &'a [Run<'a>],
        shape: CacheShape,
        lines: Range<usize>,
        queries: usize,
        is_far: bool,
    ) -> Self {
        let streams = if is_far { 2 * STREAMS } else { STREAMS };
        let row_bytes = shape.precision.row_bytes(shape.head_dim);
        // The byte offset of a vector in a stored row. `offset(0)` is the size of the row's scale, if it has one.
        let offset = |line: usize| shape.precision.row_bytes(line * LANES);
        let part_rows = shape.page_tokens.min(BLOCK).div_ceil(streams);
        let part_bytes = part_rows * row_bytes;
        let reads_whole_rows = lines.len() * LANES >= shape.head_dim;
        let segments = if reads_whole_rows { 1 } else { part_rows };
        let segment_bytes = if reads_whole_rows { part_bytes } else { row_bytes };
        let wanted = if reads_whole_rows {
            0..part_bytes
        } else if row_bytes.is_multiple_of(LINE) {
            offset(lines.start) / LINE * LINE..offset(lines.end)
        } else {
            // Rows start anywhere in a cache line, so the range may touch one more line.
            offset(lines.start)..offset(lines.end) + LINE - 1
        };
        let requests = segments * wanted.len().div_ceil(LINE);
        let run_work = streams * part_rows * lines.len() * queries;
        Self {
            upcoming: runs,
            parts: [std::ptr::null(); 2 * STREAMS],
            streams,
            part_bytes,
            segment_bytes,
            wanted,
            requests_scale: offset(0) > 0 && lines.start > 0,
            segment: 0,
            next: 0,
            work: 0,
            work_per_request: (run_work / requests).max(1),
        }
    }

    /// Must be called at the start of each run.
    #[inline(always)]
    pub(super) fn turn(&mut self) {
        for (stream, part) in self.parts.iter_mut().enumerate() {
            if stream < self.streams {
                // `upcoming[0]` is the current run. Near the end, the last run stands in for missing ones.
                let run = &self.upcoming[(stream + 1).min(self.upcoming.len() - 1)];
                *part = run.stored.as_ptr().wrapping_add((self.streams - 1 - stream) * self.part_bytes);
            }
        }
        self.upcoming = &self.upcoming[1..];
        self.segment = 0;
        self.next = self.wanted.start;
        self.work = 0;
    }

    /// Issues the requests that are due after `work` more vector multiply-adds.
    #[inline(always)]
    pub(super) fn advance(&mut self, work: usize) {
        self.work += work;
        while self.work >= self.work_per_request {
            self.work -= self.work_per_request;
            self.request(self.next);
            self.next += LINE;
            if self.next >= self.wanted.end {
                if self.requests_scale {
                    self.request(0);
                }
                self.segment += self.segment_bytes;
                self.next = self.wanted.start;
            }
        }
    }

    #[inline(always)]
    fn request(&self, offset: usize) {
        for part in &self.parts[..STREAMS] {
            fetch_far(part.wrapping_add(self.segment + offset));
        }
        if self.streams > STREAMS {
            for part in &self.parts[STREAMS..] {
                fetch_far(part.wrapping_add(self.segment + offset));
            }
        }
    }
}
