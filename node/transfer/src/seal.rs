//! Verifies paged experts and rows of n-gram tables when an engine reads them from their files.
//!
//! Bytes are hashed at their first read. Later reads rely on the versions of the files. A row is not hashed at all
//! while its files have the versions at which the store verified the whole blob.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::{Mutex, OnceLock};
use std::{fmt, io};

use coel_os::file::FileExt;
use coel_os::sync::lock;
use coel_store::{BlobEntry, Blobs, CHUNK_BYTES, Segment};
use coel_weights::memory::{FileRange, FileVersion, ReadError, Seal};

pub(crate) struct BlobSeal {
    blobs: Blobs,
    entry: BlobEntry,
    segments: Vec<Segment>,
    /// The files' versions at the last successful check of the whole blob, and whether they are known to be intact.
    whole: Mutex<(Option<Vec<FileVersion>>, bool)>,
    intact_chunks: Mutex<BTreeSet<u32>>,
    /// The files' versions at the first read of a row, if the store had verified those.
    verified: OnceLock<Option<Vec<FileVersion>>>,
}

impl BlobSeal {
    pub(crate) fn new(blobs: &Blobs, entry: &BlobEntry, segments: Vec<Segment>) -> Self {
        let whole = Mutex::new((versions(&segments), false));
        Self {
            blobs: blobs.clone(),
            entry: entry.clone(),
            segments,
            whole,
            intact_chunks: Mutex::default(),
            verified: OnceLock::new(),
        }
    }

    /// Each segment, with its offset in the blob.
    fn positioned(&self) -> impl Iterator<Item = (u64, &Segment)> {
        self.segments.iter().scan(0, |next, segment| Some((std::mem::replace(next, *next + segment.bytes()), segment)))
    }

    /// Reads a chunk. `file` is `open_path`, which may have been moved since it was opened.
    fn read_chunk(&self, index: u32, open_path: &Path, file: &File) -> io::Result<Vec<u8>> {
        let mut chunk = vec![0; self.entry.chunk_bytes(index).unwrap_or(0)];
        let start = u64::from(index) * CHUNK_BYTES as u64;
        for (at, segment) in self.positioned() {
            let (from, to) = (at.max(start), (at + segment.bytes()).min(start + chunk.len() as u64));
            if from >= to {
                continue;
            }
            let into = &mut chunk[(from - start) as usize..(to - start) as usize];
            match segment {
                Segment::Inline(bytes) => into.copy_from_slice(&bytes[(from - at) as usize..(to - at) as usize]),
                Segment::File { path, offset, .. } if path == open_path => {
                    file.read_exact_at(into, offset + from - at)?
                }
                Segment::File { path, offset, .. } => File::open(path)?.read_exact_at(into, offset + from - at)?,
            }
        }
        Ok(chunk)
    }
}

impl Seal for BlobSeal {
    fn places(&self) -> Vec<FileRange<'_>> {
        self.segments.iter().filter_map(place).collect()
    }

    fn check_all(&self, read: &[&[u8]]) -> Result<(), ReadError> {
        let now = versions(&self.segments);
        let (before, is_intact) = lock(&self.whole).clone();
        let is_unchanged = now.is_some() && now == before;
        if is_unchanged && is_intact {
            return Ok(());
        }
        let mut hasher = blake3::Hasher::new();
        let mut read = read.iter().copied();
        for segment in &self.segments {
            hasher.update(match segment {
                Segment::Inline(bytes) => bytes.as_slice(),
                Segment::File { .. } => read.next().unwrap_or_default(),
            });
        }
        if hasher.finalize() != self.entry.id.0 {
            let file = self.segments.iter().find_map(place).map(|place| place.file.into());
            return Err(ReadError::Corrupt { file: file.unwrap_or_default() });
        }
        // A change may have come after the read, so the hash vouches only for versions that were seen before it.
        *lock(&self.whole) = (now, is_unchanged);
        Ok(())
    }

    fn check_chunks(&self, wanted: &FileRange<'_>, file: &File) -> Result<(), ReadError> {
        let now = versions(&self.segments);
        let if_verified = || now.clone().filter(|_| self.blobs.is_verified_in(&self.entry.id, &self.segments));
        if now.is_some() && now == *self.verified.get_or_init(if_verified) {
            return Ok(());
        }
        let start = self.positioned().find_map(|(at, segment)| {
            let held = place(segment).filter(|held| held.file == wanted.file)?;
            wanted.offset.checked_sub(held.offset).filter(|inside| *inside < held.bytes).map(|inside| at + inside)
        });
        let start = start.ok_or_else(|| ReadError::Corrupt { file: wanted.file.into() })?;
        for index in (start / CHUNK_BYTES as u64) as u32..(start + wanted.bytes).div_ceil(CHUNK_BYTES as u64) as u32 {
            if lock(&self.intact_chunks).contains(&index) {
                continue;
            }
            let chunk = self.read_chunk(index, wanted.file, file);
            let chunk = chunk.map_err(|error| ReadError::Io { file: wanted.file.into(), why: error.to_string() })?;
            if !self.entry.chunk_matches(index, &chunk) {
                // Makes the next load hash the blob, although its files may show no sign of change.
                if let Err(error) = self.blobs.note_checked(&[(self.entry.id, false)]) {
                    tracing::debug!(%error, "cannot record a failed verification");
                }
                return Err(ReadError::Corrupt { file: wanted.file.into() });
            }
            lock(&self.intact_chunks).insert(index);
        }
        Ok(())
    }
}

impl fmt::Debug for BlobSeal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlobSeal({})", self.entry.id)
    }
}

fn place(segment: &Segment) -> Option<FileRange<'_>> {
    match segment {
        Segment::Inline(_) => None,
        Segment::File { path, offset, bytes } => Some(FileRange { file: path, offset: *offset, bytes: *bytes }),
    }
}

/// `None` if a file is missing.
fn versions(segments: &[Segment]) -> Option<Vec<FileVersion>> {
    let files = BTreeSet::from_iter(segments.iter().filter_map(place).map(|place| place.file));
    files.into_iter().map(FileVersion::of).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const HEADER: &[u8] = b"header";
    /// The offset of the weights in their file.
    const OFFSET: usize = 100;

    fn write(path: &Path, weights: &[u8]) {
        fs::write(path, [&[0; OFFSET], weights].concat()).unwrap();
    }

    fn seal(dir: &Path, path: &Path, weights: &[u8]) -> BlobSeal {
        write(path, weights);
        let blobs = Blobs::open(dir.join("data")).unwrap();
        let entry = blobs.put(&[HEADER, weights].concat()).unwrap();
        let in_file = Segment::File { path: path.into(), offset: OFFSET as u64, bytes: weights.len() as u64 };
        BlobSeal::new(&blobs, &entry, vec![Segment::Inline(HEADER.into()), in_file])
    }

    #[test]
    fn an_expert_is_hashed_at_its_first_read_and_after_its_file_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("model");
        let seal = seal(dir.path(), &path, b"weights");
        let check = |read: &[u8]| seal.check_all(&[read]);
        let corrupt = Err(ReadError::Corrupt { file: path.clone() });
        assert_eq!(check(b"WEIGHTS"), corrupt);
        assert_eq!(check(b"weights"), Ok(()));
        assert_eq!(check(b"skipped"), Ok(()), "an unchanged file is hashed once");
        write(&path, b"WEIGHTS, overwritten");
        assert_eq!(check(b"weights"), Ok(()), "these bytes were read before the write");
        assert_eq!(check(b"WEIGHTS"), corrupt);
    }

    #[test]
    fn a_row_is_not_hashed_while_its_file_has_the_verified_version() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let entry = blobs.put(b"weights").unwrap();
        let segments = blobs.segments(&entry).unwrap();
        let row = place(&segments[0]).unwrap();
        // Hashing this file instead of the blob's fails.
        let other = tempfile::tempfile().unwrap();
        let skips = |seal: &BlobSeal| seal.check_chunks(&row, &other).is_ok();
        let load = || BlobSeal::new(&blobs, &entry, segments.clone());
        let loaded = load();
        assert!(skips(&loaded));
        File::options().write(true).open(row.file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(!skips(&loaded) && !skips(&load()));
        blobs.verify(&entry).unwrap();
        assert!(skips(&load()));
        blobs.note_checked(&[(entry.id, false)]).unwrap();
        assert!(!skips(&load()));
    }

    #[test]
    fn a_row_fails_only_if_one_of_its_chunks_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let mut weights = vec![7; CHUNK_BYTES + 50];
        let seal = seal(dir.path(), &path, &weights);
        weights[CHUNK_BYTES + 49] = 8;
        write(&path, &weights);
        let file = File::open(&path).unwrap();
        let check = |at| seal.check_chunks(&FileRange { file: &path, offset: (OFFSET + at) as u64, bytes: 8 }, &file);
        let last_of_first_chunk = CHUNK_BYTES - HEADER.len() - 8;
        assert_eq!((check(0), check(last_of_first_chunk)), (Ok(()), Ok(())));
        assert!(seal.blobs.verified_ms(&seal.entry.id).is_some());
        assert_eq!(check(last_of_first_chunk + 1), Err(ReadError::Corrupt { file: path.clone() }));
        assert_eq!(seal.blobs.verified_ms(&seal.entry.id), None);
    }
}
