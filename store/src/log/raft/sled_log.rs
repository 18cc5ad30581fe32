//! The Raft log and vote on disk: openraft's `RaftLogStorage` over [`Disk`].
//!
//! Entries have the key `L` plus the big-endian 8-byte index, and `T` plus the index is the time of an entry's append.
//! `Mv` is the vote, `Mc` the committed and `Mp` the last purged log id, `Mi` this node's identity, `Mo` the other
//! members' progress, and `Mw` the members at join time. All writes go through the disk's single writer, in order.
//! Votes and appends are acknowledged only once they are durable.
//!
//! Invariant: the indices are contiguous and the last entry is complete. Both are checked when a member's log is
//! opened.

use super::types::{Entry, LogId, TypeConfig, Vote};
use crate::cbor;
use crate::disk::{Disk, DiskError, WriteBatch};
use crate::ids::{MeshId, NodeId, Peer};
use crate::log::rollback::others::StoredRecords;
use crate::log::rollback::standing::{Durable, Standing};
use coel_os::sync::lock;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogIdOptionExt, LogState, OptionalSend, RaftLogReader};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

/// Maximum size of an encoded entry. A placement of 6,144 experts with two replicas each takes about 0.5 MB.
pub(crate) const ENTRY_BYTES_MAX: usize = 4 << 20;
/// Replication reads stop after this many bytes, so that a frame stays below its limit.
const READ_BYTES_MAX: usize = 2 << 20;
/// Maximum size of a stored vote, log id or identity. All are far smaller.
const META_BYTES_MAX: usize = 4096;

// The keys of metadata start with `M`, and those of entries with `L`.
const VOTE: &[u8] = b"Mv";
const COMMITTED: &[u8] = b"Mc";
const PURGED: &[u8] = b"Mp";
const IDENTITY: &[u8] = b"Mi";
/// The key of the other members' durable progress.
const OTHERS_PROGRESS: &[u8] = b"Mo";
/// The key of the digests shared with other members. The obsolete key `Mh` holds digests of entry format 1, which
/// cannot be compared with current ones.
const SHARED_DIGESTS: &[u8] = b"Mg";
const ADMITTED: &[u8] = b"Mj";
/// The key of the verdict that this log is invalid.
const LOST: &[u8] = b"Ml";
/// The exclusive end of the key range that removes [`LOST`].
const LOST_END: &[u8] = b"Mm";
const INITIAL_MEMBERS: &[u8] = b"Mw";
/// The key of the other members' offline times.
pub(in crate::log) const ABSENCES: &[u8] = b"Ma";
/// Maximum size of a record that is keyed by member. It suffices for the largest mesh, at a little over 2 KiB per
/// member.
const OTHERS_BYTES_MAX: usize = 4 << 20;

/// The member, and its mesh, that a folder belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub node: NodeId,
    pub mesh: MeshId,
}

fn entry_key(index: u64) -> Vec<u8> {
    [b"L".as_slice(), &index.to_be_bytes()].concat()
}

fn index_of(key: &[u8]) -> Option<u64> {
    key.strip_prefix(b"L")?.try_into().ok().map(u64::from_be_bytes)
}

/// The first key after every entry.
const ENTRIES_END: &[u8] = b"M";

fn time_key(index: u64) -> Vec<u8> {
    [b"T".as_slice(), &index.to_be_bytes()].concat()
}

/// Adds the removal of the entries with `start <= index < end`, and of their times.
fn remove_entries(batch: &mut WriteBatch, start: u64, end: u64) {
    batch.remove_range(&entry_key(start), &entry_key(end));
    batch.remove_range(&time_key(start), &time_key(end));
}

/// A disk error or corrupt stored data.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(transparent)]
    Cbor(#[from] cbor::CborError),
    #[error("entry {0} of the log is missing")]
    Hole(u64),
    #[error("the snapshot's bytes are missing")]
    SnapshotLost,
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}

/// Whether the log in `disk` has any entries.
pub(in crate::log) fn has_entries(disk: &Disk) -> bool {
    disk.keys(&entry_key(0), ENTRIES_END).next().is_some()
}

/// The log of one node.
#[derive(Clone)]
pub(crate) struct SledLog {
    disk: Disk,
    /// The synced term and index, which may lag behind what is readable.
    durable: Arc<Mutex<Durable>>,
}

impl SledLog {
    /// Opens the log in `disk`. Torn entries at the end were never acknowledged, and are dropped.
    pub async fn open(disk: Disk) -> Result<Self, StoreError> {
        let log = Self { disk, durable: Arc::default() };
        // A torn entry has a key but no complete value. The keys are collected from the end of the log backwards.
        let mut torn = Vec::new();
        for key in log.disk.keys(&entry_key(0), ENTRIES_END).rev() {
            let key = key?;
            if log.disk.get(&key)?.is_some() {
                break;
            }
            torn.push(key);
        }
        if let Some(earliest) = torn.last() {
            tracing::warn!(entries = torn.len(), "dropping unacknowledged entries at the end of the log");
            let mut batch = WriteBatch::default();
            batch.remove_range(earliest, ENTRIES_END);
            log.disk.write(batch).await?;
        }
        let (vote, last) = log.end()?;
        let term = vote.map_or(0, |vote| vote.leader_id.term);
        *lock(&log.durable) = Durable { term, index: last.index().unwrap_or(0) };
        Ok(log)
    }

    /// Loads the other members' recorded progress.
    pub fn known(&self) -> Result<StoredRecords, StoreError> {
        Ok(StoredRecords {
            durable: self.of_members(OTHERS_PROGRESS)?,
            shared: self.of_members(SHARED_DIGESTS)?,
            admitted_by: self.of_members(ADMITTED)?,
        })
    }

    /// Saves the other members' progress without waiting for the sync.
    pub async fn save_known(&self, known: &StoredRecords) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        batch.put(OTHERS_PROGRESS, &cbor::to_vec(&known.durable)?);
        batch.put(SHARED_DIGESTS, &cbor::to_vec(&known.shared)?);
        batch.put(ADMITTED, &cbor::to_vec(&known.admitted_by)?);
        Ok(self.disk.write_then(batch, Box::new(|_| ())).await?)
    }

    /// The stored result of rollback detection, if the log was found invalid.
    pub fn lost(&self) -> Result<Option<Standing>, StoreError> {
        self.meta(LOST)
    }

    /// Durably marks the log as invalid. The verdict must be stored, because the member that revealed the problem may
    /// be down at the next start.
    pub async fn save_lost(&self, standing: Standing) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        batch.put(LOST, &cbor::to_vec(&standing)?);
        Ok(self.disk.write(batch).await?)
    }

    /// Reads a record that is keyed by member.
    fn of_members<T: DeserializeOwned>(&self, key: &[u8]) -> Result<BTreeMap<NodeId, T>, StoreError> {
        let bytes = self.disk.get(key)?;
        Ok(bytes.map(|bytes| cbor::from_slice(&bytes, OTHERS_BYTES_MAX)).transpose()?.unwrap_or_default())
    }

    async fn put_vote(&self, vote: &Vote) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        batch.put(VOTE, &cbor::to_vec(vote)?);
        self.disk.write(batch).await?;
        lock(&self.durable).term = vote.leader_id.term;
        Ok(())
    }

    /// Syncs a batch with which the log reaches `index`.
    async fn write_reaching(&self, batch: WriteBatch, index: u64) -> Result<(), StoreError> {
        self.disk.write(batch).await?;
        let mut durable = lock(&self.durable);
        durable.index = durable.index.max(index);
        Ok(())
    }

    /// A shared, live view of the synced term and index.
    pub fn durable(&self) -> Arc<Mutex<Durable>> {
        Arc::clone(&self.durable)
    }

    /// The identity of this folder, once it has one.
    pub fn identity(&self) -> Result<Option<Identity>, StoreError> {
        self.meta(IDENTITY)
    }

    /// Initializes the log with its identity and the members at join time.
    pub async fn begin(&self, identity: Identity, members: &BTreeMap<NodeId, Peer>) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        batch.put(IDENTITY, &cbor::to_vec(&identity)?);
        batch.put(INITIAL_MEMBERS, &cbor::to_vec(members)?);
        Ok(self.disk.write(batch).await?)
    }

    /// The members at join time, which may include this node.
    pub fn initial_members(&self) -> Result<BTreeMap<NodeId, Peer>, StoreError> {
        self.of_members(INITIAL_MEMBERS)
    }

    /// Reads every entry.
    ///
    /// # Errors
    /// [`StoreError`], where one is missing or cannot be decoded.
    pub fn check(&self) -> Result<(), StoreError> {
        let mut next = None;
        for key in self.disk.keys(&entry_key(0), ENTRIES_END) {
            let Some(index) = index_of(&key?) else { continue };
            if let Some(missing) = next.filter(|next| *next != index) {
                return Err(StoreError::Hole(missing));
            }
            self.entry(index)?;
            next = index.checked_add(1);
        }
        Ok(())
    }

    /// Every entry, in order.
    pub fn all_entries(&self) -> Result<Vec<Entry>, StoreError> {
        self.entries(0, u64::MAX, usize::MAX)
    }

    /// The last log id in an open database.
    pub fn last_in(disk: Disk) -> Result<Option<LogId>, StoreError> {
        Ok(Self { disk, durable: Arc::default() }.log_state()?.last_log_id)
    }

    /// The log id of an entry in an open database, if it is there.
    pub fn log_id_in(disk: Disk, index: u64) -> Option<LogId> {
        let log = Self { disk, durable: Arc::default() };
        let (entry, _) = log.entry(index).ok()?;
        Some(entry.log_id)
    }

    /// The first entry within `indices` in an open database. Entries that are purged meanwhile are skipped.
    pub fn first_in(disk: Disk, indices: RangeInclusive<u64>) -> Result<Option<Entry>, StoreError> {
        let log = Self { disk, durable: Arc::default() };
        for key in log.disk.keys(&entry_key(*indices.start()), &entry_key(indices.end().saturating_add(1))) {
            let Some(index) = index_of(&key?) else { continue };
            match log.entry(index) {
                Err(StoreError::Hole(_)) => {}
                read => return read.map(|(entry, _)| Some(entry)),
            }
        }
        Ok(None)
    }

    /// When an entry in an open database was appended, in milliseconds since the Unix epoch. Earlier releases stored no
    /// times.
    pub fn appended_ms_in(disk: &Disk, index: u64) -> Result<Option<u64>, StoreError> {
        let bytes = disk.get(&time_key(index))?;
        Ok(bytes.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes))
    }

    /// The stored vote and the last log id. With no entries, that is the last purged id.
    pub fn end(&self) -> Result<(Option<Vote>, Option<LogId>), StoreError> {
        Ok((self.meta(VOTE)?, self.log_state()?.last_log_id))
    }

    /// Adds writes to `batch` that reset the log to `identity`, with no entries after the snapshot at `at`.
    pub fn restart(&self, batch: &mut WriteBatch, identity: Identity, vote: Vote, at: LogId) -> Result<(), StoreError> {
        remove_entries(batch, 0, u64::MAX);
        batch.remove_range(LOST, LOST_END);
        batch.put(IDENTITY, &cbor::to_vec(&identity)?);
        batch.put(VOTE, &cbor::to_vec(&vote)?);
        batch.put(COMMITTED, &cbor::to_vec(&at)?);
        batch.put(PURGED, &cbor::to_vec(&at)?);
        Ok(())
    }

    fn meta<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StoreError> {
        let bytes = self.disk.get(key)?;
        Ok(bytes.map(|bytes| cbor::from_slice(&bytes, META_BYTES_MAX)).transpose()?)
    }

    /// An entry, and its encoded size in bytes.
    fn entry(&self, index: u64) -> Result<(Entry, usize), StoreError> {
        let bytes = self.disk.get(&entry_key(index))?.ok_or(StoreError::Hole(index))?;
        Ok((cbor::from_slice(&bytes, bytes.len())?, bytes.len()))
    }

    /// The stored entries with `start <= index < end`, up to about `bytes_max` bytes of them, but at
    /// least one if there is one.
    fn entries(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<Entry>, StoreError> {
        let mut entries = Vec::new();
        let mut total = 0;
        for key in self.disk.keys(&entry_key(start), &entry_key(end)) {
            let Some(index) = index_of(&key?) else { continue };
            let (entry, bytes) = self.entry(index)?;
            total += bytes;
            if total > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn last_log_id(&self) -> Result<Option<LogId>, StoreError> {
        let Some(key) = self.disk.keys(&entry_key(0), ENTRIES_END).next_back() else {
            return Ok(None);
        };
        let Some(index) = index_of(&key?) else {
            return Ok(None);
        };
        let (entry, _) = self.entry(index)?;
        Ok(Some(entry.log_id))
    }

    fn log_state(&self) -> Result<LogState<TypeConfig>, StoreError> {
        let last_purged_log_id = self.meta(PURGED)?;
        let last_log_id = self.last_log_id()?.or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }
}

impl RaftLogReader<TypeConfig> for SledLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        if start >= end {
            return Ok(Vec::new());
        }
        Ok(self.entries(start, end, usize::MAX)?)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        Ok(self.entries(start, end, READ_BYTES_MAX)?)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.meta(VOTE)?)
    }
}

impl RaftLogStorage<TypeConfig> for SledLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(self.log_state()?)
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        Ok(self.put_vote(vote).await?)
    }

    // Do not wait for the fdatasync: the stored commit index only saves a restarted node from waiting for a leader.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        match committed {
            Some(log_id) => batch.put(COMMITTED, &cbor::to_vec(&log_id).map_err(StoreError::from)?),
            None => batch.remove_range(COMMITTED, &[COMMITTED, &[0xff]].concat()),
        }
        Ok(self.disk.write_then(batch, Box::new(|_| ())).await.map_err(StoreError::from)?)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.meta(COMMITTED)?)
    }

    // Returning before the sync would let a leader commit, and keep leading, on its followers' disks alone.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut batch = WriteBatch::default();
        let mut last = 0;
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        for entry in entries {
            last = entry.log_id.index;
            batch.put(&entry_key(last), &cbor::to_vec(&entry).map_err(StoreError::from)?);
            batch.put(&time_key(last), &now_ms.to_be_bytes());
        }
        self.write_reaching(batch, last).await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        remove_entries(&mut batch, last_kept.next_index(), u64::MAX);
        {
            let mut durable = lock(&self.durable);
            durable.index = durable.index.min(last_kept.index().unwrap_or(0));
        }
        Ok(self.disk.write(batch).await.map_err(StoreError::from)?)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut batch = WriteBatch::default();
        batch.put(PURGED, &cbor::to_vec(&log_id).map_err(StoreError::from)?);
        remove_entries(&mut batch, 0, log_id.index.saturating_add(1));
        Ok(self.write_reaching(batch, log_id.index).await?)
    }
}
