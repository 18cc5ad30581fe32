//! The forward and backward passes over a range of layers, one layer and one graph at a time.

use std::{any::Any, cell::RefCell, collections::BTreeMap, marker::PhantomData, mem, ops::Range, sync::Arc};

use burn::tensor::backend::Backend;
use coel_adapters::{LayerAdapter, pieces};
use coel_autodiff_cpu::{Threads, rows::accumulate};
use coel_burn::{
    array::Array,
    layer::{Layer, Parameters},
};
use coel_weights::{config::ModelSpec, layout::Role, tensors::Tensors};

use crate::{
    Error, Loss, Part, Routing, Source, Target,
    batch::Layout,
    frozen::{Frozen, Matrices, expert_matrices, trunk_matrices},
    graph::{Graph, tie},
    lookups::Lookups,
    loss::Head,
    operations::Recording,
    primitives::Primitives,
    routes::Routes,
    sequences::Whole,
    source::borrow,
};

/// Updates by layer.
pub(crate) type Adapter = BTreeMap<usize, LayerAdapter>;

/// The activation checkpointing policy of a forward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    Nothing,
    /// Saves the activations of the last `activations` layers. The others save only their input, and are recomputed.
    Tape {
        activations: usize,
    },
}

/// The result of a forward pass.
pub struct Forward {
    /// The residual stream after the last layer of the range.
    pub output: Vec<f32>,
    /// One for each layer of the range.
    pub routing: Vec<Routing>,
    /// `None` for [`Keep::Nothing`].
    pub tape: Option<Tape>,
}

/// The state that a forward pass saves for its backward pass. It holds no weights.
pub struct Tape {
    pub(crate) layers: Range<usize>,
    pub(crate) layout: Arc<Layout>,
    /// One entry for each layer, from the first that needs a backward pass to the end of the range.
    entries: Vec<Entry>,
}

struct Entry {
    /// Whether anything before the layer needs a gradient.
    needs_input_gradient: bool,
    kept: Kept,
}

enum Kept {
    Input(Input),
    /// A [`Recorded`] layer.
    Activations(Box<dyn Any + Send>),
}

/// A layer's input.
#[derive(Clone)]
struct Input {
    rows: Vec<f32>,
    lookups: Lookups,
    /// The groups that an earlier layer chose for each row, if this layer reuses them.
    selection: Vec<Vec<usize>>,
}

/// Keeps a layer's tensors alive while its graph runs.
struct Lent<M> {
    _matrices: Arc<Matrices<M>>,
    vectors: BTreeMap<Role, Vec<f32>>,
}

struct Recorded<B: Backend, M> {
    graph: Graph<B>,
    frozen: Frozen<M>,
}

/// A model's passes on one backend. The caller has validated the arguments.
pub(crate) trait Passes: Send {
    fn forward(
        &self,
        source: &mut Source,
        layers: Range<usize>,
        layout: Arc<Layout>,
        input: Vec<f32>,
        adapter: &Adapter,
        keep: Keep,
    ) -> Result<Forward, Error>;

    /// `gradients` must have an entry for every update of `adapter` in the tape's layers.
    fn backward(
        &self,
        source: &mut Source,
        tape: Tape,
        gradient: Vec<f32>,
        adapter: &Adapter,
        gradients: &mut Adapter,
    ) -> Result<Vec<f32>, Error>;

    fn loss(&self, source: &mut Source, hidden: &[f32], targets: &[Target<'_>], gradient: bool) -> Result<Loss, Error>;
}

pub(crate) struct Runner<B, K> {
    spec: ModelSpec,
    primitives: K,
    threads: Arc<Threads>,
    backend: PhantomData<B>,
}

/// One layer of a pass, while its tensors are borrowed.
struct Visit<'a> {
    layer: usize,
    tensors: &'a Tensors,
    layout: &'a Arc<Layout>,
    adapter: &'a Adapter,
}

impl<B: Backend, K: Primitives<B>> Runner<B, K> {
    pub(crate) fn new(spec: &ModelSpec, primitives: K, threads: Arc<Threads>) -> Self {
        Self { spec: spec.clone(), primitives, threads, backend: PhantomData }
    }

    fn lend(&self, visit: &Visit<'_>, frozen: &Frozen<K::Matrix>) -> Result<Lent<K::Matrix>, Error> {
        let Parameters { matrices, vectors, .. } = Parameters::of_layer(&self.spec, visit.layer, visit.tensors)?;
        let load = |weight| self.primitives.matrix(weight);
        let mut matrices = trunk_matrices(matrices, load);
        matrices.append(&mut expert_matrices(&self.spec, visit.layer, visit.tensors, load)?);
        Ok(Lent { _matrices: frozen.lend(matrices), vectors })
    }

    fn start(&self, trains: bool) -> Recorded<B, K::Matrix> {
        Recorded { graph: Graph::new(self.primitives.platform().device(), trains), frozen: Frozen::new() }
    }

    /// Runs the burn executor's blocks for a layer whose tensors are lent to `recorded`. Also returns its routing and
    /// selection.
    fn record(
        &self,
        visit: &Visit<'_>,
        recorded: &mut Recorded<B, K::Matrix>,
        lent: &Lent<K::Matrix>,
        input: Input,
        needs_input_gradient: bool,
    ) -> (Array<B>, Routing, Vec<Vec<usize>>) {
        let Recorded { graph, frozen } = recorded;
        let Self { spec, primitives, threads, .. } = self;
        let x = graph.input(input.rows, spec.residual_width(), needs_input_gradient);
        let no_updates = LayerAdapter::default();
        let ops = Recording {
            primitives,
            frozen,
            vectors: &lent.vectors,
            activation: spec.layers()[visit.layer].activation,
            adapter: visit.adapter.get(&visit.layer).unwrap_or(&no_updates),
            pieces: pieces(spec, visit.layer),
            graph: RefCell::new(&mut *graph),
        };
        let mut sequences =
            Whole { primitives, threads, layout: visit.layout, unused: Vec::new(), selection: input.selection };
        let from_tokens = input.lookups.beside(&x);
        let mut routing = Routing::default();
        let output = Layer::new(spec, visit.layer, &ops).apply(x, &mut sequences, from_tokens, |x, gates, chosen| {
            let (routes, statistics) = Routes::new(gates.dims::<2>()[1], chosen);
            routing = statistics;
            ops.experts(x, gates, routes)
        });
        let output = sequences.unused.into_iter().fold(output, tie);
        (graph.finish(output), routing, sequences.selection)
    }

    /// Runs one layer's backward pass, and adds its updates' gradients to `gradients`. Returns the input gradient,
    /// which is empty if no earlier layer needs it.
    fn differentiate(
        &self,
        visit: &Visit<'_>,
        entry: Entry,
        gradient: Vec<f32>,
        gradients: &mut Adapter,
    ) -> Result<Vec<f32>, Error> {
        let (mut recorded, input) = match entry.kept {
            Kept::Input(input) => (self.start(true), Some(input)),
            Kept::Activations(kept) => {
                let recorded = kept
                    .downcast::<Recorded<B, K::Matrix>>()
                    .map_err(|_| Error::Invalid("the tape was recorded on another device".into()))?;
                (*recorded, None)
            }
        };
        let lent = self.lend(visit, &recorded.frozen)?;
        if let Some(input) = input {
            // Only the input was saved, so recompute the activations.
            self.record(visit, &mut recorded, &lent, input, entry.needs_input_gradient);
        }
        let shape = [visit.layout.positions.len(), self.spec.residual_width()];
        let derivatives = recorded.graph.backward(Array::new(gradient, shape, self.primitives.platform().device()));
        for (values, places) in derivatives.updates {
            let values = self.primitives.download(values);
            for place in places.into_iter().flatten() {
                let (da, dbt) = place.of(&values).split_at(place.sizes[0]);
                let added =
                    gradients.get_mut(&visit.layer).and_then(|sums| place.piece.add_to(sums, [da, dbt], accumulate));
                if added.is_none() {
                    return Err(Error::Invalid("the adapter changed between the forward and the backward pass".into()));
                }
            }
        }
        Ok(derivatives.input.map(|input| self.primitives.download(input)).unwrap_or_default())
    }
}

impl<B: Backend, K: Primitives<B>> Passes for Runner<B, K> {
    fn forward(
        &self,
        source: &mut Source,
        layers: Range<usize>,
        layout: Arc<Layout>,
        input: Vec<f32>,
        adapter: &Adapter,
        keep: Keep,
    ) -> Result<Forward, Error> {
        let mut stream = input;
        let mut routing = Vec::new();
        let mut entries = Vec::new();
        let lookups = Lookups::split_off(&self.spec, layers.clone(), layout.positions.len(), &mut stream)?;
        let mut selection = Vec::new();
        for (layer, lookups) in layers.clone().zip(lookups) {
            // The embedding is frozen, so nothing before the model's first update needs a gradient.
            // A range that starts later cannot tell whether an earlier layer has one.
            let needs_input_gradient = layers.start > 0 || !entries.is_empty();
            let needs_backward = needs_input_gradient || adapter.get(&layer).is_some_and(|updates| !updates.is_empty());
            let is_taped = needs_backward && keep != Keep::Nothing;
            let layers_left = layers.end - layer;
            let keeps_activations =
                is_taped && matches!(keep, Keep::Tape { activations } if layers_left <= activations);
            stream = borrow(source, Part::Layer(layer), |tensors| {
                let visit = Visit { layer, tensors, layout: &layout, adapter };
                let mut recorded = self.start(keeps_activations);
                let lent = self.lend(&visit, &recorded.frozen)?;
                let input = Input { rows: stream, lookups, selection: mem::take(&mut selection) };
                let saved_input = (is_taped && !keeps_activations).then(|| input.clone());
                let (output, layer_routing, next_selection) =
                    self.record(&visit, &mut recorded, &lent, input, keeps_activations && needs_input_gradient);
                routing.push(layer_routing);
                // A layer that cannot be cut from this one reuses its selection.
                if !self.spec.can_cut_before(layer + 1) {
                    selection = next_selection;
                }
                if is_taped {
                    let kept = match saved_input {
                        Some(input) => Kept::Input(input),
                        None => Kept::Activations(Box::new(recorded)),
                    };
                    entries.push(Entry { needs_input_gradient, kept });
                }
                Ok(self.primitives.download(output))
            })?;
        }
        Ok(Forward {
            output: stream,
            routing,
            tape: (keep != Keep::Nothing).then_some(Tape { layers, layout, entries }),
        })
    }

    fn backward(
        &self,
        source: &mut Source,
        tape: Tape,
        mut gradient: Vec<f32>,
        adapter: &Adapter,
        gradients: &mut Adapter,
    ) -> Result<Vec<f32>, Error> {
        let Tape { layers, layout, entries } = tape;
        // The entries cover only the last layers of the range, so the pass may stop before its start.
        for (layer, entry) in layers.clone().rev().zip(entries.into_iter().rev()) {
            gradient = borrow(source, Part::Layer(layer), |tensors| {
                self.differentiate(&Visit { layer, tensors, layout: &layout, adapter }, entry, gradient, gradients)
            })?;
        }
        Ok(if layers.start == 0 { Vec::new() } else { gradient })
    }

    fn loss(&self, source: &mut Source, hidden: &[f32], targets: &[Target<'_>], gradient: bool) -> Result<Loss, Error> {
        borrow(source, Part::Head, |tensors| {
            Ok(Head::load(&self.spec, &self.primitives, tensors)?.loss(&self.threads, hidden, targets, gradient))
        })
    }
}
