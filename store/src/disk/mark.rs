//! A high-water mark of a database's durable writes, kept in a separate file.
//!
//! sled treats a truncated file or a bad checksum as a torn write, and silently drops everything from there on. Writes
//! are therefore numbered, and the last synced number is stored outside the database. A database that ends before the
//! mark has lost acknowledged writes.
//!
//! Invariant: the mark never exceeds the last durable write. It is not synced itself, so it may lag after a power cut.

use coel_os::file::FileExt;
use std::fs::File;
use std::io;
use std::path::Path;

/// The file name, which sled does not use.
const NAME: &str = "durable";
/// The number and its checksum, 8 bytes each.
const BYTES: usize = 16;

fn encode(number: u64) -> [u8; BYTES] {
    let number = number.to_be_bytes();
    let mut bytes = [0; BYTES];
    bytes[..8].copy_from_slice(&number);
    bytes[8..].copy_from_slice(&blake3::hash(&number).as_bytes()[..8]);
    bytes
}

/// The mark of one database.
pub(super) struct Mark(File);

impl Mark {
    /// Opens or creates the mark in a database's folder and reads it. A missing or corrupt mark reads as zero.
    pub fn open(folder: &Path) -> io::Result<(Self, u64)> {
        let options = File::options().read(true).write(true).create(true).truncate(false).clone();
        let file = options.open(folder.join(NAME))?;
        let mut bytes = [0; BYTES];
        let number = match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => bytes.first_chunk().map_or(0, |number| u64::from_be_bytes(*number)),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
            Err(error) => return Err(error),
        };
        let is_intact = bytes == encode(number);
        Ok((Self(file), if is_intact { number } else { 0 }))
    }

    /// Records that every write up to `number` is durable.
    pub fn set(&self, number: u64) -> io::Result<()> {
        self.0.write_all_at(&encode(number), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_round_trips_and_a_corrupt_one_reads_as_zero() {
        let folder = tempfile::tempdir().unwrap();
        let (mark, number) = Mark::open(folder.path()).unwrap();
        assert_eq!(number, 0);
        mark.set(1 << 40).unwrap();
        assert_eq!(Mark::open(folder.path()).unwrap().1, 1 << 40);
        let path = folder.path().join(NAME);
        let whole = std::fs::read(&path).unwrap();
        for damaged in [whole[..BYTES - 1].to_vec(), vec![], [&[7], &whole[1..]].concat(), vec![0; BYTES]] {
            std::fs::write(&path, damaged).unwrap();
            assert_eq!(Mark::open(folder.path()).unwrap().1, 0);
        }
    }
}
