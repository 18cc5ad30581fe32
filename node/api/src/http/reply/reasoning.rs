//! Counts the tokens that a completion spends on reasoning.
//!
//! These are all tokens up to and including the one that completes `</think>`, if the completion begins with `<think>`.

use coel_model::text::answer::MARKERS;

const OPEN: &str = MARKERS[0];
const CLOSE: &str = MARKERS[1];

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Phase {
    /// The text so far may still become the opening marker.
    #[default]
    Undecided,
    Reasoning,
    Ended,
}

/// The reasoning tokens of one completion.
#[derive(Debug, Default)]
pub(super) struct ReasoningCount {
    phase: Phase,
    /// The end of the text so far, which may hold the beginning of a marker.
    tail: String,
    tokens: usize,
}

impl ReasoningCount {
    /// Adds one token, given as the text that it released.
    pub fn push(&mut self, text: &str) {
        if self.phase == Phase::Ended {
            return;
        }
        self.tokens += 1;
        self.tail.push_str(text);
        if self.phase == Phase::Undecided {
            self.tail = self.tail.trim_start().to_owned();
            if self.tail.starts_with(OPEN) {
                self.phase = Phase::Reasoning;
            } else if !OPEN.starts_with(&self.tail) {
                // The completion does not begin with reasoning.
                self.phase = Phase::Ended;
                self.tokens = 0;
            }
        }
        if self.phase == Phase::Reasoning {
            if self.tail.contains(CLOSE) {
                self.phase = Phase::Ended;
            }
            // Keep only an end that may still become the closing marker.
            let marker_start = self.tail.rfind('<').filter(|at| CLOSE.starts_with(&self.tail[*at..]));
            self.tail.drain(..marker_start.unwrap_or(self.tail.len()));
        }
    }

    pub fn tokens(&self) -> usize {
        if self.phase == Phase::Undecided { 0 } else { self.tokens }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_counted_through_the_closing_marker() {
        let cases: [(&[&str], usize); 8] = [
            (&["<think>", "a", "", "é", "</think>", "Paris", ""], 5),
            (&["\n", "<th", "ink>a <", "b</", "think", ">P", "aris"], 6),
            (&["<think>a</think>b", "c"], 1),
            (&["<think>", "cut", " short"], 3),
            (&["<think>", "</think>", "<think>", "a"], 2),
            (&["", "Paris", "<think>", "a", "</think>"], 0),
            (&[" ", "<thi"], 0),
            (&[], 0),
        ];
        for (tokens, expected) in cases {
            let mut count = ReasoningCount::default();
            tokens.iter().for_each(|text| count.push(text));
            assert_eq!(count.tokens(), expected, "{tokens:?}");
        }
    }
}
