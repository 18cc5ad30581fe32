//! General text: anchor passages for the KL term, and separate text for the perplexity gate.

use coel_model::{
    text::{
        chat::{Conversation, Message},
        tokenizer::TokenizerError,
    },
    tools::popularity::CALIBRATION_TEXT,
};

use crate::{
    Error,
    data::{Encoder, Example, windows},
    plan::{self, Purpose},
};

/// Passages that a language model wrote for this project, separated by blank lines.
const ANCHOR_TEXT: &str = include_str!("general/anchor.txt");
const ANCHOR_TOKENS_MAX: usize = 128;
/// Total anchor tokens, which bounds the memory for the base model's hidden rows.
const ANCHORS_TOKENS_MAX: usize = 8192;
/// About the length of a bundled passage.
const ANCHOR_TOKENS_USUAL: usize = 48;
/// Anchor tokens per new target token.
const ANCHOR_SHARE: f64 = 0.2;
const GATE_WINDOW_TOKENS: usize = 512;
const GATE_WINDOWS_MAX: usize = 32;

fn untokenizable(error: TokenizerError) -> Error {
    Error::Invalid(error.to_string())
}

/// The windows on which perplexity is measured, and a note if they are not all of `text`.
pub(crate) fn gate(
    encoder: &Encoder<'_>,
    text: Option<&str>,
    length_max: usize,
) -> Result<(Vec<Example>, Option<String>), Error> {
    let tokens = encoder.plain(text.unwrap_or(CALIBRATION_TEXT)).map_err(untokenizable)?;
    let length = length_max.min(GATE_WINDOW_TOKENS);
    let used = tokens.len().min(GATE_WINDOWS_MAX * GATE_WINDOW_TOKENS);
    if used < 2 {
        return Err(Error::Invalid("--general-text has no text to measure".into()));
    }
    let note = (used < tokens.len())
        .then(|| format!("Perplexity is measured on the first {used} tokens of the general text."));
    Ok((windows(&tokens[..used], length).collect(), note))
}

/// The number of anchors in a step that has `targets` new target tokens.
pub(crate) fn anchors_per_step(targets: usize) -> usize {
    ((targets as f64 * ANCHOR_SHARE) as usize / ANCHOR_TOKENS_USUAL).clamp(1, 8)
}

/// The normalizer of a step's anchor KL divergence. Its floor keeps a short passage from outweighing a long one.
pub(crate) fn anchor_divisor(anchors: usize, targets: usize) -> usize {
    targets.max(anchors * ANCHOR_TOKENS_USUAL)
}

/// Up to `count` passages of `text` in a seeded order. A passage of the form `User: ...\nAssistant: ...` is encoded as
/// a chat, if the model has a template.
pub(crate) fn anchors(
    encoder: &Encoder<'_>,
    text: Option<&str>,
    count: usize,
    length_max: usize,
    seed: u64,
) -> Result<Vec<Example>, Error> {
    let passages: Vec<_> = text.unwrap_or(ANCHOR_TEXT).split("\n\n").map(str::trim).collect();
    let mut anchors = Vec::new();
    let mut tokens = 0;
    let length = length_max.min(ANCHOR_TOKENS_MAX);
    for index in plan::shuffled(passages.len(), seed, Purpose::Anchors, 0) {
        let turns = passages[index].strip_prefix("User: ").and_then(|rest| rest.split_once("\nAssistant: "));
        let chat = turns.and_then(|(user, reply)| {
            let conversation = Conversation::from(vec![Message::user(user), Message::new("assistant", reply)]);
            let reply_index = 1;
            encoder.chat(&conversation, &[reply_index]).ok()
        });
        let examples: Vec<_> = match chat {
            Some(chat) => chat.into_iter().filter_map(|example| example.truncated(length_max)).collect(),
            None => windows(&encoder.plain(passages[index]).map_err(untokenizable)?, length).collect(),
        };
        for example in examples {
            tokens += example.target_count();
            if anchors.len() == count || (tokens > ANCHORS_TOKENS_MAX && !anchors.is_empty()) {
                return Ok(anchors);
            }
            anchors.push(example);
        }
    }
    if anchors.is_empty() { Err(Error::Invalid("--kl-text has no text".into())) } else { Ok(anchors) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchor_text_and_perplexity_text_are_disjoint() {
        let lines = ANCHOR_TEXT.split(['\n', '.']).map(str::trim).filter(|line| line.len() > 20);
        assert_eq!(lines.filter(|line| CALIBRATION_TEXT.contains(line)).collect::<Vec<_>>(), [""; 0]);
    }
}
