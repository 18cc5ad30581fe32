//! Replays the recorded tool loops of agent frameworks on a real node. `tests/agents/frameworks.py --record` runs the
//! frameworks themselves and rewrites the recordings.
//!
//! The model is scripted, and gives the right reply only if the tools and the whole history reach its chat template.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::steps::import;
use coel_testnet::progress::Progress;
use serde_json::{Map, Value, json};

use crate::support::{fixture, founded_by, launcher, post, spec, sse, turn, until};

/// Each line is a request, with its position in its loop.
const RECORDINGS: [&str; 3] = [
    include_str!("../agents/requests/openai-agents.jsonl"),
    include_str!("../agents/requests/pydantic-ai.jsonl"),
    include_str!("../agents/requests/ai-sdk.jsonl"),
];
const CONTEXT: usize = 4096;
const HIDDEN: usize = 32;
const END: usize = 2;

/// JSON pointers to the called tool's name, in a reply or stream event of any API.
const NAMES: [&str; 6] = [
    "/choices/0/message/tool_calls/0/function/name",
    "/choices/0/delta/tool_calls/0/function/name",
    "/output/0/name",
    "/item/name",
    "/content/0/name",
    "/content_block/name",
];
/// JSON pointers to the reply's text or the call's arguments, whole or as a streamed chunk.
const TEXTS: [&str; 10] = [
    "/choices/0/message/content",
    "/choices/0/message/tool_calls/0/function/arguments",
    "/choices/0/delta/content",
    "/choices/0/delta/tool_calls/0/function/arguments",
    "/output/0/content/0/text",
    "/output/0/arguments",
    "/delta",
    "/content/0/text",
    "/delta/text",
    "/delta/partial_json",
];

/// Writes the checkpoint of `tests/agents/scripted.py`. Its only layer is a no-op, so the embedding and the head map
/// each token to a fixed successor.
fn write_scripted(folder: &Path) {
    let replies: Vec<Vec<String>> = serde_json::from_str(include_str!("../agents/clients/weather.json")).unwrap();
    let mut tokenizer: Value = serde_json::from_slice(&fs::read(fixture().join("tokenizer.json")).unwrap()).unwrap();
    let (mut vocabulary, mut chained) = (tokenizer["model"]["vocab"].as_object().unwrap().len(), Vec::new());
    for (index, pieces) in replies.iter().enumerate() {
        for (position, text) in [&format!("<|cue{index}|>")].into_iter().chain(pieces).enumerate() {
            tokenizer["added_tokens"].as_array_mut().unwrap().push(json!({
                "id": vocabulary, "content": text, "special": position == 0,
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
            }));
            chained.extend((position < pieces.len()).then_some(vocabulary));
            vocabulary += 1;
        }
    }
    // A token with a successor has a dimension of its own. All others share dimension 0, which ends the reply.
    let (mut embedding, mut head) = (vec![0.0; vocabulary * HIDDEN], vec![0.0; vocabulary * HIDDEN]);
    for token in 0..vocabulary {
        let place = chained.iter().position(|&one| one == token);
        let (dimension, next) = place.map_or((0, END), |place| (place + 1, token + 1));
        embedding[token * HIDDEN + dimension] = 1.0;
        head[next * HIDDEN + dimension] = 8.0;
    }
    let (mut header, mut data) = (Map::new(), Vec::new());
    let mut add = |name: &str, shape: &[usize], values: &[f32]| {
        let start = data.len();
        data.extend(values.iter().flat_map(|value| value.to_le_bytes()));
        let tensor = json!({"dtype": "F32", "shape": shape, "data_offsets": [start, data.len()]});
        header.insert(format!("{name}.weight"), tensor);
    };
    add("model.embed_tokens", &[vocabulary, HIDDEN], &embedding);
    add("lm_head", &[vocabulary, HIDDEN], &head);
    for name in ["norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"] {
        add(&format!("model.{name}"), &[HIDDEN], &[1.0; HIDDEN]);
    }
    for name in ["self_attn.q", "self_attn.k", "self_attn.v", "self_attn.o", "mlp.gate", "mlp.up", "mlp.down"] {
        add(&format!("model.layers.0.{name}_proj"), &[HIDDEN, HIDDEN], &[0.0; HIDDEN * HIDDEN]);
    }
    let mut header = serde_json::to_vec(&header).unwrap();
    header.resize(header.len().next_multiple_of(8), b' ');
    let config = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": HIDDEN, "intermediate_size": HIDDEN,
        "num_attention_heads": 1, "num_key_value_heads": 1, "num_hidden_layers": 1, "max_position_embeddings": CONTEXT,
        "rms_norm_eps": 1e-6, "tie_word_embeddings": false, "vocab_size": vocabulary, "eos_token_id": END,
    });
    for (name, bytes) in [
        ("model.safetensors", [(header.len() as u64).to_le_bytes().to_vec(), header, data].concat()),
        ("config.json", config.to_string().into()),
        ("tokenizer.json", tokenizer.to_string().into()),
        ("tokenizer_config.json", r#"{"eos_token": "<|im_end|>"}"#.into()),
        ("chat_template.jinja", include_str!("../agents/clients/weather.jinja").into()),
    ] {
        fs::write(folder.join(name), bytes).unwrap();
    }
}

/// The tool that a reply calls, if any, and its arguments or the reply's text as JSON.
fn outcome(reply: &Value) -> (Option<String>, Option<Value>) {
    let events = reply.as_str().map_or_else(|| vec![reply.clone()], sse::events);
    let strings = |paths: &[&str]| -> Vec<String> {
        let found = events.iter().flat_map(|event| paths.iter().filter_map(|path| event.pointer(path)?.as_str()));
        found.map(str::to_owned).collect()
    };
    let value = reply.pointer("/content/0/input").cloned();
    (strings(&NAMES).pop(), value.or_else(|| serde_json::from_str(&strings(&TEXTS).concat()).ok()))
}

/// The ids in a reply, as `(placeholder in the recordings, actual id)`.
fn ids(reply: &Value) -> Vec<(String, String)> {
    let text = reply.as_str().map_or_else(|| reply.to_string(), str::to_owned);
    let with_placeholder = |word: &str| {
        let is_call = word.len() == 9 && word.chars().all(|c| c.is_ascii_hexdigit());
        let prefix = ["fc_", "msg_", "resp_"].into_iter().find(|prefix| word.starts_with(prefix));
        Some((format!("\"{}ID\"", prefix.or(is_call.then_some(""))?), format!("\"{word}\"")))
    };
    text.split('"').filter_map(with_placeholder).collect()
}

#[tokio::test]
async fn each_recorded_loop_calls_its_tool_and_ends_in_a_typed_result() {
    let _turn = turn().await;
    let (model, mut mesh) = (tempfile::tempdir().unwrap(), Mesh::new(launcher()).unwrap());
    write_scripted(model.path());
    mesh.create(NodeSpec { memory_bytes: 256 << 20, kv_tokens: CONTEXT, ..spec("a") }).await.unwrap();
    import(&mesh, model.path().into(), "scripted", &mut Progress::new()).await.unwrap();
    let api = until(&mut mesh, 0, "ready", |status| status.readiness.ready).await.api;

    let mut latest_ids = BTreeMap::<String, String>::new();
    for line in RECORDINGS.iter().flat_map(|recording| recording.lines()) {
        let line = latest_ids.iter().fold(line.to_owned(), |line, (placeholder, id)| line.replace(placeholder, id));
        let request: Value = serde_json::from_str(&line).unwrap();
        let url = format!("{api}{}", request["route"].as_str().unwrap());
        let (status, reply) = post(&url, request["body"].to_string()).await;
        assert_eq!((status, reply.is_string()), (200, request["body"]["stream"] == true), "{line}\n{reply}");
        let (tool, value) = match request["step"].as_u64().unwrap() {
            0 => (Some("thermometer"), json!({"city": "Oslo"})),
            1 => (line.contains("\"report\"").then_some("report"), json!({"city": "Oslo", "celsius": -7})),
            _ => (None, json!({"fahrenheit": 19})),
        };
        assert_eq!(outcome(&reply), (tool.map(Into::into), Some(value)), "{line}\n{reply}");
        latest_ids.extend(ids(&reply));
    }
}

#[tokio::test]
async fn tool_choice_restricts_the_reply_and_a_new_turn_keeps_the_prompt_cached() {
    // The model calls `thermometer` whenever it may.
    const TEMPLATE: &str = "{{ tools | tojson }}{% for m in messages %}{{ m.reasoning_content if preserve_thinking }}\
        {{ m.content }}{% endfor %}<|cue1|>";
    let _turn = turn().await;
    let model = tempfile::tempdir().unwrap();
    write_scripted(model.path());
    fs::write(model.path().join("chat_template.jinja"), TEMPLATE).unwrap();
    let mut mesh = founded_by(NodeSpec { memory_bytes: 256 << 20, kv_tokens: CONTEXT, ..spec("a") }).await;
    import(&mesh, model.path().into(), "scripted", &mut Progress::new()).await.unwrap();
    let api = until(&mut mesh, 0, "ready", |status| status.readiness.ready).await.api;
    let ask = async |path: &str, body: Value| {
        let (status, reply) = post(&format!("{api}{path}"), body.to_string()).await;
        assert_eq!(status, 200, "{reply}");
        reply
    };

    let thought = "I should look it up. ".repeat(20);
    let tokens = ask("/tokenize", json!({"content": thought})).await["tokens"].clone();
    assert_eq!(ask("/detokenize", json!({"tokens": tokens})).await["content"], thought);
    let user = json!({"role": "user", "content": "Is it cold?"});
    let messages = json!([user, {"role": "assistant", "reasoning_content": thought, "content": "Where?"}, user]);
    let only = |name| json!({"type": "allowed_tools", "allowed_tools": {"tools": [{"name": name}]}});
    let choices = [(json!("auto"), true), (only("thermometer"), true), (only("report"), false), (json!("none"), false)];
    for (index, (choice, calls)) in choices.into_iter().enumerate() {
        let body = json!({"messages": messages, "tools": [{"name": "thermometer"}, {"name": "report"}],
            "tool_choice": choice, "temperature": 0, "max_tokens": 8, "logprobs": true});
        let reply = ask("/v1/chat/completions", body).await;
        let answer = &reply["choices"][0];
        assert_eq!(answer["finish_reason"] == "tool_calls", calls, "{reply}");
        assert_eq!(answer["logprobs"].to_string().contains("thermometer"), calls, "the call is masked: {reply}");
        let cached = reply["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap() as usize;
        assert!(index == 0 || cached > tokens.as_array().unwrap().len(), "{reply}");
    }
}
