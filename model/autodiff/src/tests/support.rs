//! Tiny models, an adapter for them, and one training step.

use std::{
    env,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use burn::backend::flex::{Flex, FlexDevice};
use coel_adapters::{LayerAdapter, Lora, Target as Matrix, trunk_targets};
use coel_autodiff_cpu::Threads;
use coel_burn::platform::Plain;
use coel_weights::{checkpoint::Checkpoint, config::ModelSpec, slices::Precision, tensors::Tensors};

use crate::{
    Device, Keep, Label, Model, Packed, Source, Target, look_up, pack,
    passes::{Adapter, Runner},
    primitives::Generic,
    source,
};

pub(super) const CPU: Device = Device::Cpu { threads: 2 };
pub(super) const ALL: Keep = Keep::Tape { activations: usize::MAX };
pub(super) const INPUTS: Keep = Keep::Tape { activations: 0 };

pub(super) fn families() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/families")
}

pub(super) struct Tiny {
    pub(super) spec: ModelSpec,
    pub(super) tensors: Tensors,
}

impl Tiny {
    pub(super) fn open(family: &str, precision: Precision) -> Self {
        let checkpoint = Checkpoint::open(&families().join(family)).unwrap();
        Self { spec: checkpoint.spec().clone(), tensors: checkpoint.tensors().clone().sliced(precision).unwrap() }
    }

    pub(super) fn layers(&self) -> Range<usize> {
        0..self.spec.layers().len()
    }

    pub(super) fn source(&self) -> Source {
        source(&self.spec, self.tensors.clone())
    }

    /// The input of `layers`: `rows`, followed by the layers' token lookups.
    pub(super) fn input(&self, layers: Range<usize>, packed: &Packed, rows: &[f32]) -> Vec<f32> {
        let lookups =
            layers.flat_map(|layer| look_up(&self.spec, layer, &self.tensors, &packed.batch, &packed.tokens).unwrap());
        rows.iter().copied().chain(lookups).collect()
    }

    pub(super) fn on(&self, device: Device) -> Model {
        Model::open(&self.spec, device, self.source()).unwrap()
    }

    /// The generic (GPU) implementation, on the CPU.
    pub(super) fn on_flex(&self) -> Model {
        let runner =
            Runner::new(&self.spec, Generic::<Flex>(Arc::new(Plain(FlexDevice))), Arc::new(Threads::new(1).unwrap()));
        Model::with(&self.spec, self.source(), Box::new(runner))
    }

    /// [`on_flex`](Self::on_flex), or CUDA device 0 if `COEL_TEST_CUDA` is set.
    pub(super) fn generic(&self) -> Model {
        if env::var_os("COEL_TEST_CUDA").is_some() { self.on(Device::Cuda(0)) } else { self.on_flex() }
    }

    /// Ranks alternate between `rank` and `rank + 1`. For a `rank` of 1, this is the adapter of
    /// `scripts/make_gradients.py`.
    pub(super) fn adapter(&self, rank: usize) -> Adapter {
        let (mut pairs, mut drawn) = (0.., 0u64..);
        let mut draw = |count: usize| {
            let value =
                |index: u64| (index.wrapping_pow(2).wrapping_mul(2654435761) as u32 >> 20) as f32 / 16384.0 - 0.125;
            drawn.by_ref().take(count).map(value).collect()
        };
        let layer = |layer: usize| {
            let count = self.spec.layers()[layer].experts().map_or(0, |experts| experts.count as u16);
            let experts = (0..count).filter(|expert| expert % 4 != 3).flat_map(Matrix::of_expert);
            let update = |matrix: Matrix| {
                let [outputs, inputs] = matrix.shape(&self.spec, layer)?;
                let rank = rank + pairs.next()? % 2;
                Some((matrix, Lora::new(rank, 1.5, draw(rank * inputs), draw(rank * outputs)).unwrap()))
            };
            (
                layer,
                trunk_targets(&self.spec, layer)
                    .into_iter()
                    .map(|(matrix, _)| matrix)
                    .chain(experts)
                    .filter_map(update)
                    .collect::<LayerAdapter>(),
            )
        };
        self.layers().map(layer).collect()
    }
}

/// Sequences of these lengths, whose first `shared` tokens are the same.
pub(super) fn sequences(lengths: &[usize], shared: usize) -> Vec<Vec<u32>> {
    let token = |sequence: usize, position: usize| ((position.pow(2) + 7 * position + 31 * sequence) % 311) as u32;
    let sequence = |(index, length): (usize, &usize)| {
        (0..*length).map(|at| token(if at < shared { 0 } else { index }, at)).collect()
    };
    lengths.iter().enumerate().map(sequence).collect()
}

#[derive(Debug, PartialEq)]
pub(super) struct Step {
    pub(super) losses: Vec<f32>,
    pub(super) gradients: Adapter,
}

/// The losses of `scripts/make_gradients.py` and their gradients, with the layers divided into `ranges`.
pub(super) fn step(
    tiny: &Tiny,
    model: &mut Model,
    ranges: &[Range<usize>],
    sequences: &[Vec<u32>],
    adapter: &Adapter,
    keep: Keep,
) -> Step {
    let packed = pack(&sequences.iter().map(|tokens| &tokens[..tokens.len() - 1]).collect::<Vec<_>>());
    let (mut hidden, mut tapes) = (model.embed(&packed.tokens).unwrap(), Vec::new());
    let (width, layers) = (hidden.len() / packed.tokens.len(), 0..ranges[ranges.len() - 1].end);
    let input = tiny.input(layers.clone(), &packed, &hidden);
    let base = model.forward(layers, &packed.batch, input, &Adapter::new(), Keep::Nothing).unwrap().output;
    for layers in ranges {
        let input = tiny.input(layers.clone(), &packed, &hidden);
        let forward = model.forward(layers.clone(), &packed.batch, input, adapter, keep).unwrap();
        hidden = forward.output;
        tapes.push(forward.tape.unwrap());
    }

    let tokens = sequences.iter().zip(&packed.rows).flat_map(|(tokens, rows)| rows[1..].iter().zip(&tokens[2..]));
    let rows = packed.rows[sequences.len() - 1].iter().map(|row| (row, Label::Hidden(&base[row * width..][..width])));
    let labels = tokens.map(|(row, token)| (row, Label::Token(*token))).chain(rows).enumerate();
    let targets: Vec<_> =
        labels.map(|(index, (&row, label))| Target { row, weight: 1.0 / (1 + index % 3) as f32, label }).collect();
    let loss = model.loss(&hidden, &targets, true).unwrap();

    let (mut gradient, mut gradients) = (loss.gradient, Adapter::new());
    for tape in tapes.into_iter().rev() {
        gradient = model.backward(tape, gradient, adapter, &mut gradients).unwrap();
    }
    assert!(gradient.is_empty());
    Step { losses: loss.losses, gradients }
}

/// A and the transpose of B of every update.
pub(super) fn matrices(adapter: &Adapter) -> impl Iterator<Item = &[f32]> {
    adapter.values().flat_map(LayerAdapter::pairs).flat_map(|(_, lora)| [lora.a(), lora.bt()])
}

/// `|found - expected| / |expected|` in the Euclidean norm; 0 if they are equal.
pub(super) fn relative_error(found: &[f32], expected: &[f32]) -> f64 {
    assert_eq!(found.len(), expected.len());
    let error: f64 = found.iter().zip(expected).map(|(found, expected)| f64::from(found - expected).powi(2)).sum();
    if error == 0.0 {
        0.0
    } else {
        (error / expected.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>()).sqrt()
    }
}
