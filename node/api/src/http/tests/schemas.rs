//! Tool arguments and schemas in every dialect, whole and streamed.

use coel_model::text::grammar::{FORM_BYTES_MAX, PROPERTIES_MAX};

use super::*;
use crate::http::openai::messages;

/// A request to each endpoint that offers the tool `f`, and with `is_required` forces a call.
fn with_tool(schema: &Value, is_required: bool, is_strict: bool) -> [(&'static str, Value); 3] {
    let (openai, anthropic) = if is_required { ("required", "any") } else { ("auto", "auto") };
    let function = json!({"name": "f", "parameters": schema, "strict": is_strict});
    let flat = merge(function.clone(), json!({"type": "function"}));
    let own = json!({"name": "f", "input_schema": schema, "strict": is_strict});
    [
        (CHAT, chat_body(json!({"tools": [{"type": "function", "function": function}], "tool_choice": openai}))),
        ("/v1/responses", json!({"model": "tiny", "input": "Hi", "tools": [flat], "tool_choice": openai})),
        ("/v1/messages", chat_body(json!({"tools": [own], "tool_choice": {"type": anthropic}}))),
    ]
}

async fn reply(server: &Server, path: &str, body: &Value, is_streamed: bool) -> String {
    let response = server.post(path, &merge(body.clone(), json!({ "stream": is_streamed }))).await;
    let (status, text) = (response.status(), response.text().await.unwrap());
    assert_eq!(status, 200, "{path}: {text}");
    text
}

/// The pieces of a call's arguments in a stream of any API, joined.
fn streamed_arguments(stream: &str) -> String {
    const POINTERS: [&str; 3] = ["/choices/0/delta/tool_calls/0/function/arguments", "/delta", "/delta/partial_json"];
    let mut arguments = String::new();
    for event in sent(stream) {
        let event: Value = serde_json::from_str(&event.data).unwrap_or_default();
        arguments.extend(POINTERS.iter().filter_map(|pointer| event.pointer(pointer)?.as_str()));
    }
    arguments
}

#[tokio::test]
async fn arguments_keep_their_types_and_digits() {
    const EXPECTED: &str = r#"{"version":"3.10","id":123456789012345678901234567890,"price":1.10,"force":true}"#;
    let optional = |kind: &str| json!({"anyOf": [{"type": kind}, {"type": "null"}]});
    let schema = json!({"properties": {"version": optional("string"), "force": optional("boolean")}});
    let tagged = "<function=f><parameter=version>3.10</parameter><parameter=id>123456789012345678901234567890\
        </parameter><parameter=price>1.10</parameter><parameter=force>True</parameter></function>";
    let call = format!(r#"{{"name": "f", "arguments": {EXPECTED}}}"#);
    for output in [tagged.to_owned(), format!("<tool_call>{call}</tool_call>"), format!("[TOOL_CALLS][{call}]")] {
        let events = vec![step(0, &output, None), Event::Finished { reason: FinishReason::Stop, usage: usage() }];
        let server = Server::start(Script::saying(events)).await;
        for (path, body) in with_tool(&schema, false, true) {
            for is_streamed in [false, true] {
                let text = reply(&server, path, &body, is_streamed).await;
                let text = if is_streamed { Value::from(streamed_arguments(&text)).to_string() } else { text };
                let is_object = path == "/v1/messages" && !is_streamed;
                let expected = if is_object { EXPECTED.to_owned() } else { Value::from(EXPECTED).to_string() };
                assert!(text.contains(&expected), "{path}: {text}");
                assert!(is_streamed || serde_json::from_str::<Value>(&text).is_ok(), "{path}: {text}");
            }
        }
    }
    let history = messages::arguments(Some(EXPECTED.into())).to_string();
    assert_eq!(history, r#"{"version":"3.10","id":"123456789012345678901234567890","price":1.1,"force":true}"#);
}

#[tokio::test]
async fn unenforced_keywords_of_a_schema_that_is_not_strict_are_listed() {
    let server = Server::with(Script::default(), Options { strict: true, ..Options::default() }, timeouts()).await;
    let schema = json!({"type": "object", "properties": {"tags": {"type": "array", "uniqueItems": true}}});
    let format = json!({"type": "json_schema", "schema": schema});
    let formats = [
        (CHAT, chat_body(json!({"response_format": {"type": "json_schema", "json_schema": {"schema": schema}}}))),
        (CHAT, chat_body(json!({"response_format": {"type": "json_object", "schema": schema}}))),
        (TEXT, text_body(json!({ "guided_json": schema }))),
        ("/v1/responses", json!({"model": "tiny", "input": "Hi", "text": {"format": format}})),
        ("/v1/messages", chat_body(json!({"output_config": {"format": format}}))),
    ];
    for (requests, name) in [
        (&formats[..], "schema.properties.tags.uniqueItems"),
        (&with_tool(&schema, true, false), "tools.f.properties.tags.uniqueItems"),
    ] {
        for (path, body) in requests {
            for is_streamed in [false, true] {
                let text = reply(&server, path, body, is_streamed).await;
                assert!(text.contains(&format!(r#""ignored":["{name} (not enforced)"]"#)), "{path}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn a_strict_schema_is_refused_if_a_reply_could_violate_it() {
    let direct = Direct::new(Script::default());
    for (keyword, expected) in [("uniqueItems", 400), ("x-sorted", 200)] {
        let schema = json!({"type": "object", "properties": {"tags": {"type": "array", keyword: true}}});
        let format = json!({"type": "json_schema", "schema": schema, "strict": true});
        let nested = json!({"type": "json_schema", "json_schema": {"schema": schema, "strict": true}});
        let formats = [
            (CHAT, chat_body(json!({ "response_format": nested }))),
            ("/v1/responses", json!({"input": "Hi", "text": {"format": format}})),
            ("/v1/messages", chat_body(json!({"output_config": {"format": format}}))),
        ];
        for (path, body) in [formats, with_tool(&schema, false, true), with_tool(&schema, true, true)].concat() {
            let (status, reply) = direct.post(path, merge(body, json!({"model": null}))).await;
            assert!(status == expected, "{path}: {reply}");
            assert!(expected == 200 || reply.contains("properties.tags.uniqueItems`"), "{path}: {reply}");
        }
    }
}

#[tokio::test]
async fn a_strict_call_that_violates_its_schema_is_voided() {
    let output = r#"{"arguments": {"file": 1}, "name": "f"}"#;
    let events = vec![step(0, output, None), Event::Finished { reason: FinishReason::Stop, usage: usage() }];
    let server = Server::start(Script::saying(events)).await;
    let schema = json!({"properties": {"file": {"type": "string", "format": "path"}}});
    for is_strict in [false, true] {
        for (path, body) in with_tool(&schema, false, is_strict) {
            let text = reply(&server, path, &body, false).await;
            assert_eq!(text.contains(coel_model::text::answer::MALFORMED_CALL), is_strict, "{path}: {text}");
        }
    }
}

#[tokio::test]
async fn an_oversized_schema_is_refused_with_its_field() {
    let server = Server::start(Script::default()).await;
    let names: Vec<_> = (0..=PROPERTIES_MAX).map(|index| index.to_string()).collect();
    let schema = json!({"items": {"required": names}});
    let format = json!({"type": "json_schema", "schema": schema});
    let [(_, calls), ..] = with_tool(&schema, true, true);
    for (path, body, field, limit) in [
        (CHAT, chat_body(json!({ "guided_json": schema })), "guided_json", PROPERTIES_MAX),
        ("/v1/responses", json!({"input": "Hi", "text": {"format": format}}), "text.format", PROPERTIES_MAX),
        (CHAT, calls, "tools", PROPERTIES_MAX),
        (CHAT, chat_body(json!({"guided_choice": ["a".repeat(FORM_BYTES_MAX)]})), "guided_choice", FORM_BYTES_MAX),
    ] {
        let error = &json_of(server.post(path, &body).await).await["error"];
        assert_eq!(error["param"], field);
        assert!(error["message"].as_str().unwrap().ends_with(&format!("the limit is {limit}")), "{error}");
    }
}
