//! The prompt and length of a single reply, which size a local model's KV cache.

use std::path::Path;

use super::{LocalError, ModelFolder, TextModel, load_text};

/// The one reply that a model is opened for. Its KV cache is no longer than that needs.
pub struct Reply {
    /// From [`Reply::load_text`].
    pub text: TextModel,
    pub prompt_tokens: usize,
    pub max_tokens: Option<usize>,
}

impl Reply {
    /// Loads a model's tokenizer and chat template ahead of its weights. Also returns its context length.
    pub fn load_text(dir: &Path) -> Result<(TextModel, usize), LocalError> {
        let folder = ModelFolder::open(dir)?;
        Ok((load_text(&folder)?, folder.spec().max_position_embeddings()))
    }
}
