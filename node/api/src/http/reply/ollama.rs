//! Builds Ollama's replies to `/api/chat` and `/api/generate`. Chunks and whole replies have the same shape, and the
//! last chunk carries the token counts and durations.
//!
//! Tool calls are sent whole, because their arguments are an object.

use std::time::Duration;

use coel_base::requests::Millis;
use coel_model::text::chat::Message;
use coel_model::text::sequence::{Emitted, FinishReason};
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use super::logprobs::{ChatToken, chat_token};
use super::{Answer, Block, Call, Callable, Chunk, Reply, TokenBytes};
use crate::http::error::ApiError;
use crate::http::models::rfc3339;
use crate::http::ollama::context;
use crate::service::Usage;

/// A monotonic clock that returns the time since the Unix epoch.
pub type Clock = Box<dyn Fn() -> Duration + Send>;

/// The endpoint of a reply.
#[derive(Debug)]
pub enum OllamaShape {
    Chat,
    /// `/api/generate`, with the conversation so far if the reply returns a `context`.
    Generate(Option<Vec<Message>>),
}

/// The builder of one reply.
pub struct Ollama {
    shape: OllamaShape,
    model: String,
    answer: Answer,
    spell: TokenBytes,
    /// Entries that have not been sent yet.
    logprobs: Vec<ChatToken>,
    usage: Usage,
    /// The `coel` field of the last chunk, or nothing.
    remarks: Map<String, Value>,
    clock: Clock,
}

/// The part of a completion that one chunk carries.
#[derive(Default)]
struct Output {
    content: String,
    thinking: String,
    tool_calls: Vec<ToolCall>,
}

#[derive(Serialize)]
struct Line<'a> {
    model: &'a str,
    created_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<Content>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    thinking: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    logprobs: Vec<ChatToken>,
    done: bool,
    #[serde(flatten)]
    end: Map<String, Value>,
}

#[derive(Serialize)]
struct Content {
    role: &'static str,
    content: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    thinking: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<ToolCall>,
}

#[derive(Serialize)]
struct ToolCall {
    id: String,
    function: Function,
}

#[derive(Serialize)]
struct Function {
    index: usize,
    name: String,
    /// The arguments exactly as the model wrote them, so that numbers are not rounded.
    arguments: Box<RawValue>,
}

impl ToolCall {
    fn new(index: usize, call: &Call) -> Self {
        // A line break would end the chunk. In valid JSON it can only be white space, so replace it with a space.
        let written = RawValue::from_string(call.arguments.replace(['\n', '\r'], " ")).ok();
        let object = written.filter(|written| written.get().starts_with('{'));
        let arguments = object.unwrap_or_else(|| RawValue::from_string("{}".into()).expect("it is JSON"));
        Self { id: call.id.clone(), function: Function { index, name: call.name.clone(), arguments } }
    }
}

impl Ollama {
    /// Without `callable`, the completion is raw text.
    pub fn new(
        shape: OllamaShape,
        model: &str,
        entropy: u64,
        clock: Clock,
        spell: TokenBytes,
        callable: Option<Callable>,
        ignored: Vec<String>,
    ) -> Self {
        let mut remarks = Map::new();
        if !ignored.is_empty() {
            remarks.insert("coel".into(), json!({ "ignored": ignored }));
        }
        Self {
            shape,
            model: model.to_owned(),
            answer: Answer::new(callable, entropy).with_object_arguments(),
            spell,
            logprobs: Vec::new(),
            usage: Usage::default(),
            remarks,
            clock,
        }
    }

    /// The reply to a request that only loaded or unloaded its model.
    pub fn without_answer(mut self, reason: &str) -> Value {
        let mut end = std::mem::take(&mut self.remarks);
        end.insert("done_reason".into(), reason.into());
        json!(self.line(Output::default(), end))
    }

    /// A chunk with text, reasoning and calls. It is the last one if `end` has any fields.
    fn line(&mut self, output: Output, end: Map<String, Value>) -> Line<'_> {
        let Output { content, thinking, tool_calls } = output;
        let now = (self.clock)();
        let created_at = rfc3339(now.as_secs()).replace('Z', &format!(".{:06}Z", now.subsec_micros()));
        let logprobs = std::mem::take(&mut self.logprobs);
        let mut line = Line {
            model: &self.model,
            created_at,
            message: None,
            response: None,
            thinking: String::new(),
            logprobs,
            done: !end.is_empty(),
            end,
        };
        match self.shape {
            OllamaShape::Chat => line.message = Some(Content { role: "assistant", content, thinking, tool_calls }),
            OllamaShape::Generate(_) => {
                line.response = Some(content);
                line.thinking = thinking;
            }
        }
        line
    }

    /// The fields of the last chunk.
    fn final_fields(&mut self) -> Map<String, Value> {
        let times = self.usage.times().unwrap_or_default();
        // Durations are at least 1 ns, because clients divide by them.
        let nanoseconds = |time: Millis| (time.0.as_nanos() as u64).max(1);
        let load = nanoseconds(Millis(times.prepare_ms.0 + times.load_ms.0));
        let prefill = nanoseconds(times.prefill_ms);
        let decode = nanoseconds(times.decode_ms);
        let mut end = Map::from_iter([("done_reason".into(), self.answer.finish.map(FinishReason::as_str).into())]);
        if let OllamaShape::Generate(Some(history)) = &mut self.shape {
            history.push(Message::new("assistant", self.answer.text()));
            end.insert("context".into(), context::pack(history).into());
        }
        let figures = [
            ("total_duration", nanoseconds(times.total_ms).max(load + prefill + decode)),
            ("load_duration", load),
            ("prompt_eval_count", self.usage.prompt_tokens as u64),
            ("prompt_eval_duration", prefill),
            ("eval_count", self.usage.completion_tokens as u64),
            ("eval_duration", decode),
        ];
        end.extend(figures.map(|(name, figure)| (name.to_owned(), figure.into())));
        end.append(&mut self.remarks);
        end
    }

    fn whole_line(&mut self) -> Line<'_> {
        let tool_calls = self.answer.calls().enumerate().map(|(index, call)| ToolCall::new(index, call)).collect();
        let output = Output { content: self.answer.text(), thinking: self.answer.thoughts(), tool_calls };
        let end = self.final_fields();
        self.line(output, end)
    }
}

impl Reply for Ollama {
    fn push(&mut self, _: usize, emitted: &Emitted) {
        self.answer.push(&emitted.text);
        if let Some(logprobs) = &emitted.logprobs {
            self.logprobs.push(chat_token(emitted.token, logprobs, &*self.spell));
        }
    }

    fn finish(&mut self, _: usize, reason: FinishReason, usage: Usage) -> bool {
        if let Some(adapter) = usage.adapter() {
            self.remarks.entry("coel").or_insert(Value::Null)["adapter"] = json!(adapter);
        }
        self.usage = usage;
        self.answer.finish(reason);
        true
    }

    fn whole(&mut self) -> Value {
        json!(self.whole_line())
    }

    fn whole_text(&mut self) -> String {
        Chunk::new(None, &self.whole_line()).data
    }

    fn opening(&mut self) -> Vec<Chunk> {
        Vec::new()
    }

    fn next(&mut self, _: usize) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        for added in std::mem::take(&mut self.answer.added) {
            let output = match (added.what, &self.answer.blocks[added.block]) {
                (Block::Text(content), _) => Output { content, ..Output::default() },
                (Block::Thought(thinking), _) => Output { thinking, ..Output::default() },
                // The parser reports a call only once it is complete, so the block has all of its arguments.
                (_, Block::Call(call)) if added.begins => {
                    let index = self.answer.calls().take_while(|earlier| earlier.id != call.id).count();
                    Output { tool_calls: vec![ToolCall::new(index, call)], ..Output::default() }
                }
                _ => continue,
            };
            chunks.push(Chunk::new(None, &self.line(output, Map::new())));
        }
        chunks
    }

    fn closing(&mut self) -> Vec<Chunk> {
        let end = self.final_fields();
        vec![Chunk::new(None, &self.line(Output::default(), end))]
    }

    fn fault(&self, error: &ApiError) -> Chunk {
        Chunk::new(None, &error.ollama())
    }

    fn heartbeat(&mut self) -> Chunk {
        Chunk::new(None, &self.line(Output::default(), Map::new()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coel_base::requests::Times;

    use super::*;
    use crate::service::RouteUsage;

    #[test]
    fn durations_are_those_of_the_record() {
        let clock: Clock = Box::new(|| Duration::from_millis(1432));
        let times =
            json!({"total_ms": 440, "prepare_ms": 10, "load_ms": 390, "queue_ms": 8, "prefill_ms": 30, "decode_ms": 2});
        let times: Times = serde_json::from_value(times).unwrap();
        let route = Some(Box::new(RouteUsage { times: Some(times), ..RouteUsage::default() }));
        let token = Emitted { token: 0, text: "a".into(), logprobs: None, finish: None, stopped_by: None };
        let mut reply = Ollama::new(OllamaShape::Chat, "tiny", 0, clock, Arc::new(|_| Vec::new()), None, Vec::new());
        reply.push(0, &token);
        reply.push(0, &token);
        reply.finish(
            0,
            FinishReason::Length,
            Usage { prompt_tokens: 7, completion_tokens: 2, route, ..Usage::default() },
        );
        let expected = json!({"model": "tiny", "created_at": "1970-01-01T00:00:01.432000Z",
            "message": {"role": "assistant", "content": "aa"}, "done": true, "done_reason": "length",
            "total_duration": 440_000_000, "load_duration": 400_000_000, "prompt_eval_count": 7,
            "prompt_eval_duration": 30_000_000, "eval_count": 2, "eval_duration": 2_000_000});
        assert_eq!(reply.whole(), expected);
    }
}
