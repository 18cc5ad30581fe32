//! What others may know of downloads: how much of each blob has arrived, which sources sent wrong bytes, and what is read from the cloud.
//!
//! Owns [`DownloadWatch`]. The task that fetches writes it; status, progress and other nodes read it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use coel_store::BlobId;

use super::schedule::DISTRUST;
use super::wire::{READ, WANTED};

/// A source that sent bytes which do not match the manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Distrusted {
    /// Its name.
    pub name: String,
    /// It is a place in the cloud, not a node.
    pub is_cloud: bool,
    /// What was wrong last.
    pub what: String,
    /// When.
    pub at: Instant,
}

/// Written by the task that fetches.
#[derive(Debug, Default)]
pub struct DownloadWatch(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    arrived: BTreeMap<BlobId, u64>,
    distrusted: BTreeMap<String, Distrusted>,
    /// What this node says of blobs that it reads from the cloud, or is about to.
    claims: BTreeMap<BlobId, u8>,
}

/// This node reads a blob from the cloud, or is about to, until this is dropped.
pub struct CloudClaim {
    watch: Arc<DownloadWatch>,
    blob: BlobId,
}

impl CloudClaim {
    pub(super) fn new(watch: &Arc<DownloadWatch>, blob: BlobId) -> Self {
        watch.seen().claims.insert(blob, WANTED);
        Self { watch: watch.clone(), blob }
    }

    pub(super) fn begin(&self) {
        self.watch.seen().claims.insert(self.blob, READ);
    }
}

impl Drop for CloudClaim {
    fn drop(&mut self) {
        self.watch.seen().claims.remove(&self.blob);
    }
}

impl DownloadWatch {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_arrived(&self, blob: BlobId, bytes: u64) {
        self.seen().arrived.insert(blob, bytes);
    }

    /// A blob was dropped: what had come of it does not count any more.
    pub fn forget(&self, blob: &BlobId) {
        self.seen().arrived.remove(blob);
    }

    pub(super) fn distrust(&self, name: String, is_cloud: bool, what: String) {
        self.seen().distrusted.insert(name.clone(), Distrusted { name, is_cloud, what, at: Instant::now() });
    }

    /// What this node says of a blob that does not lie here.
    pub(super) fn claim(&self, blob: &BlobId) -> u8 {
        self.seen().claims.get(blob).copied().unwrap_or(0)
    }

    /// Verified bytes of a blob that came since the node started, or is on its way.
    pub fn arrived(&self, blob: &BlobId) -> Option<u64> {
        self.seen().arrived.get(blob).copied()
    }

    /// The sources that are asked only for what nobody else can deliver.
    pub fn distrusted(&self) -> Vec<Distrusted> {
        let mut seen = self.seen();
        seen.distrusted.retain(|_, source| source.at.elapsed() < DISTRUST);
        seen.distrusted.values().cloned().collect()
    }
}
