//! A deterministic, single-threaded executor with virtual time. The same seed reproduces every step.
//!
//! Time advances to the next timer only when no task can run. Two rules remove tokio's own randomness:
//!
//! - Timers fire one at a time, even at the same instant, and all resulting work finishes before the next one.
//!   `select!` therefore never has two ready timers to choose from.
//! - The seed picks the next runnable task, because a `watch` wakes its readers in random order.
//!
//! Every task belongs to a process, which its children inherit, and [`Simulation::kill`] drops a process's tasks at any
//! await point. Each process has its own clock, which may drift and stops during a suspend. A panic in a task ends the
//! simulation.

use coel_os::sync::lock;
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// More steps than this without time advancing indicate a livelock.
const STEPS_MAX: u64 = 1_000_000;

thread_local! {
    static CURRENT: RefCell<Option<Simulation>> = const { RefCell::new(None) };
}

/// A process in the simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(pub u64);

/// A handle on a simulation; cloning it is cheap.
#[derive(Clone)]
pub struct Simulation(Arc<Core>);

struct Core {
    origin: Instant,
    world: Mutex<World>,
    /// The numbers of the runnable tasks.
    ready: Arc<Mutex<BTreeSet<u64>>>,
}

struct World {
    elapsed: Duration,
    rng: StdRng,
    /// The process of the running task.
    process: Process,
    /// The last number that was given to a task or a timer.
    last_number: u64,
    tasks: BTreeMap<u64, Task>,
    /// Ordered by deadline.
    timers: Timers,
    /// The clocks that differ from the default.
    clocks: BTreeMap<Process, Clock>,
    paused: BTreeSet<Process>,
    /// Expired timers of paused processes.
    overdue: Timers,
    /// Runnable tasks of paused processes.
    waiting: BTreeSet<u64>,
}

/// Timers and their processes, by deadline and timer number.
type Timers = BTreeMap<(Duration, u64), (Process, Arc<Timer>)>;

impl World {
    fn clock(&self) -> Clock {
        self.clocks.get(&self.process).copied().unwrap_or_default()
    }
}

/// The monotonic clock of a process.
#[derive(Clone, Copy)]
struct Clock {
    /// The clock's rate, in thousandths of simulated time.
    permille: u64,
    /// Total time spent suspended.
    suspended_for: Duration,
    /// The start of the current suspension.
    suspended_at: Option<Duration>,
}

impl Default for Clock {
    fn default() -> Self {
        Self { permille: 1000, suspended_for: Duration::ZERO, suspended_at: None }
    }
}

impl Clock {
    /// The clock's reading at simulated time `elapsed`.
    fn reading_at(self, elapsed: Duration) -> Duration {
        let ran = self.suspended_at.unwrap_or(elapsed) - self.suspended_for;
        Duration::from_nanos(ran.as_nanos() as u64 * self.permille / 1000)
    }

    /// The earliest simulated time at which the clock reads at least `shown`.
    fn reaches(self, shown: Duration) -> Duration {
        Duration::from_nanos((shown.as_nanos() as u64 * 1000).div_ceil(self.permille)) + self.suspended_for
    }
}

struct Task {
    process: Process,
    /// Absent while it is polled.
    future: Option<BoxFuture<'static, ()>>,
    waker: Waker,
}

#[derive(Default)]
struct Timer(Mutex<TimerState>);

#[derive(Default)]
struct TimerState {
    at: Duration,
    fired: bool,
    waker: Option<Waker>,
}

struct Wakeup {
    task: u64,
    ready: Arc<Mutex<BTreeSet<u64>>>,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        lock(&self.ready).insert(self.task);
    }
}

/// The task id of the future that [`Simulation::run`] drives.
const MAIN: u64 = 0;

impl Simulation {
    /// Creates a simulation at time zero.
    pub fn new(seed: u64) -> Self {
        let world = World {
            elapsed: Duration::ZERO,
            rng: StdRng::seed_from_u64(seed),
            process: Process::default(),
            last_number: MAIN,
            tasks: BTreeMap::new(),
            timers: BTreeMap::new(),
            clocks: BTreeMap::new(),
            paused: BTreeSet::new(),
            overdue: BTreeMap::new(),
            waiting: BTreeSet::new(),
        };
        Self(Arc::new(Core { origin: Instant::now(), world: Mutex::new(world), ready: Arc::default() }))
    }

    /// The simulation that drives this thread.
    pub(super) fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Runs `main` and all spawned tasks until `main` returns, then drops the remaining tasks.
    ///
    /// # Panics
    /// If a task panics, on deadlock, or if time does not advance for a million steps.
    pub fn run<T>(&self, main: impl Future<Output = T>) -> T {
        let _guard = Guard::enter(self);
        let mut main = pin!(main);
        let waker = self.waker(MAIN);
        waker.wake_by_ref();
        let mut steps = 0;
        loop {
            let next = self.take_runnable();
            steps += 1;
            assert!(steps < STEPS_MAX, "livelock: time has not advanced for {STEPS_MAX} steps");
            match next {
                Some(MAIN) => {
                    lock(&self.0.world).process = Process::default();
                    if let Poll::Ready(output) = main.as_mut().poll(&mut Context::from_waker(&waker)) {
                        return output;
                    }
                }
                Some(task) => self.poll(task),
                None => {
                    let has_fired = self.fire();
                    assert!(has_fired, "deadlock: no task is runnable and no timer is pending");
                    steps = 0;
                }
            }
        }
    }

    /// Removes a random task from the runnable ones, and returns its number.
    fn take_runnable(&self) -> Option<u64> {
        let mut ready = lock(&self.0.ready);
        let nth = if ready.len() > 1 { self.random() as usize % ready.len() } else { 0 };
        let task = ready.iter().nth(nth).copied()?;
        ready.remove(&task);
        Some(task)
    }

    fn waker(&self, task: u64) -> Waker {
        Waker::from(Arc::new(Wakeup { task, ready: Arc::clone(&self.0.ready) }))
    }

    fn poll(&self, number: u64) {
        let (mut future, waker) = {
            let mut world = lock(&self.0.world);
            let World { tasks, paused, waiting, .. } = &mut *world;
            let Some(task) = tasks.get_mut(&number) else { return };
            if paused.contains(&task.process) {
                waiting.insert(number);
                return;
            }
            let Some(future) = task.future.take() else { return };
            let process = task.process;
            let waker = task.waker.clone();
            world.process = process;
            (future, waker)
        };
        let ended = future.poll_unpin(&mut Context::from_waker(&waker)).is_ready();
        let mut world = lock(&self.0.world);
        // The task may have killed its own process.
        match world.tasks.get_mut(&number) {
            Some(task) if !ended => task.future = Some(future),
            _ => {
                world.tasks.remove(&number);
                drop(world);
                drop(future);
            }
        }
    }

    /// Advances to the next timer and fires it. Returns `false` if there is none.
    fn fire(&self) -> bool {
        let mut world = lock(&self.0.world);
        let Some(((at, number), (process, timer))) = world.timers.pop_first() else { return false };
        world.elapsed = world.elapsed.max(at);
        if world.paused.contains(&process) {
            world.overdue.insert((at, number), (process, timer));
            return true;
        }
        drop(world);
        let waker = {
            let mut state = lock(&timer.0);
            state.fired = true;
            state.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }

    /// The time on the calling process's clock.
    pub fn now(&self) -> Instant {
        let world = lock(&self.0.world);
        self.0.origin + world.clock().reading_at(world.elapsed)
    }

    /// Sets a process's clock rate, in thousandths of simulated time. Call it before the process starts.
    pub fn set_clock(&self, process: Process, permille: u64) {
        lock(&self.0.world).clocks.insert(process, Clock { permille, ..Clock::default() });
    }

    /// The simulated time since the start.
    pub fn elapsed(&self) -> Duration {
        lock(&self.0.world).elapsed
    }

    /// The next random number.
    pub fn random(&self) -> u64 {
        lock(&self.0.world).rng.next_u64()
    }

    /// Spawns a task in the calling process.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let process = lock(&self.0.world).process;
        self.spawn_in(process, future);
    }

    /// Spawns a task in `process`.
    pub fn spawn_in(&self, process: Process, future: impl Future<Output = ()> + Send + 'static) {
        let mut world = lock(&self.0.world);
        world.last_number += 1;
        let number = world.last_number;
        let waker = self.waker(number);
        world.tasks.insert(number, Task { process, future: Some(future.boxed()), waker: waker.clone() });
        drop(world);
        waker.wake();
    }

    /// Drops all tasks of a process.
    pub fn kill(&self, process: Process) {
        let mut world = lock(&self.0.world);
        let numbers: Vec<u64> =
            world.tasks.iter().filter(|(_, task)| task.process == process).map(|(number, _)| *number).collect();
        let dead: Vec<Task> = numbers.into_iter().filter_map(|number| world.tasks.remove(&number)).collect();
        drop(world);
        // Drop outside the lock, because destructors may call the simulation.
        drop(dead);
    }

    /// Pauses a process until it is resumed. Its clock keeps running.
    pub fn pause(&self, process: Process) {
        lock(&self.0.world).paused.insert(process);
    }

    /// Pauses a process and its clock until it is resumed, like a machine suspend.
    pub fn suspend(&self, process: Process) {
        let mut world = lock(&self.0.world);
        let now = world.elapsed;
        world.clocks.entry(process).or_default().suspended_at.get_or_insert(now);
        world.paused.insert(process);
    }

    /// Resumes all paused and suspended processes.
    pub fn resume_all(&self) {
        let mut world = lock(&self.0.world);
        world.paused.clear();
        let waiting = std::mem::take(&mut world.waiting);
        let overdue = std::mem::take(&mut world.overdue);
        world.timers.extend(overdue);
        let World { elapsed, clocks, timers, .. } = &mut *world;
        for (&process, clock) in clocks.iter_mut() {
            let Some(since) = clock.suspended_at.take() else { continue };
            let suspended_for = *elapsed - since;
            clock.suspended_for += suspended_for;
            // The clock stood still, so the process's timers expire that much later.
            let late: Vec<_> = timers.extract_if(.., |_, (owner, _)| *owner == process).collect();
            for ((at, number), (process, timer)) in late {
                lock(&timer.0).at = at + suspended_for;
                timers.insert((at + suspended_for, number), (process, timer));
            }
        }
        drop(world);
        lock(&self.0.ready).extend(waiting);
    }

    /// Sleeps until `deadline` on the calling process's clock.
    pub(crate) fn sleep_until(&self, deadline: Instant) -> Sleep {
        let mut world = lock(&self.0.world);
        world.last_number += 1;
        let at = world.clock().reaches(deadline.saturating_duration_since(self.0.origin)).max(world.elapsed);
        let timer = Arc::new(Timer(Mutex::new(TimerState { at, ..TimerState::default() })));
        let process = world.process;
        let number = world.last_number;
        world.timers.insert((at, number), (process, Arc::clone(&timer)));
        Sleep { simulation: self.clone(), number, timer }
    }

    /// Sleeps for `duration` on the calling process's clock.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        self.sleep_until(self.now() + duration)
    }
}

/// Makes a simulation the thread's current one until it is dropped.
struct Guard;

impl Guard {
    fn enter(simulation: &Simulation) -> Self {
        CURRENT.with_borrow_mut(|current| {
            assert!(current.is_none(), "a simulation drives this thread already");
            *current = Some(simulation.clone());
        });
        Self
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let simulation = Simulation::current();
        if let Some(simulation) = &simulation {
            // Break the reference cycle between tasks and the simulation. Destructors may wake or spawn other tasks.
            while let Some((_, task)) = { lock(&simulation.0.world).tasks.pop_first() } {
                drop(task);
            }
        }
        CURRENT.set(None);
    }
}

/// The future of [`Simulation::sleep_until`].
pub struct Sleep {
    simulation: Simulation,
    number: u64,
    timer: Arc<Timer>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut state = lock(&self.timer.0);
        if state.fired {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        let at = lock(&self.timer.0).at;
        lock(&self.simulation.0.world).timers.remove(&(at, self.number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn time_jumps_from_timer_to_timer() {
        let simulation = Simulation::new(1);
        let seen: Arc<Mutex<Vec<(u64, Duration)>>> = Arc::default();
        simulation.run(async {
            for (name, at) in [(1, 3000), (2, 1000), (3, 1000)] {
                let (simulation, seen) = (simulation.clone(), Arc::clone(&seen));
                simulation.clone().spawn(async move {
                    simulation.sleep(ms(at)).await;
                    lock(&seen).push((name, simulation.elapsed()));
                });
            }
            simulation.sleep(ms(5000)).await;
        });
        assert_eq!(*lock(&seen), [(2, ms(1000)), (3, ms(1000)), (1, ms(3000))]);
    }

    #[test]
    fn killing_a_process_stops_all_its_tasks() {
        let simulation = Simulation::new(1);
        let ticks: Arc<Mutex<u32>> = Arc::default();
        simulation.run(async {
            let (inner, count) = (simulation.clone(), Arc::clone(&ticks));
            simulation.spawn_in(Process(7), async move {
                // A spawned task inherits its parent's process.
                let inner = inner.clone();
                inner.clone().spawn(async move {
                    loop {
                        inner.sleep(ms(10)).await;
                        *lock(&count) += 1;
                    }
                });
            });
            simulation.sleep(ms(35)).await;
            simulation.kill(Process(7));
            simulation.sleep(ms(100)).await;
        });
        assert_eq!(*lock(&ticks), 3);
    }

    #[test]
    fn a_clock_drifts_and_stops_during_a_suspend() {
        let simulation = Simulation::new(1);
        let woke: Arc<Mutex<Option<(Duration, Duration)>>> = Arc::default();
        simulation.run(async {
            simulation.set_clock(Process(7), 1100);
            let (inner, seen) = (simulation.clone(), Arc::clone(&woke));
            simulation.spawn_in(Process(7), async move {
                let started = inner.now();
                inner.sleep(ms(1100)).await;
                *lock(&seen) = Some((inner.elapsed(), inner.now() - started));
            });
            simulation.sleep(ms(400)).await;
            simulation.suspend(Process(7));
            simulation.sleep(ms(5000)).await;
            simulation.resume_all();
            simulation.sleep(ms(5000)).await;
        });
        assert_eq!(*lock(&woke), Some((ms(6000), ms(1100))));
    }

    #[test]
    #[should_panic(expected = "deadlock")]
    fn a_deadlock_panics() {
        Simulation::new(1).run(std::future::pending::<()>());
    }

    #[test]
    #[should_panic(expected = "livelock")]
    fn a_livelock_panics() {
        Simulation::new(1).run(async {
            loop {
                let mut woken = false;
                std::future::poll_fn(|context| {
                    context.waker().wake_by_ref();
                    if std::mem::replace(&mut woken, true) { Poll::Ready(()) } else { Poll::Pending }
                })
                .await;
            }
        });
    }
}
