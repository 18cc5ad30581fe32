//! The launches around a recurrence: joining its inputs, and gating and norming its outputs.

use burn_cubecl::CubeRuntime;
use coel_kernels::recurrent::{DeltaNet, DeltaShape, Rule};
use cubecl::CubeCount;

use super::{GpuKernels, Rows, words};
use crate::{
    device::{delta, elementwise, norm, quantize},
    launch::launch,
    matrix::GpuVector,
    queue::{MatmulInput, cubes},
    state_pool::Advanced,
};

impl<R: CubeRuntime> GpuKernels<R> {
    /// Concatenates the columns of three tensors with equally many rows.
    pub(super) fn side_by_side(&self, [a, b, c]: &[Rows<R>; 3]) -> Rows<R> {
        let [n, a_width] = a.dims();
        assert_eq!([b.dims()[0], c.dims()[0]], [n; 2]);
        let b_start = a_width;
        let c_start = b_start + b.dims()[1];
        let width = c_start + c.dims()[1];
        let out = self.queue.empty(n * width);
        // SAFETY: all parts have `n` rows.
        unsafe {
            launch!(
                elementwise::join_columns::JoinColumns,
                self.queue,
                CubeCount::new_2d(width.div_ceil(quantize::THREADS) as u32, n as u32),
                quantize::THREADS,
                [
                    words(a).arg(),
                    words(b).arg(),
                    words(c).arg(),
                    out.arg(),
                    b_start as u32,
                    c_start as u32,
                    width as u32
                ]
            );
        }
        self.rows(out, [n, width])
    }

    /// Applies the gate `z` and the norm to the outputs of a recurrence, in the order of its rule.
    pub(super) fn gate_and_norm(
        &self,
        Advanced { outputs: y, unconvolved, rows, pool, pending_taps }: Advanced<'_>,
        z: &Rows<R>,
        shape: DeltaShape,
        weights: &DeltaNet<'_, GpuVector>,
    ) -> Rows<R> {
        let [n, width] = z.dims();
        assert!(y.len() == n * width && width == shape.value_heads * shape.value_dim);
        if matches!(weights.rule, Rule::StateSpace { .. }) {
            assert!(weights.norm.values.len() == width && width.is_multiple_of(shape.key_heads));
            // Mamba-2 gates first, and then norms each row in `key_heads` equal runs.
            let runs = n * shape.key_heads;
            let (norm, out) = self.norm([runs, width / shape.key_heads], weights.norm, weights.eps);
            // SAFETY: all lengths were checked above.
            unsafe {
                launch!(
                    norm::gate_then_norm::GateThenNorm,
                    self.queue,
                    CubeCount::new_1d(runs as u32),
                    norm::THREADS,
                    [words(z).arg(), norm, y.arg(), out.arg()],
                    [norm::thread_values(width / shape.key_heads)]
                );
            }
            return self.rows(out, [n, width]);
        }
        // The delta rules norm each value head first, and then gate it.
        assert_eq!(weights.norm.values.len(), shape.value_dim);
        let MatmulInput { words: out, int8_at } = self.operand([n, width]);
        let moved_channels = if pending_taps > 0 { shape.channels() } else { 0 };
        // SAFETY: all lengths were checked above.
        unsafe {
            launch!(
                delta::gated_norm::GatedNorm,
                self.queue,
                cubes(y.len().div_ceil(quantize::THREADS) + moved_channels.div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [
                    y.arg(),
                    words(z).arg(),
                    weights.norm.words.arg(),
                    unconvolved.arg(),
                    rows.arg(),
                    pool.arg(),
                    out.arg(),
                    int8_at,
                    y.len() as u32,
                    moved_channels as u32,
                    weights.eps
                ],
                [shape.value_dim, weights.sigmoid_gate, pending_taps]
            );
        }
        self.rows(out, [n, width])
    }
}
