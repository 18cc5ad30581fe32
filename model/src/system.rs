//! System calls: priority of a thread, memory of the machine and of this process.

mod cgroup;
mod cores;
pub(crate) mod guest;
mod throttle;

/// Added to the nice value of a thread that is to yield to others.
#[cfg(target_os = "linux")]
const NICE: i32 = 10;

/// Puts the calling thread below the priority of everything that answers in time.
#[cfg(target_os = "linux")]
pub(crate) fn lower_priority() {
    // On Linux, no process means the calling thread.
    let nice = rustix::process::getpriority_process(None).map_or(NICE, |inherited| inherited.max(NICE));
    if let Err(error) = rustix::process::setpriority_process(None, nice) {
        tracing::debug!("the thread keeps its priority: {error}");
    }
}

/// Puts the calling thread below the priority of everything that answers in time.
#[cfg(not(target_os = "linux"))]
pub(crate) fn lower_priority() {
    tracing::debug!("thread priorities are lowered on Linux only");
}

/// Runs `work`, and returns the share of its time for which this thread waited for a CPU. 0 if the system does not report that.
pub(crate) fn with_wait_share<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let waited_ns =
        || std::fs::read_to_string("/proc/thread-self/schedstat").ok()?.split(' ').nth(1)?.parse::<f64>().ok();
    let (began, before) = (std::time::Instant::now(), waited_ns());
    let result = work();
    let waited_s = waited_ns().zip(before).map_or(0.0, |(after, before)| (after - before) / 1e9);
    (result, waited_s / began.elapsed().as_secs_f64().max(1e-9))
}

/// Memory of this machine, bytes.
pub fn machine_bytes() -> u64 {
    // SAFETY: sysconf has no preconditions.
    let (pages, page) = unsafe { (libc::sysconf(libc::_SC_PHYS_PAGES), libc::sysconf(libc::_SC_PAGESIZE)) };
    u64::try_from(pages).unwrap_or(0) * u64::try_from(page).unwrap_or(0)
}

/// Memory this process may take, bytes: the machine's, or less where it runs in a container or service that has a limit.
pub fn memory_bytes() -> u64 {
    let limit = cgroup::memory_limit(|file| std::fs::read_to_string(file).ok());
    limit.map_or(machine_bytes(), |limit| limit.min(machine_bytes()))
}

/// The folders of this process's cgroup and of its ancestors that may have the files of `controller`, such as `memory`.
pub fn cgroup_folders(controller: &str) -> Vec<std::path::PathBuf> {
    cgroup::folders(controller, |file| std::fs::read_to_string(file).ok())
}

/// Memory this process has resident, bytes; 0 where the system does not say.
pub fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().trim_end_matches("kB").trim().parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}
