//! Reply formats that are made of control tokens: Harmony (gpt-oss), Gemma 4's channels and calls, and DeepSeek's calls.
//!
//! A tokenizer has one of them if it has all of its markers as added tokens. [`Reader`] rewrites such a reply as the text that
//! [`answer`](super::answer) parses for every model: reasoning between `<think>` tags, and calls as JSON between `<tool_call>`
//! tags. It goes by token ids, so a model that spells a marker in its text has not written the marker.

mod gemma_arguments;
mod reader;

pub(crate) use reader::{Output, Position, Reader};

/// A message is `START role [to=recipient] CHANNEL name [to=recipient] [CONSTRAIN type] MESSAGE body`, and one of the ends.
pub(crate) mod harmony {
    pub const START: &str = "<|start|>";
    pub const CHANNEL: &str = "<|channel|>";
    pub const CONSTRAIN: &str = "<|constrain|>";
    pub const MESSAGE: &str = "<|message|>";
    pub const END: &str = "<|end|>";
    pub const CALL: &str = "<|call|>";
    pub const RETURN: &str = "<|return|>";
    /// What turns reasoning off at the end of a prompt.
    pub const NO_ANALYSIS: [&str; 6] = [CHANNEL, "analysis", MESSAGE, END, START, "assistant"];
}

/// Reasoning is `OPEN_CHANNEL LABEL text CLOSE_CHANNEL`, and a call `OPEN_CALL call:name{key:QUOTE text QUOTE} CLOSE_CALL`.
pub(crate) mod gemma {
    pub const OPEN_CHANNEL: &str = "<|channel>";
    pub const CLOSE_CHANNEL: &str = "<channel|>";
    pub const OPEN_CALL: &str = "<|tool_call>";
    pub const CLOSE_CALL: &str = "<tool_call|>";
    pub const QUOTE: &str = "<|\"|>";
    pub const OPEN_RESULT: &str = "<|tool_response>";
    pub const CLOSE_RESULT: &str = "<tool_response|>";
    pub const CLOSE_TURN: &str = "<turn|>";
    /// Ordinary text.
    pub const LABEL: &str = "thought\n";
}

/// A call is `OPEN_CALL name SEPARATOR json CLOSE_CALL` since V3.1. Before, the name follows the separator, and the JSON is in
/// a code fence.
pub(crate) mod deepseek {
    pub const OPEN_CALLS: &str = "<｜tool▁calls▁begin｜>";
    pub const CLOSE_CALLS: &str = "<｜tool▁calls▁end｜>";
    pub const OPEN_CALL: &str = "<｜tool▁call▁begin｜>";
    pub const CLOSE_CALL: &str = "<｜tool▁call▁end｜>";
    pub const SEPARATOR: &str = "<｜tool▁sep｜>";
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Markup {
    Harmony,
    Gemma,
    DeepSeek,
}

impl Markup {
    pub fn markers(self) -> &'static [&'static str] {
        match self {
            Self::Harmony => {
                use harmony::*;
                &[START, CHANNEL, CONSTRAIN, MESSAGE, END, CALL, RETURN]
            }
            Self::Gemma => {
                use gemma::*;
                &[OPEN_CHANNEL, CLOSE_CHANNEL, OPEN_CALL, CLOSE_CALL, QUOTE, OPEN_RESULT, CLOSE_RESULT, CLOSE_TURN]
            }
            Self::DeepSeek => {
                use deepseek::*;
                &[OPEN_CALLS, CLOSE_CALLS, OPEN_CALL, CLOSE_CALL, SEPARATOR]
            }
        }
    }

    /// The markers that end a reply. Some checkpoints list only the one that follows text.
    fn ends(self) -> &'static [&'static str] {
        match self {
            Self::Harmony => &[harmony::CALL, harmony::RETURN],
            Self::Gemma => &[gemma::OPEN_RESULT, gemma::CLOSE_TURN],
            Self::DeepSeek => &[],
        }
    }
}

/// The markup of a tokenizer, with the ids of its markers.
#[derive(Debug, Clone)]
pub(crate) struct Markers {
    pub markup: Markup,
    /// In the order of [`Markup::markers`].
    ids: Vec<u32>,
}

impl Markers {
    /// `added` gives the id of an added token.
    pub fn find(added: impl Fn(&str) -> Option<u32>) -> Option<Self> {
        [Markup::Harmony, Markup::Gemma, Markup::DeepSeek].into_iter().find_map(|markup| {
            Some(Self { markup, ids: markup.markers().iter().map(|name| added(name)).collect::<Option<_>>()? })
        })
    }

    pub fn name(&self, token: u32) -> Option<&'static str> {
        self.ids.iter().position(|id| *id == token).map(|index| self.markup.markers()[index])
    }

    pub fn id(&self, name: &str) -> Option<u32> {
        self.markup.markers().iter().position(|marker| *marker == name).map(|index| self.ids[index])
    }

    pub fn ends(&self) -> impl Iterator<Item = u32> {
        self.markup.ends().iter().filter_map(|name| self.id(name))
    }
}

#[cfg(test)]
mod tests;
