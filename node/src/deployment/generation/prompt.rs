//! From what a request says to tokens, within bounds and off everybody's path.
//!
//! Owns [`Encoding`]. The invariants: nothing is rendered, and nothing tokenized, that cannot fit the model's context; and
//! short prompts never wait for long ones. It does not know what the tokens are for.

use std::sync::Arc;

use coel_model::text::chat::Conversation;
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
    pub async fn encode(&self, meta: Arc<ModelMeta>, prompt: Prompt) -> Result<Encoded, ServiceError> {
        let turn = self.turn(bytes(&prompt) <= SHORT_BYTES).await?;
        // It takes a while, which must not hold up the tasks that move bytes.
        run_blocking(move || {
            let _turn = turn;
            encode(&meta, prompt)
        })
        .await
    }
}

/// The text that was sent, apart from tools and labels.
fn bytes(prompt: &Prompt) -> usize {
    match prompt {
        Prompt::Chat(conversation) => conversation.messages.iter().map(|message| message.content.len()).sum(),
        Prompt::Text(text) => text.len(),
        Prompt::Tokens(_) => 0,
    }
}

fn encode(meta: &ModelMeta, prompt: Prompt) -> Result<Encoded, ServiceError> {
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
    fits(bytes(&prompt), meta)?;
    let (param, text, add_special) = match prompt {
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
    let tokens = meta.text.tokenizer.encode_prompt(&text, add_special, context);
    let tokens = tokens.map_err(|error| fault(param, error.to_string()))?;
    if tokens.len() > context {
        return Err(ServiceError::ContextExceeded(format!(
            "the prompt has more than {context} tokens, which is the model's context: shorten the prompt"
        )));
    }
    Ok(Encoded { tokens, thinking: !add_special && text.trim_end().ends_with(THOUGHTS_BEGIN) })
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
