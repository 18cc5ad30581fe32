//! Runs the [self-check](SelfCheck) while a GPU loads weights.

use std::time::Duration;

use coel_kernels::{DynKernels, Gated};
use coel_os::sync::lock;
use coel_weights::{layout::ExpertId, slices::Weight, tensors::Tensors};

use super::Executor;
use crate::{
    nn::trunk::{Trunk, expert_weights},
    serve::{error::EngineError, self_check::SelfCheck, state::EngineState},
};

type Check<'a> = dyn Fn(&mut SelfCheck, &mut dyn DynKernels, &EngineState) -> Result<(), EngineError> + 'a;

impl Executor {
    pub(super) fn check_trunk(&mut self, trunk: &Trunk, tensors: &Tensors) -> Result<(), EngineError> {
        self.check(&|check, kernels, state| {
            check.trunk(kernels, trunk, tensors, state.settings.kv, &|| state.watchdog.begin(Duration::ZERO))
        })
    }

    /// Checks the first expert of each format that fits on the device. Only the size of `weights` is used.
    pub(super) fn check_expert(
        &mut self,
        id: ExpertId,
        weights: &Gated<Weight>,
        tensors: &Tensors,
    ) -> Result<(), EngineError> {
        let is_new = self.self_check.as_ref().is_some_and(|check| !check.knows_expert(tensors));
        let is_too_large = || self.cpu.as_ref().is_some_and(|cpu| cpu.capacity() < self.kernels.expert_bytes(weights));
        if !is_new || is_too_large() {
            return Ok(());
        }
        self.check(&|check, kernels, state| {
            let weights = expert_weights(&state.spec, id, tensors)?;
            // This goes first, or a copy that writes nothing could find the same weights left in its slot.
            if state.settings.device_expert_bytes.is_some() {
                check.copies(kernels, &weights);
            }
            check.expert(kernels, &weights, tensors)
        })
    }

    fn check(&mut self, run: &Check<'_>) -> Result<(), EngineError> {
        self.compute(|Self { self_check, kernels, state, .. }| {
            let Some(check) = self_check else { return Ok(()) };
            run(check, &mut **kernels, state)?;
            *lock(&state.simpler_kernels) = check.simpler();
            if check.has_invalid_weights() {
                state.health.excuse_non_finite();
            }
            Ok(())
        })
    }
}
