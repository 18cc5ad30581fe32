//! Attention over a window and over pooled groups of positions, composed from the tuned kernels.

use coel_kernels::{
    DeviceMatrix, DeviceRows, DeviceVector, DynKernels, attention::Attend, groups::Groups, rotation::Rotation,
    side::Side,
};
use coel_weights::{
    config::CompressedAttention,
    layout::{PoolRoles, Role},
};

use super::{
    Sequences,
    groups::{Indexer, Pairs, Pool},
    loader::{Loader, Norm, Projection, project},
};
use crate::nn::rope::{Rope, Ropes};

const PAIRS: Pairs = Pairs::Trailing;

pub(super) struct Compressed {
    spec: CompressedAttention,
    /// Two projections of the layer's input. The first gives the compressed queries. The second gives one row that
    /// serves as both key and value.
    inputs: [Projection; 2],
    query_norm: Norm,
    query: Projection,
    head_norm: Norm,
    row_norm: Norm,
    pool: Option<Pool>,
    indexer: Option<Indexer>,
    sinks: Option<DeviceVector>,
    output_down: DeviceMatrix,
    output: Projection,
    /// An index into the batch's angles.
    rope: usize,
}

impl Compressed {
    pub(super) fn load(loader: &Loader<'_>, spec: &CompressedAttention, ropes: &mut Ropes) -> Self {
        let rope = Rope::of(&spec.rotary, spec.rope_dim);
        let eps = loader.spec.norm.eps;
        Self {
            spec: spec.clone(),
            inputs: [Role::QueryDown, Role::KeyValueDown].map(|role| loader.projection(role, None)),
            query_norm: loader.norm(Role::QueryNorm, eps),
            query: loader.projection(Role::Query, None),
            head_norm: loader.unit_norm(spec.head_dim),
            row_norm: loader.norm(Role::LatentNorm, eps),
            pool: spec.pool.map(|pool| Pool::load(loader, pool, PoolRoles::ATTENDED, &rope, PAIRS)),
            indexer: spec.indexer.map(|indexer| Indexer::load(loader, indexer, &rope, PAIRS)),
            sinks: loader.vector(Role::Sinks),
            output_down: loader.matrix(Role::OutputDown),
            output: loader.projection(Role::Output, None),
            rope: ropes.index(rope),
        }
    }

    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, mut of: Sequences<'_>) -> DeviceRows {
        let dim = self.spec.head_dim;
        let angles = &of.angles[self.rope];
        let pools = self.pool.iter().chain(self.indexer.as_ref().map(|indexer| &indexer.keys));
        let projections = self.inputs.iter().chain(pools.flat_map(Pool::projections));
        let mut projected = project(kernels, x, projections, of.adapted);
        let query_input = self.query_norm.apply(kernels, &projected.take());
        let row = kernels.rotate(projected.take(), PAIRS.rotation(dim, Some(&self.row_norm), angles));
        kernels.store_rows(of.cache, of.slot, of.spans, &row, None);
        let q = self.query.apply(kernels, &query_input, of.adapted);
        let q = kernels.rotate(q, PAIRS.rotation(dim, Some(&self.head_norm), angles));

        let mut how = Attend::new(1.0 / (dim as f32).sqrt());
        how.window = Some(self.spec.window);
        how.sinks = self.sinks.as_ref();
        how.latent = Some(dim);
        let mixed = if let Some(pool) = &self.pool {
            let pooled = pool.append(kernels, &mut projected, [Side::CompressorInputs, Side::Compressed], &mut of);
            let choose =
                |indexer: &Indexer| indexer.choose(kernels, &mut projected, [x, &query_input], angles, &mut of);
            let chosen = self.indexer.as_ref().and_then(choose);
            let pooled = Some((&*pooled.cache, pooled.slot, &pooled.spans[..]));
            let groups = Groups { ratio: pool.spec.block, chosen: chosen.as_ref(), pooled };
            kernels.attend_groups(q, of.cache, of.slot, of.spans, how, groups)
        } else {
            kernels.attend(q, of.cache, of.slot, of.spans, how)
        };

        let mixed = kernels.rotate(mixed, Rotation { inverse: true, ..PAIRS.rotation(dim, None, angles) });
        let reduced = kernels.head_linear(&mixed, &self.output_down, self.spec.output_groups);
        self.output.apply(kernels, &reduced, of.adapted)
    }
}
