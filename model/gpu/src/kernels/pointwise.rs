//! Launches the kernels that take each value by itself.

use burn_cubecl::CubeRuntime;

use super::{GpuKernels, Rows, floats, words};
use crate::{
    device::{elementwise, quantize},
    launch::launch,
    queue::{MatmulInput, cubes},
};

impl<R: CubeRuntime> GpuKernels<R> {
    /// Launches one of the functions of [`elementwise::apply`], writing to `out`. For a function without a gate,
    /// callers pass `x` as a placeholder.
    pub(super) fn apply(&self, x: &Rows<R>, gate: &Rows<R>, function: u32, constant: f32, out: MatmulInput) -> Rows<R> {
        assert_eq!(x.dims(), gate.dims());
        let values = floats(x).len();
        // SAFETY: all three buffers have `values` values.
        unsafe {
            launch!(
                elementwise::apply::Apply,
                self.queue,
                cubes(values.div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [words(x).arg(), words(gate).arg(), out.words.arg(), out.int8_at, values as u32, function, constant]
            );
        }
        self.rows(out.words, x.dims())
    }

    /// The values `first..first + count` of every `run` values of `x`.
    pub(super) fn copy_columns(&self, x: &Rows<R>, run: usize, first: usize, count: usize) -> Rows<R> {
        let [n, width] = x.dims();
        assert!(width.is_multiple_of(run) && count > 0 && first + count <= run);
        let dims = [n, width / run * count];
        let MatmulInput { words: out, int8_at } = self.operand(dims);
        let values = n * dims[1];
        // SAFETY: the selected columns are within each chunk of `run` values.
        unsafe {
            launch!(
                elementwise::columns::Columns,
                self.queue,
                cubes(values.div_ceil(quantize::THREADS)),
                quantize::THREADS,
                [words(x).arg(), out.arg(), int8_at, values as u32, run as u32, first as u32, count as u32]
            );
        }
        self.rows(out, dims)
    }
}
