//! Times forward and backward passes on the CPU, with updates on attention and every expert.
//!
//! `cargo run --release -p coel-autodiff --example speed -- MODEL [TOKENS [KEPT_LAYERS [PRECISION [STEPS]]]]`

use std::{collections::BTreeMap, env, error::Error, path::Path, time::Instant};

use coel_adapters::{LayerAdapter, Target as Matrix, trunk_targets};
use coel_autodiff::{Device, Keep, Label, Memory, Model, Target, look_up, pack, source};
use coel_weights::{folder::ModelFolder, slices::Precision, tensors::Tensors};

const RANK: usize = 8;
const SEQUENCE: usize = 128;
/// Bytes of real text serve as tokens, so that routing is as skewed as usual.
const TEXT: &[u8] = include_bytes!("speed.rs");

fn main() -> Result<(), Box<dyn Error>> {
    let argument = |index: usize, default: &str| env::args().nth(index).unwrap_or_else(|| default.into());
    let folder = ModelFolder::open(Path::new(&env::args().nth(1).ok_or("name a model folder")?))?;
    let rows: usize = argument(2, "256").parse()?;
    let kept: usize = argument(3, "1000").parse()?;
    let precision: Precision = argument(4, "exact").parse()?;
    let steps: usize = argument(5, "2").parse()?;
    let spec = folder.spec();
    let device = Device::Cpu { threads: 0 };
    let experts = spec.experts().map(|id| folder.expert(id, precision));
    let tensors = Tensors::merge(experts.chain([folder.trunk(precision)]).collect::<Result<Vec<_>, _>>()?)?;
    let mut model = Model::open(spec, device, source(spec, tensors.clone()))?;

    let layers = spec.layers().len();
    let mut adapter = BTreeMap::<_, LayerAdapter>::new();
    let mut gradients = BTreeMap::new();
    for (layer, description) in spec.layers().iter().enumerate() {
        let experts = (0..description.experts().map_or(0, |experts| experts.count as u16)).flat_map(Matrix::of_expert);
        let matrices = trunk_targets(spec, layer).into_iter().map(|(matrix, _)| matrix).chain(experts);
        adapter.entry(layer).or_default().initialize(spec, layer, matrices, RANK, 16.0, 0)?;
    }
    let pairs = TEXT.as_chunks::<2>().0.iter().map(|pair| u32::from(pair[0]) * 128 + u32::from(pair[1]));
    let tokens: Vec<_> = pairs.map(|token| token % spec.vocab_size() as u32).cycle().take(rows).collect();
    let packed = pack(&tokens.chunks(SEQUENCE).collect::<Vec<_>>());
    let target = |(row, token): (usize, &u32)| Target { row, weight: 1.0, label: Label::Token(*token) };
    let targets: Vec<_> = packed.tokens.iter().rev().enumerate().map(target).collect();

    for _ in 0..steps {
        let start = Instant::now();
        let mut input = model.embed(&packed.tokens)?;
        for layer in 0..layers {
            input.extend(look_up(spec, layer, &tensors, &packed.batch, &packed.tokens)?);
        }
        let forward = model.forward(0..layers, &packed.batch, input, &adapter, Keep::Tape { activations: kept })?;
        let forward_s = start.elapsed().as_secs_f64();
        let loss = model.loss(&forward.output, &targets, true)?;
        let head_s = start.elapsed().as_secs_f64() - forward_s;
        model.backward(forward.tape.ok_or("no tape")?, loss.gradient, &adapter, &mut gradients)?;
        let total_s = start.elapsed().as_secs_f64();
        let backward_s = total_s - forward_s - head_s;
        let speed = targets.len() as f64 / total_s;
        println!("forward {forward_s:.2} s, head {head_s:.2} s, backward {backward_s:.2} s: {speed:.1} tokens/s");
    }

    let memory = Memory::estimate(spec, device, rows, SEQUENCE, RANK);
    let parameters: u64 = adapter.values().map(LayerAdapter::bytes).sum();
    let bound = memory.total(layers, kept.min(layers)) + memory.head;
    println!("working memory at most {} MiB; adapter and gradients {} MiB", bound >> 20, (2 * parameters) >> 20);
    println!("peak RSS {} MiB", coel_os::process::memory(std::process::id()).unwrap_or_default().peak_bytes >> 20);
    Ok(())
}
