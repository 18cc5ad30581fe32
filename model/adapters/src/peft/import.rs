//! Turns the tensors of a PEFT adapter into an [`Adapter`].

use std::{collections::BTreeMap, path::Path};

use coel_weights::{config::ModelSpec, matrix::DType, memory::WeightBytes};
use safetensors::{Dtype, SafeTensors, tensor::TensorView};

use super::{
    ORIGIN_KEY, Origin,
    config::Config,
    folder::{self, CONFIG_FILE, at, unusable},
    names::{self, Place},
    templates,
};
use crate::{
    Adapter, AdapterError, Lora, Target,
    error::{invalid, no_such_target, wrong_shape},
    lora::{is_zero, transposed},
};

/// The indices of the two parameters in [`names::fused`] and [`Target::of_expert`].
const GATE_UP: usize = 0;
const DOWN: usize = 1;

/// Reads the PEFT adapter at `path` (see [`locate`](super::locate)) and checks it against the model.
///
/// Updates and rank components that are zero are dropped, so untrained experts cost neither memory nor time.
pub fn import(path: &Path, spec: &ModelSpec) -> Result<Adapter, AdapterError> {
    let dir = folder::locate(path)?;
    let file = folder::weights(path, &dir)?;
    let config = Config::read(&dir.join(CONFIG_FILE))?;
    let bytes = WeightBytes::map(&file).map_err(at(&file))?;
    let adapter = read(&dir, &file, bytes.as_slice(), &config, spec);
    bytes.intact().map_err(|_| unusable(&file, "it became unreadable while it was being read"))?;
    adapter
}

fn read(dir: &Path, file: &Path, bytes: &[u8], config: &Config, spec: &ModelSpec) -> Result<Adapter, AdapterError> {
    let damaged = |error| {
        if bytes.starts_with(b"version https://git-lfs") {
            unusable(file, "it is a Git LFS pointer, not the weights; run `git lfs pull`")
        } else {
            unusable(file, format!("it is incomplete or not a safetensors file ({error})"))
        }
    };
    let (_, header) = SafeTensors::read_metadata(bytes).map_err(damaged)?;
    let tensors = SafeTensors::deserialize(bytes).map_err(damaged)?;

    let mut adapter = Adapter::new(spec);
    let origin = header.metadata().as_ref().and_then(|metadata| metadata.get(ORIGIN_KEY));
    let configured_format = match origin.and_then(|origin| serde_json::from_str(origin).ok()) {
        Some(Origin { base, metadata }) => {
            base.check(spec)?;
            adapter.metadata = metadata;
            // coel writes no tokenizer files, so any in the folder belong to an earlier adapter.
            adapter.metadata.chat_format.take().unwrap_or_default()
        }
        None => {
            adapter.metadata.rank = config.rank;
            adapter.metadata.alpha = config.alpha as f32;
            adapter.metadata.base_model_name.clone_from(&config.base_model_name);
            templates::configured(dir)?
        }
    };
    adapter.metadata.chat_format = templates::read(dir, configured_format)?;

    add_modules(&mut adapter, &modules(spec, &tensors)?, config, spec)?;
    adapter.check(spec)?;
    adapter.prune();
    Ok(adapter)
}

/// Adds the update of each module to `adapter`. An expert's separate gate and up are fused into one update.
fn add_modules(
    adapter: &mut Adapter,
    modules: &[Module<'_>],
    config: &Config,
    spec: &ModelSpec,
) -> Result<(), AdapterError> {
    // In a fused parameter of experts, either A or B may be the input-side factor. A square matrix does not show which
    // (Granite's gate_up_proj is square), but the other fused parameter does.
    let mut fused = modules.iter().filter(|module| module.place == Place::Experts);
    let from_shapes = fused.find_map(|module| module.fused(config, spec).ok()?.a_is_input_side);
    let a_is_input_side = from_shapes.unwrap_or(config.is_oriented || names::alternates_experts(spec));
    let mut halves = BTreeMap::<(usize, u16), [Option<Lora>; 2]>::new();
    for module in modules {
        let added = match module.place {
            Place::Matrix(target) => module
                .lora(config, spec, target, 1)
                .and_then(|lora| add(adapter, module.layer, target, lora, &module.name)),
            Place::ExpertHalf { expert, half } => {
                module.lora(config, spec, Target::ExpertGateUp(expert), 2).and_then(|lora| {
                    let pair = halves.entry((module.layer, expert)).or_default();
                    check_vacant(pair[half].replace(lora), &module.name)
                })
            }
            Place::Experts => module.add_experts(config, spec, a_is_input_side, adapter),
        };
        added.map_err(|error| module.explain(error, config))?;
    }
    for ((layer, expert), halves) in halves {
        let name = format!("expert {expert} of layer {layer}");
        add(adapter, layer, Target::ExpertGateUp(expert), join(&halves)?, &name)?;
    }
    Ok(())
}

fn add(adapter: &mut Adapter, layer: usize, target: Target, lora: Lora, name: &str) -> Result<(), AdapterError> {
    let previous = adapter.layers.entry(layer).or_default().insert(target, lora.trimmed());
    check_vacant(previous, name)
}

fn check_vacant(previous: Option<Lora>, name: &str) -> Result<(), AdapterError> {
    match previous {
        Some(_) => Err(invalid(format!("it has weights for {name} under two names"))),
        None => Ok(()),
    }
}

/// Fuses the updates of an expert's gate and up: A is stacked, and B is block-diagonal.
fn join(halves: &[Option<Lora>; 2]) -> Result<Lora, AdapterError> {
    let present = || halves.iter().enumerate().filter_map(|(half, lora)| Some((half, lora.as_ref()?)));
    // The fused update takes the first nonzero scale. Each half's B is rescaled to make up for the difference.
    let scale = present().map(|(_, lora)| lora.scale()).find(|scale| *scale != 0.0).unwrap_or(1.0);
    let mut rank = 0;
    let mut a = Vec::new();
    let mut bt = Vec::new();
    for (half, lora) in present() {
        let width = lora.outputs();
        let factor = lora.scale() / scale;
        rank += lora.rank();
        a.extend(lora.a());
        for row in lora.bt().chunks(width) {
            // Zeros fill the columns of the other half: before this row for up, after it for gate.
            bt.resize(bt.len() + half * width, 0.0);
            bt.extend(row.iter().map(|value| value * factor));
            bt.resize(bt.len() + (1 - half) * width, 0.0);
        }
    }
    Lora::new(rank, scale, a, bt)
}

/// A matrix in the file.
struct Factor<'a> {
    rows: usize,
    columns: usize,
    dtype: DType,
    bytes: &'a [u8],
}

impl<'a> Factor<'a> {
    fn new(name: &str, tensor: &TensorView<'a>) -> Result<Self, AdapterError> {
        let dtype = match tensor.dtype() {
            Dtype::F32 => DType::F32,
            Dtype::F16 => DType::F16,
            Dtype::BF16 => DType::BF16,
            other => {
                return Err(AdapterError::Unsupported(format!("{name} is {other:?}; save it as F32, F16 or BF16")));
            }
        };
        match *tensor.shape() {
            [rows, columns] if rows > 0 && columns > 0 => Ok(Self { rows, columns, dtype, bytes: tensor.data() }),
            ref shape => Err(invalid(format!("{name} has shape {shape:?}, not that of a LoRA matrix"))),
        }
    }

    fn values(&self) -> Vec<f32> {
        let mut values = vec![0.0; self.rows * self.columns];
        self.dtype.widen(self.bytes, &mut values);
        values
    }
}

/// The A and B of one module. A has as many rows as B has columns.
struct Module<'a> {
    name: String,
    layer: usize,
    place: Place,
    a: Factor<'a>,
    b: Factor<'a>,
}

/// The fused parameter that a module updates.
struct FusedParameter {
    /// [`GATE_UP`] or [`DOWN`].
    which: usize,
    /// Whether A is the input-side factor. `None` for a square matrix, whose shape does not show it.
    a_is_input_side: Option<bool>,
}

/// Pairs up the tensors, and refuses those that coel would have to ignore.
fn modules<'a>(spec: &ModelSpec, tensors: &SafeTensors<'a>) -> Result<Vec<Module<'a>>, AdapterError> {
    let mut sorted = tensors.tensors();
    sorted.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut pairs = BTreeMap::<String, [Option<Factor>; 2]>::new();
    for (name, tensor) in sorted {
        let Some((module, factor)) = names::factor(&name) else {
            let what = match name.rsplit('.').next() {
                Some("bias") => "a trained bias",
                _ if name.contains("embed_tokens") => "the whole token embedding",
                _ if name.contains("lm_head") => "the whole output head",
                _ => "a tensor that is not a LoRA matrix",
            };
            return Err(AdapterError::Unsupported(format!(
                "it holds {what} ({name}), and coel serves only plain LoRA"
            )));
        };
        let pair = pairs.entry(module).or_default();
        let previous = pair[factor].replace(Factor::new(&name, &tensor)?);
        if previous.is_some() {
            return Err(invalid(format!("the file holds several adapters ({name}); save each to a folder of its own")));
        }
    }
    if pairs.is_empty() {
        return Err(invalid("it has no tensors; this happens when an adapter is merged or sharded before it is saved"));
    }
    let mut modules = Vec::new();
    for (name, pair) in pairs {
        let [Some(a), Some(b)] = pair else {
            return Err(invalid(format!("{name} has only one of lora_A and lora_B")));
        };
        if a.rows != b.columns {
            return Err(invalid(format!("lora_A of {name} has {} rows, but lora_B has {} columns", a.rows, b.columns)));
        }
        match names::place(spec, &name) {
            Ok((layer, place)) => modules.push(Module { name, layer, place, a, b }),
            // An update that is zero has no effect, so it can be left out.
            Err(_) if is_zero(&b.values()) || is_zero(&a.values()) => {}
            Err(what) => {
                return Err(AdapterError::Unsupported(format!(
                    "it adapts {what} ({name}). coel serves updates of attention, feed-forward and expert projections; \
                     list only those in target_modules and target_parameters"
                )));
            }
        }
    }
    Ok(modules)
}

impl Module<'_> {
    /// Restates a mismatch with the base model that the adapter names, and with this module's name in the file.
    fn explain(&self, error: AdapterError, config: &Config) -> AdapterError {
        let Some(base) = &config.base_model_name else { return error };
        let layer_prefix = format!("layers.{}.", self.layer);
        let name_in_layer = self.name.split_once(&layer_prefix).map_or(self.name.as_str(), |(_, rest)| rest);
        let message = match error {
            AdapterError::Shape { layer, found, expected, .. } => wrong_shape(name_in_layer, layer, found, expected),
            AdapterError::NoSuchTarget { layer, .. } => no_such_target(name_in_layer, layer),
            other => return other,
        };
        AdapterError::WrongModel(format!("{message} (its base model is {base})"))
    }

    fn target_shape(&self, spec: &ModelSpec, target: Target) -> Result<[usize; 2], AdapterError> {
        target.shape(spec, self.layer).ok_or(AdapterError::NoSuchTarget { layer: self.layer, target })
    }

    /// The update of a linear module that computes `1 / parts` of the outputs of `target`.
    fn lora(&self, config: &Config, spec: &ModelSpec, target: Target, parts: usize) -> Result<Lora, AdapterError> {
        let [outputs, inputs] = self.target_shape(spec, target)?;
        let found = [self.b.rows, self.a.columns];
        let expected = [outputs / parts, inputs];
        if found != expected {
            return Err(AdapterError::Shape { layer: self.layer, target, found, expected });
        }
        let rank = self.a.rows;
        Lora::new(rank, config.scale(&self.name, rank)?, self.a.values(), transposed(&self.b.values(), rank))
    }

    /// Identifies the fused parameter by the shapes of the factors.
    fn fused(&self, config: &Config, spec: &ModelSpec) -> Result<FusedParameter, AdapterError> {
        let found = [self.b.rows, self.a.columns];
        // An ungated expert's up has the shape of its transposed down, so the names decide between them.
        let targets_up = config.targets(&names::parameter(spec, &self.name, GATE_UP));
        let targets_down = config.targets(&names::parameter(spec, &self.name, DOWN));
        // If both parameters are adapted, the module of gate and up is the one that ends in `.base_layer`.
        let tries_up_first = self.name.ends_with(".base_layer") || (targets_up && !targets_down);
        let candidates = if tries_up_first { [GATE_UP, DOWN] } else { [DOWN, GATE_UP] };
        for which in candidates {
            let [outputs, inputs] = self.target_shape(spec, Target::of_expert(0)[which])?;
            if found == [outputs, inputs] || found == [inputs, outputs] {
                let a_is_input_side = (inputs != outputs).then_some(found == [outputs, inputs]);
                return Ok(FusedParameter { which, a_is_input_side });
            }
        }
        // Neither shape fits. Report the parameter that the module's name suggests.
        let is_named_like_up = self.name.ends_with(".base_layer") || self.name.ends_with(".input_linear");
        let target = if is_named_like_up { Target::ExpertGateUp(0) } else { Target::ExpertDown(0) };
        Err(AdapterError::Shape { layer: self.layer, target, found, expected: self.target_shape(spec, target)? })
    }

    /// Splits a fused update by expert. Of `count` experts, expert `e` has the rows `e * rank..(e + 1) * rank` of A,
    /// and the columns `e`, `e + count`, `e + 2 * count`, ... of B.
    fn add_experts(
        &self,
        config: &Config,
        spec: &ModelSpec,
        a_is_input_side: bool,
        adapter: &mut Adapter,
    ) -> Result<(), AdapterError> {
        let FusedParameter { which, a_is_input_side: from_shape } = self.fused(config, spec)?;
        // The caller's orientation applies only to a square matrix.
        let a_is_input_side = from_shape.unwrap_or(a_is_input_side);
        let count = spec.layers()[self.layer].experts().map_or(1, |experts| experts.count);
        if !self.a.rows.is_multiple_of(count) {
            let why = format!("lora_A of {} has {} rows, which {count} experts cannot share", self.name, self.a.rows);
            return Err(AdapterError::WrongModel(why));
        }
        let rank = self.a.rows / count;
        let scale = config.scale(&names::parameter(spec, &self.name, which), rank)?;
        let all_a = self.a.values();
        let all_bt = transposed(&self.b.values(), self.b.columns);
        for (expert, a) in all_a.chunks(rank * self.a.columns).enumerate() {
            let bt = all_bt.chunks(self.b.rows).skip(expert).step_by(count).collect::<Vec<_>>().concat();
            // The other orientation holds the factors of the transposed update.
            let (a, mut bt) = if a_is_input_side { (a.to_vec(), bt) } else { (bt, a.to_vec()) };
            if which == GATE_UP && names::alternates_experts(spec) {
                // De-interleave the outputs of gate and up.
                bt = bt.chunks(bt.len() / rank).flat_map(|row| transposed(row, 2)).collect();
            }
            let target = Target::of_expert(expert as u16)[which];
            add(adapter, self.layer, target, Lora::new(rank, scale, a, bt)?, &self.name)?;
        }
        Ok(())
    }
}
