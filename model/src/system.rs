//! The priority of compute threads, and the memory of the machine and of this process.

pub mod guest;
mod throttle;

use coel_os::{cgroup, clock::thread_wait_time, machine, process};

/// Runs `work`, and also returns the fraction of its duration that this thread spent waiting for a CPU, or 0 if the OS
/// does not report it.
pub(crate) fn with_wait_share<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let began = std::time::Instant::now();
    let before = thread_wait_time();
    let result = work();
    let waited_s =
        thread_wait_time().zip(before).map_or(0.0, |(after, before)| after.saturating_sub(before).as_secs_f64());
    (result, waited_s / began.elapsed().as_secs_f64().max(1e-9))
}

/// Physical memory, in bytes.
pub fn machine_bytes() -> u64 {
    machine::memory_bytes()
}

/// Memory available to this process, in bytes: the physical memory, or the cgroup limit if that is lower.
pub fn memory_bytes() -> u64 {
    machine_bytes().min(cgroup::memory_limit().unwrap_or(u64::MAX))
}

/// This process's resident set size in bytes, or 0 if unknown.
pub fn resident_bytes() -> u64 {
    process::memory(std::process::id()).map_or(0, |memory| memory.resident_bytes)
}
