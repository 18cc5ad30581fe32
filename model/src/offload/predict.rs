//! Lookahead prediction of the next layer's experts.
//!
//! While a layer waits for experts, its partial output is passed through the next layer's attention to its router. That
//! output comes from the shared expert and the resident experts, which are computed anyway. Lookahead needs no training
//! or memory, and costs one extra attention pass, which overlaps the wait for the disk. Predictions affect only what is
//! prefetched. This module does no I/O.

use super::meter::{LayerRecall, Tally};
use crate::nn::{batch::Batch, forward::ForwardContext, outputs::LayerOutputs, router::Route};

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
        let tally = |predicted: &[Vec<Route>]| {
            let mut tally = Tally::default();
            let rows = predicted.iter().zip(chosen).enumerate().filter(|(row, _)| counts(*row));
            for (predicted, chosen) in rows.map(|(_, row)| row) {
                let found = |route: &&Route| predicted.iter().any(|other| other.expert == route.expert);
                tally.pairs += chosen.len() as u64;
                tally.found += chosen.iter().filter(found).count() as u64;
            }
            tally
        };
        match self.layer == layer {
            true => LayerRecall { early: tally(&self.early), late: tally(&self.late) },
            false => LayerRecall::default(),
        }
    }
}

/// The experts of `routes`, sorted by descending total weight.
pub(crate) fn by_weight(routes: &[Vec<Route>]) -> Vec<u16> {
    let mut weights = std::collections::BTreeMap::<u16, f32>::new();
    for route in routes.iter().flatten() {
        *weights.entry(route.expert).or_default() += route.weight;
    }
    let mut experts: Vec<(u16, f32)> = weights.into_iter().collect();
    experts.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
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
    fn largest_weight_first() {
        let rows = [routes(&[(1, 0.5), (4, 0.3)]), routes(&[(4, 0.3), (7, 0.1)])];
        assert_eq!(by_weight(&rows), [4, 1, 7]);
    }
}
