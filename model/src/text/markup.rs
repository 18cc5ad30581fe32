//! Reply formats that are made of control tokens: Harmony (gpt-oss), the reasoning and calls of Gemma 4, Mistral and
//! Hy3, and the calls of DeepSeek, Kimi and MiniMax.
//!
//! A tokenizer has one of these formats if all of the format's markers are among its added tokens. [`Reader`] rewrites
//! such a reply as the text that [`answer`](super::answer) parses for every model: reasoning between `<think>` tags,
//! and calls as JSON between `<tool_call>` tags. The tags of MiniMax and DSML pass through, because the types of their
//! values depend on the tools. Markers are recognized by token id, so a marker's name spelled out in ordinary tokens
//! stays text.

mod blocks;
mod gemma_arguments;
mod gemma_unmarked;
mod reader;

pub(crate) use reader::{Output, Position, Reader};

/// A message is `START role [to=recipient] CHANNEL name [to=recipient] [CONSTRAIN type] MESSAGE body`, followed by an
/// end marker.
pub(crate) mod harmony {
    pub const START: &str = "<|start|>";
    pub const CHANNEL: &str = "<|channel|>";
    pub const CONSTRAIN: &str = "<|constrain|>";
    pub const MESSAGE: &str = "<|message|>";
    pub const END: &str = "<|end|>";
    pub const CALL: &str = "<|call|>";
    pub const RETURN: &str = "<|return|>";
    /// An empty analysis message. Appending it to a prompt turns reasoning off.
    pub const NO_ANALYSIS: [&str; 6] = [CHANNEL, "analysis", MESSAGE, END, START, "assistant"];
}

/// Reasoning is `OPEN_CHANNEL LABEL text CLOSE_CHANNEL`, and a call `OPEN_CALL call:name{key:QUOTE text QUOTE}
/// CLOSE_CALL`.
pub(crate) mod gemma {
    pub const OPEN_CHANNEL: &str = "<|channel>";
    pub const CLOSE_CHANNEL: &str = "<channel|>";
    pub const OPEN_CALL: &str = "<|tool_call>";
    pub const CLOSE_CALL: &str = "<tool_call|>";
    pub const QUOTE: &str = "<|\"|>";
    pub const OPEN_RESULT: &str = "<|tool_response>";
    pub const CLOSE_RESULT: &str = "<tool_response|>";
    pub const CLOSE_TURN: &str = "<turn|>";
    /// Plain text, not a control token.
    pub const LABEL: &str = "thought\n";
    /// The plain text before a tool's name.
    pub const CALL: &str = "call:";
}

/// A call is `OPEN_CALL name SEPARATOR json CLOSE_CALL` since V3.1. In earlier versions, the name follows the
/// separator, and the JSON is in a code fence.
pub(crate) mod deepseek {
    pub const OPEN_CALLS: &str = "<｜tool▁calls▁begin｜>";
    pub const CLOSE_CALLS: &str = "<｜tool▁calls▁end｜>";
    pub const OPEN_CALL: &str = "<｜tool▁call▁begin｜>";
    pub const CLOSE_CALL: &str = "<｜tool▁call▁end｜>";
    pub const SEPARATOR: &str = "<｜tool▁sep｜>";
}

/// A call is `OPEN_CALL NAMESPACE name:number SEPARATOR json CLOSE_CALL`.
pub(crate) mod kimi {
    pub const OPEN_CALLS: &str = "<|tool_calls_section_begin|>";
    pub const CLOSE_CALLS: &str = "<|tool_calls_section_end|>";
    pub const OPEN_CALL: &str = "<|tool_call_begin|>";
    pub const CLOSE_CALL: &str = "<|tool_call_end|>";
    pub const SEPARATOR: &str = "<|tool_call_argument_begin|>";
    /// Plain text, not a control token.
    pub const NAMESPACE: &str = "functions.";
}

/// Reasoning is `OPEN_THOUGHT text CLOSE_THOUGHT`. A call is `OPEN_CALL name SEPARATOR json`, and has no closing marker.
pub(crate) mod mistral {
    pub const OPEN_THOUGHT: &str = "[THINK]";
    pub const CLOSE_THOUGHT: &str = "[/THINK]";
    pub const OPEN_CALL: &str = "[TOOL_CALLS]";
    pub const SEPARATOR: &str = "[ARGS]";
}

/// Hy3's tags are GLM's with a suffix. It also has tags around all calls, and one after a call's name.
pub(crate) mod hy3 {
    pub const OPEN_THOUGHT: &str = "<think:opensource>";
    pub const CLOSE_THOUGHT: &str = "</think:opensource>";
    pub const OPEN_CALLS: &str = "<tool_calls:opensource>";
    pub const CLOSE_CALLS: &str = "</tool_calls:opensource>";
    pub const SEPARATOR: &str = "<tool_sep:opensource>";
    pub const OPEN_CALL: &str = "<tool_call:opensource>";
    pub const CLOSE_CALL: &str = "</tool_call:opensource>";
    pub const OPEN_KEY: &str = "<arg_key:opensource>";
    pub const CLOSE_KEY: &str = "</arg_key:opensource>";
    pub const OPEN_VALUE: &str = "<arg_value:opensource>";
    pub const CLOSE_VALUE: &str = "</arg_value:opensource>";
    pub const SUFFIX: &str = ":opensource";
}

/// The markers around MiniMax's block of calls. The tags inside the block are ordinary text.
pub(crate) mod minimax {
    pub const OPEN_CALLS: &str = "<minimax:tool_call>";
    pub const CLOSE_CALLS: &str = "</minimax:tool_call>";
}

/// The tags of DeepSeek-V3.2 and V4 are ordinary text, except for the `PREFIX` of their names.
pub(crate) mod dsml {
    pub const PREFIX: &str = "｜DSML｜";
    /// Distinguishes V4's tokenizer from that of V3.2, whose tags differ.
    pub const REMINDER: &str = "<｜latest_reminder｜>";

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Version {
        V3_2,
        V4,
    }

    impl Version {
        /// The name of the tag around all calls.
        pub fn calls(self) -> &'static str {
            match self {
                Self::V3_2 => "function_calls",
                Self::V4 => "tool_calls",
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Markup {
    Harmony,
    Gemma,
    DeepSeek,
    Kimi,
    MiniMax,
    Mistral,
    Hy3,
    Dsml(dsml::Version),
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
            Self::Kimi => {
                use kimi::*;
                &[OPEN_CALLS, CLOSE_CALLS, OPEN_CALL, CLOSE_CALL, SEPARATOR]
            }
            Self::MiniMax => &[minimax::OPEN_CALLS, minimax::CLOSE_CALLS],
            Self::Mistral => {
                use mistral::*;
                &[OPEN_THOUGHT, CLOSE_THOUGHT, OPEN_CALL, SEPARATOR]
            }
            Self::Hy3 => {
                use hy3::*;
                &[
                    OPEN_THOUGHT,
                    CLOSE_THOUGHT,
                    OPEN_CALLS,
                    CLOSE_CALLS,
                    SEPARATOR,
                    OPEN_CALL,
                    CLOSE_CALL,
                    OPEN_KEY,
                    CLOSE_KEY,
                    OPEN_VALUE,
                    CLOSE_VALUE,
                ]
            }
            Self::Dsml(dsml::Version::V3_2) => &[dsml::PREFIX],
            Self::Dsml(dsml::Version::V4) => &[dsml::PREFIX, dsml::REMINDER],
        }
    }

    /// The markers that take the place of `<think>` and `</think>`, if the format has such a pair.
    pub fn thought(self) -> Option<[&'static str; 2]> {
        match self {
            Self::Mistral => Some([mistral::OPEN_THOUGHT, mistral::CLOSE_THOUGHT]),
            Self::Hy3 => Some([hy3::OPEN_THOUGHT, hy3::CLOSE_THOUGHT]),
            _ => None,
        }
    }

    /// The markers that end a reply: one after calls, and one after text. Some checkpoints declare only the second as
    /// an end-of-text token.
    fn ends(self) -> &'static [&'static str] {
        match self {
            Self::Harmony => &[harmony::CALL, harmony::RETURN],
            Self::Gemma => &[gemma::OPEN_RESULT, gemma::CLOSE_TURN],
            Self::DeepSeek | Self::Kimi | Self::MiniMax | Self::Mistral | Self::Hy3 | Self::Dsml(_) => &[],
        }
    }

    /// The call markers that implicitly end the reasoning, in models that sometimes leave out `</think>`.
    fn interrupting(self) -> &'static [&'static str] {
        match self {
            Self::Kimi => &[kimi::OPEN_CALLS, kimi::OPEN_CALL],
            Self::Dsml(_) => &[dsml::PREFIX],
            Self::Harmony | Self::Gemma | Self::DeepSeek | Self::MiniMax | Self::Mistral | Self::Hy3 => &[],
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
        // Try DeepSeek's newest format first, because each of its tokenizers keeps the earlier markers.
        let [v4, v3_2] = [dsml::Version::V4, dsml::Version::V3_2].map(Markup::Dsml);
        let all = [
            Markup::Harmony,
            Markup::Gemma,
            v4,
            v3_2,
            Markup::DeepSeek,
            Markup::Kimi,
            Markup::MiniMax,
            Markup::Mistral,
            Markup::Hy3,
        ];
        all.into_iter().find_map(|markup| {
            Some(Self { markup, ids: markup.markers().iter().map(|name| added(name)).collect::<Option<_>>()? })
        })
    }

    pub fn name(&self, token: u32) -> Option<&'static str> {
        self.ids.iter().position(|id| *id == token).map(|index| self.markup.markers()[index])
    }

    pub fn id(&self, name: &str) -> Option<u32> {
        self.markup.markers().iter().position(|marker| *marker == name).map(|index| self.ids[index])
    }

    pub fn interrupting(&self) -> impl Iterator<Item = u32> {
        self.markup.interrupting().iter().filter_map(|name| self.id(name))
    }

    pub fn ends(&self) -> impl Iterator<Item = u32> {
        self.markup.ends().iter().filter_map(|name| self.id(name))
    }
}

#[cfg(test)]
mod tests;
