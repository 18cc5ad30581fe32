//! Steps a long chunk, one tile or a few experts at a time.

use coel_weights::layout::ExpertId;

use super::Executor;
use crate::{
    nn::{
        batch::{Batch, BatchInput, Step},
        forward::ForwardContext,
        tiles::{Snapshot, Tiles},
    },
    serve::{batch::InFlightBatch, error::EngineError, setup::ExecutorKind},
};

impl Executor {
    pub(crate) fn can_tile(&self) -> bool {
        self.state.setup.executor == ExecutorKind::Tuned
            && self.cpu.is_none()
            && !self.state.options.measure_recall
            && self.kernels.class().starts_with("cpu")
    }

    /// Whether long chunks stream experts from the disk.
    pub(crate) fn can_stream(&self) -> bool {
        self.disk.is_some() && self.state.accounts(|accounts| !accounts.on_disk.is_empty()) && self.can_tile()
    }

    pub(crate) fn begin_tiles(
        &mut self,
        input: BatchInput,
        snapshots: &[Snapshot],
    ) -> Result<(Batch, Tiles), EngineError> {
        self.gate_bias = self.state.gate_bias();
        let has_state = self.state.cache_plan().has_state();
        self.queue(|context| context.enter_tiles(input, has_state, snapshots))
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
            is_waiting = !self.compute(|Self { kernels, trunk, experts, .. }| {
                let (trunk, cache) = trunk.as_mut().ok_or(EngineError::NoTrunk)?;
                let mut context = ForwardContext { kernels: &mut **kernels, trunk, cache, gate_bias: None };
                let held = |index| experts.get(&ExpertId { layer, index }).map(|(expert, _)| expert);
                Ok(context.run_tile_experts(tiles, held))
            })?;
            if is_waiting && batch.stream.is_none() {
                return Err(EngineError::NotHeld(ExpertId { layer, index }));
            }
        } else if batch.stream.as_ref().is_some_and(|stream| !stream.calls.is_empty()) {
            is_waiting = true;
        } else if tiles.has_trunk_work() {
            if let Some(finished) = self.queue(|context| Ok(context.advance_tile(tiles)))? {
                self.update_mtp(&finished);
            }
        } else if let Step::Logits(outputs) = tiles.join(&mut batch.batch) {
            return Ok(Some(outputs));
        } else {
            let (remote, _) = self.settle_routes(batch);
            self.call_peers(batch, tiles, &remote)?;
            tiles.dispatch(&batch.batch, &remote);
            if let Some(stream) = &mut batch.stream {
                stream.next_layer = usize::from(batch.batch.layer()) + 1;
            }
        }
        if let Some(stream) = &mut batch.stream {
            stream.is_waiting = is_waiting;
        }
        Ok(None)
    }
}
