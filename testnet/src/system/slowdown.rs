//! Emulates a slower CPU for a node that runs real kernels.
//!
//! Suspending the whole process would also delay its network replies, and a competing process would count as outside
//! load. Instead, each compute thread is interrupted often, and sleeps in proportion to the CPU time that it has used.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const COMPUTE_THREAD: &str = "coel-cpu";
/// The interval between interrupts. It is shorter than one pass of the benchmark with which a node measures its speed.
const PERIOD: Duration = Duration::from_micros(500);
const PERIODS_PER_SCAN: usize = 20;

/// The slowdown factor.
static TIMES: AtomicU32 = AtomicU32::new(1);

thread_local! {
    /// The thread's CPU time at its last pause.
    static CHARGED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs in a node's process. Starts slowing its compute threads if `TESTNET_SLOWDOWN` is set.
pub(crate) fn install() {
    let Some(times) = std::env::var(super::SLOWDOWN_VARIABLE).ok().and_then(|times| times.parse().ok()) else { return };
    TIMES.store(times, Ordering::Relaxed);
    // SAFETY: the handler only reads a clock and sleeps. glibc and musl restart the calls that it interrupts.
    unsafe { libc::signal(libc::SIGURG, pause as *const () as libc::sighandler_t) };
    std::thread::spawn(interrupt_busy_threads);
}

extern "C" fn pause(_: libc::c_int) {
    let used = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID);
    let unpaid = used.saturating_sub(CHARGED.replace(used));
    std::thread::sleep(unpaid * TIMES.load(Ordering::Relaxed).saturating_sub(1));
}

fn interrupt_busy_threads() {
    // Without a raised priority, this thread might not run during a whole benchmark pass, which would then measure full
    // speed.
    super::priority::prioritize_thread();
    // Each compute thread's CPU time when it was last interrupted.
    let mut threads = BTreeMap::<libc::pid_t, Duration>::new();
    loop {
        threads = compute_threads().map(|id| (id, threads.get(&id).copied().unwrap_or_default())).collect();
        for _ in 0..PERIODS_PER_SCAN {
            std::thread::sleep(PERIOD);
            for (&id, seen) in &mut threads {
                // Linux's encoding of another thread's CPU clock.
                let used = cpu_time((!id << 3) | 6);
                if used > *seen + PERIOD / 4 {
                    *seen = used;
                    // SAFETY: the call takes no pointers, and signals only threads of this process.
                    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), id, libc::SIGURG) };
                }
            }
        }
    }
}

fn compute_threads() -> impl Iterator<Item = libc::pid_t> {
    std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(|task| {
        let name = std::fs::read_to_string(task.path().join("comm")).ok()?;
        if name.trim_end() != COMPUTE_THREAD {
            return None;
        }
        task.file_name().to_str()?.parse().ok()
    })
}

/// Reads a CPU-time clock. Returns zero for a thread that has ended.
fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` outlives the call.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
