//! The stage streams between this node and its peers.
//!
//! There is one persistent outgoing stream for each peer and loaded model. Streams are one-way, so each peer opens its
//! own stream to this node. A link never retransmits: when it breaks, its queue is dropped and the state machines are
//! notified. The next message opens a new link.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use coel_gossip::{Frame, FrameStream, Incoming, OpenError, PeerId, StreamError};
use coel_os::sync::lock;
use coel_pipeline::{ANNEXES_MAX, Body, Message, WireError, read_frame, write_frame};
use coel_store::{ModelId, NodeId};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::outbox::Outbox;
use super::{PROTOCOL, Stages};
use crate::mesh::ModelView;
use crate::mesh::rpc::fan_out::{model_header, model_of};
use crate::util::ids;

/// The timeout for a new stream's first frame, which names its model.
pub(super) const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The header of a frame that only lets the receiver measure the link. It is not a valid annex.
const PROBE_HEADER: &[u8] = b"probe";
const PROBE_BYTES: usize = 128 << 10;

/// A failure of a stream to or from a peer. A new stream may succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("not a member")]
    NotMember,
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Malformed(#[from] WireError),
    #[error("the send queue overflowed")]
    Overflowed,
    /// The peer closed a one-way stream.
    #[error("the peer closed it")]
    Closed,
    /// The peer closed the stream before the end of its reply.
    #[error("it closed the stream")]
    Unanswered,
}

/// The peer id of a member.
pub(super) fn peer_of(view: &ModelView, node: NodeId) -> Option<PeerId> {
    view.mesh().members.get(&node).and_then(|member| ids::peer_id(&member.peer))
}

/// The outgoing stream to one peer. Dropping it resets the stream.
pub(super) struct Link {
    queue: Arc<Queue>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Queue {
    outbox: Mutex<Outbox>,
    filled: Notify,
    overflowed: Notify,
}

impl Queue {
    fn outbox(&self) -> MutexGuard<'_, Outbox> {
        lock(&self.outbox)
    }
}

impl Link {
    pub fn open(stages: &Stages, node: NodeId) -> Self {
        let stages = stages.clone();
        let queue = Arc::<Queue>::default();
        let task_queue = queue.clone();
        let task = tokio::spawn(async move {
            let error = tokio::select! {
                biased;
                () = task_queue.overflowed.notified() => LinkError::Overflowed,
                Err(error) = write(&stages, node, &task_queue) => error,
            };
            debug!(%node, error = error.to_string(), "a stage link ended");
            stages.switchboard().link_broken(node);
        });
        Self { queue, _task: AbortOnDropHandle::new(task) }
    }

    pub fn queued_bytes(&self) -> usize {
        self.queue.outbox().bytes()
    }

    pub fn send(&self, message: Message) {
        let is_queued = self.queue.outbox().push(message);
        if is_queued {
            self.queue.filled.notify_one();
        } else {
            self.queue.overflowed.notify_one();
        }
    }
}

/// Sends what is queued, until that fails.
async fn write(stages: &Stages, node: NodeId, queue: &Queue) -> Result<Infallible, LinkError> {
    let view = &stages.0.node.view;
    let peer = peer_of(view, node).ok_or(LinkError::NotMember)?;
    let mut stream = view.gossip().open(peer, PROTOCOL).await?;
    stream.send(&Frame::new(model_header(view.id()), Bytes::new())).await?;
    let mut is_probed = false;
    let error = loop {
        let messages = queue.outbox().take();
        if messages.is_empty() {
            tokio::select! {
                biased;
                () = queue.filled.notified() => continue,
                // The peer never writes, so `recv` returns only when the stream has ended.
                ended = stream.recv() => break ended.err().map_or(LinkError::Closed, LinkError::Stream),
            }
        }
        let needs_speed = |message: &Message| matches!(&message.body, Body::Open(open) if open.needs_link_speed());
        if !is_probed && messages.iter().any(needs_speed) {
            is_probed = true;
            if let Err(error) = stream.send(&Frame::new(PROBE_HEADER, vec![0; PROBE_BYTES])).await {
                break error.into();
            }
        }
        if let Err(error) = send(stages, &mut stream, &messages).await {
            break error;
        }
    };
    view.gossip().doubt(peer);
    Err(error)
}

/// Sends `messages` in a frame's payload, and their annexes in the frame's header. Uses several frames only if the
/// annexes do not fit one header.
async fn send(stages: &Stages, stream: &mut FrameStream, messages: &[Message]) -> Result<(), LinkError> {
    for messages in messages.chunks(ANNEXES_MAX) {
        let (header, payload) = write_frame(messages);
        stages.0.node.metrics.stage.bytes_sent.inc_by((header.len() + payload.len()) as u64);
        stages.0.node.metrics.traffic.note(payload.len() as u64);
        let _priority_over_uploads = stages.0.uploads.get().map(|uploads| uploads.yield_to_call());
        stream.send(&Frame::new(header, payload)).await?;
    }
    Ok(())
}

/// Accepts members' streams until the swarm stops. `find` returns the stages of the model that a stream names.
pub(crate) async fn accept(mut incoming: Incoming, find: impl Fn(ModelId) -> Option<Stages> + Clone + Send + 'static) {
    let mut readers = JoinSet::new();
    while let Some((peer, stream)) = incoming.next().await {
        // Reap the readers that have ended.
        while readers.try_join_next().is_some() {}
        readers.spawn(serve(peer, stream, find.clone()));
    }
}

/// Reads one incoming stream. If this node's log lacks the sender or the model, the stream is dropped and the sender
/// retries.
async fn serve(peer: PeerId, mut stream: FrameStream, find: impl Fn(ModelId) -> Option<Stages>) -> Option<()> {
    let first = timeout(HEADER_TIMEOUT, stream.recv()).await.ok()?.ok()??;
    let stages = find(model_of(&first)?)?;
    let node = stages.0.node.view.mesh().node_of(&ids::peer_key(peer))?;
    if let Err(error) = stages.0.stopped.run_until_cancelled(read(&stages, node, stream)).await? {
        debug!(%node, error = error.to_string(), "a stage stream ended");
    }
    stages.switchboard().replies_lost(node);
    Some(())
}

async fn read(stages: &Stages, node: NodeId, mut stream: FrameStream) -> Result<(), LinkError> {
    while let Some(frame) = stream.recv().await? {
        if frame.header == PROBE_HEADER {
            continue;
        }
        stages.0.node.metrics.stage.bytes_received.inc_by((frame.header.len() + frame.payload.len()) as u64);
        stages.0.node.metrics.traffic.note(frame.payload.len() as u64);
        for message in read_frame(&frame.header, &frame.payload)? {
            stages.switchboard().receive(node, message);
            tokio::task::consume_budget().await;
        }
    }
    Ok(())
}
