//! Tests against the outputs of sentence-transformers, which `model/scripts/make_embedders.py` records.

use std::{assert_matches, collections::BTreeMap, error::Error, fs};

use coel_weights::{
    gguf::{Header, Writer, check_gguf_architecture, gguf_tensors, is_embedder_gguf},
    matrix::DType,
    tensors::{Tensors, safetensors_where},
};
use serde_json::{Value, json};

use super::*;
use crate::Cpu;

const MODELS: [&str; 6] = ["bert", "bert-reranker", "xlm-roberta", "xlm-roberta-reranker", "nomic-bert", "qwen3"];
const POOLING: &str = "1_Pooling/config.json";

type Opened = Result<(EmbedderConfig, Tensors), Box<dyn Error>>;

fn read(path: &str) -> Option<Vec<u8>> {
    fs::read(format!("{}/tests/text/{path}", env!("CARGO_MANIFEST_DIR"))).ok()
}

/// Opens a checkpoint with `changes` by file: null removes it, an object sets keys, and a list replaces it.
fn folder(model: &str, changes: Value) -> Opened {
    let changed = |file: &'static str| {
        let stored = read(&format!("{model}/{file}"));
        let content = match changes.get(file) {
            None => return Some((file, stored?)),
            Some(Value::Null) => return None,
            Some(Value::Object(keys)) => {
                let mut content = stored.map_or(json!({}), |bytes| serde_json::from_slice(&bytes).unwrap());
                content.as_object_mut().unwrap().extend(keys.clone());
                content
            }
            Some(other) => other.clone(),
        };
        Some((file, content.to_string().into_bytes()))
    };
    let owned: BTreeMap<_, _> = FILES.into_iter().filter_map(changed).collect();
    let files = owned.iter().map(|(name, bytes)| (*name, &bytes[..])).collect();
    assert!(is_embedder(&files));
    let weights = read(&format!("{model}/model.safetensors")).unwrap();
    let tensors = safetensors_where(weights.into(), model, &|_| true).unwrap();
    Ok((EmbedderConfig::from_files(&files, &tensors)?, tensors))
}

fn gguf_file(model: &str, change: &dyn Fn(&mut Writer)) -> Opened {
    let bytes = read(&format!("{model}.gguf")).unwrap();
    let header = Header::parse(&bytes, bytes.len() as u64).unwrap();
    let mut writer = Writer::new(header.metadata);
    for tensor in header.tensors {
        let data = bytes[tensor.offset as usize..][..tensor.bytes as usize].to_vec();
        writer.add(tensor.name, &tensor.shape, tensor.kind, data);
    }
    change(&mut writer);
    check_gguf_architecture(&writer.to_bytes()).unwrap();
    let (metadata, tensors) = gguf_tensors(&[(model.into(), writer.to_bytes().into())]).unwrap();
    match is_embedder_gguf(&metadata) {
        true => Ok((EmbedderConfig::from_gguf(&metadata, &tensors)?, tensors)),
        false => Err("a language model".into()),
    }
}

/// Loads a model as a node does: from its stored description and the tensors of its blob.
fn load(opened: Opened) -> Embedder {
    let (config, tensors) = opened.unwrap();
    let stored = EmbedderConfig::from_json(config.to_json().as_bytes()).unwrap();
    assert_eq!(stored, config);
    Embedder::load(&stored, &config.select(&tensors)).unwrap()
}

fn cases(model: &str) -> (Vec<Input>, Vec<Vec<f32>>) {
    let file: Value = serde_json::from_slice(&read(&format!("{model}.json")).unwrap()).unwrap();
    let parse = |case: &Value| -> (Input, Vec<f32>) {
        (serde_json::from_value(case.clone()).unwrap(), serde_json::from_value(case["output"].clone()).unwrap())
    };
    file["cases"].as_array().unwrap().iter().map(parse).unzip()
}

fn modules(list: &[(&str, &str)]) -> Value {
    list.iter().map(|(kind, path)| json!({"type": format!("sentence_transformers.{kind}"), "path": path})).collect()
}

#[track_caller]
fn check_refused(opened: Opened, words: &str) {
    let message = opened.map(|(config, _)| config).unwrap_err().to_string();
    assert!(message.contains(words), "{message:?} lacks {words:?}");
}

#[test]
fn every_family_matches_sentence_transformers_from_both_formats() {
    for model in MODELS {
        let (inputs, expected) = cases(model);
        for opened in [folder(model, json!({})), gguf_file(model, &|_| ())] {
            let config = &opened.as_ref().unwrap().0;
            assert_eq!(config.family(), model.trim_end_matches("-reranker"));
            assert_eq!((config.tokens_max, config.dimensions()), (48, expected[0].len()));
            let found = load(opened).embed(&mut Cpu::new(1), &inputs, &mut || true).unwrap().concat();
            assert_eq!(found.len(), expected.concat().len());
            let error = found.iter().zip(expected.concat()).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
            assert!(error < 1e-5, "{model}: {error}");
        }
    }
}

#[test]
fn an_output_has_the_same_bits_alone_and_in_a_batch() {
    let bits = |output: &[f32]| output.iter().map(|value| value.to_bits()).collect::<Vec<_>>();
    for model in MODELS {
        let (embedder, (inputs, _)) = (load(folder(model, json!({}))), cases(model));
        let batch = embedder.embed(&mut Cpu::new(3), &inputs, &mut || true).unwrap();
        for (index, input) in inputs.into_iter().enumerate() {
            let alone = embedder.embed(&mut Cpu::new(1), &[input], &mut || true).unwrap();
            assert_eq!(bits(&alone[0]), bits(&batch[index]), "{model}");
        }
    }
}

#[test]
fn the_description_that_is_part_of_a_models_id_is_stable() {
    let expected = concat!(
        r#"{"family":"XlmRoberta","naming":{"Transformers":{"prefix":"roberta."}},"spec":{"layers":2,"width":32,"#,
        r#""heads":2,"kv_heads":2,"head_size":16,"mlp_width":64,"norm":"Layer","norm_place":"Post","eps":0.00001,"#,
        r#""activation":"Gelu","gated":false,"qk_norm":false,"v_norm":false,"rotary_blocks":0,"scale":null,"#,
        r#""causal":false},"positions":{"Learned":{"offset":2}},"vocab_size":109,"tokens_max":48,"#,
        r#""pooling":"Classifier","normalize":false,"lowercase":false,"prompt":""}"#,
    );
    assert_eq!(folder("xlm-roberta-reranker", json!({})).unwrap().0.to_json(), expected);
}

#[test]
fn other_spellings_describe_the_same_model() {
    let old_nomic = json!({"config.json": {
        "num_hidden_layers": null, "hidden_size": null, "num_attention_heads": null, "intermediate_size": null,
        "head_dim": null, "layer_norm_eps": null, "hidden_act": null, "rope_parameters": null,
        "max_position_embeddings": null, "n_layer": 2, "n_embd": 32, "n_head": 2, "n_inner": 64, "n_positions": 8192,
        "layer_norm_epsilon": 1e-12, "activation_function": "swiglu", "rotary_emb_base": 1000,
        "rotary_emb_fraction": 1.0, "prenorm": false, "auto_map": {"AutoModel": "modeling.NomicBertModel"}}});
    let old_qwen = json!({"config.json": {"architectures": ["Qwen3ForCausalLM"], "rope_parameters": null,
        "rope_scaling": null, "rope_theta": 10_000}});
    let new_modules = json!({
        POOLING: {"pooling_mode_mean_tokens": null, "pooling_mode": "mean"},
        "sentence_bert_config.json": {"max_seq_length": null, "modality_config": {"text": {"method": "forward"}}},
        "tokenizer_config.json": {"model_max_length": 48},
        "modules.json": modules(&[("base.modules.transformer.Transformer", ""),
            ("sentence_transformer.modules.pooling.Pooling", "1_Pooling"),
            ("base.modules.normalize.Normalize", "2_Normalize")])});
    let listed_reranker = json!({"modules.json": modules(&[("base.modules.transformer.Transformer", "")])});
    for (model, changes) in
        [("nomic-bert", old_nomic), ("qwen3", old_qwen), ("bert", new_modules), ("bert-reranker", listed_reranker)]
    {
        assert_eq!(folder(model, changes).unwrap().0, folder(model, json!({})).unwrap().0);
    }
}

#[test]
fn the_length_limit_never_exceeds_the_positions() {
    for (model, positions) in [("bert", 64), ("xlm-roberta", 48), ("nomic-bert", 2048)] {
        for stated in [Value::Null, json!({"max_seq_length": 8192})] {
            assert_eq!(folder(model, json!({"sentence_bert_config.json": stated})).unwrap().0.tokens_max, positions);
        }
    }
    let overstated = gguf_file("xlm-roberta", &|file| _ = file.metadata.insert("bert.context_length", 50u32));
    assert_eq!(overstated.unwrap().0.tokens_max, 48);
}

#[test]
fn a_default_prompt_and_lowercasing_are_read() {
    let mut changes = json!({"sentence_bert_config.json": {"do_lower_case": true},
        "config_sentence_transformers.json": {"default_prompt_name": "query", "prompts": {"query": "q: "}}});
    let (config, _) = folder("bert", changes.clone()).unwrap();
    assert_eq!((config.prompt.as_str(), config.lowercase), ("q: ", true));
    changes[POOLING] = json!({"include_prompt": false});
    check_refused(folder("bert", changes), "include_prompt");
}

#[test]
fn checkpoints_that_would_give_wrong_vectors_are_refused() {
    let dense = modules(&[("models.Transformer", ""), ("models.Pooling", "1_Pooling"), ("models.Dense", "2_Dense")]);
    for (changes, words) in [
        (json!({"modules.json": null}), "state its pooling"),
        (json!({POOLING: null}), "state its pooling"),
        (json!({POOLING: {"pooling_mode_mean_tokens": false}}), "pooling modes []"),
        (json!({POOLING: {"pooling_mode_max_tokens": true}}), "max_tokens"),
        (json!({"modules.json": dense}), "2_Dense"),
        (json!({"sentence_bert_config.json": {"max_seq_length": 0}}), "length limit is 0"),
    ] {
        check_refused(folder("bert", changes), words);
    }
    for (model, keys, words) in [
        ("bert", json!({"model_type": "mpnet"}), "unsupported embedding model \"mpnet\""),
        ("bert", json!({"position_embedding_type": "alibi"}), "alibi"),
        ("bert", json!({"num_hidden_layers": 1}), "encoder.layer.1."),
        ("bert", json!({"num_hidden_layers": 3}), "is missing"),
        ("bert", json!({"num_attention_heads": 0}), "head"),
        ("bert", json!({"vocab_size": 5000}), "word_embeddings"),
        ("bert", json!({"hidden_size": "32"}), "hidden_size in config.json: invalid type: string \"32\""),
        ("bert-reranker", json!({"id2label": {"0": "no", "1": "yes"}}), "2 labels"),
        ("nomic-bert", json!({"rotary_emb_interleaved": true}), "rotary_emb_interleaved"),
        ("qwen3", json!({"rope_parameters": {"rope_type": "yarn"}}), "yarn"),
        ("qwen3", json!({"auto_map": {"AutoModel": "modeling.Bidirectional"}}), "auto_map"),
    ] {
        check_refused(folder(model, json!({"config.json": keys})), words);
    }
    assert!(!is_embedder(&[("config.json", &read("qwen3/config.json").unwrap()[..])].into()));
}

#[test]
fn gguf_files_that_would_give_wrong_vectors_are_refused() {
    for (model, key, value, words) in [
        ("bert", "bert.pooling_type", 0u32, "does not state"),
        ("bert", "bert.pooling_type", 4, "classifier"),
        ("bert", "bert.pooling_type", 9, "is 9"),
        ("bert", "bert.block_count", u32::MAX, "bert.block_count"),
        ("qwen3", "qwen3.pooling_type", 4, "Qwen3 rerankers"),
        ("qwen3", "qwen3.pooling_type", 0, "a language model"),
        ("qwen3", "qwen3.rope.dimension_count", 8, "partial RoPE"),
    ] {
        check_refused(gguf_file(model, &|file| _ = file.metadata.insert(key, value)), words);
    }
    check_refused(gguf_file("bert", &|file| _ = file.metadata.remove("bert.pooling_type")), "does not state");
    for (name, words) in [("cls.weight", "classifier"), ("blk.1.ffn_up.bias", "blk.1.ffn_up.bias is missing")] {
        check_refused(gguf_file("bert-reranker", &|file| file.tensors.retain(|tensor| tensor.name != name)), words);
    }
    let with = |name: &str| gguf_file("qwen3", &|file| file.add(name, &[1, 32], DType::F32, vec![0; 128]));
    check_refused(with("dense_2.weight"), "dense_2.weight is not part");
    let (config, tensors) = with("output.weight").unwrap();
    assert_eq!(config.select(&tensors).len(), tensors.len() - 1);
}

#[test]
fn bad_inputs_cancellation_and_damaged_weights_are_errors() {
    let (embedder, (inputs, _), cpu) = (load(folder("bert", json!({}))), cases("bert"), &mut Cpu::new(1));
    for tokens in [vec![], vec![1; 49], vec![1, u32::MAX]] {
        let result = embedder.embed(cpu, &[Input { tokens, second: usize::MAX }], &mut || true);
        assert_matches!(result, Err(EmbedError::Invalid(_)));
    }
    assert_eq!(embedder.embed(cpu, &inputs, &mut || false), Err(EmbedError::Cancelled));
    let damaged = load(gguf_file("bert", &|file| file.tensors[0].bytes.fill(0xff)));
    assert_eq!(damaged.embed(cpu, &inputs, &mut || true), Err(EmbedError::NotFinite));
}

#[test]
fn scratch_bytes_bounds_the_memory_of_a_batch() {
    for model in ["bert-reranker", "qwen3"] {
        let (config, tensors) = folder(model, json!({})).unwrap();
        let (embedder, cpu) = (Embedder::load(&config, &tensors).unwrap(), &mut Cpu::new(1));
        for (count, length) in [(1, 1), (3, 48), (600, 1)] {
            let inputs = vec![Input { tokens: vec![7; length], second: 0 }; count];
            let peak = crate::tests::peak_bytes(|| drop(embedder.embed(cpu, &inputs, &mut || true).unwrap()));
            assert!(peak <= config.scratch_bytes(count * length), "{model}, {count} x {length}: {peak}");
        }
    }
}
