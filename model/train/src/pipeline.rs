//! Forward and backward passes through all stages of a model.
//!
//! The embedding, lookups by token and the loss are computed here, so no stage gets tokens or labels. Replies may come
//! from peers and are checked before use.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use coel_autodiff::{
    Batch, Device, Label, Model, Packed, Part, Routing, Target, input_width, look_up, pack, segments_max,
};
use coel_model::text::model::TextModel;
use coel_weights::{config::ModelSpec, tensors::Tensors};

use crate::{
    Error,
    data::Example,
    error::{mebibytes, memory_flag},
    optimizer::Update,
    plan,
    stage::{LayerState, Limits, Pass, Reply, Request, Rows, Stage, StageError, rows_per_message},
};

/// Larger micro-batches take more memory and are hardly faster.
pub(crate) const ROWS_PREFERRED: usize = 512;

/// Calls [`look_up`] for a layer, a batch and its tokens.
pub type Tables = Box<dyn FnMut(usize, &Batch, &[u32]) -> Result<Vec<f32>, Error> + Send>;

/// The parts of a model that the training process holds: tokenizer, chat template, embedding, final norm and head.
pub struct Base {
    pub spec: ModelSpec,
    pub text: TextModel,
    /// The tensors at both ends of the model: the embedding, and the final norm and head.
    ends: Tensors,
}

impl Base {
    /// `ends` may hold other tensors too. If layers of the model read tokens, passes also need their tables from it.
    pub fn new(spec: ModelSpec, text: TextModel, ends: Tensors) -> Result<Self, Error> {
        let names = [Part::Embedding.tensors(&spec), Part::Head.tensors(&spec)].concat();
        match names.iter().find(|name| ends.get(name).is_none()) {
            Some(name) => Err(Error::Invalid(format!("the model's weights lack {name}"))),
            None => Ok(Self { spec, text, ends }),
        }
    }
}

/// An example in a pass.
#[derive(Clone, Copy)]
pub(crate) struct Item<'a> {
    pub example: &'a Example,
    /// The weight of each target in the gradient.
    pub weight: f32,
    /// The base model's last hidden row for each target. With it, the loss is the KL divergence from that model.
    pub reference: Option<&'a [f32]>,
}

/// The results of a pass.
pub(crate) struct Passed {
    /// For each item, the sum of its targets' losses.
    pub losses: Vec<f64>,
    /// By layer.
    pub routing: Vec<Routing>,
    /// Rows that were computed.
    pub rows: usize,
}

/// A model that is ready to train: its stages in order, between an embedding and a head.
pub struct Pipeline {
    spec: ModelSpec,
    /// Computes the embedding and the loss.
    ends: Model,
    tables: Tables,
    stages: Vec<(Range<usize>, Box<dyn Stage>)>,
    /// The rows per micro-batch; 0 until `fit` is called.
    rows_max: usize,
    /// A value of `--memory` that is enough for the whole run, for refusals.
    pub(crate) sufficient_bytes: Option<u64>,
    stop: Arc<AtomicBool>,
}

impl Pipeline {
    /// The head runs on `device`, or on the CPU if this process cannot open it. Once `stop` is set, passes end with
    /// [`Error::Interrupted`].
    pub fn new(base: Base, stages: Vec<Box<dyn Stage>>, device: Device, stop: Arc<AtomicBool>) -> Result<Self, Error> {
        let Base { spec, ends: tensors, .. } = base;
        let open = |device| Model::open(&spec, device, coel_autodiff::source(&spec, tensors.clone()));
        let ends = open(device).or_else(|_| open(Device::Cpu { threads: 0 }))?;
        let mut next = 0;
        let mut described = Vec::new();
        for mut stage in stages {
            let layers = describe(stage.as_mut(), 1)?.layers;
            if layers.start != next || layers.is_empty() {
                return Err(unexpected());
            }
            next = layers.end;
            described.push((layers, stage));
        }
        if next != spec.layers().len() {
            return Err(Error::Invalid(format!(
                "the stages have {next} of the model's {} layers",
                spec.layers().len()
            )));
        }
        let model = spec.clone();
        let tables: Tables = Box::new(move |layer, batch, tokens| Ok(look_up(&model, layer, &tensors, batch, tokens)?));
        Ok(Self { spec, ends, tables, stages: described, rows_max: 0, sufficient_bytes: None, stop })
    }

    /// Sizes micro-batches for the adapter that is loaded. Fails if a sequence of `longest` rows does not fit every
    /// stage.
    pub(crate) fn fit(&mut self, longest: usize) -> Result<(), Error> {
        self.rows_max = ROWS_PREFERRED;
        for (layers, stage) in &mut self.stages {
            let sendable = rows_per_message(input_width(&self.spec, layers.clone()));
            // Only a stage on another node has a `place`.
            if longest > sendable && stage.place().is_some() {
                return Err(Error::Invalid(format!(
                    "a sequence of {longest} tokens is too long to send to another node. Lower --max-length to \
                     {sendable}"
                )));
            }
            let limits = describe(stage.as_mut(), longest)?;
            if limits.rows_max < longest {
                return Err(Error::Invalid(format!(
                    "not enough memory{}: a sequence of {longest} tokens needs at least {} more. Raise {}, or lower \
                     --max-length, --rank or --expert-share",
                    stage.place().map(|place| format!(" for {place}")).unwrap_or_default(),
                    mebibytes(limits.missing_bytes),
                    memory_flag(self.sufficient_bytes)
                )));
            }
            self.rows_max = self.rows_max.min(limits.rows_max);
        }
        Ok(())
    }

    fn stage_of(&mut self, layer: usize) -> &mut dyn Stage {
        let found = self.stages.iter_mut().find(|(layers, _)| layers.contains(&layer));
        let (_, stage) = found.expect("the stages cover the model");
        stage.as_mut()
    }

    pub(crate) fn load(&mut self, layer: usize, state: LayerState) -> Result<(), Error> {
        done(self.stage_of(layer).call(Request::Load { layer, state: Box::new(state) })?)
    }

    pub(crate) fn save(&mut self, layer: usize) -> Result<LayerState, Error> {
        let Reply::State(state) = self.stage_of(layer).call(Request::Save { layer })? else { return Err(unexpected()) };
        state.weights.check(&self.spec, layer)?;
        Ok(*state)
    }

    /// The norm of the whole gradient. It is summed layer by layer, so it does not depend on how the model is split.
    pub(crate) fn gradient_norm(&mut self) -> Result<f64, Error> {
        let mut squares = Vec::new();
        for (layers, stage) in &mut self.stages {
            match stage.call(Request::Norms)? {
                Reply::Norms(norms) if norms.len() == layers.len() => squares.extend(norms),
                _ => return Err(unexpected()),
            }
        }
        Ok(squares.iter().sum::<f64>().sqrt())
    }

    pub(crate) fn step(&mut self, update: Update) -> Result<(), Error> {
        self.stages.iter_mut().try_for_each(|(_, stage)| done(stage.call(Request::Step(update))?))
    }

    /// Computes the losses of `items`. A [`Pass::Train`] also accumulates their gradients on the stages.
    pub(crate) fn run(&mut self, items: &[Item<'_>], pass: Pass) -> Result<Passed, Error> {
        let width = self.spec.residual_width();
        let mut passed = Passed { losses: Vec::new(), routing: self.no_routing(), rows: 0 };
        let inputs: Vec<_> = items.iter().map(|item| item.example.inputs()).collect();
        for range in plan::micro_batches(&inputs, self.rows_max, segments_max(&self.spec)) {
            let packed = pack(&inputs[range.clone()]);
            let items = &items[range];
            let hidden = self.forward(&packed, pass, &mut passed.routing)?;
            let mut targets = Vec::new();
            for (item, rows) in items.iter().zip(&packed.rows) {
                for (index, position) in item.example.targets().enumerate() {
                    let label = match item.reference {
                        Some(reference) => Label::Hidden(&reference[index * width..][..width]),
                        None => Label::Token(item.example.tokens[position]),
                    };
                    // A token is predicted from the row before it.
                    targets.push(Target { row: rows[position - 1], weight: item.weight, label });
                }
            }
            let loss = self.ends.loss(&hidden, &targets, pass == Pass::Train)?;
            let mut losses = loss.losses.into_iter().map(f64::from);
            for item in items {
                let item_losses = losses.by_ref().take(item.example.target_count());
                passed.losses.push(item_losses.sum::<f64>());
            }
            passed.rows += packed.tokens.len();
            if pass == Pass::Train {
                self.backward(loss.gradient)?;
            }
        }
        Ok(passed)
    }

    /// The mean loss per target of `examples`.
    pub(crate) fn mean_loss(&mut self, examples: &[Example], pass: Pass) -> Result<f64, Error> {
        let items: Vec<_> = examples.iter().map(|example| Item { example, weight: 0.0, reference: None }).collect();
        let targets: usize = examples.iter().map(Example::target_count).sum();
        Ok(self.run(&items, pass)?.losses.iter().sum::<f64>() / targets as f64)
    }

    /// Collects routing statistics from the first `examples`, until at least `rows_min` rows are computed.
    pub(crate) fn routing(&mut self, examples: &[&Example], rows_min: usize) -> Result<Vec<Routing>, Error> {
        let inputs: Vec<_> = examples.iter().take(rows_min).map(|example| example.inputs()).collect();
        let mut routing = self.no_routing();
        let mut rows = 0;
        for range in plan::micro_batches(&inputs, self.rows_max, segments_max(&self.spec)) {
            let packed = pack(&inputs[range]);
            self.forward(&packed, Pass::Evaluate, &mut routing)?;
            rows += packed.tokens.len();
            if rows >= rows_min {
                break;
            }
        }
        Ok(routing)
    }

    /// The [`Item::reference`] of each example.
    pub(crate) fn references(&mut self, examples: &[Example]) -> Result<Vec<Rows>, Error> {
        let width = self.spec.residual_width();
        let inputs: Vec<_> = examples.iter().map(Example::inputs).collect();
        let mut references = Vec::new();
        for range in plan::micro_batches(&inputs, self.rows_max, segments_max(&self.spec)) {
            let packed = pack(&inputs[range.clone()]);
            let hidden = self.forward(&packed, Pass::Base, &mut self.no_routing())?;
            for (example, rows) in examples[range].iter().zip(&packed.rows) {
                let rows = example.targets().flat_map(|position| &hidden[rows[position - 1] * width..][..width]);
                references.push(Rows(rows.copied().collect()));
            }
        }
        Ok(references)
    }

    /// Zeros for every expert of every layer.
    pub(crate) fn no_routing(&self) -> Vec<Routing> {
        let counts = self.spec.layers().iter().map(|layer| layer.experts().map_or(0, |experts| experts.count));
        counts.map(|count| Routing { mass: vec![0.0; count], rows: vec![0; count] }).collect()
    }

    /// The last layer's output. Adds each layer's routing to `total`.
    fn forward(&mut self, packed: &Packed, pass: Pass, total: &mut [Routing]) -> Result<Vec<f32>, Error> {
        let mut hidden = self.ends.embed(&packed.tokens)?;
        let residual_len = hidden.len();
        for (layers, stage) in &mut self.stages {
            check_stop(&self.stop)?;
            // Stages get no tokens, so append what their layers look up by token to the input.
            for layer in layers.clone().filter(|layer| self.spec.layers()[*layer].reads_tokens()) {
                let found = (self.tables)(layer, &packed.batch, &packed.tokens)?;
                hidden.reserve_exact(found.len());
                hidden.extend(found);
            }
            match stage.call(Request::Forward { batch: packed.batch.clone(), input: Rows(hidden), pass })? {
                Reply::Output { rows, routing } if rows.0.len() == residual_len => {
                    add_routing(&mut total[layers.clone()], &routing);
                    hidden = rows.0;
                }
                _ => return Err(unexpected()),
            }
        }
        Ok(hidden)
    }

    fn backward(&mut self, mut gradient: Vec<f32>) -> Result<(), Error> {
        for (_, stage) in self.stages.iter_mut().rev() {
            check_stop(&self.stop)?;
            // The stage before this one checks the length.
            let Reply::Gradient(rows) = stage.call(Request::Backward { gradient: Rows(gradient) })? else {
                return Err(unexpected());
            };
            gradient = rows.0;
        }
        Ok(())
    }
}

/// Makes `pipeline` read tables through `tables` instead of from its [`Base`].
pub fn with_tables(pipeline: Pipeline, tables: Tables) -> Pipeline {
    Pipeline { tables, ..pipeline }
}

pub(crate) fn add_routing(total: &mut [Routing], more: &[Routing]) {
    for (total, more) in total.iter_mut().zip(more) {
        total.mass.iter_mut().zip(&more.mass).for_each(|(total, more)| *total += more);
        total.rows.iter_mut().zip(&more.rows).for_each(|(total, more)| *total = total.saturating_add(*more));
    }
}

fn check_stop(stop: &AtomicBool) -> Result<(), Error> {
    if stop.load(Ordering::Relaxed) { Err(Error::Interrupted) } else { Ok(()) }
}

fn describe(stage: &mut dyn Stage, longest: usize) -> Result<Limits, Error> {
    match stage.call(Request::Describe { longest })? {
        Reply::Limits(limits) => Ok(limits),
        _ => Err(unexpected()),
    }
}

fn done(reply: Reply) -> Result<(), Error> {
    if matches!(reply, Reply::Done) { Ok(()) } else { Err(unexpected()) }
}

fn unexpected() -> Error {
    StageError::failed("a stage sent a reply that does not match its request").into()
}
