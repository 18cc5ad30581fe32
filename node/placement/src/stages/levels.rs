//! The order in which a model's trunk and experts gain precision, and the expected loss at each step.
//!
//! Nested slices use a fixed order, because Q8 has 256 times less error than Q4. The rungs of a ladder are closer
//! together, so it pays to leave the coldest experts at the lowest rung until the trunk has reached the highest. A
//! ladder's levels are therefore the Pareto front of bytes and expected loss. The front uses calibration data only, so
//! traffic never changes a trunk's precision.

use coel_store::Precision;

use crate::budget::ModelSizes;
use crate::experts::loss::{DEFAULT_LOSS, ExpectedLoss, RungErrors, trunk_weight};
use crate::experts::upgrade::ranked_steps;

/// The `fill` at which all experts are at their best precision. At 0 they are at their lowest, and at 1 at Q8.
pub(super) const FILL_MAX: f64 = 2.0;
/// The number of fill steps between two adjacent rungs of a ladder.
const FILLS: u32 = 64;

/// The steps of one model. Arrays are in the order of [`Precision::ALL`].
#[derive(Debug)]
pub(super) struct Levels {
    /// The trunk and the fill of each step, from the lowest to the best.
    pub order: Vec<(Precision, f64)>,
    /// The weight error of the experts and of the trunk at each precision.
    pub errors: RungErrors,
    expert_bytes: [f64; 3],
    /// [`Self::effective_fill`] at each fill of a ladder.
    effective: Vec<f64>,
}

impl Levels {
    pub fn new(sizes: &ModelSizes, loss: &ExpectedLoss) -> Self {
        let mut expert_bytes = Precision::ALL.map(|precision| sizes.experts_bytes(precision) as f64);
        let Some(errors) = RungErrors::of(sizes.rungs()) else {
            let q8 = (0..=16).map(|step| (Precision::Q8, f64::from(step) / 16.0));
            let exact = (8..=16).map(|step| (Precision::Exact, f64::from(step) / 8.0));
            let order = [(Precision::Q4, 0.0)].into_iter().chain(q8).chain(exact).collect();
            let sliced = [DEFAULT_LOSS.q4, DEFAULT_LOSS.q8, 0.0].map(f64::from);
            let errors = RungErrors { experts: sliced, trunk: sliced };
            return Self { order, errors, expert_bytes, effective: Vec::new() };
        };
        if sizes.lacks_middle_rung() {
            expert_bytes[1] = expert_bytes[0];
        }
        let mut levels = Self { order: Vec::new(), errors, expert_bytes, effective: Vec::new() };
        let curve = levels.error_curve(sizes, &loss.for_trunks(sizes));
        let [low, middle, high] = errors.experts;
        let effective = curve.iter().map(|&(_, error)| {
            if error > middle { (low - error) / (low - middle) } else { 1.0 + (middle - error) / (middle - high) }
        });
        levels.order = levels.front(sizes, &curve);
        levels.effective = effective.collect();
        levels
    }

    /// The bytes of all experts at `fill`.
    pub fn expert_bytes(&self, fill: f64) -> u64 {
        let low = self.expert_bytes[fill.floor() as usize];
        let high = self.expert_bytes[fill.ceil() as usize];
        (low + fill.fract() * (high - low)) as u64
    }

    /// The fill at which upgrading randomly chosen experts gives the same loss as upgrading the most important ones to
    /// `fill`.
    pub fn effective_fill(&self, fill: f64) -> f64 {
        match self.effective.get((fill * f64::from(FILLS)) as usize) {
            Some(&effective) if fill < FILL_MAX => effective,
            _ => fill,
        }
    }

    /// The experts' importance-weighted error at each fill, if its bytes go to the best upgrades first. Returns (fill,
    /// error) pairs.
    fn error_curve(&self, sizes: &ModelSizes, loss: &ExpectedLoss) -> Vec<(f64, f64)> {
        let mut steps =
            ranked_steps(sizes.experts(), loss, Precision::Q4..=Precision::Exact, |_| 1).into_iter().peekable();
        let total: f64 = sizes.experts().keys().map(|expert| loss.of(*expert, Precision::Q4)).sum();
        let [low, _, high] = self.errors.experts;
        let mut spent = self.expert_bytes(0.0);
        let mut saved = 0.0;
        let each = (0..=2 * FILLS).map(|step| f64::from(step) / f64::from(FILLS)).map(|fill| {
            while let Some((bytes, density)) = steps.next_if(|(bytes, _)| spent + bytes <= self.expert_bytes(fill)) {
                spent += bytes;
                saved += bytes as f64 * density / total;
            }
            (fill, (low * (1.0 - saved)).max(high))
        });
        each.collect()
    }

    /// The Pareto front: the levels with less loss than every smaller level. Trunk precision never decreases along it,
    /// but the fill may drop where the trunk is upgraded.
    fn front(&self, sizes: &ModelSizes, curve: &[(f64, f64)]) -> Vec<(Precision, f64)> {
        let mut points = Vec::new();
        for (trunk, _) in sizes.rungs().iter() {
            let bytes = sizes.trunk_bytes(trunk);
            let loss = trunk_weight(sizes) * self.errors.trunk[trunk as usize];
            points.extend(
                curve.iter().map(|&(fill, error)| (bytes + self.expert_bytes(fill), loss + error, trunk, fill)),
            );
        }
        points.sort_by_key(|(bytes, ..)| *bytes);
        let mut order = Vec::<(Precision, f64)>::new();
        let mut least = f64::MAX;
        for (_, loss, trunk, fill) in points {
            if loss < least && order.last().is_none_or(|(below, _)| *below <= trunk) {
                order.push((trunk, fill));
                least = loss;
            }
        }
        order.push((Precision::Exact, FILL_MAX));
        order.dedup();
        order
    }
}
