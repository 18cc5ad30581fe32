//! Weights on the device, and the blocks' [`Operations`] for serving.

use std::collections::BTreeMap;

use burn::tensor::backend::Backend;
use coel_kernels::{
    Gated,
    low_rank::{AdaptedRows, Term},
};
use coel_weights::{layout::Role, slices::Weight};

use crate::{
    array::Array,
    layer::{IN_LAYOUT, Operations, Parameters, bias_of},
    matrix::Matrix,
    ops,
    platform::Platform,
};

/// [`Parameters`] on the device.
pub(crate) struct Weights<B: Backend> {
    matrices: BTreeMap<Role, Vec<Matrix<B>>>,
    /// `[1, len]` each.
    vectors: BTreeMap<Role, Array<B>>,
    /// The selection bias and expert scales, in host memory because the host chooses the experts.
    choice: BTreeMap<Role, Vec<f32>>,
    /// The dense block, or the shared expert.
    block: Option<Gated<Matrix<B>>>,
}

impl<B: Backend> Weights<B> {
    pub(crate) fn new(platform: &dyn Platform<B>, parameters: Parameters) -> Self {
        let upload = |weights: Vec<Weight>| Vec::from_iter(weights.into_iter().map(|each| Matrix::new(platform, each)));
        let mut matrices =
            BTreeMap::from_iter(parameters.matrices.into_iter().map(|(role, each)| (role, upload(each))));
        let [gate, up, down] = [Role::Gate, Role::Up, Role::Down].map(|role| matrices.remove(&role)?.pop());
        let block = gate.zip(up).zip(down).map(|((gate, up), down)| Gated { gate, up, down });
        let (choice, vectors): (BTreeMap<_, _>, _) = parameters
            .vectors
            .into_iter()
            .partition(|(role, _)| matches!(role, Role::SelectionBias | Role::ExpertScales));
        let vectors = vectors.into_iter().map(|(role, values)| (role, Array::row(values, platform.device()))).collect();
        Self { matrices, vectors, choice, block }
    }
}

/// Weights with the adapters of a batch's rows.
pub(crate) struct Adapted<'a, B: Backend> {
    pub(crate) platform: &'a dyn Platform<B>,
    pub(crate) weights: &'a Weights<B>,
    pub(crate) adapted: &'a [AdaptedRows<'a>],
}

impl<B: Backend> Operations<B> for Adapted<'_, B> {
    fn has(&self, role: Role) -> bool {
        let Weights { matrices, vectors, choice, block } = self.weights;
        match role {
            Role::Gate | Role::Up | Role::Down => block.is_some(),
            _ => matrices.contains_key(&role) || vectors.contains_key(&role) || choice.contains_key(&role),
        }
    }

    fn vector(&self, role: Role) -> Option<Array<B>> {
        self.weights.vectors.get(&role).cloned()
    }

    fn values(&self, role: Role) -> Option<&[f32]> {
        self.weights.choice.get(&role).map(Vec::as_slice)
    }

    fn linear(&self, x: &Array<B>, role: Role) -> Array<B> {
        let bias = bias_of(role).and_then(|bias| self.weights.vectors.get(&bias));
        let y = ops::linear(self.platform, x, &self.weights.matrices.get(&role).expect(IN_LAYOUT)[0], bias);
        ops::add_terms(self.platform, y, x, &Term::all(self.adapted, |pairs| [pairs.get(role)]), 0)
    }

    fn linears(&self, x: &Array<B>, roles: &[Role]) -> Vec<Array<B>> {
        self.platform.map(roles.len(), &|index| self.linear(x, roles[index]))
    }

    fn head_linear(&self, x: &Array<B>, role: Role) -> Array<B> {
        let heads = self.weights.matrices.get(&role).expect(IN_LAYOUT);
        let width = x.dims::<2>()[1] / heads.len();
        let head = |head: usize| {
            ops::linear(self.platform, &x.clone().slice(1, head * width..(head + 1) * width), &heads[head], None)
        };
        Array::cat(self.platform.map(heads.len(), &head), 1)
    }

    fn gated(&self, x: Array<B>) -> Array<B> {
        let terms = Term::all(self.adapted, |pairs| {
            pairs.block.as_ref().map_or([None; 3], |block| block.each().map(Option::as_ref))
        });
        ops::adapted_gated(self.platform, x, self.weights.block.as_ref().expect(IN_LAYOUT), &terms)
    }

    fn download(&self, x: Array<B>) -> Vec<f32> {
        self.platform.download(x)
    }

    fn matmul(&self, left: Array<B>, right: Array<B>) -> Array<B> {
        self.platform.matmul(left, right)
    }
}
