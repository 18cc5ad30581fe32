//! A precision ladder: two or three GGUF files of one model, used as its precisions.
//!
//! Each file is a *rung*. From the smallest up, the rungs fill the [`Precision`] slots `Q4`, `Q8` (only if there are
//! three) and `Exact`. One rung is *registered*: the model's manifest lists its blobs. For the other rungs, the log
//! stores each part's length, and adds the part's hashes once a node has read it.
//!
//! Parts are numbered as in [`Manifest::slices`]: the trunk, then the experts.

mod error;

pub use error::LadderError;

use crate::ids::BlobId;
use crate::manifest::{BLOB_BYTES_MAX, BlobEntry, COMBINED_FORMAT, Manifest, Nesting};
use crate::precision::Precision;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The relative mean squared weight error at which a quantized expert's `Loss::q4` is measured.
pub const REFERENCE_ERROR: f32 = 0.006;
const NAME_BYTES_MAX: usize = 64;
const LOCATION_BYTES_MAX: usize = 4096;
/// Maximum parts per rung, so that the part lengths of three rungs fit into one log entry.
const PARTS_MAX: usize = 1 << 17;
/// Recorded entries are shared between clones in pages of this many parts.
const PAGE_PARTS: u32 = 64;

/// One file of a ladder. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rung {
    /// Its quantization, such as `Q4_K_M`.
    pub name: String,
    /// Its pinned location, in the form of `Model::source`. `None` for a local file.
    pub location: Option<String>,
    /// The relative mean squared error of the file's expert weights.
    pub error: f32,
    /// The relative mean squared error of the file's trunk weights.
    pub trunk_error: f32,
    /// Whether the model's manifest lists this file's blobs.
    pub is_registered: bool,
    lengths: Arc<Vec<u64>>,
    /// The recorded entries, by page (`part / PAGE_PARTS`) and then by part.
    pages: BTreeMap<u32, Arc<BTreeMap<u32, BlobEntry>>>,
}

impl Rung {
    /// A local, unregistered rung whose parts have blobs of these lengths.
    pub fn new(name: impl Into<String>, lengths: Vec<u64>) -> Self {
        let name = name.into();
        let lengths = Arc::new(lengths);
        let pages = BTreeMap::new();
        Self { name, location: None, error: 0.0, trunk_error: 0.0, is_registered: false, lengths, pages }
    }

    /// The length of each part's blob.
    pub fn lengths(&self) -> &[u64] {
        &self.lengths
    }

    /// The length of all parts together.
    pub fn bytes(&self) -> u64 {
        self.lengths.iter().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }

    /// A hash of the name, the location and all part lengths. It identifies the file regardless of its slot.
    pub fn key(&self) -> BlobId {
        let mut bytes = format!("{}\0{}\0", self.name, self.location.as_deref().unwrap_or_default()).into_bytes();
        bytes.extend(self.lengths.iter().flat_map(|length| length.to_le_bytes()));
        BlobId::of(&bytes)
    }

    /// A part's entry, if it has been recorded. The registered rung's entries are in the manifest instead.
    pub fn recorded(&self, part: u32) -> Option<&BlobEntry> {
        self.pages.get(&(part / PAGE_PARTS))?.get(&part)
    }

    /// The parts whose hashes are unknown.
    pub fn pending(&self) -> impl Iterator<Item = u32> {
        let parts = if self.is_registered { 0 } else { self.lengths.len() as u32 };
        (0..parts).filter(|part| self.recorded(*part).is_none())
    }

    fn entries(&self) -> impl Iterator<Item = (&u32, &BlobEntry)> {
        self.pages.values().flat_map(|page| page.iter())
    }

    /// A model has only one registered file, so two registered rungs match whatever their names and locations.
    fn is_same_file(&self, other: &Self) -> bool {
        (self.is_registered && other.is_registered)
            || (&self.name, &self.location, &self.lengths) == (&other.name, &other.location, &other.lengths)
    }

    fn check_entry(&self, part: u32, entry: &BlobEntry) -> Result<(), LadderError> {
        if self.is_registered || self.lengths.get(part as usize) != Some(&entry.bytes) {
            return Err(LadderError::UnknownRange { rung: self.name.clone(), part, bytes: entry.bytes });
        }
        Ok(entry.check()?)
    }

    fn check(&self, parts: usize) -> Result<(), LadderError> {
        let name = &self.name;
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(LadderError::InvalidName);
        }
        if self.location.as_ref().is_some_and(|location| location.len() > LOCATION_BYTES_MAX) {
            return Err(LadderError::LocationTooLong { rung: name.clone() });
        }
        if let Some(error) = [self.error, self.trunk_error].iter().find(|error| !error.is_finite() || **error < 0.0) {
            return Err(LadderError::InvalidWeightError { rung: name.clone(), value: *error });
        }
        if self.lengths.len() != parts {
            return Err(LadderError::UnequalParts { rung: name.clone(), parts: self.lengths.len(), expected: parts });
        }
        if let Some(bytes) = self.lengths.iter().find(|bytes| !(1..=BLOB_BYTES_MAX).contains(*bytes)) {
            return Err(LadderError::PartLength { rung: name.clone(), bytes: *bytes });
        }
        self.entries().try_for_each(|(part, entry)| self.check_entry(*part, entry))
    }
}

/// A batch of hashes for one rung.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ranges {
    /// The rung's [key](Rung::key).
    pub rung: BlobId,
    /// The entries by part.
    pub entries: BTreeMap<u32, BlobEntry>,
}

impl Ranges {
    /// A quarter of the longest log entry.
    const BATCH_BYTES: usize = 1 << 20;

    /// Divides entries into batches that each fit into a log entry.
    pub fn batches(rung: BlobId, entries: impl IntoIterator<Item = (u32, BlobEntry)>) -> Vec<Self> {
        let mut entries = entries.into_iter().peekable();
        let mut batches = Vec::new();
        while entries.peek().is_some() {
            let mut batch = Self { rung, entries: BTreeMap::new() };
            let mut bytes = 0;
            while let Some((part, entry)) = entries.next_if(|_| bytes < Self::BATCH_BYTES) {
                bytes += encoded_bytes(&entry);
                batch.entries.insert(part, entry);
            }
            batches.push(batch);
        }
        batches
    }
}

/// The approximate size of an encoded entry.
fn encoded_bytes(entry: &BlobEntry) -> usize {
    80 + 32 * entry.chunks.len()
}

/// The rungs of a model, smallest first. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ladder {
    rungs: Vec<Rung>,
}

// The rungs' weight errors are never NaN, so equality is reflexive. With `Eq`, `Arc` compares pointers before contents.
impl Eq for Ladder {}

/// The slots of a ladder of this many rungs.
fn slots(rungs: usize) -> impl Iterator<Item = Precision> {
    Precision::ALL.into_iter().filter(move |slot| rungs > 2 || *slot != Precision::Q8)
}

impl Ladder {
    /// Maximum number of rungs.
    pub const RUNGS_MAX: usize = Precision::ALL.len();

    /// Sorts the rungs by size and checks them. Exactly one must be registered.
    pub fn new(mut rungs: Vec<Rung>) -> Result<Self, LadderError> {
        rungs.sort_by_key(Rung::bytes);
        let ladder = Self { rungs };
        ladder.check()?;
        Ok(ladder)
    }

    pub(crate) fn check(&self) -> Result<(), LadderError> {
        let rungs = &self.rungs;
        if !(2..=Self::RUNGS_MAX).contains(&rungs.len()) {
            return Err(LadderError::RungCount { rungs: rungs.len() });
        }
        let parts = rungs[0].lengths.len();
        if !(1..=PARTS_MAX).contains(&parts) {
            return Err(LadderError::PartCount { parts });
        }
        for (index, rung) in rungs.iter().enumerate() {
            rung.check(parts)?;
            if rungs[..index].iter().any(|lower| lower.name.eq_ignore_ascii_case(&rung.name)) {
                return Err(LadderError::DuplicateName { rung: rung.name.clone() });
            }
        }
        if rungs.iter().filter(|rung| rung.is_registered).count() != 1 {
            return Err(LadderError::NotOneRegistered);
        }
        if rungs.is_sorted_by_key(Rung::bytes) { Ok(()) } else { Err(LadderError::Unordered) }
    }

    /// Each rung with its slot, smallest first.
    pub fn iter(&self) -> impl Iterator<Item = (Precision, &Rung)> {
        slots(self.rungs.len()).zip(&self.rungs)
    }

    /// The rung in this slot.
    pub fn rung(&self, slot: Precision) -> Option<&Rung> {
        self.iter().find_map(|(at, rung)| (at == slot).then_some(rung))
    }

    /// The slot of the registered file.
    pub fn registered(&self) -> Precision {
        self.iter().find(|(_, rung)| rung.is_registered).map_or(Precision::Exact, |(slot, _)| slot)
    }

    /// The slot of the same file as `rung`, which may be from another version of the ladder.
    pub fn slot_of(&self, rung: &Rung) -> Option<Precision> {
        self.iter().find_map(|(slot, own)| own.is_same_file(rung).then_some(slot))
    }

    /// This ladder's rung for the same file as `rung`.
    fn same_file(&self, rung: &Rung) -> Option<&Rung> {
        self.rung(self.slot_of(rung)?)
    }

    /// Whether both ladders have the same file in each slot.
    pub fn has_same_files(&self, other: &Self) -> bool {
        self.rungs.len() == other.rungs.len() && self.rungs.iter().zip(&other.rungs).all(|(a, b)| a.is_same_file(b))
    }

    /// The summary for planning and display.
    pub fn rungs(&self) -> Rungs {
        Rungs::new(self.rungs.iter().map(|rung| RungSummary {
            name: rung.name.clone(),
            error: rung.error,
            trunk_error: rung.trunk_error,
            is_in_cloud: rung.location.is_some(),
        }))
    }

    /// Whether the registered rung's part lengths match this manifest.
    pub fn fits(&self, registered: &Manifest) -> bool {
        let lengths = registered.slices().map(|slices| &slices.exact.bytes);
        self.rung(self.registered()).is_some_and(|rung| lengths.eq(rung.lengths()))
    }

    /// The manifest of all rungs, given the `registered` one, which the ladder must [fit](Self::fits). Parts that are
    /// not recorded yet are [pending](BlobEntry::is_pending). The result cannot be encoded.
    pub fn combine(&self, registered: &Manifest) -> Manifest {
        // A pending part gets a placeholder id: a hash of the rung and the model, whose first four bytes are replaced
        // by the part's number.
        let model_blob_ids: Vec<u8> = registered.blobs().flat_map(|blob| blob.id.0).collect();
        let mut combined = Manifest { format: COMBINED_FORMAT, ..registered.source() };
        for (slot, rung) in self.iter() {
            let seed = *blake3::keyed_hash(&rung.key().0, &model_blob_ids).as_bytes();
            let parts = combined.slices_mut().zip(registered.slices()).zip(rung.lengths());
            for (part, ((slices, registered_slices), &bytes)) in (0u32..).zip(parts) {
                let known = if rung.is_registered { Some(&registered_slices.exact) } else { rung.recorded(part) };
                let entry = known.cloned().unwrap_or_else(|| {
                    let mut id = seed;
                    id[..4].copy_from_slice(&part.to_le_bytes());
                    BlobEntry { id: BlobId(id), bytes, chunks: Vec::new() }
                });
                match slot {
                    Precision::Q4 => slices.base = Some(entry),
                    Precision::Q8 => slices.refine = Some(entry),
                    Precision::Exact => slices.exact = entry,
                }
            }
        }
        combined
    }

    /// Records the entries in `ranges`, skipping parts that already have one. On error, the ladder is unchanged.
    pub fn record(&mut self, ranges: &Ranges) -> Result<(), LadderError> {
        let rung = self.rungs.iter_mut().find(|rung| rung.key() == ranges.rung);
        let rung = rung.ok_or(LadderError::UnknownRung)?;
        ranges.entries.iter().try_for_each(|(part, entry)| rung.check_entry(*part, entry))?;
        for (&part, entry) in &ranges.entries {
            if rung.recorded(part).is_none() {
                Arc::make_mut(rung.pages.entry(part / PAGE_PARTS).or_default()).insert(part, entry.clone());
            }
        }
        Ok(())
    }

    /// The same rungs with no hashes recorded. The log ignores the hashes in a proposed ladder.
    #[must_use]
    pub fn without_hashes(&self) -> Self {
        self.with_hashes_of(None)
    }

    /// The same rungs, with the hashes that `known` has recorded for the same files.
    pub(crate) fn with_hashes_of(&self, known: Option<&Self>) -> Self {
        let pages = |rung| Some(known?.same_file(rung)?.pages.clone());
        let rungs = self.rungs.iter().map(|rung| Rung { pages: pages(rung).unwrap_or_default(), ..rung.clone() });
        Self { rungs: rungs.collect() }
    }

    /// The hashes that this ladder has and `known` lacks, for the files that are in both.
    pub fn hashes_beyond(&self, known: &Self) -> Vec<Ranges> {
        let mut batches = Vec::new();
        for rung in &self.rungs {
            let Some(known_rung) = known.same_file(rung) else { continue };
            let new = rung.entries().filter(|(part, _)| known_rung.recorded(**part).is_none());
            batches.extend(Ranges::batches(rung.key(), new.map(|(part, entry)| (*part, entry.clone()))));
        }
        batches
    }

    /// Its approximate size in a snapshot.
    pub(crate) fn encoded_bytes(&self) -> usize {
        let entries = self.rungs.iter().flat_map(Rung::entries).map(|(_, entry)| encoded_bytes(entry));
        entries.chain(self.rungs.iter().map(|rung| 5 * rung.lengths.len())).sum()
    }
}

/// A [`Rung`] without its parts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RungSummary {
    pub name: String,
    pub error: f32,
    pub trunk_error: f32,
    /// Whether the file has a remote location, from which any node can download its parts.
    pub is_in_cloud: bool,
}

// The weight errors are never NaN, so equality is reflexive.
impl Eq for RungSummary {}

/// The rungs that fill a model's precision slots. The default is a model without a ladder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rungs(Arc<[RungSummary]>);

impl Rungs {
    /// Two or three rungs, smallest first.
    pub fn new(rungs: impl IntoIterator<Item = RungSummary>) -> Self {
        Self(rungs.into_iter().collect())
    }

    /// Whether the model has no ladder.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each rung with its slot, smallest first.
    pub fn iter(&self) -> impl Iterator<Item = (Precision, &RungSummary)> {
        slots(self.0.len()).zip(self.0.iter())
    }

    /// The rung in this slot.
    pub fn get(&self, slot: Precision) -> Option<&RungSummary> {
        self.iter().find_map(|(at, rung)| (at == slot).then_some(rung))
    }

    /// The name of the rung in this slot, or the name of the precision if the slot is empty.
    pub fn name(&self, slot: Precision) -> &str {
        self.get(slot).map_or(slot.name(), |rung| &rung.name)
    }

    /// The slot of the rung with this name, ignoring case. `q4`, `q8` and `exact` also name their slots, unless the
    /// model has a ladder that leaves that slot empty.
    pub fn find(&self, name: &str) -> Option<Precision> {
        let named = self.iter().find_map(|(slot, rung)| rung.name.eq_ignore_ascii_case(name).then_some(slot));
        let has_slot = |slot: &Precision| self.is_empty() || self.get(*slot).is_some();
        named.or_else(|| name.parse().ok().filter(has_slot))
    }

    /// The relation between the model's blobs and its precisions.
    pub fn nesting(&self) -> Nesting {
        if self.is_empty() { Nesting::Nested } else { Nesting::Separate }
    }
}

#[cfg(test)]
pub(crate) mod tests;
