//! Holds back text that may be a Gemma 4 call without its opening marker.
//!
//! Prose may quote a call, with its quote tokens. It is a call only if the closing marker directly follows its
//! arguments.

use super::gemma;
use crate::text::answer::is_name;

/// The most text that is held back before the first quote token.
const HEAD_BYTES_MAX: usize = 512;

#[derive(Debug, Default)]
pub(super) struct UnmarkedCall {
    /// The text before the first quote token.
    pub head: String,
    /// The text after each quote token.
    pub after_quotes: Vec<String>,
    /// The number of open braces outside strings.
    depth: usize,
    has_ended: bool,
}

impl UnmarkedCall {
    /// Whether `text` may be the start of `call:NAME{`, or begins with it and is short enough to hold back.
    pub fn may_begin_with(text: &str) -> bool {
        let Some(rest) = text.strip_prefix(gemma::CALL) else { return gemma::CALL.starts_with(text) };
        let is_named = match rest.split_once('{') {
            Some((name, _)) => is_name(name),
            None => !rest.contains(char::is_whitespace),
        };
        is_named && text.len() <= HEAD_BYTES_MAX
    }

    /// Adds text. Returns whether the whole may still be a call.
    pub fn read(&mut self, text: &str) -> bool {
        self.after_quotes.last_mut().unwrap_or(&mut self.head).push_str(text);
        let is_in_string = self.after_quotes.len() % 2 == 1;
        if is_in_string {
            return true;
        }
        for character in text.chars().filter(|character| !character.is_whitespace()) {
            match character {
                _ if self.has_ended => return false,
                '{' => self.depth += 1,
                '}' if self.depth > 0 => {
                    self.depth -= 1;
                    self.has_ended = self.depth == 0;
                }
                _ => {}
            }
        }
        !self.after_quotes.is_empty() || Self::may_begin_with(&self.head)
    }

    /// Adds the quote token. Returns whether the whole may still be a call.
    pub fn quote(&mut self) -> bool {
        self.after_quotes.push(String::new());
        self.depth > 0
    }

    /// Whether the closing brace of the arguments has been read.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// The held text as prose, in which quote tokens are not shown.
    pub fn text(&self) -> String {
        self.head.clone() + &self.after_quotes.concat()
    }
}
