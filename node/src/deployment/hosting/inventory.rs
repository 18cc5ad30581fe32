//! Tracks which of a model's blobs are on this disk. A full scan runs only after a change.
//!
//! The blob store notifies subscribers of its own changes. Changes by other programs are found by checking a rotating
//! sample of blobs. Each sample is spread over the whole model, so the next one detects a checkpoint that was moved or
//! changed. Every read verifies its blob in any case.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use coel_os::sync::lock;
use coel_store::stamps::standing;
use coel_store::{BlobId, Blobs, Holdings, Manifest, blob_changes};
use coel_transfer::fetch::Fetcher;
use tokio::sync::watch;

use crate::catalog::registry::ModelMeta;
use crate::util::memo::Version;

const SAMPLE_BLOBS: usize = 512;

/// The result of one scan.
pub(super) struct Found {
    pub is_complete: bool,
    pub holds: Option<Holdings>,
    pub lost: Option<Holdings>,
    /// The blobs whose files have changed since they were hashed, or were never stamped.
    pub unhashed: BTreeSet<BlobId>,
    /// The blobs that should be here, and those of them whose files are gone.
    expected: Vec<BlobId>,
    gone: BTreeSet<BlobId>,
    damaged: Vec<BlobId>,
    manifest: Version<Manifest>,
    changes: watch::Receiver<()>,
}

impl Found {
    fn scan(meta: &ModelMeta, blobs: &Blobs, fetcher: &Fetcher) -> Self {
        let changes = blob_changes(blobs);
        let damaged = fetcher.damaged_ids();
        let manifest = &meta.manifest;
        let (is_complete, holds) = fetcher.inventory(meta.id, manifest);
        let expected: Vec<_> =
            manifest.blobs().map(|blob| blob.id).filter(|id| is_complete || fetcher.is_expected(id)).collect();
        let gone: BTreeSet<_> = expected.iter().copied().filter(|id| !is_complete && !blobs.has(id)).collect();
        let lost = if gone.is_empty() { None } else { Holdings::of(meta.id, manifest, |id| gone.contains(id)) };
        let unhashed = expected.iter().copied().filter(|id| standing(blobs, id).needs_hashing()).collect();
        Self { is_complete, holds, lost, unhashed, expected, gone, damaged, manifest: Version::of(manifest), changes }
    }

    /// The blobs that are stored or read in place.
    pub fn here(&self, blobs: &Blobs) -> BTreeSet<BlobId> {
        // For a complete model, `expected` includes slices that may not have been made yet, so ask the store.
        let is_here = |id: &BlobId| !self.gone.contains(id) && (!self.is_complete || blobs.has(id));
        self.expected.iter().copied().filter(is_here).collect()
    }

    /// Whether the store has announced no change since the scan began.
    pub fn is_current(&self) -> bool {
        matches!(self.changes.has_changed(), Ok(false))
    }

    /// Whether no file is known to need restoring.
    pub fn is_intact(&self) -> bool {
        self.gone.is_empty() && self.damaged.is_empty()
    }
}

#[derive(Default)]
pub(super) struct Inventory {
    /// The latest scan, and the number of samples so far.
    latest: Mutex<(Option<Arc<Found>>, usize)>,
    changes: AtomicU64,
}

impl Inventory {
    /// Returns the latest scan if it is still valid, and otherwise rescans. Does blocking I/O.
    pub fn take(&self, meta: &ModelMeta, blobs: &Blobs, fetcher: &Fetcher) -> Arc<Found> {
        let (latest, turn) = &mut *lock(&self.latest);
        *turn += 1;
        let current = latest.take().filter(|found| {
            found.manifest == Version::of(&meta.manifest)
                && found.is_current()
                && found.damaged == fetcher.damaged_ids()
                && sample(&found.expected, *turn).all(|id| {
                    let now = standing(blobs, id);
                    let was_counted = !found.gone.contains(id);
                    now.counts() == was_counted && now.needs_hashing() == found.unhashed.contains(id)
                })
        });
        let usage = blobs.usage();
        if current.is_none() || usage.budget_bytes.is_some_and(|budget| usage.used_bytes > budget) {
            self.changes.fetch_add(1, Ordering::Relaxed);
        }
        let found = current.unwrap_or_else(|| Arc::new(Found::scan(meta, blobs, fetcher)));
        *latest = Some(found.clone());
        found
    }

    /// A counter that increases whenever the disk is found changed or over its quota.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }
}

fn sample<T>(all: &[T], turn: usize) -> impl Iterator<Item = &T> {
    let step = all.len().div_ceil(SAMPLE_BLOBS).max(1);
    all.iter().skip(turn % step).step_by(step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_bounded_and_reach_every_blob_in_turn() {
        for (blobs, turns) in [(0, 1), (512, 1), (513, 2), (30_720, 60)] {
            let all = Vec::from_iter(0..blobs);
            assert!((0..turns).all(|turn| sample(&all, turn).count() <= SAMPLE_BLOBS));
            assert!(BTreeSet::from_iter((7..7 + turns).flat_map(|turn| sample(&all, turn))).into_iter().eq(&all));
        }
    }
}
