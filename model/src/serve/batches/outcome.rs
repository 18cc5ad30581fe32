//! Passes the results or the error of a finished batch to its requests.

use std::{sync::atomic::Ordering, time::Instant};

use super::{Batches, OpenRequest};
use crate::{
    nn::{batch::DecodeError, shares::call::PART_ROWS_MAX},
    serve::{
        batch::{BatchEntry, InFlightBatch},
        error::EngineError,
        executor::Executor,
        requests::StepKind,
        results::{Advanced, Routes},
        scheduler::{RequestId, SessionId},
    },
};

impl Batches {
    pub(super) fn complete(
        &mut self,
        executor: &Executor,
        mut batch: InFlightBatch,
        logits: Vec<Vec<f32>>,
        now: Instant,
    ) {
        let chunks = batch.chunks();
        // The planner predicts reads from the disk's rate, so a timing is that of the computation alone.
        let took = now.saturating_duration_since(batch.since).saturating_sub(batch.stalled);
        let arrangement = executor.state().arrangement_since(batch.arrangement);
        if let Some(tier) = &mut self.tier {
            tier.note_batch(now);
        }
        let rows = chunks.iter().map(|chunk| chunk.rows).sum();
        self.long.device_limit.note_computed(rows);
        self.long.time_budget.note_batch(rows, took);
        self.completed_at = Some(now);
        // Only a lone chunk without drafts, and with logits for at most one row, is a sample of the engine's speed.
        // Helpers change the time of a short one.
        if let [BatchEntry { drafts: 0, .. }] = &batch.entries[..]
            && let [chunk] = batch.batch.chunks()
            && (chunk.wanted <= 1 || self.saved_rows.is_some())
            && (chunk.tokens.len() > PART_ROWS_MAX || !executor.was_helped())
        {
            self.state.pace(|pace| pace.note_batch(chunk.past, chunk.tokens.len(), took));
        }
        let sessions: Vec<SessionId> = batch.entries.iter().map(|entry| entry.session).collect();
        let mut shortlists = std::mem::take(&mut batch.batch.shortlists).into_iter();
        for ((entry, mut logits), chunk) in batch.entries.into_iter().zip(logits).zip(batch.batch.chunks()) {
            let shortlists: Vec<_> = shortlists.by_ref().take(chunk.wanted).collect();
            let computed_by =
                if entry.has_fallback { None } else { arrangement.map(|id| (id, entry.advanced.origin())) };
            if let Some(saved) = &mut self.saved_rows {
                saved.write(&chunk.pages, chunk.past, &std::mem::take(&mut logits));
            }
            self.admission.computed(entry.session, entry.chunk.rows, computed_by);
            if let Some(saved) = &mut self.saved_rows
                && let Some((table, _)) = self.admission.stored(entry.session, 0)
            {
                saved.follow(&chunk.pages, table);
            }
            if let Some(request) = self.requests.get_mut(&entry.chunk.request) {
                request.position = chunk.past + chunk.tokens.len();
                if let Some(watch) = &request.options.watch {
                    watch.advance(request.position);
                }
                let unwatched = request.kind.first_watched(request.past, request.end).saturating_sub(chunk.past);
                let ran = &mut request.result.ran;
                ran.advanced.add(&entry.advanced);
                ran.reduced += entry.reduced;
                add_routes(&mut ran.routes, &entry.routes, unwatched);
                request.add_logits(logits, shortlists, self.state.spec.vocab_size());
                for (row, pairs) in request.result.sampled.iter_mut().rev().zip(entry.drafts_elsewhere) {
                    row.pairs_elsewhere = pairs;
                }
            }
        }
        for id in self.scheduler.completed(&chunks, now, took) {
            self.continue_or_reply(id);
        }
        // A request without window pages for its next rows is resubmitted once it has them.
        for (chunk, session) in chunks.iter().zip(sessions) {
            if self.admission.waits(session) {
                self.scheduler.cancel(chunk.request);
            }
        }
    }

    /// Resubmits a request whose scheduled rows are computed, or sends its result if it has no more.
    fn continue_or_reply(&mut self, id: RequestId) {
        if let Some(request) = self.requests.get(&id).filter(|request| request.position < request.end) {
            if !self.admission.waits(request.session) {
                self.submit(id);
            }
        } else if let Some(OpenRequest { session, past, end, reply, mut result, .. }) = self.requests.remove(&id) {
            // `None` reports that the session was evicted.
            let result = self.saved(session, past..end).map(|(rows, lineage)| {
                result.ran.rows = rows;
                result.ran.lineage = lineage;
                result
            });
            let _ = reply.send(Ok(result));
        }
    }

    pub(super) fn fail(&mut self, entries: Vec<BatchEntry>, error: EngineError) {
        if matches!(error, EngineError::Decode(DecodeError::Embedding { .. })) {
            self.state.has_unreadable_trunk.store(true, Ordering::Relaxed);
        }
        let chunks: Vec<_> = entries.iter().map(|entry| entry.chunk).collect();
        entries.iter().for_each(|entry| self.admission.left_batch(entry.session));
        let failed = self.scheduler.failed(&chunks);
        if let Some(id) = failed
            && let Some(request) = self.requests.remove(&id)
        {
            self.admission.cancel(request.session, id);
            request.fail(error);
        } else {
            tracing::debug!(%error, requests = chunks.len(), "a batch failed; trying its requests one by one");
        }
    }
}

impl OpenRequest {
    /// Appends a chunk's logits to the result. A row has one logit per token of its shortlist, or `vocab` logits if
    /// `shortlists` is empty.
    fn add_logits(&mut self, mut logits: Vec<f32>, mut shortlists: Vec<Vec<u32>>, vocab: usize) {
        if let StepKind::Final { .. } = self.kind {
            let advanced = &mut self.result.ran.advanced;
            advanced.shortlist = shortlists.pop();
            if advanced.logits.is_empty() {
                advanced.logits = logits;
            } else {
                advanced.logits.append(&mut logits);
            }
            return;
        }
        let mut shortlists = shortlists.into_iter();
        let mut rest = logits.as_slice();
        while !rest.is_empty() {
            let shortlist = shortlists.next();
            let (row, later_rows) = rest.split_at(shortlist.as_ref().map_or(vocab, Vec::len));
            rest = later_rows;
            self.result.sampled.push(Advanced { logits: row.to_vec(), shortlist, ..Advanced::default() });
        }
    }
}

/// Appends a chunk's routes, skipping its first `without` rows.
fn add_routes(routes: &mut Routes, chunk: &Routes, without: usize) {
    routes.resize(routes.len().max(chunk.len()), Vec::new());
    for (layer, chunk) in routes.iter_mut().zip(chunk) {
        layer.extend(chunk.iter().skip(without).cloned());
    }
}
