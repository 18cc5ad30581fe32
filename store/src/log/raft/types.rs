//! openraft's type configuration and the format of log entries.
//!
//! Invariant: an [`Entry`] is encoded once, by the leader that creates it. Every member stores and forwards those bytes
//! unchanged, so the log's digest can cover them whatever build reads them. Entries of format 1 have no such bytes.

use super::inline_details;
use crate::cbor::{self, CborError};
use crate::ids::{NodeId, Peer};
use crate::state::command::{Command, Origin, Outcome};
use crate::state::extensions::{Update, UpdateRefusal};
use openraft::entry::{FromAppData, RaftEntry, RaftPayload};
use openraft::log_id::RaftLogId;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::fmt;
use std::io::Cursor;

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

impl RaftPayload<NodeId, RaftNode> for Entry {
    fn is_blank(&self) -> bool {
        matches!(self.payload, Payload::Blank)
    }

    fn get_membership(&self) -> Option<&Membership> {
        match &self.payload {
            Payload::Membership(membership) => Some(membership),
            Payload::Blank | Payload::Normal(_) | Payload::Update(_) => None,
        }
    }
}

impl RaftLogId<NodeId> for Entry {
    fn get_log_id(&self) -> &LogId {
        &self.log_id
    }

    fn set_log_id(&mut self, log_id: &LogId) {
        self.log_id = *log_id;
    }
}

impl RaftEntry<NodeId, RaftNode> for Entry {
    fn new_blank(log_id: LogId) -> Self {
        Self::new(log_id, Payload::Blank, None)
    }

    fn new_membership(log_id: LogId, membership: Membership) -> Self {
        Self::new(log_id, Payload::Membership(membership), None)
    }
}

impl FromAppData<Proposal> for Entry {
    fn from_app_data(Proposal { author, operation }: Proposal) -> Self {
        let payload = match operation {
            Operation::Command(command) => Payload::Normal(command),
            Operation::Update(update) => Payload::Update(update),
        };
        // openraft assigns the real log id afterwards. The encoded body does not contain it.
        Self::new(LogId::default(), payload, Some(author))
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
        SnapshotData = Cursor<Vec<u8>>,
        Responder = openraft::impls::OneshotResponder<TypeConfig>,
        AsyncRuntime = super::async_runtime::LogRuntime,
);

pub(crate) type Membership = openraft::Membership<NodeId, RaftNode>;
pub(crate) type LogId = openraft::LogId<NodeId>;
pub(crate) type Vote = openraft::Vote<NodeId>;
pub(crate) type StorageError = openraft::StorageError<NodeId>;
pub(crate) type StorageIOError = openraft::StorageIOError<NodeId>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<NodeId, RaftNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<NodeId, RaftNode>;
pub(crate) type Metrics = openraft::RaftMetrics<NodeId, RaftNode>;

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;
    use std::collections::BTreeSet;

    openraft::declare_raft_types!(
        /// The types of a build whose entries had no author.
        FormerConfig:
            D = Command,
            R = Outcome,
            NodeId = NodeId,
            Node = RaftNode,
            Entry = openraft::Entry<FormerConfig>,
            SnapshotData = Cursor<Vec<u8>>,
            Responder = openraft::impls::OneshotResponder<FormerConfig>,
            AsyncRuntime = openraft::TokioRuntime,
    );

    type FormerEntry = openraft::Entry<FormerConfig>;

    fn decoded<T: serde::de::DeserializeOwned>(value: &impl Serialize) -> T {
        let bytes = cbor::to_vec(value).unwrap();
        cbor::from_slice(&bytes, bytes.len()).unwrap()
    }

    fn log_id() -> LogId {
        LogId::new(CommittedLeaderId::new(3, NodeId(2)), 17)
    }

    #[test]
    fn entries_of_older_builds_decode_without_an_author() {
        let command = Command::Leaving { node: NodeId(4), leaving: true };
        let membership = Membership::new(vec![BTreeSet::from([NodeId(1)])], ());
        for (former, payload) in [
            (openraft::EntryPayload::Blank, Payload::Blank),
            (openraft::EntryPayload::Normal(command.clone()), Payload::Normal(command)),
            (openraft::EntryPayload::Membership(membership.clone()), Payload::Membership(membership)),
        ] {
            let former = FormerEntry { log_id: log_id(), payload: former };
            let entry = Entry { log_id: log_id(), payload, author: None, body: None };
            assert_eq!(decoded::<Entry>(&former), entry);
            assert_eq!(entry.origin(), None);
            assert_eq!(cbor::to_vec(&entry).unwrap(), cbor::to_vec(&former).unwrap(), "equal without an author");
        }
    }

    #[test]
    fn an_entry_keeps_its_author_in_both_formats() {
        let command = Command::Leave { node: NodeId(4) };
        let mut entry =
            Entry::from_app_data(Proposal { author: NodeId(4), operation: Operation::Command(command.clone()) });
        entry.set_log_id(&log_id());
        assert_eq!(decoded::<Entry>(&entry), entry);
        assert_eq!(entry.origin(), Some(Origin { author: NodeId(4), leader: NodeId(2) }));
        let format_1 = Entry { body: None, ..entry };
        assert_eq!(decoded::<Entry>(&format_1), format_1);
        assert_eq!(format_1.payload, Payload::Normal(command));
    }
}
