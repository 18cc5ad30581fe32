//! The Jinja environment of Hugging Face transformers, on top of `minijinja`.
//!
//! transformers renders with Jinja2 in an immutable sandbox, so templates depend on Python's behaviour. The submodules
//! override `minijinja` where it differs. A template is untrusted: it sees only its variables, and runs in the
//! `sandbox`.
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
mod sandbox;
mod source;
mod values;

use std::collections::BTreeSet;

use chrono::NaiveDateTime;
use coel_weights::{input::bytes::too_long, model_files::limits::TEMPLATE_BYTES_MAX};
use globals::Refusal;
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, Value, context, syntax::SyntaxConfig};
pub(super) use printing::json_text;
use sandbox::Limits;
pub(crate) use sandbox::as_one_request;
pub(super) use values::from_json;

use super::ChatError;

/// The template's name in errors.
const NAME: &str = "chat_template";
/// The error for a panic, which `minijinja` has on some templates, such as one with `continue` inside `with`.
const PANICKED: &str = "the template engine has failed";

/// A compiled template.
pub(super) struct Program {
    environment: Environment<'static>,
    words: BTreeSet<String>,
}

impl Program {
    pub fn compile(source: &str) -> Result<Self, Error> {
        if source.len() > TEMPLATE_BYTES_MAX {
            return Err(invalid(too_long(TEMPLATE_BYTES_MAX as u64).to_string()));
        }
        sandbox::on_own_stack(|| Self::compile_here(source)).unwrap_or_else(|| Err(invalid(PANICKED)))
    }

    fn compile_here(source: &str) -> Result<Self, Error> {
        let source::Adapted { source, words } = source::adapt(source);
        let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?;
        let source = sandbox::guarded_source(&source, NAME, &syntax)?;
        let mut environment = Environment::new();
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_formatter(|output, state, value| {
            let text = printing::str(state, value)?;
            sandbox::write(text.len())?;
            Ok(output.write_str(&text)?)
        });
        environment.set_unknown_method_callback(methods::call);
        globals::add_to(&mut environment);
        filters::add_to(&mut environment);
        predicates::add_to(&mut environment);
        sandbox::add_to(&mut environment);
        environment.add_template_owned(NAME, source)?;
        Ok(Self { environment, words })
    }

    /// Whether `word` is one of the template's attribute names or string literals.
    pub fn mentions(&self, word: &str) -> bool {
        self.words.contains(word)
    }

    /// `now` is the local time that `strftime_now` formats.
    pub fn render(&self, variables: Value, now: NaiveDateTime) -> Result<String, ChatError> {
        let limits = Limits::of(&variables);
        self.render_within(variables, now, limits)
    }

    fn render_within(&self, variables: Value, now: NaiveDateTime, limits: Limits) -> Result<String, ChatError> {
        let strftime_now = Value::from_function(move |state: &State, format: &str| {
            reserve(state, format.len() * date::GROWTH_MAX).map(|()| date::strftime(now, format))
        });
        let mut environment = self.environment.clone();
        environment.set_fuel(Some(limits.fuel));
        let template = environment.get_template(NAME).map_err(failure)?;
        let rendered =
            sandbox::run(limits, || template.render(context! { strftime_now, ..variables }).map_err(failure));
        rendered.unwrap_or_else(|| Err(ChatError::Failed(PANICKED.into())))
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

/// Charges fuel and memory for `bytes` before they are allocated.
fn reserve(state: &State, bytes: usize) -> Result<(), Error> {
    state.consume_fuel(bytes as u64 / 64)?;
    sandbox::allocate(bytes)
}
