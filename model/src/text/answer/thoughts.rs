//! Parses a reply's reasoning, and any tool calls at its end.
//!
//! Models sometimes go from reasoning to a call without writing `</think>`, but they also draft calls while they
//! reason. A call in the reasoning is therefore held back, and is emitted as a call only if the rest of the reply
//! consists of other calls, white space and `</think>`.

use super::{AnswerParser, CALLS, NoCall, Part, State, THOUGHT, certain, keyed, marker_length};
use crate::text::tokenizer::BREAK;

impl AnswerParser {
    /// Emits the buffered text that is certain to be reasoning. Returns whether the reasoning has ended.
    pub(super) fn step_in_reasoning(&mut self, parts: &mut Vec<Part>) -> bool {
        let (_, close_tag) = THOUGHT;
        let held = &self.held;
        let (reasoning, answer) = match held.split_once(close_tag) {
            Some((reasoning, answer)) => (reasoning, Some(answer)),
            None => (&held[..certain(held, &[close_tag])], None),
        };
        let has_answer_text = answer.is_some_and(|answer| !answer.trim().is_empty());
        let calls = if has_answer_text { None } else { self.trailing_calls(reasoning, answer.is_some()) };
        let has_ended = calls.is_none() && answer.is_some();
        let (released, rest) = match (calls, answer) {
            (Some((start, _)), _) => held.split_at(held[..start].trim_end().len()),
            (None, Some(answer)) => (reasoning.trim_end(), answer),
            (None, None) if self.tools.is_empty() => held.split_at(reasoning.len()),
            // Also hold back text that may be the start of a call marker.
            (None, None) => held.split_at(certain(held, &CALLS.map(|(open, _)| open)).min(reasoning.len())),
        };
        parts.extend(thought(released));
        self.held = rest.to_owned();
        if has_ended {
            self.state = State::Answering;
        }
        has_ended
    }

    /// Parses the text that was `held` when the reply ended inside its reasoning.
    pub(super) fn finish_reasoning(&self, held: &str) -> Vec<Part> {
        let (_, close_tag) = THOUGHT;
        let reasoning = held.split_once(close_tag).map_or(held, |(reasoning, _)| reasoning);
        match self.trailing_calls(reasoning, true) {
            Some((start, calls)) => thought(reasoning[..start].trim_end()).into_iter().chain(calls).collect(),
            None => thought(reasoning).into_iter().collect(),
        }
    }

    /// The start offset and the parts of the calls at the end of `reasoning`. If `is_complete` is false, more text may
    /// follow, so an unfinished call counts too.
    fn trailing_calls(&self, reasoning: &str, is_complete: bool) -> Option<(usize, Vec<Part>)> {
        if self.tools.is_empty() {
            return None;
        }
        let mut starts: Vec<_> =
            CALLS.iter().flat_map(|(open, _)| reasoning.match_indices(open)).map(|(start, _)| start).collect();
        starts.sort_unstable();
        starts.into_iter().find_map(|start| {
            let mut parser = Self { state: State::Text, exact: self.exact, ..Self::new(Vec::new()) };
            parser.tools = self.tools.clone();
            let mut calls = parser.push(&reasoning[start..].replace(BREAK, ""));
            if is_complete {
                calls.extend(parser.finish());
            }
            let has_text = calls.iter().any(|part| matches!(part, Part::Text(_) | Part::Thought(_)));
            (!has_text && !parser.is_in_prose()).then_some((start, calls))
        })
    }

    /// Whether the pending call marker was only mentioned in prose.
    fn is_in_prose(&self) -> bool {
        let State::Call(form) = self.state else { return false };
        let (open, _) = CALLS[form];
        let Some(marker) = self.held.find(open) else { return false };
        let body = self.held[marker + marker_length(form)..].trim_start();
        !body.starts_with(['{', '[', '<'])
            && matches!(keyed::read(body, |name| self.tool(name).is_some()), Err(NoCall::Never))
    }
}

fn thought(text: &str) -> Option<Part> {
    let text = text.replace(BREAK, "");
    if text.is_empty() { None } else { Some(Part::Thought(text)) }
}
