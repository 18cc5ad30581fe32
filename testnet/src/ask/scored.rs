//! Asks for a reply together with the bytes and log-probabilities of its tokens.

use serde::Deserialize;
use serde_json::Value;

use super::{Answer, AskError, broken, chat_request, stream_events};

#[derive(Debug)]
pub(crate) struct ScoredAnswer {
    pub answer: Answer,
    /// Includes reasoning, but not the end-of-text token.
    pub tokens: Vec<ScoredToken>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ScoredToken {
    pub bytes: Vec<u8>,
    /// The likeliest tokens at its position, best first.
    pub top_logprobs: [Alternative; ScoredToken::TOP],
}

impl ScoredToken {
    /// The best token's log-probability is often almost 0 even if the logits are wrong, so the second is needed too.
    pub const TOP: usize = 2;
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct Alternative {
    pub logprob: f32,
}

/// Like [`chat`](super::chat).
pub(crate) async fn chat(
    api: &str,
    model: &str,
    question: &str,
    on_text: impl FnMut(&str),
) -> Result<ScoredAnswer, AskError> {
    let (url, mut body) = chat_request(api, model, question);
    body["logprobs"] = true.into();
    body["top_logprobs"] = ScoredToken::TOP.into();
    let mut tokens = Vec::new();
    let on_event = |event: &Value| {
        let listed = event["choices"][0]["logprobs"]["content"].as_array().into_iter().flatten();
        tokens.extend(listed.map(ScoredToken::deserialize));
    };
    let answer = stream_events(&url, body, on_text, on_event).await?;
    let tokens = tokens.into_iter().collect::<Result<_, _>>();
    Ok(ScoredAnswer { answer, tokens: tokens.map_err(|error| broken(&url, &format!("invalid logprobs: {error}")))? })
}
