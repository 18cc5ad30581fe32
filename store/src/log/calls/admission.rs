//! Admission: whether a peer counts as a member, although this node's copy of the log may be behind.
//!
//! Membership is what the log says. A node that was away while the mesh changed may meet a leader it has never heard of;
//! refusing it would shut this node out for good. So an unknown peer is admitted on the word of a member that this node
//! knows, and that word holds for a few seconds. A node that has just joined, whose state is still empty, admits any peer
//! that knows the mesh's id.
//!
//! Invariant: the same stranger causes one round of questions at a time.

use crate::ids::{NodeId, Peer};
use crate::log::Log;
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RpcReply, RpcRequest};
use crate::runtime::{self, timeout};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the members have to answer.
const WORD_PATIENCE: Duration = Duration::from_secs(2);

pub(in crate::log) async fn admits(local: &LocalMember, peer: &Peer) -> bool {
    // One that is no member any more may vote still, and must be able to pass its vote on. A learner is to hear that it is none.
    if local.knows(peer) || local.has_voter(peer) || local.is_empty() {
        return true;
    }
    if let Some(word) = local.admissions.word(peer, runtime::now()) {
        return word;
    }
    // Until the answer is in, the same stranger causes no second round of questions.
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
    let word = timeout(WORD_PATIENCE, vouched).await.unwrap_or(false);
    local.admissions.remember(peer, runtime::now(), word);
    word
}

/// The members that could not return if this node left, because they may know none of the others that are `up`.
pub fn stranded_by_leaving(log: &Log, up: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let (local, state, own) = (&log.0, log.0.state.borrow().clone(), log.node_id());
    let staying = state.members.iter().filter(|(node, member)| **node != own && !member.leaving).map(|(node, _)| *node);
    // Ids are in the order of admission, so whoever knows a member also knows those before it.
    let Some(witness) = staying.clone().find(|node| up.contains(node)).filter(|node| *node > own) else {
        return Vec::new();
    };
    let admitted_by = local.admitted_by.borrow().get(&witness).copied().unwrap_or(u64::MAX);
    staying.filter(|node| *node < witness && local.recollection.of(local, *node).index < admitted_by).collect()
}
