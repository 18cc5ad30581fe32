//! Sliced matmul of batches with AVX-512 without VNNI. As with AVX2, each slice has its own 16-bit sums.

// Tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::arch::x86_64::*;

use super::{
    Cells, Sums, View,
    unpacked::{self, Group, Kernel, Packed, QUADS},
};
use coel_weights::slices::{NIBBLES, constants};

/// # Safety
/// The CPU supports the instruction set, `rows` are in bounds of `x`, and the slices and `x` have `cells.groups`
/// groups.
#[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl,avx2,fma")]
pub(super) unsafe fn block(cells: Cells<'_>, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: the caller upholds this function's contract; this function enables the instruction set.
    unsafe { unpacked::block::<Cell>(cells, x, rows, sums) }
}

struct Cell {
    /// Indexed by slice, then quad.
    levels: [[__m512i; QUADS]; 2],
    refined: bool,
    scale: __m512,
    offset: __m512,
}

impl Kernel for Cell {
    #[inline(always)]
    unsafe fn unpack(cell: Packed<'_>) -> Self {
        // SAFETY: the caller enables the instruction set. A cell starts with its nibbles, and 32 bytes follow those of
        // the base.
        unsafe {
            let mut levels = [[_mm512_setzero_si512(); QUADS]; 2];
            let refined = cell.refine.is_some();
            // The base is a placeholder for a missing refine slice, whose sums are then ignored.
            let slices = [cell.base.as_ptr(), cell.refine.map_or(cell.base.as_ptr(), |refine| refine.as_ptr())];
            for slice in 0..2 {
                for pair in 0..QUADS / 2 {
                    let both = _mm512_loadu_si512(slices[slice].add(64 * pair).cast());
                    let mask = _mm512_set1_epi8(15);
                    levels[slice][2 * pair] = _mm512_and_si512(both, mask);
                    levels[slice][2 * pair + 1] = _mm512_and_si512(_mm512_srli_epi16::<4>(both), mask);
                }
            }
            let constants = _mm512_cvtepu16_epi32(_mm256_loadu_si256(slices[0].add(NIBBLES).cast()));
            let (scale, offset) = constants::Avx512::read(constants, refined);
            Self { levels, refined, scale, offset }
        }
    }

    #[inline(always)]
    unsafe fn tile<const R: usize>(&self, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        for r in 0..R {
            // SAFETY: the caller enables the instruction set; a group's values are `QUADS` aligned words.
            unsafe {
                let (values, scale) = x[r];
                let mut narrow = [_mm512_setzero_si512(); 2];
                for quad in 0..QUADS {
                    let values = _mm512_set1_epi32(values.0.as_ptr().cast::<i32>().add(quad).read());
                    for slice in 0..2 {
                        narrow[slice] =
                            _mm512_add_epi16(narrow[slice], _mm512_maddubs_epi16(self.levels[slice][quad], values));
                    }
                }
                // The base slice has the high nibbles, which count sixteen times.
                let mut dot = _mm512_madd_epi16(narrow[0], _mm512_set1_epi16(16));
                if self.refined {
                    dot = _mm512_add_epi32(dot, _mm512_madd_epi16(narrow[1], _mm512_set1_epi16(1)));
                }
                let step = _mm512_mul_ps(self.scale, _mm512_set1_ps(scale.step));
                let sum = _mm512_fmadd_ps(_mm512_cvtepi32_ps(dot), step, _mm512_loadu_ps(sums[r].as_ptr()));
                _mm512_storeu_ps(sums[r].as_mut_ptr(), _mm512_fmadd_ps(self.offset, _mm512_set1_ps(scale.sum), sum));
            }
        }
    }

    #[inline(always)]
    unsafe fn once<const R: usize>(cell: Packed<'_>, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        // SAFETY: the caller enables the instruction set.
        unsafe { Self::unpack(cell).tile(x, sums) }
    }
}
