//! Async tasks that run on an engine's compute thread, between its steps and while it waits.
//!
//! A task that reads a socket here gets its input without waking any other thread, and so does the engine's job that it
//! submits. The thread waits for its tasks' sockets and timers in a tokio runtime of its own, and parks as usual while
//! it has no task.
//!
//! A task makes no progress during a step, so it suits only short exchanges that wait for this thread anyway. It must
//! not block, and must not call `tokio::spawn`. Tasks are dropped when the thread ends.

use std::{
    future::poll_fn,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    thread,
    time::{Duration, Instant},
};

use coel_os::{clock::Alarm, sync::lock};
use tokio::runtime::{Builder, Handle, Runtime};

use super::block_on::block_until;

/// The least time between two looks at the sockets of a busy thread. Each is a system call, and many of an engine's
/// turns are shorter than this.
const CHECK_INTERVAL: Duration = Duration::from_micros(100);

/// A future for a compute thread.
pub type ComputeTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Submits tasks to one compute thread. It does not keep the engine alive. Handles of the same thread are equal.
#[derive(Clone, Default)]
pub struct ComputeTasks(Arc<Shared>);

#[derive(Default)]
struct Shared {
    inbox: Mutex<Inbox>,
    runtime: OnceLock<Handle>,
    /// Set only while the thread waits.
    waiter: Mutex<Option<Waker>>,
    unwatched_since: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Inbox {
    tasks: Vec<Running>,
    is_closed: bool,
}

impl Shared {
    fn wake(&self) {
        let waiter = lock(&self.waiter).take();
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

impl PartialEq for ComputeTasks {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl ComputeTasks {
    /// Whether the thread takes tasks. Once this is false, a submitted task is dropped.
    pub fn is_open(&self) -> bool {
        self.0.runtime.get().is_some() && !lock(&self.0.inbox).is_closed
    }

    /// Submits a task from any thread.
    pub fn spawn(&self, task: ComputeTask) {
        self.submit(Running::new(task, &self.0));
    }

    /// Like [`spawn`](Self::spawn), but first runs the task here until it has to wait. In the middle of a step, the
    /// compute thread can thus send a request before it computes its own part.
    pub fn start(&self, task: ComputeTask) {
        let mut task = Running::new(task, &self.0);
        if let Some(runtime) = self.0.runtime.get() {
            let _context = runtime.enter();
            if task.poll_if_woken().is_ready() {
                return;
            }
        }
        self.submit(task);
    }

    fn submit(&self, task: Running) {
        let mut inbox = lock(&self.0.inbox);
        if !inbox.is_closed {
            inbox.tasks.push(task);
        }
        drop(inbox);
        self.0.wake();
    }

    /// For a running task: the earliest time at which input that it finds now may have arrived, if the thread has been
    /// busy since then. `None` if the thread was waiting, so that the input has just arrived.
    pub fn unwatched_since(&self) -> Option<Instant> {
        *lock(&self.0.unwatched_since)
    }
}

struct Running {
    task: ComputeTask,
    signal: Arc<Signal>,
}

/// The waker of one task.
struct Signal {
    is_woken: AtomicBool,
    shared: Arc<Shared>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.shared.wake();
    }
}

impl Running {
    fn new(task: ComputeTask, shared: &Arc<Shared>) -> Self {
        Self { task, signal: Arc::new(Signal { is_woken: AtomicBool::new(true), shared: shared.clone() }) }
    }

    /// A panic ends only this task, as in tokio.
    fn poll_if_woken(&mut self) -> Poll<()> {
        if !self.signal.is_woken.swap(false, Ordering::SeqCst) {
            return Poll::Pending;
        }
        let waker = Waker::from(self.signal.clone());
        let poll = || self.task.as_mut().poll(&mut Context::from_waker(&waker));
        catch_unwind(AssertUnwindSafe(poll)).unwrap_or(Poll::Ready(()))
    }
}

/// Waits for sockets and timers.
struct Reactor {
    /// For the engine's deadlines, some of which are shorter than the millisecond that tokio rounds to.
    alarm: Alarm,
    runtime: Runtime,
}

impl Reactor {
    fn new() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let context = runtime.enter();
        let alarm = Alarm::new()?;
        drop(context);
        Ok(Self { alarm, runtime })
    }

    /// Resolves at `deadline`. Before `poll_until`, it keeps the thread from sleeping.
    async fn until(&self, deadline: Option<Instant>, poll_until: Option<Instant>) {
        let is_before = |time: Instant| Instant::now() < time;
        while poll_until.is_some_and(is_before) && deadline.is_none_or(is_before) {
            thread::yield_now();
            tokio::task::yield_now().await;
        }
        let Some(deadline) = deadline else { return std::future::pending().await };
        let left = deadline.saturating_duration_since(Instant::now());
        if !left.is_zero() && self.alarm.after(left).await.is_err() {
            tokio::time::sleep_until(deadline.into()).await;
        }
    }
}

/// The compute thread's side of [`ComputeTasks`].
pub(super) struct TaskRunner {
    shared: Arc<Shared>,
    running: Vec<Running>,
    /// `None` if the system refused one. The thread then takes no tasks.
    reactor: Option<Reactor>,
}

impl TaskRunner {
    pub(super) fn new(tasks: &ComputeTasks) -> Self {
        let warn = |error: &io::Error| tracing::warn!(%error, "the compute thread cannot wait for sockets");
        let reactor = Reactor::new().inspect_err(warn).ok();
        if let Some(reactor) = &reactor {
            tasks.0.runtime.get_or_init(|| reactor.runtime.handle().clone());
        }
        Self { shared: tasks.0.clone(), running: Vec::new(), reactor }
    }

    /// Drops all tasks, and any that are submitted later.
    pub(super) fn close(&mut self) {
        let mut inbox = lock(&self.shared.inbox);
        inbox.is_closed = true;
        self.running.append(&mut inbox.tasks);
        drop(inbox);
        self.running.clear();
    }

    fn has_tasks(&mut self) -> bool {
        self.running.append(&mut lock(&self.shared.inbox).tasks);
        !self.running.is_empty()
    }

    /// Runs the tasks that have been woken, for example by a job's reply. Does not look at their sockets.
    pub(super) fn run_woken(&mut self) {
        if let Some(reactor) = &self.reactor {
            let _context = reactor.runtime.enter();
            poll_woken(&mut self.running, &self.shared);
        }
    }

    /// Looks at the tasks' sockets and timers without blocking, unless it has just done so, and runs the tasks that
    /// can continue.
    pub(super) fn check(&mut self) {
        if self.has_tasks()
            && lock(&self.shared.unwatched_since).is_none_or(|since| since.elapsed() >= CHECK_INTERVAL)
            && let Some(reactor) = &self.reactor
        {
            reactor.runtime.block_on(tokio::task::yield_now());
            let checked_at = Instant::now();
            self.run_woken();
            *lock(&self.shared.unwatched_since) = Some(checked_at);
        }
    }

    /// Like [`block_until`], but runs tasks meanwhile. Call [`check`](Self::check) right before.
    pub(super) fn wait<F: Future>(
        &mut self,
        future: F,
        deadline: Option<Instant>,
        poll_until: Option<Instant>,
    ) -> Option<F::Output> {
        *lock(&self.shared.unwatched_since) = None;
        let output = self.wait_for(pin!(future), deadline, poll_until);
        *lock(&self.shared.waiter) = None;
        *lock(&self.shared.unwatched_since) = Some(Instant::now());
        output
    }

    fn wait_for<F: Future>(
        &mut self,
        mut future: Pin<&mut F>,
        deadline: Option<Instant>,
        poll_until: Option<Instant>,
    ) -> Option<F::Output> {
        if !self.has_tasks() {
            let output_or_task = poll_fn(|context| {
                *lock(&self.shared.waiter) = Some(context.waker().clone());
                if self.has_tasks() { Poll::Ready(None) } else { future.as_mut().poll(context).map(Some) }
            });
            if let Some(output) = block_until(output_or_task, deadline, poll_until)? {
                return Some(output);
            }
        }
        let Self { shared, running, reactor } = self;
        let Some(reactor) = reactor else { return block_until(future, deadline, poll_until) };
        let mut due = pin!(reactor.until(deadline, poll_until));
        reactor.runtime.block_on(poll_fn(|context| {
            *lock(&shared.waiter) = Some(context.waker().clone());
            poll_woken(running, shared);
            match future.as_mut().poll(context) {
                Poll::Ready(output) => Poll::Ready(Some(output)),
                Poll::Pending => due.as_mut().poll(context).map(|()| None),
            }
        }))
    }
}

/// Adopts the submitted tasks, polls those that are woken, and drops those that end.
fn poll_woken(running: &mut Vec<Running>, shared: &Shared) {
    running.append(&mut lock(&shared.inbox).tasks);
    running.retain_mut(|task| task.poll_if_woken().is_pending());
}

impl Drop for TaskRunner {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write, net};

    use tokio::sync::oneshot;

    use super::*;

    fn runner() -> (ComputeTasks, TaskRunner) {
        let tasks = ComputeTasks::default();
        let runner = TaskRunner::new(&tasks);
        (tasks, runner)
    }

    /// Starts a task that reports `unwatched_since` once the returned socket is written to.
    fn start_reader(tasks: &ComputeTasks) -> (net::TcpStream, oneshot::Receiver<Option<Instant>>) {
        let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
        let writer = net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (reader, _) = listener.accept().unwrap();
        reader.set_nonblocking(true).unwrap();
        let (report, reported) = oneshot::channel();
        let own = tasks.clone();
        tasks.start(Box::pin(async move {
            tokio::net::TcpStream::from_std(reader).unwrap().peek(&mut [0]).await.unwrap();
            report.send(own.unwatched_since()).unwrap();
        }));
        (writer, reported)
    }

    #[test]
    fn a_started_task_runs_at_once_and_continues_when_woken() {
        let (tasks, mut runner) = runner();
        let (begin, mut begun) = oneshot::channel();
        let (resume, resumed) = oneshot::channel();
        let (end, mut ended) = oneshot::channel();
        tasks.start(Box::pin(async move {
            begin.send(()).unwrap();
            end.send(resumed.await).unwrap();
        }));
        assert_eq!(begun.try_recv(), Ok(()));
        resume.send(7).unwrap();
        runner.run_woken();
        assert_eq!(ended.try_recv(), Ok(Ok(7)));
        assert!(!runner.has_tasks());
    }

    #[test]
    fn a_task_learns_whether_its_input_may_have_waited() {
        let before = Instant::now();
        let (tasks, mut runner) = runner();
        let (mut writer, reported) = start_reader(&tasks);
        runner.check();
        writer.write_all(&[1]).unwrap();
        assert_eq!(runner.wait(reported, None, None), Some(Ok(None)));

        let (mut writer, mut reported) = start_reader(&tasks);
        writer.write_all(&[1]).unwrap();
        let since = loop {
            runner.check();
            if let Ok(since) = reported.try_recv() {
                break since;
            }
        };
        assert!(since >= Some(before));
    }

    #[test]
    fn a_task_from_another_thread_runs_during_a_wait() {
        let (tasks, mut runner) = runner();
        let (report, reported) = oneshot::channel();
        let mut spawn = Some(move || tasks.spawn(Box::pin(async { report.send(thread::current().id()).unwrap() })));
        let mut reported = pin!(reported);
        let waited = poll_fn(|context| {
            spawn.take().map(thread::spawn);
            reported.as_mut().poll(context)
        });
        assert_eq!(runner.wait(waited, None, None), Some(Ok(thread::current().id())));
    }

    #[test]
    fn a_wait_with_tasks_ends_at_its_deadline() {
        let (tasks, mut runner) = runner();
        tasks.spawn(Box::pin(std::future::pending()));
        for (wait_us, poll_us) in [(0, 0), (200, 0), (200, 100), (200, u32::MAX)] {
            let after = |us: u32| Instant::now() + Duration::from_micros(us.into());
            let deadline = after(wait_us);
            assert_eq!(runner.wait(std::future::pending::<()>(), Some(deadline), Some(after(poll_us))), None);
            assert!(Instant::now() >= deadline);
        }
    }

    #[test]
    fn a_panic_ends_one_task_and_the_thread_ends_all() {
        let (tasks, mut runner) = runner();
        let held = Arc::new(());
        let holding = || {
            let held = held.clone();
            Box::pin(async move {
                std::future::pending::<()>().await;
                drop(held);
            })
        };
        tasks.spawn(Box::pin(async { panic!("a broken task") }));
        tasks.spawn(holding());
        runner.check();
        tasks.spawn(holding());
        assert_eq!((Arc::strong_count(&held), tasks.is_open()), (3, true));
        drop(runner);
        tasks.spawn(holding());
        assert_eq!((Arc::strong_count(&held), tasks.is_open()), (1, false));
    }
}
