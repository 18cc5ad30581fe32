//! Enables integer tensor cores for batches, but only where their results are bit-identical.

use std::panic::{AssertUnwindSafe, catch_unwind};

use burn_cubecl::CubeRuntime;
use coel_kernels::Kernels;
use coel_weights::{
    matrix::Matrix,
    packed::Encoding,
    slices::{BASE_CELL, BLOCK_ROWS, GROUP, NIBBLES, REFINE_CELL, Sliced, Weight, constants::Constants},
};
use cubecl::{CubeElement, features::MmaConfig};

use super::GpuKernels;

/// Whether batched matmuls of sliced and ggml block matrices use tensor cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TensorCores {
    /// Use them if the device has them and they pass a self-test.
    Auto,
    /// Use the regular ALUs.
    Off,
    /// Run the tensor core kernels with an emulated MMA instruction, and use no shuffles. Slow; for tests.
    Emulated,
}

impl<R: CubeRuntime> GpuKernels<R> {
    pub(super) fn has_tensor_cores(&mut self) -> bool {
        let (b_type, cd_type) = (i8::cube_type(), i32::cube_type());
        let needed = [u8::cube_type(), b_type].map(|a_type| MmaConfig { a_type, b_type, cd_type, m: 16, n: 8, k: 32 });
        if !needed.iter().all(|instruction| self.queue.client().features().matmul.mma.contains(instruction)) {
            return false;
        }
        let passed = catch_unwind(AssertUnwindSafe(|| self.batches_are_exact())).unwrap_or(false);
        if !passed {
            tracing::warn!("the GPU's tensor cores failed their self-test and are disabled; prefill will be slower");
        }
        passed
    }

    /// Whether a batch on tensor cores is bit-identical to its rows computed one by one, on the regular ALUs.
    fn batches_are_exact(&mut self) -> bool {
        let noise = |index: usize| ((index as u32).wrapping_mul(0x9E37_79B9) >> 24) as u8;
        let constants = |row| Constants::new(Constants::scale_code(1.0 + row as f32), 7).0.to_le_bytes();
        let base: Vec<u8> = (0..NIBBLES).map(noise).chain((0..BLOCK_ROWS).flat_map(constants)).collect();
        let refine: Vec<u8> = (BASE_CELL..BASE_CELL + REFINE_CELL).map(noise).collect();
        let sliced = Sliced::new(BLOCK_ROWS, GROUP, base.into(), Some(refine.into())).expect("one cell");
        // Q6_K exercises negative levels and the extra term for half of a group.
        let packed =
            Matrix::random(Encoding::Q6_K, 2 * BLOCK_ROWS, Encoding::Q6_K.block_cols(), 0).expect("whole blocks");
        [Weight::Sliced(sliced), packed.into()].into_iter().all(|weight| {
            let matrix = self.matrix(weight);
            let x: Vec<f32> = (0..11 * matrix.cols).map(|index| f32::from(noise(index * index) as i8)).collect();
            let mut product = |x: &[f32]| {
                let product = self.linear(&self.upload(x.to_vec(), matrix.cols), &matrix, None);
                self.download(product)
            };
            product(&x) == x.chunks(matrix.cols).flat_map(product).collect::<Vec<_>>()
        })
    }
}
