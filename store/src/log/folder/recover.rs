//! Recovers a mesh that has lost its quorum, from one member's log.
//!
//! Only the operator can start a [`Recovery`]. The surviving member becomes the sole voter of a mesh with a new id. The
//! new id fences off the former members, and keeps two partitions apart if both are recovered. The survivor's whole log
//! is applied, including entries not known to be committed, because they may have been acknowledged.
//!
//! Invariant: after a crash at any point, the folder holds either the complete former mesh or the complete new one.

use super::{close, io_error, kept_log, log_dir, mark, open_member};
use crate::disk::{Disk, WriteBatch, sync_folder};
use crate::ids::{MeshId, NodeId, Peer};
use crate::log::error::LogError;
use crate::log::raft::sled_log::{Identity, SledLog, StoreError};
use crate::log::raft::state_machine::{apply_entry, replace, snapshot, snapshot_bytes};
use crate::log::raft::types::{LogId, Membership, RaftNode, SnapshotMeta, StoredMembership, Vote, entry_id};
use crate::log::rollback::history::History;
use crate::state::mesh::MeshState;
use coel_os::access::create_private_folder;
use coel_os::durable;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// A member's log, opened for recovery. The node must not be running.
pub struct Recovery {
    dir: PathBuf,
    disk: Disk,
    survivor: Survivor,
}

/// The state that a member's log provides for a recovery.
pub(crate) struct Survivor {
    identity: Identity,
    state: MeshState,
    /// The highest known term.
    term: u64,
    last: LogEnd,
}

/// The position of a log's last entry. Of two logs of one mesh, the one with the greater position has every entry that
/// either log knows to be committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// The term of the last entry.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

impl Survivor {
    /// Replays the log in `disk`. Returns `None` if it has no members. This node need not be a member: it may have left
    /// the mesh and still hold the only surviving log.
    pub fn of(disk: &Disk, log: &SledLog, identity: Identity) -> Result<Option<Self>, StoreError> {
        let (mut state, covered) = snapshot(disk)?;
        for entry in log.all_entries()? {
            if Some(entry.log_id) > covered {
                // A refused entry changes nothing, and no proposer is waiting.
                let _ = apply_entry(&mut state, &entry);
            }
        }
        let (vote, last_entry) = log.end()?;
        let last_id = last_entry.max(covered);
        let last = last_id.map_or(LogEnd::default(), |id| LogEnd { term: id.leader_id.term, index: id.index });
        let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.term);
        Ok((!state.members.is_empty()).then_some(Self { identity, state, term, last }))
    }

    /// Whether the log lists this node as the only member.
    pub fn is_alone(&self) -> bool {
        self.state.members.keys().eq([&self.identity.node])
    }

    /// Rewrites the log in `disk` so that this node, with identity `peer`, is the sole voter of the new `mesh`.
    pub async fn begin(self, disk: &Disk, log: &SledLog, mesh: MeshId, peer: Peer) -> Result<Identity, StoreError> {
        let Self { identity, state: mut next, term, last } = self;
        next.recover(identity.node, peer, mesh);
        // The recovery counts as one more entry, in a new term. The new log is a snapshot that ends at that entry.
        let at = entry_id(term + 1, identity.node, last.index + 1);
        next.applied = next.applied.then(at.index, &mesh.0, &[]);
        let identity = Identity { mesh, ..identity };
        let mut batch = WriteBatch::default();
        // The history starts empty, because no follower has a log of the former mesh.
        let bytes = snapshot_bytes(&next, &History::default())?;
        replace(disk, &mut batch, &snapshot_meta(at, &next), &bytes)?;
        log.restart(&mut batch, identity, Vote::new(term + 2, identity.node), at)?;
        disk.write(batch).await?;
        Ok(identity)
    }
}

impl Recovery {
    /// Reads the log in the data folder `dir`. Changes nothing.
    ///
    /// # Errors
    /// [`LogError`] if the folder belongs to no mesh, is in use, is unreadable, or has an empty log.
    pub async fn open(dir: &Path) -> Result<Self, LogError> {
        let (disk, log, identity) = open_member(dir).await?;
        let survivor = Survivor::of(&disk, &log, identity)?;
        let survivor = survivor.ok_or_else(|| LogError::NothingToRecover { path: dir.into() })?;
        Ok(Self { dir: dir.into(), disk, survivor })
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.survivor.identity.node
    }

    /// The position of the log's last entry.
    pub fn last(&self) -> LogEnd {
        self.survivor.last
    }

    /// The state of the former mesh, according to this log.
    pub fn state(&self) -> &MeshState {
        &self.survivor.state
    }

    /// Closes the log unchanged, and returns its state.
    pub async fn into_state(self) -> MeshState {
        close(self.disk).await;
        self.survivor.state
    }

    /// Backs up the log, makes this node the sole voter of a new mesh, and returns that mesh's id. `peer` is the
    /// folder's current identity.
    ///
    /// # Errors
    /// [`LogError`]. The folder then holds either the complete former mesh or the complete new one.
    pub async fn commit(self, peer: Peer) -> Result<MeshId, LogError> {
        let Self { dir, disk, survivor } = self;
        let mesh = MeshId(rand::random());
        close(disk).await;
        keep_copy(&dir, survivor.state.mesh)?;
        let (disk, log, _) = open_member(&dir).await?;
        let identity = survivor.begin(&disk, &log, mesh, peer).await?;
        mark(&dir, identity)?;
        drop(log);
        close(disk).await;
        tracing::info!(%mesh, node = %identity.node, "recovered");
        Ok(mesh)
    }
}

/// Metadata of a snapshot that ends at `at`, with every member as a voter.
fn snapshot_meta(at: LogId, state: &MeshState) -> SnapshotMeta {
    let nodes = state.members.iter().map(|(node, member)| (*node, RaftNode { peer: member.peer.clone() }));
    let membership = Membership::from(nodes.collect::<BTreeMap<_, _>>());
    SnapshotMeta { last_log_id: Some(at), last_membership: StoredMembership::new(Some(at), membership) }
}

/// Backs up the log of `mesh` in the data folder `dir`. The copy gets its final name only once it is complete and
/// durable.
fn keep_copy(dir: &Path, mesh: MeshId) -> Result<(), LogError> {
    let kept = kept_log(dir, mesh);
    let partial = kept.with_extension("partial");
    if partial.exists() {
        fs::remove_dir_all(&partial).map_err(io_error(&partial))?;
    }
    copy_folder(&log_dir(dir), &partial)?;
    durable::rename(&partial, &kept).map_err(io_error(&kept))?;
    sync_folder(dir).map_err(io_error(dir))
}

/// Copies a folder recursively and syncs the copy.
fn copy_folder(from: &Path, to: &Path) -> Result<(), LogError> {
    create_private_folder(to).map_err(io_error(to))?;
    for entry in fs::read_dir(from).map_err(io_error(from))? {
        let entry = entry.map_err(io_error(from))?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        if source.is_dir() {
            copy_folder(&source, &target)?;
        } else {
            fs::copy(&source, &target).map_err(io_error(&source))?;
            durable::sync_path(&target).map_err(io_error(&target))?;
        }
    }
    sync_folder(to).map_err(io_error(to))
}
