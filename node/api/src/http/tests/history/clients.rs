//! Simulated clients of the three chat APIs, which accumulate a reply, keep it as history, or translate it.

use serde_json::{Value, json};

use crate::http::tests::{Sent, merge};

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Api {
    Chat,
    Responses,
    Messages,
}

/// An assistant's turn, independent of any API's format.
#[derive(Debug, Default)]
pub(super) struct Said {
    pub reasoning: String,
    pub text: String,
    /// Id, name and arguments.
    pub calls: Vec<[String; 3]>,
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn append(to: &mut Value, more: &Value) {
    if let Some(more) = more.as_str() {
        *to = (string(to) + more).into();
    }
}

/// Adds the fields that an SDK's types have and the reply lacks.
fn add_nulls(object: &mut Value, names: &[&str]) {
    for name in names {
        object.as_object_mut().unwrap().entry(*name).or_insert(Value::Null);
    }
}

impl Api {
    pub const ALL: [Self; 3] = [Self::Chat, Self::Responses, Self::Messages];

    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
        }
    }

    /// A request with two tools, and `history` between two user messages.
    pub fn request(self, history: Vec<Value>, stream: bool) -> Value {
        let user = vec![json!({"role": "user", "content": "Go on."})];
        let turns = if history.is_empty() { user } else { [user.clone(), history, user].concat() };
        let tools = ["f", "a b.é"].map(|name| match self {
            Self::Chat => json!({"type": "function", "function": {"name": name}}),
            Self::Responses => json!({"type": "function", "name": name}),
            Self::Messages => json!({"name": name, "input_schema": {"type": "object"}}),
        });
        let field = if self == Self::Responses { "input" } else { "messages" };
        json!({field: turns, "tools": tools, "stream": stream})
    }

    /// The history entries for a whole reply, as the SDK dumps them.
    pub fn turn(self, mut reply: Value) -> Vec<Value> {
        match self {
            Self::Chat => {
                let mut message = reply["choices"][0]["message"].take();
                add_nulls(&mut message, &["audio", "annotations", "function_call", "tool_calls", "parsed", "refusal"]);
                vec![message]
            }
            Self::Responses => {
                let mut output = items(&reply["output"]).to_vec();
                output
                    .iter_mut()
                    .for_each(|item| add_nulls(item, &["encrypted_content", "namespace", "phase", "status"]));
                output
            }
            Self::Messages => {
                let mut content = items(&reply["content"]).to_vec();
                content.iter_mut().for_each(|block| add_nulls(block, &["citations", "caller", "parsed_output"]));
                vec![json!({"role": "assistant", "content": content})]
            }
        }
    }

    /// The history entries for the events of a stream, which may be incomplete.
    pub fn accumulate(self, events: &[Sent]) -> Vec<Value> {
        let events = events.iter().filter(|event| event.data != "[DONE]");
        let events = events.map(|event| serde_json::from_str::<Value>(&event.data).unwrap());
        self.turn(match self {
            Self::Chat => json!({"choices": [{"message": chat_message(events)}]}),
            Self::Responses => json!({"output": response_output(events)}),
            Self::Messages => json!({"content": message_content(events)}),
        })
    }

    pub fn read(self, turn: &[Value]) -> Said {
        let mut said = Said::default();
        if self == Self::Chat {
            let call =
                |call: &Value| [&call["id"], &call["function"]["name"], &call["function"]["arguments"]].map(string);
            let calls = items(&turn[0]["tool_calls"]).iter().map(call).collect();
            return Said { reasoning: string(&turn[0]["reasoning_content"]), text: string(&turn[0]["content"]), calls };
        }
        for item in if self == Self::Messages { items(&turn[0]["content"]) } else { turn } {
            let parts = items(&item["content"]).iter().map(|part| string(&part["text"]));
            match item["type"].as_str().unwrap() {
                "reasoning" => said.reasoning.extend(parts),
                "message" => said.text.extend(parts),
                "function_call" => said.calls.push([&item["call_id"], &item["name"], &item["arguments"]].map(string)),
                "thinking" => said.reasoning += &string(&item["thinking"]),
                "text" => said.text += &string(&item["text"]),
                "tool_use" => said.calls.push([string(&item["id"]), string(&item["name"]), item["input"].to_string()]),
                other => panic!("unexpected item {other}"),
            }
        }
        said
    }

    /// A turn that another API returned, as a proxy would translate it.
    pub fn write(self, Said { reasoning, text, calls }: &Said) -> Vec<Value> {
        let calls = calls.iter().map(|[id, name, arguments]| match self {
            Self::Chat => json!({"id": id, "type": "function", "function": {"name": name, "arguments": arguments}}),
            Self::Responses => json!({"type": "function_call", "call_id": id, "name": name, "arguments": arguments}),
            Self::Messages => json!({"type": "tool_use", "id": id, "name": name, "input": parsed(arguments)}),
        });
        let calls: Vec<_> = calls.collect();
        match self {
            Self::Chat => {
                vec![json!({"role": "assistant", "content": text, "reasoning": reasoning, "tool_calls": calls})]
            }
            Self::Responses => {
                let reasoning = json!({"type": "reasoning", "summary": [{"type": "summary_text", "text": reasoning}]});
                [vec![reasoning, json!({"role": "assistant", "content": text})], calls].concat()
            }
            Self::Messages => {
                let blocks =
                    vec![json!({"type": "thinking", "thinking": reasoning}), json!({"type": "text", "text": text})];
                vec![json!({"role": "assistant", "content": ([blocks, calls].concat())})]
            }
        }
    }

    /// A result for each call.
    pub fn results(self, said: &Said) -> Vec<Value> {
        let result = |[id, ..]: &[String; 3]| match self {
            Self::Chat => json!({"role": "tool", "tool_call_id": id, "content": ""}),
            Self::Responses => json!({"type": "function_call_output", "call_id": id, "output": ""}),
            Self::Messages => json!({"role": "user", "content": [{"type": "tool_result", "tool_use_id": id}]}),
        };
        said.calls.iter().map(result).collect()
    }
}

/// Arguments as JSON, or as they are if they are broken.
fn parsed(arguments: &str) -> Value {
    serde_json::from_str(arguments).unwrap_or_else(|_| arguments.into())
}

fn chat_message(chunks: impl Iterator<Item = Value>) -> Value {
    let (mut message, mut calls) = (json!({"role": "assistant", "content": null}), Vec::<Value>::new());
    for chunk in chunks {
        let delta = &chunk["choices"][0]["delta"];
        for name in ["content", "reasoning_content"] {
            append(&mut message[name], &delta[name]);
        }
        for call in items(&delta["tool_calls"]) {
            match calls.get_mut(call["index"].as_u64().unwrap() as usize) {
                Some(begun) => append(&mut begun["function"]["arguments"], &call["function"]["arguments"]),
                None => calls.push(call.clone()),
            }
        }
    }
    merge(message, json!({"tool_calls": calls}))
}

fn response_output(events: impl Iterator<Item = Value>) -> Vec<Value> {
    let mut output = Vec::<Value>::new();
    for event in events {
        let index = event["output_index"].as_u64().unwrap_or_default() as usize;
        match event["type"].as_str().unwrap() {
            "response.output_item.added" => output.push(event["item"].clone()),
            "response.output_item.done" => output[index] = event["item"].clone(),
            "response.content_part.added" => output[index]["content"] = json!([event["part"]]),
            "response.function_call_arguments.delta" => append(&mut output[index]["arguments"], &event["delta"]),
            "response.output_text.delta" | "response.reasoning_text.delta" => {
                append(&mut output[index]["content"][0]["text"], &event["delta"]);
            }
            _ => {}
        }
    }
    output
}

fn message_content(events: impl Iterator<Item = Value>) -> Vec<Value> {
    let mut content = Vec::<Value>::new();
    for event in events {
        match event["type"].as_str().unwrap() {
            "content_block_start" => content.push(event["content_block"].clone()),
            "content_block_delta" => {
                let block = &mut content[event["index"].as_u64().unwrap() as usize];
                for name in ["text", "thinking", "partial_json"] {
                    append(&mut block[name], &event["delta"][name]);
                }
                if let Some(input) = block["partial_json"].as_str().map(parsed) {
                    block["input"] = input;
                }
            }
            _ => {}
        }
    }
    content
}
