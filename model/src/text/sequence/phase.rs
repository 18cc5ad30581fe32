//! Separates the answer of a chat reply from its reasoning, so that stop strings see only the answer.
//!
//! It splits the text as the [answer parser](crate::text::answer) does: the tags and the white space around them are
//! not part of the answer.

use std::mem::take;

use super::stop::StopFilter;
use crate::text::answer::RESTART;
use crate::text::reasoning::Reasoning;

#[derive(Debug)]
pub(super) struct Phase {
    reasoning: Reasoning,
    /// The start of the reply, while it may still become `<think>`.
    held: String,
    /// Whether only white space has followed the reasoning.
    follows_reasoning: bool,
    /// Whether leading white space is held back because `<think>` may follow it. Otherwise a stop string in leading
    /// white space applies at once.
    holds_space: bool,
}

impl Phase {
    /// If `reasoning` is [`Reasoning::Over`], all text is part of the answer.
    pub fn new(reasoning: Reasoning, holds_space: bool) -> Self {
        Self { reasoning, held: String::new(), follows_reasoning: false, holds_space }
    }

    pub fn is_reasoning(&self) -> bool {
        matches!(self.reasoning, Reasoning::Open(_))
    }

    pub fn is_answering(&self) -> bool {
        self.reasoning == Reasoning::Over
    }

    /// Applies `stop` to the part of `piece` that belongs to the answer, and returns the text that can be shown. If
    /// `is_exempt`, the whole piece bypasses `stop`.
    pub fn push(&mut self, piece: &str, is_exempt: bool, stop: &mut StopFilter) -> String {
        let mut shown = String::new();
        let mut answer = String::new();
        for character in piece.chars() {
            self.follows_reasoning = self.is_reasoning() || (self.follows_reasoning && character.is_whitespace());
            self.reasoning = match character {
                RESTART if is_exempt => Reasoning::Possible(Vec::new()),
                _ => self.reasoning.after(character.encode_utf8(&mut [0; 4]).as_bytes()),
            };
            self.held.push(character);
            if is_exempt || self.follows_reasoning || self.is_reasoning() {
                if !answer.is_empty() {
                    shown.push_str(&stop.push(&take(&mut answer)));
                }
                if !stop.found() {
                    shown.push_str(&stop.finish());
                    shown.push_str(&self.held);
                }
                self.held.clear();
            } else if stop.is_empty() || !self.may_open() {
                answer.push_str(&self.held);
                self.held.clear();
            }
        }
        shown + &stop.push(&answer)
    }

    /// Passes on the text that was held back, once no `<think>` can follow.
    pub fn flush(&mut self, stop: &mut StopFilter) -> String {
        stop.push(&take(&mut self.held))
    }

    fn may_open(&self) -> bool {
        matches!(&self.reasoning, Reasoning::Possible(begun) if self.holds_space || !begun.is_empty())
    }
}
