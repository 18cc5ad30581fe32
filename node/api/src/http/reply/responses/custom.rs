//! Extracts the text input of a custom tool call.
//!
//! The model calls such a tool as a function with one string parameter, so the text is a JSON string within the call's
//! arguments. Invariant: the streamed pieces add up to [`input`] of the whole arguments.

use coel_model::text::answer::MALFORMED_CALL;
use serde_json::Value;

use crate::http::responses::tools::CUSTOM_INPUT;

/// Extracts the input from a call's arguments, which may be cut off. If the model used another parameter name or wrote
/// a bare string, that string is used. Any other arguments are passed on unchanged, so that the tool can report the
/// error.
pub(super) fn input(arguments: &str) -> String {
    let value: Value = serde_json::from_str(arguments).unwrap_or_default();
    if let Some(string) = string(arguments) {
        let (text, _) = unescape(string);
        // The start of a voided call's input has been streamed, so its error can only be appended.
        let is_voided = value[CUSTOM_INPUT]["error"] == MALFORMED_CALL;
        return if is_voided { format!("{text}\n{}", value[CUSTOM_INPUT]) } else { text };
    }
    let text = match &value {
        Value::Object(fields) if fields.is_empty() => Some(""),
        Value::Object(fields) if fields.len() == 1 => fields.values().find_map(Value::as_str),
        Value::Object(fields) => fields.get(CUSTOM_INPUT).and_then(Value::as_str),
        other => other.as_str(),
    };
    text.unwrap_or(arguments).to_owned()
}

/// The streamed part of a call's input.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// Bytes of the JSON string that have been decoded.
    read: usize,
    /// Bytes of the decoded input that have been sent.
    sent: usize,
}

impl Progress {
    /// The newly decoded part of the input. `arguments` must begin with the text that was passed last time.
    pub fn next(&mut self, arguments: &str) -> String {
        let (text, read) = string(arguments).map(|string| unescape(&string[self.read..])).unwrap_or_default();
        self.read += read;
        self.sent += text.len();
        text
    }

    /// The rest of the input, once the call has ended.
    pub fn rest(self, arguments: &str) -> String {
        input(arguments).split_off(self.sent)
    }
}

/// The text after the input's opening quote, if the arguments begin with that parameter.
fn string(arguments: &str) -> Option<&str> {
    arguments.strip_prefix("{\"")?.strip_prefix(CUSTOM_INPUT)?.strip_prefix("\":\"")
}

/// Decodes a JSON string up to its closing quote or an incomplete escape. Returns the text and the bytes read. An
/// invalid escape, such as the `\d` of a regular expression, is kept as it is.
fn unescape(string: &str) -> (String, usize) {
    let mut text = String::new();
    let mut rest = string;
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\']).unwrap_or(rest.len()));
        text.push_str(plain);
        rest = special;
        let length = match rest.as_bytes() {
            // A high surrogate, D800 to DBFF, is decoded together with the escape after it.
            [b'\\', b'u', b'd' | b'D', b'8' | b'9' | b'a' | b'b' | b'A' | b'B', ..] => 12,
            [b'\\', b'u', ..] => 6,
            [b'\\', ..] => 2,
            _ => break,
        };
        // An incomplete escape may be completed by later text, so wait for it unless a quote already follows.
        if rest.len() < length && !rest.contains('"') {
            break;
        }
        let decoded: Option<String> =
            rest.get(..length).and_then(|escape| serde_json::from_str(&format!("\"{escape}\"")).ok());
        match decoded {
            Some(character) => {
                text.push_str(&character);
                rest = &rest[length..];
            }
            None => {
                text.push('\\');
                rest = &rest[1..];
            }
        }
    }
    (text, string.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_input_is_the_same_whole_and_in_pieces() {
        let error = serde_json::json!({ "error": MALFORMED_CALL });
        let voided = format!(r#"{{"input":"rm -r a","input":{error}}}"#);
        let cases: [(&str, &str); 12] = [
            (r#"{"input":"a\n\"b\" \\ é\u00e9\ud83d\ude00"}"#, "a\n\"b\" \\ éé😀"),
            ("{\"input\":\"raw\nline\",\"more\":\"x\"}", "raw\nline"),
            (r#"{"input":"\d+ \é \u12 \ud83d"}"#, r"\d+ \é \u12 \ud83d"),
            (r#"{"input":"cut of"#, "cut of"),
            (r#"{"input":"cut \u00"#, "cut "),
            (r#"{"why":"x","input":"late"}"#, "late"),
            (r#"{"patch":"renamed"}"#, "renamed"),
            (r#""alone\n""#, "alone\n"),
            ("{}", ""),
            (&voided, &format!("rm -r a\n{error}")),
            (r#"{"input":3.10}"#, r#"{"input":3.10}"#),
            (r#"{"a":"x","b":"y"}"#, r#"{"a":"x","b":"y"}"#),
        ];
        for (arguments, expected) in cases {
            assert_eq!(input(arguments), expected);
            let mut progress = Progress::default();
            let pieces: String = arguments.char_indices().map(|(end, _)| progress.next(&arguments[..end])).collect();
            assert_eq!(pieces + &progress.rest(arguments), expected, "{arguments}");
        }
        assert_eq!(Progress::default().next(r#"{"input":"early\"#), "early");
    }
}
