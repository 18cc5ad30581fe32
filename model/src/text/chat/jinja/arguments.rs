//! Binds a call's arguments as Python does: each by position or by name.

use minijinja::value::{Kwargs, from_args};
use minijinja::{Error, ErrorKind, Value};

use super::invalid;

/// One parameter of a call; `None` if no argument was given for it.
#[derive(Default)]
pub(super) struct Argument(pub Option<Value>);

pub(super) fn bind<const N: usize>(args: &[Value], names: [&str; N]) -> Result<[Argument; N], Error> {
    let (positional, named): (&[Value], Kwargs) = from_args(args)?;
    if positional.len() > N {
        return Err(ErrorKind::TooManyArguments.into());
    }
    let mut bound = names.map(|_| Argument::default());
    for (index, name) in names.into_iter().enumerate() {
        bound[index].0 = match positional.get(index) {
            None if named.has(name) => Some(named.get(name)?),
            given => given.cloned(),
        };
    }
    named.assert_all_used()?;
    Ok(bound)
}

impl Argument {
    /// The value, unless it is absent or `None`.
    pub fn value(&self) -> Option<&Value> {
        self.0.as_ref().filter(|value| !value.is_none())
    }

    pub fn required(&self) -> Result<&Value, Error> {
        self.0.as_ref().ok_or_else(|| ErrorKind::MissingArgument.into())
    }

    pub fn is_true(&self) -> bool {
        self.value().is_some_and(Value::is_true)
    }

    pub fn text(&self) -> Result<Option<&str>, Error> {
        self.value().map(text).transpose()
    }

    pub fn required_text(&self) -> Result<&str, Error> {
        text(self.required()?)
    }

    pub fn integer(&self) -> Result<Option<i64>, Error> {
        let integer = |value: &Value| value.as_i64().ok_or_else(|| mistyped("an integer", value));
        self.value().map(integer).transpose()
    }

    /// The integer value, with a negative one clamped to 0, or `default` if it is absent.
    pub fn size_or(&self, default: usize) -> Result<usize, Error> {
        Ok(self.integer()?.map_or(default, |size| usize::try_from(size).unwrap_or(0)))
    }

    /// A maximum count, which is unlimited if it is absent or negative.
    pub fn limit(&self) -> Result<usize, Error> {
        Ok(self.integer()?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX))
    }
}

pub(super) fn text(value: &Value) -> Result<&str, Error> {
    value.as_str().ok_or_else(|| mistyped("a string", value))
}

fn mistyped(expected: &str, value: &Value) -> Error {
    invalid(format!("expected {expected}, got {}", value.kind()))
}
