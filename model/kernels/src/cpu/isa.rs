//! Compiles each CPU kernel once per instruction set and dispatches at run time.
//!
//! An [`Isa`] can only be constructed for a set that this machine supports, which makes the dispatch sound. All sets
//! compute the same bits (see `lanes` and `sliced`), so the choice affects only speed.

pub use coel_weights::isa::{Isa, Level};

/// Compiles `$body::<Lanes, R, C>` for every instruction set, and defines a function that dispatches on an [`Isa`]. `R`
/// by `C` is the tile of accumulators that fits the set's registers. It does not affect results.
///
/// Where `is_batch` holds, machines that have AVX-512 without VNNI use 512-bit vectors. These lower the clock, which
/// pays off only for compute-bound work.
macro_rules! per_isa {
    ($(#[$meta:meta])* $vis:vis fn $name:ident($($arg:ident: $ty:ty),* $(,)?) = $body:ident $(, is_batch: $is_batch:expr)?) => {
        $(#[$meta])*
        $vis fn $name(isa: $crate::cpu::isa::Isa, $($arg: $ty),*) {
            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c")]
            fn avx512($($arg: $ty),*) {
                // SAFETY: this function enables what the lanes of `Avx512` need.
                unsafe { $body::<$crate::cpu::lanes::Avx512, 6, 4>($($arg),*) }
            }
            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx2,fma,f16c")]
            fn avx2($($arg: $ty),*) {
                // SAFETY: this function enables what the lanes of `Avx2` need.
                unsafe { $body::<$crate::cpu::lanes::Avx2, 2, 2>($($arg),*) }
            }
            use $crate::cpu::isa::Level;
            #[cfg(target_arch = "x86_64")]
            let is_batch = [$($is_batch,)? false][0];
            match isa.level() {
                // SAFETY: portable lanes need no instruction that a machine may lack.
                Level::Portable => unsafe { $body::<$crate::cpu::lanes::Portable, 1, 4>($($arg),*) },
                // SAFETY: the guard checks CPU support.
                #[cfg(target_arch = "x86_64")]
                Level::Avx2 if is_batch && $crate::cpu::isa::has_wide_vectors(isa) => unsafe { avx512($($arg),*) },
                // SAFETY: an `Isa` proves CPU support.
                #[cfg(target_arch = "x86_64")]
                Level::Avx2 | Level::AvxVnni => unsafe { avx2($($arg),*) },
                // SAFETY: an `Isa` proves CPU support.
                #[cfg(target_arch = "x86_64")]
                Level::Avx512 => unsafe { avx512($($arg),*) },
                // SAFETY: every AArch64 machine has NEON.
                #[cfg(target_arch = "aarch64")]
                Level::Neon | Level::I8mm => unsafe { $body::<$crate::cpu::lanes::Neon, 2, 2>($($arg),*) },
            }
        }
    };
}

pub(super) use per_isa;

/// Whether `isa` is AVX2 on a machine that has all of the AVX-512 set except VNNI.
#[cfg(target_arch = "x86_64")]
#[inline]
pub(super) fn has_wide_vectors(isa: Isa) -> bool {
    isa.has_avx512_without_vnni() && is_x86_feature_detected!("avx512dq") && is_x86_feature_detected!("avx512vl")
}

/// Prefetches the cache line at `at`, which need not be readable.
#[inline(always)]
pub(super) fn fetch(at: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a hint, which reads nothing; every x86-64 has it.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(at.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: a hint, which reads nothing; every AArch64 has it.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) at.addr(), options(nomem, nostack, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = at;
}

/// Like [`fetch`], but on x86-64 only into the L2 cache, which allows more outstanding memory requests.
#[inline(always)]
pub(super) fn fetch_far(at: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a hint, which reads nothing; every x86-64 has it.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T1 }>(at.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    fetch(at);
}
