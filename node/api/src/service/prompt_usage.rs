//! The size and progress of a prompt, for replies that report them before the completion has ended.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use coel_os::sync::lock;
use serde::{Deserialize, Serialize};

/// The progress of a running prefill.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefillProgress {
    /// Tokens that are cached or computed.
    pub done: u64,
    pub total: u64,
    /// `None` until the prefill rate is known, and while the prefill is stalled.
    pub seconds_left: Option<u64>,
}

/// A prompt's token counts. Both are final once the first event has been received, and are 0 if the service does not
/// report them.
#[derive(Debug, Default)]
pub struct PromptUsage {
    tokens: usize,
    cached_tokens: AtomicUsize,
    progress: Mutex<Option<PrefillProgress>>,
}

impl PromptUsage {
    /// A prompt that has not been looked up in the prefix cache yet.
    pub fn new(tokens: usize) -> Self {
        Self { tokens, ..Self::default() }
    }

    /// Tokens of the rendered prompt.
    pub fn tokens(&self) -> usize {
        self.tokens
    }

    /// Prompt tokens that were found in the prefix cache.
    pub(crate) fn cached_tokens(&self) -> usize {
        self.cached_tokens.load(Ordering::Relaxed)
    }

    pub(crate) fn progress(&self) -> Option<PrefillProgress> {
        *lock(&self.progress)
    }

    /// `None` means that no prefill is running.
    pub fn set_progress(&self, progress: Option<PrefillProgress>) {
        *lock(&self.progress) = progress;
    }

    /// Records the hits in the prefix cache.
    pub fn set_cached_tokens(&self, tokens: usize) {
        self.cached_tokens.store(tokens, Ordering::Relaxed);
    }
}
