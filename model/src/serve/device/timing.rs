//! Times a [`Workload`] on a device, with a sample of random weights for each tensor type.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use coel_kernels::{DeviceExpert, DeviceWork, DynKernels, Gated};
use coel_os::mapping::Resident;
use coel_weights::{
    matrix::Matrix,
    memory::WeightBytes,
    slices::{GROUP, Precision, Slice, Sliced, Weight},
};

use super::{
    choice::TokenTimes,
    workload::{MatrixGroup, Phase, TensorType, Workload},
};

/// The maximum size of a sample. It is larger than the caches of most processors.
const SAMPLE_BYTES: f64 = (64 << 20) as f64;
/// The most multiplications of one call, which bounds the time that a slow device takes.
const CALL_PRODUCTS: usize = 1 << 30;
/// The target duration of a timed pass. A pass is shorter if it already covers all weights of a forward step. Like a
/// forward step, a pass synchronizes with the device once, and that wait must not dominate.
const PASS: Duration = Duration::from_millis(10);
/// Passes are repeated for this long and the fastest counts, since a GPU needs time to raise its clock and other
/// programs use the CPU.
const PHASE: Duration = Duration::from_millis(80);

pub(super) fn measure(kernels: &mut dyn DynKernels, workload: &Workload) -> TokenTimes {
    let mut times = TokenTimes { decode_s: 0.0, prefill_s: 0.0 };
    for part in &workload.parts {
        let sample = Sample::new(kernels, workload.hidden, part);
        let [decode, prefill] = part.phases;
        times.decode_s += sample.token_s(kernels, decode);
        times.prefill_s += sample.token_s(kernels, prefill);
    }
    times
}

/// Gated blocks of one type and shape. The sample has at least one block, and adds more only up to the size of the
/// weights that one token reads.
struct Sample {
    blocks: Vec<DeviceExpert>,
    hidden: usize,
    block_weights: usize,
}

impl Sample {
    fn new(
        kernels: &dyn DynKernels,
        hidden: usize,
        &MatrixGroup { kind, width, phases: [decode, _] }: &MatrixGroup,
    ) -> Self {
        let cols = if let TensorType::Packed(encoding) = kind { encoding.block_cols().max(GROUP) } else { GROUP };
        let hidden = hidden.next_multiple_of(cols);
        let weights = decode.weights.min((SAMPLE_BYTES / kind.bytes()) as usize);
        // A block has three matrices. They are narrowed so that the blocks of one decode call fit in the sample.
        let width_max = weights / (3 * hidden * decode.blocks);
        let width = (width.min(width_max) / cols).max(1) * cols;
        let matrix = |rows, cols| weight(kind, rows, cols).expect("rows are whole blocks");
        let block = |_| {
            kernels.expert(Gated {
                gate: matrix(width, hidden),
                up: matrix(width, hidden),
                down: matrix(hidden, width),
            })
        };
        let block_weights = 3 * hidden * width;
        Self { blocks: (0..(weights / block_weights).max(1)).map(block).collect(), hidden, block_weights }
    }

    /// Seconds per token spent on this tensor type.
    fn token_s(&self, kernels: &mut dyn DynKernels, phase: Phase) -> f64 {
        if phase.weights == 0 {
            return 0.0;
        }
        // The most (row, block) pairs of one call.
        let pairs_max = (CALL_PRODUCTS / self.block_weights).max(1);
        let rows = Vec::from_iter(0..phase.rows.min(pairs_max) as u32);
        let work = Vec::from_iter(self.blocks.iter().map(|expert| DeviceWork { expert, rows: &rows }));
        let blocks_per_call = phase.blocks.min(pairs_max / rows.len()).min(work.len());
        let call_weights = blocks_per_call * self.block_weights;
        let input = kernels.upload(vec![0.5; rows.len() * self.hidden], self.hidden);
        // A pass continues where the last one ended, so that it does not find its weights in a cache.
        let mut next = work.chunks_exact(blocks_per_call).cycle();
        let mut pass = |calls: usize| {
            let since = Instant::now();
            let mut output = input.clone();
            for work in next.by_ref().take(calls) {
                output = kernels.experts(&input, work);
            }
            // Downloading one row waits for the device.
            black_box(kernels.download(kernels.select(&output, &[(0, 1)])));
            since.elapsed()
        };
        // Warm-up, which compiles the kernels.
        pass(1);
        let began = Instant::now();
        let mut calls = 1;
        let mut call_s = f64::INFINITY;
        let mut passes = 0;
        while passes < 2 || began.elapsed() < PHASE {
            passes += 1;
            let time = pass(calls);
            call_s = call_s.min(time.as_secs_f64() / calls as f64);
            if time < PASS {
                let calls_per_step = phase.weights.div_ceil(call_weights);
                calls = (4 * calls).min(calls_per_step);
            }
        }
        call_s * phase.weights as f64 / (call_weights * rows.len()) as f64
    }
}

fn weight(kind: TensorType, rows: usize, cols: usize) -> Option<Weight> {
    // Bytes of 0x3c give a small, normal number in every float type.
    let filled = |bytes: usize| mapped(&vec![0x3c; bytes]);
    match kind {
        TensorType::Float(dtype) => {
            Matrix::new(filled(rows * cols * dtype.size()), dtype, rows, cols).map(Weight::Exact)
        }
        TensorType::Packed(encoding) => {
            let matrix = Matrix::random(encoding, rows, cols, 1)?;
            matrix.with_memory(mapped(matrix.bytes())).map(Weight::Exact)
        }
        TensorType::Sliced(precision) => {
            let slice = |slice: Slice| filled(slice.shape(rows, cols).iter().product());
            let refine = (precision == Precision::Q8).then(|| slice(Slice::Refine));
            Sliced::new(rows, cols, slice(Slice::Base), refine).map(Weight::Sliced)
        }
    }
}

/// Copies `bytes` to an anonymous mapping, which unlike heap memory is sure to return to the OS.
fn mapped(bytes: &[u8]) -> WeightBytes {
    let Ok(mut pages) = Resident::new(bytes.len()) else { return bytes.to_vec().into() };
    pages.as_mut().copy_from_slice(bytes);
    pages.into()
}

#[cfg(test)]
mod tests {
    use coel_kernels::{cpu::CpuKernels, emulated::EmulatedKernels};
    use coel_weights::{matrix::DType, packed::Encoding};

    use super::*;

    fn part(kind: TensorType) -> MatrixGroup {
        let weights = 8 * 3 * 64 * 64;
        MatrixGroup {
            kind,
            width: 64,
            phases: [Phase { weights, blocks: 2, rows: 1 }, Phase { weights, blocks: 4, rows: 32 }],
        }
    }

    #[test]
    fn decode_is_bound_by_memory_and_prefill_by_arithmetic() {
        let workload = Workload { hidden: 64, parts: vec![part(TensorType::Float(DType::BF16))], threads: 0 };
        // A BF16 weight takes two bytes and two operations.
        let work = 2.0 * workload.parts[0].phases[0].weights as f64;
        let times = measure(&mut EmulatedKernels::new(work / 0.04, work / 0.002), &workload);
        assert!((0.03..0.16).contains(&times.decode_s) && (0.0015..0.012).contains(&times.prefill_s), "{times:?}");
    }

    #[test]
    fn every_tensor_type_can_be_sampled_at_odd_shapes() {
        let sliced = [Precision::Q4, Precision::Q8].map(TensorType::Sliced);
        let kernels: &mut dyn DynKernels = &mut CpuKernels::default();
        for kind in Encoding::ALL.iter().copied().map(TensorType::Packed).chain(sliced) {
            let Sample { blocks, hidden, .. } = Sample::new(kernels, 40, &MatrixGroup { width: 7, ..part(kind) });
            let input = kernels.upload(vec![0.5; hidden], hidden);
            let output = kernels.experts(&input, &[DeviceWork { expert: &blocks[0], rows: &[0] }]);
            assert!(kernels.download(output).iter().all(|value| value.is_finite()), "{kind:?}");
        }
    }
}
