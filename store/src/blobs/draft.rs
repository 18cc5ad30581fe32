//! Writes locally produced blobs and records the progress of imports.
//!
//! A [`Draft`] is a temporary file that is renamed to its hash once it is complete. An import *note* maps an opaque key
//! for a checkpoint's part to its blobs, so that an interrupted import can resume.
//!
//! Invariants: a note is written only after its blobs are durable, in the same batch as their index records. A draft
//! that resumes after a crash keeps only the chunks that match their recorded hashes.

use super::error::{BlobError, io};
use super::quota;
use super::segment::{self, Keep, Record, Segment};
use super::store::{Blobs, CHUNKS_SUFFIX, DRAFT_PREFIX, RECORD_BYTES_MAX, index_key, put_record};
use super::verified;
use crate::cbor;
use crate::disk::{Renames, WriteBatch};
use crate::ids::BlobId;
use crate::manifest::tree;
use crate::manifest::{BlobEntry, BlobHasher, CHUNK_BYTES, Slices};
use coel_os::durable::{begin_writing, check_written, sync_ordered, sync_together};
use coel_os::sync::lock;
use std::fs::{self, File};
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Size of a draft's write buffer.
const BUFFER_BYTES: usize = 1 << 18;
/// A large draft is written back in steps of this size, so that its final sync is short.
const WRITEBACK_BYTES: u64 = 8 << 20;
/// Size of a chunk's hash in the sidecar file of a resumable draft.
const HASH_BYTES: usize = 32;
/// Maximum size of an import note. A part of 256 GB has 8 MB of hashes in each of its slices.
pub(super) const NOTE_BYTES_MAX: usize = 32 << 20;
/// The first byte of a note's key in the index.
pub(super) const NOTE_PREFIX: u8 = b'N';

/// A blob being written, whose hash is not known yet. Dropping it deletes the file, unless it is
/// [resumable](Blobs::draft_of).
pub struct Draft {
    file: BufWriter<Hashed>,
    path: PathBuf,
    /// The key of a resumable draft.
    key: Option<PartKey>,
}

/// A file that is hashed and counted as it is written.
struct Hashed {
    blobs: Blobs,
    file: File,
    hasher: Box<BlobHasher>,
    /// The sidecar file with the hashes of complete chunks, for a resumable draft.
    chunks: Option<File>,
    /// Set when the draft is dropped, so that buffered data is discarded.
    closed: bool,
}

impl Hashed {
    /// Hashes written bytes and records the chunks that they complete.
    fn hash(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let before = self.hasher.chunks().len();
        self.hasher.update(bytes);
        match &mut self.chunks {
            Some(chunks) => chunks.write_all(self.hasher.chunks()[before..].as_flattened()),
            None => Ok(()),
        }
    }
}

impl Write for Hashed {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.closed {
            return Ok(bytes.len());
        }
        let quota = &self.blobs.0.quota;
        let wanted = bytes.len() as u64;
        let full = |full| std::io::Error::new(std::io::ErrorKind::StorageFull, BlobError::Full(full));
        self.blobs.0.room.check(wanted).map_err(full)?;
        quota.resize(0, wanted).map_err(|over| std::io::Error::new(std::io::ErrorKind::QuotaExceeded, over))?;
        let written = self.file.write(bytes).inspect_err(|_| quota.release_bytes(wanted))?;
        quota.release_bytes(wanted - written as u64);
        self.hash(&bytes[..written])?;
        let completes_step = self.hasher.bytes() % WRITEBACK_BYTES < written as u64;
        if completes_step {
            begin_writing(&self.file);
        }
        Ok(written)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.file.flush()
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.file.flush()
    }
}

impl Draft {
    /// Bytes written so far, excluding buffered ones. Call it before writing, to get the resume offset.
    pub fn bytes(&self) -> u64 {
        self.file.get_ref().hasher.bytes()
    }

    /// Syncs the file and returns its entry.
    fn finish(&mut self, sync: fn(&File) -> std::io::Result<()>) -> Result<BlobEntry, BlobError> {
        self.file.flush().map_err(io(&self.path))?;
        sync(&self.file.get_ref().file).map_err(io(&self.path))?;
        Ok(std::mem::take(&mut self.file.get_mut().hasher).finish())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        self.file.get_mut().closed = true;
        let blobs = &self.file.get_ref().blobs;
        match self.key {
            // If the draft was stored, its file was renamed and nothing is deleted. Files left by a crash are deleted
            // when the store opens.
            None => drop(blobs.delete(&self.path)),
            Some(key) => {
                // The draft was stored or deleted, so its chunk hashes are obsolete.
                if !self.path.exists() {
                    let _ = fs::remove_file(chunks_path(&self.path));
                }
                lock(&blobs.0.receiving).remove(&BlobId(key));
            }
        }
    }
}

/// The path of a draft's chunk hashes.
fn chunks_path(draft: &Path) -> PathBuf {
    draft.with_extension(CHUNKS_SUFFIX)
}

/// Reopens a draft and truncates it at the first chunk that does not match its recorded hash, since a power cut may
/// have damaged either file. Returns the file, the hash file and the hasher state.
fn resume(path: &Path) -> std::io::Result<(File, File, BlobHasher)> {
    let open = |path: &Path| File::options().read(true).write(true).create(true).truncate(false).open(path);
    let mut file = open(path)?;
    let mut chunks = open(&chunks_path(path))?;
    let mut hasher = BlobHasher::default();
    let complete_chunks = file.metadata()?.len() / CHUNK_BYTES as u64;
    let mut chunk = vec![0; if complete_chunks > 0 { CHUNK_BYTES } else { 0 }];
    let mut recorded_hash = [0; HASH_BYTES];
    for index in 0..complete_chunks as u32 {
        file.read_exact(&mut chunk)?;
        if chunks.read_exact(&mut recorded_hash).is_err() || tree::value(index, &chunk) != recorded_hash {
            break;
        }
        hasher.update(&chunk);
    }
    truncate_and_seek(&mut file, hasher.bytes())?;
    truncate_and_seek(&mut chunks, hasher.chunks().len() as u64 * HASH_BYTES as u64)?;
    Ok((file, chunks, hasher))
}

/// Keeps the first `bytes` of a file, and moves its cursor to their end.
fn truncate_and_seek(file: &mut File, bytes: u64) -> std::io::Result<()> {
    // Avoid a needless truncation: after truncation to zero length, ext4 flushes the file on close.
    if file.metadata()?.len() != bytes {
        file.set_len(bytes)?;
    }
    file.seek(SeekFrom::Start(bytes))?;
    Ok(())
}

/// Identifies a checkpoint's part for [`Blobs::noted`].
pub type PartKey = [u8; 32];

/// An imported part, ready for [`Blobs::keep`].
pub struct NewPart {
    /// The key of its import note.
    pub key: PartKey,
    /// Its exact blob and that blob's segments.
    pub exact: (BlobEntry, Vec<Segment>),
    /// Its base and its refine slice, if it has any.
    pub slices: NewSlices,
}

/// The base and the refine slice of a part.
pub enum NewSlices {
    /// The part has no slices.
    None,
    /// Newly written slices.
    Made([Draft; 2]),
    /// Slices that are already stored.
    Held([BlobEntry; 2]),
}

fn note_key(key: &PartKey) -> Vec<u8> {
    [[NOTE_PREFIX].as_slice(), key].concat()
}

/// The blobs of a previously imported part. Does not check that their files still exist.
pub fn import_note(blobs: &Blobs, key: &PartKey) -> Result<Option<Slices>, BlobError> {
    let Some(bytes) = blobs.0.index.get(&note_key(key))? else { return Ok(None) };
    Ok(Some(cbor::from_slice(&bytes, NOTE_BYTES_MAX)?))
}

/// Like [`Blobs::keep_draft`] for several drafts, with a single index write.
pub fn keep_drafts(blobs: &Blobs, mut drafts: Vec<Draft>) -> Result<Vec<BlobEntry>, BlobError> {
    for draft in &mut drafts {
        draft.flush().map_err(io(&draft.path))?;
        begin_writing(&draft.file.get_ref().file);
    }
    let made = drafts.iter_mut().map(|draft| draft.finish(sync_ordered)).collect::<Result<Vec<_>, _>>()?;
    blobs.mark_used(made.iter().map(|entry| entry.id));
    blobs.keep_finished(&drafts, &made)?;
    Ok(made)
}

/// Like [`Blobs::keep`] for parts whose exact blobs [`keep_drafts`] has just stored, which need no second hashing.
pub fn keep_written(blobs: &Blobs, parts: Vec<NewPart>) -> Result<Vec<Slices>, BlobError> {
    blobs.keep_parts(parts, |_| true)
}

impl Blobs {
    /// Creates an empty draft.
    pub fn draft(&self) -> Result<Draft, BlobError> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let path = self.0.partial.join(format!("{DRAFT_PREFIX}{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        let file = File::options().write(true).create(true).truncate(true).open(&path).map_err(io(&path))?;
        let hashed = Hashed { blobs: self.clone(), file, hasher: Box::default(), chunks: None, closed: false };
        Ok(Draft { file: BufWriter::with_capacity(BUFFER_BYTES, hashed), path, key: None })
    }

    /// Whether the draft with this key is currently open.
    pub fn is_written(&self, key: &PartKey) -> bool {
        lock(&self.0.receiving).contains(&BlobId(*key))
    }

    /// The file size of the draft with this key.
    pub fn begun_bytes(&self, key: &PartKey) -> u64 {
        quota::length(&self.partial_path(&BlobId(*key)))
    }

    /// Resumes or creates the draft with this key. [`Draft::bytes`] gives the resume offset. Like a partial download,
    /// the file survives drops and restarts.
    pub fn draft_of(&self, key: &PartKey) -> Result<Draft, BlobError> {
        let id = BlobId(*key);
        if !lock(&self.0.receiving).insert(id) {
            // Another writer has this key, so use a temporary draft.
            return self.draft();
        }
        let path = self.partial_path(&id);
        let before = quota::length(&path);
        let opened = resume(&path).map_err(io(&path));
        self.0.quota.release_bytes(before.saturating_sub(quota::length(&path)));
        let (file, chunks, hasher) = opened.inspect_err(|_| _ = lock(&self.0.receiving).remove(&id))?;
        let hashed =
            Hashed { blobs: self.clone(), file, hasher: Box::new(hasher), chunks: Some(chunks), closed: false };
        Ok(Draft { file: BufWriter::with_capacity(BUFFER_BYTES, hashed), path, key: Some(*key) })
    }

    /// Deletes the [resumable drafts](Self::draft_of) that are not open.
    pub fn discard_drafts(&self) -> Result<(), BlobError> {
        for (name, _) in quota::files(&self.0.partial)? {
            let key = name.strip_suffix(CHUNKS_SUFFIX).and_then(|name| name.strip_suffix('.')?.parse::<BlobId>().ok());
            let Some(key) = key else { continue };
            match self.discard(&key) {
                // The draft is open.
                Err(BlobError::Busy { .. }) => {}
                discarded => discarded?,
            }
        }
        Ok(())
    }

    /// Stores parts with a single index write, and returns their entries in the same order.
    pub fn keep(&self, parts: Vec<NewPart>) -> Result<Vec<Slices>, BlobError> {
        self.keep_parts(parts, |exact| self.verify(exact).is_ok())
    }

    fn keep_parts(
        &self,
        mut parts: Vec<NewPart>,
        is_intact: impl Fn(&BlobEntry) -> bool,
    ) -> Result<Vec<Slices>, BlobError> {
        let mut draft_count = 0;
        for part in &mut parts {
            let NewSlices::Made(drafts) = &mut part.slices else { continue };
            for draft in drafts {
                draft.flush().map_err(io(&draft.path))?;
                begin_writing(&draft.file.get_ref().file);
                draft_count += 1;
            }
        }
        // If the whole file system was synced at once, each file only needs a check for writeback errors.
        let sync = if sync_together(&self.0.partial, draft_count) { check_written } else { sync_ordered };
        let mut batch = WriteBatch::default();
        let mut renames = Renames::default();
        let mut kept = Vec::with_capacity(parts.len());
        let mut replaced = Vec::new();
        for part in parts {
            let (exact, segments) = part.exact;
            let segments = segments.into_iter().map(Segment::absolute).collect::<Result<Vec<_>, _>>()?;
            exact.check()?;
            self.mark_used([exact.id]);
            segment::check(&exact.id, exact.bytes, &segments)?;
            // The exact blob becomes a reference to its segments, unless an intact fetched copy exists. That copy
            // stays, because open readers refer to its path, and the segments become its fallback.
            let has_file = self.record_of(&exact).is_ok_and(|record| matches!(record.keep, Keep::File));
            if !has_file || !is_intact(&exact) {
                verified::note(&mut batch, &exact.id);
                // The caller has just hashed it.
                self.stamped(&exact.id, &segments, || Ok(()))?;
                self.refer(&mut batch, &exact, segments)?;
                replaced.push(exact.id);
            } else if !self.is_own_file(&exact.id, &segments) {
                self.stamped(&exact.id, &segments, || Ok(()))?;
                self.add_fallback(&mut batch, &exact.id, segments)?;
            }
            let mut slices = Slices::exact_only(exact);
            match part.slices {
                NewSlices::None => {}
                NewSlices::Made(mut drafts) => {
                    let base = drafts[0].finish(sync)?;
                    let refine = drafts[1].finish(sync)?;
                    self.mark_used([base.id, refine.id]);
                    for (draft, entry) in drafts.iter().zip([&base, &refine]) {
                        self.rename_and_record(draft, entry, &mut batch, &mut renames)?;
                    }
                    slices.base = Some(base);
                    slices.refine = Some(refine);
                }
                NewSlices::Held([base, refine]) => {
                    self.mark_used([base.id, refine.id]);
                    // Fails if their files are missing or too short.
                    self.segments(&base)?;
                    self.segments(&refine)?;
                    slices.base = Some(base);
                    slices.refine = Some(refine);
                }
            }
            put_record(&mut batch, &note_key(&part.key), &slices, NOTE_BYTES_MAX)?;
            kept.push(slices);
        }
        self.sync(renames)?;
        self.write_with_stamps(batch)?;
        for id in replaced {
            // Delete damaged or incomplete copies, which the reference replaces.
            self.delete(&self.path(&id))?;
            self.delete_partial(&id)?;
        }
        for slice in kept.iter().flat_map(|slices: &Slices| slices.base.iter().chain(&slices.refine)) {
            self.delete_partial(&slice.id)?;
        }
        Ok(kept)
    }

    /// Deletes a blob's partial download, unless it is in progress.
    fn delete_partial(&self, id: &BlobId) -> Result<(), BlobError> {
        let receiving = lock(&self.0.receiving);
        if receiving.contains(id) { Ok(()) } else { self.delete(&self.partial_path(id)).map(drop) }
    }

    /// Stores a draft as the blob `wanted`.
    ///
    /// # Errors
    /// [`BlobError::MadeOther`] if its content differs.
    pub fn keep_as(&self, mut draft: Draft, wanted: &BlobEntry) -> Result<(), BlobError> {
        let made = draft.finish(sync_ordered)?;
        if !made.same_content(wanted) {
            return Err(BlobError::MadeOther { id: wanted.id, got: made.id });
        }
        self.keep_finished(&[draft], &[made])
    }

    /// Stores a draft under the hash of its content.
    pub fn keep_draft(&self, draft: Draft) -> Result<BlobEntry, BlobError> {
        Ok(keep_drafts(self, vec![draft])?.remove(0))
    }

    fn keep_finished(&self, drafts: &[Draft], made: &[BlobEntry]) -> Result<(), BlobError> {
        let mut batch = WriteBatch::default();
        let mut renames = Renames::default();
        drafts
            .iter()
            .zip(made)
            .try_for_each(|(draft, entry)| self.rename_and_record(draft, entry, &mut batch, &mut renames))?;
        self.sync(renames)?;
        self.write_index(batch)?;
        made.iter().try_for_each(|entry| self.delete_partial(&entry.id))
    }

    /// Renames a finished draft to its hash and adds its record to `batch`.
    fn rename_and_record(
        &self,
        draft: &Draft,
        entry: &BlobEntry,
        batch: &mut WriteBatch,
        renames: &mut Renames,
    ) -> Result<(), BlobError> {
        self.rename(renames, &draft.path, &self.path(&entry.id))?;
        let record = Record { bytes: entry.bytes, keep: Keep::File };
        verified::note(batch, &entry.id);
        self.demote_reference(batch, &entry.id)?;
        put_record(batch, &index_key(&entry.id), &record, RECORD_BYTES_MAX)
    }

    /// The blobs of a previously imported part, if the store [has](Self::has) them all. Contents are not verified.
    pub fn noted(&self, key: &PartKey) -> Result<Option<Slices>, BlobError> {
        let Some(slices) = import_note(self, key)? else { return Ok(None) };
        self.mark_used(slices.blobs().map(|blob| blob.id));
        // `check` rejects the chunk hashes of an earlier manifest format.
        let is_whole = |blob: &BlobEntry| {
            blob.check().is_ok() && self.has(&blob.id) && self.bytes(&blob.id).is_ok_and(|bytes| bytes == blob.bytes)
        };
        let whole = slices.blobs().all(is_whole);
        Ok(whole.then_some(slices))
    }
}
