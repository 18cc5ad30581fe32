//! One sequence on an engine.
//!
//! Owns [`Session`]: a handle that knows how far the sequence is. Its tokens and its pages of the KV pool are the compute
//! thread's, which may take the pages and compute the same again later. The invariant: an advance that fails or is
//! cancelled leaves the session as it was.

pub use super::requests::{PromptTreatment, SessionOptions};
use super::{
    error::EngineError,
    ids::SessionId,
    jobs::{Job, JobQueue},
    lineage::Lineage,
    requests::{Advance, Terms},
    results::{Advanced, Routes},
};
use crate::{
    lossy::{ReducedPrompt, ReducedRows},
    nn::batch::{DecodeError, Want, check_tokens},
};

/// One sequence. Dropping it frees its pages, at the end of the batch it is in if it is in one.
#[derive(Debug)]
pub struct Session {
    queue: JobQueue,
    id: SessionId,
    capacity: usize,
    options: SessionOptions,
    used: usize,
    reduced: ReducedRows,
}

impl Session {
    pub(crate) fn new(queue: JobQueue, id: SessionId, capacity: usize, options: SessionOptions) -> Self {
        Self { queue, id, capacity, options, used: 0, reduced: ReducedRows::default() }
    }

    /// Most tokens it can come to.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Tokens that it has been advanced by.
    pub fn used(&self) -> usize {
        self.used
    }

    /// The rows that the latest advance did not send to other nodes, if [fusion or pruning](crate::lossy) applies to the prompt.
    pub fn reduced(&self) -> Option<ReducedRows> {
        self.options.prompt.map(|_| self.reduced)
    }

    /// For a session that [continues](SessionOptions::continuing) this one. It is known after the first advance.
    pub fn prompt_treatment(&self) -> PromptTreatment {
        PromptTreatment(self.options.prompt)
    }

    /// Appends `tokens` and computes the logits wanted, together with whatever other sessions want at the moment.
    pub async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, EngineError> {
        Ok(self.request(tokens, want, false).await?.0)
    }

    /// Like [`advance`](Self::advance), and tells which experts were chosen.
    pub async fn advance_watched(&mut self, tokens: &[u32], want: Want) -> Result<(Advanced, Routes), EngineError> {
        self.request(tokens, want, true).await
    }

    /// Forgets all but the first `used` tokens. With recurrent layers, the next advance recomputes from the last state that is
    /// left before them.
    pub fn truncate(&mut self, used: usize) -> Result<(), EngineError> {
        if used > self.used {
            return Err(DecodeError::Truncate { wanted: used, used: self.used }.into());
        }
        self.used = used;
        Ok(())
    }

    async fn request(&mut self, tokens: &[u32], want: Want, watch: bool) -> Result<(Advanced, Routes), EngineError> {
        check_tokens(&self.queue.state.config, self.used, self.capacity, tokens)?;
        let new_prompt = |reduction| ReducedPrompt::new(reduction, tokens.len(), want.of(tokens.len()));
        let up_to = |end: usize, prompt: ReducedPrompt| ReducedPrompt { end: prompt.end.min(end), ..prompt };
        self.options.prompt = match (self.used, self.options.continues) {
            (0, None) => new_prompt(self.queue.state.reduction()),
            (0, Some(earlier)) => earlier.0.and_then(|prompt| Some(up_to(prompt.end, new_prompt(prompt.reduction)?))),
            (used, _) => self.options.prompt.map(|prompt| up_to(used, prompt)),
        };
        let (session, capacity, options, past) = (self.id, self.capacity, self.options.clone(), self.used);
        let cache_end = options.prompt.map(|prompt| prompt.end);
        let terms = Terms { upstream: options.lineage(Lineage::TOKENS), cache_end, ..Terms::LOCAL };
        let advance =
            Advance { session, capacity, terms, options, past, tokens: tokens.into(), rows: None, want, watch };
        let ran = self.queue.ask(|reply| Job::Advance { advance, reply }).await?;
        let ran = ran.expect("an engine that takes tokens recomputes what was evicted");
        self.used += tokens.len();
        self.reduced = ran.reduced;
        Ok((ran.advanced, ran.routes))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.queue.close_session(self.id);
    }
}
