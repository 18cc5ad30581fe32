//! Accumulates the outputs of a layer's experts.
//!
//! [`LayerOutputs`] holds the sums so far, and [`PendingOutputs`] the work still queued on a device. Invariant: the
//! order in which outputs arrive does not change the result.

use coel_common::sums::{ExpertSums, SumStep, SumTerm};
use coel_kernels::{DeviceRows, DynKernels, cpu::rows::RowPool};

use super::blocks::DeviceOutputs;

/// The accumulated outputs of a layer's experts.
pub struct LayerOutputs {
    pub sums: ExpertSums,
    /// The shared expert's output, `[n, d]`, if it was computed with the others.
    pub(super) shared: Option<Vec<f32>>,
    pub(crate) launched: Option<Launched>,
}

/// Outputs that stay on the device that has routed the rows.
pub(crate) struct Launched {
    pub(super) outputs: DeviceOutputs,
    /// Whether each expert, by index, is included.
    pub(super) held: Vec<bool>,
}

impl Launched {
    pub(crate) fn has(&self, expert: u16) -> bool {
        self.held[usize::from(expert)]
    }
}

impl LayerOutputs {
    /// A copy with only the shared expert's output, if there is one.
    pub(crate) fn shared_alone(&self, steps: &[SumStep]) -> Self {
        Self { sums: ExpertSums::new(steps.to_vec(), self.sums.width()), shared: self.shared.clone(), launched: None }
    }

    /// Adds outputs that `other` has for the same rows.
    pub(crate) fn join(&mut self, other: Self) {
        self.sums.join(0.., &other.sums);
        self.shared = other.shared.or(self.shared.take());
    }
}

impl From<ExpertSums> for LayerOutputs {
    fn from(sums: ExpertSums) -> Self {
        Self { sums, shared: None, launched: None }
    }
}

/// The row and gate weight of one pending output.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Weighted {
    pub(crate) row: u32,
    pub(crate) weight: f32,
}

/// Expert outputs that are queued on a device.
pub(crate) struct PendingOutputs {
    /// One row for each of `pairs`, optionally followed by the shared expert's rows.
    pub(super) values: Option<DeviceRows>,
    pub(super) pairs: Vec<Weighted>,
    pub(super) shared: PendingShared,
    pub(super) sums: ExpertSums,
}

/// The location of the shared expert's pending output.
pub(super) enum PendingShared {
    None,
    AfterPairs,
    Apart(DeviceRows),
}

impl PendingOutputs {
    /// Waits for the device and sums the outputs.
    pub(crate) fn outputs(self, kernels: &mut dyn DynKernels) -> LayerOutputs {
        let Self { values, pairs, shared, mut sums } = self;
        let values = values.map_or_else(Vec::new, |rows| kernels.download(rows));
        let shared = match shared {
            PendingShared::None => None,
            PendingShared::AfterPairs => {
                let rows = Vec::from_iter(values.chunks_exact(sums.width()).skip(pairs.len()));
                Some(RowPool::of(kernels).gather(&rows))
            }
            PendingShared::Apart(rows) => Some(kernels.download(rows)),
        };
        add(RowPool::of(kernels), &mut sums, &pairs, &values);
        LayerOutputs { sums, shared, launched: None }
    }
}

/// Adds `values`, a row for each of `pairs`.
pub(crate) fn add(pool: RowPool<'_>, sums: &mut ExpertSums, pairs: &[Weighted], values: &[f32]) {
    let outputs = pairs.iter().zip(values.chunks_exact(sums.width()));
    let terms = outputs.map(|(pair, output)| SumTerm { place: (0, pair.row as usize), weight: pair.weight, output });
    ExpertSums::add_on(pool, vec![sums], terms.collect());
}

/// Downloads several tensors, in one round trip on a GPU.
pub(crate) fn download_all(kernels: &mut dyn DynKernels, all: Vec<DeviceRows>) -> Vec<Vec<f32>> {
    match kernels.routing() {
        Some(routing) => routing.read(&Vec::from_iter(&all))().iter().map(|values| values.to_vec()).collect(),
        None => all.into_iter().map(|rows| kernels.download(rows)).collect(),
    }
}
