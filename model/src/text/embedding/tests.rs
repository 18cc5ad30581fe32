//! Tests against the tokens of transformers, which `model/scripts/make_embedders.py` records.

use std::error::Error;

use coel_weights::gguf::tokenizer::embedder::embedder_tokenizer;
use coel_weights::gguf::{Metadata, gguf_tensors};
use serde_json::{Value, json};

use super::*;

const EMBEDDERS: [&str; 3] = ["bert", "xlm-roberta", "qwen3"];
const NO_LIMIT: usize = usize::MAX;

fn read(path: &str) -> Vec<u8> {
    std::fs::read(format!("{}/encoder/tests/text/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn header(model: &str) -> (Metadata, EmbedderConfig) {
    let (metadata, tensors) = gguf_tensors(&[(model.into(), read(&format!("{model}.gguf")).into())]).unwrap();
    let config = EmbedderConfig::from_gguf(&metadata, &tensors).unwrap();
    (metadata, config)
}

fn from_json(model: &str, json: &[u8]) -> Result<EmbeddingTokenizer, Box<dyn Error>> {
    Ok(EmbeddingTokenizer::new(&header(model).1, &[("tokenizer.json", json)].into())?)
}

fn from_gguf(model: &str, change: &dyn Fn(&mut Metadata)) -> Result<EmbeddingTokenizer, Box<dyn Error>> {
    let (mut metadata, _) = header(model);
    change(&mut metadata);
    from_json(model, &embedder_tokenizer(&metadata)?)
}

/// The tokenizers of the checkpoint and of the GGUF file.
fn both(model: &str) -> [EmbeddingTokenizer; 2] {
    let files = ["tokenizer.json", "tokenizer_config.json"].map(|name| (name, read(&format!("{model}/{name}"))));
    let files = files.iter().map(|(name, bytes)| (*name, &bytes[..])).collect();
    [EmbeddingTokenizer::new(&header(model).1, &files).unwrap(), from_gguf(model, &|_| ()).unwrap()]
}

#[track_caller]
fn check_cases(model: &str, tokenizer: &EmbeddingTokenizer) {
    let file: Value = serde_json::from_slice(&read(&format!("{model}.json"))).unwrap();
    for case in file["cases"].as_array().unwrap() {
        let found = match case["text"].as_str() {
            Some(text) => tokenizer.text(text, NO_LIMIT),
            None => tokenizer.pair(case["query"].as_str().unwrap(), case["document"].as_str().unwrap(), NO_LIMIT),
        };
        assert_eq!(found.unwrap().0, serde_json::from_value(case.clone()).unwrap(), "{model}: {case}");
    }
}

#[test]
fn texts_and_pairs_match_transformers_from_both_formats() {
    for model in EMBEDDERS.into_iter().chain(["bert-reranker", "xlm-roberta-reranker"]) {
        both(model).iter().for_each(|tokenizer| check_cases(model, tokenizer));
    }
}

#[test]
fn a_file_that_does_not_mention_the_end_token_is_refused() {
    let silent = from_gguf("qwen3", &|metadata| _ = metadata.remove("tokenizer.ggml.add_eos_token"));
    assert!(silent.is_err_and(|why| why.to_string().contains("add_eos_token is missing")));
}

#[test]
fn older_conversions_give_the_same_tokens() {
    let wrong_ids = from_gguf("bert", &|metadata| {
        metadata.remove("tokenizer.ggml.token_type");
        metadata.insert("tokenizer.ggml.bos_token_id", 0u32);
    });
    check_cases("bert", &wrong_ids.unwrap());
    let file: Value = serde_json::from_slice(&read("xlm-roberta/tokenizer.json")).unwrap();
    let map: Vec<_> = file["normalizer"]["precompiled_charsmap"].as_str().unwrap().chars().map(String::from).collect();
    let spelled =
        from_gguf("xlm-roberta", &|metadata| _ = metadata.insert("tokenizer.ggml.precompiled_charsmap", map.clone()));
    check_cases("xlm-roberta", &spelled.unwrap());
}

#[test]
fn text_never_becomes_a_control_token() {
    for (model, name) in EMBEDDERS.into_iter().zip(["[SEP]", "</s>", "<|endoftext|>"]) {
        for tokenizer in both(model) {
            let tokens = tokenizer.text(&format!("{name} a{name}"), NO_LIMIT).unwrap().0.tokens;
            let end = tokenizer.encoder.token_to_id(name).unwrap();
            assert_eq!(tokens.iter().position(|token| *token == end), Some(tokens.len() - 1), "{model}");
            assert!(tokens.len() > 10, "{model} dropped the names: {tokens:?}");
        }
    }
}

#[test]
fn truncation_is_reported_and_keeps_the_end_token() {
    for model in EMBEDDERS {
        let [tokenizer, _] = both(model);
        let mut tokens = tokenizer.text("the mesh of nodes", NO_LIMIT).unwrap().0.tokens;
        assert!(!tokenizer.text("the mesh of nodes", tokens.len()).unwrap().1);
        tokens.remove(tokens.len() - 2);
        let (input, is_truncated) = tokenizer.text("the mesh of nodes", tokens.len()).unwrap();
        assert_eq!((input.tokens, is_truncated), (tokens, true));
        let [long, huge] = [50, 1 << 20].map(|count| tokenizer.text(&"né mesh ".repeat(count), NO_LIMIT).unwrap());
        assert_eq!((long.0.tokens.len(), long.1), (48, true));
        assert_eq!(long, huge);
        assert!(tokenizer.text("a", 1).unwrap_err().to_string().contains("too low"));
    }
    let [tokenizer, _] = both("bert");
    let sparse = format!("the{}mesh", " ".repeat(20_000));
    assert_eq!(tokenizer.text(&sparse, NO_LIMIT).unwrap(), tokenizer.text("the mesh", NO_LIMIT).unwrap());
}

#[test]
fn token_ids_get_their_special_tokens_once() {
    for (model, leading) in EMBEDDERS.into_iter().zip([1, 1, 0]) {
        let [tokenizer, _] = both(model);
        let expected = tokenizer.text("the mesh", NO_LIMIT).unwrap();
        let whole = &expected.0.tokens[..];
        for ids in [whole, &whole[leading..whole.len() - 1]] {
            assert_eq!(tokenizer.tokens(ids, NO_LIMIT).unwrap(), expected);
        }
        assert!(tokenizer.tokens(&[SLOT], NO_LIMIT).unwrap_err().to_string().contains("vocabulary"));
    }
}

#[test]
fn the_default_prompt_and_lowercasing_are_applied() {
    let [plain, mut changed] = both("qwen3");
    (changed.config.prompt, changed.config.lowercase) = ("The ".into(), true);
    assert_eq!(changed.text("MESH", NO_LIMIT).unwrap(), plain.text("the mesh", NO_LIMIT).unwrap());
}

#[test]
fn damaged_and_foreign_tokenizers_are_refused() {
    let mut bad_map: Value = serde_json::from_slice(&read("xlm-roberta/tokenizer.json")).unwrap();
    bad_map["normalizer"]["precompiled_charsmap"] = json!("AAAAAA==");
    for (result, words) in [
        (from_json("xlm-roberta", bad_map.to_string().as_bytes()), "damaged"),
        (from_json("bert", &read("bert/tokenizer.json")[..500]), "damaged"),
        (from_json("bert", &read("qwen3/tokenizer.json")), "different models"),
        (from_gguf("xlm-roberta", &|metadata| _ = metadata.remove("tokenizer.ggml.scores")), "tokenizer.ggml.scores"),
        (from_gguf("bert", &|metadata| _ = metadata.insert("tokenizer.ggml.model", "rwkv")), "rwkv"),
    ] {
        let message = result.err().unwrap().to_string();
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn the_generated_file_that_is_part_of_a_models_id_is_stable() {
    for (model, hash) in [("bert", "21bb356c708fe37b"), ("xlm-roberta", "e34900a48fdb716a")] {
        assert_eq!(&blake3::hash(&embedder_tokenizer(&header(model).0).unwrap()).to_hex()[..16], hash, "{model}");
    }
}
