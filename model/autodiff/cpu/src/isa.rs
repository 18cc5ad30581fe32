//! Runtime detection of instruction sets, and function multiversioning.
//!
//! `coel_weights::isa` uses AVX-512 only with VNNI. Float kernels do not need VNNI, and AVX-512 doubles their speed
//! even on Skylake, which lacks it.

use std::sync::LazyLock;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Level {
    Portable,
    /// With FMA and F16C.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// F, BW, DQ and VL, and all of `Avx2`.
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

/// An instruction set that this machine has.
#[derive(Clone, Copy, Debug)]
pub struct Isa(Level);

impl Isa {
    pub fn best() -> Self {
        static BEST: LazyLock<Isa> = LazyLock::new(|| *Isa::available().last().expect("portable code runs anywhere"));
        *BEST
    }

    /// Slowest first.
    pub(crate) fn available() -> Vec<Self> {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma") && is_x86_feature_detected!("f16c") {
            let wide = is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512dq")
                && is_x86_feature_detected!("avx512vl");
            return [Level::Portable, Level::Avx2].into_iter().chain(wide.then_some(Level::Avx512)).map(Self).collect();
        }
        vec![Self(Level::Portable)]
    }

    pub(crate) fn level(self) -> Level {
        self.0
    }
}

/// Compiles a function for each instruction set. The function gains a first parameter, the `Isa` to use, and `$lanes`
/// names the matching SIMD vector type in its body.
macro_rules! per_isa {
    ($(#[$meta:meta])* $vis:vis fn $name:ident<$lanes:ident>($($arg:ident: $ty:ty),* $(,)?) $(-> $out:ty)? $body:block) => {
        $(#[$meta])*
        $vis fn $name(isa: $crate::isa::Isa, $($arg: $ty),*) $(-> $out)? {
            #[inline(always)]
            #[allow(clippy::extra_unused_type_parameters)]
            fn body<$lanes: $crate::lanes::MatmulLanes>($($arg: $ty),*) $(-> $out)? $body

            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c")]
            fn avx512($($arg: $ty),*) $(-> $out)? {
                body::<$crate::lanes::Avx512>($($arg),*)
            }
            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx2,fma,f16c")]
            fn avx2($($arg: $ty),*) $(-> $out)? {
                body::<$crate::lanes::Avx2>($($arg),*)
            }
            match isa.level() {
                // SAFETY: an `Isa` exists only for a set that this machine has.
                #[cfg(target_arch = "x86_64")]
                $crate::isa::Level::Avx512 => unsafe { avx512($($arg),*) },
                // SAFETY: as above.
                #[cfg(target_arch = "x86_64")]
                $crate::isa::Level::Avx2 => unsafe { avx2($($arg),*) },
                $crate::isa::Level::Portable => body::<$crate::lanes::Portable>($($arg),*),
            }
        }
    };
}

pub(crate) use per_isa;
