//! coel's own CUDA stream, on which the tuned kernels and their copies run.
//!
//! CubeCL generates each kernel's source and allocates the memory. Launches and uploads are appended to a [`List`], which
//! is submitted in pieces, so that the device runs one while the host lists the next. A piece that recurs is replayed as
//! a [graph](graphs).

use std::{
    any::Any,
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use coel_kernels::routing::Values;
use coel_os::sync::lock;
use cubecl::{
    CubeCount,
    client::ComputeClient,
    cuda::CudaRuntime,
    prelude::CubeKernel,
    server::{Handle, ServerError},
};
use cudarc::driver::{
    result::{self, DriverError, stream},
    sys::{CUcontext, CUstream},
};

use self::{
    download::{Downloads, Event},
    functions::Functions,
    graphs::Graphs,
    list::List,
    pinned::Pinned,
};
use crate::{cuda, launch::Arguments};

mod download;
mod functions;
mod graphs;
mod list;
pub(crate) mod pinned;

/// Bounds on the commands of a piece. The first pieces of a step are short, so that the device starts early.
const PIECE_MIN: usize = 16;
const PIECE_MAX: usize = 96;
/// The pinned memory for uploads.
const UPLOAD_BYTES: usize = 8 << 20;
/// A shorter piece is not worth a graph.
const GRAPH_MIN: usize = 6;

/// The streams of a device's dropped queues. They are reused instead of destroyed, because the process may already be
/// exiting. The lock is held while their work is awaited, so each device has its own.
fn retired(device: usize) -> Arc<Mutex<Vec<Stream>>> {
    static ALL: Mutex<BTreeMap<usize, Arc<Mutex<Vec<Stream>>>>> = Mutex::new(BTreeMap::new());
    lock(&ALL).entry(device).or_default().clone()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StreamError {
    #[error("{0}")]
    Unavailable(String),
    #[error("the NVIDIA driver reports {:?}", .0.0)]
    Driver(DriverError),
    #[error("a kernel does not compile: {0}")]
    Compilation(String),
}

impl From<DriverError> for StreamError {
    fn from(error: DriverError) -> Self {
        Self::Driver(error)
    }
}

/// Blocks until some work on a stream has ended. It may be called on any thread.
pub(crate) type Pending<T> = Box<dyn FnOnce() -> Result<T, StreamError> + Send>;

/// A device's primary context, which lasts as long as the process.
#[derive(Clone, Copy)]
struct Context(CUcontext);

// SAFETY: a context can be current on any number of threads.
unsafe impl Send for Context {}

impl Context {
    fn bind(self) -> Result<(), DriverError> {
        // SAFETY: the context is never released.
        unsafe { result::ctx::set_current(self.0) }
    }
}

pub(crate) struct Stream {
    device: usize,
    context: Context,
    raw: CUstream,
    functions: Functions,
    list: List,
    /// The commands that have been submitted since the host last asked for a result.
    submitted: usize,
    graphs: Graphs,
    /// Whether pieces run without graphs, and each kernel starts only after the previous one has ended.
    is_plain: bool,
    /// The sources of uploads. The buffer is refilled from its start once they have all run, so that a step's addresses
    /// repeat.
    uploads: Pinned,
    uploaded_bytes: usize,
    /// Downloads are numbered from 1. The latest upload precedes the download with this number.
    uploads_end_at: u64,
    downloads_started: u64,
    downloads_ended: Arc<AtomicU64>,
    downloads: Downloads,
}

// SAFETY: the driver's handles work on any thread, and the stream is their only owner.
unsafe impl Send for Stream {}

impl Stream {
    pub(crate) fn open(device: usize) -> Result<Self, StreamError> {
        cuda::probe(device).map_err(StreamError::Unavailable)?;
        let retired = retired(device);
        let mut retired = lock(&retired);
        if let Some(mut stream) = retired.pop() {
            stream.finish_abandoned_work();
            return Ok(Self { is_plain: false, graphs: Graphs::default(), ..stream });
        }
        // SAFETY: the device came from the driver.
        let context = Context(unsafe { result::primary_ctx::retain(result::device::get(device as i32)?) }?);
        Ok(Self {
            device,
            context,
            raw: stream::create(stream::StreamKind::NonBlocking)?,
            functions: Functions::new(device),
            list: List::default(),
            submitted: 0,
            graphs: Graphs::default(),
            is_plain: false,
            uploads: Pinned::new(UPLOAD_BYTES)?,
            uploaded_bytes: 0,
            uploads_end_at: 0,
            downloads_started: 0,
            downloads_ended: Arc::default(),
            downloads: Downloads::default(),
        })
    }

    /// Drops the work that was not submitted, and leaves the stream to a later queue. It does not call the driver.
    pub(crate) fn retire(mut self) {
        self.list = List::default();
        lock(&retired(self.device)).push(self);
    }

    /// Waits for the work of `device`'s retired streams, whose buffers CubeCL considers unused.
    pub(crate) fn finish_retired(device: usize) {
        lock(&retired(device)).iter_mut().for_each(Self::finish_abandoned_work);
    }

    fn finish_abandoned_work(&mut self) {
        // Nobody is left to hear of an error.
        _ = self.wait();
        self.forget_graphs();
    }

    /// The device address of an allocation of `client`, which must be a CUDA client.
    pub(crate) fn address(client: &dyn Any, handle: Handle) -> Result<u64, ServerError> {
        let client: &ComputeClient<CudaRuntime> = client.downcast_ref().expect("only CUDA has a stream");
        Ok(client.get_resource(handle)?.resource().ptr)
    }

    pub(crate) fn device(&self) -> usize {
        self.device
    }

    /// Must precede freeing memory. A graph refers to its allocations, even if others later get the same addresses.
    pub(crate) fn forget_graphs(&mut self) {
        self.graphs.clear();
    }

    pub(crate) fn set_plain(&mut self, is_plain: bool) {
        self.is_plain = is_plain;
    }

    /// Lists a launch of the kernel that `arguments` identify, and that `make` builds.
    pub(crate) fn launch<K: CubeKernel>(
        &mut self,
        cubes: CubeCount,
        arguments: &Arguments<'_>,
        make: impl FnOnce() -> K,
    ) -> Result<(), StreamError> {
        let CubeCount::Static(x, y, z) = cubes else { unreachable!("the host chooses every grid") };
        let function = self.functions.get(arguments.identity(), make, self.context)?;
        self.list.launch(function, [x, y, z], arguments);
        self.submit_full_piece()
    }

    /// Lists an upload of `bytes` to `address`.
    pub(crate) fn write(&mut self, address: u64, bytes: &[u8]) -> Result<(), StreamError> {
        if self.downloads_ended.load(Ordering::Acquire) >= self.uploads_end_at {
            self.uploaded_bytes = 0;
        }
        for (piece, to) in bytes.chunks(UPLOAD_BYTES).zip((address..).step_by(UPLOAD_BYTES)) {
            if self.uploaded_bytes + piece.len() > UPLOAD_BYTES {
                self.wait()?;
            }
            // SAFETY: no upload that has yet to run reads these bytes.
            let source = unsafe { self.uploads.bytes_mut(self.uploaded_bytes, piece.len()) };
            source.copy_from_slice(piece);
            self.list.upload(source, to);
            self.uploaded_bytes += piece.len().next_multiple_of(pinned::ALIGNMENT);
            self.uploads_end_at = self.downloads_started + 1;
        }
        self.submit_full_piece()
    }

    /// Starts to download `ranges`, each an address and a number of words.
    pub(crate) fn read(&mut self, ranges: &[(u64, usize)]) -> Result<Pending<Vec<Values>>, StreamError> {
        self.end_step()?;
        let download = self.downloads.start(self.context, self.raw, ranges)?;
        self.downloads_started += 1;
        let number = self.downloads_started;
        let ended = self.downloads_ended.clone();
        Ok(Box::new(move || {
            let values = download()?;
            ended.fetch_max(number, Ordering::Release);
            Ok(values)
        }))
    }

    /// A wait for the work so far.
    pub(crate) fn fence(&mut self) -> Result<Pending<()>, StreamError> {
        self.submit()?;
        let event = Event::record(self.context, self.raw)?;
        Ok(Box::new(move || Ok(event.wait()?)))
    }

    /// Blocks until all work has ended.
    pub(crate) fn wait(&mut self) -> Result<(), StreamError> {
        self.end_step()?;
        // SAFETY: the stream is never destroyed.
        unsafe { stream::synchronize(self.raw) }?;
        self.uploaded_bytes = 0;
        Ok(())
    }

    fn end_step(&mut self) -> Result<(), StreamError> {
        let submitted = self.submit();
        self.submitted = 0;
        submitted
    }

    fn submit_full_piece(&mut self) -> Result<(), StreamError> {
        let is_full = self.list.len() >= (self.submitted / 2).clamp(PIECE_MIN, PIECE_MAX);
        if is_full { self.submit() } else { Ok(()) }
    }

    /// Hands the listed work to the device, and leaves its context current. After an error, its remaining launches are
    /// dropped.
    pub(crate) fn submit(&mut self) -> Result<(), StreamError> {
        let submitted = self.context.bind().and_then(|()| {
            let overlaps = !self.is_plain && self.functions.can_overlap();
            if self.is_plain || self.list.len() < GRAPH_MIN {
                self.list.run(self.raw, overlaps)
            } else {
                self.graphs.run(&self.list, self.raw, overlaps)
            }
        });
        self.submitted += self.list.len();
        self.list.clear();
        Ok(submitted?)
    }
}
