//! Renders and tokenizes prompts on blocking threads.
//!
//! Invariants: a prompt of any length is tokenized in bounded memory, and short prompts never wait for long ones.

use std::sync::Arc;

use coel_api::service::tokenizing::Tokenizing;
use coel_api::service::{Prompt, ServiceError};
use coel_base::system::run_blocking;
use coel_model::text::chat::{ChatError, Conversation, Message};
use coel_model::text::images::ImagePrompt;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::internal;
use super::overflow::Limit;
use crate::catalog::registry::ModelMeta;

/// The longest text that counts as short.
const SHORT_BYTES: usize = 64 << 10;
/// The maximum number of short texts that are tokenized concurrently.
const SHORT_AT_ONCE: usize = 4;
/// The approximate number of bytes that a chat template adds to each message.
const MESSAGE_BYTES: usize = 32;
/// The size limit for text to tokenize: about four million tokens. A larger request must consist mostly of images.
const RENDERED_BYTES_MAX: usize = 16 << 20;

/// The tag that opens a reasoning block. If the chat template has opened one, this tag is prepended to the completion's
/// text.
pub(super) const REASONING_OPEN: &str = "<think>";

/// A tokenized prompt.
#[derive(Debug)]
pub(super) struct Encoded {
    pub tokens: Vec<u32>,
    /// Whether the prompt ends inside a reasoning block.
    pub thinking: bool,
    pub images: Option<ImagePrompt>,
}

/// Limits concurrent tokenizing, which takes about a second per megabyte, and grammar compilation. Long inputs run one
/// at a time.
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
    /// Waits for a permit.
    pub async fn turn(&self, is_short: bool) -> Result<OwnedSemaphorePermit, ServiceError> {
        let turns = if is_short { &self.short } else { &self.long };
        turns.clone().acquire_owned().await.map_err(|error| internal(&error))
    }

    /// The tokens of a text that is not a prompt.
    pub async fn tokenize(&self, meta: Arc<ModelMeta>, asked: Tokenizing) -> Result<Vec<u32>, ServiceError> {
        let Tokenizing { text, adds_special, parses_special } = asked;
        if text.len() > RENDERED_BYTES_MAX {
            let message = format!("the text has {} bytes, but the limit is {RENDERED_BYTES_MAX}: split it", text.len());
            return Err(fault("content", message));
        }
        let turn = self.turn(text.len() <= SHORT_BYTES).await?;
        run_blocking(move || {
            let _turn = turn;
            let tokenizer = &meta.text.tokenizer;
            let text = if parses_special { text } else { tokenizer.plain(&text) };
            tokenizer.encode_in_pieces(&text, adds_special).map_err(|error| fault("content", error.to_string()))
        })
        .await
    }

    /// The prompt's tokens, which must fit `limit` if there is one.
    /// `prefill` is the beginning of the reply to a chat.
    pub async fn encode(
        &self,
        meta: Arc<ModelMeta>,
        prompt: Prompt,
        images: Option<ImagePrompt>,
        prefill: Option<Message>,
        limit: Option<Limit>,
    ) -> Result<Encoded, ServiceError> {
        let bytes = bytes(&prompt, prefill.as_ref());
        if bytes > RENDERED_BYTES_MAX {
            return Err(too_long(if matches!(prompt, Prompt::Chat(_)) { "messages" } else { "prompt" }, bytes));
        }
        let turn = self.turn(bytes <= SHORT_BYTES).await?;
        // Tokenizing is slow, and must not block the I/O tasks.
        run_blocking(move || {
            let _turn = turn;
            let messages = if let Prompt::Chat(chat) = &prompt { chat.messages.len() } else { 0 };
            let encoded = encode(&meta, prompt, images, prefill.as_ref(), limit)?;
            if let Some(limit) = limit {
                limit.check(encoded.tokens.len(), messages)?;
            }
            Ok(encoded)
        })
        .await
    }
}

/// Estimates the length of the rendered prompt.
fn bytes(prompt: &Prompt, prefill: Option<&Message>) -> usize {
    let message_bytes = |message: &Message| {
        let calls: usize = message.calls.iter().map(|call| json_bytes(&call.arguments)).sum();
        MESSAGE_BYTES + message.content.len() + message.reasoning.as_ref().map_or(0, String::len) + calls
    };
    match prompt {
        Prompt::Chat(Conversation { messages, tools, variables }) => {
            let options = tools.iter().chain(variables.values()).map(json_bytes);
            messages.iter().chain(prefill).map(message_bytes).chain(options).sum()
        }
        Prompt::Text(text) => text.len(),
        Prompt::Tokens(_) => 0,
    }
}

fn json_bytes(value: &Value) -> usize {
    4 + match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(json_bytes).sum(),
        Value::Object(fields) => fields.iter().map(|(name, value)| name.len() + json_bytes(value)).sum(),
        _ => 0,
    }
}

fn fault(param: &'static str, message: String) -> ServiceError {
    ServiceError::Invalid { param: Some(param), message }
}

fn too_long(param: &'static str, bytes: usize) -> ServiceError {
    let (source, remedy) = if param == "prompt" {
        ("`prompt` is a text", "shorten it")
    } else {
        ("`messages` and `tools` make a prompt", "send fewer")
    };
    fault(param, format!("{source} of {bytes} bytes, but the limit is {RENDERED_BYTES_MAX}: {remedy}"))
}

fn render(
    meta: &ModelMeta,
    conversation: &Conversation,
    images: Option<&ImagePrompt>,
    limit: Option<Limit>,
) -> Result<String, ServiceError> {
    let conversation = &*meta.text.defaults.begin(conversation);
    let text = images.map_or_else(|| meta.text.render(conversation), |images| images.render(&meta.text, conversation));
    match (text, limit) {
        (Ok(text), _) if text.len() <= RENDERED_BYTES_MAX => Ok(text),
        (Ok(text), _) => Err(too_long("messages", text.len())),
        // Some templates take quadratic time, and exhaust the renderer's fuel on a chat far longer than the context.
        // Check the raw message text against the limit, to report that as a context overflow.
        (Err(error @ ChatError::Failed(_)), Some(limit)) => {
            let text: String = conversation.messages.iter().flat_map(|message| [&message.content, "\n"]).collect();
            let tokens = meta.text.tokenizer.encode_in_pieces(&text, false).map_or(0, |tokens| tokens.len());
            let messages = conversation.messages.len();
            limit.check(tokens.max(messages), messages)?;
            // A template that fails even on the simplest chat is at fault itself.
            let is_broken = matches!(meta.text.render(&vec![Message::user("Hi")].into()), Err(ChatError::Failed(_)));
            let advice = if is_broken { "; set another with `coel model template MODEL FILE`" } else { "" };
            Err(fault("messages", format!("{error}{advice}")))
        }
        (Err(error), _) => Err(fault("messages", error.to_string())),
    }
}

fn encode(
    meta: &ModelMeta,
    prompt: Prompt,
    mut images: Option<ImagePrompt>,
    prefill: Option<&Message>,
    limit: Option<Limit>,
) -> Result<Encoded, ServiceError> {
    let (param, mut text, is_chat) = match prompt {
        Prompt::Tokens(tokens) => {
            return match tokens.iter().find(|&&token| token as usize >= meta.spec().vocab_size()) {
                Some(token) => Err(beyond_vocabulary("prompt", *token, meta)),
                None => Ok(Encoded { tokens, thinking: false, images: None }),
            };
        }
        Prompt::Text(text) => ("prompt", text, false),
        Prompt::Chat(conversation) => ("messages", render(meta, &conversation, images.as_ref(), limit)?, true),
    };
    // A chat template writes the special tokens itself.
    let add_special = !is_chat;
    let templated_bytes = if is_chat { text.len() } else { 0 };
    let thinking = is_chat && meta.text.open_reply(&mut text, prefill);
    let tokens = match &mut images {
        Some(images) => {
            // No template has written the markers of images in a plain prompt or in the beginning of a reply.
            let untemplated = text.split_off(text.floor_char_boundary(templated_bytes));
            let rest = images.render_text(&untemplated);
            images.encode(&meta.text.tokenizer, &(text + rest.as_str()), add_special)
        }
        None => meta.text.tokenizer.encode_in_pieces(&text, add_special),
    };
    let tokens = tokens.map_err(|error| fault(param, error.to_string()))?;
    Ok(Encoded { tokens, thinking, images })
}

/// The text of `tokens`, with the names of the special ones.
pub(super) fn detokenize(meta: &ModelMeta, tokens: &[u32]) -> Result<String, ServiceError> {
    let mut bytes = Vec::new();
    for &token in tokens {
        if token as usize >= meta.spec().vocab_size() {
            return Err(beyond_vocabulary("tokens", token, meta));
        }
        bytes.extend(meta.text.tokenizer.token_bytes(token));
        if bytes.len() > RENDERED_BYTES_MAX {
            return Err(fault("tokens", format!("`tokens` make more than {RENDERED_BYTES_MAX} bytes: send fewer")));
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

pub(super) fn beyond_vocabulary(param: &'static str, token: u32, meta: &ModelMeta) -> ServiceError {
    let message = format!("token {token} is beyond the vocabulary of {}", meta.spec().vocab_size());
    ServiceError::Invalid { param: Some(param), message }
}
