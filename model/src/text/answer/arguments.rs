//! Recovers the JSON types of tool arguments that are written as text between tags, and preserves integers that a
//! [`Value`] would round.

use serde_json::Value;

use super::growing::whole_json;
use crate::text::json_schema::Values;

/// Converts a value written between tags to JSON. Only the schema can tell whether text such as `42` is a string or a
/// number.
pub(super) fn tagged_value(text: &str, allowed: &Values) -> String {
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
