//! From what a request says to tokens, within bounds and off everybody's path.
//!
//! Owns [`Encoding`]. The invariants: nothing is rendered, and nothing tokenized, that cannot fit the model's context; and
//! short prompts never wait for long ones. It does not know what the tokens are for.

use std::sync::Arc;

use coel_model::text::chat::{Conversation, Message};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::internal;
use crate::base::system::run_blocking;
use crate::catalog::registry::ModelMeta;
use coel_api::service::{Prompt, ServiceError};

/// Texts up to this length are short.
const SHORT_BYTES: usize = 64 << 10;
/// Short texts that are tokenized at the same time.
const SHORT_AT_ONCE: usize = 4;
/// No prompt has more bytes for each token, on average: texts have three to five, and code with deep indentation up to ten.
const BYTES_PER_TOKEN_MAX: usize = 16;

/// What templates of models that always think end a prompt with. It is the beginning of the answer.
pub(super) const THOUGHTS_BEGIN: &str = "<think>";
pub(super) const THOUGHTS_END: &str = "</think>";

/// A prompt as the model reads it.
#[derive(Debug)]
pub(super) struct Encoded {
    pub tokens: Vec<u32>,
    /// Whether the template has begun the answer's thoughts.
    pub thinking: bool,
}

/// Turns at tokenizing, which takes a hundred times the text's memory for a moment, and at compiling forms: long ones go one at a time.
#[derive(Debug, Clone)]
pub(super) struct Encoding {
    short: Arc<Semaphore>,
    long: Arc<Semaphore>,
}

impl Default for Encoding {
    fn default() -> Self {
        Self { short: Arc::new(Semaphore::new(SHORT_AT_ONCE)), long: Arc::new(Semaphore::new(1)) }
    }
}

impl Encoding {
    /// A turn, over when dropped.
    pub async fn turn(&self, is_short: bool) -> Result<OwnedSemaphorePermit, ServiceError> {
        let turns = if is_short { &self.short } else { &self.long };
        turns.clone().acquire_owned().await.map_err(|error| internal(&error))
    }

    /// The prompt's tokens: at least one, and no more than the model's context.
    /// `prefill` is the beginning of the reply to a chat.
    pub async fn encode(
        &self,
        meta: Arc<ModelMeta>,
        prompt: Prompt,
        prefill: Option<Message>,
    ) -> Result<Encoded, ServiceError> {
        let turn = self.turn(bytes(&prompt, prefill.as_ref()) <= SHORT_BYTES).await?;
        // It takes a while, which must not hold up the tasks that move bytes.
        run_blocking(move || {
            let _turn = turn;
            encode(&meta, prompt, prefill.as_ref())
        })
        .await
    }
}

/// The text that was sent, apart from tools and labels.
fn bytes(prompt: &Prompt, prefill: Option<&Message>) -> usize {
    let prefilled =
        prefill.map_or(0, |message| message.content.len() + message.reasoning.as_ref().map_or(0, String::len));
    prefilled
        + match prompt {
            Prompt::Chat(conversation) => conversation.messages.iter().map(|message| message.content.len()).sum(),
            Prompt::Text(text) => text.len(),
            Prompt::Tokens(_) => 0,
        }
}

fn encode(meta: &ModelMeta, prompt: Prompt, prefill: Option<&Message>) -> Result<Encoded, ServiceError> {
    let fault = |param, message: String| ServiceError::Invalid { param: Some(param), message };
    let context = meta.config.max_position_embeddings;
    if let Prompt::Chat(Conversation { messages, .. }) = &prompt
        && messages.len() > context
    {
        return Err(ServiceError::ContextExceeded(format!(
            "the chat has {} messages, but the model's context is {context} tokens: leave out the oldest ones",
            messages.len()
        )));
    }
    fits(bytes(&prompt, prefill), meta)?;
    let (param, mut text, add_special) = match prompt {
        Prompt::Tokens(tokens) => {
            return match tokens.iter().find(|&&token| token as usize >= meta.config.vocab_size) {
                Some(token) => Err(beyond_vocabulary("prompt", *token, meta)),
                None => Ok(Encoded { tokens, thinking: false }),
            };
        }
        Prompt::Text(text) => ("prompt", text, true),
        Prompt::Chat(conversation) => {
            // A template that fails on every chat is refused at import, so a failure here depends on the request.
            let rendered = meta.text.render(&conversation).map_err(|error| fault("messages", error.to_string()))?;
            // Templates add to each message.
            fits(rendered.len(), meta)?;
            ("messages", rendered, false)
        }
    };
    let mut thinking = !add_special && text.trim_end().ends_with(THOUGHTS_BEGIN);
    if let Some(message) = prefill {
        thinking = append_prefill(&mut text, thinking, message, |text| meta.text.tokenizer.plain(text));
    }
    let tokens = meta.text.tokenizer.encode_prompt(&text, add_special, context);
    let tokens = tokens.map_err(|error| fault(param, error.to_string()))?;
    if tokens.len() > context {
        return Err(ServiceError::ContextExceeded(format!(
            "the prompt has more than {context} tokens, which is the model's context: shorten the prompt"
        )));
    }
    Ok(Encoded { tokens, thinking })
}

/// Appends the beginning of a reply to a rendered chat, as the model would have written it. `thinking` is whether the template
/// has opened the reasoning, and the result is whether it is open now. `plain` disables control tokens.
fn append_prefill(text: &mut String, mut thinking: bool, message: &Message, plain: impl Fn(&str) -> String) -> bool {
    if let Some(reasoning) = &message.reasoning {
        if !std::mem::replace(&mut thinking, true) {
            text.extend([THOUGHTS_BEGIN, "\n"]);
        }
        text.push_str(&plain(reasoning));
    }
    if !message.content.is_empty() {
        if std::mem::take(&mut thinking) {
            text.extend(["\n", THOUGHTS_END, "\n\n"]);
        }
        text.push_str(&plain(&message.content));
    }
    thinking
}

/// Refuses a text that cannot fit the context before more is done with it.
fn fits(text_bytes: usize, meta: &ModelMeta) -> Result<(), ServiceError> {
    let context = meta.config.max_position_embeddings;
    let bytes_max = context.saturating_mul(meta.token_bytes_max.min(BYTES_PER_TOKEN_MAX));
    if text_bytes <= bytes_max {
        return Ok(());
    }
    Err(ServiceError::ContextExceeded(format!(
        "the prompt has {text_bytes} bytes of text, but the model's context is {context} tokens, for which at most \
         {bytes_max} bytes are read: shorten the prompt"
    )))
}

pub(super) fn beyond_vocabulary(param: &'static str, token: u32, meta: &ModelMeta) -> ServiceError {
    let message = format!("token {token} is beyond the vocabulary of {}", meta.config.vocab_size);
    ServiceError::Invalid { param: Some(param), message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefill_continues_the_reasoning_or_follows_it() {
        let append = |rendered: &str, reasoning: Option<&str>, content: &str| {
            let message = Message { reasoning: reasoning.map(Into::into), ..Message::new("assistant", content) };
            let mut text = rendered.to_owned();
            let thinking = append_prefill(&mut text, rendered.contains(THOUGHTS_BEGIN), &message, str::to_uppercase);
            (text, thinking)
        };
        assert_eq!(append("A:", None, "hi"), ("A:HI".into(), false));
        assert_eq!(append("A:", Some("hm"), ""), ("A:<think>\nHM".into(), true));
        assert_eq!(append("A:", Some("hm"), "hi"), ("A:<think>\nHM\n</think>\n\nHI".into(), false));
        assert_eq!(append("A:<think>\n", Some("hm"), ""), ("A:<think>\nHM".into(), true));
        assert_eq!(append("A:<think>\n", None, "hi"), ("A:<think>\n\n</think>\n\nHI".into(), false));
        assert_eq!(append("A:<think>\n", None, ""), ("A:<think>\n".into(), true));
    }
}
