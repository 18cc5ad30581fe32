//! The replicated state as openraft's state machine.
//!
//! The state is kept in memory and published after every applied batch. The disk holds the last snapshot and the log
//! after it. A restarted node loads the snapshot and replays the log up to the stored commit index, so a command needs
//! no write besides its log entry.
//!
//! Invariants: the published state is exactly the state after `applied`. A snapshot's record and bytes become durable
//! atomically.
//!
//! The log's digest covers each entry's id and stored bytes, so it does not depend on this build's encoder. It is zero
//! until the first entry of format 2 or later, which a leader writes when it is elected. Releases that wrote format 1
//! computed either no digest or one that cannot be reproduced without their encoder.

use super::inline_details;
use super::published::Published;
use super::sled_log::StoreError;
use super::types::{
    Entry, EntryOutcome, LogId, Payload, Snapshot, SnapshotHeader, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::cbor::{self, CborError};
use crate::disk::{Disk, WriteBatch};
use crate::log::rollback::history::History;
use crate::state::Applied;
use crate::state::command::Outcome;
use crate::state::extensions::UpdateRefusal;
use crate::state::legacy::snapshot::{StoredExtensions, StoredState, upgrade};
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The format of new snapshots, stored as their first field. Format 8 has no issuers, API keys or removals, format 7
/// has no tombstones, format 6 has no encoders, format 5 has no per-model records, format 4 has only one loaded model,
/// format 3 has no deployments, format 2 has no extensions, and format 1 has no format field.
pub const SNAPSHOT_FORMAT: u32 = 9;
/// The first format that encodes [`MeshState`] itself. Later ones only add fields with defaults.
const MESH_STATE_FORMAT: u32 = 6;
/// Maximum size of the encoded state. A thousand members and ten thousand experts need a few megabytes.
pub(crate) const SNAPSHOT_BYTES_MAX: usize = 64 << 20;
/// The key of the [`SnapshotRecord`].
const RECORD_KEY: &[u8] = b"Ms";
const RECORD_BYTES_MAX: usize = 1 << 20;

/// The current snapshot's metadata and storage slot.
#[derive(Clone, Serialize, Deserialize)]
struct SnapshotRecord {
    meta: SnapshotHeader,
    slot: u64,
}

fn slot_key(slot: u64) -> Vec<u8> {
    [b"S".as_slice(), &slot.to_be_bytes()].concat()
}

/// The state machine of one node.
pub(crate) struct StateMachine {
    disk: Disk,
    /// Serializes snapshot builds and installs.
    saving: Arc<Mutex<()>>,
    applied: Option<LogId>,
    membership: StoredMembership,
    history: Arc<std::sync::Mutex<History>>,
    digests_kept: usize,
    publish: Published,
}

impl StateMachine {
    /// Loads the last snapshot in `disk`, and returns the state machine and its output channels. The last
    /// `digests_kept` digests are recorded in `history`.
    pub fn open(
        disk: Disk,
        history: Arc<std::sync::Mutex<History>>,
        digests_kept: usize,
    ) -> Result<(Self, Published), StoreError> {
        let mut state = MeshState::default();
        let mut meta = SnapshotMeta::default();
        if let Some((record, bytes)) = load(&disk)? {
            let (stored_state, stored_history) = contents(&bytes, record.meta.last_log_id)?;
            state = stored_state;
            *lock(&history) = stored_history;
            meta = record.meta.into();
        }
        let publish = Published::new(state);
        let machine = Self {
            disk,
            saving: Arc::default(),
            applied: meta.last_log_id,
            membership: meta.last_membership,
            history,
            digests_kept,
            publish: publish.clone(),
        };
        Ok((machine, publish))
    }
}

fn load(disk: &Disk) -> Result<Option<(SnapshotRecord, Vec<u8>)>, StoreError> {
    let Some(record) = disk.get(RECORD_KEY)? else {
        return Ok(None);
    };
    let record: SnapshotRecord = cbor::from_slice(&record, RECORD_BYTES_MAX)?;
    let bytes = disk.get(&slot_key(record.slot))?.ok_or(StoreError::SnapshotLost)?;
    Ok(Some((record, bytes)))
}

/// Durably replaces the stored snapshot, unless the stored one is newer. `saving` serializes snapshot builds and
/// installs.
async fn save(disk: &Disk, saving: &Mutex<()>, meta: &SnapshotMeta, bytes: &[u8]) -> Result<(), StoreError> {
    let _alone = saving.lock().await;
    let old = load(disk)?.map(|(record, _)| record);
    if old.as_ref().is_some_and(|old| old.meta.last_log_id > meta.last_log_id) {
        return Ok(());
    }
    let mut batch = WriteBatch::default();
    replace(disk, &mut batch, meta, bytes)?;
    Ok(disk.write(batch).await?)
}

/// Adds the writes that replace the snapshot to `batch`.
pub(in crate::log) fn replace(
    disk: &Disk,
    batch: &mut WriteBatch,
    meta: &SnapshotMeta,
    bytes: &[u8],
) -> Result<(), StoreError> {
    let slot = load(disk)?.map_or(0, |(old, _)| old.slot + 1);
    // Remove the bytes in every earlier slot.
    batch.remove_range(b"S", b"T");
    batch.put(&slot_key(slot), bytes);
    batch.put(RECORD_KEY, &cbor::to_vec(&SnapshotRecord { meta: meta.clone().into(), slot })?);
    Ok(())
}

/// The state after the snapshot in `disk`, and the last entry that it covers.
pub(in crate::log) fn snapshot(disk: &Disk) -> Result<(MeshState, Option<LogId>), StoreError> {
    let Some((record, bytes)) = load(disk)? else { return Ok((MeshState::default(), None)) };
    let (state, _) = contents(&bytes, record.meta.last_log_id)?;
    Ok((state, record.meta.last_log_id))
}

/// Encodes a snapshot: the format, the state and the recent digests.
pub(in crate::log) fn snapshot_bytes(state: &MeshState, history: &History) -> Result<Vec<u8>, CborError> {
    cbor::to_vec(&(SNAPSHOT_FORMAT, state, history))
}

/// The contents of a snapshot that covers the log up to `last`.
pub(in crate::log) fn contents(bytes: &[u8], last: Option<LogId>) -> Result<(MeshState, History), CborError> {
    /// The layout of formats 2 to 5.
    #[derive(Deserialize)]
    struct Stored(u32, StoredState, History, #[serde(default)] StoredExtensions);

    // The format is the second byte: CBOR encodes a short array's header in one byte, and a small number in another.
    if bytes.get(1).is_some_and(|&format| (MESH_STATE_FORMAT..=SNAPSHOT_FORMAT).contains(&format.into())) {
        return cbor::from_slice::<(u32, _, _)>(bytes, SNAPSHOT_BYTES_MAX).map(|(_, state, history)| (state, history));
    }
    let Stored(format, state, history, mut extensions) = match cbor::from_slice(bytes, SNAPSHOT_BYTES_MAX) {
        Ok(stored) => stored,
        Err(error) => return format_1_contents(bytes, last.map_or(0, |last| last.index)).ok_or(error),
    };
    match format {
        3..=5 => {}
        2 => extensions.details = inline_details::of_snapshot(bytes)?,
        _ => return Err(CborError::Malformed(format!("snapshot format {format} is not supported"))),
    }
    Ok((upgrade(state, extensions), history))
}

/// Decodes a snapshot of format 1, which holds the state and optionally a history. Every entry up to `index` gets the
/// zero digest, as it would on a member that replays those entries.
fn format_1_contents(bytes: &[u8], index: u64) -> Option<(MeshState, History)> {
    let with_history = cbor::from_slice::<(StoredState, History)>(bytes, SNAPSHOT_BYTES_MAX).map(|(state, _)| state);
    let mut state = with_history.or_else(|_| cbor::from_slice(bytes, SNAPSHOT_BYTES_MAX)).ok()?;
    let mut history = History::default();
    for index in index.saturating_sub(History::MAX as u64)..=index {
        state.applied = Applied { index, ..Applied::default() };
        history.push(state.applied, History::MAX);
    }
    Some((upgrade(state, StoredExtensions::default()), history))
}

/// Applies one entry and advances the digest.
pub(in crate::log) fn apply_entry(state: &mut MeshState, entry: &Entry) -> EntryOutcome {
    let outcome = apply_payload(state, entry);
    state.applied = advance(state.applied, entry);
    outcome
}

fn apply_payload(state: &mut MeshState, entry: &Entry) -> EntryOutcome {
    let index = entry.log_id.index;
    let author = entry.author;
    match &entry.payload {
        Payload::Normal(command) => {
            let outcome = state.apply_command(command, entry.origin());
            tracing::debug!(index, ?author, command = command.name(), ?outcome, "applied");
            outcome.or_else(UpdateRefusal::into_outcome)
        }
        Payload::Update(update) => {
            let outcome = state.apply_update(update, entry.origin());
            tracing::debug!(index, ?author, update = update.name(), ?outcome, "applied");
            outcome
        }
        Payload::Blank | Payload::Membership(_) => Ok(Outcome::Done),
    }
}

/// The log's index and digest after `entry`. An entry of format 1 has no body, and leaves the digest unchanged.
fn advance(applied: Applied, entry: &Entry) -> Applied {
    let LogId { leader_id, index } = entry.log_id;
    let leader = [leader_id.term.to_le_bytes(), leader_id.node_id.0.to_le_bytes()];
    match entry.body() {
        Some(body) => applied.then(index, leader.as_flattened(), body),
        None => Applied { index, ..applied },
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let entries: Vec<EntryResponder<TypeConfig>> = entries.try_collect().await?;
        let mut next = MeshState::clone(&self.publish.get());
        let mut replies = Vec::new();
        for (entry, proposer) in entries {
            self.applied = Some(entry.log_id);
            let outcome = apply_entry(&mut next, &entry);
            lock(&self.history).push(next.applied, self.digests_kept);
            if let Payload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            replies.extend(proposer.map(|proposer| (proposer, outcome)));
        }
        // Publish first, so that a proposer finds its change in the state.
        self.publish.set(next);
        for (proposer, outcome) in replies {
            proposer.send(outcome);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            disk: self.disk.clone(),
            saving: Arc::clone(&self.saving),
            applied: self.applied,
            membership: self.membership.clone(),
            state: self.publish.get(),
            history: lock(&self.history).clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, bytes: Vec<u8>) -> io::Result<()> {
        let (state, history) = contents(&bytes, meta.last_log_id).map_err(StoreError::from)?;
        save(&self.disk, &self.saving, meta, &bytes).await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        *lock(&self.history) = history;
        self.publish.set(state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(load(&self.disk)?.map(|(record, bytes)| Snapshot { meta: record.meta.into(), snapshot: bytes }))
    }
}

/// A state that is being written as a snapshot.
pub(crate) struct SnapshotBuilder {
    disk: Disk,
    saving: Arc<Mutex<()>>,
    applied: Option<LogId>,
    membership: StoredMembership,
    state: Arc<MeshState>,
    history: History,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        let bytes = snapshot_bytes(&self.state, &self.history).map_err(StoreError::from)?;
        save(&self.disk, &self.saving, &meta, &bytes).await?;
        Ok(Snapshot { meta, snapshot: bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ModelId, NodeId};
    use crate::log::raft::types::entry_id;
    use crate::log::rollback::history::Comparison;
    use crate::precision::{Bounds, Precision, Preference};
    use crate::state::Model;
    use crate::state::command::Command;
    use crate::state::extensions::Update;
    use crate::state::legacy::snapshot::downgrade;
    use serde_cbor::Value;
    use std::collections::BTreeMap;

    fn log_id(index: u64) -> LogId {
        entry_id(2, NodeId(1), index)
    }

    /// Decodes an entry that was stored with only its id and this field.
    fn stored(index: u64, field: &str, value: Value) -> Entry {
        let fields = BTreeMap::from([("log_id", serde_cbor::value::to_value(log_id(index)).unwrap()), (field, value)]);
        cbor::from_slice(&cbor::to_vec(&fields).unwrap(), usize::MAX).unwrap()
    }

    fn empty_stored_state() -> StoredState {
        downgrade(&MeshState::default()).0
    }

    fn format_1_blank(index: u64) -> Entry {
        stored(index, "payload", Value::Text("Blank".into()))
    }

    fn after(mut state: MeshState, entries: impl IntoIterator<Item = Entry>) -> MeshState {
        entries.into_iter().for_each(|entry| drop(apply_entry(&mut state, &entry)));
        state
    }

    #[test]
    fn a_snapshot_round_trips_and_an_unknown_format_is_named() {
        let entry = Entry::new(log_id(7), Payload::Update(Update::Replicas(3)), None);
        let (replicated, mut history) = (after(MeshState::default(), [entry]), History::default());
        assert_eq!(replicated.settings.replicas(), 3);
        history.push(replicated.applied, 1);
        let unknown = SNAPSHOT_FORMAT + 1;
        let newer = cbor::to_vec(&(unknown, empty_stored_state(), &history)).unwrap();
        assert!(contents(&newer, None).unwrap_err().to_string().contains(&format!("snapshot format {unknown}")));
        let format_6 = cbor::to_vec(&(6, &replicated, &history)).unwrap();
        assert_eq!(contents(&format_6, Some(log_id(7))).unwrap().0, replicated);
        let bytes = snapshot_bytes(&replicated, &history).unwrap();
        assert_eq!(contents(&bytes, Some(log_id(7))), Ok((replicated, history)));
        assert!(contents(&[0], None).is_err());
    }

    #[test]
    fn entries_for_30720_experts_stay_within_the_limit() {
        use crate::state::{Loss, ModelDetails, mesh::REPLICAS_MAX};
        let (id, sensitivity) = (ModelId([1; 32]), vec![vec![Loss { q4: 0.1, q8: 0.001 }; 512]; 60]);
        let model = Model { popularity: vec![vec![u32::MAX; 512]; 60], sensitivity, ..Model::default() };
        let files = [(String::new(), " ".repeat(ModelDetails::FILE_BYTES_MAX))].into();
        let details = ModelDetails { files, gate_energy: vec![vec![0.1; 512]; 60], ..ModelDetails::default() };
        let hosts: BTreeMap<_, _> = (1..=REPLICAS_MAX).map(|node| (NodeId(node.into()), Precision::Exact)).collect();
        let layout = crate::Layout::new(BTreeMap::new(), model.experts().map(|it| (it, hosts.clone())).collect());
        for update in
            [Update::RegisterModel { id, model, details }, Update::Prepare { model: id, layout: Some(layout) }]
        {
            let bytes = cbor::to_vec(&Entry::new(log_id(1), Payload::Update(update), None)).unwrap().len();
            assert!(bytes <= super::super::sled_log::ENTRY_BYTES_MAX, "{bytes}");
        }
    }

    #[test]
    fn a_format_3_snapshot_has_no_stages() {
        let extensions = BTreeMap::from([("replicas", 3)]);
        let bytes = cbor::to_vec(&(3, empty_stored_state(), History::default(), extensions)).unwrap();
        let mut expected = MeshState::default();
        expected.settings.replicas = Some(3);
        assert_eq!(contents(&bytes, None).unwrap().0, expected);
    }

    #[test]
    fn a_change_of_the_precision_settings_lifts_the_freeze() {
        for (bounds, preference, stays_frozen) in [
            (Bounds::AUTO, Preference::Exact, true),
            (Bounds::AUTO, Preference::Speed, false),
            (Bounds::only(Precision::Q8), Preference::Exact, false),
        ] {
            let register = Command::RegisterModel { id: ModelId([1; 32]), model: Model::default() };
            let mut frozen = after(MeshState::default(), [Entry::new(log_id(0), Payload::Normal(register), None)]);
            frozen
                .models
                .values_mut()
                .for_each(|record| Arc::make_mut(record).precision.frozen = Some(BTreeMap::new()));
            let entry =
                |author| Entry::new(log_id(1), Payload::Normal(Command::Precisions { bounds, preference }), author);
            let refused = after(frozen.clone(), [entry(Some(NodeId(9)))]);
            assert_eq!(refused.models, frozen.models);
            assert_eq!(after(frozen, [entry(None)]).default_record().precision.frozen.is_some(), stays_frozen);
        }
    }

    /// `value` as format 2 encodes it: with details inside each model.
    fn with_inline_details(value: &impl Serialize) -> Vec<u8> {
        fn insert(value: &mut Value) {
            let key = |name: &str| Value::Text(name.into());
            match value {
                Value::Map(model) if model.contains_key(&key("popularity")) => {
                    let details = BTreeMap::from([("files", BTreeMap::from([("a.json", "{}")]))]);
                    model.insert(key("details"), serde_cbor::value::to_value(details).unwrap());
                }
                Value::Map(fields) => fields.values_mut().for_each(insert),
                Value::Array(items) => items.iter_mut().for_each(insert),
                _ => {}
            }
        }
        let mut value = serde_cbor::from_slice(&cbor::to_vec(value).unwrap()).unwrap();
        insert(&mut value);
        cbor::to_vec(&value).unwrap()
    }

    #[test]
    fn format_2_entries_and_snapshots_yield_their_model_details() {
        let id = ModelId([1; 32]);
        let register = Payload::Normal(Command::RegisterModel { id, model: Model::default() });
        let body = with_inline_details(&(&register, None::<NodeId>));
        let entry = stored(5, "body", Value::Bytes(body.clone()));
        assert_eq!(entry.body(), Some(&body[..]));
        let replayed = after(MeshState::default(), [entry]);
        assert_eq!(*replayed.models[&id].registration, Model::default());
        assert_eq!(replayed.models[&id].details.files["a.json"], "{}");
        let snapshot = (2, downgrade(&replayed).0, History::default());
        assert_eq!(contents(&with_inline_details(&snapshot), None).unwrap().0, replayed);

        let plain = stored(5, "body", Value::Bytes(cbor::to_vec(&(&register, None::<NodeId>)).unwrap()));
        assert_eq!(plain.payload, register);
        assert!(contents(&cbor::to_vec(&snapshot).unwrap(), None).unwrap().0.models[&id].details.is_empty());
    }

    #[test]
    fn digests_match_regardless_of_the_format_1_snapshot_index() {
        let switch_over = || [Entry::new(log_id(10), Payload::Blank, None)];
        let replayed = after(MeshState::default(), (0..10).map(format_1_blank));
        let expected = after(replayed.clone(), switch_over());
        assert_ne!(expected.applied.digest, replayed.applied.digest);
        let digested = StoredState { applied: Applied { index: 6, digest: [9; 16] }, ..empty_stored_state() };
        let snapshots = [(4, cbor::to_vec(&empty_stored_state())), (6, cbor::to_vec(&(digested, History::default())))];
        for (index, bytes) in snapshots {
            let (snapshot, history) = contents(&bytes.unwrap(), Some(log_id(index))).unwrap();
            let lagging = after(MeshState::default(), (0..3).map(format_1_blank));
            assert_eq!(history.compare(lagging.applied), Comparison::Same);
            let state = after(snapshot, (index + 1..10).map(format_1_blank));
            assert_eq!(state, replayed);
            assert_eq!(after(state, switch_over()), expected);
        }
    }

    #[test]
    fn a_member_upgraded_long_after_the_others_is_not_outdated() {
        let mut history = History::default();
        history.push(Applied { index: 9000, digest: [1; 16] }, 1);
        assert_eq!(history.compare(after(MeshState::default(), (0..3).map(format_1_blank)).applied), Comparison::Same);
        assert_eq!(history.compare(Applied { index: 2, digest: [1; 16] }), Comparison::Unknown);
    }

    #[test]
    fn the_digest_covers_stored_bytes_that_this_build_would_encode_differently() {
        // `Leave`, with a field that this build does not know.
        let body = b"\x82\xa1\x66Normal\xa1\x65Leave\xa2\x64node\x04\x63why\x00\x04";
        let entry = stored(5, "body", Value::Bytes(body.to_vec()));
        let forwarded: Entry = cbor::from_slice(&cbor::to_vec(&entry).unwrap(), usize::MAX).unwrap();
        assert_eq!(forwarded.body(), Some(&body[..]));
        let encoded_here = Entry::new(entry.log_id, entry.payload.clone(), entry.author);
        let digest = |entry| crate::ids::hex(&after(MeshState::default(), [entry]).applied.digest);
        assert_ne!(digest(encoded_here), digest(entry));
        assert_eq!(digest(forwarded), "1e9d5be0fc7c66f3bf17da20a40cf2bb");
    }
}
