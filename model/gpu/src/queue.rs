//! The host's command queue for one device.
//!
//! Every allocation, upload, launch and read goes through [`Queue`], which counts the requests. Once any work has
//! failed, a later read raises a [`DeviceFault`] instead of returning values. Buffers are untyped 32-bit words.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    future::poll_fn,
    ops::Deref,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, Waker},
};

use bytemuck::NoUninit;
use coel_kernels::{
    fault::DeviceFault,
    routing::{PendingRead, QueueCounts, Values},
};
use cubecl::{Runtime, bytes::Bytes, client::ComputeClient, prelude::ArrayArg, server::Handle};

pub(crate) use crate::launch::cubes;
use crate::{
    device::memory,
    idle::Awake,
    launch::launch,
    planted::{Corruption, Site},
    pools::{KEPT_TOTAL_MAX, KEPT_WORDS_MAX, PIECE_BYTES},
    scratch::{Scratch, resolve},
    submissions::Submissions,
    watch::{self, FAULTS, Lost, attempt, block_on, checked},
};

/// Limits of the cache of recurring uploads: words per entry, and entries.
const RECURRING_WORDS_MAX: usize = 1024;
const RECURRING_MAX: usize = 512;
/// The reason that a fault gives when submitted work never ran.
const DROPPED: &str = "its driver dropped submitted work";

/// A buffer with the floats of a matmul's input, which their int8 form may follow.
pub(crate) struct MatmulInput {
    pub(crate) words: Words,
    /// The offset of the int8 form, in words. Zero makes kernels use only the floats.
    pub(crate) int8_at: u32,
}

/// A device buffer of 32-bit words. Its handle may be [virtual](crate::scratch).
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
        unsafe { ArrayArg::from_raw_parts(resolve(&self.0), self.len()) }
    }
}

/// Blocks until a copy outside the queue can no longer overtake the work before the fence. Returns false on failure.
pub(crate) type Fence = Box<dyn FnOnce() -> bool + Send>;
/// Waits for a download, on any thread.
pub(crate) type Download = Box<dyn FnOnce() -> Vec<Bytes> + Send>;

/// One thread's queue on one device.
pub(crate) struct Queue<R: Runtime> {
    client: ComputeClient<R>,
    lost: Lost,
    pub(crate) site: Site,
    small: RefCell<SmallBuffers>,
    scratch: RefCell<Scratch>,
    /// Set on wgpu. CUDA reports aborted work itself.
    submissions: Option<Submissions>,
    counts: Cell<QueueCounts>,
    /// The number of launches plus uploads at the last flush.
    flushed: Cell<u64>,
    _awake: Awake,
}

impl<R: Runtime> Queue<R> {
    pub(crate) fn new(client: ComputeClient<R>, lost: Lost, device: String) -> Self {
        let awake = Awake::new(&client);
        watch::start(&client);
        let site = Site { device, uses_subgroups: false, has_dropped: Cell::new(false) };
        Self {
            client,
            lost,
            site,
            small: RefCell::default(),
            scratch: RefCell::default(),
            submissions: None,
            counts: Cell::default(),
            flushed: Cell::default(),
            _awake: awake,
        }
    }

    /// Bounds and counts the submissions from now on.
    pub(crate) fn watch_submissions(&mut self) {
        self.submissions = Some(Submissions::new(&self.client));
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

    /// Records a queued launch, and ends the submission if that has filled it.
    pub(crate) fn launched(&self) {
        if let Some(submissions) = &self.submissions {
            submissions.add(1, 0);
            if !submissions.admits(0) {
                self.flush();
            }
        }
    }

    /// Announces the multiply-adds of the next launches. They start a new submission if the open one has too many.
    pub(crate) fn add_work(&self, work: usize) {
        if let Some(submissions) = &self.submissions {
            if !submissions.admits(work as u64) {
                self.flush();
            }
            submissions.add(0, work as u64);
        }
    }

    /// The most multiply-adds in a submission. `None` if submissions are not bounded.
    pub(crate) fn work_max(&self) -> Option<usize> {
        self.submissions.as_ref().map(|submissions| submissions.work_max as usize)
    }

    #[cfg(test)]
    pub(crate) fn set_work_max(&mut self, work: u64) {
        self.submissions.as_mut().expect("submissions are watched").work_max = work;
    }

    /// Closes the open submission. This must precede every call that makes CubeCL submit: an upload, a flush, a read
    /// or a sync.
    fn seal(&self) {
        let is_dropped = self.site.has_dropped.take();
        match &self.submissions {
            Some(submissions) => submissions.seal(&self.client, is_dropped),
            // Without a counter, a planted drop shows as a lost device.
            None if is_dropped => _ = self.lost.set(DROPPED.into()),
            None => {}
        }
    }

    /// See [`Site::strike`].
    pub(crate) fn planted_fault(&self, module: &str, kernel: &str) -> Option<Corruption> {
        self.site.strike(module, kernel, &self.lost)
    }

    /// Returns the memory of dropped buffers to the driver.
    pub(crate) fn release_memory(&self) {
        self.small.take();
        self.scratch.borrow_mut().trim();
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

    /// Takes large temporary buffers from a scratch buffer of `bytes`, which is allocated on first use.
    pub(crate) fn plan_scratch(&self, bytes: u64) {
        self.scratch.borrow_mut().plan(bytes, self.client.properties().memory.max_page_size);
    }

    /// Allocates the planned scratch buffer now.
    pub(crate) fn reserve_scratch(&self) {
        let mut scratch = self.scratch.borrow_mut();
        while scratch.missing_bytes() > 0 {
            scratch.grow(0, |bytes| self.reserve(bytes as usize / 4).0);
        }
    }

    /// Allocates in the scratch buffer. If nothing fits, unused overflow slabs are released before one is added.
    fn in_scratch(&self, bytes: u64) -> Words {
        let mut scratch = self.scratch.borrow_mut();
        if let Some(handle) = scratch.take(bytes) {
            return Words(handle);
        }
        if scratch.trim() {
            self.wait();
            self.client.memory_cleanup();
        }
        scratch.grow(bytes, |bytes| self.reserve(bytes as usize / 4).0);
        Words(scratch.take(bytes).expect("a buffer fits in a new slab"))
    }

    /// An uninitialized temporary buffer.
    pub(crate) fn empty(&self, words: usize) -> Words {
        assert!(u32::try_from(words).is_ok(), "kernels count words in 32 bits");
        if words > KEPT_WORDS_MAX && self.scratch.borrow().accepts(4 * words as u64) {
            return self.in_scratch(4 * words as u64);
        }
        self.small.borrow_mut().get(words, || Words(self.client.empty(4 * words.max(1))))
    }

    /// Allocates a long-lived buffer outside CubeCL's pools. Raises [`DeviceFault::Full`] on failure.
    pub(crate) fn reserve(&self, words: usize) -> Words {
        self.try_reserve(words).unwrap_or_else(|| DeviceFault::Full { bytes: 4 * words as u64 }.raise())
    }

    /// Like [`Self::reserve`], but returns `None` if the device is full.
    pub(crate) fn try_reserve(&self, words: usize) -> Option<Words> {
        self.flush();
        let client = &self.client;
        let reserved = attempt(|| {
            let handle = client.memory_persistent_allocation((), |()| client.empty(4 * words.max(1)))?;
            client.flush().map(|()| Words(handle))
        });
        if reserved.is_err() {
            // Allocation also fails on a lost device. In that case the wait raises `Failed`.
            self.wait();
        }
        reserved.ok()
    }

    pub(crate) fn upload<T: NoUninit>(&self, values: &[T]) -> Words {
        let bytes: &[u8] = bytemuck::cast_slice(values);
        if bytes.len() <= PIECE_BYTES || !self.scratch.borrow().accepts(bytes.len() as u64) {
            return self.upload_to_pool(bytes);
        }
        let words = self.in_scratch(bytes.len() as u64);
        self.write(&words, 0, bytes);
        words
    }

    fn upload_to_pool(&self, bytes: &[u8]) -> Words {
        self.seal();
        self.counts.update(|counts| QueueCounts { uploads: counts.uploads + 1, ..counts });
        Words(self.client.create(Bytes::from_bytes_vec(bytes.to_vec())))
    }

    /// Uploads `bytes`, a whole number of words, into `to` from word `at` on.
    pub(crate) fn write(&self, to: &Words, mut at: usize, bytes: &[u8]) {
        assert!(at + bytes.len() / 4 <= to.len().min(u32::MAX as usize));
        for piece in bytes.chunks(PIECE_BYTES) {
            let words = piece.len() / 4;
            let from = self.upload_to_pool(piece);
            // SAFETY: the words are within `to`, as asserted above.
            unsafe {
                launch!(
                    memory::copy::Copy,
                    self,
                    cubes(words.div_ceil(memory::THREADS)),
                    memory::THREADS,
                    [from.arg(), to.arg(), at as u32, words as u32]
                );
            }
            at += words;
        }
    }

    /// Uploads several tables in one transfer.
    pub(crate) fn upload_all<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.aligned(tables, |all| self.upload(&all))
    }

    /// Like [`Self::upload_all`], for tables that every layer or token needs again. Small ones are cached on the
    /// device, because on CUDA, CubeCL synchronizes after every 64 uploads.
    pub(crate) fn upload_recurring<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.aligned(tables, |all| self.small.borrow_mut().recurring(all, |all| self.upload(all)))
    }

    /// Packs `tables` into one buffer, each aligned for binding.
    fn aligned<const N: usize>(&self, tables: [&[u32]; N], upload: impl FnOnce(Vec<u32>) -> Words) -> [Words; N] {
        let mut all = Vec::new();
        let places = tables.map(|table| {
            let first = all.len();
            let count = table.len().max(1);
            all.extend_from_slice(table);
            all.resize((first + count).next_multiple_of(self.alignment()), 0);
            (first, count)
        });
        let uploaded = upload(all);
        places.map(|(first, count)| uploaded.part(first, count))
    }

    /// Starts an asynchronous download. On CUDA it goes through pinned memory.
    pub(crate) fn read(&self, words: Vec<Words>) -> PendingRead {
        self.counts.update(|counts| QueueCounts { round_trips: counts.round_trips + 1, ..counts });
        let download = self.start_read(words);
        Box::new(move || download().into_iter().map(values).collect())
    }

    /// Like [`Self::read`], but not counted as a round trip.
    pub(crate) fn start_read(&self, words: Vec<Words>) -> Download {
        // Every read expects a new count, so a read that was itself dropped cannot pass with an earlier one's.
        if let Some(submissions) = &self.submissions {
            submissions.add(1, 0);
        }
        // On Vulkan, a read does not report failures of earlier launches, but a flush does.
        self.flush();
        // On wgpu, the submission counter is read as one more buffer.
        let (counter, expected_count) = self.submissions.as_ref().map(Submissions::counter).unzip();
        let handles: Vec<Handle> = words.iter().map(|words| resolve(&words.0)).chain(counter).collect();
        let client = self.client.clone();
        // CubeCL's future borrows its client, so an async block owns both. Its first poll only queues the read.
        let mut read = Box::pin(async move {
            let download = client.read_async(handles);
            pending_once().await;
            download.await
        });
        // Poll once, so that the read is queued now, ahead of any later launch.
        checked(|| Ok::<_, String>(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()));
        let lost = self.lost.clone();
        Box::new(move || {
            let mut buffers = checked(|| block_on(read, &lost));
            let is_complete = match expected_count {
                Some(count) => buffers.pop().is_some_and(|counter| counter[..] == count.to_le_bytes()),
                None => true,
            };
            checked(|| if is_complete { Ok(buffers) } else { Err(DROPPED) })
        })
    }

    /// A fence for the work so far. This call does not wait for that work.
    pub(crate) fn fence(&self) -> Fence {
        // The flush also raises earlier failures here, so that the sync does not take them to another thread.
        self.flush();
        if self.submissions.is_some() {
            // wgpu orders a write after all earlier submissions.
            return Box::new(|| true);
        }
        let synced = self.client.sync();
        let lost = self.lost.clone();
        Box::new(move || block_on(synced, &lost).is_ok())
    }

    /// Submits the queued work, and raises a fault if any of it could not be submitted.
    pub(crate) fn flush(&self) {
        self.seal();
        // On CUDA a flush waits for the work before the previous flush, so skip it if nothing new is queued.
        let QueueCounts { launches, uploads, .. } = self.counts();
        let queued = launches + uploads;
        if self.flushed.get() != queued {
            self.flushed.set(queued);
            checked(|| self.client.flush());
        }
    }

    /// Blocks until the device has finished all queued work.
    pub(crate) fn wait(&self) {
        self.counts.update(|counts| QueueCounts { round_trips: counts.round_trips + 1, ..counts });
        self.seal();
        checked(|| block_on(self.client.sync(), &self.lost));
        if self.submissions.is_some() {
            // A read of no buffers still checks the submission counter.
            self.start_read(Vec::new())();
        }
    }
}

/// Is pending at its first poll, and ready at the second. It wakes no task, so the caller must poll again on its own.
async fn pending_once() {
    let mut polls = 0;
    poll_fn(|_| {
        polls += 1;
        if polls == 1 { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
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
struct SmallBuffers {
    buffers: HashMap<usize, Vec<Words>>,
    /// Recurring uploads, by their contents. No kernel writes to them.
    tables: HashMap<Vec<u32>, Words>,
    /// The total size of `buffers` and `tables`.
    words: usize,
    /// The fault count when the cache was created. A later fault invalidates the cache, because one of its allocations
    /// may have failed.
    faults: u64,
}

impl SmallBuffers {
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
        if let Some(cached) = self.buffers.get(&words)
            && let Some(free) = cached.iter().find(|buffer| buffer.0.can_mut())
        {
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
pub(crate) struct Memo<K, V, const N: usize = 1>([Option<MemoEntry<K, V>>; N]);

#[derive(Debug)]
struct MemoEntry<K, V> {
    key: K,
    /// The fault count when the value was made.
    faults: u64,
    value: Arc<V>,
}

impl<K, V, const N: usize> Default for Memo<K, V, N> {
    fn default() -> Self {
        Self([const { None }; N])
    }
}

impl<K: PartialEq, V, const N: usize> Memo<K, V, N> {
    pub(crate) fn get(&mut self, key: K, make: impl FnOnce(&K) -> V) -> Arc<V> {
        let faults = FAULTS.load(Ordering::Relaxed);
        let is_wanted = |entry: &MemoEntry<K, V>| entry.key == key && entry.faults == faults;
        let found = self.0.iter().position(|entry| entry.as_ref().is_some_and(is_wanted));
        // The most recently used entry comes first. On a miss, the last entry moves to the front and is replaced.
        self.0[..=found.unwrap_or(N - 1)].rotate_right(1);
        if found.is_none() {
            self.0[0] = None;
        }
        let entry = self.0[0].get_or_insert_with(|| MemoEntry { value: Arc::new(make(&key)), key, faults });
        entry.value.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use cubecl::wgpu::WgpuRuntime;

    use super::*;
    use crate::vulkan;

    fn queue() -> Option<Queue<WgpuRuntime>> {
        let opened = vulkan::or_skip(vulkan::open(0))?;
        let mut queue = Queue::new(WgpuRuntime::client(&opened.device), opened.lost, "vulkan:0".into());
        queue.watch_submissions();
        Some(queue)
    }

    #[test]
    fn nothing_is_read_after_a_dropped_submission() {
        let Some(queue) = queue() else { return };
        let words = queue.empty(1);
        let write = || queue.write(&words, 0, &1f32.to_le_bytes());
        let read = || assert_eq!(queue.read(vec![words.clone()])()[0].to_vec(), [1.0]);
        write();
        read();
        write();
        queue.site.has_dropped.set(true);
        // A later submission that succeeds must not hide the loss.
        write();
        let calls: [&dyn Fn(); 3] = [&read, &|| queue.wait(), &read];
        for call in calls {
            let cause = catch_unwind(AssertUnwindSafe(call)).unwrap_err();
            assert_eq!(cause.downcast_ref::<DeviceFault>(), Some(&DeviceFault::Failed(DROPPED.into())));
        }
    }

    #[test]
    fn an_upload_among_the_arguments_of_a_launch_leaves_the_others_intact() {
        type R = WgpuRuntime;
        let Some(queue) = queue() else { return };
        let from = queue.empty(2);
        let to = queue.empty(1);
        let selected = queue.upload(&[1u32]);
        // This opens a submission, which the upload below ends with a launch.
        queue.write(&from, 0, bytemuck::cast_slice(&[1f32, 2.0]));
        // SAFETY: the selected row is within `from`, and `to` has one row.
        unsafe {
            launch!(
                memory::select::Select,
                queue,
                cubes(1),
                memory::THREADS,
                [from.arg(), selected.arg(), to.arg(), 1u32, queue.upload(&[0u32]).len() as u32]
            );
        }
        assert_eq!(queue.read(vec![to])()[0].to_vec(), [2.0]);
    }

    #[test]
    fn submissions_are_bounded_by_launches_and_by_work() {
        let Some(queue) = queue() else { return };
        let count = || queue.submissions.as_ref().unwrap().counter().1;
        for (work, expected) in [(1, 2), (1 << 33, 30), (1 << 40, 60)] {
            let before = count();
            for _ in 0..60 {
                queue.add_work(work);
                queue.launched();
            }
            queue.flush();
            assert_eq!(count().wrapping_sub(before), expected);
        }
    }

    #[test]
    fn large_buffers_share_the_scratch_buffer() {
        let Some(queue) = queue() else { return };
        queue.plan_scratch(8 << 20);
        let values: Vec<f32> = (0..3 << 18).map(|index| index as f32).collect();
        let parts = [&values[..], &values[1..]];
        let buffers = parts.map(|part| queue.upload(part));
        for (words, part) in buffers.into_iter().zip(parts) {
            assert_eq!(resolve(&words.0).size(), 8 << 20);
            assert!(queue.read(vec![words])()[0].to_vec() == part);
        }
    }
}
