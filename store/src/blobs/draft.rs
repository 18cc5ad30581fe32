//! Blobs that are made here, and the parts of a model that they belong to.
//!
//! Owns [`Draft`], a file that gets its name once its content is complete and hashed, and the notes of an import: which
//! part of which checkpoint became which blobs, so that an interrupted import does not start over. Invariants: a note is
//! written only after every blob it names is on the disk, in the same write as their index records; a draft that goes on after
//! a crash has only chunks whose hashes were noted when they were written. The module does not know what a part is, or what
//! its key is made of.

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
use crate::sync::lock;
use coel_os::durable::{begin_writing, check_written, sync_ordered, sync_together};
use std::fs::{self, File};
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes gathered before they are hashed and written.
const BUFFER_BYTES: usize = 1 << 18;
/// Longest note: a part of 256 GB has 8 MB of hashes in each of its slices.
pub(super) const NOTE_BYTES_MAX: usize = 32 << 20;
/// The first byte of a note's key in the index.
pub(super) const NOTE_PREFIX: u8 = b'N';

/// A blob in the making: what is written to it becomes its content. Dropping it deletes it, unless it was [begun under a
/// key](Blobs::draft_of).
pub struct Draft {
    file: BufWriter<Hashed>,
    path: PathBuf,
    /// What it was begun under.
    key: Option<PartKey>,
}

/// A file that is hashed and counted as it is written.
struct Hashed {
    blobs: Blobs,
    file: File,
    hasher: Box<BlobHasher>,
    /// Where the hashes of its whole chunks are noted, if it may go on later.
    chunks: Option<File>,
    /// The draft is given up: what is still buffered is not written.
    closed: bool,
}

impl Hashed {
    /// Hashes what was written, and notes the chunks that it completes.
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
        let written = self.file.write(bytes).inspect_err(|_| quota.give_back(wanted))?;
        quota.give_back(wanted - written as u64);
        self.hash(&bytes[..written])?;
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
    /// Bytes that it has. To be asked before more is written, of which some may be in a buffer.
    pub fn bytes(&self) -> u64 {
        self.file.get_ref().hasher.bytes()
    }

    /// The entry of its content; returns once all of it is on the disk.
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
            // The file is gone already if the draft was kept. What a crash leaves behind goes when the store is opened.
            None => drop(blobs.delete(&self.path)),
            Some(key) => {
                if !self.path.exists() {
                    let _ = fs::remove_file(chunks_path(&self.path));
                }
                lock(&blobs.0.receiving).remove(&BlobId(key));
            }
        }
    }
}

/// Where the hashes of a draft's chunks are noted.
fn chunks_path(draft: &Path) -> PathBuf {
    draft.with_extension(CHUNKS_SUFFIX)
}

/// Opens a draft where it ended, behind the last chunk whose hash is the noted one: a power cut may have lost some of either.
/// Returns the file, the notes and the hashes so far.
fn resume(path: &Path) -> std::io::Result<(File, File, BlobHasher)> {
    let open = |path: &Path| File::options().read(true).write(true).create(true).truncate(false).open(path);
    let (mut file, mut chunks, mut hasher) = (open(path)?, open(&chunks_path(path))?, BlobHasher::default());
    let whole = file.metadata()?.len() / CHUNK_BYTES as u64;
    let (mut chunk, mut noted) = (vec![0; if whole > 0 { CHUNK_BYTES } else { 0 }], [0; 32]);
    for index in 0..whole as u32 {
        file.read_exact(&mut chunk)?;
        if chunks.read_exact(&mut noted).is_err() || tree::value(index, &chunk) != noted {
            break;
        }
        hasher.update(&chunk);
    }
    for (file, bytes) in [(&mut file, hasher.bytes()), (&mut chunks, hasher.chunks().len() as u64 * 32)] {
        file.set_len(bytes)?;
        file.seek(SeekFrom::Start(bytes))?;
    }
    Ok((file, chunks, hasher))
}

/// What identifies a part of a checkpoint to [`Blobs::noted`].
pub type PartKey = [u8; 32];

/// A part of a model, ready to be kept.
pub struct NewPart {
    /// The key under which it can be found again.
    pub key: PartKey,
    /// Its exact blob, and where that lies.
    pub exact: (BlobEntry, Vec<Segment>),
    /// Its base and its refine slice, if it has any.
    pub slices: NewSlices,
}

/// The base and the refine slice of a part.
pub enum NewSlices {
    /// It has none.
    None,
    /// They were made just now.
    Made([Draft; 2]),
    /// They are held already.
    Held([BlobEntry; 2]),
}

fn note_key(key: &PartKey) -> Vec<u8> {
    [[NOTE_PREFIX].as_slice(), key].concat()
}

impl Blobs {
    /// A new blob with nothing in it yet.
    pub fn draft(&self) -> Result<Draft, BlobError> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let path = self.0.partial.join(format!("{DRAFT_PREFIX}{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        let file = File::options().write(true).create(true).truncate(true).open(&path).map_err(io(&path))?;
        let hashed = Hashed { blobs: self.clone(), file, hasher: Box::default(), chunks: None, closed: false };
        Ok(Draft { file: BufWriter::with_capacity(BUFFER_BYTES, hashed), path, key: None })
    }

    /// Whether somebody writes to the blob that was begun under this key.
    pub fn is_written(&self, key: &PartKey) -> bool {
        lock(&self.0.receiving).contains(&BlobId(*key))
    }

    /// Bytes on the disk of the blob that was begun under this key.
    pub fn begun_bytes(&self, key: &PartKey) -> u64 {
        quota::length(&self.partial_path(&BlobId(*key)))
    }

    /// The blob that was begun under this key, with the [bytes](Draft::bytes) that had come, or a new one. It stays when it is
    /// dropped, and when the process ends, as blobs do that are being received.
    pub fn draft_of(&self, key: &PartKey) -> Result<Draft, BlobError> {
        let id = BlobId(*key);
        if !lock(&self.0.receiving).insert(id) {
            // Somebody writes to it.
            return self.draft();
        }
        let path = self.partial_path(&id);
        let before = quota::length(&path);
        let opened = resume(&path).map_err(io(&path));
        self.0.quota.give_back(before.saturating_sub(quota::length(&path)));
        let (file, chunks, hasher) = opened.inspect_err(|_| _ = lock(&self.0.receiving).remove(&id))?;
        let hashed =
            Hashed { blobs: self.clone(), file, hasher: Box::new(hasher), chunks: Some(chunks), closed: false };
        Ok(Draft { file: BufWriter::with_capacity(BUFFER_BYTES, hashed), path, key: Some(*key) })
    }

    /// Deletes what was [begun under keys](Self::draft_of), unless it is being written.
    pub fn discard_drafts(&self) -> Result<(), BlobError> {
        for (name, _) in quota::files(&self.0.partial)? {
            let key = name.strip_suffix(CHUNKS_SUFFIX).and_then(|name| name.strip_suffix('.')?.parse::<BlobId>().ok());
            match key.map(|key| (key, self.discard(&key))) {
                None | Some((_, Err(BlobError::Busy { .. }))) => {}
                Some((key, discarded)) => {
                    discarded?;
                    let notes = chunks_path(&self.partial_path(&key));
                    fs::remove_file(&notes).map_err(io(&notes))?;
                }
            }
        }
        Ok(())
    }

    /// Keeps parts, all with one write to the index; returns the entries of their blobs in the same order.
    pub fn keep(&self, mut parts: Vec<NewPart>) -> Result<Vec<Slices>, BlobError> {
        let mut count = 0;
        for part in &mut parts {
            let NewSlices::Made(drafts) = &mut part.slices else { continue };
            for draft in drafts {
                draft.flush().map_err(io(&draft.path))?;
                begin_writing(&draft.file.get_ref().file);
                count += 1;
            }
        }
        let sync = if sync_together(&self.0.partial, count) { check_written } else { sync_ordered };
        let mut batch = WriteBatch::default();
        let mut renames = Renames::default();
        let (mut kept, mut replaced) = (Vec::with_capacity(parts.len()), Vec::new());
        for part in parts {
            let (exact, segments) = part.exact;
            let segments = segments.into_iter().map(Segment::absolute).collect::<Result<Vec<_>, _>>()?;
            exact.check()?;
            self.mark_used([exact.id]);
            segment::check(&exact.id, exact.bytes, &segments)?;
            // A good copy that was fetched before stays, because readers that have it open know it by that name.
            if !self.has_file(&exact) {
                verified::note(&mut batch, &exact.id);
                self.refer(&mut batch, &exact, segments)?;
                replaced.push(exact.id);
            }
            let mut slices = Slices::exact_only(exact);
            match part.slices {
                NewSlices::None => {}
                NewSlices::Made(mut drafts) => {
                    let [base, refine] = [drafts[0].finish(sync)?, drafts[1].finish(sync)?];
                    self.mark_used([base.id, refine.id]);
                    for (draft, entry) in drafts.iter().zip([&base, &refine]) {
                        self.name(draft, entry, &mut batch, &mut renames)?;
                    }
                    (slices.base, slices.refine) = (Some(base), Some(refine));
                }
                NewSlices::Held([base, refine]) => {
                    self.mark_used([base.id, refine.id]);
                    self.lies_in(&base)?;
                    self.lies_in(&refine)?;
                    (slices.base, slices.refine) = (Some(base), Some(refine));
                }
            }
            put_record(&mut batch, &note_key(&part.key), &slices, NOTE_BYTES_MAX)?;
            kept.push(slices);
        }
        self.sync(renames)?;
        self.write_index(batch)?;
        for id in replaced {
            // A damaged file, or an incomplete one: neither is read any more, and both take room.
            self.delete(&self.path(&id))?;
            self.delete_partial(&id)?;
        }
        for slice in kept.iter().flat_map(|slices: &Slices| slices.base.iter().chain(&slices.refine)) {
            self.delete_partial(&slice.id)?;
        }
        Ok(kept)
    }

    /// Whether the blob is held as a file of its own, and its content is right.
    fn has_file(&self, entry: &BlobEntry) -> bool {
        self.record_of(entry).is_ok_and(|record| matches!(record.keep, Keep::File)) && self.verify(entry).is_ok()
    }

    /// Deletes what has arrived of a blob, unless it is being received.
    fn delete_partial(&self, id: &BlobId) -> Result<(), BlobError> {
        let receiving = lock(&self.0.receiving);
        if receiving.contains(id) { Ok(()) } else { self.delete(&self.partial_path(id)).map(drop) }
    }

    /// Keeps a draft as the blob `wanted`.
    ///
    /// # Errors
    /// [`BlobError::MadeOther`] where it has become another one.
    pub fn keep_as(&self, mut draft: Draft, wanted: &BlobEntry) -> Result<(), BlobError> {
        let made = draft.finish(sync_ordered)?;
        if !made.same_content(wanted) {
            return Err(BlobError::MadeOther { id: wanted.id, got: made.id });
        }
        self.keep_finished(&draft, &made)
    }

    /// Keeps a draft as the blob that it has become.
    pub fn keep_draft(&self, mut draft: Draft) -> Result<BlobEntry, BlobError> {
        let made = draft.finish(sync_ordered)?;
        self.mark_used([made.id]);
        self.keep_finished(&draft, &made)?;
        Ok(made)
    }

    fn keep_finished(&self, draft: &Draft, entry: &BlobEntry) -> Result<(), BlobError> {
        let (mut batch, mut renames) = (WriteBatch::default(), Renames::default());
        self.name(draft, entry, &mut batch, &mut renames)?;
        self.sync(renames)?;
        self.write_index(batch)?;
        self.delete_partial(&entry.id)
    }

    /// Gives a finished draft the name of its content.
    fn name(
        &self,
        draft: &Draft,
        entry: &BlobEntry,
        batch: &mut WriteBatch,
        renames: &mut Renames,
    ) -> Result<(), BlobError> {
        self.rename(renames, &draft.path, &self.path(&entry.id))?;
        verified::note(batch, &entry.id);
        put_record(batch, &index_key(&entry.id), &Record { bytes: entry.bytes, keep: Keep::File }, RECORD_BYTES_MAX)
    }

    /// The blobs of a part that an earlier import kept, if all of them are still here, by a look at the files.
    pub fn noted(&self, key: &PartKey) -> Result<Option<Slices>, BlobError> {
        let Some(bytes) = self.0.index.get(&note_key(key))? else {
            return Ok(None);
        };
        let slices: Slices = cbor::from_slice(&bytes, NOTE_BYTES_MAX)?;
        self.mark_used(slices.blobs().map(|blob| blob.id));
        // An earlier format had other values for chunks.
        let is_whole = |blob: &BlobEntry| {
            blob.check().is_ok() && self.has(&blob.id) && self.bytes(&blob.id).is_ok_and(|bytes| bytes == blob.bytes)
        };
        let whole = slices.blobs().all(is_whole);
        Ok(whole.then_some(slices))
    }
}
