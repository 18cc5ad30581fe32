//! Rewrites the arguments of a Gemma 4 call as JSON, incrementally.
//!
//! Gemma's syntax is like JSON, but keys are unquoted, and strings are delimited by a quote token and have no escapes.
//! Plain JSON is accepted anywhere too, because constrained calls fall back to it for schemas that cannot be enforced
//! in Gemma's syntax.

use std::mem::take;

use serde_json::Value;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Quoted {
    ByToken,
    AsJson { is_escaped: bool },
}

#[derive(Debug, Default)]
pub(super) struct GemmaArguments {
    /// The brackets that will close the open objects and arrays.
    closers: Vec<char>,
    expects_key: bool,
    /// Whether a comma is pending. It is written only once another item follows, since JSON forbids trailing commas.
    has_comma: bool,
    /// The bare key or value so far.
    word: String,
    string: Option<Quoted>,
}

impl GemmaArguments {
    /// Reads the quote token.
    pub fn quote(&mut self, json: &mut String) {
        if self.string.is_some() {
            self.string = None;
        } else {
            self.word.clear();
            self.separate(json);
            self.string = Some(Quoted::ByToken);
        }
        json.push('"');
    }

    /// Reads text, and returns whether the arguments have ended.
    pub fn read(&mut self, text: &str, json: &mut String) -> bool {
        for character in text.chars() {
            if let Some(quoted) = self.string {
                self.read_in_string(character, quoted, json);
                continue;
            }
            match character {
                '"' | '{' | '[' if self.word.is_empty() => {
                    self.separate(json);
                    json.push(character);
                    if character == '"' {
                        self.string = Some(Quoted::AsJson { is_escaped: false });
                    } else {
                        self.expects_key = character == '{';
                        self.closers.push(if self.expects_key { '}' } else { ']' });
                    }
                }
                ':' if self.expects_key => {
                    self.end_word(json);
                    json.push(':');
                    self.expects_key = false;
                }
                ',' => {
                    self.end_word(json);
                    self.has_comma = true;
                    self.expects_key = self.closers.last() == Some(&'}');
                }
                _ if self.closers.last() == Some(&character) => {
                    self.end_word(json);
                    json.extend(self.closers.pop());
                    self.has_comma = false;
                    self.expects_key = false;
                    if self.closers.is_empty() {
                        return true;
                    }
                }
                _ if character.is_whitespace() && self.word.is_empty() => {}
                _ => self.word.push(character),
            }
        }
        false
    }

    fn read_in_string(&mut self, character: char, quoted: Quoted, json: &mut String) {
        let is_control = character < ' ';
        // A JSON string has its quotes and backslashes escaped already.
        let needs_escape = is_control || (quoted == Quoted::ByToken && ['"', '\\'].contains(&character));
        if needs_escape {
            let in_quotes = Value::from(character.to_string()).to_string();
            json.push_str(&in_quotes[1..in_quotes.len() - 1]);
        } else {
            json.push(character);
        }
        if let Quoted::AsJson { is_escaped } = quoted {
            let ends = character == '"' && !is_escaped;
            self.string = (!ends).then_some(Quoted::AsJson { is_escaped: character == '\\' && !is_escaped });
        }
    }

    /// Writes the pending comma, if any.
    fn separate(&mut self, json: &mut String) {
        if self.has_comma {
            json.push(',');
            self.has_comma = false;
        }
    }

    fn end_word(&mut self, json: &mut String) {
        let word = take(&mut self.word);
        let written = match word.trim_end() {
            "" => return,
            key if self.expects_key => Value::from(key).to_string(),
            // The template prints null as Python's `None` in earlier calls, and the model may copy that.
            "None" => "null".to_owned(),
            literal if serde_json::from_str::<Value>(literal).is_ok() => literal.to_owned(),
            text => Value::from(text).to_string(),
        };
        self.separate(json);
        json.push_str(&written);
    }
}
