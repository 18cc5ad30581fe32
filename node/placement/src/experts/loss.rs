//! Estimates the quality loss from holding an expert below the checkpoint's precision.
//!
//! [`ExpectedLoss`] is popularity times the relative error of the expert's output, per precision. Invariant: it is
//! never negative, never grows with precision, and is zero for the checkpoint's own weights. An unmeasured expert gets
//! its layer's mean. Without any measurement, all experts get the same error, based on Q4's quantization step being 16
//! times Q8's, so size alone decides among equally popular experts. On a ladder, the measured loss is scaled by each
//! rung's weight error.

use std::collections::{BTreeMap, BTreeSet};

use coel_store::{ExpertId, Loss, ModelRecord, Precision, REFERENCE_ERROR, RungSummary, Rungs};

use super::downloads::Downloads;
use crate::budget::disk_rate::DiskRates;
use crate::budget::{ExpertSizes, ModelSizes};
use crate::plan::Plan;
use crate::usage::popularity::Popularity;

/// The loss without measurements: the error is proportional to the square of the quantization step.
pub(crate) const DEFAULT_LOSS: Loss = Loss { q4: 1.0, q8: 1.0 / 256.0 };

/// The loss of a quantized trunk relative to the same number of bytes of active experts. On Granite 3.1 1B, Q4 costs
/// 0.09 nats for a trunk of 126 M weights and 0.05 for 302 M weights of experts.
pub(crate) const TRUNK_SENSITIVITY: f64 = 4.0;

/// The loss multiplier of an expert below the user's preferred precision. It outweighs all other experts together.
const PREFERRED_WEIGHT: f64 = 1e9;

/// The weight errors of a ladder in units of [`REFERENCE_ERROR`], in the order of [`Precision::ALL`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct RungErrors {
    pub experts: [f64; 3],
    pub trunk: [f64; 3],
}

impl RungErrors {
    /// `None` without a ladder. Errors are estimated from samples, so they are forced to be positive and strictly
    /// decreasing. A precision without a rung gets the error of the rung below.
    pub fn of(rungs: &Rungs) -> Option<Self> {
        let falling = |error: fn(&RungSummary) -> f32| {
            let mut rung_error = f64::MAX;
            Precision::ALL.map(|slot| {
                if let Some(rung) = rungs.get(slot) {
                    let relative = f64::from(error(rung)) / f64::from(REFERENCE_ERROR);
                    let below = rung_error;
                    rung_error = relative.max(1e-6).min(0.99 * below);
                }
                rung_error
            })
        };
        (!rungs.is_empty()).then(|| Self { experts: falling(|it| it.error), trunk: falling(|it| it.trunk_error) })
    }
}

/// The loss of the whole trunk relative to that of all experts, at the same weight error.
pub(crate) fn trunk_weight(sizes: &ModelSizes) -> f64 {
    match sizes.pairs_per_token() * sizes.block_weights() {
        0 => TRUNK_SENSITIVITY,
        active => {
            TRUNK_SENSITIVITY * sizes.trunk_bytes_read(Precision::Exact) as f64 / sizes.weight_bytes() / active as f64
        }
    }
}

/// Expected loss per expert and precision.
#[derive(Debug, Clone)]
pub struct ExpectedLoss {
    preferred: BTreeMap<ExpertId, Precision>,
    popularity: Popularity,
    /// Live routing counts. If present, they weight the loss instead of `popularity`.
    routing: Option<Popularity>,
    sensitivity: Vec<Vec<Loss>>,
    /// The mean measured sensitivity of each layer.
    means: Vec<Loss>,
    rungs: Option<RungErrors>,
    downloads: Option<Downloads>,
    /// The cost of the alternative to a lower precision, which is paging.
    disks: DiskRates,
}

impl ExpectedLoss {
    /// Builds the loss from a model's calibration, preferred precisions and live routing counts.
    pub(crate) fn of_record(record: &ModelRecord) -> Self {
        let ModelRecord { registration, details, precision, routing, .. } = record;
        let loss = Self::new(Popularity::new(registration.popularity.clone()), registration.sensitivity.clone());
        loss.preferring(precision.preferred.clone()).with_routing(routing.as_deref()).with_rungs(&details.rungs())
    }

    /// Scales the loss by the weight errors of these rungs.
    #[must_use]
    pub fn with_rungs(self, rungs: &Rungs) -> Self {
        Self { rungs: RungErrors::of(rungs), ..self }
    }

    /// Discounts upgrades to rungs that are on no member's disk.
    pub(crate) fn with_downloads(self, downloads: Option<Downloads>) -> Self {
        Self { downloads, ..self }
    }

    pub(crate) fn with_disks(self, disks: DiskRates) -> Self {
        Self { disks, ..self }
    }

    pub(crate) fn disks(&self) -> &DiskRates {
        &self.disks
    }

    /// Sets whether rung downloads from the cloud have stalled.
    pub(crate) fn with_stall(self, is_stalled: bool) -> Self {
        Self { downloads: self.downloads.map(|it| Downloads { is_stalled, ..it }), ..self }
    }

    /// The loss that an upgrade saves, discounted if it needs a download from the cloud.
    pub(crate) fn gain(&self, expert: ExpertId, from: Precision, to: Precision) -> f64 {
        (self.of(expert, from) - self.of(expert, to)) * self.downloads.as_ref().map_or(1.0, |it| it.weight(expert, to))
    }

    /// Whether the precisions are the rungs of a ladder.
    pub(crate) fn is_ladder(&self) -> bool {
        self.rungs.is_some()
    }

    /// The expert loss used when choosing trunk precisions. It ignores traffic and preferences, because changing a
    /// trunk empties the KV cache.
    ///
    /// Before a ladder is calibrated, the experts' importance is unknown but certainly uneven. It is assumed to be
    /// exponentially distributed (a guess), so that the calibration seldom changes the trunk.
    pub(crate) fn for_trunks(&self, sizes: &ModelSizes) -> Self {
        // The assumed importance is passed as routing counts: evenly spaced quantiles, with a mean of about 1000.
        let assumed = (sizes.is_ladder() && self.sensitivity.is_empty()).then(|| {
            let count = sizes.experts().keys().map(|expert| u32::from(expert.index) + 1).max().unwrap_or(0);
            let quantile = |index| (-1000.0 * ((f64::from(index) + 0.5) / f64::from(count)).ln()) as u32;
            vec![(0..count).map(quantile).collect(); sizes.spec().layers().len()]
        });
        self.clone().preferring(BTreeMap::new()).with_routing(assumed.as_ref()).with_rungs(sizes.rungs())
    }

    /// The loss of one whole trunk at each precision.
    pub(crate) fn of_trunk(&self, sizes: &ModelSizes) -> [f64; 3] {
        let total = |precision| sizes.experts().keys().map(|expert| self.of(*expert, precision)).sum::<f64>();
        if let Some(RungErrors { experts, trunk }) = self.rungs {
            let weight = trunk_weight(sizes) * total(Precision::Q4) / experts[0];
            return trunk.map(|error| weight * error);
        }
        let read = sizes.trunk_bytes_read(Precision::Exact) as f64;
        let active = (sizes.pairs_per_token() * sizes.largest_expert_bytes(Precision::Exact)).max(1) as f64;
        Precision::ALL.map(|precision| TRUNK_SENSITIVITY * read / active * total(precision))
    }

    /// The hot experts, whose second replica takes priority over precision. Empty for a ladder, because its lowest rung
    /// loses too much quality, and the on-disk copies of that rung already cover a node failure.
    pub(crate) fn replicated_first(&self, experts: &ExpertSizes) -> BTreeSet<ExpertId> {
        if self.is_ladder() { BTreeSet::new() } else { self.popularity.hot(experts.keys().copied()) }
    }

    /// Builds the loss from popularity and `sensitivity`, `[layers][experts]`. An empty `sensitivity` means that
    /// nothing was measured.
    pub fn new(popularity: Popularity, sensitivity: Vec<Vec<Loss>>) -> Self {
        let means = sensitivity.iter().map(|layer| mean(layer)).collect();
        Self {
            preferred: BTreeMap::new(),
            popularity,
            routing: None,
            sensitivity,
            means,
            rungs: None,
            downloads: None,
            disks: DiskRates::default(),
        }
    }

    /// Sets the user's preferred minimum precision of some experts.
    fn preferring(self, preferred: BTreeMap<ExpertId, Precision>) -> Self {
        Self { preferred, ..self }
    }

    /// Weights losses by live routing `counts`, `[layers][experts]`, if there are any. [`Self::popularity`] ranks
    /// replicas and is unaffected, so new counts change precisions without moving experts.
    pub fn with_routing(self, counts: Option<&Vec<Vec<u32>>>) -> Self {
        Self { routing: counts.cloned().map(Popularity::new), ..self }
    }

    /// The experts' popularity at calibration.
    pub fn popularity(&self) -> &Popularity {
        &self.popularity
    }

    /// The loss of holding the expert at this precision, comparable only between experts of one model. It is boosted
    /// below the user's preferred precision.
    pub fn of(&self, expert: ExpertId, precision: Precision) -> f64 {
        let expected = self.expected(expert, precision);
        if self.is_below_preferred(expert, precision) { expected * PREFERRED_WEIGHT } else { expected }
    }

    fn is_below_preferred(&self, expert: ExpertId, precision: Precision) -> bool {
        self.preferred.get(&expert).is_some_and(|wanted| precision < *wanted)
    }

    fn expected(&self, expert: ExpertId, precision: Precision) -> f64 {
        let layer = usize::from(expert.layer);
        let measured = self.sensitivity.get(layer).and_then(|layer| layer.get(usize::from(expert.index)));
        let measured = measured.copied().filter(|loss| loss.q4 > 0.0);
        let sensitivity = measured.or(self.means.get(layer).copied()).unwrap_or(DEFAULT_LOSS);
        let loss = match (&self.rungs, precision) {
            (Some(rungs), _) => f64::from(sensitivity.q4) * rungs.experts[precision as usize],
            (None, Precision::Q4) => f64::from(sensitivity.q4),
            (None, Precision::Q8) => f64::from(sensitivity.q8.min(sensitivity.q4)),
            (None, Precision::Exact) => 0.0,
        };
        // Add-one smoothing, because an expert with a count of zero may still be selected for other texts.
        let count = self.routing.as_ref().unwrap_or(&self.popularity).of(expert);
        (f64::from(count) + 1.0) * loss
    }

    /// A plan's total loss. Each expert counts with the mean of its replicas, since any of them may be called.
    pub(crate) fn of_plan(&self, plan: &Plan) -> f64 {
        self.sum(plan, |_, _| true)
    }

    fn sum(&self, plan: &Plan, counts: impl Fn(ExpertId, Precision) -> bool) -> f64 {
        let each = plan.replicas.iter().filter(|(_, nodes)| !nodes.is_empty()).map(|(&expert, nodes)| {
            let counted = nodes.values().filter(|precision| counts(expert, **precision));
            counted.map(|&precision| self.expected(expert, precision)).sum::<f64>() / nodes.len() as f64
        });
        each.sum()
    }

    /// Whether the loss of `plan` is lower than that of `other` by more than the fraction `share`. Experts below their
    /// preferred precision are compared first, then all experts.
    pub(crate) fn saves(&self, plan: &Plan, other: &Plan, share: f64) -> bool {
        let loss_below_preferred =
            |plan| self.sum(plan, |expert, precision| self.is_below_preferred(expert, precision));
        let plan_below = loss_below_preferred(plan);
        let other_below = loss_below_preferred(other);
        if plan_below < other_below * (1.0 - share) {
            return true;
        }
        plan_below <= other_below && self.of_plan(plan) < self.of_plan(other) * (1.0 - share)
    }
}

/// The predicted KL divergence that each part of a model adds at each precision. It is scaled so that all experts at
/// the lowest precision add up to 10^12. The scale does not change with the calibration or the amount of traffic.
#[derive(Debug, Clone)]
pub struct LossShares {
    pub experts: BTreeMap<ExpertId, [u64; 3]>,
    /// One layer's trunk.
    pub trunk: [u64; 3],
}

impl LossShares {
    pub fn new(record: &ModelRecord, sizes: &ModelSizes) -> Self {
        let loss = ExpectedLoss::of_record(record).preferring(BTreeMap::new());
        let (total, trunk) = if sizes.experts().is_empty() {
            // A dense model has no experts, so its trunk sets the scale.
            let trunk = loss.rungs.map_or([DEFAULT_LOSS.q4, DEFAULT_LOSS.q8, 0.0].map(f64::from), |rungs| rungs.trunk);
            (trunk[0], trunk)
        } else {
            (sizes.experts().keys().map(|expert| loss.of(*expert, Precision::Q4)).sum::<f64>(), loss.of_trunk(sizes))
        };
        let share = |loss: f64| (loss / total * 1e12) as u64;
        let of_expert = |expert: &ExpertId| (*expert, Precision::ALL.map(|at| share(loss.of(*expert, at))));
        let layers = sizes.spec().layers().len() as f64;
        Self { experts: sizes.experts().keys().map(of_expert).collect(), trunk: trunk.map(|loss| share(loss / layers)) }
    }
}

/// The mean of the losses that were measured.
fn mean(layer: &[Loss]) -> Loss {
    let measured: Vec<_> = layer.iter().filter(|loss| loss.q4 > 0.0).collect();
    if measured.is_empty() {
        return DEFAULT_LOSS;
    }
    let mean = |of: fn(&Loss) -> f32| measured.iter().map(|loss| of(loss)).sum::<f32>() / measured.len() as f32;
    Loss { q4: mean(|loss| loss.q4), q8: mean(|loss| loss.q8) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expert(index: u16) -> ExpertId {
        ExpertId { layer: 0, index }
    }

    #[test]
    fn loss_is_popularity_times_sensitivity() {
        let losses = vec![Loss { q4: 0.5, q8: 0.01 }, Loss::default(), Loss { q4: 0.1, q8: 0.2 }];
        let loss = ExpectedLoss::new(Popularity::new(vec![vec![9, 0, 3]]), vec![losses]);
        let of = |index| Precision::ALL.map(|precision| loss.of(expert(index), precision));
        assert!((of(0)[0] - 5.0).abs() < 1e-6 && (of(0)[1] - 0.1).abs() < 1e-6 && of(0)[2] == 0.0);
        assert!((of(1)[0] - 0.3).abs() < 1e-6, "nothing was routed to it: the layer's mean");
        assert_eq!(of(2)[0], of(2)[1], "noise does not make a higher precision worse");
    }

    #[test]
    fn preferred_experts_are_upgraded_first_up_to_their_precision() {
        let loss = || ExpectedLoss::new(Popularity::new(vec![vec![4000, 0]]), Vec::new());
        let preferring = loss().preferring(BTreeMap::from([(expert(1), Precision::Q8)]));
        let gain =
            |loss: &ExpectedLoss, index| loss.of(expert(index), Precision::Q4) - loss.of(expert(index), Precision::Q8);
        assert!(gain(&loss(), 0) > gain(&loss(), 1) && gain(&preferring, 1) > gain(&preferring, 0));
        assert_eq!(preferring.of(expert(1), Precision::Q8), loss().of(expert(1), Precision::Q8));
    }

    #[test]
    fn an_unmet_preference_does_not_mask_other_gains() {
        let loss = ExpectedLoss::new(Popularity::new(vec![vec![9, 9]]), Vec::new());
        let loss = loss.preferring(BTreeMap::from([(expert(0), Precision::Exact)]));
        let plan = |precisions: [Precision; 2]| {
            let replicas = (0..).zip(precisions).map(|(index, p)| (expert(index), [(coel_store::NodeId(1), p)].into()));
            Plan { replicas: replicas.collect(), ..Plan::default() }
        };
        let [low, other, wanted] =
            [[Precision::Q8, Precision::Q4], [Precision::Q8; 2], [Precision::Exact, Precision::Q4]].map(plan);
        assert!(loss.saves(&other, &low, 0.1) && loss.saves(&wanted, &other, 0.1));
        assert!(!loss.saves(&low, &other, 0.1) && !loss.saves(&other, &wanted, 0.1));
    }

    #[test]
    fn uncalibrated_loss_follows_the_quantization_step() {
        let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new());
        assert_eq!(Precision::ALL.map(|precision| loss.of(expert(7), precision)), [1.0, 1.0 / 256.0, 0.0]);
    }
}
