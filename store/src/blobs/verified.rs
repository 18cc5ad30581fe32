//! Records in the index when each blob last passed verification.
//!
//! A timestamp is written only after the whole blob was hashed. A blob without one was found damaged, or has not been
//! verified since the index was rebuilt.

use super::error::BlobError;
use super::store::{Blobs, erase};
use crate::disk::WriteBatch;
use crate::ids::BlobId;
use crate::manifest::CHUNK_BYTES;
use std::time::{SystemTime, UNIX_EPOCH};

fn key(id: &BlobId) -> Vec<u8> {
    [b"V".as_slice(), &id.0].concat()
}

/// Records that the blob has just been verified.
pub(super) fn note(batch: &mut WriteBatch, id: &BlobId) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    batch.put(&key(id), &now.to_be_bytes());
}

/// Removes the timestamp.
pub(super) fn forget(batch: &mut WriteBatch, id: &BlobId) {
    erase(batch, &key(id));
}

impl Blobs {
    /// Records verification results: `true` sets a blob's timestamp, and `false` clears it.
    pub fn note_checked(&self, checked: &[(BlobId, bool)]) -> Result<(), BlobError> {
        let mut batch = WriteBatch::default();
        for (id, is_whole) in checked {
            if *is_whole { note(&mut batch, id) } else { forget(&mut batch, id) }
        }
        self.write_with_stamps(batch)
    }

    /// Hashes the whole blob, records the result, and returns whether it matches its id.
    ///
    /// # Errors
    /// [`BlobError`], also if the blob is not stored.
    pub fn check(&self, id: &BlobId) -> Result<bool, BlobError> {
        let record = self.record(id)?;
        let segments = self.recorded_segments(id, &record);
        let hashed = self.stamped(id, &segments, || {
            let mut hasher = blake3::Hasher::new();
            for chunk in 0..record.bytes.div_ceil(CHUNK_BYTES as u64) {
                hasher.update(&self.read_chunk(id, chunk as u32)?);
            }
            let got = BlobId(*hasher.finalize().as_bytes());
            if got == *id { Ok(()) } else { Err(BlobError::OtherContent { id: *id, got }) }
        });
        let is_whole = match hashed {
            Ok(()) => true,
            Err(BlobError::OtherContent { .. }) => false,
            Err(error) => return Err(error),
        };
        match self.note_checked(&[(*id, is_whole)]) {
            // The result is valid even if the disk is too full to record it.
            Err(error) if !error.is_full_disk() => Err(error),
            _ => Ok(is_whole),
        }
    }

    /// The time of the last successful verification, in Unix milliseconds.
    pub fn verified_ms(&self, id: &BlobId) -> Option<u64> {
        let note = self.0.index.get(&key(id)).ok()??;
        Some(u64::from_be_bytes(note.as_slice().try_into().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verification_time_is_cleared_on_damage_or_removal() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let id = blobs.put(b"weights").unwrap().id;
        let came = blobs.verified_ms(&id).unwrap();
        blobs.note_checked(&[(id, false)]).unwrap();
        assert_eq!(blobs.verified_ms(&id), None);
        blobs.note_checked(&[(id, true)]).unwrap();
        assert!(blobs.verified_ms(&id).unwrap() >= came);
        blobs.remove(&id).unwrap();
        assert_eq!(blobs.verified_ms(&id), None);
    }
}
