//! A running completion's slot and KV cache, and backpressure from clients that stop reading.
//!
//! Invariant: a completion whose client is far behind releases its slot and pauses. Its KV pages stay in the prefix
//! cache until they are evicted, and pausing does not change its output. After a timeout, a paused completion also lets
//! the model be unloaded.

use std::time::Duration;

use coel_base::requests::Phase;
use coel_model::text::sequence::Sequence;
use tokio::sync::{OwnedSemaphorePermit, SemaphorePermit};
use tokio::time::timeout;
use tracing::{Instrument, debug};

use super::backend::Backend;
use super::completion::{Completion, End};
use super::holds::Holds;
use super::{Counted, Queue};

/// The number of unread tokens at which a completion pauses. The socket buffers hold up to a few thousand more.
const UNREAD_TOKENS_MAX: usize = 64;
/// How long a paused completion keeps the model loaded. After a longer pause, resuming may have to load the model
/// again.
const UNREAD_HOLD_MAX: Duration = Duration::from_secs(10);

/// The slot and backend of a running completion.
pub(super) struct RunSlot<'a> {
    pub backend: Backend,
    _running: SemaphorePermit<'a>,
    /// The admission permit. Queued completions hold one too, so these permits limit running and queued ones together.
    admitted: OwnedSemaphorePermit,
}

impl Completion {
    /// Waits for a slot, and opens a backend.
    pub(super) async fn enter<'a>(
        &mut self,
        queue: &'a Queue,
        admitted: OwnedSemaphorePermit,
        sequence: &Sequence,
    ) -> Result<RunSlot<'a>, End> {
        self.prefill.set_tokens(sequence.tokens().len());
        let running = queue.running.acquire().instrument(Phase::Queue.span()).await.map_err(|_| End::Cancelled)?;
        Ok(RunSlot { backend: self.open(sequence).await?, _running: running, admitted })
    }

    /// Releases the slot if the client is not reading, and takes one again once the client has caught up.
    pub(super) async fn apply_backpressure<'a>(
        &mut self,
        queue: &'a Queue,
        slot: RunSlot<'a>,
        sequence: &mut Sequence,
    ) -> Result<RunSlot<'a>, End> {
        let events_max = self.events.max_capacity();
        if events_max - self.events.capacity() < UNREAD_TOKENS_MAX {
            return Ok(slot);
        }
        let admission = slot.admitted.semaphore().clone();
        drop(slot);
        self.prefill.set_tokens(0);
        {
            let paused = Phase::Paused.span();
            debug!("the client is not reading; pausing its completion");
            let _unread = Counted::new(&self.node.metrics.answers_unread);
            if timeout(UNREAD_HOLD_MAX, self.events.reserve_many(events_max)).instrument(paused.clone()).await.is_err()
            {
                self.holds = None;
            }
            self.events.reserve_many(events_max).instrument(paused).await.map_err(|_| End::Cancelled)?;
        }
        if self.holds.is_none() {
            let model = self.node.admitter.hold().instrument(Phase::Load.span()).await;
            let model = model.map_err(|error| End::Failed(error.into()))?;
            let open_length = self.is_open_ended.then_some(sequence.tokens().len());
            self.holds = Some(Holds::new(model, &self.node.loaded, sequence.tokens_max(), open_length));
        }
        let admitted = admission.acquire_owned().await.map_err(|_| End::Cancelled)?;
        sequence.forget_cache();
        self.enter(queue, admitted, sequence).await
    }
}
