//! The object-safe form of [`Kernels`].
//!
//! Every [`Kernels`] implements [`DynKernels`], which takes and returns type-erased handles to device tensors and
//! weights. A handle is valid only with the kernels that created it: it carries their [`DeviceTag`], and an operation
//! panics on a foreign handle before it touches the device. Erasure costs a virtual call and a few small allocations
//! per operation, while a kernel takes microseconds or more.

use std::{
    any::Any,
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use coel_weights::{
    matrix::{DType, Matrix},
    slices::{BLOCK_ROWS, GROUP, NIBBLES, Sliced, Weight, constants::Constants},
};

use self::convert::{Argument, Output};
pub use self::tag::DeviceTag;
use crate::{
    Gated, Kernels, Rows,
    angles::{Angles, Rotary},
    attention::Attend,
    cpu::{CpuKernels, low_rank::experts_on_host},
    decoder::Interpreter,
    elementwise::Elementwise,
    groups::{Groups, Pooling},
    kv::{CacheShape, Span},
    low_rank::{GatedPairs, Term},
    operations::{erased_handle as handle, erased_methods, forwarding_methods, method, operations},
    recurrent::{DeltaNet, StateShape, StateSpan},
    rotation::Rotation,
    routing::Routing,
    streaming::{Destination, PendingExpert, join_downloads},
    streams::{StreamGates, Streams},
};

mod convert;
mod tag;

const OTHER_DEVICE: &str = "a handle is used only with the kernels that made it";

/// Rows of f32 on a device, `[n, width]`. Cloning copies no values.
#[derive(Clone)]
pub struct DeviceRows {
    dims: [usize; 2],
    tensor: Arc<dyn Any + Send + Sync>,
    owner: Option<DeviceTag>,
}

/// A weight matrix on a device.
pub struct DeviceMatrix(Box<dyn Any + Send>, DeviceTag);

/// A small vector on a device.
pub struct DeviceVector(Box<dyn Any + Send>, DeviceTag);

/// The three matrices of a gated block on a device.
pub struct DeviceExpert(Box<dyn Any + Send>, DeviceTag, NonZeroU64);

/// The KV cache on a device.
pub struct DeviceCache(Box<dyn Any + Send>, DeviceTag);

/// An expert, and the rows of a batch it is to compute.
#[derive(Clone, Copy)]
pub struct DeviceWork<'a> {
    pub expert: &'a DeviceExpert,
    pub rows: &'a [u32],
}

impl DeviceRows {
    /// Wraps a tensor of the kernels `K` without a device check. Prefer [`tagged`](Self::tagged).
    pub fn of<K: Kernels>(tensor: Rows<K>) -> Self {
        Self { dims: tensor.dims(), tensor: Arc::new(tensor), owner: None }
    }

    /// A tensor that only the kernels with the tag `owner` accept.
    pub fn tagged<K: Kernels>(tensor: Rows<K>, owner: DeviceTag) -> Self {
        Self { dims: tensor.dims(), tensor: Arc::new(tensor), owner: Some(owner) }
    }

    /// `[n, width]`
    pub fn dims(&self) -> [usize; 2] {
        self.dims
    }

    /// Downcasts to the tensor type of `K`, the kernels that created the handle.
    pub fn as_tensor<K: Kernels>(&self) -> &Rows<K> {
        self.tensor.downcast_ref().expect(OTHER_DEVICE)
    }

    /// Unwraps the tensor. If this is its only handle, an operation can then work in place.
    fn into_tensor<K: Kernels>(self) -> Rows<K> {
        let tensor: Arc<Rows<K>> = self.tensor.downcast().expect(OTHER_DEVICE);
        Arc::unwrap_or_clone(tensor)
    }
}

impl DeviceMatrix {
    /// Downcasts to the matrix type of `K`, the kernels that created the handle.
    pub fn get<K: Kernels>(&self) -> &K::Matrix {
        self.0.downcast_ref().expect(OTHER_DEVICE)
    }
}

impl DeviceVector {
    /// Downcasts to the vector type of `K`, the kernels that created the handle.
    pub fn get<K: Kernels>(&self) -> &K::Vector {
        self.0.downcast_ref().expect(OTHER_DEVICE)
    }
}

impl DeviceExpert {
    fn new<M: Any + Send>(matrices: Gated<M>, owner: DeviceTag) -> Self {
        static CREATED: AtomicU64 = AtomicU64::new(0);
        Self(Box::new(matrices), owner, NonZeroU64::MIN.saturating_add(CREATED.fetch_add(1, Ordering::Relaxed)))
    }

    /// A number that no other expert of the process has.
    pub fn serial(&self) -> NonZeroU64 {
        self.2
    }

    /// Downcasts to the matrix type of `K`, the kernels that created the handle.
    pub fn get<K: Kernels>(&self) -> &Gated<K::Matrix> {
        self.0.downcast_ref().expect(OTHER_DEVICE)
    }
}

impl DeviceCache {
    /// Downcasts to the cache type of `K`, the kernels that created the handle.
    pub fn get<K: Kernels>(&self) -> &K::Cache {
        self.0.downcast_ref().expect(OTHER_DEVICE)
    }

    /// Like [`get`](Self::get), for writing.
    pub fn get_mut<K: Kernels>(&mut self) -> &mut K::Cache {
        self.0.downcast_mut().expect(OTHER_DEVICE)
    }
}

/// The operations of a decoder layer on some device. Shapes are checked by the caller, who owns the model. See
/// [`Kernels`] for what each operation means.
pub trait DynKernels: Send {
    /// The kernel class, as named in usage records. Replicas of one [batch-invariant](crate::is_batch_invariant) class
    /// give bit-identical results.
    fn class(&self) -> String;

    /// Uploads a weight matrix. Devices that compute in host memory use it in place.
    fn matrix(&self, weight: Weight) -> DeviceMatrix;

    /// Uploads the matrices of a gated block.
    fn expert(&self, weights: Gated<Weight>) -> DeviceExpert;

    /// Downloads an expert. The result is bit-identical to the argument of [`expert`](Self::expert).
    fn expert_weights(&self, expert: &DeviceExpert) -> Gated<Weight>;

    /// Bytes that a gated block takes on the device.
    fn expert_bytes(&self, weights: &Gated<Weight>) -> u64;

    /// See [`Kernels::start_upload`].
    fn start_expert_upload(&self, weights: &Gated<Weight>, _to: Destination) -> Option<DeviceExpert> {
        Some(self.expert(weights.clone()))
    }

    /// See [`Kernels::is_uploaded`].
    fn is_expert_uploaded(&self, _expert: &DeviceExpert) -> bool {
        true
    }

    /// See [`Kernels::start_download`].
    fn start_expert_download(&self, expert: &DeviceExpert) -> PendingExpert {
        let mut weights = Some(self.expert_weights(expert));
        Box::new(move || weights.take())
    }

    /// See [`Kernels::reserve_staging`].
    fn reserve_expert_staging(&self, _bytes: u64, _threads: usize) -> bool {
        true
    }

    /// See [`Kernels::stop_background_copies`].
    fn use_blocking_copies(&self) -> bool {
        false
    }

    /// Preallocates device memory for later matrices.
    fn reserve(&self, bytes: u64);

    /// Blocks until the device has finished all queued work.
    fn wait(&self);

    fn vector(&self, values: Vec<f32>) -> DeviceVector;

    /// `Some` if the device can route rows without the host.
    fn routing(&mut self) -> Option<&mut dyn Routing>;

    /// `Some` if the kernels compute whole layers from their specs.
    fn interpreter(&self) -> Option<&dyn Interpreter> {
        None
    }

    /// `Some` for the CPU's tuned kernels, whose threads also do the host's work between operations.
    fn cpu(&mut self) -> Option<&mut CpuKernels> {
        None
    }

    /// Allocates an empty KV cache at its full size.
    fn cache(&self, shape: CacheShape) -> DeviceCache;

    operations!(erased_methods);

    /// See [`Kernels::adapted_experts`].
    fn adapted_experts(
        &mut self,
        x: &DeviceRows,
        work: &[DeviceWork<'_>],
        pairs: &[Option<&GatedPairs>],
    ) -> DeviceRows {
        let work: Vec<_> = work.iter().map(|work| (self.expert_weights(work.expert), work.rows)).collect();
        let values = self.download(x.clone());
        let width = x.dims()[1];
        self.upload(experts_on_host(values, width, &work, pairs), width)
    }

    /// Self-test: checks a small matmul with a sliced and an exact matrix. It runs before a device loads a model, and
    /// after a failure.
    fn works(&mut self) -> bool {
        // Every high nibble is 3, the scale 2, the zero point -0.25: a weight is 2 * (16 * 3 + 7.5 + 0.25).
        const SLICED_WEIGHT: f32 = 111.5;
        let constants = [Constants::new(Constants::scale_code(2.0), 7).0.to_le_bytes(); BLOCK_ROWS];
        let cell = [&[0x33; NIBBLES][..], constants.as_flattened()].concat();
        let sliced = Sliced::new(BLOCK_ROWS, GROUP, cell.into(), None).expect("the bytes are exactly one cell");
        let ones = f32::to_le_bytes(1.0).repeat(BLOCK_ROWS * GROUP);
        let exact = Matrix::new(ones.into(), DType::F32, BLOCK_ROWS, GROUP).expect("whole rows");
        let matrices = [Weight::Sliced(sliced), Weight::Exact(exact)].map(|weight| self.matrix(weight));
        // int8 holds these values exactly: the largest magnitude is 127.
        let x = self.upload([127.0, -2.0].repeat(GROUP / 2), GROUP);
        let sum = 125.0 * (GROUP / 2) as f32;
        let outputs = self.linears(&x, &[(&matrices[0], None), (&matrices[1], None)]);
        let outputs: Vec<_> = outputs.into_iter().map(|output| self.download(output)).collect();
        outputs.iter().zip([sum * SLICED_WEIGHT, sum]).all(|(output, expected)| output[..] == [expected; BLOCK_ROWS])
    }
}

impl<K: Kernels> DynKernels for K {
    fn class(&self) -> String {
        Kernels::class(self)
    }

    fn matrix(&self, weight: Weight) -> DeviceMatrix {
        DeviceMatrix(Box::new(Kernels::matrix(self, weight)), self.tag())
    }

    fn expert(&self, weights: Gated<Weight>) -> DeviceExpert {
        DeviceExpert::new(weights.map(|weight| Kernels::matrix(self, weight.clone())), self.tag())
    }

    fn expert_weights(&self, expert: &DeviceExpert) -> Gated<Weight> {
        self.tag().check(expert);
        expert.get::<K>().map(|matrix| self.weight(matrix))
    }

    fn expert_bytes(&self, weights: &Gated<Weight>) -> u64 {
        weights.each().map(|weight| self.bytes(weight)).iter().sum()
    }

    fn start_expert_upload(&self, weights: &Gated<Weight>, to: Destination) -> Option<DeviceExpert> {
        let gate = self.start_upload(&weights.gate, to)?;
        let up = self.start_upload(&weights.up, to)?;
        let down = self.start_upload(&weights.down, to)?;
        Some(DeviceExpert::new(Gated { gate, up, down }, self.tag()))
    }

    fn is_expert_uploaded(&self, expert: &DeviceExpert) -> bool {
        self.tag().check(expert);
        expert.get::<K>().each().into_iter().all(|matrix| self.is_uploaded(matrix))
    }

    fn start_expert_download(&self, expert: &DeviceExpert) -> PendingExpert {
        self.tag().check(expert);
        join_downloads(expert.get::<K>().map(|matrix| self.start_download(matrix)))
    }

    fn reserve_expert_staging(&self, bytes: u64, threads: usize) -> bool {
        self.reserve_staging(bytes, threads)
    }

    fn use_blocking_copies(&self) -> bool {
        self.stop_background_copies()
    }

    fn reserve(&self, bytes: u64) {
        Kernels::reserve(self, bytes);
    }

    fn wait(&self) {
        Kernels::wait(self);
    }

    fn vector(&self, values: Vec<f32>) -> DeviceVector {
        DeviceVector(Box::new(Kernels::vector(self, values)), self.tag())
    }

    fn routing(&mut self) -> Option<&mut dyn Routing> {
        Kernels::routing(self)
    }

    fn interpreter(&self) -> Option<&dyn Interpreter> {
        Kernels::interpreter(self)
    }

    fn cpu(&mut self) -> Option<&mut CpuKernels> {
        Kernels::cpu(self)
    }

    fn cache(&self, shape: CacheShape) -> DeviceCache {
        DeviceCache(Box::new(Kernels::cache(self, shape)), self.tag())
    }

    operations!(forwarding_methods);

    fn adapted_experts(
        &mut self,
        x: &DeviceRows,
        work: &[DeviceWork<'_>],
        pairs: &[Option<&GatedPairs>],
    ) -> DeviceRows {
        let tag = self.tag();
        tag.check(&(x, work));
        let outputs = Kernels::adapted_experts(self, x.as_tensor::<K>(), Argument::<K>::typed(work).pass(), pairs);
        DeviceRows::tagged::<K>(outputs, tag)
    }
}
