//! Builds replies of OpenAI's Chat Completions and Completions APIs. `wire` has their JSON types.

mod timings;
mod wire;

use std::sync::Arc;

use coel_model::text::sampling::Logprobs;
use coel_model::text::sequence::{Emitted, FinishReason};
use serde_json::Value;

use super::logprobs::{ChatToken, Listed, TextTokens, characters, chat_token};
use super::{Accepted, Answer, Block, Callable, Chunk, Reply};
use crate::http::error::ApiError;
use crate::service::{ScoredToken, Usage};
use timings::Timings;
use wire::{Choice, Content, Delta, Envelope, Head, Message, Remarks, ToolCall, UsageCounts, UsageField, chunk_object};

pub use wire::Shape;

/// Maps a token of the requested model to its bytes.
pub type TokenBytes = Arc<dyn Fn(u32) -> Vec<u8> + Send + Sync>;

/// Tells what requests for the requested model wait for now.
pub type WaitReason = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// A completion's log-probabilities that have not been sent yet.
#[derive(Debug, Default)]
struct PendingLogprobs {
    /// The position of the next token: the number of characters whose first byte is in an earlier token.
    offset: usize,
    chat: Vec<ChatToken>,
    /// Used instead of `chat` for `Shape::Text`.
    listed: TextTokens,
}

impl PendingLogprobs {
    fn push(&mut self, shape: Shape, emitted: &Emitted, spell: &dyn Fn(u32) -> Vec<u8>) {
        let Some(logprobs) = &emitted.logprobs else { return };
        match shape {
            Shape::Chat => self.chat.push(chat_token(emitted.token, logprobs, spell)),
            Shape::Text => self.list(emitted.token, Some(logprobs), spell),
        }
    }

    /// Adds a token of a completion or of its prompt.
    fn list(&mut self, token: u32, logprobs: Option<&Logprobs>, spell: &dyn Fn(u32) -> Vec<u8>) {
        self.listed.push(token, logprobs, self.offset, spell);
        self.offset += characters(&spell(token));
    }

    /// Takes the pending entries. `None` if there are none, unless `even_empty` is set.
    fn take(&mut self, shape: Shape, even_empty: bool) -> Option<Listed> {
        let content = std::mem::take(&mut self.chat);
        let tokens = std::mem::take(&mut self.listed);
        match shape {
            Shape::Chat => (even_empty || !content.is_empty()).then_some(Listed::Chat { content, refusal: None }),
            Shape::Text => (even_empty || !tokens.is_empty()).then_some(Listed::Text(tokens)),
        }
    }
}

/// The request's options that shape the reply.
#[derive(Clone, Default)]
pub struct ReplyOptions {
    /// Whether log-probabilities were requested. Their list is then present even if it is empty.
    pub logprobs: bool,
    /// Whether a stream ends with the usage.
    pub include_usage: bool,
    /// If it is set, heartbeats report it and the progress of the prefill.
    pub wait_reason: Option<WaitReason>,
    /// The entries of `coel.ignored`.
    pub ignored: Vec<String>,
    /// The tools of a chat.
    pub callable: Callable,
}

/// The number of completions in a reply.
#[derive(Debug, Clone, Copy)]
pub struct Choices {
    pub prompts: usize,
    pub answers_per_prompt: usize,
}

/// The builder of one reply, with all of the request's completions.
pub struct Completion {
    head: Head,
    spell: TokenBytes,
    reply_options: ReplyOptions,
    accepted: Accepted,
    is_streamed: bool,
    answers: Vec<Answer>,
    /// One for each of `answers`.
    tokens: Vec<PendingLogprobs>,
    answers_per_prompt: usize,
    usage: Usage,
}

impl Completion {
    /// `entropy` makes ids unique; `created` is in Unix seconds.
    pub fn new(
        shape: Shape,
        model: &str,
        entropy: u128,
        created: u64,
        spell: TokenBytes,
        choices: Choices,
        reply_options: ReplyOptions,
    ) -> Self {
        let Choices { prompts, answers_per_prompt } = choices;
        let answer = |index: usize| Answer::new(None, (entropy as u64).wrapping_add(index as u64));
        let count = prompts * answers_per_prompt;
        Self {
            head: Head::new(shape, model, entropy, created),
            spell,
            reply_options,
            accepted: Accepted::default(),
            is_streamed: false,
            answers: (0..count).map(answer).collect(),
            tokens: (0..count).map(|_| PendingLogprobs::default()).collect(),
            answers_per_prompt,
            usage: Usage::default(),
        }
    }

    fn usage(&self) -> UsageField {
        let reasoning = self.answers.iter().map(Answer::reasoning_tokens).sum();
        let reasoning = (self.head.shape == Shape::Chat).then_some(reasoning);
        let mut counts = UsageCounts::new(self.usage.clone(), reasoning);
        counts.coel.source_type.clone_from(&self.accepted.source_type);
        counts.coel.rungs.clone_from(&self.accepted.rungs);
        counts.coel.rungs.retain(|precision, _| self.usage.precisions.contains(precision));
        UsageField::Counts(counts.into())
    }

    /// `None` until all completions have ended.
    fn timings(&self) -> Option<Timings> {
        let has_ended = self.answers.iter().all(|answer| answer.finish.is_some());
        Timings::of(&self.usage, self.answers.len()).filter(|_| has_ended)
    }

    fn remarks(&self) -> Option<Remarks> {
        let dropped = self.answers.iter().flat_map(|answer| &answer.dropped);
        let ignored: Vec<_> = self.reply_options.ignored.iter().chain(dropped).cloned().collect();
        (!ignored.is_empty()).then_some(Remarks { ignored, prefill: None, waiting_for: None })
    }

    /// The remarks of a heartbeat.
    fn progress(&self) -> Option<Remarks> {
        let wait_reason = self.reply_options.wait_reason.as_ref()?;
        let waiting_for = wait_reason();
        let prefill = self.accepted.prompt.progress();
        (prefill.is_some() || waiting_for.is_some()).then_some(Remarks { ignored: Vec::new(), prefill, waiting_for })
    }

    fn empty_delta(&self) -> Content {
        match self.head.shape {
            Shape::Chat => Content::Delta(Delta { content: Some(String::new()), ..Delta::default() }),
            Shape::Text => Content::Text(String::new()),
        }
    }

    fn chunk(
        &self,
        index: usize,
        content: Content,
        logprobs: Option<Listed>,
        finish_reason: Option<&'static str>,
    ) -> Envelope {
        let choice = Choice { index, said: content, logprobs, finish_reason };
        let usage = if self.reply_options.include_usage { UsageField::Null } else { UsageField::Absent };
        self.head.envelope(chunk_object(self.head.shape), vec![choice], usage)
    }
}

fn reason(answer: &Answer) -> Option<&'static str> {
    if answer.wants_tools() { Some("tool_calls") } else { answer.finish.map(FinishReason::as_str) }
}

fn message(answer: &Answer) -> Message {
    let tool_calls: Vec<_> = answer.calls().cloned().map(ToolCall::whole).collect();
    let text = answer.text();
    let thoughts = answer.thoughts();
    Message {
        role: "assistant",
        content: (!text.is_empty() || tool_calls.is_empty()).then_some(text),
        refusal: None,
        reasoning_content: (!thoughts.is_empty()).then_some(thoughts),
        tool_calls,
    }
}

/// Takes a completion's new output, as the contents of chunks.
fn take_deltas(shape: Shape, answer: &mut Answer) -> Vec<Content> {
    let call_delta = |call: ToolCall| Content::Delta(Delta { tool_calls: vec![call], ..Delta::default() });
    let mut deltas = Vec::new();
    for added in std::mem::take(&mut answer.added) {
        match added.what {
            Block::Text(text) if shape == Shape::Text => deltas.push(Content::Text(text)),
            Block::Text(text) => deltas.push(Content::Delta(Delta { content: Some(text), ..Delta::default() })),
            Block::Thought(text) => {
                deltas.push(Content::Delta(Delta { reasoning_content: Some(text), ..Delta::default() }));
            }
            Block::Call(call) => {
                let earlier = &answer.blocks[..added.block];
                let call_index = earlier.iter().filter(|block| matches!(block, Block::Call(_))).count();
                if added.begins {
                    deltas.push(call_delta(ToolCall::begun(&call, call_index)));
                }
                if !call.arguments.is_empty() {
                    deltas.push(call_delta(ToolCall::arguments(call.arguments, call_index)));
                }
            }
        }
    }
    deltas
}

impl Reply for Completion {
    fn accept(&mut self, accepted: Accepted) {
        // Each completion gets a copy of the tools or the prompt. Copying is deferred until here, when they are known
        // to fit the context.
        for (index, answer) in self.answers.iter_mut().enumerate() {
            match self.head.shape {
                Shape::Chat => *answer = Answer::new(Some(self.reply_options.callable.clone()), answer.entropy),
                Shape::Text => answer.push(accepted.prefixes.get(index).map_or("", String::as_str)),
            }
            if self.is_streamed {
                answer.stream();
            }
        }
        self.accepted = accepted;
    }

    fn prompt(&mut self, answer: usize, tokens: &[ScoredToken]) {
        for (token, logprobs) in tokens {
            self.tokens[answer].list(*token, logprobs.as_ref(), &*self.spell);
        }
    }

    fn push(&mut self, answer: usize, emitted: &Emitted) {
        self.answers[answer].push(&emitted.text);
        self.tokens[answer].push(self.head.shape, emitted, &*self.spell);
    }

    fn finish(&mut self, answer: usize, reason: FinishReason, mut usage: Usage) -> bool {
        // A prompt counts once, however many completions it has.
        let is_first_of_prompt = answer.is_multiple_of(self.answers_per_prompt);
        if !is_first_of_prompt {
            usage.prompt_tokens = 0;
            usage.cached_tokens = 0;
        }
        self.usage.add(usage);
        self.answers[answer].finish(reason);
        self.answers.iter().all(|answer| answer.finish.is_some())
    }

    fn whole(&mut self) -> Value {
        let shape = self.head.shape;
        let object = match shape {
            Shape::Chat => "chat.completion",
            Shape::Text => "text_completion",
        };
        let mut choices = Vec::new();
        for (index, answer) in self.answers.iter().enumerate() {
            let content = match shape {
                Shape::Chat => Content::Message(message(answer)),
                Shape::Text => Content::Text(answer.text()),
            };
            let logprobs = self.tokens[index].take(shape, self.reply_options.logprobs);
            choices.push(Choice { index, said: content, logprobs, finish_reason: reason(answer) });
        }
        let usage = self.usage();
        let envelope =
            Envelope { timings: self.timings(), coel: self.remarks(), ..self.head.envelope(object, choices, usage) };
        // The envelope has only strings and finite numbers.
        serde_json::to_value(envelope).expect("a reply is valid JSON")
    }

    fn opening(&mut self) -> Vec<Chunk> {
        let begin = |index| match self.head.shape {
            Shape::Chat => {
                let delta = Delta { role: Some("assistant"), content: Some(String::new()), ..Delta::default() };
                Some(self.chunk(index, Content::Delta(delta), None, None))
            }
            Shape::Text => {
                let prefix = self.accepted.prefixes.get(index)?;
                Some(self.chunk(index, Content::Text(prefix.clone()), None, None))
            }
        };
        let mut chunks: Vec<_> = (0..self.answers.len()).filter_map(begin).collect();
        // The remarks go into the first chunk, which is added for them if necessary.
        let remarks = self.remarks();
        if remarks.is_some() && chunks.is_empty() {
            chunks.push(self.chunk(0, self.empty_delta(), None, None));
        }
        if let Some(first) = chunks.first_mut() {
            first.coel = remarks;
        }
        self.is_streamed = true;
        for answer in &mut self.answers {
            // Any echoed prompt is already in the chunks above.
            answer.added.clear();
            answer.stream();
        }
        chunks.iter().map(|chunk| Chunk::new(None, chunk)).collect()
    }

    fn next(&mut self, index: usize) -> Vec<Chunk> {
        let shape = self.head.shape;
        // The log-probabilities go into the first chunk, or into an empty one if there is no new content.
        let mut logprobs = self.tokens[index].take(shape, false);
        let mut chunks = Vec::new();
        for content in take_deltas(shape, &mut self.answers[index]) {
            chunks.push(self.chunk(index, content, logprobs.take(), None));
        }
        if logprobs.is_some() {
            chunks.push(self.chunk(index, self.empty_delta(), logprobs, None));
        }
        let finish_reason = reason(&self.answers[index]);
        if finish_reason.is_some() {
            let content = match shape {
                Shape::Chat => Content::Delta(Delta::default()),
                Shape::Text => Content::Text(String::new()),
            };
            let coel = if self.answers[index].dropped.is_empty() { None } else { self.remarks() };
            let timings = self.timings().filter(|_| !self.reply_options.include_usage);
            chunks.push(Envelope { timings, coel, ..self.chunk(index, content, None, finish_reason) });
        }
        chunks.iter().map(|chunk| Chunk::new(None, chunk)).collect()
    }

    fn closing(&mut self) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        if self.reply_options.include_usage {
            let envelope = self.head.envelope(chunk_object(self.head.shape), Vec::new(), self.usage());
            chunks.push(Chunk::new(None, &Envelope { timings: self.timings(), ..envelope }));
        }
        chunks.push(Chunk { event: None, data: "[DONE]".into() });
        chunks
    }

    fn fault(&self, error: &ApiError) -> Chunk {
        Chunk::new(Some("error"), &error.body())
    }

    fn reports_progress(&self) -> bool {
        self.reply_options.wait_reason.is_some()
    }

    fn heartbeat(&mut self) -> Chunk {
        let coel = self.progress();
        Chunk::new(None, &Envelope { coel, ..self.chunk(0, self.empty_delta(), None, None) })
    }
}
