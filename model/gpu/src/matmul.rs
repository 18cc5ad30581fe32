//! The burn executor's matmul: [`tiled`] on burn's tensors.

use burn::tensor::DType;
use burn_cubecl::{CubeRuntime, kernel::matmul::init_matmul_output, tensor::CubeTensor};
use cubecl::CubeDim;

use crate::{device::tiled, queue::cubes};

/// Sides of a tile. The small one is for decoding, where an operand has few rows or columns.
const SMALL: usize = 8;
const LARGE: usize = 32;

/// Matmul over the last two dimensions, in f32 throughout. Other dimensions of size one are broadcast.
///
/// # Panics
/// If the operands are not f32, or their shapes do not match.
pub fn matmul<R: CubeRuntime>(left: CubeTensor<R>, right: CubeTensor<R>) -> CubeTensor<R> {
    assert_eq!([left.dtype, right.dtype], [DType::F32; 2]);
    let out = init_matmul_output(&left, &right, DType::F32);
    let (batches, &[rows, columns]) = out.meta.shape().split_last_chunk().expect("matrices");
    let side = if rows.min(columns) <= SMALL { SMALL } else { LARGE };
    let tiles = batches.iter().product::<usize>() * rows.div_ceil(side) * columns.div_ceil(side);
    let [left, right, result] = [left, right, out.clone()].map(|tensor| {
        assert!(u32::try_from(tensor.handle.size_in_used() / 4).is_ok(), "kernels count words in 32 bits");
        tensor.into_tensor_arg()
    });
    let threads = CubeDim::new_1d(tiled::THREADS as u32);
    // SAFETY: `init_matmul_output` has checked the shapes, and the kernel stays within them.
    unsafe {
        tiled::tiled::launch_unchecked::<R>(&out.client, cubes(tiles), threads, left, right, result, tiles as u32, side)
    };
    out
}
