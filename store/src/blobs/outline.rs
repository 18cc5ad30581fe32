//! Caches a summary of each index record in memory, because inventories and loads look up every blob repeatedly.

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_os::sync::lock;

use super::error::BlobError;
use super::segment::{Keep, Record};
use super::stamps::InPlace;
use super::store::Blobs;
use crate::disk::{DiskError, WriteBatch};
use crate::ids::BlobId;

/// The cache is cleared at this size, because peers can ask about arbitrary ids.
const OUTLINES_MAX: usize = 1 << 18;

/// `None` for a blob that is not in the index.
pub(super) type Outlines = BTreeMap<BlobId, Option<Outline>>;

#[derive(Clone)]
pub(super) struct Outline {
    pub bytes: u64,
    pub reference: Option<Arc<InPlace>>,
}

impl Blobs {
    pub(super) fn outline(&self, id: &BlobId) -> Result<Outline, BlobError> {
        // The lock is held while the index is read, so that a write cannot leave a stale entry.
        let mut outlines = lock(&self.0.outlines);
        if let Some(known) = outlines.get(id) {
            return known.clone().ok_or(BlobError::Missing { id: *id });
        }
        if outlines.len() >= OUTLINES_MAX {
            outlines.clear();
        }
        let found = self.read_record(id).map(|Record { bytes, keep }| match keep {
            Keep::File => Outline { bytes, reference: None },
            Keep::Reference(segments) => Outline { bytes, reference: Some(Arc::new(self.in_place(id, &segments))) },
        });
        if let Ok(_) | Err(BlobError::Missing { .. }) = found {
            outlines.insert(*id, found.as_ref().ok().cloned());
        }
        found
    }

    /// Writes to the index and notifies watchers. Every change to a blob's record must go through here.
    pub(super) fn write_index(&self, batch: WriteBatch) -> Result<(), DiskError> {
        // The key of a blob's record is `B` followed by the blob's id.
        let changed: Vec<_> =
            batch.keys().filter_map(|key| key.strip_prefix(b"B")?.try_into().ok()).map(BlobId).collect();
        let written = self.0.index.write_blocking(batch);
        let mut outlines = lock(&self.0.outlines);
        for id in &changed {
            outlines.remove(id);
        }
        self.0.changes.send_if_modified(|()| written.is_ok() && !changed.is_empty());
        written
    }
}
