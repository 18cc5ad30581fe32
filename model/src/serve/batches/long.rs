//! Decides when a prompt takes a chunk that is longer than a batch, and how that chunk shares the thread.
//!
//! An ordinary batch overtakes a long chunk, which then runs for as long as that batch did.

use std::time::Instant;

use coel_common::{CHUNK_ROWS, footprint::Footprint};

use super::{Batches, OpenRequest};
use crate::serve::{executor::Executor, scheduler::ScheduledChunk, state::EngineState};

pub(super) struct LongChunks {
    rows_max: usize,
    /// No batch overtakes the long chunk before this time.
    runs_until: Option<Instant>,
}

impl LongChunks {
    pub(super) fn new(state: &EngineState) -> Self {
        let rows_max = Footprint::of_range(&state.spec, state.layers()).long_chunk_rows();
        Self { rows_max: if state.options.rows_max < CHUNK_ROWS { 0 } else { rows_max }, runs_until: None }
    }

    pub(super) fn may_overtake(&self, now: Instant) -> bool {
        self.runs_until.is_none_or(|until| now >= until)
    }

    pub(super) fn note_overtaken(&mut self, since: Instant, now: Instant) {
        self.runs_until = Some(now + now.saturating_duration_since(since));
    }
}

impl Batches {
    /// Makes the first chunk of a new batch a long one if possible, and returns whether it did.
    pub(super) fn lengthen(&mut self, executor: &Executor, chunk: &mut ScheduledChunk) -> bool {
        let Some(rows) = self.scheduler.long_rows(self.long.rows_max) else { return false };
        let OpenRequest { session, kind, past, position, end, .. } = self.requests[&chunk.request];
        // Drafts, and logits for more than one row, are left to an ordinary batch.
        let last = kind.floor(end).unwrap_or(end).min((end + 1).saturating_sub(kind.sampled(end - past)));
        let rows = self.admission.chunk_rows(session, rows.min(last.saturating_sub(position)));
        let is_long = rows > chunk.rows
            && self.admission.journal_start(session).is_none()
            && executor.can_tile()
            && self.admission.cover_long_chunk(session, rows);
        if is_long {
            self.scheduler.lengthen(chunk, rows);
            self.long.runs_until = None;
        }
        is_long
    }

    /// Allows long chunks on a model that has too few experts to gain from them.
    #[cfg(test)]
    pub(crate) fn set_long_rows(&mut self, rows: usize) {
        self.long.rows_max = rows;
    }
}
