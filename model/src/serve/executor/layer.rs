//! Steps a batch through one layer.
//!
//! Resident experts are computed immediately. Those on disk or on other nodes are added as they arrive, so a layer can
//! use more experts than fit in memory. The next layer's experts are predicted and prefetched. A layer ends when it has
//! every output, and results do not depend on arrival order.

use std::{collections::BTreeSet, ops::Range};

use coel_common::{CHUNK_ROWS, router::Route};
use coel_weights::layout::ExpertId;

use super::{
    Executor,
    cpu_offload::{LayerNeeds, phase_of_rows},
    on_device::FEW_ROWS,
};
use crate::{
    lossy::ReducedCall,
    nn::{
        batch::{Batch, BatchInput, DecodeError, Step},
        expert_call::{by_expert, row_counts},
        forward::ForwardContext,
        journal::{Journal, Journaled},
    },
    offload::{cpu::CpuOffload, disk::ClaimId},
    serve::{
        batch::{
            BatchEntry, InFlightBatch, PendingLayer, RemoteOutputs, count_routes, each_route, record_watched_routes,
        },
        error::EngineError,
        expert_source::{ExpertOutputs, ExpertRequest, SourceError},
        scratch::{scratch_buffer_bytes, wide_rows},
    },
};

impl Executor {
    /// Begins a batch. If the first layer is an MoE layer, computes it up to its experts. Leading dense layers are left
    /// to [`step`](Self::step).
    pub(crate) fn begin(&mut self, input: BatchInput, journals: Vec<Option<Journaled>>) -> Result<Batch, EngineError> {
        self.tick();
        self.choose_predictor();
        self.gather_helpers();
        self.gate_bias = self.state.gate_bias();
        let is_wide = self.is_wide(input.chunks.iter().map(|chunk| chunk.tokens.len()).sum());
        self.plan_scratch(if is_wide { wide_rows(&self.state.spec) } else { CHUNK_ROWS });
        self.queue(|context| {
            let mut batch = context.enter(input)?;
            batch.journals = journals;
            if !context.is_at_dense_layer(&batch) {
                context.compute_layers(&mut batch);
            }
            Ok(batch)
        })
    }

    /// See [`ForwardContext::skip`].
    pub(crate) fn skip(&mut self, input: BatchInput) -> Result<Batch, EngineError> {
        self.queue(|context| context.skip(input))
    }

    /// See [`ForwardContext::replay`].
    pub(crate) fn replay(&mut self, journal: &Journal, rows: Range<usize>, slots: [u32; 2]) -> Result<(), EngineError> {
        self.queue(|context| {
            context.replay(journal, rows, slots);
            Ok(())
        })
    }

    /// Plans a GPU's scratch buffer for `rows`. It grows when they first need it, and keeps its size.
    pub(super) fn plan_scratch(&mut self, rows: usize) {
        if std::mem::replace(&mut self.scratch_rows, rows) != rows
            && let Some(routing) = self.kernels.routing()
        {
            routing.plan_scratch(scratch_buffer_bytes(&self.state.spec, rows));
        }
    }

    /// Whether anything can be computed for a batch now.
    pub(crate) fn can_step(&self, batch: &InFlightBatch) -> bool {
        let stream_claims = batch.stream.as_ref().and_then(|stream| stream.claims);
        let claim = stream_claims.map(|claims| claims.needed).or(batch.claim);
        batch.can_step() || claim.is_some_and(|claim| self.is_ready(claim))
    }

    /// Computes the layer's resident experts. Once all outputs have arrived, advances to the next layer's experts, or
    /// returns the logits after the last layer.
    pub(crate) fn step(&mut self, batch: &mut InFlightBatch) -> Result<Option<Vec<Vec<f32>>>, EngineError> {
        let logits = self.step_unchecked(batch)?;
        // Checked last, so that a write during the batch is noticed too.
        if logits.is_some() {
            self.files.unchanged()?;
        }
        Ok(logits)
    }

    /// Checks all mapped files for changes, including those whose turn no [`step`](Self::step) has reached.
    pub(crate) fn check_files(&mut self) -> Result<(), EngineError> {
        Ok(self.files.all_unchanged()?)
    }

    fn step_unchecked(&mut self, batch: &mut InFlightBatch) -> Result<Option<Vec<Vec<f32>>>, EngineError> {
        if let Some(mut tiles) = batch.tiles.take() {
            let stepped = self.step_tiles(batch, &mut tiles);
            batch.tiles = Some(tiles);
            return stepped;
        }
        batch.batch.wants_final_rows = self.mtp.is_some();
        if batch.batch.is_between_layers() {
            return self.step_dense(&mut batch.batch);
        }
        self.settle_swaps();
        let logits = self.step_layer(batch);
        self.promote_deferred();
        logits
    }

    fn step_layer(&mut self, batch: &mut InFlightBatch) -> Result<Option<Vec<Vec<f32>>>, EngineError> {
        let mut layer = match batch.layer.take() {
            None => match self.pass_layers(&mut batch.batch)? {
                Step::NeedExperts => self.begin_layer(batch)?,
                Step::Logits(logits) => {
                    self.note_passed(batch);
                    return Ok(Some(logits));
                }
            },
            Some(layer) => layer,
        };
        self.take_outputs(batch, &mut layer)?;
        if layer.is_waiting() {
            batch.layer = Some(layer);
            return Ok(None);
        }
        let outputs = layer.outputs;
        match self.queue(|context| context.resume_queued(&mut batch.batch, outputs))? {
            Step::NeedExperts => Ok(None),
            Step::Logits(logits) => Ok(Some(logits)),
        }
    }

    /// Computes the dense layers that a batch starts with. Prefill runs one layer per turn, so that other jobs are
    /// served and the request can be cancelled in between. A small batch runs all layers at once, because every turn
    /// ends with a GPU flush.
    fn step_dense(&mut self, batch: &mut Batch) -> Result<Option<Vec<Vec<f32>>>, EngineError> {
        self.queue(|context| {
            if batch.rows() > FEW_ROWS && context.is_at_dense_layer(batch) {
                context.compute_dense_layer(batch);
                return Ok(None);
            }
            Ok(match context.compute_layers(batch) {
                Step::NeedExperts => None,
                Step::Logits(logits) => Some(logits),
            })
        })
    }

    /// Queues a turn's final work and flushes it, so that a device error surfaces here and not in the next job.
    pub(super) fn queue<T>(
        &mut self,
        work: impl FnOnce(&mut ForwardContext<'_>) -> Result<T, DecodeError>,
    ) -> Result<T, EngineError> {
        self.compute(|executor| {
            let queued = work(&mut executor.context()?)?;
            executor.flush();
            Ok(queued)
        })
    }

    /// Ends a batch: unpins its experts.
    pub(crate) fn end(&mut self, batch: &mut InFlightBatch) {
        if let Some(stream) = batch.stream.take() {
            self.end_stream(&stream);
        }
        if let Some(claim) = batch.claim.take() {
            self.release(claim);
        }
        if let Some(routing) = self.kernels.routing() {
            self.state.count(|activity| activity.device = routing.counts());
        }
    }

    /// Requests the layer's remote and on-disk experts, and computes the resident ones.
    fn begin_layer(&mut self, batch: &mut InFlightBatch) -> Result<PendingLayer, EngineError> {
        let launched = self.read_routes(&mut batch.batch)?;
        self.note_passed(batch);
        self.forecast(batch)?;
        let layer = batch.batch.layer();
        let (mut absent, mut from_disk) = self.settle_routes(batch);
        let rows_of = |index: u16| batch.batch.routes().iter().flatten().filter(|route| route.expert == index).count();
        let delegated = self.left_to_peers(&batch.batch, &Vec::from_iter(from_disk.iter().copied()), rows_of);
        from_disk.retain(|id| !delegated.contains(id));
        absent.extend(delegated.iter().map(|id| id.index));
        let remote = self.request_remote_experts(batch, &absent)?;
        self.note_recall(batch);
        self.read_layer(batch, &Vec::from_iter(from_disk.iter().copied()));
        self.promote_for_batch(&mut batch.entries, layer, batch.batch.routes(), |_| true);
        let outputs = if delegated.is_empty() {
            self.run_held(&batch.batch, launched)?
        } else {
            // An earlier read of a delegated expert may have finished meanwhile.
            self.run(&batch.batch, |id| !delegated.contains(&id), true)?
        };
        let mut pending = PendingLayer { outputs, from_disk, remote };
        if let Some(claim) = batch.claim {
            // The claim's experts that were already cached have just been computed with the resident ones.
            let ready = self.ready(claim)?;
            self.note_computed(&batch.batch, &mut pending, claim, &ready);
        }
        self.predict(batch, &pending)?;
        Ok(pending)
    }

    /// Those of `experts` that would have to be read, and that a peer computes sooner. There are none for a batch that
    /// is routed on the device, which launches every expert that it finds there.
    pub(super) fn left_to_peers(
        &self,
        batch: &Batch,
        experts: &[ExpertId],
        rows_of: impl Fn(u16) -> usize,
    ) -> Vec<ExpertId> {
        let mut misses = experts.to_vec();
        misses.retain(|id| self.comes_from_disk(*id) && !self.is_in_memory(*id));
        if misses.is_empty() || batch.is_on_device() {
            return Vec::new();
        }
        let Some(source) = self.state.source() else { return Vec::new() };
        let mut delegated = Vec::new();
        for layer_misses in misses.chunk_by(|a, b| a.layer == b.layer) {
            let layer = layer_misses[0].layer;
            let rows = Vec::from_iter(layer_misses.iter().map(|id| (id.index, rows_of(id.index))));
            delegated.extend(source.faster_than_disk(layer, &rows).into_iter().map(|index| ExpertId { layer, index }));
        }
        delegated
    }

    /// Counts the layer's routes, drops those that no output depends on, and [notes](Self::note_routes) the rest.
    /// Returns the experts that are not held and those that must be read from disk.
    pub(super) fn settle_routes(&self, batch: &mut InFlightBatch) -> (BTreeSet<u16>, BTreeSet<ExpertId>) {
        let layer = batch.batch.layer();
        self.state.routed(|routed| count_routes(&batch.entries, layer, batch.batch.routes(), routed));
        let is_last_layer = usize::from(layer) + 1 == self.state.layers().end;
        // An MTP layer reads the final row of every position, so with one, no route can be dropped.
        if is_last_layer && self.mtp.is_none() {
            batch.spare_unwanted();
        }
        self.note_routes(&mut batch.entries, layer, batch.batch.routes())
    }

    /// Asks the source for the layer's experts that are not held here.
    fn request_remote_experts(
        &mut self,
        batch: &InFlightBatch,
        absent: &BTreeSet<u16>,
    ) -> Result<Option<RemoteOutputs>, EngineError> {
        let Some(first) = absent.first() else { return Ok(None) };
        let spans = batch.spans();
        let has_bad_input = batch.has_bad_input;
        let batch = &batch.batch;
        let missing = ExpertId { layer: batch.layer(), index: *first };
        let source =
            self.state.source().filter(|_| !self.is_wide(batch.rows())).ok_or(EngineError::NotHeld(missing))?;
        let mut call = self.context()?.call(batch);
        if !has_bad_input {
            self.state.check_outputs(&call.rows)?;
        }
        let mut slots = call.retain(|expert| absent.contains(&expert));
        let reduced = ReducedCall::new(&mut call, &mut slots, &spans, &self.state.spec);
        let rows_per_request = spans.iter().map(|span| span.rows).collect();
        let (request, answer) = ExpertRequest::new(call, batch.adapters.by_row(), rows_per_request);
        source.ask(request);
        Ok(Some(RemoteOutputs::new(slots, reduced, answer)))
    }

    /// Adds the outputs that have arrived since the last call.
    fn take_outputs(&mut self, batch: &mut InFlightBatch, layer: &mut PendingLayer) -> Result<(), EngineError> {
        if let Some(result) = layer.remote.as_mut().and_then(|remote| remote.result.take()) {
            let (slots, reduced) = layer.remote.take().map(|remote| (remote.slots, remote.reduced)).unwrap_or_default();
            let remote = result?;
            self.accept_remote(batch, &remote, &slots, layer.outputs.sums.rows())?;
            layer.outputs.sums.join(0.., &remote.sums);
            reduced.restore(&remote.sums, batch.batch.steps(), &mut layer.outputs.sums);
            batch.note_reduced(&reduced);
        }
        if let Some(claim) = batch.claim
            && !layer.from_disk.is_empty()
        {
            let ready = self.ready(claim)?;
            if !ready.is_empty() {
                self.promote_for_batch(&mut batch.entries, batch.batch.layer(), batch.batch.routes(), |id| {
                    ready.contains(&id)
                });
                self.run_more(&batch.batch, &ready, &mut layer.outputs)?;
                self.note_computed(&batch.batch, layer, claim, &ready);
            }
        }
        Ok(())
    }

    /// Checks and counts the reply to a call for `slots` in `rows` rows.
    pub(super) fn accept_remote(
        &self,
        batch: &mut InFlightBatch,
        remote: &ExpertOutputs,
        slots: &[u32],
        rows: usize,
    ) -> Result<(), EngineError> {
        let sums = &remote.sums;
        let expected_shape = (rows, self.state.spec.expert_row_width(), slots.len());
        if (sums.rows(), sums.width(), sums.added()) != expected_shape {
            let why = format!(
                "got {} expert outputs for {} rows, expected {} outputs",
                sums.added(),
                sums.rows(),
                slots.len()
            );
            return Err(SourceError::Failed(why).into());
        }
        batch.has_bad_input |= self.state.checks_outputs() && sums.multiples().iter().any(|sum| !sum.is_finite());
        batch.note_remote(remote, slots);
        Ok(())
    }

    /// Has `wanted` experts promoted where that pays off, and records the CPU's kernel class in the entries
    /// whose rows the CPU may compute.
    fn promote_for_batch(
        &mut self,
        entries: &mut [BatchEntry],
        layer: u16,
        routes: &[Vec<Route>],
        wanted: impl Fn(ExpertId) -> bool,
    ) {
        if !self.has_cpu_offload() {
            return;
        }
        let needs = row_counts(routes).map(|(index, rows)| (ExpertId { layer, index }, rows));
        let needs: Vec<_> = needs.filter(|(id, _)| wanted(*id)).collect();
        let phase = phase_of_rows(entries.iter().map(|entry| entry.chunk.rows).min().unwrap_or(0));
        self.promote_later(LayerNeeds { experts: needs, rows: routes.len(), phase });
        each_route(entries, routes, |entry, route| {
            let id = ExpertId { layer, index: route.expert };
            let is_on_cpu = wanted(id) && !self.experts.contains(&id) && self.host_weights(id).is_some();
            if is_on_cpu && let Some(precision) = self.precision(id) {
                entry.advanced.note_class(format!("{}/{precision}", CpuOffload::class()));
            }
        });
    }

    /// Notes that experts from disk were computed, so that they may be evicted.
    fn note_computed(&mut self, batch: &Batch, layer: &mut PendingLayer, claim: ClaimId, ids: &[ExpertId]) {
        let pairs = by_expert(batch.routes());
        let rows = batch.routes().len() as f64;
        let share = |id: &ExpertId| pairs.get(&id.index).map_or(0.0, |pairs| pairs.len() as f64 / rows);
        self.computed(claim, &ids.iter().map(|id| (*id, share(id))).collect::<Vec<_>>());
        for id in ids {
            layer.from_disk.remove(id);
        }
    }

    /// Counts the routes of layers that ran entirely on the device.
    fn note_passed(&mut self, batch: &mut InFlightBatch) {
        for (layer, routes) in batch.batch.take_passed() {
            self.state.routed(|routed| count_routes(&batch.entries, layer, &routes, routed));
            self.note_routes(&mut batch.entries, layer, &routes);
            // All these experts are already on the device, so this only raises their cache scores.
            self.promote_for_batch(&mut batch.entries, layer, &routes, |_| true);
        }
    }

    /// Counts the layer's pairs as local and copies its routes to the entries that have `watch` set. Returns the
    /// experts that are not held and those that must be read from disk.
    fn note_routes(
        &self,
        entries: &mut [BatchEntry],
        layer: u16,
        routes: &[Vec<Route>],
    ) -> (BTreeSet<u16>, BTreeSet<ExpertId>) {
        let mut absent = BTreeSet::new();
        let mut from_disk = BTreeSet::new();
        let mut rows = routes.iter();
        for entry in entries.iter_mut() {
            let mut is_noted = vec![false; self.state.spec.num_experts()];
            for route in rows.by_ref().take(entry.chunk.rows).flatten() {
                entry.advanced.pairs_here += 1;
                if is_noted[usize::from(route.expert)] {
                    continue;
                }
                is_noted[usize::from(route.expert)] = true;
                let id = ExpertId { layer, index: route.expert };
                match self.precision(id) {
                    Some(precision) => _ = entry.advanced.precisions.insert(precision),
                    None => _ = absent.insert(route.expert),
                }
                if self.comes_from_disk(id) {
                    from_disk.insert(id);
                }
            }
        }
        record_watched_routes(entries, layer, routes);
        (absent, from_disk)
    }
}
