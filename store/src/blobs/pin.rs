//! Keeps blobs from being discarded while this node reads them.

use std::collections::btree_map::Entry;

use coel_os::sync::lock;

use super::Blobs;
use crate::BlobId;

/// Protects blobs from [`Blobs::discard`] until it is dropped.
#[must_use]
pub struct Pinned {
    blobs: Blobs,
    ids: Vec<BlobId>,
}

impl Blobs {
    /// Protects these blobs, including those that have not arrived yet. A damaged one can still be replaced.
    pub fn pin(&self, ids: Vec<BlobId>) -> Pinned {
        let mut pinned = lock(&self.0.pinned);
        ids.iter().for_each(|id| *pinned.entry(*id).or_default() += 1);
        // Do not notify for a single blob: every request with an adapter pins its manifest, and each notification
        // triggers an inventory.
        self.0.changes.send_if_modified(|()| ids.len() > 1);
        Pinned { blobs: self.clone(), ids }
    }

    /// Whether any [`Pinned`] protects the blob.
    pub fn is_pinned(&self, id: &BlobId) -> bool {
        lock(&self.0.pinned).contains_key(id)
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let mut pinned = lock(&self.blobs.0.pinned);
        for id in &self.ids {
            match pinned.entry(*id) {
                Entry::Occupied(mut count) if *count.get() > 1 => *count.get_mut() -= 1,
                Entry::Occupied(count) => _ = count.remove(),
                Entry::Vacant(_) => {}
            }
        }
        self.blobs.0.changes.send_if_modified(|()| self.ids.len() > 1);
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::BlobError;

    #[test]
    fn a_blob_cannot_be_discarded_until_its_last_pin_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let (blobs, id) = (Blobs::open(dir.path()).unwrap(), BlobId::of(b"weights"));
        let (first, second) = (blobs.pin(vec![id, id]), blobs.pin(vec![id]));
        drop(first);
        assert_matches!(blobs.discard(&id), Err(BlobError::Busy { .. }));
        assert_matches!(blobs.discard_copy(&id), Err(BlobError::Busy { .. }));
        drop(second);
        assert!(!blobs.is_pinned(&id) && blobs.discard(&id).is_ok());
    }
}
