//! Tasks that carry gossip messages to and from connected members.
//!
//! Each side writes on a stream that it opened itself, so the two directions start and fail independently. The reverse
//! direction of an inbound stream carries *reflections*: this node's record of the process that opened it. They are
//! needed because two processes may share a peer id, and an outbound stream reaches only one of them. A member that has
//! this node as a neighbour, but not vice versa, gets all its messages on that reverse direction.
//!
//! [`Message::Ask`] is answered here without going through the driver, so that it measures the RTT.
//!
//! Everything is bounded. There is one writer per connected neighbour, and readers are limited by the per-peer stream
//! limit. Outbound messages that overflow the queue are dropped, and anti-entropy repairs the loss. Inbound messages
//! wait for the driver, which applies backpressure to the sender.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use libp2p::PeerId;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::error::{OpenError, StreamError};
use crate::membership::message::{MESSAGE_BYTES_MAX, Message};
use crate::transport::endpoint::Endpoint;
use crate::transport::frame::{Frame, Protocol};
use crate::transport::stream::{self, FrameStream, Incoming};

pub(crate) const GOSSIP: Protocol = Protocol::new("/coel/gossip/3", MESSAGE_BYTES_MAX as u32 + 2).in_background();

/// Outbound queue length per neighbour: enough for the initial sync and a burst of updates.
const QUEUE_LENGTH: usize = 32;
/// Queue length for reflections. Overflow is dropped, and a later heartbeat reveals the loss.
const REFLECTION_QUEUE_LENGTH: usize = QUEUE_LENGTH;
/// Initial backoff for opening the stream. A new member needs a moment to learn that this node is a member.
const REOPEN_FIRST: Duration = Duration::from_millis(200);
const REOPEN_MAX: Duration = Duration::from_secs(2);
/// Retry interval for the goodbye message.
const RESEND_AFTER: Duration = Duration::from_millis(50);
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// An event from a stream task to the driver.
#[derive(Debug)]
pub(crate) enum Event {
    /// The writer's stream is open, so queued messages are now delivered.
    Linked {
        peer: PeerId,
        writer: u64,
    },
    Unlinked {
        peer: PeerId,
        writer: u64,
    },
    /// The peer is reachable but does not consider this node a member.
    Excluded {
        peer: PeerId,
    },
    /// The peer's host refused a TCP connection to its port.
    Refused {
        peer: PeerId,
    },
    /// The peer opened a stream. Messages sent to `reflections` are written back on it; dropping the sender closes it.
    Opened {
        peer: PeerId,
        reflections: mpsc::Sender<Message>,
    },
    Message {
        peer: PeerId,
        message: Message,
    },
    /// The peer answered a [`Message::Ask`].
    Answered {
        peer: PeerId,
        took: Duration,
    },
}

/// The result of reading one frame.
enum Inbound {
    /// A message that was forwarded to the driver.
    Forwarded,
    Asked,
    Answered,
    /// The stream ended, failed or carried a malformed message.
    Closed,
}

/// The task that writes to one neighbour. Dropping this aborts it.
pub(crate) struct NeighbourWriter {
    pub id: u64,
    queue: mpsc::Sender<Message>,
    task: JoinHandle<()>,
}

impl NeighbourWriter {
    pub fn spawn(id: u64, peer: PeerId, endpoint: Arc<Endpoint>, events: mpsc::Sender<Event>) -> NeighbourWriter {
        let (queue, messages) = mpsc::channel(QUEUE_LENGTH);
        let task = tokio::spawn(write(id, peer, endpoint, messages, events));
        NeighbourWriter { id, queue, task }
    }

    pub fn send(&self, message: Message) {
        if let Err(error) = self.queue.try_send(message) {
            tracing::debug!(%error, "dropped a gossip message");
        }
    }
}

impl Drop for NeighbourWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Keeps a stream to `peer` open and sends `messages` on it, until the queue or the event channel closes.
async fn write(
    id: u64,
    peer: PeerId,
    endpoint: Arc<Endpoint>,
    mut messages: mpsc::Receiver<Message>,
    events: mpsc::Sender<Event>,
) {
    let mut pause = REOPEN_FIRST;
    let mut has_warned = false;
    loop {
        match stream::open(&endpoint, peer, GOSSIP).await {
            Ok(mut stream) => {
                pause = REOPEN_FIRST;
                if events.send(Event::Linked { peer, writer: id }).await.is_err() {
                    return;
                }
                let is_queue_closed = run_stream(&mut stream, &mut messages, &events).await;
                if is_queue_closed {
                    return stream.close().await;
                }
                if events.send(Event::Unlinked { peer, writer: id }).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                // A peer that is still starting registers the protocol soon, so warn only after the full backoff.
                let is_other_version = matches!(error, OpenError::Unsupported { .. }) && pause == REOPEN_MAX;
                if is_other_version && !has_warned {
                    has_warned = true;
                    tracing::warn!(%peer, "a member runs another version of coel: update the older of the two");
                }
                tracing::debug!(%peer, %error, "no gossip stream yet");
                let is_excluded = matches!(error, OpenError::Refused { .. });
                if is_excluded && events.send(Event::Excluded { peer }).await.is_err() {
                    return;
                }
            }
        }
        // Messages queued during the backoff are dropped, as on overflow.
        let drain = async { while messages.recv().await.is_some() {} };
        let is_queue_closed = timeout(pause, drain).await.is_ok();
        if is_queue_closed {
            return;
        }
        pause = (pause * 2).min(REOPEN_MAX);
    }
}

/// Returns true when the queue was closed, false when the stream failed.
async fn run_stream(
    stream: &mut FrameStream,
    messages: &mut mpsc::Receiver<Message>,
    events: &mpsc::Sender<Event>,
) -> bool {
    // When the oldest unanswered `Ask` was sent.
    let mut asked: Option<Instant> = None;
    loop {
        let is_open = tokio::select! {
            message = messages.recv() => {
                let Some(message) = message else { return true };
                if matches!(message, Message::Ask) {
                    asked.get_or_insert_with(Instant::now);
                }
                send(stream, message).await
            }
            received = stream.recv() => match receive(stream.peer(), received, events).await {
                Inbound::Forwarded => true,
                Inbound::Asked => send(stream, Message::Answer).await,
                Inbound::Answered => {
                    if let Some(asked) = asked.take() {
                        // Fails only if the driver is shutting down.
                        let _ = events.send(Event::Answered { peer: stream.peer(), took: asked.elapsed() }).await;
                    }
                    true
                }
                Inbound::Closed => false,
            },
        };
        if !is_open {
            return false;
        }
    }
}

/// Sends `messages` on a separate stream, and retries after each failure, until the future is dropped.
pub(crate) async fn keep_sending(endpoint: &Endpoint, peer: PeerId, messages: &[Message]) {
    loop {
        if let Ok(mut stream) = stream::open(endpoint, peer, GOSSIP).await {
            for message in messages {
                send(&mut stream, message.clone()).await;
            }
            // Dropping the stream would discard data that the peer has not read yet.
            while let Ok(Some(_)) = stream.recv().await {}
        }
        tokio::time::sleep(RESEND_AFTER).await;
    }
}

/// Spawns a reader for each inbound gossip stream.
pub(crate) async fn listen(mut incoming: Incoming, events: mpsc::Sender<Event>) {
    while let Some((peer, stream)) = incoming.next().await {
        tokio::spawn(read(peer, stream, events.clone()));
    }
}

async fn read(peer: PeerId, mut stream: FrameStream, events: mpsc::Sender<Event>) {
    let (reflections, mut reflected) = mpsc::channel(REFLECTION_QUEUE_LENGTH);
    if events.send(Event::Opened { peer, reflections }).await.is_err() {
        return;
    }
    loop {
        // Send errors are ignored: a peer that is shutting down stops reading, but its goodbye must still be read.
        tokio::select! {
            message = reflected.recv() => {
                // The driver drops the sender when the member is removed. Closing the stream tells the peer so.
                let Some(message) = message else { return };
                send(&mut stream, message).await;
            }
            received = stream.recv() => match receive(peer, received, &events).await {
                Inbound::Forwarded | Inbound::Answered => {}
                Inbound::Asked => {
                    send(&mut stream, Message::Answer).await;
                }
                Inbound::Closed => return,
            },
        }
    }
}

/// Returns whether the stream is still usable.
async fn send(stream: &mut FrameStream, message: Message) -> bool {
    // Without a timeout, two peers that are both blocked on writing would deadlock.
    let sent = timeout(SEND_TIMEOUT, stream.send(&Frame::new(Bytes::new(), message.encode()))).await;
    let Ok(sent) = sent else { return false };
    sent.inspect_err(|error| tracing::debug!(peer = %stream.peer(), %error, "a gossip stream failed")).is_ok()
}

/// Decodes a frame and forwards it to the driver, except for `Ask` and `Answer`.
async fn receive(peer: PeerId, received: Result<Option<Frame>, StreamError>, events: &mpsc::Sender<Event>) -> Inbound {
    let frame = match received {
        Ok(Some(frame)) => frame,
        Ok(None) => return Inbound::Closed,
        Err(error) => {
            tracing::debug!(%peer, %error, "a gossip stream ended");
            return Inbound::Closed;
        }
    };
    match Message::decode(frame.payload) {
        Ok(Message::Ask) => Inbound::Asked,
        Ok(Message::Answer) => Inbound::Answered,
        Ok(message) => {
            // Keep going if the driver is shutting down, so that this stream's queue is still sent.
            let _ = events.send(Event::Message { peer, message }).await;
            Inbound::Forwarded
        }
        Err(error) => {
            tracing::warn!(%peer, %error, "closed a gossip stream");
            Inbound::Closed
        }
    }
}
