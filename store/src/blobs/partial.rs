//! A blob that is being received: chunks in any order, each checked before it counts, resumable.
//!
//! No record says which chunks are there: a chunk is there if it hashes right. So a crash at any point loses at most the
//! chunks that were being written. Invariants: a blob has one receiver at a time in this process; it gets its name only
//! once the hash of the whole is that name.
//!
//! The whole is not read again for its hash: its entry was checked, so whatever has the right chunks is the blob.

use super::error::{BlobError, io};
use super::quota;
use super::segment::{Keep, Record};
use super::store::Blobs;
use crate::disk::Renames;
use crate::ids::BlobId;
use crate::manifest::{BlobEntry, CHUNK_BYTES};
use crate::sync::lock;
use coel_os::durable::{begin_writing, check_written, rename, sync_ordered, sync_together};
use coel_os::file::FileExt;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes after which the system is told to begin writing them to the disk.
const FLUSH_BYTES: usize = 16 << 20;

/// A blob that is being received. Dropping it keeps what has arrived for the next attempt.
pub struct Partial {
    blobs: Blobs,
    entry: BlobEntry,
    path: PathBuf,
    file: File,
    /// Which chunks are here.
    have: Vec<bool>,
    /// Bytes written since the system was last told to bring them to the disk.
    unflushed_bytes: usize,
    /// The file has left the folder of unfinished blobs.
    moved: bool,
}

impl std::fmt::Debug for Partial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Partial").field("id", &self.entry.id).field("missing", &self.missing().len()).finish()
    }
}

/// Reserves the blob for one receiver; `false` if another one has it.
fn claim(blobs: &Blobs, id: BlobId) -> bool {
    lock(&blobs.0.receiving).insert(id)
}

fn release(blobs: &Blobs, id: &BlobId) {
    lock(&blobs.0.receiving).remove(id);
}

impl Partial {
    fn open(blobs: &Blobs, entry: &BlobEntry) -> Result<Self, BlobError> {
        entry.check_shape()?;
        if !claim(blobs, entry.id) {
            return Err(BlobError::Busy { id: entry.id });
        }
        let opened = Self::open_claimed(blobs, entry);
        if opened.is_err() {
            release(blobs, &entry.id);
        }
        opened
    }

    fn open_claimed(blobs: &Blobs, entry: &BlobEntry) -> Result<Self, BlobError> {
        // A blob that lies in a checkpoint may be received: the caller has seen that the checkpoint changed.
        if blobs.has_own(&entry.id) {
            return Err(BlobError::Held { id: entry.id });
        }
        let path = blobs.partial_path(&entry.id);
        let complete = blobs.path(&entry.id);
        if !path.exists() && complete.exists() {
            // The file got its name but no index record, or it was cut short: its chunks are checked again.
            match rename(&complete, &path) {
                // It has just been set back.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                renamed => renamed.map_err(io(&complete))?,
            }
        }
        // Its whole length is reserved: a blob that is begun can be completed.
        let there = quota::length(&path);
        if there < entry.bytes {
            blobs.0.room.check(entry.bytes - there)?;
        }
        blobs.0.quota.resize(there, entry.bytes)?;
        let opened = Self::open_file(&path, entry);
        if opened.is_err() {
            blobs.0.quota.give_back(entry.bytes.saturating_sub(quota::length(&path)));
        }
        let (file, have) = opened.map_err(io(&path))?;
        let chunks = have.iter().filter(|have| **have).count();
        if chunks > 0 {
            tracing::debug!(id = %entry.id, chunks, of = have.len(), "resuming a blob");
        }
        Ok(Self { blobs: blobs.clone(), entry: entry.clone(), path, file, have, unflushed_bytes: 0, moved: false })
    }

    fn open_file(path: &Path, entry: &BlobEntry) -> std::io::Result<(File, Vec<bool>)> {
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        if file.metadata()?.len() > entry.bytes {
            file.set_len(entry.bytes)?;
        }
        let have = present(&mut file, entry)?;
        Ok((file, have))
    }

    /// Which blob this is.
    pub fn entry(&self) -> &BlobEntry {
        &self.entry
    }

    /// The chunks that are still to come, in ascending order.
    pub fn missing(&self) -> Vec<u32> {
        (0u32..).zip(&self.have).filter(|(_, have)| !**have).map(|(chunk, _)| chunk).collect()
    }

    /// Bytes that are here and verified.
    pub fn bytes_held(&self) -> u64 {
        let held = (0u32..).zip(&self.have).filter(|(_, have)| **have);
        held.filter_map(|(chunk, _)| self.entry.chunk_bytes(chunk)).map(|bytes| bytes as u64).sum()
    }

    /// Takes a chunk, if it is what the manifest says: anything else is refused as corrupt, and not
    /// written.
    pub fn write(&mut self, chunk: u32, bytes: &[u8]) -> Result<(), BlobError> {
        let id = self.entry.id;
        if self.entry.chunk_bytes(chunk).is_none() {
            return Err(BlobError::NoSuchChunk { id, chunk, bytes: self.entry.bytes });
        }
        if !self.entry.chunk_matches(chunk, bytes) {
            return Err(BlobError::Corrupt { id, chunk, place: "the received data".into() });
        }
        self.blobs.0.room.check(bytes.len() as u64)?;
        let start = u64::from(chunk) * CHUNK_BYTES as u64;
        self.file.write_all_at(bytes, start).map_err(io(&self.path))?;
        self.have[chunk as usize] = true;
        self.unflushed_bytes += bytes.len();
        let is_last = chunk > 0 && chunk as usize + 1 == self.have.len();
        if self.unflushed_bytes >= FLUSH_BYTES || is_last {
            self.unflushed_bytes = 0;
            begin_writing(&self.file);
        }
        Ok(())
    }

    /// Makes the complete blob part of the store.
    pub fn finish(mut self) -> Result<(), BlobError> {
        self.sync(sync_ordered)?;
        Self::keep(std::slice::from_mut(&mut self))
    }

    /// Makes complete blobs part of the store, and the disk work for it only once. What fails alone fails alone.
    pub fn finish_all(partials: Vec<Self>) -> Vec<(BlobId, Result<(), Arc<BlobError>>)> {
        let is_synced = partials.first().is_some_and(|first| sync_together(&first.path, partials.len()));
        if !is_synced {
            // The system writes all of them while the first is waited for.
            partials.iter().for_each(|partial| begin_writing(&partial.file));
        }
        let (mut whole, mut finished) = (Vec::new(), Vec::new());
        for mut partial in partials {
            match partial.sync(if is_synced { check_written } else { sync_ordered }) {
                Ok(()) => whole.push(partial),
                Err(error) => finished.push((partial.entry.id, Err(Arc::new(error)))),
            }
        }
        let kept = Self::keep(&mut whole).map_err(Arc::new);
        finished.extend(whole.iter().map(|partial| (partial.entry.id, kept.clone())));
        finished
    }

    /// Checks that everything is here, and brings all of it to the disk.
    fn sync(&mut self, sync: fn(&File) -> std::io::Result<()>) -> Result<(), BlobError> {
        let id = self.entry.id;
        let missing = self.missing().len();
        if missing > 0 {
            return Err(BlobError::Incomplete { id, missing });
        }
        sync(&self.file).map_err(io(&self.path))?;
        // The chunk hashes of manifest format 3 do not prove the id.
        if self.entry.check().is_err() {
            let mut hasher = blake3::Hasher::new();
            self.file.rewind().and_then(|()| hasher.update_reader(&self.file).map(drop)).map_err(io(&self.path))?;
            let got = BlobId(*hasher.finalize().as_bytes());
            if got != id {
                return Err(BlobError::OtherContent { id, got });
            }
        }
        Ok(())
    }

    /// Gives blobs that are on the disk their names, and only then indexes them.
    fn keep(partials: &mut [Self]) -> Result<(), BlobError> {
        let Some(blobs) = partials.first().map(|partial| partial.blobs.clone()) else { return Ok(()) };
        let mut renames = Renames::default();
        for partial in &mut *partials {
            blobs.rename(&mut renames, &partial.path, &blobs.path(&partial.entry.id))?;
            partial.moved = true;
        }
        blobs.sync(renames)?;
        let records =
            partials.iter().map(|Self { entry, .. }| (entry.id, Record { bytes: entry.bytes, keep: Keep::File }));
        blobs.remember(records)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.moved {
            // What has not arrived takes no room while nobody receives it.
            self.blobs.0.quota.give_back(self.entry.bytes.saturating_sub(quota::length(&self.path)));
        }
        release(&self.blobs, &self.entry.id);
    }
}

impl Blobs {
    /// Keeps `content` as a file; returns its entry. Content that is held already is not written again, unless the copy is damaged.
    pub fn put(&self, content: &[u8]) -> Result<BlobEntry, BlobError> {
        let entry = BlobEntry::of(content);
        if self.has(&entry.id) {
            if self.verify(&entry).is_ok() {
                return Ok(entry);
            }
            self.set_back(&entry.id)?;
        }
        let mut partial = self.receive(&entry)?;
        for chunk in partial.missing() {
            let start = chunk as usize * CHUNK_BYTES;
            partial.write(chunk, &content[start..content.len().min(start + CHUNK_BYTES)])?;
        }
        partial.finish()?;
        Ok(entry)
    }

    /// Begins to receive a blob, or goes on where an earlier attempt ended.
    pub fn receive(&self, entry: &BlobEntry) -> Result<Partial, BlobError> {
        Partial::open(self, entry)
    }

    /// Counts a blob that was found damaged among the unfinished ones: [`receive`](Self::receive) keeps its good chunks. It stays in
    /// the index: whoever ends now finds later that it should be here.
    pub fn set_back(&self, id: &BlobId) -> Result<(), BlobError> {
        let (held, unfinished) = (self.path(id), self.partial_path(id));
        // No receiver begins meanwhile. What one has begun to write stays in its place.
        let receiving = lock(&self.0.receiving);
        if unfinished.exists() {
            self.delete(&held)?;
        } else if held.exists() {
            let mut renames = Renames::default();
            self.rename(&mut renames, &held, &unfinished)?;
            self.sync(renames)?;
        }
        drop(receiving);
        match self.note_checked(&[(*id, false)]) {
            // Without its file the blob is not held, whatever was noted.
            Err(error) if error.is_full_disk() => Ok(()),
            noted => noted,
        }
    }
}

fn read_full(file: &mut File, buffer: &mut [u8]) -> std::io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read(&mut buffer[filled..]) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Which chunks of `entry` the file already has.
fn present(file: &mut File, entry: &BlobEntry) -> std::io::Result<Vec<bool>> {
    let mut have = vec![false; entry.chunks.len()];
    let mut buffer = vec![0; entry.bytes.min(CHUNK_BYTES as u64).min(file.metadata()?.len()) as usize];
    if buffer.is_empty() {
        return Ok(have);
    }
    file.seek(SeekFrom::Start(0))?;
    for (chunk, have) in (0u32..).zip(&mut have) {
        let wanted = entry.chunk_bytes(chunk).unwrap_or(0).min(buffer.len());
        let filled = read_full(file, &mut buffer[..wanted])?;
        *have = entry.chunk_matches(chunk, &buffer[..filled]);
        if filled < wanted {
            break;
        }
    }
    Ok(have)
}
