//! Switches the optional instructions. Matmuls use tensor cores only where their results are bit-identical. Attention
//! uses them only once an engine asks for it, since that changes the kernel class.

use std::panic::{AssertUnwindSafe, catch_unwind};

use burn_cubecl::CubeRuntime;
use coel_kernels::{Kernels, elementwise::Elementwise, kv::KvPrecision, variant::Variant};
use coel_weights::{
    matrix::Matrix,
    packed::Encoding,
    slices::{BASE_CELL, BLOCK_ROWS, GROUP, NIBBLES, REFINE_CELL, Sliced, Weight, constants::Constants},
};
use cubecl::{CubeElement, features::MmaConfig};

use super::GpuKernels;
use crate::kv_cache::AttentionKernel;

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
    /// Starts with all instructions that the device has, but without tensor cores that fail their self-test.
    pub(super) fn choose_variant(&mut self) {
        let tensor_cores = self.tensor_cores == TensorCores::Auto && self.has_tensor_cores();
        self.offered = Variant { tensor_cores, subgroups: self.instructions.shuffles, f16_attention: false };
        // The test is repeated without shuffles, so that faulty shuffles are not blamed on the tensor cores.
        let is_exact = tensor_cores
            && (self.passes_self_test(self.offered)
                || self.passes_self_test(Variant { subgroups: false, ..self.offered }));
        if !is_exact {
            self.use_variant(Variant { tensor_cores: false, ..self.offered });
        }
        if self.queue.can_replay() && !catch_unwind(AssertUnwindSafe(|| self.replays_are_exact())).unwrap_or(false) {
            tracing::warn!("{} launches its kernels one by one, because a graph of them failed its test", self.tag);
            self.has_faulty_replays = true;
            self.queue.set_plain(true);
        }
    }

    /// Switches to `variant`, and tests it. A panic counts as a failure.
    fn passes_self_test(&mut self, variant: Variant) -> bool {
        self.use_variant(variant);
        // Without a device to fill, the small matrices of the test get every size of tile.
        let processors = std::mem::take(&mut self.processors);
        let is_exact = catch_unwind(AssertUnwindSafe(|| self.batches_are_exact())).unwrap_or(false);
        self.processors = processors;
        is_exact
    }

    pub(super) fn used_variant(&self) -> Variant {
        Variant {
            tensor_cores: self.tensor_cores != TensorCores::Off,
            subgroups: self.instructions.shuffles,
            f16_attention: self.attention == AttentionKernel::TensorCores,
        }
    }

    /// See [`Routing::offer_f16_attention`](coel_kernels::routing::Routing::offer_f16_attention). Cards with the int8
    /// instruction also have the f16 one.
    pub(super) fn offer_attention(&mut self, head_dim: usize, precision: KvPrecision) {
        let is_possible = self.offered.tensor_cores && self.f16_class.is_some();
        if is_possible && !self.offered.f16_attention && AttentionKernel::TensorCores.supports(head_dim, precision) {
            self.offered.f16_attention = true;
            self.attention = AttentionKernel::TensorCores;
        }
    }

    pub(super) fn use_variant(&mut self, Variant { tensor_cores, subgroups, f16_attention }: Variant) {
        let rounds = f16_attention && self.offered.f16_attention;
        self.attention = if rounds { AttentionKernel::TensorCores } else { AttentionKernel::Portable };
        self.tensor_cores = match self.tensor_cores {
            TensorCores::Emulated => TensorCores::Emulated,
            _ if tensor_cores && self.offered.tensor_cores => TensorCores::Auto,
            _ => TensorCores::Off,
        };
        self.instructions.shuffles = subgroups && self.offered.subgroups;
        self.queue.site.uses_subgroups = self.instructions.shuffles;
        // The simplest variant also gives up graphs and the overlap of kernels.
        self.queue.set_plain(self.has_faulty_replays || !(tensor_cores || subgroups));
    }

    fn has_tensor_cores(&self) -> bool {
        let b_type = i8::cube_type();
        let cd_type = i32::cube_type();
        let needed = [u8::cube_type(), b_type].map(|a_type| MmaConfig { a_type, b_type, cd_type, m: 16, n: 8, k: 32 });
        needed.iter().all(|instruction| self.queue.client().features().matmul.mma.contains(instruction))
    }

    /// Whether a chain of launches gives the right result when it runs directly, when its graph is made, and when that is
    /// replayed. Each run has another input, so that none passes with an earlier one's values.
    fn replays_are_exact(&mut self) -> bool {
        const DOUBLINGS: i32 = 20;
        // Earlier uploads would give the first run other addresses than the rest.
        self.queue.wait();
        [1.0, 3.0, 5.0].into_iter().all(|input: f32| {
            let x = self.upload(vec![input; GROUP], GROUP);
            let doubled = (0..DOUBLINGS).fold(x, |x, _| self.elementwise(x, Elementwise::Scale(2.0)));
            self.download(doubled) == [input * 2f32.powi(DOUBLINGS); GROUP]
        })
    }

    /// Whether batches on tensor cores are bit-identical to their rows computed one by one, on the regular ALUs.
    fn batches_are_exact(&mut self) -> bool {
        const BATCH_ROWS: [usize; 3] = [5, 11, 35];
        let noise = |index: usize| ((index as u32).wrapping_mul(0x9E37_79B9) >> 24) as u8;
        // A sliced matrix of one cell, with arbitrary levels and a different scale in each row.
        let constants = |row| Constants::new(Constants::scale_code(1.0 + row as f32), 7).0.to_le_bytes();
        let base: Vec<u8> = (0..NIBBLES).map(noise).chain((0..BLOCK_ROWS).flat_map(constants)).collect();
        let refine: Vec<u8> = (BASE_CELL..BASE_CELL + REFINE_CELL).map(noise).collect();
        let sliced = Sliced::new(BLOCK_ROWS, GROUP, base.into(), Some(refine.into())).expect("one cell");
        // Q6_K exercises negative levels and the extra term for half of a group.
        let packed =
            Matrix::random(Encoding::Q6_K, 2 * BLOCK_ROWS, Encoding::Q6_K.block_cols(), 0).expect("whole blocks");
        [Weight::Sliced(sliced), packed.into()].into_iter().all(|weight| {
            let matrix = self.matrix(weight);
            let [.., rows_max] = BATCH_ROWS;
            let x: Vec<f32> = (0..rows_max * matrix.cols).map(|index| f32::from(noise(index * index) as i8)).collect();
            let mut multiply = |x: &[f32]| {
                let product = self.linear(&self.upload(x.to_vec(), matrix.cols), &matrix, None);
                self.download(product)
            };
            let row_by_row: Vec<f32> = x.chunks(matrix.cols).flat_map(&mut multiply).collect();
            BATCH_ROWS.into_iter().all(|rows| multiply(&x[..rows * matrix.cols]) == row_by_row[..rows * matrix.rows])
        })
    }
}
