//! Reads `sysctl` variables on macOS.

use std::{ffi::CStr, ptr};

/// The value of a variable of at most 64 bytes.
pub(crate) fn sysctl(name: &CStr) -> Option<Vec<u8>> {
    let mut value = [0_u8; 64];
    let mut length = value.len();
    // SAFETY: `name` is terminated, and `value` has `length` bytes.
    let status =
        unsafe { libc::sysctlbyname(name.as_ptr(), value.as_mut_ptr().cast(), &mut length, ptr::null_mut(), 0) };
    value.get(..length).filter(|_| status == 0).map(<[u8]>::to_vec)
}

pub(crate) fn sysctl_number(name: &CStr) -> Option<u32> {
    sysctl(name)?.first_chunk().copied().map(u32::from_le_bytes)
}
