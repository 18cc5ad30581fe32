//! Whether batches use integer tensor cores. The invariant: they do only where that changes no bit.

use std::panic::{AssertUnwindSafe, catch_unwind};

use burn_cubecl::CubeRuntime;
use coel_kernels::Kernels;
use coel_weights::slices::{BASE_CELL, BLOCK_ROWS, GROUP, NIBBLES, REFINE_CELL, Sliced, Weight, constants::Constants};
use cubecl::{CubeElement, features::MmaConfig};

use super::GpuKernels;

/// What multiplies sliced matrices by several rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TensorCores {
    /// Tensor cores, where the device has them and they pass a trial.
    Auto,
    /// The ordinary units.
    Off,
    /// The kernel for tensor cores, with the ordinary units in place of its one instruction. Slow; for tests.
    Emulated,
}

impl<R: CubeRuntime> GpuKernels<R> {
    pub(super) fn has_tensor_cores(&mut self) -> bool {
        let (a_type, b_type, cd_type) = (u8::cube_type(), i8::cube_type(), i32::cube_type());
        let instruction = MmaConfig { a_type, b_type, cd_type, m: 16, n: 8, k: 32 };
        if !self.queue.client().features().matmul.mma.contains(&instruction) {
            return false;
        }
        let passed = catch_unwind(AssertUnwindSafe(|| self.batches_are_exact())).unwrap_or(false);
        if !passed {
            tracing::warn!("the GPU's tensor cores failed their trial; prompts take longer without them");
        }
        passed
    }

    /// Whether rows have the same bits together as alone, where the ordinary units compute them.
    fn batches_are_exact(&mut self) -> bool {
        let noise = |index: usize| ((index as u32).wrapping_mul(0x9E37_79B9) >> 24) as u8;
        let constants = |row| Constants::new(Constants::scale_code(1.0 + row as f32), 7).0.to_le_bytes();
        let base: Vec<u8> = (0..NIBBLES).map(noise).chain((0..BLOCK_ROWS).flat_map(constants)).collect();
        let refine: Vec<u8> = (BASE_CELL..BASE_CELL + REFINE_CELL).map(noise).collect();
        let sliced = Sliced::new(BLOCK_ROWS, GROUP, base.into(), Some(refine.into())).expect("one cell");
        let matrix = self.matrix(Weight::Sliced(sliced));
        let x: Vec<f32> = (0..11 * GROUP).map(|index| f32::from(noise(index * index) as i8)).collect();
        let mut product = |x: &[f32]| {
            let product = self.linear(&self.upload(x.to_vec(), GROUP), &matrix, None);
            self.download(product)
        };
        product(&x) == x.chunks(GROUP).flat_map(product).collect::<Vec<_>>()
    }
}
