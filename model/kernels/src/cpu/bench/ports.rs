//! Measures the peak multiply-add rate of a core's execution ports.
//!
//! Each instruction set has a loop of only the multiply-add instructions that its kernels use, with no memory access
//! and twelve accumulators to hide latency. The loops are assembly so that the compiler cannot optimize them away.

use coel_weights::{
    isa::{Isa, Level},
    slices::Precision,
};

/// Loops over `$step` for the accumulators `\i` = 0 to 11, with all registers zeroed. Returns the number of steps.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
macro_rules! steps {
    ($step:literal) => {{
        const TURNS: usize = 20_000;
        // SAFETY: an `Isa` proves CPU support, and the loop changes only registers that it declares as clobbered.
        unsafe {
            #[cfg(target_arch = "x86_64")]
            std::arch::asm!(
                "vzeroall",
                "2:", ".irp i,0,1,2,3,4,5,6,7,8,9,10,11", $step, ".endr", "dec rcx", "jnz 2b",
                "vzeroupper",
                inout("rcx") TURNS => _, clobber_abi("sysv64"), options(nomem, nostack),
            );
            #[cfg(target_arch = "aarch64")]
            std::arch::asm!(
                ".arch_extension dotprod", ".arch_extension i8mm",
                ".irp i,0,1,2,3,4,5,6,7,8,9,10,11,15", r"movi v\i\().4s, 0", ".endr",
                "2:", ".irp i,0,1,2,3,4,5,6,7,8,9,10,11", $step, ".endr", "subs x0, x0, 1", "b.ne 2b",
                inout("x0") TURNS => _, clobber_abi("C"), options(nomem, nostack),
            );
        }
        12 * TURNS
    }};
}

/// Saturates the ports briefly, and returns the equivalent number of multiply-adds at `precision`. Returns 0 for
/// portable code, whose instructions the compiler chooses.
pub(super) fn saturate(isa: Isa, precision: Precision) -> usize {
    // Without VNNI, each of Q8's two slices takes a pass of its own.
    #[cfg(target_arch = "x86_64")]
    let passes = if precision == Precision::Q8 { 2 } else { 1 };
    match (isa.level(), precision) {
        (Level::Portable, _) => 0,
        #[cfg(target_arch = "x86_64")]
        (Level::Avx2, _) if crate::cpu::isa::has_wide_vectors(isa) => match precision {
            Precision::Exact => 16 * steps!(r"vfmadd231ps zmm\i, zmm15, zmm15"),
            _ => 64 / passes * steps!(r"vpmaddubsw zmm14, zmm15, zmm15; vpaddw zmm\i, zmm\i, zmm14"),
        },
        #[cfg(target_arch = "x86_64")]
        (Level::Avx2 | Level::AvxVnni, Precision::Exact) => 8 * steps!(r"vfmadd231ps ymm\i, ymm15, ymm15"),
        #[cfg(target_arch = "x86_64")]
        (Level::Avx2, _) => 32 / passes * steps!(r"vpmaddubsw ymm14, ymm15, ymm15; vpaddw ymm\i, ymm\i, ymm14"),
        #[cfg(target_arch = "x86_64")]
        (Level::AvxVnni, _) => 32 * steps!(r"{{vex}} vpdpbusd ymm\i, ymm15, ymm15"),
        #[cfg(target_arch = "x86_64")]
        (Level::Avx512, Precision::Exact) => 16 * steps!(r"vfmadd231ps zmm\i, zmm15, zmm15"),
        #[cfg(target_arch = "x86_64")]
        (Level::Avx512, _) => 64 * steps!(r"vpdpbusd zmm\i, zmm15, zmm15"),
        #[cfg(target_arch = "aarch64")]
        (_, Precision::Exact) => 4 * steps!(r"fmla v\i\().4s, v15.4s, v15.4s"),
        #[cfg(target_arch = "aarch64")]
        (Level::Neon, _) => 16 * steps!(r"sdot v\i\().4s, v15.16b, v15.16b"),
        #[cfg(target_arch = "aarch64")]
        (Level::I8mm, _) => 32 * steps!(r"usmmla v\i\().4s, v15.16b, v15.16b"),
    }
}
