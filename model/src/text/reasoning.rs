//! Tracks whether a reply is inside its `<think>` tags, and finds the tokens that would open or close the reasoning.
//!
//! It works on the bytes of tokens, since a tag may span several tokens and the last of them may extend past the tag.

use crate::text::answer::THOUGHT;

const OPEN: &[u8] = THOUGHT.0.as_bytes();
const CLOSE: &[u8] = THOUGHT.1.as_bytes();

/// The position of a reply relative to its reasoning.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Reasoning {
    /// The reply could still begin with `<think>`. Holds its bytes after the leading white space.
    Possible(Vec<u8>),
    /// Inside the reasoning. Holds the last few bytes, enough to detect a `</think>` that spans tokens.
    Open(Vec<u8>),
    /// The reasoning has ended, or there is none.
    Over,
}

impl Reasoning {
    /// The state after a token with these bytes.
    pub fn after(&self, token: &[u8]) -> Self {
        match self {
            Self::Possible(begun) => {
                let text = [begun, token].concat();
                match text.trim_ascii_start() {
                    text if text.starts_with(OPEN) => Self::Open(Vec::new()).after(&text[OPEN.len()..]),
                    text if OPEN.starts_with(text) => Self::Possible(text.to_vec()),
                    _ => Self::Over,
                }
            }
            Self::Open(_) if self.past_end(token).is_some() => Self::Over,
            Self::Open(last) => {
                let text = [last, token].concat();
                Self::Open(text[text.len().saturating_sub(CLOSE.len() - 1)..].to_vec())
            }
            Self::Over => Self::Over,
        }
    }

    /// If `token` completes `</think>`, returns the token's bytes after the tag.
    pub fn past_end<'a>(&self, token: &'a [u8]) -> Option<&'a [u8]> {
        let Self::Open(last) = self else { return None };
        // A constraint asks this of many tokens at each step, so avoid the copy where the tag cannot fit.
        if token.len() < CLOSE.len() && !last.contains(&CLOSE[0]) {
            return None;
        }
        let start = [last, token].concat().windows(CLOSE.len()).position(|window| window == CLOSE)?;
        Some(&token[start + CLOSE.len() - last.len()..])
    }

    /// Whether a token completes a `<think>` at the start of the reply.
    pub fn is_opened_by(&self, token: &[u8]) -> bool {
        let Self::Possible(begun) = self else { return false };
        [begun, token].concat().trim_ascii_start().starts_with(OPEN)
    }
}
