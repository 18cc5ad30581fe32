//! Reads a JSON object field by field, so that every error names the field, its value and the accepted values.
//!
//! Invariant: an unread field is reported, by [`Fields::finish`] or else in the request's [`Ignored`] list when its
//! object is dropped. `null` counts as absent, as OpenAI's clients expect, and an integer may be written as `256.0`.

use std::fmt::Display;

use serde_json::{Map, Value};

use super::error::ApiError;
use super::ignored::{Entry, Ignored, is_unset};

/// Messages quote at most this many characters of a client's value.
const QUOTED_CHARS_MAX: usize = 60;
/// The prefixes of the text that PowerShell writes for an object or array nested more than two levels deep.
const POWERSHELL_STUBS: [&str; 3] = ["System.Collections.", "System.Object[]", "@{"];

/// The unread fields of an object.
#[derive(Debug)]
pub(super) struct Fields {
    left: Map<String, Value>,
    /// The prefix of field names in messages: empty, or for example `messages[0].`.
    path: String,
    /// Shared by the whole request.
    pub ignored: Ignored,
}

impl Drop for Fields {
    fn drop(&mut self) {
        self.ignored.unread(Some(&self.left), self.path.trim_end_matches('.'), &[]);
    }
}

impl Fields {
    /// Reads a request's body.
    ///
    /// # Errors
    /// 400: with line and column if the body is not JSON, or with the type of the value if it is not an object.
    pub fn parse(body: &[u8]) -> Result<Self, ApiError> {
        Self::of_request(super::json::parse(body)?)
    }

    /// Like [`parse`](Self::parse), for a body that is already a JSON value.
    pub fn of_request(body: Value) -> Result<Self, ApiError> {
        match body {
            Value::Object(left) => Ok(Self { left, path: String::new(), ignored: Ignored::default() }),
            Value::String(text) if text.trim_start().starts_with('{') => {
                Err(ApiError::request("the request body must be a JSON object, but is a string: it was encoded twice"))
            }
            other => Err(ApiError::request(format!("the request body must be a JSON object, but is {}", kind(&other)))),
        }
    }

    /// Reads an object that is nested in a request, at `path`.
    pub fn nested(value: Value, path: &str, ignored: &Ignored) -> Result<Self, ApiError> {
        match value {
            Value::Object(left) => Ok(Self { left, path: format!("{path}."), ignored: ignored.clone() }),
            other => Err(mistyped(path, &other, "an object")),
        }
    }

    /// Takes a field that must be an object.
    pub fn object(&mut self, name: &str) -> Result<Option<Self>, ApiError> {
        self.take(name).map(|value| Self::nested(value, &self.path(name), &self.ignored)).transpose()
    }

    /// The full path of a field.
    pub fn path(&self, name: &str) -> String {
        format!("{}{name}", self.path)
    }

    /// Takes the field's raw value.
    pub fn take(&mut self, name: &str) -> Option<Value> {
        self.left.remove(name).filter(|value| !value.is_null())
    }

    /// A copy of the field's value, or `null` if it is absent. The field stays unread.
    pub fn peek(&self, name: &str) -> Value {
        self.left.get(name).cloned().unwrap_or_default()
    }

    /// The field's value, which stays unread.
    pub fn peek_mut(&mut self, name: &str) -> Option<&mut Value> {
        self.left.get_mut(name)
    }

    /// Takes all unread fields.
    pub fn take_rest(&mut self) -> Map<String, Value> {
        std::mem::take(&mut self.left).into_iter().filter(|(_, value)| !value.is_null()).collect()
    }

    /// The items of an array field, which stays unread.
    pub fn peek_items(&self, name: &str) -> &[Value] {
        self.left.get(name).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    /// The items of an array field, which stays unread and is created if it is absent. `None` if it has another type.
    pub fn items_mut(&mut self, name: &str) -> Option<&mut Vec<Value>> {
        let value = self.left.entry(name).or_insert(Value::Null);
        if value.is_null() {
            *value = Value::Array(Vec::new());
        }
        value.as_array_mut()
    }

    /// Whether the field is present, even if its value is `null`.
    pub fn contains(&self, name: &str) -> bool {
        self.left.contains_key(name)
    }

    pub fn boolean(&mut self, name: &str) -> Result<Option<bool>, ApiError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        value.as_bool().map(Some).ok_or_else(|| mistyped(&self.path(name), &value, "true or false"))
    }

    pub fn string(&mut self, name: &str) -> Result<Option<String>, ApiError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(mistyped(&self.path(name), &other, "a string")),
        }
    }

    /// Takes a number for which `inside` holds. `range` describes that condition for the error.
    pub fn number(&mut self, name: &str, range: &str, inside: impl Fn(f64) -> bool) -> Result<Option<f32>, ApiError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        let path = self.path(name);
        let number = value.as_f64().ok_or_else(|| mistyped(&path, &value, "a number"))?;
        if inside(number) { Ok(Some(number as f32)) } else { Err(outside(&path, &value, range)) }
    }

    /// Takes an integer from `min` to `max`, inclusive.
    pub fn integer(&mut self, name: &str, min: i64, max: i64) -> Result<Option<i64>, ApiError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        let path = self.path(name);
        if !value.is_number() {
            return Err(mistyped(&path, &value, "a whole number"));
        }
        let range = if max == i64::MAX {
            format!("a whole number, at least {min}")
        } else {
            format!("a whole number from {min} to {max}")
        };
        match whole(&value) {
            Some(number) if (min..=max).contains(&number) => Ok(Some(number)),
            _ => Err(outside(&path, &value, &range)),
        }
    }

    /// Refuses a known but unsupported field, unless its value is `harmless`.
    pub fn unsupported(&mut self, name: &str, harmless: impl Fn(&Value) -> bool) -> Result<(), ApiError> {
        match self.take(name) {
            Some(value) if !harmless(&value) => {
                let path = self.path(name);
                let message = format!("`{path}` is not supported ({} was given): leave it out", quote(&value));
                Err(ApiError::unsupported(path, message))
            }
            _ => Ok(()),
        }
    }

    /// Drops fields that were applied by other means.
    pub fn consume(&mut self, names: &[&str]) {
        for name in names {
            self.left.remove(*name);
        }
    }

    /// Drops all fields without reporting them. Use it for an object that is reported as ignored as a whole.
    pub fn discard(&mut self) {
        self.left.clear();
    }

    /// Takes a field and lists it in `coel.ignored` as having no effect, unless its value requests the default
    /// behaviour (`is_default`).
    pub fn no_effect(&mut self, name: &str, is_default: impl Fn(&Value) -> bool) {
        if self.take(name).is_some_and(|value| !is_default(&value)) {
            self.ignored.no_effect(&self.path(name));
        }
    }

    /// Takes these fields, and lists each one that is set in `coel.ignored` as having no effect.
    pub fn labels(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.no_effect(name, is_unset));
    }

    /// The names of the fields that were not read, as they are shown in messages.
    pub fn unknown(mut self) -> Vec<String> {
        let left = std::mem::take(&mut self.left);
        let left = left.iter().filter(|(_, value)| !value.is_null());
        let mut names: Vec<_> = left.map(|(name, _)| self.path(&shorten(name))).collect();
        names.sort();
        names
    }

    /// The entries of `coel.ignored` for the fields that were not read.
    pub fn unknown_entries(self) -> Vec<Entry> {
        self.unknown().into_iter().map(Entry::unknown).collect()
    }

    /// Returns the request's [`unknown`](Self::unknown) fields, followed by the entries added to its [`Ignored`] list.
    /// All nested `Fields` must have been dropped first, so that their unread fields are included.
    pub fn finish(self) -> Vec<Entry> {
        let ignored = self.ignored.clone();
        [self.unknown_entries(), ignored.take()].concat()
    }
}

/// An integer, even if it is written as a float.
pub(super) fn whole(value: &Value) -> Option<i64> {
    if let Some(integer) = value.as_i64() {
        return Some(integer);
    }
    let number = value.as_f64()?;
    // From 2^53 on, an f64 cannot hold every integer.
    let is_exact = number.fract() == 0.0 && number.abs() < 2f64.powi(53);
    is_exact.then_some(number as i64)
}

/// A field of the wrong JSON type.
pub(super) fn mistyped(path: &str, value: &Value, expected: &str) -> ApiError {
    let mut message = format!("`{path}` must be {expected}, but {} was given", kind(value));
    if value.as_str().is_some_and(|text| POWERSHELL_STUBS.iter().any(|stub| text.starts_with(stub))) {
        message.push_str(": PowerShell's ConvertTo-Json has cut it off, so add `-Depth 20`");
    }
    ApiError::field(path, message).code("invalid_type")
}

/// A field of the right type but out of its range.
pub(super) fn outside(path: &str, value: impl Display, range: &str) -> ApiError {
    ApiError::field(path, format!("`{path}` is {}, but must be {range}", shorten(&value.to_string())))
        .code("invalid_value")
}

/// A required field that is absent.
pub(super) fn missing(path: &str, what: &str) -> ApiError {
    ApiError::field(path, format!("`{path}` is required: {what}")).code("missing_required_parameter")
}

/// A value as JSON, shortened for a message.
pub(super) fn quote(value: &Value) -> String {
    shorten(&value.to_string())
}

pub(super) fn shorten(text: &str) -> String {
    match text.char_indices().nth(QUOTED_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}
