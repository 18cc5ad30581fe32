//! Keeps a short checksum for each page of a blob that is read in small pieces, such as the rows of a table.
//!
//! Invariant: sums are computed only from a chunk that matches the manifest. A page that does not match its sum proves
//! nothing, and the reader must then hash its chunk. A file that is missing, torn or damaged therefore only costs time,
//! so it has no format version and is never synced. Like the index, it does not count towards the disk budget.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use coel_os::access::{Open, create_private_folder, open_private};
use coel_os::file::FileExt;
use coel_os::removal;

use super::error::BlobError;
use super::store::Blobs;
use super::{quota, segment};
use crate::disk::Room;
use crate::ids::BlobId;
use crate::manifest::{BlobEntry, CHUNK_BYTES};

/// A damaged page passes with a probability of 2^-64, and the sums take 0.2% of their blob's size.
const SUM_BYTES: usize = 8;

/// The open file of one blob's sums. It may be used concurrently.
pub struct PageSums {
    id: BlobId,
    /// `None` if it could neither be opened nor created.
    file: Option<File>,
    room: Room,
}

impl PageSums {
    /// The bytes of a blob that one sum covers. It divides [`CHUNK_BYTES`].
    pub const PAGE_BYTES: usize = 4 << 10;

    /// Whether `pages` are the blob's bytes from `start` on. Both ends must be those of a page or of the blob.
    pub fn matches(&self, start: u64, pages: &[u8]) -> bool {
        self.read(start, pages.len()).is_some_and(|stored| stored == self.compute(start, pages))
    }

    /// Whether `chunk` is chunk `index` of `entry`. If so, its sums are stored as far as the disk allows.
    pub fn check_chunk(&self, entry: &BlobEntry, index: u32, chunk: &[u8]) -> bool {
        let is_intact = entry.chunk_matches(index, chunk);
        if is_intact && let Err(error) = self.write(u64::from(index) * CHUNK_BYTES as u64, chunk) {
            tracing::debug!(blob = %self.id, %error, "cannot store the checksums of a table");
        }
        is_intact
    }

    /// Each sum depends on the blob and the position, so that it cannot vouch for misplaced bytes.
    fn compute(&self, start: u64, pages: &[u8]) -> Vec<u8> {
        let mut sums = Vec::new();
        for (index, page) in (start / Self::PAGE_BYTES as u64..).zip(pages.chunks(Self::PAGE_BYTES)) {
            let mut key = self.id.0;
            key[..size_of::<u64>()].copy_from_slice(&index.to_le_bytes());
            sums.extend_from_slice(&blake3::keyed_hash(&key, page).as_bytes()[..SUM_BYTES]);
        }
        sums
    }

    /// The stored sums of `bytes` of the blob from `start` on.
    fn read(&self, start: u64, bytes: usize) -> Option<Vec<u8>> {
        let mut sums = vec![0; bytes.div_ceil(Self::PAGE_BYTES) * SUM_BYTES];
        self.file.as_ref()?.read_exact_at(&mut sums, offset(start)).ok()?;
        Some(sums)
    }

    fn write(&self, start: u64, pages: &[u8]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let sums = self.compute(start, pages);
        self.room.check(sums.len() as u64).map_err(io::Error::other)?;
        file.write_all_at(&sums, offset(start))
    }

    /// Whether all sums of a range were written. Those that were not read as zeros, or are past the file's end.
    fn has(&self, start: u64, bytes: usize) -> bool {
        self.read(start, bytes).is_some_and(|sums| !sums.as_chunks::<SUM_BYTES>().0.contains(&[0; SUM_BYTES]))
    }
}

/// The position in the file of the sum of the page at `start`.
fn offset(start: u64) -> u64 {
    start / PageSums::PAGE_BYTES as u64 * SUM_BYTES as u64
}

impl Blobs {
    fn sums_path(&self, id: &BlobId) -> PathBuf {
        self.0.sums.join(id.to_string())
    }

    /// Opens or creates the file of a blob's sums.
    pub fn page_sums(&self, id: &BlobId) -> PageSums {
        let path = self.sums_path(id);
        let create = |_| create_private_folder(&self.0.sums).and_then(|()| open_private(&path, Open::New));
        // The last attempt finds a file that is read-only, or that another thread has just created.
        let file = File::options().read(true).write(true).open(&path).or_else(create).or_else(|_| File::open(&path));
        PageSums { id: *id, file: file.ok(), room: self.0.room.clone() }
    }

    /// Reads and verifies the chunks whose sums are missing, and stores those. It stops early if they cannot be stored.
    ///
    /// # Errors
    /// [`BlobError`] if one of these chunks is unreadable or damaged. Nothing records that.
    pub fn fill_sums(&self, entry: &BlobEntry) -> Result<(), BlobError> {
        let mut reader = segment::Reader::new(entry.id, self.segments(entry)?);
        reader.caches = false;
        let sums = self.page_sums(&entry.id);
        let mut buffer = Vec::new();
        for chunk in 0..entry.chunks.len() as u32 {
            let start = u64::from(chunk) * CHUNK_BYTES as u64;
            let bytes = entry.chunk_bytes(chunk).unwrap_or(0);
            if sums.has(start, bytes) {
                continue;
            }
            buffer.resize(bytes, 0);
            reader.read_at(start, &mut buffer)?;
            if !sums.check_chunk(entry, chunk, &buffer) {
                return Err(BlobError::Corrupt { id: entry.id, chunk, place: reader.place(start, bytes) });
            }
            if !sums.has(start, bytes) {
                tracing::warn!(blob = %entry.id, "cannot store the checksums of a table, so its rows are read slowly");
                break;
            }
        }
        Ok(())
    }

    /// If the file stays, the next start deletes it.
    pub(super) fn delete_sums(&self, id: &BlobId) {
        let _ = removal::remove_file(&self.sums_path(id));
    }

    /// Deletes the sums of blobs that are gone, which a crash or an earlier release can leave behind.
    pub(super) fn sweep_sums(&self) {
        for (name, _) in quota::files(&self.0.sums).unwrap_or_default() {
            if let Ok(id) = name.parse::<BlobId>()
                && matches!(self.bytes(&id), Err(BlobError::Missing { .. }))
            {
                self.delete_sums(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, fs};

    use super::*;

    const PAGE: usize = PageSums::PAGE_BYTES;

    #[test]
    fn only_chunks_without_sums_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let content = vec![7; CHUNK_BYTES + PAGE + 9];
        let entry = blobs.put(&content).unwrap();
        let sums = blobs.page_sums(&entry.id);
        assert!(!sums.matches(0, &content[..PAGE]));
        blobs.fill_sums(&entry).unwrap();
        assert!(sums.matches(0, &content) && sums.matches(CHUNK_BYTES as u64, &content[CHUNK_BYTES..]));
        assert!(!sums.matches(0, &[8; PAGE]));

        let path = blobs.sums_path(&entry.id);
        let complete = fs::read(&path).unwrap();
        assert_ne!(complete[..SUM_BYTES], complete[SUM_BYTES..2 * SUM_BYTES], "equal pages have different sums");
        fs::write(blobs.path(&entry.id), [&[8], &content[1..]].concat()).unwrap();
        fs::write(&path, &complete[..complete.len() - 1]).unwrap();
        blobs.fill_sums(&entry).expect("the damaged chunk has its sums");
        assert_eq!(fs::read(&path).unwrap(), complete);

        fs::write(&path, [&[0; SUM_BYTES], &complete[SUM_BYTES..]].concat()).unwrap();
        assert_matches!(blobs.fill_sums(&entry), Err(BlobError::Corrupt { chunk: 0, .. }));
        assert!(!sums.has(0, PAGE), "a damaged chunk gets no sums");
    }

    #[test]
    fn sums_are_no_weights_and_go_with_their_blob() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let [removed, purged, kept] = [b"a", b"b", b"c"].map(|content| {
            let entry = blobs.put(content).unwrap();
            blobs.fill_sums(&entry).unwrap();
            entry.id
        });
        let names = || Vec::from_iter(quota::files(&dir.path().join("sums")).unwrap().into_iter().map(|file| file.0));
        assert_eq!(names().len(), 3);
        blobs.discard(&removed).unwrap();
        blobs.purge(&[purged]).unwrap();
        assert_eq!(names(), [kept.to_string()]);

        drop(blobs.page_sums(&removed));
        drop(blobs);
        let blobs = Blobs::open(dir.path()).unwrap();
        assert_eq!(names(), [kept.to_string()]);
        assert_eq!((blobs.files().unwrap(), blobs.usage().used_bytes), (vec![(kept, 1)], 1));
    }
}
