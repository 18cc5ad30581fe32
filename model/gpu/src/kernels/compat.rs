//! Deprecated names of release 4994005, re-exported as `coel_model::kernels::cube`.

use cubecl::{cuda::CudaRuntime, wgpu::WgpuRuntime};

use super::TensorCores;
pub use super::{Backend, GpuKernels as Cube};
use crate::vulkan::Opened;
pub use crate::{
    cache::GpuCache as CubeCache,
    matrix::{GpuMatrix as CubeMatrix, GpuVector as CubeVector},
};

pub type CudaCube = Cube<CudaRuntime>;
pub type VulkanCube = Cube<WgpuRuntime>;

#[doc(hidden)]
impl CudaCube {
    #[deprecated(note = "use `gpu::kernels::on_cuda`")]
    pub fn at(index: usize) -> Self {
        Self::cuda(index, TensorCores::Off)
    }
}

#[doc(hidden)]
impl VulkanCube {
    #[deprecated(note = "use `gpu::kernels::on_vulkan`")]
    pub fn on(opened: Opened) -> Self {
        Self::vulkan(opened, TensorCores::Off)
    }
}
