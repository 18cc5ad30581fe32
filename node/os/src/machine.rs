//! The machine's memory, CPUs and identity.

use sysinfo::System;

use crate::{arc, portable, procfs};

pub fn memory_bytes() -> u64 {
    #[cfg(target_os = "linux")]
    {
        // SAFETY: sysconf has no preconditions.
        let (pages, page) = unsafe { (libc::sysconf(libc::_SC_PHYS_PAGES), libc::sysconf(libc::_SC_PAGESIZE)) };
        u64::try_from(pages).unwrap_or(0) * u64::try_from(page).unwrap_or(0)
    }
    #[cfg(not(target_os = "linux"))]
    portable::memory().0
}

/// Memory that is free or reclaimable cache.
pub fn available_bytes() -> Option<u64> {
    let (total, available) = portable::memory();
    (total > 0).then(|| available.saturating_add(arc::read_reclaimable_bytes()).min(total))
}

/// Logical CPUs, including those that this process may not use.
pub fn processors() -> usize {
    #[cfg(windows)]
    use windows_sys::Win32::System::Threading::{ALL_PROCESSOR_GROUPS, GetActiveProcessorCount};
    #[cfg(unix)]
    // SAFETY: it has no preconditions.
    let count = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_ONLN) };
    #[cfg(windows)]
    // SAFETY: it has no preconditions.
    let count = unsafe { GetActiveProcessorCount(ALL_PROCESSOR_GROUPS) };
    count.max(1) as usize
}

pub fn host_name() -> Option<String> {
    let name = System::host_name().ok()?;
    if cfg!(target_os = "macos")
        && let Some(short) = name.strip_suffix(".local")
    {
        return Some(short.to_owned());
    }
    Some(name)
}

/// An id shared by processes that share a loopback interface. On Windows, it also collides for machines with the same
/// name and user account.
pub fn loopback_id() -> Option<String> {
    #[cfg(target_os = "linux")]
    return Some(
        procfs::read("/proc/sys/kernel/random/boot_id")? + std::fs::read_link("/proc/self/ns/net").ok()?.to_str()?,
    );
    #[cfg(target_os = "macos")]
    return String::from_utf8(crate::macos::sysctl(c"kern.bootsessionuuid")?).ok();
    #[cfg(windows)]
    Some(host_name()? + &crate::windows::user_sid().ok()?)
}

/// The operating system and its kernel, with their versions.
pub fn system_name() -> String {
    let release = procfs::read("/etc/os-release").unwrap_or_default();
    let name = procfs::field(&release, "PRETTY_NAME").map(str::to_owned).or_else(|| System::long_os_version().ok());
    let kernel = System::kernel_long_version().unwrap_or_else(|_| "unknown kernel".to_owned());
    format!("{}, {kernel}", name.as_deref().unwrap_or(std::env::consts::OS))
}

pub fn cpu_name() -> Option<String> {
    portable::cpu_name()
}
