//! Matches stop strings in streamed text.
//!
//! It holds back the longest suffix that is a prefix of a stop string. The text is cut at the first complete stop
//! string, or at the longest of several that end at the same position. The result does not depend on how the text is
//! split into pieces.
//!
//! A control token is never shown. Its name can be part of a match, but only as a whole.

use std::ops::Range;

/// Lets text through up to the first stop string.
#[derive(Debug, Clone)]
pub(super) struct StopFilter {
    stops: Vec<String>,
    /// The suffix in which a stop string may begin. Between calls, it is shorter than the longest stop string.
    held: String,
    /// The ranges of control tokens' names in `held`, ascending.
    hidden: Vec<Range<usize>>,
    found: Option<String>,
}

impl StopFilter {
    /// `stops` holds no empty string.
    pub(super) fn new(stops: Vec<String>) -> Self {
        Self { stops, held: String::new(), hidden: Vec::new(), found: None }
    }

    /// Whether there are no stop strings.
    pub(super) fn is_empty(&self) -> bool {
        self.stops.is_empty()
    }

    /// Whether a stop string has matched. No text passes after that.
    pub(super) fn found(&self) -> bool {
        self.found.is_some()
    }

    /// The stop string that occurred.
    pub(super) fn which(&self) -> Option<&str> {
        self.found.as_deref()
    }

    /// The stop strings that contain the name of a control token.
    pub(super) fn containing<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a String> {
        self.stops.iter().filter(move |stop| !name.is_empty() && stop.contains(name))
    }

    /// Takes the next piece and returns the text that can no longer be part of a stop string.
    pub(super) fn push(&mut self, piece: &str) -> String {
        self.append(piece, piece.char_indices().map(|(at, character)| at + character.len_utf8()))
    }

    /// Like [`push`](Self::push), for the name of a control token.
    pub(super) fn push_hidden(&mut self, name: &str) -> String {
        self.hidden.push(self.held.len()..self.held.len() + name.len());
        self.append(name, [name.len()])
    }

    /// Appends `piece` and returns the text that can be shown. A match may end only at the offsets `ends` in `piece`.
    fn append(&mut self, piece: &str, ends: impl IntoIterator<Item = usize>) -> String {
        if self.found() {
            return String::new();
        }
        let offset = self.held.len();
        self.held.push_str(piece);
        for end in ends.into_iter().map(|end| offset + end) {
            if let Some(start) = self.match_ending_at(end) {
                self.found = Some(self.held[start..end].to_owned());
                self.held.truncate(start);
                return self.finish();
            }
        }
        self.release(self.held.len() - self.beginning_length())
    }

    /// Releases the text that was held back. Call it when no more text follows.
    pub(super) fn finish(&mut self) -> String {
        self.release(self.held.len())
    }

    /// Removes the first `length` bytes of `held`, and returns them without the control tokens.
    fn release(&mut self, length: usize) -> String {
        let rest = self.held.split_off(length);
        let mut text = std::mem::replace(&mut self.held, rest);
        let count = self.hidden.partition_point(|name| name.start < length);
        // In reverse, so that the earlier ranges stay valid.
        for name in self.hidden.drain(..count).rev() {
            text.replace_range(name, "");
        }
        for name in &mut self.hidden {
            *name = name.start - length..name.end - length;
        }
        text
    }

    /// Whether `held` has `text` just before `end`, without cutting a control token.
    fn has_before(&self, end: usize, text: &[u8]) -> bool {
        let is_cut = |name: &Range<usize>| (name.start + 1..name.end).contains(&(end - text.len()));
        self.held.as_bytes()[..end].ends_with(text) && !self.hidden.iter().any(is_cut)
    }

    /// The start of the longest stop string that ends at `end`.
    fn match_ending_at(&self, end: usize) -> Option<usize> {
        let longest = self.stops.iter().filter(|stop| self.has_before(end, stop.as_bytes())).map(String::len).max()?;
        Some(end - longest)
    }

    /// The length of the longest suffix of `held` that is a proper prefix of a stop string.
    fn beginning_length(&self) -> usize {
        let text = self.held.as_bytes();
        let begins = |stop: &String| {
            let stop = stop.as_bytes();
            let longest = (stop.len() - 1).min(text.len());
            // A stop string starts at a character boundary, so a matching suffix of the text does too.
            (1..=longest).rev().find(|length| self.has_before(text.len(), &stop[..*length])).unwrap_or(0)
        };
        self.stops.iter().map(begins).max().unwrap_or(0)
    }
}
