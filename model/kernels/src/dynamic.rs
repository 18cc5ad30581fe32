//! The object-safe form of [`Kernels`].
//!
//! Owns [`DynKernels`], which every [`Kernels`] implements, and the handles it takes and gives: tensors and weights of a
//! device whose type is erased. The invariant: a handle is used only with the kernels that made it. Each has their
//! [`DeviceTag`], and an operation that gets a foreign handle panics before it touches the device. An operation costs one virtual call and one allocation more than the typed one, against
//! kernels of microseconds and more.

use std::{any::Any, sync::Arc};

use coel_weights::{
    matrix::{DType, Matrix},
    slices::{BLOCK_ROWS, GROUP, NIBBLES, Sliced, Weight, constants::Constants},
};

use self::convert::{Argument, Output};
pub use self::tag::{DeviceTag, Handles};
use crate::{
    Gated, Kernels, Rows,
    angles::{Angles, Rotary},
    attention::Attend,
    cpu::low_rank::experts_on_host,
    decoder::Interpreter,
    elementwise::Elementwise,
    groups::{Groups, Pooling},
    kv::{CacheShape, Span},
    low_rank::{GatedPairs, Term},
    operations::{erased_handle as handle, erased_methods, forwarding_methods, method, operations},
    recurrent::{DeltaNet, StateShape, StateSpan},
    rotation::Rotation,
    routing::Routing,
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

/// A packed weight matrix on a device.
pub struct DeviceMatrix(Box<dyn Any + Send>, DeviceTag);

/// A small vector on a device.
pub struct DeviceVector(Box<dyn Any + Send>, DeviceTag);

/// The three matrices of a gated block on a device.
pub struct DeviceExpert(Box<dyn Any + Send>, DeviceTag);

/// The KV cache on a device.
pub struct DeviceCache(Box<dyn Any + Send>, DeviceTag);

/// An expert, and the rows of a batch it is to compute.
#[derive(Clone, Copy)]
pub struct DeviceWork<'a> {
    pub expert: &'a DeviceExpert,
    pub rows: &'a [u32],
}

impl DeviceRows {
    /// A tensor of the kernels `K`, whose device is not checked. Prefer [`tagged`](Self::tagged).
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

    /// As the kernels `K` that made it know it.
    pub fn as_tensor<K: Kernels>(&self) -> &Rows<K> {
        self.tensor.downcast_ref().expect(OTHER_DEVICE)
    }

    /// The tensor itself where this is its only handle, so that an operation may work in place.
    pub fn into_tensor<K: Kernels>(self) -> Rows<K> {
        let tensor: Arc<Rows<K>> = self.tensor.downcast().expect(OTHER_DEVICE);
        Arc::unwrap_or_clone(tensor)
    }
}

impl DeviceMatrix {
    /// As the kernels `K` that made it know it.
    pub fn get<K: Kernels>(&self) -> &K::Matrix {
        self.0.downcast_ref().expect(OTHER_DEVICE)
    }
}

impl DeviceVector {
    /// As the kernels `K` that made it know it.
    pub fn get<K: Kernels>(&self) -> &K::Vector {
        self.0.downcast_ref().expect(OTHER_DEVICE)
    }
}

impl DeviceExpert {
    /// As the kernels `K` that made it know it.
    pub fn get<K: Kernels>(&self) -> &Gated<K::Matrix> {
        self.0.downcast_ref().expect(OTHER_DEVICE)
    }
}

impl DeviceCache {
    /// As the kernels `K` that made it know it.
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
    /// The kernel class as a usage record names it: replicas of one class give equal bits.
    fn class(&self) -> String;

    /// Brings a packed matrix to the device (in place where that is this memory).
    fn matrix(&self, weight: Weight) -> DeviceMatrix;

    /// Brings the matrices of a gated block to the device.
    fn expert(&self, weights: Gated<Weight>) -> DeviceExpert;

    /// The matrices in host memory again, bit for bit what [`expert`](Self::expert) was given.
    fn expert_weights(&self, expert: &DeviceExpert) -> Gated<Weight>;

    /// Bytes that a gated block takes on the device.
    fn expert_bytes(&self, weights: &Gated<Weight>) -> u64;

    /// Reserves so many bytes of the device's memory for matrices to come.
    fn reserve(&self, bytes: u64);

    /// Returns when the device has done all queued work.
    fn wait(&self);

    fn vector(&self, values: Vec<f32>) -> DeviceVector;

    /// Set where the device routes rows by itself.
    fn routing(&mut self) -> Option<&mut dyn Routing>;

    /// Set for kernels that compute whole layers from their specs.
    fn interpreter(&self) -> Option<&dyn Interpreter> {
        None
    }

    /// An empty cache, all of its memory reserved.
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
        let (values, width) = (self.download(x.clone()), x.dims()[1]);
        self.upload(experts_on_host(values, width, &work, pairs), width)
    }

    /// Whether a small computation with a matrix of either kind gives the right result. A device is checked before it gets a
    /// model, and after it has failed.
    fn works(&mut self) -> bool {
        // Every high nibble is 3, the scale 2, the zero point -0.25: a weight is 2 * (16 * 3 + 7.5 + 0.25).
        let constants = [Constants::new(Constants::scale_code(2.0), 7).0.to_le_bytes(); BLOCK_ROWS];
        let cell = [&[0x33; NIBBLES][..], constants.as_flattened()].concat();
        let sliced = Sliced::new(BLOCK_ROWS, GROUP, cell.into(), None).expect("one cell");
        let ones = f32::to_le_bytes(1.0).repeat(BLOCK_ROWS * GROUP);
        let exact = Matrix::new(ones.into(), DType::F32, BLOCK_ROWS, GROUP).expect("whole rows");
        let matrices = [Weight::Sliced(sliced), Weight::Exact(exact)].map(|weight| self.matrix(weight));
        // int8 holds these values exactly: the largest magnitude is 127.
        let x = self.upload([127.0, -2.0].repeat(GROUP / 2), GROUP);
        let sum = 125.0 * (GROUP / 2) as f32;
        let outputs = self.linears(&x, &[(&matrices[0], None), (&matrices[1], None)]);
        let outputs: Vec<_> = outputs.into_iter().map(|output| self.download(output)).collect();
        outputs.iter().zip([sum * 111.5, sum]).all(|(output, expected)| output[..] == [expected; BLOCK_ROWS])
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
        DeviceExpert(Box::new(weights.map(|weight| Kernels::matrix(self, weight.clone()))), self.tag())
    }

    fn expert_weights(&self, expert: &DeviceExpert) -> Gated<Weight> {
        self.tag().check(expert);
        expert.get::<K>().map(|matrix| self.weight(matrix))
    }

    fn expert_bytes(&self, weights: &Gated<Weight>) -> u64 {
        weights.each().map(|weight| self.bytes(weight)).iter().sum()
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
