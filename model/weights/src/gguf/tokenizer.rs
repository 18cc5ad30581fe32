//! Builds a model's tokenizer files from GGUF metadata.
//!
//! The tokenizer gives the ids that llama.cpp gives for the same file. The files depend on the metadata alone and are
//! part of the model's id, so a change to their bytes changes the id of every GGUF model.

pub mod embedder;
pub mod error;
mod merges;
mod pre_tokenizers;
mod vocabulary;

use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{Metadata, metadata::KeyError};
use error::TokenizerError;
use merges::Merge;
use vocabulary::{Vocabulary, key};

/// SentencePiece's escape for a space.
const SPACE: &str = "▁";
const TEMPLATE: &str = "tokenizer.chat_template";
/// The recommended sampling settings, with their names in `generation_config.json`.
const SAMPLING: [(&str, &str); 4] =
    [("temp", "temperature"), ("top_p", "top_p"), ("min_p", "min_p"), ("penalty_repeat", "repetition_penalty")];

/// The components that differ between tokenizer types.
struct Pipeline<'a> {
    normalizer: Value,
    pre_tokenizer: Value,
    decoder: Value,
    merges: Vec<Merge<'a>>,
    /// Whether an unknown character is encoded as byte tokens.
    byte_fallback: bool,
    /// Whether a word that is in the vocabulary bypasses the merges.
    ignore_merges: bool,
    /// The default of `add_bos_token`.
    adds_bos: bool,
}

#[derive(Serialize)]
struct TokenizerFile<'a> {
    version: &'static str,
    added_tokens: Vec<Value>,
    normalizer: Value,
    pre_tokenizer: Value,
    post_processor: Value,
    decoder: Value,
    model: Bpe<'a>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename = "BPE")]
struct Bpe<'a> {
    byte_fallback: bool,
    ignore_merges: bool,
    vocab: &'a Vocabulary<'a>,
    merges: Vec<Merge<'a>>,
}

/// `tokenizer.json`, `tokenizer_config.json` with the chat templates, and `generation_config.json`. Empty if the
/// metadata has no tokenizer.
pub(super) fn files(metadata: &Metadata) -> Result<Vec<(&'static str, Vec<u8>)>, TokenizerError> {
    let Some(model) = metadata.get_string(&key("model"))?.filter(|model| !["none", "no_vocab"].contains(model)) else {
        return Ok(Vec::new());
    };
    let build_pipeline = match model {
        "gpt2" => byte_level,
        "llama" => sentencepiece,
        "gemma4" => gemma,
        _ => return Err(TokenizerError::UnsupportedModel { model: model.to_owned() }),
    };
    let vocabulary = Vocabulary::read(metadata, model == "llama")?;
    let Pipeline {
        normalizer,
        pre_tokenizer,
        decoder,
        merges,
        byte_fallback,
        ignore_merges,
        adds_bos: adds_bos_by_default,
    } = build_pipeline(metadata, &vocabulary)?;
    // Gemma 4 needs BOS, although its early files set `add_bos_token` to false.
    let adds_bos = model == "gemma4" || metadata.get_boolean(&key("add_bos_token"))?.unwrap_or(adds_bos_by_default);
    let adds_eos = metadata.get_boolean(&key("add_eos_token"))?.unwrap_or(false);
    let post_processor =
        post_processor(&vocabulary, vocabulary.bos.filter(|_| adds_bos), vocabulary.eos.filter(|_| adds_eos));
    let tokenizer = TokenizerFile {
        version: "1.0",
        added_tokens: vocabulary.added_tokens(),
        normalizer,
        pre_tokenizer,
        post_processor,
        decoder,
        model: Bpe { byte_fallback, ignore_merges, vocab: &vocabulary, merges },
    };
    Ok(vec![
        ("tokenizer.json", serde_json::to_vec(&tokenizer)?),
        ("tokenizer_config.json", format!("{:#}\n", tokenizer_config(metadata, &vocabulary)?).into()),
        ("generation_config.json", format!("{:#}\n", generation_config(metadata, &vocabulary)?).into()),
    ])
}

fn byte_level<'a>(metadata: &'a Metadata, vocabulary: &'a Vocabulary) -> Result<Pipeline<'a>, TokenizerError> {
    // A converter writes `default` for a pre-tokenizer that it does not recognize.
    let name = metadata.get_string(&key("pre"))?.filter(|name| !["", "default"].contains(name));
    let known = pre_tokenizers::find(name.ok_or(TokenizerError::NoPreTokenizer)?)?;
    let bytes = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false});
    let steps: Vec<_> = known.patterns.iter().map(|pattern| split(pattern)).chain([bytes.clone()]).collect();
    Ok(Pipeline {
        normalizer: Value::Null,
        pre_tokenizer: json!({"type": "Sequence", "pretokenizers": steps}),
        decoder: bytes,
        merges: merges::listed(metadata, vocabulary)?,
        byte_fallback: false,
        ignore_merges: known.ignore_merges,
        adds_bos: known.adds_bos,
    })
}

fn sentencepiece<'a>(metadata: &'a Metadata, vocabulary: &'a Vocabulary) -> Result<Pipeline<'a>, TokenizerError> {
    let has_prefix = metadata.get_boolean(&key("add_space_prefix"))?.unwrap_or(true);
    Ok(with_escaped_spaces(merges::from_scores(metadata, vocabulary)?, has_prefix))
}

fn gemma<'a>(metadata: &'a Metadata, vocabulary: &'a Vocabulary) -> Result<Pipeline<'a>, TokenizerError> {
    Ok(Pipeline { pre_tokenizer: split(r"\n+"), ..with_escaped_spaces(merges::listed(metadata, vocabulary)?, false) })
}

/// SentencePiece-style BPE over characters. With `has_prefix`, a space is prepended to the text.
fn with_escaped_spaces(merges: Vec<Merge<'_>>, has_prefix: bool) -> Pipeline<'_> {
    let replace = |from, to| json!({"type": "Replace", "pattern": {"String": from}, "content": to});
    let mut normalizers = vec![replace(" ", SPACE)];
    let mut decoders = vec![replace(SPACE, " "), json!({"type": "ByteFallback"}), json!({"type": "Fuse"})];
    if has_prefix {
        normalizers.insert(0, json!({"type": "Prepend", "prepend": SPACE}));
        decoders.push(json!({"type": "Strip", "content": " ", "start": 1, "stop": 0}));
    }
    Pipeline {
        normalizer: json!({"type": "Sequence", "normalizers": normalizers}),
        pre_tokenizer: Value::Null,
        decoder: json!({"type": "Sequence", "decoders": decoders}),
        merges,
        byte_fallback: true,
        ignore_merges: false,
        adds_bos: true,
    }
}

fn split(pattern: &str) -> Value {
    json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false})
}

/// The post-processor that adds the tokens `before` and `after` around a text.
fn post_processor(vocabulary: &Vocabulary, before: Option<usize>, after: Option<usize>) -> Value {
    if before.is_none() && after.is_none() {
        return Value::Null;
    }
    let token = |id| json!({"SpecialToken": {"id": vocabulary.text(id), "type_id": 0}});
    let wrapped = |name| {
        let sequence = json!({"Sequence": {"id": name, "type_id": 0}});
        before.map(token).into_iter().chain([sequence]).chain(after.map(token))
    };
    let declare = |id| {
        let text = vocabulary.text(id);
        (text.to_owned(), json!({"id": text, "ids": [id], "tokens": [text]}))
    };
    json!({
        "type": "TemplateProcessing",
        "single": wrapped("A").collect::<Value>(),
        "pair": wrapped("A").chain(wrapped("B")).collect::<Value>(),
        "special_tokens": before.into_iter().chain(after).map(declare).collect::<Map<_, _>>(),
    })
}

fn tokenizer_config(metadata: &Metadata, vocabulary: &Vocabulary) -> Result<Value, KeyError> {
    let mut config = json!({"tokenizer_class": "PreTrainedTokenizerFast"});
    let Vocabulary { bos, eos, unknown, padding, .. } = *vocabulary;
    for (name, id) in [("bos_token", bos), ("eos_token", eos), ("unk_token", unknown), ("pad_token", padding)] {
        // Naming an ordinary token here would make it special.
        if let Some(id) = id.filter(|id| vocabulary.is_control(*id)) {
            config[name] = vocabulary.text(id).into();
        }
    }
    // The default template has the key `TEMPLATE`, and any other has that key followed by a dot and its name.
    let mut templates = Vec::new();
    for (key, _) in metadata.iter() {
        let name = match key.strip_prefix(TEMPLATE) {
            Some("") => Some("default"),
            rest => rest.and_then(|rest| rest.strip_prefix('.')),
        };
        if let Some(name) = name {
            templates.extend(metadata.get_string(key)?.filter(|text| !text.is_empty()).map(|text| (name, text)));
        }
    }
    match templates[..] {
        [] => {}
        [(_, only)] => config["chat_template"] = only.into(),
        _ => {
            let named = templates.iter().map(|(name, text)| json!({"name": name, "template": text}));
            config["chat_template"] = named.collect();
        }
    }
    Ok(config)
}

fn generation_config(metadata: &Metadata, vocabulary: &Vocabulary) -> Result<Value, KeyError> {
    let mut config = json!({"eos_token_id": vocabulary.ends});
    if let Some(id) = vocabulary.bos {
        config["bos_token_id"] = id.into();
    }
    if let Some(count) = metadata.get_integer("general.sampling.top_k")? {
        config["top_k"] = count.max(0).into();
    }
    for (stored, name) in SAMPLING {
        if let Some(value) =
            metadata.get_float(&format!("general.sampling.{stored}"))?.filter(|value| value.is_finite())
        {
            // Convert through the shortest decimal, so that 0.6 does not become 0.6000000238418579.
            config[name] = value.to_string().parse::<f64>().ok().into();
        }
    }
    Ok(config)
}

#[cfg(test)]
mod tests;
