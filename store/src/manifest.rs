//! The manifest: a model's list of blobs, whose hash is the model's id.
//!
//! It lists the metadata files and the slices of every trunk part and expert, each with its length and one hash per 1
//! MiB chunk ([`tree`]). The id verifies the manifest, and the manifest verifies each chunk independently, from any
//! peer or from disk.
//!
//! Invariant: a decoded manifest is valid. Each blob has the right number of hashes for its length, names are not
//! paths, no expert is listed twice, base and refine slices come in pairs, and encoding it again gives the same bytes.
//!
//! A new model's id is the hash of its [source manifest](Manifest::source), which has no base or refine slices. The
//! manifest that includes those slices is attached to the model later, through the log.
//!
//! Format 3 differs only in its chunk hashes, which are plain BLAKE3 hashes and do not combine to the blob's id. Such a
//! manifest is not converted, because that would change the model's id.
//!
//! Blob contents are opaque here. A model's name and calibration are left out, so that two machines that import the
//! same checkpoint get the same id.

use crate::cbor::{self, CborError};
use crate::ids::{BlobId, ExpertId, ModelId};
use crate::precision::Precision;
use blake3::hazmat::HasherExt;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tree::ChunkValue;

pub(crate) mod nesting;
pub(crate) mod tree;

pub(crate) use nesting::Nesting;

/// The format of new manifests.
pub const FORMAT: u32 = 4;
/// The oldest format that can be read.
const OLDEST_FORMAT: u32 = 3;
/// Marks a manifest that was combined with a ladder. It exists only in memory, and is neither encoded nor decoded.
pub(crate) const COMBINED_FORMAT: u32 = u32::MAX;
/// Bytes of a chunk; the last one of a blob may be shorter.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Maximum size of an encoded manifest. A model of 700 GB has 22 MB of chunk hashes.
pub const MANIFEST_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a blob. An expert takes megabytes; a trunk part or a tokenizer may take a few gigabytes.
pub const BLOB_BYTES_MAX: u64 = 1 << 38;
/// Longest name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// The list of a model's blobs and their hashes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// [`FORMAT`], or the format of the release that imported the model.
    pub format: u32,
    /// The architecture as its configuration names it.
    pub architecture: String,
    /// Metadata files such as `config.json` and `tokenizer.json`.
    pub files: Vec<FileEntry>,
    /// The weights outside the experts, in parts.
    pub trunk: Vec<PartEntry>,
    /// The routed experts.
    pub experts: BTreeMap<ExpertId, Slices>,
}

/// A metadata file, stored as one blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Its name, without any folder.
    pub name: String,
    /// Its content.
    pub blob: BlobEntry,
}

/// A part of the trunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartEntry {
    /// The part's name.
    pub name: String,
    /// Its content.
    pub slices: Slices,
}

/// One of the blobs that an expert or a part of the trunk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slice {
    /// The checkpoint's own weights.
    Exact,
    /// The first 4 bits of each weight.
    Base,
    /// The next 4 bits of each weight.
    Refine,
}

impl Slice {
    /// Whether a node that holds this precision has this slice.
    pub fn is_part_of(self, precision: Precision) -> bool {
        match self {
            Self::Exact => precision == Precision::Exact,
            Self::Base => precision != Precision::Exact,
            Self::Refine => precision == Precision::Q8,
        }
    }
}

/// The slices of one expert, or of one part of the trunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slices {
    /// The checkpoint's own weights.
    pub exact: BlobEntry,
    /// The first 4 bits of each weight. Absent if the part is not sliced.
    pub base: Option<BlobEntry>,
    /// The next 4 bits. Present exactly when `base` is.
    pub refine: Option<BlobEntry>,
}

impl Slices {
    /// A part with only exact weights.
    pub fn exact_only(exact: BlobEntry) -> Self {
        Self { exact, base: None, refine: None }
    }

    /// The blobs that make up this precision, base first; `None` if the part lacks it.
    pub fn at(&self, precision: Precision) -> Option<Vec<(Slice, &BlobEntry)>> {
        match precision {
            Precision::Q4 => Some(vec![(Slice::Base, self.base.as_ref()?)]),
            Precision::Q8 => Some(vec![(Slice::Base, self.base.as_ref()?), (Slice::Refine, self.refine.as_ref()?)]),
            Precision::Exact => Some(vec![(Slice::Exact, &self.exact)]),
        }
    }

    /// Bytes at this precision.
    pub fn bytes(&self, precision: Precision) -> Option<u64> {
        Some(self.at(precision)?.into_iter().map(|(_, blob)| blob.bytes).sum())
    }

    /// `precision` if the part has it and otherwise `Exact`, with its size in bytes.
    pub fn nearest(&self, precision: Precision) -> (Precision, u64) {
        match self.bytes(precision) {
            Some(bytes) => (precision, bytes),
            None => (Precision::Exact, self.exact.bytes),
        }
    }

    /// All blobs.
    pub fn blobs(&self) -> impl Iterator<Item = &BlobEntry> {
        std::iter::once(&self.exact).chain(&self.base).chain(&self.refine)
    }
}

/// A blob's id, length and chunk hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobEntry {
    /// The hash of the whole content.
    pub id: BlobId,
    /// Its length in bytes.
    pub bytes: u64,
    /// The hash of each chunk, in order. Encoded as one concatenated byte string.
    #[serde(with = "hashes")]
    pub chunks: Vec<ChunkValue>,
}

mod hashes {
    use serde::de::Error;
    use serde::{Deserializer, Serializer};

    pub fn serialize<S: Serializer>(hashes: &[[u8; 32]], serializer: S) -> Result<S::Ok, S::Error> {
        serde_bytes::serialize(hashes.as_flattened(), serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<[u8; 32]>, D::Error> {
        let bytes: Vec<u8> = serde_bytes::deserialize(deserializer)?;
        let (hashes, rest) = bytes.as_chunks::<32>();
        if !rest.is_empty() {
            return Err(D::Error::custom("chunk hashes have 32 bytes each"));
        }
        Ok(hashes.to_vec())
    }
}

/// A failure to decode or validate a manifest.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// Too long, or not CBOR of this shape.
    #[error("not a manifest: {0}")]
    Cbor(#[from] CborError),
    /// A newer or foreign format.
    #[error(
        "manifest format {0} is not supported, only {OLDEST_FORMAT} to {FORMAT}; run the release that made it, or import the model into a new mesh"
    )]
    Format(u32),
    /// The manifest's hash is not the requested model id.
    #[error("the manifest is of model {got}, not {wanted}; fetch it again")]
    OtherModel {
        /// The requested id.
        wanted: ModelId,
        /// The actual hash.
        got: ModelId,
    },
    /// The manifest is inconsistent.
    #[error("invalid manifest: {0}")]
    Unsound(String),
}

/// The number of chunks in a blob of this size.
pub fn chunk_count(bytes: u64) -> u64 {
    bytes.div_ceil(CHUNK_BYTES as u64)
}

impl BlobEntry {
    /// The entry of this content.
    pub fn of(content: &[u8]) -> Self {
        let mut hasher = BlobHasher::default();
        hasher.update(content);
        hasher.finish()
    }

    /// Whether only the length is known, as for a range of a GGUF file that no node has read yet. The id is then a
    /// unique placeholder that matches no stored blob.
    pub fn is_pending(&self) -> bool {
        self.bytes > 0 && self.chunks.is_empty()
    }

    /// The length of chunk `index` in bytes, if there is such a chunk.
    pub fn chunk_bytes(&self, index: u32) -> Option<usize> {
        let start = u64::from(index) * CHUNK_BYTES as u64;
        (start < self.bytes).then(|| (self.bytes - start).min(CHUNK_BYTES as u64) as usize)
    }

    /// Whether `bytes` is chunk `index` of this blob.
    pub fn chunk_matches(&self, index: u32, bytes: &[u8]) -> bool {
        let Some(value) = self.chunks.get(index as usize) else { return false };
        // An entry does not record its format, so try both kinds of hash. BLAKE3's domain separation makes either match
        // a proof of the content.
        let is_subtree = || self.chunks.len() > 1 && tree::value(index, bytes) == *value;
        self.chunk_bytes(index) == Some(bytes.len()) && (is_subtree() || blake3::hash(bytes) == *value)
    }

    /// Whether both entries describe the same bytes, in whichever format.
    pub fn same_content(&self, other: &Self) -> bool {
        (self.id, self.bytes) == (other.id, other.bytes)
    }

    /// Checks that the chunk hashes match the length and combine to the id.
    pub fn check(&self) -> Result<(), ManifestError> {
        self.check_shape()?;
        let got = tree::root(self.bytes, &self.chunks);
        if got != self.id {
            return Err(ManifestError::Unsound(format!("blob {}: its chunk hashes combine to {got}", self.id)));
        }
        Ok(())
    }

    /// Checks the length, the number of chunk hashes and the id of a blob of at most one chunk. This also applies to
    /// format 3. Matching chunk hashes prove a longer blob's id only if [`Self::check`] also passes.
    pub(crate) fn check_shape(&self) -> Result<(), ManifestError> {
        let unsound = |why: String| ManifestError::Unsound(format!("blob {}: {why}", self.id));
        if self.bytes > BLOB_BYTES_MAX {
            return Err(unsound(format!("{} bytes are more than {BLOB_BYTES_MAX}", self.bytes)));
        }
        let wanted = chunk_count(self.bytes);
        if self.chunks.len() as u64 != wanted {
            let bytes = self.bytes;
            let hashes = self.chunks.len();
            return Err(unsound(format!("{bytes} bytes have {wanted} chunks, but {hashes} hashes are listed")));
        }
        if wanted <= 1 {
            let got = tree::root(self.bytes, &self.chunks);
            if got != self.id {
                return Err(unsound(format!("its chunk hashes combine to {got}")));
            }
        }
        Ok(())
    }
}

/// Computes a blob's entry incrementally.
#[derive(Default)]
pub struct BlobHasher {
    /// The hasher of the current chunk.
    chunk: blake3::Hasher,
    bytes: u64,
    chunks: Vec<ChunkValue>,
    /// The root hash of the first chunk, which is the id of a single-chunk blob.
    first_chunk_root: BlobId,
}

impl BlobHasher {
    /// Creates an empty hasher.
    pub fn new() -> Self {
        Self::default()
    }

    /// Hashes the next bytes of the content.
    pub fn update(&mut self, mut content: &[u8]) {
        while !content.is_empty() {
            let used = (self.bytes % CHUNK_BYTES as u64) as usize;
            let (now, later) = content.split_at(content.len().min(CHUNK_BYTES - used));
            self.chunk.update(now);
            self.bytes += now.len() as u64;
            if self.bytes.is_multiple_of(CHUNK_BYTES as u64) {
                self.close_chunk();
            }
            content = later;
        }
    }

    /// Bytes hashed so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The non-root hashes of the complete chunks so far.
    pub(crate) fn chunks(&self) -> &[ChunkValue] {
        &self.chunks
    }

    fn close_chunk(&mut self) {
        if self.chunks.is_empty() {
            self.first_chunk_root = BlobId(*self.chunk.finalize().as_bytes());
        }
        self.chunks.push(self.chunk.finalize_non_root());
        self.chunk = tree::hasher(self.chunks.len() as u32);
    }

    /// Returns the entry of the hashed content.
    pub fn finish(mut self) -> BlobEntry {
        if !self.bytes.is_multiple_of(CHUNK_BYTES as u64) {
            self.close_chunk();
        }
        // A single chunk is the root of its tree, so its root hash replaces its non-root hash.
        if let [only] = &mut self.chunks[..] {
            *only = self.first_chunk_root.0;
        }
        BlobEntry { id: tree::root(self.bytes, &self.chunks), bytes: self.bytes, chunks: self.chunks }
    }
}

fn check_name(what: &str, name: &str) -> Result<(), ManifestError> {
    let is_path = name.contains(['/', '\\', '\0']) || name == "." || name == ".." || coel_os::path::is_reserved(name);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || is_path {
        let shown: String = name.chars().take(80).collect();
        return Err(ManifestError::Unsound(format!("\"{shown}\" is not a valid {what} name")));
    }
    Ok(())
}

/// The format alone, read before the rest so that a newer format is refused by its number.
#[derive(Deserialize)]
struct Head {
    format: u32,
}

impl Manifest {
    /// The canonical bytes, and the model id that they hash to.
    pub fn encode(&self) -> Result<(Vec<u8>, ModelId), ManifestError> {
        self.check()?;
        let bytes = cbor::to_vec(self)?;
        if bytes.len() > MANIFEST_BYTES_MAX {
            return Err(CborError::TooLong { bytes: bytes.len(), limit: MANIFEST_BYTES_MAX }.into());
        }
        let id = ModelId(*blake3::hash(&bytes).as_bytes());
        Ok((bytes, id))
    }

    /// Decodes and validates a manifest.
    pub fn decode(bytes: &[u8]) -> Result<Self, ManifestError> {
        let head: Head = cbor::from_slice(bytes, MANIFEST_BYTES_MAX)?;
        if !(OLDEST_FORMAT..=FORMAT).contains(&head.format) {
            return Err(ManifestError::Format(head.format));
        }
        let manifest: Self = cbor::from_slice(bytes, MANIFEST_BYTES_MAX)?;
        manifest.check()?;
        // Accepting a second encoding of the same manifest would give one model two ids.
        if cbor::to_vec(&manifest)? != bytes {
            return Err(ManifestError::Unsound("it is not in the canonical encoding".into()));
        }
        Ok(manifest)
    }

    /// Like [`Self::decode`], and checks that the hash is `id`.
    pub fn decode_as(bytes: &[u8], id: ModelId) -> Result<Self, ManifestError> {
        let got = ModelId(*blake3::hash(bytes).as_bytes());
        if got != id {
            return Err(ManifestError::OtherModel { wanted: id, got });
        }
        Self::decode(bytes)
    }

    /// Checks that the manifest is consistent.
    pub(crate) fn check(&self) -> Result<(), ManifestError> {
        if !(OLDEST_FORMAT..=FORMAT).contains(&self.format) {
            return Err(ManifestError::Format(self.format));
        }
        check_name("architecture", &self.architecture)?;
        let files = self.files.iter().map(|file| ("file", &file.name));
        let parts = self.trunk.iter().map(|part| ("trunk part", &part.name));
        let mut seen = std::collections::BTreeSet::new();
        for (what, name) in files.chain(parts) {
            check_name(what, name)?;
            if !seen.insert((what, name)) {
                return Err(ManifestError::Unsound(format!("{what} \"{name}\" is listed twice")));
            }
        }
        if let Some(torn) = self.slices().find(|slices| slices.base.is_some() != slices.refine.is_some()) {
            let exact = torn.exact.id;
            return Err(ManifestError::Unsound(format!(
                "blob {exact} has a base slice or a refine slice, but not both"
            )));
        }
        let mut lengths: BTreeMap<BlobId, u64> = BTreeMap::new();
        for blob in self.blobs() {
            // The chunk hashes of format 3 do not combine to the blob's id.
            if self.format == OLDEST_FORMAT {
                blob.check_shape()?
            } else {
                blob.check()?
            }
            let first_length = *lengths.entry(blob.id).or_insert(blob.bytes);
            if first_length != blob.bytes {
                return Err(ManifestError::Unsound(format!("blob {} has two lengths", blob.id)));
            }
        }
        Ok(())
    }

    /// Whether both manifests list the same blobs under the same names, in whichever format.
    pub fn same_content(&self, other: &Self) -> bool {
        let names = |manifest: &Self| {
            let files = manifest.files.iter().map(|file| file.name.clone()).collect::<Vec<_>>();
            (files, manifest.trunk.iter().map(|part| part.name.clone()).collect::<Vec<_>>())
        };
        let content = |blob: &BlobEntry| (blob.id, blob.bytes);
        self.architecture == other.architecture
            && names(self) == names(other)
            && self.experts.keys().eq(other.experts.keys())
            && self.blobs().map(content).eq(other.blobs().map(content))
    }

    /// Every blob, in the order of the manifest. Equal contents are listed as often as they are used.
    pub fn blobs(&self) -> impl Iterator<Item = &BlobEntry> {
        self.files.iter().map(|file| &file.blob).chain(self.slices().flat_map(Slices::blobs))
    }

    /// The slices of every part of the trunk, then of every expert.
    pub fn slices(&self) -> impl Iterator<Item = &Slices> {
        self.trunk.iter().map(|part| &part.slices).chain(self.experts.values())
    }

    /// Like [`Self::slices`], with mutable references.
    pub fn slices_mut(&mut self) -> impl Iterator<Item = &mut Slices> {
        self.trunk.iter_mut().map(|part| &mut part.slices).chain(self.experts.values_mut())
    }

    /// The manifest of the files and exact weights alone. Its hash is the id of a new model.
    #[must_use]
    pub fn source(&self) -> Self {
        let mut source = self.clone();
        for slices in source.slices_mut() {
            slices.base = None;
            slices.refine = None;
        }
        source
    }

    /// A file by name.
    pub fn file(&self, name: &str) -> Option<&BlobEntry> {
        self.files.iter().find(|file| file.name == name).map(|file| &file.blob)
    }

    /// The blob of that id, wherever it is used.
    pub fn blob(&self, id: &BlobId) -> Option<&BlobEntry> {
        self.blobs().find(|blob| blob.id == *id)
    }

    /// Bytes of the trunk at this precision.
    pub fn trunk_bytes(&self, precision: Precision) -> u64 {
        self.trunk.iter().map(|part| Nesting::of(self).nearest(&part.slices, precision).1).sum()
    }

    /// Bytes of all experts, each once, at this precision.
    pub fn experts_bytes(&self, precision: Precision) -> u64 {
        self.experts.values().map(|slices| Nesting::of(self).nearest(slices, precision).1).sum()
    }

    /// Bytes of everything, files included.
    pub fn total_bytes(&self) -> u64 {
        self.blobs().map(|blob| blob.bytes).sum()
    }
}

#[cfg(test)]
pub(crate) mod tests;
