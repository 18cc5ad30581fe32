//! Detects changes to the files that blobs are read from in place.
//!
//! When a reference is hashed, the result is recorded with its files' stamps (size, mtime and inode), taken before
//! hashing. It stays valid until a stamp changes. Results are saved in batches; if a crash loses one, the blob is
//! hashed again.

use std::path::{Path, PathBuf};

use coel_os::file::Stat;
use coel_os::sync::lock;
use serde::{Deserialize, Serialize};

use super::error::BlobError;
use super::references::EARLIER_MAX;
use super::segment::Segment;
use super::store::{Blobs, RECORD_BYTES_MAX, put_record};
use crate::cbor;
use crate::disk::WriteBatch;
use crate::ids::BlobId;

/// A file is assumed unchanged while these are equal. The device is left out, because a reboot can renumber it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStamp {
    pub bytes: u64,
    pub modified_ns: u64,
    pub inode: u64,
}

impl FileStamp {
    /// `None` if the file is missing or inaccessible.
    pub fn of(path: &Path) -> Option<Self> {
        let Stat { stamp, bytes, modified_ns, .. } = Stat::of(path).ok()?;
        Some(Self { bytes, modified_ns: modified_ns as u64, inode: stamp.inode })
    }
}

/// The result of hashing a reference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hashed {
    pub stamps: Vec<FileStamp>,
    pub is_intact: bool,
}

impl Hashed {
    pub fn standing(&self, now: &[FileStamp]) -> Standing {
        match (self.stamps == now, self.is_intact) {
            (true, true) => Standing::Intact,
            (true, false) => Standing::Lost,
            (false, _) => Standing::Changed,
        }
    }
}

/// The state of a local copy, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    Intact,
    /// Hashed by a release that recorded no stamps, and not modified since.
    Presumed,
    /// A file has changed since the blob was hashed.
    Changed,
    /// A file is missing, too short, or known to have other content.
    Lost,
}

impl Standing {
    /// Whether the copy counts as stored.
    pub fn counts(self) -> bool {
        self <= Self::Presumed
    }

    pub fn needs_hashing(self) -> bool {
        matches!(self, Self::Presumed | Self::Changed)
    }
}

/// The results for a blob's references, newest first, each under the hash of its segments.
pub(super) type Results = Vec<(BlobId, Hashed)>;

/// A reference's files with their minimum lengths, and its last result.
pub(super) struct InPlace {
    /// The hash of the reference's segments.
    place: BlobId,
    files: Vec<(PathBuf, u64)>,
    hashed: Option<Hashed>,
}

impl InPlace {
    /// `None` if a file is missing or too short.
    fn stamps(&self) -> Option<Vec<FileStamp>> {
        self.files.iter().map(|(path, end)| FileStamp::of(path).filter(|file| file.bytes >= *end)).collect()
    }

    /// A reference without a recorded result is presumed intact if no file was modified after `verified_ms`, the time
    /// of the blob's last verification.
    pub fn standing(&self, verified_ms: impl Fn() -> Option<u64>) -> Standing {
        let predates_verification = |file: &FileStamp| Some(file.modified_ns / 1_000_000) <= verified_ms();
        match (self.stamps(), &self.hashed) {
            (None, _) => Standing::Lost,
            (Some(now), Some(hashed)) => hashed.standing(&now),
            (Some(now), None) if now.iter().all(predates_verification) => Standing::Presumed,
            (Some(_), None) => Standing::Changed,
        }
    }
}

pub(super) fn key(id: &BlobId) -> Vec<u8> {
    [b"S".as_slice(), &id.0].concat()
}

/// The standing of a blob's own file or of its best reference. Reads no content.
pub fn standing(blobs: &Blobs, id: &BlobId) -> Standing {
    let Ok(outline) = blobs.outline(id) else { return Standing::Lost };
    let fallback = || blobs.best_fallback(id).map(|(standing, _)| standing);
    let Some(reference) = outline.reference else {
        if blobs.has_whole_file(id, outline.bytes) {
            return Standing::Intact;
        }
        return fallback().filter(|standing| standing.counts()).unwrap_or(Standing::Lost);
    };
    let newest = reference.standing(|| blobs.verified_ms(id));
    if newest.counts() {
        return newest;
    }
    fallback().map_or(newest, |fallback| fallback.min(newest))
}

impl Blobs {
    fn results(&self, id: &BlobId) -> Results {
        let unsaved = lock(&self.0.unsaved).get(id).cloned();
        let saved = || cbor::from_slice(&self.0.index.get(&key(id)).ok()??, RECORD_BYTES_MAX).ok();
        unsaved.or_else(saved).unwrap_or_default()
    }

    pub(super) fn in_place(&self, id: &BlobId, segments: &[Segment]) -> InPlace {
        let mut files: Vec<(PathBuf, u64)> = Vec::new();
        for segment in segments {
            let Segment::File { path, offset, bytes } = segment else { continue };
            let end = offset.saturating_add(*bytes);
            match files.last_mut() {
                // Consecutive segments of one file share an entry.
                Some((last_path, last_end)) if *last_path == *path => *last_end = end.max(*last_end),
                _ => files.push((path.clone(), end)),
            }
        }
        let place = BlobId::of(&cbor::to_vec(&segments).unwrap_or_default());
        let hashed = self.results(id).into_iter().find_map(|(other, hashed)| (other == place).then_some(hashed));
        InPlace { place, files, hashed }
    }

    /// Runs `hash` and, if `segments` are a reference, records its result. After an I/O error, the previous result is
    /// kept.
    pub(super) fn stamped(
        &self,
        id: &BlobId,
        segments: &[Segment],
        hash: impl FnOnce() -> Result<(), BlobError>,
    ) -> Result<(), BlobError> {
        if self.is_own_file(id, segments) {
            return hash();
        }
        let reference = self.in_place(id, segments);
        let stamps = reference.stamps();
        let outcome = hash();
        let is_conclusive = matches!(outcome, Ok(()) | Err(BlobError::Corrupt { .. } | BlobError::OtherContent { .. }));
        let hashed = stamps.map(|stamps| Hashed { stamps, is_intact: outcome.is_ok() });
        let is_changed = hashed != reference.hashed;
        if is_conclusive
            && is_changed
            && let Some(hashed) = hashed
        {
            let others = self.results(id).into_iter().filter(|(place, _)| *place != reference.place);
            let results = [(reference.place, hashed)].into_iter().chain(others.take(EARLIER_MAX)).collect();
            lock(&self.0.unsaved).insert(*id, results);
            lock(&self.0.outlines).remove(id);
            self.0.changes.send_replace(());
        }
        outcome
    }

    /// Writes `batch` together with the unsaved results.
    pub(super) fn write_with_stamps(&self, mut batch: WriteBatch) -> Result<(), BlobError> {
        let saving = lock(&self.0.unsaved).clone();
        saving.iter().try_for_each(|(id, results)| put_record(&mut batch, &key(id), results, RECORD_BYTES_MAX))?;
        if batch.keys().next().is_some() {
            self.write_index(batch)?;
        }
        // A result that changed during the write is still unsaved.
        lock(&self.0.unsaved).retain(|id, results| saving.get(id) != Some(&*results));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use super::super::references::tests::{WEIGHTS, import};
    use super::super::store::erase;
    use super::*;

    fn set_modified(path: &Path, time: SystemTime) {
        File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
    }

    #[test]
    fn a_changed_file_is_unavailable_until_its_hash_is_verified() {
        let (longer, other) = ([WEIGHTS, b"!"].concat(), WEIGHTS.to_ascii_uppercase());
        for (content, written, later_s, hashed) in [
            (&longer[..], "model", 0, Standing::Intact),
            (WEIGHTS, "model", 9, Standing::Intact),
            (WEIGHTS, "replacement", 0, Standing::Intact),
            (&other[..], "model", 9, Standing::Lost),
            (&other[..], "replacement", 0, Standing::Lost),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let [data, path, written] = ["data", "model", written].map(|name| dir.path().join(name));
            let blobs = Blobs::open(&data).unwrap();
            let entry = import(&blobs, &path);
            assert_eq!(standing(&blobs, &entry.id), Standing::Intact);
            let modified = fs::metadata(&path).unwrap().modified().unwrap();
            fs::write(&written, content).unwrap();
            set_modified(&written, modified + Duration::from_secs(later_s));
            fs::rename(&written, &path).unwrap();
            assert_eq!((standing(&blobs, &entry.id), blobs.has(&entry.id)), (Standing::Changed, false));
            assert_eq!(blobs.check(&entry.id).unwrap(), hashed.counts());
            drop(blobs);
            assert_eq!(standing(&Blobs::open(&data).unwrap(), &entry.id), hashed);
        }
    }

    #[test]
    fn a_reference_without_stamps_counts_unless_it_was_modified_after_its_verification() {
        let dir = tempfile::tempdir().unwrap();
        let (blobs, path) = (Blobs::open(dir.path().join("data")).unwrap(), dir.path().join("model"));
        let (entry, mut batch) = (import(&blobs, &path), WriteBatch::default());
        erase(&mut batch, &key(&entry.id));
        blobs.write_index(batch).unwrap();
        set_modified(&path, UNIX_EPOCH + Duration::from_secs(1 << 30));
        assert_eq!((standing(&blobs, &entry.id), blobs.has(&entry.id)), (Standing::Presumed, true));
        set_modified(&path, SystemTime::now() + Duration::from_secs(60));
        assert_eq!(standing(&blobs, &entry.id), Standing::Changed);
        assert_eq!(blobs.read_verified(&entry).unwrap(), WEIGHTS);
        assert_eq!(standing(&blobs, &entry.id), Standing::Intact);
    }
}
