//! Authorizes and dispatches incoming RPCs.
//!
//! The sender is the identity that the transport authenticated. Only members are served, as [`super::admission`]
//! determines, with two exceptions. A leader that has left the mesh may replicate until it is removed from the Raft
//! group, because otherwise no follower would learn of its departure. A former member may ask whether it is still a
//! voter.

use super::admission::admits;
use super::propose::accept;
use crate::ids::{NodeId, Peer};
use crate::log::local::LocalMember;
use crate::log::raft::chunks::Chunk;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{
    AppendReply, Candidacy, Envelope, RpcRefusal, RpcReply, RpcRequest, check_append, check_chunk, check_vote,
};
use crate::log::raft::types::{Operation, TypeConfig};
use crate::log::rollback::standing::Memory;
use crate::log::voting::elections::{self, credited};
use crate::log::voting::{attendance, handover};
use crate::runtime::{self, timeout};
use crate::state::Applied;
use coel_os::sync::lock;
use openraft::LogIdOptionExt;
use openraft::raft::{AppendEntriesRequest, AppendError, SnapshotResponse};
use std::time::Duration;

/// Timeout for asking the leader whether its snapshot extends this node's log.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::log) async fn handle(local: &LocalMember, from: &Peer, rpc: &[u8]) -> RpcReply {
    match check(local, from, rpc).await {
        Ok(request) => answer(local, from, request).await,
        Err(refusal) => {
            tracing::debug!(%from, %refusal, "refused an rpc");
            RpcReply::Refused(refusal)
        }
    }
}

async fn check(local: &LocalMember, from: &Peer, rpc: &[u8]) -> Result<RpcRequest, RpcRefusal> {
    let Envelope { mesh, to, request } = Envelope::decode(rpc)?;
    let ours = local.identity;
    if mesh != ours.mesh {
        return Err(RpcRefusal::OtherMesh { got: mesh, ours: ours.mesh });
    }
    if to != ours.node {
        return Err(RpcRefusal::OtherNode { got: to, ours: ours.node });
    }
    if !is_authorized(local, from, &request).await {
        return Err(RpcRefusal::NotAMember(mesh));
    }
    check_claimed_vote(local, from, &request)?;
    check_payload(&request)?;
    Ok(request)
}

async fn is_authorized(local: &LocalMember, from: &Peer, request: &RpcRequest) -> bool {
    match request {
        // Authorize membership queries from local state only. Querying other members about the sender could recurse
        // forever.
        RpcRequest::Knows(_) => local.knows(from),
        // A node that has just joined has no member list to check the sender against.
        RpcRequest::RollCall => local.replicates_with(from) || local.knows(from) || local.is_joining(),
        RpcRequest::Propose { .. } | RpcRequest::Update { .. } => admits(local, from).await,
        // A former member asks whether it is still a voter.
        RpcRequest::Recall(node) if local.is_former_member(*node) => true,
        _ => local.replicates_with(from) || admits(local, from).await,
    }
}

/// Refuses a Raft request whose vote has an implausible term, or is not the sender's own.
fn check_claimed_vote(local: &LocalMember, from: &Peer, request: &RpcRequest) -> Result<(), RpcRefusal> {
    let vote = match request {
        RpcRequest::Vote(request) => &request.vote,
        RpcRequest::Append(request) => &request.vote,
        RpcRequest::Snapshot(chunk) => chunk.vote(),
        _ => return Ok(()),
    };
    check_vote(vote, local.rollback.term())?;
    let node = vote.leader_id.node_id;
    if local.peer_of(node).is_some_and(|peer| peer != *from) {
        return Err(RpcRefusal::Nonsense(format!("the sender is not node {node}, which it claims to be")));
    }
    Ok(())
}

/// Refuses entries and snapshot chunks that openraft cannot be given safely.
fn check_payload(request: &RpcRequest) -> Result<(), RpcRefusal> {
    match request {
        RpcRequest::Append(request) => check_append(request),
        RpcRequest::Snapshot(chunk) => check_chunk(chunk),
        _ => Ok(()),
    }
}

async fn answer(local: &LocalMember, from: &Peer, request: RpcRequest) -> RpcReply {
    let full = local.full_disk();
    if let (Some(full), RpcRequest::Vote(_) | RpcRequest::Append(_) | RpcRequest::Snapshot(_)) = (&full, &request) {
        return RpcReply::Failed(full.to_string());
    }
    match request {
        // After a rollback, this node may have forgotten an earlier vote.
        RpcRequest::Vote(_) if !local.rollback.may_vote() => unconfirmed_reply(),
        RpcRequest::Append(request) if !local.rollback.may_follow(local, request.vote.leader_id.term) => {
            unconfirmed_reply()
        }
        RpcRequest::Append(request) if is_contradicted(local, &request) => diverged_reply(),
        RpcRequest::Vote(request) => vote(local, request).await,
        RpcRequest::Append(request) => append(local, request).await,
        RpcRequest::PreVote { last } => {
            let last = credited(local, last).await;
            RpcReply::PreVote(full.is_none() && local.rollback.may_vote() && local.elections.grants(local, last))
        }
        RpcRequest::Recall(node) => RpcReply::Recalls(memory_of(local, from, node)),
        RpcRequest::Snapshot(chunk) if !local.rollback.may_follow(local, chunk.vote().leader_id.term) => {
            unconfirmed_reply()
        }
        // A snapshot's last entry is both the only entry that it names and a committed one.
        RpcRequest::Snapshot(chunk) if local.is_contradicted(chunk.vote(), chunk.covers(), chunk.covers()) => {
            diverged_reply()
        }
        RpcRequest::Snapshot(chunk) if chunk.is_last() && !extends_applied_log(local, from, &chunk).await => {
            diverged_reply()
        }
        RpcRequest::Snapshot(chunk) => install(local, chunk).await,
        RpcRequest::Compare(theirs) => RpcReply::Compared(local.rollback.compared(local, from, theirs)),
        RpcRequest::Propose { command, wait_ms } => accept(local, from, Operation::Command(command), wait_ms).await,
        RpcRequest::Update { update, wait_ms } => accept(local, from, Operation::Update(update), wait_ms).await,
        RpcRequest::Knows(peer) => RpcReply::Knows(local.knows(&peer)),
        RpcRequest::RollCall => {
            let asker = local.state.borrow().node_of(from);
            RpcReply::Present(attendance::reply(local, asker))
        }
        RpcRequest::Release => RpcReply::Released(handover::release(local).await),
    }
}

async fn vote(local: &LocalMember, mut request: Candidacy) -> RpcReply {
    request.last_log_id = credited(local, request.last_log_id).await;
    let started = runtime::now();
    match elections::vote(local, request).await {
        Ok(response) => {
            if response.vote_granted {
                local.elections.voted(local, runtime::now() - started);
            }
            RpcReply::Vote(response)
        }
        Err(error) => RpcReply::Failed(error.to_string()),
    }
}

async fn append(local: &LocalMember, request: AppendEntriesRequest<TypeConfig>) -> RpcReply {
    // Reset the election timer before handling the request. It may wait behind several fsyncs, and that delay must not
    // trigger an election.
    let is_current = request.vote >= local.raft.metrics().borrow().vote;
    if is_current {
        lock(&local.links).heard(request.vote.leader_id.node_id, runtime::now());
        local.elections.leader_heard(local);
    }
    let reply = match local.raft.append_entries(request).await {
        Ok(Ok(_)) => AppendReply::Success,
        Ok(Err(AppendError::Conflict { .. })) => AppendReply::Conflict,
        Ok(Err(AppendError::HigherVote(ours))) => return RpcReply::Append(AppendReply::HigherVote(ours)),
        Err(error) => return RpcReply::Failed(error.to_string()),
    };
    local.elections.leader_heard(local);
    RpcReply::Append(reply)
}

/// This node's record of `node`, for the rollback detection of the member `from`.
fn memory_of(local: &LocalMember, from: &Peer, node: NodeId) -> Memory {
    // Hold one watch borrow at a time, so that readers of the state and of the metrics cannot block each other.
    let durable = local.rollback.of(local, node);
    let known_as = local.state.borrow().node_of(from);
    let votes = local.voters.borrow().contains(&node);
    let electors = local.electors();
    let may_vote = local.rollback.may_vote();
    Memory { durable, known_as, votes, may_vote, electors }
}

/// The reply of a node that has not ruled out a rollback, and so cannot trust its stored vote.
fn unconfirmed_reply() -> RpcReply {
    RpcReply::Failed("this node has not yet ruled out a rollback of its log".into())
}

fn is_contradicted(local: &LocalMember, request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let named = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
    local.is_contradicted(&request.vote, named, request.leader_commit)
}

/// The reply to a leader whose log has diverged. Applied entries must never be replaced: openraft panics if they are.
fn diverged_reply() -> RpcReply {
    RpcReply::Failed("this node has applied conflicting entries".into())
}

/// Whether the leader's snapshot extends the entries that this node has applied. The snapshot's log id cannot show
/// that, and installing it is irreversible, so this asks the leader.
async fn extends_applied_log(local: &LocalMember, from: &Peer, chunk: &Chunk) -> bool {
    let applied = local.state.borrow().applied;
    let leader = chunk.vote().leader_id.node_id;
    // There is nothing to lose if no entry is applied, or if the snapshot is not ahead and so is not installed.
    if applied == Applied::default() || chunk.covers().is_none_or(|covered| covered.index <= applied.index) {
        return true;
    }
    let question = call(&*local.transport, local.identity.mesh, leader, from.clone(), RpcRequest::Compare(applied));
    match timeout(COMPARE_TIMEOUT, question).await {
        Ok(Ok(RpcReply::Compared(found))) => local.rollback.may_replace(local, leader, applied, found),
        // The leader will resend the snapshot.
        _ => false,
    }
}

/// Collects a leader's chunk, and installs the snapshot once it is complete. A stale leader gets the higher vote back.
async fn install(local: &LocalMember, chunk: Chunk) -> RpcReply {
    let vote = *chunk.vote();
    let position = local.raft.with_raft_state(|state| (*state.vote_ref(), state.local_committed().copied()));
    let (ours, committed) = match position.await {
        Ok(position) => position,
        Err(error) => return RpcReply::Failed(error.to_string()),
    };
    if ours > vote {
        return RpcReply::Snapshot(SnapshotResponse::new(ours));
    }
    // A later entry has a higher index, unless the logs have diverged.
    if chunk.covers() > committed && chunk.covers().index() <= committed.index() {
        return diverged_reply();
    }
    let assembled = lock(&local.incoming_snapshot).add(chunk);
    let response = match assembled {
        Ok(None) => SnapshotResponse::new(ours),
        Ok(Some(snapshot)) => match local.raft.install_full_snapshot(vote, snapshot).await {
            Ok(response) => response,
            Err(error) => return RpcReply::Failed(error.to_string()),
        },
        Err(gap) => return RpcReply::SnapshotRestart(gap),
    };
    if response.vote == vote {
        local.elections.leader_heard(local);
    }
    RpcReply::Snapshot(response)
}
