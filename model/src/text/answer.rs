//! An incremental parser that splits a reply into reasoning, text and tool calls.
//!
//! | Family | Call format |
//! |---|---|
//! | Qwen and most others | JSON between `<tool_call>` and `</tool_call>` (Hermes) |
//! | Qwen's coders | `<function=NAME>` tags between the same markers; `<tool_call>` may be missing |
//! | Mistral, Granite | A JSON list after `[TOOL_CALLS]`, or after `<\|tool_call\|>` or `<tool_call>` |
//! | GLM | Keys and values in tags |
//! | MiniMax, DeepSeek's DSML | `invoke` and `parameter` tags in a block that a control token opens |
//! | Some others | Bare JSON |
//!
//! The formats are unambiguous, so one parser handles them all. The other formats that use control tokens have already
//! been rewritten by the `markup` module.
//!
//! Invariants:
//! - A call is emitted once it is complete, unless calls are [streamed](AnswerParser::tell_early). It may name a tool
//!   that was not offered.
//! - A slip in a call's markup is repaired if it has one reading. Any other malformed call is voided: its arguments are
//!   valid JSON that no tool accepts. The calls after it are still read.
//! - Anything that only resembles a call stays text, unchanged, and the parts concatenate to the reply, apart from
//!   markers and the white space around them.
//!
//! The module knows neither tokens nor API formats.

mod arguments;
mod call_fields;
mod checked;
mod growing;
mod json_call;
mod outbox;
mod preceding;
mod tagged_call;
mod tags;
mod thoughts;
mod value_end;

use std::mem::take;
use std::sync::Arc;

pub use arguments::parse_arguments;
pub use checked::MALFORMED_CALL;
pub(crate) use checked::escaped;
pub(crate) use growing::Object as JsonObject;
use json_call::{JsonCall, Lead};
use outbox::Outbox;
use serde_json::Value;
use tagged_call::TaggedCall;
pub(crate) use tags::{KEY as ARGUMENT_KEY, VALUE as ARGUMENT_VALUE};
use tags::{Syntax, require_closed_glm_call, skip_all};

use super::json_schema::items;

/// A parsed piece of a reply.
#[derive(Debug, Clone, PartialEq)]
pub enum Part {
    /// Reasoning.
    Thought(String),
    Text(String),
    Call {
        name: String,
        /// An object, or whatever value the model wrote instead.
        arguments: Value,
    },
    /// A call of this tool has begun. Its arguments follow.
    Begun(String),
    /// The next piece of the current call's arguments, as compact JSON.
    Arguments(String),
}

pub(super) const THOUGHT: (&str, &str) = ("<think>", "</think>");
/// A Unicode noncharacter that the `markup` module inserts before reasoning that is not at the start of a reply. Such
/// reasoning can be distinguished from answer text only by the model's control tokens.
pub(super) const RESTART: char = '\u{fdd2}';
/// A Unicode noncharacter with which the `markup` module ends the arguments of a call that it could not read.
pub(super) const MALFORMED: char = '\u{fdd3}';
/// The tags around the arguments of a GLM call.
pub(super) const ARGUMENT_TAGS: [&str; 4] = [ARGUMENT_KEY.0, ARGUMENT_KEY.1, ARGUMENT_VALUE.0, ARGUMENT_VALUE.1];
/// The markers around a call in Hermes', Qwen's and GLM's formats.
pub(super) const WRAPPER: (&str, &str) = ("<tool_call>", "</tool_call>");
/// Mistral's and Granite's markers before a JSON list of calls.
pub(crate) const LIST_MARKERS: [&str; 2] = ["[TOOL_CALLS]", "<|tool_call|>"];
/// The start of a JSON call that follows prose and lacks its opening marker.
const JSON_LINE: &str = "\n{\"name\": \"";
/// The tool of a call whose name is missing and cannot be inferred. The client answers that it has no such tool.
pub(super) const UNNAMED_TOOL: &str = "missing_tool_name";
/// The texts that may begin a call.
const OPENINGS: [(&str, Opening); 6] = [
    (WRAPPER.0, Opening::Wrapper),
    (LIST_MARKERS[0], Opening::List(LIST_MARKERS[0])),
    (LIST_MARKERS[1], Opening::List(LIST_MARKERS[1])),
    (Syntax::Qwen.spelling().call, Opening::Tag(Syntax::Qwen)),
    (Syntax::MiniMax.spelling().blocks[0], Opening::Tag(Syntax::MiniMax)),
    ("<\u{fdd0}｜DSML｜", Opening::Tag(Syntax::Dsml)),
];
/// Tokens that delimit the parts of a reply. They are decoded even if the tokenizer declares them special.
pub const MARKERS: [&str; 5] = [THOUGHT.0, THOUGHT.1, WRAPPER.0, WRAPPER.1, LIST_MARKERS[0]];

/// Whether a token marks a part of an answer, so that the parser has to see it even if it is special.
pub(crate) fn is_marker(token: &str) -> bool {
    MARKERS.contains(&token) || LIST_MARKERS.contains(&token) || ARGUMENT_TAGS.contains(&token)
}

/// Whether `text` is the marker that a call begins with.
pub(super) fn opens_call(text: &[u8]) -> bool {
    OPENINGS.iter().any(|(marker, _)| marker.as_bytes() == text)
}

/// Whether `text` looks like the name of a tool or of an argument, and not like prose.
pub(super) fn is_name(text: &str) -> bool {
    let is_letter = |character: char| character.is_alphanumeric() || character == '_';
    text.starts_with(is_letter) && text.ends_with(is_letter) && text.chars().all(continues_name)
}

fn continues_name(character: char) -> bool {
    character.is_alphanumeric() || "_-.:/".contains(character)
}

/// A model's tool call format. It is used to render calls in the chat history, and to constrain required calls.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) enum CallFormat {
    /// Each call is a JSON object between `<tool_call>` and `</tool_call>`.
    #[default]
    Hermes,
    /// This marker, then a JSON list of all calls.
    List(&'static str),
    /// Qwen3.5's `<function=NAME>` and `<parameter=NAME>` tags.
    Tagged,
    /// GLM's `<arg_key>` and `<arg_value>` tags, each on a line of its own before GLM-4.7.
    Keyed {
        has_newlines: bool,
    },
    Harmony,
    Gemma,
    /// Before V3.1, the arguments are in a code fence.
    DeepSeek {
        is_fenced: bool,
    },
    Kimi,
    /// A marker before each call's name, and another before its JSON.
    Mistral,
    /// GLM's tags as control tokens with a suffix, inside a block of calls.
    Hy3,
    /// `<invoke name="NAME">` and `<parameter name="NAME">` tags.
    MiniMax,
    /// DeepSeek's variant of those tags, since V3.2.
    Dsml(super::markup::dsml::Version),
}

/// The reason that a text does not begin with a call, or with a part of one.
#[derive(Debug, Clone, Copy, PartialEq)]
enum NoCall {
    /// More text is needed.
    Yet,
    Never,
}

/// Whether and how a reply has ended.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Ending {
    NotYet,
    /// The model has ended it, so nothing more was meant.
    Natural,
    /// It may have been cut off anywhere.
    Cut,
}

/// The text that a reader of calls sees, with the facts that decide its meaning.
#[derive(Clone, Copy)]
struct Input<'a> {
    text: &'a str,
    tools: &'a [Value],
    ending: Ending,
    has_form: bool,
    is_draft: bool,
}

impl<'a> Input<'a> {
    /// The offset of `rest`, which is an end of the text.
    fn offset(self, rest: &str) -> usize {
        self.text.len() - rest.len()
    }

    fn functions(self) -> impl Iterator<Item = &'a Value> {
        self.tools.iter().map(|tool| &tool["function"])
    }

    fn offers(self, name: &str) -> bool {
        self.functions().any(|function| function["name"] == name)
    }

    fn offers_prefixed(self, prefix: &str) -> bool {
        self.functions().filter_map(|function| function["name"].as_str()).any(|name| name.starts_with(prefix))
    }

    /// The schema of a tool's arguments, which is null for an unknown tool.
    fn parameters(self, name: &str) -> &'a Value {
        self.functions().find(|function| function["name"] == name).map_or(&Value::Null, |found| &found["parameters"])
    }

    /// The only tool that takes exactly these `arguments`, or else [`UNNAMED_TOOL`].
    fn tool_taking(self, arguments: &Value) -> &'a str {
        let Some(given) = arguments.as_object().filter(|given| !given.is_empty()) else { return UNNAMED_TOOL };
        let mut fitting = self.functions().filter(|function| {
            let schema = &function["parameters"];
            let mut required = items(&schema["required"]).iter().filter_map(Value::as_str);
            given.keys().all(|key| schema["properties"].get(key).is_some())
                && required.all(|key| given.contains_key(key))
        });
        match (fitting.next(), fitting.next()) {
            (Some(function), None) => function["name"].as_str().unwrap_or(UNNAMED_TOOL),
            _ => UNNAMED_TOOL,
        }
    }

    /// The offset after the next `tag` from offset `from` on, or of the end of a reply that has none.
    fn skip_past(self, from: usize, tag: &str) -> Result<usize, NoCall> {
        match self.text[from..].split_once(tag) {
            Some((_, rest)) => Ok(self.offset(rest)),
            None if self.ending == Ending::NotYet => Err(NoCall::Yet),
            None => Ok(self.text.len()),
        }
    }
}

/// Splits a reply into [`Part`]s as its text arrives.
#[derive(Debug, Clone)]
pub struct AnswerParser {
    /// The tools in OpenAI's format. Without any, calls are not parsed.
    tools: Arc<Vec<Value>>,
    state: State,
    /// Text that has not been emitted yet, or all the text of the current call.
    held: String,
    outbox: Outbox,
    /// Whether the last part was a call.
    follows_call: bool,
    /// Whether that call was JSON after a marker, and its list has not ended.
    is_in_marked_list: bool,
    /// The text before `held`.
    released: preceding::Preceding,
    /// Whether the reply may be structured output, in which case a JSON object with a `name` is not necessarily a call.
    has_form: bool,
    /// Whether the text is a part of the reasoning, where a call counts only if no text follows it.
    is_draft: bool,
    /// The calls that `held` consists of so far, in reasoning that is still open.
    draft: Option<Box<thoughts::Draft>>,
}

#[derive(Debug, Clone)]
enum State {
    /// Only white space so far.
    Start,
    /// After `<think>`, skipping white space.
    Opened,
    Thinking,
    /// After `</think>`, skipping white space.
    Answering,
    Text,
    /// `held` begins with white space and a marker, after which a call in one of several formats may follow.
    Marked(Opening),
    Json(JsonCall),
    Tagged(TaggedCall),
}

#[derive(Debug, Clone, Copy)]
enum Opening {
    Wrapper,
    /// This marker before JSON.
    List(&'static str),
    /// The first tag of a call, or of a block of calls.
    Tag(Syntax),
    /// A line that begins like a JSON call.
    JsonLine,
    /// A tool's name before one of GLM's tags. It is an example, unless the call has its closing marker.
    Name,
}

impl AnswerParser {
    /// A parser for a reply that may call these tools. A call of a `strict` one is voided if it violates the schema.
    pub fn new(tools: Vec<Value>) -> Self {
        let mut outbox = Outbox::default();
        for function in tools.iter().map(|tool| &tool["function"]).filter(|function| function["strict"] == true) {
            let name = function["name"].as_str().unwrap_or_default();
            outbox.strict.insert(name.to_owned(), function["parameters"].clone());
        }
        Self {
            tools: Arc::new(tools),
            state: State::Start,
            held: String::new(),
            outbox,
            follows_call: false,
            is_in_marked_list: false,
            released: Default::default(),
            has_form: false,
            is_draft: false,
            draft: None,
        }
    }

    /// For a reply that is either structured output or calls.
    pub fn with_form(self) -> Self {
        Self { has_form: true, ..self }
    }

    /// Keeps arguments as the model wrote them. A call that a [`Value`] would change, such as one with `1.50` or an
    /// integer beyond 64 bits, is emitted as [`Part::Begun`] and one [`Part::Arguments`].
    #[must_use]
    pub fn with_exact_arguments(mut self) -> Self {
        self.outbox.is_exact = true;
        self
    }

    /// From now on, voids a call whose arguments are not an object.
    pub fn require_objects(&mut self) {
        self.outbox.needs_objects = true;
    }

    /// From now on, streams calls while they are generated. A streamed call with truncated arguments is still reported
    /// as a call, not as text.
    pub fn tell_early(&mut self) {
        self.outbox.streams_calls = true;
    }

    /// Adds text, and returns the parts that later text can no longer change.
    pub fn push(&mut self, piece: &str) -> Vec<Part> {
        for (index, piece) in piece.split(RESTART).enumerate() {
            // Every piece but the first follows a `RESTART`, and is parsed like a new reply.
            if index > 0 {
                self.flush(Ending::Natural);
                self.state = State::Start;
            }
            self.held.push_str(piece);
            while self.step(Ending::NotYet) {}
        }
        take(&mut self.outbox.parts)
    }

    /// Returns the remaining parts at the end of a reply that may have been cut off.
    pub fn finish(&mut self) -> Vec<Part> {
        self.finish_as(Ending::Cut)
    }

    /// Like [`finish`](Self::finish), for a reply that was not cut off. A call that is still open is repaired or voided.
    pub fn finish_uncut(&mut self) -> Vec<Part> {
        self.finish_as(Ending::Natural)
    }

    /// Returns the remaining parts at the end of the reply.
    pub(crate) fn finish_as(&mut self, ending: Ending) -> Vec<Part> {
        self.flush(ending);
        take(&mut self.outbox.parts)
    }

    fn flush(&mut self, ending: Ending) {
        if matches!(self.state, State::Thinking) {
            let held = take(&mut self.held);
            return self.finish_reasoning(&held, ending);
        }
        while self.step(ending) {}
        let rest = take(&mut self.held);
        // White space and a truncated closing tag after the last call are dropped.
        let is_closing = |tag: &str| tag.starts_with(rest.trim());
        if !(self.follows_call && closing_tags().any(is_closing)) {
            self.outbox.text(&rest);
        }
    }

    /// Emits the next part of `held` that later text cannot change. Returns whether there may be more.
    fn step(&mut self, ending: Ending) -> bool {
        match self.state {
            State::Start | State::Answering => self.step_at_start(),
            State::Opened => {
                self.held = self.held.trim_start().to_owned();
                if self.held.is_empty() {
                    return false;
                }
                self.state = State::Thinking;
                true
            }
            State::Thinking => self.step_in_reasoning(),
            State::Text if self.follows_call => self.step_after_call(),
            State::Text => self.step_in_text(),
            State::Marked(_) | State::Json(_) | State::Tagged(_) => self.step_in_call(ending),
        }
    }

    /// Decides how the reply, or the answer after its reasoning, begins.
    fn step_at_start(&mut self) -> bool {
        let begun = self.held.trim_start();
        if begun.is_empty() {
            return false;
        }
        if matches!(self.state, State::Start) {
            let (open, _) = THOUGHT;
            if let Some(thoughts) = begun.strip_prefix(open) {
                self.held = thoughts.to_owned();
                self.state = State::Opened;
                return true;
            }
            if open.starts_with(begun) {
                return false;
            }
        } else {
            // Leading white space is dropped only after reasoning.
            self.held = begun.to_owned();
        }
        let begun = self.held.trim_start();
        let [list_marker, _] = LIST_MARKERS;
        if !self.tools.is_empty() && begun.len() < list_marker.len() && list_marker.starts_with(begun) {
            return false;
        }
        let may_be_call = !self.tools.is_empty() && begun.starts_with(['{', '[']) && !begun.starts_with(list_marker);
        self.state = if may_be_call { State::Json(JsonCall::new(0, Lead::Nothing)) } else { State::Text };
        true
    }

    /// Skips the closing tags and the punctuation after a call, and finds a further call of the same list or block.
    fn step_after_call(&mut self) -> bool {
        let next_invoke = Syntax::MiniMax.spelling().call;
        let rest = self.held.trim_start();
        if let Some(after) = closing_tags().chain([",", "}", "]"]).find_map(|tag| rest.strip_prefix(tag)) {
            self.is_in_marked_list &= rest.starts_with([',', '}']);
            self.held = after.to_owned();
        } else if rest.starts_with('{') {
            let lead = if self.is_in_marked_list { Lead::Marker } else { Lead::Nothing };
            self.state = State::Json(JsonCall::new(0, lead));
        } else if rest.starts_with(next_invoke) {
            self.state = State::Tagged(TaggedCall::new(Syntax::MiniMax, 0, true));
        } else if closing_tags().chain([next_invoke]).any(|tag| tag.starts_with(rest)) {
            return false;
        } else {
            return self.step_in_text();
        }
        true
    }

    /// Emits text up to the next call, or up to what may be the start of its marker.
    fn step_in_text(&mut self) -> bool {
        if self.tools.is_empty() {
            self.release(self.held.len());
            return false;
        }
        let markers = OPENINGS.iter().chain(&[(JSON_LINE, Opening::JsonLine)]);
        let marked = markers.filter_map(|(marker, opening)| Some((self.held.find(marker)?, *opening)));
        let name = self.unmarked_name();
        let named = name.filter(|(_, has_tag)| *has_tag).map(|(start, _)| (start, Opening::Name));
        let Some((start, opening)) = marked.chain(named).min_by_key(|(start, _)| *start) else {
            let before_marker = certain(&self.held, &OPENINGS.map(|(marker, _)| marker));
            let before_name = name.map_or(before_marker, |(start, _)| self.held[..start].trim_end().len());
            self.release(before_marker.min(before_name).min(certain(&self.held, &[JSON_LINE])));
            return false;
        };
        self.release(self.held[..start].trim_end().len());
        self.state = State::Marked(opening);
        true
    }

    /// The offset in `held` at which a GLM call without its marker may begin, and whether its first tag has come.
    fn unmarked_name(&self) -> Option<(usize, bool)> {
        let mut preceding = self.released;
        for (start, character) in self.held.char_indices() {
            let may_begin = preceding.allows_call();
            preceding = preceding.then(character);
            if !may_begin {
                continue;
            }
            let names = self.tools.iter().filter_map(|tool| tool["function"]["name"].as_str());
            let matches = names.filter_map(|name| has_tag_after(&self.held[start..], name));
            if let Some(has_tag) = matches.max() {
                return Some((start, has_tag));
            }
        }
        None
    }

    /// Reads on in the call that `held` may begin with.
    fn step_in_call(&mut self, ending: Ending) -> bool {
        let input =
            Input { text: &self.held, tools: &self.tools, ending, has_form: self.has_form, is_draft: self.is_draft };
        let read = match &mut self.state {
            State::Json(call) => call.read(input, &mut self.outbox),
            State::Tagged(call) => call.read(input, &mut self.outbox),
            State::Marked(opening) => match opening.reader(&self.held) {
                Ok(reader) => {
                    self.state = reader;
                    return true;
                }
                Err(missing) => Err(missing),
            },
            _ => return false,
        };
        let length = match read {
            Ok(length) => length,
            Err(NoCall::Yet) if ending == Ending::NotYet => return false,
            Err(_) if self.outbox.has_open_call() => {
                if ending == Ending::Cut {
                    self.outbox.abandon(&self.held);
                } else {
                    self.outbox.void();
                }
                self.held.len()
            }
            Err(_) => {
                // It was no call. Without its first character, the marker is not found again.
                let space = self.held.len() - self.held.trim_start().len();
                self.release(self.held.ceil_char_boundary(space + 1));
                self.state = State::Text;
                return true;
            }
        };
        self.held.drain(..length);
        self.follows_call = true;
        self.is_in_marked_list = matches!(&self.state, State::Json(call) if call.lead == Lead::Marker);
        self.released = Default::default();
        self.state = State::Text;
        true
    }

    /// Emits the first `length` bytes of `held` as text.
    fn release(&mut self, length: usize) {
        self.follows_call &= length == 0;
        self.released = self.held[..length].chars().fold(self.released, preceding::Preceding::then);
        self.outbox.text(&self.held[..length]);
        self.held.drain(..length);
    }
}

impl Opening {
    /// The reader for the call in `text`, which begins with white space and this opening.
    fn reader(self, text: &str) -> Result<State, NoCall> {
        let marker = match self {
            Self::Tag(syntax) => return Ok(State::Tagged(TaggedCall::new(syntax, 0, syntax != Syntax::Qwen))),
            Self::JsonLine => return Ok(State::Json(JsonCall::new(0, Lead::Prose))),
            Self::Name => {
                require_closed_glm_call(text)?;
                return Ok(State::Tagged(TaggedCall::new(Syntax::Glm, 0, false)));
            }
            Self::Wrapper => WRAPPER.0,
            Self::List(marker) => marker,
        };
        let (_, body) = skip_all(text, marker)?;
        let is_json = matches!(self, Self::List(_)) || body.trim_start().starts_with(['{', '[']);
        let syntax = match after_tag(body, ARGUMENT_KEY.0) {
            Err(NoCall::Yet) => return Err(NoCall::Yet),
            Err(NoCall::Never) if body.trim_start().starts_with('<') => Syntax::Qwen,
            _ => Syntax::Glm,
        };
        Ok(if is_json {
            State::Json(JsonCall::new(text.len() - body.len(), Lead::Marker))
        } else {
            State::Tagged(TaggedCall::new(syntax, 0, true))
        })
    }
}

/// Whether `text` begins with `name` and then one of GLM's tags. `None` if more text cannot make it so.
fn has_tag_after(text: &str, name: &str) -> Option<bool> {
    let Some(rest) = text.strip_prefix(name) else { return name.starts_with(text).then_some(false) };
    match [ARGUMENT_KEY.0, WRAPPER.1].map(|tag| after_tag(rest, tag)) {
        [Ok(_), _] | [_, Ok(_)] => Some(true),
        [Err(NoCall::Never), Err(NoCall::Never)] => None,
        _ => Some(false),
    }
}

/// The tags that end a call or a block of calls, in every format.
fn closing_tags<'a>() -> impl Iterator<Item = &'a str> {
    Syntax::ALL
        .map(Syntax::spelling)
        .into_iter()
        .flat_map(|tags| tags.block_ends.iter().copied().chain([tags.call_end]))
}

/// The text after `tag`, which `text` must begin with.
fn after_tag<'a>(text: &'a str, tag: &str) -> Result<&'a str, NoCall> {
    let text = text.trim_start();
    text.strip_prefix(tag).ok_or(if tag.starts_with(text) { NoCall::Yet } else { NoCall::Never })
}

/// The length of the prefix of `text` that is safe to emit. It excludes a trailing partial marker and trailing white
/// space.
fn certain(text: &str, markers: &[&str]) -> usize {
    let withheld = markers.iter().map(|marker| partial_length(text, marker)).max().unwrap_or(0);
    text[..text.len() - withheld].trim_end().len()
}

/// The length of the longest end of `text` that is an incomplete `marker`.
pub(super) fn partial_length(text: &str, marker: &str) -> usize {
    marker.char_indices().rev().map(|(length, _)| length).find(|length| text.ends_with(&marker[..*length])).unwrap_or(0)
}

#[cfg(test)]
mod tests;
