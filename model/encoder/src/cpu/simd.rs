//! The vectors of the encoder's loops. Unlike the decoder's float kernels, these use AVX-512 even without VNNI,
//! because they are compute-bound.

use coel_kernels::cpu::{
    dispatch::{Dispatch, Vectors},
    lanes::LANES,
};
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

// SAFETY: the vectors are those that an `Isa` chooses.
unsafe impl Dispatch for Simd {
    #[cfg(target_arch = "aarch64")]
    type Neon = coel_kernels::cpu::lanes::Neon;

    const PORTABLE_TILE: [usize; 2] = [4, 1];
    const AVX2_TILE: [usize; 2] = [6, 1];
    const AVX512_TILE: [usize; 2] = [8, 3];
    const NEON_TILE: [usize; 2] = [4, 1];

    #[inline(always)]
    fn vectors(self, _is_batch: bool) -> Vectors {
        self.isa.vectors(self.may_widen)
    }
}

pub(super) use lanes;
