//! Chooses the vectors of the decoder's kernels for an instruction set, and prefetches memory.
//!
//! An [`Isa`] can only be constructed for a set that this machine supports, which makes the dispatch sound. All sets
//! compute the same bits (see `lanes` and `sliced`), so the choice affects only speed.

use coel_weights::isa::{Isa, Level};

use super::dispatch::{Dispatch, Vectors};

// SAFETY: an `Isa` proves CPU support, and `has_wide_vectors` checks what AVX-512 needs beyond AVX2.
unsafe impl Dispatch for Isa {
    #[cfg(target_arch = "aarch64")]
    type Neon = super::lanes::Neon;

    const PORTABLE_TILE: [usize; 2] = [1, 4];
    const AVX2_TILE: [usize; 2] = [2, 2];
    const AVX512_TILE: [usize; 2] = [6, 4];
    const NEON_TILE: [usize; 2] = [2, 2];

    /// Machines that have AVX-512 without VNNI use 512-bit vectors only for batches.
    #[inline(always)]
    #[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
    fn vectors(self, is_batch: bool) -> Vectors {
        match self.level() {
            Level::Portable => Vectors::Portable,
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 if is_batch && has_wide_vectors(self) => Vectors::Avx512,
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 | Level::AvxVnni => Vectors::Avx2,
            #[cfg(target_arch = "x86_64")]
            Level::Avx512 => Vectors::Avx512,
            #[cfg(target_arch = "aarch64")]
            Level::Neon | Level::I8mm => Vectors::Neon,
        }
    }
}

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
