//! The node's hooks into the generation loop: the backend, events and backpressure.

use std::ops::Range;
use std::time::Instant;

use coel_api::service::{Event, ServiceError};
use coel_model::generation::Driver;
use coel_model::nn::batch::Want;
use coel_model::serve::Advanced;
use coel_model::speculation::{DraftCounts, Verifier, Window};
use coel_model::text::query::{Answer, Query, Verdict};
use coel_model::text::sampling::Choice;
use coel_model::text::sequence::{self, Emitted, FinishReason, Sequence};
use coel_placement::budget::RUNNING_MAX;

use super::backend::Backend;
use super::completion::{Completion, End};
use super::prompt::REASONING_OPEN;
use super::slot::RunSlot;
use super::windows::{Pairs, Verification};
use super::{Queue, internal};

const HAS_SLOT: &str = "the loop ends unless a slot is taken again";

pub(super) struct NodeDriver<'a> {
    completion: &'a mut Completion,
    queue: &'a Queue,
    /// `None` only while the completion waits for a client that is not reading.
    slot: Option<RunSlot<'a>>,
    /// Whether the backend must be opened again before the next token.
    is_lost: bool,
    /// The (row, expert) pairs of the latest draft window. Only those of its accepted rows are counted.
    pairs: Pairs,
    /// Whether an open-ended reply has filled a KV pool that shrank while it ran.
    is_full: bool,
}

impl<'a> NodeDriver<'a> {
    pub fn new(completion: &'a mut Completion, queue: &'a Queue, slot: RunSlot<'a>) -> Self {
        Self { completion, queue, slot: Some(slot), is_lost: false, pairs: Pairs::default(), is_full: false }
    }

    /// Sends the last event, then releases the slot.
    pub async fn finish(self, reason: FinishReason, counted: sequence::Usage) -> Result<(), End> {
        self.completion.finish(reason, counted).await
    }

    /// Reports a full KV pool to the loop as a lost session, so that `between_tokens` can end the sequence.
    fn unless_full<T>(&mut self, step: Result<Option<T>, ServiceError>) -> Result<Option<T>, ServiceError> {
        let may_end = self.completion.is_open_ended && self.completion.has_emitted;
        self.is_full = may_end && matches!(step, Err(ServiceError::ContextExceeded(_)));
        if self.is_full { Ok(None) } else { step }
    }
}

impl Driver for NodeDriver<'_> {
    type Error = End;

    async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, End> {
        Ok(self.try_advance(tokens, want).await?.ok_or_else(|| internal(&"the local session is gone"))?)
    }

    async fn try_advance(&mut self, tokens: &[u32], want: Want) -> Result<Option<Advanced>, End> {
        let Backend::Local(local) = &mut self.slot.as_mut().expect(HAS_SLOT).backend else {
            return Err(internal(&"stages return no logits").into());
        };
        let advanced = self.completion.advance(local, tokens, want).await;
        let advanced = self.unless_full(advanced)?;
        self.is_lost = advanced.is_none();
        Ok(advanced)
    }

    fn samples_remotely(&mut self) -> bool {
        matches!(self.slot.as_ref().expect(HAS_SLOT).backend, Backend::Staged(_))
    }

    async fn sample(&mut self, tokens: &[u32], query: &Query) -> Result<Option<Choice>, End> {
        let Backend::Staged(staged) = &mut self.slot.as_mut().expect(HAS_SLOT).backend else {
            return Err(internal(&"a local session is sampled locally").into());
        };
        let answer = self.completion.ask_stages(staged, tokens, query.clone()).await;
        match self.unless_full(answer)? {
            Some(Answer::Token(choice)) => Ok(Some(choice)),
            None => {
                self.is_lost = true;
                Ok(None)
            }
            Some(_) => Err(internal(&"the last stage returned no token").into()),
        }
    }

    fn verifier(&mut self) -> Option<Verifier> {
        match &self.slot.as_ref().expect(HAS_SLOT).backend {
            Backend::Local(local) => Verifier::of_session(&local.model.engine, &local.session),
            Backend::Staged(staged) => staged.verifier,
        }
    }

    async fn verify(&mut self, tokens: &[u32], windows: Vec<Window>) -> Result<Option<Verdict>, End> {
        let verified = match &mut self.slot.as_mut().expect(HAS_SLOT).backend {
            Backend::Local(local) => self.completion.verify_locally(local, tokens, windows).await,
            Backend::Staged(staged) => self.completion.verify_on_stages(staged, tokens, windows).await,
        };
        // A full KV pool counts as a lost backend.
        let verified = self.unless_full(verified.map(Some))?.unwrap_or(Verification::Lost);
        self.is_lost = matches!(verified, Verification::Lost);
        let Verification::Done(verdict, pairs) = verified else { return Ok(None) };
        self.pairs = pairs;
        Ok(Some(verdict))
    }

    fn keep(&mut self, window: Range<usize>, tokens: &[u32], counts: DraftCounts) -> Result<(), End> {
        self.completion.count_window(&self.pairs, tokens.len(), window.len(), counts);
        Ok(self.completion.keep(&mut self.slot.as_mut().expect(HAS_SLOT).backend, window.start, tokens)?)
    }

    async fn emit(&mut self, mut emitted: Emitted) -> Result<(), End> {
        if !self.completion.has_emitted && self.completion.thinking {
            emitted.text.insert_str(0, REASONING_OPEN);
        }
        self.completion.has_emitted = true;
        self.completion.resubmit = None;
        self.completion.node.metrics.tokens.inc();
        let epoch = self.completion.node.view.snapshot().epoch();
        let now = Instant::now();
        self.completion.stopwatch.note_token(epoch, now);
        self.completion.trace.note_token();
        self.completion.node.traffic.note_delivered(now);
        self.completion.events.send(Event::Token(emitted)).await.map_err(|_| End::Cancelled)
    }

    async fn between_tokens(&mut self, sequence: &mut Sequence) -> Result<(), End> {
        if self.is_full {
            if let Some(rest) = sequence.cut_short() {
                self.completion.events.send(Event::Token(rest)).await.map_err(|_| End::Cancelled)?;
            }
            self.completion.finish(sequence.finish().unwrap_or(FinishReason::Length), sequence.usage()).await?;
            return Err(End::PoolFull);
        }
        if let Some(holds) = &mut self.completion.holds {
            holds.kv.advance(sequence.tokens().len());
        }
        let mut slot = self.slot.take().expect(HAS_SLOT);
        self.completion.prefill.set_tokens(sequence.tokens().len());
        if std::mem::take(&mut self.is_lost) {
            slot.backend = self.completion.open(sequence).await?;
            sequence.forget_cache();
        }
        self.slot = Some(self.completion.apply_backpressure(self.queue, slot, sequence).await?);
        Ok(())
    }

    /// A lone completion delays no other, and the runtime has a second thread for I/O.
    fn samples_in_place(&self) -> bool {
        self.queue.running.available_permits() + 1 == RUNNING_MAX
    }

    /// Runs `work` on a blocking thread, because work on a large vocabulary must not stall the I/O tasks. Unlike
    /// `run_blocking`, it starts before it is awaited.
    fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
        let task = tokio::task::spawn_blocking(work);
        async { task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())) }
    }
}
