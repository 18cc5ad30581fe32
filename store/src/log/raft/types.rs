//! openraft's type configuration and the format of log entries.
//!
//! Invariant: an [`Entry`] is encoded once, by the leader that creates it. Every member stores and forwards those bytes
//! unchanged, so the log's digest can cover them whatever build reads them. Entries of format 1 have no such bytes.

use super::inline_details;
use crate::cbor::{self, CborError};
use crate::ids::{NodeId, Peer};
use crate::state::command::{Command, Origin, Outcome};
use crate::state::extensions::{Update, UpdateRefusal};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::fmt;

/// The format of new entries. Each earlier format also lacks what the later ones added:
///
/// - Format 8 has no API keys, no `Update::AutoReplicas` and no causes for queues. Its invites have the token's hash in
///   place of a verifier and an issuer.
/// - Format 7 has no `source` or `mirror` in a model's provenance.
/// - Format 6 has no vision towers or embedding models.
/// - Format 5 has no [`Update::Considered`].
/// - Format 4 has no updates for multiple models.
/// - Format 3 has no updates of deployments.
/// - Format 2 has no [`Payload::Update`], and stores a model's details inside the model.
/// - Format 1 has `payload` and `author` in place of `body`.
pub const ENTRY_FORMAT: u32 = 9;

/// The result of applying an entry. Only an update yields an error.
pub type EntryOutcome = Result<Outcome, UpdateRefusal>;

/// A member's record in the Raft membership. Names and addresses are in the replicated state, but a new member needs
/// this identity before it has that state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftNode {
    /// Its network identity.
    pub peer: Peer,
}

/// A change that a member can propose.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    /// A change of the state.
    Command(Command),
    /// An [`Update`].
    Update(Update),
}

/// An operation and its author, before it becomes an entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// The proposing member.
    pub author: NodeId,
    /// The proposed change.
    pub operation: Operation,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.operation {
            Operation::Command(command) => write!(f, "{} by node {}", command.name(), self.author),
            Operation::Update(update) => write!(f, "{} by node {}", update.name(), self.author),
        }
    }
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "StoredEntry", into = "StoredEntry")]
pub struct Entry {
    /// Its term, leader and index.
    pub log_id: LogId,
    /// Its content.
    pub payload: Payload,
    /// The member that proposed the command or update. `None` in other entries and in those written by older builds.
    pub author: Option<NodeId>,
    /// `payload` and `author` as the leader encoded them; absent in format 1.
    body: Option<ByteBuf>,
}

/// An entry on disk and on the wire.
#[derive(Serialize, Deserialize)]
struct StoredEntry {
    log_id: LogId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    body: Option<ByteBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    payload: Option<Payload>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    author: Option<NodeId>,
}

impl From<Entry> for StoredEntry {
    fn from(Entry { log_id, payload, author, body }: Entry) -> Self {
        match body {
            Some(_) => Self { log_id, body, payload: None, author: None },
            None => Self { log_id, body, payload: Some(payload), author },
        }
    }
}

impl TryFrom<StoredEntry> for Entry {
    type Error = CborError;

    fn try_from(StoredEntry { log_id, body, payload, author }: StoredEntry) -> Result<Self, CborError> {
        let (payload, author) = match (&body, payload) {
            (Some(body), None) => decode_body(body)?,
            (None, Some(payload)) => (payload, author),
            _ => return Err(CborError::Malformed("an entry needs either a body or a payload".into())),
        };
        Ok(Self { log_id, payload, author, body })
    }
}

/// Decodes the payload and the author. A format 2 registration with inline details becomes the equivalent update.
fn decode_body(body: &[u8]) -> Result<(Payload, Option<NodeId>), CborError> {
    let (payload, author) = cbor::from_slice(body, body.len())?;
    let Payload::Normal(Command::RegisterModel { id, model }) = payload else { return Ok((payload, author)) };
    let details = inline_details::of_entry(body)?;
    let payload = if details.is_empty() {
        Payload::Normal(Command::RegisterModel { id, model })
    } else {
        Payload::Update(Update::LegacyRegisterModel { id, model, details })
    };
    Ok((payload, author))
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Payload {
    /// The no-op with which a leader begins its term.
    Blank,
    /// A command to the state.
    Normal(Command),
    /// A change of the consensus group.
    Membership(Membership),
    /// An [`Update`].
    Update(Update),
}

impl Entry {
    /// A new entry of the current format.
    pub fn new(log_id: LogId, payload: Payload, author: Option<NodeId>) -> Self {
        let body = cbor::to_vec(&(&payload, author)).expect("a payload is plain data");
        Self { log_id, payload, author, body: Some(body.into()) }
    }

    /// The content as its leader encoded it; `None` in format 1.
    pub fn body(&self) -> Option<&[u8]> {
        self.body.as_ref().map(|body| body.as_slice())
    }

    /// The entry's author, if it has one, and the leader that appended it.
    pub fn origin(&self) -> Option<Origin> {
        Some(Origin { author: self.author?, leader: self.log_id.leader_id.node_id })
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.payload {
            Payload::Blank => write!(f, "{}: blank", self.log_id),
            Payload::Normal(command) => write!(f, "{}: {}", self.log_id, command.name()),
            Payload::Update(update) => write!(f, "{}: {}", self.log_id, update.name()),
            Payload::Membership(membership) => write!(f, "{}: {membership:?}", self.log_id),
        }
    }
}

impl RaftEntry for Entry {
    type CommittedLeaderId = LeaderId;
    type Payload = EntryPayload<Proposal, Membership>;

    fn new(log_id: LogId, content: EntryPayload<Proposal, Membership>) -> Self {
        let (payload, author) = match content {
            EntryPayload::Blank => (Payload::Blank, None),
            EntryPayload::Membership(membership) => (Payload::Membership(membership), None),
            EntryPayload::Normal(Proposal { author, operation }) => match operation {
                Operation::Command(command) => (Payload::Normal(command), Some(author)),
                Operation::Update(update) => (Payload::Update(update), Some(author)),
            },
        };
        Entry::new(log_id, payload, author)
    }

    fn log_id_parts(&self) -> (&LeaderId, u64) {
        (&self.log_id.leader_id, self.log_id.index)
    }

    fn get_membership(&self) -> Option<Membership> {
        match &self.payload {
            Payload::Membership(membership) => Some(membership.clone()),
            Payload::Blank | Payload::Normal(_) | Payload::Update(_) => None,
        }
    }
}

/// A snapshot's metadata on disk and on the wire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    /// Names the snapshot by its last entry.
    pub snapshot_id: String,
}

impl From<SnapshotMeta> for SnapshotHeader {
    fn from(SnapshotMeta { last_log_id, last_membership }: SnapshotMeta) -> Self {
        let name = |last: LogId| format!("T{}-N{}-{}", last.leader_id.term, last.leader_id.node_id, last.index);
        Self { last_log_id, last_membership, snapshot_id: last_log_id.map_or_else(|| "none".into(), name) }
    }
}

impl From<SnapshotHeader> for SnapshotMeta {
    fn from(SnapshotHeader { last_log_id, last_membership, .. }: SnapshotHeader) -> Self {
        Self { last_log_id, last_membership }
    }
}

openraft::declare_raft_types!(
    /// Types of the placement log.
    pub TypeConfig:
        D = Proposal,
        R = EntryOutcome,
        NodeId = NodeId,
        Node = RaftNode,
        Entry = Entry,
        AsyncRuntime = super::async_runtime::LogRuntime,
);

pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, NodeId>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Membership = openraft::Membership<NodeId, RaftNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, Vec<u8>>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;

/// The id of the entry that node `leader` appended at `index` in `term`.
pub(crate) fn entry_id(term: u64, leader: NodeId, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: leader }, index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(entry: &Entry) -> Entry {
        let bytes = cbor::to_vec(entry).unwrap();
        cbor::from_slice(&bytes, bytes.len()).unwrap()
    }

    #[test]
    fn an_entry_keeps_its_author_in_both_formats() {
        let command = Command::Leave { node: NodeId(4) };
        let proposal = Proposal { author: NodeId(4), operation: Operation::Command(command.clone()) };
        let entry = Entry::new_normal(entry_id(3, NodeId(2), 17), proposal);
        assert_eq!(round_trip(&entry), entry);
        assert_eq!(entry.origin(), Some(Origin { author: NodeId(4), leader: NodeId(2) }));
        let format_1 = Entry { body: None, ..entry };
        assert_eq!(round_trip(&format_1), format_1);
        assert_eq!(format_1.payload, Payload::Normal(command));
    }
}
