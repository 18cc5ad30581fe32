//! Steps a long chunk, one tile or a few experts at a time.

use coel_common::{CHUNK_ROWS, TILE_ROWS, WHOLE_ROWS_MAX};
use coel_weights::layout::ExpertId;

use super::Executor;
use crate::{
    nn::{
        batch::{Batch, BatchInput, Step},
        forward::ForwardContext,
        tiles::{Snapshot, Tiles},
    },
    offload::cpu::Phase,
    serve::{batch::InFlightBatch, error::EngineError, scratch::StreamSizes, setup::ExecutorKind},
};

/// Whether the tiles wait for the reply to a call to a peer.
fn awaits_reply(batch: &InFlightBatch, tiles: &Tiles) -> bool {
    batch.stream.as_ref().is_some_and(|stream| stream.calls.iter().any(|(rows, _)| tiles.awaits(rows.start)))
}

impl Executor {
    fn supports_tiles(&self) -> bool {
        self.state.settings.executor == ExecutorKind::Tuned && !self.state.settings.measure_recall
    }

    /// Whether long chunks run on the CPU alone.
    pub(crate) fn can_tile(&self) -> bool {
        self.supports_tiles() && self.cpu.is_none() && self.kernels.class().starts_with("cpu")
    }

    /// Whether a GPU may compute [wide](crate::nn::batch::WIDE_ROWS) batches while it holds all experts.
    pub(crate) fn can_widen(&self) -> bool {
        let is_gpu = !self.kernels.class().starts_with("cpu");
        let has_buffers = self.state.settings.rows_max >= CHUNK_ROWS;
        is_gpu && has_buffers && self.state.routed_experts() > 0 && self.supports_tiles() && !self.streams_to_device()
    }

    /// Whether a batch of `rows` without tiles is a wide one. It is then too long for a call to a peer.
    pub(crate) fn is_wide(&self, rows: usize) -> bool {
        rows > CHUNK_ROWS && rows > self.state.whole_rows_max().min(WHOLE_ROWS_MAX)
    }

    /// Whether long chunks stream experts to a GPU.
    pub(crate) fn streams_to_device(&self) -> bool {
        self.supports_tiles() && self.cpu.as_ref().is_some_and(|cpu| cpu.holds_any())
    }

    /// Whether long chunks stream experts from the disk.
    pub(crate) fn streams_from_disk(&self) -> bool {
        let is_paging = self.disk.is_some() && self.state.accounts(|accounts| !accounts.on_disk.is_empty());
        is_paging && (self.can_tile() || self.streams_to_device())
    }

    /// The most rows of a tile. On a GPU, the rows that wait have memory of their own.
    fn tile_rows(&mut self) -> usize {
        if self.kernels.routing().is_none() {
            TILE_ROWS
        } else if self.state.cache_plan().windows().is_empty() {
            StreamSizes::of(&self.state.spec).tile_rows
        } else {
            // A ring of window pages covers one batch.
            CHUNK_ROWS
        }
    }

    pub(crate) fn begin_tiles(
        &mut self,
        input: BatchInput,
        snapshots: &[Snapshot],
    ) -> Result<(Batch, Tiles), EngineError> {
        self.gate_bias = self.state.gate_bias();
        let has_state = self.state.cache_plan().has_state();
        let tile_rows = self.tile_rows();
        self.plan_scratch(tile_rows.max(CHUNK_ROWS));
        self.queue(|context| context.enter_tiles(input, tile_rows, has_state, snapshots))
    }

    fn join_tiles(&mut self, whole: &mut Batch, tiles: &mut Tiles) -> Result<Step, EngineError> {
        let is_on_gpu = self.has_cpu_offload();
        self.queue(|context| {
            context.read_tiles(tiles);
            let step = tiles.join(whole);
            if is_on_gpu {
                tiles.tally_host_rows();
            }
            // This waits for the device, so a chunk without outputs is verified too before its pages are cached.
            if let (Step::Logits(_), Some(routing)) = (&step, context.kernels.routing()) {
                routing.release_memory();
            }
            Ok(step)
        })
    }

    /// Like [`step`](Self::step). Fails with [`EngineError::NotHeld`] if an expert is no longer available to it.
    pub(super) fn step_tiles(
        &mut self,
        batch: &mut InFlightBatch,
        tiles: &mut Tiles,
    ) -> Result<Option<Vec<Vec<f32>>>, EngineError> {
        self.take_replies(batch, tiles)?;
        self.advance_stream(batch, tiles)?;
        let layer = batch.batch.layer();
        let first_queued = tiles.queued().next();
        let mut is_waiting = false;
        if let Some((index, _)) = first_queued {
            let ran_resident = self.compute(|Self { kernels, trunk, experts, .. }| {
                let (trunk, cache) = trunk.as_mut().ok_or(EngineError::NoTrunk)?;
                let mut context = ForwardContext { kernels: &mut **kernels, trunk, cache, gate_bias: None };
                let held = |index| experts.get(&ExpertId { layer, index }).map(|(expert, _)| expert);
                Ok(context.run_tile_experts(tiles, held))
            })?;
            let ran_offloaded =
                self.has_cpu_offload() && self.compute(|executor| executor.run_offloaded_tiles(batch, tiles))?;
            is_waiting = !ran_resident && !ran_offloaded;
            if is_waiting && batch.stream.as_ref().is_none_or(|stream| stream.claims.is_none()) {
                return Err(EngineError::NotHeld(ExpertId { layer, index }));
            }
        } else if awaits_reply(batch, tiles) {
            is_waiting = true;
        } else if tiles.has_trunk_work() {
            if let Some(finished) = self.queue(|context| Ok(context.advance_tile(tiles)))? {
                self.update_mtp(&finished);
            }
        } else if let Step::Logits(outputs) = self.join_tiles(&mut batch.batch, tiles)? {
            return Ok(Some(outputs));
        } else {
            self.dispatch_tiles(batch, tiles)?;
        }
        if let Some(stream) = &mut batch.stream {
            stream.is_waiting = is_waiting;
        }
        Ok(None)
    }

    /// Sends the layer's remote experts to peers, and queues the local ones.
    fn dispatch_tiles(&mut self, batch: &mut InFlightBatch, tiles: &mut Tiles) -> Result<(), EngineError> {
        let (remote, _) = self.settle_routes(batch);
        self.call_peers(batch, tiles, &remote)?;
        tiles.dispatch(&batch.batch, &remote);
        let layer = batch.batch.layer();
        let needs = Vec::from_iter(tiles.queued().map(|(index, rows)| (ExpertId { layer, index }, rows)));
        self.promote(&needs, batch.batch.routes().len(), Phase::Prefill);
        if let Some(stream) = &mut batch.stream {
            stream.counts.rows += needs.iter().map(|(_, rows)| rows).sum::<usize>();
            stream.next_layer = usize::from(layer) + 1;
        }
        Ok(())
    }
}
