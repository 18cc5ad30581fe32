//! A stage that computes in this process.
//!
//! It owns the adapter, its gradient and the optimizer state of its layers. Requests may come from a peer, so each is
//! checked against the model's shapes and the memory limit before anything is computed.

use std::{collections::BTreeMap, ops::Range};

use coel_adapters::LayerAdapter;
use coel_autodiff::{Batch, Device, Keep, Memory, Model, Source, Tape, input_width, segments_max};
use coel_weights::config::ModelSpec;

use crate::{
    error::{mebibytes, memory_flag},
    optimizer::{Update, squared_norm},
    stage::{LayerState, Limits, Pass, Reply, Request, Rows, Stage, StageError},
};

/// Upper limit on rows per batch, regardless of memory.
const ROWS_MAX: usize = 1 << 20;
/// Copies of the adapter: weights, gradient and two moments.
const STATE_COPIES: u64 = 4;
/// Copies of one layer's adapter while its state is saved: the weights and two moments, each cloned once and encoded
/// twice.
const MESSAGE_COPIES: u64 = 9;

/// A stage that computes in this process.
pub struct Worker {
    spec: ModelSpec,
    layers: Range<usize>,
    device: Device,
    memory_bytes: u64,
    /// A value of `--memory` that is enough for the whole run, for refusals.
    pub(crate) sufficient_bytes: Option<u64>,
    model: Model,
    /// `weights` and `gradients` have the same layers and shapes, as does `moments` after the first step.
    weights: BTreeMap<usize, LayerAdapter>,
    gradients: BTreeMap<usize, LayerAdapter>,
    moments: BTreeMap<usize, [LayerAdapter; 2]>,
    /// The record of the last forward pass, for its backward pass. It is dropped when the weights change.
    tape: Option<Tape>,
}

impl Worker {
    /// `memory_bytes` bounds all that the worker allocates, but not the packed tensors that `weights` lends it.
    pub fn new(
        spec: &ModelSpec,
        layers: Range<usize>,
        weights: Source,
        device: Device,
        memory_bytes: u64,
    ) -> Result<Self, StageError> {
        let count = spec.layers().len();
        if layers.is_empty() || layers.end > count {
            return Err(StageError::Failed(format!("{layers:?} is not a range of the model's {count} layers")));
        }
        Ok(Self {
            spec: spec.clone(),
            layers,
            device,
            memory_bytes,
            sufficient_bytes: None,
            model: Model::open(spec, device, weights).map_err(StageError::failed)?,
            weights: BTreeMap::new(),
            gradients: BTreeMap::new(),
            moments: BTreeMap::new(),
            tape: None,
        })
    }

    fn estimate(&self, rows: usize, longest: usize) -> Memory {
        let rank = self.weights.values().flat_map(LayerAdapter::pairs).map(|(_, lora)| lora.rank()).max();
        Memory::estimate(&self.spec, self.device, rows, longest.min(rows), rank.unwrap_or(1))
    }

    /// The least memory in which a batch can be trained.
    fn needed_bytes(&self, rows: usize, longest: usize) -> u64 {
        self.estimate(rows, longest).total(self.layers.len(), 0).saturating_add(state_bytes(self.weights.values()))
    }

    fn limits(&self, longest: usize) -> Limits {
        // Binary search for the most rows that fit the memory.
        let mut rows_max = 0;
        let mut too_many = ROWS_MAX + 1;
        while too_many - rows_max > 1 {
            let rows = usize::midpoint(rows_max, too_many);
            if self.needed_bytes(rows, longest) <= self.memory_bytes {
                rows_max = rows;
            } else {
                too_many = rows;
            }
        }
        let longest = longest.min(ROWS_MAX);
        // The shortfall for the smallest useful batch, which is one sequence of `longest` rows.
        let missing_bytes = self.needed_bytes(longest, longest).saturating_sub(self.memory_bytes);
        Limits { layers: self.layers.clone(), rows_max, missing_bytes }
    }

    fn check_layer(&self, layer: usize) -> Result<(), StageError> {
        if !self.layers.contains(&layer) {
            return Err(StageError::Failed(format!("layer {layer} is not in this stage, {:?}", self.layers)));
        }
        Ok(())
    }

    fn load(&mut self, layer: usize, LayerState { weights, moments }: LayerState) -> Result<Reply, StageError> {
        self.check_layer(layer)?;
        weights.check(&self.spec, layer).map_err(StageError::failed)?;
        let shapes = |layer: &LayerAdapter| -> Vec<_> {
            layer.pairs().map(|(target, lora)| (target, lora.rank(), lora.shape())).collect()
        };
        if moments.iter().flatten().any(|moment| shapes(moment) != shapes(&weights)) {
            return Err(StageError::Failed(format!("the optimizer state of layer {layer} does not match its adapter")));
        }
        let others = self.weights.iter().filter(|(other, _)| **other != layer).map(|(_, weights)| weights);
        if state_bytes(others.chain([&weights])) > self.memory_bytes {
            return Err(StageError::Failed(format!(
                "the adapter and its optimizer state do not fit the {} that are left for training; raise {}, or lower \
                 --rank or --expert-share",
                mebibytes(self.memory_bytes),
                memory_flag(self.sufficient_bytes)
            )));
        }
        self.tape = None;
        match moments {
            Some(moments) => self.moments.insert(layer, moments),
            None => self.moments.remove(&layer),
        };
        self.gradients.insert(layer, weights.zeros_like());
        self.weights.insert(layer, weights);
        Ok(Reply::Done)
    }

    fn save(&self, layer: usize) -> Result<Reply, StageError> {
        self.check_layer(layer)?;
        let weights = self.weights.get(&layer).cloned().unwrap_or_default();
        Ok(Reply::State(Box::new(LayerState { weights, moments: self.moments.get(&layer).cloned() })))
    }

    fn forward(&mut self, batch: &Batch, input: Rows, pass: Pass) -> Result<Reply, StageError> {
        self.tape = None;
        let rows = batch.rows();
        if rows.checked_mul(input_width(&self.spec, self.layers.clone())) != Some(input.0.len()) {
            return Err(StageError::Failed(format!("{} values are not the {rows} rows of the batch", input.0.len())));
        }
        if batch.segments.len() > segments_max(&self.spec) {
            return Err(StageError::Failed(format!(
                "a batch of this model has at most {} sequences",
                segments_max(&self.spec)
            )));
        }
        let longest = batch.longest().map_err(StageError::failed)?;
        let budget = self.memory_bytes.saturating_sub(state_bytes(self.weights.values()));
        let Some(keep) = self.estimate(rows, longest).keep(self.layers.len(), budget) else {
            return Err(StageError::Failed(format!(
                "a batch of {rows} tokens needs {}, but this stage has {}",
                mebibytes(self.needed_bytes(rows, longest)),
                mebibytes(self.memory_bytes)
            )));
        };
        let keep = if pass == Pass::Train { keep } else { Keep::Nothing };
        let adapter = if pass == Pass::Base { &BTreeMap::new() } else { &self.weights };
        let forward = self.model.forward(self.layers.clone(), batch, input.0, adapter, keep);
        let forward = forward.map_err(StageError::failed)?;
        self.tape = forward.tape;
        Ok(Reply::Output { rows: Rows(forward.output), routing: forward.routing })
    }

    fn backward(&mut self, gradient: Rows) -> Result<Reply, StageError> {
        let tape = self.tape.take().ok_or_else(|| StageError::failed("a backward pass has no forward pass"))?;
        let gradient = self.model.backward(tape, gradient.0, &self.weights, &mut self.gradients);
        Ok(Reply::Gradient(Rows(gradient.map_err(StageError::failed)?)))
    }

    fn step(&mut self, update: &Update) -> Reply {
        self.tape = None;
        for (layer, weights) in &mut self.weights {
            let moments = self.moments.entry(*layer).or_insert_with(|| [weights.zeros_like(), weights.zeros_like()]);
            if let Some(gradient) = self.gradients.get_mut(layer) {
                update.apply(weights, gradient, moments);
            }
        }
        Reply::Done
    }
}

/// The memory for training these layers' adapters, apart from activations.
fn state_bytes<'a>(layers: impl Iterator<Item = &'a LayerAdapter>) -> u64 {
    state_bytes_of(layers.map(LayerAdapter::bytes))
}

/// [`state_bytes`] from the size of each layer's adapter.
pub(crate) fn state_bytes_of(layers: impl Iterator<Item = u64>) -> u64 {
    let (sum, largest) = layers.fold((0, 0), |(sum, largest), bytes| (sum + bytes, bytes.max(largest)));
    STATE_COPIES * sum + MESSAGE_COPIES * largest
}

impl Stage for Worker {
    fn call(&mut self, request: Request) -> Result<Reply, StageError> {
        match request {
            Request::Describe { longest } => Ok(Reply::Limits(self.limits(longest))),
            Request::Load { layer, state } => self.load(layer, *state),
            Request::Save { layer } => self.save(layer),
            Request::Forward { batch, input, pass } => self.forward(&batch, input, pass),
            Request::Backward { gradient } => self.backward(gradient),
            Request::Norms => {
                let norm = |layer| self.gradients.get(&layer).map_or(0.0, squared_norm);
                Ok(Reply::Norms(self.layers.clone().map(norm).collect()))
            }
            Request::Step(update) => Ok(self.step(&update)),
        }
    }
}
