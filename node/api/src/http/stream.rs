//! Sends the events of a request's completions as one reply, or as a stream of server-sent events or JSON lines.
//!
//! Invariants: the reply's future or body owns the receivers, so closing the connection cancels the generations; and a
//! stream ends either with its dialect's closing chunks or with one error. A channel that closes without a final event
//! is an error, never a reply that looks complete.
//!
//! The module does not know what the chunks contain.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderName;
use axum::http::header::CONTENT_TYPE;
use axum::response::sse::{self, Sse};
use axum::response::{IntoResponse, Response};
use coel_base::requests::Recording;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, SelectAll};
use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::body::Held;
use super::error::ApiError;
use super::reply::{Accepted, Chunk, Reply};
use crate::service::{AnswerStream, Event, RequestError, ServiceError};

/// Longest time that a stream's headers are held back for the first event, so that an early error gets its own HTTP
/// status. After that, the headers are sent anyway, so that clients do not time out during a long prefill.
const FIRST_EVENT: Duration = Duration::from_secs(1);

/// Disables nginx's response buffering.
pub(super) const UNBUFFERED: (HeaderName, &str) = (HeaderName::from_static("x-accel-buffering"), "no");
pub(super) const JSON_LINES: (HeaderName, &str) = (CONTENT_TYPE, "application/x-ndjson");

/// The delimiting of a stream's chunks.
#[derive(Debug, Clone, Copy)]
pub(super) enum Framing {
    ServerSent,
    Lines,
}

/// The source of a stream's events.
pub(super) enum Source {
    /// The request waits for its model to load. Dropping the future cancels it.
    Waiting(BoxFuture<'static, Result<(Events, Accepted), RequestError>>),
    Running(Events),
}

/// The merged events of several completions, each with its completion's index.
pub(super) struct Events {
    pub recording: Recording,
    answers: SelectAll<BoxStream<'static, (usize, Event)>>,
    read_ahead: VecDeque<(usize, Event)>,
    /// The number of completions so far. Unlike `answers`, it includes those that have ended.
    count: usize,
    closing: CancellationToken,
    /// Reserves memory for the images, which the service keeps until the completions have ended.
    _memory: Option<Held>,
}

impl Events {
    /// Creates an empty set of completions. Cancelling `closing` ends them all with an error.
    pub fn new(closing: CancellationToken, memory: Option<Held>, recording: Recording) -> Self {
        Self { recording, answers: SelectAll::new(), read_ahead: VecDeque::new(), count: 0, closing, _memory: memory }
    }

    /// Appends completions.
    pub fn add(&mut self, answers: Vec<AnswerStream>) {
        for answer in answers {
            let index = self.count;
            self.count += 1;
            // The receiver is dropped with its final event, which ends this completion's stream.
            let events = stream::unfold(Some(answer.events), async |receiver| {
                let mut receiver = receiver?;
                let event = receiver.recv().await.unwrap_or_else(|| {
                    let silent =
                        "the generation ended without a result; try again, and check the node's log if it recurs";
                    Event::Failed(ServiceError::Internal(silent.into()))
                });
                let goes_on = matches!(event, Event::Prompt(_) | Event::Token(_));
                Some((event, goes_on.then_some(receiver)))
            });
            self.answers.push(events.map(move |event| (index, event)).boxed());
        }
    }

    /// Buffers events until `other` resolves. This avoids a deadlock: `other` may be waiting for a model to unload, and
    /// the unload waits for these completions to finish.
    pub async fn read_during<T>(&mut self, other: impl Future<Output = T>) -> T {
        let mut other = std::pin::pin!(other);
        loop {
            tokio::select! {
                biased;
                output = &mut other => return output,
                Some(event) = self.answers.next() => self.read_ahead.push_back(event),
            }
        }
    }

    /// The next event. A generation that is cut short ends with a failure event, like any other failure.
    async fn next(&mut self) -> (usize, Event) {
        let next = self.receive().await;
        if let (_, Event::Failed(error)) = &next {
            self.recording.fail(error.kind());
        }
        next
    }

    async fn receive(&mut self) -> (usize, Event) {
        if let Some(event) = self.read_ahead.pop_front() {
            return event;
        }
        let closed = || (0, Event::Failed(shutting_down()));
        tokio::select! {
            biased;
            event = self.answers.next() => event.unwrap_or_else(closed),
            () = self.closing.cancelled() => closed(),
        }
    }
}

/// The error for requests that are still running when the server closes.
pub(super) fn shutting_down() -> ServiceError {
    ServiceError::NotReady("this node is shutting down; ask another one".into())
}

/// Returns the whole reply, once all completions have ended.
///
/// # Errors
/// The failure of a completion, or a shutdown.
pub(super) async fn whole(mut reply: Box<dyn Reply>, mut events: Events) -> Result<Response, ServiceError> {
    loop {
        match events.next().await {
            (answer, Event::Prompt(tokens)) => reply.prompt(answer, &tokens),
            (answer, Event::Token(emitted)) => reply.push(answer, &emitted),
            (answer, Event::Finished { reason, usage }) => {
                if reply.finish(answer, reason, usage) {
                    events.recording.finish();
                    return Ok(([(CONTENT_TYPE, "application/json")], reply.whole_text()).into_response());
                }
            }
            (_, Event::Failed(error)) => return Err(error),
        }
    }
}

/// Returns a stream of chunks, with a heartbeat after each `keepalive` of silence. `fault` maps service errors.
///
/// # Errors
/// The first event is a failure and arrives within [`FIRST_EVENT`]. A later failure, or one after waiting for the model
/// to load, ends the stream with an error chunk instead.
pub(super) async fn streamed(
    mut reply: Box<dyn Reply>,
    mut source: Source,
    framing: Framing,
    keepalive: Duration,
    fault: impl Fn(&RequestError) -> ApiError + Send + 'static,
) -> Result<Response, ServiceError> {
    if let Source::Running(events) = &mut source {
        match timeout(FIRST_EVENT, events.next()).await {
            Ok((_, Event::Failed(error))) => return Err(error),
            Ok(event) => events.read_ahead.push_front(event),
            Err(_) => {}
        }
    }
    let mut ready = VecDeque::from(reply.opening());
    if ready.is_empty() && matches!(source, Source::Waiting(_)) {
        ready.push_back(reply.waiting());
    }
    let state = State { reply: Some(reply), source, keepalive, ready, fault };
    let chunks = stream::unfold(state, async |mut state| state.next().await.map(|chunk| (chunk, state)));
    Ok(match framing {
        Framing::ServerSent => {
            ([UNBUFFERED], Sse::new(chunks.map(|chunk| Ok::<_, Infallible>(event(chunk))))).into_response()
        }
        Framing::Lines => {
            let lines = Body::from_stream(chunks.map(|chunk| Ok::<_, Infallible>(chunk.data + "\n")));
            ([UNBUFFERED, JSON_LINES], lines).into_response()
        }
    })
}

/// A running stream.
struct State<F> {
    /// `None` once the last chunk has been queued in `ready`.
    reply: Option<Box<dyn Reply>>,
    source: Source,
    keepalive: Duration,
    /// Chunks that have not been sent yet.
    ready: VecDeque<Chunk>,
    /// Maps a service error to an HTTP error.
    fault: F,
}

impl<F: Fn(&RequestError) -> ApiError> State<F> {
    /// The next chunk, which is a heartbeat if nothing else is ready within `keepalive`. `None` after the last one.
    async fn next(&mut self) -> Option<Chunk> {
        let heartbeat_at = Instant::now() + self.keepalive;
        loop {
            if let Some(chunk) = self.ready.pop_front() {
                return Some(chunk);
            }
            let reply = self.reply.as_mut()?;
            let events = match &mut self.source {
                Source::Running(events) => events,
                Source::Waiting(submission) => {
                    match timeout_at(heartbeat_at, submission).await {
                        Ok(Ok((events, accepted))) => {
                            reply.accept(accepted);
                            self.source = Source::Running(events);
                        }
                        Ok(Err(error)) => self.fail(&error),
                        Err(_) => return Some(reply.waiting()),
                    }
                    continue;
                }
            };
            let Ok(event) = timeout_at(heartbeat_at, events.next()).await else { return Some(reply.heartbeat()) };
            match event {
                (answer, Event::Prompt(tokens)) => {
                    reply.prompt(answer, &tokens);
                    self.ready.extend(reply.next(answer));
                }
                (answer, Event::Token(emitted)) => {
                    reply.push(answer, &emitted);
                    self.ready.extend(reply.next(answer));
                }
                (answer, Event::Finished { reason, usage }) => {
                    let is_last = reply.finish(answer, reason, usage);
                    self.ready.extend(reply.next(answer));
                    if is_last {
                        events.recording.finish();
                        self.ready.extend(reply.closing());
                        self.reply = None;
                    }
                }
                (_, Event::Failed(error)) => self.fail(&error.into()),
            }
        }
    }

    /// Ends the stream with an error chunk.
    fn fail(&mut self, error: &RequestError) {
        if let Some(reply) = self.reply.take() {
            let error = (self.fault)(error);
            self.ready.push_back(reply.fault(&error));
        }
    }
}

fn event(chunk: Chunk) -> sse::Event {
    let event = sse::Event::default().data(chunk.data);
    match chunk.event {
        Some(name) => event.event(name),
        None => event,
    }
}
