//! Sends an opaque request to every member and collects the replies.
//!
//! Members that do not reply in time are left out, and do not affect the other replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coel_gossip::{Frame, Incoming, PeerId, Protocol};
use coel_store::{ModelId, NodeId};
use futures::future::join_all;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::starting;
use crate::mesh::MeshView;
use crate::util::ids;

/// Maximum concurrent requests served per protocol.
const CONCURRENT_MAX: usize = 8;
/// Timeout for sending a reply.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries every other member that is not down. `deadline` includes the wait for a member that is still starting.
pub async fn ask(
    view: &MeshView,
    protocol: Protocol,
    question: impl Fn(NodeId) -> Bytes,
    deadline: Duration,
) -> BTreeMap<NodeId, Bytes> {
    ask_frames(view, protocol, move |node| Frame::new(Bytes::new(), question(node)), deadline).await
}

/// Like [`ask`], with the whole frame of each question.
pub(crate) async fn ask_frames(
    view: &MeshView,
    protocol: Protocol,
    question: impl Fn(NodeId) -> Frame,
    deadline: Duration,
) -> BTreeMap<NodeId, Bytes> {
    ask_some(view, protocol, move |node| Some(question(node)), deadline).await
}

/// Like [`ask_frames`], but skips the members for which there is no question.
pub(crate) async fn ask_some(
    view: &MeshView,
    protocol: Protocol,
    question: impl Fn(NodeId) -> Option<Frame>,
    deadline: Duration,
) -> BTreeMap<NodeId, Bytes> {
    let state = view.mesh();
    let down = view.down();
    let others = state.members.iter().filter(|(node, _)| **node != view.node() && !down.contains(node));
    let asked = others.filter_map(|(&node, member)| Some((node, ids::peer_id(&member.peer)?, question(node)?)));
    let requests = asked.map(|(node, peer, question)| async move {
        let request = starting::request(view.gossip(), peer, protocol, question, deadline);
        let reply = timeout(deadline, request).await.ok()?.ok()?;
        Some((node, reply.payload))
    });
    join_all(requests).await.into_iter().flatten().collect()
}

/// Serves requests until the swarm stops.
pub async fn serve<A: Future<Output = Vec<u8>> + Send>(
    incoming: Incoming,
    answer: impl Fn(Bytes) -> A + Clone + Send + Sync + 'static,
) {
    serve_frames(incoming, move |_, question| answer(question.payload)).await;
}

/// The header of a frame that concerns `model`.
pub(crate) fn model_header(model: ModelId) -> Bytes {
    Bytes::copy_from_slice(&model.0)
}

/// The model that a [header](model_header) names.
pub(crate) fn model_of(frame: &Frame) -> Option<ModelId> {
    frame.header.as_ref().try_into().ok().map(ModelId)
}

/// Like [`serve`], and gives `answer` the sender and the whole frame.
pub(crate) async fn serve_frames<A: Future<Output = Vec<u8>> + Send>(
    mut incoming: Incoming,
    answer: impl Fn(PeerId, Frame) -> A + Clone + Send + Sync + 'static,
) {
    let permits = Arc::new(Semaphore::new(CONCURRENT_MAX));
    while let Some((peer, mut stream)) = incoming.next().await {
        let permits = permits.clone();
        let answer = answer.clone();
        tokio::spawn(async move {
            // An idle stream stays open between requests without holding a permit.
            while let Ok(Some(question)) = stream.recv().await {
                let Ok(_permit) = permits.acquire().await else { break };
                let payload = answer(peer, question).await.into();
                let reply = Frame { header: Bytes::new(), payload };
                if !matches!(timeout(SEND_TIMEOUT, stream.send(&reply)).await, Ok(Ok(()))) {
                    break;
                }
            }
        });
    }
}
