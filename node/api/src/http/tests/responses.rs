//! The Responses API: namespaces, custom tools, tools of other kinds, and replies that are sent back as input.

use std::assert_matches;

use coel_model::text::chat::{Conversation, Message, ToolCall};

use super::*;
use crate::http::openai::tools::TOOLS_MAX;
use crate::http::responses::tools::NAMESPACE_BYTES_MAX;
use crate::service::callable::strict_tools;

fn read(more: Value) -> Result<ParsedRequest, ApiError> {
    parse_responses(merge(json!({"input": "Hi"}), more).to_string().as_bytes(), 7)
}

fn chat(asked: &ParsedRequest) -> &Conversation {
    let [Prompt::Chat(conversation)] = &asked.prompts[..] else { panic!("{:?}", asked.prompts) };
    conversation
}

fn names(asked: &ParsedRequest) -> Vec<&str> {
    chat(asked).tools.iter().map(|tool| tool["function"]["name"].as_str().unwrap()).collect()
}

fn function(name: &str) -> Value {
    json!({"type": "function", "name": name, "parameters": {"type": "object"}})
}

fn namespace(name: &str, tools: &[Value]) -> Value {
    json!({"type": "namespace", "name": name, "description": "", "tools": tools})
}

fn custom(name: &str, syntax: &str, definition: &str) -> Value {
    json!({"type": "custom", "name": name, "format": {"type": "grammar", "syntax": syntax, "definition": definition}})
}

/// Tools with colliding names: three would be flattened to `notes__find`, and three have the plain name `find`.
fn tools() -> Value {
    json!([
        namespace("notes", &[function("find"), json!({"type": "custom", "name": "edit"})]),
        namespace("notes__", &[function("find")]),
        namespace("mail", &[function("find"), function("send")]),
        namespace("functions", &[function("wait")]),
        function("notes__find"),
        custom("patch", "lark", "start: /.+/"),
    ])
}

fn call(name: &str, arguments: &str) -> String {
    format!("<tool_call>{{\"name\": \"{name}\", \"arguments\": {arguments}}}</tool_call>")
}

/// A server whose model writes `text`, one character in each token, and then ends with `last`.
async fn writing(text: &str, last: Event) -> Server {
    let steps = text.chars().map(|character| step(0, &character.to_string(), None));
    Server::start(Script::saying(steps.chain([last]).collect())).await
}

fn finished(reason: FinishReason) -> Event {
    Event::Finished { reason, usage: usage() }
}

async fn streamed(server: &Server, body: &Value) -> Vec<Value> {
    let body = merge(body.clone(), json!({"stream": true}));
    let text = server.post("/v1/responses", &body).await.text().await.unwrap();
    sent(&text).iter().map(|event| serde_json::from_str(&event.data).unwrap()).collect()
}

/// The given fields of each output item.
fn fields(response: &Value, names: &[&str]) -> Value {
    let item = |item: &Value| names.iter().map(|name| item[name].clone()).collect::<Value>();
    response["output"].as_array().unwrap().iter().map(item).collect()
}

#[test]
fn every_tool_gets_a_name_of_its_own() {
    let asked = read(json!({"tools": tools()})).unwrap();
    let expected =
        ["notes__find_2", "notes__edit", "notes__find_3", "mail__find", "mail__send", "wait", "notes__find", "patch"];
    assert_eq!(names(&asked), expected);
    let patch = &chat(&asked).tools[7]["function"]["parameters"];
    assert_eq!((&patch["required"], &patch["properties"]["input"]["type"]), (&json!(["input"]), &json!("string")));
    assert!(patch["properties"]["input"]["description"].as_str().unwrap().ends_with("\nstart: /.+/"));
    assert!(asked.ignored.is_empty());

    let strict = namespace("a", &[merge(function("b"), json!({"strict": true}))]);
    let asked = read(json!({"tools": [strict, function("c")]})).unwrap();
    assert_eq!(strict_tools(chat(&asked)), [&chat(&asked).tools[0]]);
    assert!(asked.ignored.is_empty() && chat(&asked).tools[0]["function"].get("strict").is_none());

    let mut notes = namespace("notes", &[merge(function("find"), json!({"description": "Finds."}))]);
    notes["description"] = "Private notes.".into();
    let input =
        json!([{"type": "additional_tools", "role": "developer", "tools": [notes]}, {"role": "user", "content": "Hi"}]);
    let asked =
        read(json!({"tools": [function("run"), namespace("notes", &[function("find")])], "input": input})).unwrap();
    assert_eq!((names(&asked), asked.ignored.len()), (vec!["run", "notes__find"], 0));
    assert_eq!(chat(&asked).tools[1]["function"]["description"], "Finds.\n\nAbout all notes tools: Private notes.");
}

#[test]
fn tool_choice_selects_tools_of_every_kind() {
    let chosen = |choice: Value| {
        let asked = read(json!({"tools": tools(), "tool_choice": choice})).map_err(|error| error.param.unwrap())?;
        let Some(Form::Calls { tools, .. }) = asked.form else { panic!("{:?}", asked.form) };
        Ok::<_, String>(tools.into_iter().map(|(name, _)| name).collect::<Vec<_>>())
    };
    assert_eq!(chosen(json!({"type": "function", "name": "send"})).unwrap(), ["mail__send"]);
    assert_eq!(chosen(json!({"type": "function", "name": "mail.find"})).unwrap(), ["mail__find"]);
    assert_eq!(chosen(json!({"type": "function", "name": "find", "namespace": "notes"})).unwrap(), ["notes__find_2"]);
    let allowed =
        json!([{"type": "namespace", "name": "mail"}, {"type": "custom", "name": "patch"}, {"type": "shell"}]);
    let allowed = json!({"type": "allowed_tools", "mode": "required", "tools": allowed});
    assert_eq!(chosen(allowed).unwrap(), ["mail__find", "mail__send", "patch"]);
    for refused in [json!({"type": "function", "name": "find"}), json!({"type": "web_search_preview"})] {
        assert_eq!(chosen(refused).unwrap_err(), "tool_choice");
    }
}

#[test]
fn a_grammar_makes_a_custom_tool_strict() {
    for (syntax, definition, pattern) in
        [("regex", "^[a-z]+$", "^(?:[a-z]+)$"), ("lark", "start: /[a-z]/+", "^(?:(?:(?:[a-z])+))$")]
    {
        let asked = read(json!({"tools": [custom("edit", syntax, definition)]})).unwrap();
        let [tool] = strict_tools(chat(&asked))[..] else { panic!("{asked:?}") };
        assert_eq!(tool["function"]["parameters"]["properties"]["input"]["pattern"], pattern);
        assert!(asked.ignored.is_empty());
    }
}

#[tokio::test]
async fn a_call_that_violates_its_grammar_is_voided() {
    let grammar = "start: \"*** Begin\" LF line+ \"*** End\" LF?\nline: (\"+\" | \"-\") /(.*)/ LF\n%import common.LF";
    let body = json!({"model": "tiny", "input": "Hi", "tools": [custom("patch", "lark", grammar)]});
    for (input, is_valid) in [("*** Begin\n+\"é\"\n-\n*** End\n", true), ("*** Begin\na\n*** End", false)] {
        let text = call("patch", &json!({"input": input}).to_string());
        let server = writing(&text, finished(FinishReason::Stop)).await;
        let reply = json_of(server.post("/v1/responses", &body).await).await;
        assert_eq!(reply["output"][0]["type"], "custom_tool_call", "{reply}");
        assert_eq!(reply["output"][0]["input"] == input, is_valid, "{reply}");
    }
}

#[test]
fn a_tool_is_offered_once_it_is_loaded_and_only_if_the_model_may_call_it() {
    let deferred = merge(function("a"), json!({"defer_loading": true}));
    let indirect = merge(function("b"), json!({"allowed_callers": ["programmatic"]}));
    let tools = json!([deferred, indirect, merge(function("c"), json!({"allowed_callers": ["direct"]}))]);
    let added = json!({"add": [{"reference": {"type": "function", "name": "a"}}]});
    for (more, expected) in [
        (json!({}), "c"),
        (json!({"input": [{"type": "additional_tools", "tools": [deferred]}]}), "c"),
        (json!({"input": [{"type": "tool_search_output", "tools": [deferred]}]}), "ac"),
        (json!({"input": [{"type": "configuration_update", "tools": added}]}), "ac"),
        (json!({"input": [{"type": "function_call", "name": "a"}]}), "ac"),
        (json!({"tool_choice": {"type": "function", "name": "a"}}), "ac"),
        (json!({"tools": [deferred, {"type": "tool_search"}]}), "a"),
    ] {
        let asked = read(merge(json!({"tools": tools}), more.clone())).unwrap();
        assert_eq!(names(&asked).concat(), expected, "{more}");
    }
}

#[tokio::test]
async fn the_model_calls_the_clients_tool_search() {
    let server = writing(&call("tool_search", r#"{"query": "f"}"#), finished(FinishReason::Stop)).await;
    let tools = json!([{"type": "tool_search", "execution": "client", "parameters": {"type": "object"}}]);
    let events = streamed(&server, &json!({"model": "tiny", "input": "Hi", "tools": tools})).await;
    assert!(events.iter().all(|event| !event["type"].as_str().unwrap().contains("arguments")), "{events:?}");
    let response = &events.last().unwrap()["response"];
    let expected = json!([["tool_search_call", "client", {"query": "f"}]]);
    assert_eq!(fields(response, &["type", "execution", "arguments"]), expected);
    let asked = read(json!({"tools": tools, "input": response["output"]})).unwrap();
    let id = response["output"][0]["call_id"].as_str().unwrap().to_owned();
    let expected = ToolCall { id, name: "tool_search".into(), arguments: json!({"query": "f"}) };
    assert_eq!(chat(&asked).messages[0].calls, [expected]);
    assert_eq!(names(&asked), ["tool_search"]);
}

#[test]
fn what_cannot_be_applied_is_refused() {
    for (fields, param) in [
        (json!({"input": [{"type": "compaction", "encrypted_content": "x"}]}), "input[0].encrypted_content"),
        (json!({"include": ["message.output_text.logprobs"]}), "include"),
        (json!({"top_logprobs": 1}), "top_logprobs"),
        (json!({"reasoning": {"mode": "pro"}}), "reasoning.mode"),
        (json!({"tools": [{"type": "shell"}]}), "tools[0].type"),
        (json!({"tools": [custom("a", "lark", "start: \"a\" start?")]}), "tools[0].format.definition"),
    ] {
        assert_eq!(read(fields).unwrap_err().param.as_deref(), Some(param));
    }
    assert!(read(json!({"top_logprobs": 0, "reasoning": {"mode": "standard"}})).unwrap().ignored.is_empty());
}

#[test]
fn other_tools_are_left_out_and_their_items_become_calls_and_results() {
    let tools = json!([{"type": "shell", "environment": {"type": "container_auto"}}, namespace("a", &[json!({"type": "hologram"}), function("b")]), {"type": "tool_search"}]);
    let input = json!([
        {"role": "user", "content": "Hi"},
        {"type": "web_search_call", "id": "ws_1", "status": "completed"},
        {"type": "local_shell_call", "call_id": "c1", "action": {"type": "exec", "command": ["ls"]}},
        {"type": "function_call_output", "call_id": "c1", "output": "a.txt"},
        {"type": "tool_search_call", "id": "ts_1", "arguments": {"query": "f"}},
        {"type": "tool_search_output", "status": "completed", "tools": [function("found")]},
        {"type": "mcp_call", "id": "m1", "name": "add", "arguments": "{\"a\": 1}", "output": "2", "error": null},
        {"type": "image_generation_call", "id": "i1", "status": "completed", "result": "AAAA"},
        {"type": "mcp_list_tools", "tools": []},
        {"role": "developer", "content": [{"type": "input_text", "text": "Be brief."}]},
        {"type": "agent_message", "author": "a", "recipient": "b", "content": [{"type": "input_text", "text": "Done."}]},
    ]);
    let asked = read(json!({"tools": tools, "input": input})).unwrap();
    assert_eq!(names(&asked), ["a__b", "found"]);
    let steps = [
        ("ws_1", "web_search", json!({}), r#"{"status":"completed"}"#),
        ("c1", "local_shell", json!({"action": {"type": "exec", "command": ["ls"]}}), "a.txt"),
        ("ts_1", "tool_search", json!({"query": "f"}), r#"{"tools":["found"]}"#),
        ("m1", "add", json!({"a": 1}), "2"),
        ("i1", "image_generation", json!({}), "[image omitted]"),
    ];
    let mut messages = vec![Message::user("Hi")];
    for (id, name, arguments, result) in steps {
        let calls = vec![ToolCall { id: id.into(), name: name.into(), arguments }];
        messages.push(Message { calls, ..Message::new("assistant", "") });
        messages.push(Message { call_id: Some(id.into()), ..Message::new("tool", result) });
    }
    messages.extend([Message::new("system", "Be brief."), Message::user("Done.")]);
    assert_eq!(chat(&asked).messages, messages);
    let expected = [
        "tools[0] (shell)",
        "tools[1].tools[0] (hologram)",
        "tools[2] (tool_search)",
        "input[8] (mcp_list_tools)",
        "input[7].output[0] (image omitted)",
        "input[10].author (no effect)",
        "input[10].recipient (no effect)",
    ];
    assert_eq!(texts(asked.ignored), expected);
    assert_eq!(asked.repeated["tools"], json!([namespace("a", &[function("b")]), function("found")]));
}

#[test]
fn input_past_a_limit_names_the_field_and_the_limit() {
    let many = |count: usize| (0..count).map(|index| json!({"name": format!("t{index}")})).collect::<Vec<_>>();
    let full = namespace("a", &many(TOOLS_MAX));
    assert_eq!(names(&read(json!({"tools": [full]})).unwrap()).len(), TOOLS_MAX);
    let rules: Vec<_> = (0..12).map(|level| format!("r{level}: r{0} r{0}", level + 1)).collect();
    let expanding = custom("a", "lark", &format!("start: r0\n{}\nr12: \"a\"", rules.join("\n")));
    for (tools, field, limit) in [
        (json!(vec![expanding; 100]), "tools", 4 << 20),
        (json!(many(TOOLS_MAX + 1)), "tools", TOOLS_MAX),
        (json!([full, function("b")]), "tools", TOOLS_MAX),
        (json!([namespace(&"a".repeat(NAMESPACE_BYTES_MAX + 1), &[])]), "tools[0].name", NAMESPACE_BYTES_MAX),
    ] {
        let error = read(json!({"tools": tools})).unwrap_err();
        assert_eq!((error.status.as_u16(), error.param.as_deref()), (400, Some(field)));
        assert!(error.message.contains(&limit.to_string()), "{}", error.message);
    }
    assert_eq!(read(json!({"n": 2})).unwrap_err().param.as_deref(), Some("n"));
}

#[tokio::test]
async fn calls_use_the_clients_tool_names_and_are_accepted_as_history() {
    let text = [
        "<think>Hm.</think>First".to_owned(),
        call("notes__find_2", r#"{"topic": "a"}"#),
        call("send", "{}"),
        call("notes.edit", r#"{"input": "a \"b\"\n\u00e9"}"#),
        "<function=patch><parameter=input>3.10</parameter></function>then".to_owned(),
    ];
    let server = writing(&text.concat(), finished(FinishReason::Stop)).await;
    let body = json!({"model": "tiny", "input": "Hi", "tools": tools()});
    let whole = json_of(server.post("/v1/responses", &body).await).await;
    let expected = json!([
        ["reasoning", null, null, null, null],
        ["message", null, null, null, null],
        ["function_call", "notes", "find", "{\"topic\":\"a\"}", null],
        ["function_call", "mail", "send", "{}", null],
        ["custom_tool_call", "notes", "edit", null, "a \"b\"\né"],
        ["custom_tool_call", null, "patch", null, "3.10"],
        ["message", null, null, null, null],
    ]);
    let shown = ["type", "namespace", "name", "arguments", "input"];
    assert_eq!(fields(&whole, &shown), expected);
    assert_eq!(whole["usage"]["input_tokens_details"], json!({"cached_tokens": 8, "cache_write_tokens": 0}));
    assert_eq!(whole["usage"]["output_tokens_details"]["reasoning_tokens"], "<think>Hm.</think>".len());

    let events = streamed(&server, &body).await;
    assert_eq!(fields(&events.last().unwrap()["response"], &shown), expected);
    let of = |kind: &str, index: usize, field: &str| {
        let events = events.iter().filter(|event| event["type"] == kind && event["output_index"] == index);
        events.map(|event| event.pointer(field).unwrap().as_str().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(of("response.output_item.added", 2, "/item/namespace"), ["notes"]);
    assert_eq!(of("response.function_call_arguments.done", 2, "/name"), ["find"]);
    assert_eq!(of("response.output_item.added", 4, "/item/input"), [""]);
    assert_eq!(of("response.custom_tool_call_input.delta", 4, "/delta"), ["a", " ", "\"", "b", "\"", "\n", "é"]);
    assert_eq!(of("response.custom_tool_call_input.delta", 5, "/delta"), ["3", ".", "1", "0"]);
    assert_eq!(of("response.custom_tool_call_input.done", 5, "/input"), ["3.10"]);

    let output = whole["output"].as_array().unwrap();
    let id = |index: usize| output[index]["call_id"].as_str().unwrap().to_owned();
    let result = json!([{"type": "input_text", "text": "Done."}, {"type": "input_image", "image_url": "data:,"}]);
    let result = json!({"type": "custom_tool_call_output", "call_id": id(5), "output": result});
    let asked = read(json!({"tools": tools(), "input": ([&output[..], &[result]].concat())})).unwrap();
    let calls = [
        (2, "notes__find_2", json!({"topic": "a"})),
        (3, "mail__send", json!({})),
        (4, "notes__edit", json!({"input": "a \"b\"\né"})),
        (5, "patch", json!({"input": "3.10"})),
    ];
    let calls = calls.map(|(index, name, arguments)| ToolCall { id: id(index), name: name.into(), arguments }).into();
    let turn = Message { reasoning: Some("Hm.".into()), calls, ..Message::new("assistant", "First\nthen") };
    let result = Message { call_id: Some(id(5)), ..Message::new("tool", "Done.\n[image omitted]") };
    assert_eq!(chat(&asked).messages, [turn, result]);
}

#[tokio::test]
async fn a_truncated_item_is_marked_incomplete_and_accepted_as_history() {
    let cut = [
        ("<think>Hm", "/content/0/text", "Hm"),
        ("Par", "/content/0/text", "Par"),
        (r#"<tool_call>{"name": "wait", "arguments": {"a": "b"#, "/arguments", r#"{"a":"b"#),
        (r#"<tool_call>{"name": "patch", "arguments": {"input": "b\"#, "/input", "b"),
    ];
    for (text, pointer, expected) in cut {
        let failed = Event::Failed(ServiceError::Internal("gone".into()));
        for (last, status, code) in
            [(finished(FinishReason::Length), "incomplete", None), (failed, "failed", Some("server_error"))]
        {
            let server = writing(text, last).await;
            let events = streamed(&server, &json!({"model": "tiny", "input": "Hi", "tools": tools()})).await;
            let response = &events.last().unwrap()["response"];
            assert_eq!((response["status"].as_str(), response["error"]["code"].as_str()), (Some(status), code));
            assert_eq!(fields(response, &["status"]), json!([["incomplete"]]), "{text}");
            assert_eq!(response["output"][0].pointer(pointer).unwrap(), expected);
            let asked = read(json!({"tools": tools(), "input": response["output"]})).unwrap();
            assert_matches!(&chat(&asked).messages[..], [only] if only.role == "assistant");
        }
    }
}

#[test]
fn a_part_outside_a_message_is_refused() {
    for kind in ["input_text", "text", "input_image", "input_file"] {
        let body = json!({"input": [{"role": "user", "content": "Read this."}, {"type": kind, "text": "Hi"}]});
        let refused = parse_responses(body.to_string().as_bytes(), 7).unwrap_err();
        assert_eq!(refused.param.as_deref(), Some("input[1].type"), "{kind}");
    }
}

#[test]
fn configuration_updates_change_the_tools_the_format_and_the_effort() {
    let updated = |updates: &[Value]| {
        let items = updates.iter().map(|update| merge(json!({"type": "configuration_update"}), update.clone()));
        let input: Value = items.chain([json!({"role": "user", "content": "Hi"})]).collect();
        read(json!({"tools": [function("a"), namespace("n", &[function("b")])], "input": input})).unwrap()
    };
    let add =
        json!({"tools": {"add": [{"definition": function("c")}], "remove": [{"type": "namespace", "name": "n"}]}});
    let replace = json!({"tools": {"replace": [{"reference": {"type": "function", "name": "b", "namespace": "n"}}]}});
    let updates = [add, replace];
    assert_eq!(names(&updated(&updates[..1])), ["a", "c"]);
    assert_eq!(names(&updated(&updates)), ["n__b"]);

    let format = json!({"type": "json_schema", "schema": {"type": "object"}});
    let updates = [
        json!({"text": {"format": format}, "reasoning": {"effort": "low"}}),
        json!({"text": {"format": {"type": "text"}}}),
    ];
    assert!(updated(&updates[..1]).form.is_some());
    let asked = updated(&updates);
    assert!(asked.form.is_none() && asked.ignored.is_empty(), "{asked:?}");
    assert_eq!(chat(&asked).variables["reasoning_effort"], "low");
}
