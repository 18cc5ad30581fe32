//! Parses a reply's reasoning, and any tool calls at its end.
//!
//! Models sometimes go from reasoning to a call without writing `</think>`, but they also draft calls while they
//! reason. A call in the reasoning is therefore held back, and is emitted as a call only if the rest of the reply
//! consists of other calls, white space and `</think>`.

use super::{AnswerParser, Ending, OPENINGS, Part, State, THOUGHT, certain};

impl AnswerParser {
    /// Emits the buffered text that is certain to be reasoning. Returns whether the reasoning has ended.
    pub(super) fn step_in_reasoning(&mut self) -> bool {
        let (_, close_tag) = THOUGHT;
        let held = &self.held;
        let (reasoning, answer) = match held.split_once(close_tag) {
            Some((reasoning, answer)) => (reasoning, Some(answer)),
            None => (&held[..certain(held, &[close_tag])], None),
        };
        let calls = match answer {
            Some(answer) if !answer.trim().is_empty() => None,
            Some(_) => self.trailing_calls(reasoning, Ending::Natural),
            None => self.trailing_calls(reasoning, Ending::NotYet),
        };
        let has_ended = calls.is_none() && answer.is_some();
        let (released, rest) = match (calls, answer) {
            (Some((start, _)), _) => held.split_at(held[..start].trim_end().len()),
            (None, Some(answer)) => (reasoning.trim_end(), answer),
            (None, None) if self.tools.is_empty() => held.split_at(reasoning.len()),
            // Also hold back text that may be the start of a call marker.
            (None, None) => held.split_at(certain(held, &OPENINGS.map(|(marker, _)| marker)).min(reasoning.len())),
        };
        self.outbox.thought(released);
        self.held = rest.to_owned();
        if has_ended {
            self.state = State::Answering;
        }
        has_ended
    }

    /// Parses the text that was `held` when the reply ended inside its reasoning.
    pub(super) fn finish_reasoning(&mut self, held: &str, ending: Ending) {
        let (_, close_tag) = THOUGHT;
        let reasoning = held.split_once(close_tag).map_or(held, |(reasoning, _)| reasoning);
        match self.trailing_calls(reasoning, ending) {
            Some((start, calls)) => {
                self.outbox.thought(reasoning[..start].trim_end());
                self.outbox.parts.extend(calls);
            }
            None => self.outbox.thought(reasoning),
        }
    }

    /// The start offset and the parts of the calls at the end of `reasoning`. If more text may follow, an unfinished
    /// call counts too.
    fn trailing_calls(&self, reasoning: &str, ending: Ending) -> Option<(usize, Vec<Part>)> {
        if self.tools.is_empty() {
            return None;
        }
        let mut starts: Vec<_> =
            OPENINGS.iter().flat_map(|(marker, _)| reasoning.match_indices(marker)).map(|(start, _)| start).collect();
        starts.sort_unstable();
        starts.into_iter().find_map(|start| {
            let mut parser =
                Self { tools: self.tools.clone(), state: State::Text, is_draft: true, ..Self::new(Vec::new()) };
            parser.outbox.is_exact = self.outbox.is_exact;
            parser.outbox.needs_objects = self.outbox.needs_objects;
            if ending != Ending::NotYet {
                parser.outbox.strict.clone_from(&self.outbox.strict);
            }
            let mut calls = parser.push(&reasoning[start..]);
            if ending != Ending::NotYet {
                calls.extend(parser.finish_as(ending));
            }
            let has_text = calls.iter().any(|part| matches!(part, Part::Text(_)));
            (!has_text).then_some((start, calls))
        })
    }
}
