//! Evicts memory from the processor's caches, so that a benchmark reads it as a model that exceeds them does.

/// The smallest cache line of the supported processors.
#[cfg(any(target_arch = "x86_64", all(target_arch = "aarch64", unix)))]
const LINE_BYTES: usize = 64;

/// Evicts `bytes` from the caches of all cores.
#[cfg(target_arch = "x86_64")]
pub(crate) fn flush(bytes: &[u8]) {
    use std::arch::{
        asm,
        x86_64::{__cpuid_count, _mm_clflush, _mm_mfence},
    };
    use std::sync::LazyLock;

    // On Intel processors, `clflush` waits for each line and `clflushopt` does not.
    #[allow(unused_unsafe)] // `__cpuid_count` is safe only in newer compilers.
    // SAFETY: every x86-64 processor has `cpuid`.
    static HAS_CLFLUSHOPT: LazyLock<bool> =
        LazyLock::new(|| unsafe { __cpuid_count(0, 0).eax >= 7 && (__cpuid_count(7, 0).ebx & (1 << 23)) != 0 });
    let has_clflushopt = *HAS_CLFLUSHOPT;
    // SAFETY: the addresses are readable, a flush changes no data, and `clflush` and `mfence` are part of x86-64.
    unsafe {
        for line in bytes.chunks(LINE_BYTES) {
            if has_clflushopt {
                asm!("clflushopt [{}]", in(reg) line.as_ptr(), options(nostack, preserves_flags));
            } else {
                _mm_clflush(line.as_ptr());
            }
        }
        _mm_mfence();
    }
}

/// Evicts `bytes` from the caches of all cores.
#[cfg(all(target_arch = "aarch64", unix))]
pub(crate) fn flush(bytes: &[u8]) {
    use std::arch::asm;

    // SAFETY: the addresses are readable, a flush changes no data, and Linux and macOS allow it in user mode.
    unsafe {
        for line in bytes.chunks(LINE_BYTES) {
            asm!("dc civac, {}", in(reg) line.as_ptr(), options(nostack, preserves_flags));
        }
        asm!("dsb sy", options(nostack, preserves_flags));
    }
}

/// Does nothing, because this system gives a program no way to flush.
#[cfg(not(any(target_arch = "x86_64", all(target_arch = "aarch64", unix))))]
pub(crate) fn flush(_: &[u8]) {}
