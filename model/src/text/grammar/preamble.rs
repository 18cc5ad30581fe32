//! The grammar of a reply's preamble, which precedes its constrained part: the reasoning and the message header.

use super::calls::Style;
use super::{ChatPrompt, Form, Tokens, lark_string};
use crate::text::answer::{CallFormat, THOUGHT};
use crate::text::markup::{Markup, Position, Reader, gemma, harmony};

/// Any text. Control tokens are not text.
const TEXT: &str = "/(?s:.+)/?";
/// The number of tokens at the end of a prompt that are examined to tell whether reasoning is open or turned off.
const TAIL_TOKENS: usize = 32;

/// The relation of a preamble to the constrained part.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Role {
    Required,
    /// The reply may skip the preamble.
    Optional,
    /// The preamble is optional, and only opens the reasoning, which `</think>` then closes.
    OpensReasoning,
}

/// The Lark grammar of the preamble of a reply to `chat`, if it has one.
pub(super) fn grammar(
    form: &Form,
    Style { format, is_optional, .. }: Style,
    chat: ChatPrompt<'_>,
    tokens: &Tokens,
) -> Option<(String, Role)> {
    if form.describes_reasoning() {
        return None;
    }
    let ChatPrompt { tokens: prompt, tokenizer } = chat;
    let markers = tokenizer.markers();
    let position = Reader::after(prompt, tokenizer).map_or(Position::Text, |reader| reader.position());
    let (open_tag, close_tag) = THOUGHT;
    // GLM-4.5 and Kimi K2 Thinking open their reasoning themselves, and were never trained on replies without the tags.
    let expects_tags = matches!(format, CallFormat::Keyed { .. })
        || (format == CallFormat::Kimi && tokenizer.token_named(open_tag).is_some());
    let (rule, role) = match (markers.map(|markers| markers.markup), position) {
        (Some(Markup::Harmony), Position::Header | Position::Reasoning) => {
            use harmony::{CHANNEL, END, MESSAGE, START};
            let [channel, end, message, start] = [CHANNEL, END, MESSAGE, START].map(|name| tokens.marker(name));
            let rest = format!("{TEXT} {end} {start} \"assistant\"");
            let tail: String = tail(prompt).iter().map(|token| tokenizer.token_text(*token)).collect();
            let is_off = tail.ends_with(&harmony::NO_ANALYSIS.concat());
            let analysis = match position {
                Position::Header if is_off => String::new(),
                Position::Header => format!("({channel} \"analysis\" {message} {rest})?"),
                _ => rest,
            };
            let header = match (form, format) {
                (Form::Calls { .. }, CallFormat::Harmony) => "\"commentary\"".to_owned(),
                _ => format!("\"final\" {message}"),
            };
            (format!("{analysis} {channel} {header}"), Role::Required)
        }
        (Some(Markup::Gemma), _) => {
            let [open, close] = [gemma::OPEN_CHANNEL, gemma::CLOSE_CHANNEL].map(|name| tokens.marker(name));
            match position {
                Position::Reasoning => (format!("{TEXT} {close}"), Role::Required),
                _ if markers?.name(*prompt.last()?) == Some(gemma::CLOSE_CHANNEL) => return None,
                _ => (format!("{open} {} {TEXT} {close}", lark_string(gemma::LABEL)), Role::Optional),
            }
        }
        (Some(markup), _) if let Some(thought) = markup.thought() => {
            let [open, close] = thought.map(|name| tokens.marker(name));
            match position {
                Position::Reasoning => (format!("{TEXT} {close}"), Role::Required),
                _ if markers?.name(*prompt.last()?) == Some(thought[1]) => return None,
                _ => (format!("{open} {TEXT} {close}"), Role::Optional),
            }
        }
        // Let a reasoning model, such as Qwen3, reason before it chooses between calls and an answer.
        _ if expects_tags || (is_optional && tokenizer.token_named(open_tag).is_some()) => {
            let tail = tokenizer.decode(tail(prompt));
            if [open_tag, close_tag].iter().any(|tag| tail.trim_end().ends_with(tag)) {
                return None;
            }
            let open = if expects_tags {
                format!("\"\\n\"? {}", lark_string(open_tag))
            } else {
                // Match `<think>` as a single token, so that the text `<` can still begin a call.
                format!("<[{}]>", tokenizer.token_named(open_tag)?)
            };
            (open, Role::OpensReasoning)
        }
        _ => return None,
    };
    Some((format!("start: {rule}\n"), role))
}

fn tail(prompt: &[u32]) -> &[u32] {
    &prompt[prompt.len().saturating_sub(TAIL_TOKENS)..]
}
