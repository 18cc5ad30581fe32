//! Resumable blob downloads, with chunks verified individually and accepted in any order.
//!
//! There is no bitmap on disk: on resume, a chunk is present if its hash matches. A crash therefore loses only the
//! chunks that were being written.
//!
//! Invariants: a blob has one receiver at a time in this process, and its file is renamed only after its hash is
//! verified. That normally needs no second read, because the chunk hashes of a valid entry combine to the blob's id.

use super::error::{BlobError, io};
use super::preload::Content;
use super::quota;
use super::segment::{Keep, Record};
use super::store::Blobs;
use crate::disk::Renames;
use crate::ids::BlobId;
use crate::manifest::{BlobEntry, CHUNK_BYTES};
use coel_os::durable::{begin_writing, check_written, rename, sync_ordered, sync_together};
use coel_os::file::FileExt;
use coel_os::page_cache::write_uncached;
use coel_os::sync::lock;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes written between hints to start writeback.
const FLUSH_BYTES: usize = 16 << 20;

/// A blob that is being received. Dropping it keeps what has arrived for the next attempt.
pub struct Partial {
    blobs: Blobs,
    entry: BlobEntry,
    path: PathBuf,
    file: File,
    /// Whether each chunk is present.
    have: Vec<bool>,
    /// Bytes written since the last writeback hint.
    unflushed_bytes: usize,
    /// Whether the file was moved out of `partial/`.
    moved: bool,
    /// A copy of the verified chunks, if the blob is preloaded.
    content: Option<Content>,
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
        // A blob that is only a reference into a checkpoint may still be downloaded, because the checkpoint may have
        // changed.
        if blobs.has_own(&entry.id) {
            return Err(BlobError::Held { id: entry.id });
        }
        let path = blobs.partial_path(&entry.id);
        let complete = blobs.path(&entry.id);
        if !path.exists() && complete.exists() {
            // The file was renamed but not indexed, or is truncated. Verify its chunks again.
            match rename(&complete, &path) {
                // A concurrent `set_back` has moved it.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                renamed => renamed.map_err(io(&complete))?,
            }
        }
        // Reserve the full length, so that a started download can finish.
        let existing_bytes = quota::length(&path);
        if existing_bytes < entry.bytes {
            blobs.0.room.check(entry.bytes - existing_bytes)?;
        }
        blobs.0.quota.resize(existing_bytes, entry.bytes)?;
        let opened = Self::open_file(&path, entry);
        if opened.is_err() {
            blobs.0.quota.release_bytes(entry.bytes.saturating_sub(quota::length(&path)));
        }
        let (file, have) = opened.map_err(io(&path))?;
        let chunks_held = have.iter().filter(|have| **have).count();
        if chunks_held > 0 {
            tracing::debug!(id = %entry.id, chunks = chunks_held, of = have.len(), "resuming a blob");
        }
        // The copy in memory is filled only by `write`, so it would lack the chunks of a resumed download.
        let content = if chunks_held == 0 { blobs.0.preload.receive(entry) } else { None };
        let blobs = blobs.clone();
        let entry = entry.clone();
        Ok(Self { blobs, entry, path, file, have, unflushed_bytes: 0, moved: false, content })
    }

    fn open_file(path: &Path, entry: &BlobEntry) -> std::io::Result<(File, Vec<bool>)> {
        let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        if file.metadata()?.len() > entry.bytes {
            file.set_len(entry.bytes)?;
        }
        let have = present_chunks(&mut file, entry)?;
        Ok((file, have))
    }

    /// The missing chunks, in ascending order.
    pub fn missing(&self) -> Vec<u32> {
        (0u32..).zip(&self.have).filter(|(_, have)| !**have).map(|(chunk, _)| chunk).collect()
    }

    /// Verified bytes so far.
    pub fn bytes_held(&self) -> u64 {
        let held = (0u32..).zip(&self.have).filter(|(_, have)| **have);
        held.filter_map(|(chunk, _)| self.entry.chunk_bytes(chunk)).map(|bytes| bytes as u64).sum()
    }

    /// Verifies and writes a chunk. A mismatch is rejected as corrupt and not written.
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
        let mut written = 0;
        if let Some(content) = &mut self.content {
            let kept = &mut content.memory.as_mut()[start as usize..][..bytes.len()];
            kept.copy_from_slice(bytes);
            // The load will not read this file, so a second copy in the page cache would be wasted.
            written = write_uncached(&self.file, start, kept).map_err(io(&self.path))?;
        }
        self.file.write_all_at(&bytes[written..], start + written as u64).map_err(io(&self.path))?;
        self.have[chunk as usize] = true;
        self.unflushed_bytes += bytes.len();
        let is_last_of_several = chunk > 0 && chunk as usize + 1 == self.have.len();
        if self.unflushed_bytes >= FLUSH_BYTES || is_last_of_several {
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

    /// Adds complete blobs to the store, sharing the syncs. A blob that is incomplete or fails to sync does not fail
    /// the others.
    pub fn finish_all(partials: Vec<Self>) -> Vec<(BlobId, Result<(), Arc<BlobError>>)> {
        let is_synced = partials.first().is_some_and(|first| sync_together(&first.path, partials.len()));
        if !is_synced {
            // Start writeback of all files before waiting for the first.
            partials.iter().for_each(|partial| begin_writing(&partial.file));
        }
        let mut synced = Vec::new();
        let mut finished = Vec::new();
        for mut partial in partials {
            match partial.sync(if is_synced { check_written } else { sync_ordered }) {
                Ok(()) => synced.push(partial),
                Err(error) => finished.push((partial.entry.id, Err(Arc::new(error)))),
            }
        }
        let kept = Self::keep(&mut synced).map_err(Arc::new);
        finished.extend(synced.iter().map(|partial| (partial.entry.id, kept.clone())));
        finished
    }

    /// Checks that the blob is complete, and syncs it.
    fn sync(&mut self, sync: fn(&File) -> std::io::Result<()>) -> Result<(), BlobError> {
        let id = self.entry.id;
        let missing = self.missing().len();
        if missing > 0 {
            return Err(BlobError::Incomplete { id, missing });
        }
        sync(&self.file).map_err(io(&self.path))?;
        // In manifest format 3, the chunk hashes do not combine to the id, so hash the whole file.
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

    /// Renames synced files to their blob ids, and only then indexes them.
    fn keep(partials: &mut [Self]) -> Result<(), BlobError> {
        let Some(blobs) = partials.first().map(|partial| partial.blobs.clone()) else { return Ok(()) };
        let mut renames = Renames::default();
        for partial in &mut *partials {
            blobs.rename(&mut renames, &partial.path, &blobs.path(&partial.entry.id))?;
            partial.moved = true;
        }
        blobs.sync(renames)?;
        let contents = partials.iter_mut().filter_map(|partial| Some((partial.entry.id, partial.content.take()?)));
        contents.for_each(|(id, content)| blobs.0.preload.insert(id, content));
        let records =
            partials.iter().map(|Self { entry, .. }| (entry.id, Record { bytes: entry.bytes, keep: Keep::File }));
        blobs.remember(records)
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if !self.moved {
            // Release the quota that was reserved for the rest of the blob.
            self.blobs.0.quota.release_bytes(self.entry.bytes.saturating_sub(quota::length(&self.path)));
        }
        release(&self.blobs, &self.entry.id);
    }
}

impl Blobs {
    /// Stores `content` and returns its entry. An existing copy is rewritten only if it is damaged.
    pub fn put(&self, content: &[u8]) -> Result<BlobEntry, BlobError> {
        let entry = BlobEntry::of(content);
        if self.has(&entry.id) {
            if self.verify(&entry).is_ok() {
                return Ok(entry);
            }
            self.set_back(&entry.id)?;
        }
        let mut partial = match self.receive(&entry) {
            Ok(partial) => partial,
            Err(BlobError::Busy { .. }) => return self.put_beside_receiver(content),
            // Another writer has just stored it.
            Err(BlobError::Held { .. }) => return Ok(entry),
            Err(error) => return Err(error),
        };
        for chunk in partial.missing() {
            let start = chunk as usize * CHUNK_BYTES;
            partial.write(chunk, &content[start..content.len().min(start + CHUNK_BYTES)])?;
        }
        partial.finish()?;
        Ok(entry)
    }

    /// Stores a blob whose partial file another writer has open.
    fn put_beside_receiver(&self, content: &[u8]) -> Result<BlobEntry, BlobError> {
        let mut draft = self.draft()?;
        draft.write_all(content).map_err(io(&self.0.partial))?;
        self.keep_draft(draft)
    }

    /// Starts or resumes receiving a blob.
    pub fn receive(&self, entry: &BlobEntry) -> Result<Partial, BlobError> {
        Partial::open(self, entry)
    }

    /// Turns a damaged blob into a partial download, so that [`receive`](Self::receive) keeps its good chunks. It stays
    /// indexed, so that the repair resumes after a restart.
    pub fn set_back(&self, id: &BlobId) -> Result<(), BlobError> {
        let held = self.path(id);
        let unfinished = self.partial_path(id);
        // The lock keeps a new receiver from starting. An existing partial file takes precedence.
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
            // Safe to ignore: a blob without its file does not count as stored.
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

/// Finds the chunks of `entry` that the file already contains.
fn present_chunks(file: &mut File, entry: &BlobEntry) -> std::io::Result<Vec<bool>> {
    let mut have = vec![false; entry.chunks.len()];
    let longest_chunk_bytes = entry.bytes.min(CHUNK_BYTES as u64);
    let mut buffer = vec![0; longest_chunk_bytes.min(file.metadata()?.len()) as usize];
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
