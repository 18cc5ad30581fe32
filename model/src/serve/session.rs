//! [`Session`], the handle to one sequence on an engine.
//!
//! The handle tracks only the position. The compute thread owns the tokens and KV pages, and may preempt and recompute
//! them. A failed or cancelled advance leaves the session unchanged.

pub(crate) use super::requests::SessionOptions;
use super::{
    error::EngineError,
    ids::SessionId,
    jobs::{Job, JobQueue},
    lineage::Input,
    requests::{Advance, PromptTreatment, StepKind},
    results::{Advanced, Routes},
    route_log::RouteLog,
    verify::{Verified, Verify},
};
use crate::{
    lossy::{ReducedPrompt, ReducedRows},
    nn::batch::{DecodeError, Want, check_advance},
};

/// One sequence. Dropping it frees its pages, after its current batch if it is in one.
#[derive(Debug)]
pub struct Session {
    queue: JobQueue,
    id: SessionId,
    capacity: usize,
    options: SessionOptions,
    used: usize,
    reduced: ReducedRows,
    routes: RouteLog,
}

impl Session {
    pub(crate) fn new(queue: JobQueue, id: SessionId, capacity: usize, options: SessionOptions) -> Self {
        Self { queue, id, capacity, options, used: 0, reduced: ReducedRows::default(), routes: RouteLog::default() }
    }

    /// The maximum length, in tokens.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// The current length, in tokens.
    pub fn used(&self) -> usize {
        self.used
    }

    /// The rows that the latest advance did not send to other nodes, if [fusion or pruning](crate::lossy) applies to
    /// the prompt.
    pub fn reduced(&self) -> Option<ReducedRows> {
        self.options.prompt.map(|_| self.reduced)
    }

    /// The fusion and pruning of this session's prompt, to pass to [`SessionOptions::continuing`]. It is known after
    /// the first advance.
    pub fn prompt_treatment(&self) -> PromptTreatment {
        PromptTreatment(self.options.prompt)
    }

    /// Appends `tokens` and computes the requested logits, batched with other sessions.
    pub async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, EngineError> {
        Ok(self.request(tokens, StepKind::Final { want, watch: false }).await?.ran.advanced)
    }

    /// Like [`advance`](Self::advance), and also returns the routes.
    pub async fn advance_watched(&mut self, tokens: &[u32], want: Want) -> Result<(Advanced, Routes), EngineError> {
        let ran = self.request(tokens, StepKind::Final { want, watch: true }).await?.ran;
        Ok((ran.advanced, ran.routes))
    }

    /// Truncates the session to `position`, and computes `tokens` from there. Drafts stay out of the prefix cache and
    /// the routing counts until a later step or [`confirm`](Self::confirm) declares them final. Replacing drafts does
    /// not recompute earlier rows.
    ///
    /// After an error or cancellation, the session holds `position` tokens, unless the arguments were refused.
    pub async fn verify(&mut self, position: usize, tokens: &[u32], verify: Verify) -> Result<Verified, EngineError> {
        let state = &self.queue.state;
        check_advance(&state.spec, position, self.capacity, tokens)?;
        verify.check(position, tokens.len(), &state.spec, state.settings.executor)?;
        self.truncate(position)?;
        let mut step = self.request(tokens, StepKind::Verify(verify)).await?;
        self.routes.record(std::mem::take(&mut step.ran.routes), self.used, verify.verified, &self.queue.state);
        Ok(step)
    }

    /// Marks the session's first `verified` tokens as final.
    pub fn confirm(&mut self, verified: usize) {
        self.routes.confirm(verified.min(self.used), &self.queue.state);
    }

    /// The routes of the rows that [`verify`](Self::verify) decoded and that have become final since the last call.
    pub fn take_decoded_routes(&mut self) -> Routes {
        self.routes.take_decoded()
    }

    /// Truncates to the first `used` tokens. With recurrent layers, the next advance recomputes from the latest
    /// surviving state at or before that position.
    pub fn truncate(&mut self, used: usize) -> Result<(), EngineError> {
        if used > self.used {
            return Err(DecodeError::Truncate { wanted: used, used: self.used }.into());
        }
        self.used = used;
        self.routes.truncate(used);
        Ok(())
    }

    /// Up to `count` MTP drafts that follow the first `held` positions and `token`, each with its probability.
    pub async fn propose(&mut self, held: usize, token: u32, count: usize) -> Vec<(u32, f32)> {
        self.queue.propose(self.id, held, token, count).await
    }

    async fn request(&mut self, tokens: &[u32], kind: StepKind) -> Result<Verified, EngineError> {
        check_advance(&self.queue.state.spec, self.used, self.capacity, tokens)?;
        let end = self.used + tokens.len();
        self.confirm(kind.verified(end));
        let drafts = end - kind.verified(end);
        // The sampled rows are never reduced, nor are the drafts and the last verified row.
        let unreduced = kind.sampled(tokens.len()).max(drafts + 1);
        let new_prompt = |reduction| ReducedPrompt::new(reduction, tokens.len(), unreduced);
        let up_to = |end: usize, prompt: ReducedPrompt| ReducedPrompt { end: prompt.end.min(end), ..prompt };
        self.options.prompt = match (self.used, self.options.continues) {
            // Fusion needs aligned chunks, but an image may end a chunk at any position.
            _ if self.options.image_source.is_some() => None,
            (0, None) => new_prompt(self.queue.state.reduction()),
            // A continuation repeats the earlier session's reduction, and ends it no later.
            (0, Some(PromptTreatment(Some(earlier)))) => {
                new_prompt(earlier.reduction).map(|prompt| up_to(earlier.end, prompt))
            }
            (0, Some(PromptTreatment(None))) => None,
            // A later advance keeps the prompt's reduction, but never applies it to the new rows.
            (used, _) => self.options.prompt.map(|prompt| up_to(used, prompt)),
        };
        let session = self.id;
        let capacity = self.capacity;
        let options = self.options.clone();
        let past = self.used;
        let terms = options.terms(Input::TOKENS);
        let advance = Advance { session, capacity, terms, options, past, tokens: tokens.into(), rows: None, kind };
        let step = self.queue.ask(|reply| Job::Advance { advance: Box::new(advance), reply }).await?;
        let step = step.expect("an engine that takes tokens recomputes what was evicted");
        self.used = end;
        self.reduced = step.ran.reduced;
        Ok(step)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.queue.close_session(self.id, self.routes.verified());
    }
}
