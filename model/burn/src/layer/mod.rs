//! One layer's weights by role, and its blocks. The formulas are those in the documentation of [`LayerSpec`].

use std::collections::BTreeMap;

use burn::tensor::backend::Backend;
use coel_kernels::{Gated, low_rank::Term};
use coel_weights::{
    config::{LayerSpec, Multipliers},
    layer_weights::LayerWeights,
    layout::Role,
    slices::Weight,
};

use crate::{array::Array, matrix::Matrix, ops, platform::Platform};

mod delta_net;
mod feed_forward;
mod self_attention;

const IN_LAYOUT: &str = "the layout has every tensor that the layer's spec implies";

/// A layer's tensors on the device, without those of its routed experts.
pub(crate) struct Weights<B: Backend> {
    matrices: BTreeMap<Role, Matrix<B>>,
    /// Latent attention's matrices, one for each head.
    heads: BTreeMap<Role, Vec<Matrix<B>>>,
    /// `[1, len]` each.
    vectors: BTreeMap<Role, Array<B>>,
    /// The vectors that choose and weigh experts, which is done on the host.
    choice: BTreeMap<Role, Vec<f32>>,
    /// The dense block, or the shared expert.
    block: Option<Gated<Matrix<B>>>,
    /// The rotary embedding's angle per position, for each pair that it turns.
    frequencies: Vec<f32>,
}

impl<B: Backend> Weights<B> {
    pub(crate) fn new(platform: &dyn Platform<B>, spec: &LayerSpec, source: &LayerWeights) -> Self {
        let upload = |weight| Matrix::new(platform, weight);
        let matrix = |role| source.matrix(role).map(upload);
        let block = || Some(Gated { gate: matrix(Role::Gate)?, up: matrix(Role::Up)?, down: matrix(Role::Down)? });
        let mut weights = Self {
            matrices: BTreeMap::new(),
            heads: BTreeMap::new(),
            vectors: BTreeMap::new(),
            choice: BTreeMap::new(),
            block: block(),
            frequencies: spec.rotary().map(|(rotary, dims)| rotary.frequencies(dims)).unwrap_or_default(),
        };
        for role in source.roles() {
            match (role, source.matrix(role), spec.latent()) {
                (Role::Gate | Role::Up | Role::Down, ..) => {}
                (Role::KeyUp | Role::ValueUp, Some(Weight::Exact(stacked)), Some(latent)) => {
                    let rows = stacked.rows() / latent.heads;
                    let head = |head: usize| stacked.row_range(head * rows..(head + 1) * rows).expect("whole heads");
                    weights.heads.insert(role, (0..latent.heads).map(|index| upload(head(index).into())).collect());
                }
                (_, Some(weight), _) => drop(weights.matrices.insert(role, upload(weight))),
                (Role::SelectionBias | Role::ExpertScales, ..) => {
                    weights.choice.insert(role, source.vector(role).expect(IN_LAYOUT));
                }
                _ => {
                    weights.vectors.insert(role, Array::row(source.vector(role).expect(IN_LAYOUT), platform.device()));
                }
            }
        }
        weights
    }
}

/// A layer, ready to compute. Activations are `[n, width]`.
pub(crate) struct Layer<'a, B: Backend> {
    pub(crate) platform: &'a dyn Platform<B>,
    pub(crate) spec: &'a LayerSpec,
    pub(crate) multipliers: Option<Multipliers>,
    pub(crate) weights: &'a Weights<B>,
}

impl<B: Backend> Layer<'_, B> {
    /// The residual stream after `mixer`, and the input of the routed experts or the dense block.
    pub(crate) fn mix(&self, residual: Array<B>, mixer: impl FnOnce(&Array<B>) -> Array<B>) -> [Array<B>; 2] {
        let output = mixer(&self.norm(residual.clone(), Role::InputNorm));
        let residual = self.add(residual, self.norm(output, Role::MixerOutputNorm));
        let role = if self.has(Role::RoutedNorm) { Role::RoutedNorm } else { Role::FeedForwardNorm };
        [residual.clone(), self.norm(residual, role)]
    }

    /// Adds a block's output to the residual stream.
    fn add(&self, residual: Array<B>, output: Array<B>) -> Array<B> {
        output * self.multipliers.map_or(1.0, |m| m.residual_multiplier) + residual
    }

    fn has(&self, role: Role) -> bool {
        self.weights.vectors.contains_key(&role) || self.weights.matrices.contains_key(&role)
    }

    fn vector(&self, role: Role) -> Array<B> {
        self.weights.vectors.get(&role).expect(IN_LAYOUT).clone()
    }

    /// The norm with this role, if the layer has one.
    fn norm(&self, x: Array<B>, role: Role) -> Array<B> {
        match self.weights.vectors.get(&role) {
            Some(weight) => ops::rms_norm(x, weight, self.spec.norm.eps),
            None => x,
        }
    }

    fn linear(&self, x: &Array<B>, role: Role) -> Array<B> {
        ops::linear(self.platform, x, self.weights.matrices.get(&role).expect(IN_LAYOUT), None)
    }

    /// [`linear`](Self::linear), plus `bias` if the layer has it, plus the low-rank `terms` of matrix number `index`.
    fn affine(&self, x: &Array<B>, [role, bias]: [Role; 2], terms: &[Term<'_>], index: usize) -> Array<B> {
        let matrix = self.weights.matrices.get(&role).expect(IN_LAYOUT);
        let y = ops::linear(self.platform, x, matrix, self.weights.vectors.get(&bias));
        ops::add_terms(self.platform, y, x, terms, index)
    }
}
