//! Sliced matmul with 256-bit vectors, for AVX2 and AVX-VNNI.
//!
//! A vector holds four columns of eight rows, so a block takes two multiply-adds per four broadcast activations. The
//! two sets differ only in that instruction, a [`Dot`].

// Tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::{
    arch::{asm, x86_64::*},
    marker::PhantomData,
};

use coel_weights::slices::{NIBBLES, constants};

use super::{
    Cells, Sums, View,
    unpacked::{self, Group, Kernel, Packed, QUADS},
};

/// # Safety
/// The CPU supports the instruction set, `rows` are in bounds of `x`, and the slices and `x` have `cells.groups`
/// groups.
#[target_feature(enable = "avx2,fma")]
pub(super) unsafe fn block(cells: Cells<'_>, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: the caller upholds this function's contract; this function enables the instruction set.
    unsafe { unpacked::block::<Cell<Avx2>>(cells, x, rows, sums) }
}

/// # Safety
/// As [`block`].
#[target_feature(enable = "avx2,fma,avxvnni")]
pub(super) unsafe fn block_vnni(cells: Cells<'_>, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: the caller upholds this function's contract; this function enables the instruction set.
    unsafe { unpacked::block::<Cell<Vnni>>(cells, x, rows, sums) }
}

/// Multiply-accumulate of unsigned levels and signed values.
trait Dot {
    /// Whether levels are whole bytes and sums have 32 bits. Otherwise sums have 16 bits, and each slice's nibbles are
    /// multiplied in a separate pass, which keeps a group's sums within 8 * 2 * 15 * 127 = 30480.
    const WIDE: bool;

    unsafe fn add(sums: __m256i, levels: __m256i, values: __m256i) -> __m256i;
}

struct Avx2;
struct Vnni;

impl Dot for Avx2 {
    const WIDE: bool = false;

    #[target_feature(enable = "avx2")]
    #[inline]
    unsafe fn add(sums: __m256i, levels: __m256i, values: __m256i) -> __m256i {
        let mut sums = _mm256_add_epi16(sums, _mm256_maddubs_epi16(levels, values));
        // SAFETY: emits no instruction. It keeps the compiler from delaying the additions, which would spill products.
        unsafe { asm!("/* {} */", inout(ymm_reg) sums, options(nomem, nostack, preserves_flags)) };
        sums
    }
}

impl Dot for Vnni {
    const WIDE: bool = true;

    #[target_feature(enable = "avxvnni")]
    #[inline]
    unsafe fn add(sums: __m256i, levels: __m256i, values: __m256i) -> __m256i {
        _mm256_dpbusd_avx_epi32(sums, levels, values)
    }
}

/// A value for each half of a block's sixteen rows.
type Halves<T = __m256i> = [T; 2];

/// A cell, unpacked for `D`.
struct Cell<D> {
    /// Indexed by pass, then quad. Only a refined cell with 16-bit sums uses the second pass, for its low nibbles.
    levels: [[Halves; QUADS]; 2],
    constants: Halves<(__m256, __m256)>,
    refined: bool,
    dot: PhantomData<D>,
}

impl<D: Dot> Kernel for Cell<D> {
    #[inline(always)]
    unsafe fn unpack(cell: Packed<'_>) -> Self {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            let mut all = [[[_mm256_setzero_si256(); 2]; QUADS]; 2];
            for pass in 0..2 {
                for quad in 0..QUADS {
                    all[pass][quad] = levels::<D>(cell, pass, quad);
                }
            }
            Self { levels: all, constants: constants(cell), refined: cell.refine.is_some(), dot: PhantomData }
        }
    }

    #[inline(always)]
    unsafe fn tile<const R: usize>(&self, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        // SAFETY: the caller enables the instruction set.
        unsafe { add(dots::<D, R>(self.refined, x, |pass, quad| self.levels[pass][quad]), self.constants, x, sums) }
    }

    #[inline(always)]
    unsafe fn once<const R: usize>(cell: Packed<'_>, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            let constants = constants(cell);
            let dots = dots::<D, R>(
                cell.refine.is_some(),
                x,
                #[inline(always)]
                |pass, quad| levels::<D>(cell, pass, quad),
            );
            add(dots, constants, x, sums)
        }
    }
}

/// The levels of columns `4 * quad..`, as `D` multiplies them in `pass`.
#[inline(always)]
unsafe fn levels<D: Dot>(cell: Packed<'_>, pass: usize, quad: usize) -> Halves {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        match cell.refine {
            Some(refine) if D::WIDE => {
                let high = nibbles(cell.base, quad, true);
                let low = nibbles(refine, quad, false);
                [_mm256_or_si256(high[0], low[0]), _mm256_or_si256(high[1], low[1])]
            }
            Some(refine) if pass == 1 => nibbles(refine, quad, false),
            _ => nibbles(cell.base, quad, D::WIDE),
        }
    }
}

/// One slice's nibbles of columns `4 * quad..`, each in the `high` or the low half of a byte.
#[inline(always)]
unsafe fn nibbles(cell: &[u8], quad: usize, high: bool) -> Halves {
    // SAFETY: the caller enables the instruction set; the slice has the 64 bytes that are read.
    unsafe {
        let mut halves = cell[64 * (quad / 2)..][..64].as_ptr().cast::<Halves>().read_unaligned();
        for half in &mut halves {
            // Even quads are stored in the low nibbles, and odd ones in the high nibbles.
            let moved = match (quad % 2, high) {
                (0, true) => _mm256_slli_epi16::<4>(*half),
                (1, false) => _mm256_srli_epi16::<4>(*half),
                _ => *half,
            };
            *half = _mm256_and_si256(moved, _mm256_set1_epi8(if high { !15 } else { 15 }));
        }
        halves
    }
}

/// The scales and offsets of the cell's rows.
#[inline(always)]
unsafe fn constants(cell: Packed<'_>) -> Halves<(__m256, __m256)> {
    // SAFETY: the caller enables the instruction set; 32 bytes follow the nibbles.
    unsafe {
        let [first, second] = cell.base[NIBBLES..].as_ptr().cast::<Halves<__m128i>>().read_unaligned();
        [
            constants::Avx2::read(_mm256_cvtepu16_epi32(first), cell.refine.is_some()),
            constants::Avx2::read(_mm256_cvtepu16_epi32(second), cell.refine.is_some()),
        ]
    }
}

/// The integer dot products of a cell. `levels` is called with the pass and the quad.
#[inline(always)]
unsafe fn dots<D: Dot, const R: usize>(
    refined: bool,
    x: [Group<'_>; R],
    levels: impl Fn(usize, usize) -> Halves,
) -> [Halves; R] {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let base = pass::<D, R>(0, x, &levels, [[_mm256_setzero_si256(); 2]; R]);
        if refined && !D::WIDE { pass::<D, R>(1, x, &levels, base) } else { base }
    }
}

/// Returns `dots` plus the contribution of one pass.
#[inline(always)]
unsafe fn pass<D: Dot, const R: usize>(
    pass: usize,
    x: [Group<'_>; R],
    levels: &impl Fn(usize, usize) -> Halves,
    mut dots: [Halves; R],
) -> [Halves; R] {
    // SAFETY: the caller enables the instruction set; a group's values are `QUADS` aligned words.
    unsafe {
        let mut sums = [[_mm256_setzero_si256(); 2]; R];
        // The compiler would not unroll a loop of this size.
        macro_rules! quads {
            ($($quad:literal)*) => {$(
                let quad = (*levels)(pass, $quad);
                for r in 0..R {
                    let (row_values, _) = x[r];
                    // Volatile, so that a second pass broadcasts again instead of spilling the first one's vectors.
                    let values = _mm256_set1_epi32(row_values.0.as_ptr().cast::<i32>().add($quad).read_volatile());
                    sums[r] = [D::add(sums[r][0], quad[0], values), D::add(sums[r][1], quad[1], values)];
                }
            )*};
        }
        quads!(0 1 2 3 4 5 6 7);
        // With 16-bit sums, pass 0 multiplies the levels' high nibbles, which are worth 16 times the low ones.
        let place_value = _mm256_set1_epi16(if pass == 0 { 16 } else { 1 });
        for r in 0..R {
            for half in 0..2 {
                let wide = if D::WIDE { sums[r][half] } else { _mm256_madd_epi16(sums[r][half], place_value) };
                dots[r][half] = _mm256_add_epi32(dots[r][half], wide);
            }
        }
        dots
    }
}

/// Scales a group's dot products and adds them to `sums`, with two fused multiply-adds.
#[inline(always)]
unsafe fn add<const R: usize>(
    dots: [Halves; R],
    constants: Halves<(__m256, __m256)>,
    x: [Group<'_>; R],
    sums: &mut [Sums; R],
) {
    // SAFETY: the caller enables the instruction set; a row's sums are two vectors.
    unsafe {
        for r in 0..R {
            let (_, row_scale) = x[r];
            let step = _mm256_set1_ps(row_scale.step);
            let total = _mm256_set1_ps(row_scale.sum);
            for half in 0..2 {
                let (scale, offset) = constants[half];
                let at = sums[r].as_mut_ptr().add(8 * half);
                let dot = _mm256_cvtepi32_ps(dots[r][half]);
                let sum = _mm256_fmadd_ps(dot, _mm256_mul_ps(scale, step), _mm256_loadu_ps(at));
                _mm256_storeu_ps(at, _mm256_fmadd_ps(offset, total, sum));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::mem::transmute;

    use coel_weights::{
        isa::{Isa, Level},
        slices::{BASE_CELL, GROUP, REFINE_CELL},
    };
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::cpu::{activations::Quantized, sliced::portable, threads::Pool};

    /// `vpdpbusd` by its definition.
    struct Emulated;

    impl Dot for Emulated {
        const WIDE: bool = true;

        #[inline(never)]
        unsafe fn add(sums: __m256i, levels: __m256i, values: __m256i) -> __m256i {
            // SAFETY: all these types have 32 bytes, and every bit pattern is valid.
            unsafe {
                let mut sums: [i32; 8] = transmute(sums);
                let levels: [u8; 32] = transmute(levels);
                let values: [i8; 32] = transmute(values);
                (0..32).for_each(|at| sums[at / 4] += i32::from(levels[at]) * i32::from(values[at]));
                transmute::<[i32; 8], __m256i>(sums)
            }
        }
    }

    /// Tests the AVX-VNNI kernel on machines without it, by emulating its one instruction.
    #[test]
    fn emulated_vnni_matches_portable() {
        if Isa::best().level() < Level::Avx2 {
            return eprintln!("skipped: no AVX2");
        }
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let (base, refine): ([u8; 3 * BASE_CELL], [u8; 3 * REFINE_CELL]) = rng.random();
        let values: Vec<f32> = (0..12 * 3 * GROUP).map(|_| rng.random_range(-4.0..4.0)).collect();
        let mut x = Quantized::default();
        x.fill(&mut Pool::new(1), Isa::best(), &values, 3 * GROUP);
        for refine in [None, Some(&refine[..])] {
            for n in 1..=12 {
                let (cells, rows) = (Cells { base: &base, refine, groups: 3 }, Vec::from_iter((0..n as u32).rev()));
                let (mut found, mut expected) = (vec![Sums::default(); n], vec![Sums::default(); n]);
                portable::block(cells, x.view(), &rows, &mut expected);
                // SAFETY: the machine has AVX2; slices and `x` have three groups, and `x` has twelve rows.
                unsafe { unpacked::block::<Cell<Emulated>>(cells, x.view(), &rows, &mut found) };
                assert_eq!(found, expected);
            }
        }
    }
}
