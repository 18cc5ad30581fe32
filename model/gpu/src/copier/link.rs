//! Copies between host and device memory that bypass CubeCL, so that another thread can run them.

use std::{slice, sync::Mutex};

use coel_os::sync::lock;
use cubecl::{client::ComputeClient, cuda::CudaRuntime, server::Handle, wgpu::WgpuRuntime};
use cudarc::driver::{
    result::{self, DriverError, stream},
    sys::CUstream,
};

use crate::cuda;

/// The size of each half of the pinned ring. The host fills one while the device reads the other.
const HALF_BYTES: usize = 256 << 10;

/// The rings of ended engines. They are reused instead of freed, because the process may already be exiting.
static SPARE: Mutex<Vec<Ring>> = Mutex::new(Vec::new());

/// The driver refused a copy or its resources.
#[derive(Debug)]
pub(super) struct CopyFailed;

impl From<DriverError> for CopyFailed {
    fn from(DriverError(code): DriverError) -> Self {
        tracing::debug!(code = code as u32, "a CUDA call for background copies failed");
        Self
    }
}

/// The API of a device, with what it takes to open a [`Link`].
pub(crate) enum Api {
    Cuda(usize),
    Wgpu(wgpu::Queue),
}

/// Device memory as the driver addresses it.
#[derive(Clone)]
pub(crate) struct Target {
    /// Keeps the memory allocated.
    _slab: Handle,
    /// A device address on CUDA, and an offset into `buffer` on wgpu.
    pub(super) address: u64,
    buffer: Option<wgpu::Buffer>,
}

impl Target {
    pub(crate) fn on_cuda(client: &ComputeClient<CudaRuntime>, slab: Handle) -> Option<Self> {
        let address = client.get_resource(slab.clone()).ok()?.resource().ptr;
        Some(Self { _slab: slab, address, buffer: None })
    }

    pub(crate) fn on_wgpu(client: &ComputeClient<WgpuRuntime>, slab: Handle) -> Option<Self> {
        let managed = client.get_resource(slab.clone()).ok()?;
        Some(Self { _slab: slab, address: managed.resource().offset, buffer: Some(managed.resource().buffer.clone()) })
    }
}

/// Pinned host memory and a CUDA stream of its own.
pub(super) struct Ring {
    device: usize,
    stream: CUstream,
    memory: *mut u8,
    /// The half that no copy is using.
    idle: usize,
}

// SAFETY: the driver's handles work on any thread, and the ring is the only owner of its memory.
unsafe impl Send for Ring {}

impl Ring {
    fn open(device: usize) -> Result<Self, CopyFailed> {
        if let Some(spare) = lock(&SPARE).extract_if(.., |ring| ring.device == device).next() {
            return Ok(spare);
        }
        bind_context(device)?;
        // SAFETY: the memory is initialized before it is read.
        let memory = unsafe {
            let memory = result::malloc_host(2 * HALF_BYTES, 0)?.cast::<u8>();
            memory.write_bytes(0, 2 * HALF_BYTES);
            memory
        };
        Ok(Self { device, stream: stream::create(stream::StreamKind::NonBlocking)?, memory, idle: 0 })
    }

    fn idle_half(&mut self) -> &mut [u8] {
        // SAFETY: the half is within the allocation, and no copy is using it.
        unsafe { slice::from_raw_parts_mut(self.memory.add(self.idle * HALF_BYTES), HALF_BYTES) }
    }

    fn wait(&self) -> Result<(), CopyFailed> {
        // SAFETY: the stream is never destroyed.
        unsafe { stream::synchronize(self.stream) }.map_err(CopyFailed::from)
    }

    fn write(&mut self, address: u64, bytes: &[u8]) -> Result<(), CopyFailed> {
        let stream = self.stream;
        for (piece, to) in bytes.chunks(HALF_BYTES).zip((address..).step_by(HALF_BYTES)) {
            self.idle_half()[..piece.len()].copy_from_slice(piece);
            // Wait for the copy from the other half, which becomes the idle one below.
            self.wait()?;
            // SAFETY: the job owns the destination, and this half is not written again before the next wait.
            unsafe { result::memcpy_htod_async(to, &self.idle_half()[..piece.len()], stream) }?;
            self.idle ^= 1;
        }
        Ok(())
    }

    pub(super) fn read(&mut self, address: u64, count: usize) -> Result<Vec<u8>, CopyFailed> {
        let stream = self.stream;
        let mut bytes = vec![0; count];
        for (piece, from) in bytes.chunks_mut(HALF_BYTES).zip((address..).step_by(HALF_BYTES)) {
            let length = piece.len();
            // SAFETY: the job keeps the source allocated, and the half is read only after the wait.
            unsafe { result::memcpy_dtoh_async(&mut self.idle_half()[..length], from, stream) }?;
            self.wait()?;
            piece.copy_from_slice(&self.idle_half()[..length]);
        }
        Ok(bytes)
    }
}

/// A successful probe leaves the device's context current on the calling thread.
fn bind_context(device: usize) -> Result<(), CopyFailed> {
    cuda::probe(device).map_err(|_| CopyFailed)
}

/// The copy thread's connection to its device.
pub(super) enum Link {
    Cuda(Ring),
    Wgpu(wgpu::Queue),
}

impl Link {
    pub(super) fn open(api: &Api) -> Result<Self, CopyFailed> {
        match api {
            Api::Cuda(device) => Ring::open(*device).map(Self::Cuda),
            Api::Wgpu(queue) => Ok(Self::Wgpu(queue.clone())),
        }
    }

    /// Prepares the calling thread for the link's use.
    pub(super) fn bind(&self) -> Result<(), CopyFailed> {
        match self {
            Self::Cuda(ring) => bind_context(ring.device),
            Self::Wgpu(_) => Ok(()),
        }
    }

    /// Writes `pieces` back to back. All work that is queued after the return sees them.
    pub(super) fn write(&mut self, to: &Target, pieces: &[&[u8]]) -> Result<(), CopyFailed> {
        let mut address = to.address;
        for piece in pieces.iter().filter(|piece| !piece.is_empty()) {
            match self {
                Self::Cuda(ring) => ring.write(address, piece)?,
                Self::Wgpu(queue) => queue.write_buffer(to.buffer.as_ref().ok_or(CopyFailed)?, address, piece),
            }
            address += piece.len() as u64;
        }
        match self {
            Self::Cuda(ring) => ring.wait(),
            // wgpu runs the writes at the start of the next submission.
            Self::Wgpu(_) => Ok(()),
        }
    }

    pub(super) fn close(self) {
        if let Self::Cuda(ring) = self {
            lock(&SPARE).push(ring);
        }
    }
}
