//! The way to a device and back.
//!
//! Owns [`Queue`], through which every allocation, upload, launch and read goes, and is counted. The invariant: no values are
//! read once any work before them has failed; the read raises a [`DeviceFault`]. It does not know what the words mean.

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
    pools::{KEPT_TOTAL_MAX, KEPT_WORDS_MAX},
    watch::{self, FAULTS, Lost, attempt, block_on, checked},
};

/// Cubes along the first axis of a launch that has more.
const CUBES_WIDE: usize = 32768;
/// The most words of a recurring upload that is kept, and the most such uploads.
const RECURRING_WORDS_MAX: usize = 1024;
const RECURRING_MAX: usize = 512;

/// At least `n` cubes, which their kernel counts in a row.
pub(crate) fn cubes(n: usize) -> CubeCount {
    CubeCount::Static(n.clamp(1, CUBES_WIDE) as u32, n.div_ceil(CUBES_WIDE).max(1) as u32, 1)
}

/// 32-bit words on the device.
#[derive(Clone, Debug)]
pub(crate) struct Words(pub(crate) Handle);

impl Words {
    pub(crate) fn len(&self) -> usize {
        self.0.size_in_used() as usize / 4
    }

    /// `count` words from `first` on. For a kernel, `first` is a multiple of [`Queue::alignment`].
    pub(crate) fn part(&self, first: usize, count: usize) -> Self {
        Self(self.0.clone().offset_start(4 * first as u64).offset_end(4 * (self.len() - first - count) as u64))
    }

    /// As an argument of a kernel.
    pub(crate) fn arg<R: Runtime>(&self) -> ArrayArg<R> {
        // SAFETY: the handle is of so many words.
        unsafe { ArrayArg::from_raw_parts(self.0.clone(), self.len()) }
    }
}

/// One device, as one thread uses it.
pub(crate) struct Queue<R: Runtime> {
    client: ComputeClient<R>,
    lost: Lost,
    scratch: RefCell<Scratch>,
    counts: Cell<QueueCounts>,
    /// Launches and uploads at the last flush.
    flushed: Cell<u64>,
}

impl<R: Runtime> Queue<R> {
    pub(crate) fn new(client: ComputeClient<R>, lost: Lost) -> Self {
        watch::start(&client);
        Self { client, lost, scratch: RefCell::default(), counts: Cell::default(), flushed: Cell::default() }
    }

    /// For its properties, and for tensors.
    pub(crate) fn client(&self) -> &ComputeClient<R> {
        &self.client
    }

    /// The client for one launch.
    pub(crate) fn launch(&self) -> &ComputeClient<R> {
        self.counts.update(|counts| QueueCounts { launches: counts.launches + 1, ..counts });
        &self.client
    }

    pub(crate) fn counts(&self) -> QueueCounts {
        self.counts.get()
    }

    /// A binding begins at a multiple of so many words.
    pub(crate) fn alignment(&self) -> usize {
        (self.client.properties().memory.alignment as usize / 4).max(1)
    }

    /// Words for a kernel to write.
    pub(crate) fn empty(&self, words: usize) -> Words {
        assert!(u32::try_from(words).is_ok(), "kernels count words in 32 bits");
        self.scratch.borrow_mut().get(words, || Words(self.client.empty(4 * words.max(1))))
    }

    /// Words that stay for long, outside of CubeCL's pools. Raises [`DeviceFault::Full`].
    pub(crate) fn reserve(&self, words: usize) -> Words {
        self.flush();
        let client = &self.client;
        let reserved = attempt(|| {
            let handle = client.memory_persistent_allocation((), |()| client.empty(4 * words.max(1)))?;
            client.flush().map(|()| Words(handle))
        });
        reserved.unwrap_or_else(|_| {
            // A device that is lost refuses memory too.
            self.wait();
            DeviceFault::Full { bytes: 4 * words as u64 }.raise()
        })
    }

    pub(crate) fn upload<T: NoUninit>(&self, values: &[T]) -> Words {
        self.counts.update(|counts| QueueCounts { uploads: counts.uploads + 1, ..counts });
        Words(self.client.create(Bytes::from_bytes_vec(bytemuck::cast_slice(values).to_vec())))
    }

    /// Several tables in one upload.
    pub(crate) fn upload_all<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.aligned(tables, |all| self.upload(&all))
    }

    /// The same for tables that every layer or token needs again, of which small ones stay on the device. On CUDA, CubeCL waits
    /// for the device after every 64 uploads.
    pub(crate) fn upload_recurring<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.aligned(tables, |all| self.scratch.borrow_mut().recurring(all, |all| self.upload(all)))
    }

    /// Puts `tables` into one buffer, in which each can be bound.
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

    /// Begins to read. On CUDA the words come through pinned memory.
    pub(crate) fn read(&self, words: Vec<Words>) -> PendingRead {
        // On Vulkan, a read does not report the launches before it that failed.
        self.flush();
        self.counts.update(|counts| QueueCounts { round_trips: counts.round_trips + 1, ..counts });
        let (client, handles) = (self.client.clone(), words.into_iter().map(|words| words.0).collect());
        // CubeCL's future borrows its client, so both move into one of ours. Its first poll only queues the read.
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

    /// Has the device begin with what is queued, and raises the fault of what could not be.
    pub(crate) fn flush(&self) {
        // On CUDA a flush waits for the work before the last one, so none is made in vain.
        let QueueCounts { launches, uploads, .. } = self.counts();
        if self.flushed.replace(launches + uploads) != launches + uploads {
            checked(|| self.client.flush());
        }
    }

    /// Returns when the device has done what is queued.
    pub(crate) fn wait(&self) {
        self.counts.update(|counts| QueueCounts { round_trips: counts.round_trips + 1, ..counts });
        checked(|| block_on(self.client.sync(), &self.lost));
    }
}

/// What was read, without a copy.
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

/// Small buffers, by their words. To ask CubeCL for one costs as much as a launch, and every layer needs the same ones.
#[derive(Default)]
struct Scratch {
    buffers: HashMap<usize, Vec<Words>>,
    /// Recurring uploads, by their contents. No kernel writes to them.
    tables: HashMap<Vec<u32>, Words>,
    words: usize,
    /// A fault may have struck an allocation, so buffers are given up when there were more than these.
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

    /// A buffer that nobody holds. Queued launches may still use it: they run before any later one.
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

/// Values on the device for the `N` most recently used keys. They are made again after a fault, which may have struck an upload.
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
