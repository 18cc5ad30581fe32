//! Builds a request's reply from the tokens of its completions, whole or as chunks, in the request's dialect.
//!
//! Invariant: a stream's chunks add up to the whole reply, with the same text, reasoning, calls, finish reasons and
//! usage. Every dialect builds both from the same [`Answer`]s, independently of timing. The exception is a call that the
//! length limit cuts off: it is text in a whole reply, but a call in a stream, which has already sent its start.
//!
//! - `openai`, `responses`, `anthropic`, `ollama`: one for each dialect.
//! - `logprobs`: log-probabilities for OpenAI's and Ollama's replies. `reasoning`: the count of reasoning tokens.
//!
//! The module is pure, and does not know how a reply is sent.

mod anthropic;
mod logprobs;
mod ollama;
mod openai;
mod reasoning;
mod responses;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use coel_model::text::answer::{AnswerParser, Part};
use coel_model::text::sequence::{Emitted, FinishReason};
use coel_store::Precision;
use serde::Serialize;
use serde_json::{Value, json};

use super::error::ApiError;
use super::ignored::Entry;
use crate::service::{PromptUsage, ScoredToken, Usage};
use reasoning::ReasoningCount;

pub(super) use anthropic::Message;
pub(super) use ollama::{Clock, Ollama, OllamaShape};
pub(super) use openai::{Choices, Completion, ReplyOptions, Shape, TokenBytes, WaitReason};
pub(super) use responses::Response;

/// Maximum number of a completion's dropped calls that `coel.ignored` lists.
const DROPPED_LISTED_MAX: usize = 16;

/// One server-sent event, or one line of a stream of JSON lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Chunk {
    /// The event type, in dialects that have one.
    pub event: Option<&'static str>,
    pub data: String,
}

impl Chunk {
    fn new(event: Option<&'static str>, data: &impl Serialize) -> Self {
        // Chunks are structs of strings and finite numbers, so serialising them cannot fail.
        Self { event, data: serde_json::to_string(data).expect("a reply is valid JSON") }
    }
}

/// Information that is known only once the service has accepted a request.
#[derive(Debug, Default)]
pub(super) struct Accepted {
    /// The size of the first prompt.
    pub prompt: Arc<PromptUsage>,
    /// The echoed prompt of each completion, if `echo` is set.
    pub prefixes: Vec<String>,
    /// The quantization type of the model's checkpoint, if it is quantized.
    pub source_type: Option<String>,
    /// The quantization type at each precision, if the model has a precision ladder (several GGUF files).
    pub rungs: BTreeMap<Precision, String>,
}

/// Turns the events of a request's completions into a whole reply or into chunks, in one dialect.
pub(super) trait Reply: Send {
    /// Called before the first event. A stream that waited for its model has already sent its opening.
    fn accept(&mut self, _accepted: Accepted) {}

    /// Adds scored prompt tokens, in dialects that list them.
    fn prompt(&mut self, _answer: usize, _tokens: &[ScoredToken]) {}

    /// Adds the output of one decode step.
    fn push(&mut self, answer: usize, emitted: &Emitted);

    /// Ends a completion. Returns whether it was the last.
    fn finish(&mut self, answer: usize, reason: FinishReason, usage: Usage) -> bool;

    /// The whole reply, once all completions have ended.
    fn whole(&mut self) -> Value;

    /// The whole reply as JSON text, which can hold numbers that a `Value` would round.
    fn whole_text(&mut self) -> String {
        self.whole().to_string()
    }

    /// The first chunks of a stream.
    fn opening(&mut self) -> Vec<Chunk>;

    /// The chunks for a completion's new output, including its end if it has finished.
    fn next(&mut self, answer: usize) -> Vec<Chunk>;

    /// The last chunks of a successful stream.
    fn closing(&mut self) -> Vec<Chunk>;

    /// The last chunk of a failed stream.
    fn fault(&self, error: &ApiError) -> Chunk;

    /// An empty chunk that keeps an idle connection alive. It is not an SSE comment, because some clients parse every
    /// line as data.
    fn heartbeat(&mut self) -> Chunk;

    /// Whether heartbeats carry the prefill's progress and any reason to wait, and so should be sent more often.
    fn reports_progress(&self) -> bool {
        false
    }

    /// A heartbeat before the request is accepted.
    fn waiting(&mut self) -> Chunk {
        self.heartbeat()
    }
}

/// A dialect's token counts, with the part of `usage.coel` that every dialect has.
fn with_extension(mut counts: Value, usage: &Usage) -> Value {
    if let Some(adapter) = usage.adapter() {
        counts["coel"]["adapter"] = json!(adapter);
    }
    if let Some(times) = usage.times() {
        counts["coel"]["times"] = json!(times);
    }
    counts
}

/// The tools that completions may call.
#[derive(Debug, Clone, Default)]
pub(super) struct Callable {
    /// In OpenAI's format.
    pub tools: Vec<Value>,
    /// The tools that are in the prompt, but that `tool_choice` does not allow.
    pub withheld: Vec<Value>,
    /// Whether only the first call of a completion is returned.
    pub once: bool,
    /// Whether the answer has a JSON schema.
    pub has_form: bool,
}

/// A content block of a completion.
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

/// A delta: the block's index, and its new text or its call with the new arguments.
#[derive(Debug, Clone, PartialEq)]
struct Added {
    block: usize,
    /// Whether the block is new.
    begins: bool,
    what: Block,
}

/// The state of one completion.
#[derive(Debug)]
struct Answer {
    /// `None` for raw text, which is not parsed.
    parser: Option<AnswerParser>,
    blocks: Vec<Block>,
    /// The deltas that a stream has not sent yet.
    added: Vec<Added>,
    finish: Option<FinishReason>,
    /// Makes the ids of calls unique.
    entropy: u64,
    /// The maximum number of calls.
    calls_max: usize,
    /// The names of the tools that may not be called. The service masks such calls in the model's usual format only.
    withheld: HashSet<String>,
    /// Whether the latest call was dropped for either reason, so that its arguments are dropped too.
    has_dropped_call: bool,
    /// The entries of `coel.ignored` for the dropped calls.
    dropped: Vec<String>,
    reasoning: ReasoningCount,
}

impl Answer {
    /// Without `callable`, the completion is raw text.
    fn new(callable: Option<Callable>, entropy: u64) -> Self {
        let calls_max = match &callable {
            Some(callable) if callable.tools.is_empty() => 0,
            Some(callable) if callable.once => 1,
            _ => usize::MAX,
        };
        let withheld = callable.iter().flat_map(|callable| &callable.withheld);
        let withheld = withheld.filter_map(|tool| tool["function"]["name"].as_str()).map(str::to_owned).collect();
        let parser = callable.map(|mut callable| {
            callable.tools.append(&mut callable.withheld);
            let parser = AnswerParser::new(callable.tools).with_exact_arguments();
            if callable.has_form { parser.with_form() } else { parser }
        });
        let reasoning = ReasoningCount::default();
        Self {
            parser,
            blocks: Vec::new(),
            added: Vec::new(),
            finish: None,
            entropy,
            calls_max,
            withheld,
            has_dropped_call: false,
            dropped: Vec::new(),
            reasoning,
        }
    }

    /// For a dialect in which the arguments of a call can only be an object.
    fn with_object_arguments(mut self) -> Self {
        if let Some(parser) = &mut self.parser {
            parser.require_objects();
        }
        self
    }

    /// The request's entries of `coel.ignored`, followed by the completion's.
    fn ignored(&self, of_request: &[String]) -> Vec<String> {
        [of_request, &self.dropped].concat()
    }

    /// From now on, streams calls while they are generated.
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
        let finish = if reason == FinishReason::Stop { AnswerParser::finish_uncut } else { AnswerParser::finish };
        let rest = self.parser.as_mut().map(finish).unwrap_or_default();
        self.add(rest);
        self.finish = Some(reason);
    }

    fn add(&mut self, parts: Vec<Part>) {
        for part in parts {
            if let Some(delta) = self.delta_for(part) {
                self.append(delta);
            }
        }
    }

    /// The content that a parsed part adds; `None` if it is dropped.
    fn delta_for(&mut self, part: Part) -> Option<Block> {
        if let Part::Call { name, .. } | Part::Begun(name) = &part {
            self.has_dropped_call = self.drops_call(name);
        }
        match part {
            Part::Call { .. } | Part::Begun(_) | Part::Arguments(_) if self.has_dropped_call => None,
            Part::Thought(text) => Some(Block::Thought(text)),
            Part::Text(text) => Some(Block::Text(text)),
            Part::Call { name, arguments } => Some(Block::Call(self.new_call(name, arguments.to_string()))),
            Part::Begun(name) => Some(Block::Call(self.new_call(name, String::new()))),
            Part::Arguments(arguments) => {
                let Some(Block::Call(call)) = self.blocks.last() else { return None };
                Some(Block::Call(Call { id: call.id.clone(), name: call.name.clone(), arguments }))
            }
        }
    }

    /// Whether the request forbids the next call, which is of the tool `name`. If so, lists it.
    fn drops_call(&mut self, name: &str) -> bool {
        let reason = if self.calls_max == 0 || self.withheld.contains(name) {
            "`tool_choice` does not allow it"
        } else if self.calls().count() >= self.calls_max {
            "only one call is allowed"
        } else {
            return false;
        };
        if self.dropped.len() < DROPPED_LISTED_MAX {
            self.dropped.push(Entry::dropped_call(name, reason).text().to_owned());
        }
        true
    }

    /// Extends the last block if `delta` continues it, and otherwise begins a new block.
    fn append(&mut self, delta: Block) {
        let begins = match (self.blocks.last_mut(), &delta) {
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
            self.blocks.push(delta.clone());
        }
        self.added.push(Added { block: self.blocks.len() - 1, begins, what: delta });
    }

    /// Creates a call whose id has nine letters and digits, the only format that every model family's template accepts
    /// in a chat history.
    fn new_call(&self, name: String, arguments: String) -> Call {
        let count = self.calls().count() as u64;
        // Seven hexadecimal digits that change with every hundredth call, then two decimal digits that count the calls.
        let stem = self.entropy.wrapping_add((count / 100) << 8) & 0x0fff_ffff;
        Call { id: format!("{stem:07x}{:02}", count % 100), name, arguments }
    }

    fn calls(&self) -> impl Iterator<Item = &Call> {
        self.blocks.iter().filter_map(|block| if let Block::Call(call) = block { Some(call) } else { None })
    }

    /// The number of generated reasoning tokens, including the markers around them.
    fn reasoning_tokens(&self) -> usize {
        self.reasoning.tokens()
    }

    /// Whether the completion stopped normally with tool calls.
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
