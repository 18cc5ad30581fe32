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
        let held = &self.held;
        let (reasoning, answer) = match held.split_once(THOUGHT.1) {
            Some((reasoning, answer)) => (reasoning, Some(answer)),
            None => (&held[..certain(held, &[THOUGHT.1])], None),
        };
        let is_last = answer.is_none_or(|answer| answer.trim().is_empty());
        let calls = is_last.then(|| self.trailing_calls(reasoning, answer.is_some())).flatten();
        let has_ended = calls.is_none() && answer.is_some();
        let (released, rest) = match (calls, answer) {
            (Some((start, _)), _) => held.split_at(held[..start].trim_end().len()),
            (None, Some(answer)) => (reasoning.trim_end(), answer),
            (None, None) if self.tools.is_empty() => held.split_at(reasoning.len()),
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
        let reasoning = held.split_once(THOUGHT.1).map_or(held, |(reasoning, _)| reasoning);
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
        let Some(marker) = self.held.find(CALLS[form].0) else { return false };
        let body = self.held[marker + marker_length(form)..].trim_start();
        !body.starts_with(['{', '[', '<'])
            && matches!(keyed::read(body, |name| self.tool(name).is_some()), Err(NoCall::Never))
    }
}

fn thought(text: &str) -> Option<Part> {
    Some(text.replace(BREAK, "")).filter(|text| !text.is_empty()).map(Part::Thought)
}
