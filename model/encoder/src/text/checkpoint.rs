//! Reads an embedding model's description from `config.json` and the files of sentence-transformers.

use std::collections::BTreeMap;

use coel_weights::{input::json, tensors::Tensors};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    config::{EmbedderConfig, Family, Naming, Pooling, Positions},
    error::EmbedderConfigError,
};
use crate::{Activation, SettingsError, Spec, settings::Settings};

pub(super) const CONFIG: &str = "config.json";
pub(super) const MODULES: &str = "modules.json";
const TRANSFORMER: &str = "sentence_bert_config.json";
const PIPELINE: &str = "config_sentence_transformers.json";
pub(super) const POOLING: &str = "1_Pooling/config.json";
const TOKENIZER: &str = "tokenizer_config.json";

/// The files of a checkpoint that are read beside its weights, if it has them.
pub const FILES: [&str; 9] = [
    CONFIG,
    MODULES,
    TRANSFORMER,
    PIPELINE,
    POOLING,
    "tokenizer.json",
    TOKENIZER,
    "special_tokens_map.json",
    "added_tokens.json",
];

/// The default of `max_trained_positions` in nomic's own `NomicBertConfig`.
const NOMIC_TRAINED: usize = 2048;

/// A checkpoint's files by name.
pub type Files<'a> = BTreeMap<&'a str, &'a [u8]>;

/// Whether a checkpoint is an embedding model or a reranker, supported or not.
pub fn is_embedder(files: &Files) -> bool {
    let is_bert = |config: Settings| config.get::<String>(&["model_type"]).is_ok_and(|kind| kind.contains("bert"));
    files.contains_key(MODULES) || read(files, CONFIG).is_ok_and(is_bert)
}

impl EmbedderConfig {
    /// Describes a checkpoint, and checks the names and shapes of its tensors.
    pub fn from_files(files: &Files, tensors: &Tensors) -> Result<Self, EmbedderConfigError> {
        let config = read(files, CONFIG)?;
        let transformer = read(files, TRANSFORMER)?;
        let (family, prefix) = match config.get::<String>(&["model_type"])?.as_str() {
            "bert" => (Family::Bert, "bert."),
            "xlm-roberta" => (Family::XlmRoberta, "roberta."),
            "nomic_bert" => (Family::NomicBert, "bert."),
            "qwen3" => (Family::Qwen3, "model."),
            other => return Err(EmbedderConfigError::ModelType(other.into())),
        };
        let prefix = if tensors.iter().any(|(name, _)| name.starts_with(prefix)) { prefix } else { "" };
        let (pooling, normalize) = output(files, &config, family)?;
        transformer.require(json!({"modality_config/message": null, "processing_kwargs": {}}))?;
        let (positions, position_count) = positions(&config, family)?;
        // A tokenizer without a limit states 10^30.
        let tokenizer_max = read(files, TOKENIZER)?.values["model_max_length"].as_f64().unwrap_or(f64::MAX) as usize;
        let config = Self {
            family,
            naming: Naming::Transformers { prefix: prefix.into() },
            spec: spec(&config, family)?,
            positions,
            vocab_size: config.size(&["vocab_size"])?,
            tokens_max: position_count.min(transformer.or(&["max_seq_length"], tokenizer_max)?),
            pooling,
            normalize,
            lowercase: transformer.values["do_lower_case"] == true,
            prompt: default_prompt(files)?,
        };
        config.checked(tensors)
    }
}

fn spec(config: &Settings, family: Family) -> Result<Spec, EmbedderConfigError> {
    config.require(match family {
        Family::Bert | Family::XlmRoberta => json!({"position_embedding_type": "absolute", "is_decoder": false}),
        Family::NomicBert => json!({"prenorm": false, "causal": false, "parallel_block": false, "use_rms_norm": false,
            "moe_every_n_layers": 0, "rotary_emb_fraction": 1, "rotary_emb_interleaved": false,
            "rotary_emb_scale_base": null}),
        Family::Qwen3 => json!({"use_sliding_window": false, "is_causal": true, "use_bidirectional_attention": false}),
    })?;
    // Custom code may compute anything. That of nomic-embed-text is known.
    if family != Family::NomicBert {
        config.require(json!({"auto_map/AutoModel": null}))?;
    }
    let mut spec = family.spec(Spec::plain(
        config.size(&["num_hidden_layers", "n_layer"])?,
        config.size(&["hidden_size", "n_embd"])?,
        config.size(&["num_attention_heads", "n_head"])?,
        config.size(&["intermediate_size", "n_inner"])?,
    ));
    spec.kv_heads = config.or(&["num_key_value_heads"], spec.heads)?;
    spec.head_size = config.or(&["head_dim"], spec.head_size)?;
    spec.eps = config.get(&["layer_norm_eps", "layer_norm_epsilon", "rms_norm_eps"])?;
    spec.activation = match config.get::<String>(&["hidden_act", "activation_function"])?.as_str() {
        "swiglu" if spec.gated => Activation::Silu,
        name => Activation::from_name(name).ok_or_else(|| EmbedderConfigError::Activation(name.into()))?,
    };
    Ok(spec)
}

/// The position encoding, and the number of positions that it covers.
fn positions(config: &Settings, family: Family) -> Result<(Positions, usize), SettingsError> {
    let mut count = config.size(&["max_position_embeddings", "n_positions"])?;
    match family {
        Family::Bert => return Ok((Positions::Learned { offset: 0 }, count)),
        Family::XlmRoberta => {
            let offset = config.size(&["pad_token_id"])? + 1;
            return Ok((Positions::Learned { offset }, count.saturating_sub(offset)));
        }
        Family::NomicBert => count = count.min(config.or(&["max_trained_positions"], NOMIC_TRAINED)?),
        Family::Qwen3 => {}
    }
    match config.find(&["rope_parameters/rope_type", "rope_scaling/rope_type", "rope_scaling/type"]) {
        // Dynamic scaling only affects longer inputs.
        Some((key, kind)) if kind != "default" && kind != "dynamic" => Err(config.unsupported(&[key])),
        _ => {
            let base = config.get(&["rope_theta", "rope_parameters/rope_theta", "rotary_emb_base"])?;
            Ok((Positions::Rotary { base }, count))
        }
    }
}

/// The pooling, and whether vectors are normalized.
fn output(files: &Files, config: &Settings, family: Family) -> Result<(Pooling, bool), EmbedderConfigError> {
    #[derive(Deserialize)]
    struct Module {
        r#type: String,
        path: String,
    }
    let modules = files.get(MODULES).map_or(Ok(Vec::<Module>::new()), |bytes| json::parse(bytes));
    let modules = modules.map_err(|cause| SettingsError::Malformed { file: MODULES, cause })?;
    for (index, Module { r#type: kind, path }) in modules.iter().enumerate() {
        let class = kind.strip_prefix("sentence_transformers.").and_then(|rest| rest.rsplit('.').next());
        match (index, class, path.as_str()) {
            (0, Some("Transformer"), "") | (1, Some("Pooling"), "1_Pooling") | (2, Some("Normalize"), _) => {}
            _ => return Err(EmbedderConfigError::Module { kind: kind.clone(), path: path.clone() }),
        }
    }
    // The loop accepts only the order transformer, pooling, normalization, so the count says which are present.
    let has_pooling = modules.len() > 1;
    let normalizes = modules.len() > 2;
    if has_pooling && files.contains_key(POOLING) {
        return Ok((pooling(&read(files, POOLING)?)?, normalizes));
    }
    let is_classifier =
        config.get::<String>(&["architectures/0"]).is_ok_and(|name| name.ends_with("ForSequenceClassification"));
    if has_pooling || !is_classifier {
        return Err(EmbedderConfigError::NoPoolingFiles);
    }
    let label_count = config.values["id2label"].as_object().map_or(1, Map::len);
    match (family, label_count) {
        (Family::Bert | Family::XlmRoberta, 1) => Ok((Pooling::Classifier, false)),
        (_, 1) => Err(EmbedderConfigError::RerankerFamily),
        (_, labels) => Err(EmbedderConfigError::Labels(labels)),
    }
}

fn pooling(settings: &Settings) -> Result<Pooling, EmbedderConfigError> {
    // The modes are either listed in `pooling_mode`, or set as flags such as `pooling_mode_mean_tokens`.
    let flags = settings.values.as_object().into_iter().flatten().filter(|(_, is_set)| **is_set == true);
    let modes: Vec<_> = match &settings.values["pooling_mode"] {
        Value::String(mode) => vec![mode.as_str()],
        Value::Array(modes) => modes.iter().filter_map(Value::as_str).collect(),
        _ => flags.filter_map(|(key, _)| key.strip_prefix("pooling_mode_")).collect(),
    };
    match modes[..] {
        ["mean" | "mean_tokens"] => Ok(Pooling::Mean),
        ["cls" | "cls_token"] => Ok(Pooling::First),
        ["lasttoken"] => Ok(Pooling::Last),
        _ => Err(EmbedderConfigError::PoolingModes(modes.iter().copied().map(String::from).collect())),
    }
}

fn default_prompt(files: &Files) -> Result<String, SettingsError> {
    let pipeline = read(files, PIPELINE)?;
    pipeline.require(json!({"truncate_dim": null}))?;
    let Some(name) = pipeline.values["default_prompt_name"].as_str() else { return Ok(String::new()) };
    read(files, POOLING)?.require(json!({"include_prompt": true}))?;
    pipeline.get(&[&format!("prompts/{name}")])
}

fn read(files: &Files, name: &'static str) -> Result<Settings, SettingsError> {
    Settings::parse(name, files.get(name).copied())
}
