//! Checks the JSON of a call's arguments while it is written, so that it can always be ended validly.
//!
//! Invariant: the output is a prefix of a valid JSON object, and its last brace comes only from [`Checked::close`] or
//! [`Checked::void`]. Trailing commas and keys without quotes have one reading, and are repaired.

use std::mem::take;

use serde_json::{Value, json};

/// The text in every argument of a voided call. A client that quotes the arguments in its error shows it to the model.
pub const MALFORMED_CALL: &str = "this tool call was malformed and must be written again";
/// JSON parsers refuse deeper values.
const DEPTH_MAX: usize = 100;

/// The input cannot continue a JSON object.
#[derive(Debug)]
pub(super) struct Invalid;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Expected {
    #[default]
    Root,
    /// A key, or the end of the object.
    Key,
    Colon,
    /// The value of a key.
    Value,
    /// A value, or the end of the array.
    Item,
    /// A comma, or the end of the object or array.
    Separator,
    /// The root object has ended. Its brace is held back.
    Nothing,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Checked {
    expected: Expected,
    /// The brackets that will close the open objects and arrays, apart from the root.
    closers: Vec<char>,
    is_in_string: bool,
    /// Whether a comma is held back.
    has_comma: bool,
    /// The number, literal, bare key or escape that is held back.
    word: String,
    /// The keys of the root object, as they are written between their quotes.
    keys: Vec<String>,
}

impl Checked {
    /// Reads compact JSON, and adds to `output` what is certain of it.
    pub fn write(&mut self, json: &str, output: &mut String) -> Result<(), Invalid> {
        json.chars().try_for_each(|character| self.read(character, output))
    }

    /// Ends the arguments, and adds any brackets that are missing after their last value.
    pub fn close(&mut self, output: &mut String) -> Result<(), Invalid> {
        if self.is_in_string {
            return Err(Invalid);
        }
        self.end_word(output)?;
        let is_empty = self.expected == Expected::Key && self.keys.is_empty();
        if !is_empty && !matches!(self.expected, Expected::Separator | Expected::Nothing) {
            return Err(Invalid);
        }
        output.extend(self.closers.iter().rev());
        output.push('}');
        Ok(())
    }

    /// Ends the arguments so that no tool accepts them. Streamed text cannot be retracted, so each key is repeated with
    /// an error as its value, and parsers keep the last one. Arguments without a key get `spare_key`.
    pub fn void(mut self, spare_key: &str, output: &mut String) {
        if self.is_in_string {
            output.push('"');
        }
        output.push_str(match self.expected {
            Expected::Root => "{",
            Expected::Colon => ":null",
            Expected::Value => "null",
            _ => "",
        });
        output.extend(self.closers.iter().rev());
        let error = json!({ "error": MALFORMED_CALL });
        if self.keys.is_empty() {
            output.push_str(&format!("{}:{error}", Value::from(spare_key)));
        }
        self.keys.sort_unstable();
        self.keys.dedup();
        for key in &self.keys {
            output.push_str(&format!(",\"{key}\":{error}"));
        }
        output.push('}');
    }

    /// The number of keys in the root object, counting repeated ones each time.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    fn read(&mut self, character: char, output: &mut String) -> Result<(), Invalid> {
        if self.is_in_string {
            return self.read_in_string(character, output);
        }
        if !"\"{}[],:".contains(character) {
            self.word.push(character);
            return Ok(());
        }
        if character == ':' && self.expected == Expected::Key && super::is_name(&self.word) {
            let quoted = format!("\"{}\"", take(&mut self.word));
            self.write(&quoted, output)?;
        }
        self.end_word(output)?;
        let closer = self.closers.last().copied().unwrap_or('}');
        match (character, self.expected) {
            ('{', Expected::Root) => self.emit("{", Expected::Key, output),
            ('"', Expected::Key) => {
                self.keys.extend(self.closers.is_empty().then(String::new));
                self.is_in_string = true;
                self.emit("\"", Expected::Colon, output);
            }
            ('"', Expected::Value | Expected::Item) => {
                self.is_in_string = true;
                self.emit("\"", Expected::Separator, output);
            }
            (':', Expected::Colon) => self.emit(":", Expected::Value, output),
            ('{', Expected::Value | Expected::Item) if self.closers.len() < DEPTH_MAX => {
                self.closers.push('}');
                self.emit("{", Expected::Key, output);
            }
            ('[', Expected::Value | Expected::Item) if self.closers.len() < DEPTH_MAX => {
                self.closers.push(']');
                self.emit("[", Expected::Item, output);
            }
            (',', Expected::Separator) => {
                self.has_comma = true;
                self.expected = if closer == '}' { Expected::Key } else { Expected::Item };
            }
            (_, Expected::Key | Expected::Item | Expected::Separator) if character == closer => {
                self.has_comma = false;
                let inner = self.closers.pop();
                output.extend(inner);
                self.expected = if inner.is_some() { Expected::Separator } else { Expected::Nothing };
            }
            _ => return Err(Invalid),
        }
        Ok(())
    }

    /// Writes any comma that was held back, and then `text`.
    fn emit(&mut self, text: &str, expected: Expected, output: &mut String) {
        if take(&mut self.has_comma) {
            output.push(',');
        }
        output.push_str(text);
        self.expected = expected;
    }

    fn end_word(&mut self, output: &mut String) -> Result<(), Invalid> {
        let word = take(&mut self.word);
        if word.is_empty() {
            return Ok(());
        }
        let is_due = matches!(self.expected, Expected::Value | Expected::Item);
        if !is_due || serde_json::from_str::<Value>(&word).is_err() {
            return Err(Invalid);
        }
        self.emit(&word, Expected::Separator, output);
        Ok(())
    }

    fn read_in_string(&mut self, character: char, output: &mut String) -> Result<(), Invalid> {
        let start = output.len();
        match character {
            _ if !self.word.is_empty() => self.read_in_escape(character, output)?,
            '\\' => self.word.push(character),
            '"' => {
                self.is_in_string = false;
                output.push(character);
                return Ok(());
            }
            ..' ' => output.push_str(&escaped(&character.to_string())),
            _ => output.push(character),
        }
        let is_root_key = self.expected == Expected::Colon && self.closers.is_empty();
        if is_root_key && let Some(key) = self.keys.last_mut() {
            key.push_str(&output[start..]);
        }
        Ok(())
    }

    fn read_in_escape(&mut self, character: char, output: &mut String) -> Result<(), Invalid> {
        self.word.push(character);
        match serde_json::from_str::<String>(&format!("\"{}\"", self.word)) {
            Ok(_) => output.push_str(&take(&mut self.word)),
            Err(_) if !self.word.starts_with("\\u") => return Err(Invalid),
            // A pair of surrogates is the longest escape.
            Err(_) if self.word.len() < 12 && (character.is_ascii_hexdigit() || "\\u".contains(character)) => {}
            Err(_) => return Err(Invalid),
        }
        Ok(())
    }
}

/// The whole of a compact object after [`Checked`]'s repairs. `None` if it is still not JSON.
pub(super) fn repaired(json: &str) -> Option<String> {
    let mut checked = Checked::default();
    let mut output = String::new();
    checked.write(json, &mut output).and_then(|()| checked.close(&mut output)).ok()?;
    Some(output)
}

/// `text` as it is written between the quotes of a JSON string.
pub(crate) fn escaped(text: &str) -> String {
    let quoted = Value::from(text).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}
