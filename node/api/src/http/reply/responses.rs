//! OpenAI's responses: one answer, as a list of items. Nothing of it is kept here.

use coel_model::text::sequence::{Emitted, FinishReason};
use serde_json::{Map, Value, json};

use super::{Answer, Block, Call, Callable, Chunk, Reply};
use crate::http::error::ApiError;
use crate::service::Usage;

/// An answer on its way into a reply.
pub struct Response {
    id: String,
    model: String,
    created: u64,
    answer: Answer,
    usage: Option<Usage>,
    /// What the reply repeats of the request, `instructions` and `tools` among others.
    repeated: Map<String, Value>,
    ignored: Vec<String>,
    /// Events sent so far.
    sent: u64,
}

impl Response {
    /// `entropy` makes ids unique; `created` is in Unix seconds.
    pub fn new(
        model: &str,
        (entropy, created): (u128, u64),
        callable: Callable,
        repeated: Map<String, Value>,
        ignored: Vec<String>,
    ) -> Self {
        let answer = Answer::new(Some(callable), entropy as u64);
        let (id, model) = (format!("resp_{entropy:032x}"), model.to_owned());
        Self { id, model, created, answer, usage: None, repeated, ignored, sent: 0 }
    }

    fn response(&self, output: Vec<Value>) -> Value {
        let (status, incomplete) = match self.answer.finish {
            None => ("in_progress", Value::Null),
            Some(FinishReason::Length) => ("incomplete", json!({ "reason": "max_output_tokens" })),
            Some(FinishReason::Stop) => ("completed", Value::Null),
        };
        let usage = self.usage.as_ref().map(|usage| {
            json!({
                "input_tokens": usage.prompt_tokens,
                "input_tokens_details": { "cached_tokens": usage.cached_tokens },
                "output_tokens": usage.completion_tokens,
                "output_tokens_details": { "reasoning_tokens": 0 },
                "total_tokens": usage.prompt_tokens + usage.completion_tokens,
            })
        });
        let mut response = json!({
            "id": self.id,
            "object": "response",
            "created_at": self.created,
            "status": status,
            "error": null,
            "incomplete_details": incomplete,
            "model": self.model,
            "output": output,
            "previous_response_id": null,
            "store": false,
            "usage": usage,
        });
        if let Value::Object(fields) = &mut response {
            fields.extend(self.repeated.clone());
            if !self.ignored.is_empty() {
                fields.insert("coel".into(), json!({ "ignored": self.ignored }));
            }
        }
        response
    }

    /// An item of the output; complete, or as it begins.
    fn item(&self, index: usize, complete: bool) -> Value {
        let status = if complete { "completed" } else { "in_progress" };
        let id = |kind: &str| format!("{kind}_{}_{index}", &self.id[5..]);
        let content = |part: Value| if complete { vec![part] } else { Vec::new() };
        match &self.answer.blocks[index] {
            Block::Thought(text) => json!({ "type": "reasoning", "id": id("rs"), "summary": [], "status": status,
                "content": content(part(&Block::Thought(text.clone()))) }),
            Block::Text(text) => json!({ "type": "message", "id": id("msg"), "role": "assistant", "status": status,
                "content": content(part(&Block::Text(text.clone()))) }),
            Block::Call(Call { id: call_id, name, arguments }) => json!({ "type": "function_call", "id": id("fc"),
                "call_id": call_id, "name": name, "arguments": if complete { arguments } else { "" }, "status": status }),
        }
    }

    fn event(&mut self, name: &'static str, mut data: Value) -> Chunk {
        data["type"] = name.into();
        data["sequence_number"] = self.sent.into();
        self.sent += 1;
        Chunk::new(Some(name), &data)
    }

    /// The events that end an item.
    fn end(&mut self, index: usize) -> Vec<Chunk> {
        let item = self.item(index, true);
        let at = |more: Value| {
            let mut data = json!({ "item_id": item["id"], "output_index": index });
            data.as_object_mut()
                .into_iter()
                .for_each(|data| data.extend(more.as_object().cloned().unwrap_or_default()));
            data
        };
        let block = self.answer.blocks[index].clone();
        let mut events = match &block {
            Block::Call(call) => {
                let done = at(json!({ "name": call.name, "arguments": call.arguments }));
                vec![self.event("response.function_call_arguments.done", done)]
            }
            Block::Text(text) | Block::Thought(text) => {
                let name = match block {
                    Block::Text(_) => "response.output_text.done",
                    _ => "response.reasoning_text.done",
                };
                let text = at(json!({ "content_index": 0, "text": text, "logprobs": [] }));
                let part = at(json!({ "content_index": 0, "part": part(&block) }));
                vec![self.event(name, text), self.event("response.content_part.done", part)]
            }
        };
        events.push(self.event("response.output_item.done", json!({ "output_index": index, "item": item })));
        events
    }
}

/// The content of an item that has some.
fn part(block: &Block) -> Value {
    match block {
        Block::Thought(text) => json!({ "type": "reasoning_text", "text": text }),
        Block::Text(text) => json!({ "type": "output_text", "text": text, "annotations": [], "logprobs": [] }),
        Block::Call(_) => Value::Null,
    }
}

impl Reply for Response {
    fn push(&mut self, _: usize, emitted: &Emitted) {
        self.answer.push(&emitted.text);
    }

    fn finish(&mut self, _: usize, reason: FinishReason, usage: Usage) -> bool {
        self.usage = Some(usage);
        self.answer.finish(reason);
        true
    }

    fn whole(&mut self) -> Value {
        self.response((0..self.answer.blocks.len()).map(|index| self.item(index, true)).collect())
    }

    fn opening(&mut self) -> Vec<Chunk> {
        self.answer.stream();
        let response = json!({ "response": self.response(Vec::new()) });
        vec![self.event("response.created", response.clone()), self.event("response.in_progress", response)]
    }

    fn next(&mut self, _: usize) -> Vec<Chunk> {
        let mut events = Vec::new();
        for added in std::mem::take(&mut self.answer.added) {
            let index = added.block;
            let item = self.item(index, false);
            let id = item["id"].clone();
            if added.begins {
                if let Some(last) = index.checked_sub(1) {
                    events.extend(self.end(last));
                }
                events.push(self.event("response.output_item.added", json!({ "output_index": index, "item": item })));
                let begun = match &added.what {
                    Block::Thought(_) => Some(part(&Block::Thought(String::new()))),
                    Block::Text(_) => Some(part(&Block::Text(String::new()))),
                    Block::Call(_) => None,
                };
                if let Some(part) = begun {
                    let part = json!({ "item_id": id, "output_index": index, "content_index": 0, "part": part });
                    events.push(self.event("response.content_part.added", part));
                }
            }
            if matches!(&added.what, Block::Call(call) if call.arguments.is_empty()) {
                continue;
            }
            let (name, delta) = match added.what {
                Block::Thought(text) => ("response.reasoning_text.delta", text),
                Block::Text(text) => ("response.output_text.delta", text),
                Block::Call(call) => ("response.function_call_arguments.delta", call.arguments),
            };
            let mut data = json!({ "item_id": id, "output_index": index, "delta": delta });
            if name != "response.function_call_arguments.delta" {
                data["content_index"] = 0.into();
                data["logprobs"] = json!([]);
            }
            events.push(self.event(name, data));
        }
        if let (Some(_), Some(last)) = (self.answer.finish, self.answer.blocks.len().checked_sub(1)) {
            events.extend(self.end(last));
        }
        events
    }

    fn closing(&mut self) -> Vec<Chunk> {
        let response = self.whole();
        let name = match self.answer.finish {
            Some(FinishReason::Length) => "response.incomplete",
            _ => "response.completed",
        };
        vec![self.event(name, json!({ "response": response }))]
    }

    fn fault(&self, error: &ApiError) -> Chunk {
        let mut response = self.response(Vec::new());
        response["status"] = "failed".into();
        response["error"] = json!({ "code": error.code.unwrap_or("server_error"), "message": error.message });
        let data = json!({ "type": "response.failed", "sequence_number": self.sent, "response": response });
        Chunk::new(Some("response.failed"), &data)
    }

    fn heartbeat(&mut self) -> Chunk {
        let response = self.response(Vec::new());
        self.event("response.in_progress", json!({ "response": response }))
    }
}
