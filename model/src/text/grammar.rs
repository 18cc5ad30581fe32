//! Answers of a given form: a JSON schema, a regular expression, a grammar, or calls of tools.
//!
//! Owns [`Grammars`], which is the vocabulary as `llguidance` reads it, and [`Constraint`], the place of one answer in
//! its grammar. The invariant: a token that [`Constraint::allowed`] allows can be continued to an answer of that form, and the
//! answer can end only where it has the form. A form that cannot be enforced is refused with what is in the way.
//!
//! It deliberately does not know logits: which tokens are allowed can be found while the model computes them.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::thread;

use llguidance::api::TopLevelGrammar;
use llguidance::toktrie::{ApproximateTokEnv, SimpleVob, TokRxInfo, TokTrie};
use llguidance::{Matcher, ParserFactory, panic_utils};
use serde_json::{Value, json};

use crate::text::answer::CallFormat;
use crate::text::tokenizer::Tokenizer;

/// A longer form is refused.
const FORM_BYTES_MAX: usize = 256 << 10;
/// The compiler calls itself once for each rule that leads to another one. Only what it needs of this is touched.
const COMPILER_STACK_BYTES: usize = 1 << 30;
/// Longer tokens are never used in constrained answers; the vocabulary's trie has no room for them.
const TOKEN_BYTES_MAX: usize = 512;

/// The form that an answer must have.
#[derive(Debug, Clone, PartialEq)]
pub enum Form {
    /// JSON of this schema.
    Json(Value),
    /// The whole answer matches this regular expression.
    Regex(String),
    /// A context-free grammar in the dialect of Lark that `llguidance` reads.
    Lark(String),
    /// One call or several of these tools, in the model's format if that is known, and otherwise in that of Hermes.
    Calls {
        /// Names and schemas of the arguments.
        tools: Vec<(String, Value)>,
        several: bool,
    },
}

/// A form that cannot be enforced, or an answer that has left it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GrammarError(String);

impl GrammarError {
    /// What the compiler or the parser says.
    fn told(error: &str) -> Self {
        let error = error.trim_end().trim_end_matches("<non-verbose/>").trim_end();
        Self(if error.starts_with("NoExtension") { "no text has it".into() } else { error.into() })
    }
}

impl Form {
    /// How long its description is, in bytes.
    pub fn length(&self) -> usize {
        let schema = |schema: &Value| schema.to_string().len();
        match self {
            Self::Json(json) => schema(json),
            Self::Regex(text) | Self::Lark(text) => text.len(),
            Self::Calls { tools, .. } => tools.iter().map(|(name, arguments)| name.len() + schema(arguments)).sum(),
        }
    }
}

/// Compiles forms for one vocabulary.
pub struct Grammars(ParserFactory);

/// The tokens that may come next.
#[derive(Debug, Clone)]
pub struct Allowed(SimpleVob);

/// How far an answer is in its grammar.
#[derive(Clone)]
pub struct Constraint(Matcher);

impl Grammars {
    /// For a tokenizer that names an end of text.
    pub fn new(tokenizer: &Tokenizer) -> Result<Self, GrammarError> {
        let ends: Vec<_> = tokenizer.eos_tokens().filter(|token| (*token as usize) < tokenizer.vocab_size()).collect();
        let end = *ends.first().ok_or_else(|| {
            GrammarError("the model has no end-of-text token, which structured output needs in order to end".into())
        })?;
        let word = |token| {
            let bytes = tokenizer.token_bytes(token);
            match (tokenizer.is_special(token), bytes.len()) {
                (_, TOKEN_BYTES_MAX..) => Vec::new(),
                // No text holds this byte, so special tokens are no text.
                (true, _) => [&[TokTrie::SPECIAL_TOKEN_MARKER], bytes].concat(),
                (false, _) => bytes.to_vec(),
            }
        };
        let size = tokenizer.vocab_size() as u32;
        let words: Vec<_> = (0..size).map(word).collect();
        let trie = TokTrie::from(&TokRxInfo::new(size, end), &words).with_eos_tokens(&ends);
        let environment: llguidance::toktrie::TokEnv = Arc::new(ApproximateTokEnv::new(trie));
        let mut factory = ParserFactory::new_simple(&environment).map_err(|error| GrammarError(error.to_string()))?;
        factory.quiet().limits_mut().verbose_errors = false;
        Ok(Self(factory))
    }

    /// The beginning of an answer of this form.
    pub fn constrain(&self, form: &Form) -> Result<Constraint, GrammarError> {
        self.constrain_with(form, CallFormat::default)
    }

    /// The same, with tool calls in the given format.
    pub(crate) fn constrain_with(
        &self,
        form: &Form,
        format: impl FnOnce() -> CallFormat,
    ) -> Result<Constraint, GrammarError> {
        let bytes = form.length();
        if bytes > FORM_BYTES_MAX {
            return Err(GrammarError(format!("it has {bytes} bytes, and {FORM_BYTES_MAX} are the most")));
        }
        let grammar = match form {
            Form::Json(schema) => TopLevelGrammar::from_json_schema(spaced(schema)),
            Form::Regex(regex) => TopLevelGrammar::from_regex(regex),
            Form::Lark(grammar) => TopLevelGrammar::from_lark(grammar.clone()),
            Form::Calls { tools, several } => TopLevelGrammar::from_lark(calls(tools, *several, format())),
        };
        // Schemas come from anywhere, and a fault of their compiler is theirs alone.
        let compile = || Matcher::new(panic_utils::catch_unwind(AssertUnwindSafe(|| self.0.create_parser(grammar))));
        let compiled = thread::scope(|scope| {
            let compiler = thread::Builder::new().stack_size(COMPILER_STACK_BYTES).spawn_scoped(scope, compile);
            compiler.map(thread::ScopedJoinHandle::join)
        });
        let Ok(Ok(matcher)) = compiled else { return Err(GrammarError("its compiler has failed".into())) };
        match matcher.get_error() {
            Some(error) => Err(GrammarError::told(&error)),
            None => Ok(Constraint(matcher)),
        }
    }
}

impl Constraint {
    /// The tokens that may follow those accepted. It may take a millisecond.
    ///
    /// # Errors
    /// A form can be compiled and still be too large to go on with, or have no answer.
    pub fn allowed(&mut self) -> Result<Allowed, GrammarError> {
        self.0.compute_mask_or_eos().map(Allowed).map_err(|error| GrammarError::told(&error.to_string()))
    }

    /// Goes on by a token that was allowed.
    pub fn accept(&mut self, token: u32) -> Result<(), GrammarError> {
        if self.0.is_stopped() {
            return Ok(());
        }
        self.0.consume_token(token).map_err(|error| GrammarError::told(&error.to_string()))
    }
}

impl PartialEq for Allowed {
    /// Equal masks may differ in their padding.
    fn eq(&self, other: &Self) -> bool {
        self.vocab() == other.vocab() && (0..self.vocab()).all(|token| self.contains(token) == other.contains(token))
    }
}

impl Allowed {
    /// Takes every chance from the other tokens.
    pub fn apply(&self, scores: &mut [f32]) {
        for (token, score) in scores.iter_mut().enumerate() {
            if !self.contains(token) {
                *score = f32::NEG_INFINITY;
            }
        }
    }

    /// All or none of `vocab` tokens.
    pub(super) fn uniform(vocab: usize, is_allowed: bool) -> Self {
        Self(if is_allowed { SimpleVob::alloc_ones(vocab) } else { SimpleVob::alloc(vocab) })
    }

    /// `token` must be below [`vocab`](Self::vocab).
    pub(super) fn set(&mut self, token: usize, is_allowed: bool) {
        self.0.set(token, is_allowed);
    }

    pub(super) fn contains(&self, token: usize) -> bool {
        token < self.0.len() && self.0.get(token)
    }

    /// No token from this one on is allowed.
    pub(super) fn vocab(&self) -> usize {
        self.0.len()
    }

    /// The number of allowed tokens.
    pub(super) fn count(&self) -> usize {
        let whole = self.vocab() / 32;
        let in_words: u32 = self.words()[..whole].iter().map(|word| word.count_ones()).sum();
        in_words as usize + (whole * 32..self.vocab()).filter(|token| self.contains(*token)).count()
    }

    /// One bit for each token, the lowest first. Bits beyond the vocabulary mean nothing.
    pub(super) fn words(&self) -> &[u32] {
        self.0.as_slice()
    }
}

/// The schema with the white space that Python writes: a model that may put any amount between two fields may never end.
fn spaced(schema: &Value) -> Value {
    let options = json!({ "whitespace_flexible": false, "item_separator": ", ", "key_separator": ": ",
        "coerce_one_of": true });
    match schema {
        Value::Object(fields) => {
            let mut fields = fields.clone();
            fields.insert("x-guidance".into(), options);
            Value::Object(fields)
        }
        // `true` is the schema of everything.
        Value::Bool(true) => json!({ "x-guidance": options }),
        other => other.clone(),
    }
}

/// The grammar of calls. Each tool's arguments are a schema of their own, whose references stay valid.
fn calls(tools: &[(String, Value)], several: bool, format: CallFormat) -> String {
    let literal = |text: &str| Value::from(text).to_string();
    let (open, separator, close) = match format {
        CallFormat::Hermes => (literal("<tool_call>\n"), "\n</tool_call>\n<tool_call>\n", "\n</tool_call>"),
        CallFormat::List(marker) => (format!("{} \" \"? \"[\"", literal(marker)), ", ", "]"),
    };
    let names: Vec<_> = (0..tools.len()).map(|index| format!("call_{index}")).collect();
    let more = if several { format!("({} call)*", literal(separator)) } else { String::new() };
    let mut grammar = format!("start: {open} call {more} {}\ncall: {}\n", literal(close), names.join(" | "));
    for (name, (tool, schema)) in names.iter().zip(tools) {
        let head = literal(&format!("{{\"name\": {}, \"arguments\": ", literal(tool)));
        grammar.push_str(&format!("{name}: {head} args_{name} \"}}\"\nargs_{name}: %json {}\n", spaced(schema)));
    }
    grammar
}

#[cfg(test)]
mod tests;
