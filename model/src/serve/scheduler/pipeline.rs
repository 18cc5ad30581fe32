//! Batches on one stage of a pipeline.
//!
//! A session that leaves a stage returns only after all other stages have computed it. If every session were in one
//! batch, one stage would compute at a time. Decoding sessions are therefore divided into as many groups as there are
//! stages.
//!
//! Only the first stage forms groups, and may wait a full trip through the pipeline for a group to fill. Later stages
//! wait just long enough for the requests of a group, which arrive one by one. If two stages waited for full groups,
//! each could hold part of a group while waiting for the other's part, and they would alternate instead of overlapping.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{
    BATCH_TIMEOUT_MAX, BATCH_TIMEOUT_MIN, Decision, Limits, PREFILL_CHUNK_MIN, QueuedRequest, ScheduledChunk, SessionId,
};

/// A session that misses this many of its turns no longer counts as decoding.
const TURNS_MISSED_MAX: u64 = 2;
/// Bounds the first stage's wait, in batch durations, whatever pipeline depth a peer reports.
const WAITED_BATCHES_MAX: usize = 16;
/// After a decode batch, a stage may busy-poll for returning sessions for this many batch durations, capped at
/// [`POLL_MAX`].
const POLLED_BATCHES: u32 = 3;
const POLL_MAX: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Pipeline {
    /// The number of stages. At least 2.
    pub(super) depth: usize,
    is_first: bool,
    /// The number of batches with decoding sessions so far.
    batches: u64,
    /// Decoding sessions that have not returned from the other stages, each with the number of its last batch here.
    away: BTreeMap<SessionId, u64>,
    /// The duration of the latest batch without prompts.
    took: Duration,
    /// Set while a batch waits for the rest of its group.
    waiting_since: Option<Instant>,
    /// Deadline for polling for the sessions of the latest decode batch.
    poll_until: Option<Instant>,
}

impl Pipeline {
    pub(super) fn new(depth: usize, is_first: bool) -> Self {
        Self {
            depth,
            is_first,
            batches: 0,
            away: BTreeMap::new(),
            took: BATCH_TIMEOUT_MIN,
            waiting_since: None,
            poll_until: None,
        }
    }

    /// Stops tracking a session that has returned or closed.
    pub(super) fn forget(&mut self, session: SessionId) {
        self.away.remove(&session);
    }

    /// Records the end of a decode-only batch.
    pub(super) fn decoded(&mut self, now: Instant, took: Duration) {
        self.took = took.max(BATCH_TIMEOUT_MIN);
        self.poll_until = Some(now + (took * POLLED_BATCHES).min(POLL_MAX));
    }

    /// Whether any decoding session is on the other stages.
    pub(super) fn is_decoding(&self) -> bool {
        !self.away.is_empty()
    }

    pub(super) fn poll_until(&self) -> Option<Instant> {
        self.poll_until.filter(|_| self.is_decoding())
    }

    /// The time that a batch waits for the rest of its group.
    fn timeout(&self, has_prompts: bool) -> Duration {
        if self.is_first && !has_prompts {
            self.took * self.depth.min(WAITED_BATCHES_MAX) as u32
        } else {
            (self.took / 4).clamp(BATCH_TIMEOUT_MIN, BATCH_TIMEOUT_MAX)
        }
    }

    /// Forms a batch of at most `room` rows from `ready`, which is in queue order. The batch may be empty.
    pub(super) fn next(&mut self, limits: Limits, room: usize, ready: &[QueuedRequest], now: Instant) -> Decision {
        let (mut decoding, prompts): (Vec<QueuedRequest>, Vec<QueuedRequest>) =
            ready.iter().partition(|request| request.is_decode());
        let sessions = decoding.len() + self.away.len();
        let depth = self.depth as u64;
        let group_size = sessions.div_ceil(self.depth);
        // The sessions of the latest `depth - 1` batches are expected to be on the other stages still.
        let is_any_due = self.away.values().any(|batch| self.batches - batch + 1 >= depth);
        let is_group_partial = (1..group_size).contains(&decoding.len());
        if is_group_partial && is_any_due {
            let deadline = *self.waiting_since.get_or_insert(now) + self.timeout(!prompts.is_empty());
            if now < deadline {
                return Decision::WaitUntil(deadline);
            }
        }
        self.waiting_since = None;
        decoding.truncate(group_size);

        let kept_for_prompts = if prompts.is_empty() { 0 } else { PREFILL_CHUNK_MIN.min(room / 2) };
        let mut chunks = limits.fill(room - kept_for_prompts, &decoding);
        if !chunks.is_empty() {
            self.batches += 1;
            // A session's turn comes once in `depth` batches.
            self.away.retain(|_, batch| (self.batches - *batch) / depth < TURNS_MISSED_MAX);
            self.away.extend(decoding[..chunks.len()].iter().map(|request| (request.session, self.batches)));
        }
        let taken: usize = chunks.iter().map(|chunk| chunk.rows).sum();
        // Limit prefill, so that returning sessions do not wait behind a long batch.
        let prompt_rows_max = if sessions > 0 { limits.prompt_rows_beside } else { room };
        let free_rows = room.saturating_sub(taken.max(limits.decode_rows_kept));
        chunks.extend(in_order(prompt_rows_max.min(free_rows), &prompts));
        Decision::Run(chunks)
    }
}

/// Schedules up to `room` rows of `prompts`, in order. Prompts are kept whole, because the next stage can start only on
/// a finished request. Only the first is split, into equal chunks, if it does not fit.
fn in_order(mut room: usize, prompts: &[QueuedRequest]) -> Vec<ScheduledChunk> {
    let mut chunks = Vec::new();
    for request in prompts {
        if room == 0 || (request.rows > room && !chunks.is_empty()) {
            break;
        }
        let chunk_count = request.rows.div_ceil(room);
        let rows = request.rows.div_ceil(chunk_count);
        chunks.push(ScheduledChunk { request: request.id, rows });
        // A split prompt is the last in its batch.
        room = if rows == request.rows { room - rows } else { 0 };
    }
    chunks
}

#[cfg(test)]
mod tests;
