//! Top-k expert selection from router logits.
//!
//! A [`Selector`] scores the experts, chooses the best `top_k` and weights them. Ties go to the lower index and routes
//! are sorted by expert index, so equal choices compare equal.

use std::{collections::BTreeSet, sync::Arc};

use coel_kernels::math;
use coel_weights::{
    config::{ModelSpec, Scoring},
    error::LoadError,
    layer_weights::token_experts::token_experts,
    layout::{Role, layer_tensors},
    tensors::Tensors,
};
use serde::{Deserialize, Serialize};

/// One expert chosen for a row, and the weight of its output.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Route {
    pub expert: u16,
    pub weight: f32,
}

/// Biases routing towards nearby experts. This changes the model's output.
///
/// For selection, the logits of nearby experts are raised by a multiple of the standard deviation of the row's logits.
/// The top expert is always kept, and gate weights come from the unbiased scores.
#[derive(Clone, Debug, PartialEq)]
pub struct GateBias {
    /// Bias per layer, in standard deviations. The last entry also applies to all later layers.
    pub strengths: Vec<f32>,
    /// `[layers][experts]`
    pub near: Vec<Vec<bool>>,
}

impl GateBias {
    /// A layer's bias and nearby experts. `None` if it has no bias.
    pub fn of(&self, layer: usize) -> Option<(f32, &[bool])> {
        let strength = *self.strengths.get(layer).or(self.strengths.last())?;
        let near = self.near.get(layer)?;
        (strength > 0.0).then_some((strength, near.as_slice()))
    }
}

/// Routes one row from a softmax router's logits `[num_experts]`, which are overwritten. Returns `top_k` routes, sorted
/// by expert.
pub fn route(logits: &mut [f32], top_k: usize, norm_topk_prob: bool) -> Vec<Route> {
    Selector::softmax(top_k, norm_topk_prob).route(logits)
}

/// The steps of a layer's [router](coel_weights::config::Router) after its linear projection and bias.
#[derive(Clone, Debug, PartialEq)]
pub struct Selector {
    top_k: usize,
    normalize: bool,
    scoring: Scoring,
    selection_bias: Option<Vec<f32>>,
    /// Number of groups, and number of groups kept.
    groups: Option<(usize, usize)>,
    scale: f32,
    expert_scales: Option<Vec<f32>>,
    /// `[vocab, top_k]`, for a layer that selects experts by token id.
    token_experts: Option<Arc<[u16]>>,
    repeats_experts: bool,
}

impl Selector {
    /// A softmax router without biases, groups or scales.
    pub fn softmax(top_k: usize, normalize: bool) -> Self {
        Self {
            top_k,
            normalize,
            scoring: Scoring::Softmax,
            selection_bias: None,
            groups: None,
            scale: 1.0,
            expert_scales: None,
            token_experts: None,
            repeats_experts: false,
        }
    }

    /// The selector of `layer`, whose tensors are among `tensors`. `None` for a dense layer.
    ///
    /// # Errors
    /// [`LoadError`] names a vector of the router that is missing or has the wrong shape.
    pub fn read(spec: &ModelSpec, layer: usize, tensors: &Tensors) -> Result<Option<Self>, LoadError> {
        let Some(experts) = spec.layers()[layer].experts() else { return Ok(None) };
        let router = &experts.router;
        let listed = layer_tensors(spec, layer);
        let vector = |role| {
            let Some((_, tensor)) = listed.iter().find(|(listed, _)| *listed == role) else { return Ok(None) };
            let mut values = vec![0.0; experts.count];
            tensors.matrix(&tensor.name, &[experts.count])?.widen_row(0, &mut values);
            Ok::<_, LoadError>(Some(values))
        };
        let token_experts = token_experts(spec, layer, tensors)?;
        let repeats = |row: &[u16]| BTreeSet::from_iter(row).len() < row.len();
        Ok(Some(Self {
            top_k: router.top_k,
            normalize: router.normalize,
            scoring: router.scoring,
            selection_bias: vector(Role::SelectionBias)?,
            groups: router.groups.map(|groups| (groups.count, groups.kept)),
            scale: router.scale,
            expert_scales: vector(Role::ExpertScales)?,
            repeats_experts: token_experts.as_ref().is_some_and(|table| table.chunks(router.top_k).any(repeats)),
            token_experts,
        }))
    }

    /// The experts of `tokens`, `[tokens, top_k]`, if the layer selects by token id. Its routes then come from
    /// [`route_to`](Self::route_to).
    ///
    /// # Panics
    /// If a token is outside the vocabulary.
    pub fn experts_of(&self, tokens: impl IntoIterator<Item = u32>) -> Option<Vec<u16>> {
        let table = self.token_experts.as_ref()?;
        let top_k = self.top_k;
        Some(tokens.into_iter().flat_map(|token| &table[token as usize * top_k..][..top_k]).copied().collect())
    }

    /// Whether the layer selects by token id and some token lists an expert twice. Such a layer cannot be routed on a
    /// GPU.
    pub fn repeats_experts(&self) -> bool {
        self.repeats_experts
    }

    /// The routes of one row to the `chosen` experts, ascending. Replaces its `logits` by scores.
    ///
    /// The weights of a repeated expert add up. Traces and peers expect `top_k` distinct experts, so the first unused
    /// ones fill the row with weight 0.
    pub fn route_to(&self, logits: &mut [f32], chosen: &[u16]) -> Vec<Route> {
        self.score(logits);
        let routes = self.weighted(chosen.iter().copied().map(usize::from).collect(), logits);
        let merged = |same: &[Route]| Route { weight: same.iter().map(|route| route.weight).sum(), ..same[0] };
        let unused = (0..).filter(|expert| !chosen.contains(expert)).map(|expert| Route { expert, weight: 0.0 });
        let distinct = routes.chunk_by(|a, b| a.expert == b.expert).map(merged);
        let mut routes = Vec::from_iter(distinct.chain(unused).take(chosen.len()));
        routes.sort_unstable_by_key(|route| route.expert);
        routes
    }

    /// The routes of one row, ascending. Replaces its `logits` by scores.
    pub fn route(&self, logits: &mut [f32]) -> Vec<Route> {
        self.score(logits);
        let mut ranks = self.biased(logits);
        self.demote_other_groups(&mut ranks);
        self.weighted(best(&ranks, 0..ranks.len(), self.top_k), logits)
    }

    /// Like [`route`](Self::route), with a bias for the `near` experts of `strength` standard deviations of the row's
    /// [preferences](Self::preferences). The top expert is always kept.
    pub fn route_near(&self, logits: &mut [f32], strength: f32, near: &[bool]) -> Vec<Route> {
        let mut ranks = logits.to_vec();
        let count = logits.len() as f32;
        self.preferences(&mut ranks);
        let mean = ranks.iter().sum::<f32>() / count;
        let deviation = (ranks.iter().map(|rank| (rank - mean).powi(2)).sum::<f32>() / count).sqrt();
        let top = best(&ranks, 0..ranks.len(), 1);
        for (rank, is_near) in ranks.iter_mut().zip(near) {
            *rank += if *is_near { strength * deviation } else { 0.0 };
        }
        if let Some(&top_expert) = top.first() {
            ranks[top_expert] = f32::INFINITY;
        }
        self.score(logits);
        self.weighted(best(&ranks, 0..ranks.len(), self.top_k), logits)
    }

    /// Routes a row among the `allowed` experts only, preferring those in the kept groups. `scores` are the logits as
    /// overwritten by [`route`](Self::route).
    pub fn route_among(&self, scores: &[f32], allowed: impl Fn(usize) -> bool) -> Vec<Route> {
        let ranks = self.biased(scores);
        let kept = self.kept(&ranks);
        let in_kept_group = |expert: &usize| kept.as_ref().is_none_or(|kept| kept[*expert]);
        let candidates = (0..ranks.len()).filter(|expert| allowed(*expert));
        let (inside, outside): (Vec<_>, Vec<_>) = candidates.partition(in_kept_group);
        let mut chosen = best(&ranks, inside, self.top_k);
        chosen.extend(best(&ranks, outside, self.top_k - chosen.len()));
        // Sorting makes the weights add up in a fixed order.
        chosen.sort_unstable();
        self.weighted(chosen, scores)
    }

    /// Replaces a row's logits with values whose top k are the experts that the router chooses, for use by routing
    /// predictors. A plain softmax router's logits already have that property.
    pub fn preferences(&self, logits: &mut [f32]) {
        let is_plain_softmax =
            self.scoring == Scoring::Softmax && self.selection_bias.is_none() && self.groups.is_none();
        if !is_plain_softmax {
            self.score(logits);
            logits.iter_mut().zip(self.selection_bias.iter().flatten()).for_each(|(score, bias)| *score += bias);
            self.demote_other_groups(logits);
        }
    }

    fn score(&self, logits: &mut [f32]) {
        match self.scoring {
            Scoring::Sigmoid => logits.iter_mut().for_each(|logit| *logit = math::sigmoid(*logit)),
            Scoring::SqrtSoftplus => logits.iter_mut().for_each(|logit| *logit = math::softplus(*logit).sqrt()),
            Scoring::Softmax => math::softmax(logits),
        }
    }

    /// The ranks by which experts are selected: their scores plus the selection bias.
    fn biased(&self, scores: &[f32]) -> Vec<f32> {
        match &self.selection_bias {
            Some(bias) => scores.iter().zip(bias).map(|(score, bias)| score + bias).collect(),
            None => scores.to_vec(),
        }
    }

    /// For each expert, whether its group is kept. Groups are ranked by the sum of their two highest `ranks`. `None`
    /// without groups.
    fn kept(&self, ranks: &[f32]) -> Option<Vec<bool>> {
        let (group_count, kept_count) = self.groups?;
        let size = ranks.len() / group_count;
        let top_two = |group: &[f32]| best(group, 0..size, 2).into_iter().map(|expert| group[expert]).sum();
        let group_ranks: Vec<f32> = ranks.chunks_exact(size).map(top_two).collect();
        let kept_groups = best(&group_ranks, 0..group_count, kept_count);
        Some((0..ranks.len()).map(|expert| kept_groups.contains(&(expert / size))).collect())
    }

    /// Lowers the ranks in dropped groups below the top k of the kept ones. They stay finite and close to the rest, so
    /// that a predictor can learn them.
    fn demote_other_groups(&self, ranks: &mut [f32]) {
        let Some(kept) = self.kept(ranks) else { return };
        let order = best(ranks, (0..ranks.len()).filter(|expert| kept[*expert]), self.top_k + 1);
        // The limit is just below the best kept expert that misses the top k, or below the last one if none misses it.
        let limit = order.last().map_or(f32::INFINITY, |last| ranks[*last].next_down());
        for (rank, is_kept) in ranks.iter_mut().zip(kept) {
            if !is_kept {
                *rank = rank.min(limit);
            }
        }
    }

    /// The routes to the `chosen` experts, ascending. For normalization, their scores are summed in the order given.
    fn weighted(&self, mut chosen: Vec<usize>, scores: &[f32]) -> Vec<Route> {
        let sum: f32 = chosen.iter().map(|expert| scores[*expert]).sum();
        // Without a softmax, scores can all be zero.
        let total = if self.scoring == Scoring::Softmax { sum } else { sum + 1e-20 };
        chosen.sort_unstable();
        let route = |expert: usize| {
            let share = if self.normalize { scores[expert] / total } else { scores[expert] };
            let expert_scale = self.expert_scales.as_ref().map_or(1.0, |scales| scales[expert]);
            Route { expert: expert as u16, weight: share * self.scale * expert_scale }
        };
        chosen.into_iter().map(route).collect()
    }
}

/// The `count` candidates with the highest `ranks`, best first.
fn best(ranks: &[f32], candidates: impl IntoIterator<Item = usize>, count: usize) -> Vec<usize> {
    // With `total_cmp`, a NaN from a corrupt weight still yields routes, and then shows up in the logits.
    let by_rank = |a: &usize, b: &usize| ranks[*b].total_cmp(&ranks[*a]).then(a.cmp(b));
    let mut order = Vec::from_iter(candidates);
    if count < order.len() {
        order.select_nth_unstable_by(count, by_rank);
        order.truncate(count);
    }
    order.sort_unstable_by(by_rank);
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(logits: &[f32], k: usize) -> Vec<u16> {
        route(&mut logits.to_vec(), k, false).iter().map(|route| route.expert).collect()
    }

    #[test]
    fn top_experts_are_returned_in_index_order() {
        assert_eq!(chosen(&[0.0, 3.0, 1.0, 2.0], 2), [1, 3]);
        assert_eq!(chosen(&[5.0, 1.0, 2.0, 4.0], 3), [0, 2, 3]);
    }

    #[test]
    fn ties_go_to_the_lower_index() {
        assert_eq!(chosen(&[1.0, 1.0, 1.0, 1.0], 2), [0, 1]);
        assert_eq!(chosen(&[0.0, 1.0, 2.0, 1.0], 2), [1, 2]);
    }

    #[test]
    fn weights_are_probabilities_and_optionally_normalized() {
        let plain = route(&mut [1.0, 1.0, 1.0, 1.0], 2, false);
        assert!(plain.iter().all(|route| route.weight == 0.25));
        let normed = route(&mut [1.0, 1.0, 1.0, 1.0], 2, true);
        assert!(normed.iter().all(|route| route.weight == 0.5));
    }

    #[test]
    fn bias_prefers_near_experts_but_keeps_top_choice_and_weights() {
        let logits = [4.0, 3.0, 2.9, 0.0];
        let near = |strength| {
            Selector::softmax(2, false).route_near(&mut logits.to_vec(), strength, &[false, false, true, true])
        };
        assert_eq!(near(0.0), route(&mut logits.to_vec(), 2, false));
        let biased = near(0.5);
        assert_eq!(biased.iter().map(|route| route.expert).collect::<Vec<_>>(), [0, 2]);
        assert_eq!(biased[1].weight, route(&mut logits.to_vec(), 3, false)[2].weight);
        assert_eq!(near(100.0)[0].expert, 0, "the top expert is kept");
        assert_eq!(Selector::softmax(2, true).route_near(&mut [f32::NAN; 4], 1.0, &[true; 4]).len(), 2);
    }

    #[test]
    fn a_broken_router_does_not_panic() {
        assert_eq!(route(&mut [f32::NAN; 4], 2, true).len(), 2);
        assert_eq!(grouped().route(&mut [f32::NAN; 6]).len(), 2);
        assert_eq!(grouped().route_near(&mut [f32::NAN; 6], 1.0, &[true; 6]).len(), 2);
    }

    /// Three groups of two experts, of which one is kept.
    fn grouped() -> Selector {
        let selection_bias = Some(vec![0.0, 0.0, 0.0, 0.3, 0.0, 0.0]);
        Selector {
            scoring: Scoring::Sigmoid,
            selection_bias,
            groups: Some((3, 1)),
            scale: 2.5,
            ..Selector::softmax(2, true)
        }
    }

    /// The best expert is 0. The best group is the last one without the bias, and the second one with it.
    fn grouped_logits() -> [f32; 6] {
        [0.9f32, 0.1, 0.6, 0.2, 0.55, 0.5].map(|score| (score / (1.0 - score)).ln())
    }

    #[track_caller]
    fn check(found: &[Route], expected: [(u16, f32); 2]) {
        let is_close = |(route, (expert, weight)): (&Route, (u16, f32))| {
            route.expert == expert && (route.weight - weight).abs() < 1e-6
        };
        assert!(found.len() == 2 && found.iter().zip(expected).all(is_close), "{found:?}");
    }

    #[test]
    fn the_selection_bias_chooses_groups_and_experts_but_not_weights() {
        check(&grouped().route(&mut grouped_logits()), [(2, 1.875), (3, 0.625)]);
        let unbiased = Selector { selection_bias: None, normalize: false, ..grouped() };
        check(&unbiased.route(&mut grouped_logits()), [(4, 1.375), (5, 1.25)]);
        assert!(grouped().route(&mut [-200.0; 6]).iter().all(|route| route.weight == 0.0));
    }

    #[test]
    fn a_token_chooses_its_experts_and_the_scores_weight_them() {
        let token_experts = Some([0, 1, 2, 0].into());
        let hashed = Selector { scoring: Scoring::SqrtSoftplus, token_experts, ..Selector::softmax(2, true) };
        let chosen = hashed.experts_of([1]).unwrap();
        let mut logits = [1.0f32, 5.0, 3.0].map(|score| (score * score).exp_m1().ln());
        check(&hashed.route_to(&mut logits, &chosen), [(0, 0.25), (2, 0.75)]);
        assert_eq!(grouped().experts_of([1]), None);
    }

    #[test]
    fn the_weights_of_a_repeated_expert_add_up() {
        let routes = Selector::softmax(3, true).route_to(&mut [2.0f32, 7.0, 7.0, 3.0].map(f32::ln), &[3, 0, 3]);
        let percents = routes.iter().map(|route| (route.expert, (100.0 * route.weight).round()));
        assert_eq!(Vec::from_iter(percents), [(0, 25.0), (1, 0.0), (3, 75.0)]);
    }

    #[test]
    fn expert_scales_apply_after_normalization() {
        let scaled = Selector { expert_scales: Some(vec![9.0, 2.0, 3.0]), ..Selector::softmax(2, true) };
        check(&scaled.route(&mut [0.0, 1.0, 1.0]), [(1, 1.0), (2, 1.5)]);
    }

    #[test]
    fn the_top_preferences_are_the_routers_choice() {
        let mut preferences = grouped_logits();
        grouped().preferences(&mut preferences);
        assert_eq!(best(&preferences, 0..6, 2), [2, 3]);
        assert!(preferences.iter().all(|value| (0.0..1.0).contains(value)), "{preferences:?}");
    }

    #[test]
    fn substitute_experts_get_the_grouped_routers_weights() {
        let near = |strength| {
            grouped().route_near(&mut grouped_logits(), strength, &[false, false, false, false, true, false])
        };
        assert_eq!(near(0.0), grouped().route(&mut grouped_logits()));
        check(&near(1.0), [(2, 2.5 * 0.6 / 1.15), (4, 2.5 * 0.55 / 1.15)]);
        let mut scores = grouped_logits();
        grouped().route(&mut scores);
        check(&grouped().route_among(&scores, |expert| expert != 3), [(0, 1.5), (2, 1.0)]);
    }
}
