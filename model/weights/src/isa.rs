//! Runtime detection of CPU instruction sets.
//!
//! Invariant: an [`Isa`] exists only for an instruction set that this machine supports, so holding one makes it sound
//! to call functions that need the set's features.
//!
//! Each set is a bundle: AVX2 includes FMA and F16C, AVX-512 includes VNNI, and NEON includes dot products. A CPU with
//! only part of a bundle uses the next smaller set.

use std::sync::OnceLock;

/// An instruction set. Unlike an [`Isa`], it does not imply that this machine supports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No SIMD extensions required.
    Portable,
    /// AVX2, FMA, F16C.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// AVX-VNNI, and all of `Avx2`.
    #[cfg(target_arch = "x86_64")]
    AvxVnni,
    /// AVX-512 F, BW, DQ, VL, VNNI, and all of `Avx2`.
    #[cfg(target_arch = "x86_64")]
    Avx512,
    /// NEON with int8 dot products.
    #[cfg(target_arch = "aarch64")]
    Neon,
    /// Int8 matrix multiplication, and all of `Neon`.
    #[cfg(target_arch = "aarch64")]
    I8mm,
}

/// An instruction set this machine has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Isa(Level);

impl Isa {
    /// The fastest set of this machine.
    pub fn best() -> Self {
        static BEST: OnceLock<Isa> = OnceLock::new();
        *BEST.get_or_init(|| *Self::available().last().expect("portable code is always available"))
    }

    /// Every set this machine has, slowest first.
    pub fn available() -> Vec<Self> {
        let mut found = vec![Isa(Level::Portable)];
        #[cfg(target_arch = "x86_64")]
        {
            let avx2 =
                is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") && is_x86_feature_detected!("f16c");
            if avx2 {
                found.push(Isa(Level::Avx2));
            }
            if avx2 && is_x86_feature_detected!("avxvnni") {
                found.push(Isa(Level::AvxVnni));
            }
            if avx2
                && is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512vl")
                && is_x86_feature_detected!("avx512vnni")
            {
                found.push(Isa(Level::Avx512));
            }
        }
        #[cfg(target_arch = "aarch64")]
        if cfg!(target_endian = "little") && std::arch::is_aarch64_feature_detected!("dotprod") {
            found.push(Isa(Level::Neon));
            if std::arch::is_aarch64_feature_detected!("i8mm") {
                found.push(Isa(Level::I8mm));
            }
        }
        found
    }

    /// The set, which this machine is guaranteed to support.
    #[inline]
    pub const fn level(self) -> Level {
        self.0
    }

    /// Whether this is AVX2 on a machine that has AVX-512 F and BW but no better set, such as a Skylake server. Kernels
    /// may then use 512-bit vectors without VNNI.
    #[cfg(target_arch = "x86_64")]
    #[inline]
    pub fn has_avx512_without_vnni(self) -> bool {
        self.0 == Level::Avx2
            && is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512bw")
            && self == Self::best()
    }

    pub const fn name(self) -> &'static str {
        match self.0 {
            Level::Portable => "portable",
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 => "avx2",
            #[cfg(target_arch = "x86_64")]
            Level::AvxVnni => "avxvnni",
            #[cfg(target_arch = "x86_64")]
            Level::Avx512 => "avx512",
            #[cfg(target_arch = "aarch64")]
            Level::Neon => "neon",
            #[cfg(target_arch = "aarch64")]
            Level::I8mm => "i8mm",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_listed_slowest_first_and_the_last_is_the_best() {
        let found = Isa::available();
        assert_eq!(found[0].level(), Level::Portable);
        assert!(found.is_sorted_by(|a, b| a < b), "{found:?}");
        assert_eq!(found.last(), Some(&Isa::best()));
    }
}
