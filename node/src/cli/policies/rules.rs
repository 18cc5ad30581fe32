//! Policies that choose which experts get Q8 instead of Q4 within a byte budget.
//!
//! Invariant: every [`Policy`] assigns precisions with the planner's [`assign_precisions`]. Policies differ only in the
//! expected loss that they pass to that function. Nothing is measured here.

use std::collections::BTreeMap;

use coel_placement::budget::ExpertSizes;
use coel_placement::{ExpectedLoss, Popularity, assign_precisions};
use coel_store::{Bounds, ExpertId, Loss, Precision};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// A mixed-precision policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Upgrades about the same number of experts in every layer, evenly spread over the expert indices.
    Uniform,
    /// Upgrades random experts.
    Random {
        /// The same seed gives the same choice.
        seed: u64,
    },
    /// Upgrades the most popular experts first, as in the CoEL paper.
    Popularity,
    /// Ranks experts by popularity times measured sensitivity, as the planner does.
    ExpectedLoss,
}

impl Policy {
    /// The name shown in tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Random { .. } => "random",
            Self::Popularity => "popularity",
            Self::ExpectedLoss => "expected loss",
        }
    }

    /// The loss that this policy expects for each of `experts`.
    pub fn expected_loss(self, experts: &ExpertSizes, measured: &Measured) -> ExpectedLoss {
        // Synthetic popularity that ranks the nth expert by `score(n)`, a low-discrepancy or random sequence.
        let ranked_by = |score: &mut dyn FnMut(u32) -> u32| {
            let layers = experts.keys().map(|expert| usize::from(expert.layer) + 1).max().unwrap_or(0);
            let mut counts = vec![Vec::new(); layers];
            for (n, expert) in (0..).zip(experts.keys()) {
                let layer: &mut Vec<u32> = &mut counts[usize::from(expert.layer)];
                layer.resize(layer.len().max(usize::from(expert.index) + 1), 0);
                layer[usize::from(expert.index)] = score(n) >> 8;
            }
            ExpectedLoss::new(Popularity::new(counts), Vec::new())
        };
        match self {
            // Multiples of the golden ratio are evenly spread for any count.
            Self::Uniform => ranked_by(&mut |n| n.wrapping_mul(2_654_435_769)),
            Self::Random { seed } => {
                let mut random = SmallRng::seed_from_u64(seed);
                ranked_by(&mut |_| random.random())
            }
            Self::Popularity => ExpectedLoss::new(measured.popularity.clone(), Vec::new()),
            Self::ExpectedLoss => ExpectedLoss::new(measured.popularity.clone(), measured.sensitivity.clone()),
        }
    }

    /// The precision of each expert, Q4 or Q8, in at most `bytes_max`; `None` if not even Q4 fits.
    pub fn assign(
        self,
        experts: &ExpertSizes,
        bytes_max: u64,
        measured: &Measured,
    ) -> Option<BTreeMap<ExpertId, Precision>> {
        let accepts = Bounds::new(Precision::Q4, Precision::Q8).expect("in order");
        assign_precisions(experts, bytes_max, accepts, &self.expected_loss(experts, measured))
    }
}

/// Calibration results in the planner's format.
#[derive(Debug, Clone)]
pub struct Measured {
    /// Routing counts of the experts.
    pub popularity: Popularity,
    /// Quantization loss of each expert's output, `[layers][experts]`.
    pub sensitivity: Vec<Vec<Loss>>,
}

/// The experts' total size at a mean of `bits` per weight, interpolated between `q4` bytes (4.5 bits) and `q8` bytes
/// (8.5 bits).
pub fn bytes_at(bits: f64, q4: u64, q8: u64) -> u64 {
    q4 + ((bits - 4.5) / 4.0 * q8.saturating_sub(q4) as f64) as u64
}

#[cfg(test)]
mod tests {
    use coel_placement::budget::SizeByPrecision;

    use super::*;

    const LAYERS: u16 = 6;
    const PER_LAYER: u16 = 24;

    fn experts() -> ExpertSizes {
        let all = (0..LAYERS).flat_map(|layer| (0..PER_LAYER).map(move |index| ExpertId { layer, index }));
        all.map(|expert| (expert, SizeByPrecision::new([Some(500), Some(900), Some(1600)]))).collect()
    }

    /// Popularity rises with the index in each layer, and the first layer is the most sensitive.
    fn measured() -> Measured {
        let loss = |layer| Loss { q4: if layer == 0 { 0.3 } else { 0.02 }, q8: 0.0 };
        Measured {
            popularity: Popularity::new(vec![(0..u32::from(PER_LAYER)).map(|n| 10 * n).collect(); usize::from(LAYERS)]),
            sensitivity: (0..LAYERS).map(|layer| vec![loss(layer); usize::from(PER_LAYER)]).collect(),
        }
    }

    fn upgraded(policy: Policy) -> Vec<ExpertId> {
        let experts = experts();
        let bytes = bytes_at(5.5, 144 * 500, 144 * 900);
        let mixed = policy.assign(&experts, bytes, &measured()).unwrap();
        assert_eq!(mixed.len(), experts.len());
        mixed.into_iter().filter(|(_, precision)| *precision == Precision::Q8).map(|(expert, _)| expert).collect()
    }

    #[test]
    fn every_policy_upgrades_a_quarter_at_five_and_a_half_bits() {
        for policy in [Policy::Uniform, Policy::Random { seed: 1 }, Policy::Popularity, Policy::ExpectedLoss] {
            assert_eq!(upgraded(policy).len(), 36, "{policy:?}");
        }
        let (none, all) = (bytes_at(4.5, 144 * 500, 144 * 900), bytes_at(8.5, 144 * 500, 144 * 900));
        assert_eq!((none, all), (144 * 500, 144 * 900));
        assert!(Policy::Uniform.assign(&experts(), none - 1, &measured()).is_none());
    }

    #[test]
    fn each_policy_upgrades_the_expected_experts() {
        let in_layer = |experts: &[ExpertId], layer| experts.iter().filter(|expert| expert.layer == layer).count();
        let uniform = upgraded(Policy::Uniform);
        assert!((0..LAYERS).all(|layer| (5..=7).contains(&in_layer(&uniform, layer))), "{uniform:?}");
        let popular = upgraded(Policy::Popularity);
        assert!(popular.iter().all(|expert| expert.index >= PER_LAYER - 6), "{popular:?}");
        let lossy = upgraded(Policy::ExpectedLoss);
        assert!(in_layer(&lossy, 0) > 18, "{lossy:?}");
        let random = |seed| upgraded(Policy::Random { seed });
        assert_eq!(random(1), random(1));
        assert_ne!(random(1), random(2));
    }
}
