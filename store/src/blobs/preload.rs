//! Keeps verified blobs in memory until they are loaded or sent. An import thus reads each byte once, and engines that
//! restart find the weights that their predecessors used or that were read ahead.
//!
//! Invariants: content is listed only under the hash that was computed from it; it never counts as a stored copy; and
//! it may be dropped at any time, after which the blob is read from disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};

use coel_os::mapping::Resident;
use coel_os::sync::lock;

use super::error::BlobError;
use super::store::Blobs;
use crate::ids::BlobId;
use crate::manifest::{BlobEntry, BlobHasher, CHUNK_BYTES};

/// A store's blobs in memory. Clones share them.
#[derive(Clone, Default)]
pub struct Preload {
    state: Arc<Mutex<State>>,
    /// The sum of all reservations.
    bytes: Arc<AtomicU64>,
    /// The blobs that loads have taken. One stays alive for as long as an engine uses it in place.
    loaded: Arc<Mutex<BTreeMap<BlobId, Weak<Resident>>>>,
}

#[derive(Default)]
struct State {
    limit_bytes: u64,
    /// The number of live [`PreloadGuard`]s. Preloading is disabled at zero.
    guards: usize,
    /// The blobs that are kept if they are downloaded.
    expected: BTreeSet<BlobId>,
    blobs: BTreeMap<BlobId, Listed>,
    /// The blobs that are exempt from the limit.
    claimed: BTreeSet<BlobId>,
    /// Chunks that wait for peers, by blob and chunk index.
    outbox: BTreeMap<(BlobId, u32), OutboxChunk>,
    sent_bytes: u64,
}

struct OutboxChunk {
    bytes: Vec<u8>,
    /// The number of peers that have yet to ask for it.
    peers: usize,
    reservation: Reservation,
}

/// Memory that counts towards the limit until this is dropped.
struct Reservation {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Reservation {
    fn split_off(&mut self, bytes: u64) -> Self {
        self.bytes -= bytes;
        Self { total: self.total.clone(), bytes }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

/// A whole blob, in memory that an engine can use in place.
pub(super) struct Content {
    pub memory: Resident,
    reservation: Reservation,
}

impl Content {
    fn new(reservation: Reservation) -> Option<Self> {
        Some(Self { memory: Resident::new(reservation.bytes.try_into().ok()?).ok()?, reservation })
    }
}

/// Verified content.
struct Listed {
    memory: Arc<Resident>,
    reservation: Reservation,
}

/// Exempts blobs from the limit until this is dropped.
#[must_use]
pub struct PreloadClaim {
    preload: Preload,
    ids: BTreeSet<BlobId>,
}

impl Drop for PreloadClaim {
    fn drop(&mut self) {
        lock(&self.preload.state).claimed.retain(|id| !self.ids.contains(id));
    }
}

/// Enables preloading. Dropping the last guard frees everything.
pub struct PreloadGuard(Preload);

impl Drop for PreloadGuard {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.guards -= 1;
        let empty = State { limit_bytes: state.limit_bytes, ..State::default() };
        let _freed = (state.guards == 0).then(|| std::mem::replace(&mut *state, empty));
        // Unmapping gigabytes takes a while, so release the lock first.
        drop(state);
    }
}

impl Preload {
    pub fn of(blobs: &Blobs) -> &Self {
        &blobs.0.preload
    }

    pub fn enable(&self) -> PreloadGuard {
        lock(&self.state).guards += 1;
        PreloadGuard(self.clone())
    }

    /// The memory in use, including that of blobs that are still being read.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Sets the limit, which starts at zero, and drops the blobs that exceed it.
    pub fn set_limit(&self, bytes: u64) {
        let mut freed = Vec::new();
        let mut guard = lock(&self.state);
        let State { limit_bytes, blobs, claimed, outbox, .. } = &mut *guard;
        *limit_bytes = bytes;
        let exempt: u64 = claimed.iter().filter_map(|id| blobs.get(id)).map(|it| it.reservation.bytes).sum();
        let mut excess = (self.bytes() - exempt).saturating_sub(bytes);
        let mut unclaimed = blobs.extract_if(.., |id, _| !claimed.contains(id));
        while excess > 0 {
            let Some((_, content)) = unclaimed.next() else {
                // Dropping every unclaimed blob was not enough.
                outbox.clear();
                return;
            };
            excess = excess.saturating_sub(content.reservation.bytes);
            freed.push(content);
        }
    }

    /// Exempts these blobs from the limit, because a load has reserved their memory.
    pub fn claim(&self, ids: BTreeSet<BlobId>) -> PreloadClaim {
        lock(&self.state).claimed.extend(ids.iter().copied());
        PreloadClaim { preload: self.clone(), ids }
    }

    /// Drops these blobs.
    pub fn discard(&self, ids: &BTreeSet<BlobId>) {
        let _freed: Vec<_> = lock(&self.state).blobs.extract_if(.., |id, _| ids.contains(id)).collect();
    }

    fn reserve(&self, bytes: u64) -> Option<Reservation> {
        let state = lock(&self.state);
        let fits = state.guards > 0 && bytes <= state.limit_bytes.saturating_sub(self.bytes());
        fits.then(|| self.reserve_anyway(bytes))
    }

    fn reserve_anyway(&self, bytes: u64) -> Reservation {
        self.bytes.fetch_add(bytes, Relaxed);
        Reservation { total: self.bytes.clone(), bytes }
    }

    /// A hasher for a blob of exactly `bytes`. It keeps one copy if this node loads the blob (`is_loaded`), and another
    /// for the outbox if `peers` is not zero. `None` if that would exceed the limit.
    pub fn hasher(&self, bytes: u64, is_loaded: bool, peers: usize) -> Option<PreloadHasher> {
        let outgoing = if peers > 0 { Some((self.reserve(bytes)?, Vec::new())) } else { None };
        let content = if is_loaded { Some(Content::new(self.reserve(bytes)?)?) } else { None };
        Some(PreloadHasher { preload: self.clone(), hasher: BlobHasher::new(), content, outgoing, peers })
    }

    /// Makes the next download of a blob keep it.
    pub fn expect(&self, id: BlobId) {
        lock(&self.state).expected.insert(id);
    }

    /// Memory for a download, if the blob is expected and fits.
    pub(super) fn receive(&self, entry: &BlobEntry) -> Option<Content> {
        let is_expected = lock(&self.state).expected.remove(&entry.id);
        if is_expected { Content::new(self.reserve(entry.bytes)?) } else { None }
    }

    /// Lists verified content, unless the limit has fallen since its memory was reserved.
    pub(super) fn insert(&self, id: BlobId, content: Content) {
        let mut state = lock(&self.state);
        if state.guards > 0 && self.bytes() <= state.limit_bytes {
            let Content { memory, reservation } = content;
            state.blobs.insert(id, Listed { memory: Arc::new(memory), reservation });
        }
    }

    /// Hands over a blob's verified content.
    pub fn take(&self, id: &BlobId) -> Option<Arc<Resident>> {
        lock(&self.state).blobs.remove(id).map(|content| content.memory)
    }

    /// Reads a stored blob into memory, if it fits the limit.
    pub fn read_ahead(blobs: &Blobs, entry: &BlobEntry) -> Result<(), BlobError> {
        let preload = Self::of(blobs);
        if let Some(reservation) = preload.reserve(entry.bytes) {
            let memory = blobs.read_verified_into(entry, Resident::new)?;
            preload.insert(entry.id, Content { memory, reservation });
        }
        Ok(())
    }

    /// A blob's verified content for an engine: the preloaded one, or else read from disk.
    pub fn load(blobs: &Blobs, entry: &BlobEntry) -> Result<Arc<Resident>, BlobError> {
        let preload = Self::of(blobs);
        let memory = match preload.take(&entry.id) {
            Some(memory) => memory,
            None => Arc::new(blobs.read_verified_into(entry, Resident::new)?),
        };
        lock(&preload.loaded).insert(entry.id, Arc::downgrade(&memory));
        Ok(memory)
    }

    /// The content of a blob that was [loaded](Self::load), if an engine still uses it in place.
    pub fn in_use(&self, id: &BlobId) -> Option<Arc<Resident>> {
        lock(&self.loaded).get(id)?.upgrade()
    }

    /// Drops the records of loaded blobs that are no longer [in use](Self::in_use).
    pub fn forget_unused(&self) {
        lock(&self.loaded).retain(|_, memory| memory.strong_count() > 0);
    }

    /// Whether the blob is preloaded or [in use](Self::in_use).
    pub fn is_in_memory(&self, id: &BlobId) -> bool {
        self.in_use(id).is_some() || lock(&self.state).blobs.contains_key(id)
    }

    /// Lists the content that was [in use](Self::in_use) under `id`, once its engine has stopped. That allocates
    /// nothing, so only the next [limit](Self::set_limit) applies to it.
    pub fn keep(&self, id: BlobId, memory: Arc<Resident>) {
        let mut state = lock(&self.state);
        if state.guards > 0 {
            let reservation = self.reserve_anyway(memory.as_slice().len() as u64);
            state.blobs.insert(id, Listed { memory, reservation });
        }
    }

    /// Hands over a chunk for one peer.
    pub fn take_chunk(&self, id: BlobId, chunk: u32) -> Option<Vec<u8>> {
        let mut state = lock(&self.state);
        let OutboxChunk { bytes, peers, reservation } = state.outbox.remove(&(id, chunk))?;
        if peers > 1 {
            state.outbox.insert((id, chunk), OutboxChunk { bytes: bytes.clone(), peers: peers - 1, reservation });
        }
        state.sent_bytes += bytes.len() as u64;
        Some(bytes)
    }

    /// The bytes that wait for peers, and those that peers have taken.
    pub fn outbox_bytes(&self) -> (u64, u64) {
        let state = lock(&self.state);
        (state.outbox.values().map(|chunk| chunk.bytes.len() as u64).sum(), state.sent_bytes)
    }

    pub fn clear_outbox(&self) {
        lock(&self.state).outbox.clear();
    }
}

/// Hashes a blob and keeps the bytes that it has hashed. The default keeps nothing.
#[derive(Default)]
pub struct PreloadHasher {
    preload: Preload,
    hasher: BlobHasher,
    content: Option<Content>,
    /// The chunks for the outbox. They are on the heap, because freeing them from between resident weights would split
    /// the weights' huge pages.
    outgoing: Option<(Reservation, Vec<Vec<u8>>)>,
    peers: usize,
}

impl PreloadHasher {
    pub fn update(&mut self, mut bytes: &[u8]) {
        let mut at = self.hasher.bytes() as usize;
        self.hasher.update(bytes);
        if let Some(content) = &mut self.content {
            content.memory.as_mut()[at..at + bytes.len()].copy_from_slice(bytes);
        }
        let Some((reservation, chunks)) = &mut self.outgoing else { return };
        while !bytes.is_empty() {
            if at.is_multiple_of(CHUNK_BYTES) {
                chunks.push(Vec::with_capacity(CHUNK_BYTES.min(reservation.bytes as usize - at)));
            }
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK_BYTES - at % CHUNK_BYTES));
            chunks[at / CHUNK_BYTES].extend_from_slice(now);
            at += now.len();
            bytes = later;
        }
    }

    /// Makes the kept content available under its hash. The chunks for peers go to the outbox only if `sends` returns
    /// `true` for that hash. Returns the blob's entry, and whether the chunks went to the outbox.
    pub fn finish(self, sends: impl FnOnce(BlobId) -> bool) -> (BlobEntry, bool) {
        let entry = self.hasher.finish();
        if let Some(content) = self.content {
            self.preload.insert(entry.id, content);
        }
        let Some((mut all, chunks)) = self.outgoing.filter(|_| sends(entry.id)) else { return (entry, false) };
        let mut state = lock(&self.preload.state);
        for (index, chunk) in (0..).zip(chunks) {
            let reservation = all.split_off(chunk.len() as u64);
            state.outbox.insert((entry.id, index), OutboxChunk { bytes: chunk, peers: self.peers, reservation });
        }
        (entry, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content() -> Vec<u8> {
        (0..CHUNK_BYTES + 300_001).map(|index| (index % 251) as u8).collect()
    }

    fn hash(preload: &Preload, content: &[u8], peers: usize) -> Option<BlobId> {
        let mut hasher = preload.hasher(content.len() as u64, true, peers)?;
        content.chunks(700_001).for_each(|piece| hasher.update(piece));
        let (entry, _) = hasher.finish(|_| true);
        assert_eq!(entry, BlobEntry::of(content));
        Some(entry.id)
    }

    #[test]
    fn a_hashed_blob_is_handed_to_the_load_and_to_each_peer_once() {
        let (preload, content) = (Preload::default(), content());
        preload.set_limit(u64::MAX);
        let _guard = preload.enable();
        let id = hash(&preload, &content, 2).unwrap();
        for _peer in 0..2 {
            assert!([0, 1].map(|chunk| preload.take_chunk(id, chunk).unwrap()).concat() == content);
        }
        assert!(preload.take(&id).unwrap().as_slice() == content);
        assert_eq!((preload.bytes(), preload.outbox_bytes()), (0, (0, 2 * content.len() as u64)));
    }

    #[test]
    fn only_claimed_blobs_exceed_the_limit_and_none_outlives_the_guard() {
        let preload = Preload::default();
        preload.set_limit(35);
        let guard = preload.enable();
        let ids = [1, 2, 3, 4].map(|byte| hash(&preload, &[byte; 10], 0));
        assert_eq!((ids[3], preload.bytes()), (None, 30));
        let claim = preload.claim(ids[1].into_iter().collect());
        for (limit, left) in [(20, 30), (19, 20), (0, 10), (35, 10)] {
            preload.set_limit(limit);
            assert_eq!(preload.bytes(), left);
        }
        drop(claim);
        preload.set_limit(9);
        assert_eq!(preload.bytes(), 0);
        assert!(hash(&preload, &[1], 0).is_some());
        drop(guard);
        assert_eq!((hash(&preload, &[1], 0), preload.bytes()), (None, 0));
    }

    #[test]
    fn blobs_are_read_ahead_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let preload = Preload::of(&blobs);
        let _guard = preload.enable();
        preload.set_limit(25);
        let is_read = [1, 2, 3].map(|byte| {
            let entry = blobs.put(&[byte; 10]).unwrap();
            Preload::read_ahead(&blobs, &entry).unwrap();
            preload.is_in_memory(&entry.id)
        });
        assert_eq!((is_read, preload.bytes()), ([true, true, false], 20));
    }

    #[test]
    fn a_kept_blob_is_loaded_again_without_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(dir.path()).unwrap();
        let entry = blobs.put(&[7; 10]).unwrap();
        let preload = Preload::of(&blobs);
        let _guard = preload.enable();
        let first = Preload::load(&blobs, &entry).unwrap();
        assert_eq!(preload.bytes(), 0, "the engine counts it");
        preload.keep(entry.id, preload.in_use(&entry.id).unwrap());
        assert_eq!(preload.bytes(), 10);
        let second = Preload::load(&blobs, &entry).unwrap();
        assert!(Arc::ptr_eq(&first, &second) && preload.bytes() == 0);
        drop((first, second));
        assert!(!preload.is_in_memory(&entry.id), "only engines keep it alive");
        preload.forget_unused();
        assert!(lock(&preload.loaded).is_empty());
    }

    #[test]
    fn an_expected_download_is_kept_unless_it_was_resumed() {
        for is_resumed in [false, true] {
            let (dir, content) = (tempfile::tempdir().unwrap(), content());
            let (blobs, entry) = (Blobs::open(dir.path()).unwrap(), BlobEntry::of(&content));
            let (preload, (first, last)) = (Preload::of(&blobs), content.split_at(CHUNK_BYTES));
            if is_resumed {
                blobs.receive(&entry).unwrap().write(0, first).unwrap();
            }
            preload.set_limit(u64::MAX);
            let _guard = preload.enable();
            preload.expect(entry.id);
            let mut partial = blobs.receive(&entry).unwrap();
            partial.missing().into_iter().rev().for_each(|at| partial.write(at, [first, last][at as usize]).unwrap());
            assert!(partial.write(1, &vec![0; last.len()]).is_err() && preload.take(&entry.id).is_none());
            partial.finish().unwrap();
            assert_eq!(preload.take(&entry.id).map(|kept| kept.as_slice() == content), (!is_resumed).then_some(true));
            assert!(blobs.read_verified(&entry).unwrap() == content);
        }
    }
}
