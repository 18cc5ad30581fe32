//! Uploads a batch's RoPE angles, and rotates heads without caching them.

use burn_cubecl::CubeRuntime;
use coel_kernels::{angles::Angles, rotation::Rotation};
use cubecl::CubeCount;

use super::{GpuKernels, Rows, words};
use crate::{device::append, launch::launch, matrix::GpuVector, queue::Words};

impl<R: CubeRuntime> GpuKernels<R> {
    /// The cosines and sines of `n` rows on the device. Recent uploads are reused.
    pub(super) fn angles(&self, angles: &Angles, n: usize) -> [Words; 2] {
        assert_eq!(angles.cos().len(), n * angles.half());
        self.queue.tables([angles.cos(), angles.sin()].map(bytemuck::cast_slice))
    }

    pub(super) fn rotated(&mut self, x: &Rows<R>, how: Rotation<'_, GpuVector>) -> Rows<R> {
        let Rotation { head_dim, first, interleaved, inverse, norm, eps, angles } = how;
        let [n, width] = x.dims();
        let half = angles.half();
        assert!(width.is_multiple_of(head_dim) && first + 2 * half <= head_dim);
        assert!(norm.is_none_or(|norm| norm.values.len() == head_dim));
        let [cos, sin] = &self.angles(angles, n);
        let direction = if inverse { -1.0f32 } else { 1.0 };
        // The distance between the two values that are rotated together.
        let pair_distance = if interleaved { 1 } else { half as u32 };
        let out = self.queue.empty(n * width);
        // SAFETY: all lengths were checked above. `cos` is a placeholder for a missing norm, and is not read as one.
        unsafe {
            launch!(
                append::rotate_heads::RotateHeads,
                self.queue,
                CubeCount::new_2d((width / head_dim) as u32, n as u32),
                append::THREADS,
                [
                    words(x).arg(),
                    norm.map_or(cos, |norm| &norm.words).arg(),
                    cos.arg(),
                    sin.arg(),
                    out.arg(),
                    eps,
                    direction,
                    head_dim as u32,
                    first as u32,
                    half as u32,
                    pair_distance
                ],
                [norm.is_some()]
            );
        }
        self.rows(out, [n, width])
    }
}
