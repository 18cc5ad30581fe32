//! Parses a reply's reasoning, and any tool calls at its end.
//!
//! Models sometimes go from reasoning to a call without writing `</think>`, but they also draft calls while they
//! reason. A call in the reasoning is therefore held back, and is emitted as a call only if the rest of the reply
//! consists of other calls, white space and `</think>`.

use super::{AnswerParser, Ending, OPENINGS, Part, State, THOUGHT, certain};

/// Follows the calls that are held back, so that each piece of them is read once.
#[derive(Debug, Clone)]
pub(super) struct Draft {
    parser: AnswerParser,
    /// The offset in the held text up to which `parser` has read.
    read: usize,
}

impl Draft {
    /// Reads the new end of `held`. Returns whether the reasoning is still open, and has only calls.
    fn read_on(&mut self, held: &str) -> bool {
        let (_, close_tag) = THOUGHT;
        let unread = &held[self.read..];
        if unread.contains(close_tag) {
            return false;
        }
        let piece = &unread[..certain(unread, &[close_tag])];
        self.read += piece.len();
        !has_text(&self.parser.push(piece))
    }
}

impl AnswerParser {
    /// Emits the buffered text that is certain to be reasoning. Returns whether the reasoning has ended.
    pub(super) fn step_in_reasoning(&mut self) -> bool {
        if self.draft.as_mut().is_some_and(|draft| draft.read_on(&self.held)) {
            return false;
        }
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
        let has_draft = calls.is_some() && answer.is_none();
        let (released, rest) = match (calls, answer) {
            (Some((start, _)), _) => held.split_at(held[..start].trim_end().len()),
            (None, Some(answer)) => (reasoning.trim_end(), answer),
            (None, None) if self.tools.is_empty() => held.split_at(reasoning.len()),
            // Also hold back text that may be the start of a call marker.
            (None, None) => held.split_at(certain(held, &OPENINGS.map(|(marker, _)| marker)).min(reasoning.len())),
        };
        self.outbox.thought(released);
        self.held = rest.to_owned();
        let marker_start = self.held.len() - self.held.trim_start().len();
        self.draft =
            has_draft.then(|| Box::new(Draft { parser: self.draft_parser(Ending::NotYet), read: marker_start }));
        if has_ended {
            self.state = State::Answering;
        }
        has_ended
    }

    /// Parses the text that was `held` when the reply ended inside its reasoning.
    pub(super) fn finish_reasoning(&mut self, held: &str, ending: Ending) {
        self.draft = None;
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
            let mut parser = self.draft_parser(ending);
            let mut calls = parser.push(&reasoning[start..]);
            if ending != Ending::NotYet {
                calls.extend(parser.finish_as(ending));
            }
            (!has_text(&calls)).then_some((start, calls))
        })
    }

    /// A parser for calls in the reasoning. It checks schemas only at the end of the reply, where its calls are kept.
    fn draft_parser(&self, ending: Ending) -> Self {
        let mut parser =
            Self { tools: self.tools.clone(), state: State::Text, is_draft: true, ..Self::new(Vec::new()) };
        parser.outbox.is_exact = self.outbox.is_exact;
        parser.outbox.needs_objects = self.outbox.needs_objects;
        if ending != Ending::NotYet {
            parser.outbox.strict.clone_from(&self.outbox.strict);
        }
        parser
    }
}

fn has_text(parts: &[Part]) -> bool {
    parts.iter().any(|part| matches!(part, Part::Text(_)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_call_in_open_reasoning_is_not_read_again_for_each_piece() {
        let mut parser = AnswerParser::new(vec![json!({"function": {"name": "write"}})]);
        let opening = "<think>Hm.\n<tool_call>{\"name\": \"write\", \"arguments\": {\"text\": \"";
        assert_eq!(parser.push(opening), [Part::Thought("Hm.".into())]);
        for _ in 0..3 {
            assert!(parser.push("ab").is_empty());
            assert_eq!(parser.draft.as_ref().unwrap().read, parser.held.len());
        }
        assert!(parser.push("\"}}</tool_call>").is_empty());
        assert_eq!(parser.finish_uncut(), [Part::Call { name: "write".into(), arguments: json!({"text": "ababab"}) }]);
    }
}
