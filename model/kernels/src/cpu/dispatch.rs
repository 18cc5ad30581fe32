//! Compiles a loop once per instruction set and dispatches at run time, for the decoder, the encoder and training.
//!
//! [`per_isa!`](crate::per_isa) generates the copies. The type of the function's first parameter implements
//! [`Dispatch`], which sets their tile sizes and chooses among them.

/// The vector types for which a loop is compiled.
#[derive(Clone, Copy, Debug)]
pub enum Vectors {
    Portable,
    /// With FMA and F16C.
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// F, BW, DQ and VL, and all of `Avx2`.
    #[cfg(target_arch = "x86_64")]
    Avx512,
    #[cfg(target_arch = "aarch64")]
    Neon,
}

/// Chooses the copy of a loop to run. A tile is the rows and columns of accumulators that fit the registers, and must
/// not affect results. Loops that use no tiles can keep the defaults.
///
/// # Safety
/// This machine must support the result of [`Self::vectors`].
pub unsafe trait Dispatch: Copy {
    /// The lanes for [`Vectors::Neon`].
    #[cfg(target_arch = "aarch64")]
    type Neon: super::lanes::Lanes;

    const PORTABLE_TILE: [usize; 2] = [1, 1];
    const AVX2_TILE: [usize; 2] = [1, 1];
    const AVX512_TILE: [usize; 2] = [1, 1];
    const NEON_TILE: [usize; 2] = [1, 1];

    /// `is_batch` means that the call is compute-bound, which repays the lower clock of wider vectors.
    fn vectors(self, is_batch: bool) -> Vectors;
}

/// Defines a function that is compiled for each of the [`Vectors`]. Its first parameter implements [`Dispatch`].
///
/// The body sees the other parameters, the vector type `V`, and its tile of `R` by `C`. It has one of two forms:
///
/// - A block. `fn name<V: Trait>(..)` adds a bound to `V`.
/// - `= body`, which names an `unsafe fn body<V: Lanes, const R: usize, const C: usize>` that is always inlined.
///   `, is_batch: condition` may follow, and is false by default.
#[macro_export]
macro_rules! per_isa {
    (
        @dispatch $body:ident($isa:ident: $chooser:ty, $($arg:ident: $ty:ty),*) $(-> $out:ty)?, $is_batch:expr
    ) => {{
        #[cfg(target_arch = "x86_64")]
        #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma,f16c")]
        fn avx512($($arg: $ty),*) $(-> $out)? {
            const TILE: [usize; 2] = <$chooser as $crate::cpu::dispatch::Dispatch>::AVX512_TILE;
            // SAFETY: this function enables what the lanes of `Avx512` need.
            unsafe { $body::<$crate::cpu::lanes::Avx512, { TILE[0] }, { TILE[1] }>($($arg),*) }
        }
        #[cfg(target_arch = "x86_64")]
        #[target_feature(enable = "avx2,fma,f16c")]
        fn avx2($($arg: $ty),*) $(-> $out)? {
            const TILE: [usize; 2] = <$chooser as $crate::cpu::dispatch::Dispatch>::AVX2_TILE;
            // SAFETY: this function enables what the lanes of `Avx2` need.
            unsafe { $body::<$crate::cpu::lanes::Avx2, { TILE[0] }, { TILE[1] }>($($arg),*) }
        }
        match $crate::cpu::dispatch::Dispatch::vectors($isa, $is_batch) {
            $crate::cpu::dispatch::Vectors::Portable => {
                const TILE: [usize; 2] = <$chooser as $crate::cpu::dispatch::Dispatch>::PORTABLE_TILE;
                // SAFETY: portable lanes need no instruction that a machine may lack.
                unsafe { $body::<$crate::cpu::lanes::Portable, { TILE[0] }, { TILE[1] }>($($arg),*) }
            }
            // SAFETY: `Dispatch` guarantees CPU support.
            #[cfg(target_arch = "x86_64")]
            $crate::cpu::dispatch::Vectors::Avx2 => unsafe { avx2($($arg),*) },
            // SAFETY: `Dispatch` guarantees CPU support.
            #[cfg(target_arch = "x86_64")]
            $crate::cpu::dispatch::Vectors::Avx512 => unsafe { avx512($($arg),*) },
            #[cfg(target_arch = "aarch64")]
            $crate::cpu::dispatch::Vectors::Neon => {
                const TILE: [usize; 2] = <$chooser as $crate::cpu::dispatch::Dispatch>::NEON_TILE;
                // SAFETY: every AArch64 machine has NEON.
                unsafe { $body::<<$chooser as $crate::cpu::dispatch::Dispatch>::Neon, { TILE[0] }, { TILE[1] }>($($arg),*) }
            }
        }
    }};
    (
        $(#[$meta:meta])*
        $vis:vis fn $name:ident($isa:ident: $chooser:ty, $($arg:ident: $ty:ty),* $(,)?)
            = $body:ident $(, is_batch: $is_batch:expr)?
    ) => {
        $(#[$meta])*
        $vis fn $name($isa: $chooser, $($arg: $ty),*) {
            // The condition if one is given, and otherwise false.
            let is_batch = [$($is_batch,)? false][0];
            $crate::per_isa!(@dispatch $body($isa: $chooser, $($arg: $ty),*), is_batch)
        }
    };
    (
        $(#[$meta:meta])*
        $vis:vis fn $name:ident $(<V: $bound:ident>)? ($isa:ident: $chooser:ty, $($arg:ident: $ty:ty),* $(,)?)
            $(-> $out:ty)? $body:block
    ) => {
        $(#[$meta])*
        $vis fn $name($isa: $chooser, $($arg: $ty),*) $(-> $out)? {
            #[inline(always)]
            #[allow(clippy::extra_unused_type_parameters)]
            unsafe fn body<V: $crate::cpu::lanes::Lanes $(+ $bound)?, const R: usize, const C: usize>(
                $($arg: $ty),*
            ) $(-> $out)? $body

            $crate::per_isa!(@dispatch body($isa: $chooser, $($arg: $ty),*) $(-> $out)?, false)
        }
    };
}
