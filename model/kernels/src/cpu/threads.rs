//! A work-stealing thread pool for parallel regions of a few microseconds.
//!
//! The caller and the helper threads run one closure together. The caller waits only for helpers that entered the
//! region, so a late helper never delays it. Helpers spin briefly between regions and then park, so an idle pool
//! uses no CPU. The caller wakes only a few parked helpers, and those wake the others.
//!
//! Invariant: when [`Pool::run`] returns or unwinds, no helper is inside the closure. A helper's panic propagates to
//! the caller. The assignment of items to workers is nondeterministic, so results must not depend on it.

use std::{
    any::Any,
    cell::UnsafeCell,
    hint,
    marker::PhantomData,
    mem::MaybeUninit,
    ops::Range,
    panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind},
    slice,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle, Thread},
    time::{Duration, Instant},
};

use coel_os::sync::lock;

use super::{
    profile::{Pieces, Profile, Recorder},
    rows::RowPool,
};

/// Time that a helper spins without yielding its core, too short for other processes to notice. It then parks if the
/// pool [rests](Pool::rest), and otherwise keeps spinning but yields to any waiting thread.
const SPIN_BUSY: Duration = Duration::from_micros(50);
/// The least spin time after a region, unless the pool rests.
/// The gaps within a layer take up to about 170 µs on a 2 GHz core.
const SPIN_MIN: Duration = Duration::from_micros(250);
/// After a long region, a helper spins for this fraction of its work instead, up to [`SPIN_MAX`]. The other workers'
/// last pieces and the gap that follows are longer there.
const SPIN_DIVISOR: u32 = 8;
const SPIN_MAX: Duration = Duration::from_micros(500);
/// The parked helpers that the caller wakes itself. Each costs a system call before the caller's own part.
const CALLER_WAKES: usize = 2;
/// Spin iterations between clock reads.
const SPINS_PER_CHECK: u32 = 32;
const THREADS_MAX: usize = 256;

/// Set in [`Shared::state`] while helpers may enter.
const OPEN: u64 = 1 << 16;
/// The unit of the region's number, which takes the bits above [`OPEN`].
const REGION: u64 = 1 << 17;
/// Masks the bits below [`OPEN`], which count the helpers inside the region.
const HELPERS_INSIDE: u64 = OPEN - 1;

type Task<'a> = &'a (dyn Fn(usize) + Sync);
/// Computes a range of pieces on a worker.
type Chunk<'a> = &'a (dyn Fn(usize, Range<usize>) + Sync);

struct Shared {
    state: AtomicU64,
    /// The open region's closure. Written while no helper is inside and none may enter, read by those inside.
    task: UnsafeCell<Option<Task<'static>>>,
    panic: Mutex<Option<Box<dyn Any + Send>>>,
    stop: AtomicBool,
    /// No region is expected soon.
    is_resting: AtomicBool,
    /// Per helper: it is parked or about to park.
    asleep: Vec<AtomicBool>,
    /// Set by each helper before it first parks.
    threads: Vec<OnceLock<Thread>>,
}

// SAFETY: `task` is the only field that is not `Sync`. It is written only while no helper is inside a region and none
// may enter, and read only by helpers that are inside.
unsafe impl Sync for Shared {}
// SAFETY: as above; a task is `Sync`, so any thread may call it.
unsafe impl Send for Shared {}

/// The caller and `threads - 1` helpers.
pub struct Pool {
    shared: Arc<Shared>,
    helpers: Vec<(Thread, Option<JoinHandle<()>>)>,
    /// One for each worker.
    runs: Arc<[Run]>,
    recorder: Option<Box<Recorder>>,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pool({})", self.threads())
    }
}

impl Pool {
    /// A pool of `threads` workers, including the caller. 0 means one per core available to the process. The pool is
    /// smaller if the OS refuses to spawn more threads.
    pub fn new(threads: usize) -> Self {
        let threads = match threads {
            0 => thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        };
        let wanted = threads.min(THREADS_MAX) - 1;
        let shared = Arc::new(Shared {
            state: AtomicU64::new(0),
            task: UnsafeCell::new(None),
            panic: Mutex::new(None),
            stop: AtomicBool::new(false),
            is_resting: AtomicBool::new(true),
            asleep: (0..wanted).map(|_| AtomicBool::new(false)).collect(),
            threads: (0..wanted).map(|_| OnceLock::new()).collect(),
        });
        let mut helpers = Vec::with_capacity(wanted);
        for index in 0..wanted {
            let shared = shared.clone();
            let builder = thread::Builder::new().name(format!("coel-helper-{}", index + 1));
            match builder.spawn(coel_os::priority::inherited(move || shared.help(index))) {
                Ok(handle) => helpers.push((handle.thread().clone(), Some(handle))),
                Err(error) => {
                    tracing::warn!(%error, "computing with {} threads instead of {threads}", index + 1);
                    break;
                }
            }
        }
        let runs = (0..=helpers.len()).map(|_| Run::default()).collect();
        Self { shared, helpers, runs, recorder: None }
    }

    /// The number of workers to cut work for, the caller included.
    pub fn threads(&self) -> usize {
        self.recorder.as_ref().map_or(self.runs.len(), |recorder| recorder.threads)
    }

    /// Ends the current profile and returns it. With `threads`, starts one in which work is cut for that many.
    pub(super) fn profile(&mut self, threads: Option<usize>) -> Option<Profile> {
        let site = Location::caller();
        let ended = self.recorder.take().map(|recorder| recorder.finish(site, Instant::now()));
        self.recorder =
            threads.map(|threads| Box::new(Recorder::new(threads.clamp(1, THREADS_MAX), site, Instant::now())));
        ended
    }

    /// Announces a pause until the next region, so that threads which the caller wakes find idle cores.
    pub(super) fn rest(&self) {
        self.shared.is_resting.store(true, Ordering::Relaxed);
    }

    /// Calls `task(worker)` on the caller (worker 0) and on every helper that enters before the caller is done.
    pub(crate) fn run(&mut self, task: Task<'_>) {
        if self.helpers.is_empty() {
            return task(0);
        }
        // SAFETY: the last region is closed and no helper is inside, so nobody reads the cell. The lifetime may be
        // extended because this function returns or unwinds only after the region is closed and every helper has left
        // it.
        unsafe { *self.shared.task.get() = Some(std::mem::transmute::<Task<'_>, Task<'static>>(task)) };
        self.shared.is_resting.store(false, Ordering::Relaxed);
        self.shared.state.fetch_add(REGION | OPEN, Ordering::SeqCst);
        self.shared.wake(CALLER_WAKES);
        let caller_result = catch_unwind(AssertUnwindSafe(|| task(0)));
        let mut state = self.shared.state.fetch_and(!OPEN, Ordering::AcqRel) & !OPEN;
        let mut spins = 0u32;
        while state & HELPERS_INSIDE != 0 {
            spins += 1;
            if spins.is_multiple_of(SPINS_PER_CHECK * SPINS_PER_CHECK) {
                thread::yield_now();
            } else {
                hint::spin_loop();
            }
            state = self.shared.state.load(Ordering::Acquire);
        }
        let helper_panic = lock(&self.shared.panic).take();
        if let Some(panic) = caller_result.err().or(helper_panic) {
            resume_unwind(panic);
        }
    }

    /// Calls `f(worker, piece)` for every piece in `0..count`, in chunks of `grain`.
    ///
    /// Each worker starts with its own contiguous range, because sequential reads are fastest. It then steals the
    /// second half of another worker's remaining range.
    #[track_caller]
    pub fn each(&mut self, count: usize, grain: usize, f: impl Fn(usize, usize) + Sync) {
        let grain = grain.max(1);
        let chunk = |worker: usize, pieces: Range<usize>| pieces.for_each(|piece| f(worker, piece));
        if count <= grain || (self.helpers.is_empty() && self.recorder.is_none()) {
            chunk(0, 0..count);
        } else if self.recorder.is_some() {
            self.divide_timed(count, grain, &chunk);
        } else {
            self.divide(count, grain, &chunk);
        }
    }

    fn divide(&mut self, count: usize, grain: usize, chunk: Chunk<'_>) {
        let runs = self.runs.clone();
        let workers = self.threads().min(runs.len());
        let runs = &runs[..workers];
        for (worker, run) in runs.iter().enumerate() {
            run.put(worker * count / workers..(worker + 1) * count / workers);
        }
        self.run(&|worker| {
            // A profile may cut the work for fewer workers than the pool has.
            let Some(own) = runs.get(worker) else { return };
            loop {
                while let Some(pieces) = own.take(grain) {
                    chunk(worker, pieces);
                }
                let others = (1..workers).map(|next| &runs[(worker + next) % workers]);
                match others.flat_map(Run::halve).next() {
                    Some(pieces) => own.put(pieces),
                    None => return,
                }
            }
        });
    }

    #[track_caller]
    fn divide_timed(&mut self, count: usize, grain: usize, chunk: Chunk<'_>) {
        if let Some(recorder) = &mut self.recorder {
            recorder.open(Location::caller(), Instant::now());
        }
        let times = Vec::from_iter(self.runs.iter().map(|_| Times::default()));
        self.divide(count, grain, &|worker, pieces| {
            let start = Instant::now();
            chunk(worker, pieces);
            let took = start.elapsed();
            lock(&times[worker].0).add(Pieces { total: took, longest: took });
        });
        let mut all = Pieces::default();
        times.into_iter().for_each(|own| all.add(own.0.into_inner().unwrap_or_else(PoisonError::into_inner)));
        if let Some(recorder) = &mut self.recorder {
            recorder.close(all, Instant::now());
        }
    }

    pub(super) fn rows(&mut self) -> RowPool<'_> {
        RowPool(Some(self))
    }
}

/// A worker's timed pieces, on their own cache line.
#[derive(Default)]
#[repr(align(128))]
struct Times(Mutex<Pieces>);

/// A worker's remaining range, packed into one word on its own cache line. Equal words always mean the same unclaimed
/// pieces, so compare-and-swap has no ABA problem.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Run(AtomicU64);

impl Run {
    fn pack(pieces: Range<usize>) -> u64 {
        assert!(pieces.end <= u32::MAX as usize);
        (pieces.start as u64) << 32 | pieces.end as u64
    }

    /// Refills an empty range.
    fn put(&self, pieces: Range<usize>) {
        self.0.store(Self::pack(pieces), Ordering::Relaxed);
    }

    /// Atomically splits the range into the `(kept, taken)` that `f` returns. Returns `taken`, or `None` if the range
    /// is empty.
    fn split(&self, f: impl Fn(Range<usize>) -> (Range<usize>, Range<usize>)) -> Option<Range<usize>> {
        let mut word = self.0.load(Ordering::Relaxed);
        loop {
            let pieces = (word >> 32) as usize..(word & u64::from(u32::MAX)) as usize;
            if pieces.is_empty() {
                return None;
            }
            let (kept, taken) = f(pieces);
            match self.0.compare_exchange_weak(word, Self::pack(kept), Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return Some(taken),
                Err(found) => word = found,
            }
        }
    }

    /// Takes the first `grain` pieces.
    fn take(&self, grain: usize) -> Option<Range<usize>> {
        self.split(|pieces| {
            let cut = pieces.end.min(pieces.start + grain);
            (cut..pieces.end, pieces.start..cut)
        })
    }

    /// Steals the second half of the range.
    fn halve(&self) -> Option<Range<usize>> {
        self.split(|pieces| {
            let cut = pieces.start + pieces.len() / 2;
            (pieces.start..cut, cut..pieces.end)
        })
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        for (thread, handle) in &mut self.helpers {
            thread.unpark();
            let _ = handle.take().map(JoinHandle::join); // helpers catch their own panics
        }
    }
}

impl Shared {
    /// Wakes up to `most` parked helpers. Clearing a helper's flag claims it, so several threads can share this work.
    fn wake(&self, most: usize) {
        let helpers = self.asleep.iter().zip(&self.threads);
        let claimed =
            helpers.filter(|(asleep, _)| asleep.load(Ordering::SeqCst) && asleep.swap(false, Ordering::SeqCst));
        claimed.take(most).filter_map(|(_, thread)| thread.get()).for_each(Thread::unpark);
    }

    fn help(&self, index: usize) {
        self.threads[index].get_or_init(thread::current);
        let mut seen = 0;
        let mut spin = SPIN_BUSY;
        while let Some(region) = self.wait_for_region(index, seen, spin) {
            seen = region;
            spin = SPIN_MIN;
            // The caller has woken only a few helpers.
            self.wake(usize::MAX);
            if self.state.load(Ordering::Acquire) & OPEN == 0 {
                continue;
            }
            // Unlike a compare-and-swap, an addition is not retried when all helpers enter at once.
            let state = self.state.fetch_add(1, Ordering::SeqCst);
            let has_missed_region = state & OPEN == 0 || state / REGION != region;
            if has_missed_region {
                self.state.fetch_sub(1, Ordering::Release);
                continue;
            }
            let entered = Instant::now();
            // SAFETY: this helper is inside the region, so the caller waits for it and does not write the cell.
            let task = unsafe { *self.task.get() }.expect("an open region has a task");
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| task(index + 1))) {
                lock(&self.panic).get_or_insert(panic);
            }
            self.state.fetch_sub(1, Ordering::Release);
            spin = (entered.elapsed() / SPIN_DIVISOR).clamp(SPIN_MIN, SPIN_MAX);
        }
    }

    fn spin_limit(&self, spin: Duration) -> Duration {
        if self.is_resting.load(Ordering::Relaxed) { SPIN_BUSY } else { spin }
    }

    /// Waits for a region after `seen` and returns its number, or `None` on shutdown.
    fn wait_for_region(&self, index: usize, seen: u64, mut spin: Duration) -> Option<u64> {
        let asleep = &self.asleep[index];
        let mut since = Instant::now();
        loop {
            for _ in 0..SPINS_PER_CHECK {
                let region = self.state.load(Ordering::SeqCst) / REGION;
                if region != seen {
                    return Some(region);
                }
                hint::spin_loop();
            }
            let waited = since.elapsed();
            if waited < self.spin_limit(spin) {
                if waited >= SPIN_BUSY {
                    thread::yield_now();
                }
                continue;
            }
            // Set before the final check, so this helper is unparked for a region that opens after that check.
            asleep.store(true, Ordering::SeqCst);
            if self.state.load(Ordering::SeqCst) / REGION == seen && !self.stop.load(Ordering::SeqCst) {
                thread::park();
            }
            asleep.store(false, Ordering::SeqCst);
            if self.stop.load(Ordering::SeqCst) {
                return None;
            }
            since = Instant::now();
            spin = SPIN_BUSY;
        }
    }
}

/// A slice whose disjoint parts are written by several workers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shares<'a, T> {
    start: *mut T,
    len: usize,
    whole: PhantomData<&'a mut [T]>,
}

// SAFETY: elements are accessed only through `write`, `part` and `shared`, whose callers rule out data races.
unsafe impl<T: Send> Sync for Shares<'_, T> {}
// SAFETY: as above.
unsafe impl<T: Send> Send for Shares<'_, T> {}

impl<'a, T> Shares<'a, T> {
    pub(super) fn of(whole: &'a mut [T]) -> Self {
        Self { start: whole.as_mut_ptr(), len: whole.len(), whole: PhantomData }
    }

    /// # Safety
    /// The elements are uninitialized, so only [`Self::write`] may access them.
    pub(super) unsafe fn uninit(whole: &'a mut [MaybeUninit<T>]) -> Self {
        Self { start: whole.as_mut_ptr().cast(), len: whole.len(), whole: PhantomData }
    }

    /// Copies `values` to the elements from `first` on, which must be in bounds.
    ///
    /// # Safety
    /// No other thread may access these elements during the call.
    #[inline(always)]
    pub(super) unsafe fn write(&self, first: usize, values: &[T])
    where
        T: Copy,
    {
        assert!(first <= self.len && values.len() <= self.len - first);
        // SAFETY: the assertion checks the bounds, and the caller guarantees exclusive access.
        unsafe { self.start.add(first).copy_from_nonoverlapping(values.as_ptr(), values.len()) }
    }

    /// The elements from `first` on.
    pub(super) fn skip(&self, first: usize) -> Self {
        assert!(first <= self.len);
        Self { start: self.start.wrapping_add(first), len: self.len - first, whole: PhantomData }
    }

    pub(super) fn prefetch(&self, at: usize) {
        super::isa::fetch_far(self.start.wrapping_add(at).cast());
    }

    /// The elements `first..first + len`, which must be in bounds.
    ///
    /// # Safety
    /// No other thread may access these elements while the result is in use.
    pub(super) unsafe fn part(&self, first: usize, len: usize) -> &'a mut [T] {
        assert!(first <= self.len && len <= self.len - first);
        // SAFETY: the assertion checks the bounds, and the caller guarantees exclusive access.
        unsafe { slice::from_raw_parts_mut(self.start.add(first), len) }
    }

    /// Like [`Self::part`], but read-only, so workers may overlap.
    ///
    /// # Safety
    /// No thread may write these elements while the result is in use.
    pub(super) unsafe fn shared(&self, first: usize, len: usize) -> &'a [T]
    where
        T: Sync,
    {
        assert!(first <= self.len && len <= self.len - first);
        // SAFETY: the assertion checks the bounds, and the caller guarantees that there is no writer.
        unsafe { slice::from_raw_parts(self.start.add(first), len) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[test]
    fn each_visits_every_item_once() {
        for threads in [1, 2, 5] {
            let mut pool = Pool::new(threads);
            assert_eq!(pool.threads(), threads);
            for round in 0..200 {
                let done: Vec<AtomicUsize> = (0..round % 37).map(|_| AtomicUsize::new(0)).collect();
                pool.each(done.len(), 1 + round % 3, |worker, piece| {
                    assert!(worker < threads);
                    done[piece].fetch_add(1, Ordering::Relaxed);
                });
                assert!(done.iter().all(|done| done.load(Ordering::Relaxed) == 1));
            }
        }
    }

    #[test]
    fn parked_helpers_wake_for_a_new_region() {
        for threads in [2, 4 * CALLER_WAKES] {
            let mut pool = Pool::new(threads);
            while !pool.shared.asleep.iter().all(|asleep| asleep.load(Ordering::SeqCst)) {
                thread::yield_now();
            }
            let inside = AtomicUsize::new(0);
            pool.run(&|_| {
                inside.fetch_add(1, Ordering::SeqCst);
                // Keep the region open until every helper has entered.
                while inside.load(Ordering::SeqCst) < threads {
                    thread::yield_now();
                }
            });
        }
    }

    #[test]
    fn a_rest_shortens_the_spin_until_the_next_region() {
        let mut pool = Pool::new(2);
        for _ in 0..2 {
            pool.run(&|_| {});
            assert_eq!(pool.shared.spin_limit(SPIN_MAX), SPIN_MAX);
            pool.rest();
            assert_eq!(pool.shared.spin_limit(SPIN_MAX), SPIN_BUSY);
        }
    }

    #[test]
    fn a_profile_cuts_work_for_its_own_thread_count() {
        for (real, profiled) in [(1, 16), (3, 16), (3, 2)] {
            let mut pool = Pool::new(real);
            assert!(pool.profile(Some(profiled)).is_none());
            assert_eq!(pool.threads(), profiled);
            let sum = AtomicUsize::new(0);
            pool.each(100, 3, |worker, piece| {
                assert!(worker < profiled);
                sum.fetch_add(piece, Ordering::Relaxed);
            });
            pool.each(3, 3, |_, _| {});
            let profile = pool.profile(None).unwrap();
            assert_eq!(profile.regions.len(), 1, "a single chunk is serial");
            assert_eq!([sum.into_inner(), pool.threads()], [4950, real]);
        }
    }

    #[test]
    fn a_panic_propagates_and_the_pool_stays_usable() {
        let mut pool = Pool::new(3);
        for faulty in 0..3 {
            let inside = AtomicUsize::new(0);
            let result = catch_unwind(AssertUnwindSafe(|| {
                pool.run(&|worker| {
                    inside.fetch_add(1, Ordering::SeqCst);
                    while inside.load(Ordering::SeqCst) < 3 {
                        thread::yield_now();
                    }
                    assert!(worker != faulty, "worker {worker}");
                });
            }));
            let message = result.unwrap_err().downcast::<String>().unwrap();
            assert_eq!(*message, format!("worker {faulty}"));
        }
        let done = AtomicUsize::new(0);
        pool.each(10, 1, |_, _| {
            done.fetch_add(1, Ordering::Relaxed);
        });
        assert_eq!(done.into_inner(), 10);
    }
}
