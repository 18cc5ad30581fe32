//! Tests of the tokenizer files generated for small vocabularies. `model/scripts/gguf_tokenizers.py` compares real ones
//! with llama.cpp.

use super::*;

fn metadata(model: &str, tokens: &[(&str, i32)], merges: &[&str]) -> Metadata {
    let mut metadata = Metadata::default();
    metadata.insert(key("model"), model);
    metadata.insert(key("pre"), "gpt-4o");
    metadata.insert(key("tokens"), tokens.iter().map(|(text, _)| text.to_string()).collect::<Vec<_>>());
    metadata.insert(key("token_type"), tokens.iter().map(|(_, kind)| *kind).collect::<Vec<_>>());
    metadata.insert(key("merges"), merges.iter().map(ToString::to_string).collect::<Vec<_>>());
    metadata
}

fn byte_level() -> Metadata {
    let tokens = [
        ("a", 1),
        ("b", 1),
        ("ab", 1),
        ("</s>", 1),
        ("<|return|>", 3),
        ("[PAD5]", 5),
        ("<|end|>", 3),
        ("<|call|>", 4),
        ("<think>", 4),
        ("[PAD9]", 5),
    ];
    let mut metadata = metadata("gpt2", &tokens, &["a b", "b a"]);
    metadata.insert(key("eos_token_id"), 4_u32);
    metadata.insert(key("padding_token_id"), 0_u32);
    metadata
}

fn parsed(metadata: &Metadata) -> [Value; 3] {
    let files = files(metadata).unwrap();
    std::array::from_fn(|index| serde_json::from_slice(&files[index].1).unwrap())
}

#[test]
fn control_tokens_keep_their_ids_and_stay_out_of_the_model() {
    let [tokenizer, config, generation] = parsed(&byte_level());
    assert_eq!(tokenizer["model"]["vocab"], json!({"a": 0, "b": 1, "ab": 2, "</s>": 3}));
    assert_eq!(tokenizer["model"]["merges"], json!([["a", "b"]]));
    let added = tokenizer["added_tokens"].as_array().unwrap().iter();
    let added: Value = added.map(|token| json!([token["id"], token["special"]])).collect();
    assert_eq!(added, json!([[4, true], [5, true], [6, true], [7, true], [8, false]]));
    assert_eq!(tokenizer["post_processor"], Value::Null);
    assert_eq!(config, json!({"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|return|>"}));
    assert_eq!(generation, json!({"eos_token_id": [4, 7]}));
}

#[test]
fn pre_tokenizers_that_differ_only_in_name_give_the_same_files() {
    let files_for = |name: &str| {
        let mut metadata = byte_level();
        metadata.insert(key("pre"), name);
        parsed(&metadata)
    };
    assert_eq!(files_for("minimax-m2"), files_for("gpt-4o"));
    assert_eq!(files_for("joyai-llm"), files_for("deepseek-v3"));
    assert_eq!(
        files_for("kimi-k2")[0]["pre_tokenizer"]["pretokenizers"][0],
        split(crate::model_files::TIKTOKEN_PATTERN)
    );
}

#[test]
fn glm_role_tokens_end_generation() {
    let tokens = [("a", 1), ("<|user|>", 3), ("<|assistant|>", 3), ("<|observation|>", 3), ("[gMASK]", 3)];
    let ends = |tokens| parsed(&metadata("gpt2", tokens, &[]))[2]["eos_token_id"].clone();
    assert_eq!([ends(&tokens), ends(&tokens[..3])], [json!([1, 3]), json!([])]);
}

#[test]
fn flint_role_tokens_end_generation() {
    let mut flint = metadata("gpt2", &[("a", 1), ("<|user|>", 3), ("<|assistant|>", 3), ("<|observation|>", 4)], &[]);
    flint.insert("tokenizer.ggml.pre", "flint");
    assert_eq!(parsed(&flint)[2]["eos_token_id"], json!([1, 3]));
}

#[test]
fn templates_and_sampling_settings_are_carried_over() {
    let mut metadata = byte_level();
    metadata.insert(TEMPLATE, "one");
    metadata.insert("general.sampling.temp", 0.6_f32);
    metadata.insert("general.sampling.top_k", 20_i32);
    let [_, config, generation] = parsed(&metadata);
    assert_eq!(config["chat_template"], "one");
    assert_eq!(generation, json!({"eos_token_id": [4, 7], "top_k": 20, "temperature": 0.6}));

    metadata.insert("tokenizer.chat_template.tool_use", "two");
    metadata.insert("tokenizer.chat_templates", vec!["tool_use".to_owned()]);
    let named = json!([{"name": "default", "template": "one"}, {"name": "tool_use", "template": "two"}]);
    assert_eq!(parsed(&metadata)[1]["chat_template"], named);
}

#[test]
fn scores_become_merges_that_never_make_a_control_token() {
    let tokens =
        [("<unk>", 2), ("<s>", 3), ("</s>", 3), ("<", 1), ("s", 1), (">", 1), ("<s", 1), ("s>", 1), ("ss>", 1)];
    let mut metadata = metadata("llama", &tokens, &[]);
    metadata.insert(key("scores"), vec![0.0_f32, 0.0, 0.0, -9.0, -9.0, -9.0, -3.0, -1.0, -2.0]);
    let [tokenizer, config, generation] = parsed(&metadata);
    assert_eq!(tokenizer["model"]["merges"], json!([["s", ">"], ["s", "s>"], ["<", "s"]]));
    assert_eq!(tokenizer["post_processor"]["special_tokens"]["<s>"]["ids"], json!([1]));
    assert_eq!(tokenizer["normalizer"]["normalizers"][0]["type"], "Prepend");
    assert_eq!([&config["bos_token"], &config["eos_token"], &config["unk_token"]], ["<s>", "</s>", "<unk>"]);
    assert_eq!(generation, json!({"eos_token_id": [2], "bos_token_id": 1}));

    metadata.insert(key("add_bos_token"), false);
    metadata.insert(key("add_space_prefix"), false);
    let [tokenizer, ..] = parsed(&metadata);
    assert_eq!(tokenizer["post_processor"], Value::Null);
    assert_eq!(tokenizer["normalizer"]["normalizers"][0]["type"], "Replace");
}

#[test]
fn bad_metadata_is_refused_with_its_cause() {
    let strings = |texts: &[&str]| crate::gguf::Value::from(texts.iter().map(ToString::to_string).collect::<Vec<_>>());
    for (name, value, expected) in [
        ("pre", "chameleon".into(), "unsupported pre-tokenizer `chameleon`"),
        ("pre", "".into(), "names no pre-tokenizer"),
        ("pre", "default".into(), "names no pre-tokenizer"),
        ("model", "bert".into(), "unsupported tokenizer `bert`"),
        ("tokens", strings(&[]), "tokenizer.ggml.tokens is missing or empty"),
        ("tokens", strings(&["a", "b", "a"]), "the same text for tokens 0 and 2"),
        ("token_type", vec![1_i32].into(), "has 1 entries for 10 tokens"),
        ("merges", strings(&["a b", "ab"]), "entry 1 of tokenizer.ggml.merges"),
    ] {
        let mut metadata = byte_level();
        metadata.insert(key(name), value);
        let error = files(&metadata).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let mut unnamed = byte_level();
    unnamed.remove(&key("pre"));
    std::assert_matches!(files(&unnamed), Err(TokenizerError::NoPreTokenizer));
    assert!(files(&Metadata::default()).unwrap().is_empty());
}

/// Writes the files of each model in the folder `COEL_GGUF_FOLDER` to `COEL_GGUF_OUT/NAME`.
#[test]
#[ignore = "the first step of model/scripts/gguf_tokenizers.py"]
fn write_published_tokenizers() {
    let folder = |name| std::path::PathBuf::from(std::env::var_os(name).expect(name));
    for entry in std::fs::read_dir(folder("COEL_GGUF_FOLDER")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "gguf") {
            continue;
        }
        let (bytes, out) = (std::fs::read(&path).unwrap(), folder("COEL_GGUF_OUT").join(path.file_name().unwrap()));
        let header = crate::gguf::Header::parse(&bytes, bytes.len() as u64).map_err(|error| error.to_string());
        match header.and_then(|header| files(&header.metadata).map_err(|error| error.to_string())) {
            Ok(files) => {
                std::fs::create_dir_all(&out).unwrap();
                files.into_iter().for_each(|(name, bytes)| std::fs::write(out.join(name), bytes).unwrap());
            }
            Err(error) => println!("{}: {error}", path.display()),
        }
    }
}
