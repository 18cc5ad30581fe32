//! Wire format of the log's RPCs, which `Transport::call` carries and `Log::handle` serves.
//!
//! A request is a version byte and a CBOR envelope around an [`RpcRequest`]. The envelope names the target mesh and
//! node, so a misdirected call gets a specific refusal. A reply is a version byte and an [`RpcReply`]. Proposals carry
//! no author, because the receiver authenticates the sender.
//!
//! Invariant: decoding never panics. The length is checked first, and every fault is a typed error.

use super::chunks::{Chunk, Gap};
use super::state_machine::SNAPSHOT_BYTES_MAX;
use super::types::{LogId, TypeConfig, Vote};
use crate::cbor::{self, CborError};
use crate::ids::{MeshId, NodeId, Peer};
use crate::log::rollback::history::Comparison;
use crate::log::rollback::standing::Memory;
use crate::state::Applied;
use crate::state::command::{Command, Outcome};
use crate::state::extensions::{Update, UpdateRefusal};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteResponse};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum size of an RPC or a reply, in bytes. An entry has at most 4 MiB, batches stop at about 2 MiB, and snapshot
/// chunks are 1 MiB.
pub const RPC_BYTES_MAX: usize = 8 << 20;

/// The version of these messages and of the entries that they carry. It must increase with every format that members
/// have to agree on, so that incompatible releases exchange no log traffic.
const VERSION: u8 = 19;

/// The first byte of every call and reply.
pub const RPC_VERSION: u8 = VERSION;

/// A request with its addressee. Encoded as an array, because field names would make up a quarter of a heartbeat.
#[derive(Debug)]
pub(crate) struct Envelope {
    pub mesh: MeshId,
    /// The receiver.
    pub to: NodeId,
    pub request: RpcRequest,
}

/// A request between members. Variant names are part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RpcRequest {
    Vote(Candidacy),
    #[serde(rename = "A")]
    Append(#[serde(with = "append")] AppendEntriesRequest<TypeConfig>),
    Snapshot(Chunk),
    /// Asks the leader to commit a command with the sender as author, and to return the outcome.
    Propose {
        command: Command,
        /// The proposer's timeout.
        wait_ms: u64,
    },
    /// Like `Propose`, for an update.
    Update {
        update: Update,
        wait_ms: u64,
    },
    /// Asks whether the receiver would vote for the sender, whose log ends at `last`.
    PreVote {
        last: Option<LogId>,
    },
    /// Asks for the progress that the receiver has recorded for this node id, to detect a rollback.
    Recall(NodeId),
    /// Asks the leader whether its log contains this applied prefix, before the sender installs its snapshot.
    Compare(Applied),
    /// Asks whether a peer is a member. Sent by a node that may have missed joins.
    Knows(Peer),
    /// Probes whether the receiver is up and will keep running.
    RollCall,
    /// To the leader: the sender is shutting down. Move the votes if the quorum depends on it.
    Release,
}

/// A candidate's request for a vote.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Candidacy {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
}

/// A member's reply to an append. It names no entry, because the sender knows which ones it sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// All entries are durable.
    Success,
    /// The member's log lacks the previous entry.
    Conflict,
    HigherVote(Vote),
}

/// A member's status in a roll call.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RollReply {
    /// Whether its log accepts writes and has not been rolled back.
    pub is_sound: bool,
    pub may_vote: bool,
    pub is_stopping: bool,
    /// Its term, if it is the leader.
    pub led_term: Option<u64>,
    /// Seconds for which it has seen the caller offline.
    pub missed_s: u32,
}

impl RollReply {
    pub fn stays(&self) -> bool {
        self.is_sound && !self.is_stopping
    }
}

/// Encodes an append in openraft's format or, without entries, as a compact [`Heartbeat`](append::Heartbeat), which is
/// most of an idle mesh's traffic.
mod append {
    use super::{AppendEntriesRequest, LogId, NodeId, TypeConfig, Vote};
    use crate::log::raft::types::entry_id;
    use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
    use serde::de::{MapAccess, SeqAccess, Visitor};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::fmt;

    /// Term, leader and index of an entry.
    type PackedLogId = (u64, NodeId, u64);

    /// An array of the term, the leader, `prev_log_id`, and `leader_commit` if that differs from `prev_log_id`. The
    /// last is wrapped in an array, so that a `leader_commit` of `None` can be told from an omitted one.
    #[derive(Serialize, Deserialize)]
    pub struct Heartbeat(
        u64,
        NodeId,
        Option<PackedLogId>,
        #[serde(default, skip_serializing_if = "Option::is_none")] Option<[Option<PackedLogId>; 1]>,
    );

    fn pack(id: LogId) -> PackedLogId {
        (id.leader_id.term, id.leader_id.node_id, id.index)
    }

    fn unpack((term, leader, index): PackedLogId) -> LogId {
        entry_id(term, leader, index)
    }

    pub fn serialize<S: Serializer>(
        request: &AppendEntriesRequest<TypeConfig>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
        // A heartbeat has no field for `vote.committed`, and is decoded with it set.
        if !entries.is_empty() || !vote.committed {
            return request.serialize(serializer);
        }
        let leader = vote.leader_id;
        let commit_if_different = (leader_commit != prev_log_id).then(|| [leader_commit.map(pack)]);
        Heartbeat(leader.term, leader.node_id, prev_log_id.map(pack), commit_if_different).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<AppendEntriesRequest<TypeConfig>, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = AppendEntriesRequest<TypeConfig>;

            fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str("a heartbeat or an append request")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
                let Heartbeat(term, leader, previous, commit_if_different) =
                    Heartbeat::deserialize(SeqAccessDeserializer::new(fields))?;
                Ok(AppendEntriesRequest {
                    vote: Vote::new_committed(term, leader),
                    prev_log_id: previous.map(unpack),
                    entries: Vec::new(),
                    leader_commit: commit_if_different.map_or(previous, |[commit]| commit).map(unpack),
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
                AppendEntriesRequest::deserialize(MapAccessDeserializer::new(fields))
            }
        }
        from.deserialize_any(Either)
    }
}

/// A reply between members. Variant names are part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RpcReply {
    Vote(VoteResponse<TypeConfig>),
    Append(AppendReply),
    Snapshot(SnapshotResponse<TypeConfig>),
    SnapshotRestart(Gap),
    /// Whether the node would grant its vote.
    PreVote(bool),
    /// The recorded progress of the requested node.
    Recalls(Memory),
    Compared(Comparison),
    Outcome(Outcome),
    UpdateRefused(UpdateRefusal),
    /// Ask the leader instead, if one is known.
    NotLeader(Option<(NodeId, Peer)>),
    Knows(bool),
    Present(RollReply),
    /// Whether the caller may stop now.
    Released(bool),
    Refused(RpcRefusal),
    /// The leader appended the entry, but did not commit it in time.
    NotAgreed,
    /// The receiver's log cannot serve the request.
    Failed(String),
}

/// The reason for rejecting a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RpcRefusal {
    /// Not decodable.
    #[error("malformed request: {0}")]
    Malformed(String),
    /// Another version of the protocol.
    #[error("protocol version {got} is not supported here, only {known}; run the same release on all nodes")]
    Version {
        /// The request's version.
        got: u8,
        /// This node's version.
        known: u8,
    },
    /// Another mesh.
    #[error("the request is for mesh {got}, this node belongs to mesh {ours}")]
    OtherMesh {
        /// The mesh that the request names.
        got: MeshId,
        /// This node's mesh.
        ours: MeshId,
    },
    /// Another node.
    #[error("the request is for node {got}, this is node {ours}")]
    OtherNode {
        /// The node that the request names.
        got: NodeId,
        /// This node.
        ours: NodeId,
    },
    /// The sender is not a member.
    #[error("the sender is not a member of mesh {0}; join it first (coel join INVITE)")]
    NotAMember(MeshId),
    /// The request violates the protocol.
    #[error("{0}")]
    Nonsense(String),
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CborError> {
    let mut bytes = vec![VERSION];
    bytes.extend(cbor::to_vec(value)?);
    if bytes.len() > RPC_BYTES_MAX {
        return Err(CborError::TooLong { bytes: bytes.len(), limit: RPC_BYTES_MAX });
    }
    Ok(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, RpcRefusal> {
    match bytes.split_first() {
        None => Err(RpcRefusal::Malformed("empty".into())),
        Some((&VERSION, body)) => {
            cbor::from_slice(body, RPC_BYTES_MAX).map_err(|error| RpcRefusal::Malformed(error.to_string()))
        }
        Some((&got, _)) => Err(RpcRefusal::Version { got, known: VERSION }),
    }
}

impl Envelope {
    pub fn encode(&self) -> Result<Vec<u8>, CborError> {
        encode(&(self.mesh, self.to, &self.request))
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RpcRefusal> {
        decode(bytes).map(|(mesh, to, request)| Self { mesh, to, request })
    }
}

impl RpcReply {
    /// Encodes the reply. If that fails, encodes a short error reply instead.
    pub fn encode(&self) -> Vec<u8> {
        encode(self).unwrap_or_else(|error| encode(&Self::Failed(error.to_string())).unwrap_or_else(|_| vec![VERSION]))
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RpcRefusal> {
        decode(bytes)
    }
}

/// Rejects entries that are not contiguous with each other and with `prev_log_id`. openraft assumes both, so a peer
/// must not be able to violate them.
pub(crate) fn check_append(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), RpcRefusal> {
    let mut before: Option<LogId> = request.prev_log_id;
    for entry in &request.entries {
        let next = before.map_or(0, |before| before.index.saturating_add(1));
        let in_order = before.is_none_or(|before| entry.log_id.leader_id >= before.leader_id);
        if entry.log_id.index != next || !in_order {
            return Err(RpcRefusal::Nonsense(format!("got entry {}, expected index {next}", entry.log_id)));
        }
        before = Some(entry.log_id);
    }
    check_leader(&request.vote, before)
}

/// Rejects a chunk of a snapshot that is too large, or that no leader could have sent.
pub(crate) fn check_chunk(chunk: &Chunk) -> Result<(), RpcRefusal> {
    if chunk.end() > SNAPSHOT_BYTES_MAX as u64 {
        return Err(RpcRefusal::Nonsense(format!("a snapshot beyond {SNAPSHOT_BYTES_MAX} bytes")));
    }
    check_leader(chunk.vote(), chunk.covers())
}

/// Checks that `vote` is that of a leader whose log can reach `last`. openraft may panic otherwise.
fn check_leader(vote: &Vote, last: Option<LogId>) -> Result<(), RpcRefusal> {
    let why = match last {
        _ if !vote.committed => "the sender has not been elected",
        Some(last) if last.leader_id > vote.leader_id => "an entry from a later leader than its sender",
        Some(last) if last.index == u64::MAX => "the last possible index is in use",
        _ => return Ok(()),
    };
    Err(RpcRefusal::Nonsense(why.into()))
}

/// Maximum plausible difference between two members' terms. A sole voter skips up to 2^24 of the 2^64 terms at each
/// start.
const TERMS_AHEAD_MAX: u64 = 1 << 48;

/// Rejects a term that is implausibly far beyond `known`. Exhausting the terms would prevent any further election.
pub(crate) fn check_vote(vote: &Vote, known: u64) -> Result<(), RpcRefusal> {
    let term = vote.leader_id.term;
    if term > known.saturating_add(TERMS_AHEAD_MAX) {
        return Err(RpcRefusal::Nonsense(format!("term {term} cannot follow term {known}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::log::raft::chunks::split;
    use crate::log::raft::types::{Entry, Snapshot, SnapshotMeta, entry_id};
    use openraft::entry::RaftEntry;
    use proptest::prelude::*;

    fn entry(term: u64, index: u64) -> Entry {
        Entry::new_blank(entry_id(term, NodeId(1), index))
    }

    fn append(prev: Option<(u64, u64)>, entries: &[(u64, u64)]) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new_committed(3, NodeId(1)),
            prev_log_id: prev.map(|(term, index)| entry(term, index).log_id),
            entries: entries.iter().map(|(term, index)| entry(*term, *index)).collect(),
            leader_commit: None,
        }
    }

    fn envelope(request: RpcRequest) -> Envelope {
        Envelope { mesh: MeshId([1; 16]), to: NodeId(2), request }
    }

    #[test]
    fn entries_must_follow_each_other() {
        assert!(check_append(&append(None, &[(1, 0), (1, 1), (2, 2)])).is_ok());
        assert!(check_append(&append(Some((1, 4)), &[(1, 5)])).is_ok());
        assert!(check_append(&append(Some((1, 4)), &[])).is_ok());
        assert!(check_append(&append(Some((1, 4)), &[(1, 6)])).is_err());
        assert!(check_append(&append(None, &[(1, 1)])).is_err());
        assert!(check_append(&append(Some((2, 4)), &[(1, 5)])).is_err());
        assert!(check_append(&append(Some((1, u64::MAX)), &[])).is_err());
    }

    #[test]
    fn only_an_elected_leader_sends_entries_or_snapshots_and_none_from_a_later_term() {
        let (leader, candidate) = (Vote::new_committed(3, NodeId(1)), Vote::new(3, NodeId(1)));
        for (vote, term, index, is_valid) in
            [(leader, 3, 7, true), (candidate, 3, 7, false), (leader, 4, 7, false), (leader, 3, u64::MAX, false)]
        {
            let request = AppendEntriesRequest { vote, ..append(Some((1, index - 1)), &[(term, index)]) };
            assert_eq!(check_append(&request).is_ok(), is_valid, "{vote} appends {term}-{index}");
            let meta = SnapshotMeta { last_log_id: Some(entry_id(term, NodeId(1), index)), ..SnapshotMeta::default() };
            let chunk = split(vote, Snapshot { meta, snapshot: Vec::new() }).next().unwrap();
            assert_eq!(check_chunk(&chunk).is_ok(), is_valid, "{vote} sends a snapshot up to {term}-{index}");
        }
    }

    #[test]
    fn another_protocol_version_is_refused() {
        let mut bytes = envelope(RpcRequest::Knows(Peer(vec![1]))).encode().unwrap();
        assert!(Envelope::decode(&bytes).is_ok());
        bytes[0] = VERSION + 1;
        let refusal = Envelope::decode(&bytes).unwrap_err();
        assert_eq!(refusal, RpcRefusal::Version { got: VERSION + 1, known: VERSION });
        assert_matches!(Envelope::decode(&[]), Err(RpcRefusal::Malformed(_)));
    }

    #[test]
    fn the_encoding_of_a_proposal_is_pinned() {
        // Changing these bytes requires a new protocol version.
        let request = RpcRequest::Propose { command: Command::Leave { node: NodeId(3) }, wait_ms: 7 };
        let mut bytes = b"\x13\x83\x50".to_vec();
        bytes.extend([1; 16]);
        bytes.extend(b"\x02\xa1\x67Propose\xa2\x67command\xa1\x65Leave\xa1\x64node\x03\x67wait_ms\x07");
        assert_eq!(envelope(request).encode().unwrap(), bytes);
        assert_matches!(
            Envelope::decode(&bytes).unwrap().request,
            RpcRequest::Propose { command: Command::Leave { node: NodeId(3) }, wait_ms: 7 }
        );
    }

    #[test]
    fn appends_round_trip_and_heartbeats_are_compact() {
        for (entries, committed) in [(&[][..], Some(7)), (&[], Some(6)), (&[], None), (&[(3, 8), (3, 9)], Some(7))] {
            let leader_commit = committed.map(|index| entry(3, index).log_id);
            let request = || AppendEntriesRequest { leader_commit, ..append(Some((3, 7)), entries) };
            let bytes = envelope(RpcRequest::Append(request())).encode().unwrap();
            assert!(bytes.len() < 40 || !entries.is_empty(), "{}", bytes.len());
            let RpcRequest::Append(decoded) = Envelope::decode(&bytes).unwrap().request else { panic!("an append") };
            assert_eq!((decoded.vote, decoded.prev_log_id), (request().vote, request().prev_log_id));
            assert_eq!((decoded.entries, decoded.leader_commit), (request().entries, request().leader_commit));
        }
    }

    #[test]
    fn a_snapshot_chunk_is_encoded_as_a_byte_string() {
        let snapshot = Snapshot { meta: SnapshotMeta::default(), snapshot: vec![200; 100_000] };
        let chunk = split(Vote::new_committed(3, NodeId(1)), snapshot).next().unwrap();
        assert!(envelope(RpcRequest::Snapshot(chunk)).encode().unwrap().len() < 101_000);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = Envelope::decode(&bytes);
            let _ = RpcReply::decode(&bytes);
        }

        #[test]
        fn damaged_requests_never_panic(at in any::<prop::sample::Index>(), to: u8, prev: u64) {
            for request in [
                RpcRequest::Append(append(Some((1, prev)), &[(1, prev.wrapping_add(1)), (2, prev.wrapping_add(2))])),
                RpcRequest::Vote(Candidacy { vote: Vote::new(3, NodeId(2)), last_log_id: None }),
                RpcRequest::Knows(Peer(vec![7; 38])),
            ] {
                let mut bytes = envelope(request).encode().unwrap();
                let at = at.index(bytes.len());
                bytes[at] = to;
                if let Ok(Envelope { request: RpcRequest::Append(request), .. }) = Envelope::decode(&bytes) {
                    let _ = check_append(&request);
                }
            }
        }
    }

    #[test]
    fn implausible_terms_are_refused() {
        let vote = |term| Vote::new(term, NodeId(1));
        assert_eq!(check_vote(&vote(9 + TERMS_AHEAD_MAX), 9), Ok(()));
        for term in [10 + TERMS_AHEAD_MAX, u64::MAX] {
            assert_matches!(check_vote(&vote(term), 9), Err(RpcRefusal::Nonsense(_)));
        }
    }
}
