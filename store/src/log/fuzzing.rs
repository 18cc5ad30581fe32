//! The log's calls for fuzzers and their tests, which see no more of them than bytes.
//!
//! Owns nothing. Invariant: what a function accepts was checked as [`calls`](super::calls) checks it.

use openraft::CommittedLeaderId;
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, VoteRequest};

use super::raft::rpc::{Envelope, RpcReply, RpcRequest, check_append, check_vote};
use super::raft::state_machine;
use super::raft::types::{Entry, LogId, Vote};
use crate::ids::{MeshId, NodeId, Peer};
use crate::state::State;
use crate::state::command::Command;

/// Whether a member's call is sound.
pub fn accepts_call(bytes: &[u8]) -> bool {
    let Ok(Envelope { request, .. }) = Envelope::decode(bytes) else { return false };
    match &request {
        RpcRequest::Append(request) => check_append(request).is_ok() && check_vote(&request.vote, 1).is_ok(),
        RpcRequest::Vote(request) => check_vote(&request.vote, 1).is_ok(),
        _ => true,
    }
}

/// Whether a member's reply is one.
pub fn accepts_reply(bytes: &[u8]) -> bool {
    RpcReply::decode(bytes).is_ok()
}

/// Whether a leader's snapshot is one.
pub fn accepts_snapshot(bytes: &[u8]) -> bool {
    state_machine::contents(bytes, None).is_ok()
}

/// Some calls.
pub fn calls() -> Vec<Vec<u8>> {
    let place = |index| LogId::new(CommittedLeaderId::new(1, NodeId(1)), index);
    let vote = Vote::new_committed(1, NodeId(1));
    let leave = Command::Leave { node: NodeId(3) };
    let entries = vec![
        Entry::new_blank(place(5)),
        Entry::new(place(6), super::raft::types::Payload::Normal(leave.clone()), None),
    ];
    let append = AppendEntriesRequest { vote, prev_log_id: Some(place(4)), entries, leader_commit: Some(place(5)) };
    let requests = [
        RpcRequest::Append(append),
        RpcRequest::Vote(VoteRequest::new(Vote::new(2, NodeId(2)), Some(place(6)))),
        RpcRequest::Propose { command: leave, wait_ms: 7 },
        RpcRequest::PreVote { last: Some(place(6)) },
        RpcRequest::Knows(Peer(vec![7; 38])),
    ];
    let sent = |request| Envelope { mesh: MeshId([1; 16]), to: NodeId(2), request }.encode().unwrap_or_default();
    requests.map(sent).into()
}

/// Some replies.
pub fn replies() -> Vec<Vec<u8>> {
    [RpcReply::PreVote(true), RpcReply::NotLeader(Some((NodeId(1), Peer(vec![7; 38])))), RpcReply::Failed("why".into())]
        .map(|reply| reply.encode())
        .into()
}

/// Some snapshots.
pub fn snapshots() -> Vec<Vec<u8>> {
    vec![state_machine::snapshot_bytes(&State::default(), &Default::default()).unwrap_or_default()]
}
