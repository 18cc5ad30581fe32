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
    keys: Keys,
    /// `None` if the key projection also provides the values, or they are shared.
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

enum Keys {
    Own(Box<Projection>),
    /// An earlier layer has cached the keys and values, so only the queries are normed and rotated.
    Shared {
        query_norm: Norm,
        head_dim: usize,
    },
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
        let query = loader.projection(Role::Query, Role::QueryBias);
        let keys = match spec.kv_from {
            None => Keys::Own(Box::new(loader.projection(Role::Key, Role::KeyBias))),
            Some(_) => {
                Keys::Shared { query_norm: loader.norm(Role::QueryNorm, layer.norm.eps), head_dim: spec.head_dim }
            }
        };
        let has_values = spec.kv_from.is_none() && !spec.value_from_key;
        Self {
            query,
            keys,
            value: has_values.then(|| loader.projection(Role::Value, Role::ValueBias)),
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
        key: &Projection,
        gate: Option<&Projection>,
        of: &mut Sequences<'_>,
    ) -> Inputs {
        let index_keys = self.indexer.iter().flat_map(|indexer| indexer.keys.projections());
        let projections = [&self.query, key].into_iter().chain(&self.value).chain(gate).chain(index_keys);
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
        let Keys::Own(key) = &self.keys else { return };
        let Inputs { qkv, .. } = self.inputs(kernels, x, key, None, &mut of);
        kernels.append(of.cache, of.slot, of.spans, qkv, self.rotary(of.angles));
    }

    pub(super) fn apply(&self, kernels: &mut dyn DynKernels, x: &DeviceRows, mut of: Sequences<'_>) -> DeviceRows {
        let key = match &self.keys {
            Keys::Own(key) => key,
            Keys::Shared { query_norm, head_dim } => {
                let q = self.query.apply(kernels, x, of.adapted);
                let q = kernels.rotate(q, Pairs::Leading.rotation(*head_dim, Some(query_norm), &of.angles[self.rope]));
                let mixed = self.attend(kernels, q, None, &of);
                return self.output.apply(kernels, &mixed, of.adapted);
            }
        };
        let Inputs { qkv, gate, chosen } = self.inputs(kernels, x, key, self.gate.as_ref(), &mut of);
        let rotary = self.rotary(of.angles);
        let is_causal = causal_parts(of.spans, of.images, self.window).is_none();
        if kernels.has_extended_operations() && self.indexer.is_none() && is_causal {
            let how = self.options(self.window);
            let mixed = kernels.append_and_attend(of.cache, of.slot, of.spans, qkv, rotary, how, gate.as_ref());
            return self.output.apply(kernels, &mixed, of.adapted);
        }
        let q = kernels.append(of.cache, of.slot, of.spans, qkv, rotary);
        let mut mixed = self.attend(kernels, q, chosen.as_ref(), &of);
        if let Some(gate) = gate {
            mixed = kernels.sigmoid_gate(mixed, &gate);
        }
        self.output.apply(kernels, &mixed, of.adapted)
    }

    fn options(&self, window: Option<usize>) -> Attend<'_, DeviceVector> {
        Attend { window, sinks: self.sinks.as_ref(), ..Attend::new(self.scale) }
    }

    /// Attends from the rotated queries `q` to the cached rows. `chosen` has the groups that the indexer chose.
    fn attend(
        &self,
        kernels: &mut dyn DynKernels,
        q: DeviceRows,
        chosen: Option<&DeviceRows>,
        of: &Sequences<'_>,
    ) -> DeviceRows {
        let has_options = kernels.has_extended_operations();
        let attend = |kernels: &mut dyn DynKernels, q, window, spans: &[Span<'_>]| match &self.indexer {
            Some(indexer) => {
                let groups = Groups { ratio: indexer.keys.spec.block, chosen, pooled: None };
                kernels.attend_groups(q, of.cache, of.slot, spans, self.options(window), groups)
            }
            None if has_options => kernels.attend(q, of.cache, of.slot, spans, self.options(window)),
            // Such a device loads only plain layers.
            None => kernels.attention(q, of.cache, of.slot, window, spans),
        };
        match causal_parts(of.spans, of.images, self.window) {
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
        }
    }
}
