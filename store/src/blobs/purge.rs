//! Deletes a removed model's blobs, safely even if a concurrent import is reusing some of them.
//!
//! An import marks a blob before it looks it up or writes it, and a purge deletes under the same lock. Either the mark
//! comes first and the blob stays, or the import finds it missing and recreates it.

use std::collections::BTreeSet;

use coel_os::sync::lock;

use super::draft::{NOTE_BYTES_MAX, NOTE_PREFIX};
use super::error::BlobError;
use super::store::{Blobs, erase};
use crate::cbor;
use crate::disk::{DiskError, WriteBatch};
use crate::ids::BlobId;
use crate::manifest::Slices;

/// Blobs deleted per index write. Downloads and imports are blocked meanwhile.
const BATCH_BLOBS: usize = 64;

/// The blobs that imports use.
#[derive(Default)]
pub(super) struct Marks {
    trackers: usize,
    used: BTreeSet<BlobId>,
}

/// A guard that keeps the [marks](Blobs::mark_used) of imports in effect. The marks are cleared when the last tracker
/// is dropped.
#[must_use]
pub struct Tracker(Blobs);

impl Drop for Tracker {
    fn drop(&mut self) {
        let Self(blobs) = self;
        let mut marks = lock(&blobs.0.marks);
        marks.trackers -= 1;
        if marks.trackers == 0 {
            marks.used.clear();
        }
    }
}

impl Blobs {
    /// Enables marks. An import holds the tracker until its model is registered, and a purge takes one before it reads
    /// the list of models.
    pub fn track(&self) -> Tracker {
        lock(&self.0.marks).trackers += 1;
        Tracker(self.clone())
    }

    /// Protects blobs from [`Self::purge`] while a [`Tracker`] exists. [`Self::noted`], [`Self::keep`] and
    /// [`Self::keep_draft`] mark their blobs themselves.
    pub fn mark_used(&self, ids: impl IntoIterator<Item = BlobId>) {
        let mut marks = lock(&self.0.marks);
        if marks.trackers > 0 {
            marks.used.extend(ids);
        }
    }

    /// Whether a running import has [marked](Self::mark_used) the blob.
    pub fn is_marked(&self, id: &BlobId) -> bool {
        lock(&self.0.marks).used.contains(id)
    }

    /// Deletes blobs with their partial downloads and import notes. Referenced files are left alone. Returns the blobs
    /// that were skipped because they are marked, pinned or being received.
    ///
    /// # Errors
    /// [`BlobError`]. Calling it again, also after a crash, finishes the job.
    pub fn purge(&self, ids: &[BlobId]) -> Result<Vec<BlobId>, BlobError> {
        let mut busy = Vec::new();
        let mut gone = BTreeSet::new();
        for batch_ids in ids.chunks(BATCH_BLOBS) {
            let marks = lock(&self.0.marks);
            let mut promised = lock(&self.0.promised);
            let pinned = lock(&self.0.pinned);
            let receiving = lock(&self.0.receiving);
            let mut batch = WriteBatch::default();
            for id in batch_ids {
                if marks.used.contains(id) || pinned.contains_key(id) || receiving.contains(id) {
                    busy.push(*id);
                    continue;
                }
                // Delete the files first, because the index write may need their space.
                self.delete(&self.path(id))?;
                self.delete(&self.partial_path(id))?;
                self.delete_sums(id);
                Self::forget(&mut batch, id);
                promised.end(id);
                gone.insert(*id);
            }
            self.write_removals(batch)?;
        }
        self.forget_notes(&gone)?;
        Ok(busy)
    }

    /// Deletes the notes of purged blobs. A stale note could make a later import skip a part and depend on another
    /// checkpoint's copy.
    fn forget_notes(&self, gone: &BTreeSet<BlobId>) -> Result<(), BlobError> {
        let mut batch = WriteBatch::default();
        for key in self.0.index.keys(&[NOTE_PREFIX], &[NOTE_PREFIX + 1]).collect::<Result<Vec<_>, _>>()? {
            let note = self.0.index.get(&key)?.and_then(|bytes| cbor::from_slice(&bytes, NOTE_BYTES_MAX).ok());
            if note.is_some_and(|slices: Slices| gone.contains(&slices.exact.id)) {
                erase(&mut batch, &key);
            }
        }
        self.write_removals(batch)
    }

    fn write_removals(&self, batch: WriteBatch) -> Result<(), BlobError> {
        match self.write_index(batch) {
            // A full disk is tolerated: a record without its file does not count as stored, and later batches free more
            // space.
            Ok(()) | Err(DiskError::Full(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BlobEntry, NewPart, NewSlices, Segment};

    #[test]
    fn a_purge_deletes_own_files_but_not_checkpoints_or_blobs_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let (blobs, checkpoint) = (Blobs::open(dir.path().join("data")).unwrap(), dir.path().join("checkpoint"));
        std::fs::write(&checkpoint, b"weights").unwrap();
        let exact = BlobEntry::of(b"weights");
        let import = |key| {
            let segments = vec![Segment::File { path: checkpoint.clone(), offset: 0, bytes: exact.bytes }];
            blobs.keep(vec![NewPart { key, exact: (exact.clone(), segments), slices: NewSlices::None }]).unwrap();
        };
        import([1; 32]);
        let [promised, pinned] = [b"promised".as_slice(), b"pinned"].map(|content| blobs.put(content).unwrap().id);
        blobs.promise(&promised, true);
        let arriving = BlobEntry::of(b"arriving");
        let all = [exact.id, promised, pinned, arriving.id];

        let in_use = (blobs.track(), blobs.pin(vec![pinned]), blobs.receive(&arriving).unwrap());
        assert!(blobs.noted(&[1; 32]).unwrap().is_some());
        assert_eq!(blobs.purge(&all).unwrap(), [exact.id, pinned, arriving.id]);
        assert!(blobs.has(&exact.id) && blobs.has(&pinned) && !blobs.has(&promised));
        blobs.put(b"promised").unwrap();
        blobs.discard_copy(&promised).expect("the promise ended with the purged copy");

        drop(in_use);
        assert_eq!(blobs.purge(&all).unwrap(), []);
        assert_eq!((blobs.list().unwrap(), blobs.files().unwrap(), blobs.usage().used_bytes), (vec![], vec![], 0));
        assert_eq!(std::fs::read(&checkpoint).unwrap(), b"weights");
        import([2; 32]);
        assert_eq!(blobs.noted(&[1; 32]).unwrap(), None);
    }
}
