//! The primitives on the CPU: each is one custom operation of `Autodiff<Flex>`, computed by `coel-autodiff-cpu`.

use std::{ops::Deref, slice, sync::Arc};

use burn::backend::flex::{Flex, FlexDevice, FlexTensor};
use coel_autodiff_cpu::{
    Isa, Threads,
    activation::Gating,
    attention::{QUERIES, heads::Heads},
    experts::{Expert, Mixture},
    linear::{Linear, Update},
    rotary::rotate_heads,
    rows,
};
use coel_burn::{
    array::Array,
    platform::{Plain, Platform},
};
use coel_kernels::angles::Angles;
use coel_weights::{matrix::Activation, slices::Weight};

use super::{Direction, Lookup, Primitives, Product};
use crate::{
    frozen::{Frozen, Matrices, Site},
    graph::{Place, Updates, Var, is_tracked, operation, unary, value},
    masking::Masking,
    routes::Routes,
};

pub(crate) struct Fused {
    threads: Arc<Threads>,
    platform: Arc<dyn Platform<Flex>>,
}

impl Fused {
    pub(crate) fn new(threads: Arc<Threads>) -> Self {
        Self { threads, platform: Arc::new(Plain(FlexDevice)) }
    }
}

/// An array as a slice.
struct Floats(FlexTensor);

impl Floats {
    fn new(array: Array<Flex>) -> Self {
        Self(array.0.to_contiguous())
    }

    fn of(var: &Var<Flex>) -> Self {
        Self::new(value(var))
    }

    /// Changes the values, in place unless they are shared.
    fn edit(mut self, edit: impl FnOnce(&mut [f32])) -> Array<Flex> {
        edit(self.0.storage_mut());
        Array(self.0)
    }

    /// Wraps `values` in an array of the same shape as `self`.
    fn like(&self, values: Vec<f32>) -> Array<Flex> {
        let shape = self.0.layout().shape().clone();
        Array(FlexTensor::from_data(burn::tensor::TensorData::new(values, shape)))
    }
}

impl Deref for Floats {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        self.0.storage()
    }
}

fn linear<'a>(matrices: &'a Matrices<Weight>, site: Site, place: &Option<Place>, values: &'a [f32]) -> Linear<'a> {
    let update = place.as_ref().map(|place| Update { rank: place.rank, scale: place.scale, values: place.of(values) });
    Linear { weights: &matrices[&site], update }
}

/// Explicit masks are built only for attention over groups.
fn heads(masking: &Masking) -> Heads<'_> {
    let mut masks = Vec::new();
    if masking.groups.is_some() {
        for rows in masking.layout.runs(QUERIES) {
            masks.push(masking.mask(rows));
        }
    }
    Heads { shape: masking.shape, forest: &masking.layout.forest, sinks: &masking.sinks, masks }
}

/// The inputs of a layer's experts, kept between the passes.
struct Routed {
    x: Floats,
    gates: Floats,
    updates: Floats,
    /// Two for each expert in use.
    places: Vec<Option<Place>>,
    routes: Arc<Routes>,
}

impl Routed {
    fn mixture<'a>(&'a self, matrices: &'a Matrices<Weight>) -> Mixture<'a> {
        let experts = self.routes.used().zip(self.places.chunks(2)).map(|((index, rows), places)| {
            let [gate_up_site, down_site] = Site::of_expert(index);
            let gate_up = linear(matrices, gate_up_site, &places[0], &self.updates);
            let down = linear(matrices, down_site, &places[1], &self.updates);
            Expert { index: index.into(), rows, gate_up, down }
        });
        Mixture { experts: experts.collect(), x: &self.x, gates: &self.gates }
    }
}

impl Primitives<Flex> for Fused {
    type Matrix = Weight;

    fn platform(&self) -> &Arc<dyn Platform<Flex>> {
        &self.platform
    }

    fn matrix(&self, weight: Weight) -> Weight {
        weight
    }

    fn norm(&self, input: Var<Flex>, weight: &Var<Flex>, eps: f32) -> Var<Flex> {
        let x = Floats::of(&input);
        let weight = Floats::of(weight);
        let y = x.like(rows::rms_norm(Isa::best(), &x, &weight, eps));
        unary(&input, y, move |d| Floats::new(d).edit(|d| rows::rms_norm_backward(Isa::best(), &x, &weight, eps, d)))
    }

    fn rotate(&self, x: Var<Flex>, head_dim: usize, angles: &Angles) -> Var<Flex> {
        let [_, width] = x.dims();
        let angles = angles.clone();
        let rotate = move |x, direction| {
            Floats::new(x).edit(|x| rotate_heads(Isa::best(), x, width, head_dim, &angles, direction))
        };
        // The gradient of a rotation is the opposite rotation.
        unary(&x, rotate(value(&x), 1.0), move |d| rotate(d, -1.0))
    }

    fn product(&self) -> Product<Flex, Weight> {
        let threads = self.threads.clone();
        Box::new(move |weight, x, direction| {
            let linear = Linear { weights: slice::from_ref(weight), update: None };
            let [rows, _] = x.dims();
            let (y, width) = match direction {
                Direction::Forward => (linear.forward(&threads, &Floats::new(x)).0, weight.rows()),
                Direction::Backward => (linear.input_gradient(&threads, &Floats::new(x), &[]), weight.cols()),
            };
            Array::new(y, [rows, width], &FlexDevice)
        })
    }

    fn activate(&self, activation: Activation, gate: Var<Flex>, up: Var<Flex>) -> Var<Flex> {
        let g = Floats::of(&gate);
        let u = Floats::of(&up);
        let mut y = vec![0.0; g.len()];
        Gating::of(activation).forward(&g, &u, 1.0, &mut y);
        operation([&gate, &up], g.like(y), move |d, _| {
            let Floats(mut g) = g;
            let Floats(mut u) = u;
            let Floats(mut d) = Floats::new(d);
            // Overwrites the gate and up values with their gradients.
            Gating::of(activation).backward(g.storage_mut(), u.storage_mut(), 1.0, d.storage_mut());
            [Some(Array(g)), Some(Array(u))]
        })
    }

    fn linear(&self, input: &Var<Flex>, frozen: &Frozen<Weight>, site: Site, updates: &Lookup<'_, Flex>) -> Var<Flex> {
        let Updates { values: leaf, places } = updates(&[site]);
        let threads = self.threads.clone();
        let frozen = frozen.clone();
        let x = Floats::of(input);
        let values = Floats::of(&leaf);
        let (y, low) = linear(&frozen.get(), site, &places[0], &values).forward(&threads, &x);
        let [count, _] = input.dims();
        let shape = [count, y.len() / count];
        operation([input, &leaf], Array::new(y, shape, &FlexDevice), move |dy, [for_input, for_update]| {
            let matrices = frozen.get();
            let dy = Floats::new(dy);
            let linear = linear(&matrices, site, &places[0], &values);
            let d_low = linear.low_gradient(&threads, &dy);
            let update = for_update.then(|| {
                let mut gradient = vec![0.0; values.len()];
                linear.update_gradient(&threads, [&x, &d_low], [&low, &dy], &mut gradient);
                values.like(gradient)
            });
            [for_input.then(|| x.like(linear.input_gradient(&threads, &dy, &d_low))), update]
        })
    }

    fn attend(&self, qkv: [Var<Flex>; 3], masking: Masking) -> Var<Flex> {
        let threads = self.threads.clone();
        let [q, k, v] = qkv.each_ref().map(Floats::of);
        let y = q.like(heads(&masking).forward(&threads, [&q, &k, &v]));
        operation(qkv.each_ref(), y, move |d, _| {
            let [dq, dk, dv] = heads(&masking).backward(&threads, [&q, &k, &v], &Floats::new(d));
            [q.like(dq), k.like(dk), v.like(dv)].map(Some)
        })
    }

    fn experts(
        &self,
        x: &Var<Flex>,
        gates: Var<Flex>,
        routes: Arc<Routes>,
        frozen: &Frozen<Weight>,
        updates: &Lookup<'_, Flex>,
    ) -> Var<Flex> {
        let sites: Vec<_> = routes.used().flat_map(|(index, _)| Site::of_expert(index)).collect();
        let Updates { values: leaf, places } = updates(&sites);
        let threads = self.threads.clone();
        let frozen = frozen.clone();
        let inputs = [x, &gates, &leaf];
        let routed = Routed { x: Floats::of(x), gates: Floats::of(&gates), updates: Floats::of(&leaf), places, routes };
        let needs_backward = inputs.into_iter().any(is_tracked);
        let (y, kept) = routed.mixture(&frozen.get()).forward(&threads, needs_backward);
        operation(inputs, routed.x.like(y), move |dy, [.., for_updates]| {
            let gradients = routed.mixture(&frozen.get()).backward(&threads, kept, &Floats::new(dy));
            let updates = for_updates.then(|| routed.updates.like(gradients.updates));
            [Some(routed.x.like(gradients.x)), Some(routed.gates.like(gradients.gates)), updates]
        })
    }
}
