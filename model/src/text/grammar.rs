//! Structured output: constrains a completion to a JSON schema, a regular expression, a grammar or tool calls.
//!
//! [`Grammars`] is the vocabulary as `llguidance` reads it, and [`Constraint`] is one completion's state in its
//! grammar. Invariant: every token that [`Constraint::allowed`] allows can be continued to a valid output, and the
//! completion can end only when its output is valid. A completion can end inside its reasoning only after a complete
//! tool call. An invalid [`Form`] is refused with the cause. Schema keywords that cannot be enforced are left out, and
//! [`Form::try_unenforced`] lists them.
//!
//! The module does not use logits, so masks can be computed during the forward pass.

mod branch;
mod callable;
mod calls;
mod constraint;
mod gate;
mod gbnf;
mod limits;
mod preamble;
mod schema;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::thread;

use branch::{Branch, Kind};
use callable::NameFilter;
use calls::Style;
use coel_kernels::tally::{Tallied, Tally};
pub use constraint::{Allowed, Constraint};
use llguidance::api::{GrammarInit, TopLevelGrammar};
use llguidance::toktrie::{ApproximateTokEnv, InferenceCapabilities, TokEnv, TokRxInfo, TokTrie};
use llguidance::{Logger, Matcher, ParserFactory, panic_utils};
pub use schema::is_assertion;
use serde_json::{Value, json};

use crate::text::answer::{CallFormat, opens_call};
use crate::text::markup::{Markers, deepseek, minimax};
use crate::text::tokenizer::Tokenizer;

/// The maximum [`Form::length`].
pub const FORM_BYTES_MAX: usize = 256 << 10;
/// Maximum number of properties in the schemas of one form. Compile time is quadratic in their number.
pub const PROPERTIES_MAX: usize = 10_000;
/// Maximum number of optional properties of one object. The time to compute a token mask is quadratic in their number.
pub const OPTIONAL_PROPERTIES_MAX: usize = 1000;
/// Multiplier for llguidance's default limits on parser items, which allow only 500 optional properties in an object.
/// It raises them enough for [`OPTIONAL_PROPERTIES_MAX`].
const SCHEMA_WORK_FACTOR: usize = 4;
/// GBNF is parsed character by character, so one mask may take this many times llguidance's usual work.
const GBNF_WORK_FACTOR: usize = 100;
/// Stack size of the compiler's thread. The compiler recurses once for each rule that refers to another. Only the stack
/// pages that are actually used take memory.
const COMPILER_STACK_BYTES: usize = 1 << 30;
/// Tokens of this length or longer do not fit the vocabulary's trie, and are never used in constrained output.
const TOO_LONG_TOKEN_BYTES: usize = 512;

/// A structured output format.
#[derive(Debug, Clone, PartialEq)]
pub enum Form {
    /// JSON of this schema.
    Json(Value),
    /// The whole output matches this regular expression.
    Regex(String),
    /// A context-free grammar in the dialect of Lark that `llguidance` reads, or in llama.cpp's GBNF.
    Lark(String),
    /// One call to any of `tools`, or one or more if `several` is set. Calls use the model's format if it is known, and
    /// the Hermes format otherwise.
    Calls {
        /// Names and schemas of the arguments.
        tools: Vec<(String, Value)>,
        several: bool,
    },
}

/// A format that cannot be enforced, or output that has violated it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GrammarError(String);

impl GrammarError {
    /// The error for a compiler that has panicked or could not start.
    pub fn compiler_failed() -> Self {
        Self("its compiler has failed".into())
    }

    /// Converts an error message of llguidance's compiler or parser.
    fn from_llguidance(error: &str) -> Self {
        let error = error.trim_end().trim_end_matches("<non-verbose/>").trim_end();
        Self(if error.starts_with("NoExtension") {
            "no text matches it".into()
        } else {
            limits::explain(error).unwrap_or(error).into()
        })
    }
}

/// The prompt of a chat reply, which determines the reply's preamble.
#[derive(Clone, Copy)]
pub(crate) struct ChatPrompt<'a> {
    pub tokens: &'a [u32],
    pub tokenizer: &'a Tokenizer,
}

impl Form {
    /// The length of its definition, in bytes.
    pub fn length(&self) -> usize {
        let schema = |schema: &Value| schema.to_string().len();
        match self {
            Self::Json(json) => schema(json),
            Self::Regex(text) | Self::Lark(text) => text.len(),
            Self::Calls { tools, .. } => tools.iter().map(|(name, arguments)| name.len() + schema(arguments)).sum(),
        }
    }

    /// # Errors
    /// If the form exceeds [`FORM_BYTES_MAX`] or [`PROPERTIES_MAX`].
    pub fn check_size(&self) -> Result<(), GrammarError> {
        let properties = match self {
            Self::Json(schema) => count_properties(schema),
            Self::Regex(_) | Self::Lark(_) => 0,
            Self::Calls { tools, .. } => tools.iter().map(|(_, schema)| count_properties(schema)).sum(),
        };
        for (count, most, unit) in
            [(self.length(), FORM_BYTES_MAX, "bytes"), (properties, PROPERTIES_MAX, "properties")]
        {
            if count > most {
                let size = match self.count_choices() {
                    Some(choices @ 2..) => {
                        format!("its {choices} choices have {count} {unit} with quotes and separators")
                    }
                    _ => format!("it has {count} {unit}"),
                };
                return Err(GrammarError(format!("{size}, and the limit is {most}")));
            }
        }
        Ok(())
    }

    /// A form that allows exactly one of these texts.
    pub fn choice<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        Self::Lark(format!("start: {}", texts.into_iter().map(lark_string).collect::<Vec<_>>().join(" | ")))
    }

    /// A form that requires calls to `tools`, which are in OpenAI's format. `None` if there are no tools.
    pub fn calls<'a>(tools: impl IntoIterator<Item = &'a Value>, several: bool) -> Option<Self> {
        let call = |tool: &Value| {
            let function = &tool["function"];
            let schema = function.get("parameters").filter(|schema| !schema.is_null());
            Some((function["name"].as_str()?.to_owned(), schema.cloned().unwrap_or_else(|| json!({"type": "object"}))))
        };
        let tools: Vec<_> = tools.into_iter().filter_map(call).collect();
        (!tools.is_empty()).then_some(Self::Calls { tools, several })
    }

    /// These calls, with `loosen` applied to the schema of each tool that is not among the `strict` ones.
    fn loosened(&self, strict: &[String], loosen: impl Fn(&Value) -> Value) -> Self {
        let Self::Calls { tools, several } = self else { return self.clone() };
        let tool = |(name, schema): &(String, Value)| {
            (name.clone(), if strict.contains(name) { schema.clone() } else { loosen(schema) })
        };
        Self::Calls { tools: tools.iter().map(tool).collect(), several: *several }
    }

    /// The number of texts, if this is a [`choice`](Self::choice).
    fn count_choices(&self) -> Option<usize> {
        let Self::Lark(grammar) = self else { return None };
        let mut rest = grammar.strip_prefix("start: ")?;
        // Each round reads one string literal, and the separator after it.
        let mut count = 1;
        loop {
            let mut texts = serde_json::Deserializer::from_str(rest).into_iter::<String>();
            texts.next()?.ok()?;
            let after = &rest[texts.byte_offset()..];
            if after.is_empty() {
                return Some(count);
            }
            rest = after.strip_prefix(" | ")?;
            count += 1;
        }
    }

    /// The schema keywords that output of this form may violate, by path: `schema.properties.tags.uniqueItems`, or
    /// `tools.NAME.properties.path.format`. This call takes as long as compiling the form.
    ///
    /// # Errors
    /// If the form is too large or has an invalid schema.
    pub fn try_unenforced(&self) -> Result<Vec<String>, GrammarError> {
        self.check_size()?;
        let schemas: Vec<_> = match self {
            Self::Regex(_) | Self::Lark(_) => return Ok(Vec::new()),
            Self::Json(schema) => vec![("schema".to_owned(), schema)],
            Self::Calls { tools, .. } => tools.iter().map(|(name, schema)| (format!("tools.{name}"), schema)).collect(),
        };
        let paths = || {
            let mut paths = Vec::new();
            for (prefix, schema) in schemas {
                paths.extend(schema::rewrite(schema)?.unenforced.iter().map(|path| format!("{prefix}.{path}")));
            }
            Ok(paths)
        };
        on_large_stack(paths)
    }

    /// Whether this is a regex or grammar that may describe the reasoning too: it mentions `<think>`, a channel marker
    /// or a token id.
    fn describes_reasoning(&self) -> bool {
        let (Self::Regex(text) | Self::Lark(text)) = self else { return false };
        ["think>", "<[", "<|channel"].iter().any(|part| text.contains(part))
    }
}

/// Whether `value` provably violates `schema`. This call takes as long as compiling the schema.
pub(super) fn violates(schema: &Value, value: &Value) -> bool {
    on_large_stack(|| schema::excludes(schema, value)).unwrap_or(false)
}

/// Counts the properties that a schema declares or requires, at any depth.
fn count_properties(schema: &Value) -> usize {
    match schema {
        Value::Array(items) => items.iter().map(count_properties).sum(),
        Value::Object(fields) => {
            let declared = schema["properties"].as_object().map_or(0, serde_json::Map::len);
            let required = schema["required"].as_array().map_or(0, Vec::len);
            declared.max(required) + fields.values().map(count_properties).sum::<usize>()
        }
        _ => 0,
    }
}

/// An estimate of the memory per token of the vocabulary's trie and of the parser's slices of it.
const TRIE_TOKEN_BYTES: usize = 128;

/// Compiles forms for one vocabulary.
pub(crate) struct Grammars {
    factory: ParserFactory,
    tokens: Arc<Tokens>,
}

/// The vocabulary.
struct Tokens {
    environment: TokEnv,
    _tries: Tally,
    /// The tokens that contain `>`. Only these can complete a reasoning tag.
    closing: Vec<u32>,
    /// The tokens that consist only of line breaks, each with its number of line breaks.
    line_breaks: Vec<(u32, usize)>,
    markers: Option<Markers>,
}

impl Tokens {
    fn trie(&self) -> &TokTrie {
        self.environment.tok_trie()
    }

    /// A marker of the model's markup, in Lark's syntax.
    fn marker(&self, name: &str) -> String {
        let id = self.markers.as_ref().and_then(|markers| markers.id(name));
        id.map_or_else(|| lark_string(name), |id| format!("<[{id}]>"))
    }

    /// Whether a token is the marker of a call, which a model may write before it has closed its reasoning.
    fn opens_call(&self, token: u32) -> bool {
        let marker = self.markers.as_ref().and_then(|markers| markers.name(token));
        matches!(marker, Some(deepseek::OPEN_CALLS | minimax::OPEN_CALLS)) || opens_call(self.text(token))
    }

    /// The bytes of a token in the trie, where a special token has a prefix.
    fn bytes(&self, token: u32) -> &[u8] {
        if (token as usize) < self.trie().vocab_size() { self.trie().token(token) } else { &[] }
    }

    /// The [`bytes`](Self::bytes) of a sequence of texts and markers.
    fn spell(&self, parts: &[&str]) -> Vec<u8> {
        let id = |name: &str| self.markers.as_ref().and_then(|markers| markers.id(name));
        parts.iter().flat_map(|part| id(part).map_or(part.as_bytes(), |id| self.bytes(id))).copied().collect()
    }

    /// The bytes that a token adds to the text.
    fn text(&self, token: u32) -> &[u8] {
        let bytes = self.bytes(token);
        let is_special = bytes.len() > 1 && bytes[0] == TokTrie::SPECIAL_TOKEN_MARKER;
        if is_special { &[] } else { bytes }
    }
}

impl gbnf::Vocabulary for Tokens {
    fn size(&self) -> u32 {
        self.trie().vocab_size() as u32
    }

    fn token(&self, text: &str) -> Option<u32> {
        let special = [&[TokTrie::SPECIAL_TOKEN_MARKER], text.as_bytes()].concat();
        self.trie().token_id(&special).or_else(|| self.trie().token_id(text.as_bytes()))
    }

    fn ends(&self) -> &[u32] {
        self.trie().eos_tokens()
    }
}

impl Grammars {
    /// The tokenizer must have an end-of-text token.
    pub fn new(tokenizer: &Tokenizer) -> Result<Self, GrammarError> {
        let ends: Vec<_> = tokenizer.eos_tokens().filter(|token| (*token as usize) < tokenizer.vocab_size()).collect();
        let end = *ends.first().ok_or_else(|| {
            GrammarError("the model has no end-of-text token, which structured output needs in order to end".into())
        })?;
        let markers = tokenizer.markers().cloned();
        let word = |token| {
            let bytes = tokenizer.token_bytes(token);
            let is_marker = markers.as_ref().is_some_and(|markers| markers.name(token).is_some());
            // Treat end tokens as special, because one that matched as text could end the output in the middle of a
            // string. Single-byte tokens are exempt, since the parser needs them to spell literals.
            let is_end = tokenizer.is_eos(token) && bytes.len() > 1;
            if bytes.len() >= TOO_LONG_TOKEN_BYTES {
                Vec::new()
            } else if tokenizer.is_special(token) || is_marker || is_end {
                // This byte never occurs in UTF-8, so no text matches a special token.
                [&[TokTrie::SPECIAL_TOKEN_MARKER], bytes].concat()
            } else {
                bytes.to_vec()
            }
        };
        let size = tokenizer.vocab_size() as u32;
        let words: Vec<_> = (0..size).map(word).collect();
        let trie = TokTrie::from(&TokRxInfo::new(size, end), &words).with_eos_tokens(&ends);
        let environment: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
        let mut factory = ParserFactory::new_simple(&environment).map_err(|error| GrammarError(error.to_string()))?;
        factory.quiet();
        let closing = (0..size).filter(|token| words[*token as usize].contains(&b'>')).collect();
        let are_breaks = |word: &[u8]| !word.is_empty() && word.iter().all(|byte| *byte == b'\n');
        let line_breaks = (0..).zip(&words).filter(|(_, word)| are_breaks(word)).map(|(id, word)| (id, word.len()));
        let tries = Tally::new(Tallied::Text, words.len() * TRIE_TOKEN_BYTES);
        let tokens = Tokens { environment, _tries: tries, closing, line_breaks: line_breaks.collect(), markers };
        Ok(Self { factory, tokens: Arc::new(tokens) })
    }

    #[cfg(test)]
    pub fn constrain(&self, form: &Form) -> Result<Constraint, GrammarError> {
        self.constrain_with(form, CallFormat::default(), None)
    }

    /// Compiles `form` into the constraint for a new completion. `chat` is set for a chat reply.
    pub(crate) fn constrain_with(
        &self,
        form: &Form,
        format: CallFormat,
        chat: Option<ChatPrompt<'_>>,
    ) -> Result<Constraint, GrammarError> {
        Ok(Constraint::new(vec![self.branch(form, format, chat, false)?], self.tokens.clone()))
    }

    /// The constraint for a chat reply that either matches `answer` or consists of `calls`. If the tools' schemas
    /// cannot be compiled, only the names of their arguments are enforced, except for the `strict` tools.
    pub(crate) fn constrain_either(
        &self,
        answer: &Form,
        calls: &Form,
        strict: &[String],
        format: CallFormat,
        chat: ChatPrompt<'_>,
    ) -> Result<Constraint, GrammarError> {
        let branch = |form: &Form| self.branch(form, format, Some(chat), true);
        let answer = branch(answer)?;
        let calls = branch(calls).or_else(|_| branch(&calls.loosened(strict, calls::outline)));
        let calls = calls.map_err(|error| GrammarError(format!("the request's tools cannot be compiled: {error}")))?;
        Ok(Constraint::new(vec![answer, calls], self.tokens.clone()))
    }

    /// The constraint for a chat reply that is free until it begins `calls`, and again after the name of a tool that is
    /// not `strict`.
    pub(crate) fn constrain_strict_calls(
        &self,
        calls: &Form,
        strict: &[String],
        format: CallFormat,
    ) -> Result<Constraint, GrammarError> {
        // The grammar follows a call of another tool only up to its name. Any property lets its arguments begin.
        let loosen = |_: &Value| json!({"type": "object", "properties": {"_": true}});
        let others: Vec<_> = match calls {
            Form::Calls { tools, .. } => {
                tools.iter().map(|(name, _)| name).filter(|name| !strict.contains(name)).cloned().collect()
            }
            _ => Vec::new(),
        };
        let branch = self.branch(&calls.loosened(strict, loosen), format, None, true)?;
        Ok(Constraint::new(vec![branch.with_gate(strict, &others, format)], self.tokens.clone()))
    }

    /// The constraint for a free reply to `prompt` that may call only the tools with these `names`.
    pub(crate) fn restrict_calls(&self, names: &[String], format: CallFormat, prompt: &[u32]) -> Constraint {
        Constraint::filtering(NameFilter::new(names, format, prompt, self.tokens.clone()), self.tokens.clone())
    }

    /// Compiles one alternative of a constraint. `is_optional` is set if the reply may take another one instead.
    fn branch(
        &self,
        form: &Form,
        format: CallFormat,
        chat: Option<ChatPrompt<'_>>,
        is_optional: bool,
    ) -> Result<Branch, GrammarError> {
        form.check_size()?;
        // Optional calls without a prompt are those behind a gate.
        let has_unmarked = is_optional && chat.is_none();
        let style = Style { format, is_json_only: false, has_channel: false, is_optional, has_unmarked };
        let preamble = chat.and_then(|chat| preamble::grammar(form, style, chat, &self.tokens));
        let style = Style { has_channel: preamble.is_some(), ..style };
        let compile = |form: &Form, style| {
            let matcher = on_large_stack(|| self.compile(form, style))?;
            matcher.get_error().map_or(Ok(matcher), |error| Err(GrammarError::from_llguidance(&error)))
        };
        let matcher = match compile(form, style) {
            // Fall back to JSON arguments. The native syntax compiles parts of a schema separately, and a part can fail
            // alone yet compile within the whole, such as an optional property that allows no value.
            Err(_) if has_own_syntax(format) && matches!(form, Form::Calls { .. }) => {
                compile(form, Style { is_json_only: true, ..style })
            }
            compiled => compiled,
        }?;
        let kind = if matches!(form, Form::Calls { .. }) { Kind::Calls } else { Kind::Answer };
        let branch = Branch::new(kind, matcher, self.tokens.clone(), form.describes_reasoning());
        Ok(match preamble {
            Some((grammar, role)) => branch.with_preamble(compile(&Form::Lark(grammar), style)?, role),
            None => branch,
        })
    }

    fn compile(&self, form: &Form, style: Style) -> Result<Matcher, GrammarError> {
        let (grammar, work_factor) = match form {
            Form::Json(schema) => {
                (TopLevelGrammar::from_json_schema(schema::rewrite(schema)?.schema), SCHEMA_WORK_FACTOR)
            }
            Form::Regex(regex) => (TopLevelGrammar::from_regex(regex), 1),
            // As one terminal, the choices share a prefix tree in the lexer and take a single item of the parser.
            Form::Lark(grammar) if form.count_choices().is_some() => {
                (TopLevelGrammar::from_lark(grammar.replacen("start:", "start: CHOICE\nCHOICE:", 1)), 1)
            }
            Form::Lark(grammar) if gbnf::is_gbnf(grammar) => {
                (TopLevelGrammar::from_lark(gbnf::to_lark(grammar, &*self.tokens)?), GBNF_WORK_FACTOR)
            }
            Form::Lark(grammar) => (TopLevelGrammar::from_lark(grammar.clone()), 1),
            Form::Calls { tools, several } => {
                (TopLevelGrammar::from_lark(calls::grammar(tools, *several, style, &self.tokens)?), SCHEMA_WORK_FACTOR)
            }
        };
        let limits = limits::for_form(form.length(), work_factor);
        let grammar = GrammarInit::Serialized(grammar);
        let capabilities = InferenceCapabilities::default();
        // Schemas are untrusted, so a panic in the compiler fails only this request.
        let parser = || self.factory.create_parser_from_init_ext(grammar, Logger::new(0, 0), capabilities, limits);
        Ok(Matcher::new(panic_utils::catch_unwind(AssertUnwindSafe(parser))))
    }
}

/// Whether a format writes arguments in another syntax than JSON.
fn has_own_syntax(format: CallFormat) -> bool {
    use CallFormat::{Dsml, Gemma, Hy3, Keyed, MiniMax, Tagged};
    matches!(format, Tagged | Keyed { .. } | Gemma | Hy3 | MiniMax | Dsml(_))
}

/// Runs `work` on a thread with a stack of [`COMPILER_STACK_BYTES`]. Fails if that thread cannot start, or panics.
fn on_large_stack<T: Send>(work: impl FnOnce() -> Result<T, GrammarError> + Send) -> Result<T, GrammarError> {
    let done = thread::scope(|scope| {
        let compiler = thread::Builder::new().stack_size(COMPILER_STACK_BYTES).spawn_scoped(scope, work);
        compiler.map(thread::ScopedJoinHandle::join)
    });
    let Ok(Ok(result)) = done else { return Err(GrammarError::compiler_failed()) };
    result
}

/// A string literal in Lark's syntax, which is JSON's except that DEL must be escaped.
fn lark_string(text: &str) -> String {
    Value::from(text).to_string().replace('\x7f', r"\u007f")
}

#[cfg(test)]
mod tests;
