//! Copies between host and device memory that bypass CubeCL, so that another thread can run them.

use std::{sync::Mutex, thread};

use coel_kernels::cpu::threads::Pool;
use coel_os::sync::lock;
use cubecl::{client::ComputeClient, cuda::CudaRuntime, server::Handle, wgpu::WgpuRuntime};
use cudarc::driver::{
    result::{self, DriverError, event, stream},
    sys::{CUevent, CUevent_flags, CUstream},
};

use crate::{cuda, queue::Words, stream::pinned::Pinned};

/// The pieces of the pinned ring. The host fills one while the device reads the others.
const PIECES: usize = 4;
const PIECE_BYTES: usize = 2 << 20;
const RING_BYTES: usize = PIECES * PIECE_BYTES;
/// One thread copies about 8 GB/s into the ring, and PCIe 5 takes about 50. Both are estimates.
const FEEDERS_MAX: usize = 8;
/// The bytes that a feeder copies at a time. A matrix of half a MiB still keeps all of them busy.
const FEED_BYTES: usize = 32 << 10;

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
    pub(crate) fn on_cuda(_: &ComputeClient<CudaRuntime>, slab: Handle) -> Option<Self> {
        let address = Words(slab.clone()).address();
        Some(Self { _slab: slab, address, buffer: None })
    }

    pub(crate) fn on_wgpu(client: &ComputeClient<WgpuRuntime>, slab: Handle) -> Option<Self> {
        let managed = client.get_resource(slab.clone()).ok()?;
        Some(Self { _slab: slab, address: managed.resource().offset, buffer: Some(managed.resource().buffer.clone()) })
    }
}

/// The threads that fill the ring for a prompt, whose speed is that of its uploads. They start on first use.
#[derive(Default)]
pub(super) struct Feeders {
    /// The engine's compute threads, or 0 for one per core.
    threads: usize,
    pool: Option<Pool>,
}

impl Feeders {
    /// Takes later copies' threads from this many.
    pub(super) fn within(&mut self, threads: usize) -> &mut Self {
        if threads != self.threads {
            *self = Self { threads, pool: None };
        }
        self
    }

    fn copy(&mut self, from: &[u8], to: &mut [u8]) {
        let pool = self.pool.get_or_insert_with(|| {
            let threads = match self.threads {
                0 => thread::available_parallelism().map_or(1, usize::from),
                threads => threads,
            };
            // The CPU computes some experts meanwhile.
            Pool::new((threads / 2).clamp(1, FEEDERS_MAX))
        });
        let parts = Vec::from_iter(from.chunks(FEED_BYTES).zip(to.chunks_mut(FEED_BYTES).map(Mutex::new)));
        pool.each(parts.len(), 1, |_, index| {
            let (from, to) = &parts[index];
            lock(to).copy_from_slice(from);
        });
    }
}

/// Pinned host memory and a CUDA stream of its own.
pub(super) struct Ring {
    device: usize,
    stream: CUstream,
    memory: Pinned,
    /// Each passes when the copies from its piece have ended.
    events: [CUevent; PIECES],
    /// The pieces that have been filled since the stream was last idle.
    filled: usize,
    /// The used bytes of the piece after those.
    used_bytes: usize,
}

// SAFETY: the driver's handles work on any thread.
unsafe impl Send for Ring {}

impl Ring {
    fn open(device: usize) -> Result<Self, CopyFailed> {
        if let Some(spare) = lock(&SPARE).extract_if(.., |ring| ring.device == device).next() {
            return Ok(spare);
        }
        bind_context(device)?;
        let memory = Pinned::new(RING_BYTES)?;
        let mut events = [std::ptr::null_mut(); PIECES];
        for event in &mut events {
            // The device has three more pieces to read meanwhile, so the thread can afford to sleep.
            *event = event::create(CUevent_flags::CU_EVENT_BLOCKING_SYNC)?;
        }
        let stream = stream::create(stream::StreamKind::NonBlocking)?;
        Ok(Self { device, stream, memory, events, filled: 0, used_bytes: 0 })
    }

    /// Waits for all copies, after which the whole ring is free.
    fn wait(&mut self) -> Result<(), CopyFailed> {
        // SAFETY: the stream is never destroyed.
        unsafe { stream::synchronize(self.stream) }?;
        self.filled = 0;
        self.used_bytes = 0;
        Ok(())
    }

    fn wait_for_writes(&mut self) -> Result<(), CopyFailed> {
        if self.used_bytes > 0 { self.wait() } else { Ok(()) }
    }

    /// The next `bytes` of the ring, which are at most a piece. Waits only if the device still reads them.
    fn take(&mut self, bytes: usize) -> Result<&mut [u8], CopyFailed> {
        if self.used_bytes + bytes > PIECE_BYTES {
            // SAFETY: the events and the stream are never destroyed.
            unsafe { event::record(self.events[self.filled % PIECES], self.stream) }?;
            self.filled += 1;
            self.used_bytes = 0;
            if self.filled >= PIECES {
                // SAFETY: as above.
                unsafe { event::synchronize(self.events[self.filled % PIECES]) }?;
            }
        }
        let at = self.filled % PIECES * PIECE_BYTES + self.used_bytes;
        self.used_bytes += bytes;
        // SAFETY: no copy is using these bytes.
        Ok(unsafe { self.memory.bytes_mut(at, bytes) })
    }

    fn write(&mut self, address: u64, bytes: &[u8], mut feeders: Option<&mut Feeders>) -> Result<(), CopyFailed> {
        let stream = self.stream;
        for (piece, to) in bytes.chunks(PIECE_BYTES).zip((address..).step_by(PIECE_BYTES)) {
            let pinned = self.take(piece.len())?;
            match &mut feeders {
                Some(feeders) => feeders.copy(piece, pinned),
                None => pinned.copy_from_slice(piece),
            }
            // SAFETY: the destination stays allocated until the next wait, and `take` waits before it reuses `pinned`.
            unsafe { result::memcpy_htod_async(to, pinned, stream) }?;
        }
        Ok(())
    }

    pub(super) fn read(&mut self, address: u64, count: usize) -> Result<Vec<u8>, CopyFailed> {
        let mut bytes = vec![0; count];
        for (chunk, from) in bytes.chunks_mut(RING_BYTES).zip((address..).step_by(RING_BYTES)) {
            // SAFETY: the job keeps the source allocated. The stream finishes its copies from the ring before it
            // writes there, and the host reads the ring only after the wait.
            unsafe {
                result::memcpy_dtoh_async(self.memory.bytes_mut(0, chunk.len()), from, self.stream)?;
                self.wait()?;
                chunk.copy_from_slice(self.memory.bytes(0, chunk.len()));
            }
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

    /// Starts to write `pieces` back to back. The memory of `to` must stay allocated until [`Self::finish_writes`].
    pub(super) fn write(
        &mut self,
        to: &Target,
        pieces: &[&[u8]],
        mut feeders: Option<&mut Feeders>,
    ) -> Result<(), CopyFailed> {
        let mut address = to.address;
        for piece in pieces.iter().filter(|piece| !piece.is_empty()) {
            match self {
                Self::Cuda(ring) => ring.write(address, piece, feeders.as_deref_mut())?,
                Self::Wgpu(queue) => queue.write_buffer(to.buffer.as_ref().ok_or(CopyFailed)?, address, piece),
            }
            address += piece.len() as u64;
        }
        Ok(())
    }

    /// All work that is queued after the return sees the writes so far.
    pub(super) fn finish_writes(&mut self) -> Result<(), CopyFailed> {
        match self {
            Self::Cuda(ring) => ring.wait_for_writes(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_threads_copy_every_byte() {
        let from = Vec::from_iter((0..5 * FEED_BYTES + 12).map(|index| (index % 251) as u8 + 1));
        let mut feeders = Feeders::default();
        for (threads, expected) in [(1, 1), (6, 3), (64, FEEDERS_MAX)] {
            let mut to = vec![0; from.len()];
            feeders.within(threads).copy(&from, &mut to);
            assert!(to == from);
            assert_eq!(feeders.pool.as_ref().map(Pool::threads), Some(expected));
        }
    }
}
