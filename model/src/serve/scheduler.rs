//! Forms batches from queued requests, with chunked prefill. It reads no clock: the time is an argument.
//!
//! Callers submit row counts, take batches from [`Scheduler::next`], and report how each ended. A batch reads every
//! weight once for all its rows, so it includes every ready request that fits: decode first, then prefill chunks.
//!
//! - A batch with decode rows has a cap on prefill rows, so a long prompt slows decode by a bounded factor. Some rows
//!   are always reserved for prefill.
//! - When batches overlap, prefill leaves a few rows free, so decode need not wait for a full prefill batch.
//! - Prompts share the prefill rows evenly, so a short one does not wait for a long one.
//! - The next batch waits briefly for sessions that just got a result to submit their next token. Concurrent
//!   requests thus synchronize, and a lone request never waits.
//! - A prompt that has the engine to itself may take a long chunk. Later requests run beside it, in smaller batches.
//! - On a GPU, the prompts of a batch grow into a wide one. Beside decode, the caller sets a lower limit for that.
//! - If experts are paged, a prompt takes a long chunk even among other requests. Long prompts then take turns.
//! - Decode and prefill are each FIFO. A partly served request goes to the back of the queue.
//!
//! On a stage of a pipeline, sessions are divided into groups and prompts are taken in order instead (`pipeline`).
//!
//! Invariants: a session is in at most one batch; all batches together use the buffers of at most [`Limits::rows`]
//! rows; a request runs until it completes, is cancelled, or fails in a batch of its own. The scheduler knows neither
//! tokens nor pages.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use coel_common::{PAGE_TOKENS, TILE_ROWS};

use self::pipeline::Pipeline;
pub use super::ids::{RequestId, SessionId};

mod pipeline;

/// Requests of at most this many rows count as decode, as do windows of drafts. They are scheduled first and whole.
pub(super) const FEW_ROWS: usize = 8;
/// The minimum prefill chunk. A smaller one would read all weights for very little work.
const PREFILL_CHUNK_MIN: usize = 16;
/// The scheduler waits half the last batch's duration for sessions to submit their next token, within these bounds. The
/// minimum covers passing a token between threads on a busy machine, and the maximum is imperceptible.
const BATCH_TIMEOUT_MIN: Duration = Duration::from_millis(1);
const BATCH_TIMEOUT_MAX: Duration = Duration::from_millis(10);

/// Batch size limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The most rows in all batches together.
    pub rows: usize,
    /// The most prefill rows in a batch that also decodes.
    pub prompt_rows_beside: usize,
    /// The part of `rows` reserved for decode; 0 if batches do not overlap.
    pub decode_rows_kept: usize,
}

/// The rows of one request in one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledChunk {
    pub request: RequestId,
    pub rows: usize,
}

/// The result of [`Scheduler::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Run these chunks as one batch.
    Run(Vec<ScheduledChunk>),
    /// Call again at this time, or after any change.
    WaitUntil(Instant),
    /// Call again after any change.
    Idle,
}

#[derive(Clone, Copy, Debug)]
struct QueuedRequest {
    id: RequestId,
    session: SessionId,
    /// Rows remaining.
    rows: usize,
    /// Whether it needs a batch of its own: its last batch failed with other requests in it, or it cannot be split.
    alone: bool,
    /// Every chunk but the last has a multiple of this many rows.
    multiple: usize,
    has_drafts: bool,
}

impl QueuedRequest {
    fn is_decode(&self) -> bool {
        self.has_drafts || self.rows <= FEW_ROWS
    }

    /// Whether it is a prompt whose chunk may be longer than a batch.
    fn is_plain_prompt(&self) -> bool {
        self.multiple == 1 && !self.alone && !self.is_decode()
    }

    /// The first of as few even chunks of about `rows_max` rows as possible.
    fn even_chunk_rows(&self, rows_max: usize) -> usize {
        let chunk_count = self.rows.div_ceil(rows_max);
        self.rows.div_ceil(chunk_count).next_multiple_of(PAGE_TOKENS).min(self.rows)
    }
}

#[derive(Clone, Copy, Debug)]
struct Batched {
    chunk: ScheduledChunk,
    request: QueuedRequest,
    /// The part of [`Limits::rows`] that other batches cannot use.
    reserved: usize,
    cancelled: bool,
    /// Whether it is a long chunk that streams its experts.
    is_streamed: bool,
}

/// Tracks queued requests, batches in flight, and sessions that are expected back.
#[derive(Debug)]
pub struct Scheduler {
    limits: Limits,
    /// In the order in which they are served.
    waiting: Vec<QueuedRequest>,
    in_flight: Vec<Batched>,
    /// Sessions expected to submit their next token, with the deadline for each.
    expected: BTreeMap<SessionId, Instant>,
    /// Set if sessions pass through other stages before they come back.
    pipeline: Option<Pipeline>,
}

impl Limits {
    /// Fills a batch of at most `room` rows from `ready`, in queue order.
    fn fill(&self, room: usize, ready: &[QueuedRequest]) -> Vec<ScheduledChunk> {
        let (decodes, prompts): (Vec<&QueuedRequest>, Vec<&QueuedRequest>) =
            ready.iter().partition(|request| request.is_decode());
        let prompt_room = if prompts.is_empty() { 0 } else { room.saturating_sub(self.decode_rows_kept) };
        let prompt_room_beside_decode = prompt_room.min(self.prompt_rows_beside);
        let mut chunks = Vec::new();
        let reserved_for_prefill = PREFILL_CHUNK_MIN.min(prompt_room_beside_decode).min(room / 2);
        let mut left = room - reserved_for_prefill;
        for request in decodes {
            // Strict FIFO: a request that does not fit goes first in the next batch. Only the first request is ever
            // split, which happens if the row limit is tiny.
            let rows = if chunks.is_empty() { request.rows.min(left) } else { request.rows };
            if rows == 0 || rows > left {
                break;
            }
            chunks.push(ScheduledChunk { request: request.id, rows });
            left -= rows;
        }
        let decode_rows: usize = chunks.iter().map(|chunk| chunk.rows).sum();
        let prompt_rows =
            if chunks.is_empty() { prompt_room } else { prompt_room_beside_decode.min(room - decode_rows) };
        chunks.extend(share(prompt_rows, &prompts));
        chunks
    }
}

/// Divides `room` rows among the first few `prompts`, with max-min fairness.
fn share(mut room: usize, prompts: &[&QueuedRequest]) -> Vec<ScheduledChunk> {
    let mut sharing: Vec<&QueuedRequest> = prompts.iter().take((room / PREFILL_CHUNK_MIN).max(1)).copied().collect();
    // Shortest first, so that the rows that a prompt leaves of its share go to the longer ones.
    sharing.sort_by_key(|request| request.rows);
    let mut chunks = Vec::new();
    for (index, request) in sharing.iter().enumerate() {
        let rows = request.rows.min(room / (sharing.len() - index));
        room -= rows;
        if rows > 0 {
            chunks.push(ScheduledChunk { request: request.id, rows });
        }
    }
    chunks
}

/// Rounds each chunk down to its request's multiple. A chunk that rounds to zero is rounded up instead, in queue order,
/// as long as the batch is below its planned size and the chunk fits in `room`. Requests left without rows keep their
/// place in the queue.
fn align(mut chunks: Vec<ScheduledChunk>, ready: &[QueuedRequest], room: usize) -> Vec<ScheduledChunk> {
    if ready.iter().all(|request| request.multiple == 1) {
        return chunks;
    }
    let total = |chunks: &[ScheduledChunk]| chunks.iter().map(|chunk| chunk.rows).sum::<usize>();
    let planned = total(&chunks);
    let place = |request: &QueuedRequest| chunks.iter().position(|chunk| chunk.request == request.id);
    let places: Vec<_> = ready.iter().filter_map(|request| Some((place(request)?, request))).collect();
    for &(place, request) in &places {
        if chunks[place].rows < request.rows {
            chunks[place].rows -= chunks[place].rows % request.multiple;
        }
    }
    let mut taken = total(&chunks);
    for (place, request) in places {
        let rows = request.multiple.min(request.rows);
        if chunks[place].rows == 0 && taken < planned && taken + rows <= room {
            chunks[place].rows = rows;
            taken += rows;
        }
    }
    chunks.retain(|chunk| chunk.rows > 0);
    chunks
}

impl Scheduler {
    pub fn new(limits: Limits) -> Self {
        let Limits { rows, prompt_rows_beside, decode_rows_kept } = limits;
        assert!(rows > decode_rows_kept && prompt_rows_beside > 0, "the limits must leave rows for prefill");
        Self { limits, waiting: Vec::new(), in_flight: Vec::new(), expected: BTreeMap::new(), pipeline: None }
    }

    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Reserves `rows` rows for decode, for use once batches overlap.
    pub fn keep_decode_rows(&mut self, rows: usize) {
        assert!(self.limits.rows > rows, "the decode reserve must leave rows for prefill");
        self.limits.decode_rows_kept = rows;
    }

    /// Sets the number of pipeline stages, and whether this is the first.
    pub(crate) fn set_pipeline(&mut self, depth: usize, is_first: bool) {
        match depth {
            0 | 1 => self.pipeline = None,
            _ => self.pipeline.get_or_insert_with(|| Pipeline::new(depth, is_first)).depth = depth,
        }
    }

    /// The time until which a stage should poll instead of sleeping, while decoding sessions are on other stages.
    pub(crate) fn poll_until(&self) -> Option<Instant> {
        self.pipeline.as_ref()?.poll_until()
    }

    /// The number of requests that are in no batch.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Queues `rows` rows of `session`. `id` must be new.
    pub fn submit(&mut self, id: RequestId, session: SessionId, rows: usize) {
        self.submit_in_multiples(id, session, rows, 1);
    }

    /// Like [`submit`](Self::submit), for rows that may be split only at multiples of `multiple`, which must fit in a
    /// batch.
    pub(crate) fn submit_in_multiples(&mut self, id: RequestId, session: SessionId, rows: usize, multiple: usize) {
        self.enqueue(QueuedRequest { id, session, rows, alone: false, multiple, has_drafts: false });
    }

    /// Like [`submit`](Self::submit), for a window of drafts. It counts as decoding, whatever its length.
    pub(crate) fn submit_drafts(&mut self, id: RequestId, session: SessionId, rows: usize) {
        self.enqueue(QueuedRequest { id, session, rows, alone: false, multiple: 1, has_drafts: true });
    }

    /// Like [`submit`](Self::submit), for rows that must be one chunk. They get a batch of their own, since other
    /// requests might never leave enough of a shared one. They may exceed [`Limits::rows`].
    pub(crate) fn submit_whole(&mut self, id: RequestId, session: SessionId, rows: usize) {
        self.enqueue(QueuedRequest { id, session, rows, alone: true, multiple: rows, has_drafts: false });
    }

    fn enqueue(&mut self, request: QueuedRequest) {
        assert!(request.rows > 0, "a request must have at least one row");
        self.gone(request.session);
        self.waiting.push(request);
    }

    /// Cancels a request. If it is in a batch, its session stays busy until the batch ends.
    pub fn cancel(&mut self, id: RequestId) {
        self.waiting.retain(|request| request.id != id);
        for batched in &mut self.in_flight {
            if batched.chunk.request == id {
                batched.cancelled = true;
            }
        }
    }

    /// Stops waiting for a session to return.
    pub fn gone(&mut self, session: SessionId) {
        self.expected.remove(&session);
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.forget(session);
        }
    }

    /// Forms the next batch, or says how long to wait for a better one.
    pub fn next(&mut self, now: Instant) -> Decision {
        self.expected.retain(|_, until| *until > now);
        let busy: BTreeSet<SessionId> = self.in_flight.iter().map(|batched| batched.request.session).collect();
        let rows_in_flight: usize = self.in_flight.iter().map(|batched| batched.reserved).sum();
        let room = self.limits.rows - rows_in_flight;
        let mut ready = self.waiting.clone();
        ready.retain(|request| !busy.contains(&request.session));
        if self.in_flight.iter().any(|batched| batched.is_streamed) {
            // Each small batch of a long prompt would read the experts again.
            ready.retain(|request| request.rows <= self.limits.rows && request.multiple <= room);
        }
        if ready.is_empty() {
            return Decision::Idle;
        }
        let alone = ready.iter().find(|request| request.alone);
        let expected_until = self.expected.values().max();
        let chunks = match (alone, &mut self.pipeline, expected_until) {
            (Some(request), ..) => self.limits.fill(room, &[*request]),
            (None, Some(pipeline), _) => match pipeline.next(self.limits, room, &ready, now) {
                Decision::Run(chunks) => chunks,
                wait => return wait,
            },
            (None, None, Some(until)) => return Decision::WaitUntil(*until),
            (None, None, None) => self.limits.fill(room, &ready),
        };
        // A request that cannot be split may exceed the row limit, if no other batch is in flight.
        let rows_max = match alone {
            Some(request) if self.in_flight.is_empty() => room.max(request.multiple),
            _ => room,
        };
        let chunks = align(chunks, &ready, rows_max);
        if chunks.is_empty() {
            return Decision::Idle;
        }
        for chunk in &chunks {
            let place = self
                .waiting
                .iter()
                .position(|request| request.id == chunk.request)
                .expect("the chunk's request is waiting");
            let request = self.waiting.remove(place);
            self.in_flight.push(Batched {
                chunk: *chunk,
                request,
                reserved: chunk.rows.min(room),
                cancelled: false,
                is_streamed: false,
            });
        }
        Decision::Run(chunks)
    }

    /// Reduces a chunk of the batch that was just formed to `rows`.
    pub(crate) fn shorten(&mut self, chunk: &mut ScheduledChunk, rows: usize) {
        assert!((1..=chunk.rows).contains(&rows), "a shortened chunk must be non-empty and no longer than before");
        chunk.rows = rows;
        for batched in &mut self.in_flight {
            if batched.chunk.request == chunk.request {
                batched.chunk = *chunk;
                batched.reserved = rows.min(batched.reserved);
            }
        }
    }

    /// The rows, at most `rows_max`, to which the batch that was just formed may be [lengthened](Self::lengthen).
    /// `None` unless it is part of one prompt, and no other session waits or decodes.
    pub(crate) fn long_rows(&self, rows_max: usize) -> Option<usize> {
        let [Batched { chunk, request, .. }] = self.in_flight[..] else { return None };
        let is_alone = self.waiting.is_empty() && !self.pipeline.as_ref().is_some_and(Pipeline::is_decoding);
        let can_grow = request.rows > chunk.rows && rows_max > self.limits.rows;
        (is_alone && request.is_plain_prompt() && can_grow).then(|| request.even_chunk_rows(rows_max))
    }

    /// Makes the only chunk in flight a long one. Between its steps, other batches may use the buffers of its tile.
    pub(crate) fn lengthen(&mut self, chunk: &mut ScheduledChunk, rows: usize) {
        self.widen(chunk, rows);
        self.in_flight[0].reserved = self.limits.rows - TILE_ROWS;
    }

    /// The chunks to which the prompts of the batch that was just `formed` may be [widened](Self::widen). The batch then
    /// has at most `rows_max` rows, and at most `rows_beside_decode` if any session decodes. There are none while another
    /// batch is in flight, or sessions decode in a pipeline, where each stage would add its delay.
    pub(crate) fn wide_chunks(
        &self,
        formed: &[ScheduledChunk],
        rows_max: usize,
        rows_beside_decode: usize,
    ) -> Vec<ScheduledChunk> {
        if self.in_flight.len() > formed.len() || self.pipeline.as_ref().is_some_and(Pipeline::is_decoding) {
            return Vec::new();
        }
        let batched_requests = self.in_flight.iter().map(|batched| &batched.request);
        let is_decoding = batched_requests.chain(&self.waiting).any(QueuedRequest::is_decode);
        let rows_max = if is_decoding { rows_max.min(rows_beside_decode) } else { rows_max };
        let spare_rows = rows_max.saturating_sub(formed.iter().map(|chunk| chunk.rows).sum());

        let mut remainders = Vec::new();
        for Batched { chunk, request, .. } in &self.in_flight {
            if request.is_plain_prompt() && request.rows > chunk.rows {
                remainders.push(QueuedRequest { rows: request.rows - chunk.rows, ..*request });
            }
        }
        let mut chunks = share(spare_rows, &Vec::from_iter(&remainders));
        for wide in &mut chunks {
            let Batched { chunk, request, .. } = &self.in_flight[self.place_in_flight(wide.request)];
            let allowed_rows = chunk.rows + wide.rows;
            wide.rows = request.even_chunk_rows(allowed_rows).clamp(chunk.rows, allowed_rows);
        }
        chunks
    }

    /// Extends a chunk of the only batch in flight to `rows`. Buffers beyond [`Limits::rows`] are planned apart.
    pub(crate) fn widen(&mut self, chunk: &mut ScheduledChunk, rows: usize) {
        let room = self.limits.rows - self.in_flight.iter().map(|batched| batched.reserved).sum::<usize>();
        let place = self.place_in_flight(chunk.request);
        self.in_flight[place].reserved += (rows - chunk.rows).min(room);
        chunk.rows = rows;
        self.in_flight[place].chunk = *chunk;
    }

    fn place_in_flight(&self, id: RequestId) -> usize {
        self.in_flight.iter().position(|batched| batched.chunk.request == id).expect("the chunk is in flight")
    }

    /// Whether the other batches leave the buffers for a long chunk in place of the batch that was just `formed`.
    pub(crate) fn can_stream(&self, formed: &[ScheduledChunk]) -> bool {
        let others = self.in_flight.iter().filter(|batched| !formed.contains(&batched.chunk));
        others.map(|batched| batched.reserved).sum::<usize>() <= TILE_ROWS
    }

    /// Replaces the batch that was just `formed` with a `long` chunk of one of its requests, which may exceed the rows
    /// that were submitted. The other requests return to the front of the queue.
    pub(crate) fn stream(&mut self, formed: &[ScheduledChunk], long: ScheduledChunk) {
        for (_, request) in self.remove_batch(formed).into_iter().rev() {
            if request.id == long.request {
                let reserved = self.limits.rows - TILE_ROWS;
                self.in_flight.push(Batched { chunk: long, request, reserved, cancelled: false, is_streamed: true });
            } else {
                self.gone(request.session);
                self.waiting.insert(0, request);
            }
        }
    }

    /// Records a successful batch of duration `took`, and returns the completed requests.
    pub fn completed(&mut self, chunks: &[ScheduledChunk], now: Instant, took: Duration) -> Vec<RequestId> {
        let timeout = (took / 2).clamp(BATCH_TIMEOUT_MIN, BATCH_TIMEOUT_MAX);
        let is_prefill = |batched: &Batched| batched.chunk.rows > FEW_ROWS && !batched.request.has_drafts;
        let had_prefill = self.in_flight.iter().any(|batched| is_prefill(batched) && chunks.contains(&batched.chunk));
        if let Some(pipeline) = &mut self.pipeline
            && !had_prefill
        {
            pipeline.decoded(now, took);
        }
        let mut done = Vec::new();
        for (chunk, request) in self.remove_batch(chunks) {
            match request.rows.saturating_sub(chunk.rows) {
                0 => {
                    self.expected.insert(request.session, now + timeout);
                    done.push(chunk.request);
                }
                // The next stage is waiting for this request, so finish it first. A request longer than a batch does
                // not get this priority, since it would delay all others.
                rows if self.pipeline.is_some() && rows <= self.limits.rows => {
                    self.waiting.insert(0, QueuedRequest { rows, alone: false, ..request });
                }
                rows => self.waiting.push(QueuedRequest { rows, alone: false, ..request }),
            }
        }
        done
    }

    /// Records a failed batch. If it had a single request, returns it as failed. Otherwise each request is retried
    /// alone, ahead of the queue.
    pub fn failed(&mut self, chunks: &[ScheduledChunk]) -> Option<RequestId> {
        if chunks.len() == 1 {
            return self.remove_batch(chunks).first().map(|(chunk, _)| chunk.request);
        }
        self.retry(chunks);
        None
    }

    /// Ends a batch without a result. Each of its requests runs again in an ordinary batch of its own.
    pub(crate) fn retry(&mut self, chunks: &[ScheduledChunk]) {
        let requests = self.remove_batch(chunks);
        self.waiting.splice(0..0, requests.into_iter().map(|(_, request)| QueuedRequest { alone: true, ..request }));
    }

    /// Removes a batch from those in flight, and returns its requests that were not cancelled.
    fn remove_batch(&mut self, chunks: &[ScheduledChunk]) -> Vec<(ScheduledChunk, QueuedRequest)> {
        let each = chunks.iter().filter_map(|chunk| {
            let place = self.place_in_flight(chunk.request);
            let batched = self.in_flight.remove(place);
            (!batched.cancelled).then_some((batched.chunk, batched.request))
        });
        each.collect()
    }
}

#[cfg(test)]
mod tests;
