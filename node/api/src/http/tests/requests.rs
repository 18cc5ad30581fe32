//! Every field of a request: the request that reaches the service, or the error that the client gets.

use std::assert_matches;

use coel_model::text::chat::{Message, ToolCall};
use coel_model::text::grammar::Form;
use coel_model::text::sampling::{SamplingParams, SamplingPreferences};
use coel_model::text::sequence::GenerateParams;
use serde_json::{Value, json};

use super::{chat_body, parse_chat, parse_completion, text_body};
use crate::http::ignored::texts;
use crate::http::request::ParsedRequest;
use crate::service::Prompt;
use crate::service::callable::partition_tools;

const SEED: u64 = 77;

fn chat(more: Value) -> ParsedRequest {
    parse_chat(chat_body(more).to_string().as_bytes(), SEED).unwrap()
}

fn text(more: Value) -> ParsedRequest {
    parse_completion(text_body(more).to_string().as_bytes(), SEED).unwrap()
}

fn messages(list: Value) -> Vec<Message> {
    match &chat(json!({ "messages": list })).prompts[..] {
        [Prompt::Chat(chat)] => chat.messages.clone(),
        other => panic!("{other:?}"),
    }
}

/// Checks that `more` is refused with an error that names `param` and whose message holds all `words`.
#[track_caller]
fn refused(more: Value, param: &str, words: &[&str]) {
    let body = more.to_string();
    check_refused(parse_chat(chat_body(more).to_string().as_bytes(), SEED), &body, param, words);
}

#[track_caller]
fn refused_text(more: Value, param: &str, words: &[&str]) {
    let body = more.to_string();
    check_refused(parse_completion(text_body(more).to_string().as_bytes(), SEED), &body, param, words);
}

#[track_caller]
fn check_refused(result: Result<ParsedRequest, crate::http::error::ApiError>, body: &str, param: &str, words: &[&str]) {
    let error = result.expect_err(body);
    assert_eq!(error.status, 400, "{body}");
    assert_eq!(error.param.as_deref(), Some(param), "{body}: {}", error.message);
    for word in words.iter().chain([&param]) {
        assert!(error.message.contains(word), "{body}: `{word}` is not in: {}", error.message);
    }
}

/// Named request variations that clients of other servers send. `tests/it/http_client.rs` sends the same to a node.
#[test]
fn ordinary_variations_of_a_request_are_understood() {
    let table: Vec<Value> = serde_json::from_str(include_str!("variations.json")).unwrap();
    for variation in &table {
        let name = &variation["name"];
        let (base, more, read): (_, _, fn(&[u8], u64) -> _) = match &variation["chat"] {
            Value::Null => (text_body(json!({})), &variation["text"], parse_completion),
            more => (chat_body(json!({})), more, parse_chat),
        };
        let mut body = base.as_object().unwrap().clone();
        body.extend(more.as_object().unwrap().clone());
        let asked = read(&serde_json::to_vec(&body).unwrap(), SEED);
        let asked = asked.unwrap_or_else(|error| panic!("{name}: {}", error.message));
        asked.params.validate().unwrap();
        assert_eq!(json!(texts(asked.ignored)), variation.get("ignored").cloned().unwrap_or(json!([])), "{name}");
    }
}

#[test]
fn a_minimal_chat_uses_the_models_sampling_defaults() {
    let asked = chat(json!({}));
    assert_eq!((asked.model.as_deref(), asked.answers), (Some("tiny"), 1));
    let sampling = SamplingParams { seed: SEED, ..SamplingParams::default() };
    assert_eq!(asked.params, GenerateParams { sampling, ..GenerateParams::default() });
    assert_eq!(asked.sampling, SamplingPreferences::default());
    assert!(!asked.stream && !asked.include_usage && !asked.echo);
}

#[test]
fn a_completion_defaults_to_16_tokens() {
    let asked = text(json!({}));
    assert_eq!(asked.params.max_tokens, Some(16));
    assert_matches!(&asked.prompts[..], [Prompt::Text(text)] if text == "The capital of France is");
}

#[test]
fn every_sampling_field_is_parsed() {
    let fields = json!({
        "temperature": 0.5, "top_p": 0.9, "top_k": 40, "min_p": 0.05, "repetition_penalty": 1.25,
        "frequency_penalty": 0.75, "presence_penalty": -2, "logit_bias": {"7": 1.5, "0": -100},
        "seed": 5, "max_tokens": 7, "stop": ["a", "b"], "stream": true, "n": 3, "ignore_eos": true,
        "stream_options": {"include_usage": true, "include_obfuscation": false},
    });
    let sampling = SamplingParams {
        frequency_penalty: 0.75,
        presence_penalty: -2.0,
        logit_bias: [(7, 1.5), (0, -100.0)].into(),
        seed: 5,
        ..SamplingParams::default()
    };
    let preferences = SamplingPreferences {
        temperature: Some(0.5),
        top_p: Some(0.9),
        top_k: Some(40),
        min_p: Some(0.05),
        repetition_penalty: Some(1.25),
        frequency_penalty: Some(0.75),
        presence_penalty: Some(-2.0),
        penalty_window: None,
    };
    let expected = GenerateParams {
        max_tokens: Some(7),
        sampling,
        stop: vec!["a".into(), "b".into()],
        logprobs: None,
        ignore_eos: true,
    };
    for asked in [chat(fields.clone()), text(fields)] {
        assert_eq!((asked.params, asked.sampling, asked.answers), (expected.clone(), preferences, 3));
        assert!(asked.stream && asked.include_usage);
    }
}

#[test]
fn every_range_is_inclusive() {
    for (name, edges) in [
        ("temperature", json!([0, 2, 2.0])),
        ("top_p", json!([0, 1])),
        ("top_k", json!([-1, 0, 1, 4294967295u32])),
        ("min_p", json!([0, 1])),
        ("repetition_penalty", json!([0.01, 10])),
        ("frequency_penalty", json!([-2, 2])),
        ("max_tokens", json!([-1, 1, 4294967295u32])),
        ("n", json!([1, 64])),
        ("seed", json!([0, -1, i64::MIN, u64::MAX, 1e300])),
    ] {
        for edge in edges.as_array().unwrap() {
            let asked = chat(json!({ name: edge }));
            asked.sampling.over(asked.params.sampling).validate().unwrap();
            text(json!({ name: edge }));
        }
    }
    assert_eq!(chat(json!({"top_k": -1})).sampling.top_k, Some(0));
    assert_eq!(chat(json!({"max_tokens": -1})).params.max_tokens, None);
    assert_eq!(chat(json!({"seed": -1})).params.sampling.seed, u64::MAX);
    assert_eq!(chat(json!({"seed": 5.0})).params.sampling.seed, 5);
    assert_ne!(chat(json!({"seed": 0.5})).params.sampling.seed, chat(json!({"seed": 0.25})).params.sampling.seed);
}

#[test]
fn a_field_out_of_range_is_named_with_value_and_range() {
    for (name, value, range) in [
        ("temperature", json!(2.01), "from 0 to 2"),
        ("temperature", json!(-0.1), "from 0 to 2"),
        ("top_p", json!(1.5), "from 0 to 1"),
        ("top_k", json!(-2), "from -1"),
        ("top_k", json!(1.5), "whole number"),
        ("min_p", json!(-1), "from 0 to 1"),
        ("repetition_penalty", json!(0), "above 0"),
        ("repetition_penalty", json!(10.5), "at most 10"),
        ("presence_penalty", json!(2.5), "from -2 to 2"),
        ("max_tokens", json!(0), "at least one token"),
        ("max_tokens", json!(-5), "from -1"),
        ("max_tokens", json!(u64::MAX), "from -1"),
        ("n", json!(0), "from 1 to 64"),
    ] {
        let shown = value.to_string();
        refused(json!({ name: value }), name, &[&shown, range]);
        refused_text(json!({ name: value }), name, &[&shown, range]);
    }
    refused(json!({"max_completion_tokens": 0}), "max_completion_tokens", &["0", "at least one token"]);
    refused(json!({"logit_bias": {"5": 101}}), "logit_bias.5", &["101", "from -100 to 100"]);
    refused(json!({"logit_bias": {"Paris": 1}}), "logit_bias", &["Paris", "token id"]);
    refused_text(json!({"n": 33, "prompt": ["a", "b"]}), "n", &["2 prompts", "66 completions", "64"]);
}

#[test]
fn a_field_of_another_type_is_named_with_both_types() {
    for (name, value, words) in [
        ("temperature", json!("warm"), ["a number", "a string"]),
        ("top_k", json!([1]), ["a whole number", "an array"]),
        ("max_tokens", json!("10"), ["a whole number", "a string"]),
        ("seed", json!("x"), ["a number", "a string"]),
        ("stop", json!(5), ["a string", "a number"]),
        ("stop", json!(["a", 5]), ["a string", "a number"]),
        ("stream", json!("yes"), ["true or false", "a string"]),
        ("stream_options", json!(true), ["an object", "a boolean"]),
        ("model", json!(3), ["a string", "a number"]),
    ] {
        refused(json!({ name: value }), name, &words);
        refused_text(json!({ name: value }), name, &words);
    }
    refused(json!({"stream_options": {"include_usage": 1}}), "stream_options.include_usage", &["a number"]);
    refused(json!({"messages": "Hello"}), "messages", &["an array", "a string"]);
}

#[test]
fn stop_is_one_string_or_a_bounded_list() {
    assert_eq!(chat(json!({"stop": "\n"})).params.stop, ["\n"]);
    assert_eq!(chat(json!({"stop": vec!["x"; 16]})).params.stop.len(), 16);
    assert_eq!(chat(json!({"stop": ["", "a"]})).params.stop, ["a"]);
    for nothing in [json!([]), json!(""), json!([""])] {
        assert!(chat(json!({ "stop": nothing })).params.stop.is_empty());
    }
    refused(json!({"stop": vec!["x"; 1025]}), "stop", &["array of 1025", "at most 1024"]);
    refused(json!({"stop": "x".repeat(1025)}), "stop", &["1025 bytes", "at most 1024"]);
}

#[test]
fn both_names_of_the_token_limit_are_understood() {
    assert_eq!(chat(json!({"max_completion_tokens": 9})).params.max_tokens, Some(9));
    assert_eq!(chat(json!({"max_completion_tokens": 9, "max_tokens": 8})).params.max_tokens, Some(8));
    assert_eq!(texts(text(json!({"max_completion_tokens": 9})).ignored), ["max_completion_tokens"]);
}

#[test]
fn logprobs_of_a_chat() {
    assert_eq!(chat(json!({"logprobs": false})).params.logprobs, None);
    assert_eq!(chat(json!({"logprobs": true})).params.logprobs, Some(0));
    assert_eq!(chat(json!({"logprobs": true, "top_logprobs": 20})).params.logprobs, Some(20));
    assert_eq!(chat(json!({"logprobs": false, "top_logprobs": 0})).params.logprobs, None);
    refused(json!({"logprobs": true, "top_logprobs": 21}), "top_logprobs", &["21", "from 0 to 20"]);
    refused(json!({"top_logprobs": 3}), "top_logprobs", &["3", "`logprobs`"]);
    refused(json!({"logprobs": 3}), "logprobs", &["true or false", "a number"]);
}

#[test]
fn logprobs_of_a_completion() {
    assert_eq!(text(json!({"logprobs": 0})).params.logprobs, Some(0));
    assert_eq!(text(json!({"logprobs": 5})).params.logprobs, Some(5));
    refused_text(json!({"logprobs": 6}), "logprobs", &["6", "from 0 to 5"]);
    refused_text(json!({"logprobs": true}), "logprobs", &["a whole number", "a boolean"]);
}

#[test]
fn llama_servers_length_and_penalty_window_apply() {
    for parse in [chat, text] {
        assert_eq!(parse(json!({"n_predict": 40})).params.max_tokens, Some(40));
        assert_eq!(parse(json!({"n_predict": 40, "max_tokens": 3})).params.max_tokens, Some(3));
        assert_eq!(parse(json!({"n_predict": -1})).params.max_tokens, None);
        assert_eq!(parse(json!({"repeat_last_n": 8})).sampling.penalty_window, Some(8));
        assert_eq!(parse(json!({"repeat_last_n": -1})).sampling.penalty_window, Some(usize::MAX));
    }
}

#[test]
fn unsupported_fields_are_refused_by_name() {
    for (name, value) in [
        ("best_of", json!(2)),
        ("min_tokens", json!(5)),
        ("mirostat", json!(2)),
        ("typical_p", json!(0.5)),
        ("top_n_sigma", json!(1.5)),
        ("samplers", json!(["top_k"])),
        ("lora", json!([{"id": 0}])),
        ("stop_token_ids", json!([5])),
        ("web_search_options", json!({"search_context_size": "low"})),
    ] {
        refused(json!({ name: value }), name, &["not supported", &value.to_string()]);
        refused_text(json!({ name: value }), name, &["not supported", &value.to_string()]);
    }
    refused_text(json!({"tools": [{"function": {"name": "f"}}]}), "tools", &["not supported"]);
    refused(json!({"modalities": ["text", "audio"]}), "modalities", &["not supported"]);
    refused_text(json!({"suffix": "end"}), "suffix", &["not supported"]);
}

#[test]
fn neutral_values_are_accepted() {
    let asked = chat(json!({
        "n": 1, "frequency_penalty": 0, "presence_penalty": 0.0, "logit_bias": {}, "tools": [],
        "tool_choice": "none", "response_format": {"type": "text"}, "modalities": ["text"],
        "user": "someone", "metadata": {"a": "b"}, "store": false, "service_tier": "auto",
        "safety_identifier": "x", "prompt_cache_key": "y", "parallel_tool_calls": true,
    }));
    let labels = ["user", "metadata", "safety_identifier", "prompt_cache_key"];
    assert_eq!(texts(asked.ignored), labels.map(|name| format!("{name} (no effect)")));
    text(json!({"echo": false, "best_of": 1, "suffix": "", "user": "someone", "n": 1}));
    // A null counts as an absent field, known or not.
    let nulls = r#"{"model": null, "messages": [{"role": "user", "content": "Hi", "name": null}], "tools": null,
        "temperature": null, "stop": null, "seed": null, "stream_options": null, "logprobs": null, "later": null}"#;
    let asked = parse_chat(nulls.as_bytes(), SEED).unwrap();
    assert_eq!((asked.model, texts(asked.ignored)), (None, vec![]));
}

fn weather() -> Value {
    json!({"type": "function", "function": {"name": "weather", "description": "Sun?", "strict": true,
        "parameters": {"type": "object", "properties": {"city": {"type": "string"}}}}})
}

#[test]
fn tool_choice_selects_the_tools_that_may_be_called() {
    let tools = |choice: Value| {
        let asked = chat(json!({"tools": [weather()], "tool_choice": choice}));
        let [Prompt::Chat(conversation)] = &asked.prompts[..] else { panic!("{asked:?}") };
        (Vec::from_iter(partition_tools(conversation).0.into_iter().cloned()), asked.form)
    };
    let mut described = weather();
    described["function"].as_object_mut().unwrap().remove("strict");
    assert_eq!(tools(json!("auto")), (vec![described.clone()], None));
    assert_eq!(tools(json!("none")), (vec![], None));
    let calls = |several| {
        let arguments = weather()["function"]["parameters"].clone();
        Some(Form::Calls { tools: vec![("weather".into(), arguments)], several })
    };
    assert_eq!(tools(json!("required")), (vec![described.clone()], calls(true)));
    let named = json!({"type": "function", "function": {"name": "weather"}});
    assert_eq!(tools(named), (vec![described], calls(false)));
    let only = |name: &str| {
        let allowed = json!({"mode": "required", "tools": [{"type": "function", "function": {"name": name}}]});
        json!({"type": "allowed_tools", "allowed_tools": allowed})
    };
    assert_eq!(tools(only("weather")).1, calls(true));
    refused(json!({"tools": [weather()], "tool_choice": only("now")}), "tool_choice", &["`tools` has none"]);
    refused(json!({"tool_choice": "required"}), "tool_choice", &["`tools` has none"]);
    refused(json!({"tools": [weather()], "tool_choice": {"function": {"name": "now"}}}), "tool_choice", &["`now`"]);
    refused(json!({"tools": [weather()], "tool_choice": "perhaps"}), "tool_choice", &["perhaps", "required"]);
    // A hosted tool next to the function is omitted and listed.
    let asked = chat(json!({"tools": [{"type": "file_search"}, weather()]}));
    let Prompt::Chat(conversation) = &asked.prompts[0] else { panic!("a chat") };
    assert_eq!(conversation.tools.len(), 1);
    assert_eq!(texts(asked.ignored), ["tools[0] (file_search)"]);
    refused(json!({"tools": [{"type": "function", "function": {}}]}), "tools[0].function.name", &["required"]);
    refused(json!({"tools": [{"type": "local_shell"}]}), "tools[0].type", &["local_shell", "describe the tool"]);
}

#[test]
fn structured_output_is_accepted_under_each_name() {
    let schema = json!({"type": "object", "properties": {"a": {"type": "integer"}}});
    let json_form = Form::Json(schema.clone());
    for (fields, form) in [
        (json!({"response_format": {"type": "text"}}), None),
        (json!({"response_format": {"type": "json_object"}}), Some(Form::Json(json!({"type": "object"})))),
        (
            json!({"response_format": {"type": "json_schema", "json_schema": {"name": "a", "strict": true, "schema": schema}}}),
            Some(json_form.clone()),
        ),
        (json!({"guided_json": schema.to_string()}), Some(json_form.clone())),
        (json!({"structured_outputs": {"json": schema}}), Some(json_form)),
        (json!({"guided_regex": "a+"}), Some(Form::Regex("a+".into()))),
        (json!({"guided_choice": ["yes", "no"]}), Some(Form::Lark(r#"start: "yes" | "no""#.into()))),
        (json!({"grammar": "start: \"a\""}), Some(Form::Lark("start: \"a\"".into()))),
        (json!({"grammar": ""}), None),
    ] {
        assert_eq!(chat(fields.clone()).form, form, "{fields}");
        assert_eq!(text(fields).form, form);
    }
    refused(json!({"response_format": {"type": "xml"}}), "response_format.type", &["xml", "json_schema"]);
    refused(json!({"response_format": {"type": "json_schema"}}), "response_format.json_schema.schema", &["required"]);
    refused(json!({"guided_choice": "yes"}), "guided_choice", &["an array"]);
}

#[test]
fn a_template_gets_its_variables() {
    let asked = chat(json!({"chat_template_kwargs": {"enable_thinking": true, "a": [1]}, "enable_thinking": false,
        "reasoning_effort": "low"}));
    let [Prompt::Chat(conversation)] = &asked.prompts[..] else { panic!("{asked:?}") };
    let expected = json!({"enable_thinking": true, "a": [1], "reasoning_effort": "low"});
    assert_eq!(Value::from(conversation.variables.clone()), expected);
    refused(json!({"documents": ["x"]}), "documents", &["an array of objects"]);
    refused(json!({"chat_template_kwargs": "x"}), "chat_template_kwargs", &["an object", "a string"]);
}

#[test]
fn roles_and_contents_are_parsed() {
    let list = messages(json!([
        {"role": "system", "content": "Be brief."},
        {"role": "developer", "content": "Be kind."},
        {"role": "user", "content": [{"type": "text", "text": "Hi"}, " there"], "name": "Ann", "id": 7},
        {"role": "assistant", "content": "", "tool_calls": [], "refusal": null},
    ]));
    let mut expected = [("system", "Be brief."), ("system", "Be kind."), ("user", "Hi there"), ("assistant", "")]
        .map(|(role, content)| Message::new(role, content));
    expected[2].name = Some("Ann".into());
    assert_eq!(list, expected);
}

#[test]
fn assistant_reasoning_and_calls_reach_the_service() {
    let call = |id: &str, function: Value| json!({"id": id, "type": "function", "function": function});
    let list = messages(json!([
        {"role": "user", "content": "Sun?"},
        {"role": "assistant", "content": null, "reasoning_content": "Hm.", "tool_calls": [
            call("a", json!({"name": "weather", "arguments": "{\"city\": \"Paris\"}"})),
            call("b", json!({"name": "weather", "arguments": "{city"})),
            call("c", json!({"name": "now"})),
        ]},
        {"role": "tool", "content": "yes", "tool_call_id": "a"},
    ]));
    let expected =
        [("a", "weather", json!({"city": "Paris"})), ("b", "weather", json!("{city")), ("c", "now", json!({}))];
    let expected = expected.map(|(id, name, arguments)| ToolCall { id: id.into(), name: name.into(), arguments });
    assert_eq!((list[1].calls.as_slice(), list[1].reasoning.as_deref()), (&expected[..], Some("Hm.")));
    assert_eq!(list[2], Message { call_id: Some("a".into()), ..Message::new("tool", "yes") });
}

#[test]
fn bad_messages_are_refused_with_their_path() {
    let one = |message: Value| json!({ "messages": [{"role": "user", "content": "x"}, message] });
    refused(json!({"messages": []}), "messages", &["empty", "at least one"]);
    refused(json!({"messages": null}), "messages", &["required"]);
    refused(json!({"messages": ["Hi"]}), "messages[0]", &["an object", "a string"]);
    refused(one(json!({"content": "x"})), "messages[1].role", &["required"]);
    refused(one(json!({"role": "robot", "content": "x"})), "messages[1].role", &["robot", "assistant"]);
    refused(one(json!({"role": "user"})), "messages[1].content", &["required"]);
    refused(one(json!({"role": "user", "content": []})), "messages[1].content", &["required"]);
    refused(one(json!({"role": "user", "content": 5})), "messages[1].content", &["a number"]);
    refused(one(json!({"role": "user", "content": [5]})), "messages[1].content[0]", &["an object"]);
    refused(one(json!({"role": "user", "content": [{"type": "text"}]})), "messages[1].content[0].text", &[]);
    let image = json!({"type": "image_url", "image_url": {"url": "data:"}});
    refused(
        one(json!({"role": "user", "content": [image]})),
        "messages[1].content[0].type",
        &["image_url", "text only"],
    );
    let called = |calls: Value| one(json!({"role": "assistant", "tool_calls": calls}));
    refused(called(json!({})), "messages[1].tool_calls", &["an array"]);
    refused(called(json!([{"id": "1"}])), "messages[1].tool_calls[0].function", &["required"]);
    refused(called(json!([{"function": {}}])), "messages[1].tool_calls[0].function.name", &["required"]);
}

#[test]
fn prompts_are_texts_or_tokens() {
    let prompts = |value| text(json!({ "prompt": value })).prompts;
    assert_matches!(&prompts(json!("a"))[..], [Prompt::Text(text)] if text == "a");
    assert_matches!(&prompts(json!(["a", "b"]))[..], [Prompt::Text(a), Prompt::Text(b)] if a == "a" && b == "b");
    assert_matches!(&prompts(json!([1, 2.0, 3]))[..], [Prompt::Tokens(ids)] if ids == &[1, 2, 3]);
    assert_matches!(&prompts(json!([[1, 2], "a"]))[..], [Prompt::Tokens(ids), Prompt::Text(_)] if ids == &[1, 2]);
    refused_text(json!({"prompt": null}), "prompt", &["required"]);
    refused_text(json!({"prompt": []}), "prompt", &["empty array"]);
    refused_text(json!({"prompt": [[]]}), "prompt[0]", &["[]"]);
    refused_text(json!({"prompt": [1, -2]}), "prompt[1]", &["-2", "token id"]);
    refused_text(json!({"prompt": [1, "a"]}), "prompt[1]", &["\"a\"", "token id"]);
    refused_text(json!({"prompt": ["a", 1]}), "prompt[1]", &["1", "token ids"]);
    refused_text(json!({"prompt": [[4294967296u64]]}), "prompt[0][0]", &["4294967296", "token id"]);
    refused_text(json!({"prompt": {"text": "a"}}), "prompt", &["an object"]);
}

#[test]
fn a_body_that_is_not_a_json_object_is_refused() {
    let refused = |body: &[u8]| parse_chat(body, SEED).unwrap_err().message;
    assert!(refused(b"{\"model\": \"tiny\",\n \"messages\": [}").contains("line 2 column 15"));
    assert!(refused(b"").contains("line 1 column 0"));
    assert!(refused(b"{\"model\": \"\xff\"}").contains("line 1"));
    assert!(refused(b"[1]").contains("an array"));
    assert!(refused("[".repeat(100_000).as_bytes()).contains("recursion"));
    assert!(refused(br#"{"temperature": 1e999}"#).contains("number out of range"));
}

#[test]
fn a_lone_surrogate_becomes_the_replacement_character() {
    for (written, read) in [
        (r"cut \ud83d", "cut \u{fffd}"),
        (r"\ude00\ud83d\ud83d\ude00", "\u{fffd}\u{fffd}😀"),
        (r"\\ud83d \uD83D\n", "\\ud83d \u{fffd}\n"),
        (r"\ud83d\u0041", "\u{fffd}A"),
    ] {
        let body = format!(r#"{{"messages": [{{"role": "user", "content": "{written}"}}]}}"#);
        let asked = parse_chat(body.as_bytes(), SEED).unwrap();
        assert!(matches!(&asked.prompts[..], [Prompt::Chat(chat)] if chat.messages[0].content == read), "{asked:?}");
    }
}

#[test]
fn long_values_are_quoted_in_part() {
    let error = parse_chat(chat_body(json!({"bad_words": "x".repeat(100_000)})).to_string().as_bytes(), SEED);
    assert!(error.unwrap_err().message.len() < 300);
    assert!(chat(json!({"é".repeat(100_000): 1})).ignored[0].text().len() < 600);
    let error = chat_body(json!({"messages": [{"role": "é".repeat(100_000), "content": ""}]})).to_string();
    assert!(parse_chat(error.as_bytes(), SEED).unwrap_err().message.len() < 600);
}
