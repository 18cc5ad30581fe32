//! coel's kernels as a backend extension of burn-cuda.
//!
//! As in burn's guide to custom kernels, the extension is a trait on top of `Backend` whose operations take the
//! backend's primitive tensors. Both executors reach the CubeCL kernels on CUDA through it.

use std::ops::Range;

use burn::tensor::{
    backend::Backend,
    ops::{FloatTensor, IntTensor},
};
use burn_cuda::{Cuda, CudaDevice};
use coel_kernels::DynKernels;
use coel_weights::slices::Weight;
use cubecl::cuda::CudaRuntime;

use crate::{
    kernels::{GpuKernels, TensorCores},
    matmul::matmul,
    quantized::{self, QuantizedMatrix},
};

/// A burn backend with coel's kernels.
pub trait Extension: Backend {
    /// A matrix that stays in its quantized encoding on the device.
    type Quantized: Send + Sync;

    /// The fused kernels of the tuned executor, whose rows are this backend's float tensors.
    fn tuned_kernels(device: &Self::Device, tensor_cores: TensorCores) -> Box<dyn DynKernels>;

    /// Matmul over the last two dimensions, in f32 throughout.
    fn exact_matmul(left: FloatTensor<Self>, right: FloatTensor<Self>) -> FloatTensor<Self>;

    /// The tables that decoding needs. One copy serves every matrix on the device.
    fn codebooks(device: &Self::Device) -> IntTensor<Self>;

    /// Uploads a weight that has an [encoding](Weight::encoding).
    fn upload_quantized(weight: &Weight, device: &Self::Device) -> Self::Quantized;

    /// The weights of `rows` as f32.
    fn widen_quantized(matrix: &Self::Quantized, rows: Range<usize>, codebooks: &IntTensor<Self>) -> FloatTensor<Self>;
}

impl Extension for Cuda {
    type Quantized = QuantizedMatrix<CudaRuntime>;

    fn tuned_kernels(device: &CudaDevice, tensor_cores: TensorCores) -> Box<dyn DynKernels> {
        Box::new(GpuKernels::cuda(device.index, tensor_cores))
    }

    fn exact_matmul(left: FloatTensor<Self>, right: FloatTensor<Self>) -> FloatTensor<Self> {
        matmul(left, right)
    }

    fn codebooks(device: &CudaDevice) -> IntTensor<Self> {
        quantized::codebooks(device)
    }

    fn upload_quantized(weight: &Weight, device: &CudaDevice) -> Self::Quantized {
        QuantizedMatrix::upload(weight, device)
    }

    fn widen_quantized(matrix: &Self::Quantized, rows: Range<usize>, codebooks: &IntTensor<Self>) -> FloatTensor<Self> {
        matrix.widen(rows, codebooks)
    }
}
