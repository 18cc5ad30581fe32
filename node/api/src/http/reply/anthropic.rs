//! Builds replies of Anthropic's Messages API: one completion, as content blocks.
//!
//! `message_start` reports the input tokens, so it waits for the first token, when the cache hits are known. If a
//! heartbeat is due earlier, `message_start` is sent then, and counts the whole prompt as uncached. While the model
//! loads, only `ping` is sent.

use std::sync::Arc;

use coel_model::text::sequence::{Emitted, FinishReason};
use serde_json::{Value, json};

use super::{Accepted, Added, Answer, Block, Call, Callable, Chunk, Reply, with_extension};
use crate::http::anthropic::signature;
use crate::http::error::ApiError;
use crate::http::request::ReasoningDisplay;
use crate::service::{PromptUsage, Usage};

/// The builder of one reply.
pub struct Message {
    id: String,
    model: String,
    answer: Answer,
    omits_reasoning: bool,
    prompt: Arc<PromptUsage>,
    /// Empty until the completion has ended.
    usage: Usage,
    has_started: bool,
    stop_sequence: Option<String>,
    /// The entries of `coel.ignored`.
    ignored: Vec<String>,
}

impl Message {
    /// `entropy` makes ids unique.
    pub fn new(
        model: &str,
        entropy: u128,
        callable: Callable,
        display: ReasoningDisplay,
        ignored: Vec<String>,
    ) -> Self {
        let answer = Answer::new(Some(callable), entropy as u64).with_object_arguments();
        Self {
            id: format!("msg_{entropy:032x}"),
            model: model.to_owned(),
            answer,
            omits_reasoning: display == ReasoningDisplay::Omitted,
            prompt: Arc::default(),
            usage: Usage::default(),
            has_started: false,
            stop_sequence: None,
            ignored,
        }
    }

    fn stop_reason(&self) -> Option<&'static str> {
        if self.answer.wants_tools() {
            return Some("tool_use");
        }
        match self.answer.finish {
            Some(FinishReason::Stop) if self.stop_sequence.is_some() => Some("stop_sequence"),
            Some(FinishReason::Stop) => Some("end_turn"),
            Some(FinishReason::Length) => Some("max_tokens"),
            None => None,
        }
    }

    /// The first event of a stream, unless it has been sent.
    fn start(&mut self) -> Option<Chunk> {
        if self.has_started {
            return None;
        }
        self.has_started = true;
        let mut message = self.message(Vec::new());
        message["stop_reason"] = Value::Null;
        message["stop_sequence"] = Value::Null;
        Some(event("message_start", json!({ "message": message })))
    }

    /// The events that end a block.
    fn end(&self, index: usize) -> Vec<Chunk> {
        let mut events = Vec::new();
        if self.omits_reasoning
            && let Block::Thought(text) = &self.answer.blocks[index]
        {
            let delta = json!({ "type": "signature_delta", "signature": signature::encode(text) });
            events.push(event("content_block_delta", json!({ "index": index, "delta": delta })));
        }
        events.push(event("content_block_stop", json!({ "index": index })));
        events
    }

    fn usage(&self) -> Value {
        let Usage { prompt_tokens, cached_tokens, completion_tokens, .. } = match self.answer.finish {
            Some(_) => self.usage.clone(),
            None => Usage {
                prompt_tokens: self.prompt.tokens(),
                cached_tokens: self.prompt.cached_tokens(),
                ..Usage::default()
            },
        };
        // In this API, `input_tokens` excludes cached tokens.
        let usage = json!({
            "input_tokens": prompt_tokens.saturating_sub(cached_tokens),
            "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": cached_tokens,
            "output_tokens": completion_tokens,
        });
        with_extension(usage, &self.usage)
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
        let ignored = self.answer.ignored(&self.ignored);
        if !ignored.is_empty() {
            message["coel"] = json!({ "ignored": ignored });
        }
        message
    }
}

/// The JSON of a complete block.
fn block(block: &Block, omits_reasoning: bool) -> Value {
    match block {
        Block::Thought(text) if omits_reasoning => {
            json!({ "type": "thinking", "thinking": "", "signature": signature::encode(text) })
        }
        Block::Thought(text) => json!({ "type": "thinking", "thinking": text, "signature": "" }),
        Block::Text(text) => json!({ "type": "text", "text": text }),
        Block::Call(Call { id, name, arguments }) => {
            let input = serde_json::from_str(arguments).ok().filter(Value::is_object);
            json!({ "type": "tool_use", "id": id, "name": name, "input": input.unwrap_or_else(|| json!({})) })
        }
    }
}

/// Like [`block`], as text. A call's input stays exactly as the model wrote it, because parsing could round its numbers.
fn block_text(content: &Block, omits_reasoning: bool) -> String {
    let mut value = block(content, omits_reasoning);
    if let Block::Call(call) = content
        && serde_json::from_str::<Value>(&call.arguments).is_ok_and(|input| input.is_object())
    {
        // The null is a placeholder, which the raw arguments replace in the text.
        value["input"] = Value::Null;
        return value.to_string().replacen(r#""input":null"#, &format!(r#""input":{}"#, call.arguments), 1);
    }
    value.to_string()
}

fn event(name: &'static str, mut data: Value) -> Chunk {
    data["type"] = name.into();
    Chunk::new(Some(name), &data)
}

/// The JSON of a block's empty start, and of the delta.
fn start_and_delta(added: &Added, omits_reasoning: bool) -> (Value, Value) {
    let (begun, delta) = match &added.what {
        Block::Thought(text) => {
            // Omitted reasoning still has empty deltas, because a client may count pings as silence.
            let shown = if omits_reasoning { "" } else { text.as_str() };
            (Block::Thought(String::new()), json!({ "type": "thinking_delta", "thinking": shown }))
        }
        Block::Text(text) => (Block::Text(String::new()), json!({ "type": "text_delta", "text": text })),
        Block::Call(call) => {
            let begun = Block::Call(Call { arguments: String::new(), ..call.clone() });
            (begun, json!({ "type": "input_json_delta", "partial_json": call.arguments }))
        }
    };
    // A block starts without a signature.
    (block(&begun, false), delta)
}

impl Reply for Message {
    fn accept(&mut self, accepted: Accepted) {
        self.prompt = accepted.prompt;
    }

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
        self.message(self.answer.blocks.iter().map(|content| block(content, self.omits_reasoning)).collect())
    }

    fn whole_text(&mut self) -> String {
        let blocks = self.answer.blocks.iter().map(|content| block_text(content, self.omits_reasoning));
        let content = blocks.collect::<Vec<_>>().join(",");
        // Quotes are escaped inside strings, so the pattern matches only the field.
        self.message(Vec::new()).to_string().replacen(r#""content":[]"#, &format!(r#""content":[{content}]"#), 1)
    }

    fn opening(&mut self) -> Vec<Chunk> {
        self.answer.stream();
        Vec::new()
    }

    fn next(&mut self, _: usize) -> Vec<Chunk> {
        let mut events = Vec::from_iter(self.start());
        for added in std::mem::take(&mut self.answer.added) {
            let (begun, delta) = start_and_delta(&added, self.omits_reasoning);
            if added.begins {
                if added.block > 0 {
                    events.extend(self.end(added.block - 1));
                }
                events.push(event("content_block_start", json!({ "index": added.block, "content_block": begun })));
            }
            events.push(event("content_block_delta", json!({ "index": added.block, "delta": delta })));
        }
        if self.answer.finish.is_some() && !self.answer.blocks.is_empty() {
            events.extend(self.end(self.answer.blocks.len() - 1));
        }
        events
    }

    fn closing(&mut self) -> Vec<Chunk> {
        let delta = json!({ "stop_reason": self.stop_reason(), "stop_sequence": self.stop_sequence });
        let mut end = json!({ "delta": delta, "usage": self.usage() });
        if !self.answer.dropped.is_empty() {
            end["coel"] = json!({ "ignored": self.answer.ignored(&self.ignored) });
        }
        vec![event("message_delta", end), event("message_stop", json!({}))]
    }

    fn fault(&self, error: &ApiError) -> Chunk {
        Chunk::new(Some("error"), &error.anthropic())
    }

    fn heartbeat(&mut self) -> Chunk {
        self.start().unwrap_or_else(|| self.waiting())
    }

    fn waiting(&mut self) -> Chunk {
        event("ping", json!({}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opened() -> (Message, Arc<PromptUsage>) {
        let prompt = Arc::new(PromptUsage::new(100));
        let mut reply = Message::new("tiny", 1, Callable::default(), ReasoningDisplay::Text, Vec::new());
        reply.accept(Accepted { prompt: prompt.clone(), ..Accepted::default() });
        assert_eq!(reply.opening(), []);
        (reply, prompt)
    }

    #[track_caller]
    fn check_start(chunk: &Chunk, input_tokens: usize, cached_tokens: usize) {
        assert_eq!(chunk.event, Some("message_start"));
        let message = &serde_json::from_str::<Value>(&chunk.data).unwrap()["message"];
        let expected = json!({"input_tokens": input_tokens, "cache_creation_input_tokens": 0,
            "cache_read_input_tokens": cached_tokens, "output_tokens": 0});
        assert_eq!((&message["usage"], &message["stop_reason"]), (&expected, &Value::Null));
    }

    #[test]
    fn a_stream_starts_once_and_with_the_size_of_its_prompt() {
        let token = Emitted { token: 0, text: "Hi".into(), logprobs: None, finish: None, stopped_by: None };
        let (mut quick, prompt) = opened();
        prompt.set_cached_tokens(64);
        quick.push(0, &token);
        check_start(&quick.next(0)[0], 36, 64);
        assert_eq!(quick.heartbeat().event, Some("ping"));

        let (mut slow, _) = opened();
        check_start(&slow.heartbeat(), 100, 0);
        slow.push(0, &token);
        assert_eq!(slow.next(0)[0].event, Some("content_block_start"));

        let (mut warming, _) = opened();
        warming.finish(0, FinishReason::Length, Usage { prompt_tokens: 100, cached_tokens: 16, ..Usage::default() });
        let [start] = &warming.next(0)[..] else { panic!("a reply without tokens has no block") };
        check_start(start, 84, 16);
    }
}
