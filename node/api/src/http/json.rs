//! Parses a request body as JSON, with errors that name the position and the field.
//!
//! Bodies come from editors and shells as well as from SDKs. Broken syntax is never repaired, because a guess could
//! change the prompt.

use coel_os::text::{self, DecodeError};
use serde_json::Value;

use super::error::ApiError;
use super::fields::shorten;

/// Maximum nesting depth of arrays and objects, counting the body itself. This is `serde_json`'s limit.
pub(super) const NESTING_MAX: usize = 127;

/// Parses a body in UTF-8, or in UTF-16 with a byte order mark.
pub(super) fn parse(body: &[u8]) -> Result<Value, ApiError> {
    let decoded = text::decode(body).map_err(undecodable)?;
    // cmd.exe's `copy` ends a file with Ctrl-Z.
    let json = decoded.trim_end_matches('\u{1a}');
    if let Ok(value) = serde_json::from_str(json) {
        return Ok(value);
    }
    // The replacement has the same length, so error positions stay valid.
    let replaced = replace_lone_surrogates(json.as_bytes());
    let mut parser = serde_json::Deserializer::from_slice(&replaced);
    let value = serde_path_to_error::deserialize::<_, Value>(&mut parser).map_err(|error| {
        // An unreadable key is shown as `?`, and the body itself as `.`.
        explain(json, error.path().to_string().trim_end_matches(['?', '.']), error.inner())
    })?;
    parser.end().map_err(|error| explain(json, "", &error))?;
    Ok(value)
}

/// The refusal of a body that is not text.
fn undecodable(error: DecodeError) -> ApiError {
    ApiError::request(format!(
        "the request body cannot be read as text: {error}. Windows PowerShell sends UTF-8 with `-ContentType \
         'application/json; charset=utf-8'`. A compressed body needs `Content-Encoding`"
    ))
}

/// Describes a syntax error in the field at `path`, which is empty for the body itself.
fn explain(json: &str, path: &str, error: &serde_json::Error) -> ApiError {
    let line_start: usize = json.split_inclusive('\n').take(error.line().saturating_sub(1)).map(str::len).sum();
    // Lines and columns count from 1.
    let error_offset = json.floor_char_boundary((line_start + error.column()).saturating_sub(1));
    let rest = &json[error_offset..];
    let path = shorten(path);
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
    ApiError::request(format!("the request body is not valid JSON: {fault}{place}"))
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
        let cases: [(&[u8], &[&str]); 15] = [
            (b" ", &["EOF", "line 1"]),
            (b"{\n\"prompt\": \"caf\xe9\"}", &["line 2 is not UTF-8", "charset=utf-8"]),
            (b"{\0}\0", &["NUL", "UTF-16 without a byte order mark"]),
            (b"\x1f\x8b\x08\0\0", &["line 1 is not UTF-8"]),
            (b"{prompt:Hi}", &["key must be a string at line 1 column 2"]),
            (b"model=tiny&prompt=Hi", &["expected value at line 1 column 1"]),
            ("{\"prompt\": “Hi”}".as_bytes(), &["expected value", "`prompt`"]),
            (br#"{"messages": [{}, {"content": "C:\Users"}]}"#, &["invalid escape", "`messages[1].content`"]),
            (b"{\"a\": [\"]\\\",\"], \"prompt\": \"one\r\ntwo\"}", &["control character", "`prompt`"]),
            (b"{\"options\": {\r\n  // why\r\n}}", &["line 2", "`options`"]),
            (br#"{"prompt": "Hi"#, &["EOF", "`prompt`"]),
            (b"{}\n{}", &["trailing characters at line 2"]),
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
