//! The files from which a run resumes.
//!
//! Each is a magic string and frames: a length, a BLAKE3 hash and CBOR. A file appears whole or not at all, and a
//! checkpoint is written and read one layer at a time.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read, Write},
    path::{Path, PathBuf},
};

use coel_weights::{atomic_file, input::fault};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Error, stage::encode};

/// The last byte is the format's version.
const MAGIC: &[u8; 12] = b"coel-train\0\x01";

/// Appends frames to a file.
pub(super) struct Writer<'a> {
    file: &'a mut dyn Write,
    path: &'a Path,
}

impl Writer<'_> {
    pub fn push(&mut self, value: &impl Serialize) -> Result<(), Error> {
        let bytes = encode(value);
        let length = (bytes.len() as u64).to_le_bytes();
        let hash = <[u8; 32]>::from(blake3::hash(&bytes));
        for part in [length.as_slice(), hash.as_slice(), bytes.as_slice()] {
            self.file.write_all(part).map_err(fault::at(self.path))?;
        }
        Ok(())
    }
}

/// Replaces the file `name`, unless `fill` fails.
pub(super) fn write(
    dir: &Path,
    name: &str,
    fill: impl FnOnce(&mut Writer<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let path = dir.join(name);
    // `write_file` passes on only I/O errors, so the error of `fill` is kept here.
    let mut filled = Ok(());
    let written = atomic_file::write_file(dir, name, |file| {
        file.write_all(MAGIC)?;
        filled = fill(&mut Writer { file, path: &path });
        if filled.is_ok() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
    });
    filled?;
    Ok(written.map_err(fault::at(&path))?)
}

/// Reads a file's frames in order.
pub(super) struct Reader {
    file: BufReader<File>,
    path: PathBuf,
}

impl Reader {
    pub fn open(path: PathBuf) -> Result<Self, Error> {
        let file = File::open(&path).map_err(|error| damaged(&path, fault::cause(&path, &error)))?;
        let mut reader = Self { file: BufReader::new(file), path };
        let magic = reader.take(MAGIC.len() as u64)?;
        if magic != MAGIC {
            return Err(damaged(&reader.path, "it is damaged, or was written by another version of coel"));
        }
        Ok(reader)
    }

    /// Allocates no more than the file has.
    fn take(&mut self, count: u64) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        let read =
            self.file.by_ref().take(count).read_to_end(&mut bytes).map_err(|error| damaged(&self.path, error))?;
        if read as u64 == count { Ok(bytes) } else { Err(damaged(&self.path, "it is truncated")) }
    }

    pub fn read<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let length = u64::from_le_bytes(self.take(8)?.try_into().expect("eight bytes"));
        let hash = self.take(32)?;
        let bytes = self.take(length)?;
        if blake3::hash(&bytes) != hash[..] {
            return Err(damaged(&self.path, "it is damaged"));
        }
        serde_cbor::from_slice(&bytes).map_err(|error| damaged(&self.path, error))
    }
}

fn damaged(path: &Path, cause: impl ToString) -> Error {
    Error::Checkpoint { path: path.to_owned(), cause: cause.to_string() }
}

/// A missing file is no error.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(fault::at(path)(error)),
        _ => Ok(()),
    }
}
