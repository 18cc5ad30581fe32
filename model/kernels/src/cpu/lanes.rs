//! A 16-lane f32 SIMD abstraction that fixes the order of floating-point addition.
//!
//! A reduction keeps 16 partial sums, with lane `l` accumulating the elements at `16 i + l`, and then adds them in a
//! fixed tree (8 + 8, 4 + 4, 2 + 2, 1 + 1). Products are accumulated by fused multiply-add, with one rounding. All
//! implementations of [`Lanes`] therefore give the same bits, and results do not depend on how rows are blocked.

// Loops over lanes and tiles index several arrays at once and unroll to registers; iterators would hide both.
#![allow(clippy::needless_range_loop)]

use half::f16;

/// Sixteen f32 values in registers.
///
/// # Safety
/// Implementations may use instructions the machine lacks: call them only from a function that enables the
/// instruction set and was reached through an [`Isa`](coel_weights::isa::Isa). Pointers must be readable (or writable) for
/// 16 elements; they need no alignment.
#[allow(clippy::missing_safety_doc, reason = "the contract above covers every method")]
pub trait Lanes: Copy {
    unsafe fn zero() -> Self;
    unsafe fn splat(value: f32) -> Self;
    unsafe fn load(from: *const f32) -> Self;
    /// Loads sixteen little-endian BF16 values and converts them exactly.
    unsafe fn load_bf16(from: *const u8) -> Self;
    /// Loads sixteen little-endian F16 values and converts them exactly.
    unsafe fn load_f16(from: *const u8) -> Self;
    /// Loads sixteen E4M3 values, divided by 256. The factor comes from copying the bit fields into an F16, which is
    /// exact even for subnormals.
    #[inline(always)]
    unsafe fn load_e4m3(from: *const u8) -> Self {
        // SAFETY: `from` is readable for 16 elements, by the trait's contract, and so is the array.
        unsafe {
            let bytes = from.cast::<[i8; LANES]>().read();
            let mut halves = [0; LANES];
            for lane in 0..LANES {
                // Sign extension copies the sign into the top bit of the F16 exponent, and the XOR clears that bit. For
                // NaN, the addition carries into the bit, so the XOR sets it instead.
                let fields = i16::from(bytes[lane]) << 7;
                halves[lane] = (fields ^ ((fields + 0x80) & 0x4000)).to_le();
            }
            Self::load_f16(halves.as_ptr().cast())
        }
    }
    /// Loads sixteen signed bytes as f32.
    unsafe fn load_i8(from: *const u8) -> Self;
    /// Loads sixteen little-endian F32 values.
    #[inline(always)]
    unsafe fn load_f32(from: *const u8) -> Self {
        if cfg!(target_endian = "little") {
            // SAFETY: `from` is readable for 16 elements and needs no alignment, by the trait's contract.
            unsafe { Self::load(from.cast()) }
        } else {
            // SAFETY: as above; the array that is loaded has 16 elements.
            unsafe {
                let raw = from.cast::<[[u8; 4]; LANES]>().read_unaligned().map(f32::from_le_bytes);
                Self::load(raw.as_ptr())
            }
        }
    }
    unsafe fn store(self, to: *mut f32);
    /// `self * x`.
    unsafe fn times(self, x: Self) -> Self;
    /// `self + x * w`, rounded once.
    unsafe fn add_product(self, x: Self, w: Self) -> Self;
    /// `self + x`.
    #[inline(always)]
    unsafe fn plus(self, x: Self) -> Self {
        // SAFETY: the instruction set is enabled, by the trait's contract.
        unsafe { self.add_product(x, Self::splat(1.0)) }
    }
    /// `x` where it is greater than `self`, otherwise `self`.
    #[inline(always)]
    unsafe fn larger(self, x: Self) -> Self {
        let mut result = [0.0f32; LANES];
        let mut other = [0.0f32; LANES];
        // SAFETY: the instruction set is enabled, by the trait's contract, and the arrays have 16 elements.
        unsafe {
            self.store(result.as_mut_ptr());
            x.store(other.as_mut_ptr());
            for lane in 0..LANES {
                result[lane] = if other[lane] > result[lane] { other[lane] } else { result[lane] };
            }
            Self::load(result.as_ptr())
        }
    }
    /// Horizontal sum in the fixed tree order.
    unsafe fn sum(self) -> f32;
    /// The [`sum`](Self::sum) of each of four vectors.
    #[inline(always)]
    unsafe fn sums([a, b, c, d]: [Self; 4]) -> [f32; 4] {
        // SAFETY: the instruction set is enabled, by the trait's contract.
        unsafe { [a.sum(), b.sum(), c.sum(), d.sum()] }
    }
    /// The [`sum`](Self::sum) of each of sixteen vectors.
    #[inline(always)]
    unsafe fn sums_16(vectors: [Self; LANES]) -> [f32; LANES] {
        let mut out = [0.0; LANES];
        for at in 0..LANES {
            // SAFETY: the instruction set is enabled, by the trait's contract.
            out[at] = unsafe { vectors[at].sum() };
        }
        out
    }
}

/// The [`sum`](Lanes::sum) of each accumulator of a tile.
///
/// # Safety
/// As [`Lanes`].
#[inline(always)]
pub(super) unsafe fn totals<V: Lanes, const R: usize, const C: usize>(tile: [[V; C]; R]) -> [[f32; C]; R] {
    let mut out = [[0.0; C]; R];
    // SAFETY: the caller enables the instruction set of `V`.
    unsafe {
        // Tiles of four or sixteen accumulators have faster horizontal sums.
        // Each conversion to an array succeeds only for that size, which is known at compile time.
        if let Ok(four) = tile.as_flattened().try_into() {
            out.as_flattened_mut().copy_from_slice(&V::sums(four));
            return out;
        }
        if let Ok(sixteen) = tile.as_flattened().try_into() {
            out.as_flattened_mut().copy_from_slice(&V::sums_16(sixteen));
            return out;
        }
        for r in 0..R {
            for c in 0..C {
                out[r][c] = tile[r][c].sum();
            }
        }
    }
    out
}

/// Number of lanes.
pub const LANES: usize = 16;

/// A vector in memory, aligned so that loading it touches one cache line.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, align(64))]
pub(super) struct Line(pub(super) [f32; LANES]);

impl Line {
    #[inline(always)]
    pub(super) fn values(lines: &mut [Self]) -> &mut [f32] {
        // SAFETY: a line is `LANES` values without padding.
        unsafe { std::slice::from_raw_parts_mut(lines.as_mut_ptr().cast(), lines.len() * LANES) }
    }

    /// Raises each lane to its maximum in `lines`, whose NaNs are ignored.
    ///
    /// # Safety
    /// As [`Lanes`].
    #[inline(always)]
    pub(super) unsafe fn raise<V: Lanes>(&mut self, lines: &[Self]) {
        // SAFETY: the caller enables the instruction set of `V`, and a line has 16 elements.
        unsafe {
            let mut held = V::load(self.0.as_ptr());
            for line in lines {
                held = held.larger(V::load(line.0.as_ptr()));
            }
            held.store(self.0.as_mut_ptr());
        }
    }

    /// Adds `lines` in order.
    ///
    /// # Safety
    /// As [`Lanes`].
    #[inline(always)]
    pub(super) unsafe fn accumulate<V: Lanes>(&mut self, lines: &[Self]) {
        // SAFETY: the caller enables the instruction set of `V`, and a line has 16 elements.
        unsafe {
            let mut held = V::load(self.0.as_ptr());
            for line in lines {
                held = held.plus(V::load(line.0.as_ptr()));
            }
            held.store(self.0.as_mut_ptr());
        }
    }

    /// The first `count` lines of `buffer`, which grows if necessary. Their contents are unspecified.
    #[inline(never)]
    pub(super) fn grow(buffer: &mut Vec<Self>, count: usize) -> &mut [Self] {
        buffer.resize(buffer.len().max(count), Self::default());
        &mut buffer[..count]
    }

    /// Replaces the contents of `buffer` by `count` lines of zeros.
    pub(super) fn zeros(buffer: &mut Vec<Self>, count: usize) -> &mut [f32] {
        buffer.clear();
        Self::values(Self::grow(buffer, count))
    }
}

#[derive(Clone, Copy)]
pub struct Portable(pub [f32; LANES]);

impl Lanes for Portable {
    #[inline(always)]
    unsafe fn zero() -> Self {
        Portable([0.0; LANES])
    }

    #[inline(always)]
    unsafe fn splat(value: f32) -> Self {
        Portable([value; LANES])
    }

    #[inline(always)]
    unsafe fn load(from: *const f32) -> Self {
        // SAFETY: readable for 16 elements, by the trait's contract.
        Portable(unsafe { from.cast::<[f32; LANES]>().read_unaligned() })
    }

    #[inline(always)]
    unsafe fn load_bf16(from: *const u8) -> Self {
        // SAFETY: readable for 16 elements of 2 bytes, by the trait's contract.
        let raw = unsafe { from.cast::<[[u8; 2]; LANES]>().read_unaligned() };
        let mut out = [0.0; LANES];
        for lane in 0..LANES {
            out[lane] = f32::from_bits((u16::from_le_bytes(raw[lane]) as u32) << 16);
        }
        Portable(out)
    }

    #[inline(always)]
    unsafe fn load_f16(from: *const u8) -> Self {
        // SAFETY: readable for 16 elements of 2 bytes, by the trait's contract.
        let raw = unsafe { from.cast::<[[u8; 2]; LANES]>().read_unaligned() };
        Portable(raw.map(|raw| f16::from_le_bytes(raw).to_f32()))
    }

    #[inline(always)]
    unsafe fn load_i8(from: *const u8) -> Self {
        // SAFETY: readable for 16 elements of one byte, by the trait's contract.
        Portable(unsafe { from.cast::<[i8; LANES]>().read_unaligned() }.map(f32::from))
    }

    #[inline(always)]
    unsafe fn store(self, to: *mut f32) {
        // SAFETY: writable for 16 elements, by the trait's contract.
        unsafe { to.cast::<[f32; LANES]>().write_unaligned(self.0) }
    }

    #[inline(always)]
    unsafe fn times(self, x: Self) -> Self {
        Portable(std::array::from_fn(|lane| self.0[lane] * x.0[lane]))
    }

    #[inline(always)]
    unsafe fn add_product(self, x: Self, w: Self) -> Self {
        let mut out = self.0;
        for lane in 0..LANES {
            out[lane] = x.0[lane].mul_add(w.0[lane], out[lane]);
        }
        Portable(out)
    }

    #[inline(always)]
    unsafe fn sum(self) -> f32 {
        let v = self.0;
        let mut half = [0.0; 8];
        for lane in 0..8 {
            half[lane] = v[lane] + v[lane + 8];
        }
        let mut quarter = [0.0; 4];
        for lane in 0..4 {
            quarter[lane] = half[lane] + half[lane + 4];
        }
        (quarter[0] + quarter[2]) + (quarter[1] + quarter[3])
    }
}

#[cfg(target_arch = "x86_64")]
pub use x86::{Avx2, Avx512};

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::*;

    use super::Lanes;

    #[derive(Clone, Copy)]
    pub struct Avx512(pub __m512);

    #[derive(Clone, Copy)]
    #[repr(C)]
    pub struct Avx2(pub __m256, pub __m256);

    #[inline(always)]
    unsafe fn sum_4(v: __m128) -> f32 {
        // SAFETY: the caller enables AVX or more, which includes SSE.
        unsafe {
            let pairs = _mm_add_ps(v, _mm_movehl_ps(v, v));
            _mm_cvtss_f32(_mm_add_ss(pairs, _mm_shuffle_ps::<1>(pairs, pairs)))
        }
    }

    #[inline(always)]
    unsafe fn sum_8(v: __m256) -> f32 {
        // SAFETY: the caller enables AVX or more.
        unsafe { sum_4(_mm_add_ps(_mm256_castps256_ps128(v), _mm256_extractf128_ps::<1>(v))) }
    }

    // The shuffle constants below pick two of four elements from each operand: 0x44 the first two, 0xEE the last two,
    // 0x88 the even ones and 0xDD the odd ones.

    /// The sum of two shuffles of the 128-bit quarters of `a` and `b`.
    #[inline(always)]
    unsafe fn add_quarters<const LEFT: i32, const RIGHT: i32>(a: __m512, b: __m512) -> __m512 {
        // SAFETY: the caller enables AVX-512.
        unsafe { _mm512_add_ps(_mm512_shuffle_f32x4::<LEFT>(a, b), _mm512_shuffle_f32x4::<RIGHT>(a, b)) }
    }

    /// The sum of two shuffles within the 128-bit quarters of `a` and `b`.
    #[inline(always)]
    unsafe fn add_within_quarters<const LEFT: i32, const RIGHT: i32>(a: __m512, b: __m512) -> __m512 {
        // SAFETY: the caller enables AVX-512.
        unsafe { _mm512_add_ps(_mm512_shuffle_ps::<LEFT>(a, b), _mm512_shuffle_ps::<RIGHT>(a, b)) }
    }

    impl Lanes for Avx512 {
        #[inline(always)]
        unsafe fn zero() -> Self {
            // SAFETY: AVX-512 is enabled, by the trait's contract.
            unsafe { Avx512(_mm512_setzero_ps()) }
        }

        #[inline(always)]
        unsafe fn splat(value: f32) -> Self {
            // SAFETY: AVX-512 is enabled, by the trait's contract.
            unsafe { Avx512(_mm512_set1_ps(value)) }
        }

        #[inline(always)]
        unsafe fn load(from: *const f32) -> Self {
            // SAFETY: AVX-512 is enabled and `from` is readable for 16 elements, by the trait's contract.
            unsafe { Avx512(_mm512_loadu_ps(from)) }
        }

        #[inline(always)]
        unsafe fn load_bf16(from: *const u8) -> Self {
            // SAFETY: AVX-512 is enabled and `from` is readable for 16 elements of two bytes, by the trait's contract.
            unsafe {
                let raw = _mm512_cvtepu16_epi32(_mm256_loadu_si256(from.cast()));
                Avx512(_mm512_castsi512_ps(_mm512_slli_epi32::<16>(raw)))
            }
        }

        #[inline(always)]
        unsafe fn load_f16(from: *const u8) -> Self {
            // SAFETY: AVX-512 is enabled and `from` is readable for 16 elements of two bytes, by the trait's contract.
            unsafe { Avx512(_mm512_cvtph_ps(_mm256_loadu_si256(from.cast()))) }
        }

        #[inline(always)]
        unsafe fn load_i8(from: *const u8) -> Self {
            // SAFETY: AVX-512 is enabled and `from` is readable for 16 elements of one byte, by the trait's contract.
            unsafe { Avx512(_mm512_cvtepi32_ps(_mm512_cvtepi8_epi32(_mm_loadu_si128(from.cast())))) }
        }

        #[inline(always)]
        unsafe fn store(self, to: *mut f32) {
            // SAFETY: AVX-512 is enabled and `to` is writable for 16 elements, by the trait's contract.
            unsafe { _mm512_storeu_ps(to, self.0) }
        }

        #[inline(always)]
        unsafe fn times(self, x: Self) -> Self {
            // SAFETY: AVX-512 is enabled, by the trait's contract.
            unsafe { Avx512(_mm512_mul_ps(self.0, x.0)) }
        }

        #[inline(always)]
        unsafe fn add_product(self, x: Self, w: Self) -> Self {
            // SAFETY: AVX-512 is enabled, by the trait's contract.
            unsafe { Avx512(_mm512_fmadd_ps(x.0, w.0, self.0)) }
        }

        #[inline(always)]
        unsafe fn sum(self) -> f32 {
            // SAFETY: AVX-512 is enabled, by the trait's contract.
            unsafe {
                let high = _mm512_extractf32x8_ps::<1>(self.0);
                sum_8(_mm256_add_ps(_mm512_castps512_ps256(self.0), high))
            }
        }

        #[inline(always)]
        unsafe fn sums(four: [Self; 4]) -> [f32; 4] {
            // SAFETY: AVX-512 includes AVX2, and both types are sixteen floats.
            unsafe { Avx2::sums(std::mem::transmute::<[Self; 4], [Avx2; 4]>(four)) }
        }

        /// Each level of the tree packs the partial sums of two vectors into one.
        #[inline(always)]
        unsafe fn sums_16(vectors: [Self; 16]) -> [f32; 16] {
            // SAFETY: AVX-512 is enabled, by the trait's contract.
            unsafe {
                let mut fours = [_mm512_setzero_ps(); 4];
                for at in 0..4 {
                    let low = add_quarters::<0x44, 0xEE>(vectors[at].0, vectors[at + 4].0);
                    let high = add_quarters::<0x44, 0xEE>(vectors[at + 8].0, vectors[at + 12].0);
                    fours[at] = add_quarters::<0x88, 0xDD>(low, high);
                }
                let low = add_within_quarters::<0x44, 0xEE>(fours[0], fours[1]);
                let high = add_within_quarters::<0x44, 0xEE>(fours[2], fours[3]);
                std::mem::transmute::<__m512, [f32; 16]>(add_within_quarters::<0x88, 0xDD>(low, high))
            }
        }

        #[inline(always)]
        unsafe fn larger(self, x: Self) -> Self {
            // SAFETY: AVX-512 is enabled, by the trait's contract.
            unsafe { Avx512(_mm512_max_ps(x.0, self.0)) }
        }
    }

    impl Lanes for Avx2 {
        #[inline(always)]
        unsafe fn zero() -> Self {
            // SAFETY: AVX2 is enabled, by the trait's contract.
            unsafe { Avx2(_mm256_setzero_ps(), _mm256_setzero_ps()) }
        }

        #[inline(always)]
        unsafe fn splat(value: f32) -> Self {
            // SAFETY: AVX2 is enabled, by the trait's contract.
            unsafe { Avx2(_mm256_set1_ps(value), _mm256_set1_ps(value)) }
        }

        #[inline(always)]
        unsafe fn load(from: *const f32) -> Self {
            // SAFETY: AVX2 is enabled and `from` is readable for 16 elements, by the trait's contract.
            unsafe { Avx2(_mm256_loadu_ps(from), _mm256_loadu_ps(from.add(8))) }
        }

        #[inline(always)]
        unsafe fn load_bf16(from: *const u8) -> Self {
            // SAFETY: AVX2 is enabled and `from` is readable for 16 elements of two bytes, by the trait's contract.
            unsafe { Avx2(widen_8(from), widen_8(from.add(16))) }
        }

        #[inline(always)]
        unsafe fn load_f16(from: *const u8) -> Self {
            // SAFETY: AVX2 is enabled and `from` is readable for 16 elements of two bytes, by the trait's contract.
            unsafe {
                let low = _mm_loadu_si128(from.cast());
                let high = _mm_loadu_si128(from.add(16).cast());
                Avx2(_mm256_cvtph_ps(low), _mm256_cvtph_ps(high))
            }
        }

        /// Overridden because the compiler would split the default into 128-bit halves.
        #[inline(always)]
        unsafe fn load_e4m3(from: *const u8) -> Self {
            // SAFETY: AVX2 is enabled and `from` is readable for 16 elements of one byte, by the trait's contract.
            unsafe {
                let fields = _mm256_slli_epi16::<7>(_mm256_cvtepi8_epi16(_mm_loadu_si128(from.cast())));
                let carried = _mm256_add_epi16(fields, _mm256_set1_epi16(0x80));
                let halves = _mm256_xor_si256(fields, _mm256_and_si256(carried, _mm256_set1_epi16(0x4000)));
                Self::load_f16((&raw const halves).cast())
            }
        }

        #[inline(always)]
        unsafe fn load_i8(from: *const u8) -> Self {
            // SAFETY: AVX2 is enabled and `from` is readable for 16 elements of one byte, by the trait's contract.
            unsafe {
                let raw = _mm_loadu_si128(from.cast());
                let high = _mm_unpackhi_epi64(raw, raw);
                Avx2(_mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(raw)), _mm256_cvtepi32_ps(_mm256_cvtepi8_epi32(high)))
            }
        }

        #[inline(always)]
        unsafe fn store(self, to: *mut f32) {
            // SAFETY: AVX2 is enabled and `to` is writable for 16 elements, by the trait's contract.
            unsafe {
                _mm256_storeu_ps(to, self.0);
                _mm256_storeu_ps(to.add(8), self.1);
            }
        }

        #[inline(always)]
        unsafe fn times(self, x: Self) -> Self {
            // SAFETY: AVX2 is enabled, by the trait's contract.
            unsafe { Avx2(_mm256_mul_ps(self.0, x.0), _mm256_mul_ps(self.1, x.1)) }
        }

        #[inline(always)]
        unsafe fn add_product(self, x: Self, w: Self) -> Self {
            // SAFETY: AVX2 is enabled, by the trait's contract.
            unsafe { Avx2(_mm256_fmadd_ps(x.0, w.0, self.0), _mm256_fmadd_ps(x.1, w.1, self.1)) }
        }

        #[inline(always)]
        unsafe fn sum(self) -> f32 {
            // SAFETY: AVX2 is enabled, by the trait's contract.
            unsafe { sum_8(_mm256_add_ps(self.0, self.1)) }
        }

        #[inline(always)]
        unsafe fn larger(self, x: Self) -> Self {
            // SAFETY: AVX2 is enabled, by the trait's contract.
            unsafe { Avx2(_mm256_max_ps(x.0, self.0), _mm256_max_ps(x.1, self.1)) }
        }

        /// Each level of the tree is added for several sums at once.
        #[inline(always)]
        unsafe fn sums([a, b, c, d]: [Self; 4]) -> [f32; 4] {
            // SAFETY: AVX2 is enabled, by the trait's contract.
            unsafe {
                let a = _mm256_add_ps(a.0, a.1);
                let b = _mm256_add_ps(b.0, b.1);
                let c = _mm256_add_ps(c.0, c.1);
                let d = _mm256_add_ps(d.0, d.1);
                let ac = _mm256_add_ps(_mm256_blend_ps::<0xF0>(a, c), _mm256_permute2f128_ps::<0x21>(a, c));
                let bd = _mm256_add_ps(_mm256_blend_ps::<0xF0>(b, d), _mm256_permute2f128_ps::<0x21>(b, d));
                let pairs = _mm256_add_ps(_mm256_shuffle_ps::<0x44>(ac, bd), _mm256_shuffle_ps::<0xEE>(ac, bd));
                let sums = _mm_hadd_ps(_mm256_castps256_ps128(pairs), _mm256_extractf128_ps::<1>(pairs));
                std::mem::transmute::<__m128, [f32; 4]>(sums)
            }
        }
    }

    /// Converts eight BF16 values, by moving each into the high half of its lane.
    #[inline(always)]
    unsafe fn widen_8(from: *const u8) -> __m256 {
        // SAFETY: the caller enables AVX2, and `from` is readable for eight elements of two bytes.
        unsafe {
            // The broadcast is part of the load, so this takes one instruction less than widening and shifting.
            let raw = _mm256_broadcastsi128_si256(_mm_loadu_si128(from.cast()));
            // Each entry is two byte indices into `raw`, and -1 selects zeros.
            let order = _mm256_setr_epi16(
                -1, 0x100, -1, 0x302, -1, 0x504, -1, 0x706, -1, 0x908, -1, 0xB0A, -1, 0xD0C, -1, 0xF0E,
            );
            _mm256_castsi256_ps(_mm256_shuffle_epi8(raw, order))
        }
    }
}

#[cfg(target_arch = "aarch64")]
pub use arm::Neon;

#[cfg(target_arch = "aarch64")]
mod arm {
    use std::{
        arch::{aarch64::*, asm},
        array::from_fn,
    };

    use super::Lanes;

    #[derive(Clone, Copy)]
    pub struct Neon([float32x4_t; 4]);

    impl Lanes for Neon {
        #[inline(always)]
        unsafe fn zero() -> Self {
            // SAFETY: every AArch64 machine has NEON.
            unsafe { Self::splat(0.0) }
        }

        #[inline(always)]
        unsafe fn splat(value: f32) -> Self {
            // SAFETY: every AArch64 machine has NEON.
            unsafe { Neon([vdupq_n_f32(value); 4]) }
        }

        #[inline(always)]
        unsafe fn load(from: *const f32) -> Self {
            // SAFETY: readable for 16 elements, by the trait's contract.
            unsafe { Neon(from.cast::<[float32x4_t; 4]>().read_unaligned()) }
        }

        #[inline(always)]
        unsafe fn load_bf16(from: *const u8) -> Self {
            // SAFETY: readable for 16 elements, by the trait's contract.
            unsafe {
                let raw = from.cast::<[uint16x4_t; 4]>().read_unaligned();
                Neon(raw.map(|raw| vreinterpretq_f32_u32(vshll_n_u16::<16>(raw))))
            }
        }

        #[inline(always)]
        unsafe fn load_f16(from: *const u8) -> Self {
            // SAFETY: readable for 16 elements, by the trait's contract.
            unsafe { Neon(from.cast::<[uint16x4_t; 4]>().read_unaligned().map(widen_f16)) }
        }

        #[inline(always)]
        unsafe fn load_i8(from: *const u8) -> Self {
            // SAFETY: readable for 16 elements, by the trait's contract.
            unsafe {
                let [low, high] = from.cast::<[int8x8_t; 2]>().read_unaligned().map(|raw| vmovl_s8(raw));
                let quarters = [vget_low_s16(low), vget_high_s16(low), vget_low_s16(high), vget_high_s16(high)];
                Neon(quarters.map(|raw| vcvtq_f32_s32(vmovl_s16(raw))))
            }
        }

        #[inline(always)]
        unsafe fn store(self, to: *mut f32) {
            // SAFETY: writable for 16 elements, by the trait's contract.
            unsafe { to.cast::<[float32x4_t; 4]>().write_unaligned(self.0) }
        }

        #[inline(always)]
        unsafe fn times(self, x: Self) -> Self {
            // SAFETY: every AArch64 machine has NEON.
            unsafe { Neon(from_fn(|at| vmulq_f32(self.0[at], x.0[at]))) }
        }

        #[inline(always)]
        unsafe fn add_product(self, x: Self, w: Self) -> Self {
            // SAFETY: every AArch64 machine has NEON.
            unsafe { Neon(from_fn(|at| vfmaq_f32(self.0[at], x.0[at], w.0[at]))) }
        }

        #[inline(always)]
        unsafe fn sum(self) -> f32 {
            // SAFETY: every AArch64 machine has NEON.
            unsafe {
                let [a, b, c, d] = self.0;
                let quarter = vaddq_f32(vaddq_f32(a, c), vaddq_f32(b, d));
                vpadds_f32(vadd_f32(vget_low_f32(quarter), vget_high_f32(quarter)))
            }
        }
    }

    #[inline(always)]
    fn widen_f16(raw: uint16x4_t) -> float32x4_t {
        let wide;
        // SAFETY: every AArch64 machine has the instruction, which touches these registers only.
        unsafe { asm!("fcvtl {:v}.4s, {:v}.4h", lateout(vreg) wide, in(vreg) raw, options(pure, nomem, nostack)) };
        wide
    }
}
