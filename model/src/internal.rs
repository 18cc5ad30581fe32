//! Items that are public only for coel's other crates. They may change in any release.

use std::sync::Arc;

use coel_adapters::ChatFormat;

pub use crate::text::chat::replacement::{read_template, template_source};
pub use crate::text::chat::sources::USER_TEMPLATE;
use crate::text::model::TextModel;
use crate::text::tokenizer::BREAK;

/// The model with other chat templates. The error says why they cannot be used.
pub fn with_chat_format(text: &TextModel, format: &ChatFormat) -> Result<TextModel, String> {
    let mut replaced = text.clone();
    replaced.chat = Arc::new(text.chat.replaced(format, &text.tokenizer)?);
    Ok(replaced)
}

/// The token with exactly this name, if the model has it.
pub fn token_named(text: &TextModel, name: &str) -> Option<u32> {
    text.tokenizer.token_named(name)
}

/// A rendered prompt without the marks that keep its messages from spelling control tokens. It must not be tokenized.
pub fn without_breaks(prompt: &str) -> String {
    prompt.replace(BREAK, "")
}
