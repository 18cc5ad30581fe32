//! The tasks that carry gossip messages to and from connected members.
//!
//! Owns: the gossip protocol's streams. Each member is written to on a stream of ours and read from on streams of its own,
//! so that both directions come up and fail independently. What goes against the stream is small: what the reader knows of the
//! process that opened it, since a peer may be two processes, and a stream of ours reaches one of them. A member that has this node for a
//! neighbour, but is none of its own, gets everything that way.
//! Who asks for a word is answered here at once, so the time it takes is the round trip.
//! Invariants: the driver keeps one writer per connected member, and the log bounds the members; a member's readers are
//! bounded with its streams; the queue to a neighbour is bounded, and what does not fit is dropped (anti-entropy repairs
//! it); a message that was read waits for the driver, which slows down a member that sends too much.
//! Deliberately does not know: what messages say.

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

/// Messages that wait for one neighbour: a greeting and a burst of news. A neighbour with more in its queue is too slow.
const QUEUE: usize = 32;
/// Messages that wait to go against a member's stream. More are dropped: a pulse shows what is missing.
const REFLECTIONS: usize = QUEUE;
/// Pause between attempts to open the stream; a new member needs a moment to learn that this node is one too.
const REOPEN_FIRST: Duration = Duration::from_millis(200);
const REOPEN_MAX: Duration = Duration::from_secs(2);
/// Pause between attempts to deliver a farewell.
const RESEND_AFTER: Duration = Duration::from_millis(50);
/// How long a neighbour may take for a message.
const SEND_PATIENCE: Duration = Duration::from_secs(10);

/// What the tasks here tell the driver.
#[derive(Debug)]
pub(crate) enum Event {
    /// Messages written to this writer's queue are carried from now on.
    Linked {
        peer: PeerId,
        writer: u64,
    },
    Unlinked {
        peer: PeerId,
        writer: u64,
    },
    /// The peer is there, but takes this node for a stranger.
    Excluded {
        peer: PeerId,
    },
    /// The peer's machine says that its ports are closed.
    Refused {
        peer: PeerId,
    },
    /// The peer opened a stream. What is put into the queue goes against it; without the queue, the stream ends.
    Opened {
        peer: PeerId,
        reflections: mpsc::Sender<Message>,
    },
    Message {
        peer: PeerId,
        message: Message,
    },
    /// The peer answered a question after so long.
    Answered {
        peer: PeerId,
        took: Duration,
    },
}

/// What a stream has brought.
enum Word {
    /// A message, which the driver has now.
    Told,
    Asked,
    Answered,
    /// Nothing that makes sense: the stream is of no use any more.
    Nothing,
}

/// The task that writes to one neighbour; it ends with this value.
pub(crate) struct NeighbourWriter {
    pub id: u64,
    queue: mpsc::Sender<Message>,
    task: JoinHandle<()>,
}

impl NeighbourWriter {
    pub fn spawn(id: u64, peer: PeerId, endpoint: Arc<Endpoint>, events: mpsc::Sender<Event>) -> NeighbourWriter {
        let (queue, messages) = mpsc::channel(QUEUE);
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

async fn write(
    id: u64,
    peer: PeerId,
    endpoint: Arc<Endpoint>,
    mut messages: mpsc::Receiver<Message>,
    events: mpsc::Sender<Event>,
) {
    let (mut pause, mut is_told) = (REOPEN_FIRST, false);
    loop {
        match stream::open(&endpoint, peer, GOSSIP).await {
            Ok(mut stream) => {
                pause = REOPEN_FIRST;
                if events.send(Event::Linked { peer, writer: id }).await.is_err() {
                    return;
                }
                if carry(&mut stream, &mut messages, &events).await {
                    return stream.close().await;
                }
                if events.send(Event::Unlinked { peer, writer: id }).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                // One that is starting speaks it soon.
                let is_other = matches!(error, OpenError::Unsupported { .. }) && pause == REOPEN_MAX;
                if is_other && !std::mem::replace(&mut is_told, true) {
                    tracing::warn!(%peer, "a member runs another version of coel: update the older of the two");
                }
                tracing::debug!(%peer, %error, "no gossip stream yet");
                let is_stranger = matches!(error, OpenError::Refused { .. });
                if is_stranger && events.send(Event::Excluded { peer }).await.is_err() {
                    return;
                }
            }
        }
        // Messages that are queued meanwhile are dropped, like those that do not fit.
        let dropped = async { while messages.recv().await.is_some() {} };
        if timeout(pause, dropped).await.is_ok() {
            return;
        }
        pause = (pause * 2).min(REOPEN_MAX);
    }
}

/// Returns true when the queue was closed, false when the stream failed.
async fn carry(stream: &mut FrameStream, messages: &mut mpsc::Receiver<Message>, events: &mpsc::Sender<Event>) -> bool {
    let mut asked: Option<Instant> = None;
    loop {
        let goes_on = tokio::select! {
            message = messages.recv() => {
                let Some(message) = message else { return true };
                if matches!(message, Message::Ask) {
                    asked.get_or_insert_with(Instant::now);
                }
                send(stream, message).await
            }
            received = stream.recv() => match receive(stream.peer(), received, events).await {
                Word::Told => true,
                Word::Asked => send(stream, Message::Answer).await,
                Word::Answered => {
                    if let Some(asked) = asked.take() {
                        // A driver that is ending measures nothing more.
                        let _ = events.send(Event::Answered { peer: stream.peer(), took: asked.elapsed() }).await;
                    }
                    true
                }
                Word::Nothing => false,
            },
        };
        if !goes_on {
            return false;
        }
    }
}

/// Sends `messages` on a stream of their own, and again whenever that fails, until the future is dropped.
pub(crate) async fn keep_sending(endpoint: &Endpoint, peer: PeerId, messages: &[Message]) {
    loop {
        if let Ok(mut stream) = stream::open(endpoint, peer, GOSSIP).await {
            for message in messages {
                send(&mut stream, message.clone()).await;
            }
            // Dropping the stream would discard what the peer has not read yet.
            while let Ok(Some(_)) = stream.recv().await {}
        }
        tokio::time::sleep(RESEND_AFTER).await;
    }
}

/// Reads from every stream that members open to us.
pub(crate) async fn listen(mut incoming: Incoming, events: mpsc::Sender<Event>) {
    while let Some((peer, stream)) = incoming.next().await {
        tokio::spawn(read(peer, stream, events.clone()));
    }
}

async fn read(peer: PeerId, mut stream: FrameStream, events: mpsc::Sender<Event>) {
    let (reflections, mut reflected) = mpsc::channel(REFLECTIONS);
    if events.send(Event::Opened { peer, reflections }).await.is_err() {
        return;
    }
    loop {
        // Who is ending reads no more, but its farewell is still to be read. So it does not matter here whether something can be sent.
        tokio::select! {
            message = reflected.recv() => {
                // The driver lets go of what a former member has opened, which so finds out that it is a stranger now.
                let Some(message) = message else { return };
                send(&mut stream, message).await;
            }
            received = stream.recv() => match receive(peer, received, &events).await {
                Word::Told | Word::Answered => {}
                Word::Asked => {
                    send(&mut stream, Message::Answer).await;
                }
                Word::Nothing => return,
            },
        }
    }
}

/// Whether the stream can be used further.
async fn send(stream: &mut FrameStream, message: Message) -> bool {
    // Two that only write to each other would wait for ever.
    let sent = timeout(SEND_PATIENCE, stream.send(&Frame::new(Bytes::new(), message.encode()))).await;
    let Ok(sent) = sent else { return false };
    sent.inspect_err(|error| tracing::debug!(peer = %stream.peer(), %error, "a gossip stream failed")).is_ok()
}

/// Hands what was received to the driver, unless it is answered here.
async fn receive(peer: PeerId, received: Result<Option<Frame>, StreamError>, events: &mpsc::Sender<Event>) -> Word {
    let frame = match received {
        Ok(Some(frame)) => frame,
        Ok(None) => return Word::Nothing,
        Err(error) => {
            tracing::debug!(%peer, %error, "a gossip stream ended");
            return Word::Nothing;
        }
    };
    match Message::decode(frame.payload) {
        Ok(Message::Ask) => Word::Asked,
        Ok(Message::Answer) => Word::Answered,
        Ok(message) => {
            // A driver that is ending hears nothing more, but what is queued for this stream is still sent.
            let _ = events.send(Event::Message { peer, message }).await;
            Word::Told
        }
        Err(error) => {
            tracing::warn!(%peer, %error, "closed a gossip stream");
            Word::Nothing
        }
    }
}
