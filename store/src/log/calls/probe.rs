//! Finds out which members respond right now.
//!
//! The caller's timeout is based on a round-trip estimate that can be minutes old. The wait is extended only if the
//! log's own traffic shows that a link is slower, so dead members are still detected within the timeout.

use crate::ids::NodeId;
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RollReply, RpcReply, RpcRequest};
use crate::log::voting::attendance;
use crate::runtime::{self, timeout_at};
use coel_os::sync::lock;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum extension of the timeout. By then gossip has declared a silent member down.
const EXTENSION_MAX: Duration = Duration::from_secs(4);

/// Probes `nodes` and returns the replies. This node always counts as responding.
pub(in crate::log) async fn roll_call(
    local: &LocalMember,
    nodes: &BTreeSet<NodeId>,
    timeout: Duration,
) -> BTreeMap<NodeId, RollReply> {
    let mut answered = BTreeMap::new();
    let mut pending = nodes.clone();
    if pending.remove(&local.identity.node) {
        answered.insert(local.identity.node, attendance::reply(local, None));
    }
    let probe = |&node: &NodeId| {
        let peer = local.peer_of(node)?;
        Some(async move {
            let reply = call(&*local.transport, local.identity.mesh, node, peer, RpcRequest::RollCall).await;
            (node, reply)
        })
    };
    let mut replies: FuturesUnordered<_> = pending.iter().filter_map(probe).collect();
    // On a slow link, heartbeats can be a little over two periods apart.
    let is_heard = |node: &NodeId| lock(&local.links).is_heard(*node, 3 * local.timing.heartbeat(), runtime::now());
    let started = runtime::now();
    let mut until = started + timeout;
    let limit = started + timeout + EXTENSION_MAX;
    loop {
        match timeout_at(until.min(limit), replies.next()).await {
            Ok(Some((node, reply))) => {
                pending.remove(&node);
                if let Ok(reply) = reply {
                    let roll_reply = match reply {
                        RpcReply::Present(present) => present,
                        // Any other reply, such as a refusal, shows only that the node is running.
                        _ => RollReply::default(),
                    };
                    answered.insert(node, roll_reply);
                    // Extend the wait: the other members may have the same latency, and may also need to open a stream.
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
