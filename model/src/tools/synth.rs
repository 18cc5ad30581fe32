//! Generates checkpoints of a given shape with random weights, for benchmarks that do not depend on output quality.
//!
//! Weights are Gaussian with the model's initializer deviation, and norms are 1. Any range of a tensor can be generated
//! independently ([`gauss`]), so a checkpoint is streamed to disk or straight into slices without being held in memory.
//! Invariant: for a given shape and seed, each tensor has the same bytes whatever the layer count or output format.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use coel_weights::{
    atomic_file::write_file,
    checkpoint::folder_of,
    config::{ConfigError, ModelSpec},
    hub_cache,
    input::{self, fault, target},
    layout::{
        Role, TensorSpec,
        head::head_tensors,
        {self},
    },
    matrix::DType,
    model_files::{files_beside, limits::read_model_file},
    parts::{Entry, Part, TensorRange, frame, part_kinds},
    slicing::{Material, ReadAt, SlicingError, write_slices},
};
use serde_json::{Map, Value, json};

mod gauss;

use gauss::Gauss;

/// Built-in shapes, each with its published `config.json`.
pub(crate) const NAMES: [&str; 1] = ["qwen1.5-moe-a2.7b"];

/// Largest weight file written; larger checkpoints are sharded.
const SHARD_BYTES_MAX: u64 = 4_000_000_000;
/// Weight bytes generated at a time.
const PIECE_BYTES: usize = 1 << 18;
/// The index of a sharded checkpoint.
const INDEX_FILE: &str = "model.safetensors.index.json";
/// The default of `initializer_range`.
const DEVIATION: f64 = 0.02;

/// A failure to generate a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum SynthError {
    #[error("'{0}' is neither a built-in shape ({names}) nor a folder with a config.json", names = NAMES.join(", "))]
    Unknown(String),
    #[error("{}", fault::explain(file.as_ref(), source))]
    Io { file: String, source: io::Error },
    #[error("{file}: {source}")]
    Config { file: String, source: ConfigError },
    #[error("{dir} holds a model already; choose a new folder")]
    Occupied { dir: String },
    #[error(transparent)]
    Slicing(#[from] SlicingError),
}

/// Files other than weights: name and contents.
type Files = Vec<(String, Vec<u8>)>;

/// The description of a synthetic checkpoint.
#[derive(Clone, Debug)]
pub struct SynthSpec {
    like: String,
    seed: u64,
    json: Value,
    pub(crate) model: ModelSpec,
    /// Files other than weights and `config.json`.
    files: Files,
}

impl SynthSpec {
    /// `like` is one of [`NAMES`], or a checkpoint folder that also supplies the tokenizer. `layers` overrides the
    /// number of layers.
    pub fn new(like: &str, layers: Option<usize>, seed: u64) -> Result<Self, SynthError> {
        let (mut json, files) = if NAMES.contains(&like) { (qwen(), bundled_files()) } else { read_shape(like)? };
        // Random weights are never quantized.
        for pointer in ["", "/text_config"] {
            if let Some(Value::Object(keys)) = json.pointer_mut(pointer) {
                keys.retain(|key, _| !["quantization_config", "expert_dtype", "gguf"].contains(&key.as_str()));
            }
        }
        if let Some(layers) = layers {
            let text_config = if json["text_config"].is_object() { &mut json["text_config"] } else { &mut json };
            set_layers(text_config, layers);
        }
        let parsed = ModelSpec::parse(&json.to_string());
        let model = parsed.map_err(|source| SynthError::Config { file: format!("{like}/config.json"), source })?;
        Ok(Self { like: like.to_owned(), seed, json, model, files })
    }

    /// Bytes of all weights.
    pub fn weight_bytes(&self) -> u64 {
        let (parts, _) = self.plan();
        parts.iter().map(Part::data_bytes).sum()
    }

    /// Writes a checkpoint folder. `progress` gets the weight bytes done and their total.
    pub fn write(&self, out: &Path, mut progress: impl FnMut(u64, u64)) -> Result<(), SynthError> {
        let named = |path: &Path, source| SynthError::Io { file: path.display().to_string(), source };
        fs::create_dir_all(out).map_err(|source| named(out, source))?;
        if out.join("config.json").exists() {
            return Err(SynthError::Occupied { dir: out.display().to_string() });
        }
        let (parts, generator) = self.plan();
        let mut done = 0;
        let total = parts.iter().map(Part::data_bytes).sum();
        let shards = shards(parts);
        let shard_name = |index: usize| match shards.len() {
            1 => "model.safetensors".to_owned(),
            count => format!("model-{:05}-of-{count:05}.safetensors", index + 1),
        };
        // This file marks the folder as incomplete. It is also the temporary file for `config.json`, so the final
        // rename to `config.json` removes the marker.
        let marker = out.join("config.json.partial");
        let is_retry = marker.exists();
        if !is_retry {
            // Before writing anything, check that every file of the checkpoint may be replaced.
            let index = (shards.len() > 1).then(|| INDEX_FILE.to_owned());
            let weights = (0..shards.len()).map(shard_name).chain(index).map(|name| (name, Vec::new()));
            for (name, contents) in weights.chain(self.text_files()) {
                let path = out.join(name);
                target::check_replaceable(&path, &contents).map_err(|source| named(&path, source))?;
            }
            fs::write(&marker, "").map_err(|source| named(&marker, source))?;
        }
        let mut weight_map = Map::new();
        for (index, shard) in shards.iter().enumerate() {
            let name = shard_name(index);
            weight_map.extend(shard.iter().map(|tensor| (tensor.name.clone(), json!(name))));
            let written = write_file(out, &name, |file| {
                let entries: Vec<_> = shard.iter().map(Entry::of).collect();
                file.write_all(&frame(Some(r#"{"format":"pt"}"#), &entries))?;
                let mut piece = vec![0; PIECE_BYTES];
                for tensor in shard {
                    for offset in (0..tensor.bytes).step_by(PIECE_BYTES) {
                        let piece = &mut piece[..(tensor.bytes - offset).min(PIECE_BYTES as u64) as usize];
                        generator.read_at(tensor.file, offset, piece)?;
                        file.write_all(piece)?;
                    }
                    done += tensor.bytes;
                    progress(done, total);
                }
                Ok(())
            });
            written.map_err(|source| named(&out.join(&name), source))?;
        }
        let mut files = self.text_files();
        if shards.len() > 1 {
            let index = json!({"metadata": {"total_size": total}, "weight_map": weight_map});
            files.insert(0, (INDEX_FILE.to_owned(), pretty(&index)));
        }
        // config.json comes last, so that an incomplete folder is not taken for a checkpoint.
        for (name, contents) in files {
            let written = write_file(out, &name, |file| file.write_all(&contents));
            written.map_err(|source| named(&out.join(&name), source))?;
        }
        Ok(())
    }

    /// Writes the slices of the same weights, as slicing the checkpoint would.
    pub fn write_sliced(&self, out: &Path, progress: impl FnMut(u64, u64)) -> Result<(), SynthError> {
        let (parts, source) = self.plan();
        let origin = json!({"synth": self.like, "seed": self.seed, "config": self.json});
        let material = Material { parts: &parts, source: &source, files: self.text_files(), origin };
        Ok(write_slices(&material, out, progress)?)
    }

    /// The parts, with each tensor in its own virtual file, and the generator that serves those files.
    fn plan(&self) -> (Vec<Part>, Weights) {
        let dtype = self.model.dtype();
        let deviation = self.json.get("initializer_range").and_then(Value::as_f64).unwrap_or(DEVIATION);
        let mut special = special_fills(&self.model, self.seed);
        let mut fills = Vec::new();
        let mut range = |TensorSpec { name, shape }| {
            let fill = special.remove(&name).unwrap_or_else(|| Fill::Gauss(gauss::key(self.seed, &name)));
            let dtype = fill.dtype(dtype);
            fills.push(fill);
            let bytes = (shape.iter().product::<usize>() * dtype.size()) as u64;
            TensorRange { name, dtype, shape, file: fills.len() - 1, offset: 0, bytes }
        };
        let part = |(kind, specs): (_, Vec<_>)| Part { kind, tensors: specs.into_iter().map(&mut range).collect() };
        let parts = part_kinds(&self.model).into_iter().map(part).collect();
        (parts, Weights { dtype, gauss: Gauss::new(dtype, deviation), fills })
    }

    /// Everything but weights, `config.json` last.
    fn text_files(&self) -> Files {
        let mut files = self.files.clone();
        let text = format!(
            "# Random weights\n\nThe shape of `{}` with {} layers and Gaussian weights of seed {}: for measuring speed \
             and memory. What it writes\nmeans nothing. Its tokenizer has fewer tokens than the vocabulary; the rest \
             stand for no text.\n",
            self.like,
            self.model.layers().len(),
            self.seed
        );
        files.push(("README.md".to_owned(), text.into_bytes()));
        files.push(("config.json".to_owned(), pretty(&self.json)));
        files
    }
}

/// The tensors that are not Gaussian, by name: norms, scales and routing tables.
fn special_fills(model: &ModelSpec, seed: u64) -> BTreeMap<String, Fill> {
    let count = model.num_experts() as u64;
    let top_k = model.num_experts_per_tok() as u64;
    let fill = |(role, TensorSpec { name, .. })| {
        let fill = match role {
            Role::TokenExperts => Fill::Experts { key: gauss::key(seed, &name), count, top_k },
            Role::RouterNorm | Role::ExpertScales | Role::LayerScale => Fill::Ones,
            _ if name.contains("norm") => Fill::Ones,
            _ => return None,
        };
        Some((name, fill))
    };
    let layers = (0..model.layers().len()).flat_map(|layer| layout::layer_tensors(model, layer));
    let final_norm = head_tensors(model).into_iter().filter(|tensor| tensor.name.contains("norm"));
    layers.filter_map(fill).chain(final_norm.map(|tensor| (tensor.name, Fill::Ones))).collect()
}

/// The contents of a generated tensor.
enum Fill {
    Ones,
    /// Gaussian values, from the random stream with this key.
    Gauss(u64),
    /// A hashed router's table. Each row lists `top_k` consecutive experts out of `count`, starting at a random expert.
    Experts {
        key: u64,
        count: u64,
        top_k: u64,
    },
}

impl Fill {
    /// The element type. Expert indices are F32, because BF16 would round them.
    fn dtype(&self, usual: DType) -> DType {
        if matches!(self, Self::Experts { .. }) { DType::F32 } else { usual }
    }
}

/// Generates weights as they are read.
struct Weights {
    dtype: DType,
    gauss: Gauss,
    fills: Vec<Fill>,
}

impl ReadAt for Weights {
    fn read_at(&self, file: usize, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let fill = self.fills.get(file).ok_or(io::ErrorKind::NotFound)?;
        let size = fill.dtype(self.dtype).size();
        if !offset.is_multiple_of(size as u64) || !into.len().is_multiple_of(size) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        match fill {
            Fill::Ones => {
                let one = gauss::pack(self.dtype, 1.0);
                into.chunks_exact_mut(size).for_each(|element| element.copy_from_slice(&one[..size]));
            }
            Fill::Gauss(key) => self.gauss.fill(*key, offset / size as u64, into),
            Fill::Experts { key, count, top_k } => {
                for (index, element) in (offset / size as u64..).zip(into.chunks_exact_mut(size)) {
                    let row = index / top_k;
                    let column = index % top_k;
                    let first_expert = gauss::word(*key, row) % count;
                    let expert = (first_expert + column) % count;
                    element.copy_from_slice(&(expert as f32).to_le_bytes());
                }
            }
        }
        Ok(())
    }
}

/// Packs consecutive tensors into shards. An oversized tensor gets its own.
fn shards(parts: Vec<Part>) -> Vec<Vec<TensorRange>> {
    let mut shards: Vec<Vec<TensorRange>> = Vec::new();
    let mut free_bytes = 0;
    for tensor in parts.into_iter().flat_map(|part| part.tensors) {
        if tensor.bytes > free_bytes || shards.is_empty() {
            shards.push(Vec::new());
            free_bytes = SHARD_BYTES_MAX;
        }
        free_bytes = free_bytes.saturating_sub(tensor.bytes);
        shards.last_mut().expect("pushed above").push(tensor);
    }
    shards
}

fn pretty(value: &Value) -> Vec<u8> {
    let mut text = serde_json::to_vec_pretty(value).expect("a JSON value");
    text.push(b'\n');
    text
}

fn read_shape(like: &str) -> Result<(Value, Files), SynthError> {
    let dir = &hub_cache::checkpoint(folder_of(Path::new(like)));
    let path = dir.join("config.json");
    let named = |path: &Path, source| SynthError::Io { file: path.display().to_string(), source };
    let text = read_model_file("config.json", &path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound if !like.contains('/') && !dir.is_symlink() => SynthError::Unknown(like.to_owned()),
        _ => named(&path, source),
    })?;
    let json = input::json::parse(&text).map(Value::Object).map_err(|error| SynthError::Config {
        file: path.display().to_string(),
        source: ConfigError::Malformed(error),
    })?;
    let others = files_beside(dir).into_iter().filter(|(name, _)| name != "config.json");
    let read = |(name, path): (String, PathBuf)| {
        let bytes = read_model_file(&name, &path).map_err(|source| named(&path, source))?;
        Ok((name, bytes))
    };
    let files = others.map(read).collect::<Result<_, SynthError>>()?;
    Ok((json, files))
}

/// Sets the number of layers, and resizes the configuration's per-layer lists.
fn set_layers(json: &mut Value, layers: usize) {
    json["num_hidden_layers"] = json!(layers);
    // Parsing refuses a larger count.
    let layers = layers.min(u16::MAX.into());
    // These lists are extended with their last entry.
    for key in ["layer_types", "mlp_layer_types", "compress_ratios", "indexer_types"] {
        if let Some(Value::Array(types)) = json.get_mut(key) {
            let last = types.last().cloned().unwrap_or(Value::Null);
            types.resize(layers, last);
        }
    }
    // These are extended by repeating the whole pattern.
    for key in ["layers_block_type", "hybrid_override_pattern", "index_topk_pattern"] {
        match json.get_mut(key) {
            Some(Value::Array(types)) => *types = types.iter().cycle().take(layers).cloned().collect(),
            Some(Value::String(letters)) => *letters = letters.chars().cycle().take(layers).collect(),
            _ => {}
        }
    }
    if let Some(Value::Object(sizes)) = json.get_mut("per_layer_config") {
        sizes.retain(|layer, _| layer.parse().is_ok_and(|layer: usize| layer < layers));
    }
    // `first` is the number that each list gives to the first layer.
    for (key, first) in [("mlp_only_layers", 0), ("ple_layer_ids", 1)] {
        if let Some(Value::Array(listed)) = json.get_mut(key) {
            listed.retain(|layer| layer.as_u64().is_some_and(|layer| layer < first + layers as u64));
        }
    }
}

/// The bundled tokenizer, with a configuration that older readers also accept.
fn bundled_files() -> Files {
    let config = json!({
        "tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|im_end|>", "pad_token": "<|endoftext|>",
        "model_max_length": 8192, "chat_template": include_str!("../../fixture/chat_template.jinja"),
    });
    vec![
        ("tokenizer.json".to_owned(), include_bytes!("../../fixture/tokenizer.json").to_vec()),
        ("tokenizer_config.json".to_owned(), pretty(&config)),
    ]
}

/// Qwen1.5-MoE-A2.7B, with the BOS and EOS ids of the bundled tokenizer.
fn qwen() -> Value {
    json!({
        "architectures": ["Qwen2MoeForCausalLM"], "attention_dropout": 0.0, "bos_token_id": 0, "eos_token_id": 2,
        "decoder_sparse_step": 1, "hidden_act": "silu", "hidden_size": 2048, "initializer_range": 0.02,
        "intermediate_size": 5632, "max_position_embeddings": 8192, "max_window_layers": 21,
        "model_type": "qwen2_moe", "moe_intermediate_size": 1408, "norm_topk_prob": false,
        "num_attention_heads": 16, "num_experts": 60, "num_experts_per_tok": 4, "num_hidden_layers": 24,
        "num_key_value_heads": 16, "output_router_logits": false, "rms_norm_eps": 1e-6, "rope_theta": 1_000_000.0,
        "router_aux_loss_coef": 0.001, "shared_expert_intermediate_size": 5632, "sliding_window": 32768,
        "tie_word_embeddings": false, "torch_dtype": "bfloat16", "transformers_version": "4.39.0", "use_cache": true,
        "use_sliding_window": false, "vocab_size": 151_936,
    })
}

#[cfg(test)]
mod tests {
    use coel_weights::{checkpoint::Checkpoint, layer_weights::LayerWeights};

    use super::*;

    #[test]
    fn shapes_with_lookup_tables_load_with_any_number_of_layers() {
        for (like, layers) in
            ["families/qwen4-exp", "quantized/deepseek-v4-fp4"].into_iter().flat_map(|like| [(like, 1), (like, 5)])
        {
            let (like, out) = (format!("{}/tests/{like}", env!("CARGO_MANIFEST_DIR")), tempfile::tempdir().unwrap());
            SynthSpec::new(&like, Some(layers), 1).unwrap().write(out.path(), |_, _| ()).unwrap();
            let made = Checkpoint::open(out.path()).unwrap();
            for layer in 0..layers {
                LayerWeights::read(made.spec(), layer, made.tensors()).unwrap();
            }
        }
    }
}
