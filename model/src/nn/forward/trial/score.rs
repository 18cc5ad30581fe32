//! Measures the differences between a device's rows and the CPU's, and tells faults from rounding.

use coel_common::router::{Route, Selector};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// A difference between two values is only resolved down to this share of them.
const RESOLUTION: f64 = 1e-2;
/// The number of inputs on which a row must be out of tolerance.
const DRAWS: u64 = 3;
/// The most that unlucky rounding can explain.
const ROUNDING_MAX: f32 = 0.2;
/// The error of a missing or non-finite value. JSON has no infinity.
const INVALID: f32 = f32::MAX;

/// The relative error that a block may have. It is larger if the block `rounds` its activations. With 8 bits, a
/// difference in the last bit can grow to a whole step. With f16 queries, the error grows with the scores.
pub(super) fn tolerance(rounds: bool) -> f32 {
    if rounds { 2e-2 } else { 2e-3 }
}

/// The Euclidean norm, which shows many small errors, and the maximum norm, which shows a single large one.
fn norms(values: impl Iterator<Item = f64>) -> [f64; 2] {
    let mut squares = 0.0_f64;
    let mut largest = 0.0_f64;
    for value in values {
        squares += value * value;
        largest = value.abs().max(largest);
    }
    [squares.sqrt(), largest]
}

/// The error of one block against the CPU.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Comparison {
    /// The block and the phase, such as `layer 3 attention, decode`.
    pub(crate) case: String,
    /// The relative error of the worst row.
    pub(crate) error: f32,
    pub(crate) tolerance: f32,
}

impl Comparison {
    pub(crate) fn passed(&self) -> bool {
        self.error <= self.tolerance
    }

    pub(crate) fn failure(&self) -> Option<String> {
        let Self { case, error, tolerance } = self;
        (!self.passed()).then(|| match *error {
            INVALID => format!("{case} gives invalid values where the CPU does not"),
            _ if *tolerance == 0.0 => format!("{case} is not bit-identical"),
            _ => format!("{case} differs from the CPU by {error:.1e} (the tolerance is {tolerance:.0e})"),
        })
    }
}

/// The errors of one block, by row.
#[derive(PartialEq)]
pub(super) struct Case {
    name: String,
    tolerance: f32,
    /// Whether the block ranks values, so that a near-tie can cause an error of any size.
    chooses: bool,
    errors: Vec<f32>,
    has_invalid_weights: bool,
}

impl Case {
    pub(super) fn choosing(&mut self, chooses: bool) -> &mut Self {
        self.chooses = chooses;
        self
    }

    /// Records a row's error. `None` if the row is invalid, which ends the trial.
    pub(super) fn add(&mut self, error: f32) -> Option<()> {
        self.errors.push(if error.is_finite() { error } else { INVALID });
        error.is_finite().then_some(())
    }

    /// Compares the device's `rows` with the CPU's, or the changes of both since `before`. `None` if either is not
    /// finite. For the CPU's rows that is the fault of the weights, and no error is recorded.
    pub(super) fn compare(&mut self, rows: usize, both: &[Vec<f32>; 2], before: Option<&[Vec<f32>; 2]>) -> Option<()> {
        const DEVICE: usize = 0;
        const CPU: usize = 1;
        const EUCLIDEAN: usize = 0;
        const MAXIMUM: usize = 1;
        self.check_reference(&both[CPU])?;
        if both[DEVICE].len() != both[CPU].len() || both[DEVICE].iter().any(|value| !value.is_finite()) {
            return self.add(f32::NAN);
        }
        let width = both[CPU].len() / rows;
        let change = |side: usize, at: usize| f64::from(both[side][at] - before.map_or(0.0, |it| it[side][at]));
        for row in 0..rows {
            let indices = row * width..(row + 1) * width;
            let error = norms(indices.clone().map(|at| change(DEVICE, at) - change(CPU, at)));
            let size = norms(indices.clone().map(|at| change(CPU, at)));
            let size_min = norms(indices.map(|at| RESOLUTION * f64::from(both[CPU][at])));
            // A row's error is the worse of its two norms.
            let relative = |norm: usize| error[norm] / size[norm].max(size_min[norm]).max(f64::MIN_POSITIVE);
            self.add(relative(EUCLIDEAN).max(relative(MAXIMUM)) as f32)?;
        }
        Some(())
    }

    /// Checks the `routes` that a device chose for a row's `logits`. `fixed` are the experts of a hashed router.
    pub(super) fn routes(
        &mut self,
        selector: &Selector,
        logits: &[f32],
        fixed: Option<&[u16]>,
        routes: &[Route],
    ) -> Option<()> {
        let experts = |routes: &[Route]| Vec::from_iter(routes.iter().map(|route| route.expert));
        let chosen = experts(routes);
        let is_ascending = chosen.is_sorted_by(|a, b| a < b);
        let is_in_range = chosen.last().is_some_and(|last| usize::from(*last) < logits.len());
        if !is_ascending || !is_in_range {
            return self.add(f32::NAN);
        }
        let expected = selector.route_to(&mut logits.to_vec(), fixed.unwrap_or(&chosen));
        let weights = |routes: &[Route]| Vec::from_iter(routes.iter().map(|route| route.weight));
        self.compare(1, &[weights(routes), weights(&expected)], None)?;
        if fixed.is_some() {
            return self.add(if experts(&expected) == chosen { 0.0 } else { f32::NAN });
        }
        // Any choice among nearly equal experts is right. The error is the lead of the best one that was left out.
        let mut ranks = logits.to_vec();
        selector.preferences(&mut ranks);
        self.check_reference(&ranks)?;
        let worst = chosen.iter().map(|expert| ranks[usize::from(*expert)]).fold(f32::MAX, f32::min);
        let others = (0..).zip(&ranks).filter(|(expert, _)| !chosen.contains(expert));
        let lead = others.map(|(_, rank)| rank - worst).fold(0.0, f32::max);
        let (low, high) = ranks.iter().fold((worst, worst), |(low, high), rank| (rank.min(low), rank.max(high)));
        let spread = (high - low).max(RESOLUTION as f32 * worst.abs()).max(f32::MIN_POSITIVE);
        self.add(lead / spread)
    }

    /// `None` if the reference `values` are not all finite, which is blamed on the weights.
    fn check_reference(&mut self, values: &[f32]) -> Option<()> {
        self.has_invalid_weights = values.iter().any(|value| !value.is_finite());
        (!self.has_invalid_weights).then_some(())
    }

    fn error(&self) -> f32 {
        self.errors.iter().copied().fold(0.0, f32::max)
    }

    /// Whether unlucky rounding or a near-tie could explain the largest error.
    fn may_be_chance(&self) -> bool {
        let error_limit = if self.chooses { INVALID } else { ROUNDING_MAX };
        self.error() < error_limit
    }
}

/// The cases of a trial on one input.
#[derive(Default, PartialEq)]
pub(super) struct Scores(Vec<Case>);

impl Scores {
    pub(super) fn case(&mut self, name: String, tolerance: f32) -> &mut Case {
        self.0.push(Case { name, tolerance, chooses: false, errors: Vec::new(), has_invalid_weights: false });
        self.0.last_mut().expect("a case was added")
    }

    /// Lowers each row's error to its error in `other`, a trial on another input. A case of `other` whose error cannot
    /// be chance replaces this one's.
    fn merge(&mut self, other: Self) {
        for (case, other_case) in self.0.iter_mut().zip(other.0) {
            if other_case.may_be_chance() {
                for (error, other_error) in case.errors.iter_mut().zip(other_case.errors) {
                    *error = error.min(other_error);
                }
            } else {
                *case = other_case;
            }
        }
    }

    /// Whether a case is out of tolerance, but chance could explain every error.
    fn is_doubtful(&self) -> bool {
        self.0.iter().any(|case| case.error() > case.tolerance) && self.0.iter().all(Case::may_be_chance)
    }
}

/// Draws inputs and records cases. `None` if it ended early.
type Trial<'a> = dyn FnMut(&mut ChaCha8Rng, &mut Scores) -> Option<()> + 'a;

/// The result of a trial.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) comparisons: Vec<Comparison>,
    /// False if invalid values or unreadable weights ended the trial early.
    pub(crate) is_complete: bool,
    /// Whether the CPU computed non-finite values.
    pub(crate) has_invalid_weights: bool,
}

impl Findings {
    /// Runs `trial`. Rounding and near-ties affect a row only for some inputs, and always in the same way. So a row
    /// that is out of tolerance is excused if the error repeats exactly, and the row is right for another input.
    pub(super) fn of(trial: &mut Trial<'_>) -> Self {
        let mut draw = |seed| {
            let mut scores = Scores::default();
            let is_complete = trial(&mut ChaCha8Rng::seed_from_u64(seed), &mut scores).is_some();
            (is_complete, scores)
        };
        let (is_complete, mut scores) = draw(0);
        if scores.is_doubtful() {
            let (_, repeated) = draw(0);
            if repeated == scores {
                for seed in 1..DRAWS {
                    let (_, other) = draw(seed);
                    scores.merge(other);
                    if !scores.is_doubtful() {
                        break;
                    }
                }
            }
        }
        let has_invalid_weights = scores.0.iter().any(|case| case.has_invalid_weights);
        let compared = scores.0.into_iter().filter(|case| !case.errors.is_empty());
        let comparisons = compared.map(|it| Comparison { error: it.error(), case: it.name, tolerance: it.tolerance });
        Self { comparisons: comparisons.collect(), is_complete, has_invalid_weights }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a trial passes if its runs have these errors in two rows.
    fn passes(chooses: bool, runs: &[[f32; 2]]) -> bool {
        let mut runs = runs.iter();
        let findings = Findings::of(&mut |_, scores| {
            let case = scores.case(String::new(), 0.01).choosing(chooses);
            runs.next().unwrap().iter().try_for_each(|error| case.add(*error))
        });
        assert_eq!(runs.len(), 0);
        findings.comparisons[0].passed()
    }

    #[test]
    fn only_errors_that_chance_explains_are_excused() {
        let (right, first, second, gross) = ([0.0; 2], [0.05, 0.0], [0.0, 0.05], [0.9, 0.0]);
        assert!(passes(false, &[right]));
        assert!(passes(false, &[first, first, first, second]));
        assert!(!passes(false, &[first; 4]), "the row is wrong for every input");
        assert!(!passes(false, &[first, right]), "the device is not deterministic");
        assert!(!passes(false, &[gross]) && passes(true, &[gross, gross, right]));
        assert!(!passes(true, &[[0.0, f32::NAN]]) && !passes(true, &[first, first, [0.0, f32::NAN]]));
    }

    fn error(record: impl FnOnce(&mut Case) -> Option<()>) -> f32 {
        let mut scores = Scores::default();
        record(scores.case(String::new(), 0.0));
        scores.0[0].error()
    }

    #[test]
    fn an_error_is_relative_to_the_output_of_the_block() {
        let before = [vec![8.0; 2], vec![8.0; 2]];
        let of = |found: &[f32], cpu: &[f32]| error(|it| it.compare(1, &[found.into(), cpu.into()], Some(&before)));
        assert_eq!(of(&[9.0, 9.5], &[9.0, 9.0]), 0.5);
        assert_eq!([of(&[9.0, f32::INFINITY], &[9.0; 2]), of(&[9.0], &[9.0; 2])], [INVALID; 2]);
        assert_eq!(of(&[f32::NAN; 2], &[9.0, f32::NAN]), 0.0, "the weights are at fault");
    }

    #[test]
    fn either_side_of_a_near_tie_is_right() {
        let (selector, logits) = (Selector::softmax(2, true), [3.0, 1.0, 1.000_001, -1.0]);
        let to = |chosen: [u16; 2]| selector.route_to(&mut logits.clone(), &chosen);
        let of = |routes: &[Route]| error(|case| case.routes(&selector, &logits, None, routes));
        assert!(of(&to([0, 1])) < 1e-6 && of(&to([0, 2])) == 0.0);
        assert!(of(&to([0, 3])) > 0.4 && of(&to([1, 2])) > 0.4);
        let even = |experts: [u16; 2]| of(&experts.map(|expert| Route { expert, weight: 0.5 }));
        assert!(even([0, 2]) > 0.4);
        assert_eq!([even([0, 0]), even([0, 4])], [INVALID; 2]);
    }
}
