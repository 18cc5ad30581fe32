//! One layer's graph in burn's autodiff: its leaves, custom operations, and a backward pass from a given gradient.

use std::{
    fmt,
    sync::{Arc, Mutex},
    thread,
};

use burn::{
    backend::flex::{Flex, FlexDevice},
    tensor::backend::{AutodiffBackend, Backend},
};
use burn_autodiff::{
    Autodiff,
    checkpoint::{base::Checkpointer, strategy::NoCheckpointing},
    grads::Gradients,
    ops::{Backward, Ops},
};
use coel_adapters::{LayerAdapter, Piece};
use coel_burn::array::Array;
use coel_os::sync::lock;

/// A value in a graph.
pub(crate) type Var<B> = Array<Autodiff<B>>;

pub(crate) fn constant<B: Backend>(array: Array<B>) -> Var<B> {
    Array(Autodiff::<B>::from_inner(array.0))
}

pub(crate) fn value<B: Backend>(var: &Var<B>) -> Array<B> {
    Array(var.0.primitive.clone())
}

/// Whether a gradient will be computed for `var`.
pub(crate) fn is_tracked<B: Backend>(var: &Var<B>) -> bool {
    var.0.is_tracked()
}

/// Maps an operation's output gradient to its input gradients. The flags say which are needed.
type Derivative<B, const N: usize> = Box<dyn FnOnce(Array<B>, [bool; N]) -> [Option<Array<B>>; N] + Send>;

struct Step<B: Backend, const N: usize>(Derivative<B, N>);

impl<B: Backend, const N: usize> fmt::Debug for Step<B, N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a custom operation")
    }
}

impl<B: Backend, const N: usize> Backward<B, N> for Step<B, N> {
    type State = ();

    fn backward(self, ops: Ops<(), N>, grads: &mut Gradients, _: &mut Checkpointer) {
        let needed = ops.parents.each_ref().map(Option::is_some);
        let gradients = (self.0)(Array(grads.consume::<B>(&ops.node)), needed);
        for (parent, gradient) in ops.parents.into_iter().zip(gradients) {
            if let Some(parent) = parent {
                grads.register::<B>(parent.id, gradient.expect("an operation returns each gradient that is needed").0);
            }
        }
    }
}

/// Records a custom operation that has computed `output` from `inputs`. See [`Derivative`].
pub(crate) fn operation<B: Backend, const N: usize>(
    inputs: [&Var<B>; N],
    output: Array<B>,
    derivative: impl FnOnce(Array<B>, [bool; N]) -> [Option<Array<B>>; N] + Send + 'static,
) -> Var<B> {
    let step = Step::<B, N>(Box::new(derivative));
    Array(step.prepare::<NoCheckpointing>(inputs.map(|input| input.0.node.clone())).compute_bound().stateless(output.0))
}

/// [`operation`] with one input.
pub(crate) fn unary<B: Backend>(
    input: &Var<B>,
    output: Array<B>,
    derivative: impl FnOnce(Array<B>) -> Array<B> + Send + 'static,
) -> Var<B> {
    operation([input], output, |gradient, _| [Some(derivative(gradient))])
}

/// Returns `output` with a zero-gradient dependency on `unused`. This keeps every leaf in one graph, which a backward
/// pass then frees.
pub(crate) fn tie<B: Backend>(output: Var<B>, unused: Var<B>) -> Var<B> {
    let [rows, width] = unused.dims();
    operation([&output, &unused], value(&output), move |d, _| {
        let zeros = Array::new(vec![0.0; rows * width], [rows, width], &d.device());
        [Some(d), Some(zeros)]
    })
}

/// The location of one update in a leaf: A, then the transpose of B.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) piece: Piece,
    pub(crate) rank: usize,
    pub(crate) scale: f32,
    pub(crate) start: usize,
    /// The number of values in A and in B.
    pub(crate) sizes: [usize; 2],
}

impl Place {
    pub(crate) fn of<'a>(&self, values: &'a [f32]) -> &'a [f32] {
        &values[self.start..][..self.sizes[0] + self.sizes[1]]
    }
}

/// The updates of some projections, in one flat leaf.
#[derive(Clone)]
pub(crate) struct Updates<B: Backend> {
    pub(crate) values: Var<B>,
    /// One for each site that was asked for; `None` where the adapter has no update.
    pub(crate) places: Vec<Option<Place>>,
}

/// The gradients of a graph's leaves.
pub(crate) struct Derivatives<B: Backend> {
    pub(crate) input: Option<Array<B>>,
    pub(crate) updates: Vec<(Array<B>, Vec<Option<Place>>)>,
}

pub(crate) struct Graph<B: Backend> {
    device: B::Device,
    /// Whether updates get gradients.
    trains: bool,
    /// The input leaf, if it needs a gradient.
    input: Option<Var<B>>,
    leaves: Vec<Updates<B>>,
    /// A scalar that depends on the output. burn starts a backward pass from a gradient of ones, so this node's
    /// derivative substitutes `seed`.
    root: Option<Var<B>>,
    seed: Arc<Mutex<Option<Array<B>>>>,
    /// A scalar that depends on the first leaf alone, for freeing a graph that gets no backward pass.
    anchor: Option<Var<B>>,
}

impl<B: Backend> Graph<B> {
    pub(crate) fn new(device: &B::Device, trains: bool) -> Self {
        Self {
            device: device.clone(),
            trains,
            input: None,
            leaves: Vec::new(),
            root: None,
            seed: Arc::default(),
            anchor: None,
        }
    }

    /// The input, in rows of `width`. Its gradient is computed if it is `tracked`.
    pub(crate) fn input(&mut self, values: Vec<f32>, width: usize, tracked: bool) -> Var<B> {
        let shape = [values.len() / width, width];
        let input = constant(Array::<B>::new(values, shape, &self.device));
        if !tracked {
            return input;
        }
        let leaf = self.track(input);
        self.input = Some(leaf.clone());
        leaf
    }

    /// Makes `leaf` require a gradient. The first such leaf also gets the anchor.
    fn track(&mut self, leaf: Var<B>) -> Var<B> {
        let leaf = Array(leaf.0.require_grad());
        self.anchor.get_or_insert_with(|| unary(&leaf, Array::new(vec![0.0], [1], &self.device), |gradient| gradient));
        leaf
    }

    /// Copies the `pieces` that `adapter` has into a leaf.
    pub(crate) fn updates(
        &mut self,
        adapter: &LayerAdapter,
        pieces: impl Iterator<Item = Option<Piece>>,
    ) -> Updates<B> {
        let find = |piece: Piece| piece.of(adapter).map(|lora| (piece, lora));
        let pairs: Vec<_> = pieces.map(|piece| piece.and_then(find)).collect();
        let count = pairs.iter().flatten().map(|(_, lora)| lora.parameters()).sum();
        let mut values = Vec::with_capacity(count);
        let mut places = Vec::new();
        for pair in pairs {
            places.push(pair.map(|(piece, lora)| {
                let start = values.len();
                let sizes = [lora.a().len(), lora.bt().len()];
                values.extend_from_slice(lora.a());
                values.extend_from_slice(lora.bt());
                Place { piece, rank: lora.rank(), scale: lora.scale(), start, sizes }
            }));
        }
        // Not every backend has empty tensors.
        values.resize(count.max(1), 0.0);
        let mut updates = Updates { values: constant(Array::<B>::new(values, [count.max(1)], &self.device)), places };
        if self.trains && count > 0 {
            updates.values = self.track(updates.values);
            self.leaves.push(updates.clone());
        }
        updates
    }

    /// Ends the graph at `output` and returns its value, which the graph does not keep.
    pub(crate) fn finish(&mut self, output: Var<B>) -> Array<B> {
        if is_tracked(&output) {
            let seed = self.seed.clone();
            let derivative = move |_| lock(&seed).take().expect("backward sets the seed");
            self.root = Some(unary(&output, Array::new(vec![0.0], [1], &self.device), derivative));
        }
        value(&output)
    }

    /// Runs the backward pass from the gradient of the output.
    pub(crate) fn backward(mut self, gradient: Array<B>) -> Derivatives<B> {
        let Some(root) = self.root.take() else { return Derivatives { input: None, updates: Vec::new() } };
        let input = self.input.take();
        let leaves = std::mem::take(&mut self.leaves);
        self.anchor = None;
        *lock(&self.seed) = Some(gradient);
        let mut gradients = root.0.backward();
        let mut gradient_of =
            |leaf: Var<B>| Array(leaf.0.grad_remove(&mut gradients).expect("the output depends on every leaf"));
        Derivatives {
            input: input.map(&mut gradient_of),
            updates: leaves.into_iter().map(|leaf| (gradient_of(leaf.values), leaf.places)).collect(),
        }
    }
}

/// burn keeps graphs in a global table, and frees unreachable nodes only at the end of a backward pass: all nodes of
/// the graph that the pass ran on, and the constants of every graph. A trivial pass from the anchor triggers this. It
/// cannot start at a leaf, because the table loses track of a leaf's graph after two merges.
impl<B: Backend> Drop for Graph<B> {
    fn drop(&mut self) {
        if thread::panicking() {
            return;
        }
        self.root = None;
        self.input = None;
        self.leaves = Vec::new();
        match self.anchor.take() {
            Some(anchor) => drop(anchor.0.backward()),
            // Without a leaf there are only constants, which a pass on any graph frees.
            None => drop(constant(Array::<Flex>::new(vec![0.0], [1], &FlexDevice)).0.require_grad().backward()),
        }
    }
}
