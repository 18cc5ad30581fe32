//! Rewrites a reply in a model's [`Markup`] as tagged text, token by token.

use std::mem::{replace, take};

use serde_json::Value;

use super::blocks::Blocks;
use super::gemma_arguments::GemmaArguments;
use super::gemma_unmarked::UnmarkedCall;
use super::{Markup, deepseek, gemma, harmony, hy3, kimi, mistral};
use crate::text::answer::{JsonObject, MALFORMED, RESTART, THOUGHT, WRAPPER};
use crate::text::reasoning::Reasoning;
use crate::text::tokenizer::{BREAK, Tokenizer};

/// The maximum length of a header or a function name. A longer one is shown as text, since the model is not following
/// its format.
const HEADER_BYTES_MAX: usize = 512;
const CLOSE_CALL: &str = "}</tool_call>";
/// The characters that occur in arguments and never before them.
const ARGUMENT_SIGNS: [char; 5] = ['{', '"', '[', '(', '='];

/// The output for one token: first the tags and calls, then the text.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Tags and calls that the reader generated. Stop strings do not apply to them.
    pub structure: String,
    pub text: String,
}

/// The part of the reply that the next token belongs to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Position {
    /// Before the channel of a Harmony message.
    Header,
    Reasoning,
    Text,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Text,
    /// Inside reasoning. Holds its latest characters if they are a prefix of `</think>`.
    Reasoning(String),
    /// The header of a Harmony message so far.
    Header(String),
    /// The label of a Gemma channel so far.
    Label(String),
    /// Text between the calls of Kimi or DeepSeek. It is the name of a call that lacks its opening marker, if the
    /// separator follows.
    BetweenCalls(String),
    /// Text that begins like a call of Gemma. It is one that lacks its opening marker, if the closing one follows.
    Unmarked(UnmarkedCall),
    /// A call's text before its arguments.
    Name(String),
    /// The body of a Harmony call so far. The state changes to `Json` if it starts with `{`.
    Body(String),
    Json(JsonObject),
    Gemma(GemmaArguments),
    /// Between JSON arguments and the end of the call.
    Called {
        /// Whether the arguments have ended before the model meant them to.
        is_malformed: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Reader {
    markup: Markup,
    state: State,
    /// The output that has not been returned yet.
    output: Output,
    /// Whether anything but white space has been returned.
    has_output: bool,
    /// Whether the last Harmony message was text.
    follows_text: bool,
    /// For the formats that use `invoke` tags. These formats do not use `state`.
    blocks: Option<Blocks>,
    /// The reasoning that the model itself puts between `<think>` tags.
    thinking: Reasoning,
    /// Whether a call has ended that reasoning, and its `</think>` may still come.
    is_interrupted: bool,
}

impl Reader {
    /// A reader for the reply to `prompt`. `None` if the model has no [`Markup`].
    pub fn after(prompt: &[u32], tokenizer: &Tokenizer) -> Option<Self> {
        let markers = tokenizer.markers()?;
        let new = |state| Self {
            markup: markers.markup,
            state,
            output: Output::default(),
            has_output: false,
            follows_text: false,
            blocks: Blocks::new(markers.markup),
            thinking: Reasoning::Over,
            is_interrupted: false,
        };
        let mut markers_from_end = (0..prompt.len()).rev().filter_map(|at| Some((at, markers.name(prompt[at])?)));
        let start = match markers.markup {
            Markup::Harmony => markers_from_end.find(|(_, marker)| *marker == harmony::START),
            Markup::Gemma => markers_from_end.next().filter(|(_, marker)| *marker == gemma::OPEN_CHANNEL),
            Markup::Mistral => markers_from_end.next().filter(|(_, marker)| *marker == mistral::OPEN_THOUGHT),
            Markup::Hy3 => markers_from_end.next().filter(|(_, marker)| *marker == hy3::OPEN_THOUGHT),
            Markup::DeepSeek => None,
            Markup::Kimi | Markup::MiniMax | Markup::Dsml(_) => {
                return Some(Self { thinking: thinking_after(prompt, tokenizer), ..new(State::Text) });
            }
        };
        // Replay the prompt from the marker that opens its last part, and keep only the resulting state.
        let mut replay = new(State::Text);
        for &token in start.map_or(&[][..], |(at, _)| &prompt[at..]) {
            replay.push(&tokenizer.token_text(token), markers.name(token));
        }
        let mut reader = new(replay.state);
        if reader.position() == Position::Reasoning {
            reader.output.structure.push_str(THOUGHT.0);
        }
        Some(reader)
    }

    pub fn position(&self) -> Position {
        match self.state {
            State::Header(_) => Position::Header,
            State::Reasoning(_) | State::Label(_) => Position::Reasoning,
            _ => Position::Text,
        }
    }

    /// Reads one token. `marker` is its name if it is a control token of the markup.
    pub fn push(&mut self, text: &str, marker: Option<&str>) -> Output {
        let is_outside_call = matches!(self.state, State::Text | State::BetweenCalls(_))
            && self.blocks.as_ref().is_none_or(Blocks::is_outside);
        match (marker, &mut self.blocks) {
            // Drop the model's own `</think>`, since one was emitted when a call interrupted the reasoning.
            (None, _) if self.is_interrupted && text == THOUGHT.1 && is_outside_call => self.is_interrupted = false,
            (_, Some(blocks)) => {
                let Output { structure, text } = blocks.push(text, marker);
                if !structure.is_empty() && !self.markup.interrupting().is_empty() {
                    self.interrupt_thinking();
                }
                self.output.structure.push_str(&structure);
                self.output.text = text;
            }
            (Some(marker), None) => self.read_marker(marker),
            (None, None) => self.read_text(text),
        }
        let output = take(&mut self.output);
        self.thinking = self.thinking.after(output.text.as_bytes());
        self.has_output |= !output.structure.is_empty() || !output.text.trim().is_empty();
        output
    }

    /// Returns the buffered output at the end of the reply. A call that was cut off stays incomplete.
    pub fn finish(&mut self) -> Output {
        match &self.state {
            State::Header(_) | State::BetweenCalls(_) | State::Called { .. } => self.close(),
            State::Gemma(arguments) if arguments.has_ended() || arguments.is_malformed() => self.close(),
            State::Unmarked(call) => self.output.text.push_str(&call.text()),
            State::Name(text) | State::Body(text) => self.output.text.push_str(text),
            _ => {}
        }
        self.state = State::Text;
        self.output.text.extend(self.blocks.as_mut().map(Blocks::finish));
        take(&mut self.output)
    }

    fn interrupt_thinking(&mut self) {
        if let Reasoning::Open(_) = replace(&mut self.thinking, Reasoning::Over) {
            self.output.structure.push_str(THOUGHT.1);
            self.is_interrupted = true;
        }
    }

    fn read_marker(&mut self, marker: &str) {
        if self.markup.interrupting().contains(&marker) {
            self.interrupt_thinking();
        }
        if let (gemma::CLOSE_CALL, State::Unmarked(call)) = (marker, &mut self.state)
            && call.has_ended()
        {
            let call = take(call);
            self.read_as_marked(call);
        }
        match (marker, &mut self.state) {
            (harmony::CHANNEL | harmony::CONSTRAIN, State::Header(header)) => header.extend([" ", marker, " "]),
            (harmony::MESSAGE, State::Header(header)) => {
                let header = take(header);
                self.open_message(&header);
            }
            (gemma::QUOTE, State::Gemma(arguments)) => arguments.quote(&mut self.output.structure),
            (gemma::QUOTE, State::Unmarked(call)) => {
                if !call.quote() {
                    self.close();
                }
            }
            (deepseek::SEPARATOR | kimi::SEPARATOR | mistral::SEPARATOR, State::Name(name)) => name.push(' '),
            (deepseek::SEPARATOR | kimi::SEPARATOR, State::BetweenCalls(name)) => {
                self.state = State::Name(format!("{name} "));
            }
            // In any other state, these markers are ignored.
            (
                harmony::CONSTRAIN
                | harmony::MESSAGE
                | gemma::QUOTE
                | deepseek::SEPARATOR
                | kimi::SEPARATOR
                | mistral::SEPARATOR,
                _,
            ) => {}
            _ => {
                self.close();
                self.state = match marker {
                    harmony::START | harmony::END => State::Header(String::new()),
                    harmony::CHANNEL => State::Header(format!("{marker} ")),
                    gemma::OPEN_CHANNEL => {
                        self.open_reasoning();
                        State::Label(String::new())
                    }
                    hy3::OPEN_CALL
                    | hy3::CLOSE_CALL
                    | hy3::OPEN_KEY
                    | hy3::CLOSE_KEY
                    | hy3::OPEN_VALUE
                    | hy3::CLOSE_VALUE => {
                        self.output.structure.push_str(&marker.replace(hy3::SUFFIX, ""));
                        State::Text
                    }
                    mistral::OPEN_THOUGHT | hy3::OPEN_THOUGHT => {
                        self.open_reasoning();
                        State::Reasoning(String::new())
                    }
                    gemma::OPEN_CALL | deepseek::OPEN_CALL | kimi::OPEN_CALL | mistral::OPEN_CALL => {
                        State::Name(String::new())
                    }
                    deepseek::OPEN_CALLS | deepseek::CLOSE_CALL | kimi::OPEN_CALLS | kimi::CLOSE_CALL => {
                        State::BetweenCalls(String::new())
                    }
                    _ => State::Text,
                };
            }
        }
    }

    /// Reads a call of Gemma as if its opening marker had come before it.
    fn read_as_marked(&mut self, call: UnmarkedCall) {
        self.state = State::Name(call.head);
        self.read_held();
        for text in &call.after_quotes {
            self.read_marker(gemma::QUOTE);
            self.read_text(text);
        }
    }

    fn read_text(&mut self, text: &str) {
        let structure = &mut self.output.structure;
        match &mut self.state {
            State::Text if self.markup == Markup::Gemma && !text.is_empty() && UnmarkedCall::may_begin_with(text) => {
                self.state = State::Unmarked(UnmarkedCall::default());
                self.read_text(text);
            }
            State::Text => self.output.text.push_str(text),
            State::Unmarked(call) => {
                if !call.read(text) {
                    self.output.text.push_str(&call.text());
                    self.state = State::Text;
                }
            }
            // A quote after the arguments shows that one inside a string was not escaped.
            State::Called { is_malformed } => *is_malformed |= text.contains('"'),
            State::Reasoning(tail) => escape_reasoning(text, tail, &mut self.output.text),
            State::Json(object) => {
                let (piece, rest) = object.read(text);
                structure.push_str(&piece);
                if let Some(rest) = rest {
                    self.state = State::Called { is_malformed: !object.is_complete() };
                    self.read_text(rest);
                }
            }
            State::Gemma(arguments) => arguments.read(text, structure),
            State::Header(held)
            | State::Label(held)
            | State::BetweenCalls(held)
            | State::Name(held)
            | State::Body(held) => {
                held.push_str(text);
                self.read_held();
            }
        }
    }

    /// Moves on from a buffering state once the buffered text determines the next state.
    fn read_held(&mut self) {
        match take(&mut self.state) {
            // The label is complete, or the text is not the label after all.
            State::Label(held) if !gemma::LABEL.starts_with(&held) || held == gemma::LABEL => {
                self.state = State::Reasoning(String::new());
                self.read_text(held.strip_prefix(gemma::LABEL).unwrap_or(&held));
            }
            State::Name(held) if held.contains(ARGUMENT_SIGNS) => {
                let (head, arguments) = held.split_at(held.find(ARGUMENT_SIGNS).unwrap_or_default());
                self.open_call(call_name(head, self.markup));
                self.state = match self.markup {
                    _ if !arguments.starts_with('{') => {
                        self.output.structure.push('{');
                        State::Called { is_malformed: true }
                    }
                    Markup::Gemma => State::Gemma(GemmaArguments::default()),
                    _ => State::Json(JsonObject::default()),
                };
                self.read_text(arguments);
            }
            State::Body(held) if held.trim_start().starts_with('{') => {
                self.state = State::Json(JsonObject::default());
                self.read_text(&held);
            }
            // The marker between a call's header and its arguments is missing.
            State::Header(held) if held.split_once('{').is_some_and(|(head, _)| head.contains("to=functions.")) => {
                let (header, arguments) = held.split_at(held.find('{').unwrap_or_default());
                self.open_message(header);
                self.read_text(arguments);
            }
            State::Header(held) if held.len() > HEADER_BYTES_MAX => self.abandon_header(&held),
            State::BetweenCalls(held) | State::Name(held) if held.len() > HEADER_BYTES_MAX => {
                self.output.text.push_str(&held);
            }
            state => self.state = state,
        }
    }

    fn open_message(&mut self, header: &str) {
        let words = || header.split_whitespace();
        let recipient = words().find_map(|word| word.strip_prefix("to=")).filter(|name| !name.is_empty());
        let channel = words().skip_while(|word| *word != harmony::CHANNEL).nth(1);
        self.state = if let Some(recipient) = recipient {
            self.open_call(recipient.strip_prefix("functions.").unwrap_or(recipient));
            State::Body(String::new())
        } else if channel.is_some_and(|channel| channel.starts_with("analysis")) {
            self.open_reasoning();
            State::Reasoning(String::new())
        } else {
            // Commentary without a recipient is meant for the user too.
            if self.follows_text {
                self.output.structure.push_str("\n\n");
            }
            self.follows_text = true;
            State::Text
        };
    }

    /// Handles a header that no message follows. It is shown as text, unless it looks like a truncated header.
    fn abandon_header(&mut self, header: &str) {
        let text = header.strip_prefix("assistant").unwrap_or(header);
        let looks_like_header = text.contains(harmony::CHANNEL) || text.trim_start().starts_with("to=");
        let is_truncated_header = looks_like_header && text.len() <= HEADER_BYTES_MAX / 2;
        if !is_truncated_header {
            self.output.text.push_str(&text.replace(harmony::CHANNEL, ""));
        }
    }

    fn open_reasoning(&mut self) {
        if self.has_output {
            self.output.structure.push(RESTART);
        }
        self.output.structure.push_str(THOUGHT.0);
    }

    fn open_call(&mut self, name: &str) {
        self.output.structure.push_str(&format!("<tool_call>{{\"name\": {}, \"arguments\": ", Value::from(name)));
    }

    /// Ends the current part.
    fn close(&mut self) {
        match take(&mut self.state) {
            State::Text => {}
            State::BetweenCalls(text) | State::Name(text) if text.trim().is_empty() => {}
            State::BetweenCalls(text) => self.output.text.push_str(&text),
            // As structure, it stays ahead of the tags that the marker adds.
            State::Unmarked(call) => {
                self.output.structure.push_str(&call.text());
                self.has_output = true;
            }
            State::Header(header) => self.abandon_header(&header),
            State::Reasoning(_) | State::Label(_) => self.output.structure.push_str(THOUGHT.1),
            State::Name(head) => {
                self.open_call(call_name(&head, self.markup));
                self.output.structure.extend(["{}", CLOSE_CALL]);
            }
            State::Body(body) if body.trim().is_empty() => self.output.structure.extend(["{}", CLOSE_CALL]),
            State::Body(body) => self.output.structure.extend([&Value::from(body).to_string(), CLOSE_CALL]),
            State::Called { is_malformed } => self.close_arguments(is_malformed),
            State::Json(object) => self.close_arguments(object.is_in_string()),
            State::Gemma(arguments) => {
                let is_sound = arguments.finish(&mut self.output.structure);
                self.close_arguments(!is_sound);
            }
        }
    }

    /// Ends a call whose arguments have begun. The parser adds any brackets that are missing.
    fn close_arguments(&mut self, is_malformed: bool) {
        self.output.structure.extend(is_malformed.then_some(MALFORMED));
        self.output.structure.push_str(WRAPPER.1);
    }
}

/// The reasoning state at the end of `prompt`, from the `<think>` tags of its last turn.
fn thinking_after(prompt: &[u32], tokenizer: &Tokenizer) -> Reasoning {
    let mut thinking = Reasoning::Possible(Vec::new());
    for text in prompt.iter().rev().map(|token| tokenizer.token_text(*token)) {
        if text == THOUGHT.1 {
            return Reasoning::Over;
        } else if text == THOUGHT.0 {
            thinking = Reasoning::Open(Vec::new());
        } else if tokenizer.control_names(&text).next().is_some() {
            break;
        }
    }
    thinking
}

/// The name in `functions.NAME:0`, in `call:NAME`, in `NAME`, or in `function NAME` before a code fence.
fn call_name(head: &str, markup: Markup) -> &str {
    if markup == Markup::Kimi {
        let id = head.split_whitespace().next().unwrap_or_default();
        let name = id.trim_end_matches(|last: char| last.is_ascii_digit()).strip_suffix(':').unwrap_or(id);
        return name.strip_prefix(kimi::NAMESPACE).unwrap_or(name);
    }
    let is_fenced = markup == Markup::DeepSeek && head.contains('`');
    let head = head.trim_start().strip_prefix("function").filter(|_| is_fenced).unwrap_or(head);
    let name = head.split('`').next().unwrap_or_default().split_whitespace().last().unwrap_or_default();
    name.strip_prefix(gemma::CALL).unwrap_or(name)
}

/// Copies reasoning to `output`, and inserts a [`BREAK`] into each `</think>` that it mentions, so that the mention
/// does not end the reasoning. The parser removes the break.
fn escape_reasoning(text: &str, tail: &mut String, output: &mut String) {
    for character in text.chars() {
        if character == '<' {
            tail.clear();
        }
        tail.push(character);
        if tail == THOUGHT.1 {
            output.push(BREAK);
        }
        output.push(character);
        if !THOUGHT.1.starts_with(tail.as_str()) {
            tail.clear();
        }
    }
}
