//! The tokens that a checkpoint declares outside `tokenizer.json`, read as transformers reads them.
//!
//! `special_tokens_map.json` and `added_tokens.json` are the older form of `added_tokens_decoder`, and count only if
//! `tokenizer_config.json` lacks that key.

use std::collections::{BTreeMap, BTreeSet};

use coel_weights::input::json;
use serde_json::{Map, Value};
use tokenizers::AddedToken;

pub(crate) const CONFIG: &str = "tokenizer_config.json";
const SPECIAL_TOKENS: &str = "special_tokens_map.json";
const ADDED_TOKENS: &str = "added_tokens.json";

/// These must name a token or be null. Other keys that end in `_token` may be options, as `add_bos_token` is.
const STANDARD_NAMES: [&str; 4] = ["bos_token", "eos_token", "unk_token", "pad_token"];
/// The order in which transformers adds missing special tokens, which decides their ids. Other names follow.
const NAME_ORDER: [&str; 7] =
    ["bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token"];
const EXTRA_KEYS: [&str; 2] = ["additional_special_tokens", "extra_special_tokens"];
/// The most special tokens with a name, such as `eos_token`. Published models have up to about twenty.
const NAMED_MAX: usize = 256;

/// A checkpoint's files by name.
pub(crate) type Files<'a> = BTreeMap<&'a str, &'a [u8]>;

#[derive(Debug)]
pub(crate) struct ConfigError {
    pub file: &'static str,
    pub reason: String,
}

#[derive(Debug, Default)]
pub(crate) struct TokenizerConfig {
    /// Tokens with a declared id.
    pub(super) added: BTreeMap<u64, AddedToken>,
    /// Whether the `added` tokens override those of `tokenizer.json`.
    overrides: bool,
    /// `bos_token` and the like.
    named: Vec<(String, AddedToken)>,
    /// Special tokens without a name.
    extra: Vec<AddedToken>,
    pub chat_template: Option<Value>,
    /// The `tokenizer_class`, or empty.
    pub class: String,
}

impl TokenizerConfig {
    pub fn read(files: &Files) -> Result<Self, ConfigError> {
        let mut json = object(files, CONFIG)?;
        let chat_template = json.shift_remove("chat_template").filter(|template| !template.is_null());
        let class = json.get("tokenizer_class").and_then(Value::as_str).unwrap_or_default().to_owned();
        let mut config = Self { chat_template, class, ..Self::default() };
        for (name, content) in class_defaults(&config.class) {
            json.entry(*name).or_insert_with(|| (*content).into());
        }
        config.read_special(&json, CONFIG)?;
        if let Some(decoder) = json.get("added_tokens_decoder").and_then(Value::as_object) {
            let entry =
                |(id, value): (&String, &Value)| Some((id.parse().ok()?, token(value, value["special"] == true)?));
            config.added = decoder.iter().filter_map(entry).collect();
            config.overrides = true;
        } else {
            config.read_special(&object(files, SPECIAL_TOKENS)?, SPECIAL_TOKENS)?;
            let special: BTreeSet<_> = config.special().map(|token| token.content.clone()).collect();
            for (content, id) in object(files, ADDED_TOKENS)? {
                let reason = || format!("the id of {content:?} is {id}");
                let id = id.as_u64().ok_or_else(|| ConfigError { file: ADDED_TOKENS, reason: reason() })?;
                let is_special = special.contains(&content);
                config.added.insert(id, AddedToken::from(content, is_special));
            }
        }
        config.named.sort_by_key(|(name, _)| NAME_ORDER.iter().position(|known| known == name).unwrap_or(usize::MAX));
        Ok(config)
    }

    fn read_special(&mut self, json: &Map<String, Value>, file: &'static str) -> Result<(), ConfigError> {
        // Each of these keys holds a list of unnamed tokens, or an object of named ones.
        let extra = || EXTRA_KEYS.iter().filter_map(|key| json.get(*key));
        self.extra.extend(extra().filter_map(Value::as_array).flatten().filter_map(|value| token(value, true)));
        let named = json.iter().filter(|(name, _)| name.ends_with("_token"));
        for (name, value) in named.chain(extra().filter_map(Value::as_object).flatten()) {
            if self.named.len() > NAMED_MAX {
                return Err(ConfigError { file, reason: format!("it names more than {NAMED_MAX} tokens, the limit") });
            }
            self.named.retain(|(known, _)| known != name);
            match token(value, true) {
                Some(token) => self.named.push((name.clone(), token)),
                None if value.is_null() || !STANDARD_NAMES.contains(&name.as_str()) => {}
                None => return Err(ConfigError { file, reason: format!("{name} is {value}, which names no token") }),
            }
        }
        Ok(())
    }

    fn special(&self) -> impl Iterator<Item = &AddedToken> {
        self.named.iter().map(|(_, token)| token).chain(&self.extra)
    }

    /// The text of every token that the files declare.
    pub(super) fn declared(&self) -> impl Iterator<Item = &str> {
        self.added.values().chain(self.special()).map(|token| token.content.as_str())
    }

    /// The special tokens that have a name, as (name, text).
    pub fn named(&self) -> impl Iterator<Item = (&str, &str)> {
        self.named.iter().map(|(name, token)| (name.as_str(), token.content.as_str()))
    }

    /// The tokens to add, in order, to a tokenizer that has `present` as its added tokens.
    pub(super) fn missing<'a>(&self, present: impl Iterator<Item = &'a AddedToken>) -> Vec<AddedToken> {
        let mut known: BTreeMap<&str, &AddedToken> = present.map(|token| (token.content.as_str(), token)).collect();
        let mut missing = Vec::new();
        for token in self.added.values() {
            let previous = known.insert(&token.content, token);
            let is_new_or_overriding = previous.is_none_or(|previous| self.overrides && previous != token);
            if is_new_or_overriding {
                let special = token.special || self.named().any(|(_, content)| content == token.content);
                missing.push(AddedToken { special, ..token.clone() });
            }
        }
        for token in self.special() {
            let is_new = known.insert(&token.content, token).is_none();
            if is_new {
                missing.push(token.clone());
            }
        }
        missing
    }
}

/// The default special tokens of the supported families' tokenizer classes, for keys that the configuration omits.
fn class_defaults(class: &str) -> &'static [(&'static str, &'static str)] {
    const END: &str = "<|endoftext|>";
    match class.trim_end_matches("Fast") {
        "Qwen2Tokenizer" => &[("eos_token", END), ("unk_token", END), ("pad_token", END)],
        "GPTNeoXTokenizer" => {
            &[("bos_token", END), ("eos_token", END), ("unk_token", END), ("pad_token", "<|padding|>")]
        }
        _ => &[],
    }
}

/// Rewords an error of the `tokenizers` crate to name the key in `tokenizer.json` instead of a Rust type.
pub(super) fn without_type_names(error: &str) -> String {
    let Some((_, rest)) = error.split_once("untagged enum ") else { return error.to_owned() };
    let (name, position) = rest.split_at(rest.find(' ').unwrap_or(rest.len()));
    let keys = [("Norm", "normalizer"), ("Pre", "pre_tokenizer"), ("Post", "post_processor"), ("Dec", "decoder")];
    let key = keys.iter().find(|(prefix, _)| name.starts_with(prefix)).map_or("model", |(_, key)| key);
    format!("its {key} has an unknown type or a wrong value{position}")
}

/// Parses `file` as a JSON object. An absent file gives an empty object.
fn object(files: &Files, file: &'static str) -> Result<Map<String, Value>, ConfigError> {
    let parsed = files.get(file).map_or(Ok(Map::new()), |bytes| json::parse(bytes));
    parsed.map_err(|error| ConfigError { file, reason: error.to_string() })
}

/// A token given as its text, or as an object with its options.
fn token(value: &Value, special: bool) -> Option<AddedToken> {
    let option = |name: &str| value[name].as_bool();
    Some(AddedToken {
        content: value.as_str().or(value["content"].as_str())?.to_owned(),
        single_word: option("single_word").unwrap_or(false),
        lstrip: option("lstrip").unwrap_or(false),
        rstrip: option("rstrip").unwrap_or(false),
        normalized: option("normalized").unwrap_or(!special),
        special,
    })
}
