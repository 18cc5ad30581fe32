//! Extends the kernels' SIMD vectors with the operations that the matmul needs.

#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;
use std::array;

#[cfg(target_arch = "x86_64")]
pub(crate) use coel_kernels::cpu::lanes::Avx2;
#[cfg(target_arch = "x86_64")]
pub(crate) use coel_kernels::cpu::lanes::Avx512;
use coel_kernels::cpu::lanes::Lanes;
pub(crate) use coel_kernels::cpu::lanes::{LANES, Portable};
use coel_weights::slices::constants;

/// One cache line of values.
#[derive(Clone, Copy, Default)]
#[repr(C, align(64))]
pub(crate) struct Line(pub(crate) [f32; LANES]);

/// One word of 32 bits for each lane.
pub(crate) type Words = [u8; 4 * LANES];

/// # Safety
/// The methods of a type may only be called on a machine that has its instruction set.
pub(crate) trait MatmulLanes: Lanes {
    /// Rows and lines of the largest accumulator tile that fits in registers.
    const TILE: [usize; 2];

    /// `self + a * b`. Use this instead of [`Lanes::add_product`], whose single rounding is slow without FMA.
    #[inline(always)]
    unsafe fn multiply_add(self, a: Self, b: Self) -> Self {
        // SAFETY: the machine has the instruction set, by the trait's contract.
        unsafe { self.add_product(a, b) }
    }
    unsafe fn transpose(rows: [Self; LANES]) -> [Self; LANES];
    /// The scales and offsets of a cell's rows.
    unsafe fn load_constants(bytes: &[u8; 2 * LANES], refined: bool) -> [Self; 2];
    /// `16 * high + low` for the nibbles at bit `shift` of little-endian words.
    unsafe fn load_levels(high: &Words, low: &Words, shift: u32) -> Self;
}

impl MatmulLanes for Portable {
    const TILE: [usize; 2] = [if cfg!(target_arch = "aarch64") { 6 } else { 2 }, 1];

    #[inline(always)]
    unsafe fn multiply_add(mut self, a: Self, b: Self) -> Self {
        for (sum, (a, b)) in self.0.iter_mut().zip(a.0.into_iter().zip(b.0)) {
            // Without hardware FMA, `mul_add` is a library call.
            *sum = if cfg!(target_arch = "aarch64") { a.mul_add(b, *sum) } else { *sum + a * b };
        }
        self
    }

    #[inline(always)]
    unsafe fn transpose(rows: [Self; LANES]) -> [Self; LANES] {
        array::from_fn(|row| Self(array::from_fn(|column| rows[column].0[row])))
    }

    #[inline(always)]
    unsafe fn load_constants(bytes: &[u8; 2 * LANES], refined: bool) -> [Self; 2] {
        let all: [_; LANES] = array::from_fn(|lane| constants::Constants::from_le_bytes(bytes.as_chunks().0[lane]));
        [
            Self(all.map(|row| row.scale())),
            Self(all.map(|row| if refined { row.offset() } else { row.middle_offset() })),
        ]
    }

    #[inline(always)]
    unsafe fn load_levels(high: &Words, low: &Words, shift: u32) -> Self {
        let nibble = |words: &Words, lane: usize| (i32::from_le_bytes(words.as_chunks().0[lane]) >> shift) & 15;
        Self(array::from_fn(|lane| (16 * nibble(high, lane) + nibble(low, lane)) as f32))
    }
}

#[cfg(target_arch = "x86_64")]
impl MatmulLanes for Avx2 {
    const TILE: [usize; 2] = [6, 1];

    /// Transposes 4x4 blocks within the 128-bit halves of registers, then exchanges the halves.
    #[inline(always)]
    unsafe fn transpose(rows: [Self; LANES]) -> [Self; LANES] {
        // SAFETY: `Avx2` is `repr(C)` with two such fields.
        let rows = unsafe { std::mem::transmute::<[Self; LANES], [[__m256; 2]; LANES]>(rows) };
        let mut out = rows;
        // Each 8x8 quadrant is transposed and moved to the mirrored position.
        for (down, across) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            // SAFETY: the machine has AVX2.
            unsafe {
                let mut squares = [[_mm256_setzero_ps(); 4]; 2];
                for (i, v) in squares.as_flattened_mut().iter_mut().enumerate() {
                    *v = rows[8 * down + i][across];
                }
                // Two rounds of interleaving transpose a 4x4 block, so each square is visited twice.
                for i in [0, 0, 1, 1] {
                    let [a, b, c, d] = squares[i];
                    squares[i] = [
                        _mm256_unpacklo_ps(a, c),
                        _mm256_unpackhi_ps(a, c),
                        _mm256_unpacklo_ps(b, d),
                        _mm256_unpackhi_ps(b, d),
                    ];
                }
                for i in 0..4 {
                    out[8 * across + i][down] = _mm256_permute2f128_ps::<0x20>(squares[0][i], squares[1][i]);
                    out[8 * across + i + 4][down] = _mm256_permute2f128_ps::<0x31>(squares[0][i], squares[1][i]);
                }
            }
        }
        // SAFETY: as for `rows`.
        unsafe { std::mem::transmute::<[[__m256; 2]; LANES], [Self; LANES]>(out) }
    }

    #[inline(always)]
    unsafe fn load_constants(bytes: &[u8; 2 * LANES], refined: bool) -> [Self; 2] {
        // SAFETY: the machine has AVX2 and FMA, and each load reads half of the array.
        unsafe {
            let a = constants::Avx2::read(_mm256_cvtepu16_epi32(_mm_loadu_si128(bytes.as_ptr().cast())), refined);
            let b = constants::Avx2::read(_mm256_cvtepu16_epi32(_mm_loadu_si128(bytes[16..].as_ptr().cast())), refined);
            [Self(a.0, b.0), Self(a.1, b.1)]
        }
    }

    #[inline(always)]
    unsafe fn load_levels(high: &Words, low: &Words, shift: u32) -> Self {
        // SAFETY: the machine has AVX2, and each load reads half of an array.
        unsafe {
            let shift = _mm256_set1_epi32(shift as i32);
            let mask = _mm256_set1_epi32(15);
            let mut out = [_mm256_setzero_ps(); 2];
            for (half, levels) in out.iter_mut().enumerate() {
                let high = _mm256_srlv_epi32(_mm256_loadu_si256(high[32 * half..].as_ptr().cast()), shift);
                let low = _mm256_srlv_epi32(_mm256_loadu_si256(low[32 * half..].as_ptr().cast()), shift);
                let high = _mm256_slli_epi32::<4>(_mm256_and_si256(high, mask));
                *levels = _mm256_cvtepi32_ps(_mm256_or_si256(high, _mm256_and_si256(low, mask)));
            }
            Self(out[0], out[1])
        }
    }
}

#[cfg(target_arch = "x86_64")]
impl MatmulLanes for Avx512 {
    const TILE: [usize; 2] = [12, 2];

    /// Interleaving row `i` with row `i + 8` rotates the eight bits of a value's index by one, so four rounds
    /// transpose.
    #[inline(always)]
    unsafe fn transpose(mut rows: [Self; LANES]) -> [Self; LANES] {
        // SAFETY: the machine has AVX-512.
        unsafe {
            let low = _mm512_setr_epi32(0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23);
            let high = _mm512_add_epi32(low, _mm512_set1_epi32(8));
            for _ in 0..4 {
                let before = rows;
                for i in 0..LANES / 2 {
                    rows[2 * i] = Self(_mm512_permutex2var_ps(before[i].0, low, before[i + 8].0));
                    rows[2 * i + 1] = Self(_mm512_permutex2var_ps(before[i].0, high, before[i + 8].0));
                }
            }
        }
        rows
    }

    #[inline(always)]
    unsafe fn load_constants(bytes: &[u8; 2 * LANES], refined: bool) -> [Self; 2] {
        // SAFETY: the machine has AVX-512, and the array has 32 bytes.
        let (scales, offsets) = unsafe {
            constants::Avx512::read(_mm512_cvtepu16_epi32(_mm256_loadu_si256(bytes.as_ptr().cast())), refined)
        };
        [Self(scales), Self(offsets)]
    }

    #[inline(always)]
    unsafe fn load_levels(high: &Words, low: &Words, shift: u32) -> Self {
        // SAFETY: the machine has AVX-512, and the arrays have 64 bytes.
        unsafe {
            // Rotating right by `shift + 28` equals `shift - 4`, which brings the high nibble to bits 4 to 7.
            let high =
                _mm512_rorv_epi32(_mm512_loadu_si512(high.as_ptr().cast()), _mm512_set1_epi32(shift as i32 + 28));
            let low = _mm512_srlv_epi32(_mm512_loadu_si512(low.as_ptr().cast()), _mm512_set1_epi32(shift as i32));
            let high = _mm512_and_si512(high, _mm512_set1_epi32(0xf0));
            let low = _mm512_and_si512(low, _mm512_set1_epi32(15));
            Self(_mm512_cvtepi32_ps(_mm512_or_si512(high, low)))
        }
    }
}

/// Prefetches the cache line at `address` into L2. The address need not be readable.
#[inline(always)]
pub(crate) fn prefetch(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a hint that reads nothing, which every x86-64 has.
    unsafe {
        _mm_prefetch::<_MM_HINT_T1>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
