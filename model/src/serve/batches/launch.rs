//! Builds a batch from the scheduled chunks and starts it on the executor.

use std::{sync::atomic::Ordering, time::Instant};

use super::{Batches, OpenRequest, long::LongChunk};
use crate::{
    nn::{
        adapter::BatchAdapters,
        batch::{BatchInput, SequenceChunk},
        images::BatchImages,
        journal::Journaled,
        ngrams::history_tokens,
    },
    serve::{
        admission::Rows,
        batch::{BatchEntry, InFlightBatch},
        error::EngineError,
        executor::Executor,
        scheduler::{ScheduledChunk, SessionId},
        state::health::is_finite,
    },
};

impl Batches {
    /// Commits the recurrent state after a session's accepted drafts.
    fn accept(&mut self, executor: &mut Executor, session: SessionId) -> Result<(), EngineError> {
        let Some(journal) = self.journals.get(&session) else { return Ok(()) };
        self.admission.accept(session, |rows, slots| executor.replay(journal, rows, slots))
    }

    pub(super) fn launch(
        &mut self,
        executor: &mut Executor,
        scheduled: &[ScheduledChunk],
        long: Option<LongChunk>,
        clock: &dyn Fn() -> Instant,
    ) {
        let since = clock();
        let arrangement = executor.state().arrangement();
        self.load.begin_batch(self.requests.values().map(|request| request.session));
        self.state.active_sessions.store(self.load.sessions(), Ordering::Relaxed);
        let requests = scheduled.iter().map(|chunk| (*chunk, &self.requests[&chunk.request]));
        let mut entries: Vec<_> =
            requests.map(|(chunk, request)| BatchEntry::new(chunk, request.session, &request.options)).collect();
        if let Err(error) = entries.iter().try_for_each(|entry| self.accept(executor, entry.session)) {
            return self.fail(entries, error);
        }
        let mut chunks = Vec::new();
        let mut journals = Vec::new();
        // The number of best logits to keep per row, or `None` for all.
        let mut shortlist_len = Some(0);
        let mut hidden = None::<Vec<f32>>;
        let width = self.state.spec.residual_width();
        let mut adapters = BatchAdapters::default();
        let mut images = BatchImages::default();
        let mut gates = Vec::new();
        for (chunk, entry) in scheduled.iter().zip(&mut entries) {
            let OpenRequest { session, past: request_start, end, kind, rows: ref input_rows, ref options, .. } =
                self.requests[&chunk.request];
            adapters.push(chunk.rows, &options.adapter);
            gates.push(options.gate.clone());
            images.layouts.push(options.images.clone());
            images.rows.push(self.image_rows(session));
            let Rows { tokens, past, pages, .. } = self.admission.take_rows(session, chunk.rows);
            if let Some(input_rows) = input_rows {
                let chunk_rows = &input_rows[(past - request_start) * width..][..chunk.rows * width];
                hidden.get_or_insert_default().extend_from_slice(chunk_rows);
            }
            // The number of the chunk's rows at `position` or later.
            let rows_from = |position: usize| (past + chunk.rows).saturating_sub(position).min(chunk.rows);
            // An engine without the model's last layer outputs every row. Otherwise only sampled rows need logits.
            let wanted = if self.saved_rows.is_some() {
                chunk.rows
            } else {
                let first_sampled = end - kind.sampled(end - request_start);
                rows_from(first_sampled)
            };
            if wanted > 0 {
                // The batch keeps the longest shortlist, or all logits if any request needs them.
                shortlist_len = shortlist_len.zip(kind.top()).map(|(others, count)| count.max(others));
            }
            entry.watch = rows_from(kind.first_watched(request_start, end)) > 0;
            entry.drafts = rows_from(kind.verified(end));
            chunks.push(SequenceChunk { tokens, past, pages, wanted });
            let journaled = |start| Journaled { journal: self.journals.entry(session).or_default().clone(), start };
            journals.push(self.admission.journal_start(session).map(journaled));
        }
        executor.state().count(|activity| {
            activity.batches += 1;
            activity.chunks += scheduled.len() as u64;
            activity.rows += scheduled.iter().map(|chunk| chunk.rows as u64).sum::<u64>();
        });
        let windows = entries.iter().map(|entry| self.admission.window_pages(entry.session)).collect();
        let reach = history_tokens(&self.state.spec);
        let history = entries.iter().map(|entry| self.admission.history(entry.session, reach).to_vec()).collect();
        let has_bad_input = self.state.checks_outputs() && hidden.as_deref().is_some_and(|rows| !is_finite(rows));
        let input = BatchInput { chunks, windows, history, hidden, adapters, images, gates };
        let skipped = self.requests[&scheduled[0].request].options.skipped;
        let is_skipped = matches!(&input.chunks[..], [only] if only.past + only.tokens.len() <= skipped);
        if is_skipped && executor.can_export_pages() {
            return match executor.skip(input) {
                Ok(batch) => {
                    let batch = InFlightBatch::new(batch, entries, since, arrangement);
                    self.complete(executor, batch, vec![Vec::new()], clock());
                }
                Err(error) => self.fail(entries, error),
            };
        }
        let stream = long.as_ref().and_then(|long| long.loan_bytes).map(|bytes| executor.begin_stream(bytes));
        let is_wide = long.is_none() && executor.is_wide(scheduled.iter().map(|chunk| chunk.rows).sum());
        let begun = match long {
            Some(long) => {
                let snapshots = self.admission.begin_snapshots(entries[0].session, &long.snapshots);
                executor.begin_tiles(input, &snapshots).map(|(batch, tiles)| (batch, Some(tiles)))
            }
            None => executor.begin(input, journals).map(|batch| (batch, None)),
        };
        match begun {
            Ok((mut batch, tiles)) => {
                batch.top = shortlist_len;
                let batch = InFlightBatch::new(batch, entries, since, arrangement);
                self.in_flight.push_back(InFlightBatch { tiles, stream, has_bad_input, ..batch });
            }
            Err(error) => {
                if let Some(stream) = &stream {
                    executor.end_stream(stream);
                }
                let is_retried = (stream.is_some() || is_wide) && self.retry_shorter(&entries, &error);
                if !is_retried {
                    self.fail(entries, error);
                }
            }
        }
    }
}
