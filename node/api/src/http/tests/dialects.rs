//! Requests and replies of Anthropic's Messages and OpenAI's Responses, whole and streamed.

use coel_model::text::chat::{Message, ToolCall};
use reqwest::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::*;

const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";

/// A completion with reasoning, text and a call, in pieces.
fn thoughtful() -> Script {
    let pieces = [
        "<think>\nHm",
        ".\n</think>\n\n",
        "Let me ",
        "see.",
        "\n<tool_call>\n{\"name\": \"weather\", ",
        "\"arguments\": {\"city\": \"Pa",
        "ris\"}}\n</tool_call>",
    ];
    let mut events: Vec<_> = pieces.map(|piece| step(0, piece, None)).into();
    events.push(Event::Finished { reason: FinishReason::Stop, usage: usage() });
    Script::saying(events)
}

fn parameters() -> Value {
    json!({"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]})
}

/// The events of a stream as their names and data; each name is repeated in the data.
fn events(body: &str) -> Vec<(String, Value)> {
    let event = |event: Sent| {
        let data: Value = serde_json::from_str(&event.data).unwrap();
        let name = event.name.expect("a name");
        assert_eq!(data["type"], name);
        (name, data)
    };
    sent(body).into_iter().map(event).collect()
}

fn conversation(asked: &ParsedRequest) -> &Conversation {
    match &asked.prompts[..] {
        [Prompt::Chat(conversation)] => conversation,
        other => panic!("{other:?}"),
    }
}

fn called() -> Vec<ToolCall> {
    vec![ToolCall { id: "c1".into(), name: "weather".into(), arguments: json!({"city": "Paris"}) }]
}

/// The conversation that both dialects' requests encode.
fn turns() -> Vec<Message> {
    vec![
        Message::new("system", "Be brief."),
        Message::user("Sun?"),
        Message { reasoning: Some("Hm.".into()), calls: called(), ..Message::new("assistant", "Let me see.") },
        Message { call_id: Some("c1".into()), ..Message::new("tool", "yes") },
        Message::user("So?"),
    ]
}

#[test]
fn a_messages_request_is_parsed() {
    let body = json!({
        "model": "tiny", "max_tokens": 9, "system": [{"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}}],
        "messages": [
            {"role": "user", "content": "Sun?"},
            {"role": "assistant", "content": [
                {"type": "thinking", "thinking": "Hm.", "signature": "x"},
                {"type": "text", "text": "Let me see."},
                {"type": "tool_use", "id": "c1", "name": "weather", "input": {"city": "Paris"}},
            ]},
            {"role": "user", "content": [
                {"type": "tool_result", "tool_use_id": "c1", "content": [{"type": "text", "text": "yes"}]},
                {"type": "text", "text": "So?"},
            ]},
        ],
        "tools": [{"name": "weather", "description": "Sun?", "input_schema": parameters()}],
        "tool_choice": {"type": "any", "disable_parallel_tool_use": true},
        "stop_sequences": ["\n\n"], "temperature": 0.5, "metadata": {"user_id": "x"}, "stream": true,
        "output_config": {"effort": "low", "format": {"type": "json_schema", "schema": {}}},
    });
    let asked = parse_messages(body.to_string().as_bytes(), 7).unwrap();
    let chat = conversation(&asked);
    assert_eq!(chat.messages, turns());
    let tool =
        json!({"type": "function", "function": {"name": "weather", "description": "Sun?", "parameters": parameters()}});
    assert_eq!(chat.tools, [tool]);
    assert!(matches!(&asked.form, Some(Form::Calls { several: false, .. })), "{:?}", asked.form);
    assert_eq!(chat.variables["reasoning_effort"], "low");
    assert_eq!(
        (asked.params.max_tokens, asked.params.stop, asked.params.sampling.seed),
        (Some(9), vec!["\n\n".into()], 7)
    );
    let labels = ["system[0].cache_control", "messages[1].content[0].signature", "metadata"];
    assert_eq!(texts(asked.ignored), labels.map(|path| format!("{path} (no effect)")));
    assert!(asked.stream && asked.sampling.temperature == Some(0.5));
}

#[test]
fn a_responses_request_is_parsed() {
    let body = json!({
        "model": "tiny", "instructions": "Be brief.", "max_output_tokens": 9, "reasoning": {"effort": "low"},
        "input": [
            {"role": "user", "content": [{"type": "input_text", "text": "Sun?"}]},
            {"type": "reasoning", "id": "rs_1", "summary": [], "content": [{"type": "reasoning_text", "text": "Hm."}]},
            {"type": "message", "id": "msg_1", "role": "assistant", "status": "completed",
                "content": [{"type": "output_text", "text": "Let me see.", "annotations": []}]},
            {"type": "function_call", "id": "fc_1", "call_id": "c1", "name": "weather", "arguments": "{\"city\": \"Paris\"}"},
            {"type": "function_call_output", "call_id": "c1", "output": "yes"},
            {"role": "user", "content": "So?"},
        ],
        "tools": [{"type": "function", "name": "weather", "parameters": parameters(), "strict": true}],
        "tool_choice": {"type": "function", "name": "weather"},
        "text": {"format": {"type": "text"}}, "store": false, "include": [], "truncation": "disabled",
    });
    let asked = parse_responses(body.to_string().as_bytes(), 7).unwrap();
    let chat = conversation(&asked);
    assert_eq!(chat.messages, turns());
    assert_eq!(chat.variables["reasoning_effort"], "low");
    assert_eq!(chat.tools, [json!({"type": "function", "function": {"name": "weather", "parameters": parameters()}})]);
    assert!(matches!(&asked.form, Some(Form::Calls { several: false, .. })), "{:?}", asked.form);
    assert_eq!(asked.params.max_tokens, Some(9));
    assert_eq!(texts(asked.ignored), ["input[1].id (no effect)", "input[2].status (no effect)"]);

    let text = parse_responses(
        br#"{"input": "Hi", "text": {"format": {"type": "json_schema", "name": "a", "schema": {}}}}"#,
        7,
    )
    .unwrap();
    assert_eq!(
        (conversation(&text).messages.as_slice(), text.form.clone()),
        (&[Message::user("Hi")][..], Some(Form::Json(json!({}))))
    );
}

#[test]
fn unsupported_fields_of_other_dialects_are_refused() {
    let refused = |read: fn(&[u8], u64) -> Result<ParsedRequest, ApiError>, body: Value, param: &str| {
        let error = read(body.to_string().as_bytes(), 7).expect_err(param);
        assert_eq!(error.param.as_deref(), Some(param), "{}", error.message);
    };
    refused(parse_responses, json!({"input": "Hi", "previous_response_id": "resp_1"}), "previous_response_id");
    refused(parse_responses, json!({"input": [{"type": "item_reference", "id": "x"}]}), "input[0].id");
    refused(parse_responses, json!({"input": "Hi", "background": true}), "background");
    refused(parse_responses, json!({}), "input");
    let image = json!([{"role": "user", "content": [{"type": "image", "source": {}}]}]);
    refused(parse_messages, json!({ "messages": image }), "messages[0].content[0].type");
    refused(parse_messages, json!({"messages": []}), "messages");
}

#[test]
fn hosted_tools_are_omitted_and_listed() {
    let response = json!({"input": "Hi", "tools": [{"type": "function", "name": "now"}, {"type": "web_search"}]});
    let search = json!([{"name": "now"}, {"type": "web_search_20250305", "name": "web_search"}]);
    let message = json!({"messages": [{"role": "user", "content": "Hi"}], "tools": search});
    for (asked, kind) in [
        (parse_responses(response.to_string().as_bytes(), 7), "web_search"),
        (parse_messages(message.to_string().as_bytes(), 7), "web_search_20250305"),
    ] {
        let asked = asked.unwrap();
        assert_eq!((conversation(&asked).tools.len(), texts(asked.ignored)), (1, vec![format!("tools[1] ({kind})")]));
    }
    // A client-side tool is refused, because omitting it would disable the client.
    let shell = json!([{"type": "bash_20250124", "name": "bash"}]);
    let message = json!({"messages": [{"role": "user", "content": "Hi"}], "tools": shell});
    let refused = parse_messages(message.to_string().as_bytes(), 7).expect_err("a fault");
    assert_eq!(refused.param.as_deref(), Some("tools[0].type"));
}

#[tokio::test]
async fn a_chat_separates_reasoning_text_and_calls() {
    let server = Server::start(thoughtful()).await;
    let tools = json!([{"type": "function", "function": {"name": "weather", "parameters": parameters()}}]);
    let body = chat_body(json!({ "tools": tools }));
    let whole = json_of(server.post(CHAT, &body).await).await;
    let choice = &whole["choices"][0];
    assert_eq!(choice["finish_reason"], "tool_calls");
    let mut message = choice["message"].clone();
    let id = message["tool_calls"][0]["id"].take();
    assert!(id.as_str().is_some_and(|id| id.len() == 9 && id.chars().all(|c| c.is_ascii_alphanumeric())), "{id}");
    let function = json!({"name": "weather", "arguments": "{\"city\":\"Paris\"}"});
    assert_eq!(
        message,
        json!({"role": "assistant", "content": "Let me see.", "refusal": null, "reasoning_content": "Hm.",
        "tool_calls": [{"id": null, "type": "function", "function": function}]})
    );

    let all = chunks(&server.post(CHAT, &merge(body, json!({"stream": true}))).await.text().await.unwrap());
    let deltas: Vec<_> = all.iter().map(|chunk| &chunk["choices"][0]["delta"]).collect();
    let said = |name: &str| deltas.iter().filter_map(|delta| delta[name].as_str()).collect::<String>();
    assert_eq!((said("reasoning_content"), said("content")), ("Hm.".into(), "Let me see.".into()));
    let calls: Vec<_> = deltas.iter().filter_map(|delta| delta["tool_calls"].as_array()).flatten().collect();
    let begun =
        json!({"index": 0, "id": calls[0]["id"], "type": "function", "function": {"name": "weather", "arguments": ""}});
    let arguments = |piece: &str| json!({"index": 0, "function": {"arguments": piece}});
    let pieces = [begun, arguments("{\"city\":\"Pa"), arguments("ris\"}")];
    assert_eq!((calls[0]["id"].as_str().map(str::len), calls), (Some(9), pieces.iter().collect()));
    assert_eq!(all.last().unwrap()["choices"][0]["finish_reason"], "tool_calls");
}

#[tokio::test]
async fn only_the_first_call_is_returned_without_parallel_calls() {
    let call =
        |city| format!("<tool_call>{{\"name\": \"weather\", \"arguments\": {{\"city\": \"{city}\"}}}}</tool_call>\n");
    let finished = Event::Finished { reason: FinishReason::Stop, usage: usage() };
    let server =
        Server::start(Script::saying(vec![step(0, &call("Paris"), None), step(0, &call("Rome"), None), finished]));
    let server = server.await;
    let tools = json!([{"type": "function", "function": {"name": "weather", "parameters": parameters()}}]);
    let count = async |several: bool| {
        let body = chat_body(json!({"tools": tools, "parallel_tool_calls": several}));
        let whole = json_of(server.post(CHAT, &body).await).await;
        let all = chunks(&server.post(CHAT, &merge(body, json!({"stream": true}))).await.text().await.unwrap());
        let deltas = all.iter().filter_map(|chunk| chunk["choices"][0]["delta"]["tool_calls"].as_array()).flatten();
        let arguments: String = deltas.map(|call| call["function"]["arguments"].as_str().unwrap()).collect();
        (whole["choices"][0]["message"]["tool_calls"].as_array().unwrap().len(), arguments)
    };
    let (paris, rome) = ("{\"city\":\"Paris\"}", "{\"city\":\"Rome\"}");
    assert_eq!([count(true).await, count(false).await], [(2, format!("{paris}{rome}")), (1, paris.to_owned())]);
}

#[tokio::test]
async fn a_message_whole_and_streamed() {
    let server = Server::start(thoughtful()).await;
    let body = json!({"model": "tiny", "max_tokens": 50, "messages": [{"role": "user", "content": "Sun?"}],
        "tools": [{"name": "weather", "input_schema": parameters()}]});
    let whole = json_of(server.post(MESSAGES, &body).await).await;
    let mut content = whole["content"].clone();
    let id = content[2]["id"].take();
    assert_eq!(id.as_str().unwrap().len(), 9);
    let expected = json!([{"type": "thinking", "thinking": "Hm.", "signature": ""}, {"type": "text", "text": "Let me see."},
        {"type": "tool_use", "id": null, "name": "weather", "input": {"city": "Paris"}}]);
    assert_eq!(content, expected);
    assert_eq!(
        (&whole["stop_reason"], &whole["usage"]),
        (
            &json!("tool_use"),
            &json!({"input_tokens": 4, "cache_creation_input_tokens": 0,
        "cache_read_input_tokens": 8, "output_tokens": 6})
        )
    );

    let streamed = server.post(MESSAGES, &merge(body, json!({"stream": true}))).await.text().await.unwrap();
    let events = events(&streamed);
    let names: Vec<_> =
        events.iter().map(|(name, _)| name.as_str()).filter(|name| *name != "content_block_delta").collect();
    let block = ["content_block_start", "content_block_stop"];
    assert_eq!(names, [&["message_start"][..], &block, &block, &block, &["message_delta", "message_stop"]].concat());
    // Rebuilds the blocks from their starts and deltas.
    let mut blocks = Vec::new();
    for (name, data) in &events {
        match name.as_str() {
            "content_block_start" => blocks.push(data["content_block"].clone()),
            "content_block_delta" => {
                let block = &mut blocks[data["index"].as_u64().unwrap() as usize];
                for (of, to) in [("thinking", "thinking"), ("text", "text"), ("partial_json", "json")] {
                    if let Some(piece) = data["delta"][of].as_str() {
                        block[to] = (block[to].as_str().unwrap_or_default().to_owned() + piece).into();
                    }
                }
            }
            _ => {}
        }
    }
    assert_eq!(serde_json::from_str::<Value>(blocks[2]["json"].as_str().unwrap()).unwrap(), json!({"city": "Paris"}));
    assert_eq!(blocks[..2], expected.as_array().unwrap()[..2]);
    assert_eq!(events[events.len() - 2].1["delta"]["stop_reason"], "tool_use");
}

#[tokio::test]
async fn a_response_whole_and_streamed() {
    let server = Server::start(thoughtful()).await;
    let body = json!({"model": "tiny", "input": "Sun?", "instructions": "Be brief.",
        "tools": [{"type": "function", "name": "weather", "parameters": parameters()}]});
    let whole = json_of(server.post(RESPONSES, &body).await).await;
    assert_eq!((&whole["status"], &whole["instructions"]), (&json!("completed"), &json!("Be brief.")));
    let output = whole["output"].as_array().unwrap();
    assert_eq!(output[0]["content"][0]["text"], "Hm.");
    assert_eq!(
        output[1]["content"][0],
        json!({"type": "output_text", "text": "Let me see.", "annotations": [], "logprobs": []})
    );
    assert_eq!((&output[2]["name"], &output[2]["arguments"]), (&json!("weather"), &json!("{\"city\":\"Paris\"}")));
    assert_eq!(whole["usage"]["total_tokens"], 18);

    let streamed = server.post(RESPONSES, &merge(body, json!({"stream": true}))).await.text().await.unwrap();
    let events = events(&streamed);
    let numbers: Vec<_> = events.iter().map(|(_, data)| data["sequence_number"].as_u64().unwrap()).collect();
    assert_eq!(numbers, (0..events.len() as u64).collect::<Vec<_>>());
    let text = |of: &str| {
        let deltas = events.iter().filter(|(name, _)| name == of);
        deltas.map(|(_, data)| data["delta"].as_str().unwrap()).collect::<String>()
    };
    assert_eq!(text("response.output_text.delta"), "Let me see.");
    assert_eq!(text("response.reasoning_text.delta"), "Hm.");
    assert_eq!(text("response.function_call_arguments.delta"), "{\"city\":\"Paris\"}");
    let done: Vec<_> = events
        .iter()
        .filter(|(name, _)| name == "response.output_item.done")
        .map(|(_, data)| &data["item"]["type"])
        .collect();
    assert_eq!(done, ["reasoning", "message", "function_call"]);
    let (name, last) = events.last().unwrap();
    assert_eq!((name.as_str(), last["response"]["output"].as_array().unwrap().len()), ("response.completed", 3));
}

#[tokio::test]
async fn the_messages_api_accepts_x_api_key_and_uses_anthropics_error_shape() {
    let server = Server::guarded(Script::default(), Some("key")).await;
    let body = json!({"model": "tiny", "max_tokens": 5, "messages": [{"role": "user", "content": "Hi"}]});
    let send = async |key: &str, body: &Value| {
        let response = server.request(Method::POST, MESSAGES).header("x-api-key", key).json(body).send().await.unwrap();
        assert_eq!(response.headers()[CONTENT_TYPE], "application/json");
        (response.status().as_u16(), json_of(response).await)
    };
    let (status, reply) = send("key", &body).await;
    assert_eq!(
        (status, &reply["content"][0]["text"], &reply["stop_reason"]),
        (200, &json!("Parisé!"), &json!("end_turn"))
    );
    let request = server.request(Method::POST, "/v1/messages/count_tokens").header("x-api-key", "key").json(&body);
    assert_eq!(json_of(request.send().await.unwrap()).await, json!({"input_tokens": 1}));
    let (status, reply) = send("wrong", &body).await;
    assert_eq!(
        (status, &reply["type"], &reply["error"]["type"]),
        (401, &json!("error"), &json!("authentication_error"))
    );
    let (status, reply) = send("key", &merge(body, json!({"temperature": 2}))).await;
    assert_eq!((status, &reply["error"]["type"]), (400, &json!("invalid_request_error")));
    assert!(reply["error"]["message"].as_str().unwrap().contains("`temperature`"), "{reply}");
}

#[tokio::test]
async fn a_mid_stream_failure_uses_each_dialects_error_event() {
    let server =
        Server::start(Script::saying(vec![step(0, "Par", None), Event::Failed(ServiceError::Internal("gone".into()))]))
            .await;
    let body = json!({"model": "tiny", "stream": true, "messages": [{"role": "user", "content": "Hi"}]});
    let (name, last) = events(&server.post(MESSAGES, &body).await.text().await.unwrap()).pop().unwrap();
    assert_eq!((name.as_str(), &last["error"]), ("error", &json!({"type": "api_error", "message": "gone"})));
    let body = json!({"model": "tiny", "stream": true, "input": "Hi"});
    let (name, last) = events(&server.post(RESPONSES, &body).await.text().await.unwrap()).pop().unwrap();
    assert_eq!((name.as_str(), &last["response"]["error"]["message"]), ("response.failed", &json!("gone")));
}
