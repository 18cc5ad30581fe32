//! Shared download state: progress per blob, distrusted sources and cloud claims.
//!
//! The download task writes it. Status and progress reports and peers' status queries read it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Instant;

use coel_os::sync::lock;
use coel_store::BlobId;

use super::schedule::DISTRUST;
use super::tally::SourceTally;
use super::wire::{READ, WANTED};

/// A source that sent bytes which do not match the manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Distrusted {
    /// The source's name.
    pub name: String,
    /// Whether the source is a cloud location rather than a peer.
    pub is_cloud: bool,
    /// A description of the last blob that it corrupted.
    pub what: String,
    /// The time of that failure.
    pub at: Instant,
}

/// A view of the node's downloads, updated by the download task.
#[derive(Debug, Default)]
pub struct DownloadWatch(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    arrived: BTreeMap<BlobId, u64>,
    distrusted: BTreeMap<String, Distrusted>,
    /// [`WANTED`] or [`READ`] for each blob that this node has claimed.
    claims: BTreeMap<BlobId, u8>,
    tallies: Vec<Weak<SourceTally>>,
}

/// Tells peers that this node is downloading a blob from the cloud, or intends to. Dropping it releases the claim.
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
        lock(&self.0)
    }

    pub(super) fn set_arrived(&self, blob: BlobId, bytes: u64) {
        self.seen().arrived.insert(blob, bytes);
    }

    /// Starts counting where the chunks of `blobs` come from.
    pub fn tally(&self, blobs: BTreeSet<BlobId>) -> Arc<SourceTally> {
        let tally = Arc::new(SourceTally { blobs, bytes: Mutex::default() });
        let mut seen = self.seen();
        seen.tallies.retain(|tally| tally.strong_count() > 0);
        seen.tallies.push(Arc::downgrade(&tally));
        tally
    }

    /// Records a verified chunk.
    pub(super) fn count(&self, blob: BlobId, bytes: u64, source: impl Fn() -> String) {
        for tally in self.seen().tallies.iter().filter_map(Weak::upgrade).filter(|it| it.blobs.contains(&blob)) {
            *lock(&tally.bytes).entry(source()).or_default() += bytes;
        }
    }

    /// Clears the progress of a deleted blob.
    pub fn forget(&self, blob: &BlobId) {
        self.seen().arrived.remove(blob);
    }

    pub(super) fn distrust(&self, name: String, is_cloud: bool, what: String) {
        self.seen().distrusted.insert(name.clone(), Distrusted { name, is_cloud, what, at: Instant::now() });
    }

    /// The status byte of a blob that is not stored locally.
    pub(super) fn claim(&self, blob: &BlobId) -> u8 {
        self.seen().claims.get(blob).copied().unwrap_or(0)
    }

    /// Verified bytes of a blob whose download began since the node started.
    pub fn arrived(&self, blob: &BlobId) -> Option<u64> {
        self.seen().arrived.get(blob).copied()
    }

    /// The sources that are currently used only as a last resort.
    pub fn distrusted(&self) -> Vec<Distrusted> {
        let mut seen = self.seen();
        seen.distrusted.retain(|_, source| source.at.elapsed() < DISTRUST);
        seen.distrusted.values().cloned().collect()
    }
}
