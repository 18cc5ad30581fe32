//! The low-memory notifications of macOS and Windows, used in place of Linux's pressure stall information.

/// Always false, since Linux has no such warning.
#[cfg(target_os = "linux")]
pub(super) fn is_critical() -> bool {
    false
}

/// Ignores the "warning" level, which is common on a healthy Mac.
#[cfg(target_os = "macos")]
pub(super) fn is_critical() -> bool {
    const CRITICAL: u32 = 4;
    crate::macos::sysctl_number(c"kern.memorystatus_vm_pressure_level") == Some(CRITICAL)
}

#[cfg(windows)]
pub(super) fn is_critical() -> bool {
    use std::os::windows::io::{AsRawHandle, HandleOrNull, OwnedHandle};
    use windows_sys::Win32::System::Memory::{
        CreateMemoryResourceNotification, LowMemoryResourceNotification, QueryMemoryResourceNotification,
    };
    let mut is_low = 0;
    // SAFETY: the handle is null or ours to close.
    unsafe {
        let event = HandleOrNull::from_raw_handle(CreateMemoryResourceNotification(LowMemoryResourceNotification));
        OwnedHandle::try_from(event)
            .is_ok_and(|event| QueryMemoryResourceNotification(event.as_raw_handle(), &mut is_low) != 0)
            && is_low != 0
    }
}
