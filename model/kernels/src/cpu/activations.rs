//! Int8 quantization of activations, the input of sliced and packed matrices.
//!
//! A row is quantized in groups of [`GROUP`] columns. With `a` the largest magnitude in a group, the scale is `d = a /
//! 127`, and a value becomes `x * (127 / a)` rounded to the nearest integer (ties to even), which is within +-127. Each
//! group also stores `d` and `d * (sum of its values)`. A group whose largest magnitude is below [`TINY`] is zero. A
//! group with a NaN or an infinity has `d = NaN`, which propagates to every output that reads it. Each step is exact or
//! a single IEEE operation, so all instruction sets give the same bits.
//!
//! The layout is `[groups, n, 32]`, so the rows of a tile are adjacent within each group and do not compete for the
//! same cache sets. A quantized group depends on its own 32 values alone.

use coel_weights::{
    isa::{Isa, Level},
    slices::GROUP,
};

use super::{
    isa::fetch_far,
    threads::{Pool, Shares},
};

/// A group with a smaller maximum is flushed to zero, because `127 / a` could overflow f32.
const TINY: f32 = 1e-35;

/// Rows per work item. Fewer are not worth a second thread.
const ROWS_PER_TASK: usize = 8;
/// Prefetch distance in each of those rows.
const GROUPS_AHEAD: usize = 2;

/// Rows of a batch, quantized.
#[derive(Debug, Default)]
pub struct Quantized {
    rows: usize,
    groups: usize,
    /// `[groups, rows]`
    values: Vec<Values>,
    /// `[groups, rows]`
    scales: Vec<Scale>,
    /// `[groups, rows]`
    halves: Vec<Halves>,
    /// `[groups, rows]`
    narrow: Vec<NarrowOffsets>,
}

/// Two i16 packed into a word, the first in the low bits. Without VNNI, a dot product is accumulated in such a pair of
/// *narrow sums*. Of every four columns, the first two go to the low sum and the last two to the high sum.
type Pair = u32;

/// Sums over each half of a group's values, for the packed types that have a scale per half group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Halves {
    /// -32 times the sums. A dot product starts from this value to cancel a bias of 32 in the levels.
    pub(super) offsets: [i32; 2],
    /// The sums themselves, which are multiplied by Q2_K's minimums.
    pub(super) sums: Pair,
}

/// Initial values of the narrow sums for each half of a group, modulo 2^16. They cancel the bias of stored levels.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NarrowOffsets {
    /// For levels with a bias of 32.
    pub(super) six_bits: [Pair; 2],
    /// For levels of up to [`Self::LEVEL_MAX`] with a bias of 64. Element 0 also holds the [`Self::CAN_OVERFLOW`] flag.
    pub(super) seven_bits: [Pair; 2],
}

impl NarrowOffsets {
    pub(super) const LEVEL_MAX: i8 = 43;
    /// Flag: a dot product over half a group may overflow the narrow sums. This is rare, since it takes eight values
    /// whose mean magnitude is 3/4 of the group's maximum.
    pub(super) const CAN_OVERFLOW: Pair = 1;
}

#[inline(always)]
fn summarize(isa: Isa, values: &Values) -> (Halves, NarrowOffsets) {
    // "Early" and "late" are the two halves of the group. Each has a low and a high narrow sum.
    let [[early_low, early_high, early_magnitudes @ ..], [late_low, late_high, late_magnitudes @ ..]] =
        match isa.level() {
            // SAFETY: an `Isa` proves CPU support.
            #[cfg(target_arch = "x86_64")]
            Level::Avx2 | Level::AvxVnni | Level::Avx512 => unsafe { narrow_sums_avx2(values) },
            _ => narrow_sums(values),
        };
    let largest = early_magnitudes[0].max(early_magnitudes[1]).max(late_magnitudes[0].max(late_magnitudes[1]));
    let can_overflow = largest > i16::MAX / i16::from(NarrowOffsets::LEVEL_MAX);
    let flag = if can_overflow { NarrowOffsets::CAN_OVERFLOW } else { 0 };
    let pair = |low: i16, high: i16| Pair::from(low as u16) | Pair::from(high as u16) << 16;
    let six_bits = [pair(-32 * early_low, -32 * early_high), pair(-32 * late_low, -32 * late_high)];
    // Twice the bias needs twice the offset. The mask keeps the low i16 from shifting into the high one.
    let [first, second] = six_bits.map(|pair| (pair & 0x7FFF_7FFF) << 1);
    let halves = Halves {
        offsets: [-32 * i32::from(early_low + early_high), -32 * i32::from(late_low + late_high)],
        sums: pair(early_low + early_high, late_low + late_high),
    };
    (halves, NarrowOffsets { six_bits, seven_bits: [first | flag, second] })
}

/// For each half of a group: the two narrow sums of its values, then the two narrow sums of their magnitudes.
fn narrow_sums(values: &Values) -> [[i16; 4]; 2] {
    [0, 16].map(|first| {
        // Viewing the half's sixteen values as a 4 x 4 matrix, this is column `at`.
        let column = |at: usize| [0, 4, 8, 12].map(|quad| i16::from(values.0[first + quad + at]));
        let sums: [i16; 4] = std::array::from_fn(|at| column(at).iter().sum());
        let magnitudes: [i16; 4] = std::array::from_fn(|at| column(at).map(i16::abs).iter().sum());
        [sums[0] + sums[1], sums[2] + sums[3], magnitudes[0] + magnitudes[1], magnitudes[2] + magnitudes[3]]
    })
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn narrow_sums_avx2(values: &Values) -> [[i16; 4]; 2] {
    use std::{arch::x86_64::*, mem::transmute};
    // SAFETY: both are 32 bytes, and every bit pattern is valid.
    let values = unsafe { transmute::<Values, __m256i>(*values) };
    let ones = _mm256_set1_epi8(1);
    let sums = _mm256_maddubs_epi16(ones, values);
    let magnitudes = _mm256_maddubs_epi16(ones, _mm256_abs_epi8(values));
    let both = _mm256_add_epi16(_mm256_unpacklo_epi32(sums, magnitudes), _mm256_unpackhi_epi32(sums, magnitudes));
    let both = _mm256_add_epi16(both, _mm256_unpackhi_epi64(both, both));
    // SAFETY: as above.
    let [first, _, second, _] = unsafe { transmute::<__m256i, [[i16; 4]; 4]>(both) };
    [first, second]
}

/// One group of one row.
#[derive(Clone, Copy)]
pub(super) struct Group<'a> {
    pub(super) values: &'a Values,
    pub(super) scale: &'a Scale,
    pub(super) halves: &'a Halves,
    pub(super) narrow: &'a NarrowOffsets,
}

/// The 32 values of a group of a row.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, align(32))]
pub struct Values(pub [i8; GROUP]);

/// The scale of a group of a row.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[repr(C)]
pub struct Scale {
    /// `d`
    pub step: f32,
    /// `d * (sum of the values)`
    pub sum: f32,
}

/// A read-only view of [`Quantized`] rows.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    rows: usize,
    groups: usize,
    values: &'a [Values],
    scales: &'a [Scale],
    halves: &'a [Halves],
    narrow: &'a [NarrowOffsets],
}

impl Quantized {
    /// Resizes to `rows` rows of `cols` values, a multiple of [`GROUP`]. The content is then unspecified.
    pub(crate) fn reset(&mut self, rows: usize, cols: usize) {
        assert!(cols.is_multiple_of(GROUP));
        self.rows = rows;
        self.groups = cols / GROUP;
        // The buffers never shrink, because growing them again would zero them on one thread.
        if self.groups * rows <= self.values.len() {
            return;
        }
        self.values.resize(self.groups * rows, Values::default());
        self.scales.resize(self.groups * rows, Scale::default());
        self.halves.resize(self.groups * rows, Halves::default());
        self.narrow.resize(self.groups * rows, NarrowOffsets::default());
    }

    /// Quantizes `x [n, cols]`.
    #[track_caller]
    pub fn fill(&mut self, pool: &mut Pool, isa: Isa, x: &[f32], cols: usize) {
        assert!(cols > 0 && x.len().is_multiple_of(cols));
        self.reset(x.len() / cols, cols);
        let slots = self.slots();
        pool.each(slots.rows.div_ceil(ROWS_PER_TASK), 1, |_, part| {
            // Iterate in layout order, so that whole cache lines are written.
            for group in 0..cols / GROUP {
                for row in part * ROWS_PER_TASK..slots.rows.min((part + 1) * ROWS_PER_TASK) {
                    let ahead = x.as_ptr().wrapping_add(row * cols + (group + GROUPS_AHEAD) * GROUP).cast::<u8>();
                    fetch_far(ahead);
                    fetch_far(ahead.wrapping_add(64));
                    // SAFETY: each row goes to one worker, and nothing is read until all have finished.
                    unsafe { slots.put(isa, group, row, &x[row * cols..].as_chunks().0[group]) };
                }
            }
        });
    }

    /// Replaces the contents with a copy of `rows` of `x`.
    pub(super) fn gather(&mut self, x: View<'_>, rows: &[u32]) {
        self.reset(rows.len(), x.groups * GROUP);
        for group in 0..x.groups {
            for (at, row) in (group * rows.len()..).zip(rows) {
                let (values, scale) = x.group(group, *row as usize);
                self.values[at] = Values(*values);
                self.scales[at] = scale;
                self.halves[at] = x.halves[group * x.rows + *row as usize];
                self.narrow[at] = x.narrow[group * x.rows + *row as usize];
            }
        }
    }

    /// A shared writer for workers that fill disjoint groups or rows.
    pub(super) fn slots(&mut self) -> Slots<'_> {
        Slots {
            rows: self.rows,
            values: Shares::of(&mut self.values),
            scales: Shares::of(&mut self.scales),
            halves: Shares::of(&mut self.halves),
            narrow: Shares::of(&mut self.narrow),
        }
    }

    pub fn view(&self) -> View<'_> {
        View {
            rows: self.rows,
            groups: self.groups,
            values: &self.values[..self.groups * self.rows],
            scales: &self.scales,
            halves: &self.halves,
            narrow: &self.narrow,
        }
    }
}

/// Write access to a [`Quantized`] for several workers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slots<'a> {
    rows: usize,
    values: Shares<'a, Values>,
    scales: Shares<'a, Scale>,
    halves: Shares<'a, Halves>,
    narrow: Shares<'a, NarrowOffsets>,
}

impl Slots<'_> {
    /// Quantizes group `group` of row `row`.
    ///
    /// # Safety
    /// No other thread may access this group of this row during the call.
    pub(super) unsafe fn put(&self, isa: Isa, group: usize, row: usize, x: &[f32; GROUP]) {
        let at = group * self.rows + row;
        // SAFETY: the caller has exclusive access to this group of this row.
        let (values, scale, halves, narrow) = unsafe {
            (self.values.part(at, 1), self.scales.part(at, 1), self.halves.part(at, 1), self.narrow.part(at, 1))
        };
        scale[0] = quantize(isa, x, &mut values[0]);
        (halves[0], narrow[0]) = summarize(isa, &values[0]);
    }
}

impl<'a> View<'a> {
    pub fn rows(&self) -> usize {
        self.rows
    }

    pub fn groups(&self) -> usize {
        self.groups
    }

    /// Values and scale of a group of a row.
    pub fn group(&self, group: usize, row: usize) -> (&'a [i8; GROUP], Scale) {
        assert!(row < self.rows);
        let at = group * self.rows + row;
        (&self.values[at].0, self.scales[at])
    }

    /// The group at index `group * rows + row`.
    ///
    /// # Safety
    /// The view has that group and that row.
    #[inline(always)]
    pub(super) unsafe fn at(&self, index: usize) -> Group<'a> {
        // SAFETY: the slices have at least `groups * rows` entries.
        unsafe {
            let values = self.values.get_unchecked(index);
            let scale = self.scales.get_unchecked(index);
            Group { values, scale, halves: self.halves.get_unchecked(index), narrow: self.narrow.get_unchecked(index) }
        }
    }

    pub(super) fn as_ptrs(&self) -> (*const Values, *const Scale) {
        (self.values.as_ptr(), self.scales.as_ptr())
    }
}

/// Quantizes one group.
pub fn quantize(isa: Isa, x: &[f32; GROUP], values: &mut Values) -> Scale {
    match isa.level() {
        Level::Portable => quantize_body(x, values),
        // SAFETY: an `Isa` proves CPU support.
        #[cfg(target_arch = "x86_64")]
        Level::Avx2 | Level::AvxVnni => unsafe { quantize_avx2(x, values) },
        // SAFETY: as above.
        #[cfg(target_arch = "x86_64")]
        Level::Avx512 => unsafe { quantize_avx512(x, values) },
        #[cfg(target_arch = "aarch64")]
        Level::Neon | Level::I8mm => quantize_body(x, values),
    }
}

/// [`quantize_body`] with four AVX2 vectors. The conversion to integers rounds ties to even.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn quantize_avx2(x: &[f32; GROUP], values: &mut Values) -> Scale {
    use std::{arch::x86_64::*, mem::transmute};
    // SAFETY: both are 128 bytes, and every bit pattern is valid.
    let [a, b, c, d] = unsafe { transmute::<[f32; GROUP], [__m256i; 4]>(*x) };
    let mask = _mm256_set1_epi32(MAGNITUDE as i32);
    let larger = |a, b| _mm256_max_epi32(_mm256_and_si256(a, mask), _mm256_and_si256(b, mask));
    let largest = _mm256_max_epi32(larger(a, b), larger(c, d));
    let largest = _mm_max_epi32(_mm256_castsi256_si128(largest), _mm256_extracti128_si256::<1>(largest));
    let largest = _mm_max_epi32(largest, _mm_shuffle_epi32::<0b1110>(largest));
    let largest = _mm_cvtsi128_si32(_mm_max_epi32(largest, _mm_shuffle_epi32::<1>(largest)));
    let Some((step, scale)) = scales(largest as u32) else {
        return quantize_body(x, values);
    };
    // SAFETY: each load is eight of the array's floats, and the transmuted types are 32 bytes, and every bit pattern is
    // valid.
    unsafe {
        let round =
            |at: usize| _mm256_cvtps_epi32(_mm256_mul_ps(_mm256_loadu_ps(x.as_ptr().add(at)), _mm256_set1_ps(scale)));
        let packed =
            _mm256_packs_epi16(_mm256_packs_epi32(round(0), round(8)), _mm256_packs_epi32(round(16), round(24)));
        // Packing works within 128-bit halves, so the runs of four values are put back in order.
        *values = transmute::<__m256i, Values>(_mm256_permutevar8x32_epi32(
            packed,
            _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7),
        ));
        // `vpsadbw` adds unsigned bytes, so each of the 32 values is first raised by 128.
        let sums = _mm256_sad_epu8(_mm256_xor_si256(packed, _mm256_set1_epi8(i8::MIN)), _mm256_setzero_si256());
        let sum = transmute::<__m256i, [i64; 4]>(sums).iter().sum::<i64>() - 32 * 128;
        Scale { step, sum: step * sum as f32 }
    }
}

/// [`quantize_body`] with two AVX-512 vectors. The conversion to integers rounds ties to even.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl")]
fn quantize_avx512(x: &[f32; GROUP], values: &mut Values) -> Scale {
    use std::arch::x86_64::*;
    let mask = _mm512_set1_epi32(MAGNITUDE as i32);
    // SAFETY: the array has 32 floats: two loads of sixteen.
    let halves = unsafe { [_mm512_loadu_ps(x.as_ptr()), _mm512_loadu_ps(x.as_ptr().add(16))] };
    let [low, high] = halves.map(|half| _mm512_and_si512(_mm512_castps_si512(half), mask));
    let Some((step, scale)) = scales(_mm512_reduce_max_epi32(_mm512_max_epi32(low, high)) as u32) else {
        return quantize_body(x, values);
    };
    let scale = _mm512_set1_ps(scale);
    let [low, high] = halves.map(|half| _mm512_cvtps_epi32(_mm512_mul_ps(half, scale)));
    let packed = _mm256_set_m128i(_mm512_cvtsepi32_epi8(high), _mm512_cvtsepi32_epi8(low));
    // SAFETY: `values` has 32 bytes, the size of the store.
    unsafe { _mm256_storeu_si256(values.0.as_mut_ptr().cast(), packed) };
    Scale { step, sum: step * _mm512_reduce_add_epi32(_mm512_add_epi32(low, high)) as f32 }
}

/// Clears the sign bit of an f32.
const MAGNITUDE: u32 = 0x7FFF_FFFF;

/// `d` and `127 / a`, given the bits of the largest magnitude `a`. `None` if `a` is below [`TINY`] or not finite.
#[inline(always)]
fn scales(largest_bits: u32) -> Option<(f32, f32)> {
    let largest = f32::from_bits(largest_bits);
    if (TINY..f32::INFINITY).contains(&largest) { Some((largest / 127.0, 127.0 / largest)) } else { None }
}

#[inline(always)]
fn quantize_body(x: &[f32; GROUP], values: &mut Values) -> Scale {
    // Magnitudes have the same order as their bit patterns, in which infinity and NaN are the largest.
    let largest = x.iter().fold(0, |largest, x| largest.max(x.to_bits() & MAGNITUDE));
    let Some((step, scale)) = scales(largest) else {
        *values = Values::default();
        let step = if f32::from_bits(largest).is_finite() { 0.0 } else { f32::NAN };
        return Scale { step, sum: step };
    };
    // Adding 1.5 * 2^23 rounds to an integer, ties to even, which is then found in the low bits.
    const ROUND: f32 = 12_582_912.0;
    let mut sum = 0;
    for (value, x) in values.0.iter_mut().zip(x) {
        // The result is at most 127, since the division and the product each round by at most half an ulp.
        let rounded = (x * scale + ROUND).to_bits() as i32 - ROUND.to_bits() as i32;
        sum += rounded;
        *value = rounded as i8;
    }
    Scale { step, sum: step * sum as f32 }
}
