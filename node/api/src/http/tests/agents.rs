//! Agent requests in each dialect: tools beside an answer schema, reasoning budgets, and screenshots.

use super::*;
use crate::service::callable::{partition_tools, strict_tools};

const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const OLLAMA: &str = "/api/chat";

fn saying(text: &str) -> Script {
    Script::saying(vec![step(0, text, None), Event::Finished { reason: FinishReason::Stop, usage: usage() }])
}

/// A request in each dialect with the tool `f`, and with `schema` for the answer.
fn with_tool(schema: Option<&Value>) -> [(&'static str, Value); 4] {
    let format = schema.map(|schema| json!({"type": "json_schema", "schema": schema}));
    let arguments = json!({"properties": {"tags": {"type": "array"}}});
    let function = json!({"name": "f", "parameters": arguments, "strict": true});
    let own = json!({"name": "f", "input_schema": arguments, "strict": true});
    let chat =
        |more| merge(json!({"messages": [{"role": "user", "content": "Hi"}], "tools": [{"function": function}]}), more);
    [
        (CHAT, chat(json!({"response_format": format}))),
        (RESPONSES, json!({"input": "Hi", "tools": [function], "text": {"format": format}})),
        (MESSAGES, chat(json!({"tools": [own], "output_config": {"format": format}}))),
        (OLLAMA, chat(json!({"format": schema, "stream": false}))),
    ]
}

fn has_call(reply: &Value) -> bool {
    let (output, content) = (reply["output"].as_array(), reply["content"].as_array());
    let last = output.or(content).and_then(|items| items.last());
    let message = reply.get("message").unwrap_or(&reply["choices"][0]["message"]);
    last.unwrap_or(&message["tool_calls"][0]["function"])["name"] == "f"
}

#[tokio::test]
async fn tools_stay_callable_beside_a_schema_unless_tool_choice_narrows_the_reply() {
    let schema = json!({"type": "object"});
    let direct = Direct::strict(saying(r#"<tool_call>{"name": "f", "arguments": {}}</tool_call>"#));
    let asked = || {
        let request = direct.script.asked.lock().unwrap().pop().unwrap();
        let Prompt::Chat(chat) = request.prompt else { panic!("a chat") };
        assert_eq!(strict_tools(&chat), partition_tools(&chat).0);
        (request.form.unwrap(), partition_tools(&chat).0.len())
    };
    for (path, body) in with_tool(Some(&schema)) {
        let reply = direct.reply(path, &body).await;
        assert!(has_call(&reply), "{reply}");
        assert_eq!(reply["coel"]["ignored"], Value::Null);
        assert_eq!(asked(), (Form::Json(schema.clone()), 1));
        let [none, required, one] = match path {
            OLLAMA => continue,
            MESSAGES => [
                json!({"type": "none"}),
                json!({"type": "any"}),
                json!({"type": "auto", "disable_parallel_tool_use": true}),
            ]
            .map(|choice| json!({"tool_choice": choice})),
            _ => [
                json!({"tool_choice": "none"}),
                json!({"tool_choice": "required"}),
                json!({"parallel_tool_calls": false}),
            ],
        };
        direct.reply(path, &merge(body.clone(), none)).await;
        assert_eq!(asked(), (Form::Json(schema.clone()), 0));
        direct.reply(path, &merge(body.clone(), required)).await;
        assert!(matches!(asked(), (Form::Calls { .. }, 1)) && !direct.script.options.lock().unwrap().one_call);
        direct.reply(path, &merge(body, one)).await;
        assert!(direct.script.options.lock().unwrap().one_call);
    }
}

#[tokio::test]
async fn bare_json_beside_a_schema_is_a_call_only_with_arguments() {
    for (text, is_call) in [
        (r#"{"name": "f"}"#, false),
        (r#"{"name": "f", "parameters": {}}"#, true),
        (r#"{"name": "f", "arguments": {}}"#, true),
        (r#"[{"name": "f", "arguments": {}}]"#, true),
    ] {
        let direct = Direct::new(saying(text));
        for (path, body) in with_tool(Some(&json!({"type": "object"}))) {
            assert_eq!(has_call(&direct.reply(path, &body).await), is_call, "{path}: {text}");
        }
    }
}

#[tokio::test]
async fn guided_choice_constrains_the_whole_reply_including_its_calls() {
    let (text, [(_, chat), ..]) = (r#"{"name": "f"}"#, with_tool(None));
    let (direct, mut chat) = (Direct::strict(saying(text)), merge(chat, json!({"guided_choice": [text]})));
    let (status, refusal) = direct.post(CHAT, &chat).await;
    assert!(status == 400 && refusal.contains("has a strict tool"), "{refusal}");
    chat["tools"][0]["function"]["strict"] = false.into();
    let reply = direct.reply(CHAT, &chat).await;
    assert!(has_call(&reply), "{reply}");
}

#[tokio::test]
async fn allowed_tools_of_a_chat_may_be_named_in_either_style() {
    let direct = Direct::strict(Script::default());
    for allowed in [json!({"type": "function", "function": {"name": "g"}}), json!({"type": "function", "name": "g"})] {
        let choice = json!({"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [allowed]}});
        let body = json!({"model": null, "tools": [{"name": "f"}, {"name": "g"}], "tool_choice": choice});
        direct.reply(CHAT, &chat_body(body)).await;
        let [f, g] = ["f", "g"].map(|name| json!({"type": "function", "function": {"name": name}}));
        assert_eq!(partition_tools(&direct.conversation()), (vec![&g], vec![&f]));
    }
}

#[tokio::test]
async fn a_call_at_the_end_of_open_reasoning_is_returned() {
    let direct = Direct::new(saying("<think>So.\n<tool_call>\n<function=f>\n</function>\n</tool_call>"));
    for (path, body) in with_tool(None) {
        let reply = direct.reply(path, &body).await;
        assert!(has_call(&reply) && reply.to_string().contains(r#""So.""#), "{reply}");
        let (_, streamed) = direct.post(path, merge(body, json!({"stream": true}))).await;
        assert!(streamed.contains(r#""So.""#) && !streamed.contains("<function"), "{streamed}");
    }
}

/// The data of the events that stream the reply to `body`.
async fn streamed_events(direct: &Direct, path: &str, body: Value) -> Vec<Value> {
    let (_, stream) = direct.post(path, merge(body, json!({"stream": true}))).await;
    sent(&stream).iter().map(|event| serde_json::from_str(&event.data).unwrap()).collect()
}

#[tokio::test]
async fn omitted_reasoning_returns_to_the_prompt_through_its_signature() {
    let direct = Direct::strict(saying("<think>Hm.</think>Paris"));
    let user = json!({"role": "user", "content": "Hi"});
    let body = json!({"messages": [user], "thinking": {"type": "adaptive", "display": "omitted"}});
    let content = direct.reply(MESSAGES, &body).await["content"].take();
    assert_eq!(content[0], json!({"type": "thinking", "thinking": "", "signature": "coelSG0u"}));

    let events = streamed_events(&direct, MESSAGES, body).await;
    let of_reasoning: Vec<_> = events.iter().filter(|event| event["index"] == 0).collect();
    let [start, deltas @ .., signature, stop] = &of_reasoning[..] else { panic!("{events:?}") };
    assert_eq!(start["content_block"], json!({"type": "thinking", "thinking": "", "signature": ""}));
    assert!(deltas.iter().all(|event| event["delta"]["thinking"] == ""), "{deltas:?}");
    assert_eq!(signature["delta"], json!({"type": "signature_delta", "signature": "coelSG0u"}));
    assert_eq!(stop["type"], "content_block_stop");

    let next = json!({"messages": [user, {"role": "assistant", "content": content}, user]});
    assert_eq!(direct.reply(MESSAGES, &next).await["coel"]["ignored"], Value::Null);
    assert_eq!(direct.conversation().messages[1].reasoning.as_deref(), Some("Hm."));
}

#[tokio::test]
async fn a_summary_is_the_whole_reasoning_and_returns_to_the_prompt() {
    let direct = Direct::strict(saying("<think>Hm.</think>Paris"));
    let body = |summary: &str| json!({"input": "Hi", "reasoning": {"summary": summary}});
    let first = direct.reply(RESPONSES, &body("auto")).await;
    assert_eq!(first["output"][0]["summary"], json!([{"type": "summary_text", "text": "Hm."}]));
    assert_eq!(first["output"][0]["content"], json!([]));

    let events = streamed_events(&direct, RESPONSES, body("detailed")).await;
    let of_summary = events.iter().filter(|event| event["summary_index"] == 0);
    let mut names: Vec<_> = of_summary.map(|event| event["type"].as_str().unwrap()).collect();
    names.dedup();
    let expected = ["part.added", "text.delta", "text.done", "part.done"];
    assert_eq!(names, expected.map(|name| format!("response.reasoning_summary_{name}")));

    direct.reply(RESPONSES, &json!({"input": "And?", "previous_response_id": first["id"]})).await;
    assert_eq!(direct.conversation().messages[1].reasoning.as_deref(), Some("Hm."));
    let (status, refusal) = direct.post(RESPONSES, body("concise")).await;
    assert!(status == 400 && refusal.contains("reasoning.summary"), "{refusal}");
}

#[tokio::test]
async fn a_deadline_and_the_name_of_a_result_without_a_call_id_are_read() {
    let direct = Direct::strict(Script::default());
    let deadline = json!({"type": "reasoning_deadline", "deadline": "2027-01-02T03:04:05Z"});
    let result = json!({"type": "function_call_output", "name": "f", "output": "1"});
    direct.reply(RESPONSES, &json!({"input": [deadline, result], "tools": [{"name": "f"}]})).await;
    let messages = direct.conversation().messages;
    assert_eq!(messages[0].content, "The deadline for this turn is 2027-01-02T03:04:05Z.");
    assert_eq!(messages[1].name.as_deref(), Some("f"));
}

#[tokio::test]
async fn a_reasoning_budget_reaches_the_service_under_each_of_its_names() {
    let direct = Direct::strict(Script::default());
    let budget = async |path: &str, body: &Value, more: Value| {
        direct.reply(path, &merge(body.clone(), more)).await;
        direct.script.options.lock().unwrap().reasoning_budget
    };
    for (path, body) in with_tool(None) {
        assert_eq!(budget(path, &body, json!({})).await, None);
        for name in ["thinking_budget_tokens", "reasoning_budget_tokens", "reasoning_budget", "thinking_token_budget"] {
            for (given, expected) in [(7, Some(7)), (0, Some(0)), (-1, None)] {
                assert_eq!(budget(path, &body, json!({name: given})).await, expected, "{path} {name}");
            }
        }
        let own = match path {
            MESSAGES => json!({"thinking": {"type": "enabled", "budget_tokens": 5}}),
            OLLAMA => json!({"options": {"reasoning_budget": 5}}),
            _ => json!({"reasoning_budget": 5}),
        };
        assert_eq!(budget(path, &body, merge(own, json!({"thinking_token_budget": 9}))).await, Some(5));
    }
}

#[tokio::test]
async fn images_in_and_after_a_tool_result_become_placeholders() {
    let (direct, data) = (Direct::strict(Script::default()), "A".repeat(3 << 20));
    let [user, reply] = ["user", "assistant"].map(|role| json!({"role": role, "content": "Hi"}));
    let call = json!({"role": "assistant", "tool_calls": [{"id": "c", "function": {"name": "f"}}]});
    let url = json!([{"type": "image_url", "image_url": {"url": data}}]);
    let input = json!([{"type": "input_image", "image_url": data}]);
    let block = json!([{"type": "image", "source": {"type": "base64", "data": data}}]);
    for (path, call, result, attached, listed) in [
        (
            CHAT,
            call.clone(),
            json!({"role": "tool", "content": url}),
            json!({"role": "user", "content": url}),
            vec!["messages[2].content[0]"],
        ),
        (
            RESPONSES,
            json!({"type": "function_call", "name": "f"}),
            json!({"type": "function_call_output", "output": input}),
            json!({"role": "user", "content": input}),
            vec!["input[2].output[0]", "input[3].content[0]"],
        ),
        (
            MESSAGES,
            json!({"role": "assistant", "content": [{"type": "tool_use", "name": "f"}]}),
            json!({"role": "user", "content": [{"type": "tool_result", "content": block}]}),
            json!({"role": "user", "content": block}),
            vec!["messages[2].content[0].content[0]", "messages[3].content[0]"],
        ),
        (
            OLLAMA,
            call.clone(),
            json!({"role": "tool", "images": [data]}),
            json!({"role": "user", "images": [data]}),
            vec!["messages[2].images"],
        ),
    ] {
        let body = |turns: Value| json!({if path == RESPONSES { "input" } else { "messages" }: turns, "stream": false});
        let accepted = direct.reply(path, &body(json!([user, call, result, attached, attached, reply, user]))).await;
        let listed: Value = listed.iter().map(|path| format!("{path} (image omitted)")).collect();
        assert_eq!(accepted["coel"]["ignored"], listed);
        let messages = direct.conversation().messages;
        assert!(messages[2..5].iter().all(|message| message.content.trim() == "[image omitted]"), "{messages:?}");
        let (status, refusal) = direct.post(path, body(json!([user, call, result, reply, attached]))).await;
        assert!(status == 400 && refusal.contains("text only"), "a user's own image: {refusal}");
    }
}

#[tokio::test]
async fn a_body_of_too_many_values_is_refused_before_it_is_parsed() {
    let list = format!("[{}0]", "0,".repeat(3 << 20));
    for body in [format!(r#"{{"prompt": {list}}}"#), format!(r#"{{"prompt": "Hi", "guided_json": "{list}"}}"#)] {
        let (status, reply) = Direct::new(Script::default()).post(TEXT, body).await;
        assert!(status == 413 && reply.contains("keys and values"), "{reply}");
    }
}
