//! Fallback references for blobs that several checkpoints contain.
//!
//! A blob refers to the checkpoint that was imported last, and remembers the earlier ones. When that checkpoint is
//! deleted or overwritten, the blob is read from another, so the models that share it do not depend on each other's
//! folders. A blob with a file of its own falls back to these checkpoints too.

use super::error::BlobError;
use super::segment::{self, Keep, Record, Segment};
use super::stamps::Standing;
use super::store::{Blobs, RECORD_BYTES_MAX, index_key, put_record};
use crate::cbor;
use crate::disk::WriteBatch;
use crate::ids::BlobId;
use crate::manifest::{BlobEntry, CHUNK_BYTES};

/// Maximum number of fallback references per blob.
pub(super) const EARLIER_MAX: usize = 15;
const EARLIER_BYTES_MAX: usize = EARLIER_MAX * RECORD_BYTES_MAX;

pub(super) fn key(id: &BlobId) -> Vec<u8> {
    [b"R".as_slice(), &id.0].concat()
}

impl Blobs {
    /// The blob's fallback references, newest first.
    fn earlier_references(&self, id: &BlobId) -> Vec<Vec<Segment>> {
        let stored = self.0.index.get(&key(id)).ok().flatten();
        stored.and_then(|bytes| cbor::from_slice(&bytes, EARLIER_BYTES_MAX).ok()).unwrap_or_default()
    }

    /// Makes `segments` the blob's reference, and remembers the one that it replaces.
    pub(super) fn refer(
        &self,
        batch: &mut WriteBatch,
        entry: &BlobEntry,
        segments: Vec<Segment>,
    ) -> Result<(), BlobError> {
        if let Ok(Record { keep: Keep::Reference(replaced), .. }) = self.stored_record(&entry.id)
            && replaced != segments
        {
            let all = [replaced].into_iter().chain(self.earlier_references(&entry.id));
            let earlier: Vec<_> = all.filter(|other| *other != segments).take(EARLIER_MAX).collect();
            put_record(batch, &key(&entry.id), &earlier, EARLIER_BYTES_MAX)?;
        }
        let record = Record { bytes: entry.bytes, keep: Keep::Reference(segments) };
        put_record(batch, &index_key(&entry.id), &record, RECORD_BYTES_MAX)
    }

    /// Remembers `segments` for the case that the blob's own file is lost.
    pub(super) fn add_fallback(
        &self,
        batch: &mut WriteBatch,
        id: &BlobId,
        segments: Vec<Segment>,
    ) -> Result<(), BlobError> {
        let mut all = self.earlier_references(id);
        all.retain(|other| *other != segments);
        all.insert(0, segments);
        all.truncate(EARLIER_MAX);
        put_record(batch, &key(id), &all, EARLIER_BYTES_MAX)
    }

    /// Keeps the reference of a blob that is getting its own file as a fallback.
    pub(super) fn demote_reference(&self, batch: &mut WriteBatch, id: &BlobId) -> Result<(), BlobError> {
        match self.read_record(id) {
            Ok(Record { keep: Keep::Reference(segments), .. }) => self.add_fallback(batch, id, segments),
            _ => Ok(()),
        }
    }

    pub(super) fn has_whole_file(&self, id: &BlobId, bytes: u64) -> bool {
        std::fs::metadata(self.path(id)).is_ok_and(|file| file.len() >= bytes)
    }

    pub(super) fn best_fallback(&self, id: &BlobId) -> Option<(Standing, Vec<Segment>)> {
        let earlier = self.earlier_references(id).into_iter();
        let rated = earlier.map(|segments| (self.in_place(id, &segments).standing(|| None), segments));
        rated.min_by_key(|(standing, _)| *standing)
    }

    /// Returns `record`, or a fallback reference that has a better standing.
    pub(super) fn with_best_files(&self, id: &BlobId, record: Record) -> Record {
        if matches!(record.keep, Keep::File) && self.has_whole_file(id, record.bytes) {
            return record;
        }
        let is_better = |other: Standing| match &record.keep {
            Keep::File => other.counts(),
            Keep::Reference(newest) => other < self.in_place(id, newest).standing(|| self.verified_ms(id)),
        };
        match self.best_fallback(id) {
            Some((other, segments)) if is_better(other) => {
                Record { bytes: record.bytes, keep: Keep::Reference(segments) }
            }
            _ => record,
        }
    }

    pub(super) fn is_own_file(&self, id: &BlobId, segments: &[Segment]) -> bool {
        matches!(segments, [Segment::File { path, .. }] if *path == self.path(id))
    }

    /// Reads the blob into `buffer` and verifies it. If its checkpoint has changed, switches the blob to an intact
    /// fallback reference.
    pub(super) fn check_or_switch(
        &self,
        entry: &BlobEntry,
        segments: Vec<Segment>,
        buffer: &mut [u8],
    ) -> Result<(), BlobError> {
        let is_own = self.is_own_file(&entry.id, &segments);
        let mut read_and_hash = |segments: &[Segment]| {
            self.stamped(&entry.id, segments, || self.check_chunks(entry, segments.to_vec(), buffer))
        };
        let Err(fault) = read_and_hash(&segments) else { return Ok(()) };
        // Report a damaged reference as a changed source. `Keep::fault` ignores the segments, so none are passed.
        let fault = if is_own { fault } else { Keep::Reference(Vec::new()).fault()(fault) };
        let earlier = if fault.is_source_changed() { self.earlier_references(&entry.id) } else { Vec::new() };
        let mut long_enough =
            earlier.into_iter().filter(|fallback| segment::check(&entry.id, entry.bytes, fallback).is_ok());
        let Some(intact) = long_enough.find(|fallback| read_and_hash(fallback).is_ok()) else {
            return Err(fault);
        };
        let mut batch = WriteBatch::default();
        self.refer(&mut batch, entry, intact)?;
        self.write_with_stamps(batch)
    }

    /// Checks every chunk without keeping the content.
    pub fn verify(&self, entry: &BlobEntry) -> Result<(), BlobError> {
        let segments = self.segments(entry)?;
        self.check_or_switch(entry, segments, &mut vec![0; entry.bytes.min(CHUNK_BYTES as u64) as usize])
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::{NewPart, NewSlices};

    pub const WEIGHTS: &[u8] = b"shared weights";

    pub fn import(blobs: &Blobs, path: &Path) -> BlobEntry {
        fs::write(path, WEIGHTS).unwrap();
        let entry = BlobEntry::of(WEIGHTS);
        let segments = vec![Segment::File { path: path.into(), offset: 0, bytes: entry.bytes }];
        let key = BlobId::of(path.as_os_str().as_encoded_bytes()).0;
        blobs.keep(vec![NewPart { key, exact: (entry.clone(), segments), slices: NewSlices::None }]).unwrap();
        entry
    }

    #[test]
    fn a_lost_file_is_read_from_an_imported_checkpoint() {
        for is_stored_first in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let blobs = Blobs::open(dir.path().join("data")).unwrap();
            let checkpoint = dir.path().join("checkpoint");
            if is_stored_first {
                blobs.put(WEIGHTS).unwrap();
            }
            let entry = import(&blobs, &checkpoint);
            if !is_stored_first {
                let mut download = blobs.receive(&entry).unwrap();
                download.write(0, WEIGHTS).unwrap();
                download.finish().unwrap();
            }
            assert!(blobs.has_own(&entry.id));

            fs::remove_file(blobs.path(&entry.id)).unwrap();
            assert!(blobs.has(&entry.id) && !blobs.has_own(&entry.id));
            assert_eq!(blobs.read_verified(&entry).unwrap(), WEIGHTS);

            fs::remove_file(&checkpoint).unwrap();
            assert!(!blobs.has(&entry.id));
        }
    }

    #[test]
    fn a_shared_blob_is_readable_while_one_checkpoint_remains() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path().join("data")).unwrap();
        let [first, second, third] = ["first", "second", "third"].map(|name| dir.path().join(name));
        let [_, _, entry] = [&first, &second, &third].map(|path| import(&blobs, path));

        fs::remove_file(&third).unwrap();
        assert!(blobs.has(&entry.id));
        assert_eq!(blobs.read_chunk(&entry.id, 0).unwrap(), WEIGHTS);

        fs::write(&second, WEIGHTS.to_ascii_uppercase()).unwrap();
        assert_eq!(blobs.read_verified(&entry).unwrap(), WEIGHTS);
        assert_eq!(blobs.read_chunk(&entry.id, 0).unwrap(), WEIGHTS, "unverified reads use the fallback too");

        fs::remove_file(&first).unwrap();
        assert!(blobs.verify(&entry).unwrap_err().is_source_changed());
    }
}
