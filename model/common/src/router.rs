//! From router logits to routes.
//!
//! Pure: softmax over all experts, the best `num_experts_per_tok`, optionally normalised to sum 1. The invariant: ties
//! go to the lower index and a row's routes come in ascending expert index, so that equal choices are equal values.

use serde::{Deserialize, Serialize};

use coel_kernels::math;

/// One expert chosen for a row, and the weight of its output.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Route {
    pub expert: u16,
    pub weight: f32,
}

/// Has the router prefer experts that are near, which changes answers.
///
/// The logits of near experts count for more when a row's experts are chosen, by so many standard deviations of the row's logits. The
/// likeliest expert is chosen in any case, and outputs are weighted as the router said.
#[derive(Clone, Debug, PartialEq)]
pub struct GateBias {
    /// In standard deviations, by layer; the last one holds for all others too.
    pub strengths: Vec<f32>,
    /// `[layers][experts]`
    pub near: Vec<Vec<bool>>,
}

impl GateBias {
    /// The strength in a layer, and its near experts; `None` where nothing is preferred.
    pub fn of(&self, layer: usize) -> Option<(f32, &[bool])> {
        let strength = *self.strengths.get(layer).or(self.strengths.last())?;
        self.near.get(layer).filter(|_| strength > 0.0).map(|near| (strength, near.as_slice()))
    }
}

/// Routes of one row from its logits `[num_experts]`, overwriting them. Exactly `top_k` routes, ascending.
pub fn route(logits: &mut [f32], top_k: usize, norm_topk_prob: bool) -> Vec<Route> {
    math::softmax(logits);
    choose(logits, logits, top_k, norm_topk_prob)
}

/// The same, but the `near` experts are preferred by `strength` standard deviations.
pub fn route_near(logits: &mut [f32], top_k: usize, norm_topk_prob: bool, strength: f32, near: &[bool]) -> Vec<Route> {
    let count = logits.len() as f32;
    let mean = logits.iter().sum::<f32>() / count;
    let deviation = (logits.iter().map(|logit| (logit - mean).powi(2)).sum::<f32>() / count).sqrt();
    let mut scores: Vec<f32> =
        logits.iter().zip(near).map(|(logit, near)| logit + if *near { strength * deviation } else { 0.0 }).collect();
    if let Some(likeliest) = (0..logits.len()).rev().max_by(|a, b| logits[*a].total_cmp(&logits[*b])) {
        scores[likeliest] = f32::INFINITY;
    }
    math::softmax(logits);
    choose(&scores, logits, top_k, norm_topk_prob)
}

/// The experts with the best `scores`, and their `probabilities`.
fn choose(scores: &[f32], probabilities: &[f32], top_k: usize, norm_topk_prob: bool) -> Vec<Route> {
    let mut order: Vec<u16> = (0..scores.len() as u16).collect();
    // total_cmp: a NaN (a broken weight) still gives some routes, and the NaN shows in the logits.
    order.sort_by(|a, b| scores[usize::from(*b)].total_cmp(&scores[usize::from(*a)]).then(a.cmp(b)));
    order.truncate(top_k);
    let total: f32 = order.iter().map(|expert| probabilities[usize::from(*expert)]).sum();
    order.sort_unstable();
    let route = |expert: u16| {
        let weight = probabilities[usize::from(expert)];
        Route { expert, weight: if norm_topk_prob { weight / total } else { weight } }
    };
    order.into_iter().map(route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(logits: &[f32], k: usize) -> Vec<u16> {
        route(&mut logits.to_vec(), k, false).iter().map(|route| route.expert).collect()
    }

    #[test]
    fn the_best_in_ascending_order() {
        assert_eq!(chosen(&[0.0, 3.0, 1.0, 2.0], 2), [1, 3]);
        assert_eq!(chosen(&[5.0, 1.0, 2.0, 4.0], 3), [0, 2, 3]);
    }

    #[test]
    fn ties_go_to_the_lower_index() {
        assert_eq!(chosen(&[1.0, 1.0, 1.0, 1.0], 2), [0, 1]);
        assert_eq!(chosen(&[0.0, 1.0, 2.0, 1.0], 2), [1, 2]);
    }

    #[test]
    fn weights_are_probabilities_or_their_shares() {
        let plain = route(&mut [1.0, 1.0, 1.0, 1.0], 2, false);
        assert!(plain.iter().all(|route| route.weight == 0.25));
        let normed = route(&mut [1.0, 1.0, 1.0, 1.0], 2, true);
        assert!(normed.iter().all(|route| route.weight == 0.5));
    }

    #[test]
    fn near_experts_are_preferred_but_to_the_likeliest_and_weighted_as_before() {
        let logits = [4.0, 3.0, 2.9, 0.0];
        let near = |strength| route_near(&mut logits.to_vec(), 2, false, strength, &[false, false, true, true]);
        assert_eq!(near(0.0), route(&mut logits.to_vec(), 2, false));
        let biased = near(0.5);
        assert_eq!(biased.iter().map(|route| route.expert).collect::<Vec<_>>(), [0, 2]);
        assert_eq!(biased[1].weight, route(&mut logits.to_vec(), 3, false)[2].weight);
        assert_eq!(near(100.0)[0].expert, 0, "the likeliest stays");
        assert_eq!(route_near(&mut [f32::NAN; 4], 2, true, 1.0, &[true; 4]).len(), 2);
    }

    #[test]
    fn a_broken_router_does_not_panic() {
        assert_eq!(route(&mut [f32::NAN; 4], 2, true).len(), 2);
    }
}
