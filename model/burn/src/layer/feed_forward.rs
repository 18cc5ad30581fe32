//! The second half of a layer: the router, and the dense block or shared expert. The caller runs the routed experts.

use burn::tensor::backend::Backend;
use coel_kernels::low_rank::{AdaptedRows, Term};
use coel_weights::{
    config::{Groups, Scoring},
    layout::Role,
};

use super::Layer;
use crate::{array::Array, ops};

impl<B: Backend> Layer<'_, B> {
    /// The router's logits, `[n, experts]`.
    pub(crate) fn scores(&self, residual: Array<B>, normed: Array<B>) -> Array<B> {
        let x = if self.has(Role::RouterNorm) { self.norm(residual, Role::RouterNorm) } else { normed };
        self.affine(&x, [Role::Router, Role::RouterBias], &[], 0)
    }

    /// The best experts of each row, with the weights of their outputs. Ties go to the lower index.
    pub(crate) fn choose(&self, logits: Array<B>) -> Vec<Vec<(u16, f32)>> {
        let experts = self.spec.experts().expect("the layer has experts");
        let router = &experts.router;
        let scores = if router.scoring == Scoring::Sigmoid { logits.sigmoid() } else { ops::softmax(logits) };
        let entry = |role, expert: usize| self.weights.choice.get(&role).map(|values| values[expert]);
        let choose = |scores: &[f32]| {
            let biased = |expert: usize| scores[expert] + entry(Role::SelectionBias, expert).unwrap_or(0.0);
            let candidates = match router.groups {
                Some(groups) => in_best_groups(groups, experts.count, biased),
                None => (0..experts.count).collect(),
            };
            let chosen = best(candidates, router.top_k, biased);
            let sum = chosen.iter().map(|expert| scores[*expert]).sum::<f32>() + 1e-20;
            let total = if router.normalize { sum } else { 1.0 };
            let weight =
                |expert| scores[expert] / total * router.scale * entry(Role::ExpertScales, expert).unwrap_or(1.0);
            chosen.into_iter().map(|expert| (expert as u16, weight(expert))).collect()
        };
        self.platform.download(scores).chunks(experts.count).map(choose).collect()
    }

    /// The residual stream after the layer. `routed` is the weighted sum of the chosen experts' outputs, if the layer has any.
    pub(crate) fn feed_forward(
        &self,
        residual: Array<B>,
        normed: Array<B>,
        routed: Option<Array<B>>,
        adapted: &[AdaptedRows<'_>],
    ) -> Array<B> {
        let terms = Term::all(adapted, |pairs| {
            pairs.block.as_ref().map_or([None; 3], |block| block.each().map(Option::as_ref))
        });
        let own = self.weights.block.as_ref().map(|block| {
            let x =
                if self.has(Role::RoutedNorm) { self.norm(residual.clone(), Role::FeedForwardNorm) } else { normed };
            let output = self.norm(ops::adapted_gated(self.platform, x.clone(), block, &terms), Role::SharedOutputNorm);
            if self.has(Role::SharedGate) { output * self.linear(&x, Role::SharedGate).sigmoid() } else { output }
        });
        let routed = routed.map(|routed| self.norm(routed, Role::RoutedOutputNorm));
        let residual = match routed.into_iter().chain(own).reduce(|routed, shared| routed + shared) {
            Some(output) => self.add(residual, self.norm(output, Role::FeedForwardOutputNorm)),
            None => residual,
        };
        if self.spec.scaled { residual * self.vector(Role::LayerScale) } else { residual }
    }
}

/// The `count` highest of ascending `candidates`, best first.
fn best(mut candidates: Vec<usize>, count: usize, score: impl Fn(usize) -> f32) -> Vec<usize> {
    candidates.sort_by(|a, b| score(*b).total_cmp(&score(*a)));
    candidates.truncate(count);
    candidates
}

/// The experts of the groups whose two best scores have the highest sum, ascending.
fn in_best_groups(groups: Groups, experts: usize, score: impl Fn(usize) -> f32) -> Vec<usize> {
    let size = experts / groups.count;
    let sum =
        |group: usize| best((group * size..(group + 1) * size).collect(), 2, &score).into_iter().map(&score).sum();
    let kept = best((0..groups.count).collect(), groups.kept, sum);
    (0..experts).filter(|expert| kept.contains(&(expert / size))).collect()
}
