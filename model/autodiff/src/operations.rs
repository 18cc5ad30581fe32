//! The [`Operations`] of the burn executor's blocks, recorded in a graph.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

use burn::tensor::backend::Backend;
use burn_autodiff::Autodiff;
use coel_adapters::{LayerAdapter, Piece};
use coel_burn::{
    array::Array,
    layer::{Operations, bias_of},
};
use coel_kernels::angles::Angles;
use coel_weights::{layout::Role, matrix::Activation};

use crate::{
    frozen::{Frozen, Site},
    graph::{Graph, Updates, Var, constant, unary, value},
    primitives::{Direction, Primitives, matmul, softmax},
    routes::Routes,
};

/// The frozen tensors of a layer or of the head, with the adapter's updates.
pub(crate) struct Recording<'a, B: Backend, K: Primitives<B>> {
    pub(crate) primitives: &'a K,
    pub(crate) frozen: &'a Frozen<K::Matrix>,
    pub(crate) vectors: &'a BTreeMap<Role, Vec<f32>>,
    pub(crate) activation: Activation,
    pub(crate) adapter: &'a LayerAdapter,
    pub(crate) pieces: BTreeMap<Role, Piece>,
    pub(crate) graph: RefCell<&'a mut Graph<B>>,
}

impl<B: Backend, K: Primitives<B>> Recording<'_, B, K> {
    fn updates(&self, sites: &[Site]) -> Updates<B> {
        self.graph.borrow_mut().updates(self.adapter, sites.iter().map(|site| site.piece(&self.pieces)))
    }

    /// The sum of each row's chosen experts, weighted by `gates [n, experts]`.
    pub(crate) fn experts(&self, x: &Var<B>, gates: Var<B>, routes: Routes) -> Var<B> {
        self.primitives.experts(x, gates, Arc::new(routes), self.frozen, &|sites| self.updates(sites))
    }
}

impl<B: Backend, K: Primitives<B>> Operations<Autodiff<B>> for Recording<'_, B, K> {
    fn has(&self, role: Role) -> bool {
        self.vectors.contains_key(&role) || self.frozen.get().contains_key(&Site::Trunk(role))
    }

    fn vector(&self, role: Role) -> Option<Var<B>> {
        Some(constant(Array::<B>::row(self.vectors.get(&role)?.clone(), self.primitives.platform().device())))
    }

    fn values(&self, role: Role) -> Option<&[f32]> {
        self.vectors.get(&role).map(Vec::as_slice)
    }

    fn linear(&self, x: &Var<B>, role: Role) -> Var<B> {
        let y = self.primitives.linear(x, self.frozen, Site::Trunk(role), &|sites| self.updates(sites));
        match bias_of(role).and_then(|bias| self.vector(bias)) {
            Some(bias) => y + bias,
            None => y,
        }
    }

    fn head_linear(&self, x: &Var<B>, role: Role) -> Var<B> {
        let frozen = self.frozen.clone();
        let product = self.primitives.product();
        let by_head = move |x: Array<B>, direction| {
            let heads = &frozen.get()[&Site::Trunk(role)];
            let width = x.dims::<2>()[1] / heads.len();
            let head =
                |head: usize| product(&heads[head], x.clone().slice(1, head * width..(head + 1) * width), direction);
            Array::cat((0..heads.len()).map(head).collect(), 1)
        };
        unary(x, by_head(value(x), Direction::Forward), move |d| by_head(d, Direction::Backward))
    }

    fn gated(&self, x: Var<B>) -> Var<B> {
        let gate = self.activation.is_gated().then(|| self.linear(&x, Role::Gate));
        let up = self.linear(&x, Role::Up);
        let gate = gate.unwrap_or_else(|| up.clone());
        self.linear(&self.primitives.activate(self.activation, gate, up), Role::Down)
    }

    fn download(&self, x: Var<B>) -> Vec<f32> {
        self.primitives.download(value(&x))
    }

    fn matmul(&self, left: Var<B>, right: Var<B>) -> Var<B> {
        matmul::<B, 3>(self.primitives.platform(), left, right)
    }

    fn rms_norm(&self, x: Var<B>, weight: &Var<B>, eps: f32) -> Var<B> {
        self.primitives.norm(x, weight, eps)
    }

    fn rotate(&self, x: Var<B>, head_dim: usize, angles: &Angles) -> Var<B> {
        self.primitives.rotate(x, head_dim, angles)
    }

    fn softmax(&self, x: Var<B>) -> Var<B> {
        softmax(x)
    }
}
