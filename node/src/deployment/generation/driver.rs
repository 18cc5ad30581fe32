//! The node's hooks into the generation loop: waiting for absent experts, usage, events and backpressure.

use coel_model::generation::Driver;
use coel_model::nn::batch::Want;
use coel_model::serve::Advanced;
use coel_model::text::sequence::{self, Emitted, FinishReason, Sequence};

use super::place::Place;
use super::prompt::THOUGHTS_BEGIN;
use super::{End, Generation, Queue};
use coel_api::service::Event;

pub(super) struct NodeDriver<'a> {
    generation: &'a mut Generation,
    queue: &'a Queue,
    /// Absent only while the generation waits for a client that does not read.
    place: Option<Place<'a>>,
    has_emitted: bool,
}

impl<'a> NodeDriver<'a> {
    pub fn new(generation: &'a mut Generation, queue: &'a Queue, place: Place<'a>) -> Self {
        Self { generation, queue, place: Some(place), has_emitted: false }
    }

    /// Sends the last event, then frees the place.
    pub async fn finish(self, reason: FinishReason, counted: sequence::Usage) -> Result<(), End> {
        self.generation.finish(reason, counted).await
    }
}

impl Driver for NodeDriver<'_> {
    type Error = End;

    async fn advance(&mut self, tokens: &[u32], want: Want) -> Result<Advanced, End> {
        let place = self.place.as_mut().expect("the loop ends if no place is taken again");
        let mut advanced = self.generation.advance(&mut place.session, tokens, want).await?;
        if self.has_emitted {
            // Only hits on the prompt count, not those of a resumed generation on its own tokens.
            advanced.cached_tokens = 0;
        }
        self.generation.count(&advanced);
        Ok(advanced)
    }

    async fn emit(&mut self, mut emitted: Emitted) -> Result<(), End> {
        if !self.has_emitted && self.generation.thinking {
            emitted.text.insert_str(0, THOUGHTS_BEGIN);
        }
        self.has_emitted = true;
        self.generation.node.metrics.tokens.inc();
        self.generation.events.send(Event::Token(emitted)).await.map_err(|_| End::Cancelled)
    }

    async fn between_tokens(&mut self, sequence: &mut Sequence) -> Result<(), End> {
        if let Some(place) = self.place.take() {
            self.place = Some(self.generation.keep_pace(self.queue, place, sequence).await?);
        }
        Ok(())
    }

    /// Work on a large vocabulary must not hold up the tasks that move bytes. Unlike `run_blocking`, this starts before
    /// it is awaited.
    fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
        let task = tokio::task::spawn_blocking(work);
        async { task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())) }
    }
}
