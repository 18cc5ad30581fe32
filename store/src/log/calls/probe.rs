//! Finds out which members respond right now.
//!
//! The caller's timeout rests on a round-trip estimate that can be minutes old. So the wait is extended when the log's own traffic shows
//! that a link is slower, and only then: dead members are still detected within the timeout.

use crate::ids::NodeId;
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::RpcRequest;
use crate::runtime::{self, timeout_at};
use crate::sync::lock;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::time::Duration;

/// By then gossip has judged a silent member.
const EXTENSION_MAX: Duration = Duration::from_secs(4);

/// Those of `nodes` that respond. This node always does.
pub(in crate::log) async fn answering(
    local: &LocalMember,
    nodes: &BTreeSet<NodeId>,
    timeout: Duration,
) -> BTreeSet<NodeId> {
    let (mut answered, mut pending): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
        nodes.iter().partition(|node| **node == local.identity.node);
    let probe = |&node: &NodeId| {
        let peer = local.peer_of(node)?;
        let request = RpcRequest::Knows(peer.clone());
        // Any reply will do.
        Some(async move { (node, call(&*local.transport, local.identity.mesh, node, peer, request).await.is_ok()) })
    };
    let mut replies: FuturesUnordered<_> = pending.iter().filter_map(probe).collect();
    // On a slow link, heartbeats can be a little over two periods apart.
    let is_heard = |node: &NodeId| lock(&local.links).is_heard(*node, 3 * local.timing.heartbeat(), runtime::now());
    let started = runtime::now();
    let (mut until, limit) = (started + timeout, started + timeout + EXTENSION_MAX);
    loop {
        match timeout_at(until.min(limit), replies.next()).await {
            Ok(Some((node, has_replied))) => {
                pending.remove(&node);
                if has_replied {
                    answered.insert(node);
                    // The others may be as far away, and need a new stream.
                    until = until.max(started + 2 * (runtime::now() - started));
                }
            }
            Err(_) if until < limit && pending.iter().any(is_heard) => {
                until += local.timing.heartbeat();
            }
            Ok(None) | Err(_) => return answered,
        }
    }
}
