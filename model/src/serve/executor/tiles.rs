//! Steps a long chunk, one tile or a few experts at a time.

use coel_weights::layout::ExpertId;

use super::Executor;
use crate::{
    nn::{
        batch::{Batch, BatchInput, Step},
        forward::ForwardContext,
        tiles::Tiles,
    },
    serve::{batch::InFlightBatch, error::EngineError, setup::ExecutorKind},
};

impl Executor {
    pub(crate) fn can_tile(&self) -> bool {
        self.state.setup.executor == ExecutorKind::Tuned
            && self.cpu.is_none()
            && !self.state.options.measure_recall
            && self.state.has_resident_experts()
            && self.kernels.class().starts_with("cpu")
    }

    pub(crate) fn begin_tiles(&mut self, input: BatchInput) -> Result<(Batch, Tiles), EngineError> {
        self.gate_bias = self.state.gate_bias();
        let has_state = self.state.cache_plan().has_state();
        self.queue(|context| context.enter_tiles(input, has_state))
    }

    /// Like [`step`](Self::step). Fails with [`EngineError::NotHeld`] if an expert has left the memory meanwhile.
    pub(super) fn step_tiles(
        &mut self,
        batch: &mut InFlightBatch,
        tiles: &mut Tiles,
    ) -> Result<Option<Vec<Vec<f32>>>, EngineError> {
        if tiles.has_expert_work() {
            let id = |index| ExpertId { layer: batch.batch.layer(), index };
            self.compute(|Self { kernels, trunk, experts, .. }| {
                let (trunk, cache) = trunk.as_mut().ok_or(EngineError::NoTrunk)?;
                let mut context = ForwardContext { kernels: &mut **kernels, trunk, cache, gate_bias: None };
                let held = |index| experts.get(&id(index)).map(|(expert, _)| expert);
                context.run_tile_experts(tiles, held).map_err(|index| EngineError::NotHeld(id(index)))
            })?;
        } else if tiles.has_trunk_work() {
            if let Some(finished) = self.queue(|context| Ok(context.advance_tile(tiles)))? {
                self.update_mtp(&finished);
            }
        } else if let Step::Logits(outputs) = tiles.join(&mut batch.batch) {
            return Ok(Some(outputs));
        } else {
            self.settle_routes(batch);
            tiles.dispatch(&batch.batch);
        }
        Ok(None)
    }
}
