//! One blocking read of weights, bypassing the page cache where the file system allows it.
//!
//! A read either yields all its bytes or returns an error that names the file. Each read opens the file anew: Windows
//! serializes the reads on one handle, and an open handle would keep a deleted file's space.

use std::{fs::File, io, path::PathBuf};

use coel_os::{file::FileExt, page_cache};
use coel_weights::memory::{PAGE, ReadError};

use super::emulated::EmulatedDisk;

/// The most bytes of one read. Small pieces spread one expert over the disk's queue, and end a cancelled load soon.
pub(super) const PIECE_BYTES: u64 = 1 << 20;
/// The stack of a thread that only reads. It is smaller than a huge page, so that many such threads take little memory.
pub(super) const STACK_BYTES: usize = 256 << 10;

/// A file system that compresses caches whole extents, which reach up to this far beyond a read.
const EXTENT_BYTES: u64 = 128 << 10;

/// A range of a file.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) file: PathBuf,
    /// A multiple of [`PAGE`].
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

impl Piece {
    /// The length in whole pages, as direct reads require.
    pub(super) fn buffer_bytes(&self) -> usize {
        (self.bytes as usize).next_multiple_of(PAGE)
    }

    /// Reads into page-aligned memory of [`buffer_bytes`](Self::buffer_bytes). Returns the number of bytes read.
    pub(super) fn read(&self, into: &mut [u8]) -> Result<u64, ReadError> {
        let read = match EmulatedDisk::of_process() {
            Some(disk) => disk.delay(self.bytes, || self.fill(&File::open(&self.file)?, into)),
            None => self.read_uncached(into),
        };
        let read = read.map_err(|error| ReadError::Io { file: self.file.clone(), why: error.to_string() })?;
        if read < self.bytes {
            let found = self.file.metadata().map_or(self.offset + read, |metadata| metadata.len());
            return Err(ReadError::Truncated { file: self.file.clone(), expected: self.offset + self.bytes, found });
        }
        Ok(read)
    }

    fn read_uncached(&self, into: &mut [u8]) -> io::Result<u64> {
        if let Ok(file) = page_cache::open_direct(&self.file) {
            match self.fill_and_evict(&file, into) {
                // Some file systems accept the direct I/O flag but then reject the read.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                result => return result,
            }
        }
        self.fill_and_evict(&page_cache::open_random(&self.file)?, into)
    }

    /// Evicts even after a direct read, because some file systems accept those and cache them anyway.
    fn fill_and_evict(&self, file: &File, into: &mut [u8]) -> io::Result<u64> {
        let read = self.fill(file, into)?;
        let start = self.offset.saturating_sub(EXTENT_BYTES);
        let end = self.offset + into.len() as u64 + EXTENT_BYTES;
        page_cache::evict(file, start, end - start);
        Ok(read)
    }

    /// Reads up to the end of the piece or of the file.
    fn fill(&self, file: &File, into: &mut [u8]) -> io::Result<u64> {
        let mut done = 0;
        while done < self.bytes {
            match file.read_at(&mut into[done as usize..], self.offset + done) {
                Ok(0) => break,
                // A file may end in the middle of a page; before its end, reads return whole pages.
                Ok(read) => done += read as u64,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Write;

    use coel_weights::memory::Buffer;

    use super::*;

    /// `read_uncached` of the page cache reads only ranges that are mostly not cached, so it shows whether one is.
    #[test]
    fn a_read_leaves_nothing_in_the_page_cache() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(&vec![7; PIECE_BYTES as usize]).unwrap();
        coel_os::durable::sync(file.as_file()).unwrap();
        let mut buffer = Buffer::new(PIECE_BYTES as usize).unwrap();
        let into = buffer.as_mut_slice();
        let is_cold = |into: &mut [u8]| page_cache::read_uncached(file.as_file(), 0, into).unwrap();
        page_cache::evict(file.as_file(), 0, 0);
        if !is_cold(into) {
            return println!("skipped: this system does not evict, or does not report its page cache");
        }
        // The state after a file system has buffered a direct read.
        std::fs::read(file.path()).unwrap();
        assert!(!is_cold(into));
        let piece = Piece { file: file.path().into(), offset: 0, bytes: PIECE_BYTES };
        assert_eq!(piece.read_uncached(into).unwrap(), PIECE_BYTES);
        assert!(is_cold(into));
    }
}
