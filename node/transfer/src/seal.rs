//! Verifies paged experts and rows of n-gram tables when an engine reads them from their files.
//!
//! An expert is hashed at its first read, and later reads rely on the versions of its files. A row is checked at every
//! read, against the [sums of its pages](PageSums) or else against the hash of its chunk.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::{Mutex, OnceLock};
use std::{fmt, io};

use coel_os::file::FileExt;
use coel_os::sync::lock;
use coel_store::{BlobEntry, Blobs, CHUNK_BYTES, PageSums, Segment};
use coel_weights::memory::{FileRange, FileVersion, ReadError, Seal};

pub(crate) struct BlobSeal {
    blobs: Blobs,
    entry: BlobEntry,
    pub(crate) segments: Vec<Segment>,
    /// The files' versions at the last successful check of the whole blob, and whether they are known to be intact.
    whole: Mutex<(Option<Vec<FileVersion>>, bool)>,
    /// Opened at the first read of a row.
    sums: OnceLock<PageSums>,
}

impl BlobSeal {
    pub(crate) fn new(blobs: &Blobs, entry: &BlobEntry, segments: Vec<Segment>) -> Self {
        let whole = Mutex::new((versions(&segments), false));
        Self { blobs: blobs.clone(), entry: entry.clone(), segments, whole, sums: OnceLock::new() }
    }

    /// Each segment, with its offset in the blob.
    fn positioned(&self) -> impl Iterator<Item = (u64, &Segment)> {
        self.segments.iter().scan(0, |next, segment| Some((std::mem::replace(next, *next + segment.bytes()), segment)))
    }

    /// The smallest range of the blob that contains `range` and consists of whole units.
    fn aligned(&self, range: &Range<u64>, unit_bytes: usize) -> Range<u64> {
        let unit = unit_bytes as u64;
        range.start / unit * unit..range.end.next_multiple_of(unit).min(self.entry.bytes)
    }

    /// Reads a range of the blob. `file` is `open_path`, which may have been moved since it was opened.
    fn read_range(&self, Range { start, end }: Range<u64>, open_path: &Path, file: &File) -> io::Result<Vec<u8>> {
        let mut read = vec![0; (end - start) as usize];
        for (at, segment) in self.positioned() {
            let (from, to) = (at.max(start), (at + segment.bytes()).min(end));
            if from >= to {
                continue;
            }
            let into = &mut read[(from - start) as usize..(to - start) as usize];
            match segment {
                Segment::Inline(bytes) => into.copy_from_slice(&bytes[(from - at) as usize..(to - at) as usize]),
                Segment::File { path, offset, .. } if path == open_path => {
                    file.read_exact_at(into, offset + from - at)?
                }
                Segment::File { path, offset, .. } => File::open(path)?.read_exact_at(into, offset + from - at)?,
            }
        }
        Ok(read)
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

    fn read(&self, wanted: &FileRange<'_>, file: &File) -> Result<Vec<u8>, ReadError> {
        let corrupt = || ReadError::Corrupt { file: wanted.file.into() };
        let start = self.positioned().find_map(|(at, segment)| {
            let held = place(segment).filter(|held| held.file == wanted.file)?;
            let inside = wanted.offset.checked_sub(held.offset)?;
            (inside + wanted.bytes <= held.bytes).then_some(at + inside)
        });
        let start = start.ok_or_else(corrupt)?;
        let range = start..start + wanted.bytes;
        let read_units = |unit_bytes| {
            let units = self.aligned(&range, unit_bytes);
            let first = units.start;
            match self.read_range(units, wanted.file, file) {
                Ok(bytes) => Ok((first, bytes)),
                Err(error) => Err(ReadError::of_read(wanted.file, &error)),
            }
        };

        let sums = self.sums.get_or_init(|| self.blobs.page_sums(&self.entry.id));
        let (mut first, mut bytes) = read_units(PageSums::PAGE_BYTES)?;
        if !sums.matches(first, &bytes) {
            (first, bytes) = read_units(CHUNK_BYTES)?;
            let mut chunks = ((first / CHUNK_BYTES as u64) as u32..).zip(bytes.chunks(CHUNK_BYTES));
            if !chunks.all(|(index, chunk)| sums.check_chunk(&self.entry, index, chunk)) {
                // Makes the next load hash the blob, although its files may show no sign of change.
                if let Err(error) = self.blobs.note_checked(&[(self.entry.id, false)]) {
                    tracing::debug!(%error, "cannot record a failed verification");
                }
                return Err(corrupt());
            }
        }
        Ok(bytes[(range.start - first) as usize..(range.end - first) as usize].to_vec())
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

    /// Two chunks, in which neighbouring rows differ.
    fn table() -> Vec<u8> {
        (0..CHUNK_BYTES + 50).map(|at| (at % 251) as u8).collect()
    }

    /// Reads the 8 bytes at `at` of the weights.
    fn row(seal: &BlobSeal, path: &Path, at: usize) -> Result<Vec<u8>, ReadError> {
        seal.read(&FileRange { file: path, offset: (OFFSET + at) as u64, bytes: 8 }, &File::open(path).unwrap())
    }

    #[test]
    fn a_damaged_row_is_never_returned() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let mut table = table();
        let entry = blobs.put(&table).unwrap();
        blobs.fill_sums(&entry).unwrap();
        let segments = blobs.segments(&entry).unwrap();
        let seal = BlobSeal::new(&blobs, &entry, segments.clone());
        let path = place(&segments[0]).unwrap().file;
        let row = |offset, file: &File| seal.read(&FileRange { file: path, offset, bytes: 8 }, file);
        assert_eq!(row(9000, &File::open(path).unwrap()).unwrap(), table[9000..9008]);

        // Reading from another file gives other bytes while the blob's file keeps its version, as a failing disk does.
        table[9007] ^= 1;
        let damaged = tempfile::tempfile().unwrap();
        damaged.write_all_at(&table, 0).unwrap();
        assert_eq!(row(0, &damaged).unwrap(), table[..8], "only the row's page is read");
        assert!(blobs.verified_ms(&entry.id).is_some());
        assert_eq!(row(9000, &damaged), Err(ReadError::Corrupt { file: path.into() }));
        assert_eq!(blobs.verified_ms(&entry.id), None);
    }

    #[test]
    fn missing_or_damaged_sums_are_written_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let table = table();
        let seal = seal(dir.path(), &path, &table);
        let read_rows = || {
            // The second row is in both chunks.
            for at in [0, CHUNK_BYTES - HEADER.len() - 4, table.len() - 8] {
                assert_eq!(row(&seal, &path, at).unwrap(), table[at..at + 8]);
            }
        };
        read_rows();
        let sums = dir.path().join("data/sums").join(seal.entry.id.to_string());
        let complete = fs::read(&sums).unwrap();
        for damaged in [Vec::new(), vec![1; complete.len()], complete[..complete.len() - 3].to_vec()] {
            fs::write(&sums, damaged).unwrap();
            read_rows();
            assert_eq!(fs::read(&sums).unwrap(), complete);
        }
    }

    #[test]
    fn without_a_file_of_sums_each_read_hashes_the_chunk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let mut table = table();
        let seal = seal(dir.path(), &path, &table);
        fs::write(dir.path().join("data/sums"), "not a folder").unwrap();
        seal.blobs.fill_sums(&seal.entry).unwrap();
        assert_eq!(row(&seal, &path, 0).unwrap(), table[..8]);
        table[9000] ^= 1;
        write(&path, &table);
        assert_eq!(row(&seal, &path, CHUNK_BYTES).unwrap(), table[CHUNK_BYTES..CHUNK_BYTES + 8]);
        assert_eq!(row(&seal, &path, 0), Err(ReadError::Corrupt { file: path.clone() }));
    }

    /// Prints the time to read a row from the page cache, for the row sizes of an n-gram table and of Gemma 4 E2B.
    #[test]
    #[ignore = "a benchmark"]
    #[expect(clippy::print_stdout)]
    fn row_speed() {
        const ROWS: u32 = 20_000;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table");
        let table = vec![7; 64 * CHUNK_BYTES];
        let seal = seal(dir.path(), &path, &table);
        seal.blobs.fill_sums(&seal.entry).unwrap();
        let file = File::open(&path).unwrap();
        for bytes in [320, 17_920] {
            let offset = |row: u32| OFFSET as u64 + u64::from(row) * 1_000_003 % (table.len() as u64 - bytes);
            let time = |read: &dyn Fn(u64)| {
                let began = std::time::Instant::now();
                (0..ROWS).map(offset).for_each(read);
                began.elapsed() / ROWS
            };
            let plain = time(&|offset| file.read_exact_at(&mut vec![0; bytes as usize], offset).unwrap());
            let checked = time(&|offset| drop(seal.read(&FileRange { file: &path, offset, bytes }, &file).unwrap()));
            println!("a row of {bytes} bytes: {plain:?} unchecked, {checked:?} checked");
        }
    }
}
