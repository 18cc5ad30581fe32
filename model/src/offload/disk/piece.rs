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
            match self.fill(&file, into) {
                // Some file systems accept the direct I/O flag but then reject the read.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                result => return result,
            }
        }
        let file = page_cache::open_random(&self.file)?;
        let read = self.fill(&file, into)?;
        page_cache::evict(&file, self.offset, into.len() as u64);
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
