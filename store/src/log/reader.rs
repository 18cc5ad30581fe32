//! Reads the committed entries that this node retains, and replays them to find what each one did.
//!
//! The log stores proposals, not outcomes. A [`LogReader`] therefore applies them to its own copy of the state, which
//! starts empty or from the snapshot. It holds no lock or database handle between calls, so it delays neither
//! compaction nor shutdown.

use super::handle::Log;
use super::raft::sled_log::{SledLog, StoreError};
use super::raft::state_machine::{apply_entry, snapshot};
use super::raft::types::{Entry, Payload};
use crate::ids::NodeId;
use crate::state::command::{Command, Outcome};
use crate::state::extensions::{Update, UpdateRefusal};
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use openraft::LogIdOptionExt;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// A cursor over the log, which starts at index 0.
pub struct LogReader {
    log: Log,
    next: u64,
    state: MeshState,
    /// The index of the first entry that `state` lacks. It is above `next` while the snapshot covers the next entry.
    unapplied: u64,
}

pub enum LogItem {
    Entry(Box<RetainedEntry>),
    /// These entries were dropped before the reader reached them.
    Compacted(RangeInclusive<u64>),
}

/// A committed entry. Its content and states include the secrets of invites.
pub struct RetainedEntry {
    pub index: u64,
    pub term: u64,
    /// When this node stored it, in milliseconds since the Unix epoch. Earlier releases recorded no time.
    pub stored_ms: Option<u64>,
    /// The proposer, or the leader for Raft's own entries. Early releases recorded no proposer.
    pub author: Option<NodeId>,
    pub content: Content,
    /// The state after this entry or, without a `replay`, that of the snapshot.
    pub state: MeshState,
    /// `None` if the snapshot already covers the entry, so that the state before it is unknown.
    pub replay: Option<Replay>,
}

pub struct Replay {
    pub before: MeshState,
    pub refusal: Option<UpdateRefusal>,
}

pub enum Content {
    /// A leader begins its term.
    Elected,
    /// The Raft group changes. There are several sets of voters during joint consensus.
    Group {
        voters: Vec<BTreeSet<NodeId>>,
        learners: BTreeSet<NodeId>,
    },
    Command(Command),
    Update(Update),
}

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("the node is stopping")]
    Closed,
    #[error("cannot read the placement log: {0}")]
    Storage(Box<dyn std::error::Error + Send + Sync>),
}

impl From<StoreError> for ReadError {
    fn from(error: StoreError) -> Self {
        Self::Storage(error.into())
    }
}

impl LogReader {
    pub fn new(log: &Log) -> Self {
        Self { log: log.clone(), next: 0, state: MeshState::default(), unapplied: 0 }
    }

    /// The next item, or `None` until this node applies a further entry. It blocks on the disk.
    ///
    /// # Errors
    /// The log is shut down or unreadable.
    pub fn read(&mut self) -> Result<Option<LogItem>, ReadError> {
        let disk = lock(&self.log.0.disk).clone().ok_or(ReadError::Closed)?;
        let applied = self.log.0.state.borrow().applied.index;
        // Index 0 also stands for a new member's empty log.
        if applied == 0 || self.next > applied {
            return Ok(None);
        }
        let entry = match SledLog::first_in(disk.clone(), self.next..=applied)? {
            Some(entry) if entry.log_id.index == self.next => entry,
            Some(later) => return Ok(Some(self.skip(later.log_id.index - 1))),
            None => return Ok(Some(self.skip(applied))),
        };
        if self.unapplied < self.next {
            // Compacted entries were skipped, so `state` cannot catch up by replay. Continue from the snapshot.
            // The first attempt fails if the snapshot is replaced between the reads of its record and of its bytes.
            let (state, covered) = snapshot(&disk).or_else(|_| snapshot(&disk))?;
            self.state = state;
            self.unapplied = covered.next_index();
        }
        let stored_ms = SledLog::appended_ms_in(&disk, self.next)?;
        let replay = (self.unapplied == self.next).then(|| self.replay(&entry));
        self.next += 1;
        Ok(Some(LogItem::Entry(Box::new(RetainedEntry::new(entry, stored_ms, self.state.clone(), replay)))))
    }

    /// Moves past the compacted entries up to and including `last`.
    fn skip(&mut self, last: u64) -> LogItem {
        let first = self.next;
        self.next = last + 1;
        LogItem::Compacted(first..=last)
    }

    fn replay(&mut self, entry: &Entry) -> Replay {
        let _span = tracing::debug_span!("replay").entered();
        let before = self.state.clone();
        let refusal = match apply_entry(&mut self.state, entry) {
            Ok(Outcome::Refused(refusal)) => Some(refusal.into()),
            outcome => outcome.err(),
        };
        self.unapplied += 1;
        Replay { before, refusal }
    }
}

impl RetainedEntry {
    fn new(entry: Entry, stored_ms: Option<u64>, state: MeshState, replay: Option<Replay>) -> Self {
        let leader = entry.log_id.leader_id;
        let author = match entry.payload {
            // Entry 0 precedes the first election.
            Payload::Blank | Payload::Membership(_) => (leader.term > 0).then_some(leader.node_id),
            Payload::Normal(_) | Payload::Update(_) => entry.author,
        };
        let content = match entry.payload {
            Payload::Blank => Content::Elected,
            Payload::Membership(group) => Content::Group {
                voters: group.get_joint_config().clone(),
                learners: group.non_write_voter_ids().collect(),
            },
            Payload::Normal(command) => Content::Command(command),
            Payload::Update(update) => Content::Update(update),
        };
        Self { index: entry.log_id.index, term: leader.term, stored_ms, author, content, state, replay }
    }
}
