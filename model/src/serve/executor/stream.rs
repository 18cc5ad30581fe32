//! Streams the experts of a long chunk that are not in memory, so that each is fetched once for all rows.
//!
//! Absent experts pass through a bounded window of the cache, in layer order, and the window runs on into the next
//! layer. Their use does not raise their scores, so they displace one another and not the experts that decode uses.
//! The tiles compute whichever experts are in memory, and do not know where those came from.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
};

use coel_common::CHUNK_ROWS;
use coel_weights::layout::ExpertId;

use super::Executor;
use crate::{
    lossy::ReducedCall,
    nn::tiles::Tiles,
    serve::{
        batch::{ExpertStream, InFlightBatch, RemoteOutputs, StreamClaims, StreamCounts},
        error::EngineError,
        expert_source::ExpertRequest,
    },
};

/// The window takes at most one in this many bytes of the cache, and at most one layer's experts.
const WINDOW_SHARE: u64 = 4;
/// The most demand reads beside other sessions, whose own reads queue behind them. The rest of the window is
/// prefetched.
const SHARED_READS_MAX: usize = 4;

impl Executor {
    /// Takes `loan_bytes` from the disk cache for the chunk's rows, until the stream [ends](Self::end_stream).
    pub(in crate::serve) fn begin_stream(&mut self, loan_bytes: u64) -> ExpertStream {
        let stream = ExpertStream {
            claims: self.claim().zip(self.claim()).map(|(needed, ahead)| StreamClaims { needed, ahead }),
            counts: StreamCounts::default(),
            passing: BTreeSet::new(),
            shares: BTreeMap::new(),
            calls: Vec::new(),
            next_layer: self.state.layers().start,
            is_waiting: false,
        };
        self.close_call_window();
        self.lend_to_chunk(loan_bytes);
        stream
    }

    pub(in crate::serve) fn end_stream(&mut self, stream: &ExpertStream) {
        if let Some(cpu) = &mut self.cpu {
            cpu.drop_waves();
            let StreamCounts { rows, rows_on_cpu, uploads, ref uploaded } = stream.counts;
            let rows_on_gpu = rows - rows_on_cpu;
            let repeated_uploads = uploads - uploaded.len();
            tracing::debug!(rows_on_gpu, rows_on_cpu, uploads, repeated_uploads, "streamed a chunk to the GPU");
        }
        if let Some(claims) = stream.claims {
            self.release(claims.ahead);
            self.release(claims.needed);
        }
        self.lend_to_chunk(0);
    }

    /// Unpins the experts that were computed, and moves the window on.
    pub(super) fn advance_stream(&mut self, batch: &mut InFlightBatch, tiles: &Tiles) -> Result<(), EngineError> {
        let next_layer = self.layer_to_read_ahead(batch);
        let layer = batch.batch.layer();
        let Some(stream) = &mut batch.stream else { return Ok(()) };
        let Some(claims) = stream.claims else { return Ok(()) };
        let mut queued = BTreeSet::new();
        for (index, rows) in tiles.queued() {
            let id = ExpertId { layer, index };
            self.precision(id).ok_or(EngineError::NotHeld(id))?;
            if self.comes_from_disk(id) {
                stream.shares.entry(id).or_insert(rows as f64 / batch.batch.routes().len() as f64);
                queued.insert(id);
            }
        }
        // An expert that is no longer queued has been computed. One that only passed through the window gains no score.
        let mut computed = Vec::new();
        for (id, share) in stream.shares.extract_if(.., |id, _| !queued.contains(id)) {
            let was_passing = stream.passing.remove(&id);
            computed.push((id, if was_passing { 0.0 } else { share }));
        }
        self.computed(claims.needed, &computed);

        // Fill the window with this layer's queued experts, and then with those of the next layer.
        let experts = self.state.spec.num_experts() as u16;
        let later = next_layer.into_iter().flat_map(|layer| (0..experts).map(move |index| ExpertId { layer, index }));
        let coming = queued.iter().copied().chain(later.filter(|id| self.comes_from_disk(*id)));
        let passing = coming.filter(|id| stream.passing.contains(id) || !self.is_in_memory(*id));
        let window = Vec::from_iter(passing.take(self.window_experts()));
        stream.passing.extend(&window);

        // Pin the queued experts that are in memory, and read the queued ones of the window on demand.
        let is_shared = self.state.active_sessions.load(Ordering::Relaxed) > 1;
        let absent = window.iter().filter(|id| queued.contains(*id) && !self.is_in_memory(**id));
        let reads = absent.take(if is_shared { SHARED_READS_MAX } else { usize::MAX });
        let needed = Vec::from_iter(queued.iter().filter(|id| self.is_in_memory(**id)).chain(reads).copied());
        self.need(claims.needed, &needed);
        self.prefetch_from_disk(claims.ahead, &window);
        let lost = self.ready(claims.needed)?.into_iter().find(|id| !self.is_in_memory(*id));
        match lost {
            Some(id) => Err(EngineError::NotHeld(id)),
            None => Ok(()),
        }
    }

    pub(super) fn window_experts(&self) -> usize {
        let bytes = self.disk.as_ref().map_or(0, |disk| disk.capacity()) / WINDOW_SHARE;
        ((bytes / self.loans.expert_bytes.max(1)) as usize).clamp(1, self.state.spec.num_experts())
    }

    /// The next layer with experts, if the chunk will need most of them.
    pub(super) fn layer_to_read_ahead(&self, batch: &InFlightBatch) -> Option<u16> {
        let layer = self.sparse_layer_from(batch.stream.as_ref()?.next_layer)?;
        let wants_all_rows = batch.batch.chunks()[0].wanted > 1 || batch.entries[0].watch || self.mtp.is_some();
        let is_last_layer = layer + 1 >= self.state.layers().end;
        let is_needed = wants_all_rows || !is_last_layer;
        (is_needed && self.needs_nearly_all(batch)).then_some(layer as u16)
    }

    /// Asks the source for the layer's `remote` experts. A call holds one batch of rows. All calls go out together, so
    /// that one read on a host that pages serves them all.
    pub(super) fn call_peers(
        &self,
        batch: &mut InFlightBatch,
        tiles: &Tiles,
        remote: &BTreeSet<u16>,
    ) -> Result<(), EngineError> {
        let Some(&index) = remote.first() else { return Ok(()) };
        let whole = &batch.batch;
        let Some((stream, source)) = batch.stream.as_mut().zip(self.state.source()) else {
            return Err(EngineError::NotHeld(ExpertId { layer: whole.layer(), index }));
        };
        let adapters = whole.adapters.by_row();
        let mut first_slot = 0;
        for first in (0..whole.routes().len()).step_by(CHUNK_ROWS) {
            let rows = first..whole.routes().len().min(first + CHUNK_ROWS);
            let mut call = tiles.call(whole, rows.clone());
            if !batch.has_bad_input {
                self.state.check_outputs(&call.rows)?;
            }
            // Number the call's slots within the whole chunk, where the slots of local experts count too.
            let slot_count = call.slots() as u32;
            let mut slots = call.retain(|expert| remote.contains(&expert));
            slots.iter_mut().for_each(|slot| *slot += first_slot);
            first_slot += slot_count;
            if !slots.is_empty() {
                let adapters = adapters.get(rows.clone()).unwrap_or_default().to_vec();
                let (mut request, answer) = ExpertRequest::new(call, adapters, vec![rows.len()]);
                request.reply.calls_together = whole.routes().len().div_ceil(CHUNK_ROWS);
                source.ask(request);
                stream.calls.push((rows, RemoteOutputs::new(slots, ReducedCall::default(), answer)));
            }
        }
        Ok(())
    }

    /// Adds the replies that have arrived.
    pub(super) fn take_replies(&self, batch: &mut InFlightBatch, tiles: &mut Tiles) -> Result<(), EngineError> {
        let Some(stream) = &mut batch.stream else { return Ok(()) };
        let answered = Vec::from_iter(stream.calls.extract_if(.., |(_, call)| call.result.is_some()));
        for (rows, call) in answered {
            let outputs = call.result.expect("the call was answered")?;
            self.accept_remote(batch, &outputs, &call.slots, rows.len())?;
            tiles.add_sums(rows, &outputs.sums);
        }
        Ok(())
    }
}
