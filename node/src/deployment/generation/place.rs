//! What an answer takes from others while it is computed: a place among those that run, and pages of the KV cache.
//!
//! Owns [`Place`], and the rule for clients that do not read. The invariant: an answer that its client is far behind with holds no
//! place, and is not computed on. Its pages stay in the prefix cache for as long as nobody else needs them, so it goes on
//! where it was, with the same tokens. If the client stays away, it no longer keeps the model loaded either.

use std::time::Duration;

use coel_model::text::sequence::Sequence;
use tokio::sync::{OwnedSemaphorePermit, SemaphorePermit};
use tokio::time::timeout;
use tracing::debug;

use super::backend::Backend;
use super::completion::{Completion, End};
use super::holds::Holds;
use super::{Counted, Queue};

/// Tokens that a client may be behind. Besides these, up to some thousand are in the buffers of the connection.
const TOKENS_BEHIND_MAX: usize = 64;
/// How long a client that does not read keeps the model loaded. Its completion loads the model again when it goes on.
const UNREAD_HOLD_MAX: Duration = Duration::from_secs(10);

/// One of the answers that are computed.
pub(super) struct Place<'a> {
    pub backend: Backend,
    _running: SemaphorePermit<'a>,
    /// One of the answers that this node has taken.
    admitted: OwnedSemaphorePermit,
}

impl Completion {
    /// Takes a place as soon as one is free.
    pub(super) async fn enter<'a>(
        &mut self,
        queue: &'a Queue,
        admitted: OwnedSemaphorePermit,
        sequence: &Sequence,
    ) -> Result<Place<'a>, End> {
        let running = queue.running.acquire().await.map_err(|_| End::Cancelled)?;
        Ok(Place { backend: self.open(sequence).await?, _running: running, admitted })
    }

    /// Gives the place to others if the client does not read, and takes one again once it has read everything.
    pub(super) async fn keep_pace<'a>(
        &mut self,
        queue: &'a Queue,
        place: Place<'a>,
        sequence: &mut Sequence,
    ) -> Result<Place<'a>, End> {
        let events_max = self.events.max_capacity();
        if events_max - self.events.capacity() < TOKENS_BEHIND_MAX {
            return Ok(place);
        }
        let admission = place.admitted.semaphore().clone();
        drop(place);
        {
            debug!("the client does not read; the answer waits for it");
            let _unread = Counted::new(&self.node.metrics.answers_unread);
            if timeout(UNREAD_HOLD_MAX, self.events.reserve_many(events_max)).await.is_err() {
                self.holds = None;
            }
            self.events.reserve_many(events_max).await.map_err(|_| End::Cancelled)?;
        }
        if self.holds.is_none() {
            let model = self.node.admitter.hold().await?;
            self.holds = Some(Holds::new(model, &self.node.loaded, sequence.tokens_max()));
        }
        let admitted = admission.acquire_owned().await.map_err(|_| End::Cancelled)?;
        sequence.forget_cache();
        self.enter(queue, admitted, sequence).await
    }
}
