//! Writes tiny test models with vocabularies of published sizes. Their tokenizers are as large as real ones, while
//! their weights take little time to write, import and compute.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

const WORD_BYTES_MAX: usize = 10;
/// A new word's suffix is drawn from the first this many words, which are the shortest on average.
const SUFFIXES: usize = 60;

/// The names and contents of a checkpoint's files.
pub(super) type Template = &'static [(&'static str, &'static [u8])];

macro_rules! template {
    ($folder:literal, $($name:literal),*) => {
        &[$(($name, include_bytes!(concat!("../../../../model/", $folder, "/", $name)))),*]
    };
}

/// A chat model with a vision tower and a BPE tokenizer.
pub(super) const CHAT: Template = template!(
    "tests/vision/qwen3-vl",
    "chat_template.jinja",
    "config.json",
    "model.safetensors",
    "preprocessor_config.json",
    "processor_config.json",
    "tokenizer.json",
    "tokenizer_config.json"
);
/// An embedding model with a Unigram tokenizer.
pub(super) const EMBEDDER: Template = template!(
    "encoder/tests/text/xlm-roberta",
    "1_Pooling/config.json",
    "config.json",
    "model.safetensors",
    "modules.json",
    "sentence_bert_config.json",
    "tokenizer.json",
    "tokenizer_config.json"
);

/// Writes `template` to `folder` with a vocabulary of `tokens`.
pub(super) fn write(template: Template, tokens: usize, folder: &Path) -> Result<()> {
    for &(name, contents) in template {
        let contents = match name {
            "config.json" => config(contents, tokens)?,
            "tokenizer.json" => tokenizer(contents, tokens)?,
            "model.safetensors" => weights(contents, tokens)?,
            _ => contents.to_vec(),
        };
        let path = folder.join(name);
        fs::create_dir_all(path.parent().unwrap_or(folder))?;
        fs::write(path, contents)?;
    }
    Ok(())
}

fn config(file: &[u8], tokens: usize) -> Result<Vec<u8>> {
    let mut config: Value = serde_json::from_slice(file)?;
    let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
    text["vocab_size"] = tokens.into();
    Ok(serde_json::to_vec(&config)?)
}

/// The merges that extend the `known` words to `tokens`. Each joins two letters or earlier results.
fn merges(mut known: HashSet<String>, tokens: usize) -> Vec<[String; 2]> {
    let mut rng = SmallRng::seed_from_u64(tokens as u64);
    let mut words: Vec<String> = ('a'..='z').map(String::from).collect();
    let mut merges = Vec::new();
    while known.len() < tokens {
        let prefix = words[rng.random_range(0..words.len())].clone();
        let suffix = words[rng.random_range(0..words.len().min(SUFFIXES))].clone();
        let pair = [prefix, suffix];
        let word = pair.concat();
        if word.len() <= WORD_BYTES_MAX && known.insert(word.clone()) {
            words.push(word);
            merges.push(pair);
        }
    }
    merges
}

fn tokenizer(file: &[u8], tokens: usize) -> Result<Vec<u8>> {
    let mut tokenizer: Value = serde_json::from_slice(file)?;
    let added = tokenizer["added_tokens"].as_array().cloned().unwrap_or_default();
    let model = &mut tokenizer["model"];
    if let Some(pieces) = model["vocab"].as_array_mut() {
        // A Unigram vocabulary is a list of `[text, log-probability]`.
        let known = pieces.iter().filter_map(|piece| piece[0].as_str()).map(str::to_owned).collect();
        pieces.extend(merges(known, tokens).iter().map(|pair| json!([pair.concat(), -12.0])));
    } else {
        // A BPE vocabulary maps text to ids.
        let vocab = model["vocab"].as_object_mut().context("the tokenizer has no vocabulary")?;
        // Added tokens keep their ids only if the vocabulary lists them.
        for token in &added {
            vocab.insert(token["content"].as_str().context("a token has no text")?.into(), token["id"].clone());
        }
        let pairs = merges(vocab.keys().cloned().collect(), tokens);
        let new_ids = vocab.len()..;
        vocab.extend(pairs.iter().zip(new_ids).map(|(pair, id)| (pair.concat(), Value::from(id))));
        let listed = model["merges"].as_array_mut().context("the tokenizer has no merges")?;
        listed.extend(pairs.iter().map(|pair| json!(pair)));
    }
    Ok(serde_json::to_vec(&tokenizer)?)
}

/// Extends the embedding table in a safetensors file to `tokens` rows, by repeating its rows.
fn weights(file: &[u8], tokens: usize) -> Result<Vec<u8>> {
    let (length, rest) = file.split_first_chunk::<8>().context("the weights have no header")?;
    let (header, old) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let mut header: Map<String, Value> = serde_json::from_slice(header)?;
    header.remove("__metadata__");
    let mut data: Vec<u8> = Vec::new();
    for (name, tensor) in &mut header {
        let [start, end]: [usize; 2] = serde_json::from_value(tensor["data_offsets"].take())?;
        let offset = data.len();
        if name.contains("embed_tokens") || name.contains("word_embeddings") {
            let old_rows = std::mem::replace(&mut tensor["shape"][0], tokens.into());
            let rows: usize = serde_json::from_value(old_rows)?;
            let row_bytes = (end - start) / rows;
            for row in old[start..end].chunks(row_bytes).cycle().take(tokens) {
                data.extend_from_slice(row);
            }
        } else {
            data.extend_from_slice(&old[start..end]);
        }
        tensor["data_offsets"] = json!([offset, data.len()]);
    }
    let mut header = serde_json::to_vec(&header)?;
    header.resize(header.len().next_multiple_of(8), b' ');
    Ok([(header.len() as u64).to_le_bytes().to_vec(), header, data].concat())
}
