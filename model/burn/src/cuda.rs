//! The CUDA platform: burn-cuda with coel's [`Extension`], unpooled allocations and fault reporting.

use std::{
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use burn::tensor::{
    TensorData,
    ops::{IntTensor, IntTensorOps},
};
use burn_cuda::{Cuda, CudaDevice};
use coel_gpu::{Awake, Extension, watch};
use coel_kernels::{DeviceTag, fault::DeviceFault};
use coel_weights::slices::Weight;
use cubecl::{Runtime, client::ComputeClient, cuda::CudaRuntime};

use crate::{
    array::Array,
    platform::{Lease, Platform, Quantized, Read},
};

pub struct Gpu {
    device: CudaDevice,
    tag: DeviceTag,
    client: ComputeClient<CudaRuntime>,
    /// Bytes of persistent allocations that were dropped. CubeCL reuses them only for tensors of the same size.
    dropped: Arc<AtomicU64>,
    /// Uploaded with the first quantized matrix.
    codebooks: OnceLock<IntTensor<Cuda>>,
    _awake: Awake,
}

impl Gpu {
    pub fn open(index: usize) -> Self {
        let device = CudaDevice::new(index);
        let client = CudaRuntime::client(&device);
        let awake = Awake::new(&client);
        watch::start(&client);
        Self {
            device,
            tag: DeviceTag::unique("cuda", index),
            client,
            dropped: Arc::default(),
            codebooks: OnceLock::new(),
            _awake: awake,
        }
    }
}

impl Platform<Cuda> for Gpu {
    fn device(&self) -> &CudaDevice {
        &self.device
    }

    fn tag(&self) -> DeviceTag {
        self.tag
    }

    fn alignment(&self) -> usize {
        self.client.properties().memory.alignment as usize
    }

    /// Allocates outside CubeCL's pools, whose pages take up to a quarter of the card.
    fn lasting(&self, bytes: u64, allocate: &mut (dyn FnMut() + Send)) -> Lease {
        watch::checked(|| self.client.flush());
        if self.dropped.swap(0, Ordering::Relaxed) > 0 {
            self.client.memory_cleanup();
        }
        let allocated = watch::attempt(|| {
            self.client.memory_persistent_allocation((), |()| allocate())?;
            self.client.flush()
        });
        let lease = Counted { bytes, dropped: self.dropped.clone() };
        if allocated.is_err() {
            // Allocation also fails on a lost device, which `wait` reports as such.
            self.wait();
            DeviceFault::Full { bytes }.raise();
        }
        Some(Box::new(lease))
    }

    fn quantized(&self, weight: &Weight) -> Option<Box<dyn Quantized<Cuda>>> {
        let platform: &dyn Platform<Cuda> = self;
        let codebooks = self.codebooks.get_or_init(|| platform.keep(0, || Cuda::codebooks(&self.device)).0).clone();
        let (matrix, lease) =
            platform.keep(self.quantized_bytes(weight)?, || Cuda::upload_quantized(weight, &self.device));
        Some(Box::new(OnCard { matrix, codebooks, _lease: lease }))
    }

    fn quantized_bytes(&self, weight: &Weight) -> Option<u64> {
        Some(<Cuda as Extension>::Quantized::bytes(weight, self.alignment()))
    }

    /// burn's default matmul rounds f32 to TF32 on cards since Ampere, and compiles dozens of strategies.
    fn matmul(&self, left: Array<Cuda>, right: Array<Cuda>) -> Array<Cuda> {
        Array(Cuda::exact_matmul(left.0, right.0))
    }

    fn read(&self, read: Read<'_>) -> TensorData {
        watch::checked(|| self.client.flush());
        watch::checked(|| watch::wait(read))
    }

    fn wait(&self) {
        watch::checked(|| watch::wait(self.client.sync()));
    }
}

struct OnCard {
    matrix: <Cuda as Extension>::Quantized,
    codebooks: IntTensor<Cuda>,
    _lease: Lease,
}

impl Quantized<Cuda> for OnCard {
    fn widen(&self, rows: Range<usize>) -> Array<Cuda> {
        Array(Cuda::widen_quantized(&self.matrix, rows, &self.codebooks))
    }

    fn download(&self, platform: &dyn Platform<Cuda>) -> Weight {
        self.matrix.download(|words| platform.read(Box::pin(<Cuda>::int_into_data(words.clone()))).as_bytes().to_vec())
    }
}

/// Adds its bytes to [`Gpu::dropped`] when it is dropped.
struct Counted {
    bytes: u64,
    dropped: Arc<AtomicU64>,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.dropped.fetch_add(self.bytes, Ordering::Relaxed);
    }
}
