//! A session on one stage of a pipeline: an engine that runs a range of a model's layers.
//!
//! The first stage takes tokens, the last returns logits, and rows of the residual stream pass between neighbours. A
//! stage stores its output rows with its KV pages, so it can send them again without computing. It keeps no input rows:
//! if a stage other than the first loses its pages, its caller has to [resume](StageSession::resume) it and send the
//! rows that it lacks.

use std::ops::Range;

pub(crate) use super::lineage::Lineage;
use super::{
    error::EngineError,
    ids::SessionId,
    jobs::{Job, JobQueue},
    lineage::{Input, Provenance},
    requests::{Advance, Resume, SessionOptions, StepKind, Terms},
    results::{Ran, Resumed, Routes},
    route_log::RouteLog,
    verify::{Verified, Verify},
};
use crate::nn::batch::{DecodeError, Want, check_advance};

/// Why a stage did not compute or return rows.
#[derive(Debug, thiserror::Error)]
pub enum StageError {
    /// The session lacks earlier positions and cannot recompute them. [`StageSession::resume`] reports how many are
    /// still held.
    #[error("the session's KV cache was evicted")]
    Evicted,
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// One sequence on one stage. Dropping it frees its pages.
#[derive(Debug)]
pub struct StageSession {
    queue: JobQueue,
    id: SessionId,
    capacity: usize,
    priority: u64,
    options: SessionOptions,
    tokens: Vec<u32>,
    lineage: Lineage,
    /// The provenance of the input rows, if the previous stage has sent it.
    upstream: Option<Provenance>,
    routes: RouteLog,
}

impl StageSession {
    pub(crate) fn new(queue: JobQueue, id: SessionId, capacity: usize, priority: u64, options: SessionOptions) -> Self {
        Self {
            queue,
            id,
            capacity,
            priority,
            options,
            tokens: Vec::new(),
            lineage: Lineage::UNCACHEABLE,
            upstream: None,
            routes: RouteLog::default(),
        }
    }

    /// The maximum length, in tokens.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    pub fn layers(&self) -> Range<usize> {
        self.queue.state.layers()
    }

    /// The number of positions that were computed or found in the prefix cache. The engine may have evicted them since.
    pub fn held(&self) -> usize {
        self.tokens.len()
    }

    /// The tokens of the [held](Self::held) positions.
    pub fn tokens(&self) -> &[u32] {
        &self.tokens
    }

    /// The lineage of the latest `resume` or `run`, which is also that of [saved](Self::saved) rows.
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Gives the 256-bit form of the `upstream` lineage of the following calls. Without it, a later stage stores
    /// nothing on disk.
    pub fn set_upstream(&mut self, upstream: Option<Provenance>) {
        self.upstream = upstream;
    }

    /// The 256-bit form of [`lineage`](Self::lineage), if there is one.
    pub fn provenance(&self) -> Option<Provenance> {
        self.queue.state.keys.provenance(self.lineage, self.upstream)
    }

    /// Keeps the longest prefix of `tokens` that the session or the prefix cache has, and discards the rest. It
    /// computes nothing, and waits for pages only to restore a prefix from disk. The next [`run`](Self::run) of a new
    /// session reserves pages for all of `tokens`, which must not include drafts.
    ///
    /// Held positions yield no logits, so leave out the tokens whose logits are needed. The first stage ignores
    /// `upstream`.
    pub async fn resume(&mut self, tokens: &[u32], upstream: Lineage) -> Result<Resumed, StageError> {
        if !tokens.is_empty() {
            check_advance(&self.queue.state.spec, 0, self.capacity, tokens).map_err(EngineError::from)?;
        }
        let common = self.tokens.iter().zip(tokens).take_while(|(old, new)| old == new).count();
        self.confirm(common);
        self.routes.truncate(0);
        self.tokens.clear();
        let resume = Resume {
            session: self.id,
            capacity: self.capacity,
            terms: self.terms(upstream),
            tokens: tokens.into(),
            images: self.options.images.clone(),
        };
        let resumed = self.queue.ask(|reply| Job::Resume { resume: Box::new(resume), reply }).await?;
        self.tokens.extend(&tokens[..resumed.held]);
        self.lineage = resumed.lineage;
        Ok(resumed)
    }

    /// Truncates the session to `position`, and computes `tokens` from there. Every stage but the first also takes the
    /// previous stage's `rows` for these tokens, with their lineage. Only the last stage reads `want`.
    ///
    /// After an error or cancellation, the session holds `position` tokens, unless the arguments were refused.
    ///
    /// # Errors
    /// [`StageError::Evicted`] if a stage other than the first was preempted or cannot roll back to `position`. A
    /// rollback fails if the position is inside a cached page, is behind a sliding window, or has no recurrent state.
    /// [`EngineError::Call`] if the input is of the wrong kind for this stage.
    pub async fn run(
        &mut self,
        position: usize,
        tokens: &[u32],
        rows: Option<Vec<f32>>,
        upstream: Lineage,
        want: Want,
    ) -> Result<Ran, StageError> {
        self.check(position, tokens, rows.as_deref())?;
        let want = if self.queue.state.has_head() { want } else { Want::Nothing };
        let kind = StepKind::Final { want, watch: tokens.len() == 1 };
        let ran = self.step(position, tokens, rows, upstream, kind).await?.ran;
        let held = self.held();
        // There are no drafts, so every held token is verified.
        self.routes.record(ran.routes.clone(), held, held, &self.queue.state);
        Ok(ran)
    }

    /// Like [`run`](Self::run), with drafts as in [`Session::verify`](super::session::Session::verify). Several such
    /// steps may follow one another before any is accepted. Replacing drafts recomputes nothing and evicts nothing.
    pub async fn verify(
        &mut self,
        position: usize,
        tokens: &[u32],
        rows: Option<Vec<f32>>,
        upstream: Lineage,
        verify: Verify,
    ) -> Result<Verified, StageError> {
        self.check(position, tokens, rows.as_deref())?;
        let state = &self.queue.state;
        // Only the last stage has logits to sample from.
        let verify = if state.has_head() { verify } else { Verify::new(verify.verified, 0, None) };
        verify.check(position, tokens.len(), &state.spec, state.settings.executor)?;
        let mut step = self.step(position, tokens, rows, upstream, StepKind::Verify(verify)).await?;
        self.routes.record(std::mem::take(&mut step.ran.routes), self.tokens.len(), verify.verified, &self.queue.state);
        Ok(step)
    }

    /// Marks the first `verified` [held](Self::held) tokens as final.
    pub fn confirm(&mut self, verified: usize) {
        self.routes.confirm(verified.min(self.tokens.len()), &self.queue.state);
    }

    /// The routes of the decoded rows that have become final since the last call: accepted drafts, and runs of one
    /// token.
    pub fn take_decoded_routes(&mut self) -> Routes {
        self.routes.take_decoded()
    }

    async fn step(
        &mut self,
        position: usize,
        tokens: &[u32],
        rows: Option<Vec<f32>>,
        upstream: Lineage,
        kind: StepKind,
    ) -> Result<Verified, StageError> {
        self.tokens.truncate(position);
        self.routes.truncate(position);
        self.confirm(kind.verified(position));
        let advance = Advance {
            session: self.id,
            capacity: self.capacity,
            terms: self.terms(upstream),
            options: self.options.clone(),
            past: position,
            tokens: tokens.into(),
            rows,
            kind,
        };
        let advance = Box::new(advance);
        let mut step = self.queue.ask(|reply| Job::Advance { advance, reply }).await?.ok_or(StageError::Evicted)?;
        self.tokens.extend(tokens);
        if position > 0 {
            // A first stage may have recomputed, at other precisions, the rows that it returned earlier.
            step.ran.lineage = self.lineage_with(step.ran.lineage);
        }
        self.lineage = step.ran.lineage;
        Ok(step)
    }

    /// The output rows of held `positions`, `[positions, residual_width]`. The last stage has none.
    ///
    /// # Errors
    /// [`StageError::Evicted`] if the session was preempted.
    pub async fn saved(&mut self, positions: Range<usize>) -> Result<Vec<f32>, StageError> {
        let layers = self.layers();
        let held = self.held();
        if self.queue.state.has_head() {
            return Err(EngineError::Call(format!("layers {layers:?} end the model and save no rows")).into());
        }
        if positions.start > positions.end || positions.end > held {
            return Err(EngineError::Call(format!("positions {positions:?} are not within the {held} held")).into());
        }
        if positions.is_empty() {
            return Ok(Vec::new());
        }
        match self.queue.ask(|reply| Job::ReadSaved { session: self.id, positions, reply }).await? {
            Some((rows, lineage)) if self.lineage_with(lineage) == self.lineage => Ok(rows),
            // The rows are gone, or their lineage differs from the one that the caller knows.
            _ => Err(StageError::Evicted),
        }
    }

    /// Up to `count` MTP drafts that follow the first `held` positions and `token`, each with its probability.
    pub async fn propose(&mut self, held: usize, token: u32, count: usize) -> Vec<(u32, f32)> {
        self.queue.propose(self.id, held, token, count).await
    }

    /// The lineage of the rows returned so far together with rows of `other`.
    fn lineage_with(&self, other: Lineage) -> Lineage {
        self.queue.state.lineage(self.queue.state.keys.join([self.lineage.0, other.0]))
    }

    fn terms(&self, upstream: Lineage) -> Terms {
        let input = if self.layers().start == 0 { Input::TOKENS } else { Input::rows(upstream, self.upstream) };
        Terms { priority: self.priority, ..self.options.terms(input) }
    }

    fn check(&self, position: usize, tokens: &[u32], rows: Option<&[f32]>) -> Result<(), EngineError> {
        let spec = &self.queue.state.spec;
        let layers = self.layers();
        if position > self.held() {
            return Err(DecodeError::Truncate { wanted: position, used: self.held() }.into());
        }
        check_advance(spec, position, self.capacity, tokens)?;
        let count = tokens.len();
        let width = self.queue.state.spec.residual_width();
        let why = match rows {
            None if layers.start == 0 => return Ok(()),
            None => format!("layers {layers:?} take hidden rows as well as tokens, but got only tokens"),
            Some(_) if layers.start == 0 => format!("layers {layers:?} take tokens, not hidden rows"),
            Some(rows) if rows.len() != count * width => {
                format!("{} values are not {count} hidden rows of {width}", rows.len())
            }
            Some(rows) => match rows.iter().position(|value| !value.is_finite()) {
                Some(at) => format!("hidden row {} contains {}", at / width, rows[at]),
                None => return Ok(()),
            },
        };
        Err(EngineError::Call(why))
    }
}

impl Drop for StageSession {
    fn drop(&mut self) {
        self.queue.close_session(self.id, self.routes.verified());
    }
}
