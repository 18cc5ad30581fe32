//! The cache's directory layout. The root has a counter of the bytes written today, and one subfolder per model with
//! that model's entries and note file.
//!
//! Writes are not synced, since a torn file only causes a cache miss. Other files in the root are never touched.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coel_os::access::{Open, create_private_folder, open_private};
use coel_os::durable::{rename, sync_folder};
use data_encoding::HEXLOWER;
use tracing::{debug, warn};

use super::budget::Wear;
use super::format::{Header, checked, with_checksum};
use super::index::Indexed;
use super::keys::Hash;

const NOTE: &str = "note";
const WEAR: &str = "written";
/// The write counter belongs to no model, so its checksum has a fixed key.
const WEAR_KEY: Hash = [0; 32];
/// The maximum size of a note file, including its checksum.
const SMALL_BYTES_MAX: u64 = (1 << 20) + 32;

pub(super) fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Records an entry's last use in its file.
pub(super) fn set_used(file: &File, used_ms: u64) -> io::Result<()> {
    file.set_modified(UNIX_EPOCH + Duration::from_millis(used_ms))
}

#[derive(Debug)]
pub(super) struct Folder(pub(super) PathBuf);

impl Folder {
    fn of(&self, model: &Hash) -> PathBuf {
        self.0.join(HEXLOWER.encode(model))
    }

    pub(super) fn entry(&self, model: &Hash, id: u64) -> PathBuf {
        self.of(model).join(format!("{id:016x}.kv"))
    }

    pub(super) fn models(&self) -> Vec<Hash> {
        let names = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|found| found.file_name());
        names.filter_map(|name| HEXLOWER.decode(name.as_encoded_bytes()).ok()?.try_into().ok()).collect()
    }

    /// Reads a model's headers, and deletes unfinished, damaged and foreign files.
    pub(super) fn scan(&self, model: Hash, now_ms: u64) -> Vec<Indexed> {
        let read = |found: &fs::DirEntry| {
            let metadata = found.metadata().ok().filter(fs::Metadata::is_file)?;
            let header = Header::decode(&model, &mut BufReader::new(File::open(found.path()).ok()?), metadata.len())?;
            let used_ms = unix_ms(metadata.modified().ok()?);
            // Reset a modification time that is in the future. Otherwise every restart would postpone the entry's
            // expiry.
            if used_ms > now_ms {
                self.stamp(&model, header.id(), now_ms);
            }
            let entry = Indexed { model, header, used_ms: used_ms.min(now_ms) };
            let has_expected_name = self.entry(&model, entry.header.id()) == found.path();
            has_expected_name.then_some(entry)
        };
        let mut entries = Vec::new();
        for found in fs::read_dir(self.of(&model)).into_iter().flatten().flatten() {
            match read(&found) {
                Some(entry) => entries.push(entry),
                None if found.file_name() == NOTE => {}
                None => {
                    debug!(file = %found.path().display(), "deleting an unusable file of the prompt cache");
                    discard(&found.path());
                }
            }
        }
        if entries.is_empty() {
            discard(&self.of(&model).join(NOTE));
        }
        entries
    }

    pub(super) fn stamp(&self, model: &Hash, id: u64, used_ms: u64) {
        let file = File::options().write(true).open(self.entry(model, id));
        if let Err(error) = file.and_then(|file| set_used(&file, used_ms)) {
            debug!(%error, "cannot mark an entry of the prompt cache as used");
        }
    }

    /// Creates a temporary file, which the next scan deletes.
    pub(super) fn draft(&self, model: &Hash) -> io::Result<(File, PathBuf)> {
        let path = self.of(model).join(format!("{:016x}.tmp", rand::random::<u64>()));
        // The folders may not exist yet.
        let file = open_private(&path, Open::New).or_else(|_| {
            create_private_folder(&self.0)?;
            create_private_folder(&self.of(model))?;
            open_private(&path, Open::New)
        })?;
        Ok((file, path))
    }

    /// Durably deletes all of a model's files.
    pub(super) fn remove(&self, model: &Hash) -> io::Result<()> {
        match remove(&self.of(model)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", self.of(model).display()))),
            Ok(()) => sync_folder(&self.0),
        }
    }

    /// Deletes the write counter, and then the root folder if it is empty.
    pub(super) fn remove_root(&self) {
        let _ = fs::remove_file(self.0.join(WEAR));
        let _ = fs::remove_dir(&self.0);
    }

    pub(super) fn note(&self, model: &Hash) -> Option<Vec<u8>> {
        read_small(&self.of(model).join(NOTE), model)
    }

    pub(super) fn set_note(&self, model: &Hash, note: &[u8]) -> io::Result<()> {
        let (mut file, path) = self.draft(model)?;
        let written = file.write_all(&with_checksum(model, note.to_vec()));
        written.and_then(|()| rename(&path, self.of(model).join(NOTE))).inspect_err(|_| discard(&path))
    }

    pub(super) fn wear(&self) -> Option<Wear> {
        let bytes = read_small(&self.0.join(WEAR), &WEAR_KEY)?;
        Some(Wear { day: u64::from_le_bytes(*bytes.first_chunk()?), bytes: u64::from_le_bytes(*bytes.last_chunk()?) })
    }

    /// Overwrites the count in place, because some file systems flush a file that is truncated or replaced.
    pub(super) fn set_wear(&self, wear: Wear) -> io::Result<()> {
        let bytes = with_checksum(&WEAR_KEY, [wear.day, wear.bytes].map(u64::to_le_bytes).concat());
        let path = self.0.join(WEAR);
        let mut file = File::options().write(true).open(&path).or_else(|_| {
            discard(&path);
            create_private_folder(&self.0)?;
            open_private(&path, Open::New)
        })?;
        file.write_all(&bytes)?;
        if file.metadata()?.len() > bytes.len() as u64 {
            file.set_len(bytes.len() as u64)?;
        }
        Ok(())
    }
}

fn read_small(path: &Path, key: &Hash) -> Option<Vec<u8>> {
    if !path.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(SMALL_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    checked(key, &bytes).map(<[u8]>::to_vec)
}

fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

/// Deletes `path` if it exists.
pub(super) fn discard(path: &Path) {
    if let Err(error) = remove(path)
        && path.exists()
    {
        warn!(%error, file = %path.display(), "cannot delete a file of the prompt cache");
    }
}
