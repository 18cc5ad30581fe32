//! Sliced matmul with NEON, using `sdot` or I8MM's `usmmla`.
//!
//! A stored vector is four columns of four rows, a quarter of a block. Both instructions are written as assembly, since
//! their intrinsics are not stable.

// Tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use std::arch::{aarch64::*, asm};

use super::{
    Cells, Sums, View,
    unpacked::{self, Group, Kernel, Packed, QUADS},
};
use coel_weights::slices::{NIBBLES, constants::Constants};

/// # Safety
/// The CPU supports the instruction set, `rows` are in bounds of `x`, and the slices and `x` have `cells.groups`
/// groups.
#[target_feature(enable = "dotprod")]
pub(super) unsafe fn block(cells: Cells<'_>, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: the caller upholds this function's contract; this function enables the instruction set.
    unsafe { unpacked::block::<[Sdot; 4]>(cells, x, rows, sums) }
}

/// # Safety
/// As [`block`].
#[target_feature(enable = "dotprod,i8mm")]
pub(super) unsafe fn block_i8mm(cells: Cells<'_>, x: View<'_>, rows: &[u32], sums: &mut [Sums]) {
    // SAFETY: the caller upholds this function's contract; this function enables the instruction set.
    unsafe {
        match rows.len() {
            // `usmmla` multiplies two batch rows at a time, so a single row uses `sdot`.
            1 => block(cells, x, rows, sums),
            _ => unpacked::block::<[Mmla; 4]>(cells, x, rows, sums),
        }
    }
}

/// Four rows of a cell, unpacked.
trait Quarter {
    unsafe fn unpack(cell: Packed<'_>, quarter: usize) -> Self;
    unsafe fn tile<const R: usize>(&self, quarter: usize, x: [Group<'_>; R], sums: &mut [Sums; R]);
}

impl<Q: Quarter> Kernel for [Q; 4] {
    #[inline(always)]
    unsafe fn unpack(cell: Packed<'_>) -> Self {
        // SAFETY: the caller enables the instruction set.
        unsafe { [Q::unpack(cell, 0), Q::unpack(cell, 1), Q::unpack(cell, 2), Q::unpack(cell, 3)] }
    }

    #[inline(always)]
    unsafe fn tile<const R: usize>(&self, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        for quarter in 0..4 {
            // SAFETY: the caller enables the instruction set.
            unsafe { self[quarter].tile(quarter, x, sums) };
        }
    }

    #[inline(always)]
    unsafe fn once<const R: usize>(cell: Packed<'_>, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        for quarter in 0..4 {
            // SAFETY: the caller enables the instruction set.
            unsafe { Q::unpack(cell, quarter).tile(quarter, x, sums) };
        }
    }
}

/// Levels for `sdot`, whose operands are both signed: nibbles at Q4, levels minus 128 at Q8.
struct Sdot {
    levels: [int8x16_t; QUADS],
    refined: bool,
    scaling: Scaling,
}

impl Quarter for Sdot {
    #[inline(always)]
    unsafe fn unpack(cell: Packed<'_>, quarter: usize) -> Self {
        let refined = cell.refine.is_some();
        // SAFETY: every AArch64 machine has NEON.
        let signed = |levels| unsafe {
            vreinterpretq_s8_u8(if refined { veorq_u8(levels, vdupq_n_u8(128)) } else { vshrq_n_u8::<4>(levels) })
        };
        Self { levels: levels(cell, quarter).map(signed), refined, scaling: Scaling::of(cell, quarter) }
    }

    #[inline(always)]
    unsafe fn tile<const R: usize>(&self, quarter: usize, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            for r in 0..R {
                let values = values(x[r]);
                let mut dot = vdupq_n_s32(0);
                for half in 0..2 {
                    dot = sdot::<0>(dot, self.levels[4 * half], values[half]);
                    dot = sdot::<1>(dot, self.levels[4 * half + 1], values[half]);
                    dot = sdot::<2>(dot, self.levels[4 * half + 2], values[half]);
                    dot = sdot::<3>(dot, self.levels[4 * half + 3], values[half]);
                }
                // Undo the conversion to signed levels: Q8 has lost 128 times the values' sum, and Q4 a factor of 16.
                let total = vaddlvq_s16(vpadalq_s8(vpaddlq_s8(values[0]), values[1]));
                let dot = if self.refined { vaddq_s32(dot, vdupq_n_s32(128 * total)) } else { vshlq_n_s32::<4>(dot) };
                self.scaling.add(dot, x[r], &mut sums[r].as_chunks_mut().0[quarter]);
            }
        }
    }
}

/// Levels for `usmmla`, which multiplies eight columns of two weight rows by two batch rows.
struct Mmla {
    /// Indexed by run of eight columns, then by pair of rows.
    levels: [[uint32x4_t; 2]; QUADS / 2],
    scaling: Scaling,
}

impl Quarter for Mmla {
    #[inline(always)]
    unsafe fn unpack(cell: Packed<'_>, quarter: usize) -> Self {
        let quads = levels(cell, quarter);
        // SAFETY: every AArch64 machine has NEON.
        let levels = std::array::from_fn(|pair| unsafe {
            let first = vreinterpretq_u32_u8(quads[2 * pair]);
            let second = vreinterpretq_u32_u8(quads[2 * pair + 1]);
            [vzip1q_u32(first, second), vzip2q_u32(first, second)]
        });
        Self { levels, scaling: Scaling::of(cell, quarter) }
    }

    #[inline(always)]
    unsafe fn tile<const R: usize>(&self, quarter: usize, x: [Group<'_>; R], sums: &mut [Sums; R]) {
        // SAFETY: the caller enables the instruction set.
        unsafe {
            for row_pair in 0..R.div_ceil(2) {
                // An odd last row is paired with itself.
                let a = 2 * row_pair;
                let b = (2 * row_pair + 1).min(R - 1);
                let mut dots = [vdupq_n_s32(0); 2];
                for run in 0..QUADS / 2 {
                    let [of_a, of_b] = [a, b].map(|r| vreinterpretq_s64_s8(values(x[r])[run / 2]));
                    // This run's eight values of row `a`, and then of row `b`.
                    let both = if run % 2 == 0 { vzip1q_s64(of_a, of_b) } else { vzip2q_s64(of_a, of_b) };
                    for rows in 0..2 {
                        dots[rows] = usmmla(dots[rows], self.levels[run][rows], both);
                    }
                }
                self.scaling.add(vuzp1q_s32(dots[0], dots[1]), x[a], &mut sums[a].as_chunks_mut().0[quarter]);
                if a != b {
                    self.scaling.add(vuzp2q_s32(dots[0], dots[1]), x[b], &mut sums[b].as_chunks_mut().0[quarter]);
                }
            }
        }
    }
}

/// Scales and offsets of four rows.
struct Scaling {
    scale: float32x4_t,
    offset: float32x4_t,
}

impl Scaling {
    #[inline(always)]
    fn of(cell: Packed<'_>, quarter: usize) -> Self {
        let four = &cell.base[NIBBLES..].as_chunks().0[quarter];
        let (scale, offset) = Constants::read_neon(four, cell.refine.is_some());
        Self { scale, offset }
    }

    /// Scales a group's dot products and adds them to `sums`, with two fused multiply-adds.
    #[inline(always)]
    fn add(&self, dot: int32x4_t, (_, x): Group<'_>, sums: &mut [f32; 4]) {
        // SAFETY: every AArch64 machine has NEON; `sums` is one vector.
        unsafe {
            let sum = vfmaq_f32(vld1q_f32(sums.as_ptr()), vcvtq_f32_s32(dot), vmulq_n_f32(self.scale, x.step));
            vst1q_f32(sums.as_mut_ptr(), vfmaq_n_f32(sum, self.offset, x.sum));
        }
    }
}

/// The levels of four rows, with four columns per vector.
#[inline(always)]
fn levels(cell: Packed<'_>, quarter: usize) -> [uint8x16_t; QUADS] {
    // SAFETY: every AArch64 machine has NEON, and each load reads a slice of 16 bytes.
    unsafe {
        let mut levels = [vdupq_n_u8(0); QUADS];
        for pair in 0..QUADS / 2 {
            let load = |slice: &[u8]| vld1q_u8(slice[64 * pair + 16 * quarter..][..16].as_ptr());
            let high = load(cell.base);
            [levels[2 * pair], levels[2 * pair + 1]] = match cell.refine {
                Some(low) => [vsliq_n_u8::<4>(load(low), high), vsriq_n_u8::<4>(high, load(low))],
                None => [vshlq_n_u8::<4>(high), vandq_u8(high, vdupq_n_u8(0xF0))],
            };
        }
        levels
    }
}

#[inline(always)]
fn values((values, _): Group<'_>) -> [int8x16_t; 2] {
    // SAFETY: both types have 32 bytes, and every bit pattern is valid.
    unsafe { std::mem::transmute(values.0) }
}

/// Adds to each lane the dot product of its four `levels` with the four bytes in word `WORD` of `values`.
#[target_feature(enable = "dotprod")]
#[inline]
fn sdot<const WORD: u8>(mut sums: int32x4_t, levels: int8x16_t, values: int8x16_t) -> int32x4_t {
    // SAFETY: this function enables the instruction, which touches these registers only.
    unsafe {
        asm!("sdot {:v}.4s, {:v}.16b, {:v}.4b[{}]", inout(vreg) sums, in(vreg) levels, in(vreg) values, const WORD,
            options(pure, nomem, nostack, preserves_flags));
    }
    sums
}

/// Adds to lane `2 i + j` the dot product of half `i` of `levels` and half `j` of `values`, as bytes.
#[target_feature(enable = "i8mm")]
#[inline]
fn usmmla(mut sums: int32x4_t, levels: uint32x4_t, values: int64x2_t) -> int32x4_t {
    // SAFETY: this function enables the instruction, which touches these registers only.
    unsafe {
        asm!("usmmla {:v}.4s, {:v}.16b, {:v}.16b", inout(vreg) sums, in(vreg) levels, in(vreg) values,
            options(pure, nomem, nostack, preserves_flags));
    }
    sums
}
