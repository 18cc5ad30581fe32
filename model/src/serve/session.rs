//! One sequence on an engine.
//!
//! Owns [`Session`]: a handle that knows how far the sequence is. Its tokens and its pages of the KV pool are the compute
//! thread's, which may take the pages and compute the same again later. The invariant: an advance that fails or is
//! cancelled leaves the session as it was.

use super::{
    error::EngineError,
    jobs::{Advance, Advanced, Job, JobQueue, Routes, Terms},
    scheduler::SessionId,
};
use crate::nn::batch::{DecodeError, Want, check_tokens};

/// One sequence. Dropping it frees its pages, at the end of the batch it is in if it is in one.
#[derive(Debug)]
pub struct Session {
    queue: JobQueue,
    id: SessionId,
    capacity: usize,
    used: usize,
}

impl Session {
    pub(crate) fn new(queue: JobQueue, id: SessionId, capacity: usize) -> Self {
        Self { queue, id, capacity, used: 0 }
    }

    /// Most tokens it can come to.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Tokens that it has been advanced by.
    pub fn used(&self) -> usize {
        self.used
    }

    /// Appends `tokens` and computes the logits wanted, together with whatever other sessions want at the moment.
    pub async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, EngineError> {
        Ok(self.request(tokens, want, false).await?.0)
    }

    /// Like [`advance`](Self::advance), and tells which experts were chosen.
    pub async fn advance_watched(&mut self, tokens: &[u32], want: Want) -> Result<(Advanced, Routes), EngineError> {
        self.request(tokens, want, true).await
    }

    /// Forgets all but the first `used` tokens.
    pub fn truncate(&mut self, used: usize) -> Result<(), EngineError> {
        if used > self.used {
            return Err(DecodeError::Truncate { wanted: used, used: self.used }.into());
        }
        self.used = used;
        Ok(())
    }

    async fn request(&mut self, tokens: &[u32], want: Want, watch: bool) -> Result<(Advanced, Routes), EngineError> {
        check_tokens(&self.queue.state.config, self.used, self.capacity, tokens)?;
        let (session, capacity, terms, past) = (self.id, self.capacity, Terms::LOCAL, self.used);
        let advance = Advance { session, capacity, terms, past, tokens: tokens.into(), rows: None, want, watch };
        let ran = self.queue.ask(|reply| Job::Advance { advance, reply }).await?;
        let ran = ran.expect("an engine that takes tokens recomputes what was evicted");
        self.used += tokens.len();
        Ok((ran.advanced, ran.routes))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.queue.close_session(self.id);
    }
}
