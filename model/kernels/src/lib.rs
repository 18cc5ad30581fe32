//! Compute kernels for a decoder layer, with one implementation per kernel class.
//!
//! [`Kernels`] declares the operations on tensors of a burn [`Backend`]: matmul with packed weights, norm, rotary
//! embedding, cached attention and gated feed-forward. [`cpu::CpuKernels`] implements them on `Flex` in plain Rust, and
//! `coel-gpu` in CubeCL for CUDA and Vulkan. [`emulated::EmulatedKernels`] only simulates their running time.
//! [`DynKernels`] is the object-safe form, so code that drives a device is compiled once instead of once per device.
//!
//! The tuned kernels are batch-invariant: a row's result has the same bits alone and in any batch. They store values in
//! burn's tensors but call none of its operations. `coel-burn` is built on those operations, and also provides a
//! [`decoder`].

use burn::tensor::{Tensor, backend::Backend};
use coel_weights::slices::Weight;

pub use self::dynamic::{
    DeviceCache, DeviceExpert, DeviceMatrix, DeviceRows, DeviceTag, DeviceVector, DeviceWork, DynKernels,
};
use self::{
    angles::{Angles, Rotary},
    attention::Attend,
    decoder::Interpreter,
    elementwise::Elementwise,
    groups::{Groups, Pooling},
    kv::{CacheShape, Span},
    low_rank::{GatedPairs, Term},
    operations::{method, operations, typed_handle as handle, typed_methods},
    recurrent::{DeltaNet, StateShape, StateSpan},
    rotation::Rotation,
    routing::Routing,
    streaming::{Destination, PendingWeight},
    streams::{StreamGates, Streams},
};

pub mod angles;
pub mod attention;
pub mod cpu;
pub mod decoder;
mod dynamic;
pub mod elementwise;
pub mod emulated;
pub mod fault;
pub mod groups;
pub mod images;
pub mod kv;
pub mod low_rank;
pub mod math;
mod operations;
pub mod recurrent;
pub mod rotation;
pub mod routing;
pub mod side;
pub mod speed;
pub mod streaming;
pub mod streams;
pub mod tally;
pub mod variant;

/// Rows of f32, `[n, width]`, on a class's backend.
pub type Rows<K> = Tensor<<K as Kernels>::Backend, 2>;

/// Whether kernels of `class` give a row the same bits alone and in any batch. burn's operations do not promise that.
pub fn is_batch_invariant(class: &str) -> bool {
    !class.starts_with("burn")
}

/// The three matrices of a gated feed-forward block: `down(activation(gate(x), up(x)))`, by default SwiGLU. In an
/// ungated block, `gate` has no rows.
#[derive(Clone, Debug)]
pub struct Gated<M> {
    pub gate: M,
    pub up: M,
    pub down: M,
}

impl<M> Gated<M> {
    pub fn each(&self) -> [&M; 3] {
        [&self.gate, &self.up, &self.down]
    }

    pub fn map<N>(&self, to: impl Fn(&M) -> N) -> Gated<N> {
        Gated { gate: to(&self.gate), up: to(&self.up), down: to(&self.down) }
    }
}

/// An expert, and the rows of a batch that it computes.
#[derive(Debug)]
pub struct ExpertWork<'a, M> {
    pub expert: &'a Gated<M>,
    pub rows: &'a [u32],
}

impl<M> Clone for ExpertWork<'_, M> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<M> Copy for ExpertWork<'_, M> {}

/// The operations of a decoder layer on one device. Shapes are checked by the caller, who owns the model.
pub trait Kernels: Send + 'static {
    type Backend: Backend;
    /// A weight matrix of any precision, resident on the device.
    type Matrix: Send + 'static;
    /// A small f32 vector (norm weight, bias).
    type Vector: Send + 'static;
    /// Layer state for all sessions: pages of keys and values, pages of latent rows, or slots of recurrent state.
    type Cache: Send + 'static;

    /// The kernel class, as named in usage records. Replicas of one [batch-invariant](is_batch_invariant) class give
    /// bit-identical results.
    fn class(&self) -> String;

    /// The tag of the handles that these kernels create and accept as [`DynKernels`]. It never changes. Kernels whose
    /// tensors are not in host memory return a [unique](DeviceTag::unique) one.
    fn tag(&self) -> DeviceTag {
        DeviceTag::HOST
    }

    /// Uploads a weight matrix. Devices that compute in host memory use it in place.
    fn matrix(&self, weight: Weight) -> Self::Matrix;

    /// Downloads a matrix. The result is bit-identical to the argument of [`matrix`](Self::matrix).
    fn weight(&self, matrix: &Self::Matrix) -> Weight;

    /// Bytes that a matrix takes on the device.
    fn bytes(&self, weight: &Weight) -> u64 {
        weight.bytes() as u64
    }

    /// Starts uploading a matrix. `None` if the destination has no room. The default waits for the copy.
    fn start_upload(&self, weight: &Weight, _to: Destination) -> Option<Self::Matrix> {
        Some(Kernels::matrix(self, weight.clone()))
    }

    /// Whether the upload of a matrix has finished. Never blocks.
    fn is_uploaded(&self, _matrix: &Self::Matrix) -> bool {
        true
    }

    /// Starts downloading a matrix, which stays usable. The default waits for the copy.
    fn start_download(&self, matrix: &Self::Matrix) -> PendingWeight {
        let mut weight = Some(self.weight(matrix));
        Box::new(move || weight.take())
    }

    /// Grows the staging area to `bytes`, and begins a wave of uploads into half of it. Two waves can be held at once.
    /// The uploads take at most `threads` host threads, where 0 means one per core. Returns whether the area has that size.
    fn reserve_staging(&self, _bytes: u64, _threads: usize) -> bool {
        true
    }

    /// Makes all later copies blocking ones. Returns whether they ran in the background before.
    fn stop_background_copies(&self) -> bool {
        false
    }

    /// Preallocates `bytes` of device memory, from which later matrices are allocated.
    fn reserve(&self, _bytes: u64) {}

    /// Blocks until the device has finished all queued work.
    fn wait(&self) {}

    /// `Some` if the device can route rows without the host.
    fn routing(&mut self) -> Option<&mut dyn Routing> {
        None
    }

    /// `Some` if the kernels compute whole layers from their specs.
    fn interpreter(&self) -> Option<&dyn Interpreter> {
        None
    }

    /// `Some` for the CPU's tuned kernels, whose threads also do the host's work between operations.
    fn cpu(&mut self) -> Option<&mut cpu::CpuKernels> {
        None
    }

    fn vector(&self, values: Vec<f32>) -> Self::Vector;

    /// Allocates an empty KV cache at its full size.
    fn cache(&self, shape: CacheShape) -> Self::Cache;

    operations!(typed_methods);

    /// Like [`experts`](Self::experts), plus the LoRA terms of `pairs`, which has one entry per item of `work`. Items
    /// without pairs are bit-identical to `experts`, except in the default implementation, which downloads the weights
    /// and computes on the host.
    fn adapted_experts(
        &mut self,
        x: &Rows<Self>,
        work: &[ExpertWork<'_, Self::Matrix>],
        pairs: &[Option<&GatedPairs>],
    ) -> Rows<Self>
    where
        Self: Sized,
    {
        let work: Vec<_> = work.iter().map(|work| (work.expert.map(|matrix| self.weight(matrix)), work.rows)).collect();
        let values = Kernels::download(self, x.clone());
        let width = x.dims()[1];
        Kernels::upload(self, cpu::low_rank::experts_on_host(values, width, &work, pairs), width)
    }
}
