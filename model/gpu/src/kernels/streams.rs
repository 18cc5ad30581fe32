//! The launches of the operations on several residual streams.

use burn_cubecl::CubeRuntime;
use coel_kernels::streams::{StreamGates, Streams};
use cubecl::CubeCount;

use super::{GpuKernels, Rows, words};
use crate::{
    device::{quantize, streams},
    launch::launch,
    matrix::GpuVector,
    queue::{MatmulInput, cubes},
};

impl<R: CubeRuntime> GpuKernels<R> {
    pub(super) fn gates(&self, logits: &Rows<R>, how: StreamGates<'_, GpuVector>) -> Rows<R> {
        let StreamGates { streams, scale, bias, iterations, eps } = how;
        let [n, width] = logits.dims();
        // A row has either only the `pre` gates, or `pre`, `post` and `comb`.
        assert!(width == streams || width == streams * (streams + 2));
        assert_eq!([scale.values.len(), bias.values.len()], [width; 2]);
        let out = self.queue.empty(n * width);
        // SAFETY: all lengths were checked above.
        unsafe {
            launch!(
                streams::stream_gates::StreamGates,
                self.queue,
                cubes(n.div_ceil(streams::THREADS)),
                streams::THREADS,
                [
                    words(logits).arg(),
                    scale.words.arg(),
                    bias.words.arg(),
                    out.arg(),
                    n as u32,
                    width as u32,
                    iterations as u32,
                    eps
                ],
                [streams]
            );
        }
        self.rows(out, [n, width])
    }

    /// Combines the streams `x [n, streams * d]` into a block's input `[n, d]`.
    pub(super) fn block_input(&self, x: &Rows<R>, gates: &Rows<R>, streams: Streams) -> Rows<R> {
        let count = streams.count();
        let mixed = matches!(streams, Streams::Mixed(_));
        let [n, width] = x.dims();
        let [rows, row_gates] = gates.dims();
        let has_enough_gates = if mixed { row_gates >= count } else { row_gates == width };
        assert!(rows == n && width.is_multiple_of(count) && has_enough_gates);
        let d = width / count;
        let MatmulInput { words: out, int8_at } = self.operand([n, d]);
        // SAFETY: all lengths were checked above.
        unsafe {
            launch!(
                streams::read_streams::ReadStreams,
                self.queue,
                cubes((n * d).div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [words(x).arg(), words(gates).arg(), out.arg(), int8_at, (n * d) as u32, d as u32, row_gates as u32],
                [count, mixed]
            );
        }
        self.rows(out, [n, d])
    }

    /// The streams `x [n, streams * d]` after adding the block's output `y [n, d]`.
    pub(super) fn after_block(&self, [x, y, gates]: [&Rows<R>; 3], streams: Streams) -> Rows<R> {
        let count = streams.count();
        let mixed = matches!(streams, Streams::Mixed(_));
        let [n, d] = y.dims();
        let row_gates = if mixed { count * (count + 2) } else { count };
        assert_eq!(x.dims(), [n, count * d]);
        assert_eq!(gates.dims(), [n, row_gates]);
        let out = self.queue.empty(n * count * d);
        // SAFETY: all lengths were checked above.
        unsafe {
            launch!(
                streams::write_streams::WriteStreams,
                self.queue,
                cubes(out.len().div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [words(x).arg(), words(y).arg(), words(gates).arg(), out.arg(), out.len() as u32, d as u32],
                [count, mixed]
            );
        }
        self.rows(out, x.dims())
    }

    pub(super) fn gated_ngrams(&self, [keys, queries, value]: [&Rows<R>; 3]) -> Rows<R> {
        let [n, width] = keys.dims();
        let [rows, d] = value.dims();
        assert!(queries.dims() == [n, width] && rows == n && width.is_multiple_of(d));
        let out = self.queue.empty(n * width);
        // SAFETY: all lengths were checked above.
        unsafe {
            launch!(
                streams::ngram_gate::NgramGate,
                self.queue,
                CubeCount::new_2d((width / d) as u32, n as u32),
                streams::THREADS,
                [words(keys).arg(), words(queries).arg(), words(value).arg(), out.arg(), d as u32]
            );
        }
        self.rows(out, [n, width])
    }
}
