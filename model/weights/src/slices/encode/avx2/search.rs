//! Searches the constants of eight groups at once, one group per 32-bit lane.
//!
//! A lane holds two adjacent weights as 16-bit fixed-point values ("places") between the group's minimum and maximum.
//! The high half of `place * span` is a position in 256ths of an 8-bit step, and its remainder modulo a step is the
//! distance to a level. Integer sums are order-independent, so only a candidate's few floats must be computed exactly
//! as in the portable encoder.

use std::arch::x86_64::*;

use super::VECTORS;
use crate::slices::{
    GROUP,
    constants::{self, LOWEST_ZERO, SCALE_MOST, ZERO_MOST, ZERO_STEP},
    encode::{EIGHT_WEIGHT, PLACES, SCALES, SPAN_MIN, ZERO_SEARCH_RADIUS},
};

/// Pairs of weights of a group.
const PAIRS: usize = GROUP / 2;

/// One group of each of eight rows.
pub(super) struct Groups {
    /// Two places per lane.
    places: [__m256i; PAIRS],
    min: __m256,
    range: __m256,
    /// Codes of the smallest scales that span the groups.
    least: __m256i,
    /// Mask of the all-zero groups.
    all_zero: __m256,
}

impl Groups {
    /// `None` if a group needs a larger scale than the format has.
    #[target_feature(enable = "avx2,f16c")]
    pub(super) fn of(weights: &[[f32; GROUP]; 8], min: __m256, max: __m256) -> Option<Self> {
        let zero = _mm256_setzero_ps();
        let range = _mm256_sub_ps(max, min);
        let span = _mm256_sub_ps(_mm256_max_ps(max, zero), _mm256_min_ps(min, zero));
        let all_zero = _mm256_cmp_ps::<_CMP_LT_OQ>(span, _mm256_set1_ps(SPAN_MIN));
        let least = constants::Avx2::scale_code(_mm256_mul_ps(span, _mm256_set1_ps(1.0 / 256.0)));
        if _mm256_movemask_epi8(_mm256_cmpgt_epi32(least, _mm256_set1_epi32(SCALE_MOST))) != 0 {
            return None;
        }
        let mut mins = [0.0f32; 8];
        let mut factors = [0.0f32; 8];
        let mut pairs = [[0u32; 8]; PAIRS];
        let has_range = _mm256_cmp_ps::<_CMP_GT_OQ>(range, zero);
        let per_range = _mm256_and_ps(_mm256_div_ps(_mm256_set1_ps(PLACES), range), has_range);
        // SAFETY: the arrays have eight elements each, the size of the store.
        unsafe {
            _mm256_storeu_ps(mins.as_mut_ptr(), min);
            _mm256_storeu_ps(factors.as_mut_ptr(), per_range);
        }
        for (row, weights) in weights.iter().enumerate() {
            let min = _mm256_set1_ps(mins[row]);
            let factor = _mm256_set1_ps(factors[row]);
            let place = |index: usize| {
                // SAFETY: `index` is below four, so eight floats at `8 * index` are inside the 32 of the array.
                let w = unsafe { _mm256_loadu_ps(weights.as_ptr().add(8 * index)) };
                _mm256_cvtps_epi32(_mm256_mul_ps(_mm256_sub_ps(w, min), factor))
            };
            let v: [__m256i; VECTORS] = std::array::from_fn(place);
            // The order of pairs does not matter: they are only added.
            for (half, packed) in
                [_mm256_packus_epi32(v[0], v[1]), _mm256_packus_epi32(v[2], v[3])].into_iter().enumerate()
            {
                let mut eight = [0u32; 8];
                // SAFETY: the array has 32 bytes, the size of the store.
                unsafe { _mm256_storeu_si256(eight.as_mut_ptr().cast(), packed) };
                for (into, pair) in pairs[8 * half..].iter_mut().zip(eight) {
                    into[row] = pair;
                }
            }
        }
        // SAFETY: each of the arrays has 32 bytes, the size of the load.
        let places = std::array::from_fn(|pair| unsafe { _mm256_loadu_si256(pairs[pair].as_ptr().cast()) });
        Some(Self { places, min, range, least, all_zero })
    }

    /// The best constants of each group, 32 bits each.
    #[target_feature(enable = "avx2,fma,f16c")]
    pub(super) fn best(&self) -> __m256i {
        let splat = |value: f32| _mm256_set1_ps(value);
        let mut lowest = splat(f32::INFINITY);
        let mut best = _mm256_setzero_ps();
        for scale_offset in 0..SCALES {
            let code = _mm256_add_epi32(self.least, _mm256_set1_epi32(scale_offset));
            let beyond = _mm256_castsi256_ps(_mm256_cmpgt_epi32(code, _mm256_set1_epi32(SCALE_MOST)));
            let scale_bits = _mm256_slli_epi32::<7>(code);
            let (s, _) = constants::Avx2::read(scale_bits, true);
            let min_level = _mm256_div_ps(self.min, s);
            let range_levels = _mm256_div_ps(self.range, s);
            // `middle` becomes the index of the zero point that leaves equal margins below and above the group.
            let margin = _mm256_mul_ps(_mm256_sub_ps(splat(255.0), range_levels), splat(0.5));
            let middle = _mm256_sub_ps(_mm256_sub_ps(margin, min_level), splat(LOWEST_ZERO));
            let middle = _mm256_div_ps(middle, splat(ZERO_STEP));
            let middle = _mm256_round_ps::<{ _MM_FROUND_TO_NEAREST_INT | _MM_FROUND_NO_EXC }>(middle);
            let squared = _mm256_mul_ps(s, s);
            for zero_offset in -ZERO_SEARCH_RADIUS..=ZERO_SEARCH_RADIUS {
                let zero = _mm256_add_ps(middle, splat(zero_offset as f32));
                let zero = _mm256_min_ps(_mm256_max_ps(zero, _mm256_setzero_ps()), splat(ZERO_MOST as f32));
                let found = _mm256_or_si256(scale_bits, _mm256_cvtps_epi32(zero));
                let cost = _mm256_mul_ps(self.cost(min_level, range_levels, zero), squared);
                let cost = _mm256_or_ps(cost, beyond); // NaN if the scale is out of range, so it never wins.
                let better = _mm256_cmp_ps::<_CMP_LT_OQ>(cost, lowest);
                lowest = _mm256_blendv_ps(lowest, cost, better);
                best = _mm256_blendv_ps(best, _mm256_castsi256_ps(found), better);
            }
        }
        _mm256_castps_si256(_mm256_andnot_ps(self.all_zero, best))
    }

    /// The weighted 4-bit and 8-bit error, in squared 256ths of a scale. `min_level` and `range_levels` are the group's
    /// minimum and range in levels, and `zero_index` selects the zero point.
    #[target_feature(enable = "avx2,f16c")]
    #[inline]
    fn cost(&self, min_level: __m256, range_levels: __m256, zero_index: __m256) -> __m256 {
        let step = _mm256_set1_ps(256.0);
        let zero = _mm256_add_ps(_mm256_set1_ps(LOWEST_ZERO), _mm256_mul_ps(_mm256_set1_ps(ZERO_STEP), zero_index));
        let at = _mm256_mul_ps(_mm256_add_ps(min_level, zero), step);
        let span = _mm256_mul_ps(range_levels, step);
        let nothing = _mm256_setzero_ps();
        // The rounding intervals of levels 0 to 255 reach from -128 to 255 * 256 + 128. Anything beyond is clipped.
        let below = _mm256_max_ps(_mm256_sub_ps(_mm256_set1_ps(-128.0), at), nothing);
        let above = _mm256_max_ps(_mm256_sub_ps(_mm256_add_ps(at, span), _mm256_set1_ps(65408.0)), nothing);
        let rounded = |value: __m256, least: f32, most: f32| {
            let clamped = _mm256_min_ps(_mm256_max_ps(value, _mm256_set1_ps(least)), _mm256_set1_ps(most));
            _mm256_cvtps_epi32(clamped)
        };
        let place = _mm256_add_epi32(rounded(at, -30000.0, 90000.0), _mm256_set1_epi32(128));
        let inside = self.rounding_error(twice(rounded(span, 0.0, 65535.0)), twice(place));
        _mm256_add_ps(_mm256_add_ps(_mm256_cvtepi32_ps(inside), clipping_error(below)), clipping_error(above))
    }

    /// The sum of squared distances to 4-bit levels, plus [`EIGHT_WEIGHT`] times that for 8-bit levels. `at` is the
    /// position of the group's minimum plus half a step, and the maximum is `span` further.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn rounding_error(&self, span: __m256i, at: __m256i) -> __m256i {
        let coarse_mask = _mm256_set1_epi16(4095);
        let coarse_middle = _mm256_set1_epi16(2048);
        let fine_mask = _mm256_set1_epi16(255);
        let fine_middle = _mm256_set1_epi16(128);
        let mut four = _mm256_setzero_si256();
        let mut eight = _mm256_setzero_si256();
        for places in self.places {
            let at = _mm256_add_epi16(_mm256_mulhi_epu16(places, span), at);
            let coarse = _mm256_sub_epi16(_mm256_and_si256(at, coarse_mask), coarse_middle);
            let fine = _mm256_sub_epi16(_mm256_and_si256(at, fine_mask), fine_middle);
            four = _mm256_add_epi32(four, _mm256_madd_epi16(coarse, coarse));
            eight = _mm256_add_epi32(eight, _mm256_madd_epi16(fine, fine));
        }
        _mm256_add_epi32(four, _mm256_mullo_epi32(eight, _mm256_set1_epi32(EIGHT_WEIGHT)))
    }
}

/// Broadcasts the low 16 bits of each lane to both halves.
#[target_feature(enable = "avx2")]
#[inline]
fn twice(values: __m256i) -> __m256i {
    let low = _mm256_and_si256(values, _mm256_set1_epi32(0xffff));
    _mm256_or_si256(low, _mm256_slli_epi32::<16>(values))
}

/// The clipping error of an extreme weight that is `beyond` the outermost level's rounding interval.
#[target_feature(enable = "avx2")]
#[inline]
fn clipping_error(beyond: __m256) -> __m256 {
    let each = _mm256_mul_ps(_mm256_set1_ps(EIGHT_WEIGHT as f32), _mm256_add_ps(beyond, _mm256_set1_ps(512.0)));
    _mm256_mul_ps(beyond, _mm256_add_ps(each, _mm256_set1_ps(8192.0)))
}
