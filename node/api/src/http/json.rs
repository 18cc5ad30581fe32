//! Parses a request body as JSON, with errors that name the position and the likely cause.
//!
//! Bodies come from editors and shells as well as from SDKs. Broken syntax is never repaired, because a guess could
//! change the prompt.

use coel_os::text::{self, DecodeError};
use serde_json::Value;

use super::error::ApiError;
use super::fields::shorten;

/// Maximum nesting depth of arrays and objects, counting the body itself. This is `serde_json`'s limit.
pub(super) const NESTING_MAX: usize = 127;

const FROM_A_FILE: &str = "save the JSON in a file and send it with `curl --data-binary @FILE`";

/// Parses a body in UTF-8, or in UTF-16 with a byte order mark.
pub(super) fn parse(body: &[u8]) -> Result<Value, ApiError> {
    let decoded = text::decode(body).map_err(undecodable)?;
    // cmd.exe's `copy` ends a file with Ctrl-Z.
    let json = decoded.trim_end_matches('\u{1a}');
    if let Ok(value) = serde_json::from_str(json) {
        return Ok(value);
    }
    // The replacement has the same length, so error positions stay valid.
    serde_json::from_slice(&replace_lone_surrogates(json.as_bytes())).map_err(|error| explain(json, &error))
}

/// The refusal of a body that is not text.
pub(super) fn undecodable(error: DecodeError) -> ApiError {
    ApiError::request(format!(
        "the request body cannot be read as text: {error}, or name its encoding, as in `Content-Type: \
         application/json; charset=windows-1252`. Windows PowerShell sends UTF-8 with `-ContentType \
         'application/json; charset=utf-8'`"
    ))
}

/// Describes a syntax error, with the field that it is in and its likely cause.
fn explain(json: &str, error: &serde_json::Error) -> ApiError {
    let line_start: usize = json.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
    // Lines and columns count from 1.
    let error_offset = json.floor_char_boundary((line_start + error.column()).saturating_sub(1));
    let (before, rest) = json.split_at(error_offset);
    let path = shorten(&path_at_end(before));
    let fault = error.to_string();
    let subject = if path.is_empty() { "the request body".to_owned() } else { format!("`{path}`") };
    let about_value = |message: String| ApiError {
        param: (!path.is_empty()).then(|| path.clone()),
        ..ApiError::request(format!("{subject} {message} ({fault})")).code("invalid_value")
    };
    if fault.starts_with("recursion limit") {
        return about_value(format!(
            "is nested too deeply: a body may have {NESTING_MAX} levels of arrays and objects"
        ));
    }
    if fault.starts_with("number out of range") || rest.starts_with("NaN") || rest.starts_with("Infinity") {
        return about_value("must be a finite number".into());
    }
    let place = if path.is_empty() { String::new() } else { format!(", near `{path}`") };
    let cause = sender_cause(json.trim_start()).or_else(|| local_cause(&fault, rest).map(str::to_owned));
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    ApiError::request(format!("the request body is not valid JSON: {fault}{place}{cause}"))
}

/// Guesses from the start of the body how a shell or a client mangled it.
fn sender_cause(json: &str) -> Option<String> {
    // The text from where the first key should begin.
    let key = json.strip_prefix('{').map(str::trim_start).unwrap_or_default();
    let is_field_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    // Form data begins with a percent-encoded `{`, or with `name=`.
    let is_form = json.starts_with("%7B") || json.split_once('=').is_some_and(|(name, _)| is_field_name(name));
    Some(match json.chars().next() {
        None => "it is empty".into(),
        Some('\'') => format!("it begins with a single quote, which cmd.exe does not treat as quoting; {FROM_A_FILE}"),
        Some('@') => format!("it is the name of a file, not its content; {FROM_A_FILE}"),
        _ if key.starts_with(|first: char| first.is_ascii_alphabetic()) => {
            format!("its keys lack double quotes, which cmd.exe and PowerShell remove from arguments; {FROM_A_FILE}")
        }
        _ if key.starts_with(['\\', '`', '^']) => {
            format!("its quotes are still escaped for a shell; remove the escapes, or {FROM_A_FILE}")
        }
        // Two quotes before a colon are a valid empty key.
        _ if key.starts_with("\"\"") && !key[2..].trim_start().starts_with(':') => {
            format!("its quotes are doubled for a shell; write each once, or {FROM_A_FILE}")
        }
        _ if is_form => "it is form data; send a JSON object (in PowerShell, use `ConvertTo-Json -Depth 20`)".into(),
        _ => return None,
    })
}

/// A hint for the error at the start of `rest`, if the parser's message does not say how to fix it.
fn local_cause(fault: &str, rest: &str) -> Option<&'static str> {
    let begins = |words: &[&str]| words.iter().any(|word| rest.starts_with(word));
    Some(match fault {
        _ if fault.starts_with("EOF") => "it is cut off, or lacks a closing quote or bracket",
        _ if fault.starts_with("control character") => r"write a line break in a string as \n and a tab as \t",
        _ if fault.starts_with("invalid escape") => r"write a backslash in a string as \\, as in C:\\Users",
        _ if begins(&["'", "“", "”", "„", "‘", "’"]) => "JSON needs straight double quotes",
        _ if begins(&["//", "/*", "#"]) => "JSON has no comments",
        _ if begins(&["True", "False", "None"]) => "JSON spells these true, false and null",
        _ if begins(&["\u{a0}", "\u{200b}", "\u{feff}"]) => "there is a non-breaking or invisible space here",
        _ if fault.starts_with("trailing characters") => "send one JSON object for each request",
        _ => return None,
    })
}

/// The path of the open value at the end of `json`, which is a valid prefix of a document.
fn path_at_end(json: &str) -> String {
    enum Level<'a> {
        Item(usize),
        /// `None` until the key is complete.
        Field(Option<&'a str>),
    }
    let mut levels = Vec::new();
    let mut string_start = None;
    let mut is_escaped = false;
    for (at, byte) in json.bytes().enumerate() {
        match (string_start, byte) {
            _ if is_escaped => is_escaped = false,
            (Some(_), b'\\') => is_escaped = true,
            (Some(start), b'"') => {
                if let Some(Level::Field(key @ None)) = levels.last_mut() {
                    *key = Some(&json[start..at]);
                }
                string_start = None;
            }
            (None, b'"') => string_start = Some(at + 1),
            (None, b'[') => levels.push(Level::Item(0)),
            (None, b'{') => levels.push(Level::Field(None)),
            (None, b']' | b'}') => levels.truncate(levels.len().saturating_sub(1)),
            (None, b',') => match levels.last_mut() {
                Some(Level::Item(index)) => *index += 1,
                Some(Level::Field(key)) => *key = None,
                None => {}
            },
            _ => {}
        }
    }
    let step = |level: &Level<'_>| match level {
        Level::Item(index) => format!("[{index}]"),
        Level::Field(key) => key.map(|key| format!(".{key}")).unwrap_or_default(),
    };
    levels.iter().map(step).collect::<String>().trim_start_matches('.').to_owned()
}

/// Replaces each escaped lone surrogate with U+FFFD. JavaScript produces them when it cuts an emoji in half.
fn replace_lone_surrogates(json: &[u8]) -> Vec<u8> {
    /// The length of `\uXXXX`.
    const ESCAPE_BYTES: usize = 6;
    // The UTF-16 code unit of the escape at `at`, if there is one.
    let unit = |at: usize| {
        let digits = json.get(at..at + ESCAPE_BYTES)?.strip_prefix(b"\\u")?;
        // `from_str_radix` would accept a leading plus sign.
        let digits = std::str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?;
        u16::from_str_radix(digits, 16).ok()
    };
    let mut replaced = Vec::with_capacity(json.len());
    let mut at = 0;
    while at < json.len() {
        let length = match (json[at], unit(at)) {
            // A high surrogate followed by a low one is a valid pair.
            (b'\\', Some(0xd800..=0xdbff)) if matches!(unit(at + ESCAPE_BYTES), Some(0xdc00..=0xdfff)) => {
                2 * ESCAPE_BYTES
            }
            (b'\\', Some(0xd800..=0xdfff)) => {
                replaced.extend_from_slice(b"\\ufffd");
                at += ESCAPE_BYTES;
                continue;
            }
            // Copy a backslash together with the character that it escapes, which may be another backslash.
            (b'\\', _) => 2,
            _ => 1,
        };
        replaced.extend_from_slice(&json[at..json.len().min(at + length)]);
        at += length;
    }
    replaced
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_unicode_encoding_gives_the_same_value() {
        for prompt in ["café 🙂\r\n".to_owned(), "日本語".repeat(200)] {
            let value = json!({ "prompt": prompt });
            let saved = serde_json::to_string_pretty(&value).unwrap().replace('\n', "\r\n");
            for text in [saved.clone(), format!("\u{feff}{saved}\r\n"), format!("{saved}\r\n\u{1a}")] {
                let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
                let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect::<Vec<_>>();
                for bytes in [text.into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                    assert_eq!(parse(&bytes).unwrap(), value);
                }
            }
        }
    }

    #[test]
    fn a_broken_body_is_refused_with_its_cause() {
        let cases: [(&[u8], &[&str]); 22] = [
            (b" ", &["empty"]),
            (b"{\n\"prompt\": \"caf\xe9\"}", &["line 2 is not UTF-8", "charset=windows-1252"]),
            (b"{\0}\0", &["NUL", "UTF-16 without a byte order mark"]),
            (b"\x1f\x8b\x08\0\0", &["line 1 is not UTF-8"]),
            (b"'{prompt:", &["single quote", "cmd.exe", "@FILE"]),
            (b"{prompt:Hi}", &["lack double quotes", "PowerShell"]),
            (br#"{\"prompt\": \"Hi\"}"#, &["still escaped"]),
            (br#"{""prompt"": ""Hi""}"#, &["doubled"]),
            (b"@body.json", &["name of a file"]),
            (b"model=tiny&prompt=Hi", &["form data"]),
            (b"{'prompt': 'Hi'}", &["straight double quotes"]),
            ("{\"prompt\": “Hi”}".as_bytes(), &["straight double quotes", "`prompt`"]),
            ("{\"a\":\u{a0}1}".as_bytes(), &["non-breaking"]),
            (br#"{"messages": [{}, {"content": "C:\Users"}]}"#, &["backslash", "`messages[1].content`"]),
            (b"{\"a\": [\"]\\\",\"], \"prompt\": \"one\r\ntwo\"}", &["line break", "`prompt`"]),
            (b"{\"stream\": True}", &["true, false and null", "`stream`"]),
            (b"{\r\n  // why\r\n}", &["no comments", "line 2"]),
            (br#"{"prompt": "Hi"#, &["cut off"]),
            (b"{}\n{}", &["one JSON object"]),
            (br#"{"a": "\ud83d", "b": 1,}"#, &["trailing comma"]),
            (br#"{"temperature": NaN}"#, &["`temperature` must be a finite number"]),
            (br#"{"logit_bias": {"5": -Infinity}}"#, &["`logit_bias.5` must be a finite number"]),
        ];
        for (body, words) in cases {
            let refused = parse(body).unwrap_err();
            assert_eq!(refused.status, 400);
            assert!(words.iter().all(|word| refused.message.contains(word)), "{words:?}: {}", refused.message);
        }
    }

    #[test]
    fn nesting_is_accepted_up_to_the_limit() {
        let nested = |levels: usize| format!("{{\"metadata\": {}{}}}", "[".repeat(levels - 1), "]".repeat(levels - 1));
        parse(nested(NESTING_MAX).as_bytes()).unwrap();
        let refused = parse(nested(NESTING_MAX + 1).as_bytes()).unwrap_err();
        assert!(refused.message.contains("127 levels") && refused.param.unwrap().starts_with("metadata[0]"));
    }
}
