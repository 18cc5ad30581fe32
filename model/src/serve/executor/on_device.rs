//! Runs layers with on-device routing.
//!
//! The host does not wait for routes while the device holds all experts of a layer, so a token can take a single round
//! trip. Routes are read back and counted before the compute thread takes its next job, so the set of resident experts
//! cannot change in between.

use coel_kernels::DeviceExpert;

use super::Executor;
use crate::{
    nn::{
        adapter::BatchAdapters,
        batch::{Batch, Step},
        forward::ForwardContext,
        outputs::Launched,
    },
    serve::error::EngineError,
};

/// Up to this many rows, a round trip to the device is a large part of a layer's time.
pub(super) const FEW_ROWS: usize = 32;

impl Executor {
    /// Runs a batch through consecutive layers whose experts are all on the device.
    pub(super) fn pass_layers(&mut self, batch: &mut Batch) -> Result<Step, EngineError> {
        // Peers' calls would queue behind all these layers, which is too long during prefill.
        let keeps_peers_waiting = || batch.rows() > FEW_ROWS && self.state.source().is_some();
        if !batch.is_on_device() || self.disk.is_some() || self.state.settings.measure_recall || keeps_peers_waiting() {
            return Ok(Step::NeedExperts);
        }
        while batch.is_on_device() {
            let passed = self.with_held(batch.layer(), &batch.adapters.clone(), |context, held| {
                held.iter().all(Option::is_some).then(|| context.pass(batch, held))
            });
            match passed? {
                Some(Step::NeedExperts) => {}
                Some(logits) => return Ok(logits),
                None => break,
            }
        }
        Ok(Step::NeedExperts)
    }

    /// Waits for the layer's routes. The device computes its resident experts meanwhile.
    pub(super) fn read_routes(&mut self, batch: &mut Batch) -> Result<Option<Launched>, EngineError> {
        if !batch.is_on_device() {
            return Ok(None);
        }
        self.with_held(batch.layer(), &batch.adapters.clone(), |context, held| context.read_routes(batch, Some(held)))
    }

    /// Calls `compute` with the layer's experts by index, with `None` for those that are not on the device. Experts
    /// that `adapters` change are `None` too, and the host launches them once it has the routes. Routing stays on the
    /// device, so a row has the same routes in any batch.
    fn with_held<T>(
        &mut self,
        layer: u16,
        adapters: &BatchAdapters,
        compute: impl FnOnce(&mut ForwardContext<'_>, &[Option<&DeviceExpert>]) -> T,
    ) -> Result<T, EngineError> {
        self.compute(|Self { kernels, trunk, experts, gate_bias, state, .. }| {
            let (trunk, cache) = trunk.as_mut().ok_or(EngineError::NoTrunk)?;
            let residents = experts.of_layer(layer).iter();
            let mut held = Vec::from_iter(residents.map(|resident| resident.as_ref().map(|(expert, _)| expert)));
            held.resize(state.spec.num_experts(), None);
            for adapter in adapters.iter() {
                let adapted = held.iter_mut().zip(0..).filter(|(_, index)| adapter.adapts_expert(layer, *index));
                adapted.for_each(|(place, _)| *place = None);
            }
            let mut context = ForwardContext { kernels: &mut **kernels, trunk, cache, gate_bias: gate_bias.as_deref() };
            Ok(compute(&mut context, &held))
        })
    }
}
