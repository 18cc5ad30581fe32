//! Replies, built from the tokens of the answers to one request: whole, or chunk by chunk, in the dialect of the request.
//!
//! The invariant: the chunks of a stream add up to the whole reply: the same texts, thoughts and calls, the same reasons, the
//! same usage. Every dialect makes both from the same [`Answer`]s, and nothing here depends on the timing of the events. Only a call that
//! breaks off in its arguments is text in a whole reply, and a call in a stream, which has told its beginning.
//!
//! - `openai`: chats and completions. `responses`: OpenAI's newer form. `anthropic`: messages. `ollama`: Ollama's.
//! - `logprobs`: log-probabilities, for OpenAI's chats and completions and for Ollama. `reasoning`: the count of reasoning tokens.
//!
//! The module is pure, and does not know how a reply is sent.

mod anthropic;
mod logprobs;
mod ollama;
mod openai;
mod reasoning;
mod responses;

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_model::internal::parsing_form;
use coel_model::text::answer::{AnswerParser, Part};
use coel_model::text::sequence::{Emitted, FinishReason};
use coel_store::Precision;
use serde::Serialize;
use serde_json::{Value, json};

use super::error::ApiError;
use crate::service::{AdapterUsage, PromptUsage, RouteUsage, ScoredToken, Usage};
use reasoning::ReasoningCount;

pub(super) use anthropic::Message;
pub(super) use ollama::{Clock, Ollama, OllamaShape};
pub(super) use openai::{Completion, Shape, Spell, Wishes};
pub(super) use responses::Response;

/// One server-sent event, or one line of a stream of JSON lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chunk {
    /// Its type, where the dialect names it.
    pub event: Option<&'static str>,
    pub data: String,
}

impl Chunk {
    fn new(event: Option<&'static str>, data: &impl Serialize) -> Self {
        // Parts are structs of strings and finite numbers, so serialising them does not fail.
        Self { event, data: serde_json::to_string(data).expect("a reply is valid JSON") }
    }
}

/// What is known of a request only once the service has accepted it.
#[derive(Debug, Default)]
pub(super) struct Accepted {
    /// The size of the first prompt.
    pub prompt: Arc<PromptUsage>,
    /// What each answer begins with: its prompt, where that was asked for.
    pub prefixes: Vec<String>,
    /// The type of the model's source, if that is quantized.
    pub source_type: Option<String>,
    /// The type that each precision stands for, if the model is a ladder.
    pub rungs: BTreeMap<Precision, String>,
}

/// A reply in one dialect. Events of its answers go in; the whole comes out, or chunks do.
pub(super) trait Reply: Send {
    /// Called before the first event. A stream that waits for its model to load has had its opening by then.
    fn accept(&mut self, _accepted: Accepted) {}

    /// Adds tokens of an answer's prompt, where the dialect lists them.
    fn prompt(&mut self, _answer: usize, _tokens: &[ScoredToken]) {}

    /// Adds the output of one step of an answer.
    fn push(&mut self, answer: usize, emitted: &Emitted);

    /// Adds the route of an answer that is about to end, where the dialect shows it.
    fn add_route(&mut self, _route: RouteUsage) {}

    /// Ends an answer. Returns whether it was the last.
    fn finish(&mut self, answer: usize, reason: FinishReason, usage: Usage) -> bool;

    /// The whole reply, once all answers have ended.
    fn whole(&mut self) -> Value;

    /// The same as JSON text, which can hold numbers that a `Value` would round.
    fn whole_text(&mut self) -> String {
        self.whole().to_string()
    }

    /// What a stream begins with.
    fn opening(&mut self) -> Vec<Chunk>;

    /// What has come of an answer since the last chunks, and its end if that has come.
    fn next(&mut self, answer: usize) -> Vec<Chunk>;

    /// What a stream ends with.
    fn closing(&mut self) -> Vec<Chunk>;

    /// What a stream ends with if it fails.
    fn fault(&self, error: &ApiError) -> Chunk;

    /// Says nothing, on a connection on which nothing has come for a while. Comments would do, but there are clients that
    /// read every line as data.
    fn heartbeat(&mut self) -> Chunk;

    /// A heartbeat before the request is accepted.
    fn waiting(&mut self) -> Chunk {
        self.heartbeat()
    }
}

/// A usage record that also names the adapter, if there is one.
fn with_adapter(mut usage: Value, adapter: Option<&AdapterUsage>) -> Value {
    if let Some(adapter) = adapter {
        usage["coel"] = json!({ "adapter": adapter });
    }
    usage
}

/// What answers may call.
#[derive(Debug, Clone, Default)]
pub(super) struct Callable {
    /// In OpenAI's form.
    pub tools: Vec<Value>,
    /// Whether an answer may have one call only. Others are left out.
    pub once: bool,
    /// Whether an answer is structured output.
    pub has_form: bool,
}

/// A part of an answer as replies list them.
#[derive(Debug, Clone, PartialEq)]
enum Block {
    Thought(String),
    Text(String),
    Call(Call),
}

#[derive(Debug, Clone, PartialEq)]
struct Call {
    id: String,
    name: String,
    /// JSON.
    arguments: String,
}

/// What was added to an answer: the block's index, and its new text, or its call with new arguments.
#[derive(Debug, Clone, PartialEq)]
struct Added {
    block: usize,
    /// Whether the block is new.
    begins: bool,
    what: Block,
}

/// One answer, as far as it has come.
#[derive(Debug)]
struct Answer {
    /// Absent where an answer is text as it is.
    parser: Option<AnswerParser>,
    blocks: Vec<Block>,
    added: Vec<Added>,
    finish: Option<FinishReason>,
    /// Makes the ids of calls unique.
    entropy: u64,
    /// Whether one call is all that there may be, and whether another one was left out.
    once: bool,
    left_out: bool,
    reasoning: ReasoningCount,
}

impl Answer {
    /// Without anything to call, it is text as it is.
    fn new(callable: Option<Callable>, entropy: u64) -> Self {
        let once = callable.as_ref().is_some_and(|callable| callable.once);
        let parser = callable.map(|callable| {
            let parser = AnswerParser::new(callable.tools).with_exact_arguments();
            if callable.has_form { parsing_form(parser) } else { parser }
        });
        let reasoning = ReasoningCount::default();
        Self { parser, blocks: Vec::new(), added: Vec::new(), finish: None, entropy, once, left_out: false, reasoning }
    }

    /// From now on calls are told while they are written.
    fn stream(&mut self) {
        if let Some(parser) = &mut self.parser {
            parser.tell_early();
        }
    }

    /// Adds the text of one token.
    fn push(&mut self, text: &str) {
        let parts = match &mut self.parser {
            Some(parser) => {
                self.reasoning.push(text);
                parser.push(text)
            }
            None if text.is_empty() => Vec::new(),
            None => vec![Part::Text(text.to_owned())],
        };
        self.add(parts);
    }

    fn finish(&mut self, reason: FinishReason) {
        let rest = self.parser.as_mut().map(AnswerParser::finish).unwrap_or_default();
        self.add(rest);
        self.finish = Some(reason);
    }

    fn add(&mut self, parts: Vec<Part>) {
        for part in parts {
            let what = match part {
                Part::Call { .. } | Part::Begun(_) if self.once && self.calls().next().is_some() => {
                    self.left_out = true;
                    continue;
                }
                Part::Arguments(_) if self.left_out => continue,
                Part::Thought(text) => Block::Thought(text),
                Part::Text(text) => Block::Text(text),
                Part::Call { name, arguments } => Block::Call(self.call(name, arguments.to_string())),
                Part::Begun(name) => Block::Call(self.call(name, String::new())),
                Part::Arguments(arguments) => match self.blocks.last() {
                    Some(Block::Call(call)) => {
                        Block::Call(Call { id: call.id.clone(), name: call.name.clone(), arguments })
                    }
                    _ => continue,
                },
            };
            let begins = match (self.blocks.last_mut(), &what) {
                (Some(Block::Text(text)), Block::Text(more)) | (Some(Block::Thought(text)), Block::Thought(more)) => {
                    text.push_str(more);
                    false
                }
                (Some(Block::Call(call)), Block::Call(more)) if call.id == more.id => {
                    call.arguments.push_str(&more.arguments);
                    false
                }
                _ => true,
            };
            if begins {
                self.blocks.push(what.clone());
            }
            self.added.push(Added { block: self.blocks.len() - 1, begins, what });
        }
    }

    /// A call with an id of nine letters and digits: the only form that every family's template accepts when it is sent
    /// back.
    fn call(&self, name: String, arguments: String) -> Call {
        let count = self.calls().count() as u64;
        let stem = self.entropy.wrapping_add((count / 100) << 8) & 0x0fff_ffff;
        Call { id: format!("{stem:07x}{:02}", count % 100), name, arguments }
    }

    fn calls(&self) -> impl Iterator<Item = &Call> {
        self.blocks.iter().filter_map(|block| if let Block::Call(call) = block { Some(call) } else { None })
    }

    /// The generated tokens that were reasoning, with its markers.
    fn reasoning_tokens(&self) -> usize {
        self.reasoning.tokens()
    }

    /// Whether the answer ended by asking for tools.
    fn wants_tools(&self) -> bool {
        self.finish == Some(FinishReason::Stop) && self.calls().next().is_some()
    }

    fn text(&self) -> String {
        self.blocks
            .iter()
            .filter_map(|block| if let Block::Text(text) = block { Some(text.as_str()) } else { None })
            .collect()
    }

    fn thoughts(&self) -> String {
        self.blocks
            .iter()
            .filter_map(|block| if let Block::Thought(text) = block { Some(text.as_str()) } else { None })
            .collect()
    }
}
