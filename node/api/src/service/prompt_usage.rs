//! The size of a prompt, for replies that report it before the completion has ended.

use std::sync::atomic::{AtomicUsize, Ordering};

/// A prompt's token counts. Both are final once the first event has been received, and are 0 if the service does not
/// report them.
#[derive(Debug, Default)]
pub struct PromptUsage {
    tokens: usize,
    cached_tokens: AtomicUsize,
}

impl PromptUsage {
    /// A prompt that has not been looked up in the prefix cache yet.
    pub fn new(tokens: usize) -> Self {
        Self { tokens, cached_tokens: 0.into() }
    }

    /// Tokens of the rendered prompt.
    pub fn tokens(&self) -> usize {
        self.tokens
    }

    /// Prompt tokens that were found in the prefix cache.
    pub fn cached_tokens(&self) -> usize {
        self.cached_tokens.load(Ordering::Relaxed)
    }

    /// Records the hits in the prefix cache.
    pub fn set_cached_tokens(&self, tokens: usize) {
        self.cached_tokens.store(tokens, Ordering::Relaxed);
    }
}
