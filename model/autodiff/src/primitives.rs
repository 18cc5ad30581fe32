//! The differentiable operations that take most of the time.
//!
//! [`Generic`] writes them in burn's operations, for any backend. [`Fused`] computes the same on the CPU as custom
//! operations.

use std::sync::Arc;

use burn::tensor::backend::Backend;
use coel_burn::{array::Array, platform::Platform};
use coel_kernels::angles::Angles;
use coel_weights::{matrix::Activation, slices::Weight};

pub(crate) use self::{
    fused::Fused,
    generic::{Generic, QUERIES, gather, matmul, softmax},
};
use crate::{
    frozen::{Frozen, Site},
    graph::{Updates, Var},
    masking::Masking,
    routes::Routes,
};

mod fused;
mod generic;

/// Copies the adapter's updates for some sites into the graph.
pub(crate) type Lookup<'a, B> = dyn Fn(&[Site]) -> Updates<B> + 'a;

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Forward,
    /// From the gradient of a matrix's output to that of its input.
    Backward,
}

/// Multiplies rows by a frozen matrix, outside any graph.
pub(crate) type Product<B, M> = Box<dyn Fn(&M, Array<B>, Direction) -> Array<B> + Send>;

/// Activations are `[n, width]`, one row for each token.
pub(crate) trait Primitives<B: Backend>: Send + 'static {
    /// A packed matrix in this implementation's memory.
    type Matrix: Send + Sync + 'static;

    fn platform(&self) -> &Arc<dyn Platform<B>>;

    fn matrix(&self, weight: Weight) -> Self::Matrix;

    /// RMS norm over chunks of `weight`'s width.
    fn norm(&self, x: Var<B>, weight: &Var<B>, eps: f32) -> Var<B>;

    /// Applies RoPE to the first `2 * angles.half()` values of each head.
    fn rotate(&self, x: Var<B>, head_dim: usize, angles: &Angles) -> Var<B>;

    fn product(&self) -> Product<B, Self::Matrix>;

    fn activate(&self, activation: Activation, gate: Var<B>, up: Var<B>) -> Var<B>;

    /// The projection at `site` with its update. The frozen matrices get no gradient.
    fn linear(&self, x: &Var<B>, frozen: &Frozen<Self::Matrix>, site: Site, updates: &Lookup<'_, B>) -> Var<B>;

    fn attend(&self, qkv: [Var<B>; 3], masking: Masking) -> Var<B>;

    /// The sum of each row's chosen experts, weighted by `gates [n, experts]`.
    fn experts(
        &self,
        x: &Var<B>,
        gates: Var<B>,
        routes: Arc<Routes>,
        frozen: &Frozen<Self::Matrix>,
        updates: &Lookup<'_, B>,
    ) -> Var<B>;

    fn download(&self, array: Array<B>) -> Vec<f32> {
        download(&**self.platform(), array)
    }
}

/// The values of `array`, row by row. In host memory, they are not copied unless they are shared.
pub(crate) fn download<B: Backend>(platform: &dyn Platform<B>, array: Array<B>) -> Vec<f32> {
    platform.read(Box::pin(B::float_into_data(array.0))).into_vec().expect("arrays hold f32")
}
