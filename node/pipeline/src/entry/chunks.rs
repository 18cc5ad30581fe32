//! Divides a prompt into chunks.
//!
//! Every chunk costs a pass over the weights. Equal stages also idle for the longest chunk, wherever it is, so their
//! chunks are equal. A slower stage idles only before the first chunk and after the last. Chunks are then small at
//! those ends, and grow as fast as the other stages keep up.
//!
//! A stage that pages reads its absent experts for every chunk, so chunks grow with the time that this takes.

use std::ops::Range;

use crate::message::Joining;
use crate::route::{Candidate, Hop, Topology};
use crate::settings::{CHUNK_ROWS_MAX, LONG_CHUNK_ROWS_MAX, PAGED_CHUNK_ROWS_MAX, Settings};

/// The most chunks per stage after the first. Each such stage adds a pipeline bubble of one chunk, so more chunks
/// would save less than 6 %.
const CHUNKS_PER_STAGE: usize = 16;
/// Limit on a message's size, because heartbeats and decode steps wait behind it on a link.
const MESSAGE_ROW_BYTES_MAX: usize = 4 << 20;
/// Timings of equal stages differ by less than this factor.
const NOISE: f64 = 1.25;
/// The largest ratio between consecutive chunks.
const GROWTH_MAX: f64 = 4.0;

#[derive(Debug)]
pub(super) struct Chunks {
    start: usize,
    page: usize,
    /// The best size for equal stages.
    even: usize,
    /// The ratio between consecutive chunks from the start, and towards the end. `None` if no stage waits at that end.
    growth: [Option<f64>; 2],
    /// A shorter remainder joins the chunk before it.
    rest_min: usize,
    rows_max: usize,
    /// The rows that fit one message.
    rows_per_message: usize,
    /// The rows that all requests together may have in flight. `None` unless the stages join messages.
    joined_rows: Option<usize>,
    /// The size of every chunk, if a stage pages.
    paged_rows: Option<usize>,
    /// A position at which stages end a batch anyway. The next stage can start earlier if a chunk ends there too.
    snapshot: Option<usize>,
    /// The shortest chunk that ends at `snapshot`, since the previous snapshot may be at its start. At least 1.
    snapshot_gain_min: usize,
}

impl Chunks {
    /// The chunks up to `end`, for stages that have `held` positions each.
    pub fn plan(
        topology: &Topology,
        hops: &[Hop],
        held: &[usize],
        end: usize,
        joining: Joining,
        settings: &Settings,
    ) -> Self {
        let page = settings.page_tokens.max(1);
        let start = held.iter().copied().min().unwrap_or(0);
        let rows = end.saturating_sub(start);
        // A stage is busy if it has at least a quarter of the rows to compute.
        let busy = hops.iter().zip(held).filter(|(_, held)| end.saturating_sub(**held) * 4 >= rows);
        let busy: Vec<&Candidate> = busy.filter_map(|(hop, _)| topology.usable(hop)).collect();
        let even = match busy.len().saturating_sub(1) {
            0 => LONG_CHUNK_ROWS_MAX,
            bubbles => {
                // This size minimizes the passes plus the bubbles: `rows / size * pass_rows + bubbles * size`.
                let balanced = (rows.saturating_mul(topology.pass_rows) / bubbles).isqrt() / page * page;
                balanced.max(rows.div_ceil(CHUNKS_PER_STAGE * bubbles).next_multiple_of(page))
            }
        };
        let takes_long_chunks = busy.iter().all(|stage| stage.class.starts_with("cpu") && !stage.calls_peers);
        let longest = if takes_long_chunks { topology.long_chunk_rows } else { 0 };
        // A single stage is sent only tokens.
        let row_bytes = if hops.len() > 1 { topology.row_bytes } else { 0 };
        let rows_per_message = (MESSAGE_ROW_BYTES_MAX / row_bytes.max(1) / page).max(1) * page;
        let margin = topology.snapshot_margin.filter(|_| busy.len() > 1);
        let all_join = usize::from(joining.stages) == hops.len();
        let paged_rows = usize::from(joining.paged_rows).min(PAGED_CHUNK_ROWS_MAX);
        Self {
            start,
            page,
            even: even.max(settings.chunk_rows_min),
            growth: growth(&busy).unwrap_or([Some(1.0); 2]),
            rest_min: topology.pass_rows,
            rows_max: longest.clamp(CHUNK_ROWS_MAX, LONG_CHUNK_ROWS_MAX),
            rows_per_message,
            joined_rows: all_join.then_some(settings.queued_bytes_max / 2 / row_bytes.max(1)),
            paged_rows: (all_join && paged_rows > 0)
                .then(|| paged_size(rows, paged_rows + topology.pass_rows, busy.len(), page)),
            snapshot: margin.map(|margin| end.saturating_sub(margin) / page * page),
            snapshot_gain_min: topology.snapshot_gain_min.max(1),
        }
    }

    /// See [`Forward::message_rows`](crate::Forward::message_rows).
    pub fn message_rows(&self) -> u16 {
        if self.joined_rows.is_some() { self.rows_per_message.min(PAGED_CHUNK_ROWS_MAX) as u16 } else { 0 }
    }

    /// Whether one of `load` requests may send a chunk of `rows` after `sent` rows that are not acknowledged.
    pub fn has_room(&self, rows: usize, sent: usize, load: usize) -> bool {
        sent == 0 || rows <= self.rows_per_message || self.joined_rows.is_none_or(|all| sent + rows <= all / load)
    }

    /// The size of the first chunk of `rest`, for one of `load` requests. Others would wait behind a long one.
    pub fn rows(&self, rest: Range<usize>, load: usize) -> usize {
        // Two chunks in flight let stages overlap.
        let joined = self.joined_rows.map_or(0, |all| all / load / 2 / self.page * self.page);
        let most = joined.max(self.rows_per_message);
        if let Some(rows) = self.paged_rows {
            return rows.min(most);
        }
        // In a geometric series that starts at `even / growth`, the size of the chunk after the first `rows`.
        let ramp = |growth: f64, rows: usize| self.even as f64 / growth + (growth - 1.0) * rows as f64;
        let [from_start, towards_end] = self.growth;
        let rising = from_start.map(|growth| ramp(growth, rest.start.saturating_sub(self.start)));
        let falling = towards_end.map(|growth| ramp(growth, rest.len()) / growth);
        let ideal = rising.into_iter().chain(falling).reduce(f64::min).map_or(self.even, |rows| rows as usize);
        let pages = ((ideal + self.page / 2) / self.page).max(1);
        let mut rows = pages * self.page;
        if rest.len() < rows + self.rest_min {
            rows = rows.max(rest.len());
        }
        if let Some(at) = self.snapshot
            && at >= rest.start + self.snapshot_gain_min
        {
            rows = rows.min(at - rest.start);
        }
        let rows_max = if load == 1 { self.rows_max } else { self.rows_max.min(CHUNK_ROWS_MAX) };
        rows.min(most).min(rows_max)
    }
}

/// The size of equal chunks for `rows` on `stages`, if each chunk also costs as much as `fixed_rows`.
fn paged_size(rows: usize, fixed_rows: usize, stages: usize, page: usize) -> usize {
    if stages <= 1 {
        return PAGED_CHUNK_ROWS_MAX;
    }
    // The reads of a chunk that is shorter than `fixed_rows` would outlast its computation.
    let least = (rows.saturating_mul(fixed_rows) / (stages - 1)).isqrt().max(fixed_rows).max(CHUNK_ROWS_MAX);
    let count = (rows / least).max(1);
    rows.div_ceil(count).max(least).next_multiple_of(page).min(PAGED_CHUNK_ROWS_MAX)
}

/// See [`Chunks::growth`]. `None` unless all stages have been timed.
fn growth(stages: &[&Candidate]) -> Option<[Option<f64>; 2]> {
    let times: Vec<f64> = stages.iter().map(|it| Some(it.timed_prefill?.as_secs_f64())).collect::<Option<_>>()?;
    let slowest = (0..times.len()).max_by(|a, b| times[*a].total_cmp(&times[*b]))?;
    // The total time of the stages before the slowest, and of those after it.
    let sides = [&times[..slowest], &times[slowest + 1..]].map(|side| side.iter().sum::<f64>());
    Some(sides.map(|side| (side > 0.0).then(|| (times[slowest] / side / NOISE).clamp(1.0, GROWTH_MAX))))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coel_store::{NodeId, Slot};

    use super::*;

    /// The chunks of a prompt on stages that take these times per row, for a model with 256 experts.
    fn sizes(times: &[u64], rows: usize, is_alone: bool) -> Vec<usize> {
        sizes_with(times, rows, is_alone, (None, 0))
    }

    fn sizes_with(times: &[u64], rows: usize, is_alone: bool, snapshots: (Option<usize>, usize)) -> Vec<usize> {
        let stages = (0u16..).zip(times).map(|(index, time)| Candidate {
            class: "cpu-avx2".into(),
            timed_prefill: Some(Duration::from_millis(*time)),
            ..Candidate::new(Slot::new(NodeId(index.into()), 0), index..index + 1, rows)
        });
        let mut topology = Topology::new(1, times.len() as u16, stages.collect());
        (topology.pass_rows, topology.long_chunk_rows, topology.row_bytes) = (54, 672, 8192);
        (topology.snapshot_margin, topology.snapshot_gain_min) = snapshots;
        let hops = Vec::from_iter(topology.stages.iter().map(|stage| stage.hop.clone()));
        let chunks =
            Chunks::plan(&topology, &hops, &vec![0; hops.len()], rows, Joining::default(), &Settings::default());
        let mut sizes = Vec::new();
        while let Some(position) = Some(sizes.iter().sum()).filter(|position| *position < rows) {
            sizes.push(chunks.rows(position..rows, if is_alone { 1 } else { 2 }).min(rows - position));
        }
        sizes
    }

    fn duration(times: &[u64], sizes: &[usize]) -> u64 {
        let mut ends = vec![0; times.len() + 1];
        for (rows, stage) in sizes.iter().flat_map(|rows| (0..times.len()).map(move |stage| (*rows as u64, stage))) {
            ends[stage + 1] = ends[stage + 1].max(ends[stage]) + times[stage] * (rows + 54);
        }
        ends[times.len()]
    }

    #[test]
    fn stages_that_barely_page_still_overlap() {
        assert_eq!([64, 1000, 3000, 4150].map(|fixed| paged_size(4096, fixed, 2, 32)), [512, 2048, 4096, 4096]);
        assert_eq!(paged_size(4096, 64, 1, 32), 4096);
    }

    #[test]
    fn only_a_lone_request_takes_long_chunks() {
        assert_eq!(sizes(&[10, 11], 512, true), [160, 160, 192]);
        assert_eq!([true, false].map(|is_alone| sizes(&[10, 10], 4096, is_alone)[0]), [448, 224]);
        assert_eq!([&[10, 10][..], &[10]].map(|times| sizes(times, 30_000, true)[0]), [512, 672]);
    }

    #[test]
    fn a_chunk_ends_at_the_last_snapshot_if_that_adds_no_batch() {
        let sizes = |times: &[u64], rows| sizes_with(times, rows, true, (Some(16), 64));
        assert_eq!(sizes(&[10, 10], 512), [160, 160, 160, 32]);
        assert_eq!(sizes(&[10, 10], 544), [160, 160, 160, 64]);
        assert_eq!(sizes(&[10, 10], 10), [10]);
        assert_eq!(sizes(&[10], 512), [512]);
        assert_eq!(sizes_with(&[10, 10], 544, true, (Some(16), 32)), [160, 160, 160, 32, 32]);
    }

    #[test]
    fn chunks_are_nearly_as_fast_as_the_best_equal_ones_and_faster_around_a_slow_stage() {
        for (times, percent) in [(&[10, 10][..], 103), (&[10, 10, 10], 103), (&[10, 25], 99), (&[25, 10], 99)] {
            let best = (4..32).map(|count| duration(times, &vec![2048usize.div_ceil(count); count])).min().unwrap();
            let sizes = sizes(times, 2048, true);
            assert!(100 * duration(times, &sizes) <= percent * best, "{times:?}: {sizes:?} against {best}");
        }
    }
}
