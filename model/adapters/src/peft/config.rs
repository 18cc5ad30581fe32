//! Reads `adapter_config.json`: the rank and scale of each module, and the LoRA variants that coel does not compute.

use std::path::Path;

use coel_weights::input::bytes::check_regular;
use coel_weights::input::{json, text};
use fancy_regex::Regex;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::folder::unusable;
use crate::AdapterError;

/// Ample even with a pattern for every module of a large model.
pub(super) const BYTES_MAX: usize = 16 << 20;

/// The first PEFT release in which A is the input-side factor of a fused expert parameter. Earlier ones swap A and B.
pub(super) const ORIENTED_SINCE: [u64; 3] = [0, 19, 1];

/// Unsupported keys, with their descriptions. They are accepted only if null, false or empty.
const REFUSED: [(&str, &str); 10] = [
    ("use_dora", "DoRA"),
    ("modules_to_save", "fully trained modules"),
    ("trainable_token_indices", "trained token embeddings"),
    ("lora_bias", "a bias in B"),
    ("layer_replication", "replicated layers"),
    ("alora_invocation_tokens", "activated LoRA"),
    ("use_qalora", "QALoRA"),
    ("use_bdlora", "block-diagonal LoRA"),
    ("arrow_config", "Arrow routing"),
    ("kasa_config", "KaSA"),
];

/// Values of `init_lora_weights` that also rewrite the base model's weights.
const CHANGES_BASE: [&str; 6] = ["pissa", "olora", "corda", "astra", "lora_ga", "loftq"];

#[derive(Deserialize)]
struct Keys {
    r: Option<usize>,
    lora_alpha: Option<f64>,
    use_rslora: Option<bool>,
    rank_pattern: Option<Map<String, Value>>,
    alpha_pattern: Option<Map<String, Value>>,
    base_model_name_or_path: Option<String>,
    peft_version: Option<String>,
    #[serde(default)]
    target_parameters: Value,
}

pub(super) struct Config {
    pub rank: usize,
    pub alpha: f64,
    pub base_model_name: Option<String>,
    /// Whether the PEFT that saved it was [`ORIENTED_SINCE`] or later. Releases before 0.18 wrote no version.
    pub is_oriented: bool,
    is_rank_stabilized: bool,
    ranks: Patterns,
    alphas: Patterns,
    target_parameters: Value,
}

impl Config {
    pub fn read(path: &Path) -> Result<Self, AdapterError> {
        check_regular(path).map_err(|error| unusable(path, error.to_string()))?;
        let text = text::read_at_most(path, BYTES_MAX).map_err(AdapterError::Io)?;
        let malformed = |error: serde_json::Error| unusable(path, error.to_string());
        check_variant(&json::parse_text(&text).map_err(malformed)?)?;
        let keys: Keys = json::parse_text(&text).map_err(malformed)?;
        let patterns = |key, patterns| Patterns::new(patterns).map_err(|why| unusable(path, format!("{key}: {why}")));
        let version = keys.peft_version.unwrap_or_default();
        let version_numbers = version.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0u64));
        Ok(Self {
            // PEFT's defaults.
            rank: keys.r.unwrap_or(8),
            alpha: keys.lora_alpha.unwrap_or(8.0),
            base_model_name: keys.base_model_name_or_path.filter(|name| !name.is_empty()),
            is_oriented: version_numbers.ge(ORIENTED_SINCE),
            is_rank_stabilized: keys.use_rslora.unwrap_or(false),
            ranks: patterns("rank_pattern", keys.rank_pattern)?,
            alphas: patterns("alpha_pattern", keys.alpha_pattern)?,
            target_parameters: keys.target_parameters,
        })
    }

    /// Whether `target_parameters` selects the parameter `name`.
    pub fn targets(&self, name: &str) -> bool {
        let mut suffixes = self.target_parameters.as_array().into_iter().flatten().filter_map(Value::as_str);
        suffixes.any(|suffix| name.ends_with(suffix))
    }

    /// The scale of the module or parameter `name`, whose tensors have rank `rank`.
    pub fn scale(&self, name: &str, rank: usize) -> Result<f32, AdapterError> {
        let stated = self.ranks.get(name)?.unwrap_or(self.rank as f64);
        if stated != rank as f64 {
            let why =
                format!("{name} has rank {rank}, but adapter_config.json says {stated}; are the files from one run?");
            return Err(AdapterError::Invalid(why));
        }
        let divisor = if self.is_rank_stabilized { stated.sqrt() } else { stated };
        Ok((self.alphas.get(name)?.unwrap_or(self.alpha) / divisor) as f32)
    }
}

fn check_variant(keys: &Map<String, Value>) -> Result<(), AdapterError> {
    let refuse = |why| Err(AdapterError::Unsupported(why));
    if let Some(kind) = keys.get("peft_type").and_then(Value::as_str)
        && !kind.eq_ignore_ascii_case("lora")
    {
        return refuse(format!("its peft_type is {kind}, and coel serves only LORA"));
    }
    let is_set = |value: &&Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(items) => !items.is_empty(),
        _ => true,
    };
    for (key, what) in REFUSED {
        if let Some(value) = keys.get(key).filter(is_set) {
            let value: String = value.to_string().chars().take(80).collect();
            return refuse(format!("it uses {what} ({key} = {value}), and coel serves only plain LoRA"));
        }
    }
    match keys.get("init_lora_weights").and_then(Value::as_str) {
        Some(init) if CHANGES_BASE.iter().any(|method| init.to_lowercase().starts_with(method)) => refuse(format!(
            "init_lora_weights = {init} changes the base model's weights. Convert the adapter to plain LoRA in PEFT \
             (path_initial_model_for_weight_conversion), or set init_lora_weights to true if the model has those changes"
        )),
        _ => Ok(()),
    }
}

/// `rank_pattern` or `alpha_pattern`. The first pattern that matches a dot-separated suffix of the name applies.
struct Patterns(Vec<(Pattern, f64)>);

enum Pattern {
    /// Only name characters and dots, where a dot matches any character. Converters write one of these for every
    /// module, and compiling thousands of regular expressions would take seconds.
    Plain(String),
    Regex(Regex),
}

/// Whether a [plain](Pattern::Plain) pattern matches all of `name`, or all that follows one of its dots.
fn matches_suffix(pattern: &str, name: &str) -> bool {
    let Some(start) = name.len().checked_sub(pattern.len()) else { return false };
    let (before, suffix) = name.as_bytes().split_at(start);
    let is_at_boundary = matches!(before, [] | [.., b'.']);
    is_at_boundary && pattern.bytes().zip(suffix).all(|(wanted, found)| wanted == b'.' || wanted == *found)
}

/// An entry of `rank_pattern` or `alpha_pattern` that cannot be used.
#[derive(Debug, thiserror::Error)]
enum PatternError {
    #[error("the value of {key:?} is {value}, not a number")]
    NotANumber { key: String, value: Box<Value> },
    #[error("{key:?} is not a regular expression: {cause}")]
    Syntax { key: String, cause: Box<fancy_regex::Error> },
}

impl Patterns {
    fn new(patterns: Option<Map<String, Value>>) -> Result<Self, PatternError> {
        let parse = |(key, value): (String, Value)| {
            let Some(value) = value.as_f64() else {
                return Err(PatternError::NotANumber { key, value: Box::new(value) });
            };
            if key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(&byte)) {
                return Ok((Pattern::Plain(key), value));
            }
            let regex = Regex::new(&format!(r"^(?:.*\.)?(?:{key})$"));
            let regex = regex.map_err(|cause| PatternError::Syntax { key, cause: Box::new(cause) })?;
            Ok((Pattern::Regex(regex), value))
        };
        patterns.into_iter().flatten().map(parse).collect::<Result<_, _>>().map(Self)
    }

    fn get(&self, name: &str) -> Result<Option<f64>, AdapterError> {
        for (pattern, value) in &self.0 {
            let is_match = match pattern {
                Pattern::Plain(key) => matches_suffix(key, name),
                Pattern::Regex(regex) => regex.is_match(name).map_err(|error| {
                    AdapterError::Invalid(format!("the pattern {regex} cannot be matched against {name}: {error}"))
                })?,
            };
            if is_match {
                return Ok(Some(*value));
            }
        }
        Ok(None)
    }
}
