//! Pools groups of positions and selects the top groups, for indexed and compressed attention.

use coel_kernels::{
    DeviceRows, DeviceVector, DynKernels,
    angles::Angles,
    cpu::rows::RowPool,
    groups::{Pooling, completed},
    images::coordinates,
    rotation::Rotation,
    side::{Paged, Side, SideShape},
};
use coel_weights::{
    config,
    layout::{PoolRoles, Role},
};

use super::{
    Sequences,
    loader::{Loader, Norm, Projected, Projection},
};
use crate::nn::rope::Rope;

/// The RoPE layout within a head.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pairs {
    /// The leading values, paired across two halves (NeoX style).
    Leading,
    /// The trailing values, in adjacent pairs.
    Trailing,
}

impl Pairs {
    pub(super) fn rotation<'a>(
        self,
        head_dim: usize,
        norm: Option<&'a Norm>,
        angles: &'a Angles,
    ) -> Rotation<'a, DeviceVector> {
        let interleaved = self == Self::Trailing;
        let first = if interleaved { head_dim - 2 * angles.half() } else { 0 };
        let (norm, eps) = norm.map_or((None, 0.0), |norm| (Some(&norm.weight), norm.eps));
        Rotation { head_dim, first, interleaved, inverse: false, norm, eps, angles }
    }
}

/// Compresses each group of positions into one cached row.
pub(super) struct Pool {
    pub(super) spec: config::Pool,
    value: Projection,
    gate: Option<Projection>,
    bias: Option<DeviceVector>,
    norm: Norm,
    /// Set if `norm` is a layer norm of each token, instead of an RMS norm of the pooled row.
    norm_bias: Option<DeviceVector>,
    rope: Rope,
    pairs: Pairs,
}

impl Pool {
    pub(super) fn load(loader: &Loader<'_>, spec: config::Pool, roles: PoolRoles, rope: &Rope, pairs: Pairs) -> Self {
        let eps = if spec.token_norm { config::Pool::TOKEN_NORM_EPS } else { loader.spec.norm.eps };
        Self {
            spec,
            value: loader.projection(roles.value, None),
            gate: loader.optional_projection(roles.gate),
            bias: loader.vector(roles.bias),
            norm: loader.norm(roles.norm, eps),
            norm_bias: spec.token_norm.then(|| loader.kernels.vector(loader.values(Role::IndexPoolNormBias))),
            rope: rope.clone(),
            pairs,
        }
    }

    /// The projections that this pool needs of the mixer's input. The mixer computes them in one call with its own.
    pub(super) fn projections(&self) -> impl Iterator<Item = &Projection> {
        [&self.value].into_iter().chain(&self.gate)
    }

    /// Takes this pool's outputs from `projected` and stores them in the cache `inputs_side`. Then pools each newly
    /// completed group into the cache `pooled_side`, and returns that cache.
    pub(super) fn append<'a>(
        &self,
        kernels: &mut dyn DynKernels,
        projected: &mut Projected,
        [inputs_side, pooled_side]: [Side; 2],
        of: &mut Sequences<'a>,
    ) -> Paged<'a> {
        let mut rows = projected.take();
        let logits = self.gate.as_ref().map(|_| projected.take());
        if let Some(bias) = &self.norm_bias {
            rows = kernels.layer_norm(&rows, &self.norm.weight, bias, self.norm.eps);
        }
        let mut inputs = SideShape::keeps_inputs(self.spec).then(|| of.sides.take(inputs_side));
        if let Some(inputs) = &mut inputs {
            kernels.store_rows(inputs.cache, inputs.slot, &inputs.spans, &rows, logits.as_ref());
        }
        let pooled = of.sides.take(pooled_side);
        let ratio = self.spec.block;
        let overlap = self.spec.pooling == config::Pooling::Overlapping;
        let completed_groups: Vec<_> =
            pooled.spans.iter().map(|span| completed(span, ratio)).filter(|span| span.rows > 0).collect();
        if !completed_groups.is_empty() {
            if let Some(inputs) = inputs {
                let how = Pooling { ratio, overlap, bias: self.bias.as_ref() };
                rows = kernels.pool_groups(inputs.cache, inputs.slot, &inputs.spans, how);
            }
            let angles = self.rope.angles_at(RowPool::of(kernels), &coordinates(&pooled.spans, of.images, ratio));
            // A layer norm has already been applied to each token.
            let pooled_norm = self.norm_bias.is_none().then_some(&self.norm);
            let rows = self.rotate(kernels, rows, pooled_norm, &angles);
            kernels.store_rows(pooled.cache, pooled.slot, &completed_groups, &rows, None);
        }
        pooled
    }

    /// Norms and rotates pooled rows, or the query heads that score them.
    fn rotate(&self, kernels: &mut dyn DynKernels, x: DeviceRows, norm: Option<&Norm>, angles: &Angles) -> DeviceRows {
        match (norm, angles.half()) {
            // There is no norm, and no rotary dimension.
            (None, 0) => x,
            _ => kernels.rotate(x, self.pairs.rotation(self.spec.width, norm, angles)),
        }
    }
}

/// Chooses the groups that a row attends to. Constant factors are left out of the scores, since they do not change the
/// ranking.
pub(super) struct Indexer {
    pub(super) keys: Pool,
    query: Projection,
    query_norm: Option<Norm>,
    weights: Option<Projection>,
    top_k: usize,
}

impl Indexer {
    pub(super) fn load(loader: &Loader<'_>, spec: config::Indexer, rope: &Rope, pairs: Pairs) -> Self {
        Self {
            keys: Pool::load(loader, spec.keys, PoolRoles::INDEX, rope, pairs),
            query: loader.projection(Role::IndexQuery, None),
            query_norm: loader.vector(Role::IndexQueryNorm).map(|weight| Norm { weight, eps: loader.spec.norm.eps }),
            weights: loader.optional_projection(Role::IndexWeights),
            top_k: spec.top_k,
        }
    }

    /// Stores keys from the next outputs of `projected`, and returns each row's chosen groups. `None` if no row sees
    /// more than `top_k` groups, so that there is nothing to choose.
    pub(super) fn choose(
        &self,
        kernels: &mut dyn DynKernels,
        projected: &mut Projected,
        [x, query_input]: [&DeviceRows; 2],
        angles: &Angles,
        of: &mut Sequences<'_>,
    ) -> Option<DeviceRows> {
        let keys = self.keys.append(kernels, projected, [Side::IndexInputs, Side::IndexKeys], of);
        let block = self.keys.spec.block;
        if of.spans.iter().all(|span| (span.past + span.rows) / block <= self.top_k) {
            return None;
        }
        let q = self.query.apply(kernels, query_input, &[]);
        let q = self.keys.rotate(kernels, q, self.query_norm.as_ref(), angles);
        let weights = self.weights.as_ref().map(|weights| weights.apply(kernels, x, &[]));
        Some(kernels.top_groups(&q, weights.as_ref(), keys.cache, keys.slot, &keys.spans, block, self.top_k))
    }
}
