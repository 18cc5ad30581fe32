//! A block of calls inside MiniMax's reasoning. It counts as calls only if the reply ends with it; otherwise it is a
//! draft and stays part of the reasoning.

use super::Markup;
use super::invokes::Invokes;
use crate::text::answer::THOUGHT;

#[derive(Debug)]
pub(super) struct Draft {
    /// The raw text of the block, as the model wrote it.
    pub text: String,
    invokes: Invokes,
    calls: Vec<String>,
    /// The text that belongs to no call.
    rest: String,
}

/// A draft at the end of the reply.
pub(super) enum Finished {
    /// Complete calls, as JSON.
    Calls(Vec<String>),
    /// The raw text of an incomplete block.
    Text(String),
}

impl Draft {
    /// Starts a draft at `marker`, the marker that opens the block.
    pub fn new(markup: Markup, marker: &str) -> Option<Self> {
        let mut draft =
            Self { text: String::new(), invokes: Invokes::new(markup)?, calls: Vec::new(), rest: String::new() };
        draft.push("", Some(marker)).then_some(draft)
    }

    /// Appends `marker` if there is one, or else `text`. Returns false, and leaves `self.text` unchanged, if the reply
    /// can no longer end in these calls.
    pub fn push(&mut self, text: &str, marker: Option<&str>) -> bool {
        let (calls, rest) = self.invokes.push(text, marker);
        self.calls.extend(calls);
        self.rest.push_str(&rest);
        let length = self.text.len();
        self.text.push_str(marker.unwrap_or(text));
        // Only the tag that closes the reasoning, or the start of that tag, may follow the calls.
        let (_, closing_tag) = THOUGHT;
        let is_answered = self.text.split_once(closing_tag).is_some_and(|(_, answer)| !answer.trim().is_empty());
        let is_last = !is_answered && closing_tag.starts_with(self.rest.trim());
        if !is_last {
            self.text.truncate(length);
        }
        is_last
    }

    pub fn finish(mut self) -> Finished {
        let is_complete = !self.calls.is_empty() && self.invokes.finish().trim().is_empty();
        if is_complete { Finished::Calls(self.calls) } else { Finished::Text(self.text) }
    }
}
