//! The weights on one machine: its blob store, and the checkpoints that it reads in place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_node::catalog::inventory::spare::WeightFile;
use coel_store::stamps::{FileStamp, Hashed, Standing};
use coel_store::{BlobEntry, BlobId, Holdings, ModelId, Nesting, Precision, Slices};

use super::catalog::{self, Source};

/// A user's checkpoint. The files of a ladder change together.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Checkpoint {
    pub folder: u8,
    pub stamp: FileStamp,
    pub version: u8,
    pub is_damaged: bool,
}

#[derive(Clone)]
struct Reference {
    source: Source,
    folder: u8,
    hashed: Hashed,
}

/// One model's blobs, as the node sees them.
#[derive(Default)]
pub struct Scan {
    /// Those that count as copies.
    pub held: BTreeSet<BlobId>,
    pub is_complete: bool,
    /// Those that the node advertises, and those that are listed but do not count.
    pub holds: Option<Holdings>,
    pub lost: Option<Holdings>,
}

#[derive(Clone, Default)]
pub struct Disk {
    files: BTreeMap<BlobId, WeightFile>,
    references: BTreeMap<BlobId, Reference>,
    pub checkpoints: BTreeMap<Source, Checkpoint>,
    /// The space that other programs leave to the store, unless that is ample.
    pub capacity_bytes: Option<u64>,
    /// Counts the changes that the node is notified of.
    pub changes: u64,
    /// Set by [`Bug::CountsOverwrittenFiles`](super::Bug::CountsOverwrittenFiles).
    pub ignores_stamps: bool,
    /// Cached scans, and the values of `changes` and `checkpoints` for which they hold.
    scans: BTreeMap<ModelId, Arc<Scan>>,
    scanned: (u64, BTreeMap<Source, Checkpoint>),
}

impl Disk {
    pub fn is_stored(&self, id: &BlobId) -> bool {
        self.files.get(id).is_some_and(|file| file.is_whole)
    }

    fn in_place(&self, id: &BlobId) -> Option<(&Reference, &Checkpoint)> {
        let reference = self.references.get(id)?;
        Some((reference, self.checkpoints.get(&reference.source).filter(|it| it.folder == reference.folder)?))
    }

    /// Whether reading the blob would yield the right bytes. A node learns this only from [`Self::hash`].
    pub fn is_valid(&self, id: &BlobId) -> bool {
        self.is_stored(id)
            || self.in_place(id).is_some_and(|(it, file)| !file.is_damaged && it.source.contains(file.version, id))
    }

    pub fn standing(&self, id: &BlobId) -> Standing {
        match self.in_place(id) {
            _ if self.is_stored(id) => Standing::Intact,
            Some((it, _)) if self.ignores_stamps => it.hashed.standing(&it.hashed.stamps),
            Some((it, file)) => it.hashed.standing(&[file.stamp]),
            None => Standing::Lost,
        }
    }

    /// Whether the node counts the blob as a copy.
    pub fn has(&self, id: &BlobId) -> bool {
        self.standing(id).counts()
    }

    /// Whether the index lists the blob, even if its checkpoint is gone.
    pub fn lists(&self, id: &BlobId) -> bool {
        self.is_stored(id) || self.references.contains_key(id)
    }

    /// Hashes a blob, records the result and returns it.
    pub fn hash(&mut self, id: &BlobId) -> bool {
        let is_intact = self.is_valid(id);
        if let Some((reference, file)) = self.in_place(id) {
            let hashed = Hashed { stamps: vec![file.stamp], is_intact };
            self.changes += u64::from(hashed != reference.hashed);
            self.references.entry(*id).and_modify(|it| it.hashed = hashed);
        }
        is_intact
    }

    pub fn hash_changed(&mut self) {
        for id in Vec::from_iter(self.references.keys().copied().filter(|id| self.standing(id).needs_hashing())) {
            self.hash(&id);
        }
    }

    /// Records that a blob was hashed from `file`. A copy in the store takes precedence.
    pub fn refer(&mut self, id: BlobId, source: Source, file: Checkpoint) {
        if !self.is_stored(&id) {
            self.delete(&id);
            let hashed = Hashed { stamps: vec![file.stamp], is_intact: true };
            self.references.insert(id, Reference { source, folder: file.folder, hashed });
        }
    }

    /// The store's files, including partial downloads.
    pub fn files(&self) -> Vec<WeightFile> {
        self.files.values().copied().collect()
    }

    pub fn used_bytes(&self) -> u64 {
        self.files.values().map(|file| file.bytes).sum()
    }

    pub fn free_bytes(&self) -> u64 {
        self.capacity_bytes.map_or(1 << 40, |bytes| bytes.saturating_sub(self.used_bytes()))
    }

    /// The further space that storing the blob takes.
    pub fn cost_bytes(&self, blob: &BlobEntry) -> u64 {
        blob.bytes - self.files.get(&blob.id).map_or(0, |file| file.bytes)
    }

    /// Writes a blob or its first half. Returns `false` if the blob does not fit.
    pub fn write(&mut self, blob: &BlobEntry, is_whole: bool) -> bool {
        let (id, fits) = (blob.id, self.cost_bytes(blob) <= self.free_bytes());
        if fits && !self.is_stored(&id) {
            self.files.insert(id, WeightFile { id, bytes: blob.bytes / if is_whole { 1 } else { 2 }, is_whole });
            if is_whole {
                self.references.remove(&id);
                self.changes += 1;
            }
        }
        fits
    }

    pub fn delete(&mut self, id: &BlobId) {
        self.files.remove(id);
        self.references.remove(id);
        self.changes += 1;
    }

    pub fn scan(&mut self, model: ModelId) -> Arc<Scan> {
        if (self.scanned.0, &self.scanned.1) != (self.changes, &self.checkpoints) {
            (self.scans, self.scanned) = (BTreeMap::new(), (self.changes, self.checkpoints.clone()));
        }
        if let Some(scan) = self.scans.get(&model) {
            return scan.clone();
        }
        let (manifest, derives) = (&catalog::facts(model).manifest, catalog::nesting(model).derives());
        let listed = manifest.blobs().map(|blob| blob.id).filter(|id| self.lists(id));
        let (held, lost): (BTreeSet<_>, BTreeSet<_>) = listed.partition(|id| self.has(id));
        let scan = Scan {
            is_complete: held.len() == manifest.blobs().count(),
            holds: Holdings::of(model, manifest, |id| held.contains(id) || (derives && lost.contains(id))),
            lost: Holdings::of(model, manifest, |id| lost.contains(id)),
            held,
        };
        self.scans.entry(model).or_insert(Arc::new(scan)).clone()
    }

    /// The best precision of a valid copy of the part. Lower ones can be derived from it. For a ladder only the lowest
    /// rung counts, since it cannot be derived from higher ones.
    pub fn kept(&self, model: ModelId, part: &Slices) -> Option<Precision> {
        let nesting = catalog::nesting(model);
        let mut counted = Precision::ALL.into_iter().filter(|at| nesting.derives() || *at == Precision::Q4);
        counted.rfind(|at| self.provides(nesting, part, *at))
    }

    /// Whether the part has a valid copy at this precision, or can be derived from one.
    pub fn provides(&self, nesting: Nesting, part: &Slices, precision: Precision) -> bool {
        (nesting.derives() && self.is_valid(&part.exact.id))
            || nesting.blobs(part, precision).unwrap().iter().all(|(_, blob)| self.is_valid(&blob.id))
    }

    pub fn import(&mut self, model: ModelId) {
        catalog::registered(model).blobs().for_each(|blob| _ = self.write(blob, true));
    }

    pub fn has_any(&self, model: ModelId) -> bool {
        catalog::facts(model).manifest.blobs().any(|blob| self.lists(&blob.id))
    }

    /// One digit per part: the sum of 1 for a valid exact blob, 2 for the base and 4 for the refine slice. A `!` follows
    /// if the index lists an invalid blob.
    pub fn describe(&self, model: ModelId) -> String {
        let each = catalog::parts(model).map(|part| {
            let digit: u8 = part.blobs().zip([1, 2, 4]).filter(|(it, _)| self.is_valid(&it.id)).map(|it| it.1).sum();
            let is_lost = part.blobs().any(|it| self.lists(&it.id) && !self.is_valid(&it.id));
            digit.to_string() + if is_lost { "!" } else { "" }
        });
        each.chain(self.capacity_bytes.map(|_| format!(", {} MiB free", self.free_bytes() >> 20))).collect()
    }
}
