//! The second half of a layer: the router, and the dense block or shared expert. The caller runs the routed experts.

use burn::tensor::backend::Backend;
use coel_weights::{
    config::{Experts, Groups, Scoring},
    layout::{Role, StreamRoles},
};

use super::Layer;
use crate::{array::Array, ops};

/// The experts of each row, with the weights of their outputs.
pub type Chosen = Vec<Vec<(u16, f32)>>;

impl<B: Backend> Layer<'_, B> {
    /// The router's logits, `[n, experts]`.
    pub(crate) fn scores(&self, residual: Array<B>, normed: Array<B>) -> Array<B> {
        let x = if self.has(Role::RouterNorm) {
            self.norm(residual, Role::RouterNorm)
        } else {
            self.trunk_input(residual, normed)
        };
        self.linear(&x, Role::Router)
    }

    /// The normed input of the router and the dense block. It equals `normed`, the routed experts' input, unless those
    /// have their own norm or a latent space.
    fn trunk_input(&self, residual: Array<B>, normed: Array<B>) -> Array<B> {
        let differs = self.has(Role::RoutedNorm) || self.has(Role::RoutedDown);
        if differs { self.input(residual, StreamRoles::FEED_FORWARD) } else { normed }
    }

    /// The best experts of each row, with the weights of their outputs. Ties go to the lower index.
    pub(crate) fn choose(&self, logits: Array<B>) -> Chosen {
        self.choose_among(self.scoring(logits), None)
    }

    fn experts(&self) -> &Experts {
        self.spec.experts().expect("the layer has experts")
    }

    pub(super) fn scoring(&self, logits: Array<B>) -> Array<B> {
        match self.experts().router.scoring {
            Scoring::Softmax => self.ops.softmax(logits),
            Scoring::Sigmoid => logits.sigmoid(),
            // The lower bound keeps the derivative finite.
            Scoring::SqrtSoftplus => ops::softplus(logits).clamp(f32::MIN_POSITIVE, f32::MAX).sqrt(),
        }
    }

    /// With hash routing, `hashed` has the experts of each row, and the scores only determine their weights.
    pub(super) fn choose_among(&self, scores: Array<B>, hashed: Option<&[u16]>) -> Chosen {
        let experts = self.experts();
        let router = &self.experts().router;
        assert_eq!(router.hashed, hashed.is_some(), "hash routing takes its experts from the tokens");
        // The bias affects which experts are chosen, but not their weights.
        let bias = self.ops.values(Role::SelectionBias);
        let scales = self.ops.values(Role::ExpertScales);
        let choose = |(row, scores): (usize, &[f32])| {
            let biased = |expert: usize| scores[expert] + bias.map_or(0.0, |bias| bias[expert]);
            let chosen = match (hashed, router.groups) {
                (Some(hashed), _) => {
                    hashed[row * router.top_k..][..router.top_k].iter().copied().map(usize::from).collect()
                }
                (None, Some(groups)) => best(in_best_groups(groups, experts.count, biased), router.top_k, biased),
                (None, None) => best((0..experts.count).collect(), router.top_k, biased),
            };
            let sum = chosen.iter().map(|expert| scores[*expert]).sum::<f32>() + 1e-20;
            let divisor = if router.normalize { sum } else { 1.0 };
            let weight =
                |expert: usize| scores[expert] / divisor * router.scale * scales.map_or(1.0, |scales| scales[expert]);
            chosen.into_iter().map(|expert| (expert as u16, weight(expert))).collect()
        };
        self.ops.download(scores).chunks(experts.count).enumerate().map(choose).collect()
    }

    /// The weights of `chosen` as a differentiable function of `scores`: `[n, experts]`, and zero for the other
    /// experts.
    pub(super) fn gates(&self, scores: Array<B>, chosen: &Chosen) -> Array<B> {
        let [rows, count] = scores.dims();
        let router = &self.experts().router;
        let device = scores.device();
        let mut mask = vec![0.0; rows * count];
        for (mask, chosen) in mask.chunks_mut(count).zip(chosen) {
            chosen.iter().for_each(|(expert, _)| mask[usize::from(*expert)] += 1.0);
        }
        let mut gates = scores * Array::new(mask, [rows, count], &device);
        if router.normalize {
            gates = gates.clone() / (gates.row_sums() + 1e-20);
        }
        match self.ops.values(Role::ExpertScales) {
            Some(scales) => gates * router.scale * Array::row(scales.to_vec(), &device),
            None => gates * router.scale,
        }
    }

    /// The residual stream after the layer. `routed` is the weighted sum of the chosen experts' outputs, if the layer
    /// has any.
    pub(crate) fn feed_forward(&self, residual: Array<B>, normed: Array<B>, routed: Option<Array<B>>) -> Array<B> {
        let (residual, inputs) = self.split_inputs(residual);
        let dense = self.has(Role::Up).then(|| {
            let x = self.trunk_input(residual.clone(), normed);
            let output = self.norm(self.ops.gated(x.clone()), Role::SharedOutputNorm);
            if self.has(Role::SharedGate) { output * self.linear(&x, Role::SharedGate).sigmoid() } else { output }
        });
        let routed = routed.map(|routed| self.norm(self.project(routed, Role::RoutedUp), Role::RoutedOutputNorm));
        let output = match (routed, dense) {
            (Some(routed), Some(shared)) => Some(routed + shared),
            (routed, dense) => routed.or(dense),
        };
        let mut residual = match output {
            Some(output) => {
                self.add(residual, self.norm(output, Role::FeedForwardOutputNorm), StreamRoles::FEED_FORWARD)
            }
            None => residual,
        };
        if let Some((spec, inputs)) = self.spec.per_layer.zip(inputs.clone()) {
            residual = self.add_input(spec, residual, inputs);
        }
        if self.spec.scaled {
            residual = residual * self.vector(Role::LayerScale);
        }
        super::join_inputs(residual, inputs)
    }
}

/// The `count` highest of `candidates`, best first. Ties go to the lower index.
fn best(mut candidates: Vec<usize>, count: usize, score: impl Fn(usize) -> f32) -> Vec<usize> {
    let order = |a: &usize, b: &usize| score(*b).total_cmp(&score(*a)).then(a.cmp(b));
    if count < candidates.len() {
        candidates.select_nth_unstable_by(count, order);
        candidates.truncate(count);
    }
    candidates.sort_unstable_by(order);
    candidates
}

/// The experts of the groups whose two best scores have the highest sum, ascending.
fn in_best_groups(groups: Groups, experts: usize, score: impl Fn(usize) -> f32) -> Vec<usize> {
    let size = experts / groups.count;
    let group_score = |group: usize| {
        let members = (group * size..(group + 1) * size).collect();
        best(members, 2, &score).into_iter().map(&score).sum()
    };
    let kept = best((0..groups.count).collect(), groups.kept, group_score);
    (0..experts).filter(|expert| kept.contains(&(expert / size))).collect()
}
