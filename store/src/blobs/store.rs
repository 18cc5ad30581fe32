//! [`Blobs`]: opens the store, maintains its index and reads blobs.

use super::error::{BlobError, io};
use super::outline::{Outline, Outlines};
use super::preload::Preload;
use super::promises::Promises;
use super::purge::Marks;
use super::quota::{self, Quota, Usage};
use super::segment::{self, Keep, Record, Segment};
use super::{references, stamps, verified};
use crate::cbor::{self, CborError};
use crate::disk::{
    Disk, DiskError, FullDisk, OpenError, Renames, Room, WEIGHTS_RESERVE_BYTES, WriteBatch, free_disk_bytes,
    sync_folder,
};
use crate::ids::{BlobId, hex};
use crate::manifest::{BlobEntry, CHUNK_BYTES};
use coel_os::access::create_private_folder;
use coel_os::sync::lock;
use coel_os::{durable, removal};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Maximum size of an index record. A reference has only a few segments.
pub(super) const RECORD_BYTES_MAX: usize = 1 << 20;

/// File name prefix of temporary drafts in `partial/`.
pub(super) const DRAFT_PREFIX: &str = "draft-";
/// File extension of a resumable draft's chunk hashes.
pub(super) const CHUNKS_SUFFIX: &str = "chunks";

/// A node's blob store. Clones are cheap, and all methods may be called concurrently.
#[derive(Clone)]
pub struct Blobs(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub index: Disk,
    pub outlines: Mutex<Outlines>,
    /// Verification results of references, not yet written to the index.
    pub unsaved: Mutex<BTreeMap<BlobId, stamps::Results>>,
    files: PathBuf,
    pub partial: PathBuf,
    /// The folder of page sums, which is created when it is first needed.
    pub sums: PathBuf,
    /// The blobs that have a receiver.
    pub receiving: Mutex<BTreeSet<BlobId>>,
    pub promised: Mutex<Promises>,
    /// The number of [pins](Blobs::pin) on each blob.
    pub pinned: Mutex<BTreeMap<BlobId, usize>>,
    /// Locked before `promised`, `pinned` and `receiving`.
    pub marks: Mutex<Marks>,
    /// The blobs that this process has already read for verification. A blob's first read bypasses the page cache, and
    /// later reads populate it.
    read: Mutex<BTreeSet<BlobId>>,
    /// Counts deleted files.
    deletions: AtomicU64,
    pub changes: tokio::sync::watch::Sender<()>,
    pub quota: Quota,
    pub room: Room,
    pub preload: Preload,
}

impl Inner {
    /// The names and sizes of all complete and partial blob files.
    fn all_files(&self) -> Result<Vec<(String, u64)>, BlobError> {
        let mut all = quota::files(&self.partial)?;
        all.retain(|(name, _)| !name.ends_with(CHUNKS_SUFFIX));
        for folder in fs::read_dir(&self.files).map_err(io(&self.files))? {
            let folder = folder.map_err(io(&self.files))?.path();
            // File managers leave files such as `.DS_Store` here, and a mount point has a private `lost+found`.
            if folder.is_dir() && !folder.ends_with("lost+found") {
                all.extend(quota::files(&folder)?);
            }
        }
        Ok(all)
    }
}

pub(super) fn index_key(id: &BlobId) -> Vec<u8> {
    [b"B".as_slice(), &id.0].concat()
}

pub(super) fn put_record(
    batch: &mut WriteBatch,
    key: &[u8],
    value: &impl Serialize,
    limit: usize,
) -> Result<(), BlobError> {
    let bytes = cbor::to_vec(value)?;
    if bytes.len() > limit {
        return Err(CborError::TooLong { bytes: bytes.len(), limit }.into());
    }
    batch.put(key, &bytes);
    Ok(())
}

pub(super) fn erase(batch: &mut WriteBatch, key: &[u8]) {
    // Values are stored under the key plus a 4-byte part number, so the range must cover those.
    batch.remove_range(key, &[key, [0xff; 5].as_slice()].concat());
}

/// Deletes temporary drafts left by a crash, and orphaned chunk hash files.
fn sweep(partial: &Path) -> Result<(), BlobError> {
    for (name, _) in quota::files(partial)? {
        let lacks_draft = |stem: &str| !partial.join(stem.trim_end_matches('.')).exists();
        if name.starts_with(DRAFT_PREFIX) || name.strip_suffix(CHUNKS_SUFFIX).is_some_and(lacks_draft) {
            let path = partial.join(name);
            fs::remove_file(&path).map_err(io(&path))?;
        }
    }
    Ok(())
}

/// Creates a folder so that it survives a power cut.
fn make_folder(path: &Path) -> Result<(), BlobError> {
    if !path.is_dir() {
        create_private_folder(path).map_err(io(path))?;
        if let Some(parent) = path.parent() {
            sync_folder(parent).map_err(io(parent))?;
        }
    }
    Ok(())
}

/// Opens or creates the index in the data folder `dir`. Also returns whether a corrupt one was moved aside.
fn open_index(dir: &Path) -> Result<(Disk, bool), BlobError> {
    let path = dir.join("index");
    match Disk::open(&path, None) {
        Err(OpenError::Damaged { path: file, error }) => {
            let kept = dir.join("damaged-index");
            if kept.exists() {
                fs::remove_dir_all(&kept).map_err(io(&kept))?;
            }
            durable::rename(&path, &kept).map_err(io(&path))?;
            sync_folder(dir).map_err(io(dir))?;
            let file = file.display();
            let kept = kept.display();
            tracing::warn!(%file, error, %kept, "the index of the weights is damaged; moving it aside and rebuilding \
                 it from the files");
            Ok((Disk::open(&path, None)?, true))
        }
        opened => Ok((opened?, false)),
    }
}

impl Blobs {
    /// Lifetime of a [promise](Self::promise). A node that relies on a peer's promise must first ask that peer to
    /// verify the blob, and must drop its own copy within half of this time.
    pub const PROMISE: Duration = Duration::from_secs(3600);
    /// Free disk space that weights never use.
    pub const RESERVE_BYTES: u64 = WEIGHTS_RESERVE_BYTES;

    /// Opens or creates the store in the data folder `dir`.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, BlobError> {
        Self::open_within(dir, None)
    }

    /// Like [`Self::open`], with a disk budget for blob files.
    pub fn open_within(dir: impl AsRef<Path>, budget_bytes: Option<u64>) -> Result<Self, BlobError> {
        let dir = dir.as_ref();
        make_folder(dir)?;
        let (index, was_damaged) = open_index(dir)?;
        let files = dir.join("blobs");
        let partial = dir.join("partial");
        make_folder(&files)?;
        make_folder(&partial)?;
        sweep(&partial)?;
        let room = Room::of(dir, WEIGHTS_RESERVE_BYTES);
        let mut inner = Inner {
            index,
            files,
            partial,
            sums: dir.join("sums"),
            receiving: Mutex::default(),
            promised: Mutex::default(),
            pinned: Mutex::default(),
            marks: Mutex::default(),
            outlines: Mutex::default(),
            unsaved: Mutex::default(),
            read: Mutex::default(),
            deletions: AtomicU64::default(),
            changes: tokio::sync::watch::Sender::default(),
            quota: Quota::default(),
            room,
            preload: Preload::default(),
        };
        let used_bytes = inner.all_files()?.iter().map(|(_, bytes)| bytes).sum();
        inner.quota = Quota::new(Usage { used_bytes, budget_bytes });
        let blobs = Self(Arc::new(inner));
        if was_damaged {
            blobs.index_files()?;
        }
        blobs.sweep_completed_partials()?;
        blobs.sweep_sums();
        Ok(blobs)
    }

    /// Deletes partial downloads of blobs that are already complete, which a crash can leave behind.
    fn sweep_completed_partials(&self) -> Result<(), BlobError> {
        let partial_ids = quota::files(&self.0.partial)?.into_iter().filter_map(|(name, _)| name.parse().ok());
        for id in partial_ids.filter(|id| self.has_own(id)) {
            self.delete(&self.partial_path(&id))?;
        }
        Ok(())
    }

    /// Rebuilds an empty index from the blob files. A file has a blob's name only if it was complete.
    fn index_files(&self) -> Result<(), BlobError> {
        let mut batch = WriteBatch::default();
        for (id, bytes) in self.files()? {
            // `files` also lists blobs that have only a partial file.
            if self.path(&id).exists() {
                put_record(&mut batch, &index_key(&id), &Record { bytes, keep: Keep::File }, RECORD_BYTES_MAX)?;
            }
        }
        Ok(self.write_index(batch)?)
    }

    /// Whether the disk is too full for more weights.
    pub fn full_disk(&self) -> Option<FullDisk> {
        self.0.room.check(0).err()
    }

    /// Disk usage and budget.
    pub fn usage(&self) -> Usage {
        self.0.quota.read()
    }

    /// Bytes available for weights under both the budget and the file system's free space, assuming that `spare_bytes`
    /// are deleted first.
    pub fn space_bytes(&self, spare_bytes: u64) -> u64 {
        let free = free_disk_bytes(&self.0.files).unwrap_or(u64::MAX).saturating_sub(Self::RESERVE_BYTES);
        let Usage { used_bytes, budget_bytes } = self.usage();
        let budget_left =
            budget_bytes.map_or(u64::MAX, |budget| budget.saturating_sub(used_bytes.saturating_sub(spare_bytes)));
        budget_left.min(free.saturating_add(spare_bytes))
    }

    /// A counter that increases whenever a file is deleted.
    pub fn deletions(&self) -> u64 {
        self.0.deletions.load(Ordering::Relaxed)
    }

    /// The blobs that have complete or partial files, with their sizes.
    pub fn files(&self) -> Result<Vec<(BlobId, u64)>, BlobError> {
        let mut files: BTreeMap<BlobId, u64> = BTreeMap::new();
        for (name, bytes) in self.0.all_files()? {
            if let Ok(id) = name.parse() {
                *files.entry(id).or_default() += bytes;
            }
        }
        Ok(files.into_iter().collect())
    }

    pub(super) fn path(&self, id: &BlobId) -> PathBuf {
        let name = id.to_string();
        self.0.files.join(hex(&id.0[..1])).join(name)
    }

    pub(super) fn partial_path(&self, id: &BlobId) -> PathBuf {
        self.0.partial.join(id.to_string())
    }

    pub(super) fn record(&self, id: &BlobId) -> Result<Record, BlobError> {
        Ok(self.with_best_files(id, self.stored_record(id)?))
    }

    pub(super) fn stored_record(&self, id: &BlobId) -> Result<Record, BlobError> {
        match self.outline(id)? {
            Outline { bytes, reference: None } => Ok(Record { bytes, keep: Keep::File }),
            _ => self.read_record(id),
        }
    }

    pub(super) fn read_record(&self, id: &BlobId) -> Result<Record, BlobError> {
        let bytes = self.0.index.get(&index_key(id))?.ok_or(BlobError::Missing { id: *id })?;
        Ok(cbor::from_slice(&bytes, RECORD_BYTES_MAX)?)
    }

    /// The blob's record, if its length matches `entry`.
    pub(super) fn record_of(&self, entry: &BlobEntry) -> Result<Record, BlobError> {
        entry.check_shape()?;
        let record = self.record(&entry.id)?;
        if record.bytes != entry.bytes {
            return Err(BlobError::OtherLength { id: entry.id, held: record.bytes, wanted: entry.bytes });
        }
        Ok(record)
    }

    pub(super) fn recorded_segments(&self, id: &BlobId, record: &Record) -> Vec<Segment> {
        match &record.keep {
            Keep::File => vec![Segment::File { path: self.path(id), offset: 0, bytes: record.bytes }],
            Keep::Reference(segments) => segments.clone(),
        }
    }

    /// The segments that hold a stored blob's bytes. Checks that their files exist and are long enough.
    pub fn segments(&self, entry: &BlobEntry) -> Result<Vec<Segment>, BlobError> {
        let record = self.record_of(entry)?;
        let segments = self.recorded_segments(&entry.id, &record);
        segment::check(&entry.id, entry.bytes, &segments).map_err(record.keep.fault())?;
        Ok(segments)
    }

    /// Indexes blobs that are durable and have just been verified.
    pub(super) fn remember(&self, records: impl IntoIterator<Item = (BlobId, Record)>) -> Result<(), BlobError> {
        let mut batch = WriteBatch::default();
        for (id, record) in records {
            self.demote_reference(&mut batch, &id)?;
            put_record(&mut batch, &index_key(&id), &record, RECORD_BYTES_MAX)?;
            verified::note(&mut batch, &id);
        }
        Ok(self.write_index(batch)?)
    }

    /// Whether the blob has its own file, of at least the indexed length.
    pub(super) fn has_own(&self, id: &BlobId) -> bool {
        self.record(id).is_ok_and(|record| matches!(record.keep, Keep::File)) && self.has(id)
    }

    /// Whether the blob is indexed, its files are long enough, and no referenced file has changed since the blob was
    /// hashed. The content is not verified.
    pub fn has(&self, id: &BlobId) -> bool {
        stamps::standing(self, id).counts()
    }

    /// The length of a held blob in bytes.
    pub fn bytes(&self, id: &BlobId) -> Result<u64, BlobError> {
        Ok(self.outline(id)?.bytes)
    }

    /// Every blob in the index with its length in bytes, in the order of their ids.
    pub fn list(&self) -> Result<Vec<(BlobId, u64)>, BlobError> {
        let mut held = Vec::new();
        for key in self.0.index.keys(b"B", b"C") {
            let key = key?;
            if let Some(id) = key.strip_prefix(b"B").and_then(|id| id.try_into().ok()).map(BlobId) {
                held.push((id, self.read_record(&id)?.bytes));
            }
        }
        Ok(held)
    }

    /// Removes a blob from the index and deletes its own file, if any. Returns whether either existed.
    pub fn remove(&self, id: &BlobId) -> Result<bool, BlobError> {
        let held = self.0.index.get(&index_key(id))?.is_some();
        self.delete_sums(id);
        if held {
            let mut batch = WriteBatch::default();
            Self::forget(&mut batch, id);
            match self.write_index(batch) {
                // The stale record can wait: a blob without its file does not count as stored.
                Err(DiskError::Full(_)) if self.delete(&self.path(id))? => return Ok(true),
                written => written?,
            }
        }
        let had_file = self.delete(&self.path(id))?;
        Ok(had_file || held)
    }

    pub(super) fn forget(batch: &mut WriteBatch, id: &BlobId) {
        erase(batch, &index_key(id));
        erase(batch, &references::key(id));
        erase(batch, &stamps::key(id));
        verified::forget(batch, id);
    }

    /// Promises to keep a blob for [`Self::PROMISE`], so that another node can drop its copy.
    ///
    /// Two nodes that want to drop a blob at the same time promise it to each other. [`Self::discard_copy`] honours
    /// only firm promises, so if `is_firm` follows a fixed order of the nodes, one copy survives.
    pub fn promise(&self, id: &BlobId, is_firm: bool) {
        lock(&self.0.promised).make(id, is_firm, Instant::now());
        self.0.changes.send_replace(());
    }

    /// Whether the blob is promised to another node.
    pub fn is_promised(&self, id: &BlobId) -> bool {
        lock(&self.0.promised).has(id, Instant::now())
    }

    /// Evicts a blob and its partial download. Fails while it is being received, [promised](Self::promise) or
    /// [pinned](Self::pin).
    pub fn discard(&self, id: &BlobId) -> Result<(), BlobError> {
        self.discard_unless(id, Promises::has)
    }

    /// Like [`Self::discard`], for a blob that another node has promised to keep. This node's own promise blocks the
    /// deletion only if it is firm.
    pub fn discard_copy(&self, id: &BlobId) -> Result<(), BlobError> {
        self.discard_unless(id, Promises::has_firm)
    }

    fn discard_unless(&self, id: &BlobId, binds: fn(&Promises, &BlobId, Instant) -> bool) -> Result<(), BlobError> {
        // Hold the lock during the deletion, so that no promise is made in between.
        let mut promised = lock(&self.0.promised);
        if binds(&promised, id, Instant::now()) {
            return Err(BlobError::Busy { id: *id });
        }
        let pinned = lock(&self.0.pinned);
        if pinned.contains_key(id) {
            return Err(BlobError::Busy { id: *id });
        }
        // Likewise, so that no receiver starts in between.
        let receiving = lock(&self.0.receiving);
        if receiving.contains(id) {
            return Err(BlobError::Busy { id: *id });
        }
        self.remove(id)?;
        promised.end(id);
        // Only a resumable draft has this file. If it stays, the next start deletes it.
        let _ = fs::remove_file(self.partial_path(id).with_extension(CHUNKS_SUFFIX));
        self.delete(&self.partial_path(id)).map(drop)
    }

    /// Deletes a file and releases its quota. Returns whether it existed.
    pub(super) fn delete(&self, path: &Path) -> Result<bool, BlobError> {
        let bytes = quota::length(path);
        match removal::remove_file(path) {
            Ok(()) => {
                self.0.quota.release_bytes(bytes);
                self.0.deletions.fetch_add(1, Ordering::Relaxed);
                self.0.changes.send_replace(());
                Ok(true)
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(io(path)(error)),
        }
    }

    /// Moves a file to a blob's path, creating the folder if needed.
    pub(super) fn rename(&self, renames: &mut Renames, from: &Path, to: &Path) -> Result<(), BlobError> {
        if let Some(folder) = to.parent() {
            make_folder(folder)?;
        }
        let replaced = quota::length(to);
        renames.rename(from, to).map_err(io(to))?;
        self.0.quota.release_bytes(replaced);
        Ok(())
    }

    /// Makes renames durable.
    pub(super) fn sync(&self, renames: Renames) -> Result<(), BlobError> {
        renames.sync().map_err(io(&self.0.files))
    }

    /// Reads one chunk to send to a peer. It is not verified here, because the receiver verifies it.
    pub fn read_chunk(&self, id: &BlobId, chunk: u32) -> Result<Vec<u8>, BlobError> {
        let record = self.record(id)?;
        let start = u64::from(chunk) * CHUNK_BYTES as u64;
        if start >= record.bytes {
            return Err(BlobError::NoSuchChunk { id: *id, chunk, bytes: record.bytes });
        }
        let mut bytes = vec![0; (record.bytes - start).min(CHUNK_BYTES as u64) as usize];
        let mut reader = segment::Reader::new(*id, self.recorded_segments(id, &record));
        reader.caches = false;
        reader.read_at(start, &mut bytes).map_err(record.keep.fault())?;
        Ok(bytes)
    }

    /// Reads and verifies every chunk. A blob-sized `buffer` receives the whole content, and a chunk-sized one is
    /// reused for each chunk.
    pub(super) fn check_chunks(
        &self,
        entry: &BlobEntry,
        segments: Vec<Segment>,
        buffer: &mut [u8],
    ) -> Result<(), BlobError> {
        let mut reader = segment::Reader::new(entry.id, segments);
        let is_first_read = lock(&self.0.read).insert(entry.id);
        reader.caches = !is_first_read;
        // Assume that a page-aligned buffer holds resident weights. A heap buffer is rarely page-aligned, and a wrong
        // guess only costs time.
        reader.is_resident = buffer.as_ptr().addr().is_multiple_of(4096);
        for chunk in 0..entry.chunks.len() as u32 {
            let start = u64::from(chunk) * CHUNK_BYTES as u64;
            // This is `start` in a blob-sized buffer, and 0 in a chunk-sized one.
            let at = (start % buffer.len() as u64) as usize;
            let bytes = &mut buffer[at..at + entry.chunk_bytes(chunk).unwrap_or(0)];
            reader.read_at(start, bytes)?;
            if !entry.chunk_matches(chunk, bytes) {
                let place = reader.place(start, bytes.len());
                return Err(BlobError::Corrupt { id: entry.id, chunk, place });
            }
        }
        Ok(())
    }

    /// Reads the whole blob and verifies every chunk against `entry`.
    pub fn read_verified(&self, entry: &BlobEntry) -> Result<Vec<u8>, BlobError> {
        self.read_verified_into(entry, |bytes| Ok(vec![0; bytes]))
    }

    /// Like [`Self::read_verified`], into a buffer that `allocate` returns for the given size.
    pub fn read_verified_into<B: AsMut<[u8]>>(
        &self,
        entry: &BlobEntry,
        allocate: impl FnOnce(usize) -> std::io::Result<B>,
    ) -> Result<B, BlobError> {
        // Check the files' lengths before allocating.
        let segments = self.segments(entry)?;
        let mut content = allocate(entry.bytes as usize).map_err(io(&self.0.files))?;
        self.check_or_switch(entry, segments, &mut content.as_mut()[..entry.bytes as usize])?;
        Ok(content)
    }

    /// Opens a stored blob for random access. Reads are not verified, so the caller must check them or their results.
    pub fn reader(&self, entry: &BlobEntry) -> Result<BlobReader, BlobError> {
        Ok(BlobReader(segment::Reader::new(entry.id, self.segments(entry)?)))
    }
}

/// A held blob, opened by [`Blobs::reader`].
pub struct BlobReader(segment::Reader);

impl BlobReader {
    /// Fills `buffer` with the bytes from `start` on.
    pub fn read_at(&mut self, start: u64, buffer: &mut [u8]) -> Result<(), BlobError> {
        self.0.read_at(start, buffer)
    }
}
