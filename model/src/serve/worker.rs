//! An engine's compute thread.
//!
//! The thread alone owns the [`Executor`], so tensors need no locks. It computes batches layer by layer and serves
//! queued jobs in between, so a peer's expert call usually waits for at most one layer of local work. Dense layers, and
//! layers that run entirely on a GPU, may be computed several at a time. It also runs its
//! [`tasks`](super::tasks) in between, which read and write the sockets of short calls.
//!
//! Every job gets a reply or a specific error, even after a panic. [`Worker::guarded`] catches panics, and fails all
//! pending work with [`EngineError::Panicked`] or the [`DeviceFault`]. After a panic in a kernel, the thread continues
//! if the device passes a test computation. Otherwise it ends, and [`Engine::fault`](super::engine::Engine::fault)
//! reports why. An engine with a [fallback](super::state::health) ends sooner.
//!
//! On a GPU, a [`watchdog`](super::watchdog) thread fails all pending work if a step hangs.

use std::{
    any::Any,
    collections::VecDeque,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Weak,
        mpsc::{self as sync_mpsc, RecvTimeoutError},
    },
    task::Poll,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use coel_kernels::{DynKernels, fault::DeviceFault};
use tokio::sync::mpsc::{self, error::TryRecvError};

use super::{
    batches::{Batches, Turn},
    block_on::block_on,
    device_name::Device,
    drivers::{DriverError, open_kernels, retire_this_thread, work_limit},
    error::EngineError,
    executor::Executor,
    jobs::{JOBS_MAX, Job, JobReply, Reconfiguration},
    pages::pages_for,
    remote_calls::RemoteCalls,
    state::{EngineState, health::FAILURES_MAX},
    tasks::TaskRunner,
    watchdog::{CallError, give_up, in_ticks, panic_message},
    yielding::Yielding,
};
use crate::{nn::shares::call::HelpRefusal, system::guest::Yields};

/// Extra timeout per loaded byte, on top of a step's limit, since the weights may come from a slow disk.
const LOAD_SECONDS_PER_BYTE: f64 = 1e-7;
/// The idle time after which attention's buffers are freed. They outlast the pauses between a reply's tokens.
const SCORES_KEPT_FOR: Duration = Duration::from_secs(2);

/// Starts the thread of a resolved device and returns its kernel class once a first computation has worked.
pub(super) fn start(
    device: Device,
    state: Arc<EngineState>,
    queue: mpsc::Receiver<Job>,
) -> Result<String, EngineError> {
    let executor = state.settings.executor;
    let threads = state.settings.threads;
    let limit = work_limit(device).map_err(|error| EngineError::Start(error.to_string()))?;
    start_with(device, move || open_kernels(device, executor, threads), limit, state, queue).map(|(class, _)| class)
}

/// Like [`start`], on the kernels that `open` returns, and with a `limit` on the start and on each step. Also returns
/// the thread.
pub(super) fn start_with(
    device: Device,
    open: impl FnOnce() -> Result<Box<dyn DynKernels>, DriverError> + Send + 'static,
    limit: Option<Duration>,
    state: Arc<EngineState>,
    queue: mpsc::Receiver<Job>,
) -> Result<(String, JoinHandle<()>), EngineError> {
    if let Some(limit) = limit {
        watch(Arc::downgrade(&state), limit)?;
    }
    let (ready, started) = sync_mpsc::channel();
    let compute = move || {
        // An emulated device simulates compute by sleeping and must wake on time, so it keeps its priority.
        let yields = state.settings.yields != Yields::Never && !matches!(device, Device::Emulated { .. });
        let yielding = if yields {
            state.settings.yields.lower_priority();
            Some(Yielding::new(device, &state))
        } else {
            None
        };
        let _ended = EndedOnDrop(state.clone());
        // Polling keeps the core warm, since a core is slower for a while after it sleeps. Low-priority nodes poll
        // only while they share another node's matmuls.
        let may_poll = device == Device::Cpu && state.settings.yields == Yields::Never;
        let device_works = run(open, state.clone(), queue, ready, may_poll, yielding);
        if device_works {
            retire_this_thread(device);
            // Reclaim GPU memory only after an explicit shutdown. Otherwise the process may be exiting, and must not
            // call the driver.
            if let Some(gpu) = device.gpu()
                && state.is_shut_down()
            {
                state.watchdog.begin(Duration::ZERO);
                coel_gpu::reclaim::reclaim(gpu);
                state.watchdog.rest();
            }
        }
    };
    let thread = thread::Builder::new().name(format!("coel-{device}")).spawn(compute);
    let thread = thread.map_err(|error| EngineError::Start(error.to_string()))?;
    let limit = limit.unwrap_or(Duration::MAX);
    match in_ticks(limit, |tick| started.recv_timeout(tick)) {
        Ok(class) => Ok((class?, thread)),
        Err(RecvTimeoutError::Timeout) => Err(EngineError::Start(give_up(limit).to_string())),
        Err(RecvTimeoutError::Disconnected) => {
            Err(EngineError::Start(format!("{device} failed its first computation")))
        }
    }
}

/// Starts a thread that fails the engine if one step of its compute thread takes longer than `limit`. The watchdog
/// thread exits when the engine is dropped.
fn watch(state: Weak<EngineState>, limit: Duration) -> Result<(), EngineError> {
    let tick = (limit / 8).min(Duration::from_secs(10));
    let watch = move || {
        loop {
            thread::sleep(tick);
            let Some(state) = state.upgrade() else { return };
            if state.watchdog.tick(tick, limit) {
                let fault = give_up(limit).to_string();
                tracing::error!("the compute thread is stuck: {fault}");
                state.health.set_lost();
                state.set_fault(fault);
                return state.watchdog.declare_hung();
            }
        }
    };
    let thread = thread::Builder::new().name("coel-watchdog".into()).spawn(watch);
    thread.map(drop).map_err(|error| EngineError::Start(error.to_string()))
}

/// Opens the kernels, reports their class or the failure to `ready`, and serves jobs until the engine ends. Returns
/// whether the device still works.
fn run(
    open: impl FnOnce() -> Result<Box<dyn DynKernels>, DriverError>,
    state: Arc<EngineState>,
    mut queue: mpsc::Receiver<Job>,
    ready: sync_mpsc::Sender<Result<String, EngineError>>,
    may_poll: bool,
    mut yielding: Option<Yielding>,
) -> bool {
    // A broken driver can make the backend panic. Treat that as a failed start.
    let opened = catch_unwind(AssertUnwindSafe(|| {
        let mut kernels = open()?;
        if kernels.works() { Ok(kernels) } else { Err(DriverError::WrongResult) }
    }));
    let kernels = match opened.unwrap_or_else(|cause| Err(CallError::of_panic(&*cause).into())) {
        Ok(kernels) => kernels,
        Err(why) => {
            let _ = ready.send(Err(EngineError::Start(why.to_string())));
            return false;
        }
    };
    let class = kernels.class();
    let _fault = FaultOnPanic(state.clone());
    let mut worker = Worker::new(kernels, state);
    let _ = ready.send(Ok(class)); // `start_with` waits for this
    let mut job = None;
    loop {
        if let Some(yielding) = &mut yielding {
            yielding.give_way(&mut worker.executor);
        }
        let Some(turn) = worker.guarded(job.take(), &mut queue, &Instant::now) else { break };
        worker.tasks.check();
        let Turn::Wait(until) = turn else { continue };
        let Worker { batches, executor, remote_calls, tasks, .. } = &mut worker;
        executor.state().watchdog.rest();
        let expects_part_until = executor.expects_part_until();
        if let Some(cpu) = executor.kernels().cpu().filter(|_| expects_part_until.is_none()) {
            cpu.rest();
        }
        let stalled_since = batches.wait_for_disk().then(Instant::now);
        let poll_until = batches.poll_until().filter(|_| may_poll).max(expects_part_until);
        let holds_scores = executor.kernels().cpu().is_some_and(|cpu| cpu.holds_scores());
        let free_scores_at = holds_scores.then(|| Instant::now() + SCORES_KEPT_FOR);
        let until = [until, free_scores_at].into_iter().flatten().min();
        let awaited = poll_fn(|context| {
            // Poll both, so that each registers the waker.
            let has_reply = batches.poll_replies(context).is_ready();
            let has_read = executor.poll_disk(context).is_ready();
            if has_reply || has_read {
                Poll::Ready(Some(Job::Wake))
            } else if remote_calls.are_full() {
                // Backpressure: take no jobs while the list of waiting calls is full.
                Poll::Pending
            } else {
                queue.poll_recv(context)
            }
        });
        let received = coel_gpu::while_gpus_idle(|| tasks.wait(awaited, until, poll_until));
        if let Some(since) = stalled_since {
            let stall = since.elapsed();
            batches.note_stall(stall);
            executor.state().meter.update(|stats| stats.stall += stall);
        }
        match received {
            Some(Some(received)) => job = Some(received),
            // All senders have been dropped.
            Some(None) => break,
            // The wait timed out.
            None if until == free_scores_at => {
                if let Some(cpu) = executor.kernels().cpu() {
                    cpu.free_scores();
                }
            }
            None => {}
        }
    }
    // Reject new jobs before dropping the device, which can be slow if it is lost.
    queue.close();
    // A task may be sending a job, which the next loop would wait for.
    worker.tasks.close();
    // Drain the queue. Unlike dropping it, this also waits for jobs that are still being sent.
    while block_on(queue.recv()).is_some() {}
    let state = worker.executor.state().clone();
    state.watchdog.begin(Duration::ZERO);
    drop(worker);
    state.watchdog.rest();
    !state.health.is_lost()
}

/// Records a fault if a panic outside [`Worker::guarded`] ends the thread.
struct FaultOnPanic(Arc<EngineState>);

impl Drop for FaultOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.set_fault("the compute thread panicked outside a request; see the log".to_owned());
        }
    }
}

/// Tells [`Engine::shut_down`](super::engine::Engine::shut_down) that the thread has ended, however it ends.
struct EndedOnDrop(Arc<EngineState>);

impl Drop for EndedOnDrop {
    fn drop(&mut self) {
        self.0.set_ended();
    }
}

struct Worker {
    executor: Executor,
    batches: Batches,
    remote_calls: RemoteCalls,
    tasks: TaskRunner,
    /// The reply to a disk cache resize, which is sent once the cache fits its new budget.
    shrinking: Option<JobReply<()>>,
    /// Pending changes, which are applied once no batch is in flight.
    reconfigurations: VecDeque<(Reconfiguration, JobReply<()>)>,
    /// The replies that are sent once the prefix cache is on disk.
    flushes: Vec<JobReply<()>>,
}

/// Sends a reply, ignoring a dropped receiver.
fn answer<T>(reply: JobReply<T>, result: Result<T, EngineError>) {
    let _ = reply.send(result);
}

impl Worker {
    fn new(mut kernels: Box<dyn DynKernels>, state: Arc<EngineState>) -> Self {
        if let Some(routing) = kernels.routing() {
            routing.plan_scratch(super::scratch::scratch_buffer_bytes(&state.spec, coel_common::CHUNK_ROWS));
        }
        let batches = Batches::new(state.clone());
        Self {
            batches,
            tasks: TaskRunner::new(&state.tasks),
            executor: Executor::new(kernels, state),
            remote_calls: RemoteCalls::default(),
            shrinking: None,
            reconfigurations: VecDeque::new(),
            flushes: Vec::new(),
        }
    }

    /// Runs a [round](Self::round), recovering from a panic if possible. Returns `None` if the thread must exit.
    fn guarded(
        &mut self,
        job: Option<Job>,
        queue: &mut mpsc::Receiver<Job>,
        clock: &dyn Fn() -> Instant,
    ) -> Option<Turn> {
        // After a hang, the engine has already failed, even if the driver has returned since.
        if self.executor.state().watchdog.is_hung() || self.executor.state().is_shut_down() {
            return None;
        }
        match catch_unwind(AssertUnwindSafe(|| self.round(job, queue, clock))) {
            Ok(turn) => turn,
            Err(panic) => self.recover(&*panic).then_some(Turn::Again),
        }
    }

    /// Serves queued jobs, then advances at most one batch. Returns `None` on shutdown or once all senders are dropped.
    fn round(
        &mut self,
        job: Option<Job>,
        queue: &mut mpsc::Receiver<Job>,
        clock: &dyn Fn() -> Instant,
    ) -> Option<Turn> {
        if let Some(job) = job {
            self.work(job);
        }
        for _ in 0..JOBS_MAX {
            if self.remote_calls.are_full() {
                break;
            }
            match queue.try_recv() {
                Ok(job) => self.work(job),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return None,
            }
        }
        self.executor.state().watchdog.begin(Duration::ZERO);
        for (session, verified) in self.executor.state().take_closed() {
            self.batches.gone(session, verified);
        }
        self.executor.settle();
        self.remote_calls.step_all(&mut self.executor);
        self.tasks.run_woken();
        self.batches.set_paused(!self.reconfigurations.is_empty() || !self.executor.has_trunk());
        let mut turn = self.batches.turn(&mut self.executor, clock);
        let can_reconfigure = !self.reconfigurations.is_empty() && !self.batches.has_batch_in_flight();
        let must_flush = can_reconfigure || !self.flushes.is_empty();
        let is_flushed = self.batches.send_records(&mut self.executor, must_flush, clock());
        if is_flushed {
            self.flushes.drain(..).for_each(|reply| answer(reply, Ok(())));
            if can_reconfigure && let Some((change, reply)) = self.reconfigurations.pop_front() {
                self.reconfigure(change);
                answer(reply, Ok(()));
                turn = Turn::Again;
            }
        }
        if let Turn::Wait(until) = &mut turn {
            *until = [*until, self.batches.write_deadline()].into_iter().flatten().min();
        }
        if let Some(reply) = self.shrinking.take_if(|_| self.executor.is_disk_cache_within_budget()) {
            answer(reply, Ok(()));
        }
        self.executor.state().count(|activity| self.batches.count(activity));
        // This round may have consumed the wake-up job of a shutdown.
        let state = self.executor.state();
        (!state.is_shut_down() && state.fault().is_none()).then_some(turn)
    }

    fn reconfigure(&mut self, change: Reconfiguration) {
        let state = self.executor.state().clone();
        match change {
            Reconfiguration::CarryKv { tokens } if self.executor.can_export_pages() => {
                return self.batches.resize_pool(&mut self.executor, pages_for(tokens, state.settings.page_tokens));
            }
            Reconfiguration::ResizeKv { tokens } | Reconfiguration::CarryKv { tokens } => {
                self.executor.resize_kv(pages_for(tokens, state.settings.page_tokens))
            }
            Reconfiguration::UnloadTrunk => self.executor.unload_trunk(),
        }
        self.batches.replace_pool(state.activity().pages * state.settings.page_tokens);
    }

    fn work(&mut self, job: Job) {
        let executor = &mut self.executor;
        let bytes_to_load = match &job {
            Job::LoadTrunk { tensors, .. }
            | Job::LoadExpert { tensors, .. }
            | Job::SetMtp { tensors: Some(tensors), .. } => tensors.data_bytes(),
            _ => 0,
        };
        executor.state().watchdog.begin(Duration::from_secs_f64(bytes_to_load as f64 * LOAD_SECONDS_PER_BYTE));
        match job {
            Job::LoadTrunk { tensors, embedding_on_disk, reply } => {
                answer(reply, executor.load_trunk(&tensors, embedding_on_disk));
            }
            Job::Reconfigure { change, reply } => self.reconfigurations.push_back((change, reply)),
            Job::LoadExpert { id, tensors, reply } => {
                answer(reply, executor.load_expert(id, &tensors));
            }
            Job::LoadExpertOnDisk { id, tensors, reply } => {
                answer(reply, executor.load_expert_on_disk(id, &tensors));
            }
            Job::SetDiskCacheBytes { bytes, reply } => {
                executor.set_disk_cache_bytes(bytes);
                if let Some(earlier) = self.shrinking.replace(reply) {
                    answer(earlier, Ok(()));
                }
            }
            Job::DropExpert { id, reply } => answer(reply, Ok(executor.drop_expert(id))),
            Job::ListOnDevice { reply } => answer(reply, Ok(executor.on_device())),
            Job::CheckFiles { reply } => answer(reply, executor.check_files()),
            Job::MeasureSpeed { reply } => answer(reply, executor.measure_speed()),
            Job::Profile { threads, reply } => {
                answer(reply, Ok(executor.kernels().cpu().and_then(|cpu| cpu.profile(threads))))
            }
            Job::RunExperts { call, reply } => {
                self.remote_calls.take(call, reply, executor);
                // Send the reply before the next job.
                self.tasks.run_woken();
            }
            Job::OfferHelp { reply } if self.batches.is_in_use(Instant::now()) => {
                answer(reply, Ok(Err(HelpRefusal::Busy)))
            }
            Job::OfferHelp { reply } => answer(reply, Ok(executor.digests().ok_or(HelpRefusal::NoCopy))),
            Job::ComputePart { call, reply } => {
                let is_busy = self.batches.is_in_use(Instant::now());
                answer(reply, if is_busy { Ok(Err(HelpRefusal::Busy)) } else { executor.compute_part(&call) });
                self.tasks.run_woken();
            }
            Job::Advance { advance, reply } => self.batches.ask(*advance, reply),
            Job::Resume { resume, reply } => self.batches.resume(*resume, reply),
            Job::ReadSaved { session, positions, reply } => answer(reply, Ok(self.batches.saved(session, positions))),
            Job::SetPromptCache { cache, reply } => answer(reply, self.batches.set_prompt_cache(cache)),
            Job::Flush { reply } => self.flushes.push(reply),
            Job::SetMtp { tensors, reply } => answer(reply, executor.set_mtp(tensors.as_ref())),
            Job::Propose { session, held, token, count, reply } => {
                let drafts =
                    self.batches.sequence(session, held).map(|cached| executor.propose(cached, held, token, count));
                answer(reply, Ok(drafts.unwrap_or_default()));
            }
            Job::Wake => {}
        }
    }

    /// Fails all work in progress after a panic, and returns whether the thread can continue.
    ///
    /// It can if the panic was in a kernel and the device still works. A panic while moving experts may have left their
    /// bookkeeping inconsistent.
    fn recover(&mut self, cause: &(dyn Any + Send)) -> bool {
        let state = self.executor.state().clone();
        let why = panic_message(cause);
        state.set_panicked(&why);
        let panicked = || {
            if state.health.has_fallback() {
                return EngineError::Failed(why.clone());
            }
            match cause.downcast_ref::<DeviceFault>() {
                Some(fault) => EngineError::Fault(fault.clone()),
                None => EngineError::Panicked(why.clone()),
            }
        };
        let was_computing = self.executor.was_computing();
        let works = catch_unwind(AssertUnwindSafe(|| {
            self.batches.fail_all(panicked);
            self.remote_calls.fail_all(panicked);
            if was_computing {
                self.executor.release_all();
            }
            self.executor.kernels().works()
        }));
        let works = works.unwrap_or(false);
        let can_continue = works && was_computing && state.health.tolerates_failure(Instant::now());
        if can_continue {
            tracing::error!(
                panic = why,
                "the compute thread panicked; requests in progress failed, and the thread continues"
            );
            return true;
        }
        if !works {
            state.health.set_lost();
        }
        let why = if let Some(DeviceFault::Failed(why)) = cause.downcast_ref() { why } else { &why };
        let fault = if !was_computing {
            format!("a panic while weights were being loaded or moved: {why}")
        } else if works {
            format!("its kernels have failed {FAILURES_MAX} times: {why}")
        } else {
            format!("the device is lost: {why}")
        };
        tracing::error!("the compute thread is exiting: {fault}");
        state.set_fault(fault);
        false
    }
}

#[cfg(test)]
mod hang_tests;
#[cfg(test)]
mod tests;
