//! Lookahead prediction of the next layer's experts.
//!
//! While a layer waits for experts, its partial output is passed through the next layer's attention to its router. That
//! output comes from the shared expert and the resident experts, which are computed anyway. Lookahead needs no training
//! or memory, and costs one extra attention pass, which overlaps the wait for the disk. Where that pass would outlast
//! the wait, the router alone predicts. Predictions affect only what is prefetched. This module does no I/O.

use std::collections::BTreeMap;

use coel_common::router::Route;

use super::meter::{LayerRecall, Tally};
use crate::nn::{batch::Batch, forward::ForwardContext, outputs::LayerOutputs};

/// Attention over fewer positions is cheap enough to run whatever its timings say.
const TIMED_POSITIONS_MIN: usize = 2048;

/// The method for predicting the next layer's experts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Predictor {
    /// No prediction.
    Off,
    /// Runs the next layer's attention and router on the partial output.
    #[default]
    Attention,
}

impl Predictor {
    /// Predicts each row's experts in the next MoE layer from the `known` outputs, in ascending order. Empty if there
    /// is no such layer or prediction is off.
    pub(crate) fn predict(
        self,
        context: &mut ForwardContext<'_>,
        batch: &Batch,
        known: &LayerOutputs,
    ) -> Vec<Vec<Route>> {
        match self {
            Predictor::Off => Vec::new(),
            Predictor::Attention => context.routes_ahead(batch, known),
        }
    }
}

/// For each layer, the positions that its latest lookahead attended to, summed over the rows, and the seconds it took.
#[derive(Debug, Default)]
pub(crate) struct AttentionTimes(BTreeMap<u16, (usize, f64)>);

impl AttentionTimes {
    pub(crate) fn note(&mut self, layer: u16, positions: usize, seconds: f64) {
        self.0.insert(layer, (positions, seconds));
    }

    /// Whether lookahead from `layer` is known to take longer than `wait_s`. A timing holds for similar lengths only.
    pub(crate) fn outlasts(&self, layer: u16, positions: usize, wait_s: f64) -> bool {
        let is_slow = |&(timed, seconds): &(usize, f64)| positions.abs_diff(timed) <= timed / 4 && seconds > wait_s;
        positions >= TIMED_POSITIONS_MIN && self.0.get(&layer).is_some_and(is_slow)
    }
}

/// The `top_k` experts that one row prefers, weighted by their rank.
pub(crate) fn preferred(preferences: &[f32], top_k: usize) -> Vec<Route> {
    let mut experts = Vec::from_iter(0..preferences.len());
    experts.sort_by(|a, b| preferences[*b].total_cmp(&preferences[*a]));
    let ranked = experts.into_iter().zip(1..=top_k);
    ranked.map(|(expert, rank)| Route { expert: expert as u16, weight: 1.0 / rank as f32 }).collect()
}

/// The routes predicted for the next layer of a batch. An empty list means that no prediction was made.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Prediction {
    /// The layer that the routes are for.
    pub layer: usize,
    /// Per row, predicted before any expert of the previous layer was computed.
    pub early: Vec<Vec<Route>>,
    /// Each row's routes, predicted from the resident experts' outputs while the other experts were still loading.
    pub late: Vec<Vec<Route>>,
}

impl Prediction {
    /// Counts how many of the routes `chosen` in `layer` were predicted, over the rows that `counts` accepts.
    pub(crate) fn recall(&self, layer: usize, chosen: &[Vec<Route>], counts: impl Fn(usize) -> bool) -> LayerRecall {
        if self.layer != layer {
            return LayerRecall::default();
        }
        let tally = |predicted: &[Vec<Route>]| {
            let mut tally = Tally::default();
            for (row, (predicted, chosen)) in predicted.iter().zip(chosen).enumerate() {
                if !counts(row) {
                    continue;
                }
                let found = |route: &&Route| predicted.iter().any(|other| other.expert == route.expert);
                tally.pairs += chosen.len() as u64;
                tally.found += chosen.iter().filter(found).count() as u64;
            }
            tally
        };
        LayerRecall { early: tally(&self.early), late: tally(&self.late) }
    }
}

/// The experts of `routes`, sorted by descending total weight.
pub(crate) fn by_weight(routes: &[Vec<Route>]) -> Vec<u16> {
    let mut weights = BTreeMap::<u16, f32>::new();
    for route in routes.iter().flatten() {
        *weights.entry(route.expert).or_default() += route.weight;
    }
    let mut experts: Vec<(u16, f32)> = weights.into_iter().collect();
    experts.sort_by(|(a, a_weight), (b, b_weight)| b_weight.total_cmp(a_weight).then(a.cmp(b)));
    experts.into_iter().map(|(expert, _)| expert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(experts: &[(u16, f32)]) -> Vec<Route> {
        experts.iter().map(|(expert, weight)| Route { expert: *expert, weight: *weight }).collect()
    }

    #[test]
    fn recall_counts_only_selected_rows() {
        let early = vec![routes(&[(1, 0.5), (4, 0.5)]), routes(&[(0, 0.5), (1, 0.5)])];
        let late = vec![routes(&[(1, 0.5), (5, 0.5)]), routes(&[(0, 0.5), (2, 0.5)])];
        let chosen = [routes(&[(1, 0.6), (5, 0.4)]), routes(&[(2, 0.6), (3, 0.4)])];
        let tally = |pairs, found| Tally { pairs, found };
        let prediction = Prediction { layer: 2, early, late };
        let first = prediction.recall(2, &chosen, |row| row == 0);
        assert_eq!(first, LayerRecall { early: tally(2, 1), late: tally(2, 2) });
        let all = prediction.recall(2, &chosen, |_| true);
        assert_eq!(all, LayerRecall { early: tally(4, 1), late: tally(4, 3) });
        assert_eq!(
            prediction.recall(3, &chosen, |_| true),
            LayerRecall::default(),
            "the prediction is for another layer"
        );
        let none = Prediction { early: Vec::new(), ..prediction };
        assert_eq!(none.recall(2, &chosen, |_| true).early, Tally::default(), "there was no early prediction");
    }

    #[test]
    fn attention_is_skipped_only_where_it_was_slower_than_the_reads() {
        let mut times = AttentionTimes::default();
        times.note(3, 32_000, 0.01);
        assert!(times.outlasts(3, 32_001, 0.002));
        assert!(!times.outlasts(3, 32_001, 0.02), "the reads hide it");
        assert!(!times.outlasts(2, 32_001, 0.002), "another layer may be recurrent");
        assert!(!times.outlasts(3, 4_000, 0.002), "a shorter context is timed again");
    }

    #[test]
    fn the_router_alone_ranks_its_preferences() {
        assert_eq!(preferred(&[-1.0, 0.3, -4.0, 2.0], 2), routes(&[(3, 1.0), (1, 0.5)]));
    }

    #[test]
    fn largest_weight_first() {
        let rows = [routes(&[(1, 0.5), (4, 0.3)]), routes(&[(4, 0.3), (7, 0.1)])];
        assert_eq!(by_weight(&rows), [4, 1, 7]);
    }
}
