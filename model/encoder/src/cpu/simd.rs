//! Compiles a loop once per instruction set. Unlike the decoder's float kernels, these use AVX-512 even without VNNI,
//! because they are compute-bound.

use coel_kernels::internal::LANES;
use coel_weights::isa::Isa;

/// Sixteen values in one cache line.
#[derive(Clone, Copy)]
#[repr(C, align(64))]
pub(crate) struct Line(pub(super) [f32; LANES]);

impl Line {
    pub(super) const ZERO: Self = Self([0.0; LANES]);
}

/// Builds a [`Line`] from an expression for each lane. A closure would not inherit the caller's target features.
macro_rules! lanes {
    (|$lane:ident| $value:expr) => {{
        // This emits no instruction, but stops LLVM from vectorizing an enclosing loop across lines with gathers.
        std::sync::atomic::compiler_fence(std::sync::atomic::Ordering::Release);
        let mut line = Line::ZERO;
        for $lane in 0..line.0.len() {
            line.0[$lane] = $value;
        }
        line
    }};
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Simd {
    pub(super) isa: Isa,
    /// Whether AVX2 is upgraded to AVX-512 where the CPU has it. Tests turn this off.
    #[cfg_attr(not(target_arch = "x86_64"), allow(dead_code))]
    pub(crate) may_widen: bool,
}

impl Simd {
    pub(super) fn new(isa: Isa) -> Self {
        Self { isa, may_widen: true }
    }

    pub(crate) fn best() -> Self {
        Self::new(Isa::best())
    }
}

/// Defines a function with a [`Simd`] as its first parameter. In the body, `V` is the vector type, and `R` by `C` is the
/// tile of accumulators that fits its registers.
macro_rules! per_isa {
    ($(#[$meta:meta])* $vis:vis fn $name:ident($($arg:ident: $ty:ty),* $(,)?) $body:block) => {
        $(#[$meta])*
        $vis fn $name(simd: $crate::cpu::Simd, $($arg: $ty),*) {
            use coel_kernels::internal as vectors;
            use coel_weights::isa::Level;

            #[inline(always)]
            #[allow(clippy::extra_unused_type_parameters, unused_qualifications)]
            fn body<V: vectors::Lanes, const R: usize, const C: usize>($($arg: $ty),*) $body

            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx512f,avx512bw,avx2,fma,f16c")]
            fn avx512($($arg: $ty),*) {
                body::<vectors::Avx512, 8, 3>($($arg),*)
            }
            #[cfg(target_arch = "x86_64")]
            #[target_feature(enable = "avx2,fma,f16c")]
            fn avx2($($arg: $ty),*) {
                body::<vectors::Avx2, 6, 1>($($arg),*)
            }
            match simd.isa.level() {
                Level::Portable => body::<vectors::Portable, 4, 1>($($arg),*),
                #[cfg(target_arch = "x86_64")]
                level => {
                    let is_wide = level == Level::Avx512 || (simd.may_widen && simd.isa.has_avx512_without_vnni());
                    // SAFETY: an `Isa` proves CPU support, and every level here includes AVX2.
                    unsafe { if is_wide { avx512($($arg),*) } else { avx2($($arg),*) } }
                }
                #[cfg(target_arch = "aarch64")]
                _ => body::<vectors::Neon, 4, 1>($($arg),*),
            }
        }
    };
}

pub(super) use {lanes, per_isa};
