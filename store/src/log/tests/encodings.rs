//! Pins the bytes of Raft's own data, as releases store and send it. Changing them requires a new format or protocol.

use crate::cbor;
use crate::ids::{NodeId, Peer};
use crate::log::raft::chunks::{Assembly, split};
use crate::log::raft::rpc::{AppendReply, Candidacy, RpcReply, RpcRequest};
use crate::log::raft::types::{
    Entry, LogId, Membership, Payload, RaftNode, Snapshot, SnapshotHeader, SnapshotMeta, StoredMembership, Vote,
    entry_id,
};
use crate::state::command::Command;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

const LOG_ID: &[u8] = b"\xa2\x69leader_id\xa2\x64term\x03\x67node_id\x02\x65index\x11";
const VOTE: &[u8] = b"\xa2\x69leader_id\xa2\x64term\x03\x67node_id\x02\x69committed\xf5";
const MEMBERSHIP: &[u8] = b"\xa2\x67configs\x81\x81\x01\x65nodes\xa2\x01\xa1\x64peer\x41\x07\x02\xa1\x64peer\x41\x08";

fn log_id() -> LogId {
    entry_id(3, NodeId(2), 17)
}

fn vote() -> Vote {
    Vote::new_committed(3, NodeId(2))
}

/// One voter and one learner.
fn membership() -> Membership {
    let nodes = [(1, 7), (2, 8)].map(|(node, peer)| (NodeId(node), RaftNode { peer: Peer(vec![peer]) }));
    Membership::new(vec![BTreeSet::from([NodeId(1)])], BTreeMap::from(nodes)).unwrap()
}

fn meta() -> SnapshotMeta {
    SnapshotMeta { last_log_id: Some(log_id()), last_membership: StoredMembership::new(Some(log_id()), membership()) }
}

fn join(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

fn header_bytes() -> Vec<u8> {
    let group = join(&[b"\xa2\x66log_id", LOG_ID, b"\x6amembership", MEMBERSHIP]);
    join(&[b"\xa3\x6blast_log_id", LOG_ID, b"\x6flast_membership", &group, b"\x6bsnapshot_id\x68T3-N2-17"])
}

/// Checks that `value` is encoded as the concatenated `parts`, and that these decode without loss.
#[track_caller]
fn pin<T: Serialize + DeserializeOwned>(value: T, parts: &[&[u8]]) {
    let bytes = join(parts);
    assert_eq!(cbor::to_vec(&value).unwrap(), bytes);
    let decoded: T = cbor::from_slice(&bytes, bytes.len()).unwrap();
    assert_eq!(cbor::to_vec(&decoded).unwrap(), bytes);
}

#[test]
fn stored_values_keep_their_bytes() {
    pin(log_id(), &[LOG_ID]);
    pin(vote(), &[VOTE]);
    pin(SnapshotHeader::from(meta()), &[&header_bytes()]);
    let entry = |payload| Entry::new(log_id(), payload, None);
    pin(entry(Payload::Blank), &[b"\xa2\x66log_id", LOG_ID, b"\x64body\x48\x82\x65Blank\xf6"]);
    pin(
        entry(Payload::Membership(membership())),
        &[b"\xa2\x66log_id", LOG_ID, b"\x64body\x58\x33\x82\xa1\x6aMembership", MEMBERSHIP, b"\xf6"],
    );
}

#[test]
fn entries_of_format_1_decode_without_an_author_and_are_forwarded_unchanged() {
    for (encoded, payload) in [
        (join(&[b"\x65Blank"]), Payload::Blank),
        (join(&[b"\xa1\x66Normal\xa1\x65Leave\xa1\x64node\x04"]), Payload::Normal(Command::Leave { node: NodeId(4) })),
        (join(&[b"\xa1\x6aMembership", MEMBERSHIP]), Payload::Membership(membership())),
    ] {
        let bytes = join(&[b"\xa2\x66log_id", LOG_ID, b"\x67payload", &encoded]);
        let entry: Entry = cbor::from_slice(&bytes, bytes.len()).unwrap();
        assert_eq!((entry.log_id, &entry.payload, entry.origin(), entry.body()), (log_id(), &payload, None, None));
        pin(entry, &[&bytes]);
    }
}

#[test]
fn requests_keep_their_bytes() {
    pin(
        RpcRequest::Vote(Candidacy { vote: vote(), last_log_id: Some(log_id()) }),
        &[b"\xa1\x64Vote\xa2\x64vote", VOTE, b"\x6blast_log_id", LOG_ID],
    );
    let entry = Entry::new(log_id(), Payload::Blank, None);
    let entry_bytes = cbor::to_vec(&entry).unwrap();
    pin(
        RpcRequest::Append(AppendEntriesRequest {
            vote: vote(),
            prev_log_id: None,
            entries: vec![entry],
            leader_commit: None,
        }),
        &[
            b"\xa1\x61A\xa4\x64vote",
            VOTE,
            b"\x6bprev_log_id\xf6\x67entries\x81",
            &entry_bytes,
            b"\x6dleader_commit\xf6",
        ],
    );
    let chunk = split(vote(), Snapshot { meta: meta(), snapshot: vec![9] }).next().unwrap();
    pin(
        RpcRequest::Snapshot(chunk),
        &[
            b"\xa1\x68Snapshot\xa5\x64vote",
            VOTE,
            b"\x64meta",
            &header_bytes(),
            b"\x66offset\x00\x64data\x41\x09\x64done\xf5",
        ],
    );
}

#[test]
fn replies_keep_their_bytes() {
    pin(
        RpcReply::Vote(VoteResponse { vote: vote(), vote_granted: true, last_log_id: None }),
        &[b"\xa1\x64Vote\xa3\x64vote", VOTE, b"\x6cvote_granted\xf5\x6blast_log_id\xf6"],
    );
    pin(RpcReply::Append(AppendReply::Success), &[b"\xa1\x66Append\x67Success"]);
    pin(RpcReply::Append(AppendReply::Conflict), &[b"\xa1\x66Append\x68Conflict"]);
    pin(RpcReply::Append(AppendReply::HigherVote(vote())), &[b"\xa1\x66Append\xa1\x6aHigherVote", VOTE]);
    pin(RpcReply::Snapshot(SnapshotResponse::new(vote())), &[b"\xa1\x68Snapshot\xa1\x64vote", VOTE]);
    let second = split(vote(), Snapshot { meta: meta(), snapshot: vec![9; 2 << 20] }).nth(1).unwrap();
    pin(
        RpcReply::SnapshotRestart(Assembly::default().add(second).unwrap_err()),
        &[
            b"\xa1\x6fSnapshotRestart\xa2\x66expect\xa2\x62id\x68T3-N2-17\x66offset\x00",
            b"\x63got\xa2\x62id\x68T3-N2-17\x66offset\x1a\x00\x10\x00\x00",
        ],
    );
}
