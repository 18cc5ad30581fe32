//! Tests that a real node accepts its own replies as chat history, and handles malformed field values.

use std::fs;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::support::{Copy, MODEL, guarded, lone_node, post, seed, sse, turn, until};

/// Requests that use every field, and unusual values to substitute, as JSON. The API's own tests try every combination.
const FULL_REQUESTS: &str = include_str!("../../node/api/src/http/tests/full_requests.json");

/// A chat template that combines the restrictions that published templates put on assistant turns.
const STRICT: &str = r"
{%- for tool in tools or [] %}{{ tool.function.name }} {% endfor %}
{%- for message in messages %}
  {%- set calls = message.tool_calls or [] %}
  {%- if message.role == 'assistant' and not message.content and not calls %}{{ raise_exception('empty turn') }}{% endif %}
  {%- if calls | length > 1 %}{{ raise_exception('several calls') }}{% endif %}
  {%- if calls and message.content and message.thinking %}{{ raise_exception('text beside reasoning') }}{% endif %}
  {%- if message.role == 'user' and not loop.first and (loop.previtem.role != 'assistant' or loop.previtem.tool_calls) %}
    {{- raise_exception('roles must alternate') }}
  {%- endif %}
  {{- message.role }}: {{ message.content }}
  {%- for call in calls %}{{ call.function.name }}{% for key, value in call.function.arguments | items %} {{ value }}{% endfor %}{% endfor %}
{% endfor %}assistant:";

const OUTPUT: &str = concat!(
    "<think>Hm.</think>Ok.<tool_call>{\"name\":\"f\",\"arguments\":{\"a\":\"b\"}}</tool_call>",
    "<tool_call>{\"name\":\"f\",\"arguments\":[1]}</tool_call>"
);

#[tokio::test]
async fn node_accepts_its_replies_as_history_and_survives_odd_requests() {
    let _turn = turn().await;
    let (mut mesh, copy) = (lone_node().await, Copy::new());
    fs::create_dir(copy.dir().join("additional_chat_templates")).unwrap();
    fs::write(copy.dir().join("additional_chat_templates/strict.jinja"), STRICT).unwrap();
    guarded(mesh.nodes()[0].import(copy.dir(), Some(MODEL))).await.unwrap();
    until(&mut mesh, 0, "service", |status| status.readiness.ready).await;
    let api = mesh.nodes()[0].api().unwrap();
    let mut rng = StdRng::seed_from_u64(seed());
    check_replies_as_history(&format!("{api}/v1/chat/completions"), &mut rng).await;
    odd_values_cause_no_server_errors(&api, &mut rng).await;
}

/// Forces the model to emit prefixes of `OUTPUT`, and sends each streamed reply back as history through `STRICT`.
async fn check_replies_as_history(url: &str, rng: &mut StdRng) {
    let user = json!({"role": "user", "content": "Hi"});
    let tools = json!([{"type": "function", "function": {"name": "f"}}]);
    let mut most_calls = 0;
    for (end, _) in OUTPUT.match_indices(['.', '>', ':', 'b', ']']) {
        let asked = json!({"messages": [user], "tools": tools, "chat_template": "strict", "stream": true,
            "guided_choice": [&OUTPUT[..=end]]});
        let (status, stream) = post(url, asked.to_string()).await;
        assert_eq!(status, 200, "{stream}");
        let reply = accumulate(stream.as_str().unwrap());
        let calls = reply["tool_calls"].as_array().unwrap();
        most_calls = most_calls.max(calls.len());
        let mut messages = vec![user.clone(), reply.clone()];
        // A client may run the calls, abandon them, or add a message after their results.
        let runs_calls = !calls.is_empty() && rng.random_ratio(2, 3);
        if runs_calls {
            messages
                .extend(calls.iter().map(|call| json!({"role": "tool", "tool_call_id": call["id"], "content": ""})));
        }
        if !runs_calls || rng.random() {
            messages.push(user.clone());
        }
        let asked = json!({"messages": messages, "tools": tools, "chat_template": "strict", "max_tokens": 1});
        let (status, next) = post(url, asked.to_string()).await;
        assert_eq!(status, 200, "{next} for {asked}");
    }
    assert_eq!(most_calls, 2);
}

/// Assembles the assistant message from a chat stream.
fn accumulate(stream: &str) -> Value {
    let append = |to: &mut Value, more: &Value| {
        *to = [&*to, more].map(|text| text.as_str().unwrap_or_default()).concat().into();
    };
    let mut message = json!({"role": "assistant", "tool_calls": []});
    for chunk in sse::events(stream) {
        let delta = &chunk["choices"][0]["delta"];
        append(&mut message["content"], &delta["content"]);
        append(&mut message["reasoning_content"], &delta["reasoning_content"]);
        let calls = message["tool_calls"].as_array_mut().unwrap();
        for call in delta["tool_calls"].as_array().into_iter().flatten() {
            match calls.get_mut(call["index"].as_u64().unwrap() as usize) {
                Some(begun) => append(&mut begun["function"]["arguments"], &call["function"]["arguments"]),
                None => calls.push(call.clone()),
            }
        }
    }
    message
}

async fn odd_values_cause_no_server_errors(api: &str, rng: &mut StdRng) {
    let table: Value = serde_json::from_str(FULL_REQUESTS).unwrap();
    let odd = table["odd"].as_array().unwrap();
    for request in table["requests"].as_array().unwrap() {
        let url = format!("{api}{}", request["path"].as_str().unwrap());
        let (status, reply) = post(&url, request["body"].to_string()).await;
        assert_eq!(status, 200, "{reply} for {request}");
        for _ in 0..12 {
            let mut body = request["body"].clone();
            // Leave the length limit intact, or a reply would run to the end of the context.
            let fields = body.as_object_mut().unwrap().iter_mut().filter(|(name, _)| !name.starts_with("max_"));
            punch(fields.map(|(_, value)| value).collect(), rng);
            let body = body.to_string().replace("\"HOLE\"", odd.choose(rng).unwrap().as_str().unwrap());
            let (status, reply) = post(&url, body.clone()).await;
            let is_internal = reply.to_string().contains("internal_error") || reply.to_string().contains("api_error");
            assert!([200, 400, 404].contains(&status) && !is_internal, "{status} {reply} for {body}");
        }
    }
}

/// Replaces one of `values`, or something inside it, with the string `HOLE`.
fn punch(mut values: Vec<&mut Value>, rng: &mut StdRng) {
    let goes_deeper = rng.random_ratio(4, 5);
    match values.swap_remove(rng.random_range(0..values.len())) {
        Value::Object(fields) if goes_deeper && !fields.is_empty() => punch(fields.values_mut().collect(), rng),
        Value::Array(items) if goes_deeper && !items.is_empty() => punch(items.iter_mut().collect(), rng),
        value => *value = "HOLE".into(),
    }
}
