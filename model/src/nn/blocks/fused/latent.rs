//! Latent attention in its absorbed form, composed from the tuned kernels.
//!
//! Prefill uses the absorbed form too. Expanding keys and values would take fewer operations there, but rounds
//! differently.

use coel_kernels::{
    DeviceMatrix, DeviceRows, DynKernels, attention::Attend, groups::Groups, kv::Span, streams::Streams,
};
use coel_weights::{
    config::{LatentAttention, QueryScale},
    layout::Role,
};

use super::{
    Sequences,
    groups::{Indexer, Pairs},
    loader::{Loader, Norm, Projection, project},
};
use crate::nn::rope::{Rope, Ropes};

pub(super) struct Latent {
    spec: LatentAttention,
    /// Two projections of the layer's input. The first gives the queries, which may be compressed. The second gives the
    /// compressed keys and values.
    inputs: [Projection; 2],
    /// The up-projection of compressed queries, with its input norm.
    query_up: Option<(Norm, Projection)>,
    latent_norm: Norm,
    key_up: DeviceMatrix,
    value_up: DeviceMatrix,
    output: Projection,
    indexer: Option<Indexer>,
    /// Positions per selected group, if this layer's indexer or an earlier one restricts attention.
    ratio: Option<usize>,
    /// An index into the batch's angles.
    rope: usize,
}

impl Latent {
    pub(super) fn load(loader: &Loader<'_>, spec: &LatentAttention, ropes: &mut Ropes) -> Self {
        let query_input = if spec.query_rank.is_some() { Role::QueryDown } else { Role::Query };
        let query_up = |_| (loader.norm(Role::QueryNorm, spec.norm_eps), loader.projection(Role::Query, None));
        let rope = Rope::of(&spec.rotary, spec.rope_dim);
        let selecting_layer = spec.selection_from.map_or(loader.spec, |layer| &loader.model.layers()[layer]);
        Self {
            spec: spec.clone(),
            inputs: [query_input, Role::KeyValueDown].map(|role| loader.projection(role, None)),
            query_up: spec.query_rank.map(query_up),
            latent_norm: loader.norm(Role::LatentNorm, spec.norm_eps),
            key_up: loader.matrix(Role::KeyUp),
            value_up: loader.matrix(Role::ValueUp),
            output: loader.projection(Role::Output, Role::OutputBias),
            indexer: spec.indexer.map(|indexer| Indexer::load(loader, indexer, &rope, Pairs::Leading)),
            ratio: selecting_layer.indexer().map(|indexer| indexer.keys.block),
            rope: ropes.index(rope),
        }
    }

    /// Stores the compressed rows and the indexer's selection, and returns the queries.
    pub(super) fn append(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, of: &mut Sequences<'_>) -> DeviceRows {
        let spec = &self.spec;
        let Norm { weight, eps } = &self.latent_norm;
        let index_keys = self.indexer.iter().flat_map(|indexer| indexer.keys.projections());
        let mut projected = project(kernels, x, self.inputs.iter().chain(index_keys), of.adapted);
        let mut q = projected.take();
        let compressed = projected.take();
        if let Some((norm, up)) = &self.query_up {
            let normed = norm.apply(kernels, &q);
            q = up.apply(kernels, &normed, of.adapted);
            if let Some(indexer) = &self.indexer {
                *of.selection = indexer.choose(kernels, &mut projected, [x, &normed], &of.angles[self.rope], of);
            }
        }
        if spec.rope_dim == 0 {
            let rows = self.latent_norm.apply(kernels, &compressed);
            kernels.store_rows(of.cache, of.slot, of.spans, &rows, None);
            return kernels.head_linear(&q, &self.key_up, spec.heads);
        }
        let plain = kernels.columns(&q, spec.head_dim(), 0, spec.nope_dim);
        let rotary = kernels.columns(&q, spec.head_dim(), spec.nope_dim, spec.rope_dim);
        let rows = [kernels.head_linear(&plain, &self.key_up, spec.heads), rotary, compressed];
        kernels.append_latent(of.cache, of.slot, of.spans, rows, weight, *eps, &of.angles[self.rope])
    }

    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, mut of: Sequences<'_>) -> DeviceRows {
        let spec = &self.spec;
        let mut q = self.append(kernels, x, &mut of);
        if let Some(scale) = spec.query_scale {
            q = scale_by_position(kernels, q, scale, of.spans);
        }
        let mut how = Attend::new(spec.score_scale);
        how.latent = Some(spec.kv_rank);
        let mixed = match self.ratio {
            None => kernels.attend(q, of.cache, of.slot, of.spans, how),
            Some(ratio) => {
                let groups = Groups { ratio, chosen: of.selection.as_ref(), pooled: None };
                kernels.attend_groups(q, of.cache, of.slot, of.spans, how, groups)
            }
        };
        let values = kernels.head_linear(&mixed, &self.value_up, spec.heads);
        self.output.apply(kernels, &values, of.adapted)
    }
}

/// Multiplies each row of `q` by the factor of its position.
fn scale_by_position(kernels: &mut dyn DynKernels, q: DeviceRows, scale: QueryScale, spans: &[Span<'_>]) -> DeviceRows {
    if spans.iter().all(|span| span.past + span.rows <= scale.period) {
        return q;
    }
    let positions = spans.iter().flat_map(|span| span.past..span.past + span.rows);
    let factors = kernels.upload(positions.map(|position| scale.at(position)).collect(), 1);
    // The weighted sum of a single stream is its product with the row's gate.
    kernels.read_streams(&q, &factors, Streams::Mixed(1))
}
