//! Keeps the staging area busy during a long chunk, by uploading waves before their turn.
//!
//! The next layer's waves need no routes, so they are uploaded during its attention.

use std::collections::BTreeMap;

use coel_kernels::{DeviceExpert, DynKernels};
use coel_weights::layout::ExpertId;

use super::CpuOffload;

/// One for each half of the staging area.
const WAVES_MAX: usize = 2;

/// Staged experts of one layer.
pub(super) struct Wave {
    layer: u16,
    pub(super) experts: BTreeMap<ExpertId, DeviceExpert>,
}

impl CpuOffload {
    /// Whether the expert is in a wave that has not been [taken](Self::take_wave).
    pub(crate) fn is_staged(&self, id: ExpertId) -> bool {
        self.waves.iter().any(|wave| wave.experts.contains_key(&id))
    }

    /// Fills the free halves of the staging area from the first of `lists`, and once that is empty from the second. Each
    /// has experts of one layer, and loses those that are staged.
    pub(crate) fn stage_waves(&mut self, lists: [&mut Vec<ExpertId>; 2], kernels: &dyn DynKernels) {
        for ids in lists {
            while let Some(&ExpertId { layer, .. }) = ids.first() {
                if self.waves.len() == WAVES_MAX {
                    return;
                }
                let experts = self.stage(ids, kernels);
                if experts.is_empty() {
                    return;
                }
                ids.drain(..experts.len());
                self.waves.push(Wave { layer, experts });
            }
        }
    }

    /// The oldest wave of `layer`. The caller drops it once its work is queued.
    pub(crate) fn take_wave(&mut self, layer: u16) -> Option<BTreeMap<ExpertId, DeviceExpert>> {
        let index = self.waves.iter().position(|wave| wave.layer == layer)?;
        Some(self.waves.remove(index).experts)
    }

    /// Drops the waves that earlier layers did not need.
    pub(crate) fn drop_waves_before(&mut self, layer: u16) {
        self.waves.retain(|wave| wave.layer >= layer);
    }

    pub(crate) fn drop_waves(&mut self) {
        self.waves.clear();
    }
}

#[cfg(test)]
mod tests {
    use coel_kernels::{Gated, cpu::CpuKernels};
    use coel_weights::{
        matrix::Matrix,
        packed::Encoding,
        slices::{Precision, Weight},
    };

    use super::*;
    use crate::offload::DeviceExperts;

    #[test]
    fn the_next_layer_takes_the_halves_that_this_one_leaves() {
        let kernels = CpuKernels::default();
        let mut cpu = CpuOffload::new(0, 1);
        let mut current = Vec::from_iter((0..10).map(|index| ExpertId { layer: 0, index }));
        let mut next = Vec::from_iter((0..10).map(|index| ExpertId { layer: 1, index }));
        let matrix = || Weight::Exact(Matrix::random(Encoding::Q8_0, 32, 32, 1).unwrap());
        for id in current.iter().chain(&next) {
            let weights = Gated { gate: matrix(), up: matrix(), down: matrix() };
            cpu.add(*id, weights, Precision::Exact, &kernels, &mut DeviceExperts::default());
        }

        // A wave has eight experts.
        cpu.stage_waves([&mut current, &mut next], &kernels);
        assert_eq!([current.len(), next.len()], [0, 10]);
        assert_eq!(cpu.staging_bytes(), 16 * cpu.cache.bytes(next[0]));
        assert_eq!(cpu.take_wave(0).map(|wave| wave.len()), Some(8));
        cpu.stage_waves([&mut current, &mut next], &kernels);
        assert_eq!(next.len(), 2);

        cpu.remove(ExpertId { layer: 1, index: 0 });
        cpu.drop_waves_before(1);
        assert_eq!([0, 1].map(|layer| cpu.take_wave(layer).map(|wave| wave.len())), [None, Some(7)]);
    }
}
