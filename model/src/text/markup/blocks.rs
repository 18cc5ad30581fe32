//! Finds the blocks of calls of MiniMax-M2 and DSML, so that stop strings do not apply in them.
//!
//! Their tags mix control tokens and text. A control token is passed on as [`BREAK`] plus its name, so plain text cannot
//! open a block. The [answer parser](crate::text::answer) reads the calls.

use std::mem::take;

use super::{Markup, Output, dsml, minimax};
use crate::text::answer::partial_length;
use crate::text::tokenizer::BREAK;

/// The tags around a call of MiniMax, which are ordinary text.
const INVOKE: (&str, &str) = ("<invoke name=\"", "</invoke>");

#[derive(Debug)]
pub(super) struct Blocks {
    markup: Markup,
    /// The text that begins a block. It ends with a control token.
    open: String,
    close: String,
    is_inside: bool,
    /// Outside a block, the text that is held back because it may begin one. Inside a block, the start of `close`
    /// that has been passed on.
    partial: String,
}

impl Blocks {
    pub fn new(markup: Markup) -> Option<Self> {
        let [open, close] = match markup {
            Markup::MiniMax => [minimax::OPEN_CALLS, minimax::CLOSE_CALLS].map(|name| format!("{BREAK}{name}")),
            Markup::Dsml(version) => {
                let prefix = dsml::PREFIX;
                [format!("<{BREAK}{prefix}"), format!("</{BREAK}{prefix}{}>", version.calls())]
            }
            _ => return None,
        };
        Some(Self { markup, open, close, is_inside: false, partial: String::new() })
    }

    pub fn is_outside(&self) -> bool {
        !self.is_inside
    }

    /// Reads the control token `marker` if there is one, and `text` otherwise.
    pub fn push(&mut self, text: &str, marker: Option<&str>) -> Output {
        // Drop any break in the text, so that only control tokens have one.
        let piece = marker.map_or_else(|| text.replace(BREAK, ""), |name| format!("{BREAK}{name}"));
        let mut joined = take(&mut self.partial) + &piece;
        if !self.is_inside {
            if joined.ends_with(&self.open) {
                self.is_inside = true;
                return Output { structure: joined, text: String::new() };
            }
            // The closing marker shows that these were calls, and that their opening marker is missing.
            if joined.starts_with(INVOKE.0) && piece == self.close {
                return Output { structure: [self.open.as_str(), &joined].concat(), text: String::new() };
            }
            self.partial = joined.split_off(self.start_of_block(&joined));
            return Output { structure: String::new(), text: joined };
        }
        let Some((_, after)) = joined.split_once(&self.close) else {
            self.partial = joined.split_off(joined.len() - partial_length(&joined, &self.close));
            return Output { structure: piece, text: String::new() };
        };
        self.is_inside = false;
        Output { structure: piece[..piece.len() - after.len()].to_owned(), ..self.push(after, None) }
    }

    /// The offset from which `text` may turn out to be a block.
    fn start_of_block(&self, text: &str) -> usize {
        if self.markup != Markup::MiniMax {
            return text.len() - partial_length(text, &self.open);
        }
        text.match_indices('<').map(|(at, _)| at).find(|at| may_be_calls(&text[*at..])).unwrap_or(text.len())
    }

    /// Returns the text that was held back.
    pub fn finish(&mut self) -> String {
        if self.is_inside { String::new() } else { take(&mut self.partial) }
    }
}

/// Whether `text` may be the start of MiniMax's calls: no prose follows its first tag or its last call.
fn may_be_calls(text: &str) -> bool {
    let (open, close) = INVOKE;
    let Some(rest) = text.strip_prefix(open) else { return open.starts_with(text) };
    let after_tag = rest.split_once(['>', '\n']).map_or("", |(_, after)| after.trim_start());
    let after_call = rest.rsplit_once(close).map_or("", |(_, after)| after.trim_start());
    (after_tag.is_empty() || after_tag.starts_with('<'))
        && (open.starts_with(after_call) || after_call.starts_with(open))
}
