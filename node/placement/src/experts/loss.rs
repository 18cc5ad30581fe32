//! What an answer is expected to lose where an expert is held less exactly than in the checkpoint.
//!
//! Owns [`ExpectedLoss`]: popularity times the relative error of the expert's output, per precision. Invariant: it is never
//! negative, never grows with precision, and is zero where the expert is exact. The layer's mean stands in for an expert that was not
//! measured. Where nothing was measured at all, a quantization step 16 times as wide stands in for the error, so that among equally
//! popular experts bytes alone decide.

use std::collections::BTreeMap;

use coel_store::internal::ModelRecord;
use coel_store::{ExpertId, Loss, Precision};

use crate::plan::Plan;
use crate::usage::popularity::Popularity;

/// Loss where nothing was measured: the error goes with the square of the step.
pub(crate) const ASSUMED: Loss = Loss { q4: 1.0, q8: 1.0 / 256.0 };

/// Loss of a quantized trunk over that of as many bytes of a token's experts. On Granite 3.1 1B, Q4 costs 0.09 nats for a trunk of
/// 126 M weights and 0.05 for 302 M weights of experts.
pub(crate) const TRUNK_SENSITIVITY: f64 = 4.0;

/// How much more the loss of an expert counts that a person wants more exactly: more than that of all others together.
const PREFERRED: f64 = 1e9;

/// Expected loss per expert and precision.
#[derive(Debug, Clone)]
pub struct ExpectedLoss {
    preferred: BTreeMap<ExpertId, Precision>,
    popularity: Popularity,
    /// Replaces `popularity` in the loss.
    routing: Option<Popularity>,
    sensitivity: Vec<Vec<Loss>>,
    /// Mean of what was measured, per layer.
    means: Vec<Loss>,
}

impl ExpectedLoss {
    /// By a model's calibration, its preferred experts and its live routing counts.
    pub(crate) fn of_record(record: &ModelRecord) -> Self {
        let ModelRecord { registration, precision, routing, .. } = record;
        let loss = Self::new(Popularity::new(registration.popularity.clone()), registration.sensitivity.clone());
        loss.preferring(precision.preferred.clone()).with_routing(routing.as_deref())
    }

    /// From popularity and sensitivity `[layers][experts]`; an empty sensitivity means that nothing was measured.
    pub fn new(popularity: Popularity, sensitivity: Vec<Vec<Loss>>) -> Self {
        let means = sensitivity.iter().map(|layer| mean(layer)).collect();
        Self { preferred: BTreeMap::new(), popularity, routing: None, sensitivity, means }
    }

    /// The same where a person wants experts to be held at least so exactly.
    pub fn preferring(self, preferred: BTreeMap<ExpertId, Precision>) -> Self {
        Self { preferred, ..self }
    }

    /// The same with losses weighted by live routing `counts`, `[layers][experts]`, if there are any. [`Self::popularity`] ranks
    /// replicas and stays as it is, so new counts change precisions without moving experts.
    pub fn with_routing(self, counts: Option<&Vec<Vec<u32>>>) -> Self {
        Self { routing: counts.cloned().map(Popularity::new), ..self }
    }

    /// How popular experts are.
    pub fn popularity(&self) -> &Popularity {
        &self.popularity
    }

    /// The loss of holding the expert at this precision, comparable only between experts of one model. It counts more where a person wants
    /// the expert more exactly.
    pub fn of(&self, expert: ExpertId, precision: Precision) -> f64 {
        let expected = self.expected(expert, precision);
        if self.is_below_preferred(expert, precision) { expected * PREFERRED } else { expected }
    }

    fn is_below_preferred(&self, expert: ExpertId, precision: Precision) -> bool {
        self.preferred.get(&expert).is_some_and(|wanted| precision < *wanted)
    }

    fn expected(&self, expert: ExpertId, precision: Precision) -> f64 {
        let layer = usize::from(expert.layer);
        let measured = self.sensitivity.get(layer).and_then(|layer| layer.get(usize::from(expert.index)));
        let loss = measured.copied().filter(|loss| loss.q4 > 0.0).or(self.means.get(layer).copied()).unwrap_or(ASSUMED);
        let loss = match precision {
            Precision::Q4 => loss.q4,
            Precision::Q8 => loss.q8.min(loss.q4),
            Precision::Exact => 0.0,
        };
        // One more: on other texts the router chooses experts, too, to which no row was routed here.
        (f64::from(self.routing.as_ref().unwrap_or(&self.popularity).of(expert)) + 1.0) * f64::from(loss)
    }

    /// What answers lose with a plan: for each expert the mean over its replicas, since any of them may be asked.
    pub fn of_plan(&self, plan: &Plan) -> f64 {
        self.sum(plan, |_, _| true)
    }

    fn sum(&self, plan: &Plan, counts: impl Fn(ExpertId, Precision) -> bool) -> f64 {
        let each = plan.replicas.iter().filter(|(_, nodes)| !nodes.is_empty()).map(|(&expert, nodes)| {
            let counted = nodes.values().filter(|precision| counts(expert, **precision));
            counted.map(|&precision| self.expected(expert, precision)).sum::<f64>() / nodes.len() as f64
        });
        each.sum()
    }

    /// Whether a plan saves such a share of what another one loses: of what a person wants more exactly, or else of everything.
    pub fn saves(&self, plan: &Plan, other: &Plan, share: f64) -> bool {
        let below = |plan| self.sum(plan, |expert, precision| self.is_below_preferred(expert, precision));
        let (now, before) = (below(plan), below(other));
        now < before * (1.0 - share) || (now <= before && self.of_plan(plan) < self.of_plan(other) * (1.0 - share))
    }
}

/// The mean of the losses that were measured.
fn mean(layer: &[Loss]) -> Loss {
    let measured: Vec<_> = layer.iter().filter(|loss| loss.q4 > 0.0).collect();
    if measured.is_empty() {
        return ASSUMED;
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
    fn loss_is_popularity_times_what_was_measured() {
        let losses = vec![Loss { q4: 0.5, q8: 0.01 }, Loss::default(), Loss { q4: 0.1, q8: 0.2 }];
        let loss = ExpectedLoss::new(Popularity::new(vec![vec![9, 0, 3]]), vec![losses]);
        let of = |index| Precision::ALL.map(|precision| loss.of(expert(index), precision));
        assert!((of(0)[0] - 5.0).abs() < 1e-6 && (of(0)[1] - 0.1).abs() < 1e-6 && of(0)[2] == 0.0);
        assert!((of(1)[0] - 0.3).abs() < 1e-6, "nothing was routed to it: the layer's mean");
        assert_eq!(of(2)[0], of(2)[1], "noise does not make a finer form worse");
    }

    #[test]
    fn what_a_person_wants_comes_first_up_to_the_wanted_precision() {
        let loss = || ExpectedLoss::new(Popularity::new(vec![vec![4000, 0]]), Vec::new());
        let preferring = loss().preferring(BTreeMap::from([(expert(1), Precision::Q8)]));
        let gain =
            |loss: &ExpectedLoss, index| loss.of(expert(index), Precision::Q4) - loss.of(expert(index), Precision::Q8);
        assert!(gain(&loss(), 0) > gain(&loss(), 1) && gain(&preferring, 1) > gain(&preferring, 0));
        assert_eq!(preferring.of(expert(1), Precision::Q8), loss().of(expert(1), Precision::Q8));
    }

    #[test]
    fn a_wish_that_cannot_be_met_hides_no_other_gain() {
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
    fn where_nothing_was_measured_the_step_decides() {
        let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new());
        assert_eq!(Precision::ALL.map(|precision| loss.of(expert(7), precision)), [1.0, 1.0 / 256.0, 0.0]);
    }
}
