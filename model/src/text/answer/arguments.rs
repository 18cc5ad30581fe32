//! Writes tool arguments that are text between tags as JSON of the right type, and preserves integers that a [`Value`]
//! would round.

use serde_json::Value;

use super::checked::escaped;
use super::growing::{Object, may_become_json, whole_json};
use super::outbox::Outbox;
use super::tags::{Syntax, Tag, VALUE};
use crate::text::json_schema::{Document, Values};
use crate::text::tokenizer::BREAK;

/// The source of a value's type.
#[derive(Debug, Clone)]
pub(super) enum Typing {
    /// Its tag says that it is a string.
    Text,
    /// Its tag says that it is JSON.
    Json,
    /// The schema of the argument with this key.
    BySchema(String),
}

/// Writes one value as JSON, from the moment that its type is certain.
#[derive(Debug, Clone)]
pub(super) struct ValueWriter {
    typing: Typing,
    syntax: Syntax,
    kind: Option<Kind>,
    /// The length of the text that has been written.
    written: usize,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    String,
    /// An object or an array.
    Container(Object),
    EndedContainer,
}

impl ValueWriter {
    pub fn new(typing: Typing, syntax: Syntax) -> Self {
        Self { typing, syntax, kind: None, written: 0 }
    }

    /// Writes what is new in `start`, the value so far.
    pub fn write(&mut self, start: &str, parameters: &Value, outbox: &mut Outbox) {
        if self.kind.is_none() {
            self.kind = self.kind_of(start, parameters);
            if matches!(self.kind, Some(Kind::String)) {
                outbox.write("\"");
            }
        }
        let new = start.get(self.written..).unwrap_or_default();
        match &mut self.kind {
            Some(Kind::String) => {
                outbox.write(&escaped(new));
                self.written += new.len();
            }
            Some(Kind::Container(object)) => {
                let (piece, rest) = object.read(new);
                outbox.write(&piece);
                self.written += new.len() - rest.map_or(0, str::len);
                if object.is_complete() {
                    self.kind = Some(Kind::EndedContainer);
                }
            }
            Some(Kind::EndedContainer) | None => {}
        }
    }

    /// Writes the rest of the whole `value`. Returns false if it is malformed, or is a string that `has_two_readings`.
    pub fn finish(&mut self, value: &str, has_two_readings: bool, parameters: &Value, outbox: &mut Outbox) -> bool {
        self.write(value, parameters, outbox);
        match self.kind {
            Some(Kind::String) => {
                outbox.write("\"");
                !has_two_readings
            }
            Some(Kind::Container(_)) => false,
            Some(Kind::EndedContainer) => self.without_stray_tags(&value[self.written..]).trim().is_empty(),
            None => {
                let allowed = self.allowed(parameters);
                let is_text = allowed.has_type("string") || allowed == Values::NONE;
                let value = if is_text { value } else { self.without_stray_tags(value) };
                let json = tagged_value(&value.replace(BREAK, ""), &allowed);
                outbox.write(&json);
                !(has_two_readings && json.starts_with('"'))
            }
        }
    }

    fn allowed<'a>(&self, parameters: &'a Value) -> Values<'a> {
        match &self.typing {
            Typing::BySchema(key) => Document::new(parameters).argument(key),
            Typing::Text | Typing::Json => Values::ALL,
        }
    }

    /// The kind of every value that begins with `start`, if there is only one and it can be written in pieces.
    fn kind_of(&self, start: &str, parameters: &Value) -> Option<Kind> {
        let allowed = self.allowed(parameters);
        let is_free = [Values::ALL, Values::NONE].contains(&allowed);
        let allows = |types: &[&str]| is_free || types.iter().any(|name| allowed.has_type(name));
        let is_container = start.trim_start().starts_with(['{', '[']);
        let is_typed_as_json = matches!(self.typing, Typing::Json) || !allows(&["string"]);
        if is_container && is_typed_as_json {
            return Some(Kind::Container(Object::default()));
        }
        // No `enum` lists this string, so it is allowed only if every string is.
        let allows_any_string = is_free || allowed.contains(&BREAK.to_string().into());
        let may_be_other = match self.typing {
            Typing::Text => false,
            _ if is_container && !allows(&["array", "object"]) => false,
            _ => allows(&["null", "boolean", "number", "array", "object"]) && may_become_value(start),
        };
        (allows_any_string && !may_be_other).then_some(Kind::String)
    }

    /// A value that cannot be a string, without the tags that the model has repeated around it.
    fn without_stray_tags<'a>(&self, value: &'a str) -> &'a str {
        let value = match self.syntax.tag(value) {
            Ok((Tag::Open { .. }, rest)) => rest,
            _ => value.trim_start().strip_prefix(VALUE.0).unwrap_or(value),
        };
        value.trim_end().strip_suffix(self.syntax.spelling().close).unwrap_or(value)
    }
}

/// Whether a text that begins with `start` may be a JSON value as a whole.
fn may_become_value(start: &str) -> bool {
    let listed = format!("[{start}");
    let (json, rest) = Object::default().read(&listed);
    rest.is_none() && may_become_json(&json)
}

/// Converts a value written between tags to JSON. Only the schema can tell whether text such as `42` is a string or a
/// number.
fn tagged_value(text: &str, allowed: &Values) -> String {
    let string = Value::from(text);
    if allowed.lists(&string) {
        return string.to_string();
    }
    if [Values::ALL, Values::NONE].contains(allowed) {
        return whole_json(text).unwrap_or_else(|| string.to_string());
    }
    let json = if allowed.contains(&string) { unambiguous(text, allowed) } else { lenient(text, allowed) };
    json.unwrap_or_else(|| string.to_string())
}

/// Parses `text` as a non-string value, where the schema would also accept it as a string. Succeeds only if the schema
/// allows the value and a chat template would write it this way.
fn unambiguous(text: &str, allowed: &Values) -> Option<String> {
    let json = whole_json(text)?;
    let value: Value = serde_json::from_str(&json).ok()?;
    let is_meant = match &value {
        Value::String(_) => false,
        // A number must round-trip, so that a version such as `3.10` stays a string.
        Value::Number(number) => number.to_string() == text,
        Value::Null | Value::Bool(_) => text.trim() == text,
        Value::Array(_) | Value::Object(_) => true,
    };
    (is_meant && allowed.contains(&value)).then_some(json)
}

/// Parses `text` leniently as JSON, where the schema does not accept it as a string.
fn lenient(text: &str, allowed: &Values) -> Option<String> {
    let word = text.trim().to_ascii_lowercase();
    let json = match word.as_str() {
        "true" | "false" | "null" => Some(word.clone()),
        "" if allowed.contains(&Value::Null) => Some("null".into()),
        // Also accept integers such as `007` and `+7`, which are not valid JSON.
        _ => whole_json(text).or_else(|| Some(word.parse::<i128>().ok()?.to_string())),
    }?;
    // If the schema allows strings, text that matches none of its values stays a string.
    let value: Value = serde_json::from_str(&json).ok()?;
    (allowed.contains(&value) || !allowed.has_type("string")).then_some(json)
}

/// Parses the arguments of an earlier call for a chat template. An integer beyond 64 bits becomes a string of its
/// digits, since a [`Value`] would round it.
///
/// # Errors
/// `json` is not JSON.
pub fn parse_arguments(json: &str) -> serde_json::Result<Value> {
    let value = serde_json::from_str(json)?;
    let mut quoted = String::new();
    let mut rest = json;
    while let Some(start) = rest.find(|next: char| next == '"' || next == '-' || next.is_ascii_digit()) {
        let (before, token) = rest.split_at(start);
        let (token, after) = token.split_at(token_length(token));
        let is_integer = token.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit());
        let is_too_large = is_integer && token.parse::<i64>().is_err() && token.parse::<u64>().is_err();
        let quote = if is_too_large { "\"" } else { "" };
        quoted.extend([before, quote, token, quote]);
        rest = after;
    }
    quoted.push_str(rest);
    if quoted.len() == json.len() { Ok(value) } else { serde_json::from_str(&quoted) }
}

/// The length of the JSON string or number that `json` begins with.
fn token_length(json: &str) -> usize {
    if !json.starts_with('"') {
        return json.find(|next: char| !next.is_ascii_digit() && !"+-.eE".contains(next)).unwrap_or(json.len());
    }
    let mut is_escaped = false;
    for (at, character) in json.char_indices().skip(1) {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => return at + 1,
            _ => {}
        }
    }
    json.len()
}
