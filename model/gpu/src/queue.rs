//! The host's command queue for one device.
//!
//! Every allocation, upload, launch and read goes through [`Queue`], which counts the requests. Once any work has
//! failed, a later read raises a [`DeviceFault`] instead of returning values. Buffers are untyped 32-bit words.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    future::poll_fn,
    mem,
    ops::Deref,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, Waker},
};

use bytemuck::NoUninit;
use coel_kernels::{
    fault::DeviceFault,
    routing::{PendingRead, QueueCounts, Values},
};
use cubecl::{CubeCount, Runtime, bytes::Bytes, client::ComputeClient, prelude::ArrayArg, server::Handle};

use crate::{
    planted::{Corruption, Site},
    pools::{KEPT_TOTAL_MAX, KEPT_WORDS_MAX},
    watch::{self, FAULTS, Lost, attempt, block_on, checked},
};

/// The width of a launch grid. Larger launches wrap into the second axis.
const CUBES_WIDE: usize = 32768;
/// Limits of the cache of recurring uploads: words per entry, and entries.
const RECURRING_WORDS_MAX: usize = 1024;
const RECURRING_MAX: usize = 512;

/// A grid of at least `n` cubes, for a kernel that indexes them linearly.
pub(crate) fn cubes(n: usize) -> CubeCount {
    CubeCount::Static(n.clamp(1, CUBES_WIDE) as u32, n.div_ceil(CUBES_WIDE).max(1) as u32, 1)
}

/// A device buffer of 32-bit words.
#[derive(Clone, Debug)]
pub(crate) struct Words(pub(crate) Handle);

impl Words {
    pub(crate) fn len(&self) -> usize {
        self.0.size_in_used() as usize / 4
    }

    /// A view of `count` words starting at `first`. To be bound to a kernel, `first` must be a multiple of
    /// [`Queue::alignment`].
    pub(crate) fn part(&self, first: usize, count: usize) -> Self {
        Self(self.0.clone().offset_start(4 * first as u64).offset_end(4 * (self.len() - first - count) as u64))
    }

    /// The buffer as a kernel argument.
    pub(crate) fn arg<R: Runtime>(&self) -> ArrayArg<R> {
        // SAFETY: the handle has `self.len()` words.
        unsafe { ArrayArg::from_raw_parts(self.0.clone(), self.len()) }
    }
}

/// One thread's queue on one device.
pub(crate) struct Queue<R: Runtime> {
    client: ComputeClient<R>,
    lost: Lost,
    pub(crate) site: Site,
    scratch: RefCell<Scratch>,
    counts: Cell<QueueCounts>,
    /// The number of launches plus uploads at the last flush.
    flushed: Cell<u64>,
}

impl<R: Runtime> Queue<R> {
    pub(crate) fn new(client: ComputeClient<R>, lost: Lost, device: String) -> Self {
        watch::start(&client);
        let site = Site { device, uses_subgroups: false };
        Self { client, lost, site, scratch: RefCell::default(), counts: Cell::default(), flushed: Cell::default() }
    }

    /// The client, for device properties and tensor creation. Use is not counted.
    pub(crate) fn client(&self) -> &ComputeClient<R> {
        &self.client
    }

    /// Counts a launch, and returns the client for it.
    pub(crate) fn launch(&self) -> &ComputeClient<R> {
        self.counts.update(|counts| QueueCounts { launches: counts.launches + 1, ..counts });
        &self.client
    }

    /// See [`Site::strike`].
    pub(crate) fn planted_fault(&self, module: &str, kernel: &str) -> Option<Corruption> {
        self.site.strike(module, kernel, &self.lost)
    }

    /// Returns the memory of dropped buffers to the driver.
    pub(crate) fn release_memory(&self) {
        self.scratch.take();
        self.wait();
        self.client.memory_cleanup();
    }

    pub(crate) fn counts(&self) -> QueueCounts {
        self.counts.get()
    }

    /// Required alignment of a binding's offset, in words.
    pub(crate) fn alignment(&self) -> usize {
        (self.client.properties().memory.alignment as usize / 4).max(1)
    }

    /// An uninitialized temporary buffer.
    pub(crate) fn empty(&self, words: usize) -> Words {
        assert!(u32::try_from(words).is_ok(), "kernels count words in 32 bits");
        self.scratch.borrow_mut().get(words, || Words(self.client.empty(4 * words.max(1))))
    }

    /// Allocates a long-lived buffer outside CubeCL's pools. Raises [`DeviceFault::Full`] on failure.
    pub(crate) fn reserve(&self, words: usize) -> Words {
        self.flush();
        let client = &self.client;
        let reserved = attempt(|| {
            let handle = client.memory_persistent_allocation((), |()| client.empty(4 * words.max(1)))?;
            client.flush().map(|()| Words(handle))
        });
        reserved.unwrap_or_else(|_| {
            // Allocation also fails on a lost device. In that case the wait raises `Failed`, so it is not reported as
            // `Full`.
            self.wait();
            DeviceFault::Full { bytes: 4 * words as u64 }.raise()
        })
    }

    pub(crate) fn upload<T: NoUninit>(&self, values: &[T]) -> Words {
        self.counts.update(|counts| QueueCounts { uploads: counts.uploads + 1, ..counts });
        Words(self.client.create(Bytes::from_bytes_vec(bytemuck::cast_slice(values).to_vec())))
    }

    /// Uploads several tables in one transfer.
    pub(crate) fn upload_all<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.aligned(tables, |all| self.upload(&all))
    }

    /// Like [`Self::upload_all`], for tables that every layer or token needs again. Small ones are cached on the
    /// device, because on CUDA, CubeCL synchronizes after every 64 uploads.
    pub(crate) fn upload_recurring<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.aligned(tables, |all| self.scratch.borrow_mut().recurring(all, |all| self.upload(all)))
    }

    /// Packs `tables` into one buffer, each aligned for binding.
    fn aligned<const N: usize>(&self, tables: [&[u32]; N], upload: impl FnOnce(Vec<u32>) -> Words) -> [Words; N] {
        let mut all = Vec::new();
        let places = tables.map(|table| {
            let (first, count) = (all.len(), table.len().max(1));
            all.extend_from_slice(table);
            all.resize((first + count).next_multiple_of(self.alignment()), 0);
            (first, count)
        });
        let all = upload(all);
        places.map(|(first, count)| all.part(first, count))
    }

    /// Starts an asynchronous download. On CUDA it goes through pinned memory.
    pub(crate) fn read(&self, words: Vec<Words>) -> PendingRead {
        // On Vulkan, a read does not report failures of earlier launches, but a flush does.
        self.flush();
        self.counts.update(|counts| QueueCounts { round_trips: counts.round_trips + 1, ..counts });
        let (client, handles) = (self.client.clone(), words.into_iter().map(|words| words.0).collect());
        // CubeCL's future borrows its client, so an async block owns both. Its first poll only queues the read.
        let mut read = Box::pin(async move {
            let read = client.read_async(handles);
            let mut polled = false;
            poll_fn(|_| if mem::replace(&mut polled, true) { Poll::Ready(()) } else { Poll::Pending }).await;
            read.await
        });
        checked(|| Ok::<_, String>(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()));
        let lost = self.lost.clone();
        Box::new(move || checked(|| block_on(read, &lost)).into_iter().map(values).collect())
    }

    /// Submits the queued work, and raises a fault if any of it could not be submitted.
    pub(crate) fn flush(&self) {
        // On CUDA a flush waits for the work before the previous flush, so skip it if nothing new is queued.
        let QueueCounts { launches, uploads, .. } = self.counts();
        if self.flushed.replace(launches + uploads) != launches + uploads {
            checked(|| self.client.flush());
        }
    }

    /// Blocks until the device has finished all queued work.
    pub(crate) fn wait(&self) {
        self.counts.update(|counts| QueueCounts { round_trips: counts.round_trips + 1, ..counts });
        checked(|| block_on(self.client.sync(), &self.lost));
    }
}

/// Views downloaded bytes as f32 without a copy.
fn values(bytes: Bytes) -> Values {
    struct Read(Bytes);
    impl Deref for Read {
        type Target = [f32];

        fn deref(&self) -> &[f32] {
            bytemuck::cast_slice(&self.0)
        }
    }
    Box::new(Read(bytes))
}

/// A cache of small buffers by size in words. A CubeCL allocation costs as much as a launch, and every layer needs the
/// same sizes.
#[derive(Default)]
struct Scratch {
    buffers: HashMap<usize, Vec<Words>>,
    /// Recurring uploads, by their contents. No kernel writes to them.
    tables: HashMap<Vec<u32>, Words>,
    words: usize,
    /// The fault count when the cache was created. A later fault invalidates the cache, because one of its allocations
    /// may have failed.
    faults: u64,
}

impl Scratch {
    fn forget_if_stale_or_full(&mut self) {
        let faults = FAULTS.load(Ordering::Relaxed);
        if self.faults != faults || self.words > KEPT_TOTAL_MAX || self.tables.len() > RECURRING_MAX {
            *self = Self { faults, ..Self::default() };
        }
    }

    fn recurring(&mut self, table: Vec<u32>, upload: impl FnOnce(&[u32]) -> Words) -> Words {
        if table.len() > RECURRING_WORDS_MAX {
            return upload(&table);
        }
        self.forget_if_stale_or_full();
        let kept = self.tables.entry(table).or_insert_with_key(|table| {
            self.words += table.len();
            upload(table)
        });
        kept.clone()
    }

    /// Returns a cached buffer that no other handle refers to, or allocates one. Queued launches may still use a cached
    /// buffer, which is safe because launches run in order.
    fn get(&mut self, words: usize, allocate: impl FnOnce() -> Words) -> Words {
        self.forget_if_stale_or_full();
        if let Some(free) = self.buffers.get(&words).into_iter().flatten().find(|buffer| buffer.0.can_mut()) {
            return free.clone();
        }
        let buffer = allocate();
        if words <= KEPT_WORDS_MAX {
            self.words += words;
            self.buffers.entry(words).or_default().push(buffer.clone());
        }
        buffer
    }
}

/// An LRU cache of `N` device values. Entries are rebuilt after a fault, because their upload may have failed.
#[derive(Debug)]
pub(crate) struct Memo<K, V, const N: usize = 1>([Option<(K, u64, Arc<V>)>; N]);

impl<K, V, const N: usize> Default for Memo<K, V, N> {
    fn default() -> Self {
        Self([const { None }; N])
    }
}

impl<K: PartialEq, V, const N: usize> Memo<K, V, N> {
    pub(crate) fn get(&mut self, key: K, make: impl FnOnce(&K) -> V) -> Arc<V> {
        let faults = FAULTS.load(Ordering::Relaxed);
        let found =
            self.0.iter().position(|kept| kept.as_ref().is_some_and(|(old, then, _)| *old == key && *then == faults));
        self.0[..=found.unwrap_or(N - 1)].rotate_right(1);
        self.0[0].take_if(|_| found.is_none());
        let made = || {
            let value = Arc::new(make(&key));
            (key, faults, value)
        };
        self.0[0].get_or_insert_with(made).2.clone()
    }
}
