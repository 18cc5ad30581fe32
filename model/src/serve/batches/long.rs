//! Decides when a prompt takes a chunk that is longer than a batch, and how that chunk shares the thread.
//!
//! An ordinary batch overtakes a long chunk, which then runs for as long as that batch did.
//!
//! With all experts in memory, a long chunk fits the buffers of a batch. With experts on disk it is *streamed*: it
//! borrows memory from their cache, and is not cut short for snapshots, images or other sessions. A chunk is also
//! streamed on a GPU that lacks some experts. Its rows then wait in GPU memory, and the host's copy of them is
//! [tallied](crate::nn::tiles::Tiles::tally_host_rows), so the cache lends only what the chunk needs beside them.
//!
//! A GPU that holds all experts takes no long chunks, which need a round trip in each layer. It computes prompts in
//! [wide](wide_rows) batches instead, which a [`TimeBudget`] limits beside decode.

use std::time::Instant;

use coel_common::{CHUNK_ROWS, PAGED_CHUNK_ROWS_MAX, TILE_ROWS, footprint::Footprint};
use coel_kernels::fault::DeviceFault;

use super::{Batches, OpenRequest, row_limit::RowLimit, time_budget::TimeBudget};
use crate::{
    budget::streaming,
    serve::{
        batch::{BatchEntry, InFlightBatch},
        error::EngineError,
        executor::Executor,
        ids::RequestId,
        scheduler::ScheduledChunk,
        scratch::wide_rows,
        state::EngineState,
    },
};

/// The plan for a long chunk.
#[derive(Default)]
pub(super) struct LongChunk {
    /// The memory that it takes from the disk cache, if it is streamed.
    pub(super) loan_bytes: Option<u64>,
    /// The positions before its end at which the recurrent state is kept.
    pub(super) snapshots: Vec<usize>,
}

pub(super) struct LongChunks {
    /// The row limit with all experts in memory.
    rows_max: usize,
    /// The memory of a waiting row.
    row_bytes: u64,
    /// The memory of a stage's two copies of a row's input or output.
    copied_row_bytes: u64,
    /// The part of a batch's buffers that a tile leaves to waiting rows.
    spare_bytes: u64,
    /// The most that the disk cache lends. `None` unless experts are streamed from the disk.
    lendable_bytes: Option<u64>,
    /// Whether experts are streamed to a GPU.
    to_device: bool,
    wide_rows: usize,
    /// The row limit of wide batches, and if experts are streamed to a GPU.
    pub(super) device_limit: RowLimit,
    pub(super) time_budget: TimeBudget,
    /// A request whose long chunk was given up. Its next batch is an ordinary one.
    retried: Option<RequestId>,
    /// No batch overtakes the long chunk before this time.
    runs_until: Option<Instant>,
}

impl LongChunks {
    pub(super) fn new(state: &EngineState) -> Self {
        let footprint = Footprint::of_range(&state.spec, state.layers());
        let copied_values = if state.runs_all_layers() { 0 } else { 2 * state.spec.residual_width() };
        Self {
            rows_max: if state.settings.rows_max < CHUNK_ROWS { 0 } else { footprint.long_chunk_rows() },
            row_bytes: footprint.waiting_row_bytes(),
            copied_row_bytes: (copied_values * size_of::<f32>()) as u64,
            spare_bytes: footprint.buffer_bytes(CHUNK_ROWS) - footprint.buffer_bytes(TILE_ROWS),
            lendable_bytes: None,
            to_device: false,
            wide_rows: wide_rows(&state.spec),
            device_limit: RowLimit::new(streaming::rows_max(&state.spec)),
            time_budget: TimeBudget::default(),
            retried: None,
            runs_until: None,
        }
    }

    pub(super) fn may_overtake(&self, now: Instant) -> bool {
        self.runs_until.is_none_or(|until| now >= until)
    }

    /// Records an ordinary batch that ran from `since` to `now`. The long chunk then runs for as long.
    pub(super) fn note_overtaken(&mut self, since: Instant, now: Instant) {
        self.runs_until = Some(now + now.saturating_duration_since(since));
    }
}

impl OpenRequest {
    /// The last position at which a long chunk may end. Drafts, and logits for more than one row, are left to an
    /// ordinary batch.
    fn long_end(&self) -> usize {
        let Self { kind, past, end, .. } = *self;
        let rollback_floor = kind.floor(end).unwrap_or(end);
        let after_first_sampled = (end + 1).saturating_sub(kind.sampled(end - past));
        rollback_floor.min(after_first_sampled)
    }

    fn spare_bytes(&self, long: &LongChunks) -> u64 {
        // A bidirectional image is one tile, which takes all buffers.
        if self.options.images.bidirectional(self.position..self.end).is_empty() { long.spare_bytes } else { 0 }
    }
}

impl Batches {
    /// Follows the size of the disk cache, and gives up a chunk whose rows it can no longer hold.
    pub(super) fn fit_long_chunks(&mut self, executor: &mut Executor) {
        let has_buffers = self.state.settings.rows_max >= CHUNK_ROWS;
        self.long.lendable_bytes = (has_buffers && executor.streams_from_disk()).then(|| executor.lendable_bytes());
        self.long.to_device = has_buffers && executor.streams_to_device();
        executor.lend_to_images(self.gathered_image_bytes());
        if executor.is_chunk_over_budget()
            && let Some(index) = self.in_flight.iter().position(|batch| batch.stream.is_some())
            && let Some(batch) = self.in_flight.remove(index)
        {
            self.retry_long_chunk(executor, batch);
        }
    }

    pub(super) fn retry_long_chunk(&mut self, executor: &mut Executor, mut batch: InFlightBatch) {
        executor.end(&mut batch);
        self.retry_entries(&batch.entries);
    }

    /// If a streamed chunk or a wide batch has run out of GPU memory, retries its rows and halves later chunks. Returns whether it did.
    pub(super) fn retry_shorter(&mut self, entries: &[BatchEntry], error: &EngineError) -> bool {
        let is_full = matches!(error, EngineError::Fault(DeviceFault::Full { .. }));
        if is_full {
            self.long.device_limit.note_full(entries.iter().map(|entry| entry.chunk.rows).sum());
            tracing::warn!(
                rows = self.long.device_limit.rows(),
                "the GPU is out of memory; prompts use shorter chunks"
            );
            self.retry_entries(entries);
        }
        is_full
    }

    fn retry_entries(&mut self, entries: &[BatchEntry]) {
        entries.iter().for_each(|entry| self.admission.left_batch(entry.session));
        self.scheduler.retry(&Vec::from_iter(entries.iter().map(|entry| entry.chunk)));
        self.long.retried = Some(entries[0].chunk.request);
    }

    /// Turns a new batch into a long chunk, or else widens it, if possible.
    pub(super) fn lengthen(&mut self, executor: &Executor, chunks: &mut Vec<ScheduledChunk>) -> Option<LongChunk> {
        let is_retry = self.long.retried.take_if(|id| *id == chunks[0].request).is_some();
        if is_retry || self.in_flight.iter().any(|batch| batch.tiles.is_some()) {
            return None;
        }
        let streams = self.long.lendable_bytes.is_some() || self.long.to_device;
        let long = if streams && self.scheduler.can_stream(chunks) {
            let (chunk, long) = chunks.iter().find_map(|chunk| self.plan_streamed(*chunk))?;
            self.scheduler.stream(chunks, chunk);
            *chunks = vec![chunk];
            long
        } else if executor.can_tile() {
            let allowed_rows = self.scheduler.long_rows(self.long.rows_max)?;
            let rows = self.cover_longer(&chunks[0], allowed_rows)?;
            self.scheduler.lengthen(&mut chunks[0], rows);
            LongChunk::default()
        } else {
            if executor.can_widen() {
                self.widen(chunks);
            }
            return None;
        };
        self.long.runs_until = None;
        Some(long)
    }

    fn widen(&mut self, chunks: &mut [ScheduledChunk]) {
        let rows_max = self.long.wide_rows.min(self.long.device_limit.rows());
        for wide in self.scheduler.wide_chunks(chunks, rows_max, self.long.time_budget.rows()) {
            if let Some(chunk) = chunks.iter_mut().find(|chunk| chunk.request == wide.request)
                && let Some(rows) = self.cover_longer(chunk, wide.rows)
            {
                self.scheduler.widen(chunk, rows);
            }
        }
    }

    /// The rows, up to `allowed_rows`, to which `chunk` can grow with all experts in memory. Takes its window pages.
    fn cover_longer(&mut self, chunk: &ScheduledChunk, allowed_rows: usize) -> Option<usize> {
        let request = &self.requests[&chunk.request];
        let session = request.session;
        let rows_left = request.long_end().saturating_sub(request.position);
        let rows = self.admission.chunk_rows(session, allowed_rows.min(rows_left));
        let is_eligible =
            rows > chunk.rows && self.admission.journal_start(session).is_none() && self.state.has_resident_experts();
        (is_eligible && self.admission.cover_long_chunk(session, rows)).then_some(rows)
    }

    /// The streamed chunk that replaces an ordinary `chunk`, if it is longer. Takes its window pages.
    fn plan_streamed(&mut self, chunk: ScheduledChunk) -> Option<(ScheduledChunk, LongChunk)> {
        let coverable = self.admission.coverable_end(self.requests[&chunk.request].session);
        // Try the longest chunk first, then one that ends where the window pages can cover it.
        self.plan_streamed_until(chunk, usize::MAX).or_else(|| self.plan_streamed_until(chunk, coverable))
    }

    fn plan_streamed_until(&mut self, chunk: ScheduledChunk, limit: usize) -> Option<(ScheduledChunk, LongChunk)> {
        let request = &self.requests[&chunk.request];
        let OpenRequest { session, position, .. } = *request;
        let rows_min = chunk.rows.max(TILE_ROWS) + 1;
        let available_end = request.long_end().min(self.fetched_end(request));
        if available_end < position + rows_min || self.admission.journal_start(session).is_some() {
            return None;
        }
        let limit = limit.min(position + self.streamed_rows_max(request));
        // A chunk that the limit cuts short ends at a page boundary.
        let end = if available_end <= limit { available_end } else { limit - limit % self.state.settings.page_tokens };
        if end < position + rows_min {
            return None;
        }
        let (snapshots, end) = self.admission.plan_snapshots(session, end);
        // A bidirectional image cannot be split, so the chunk ends before it.
        let split_image = request.options.images.bidirectional(position..end).last().filter(|span| span.end() > end);
        let rows = split_image.map_or(end, |span| span.start).saturating_sub(position);
        let snapshots = Vec::from_iter(snapshots.into_iter().filter(|at| *at < position + rows));
        let row_bytes = if self.long.lendable_bytes.is_some() { self.streamed_row_bytes(request) } else { 0 };
        let loan_bytes = (rows as u64 * row_bytes).saturating_sub(request.spare_bytes(&self.long));
        let long = LongChunk { loan_bytes: Some(loan_bytes), snapshots };
        let is_long = rows >= rows_min && self.admission.cover_streamed_chunk(session, position + rows);
        is_long.then_some((ScheduledChunk { rows, ..chunk }, long))
    }

    /// The longest streamed chunk of a request that memory allows, or 0 if it takes none.
    pub(super) fn streamed_rows_max(&self, request: &OpenRequest) -> usize {
        // Token fusion and pruning work on ordinary batches.
        if request.options.prompt.is_some() {
            return 0;
        }
        let host_bytes = self.long.lendable_bytes.map(|lendable| lendable + request.spare_bytes(&self.long));
        let on_host = host_bytes.map(|bytes| (bytes / self.streamed_row_bytes(request)) as usize);
        let on_device = self.long.to_device.then_some(self.long.device_limit.rows());
        let rows = match (on_host, on_device) {
            (Some(host), Some(device)) => host.min(device),
            (Some(only), None) | (None, Some(only)) => only,
            (None, None) => 0,
        };
        rows.min(PAGED_CHUNK_ROWS_MAX)
    }

    /// The host memory that a row of a streamed chunk takes from the spare buffers and the disk cache.
    fn streamed_row_bytes(&self, request: &OpenRequest) -> u64 {
        let images = &request.options.images;
        let has_images = !images.overlapping(request.position..request.end).is_empty();
        let image_rows = if has_images { 1 + images.style().deepstack } else { 0 };
        // In f32 rows: a call to peers holds the row (1), its frame (1) and its f64 sums (2).
        let calls_peers = self.state.needed_source().is_some();
        let call_rows = if calls_peers { 4 } else { 0 };
        let hidden_row_bytes = (self.state.spec.hidden_size() * size_of::<f32>()) as u64;
        let waiting_bytes = if self.long.to_device {
            // The tally omits the f64 sums that collect peers' replies, and the routes, which get a quarter of a row.
            let sum_rows = if calls_peers { 2 } else { 0 };
            sum_rows * hidden_row_bytes + hidden_row_bytes / 4
        } else {
            self.long.row_bytes
        };
        waiting_bytes + self.long.copied_row_bytes + (image_rows + call_rows) as u64 * hidden_row_bytes
    }

    /// Allows long chunks on a model that has too few experts to gain from them.
    #[cfg(test)]
    pub(crate) fn set_long_rows(&mut self, rows: usize) {
        self.long.rows_max = rows;
    }

    #[cfg(test)]
    pub(crate) fn forbid_wide_batches(&mut self) {
        self.long.wide_rows = 0;
    }
}
