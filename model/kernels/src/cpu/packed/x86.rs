//! Vectors and dot products of x86-64: 256 and 512 bits, each with and without VNNI.

use std::{
    arch::{asm, x86_64::*},
    mem::transmute,
};

use super::{
    loops::{kernel, unpacker},
    vector::{Dot, Rows, Vector, each, methods},
};
use crate::cpu::activations::Values;

unpacker!(unpack_256, "avx2,fma,f16c", __m256i, 2);
unpacker!(unpack_512, "avx512f,avx512bw,avx2,fma,f16c", __m512i, 1);

kernel!(avx2, "avx2,fma,f16c", Avx2, tile: 4, unpack: unpack_256);
kernel!(avx_vnni, "avx2,fma,f16c,avxvnni", AvxVnni, tile: 4, unpack: unpack_256);
kernel!(avx512_vnni, "avx512f,avx512bw,avx512vnni,avx2,fma,f16c", Avx512Vnni, tile: 4, unpack: unpack_512);

#[inline(always)]
pub(super) unsafe fn load<T>(rows: Rows, row: usize) -> T {
    // SAFETY: the caller guarantees that the memory is readable.
    unsafe { rows.row(row).cast::<T>().read_unaligned() }
}

/// `vpblendd`. The compiler would turn the intrinsic into an insertion.
#[target_feature(enable = "avx2")]
#[inline]
fn blend<const LANES: u8>(mut a: __m256i, b: __m256i) -> __m256i {
    // SAFETY: this function enables the instruction, which touches these registers only.
    unsafe {
        asm!("vpblendd {0}, {0}, {1}, {2}", inout(ymm_reg) a, in(ymm_reg) b, const LANES,
            options(nomem, nostack, preserves_flags));
    }
    a
}

impl Vector for __m256i {
    const LANES: usize = 8;

    #[inline(always)]
    unsafe fn words(rows: Rows) -> [Self; 4] {
        let fours = rows.fours();
        // SAFETY: the caller enables the instruction set, and guarantees that the memory is readable.
        unsafe {
            let mut by_row = [_mm256_setzero_si256(); 4];
            for (row, vector) in by_row.iter_mut().enumerate() {
                *vector = _mm256_set_m128i(load(fours[1], row), load(fours[0], row));
            }
            let [a, b, c, d] = by_row;
            let ab = _mm256_unpacklo_epi32(a, b);
            let cd = _mm256_unpacklo_epi32(c, d);
            let ab_late = _mm256_unpackhi_epi32(a, b);
            let cd_late = _mm256_unpackhi_epi32(c, d);
            [
                _mm256_unpacklo_epi64(ab, cd),
                _mm256_unpackhi_epi64(ab, cd),
                _mm256_unpacklo_epi64(ab_late, cd_late),
                _mm256_unpackhi_epi64(ab_late, cd_late),
            ]
        }
    }

    /// Broadcasts and blends, which take fewer operations than insertions.
    #[inline(always)]
    unsafe fn gather<I: Copy + Into<usize>>(&self, field: usize, table: &[u32]) -> Self {
        // SAFETY: the caller enables the instruction set and guarantees valid indices. The read is volatile because a
        // load is cheaper than extracting the index from a register.
        unsafe {
            let first = (&raw const *self).cast::<I>().add(field);
            let mut entries = Self::splat(*table.as_ptr().add(first.read_volatile().into()));
            macro_rules! lanes {
                ($($lane:literal)*) => {$(
                    let entry = Self::splat(*table.as_ptr().add(first.byte_add(4 * $lane).read_volatile().into()));
                    entries = blend::<{ 1 << $lane }>(entries, entry);
                )*};
            }
            lanes!(1 2 3 4 5 6 7);
            entries
        }
    }

    methods! {
        fn splat(value: u32) = _mm256_set1_epi32(value as i32);
        fn repeat(bytes: [u8; 16]) = transmute::<[[u8; 16]; 2], Self>([bytes; 2]);
        fn shuffle(self, indices: Self) = _mm256_shuffle_epi8(self, indices);
        fn min_bytes(self, other: Self) = _mm256_min_epu8(self, other);
        fn and(self, other: Self) = _mm256_and_si256(self, other);
        fn or(self, other: Self) = _mm256_or_si256(self, other);
        fn xor(self, other: Self) = _mm256_xor_si256(self, other);
        fn shl(self, bits: u32) = _mm256_sllv_epi32(self, Self::splat(bits));
        fn shr(self, bits: u32) = _mm256_srlv_epi32(self, Self::splat(bits));
        fn shr_signed(self, bits: u32) = _mm256_srav_epi32(self, Self::splat(bits));
        fn add(self, other: Self) = _mm256_add_epi32(self, other);
        fn max(self, other: Self) = _mm256_max_epi32(self, other);
        fn dot_pairs(self, other: Self) = _mm256_madd_epi16(self, other);
        fn float(self) = _mm256_castps_si256(_mm256_cvtepi32_ps(self));
        fn widen_f16(self) = {
            // Collect the low 16 bits of all eight lanes in the first 128 bits, and convert those.
            let halves = self.shuffle(Self::repeat([0, 1, 4, 5, 8, 9, 12, 13, 0, 1, 4, 5, 8, 9, 12, 13]));
            _mm256_castps_si256(_mm256_cvtph_ps(_mm256_castsi256_si128(_mm256_permute4x64_epi64::<0b1000>(halves))))
        };
        fn times(self, other: Self) =
            _mm256_castps_si256(_mm256_mul_ps(_mm256_castsi256_ps(self), _mm256_castsi256_ps(other)));
        fn add_product(self, a: Self, b: Self) = {
            let a = _mm256_castsi256_ps(a);
            let b = _mm256_castsi256_ps(b);
            _mm256_castps_si256(_mm256_fmadd_ps(a, b, _mm256_castsi256_ps(self)))
        };
    }
}

/// Transposes the 4 x 4 words in each 128-bit quarter.
#[inline(always)]
unsafe fn transpose_512([a, b, c, d]: [__m512i; 4]) -> [__m512i; 4] {
    // SAFETY: the caller enables the instruction set.
    unsafe {
        let ab = _mm512_unpacklo_epi32(a, b);
        let cd = _mm512_unpacklo_epi32(c, d);
        let ab_late = _mm512_unpackhi_epi32(a, b);
        let cd_late = _mm512_unpackhi_epi32(c, d);
        [
            _mm512_unpacklo_epi64(ab, cd),
            _mm512_unpackhi_epi64(ab, cd),
            _mm512_unpacklo_epi64(ab_late, cd_late),
            _mm512_unpackhi_epi64(ab_late, cd_late),
        ]
    }
}

impl Vector for __m512i {
    const LANES: usize = 16;

    #[inline(always)]
    unsafe fn words(rows: Rows) -> [Self; 4] {
        let fours = rows.fours();
        // SAFETY: the caller enables the instruction set, and guarantees that the memory is readable.
        unsafe {
            let mut by_row = [_mm512_setzero_si512(); 4];
            for (row, vector) in by_row.iter_mut().enumerate() {
                *vector = _mm512_castsi256_si512(_mm256_set_m128i(load(fours[1], row), load(fours[0], row)));
                *vector = _mm512_inserti32x4::<2>(*vector, load(fours[2], row));
                *vector = _mm512_inserti32x4::<3>(*vector, load(fours[3], row));
            }
            transpose_512(by_row)
        }
    }

    /// Overridden to use half as many loads as two calls of `words`.
    #[inline(always)]
    unsafe fn eight_words(rows: Rows) -> [Self; 8] {
        let fours = rows.fours();
        // SAFETY: the caller enables the instruction set, and guarantees that the memory is readable.
        unsafe {
            let mut early = [_mm512_setzero_si512(); 4];
            let mut late = [_mm512_setzero_si512(); 4];
            for (row, (early, late)) in early.iter_mut().zip(&mut late).enumerate() {
                let low = _mm512_inserti64x4::<1>(_mm512_castsi256_si512(load(fours[0], row)), load(fours[1], row));
                let high = _mm512_inserti64x4::<1>(_mm512_castsi256_si512(load(fours[2], row)), load(fours[3], row));
                *early = _mm512_shuffle_i32x4::<0b10_00_10_00>(low, high);
                *late = _mm512_shuffle_i32x4::<0b11_01_11_01>(low, high);
            }
            let [a, b, c, d] = transpose_512(early);
            let [e, f, g, h] = transpose_512(late);
            [a, b, c, d, e, f, g, h]
        }
    }

    /// Entries use only their low nibbles, so the table's second half can be folded into the high ones. It then fits in
    /// eight registers.
    #[inline(always)]
    unsafe fn gather_nibbles(&self, field: usize, table: &[u32; 256]) -> Self {
        // SAFETY: the caller enables the instruction set, and the table has the size of sixteen vectors.
        unsafe {
            let table = table.as_ptr().cast::<Self>();
            let index = self.shr(8 * field as u32);
            let folded = each!(at in 0 1 2 3 4 5 6 7 => {
                table.add(at).read_unaligned().or(table.add(at + 8).read_unaligned().shl(4))
            });
            let [a, b, c, d] = each!(at in 0 2 4 6 => _mm512_permutex2var_epi32(folded[at], index, folded[at + 1]));
            // The low five bits of the index have chosen within a pair of vectors. Bits 5 and 6 choose the pair, and
            // bit 7 the nibble.
            let [odd, late, high] = each!(bit in 5 6 7 => _mm512_test_epi32_mask(index, Self::splat(1 << bit)));
            let both =
                _mm512_mask_blend_epi32(late, _mm512_mask_blend_epi32(odd, a, b), _mm512_mask_blend_epi32(odd, c, d));
            _mm512_mask_srli_epi32::<4>(both, high, both).and(Self::splat(0x0F0F_0F0F))
        }
    }

    methods! {
        fn splat(value: u32) = _mm512_set1_epi32(value as i32);
        fn repeat(bytes: [u8; 16]) = transmute::<[[u8; 16]; 4], Self>([bytes; 4]);
        fn shuffle(self, indices: Self) = _mm512_shuffle_epi8(self, indices);
        fn min_bytes(self, other: Self) = _mm512_min_epu8(self, other);
        fn and(self, other: Self) = _mm512_and_si512(self, other);
        fn or(self, other: Self) = _mm512_or_si512(self, other);
        fn xor(self, other: Self) = _mm512_xor_si512(self, other);
        fn shl(self, bits: u32) = _mm512_sllv_epi32(self, Self::splat(bits));
        fn shr(self, bits: u32) = _mm512_srlv_epi32(self, Self::splat(bits));
        fn shr_signed(self, bits: u32) = _mm512_srav_epi32(self, Self::splat(bits));
        fn add(self, other: Self) = _mm512_add_epi32(self, other);
        fn max(self, other: Self) = _mm512_max_epi32(self, other);
        fn dot_pairs(self, other: Self) = _mm512_madd_epi16(self, other);
        fn float(self) = _mm512_castps_si512(_mm512_cvtepi32_ps(self));
        fn widen_f16(self) = _mm512_castps_si512(_mm512_cvtph_ps(_mm512_cvtepi32_epi16(self)));
        fn times(self, other: Self) =
            _mm512_castps_si512(_mm512_mul_ps(_mm512_castsi512_ps(self), _mm512_castsi512_ps(other)));
        fn add_product(self, a: Self, b: Self) = {
            let a = _mm512_castsi512_ps(a);
            let b = _mm512_castsi512_ps(b);
            _mm512_castps_si512(_mm512_fmadd_ps(a, b, _mm512_castsi512_ps(self)))
        };
    }
}

/// Broadcasts the four values that start at column `4 * quad` to every lane.
#[inline(always)]
unsafe fn broadcast<V: Vector>(group: &Values, quad: usize) -> V {
    // SAFETY: the caller enables the instruction set; a group is eight aligned words. The read is volatile so that a
    // second pass broadcasts again instead of spilling the vectors of the first.
    unsafe { V::splat(group.0.as_ptr().cast::<u32>().add(quad).read_volatile()) }
}

/// Implements [`Dot`]. The first form has narrow sums, from `vpmaddubsw` and an addition. The second has wide sums,
/// from VNNI's `vpdpbusd`.
macro_rules! dot {
    ($name:ident, $vector:ty, $features:literal, $register:ident, $products:ident, $add:ident) => {
        pub(super) struct $name;

        impl Dot for $name {
            type Vector = $vector;
            const NARROW: bool = true;

            #[inline(always)]
            unsafe fn values(group: &Values, quad: usize) -> $vector {
                // SAFETY: the caller enables the instruction set.
                unsafe { broadcast(group, quad) }
            }

            #[target_feature(enable = $features)]
            #[inline]
            unsafe fn add(sums: $vector, levels: $vector, values: $vector, _: usize) -> $vector {
                let mut sums = $add(sums, $products(levels, values));
                // SAFETY: emits no instruction. It keeps the compiler from delaying the additions, which would spill
                // products.
                unsafe { asm!("/* {} */", inout($register) sums, options(nomem, nostack, preserves_flags)) };
                sums
            }
        }
    };
    ($name:ident, $vector:ty, $add:ident) => {
        pub(super) struct $name;

        impl Dot for $name {
            type Vector = $vector;

            #[inline(always)]
            unsafe fn values(group: &Values, quad: usize) -> $vector {
                // SAFETY: the caller enables the instruction set.
                unsafe { broadcast(group, quad) }
            }

            #[inline(always)]
            unsafe fn add(sums: $vector, levels: $vector, values: $vector, _: usize) -> $vector {
                // SAFETY: the caller enables the instruction set.
                unsafe { $add(sums, levels, values) }
            }
        }
    };
}

dot!(Avx2, __m256i, "avx2", ymm_reg, _mm256_maddubs_epi16, _mm256_add_epi16);
dot!(Avx512, __m512i, "avx512f,avx512bw", zmm_reg, _mm512_maddubs_epi16, _mm512_add_epi16);
dot!(AvxVnni, __m256i, _mm256_dpbusd_avx_epi32);
dot!(Avx512Vnni, __m512i, _mm512_dpbusd_epi32);

/// Tests the VNNI kernels on machines without it, by emulating its one instruction.
#[cfg(test)]
pub(super) mod emulated {
    use super::*;

    /// `vpdpbusd` by its definition.
    #[inline(never)]
    unsafe fn add(sums: __m256i, levels: __m256i, values: __m256i) -> __m256i {
        // SAFETY: all are 32 bytes, and every bit pattern is valid.
        unsafe {
            let mut sums: [i32; 8] = transmute(sums);
            let levels: [u8; 32] = transmute(levels);
            let values: [i8; 32] = transmute(values);
            (0..32).for_each(|at| sums[at / 4] += i32::from(levels[at]) * i32::from(values[at]));
            transmute::<[i32; 8], __m256i>(sums)
        }
    }

    dot!(Emulated, __m256i, add);
    kernel!(vnni, "avx2,fma,f16c", Emulated, tile: 2, unpack: unpack_256);
}
