//! Order-independent fixed-point sums of weighted expert outputs.
//!
//! Each weighted output is rounded to a multiple of its row's [`SumStep`], and the multiples are added as integers.
//! Each host can thus return one partial sum, and the total has the same bits for every placement. The step is finer
//! than the f32 values that the total is added to (docs/design/kernels.md).
//!
//! The integers stay below 2^53, where f64 addition is exact.

use coel_kernels::cpu::{primitives::add_whole, rows::RowPool};
use coel_weights::isa::Isa;

use super::codec::vectorized;

/// Number of bits by which the step is below the magnitude of the row's values.
pub const FINER_BITS: i32 = 22;
/// Margin of [`SumStep::below_normed`]: a sum keeps its precision down to this many bits below the mean square of the
/// experts' input.
pub const NORMED_MARGIN_BITS: i32 = 6;
/// The f32 exponent bias.
const BIAS: i32 = 127;
/// The largest magnitude of a step's exponent. It keeps the step and its inverse within f32's range.
const EXPONENT_MAX: i32 = 120;

/// The fixed-point unit of a row's outputs: a power of two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SumStep(i8);

impl SumStep {
    /// The step for outputs that are added to `residual`.
    ///
    /// It follows the mean exponent of the nonzero values, which is robust to outliers. Exponents are integers, so
    /// every device computes the same step.
    pub fn below(residual: &[f32]) -> Self {
        let mut sum = 0u32;
        let mut count = 0u32;
        for value in residual {
            let exponent = (value.to_bits() >> 23) & 0xff;
            sum += exponent;
            count += u32::from(exponent > 0);
        }
        // An all-zero row is treated as having magnitude one.
        let mean = sum.checked_div(count).map_or(BIAS, |mean| mean as i32);
        Self((mean - BIAS - FINER_BITS).clamp(-EXPONENT_MAX, EXPONENT_MAX) as i8)
    }

    /// The step for a sum that is RMS-normalized with `eps` before it is added to the residual. The residual's
    /// magnitude is irrelevant in that case.
    ///
    /// An expert multiplies two projections of its `input`, so its output grows with the input's mean square. The step
    /// follows that, with a margin for small weights. A sum below `sqrt(eps)` is not scaled up further and needs no
    /// finer step.
    pub fn below_normed(input: &[f32], eps: f32) -> Self {
        let mean_square = input.iter().map(|value| value * value).sum::<f32>() / input.len() as f32;
        let magnitude = (mean_square / (1 << NORMED_MARGIN_BITS) as f32).max(eps.sqrt());
        Self::below(&[magnitude])
    }

    /// Multiplies the step by `2^bits`.
    pub(crate) fn coarser(self, bits: i32) -> Self {
        Self((i32::from(self.0) + bits).clamp(-EXPONENT_MAX, EXPONENT_MAX) as i8)
    }

    /// The binary exponent, as sent on the wire.
    pub fn exponent(self) -> i8 {
        self.0
    }

    /// `None` if the exponent is out of range.
    pub fn from_exponent(exponent: i8) -> Option<Self> {
        (-EXPONENT_MAX..=EXPONENT_MAX).contains(&i32::from(exponent)).then_some(Self(exponent))
    }

    pub(crate) fn value(self) -> f32 {
        f32::from_bits(((i32::from(self.0) + BIAS) as u32) << 23)
    }
}

/// Per-row partial sums of weighted expert outputs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExpertSums {
    width: usize,
    steps: Vec<SumStep>,
    /// Multiples of the row's step, `[n, width]`.
    multiples: Vec<f64>,
    added: usize,
}

impl ExpertSums {
    /// Zeroed sums, with one row per step.
    pub fn new(steps: Vec<SumStep>, width: usize) -> Self {
        Self { width, multiples: vec![0.0; steps.len() * width], steps, added: 0 }
    }

    /// Wraps partial sums of `added` outputs, given as `multiples [n, width]` of the steps. `None` if the length does
    /// not match.
    pub fn from_multiples(steps: Vec<SumStep>, width: usize, multiples: Vec<f64>, added: usize) -> Option<Self> {
        (steps.len().checked_mul(width) == Some(multiples.len())).then_some(Self { width, steps, multiples, added })
    }

    pub fn rows(&self) -> usize {
        self.steps.len()
    }

    pub fn width(&self) -> usize {
        self.width
    }

    /// Number of outputs that were added.
    pub fn added(&self) -> usize {
        self.added
    }

    /// `[n, width]`, all integers.
    pub fn multiples(&self) -> &[f64] {
        &self.multiples
    }

    /// Adds an expert's `output [width]` for a row.
    pub fn add(&mut self, row: usize, weight: f32, output: &[f32]) {
        let sums = &mut self.multiples[row * self.width..][..self.width];
        add_whole(Isa::best(), sums, weight, self.steps[row].value().recip(), output);
        self.added += 1;
    }

    /// Adds `other`, whose rows map to `rows` of this sum. Its steps must be equal or coarser.
    pub fn join(&mut self, rows: impl IntoIterator<Item = usize>, other: &Self) {
        let other_rows = other.steps.iter().zip(other.multiples.chunks_exact(self.width));
        for (row, (step, others)) in rows.into_iter().zip(other_rows) {
            debug_assert!(self.steps[row].0 <= step.0);
            let ratio = f64::from(step.value() / self.steps[row].value());
            let sums = &mut self.multiples[row * self.width..][..self.width];
            add_scaled(sums, others, ratio);
        }
        self.added += other.added;
    }

    /// A copy of one row, which counts no outputs as added.
    pub fn row(&self, row: usize) -> Self {
        let multiples = self.multiples[row * self.width..][..self.width].to_vec();
        Self { width: self.width, steps: vec![self.steps[row]], multiples, added: 0 }
    }

    /// The sums as f32, `[n, width]`, each rounded once.
    pub fn total(&self) -> Vec<f32> {
        self.total_on(RowPool::default())
    }

    /// [`total`](Self::total) on several threads.
    pub fn total_on(&self, pool: RowPool<'_>) -> Vec<f32> {
        pool.build([self.rows(), self.width], |row, totals: &mut [f32]| {
            let step = f64::from(self.steps[row].value());
            for (total, sum) in totals.iter_mut().zip(&self.multiples[row * self.width..]) {
                *total = (sum * step) as f32;
            }
        })
    }

    /// [`new`](Self::new) on several threads.
    pub fn new_on(pool: RowPool<'_>, steps: Vec<SumStep>, width: usize) -> Self {
        Self { width, multiples: pool.build([steps.len(), width], |_, _| {}), steps, added: 0 }
    }

    /// Adds each term to its row of `tiles`, in parallel over the rows.
    pub fn add_on(pool: RowPool<'_>, tiles: Vec<&mut Self>, mut terms: Vec<SumTerm<'_>>) {
        terms.sort_by_key(|term| term.place);
        let mut by_row = terms.chunk_by(|a, b| a.place == b.place).peekable();
        let mut rows = Vec::new();
        for (tile, Self { width, steps, multiples, added }) in tiles.into_iter().enumerate() {
            for (row, sums) in multiples.chunks_exact_mut(*width).enumerate() {
                if let Some(terms) = by_row.next_if(|terms| terms[0].place == (tile, row)) {
                    *added += terms.len();
                    rows.push((sums, steps[row].value().recip(), terms));
                }
            }
        }
        assert!(by_row.next().is_none(), "every term belongs to a row");
        // The mean number of values that are added to a row.
        let cost = terms.first().map_or(0, |term| term.output.len() * terms.len() / rows.len());
        let isa = Isa::best();
        pool.each(&mut rows, cost, |_, (sums, scale, terms)| {
            for term in *terms {
                add_whole(isa, sums, term.weight, *scale, term.output);
            }
        });
    }
}

/// Not generic, so that it is compiled with this crate's optimization level, whichever crate calls it.
#[inline(never)]
fn add_scaled(sums: &mut [f64], others: &[f64], ratio: f64) {
    vectorized(
        #[inline(always)]
        || {
            for (sum, other) in sums.iter_mut().zip(others) {
                *sum += other * ratio;
            }
        },
    );
}

/// An expert's output for one row.
pub struct SumTerm<'a> {
    /// The row's tile, and its index there.
    pub place: (usize, usize),
    pub weight: f32,
    pub output: &'a [f32],
}

#[cfg(test)]
mod tests {
    use coel_kernels::cpu::primitives::WHOLE_MAX;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn step_is_far_below_the_values_and_robust_to_outliers() {
        let ordinary: Vec<f32> = (0..256).map(|index| 1.0 + index as f32 / 256.0).collect();
        assert_eq!(SumStep::below(&ordinary).value(), 2f32.powi(-22));
        let mut massive = ordinary;
        massive[7] = 9_000.0;
        assert_eq!(SumStep::below(&massive).value(), 2f32.powi(-22));
        assert_eq!(SumStep::below(&[0.0; 4]).value(), 2f32.powi(-22));
        let odd = [&[0.0; 4][..], &[f32::MAX; 4], &[f32::NAN, f32::INFINITY], &[1e-45], &[]];
        for step in odd.map(SumStep::below) {
            assert_eq!(SumStep::from_exponent(step.exponent()), Some(step));
            assert!(step.value().recip().is_finite() && step.value() > 0.0);
        }
        assert_eq!(SumStep::from_exponent(i8::MIN), None);
    }

    #[test]
    fn non_finite_outputs_give_nan_and_huge_ones_are_clamped() {
        let mut sums = ExpertSums::new(vec![SumStep::below(&[1.0])], 3);
        sums.add(0, 1.0, &[f32::NAN, f32::INFINITY, f32::MAX]);
        sums.add(0, 1.0, &[1.0, -f32::MAX, 1.0]);
        let total = sums.total();
        assert!(total[0].is_nan() && total[1].is_nan());
        assert_eq!(sums.multiples()[2], f64::from(WHOLE_MAX) + 2f64.powi(22));
    }

    /// The largest error in a sum of eight outputs of about `size`, relative to the sum's RMS.
    fn normed_error(step: SumStep, weight: f32, size: f32) -> f64 {
        let output = |expert: usize| (0..64).map(move |at| size * ((expert * 64 + at) as f32).powi(2).sin());
        let (mut sums, mut exact) = (ExpertSums::new(vec![step], 64), [0.0; 64]);
        for expert in 0..8 {
            sums.add(0, weight, &Vec::from_iter(output(expert)));
            exact.iter_mut().zip(output(expert)).for_each(|(sum, value)| *sum += f64::from(weight * value));
        }
        let rms = (exact.iter().map(|sum| sum * sum).sum::<f64>() / 64.0 + 1e-6).sqrt();
        sums.total().into_iter().zip(exact).map(|(sum, exact)| (f64::from(sum) - exact).abs() / rms).fold(0.0, f64::max)
    }

    #[test]
    fn a_normed_sum_is_neither_clamped_nor_coarse() {
        for input in [0.01f32, 1.0, 300.0] {
            let step = SumStep::below_normed(&[input; 64], 1e-6);
            for gain in [1e-2, 1.0, 1e5] {
                let error = normed_error(step, 0.125, gain * input * input);
                assert!(error < 5e-6, "input {input}, gain {gain}: {error:e}");
            }
        }
        // A step based on the residual is either too coarse or causes clamping.
        assert!(normed_error(SumStep::below(&[500.0]), 0.125, 1e-2) > 1e-3);
        assert!(normed_error(SumStep::below(&[1e-3]), 0.125, 1e6) > 1e-3);
        for odd in [0.0, f32::NAN, f32::INFINITY, f32::MAX] {
            let step = SumStep::below_normed(&[odd], 0.0);
            assert_eq!(SumStep::from_exponent(step.exponent()), Some(step));
        }
    }

    #[test]
    fn weights_above_one_keep_sums_exact() {
        let step = SumStep::below(&[1.0]);
        assert!(normed_error(step, 2.5, 1e6) < 2e-7);
        // Terms are clamped after weighting, so no weight pushes a sum beyond f64's exact range.
        let mut sums = ExpertSums::new(vec![step], 1);
        (0..127).for_each(|_| sums.add(0, 2.5, &[1e30]));
        sums.add(0, 2.5, &[step.value() * 0.4]);
        assert_eq!(sums.multiples()[0] - 127.0 * f64::from(WHOLE_MAX), 1.0);
    }

    #[test]
    fn sums_on_a_pool_equal_those_added_one_by_one() {
        const WIDTH: usize = 1500;
        let steps = Vec::from_iter((1..10).map(|row| SumStep::below(&[row as f32])));
        let outputs = Vec::from_iter((0..40 * WIDTH).map(|at| (at as f32).sin()));
        let terms = || {
            outputs.chunks(WIDTH).enumerate().map(|(at, output)| SumTerm {
                place: (at % 2, at * at % 9),
                weight: 0.3,
                output,
            })
        };
        let mut expected = [(); 2].map(|()| ExpertSums::new(steps.clone(), WIDTH));
        terms().for_each(|term| expected[term.place.0].add(term.place.1, term.weight, term.output));
        for threads in [1, 2, 7, 64] {
            let mut kernels = coel_kernels::cpu::CpuKernels::new(Isa::best(), threads);
            let mut tiles = [(); 2].map(|()| ExpertSums::new_on(RowPool::of(&mut kernels), steps.clone(), WIDTH));
            ExpertSums::add_on(RowPool::of(&mut kernels), tiles.iter_mut().collect(), terms().collect());
            assert!(tiles == expected && tiles[1].total_on(RowPool::of(&mut kernels)) == expected[1].total());
        }
    }

    proptest! {
        #[test]
        fn sum_is_independent_of_order_and_partition(
            outputs in proptest::collection::vec((0usize..3, 0f32..1.0, -50f32..50.0, -1e-3f32..1e-3), 1..24),
            order in any::<u64>(),
            parts in 1usize..4,
        ) {
            let steps: Vec<SumStep> = [0.02f32, 1.0, 300.0].map(|value| SumStep::below(&[value])).into();
            let mut all = ExpertSums::new(steps.clone(), 2);
            outputs.iter().for_each(|(row, weight, a, b)| all.add(*row, *weight, &[*a, *b]));
            let mut shuffled = outputs.clone();
            shuffled.sort_by_key(|output| (output.2.to_bits() as u64).wrapping_mul(order | 1));
            let mut joined = ExpertSums::new(steps.clone(), 2);
            for part in shuffled.chunks(shuffled.len().div_ceil(parts)) {
                let mut sums = ExpertSums::new(steps.clone(), 2);
                part.iter().for_each(|(row, weight, a, b)| sums.add(*row, *weight, &[*a, *b]));
                joined.join(0..3, &sums);
            }
            prop_assert_eq!(&joined, &all);
            // As accurate as an f32 sum that is added to values of the row's magnitude.
            let exact = |row: usize| outputs.iter().filter(|o| o.0 == row).map(|o| f64::from(o.1 * o.2)).sum::<f64>();
            for (row, value) in [0.02, 1.0, 300.0].into_iter().enumerate() {
                let (total, exact) = (f64::from(all.total()[row * 2]), exact(row));
                let error = (total - exact).abs() - exact.abs() * 2f64.powi(-24);
                prop_assert!(error <= value * 24.0 * 2f64.powi(-22), "{} {}", total, exact);
            }
        }
    }
}
