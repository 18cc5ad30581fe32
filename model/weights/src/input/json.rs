//! Parses user-edited JSON files. Errors name the key, the value and the cause, without Rust type names.

use std::borrow::Cow;

use coel_os::text;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Error, Value};
use serde_path_to_error::Segment;

/// The most characters of a value or a line that a message quotes.
const QUOTED_MAX: usize = 60;

/// How much of a file a JSON text is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    File,
    /// One record, whose line in the file the caller reports.
    Record,
}

/// Decodes `bytes` as [`text::decode`] does, and parses them.
pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Error> {
    parse_text(&text::decode(bytes).map_err(Error::custom)?)
}

/// Like [`parse`], for text that is decoded already.
pub fn parse_text<T: DeserializeOwned>(json: &str) -> Result<T, Error> {
    parse_extent(json, Extent::File)
}

/// Like [`parse_text`], for one record of a file. A syntax error on the record's first line has no line number.
pub fn parse_record<T: DeserializeOwned>(json: &str) -> Result<T, Error> {
    parse_extent(json, Extent::Record)
}

fn parse_extent<T: DeserializeOwned>(json: &str, extent: Extent) -> Result<T, Error> {
    let json = &*with_finite_limit(json.trim_start_matches('\u{feff}'));
    serde_json::from_str(json).map_err(|error| {
        // Parse again without a type, to tell a wrong value from wrong syntax.
        Error::custom(match serde_json::from_str(json) {
            Ok(value) => wrong_value::<T>(json, &value).unwrap_or_else(|| error.to_string()),
            Err(error) => wrong_syntax(json, &error, extent),
        })
    })
}

/// Replaces the `Infinity` that transformers 4 writes as Mamba's `time_step_limit` with a number of the same length.
fn with_finite_limit(json: &str) -> Cow<'_, str> {
    let list = json.find("\"time_step_limit\"").and_then(|start| json[start..].split_inclusive(']').next());
    // The only two quotes must be the key's own. With more, the bracket belongs to a later key.
    match list.filter(|list| list.contains("Infinity") && list.matches('"').count() == 2) {
        Some(list) => json.replacen(list, &list.replace("Infinity", "3.400e38"), 1).into(),
        None => json.into(),
    }
}

fn shortened(text: &str) -> String {
    text.char_indices().nth(QUOTED_MAX).map_or_else(|| text.to_owned(), |(end, _)| format!("{}...", &text[..end]))
}

/// The message without its position.
fn message(error: &Error) -> String {
    error.to_string().trim_end_matches(&format!(" at line {} column {}", error.line(), error.column())).to_owned()
}

fn wrong_syntax(json: &str, error: &Error, extent: Extent) -> String {
    let names_line = extent == Extent::File || error.line() != 1;
    match json.trim_start() {
        "" => return "the file is empty".into(),
        start if start.starts_with("version https://git-lfs") => {
            return "it is a Git LFS pointer; run `git lfs pull` in its folder".into();
        }
        _ if error.is_eof() => {
            let on_line = if names_line { format!(", on line {}", error.line()) } else { String::new() };
            return format!("it ends early{on_line}: it is cut off or lacks a bracket");
        }
        _ => {}
    }
    let line = json.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
    let before = &line[..line.floor_char_boundary(error.column().saturating_sub(1))];
    // The quotation starts before the error, which it shows at about two thirds of its length.
    let near = &line[line.floor_char_boundary(before.len().saturating_sub(QUOTED_MAX * 2 / 3))..];
    let column = before.chars().count() + 1;
    let position =
        if names_line { format!("line {}, column {column}", error.line()) } else { format!("column {column}") };
    format!("{position}: {}: `{}`", message(error), shortened(near.trim()))
}

/// Explains why the well-formed `json` does not deserialize as a `T`. `root` is its parsed value.
fn wrong_value<T: DeserializeOwned>(json: &str, root: &Value) -> Option<String> {
    // Report a top-level list directly, because serde would match its entries to the struct's fields by position.
    // Deserializing null is a probe: its error says whether `T` is a struct.
    if root.is_array() && T::deserialize(Value::Null).is_err_and(|error| error.to_string().contains("struct ")) {
        return Some(format!("the content is {}; expected an object", shortened(&root.to_string())));
    }
    let error = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_str(json)).err()?;
    let is_root = error.path().iter().next().is_none();
    let key = if is_root { "the content".to_owned() } else { error.path().to_string() };
    let mut value = root;
    for segment in error.path() {
        let inner = match segment {
            Segment::Seq { index } => value.get(index),
            Segment::Map { key } | Segment::Enum { variant: key } => value.get(key),
            Segment::Unknown => None,
        };
        value = inner.unwrap_or(value);
    }
    let message = message(error.inner());
    let shown = shortened(&value.to_string());
    Some(if let Some(field) = message.strip_prefix("missing field ") {
        format!("{key} lacks {field}")
    } else if let Some(field) = message.strip_prefix("duplicate field ") {
        format!("{field} is set twice, the second time on line {}; remove one", error.inner().line())
    } else if message.starts_with("invalid ")
        && let Some((_, expected)) = message.rsplit_once(", expected ")
    {
        format!("{key} is {shown}; expected {}", plain(expected))
    } else if message.contains("untagged enum") {
        format!("{key} is {shown}, which is not a supported form")
    } else {
        format!("{key} is {shown}: {}", message.replace("unknown variant", "unknown value"))
    })
}

/// Translates serde's name of an expected type into JSON terms.
fn plain(expected: &str) -> &str {
    match expected {
        "usize" | "u64" => "a whole number of at least 0",
        "u32" => "a whole number from 0 to 4294967295",
        "u16" => "a whole number from 0 to 65535",
        "u8" => "a whole number from 0 to 255",
        "isize" | "i64" | "i32" => "a whole number",
        "f32" | "f64" => "a number",
        "a boolean" => "true or false",
        "a sequence" => "a list",
        "a map" => "an object",
        _ if expected.contains("struct ") || expected.contains("tagged enum ") => "an object",
        _ => expected,
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    struct Keys {
        size: usize,
        tied: Option<bool>,
        layers: Option<Vec<u16>>,
    }

    #[test]
    fn files_from_windows_are_read() {
        let json = "\u{feff}{\r\n\"size\": 3}\r\n";
        let utf16: Vec<u8> = json.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for parsed in [parse::<Keys>(json.as_bytes()), parse(&utf16), parse_text(json)] {
            assert_eq!(parsed.unwrap(), Keys { size: 3, tied: None, layers: None });
        }
    }

    #[test]
    fn errors_name_the_key_the_value_and_the_cause() {
        for (json, expected) in [
            (r#"{"size": "64"}"#, r#"size is "64"; expected a whole number of at least 0"#),
            (r#"{"size": -1}"#, "size is -1; expected a whole number of at least 0"),
            (r#"{"tied": 1}"#, "tied is 1; expected true or false"),
            (r#"{"layers": 2}"#, "layers is 2; expected a list"),
            (r#"{"layers": [1, 2.5]}"#, "layers[1] is 2.5; expected a whole number from 0 to 65535"),
            ("{}", "the content lacks `size`"),
            ("7", "the content is 7; expected an object"),
            ("[]", "the content is []; expected an object"),
            ("[{}]", "the content is [{}]; expected an object"),
            ("{\"size\": 1,\n\"size\": 2}", "`size` is set twice, the second time on line 2; remove one"),
            ("{\n\"tied\": True}", "line 2, column 9: expected value: `\"tied\": True}`"),
            ("{\"size\": 1 // é\n}", "line 1, column 12: expected `,` or `}`: `{\"size\": 1 // é`"),
            ("{“size”: 1}", "line 1, column 2: key must be a string: `{“size”: 1}`"),
            ("{\"size\": 1,\n}", "line 2, column 1: trailing comma: `}`"),
            ("{\"size\": 1\n\"a\": 2}", "line 2, column 1: expected `,` or `}`: `\"a\": 2}`"),
            ("{\"size\": 1", "it ends early, on line 1: it is cut off or lacks a bracket"),
            (" \n", "the file is empty"),
            ("<!doctype html>", "line 1, column 1: expected value: `<!doctype html>`"),
            ("version https://git-lfs.github.com/", "it is a Git LFS pointer; run `git lfs pull` in its folder"),
        ] {
            assert_eq!(parse_text::<Keys>(json).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn a_record_omits_its_first_line_number_and_is_quoted_unchanged() {
        for (json, expected) in [
            ("{\"size\": 1", "it ends early: it is cut off or lacks a bracket"),
            ("{'line 1, column'}", "column 2: key must be a string: `{'line 1, column'}`"),
            ("{\"size\": 1,\n}", "line 2, column 1: trailing comma: `}`"),
        ] {
            assert_eq!(parse_record::<Keys>(json).unwrap_err().to_string(), expected);
        }
    }
}
