//! Decides whether a peer is a member, even if this node's copy of the log is stale.
//!
//! After being offline, a node may be contacted by a leader that joined in the meantime, and rejecting that leader
//! would lock the node out permanently. An unknown peer is therefore admitted if a known member confirms its
//! membership, and the result is cached for a few seconds. A node that has not applied its own admission yet admits
//! any peer that knows the mesh id, because the leader may be missing from the part of the log that it has.
//!
//! Invariant: each unknown peer triggers at most one round of queries at a time.

use crate::ids::{NodeId, Peer};
use crate::log::Log;
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RpcReply, RpcRequest};
use crate::runtime::{self, timeout};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::time::Duration;

/// Timeout for the members' replies to a membership query.
const MEMBERSHIP_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

pub(in crate::log) async fn admits(local: &LocalMember, peer: &Peer) -> bool {
    // A removed member may still be a voter, and must be able to hand over its vote. A removed learner is refused, so
    // that it learns of its removal.
    if local.knows(peer) || local.has_voter(peer) || local.is_joining() {
        return true;
    }
    if let Some(verdict) = local.admissions.verdict(peer, runtime::now()) {
        return verdict;
    }
    // Cache a rejection first, so that this peer triggers no second round while the query runs.
    local.admissions.remember(peer, runtime::now(), false);
    let witnesses: Vec<(NodeId, Peer)> = {
        let state = local.state.borrow();
        let others = state.members.iter().filter(|(node, _)| **node != local.identity.node);
        others.map(|(node, member)| (*node, member.peer.clone())).collect()
    };
    let mesh = local.identity.mesh;
    let mut answers: FuturesUnordered<_> = witnesses
        .into_iter()
        .map(|(node, witness)| call(&*local.transport, mesh, node, witness, RpcRequest::Knows(peer.clone())))
        .collect();
    let vouched = async {
        while let Some(answer) = answers.next().await {
            if matches!(answer, Ok(RpcReply::Knows(true))) {
                return true;
            }
        }
        false
    };
    let verdict = timeout(MEMBERSHIP_QUERY_TIMEOUT, vouched).await.unwrap_or(false);
    local.admissions.remember(peer, runtime::now(), verdict);
    verdict
}

/// The members that could not reconnect if this node left, because they may not know any of the other members that are
/// `up`.
pub fn stranded_by_leaving(log: &Log, up: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let local = &log.0;
    let state = local.state.borrow().clone();
    let own = log.node_id();
    let staying = state.members.iter().filter(|(node, member)| **node != own && !member.leaving).map(|(node, _)| *node);
    // Ids are assigned in admission order, so a node that knows a member also knows all earlier ones.
    let earliest_up = staying.clone().find(|node| up.contains(node));
    let Some(witness) = earliest_up.filter(|node| *node > own) else { return Vec::new() };
    let admitted_by = local.rollback.note_admission(local, witness);
    staying.filter(|node| *node < witness && local.rollback.of(local, *node).index < admitted_by).collect()
}
