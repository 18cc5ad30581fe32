//! Runtime detection of instruction sets.
//!
//! `coel_weights::isa` uses AVX-512 only with VNNI. Float kernels do not need VNNI, and AVX-512 doubles their speed
//! even on Skylake, which lacks it.

use std::sync::LazyLock;

use coel_kernels::cpu::dispatch::{Dispatch, Vectors};

/// An instruction set that this machine has.
#[derive(Clone, Copy, Debug)]
pub struct Isa(Vectors);

impl Isa {
    pub fn best() -> Self {
        static BEST: LazyLock<Isa> = LazyLock::new(|| *Isa::available().last().expect("portable code runs anywhere"));
        *BEST
    }

    /// Slowest first.
    pub(crate) fn available() -> Vec<Self> {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") && is_x86_feature_detected!("f16c") {
            let has_avx512 = is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512vl");
            let mut available = vec![Self(Vectors::Portable), Self(Vectors::Avx2)];
            if has_avx512 {
                available.push(Self(Vectors::Avx512));
            }
            return available;
        }
        vec![Self(Vectors::Portable)]
    }
}

// SAFETY: an `Isa` exists only for vectors that this machine has.
unsafe impl Dispatch for Isa {
    /// The matmul has no NEON lanes of its own, so the compiler vectorizes the portable ones.
    #[cfg(target_arch = "aarch64")]
    type Neon = crate::lanes::Portable;

    #[inline(always)]
    fn vectors(self, _is_batch: bool) -> Vectors {
        self.0
    }
}
