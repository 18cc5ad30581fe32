//! Agent requests to the Messages API, and the resulting requests to the service.

use coel_model::text::chat::{Conversation, Message};

use super::*;
use crate::service::take_final_message;

const MESSAGES: &str = "/v1/messages";

/// The chat of a request, and what was ignored.
fn read(body: Value) -> (Conversation, Vec<String>) {
    let mut asked = parse_messages(body.to_string().as_bytes(), 7).unwrap();
    let Some(Prompt::Chat(chat)) = asked.prompts.pop() else { panic!("{asked:?}") };
    (chat, texts(asked.ignored))
}

fn said(role: &str, content: impl Into<Value>) -> Value {
    json!({"role": role, "content": content.into()})
}

fn text(text: &str) -> Value {
    json!({"type": "text", "text": text})
}

#[test]
fn the_billing_line_never_reaches_the_model() {
    let line = "x-anthropic-billing-header: cc_version=2.1.0.a1; cch=12345;";
    let (hi, joined) = (said("user", line), format!("{line}\nBe brief."));
    let expected = [Message::new("system", "Be brief."), Message::user(line)];
    for system in [
        json!(joined),
        json!([text(&joined)]),
        json!([text(line), text("Be brief.")]),
        json!([text("Be brief."), text(line)]),
    ] {
        assert_eq!(read(json!({"system": system, "messages": [hi]})).0.messages, expected, "{system}");
        assert_eq!(read(json!({"messages": [said("system", system), hi]})).0.messages, expected);
    }
    assert_eq!(read(json!({"system": [text(line)], "messages": [hi]})).0.messages, expected[1..]);
}

#[test]
fn server_tools_become_calls_and_results_and_unknown_blocks_are_named() {
    let search = json!({"type": "server_tool_use", "id": "s", "name": "web_search", "input": {}});
    let pages = json!([{"url": "a:b", "encrypted_content": "AAAA"}]);
    let found = json!({"type": "web_search_tool_result", "tool_use_id": "s", "content": pages});
    let call = json!({"type": "tool_use", "id": "c", "name": "read", "input": {}});
    let image = json!({"type": "image", "source": {"type": "base64", "data": "AAAA"}});
    let result = json!({"type": "tool_result", "tool_use_id": "c", "content": [image]});
    let notes = json!({"type": "document", "title": "Notes", "source": {"type": "text", "data": "Buy milk."}});
    let messages = [
        said("user", json!([text("Read"), notes])),
        said("system", json!([{"type": "tool_addition"}])),
        said("assistant", json!([search, found, text("Found."), call])),
        said("user", json!([result, {"type": "document", "source": {"type": "base64", "data": "AAAA"}}])),
    ];
    let (chat, ignored) =
        read(json!({"messages": messages, "tools": [{"name": "read"}, {"type": "oracle_20990101", "name": "o"}]}));
    let turns: Vec<_> = chat.messages.iter().map(|message| (message.role.as_str(), message.content.as_str())).collect();
    let expected = [
        ("user", "Read\n[document: Notes]\nBuy milk.\n"),
        ("assistant", ""),
        ("tool", r#"[{"url":"a:b"}]"#),
        ("assistant", "Found."),
        ("tool", "[image omitted]"),
        ("user", "[document omitted]\n"),
    ];
    assert_eq!((&turns[..], chat.tools.len()), (&expected[..], 1));
    assert_eq!(
        (chat.messages[1].calls[0].name.as_str(), chat.messages[2].call_id.as_deref()),
        ("web_search", Some("s"))
    );
    let expected = [
        "tools[1] (oracle_20990101)",
        "messages[1].content[0] (tool_addition)",
        "messages[2].content[1].content (encrypted data omitted)",
        "messages[3].content[0].content[0] (image omitted)",
        "messages[3].content[1] (document omitted)",
    ];
    assert_eq!(ignored, expected);
}

#[test]
fn text_and_attachments_in_the_form_of_another_api_are_refused() {
    for kind in ["image", "image_url", "input_image", "input_audio", "file", "container_upload", "input_text"] {
        let body = json!({"messages": [said("user", json!([text("What is this?"), {"type": kind}]))]});
        let refused = parse_messages(body.to_string().as_bytes(), 7).unwrap_err();
        assert_eq!(refused.param.as_deref(), Some("messages[0].content[1].type"), "{kind}");
    }
}

#[test]
fn final_assistant_messages_are_one_reply_to_continue() {
    let continued = |ending: Vec<Value>| {
        let messages = [said("user", "Hi")].into_iter().chain(ending.into_iter().map(|end| said("assistant", end)));
        let (mut chat, _) = read(json!({"messages": messages.collect::<Vec<_>>()}));
        let prefill = take_final_message(&mut chat).unwrap().unwrap();
        assert_eq!(chat.messages, [Message::user("Hi")]);
        (prefill.reasoning.unwrap_or_default(), prefill.content)
    };
    let thought = |text: &str| json!([{"type": "thinking", "thinking": text, "signature": ""}]);
    let pieces = vec![thought("H"), thought("m."), json!("Hel"), json!([text("lo, ")])];
    assert_eq!(continued(pieces), ("Hm.".into(), "Hello, ".into()));
    for empty in [json!(""), json!([]), json!([text("")]), Value::Null] {
        assert_eq!(continued(vec![empty]), Default::default());
    }
}

#[test]
fn a_request_may_have_hundreds_of_tools() {
    let tools: Vec<_> = (0..500).map(|index| json!({"name": format!("tool{index}")})).collect();
    assert_eq!(read(json!({"messages": [said("user", "Hi")], "tools": tools})).0.tools.len(), 500);
}

#[tokio::test]
async fn max_tokens_of_zero_asks_for_the_prompt_alone() {
    let usage = Usage { completion_tokens: 0, ..usage() };
    let server = Server::start(Script::saying(vec![Event::Finished { reason: FinishReason::Length, usage }])).await;
    let body = json!({"model": "tiny", "max_tokens": 0, "messages": [said("user", "Hi")]});
    let whole = json_of(server.post(MESSAGES, &body).await).await;
    assert_eq!(server.asked().params.max_tokens, Some(0));
    assert_eq!((&whole["content"], &whole["stop_reason"], whole.get("coel")), (&json!([]), &json!("max_tokens"), None));
    let streamed = server.post(MESSAGES, &merge(body, json!({"stream": true}))).await.text().await.unwrap();
    let names: Vec<_> =
        sent(&streamed).into_iter().filter_map(|event| event.name).filter(|name| name != "ping").collect();
    assert_eq!(names, ["message_start", "message_delta", "message_stop"]);
}

#[test]
fn a_summary_replaces_the_turns_before_it() {
    let summary = |content: Value| said("assistant", json!([{"type": "compaction", "content": content}]));
    let messages = [said("user", "Old"), summary(json!("So far")), summary(Value::Null), said("user", "Go on")];
    let expected = [Message::new("system", "S"), Message::user("So far"), Message::user("Go on")];
    assert_eq!(read(json!({"system": "S", "messages": messages})).0.messages, expected);
}

#[test]
fn a_system_message_may_expire_or_only_set_the_effort() {
    let reminder = |text: &str| json!({"role": "system", "content": text, "clear_at": "next_user_message"});
    let effort = json!({"role": "system", "output_config": {"effort": "low"}});
    let messages = [said("user", "A"), reminder("Old"), effort, said("user", "B"), reminder("New")];
    let (chat, ignored) = read(json!({"messages": messages, "output_config": {"effort": "high"}}));
    assert_eq!(chat.messages, [Message::user("A"), Message::user("B"), Message::new("system", "New")]);
    assert_eq!((&chat.variables["reasoning_effort"], ignored.len()), (&json!("low"), 0));
}

#[test]
fn a_history_adds_removes_and_restores_tools() {
    let define = |name: &str| {
        let definition = json!({"name": name, "description": "New"});
        json!({"type": "tool_addition", "tool": {"type": "tool_definition", "definition": definition}})
    };
    let refer = |kind: &str, name: &str| json!({"type": kind, "tool": {"type": "tool_reference", "name": name}});
    let [removal, restoral] = ["tool_removal", "tool_addition"].map(|kind| refer(kind, "c"));
    let changes = json!([define("d"), define("a"), refer("tool_removal", "b"), removal, restoral]);
    let tools = ["a", "b", "c"].map(|name| json!({"name": name}));
    let (chat, ignored) = read(json!({"messages": [said("user", "Hi"), said("system", changes)], "tools": tools}));
    let offered: Value = chat.tools.iter().map(|tool| tool["function"].clone()).collect();
    let expected = json!([{"name": "a", "description": "New"}, {"name": "c"}, {"name": "d", "description": "New"}]);
    assert_eq!((offered, chat.messages.len(), ignored.len()), (expected, 1, 0));
}

#[test]
fn a_deferred_tool_is_offered_once_something_refers_to_it() {
    let offered = |search: Value, content: Value| {
        let [a, b] = ["a", "b"].map(|name| json!({"name": name, "defer_loading": true}));
        let (chat, _) = read(json!({"messages": [said("user", content)], "tools": [search, a, b]}));
        chat.tools.iter().map(|tool| tool["function"]["name"].clone()).collect::<Value>()
    };
    let found = json!([{"type": "tool_result", "content": [{"type": "tool_reference", "tool_name": "b"}]}]);
    assert_eq!(offered(json!({"name": "search"}), json!("Hi")), json!(["search"]));
    assert_eq!(offered(json!({"name": "search"}), found), json!(["search", "b"]));
    assert_eq!(offered(json!({"type": "tool_search_tool_bm25_20251119"}), json!("Hi")), json!(["a", "b"]));
}

#[test]
fn the_wait_tool_is_offered_as_a_function() {
    let wait = json!({"type": "wait_20261101", "name": "wait", "max_wait_seconds": 30});
    let (chat, ignored) = read(json!({"messages": [said("user", "Hi")], "tools": [wait]}));
    let function = &chat.tools[0]["function"];
    assert_eq!(function["name"], "wait");
    assert_eq!(function["parameters"]["properties"]["timeout_seconds"]["maximum"], 30);
    assert!(ignored.is_empty(), "{ignored:?}");
}
