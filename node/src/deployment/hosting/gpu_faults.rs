//! The GPUs that have failed in this process, and the models that must avoid them. Pure.
//!
//! A lost GPU is avoided by all models. Any other fault may depend on a model's shapes or values, so it moves only that
//! model. Non-finite output may come from the weights instead: if the CPU computes some too, the GPU is cleared.

use std::collections::BTreeSet;

use coel_model::serve::device_name::Device;
use coel_store::ModelId;

/// The way in which a GPU has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuFault {
    /// It hangs, or computes nothing any more.
    Lost,
    /// It has failed its check on the model, or its kernels keep failing.
    Kernels,
    /// It has computed non-finite values from finite ones.
    NonFinite,
}

/// A GPU that `--device auto` no longer selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    pub device: Device,
    /// The model that it was running.
    pub model: ModelId,
    pub fault: GpuFault,
    pub why: String,
}

impl Rejection {
    /// The only model that must avoid the GPU, or `None` for all.
    pub(crate) fn scope(&self) -> Option<ModelId> {
        (self.fault != GpuFault::Lost).then_some(self.model)
    }

    fn applies_to(&self, model: Option<ModelId>) -> bool {
        self.scope().is_none() || self.scope() == model
    }
}

/// A node's rejections, oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct GpuFaults {
    rejections: Vec<Rejection>,
    /// The models that give non-finite values on the CPU.
    bad_weights: BTreeSet<ModelId>,
}

impl GpuFaults {
    pub fn rejections(&self) -> &[Rejection] {
        &self.rejections
    }

    /// Adds a rejection, unless an earlier one covers it. Returns whether it was added.
    pub fn reject(&mut self, new: Rejection) -> bool {
        let is_new = !self.rejections.iter().any(|old| old.device == new.device && old.applies_to(new.scope()));
        if is_new {
            self.rejections.retain(|old| old.device != new.device || !new.applies_to(old.scope()));
            self.rejections.push(new);
        }
        is_new
    }

    /// The GPUs that `model` must avoid, or with `None` all models, each with the reason.
    pub fn avoided(&self, model: Option<ModelId>) -> Vec<(Device, String)> {
        self.rejections.iter().filter(|it| it.applies_to(model)).map(|it| (it.device, it.why.clone())).collect()
    }

    /// Whether `model` has left a GPU for a fault that its weights would explain too.
    pub fn doubts_weights(&self, model: ModelId) -> bool {
        self.rejections.iter().any(|it| it.model == model && it.fault == GpuFault::NonFinite)
    }

    /// Records that `model` gives non-finite values on the CPU. Returns whether that was not known yet.
    pub fn blame_weights(&mut self, model: ModelId) -> bool {
        self.rejections.retain(|it| (it.model, it.fault) != (model, GpuFault::NonFinite));
        self.bad_weights.insert(model)
    }

    pub fn has_bad_weights(&self, model: ModelId) -> bool {
        self.bad_weights.contains(&model)
    }
}

#[cfg(test)]
mod tests {
    use Device::Cuda;
    use GpuFault::{Kernels, Lost, NonFinite};

    use super::*;

    const ONE: ModelId = ModelId([1; 32]);
    const OTHER: ModelId = ModelId([2; 32]);

    fn on(card: usize, model: ModelId, fault: GpuFault) -> Rejection {
        Rejection { device: Cuda(card), model, fault, why: String::new() }
    }

    /// The GPUs that the two models and the whole node avoid.
    fn avoided(faults: &GpuFaults) -> [Vec<Device>; 3] {
        [Some(ONE), Some(OTHER), None].map(|model| faults.avoided(model).into_iter().map(|it| it.0).collect())
    }

    #[test]
    fn only_a_lost_gpu_is_avoided_by_other_models() {
        let mut faults = GpuFaults::default();
        assert!(faults.reject(on(0, ONE, Kernels)) && faults.reject(on(1, ONE, NonFinite)));
        assert_eq!(avoided(&faults), [vec![Cuda(0), Cuda(1)], vec![], vec![]]);
        assert!(faults.reject(on(0, OTHER, Lost)));
        assert!(!faults.reject(on(0, ONE, Lost)) && !faults.reject(on(0, ONE, Kernels)));
        assert_eq!(avoided(&faults), [vec![Cuda(1), Cuda(0)], vec![Cuda(0)], vec![Cuda(0)]]);
    }

    #[test]
    fn bad_weights_clear_a_gpu_only_of_their_own_non_finite_output() {
        let mut faults = GpuFaults::default();
        for rejection in [on(0, ONE, NonFinite), on(1, ONE, Kernels), on(0, OTHER, NonFinite)] {
            faults.reject(rejection);
        }
        assert!(faults.blame_weights(ONE) && !faults.blame_weights(ONE));
        assert_eq!(avoided(&faults), [vec![Cuda(1)], vec![Cuda(0)], vec![]]);
        let verdicts = [ONE, OTHER].map(|model| (faults.doubts_weights(model), faults.has_bad_weights(model)));
        assert_eq!(verdicts, [(false, true), (true, false)]);
    }
}
