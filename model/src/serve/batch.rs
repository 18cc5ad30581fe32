//! The state of a batch in flight, shared by the executor and the batch queue.
//!
//! Invariants: the batch's rows are in the order of its entries, and results do not depend on the order in which expert
//! outputs arrive.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    pin::Pin,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use coel_common::{routed::RoutedRows, router::Route};
use coel_weights::layout::ExpertId;
use tokio::sync::oneshot;

use super::{
    expert_source::{Arrangement, ExpertOutputs, SourceError},
    requests::SessionOptions,
    results::{Advanced, Routes},
    scheduler::{ScheduledChunk, SessionId},
};
use crate::{
    lossy::{ReducedCall, ReducedPrompt, ReducedRows, Span},
    nn::{batch::Batch, outputs::LayerOutputs, tiles::Tiles},
    offload::{disk::ClaimId, meter::LayerRecall, predict::Prediction, trained::Guess},
};

/// One request's chunk of a batch, with its results so far. Dropped if the batch fails.
pub(super) struct BatchEntry {
    pub(super) chunk: ScheduledChunk,
    pub(super) session: SessionId,
    /// Whether the chunk's routes are copied into `routes`.
    pub(super) watch: bool,
    /// The number of trailing rows that are unverified drafts.
    pub(super) drafts: usize,
    /// For each draft token, last one first, the number of its (row, expert) pairs that other nodes computed. Empty if
    /// all counts are zero.
    pub(super) drafts_elsewhere: Vec<u64>,
    /// Whether any expert was computed by a fallback instead of its usual host.
    pub(super) has_fallback: bool,
    pub(super) advanced: Advanced,
    pub(super) routes: Routes,
    prompt: Option<ReducedPrompt>,
    /// Whether nothing that is derived from the chunk may reach the disk.
    pub(super) is_memory_only: bool,
    pub(super) reduced: ReducedRows,
}

impl BatchEntry {
    pub(super) fn new(chunk: ScheduledChunk, session: SessionId, options: &SessionOptions) -> Self {
        Self {
            chunk,
            session,
            watch: false,
            drafts: 0,
            drafts_elsewhere: Vec::new(),
            has_fallback: false,
            advanced: Advanced::default(),
            routes: Routes::default(),
            prompt: options.prompt,
            is_memory_only: options.is_memory_only,
            reduced: ReducedRows::default(),
        }
    }
}

/// Visits every (row, expert) pair of a layer with its row's entry.
pub(super) fn each_route(
    entries: &mut [BatchEntry],
    routes: &[Vec<Route>],
    mut each: impl FnMut(&mut BatchEntry, &Route),
) {
    let mut rows = routes.iter();
    for entry in entries {
        for route in rows.by_ref().take(entry.chunk.rows).flatten() {
            each(entry, route);
        }
    }
}

/// Counts a layer's routes, except those of drafts. A draft's routes are counted by its session once the draft is
/// accepted.
pub(super) fn count_routes(entries: &[BatchEntry], layer: u16, mut routes: &[Vec<Route>], counts: &mut RoutedRows) {
    for entry in entries {
        counts.add(layer, &routes[..entry.chunk.rows - entry.drafts]);
        routes = &routes[entry.chunk.rows..];
    }
}

/// Copies a layer's routes into the entries that have `watch` set.
pub(super) fn record_watched_routes(entries: &mut [BatchEntry], layer: u16, routes: &[Vec<Route>]) {
    let layer = usize::from(layer);
    let mut rows = routes.iter();
    for entry in entries {
        let rows = rows.by_ref().take(entry.chunk.rows);
        if entry.watch {
            entry.routes.resize(layer + 1, Vec::new());
            entry.routes[layer] = rows.cloned().collect();
        } else {
            // Consume this entry's rows, so that the next entry starts at its own.
            rows.for_each(drop);
        }
    }
}

pub(super) struct InFlightBatch {
    pub(super) batch: Batch,
    /// Set for a long chunk.
    pub(super) tiles: Option<Tiles>,
    /// Set for a long chunk on an engine that pages or offloads experts.
    pub(super) stream: Option<ExpertStream>,
    pub(super) entries: Vec<BatchEntry>,
    pub(super) since: Instant,
    /// The time since then in which the compute thread was idle, waiting for the disk.
    pub(super) stalled: Duration,
    /// The expert arrangement when the batch began.
    pub(super) arrangement: Arrangement,
    /// The current layer's partial outputs. `None` until its experts are dispatched.
    pub(super) layer: Option<PendingLayer>,
    /// Pins experts read from disk. Created on first use.
    pub(super) claim: Option<ClaimId>,
    pub(super) prediction: Prediction,
    /// The trained predictor's output for later layers.
    pub(super) guesses: Vec<Guess>,
    /// Whether an earlier stage or a remote expert has supplied non-finite values.
    pub(super) has_bad_input: bool,
}

/// A layer whose experts are dispatched but not all computed.
pub(super) struct PendingLayer {
    pub(super) outputs: LayerOutputs,
    /// Experts on disk that are not computed yet.
    pub(super) from_disk: BTreeSet<ExpertId>,
    pub(super) remote: Option<RemoteOutputs>,
}

/// A long chunk's claims on the disk cache.
#[derive(Clone, Copy)]
pub(super) struct StreamClaims {
    /// Pins the experts that are computed next.
    pub(super) needed: ClaimId,
    /// Prefetches those that follow.
    pub(super) ahead: ClaimId,
}

/// The division of a long chunk's work between a GPU and its host.
#[derive(Default)]
pub(super) struct StreamCounts {
    /// The (row, expert) pairs on this node, and those that the CPU computed.
    pub(super) rows: usize,
    pub(super) rows_on_cpu: usize,
    pub(super) uploads: usize,
    pub(super) uploaded: BTreeSet<ExpertId>,
}

/// The experts that a long chunk awaits from host memory, from the disk and from peers.
pub(super) struct ExpertStream {
    /// `None` without a disk cache.
    pub(super) claims: Option<StreamClaims>,
    pub(super) counts: StreamCounts,
    /// The experts that had to be read for the chunk and are not computed yet.
    pub(super) passing: BTreeSet<ExpertId>,
    /// The layer's paged experts that are not computed yet, each with its fraction of the rows.
    pub(super) shares: BTreeMap<ExpertId, f64>,
    /// The layer's open calls, each with its rows.
    pub(super) calls: Vec<(Range<usize>, RemoteOutputs)>,
    /// The first layer whose routes are not known yet.
    pub(super) next_layer: usize,
    /// Whether its latest step found nothing to compute.
    pub(super) is_waiting: bool,
}

/// A pending call to remote experts.
pub(super) struct RemoteOutputs {
    pub(super) slots: Vec<u32>,
    /// The rows that fusion or pruning removed from the call.
    pub(super) reduced: ReducedCall,
    answer: oneshot::Receiver<Result<ExpertOutputs, SourceError>>,
    /// The reply, once it has arrived.
    pub(super) result: Option<Result<ExpertOutputs, SourceError>>,
}

impl RemoteOutputs {
    pub(super) fn new(
        slots: Vec<u32>,
        reduced: ReducedCall,
        answer: oneshot::Receiver<Result<ExpertOutputs, SourceError>>,
    ) -> Self {
        Self { slots, reduced, answer, result: None }
    }

    /// Whether the reply has arrived.
    fn poll(&mut self, context: &mut Context<'_>) -> bool {
        if self.result.is_none()
            && let Poll::Ready(result) = Pin::new(&mut self.answer).poll(context)
        {
            let unanswered = |_| Err(SourceError::Failed("the remote expert request was dropped".into()));
            self.result = Some(result.unwrap_or_else(unanswered));
        }
        self.result.is_some()
    }
}

impl PendingLayer {
    /// Whether outputs are missing.
    pub(super) fn is_waiting(&self) -> bool {
        !self.from_disk.is_empty() || self.remote.is_some()
    }

    fn has_reply(&self) -> bool {
        self.remote.as_ref().is_some_and(|remote| remote.result.is_some())
    }
}

impl InFlightBatch {
    pub(super) fn new(batch: Batch, entries: Vec<BatchEntry>, since: Instant, arrangement: Arrangement) -> Self {
        Self {
            batch,
            tiles: None,
            stalled: Duration::ZERO,
            stream: None,
            entries,
            since,
            arrangement,
            layer: None,
            claim: None,
            prediction: Prediction::default(),
            guesses: Vec::new(),
            has_bad_input: false,
        }
    }

    /// Ready when the remote experts have replied.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let of_layer = self.layer.as_mut().and_then(|layer| layer.remote.as_mut());
        let of_stream = self.stream.iter_mut().flat_map(|stream| &mut stream.calls).map(|(_, call)| call);
        let mut has_reply = false;
        for call in of_stream.chain(of_layer) {
            has_reply |= call.poll(context);
        }
        if has_reply { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether the batch can make progress. Ignores disk reads, which only the executor tracks.
    pub(super) fn can_step(&self) -> bool {
        match &self.stream {
            Some(stream) => !stream.is_waiting || stream.calls.iter().any(|(_, call)| call.result.is_some()),
            None => self.layer.as_ref().is_none_or(PendingLayer::has_reply),
        }
    }

    pub(super) fn waits_for_disk(&self) -> bool {
        self.layer.as_ref().is_some_and(|layer| !layer.from_disk.is_empty())
            || self.stream.as_ref().is_some_and(|stream| !stream.shares.is_empty())
    }

    /// The fraction of its work on the engine's `layers` that is done.
    pub(super) fn share_done(&self, layers: Range<usize>) -> f64 {
        let passed = usize::from(self.batch.layer()).saturating_sub(layers.start);
        match &self.tiles {
            Some(tiles) => tiles.share_done(passed, layers.len()),
            None => passed as f64 / layers.len() as f64,
        }
    }

    pub(super) fn chunks(&self) -> Vec<ScheduledChunk> {
        self.entries.iter().map(|entry| entry.chunk).collect()
    }

    /// Skips the last layer's experts for rows that need no logits, unless their routes are watched.
    pub(super) fn spare_unwanted(&mut self) {
        let Self { batch, entries, .. } = self;
        batch.spare_unwanted(|chunk| !entries[chunk].watch);
    }

    /// The predictor's recall for this layer. Unless `all_rows` is set, only decode rows count, since prefill needs
    /// most experts anyway.
    pub(super) fn take_recall(&mut self, all_rows: bool) -> LayerRecall {
        let prediction = std::mem::take(&mut self.prediction);
        let mut decoding = Vec::new();
        for entry in &self.entries {
            let is_decode = entry.chunk.rows <= entry.drafts + 1;
            decoding.extend(std::iter::repeat_n(is_decode, entry.chunk.rows));
        }
        prediction.recall(usize::from(self.batch.layer()), self.batch.routes(), |row| all_rows || decoding[row])
    }

    /// The rows of each entry.
    pub(super) fn spans(&self) -> Vec<Span> {
        let entries = self.entries.iter().zip(self.batch.chunks());
        entries
            .map(|(entry, chunk)| Span { position: chunk.past, rows: entry.chunk.rows, prompt: entry.prompt })
            .collect()
    }

    /// Counts the fused and pruned rows. Their (row, expert) pairs count as neither local nor remote.
    pub(super) fn note_reduced(&mut self, reduced: &ReducedCall) {
        for (entry, (rows, pairs)) in self.entries.iter_mut().zip(&reduced.spans) {
            entry.reduced += *rows;
            entry.advanced.pairs_here = entry.advanced.pairs_here.saturating_sub(*pairs as u64);
        }
    }

    /// Attributes remotely computed pairs to their entries. A slot is the index of a (row, expert) pair among all the
    /// batch's routes, and `slots` lists those of the call.
    pub(super) fn note_remote(&mut self, outputs: &ExpertOutputs, slots: &[u32]) {
        // For each row: the end of its slots, the index of its entry, and the number of later rows in that entry.
        let mut ends = Vec::new();
        let mut slot = 0;
        let mut rows = self.batch.routes().iter();
        for (index, entry) in self.entries.iter().enumerate() {
            for (later_rows, routes) in (0..entry.chunk.rows).rev().zip(rows.by_ref()) {
                slot += routes.len() as u32;
                ends.push((slot, index, later_rows));
            }
        }
        for share in &outputs.shares {
            for slot in share.slots.iter().filter_map(|in_call| slots.get(*in_call as usize)) {
                let row = ends.partition_point(|(end, ..)| end <= slot);
                let (_, index, later_rows) = ends[row];
                let entry = &mut self.entries[index];
                entry.has_fallback |= share.is_fallback;
                let Some(class) = &share.elsewhere else { continue };
                let advanced = &mut entry.advanced;
                advanced.pairs_here = advanced.pairs_here.saturating_sub(1);
                advanced.pairs_elsewhere += 1;
                advanced.expert_hosts.insert(share.host);
                advanced.note_class(class.clone());
                let is_draft = later_rows < entry.drafts;
                if is_draft {
                    entry.drafts_elsewhere.resize(entry.drafts, 0);
                    entry.drafts_elsewhere[later_rows] += 1;
                }
            }
        }
    }
}
