//! Readings through `sysinfo`, for systems without `/proc`. They are compiled everywhere, so that tests on Linux can
//! compare them with `/proc`.

use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use sysinfo::{CpuRefreshKind, MemoryRefreshKind, Pid, ProcessRefreshKind, ProcessesToUpdate, RefreshKind, System};

use crate::sync::lock;

/// `None` on a system that `sysinfo` does not support.
fn system() -> Option<MutexGuard<'static, System>> {
    static SYSTEM: LazyLock<Option<Mutex<System>>> = LazyLock::new(|| System::new().ok().map(Mutex::new));
    SYSTEM.as_ref().map(lock)
}

/// Total and available bytes, or zeros if they are unknown.
pub(crate) fn memory() -> (u64, u64) {
    let Some(mut system) = system() else { return (0, 0) };
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    // On macOS, `available_memory` includes what running programs use.
    (system.total_memory(), system.total_memory().saturating_sub(system.used_memory()))
}

pub(crate) fn cpu_time(id: u32) -> Option<Duration> {
    let mut system = system()?;
    let id = Pid::from_u32(id);
    let kind = ProcessRefreshKind::nothing().without_tasks().with_cpu();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[id]), true, kind);
    Some(Duration::from_millis(system.process(id)?.accumulated_cpu_time()))
}

pub(crate) fn cpu_name() -> Option<String> {
    let system = System::new_with_specifics(RefreshKind::nothing().with_cpu(CpuRefreshKind::nothing())).ok()?;
    Some(system.cpus().first()?.brand().trim().to_owned()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{clock, procfs};

    #[test]
    fn cpu_time_agrees_with_the_clock_and_with_proc() {
        let slack = Duration::from_millis(40);
        while clock::thread_cpu_time() < 2 * slack {}
        let (id, before) = (std::process::id(), clock::process_cpu_time());
        for found in [cpu_time(id), crate::process::cpu_time(id)] {
            assert!((before - slack..clock::process_cpu_time() + slack).contains(&found.unwrap()), "{found:?}");
        }
        assert_eq!(cpu_time(1 << 30), None);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn portable_readings_agree_with_proc() {
        let ((total, available), info) = (memory(), procfs::read("/proc/meminfo").unwrap());
        assert_eq!(Some(total), procfs::bytes_field(&info, "MemTotal:"));
        assert!(available.abs_diff(procfs::bytes_field(&info, "MemAvailable:").unwrap()) < total / 16);
        assert_eq!(System::host_name().unwrap(), procfs::read("/proc/sys/kernel/hostname").unwrap().trim());
        if cfg!(target_arch = "x86_64") {
            assert_eq!(cpu_name().as_deref(), procfs::field(&procfs::read("/proc/cpuinfo").unwrap(), "model name"));
        }
    }
}
