//! Carries Raft RPCs over gossip's pooled streams.
//!
//! No RPC is sent until gossip has confirmed that no other process runs with this node's identity. Two such processes
//! would have separate logs but vote as the same member, which breaks Raft's safety.

use std::time::Duration;

use bytes::Bytes;
use coel_gossip::{Frame, Handle, Incoming, Protocol};
use coel_store::{Log, NodeId, Peer, Transport, Unreachable};
use futures::FutureExt;
use futures::future::BoxFuture;
use tracing::debug;

use crate::util::beat;
use crate::util::ids;

/// The protocol for Raft RPCs. They carry log entries and snapshots, whose sizes the store limits.
pub const PROTOCOL: Protocol = Protocol::new("/coel/raft/1", 16 << 20);

/// A call may take this long plus a second per KiB. This is only a backstop: the log has shorter timeouts for every
/// call.
const DEADLINE: Duration = Duration::from_secs(60);

/// [`Transport`] on gossip.
pub(crate) struct RaftNetwork(pub Handle);

impl Transport for RaftNetwork {
    fn call(&self, to: Peer, target: NodeId, rpc: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        let gossip = self.0.clone();
        async move {
            let unreachable = |why: String| Unreachable(format!("node {target}: {why}"));
            let peer = ids::peer_id(&to).ok_or_else(|| unreachable("its peer id is malformed".into()))?;
            // A node on a copied data folder must not send RPCs under the original's identity.
            gossip.confirmed().await.map_err(|duplicate| unreachable(duplicate.to_string()))?;
            let deadline = DEADLINE + Duration::from_secs(rpc.len() as u64 >> 10);
            let frame = Frame { header: Bytes::new(), payload: rpc.into() };
            beat::expect_reply();
            let reply = gossip.request(peer, PROTOCOL, frame, deadline).await;
            reply.map(|frame| frame.payload.to_vec()).map_err(|error| unreachable(error.to_string()))
        }
        .boxed()
    }
}

/// Serves other members' Raft RPCs until the swarm stops.
///
/// Each stream has its own task; gossip bounds the streams per member. The stream's authenticated identity is passed
/// with every call, and becomes the author of the member's proposals.
pub(crate) async fn serve(mut incoming: Incoming, log: Log) {
    while let Some((peer, mut stream)) = incoming.next().await {
        let log = log.clone();
        tokio::spawn(async move {
            while let Ok(Some(frame)) = stream.recv().await {
                let answer = log.handle(ids::peer_key(peer), frame.payload.to_vec()).await;
                if *log.leader().borrow() != Some(log.node_id()) {
                    beat::follow();
                }
                let frame = Frame { header: Bytes::new(), payload: answer.into() };
                if let Err(error) = stream.send(&frame).await {
                    debug!(%peer, %error, "raft stream ended");
                    break;
                }
            }
        });
    }
}
