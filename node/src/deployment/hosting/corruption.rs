//! Tracks the weights that were found with wrong bytes, so that the mesh's prompt caches can be cleared.
//!
//! Paged experts and tables are hashed at most at their first read, so cached prompts may have been computed from bytes
//! that a failing disk changed later. A missing or truncated file only causes read errors.

use std::collections::BTreeSet;

use coel_store::{BlobEntry, BlobId, Blobs};
use tokio::sync::watch;

/// Whether a blob that failed verification has or had wrong bytes, instead of missing ones. Blocks on file I/O.
pub(crate) fn is_corrupt(blobs: &Blobs, entry: &BlobEntry) -> bool {
    match blobs.segments(entry) {
        Ok(_) => true,
        // A moved or truncated checkpoint. An earlier failed check may have removed its verification time.
        Err(fault) if fault.is_source_changed() => false,
        // A blob that was set back for a repair has no file. Unlike a deleted one, it has no verification time either.
        Err(_) => blobs.bytes(&entry.id).is_ok() && blobs.verified_ms(&entry.id).is_none(),
    }
}

/// The corrupt blobs that await repair. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct CorruptBlobs(watch::Sender<BTreeSet<BlobId>>);

impl Default for CorruptBlobs {
    fn default() -> Self {
        Self(watch::Sender::new(BTreeSet::new()))
    }
}

impl CorruptBlobs {
    pub(crate) fn insert(&self, blob: BlobId) {
        self.0.send_if_modified(|blobs| blobs.insert(blob));
    }

    pub(super) fn remove(&self, blob: &BlobId) {
        self.0.send_if_modified(|blobs| blobs.remove(blob));
    }

    /// Changes when a blob is found corrupt or is repaired, but not at a failed attempt to repair it.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeSet<BlobId>> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_bytes_are_corruption_and_a_deleted_file_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let [changed, deleted] = [b"changed", b"deleted"].map(|content| blobs.put(content).unwrap());
        let path = |entry: &BlobEntry| {
            let name = entry.id.to_string();
            dir.path().join("blobs").join(&name[..2]).join(&name)
        };
        std::fs::write(path(&changed), b"CHANGED").unwrap();
        std::fs::remove_file(path(&deleted)).unwrap();
        assert!(is_corrupt(&blobs, &changed));
        blobs.set_back(&changed.id).unwrap();
        assert!(is_corrupt(&blobs, &changed));
        assert!(!is_corrupt(&blobs, &deleted) && !is_corrupt(&blobs, &BlobEntry::of(b"never stored")));
    }

    #[test]
    fn a_corrupt_blob_is_announced_when_it_is_found_and_when_it_is_repaired() {
        let (corrupt, blob) = (CorruptBlobs::default(), BlobId([1; 32]));
        let mut changes = corrupt.subscribe();
        let announced = [false, true, true, false].map(|is_found| {
            if is_found {
                corrupt.insert(blob)
            } else {
                corrupt.remove(&blob)
            }
            changes.borrow_and_update().has_changed()
        });
        assert_eq!(announced, [false, true, false, true]);
    }
}
