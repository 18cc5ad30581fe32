//! The output head's loss and its gradient. Logits exist only for rows with a target, one chunk at a time.

use std::{cell::RefCell, collections::BTreeMap, marker::PhantomData, sync::Arc};

use burn::tensor::backend::Backend;
use coel_adapters::LayerAdapter;
use coel_autodiff_cpu::{
    Threads,
    rows::{accumulate, cross_entropy, divergence},
};
use coel_burn::{
    array::Array,
    layer::{Parameters, logits},
};
use coel_weights::{config::ModelSpec, error::LoadError, layout::Role, matrix::Activation, tensors::Tensors};

use crate::{
    frozen::{Frozen, Matrices, trunk_matrices},
    graph::Graph,
    operations::Recording,
    primitives::Primitives,
};

/// Logits in a chunk. Each chunk reads the whole head, so small chunks are bound by memory bandwidth.
const CHUNK_LOGITS: usize = (32 << 20) / size_of::<f32>();

/// A row's training label.
#[derive(Clone, Copy, Debug)]
pub enum Label<'a> {
    /// The loss is the cross-entropy for this token.
    Token(u32),
    /// The last layer's output for the same position in another model. The loss is `KL(that model || this one)`.
    Hidden(&'a [f32]),
}

#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    pub row: usize,
    /// The factor of this target's loss in the gradient.
    pub weight: f32,
    pub label: Label<'a>,
}

#[derive(Clone, Debug)]
pub struct Loss {
    /// One for each target, in nats, without its weight.
    pub losses: Vec<f32>,
    /// The gradient of the weighted sum of the losses with respect to the hidden rows. Empty unless requested.
    pub gradient: Vec<f32>,
}

/// Targets in a chunk, for a batch of `rows` rows.
pub(crate) fn chunk_rows(spec: &ModelSpec, rows: usize) -> usize {
    (CHUNK_LOGITS / spec.vocab_size()).min(rows).max(1)
}

/// The final norm and the output head.
pub(crate) struct Head<'a, B: Backend, K: Primitives<B>> {
    spec: &'a ModelSpec,
    primitives: &'a K,
    vectors: BTreeMap<Role, Vec<f32>>,
    frozen: Frozen<K::Matrix>,
    _matrices: Arc<Matrices<K::Matrix>>,
    backend: PhantomData<B>,
}

impl<'a, B: Backend, K: Primitives<B>> Head<'a, B, K> {
    pub(crate) fn load(spec: &'a ModelSpec, primitives: &'a K, tensors: &Tensors) -> Result<Self, LoadError> {
        let Parameters { matrices, vectors, .. } = Parameters::of_head(spec, tensors)?;
        let frozen = Frozen::new();
        let _matrices = frozen.lend(trunk_matrices(matrices, |weight| primitives.matrix(weight)));
        Ok(Self { spec, primitives, vectors, frozen, _matrices, backend: PhantomData })
    }

    fn logits(&self, rows: &[&[f32]], tracked: bool) -> (Vec<f32>, Graph<B>) {
        let mut graph = Graph::new(self.primitives.platform().device(), false);
        let x = graph.input(rows.concat(), self.spec.residual_width(), tracked);
        let ops = Recording {
            primitives: self.primitives,
            frozen: &self.frozen,
            vectors: &self.vectors,
            activation: Activation::default(),
            adapter: &LayerAdapter::default(),
            pieces: BTreeMap::new(),
            graph: RefCell::new(&mut graph),
        };
        let logits = logits(self.spec, &ops, x);
        (self.primitives.download(graph.finish(logits)), graph)
    }

    pub(crate) fn loss(&self, threads: &Threads, hidden: &[f32], targets: &[Target<'_>], gradient: bool) -> Loss {
        let vocab = self.spec.vocab_size();
        let width = self.spec.residual_width();
        let mut result =
            Loss { losses: vec![0.0; targets.len()], gradient: vec![0.0; if gradient { hidden.len() } else { 0 }] };
        // Split the targets evenly into the fewest chunks.
        let chunk_count = targets.len().div_ceil(chunk_rows(self.spec, hidden.len() / width));
        let chunk_len = targets.len().div_ceil(chunk_count.max(1)).max(1);
        for (targets, losses) in targets.chunks(chunk_len).zip(result.losses.chunks_mut(chunk_len)) {
            let rows: Vec<_> = targets.iter().map(|target| &hidden[target.row * width..][..width]).collect();
            let (mut logits, graph) = self.logits(&rows, gradient);
            self.score(threads, targets, &mut logits, losses);
            if !gradient {
                continue;
            }
            // `score` has replaced the logits with their gradient.
            let seed = Array::new(logits, [targets.len(), vocab], self.primitives.platform().device());
            if let Some(input) = graph.backward(seed).input {
                for (target, values) in targets.iter().zip(self.primitives.download(input).chunks(width)) {
                    accumulate(&mut result.gradient[target.row * width..][..width], values);
                }
            }
        }
        result
    }

    /// Writes each target's loss, and replaces its logits with their gradient.
    fn score(&self, threads: &Threads, targets: &[Target<'_>], logits: &mut [f32], losses: &mut [f32]) {
        let vocab = self.spec.vocab_size();
        let rows =
            targets.iter().filter_map(|target| if let Label::Hidden(row) = target.label { Some(row) } else { None });
        let rows: Vec<_> = rows.collect();
        // The other model's logits, for the targets with a hidden label, in order.
        let mut references = if rows.is_empty() { Vec::new() } else { self.logits(&rows, false).0 };
        let mut references = references.chunks_mut(vocab);
        let targets = targets.iter().map(|target| match target.label {
            Label::Token(_) => (target, None),
            Label::Hidden(_) => (target, references.next()),
        });
        threads.each(targets.zip(logits.chunks_mut(vocab)).zip(losses), |(((target, reference), logits), loss)| {
            *loss = match target.label {
                Label::Token(token) => cross_entropy(logits, 1.0, token as usize, target.weight),
                Label::Hidden(_) => divergence(logits, 1.0, reference.expect("one for each such label"), target.weight),
            };
        });
    }
}
