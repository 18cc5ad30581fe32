//! Backend services besides arithmetic: threads, persistent allocations, in-place writes and reads.

use std::{any::Any, ops::Range, pin::Pin};

use burn::tensor::{
    FloatDType, TensorData, TensorMetadata,
    backend::{Backend, ExecutionError},
    ops::{FloatTensor, IntTensor},
    read_sync,
};
use coel_kernels::{DeviceTag, fault::DeviceFault};
use coel_weights::slices::Weight;

use crate::array::{Array, along};

/// A read from the device.
pub type Read<'a> = Pin<Box<dyn Future<Output = Result<TensorData, ExecutionError>> + 'a>>;

/// Dropped together with the tensors of a persistent allocation.
pub type Lease = Option<Box<dyn Any + Send + Sync>>;

/// A matrix that a device keeps in the encoding of its quantized source.
pub trait Quantized<B: Backend>: Send + Sync {
    /// The weights of `rows`, `[rows.len(), cols]`.
    fn widen(&self, rows: Range<usize>) -> Array<B>;

    /// The uploaded weight, bit for bit.
    fn download(&self, platform: &dyn Platform<B>) -> Weight;
}

/// A device of the backend `B`. The defaults are burn's standard operations, and are not compiled for a platform that
/// overrides them.
pub trait Platform<B: Backend>: Send + Sync {
    fn device(&self) -> &B::Device;

    /// See [`Kernels::tag`](coel_kernels::Kernels::tag).
    fn tag(&self) -> DeviceTag {
        DeviceTag::HOST
    }

    /// Whether tensors are in host memory. Matrices then stay where they were loaded or mapped.
    fn is_host(&self) -> bool {
        false
    }

    /// Allocations are multiples of this many bytes.
    fn alignment(&self) -> usize {
        1
    }

    /// Calls `allocate` once, to create `bytes` of long-lived tensors.
    fn lasting(&self, _bytes: u64, allocate: &mut (dyn FnMut() + Send)) -> Lease {
        allocate();
        None
    }

    /// Uploads a weight that has an encoding. `None` if the device cannot decode it, which burn's standard operations
    /// cannot.
    fn quantized(&self, _weight: &Weight) -> Option<Box<dyn Quantized<B>>> {
        None
    }

    /// The memory that [`quantized`](Self::quantized) takes.
    fn quantized_bytes(&self, _weight: &Weight) -> Option<u64> {
        None
    }

    /// The results of `task` for `0..count`, in order. Tasks may run in parallel.
    fn map(&self, count: usize, task: &(dyn Fn(usize) -> Array<B> + Sync)) -> Vec<Array<B>> {
        (0..count).map(task).collect()
    }

    /// The matrix product over the last two dimensions, in f32 throughout.
    fn matmul(&self, left: Array<B>, right: Array<B>) -> Array<B> {
        Array(B::float_matmul(left.0, right.0))
    }

    /// Converts any float tensor to f32.
    fn widen(&self, tensor: FloatTensor<B>) -> Array<B> {
        Array(B::float_cast(tensor, FloatDType::F32))
    }

    /// Overwrites the rows of `table` from `first` on, in place.
    fn write_floats(&self, table: FloatTensor<B>, first: usize, rows: FloatTensor<B>) -> FloatTensor<B> {
        let slices = along(&table.shape(), 0, first..first + rows.shape()[0]);
        B::float_slice_assign(table, &slices, rows)
    }

    /// Like [`write_floats`](Self::write_floats).
    fn write_ints(&self, table: IntTensor<B>, first: usize, rows: IntTensor<B>) -> IntTensor<B> {
        let slices = along(&table.shape(), 0, first..first + rows.shape()[0]);
        B::int_slice_assign(table, &slices, rows)
    }

    /// Completes a read. Raises a [`DeviceFault`] if it or any earlier work failed.
    fn read(&self, read: Read<'_>) -> TensorData {
        read_sync(read).unwrap_or_else(|error| DeviceFault::Failed(error.to_string()).raise())
    }

    /// Waits for all queued work, and raises a [`DeviceFault`] if any failed.
    fn wait(&self) {
        B::sync(self.device()).unwrap_or_else(|error| DeviceFault::Failed(error.to_string()).raise());
    }
}

impl<B: Backend> dyn Platform<B> + '_ {
    /// The values of `array`, row by row.
    pub(crate) fn download(&self, array: Array<B>) -> Vec<f32> {
        self.read(Box::pin(B::float_into_data(array.0))).as_slice().expect("arrays hold f32").to_vec()
    }

    /// [`Platform::lasting`] for a function that returns its tensors.
    pub(crate) fn keep<T: Send>(&self, bytes: u64, allocate: impl Fn() -> T + Sync) -> (T, Lease) {
        let mut tensors = None;
        let lease = self.lasting(bytes, &mut || tensors = Some(allocate()));
        (tensors.expect("the platform allocated"), lease)
    }
}

/// Any backend, through its standard operations.
pub struct Plain<B: Backend>(pub B::Device);

impl<B: Backend> Platform<B> for Plain<B> {
    fn device(&self) -> &B::Device {
        &self.0
    }
}
