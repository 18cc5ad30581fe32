//! Writes an [`Adapter`] as a PEFT folder.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    path::Path,
};

use coel_weights::config::ModelSpec;
use serde_json::{Map, Value, json};

use super::{ORIGIN_KEY, Origin, config::ORIENTED_SINCE, folder, names, templates};
use crate::{Adapter, AdapterError, Lora, Target, error::invalid, lora::transposed};

/// Writes the adapter to `dir`, which is created if needed. See [`check_destination`](super::check_destination).
///
/// Values are written as F32. Routed experts become `target_parameters`, which need PEFT 0.19.1 and transformers 5; an
/// expert without an update gets zeros.
pub fn export(adapter: &Adapter, spec: &ModelSpec, dir: &Path, overwrite: bool) -> Result<(), AdapterError> {
    adapter.check(spec)?;
    adapter.check_whole()?;
    let modules = modules(adapter, spec);
    let Some(rank) = commonest(modules.iter().map(|module| module.rank)) else {
        return Err(invalid("it has no updates, and PEFT cannot load an adapter without any"));
    };
    // One scale for all modules, so that servers that ignore `alpha_pattern` still apply the correct scale.
    let scales = modules.iter().flat_map(|module| module.loras.iter().flatten()).map(|lora| lora.scale());
    let scale = commonest(scales.filter(|scale| scale.is_normal()).map(f32::to_bits)).map_or(1.0, f32::from_bits);

    let config = format!("{:#}\n", config(adapter, spec, &modules, rank, scale));
    let mut origin = Origin { base: adapter.base.clone(), metadata: adapter.metadata.storable() };
    // The templates go into files of their own instead of the header.
    let sources = origin.metadata.chat_format.as_mut().map(|format| std::mem::take(&mut format.templates));
    let chat = templates::files(sources.unwrap_or_default())?;
    folder::write(dir, overwrite, config.as_bytes(), &chat, |file| write_weights(file, &modules, scale, &origin))
}

/// A linear module, or one fused parameter of a layer's experts.
struct Module<'a> {
    layer: usize,
    /// Its name within the layer, for `target_modules` or `target_parameters`.
    target: String,
    is_parameter: bool,
    /// Whether the outputs of gate and up are interleaved.
    is_interleaved: bool,
    /// The names of A and B.
    tensors: [String; 2],
    /// `[outputs, inputs]`.
    shape: [usize; 2],
    /// The highest rank among `loras`. The others are padded with zeros.
    rank: usize,
    /// One for a linear module; otherwise one for each expert.
    loras: Vec<Option<&'a Lora>>,
}

fn modules<'a>(adapter: &'a Adapter, spec: &ModelSpec) -> Vec<Module<'a>> {
    let mut modules = Vec::new();
    for (&layer, updates) in adapter.layers.iter().filter(|(_, updates)| !updates.is_empty()) {
        let mut add = |target: String, module: String, loras: Vec<Option<&'a Lora>>| {
            if let Some(highest) = loras.iter().flatten().max_by_key(|lora| lora.rank()) {
                let shape = highest.shape();
                let rank = highest.rank();
                // A linear module is its own target, whereas a parameter's name differs from that of its module.
                let is_parameter = module != target;
                let tensors = names::tensors(&names::in_model(spec, layer, &module));
                let is_interleaved = target.ends_with(names::fused(spec)[0]) && names::alternates_experts(spec);
                modules.push(Module { layer, target, is_parameter, is_interleaved, tensors, shape, rank, loras });
            }
        };
        for (target, module) in names::trunk_modules(spec, layer) {
            add(module.clone(), module, vec![updates.get(target)]);
        }
        let count = spec.layers()[layer].experts().map_or(0, |experts| experts.count);
        let experts = names::experts(spec);
        let has_down = updates.experts.values().any(|expert| expert.down.is_some());
        // An expert's input projection, then its down projection.
        for which in 0..2 {
            // PEFT wraps the module once for each parameter, so the first one ends up inside the second's wrapper.
            let module = if which == 0 && has_down { format!("{experts}.base_layer") } else { experts.into() };
            let loras = (0..count).map(|expert| updates.get(Target::of_expert(expert as u16)[which])).collect();
            add(names::parameter(spec, experts, which), module, loras);
        }
    }
    modules
}

fn commonest<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts = BTreeMap::new();
    values.for_each(|value| *counts.entry(value).or_insert(0) += 1);
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(value, _)| value)
}

fn config(adapter: &Adapter, spec: &ModelSpec, modules: &[Module], rank: usize, scale: f32) -> Value {
    // The `lora_alpha` that gives `scale` at a rank. It is written as an integer if that gives the same scale.
    let alpha = |rank: usize| {
        let exact = f64::from(scale) * rank as f64;
        let whole = exact.round() as i64;
        if (whole as f64 / rank as f64) as f32 == scale { json!(whole) } else { json!(exact) }
    };
    let with_other_rank = || modules.iter().filter(|module| module.rank != rank);
    let pattern = |value: &dyn Fn(usize) -> Value| -> Map<_, _> {
        with_other_rank()
            .map(|module| (names::in_model(spec, module.layer, &module.target), value(module.rank)))
            .collect()
    };
    let target_modules = targets(spec, modules, false);
    let target_parameters = targets(spec, modules, true);
    json!({
        "peft_type": "LORA",
        // The version tells readers the orientation of fused experts.
        "peft_version": ORIENTED_SINCE.map(|number| number.to_string()).join("."),
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": adapter.metadata.base_model_name,
        "inference_mode": true,
        "r": rank,
        "lora_alpha": alpha(rank),
        "lora_dropout": 0.0,
        "bias": "none",
        "target_modules": target_modules,
        "target_parameters": (!target_parameters.is_empty()).then_some(target_parameters),
        "rank_pattern": pattern(&|rank| json!(rank)),
        "alpha_pattern": pattern(&alpha),
    })
}

/// Names that select exactly these modules: a short one for a target that every layer has, and otherwise full names.
fn targets(spec: &ModelSpec, modules: &[Module], is_parameter: bool) -> BTreeSet<String> {
    let mut layers = BTreeMap::<&str, Vec<usize>>::new();
    for module in modules.iter().filter(|module| module.is_parameter == is_parameter) {
        layers.entry(&module.target).or_default().push(module.layer);
    }
    let is_dense = spec.layers().iter().all(|layer| layer.experts().is_none());
    let mut names = BTreeSet::new();
    for (target, layers) in layers {
        if layers.len() < spec.layers().len() || names::has_encoders(spec) {
            names.extend(layers.into_iter().map(|layer| names::in_model(spec, layer, target)));
        } else {
            // In a model with experts, PEFT matches a bare `gate_proj` to the routed experts too. Bare attention names
            // other than the usual four could also match an indexer's modules.
            let is_usual = |name: &&str| Target::ATTENTION.iter().any(|usual| usual.to_string() == *name);
            let attention_name = target.strip_prefix("self_attn.").filter(is_usual);
            let mlp_name = if is_dense { target.strip_prefix("mlp.") } else { None };
            names.insert(attention_name.or(mlp_name).unwrap_or(target).to_owned());
        }
    }
    names
}

impl Module<'_> {
    /// The shapes of A and B.
    fn shapes(&self) -> [[usize; 2]; 2] {
        let [outputs, inputs] = self.shape;
        let ranks = self.rank * self.loras.len();
        [[ranks, inputs], [outputs, ranks]]
    }

    /// A and B for the given scale. Experts take consecutive rows of A and interleaved columns of B.
    fn factors(&self, scale: f32) -> [Vec<f32>; 2] {
        let [outputs, inputs] = self.shape;
        let count = self.loras.len();
        let [mut a, mut bt] = self.shapes().map(|[rows, columns]| vec![0.0; rows * columns]);
        for (expert, lora) in self.loras.iter().enumerate() {
            let Some(lora) = lora else { continue };
            a[expert * self.rank * inputs..][..lora.a().len()].copy_from_slice(lora.a());
            let factor = lora.scale() / scale;
            for (to, from) in bt.chunks_mut(outputs).skip(expert).step_by(count).zip(lora.bt().chunks(outputs)) {
                to.iter_mut().zip(from).for_each(|(to, from)| *to = from * factor);
            }
        }
        if self.is_interleaved {
            bt = bt.chunks(outputs).flat_map(|row| transposed(row, outputs / 2)).collect();
        }
        [a, transposed(&bt, outputs)]
    }
}

/// Writes a safetensors file one module at a time. Equal adapters give equal bytes.
fn write_weights(file: &mut dyn Write, modules: &[Module], scale: f32, origin: &Origin) -> io::Result<()> {
    let mut header = json!({ "__metadata__": { "format": "pt", ORIGIN_KEY: serde_json::to_string(origin)? } });
    let mut start = 0;
    for (name, shape) in modules.iter().flat_map(|module| module.tensors.iter().zip(module.shapes())) {
        let end = start + shape[0] * shape[1] * size_of::<f32>();
        header[name] = json!({ "dtype": "F32", "shape": shape, "data_offsets": [start, end] });
        start = end;
    }
    let mut header = header.to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    file.write_all(&(header.len() as u64).to_le_bytes())?;
    file.write_all(&header)?;
    for values in modules.iter().flat_map(|module| module.factors(scale)) {
        file.write_all(&values.iter().flat_map(|value| value.to_le_bytes()).collect::<Vec<_>>())?;
    }
    Ok(())
}
