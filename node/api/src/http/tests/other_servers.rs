//! The fields and routes that clients know from other servers are applied, or get an accurate error.

use super::*;

#[tokio::test]
async fn every_spelling_of_the_reasoning_switch_is_applied_in_every_api() {
    let direct = Direct::strict(Script::default());
    let off = json!({"enable_thinking": false});
    for path in [CHAT, "/v1/responses", "/v1/messages", "/api/chat"] {
        let field = if path == "/v1/responses" { "input" } else { "messages" };
        let base = json!({field: [{"role": "user", "content": "Hi"}], "stream": false});
        for (more, variables, listed) in [
            (json!({"reasoning": {"effort": "none"}}), json!({"reasoning_effort": "none"}), None),
            (json!({"reasoning_effort": "low"}), json!({"reasoning_effort": "low"}), None),
            (json!({"reasoning": {"enabled": false}}), off.clone(), None),
            (json!({"thinking": {"type": "disabled"}}), off.clone(), None),
            (json!({"thinking": {"type": "between_tools"}}), off.clone(), None),
            (json!({"thinking": {"type": "perhaps"}}), json!({}), Some("thinking.type")),
            (json!({"thinking": {"type": "enabled"}}), json!({"enable_thinking": true}), None),
            (json!({"thinking": false}), off.clone(), None),
            (json!({"enable_thinking": "false"}), off.clone(), None),
            (json!({"enable_thinking": 0}), off.clone(), None),
            (json!({"chat_template_kwargs": {"enable_thinking": "False"}}), off.clone(), None),
            (json!({"enable_thinking": "perhaps"}), json!({}), Some("enable_thinking")),
            (json!({"thinking": "perhaps"}), json!({}), Some("thinking")),
            (json!({"reasoning": {"exclude": true}}), json!({}), Some("reasoning.exclude")),
            (json!({"enable_thinking": false, "thinking": {"type": "enabled"}}), off.clone(), Some("thinking.type")),
        ] {
            let reply = direct.reply(path, &merge(base.clone(), more.clone())).await;
            assert_eq!(Value::from(direct.conversation().variables), variables, "{path} {more}");
            assert_eq!(reply["coel"]["ignored"], json!(listed.map(|name| [format!("{name} (no effect)")])), "{path}");
        }
        direct.reply(path, &merge(base, json!({"reasoning": {"max_tokens": 9}}))).await;
        assert_eq!(direct.script.options.lock().unwrap().reasoning_budget, Some(9));
    }
}

#[tokio::test]
async fn texts_are_tokenized_and_counted() {
    let direct = Direct::new(Script::default());
    let tokens = async |body: Value| direct.reply("/tokenize", &body).await["tokens"].clone();
    assert_eq!(tokens(json!({"content": "Paris"})).await, json!([0, 1]));
    assert_eq!(tokens(json!({"prompt": "Paris"})).await, json!([0, 1, END]));
    assert_eq!(tokens(json!({"content": "is", "add_special": true})).await, json!([1, END]));
    let pieces = json!([{"id": 1, "piece": "is"}, {"id": 2, "piece": [0xc3]}, {"id": 3, "piece": [0xa9]}]);
    assert_eq!(tokens(json!({"content": "isé", "with_pieces": true})).await, pieces);
    let text = direct.reply("/detokenize", &json!({"tokens": [0, 1, 2, 3], "other": 1})).await;
    assert_eq!(text, json!({"content": "Parisé", "prompt": "Parisé", "coel": {"ignored": ["other"]}}));
    for (path, body) in [("/tokenize", json!({})), ("/detokenize", json!({"tokens": [-1]}))] {
        assert_eq!(direct.post(path, body).await.0, 400);
    }
    let counted =
        direct.reply("/v1/responses/input_tokens", &json!({"instructions": "Be brief.", "input": "Hi"})).await;
    assert_eq!(counted, json!({"input_tokens": 2, "object": "response.input_tokens"}));
}

#[tokio::test]
async fn a_route_of_another_server_says_what_to_use_instead() {
    let direct = Direct::new(Script::default());
    for (method, path, expected, remedy) in [
        ("POST", "/v1/responses/compact", 501, "`truncation`"),
        ("GET", "/v1/responses/resp_1/input_items", 501, "`previous_response_id`"),
        ("GET", "/props", 501, "/v1/models"),
        ("POST", "/chat/completions", 404, "use /v1/chat/completions"),
        ("GET", "/models", 404, "use /v1/models"),
    ] {
        let (status, reply) = direct.send(method, path, "application/json", "{}").await;
        assert!(status == expected && reply.contains(remedy), "{path}: {status} {reply}");
    }
}
