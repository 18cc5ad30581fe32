//! The Jinja environment of Hugging Face transformers, on top of `minijinja`.
//!
//! transformers renders with Jinja2 in an immutable sandbox, so templates depend on Python's behaviour. The submodules
//! override `minijinja` where it differs. A template is untrusted: it sees only its variables, and runs on a fuel
//! budget.
//!
//! These features are unsupported, and fail with an error:
//!
//! - the filters `random`, `urlize`, `wordwrap` and `xmlattr`
//! - `lipsum` and `{% print %}`
//! - `varargs` and `kwargs` in a macro
//! - `%r` and `!r` in a format
//! - rare `str` methods, such as `encode`
//!
//! Some templates that fail in Jinja2 render here.

mod arguments;
mod date;
mod filters;
mod globals;
mod methods;
mod predicates;
mod printing;
mod source;
mod values;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use chrono::NaiveDateTime;
use minijinja::syntax::SyntaxConfig;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, Value, context};

use super::ChatError;
use globals::Refusal;

pub(super) use printing::json_text;
pub(super) use values::from_json;

/// The minimum fuel (steps) for one rendering. Output and intermediate values cost one step per 64 bytes. Long
/// conversations need about ten thousand steps, and this budget runs out in about a second.
const FUEL: u64 = 2_000_000;
/// Fuel per message and per tool, used if the total exceeds [`FUEL`]. Some templates copy their whole output for each
/// message, and some walk every tool's schema.
const FUEL_PER_ITEM: u64 = 50_000;
const FUEL_MAX: u64 = 16 * FUEL;

/// The template's name in errors.
const NAME: &str = "chat_template";

/// A compiled template.
pub(super) struct Program {
    environment: Environment<'static>,
    words: BTreeSet<String>,
}

impl Program {
    pub fn compile(source: &str) -> Result<Self, Error> {
        let source::Adapted { source, words } = source::adapt(source);
        let mut environment = Environment::new();
        environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_formatter(|output, state, value| Ok(output.write_str(&printing::str(state, value)?)?));
        environment.set_unknown_method_callback(methods::call);
        globals::add_to(&mut environment);
        filters::add_to(&mut environment);
        predicates::add_to(&mut environment);
        environment.add_template_owned(NAME, source)?;
        Ok(Self { environment, words })
    }

    /// Whether `word` is one of the template's attribute names or string literals.
    pub fn mentions(&self, word: &str) -> bool {
        self.words.contains(word)
    }

    /// `now` is the local time that `strftime_now` formats.
    pub fn render(&self, variables: Value, now: NaiveDateTime) -> Result<String, ChatError> {
        let strftime_now = Value::from_function(move |format: &str| date::strftime(now, format));
        let length = |name| variables.get_attr(name).ok().and_then(|items| items.len()).unwrap_or(0);
        let items = length("messages") + length("tools");
        let mut environment = self.environment.clone();
        environment.set_fuel(Some((items as u64 * FUEL_PER_ITEM).clamp(FUEL, FUEL_MAX)));
        let template = environment.get_template(NAME).map_err(failure)?;
        // `minijinja` panics on some templates, such as one with `continue` inside `with`.
        let rendered = catch_unwind(AssertUnwindSafe(|| template.render(context! { strftime_now, ..variables })));
        rendered.map_err(|_| ChatError::Failed("the template engine has failed".into()))?.map_err(failure)
    }
}

/// Distinguishes a `raise_exception`, at any depth, from an error in the template.
fn failure(error: Error) -> ChatError {
    let mut cause: Option<&dyn std::error::Error> = Some(&error);
    while let Some(inner) = cause {
        if let Some(Refusal(message)) = inner.downcast_ref() {
            return ChatError::Refused(message.clone());
        }
        cause = inner.source();
    }
    ChatError::Failed(error.to_string())
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidOperation, message.into())
}

/// Charges fuel for `bytes` of text before they are allocated.
fn reserve(state: &State, bytes: usize) -> Result<(), Error> {
    state.consume_fuel(bytes as u64 / 64)
}
