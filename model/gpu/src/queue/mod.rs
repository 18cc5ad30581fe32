//! The host's command queue for one device.
//!
//! Every allocation, upload, launch and read goes through [`Queue`], which counts the requests. Once any work has
//! failed, a later read raises a [fault](coel_kernels::fault) instead of returning values. Buffers are untyped 32-bit words.
//!
//! CubeCL allocates the memory on every device. The work runs on a [`Stream`] on CUDA, and through CubeCL on [`wgpu`].

use std::cell::{Cell, RefCell};

use bytemuck::NoUninit;
use coel_kernels::routing::{PendingRead, QueueCounts, Values};
use cubecl::{CubeCount, Runtime, client::ComputeClient, prelude::CubeKernel};

pub(crate) use self::memo::Memo;
use self::{buffers::Buffers, memo::RecentTables, wgpu::Wgpu};
use crate::{
    device::memory,
    idle::Awake,
    launch::{Arguments, launch},
    planted::{self, Site},
    pools::PIECE_BYTES,
    stream::{Stream, StreamError},
    submissions::Submissions,
    watch::{self, Lost, checked},
};
pub(crate) use crate::{launch::cubes, words::Words};

mod buffers;
mod memo;
mod wgpu;

/// The reason that a fault gives when submitted work never ran.
const DROPPED: &str = "its driver dropped submitted work";
/// A batch of DeepSeek-V4 has four sets of angles and several page tables.
const STEP_TABLES_MAX: usize = 16;
/// More than any model has layers.
const LASTING_TABLES_MAX: usize = 256;

/// A buffer with the floats of a matmul's input, which their int8 form may follow.
pub(crate) struct MatmulInput {
    pub(crate) words: Words,
    /// The offset of the int8 form, in words. Zero makes kernels use only the floats.
    pub(crate) int8_at: u32,
}

/// Blocks until a copy outside the queue can no longer overtake the work before the fence. Returns false on failure.
pub(crate) type Fence = Box<dyn FnOnce() -> bool + Send>;
/// Waits for a download, on any thread.
pub(crate) type Download = Box<dyn FnOnce() -> Vec<Values> + Send>;

enum Driver {
    /// The stream is taken when the queue is dropped.
    Cuda(Box<RefCell<Option<Stream>>>),
    Wgpu(Wgpu),
}

/// One thread's queue on one device.
pub(crate) struct Queue<R: Runtime> {
    client: ComputeClient<R>,
    driver: Driver,
    lost: Lost,
    pub(crate) site: Site,
    buffers: Buffers,
    /// The tables that were uploaded since the last round trip.
    recent: RefCell<RecentTables<STEP_TABLES_MAX>>,
    /// The tables that are kept across steps.
    recurring: RefCell<RecentTables<LASTING_TABLES_MAX>>,
    counts: Cell<QueueCounts>,
    _awake: Awake,
}

impl<R: Runtime> Queue<R> {
    /// `client` must be that of CUDA device `index`.
    pub(crate) fn on_cuda(client: ComputeClient<R>, index: usize, device: String) -> Self {
        let open = |_: &_| Driver::Cuda(Box::new(RefCell::new(Some(checked(|| Stream::open(index))))));
        Self::new(client, open, Lost::default(), device)
    }

    pub(crate) fn on_wgpu(client: ComputeClient<R>, lost: Lost, device: String) -> Self {
        Self::new(client, |client| Driver::Wgpu(Wgpu::new(client)), lost, device)
    }

    fn new(
        client: ComputeClient<R>,
        open: impl FnOnce(&ComputeClient<R>) -> Driver,
        lost: Lost,
        device: String,
    ) -> Self {
        let awake = Awake::new(&client);
        watch::start(&client);
        Self {
            driver: open(&client),
            client,
            lost,
            site: Site { device, uses_subgroups: false, has_dropped: Cell::new(false) },
            buffers: Buffers::default(),
            recent: RefCell::default(),
            recurring: RefCell::default(),
            counts: Cell::default(),
            _awake: awake,
        }
    }

    /// The client, for device properties and tensor creation. Use is not counted.
    pub(crate) fn client(&self) -> &ComputeClient<R> {
        &self.client
    }

    /// Runs `work` on the stream of a CUDA device, and raises a fault if it fails.
    fn on_stream<T>(&self, work: impl FnOnce(&mut Stream) -> Result<T, StreamError>) -> T {
        let Driver::Cuda(stream) = &self.driver else { unreachable!("only CUDA has a stream") };
        // Without a counter of submissions, a planted drop shows as a lost device.
        if self.site.has_dropped.take() {
            _ = self.lost.set(DROPPED.into());
        }
        let result = work(stream.borrow_mut().as_mut().expect("the queue has its stream"));
        result.unwrap_or_else(|error| checked(|| Err(error)))
    }

    /// Whether recurring work is replayed as graphs, unless the queue is [plain](Self::set_plain).
    pub(crate) fn can_replay(&self) -> bool {
        matches!(self.driver, Driver::Cuda(_))
    }

    /// Turns CUDA's graphs and its overlap of kernels off or on. Neither changes a result.
    pub(crate) fn set_plain(&self, is_plain: bool) {
        if self.can_replay() {
            self.on_stream(|stream| stream.submit().map(|()| stream.set_plain(is_plain)));
        }
    }

    /// Queues the kernel that `arguments` identify, and that `make` builds. `name` is its module and its function.
    ///
    /// # Safety
    /// The kernel must stay within its buffers.
    pub(crate) unsafe fn launch<K: CubeKernel>(
        &self,
        name: [&str; 2],
        cubes: CubeCount,
        arguments: &Arguments<'_>,
        make: impl FnOnce() -> K,
    ) {
        self.counts.update(|counts| QueueCounts { launches: counts.launches + 1, ..counts });
        let corruption = self.site.strike(name, &self.lost);
        // SAFETY: the caller vouches for the kernel, and a corruption stays within that kernel's output.
        unsafe {
            self.submit(cubes, arguments, make);
            if let Some(corruption) = corruption {
                let output = arguments.buffers.last().expect("a kernel's last buffer is an output");
                let (cubes, arguments) = corruption.launch::<R>(output.words);
                self.submit(cubes, &arguments, || planted::corrupting_kernel(&self.client, output.words));
            }
        }
        self.end_full_submission();
    }

    /// Passes a launch to the driver.
    unsafe fn submit<K: CubeKernel>(&self, cubes: CubeCount, arguments: &Arguments<'_>, make: impl FnOnce() -> K) {
        match &self.driver {
            Driver::Cuda(_) => self.on_stream(|stream| stream.launch(cubes, arguments, make)),
            // SAFETY: the caller vouches for the kernel.
            Driver::Wgpu(wgpu) => unsafe { wgpu.launch(self, make(), cubes, arguments) },
        }
    }

    /// `None` on CUDA, which does not abort long work.
    fn submissions(&self) -> Option<&Submissions> {
        match &self.driver {
            Driver::Cuda(_) => None,
            Driver::Wgpu(wgpu) => Some(&wgpu.submissions),
        }
    }

    fn end_full_submission(&self) {
        if self.submissions().is_some_and(|submissions| !submissions.admits(0)) {
            self.flush();
        }
    }

    /// Announces the multiply-adds of the next launches. They start a new submission if the open one has too many.
    pub(crate) fn add_work(&self, work: usize) {
        if let Some(submissions) = self.submissions() {
            if !submissions.admits(work as u64) {
                self.flush();
            }
            submissions.add(0, work as u64);
        }
    }

    /// The most multiply-adds in a submission. `None` if submissions are not bounded.
    pub(crate) fn work_max(&self) -> Option<usize> {
        self.submissions().map(|submissions| submissions.work_max as usize)
    }

    #[cfg(test)]
    pub(crate) fn set_work_max(&mut self, work: u64) {
        let Driver::Wgpu(wgpu) = &mut self.driver else { panic!("only wgpu has submissions") };
        wgpu.submissions.work_max = work;
    }

    pub(crate) fn counts(&self) -> QueueCounts {
        self.counts.get()
    }

    fn count_upload(&self) {
        self.counts.update(|counts| QueueCounts { uploads: counts.uploads + 1, ..counts });
    }

    /// A round trip also ends a step. Its tables are dropped, so that the next step finds the same memory free.
    fn count_round_trip(&self) {
        self.counts.update(|counts| QueueCounts { round_trips: counts.round_trips + 1, ..counts });
        self.recent.take();
    }

    /// The device's multiprocessors. Only CUDA reports them.
    pub(crate) fn processors(&self) -> usize {
        self.client.properties().hardware.num_streaming_multiprocessors.unwrap_or(1) as usize
    }

    /// Required alignment of a binding's offset, in words.
    pub(crate) fn alignment(&self) -> usize {
        (self.client.properties().memory.alignment as usize / 4).max(1)
    }

    /// Uploads into a temporary buffer.
    pub(crate) fn upload<T: NoUninit>(&self, values: &[T]) -> Words {
        self.upload_into(bytemuck::cast_slice(values), Self::empty)
    }

    /// Uploads values that outlast a step.
    pub(crate) fn keep<T: NoUninit>(&self, values: &[T]) -> Words {
        self.upload_into(bytemuck::cast_slice(values), Self::lasting)
    }

    fn upload_into(&self, bytes: &[u8], allocate: fn(&Self, usize) -> Words) -> Words {
        if let Driver::Wgpu(wgpu) = &self.driver
            && bytes.len() <= PIECE_BYTES
        {
            return wgpu.upload(self, bytes);
        }
        let words = allocate(self, bytes.len() / 4);
        self.write(&words, 0, bytes);
        words
    }

    /// Uploads `bytes`, a whole number of words, into `to` from word `at` on.
    pub(crate) fn write(&self, to: &Words, mut at: usize, bytes: &[u8]) {
        assert!(at + bytes.len() / 4 <= to.len().min(u32::MAX as usize));
        let Driver::Wgpu(wgpu) = &self.driver else {
            self.count_upload();
            return self.on_stream(|stream| stream.write(to.address() + 4 * at as u64, bytes));
        };
        for piece in bytes.chunks(PIECE_BYTES) {
            let words = piece.len() / 4;
            let from = wgpu.upload(self, piece);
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

    /// Like [`Self::keep`], for several tables in one transfer.
    pub(crate) fn keep_all<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.aligned(tables, |all| self.keep(all))
    }

    /// Uploads several tables in one transfer, unless the step has already uploaded them. No kernel may write to them.
    pub(crate) fn tables<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.cached(&self.recent, tables, |all| self.upload(all))
    }

    /// Like [`Self::tables`], for those that the next step needs again.
    pub(crate) fn lasting_tables<const N: usize>(&self, tables: [&[u32]; N]) -> [Words; N] {
        self.cached(&self.recurring, tables, |all| self.keep(all))
    }

    fn cached<const N: usize, const MAX: usize>(
        &self,
        cache: &RefCell<RecentTables<MAX>>,
        tables: [&[u32]; N],
        upload: impl FnOnce(&[u32]) -> Words,
    ) -> [Words; N] {
        if let Some(found) = cache.borrow().find(&tables) {
            return std::array::from_fn(|index| found[index].clone());
        }
        let uploaded = self.aligned(tables, upload);
        cache.borrow_mut().add(&tables, &uploaded);
        uploaded
    }

    /// Packs `tables` into one buffer, each aligned for binding.
    fn aligned<const N: usize>(&self, tables: [&[u32]; N], upload: impl FnOnce(&[u32]) -> Words) -> [Words; N] {
        let mut all = Vec::new();
        let places = tables.map(|table| {
            let first = all.len();
            let count = table.len().max(1);
            all.extend_from_slice(table);
            all.resize((first + count).next_multiple_of(self.alignment()), 0);
            (first, count)
        });
        let uploaded = upload(&all);
        places.map(|(first, count)| uploaded.part(first, count))
    }

    /// Starts an asynchronous download.
    pub(crate) fn read(&self, words: Vec<Words>) -> PendingRead {
        self.count_round_trip();
        self.start_read(&words)
    }

    /// Like [`Self::read`], but not counted as a round trip.
    pub(crate) fn start_read(&self, words: &[Words]) -> Download {
        if let Driver::Wgpu(wgpu) = &self.driver {
            return wgpu.read(self, words);
        }
        let ranges = Vec::from_iter(words.iter().map(|words| (words.address(), words.len())));
        let download = self.on_stream(|stream| stream.read(&ranges));
        let lost = self.lost.clone();
        Box::new(move || {
            let values = checked(download);
            checked(|| lost.get().map_or(Ok(values), Err))
        })
    }

    /// A fence for the work so far. This call does not wait for that work.
    pub(crate) fn fence(&self) -> Fence {
        // The flush also raises earlier failures here, so that the wait does not take them to another thread.
        self.flush();
        if let Driver::Wgpu(_) = self.driver {
            // wgpu orders a write after all earlier submissions.
            return Box::new(|| true);
        }
        let passed = self.on_stream(Stream::fence);
        let lost = self.lost.clone();
        Box::new(move || passed().is_ok() && lost.get().is_none())
    }

    /// Submits the queued work, and raises a fault if any of it could not be submitted.
    pub(crate) fn flush(&self) {
        match &self.driver {
            Driver::Cuda(_) => self.on_stream(Stream::submit),
            Driver::Wgpu(wgpu) => wgpu.flush(self),
        }
    }

    /// Blocks until the device has finished all queued work.
    pub(crate) fn wait(&self) {
        self.count_round_trip();
        match &self.driver {
            Driver::Cuda(_) => self.on_stream(Stream::wait),
            Driver::Wgpu(wgpu) => wgpu.wait(self),
        }
        checked(|| self.lost.get().map_or(Ok(()), Err));
    }
}

impl<R: Runtime> Drop for Queue<R> {
    fn drop(&mut self) {
        if let Driver::Cuda(stream) = &self.driver
            && let Some(stream) = stream.take()
        {
            stream.retire();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use coel_kernels::fault::DeviceFault;
    use cubecl::wgpu::WgpuRuntime;

    use super::*;
    use crate::vulkan;

    fn queue() -> Option<Queue<WgpuRuntime>> {
        let opened = vulkan::or_skip(vulkan::open(0))?;
        Some(Queue::on_wgpu(WgpuRuntime::client(&opened.device), opened.lost, "vulkan:0".into()))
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
        let count = || queue.submissions().unwrap().counter().1;
        for (work, expected) in [(1, 2), (1 << 33, 30), (1 << 40, 60)] {
            let before = count();
            for _ in 0..60 {
                queue.add_work(work);
                queue.submissions().unwrap().add(1, 0);
                queue.end_full_submission();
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
            assert_eq!(words.resolved().size(), 8 << 20);
            assert!(queue.read(vec![words])()[0].to_vec() == part);
        }
    }
}
