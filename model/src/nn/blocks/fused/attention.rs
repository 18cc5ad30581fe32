//! Grouped-query attention, composed from the tuned kernels.

use coel_kernels::{
    DeviceRows, DeviceVector, DynKernels,
    angles::{Angles, Rotary},
    attention::Attend,
    groups::Groups,
    images::causal_parts,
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
    /// Multiplies attention scores. In a plain layer it is `1 / sqrt(head_dim)`, which every device supports, and any
    /// other factor is folded into the rotary table.
    scale: f32,
    /// An index into the batch's angles.
    rope: usize,
}

/// The projections of a layer's input.
struct Inputs {
    qkv: [DeviceRows; 3],
    gate: Option<DeviceRows>,
    /// The groups that an indexer chose.
    chosen: Option<DeviceRows>,
}

impl Attention {
    pub(super) fn load(loader: &Loader<'_>, spec: &config::Attention, ropes: &mut Ropes) -> Self {
        let layer = loader.spec;
        let rope = Rope::of(&spec.rotary, spec.rotary_dim);
        let (rope, scale) = if layer.is_plain() {
            (rope.scaled(loader.scaling.rotary(spec.head_dim)), 1.0 / (spec.head_dim as f32).sqrt())
        } else {
            (rope, loader.scaling.scores(spec.head_dim))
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

    fn inputs(
        &self,
        kernels: &mut dyn DynKernels,
        x: &DeviceRows,
        gate: Option<&Projection>,
        of: &mut Sequences<'_>,
    ) -> Inputs {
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
        let gate = gate.map(|_| projected.take());
        let angles = &of.angles[self.rope];
        let chosen =
            self.indexer.as_ref().and_then(|indexer| indexer.choose(kernels, &mut projected, [x, x], angles, of));
        Inputs { qkv: [q, k, v], gate, chosen }
    }

    fn rotary<'a>(&'a self, angles: &'a [Angles]) -> Rotary<'a, DeviceVector> {
        let norms = self.norms.as_ref().map(<[_; 2]>::each_ref);
        Rotary { norms, eps: self.eps, clip: self.clip, angles: &angles[self.rope] }
    }

    /// Stores the keys and values of `x`, without attending.
    pub(super) fn store(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, mut of: Sequences<'_>) {
        let Inputs { qkv, .. } = self.inputs(kernels, x, None, &mut of);
        kernels.append(of.cache, of.slot, of.spans, qkv, self.rotary(of.angles));
    }

    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, mut of: Sequences<'_>) -> DeviceRows {
        let Inputs { qkv, gate, chosen } = self.inputs(kernels, x, self.gate.as_ref(), &mut of);
        let rotary = self.rotary(of.angles);
        let image_parts = causal_parts(of.spans, of.images, self.window);
        let options = |window| Attend { window, sinks: self.sinks.as_ref(), ..Attend::new(self.scale) };
        let has_options = kernels.has_extended_operations();
        if has_options && self.indexer.is_none() && image_parts.is_none() {
            let how = options(self.window);
            let mixed = kernels.append_and_attend(of.cache, of.slot, of.spans, qkv, rotary, how, gate.as_ref());
            return self.output.apply(kernels, &mixed, of.adapted);
        }
        let q = kernels.append(of.cache, of.slot, of.spans, qkv, rotary);
        let attend = |kernels: &mut dyn DynKernels, q, window, spans: &[Span<'_>]| match &self.indexer {
            Some(indexer) => {
                let groups = Groups { ratio: indexer.keys.spec.block, chosen: chosen.as_ref(), pooled: None };
                kernels.attend_groups(q, of.cache, of.slot, spans, options(window), groups)
            }
            None if has_options => kernels.attend(q, of.cache, of.slot, spans, options(window)),
            // Such a device loads only plain layers.
            None => kernels.attention(q, of.cache, of.slot, window, spans),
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
