//! Rewrites the arguments of a Gemma 4 call as JSON, incrementally.
//!
//! Gemma's syntax is like JSON, but keys are unquoted, and strings are delimited by a quote token and have no escapes.
//! Plain JSON is accepted anywhere too, because constrained calls fall back to it for schemas that cannot be enforced
//! in Gemma's syntax.
//!
//! One token both opens and closes a string, so a missing or repeated one swaps strings and syntax from there on. Such
//! a slip is repaired only if it cannot have happened at an earlier quote.

use std::mem::take;

use serde_json::Value;

use crate::text::answer::escaped;
use crate::text::tokenizer::BREAK;

/// Stands for the quote token in text.
const QUOTE: char = BREAK;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Position {
    /// Before or in a key or a value without quotes.
    #[default]
    Bare,
    /// Between quote tokens, after this character.
    InString(Option<char>),
    /// After two adjacent quote tokens, which are an empty string or a repeated opening one.
    AfterTwoQuotes,
    InJsonString {
        is_escaped: bool,
    },
    /// After a string, an object or an array.
    AfterItem,
    /// After the closing brace of the arguments, and any white space.
    Ended,
    /// In text after that, which may turn out to be further arguments.
    InSequel {
        follows_comma: bool,
        has_colon: bool,
    },
    Malformed,
}

#[derive(Debug, Default)]
pub(super) struct GemmaArguments {
    position: Position,
    /// The brackets that will close the open objects and arrays.
    closers: Vec<char>,
    expects_key: bool,
    /// Whether a comma is pending. It is written only once another item follows, since JSON forbids trailing commas.
    has_comma: bool,
    /// The bare key or value so far.
    word: String,
    /// Everything from the first value that is neither quoted nor a literal. It may lack only its opening quote, which
    /// is known once all quotes have been counted.
    held: Option<String>,
    /// Whether the held text is being read.
    is_replaying: bool,
    /// Whether an earlier closing quote may have been meant as an opening one.
    may_be_swapped: bool,
    /// Whether the last item was a literal in an array, which may as well be the start of a string with a comma.
    follows_listed_literal: bool,
}

impl GemmaArguments {
    /// Reads the quote token.
    pub fn quote(&mut self, json: &mut String) {
        self.read_character(QUOTE, json);
    }

    pub fn read(&mut self, text: &str, json: &mut String) {
        for character in text.chars().filter(|character| *character != QUOTE) {
            self.read_character(character, json);
        }
    }

    /// Whether the closing brace of the arguments has been read.
    pub fn has_ended(&self) -> bool {
        matches!(self.position, Position::Ended | Position::InSequel { .. })
    }

    /// Whether the call can only be voided.
    pub fn is_malformed(&self) -> bool {
        self.position == Position::Malformed
    }

    /// Writes what was held back, at the end of the call. Returns false if the arguments are malformed.
    pub fn finish(mut self, json: &mut String) -> bool {
        self.is_replaying = true;
        if let Some(mut held) = self.held.take() {
            let lacks_quote = held.matches(QUOTE).count() % 2 == 1;
            if lacks_quote && (self.may_be_swapped || self.follows_listed_literal) {
                return false;
            }
            if lacks_quote {
                held.insert(0, QUOTE);
            }
            held.chars().for_each(|character| self.read_character(character, json));
            return self.has_ended();
        }
        // Only closing brackets may be missing.
        let ends_with_item = self.position == Position::AfterItem || literal(&self.word).is_some();
        self.end_word(json);
        self.has_ended() || (ends_with_item && !self.is_malformed())
    }

    fn read_character(&mut self, character: char, json: &mut String) {
        if let Some(held) = &mut self.held {
            return held.push(character);
        }
        self.position = match (self.position, character) {
            (Position::Malformed, _)
            | (Position::Ended | Position::InSequel { .. } | Position::InJsonString { .. }, QUOTE) => {
                Position::Malformed
            }
            (Position::Ended, _) if character.is_whitespace() || character == '}' => Position::Ended,
            (Position::Ended, _) => Position::InSequel { follows_comma: character == ',', has_colon: false },
            // Either shows that the closing brace came too early.
            (Position::InSequel { follows_comma: true, .. }, ':')
            | (Position::InSequel { has_colon: true, .. }, '}') => Position::Malformed,
            (Position::InSequel { follows_comma, has_colon }, _) => {
                Position::InSequel { follows_comma, has_colon: has_colon || character == ':' }
            }
            (Position::InString(None) | Position::AfterTwoQuotes, QUOTE) => Position::AfterTwoQuotes,
            (Position::InString(Some(last)), QUOTE) => {
                self.may_be_swapped |= ":,[{".contains(last);
                json.push('"');
                Position::AfterItem
            }
            (Position::AfterTwoQuotes, _) if ",}]:".contains(character) || character.is_whitespace() => {
                self.may_be_swapped = true;
                json.push('"');
                self.read_after_item(character, json)
            }
            (Position::AfterTwoQuotes, _) if self.may_be_swapped => Position::Malformed,
            (Position::InString(_) | Position::AfterTwoQuotes, _) => {
                json.push_str(&escaped(character.encode_utf8(&mut [0; 4])));
                Position::InString(Some(character))
            }
            (Position::InJsonString { is_escaped }, _) => {
                json.push(character);
                match character {
                    '"' if !is_escaped => Position::AfterItem,
                    _ => Position::InJsonString { is_escaped: character == '\\' && !is_escaped },
                }
            }
            (Position::AfterItem, _) => self.read_after_item(character, json),
            (Position::Bare, _) => self.read_bare(character, json),
        };
    }

    fn read_after_item(&mut self, character: char, json: &mut String) -> Position {
        match character {
            // A closing quote has been repeated.
            QUOTE if !self.may_be_swapped => Position::AfterItem,
            _ if character.is_whitespace() => Position::AfterItem,
            _ if self.is_delimiter(character) => self.read_delimiter(character, json),
            _ => Position::Malformed,
        }
    }

    fn read_bare(&mut self, character: char, json: &mut String) -> Position {
        let is_blank = self.word.trim().is_empty();
        if is_blank && [QUOTE, '"', '{', '['].contains(&character) {
            return self.open_item(character, json);
        }
        if character != QUOTE && !self.is_delimiter(character) {
            self.word.push(character);
            return Position::Bare;
        }
        let is_in_doubt = character == QUOTE || (!is_blank && literal(&self.word).is_none());
        if is_in_doubt && !self.expects_key && !self.is_replaying {
            self.held = Some(format!("{}{character}", take(&mut self.word)));
            return Position::Bare;
        }
        if character == QUOTE {
            return Position::Malformed;
        }
        self.end_word(json);
        self.read_delimiter(character, json)
    }

    fn is_delimiter(&self, character: char) -> bool {
        character == ',' || (character == ':' && self.expects_key) || self.closers.last() == Some(&character)
    }

    fn open_item(&mut self, character: char, json: &mut String) -> Position {
        self.word.clear();
        self.follows_listed_literal = false;
        self.separate(json);
        json.push(if character == QUOTE { '"' } else { character });
        match character {
            QUOTE => Position::InString(None),
            '"' => Position::InJsonString { is_escaped: false },
            _ => {
                self.expects_key = character == '{';
                self.closers.push(if self.expects_key { '}' } else { ']' });
                Position::Bare
            }
        }
    }

    fn read_delimiter(&mut self, character: char, json: &mut String) -> Position {
        self.has_comma = character == ',';
        self.expects_key = self.has_comma && self.closers.last() == Some(&'}');
        if self.has_comma {
            return Position::Bare;
        }
        json.push(character);
        if character == ':' {
            return Position::Bare;
        }
        self.closers.pop();
        self.follows_listed_literal = false;
        if self.closers.is_empty() { Position::Ended } else { Position::AfterItem }
    }

    /// Writes the pending comma, if any.
    fn separate(&mut self, json: &mut String) {
        if take(&mut self.has_comma) {
            json.push(',');
        }
    }

    fn end_word(&mut self, json: &mut String) {
        let word = take(&mut self.word);
        let word = word.trim();
        if word.is_empty() {
            return;
        }
        self.follows_listed_literal = self.closers.last() == Some(&']');
        self.separate(json);
        match literal(word).filter(|_| !self.expects_key) {
            Some(literal) => json.push_str(literal),
            None => json.push_str(&Value::from(word).to_string()),
        }
    }
}

/// The JSON of a bare word, if it is a number, a boolean or null.
fn literal(word: &str) -> Option<&str> {
    match word.trim() {
        // The template prints null as Python's `None` in earlier calls, and the model may copy that.
        "None" => Some("null"),
        "True" => Some("true"),
        "False" => Some("false"),
        word => serde_json::from_str::<Value>(word).is_ok().then_some(word),
    }
}
