//! Samples a token from a large vocabulary without sorting it or computing an exact `exp` for each token.
//!
//! One pass sums approximate weights over groups of tokens that are adjacent in the order of the draw: by id, or by
//! score under top-p. Only the groups that contain the top-p cutoff and the draw are then examined token by token. The
//! error of the sums is bounded, so the result is exact unless a target lies within that bound of the boundary between
//! two tokens. In that case there is no result, and the caller computes every weight. With 250,000 equally likely
//! tokens, that happens in fewer than one draw in a thousand.

use std::f64::consts::{LN_2, LOG2_E};

use super::{
    scores::{BLOCK, Candidate, LANES, Scores},
    vectors::vectorized,
};

/// The number of groups when tokens are grouped by score. Their sums fit the L1 cache.
const BANDS: usize = 2048;
/// The relative error of [`exp2`].
const WEIGHT_ERROR: f64 = 3e-10;
/// The argument at which [`exp2`] is exactly zero.
const ZERO_EXPONENT: f64 = -1023.0;
/// A weight below this is smaller than the rounding error of any sum that includes the best token's weight.
const NEGLIGIBLE: f64 = 1e-17;

/// The token at the quantile `uniform` of the filtered distribution, or `None` if the approximation's error could
/// change the result.
pub(super) fn draw(scores: &Scores<'_>, temperature: f32, top_p: f32, min_p: f32, uniform: f64) -> Option<u32> {
    if !scores.best.is_finite() {
        return None;
    }
    // The lowest score whose weight reaches `weight`.
    let floor_for = |weight: f64| lowest_score(|score| scores.weight(score, temperature) >= weight.max(NEGLIGIBLE));
    let floor = floor_for(min_p.into());
    let bands = (top_p < 1.0).then(|| Bands::of(scores));
    // Top-p is a share of all tokens, including those that min-p drops afterwards.
    let summed_floor = if bands.is_some() { floor_for(0.0) } else { floor };
    let groups = Groups::new(scores, temperature, summed_floor, bands);
    let mut total = groups.total;
    if let Some(bands) = bands {
        let (last, top_p_total) = groups.locate(f64::from(top_p) * total)?;
        total = top_p_total;
        if last.score < floor {
            // Min-p drops more tokens than top-p does, so sum the weights down to its floor instead.
            let band = bands.index(floor);
            let kept = groups.members(band).into_iter().filter(|it| it.score >= floor);
            total =
                groups.sums[..band].iter().copied().chain(kept.map(|it| scores.weight(it.score, temperature))).sum();
        }
    }
    groups.locate(uniform * total).map(|(drawn, _)| drawn.token)
}

/// The lowest finite score for which the monotonic predicate `holds` is true, or infinity if there is none.
fn lowest_score(holds: impl Fn(f32) -> bool) -> f32 {
    // Binary search over the ranks of floats: a rank is the bits of the magnitude, with the float's sign.
    let score = |rank: i32| f32::from_bits(rank.unsigned_abs()).copysign(rank as f32);
    let mut high = f32::INFINITY.to_bits().cast_signed();
    let mut low = -high;
    while low + 1 < high {
        let middle = low.midpoint(high);
        if holds(score(middle)) {
            high = middle;
        } else {
            low = middle;
        }
    }
    score(high)
}

/// Divides scores into equally wide ranges, highest first. The first and the last range are unbounded.
#[derive(Clone, Copy)]
struct Bands {
    top: f32,
    /// Bands per unit of score.
    per_unit: f32,
}

impl Bands {
    /// Fits the bands to a sample of the scores, so that outliers do not crowd the other scores into one band. The fit
    /// affects only speed, not the token drawn.
    fn of(scores: &Scores<'_>) -> Self {
        let mut sample: Vec<_> = scores.blocks.iter().map(|block| block[0]).filter(|score| score.is_finite()).collect();
        let top = sample.iter().copied().reduce(f32::max).unwrap_or(scores.best);
        let outliers = sample.len() / 128;
        sample.push(top);
        let bottom = *sample.select_nth_unstable_by(outliers, f32::total_cmp).1;
        Self { top, per_unit: (BANDS as f32 / (top - bottom).abs()).clamp(f32::MIN_POSITIVE, f32::MAX) }
    }

    #[inline(always)]
    fn index(self, score: f32) -> usize {
        // Adding 2^23 leaves the rounded index in the lowest bits. A cast would not be vectorized.
        let band = ((self.top - score) * self.per_unit).clamp(0.0, (BANDS - 1) as f32);
        (band + (1 << 23) as f32).to_bits() as usize % BANDS
    }
}

/// The tokens with a score of at least `floor`, grouped by `bands`, or by block if that is `None`.
struct Groups<'a> {
    scores: &'a Scores<'a>,
    temperature: f32,
    floor: f32,
    bands: Option<Bands>,
    sums: Vec<f64>,
    total: f64,
}

impl<'a> Groups<'a> {
    fn new(scores: &'a Scores<'a>, temperature: f32, floor: f32, bands: Option<Bands>) -> Self {
        let mut groups = Self { scores, temperature, floor, bands, sums: Vec::new(), total: 0.0 };
        vectorized(
            #[inline(always)]
            |has_fma| if has_fma { groups.sum::<true>() } else { groups.sum::<false>() },
        );
        groups
    }

    #[inline(always)]
    fn sum<const FMA: bool>(&mut self) {
        let Self { scores, temperature, floor, bands, .. } = *self;
        let best = f64::from(scores.best);
        let scale = LOG2_E / f64::from(temperature);
        let mut sums = vec![0.0; if bands.is_some() { BANDS } else { scores.blocks.len() }];
        let mut weights = [0.0; BLOCK];
        let mut indices = [0u32; BLOCK];
        let mut padded = [f32::NEG_INFINITY; BLOCK];
        for (index, block) in scores.blocks.iter().enumerate() {
            if scores.maxima[index] < floor {
                continue;
            }
            let block = block.first_chunk::<BLOCK>().unwrap_or_else(|| {
                padded[..block.len()].copy_from_slice(block);
                &padded
            });
            // `weights` holds the exponents first.
            for at in 0..BLOCK {
                weights[at] = if block[at] >= floor { (f64::from(block[at]) - best) * scale } else { ZERO_EXPONENT };
            }
            for weight in &mut weights {
                *weight = exp2::<FMA>(*weight);
            }
            if let Some(bands) = bands {
                for at in 0..BLOCK {
                    indices[at] = bands.index(block[at]) as u32;
                }
                let sums = &mut sums[..BANDS];
                for at in 0..BLOCK {
                    sums[indices[at] as usize % BANDS] += weights[at];
                }
            } else {
                let mut lanes = [0.0; LANES];
                for chunk in weights.as_chunks::<LANES>().0 {
                    for lane in 0..LANES {
                        lanes[lane] += chunk[lane];
                    }
                }
                sums[index] = std::hint::black_box(lanes).iter().sum();
            }
        }
        (self.total, self.sums) = (sums.iter().sum(), sums);
    }

    /// The tokens of a group, in the order of the draw.
    fn members(&self, group: usize) -> Vec<Candidate> {
        let Some(bands) = self.bands else {
            return self.scores.block(group).filter(|it| it.score >= self.floor).collect();
        };
        // Bands descend, so a band's lower bound is the upper bound of the next one.
        let upper_bound = |band| lowest_score(|score| bands.index(score) < band);
        self.scores.within(upper_bound(group + 1).max(self.floor)..upper_bound(group))
    }

    /// The token at which the running sum of weights exceeds `target`, and that sum. `None` if the approximation's
    /// error could change the token.
    fn locate(&self, target: f64) -> Option<(Candidate, f64)> {
        // The target and the sum each carry the weights' error, plus half an epsilon per addition both here and in the
        // exact computation. The rounding term is doubled to cover the negligible weights that were left out.
        let slack = self.total * (2.0 * WEIGHT_ERROR + 4.0 * (self.scores.count + BANDS) as f64 * f64::EPSILON);
        let mut before = 0.0;
        let mut group = 0;
        while before + self.sums.get(group)? <= target {
            before += self.sums[group];
            group += 1;
        }
        // In score order, the first token has no lower boundary: not even a negligible token precedes it.
        let is_first = |before| before == 0.0 && self.bands.is_some();
        for member in self.members(group) {
            let after = before + self.scores.weight(member.score, self.temperature);
            if after > target {
                let is_certain = (target - before > slack || is_first(before)) && after - target > slack;
                return is_certain.then_some((member, after));
            }
            before = after;
        }
        None
    }
}

/// `2^x` for `x` from -1000 to 0: a power of two, times the Taylor series of the remainder.
#[inline(always)]
fn exp2<const FMA: bool>(x: f64) -> f64 {
    const SERIES: [f64; 9] = {
        let mut terms = [1.0; 9];
        let mut power = 1;
        while power < terms.len() {
            terms[power] = terms[power - 1] * LN_2 / power as f64;
            power += 1;
        }
        terms
    };
    // Adding this leaves the biased exponent of the nearest power in the lowest bits.
    const ROUNDER: f64 = ((1u64 << 52) + 1023) as f64;
    let rounded = x + ROUNDER;
    let rest = x - (rounded - ROUNDER);
    // Estrin's scheme, whose chain of dependent operations is half as long as Horner's.
    let mul_add = |a: f64, b: f64, c: f64| if FMA { a.mul_add(b, c) } else { a * b + c };
    let square = rest * rest;
    let pair = |at: usize| mul_add(SERIES[at + 1], rest, SERIES[at]);
    let high = mul_add(mul_add(SERIES[8], square, pair(6)), square, pair(4));
    let sum = mul_add(high, square * square, mul_add(pair(2), square, pair(0)));
    sum * f64::from_bits(rounded.to_bits() << 52)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approximate_weights_stay_within_their_error_bound() {
        for x in (0..60 * 1024).map(|step| f64::from(step) / -1024.0) {
            for found in [exp2::<false>(x), exp2::<true>(x)] {
                assert!((found / x.exp2() - 1.0).abs() < 0.95 * WEIGHT_ERROR, "{x}");
            }
        }
    }
}
