//! Tests a model split into stages with chats that a strict template refuses, overlong prompts and the prefix cache.
//! `anthropic_client.py` covers a node that runs all layers.

use coel_store::{Precision, Split};
use coel_testnet::Shares;
use coel_testnet::cluster::stages::{Goal, spec};
use serde_json::{Value, json};

use crate::support::{Copy, QUESTION, post, sse, turn};

/// Half of the bundled model's context.
const KV_TOKENS: usize = 1024;

/// A chat template prefix that rejects a system message after the first turn, and consecutive turns with the same role.
const STRICT: &str = "{% for m in messages %}{% if not loop.first and m.role in ['system', loop.previtem.role] %}\
    {{ raise_exception('out of order') }}{% endif %}{% endfor %}";

struct Api(String);

impl Api {
    async fn ask(&self, path: &str, body: Value) -> (u16, Value) {
        post(&format!("{}/v1/{path}", self.0), body.to_string()).await
    }

    async fn count(&self, messages: Value) -> u64 {
        let (_, counted) = self.ask("messages/count_tokens", json!({ "messages": messages })).await;
        counted["input_tokens"].as_u64().unwrap_or_else(|| panic!("{counted}"))
    }
}

fn said(role: &str, text: &str) -> Value {
    json!({ "role": role, "content": text })
}

/// The computed and the cached prompt tokens in a usage record.
fn input(usage: &Value) -> [u64; 2] {
    ["input_tokens", "cache_read_input_tokens"].map(|name| usage[name].as_u64().unwrap_or_else(|| panic!("{usage}")))
}

async fn check_overflows(api: &Api) {
    let words = |count: usize| json!([said("user", &" the".repeat(count))]);
    let frame = api.count(words(1)).await as usize - 1;
    let longest = KV_TOKENS - 1;
    let (status, reply) = api.ask("messages", json!({"messages": words(longest - frame), "max_tokens": 32000})).await;
    assert_eq!((status, &reply["usage"]["output_tokens"]), (200, &json!(1)), "{reply}");
    // Prompts that exceed the KV cache, the context, and the first chunk of text that is tokenized.
    for tokens in [KV_TOKENS, 3000, 40_000] {
        let messages = words(tokens - frame);
        assert_eq!(api.count(messages.clone()).await as usize, tokens);
        for path in ["messages", "chat/completions"] {
            let (status, reply) = api.ask(path, json!({ "messages": messages, "stream": tokens == 3000 })).await;
            let message = reply["error"]["message"].as_str().unwrap_or_default();
            let start = format!("prompt is too long: {tokens} tokens > {longest} maximum");
            assert!(
                status == 400 && message.starts_with(&start) && message.contains("smallest stage"),
                "{path}: {reply}"
            );
        }
    }
    let (_, reply) = api.ask("completions", json!({ "prompt": vec![5; 5000] })).await;
    assert_eq!(reply["error"]["code"], "context_length_exceeded");
    assert!(reply["error"]["message"].as_str().unwrap().starts_with("prompt is too long: 5000 tokens"), "{reply}");
}

async fn check_cache(api: &Api) {
    let body = |stamp: u32, max_tokens: u32, stream: bool| {
        let system = format!("x-anthropic-billing-header: cch={stamp};\n{}", "Answer briefly. ".repeat(40));
        json!({"system": system, "messages": [said("user", QUESTION)], "max_tokens": max_tokens, "stream": stream})
    };
    let (_, warmed) = api.ask("messages", body(1, 0, false)).await;
    let [tokens, cached] = input(&warmed["usage"]);
    assert_eq!((cached, &warmed["content"], &warmed["usage"]["output_tokens"]), (0, &json!([]), &json!(0)));
    for max_tokens in [2, 0] {
        let (_, stream) = api.ask("messages", body(2 + max_tokens, max_tokens, true)).await;
        let data = sse::data(stream.as_str().unwrap());
        let events: Vec<Value> = data.map(|data| serde_json::from_str(data).unwrap()).collect();
        let (first, last) = (input(&events[0]["message"]["usage"]), input(&events[events.len() - 2]["usage"]));
        assert!(last[1] > tokens / 2, "{stream}");
        assert_eq!([first, last].map(|[computed, cached]| computed + cached), [tokens; 2]);
    }
}

async fn check_roles(api: &Api) {
    let late = json!([said("user", "Hello."), said("user", QUESTION), said("system", "Be brief.")]);
    let merged = json!([said("user", &format!("Hello.\n\n{QUESTION}\n\nBe brief."))]);
    let tokens = api.count(merged).await;
    for (path, field, used) in
        [("chat/completions", "messages", "prompt_tokens"), ("responses", "input", "input_tokens")]
    {
        let (_, reply) = api.ask(path, json!({ field: late, "max_tokens": 1, "max_output_tokens": 1 })).await;
        assert_eq!(reply["usage"][used], tokens, "{reply}");
    }
    assert_eq!(api.count(late).await, tokens);
    // Neither conversation can be continued as an assistant prefill, but both can be counted.
    let call = json!({"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "now", "input": {}}]});
    assert!(api.count(json!([said("assistant", "Hi")])).await < api.count(json!([said("user", "Hi"), call])).await);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn an_agents_chats_work_through_stages() {
    let _turn = turn().await;
    let copy = Copy::new();
    let template = copy.dir().join("chat_template.jinja");
    std::fs::write(&template, STRICT.to_owned() + &std::fs::read_to_string(&template).unwrap()).unwrap();
    let shares = Shares::of(&copy.dir(), Precision::Exact, KV_TOKENS).unwrap();
    let nodes = ["a", "b"].map(|name| spec(name, shares.stage(2), &shares));
    let (mesh, _) = crate::stages::mesh(&copy.dir(), Split::Layers, nodes.into(), Goal::STAGED.at_once()).await;
    let api = Api(mesh.nodes()[0].api().unwrap());
    check_cache(&api).await;
    check_roles(&api).await;
    check_overflows(&api).await;
}
