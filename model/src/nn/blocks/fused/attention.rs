//! Grouped-query attention, composed from the tuned kernels.

use coel_kernels::{
    DeviceRows, DeviceVector, DynKernels, angles::Rotary, attention::Attend, groups::Groups, images::causal_parts,
    kv::Span,
};
use coel_weights::{config, layout::Role};

use super::{
    Sequences,
    groups::{Indexer, Pairs},
    loader::{Loader, Norm, Projection, project},
};
use crate::nn::{
    outputs::download_all,
    rope::{Rope, Ropes},
};

pub(super) struct Attention {
    query: Projection,
    key: Projection,
    /// `None` if the key projection also provides the values.
    value: Option<Projection>,
    gate: Option<Projection>,
    output: Projection,
    /// The query norm and the key norm.
    norms: Option<[DeviceVector; 2]>,
    value_norm: Option<Norm>,
    sinks: Option<DeviceVector>,
    indexer: Option<Indexer>,
    eps: f32,
    clip: Option<f32>,
    window: Option<usize>,
    /// Multiplies attention scores. `None` in a plain layer, where the kernel uses `1 / sqrt(head_dim)` and any other
    /// factor is folded into the rotary table.
    scale: Option<f32>,
    /// An index into the batch's angles.
    rope: usize,
}

impl Attention {
    pub(super) fn load(loader: &Loader<'_>, spec: &config::Attention, ropes: &mut Ropes) -> Self {
        let layer = loader.spec;
        let rope = Rope::of(&spec.rotary, spec.rotary_dim);
        let (rope, scale) = if layer.is_plain() {
            (rope.scaled(loader.scaling.rotary(spec.head_dim)), None)
        } else {
            (rope, Some(loader.scaling.scores(spec.head_dim)))
        };
        Self {
            query: loader.projection(Role::Query, Role::QueryBias),
            key: loader.projection(Role::Key, Role::KeyBias),
            value: (!spec.value_from_key).then(|| loader.projection(Role::Value, Role::ValueBias)),
            gate: spec.output_gate.then(|| loader.projection(Role::AttentionGate, None)),
            output: loader.projection(Role::Output, Role::OutputBias),
            norms: loader.vector(Role::QueryNorm).zip(loader.vector(Role::KeyNorm)).map(Into::into),
            value_norm: spec.value_norm.then(|| loader.unit_norm(spec.head_dim)),
            sinks: loader.vector(Role::Sinks),
            indexer: spec.indexer.map(|indexer| Indexer::load(loader, indexer, &rope, Pairs::Leading)),
            eps: layer.norm.eps,
            clip: spec.clip_qkv,
            window: layer.cache.window(),
            scale,
            rope: ropes.index(rope),
        }
    }

    /// Stores keys and values. Returns the rotated queries, the rows of `gate`, and the groups that an indexer chose.
    pub(super) fn append(
        &self,
        kernels: &mut dyn DynKernels,
        x: &DeviceRows,
        gate: Option<&Projection>,
        of: &mut Sequences<'_>,
    ) -> (DeviceRows, Option<DeviceRows>, Option<DeviceRows>) {
        let index_keys = self.indexer.iter().flat_map(|indexer| indexer.keys.projections());
        let projections = [&self.query, &self.key].into_iter().chain(&self.value).chain(gate).chain(index_keys);
        let mut projected = project(kernels, x, projections, of.adapted);
        // Outputs are taken in the order of `projections`. The indexer takes the last ones.
        let q = projected.take();
        let k = projected.take();
        let mut v = if self.value.is_some() { projected.take() } else { k.clone() };
        if let Some(norm) = &self.value_norm {
            v = norm.apply(kernels, &v);
        }
        let norms = self.norms.as_ref().map(<[_; 2]>::each_ref);
        let gate = gate.map(|_| projected.take());
        let angles = &of.angles[self.rope];
        let chosen =
            self.indexer.as_ref().and_then(|indexer| indexer.choose(kernels, &mut projected, [x, x], angles, of));
        let rotary = Rotary { norms, eps: self.eps, clip: self.clip, angles };
        (kernels.append(of.cache, of.slot, of.spans, [q, k, v], rotary), gate, chosen)
    }

    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, mut of: Sequences<'_>) -> DeviceRows {
        let (q, gate, chosen) = self.append(kernels, x, self.gate.as_ref(), &mut of);
        let image_parts = causal_parts(of.spans, of.images, self.window);
        let options = |scale, window| Attend { window, sinks: self.sinks.as_ref(), ..Attend::new(scale) };
        if let Some((gate, scale)) = gate.as_ref().zip(self.scale)
            && self.indexer.is_none()
            && image_parts.is_none()
        {
            let gated = kernels.attend_gated(q, of.cache, of.slot, of.spans, options(scale, self.window), gate);
            return self.output.apply(kernels, &gated, of.adapted);
        }
        let attend = |kernels: &mut dyn DynKernels, q, window, spans: &[Span<'_>]| match self.scale {
            None => kernels.attention(q, of.cache, of.slot, window, spans),
            Some(scale) => {
                let how = options(scale, window);
                match &self.indexer {
                    None => kernels.attend(q, of.cache, of.slot, spans, how),
                    Some(indexer) => {
                        let groups = Groups { ratio: indexer.keys.spec.block, chosen: chosen.as_ref(), pooled: None };
                        kernels.attend_groups(q, of.cache, of.slot, spans, how, groups)
                    }
                }
            }
        };
        let mut mixed = match image_parts {
            None => attend(kernels, q, self.window, of.spans),
            // Bidirectional images need several causal calls, whose rows are joined on the host.
            Some(parts) => {
                let outputs = Vec::from_iter(parts.iter().map(|part| {
                    let q = kernels.select(&q, &[(part.rows.start, part.rows.len())]);
                    attend(kernels, q, Some(part.window), &part.spans)
                }));
                let values = download_all(kernels, outputs).concat();
                kernels.upload(values, q.dims()[1])
            }
        };
        if let Some(gate) = gate {
            mixed = kernels.sigmoid_gate(mixed, &gate);
        }
        self.output.apply(kernels, &mixed, of.adapted)
    }
}
