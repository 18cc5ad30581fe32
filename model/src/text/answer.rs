//! An incremental parser that splits a reply into reasoning, text and tool calls.
//!
//! | Family | Call format |
//! |---|---|
//! | Qwen and most others | JSON between `<tool_call>` and `</tool_call>` (Hermes) |
//! | Qwen's coders | `<function=NAME>` tags between the same markers; `<tool_call>` may be missing |
//! | Mistral, Granite | A JSON list after `[TOOL_CALLS]`, or after `<\|tool_call\|>` or `<tool_call>` |
//! | GLM | Keys and values in tags |
//! | Some others | Bare JSON |
//!
//! The formats are unambiguous, so one parser handles them all. Formats that use control tokens have already been
//! rewritten by the `markup` module.
//!
//! Invariants: a call names an offered tool, and is emitted once it is complete, unless calls are
//! [streamed](AnswerParser::tell_early); anything that only resembles a call stays text, unchanged; and the parts
//! concatenate to the reply, apart from markers and the white space around them.
//!
//! The module knows neither tokens nor API formats.

mod arguments;
mod growing;
mod keyed;
mod thoughts;

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::json_schema::Document;
pub use arguments::parse_arguments;
use arguments::tagged_value;
use growing::{Object, after_call, beginning};
pub(crate) use growing::{Object as JsonObject, whole_json};
pub(crate) use keyed::{KEY as ARGUMENT_KEY, VALUE as ARGUMENT_VALUE};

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
/// The key that the `markup` module uses instead of `arguments` for raw text values, whose types come from the tool's
/// schema.
pub(super) const UNTYPED: &str = "untyped_arguments";
/// The tags around the arguments of a GLM call.
pub(super) const ARGUMENT_TAGS: [&str; 4] = [ARGUMENT_KEY.0, ARGUMENT_KEY.1, ARGUMENT_VALUE.0, ARGUMENT_VALUE.1];
/// The opening and closing marker of each call format. A self-delimiting format has no closing marker.
const CALLS: [(&str, &str); 4] =
    [("<tool_call>", "</tool_call>"), (LIST_MARKERS[0], ""), (LIST_MARKERS[1], ""), (FUNCTION.0, "")];
/// Mistral's and Granite's markers before a JSON list of calls.
pub(crate) const LIST_MARKERS: [&str; 2] = ["[TOOL_CALLS]", "<|tool_call|>"];
/// The index in [`CALLS`] of the only format that is streamed.
const HERMES: usize = 0;
/// The tags around a call in Qwen's tag format, and around each of its arguments.
const FUNCTION: (&str, &str) = ("<function=", "</function>");
const PARAMETER: (&str, &str) = ("<parameter=", "</parameter>");
/// Tokens that delimit the parts of a reply. They are decoded even if the tokenizer declares them special.
pub const MARKERS: [&str; 5] = [THOUGHT.0, THOUGHT.1, CALLS[0].0, CALLS[0].1, CALLS[1].0];
/// The possible prefixes of a bare JSON call, without white space.
const BARE: [&str; 4] = [r#"{"name":""#, r#"{"arguments":"#, r#"[{"name":""#, r#"[{"arguments":"#];
/// The keys that distinguish a bare call from structured output that only names a tool.
const ARGUMENTS_KEYS: [&str; 2] = [r#""arguments":"#, r#""parameters":"#];

/// Whether a token marks a part of an answer, so that the parser has to see it even if it is special.
pub(crate) fn is_marker(token: &str) -> bool {
    MARKERS.contains(&token) || LIST_MARKERS.contains(&token) || ARGUMENT_TAGS.contains(&token)
}

/// Whether `text` is the marker that a call begins with.
pub(super) fn opens_call(text: &[u8]) -> bool {
    CALLS.iter().any(|(open, _)| open.as_bytes() == text)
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
    /// `<invoke name="NAME">` and `<parameter name="NAME">` tags.
    MiniMax,
    /// DeepSeek's variant of those tags, since V3.2.
    Dsml(super::markup::dsml::Version),
}

/// The reason that a text does not begin with a call.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum NoCall {
    /// The text is a prefix of a possible call.
    Yet,
    Never,
}

/// Splits a reply into [`Part`]s as its text arrives.
#[derive(Debug, Clone)]
pub struct AnswerParser {
    /// The tools in OpenAI's format. Without any, calls are not parsed.
    tools: Arc<Vec<Value>>,
    state: State,
    /// Buffered text that has not been emitted yet.
    held: String,
    /// Whether the last part was a call.
    follows_call: bool,
    /// Whether calls are streamed while they are generated.
    streams_calls: bool,
    /// Whether to emit arguments as raw JSON when parsing them into a `Value` would change them.
    exact: bool,
    /// Whether the reply may be structured output, in which case a JSON object with a `name` is not necessarily a call.
    has_form: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    /// Only white space so far.
    Start,
    /// After `<think>`, skipping white space.
    Opened,
    Thinking,
    /// After `</think>`, skipping white space.
    Answering,
    Text,
    /// `held` begins with white space and the opening marker of this entry of [`CALLS`].
    Call(usize),
    /// `held` may be a call without markers.
    Bare,
    /// In the arguments of a streamed call.
    Arguments(Object),
    /// After the arguments of a streamed call.
    Called,
}

impl AnswerParser {
    /// A parser for a reply that may call these tools.
    pub fn new(tools: Vec<Value>) -> Self {
        let tools = Arc::new(tools);
        let held = String::new();
        Self {
            tools,
            state: State::Start,
            held,
            follows_call: false,
            streams_calls: false,
            exact: false,
            has_form: false,
        }
    }

    /// For a reply that is either structured output or calls.
    pub(crate) fn with_form(self) -> Self {
        Self { has_form: true, ..self }
    }

    /// Keeps arguments as the model wrote them. A call that a [`Value`] would change, such as one with `1.50` or an
    /// integer beyond 64 bits, is emitted as [`Part::Begun`] and one [`Part::Arguments`].
    #[must_use]
    pub fn with_exact_arguments(self) -> Self {
        Self { exact: true, ..self }
    }

    /// From now on, streams calls while they are generated, if their format allows it. A streamed call with truncated
    /// arguments is still reported as a call, not as text.
    pub fn tell_early(&mut self) {
        self.streams_calls = true;
    }

    /// Adds text, and returns the parts that later text can no longer change.
    pub fn push(&mut self, piece: &str) -> Vec<Part> {
        let mut parts = Vec::new();
        for (index, piece) in piece.split(RESTART).enumerate() {
            // Every piece but the first follows a `RESTART`, and is parsed like a new reply.
            if index > 0 {
                parts.extend(self.finish());
                self.state = State::Start;
            }
            self.held.push_str(piece);
            while self.step(&mut parts) {}
        }
        parts
    }

    /// Returns the remaining parts at the end of the reply.
    pub fn finish(&mut self) -> Vec<Part> {
        let mut rest = std::mem::take(&mut self.held);
        if self.state == State::Thinking {
            return self.finish_reasoning(&rest);
        }
        if self.state == State::Called {
            rest = after_call(&rest).unwrap_or_default().to_owned();
            let (_, close) = CALLS[HERMES];
            // A truncated closing marker is not text.
            if close.starts_with(&rest) {
                return Vec::new();
            }
        }
        let call_body = match self.state {
            // A call that lacks only its closing marker still counts.
            State::Call(form) => {
                let (open, _) = CALLS[form];
                rest.find(open).map(|marker| &rest[marker + marker_length(form)..])
            }
            State::Bare if !self.has_form || ARGUMENTS_KEYS.iter().any(|key| rest.contains(*key)) => {
                Some(rest.as_str())
            }
            _ => None,
        };
        if let Some(body) = call_body
            && let Some((calls, length)) = self.calls(body)
            && body[length..].trim().is_empty()
        {
            return calls;
        }
        // White space after the last call is dropped.
        if rest.is_empty() || (self.follows_call && rest.trim().is_empty()) {
            return Vec::new();
        }
        vec![Part::Text(rest)]
    }

    /// Emits the next part of `held` that later text cannot change. Returns whether there may be more.
    fn step(&mut self, parts: &mut Vec<Part>) -> bool {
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
            State::Thinking => self.step_in_reasoning(parts),
            State::Text => self.step_in_text(parts),
            State::Call(form) => self.step_in_call(form, parts),
            State::Bare => {
                let written = || self.held.chars().filter(|c| !c.is_whitespace());
                let may_be_call =
                    BARE.iter().any(|start| start.chars().zip(written()).all(|(expected, found)| expected == found));
                // Nothing marks the end of a bare call, so it is held until `finish`.
                if may_be_call {
                    return false;
                }
                self.state = State::Text;
                true
            }
            State::Arguments(mut object) => {
                let (piece, rest) = object.read(&self.held);
                self.state = if rest.is_some() { State::Called } else { State::Arguments(object) };
                self.held = rest.unwrap_or_default().to_owned();
                if !piece.is_empty() {
                    parts.push(Part::Arguments(piece));
                }
                self.state == State::Called
            }
            State::Called => {
                let (open, close) = CALLS[HERMES];
                if let Some(rest) = after_call(&self.held).filter(|rest| rest.starts_with('{')) {
                    // Another call follows before the closing marker.
                    self.held = format!("{open}{rest}");
                    self.state = State::Call(HERMES);
                    return true;
                }
                // The call's remaining fields are skipped.
                let Some(end) = self.held.find(close) else { return false };
                self.held = self.held.split_off(end + close.len());
                self.follows_call = true;
                self.state = State::Text;
                true
            }
        }
    }

    /// Decides how the reply, or the answer after its reasoning, begins.
    fn step_at_start(&mut self) -> bool {
        let begun = self.held.trim_start();
        if begun.is_empty() {
            return false;
        }
        if self.state == State::Start {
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
        let may_be_call = !self.tools.is_empty() && self.held.trim_start().starts_with(['{', '[']);
        self.state = if may_be_call { State::Bare } else { State::Text };
        true
    }

    /// Emits text up to the next call, or up to what may be the start of its marker.
    fn step_in_text(&mut self, parts: &mut Vec<Part>) -> bool {
        if self.follows_call {
            let rest = self.held.trim_start();
            let (_, close) = CALLS[HERMES];
            if let Some(rest) = rest.strip_prefix(close) {
                // Skip a closing marker that has no opening marker.
                self.held = rest.to_owned();
            } else if close.starts_with(rest) {
                return false;
            }
        }
        if self.tools.is_empty() {
            if !self.held.is_empty() {
                parts.push(Part::Text(std::mem::take(&mut self.held)));
            }
            return false;
        }
        let found = CALLS.iter().enumerate().filter_map(|(form, (open, _))| Some((self.held.find(open)?, form)));
        let call = found.min();
        let end = match call {
            Some((start, _)) => self.held[..start].trim_end().len(),
            None => certain(&self.held, &CALLS.map(|(open, _)| open)),
        };
        let text = self.take_held(end);
        if !text.is_empty() {
            self.follows_call = false;
            parts.push(Part::Text(text));
        }
        if let Some((_, form)) = call {
            self.state = State::Call(form);
        }
        call.is_some()
    }

    /// Parses the call in the format `CALLS[form]` that `held` begins with. An invalid call is emitted as text.
    fn step_in_call(&mut self, form: usize, parts: &mut Vec<Part>) -> bool {
        let (open, close) = CALLS[form];
        let marker = self.held.find(open).unwrap_or_default();
        let start = marker + marker_length(form);
        let body = &self.held[start..];
        let is_streamed = self.streams_calls && form == HERMES;
        if let Some((name, arguments)) = beginning(body)
            && is_streamed
            && self.tool(name).is_some()
        {
            parts.push(Part::Begun(name.to_owned()));
            self.held = arguments.to_owned();
            self.state = State::Arguments(Object::default());
            return true;
        }
        // A list needs no closing marker in any format.
        let is_self_delimiting = close.is_empty() || body.trim_start().starts_with('[');
        let (calls, end) = if is_self_delimiting {
            match self.calls(body) {
                Some((calls, length)) => (Some(calls), start + length),
                None if self.is_incomplete(body) => return false,
                None => (None, marker + open.len()),
            }
        } else {
            // A closing marker inside a string does not end the call.
            if !body.contains(close) || self.is_incomplete(body) {
                return false;
            }
            match keyed::read(body, |name| self.tool(name).is_some()) {
                Ok(call) => (self.typed_call(call.name, call.arguments), self.held.len() - call.rest.len()),
                Err(NoCall::Yet) => return false,
                Err(NoCall::Never) => {
                    // The first call may contain the closing marker in a string, so the search starts after it.
                    let first_end = self.calls(body).map_or(0, |(_, length)| length);
                    let Some(gap) = body[first_end..].find(close) else { return false };
                    let length = first_end + gap;
                    (self.all_calls(&body[..length]), start + length + close.len())
                }
            }
        };
        let raw = self.take_held(end);
        self.follows_call = calls.is_some();
        parts.extend(calls.unwrap_or_else(|| vec![Part::Text(raw)]));
        self.state = State::Text;
        true
    }

    /// Removes and returns the first `length` bytes of `held`.
    fn take_held(&mut self, length: usize) -> String {
        let rest = self.held.split_off(length);
        std::mem::replace(&mut self.held, rest)
    }

    /// Finds a tool by name.
    fn tool(&self, name: &str) -> Option<&Value> {
        self.tools.iter().map(|tool| &tool["function"]).find(|tool| tool["name"] == name)
    }

    /// Parses a call in Qwen's tag format at the start of `text`, and returns its parts and length in bytes:
    /// `<function=NAME><parameter=NAME>VALUE</parameter></function>`.
    fn tagged(&self, text: &str) -> Result<(Vec<Part>, usize), NoCall> {
        let (open_function, close_function) = FUNCTION;
        let (open_parameter, close_parameter) = PARAMETER;
        let (name, mut rest) = tag(text, open_function)?;
        self.tool(name).ok_or(NoCall::Never)?;
        let mut written = Vec::new();
        loop {
            if let Some(rest) = rest.trim_start().strip_prefix(close_function) {
                return Ok((self.typed_call(name, written).ok_or(NoCall::Never)?, text.len() - rest.len()));
            }
            let (parameter, begun) = tag(rest, open_parameter)?;
            let (value, after) = closed_value(begun, close_parameter, [open_parameter, close_function])?;
            let value = value.strip_prefix('\n').unwrap_or(value);
            written.push((parameter, value.strip_suffix('\n').unwrap_or(value)));
            rest = after;
        }
    }

    /// The parts of a call whose argument values were written as raw text. If a name is repeated, its last value is
    /// used.
    fn typed_call(&self, tool: &str, written: Vec<(&str, &str)>) -> Option<Vec<Part>> {
        let schema = Document::new(&self.tool(tool)?["parameters"]);
        let mut arguments = Vec::<(&str, &str)>::new();
        for (name, value) in written {
            match arguments.iter_mut().find(|(earlier, _)| *earlier == name) {
                Some((_, earlier_value)) => *earlier_value = value,
                None => arguments.push((name, value)),
            }
        }
        let field = |(name, text)| format!("{}:{}", Value::from(name), tagged_value(text, &schema.argument(name)));
        let fields: Vec<String> = arguments.into_iter().map(field).collect();
        self.call(tool, format!("{{{}}}", fields.join(",")))
    }

    /// The parts of one call. `None` unless `arguments` is JSON.
    fn call(&self, name: &str, arguments: String) -> Option<Vec<Part>> {
        let value: Value = serde_json::from_str(&arguments).ok()?;
        let keeps_raw_json = self.exact && value.is_object() && serde_json::to_string(&value).ok()? != arguments;
        if keeps_raw_json {
            return Some(vec![Part::Begun(name.to_owned()), Part::Arguments(arguments)]);
        }
        Some(vec![Part::Call { name: name.to_owned(), arguments: value }])
    }

    /// Whether `text` is an incomplete prefix of a possible call.
    fn is_incomplete(&self, text: &str) -> bool {
        match text.trim_start().chars().next() {
            None => true,
            Some('<') => self.tagged(text) == Err(NoCall::Yet),
            Some('{' | '[') => match Object::default().read(text) {
                (json, None) => serde_json::from_str::<Value>(&json).is_err_and(|error| error.is_eof()),
                (_, Some(_)) => false,
            },
            Some(_) => false,
        }
    }

    /// Parses all of `text` as calls.
    fn all_calls(&self, text: &str) -> Option<Vec<Part>> {
        let (mut calls, length) = self.calls(text)?;
        let mut rest = &text[length..];
        while !rest.trim().is_empty() {
            let (more, length) = self.calls(rest)?;
            calls.extend(more);
            rest = &rest[length..];
        }
        Some(calls)
    }

    /// Parses the call or list of calls at the start of `text`. Returns the parts and the bytes consumed, or `None` if
    /// any call is invalid.
    fn calls(&self, text: &str) -> Option<(Vec<Part>, usize)> {
        if !text.trim_start().starts_with(['{', '[']) {
            return self.tagged(text).ok();
        }
        let (json, rest) = Object::default().read(text);
        let length = text.len() - rest?.len();
        let calls: Vec<HashMap<String, &RawValue>> = if json.starts_with('[') {
            serde_json::from_str(&json).ok()?
        } else {
            vec![serde_json::from_str(&json).ok()?]
        };
        let mut parts = Vec::new();
        for call in calls {
            let name: String = serde_json::from_str(call.get("name")?.get()).ok()?;
            self.tool(&name)?;
            if let Some(texts) = call.get(UNTYPED) {
                let texts: Map<String, Value> = serde_json::from_str(texts.get()).ok()?;
                let written = texts.iter().map(|(name, text)| Some((name.as_str(), text.as_str()?)));
                parts.extend(self.typed_call(&name, written.collect::<Option<_>>()?)?);
                continue;
            }
            let arguments = call.get("arguments").or(call.get("parameters")).map(|arguments| arguments.get());
            let arguments = arguments.filter(|arguments| *arguments != "null").unwrap_or("{}");
            // Some models write the object as a JSON string.
            let quoted = serde_json::from_str::<String>(arguments).ok().and_then(|text| whole_json(&text));
            parts.extend(self.call(&name, quoted.unwrap_or_else(|| arguments.to_owned()))?);
        }
        (!parts.is_empty()).then_some((parts, length))
    }
}

/// The number of bytes from the start of a call to its body. This is 0 for `<function=`, which is part of the body.
fn marker_length(form: usize) -> usize {
    let (open, _) = CALLS[form];
    if open == FUNCTION.0 { 0 } else { open.len() }
}

/// Parses the tag at the start of `text`, which must begin with `open`. Returns the name in the tag and the remaining
/// text.
fn tag<'a>(text: &'a str, open: &str) -> Result<(&'a str, &'a str), NoCall> {
    let text = text.trim_start();
    match text.strip_prefix(open) {
        Some(named) => named.split_once('>').ok_or(NoCall::Yet),
        None if open.starts_with(text) || FUNCTION.1.starts_with(text) => Err(NoCall::Yet),
        None => Err(NoCall::Never),
    }
}

/// The text after `tag`, which `text` must begin with.
pub(super) fn after_tag<'a>(text: &'a str, tag: &str) -> Result<&'a str, NoCall> {
    let text = text.trim_start();
    text.strip_prefix(tag).ok_or(if tag.starts_with(text) { NoCall::Yet } else { NoCall::Never })
}

/// Splits `text` into an argument's value and the text after its closing tag. A value that holds code may itself
/// contain that tag, so the value ends only at a closing tag that is followed by one of `next`.
pub(super) fn closed_value<'a>(text: &'a str, close: &str, next: [&str; 2]) -> Result<(&'a str, &'a str), NoCall> {
    for (end, tag) in text.match_indices(close) {
        let rest = &text[end + tag.len()..];
        let follows = rest.trim_start();
        if next.iter().any(|next| follows.starts_with(next)) {
            return Ok((&text[..end], rest));
        }
        if next.iter().any(|next| next.starts_with(follows)) {
            break;
        }
    }
    Err(NoCall::Yet)
}

/// The length of the prefix of `text` that is safe to emit. It excludes a trailing partial marker and trailing white
/// space.
fn certain(text: &str, markers: &[&str]) -> usize {
    let partial_length = |marker: &&str| {
        // A marker is ASCII, so no character is cut.
        (1..marker.len()).rev().find(|length| text.ends_with(&marker[..*length])).unwrap_or(0)
    };
    let withheld = markers.iter().map(partial_length).max().unwrap_or(0);
    text[..text.len() - withheld].trim_end().len()
}

#[cfg(test)]
mod tests;
