//! Caches a summary of each index record in memory, because inventories and loads look up every blob repeatedly.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use coel_os::sync::lock;

use super::error::BlobError;
use super::segment::{Keep, Record, Segment};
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
    /// The files that a reference points into, with their minimum lengths.
    pub reference: Option<Arc<[(PathBuf, u64)]>>,
}

impl From<Record> for Outline {
    fn from(Record { bytes, keep }: Record) -> Self {
        let Keep::Reference(segments) = keep else { return Self { bytes, reference: None } };
        let mut files: Vec<(PathBuf, u64)> = Vec::new();
        for segment in segments {
            let Segment::File { path, offset, bytes } = segment else { continue };
            let before = files.pop_if(|(last, _)| *last == path).map_or(0, |(_, end)| end);
            files.push((path, offset.saturating_add(bytes).max(before)));
        }
        Self { bytes, reference: Some(files.into()) }
    }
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
        let found = self.read_record(id).map(Outline::from);
        if let Ok(_) | Err(BlobError::Missing { .. }) = found {
            outlines.insert(*id, found.as_ref().ok().cloned());
        }
        found
    }

    /// Writes to the index and notifies watchers. Every change to a blob's record must go through here.
    pub(super) fn write_index(&self, batch: WriteBatch) -> Result<(), DiskError> {
        let changed: Vec<_> =
            batch.keys().filter_map(|key| key.strip_prefix(b"B")?.try_into().ok()).map(BlobId).collect();
        let written = self.0.index.write_blocking(batch);
        let mut outlines = lock(&self.0.outlines);
        changed.iter().for_each(|id| _ = outlines.remove(id));
        self.0.changes.send_if_modified(|()| written.is_ok() && !changed.is_empty());
        written
    }
}
