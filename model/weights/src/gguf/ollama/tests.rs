//! Checks that llama.cpp's tiny files give the same model after they are rewritten to Ollama's conventions.

use super::*;
use crate::{
    gguf::{
        Model, Writer,
        tests::{golden, read},
    },
    matrix::DType,
};

/// A copy with these replacements in the architecture, the keys and the tensors' names.
fn renamed(usual: &Writer, replacements: &[(&str, &str)]) -> Writer {
    let rename = |name: &str| replacements.iter().fold(name.to_owned(), |name, (old, new)| name.replace(old, new));
    let mut copy = Writer::new(Metadata::default());
    for (key, value) in usual.metadata.iter() {
        copy.metadata.insert(rename(key), value.clone());
    }
    copy.metadata.insert(ARCHITECTURE, rename(usual.metadata.get_string(ARCHITECTURE).unwrap().unwrap()));
    for tensor in &usual.tensors {
        copy.add(rename(&tensor.name), &tensor.shape, tensor.kind, tensor.bytes.clone());
    }
    copy
}

fn hashed_files(model: &Model) -> Vec<&str> {
    let hashed = model.files.iter().filter(|(name, _)| !crate::model_files::is_extra(name));
    hashed.map(|(_, bytes)| str::from_utf8(bytes).unwrap()).collect()
}

#[track_caller]
fn check_same(usual: &Writer, ollama: &Writer) {
    let (usual, ollama) = (read(usual).unwrap(), read(ollama).unwrap());
    assert_eq!(hashed_files(&usual), hashed_files(&ollama));
    for (name, view) in usual.tensors.iter() {
        assert!(view.bytes.as_slice() == ollama.tensors.get(name).unwrap().bytes.as_slice(), "{name}");
    }
}

#[test]
fn gpt_oss_gets_yarn_its_pre_tokenizer_and_all_end_tokens() {
    let mut usual = golden("gpt-oss-mxfp4");
    let names = [
        ("gpt-oss", "gptoss"),
        ("attn_output", "attn_out"),
        ("sinks.weight", "sinks"),
        ("post_attention_norm", "ffn_norm"),
    ];
    usual.metadata.insert("tokenizer.ggml.eos_token_id", 5u32);
    let mut ollama = renamed(&usual, &names);
    ollama.metadata.remove("gptoss.rope.scaling.type").unwrap();
    ollama.metadata.remove("gptoss.expert_feed_forward_length");
    ollama.metadata.insert(PRE_TOKENIZER, "default");
    ollama.metadata.insert(END_IDS, vec![6, 5, 7]);
    usual.metadata.insert(PRE_TOKENIZER, "gpt-4o");
    usual.metadata.insert("tokenizer.ggml.eot_token_id", 6u32);
    usual.metadata.insert("tokenizer.ggml.eom_token_id", 7u32);
    check_same(&usual, &ollama);
    let early = renamed(&ollama, &[("ffn_gate_exps", "ffn_gate_up_exps")]);
    assert!(read(&early).err().unwrap().contains("ollama pull"));
}

#[test]
fn qwen_marks_recurrent_layers_by_their_kv_heads() {
    for (name, architecture, kv_heads) in [
        ("qwen3_5-moe", "qwen35moe", vec![0u32, 0, 2, 0]),
        ("qwen3_5", "qwen35", vec![0, 2]),
        ("qwen3-next", "qwen3next", vec![0, 2]),
    ] {
        let (usual, key) = (golden(name), |key: &str| format!("{architecture}.{key}"));
        let mut ollama = renamed(&usual, &[("ssm_dt.bias", "ssm_dt")]);
        ollama.metadata.remove(&key("attention.recurrent_layers")).unwrap();
        ollama.metadata.remove(&key("full_attention_interval"));
        ollama.metadata.insert(key("attention.head_count_kv"), kv_heads);
        ollama.add("mtp.norm.weight", &[8], DType::F32, vec![0; 32]);
        check_same(&usual, &ollama);
        ollama.metadata.insert(key("ssm.v_head_reordered"), architecture == "qwen3next");
        assert!(read(&ollama).err().unwrap().contains("v_head_reordered"));
    }
}

#[test]
fn qwen3_vl_is_read_without_its_tower() {
    let usual = golden("qwen3-vl-moe");
    let mut ollama = usual.clone();
    ollama.metadata.remove("qwen3vlmoe.rope.dimension_sections").unwrap();
    ollama.metadata.remove("qwen3vlmoe.n_deepstack_layers");
    ollama.add("v.blk.0.attn_q.weight", &[8], DType::F32, vec![0; 32]);
    check_same(&usual, &ollama);
}

#[test]
fn gemma_tokenizer_is_relabelled_and_its_template_is_not_hashed() {
    let mut usual = golden("gemma4");
    usual.metadata.insert("tokenizer.ggml.model", "gemma4");
    usual.metadata.insert(TOKENS, ["<eos>", "<|turn>", "a", "[PAD0]"].map(String::from).to_vec());
    usual.metadata.insert("tokenizer.ggml.token_type", vec![3, 3, 1, 5]);
    usual.metadata.insert("tokenizer.ggml.eos_token_id", 0u32);
    let mut ollama = renamed(&usual, &[("ffn_down_exps.scale", "ffn_gate_inp.per_expert_scale")]);
    ollama.metadata.insert("tokenizer.ggml.model", "llama");
    ollama.metadata.insert("tokenizer.ggml.token_type", vec![3, 3, 1, 4]);
    ollama.add("v.blk.0.attn_q.weight", &[8], DType::F32, vec![0; 32]);
    check_same(&usual, &ollama);

    let is_supplied = |writer: &Writer| read(writer).unwrap().files.iter().any(|file| file.0 == "chat_template.json");
    assert!(is_supplied(&ollama) && !is_supplied(&usual));
    ollama.metadata.insert("tokenizer.chat_template", "its own");
    assert!(!is_supplied(&ollama));
    // Ollama's later converters use llama.cpp's names.
    let mut later = usual.clone();
    later.metadata.insert(END_IDS, vec![0, 1]);
    check_same(&usual, &later);
    assert!(is_supplied(&later));
}

#[test]
fn glm_has_its_head_sizes_swapped() {
    let mut usual = golden("deepseek-v3");
    let swap = [("key_length", "key_length_mla"), ("value_length", "value_length_mla"), ("_mla_mla", "")];
    let ollama = renamed(&renamed(&usual, &swap), &[("deepseek2", "glm4moelite")]);
    usual.metadata.insert(PRE_TOKENIZER, "glm4");
    check_same(&usual, &ollama);
}
