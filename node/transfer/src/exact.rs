//! Reads local blobs in place, as input for slicing or as memory-mapped tensors.
//!
//! Reads of an [`ExactBlob`] are not verified: the caller must verify the blob first or check the output.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use coel_os::sync::lock;
use coel_store::{BlobEntry, BlobError, BlobId, BlobReader, Blobs, Segment};
use coel_weights::error::LoadError;
use coel_weights::memory::{ReadError, Seal, WeightBytes};
use coel_weights::parts::{Part, PartKind};
use coel_weights::slicing::ReadAt;
use coel_weights::tensors::Tensors;

use super::seal::BlobSeal;

/// An open exact blob.
pub struct ExactBlob {
    reader: RefCell<BlobReader>,
    bytes: u64,
}

impl ExactBlob {
    /// Opens a local blob.
    ///
    /// # Errors
    /// [`BlobError`].
    pub fn open(blobs: &Blobs, entry: &BlobEntry) -> Result<Self, BlobError> {
        Ok(Self { reader: RefCell::new(blobs.reader(entry)?), bytes: entry.bytes })
    }

    /// Parses the blob's header. The returned part refers to the blob as file 0.
    ///
    /// # Errors
    /// [`LoadError`] if this is not an exact blob.
    pub fn part(&self, kind: PartKind) -> Result<Part, LoadError> {
        Part::of_blob(kind, self.bytes, |offset, into| self.read_at(0, offset, into))
    }
}

impl ReadAt for ExactBlob {
    fn read_at(&self, _: usize, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.reader.borrow_mut().read_at(offset, into).map_err(io::Error::other)
    }
}

/// Memory-maps a blob's tensors without loading them, for an engine that reads them from their files later, and
/// verifies them as it does. `what` names the blob in errors.
///
/// # Errors
/// [`MapError`] if the files are missing or are not a weight blob.
pub fn sealed_tensors(blobs: &Blobs, entry: &BlobEntry, what: &str) -> Result<Tensors, MapError> {
    let segments = blobs.segments(entry)?;
    let pieces = segments.iter().cloned().map(mapped).collect::<Result<Vec<_>, _>>()?;
    let seal = Arc::new(BlobSeal::new(blobs, entry, segments));
    let pieces = Vec::from_iter(pieces.into_iter().map(|piece| piece.sealed(seal.clone())));
    Ok(Tensors::parse_pieces(&pieces, what)?)
}

/// Maps blobs repeatedly, for a caller that computes on the mappings. A blob is hashed at its first mapping, and again
/// after one of its files has changed.
#[derive(Default)]
pub struct VerifiedMaps(Mutex<BTreeMap<BlobId, BlobSeal>>);

impl VerifiedMaps {
    /// Memory-maps a blob's tensors. The caller must check that they are still [intact](Tensors::intact) before it uses
    /// a result. `what` names the blob in errors.
    ///
    /// # Errors
    /// [`MapError`] if the files are missing or have other bytes.
    pub fn tensors(&self, blobs: &Blobs, entry: &BlobEntry, what: &str) -> Result<Tensors, MapError> {
        let segments = blobs.segments(entry)?;
        let mut seals = lock(&self.0);
        // A repair may have moved the blob to other files.
        let known = seals.remove(&entry.id).filter(|seal| seal.segments == segments);
        // The seal notes the versions first, so that the hash cannot vouch for a file that replaced the mapped one.
        let seal = known.unwrap_or_else(|| BlobSeal::new(blobs, entry, segments.clone()));
        let pieces = segments.iter().cloned().map(mapped).collect::<Result<Vec<_>, _>>()?;
        let in_files = pieces.iter().zip(&segments).filter(|(_, segment)| matches!(segment, Segment::File { .. }));
        let read = Vec::from_iter(in_files.map(|(piece, _)| piece.as_slice()));
        seal.check_all(&read)?;
        seals.insert(entry.id, seal);
        Ok(Tensors::parse_pieces(&pieces, what)?)
    }
}

/// A blob whose tensors cannot be mapped.
#[derive(Debug, thiserror::Error)]
pub enum MapError {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error("{}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("{} has become shorter", path.display())]
    Truncated { path: PathBuf },
    #[error(transparent)]
    Tensors(#[from] LoadError),
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Prepares a shard of a table for reads of its rows. It is too large to hash at every load, so only its first load
/// reads all of it, for the [sums of its pages](Blobs::fill_sums). Later ones hash the first chunk, which has the
/// header, and the rest only [if it was modified](verify_if_modified).
///
/// # Errors
/// As [`Blobs::verify`].
pub fn verify_table(blobs: &Blobs, entry: &BlobEntry) -> Result<(), BlobError> {
    let starts_intact = || blobs.read_chunk(&entry.id, 0).is_ok_and(|chunk| entry.chunk_matches(0, &chunk));
    if is_unmodified(blobs, entry)? && starts_intact() && blobs.fill_sums(entry).is_ok() {
        return Ok(());
    }
    // This records any damage, and switches to another checkpoint that has the blob.
    verify_and_note(blobs, entry)?;
    blobs.fill_sums(entry)
}

/// Verifies a blob, unless it was verified before and none of its files has been modified since.
pub fn verify_if_modified(blobs: &Blobs, entry: &BlobEntry) -> Result<(), BlobError> {
    if is_unmodified(blobs, entry)? { Ok(()) } else { verify_and_note(blobs, entry) }
}

/// Whether the blob was verified, and none of its files has been modified since.
fn is_unmodified(blobs: &Blobs, entry: &BlobEntry) -> Result<bool, BlobError> {
    let modified_ms = |segment: &Segment| match segment {
        Segment::Inline(_) => Some(0),
        Segment::File { path, .. } => {
            Some(fs::metadata(path).ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?.as_millis())
        }
    };
    let verified_ms = blobs.verified_ms(&entry.id).map(u128::from);
    let is_unchanged =
        |segment| modified_ms(segment).zip(verified_ms).is_some_and(|(modified, verified)| modified <= verified);
    let segments = blobs.segments(entry)?;
    Ok(blobs.has(&entry.id) && segments.iter().all(is_unchanged))
}

fn verify_and_note(blobs: &Blobs, entry: &BlobEntry) -> Result<(), BlobError> {
    blobs.verify(entry)?;
    // If recording fails, as on a full disk, the next load just verifies again.
    let _ = blobs.note_checked(&[(entry.id, true)]);
    Ok(())
}

fn mapped(segment: Segment) -> Result<WeightBytes, MapError> {
    match segment {
        Segment::Inline(bytes) => Ok(WeightBytes::from(bytes)),
        Segment::File { path, offset, bytes } => {
            let file =
                WeightBytes::map_sparsely(&path).map_err(|error| MapError::File { path: path.clone(), error })?;
            let from = offset as usize;
            let to = offset.saturating_add(bytes) as usize;
            file.slice(from..to).ok_or(MapError::Truncated { path })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use coel_store::{CHUNK_BYTES, NewPart, NewSlices};
    use coel_weights::parts::{Entry, frame};

    use super::*;

    #[test]
    fn a_blob_that_changed_between_two_mappings_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let mut bytes = frame(None, &[Entry { name: "weight", dtype: "F32", shape: vec![4], bytes: 16 }]);
        bytes.extend([7; 16]);
        let entry = blobs.put(&bytes).unwrap();
        let Segment::File { path, .. } = blobs.segments(&entry).unwrap().remove(0) else { panic!("not a file") };
        let maps = VerifiedMaps::default();
        let map = || {
            maps.tensors(&blobs, &entry, "blob").map(|tensors| tensors.data_bytes()).map_err(|error| error.to_string())
        };
        let touch = |time| fs::File::options().write(true).open(&path).unwrap().set_modified(time).unwrap();
        assert_eq!(map(), Ok(16));
        touch(UNIX_EPOCH);
        assert_eq!(map(), Ok(16));

        *bytes.last_mut().unwrap() = 8;
        fs::write(&path, &bytes).unwrap();
        touch(UNIX_EPOCH + Duration::from_secs(9));
        assert_eq!(map(), Err(ReadError::Corrupt { file: path.clone() }.to_string()));
    }

    #[test]
    fn a_blob_is_rehashed_only_if_it_may_have_changed() {
        let later = SystemTime::now() + Duration::from_secs(3600);
        for (damaged, modified, is_noted, is_noticed) in [
            (CHUNK_BYTES, UNIX_EPOCH, true, false),
            (CHUNK_BYTES, UNIX_EPOCH, false, true),
            (CHUNK_BYTES, later, true, true),
            (CHUNK_BYTES, UNIX_EPOCH + Duration::from_secs(9), true, true),
            (0, UNIX_EPOCH, true, true),
        ] {
            let (dir, mut bytes) = (tempfile::tempdir().unwrap(), vec![7; CHUNK_BYTES + 1]);
            let (blobs, path, entry) =
                (Blobs::open(dir.path()).unwrap(), dir.path().join("table"), BlobEntry::of(&bytes));
            fs::write(&path, &bytes).unwrap();
            fs::File::options().write(true).open(&path).unwrap().set_modified(UNIX_EPOCH).unwrap();
            let segments = vec![Segment::File { path: path.clone(), offset: 0, bytes: entry.bytes }];
            blobs
                .keep(vec![NewPart { key: [0; 32], exact: (entry.clone(), segments), slices: NewSlices::None }])
                .unwrap();
            verify_table(&blobs, &entry).unwrap();
            if !is_noted {
                blobs.note_checked(&[(entry.id, false)]).unwrap();
            }
            bytes[damaged] = 8;
            fs::write(&path, &bytes).unwrap();
            fs::File::options().write(true).open(&path).unwrap().set_modified(modified).unwrap();
            let is_modified = modified != UNIX_EPOCH || !is_noted;
            assert_eq!(verify_if_modified(&blobs, &entry).is_err(), is_modified, "{modified:?}, {is_noted}");
            assert_eq!(verify_table(&blobs, &entry).is_err(), is_noticed, "byte {damaged}, {modified:?}, {is_noted}");
        }
    }
}
