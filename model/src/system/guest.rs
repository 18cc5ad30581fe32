//! Makes compute threads yield the CPU to other programs, as a [`Throttle`] decides.
//!
//! Priorities are not enough. A nice value counts only within one autogroup or cgroup and cannot be undone, and
//! lowering the group's weight would also slow heartbeats and the user's shell. The threads therefore pause voluntarily
//! between two steps, where they hold no lock. [`Foreground`] work is exempt.

use std::{
    cell::RefCell,
    sync::{Arc, LazyLock, Mutex},
    thread,
    time::Duration,
};

use coel_os::{
    clock::{monotonic, process_cpu_time, thread_cpu_time},
    cores::{Ticks, physical_cores},
    priority,
    sync::lock,
};

use super::throttle::{Reading, Throttle};

/// The variable with which a test replaces this machine's real load. While it is set, no work yields to that load.
const TEST_LOAD_VARIABLE: &str = "COEL_TEST_LOAD";

/// The minimum time between two reads of a CPU clock, since each is a system call.
const SLICE: Duration = Duration::from_millis(2);
/// The longest pause of background work. Work in a thread pool is charged the whole process's CPU time, so without this
/// limit, unrelated work in the process could make the pauses very long.
const BACKGROUND_PAUSE_MAX: Duration = Duration::from_secs(20);

/// The nice value of threads that may do foreground work. They get 80 % of a normal thread's scheduling weight.
/// `/proc/stat` still counts them as niced, which keeps the nodes of one machine from yielding to each other.
pub const NICE_FAIR: i32 = 1;
/// The nice value of threads that always yield.
pub const NICE_LOW: i32 = 10;

/// Selects which of a process's work yields to other programs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Yields {
    Never,
    /// Only work for other machines and background work yield.
    #[default]
    ExceptForeground,
    Always,
}

impl Yields {
    /// Lowers the calling thread to the priority of compute threads that yield.
    pub(crate) fn lower_priority(self) {
        priority::lower_to(if self == Self::ExceptForeground { NICE_FAIR } else { NICE_LOW });
    }
}

/// Reports whether a local request or command is waiting for some work. The default is never active.
#[derive(Clone, Default)]
pub struct Foreground(Option<Arc<Probe>>);

type Probe = dyn Fn() -> bool + Send + Sync;

impl Foreground {
    /// `is_active` is called between layers, so it must be cheap.
    pub fn new(is_active: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(is_active)))
    }

    pub fn is_active(&self) -> bool {
        self.0.as_ref().is_some_and(|is_active| is_active())
    }
}

/// The policy for this process's background work. An engine has its own, in its settings.
static BACKGROUND: Mutex<Yields> = Mutex::new(Yields::Never);

/// Sets whether background work yields in [`give_way`] and [`at_compute_priority`].
pub fn set_background_yields(yields: Yields) {
    *lock(&BACKGROUND) = yields;
}

pub(crate) fn background_yields() -> Yields {
    *lock(&BACKGROUND)
}

/// Whether background work is exempt from yielding while a local command waits for it.
pub fn favors_foreground() -> bool {
    background_yields() == Yields::ExceptForeground
}

/// `threads`, or one per physical core if that is 0.
pub fn threads_or_default(threads: usize) -> usize {
    if threads == 0 { physical_cores() } else { threads }
}

/// Pauses for other programs while `is_wanted` holds, if this process yields. Background work calls this between steps,
/// with the number of `threads` that it uses.
pub fn give_way(threads: usize, is_wanted: impl Fn() -> bool) {
    thread_local! {
        static GUEST: RefCell<Option<Guest>> = const { RefCell::new(None) };
    }
    if background_yields() != Yields::Never {
        GUEST.with_borrow_mut(|guest| {
            let takes_part = threads == 1;
            let guest = guest.get_or_insert_with(|| Guest::new(takes_part));
            guest.give_way(threads, |paused| paused < BACKGROUND_PAUSE_MAX && is_wanted());
        });
    }
}

/// Runs `work` at the priority of the compute threads, so that it shares a CPU with them instead of preempting them.
pub fn at_compute_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    if background_yields() == Yields::Never {
        return work();
    }
    // Use a temporary thread, since a thread cannot raise its priority again.
    let lowered = || {
        background_yields().lower_priority();
        work()
    };
    thread::scope(|scope| scope.spawn(lowered).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// `None` if the system has no CPU counters, or if a test imposes the load.
fn read_load() -> Option<Reading> {
    static IS_IMPOSED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(TEST_LOAD_VARIABLE).is_some_and(|file| !file.is_empty()));
    if *IS_IMPOSED {
        return None;
    }
    Some(Reading { ticks: Ticks::read()?, own: process_cpu_time() })
}

/// CPU accounting for one thread that drives low-priority work.
pub(crate) struct Guest {
    throttle: Throttle,
    /// Whether this thread does an equal share of the work, so that its CPU time stands for that of each thread. If
    /// not, the work is charged the whole process's CPU time.
    takes_part: bool,
    /// The monotonic time at which work last resumed.
    resumed: Duration,
    /// The CPU clock's reading at that time. `None` before the first one.
    used: Option<Duration>,
}

impl Guest {
    pub(crate) fn new(takes_part: bool) -> Self {
        Self { throttle: Throttle::default(), takes_part, resumed: Duration::ZERO, used: None }
    }

    /// Pauses for other programs. `may_pause` gets the time paused so far, and can end the pause.
    pub(crate) fn give_way(&mut self, threads: usize, may_pause: impl Fn(Duration) -> bool) {
        let began = monotonic();
        if began < self.resumed + SLICE {
            return;
        }
        let clock: fn() -> Duration = if self.takes_part { thread_cpu_time } else { process_cpu_time };
        let threads_on_clock = if self.takes_part { 1 } else { threads as u32 };
        let mut now = began;
        let mut used = clock();
        // The CPU time per thread since work last resumed.
        let mut cost = used.saturating_sub(self.used.unwrap_or(used)) / threads_on_clock;
        while let Some(pause) = self.throttle.pause(now, cost, threads, read_load) {
            if !may_pause(now - began) {
                self.throttle.forgive();
                break;
            }
            thread::sleep(pause);
            // The cost is charged only once.
            cost = Duration::ZERO;
            now = monotonic();
            used = clock();
        }
        self.resumed = now;
        self.used = Some(used);
    }

    /// The number of threads that fit beside other programs. Work within this limit pauses only on a full machine.
    pub(crate) fn threads_max(&self) -> usize {
        self.throttle.threads_max()
    }
}
