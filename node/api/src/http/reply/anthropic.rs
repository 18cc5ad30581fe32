//! Anthropic's messages: one answer, as blocks of content.

use coel_model::text::sequence::{Emitted, FinishReason};
use serde_json::{Value, json};

use super::{Added, Answer, Block, Call, Callable, Chunk, Reply};
use crate::http::error::ApiError;
use crate::service::Usage;

/// An answer on its way into a reply.
pub struct Message {
    id: String,
    model: String,
    answer: Answer,
    usage: Usage,
    stop_sequence: Option<String>,
    /// Fields of the request that were not read.
    ignored: Vec<String>,
}

impl Message {
    /// `entropy` makes ids unique.
    pub fn new(model: &str, entropy: u128, callable: Callable, ignored: Vec<String>) -> Self {
        let answer = Answer::new(Some(callable), entropy as u64);
        Self {
            id: format!("msg_{entropy:032x}"),
            model: model.to_owned(),
            answer,
            usage: Usage::default(),
            stop_sequence: None,
            ignored,
        }
    }

    fn stop_reason(&self) -> Option<&'static str> {
        match self.answer.finish {
            _ if self.answer.wants_tools() => Some("tool_use"),
            Some(FinishReason::Stop) if self.stop_sequence.is_some() => Some("stop_sequence"),
            Some(FinishReason::Stop) => Some("end_turn"),
            Some(FinishReason::Length) => Some("max_tokens"),
            None => None,
        }
    }

    fn usage(&self) -> Value {
        let Usage { prompt_tokens, cached_tokens, completion_tokens, .. } = self.usage;
        // Here, the tokens of the input are those that were not found in the cache.
        json!({
            "input_tokens": prompt_tokens - cached_tokens,
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": cached_tokens,
            "output_tokens": completion_tokens,
        })
    }

    fn message(&self, content: Vec<Value>) -> Value {
        let mut message = json!({
            "id": self.id,
            "type": "message",
            "role": "assistant",
            "model": self.model,
            "content": content,
            "stop_reason": self.stop_reason(),
            "stop_sequence": self.stop_sequence,
            "usage": self.usage(),
        });
        if !self.ignored.is_empty() {
            message["coel"] = json!({ "ignored": self.ignored });
        }
        message
    }
}

/// A block, as it is in a whole reply.
fn block(block: &Block) -> Value {
    match block {
        Block::Thought(text) => json!({ "type": "thinking", "thinking": text, "signature": "" }),
        Block::Text(text) => json!({ "type": "text", "text": text }),
        Block::Call(Call { id, name, arguments }) => {
            let input = serde_json::from_str(arguments).ok().filter(Value::is_object);
            json!({ "type": "tool_use", "id": id, "name": name, "input": input.unwrap_or_else(|| json!({})) })
        }
    }
}

fn event(name: &'static str, mut data: Value) -> Chunk {
    data["type"] = name.into();
    Chunk::new(Some(name), &data)
}

/// The block as it begins, and what is added to it.
fn delta(added: &Added) -> (Value, Value) {
    match &added.what {
        Block::Thought(text) => {
            (block(&Block::Thought(String::new())), json!({ "type": "thinking_delta", "thinking": text }))
        }
        Block::Text(text) => (block(&Block::Text(String::new())), json!({ "type": "text_delta", "text": text })),
        Block::Call(call) => {
            let begun = Block::Call(Call { arguments: String::new(), ..call.clone() });
            (block(&begun), json!({ "type": "input_json_delta", "partial_json": call.arguments }))
        }
    }
}

impl Reply for Message {
    fn push(&mut self, _: usize, emitted: &Emitted) {
        self.answer.push(&emitted.text);
        self.stop_sequence.clone_from(&emitted.stopped_by);
    }

    fn finish(&mut self, _: usize, reason: FinishReason, usage: Usage) -> bool {
        self.usage.add(usage);
        self.answer.finish(reason);
        true
    }

    fn whole(&mut self) -> Value {
        self.message(self.answer.blocks.iter().map(block).collect())
    }

    fn opening(&mut self) -> Vec<Chunk> {
        self.answer.stream();
        vec![event("message_start", json!({ "message": self.message(Vec::new()) }))]
    }

    fn next(&mut self, _: usize) -> Vec<Chunk> {
        let mut events = Vec::new();
        let stop = |index: usize| event("content_block_stop", json!({ "index": index }));
        for added in std::mem::take(&mut self.answer.added) {
            let (begun, delta) = delta(&added);
            if added.begins {
                events.extend(added.block.checked_sub(1).map(stop));
                events.push(event("content_block_start", json!({ "index": added.block, "content_block": begun })));
            }
            events.push(event("content_block_delta", json!({ "index": added.block, "delta": delta })));
        }
        if self.answer.finish.is_some() {
            events.extend(self.answer.blocks.len().checked_sub(1).map(stop));
        }
        events
    }

    fn closing(&mut self) -> Vec<Chunk> {
        let delta = json!({ "stop_reason": self.stop_reason(), "stop_sequence": self.stop_sequence });
        let end = event("message_delta", json!({ "delta": delta, "usage": self.usage() }));
        vec![end, event("message_stop", json!({}))]
    }

    fn fault(&self, error: &ApiError) -> Chunk {
        Chunk::new(Some("error"), &error.anthropic())
    }

    fn heartbeat(&mut self) -> Chunk {
        event("ping", json!({}))
    }
}
